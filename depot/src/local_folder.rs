//! Finds out whether a folder is on a local disk that this machine does not export, and which such disks a node has.
//!
//! [`gpun_core::local_folder`] compares the two. A file system of an unknown type counts as shared.

use std::{
    fs, io,
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::{Path, PathBuf},
};

use gpun_core::local_folder::{LocalDisks, MOUNTS_MAX};
use gpun_host::mountinfo::{self, Mount};

use crate::{
    error::if_present,
    location::{MountedFolder, boot_id, read_mount_table},
};

/// The types of file systems that lie on a machine's own disks or in its memory.
#[rustfmt::skip]
const LOCAL_FILE_SYSTEMS: [&str; 25] = [
    "bcachefs", "btrfs", "ecryptfs", "erofs", "exfat", "ext2", "ext3", "ext4", "f2fs", "fuse.mergerfs", "fuseblk",
    "hugetlbfs", "iso9660", "jfs", "nilfs2", "ntfs", "ntfs3", "overlay", "ramfs", "reiserfs", "squashfs", "tmpfs",
    "vfat", "xfs", "zfs",
];

/// The exports in force, as `exportfs` records them. Every user may read the file.
pub(crate) const ACTIVE_EXPORTS: &str = "/var/lib/nfs/etab";
/// A job that cannot see [`ACTIVE_EXPORTS`] still has the machine's `/etc`.
const EXPORTS: &str = "/etc/exports";
const EXPORTS_FOLDER: &str = "/etc/exports.d";

/// The many mounts in these folders hold nobody's work.
const SYSTEM_FOLDERS: [&str; 5] = ["/dev", "/proc", "/run", "/snap", "/sys"];

pub fn is_local(file_system: &str) -> bool {
    LOCAL_FILE_SYSTEMS.contains(&file_system)
}

/// Returns the number of the mount that shows a folder, or `None` if the folder is shared or does not exist.
pub fn unshared_mount(folder: &Path) -> io::Result<Option<u64>> {
    let Some(folder) = if_present(folder.canonicalize())? else { return Ok(None) };
    let mounted = MountedFolder::open(&folder)?;
    let mount = mounted.mount()?;
    if !is_local(mount.file_system) || is_exported(&folder, &mount, &mounted.table, &read_exports()) {
        return Ok(None);
    }
    Ok(Some(mount_number(&mount, &boot_id()?)))
}

/// Returns what a node registers. It touches no file system but `/proc`, so it cannot hang.
pub fn local_disks() -> io::Result<LocalDisks> {
    let boot = boot_id()?;
    let namespace = fs::metadata("/proc/self/ns/mnt")?.ino();
    Ok(LocalDisks::new(
        number(&[boot.as_bytes(), &namespace.to_le_bytes()]),
        mount_numbers(&read_mount_table()?, &boot),
    ))
}

