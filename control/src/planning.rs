//! Decides when to plan: as soon as something changes, but one plan at a time and with a pause after each.

use std::collections::BTreeMap;

use gpun_core::{JobId, State};

use crate::Act;

/// The least time between two plans: changes within it are planned together.
const COALESCE_MS: u64 = 2;
/// The pause after a plan is this many times its computing time, or its whole time until it was in the log if that is
/// longer. So planning leaves most of a CPU to other work.
const REST_FACTOR: u64 = 4;
/// The longest pause between two plans.
const REST_MAX_MS: u64 = 1_000;
/// A plan that computes for longer is abandoned. Its budget of work should end it far sooner.
const PLAN_TIMEOUT_MS: u64 = 60_000;
/// How long a job that took too much work is left out of plans.
const ASIDE_MS: u64 = 60_000;

#[derive(Debug, Default)]
pub(crate) struct PlanTimer {
    running: Option<RunningPlan>,
    wanted: bool,
    not_before_ms: u64,
    /// The number of the latest plan.
    count: u64,
    /// Jobs that took too much work, and since when they are left out.
    aside: BTreeMap<JobId, u64>,
}

#[derive(Debug)]
struct RunningPlan {
    number: u64,
    since_ms: u64,
    /// How long the plan took to compute, once that is done.
    made_ms: Option<u64>,
}

impl PlanTimer {
    /// Asks for a plan, because something has changed that a plan may act on.
    pub(crate) fn request(&mut self) {
        self.wanted = true;
    }

    pub(crate) fn begin_if_due(&mut self, state: &State, now_ms: u64) -> Option<Act> {
        if !self.wanted || self.running.is_some() || now_ms < self.not_before_ms {
            return None;
        }
        self.wanted = false;
        if !has_work(state) {
            return Some(Act::NothingToPlan);
        }
        self.count += 1;
        self.running = Some(RunningPlan { number: self.count, since_ms: now_ms, made_ms: None });
        self.aside.retain(|_, since_ms| now_ms < *since_ms + ASIDE_MS);
        Some(Act::Plan { number: self.count, aside: self.aside.keys().copied().collect() })
    }

    /// Returns when the next plan is due, if one is wanted and none is running.
    pub(crate) fn due_ms(&self) -> Option<u64> {
        if self.wanted && self.running.is_none() { Some(self.not_before_ms) } else { None }
    }

    pub(crate) fn on_made(&mut self, number: u64, now_ms: u64) {
        if let Some(running) = &mut self.running
            && running.number == number
        {
            running.made_ms = Some(now_ms.saturating_sub(running.since_ms));
        }
    }

    pub(crate) fn on_planned(&mut self, number: u64, costly: Vec<JobId>, unfinished: bool, now_ms: u64) {
        let Some(running) = self.running.take_if(|running| running.number == number) else { return };
        // The clock counts whole milliseconds, so a very short plan can appear to take one.
        let computed_ms = running.made_ms.unwrap_or(0).saturating_sub(1);
        let took_ms = now_ms.saturating_sub(running.since_ms).max(computed_ms.saturating_mul(REST_FACTOR));
        self.not_before_ms = now_ms + took_ms.clamp(COALESCE_MS, REST_MAX_MS);
        self.aside.extend(costly.into_iter().map(|job| (job, now_ms)));
        self.wanted |= unfinished;
    }

    /// The next plan leaves out the job at which this one failed.
    pub(crate) fn on_failed(&mut self, number: u64, job: JobId, now_ms: u64) {
        if self.running.take_if(|running| running.number == number).is_some() {
            self.aside.insert(job, now_ms);
            self.not_before_ms = now_ms + REST_MAX_MS;
            self.wanted = true;
        }
    }

    pub(crate) fn give_up_if_overdue(&self, now_ms: u64) -> Option<Act> {
        let running = self.running.as_ref()?;
        if running.made_ms.is_some() || now_ms <= running.since_ms + PLAN_TIMEOUT_MS {
            return None;
        }
        Some(Act::GiveUpPlan { number: running.number })
    }
}

/// Returns true if a job waits or may go back to its spare, or a move needs a next node or is over.
pub(crate) fn has_work(state: &State) -> bool {
    state.queue_len() > 0
        || state.jobs_with_spare().next().is_some()
        || state.nodes().any(|node| node.has_move_records())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_begins_at_once_unless_the_last_one_was_recent() {
        let mut planning = PlanTimer::default();
        planning.request();
        assert!(matches!(planning.begin_if_due(&State::default(), 0), Some(Act::NothingToPlan)));
        for (made_ms, logged_ms, due_ms) in [(0, 0, 2), (1, 5, 10), (11, 12, 52), (900, 900, 1900)] {
            planning.running = Some(RunningPlan { number: 1, since_ms: 0, made_ms: None });
            planning.on_made(1, made_ms);
            planning.on_planned(1, Vec::new(), true, logged_ms);
            assert_eq!(planning.due_ms(), Some(due_ms));
        }
    }
}
