//! Fetches the steps of running jobs, for `squeue --steps` and `scontrol show step`.

use gpun_compat::{scontrol::step, text::jobid::Selector};
use gpun_proto::{
    core::{history::AttemptRecord, job::JobState},
    encode, pb,
    quick::{BlockingClient, CallError},
};

use crate::{controller, slurm};

/// Returns the records of running jobs with their steps, including the batch step. `jobs` and `users` restrict the
/// result unless they are empty.
pub(crate) fn of_running(
    client: &mut BlockingClient,
    jobs: &[Selector],
    users: &[String],
) -> Result<Vec<AttemptRecord>, CallError> {
    let now_ms = slurm::now_ms();
    let request = pb::ListRecordsRequest {
        jobs: jobs.iter().map(|job| encode(&job.reference())).collect(),
        users: users.to_vec(),
        states: vec![JobState::Running.number()],
        // This window keeps the controller from searching the history of jobs that have ended.
        from_ms: now_ms,
        until_ms: now_ms + 1000,
        ..pb::ListRecordsRequest::default()
    };
    let mut records = Vec::new();
    controller::each_records(client, &request, |chunk| records.extend(chunk.records))?;
    for record in &mut records {
        step::add_batch(record);
    }
    Ok(records)
}
