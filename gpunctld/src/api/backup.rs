//! Copies the state for backups.
//!
//! Each call gets a folder of its own. Folders left behind by interrupted calls are removed by a later call.

use std::{
    fs,
    io::{self, Read},
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use gpun_host::log::Discard as _;
use gpun_proto::pb;
use gpun_raft_store::Store;

use super::{
    Error,
    read::listing::{CHUNK_BYTES, Chunk},
};
use crate::log::app::StateMachine;

/// Age at which a copy counts as abandoned. No client takes this long to read one.
const COPY_MAX_AGE: Duration = Duration::from_secs(24 * 3600);

/// Copies the store into a new folder below `folder`, checks that it loads, and returns its path.
pub(super) fn copy_state(store: &Store<StateMachine>, folder: &Path) -> io::Result<String> {
    static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);
    fs::create_dir_all(folder)?;
    remove_old_copies(folder, COPY_MAX_AGE);
    let name = format!("{}-{}", std::process::id(), NEXT_NUMBER.fetch_add(1, Ordering::Relaxed));
    let copy = folder.join(name);
    // An earlier process with the same pid may have left a folder of this name.
    fs::remove_dir_all(&copy).log_err();
    store.checked_backup(&copy, StateMachine::default())?;
    Ok(copy.to_string_lossy().into_owned())
}

/// Converts an error of [`copy_state`] into the one that the caller gets.
pub(super) fn copy_error(error: io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Error::Full(error.to_string()),
        _ => Error::internal(error),
    }
}

/// Reads the files of a copy one after the other. Dropping it removes the copy.
pub(super) struct BackupReader {
    folder: PathBuf,
    /// The unfinished files with their names. The last one is being read.
    files: Vec<(String, fs::File)>,
}

impl BackupReader {
    pub(super) fn open(folder: &Path) -> io::Result<Self> {
        // The reader exists before any file is opened, so that an error drops it and removes the copy.
        let mut reader = Self { folder: folder.to_owned(), files: Vec::new() };
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            reader.files.push((entry.file_name().to_string_lossy().into_owned(), fs::File::open(entry.path())?));
        }
        Ok(reader)
    }

    /// Returns the next part. Every file has at least one part, even an empty file.
    pub(super) fn next(&mut self) -> io::Result<Chunk<pb::BackupPart>> {
        let (name, file) = self.files.last_mut().ok_or_else(|| io::Error::other("the copy is empty"))?;
        let mut part = pb::BackupPart { name: name.clone(), bytes: Vec::new() };
        let length = file.take(CHUNK_BYTES as u64).read_to_end(&mut part.bytes)?;
        if length < CHUNK_BYTES {
            self.files.pop();
        }
        Ok(if self.files.is_empty() { Chunk::Last(part) } else { Chunk::Part(part) })
    }
}

impl Drop for BackupReader {
    fn drop(&mut self) {
        fs::remove_dir_all(&self.folder).log_err();
    }
}

/// Removes the copies in `folder` that have reached `max_age`. Failures are ignored.
fn remove_old_copies(folder: &Path, max_age: Duration) {
    let Ok(entries) = fs::read_dir(folder) else { return };
    for entry in entries.flatten() {
        let Ok(modified) = entry.metadata().and_then(|metadata| metadata.modified()) else { continue };
        if modified.elapsed().is_ok_and(|age| age >= max_age) {
            fs::remove_dir_all(entry.path()).log_err();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_old_is_cleared_away() {
        let folder = tempfile::tempdir().expect("a folder");
        fs::create_dir(folder.path().join("1-0")).expect("a copy");
        remove_old_copies(folder.path(), COPY_MAX_AGE);
        assert!(folder.path().join("1-0").exists());
        remove_old_copies(folder.path(), Duration::ZERO);
        assert!(!folder.path().join("1-0").exists());
    }

    #[test]
    fn only_a_lack_of_space_is_reported_as_full() {
        assert!(matches!(copy_error(io::ErrorKind::StorageFull.into()), Error::Full(_)));
        assert!(matches!(copy_error(io::ErrorKind::QuotaExceeded.into()), Error::Full(_)));
        assert!(matches!(copy_error(io::ErrorKind::PermissionDenied.into()), Error::Internal(_)));
    }
}
