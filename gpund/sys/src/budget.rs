//! Limits how much an image may unpack to.
//!
//! The unpacked bytes are counted, rather than the sizes that the image states, because a few KB of an archive can hold
//! terabytes of zeros.

use std::fmt::Debug;
use std::io::{self, Read};
use std::path::Path;

use parking_lot::Mutex;

use super::tree::DiskUsage;

/// The disk space that a file or folder is assumed to take besides its content.
const ENTRY_BYTES: u64 = 4096;

/// Returns how many more files users other than root can make on the disk that holds `path`.
pub fn free_files(path: &Path) -> io::Result<u64> {
    let disk = nix::sys::statvfs::statvfs(path)?;
    // File systems that make inodes as they need them report 0.
    Ok(if disk.files() == 0 { u64::MAX } else { disk.files_available() })
}

/// Fills a [`Budget`] whenever it runs out.
pub trait Supply: Debug + Send {
    /// Returns how much may be charged from now on, which is at least `wanted`, or `None` if there is no room.
    fn grant(&mut self, wanted: DiskUsage, charged_bytes: u64) -> io::Result<Option<DiskUsage>>;
}

/// The remainder of an image's share of the disk, for all threads that unpack it. Once it is exceeded, every further
/// charge fails.
#[derive(Debug)]
pub struct Budget(Mutex<Account>);

#[derive(Debug)]
struct Account {
    limit: Limit,
    left: DiskUsage,
    charged_bytes: u64,
    is_exceeded: bool,
}

#[derive(Debug)]
enum Limit {
    Fixed(DiskUsage),
    Supplied(Box<dyn Supply>),
}

impl Account {
    fn charge(&mut self, amount: DiskUsage) -> io::Result<()> {
        let wanted = DiskUsage { bytes: amount.bytes.saturating_add(1), ..amount };
        if !self.is_exceeded && (self.left.bytes < wanted.bytes || self.left.files < wanted.files) {
            let granted = match &mut self.limit {
                Limit::Fixed(_) => None,
                Limit::Supplied(supply) => supply.grant(wanted, self.charged_bytes)?,
            };
            self.is_exceeded = granted.is_none();
            self.left = granted.unwrap_or_default();
        }
        self.check()?;
        self.left.bytes -= amount.bytes;
        self.left.files -= amount.files;
        self.charged_bytes = self.charged_bytes.saturating_add(amount.bytes);
        Ok(())
    }

    fn check(&self) -> io::Result<()> {
        if !self.is_exceeded {
            return Ok(());
        }
        let Limit::Fixed(limit) = &self.limit else { return Err(io::ErrorKind::StorageFull.into()) };
        let mib = limit.bytes >> 20;
        let or_files = if limit.files == u64::MAX { String::new() } else { format!(" or {} files", limit.files) };
        Err(io::Error::other(BadImage(format!(
            "it unpacks to more than the {mib} MiB{or_files} that an image may use on this node's disk: use a smaller \
             image, or ask for disk space to be freed"
        ))))
    }
}

impl Budget {
    /// Returns a budget of `bytes` bytes and `entries` files and folders.
    pub fn new(bytes: u64, entries: u64) -> Self {
        let left = DiskUsage { bytes, files: entries };
        Self(Mutex::new(Account { limit: Limit::Fixed(left), left, charged_bytes: 0, is_exceeded: bytes == 0 }))
    }

    /// Returns a budget that lasts as long as the supply. It then fails as a full disk does.
    pub fn supplied_by(supply: impl Supply + 'static) -> Self {
        let limit = Limit::Supplied(Box::new(supply));
        Self(Mutex::new(Account { limit, left: DiskUsage::default(), charged_bytes: 0, is_exceeded: false }))
    }

    /// Charges `count` bytes. Fails if no byte is left afterwards.
    pub fn bytes(&self, count: u64) -> io::Result<()> {
        self.0.lock().charge(DiskUsage { bytes: count, files: 0 })
    }

    /// Charges one file or folder.
    pub fn entry(&self) -> io::Result<()> {
        self.0.lock().charge(DiskUsage { bytes: ENTRY_BYTES, files: 1 })
    }

    /// Fails if the budget is exceeded. A fixed budget has a [`BadImage`] inside the error.
    pub fn check(&self) -> io::Result<()> {
        self.0.lock().check()
    }

    pub fn charged_bytes(&self) -> u64 {
        self.0.lock().charged_bytes
    }

    /// Returns a reader that charges all bytes that it reads from `inner`.
    pub fn reader<R>(&self, inner: R) -> BudgetedReader<'_, R> {
        BudgetedReader { inner, budget: self }
    }
}

pub fn percent_of(amount: u64, percent: u32) -> u64 {
    u64::try_from(u128::from(amount) * u128::from(percent) / 100).unwrap_or(u64::MAX)
}

/// A reader that fails once its budget is exceeded.
#[derive(Debug)]
pub struct BudgetedReader<'a, R> {
    inner: R,
    budget: &'a Budget,
}

impl<R: Read> Read for BudgetedReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.budget.bytes(count as u64)?;
        Ok(count)
    }
}

/// An image cannot be used. The message completes "the image PATH: ".
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("{0}")]
pub struct BadImage(pub String);

impl From<BadImage> for io::Error {
    fn from(bad_image: BadImage) -> Self {
        Self::other(bad_image)
    }
}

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
