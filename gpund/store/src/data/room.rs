//! Finds room for new files in the cache before they are written: on the disk, and below the store's cap.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use gpun_depot::size;
use gpun_host::file::ignore_not_found;
use gpun_host::log::Discard as _;
use gpund_launch::error::Shortage;
use gpund_sys::budget::Budget;
use gpund_sys::tree::DiskUsage;

use super::{Cache, cache_folder};
use crate::image::{collect, room};

/// Files are assumed to take whole blocks of this size.
pub(super) const BLOCK_BYTES: u64 = 4096;

/// The most that is reserved below the cap before a file needs it.
pub(super) const STEP_BYTES: u64 = 16 << 20;

/// The purpose of the files decides how strict the limits are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The files stay while their job runs. They are refused if the data in use would exceed the cap.
    DataFolder,
    /// The files are copied at once, and can be removed afterwards. So they may exceed the cap for that time.
    Copying,
}

/// The room of one fetch.
pub(super) struct Room<'a> {
    cache: &'a Cache,
    purpose: Purpose,
    disk: Budget,
    /// The bytes that are counted in the store's size already, and have not been taken.
    reserved_bytes: u64,
    /// The bytes that the fetch is known to need yet.
    expected_bytes: u64,
    /// The store exceeds its cap, although all that is not in use was removed.
    pub is_over_cap: bool,
}

/// Returns the space that a file of this size takes.
pub(super) fn in_blocks(bytes: u64) -> u64 {
    bytes.div_ceil(BLOCK_BYTES).saturating_mul(BLOCK_BYTES)
}

impl<'a> Room<'a> {
    /// `present_bytes` is the part of the files that the cache has. It counts against a data folder's share of the
    /// disk, as an image's earlier tries do.
    pub(super) fn new(cache: &'a Cache, purpose: Purpose, present_bytes: u64, expected_bytes: u64) -> io::Result<Self> {
        let percent = match purpose {
            Purpose::DataFolder => cache.percent,
            Purpose::Copying => 100,
        };
        let disk = room::budget(&cache.store, percent, DiskUsage { bytes: present_bytes, files: 0 })?;
        Ok(Self { cache, purpose, disk, reserved_bytes: 0, expected_bytes, is_over_cap: false })
    }

    /// Takes the room for one file or folder of this size. Fails with a [`Shortage`] at the cap, and as a full disk
    /// does at the end of the disk's share.
    pub(super) fn take(&mut self, bytes: u64) -> io::Result<()> {
        self.take_below_cap(bytes)?;
        self.take_on_disk(bytes)
    }

    /// Does the first half of [`Self::take`]. Another fetch that measures the store does not see room that is taken and
    /// not written yet, so a large file takes it in steps.
    pub(crate) fn take_below_cap(&mut self, bytes: u64) -> io::Result<()> {
        let on_disk = in_blocks(bytes);
        if let Some(cap) = self.cache.cap {
            if self.reserved_bytes < on_disk {
                self.reserve(on_disk, cap)?;
            }
            self.reserved_bytes -= on_disk;
        }
        self.forgo(bytes);
        Ok(())
    }

    /// Does the second half of [`Self::take`].
    pub(crate) fn take_on_disk(&mut self, bytes: u64) -> io::Result<()> {
        self.disk.entry()?;
        self.disk.bytes(bytes)
    }

    /// Notes that an expected file of this size needs no more room.
    pub(crate) fn forgo(&mut self, bytes: u64) {
        self.expected_bytes = self.expected_bytes.saturating_sub(in_blocks(bytes));
    }

    /// Reserves at least `bytes`. If the store may have no room for all that is expected, unused things are removed.
    fn reserve(&mut self, bytes: u64, cap: u64) -> io::Result<()> {
        let store = &self.cache.store;
        let needed = self.expected_bytes.max(bytes);
        let _lock = collect::lock_store(store)?;
        let mut used = recorded_used_bytes(store).unwrap_or(u64::MAX);
        if used.saturating_add(needed) > cap {
            // Nothing is removed for files that would not fit into an empty store.
            let usage = collect::remove_until(store, cap.checked_sub(needed).unwrap_or(u64::MAX))?;
            // Images are not counted here, because those of running jobs may exceed the cap by themselves.
            if self.purpose == Purpose::DataFolder && usage.data_bytes.saturating_add(needed) > cap {
                return Err(lack_of_room(needed, usage.data_bytes, cap).into());
            }
            used = usage.total_bytes();
            self.is_over_cap = used.saturating_add(needed) > cap;
        }
        let granted = if self.is_over_cap { needed.max(STEP_BYTES) } else { STEP_BYTES.min(cap - used).max(bytes) };
        record_used_bytes(store, used.saturating_add(granted));
        self.reserved_bytes = self.reserved_bytes.saturating_add(granted);
        Ok(())
    }
}

fn lack_of_room(needed: u64, in_use: u64, cap: u64) -> Shortage {
    let limit = format!("the node's cache may hold {} (the owner's `disk`, or image_cache_percent)", size(cap));
    if needed > cap {
        return Shortage(format!("it needs {} on the disk, and {limit}", size(needed)));
    }
    Shortage(format!("it needs {} more, but {limit}, and jobs are using {} of that", size(needed), size(in_use)))
}

fn used_file(store: &Path) -> PathBuf {
    cache_folder(store).join("used")
}

fn recorded_used_bytes(store: &Path) -> Option<u64> {
    // The line's end shows that the number is whole.
    fs::read_to_string(used_file(store)).ok()?.strip_suffix('\n')?.parse().ok()
}

/// Notes the most that the store takes. The caller holds [`collect::lock_store`].
pub(crate) fn record_used_bytes(store: &Path, bytes: u64) {
    // Without the file, the next fetch measures the store.
    ignore_not_found(fs::write(used_file(store), format!("{bytes}\n"))).log_err();
}
