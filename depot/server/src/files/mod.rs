//! The interface to the depot's files, which are in a [`Folder`] or in an object store ([`crate::catalog`]).
//!
//! Both promise the same: a file is replaced whole or not at all, and what has been flushed outlasts the loss of the
//! process. Folders are made as needed.

#[cfg(test)]
pub(crate) mod contract;
mod folder;

use std::{
    fs::File,
    io::{self, ErrorKind, Read, Seek, Write},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use gpun_proto::pb::DepotLink;

#[cfg(test)]
pub(crate) use self::folder::bytes_below;
pub(crate) use self::folder::{FLUSHED_SINGLY_MAX, Folder, UNFINISHED, in_folder, read_folder};

/// The kind of the errors of files that cannot be reached at present. Nothing may be concluded from one.
pub(crate) const OUTAGE: ErrorKind = ErrorKind::NetworkDown;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Metadata {
    pub size: u64,
    /// For a folder, when a file in it was last added, replaced or removed.
    pub modified: SystemTime,
    pub is_folder: bool,
    /// The file may have another path too.
    pub is_linked: bool,
}

/// A missing path is the error `NotFound`, unless a method says otherwise.
pub(crate) trait Files: Send + Sync {
    fn metadata(&self, path: &Path) -> io::Result<Metadata>;

    /// Returns the paths in a folder. A missing folder counts as empty, but one that cannot be read does not.
    fn read_folder(&self, folder: &Path) -> io::Result<Vec<PathBuf>>;

    /// Returns the bytes that the files below a path count for. Links to one file count once, and holes do not count.
    fn bytes_below(&self, top: &Path) -> u64;

    fn open(&self, path: &Path) -> io::Result<Box<dyn FileReader>>;

    /// Begins a file that is removed unless it is kept. `near` is any path of the same user, or of the images.
    fn create(&self, near: &Path) -> io::Result<Box<dyn FileWriter>>;

    /// Opens or creates a file, cuts it or extends it with a hole to `length`, and returns a writer for its end.
    fn append(&self, path: &Path, length: u64) -> io::Result<Box<dyn FileWriter>>;

    /// Replaces a file without flushing it.
    fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()>;

    /// Replaces a file, and flushes it.
    fn replace(&self, path: &Path, bytes: &[u8]) -> io::Result<()>;

    /// Frees a file's first bytes, which then read as zeros.
    fn punch_hole(&self, path: &Path, length: u64) -> io::Result<()>;

    /// Gives a file that never changes a second path of the same user.
    fn link(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Marks a file or folder as used now.
    fn touch(&self, path: &Path) -> io::Result<()>;

    /// Removes a file, or a folder with all in it. A missing path is no error.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Works like [`Files::remove`] for a file, but may free its room later, because a paused job is waiting.
    fn remove_quickly(&self, path: &Path) -> io::Result<()> {
        self.remove(path)
    }

    /// Returns once these files, and their names, would outlast a power cut. Missing ones are left out.
    fn flush(&self, paths: &[PathBuf]) -> io::Result<()>;

    /// Works like [`Files::flush`] for the many files of a checkpoint, and for all folders above them. A paused job
    /// then does not wait for what others have written.
    fn flush_apart(&self, paths: &[PathBuf]) -> io::Result<()> {
        self.flush(paths)
    }

    fn flush_all(&self) -> io::Result<()>;

    /// Makes all later flushes fail with [`OUTAGE`], as if the process had ended.
    fn close(&self);

    fn exists(&self, path: &Path) -> bool {
        self.metadata(path).is_ok()
    }

    /// Returns `None` unless the path can be looked at.
    fn size(&self, path: &Path) -> Option<u64> {
        self.metadata(path).ok().map(|metadata| metadata.size)
    }

    /// Returns how long ago a path was written or touched. That is zero if it is missing.
    fn age(&self, path: &Path) -> Duration {
        self.metadata(path).ok().and_then(|metadata| metadata.modified.elapsed().ok()).unwrap_or_default()
    }

    /// Works like [`Files::append`], and writes these bytes.
    fn append_bytes(&self, path: &Path, length: u64, bytes: &[u8]) -> io::Result<()> {
        let mut file = self.append(path, length)?;
        file.write_all(bytes)?;
        file.flush()
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.read_at_most(path, u64::MAX)
    }

    fn read_at_most(&self, path: &Path, longest: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.open(path)?.take(longest).read_to_end(&mut bytes)?;
        Ok(bytes)
    }
}

/// An open file, which stays as it is if its path is replaced or removed.
pub(crate) trait FileReader: Read + Seek {
    fn size(&self) -> io::Result<u64>;

    /// Fetches the next bytes, if they are on another machine.
    fn prefetch(&mut self) -> io::Result<()> {
        Ok(())
    }

    /// Returns the file if the kernel can send it.
    fn as_file(&self) -> Option<&File> {
        None
    }

    /// Returns a presigned request for the part at the present position, if the store has that in an object of its own.
    fn link(&self) -> io::Result<Option<DepotLink>> {
        Ok(None)
    }
}

/// Others see what it has appended at the latest after [`Write::flush`].
pub(crate) trait FileWriter: Write {
    /// Makes sure that no power cut leaves the file's name without its bytes.
    fn sync(&mut self) -> io::Result<()> {
        Ok(())
    }

    /// Begins the work of a later flush.
    fn start_writeback(&self) {}

    /// Moves the file to its final path. This does not flush it.
    fn keep(self: Box<Self>, at: &Path) -> io::Result<()>;
}

/// Turns the error `NotFound` into `None`.
pub(crate) fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Turns any error but an [`OUTAGE`] into `None`, for a caller who can do without a file that is lost or damaged.
pub(crate) fn if_usable<T>(result: Result<T, impl Into<io::Error>>) -> io::Result<Option<T>> {
    match result.map_err(Into::into) {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == OUTAGE => Err(error),
        Err(error) => {
            tracing::debug!(%error, "going on without a file of the depot");
            Ok(None)
        }
    }
}

pub(crate) fn unreadable(path: &Path, error: &io::Error) -> io::Error {
    if error.kind() == OUTAGE {
        return io::Error::new(OUTAGE, error.to_string());
    }
    io::Error::new(error.kind(), format!("cannot read {}: {error}", path.display()))
}

/// Calls `read` with a path. Returns `None` only if nothing is there, and names the path in any other error.
pub(crate) fn read_if_present<'a, T>(
    path: &'a Path,
    read: impl FnOnce(&'a Path) -> io::Result<T>,
) -> io::Result<Option<T>> {
    if_found(read(path)).map_err(|error| unreadable(path, &error))
}
