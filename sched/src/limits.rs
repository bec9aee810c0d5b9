//! How much one plan may do.

/// Bounds of one plan. They keep it short on a huge queue; they never change which job comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlanLimits {
    /// Most placements. At this number the plan ends with [`crate::Plan::unfinished`] set: apply it and plan again.
    pub placements_max: usize,
    /// Most verdicts kept. Jobs without one of their own are told by [`crate::Plan::verdict`] all the same.
    pub verdicts_max: usize,
    /// For how many waiting jobs of each partition room is kept. At least 1: with 1 this is EASY backfill.
    pub reservations_max: usize,
    /// For all of those but the first, only if they can start within so many seconds.
    pub window_s: u64,
    /// Most tests of one request against one node. Beyond it no further job is backfilled in this plan.
    pub tests_max: u64,
    /// Most tests for one job. One that needs more is set aside, see [`crate::Plan::costly`].
    pub job_tests_max: u64,
    /// Most tests for all jobs of one user: who has more keeps nobody else's jobs waiting.
    pub user_tests_max: u64,
}

impl Default for PlanLimits {
    fn default() -> Self {
        Self {
            placements_max: 4096,
            verdicts_max: 10_000,
            reservations_max: 32,
            window_s: 7 * 24 * 3600,
            tests_max: 20_000_000,
            job_tests_max: 1_000_000,
            user_tests_max: 10_000_000,
        }
    }
}

/// The work of a plan, counted in tests of one request against one node.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Work {
    done: u64,
    until: u64,
}

impl Work {
    /// Begins with another job, which may do this much.
    pub fn begin(&mut self, most: u64) {
        self.until = self.done.saturating_add(most);
    }

    /// Counts work.
    pub fn spend(&mut self, tests: u64) {
        self.done = self.done.saturating_add(tests);
    }

    /// All work so far.
    pub fn done(&self) -> u64 {
        self.done
    }

    /// The present job has done all that it may: a search that says "nothing found" may just have ended early.
    pub fn is_over(&self) -> bool {
        self.done > self.until
    }
}
