//! A sealed job that starts again keeps its checkpoint as a *spare*, until the new run has caught up.
//!
//! A run has caught up when it has resumed from its own files, or has run as long as the lost one. Until then the job
//! goes back to the spare as soon as a machine that can restore it has room. A plain job has no spare, because its
//! checkpoint has no copy of the files that the new run changes.
//!
//! If the new run fails before that, or within a minute of resuming, the job waits for such a machine.
//!
//! A job goes back to each checkpoint only once, so that it cannot alternate for ever.

use minicbor::{Decode, Encode};

use crate::{
    Attempt, JobId, NodeId, TimeMs,
    checkpoint::Checkpoint,
    job::{Job, JobState},
};

/// The least run time that going back must save. It also allows for a node's clock, by which the spare is removed.
const GAIN_MIN_S: u64 = 60;

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Spare {
    #[n(0)]
    pub checkpoint: Checkpoint,
    /// When the present or last run catches up. Its node keeps the checkpoint until then.
    #[n(1)]
    pub until: TimeMs,
    /// This and the next two are those of the [`crate::moves::Move`] that has left the checkpoint.
    #[n(2)]
    pub(crate) first_node: Option<NodeId>,
    #[n(3)]
    pub(crate) next_step: u32,
    #[n(4)]
    pub(crate) before_limit_s: u64,
}

impl Spare {
    /// Returns the run time that the checkpoint holds.
    pub(crate) fn work_s(&self) -> u64 {
        self.checkpoint.ran_s.saturating_add(self.before_limit_s)
    }

    /// Returns the run time after which a run that has begun from zero no longer goes back.
    pub fn worth_s(&self) -> u64 {
        self.work_s().saturating_sub(GAIN_MIN_S)
    }

    /// Counts the present run as caught up, unless it fails at once. It may have read its files only to refuse them.
    pub(crate) fn keep_only_for_failure(&mut self, now: TimeMs) {
        self.until = self.until.min(now.plus_s(GAIN_MIN_S));
    }

    pub(crate) fn is_ahead(&self, now: TimeMs) -> bool {
        now.plus_s(GAIN_MIN_S) < self.until
    }
}

/// The planner's order that a running job go back to its spare, for which `node` has room.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct GoBack {
    #[n(0)]
    pub job: JobId,
    #[n(1)]
    pub attempt: Attempt,
    #[n(2)]
    pub node: NodeId,
}

impl GoBack {
    pub fn new(job: JobId, attempt: Attempt, node: NodeId) -> Self {
        Self { job, attempt, node }
    }
}

impl Job {
    /// Returns the job's spare, unless its training has saved since. The run may have caught up with it.
    pub fn spare(&self) -> Option<&Spare> {
        self.moved.as_ref()?.spare.as_deref().filter(|_| self.training_save().is_none())
    }

    /// Returns the spare to which a running job would go back now.
    pub fn spare_to_go_back_to(&self, now: TimeMs) -> Option<&Spare> {
        let is_undisturbed = self.state == JobState::Running && self.end_order.is_none() && self.preempted.is_none();
        self.spare().filter(|spare| is_undisturbed && spare.is_ahead(now))
    }

    /// Returns true if the job's checkpoint is a spare to which it has gone back.
    pub fn has_gone_back(&self) -> bool {
        let spare = self.moved.as_ref().and_then(|moved| moved.went_back_to);
        self.checkpoint.as_ref().is_some_and(|checkpoint| Some(checkpoint.manifest) == spare)
    }
}
