//! Reserves disk space for dumps. A dump begins only if it leaves free what the node keeps for its owner and for
//! running jobs.
//!
//! A drain dumps all jobs at once, so each dumper writes the size that it expects into `dump.room` in its job's folder.
//! The file counts for as long as the dumper holds its lock, so a dumper that is killed leaves no reservation behind.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, Stdio};

use super::{PRIVATE_FOLDERS, fallback};
use crate::container::scratch_folder;
use crate::launch::folder::JobDir;
use crate::sys::tree::{self, DiskUsage};

pub(crate) use crate::sys::budget::kept_free;

const RESERVATION_FILE: &str = "dump.room";

/// A dump does not fit on the node's disk.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "its dump needs about {} MiB, but the node's disk only has room for {} MiB",
    needed.div_ceil(1 << 20),
    room >> 20
)]
struct NoRoom {
    needed: u64,
    room: u64,
}

/// The node's disk as one dump finds it, in bytes.
#[derive(Clone, Copy, Debug)]
struct DumpSpace {
    size: u64,
    free: u64,
    /// The size of the job's earlier dump, which is removed first.
    replaced: u64,
    /// The space that other dumps have reserved and not written yet.
    promised: u64,
}

impl DumpSpace {
    fn admit(self, needed: u64) -> Result<(), NoRoom> {
        let taken = kept_free(self.size).saturating_add(self.promised);
        let room = self.free.saturating_add(self.replaced).saturating_sub(taken);
        if needed <= room { Ok(()) } else { Err(NoRoom { needed, room }) }
    }
}

/// A dumper's claim on the disk, which ends when this is dropped.
pub(super) struct Reservation<'a> {
    dir: &'a JobDir,
    file: File,
}

impl<'a> Reservation<'a> {
    /// Opens a claim of no bytes.
    pub(super) fn open(dir: &'a JobDir) -> io::Result<Self> {
        // The file is created anew, because a dumper that was killed may be stuck in the kernel and still hold its
        // lock.
        let path = dir.path().join(RESERVATION_FILE);
        crate::sys::ignore_not_found(fs::remove_file(&path))?;
        let file = File::create_new(path)?;
        file.lock()?;
        Ok(Self { dir, file })
    }

    /// Claims room for a dump of this size, in place of the earlier claim. Fails with `StorageFull` if it does not fit.
    pub(super) fn reserve(&self, bytes: u64) -> io::Result<()> {
        let jobs = self.dir.path().parent().unwrap_or(self.dir.path());
        // Dumpers decide one after the other.
        let jobs_lock = File::open(jobs)?;
        jobs_lock.lock()?;
        let mut promised: u64 = 0;
        for entry in fs::read_dir(jobs)? {
            let other = JobDir::new(entry?.path());
            if other != *self.dir
                && let Some(reserved) = reserved_bytes(&other)
            {
                promised = promised.saturating_add(reserved.saturating_sub(bytes_below(&other.checkpoint())));
            }
        }
        let disk = nix::sys::statvfs::statvfs(jobs)?;
        let space = DumpSpace {
            size: disk.blocks().saturating_mul(disk.fragment_size()),
            free: disk.blocks_available().saturating_mul(disk.fragment_size()),
            replaced: bytes_below(&self.dir.checkpoint()),
            promised,
        };
        space.admit(bytes).map_err(|no_room| io::Error::new(io::ErrorKind::StorageFull, no_room))?;
        self.file.write_all_at(&bytes.to_le_bytes(), 0)
    }
}

/// Returns the bytes that a job's dumper has reserved, or `None` if there is no dumper or it has reserved nothing yet.
fn reserved_bytes(dir: &JobDir) -> Option<u64> {
    let file = File::open(dir.path().join(RESERVATION_FILE)).ok()?;
    // A living dumper holds the exclusive lock, so a file that can be locked is a leftover.
    if file.try_lock_shared().is_ok() {
        return None;
    }
    let mut bytes = [0; 8];
    file.read_exact_at(&mut bytes, 0).ok()?;
    Some(u64::from_le_bytes(bytes))
}

