//! Reads the files of a job that keeps running as they are at one instant, for a snapshot from which it can start again.
//!
//! The job is paused only for the scan, and for copies of what is likely to change next: the ends of its open files, and
//! its newest closed ones. All else is read before or after the pause, and must then prove to be the same.
//!
//! A file that is being saved, or that has changed before it was read, is *held back*. The snapshot is then
//! *incomplete*: its files may come home, but the job would start again from an earlier one (ADR 0061).

use std::{
    collections::{HashMap, HashSet},
    fs::File,
    io::{self, ErrorKind},
    os::unix::fs::FileExt,
    time::{Duration, Instant},
};

use gpun_host::log::Discard as _;
use gpun_proto::pb::{FileEntry, FileList, file_entry::Kind};
use prost::Message;

use super::{
    blocks::{Blocks, SentVersions},
    open_files::{Change, OpenFile, is_burst, is_log_name},
    scan::{JobFile, JobFolder, JobScan},
    snapshot::{SnapshotUpload, unix_ms},
};
use crate::{
    folder::{is_unchanged, stamp},
    list,
    merge::{WriteAccess, WrittenFiles},
    upload::PATCH_BLOCK_BYTES,
};

/// How long a round waits for the job to close the files that it is saving, and how often it looks.
const SAVE_WAIT: Duration = Duration::from_secs(1);
const SAVE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// When rounds have been incomplete for this long, open files are taken as a power cut would leave them. Some programs
/// are always in the middle of a file.
const INCOMPLETE_MAX_MS: u64 = 180_000;

/// The most closed files that are copied during a pause, and the most bytes of them.
const COPIED_FILES_MAX: usize = 1000;
const COPIED_BYTES_MAX: u64 = 64 << 20;

/// How many bytes before its former end show that a file has only grown. More would reach the header of a short one.
const TAIL_BYTES: u64 = 64;

/// What a round needs of the job's node.
pub trait RunningJob {
    /// Returns the pids that the job has at the moment of the call.
    fn processes(&self) -> Vec<i32>;

    /// Calls `read` once, with the job paused if that is possible. Returns true if the job has not run meanwhile.
    fn while_paused(&self, read: &mut dyn FnMut()) -> bool {
        read();
        false
    }

    /// Claims room on the node's disk for this many more bytes of copies.
    fn take_room(&self, _bytes: u64) -> io::Result<()> {
        Ok(())
    }

    /// Fails if what has been read so far may not be what the job wrote.
    fn check_files(&self) -> io::Result<()> {
        Ok(())
    }
}

/// What one round leaves for the next. Files are named by their shown paths.
#[derive(Message)]
pub(super) struct RoundNote {
    #[prost(uint64, tag = "1")]
    taken_ms: u64,
    /// The time of the first of the incomplete rounds since the last complete one, or 0.
    #[prost(uint64, tag = "2")]
    pub(super) incomplete_since_ms: u64,
    #[prost(message, repeated, tag = "3")]
    open_files: Vec<OpenFileNote>,
    /// The files that change too soon after a pause, and so have to be read during it.
    #[prost(bytes = "vec", repeated, tag = "4")]
    volatile: Vec<Vec<u8>>,
}

#[derive(Clone, Message)]
struct OpenFileNote {
    #[prost(bytes = "vec", tag = "1")]
    path: Vec<u8>,
    #[prost(uint64, tag = "2")]
    size: u64,
    #[prost(bytes = "vec", tag = "3")]
    tail: Vec<u8>,
    #[prost(bool, tag = "4")]
    is_taken: bool,
}

fn tail_before(file: &File, end: u64) -> io::Result<Vec<u8>> {
    let mut tail = vec![0; end.min(TAIL_BYTES) as usize];
    file.read_exact_at(&mut tail, end.saturating_sub(TAIL_BYTES))?;
    Ok(tail)
}

