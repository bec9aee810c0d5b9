//! Keeps the large files of pages of a fetched checkpoint in memory until CRIU has read them.
//!
//! The kernel would write a large job's files to the disk, and the job would wait for that. They take only the memory
//! that the job takes next, because CRIU frees them as it reads them.
//!
//! Each such file is on a tmpfs of its own, and is bound over its empty place among the images. Those mounts exist only
//! in the supervisor's mount namespace, so they vanish with it even after `kill -9`.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};

use gpun_host::log::Discard as _;
use nix::mount::{MsFlags, mount};

use crate::checkpoint::vault::pages_files;
use crate::checkpoint::{IMAGES_FOLDER, criu};
use crate::container::fetched_folder;
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::{Linux, Sys, probe};

/// A smaller file stays in the page cache for long enough, and is not worth a mount.
const FILE_BYTES_MIN: u64 = 64 << 20;

/// A tmpfs needs room for the last huge page of its file.
const HUGE_PAGE_BYTES: u64 = 2 << 20;

/// Moves the fetched files of pages into memory, as far as there is room. Call it before they are filled. A file
/// that was filled ahead stays on the disk, and so does one that cannot be moved, which only costs time.
pub(crate) fn hold(dir: &JobDir, spec: &LaunchSpec) {
    let Some(machine) = probe::machine_memory() else { return };
    let images = fetched_folder(dir).join(IMAGES_FOLDER);
    let mut files = Vec::new();
    for path in pages_files(&images) {
        if let Ok(metadata) = fs::symlink_metadata(&path)
            && metadata.is_file()
            && metadata.nlink() == 1
            && metadata.blocks() * 512 < HUGE_PAGE_BYTES
        {
            files.push((metadata.len(), path));
        }
    }
    let chosen = choose(files, budget_bytes(machine.available.0, job_mib(spec)));
    // Without holes on the disk, CRIU is told to free none of the images.
    if chosen.is_empty() || !criu::can_punch_holes(&dir.checkpoint()) {
        return;
    }
    let mount_point = dir.checkpoint().join("memory");
    fs::create_dir(&mount_point).log_err();
    for path in chosen {
        cover_with_memory(&path, &mount_point).log_err();
    }
}

/// Frees and unmounts the files that [`hold`] has moved into memory. Call it before the images are removed.
pub(crate) fn release(sys: &dyn Sys, dir: &JobDir) {
    for images in [fetched_folder(dir).join(IMAGES_FOLDER), dir.images()] {
        let Ok(folder) = fs::metadata(&images) else { continue };
        for path in pages_files(&images) {
            if !fs::symlink_metadata(&path).is_ok_and(|file| file.is_file() && file.dev() != folder.dev()) {
                continue;
            }
            // A helper with a mount namespace of its own may have a copy of the mount.
            let opened = File::options().write(true).open(&path);
            if sys.unmount(&path).is_ok() {
                opened.and_then(|file| file.set_len(0)).log_err();
            }
        }
    }
}

/// Returns the most that a dump of the job can hold, or `None` if its memory is unlimited.
fn job_mib(spec: &LaunchSpec) -> Option<u64> {
    let units = spec.gpus.iter().flat_map(|gpus| &gpus.found.units);
    let gpu_mib: u64 = units.filter_map(|unit| unit.memory_mib).sum();
    spec.limits.memory_mib.map(|limit| limit.saturating_add(gpu_mib))
}

/// Returns how many bytes may be held. The sizes in a list come from another machine, so the job's own limit applies.
fn budget_bytes(available_mib: u64, job_mib: Option<u64>) -> u64 {
    let spare_mib = available_mib / 4 * 3;
    job_mib.map_or(spare_mib, |limit| limit.min(spare_mib)).saturating_mul(1 << 20)
}

/// Returns the large ones among the files with these sizes that fit into the budget, largest first.
fn choose(mut files: Vec<(u64, PathBuf)>, mut budget_bytes: u64) -> Vec<PathBuf> {
    files.sort();
    let mut chosen = Vec::new();
    for (size, path) in files.into_iter().rev() {
        if (FILE_BYTES_MIN..=budget_bytes).contains(&size) {
            budget_bytes -= size;
            chosen.push(path);
        }
    }
    chosen
}

/// Binds an empty file in memory over `path`, with the same size, owner and mode.
fn cover_with_memory(path: &Path, mount_point: &Path) -> io::Result<()> {
    let original = fs::symlink_metadata(path)?;
    let options = format!("mode=700,size={}", original.len() + HUGE_PAGE_BYTES);
    let mount_with = |options: &str| {
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        mount(Some("tmpfs"), mount_point, Some("tmpfs"), flags, Some(options))
    };
    // Huge pages are filled and freed faster, but a kernel may lack them.
    mount_with(&format!("{options},huge=within_size")).or_else(|_| mount_with(&options))?;
    let bound = bind_new_file(&mount_point.join("pages"), path, &original);
    Linux.unmount(mount_point).and(bound)
}

fn bind_new_file(new_path: &Path, covered: &Path, original: &fs::Metadata) -> io::Result<()> {
    let file = File::create_new(new_path)?;
    file.set_len(original.len())?;
    fchown(&file, Some(original.uid()), Some(original.gid()))?;
    file.set_permissions(original.permissions())?;
    Linux.bind(new_path, covered)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_files_are_held_within_the_jobs_limit_and_the_machines_memory() {
        // Columns: the available memory, the job's limit, and the files that are held. All are in MiB.
        let rows: [(u64, Option<u64>, &[&str]); 5] = [
            (16_000, None, &["8000", "1000", "64"]),
            (16_000, Some(8100), &["8000", "64"]),
            (16_000, Some(1000), &["1000"]),
            (10_000, Some(16_000), &["1000", "64"]),
            (80, None, &[]),
        ];
        for (available_mib, job_mib, expected) in rows {
            let files = [64, 8000, 63, 1000].map(|mib: u64| (mib << 20, PathBuf::from(mib.to_string())));
            let chosen = choose(files.into(), budget_bytes(available_mib, job_mib));
            assert_eq!(chosen, expected.iter().map(PathBuf::from).collect::<Vec<_>>(), "{available_mib} {job_mib:?}");
        }
    }

    #[test]
    fn a_held_file_takes_no_disk_and_is_freed_by_its_release() {
        let root = tempfile::tempdir().unwrap();
        let dir = JobDir::new(root.path().join("job"));
        let mount_point = dir.checkpoint().join("memory");
        fs::create_dir_all(dir.images()).unwrap();
        fs::create_dir(&mount_point).unwrap();
        let [held, other] = ["pages-1.img", "pages-2.img"].map(|name| dir.images().join(name));
        fs::write(&held, "....").unwrap();
        fs::write(&other, "disk").unwrap();
        let in_own_namespace = || {
            Linux.private_mounts().unwrap();
            cover_with_memory(&held, &mount_point).unwrap();
            assert_eq!(fs::read(&held).unwrap(), [0; 4]);
            fs::write(&held, "page").unwrap();
            let still_open = File::open(&held).unwrap();

            release(&Linux, &dir);
            assert_eq!(still_open.metadata().unwrap().len(), 0);
            assert_eq!([&held, &other].map(|path| fs::read_to_string(path).unwrap()), ["....", "disk"]);
            fs::remove_dir_all(dir.checkpoint()).unwrap();
        };
        std::thread::scope(|scope| scope.spawn(in_own_namespace).join().unwrap());
    }
}
