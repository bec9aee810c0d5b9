//! Copies the files of a running store, as a crash would leave them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

/// The deadline of every wait. It is far above any expected time, and serves only to end a test that hangs.
pub(crate) const HANG_TIMEOUT: Duration = Duration::from_secs(120);

/// Copies a store's files as they are at one moment.
///
/// RocksDB flushes and deletes files in the background, so the copy is repeated if a file changed meanwhile.
pub(crate) fn copy_as_after_crash(from: &Path, to: &Path) {
    let start = Instant::now();
    loop {
        match try_copy(from, to) {
            Ok(true) => return,
            Ok(false) => {}
            Err(error) => assert_eq!(error.kind(), io::ErrorKind::NotFound, "{error}"),
        }
        assert!(start.elapsed() < HANG_TIMEOUT, "the files in {} keep changing", from.display());
        fs::remove_dir_all(to).unwrap();
        fs::create_dir(to).unwrap();
    }
}

/// Copies a store, and returns true if no file of its database appeared, vanished or changed its length meanwhile.
fn try_copy(from: &Path, to: &Path) -> io::Result<bool> {
    let before = file_lengths(from)?;
    copy_folder(from, to)?;
    Ok(before == file_lengths(from)?)
}

fn file_lengths(store: &Path) -> io::Result<BTreeMap<PathBuf, u64>> {
    let mut lengths = BTreeMap::new();
    for entry in fs::read_dir(store.join("db"))? {
        let entry = entry?;
        lengths.insert(entry.path(), entry.metadata()?.len());
    }
    Ok(lengths)
}

fn copy_folder(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_folder(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
