//! Records why a job left its nodes, and writes the history of jobs and attempts that have ended.
//!
//! Throughout, `job` is a job after a change, and `ran` is the same job before it, when it still held resources.

use super::{Applier, task_count};
use crate::{
    JobId, TimeMs,
    history::{self, AttemptEnd, RecordDeletion},
    job::{EndCause, Job, JobState, Reason},
    moves::{Loss, MOVE_IS_LIKELY_CAUSE, ProgressAtExit},
    version,
};

// These texts tell a user why a job left its node. They are stored, so changing one needs a new version of entries.
pub(super) const WHY_RETURNED: &str = "it returned to the machine from which it came";
pub(super) const WHY_REHEARSED: &str = "gpun try has moved it";
pub(super) const WHY_TAKEN_BACK: &str = "its machine was taken back by the owner";
pub(super) const WHY_TIME_LIMIT: &str = "it reached its time limit";
pub(super) const WHY_HAD_TO_LEAVE: &str = "it had to leave its node";
pub(super) const WHY_NODE_LOST: &str = "its node was lost";

impl Applier<'_> {
    /// Updates [`Job::moved`] after a change of the job.
    pub(super) fn update_move(&self, id: JobId, job: &mut Job, ran: Option<&Job>) {
        if let Some(ran) = ran {
            // If a node has reported the end, its report has supplied a more exact reason.
            if self.version >= version::MOVES && self.ended_attempt.is_none() {
                note_ordered_move(job, ran, self.now);
            }
            if self.version >= version::DEPARTURES
                && let Some(moved) = &mut job.moved
                && moved.attempt == ran.attempt
            {
                moved.loss = self.state.loss_of(ran);
                if self.version >= version::UNLIKE_MACHINES {
                    let files = &mut moved.own_files;
                    let middle = ran.run.as_ref().map(|run| TimeMs(run.placed.0.midpoint(self.now.0)));
                    files.saves_since = files.saves_since.or(middle);
                    if files.has_resumed || files.has_passed_limit || files.has_saved_on_signal {
                        moved.loss = Loss::Unknown;
                    }
                    moved.left.get_or_insert(self.now);
                    moved.machines = ran.spec.is_rehearsal.then(|| self.state.count_machines(ran));
                }
                job.update_moved_training(self.version);
            }
            if self.version >= version::BROKEN_MOVES {
                explain_failure_after_restore(job, ran, self.now);
            }
        }
        if job.run.is_none()
            && let Some(count) = self.state.step_counts.get(&id)
            && let Some(moved) = &mut job.moved
        {
            // A spare has counted its own steps.
            moved.next_step = if moved.went_back_to.is_some() { moved.next_step.max(count.next) } else { count.next };
        }
    }

    /// Writes a record to the history if a change has ended the job or one of its attempts.
    pub(super) fn record_history(&mut self, job: &Job, was_over: bool, ran: Option<&Job>) {
        let reported = self.ended_attempt.take();
        if job.is_over() && !was_over {
            self.record_job_end(job);
        } else if job.run.is_none()
            && let Some(ran) = reported.as_deref().or(ran)
        {
            self.record_attempt_end(job, ran);
        }
    }

    fn record_job_end(&mut self, job: &Job) {
        let counts = &mut self.state.meta.jobs;
        let count = match job.state {
            JobState::Completed => &mut counts.completed,
            JobState::Cancelled => &mut counts.cancelled,
            _ => &mut counts.failed,
        };
        *count += job.array.as_ref().map_or(1, task_count);
        let ended = job.ended.unwrap_or(self.now);
        let steps = self.end_steps(job, job.state, self.now);
        history::write(self.state, job, AttemptEnd::WithJob, ended, steps, self.mirror);
    }

    /// Records the last attempt of a job that has returned to the queue.
    fn record_attempt_end(&mut self, job: &Job, ran: &Job) {
        let was_requeued =
            job.met_shortage() || ran.end_order.is_some_and(|order| matches!(order.cause, EndCause::Requeue { .. }));
        let moved = job.moved.as_ref().filter(|moved| moved.attempt == ran.attempt);
        let state = if ran.ended_by_preemption().is_some() { JobState::Preempted } else { ran.state };
        let (end, step_state) = if state == JobState::Preempted {
            (AttemptEnd::WithJob, JobState::Preempted)
        } else if was_requeued || moved.is_some_and(|moved| moved.why != WHY_NODE_LOST) {
            (AttemptEnd::Requeued, JobState::Cancelled)
        } else {
            (AttemptEnd::NodeFail, JobState::Cancelled)
        };
        let ended = ran.ended.unwrap_or(self.now);
        let steps_ended = if self.version >= version::REQUEST_RULES { ended } else { self.now };
        let steps = self.end_steps(ran, step_state, steps_ended);
        let reason_text = match moved {
            Some(moved) => Some(moved.summary_with(&job.alternative_to_restore().unwrap_or_default(), self.version)),
            None if job.met_shortage() => job.reason_text.clone(),
            None => describe_unnoted_move(job, ran, end, ended),
        };
        let attempt = Job { reason_text, state, ended: Some(ended), ..ran.clone() };
        history::write(self.state, &attempt, end, ended, steps, self.mirror);
    }

    /// Deletes records from the history, and returns how many were named.
    pub(super) fn forget_history(&mut self, records: &[RecordDeletion]) -> u32 {
        for record in records {
            history::forget(self.state, record, self.mirror);
        }
        u32::try_from(records.len()).unwrap_or(u32::MAX)
    }
}