/// Returns how the job writes a plain file, if it has that open or mapped for writing.
fn access_to(file: &JobFile, written: &WrittenFiles) -> Option<WriteAccess> {
    match file.folder {
        _ if file.entry.kind() != Kind::File => None,
        // The job sees these files through an overlay, which gives them other device and inode numbers.
        JobFolder::Image => written.access_by_attributes(&file.entry),
        JobFolder::Workspace | JobFolder::Home => written.access_by_inode(file.inode),
    }
}

/// Returns a hash of all that a round would act on, or nothing if a file may change without a new stamp.
pub(super) fn fingerprint(scan: &JobScan, written: &WrittenFiles) -> Vec<u8> {
    let mut hasher = blake3::Hasher::new();
    for file in &scan.files {
        let access = access_to(file, written);
        if file.entry.kind() == Kind::File && (!file.is_settled || access == Some(WriteAccess::ReadWrite)) {
            return Vec::new();
        }
        hasher.update(&file.entry.encode_length_delimited_to_vec());
        hasher.update(&[file.folder as u8, file.fate as u8, u8::from(access.is_some())]);
    }
    hasher.finalize().as_bytes().to_vec()
}

/// The state of a round while it reads the job's files. Its steps are taken in the order in which they stand here.
pub(super) struct RoundReader<'a> {
    job: &'a dyn RunningJob,
    /// The shown path of the state folder, if the round sends a training's save. Such a round cannot be put off.
    save: Option<&'a [u8]>,
    /// The closed files whose contents are known, by their stamps.
    index: HashMap<u64, FileEntry>,
    last_open: HashMap<Vec<u8>, OpenFileNote>,
    last_volatile: HashSet<Vec<u8>>,
    since_last: Duration,
    is_overdue: bool,
    note: RoundNote,
    begun: Instant,
    /// The sizes that the open files had before the pause.
    earlier_sizes: HashMap<Vec<u8>, u64>,
    earlier_blocks: HashMap<Vec<u8>, Blocks>,
}

impl<'a> RoundReader<'a> {
    pub(super) fn new(job: &'a dyn RunningJob, save: Option<&'a [u8]>, index: FileList, last: RoundNote) -> Self {
        let now_ms = unix_ms();
        let incomplete_since_ms = if last.incomplete_since_ms == 0 { now_ms } else { last.incomplete_since_ms };
        Self {
            job,
            save,
            index: index.entries.into_iter().map(|entry| (entry.stamp, entry)).collect(),
            last_open: last.open_files.into_iter().map(|file| (file.path.clone(), file)).collect(),
            last_volatile: last.volatile.into_iter().collect(),
            since_last: Duration::from_millis(now_ms.saturating_sub(last.taken_ms)),
            is_overdue: now_ms.saturating_sub(incomplete_since_ms) >= INCOMPLETE_MAX_MS,
            note: RoundNote { taken_ms: now_ms, incomplete_since_ms, ..RoundNote::default() },
            begun: Instant::now(),
            earlier_sizes: HashMap::new(),
            earlier_blocks: HashMap::new(),
        }
    }

    /// Hashes the large files that the job keeps open, and gives it a moment to close those that it is saving.
    pub(super) fn prepare(&mut self, upload: &SnapshotUpload, written: &WrittenFiles) {
        let mut being_saved = Vec::new();
        for file in &upload.scan.files {
            let Some(access) = access_to(file, written) else { continue };
            let path = file.shown_path();
            self.earlier_sizes.insert(path.clone(), file.entry.size);
            let Ok(opened) = upload.open(file) else { continue };
            let is_kept_open = self.is_kept_open(file, &opened, access);
            if !is_kept_open {
                being_saved.push(file);
            }
            let is_large = (2 * PATCH_BLOCK_BYTES..=upload.quota).contains(&file.entry.size);
            if is_large && (is_kept_open || self.takes_unfinished()) && !self.last_volatile.contains(&path) {
                // A file that cannot be read now is read during the pause.
                Blocks::read(&opened, file.entry.size).map(|read| self.earlier_blocks.insert(path, read)).log_err();
            }
        }
        let deadline = Instant::now() + SAVE_WAIT;
        while !being_saved.is_empty() && Instant::now() < deadline {
            std::thread::sleep(SAVE_POLL_INTERVAL);
            let written = WrittenFiles::of(&self.job.processes());
            being_saved.retain(|file| access_to(file, &written).is_some());
        }
    }

