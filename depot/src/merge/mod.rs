//! Brings a job's files into its user's folder. It runs as that user.
//!
//! A merge turns the folder from one list of files into another, and preserves what was done at home meanwhile:
//!
//! 1. All new contents are fetched into a staging folder and flushed. Until then nothing at home has changed.
//! 2. What the job has deleted is moved into a folder of kept copies.
//! 3. A folder of the job is set aside whole if its place is taken, or if it is new and collides with another run's.
//! 4. Folders are made, and each file is compared with the one at home and merged. `decision.rs` has the table.
//! 5. The folders get the times that the job's have, and all changes are flushed. Only then does the merge count as
//!    done.
//!
//! No step destroys contents: a file is overwritten only by one that begins with it, or if it is an *interim* version,
//! which an earlier periodic delivery of the job has brought. A merge that is killed continues from its journal, which
//! stays until [`tidy`] is called.
//!
//! Another lab wrote the job's list. So nothing is touched outside the folder, through a link, or in `.git` or `.ssh`.
//!
//! A [`push`] is the merge in the other direction. `into_job.rs` has its table.

use gpun_host::log::Discard as _;

mod compare;
mod decision;
mod diversions;
mod durable;
mod files;
mod folders;
mod from_home;
mod into_job;
mod kept;
mod staging;
#[cfg(test)]
mod tests;
mod writers;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{File, Metadata},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use gpun_proto::pb::{DepotDiversion, FileEntry, FileList, file_entry::Kind};
use prost::Message;

pub(crate) use self::{
    decision::has_one_record_per_line,
    into_job::{PushOrder, merge_into_job},
    kept::keep_output,
    writers::{WriteAccess, WrittenFiles},
};
pub use self::{diversions::Diversions, from_home::push, into_job::differs, writers::JobProcesses};
use self::{
    durable::PendingFlush,
    staging::{JournalRecord, Staging},
};
use crate::{KEPT_DAYS, client::Source, error::with_path, file_count, folder::OpenFolder, list};

/// How many paths the error of a merge names.
const FAILURES_NAMED_MAX: usize = 5;

/// The words with which the note on kept copies begins.
const KEPT_NOTE_START: &str = "the files that it replaced or deleted are kept for";

/// The inputs of a merge.
pub(crate) struct MergeOrder<'a> {
    pub(crate) workspace: &'a Path,
    /// The user's folder for gpunion's own files, if the user has a home.
    pub(crate) state_folder: Option<&'a Path>,
    pub(crate) job_id: u32,
    /// The job as `squeue` names it.
    pub(crate) label: &'a str,
    pub(crate) umask: u32,
    /// The list that was sent at the submission.
    pub(crate) sent: &'a FileList,
    /// The list that was last delivered, or else the one that was sent.
    pub(crate) before: &'a FileList,
    pub(crate) after: &'a FileList,
    /// Versions in `before` that are replaced or deleted without a copy, as they would be in a shared folder. It is
    /// `None` unless the job runs, and its files come home at an interval.
    pub(crate) interim: Option<&'a FileList>,
    /// Files that both lists have in the same version, and that are fetched again if they are missing at home.
    pub(crate) restorable: &'a FileList,
    /// When the sent list was made, in Unix milliseconds. Without it, each file that was not sent counts as changed at
    /// home.
    pub(crate) copied_ms: Option<u64>,
    /// The folder is not proven to be the one from which the job got its files.
    pub(crate) is_other_folder: bool,
    pub(crate) diversions: &'a [DepotDiversion],
    /// Appending cannot be repeated, so it needs a caller that records the merge before it calls [`tidy`].
    pub(crate) may_append: bool,
}

/// The outcome of a merge.
#[derive(Debug, Default)]
pub(crate) struct MergeReport {
    /// Lines for the user, on all that differs from a run in the folder itself.
    pub(crate) notes: Vec<String>,
    pub(crate) diversions: Vec<DepotDiversion>,
    /// The sizes of the files that have come again.
    pub(crate) restored_sizes: Vec<u64>,
}

