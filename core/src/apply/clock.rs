//! Deals with clocks that jump.
//!
//! The log's time never runs backwards by itself. So once a controller has had a clock that was ahead, the log stays
//! ahead of real time: ended jobs would never be purged, and every job would seem to run for 0 seconds. The leader then
//! proposes [`crate::Command::TurnBack`], which corrects the log's time and the recorded times of jobs, steps, nodes,
//! usage and request ids. Waits for GPUs, delays of dependencies, begin times and invitations keep their times.

use super::Applier;
use crate::{
    TimeMs,
    job::Job,
    node::Node,
    run::{PartState, Run},
};

/// A longer gap between two entries counts as a jump of the clock.
const JUMP_MS: u64 = 600_000;

/// The most by which one entry advances the steady time, which decides the age of records.
const LEAP_MAX_MS: u64 = 86_400_000;

/// Returns the steady time after the log's time has advanced from `before` to `now`.
pub(super) fn advance_steady(mut steady: TimeMs, before: TimeMs, now: TimeMs) -> TimeMs {
    // The cluster is new, or its state was stored before there was a steady time.
    if steady == TimeMs(0) {
        steady = if before == TimeMs(0) { now } else { before };
    }
    let passed_ms = now.0.saturating_sub(before.0).min(LEAP_MAX_MS);
    TimeMs(steady.0.saturating_add(passed_ms)).min(now)
}

/// Converts times from a clock that was ahead to the right one.
#[derive(Clone, Copy)]
struct ClockCorrection {
    /// The right time. Anything earlier was recorded before the jump, and stays.
    to: TimeMs,
    by_ms: u64,
}

impl ClockCorrection {
    fn correct(self, time: &mut TimeMs) {
        if *time > self.to {
            time.0 = time.0.saturating_sub(self.by_ms);
        }
    }

    fn correct_optional(self, time: &mut Option<TimeMs>) {
        if let Some(time) = time {
            self.correct(time);
        }
    }

    fn correct_job(self, job: &mut Job) {
        self.correct(&mut job.submitted);
        self.correct_optional(&mut job.ended);
        // A begin time that the user asked for did not come from the wrong clock.
        if job.eligible != job.spec.begin {
            self.correct_optional(&mut job.eligible);
        }
        if let Some(order) = &mut job.end_order {
            self.correct(&mut order.since);
        }
        if let Some(suspension) = &mut job.suspension {
            self.correct_optional(&mut suspension.since);
            self.correct(&mut suspension.changed);
        }
        if let Some(order) = &mut job.yielded {
            self.correct(&mut order.since);
        }
        if let Some(preemption) = &mut job.preempted {
            self.correct(&mut preemption.since);
        }
        if let Some(checkpoint) = &mut job.checkpoint {
            self.correct(&mut checkpoint.at);
        }
        if let Some(spare) = job.moved.as_mut().and_then(|moved| moved.spare.as_mut()) {
            self.correct(&mut spare.until);
        }
        if let Some(wait) = &mut job.shortage {
            self.correct(&mut wait.until);
        }
        if let Some(run) = &mut job.run {
            self.correct_run(run);
        }
    }

    fn correct_run(self, run: &mut Run) {
        self.correct(&mut run.placed);
        if let Some(bill) = &mut run.bill {
            self.correct(&mut bill.since);
            if let Some(meter) = &mut bill.meter {
                self.correct(&mut meter.since);
                self.correct_optional(&mut meter.warned_of);
            }
        }
        self.correct_optional(&mut run.launched);
        self.correct_optional(&mut run.stayed);
        for part in &mut run.parts {
            match part {
                PartState::Running { since } | PartState::Launching { since } => self.correct(since),
                PartState::Ended(end) => self.correct(&mut end.at),
                PartState::Assigned | PartState::Lost => {}
            }
        }
    }

    fn correct_node(self, node: &mut Node) {
        self.correct(&mut node.since);
        for departure in &mut node.departures {
            self.correct(departure);
        }
        for fetch in &mut node.fetches {
            self.correct(&mut fetch.ordered);
        }
        self.correct_optional(&mut node.watched_since);
        self.correct_optional(&mut node.last_busy);
        for mark in [&mut node.down, &mut node.drain].into_iter().flatten() {
            self.correct(&mut mark.since);
        }
    }
}

