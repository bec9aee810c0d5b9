//! When to plan.

use std::collections::BTreeMap;

use gpun_core::{JobId, State};

use crate::Act;

/// The least time between two plans: changes within it are planned together.
const COALESCE_MS: u64 = 2;
/// The next plan waits as long as the last one took until it was in the log, or so many times as long as it took to compute: planning
/// leaves the machine to others.
const REST_FACTOR: u64 = 4;
/// It waits no longer than this.
const REST_MAX_MS: u64 = 1_000;
/// A plan that takes longer is given up. Its budget of work is far below that.
const PATIENCE_MS: u64 = 60_000;
/// How long a job that took too much work is left out of plans.
const ASIDE_MS: u64 = 60_000;

/// Whether and when to plan.
#[derive(Debug, Default)]
pub(crate) struct Planning {
    running: Option<Running>,
    wanted: bool,
    not_before_ms: u64,
    count: u64,
    /// Jobs that took too much work, and since when they are left out.
    aside: BTreeMap<JobId, u64>,
}

#[derive(Debug)]
struct Running {
    number: u64,
    since_ms: u64,
    /// How long it took to compute, once that is done.
    made_ms: Option<u64>,
}

impl Planning {
    /// Something changed that a plan may act on.
    pub fn want(&mut self) {
        self.wanted = true;
    }

    /// Begins a plan if one is due.
    pub fn begin(&mut self, state: &State, now_ms: u64) -> Option<Act> {
        if !self.wanted || self.running.is_some() || now_ms < self.not_before_ms {
            return None;
        }
        self.wanted = false;
        if state.queue_len() == 0 {
            return Some(Act::NothingToPlan);
        }
        self.count += 1;
        self.running = Some(Running { number: self.count, since_ms: now_ms, made_ms: None });
        self.aside.retain(|_, since_ms| now_ms < *since_ms + ASIDE_MS);
        Some(Act::Plan { number: self.count, aside: self.aside.keys().copied().collect() })
    }

    /// When the next plan is due, if one is wanted and none is under way.
    pub fn due_ms(&self) -> Option<u64> {
        (self.wanted && self.running.is_none()).then_some(self.not_before_ms)
    }

    pub fn made(&mut self, number: u64, now_ms: u64) {
        if let Some(running) = self.running.as_mut().filter(|running| running.number == number) {
            running.made_ms = Some(now_ms.saturating_sub(running.since_ms));
        }
    }

    pub fn planned(&mut self, number: u64, costly: Vec<JobId>, unfinished: bool, now_ms: u64) {
        let Some(running) = self.running.take_if(|running| running.number == number) else { return };
        // The clock counts whole milliseconds.
        let computed_ms = running.made_ms.unwrap_or(0).saturating_sub(1);
        let took_ms = now_ms.saturating_sub(running.since_ms).max(computed_ms.saturating_mul(REST_FACTOR));
        self.not_before_ms = now_ms + took_ms.clamp(COALESCE_MS, REST_MAX_MS);
        self.aside.extend(costly.into_iter().map(|job| (job, now_ms)));
        self.wanted |= unfinished;
    }

    /// The next plan leaves out the job at which this one failed.
    pub fn failed(&mut self, number: u64, job: JobId, now_ms: u64) {
        if self.running.take_if(|running| running.number == number).is_some() {
            self.aside.insert(job, now_ms);
            self.not_before_ms = now_ms + REST_MAX_MS;
            self.wanted = true;
        }
    }

    /// The plan that takes too long, if one does.
    pub fn overdue(&self, now_ms: u64) -> Option<Act> {
        let running = self.running.as_ref().filter(|running| running.made_ms.is_none())?;
        (now_ms > running.since_ms + PATIENCE_MS).then_some(Act::GiveUpPlan { number: running.number })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_begins_at_once_unless_the_last_one_was_recent() {
        let mut planning = Planning::default();
        planning.want();
        assert!(matches!(planning.begin(&State::default(), 0), Some(Act::NothingToPlan)));
        for (made_ms, logged_ms, due_ms) in [(0, 0, 2), (1, 5, 10), (11, 12, 52), (900, 900, 1900)] {
            planning.running = Some(Running { number: 1, since_ms: 0, made_ms: None });
            planning.made(1, made_ms);
            planning.planned(1, Vec::new(), true, logged_ms);
            assert_eq!(planning.due_ms(), Some(due_ms));
        }
    }
}