impl MergeOrder<'_> {
    fn is_array_task(&self) -> bool {
        // `squeue` names a task of an array `7_1`, and any other job `7`.
        self.label.contains('_')
    }

    /// True if nobody has touched a file at home since the workspace was sent.
    fn is_older_than_copy(&self, metadata: &Metadata) -> bool {
        let changed_ms = metadata.ctime().saturating_mul(1000) + metadata.ctime_nsec() / 1_000_000;
        !self.is_other_folder && self.copied_ms.is_some_and(|copied_ms| changed_ms < copied_ms as i64)
    }
}

/// True for the names of the folders that merges make in a workspace.
pub(crate) fn is_own_folder(name: &[u8]) -> bool {
    name == kept::KEPT_IN_WORKSPACE.as_bytes() || name.starts_with(staging::STAGING_PREFIX.as_bytes())
}

/// Merges two checked lists. After an error, another call with the same order continues.
pub(crate) fn merge(order: &MergeOrder<'_>, source: &mut dyn Source) -> io::Result<MergeReport> {
    let root = open_workspace(order.workspace)?;
    // A pull and the sync agent may merge tasks of one array at once. Where the file system has no such locks, both
    // proceed.
    let lock = File::open(order.workspace).map_err(with_path(order.workspace))?;
    lock.lock().log_err();
    let mut merger = Merger::begin(order, root, source)?;
    let times_at_home = merger.read_folder_times();
    if !order.is_other_folder {
        merger.note_missing()?;
    }
    merger.delete_removed();
    merger.set_folders_aside()?;
    merger.note_unsent_leftovers()?;
    merger.make_folders();
    merger.merge_files();
    merger.date_folders(&times_at_home);
    let report = merger.finish()?;
    kept::remove_expired(order);
    Ok(report)
}

/// Opens the user's folder. A missing one is not made again, because it may only be renamed or not mounted.
fn open_workspace(path: &Path) -> io::Result<OpenFolder> {
    match OpenFolder::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let text = format!("the folder {path:?} is missing; move it back, or create it again");
            Err(io::Error::new(error.kind(), text))
        }
        opened => opened,
    }
}

/// True if nothing is at a path at home. A path that cannot be examined does not count.
fn is_missing(root: &OpenFolder, home_path: &[u8]) -> bool {
    let (parent, name) = list::split_path(home_path);
    match root.find_subfolder(parent) {
        Ok(Some(folder)) => matches!(folder.metadata_of(name), Ok(None)),
        Ok(None) => true,
        Err(_) => false,
    }
}

/// Removes what a merge needed in order to continue.
pub(crate) fn tidy(workspace: &Path, state_folder: Option<&Path>, job_id: u32) -> io::Result<()> {
    for folder in staging_folders(workspace, state_folder, job_id) {
        // A state folder that cannot be reached was not used.
        if folder.symlink_metadata().is_ok() {
            staging::remove(&folder).map_err(with_path(&folder))?;
        }
    }
    Ok(())
}

/// Returns where files may be staged. The state folder serves if the top of the workspace cannot be written.
fn staging_folders(workspace: &Path, state_folder: Option<&Path>, job_id: u32) -> Vec<PathBuf> {
    let parents = [Some(workspace), state_folder].into_iter().flatten();
    parents.map(|parent| parent.join(staging::staging_name(job_id))).collect()
}

/// The state of a single try of a merge.
struct Merger<'a> {
    order: &'a MergeOrder<'a>,
    root: OpenFolder,
    sent: BTreeMap<&'a [u8], &'a FileEntry>,
    before: BTreeMap<&'a [u8], &'a FileEntry>,
    after: BTreeMap<&'a [u8], &'a FileEntry>,
    interim: BTreeMap<&'a [u8], &'a FileEntry>,
    /// The entries of `after` that differ from `before` or are `missing`, and may come home, by their index.
    changed: BTreeMap<usize, &'a FileEntry>,
    /// The restorable entries that are not known to be at home, by their index.
    missing: BTreeMap<usize, &'a FileEntry>,
    staging: Staging,
    diversions: Diversions,
    notes: Vec<String>,
    noted: BTreeSet<String>,
    kept_folder: Option<PathBuf>,
    pending: PendingFlush,
    /// The files that could not be merged, with their errors. They do not hold up the other files.
    failures: Vec<(&'a Path, io::Error)>,
}

