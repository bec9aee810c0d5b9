//! Steps that run, asked of the controller.

use gpun_compat::{scontrol::step, text::jobid::Selector};
use gpun_proto::{
    core::{history::Record, job::JobState},
    encode, pb,
    quick::{CallError, Quick},
};

use crate::{controller, slurm};

/// Jobs that run now, with their steps and batch scripts; of these jobs, if any are named.
///
/// # Errors
/// [`CallError`].
pub fn of_running(quick: &mut Quick, named: &[Selector], users: &[String]) -> Result<Vec<Record>, CallError> {
    let now_ms = u64::try_from(slurm::now_s()).unwrap_or(0).saturating_mul(1000);
    let request = pb::ListRecordsRequest {
        jobs: named.iter().map(|job| encode(&job.reference())).collect(),
        users: users.to_vec(),
        states: vec![JobState::Running.number()],
        // What ended before is not looked for.
        from_ms: now_ms,
        until_ms: now_ms + 1000,
        ..pb::ListRecordsRequest::default()
    };
    let mut all = Vec::new();
    controller::each_records(quick, &request, |chunk| all.extend(chunk.records))?;
    all.iter_mut().for_each(step::add_batch);
    Ok(all)
}
