//! Moves files, and makes what a merge has done outlast a power cut.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, ErrorKind},
    os::unix::fs::{MetadataExt, OpenOptionsExt, symlink},
    path::Path,
};

use gpun_host::file::ignore_not_found;
use gpun_host::log::Discard as _;

use crate::walk::open_plain;

/// Up to this many files and folders are flushed one by one. For more, flushing the whole file system is faster.
const FLUSHED_SINGLY_MAX: usize = 64;

/// The files and folders that have changed and may not be on disk yet.
#[derive(Default)]
pub(super) struct PendingFlush {
    /// By device and inode.
    files: BTreeMap<(u64, u64), File>,
    /// An open file for each device, kept once there are too many files to flush singly.
    devices: BTreeMap<u64, File>,
}

impl PendingFlush {
    pub(super) fn add(&mut self, file: File) -> io::Result<()> {
        let metadata = file.metadata()?;
        if self.files.len() < FLUSHED_SINGLY_MAX {
            self.files.insert((metadata.dev(), metadata.ino()), file);
        } else {
            self.devices.entry(metadata.dev()).or_insert(file);
        }
        Ok(())
    }

    /// Adds the folder in which a name was created, renamed or removed.
    pub(super) fn add_folder_of(&mut self, path: &Path) -> io::Result<()> {
        self.add(File::open(path.parent().unwrap_or(path))?)
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        for file in self.devices.values() {
            nix::unistd::syncfs(file)?;
        }
        for ((device, _), file) in &self.files {
            if !self.devices.contains_key(device) {
                file.sync_all()?;
            }
        }
        *self = Self::default();
        Ok(())
    }
}

/// Renames a file or link. Across file systems it is copied to `temporary`, which must be beside `to`, and the original is removed
/// only when the copy is on disk.
pub(super) fn move_file(from: &Path, to: &Path, temporary: &Path) -> io::Result<()> {
    match fs::rename(from, to) {
        Err(error) if error.kind() == ErrorKind::CrossesDevices => {}
        renamed => return renamed,
    }
    copy_durably(from, to, temporary)?;
    fs::remove_file(from)
}

/// Copies a file or link by way of `temporary`, which must be beside `to`. The copy is on disk afterwards.
pub(super) fn copy_durably(from: &Path, to: &Path, temporary: &Path) -> io::Result<()> {
    ignore_not_found(fs::remove_file(temporary))?;
    if let Err(error) = copy_file(from, temporary) {
        fs::remove_file(temporary).log_err();
        return Err(error);
    }
    fs::rename(temporary, to)?;
    File::open(to.parent().unwrap_or(to))?.sync_all()
}

fn copy_file(from: &Path, to: &Path) -> io::Result<()> {
    let metadata = fs::symlink_metadata(from)?;
    if metadata.is_symlink() {
        return symlink(fs::read_link(from)?, to);
    }
    let mut copy = File::options().write(true).create_new(true).mode(0o600).open(to)?;
    io::copy(&mut open_plain(from)?, &mut copy)?;
    copy.set_permissions(metadata.permissions())?;
    copy.set_modified(metadata.modified()?)?;
    copy.sync_all()
}
