//! Identifies the storage behind a job's paths, so that another machine can prove that it has the very same folder.
//!
//! A path on a network file system is identified by its server and its path there. Any other is identified by the
//! running kernel and the device, which not even a cloned disk shares. Nothing is written.

use std::{
    fs::{self, File},
    io,
    os::{
        fd::AsRawFd,
        unix::{
            ffi::OsStrExt,
            fs::{MetadataExt, OpenOptionsExt},
        },
    },
    path::{Path, PathBuf},
};

use gpun_core::{Digest, job::Job};
use gpun_host::mountinfo::{self, Mount};
use gpun_proto::{known::local_name, pb::DepotLocation};
use nix::{
    libc,
    sys::statvfs::fstatvfs,
    unistd::{AccessFlags, access, getuid},
};

use crate::error::if_present;

/// The file systems whose source names the same storage on each machine.
const NETWORK_FILE_SYSTEMS: [&str; 10] =
    ["nfs", "nfs4", "cifs", "smb3", "ceph", "lustre", "gpfs", "beegfs", "wekafs", "fuse.glusterfs"];

/// Returns what a machine must [`verify`] in order to stand in for the job's own.
pub fn of_job(job: &Job) -> Option<DepotLocation> {
    let digest = job.spec.workspace.as_ref()?.location?.0.to_vec();
    Some(DepotLocation { user: job.owner.user.clone(), paths: job.spec.delivery_paths(&job.owner.user), digest })
}

/// Checks that this process is the same person, and reaches the same storage.
pub fn verify(location: &DepotLocation) -> io::Result<()> {
    let uid = getuid().as_raw();
    let is_same_person = match local_name(uid)? {
        Some(name) => name == location.user,
        // A user without any account goes by the number. A campus login creates one only on the leader's machine.
        None => {
            location.user == uid.to_string()
                || location.paths.first().is_some_and(|path| fs::metadata(path).is_ok_and(|folder| folder.uid() == uid))
        }
    };
    if !is_same_person {
        return Err(io::Error::other(format!("user id {uid} is not {} there", location.user)));
    }
    verify_storage(location)
}

/// Checks only the storage. `gpun` cannot call [`verify`], because its static C library cannot look up users.
pub fn verify_storage(location: &DepotLocation) -> io::Result<()> {
    match identify(&location.paths) {
        Ok(digest) if location.digest == digest.0 => Ok(()),
        Ok(_) if is_writable(&location.paths[0]) => {
            Err(io::Error::other("the folder or the output file is another one there, or its server has another name"))
        }
        Ok(_) => Err(io::Error::other("cannot write to the folder there")),
        Err(error) => Err(io::Error::other(format!("cannot write to the folder there: {error}"))),
    }
}

/// Returns true if this process may create files in a folder.
pub fn is_writable(folder: &str) -> bool {
    access(folder, AccessFlags::W_OK).is_ok()
}

/// Returns the digest of the storage behind [`gpun_core::spec::JobSpec::delivery_paths`].
///
/// No other machine gets the same digest for a folder that cannot be written. The journal of a merge is then in the
/// user's home, where that machine might not find it.
pub fn identify(paths: &[String]) -> io::Result<Digest> {
    let folder = Path::new(paths.first().ok_or(io::ErrorKind::InvalidInput)?);
    let workspace = storage_of(folder)?;
    let mut hasher = blake3::Hasher::new();
    if !is_writable(&paths[0]) {
        hasher.update(boot_id()?.as_bytes());
    }
    hasher.update(&folder.metadata()?.ino().to_le_bytes()).update(workspace.as_os_str().as_bytes());
    for output in &paths[1..] {
        let storage = storage_of(&folder.join(output))?;
        if !storage.starts_with(&workspace) {
            hasher.update(b"\0").update(storage.as_os_str().as_bytes());
        }
    }
    Ok(Digest(hasher.finalize().into()))
}

/// Returns the [`storage_name`] of a path, whose last parts need not exist.
fn storage_of(path: &Path) -> io::Result<PathBuf> {
    let path = if_present(path.canonicalize())?.unwrap_or_else(|| path.to_owned());
    let existing = path.ancestors().find(|above| above.is_dir()).ok_or(io::ErrorKind::NotFound)?;
    let mounted = MountedFolder::open(existing)?;
    // The number of a device is used again after an unmount.
    let local_id = format!("{} {}", boot_id()?, fstatvfs(&mounted.folder)?.filesystem_id());
    let real = existing.canonicalize()?.join(path.strip_prefix(existing).map_err(io::Error::other)?);
    storage_name(&mounted.mount()?, &real, &local_id).ok_or_else(|| io::Error::other("it is outside of its mount"))
}

