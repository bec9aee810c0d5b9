//! The steps of a merge for files and links.

use std::{
    collections::BTreeMap,
    fs::{self, File, Metadata, Permissions},
    io::{self, ErrorKind},
    os::unix::{
        ffi::OsStrExt,
        fs::{MetadataExt, OpenOptionsExt, PermissionsExt, lchown},
    },
    path::{Path, PathBuf},
};

use gpun_host::log::Discard as _;
use gpun_proto::pb::{DepotDiversion, FileEntry, file_entry::Kind};
use nix::libc;

use super::{
    Merger,
    compare::{HomeFile, ReaderAt, Versions, hash_range, is_prefix},
    decision::{HomeState, JobChange, MergeAction, arriving_mode, decide},
    diversions::aside_name,
    durable::move_file,
    kept::{self, Original},
    staging::{BegunAppend, JournalRecord, staging_name},
};
use crate::{
    folder::OpenFolder,
    list,
    walk::{check_plain, open_plain},
};

/// How many names are tried for a version that is set aside.
const ASIDE_NAMES_MAX: u32 = 100;

/// The place at home of one of the job's paths. Its folder is held open, so no link that appears meanwhile is followed.
pub(super) struct HomeSlot {
    folder: OpenFolder,
    /// Relative to the workspace.
    relative: Vec<u8>,
    pub(super) path: PathBuf,
    /// Of what was there when the slot was opened.
    pub(super) existing: Option<Metadata>,
}

impl HomeSlot {
    pub(super) fn new(folder: OpenFolder, relative: Vec<u8>) -> io::Result<Self> {
        let name = list::split_path(&relative).1;
        Ok(Self { path: folder.path_of(name), existing: folder.metadata_of(name)?, folder, relative })
    }

    pub(super) fn has_folder(&self) -> bool {
        self.existing.as_ref().is_some_and(Metadata::is_dir)
    }

    fn file_mode(&self) -> Option<u32> {
        self.existing.as_ref().filter(|metadata| metadata.is_file()).map(MetadataExt::mode)
    }
}

