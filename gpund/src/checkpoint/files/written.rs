//! Checks the shared files that a job had open for writing. They are not in its checkpoint, but must fit the memory
//! that is.
//!
//! A dump notes the size and a digest of each such file. A restore compares the file with that note, and cuts off what
//! was only added at its end. No copy is ever put back: other jobs may have written to a database since, and a journal
//! beside it would belong to another moment. Only an end that a failed restore has cut off returns (`kept_ends`).

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::held::{FileUsage, HeldFile};
use super::kept_ends::{KeptEnds, PlannedCut};
use super::view::{ContainerView, FileIdentity};
use crate::checkpoint::DumpPurpose;
use crate::launch::spec::LaunchSpec;
use crate::sys::text::RawText;

/// A digest covers at most this much of a file's beginning, and [`DIGEST_TAIL_BYTES`] of its end.
const DIGEST_HEAD_BYTES: u64 = 64 << 20;
const DIGEST_TAIL_BYTES: u64 = 1 << 20;

/// A message names at most this many files, and counts the others.
const NAMES_MAX: usize = 5;

/// A written file as it was at a checkpoint.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct WrittenFile {
    name: RawText,
    size: u64,
    #[serde(rename = "origin")]
    identity: Option<FileIdentity>,
    modified: Option<SystemTime>,
    /// `None` if the file could not be read.
    digest: Option<String>,
    #[serde(rename = "manner")]
    mode: WriteMode,
    is_locked: bool,
    is_stream: bool,
}

/// How the job writes to a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum WriteMode {
    /// The job writes from its own position on, and never reads.
    Forward,
    /// The job appends.
    Append,
    /// The job appends, and somebody else was seen to do so too.
    AppendWithOthers,
    /// The job reads and writes anywhere.
    Update,
}

impl WriteMode {
    fn of(usage: &FileUsage, size: u64) -> Self {
        let positions = &usage.append_positions;
        if usage.is_read_write {
            Self::Update
        } else if positions.is_empty() {
            Self::Forward
        } else if usage.is_write_only || positions.contains(&size) || positions.iter().all(|position| *position == 0) {
            Self::Append
        } else {
            // The job has appended, but the file ends beyond all of its positions.
            Self::AppendWithOthers
        }
    }
}

/// How a file differs from its note.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileChange {
    Unchanged,
    /// The file begins as it did, and is longer.
    Grown,
    Modified,
    /// Another file, with other contents, has its name.
    Replaced,
}

/// The action that a restore takes on a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileAction {
    Leave,
    /// Truncates the file to its noted size. The job will write the rest again.
    Cut,
    /// Truncates the file too, but keeps the end in another file, because others may have written there.
    MoveEnd,
    /// Refuses the checkpoint.
    Refuse,
}

impl WrittenFile {
    /// Notes the state of a file. A periodic checkpoint also flushes the file, which has to survive a power cut just as
    /// the checkpoint does.
    pub(crate) fn record(held: &HeldFile, view: &ContainerView, purpose: DumpPurpose) -> io::Result<Self> {
        let size = held.metadata.len();
        let mut digest = None;
        if let Ok(mut file) = held.open(view) {
            if purpose == DumpPurpose::Periodic {
                file.sync_data()?;
            }
            digest = Some(digest_of(&mut file, size)?);
        }
        Ok(Self {
            name: held.name.clone(),
            size,
            identity: Some(FileIdentity::of(&held.metadata)),
            modified: held.metadata.modified().ok(),
            digest,
            mode: WriteMode::of(&held.usage, size),
            is_locked: held.usage.is_locked,
            is_stream: held.usage.is_stream,
        })
    }

    /// Describes a standard stream in a checkpoint of an earlier version, which noted only its size.
    pub(crate) fn stream(name: RawText, size: u64) -> Self {
        let mode = WriteMode::Forward;
        Self { name, size, identity: None, modified: None, digest: None, mode, is_locked: false, is_stream: true }
    }

