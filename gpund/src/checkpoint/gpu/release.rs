//! Releases a job's GPUs to the machine's owner as soon as its memory has left them, while its dump is still written.
//!
//! The daemon *claims* the GPUs by creating a file in the job's folder. The dumper *releases* them by renaming that
//! file, so a claim that was withdrawn cannot be released. Only the daemon removes either file.
//!
//! A job is not put back on GPUs that are released. If its dump fails, it is killed without a signal, because a program
//! that began to save its own work would block on its first CUDA call. So the dumper releases them only
//! after it has found room for the dump, and none of the known obstacles.

use std::path::PathBuf;
use std::{fs, io};

use gpun_host::log::Discard as _;

use super::{MoveRecord, record_file};
use crate::launch::entry::JobEntry;
use crate::launch::folder::{JobDir, read_json};
use crate::sys::ignore_not_found;

fn claim_file(dir: &JobDir) -> PathBuf {
    dir.entry(JobEntry::GpusClaimed)
}

fn release_file(dir: &JobDir) -> PathBuf {
    dir.entry(JobEntry::GpusReleased)
}

/// Notes that the machine's owner waits for the job's GPUs.
pub(crate) fn claim(dir: &JobDir) -> io::Result<()> {
    fs::write(claim_file(dir), "")
}

/// Lets the job return to its GPUs again, also if they were released.
pub(crate) fn withdraw_claim(dir: &JobDir) -> io::Result<()> {
    // The claim is removed first, because the dumper may turn it into a release at any moment.
    ignore_not_found(fs::remove_file(claim_file(dir)))?;
    ignore_not_found(fs::remove_file(release_file(dir)))
}

/// Releases the job's GPUs if they are claimed, and nothing of the job is left on them.
pub(in crate::checkpoint) fn release_if_claimed(dir: &JobDir) {
    if claim_file(dir).exists() && read_json::<MoveRecord>(&record_file(dir)).is_ok_and(|record| record.is_vacated) {
        // This fails if the claim has just been withdrawn.
        fs::rename(claim_file(dir), release_file(dir)).log_err();
    }
}

/// Returns whether the job's GPUs belong to the machine's owner, although the job may still have processes.
pub(crate) fn is_released(dir: &JobDir) -> bool {
    release_file(dir).exists()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkpoint::gpu::MoveStage;

    #[test]
    fn only_gpus_that_are_claimed_and_vacated_are_released() {
        // The events are a claim, its withdrawal, a move that leaves something or nothing on the GPUs, and a release.
        let rows = [
            ("cnr", true),
            ("nrcr", true),
            ("cr", false),
            ("nr", false),
            ("csr", false),
            ("cnwr", false),
            ("cnrw", false),
            ("cnrcw", false),
        ];
        for (events, expected) in rows {
            let folder = tempfile::tempdir().unwrap();
            let dir = JobDir::new(folder.path());
            for event in events.chars() {
                match event {
                    'c' => claim(&dir).unwrap(),
                    'w' => withdraw_claim(&dir).unwrap(),
                    'r' => release_if_claimed(&dir),
                    moved => {
                        let mut record = MoveRecord { is_vacated: moved == 'n', ..MoveRecord::default() };
                        record.enter(MoveStage::Off, &dir).unwrap();
                    }
                }
            }
            assert_eq!(is_released(&dir), expected, "{events}");
        }
    }
}