    fn takes_unfinished(&self) -> bool {
        self.is_overdue || self.save.is_some()
    }

    fn is_kept_open(&self, file: &JobFile, opened: &File, access: WriteAccess) -> bool {
        let path = file.shown_path();
        let last = self.last_open.get(&path);
        let change = match last {
            None => Change::Opened,
            Some(last) if file.entry.size < last.size => Change::Opened,
            Some(last)
                if access == WriteAccess::WriteOnly
                    && !tail_before(opened, last.size).is_ok_and(|tail| tail == last.tail) =>
            {
                Change::Opened
            }
            Some(last) if file.entry.size == last.size => Change::SameSize,
            Some(last) if is_burst(file.entry.size - last.size, self.since_last) => Change::Burst,
            Some(_) => Change::Grown,
        };
        let has_log_name = is_log_name(list::split_path(&path).1);
        OpenFile { access, has_log_name, change, was_taken: last.is_some_and(|last| last.is_taken) }.is_kept_open()
    }

    /// Reads what cannot wait until the job runs again. `upload` has a scan that was made during the same pause.
    pub(super) fn capture(&mut self, upload: &mut SnapshotUpload, written: &WrittenFiles) {
        let mut files = Vec::new();
        for mut file in std::mem::take(&mut upload.scan.files) {
            if let Some(access) = access_to(&file, written) {
                // Writes through a mapping change no stamp, so the file must not enter the index.
                file.is_settled = false;
                file.is_open = true;
                if file.entry.size <= upload.quota && !self.capture_open(upload, &mut file, access).unwrap_or(false) {
                    upload.hold_back(&file);
                    continue;
                }
            } else if let Some(old) = self.index.get(&file.entry.stamp).filter(|old| is_unchanged(old, &file.entry)) {
                file.entry.content.clone_from(&old.content);
            }
            files.push(file);
        }
        self.copy_newest(upload, &mut files);
        upload.scan.files = files;
    }

    /// Returns false if the file has to be held back.
    fn capture_open(
        &mut self,
        upload: &mut SnapshotUpload,
        file: &mut JobFile,
        access: WriteAccess,
    ) -> io::Result<bool> {
        let opened = upload.open(file)?;
        let path = file.shown_path();
        let size = file.entry.size;
        let grown = size.saturating_sub(self.earlier_sizes.get(&path).copied().unwrap_or(0));
        let may_be_unfinished = self.takes_unfinished() && !is_burst(grown, self.begun.elapsed());
        let is_of_save = self.save.is_some_and(|save| list::as_path(&path).starts_with(list::as_path(save)));
        let is_taken = if is_of_save {
            is_log_name(list::split_path(&path).1)
        } else {
            may_be_unfinished || self.is_kept_open(file, &opened, access)
        };
        self.note.open_files.push(OpenFileNote { path, size, tail: tail_before(&opened, size)?, is_taken });
        if is_taken {
            self.copy(upload, file, &opened)?;
        }
        Ok(is_taken)
    }

    /// Copies the closed files that have changed last, because those are the first to change again.
    fn copy_newest(&self, upload: &mut SnapshotUpload, files: &mut [JobFile]) {
        let mut unread: Vec<&mut JobFile> = files.iter_mut().filter(|file| needs_name(file, upload.quota)).collect();
        unread.sort_by_key(|file| std::cmp::Reverse(file.entry.modified_ns));
        let mut bytes_left = COPIED_BYTES_MAX;
        for (position, file) in unread.into_iter().enumerate() {
            if position < COPIED_FILES_MAX && file.entry.size <= bytes_left {
                bytes_left -= file.entry.size;
            } else if !(self.is_overdue && self.last_volatile.contains(&file.shown_path())) {
                continue;
            }
            // A file that cannot be copied is tried again after the pause.
            upload.open(file).and_then(|opened| self.copy(upload, file, &opened)).log_err();
        }
    }

