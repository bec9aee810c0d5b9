//! Device files and their numbers.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

/// A device file with its numbers.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Device {
    /// The path, both on the host and in the container.
    pub path: PathBuf,
    /// False for a character device.
    pub is_block: bool,
    pub major: u32,
    pub minor: u32,
}

/// The character devices of every container: the name in `/dev`, the major and the minor number.
pub const USUAL: [(&str, u32, u32); 6] =
    [("null", 1, 3), ("zero", 1, 5), ("full", 1, 7), ("random", 1, 8), ("urandom", 1, 9), ("tty", 5, 0)];

/// The symbolic links in every container's `/dev`: the name and the destination.
pub const LINKS: [(&str, &str); 5] = [
    ("ptmx", "pts/ptmx"),
    ("fd", "/proc/self/fd"),
    ("stdin", "/proc/self/fd/0"),
    ("stdout", "/proc/self/fd/1"),
    ("stderr", "/proc/self/fd/2"),
];

impl Device {
    /// Returns the devices of [`USUAL`].
    pub fn usual() -> [Self; 6] {
        USUAL.map(|(name, major, minor)| Self { path: Path::new("/dev").join(name), is_block: false, major, minor })
    }

    /// Returns true if both files lead to the same device.
    pub fn has_same_numbers(&self, other: &Self) -> bool {
        self.is_block == other.is_block && self.major == other.major && self.minor == other.minor
    }

    /// Reads the numbers of a device file. A link is followed. Fails if the file is not a device.
    pub fn find(path: &Path) -> io::Result<Self> {
        let meta = fs::metadata(path)?;
        let kind = meta.file_type();
        if !kind.is_char_device() && !kind.is_block_device() {
            return Err(io::Error::other("it is not a device"));
        }
        let major = libc::major(meta.rdev());
        let minor = libc::minor(meta.rdev());
        Ok(Self { path: path.to_owned(), is_block: kind.is_block_device(), major, minor })
    }
}
