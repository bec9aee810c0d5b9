//! Lets a job continue on a node that lacks some of the devices that it had without asking, or that has the other
//! version of cgroups.
//!
//! CRIU needs a source for every mount in a checkpoint, so the mounts that this node cannot supply are removed from it.
//!
//! After a move between cgroup v1 and v2, the job no longer sees `/sys/fs/cgroup`.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::foreign::{MOUNT_POINT, files_with_prefix};
use crate::checkpoint::files::view::ContainerView;
use crate::checkpoint::images::{Image, Message};
use crate::container::bundle::CGROUP_FOLDERS;

/// Edits the images in the folder `images`. `shared_devices` are those that the job had on its last node.
pub(crate) fn remove_absent_mounts(images: &Path, view: &ContainerView, shared_devices: &[PathBuf]) -> io::Result<()> {
    for file in files_with_prefix(images, "mountpoints-")? {
        let mut image = Image::read(&file)?;
        let saved: Vec<PathBuf> = image.records.iter().map(mount_point).collect();
        let absent = absent_mounts(&saved, shared_devices, |path| view.has_mount(path));
        if !absent.is_empty() {
            image.records.retain(|mount| !absent.contains(&mount_point(mount)));
            image.write(&file)?;
        }
    }
    Ok(())
}

fn mount_point(mount: &Message) -> PathBuf {
    OsStr::from_bytes(mount.bytes(MOUNT_POINT)).into()
}

/// Returns those of the `saved` mount points that the job has to do without. `is_supplied` says which this node has.
fn absent_mounts(saved: &[PathBuf], shared_devices: &[PathBuf], is_supplied: impl Fn(&Path) -> bool) -> Vec<PathBuf> {
    let cgroup_folders = CGROUP_FOLDERS.map(PathBuf::from);
    // Both versions have a mount at the first of these folders, but they are different file systems.
    let has_same_cgroups = cgroup_folders.iter().all(|folder| saved.contains(folder) == is_supplied(folder));
    let mut absent = Vec::new();
    for point in saved {
        let is_lost_device = shared_devices.contains(point) && !is_supplied(point);
        if is_lost_device || (cgroup_folders.contains(point) && !has_same_cgroups) {
            absent.push(point.clone());
        }
    }
    absent
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paths(list: &str) -> Vec<PathBuf> {
        list.split_whitespace().map(PathBuf::from).collect()
    }

    #[test]
    fn a_job_continues_without_shared_devices_and_cgroups_but_not_without_its_gpu() {
        const V1: &str = "/sys/fs/cgroup /sys/fs/cgroup/devices";
        const V2: &str = "/sys/fs/cgroup";
        let shared_devices = paths("/dev/fuse /dev/infiniband/uverbs0");
        // The checkpoint's mounts, those of the new node → the mounts that are removed.
        let rows = [
            ("/dev/fuse /dev/infiniband/uverbs0", "/dev/fuse", "/dev/infiniband/uverbs0"),
            ("/dev/null /dev/nvidia0 /home", "/dev/nvidia1", ""),
            ("", "/dev/fuse /sys/fs/cgroup", ""),
            (V1, V1, ""),
            (V2, V2, ""),
            (V1, V2, V1),
            (V2, V1, V2),
            (V2, "", V2),
        ];
        for (saved, supplied, expected) in rows {
            let absent =
                absent_mounts(&paths(saved), &shared_devices, |path| paths(supplied).contains(&path.to_owned()));
            assert_eq!(absent, paths(expected), "{saved}");
        }
    }
}
