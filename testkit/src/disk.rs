//! Gives a simulated machine a disk of its own: a new file system on a loop device. That needs root.
//!
//! On one shared disk, two copies of a folder list their names in the same order. On two real machines they do not.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::shell;

/// The size of a disk that no test is meant to fill. Only what is written takes room on the host.
pub const LARGE_DISK_GIB: u64 = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileSystem {
    Ext4,
    /// Needs the package xfsprogs.
    Xfs,
}

impl FileSystem {
    /// Makes a file system, and mounts it on the folder `at`, which is created if it is missing. `mount` is the program
    /// of that name, in the namespace that is to see the disk. The host gets the room back after the last unmount.
    pub fn mount_new(self, mut mount: Command, at: &Path, size_gib: u64) -> Result<()> {
        let (mkfs, options, mount_options): (_, &[&str], _) = match self {
            // A new file reads as zeros, so neither the journal nor the inode tables need to be cleared. With barriers,
            // each sync would also wait until the host has written the whole file.
            Self::Ext4 => ("mkfs.ext4", &["-m", "0", "-E", "lazy_journal_init=1"], "loop,noinit_itable,nobarrier"),
            Self::Xfs => ("mkfs.xfs", &[], "loop"),
        };
        fs::create_dir_all(at).with_context(|| format!("cannot create {}", at.display()))?;
        let file = at.with_extension("img");
        File::create(&file)?.set_len(size_gib << 30)?;
        let mounted = shell::run(Command::new(mkfs).arg("-q").args(options).arg(&file))
            .and_then(|()| shell::run(mount.args(["-o", mount_options]).arg(&file).arg(at)));
        fs::remove_file(file)?;
        mounted
    }
}

/// A disk of [`LARGE_DISK_GIB`] in the caller's mount namespace. Dropping it discards its files.
pub struct OwnDisk {
    mount_point: PathBuf,
}

impl OwnDisk {
    pub fn mount(at: &Path, file_system: FileSystem) -> Result<Self> {
        file_system.mount_new(Command::new("mount"), at, LARGE_DISK_GIB)?;
        Ok(Self { mount_point: at.to_owned() })
    }
}

impl Drop for OwnDisk {
    fn drop(&mut self) {
        if let Err(error) = unmount(&self.mount_point) {
            eprintln!("a disk stays mounted: {error:#}");
        }
    }
}

fn unmount(mount_point: &Path) -> Result<()> {
    shell::run(Command::new("umount").arg("--lazy").arg(mount_point))
}

/// Removes a folder if it exists, and first unmounts the disks that an interrupted run has left in it.
pub fn remove_with_disks(folder: &Path) -> Result<()> {
    if !folder.exists() {
        return Ok(());
    }
    let folder = folder.canonicalize()?;
    let table = shell::read(Command::new("findmnt").args(["--list", "--noheadings", "--output", "TARGET"]))?;
    for mount_point in table.lines().rev().map(Path::new).filter(|point| point.starts_with(&folder)) {
        unmount(mount_point)?;
    }
    fs::remove_dir_all(&folder).with_context(|| format!("cannot remove {}", folder.display()))
}