    /// Compares the file on this machine with the note. Fails if the job's user cannot open it for writing.
    fn compare(&self, view: &ContainerView) -> io::Result<FileChange> {
        let mut file = view.open(self.name.as_path(), File::options().read(self.digest.is_some()).write(true))?;
        let metadata = file.metadata()?;
        let begins_alike = match &self.digest {
            _ if metadata.len() < self.size => false,
            Some(noted) => digest_of(&mut file, self.size)? == *noted,
            None => true,
        };
        let has_same_size = metadata.len() == self.size;
        // Where the digest does not cover the whole file, only the time of modification reveals a change in the rest.
        let is_fully_compared = self.digest.is_some() && self.size <= DIGEST_HEAD_BYTES;
        if has_same_size && begins_alike && (is_fully_compared || metadata.modified().ok() == self.modified) {
            Ok(FileChange::Unchanged)
        } else if self.identity.is_some_and(|noted| !noted.is_same_file(&FileIdentity::of(&metadata))) {
            Ok(FileChange::Replaced)
        } else if !has_same_size && begins_alike {
            Ok(FileChange::Grown)
        } else {
            Ok(FileChange::Modified)
        }
    }

    /// Decides what to do about a change. `is_latest` says that the job has not run since the checkpoint, so that every
    /// change is the work of others.
    fn action_for(&self, change: FileChange, is_latest: bool) -> FileAction {
        match (change, self.mode) {
            (FileChange::Unchanged, _) => FileAction::Leave,
            (FileChange::Grown, WriteMode::Forward | WriteMode::Append) if self.is_stream && !is_latest => {
                FileAction::Cut
            }
            _ if self.is_stream => FileAction::Leave,
            (FileChange::Replaced, WriteMode::Update) => FileAction::Refuse,
            // For the file, the job has merely been slow. That is not true if the job held a lock on it, because the
            // lock was free in the meantime.
            _ if is_latest && !self.is_locked => FileAction::Leave,
            (FileChange::Grown, WriteMode::Forward) if !is_latest => FileAction::Cut,
            (FileChange::Grown, WriteMode::Append) if !is_latest => FileAction::MoveEnd,
            _ => FileAction::Refuse,
        }
    }
}

/// Hashes the head and the tail of the first `size` bytes of a file.
pub(crate) fn digest_of(file: &mut File, size: u64) -> io::Result<String> {
    let head_length = size.min(DIGEST_HEAD_BYTES);
    let tail_start = size.saturating_sub(DIGEST_TAIL_BYTES).max(DIGEST_HEAD_BYTES).min(size);
    let mut hasher = blake3::Hasher::new();
    for (start, length) in [(0, head_length), (tail_start, size - tail_start)] {
        file.seek(SeekFrom::Start(start))?;
        hasher.update_reader(Read::by_ref(file).take(length))?;
    }
    Ok(hasher.finalize().to_string())
}

/// The job cannot use its checkpoint on any node, because the named files have changed.
#[derive(Debug, thiserror::Error)]
#[error("files that it had open for writing have changed since its checkpoint: {0}")]
pub(crate) struct FilesChanged(String);

/// Brings the files back to their state at the checkpoint. Changes none if any of them rules out the checkpoint.
/// Returns notices for the job's user about data that was moved.
///
/// # Errors
/// An error that wraps [`FilesChanged`] holds on every node. After any other, the job may continue elsewhere.
pub(crate) fn roll_back(files: &[WrittenFile], view: &ContainerView, spec: &LaunchSpec) -> io::Result<Vec<String>> {
    let ends_for = |manifest: &str| KeptEnds::new(view, spec.work_dir.as_path(), spec.job_id, manifest);
    let mut notices = Vec::new();
    if let Some(manifest) = spec.resume.as_deref() {
        notices.extend(ends_for(manifest).put_back()?);
    }
    let mut to_cut = Vec::new();
    let mut to_move = Vec::new();
    let mut refused = Vec::new();
    for file in files {
        let change = file
            .compare(view)
            .map_err(|error| io::Error::other(format!("{}, which it writes to: {error}", file.name.lossy())))?;
        match file.action_for(change, spec.moves.is_latest) {
            FileAction::Leave => {}
            FileAction::Cut => to_cut.push(file),
            FileAction::MoveEnd => to_move.push(file),
            FileAction::Refuse => refused.push(file),
        }
    }
    if !refused.is_empty() {
        return Err(io::Error::other(FilesChanged(list_names(&refused))));
    }
    // The ends are copied before any file is cut, so that a failure loses no data.
    if spec.moves.keeps_newer
        && let Some(newer) = spec.resume_before.as_deref()
    {
        let mut cuts = Vec::new();
        for (group, has_other_writers) in [(&to_cut, false), (&to_move, true)] {
            cuts.extend(group.iter().map(|file| PlannedCut { name: &file.name, size: file.size, has_other_writers }));
        }
        if !cuts.is_empty() {
            notices.push(ends_for(newer).keep(&cuts)?);
        }
    }
    if !to_move.is_empty() {
        notices.push(preserve_ends(&to_move, view, spec)?);
    }
    for file in to_cut.iter().chain(&to_move) {
        let opened = view.open(file.name.as_path(), File::options().write(true))?;
        view.as_user(|| opened.set_len(file.size))?;
    }
    Ok(notices)
}

