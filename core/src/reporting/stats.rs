//! Counters of the cluster's jobs and the controller's work, for `sdiag` and for monitoring.

use minicbor::{Decode, Encode};

use crate::TimeMs;

/// Running totals of jobs. Each task of an array counts as one job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct JobCounts {
    #[cbor(n(0), default)]
    pub submitted: u64,
    /// Counts every start, including those after a requeue.
    #[cbor(n(1), default)]
    pub started: u64,
    #[cbor(n(2), default)]
    pub completed: u64,
    #[cbor(n(3), default)]
    pub cancelled: u64,
    /// Counts the jobs that ended in any other state.
    #[cbor(n(4), default)]
    pub failed: u64,
}

impl JobCounts {
    /// Returns the increase since an earlier reading.
    pub fn since(&self, before: &Self) -> Self {
        Self {
            submitted: self.submitted.saturating_sub(before.submitted),
            started: self.started.saturating_sub(before.started),
            completed: self.completed.saturating_sub(before.completed),
            cancelled: self.cancelled.saturating_sub(before.cancelled),
            failed: self.failed.saturating_sub(before.failed),
        }
    }
}

/// Statistics of the planner's runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Cycles {
    #[n(0)]
    pub count: u64,
    /// The duration of the last plan.
    #[n(1)]
    pub last_us: u64,
    /// The duration of the longest plan.
    #[n(2)]
    pub max_us: u64,
    /// The total duration of all plans.
    #[n(3)]
    pub sum_us: u64,
    /// The number of pending jobs that all plans together examined.
    #[n(4)]
    pub looked_at: u64,
    /// The number of jobs that were pending at the last plan.
    #[n(5)]
    pub queue: u64,
    /// The number of placements that the state has refused.
    #[cbor(n(6), default)]
    pub refused: u64,
}

/// Statistics of the calls of one kind, or of one user.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
pub struct Calls {
    #[n(0)]
    pub count: u64,
    /// The total time from the calls to the beginning of their answers.
    #[n(1)]
    pub sum_us: u64,
}

/// The figures that `sdiag` shows.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct StatsView {
    /// The controller's current time.
    #[n(0)]
    pub now: TimeMs,
    /// The start of the period that the counters cover.
    #[n(1)]
    pub since: TimeMs,
    #[n(2)]
    pub jobs: JobCounts,
    /// The number of jobs that are pending now.
    #[n(3)]
    pub pending: u64,
    /// The number of jobs that are running now.
    #[n(4)]
    pub running: u64,
    #[n(5)]
    pub cycles: Cycles,
    /// The calls, by the name of the method.
    #[n(6)]
    pub by_name: Vec<(String, Calls)>,
    /// The calls, by the caller's uid.
    #[n(7)]
    pub by_user: Vec<(u32, Calls)>,
    /// The number of calls that are being answered now.
    #[n(8)]
    pub under_way: u32,
}
