//! Copies of the state for backups: each call has its own, and what a call that was broken off has left is cleared away.

use std::{
    fs, io,
    path::Path,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use gpun_raft_store::Store;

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