impl<'a> Merger<'a> {
    fn begin(order: &'a MergeOrder<'a>, root: OpenFolder, source: &mut dyn Source) -> io::Result<Self> {
        let before = list::by_path(order.before);
        let mut changed = BTreeMap::new();
        let restorable = list::by_path(order.restorable);
        let diversions = Diversions::new(order.diversions);
        let mut missing = BTreeMap::new();
        let mut to_fetch = BTreeMap::new();
        let mut notes = Vec::new();
        for (index, entry) in order.after.entries.iter().enumerate() {
            let old = before.get(entry.path.as_slice()).copied();
            let has_new_contents = old.is_none_or(|old| !list::has_same_contents(old, entry));
            let is_restorable = entry.kind() != Kind::Folder && restorable.contains_key(entry.path.as_slice());
            let comes_again =
                is_restorable && (order.is_other_folder || is_missing(&root, &diversions.home_path(&entry.path)));
            if !has_new_contents && !comes_again && old.is_some_and(|old| list::has_same_attributes(old, entry)) {
                continue;
            }
            if !list::is_safe_at_home(entry, order.workspace) {
                notes.push(refusal_note(entry));
                continue;
            }
            changed.insert(index, entry);
            if comes_again {
                missing.insert(index, entry);
            }
            if comes_again || (has_new_contents && entry.kind() != Kind::Folder) {
                to_fetch.insert(index, entry);
            }
        }
        notes.extend(umask_note(&before, &changed, order.umask));
        let mut merger = Self {
            order,
            root,
            sent: list::by_path(order.sent),
            before,
            after: list::by_path(order.after),
            interim: order.interim.map(list::by_path).unwrap_or_default(),
            changed,
            missing,
            staging: stage(order, &to_fetch, source)?,
            diversions,
            notes,
            noted: BTreeSet::new(),
            kept_folder: None,
            pending: PendingFlush::default(),
            failures: Vec::new(),
        };
        for record in merger.staging.earlier.clone() {
            merger.remember(record);
        }
        Ok(merger)
    }

    /// Writes a record to the journal before the step that it describes.
    fn journal(&mut self, record: JournalRecord) -> io::Result<()> {
        self.staging.write(&record)?;
        self.remember(record);
        Ok(())
    }

    fn remember(&mut self, record: JournalRecord) {
        if let Some(note) = record.note
            && self.noted.insert(note.clone())
        {
            self.notes.push(note);
        }
        if let Some(diversion) = record.diversion {
            self.diversions.add(diversion);
        }
        if let Some(folder) = record.kept_folder {
            self.kept_folder = Some(list::as_path(&folder).to_owned());
        }
    }

    fn note(&mut self, job_path: &[u8], text: &str) -> io::Result<()> {
        let note = format!("{:?} {text}", list::as_path(job_path));
        self.journal(JournalRecord { note: Some(note), ..JournalRecord::default() })
    }

    fn note_missing(&mut self) -> io::Result<()> {
        let Some(first) = self.missing.values().next().copied() else { return Ok(()) };
        let text = match self.missing.len() - 1 {
            0 => "was missing here, and is back because the job has written it".to_owned(),
            more => format!("and {more} more were missing here, and are back because the job has written them"),
        };
        self.note(&first.path, &text)
    }

    fn continue_after(&mut self, entry: &'a FileEntry, step: io::Result<()>) {
        if let Err(error) = step {
            self.failures.push((list::path(entry), error));
        }
    }

    fn finish(mut self) -> io::Result<MergeReport> {
        self.staging.add_to(&mut self.pending)?;
        self.pending.flush()?;
        let kept_note = self.kept_folder.as_deref().map(kept_note);
        if let Some(error) = partial_merge_error(&self.failures, kept_note.as_deref()) {
            return Err(error);
        }
        // This line comes first, because long reports are cut.
        if let Some(note) = kept_note {
            self.notes.insert(0, note);
        }
        let restored_sizes = self.missing.values().map(|entry| entry.size).collect();
        Ok(MergeReport { notes: self.notes, diversions: self.diversions.to_vec(), restored_sizes })
    }
}

fn kept_note(folder: &Path) -> String {
    format!("{KEPT_NOTE_START} {KEPT_DAYS} days in {folder:?}")
}