/// Returns whether another job of the node is being dumped.
pub(super) fn has_other_dumps(dir: &JobDir) -> bool {
    let Some(Ok(entries)) = dir.path().parent().map(fs::read_dir) else { return false };
    let mut jobs = entries.flatten().map(|entry| JobDir::new(entry.path()));
    jobs.any(|job| job != *dir && reserved_bytes(&job).is_some())
}

/// Returns the bytes that a dump in progress, and one that is set aside, take on the disk.
///
/// They will be free again soon, so the node ends no job to regain them.
pub(crate) fn dump_bytes_on_disk(dir: &JobDir) -> u64 {
    let in_progress = if reserved_bytes(dir).is_some() { bytes_below(&dir.checkpoint()) } else { 0 };
    in_progress.saturating_add(bytes_below(&fallback::folder(dir)))
}

/// Returns the size of the files that a checkpoint of the job holds besides its memory.
pub(crate) fn private_bytes(dir: &JobDir) -> u64 {
    bytes_of_folders(dir, &PRIVATE_FOLDERS)
}

fn bytes_of_folders(dir: &JobDir, folders: &[&str]) -> u64 {
    folders.iter().map(|name| bytes_below(&dir.path().join(name))).fold(0, u64::saturating_add)
}

/// Returns the bytes that a copy of these folders of a job would take on the disk.
pub(super) fn copy_bytes(dir: &JobDir, folders: &[&str]) -> u64 {
    let bytes = bytes_of_folders(dir, folders);
    // The scratch folder is usually on another disk, with which the copy shares nothing.
    if shares_blocks(dir) { bytes_below(&dir.path().join(scratch_folder::FOLDER)) } else { bytes }
}

/// Returns whether the file system copies a file without taking room, as Btrfs and XFS do.
fn shares_blocks(dir: &JobDir) -> bool {
    let trial = dir.path().join("reflink.trial");
    let copied =
        Command::new("cp").arg("--reflink=always").arg(dir.launch()).arg(&trial).stderr(Stdio::null()).status();
    let _ = fs::remove_file(trial);
    copied.is_ok_and(|status| status.success())
}

/// Returns the size of a tree. A folder that is missing or cannot be measured counts as empty.
pub(super) fn bytes_below(folder: &Path) -> u64 {
    let no_limit = DiskUsage { bytes: u64::MAX, files: u64::MAX };
    tree::measure(folder, no_limit).ok().flatten().map_or(0, |amount| amount.bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn a_dump_leaves_the_reserve_and_the_room_of_other_dumps() {
        // In GiB: the disk's size, what is free, replaced and promised; the largest dump that fits.
        let rows =
            [(100, 50, 0, 0, 48), (20, 10, 0, 0, 9), (100, 5, 30, 0, 33), (100, 50, 0, 40, 8), (100, 1, 0, 0, 0)];
        for (size, free, replaced, promised, room) in rows {
            let space =
                DumpSpace { size: size * GIB, free: free * GIB, replaced: replaced * GIB, promised: promised * GIB };
            let room = room * GIB;
            assert_eq!(space.admit(room), Ok(()), "{space:?}");
            assert_eq!(space.admit(room + 1), Err(NoRoom { needed: room + 1, room }), "{space:?}");
        }
    }

    #[test]
    fn a_reservation_lasts_as_long_as_its_dumper() {
        let jobs = tempfile::tempdir().unwrap();
        let dir = JobDir::new(jobs.path().join("7.1"));
        fs::create_dir_all(dir.images()).unwrap();
        fs::write(dir.images().join("pages"), [1; 8192]).unwrap();
        let reservation = Reservation::open(&dir).unwrap();
        assert_eq!(reservation.reserve(u64::MAX).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!((reserved_bytes(&dir), dump_bytes_on_disk(&dir)), (None, 0));
        reservation.reserve(9000).unwrap();
        assert_eq!(reserved_bytes(&dir), Some(9000));
        assert!(has_other_dumps(&JobDir::new(jobs.path().join("8.1"))) && !has_other_dumps(&dir));
        assert!(dump_bytes_on_disk(&dir) >= 8192);
        drop(reservation);
        assert_eq!((reserved_bytes(&dir), dump_bytes_on_disk(&dir)), (None, 0));
    }
}
