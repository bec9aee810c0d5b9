//! Finds the files that processes hold open or mapped, and that have no name. No walk of a folder sees their space.

use std::collections::HashSet;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::raw;
use super::tree::DiskUsage;

/// Returns the space of those files without a name for whose device and former path `counts` returns true. A process
/// that exits meanwhile is left out.
pub fn measure(pids: &[i32], counts: impl Fn(u64, &Path) -> bool) -> DiskUsage {
    let mut usage = DiskUsage::default();
    let mut counted = HashSet::new();
    let folders = pids.iter().flat_map(|pid| [format!("/proc/{pid}/fd"), format!("/proc/{pid}/map_files")]);
    for link in folders.filter_map(|folder| fs::read_dir(folder).ok()).flatten().flatten().map(|entry| entry.path()) {
        let Ok(former_path) = fs::read_link(&link) else { continue };
        if former_path.as_os_str().as_bytes().ends_with(b" (deleted)")
            && let Ok(file) = raw::cached_status(&link)
            && file.links == 0
            && counts(file.device, &former_path)
            && counted.insert((file.device, file.inode))
        {
            usage.bytes = usage.bytes.saturating_add(file.allocated_bytes);
            usage.files += 1;
        }
    }
    usage
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_without_a_name_counts_and_only_once() {
        let dir = tempfile::tempdir().unwrap();
        let files = ["gone", "kept (deleted)"].map(|name| {
            fs::write(dir.path().join(name), vec![1; 1 << 20]).unwrap();
            [(); 2].map(|()| fs::File::open(dir.path().join(name)).unwrap())
        });
        fs::remove_file(dir.path().join("gone")).unwrap();
        let measured = || measure(&[std::process::id() as i32], |_, path| path.starts_with(dir.path()));
        assert!(measured().files == 1 && measured().bytes >= 1 << 20, "{:?}", measured());
        drop(files);
        assert_eq!(measured(), DiskUsage::default());
    }
}