    fn copy(&self, upload: &mut SnapshotUpload, file: &mut JobFile, opened: &File) -> io::Result<()> {
        let path = file.shown_path();
        let earlier = self.earlier_blocks.get(&path);
        let take_room = |bytes| self.job.take_room(bytes);
        let blocks =
            Blocks::capture(opened, file.entry.size, earlier, upload.sent.get(&path), &mut upload.spool, &take_room)?;
        file.set_blocks(blocks);
        Ok(())
    }

    /// Names the remaining files, and holds back those that have changed before they were read.
    pub(super) fn read_rest(&mut self, upload: &mut SnapshotUpload, was_paused: bool) -> io::Result<()> {
        for mut file in std::mem::take(&mut upload.scan.files) {
            match read_after_pause(upload, &mut file, was_paused) {
                Ok(true) => {
                    self.keep_volatile(&file, &upload.sent);
                    upload.scan.files.push(file);
                }
                Err(error) if error.kind() == ErrorKind::TimedOut => return Err(error),
                // The job may have renamed the file, or have put something else in its place.
                Ok(false) | Err(_) => upload.hold_back_changed(&file),
            }
        }
        Ok(())
    }

    fn keep_volatile(&mut self, file: &JobFile, sent: &SentVersions) {
        if let Some(blocks) = &file.blocks
            && let Some(path) = self.last_volatile.take(&file.shown_path())
            && blocks.differs_inside(sent.get(&path))
        {
            self.note.volatile.push(path);
        }
    }

    /// Returns the note for the next round, once the files have been sent.
    pub(super) fn finish(mut self, upload: &SnapshotUpload) -> RoundNote {
        self.note.volatile.extend(upload.changed_before_read.iter().cloned());
        if upload.changing.is_empty() {
            self.note.incomplete_since_ms = 0;
        }
        self.note
    }
}

fn needs_name(file: &JobFile, quota: u64) -> bool {
    file.entry.kind() == Kind::File && file.entry.content.is_empty() && file.entry.size <= quota
}

/// Returns false if the file is no longer as it was during the pause.
fn read_after_pause(upload: &SnapshotUpload, file: &mut JobFile, was_paused: bool) -> io::Result<bool> {
    match &file.blocks {
        Some(blocks) if file.is_open && !was_paused => Ok(blocks.confirm_all(&upload.open(file)?)),
        Some(blocks) if blocks.has_assumed() => Ok(blocks.confirm_assumed(&upload.open(file)?)),
        None if needs_name(file, upload.quota) && !upload.is_for_packs(file) => {
            let opened = upload.open(file)?;
            file.set_blocks(Blocks::read(&opened, file.entry.size)?);
            let metadata = opened.metadata()?;
            Ok(stamp(&metadata) == file.entry.stamp && metadata.len() == file.entry.size)
        }
        _ => Ok(true),
    }
}

/// Returns the shown paths at which two scans differ. If there are none, the first shows the files of one instant.
pub(super) fn changed_paths(first: &[(Vec<u8>, FileEntry)], second: &[(Vec<u8>, FileEntry)]) -> Vec<Vec<u8>> {
    let mut before: HashMap<&[u8], &FileEntry> = first.iter().map(|(path, entry)| (path.as_slice(), entry)).collect();
    let mut changed = Vec::new();
    for (path, entry) in second {
        let is_same = before.remove(path.as_slice()).is_some_and(|old| old == entry || old.kind() == Kind::Folder);
        if !is_same {
            changed.push(path.clone());
        }
    }
    changed.extend(before.into_keys().map(<[u8]>::to_vec));
    changed
}
