//! The merge's decisions, without I/O.
//!
//! For each path the merge knows three versions: the one that the job was given (or that was last delivered), the job's, and the
//! one at home now. The first two make a [`JobChange`], the last a [`HomeState`]:
//!
//! | at home | the job has deleted it | has changed its mode or time | has written it |
//! | --- | --- | --- | --- |
//! | absent | – | – | create |
//! | as the job was given it | remove, keep a copy | set mode and time | replace, keep a copy |
//! | as the job has it | – | set mode and time | set mode and time |
//! | a new file of lines, as the job has it | – | – | set mode and time, and say so |
//! | text to which both only appended | – | – | append the job's part |
//! | not sent, and untouched since | – | – | replace, keep a copy, and say so |
//! | changed | leave it, and say so | set the mode | set the job's aside, and say so |
//! | different, in another folder than the job's | leave it, and say so | – | set the job's aside, and say so |
//! | a folder | – | – | set the job's aside, and say so |

use gpun_proto::pb::FileEntry;

/// The job's change to a file or link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum JobChange {
    Deleted,
    /// The contents are the same, and the mode or the time is not.
    Attributes,
    Written,
}

/// The state of the same path at home.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HomeState {
    Absent,
    AsGiven,
    AsJobs,
    /// Somebody has written the same new lines as the job. If both appended them, a shared folder would have them twice.
    SameLines,
    /// Appending the job's version from this offset makes the file what it would be in a shared folder.
    Appendable {
        from: u64,
    },
    /// The job was not given the file, and nobody has touched it since the workspace was sent.
    Unsent,
    Changed,
    /// The file differs from the job's, and its folder may be another than the one that was sent.
    Unrelated,
    Folder,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MergeAction {
    Nothing,
    Create,
    Remove,
    Replace,
    ReplaceUnsent,
    Append { from: u64 },
    SetModeAndTime,
    SetMode,
    KeepOnce,
    RefuseDeletion,
    SetAside,
}

pub(super) fn decide(change: JobChange, home: HomeState) -> MergeAction {
    use {HomeState as Home, JobChange as Job};
    match (change, home) {
        (Job::Deleted, Home::AsGiven) => MergeAction::Remove,
        (Job::Deleted, Home::Changed | Home::Unrelated) => MergeAction::RefuseDeletion,
        (Job::Deleted, _) => MergeAction::Nothing,
        (Job::Attributes, Home::AsGiven | Home::AsJobs) => MergeAction::SetModeAndTime,
        (Job::Attributes, Home::Changed) => MergeAction::SetMode,
        (Job::Attributes, _) => MergeAction::Nothing,
        (Job::Written, Home::Absent) => MergeAction::Create,
        (Job::Written, Home::AsGiven) => MergeAction::Replace,
        (Job::Written, Home::AsJobs) => MergeAction::SetModeAndTime,
        (Job::Written, Home::SameLines) => MergeAction::KeepOnce,
        (Job::Written, Home::Appendable { from }) => MergeAction::Append { from },
        (Job::Written, Home::Unsent) => MergeAction::ReplaceUnsent,
        (Job::Written, Home::Changed | Home::Unrelated | Home::Folder) => MergeAction::SetAside,
    }
}

/// Returns the mode that a job's file or folder gets. `at_home` is the mode of what it replaces.
///
/// If the job has not changed the mode, the one at home stays, as in a shared folder. Otherwise the result is never more open than
/// the job left it, and has no bit that both the user's umask and the old file lack: another lab may have forged the list.
pub(super) fn arriving_mode(job: &FileEntry, given: Option<&FileEntry>, at_home: Option<u32>, umask: u32) -> u32 {
    let mode = match (given, at_home) {
        (Some(given), Some(at_home)) if given.mode == job.mode => at_home,
        (Some(_), Some(at_home)) => job.mode & (at_home | !umask),
        // The job could not see how private the file was that it replaces.
        (None, Some(at_home)) => job.mode & !umask & (at_home | 0o700),
        (_, None) => job.mode & !umask,
    };
    mode & 0o777
}

/// True for formats in which each line is a record, so that two such files can be joined.
pub(crate) fn has_one_record_per_line(name: &[u8]) -> bool {
    const ENDINGS: [&str; 7] = [".txt", ".log", ".jsonl", ".ndjson", ".out", ".err", ".dat"];
    has_header_line(name) || ENDINGS.iter().any(|ending| name.to_ascii_lowercase().ends_with(ending.as_bytes()))
}

/// True for tables, whose first line may be a header that only the first writer adds.
pub(super) fn has_header_line(name: &[u8]) -> bool {
    let name = name.to_ascii_lowercase();
    name.ends_with(b".csv") || name.ends_with(b".tsv")
}

/// True if no field of a table's line is a number.
pub(super) fn may_be_header(line: &[u8]) -> bool {
    let line = String::from_utf8_lossy(line);
    line.split([',', ';', '\t']).all(|field| field.trim().trim_matches('"').parse::<f64>().is_err())
}

/// True for `version_N`. Lightning takes the next free one for each run, and never writes into one that exists.
pub(super) fn is_lightning_run(name: &[u8]) -> bool {
    name.strip_prefix(b"version_").is_some_and(|number| !number.is_empty() && number.iter().all(u8::is_ascii_digit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_arrives_more_open_than_the_job_left_it_or_its_user_allows() {
        // The job's mode, the one that it was given, the one at home → the result under umask 022.
        let rows = [
            (0o600, None, None, 0o600),
            (0o6777, None, None, 0o755),
            (0o644, None, Some(0o600), 0o600),
            (0o664, Some(0o664), Some(0o664), 0o664),
            (0o644, Some(0o644), Some(0o600), 0o600),
            (0o600, Some(0o644), Some(0o644), 0o600),
            (0o775, Some(0o664), Some(0o664), 0o775),
            (0o666, Some(0o644), Some(0o644), 0o644),
        ];
        let entry = |mode| FileEntry { mode, ..FileEntry::default() };
        for (job, given, at_home, right) in rows {
            assert_eq!(arriving_mode(&entry(job), given.map(entry).as_ref(), at_home, 0o022), right, "{job:o}");
        }
    }
}
