//! The steps of a merge for folders.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, DirBuilder, File, Permissions},
    io::{self, ErrorKind},
    os::unix::{
        ffi::OsStrExt,
        fs::{DirBuilderExt, MetadataExt, PermissionsExt},
    },
    time::SystemTime,
};

use gpun_host::log::Discard as _;
use gpun_proto::pb::{FileEntry, file_entry::Kind};

use super::{
    Merger,
    decision::{MergeAction, arriving_mode, is_lightning_run},
    files::HomeSlot,
    staging::JournalRecord,
};
use crate::list;

/// The user may always enter and write a folder, or later merges would fail.
const OWNER_BITS: u32 = 0o700;

impl<'a> Merger<'a> {
    pub(super) fn delete_folder(&mut self, old: &FileEntry) -> io::Result<()> {
        if self.order.is_other_folder {
            return Ok(());
        }
        let Some(slot) = self.find_slot(&old.path)?.filter(HomeSlot::has_folder) else { return Ok(()) };
        match fs::remove_dir(&slot.path) {
            Ok(()) => self.pending.add_folder_of(&slot.path),
            Err(error) if error.kind() != ErrorKind::DirectoryNotEmpty => Err(error),
            // The outermost deleted folder speaks for those in it.
            Err(_) if !self.is_in_job(list::split_path(&old.path).0) => Ok(()),
            Err(_) => {
                self.note(&old.path, "was kept: the job deleted it, but it holds files that the job did not have")
            }
        }
    }

    fn is_in_job(&self, folder: &[u8]) -> bool {
        folder.is_empty() || self.after.contains_key(folder)
    }

    fn is_new_folder(&self, folder: &[u8]) -> bool {
        !folder.is_empty() && self.before.get(folder).is_none_or(|old| old.kind() != Kind::Folder)
    }

    /// Chooses another name for each of the job's folders whose contents cannot or should not go into what has its name at home.
    pub(super) fn set_folders_aside(&mut self) -> io::Result<()> {
        for folder in self.folders_with_changes()? {
            let Some(slot) = self.find_slot(folder)? else { continue };
            if slot.existing.is_some() && !slot.has_folder() {
                self.divert_folder(folder, "is a link or a file here")?;
            }
        }
        if !self.staging.earlier.iter().any(|record| record.has_checked_new_folders) {
            self.set_colliding_runs_aside()?;
            self.journal(JournalRecord { has_checked_new_folders: true, ..JournalRecord::default() })?;
        }
        Ok(())
    }

