//! Dependencies between jobs (`--dependency`): their conditions, and the progress of each.

use minicbor::{Decode, Encode};

use crate::{JobId, TimeMs};

/// The event in another job that a condition waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum DependencyKind {
    /// The job has started or was cancelled. [`Condition::delay_min`] may add a delay.
    #[n(0)]
    After,
    /// The job has ended, with any result.
    #[n(1)]
    AfterAny,
    /// The job has ended successfully.
    #[n(2)]
    AfterOk,
    /// The job has ended without success.
    #[n(3)]
    AfterNotOk,
    /// The array task with the same number has ended successfully.
    #[n(4)]
    AfterCorr,
    /// The job's burst buffer is staged out. There are no burst buffers, so this is met when the job ends.
    #[n(5)]
    AfterBurstBuffer,
    /// No earlier job with the same name and user is left, and no such job runs.
    #[n(6)]
    Singleton,
}

impl DependencyKind {
    /// Returns true if the condition depends on the other job's result, so that a forgotten job cannot meet it.
    pub(crate) fn needs_outcome(self) -> bool {
        matches!(self, Self::AfterOk | Self::AfterNotOk | Self::AfterCorr)
    }
}

/// A condition on one other job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Condition {
    #[n(0)]
    pub kind: DependencyKind,
    /// The other job, or 0 for [`DependencyKind::Singleton`].
    #[n(1)]
    pub job: JobId,
    /// The task of that array. `None` means the whole job.
    #[n(2)]
    pub task: Option<u32>,
    /// The delay after the event, in minutes. Only [`DependencyKind::After`] uses it.
    #[cbor(n(3), default)]
    pub delay_min: u32,
    /// Whether `job` is an array and the condition is about all its tasks.
    #[cbor(n(4), default)]
    pub whole_array: bool,
    /// Whether the condition can no longer be met.
    #[cbor(n(5), default)]
    pub failed: bool,
    /// Whether a task of the array has ended without success.
    #[cbor(n(6), default)]
    pub fault_seen: bool,
    /// The time at which the condition will be met. It is set once only the delay remains.
    #[n(7)]
    pub due: Option<TimeMs>,
}

impl Condition {
    /// Returns a new condition on a whole job.
    pub fn new(kind: DependencyKind, job: JobId) -> Self {
        Self { kind, job, task: None, delay_min: 0, whole_array: false, failed: false, fault_seen: false, due: None }
    }
}

/// All conditions that a job waits for. An empty list means that the job has no dependency.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Dependency {
    /// The conditions that are not met yet, in the order of the request.
    #[n(0)]
    pub conditions: Vec<Condition>,
    /// If true, one met condition is enough. Otherwise all must be met.
    #[cbor(n(1), default)]
    pub any: bool,
}

impl Dependency {
    /// Returns true if the dependency can no longer be met.
    pub fn is_lost(&self) -> bool {
        if self.any {
            self.conditions.iter().all(|condition| condition.failed)
        } else {
            self.conditions.iter().any(|condition| condition.failed)
        }
    }

    /// Returns the ids of the jobs that the conditions name, sorted and without duplicates.
    pub fn jobs(&self) -> Vec<JobId> {
        let on_jobs = self.conditions.iter().filter(|condition| condition.kind != DependencyKind::Singleton);
        let mut jobs: Vec<JobId> = on_jobs.map(|condition| condition.job).collect();
        jobs.sort_unstable();
        jobs.dedup();
        jobs
    }

    /// Returns true if the job waits for earlier jobs of the same name.
    pub(crate) fn has_singleton(&self) -> bool {
        self.conditions.iter().any(|condition| condition.kind == DependencyKind::Singleton)
    }

    /// Returns the next time at which a delay ends.
    pub fn next_due(&self) -> Option<TimeMs> {
        self.conditions.iter().filter_map(|condition| condition.due).min()
    }
}
