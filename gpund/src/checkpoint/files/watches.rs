//! Corrects the paths of inotify watches on a job's private files.
//!
//! CRIU records such a file by its path on the machine, which the job sees through the cluster's folder. That path
//! belongs to one attempt, so the next attempt would not find it.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::view::ContainerView;
use crate::checkpoint::images::{FILES_IMAGE, Image, Message};
use crate::launch::folder::JobDir;

/// The field of a record of `files.img` that describes an inotify descriptor.
pub(crate) const INOTIFY: u64 = 13;
/// The repeated field of [`INOTIFY`] with its watches.
pub(crate) const WATCH: u64 = 5;
/// The field of [`WATCH`] with the handle of the watched file.
pub(crate) const HANDLE: u64 = 7;
/// The field of [`HANDLE`] with the file's path.
const PATH: u64 = 4;

/// Replaces the paths of watched private files in the job's images by their paths in the container.
pub(crate) fn use_container_paths(dir: &JobDir, view: &ContainerView) -> io::Result<()> {
    let image_path = dir.images().join(FILES_IMAGE);
    let mut files = Image::read(&image_path)?;
    let mut is_changed = false;
    for record in &mut files.records {
        let Some(mut inotify) = record.part(INOTIFY) else { continue };
        let watches: Vec<Message> = inotify.parts(WATCH).collect();
        inotify.remove(WATCH);
        for mut watch in watches {
            is_changed |= correct_watch(&mut watch, dir, view);
            inotify.add_bytes(WATCH, watch.encode());
        }
        record.set_bytes(INOTIFY, inotify.encode());
    }
    if is_changed { files.write(&image_path) } else { Ok(()) }
}

/// Returns whether the watch was on a private file, and so has been changed.
fn correct_watch(watch: &mut Message, dir: &JobDir, view: &ContainerView) -> bool {
    let Some(mut handle) = watch.part(HANDLE) else { return false };
    let host_path = Path::new("/").join(OsStr::from_bytes(handle.bytes(PATH)));
    let Some(container_path) = view.container_path(dir, &host_path) else { return false };
    handle.set_bytes(PATH, container_path.as_os_str().as_bytes());
    watch.set_bytes(HANDLE, handle.encode());
    true
}