    /// Returns the new folders and all folders above new contents, each before those in it.
    fn folders_with_changes(&self) -> io::Result<BTreeSet<&'a [u8]>> {
        let mut folders = BTreeSet::new();
        for (index, entry) in &self.changed {
            let is_new_folder = entry.kind() == Kind::Folder && self.is_new_folder(&entry.path);
            if is_new_folder {
                folders.insert(entry.path.as_slice());
            }
            if is_new_folder || self.staging.staged(*index)?.is_some() {
                folders.extend(list::ancestors(&entry.path));
            }
        }
        Ok(folders)
    }

    fn divert_folder(&mut self, folder: &[u8], why: &str) -> io::Result<()> {
        self.divert(folder, why, |_, candidate| candidate.has_folder())?;
        Ok(())
    }

    /// Keeps the files of two runs apart that have each made a folder of the same name.
    ///
    /// A new folder with a conflict in it is set aside whole if its name ends in a number, as when each run takes the next free
    /// one, or if the folder at home has each of its files. Otherwise it is a folder that runs share, such as `results/` with one
    /// file for each task, and only the conflicting file is set aside later.
    fn set_colliding_runs_aside(&mut self) -> io::Result<()> {
        let mut files_by_folder: BTreeMap<&[u8], Vec<usize>> = BTreeMap::new();
        for (index, entry) in self.changed.clone() {
            let (folder, name) = list::split_path(&entry.path);
            if entry.kind() != Kind::Folder && self.is_new_folder(folder) {
                files_by_folder.entry(folder).or_default().push(index);
            }
            let is_run = is_lightning_run(name) && entry.kind() == Kind::Folder && self.is_new_folder(&entry.path);
            // Without the time of the copy, this merge may be the repetition of one that made the folder.
            if is_run && self.order.copied_ms.is_some() && self.has_folder_at_home(&entry.path)? {
                self.divert_folder(&entry.path, "belongs to another run here")?;
            }
        }
        for (folder, files) in files_by_folder {
            if let Some(run) = self.colliding_run(folder, &files)? {
                self.divert_folder(run, "was also created here, with different contents")?;
            }
        }
        Ok(())
    }

    fn has_folder_at_home(&self, folder: &[u8]) -> io::Result<bool> {
        Ok(self.find_slot(folder)?.is_some_and(|slot| slot.has_folder()))
    }

    /// Returns the folder to set aside because of these files, which are all of the job's files directly in a new folder.
    fn colliding_run(&self, folder: &'a [u8], files: &[usize]) -> io::Result<Option<&'a [u8]>> {
        if !self.has_folder_at_home(folder)? {
            return Ok(None);
        }
        let mut has_conflict = false;
        let mut has_own_file = false;
        for index in files {
            let path = &self.order.after.entries[*index].path;
            let Some(slot) = self.find_slot(path)? else { continue };
            let staged = self.staging.staged(*index)?;
            has_own_file |= slot.existing.is_none();
            has_conflict |= self.action_for(path, &slot, staged.as_deref()) == MergeAction::SetAside;
        }
        if !has_conflict {
            return Ok(None);
        }
        let upwards = list::ancestors(folder).chain([folder]).rev();
        let mut new_folders = upwards.take_while(|above| self.is_new_folder(above));
        let numbered = new_folders.find(|above| above.last().is_some_and(u8::is_ascii_digit));
        Ok(if has_own_file { numbered } else { numbered.or(Some(folder)) })
    }

    /// Names the older contents of folders that the job has made and that exist at home. The job may have tried to delete them
    /// first, as in `rm -rf out; mkdir out`, and its user would then take them for results.
    pub(super) fn note_unsent_leftovers(&mut self) -> io::Result<()> {
        let mut leftovers: BTreeMap<&[u8], BTreeSet<Vec<u8>>> = BTreeMap::new();
        for entry in self.changed.values().copied() {
            if entry.kind() == Kind::Folder && self.is_new_folder(&entry.path) {
                let top = list::ancestors(&entry.path).find(|above| self.is_new_folder(above));
                // A folder that cannot be read is reported when its files are merged.
                let older = self.older_entries(&entry.path).unwrap_or_default();
                leftovers.entry(top.unwrap_or(&entry.path)).or_default().extend(older);
            }
        }
        for (folder, paths) in leftovers {
            let Some(first) = paths.first() else { continue };
            let more = if paths.len() > 1 { format!(" and {} more", paths.len() - 1) } else { String::new() };
            let text = format!(
                "was not sent, so the job could not read or delete its earlier contents, which were kept: {:?}{more}; \
                 to send it, add a line with `!` to .gpunignore",
                list::as_path(first)
            );
            self.note(folder, &text)?;
        }
        Ok(())
    }

    /// Returns the paths in a folder at home that the job lacks, and that were there before the workspace was sent.
    fn older_entries(&self, folder: &[u8]) -> io::Result<Vec<Vec<u8>>> {
        let mut older = Vec::new();
        let Some(at_home) = self.root.find_subfolder(&self.diversions.home_path(folder))? else { return Ok(older) };
        for item in fs::read_dir(at_home.path_of(b""))? {
            let item = item?;
            let path = list::join_path(folder, item.file_name().as_bytes());
            if !self.is_in_job(&path) && self.order.is_older_than_copy(&item.metadata()?) {
                older.push(path);
            }
        }
        Ok(older)
    }

    /// Makes the job's new folders, and sets the modes that it has changed. That happens before any file is put into them.
    pub(super) fn make_folders(&mut self) {
        for entry in self.changed.clone().into_values().filter(|entry| entry.kind() == Kind::Folder) {
            let step = self.make_folder(entry);
            self.continue_after(entry, step);
        }
    }

    fn make_folder(&mut self, entry: &FileEntry) -> io::Result<()> {
        let is_new = self.is_new_folder(&entry.path);
        let slot = if is_new { Some(self.make_slot(&entry.path)?) } else { self.find_slot(&entry.path)? };
        match slot {
            Some(slot) if slot.has_folder() => self.set_folder_mode(entry, &slot),
            Some(slot) if is_new => self.create_folder(entry, &slot),
            _ => Ok(()),
        }
    }

    fn create_folder(&mut self, entry: &FileEntry, slot: &HomeSlot) -> io::Result<()> {
        let mode = arriving_mode(entry, None, None, self.order.umask) | OWNER_BITS;
        DirBuilder::new().mode(mode).create(&slot.path)?;
        self.pending.add_folder_of(&slot.path)
    }

    fn set_folder_mode(&mut self, entry: &FileEntry, slot: &HomeSlot) -> io::Result<()> {
        let folder = self.open_at_home(&entry.path)?;
        let at_home = slot.existing.as_ref().map_or(0, MetadataExt::mode);
        let given = self.before.get(entry.path.as_slice()).copied().filter(|given| given.kind() == Kind::Folder);
        // `mkdir -p` does not change a folder that exists, and only a private one shows that the job wanted more than that.
        if given.is_none() && entry.mode & 0o777 == 0o777 & !self.order.umask {
            return Ok(());
        }
        // Lists do not carry these bits, and a folder that a group shares must keep its set-group-ID bit.
        let special_bits = at_home & 0o7000;
        let mode = arriving_mode(entry, given, Some(at_home), self.order.umask) | OWNER_BITS | special_bits;
        match folder.set_permissions(Permissions::from_mode(mode)) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                self.note(&entry.path, "keeps its mode: you are not allowed to change it")
            }
            changed => changed.and_then(|()| self.pending.add(folder)),
        }
    }

    /// Returns the folders whose times the job or this merge changes.
    fn folders_to_date(&self) -> Vec<&'a FileEntry> {
        let parents: BTreeSet<&[u8]> = self.changed.values().map(|entry| list::split_path(&entry.path).0).collect();
        let is_concerned = |folder: &&FileEntry| {
            let old = self.before.get(folder.path.as_slice());
            parents.contains(folder.path.as_slice()) || old.is_none_or(|old| old.modified_ns != folder.modified_ns)
        };
        list::dated_folders(self.order.after).filter(is_concerned).collect()
    }

    fn open_at_home(&self, folder: &[u8]) -> io::Result<File> {
        File::open(self.root.subfolder(&self.diversions.home_path(folder))?.path_of(b""))
    }

    /// Returns the times that folders have at home, by their paths there. Call it before the merge changes them.
    pub(super) fn read_folder_times(&self) -> BTreeMap<Vec<u8>, SystemTime> {
        let time_of = |folder: &FileEntry| {
            let time = self.open_at_home(&folder.path).and_then(|opened| opened.metadata()?.modified()).ok()?;
            Some((self.diversions.home_path(&folder.path), time))
        };
        self.folders_to_date().into_iter().filter_map(time_of).collect()
    }

    /// Gives each folder the job's time, or the one that it had at home if that is later.
    pub(super) fn date_folders(&self, times_at_home: &BTreeMap<Vec<u8>, SystemTime>) {
        for folder in self.folders_to_date() {
            let of_job = list::modified(folder);
            let time =
                times_at_home.get(&self.diversions.home_path(&folder.path)).map_or(of_job, |own| of_job.max(*own));
            // The folder may have been deleted here, or belong to another member of a group. Its files have arrived.
            self.open_at_home(&folder.path).and_then(|opened| opened.set_modified(time)).log_err();
        }
    }

    /// Like [`Merger::find_slot`], and makes the folders on the way that were deleted at home.
    pub(super) fn make_slot(&mut self, job_path: &[u8]) -> io::Result<HomeSlot> {
        if let Some(slot) = self.find_slot(job_path)? {
            return Ok(slot);
        }
        for folder in list::ancestors(job_path) {
            let slot = self.find_slot(folder)?.ok_or(ErrorKind::NotADirectory)?;
            if slot.existing.is_none() {
                let entry = *self.after.get(folder).ok_or(ErrorKind::InvalidData)?;
                self.create_folder(entry, &slot)?;
            }
        }
        Ok(self.find_slot(job_path)?.ok_or(ErrorKind::NotADirectory)?)
    }
}
