//! Reads and hashes a data folder's files in batches. It runs on a thread of its own, so that the depot writes one
//! batch while the next is read.

use std::{
    fs::File,
    io::{self, ErrorKind, Read, Seek},
    path::PathBuf,
    sync::{
        atomic::{AtomicBool, AtomicU64, Ordering},
        mpsc::SyncSender,
    },
};

use gpun_core::Digest;
use gpun_proto::pb::FileEntry;

use super::{DataScan, LARGE_FILE_BYTES, listing::unreadable};
use crate::{
    client::BUFFER,
    folder::{OpenFolder, ScannedEntry, unix_time_s},
    list,
};

/// A batch is complete at either of these bounds. It costs two round trips, and three batches are in memory at once.
const BATCH_FILES: usize = 2000;
const BATCH_BYTES: u64 = 8 << 20;

/// A file to be read, by its position in the scan.
#[derive(Clone, Copy)]
pub(super) struct WantedFile {
    pub(super) index: usize,
    pub(super) name: Option<Digest>,
}

/// The source of the name of a file's contents, which decides whether a later upload may rely on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NameOrigin {
    /// The depot's record of an earlier reading.
    Record,
    /// The file was read, and its next change will change its stamp.
    SettledFile,
    /// The file was read so soon after a change that another may keep its stamp.
    FreshFile,
}

#[derive(Debug)]
pub(super) struct HashedFile {
    pub(super) index: usize,
    pub(super) name: Digest,
    pub(super) origin: NameOrigin,
    /// `None` for a large file, which is read again if it must be sent.
    pub(super) bytes: Option<Vec<u8>>,
}

pub(super) type Batch = io::Result<Vec<HashedFile>>;

/// Returns how many of the files with these sizes it takes to reach `bytes`, or else the number of all.
pub(super) fn batch_length(sizes: impl Iterator<Item = u64>, bytes: u64) -> usize {
    let mut sum = 0_u64;
    let mut length = 0;
    for size in sizes {
        length += 1;
        sum = sum.saturating_add(size);
        if sum >= bytes {
            break;
        }
    }
    length
}

/// The files of a scan on disk, shared by the thread that reads and the one that sends.
pub(super) struct FolderReader<'a> {
    scan: &'a DataScan,
    top: OpenFolder,
    pub(super) read_bytes: AtomicU64,
    pub(super) read_files: AtomicU64,
    /// Set when the sending has ended, so that a large file is not hashed to its end in vain.
    pub(super) is_abandoned: AtomicBool,
}

impl<'a> FolderReader<'a> {
    pub(super) fn new(scan: &'a DataScan) -> io::Result<Self> {
        Ok(Self {
            scan,
            top: OpenFolder::open(&scan.root)?,
            read_bytes: AtomicU64::new(0),
            read_files: AtomicU64::new(0),
            is_abandoned: AtomicBool::new(false),
        })
    }

    /// Hashes the files, up to the first error or until nobody takes the batches.
    pub(super) fn run(&self, wanted: &[WantedFile], batches: &SyncSender<Batch>) {
        let mut rest = wanted;
        while !rest.is_empty() {
            let sizes = rest.iter().take(BATCH_FILES).map(|file| self.scan.list.entries[file.index].size);
            let (files, later) = rest.split_at(batch_length(sizes, BATCH_BYTES));
            rest = later;
            let batch: Batch = files.iter().map(|file| self.hash(*file)).collect();
            let has_failed = batch.is_err();
            if batches.send(batch).is_err() || has_failed {
                return;
            }
        }
    }

    fn hash(&self, wanted: WantedFile) -> io::Result<HashedFile> {
        let entry = &self.scan.list.entries[wanted.index];
        self.read_files.fetch_add(1, Ordering::Relaxed);
        if entry.size >= LARGE_FILE_BYTES
            && let Some(name) = wanted.name
        {
            self.read_bytes.fetch_add(entry.size, Ordering::Relaxed);
            return Ok(HashedFile { index: wanted.index, name, origin: NameOrigin::Record, bytes: None });
        }
        let begun_s = unix_time_s();
        let mut file = self.open(entry)?;
        let read = self.read(&mut file, entry.size, &self.read_bytes);
        // A file that has become shorter fails both, and this error says more.
        let after = self.check_unchanged(&file, entry)?;
        let (name, bytes) = read.map_err(|error| unreadable(&self.location(entry), &error))?;
        let origin = if wanted.name == Some(name) {
            NameOrigin::Record
        } else if after.is_settled(begun_s) && after.entry.stamp == entry.stamp {
            NameOrigin::SettledFile
        } else {
            self.confirm(&mut file, entry, name)?;
            NameOrigin::FreshFile
        };
        Ok(HashedFile { index: wanted.index, name, origin, bytes })
    }

