//! Counts what the controller does while it leads.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use gpun_core::{
    State,
    job::JobState,
    stats::{Calls, Cycles, JobCounts, StatsView},
};
use gpun_proto::{CONTROLLER_CALLS, meter::Watch};
use gpun_sched::Plan;

use super::volatile::Volatile;
use crate::log::propose::clock_now;

/// Users that are counted by name. Others come under nobody's.
const USERS_MAX: usize = 10_000;

/// The counts.
#[derive(Default)]
pub struct Stats(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    since: gpun_core::TimeMs,
    before: JobCounts,
    cycles: Cycles,
    by_name: BTreeMap<&'static str, Calls>,
    by_user: BTreeMap<u32, Calls>,
    under_way: u32,
}

impl Stats {
    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts from now on.
    pub fn reset(&self, state: &State) {
        let mut inner = self.inner();
        *inner =
            Inner { since: clock_now(), before: *state.job_counts(), under_way: inner.under_way, ..Inner::default() };
    }

    /// A plan was made in that time.
    pub fn planned(&self, plan: &Plan, queue: usize, took: Duration) {
        let took = micros(took);
        let cycles = &mut self.inner().cycles;
        cycles.count += 1;
        cycles.last_us = took;
        cycles.max_us = cycles.max_us.max(took);
        cycles.sum_us += took;
        cycles.looked_at += plan.looked_at;
        cycles.queue = queue as u64;
    }

    /// A call was answered.
    fn count(&self, path: &str, uid: u32, took: Duration) {
        let name = path.rsplit('/').next().unwrap_or_default();
        let name = CONTROLLER_CALLS.iter().copied().find(|known| *known == name).unwrap_or("Unknown");
        let mut inner = self.inner();
        inner.under_way = inner.under_way.saturating_sub(1);
        let has_place = inner.by_user.len() < USERS_MAX || inner.by_user.contains_key(&uid);
        let uid = if has_place { uid } else { u32::MAX };
        add(inner.by_name.entry(name).or_default(), took);
        add(inner.by_user.entry(uid).or_default(), took);
    }

    /// All of it, as shown.
    pub fn view(&self, state: &State) -> StatsView {
        let inner = self.inner();
        StatsView {
            now: clock_now(),
            since: inner.since,
            jobs: state.job_counts().since(&inner.before),
            pending: state.queue_len() as u64,
            running: state.jobs().filter(|job| job.state == JobState::Running).count() as u64,
            cycles: inner.cycles,
            by_name: inner.by_name.iter().map(|(name, calls)| ((*name).to_owned(), *calls)).collect(),
            by_user: inner.by_user.iter().map(|(uid, calls)| (*uid, *calls)).collect(),
            under_way: inner.under_way,
        }
    }
}

impl Watch for Volatile {
    fn begun(&self) {
        self.stats.inner().under_way += 1;
    }

    fn answered(&self, path: &str, uid: u32, took: Duration) {
        self.stats.count(path, uid, took);
    }
}

fn add(calls: &mut Calls, took: Duration) {
    calls.count += 1;
    calls.sum_us += micros(took);
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
