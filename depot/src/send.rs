//! A folder goes into the depot. Only the files that have changed since its last list travel.

use std::{
    fs,
    io::{self, ErrorKind},
    os::unix::ffi::OsStrExt,
    path::Path,
};

use gpun_core::Digest;
use gpun_proto::pb::{DepotEnter, FileEntry, FileList, depot_ask::Ask, file_entry::Kind};
use prost::Message;

use crate::{
    client::{self, Depot, NAMES_MAX},
    list,
    walk::{self, Way, at},
};

/// Is told how many bytes have gone, of how many.
pub type Progress<'a> = dyn FnMut(u64, u64) + 'a;

/// Sends what [`walk::walk`] has found in a user's folder, and gives the name of its list.
///
/// # Errors
/// A file cannot be read, or the depot refuses.
pub fn for_user(depot: &mut Depot, root: &Path, found: FileList, progress: &mut Progress<'_>) -> io::Result<Digest> {
    let folder = root.as_os_str().as_bytes().to_vec();
    let before = match client::names(&depot.ask(Ask::Latest(folder.clone()))?.names).next() {
        Some(name) => list::fetch(depot, name)?,
        None => FileList::default(),
    };
    let list = send(depot, root, found, &before, |old, new| old.stamp == new.stamp, progress)?;
    enter(depot, &list, folder)
}

/// Sends a job's folder as its result. `before` is the list with which it began, or its last result.
///
/// # Errors
/// As [`for_user`].
pub fn for_job(depot: &mut Depot, root: &Path, before: &FileList) -> io::Result<()> {
    // The stamps of that list may be another machine's.
    let list = send(depot, root, walk::walk(root, Way::Back(before))?, before, |_, _| true, &mut |_, _| {})?;
    enter(depot, &list, Vec::new()).map(drop)
}

fn send(
    depot: &mut Depot,
    root: &Path,
    mut list: FileList,
    before: &FileList,
    is_same: fn(&FileEntry, &FileEntry) -> bool,
    progress: &mut Progress<'_>,
) -> io::Result<FileList> {
    let before = list::by_path(before);
    let mut changed = Vec::new();
    for new in list.entries.iter_mut().filter(|entry| entry.kind() == Kind::File) {
        let looks = |entry: &FileEntry| (entry.kind(), entry.size, entry.modified_ns);
        match before
            .get(new.path.as_slice())
            .filter(|old| old.stamp != 0 && looks(old) == looks(new) && is_same(old, new))
        {
            Some(old) => (new.content, new.stamp) = (old.content.clone(), old.stamp),
            None => changed.push(new),
        }
    }
    let (mut gone, all) = (0, changed.iter().map(|entry| entry.size).sum());
    let is_single = root.is_file();
    for part in changed.chunks_mut(NAMES_MAX) {
        let mut sent = Vec::new();
        for entry in part {
            let path = if is_single { fs::canonicalize(root)? } else { root.join(list::path(entry)) };
            let file = match walk::open_plain(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                file => file.map_err(at(&path))?,
            };
            entry.size = entry.size.min(file.metadata()?.len());
            depot.put(entry.size, file).map_err(at(&path))?;
            gone += entry.size;
            progress(gone, all);
            sent.push(entry);
        }
        sent.into_iter().zip(depot.settle()?).for_each(|(entry, name)| entry.content = name.0.to_vec());
    }
    // Those that were deleted meanwhile.
    list.entries.retain(|entry| entry.kind() != Kind::File || !entry.content.is_empty());
    Ok(list)
}

fn enter(depot: &mut Depot, list: &FileList, folder: Vec<u8>) -> io::Result<Digest> {
    let bytes = list.encode_to_vec();
    depot.put(bytes.len() as u64, &*bytes)?;
    let name = depot.settle()?.pop().ok_or_else(|| io::Error::other("the depot has not named the list"))?;
    depot.ask(Ask::Enter(DepotEnter { list: name.0.to_vec(), folder })).map(|_| name)
}