impl Applier<'_> {
    /// Sets the log's time back to `to`, corrects the recorded times, and returns the number of jobs.
    pub(super) fn turn_back(&mut self, to: TimeMs) -> u32 {
        let by_ms = self.now.0.saturating_sub(to.0);
        if by_ms == 0 {
            return 0;
        }
        let correction = ClockCorrection { to, by_ms };
        self.now = to;
        self.state.meta.now = to;
        self.state.meta.steady = self.state.meta.steady.min(to);
        self.state.meta.turned_ms = self.state.meta.turned_ms.saturating_add(by_ms);

        let jobs: Vec<_> = self.state.jobs.keys().copied().collect();
        for &id in &jobs {
            self.change_job(id, |job| correction.correct_job(job));
        }
        let steps: Vec<_> = self.state.steps.iter().map(|((job, _), step)| (*job, (**step).clone())).collect();
        for (job, mut step) in steps {
            correction.correct(&mut step.record.started);
            self.put_step(job, step);
        }
        let nodes: Vec<_> = self.state.nodes.keys().copied().collect();
        for id in nodes {
            self.change_node(id, |node| correction.correct_node(node));
        }
        for (payer, mut spent) in self.state.spent.clone() {
            correction.correct(&mut spent.at);
            self.state.spent.insert(payer.clone(), spent);
            self.dirty.spent.insert(payer);
        }
        for (group, mut ledger) in self.state.ledgers.clone() {
            for spent in ledger.make_mut().0.values_mut() {
                correction.correct(&mut spent.at);
            }
            self.state.ledgers.insert(group.clone(), ledger);
            self.dirty.ledgers.insert(group);
        }
        correction.correct_optional(&mut self.state.meta.usage_period_start);
        self.correct_removal_times(|time| correction.correct_optional(time));
        self.shift_request_expiry(|forget| correction.correct(forget));
        for uid in self.state.crontabs.clone().keys() {
            self.reschedule_cron_jobs(*uid);
        }
        jobs.len() as u32
    }

    /// Postpones the expiry of request ids by the length of a jump of the clock since `before`.
    ///
    /// Otherwise a client that repeats its request at that moment would get a second job. A quiet log looks like a jump
    /// too. Request ids are then remembered for longer, which does no harm.
    pub(super) fn keep_requests_over_jump(&mut self, before: TimeMs) {
        let jump_ms = self.now.0.saturating_sub(before.0);
        if jump_ms > JUMP_MS && !self.state.requests.is_empty() {
            self.shift_request_expiry(|forget| forget.0 = forget.0.saturating_add(jump_ms));
        }
    }

    fn shift_request_expiry(&mut self, shift: impl Fn(&mut TimeMs)) {
        let requests: Vec<_> = self.state.requests.iter().map(|(id, record)| (*id, *record)).collect();
        self.state.derived.request_ends.clear();
        for (id, mut record) in requests {
            shift(&mut record.forget);
            self.put_request(id, record);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_a_leap_a_day_counts_for_the_age_of_records() {
        const DAY: u64 = LEAP_MAX_MS;
        for (steady_was, before, now, want) in [
            (0, 0, 500 * DAY, 500 * DAY),
            (0, 500 * DAY, 500 * DAY + 1, 500 * DAY + 1),
            (500 * DAY, 500 * DAY, 500 * DAY + 7, 500 * DAY + 7),
            (500 * DAY, 500 * DAY, 9_000 * DAY, 501 * DAY),
            (501 * DAY, 9_000 * DAY, 9_000 * DAY + 7, 501 * DAY + 7),
            (501 * DAY, 501 * DAY, 501 * DAY, 501 * DAY),
        ] {
            let got = advance_steady(TimeMs(steady_was), TimeMs(before), TimeMs(now));
            assert_eq!(got, TimeMs(want), "{steady_was} {before} {now}");
        }
    }
}