/// Notes why a job leaves its nodes, if this change is the one that sends it back to the queue.
fn note_ordered_move(job: &mut Job, ran: &Job, now: TimeMs) {
    let is_noted = job.has_gone_back() && !ran.has_gone_back();
    if is_noted || ran.end_order.is_some() || !(job.is_requeuing() || job.state == JobState::Pending) {
        return;
    }
    let why_preempted = job.ended_by_preemption().map(|preemption| preemption.cause_text());
    let why = match job.end_order.map(|order| order.cause) {
        Some(EndCause::Requeue { .. }) if let Some(why) = &why_preempted => why,
        Some(EndCause::Requeue { .. }) if job.checkpoint.is_none() => {
            // As in Slurm, a requeue that somebody asked for is not explained.
            job.moved = None;
            return;
        }
        Some(EndCause::Requeue { .. }) => "it was sent back with gpun restore",
        // Another component of a heterogeneous job was the first to end.
        _ if let Some(why) = why_preempted.as_ref().filter(|_| job.het.is_some()) => why,
        _ if ran.is_departing() => WHY_TAKEN_BACK,
        _ => WHY_NODE_LOST,
    };
    job.note_move(ran, ProgressAtExit::Unsaved, (why, ""), now);
}

/// Names the move as the likely cause, if this change fails a job soon after its restore.
fn explain_failure_after_restore(job: &mut Job, ran: &Job, now: TimeMs) {
    let has_failed = job.state == JobState::Failed && !ran.state.is_final();
    let is_by_exit = matches!(job.reason, Reason::NonZeroExitCode | Reason::RaisedSignal(_));
    if has_failed && is_by_exit && ran.signals.is_empty() && job.is_freshly_restored(now) {
        job.reason_text.get_or_insert_with(|| format!("it failed soon after its restore: {MOVE_IS_LIKELY_CAUSE}"));
    }
}

/// Says why an attempt without a [`crate::moves::Move`] left its node, and how much work that cost.
fn describe_unnoted_move(job: &Job, ran: &Job, end: AttemptEnd, ended: TimeMs) -> Option<String> {
    let why = match (ran.state, end) {
        (JobState::Preempted, _) if ran.returns => WHY_RETURNED,
        (JobState::Preempted, _) => WHY_TAKEN_BACK,
        (_, AttemptEnd::NodeFail) => WHY_NODE_LOST,
        _ => return None,
    };
    let placed = ran.run.as_ref()?.placed;
    let lost_since = job.checkpoint.as_ref().map_or(placed, |saved| saved.at.max(placed));
    let lost_s = ended.0.saturating_sub(lost_since.0) / 1000;
    Some(format!("{why}; {lost_s} s of its work lost"))
}
