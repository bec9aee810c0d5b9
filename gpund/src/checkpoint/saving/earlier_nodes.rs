//! Tells whether a dump has mounts that a node of 52651ca cannot supply.
//!
//! Such a node would fail to restore the job, and then start it from its beginning. So the job has to wait for another.

use std::path::{Path, PathBuf};

use crate::checkpoint::restoring::optional::saved_mount_points;
use crate::container::{runtime_folder, scratch_folder};
use crate::launch::spec::LaunchSpec;

/// The private folders that 52651ca does not mount.
const LATER_FOLDERS: [&str; 2] = [runtime_folder::FOLDER, scratch_folder::FOLDER];

/// Looks at the dump in the folder `images`. `folders` are the names of the folders in its checkpoint.
pub(crate) fn has_later_mounts(images: &Path, folders: &[&str], spec: &LaunchSpec) -> bool {
    let shared_devices: Vec<PathBuf> = spec.limits.shared_devices.iter().map(|device| device.path.clone()).collect();
    // The launch does not tell this, because a job that began without a shared device is restored without it.
    let mount_points = saved_mount_points(images).unwrap_or_default();
    is_any_later(folders, &mount_points, &shared_devices)
}

fn is_any_later(folders: &[&str], mount_points: &[PathBuf], shared_devices: &[PathBuf]) -> bool {
    let has_later_folder = LATER_FOLDERS.iter().any(|name| folders.contains(name));
    has_later_folder || shared_devices.iter().any(|device| mount_points.contains(device))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_job_that_began_with_later_mounts_stays_away_from_earlier_nodes() {
        let shared_devices = [PathBuf::from("/dev/fuse")];
        // Columns: a folder in the checkpoint, a mount point in the dump, and the result.
        let rows = [
            ("tmp", "/dev/null", false),
            ("upper", "/dev/fuse", true),
            (runtime_folder::FOLDER, "/run/user", true),
            (scratch_folder::FOLDER, "/scratch", true),
        ];
        for (folder, point, expected) in rows {
            let is_later = is_any_later(&["run", folder], &[PathBuf::from(point)], &shared_devices);
            assert_eq!(is_later, expected, "{folder} {point}");
        }
    }
}
