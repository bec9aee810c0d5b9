//! Disk space that is held in reserve for the store: an allocated file without content, which is shortened when the
//! disk is full.

use std::fs::{File, OpenOptions};
use std::io;
use std::path::Path;

use nix::fcntl::{FallocateFlags, fallocate};
use parking_lot::Mutex;

/// The name of the file in the store's folder.
const FILE_NAME: &str = "reserve";

#[derive(Debug)]
pub(crate) struct Reserve {
    /// `None` if the file could not be opened. Nothing is then held.
    file: Option<File>,
    /// The length of the file when the reserve is full, in bytes.
    size: u64,
    /// The current length of the file, in bytes.
    held: Mutex<u64>,
}

impl Reserve {
    /// Opens the reserve that an earlier process has left in `dir`, or an empty one, and limits it to `size` bytes.
    pub(crate) fn open(dir: &Path, size: u64) -> Self {
        let file = OpenOptions::new().create(true).truncate(false).write(true).open(dir.join(FILE_NAME));
        let file =
            file.inspect_err(|error| tracing::warn!(%error, "cannot open the disk reserve; running without one")).ok();
        let held = file.as_ref().and_then(|file| file.metadata().ok()).map_or(0, |meta| meta.len());
        let reserve = Self { file, size, held: Mutex::new(held) };
        reserve.release(held.saturating_sub(size));
        reserve
    }

    /// Returns the bytes that can still be released.
    pub(crate) fn held(&self) -> u64 {
        *self.held.lock()
    }

    /// Releases `bytes` of disk space, or as many as are left.
    pub(crate) fn release(&self, bytes: u64) {
        let mut held = self.held.lock();
        let left = held.saturating_sub(bytes);
        if left < *held
            && let Some(file) = &self.file
            && let Err(error) = file.set_len(left)
        {
            tracing::warn!(%error, "cannot release space from the disk reserve");
            return;
        }
        *held = left;
    }

    /// Grows the reserve towards its full size, by at most `spare` bytes.
    ///
    /// A file system without `fallocate` gets no reserve: writing that many zeros would cost more than it helps.
    pub(crate) fn refill(&self, spare: u64) {
        let mut held = self.held.lock();
        let more = self.size.saturating_sub(*held).min(spare);
        let Some(file) = &self.file else { return };
        if more == 0 {
            return;
        }
        if allocate(file, *held, more).is_ok() {
            *held += more;
        } else {
            // A partial allocation would take space that `held` does not count.
            #[expect(clippy::let_underscore_must_use, reason = "the next refill tries again")]
            let _ = file.set_len(*held);
        }
    }
}

fn allocate(file: &File, offset: u64, length: u64) -> io::Result<()> {
    let offset = i64::try_from(offset).map_err(io::Error::other)?;
    let length = i64::try_from(length).map_err(io::Error::other)?;
    Ok(fallocate(file, FallocateFlags::empty(), offset, length)?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn it_is_real_room_and_outlives_its_process() {
        let dir = tempfile::tempdir().unwrap();
        let blocks = || std::fs::metadata(dir.path().join(FILE_NAME)).unwrap().blocks() * 512;
        let reserve = Reserve::open(dir.path(), 1 << 20);
        reserve.refill(1 << 19);
        assert_eq!((reserve.held(), blocks()), (1 << 19, 1 << 19));
        reserve.refill(u64::MAX);
        assert_eq!((reserve.held(), blocks()), (1 << 20, 1 << 20));
        drop(reserve);
        let reserve = Reserve::open(dir.path(), 1 << 20);
        assert_eq!(reserve.held(), 1 << 20);
        reserve.release(1 << 18);
        assert_eq!((reserve.held(), blocks()), (3 << 18, 3 << 18));
        reserve.release(u64::MAX);
        assert_eq!((reserve.held(), blocks()), (0, 0));
        reserve.refill(u64::MAX);
        assert_eq!(Reserve::open(dir.path(), 1 << 12).held(), 1 << 12, "a smaller size holds at once");
    }
}
