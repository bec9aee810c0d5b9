//! Device files and their numbers.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

/// A device file and what it stands for.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Device {
    /// The same on the host and in the container.
    pub path: PathBuf,
    /// A block device; else a character device.
    pub is_block: bool,
    /// The driver's number.
    pub major: u32,
    /// The driver's own number for it.
    pub minor: u32,
}

/// The character devices of every container, by their names in `/dev` and their numbers.
pub(crate) const USUAL: [(&str, u32, u32); 6] =
    [("null", 1, 3), ("zero", 1, 5), ("full", 1, 7), ("random", 1, 8), ("urandom", 1, 9), ("tty", 5, 0)];

/// The links beside them.
pub(crate) const LINKS: [(&str, &str); 5] = [
    ("ptmx", "pts/ptmx"),
    ("fd", "/proc/self/fd"),
    ("stdin", "/proc/self/fd/0"),
    ("stdout", "/proc/self/fd/1"),
    ("stderr", "/proc/self/fd/2"),
];

impl Device {
    /// See [`USUAL`].
    pub(crate) fn usual() -> [Self; 6] {
        USUAL.map(|(name, major, minor)| Self { path: Path::new("/dev").join(name), is_block: false, major, minor })
    }

    /// Looks at a device file; a link is followed.
    ///
    /// # Errors
    /// It is missing or not a device.
    pub fn find(path: &Path) -> io::Result<Self> {
        let meta = fs::metadata(path)?;
        let kind = meta.file_type();
        if !kind.is_char_device() && !kind.is_block_device() {
            return Err(io::Error::other("it is not a device"));
        }
        let (major, minor) = (libc::major(meta.rdev()), libc::minor(meta.rdev()));
        Ok(Self { path: path.to_owned(), is_block: kind.is_block_device(), major, minor })
    }
}