fn mount_numbers(table: &str, boot: &str) -> Vec<u64> {
    let mut visible: Vec<(PathBuf, Mount<'_>)> = Vec::new();
    for mount in mountinfo::parse(table) {
        let point = mount.point();
        if !SYSTEM_FOLDERS.iter().any(|folder| point.starts_with(folder)) {
            visible.retain(|(covered, _)| *covered != point);
            visible.push((point, mount));
        }
    }
    let local = visible.iter().filter(|(_, mount)| is_local(mount.file_system));
    local.map(|(_, mount)| mount_number(mount, boot)).take(MOUNTS_MAX).collect()
}

/// Returns a number that is equal for mounts that show the same files under the same paths. So a job's bind of a folder
/// has the number of the node's whole disk.
fn mount_number(mount: &Mount<'_>, boot: &str) -> u64 {
    let mut root = mount.root();
    let mut point = mount.point();
    while root.file_name().is_some() && root.file_name() == point.file_name() {
        root.pop();
        point.pop();
    }
    number(&[boot.as_bytes(), mount.device.as_bytes(), root.as_os_str().as_bytes(), point.as_os_str().as_bytes()])
}

fn number(parts: &[&[u8]]) -> u64 {
    let mut bytes = [0; 8];
    blake3::Hasher::new().update(&parts.join(&0)).finalize_xof().fill(&mut bytes);
    u64::from_le_bytes(bytes)
}

/// Returns the text of all lists of exports that can be read. Most machines have none.
fn read_exports() -> String {
    let mut files = vec![PathBuf::from(ACTIVE_EXPORTS), PathBuf::from(EXPORTS)];
    let further = fs::read_dir(EXPORTS_FOLDER).into_iter().flatten().flatten().map(|entry| entry.path());
    files.extend(further.filter(|file| file.extension().is_some_and(|extension| extension == "exports")));
    let texts: Vec<Vec<u8>> = files.iter().flat_map(fs::read).collect();
    String::from_utf8_lossy(&texts.join(&b'\n')).into_owned()
}

/// Returns the folders that a text in the format of exports(5) names.
fn exported_folders(exports: &str) -> impl Iterator<Item = PathBuf> {
    exports.lines().filter_map(|line| {
        let line = line.trim_start();
        let path = match line.strip_prefix('"') {
            Some(quoted) => quoted.split('"').next()?,
            None => line.split_whitespace().next()?,
        };
        path.starts_with('/').then(|| mountinfo::unescape(path).into())
    })
}

/// Returns true if `folder`, which `mount` shows, is in an export. The export may be a bind of it under another path.
fn is_exported(folder: &Path, mount: &Mount<'_>, table: &str, exports: &str) -> bool {
    exported_folders(exports).any(|export| {
        // Of several mounts at one point, the last is on top.
        let above = mountinfo::parse(table).filter(|above| export.starts_with(above.point()));
        let exported = above.max_by_key(|above| above.point().components().count());
        let on_same_disk = exported.filter(|exported| exported.device == mount.device);
        let inner_paths =
            on_same_disk.and_then(|exported| inner_path(&exported, &export)).zip(inner_path(mount, folder));
        folder.starts_with(&export) || inner_paths.is_some_and(|(export, folder)| folder.starts_with(export))
    })
}

/// Returns where a path below `mount` is within its file system.
fn inner_path(mount: &Mount<'_>, path: &Path) -> Option<PathBuf> {
    Some(mount.root().join(path.strip_prefix(mount.point()).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(mounts: &[&str]) -> String {
        mounts.iter().map(|mount| format!("30 25 {mount}\n")).collect()
    }

    #[test]
    fn a_node_has_a_mount_that_shows_the_same_files_under_the_same_paths() {
        let node = table(&[
            "8:1 / / rw - ext4",
            "8:1 /covered /home rw - ext4",
            "8:2 /homes /home rw - xfs",
            "0:40 / /data rw - nfs4",
        ]);
        // The submitter's mount and boot → whether the node has it.
        let rows = [
            ("8:1 / / rw - ext4", "boot", true),
            ("8:1 /srv/p /srv/p rw - ext4", "boot", true),
            ("8:2 /homes/ann /home/ann rw - xfs", "boot", true),
            ("8:1 / / rw - ext4", "a clone's boot", false),
            ("8:3 /homes /home rw - xfs", "boot", false),
            ("8:2 /copy /home rw - xfs", "boot", false),
            ("8:1 /covered /home rw - ext4", "boot", false),
            ("8:1 /var/lib/gpunion/jobs/7/tmp /tmp rw - ext4", "boot", false),
        ];
        for (mount, boot, is_there) in rows {
            let line = table(&[mount]);
            let number = mount_number(&mountinfo::parse(&line).next().unwrap(), boot);
            assert_eq!(mount_numbers(&node, "boot").contains(&number), is_there, "{mount}, {boot}");
        }
    }

    #[test]
    fn a_folder_is_shared_if_it_is_in_an_export() {
        let mounts = table(&[
            "8:2 / /home rw - xfs",
            "8:1 / / rw - ext4",
            "8:2 / /nfs/home rw - xfs",
            "8:2 /bob /nfs/b rw - xfs",
        ]);
        let home = mountinfo::parse(&mounts).next().unwrap();
        let rows = [
            ("", false),
            ("/home\t10.0.0.0/24(rw,sync)", true),
            ("/srv *(ro)\n  /home/ann/ a(rw) \\\n b(rw)", true),
            ("\"/home/ann/my work\" *(rw)", true),
            ("/home/ann/my\\040work *(rw)", true),
            ("/nfs/home *(rw)", true),
            ("/nfs/home/ann *(rw)", true),
            ("# /home *(rw)", false),
            ("/home/an *(rw)", false),
            ("/home/ann/my\\040work/results *(rw)", false),
            ("/nfs/b *(rw)", false),
            ("/ann *(rw)", false),
        ];
        for (exports, is_shared) in rows {
            assert_eq!(is_exported(Path::new("/home/ann/my work"), &home, &mounts, exports), is_shared, "{exports}");
        }
    }
}
