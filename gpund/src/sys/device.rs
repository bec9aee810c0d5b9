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

impl Device {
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