/// An open folder, with the table that lists its mount.
pub(crate) struct MountedFolder {
    folder: File,
    mount_id: Option<String>,
    pub(crate) table: String,
}

impl MountedFolder {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        // An automounter mounts the folder when it is opened, so the table is read afterwards.
        let folder = File::options().read(true).custom_flags(libc::O_PATH | libc::O_DIRECTORY).open(path)?;
        let facts = fs::read_to_string(format!("/proc/self/fdinfo/{}", folder.as_raw_fd()))?;
        let mount_id = facts.lines().find_map(|line| line.strip_prefix("mnt_id:")).map(|id| id.trim().to_owned());
        Ok(Self { folder, mount_id, table: read_mount_table()? })
    }

    pub(crate) fn mount(&self) -> io::Result<Mount<'_>> {
        let mount = mountinfo::parse(&self.table).find(|mount| Some(mount.id) == self.mount_id.as_deref());
        mount.ok_or_else(|| io::Error::other("its mount is not listed"))
    }
}

pub(crate) fn read_mount_table() -> io::Result<String> {
    Ok(String::from_utf8_lossy(&fs::read(mountinfo::PATH)?).into_owned())
}

pub(crate) fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}

/// Returns a name for a path below `mount` that does not depend on which part of the file system is mounted where.
fn storage_name(mount: &Mount<'_>, path: &Path, local_id: &str) -> Option<PathBuf> {
    let source = mount.source();
    let is_loopback =
        ["localhost", "127.", "[::1]"].iter().any(|host| source.trim_start_matches('/').starts_with(host));
    let is_shared = NETWORK_FILE_SYSTEMS.contains(&mount.file_system) && !is_loopback;
    let top = PathBuf::from(if is_shared { source } else { format!("{local_id} {}", mount.device) });
    let name = top.join(mount.root().strip_prefix("/").ok()?).join(path.strip_prefix(mount.point()).ok()?);
    Some(name.components().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_machines_agree_only_on_the_same_folder_of_the_same_server() {
        let name = |mount: &str, machine| {
            let line = format!("30 25 0:50 {mount} rw");
            let mount = mountinfo::parse(&line).next().unwrap();
            storage_name(&mount, Path::new("/home/ann/p"), machine).unwrap().into_os_string()
        };
        let nfs = "/ /home rw - nfs4 nas:/srv/home";
        let rows = [
            (nfs, nfs, true),
            (nfs, "/ /home/ann rw - nfs nas:/srv/home/ann/", true),
            (nfs, "/ /home/ann/p rw - nfs4 nas:/srv/home/ann/p", true),
            ("/home /home rw - lustre a@tcp:/fs", "/ /home rw - lustre a@tcp:/fs/home", true),
            (nfs, "/ /home rw - nfs4 backup:/srv/home", false),
            (nfs, "/ /home rw - nfs4 nas:/srv/clone", false),
            (nfs, "/ / rw - ext4 /dev/sda1", false),
            ("/ / rw - ext4 /dev/sda1", "/ / rw - ext4 /dev/sda1", false),
            ("/ /home rw - nfs localhost:/h", "/ /home rw - nfs localhost:/h", false),
        ];
        for (first, second, is_same) in rows {
            assert_eq!(name(first, "one") == name(second, "two"), is_same, "{first}, {second}");
        }
    }

    #[test]
    fn a_location_covers_the_person_and_output_outside_the_folder() {
        let temp = tempfile::tempdir().unwrap();
        let path = |name: &str| temp.path().join(name);
        fs::create_dir(path("p")).unwrap();
        let paths = vec![path("p").display().to_string(), "../logs/out".to_owned()];
        let user = local_name(getuid().as_raw()).unwrap().unwrap_or_else(|| getuid().to_string());
        let location = DepotLocation { user, digest: identify(&paths).unwrap().0.to_vec(), paths };
        fs::create_dir(path("logs")).unwrap();
        fs::write(path("logs/out"), "").unwrap();
        verify(&location).unwrap();
        verify(&DepotLocation { user: "a newcomer".to_owned(), ..location.clone() }).unwrap_err();
        fs::rename(path("logs"), path("elsewhere")).unwrap();
        std::os::unix::fs::symlink("elsewhere", path("logs")).unwrap();
        verify(&location).unwrap_err();
    }
}
