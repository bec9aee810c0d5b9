//! The files of a running store, as a crash would leave them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

/// Only ends a hang.
pub const HANG: Duration = Duration::from_secs(120);

/// Copies the files as they are at one moment. RocksDB flushes and deletes in the background: a copy during which
/// something changed is made again.
pub fn copy(from: &Path, to: &Path) {
    let start = Instant::now();
    loop {
        let copied = lengths(from).and_then(|before| {
            copy_folder(from, to)?;
            Ok(before == lengths(from)?)
        });
        match copied {
            Ok(true) => return,
            Ok(false) => {}
            Err(error) => assert_eq!(error.kind(), io::ErrorKind::NotFound, "{error}"),
        }
        assert!(start.elapsed() < HANG, "{} does not come to rest", from.display());
        fs::remove_dir_all(to).unwrap();
        fs::create_dir(to).unwrap();
    }
}

fn lengths(store: &Path) -> io::Result<BTreeMap<PathBuf, u64>> {
    let length = |entry: fs::DirEntry| Ok((entry.path(), entry.metadata()?.len()));
    fs::read_dir(store.join("db"))?.map(|entry| length(entry?)).collect()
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
