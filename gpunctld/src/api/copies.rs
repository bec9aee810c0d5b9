//! Copies of the state for backups: each call has its own, and what a call that was broken off has left is cleared away.

use std::{
    fs,
    io::{self, Read},
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use gpun_proto::pb;
use gpun_raft_store::Store;

use super::read::listing::{CHUNK_BYTES, Chunk};
use crate::log::app::App;

/// No client reads a copy for longer.
const KEPT: Duration = Duration::from_secs(24 * 3600);

/// Copies everything into a new folder below `folder`; gives its path.
pub(super) fn copy_state(store: &Store<App>, folder: &Path) -> io::Result<String> {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    fs::create_dir_all(folder)?;
    clear(folder, KEPT);
    let name = format!("{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
    let copy = folder.join(name);
    // Of a process that had this one's number.
    let _ = fs::remove_dir_all(&copy);
    store.backup(&copy)?;
    Ok(copy.to_string_lossy().into_owned())
}

/// Reads the files of a copy one after the other, and removes it when it is dropped.
pub(super) struct Reader {
    folder: PathBuf,
    /// The last one is being read.
    files: Vec<(String, fs::File)>,
}

impl Reader {
    pub(super) fn open(folder: &Path) -> io::Result<Self> {
        let mut reader = Self { folder: folder.to_owned(), files: Vec::new() };
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            reader.files.push((entry.file_name().to_string_lossy().into_owned(), fs::File::open(entry.path())?));
        }
        Ok(reader)
    }

    /// Every file has at least one part.
    pub(super) fn next(&mut self) -> io::Result<Chunk<pb::BackupPart>> {
        let (name, file) = self.files.last_mut().ok_or_else(|| io::Error::other("the copy is empty"))?;
        let mut part = pb::BackupPart { name: name.clone(), bytes: Vec::new() };
        if file.take(CHUNK_BYTES as u64).read_to_end(&mut part.bytes)? < CHUNK_BYTES {
            self.files.pop();
        }
        Ok(if self.files.is_empty() { Chunk::Last(part) } else { Chunk::Part(part) })
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.folder);
    }
}

/// Removes what is older.
fn clear(folder: &Path, kept: Duration) {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let old = entries.filter(|entry| {
        let made = entry.metadata().and_then(|found| found.modified());
        made.is_ok_and(|made| made.elapsed().is_ok_and(|age| age >= kept))
    });
    for entry in old {
        let _ = fs::remove_dir_all(entry.path());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_old_is_cleared_away() {
        let folder = tempfile::tempdir().expect("a folder");
        fs::create_dir(folder.path().join("1-0")).expect("a copy");
        clear(folder.path(), KEPT);
        assert!(folder.path().join("1-0").exists());
        clear(folder.path(), Duration::ZERO);
        assert!(!folder.path().join("1-0").exists());
    }
}
