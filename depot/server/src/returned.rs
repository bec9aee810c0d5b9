//! Remembers the paths that jobs have returned to each folder, so that later jobs get those files although git ignores
//! them.
//!
//! A *record* in `users/UID/returned/` holds absolute paths, each ended by a zero byte, the latest last. It outlasts its
//! jobs. Its name is [`NAME_START`] and a hash for each part of the folder's path, so the names alone tell which records
//! are about the folders above and below one. Released versions wrote a record for each job, which may be about any
//! folder.

use std::{
    collections::HashSet,
    io,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    time::Duration,
};

use gpun_depot::list;
use gpun_host::file::ignore_not_found;
use gpun_proto::pb::{FileEntry, FileList};

use super::{
    files::if_found,
    store::{BlobStore, UNUSED},
};

const NAME_START: &str = "in";

/// The most parts of a path that a record's name has hashes for. Deeper folders share a record.
const NAME_PARTS_MAX: usize = 24;

/// A job chooses the paths, so a record forgets the oldest beyond this size, and an answer leaves them out.
const PATHS_MAX_BYTES: usize = 32 << 20;

/// How long a folder's record is kept after the last job from that folder.
const REMEMBERED_FOR: Duration = Duration::from_secs(366 * 86_400);

fn records_folder(store: &BlobStore, uid: u32) -> PathBuf {
    store.user(uid).join("returned")
}

fn record_name(folder: &Path) -> String {
    let mut name = NAME_START.to_owned();
    for part in folder.iter().take(NAME_PARTS_MAX) {
        name.push('-');
        name.push_str(&blake3::hash(part.as_bytes()).to_hex()[..8]);
    }
    name
}

/// Returns the name of a folder's record, and `None` for any other file.
fn name_of_record(file: &Path) -> Option<&str> {
    file.file_name()?.to_str().filter(|name| name.starts_with(NAME_START) && !name.contains('.'))
}

fn read_record(store: &BlobStore, file: &Path) -> io::Result<Vec<u8>> {
    Ok(if_found(store.files.read(file))?.unwrap_or_default())
}

fn paths_in(record: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    record.split(|byte| *byte == 0).filter(|path| !path.is_empty())
}

/// Records the paths in a folder that a delivery has written, and forgets those that it has deleted.
pub(crate) fn remember(
    store: &BlobStore,
    uid: u32,
    folder: &Path,
    written: &[Vec<u8>],
    deleted: &[Vec<u8>],
) -> io::Result<()> {
    if written.is_empty() && deleted.is_empty() {
        return Ok(());
    }
    let file = records_folder(store, uid).join(record_name(folder));
    // Several jobs may deliver at once. The user's lock does not serve, because it must be taken before a job's.
    let lock = store.returned_lock(uid);
    let _held = lock.lock();

    let absolute = |path: &Vec<u8>| list::join_path(folder.as_os_str().as_bytes(), path);
    let changed: HashSet<Vec<u8>> = written.iter().chain(deleted).map(absolute).collect();
    let old = read_record(store, &file)?;
    let mut new = Vec::new();
    for path in paths_in(&old).filter(|path| !changed.contains(*path)) {
        new.extend_from_slice(path);
        new.push(0);
    }
    for path in written {
        new.extend(absolute(path));
        new.push(0);
    }
    if let Some(excess) = new.len().checked_sub(PATHS_MAX_BYTES) {
        let cut_path_bytes = new[excess..].iter().take_while(|byte| **byte != 0).count();
        new.drain(..excess + cut_path_bytes);
    }
    store.files.replace(&file, &new)
}

/// Returns the paths in a folder that jobs have returned, and the folders above them. The entries have only paths.
pub(crate) fn paths_below(store: &BlobStore, uid: u32, folder: &Path) -> io::Result<FileList> {
    let own_name = record_name(folder);
    let mut found: HashSet<Vec<u8>> = HashSet::new();
    let mut bytes = 0;
    for file in store.files.read_folder(&records_folder(store, uid))? {
        match name_of_record(&file) {
            Some(name) if name.starts_with(&own_name) || own_name.starts_with(name) => {
                ignore_not_found(store.files.touch(&file))?
            }
            None if file.extension().is_none() => {}
            _ => continue,
        }
        for absolute in paths_in(&read_record(store, &file)?).rev() {
            let Ok(inside) = list::as_path(absolute).strip_prefix(folder) else { continue };
            let inside = inside.as_os_str().as_bytes();
            for path in list::ancestors(inside).chain([inside]).rev() {
                if path.is_empty() || bytes > PATHS_MAX_BYTES || !found.insert(path.to_vec()) {
                    break;
                }
                bytes += path.len();
            }
        }
    }
    Ok(FileList { entries: found.into_iter().map(|path| FileEntry { path, ..FileEntry::default() }).collect() })
}

pub(crate) fn remove_unused(store: &BlobStore, uid: u32) -> io::Result<()> {
    for file in store.files.read_folder(&records_folder(store, uid))? {
        let lifetime = if name_of_record(&file).is_some() { REMEMBERED_FOR } else { UNUSED };
        if store.files.age(&file) > lifetime {
            store.files.remove(&file)?;
        }
    }
    Ok(())
}
