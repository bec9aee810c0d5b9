//! Finds disk space for an image while it is unpacked.
//!
//! Nothing states how large an image is when unpacked. So its [`Budget`] is filled in small steps, each claimed from the
//! disk's account. When the next step does not fit, unused layers are removed before it is written, the least recently
//! used first.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use gpun_disk::{Claim, Expendable, Need, NoRoom, Stores};
use gpund_sys::budget::{Budget, Supply, free_files, percent_of};
use gpund_sys::tree::{self, DiskUsage};

use super::collect;

/// The most that is granted without another look at the disk.
const STEP: DiskUsage = DiskUsage { bytes: 16 << 20, files: 1024 };

/// Returns the budget of an image that may take `percent` of the room on the store's disk. Unused layers count as room.
///
/// `taken` is the space that earlier tries have filled for this image. It counts against the image's share, because
/// otherwise each try would get that share of what the last one has left, until the disk is full.
pub fn budget(store: &Path, percent: u32, taken: DiskUsage) -> io::Result<Budget> {
    let claim = Claim::new(store, "cache", Need::Start, Arc::new(NothingGivesWay));
    let disk_bytes = gpun_disk::account_of(store)?.size;
    let mut supply = ImageSupply { store: store.to_owned(), claim, disk_bytes, share: Share { percent, room: taken } };
    supply.share.add(supply.room()?, DiskUsage::default());
    Ok(Budget::supplied_by(supply))
}

/// [`ImageSupply`] removes layers by itself, because it does so before the disk is full, and counts what that frees.
#[derive(Debug)]
struct NothingGivesWay;

impl Stores for NothingGivesWay {
    fn remove(&self, _: Expendable, _: &Path) -> bool {
        false
    }

    fn measure(&self, folder: &Path) -> u64 {
        tree::bytes_below(folder)
    }
}

#[derive(Debug)]
struct Share {
    percent: u32,
    /// The room before the first try, with what has been freed since.
    room: DiskUsage,
}

impl Share {
    /// Returns how much of the room that there is `now` the image may still take.
    fn spare(&self, now: DiskUsage) -> DiskUsage {
        let others_percent = 100_u32.saturating_sub(self.percent);
        DiskUsage {
            bytes: now.bytes.saturating_sub(percent_of(self.room.bytes, others_percent)),
            files: now.files.saturating_sub(percent_of(self.room.files, others_percent)),
        }
    }

    fn add(&mut self, after: DiskUsage, before: DiskUsage) {
        self.room.bytes = self.room.bytes.saturating_add(after.bytes.saturating_sub(before.bytes));
        self.room.files = self.room.files.saturating_add(after.files.saturating_sub(before.files));
    }
}

#[derive(Debug)]
struct ImageSupply {
    store: PathBuf,
    claim: Claim,
    disk_bytes: u64,
    share: Share,
}

impl ImageSupply {
    fn room(&self) -> io::Result<DiskUsage> {
        Ok(DiskUsage { bytes: self.claim.room()?, files: free_files(&self.store)? })
    }
}

impl Supply for ImageSupply {
    fn grant(&mut self, wanted: DiskUsage, charged_bytes: u64) -> io::Result<Option<DiskUsage>> {
        // A stream may be endless without filling the disk. An image is charged twice at most: as a copy and unpacked.
        if charged_bytes / 2 > self.disk_bytes {
            return Ok(None);
        }
        loop {
            let room = self.room()?;
            let spare = self.share.spare(room);
            if spare.bytes >= wanted.bytes && spare.files >= wanted.files {
                let bytes = spare.bytes.min(STEP.bytes).max(wanted.bytes);
                let granted = DiskUsage { bytes, files: spare.files.min(STEP.files).max(wanted.files) };
                match self.claim.reserve(bytes) {
                    // Another writer has been faster.
                    Err(error) if NoRoom::of(&error).is_some() => continue,
                    reserved => return reserved.map(|()| Some(granted)),
                }
            }
            if !collect::free_least_needed(&self.store)? {
                return Ok(None);
            }
            self.share.add(self.room()?, room);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_leaves_the_share_of_others() {
        let rows = [(90, 1000, 1000, 900), (90, 1000, 400, 300), (50, 1000, 1000, 500), (100, 1000, 1000, 1000)];
        for (percent, room, now, spare) in rows.into_iter().chain([(100, 0, 0, 0), (0, 1000, 1000, 0)]) {
            let share = Share { percent, room: DiskUsage { bytes: room, files: 100 } };
            let found = share.spare(DiskUsage { bytes: now, files: 100 });
            assert_eq!(found, DiskUsage { bytes: spare, files: percent.into() }, "{percent} % of {room}");
        }
    }
}
