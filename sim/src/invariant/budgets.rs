//! Invariant: a lab never uses more GPU time than its budget. With `safe` it keeps to that by not starting jobs, and
//! no job is stopped.
//!
//! The time is added up from the jobs' allocations, independently of the state's own meters.

use std::collections::BTreeMap;

use gpun_core::{Attempt, JobId, State, job::JobState};

use super::Violation;
use crate::{campus::Budgets, message::Ms};

const NAME: &str = "budgets hold";

/// The leader looks at budgets this often, so without `safe` jobs may run for this long on a spent one.
const CHECK_INTERVAL: Ms = 1_000;

/// The GPU time that labs have used.
#[derive(Debug, Default)]
pub(crate) struct GpuTime {
    counted_until: Ms,
    ran: BTreeMap<(JobId, Attempt), Ms>,
    /// GPUs multiplied by milliseconds, by lab.
    used: BTreeMap<String, u64>,
}

impl GpuTime {
    /// Counts the time until `now`, during which the cluster has been in `state`.
    pub(crate) fn count(&mut self, state: &State, now: Ms) {
        let passed = now - self.counted_until;
        self.counted_until = now;
        for job in state.jobs().filter(|job| job.state == JobState::Running && job.end_order.is_none()) {
            let Some(run) = &job.run else { continue };
            let Some(lab) = &job.spec.account else { continue };
            // The time that a node needs to start and to end a job, beyond its limit, is not the lab's.
            let allowed_s = job.time_limit.seconds().map(|limit_s| limit_s.saturating_sub(run.resumed_s.unwrap_or(0)));
            let ran = self.ran.entry((job.id, job.attempt)).or_default();
            let counted = allowed_s.map_or(passed, |allowed_s| passed.min((allowed_s * 1000).saturating_sub(*ran)));
            *ran += counted;
            let gpus: u32 = run.allocs.iter().map(|alloc| alloc.gpus()).sum();
            *self.used.entry(lab.clone()).or_default() += counted * u64::from(gpus);
        }
    }

    /// Checks each lab that has a budget. `gpus` is the number of all GPUs of the campus.
    pub(crate) fn is_within(&self, state: &State, budgets: &Budgets, gpus: u64) -> Result<(), Violation> {
        let tolerance = if budgets.is_safe { 0 } else { gpus * CHECK_INTERVAL };
        for (lab, minutes) in &budgets.gpu_minutes {
            let budget = minutes * 60_000;
            let used = self.used.get(lab).copied().unwrap_or(0);
            if used > budget + tolerance {
                return Err(Violation::new(NAME, format!("{lab} has used {used} GPU milliseconds of {budget}")));
            }
            let mut jobs = state.jobs().filter(|job| job.spec.account.as_ref() == Some(lab));
            if (budgets.is_safe || used < budget)
                && let Some(job) = jobs.find(|job| job.is_stopped_for_budget())
            {
                let how = format!("{} was stopped when {lab} had used {used} GPU milliseconds of {budget}", job.id);
                return Err(Violation::new(NAME, how));
            }
        }
        Ok(())
    }
}