/// Copies what was appended to the files into a new file in the job's working folder. Returns the notice for the user.
fn preserve_ends(files: &[&WrittenFile], view: &ContainerView, spec: &LaunchSpec) -> io::Result<String> {
    let names = list_names(files);
    let folder = spec.work_dir.as_path();
    let file_name = format!("gpun-{}.{}.cut", spec.job_id, spec.attempt);
    let path = folder.join(&file_name).display().to_string();
    view.create(folder, &file_name)
        .and_then(|target| copy_ends(files, view, target))
        .map_err(|error| io::Error::other(format!("cannot save the data appended to {names} in {path}: {error}")))?;
    Ok(format!("The data appended to {names} since the checkpoint has been moved to {path}."))
}

fn copy_ends(files: &[&WrittenFile], view: &ContainerView, mut target: File) -> io::Result<()> {
    for file in files {
        let mut source = view.open(file.name.as_path(), File::options().read(true))?;
        source.seek(SeekFrom::Start(file.size))?;
        writeln!(target, "==> {} <==", file.name.lossy())?;
        // The file may still grow, so the length is fixed first. The copy counts against the user's quota.
        let length = source.metadata()?.len().saturating_sub(file.size);
        view.as_user(|| io::copy(&mut source.take(length), &mut target))?;
    }
    target.sync_all()
}

/// Returns the files' names on one line, for a message.
fn list_names(files: &[&WrittenFile]) -> String {
    let names: Vec<String> = files.iter().take(NAMES_MAX).map(|file| file.name.lossy().replace('\n', " ")).collect();
    match files.len() - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use FileAction::{Cut, Leave, MoveEnd, Refuse};

    use super::*;

    #[test]
    fn a_file_is_cut_back_only_where_that_undoes_all_that_happened() {
        // Each row has the mode, whether the file is locked and whether it is a stream. Then come the actions for a
        // grown, a modified and a replaced file: first if the job has run since the checkpoint, then if it has not.
        let rows = [
            (WriteMode::Forward, false, false, [Cut, Refuse, Refuse], [Leave; 3]),
            (WriteMode::Append, false, false, [MoveEnd, Refuse, Refuse], [Leave; 3]),
            (WriteMode::AppendWithOthers, false, false, [Refuse; 3], [Leave; 3]),
            (WriteMode::Update, false, false, [Refuse; 3], [Leave, Leave, Refuse]),
            (WriteMode::Update, true, false, [Refuse; 3], [Refuse; 3]),
            (WriteMode::Append, true, false, [MoveEnd, Refuse, Refuse], [Refuse; 3]),
            (WriteMode::Append, false, true, [Cut, Leave, Leave], [Leave; 3]),
            (WriteMode::AppendWithOthers, false, true, [Leave; 3], [Leave; 3]),
        ];
        for (mode, is_locked, is_stream, back, latest) in rows {
            let file = WrittenFile { mode, is_locked, is_stream, ..WrittenFile::stream("/x".into(), 5) };
            for (is_latest, expected) in [(false, back), (true, latest)] {
                let change = [FileChange::Grown, FileChange::Modified, FileChange::Replaced];
                assert_eq!(change.map(|change| file.action_for(change, is_latest)), expected, "{file:?} {is_latest}");
                assert_eq!(file.action_for(FileChange::Unchanged, is_latest), Leave);
            }
        }
    }

    #[test]
    fn a_position_before_the_end_shows_that_others_append_too() {
        for (append_positions, expected) in [
            (vec![9], WriteMode::Append),
            (vec![0], WriteMode::Append),
            (vec![4, 9], WriteMode::Append),
            (vec![0, 4], WriteMode::AppendWithOthers),
        ] {
            assert_eq!(WriteMode::of(&FileUsage { append_positions, ..FileUsage::default() }, 9), expected);
        }
    }
}