/// Returns one note that names the folders of both, if both are about kept copies.
pub fn join_kept_notes(earlier: &str, later: &str) -> Option<String> {
    let (_, folder) = later.strip_prefix(KEPT_NOTE_START)?.split_once(" in ")?;
    earlier.starts_with(KEPT_NOTE_START).then(|| format!("{earlier}, {folder}"))
}

/// Returns the error of a merge that has done all but these steps. It has the kind of the first failure.
fn partial_merge_error(failures: &[(&Path, io::Error)], kept_note: Option<&str>) -> Option<io::Error> {
    let (first_path, first_error) = failures.first()?;
    let mut text = format!("{first_path:?} cannot be changed here ({first_error})");
    for (path, _) in failures.iter().take(FAILURES_NAMED_MAX).skip(1) {
        text += &format!(", nor {path:?}");
    }
    if failures.len() > FAILURES_NAMED_MAX {
        text += &format!(", nor {} more", failures.len() - FAILURES_NAMED_MAX);
    }
    text += "; the folder must be writable and have enough space";
    if let Some(note) = kept_note {
        text += &format!("; {note}");
    }
    Some(io::Error::new(first_error.kind(), text))
}

fn stage(
    order: &MergeOrder<'_>,
    entries: &BTreeMap<usize, &FileEntry>,
    source: &mut dyn Source,
) -> io::Result<Staging> {
    // Staged files are named by their index in the list, so only a merge of the same lists may continue with them.
    let merge_id = [order.before, order.after].map(|list| *blake3::hash(&list.encode_to_vec()).as_bytes()).concat();
    let folders = staging_folders(order.workspace, order.state_folder, order.job_id);
    for folder in &folders {
        if let Some(staging) = Staging::resume(folder, &merge_id).map_err(with_path(folder))? {
            return Ok(staging);
        }
    }
    let folder = match (Staging::create_folder(&folders[0]), folders.get(1)) {
        (Ok(()), _) => &folders[0],
        (Err(error), Some(other)) if error.kind() == io::ErrorKind::PermissionDenied => {
            Staging::create_folder(other).map_err(|_| with_path(order.workspace)(error))?;
            other
        }
        (Err(error), _) => return Err(with_path(order.workspace)(error)),
    };
    Staging::fill(folder, &merge_id, entries, source)
}

fn refusal_note(entry: &FileEntry) -> String {
    if list::has_protected_part(&entry.path) {
        format!("{:?} was left out: nothing comes back into .git or .ssh", list::path(entry))
    } else {
        unsafe_link_note(entry)
    }
}

/// Returns the line that tells a user of a link that [is not created](list::is_safe_at_home).
pub fn unsafe_link_note(link: &FileEntry) -> String {
    let target = list::as_path(&link.content);
    format!("{:?} was left out: it is a link to {target:?}, which may point outside the workspace", list::path(link))
}

/// Returns a line on the files that the job has opened further than the user's umask allows.
fn umask_note(
    before: &BTreeMap<&[u8], &FileEntry>,
    changed: &BTreeMap<usize, &FileEntry>,
    umask: u32,
) -> Option<String> {
    let mut narrowed = Vec::new();
    for entry in changed.values().filter(|entry| entry.kind() == Kind::File) {
        let old_mode = before.get(entry.path.as_slice()).map_or(0, |old| old.mode);
        if entry.mode & umask & !old_mode & 0o777 != 0 {
            narrowed.push(*entry);
        }
    }
    let first = list::path(narrowed.first()?);
    let count = file_count(narrowed.len() as u64);
    Some(format!(
        "your umask {umask:03o} removed permissions from {count}, starting with {first:?}; use chmod to restore them"
    ))
}

/// Returns the entries of `after` that are new, have other contents, or have become or ceased to be executable.
pub fn changed<'a>(before: &FileList, after: &'a FileList) -> Vec<&'a FileEntry> {
    let before = list::by_path(before);
    let mut changed = Vec::new();
    for entry in &after.entries {
        let is_same = before.get(entry.path.as_slice()).is_some_and(|old| {
            list::has_same_contents(old, entry) && (entry.kind() != Kind::File || (old.mode ^ entry.mode) & 0o100 == 0)
        });
        if !is_same {
            changed.push(entry);
        }
    }
    changed
}
