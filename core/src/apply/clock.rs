//! The log's time never runs backwards by itself. When a controller once had a wrong clock, it stands ahead of all real time: ended jobs
//! would never leave, and every job would have run for 0 seconds. Then the leader has it set back, with all that happened since.

use super::Applying;
use crate::{
    Outcome, Shared, TimeMs,
    job::{EndOrder, Job, Suspension},
    run::{Part, PartEnd, Run},
};

/// Brings a time of the wrong clock to the right one. What lies before the right time was told by a right clock.
#[derive(Clone, Copy)]
struct Back {
    to: TimeMs,
    by_ms: u64,
}

impl Back {
    fn at(self, time: TimeMs) -> TimeMs {
        if time > self.to { TimeMs(time.0.saturating_sub(self.by_ms)) } else { time }
    }

    fn perhaps(self, time: Option<TimeMs>) -> Option<TimeMs> {
        time.map(|time| self.at(time))
    }

    fn job(self, job: &mut Job) {
        job.submitted = self.at(job.submitted);
        job.ended = self.perhaps(job.ended);
        // A begin time that was asked for stays what it is.
        job.eligible = job.eligible.map(|at| if Some(at) == job.spec.begin { at } else { self.at(at) });
        job.end_order = job.end_order.map(|order| EndOrder { since: self.at(order.since), ..order });
        job.suspension = job.suspension.map(|one| Suspension {
            since: self.perhaps(one.since),
            changed: self.at(one.changed),
            ..one
        });
        job.preempted.iter_mut().for_each(|one| one.since = self.at(one.since));
        if let Some(checkpoint) = &mut job.checkpoint {
            checkpoint.at = self.at(checkpoint.at);
        }
        if let Some(run) = &mut job.run {
            self.run(run);
        }
    }

    fn run(self, run: &mut Run) {
        run.placed = self.at(run.placed);
        run.bill.iter_mut().for_each(|bill| bill.since = self.at(bill.since));
        run.launched = self.perhaps(run.launched);
        for part in &mut run.parts {
            *part = match *part {
                Part::Running { since } => Part::Running { since: self.at(since) },
                Part::Launching { since } => Part::Launching { since: self.at(since) },
                Part::Ended(end) => Part::Ended(PartEnd { at: self.at(end.at), ..end }),
                other => other,
            };
        }
    }
}

/// Of a leap of the log's time, so much counts for the age of records.
const LEAP_MAX_MS: u64 = 86_400_000;

/// The steady time after the log's went on.
pub(super) fn steady(steady: TimeMs, before: TimeMs, now: TimeMs) -> TimeMs {
    // A cluster that is new, or has no steady time yet.
    let steady = if steady == TimeMs(0) { if before == TimeMs(0) { now } else { before } } else { steady };
    TimeMs(steady.0.saturating_add(now.0.saturating_sub(before.0).min(LEAP_MAX_MS)).min(now.0))
}

impl Applying<'_> {
    pub(super) fn turn_back(&mut self, to: TimeMs) -> Outcome {
        let by_ms = self.now.0.saturating_sub(to.0);
        if by_ms == 0 {
            return Outcome::Done { count: 0 };
        }
        let back = Back { to, by_ms };
        self.now = to;
        self.state.meta.now = to;
        self.state.meta.steady = self.state.meta.steady.min(to);
        self.state.meta.turned_ms = self.state.meta.turned_ms.saturating_add(by_ms);
        let jobs: Vec<_> = self.state.jobs.keys().copied().collect();
        for id in &jobs {
            self.change(*id, |job| back.job(job));
        }
        let steps: Vec<_> = self.state.steps.iter().map(|((job, _), step)| (*job, (**step).clone())).collect();
        for (job, mut step) in steps {
            step.record.started = back.at(step.record.started);
            self.put_step(job, step);
        }
        let nodes: Vec<_> = self.state.nodes.keys().copied().collect();
        for id in nodes {
            if let Some(node) = self.state.nodes.get_mut(&id).map(Shared::make_mut) {
                node.since = back.at(node.since);
                node.departures.iter_mut().chain(&mut node.watched_since).for_each(|at| *at = back.at(*at));
                node.last_busy = back.perhaps(node.last_busy);
                for mark in [&mut node.down, &mut node.drain].into_iter().flatten() {
                    mark.since = back.at(mark.since);
                }
            }
            self.dirty.nodes.insert(id);
        }
        for (payer, mut spent) in self.state.spent.clone() {
            spent.at = back.at(spent.at);
            self.state.spent.insert(payer.clone(), spent);
            self.dirty.spent.insert(payer);
        }
        let requests: Vec<_> = self.state.requests.iter().map(|(id, record)| (*id, *record)).collect();
        self.state.derived.request_ends.clear();
        for (id, mut record) in requests {
            record.forget = back.at(record.forget);
            self.state.requests.insert(id, record);
            self.state.derived.request_ends.insert((record.forget, id));
            self.dirty.requests.insert(id);
        }
        Outcome::Done { count: jobs.len() as u32 }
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
            let got = steady(TimeMs(steady_was), TimeMs(before), TimeMs(now));
            assert_eq!(got, TimeMs(want), "{steady_was} {before} {now}");
        }
    }
}
