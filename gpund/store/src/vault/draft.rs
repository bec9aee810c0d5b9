//! Drafts: the files of a dump, which the job's next node fills in its spool while the chunks arrive.
//!
//! The source tells where each chunk of its dump belongs, and with that the chunk's key. The launch then moves the
//! drafts among the images, so little is left to do when the last chunk has crossed the link.
//!
//! A draft is not trusted. It may be of an earlier try, have been through a power cut, or follow false places. The launch
//! hashes each part of it against the checkpoint's list, and fetches those that differ.

use std::ffi::OsStr;
use std::fs::{self, File, TryLockError};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use gpun_host::log::Discard as _;
use nix::fcntl::{FallocateFlags, PosixFadviseAdvice, fallocate, posix_fadvise};
use nix::unistd::{Whence, lseek};

use super::secret::SecretName;
use super::tree::Entry;

/// How long a launch waits for a write to a draft. The daemon that has begun it may be stopped.
const WRITER_WAIT: Duration = Duration::from_secs(2);
const WRITER_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The size of the largest page of any processor.
const TRIAL_BYTES: usize = 64 << 10;

/// A file among a dump's images. It is a hash of the file's name, so that the source chooses no path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ImageId(pub(super) u64);

impl ImageId {
    pub fn of(file_name: impl AsRef<OsStr>) -> Self {
        let hash = blake3::hash(file_name.as_ref().as_encoded_bytes());
        Self(u64::from_le_bytes(std::array::from_fn(|index| hash.as_bytes()[index])))
    }
}

/// A chunk of a dump, and where it belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkPlace {
    pub(super) secret: SecretName,
    pub(super) image: ImageId,
    pub(super) offset: u64,
}

impl ChunkPlace {
    /// The size in a journal and on the wire.
    pub(crate) const BYTES: usize = gpun_proto::vault::PLACE_BYTES;

    pub(super) fn to_bytes(self) -> Vec<u8> {
        [self.secret.as_bytes().as_slice(), &self.image.0.to_le_bytes(), &self.offset.to_le_bytes()].concat()
    }

    /// Parses consecutive places, and ignores an incomplete last one.
    pub fn parse_all(bytes: &[u8]) -> Vec<Self> {
        bytes.chunks(Self::BYTES).filter_map(Self::parse).collect()
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let (secret, rest) = bytes.split_first_chunk()?;
        let (image, offset) = rest.split_first_chunk()?;
        Some(Self {
            secret: SecretName::from_bytes(*secret),
            image: ImageId(u64::from_le_bytes(*image)),
            offset: u64::from_le_bytes(offset.try_into().ok()?),
        })
    }
}

/// The draft of one file. It need not exist.
#[derive(Clone, Debug)]
pub(super) struct Draft(pub(super) PathBuf);

impl Draft {
    /// Writes a chunk. With `starts_writeback`, the kernel begins to write it to the disk.
    pub(super) fn write(&self, offset: u64, contents: &[u8], starts_writeback: bool) -> io::Result<()> {
        let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(&self.0)?;
        file.lock()?;
        // A launch may have taken the file since it was opened, and nothing may change what that has verified.
        let inode = file.metadata()?.ino();
        if !fs::metadata(&self.0).is_ok_and(|named| named.ino() == inode) {
            return Ok(());
        }
        file.write_all_at(contents, offset)?;
        if starts_writeback {
            let advice = PosixFadviseAdvice::POSIX_FADV_DONTNEED;
            posix_fadvise(&file, offset as i64, contents.len() as i64, advice).log_err();
        }
        // A child that the daemon is starting has a copy of the descriptor, and would keep the lock.
        file.unlock()
    }

    /// Puts the draft in the place of `created`, the empty file of `entry`. A draft with less than half of the chunks
    /// stays, because the rest is unpacked faster into memory. After an error it stays too, and `created` may be gone.
    pub(super) fn take_for(&mut self, entry: &Entry, created: &Path) -> io::Result<()> {
        let model = fs::symlink_metadata(created)?;
        let file = File::options().write(true).open(&self.0)?;
        let chunks = entry.chunk_names().iter().zip(entry.kind.chunk_places());
        let (zeros, stored): (Vec<_>, Vec<_>) = chunks.partition(|(name, _)| name.is_empty());
        let present = stored.iter().filter(|(_, (offset, _))| has_data_at(&file, *offset)).count();
        if model.nlink() != 1 || present * 2 < stored.len() {
            return Ok(());
        }
        wait_for_writer(&file)?;
        file.set_len(model.len())?;
        // Nothing else would verify these parts.
        for (_, (offset, length)) in zeros {
            punch_hole(&file, offset, length)?;
        }
        fchown(&file, Some(model.uid()), Some(model.gid()))?;
        file.set_permissions(model.permissions())?;
        // ext4 writes a file to the disk when it replaces another.
        fs::remove_file(created)?;
        fs::rename(&self.0, created)?;
        self.0 = created.to_owned();
        Ok(())
    }

    pub(super) fn has_data_at(&self, offset: u64) -> bool {
        File::open(&self.0).is_ok_and(|file| has_data_at(&file, offset))
    }

    /// Returns a part of the draft, unverified, or `None` if nothing has been written there.
    pub(super) fn read(&self, offset: u64, length: usize) -> Option<Vec<u8>> {
        let file = File::open(&self.0).ok().filter(|file| has_data_at(file, offset))?;
        // The search for data has moved the file's position to the offset.
        let mut contents = Vec::with_capacity(length);
        (file.take(length as u64).read_to_end(&mut contents).ok()? == length).then_some(contents)
    }
}

fn has_data_at(file: &File, offset: u64) -> bool {
    lseek(file, offset as i64, Whence::SeekData) == Ok(offset as i64)
}

fn punch_hole(file: &File, offset: u64, length: usize) -> io::Result<()> {
    let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    Ok(fallocate(file, flags, offset as i64, length as i64)?)
}

/// Locks a draft until `file` is closed.
fn wait_for_writer(file: &File) -> io::Result<()> {
    let began = Instant::now();
    loop {
        match file.try_lock() {
            Err(TryLockError::WouldBlock) if began.elapsed() < WRITER_WAIT => std::thread::sleep(WRITER_POLL_INTERVAL),
            locked => return Ok(locked?),
        }
    }
}

/// Returns whether the file system of `folder` drops unwritten pages when it punches a hole, as CRIU has it do during a
/// restore. Others write them first, and the job would wait for that.
pub(super) fn drops_unwritten_pages(folder: &Path) -> io::Result<bool> {
    let cancelled_writes = || -> io::Result<Option<String>> {
        let counters = fs::read_to_string("/proc/thread-self/io")?;
        Ok(counters.lines().find(|line| line.starts_with("cancelled_write_bytes")).map(str::to_owned))
    };
    let path = folder.join("hole.trial");
    let trial = File::create(&path)?;
    fs::remove_file(path)?;
    trial.write_all_at(&vec![1; TRIAL_BYTES], 0)?;
    let before = cancelled_writes()?;
    punch_hole(&trial, 0, TRIAL_BYTES)?;
    Ok(cancelled_writes()? != before)
}