impl Merger<'_> {
    /// Returns `None` if the path's folder is missing at home, or is a link or a file.
    pub(super) fn find_slot(&self, job_path: &[u8]) -> io::Result<Option<HomeSlot>> {
        let relative = self.diversions.home_path(job_path);
        match self.root.find_subfolder(list::split_path(&relative).0)? {
            Some(folder) => HomeSlot::new(folder, relative).map(Some),
            None => Ok(None),
        }
    }

    /// Decides about a path of either list. `staged` is the job's version if its contents are new.
    pub(super) fn action_for(&self, job_path: &[u8], slot: &HomeSlot, staged: Option<&Path>) -> MergeAction {
        let versions = Versions {
            job: self.after.get(job_path).copied().filter(|entry| entry.kind() != Kind::Folder),
            given: self.before.get(job_path).copied().filter(|entry| entry.kind() != Kind::Folder),
            sent: self.sent.get(job_path).copied(),
            staged,
        };
        let change = match (versions.job, staged) {
            (None, _) => JobChange::Deleted,
            (Some(_), None) => JobChange::Attributes,
            (Some(_), Some(_)) => JobChange::Written,
        };
        let home = match &slot.existing {
            // Only a version that was set aside is known to be the job's.
            Some(metadata) if self.order.is_other_folder && self.diversions.home_path(job_path) == job_path => {
                let is_jobs = versions.job.is_some_and(|job| HomeFile { path: &slot.path, metadata }.equals(job));
                if is_jobs { HomeState::AsJobs } else { HomeState::Unrelated }
            }
            Some(metadata) => HomeFile { path: &slot.path, metadata }.state(&versions, self.order),
            None => HomeState::Absent,
        };
        decide(change, home)
    }

    /// Removes what the job has deleted, or has turned from a file into a folder or back. Contents go before their folder.
    pub(super) fn delete_removed(&mut self) {
        for old in self.order.before.entries.iter().rev() {
            let is_folder = old.kind() == Kind::Folder;
            let remains =
                self.after.get(old.path.as_slice()).is_some_and(|new| (new.kind() == Kind::Folder) == is_folder);
            if !remains && !list::has_protected_part(&old.path) {
                let step = if is_folder { self.delete_folder(old) } else { self.delete_file(old) };
                self.continue_after(old, step);
            }
        }
    }

    fn delete_file(&mut self, old: &FileEntry) -> io::Result<()> {
        let Some(slot) = self.find_slot(&old.path)? else { return Ok(()) };
        match self.action_for(&old.path, &slot, None) {
            MergeAction::Remove if self.is_interim(&old.path) => {
                fs::remove_file(&slot.path)?;
                self.pending.add_folder_of(&slot.path)
            }
            MergeAction::Remove => self.keep_copy(&slot, Original::Leaves),
            MergeAction::RefuseDeletion if self.order.is_other_folder => {
                self.note(&old.path, "was kept, although the job deleted its file of this name")
            }
            MergeAction::RefuseDeletion => {
                self.note(&old.path, "was kept: the job deleted it, but it was changed here in the meantime")
            }
            _ => Ok(()),
        }
    }

    /// True if the version that was last delivered needs no copy.
    fn is_interim(&self, job_path: &[u8]) -> bool {
        match (self.before.get(job_path), self.interim.get(job_path)) {
            (Some(given), Some(interim)) => list::has_same_contents(given, interim),
            _ => false,
        }
    }

    /// Returns true if an action of a periodic delivery makes a file of the user's an interim version without moving it
    /// away. It needs a copy now, because the delivery that replaces it keeps none.
    fn takes_over_in_place(&self, job_path: &[u8], action: MergeAction) -> bool {
        match action {
            _ if self.order.interim.is_none() => false,
            MergeAction::Append { .. } => !self.is_interim(job_path),
            MergeAction::SetModeAndTime | MergeAction::KeepOnce => true,
            _ => false,
        }
    }

    /// Puts what is in a slot into the folder of kept copies.
    fn keep_copy(&mut self, slot: &HomeSlot, original: Original) -> io::Result<()> {
        let folder = match &self.kept_folder {
            Some(folder) => folder.clone(),
            None => {
                let folder = kept::create_folder(self.order)?;
                let kept_folder = Some(folder.as_os_str().as_bytes().to_vec());
                self.staging.write_durably(&JournalRecord { kept_folder, ..JournalRecord::default() })?;
                self.kept_folder.insert(folder).clone()
            }
        };
        kept::keep(&slot.path, original, &folder, list::as_path(&slot.relative), &mut self.pending)?;
        self.pending.add_folder_of(&slot.path)
    }

    pub(super) fn merge_files(&mut self) {
        let appends = self.staging.earlier.iter().filter_map(|record| record.append);
        let begun_appends: BTreeMap<u64, BegunAppend> = appends.map(|append| (append.index, append)).collect();
        for (index, entry) in self.changed.clone() {
            if entry.kind() == Kind::Folder {
                continue;
            }
            let given = self.before.get(entry.path.as_slice());
            let has_same_contents = given.is_some_and(|given| list::has_same_contents(given, entry));
            let step = if has_same_contents && !self.missing.contains_key(&index) {
                self.merge_attributes(entry)
            } else {
                self.merge_contents(index, entry, begun_appends.get(&(index as u64)).copied())
            };
            self.continue_after(entry, step);
        }
    }

    fn merge_attributes(&mut self, entry: &FileEntry) -> io::Result<()> {
        let Some(slot) = self.find_slot(&entry.path)? else { return Ok(()) };
        let action = self.action_for(&entry.path, &slot, None);
        self.set_attributes(entry, &slot, action)
    }

    fn merge_contents(&mut self, index: usize, entry: &FileEntry, begun: Option<BegunAppend>) -> io::Result<()> {
        // An earlier try has merged the file.
        let Some(staged) = self.staging.staged(index)? else { return Ok(()) };
        let slot = self.make_slot(&entry.path)?;
        if let Some(append) = begun
            && slot.file_mode().is_some()
        {
            return self.append(entry, &staged, &slot, append);
        }
        let action = self.action_for(&entry.path, &slot, Some(&staged));
        if self.takes_over_in_place(&entry.path, action) {
            self.keep_copy(&slot, Original::Stays)?;
        }
        match action {
            MergeAction::Create => {
                if !self.missing.contains_key(&index) && self.was_deleted_at_home(entry, &slot) {
                    self.note(
                        &entry.path,
                        "was deleted here in the meantime, but is back because the job wrote to it",
                    )?;
                }
                self.put(entry, &staged, &slot)
            }
            MergeAction::Replace if self.is_interim(&entry.path) => self.move_into(entry, &staged, &slot),
            MergeAction::Replace => self.put(entry, &staged, &slot),
            MergeAction::ReplaceUnsent => {
                if !is_contained(&slot.path, &staged) {
                    let text = "was not sent to the job, and the job's version has replaced it; later jobs get the \
                                file of this name, unless .gpunignore lists it";
                    self.note(&entry.path, text)?;
                }
                self.put(entry, &staged, &slot)
            }
            MergeAction::Append { from } => self.begin_append(index, entry, &staged, &slot, from),
            MergeAction::SetAside => self.set_aside(entry, &staged, &slot),
            MergeAction::KeepOnce => {
                let text = "got the same lines here in the meantime, and now has them only once; if jobs append to it, \
                     create it before you submit them";
                self.note(&entry.path, text)?;
                self.set_attributes(entry, &slot, MergeAction::SetModeAndTime)?;
                fs::remove_file(staged)
            }
            action => {
                self.set_attributes(entry, &slot, action)?;
                fs::remove_file(staged)
            }
        }
    }

    /// True if the job was given a file for this empty slot, and no earlier try of the merge has moved that away.
    fn was_deleted_at_home(&self, entry: &FileEntry, slot: &HomeSlot) -> bool {
        let was_given = self.before.get(entry.path.as_slice()).is_some_and(|given| given.kind() != Kind::Folder);
        let copy = self.kept_folder.as_ref().map(|folder| folder.join(list::as_path(&slot.relative)));
        was_given && !self.order.is_other_folder && copy.is_none_or(|copy| copy.symlink_metadata().is_err())
    }

    fn mode_for(&self, entry: &FileEntry, slot: &HomeSlot) -> Permissions {
        let given = self.before.get(entry.path.as_slice()).copied().filter(|given| given.kind() == Kind::File);
        Permissions::from_mode(arriving_mode(entry, given, slot.file_mode(), self.order.umask))
    }

    fn set_attributes(&mut self, entry: &FileEntry, slot: &HomeSlot, action: MergeAction) -> io::Result<()> {
        let is_set = matches!(action, MergeAction::SetMode | MergeAction::SetModeAndTime);
        if !is_set || entry.kind() != Kind::File || slot.file_mode().is_none() {
            return Ok(());
        }
        let changed = open_plain(&slot.path).and_then(|file| {
            if action == MergeAction::SetModeAndTime {
                file.set_modified(list::modified(entry))?;
            }
            file.set_permissions(self.mode_for(entry, slot))?;
            self.pending.add(file)
        });
        match changed {
            // In a folder that a group shares, only a file's owner may do this.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                self.note(&entry.path, "keeps its mode and time: you are not allowed to change them")
            }
            changed => changed,
        }
    }

    /// Puts the staged version into a slot, and keeps a copy of what was there.
    fn put(&mut self, entry: &FileEntry, staged: &Path, slot: &HomeSlot) -> io::Result<()> {
        // An interim version does not preserve the file with which it begins, because it gets no copy itself.
        if slot.existing.is_some() && (self.order.interim.is_some() || !is_contained(&slot.path, staged)) {
            self.keep_copy(slot, Original::Leaves)?;
        }
        self.move_into(entry, staged, slot)
    }

    fn move_into(&mut self, entry: &FileEntry, staged: &Path, slot: &HomeSlot) -> io::Result<()> {
        let folder = fs::metadata(slot.folder.path_of(b""))?;
        if folder.mode() & libc::S_ISGID != 0 {
            // A file that is created in such a folder gets its group. That fails if the user is not a member.
            lchown(staged, None, Some(folder.gid())).log_err();
        }
        if entry.kind() == Kind::File {
            fs::set_permissions(staged, self.mode_for(entry, slot))?;
        }
        // No job has the id 0, so this temporary name is not that of a job's staging folder.
        move_file(staged, &slot.path, &slot.folder.path_of(staging_name(0).as_bytes()))?;
        self.pending.add_folder_of(&slot.path)
    }

    fn set_aside(&mut self, entry: &FileEntry, staged: &Path, slot: &HomeSlot) -> io::Result<()> {
        let why = match &slot.existing {
            Some(metadata) if metadata.is_dir() => "is a folder here",
            Some(metadata) if metadata.is_symlink() => "is a link here",
            _ if self.order.is_other_folder => "has other contents here",
            _ => "was changed here in the meantime",
        };
        let aside = self.divert(&entry.path, why, |merger, candidate| {
            let action = merger.action_for(&entry.path, candidate, Some(staged));
            matches!(action, MergeAction::SetModeAndTime | MergeAction::KeepOnce)
        })?;
        self.put(entry, staged, &aside)
    }

    /// Chooses another name at home for a path of the job: the first that is free, or that holds what an earlier merge put there.
    pub(super) fn divert(
        &mut self,
        job_path: &[u8],
        why: &str,
        is_own: impl Fn(&Self, &HomeSlot) -> bool,
    ) -> io::Result<HomeSlot> {
        let (job_folder, name) = list::split_path(job_path);
        let home_folder = self.diversions.home_path(job_folder);
        for number in 1..=ASIDE_NAMES_MAX {
            let name = aside_name(name, self.order.label, number);
            let slot = HomeSlot::new(self.root.subfolder(&home_folder)?, list::join_path(&home_folder, &name))?;
            let is_jobs_name = self.after.contains_key(list::join_path(job_folder, &name).as_slice());
            if !is_jobs_name && (slot.existing.is_none() || is_own(self, &slot)) {
                let shown = list::as_path(&slot.relative);
                let note =
                    format!("{:?} {why}, so it was kept: the job's version is {shown:?}", list::as_path(job_path));
                let diversion = Some(DepotDiversion { path: job_path.to_vec(), name });
                self.journal(JournalRecord { note: Some(note), diversion, ..JournalRecord::default() })?;
                return Ok(slot);
            }
        }
        Err(io::Error::new(ErrorKind::AlreadyExists, format!("it {why}, and no name is free for the job's version")))
    }

    fn begin_append(
        &mut self,
        index: usize,
        entry: &FileEntry,
        staged: &Path,
        slot: &HomeSlot,
        from: u64,
    ) -> io::Result<()> {
        let given_size = self.before.get(entry.path.as_slice()).map_or(0, |given| given.size);
        let home_size = slot.existing.as_ref().map_or(0, Metadata::len);
        if given_size == 0 {
            let but = if from > 0 { ", except the first, which looks like a table header" } else { "" };
            let text = format!("was also written here in the meantime, so the job's lines were appended to it{but}");
            self.note(&entry.path, &text)?;
        } else if home_size > given_size && is_contained(&slot.path, staged) {
            self.note(
                &entry.path,
                "got the same lines here in the meantime, and the job's lines were appended to them",
            )?;
        }
        let append = BegunAppend { index: index as u64, from, at: home_size };
        if !self.before.contains_key(entry.path.as_slice()) {
            let name = list::split_path(&slot.relative).1.to_vec();
            let diversion = Some(DepotDiversion { path: entry.path.clone(), name });
            self.journal(JournalRecord { diversion, ..JournalRecord::default() })?;
        }
        // The record must be on disk first, or a try after a power cut would append the same lines again.
        self.staging.write_durably(&JournalRecord { append: Some(append), ..JournalRecord::default() })?;
        self.append(entry, staged, slot, append)
    }

    /// Appends in place, as others may have the file open. What an earlier try has written is not written again.
    fn append(&mut self, entry: &FileEntry, staged: &Path, slot: &HomeSlot, append: BegunAppend) -> io::Result<()> {
        let source = open_plain(staged)?;
        let mut options = File::options();
        options.read(true).append(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK);
        let mut file = check_plain(options.open(&slot.path)?)?;
        let found = file.metadata()?;
        let mut written = found.len().saturating_sub(append.at).min(entry.size - append.from);
        // The bytes after the recorded end may be somebody else's, and then all of the job's part is appended.
        if hash_range(&file, append.at, written)? != hash_range(&source, append.from, written)? {
            written = 0;
        }
        io::copy(&mut ReaderAt(&source, append.from + written), &mut file)?;
        // Only the file's owner may set its time and mode.
        file.set_modified(list::modified(entry).max(found.modified()?)).log_err();
        file.set_permissions(self.mode_for(entry, slot)).log_err();
        file.sync_all()?;
        fs::remove_file(staged)
    }
}

/// True if the staged file begins with all of the file at home, which then needs no copy.
fn is_contained(home: &Path, staged: &Path) -> bool {
    match (open_plain(home), open_plain(staged)) {
        (Ok(home), Ok(staged)) => is_prefix(&home, &staged).unwrap_or(false),
        _ => false,
    }
}
