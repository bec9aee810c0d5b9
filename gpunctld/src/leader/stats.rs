//! Counts plans and clients' calls while this controller leads. `sdiag` and the metrics show the counts.

use std::{collections::BTreeMap, time::Duration};

use gpun_core::{
    State,
    job::JobState,
    stats::{Calls, Cycles, JobCounts, StatsView},
};
use gpun_proto::{CONTROLLER_CALLS, meter::CallObserver};
use gpun_sched::Plan;
use parking_lot::{Mutex, MutexGuard};

use super::volatile::VolatileState;
use crate::log::propose::clock_now;

/// Most users whose calls are counted separately. Further users share [`OTHER_USERS_UID`].
const USERS_MAX: usize = 10_000;
const OTHER_USERS_UID: u32 = u32::MAX;

/// The leader's counters since its election or their last reset.
#[derive(Default)]
pub(crate) struct Stats(Mutex<Counters>);

#[derive(Default)]
struct Counters {
    since: gpun_core::TimeMs,
    /// The state's job counts at `since`. They never start anew, so the view shows the difference.
    job_counts_at_reset: JobCounts,
    cycles: Cycles,
    by_name: BTreeMap<&'static str, Calls>,
    by_user: BTreeMap<u32, Calls>,
    calls_under_way: u32,
}

impl Stats {
    fn lock(&self) -> MutexGuard<'_, Counters> {
        self.0.lock()
    }

    /// Sets all counters to zero, except that of the calls under way.
    pub(crate) fn reset(&self, state: &State) {
        let mut counters = self.lock();
        *counters = Counters {
            since: clock_now(),
            job_counts_at_reset: *state.job_counts(),
            calls_under_way: counters.calls_under_way,
            ..Counters::default()
        };
    }

    pub(crate) fn count_plan(&self, plan: &Plan, queue_len: usize, duration: Duration) {
        let duration_us = micros(duration);
        let cycles = &mut self.lock().cycles;
        cycles.count += 1;
        cycles.last_us = duration_us;
        cycles.max_us = cycles.max_us.max(duration_us);
        cycles.sum_us += duration_us;
        cycles.looked_at += plan.looked_at;
        cycles.queue = queue_len as u64;
    }

    pub(crate) fn count_refused_placements(&self, count: usize) {
        self.lock().cycles.refused += count as u64;
    }

    /// Counts an answered call to the gRPC method at `path`.
    fn count_call(&self, path: &str, uid: u32, duration: Duration) {
        let method = path.rsplit('/').next().unwrap_or_default();
        // The client chooses the path, so unknown methods share one row and cannot fill the memory.
        let name = CONTROLLER_CALLS.iter().copied().find(|known| *known == method).unwrap_or("Unknown");
        let mut counters = self.lock();
        counters.calls_under_way = counters.calls_under_way.saturating_sub(1);
        let has_own_row = counters.by_user.len() < USERS_MAX || counters.by_user.contains_key(&uid);
        let uid = if has_own_row { uid } else { OTHER_USERS_UID };
        add_call(counters.by_name.entry(name).or_default(), duration);
        add_call(counters.by_user.entry(uid).or_default(), duration);
    }

    /// Returns the counters as clients receive them.
    pub(crate) fn view(&self, state: &State) -> StatsView {
        let counters = self.lock();
        StatsView {
            now: clock_now(),
            since: counters.since,
            jobs: state.job_counts().since(&counters.job_counts_at_reset),
            pending: state.queue_len() as u64,
            running: state.jobs().filter(|job| job.state == JobState::Running).count() as u64,
            cycles: counters.cycles,
            by_name: counters.by_name.iter().map(|(name, calls)| ((*name).to_owned(), *calls)).collect(),
            by_user: counters.by_user.iter().map(|(uid, calls)| (*uid, *calls)).collect(),
            under_way: counters.calls_under_way,
        }
    }
}

impl CallObserver for VolatileState {
    fn begun(&self) {
        self.stats.lock().calls_under_way += 1;
    }

    fn answered(&self, path: &str, uid: u32, took: Duration) {
        self.stats.count_call(path, uid, took);
    }
}

fn add_call(calls: &mut Calls, duration: Duration) {
    calls.count += 1;
    calls.sum_us += micros(duration);
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
