//! Invariant: the running jobs of a lab have no more GPUs than its limit allows.

use gpun_core::{State, job::JobState};

use super::Violation;

/// Checks each lab in `max_gpus`. The GPUs are counted from the jobs' allocations, independently of the state's own
/// sums.
pub fn hold(state: &State, max_gpus: &[(String, u32)]) -> Result<(), Violation> {
    for (lab, limit) in max_gpus {
        let jobs = state.jobs().filter(|job| job.state == JobState::Running && job.spec.account.as_ref() == Some(lab));
        let used: u32 = jobs.flat_map(|job| &job.run).flat_map(|run| &run.allocs).map(|alloc| alloc.gpus()).sum();
        if used > *limit {
            return Err(Violation::new("limits hold", format!("{lab} has {used} GPUs, but its limit is {limit}")));
        }
    }
    Ok(())
}
