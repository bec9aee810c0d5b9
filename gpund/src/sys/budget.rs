//! How much an image may unpack to. What comes out of it is counted, not what it says of itself: some KB of an archive can
//! hold terabytes of zeros.

use std::cell::Cell;
use std::io::{self, Read};
use std::path::Path;

/// What a file or folder takes on the disk besides its content.
const ENTRY_BYTES: u64 = 4096;

/// What is left of an image's share of the disk.
#[derive(Debug)]
pub struct Budget {
    bytes: Cell<u64>,
    entries: Cell<u64>,
    /// Bytes and entries at the start, for the message.
    given: (u64, u64),
}

impl Budget {
    /// At most so many bytes and so many files and folders.
    pub fn new(bytes: u64, entries: u64) -> Self {
        Self { bytes: Cell::new(bytes), entries: Cell::new(entries), given: (bytes, entries) }
    }

    /// This share of what is free on the disk of `path`.
    pub fn share_of(path: &Path, percent: u32) -> io::Result<Self> {
        let disk = nix::sys::statvfs::statvfs(path)?;
        let share = |free: u64| u64::try_from(u128::from(free) * u128::from(percent) / 100).unwrap_or(u64::MAX);
        let bytes = share(disk.blocks_available().saturating_mul(disk.fragment_size()));
        // Some file systems make files as long as they have room, and say 0.
        let entries = if disk.files() == 0 { u64::MAX } else { share(disk.files_available()) };
        Ok(Self::new(bytes, entries))
    }

    /// Takes bytes off.
    ///
    /// # Errors
    /// So many are not left; nothing is from then on.
    pub fn bytes(&self, count: u64) -> io::Result<()> {
        self.take(&self.bytes, count)
    }

    /// Takes off one file or folder.
    ///
    /// # Errors
    /// None is left.
    pub fn entry(&self) -> io::Result<()> {
        self.take(&self.entries, 1)?;
        self.bytes(ENTRY_BYTES)
    }

    fn take(&self, of: &Cell<u64>, count: u64) -> io::Result<()> {
        match of.get().checked_sub(count) {
            Some(left) => of.set(left),
            None => self.bytes.set(0),
        }
        self.check()
    }

    /// # Errors
    /// It was exceeded.
    pub fn check(&self) -> io::Result<()> {
        if self.bytes.get() > 0 {
            return Ok(());
        }
        let (mib, entries) = (self.given.0 >> 20, self.given.1);
        let most = if entries == u64::MAX { String::new() } else { format!(" or {entries} files") };
        Err(io::Error::other(BadImage(format!(
            "it unpacks to more than the {mib} MiB{most} that an image may take of this node's disk: use a smaller image, or \
             have some of the disk freed"
        ))))
    }

    /// Counts what is read through it.
    pub fn reader<R>(&self, inner: R) -> Counted<'_, R> {
        Counted { inner, budget: self }
    }
}

/// A reader that ends with an error when its budget is spent.
#[derive(Debug)]
pub struct Counted<'a, R> {
    inner: R,
    budget: &'a Budget,
}

impl<R: Read> Read for Counted<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.budget.bytes(count as u64)?;
        Ok(count)
    }
}

/// An image that cannot be used.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("{0}")]
pub struct BadImage(pub String);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_ends_at_its_bytes_and_at_its_entries() {
        let read = |budget: &Budget, count| io::copy(&mut budget.reader(io::repeat(0).take(count)), &mut io::sink());
        let budget = Budget::new(10 * ENTRY_BYTES, u64::MAX);
        assert_eq!(read(&budget, 9 * ENTRY_BYTES - 1).unwrap(), 9 * ENTRY_BYTES - 1);
        budget.entry().unwrap();
        assert!(read(&budget, 2).is_err() && read(&budget, 1).is_err() && budget.check().is_err());
        let budget = Budget::new(u64::MAX, 2);
        budget.entry().and_then(|()| budget.entry()).unwrap();
        let error = budget.entry().unwrap_err().to_string();
        assert!(error.contains("2 files"), "{error}");
        assert!(budget.bytes(1).is_err(), "nothing is left");
    }
}
