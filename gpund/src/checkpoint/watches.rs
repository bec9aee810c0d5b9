//! inotify watches on a job's private files. CRIU names such a file by its path on the machine, which the job sees through the
//! cluster's folder and which no next attempt has.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::FILES;
use super::images::{Image, Message};
use super::view::View;
use crate::launch::folder::JobDir;

/// Fields: of a file, of an inotify descriptor, of a watch, and of its handle.
const INOTIFY: u64 = 13;
const WATCH: u64 = 5;
const HANDLE: u64 = 7;
const PATH: u64 = 4;

/// Gives them their paths in the container.
pub fn rename(dir: &JobDir, view: &View) -> io::Result<()> {
    let (file, mut is_changed) = (dir.images().join(FILES), false);
    let mut files = Image::read(&file)?;
    for record in &mut files.records {
        let Some(mut inotify) = record.part(INOTIFY) else { continue };
        let watches: Vec<Message> = inotify.parts(WATCH).collect();
        inotify.remove(WATCH);
        for mut watch in watches {
            if let Some(mut handle) = watch.part(HANDLE)
                && let Some(inside) = view.inside(dir, &Path::new("/").join(OsStr::from_bytes(handle.bytes(PATH))))
            {
                handle.set_bytes(PATH, inside.as_os_str().as_bytes());
                watch.set_bytes(HANDLE, handle.encode());
                is_changed = true;
            }
            inotify.add_bytes(WATCH, watch.encode());
        }
        record.set_bytes(INOTIFY, inotify.encode());
    }
    if is_changed { files.write(&file) } else { Ok(()) }
}
