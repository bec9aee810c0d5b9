//! The running jobs of a lab have no more GPUs than its limit allows.

use gpun_core::{State, job::JobState};

use super::Broken;

/// Counts them anew, from what the jobs have on their nodes.
///
/// # Errors
/// A lab has more.
pub fn hold(state: &State, max_gpus: &[(String, u32)]) -> Result<(), Broken> {
    for (lab, most) in max_gpus {
        let own = state.jobs().filter(|job| job.state == JobState::Running && job.spec.account.as_ref() == Some(lab));
        let has: u32 = own.flat_map(|job| &job.run).flat_map(|run| &run.allocs).map(|alloc| alloc.gpus()).sum();
        if has > *most {
            return Err(Broken::new("limits hold", format!("{lab} has {has} GPUs, and may have {most}")));
        }
    }
    Ok(())
}
