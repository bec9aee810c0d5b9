//! Bounds on the work of one plan, and the counters that enforce them.

use std::collections::BTreeMap;

/// Bounds of one plan. They keep it short on a huge queue; they never change which job comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlanLimits {
    /// Most placements. At this number the plan ends with [`crate::Plan::unfinished`] set: apply it and plan again.
    pub placements_max: usize,
    /// Most verdicts stored. [`crate::Plan::verdict`] derives one for the remaining jobs.
    pub verdicts_max: usize,
    /// Most waiting jobs in each partition for which a start is reserved. 1 is EASY backfill, and 0 counts as 1.
    pub reservations_max: usize,
    /// How far ahead a start is searched for, in seconds. The first waiting job of a partition has no such limit.
    pub window_s: u64,
    /// Most tests of one request against one node. Beyond it no further job is backfilled in this plan.
    pub tests_max: u64,
    /// Most tests for one job. A job that needs more is skipped: see [`crate::Plan::costly`].
    pub job_tests_max: u64,
    /// Most tests for all jobs of one user, so that one user's jobs cannot use up the whole plan's budget.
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
pub(crate) struct WorkBudget {
    done: u64,
    until: u64,
}

impl WorkBudget {
    /// Starts the budget of the next job.
    pub(crate) fn begin_job(&mut self, tests_max: u64) {
        self.until = self.done.saturating_add(tests_max);
    }

    pub(crate) fn spend(&mut self, tests: u64) {
        self.done = self.done.saturating_add(tests);
    }

    /// Returns the work of the whole plan so far.
    pub(crate) fn done(&self) -> u64 {
        self.done
    }

    /// Returns true if the current job has used up its budget. A search that found nothing may then have ended early.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.done > self.until
    }
}

/// The work done for each user's jobs. It is added up only on demand, because most plans never ask.
#[derive(Default)]
pub(crate) struct UserWork {
    totals: BTreeMap<u32, u64>,
    /// Uids with work that is not in `totals` yet.
    recent: Vec<(u32, u64)>,
}

impl UserWork {
    pub(crate) fn add(&mut self, uid: u32, tests: u64) {
        if tests == 0 {
            return;
        }
        match self.recent.last_mut() {
            Some((last_uid, sum)) if *last_uid == uid => *sum += tests,
            _ => self.recent.push((uid, tests)),
        }
    }

    pub(crate) fn total(&mut self, uid: u32) -> u64 {
        for (uid, tests) in self.recent.drain(..) {
            *self.totals.entry(uid).or_insert(0) += tests;
        }
        self.totals.get(&uid).copied().unwrap_or(0)
    }
}
