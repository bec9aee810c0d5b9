//! Creates and removes a training's *spool*: a folder on the node's disk that stands for the job's state folder.
//!
//! Ranks save there without waiting for a file server. `scratch` limits the spool, and the supervisor sends it. No
//! checkpoint of memory has the spool or the file with its room, because a node of an earlier version would restore
//! both and send nothing.
//!
//! A sealed job needs no spool, because its state folder is on the node's disk. It is told that folder's room instead.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::sys::statfs::{TMPFS_MAGIC, statfs};

use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::launch::training::{CONTROL_DIR, SPOOL, SPOOL_ROOM, STATE_ROOM, in_container};
use crate::sys::{Sys, ensure_dir, ignore_not_found, tree};

pub(crate) fn folder(dir: &JobDir) -> PathBuf {
    dir.run().join(CONTROL_DIR).join(SPOOL)
}

pub(crate) fn room_file(dir: &JobDir) -> PathBuf {
    dir.run().join(CONTROL_DIR).join(SPOOL_ROOM)
}

pub(crate) fn state_room_file(dir: &JobDir) -> PathBuf {
    dir.run().join(CONTROL_DIR).join(STATE_ROOM)
}

/// Returns false for a sealed job, which saves on the node's disk anyway, and if a spool would take the job's memory.
pub(crate) fn is_useful(dir: &JobDir, spec: &LaunchSpec) -> bool {
    spec.sealed.is_none() && statfs(dir.path()).is_ok_and(|disk| disk.filesystem_type() != TMPFS_MAGIC)
}

/// Creates an empty spool without room.
pub(crate) fn create(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> io::Result<()> {
    // A forged checkpoint may have brought links of these names.
    remove(dir)?;
    ensure_dir(sys, &folder(dir), 0o700, Some((spec.identity.uid, spec.identity.gid)))?;
    create_room_file(&room_file(dir))
}

pub(crate) fn create_room_file(file: &Path) -> io::Result<()> {
    gpun_host::file::replace_unsynced(file, room_line(0).as_bytes(), 0o644)
}

/// Overwrites the room in place, which works on a full disk and cannot bring back a file that was just removed.
pub(crate) fn set_room(file: &Path, bytes: u64) -> io::Result<()> {
    let opened = File::options().write(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(file);
    ignore_not_found(opened.and_then(|file| file.write_all_at(room_line(bytes).as_bytes(), 0)))
}

fn room_line(bytes: u64) -> String {
    format!("{bytes:<20}\n")
}

pub(crate) fn remove(dir: &JobDir) -> io::Result<()> {
    tree::remove(&room_file(dir))?;
    tree::remove(&state_room_file(dir))?;
    tree::remove(&folder(dir))
}

/// Returns true for the paths in a container that [`remove`] removes.
pub(crate) fn contains(path: &Path) -> bool {
    let inside = path.strip_prefix(in_container(CONTROL_DIR));
    inside.is_ok_and(|rest| [SPOOL, SPOOL_ROOM, STATE_ROOM].iter().any(|name| rest.starts_with(name)))
}
