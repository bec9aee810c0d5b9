//! The transitions of a job's record that many commands share: ending a run, finishing the job and requeueing it.
//!
//! A run ends in two steps. First the job gets an [`EndOrder`], and a final state if it will not run again. It keeps
//! its resources until all its nodes have reported or are lost. Then [`Job::end_run`] finishes or requeues it.

use crate::{
    TimeMs,
    job::{EndCause, EndOrder, ExitStatus, Hold, Job, JobState, Reason},
    run::Run,
    session::Sleep,
};

/// The stored [`Job::priority`] of a job for which none was set. It is far from both ends, so that `nice` has room.
const BASE_PRIORITY: u32 = 1_000_000_000;

/// How a job waits after a requeue that was requested by a user or by an exit code.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RequeueMode {
    Plain,
    Held,
    /// The job is held and marked with [`Job::special_exit`].
    SpecialExit,
}

impl Job {
    /// Sets the priority, the eligible time and the reason after a submission, a hold, a release or a requeue.
    pub(super) fn refresh_queueing(&mut self, now: TimeMs) {
        self.eligible = None;
        if self.hold != Hold::None {
            self.priority = 0;
            self.reason = if self.hold == Hold::Admin { Reason::HeldAdmin } else { Reason::HeldUser };
            return;
        }
        self.priority = match self.spec.priority {
            Some(priority) if priority > 0 => priority,
            // The result must not be 0, which means that the job is held.
            _ => (i64::from(BASE_PRIORITY) - i64::from(self.spec.nice)).clamp(1, i64::from(u32::MAX - 1)) as u32,
        };
        self.reason = Reason::None;
        self.special_exit = false;
        self.sleep = None;
        if self.dependency.is_none() {
            self.eligible = Some(self.spec.begin.map_or(now, |begin| begin.max(now)));
        }
    }

    /// Returns whether the job may run again, from its beginning or from its last checkpoint.
    ///
    /// `--no-requeue` only forbids starting from the beginning. An allocation cannot go back to an earlier checkpoint,
    /// because its client has already seen what it did since.
    pub(super) fn may_run_again(&self) -> bool {
        self.may_requeue() || (self.checkpoint.is_some() && self.spec.client.is_none())
    }

    /// Orders the end of a run that has lost a part. The job will return to the queue if it may, and fails otherwise.
    pub(super) fn order_requeue_or_fail(&mut self, now: TimeMs) {
        if self.may_run_again() {
            self.end_order = Some(EndOrder { cause: EndCause::NodeFail, since: now });
        } else {
            self.order_node_failure(now);
        }
    }

    /// Fails the job because of a node, and orders the end of its run.
    pub(super) fn order_node_failure(&mut self, now: TimeMs) {
        self.state = JobState::NodeFail;
        self.reason = Reason::NodeFail;
        self.ended = Some(self.run.as_ref().and_then(Run::script_end).unwrap_or(now));
        self.end_order = Some(EndOrder { cause: EndCause::NodeFail, since: now });
    }

    /// Returns whether some node has yet to end its part of the run.
    pub(crate) fn has_parts_left(&self) -> bool {
        self.run.as_ref().is_some_and(|run| run.held().next().is_some())
    }

    /// Returns whether the run cannot end yet: it has parts left, or another component may still take back its result.
    pub(super) fn awaits_reports(&self, awaits_other_components: bool) -> bool {
        self.has_parts_left() || (awaits_other_components && self.has_provisional_result())
    }

    /// Finishes or requeues a job whose run has left all its nodes.
    pub(super) fn end_run(&mut self, now: TimeMs) {
        if self.state.is_final() {
            self.finish(now, self.state, self.reason);
            return;
        }
        match self.end_order.map(|order| order.cause) {
            Some(EndCause::Requeue { hold: true }) => self.requeue(now, Hold::User),
            _ => self.requeue(now, Hold::None),
        }
    }

    /// Ends the job for good and releases its resources. Nothing of it may be left on any node.
    pub(super) fn finish(&mut self, now: TimeMs, state: JobState, reason: Reason) {
        self.state = state;
        self.reason = reason;
        self.ended.get_or_insert(now);
        // A suspension ends with the job.
        let suspended_ms = self.suspended_ms(now);
        if let Some(suspension) = &mut self.suspension
            && suspension.since.is_some()
        {
            suspension.since = None;
            suspension.total_ms = suspended_ms;
        }
        self.end_order = None;
        self.checkpoint = None;
        if let Some(moved) = &mut self.moved {
            moved.spare = None;
        }
        self.sleep = None;
        self.yielded = None;
        self.signals.clear();
        self.delivered = None;
        if let Some(run) = &mut self.run {
            run.released = true;
        }
    }

    /// Requeues the job on request. As in Slurm, it starts from its beginning, so its checkpoints are dropped.
    pub(super) fn restart(&mut self, now: TimeMs, mode: RequeueMode) {
        let hold = mode != RequeueMode::Plain;
        self.checkpoint = None;
        self.moved = None;
        if self.state == JobState::Completed && !self.is_resumable() {
            self.give_up_saves();
        }
        // A job that has ended gets its total anew.
        if self.state.is_final()
            && let Some(training) = &mut self.training
        {
            training.used_s = 0;
        }
        self.special_exit = mode == RequeueMode::SpecialExit;
        if self.holds_resources() {
            self.end_order = Some(EndOrder { cause: EndCause::Requeue { hold }, since: now });
        } else {
            self.requeue(now, if hold { Hold::User } else { Hold::None });
        }
    }

    /// Puts the job back into the queue. With [`Hold::None`], a job that was held while it ran stays held.
    pub(super) fn requeue(&mut self, now: TimeMs, hold: Hold) {
        // Nothing of a refused attempt has run, so the next one is not a restart.
        if !self.is_refused() {
            self.restarts += 1;
        }
        self.state = JobState::Pending;
        self.time_limit = self.full_limit.take().unwrap_or(self.time_limit);
        self.run = None;
        self.ended = None;
        self.end_order = None;
        self.cancelled_by = None;
        self.drop_finished_signals();
        self.suspension = None;
        self.preempted = None;
        self.exit = ExitStatus::default();
        if hold != Hold::None {
            self.hold = hold;
        }
        // An idle session sleeps only if it was saved. It is held until somebody wakes it.
        self.sleep = if self.sleep.is_some() && self.continues() { Some(Sleep::Asleep) } else { None };
        if self.sleep.is_some() && self.hold == Hold::None {
            self.hold = Hold::User;
        }
        if !self.continues() || !self.moved.as_ref().is_some_and(|moved| moved.is_sleep()) {
            self.yielded = None;
        }
        self.wait_for_gpus(now, false);
        let was_eligible = self.eligible;
        self.refresh_queueing(now);
        if !self.met_shortage() {
            self.shortage = None;
        } else if self.eligible.is_some() {
            // The job has not had its turn, so it keeps its age.
            self.eligible = was_eligible.or(self.eligible);
        }
        if hold == Hold::User {
            self.reason = Reason::RequeuedHeld;
        }
    }
}
