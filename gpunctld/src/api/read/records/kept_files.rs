//! Updates the record of a sealed job that has ended while some of its files were missing.
//!
//! The missing files may have been delivered since, or the job may have failed because they were not.

use gpun_core::{
    Shared, State,
    depot::Undelivered,
    history::{LateFailure, RecordKey},
    job::Job,
    mirror::Table,
};
use gpun_proto::decode;
use gpun_raft_store::MirrorRead;

use super::history::damaged_record;
use crate::api::Error;

pub(super) fn had_kept_files(recorded: &Job) -> bool {
    matches!(recorded.undelivered, Some(Undelivered::Kept(_)))
}

/// Replaces what a record says about missing files, which was true at the job's end, by what is true now.
pub(super) fn update_kept_files(
    state: &State,
    mirror: &dyn MirrorRead,
    recorded: &mut Shared<Job>,
) -> Result<(), Error> {
    if !had_kept_files(recorded) {
        return Ok(());
    }
    let Some(ended) = recorded.ended else { return Ok(()) };
    let key = RecordKey { job: recorded.id, ended, restarts: recorded.restarts };
    if let Some(bytes) = mirror.get(Table::RecordFailure as u8, &key.key())? {
        decode::<LateFailure>(&bytes).map_err(damaged_record)?.correct(recorded.make_mut());
    } else {
        // A job stays in the state while it has such files.
        let current =
            state.job(recorded.id).filter(|job| job.id_round == recorded.id_round && job.attempt == recorded.attempt);
        recorded.make_mut().undelivered = current.and_then(|job| job.undelivered.clone());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use gpun_core::{
        TimeMs,
        job::{ExitStatus, JobState},
        mirror::encode,
    };
    use gpun_raft_store::{MemMirror, MirrorBatch};

    use super::*;

    const ENDED: TimeMs = TimeMs(9);

    fn job_that_lacks_files(why: &str) -> Job {
        let undelivered = Some(Undelivered::Kept(why.to_owned()));
        Job { state: JobState::Completed, ended: Some(ENDED), undelivered, ..gpun_core::testing::job() }
    }

    fn updated_record(state: &State, mirror: &MemMirror) -> Job {
        let mut recorded = Shared::new(job_that_lacks_files("its machine is off"));
        update_kept_files(state, mirror, &mut recorded).unwrap();
        Job::clone(&recorded)
    }

    #[test]
    fn a_record_names_missing_files_only_while_they_are_missing() {
        let current = job_that_lacks_files("they were lost");
        let mut state = State::default();
        let delivered = Job { undelivered: None, ..current.clone() };
        assert_eq!(updated_record(&state, &MemMirror::new()), delivered);
        state.load_record(Table::Job, &current.id.key(), &encode(&current)).unwrap();
        assert_eq!(updated_record(&state, &MemMirror::new()), current);
    }

    #[test]
    fn a_record_shows_a_later_failure_after_its_job_has_left_the_state() {
        let job = job_that_lacks_files("they were lost");
        let exit = ExitStatus { code: 1, signal: 0 };
        let reason_text = Some("its files have not come home".to_owned());
        let key = RecordKey { job: job.id, ended: ENDED, restarts: job.restarts };
        let failure = LateFailure { exit, reason_text: reason_text.clone() };
        let mut batch = MirrorBatch::new();
        batch.put(Table::RecordFailure as u8, &key.key(), encode(&failure));
        let mut mirror = MemMirror::new();
        mirror.write(&batch);
        let failed = Job { state: JobState::Failed, exit, reason_text, undelivered: None, ..job };
        assert_eq!(updated_record(&State::default(), &mirror), failed);
    }
}
