//! Sends a folder to the depot. Only the files that have changed since its last list travel.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::{Path, PathBuf},
};

use gpun_core::Digest;
use gpun_proto::pb::{DepotEnter, FileEntry, FileList, depot_ask::Ask, file_entry::Kind};
use prost::Message;

use crate::{
    client::{self, Depot},
    error::{DepotError, if_present},
    folder::{OpenFolder, is_unchanged},
    list,
    upload::{Upload, send_unnamed},
    walk::{self},
};

/// A file has no stamp if it changed in the last seconds before its list was made. This many different seconds are tried for it.
const UNSTAMPED_SECONDS_MAX: usize = 3;

/// Receives the number of bytes sent so far, and the total to send.
pub type Progress<'a> = dyn FnMut(u64, u64) + 'a;

/// Sends what [`walk::walk`] has found in a user's folder, and returns the name of its list.
pub fn for_user(depot: &mut Depot, root: &Path, found: FileList, progress: &mut Progress<'_>) -> io::Result<Digest> {
    Ok(send_for_user(depot, root, &found, None, progress)?)
}

/// Like [`for_user`]. If the folder is unchanged since the list `expected` was made of it, that name is returned.
pub(crate) fn send_for_user(
    depot: &mut Depot,
    root: &Path,
    found: &FileList,
    expected: Option<Digest>,
    progress: &mut Progress<'_>,
) -> Result<Digest, DepotError> {
    let folder = root.as_os_str().as_bytes();
    let mut before = latest_list(depot, folder)?;
    loop {
        let mut list = match send_changed(depot, root, found.clone(), &before, progress).map_err(DepotError::from) {
            // In a full quota the last list gives way, but the depot keeps an image that a job uses.
            Err(refusal @ DepotError::NoRoom(_)) if root.is_file() => {
                return enter_unsent(depot, root, found.clone()).map_err(|_| refusal);
            }
            sent => sent?,
        };
        if let Some(expected) = expected {
            restore_stamps(root, &mut list, expected);
        }
        match enter(depot, &list, folder) {
            // The depot has removed files of the last list to make room.
            Err(DepotError::Missing(_)) if !before.entries.is_empty() => before = FileList::default(),
            entered => return entered,
        }
    }
}

/// Enters the list of a single file, which succeeds only if the depot has that already.
fn enter_unsent(depot: &mut Depot, file: &Path, mut list: FileList) -> Result<Digest, DepotError> {
    let content = blake3::Hasher::new().update_reader(walk::open_plain(&file.canonicalize()?)?)?.finalize();
    for entry in &mut list.entries {
        entry.content = content.as_bytes().to_vec();
    }
    enter(depot, &list, file.as_os_str().as_bytes())
}

/// Returns at most how much of the quota [`for_user`] would take for the files of a folder.
pub(crate) fn unsent_bytes(depot: &mut Depot, root: &Path, found: &FileList) -> io::Result<u64> {
    Ok(sum_charged(&unsent_files(depot, root, found)?))
}

/// Returns what these files take of a quota.
pub(crate) fn sum_charged(files: &[&FileEntry]) -> u64 {
    files.iter().map(|file| list::charged_size(file)).fold(0, u64::saturating_add)
}

/// Returns the files of a folder that [`for_user`] would send.
pub(crate) fn unsent_files<'a>(depot: &mut Depot, root: &Path, found: &'a FileList) -> io::Result<Vec<&'a FileEntry>> {
    let before = latest_list(depot, root.as_os_str().as_bytes())?;
    let before = list::by_path(&before);
    let is_sent = |file: &FileEntry| before.get(file.path.as_slice()).is_some_and(|old| is_unchanged(old, file));
    Ok(list::files(found).filter(|file| !is_sent(file)).collect())
}

fn latest_list(depot: &mut Depot, folder: &[u8]) -> io::Result<FileList> {
    let Some(name) = client::names(&depot.ask(Ask::Latest(folder.to_vec()))?.names).next() else {
        return Ok(FileList::default());
    };
    Ok(if_present(list::fetch(depot, name))?.unwrap_or_default())
}

/// The files of a list on disk.
enum LocalFiles {
    /// An image that is one file.
    Single(PathBuf),
    Folder(OpenFolder),
}

impl LocalFiles {
    fn new(root: &Path) -> io::Result<Self> {
        Ok(if root.is_file() { Self::Single(fs::canonicalize(root)?) } else { Self::Folder(OpenFolder::open(root)?) })
    }

    fn open(&self, entry: &FileEntry) -> io::Result<File> {
        match self {
            Self::Single(path) => walk::open_plain(path),
            Self::Folder(folder) => folder.open_file(&entry.path),
        }
    }
}

/// Sends the files that `before` does not have, and returns the list with the names of all contents.
fn send_changed(
    depot: &mut Depot,
    root: &Path,
    mut list: FileList,
    before: &FileList,
    progress: &mut Progress<'_>,
) -> io::Result<FileList> {
    let before = list::by_path(before);
    for entry in list.entries.iter_mut().filter(|entry| entry.kind() == Kind::File) {
        match before.get(entry.path.as_slice()) {
            Some(old) if is_unchanged(old, entry) => entry.content = old.content.clone(),
            _ => entry.content.clear(),
        }
    }
    let local = LocalFiles::new(root)?;
    send_unnamed(depot, &mut list, root, &|entry| local.open(entry), progress)?;
    Ok(list)
}

/// Makes the list of an unchanged folder equal to an earlier one, of which only the name is known. The two differ in the stamps of
/// the files that were new then.
///
/// The depot compares the names of the two lists to learn whether a folder whose copy it has lost is still as it was
/// submitted.
fn restore_stamps(root: &Path, list: &mut FileList, expected: Digest) {
    let changed_s: Vec<Option<i64>> = list.entries.iter().map(|entry| change_time_s(root, entry)).collect();
    let seconds: BTreeSet<i64> = changed_s.iter().flatten().copied().collect();
    for newest_s in seconds.into_iter().rev().take(UNSTAMPED_SECONDS_MAX) {
        if blake3::hash(&list.encode_to_vec()) == expected.0 {
            return;
        }
        for (entry, changed_s) in list.entries.iter_mut().zip(&changed_s) {
            if *changed_s == Some(newest_s) {
                entry.stamp = 0;
            }
        }
    }
}

fn change_time_s(root: &Path, entry: &FileEntry) -> Option<i64> {
    if entry.kind() != Kind::File {
        return None;
    }
    let path = if root.is_file() { root.to_owned() } else { root.join(list::path(entry)) };
    Some(fs::metadata(path).ok()?.ctime())
}

/// Stores a list and records it as the latest of `folder`, so that the next submission sends only what has changed. An
/// empty `folder` makes it the job's result instead.
fn enter(depot: &mut Depot, list: &FileList, folder: &[u8]) -> Result<Digest, DepotError> {
    let bytes = list.encode_to_vec();
    let name = Digest(blake3::hash(&bytes).into());
    let mut upload = Upload::new(depot);
    upload.put((), bytes.len() as u64, &*bytes)?;
    upload.finish()?;
    depot.ask(Ask::Enter(DepotEnter { list: name.0.to_vec(), folder: folder.to_vec() }))?;
    Ok(name)
}
