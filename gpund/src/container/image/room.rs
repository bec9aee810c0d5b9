//! Finds disk space for an image while it is unpacked.
//!
//! Nothing states how large an image is when unpacked. So its [`Budget`] is filled in small steps, each after a look at
//! the disk, which also notices what others write meanwhile. When the next step does not fit, unused layers are removed
//! before it is written, the least recently used first.

use std::io;
use std::path::{Path, PathBuf};

use super::collect;
use super::layer_store::sync_file_system;
use crate::sys::budget::{Budget, FreeSpace, Supply, kept_free, percent_of};
use crate::sys::tree::DiskUsage;

/// The most that is granted without another look at the disk.
const STEP: DiskUsage = DiskUsage { bytes: 16 << 20, files: 1024 };

/// Returns the budget of an image that may take `percent` of the room on the store's disk. Unused layers count as room.
///
/// `taken` is the space that earlier tries have filled for this image. It counts against the image's share, because
/// otherwise each try would get that share of what the last one has left, until the disk is full.
pub(in crate::container) fn budget(store: &Path, percent: u32, taken: DiskUsage) -> io::Result<Budget> {
    let disk = FreeSpace::of(store)?;
    let room = DiskUsage {
        bytes: disk.free.bytes.saturating_add(taken.bytes),
        files: disk.free.files.saturating_add(taken.files),
    };
    Ok(Budget::supplied_by(DiskShare { store: store.to_owned(), percent, disk_bytes: disk.disk_bytes, room }))
}

#[derive(Debug)]
struct DiskShare {
    store: PathBuf,
    percent: u32,
    disk_bytes: u64,
    /// The space that was free before the first try, with what has been freed since.
    room: DiskUsage,
}

impl DiskShare {
    /// Returns how much of the space that is `free` now the image may still take.
    fn spare(&self, free: DiskUsage) -> DiskUsage {
        let others_percent = 100_u32.saturating_sub(self.percent);
        let reserve = kept_free(self.disk_bytes);
        let bytes_for_others = reserve + percent_of(self.room.bytes.saturating_sub(reserve), others_percent);
        DiskUsage {
            bytes: free.bytes.saturating_sub(bytes_for_others),
            files: free.files.saturating_sub(percent_of(self.room.files, others_percent)),
        }
    }

    /// Removes one layer, data folder or leftover that is not in use. Returns false if nothing can be removed.
    fn free_some(&mut self, before: DiskUsage) -> io::Result<bool> {
        if !collect::remove_least_needed(&self.store)? {
            return Ok(false);
        }
        // Some file systems count removed files as free only once that is on the disk.
        sync_file_system(&self.store)?;
        let after = FreeSpace::of(&self.store)?.free;
        self.room.bytes = self.room.bytes.saturating_add(after.bytes.saturating_sub(before.bytes));
        self.room.files = self.room.files.saturating_add(after.files.saturating_sub(before.files));
        Ok(true)
    }
}

impl Supply for DiskShare {
    fn grant(&mut self, wanted: DiskUsage, charged_bytes: u64) -> io::Result<Option<DiskUsage>> {
        // A stream may be endless without filling the disk. An image is charged twice at most: as a copy and unpacked.
        if charged_bytes / 2 > self.disk_bytes {
            return Ok(None);
        }
        loop {
            let free = FreeSpace::of(&self.store)?.free;
            let spare = self.spare(free);
            if spare.bytes >= wanted.bytes && spare.files >= wanted.files {
                return Ok(Some(DiskUsage {
                    bytes: spare.bytes.min(STEP.bytes).max(wanted.bytes),
                    files: spare.files.min(STEP.files).max(wanted.files),
                }));
            }
            if !self.free_some(free)? {
                return Ok(None);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_leaves_the_reserve_and_the_share_of_others() {
        // The disk has 2000 bytes, of which 100 are its reserve.
        let rows = [(90, 1100, 1100, 900), (90, 1100, 500, 300), (50, 1100, 1100, 500), (100, 1100, 1100, 1000)];
        for (percent, room, free, spare) in rows.into_iter().chain([(100, 80, 80, 0), (0, 1100, 1100, 0)]) {
            let room = DiskUsage { bytes: room, files: 100 };
            let share = DiskShare { store: PathBuf::new(), percent, disk_bytes: 2000, room };
            let found = share.spare(DiskUsage { bytes: free, files: 100 });
            assert_eq!(found, DiskUsage { bytes: spare, files: percent.into() }, "{percent} % of {room:?}");
        }
    }
}
