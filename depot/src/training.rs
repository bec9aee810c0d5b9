//! Names the saved state of trainings (`--checkpoint=training`) among a workspace's files.
//!
//! A training's state belongs to one job, and is large. So it travels with the job whatever the ignore files say, but
//! neither comes home by itself nor is sent to another job.

use gpun_proto::pb::FileList;

/// The folder at the top of a workspace that has the state folder of each job.
pub const TRAINING_FOLDER: &str = ".gpun-training";

/// True for [`TRAINING_FOLDER`] and the paths in it. `path` is relative to the workspace.
pub fn is_training_path(path: &[u8]) -> bool {
    matches!(path.strip_prefix(TRAINING_FOLDER.as_bytes()), Some([] | [b'/', ..]))
}

/// True for a path that ends in `.gpun-training/JOB`, which is where a job saves by default.
pub(crate) fn is_state_of_a_job(path: &[u8]) -> bool {
    let mut names = path.rsplit(|byte| *byte == b'/');
    let is_job_id = names.next().is_some_and(|name| name.iter().all(u8::is_ascii_digit));
    is_job_id && names.next() == Some(TRAINING_FOLDER.as_bytes())
}

/// True for the marks by which a job's processes agree on what to say. A program that saves no training has them too.
pub fn is_mark_of_attempt(path: &[u8]) -> bool {
    is_training_path(path) && path.split(|byte| *byte == b'/').nth(2) == Some(b"attempts")
}

/// True for a path that belongs to a save which is not committed.
pub(crate) fn is_unfinished_save(path: &[u8]) -> bool {
    path.split(|byte| *byte == b'/').any(|name| name.ends_with(b".part"))
}

/// Returns a workspace's list without [`TRAINING_FOLDER`].
pub fn without_training(list: &FileList) -> FileList {
    FileList { entries: list.entries.iter().filter(|entry| !is_training_path(&entry.path)).cloned().collect() }
}

/// Returns only [`TRAINING_FOLDER`] of a workspace's list.
pub fn only_training(list: &FileList) -> FileList {
    FileList { entries: list.entries.iter().filter(|entry| is_training_path(&entry.path)).cloned().collect() }
}