    /// Reads a file again, and fails unless it still has the contents with this name. A write during the first reading
    /// may have kept the file's size and time, and would have left a mix of two versions.
    fn confirm(&self, file: &mut File, entry: &FileEntry, name: Digest) -> io::Result<()> {
        file.rewind()?;
        match self.read(file, entry.size, &AtomicU64::new(0)) {
            Ok((again, _)) if again == name => Ok(()),
            _ => Err(self.changed(entry)),
        }
    }

    /// Returns the name of a file's first `size` bytes, and those bytes unless they are many.
    fn read(&self, file: &mut File, size: u64, read_bytes: &AtomicU64) -> io::Result<(Digest, Option<Vec<u8>>)> {
        let is_large = size >= LARGE_FILE_BYTES;
        let buffer_bytes = if is_large { BUFFER as u64 } else { size };
        let mut buffer = vec![0; buffer_bytes as usize];
        let mut hasher = blake3::Hasher::new();
        let mut left = size;
        while left > 0 {
            if self.is_abandoned.load(Ordering::Relaxed) {
                return Err(ErrorKind::BrokenPipe.into());
            }
            let length = left.min(buffer_bytes);
            let piece = &mut buffer[..length as usize];
            file.read_exact(piece)?;
            hasher.update(piece);
            read_bytes.fetch_add(length, Ordering::Relaxed);
            left -= length;
        }
        Ok((Digest(hasher.finalize().into()), if is_large { None } else { Some(buffer) }))
    }

    pub(super) fn open(&self, entry: &FileEntry) -> io::Result<File> {
        self.top.open_file(&entry.path).map_err(|error| match error.kind() {
            ErrorKind::NotFound => self.changed(entry),
            _ => unreadable(&self.location(entry), &error),
        })
    }

    /// Describes an open file as it is now, or fails if it was written since the scan. The stamp is not compared,
    /// because it also changes when a package manager links the file into another environment.
    pub(super) fn check_unchanged(&self, file: &File, entry: &FileEntry) -> io::Result<ScannedEntry> {
        match ScannedEntry::new(Vec::new(), list::path(entry), &file.metadata()?)? {
            Some(now) if now.entry.size == entry.size && now.entry.modified_ns == entry.modified_ns => Ok(now),
            _ => Err(self.changed(entry)),
        }
    }

    fn changed(&self, entry: &FileEntry) -> io::Error {
        let problem = format!(
            "{} changed while its folder was being sent: submit again when nothing writes to it; the upload then \
             continues",
            self.location(entry).display()
        );
        io::Error::new(ErrorKind::ResourceBusy, problem)
    }

    fn location(&self, entry: &FileEntry) -> PathBuf {
        self.scan.root.join(list::path(entry))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::{data::scan, walk::tests::folder};

    #[test]
    fn a_write_that_keeps_size_and_time_is_found_by_a_second_reading() {
        let temp = folder("a=old");
        let scanned = scan(temp.path(), None).unwrap();
        let entry = &scanned.list.entries[0];
        let reader = FolderReader::new(&scanned).unwrap();
        let first = reader.hash(WantedFile { index: 0, name: None }).unwrap();

        fs::write(temp.path().join("a"), "new").unwrap();
        let mut file = reader.open(entry).unwrap();
        file.set_modified(list::modified(entry)).unwrap();
        assert_eq!(reader.confirm(&mut file, entry, first.name).unwrap_err().kind(), ErrorKind::ResourceBusy);
        let second = reader.hash(WantedFile { index: 0, name: Some(first.name) }).unwrap();
        assert_eq!(second.bytes.unwrap(), b"new");
        assert_ne!(second.name, first.name);
    }

    #[test]
    fn a_file_that_is_not_as_it_was_scanned_is_named() {
        let temp = folder("a=same b=long c=short d=gone e=pipe");
        let scanned = scan(temp.path(), None).unwrap();
        fs::write(temp.path().join("b"), "longer").unwrap();
        fs::write(temp.path().join("c"), "").unwrap();
        for name in ["d", "e"] {
            fs::remove_file(temp.path().join(name)).unwrap();
        }
        nix::unistd::mkfifo(&temp.path().join("e"), nix::sys::stat::Mode::S_IRWXU).unwrap();

        let reader = FolderReader::new(&scanned).unwrap();
        let hash = |index| reader.hash(WantedFile { index, name: None });
        assert_eq!(hash(0).unwrap().name.0, *blake3::hash(b"same").as_bytes());
        for (index, words) in [(1, "/b changed"), (2, "/c changed"), (3, "/d changed"), (4, "/e: it is not a regular")]
        {
            let problem = hash(index).unwrap_err().to_string();
            assert!(problem.contains(words), "{problem}");
        }
    }
}
