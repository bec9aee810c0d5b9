//! The layout of the depot's [files](crate::files), and the reading and receiving of lists and contents.
//!
//! | path | contents |
//! | --- | --- |
//! | `users/UID/files/NAME` | what a user has sent: files and their lists |
//! | `users/UID/latest/KEY` | the name of the last list of a folder |
//! | `users/UID/pins/NAME` | marks a list that was sent for a job which has not started yet |
//! | `users/UID/data/`, `users/UID/partial/` | see [`super::data`] |
//! | `users/UID/returned/` | see [`super::returned`] |
//! | `users/UID/jobs/JOB-TIME/` | see [`super::jobs`] |
//! | `images/` | see [`super::images`] |
//! | `new/` | in a folder: files that are being written, or have been discarded |
//! | `moving`, `moved` | in a folder: see [`super::host`] |

use std::{
    collections::{BTreeMap, HashSet},
    io::{self, BufReader, ErrorKind, Read, Write},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use gpun_core::Digest;
use gpun_depot::{
    client::{BUFFER, name},
    error::DepotError,
    list,
};
use gpun_proto::pb::FileList;
use parking_lot::Mutex;

use super::{
    catalog::{self, Catalogs},
    disk::{Disk, account::UserRoom},
    files::{FileWriter, Files, Folder, UNFINISHED, read_if_present, unreadable},
    quota::Quota,
    recall::Recall,
    stoppages::Stoppages,
};

/// How long a file that nothing refers to is kept. A younger one may belong to a list that is being sent, or to a job
/// that is being submitted.
pub(crate) const YOUNG: Duration = Duration::from_secs(3600);

/// For this long after it was sent or pinned, something does not give way to other files, because its job may be
/// about to be submitted.
pub(crate) const SUBMISSION_WAIT: Duration = Duration::from_secs(300);

/// How long something that no job names is kept after its last use.
pub(crate) const UNUSED: Duration = Duration::from_secs(30 * 86_400);

/// On a disk with less room than this, a discarded file is removed at once.
const DISCARD_ROOM_MIN: u64 = 8 << 30;

/// Stores files under the hashes of their contents, separately for each user.
pub(crate) struct BlobStore {
    pub(crate) root: PathBuf,
    pub files: Arc<dyn Files>,
    /// One of these two is `files`.
    folder: Option<Arc<Folder>>,
    pub catalogs: Option<Arc<Catalogs>>,
    pub disk: Disk,
    pub quota: Quota,
    /// `None` unless files are still in a released version's copy.
    pub(crate) recall: Mutex<Option<Arc<Recall>>>,
    pub(crate) stoppages: Stoppages,
    /// A file with an earlier time may have been through a power cut.
    opened: SystemTime,
    user_locks: Mutex<BTreeMap<u32, Arc<Mutex<()>>>>,
    /// The beginnings of large files that a connection is writing.
    pub(crate) busy_partials: Mutex<HashSet<PathBuf>>,
    returned_locks: Mutex<BTreeMap<u32, Arc<Mutex<()>>>>,
}

pub(crate) fn damaged(path: &Path) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("{} is damaged", path.display()))
}

/// Returns the paths in a folder, and none for anything else.
#[cfg(test)]
pub(crate) fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    crate::files::read_folder(folder).unwrap_or_default().into_iter()
}

/// Parses the last part of a path as the hash that names its contents.
pub(crate) fn name_of(path: &Path) -> Option<Digest> {
    Digest::from_hex(path.file_name()?.to_str()?)
}

/// A list that is cut off after an entry still decodes, so only its hash shows that it is whole.
fn check_name(path: &Path, hash: blake3::Hash) -> io::Result<()> {
    if name_of(path) == Some(Digest(hash.into())) { Ok(()) } else { Err(damaged(path)) }
}

/// Copies exactly `bytes` of a stream, and adds them to a hash.
pub(crate) fn copy_and_hash(
    from: &mut impl Read,
    to: &mut impl Write,
    bytes: u64,
    hasher: &mut blake3::Hasher,
) -> io::Result<()> {
    read_in_pieces(from, bytes, |piece| {
        hasher.update(piece);
        to.write_all(piece)
    })
}

fn read_in_pieces(from: &mut impl Read, bytes: u64, mut take: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
    let mut buffer = vec![0; bytes.min(BUFFER as u64) as usize];
    let mut left = bytes;
    while left > 0 {
        let piece = &mut buffer[..left.min(BUFFER as u64) as usize];
        from.read_exact(piece)?;
        take(piece)?;
        left -= piece.len() as u64;
    }
    Ok(())
}

impl BlobStore {
    /// Creates a store in which each user may have `user_max` bytes. The folder need not exist.
    pub(crate) fn new(root: PathBuf, user_max: u64, keep_free: u64) -> Self {
        let folder = Arc::new(Folder::new(root.clone()));
        let disk = Disk::new(Some(root.clone()), keep_free);
        Self { folder: Some(folder.clone()), ..Self::with_files(root, folder, disk, user_max) }
    }

    /// The limit of the quota has yet to be set.
    pub(crate) fn with_catalogs(catalogs: Arc<Catalogs>) -> Self {
        Self {
            catalogs: Some(catalogs.clone()),
            ..Self::with_files(catalog::ROOT.into(), catalogs, Disk::new(None, 0), 0)
        }
    }

    fn with_files(root: PathBuf, files: Arc<dyn Files>, disk: Disk, user_max: u64) -> Self {
        Self {
            root,
            files,
            folder: None,
            catalogs: None,
            disk,
            quota: Quota::new(user_max),
            recall: Mutex::default(),
            stoppages: Stoppages::default(),
            opened: SystemTime::now(),
            user_locks: Mutex::default(),
            busy_partials: Mutex::default(),
            returned_locks: Mutex::default(),
        }
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    pub(crate) fn images(&self) -> PathBuf {
        self.root.join("images")
    }

    /// Returns the folder of the files that are being written.
    pub(crate) fn unfinished(&self) -> PathBuf {
        self.root.join(UNFINISHED)
    }

    /// Returns the uids of all users who have a folder.
    pub(crate) fn users(&self) -> io::Result<Vec<u32>> {
        let folders = self.files.read_folder(&self.root.join("users"))?;
        Ok(folders.iter().filter_map(|path| path.file_name()?.to_str()?.parse().ok()).collect())
    }

    pub(crate) fn user(&self, uid: u32) -> PathBuf {
        self.root.join(format!("users/{uid}"))
    }

    /// Returns the path of a file that a user has sent, after fetching it if only a released copy has it.
    pub(crate) fn file(&self, uid: u32, name: Digest) -> PathBuf {
        let path = self.user(uid).join(format!("files/{name}"));
        self.recall_file(&path);
        path
    }

    /// Removes a user's file if its bytes do not match its name, so that it is sent again.
    ///
    /// A file in a folder gets its name before it is flushed, and after a power cut some file systems show its length without its
    /// bytes. A file is read for this at most once after the depot's start, because it then gets a new time.
    pub(crate) fn remove_if_damaged(&self, uid: u32, name: Digest) -> io::Result<()> {
        let path = self.file(uid, name);
        let Ok(metadata) = self.files.metadata(&path) else { return Ok(()) };
        if self.folder.is_none() || (self.opened..=SystemTime::now()).contains(&metadata.modified) {
            return Ok(());
        }
        let Ok(mut file) = self.files.open(&path) else { return Ok(()) };
        let length = file.size()?;
        let mut hasher = blake3::Hasher::new();
        copy_and_hash(&mut file, &mut io::sink(), length, &mut hasher)?;
        if hasher.finalize() == name.0 {
            return self.files.touch(&path);
        }
        tracing::warn!(uid, %name, "a file in the depot is damaged; removing it so that it is sent again");
        self.files.remove(&path)
    }

    /// Returns the lock that a sweep of a user's files holds. It comes before the locks of jobs, and whoever holds it
    /// must not charge the quota, which may sweep.
    pub(crate) fn user_lock(&self, uid: u32) -> Arc<Mutex<()>> {
        self.user_locks.lock().entry(uid).or_default().clone()
    }

    /// Returns the lock that is held while one of a user's records of [`super::returned`] is rewritten.
    pub(crate) fn returned_lock(&self, uid: u32) -> Arc<Mutex<()>> {
        self.returned_locks.lock().entry(uid).or_default().clone()
    }

    /// Checks that a user's files have each content of a list, with the size that the list claims.
    pub(crate) fn check_contents(&self, uid: u32, list: &FileList) -> Result<(), DepotError> {
        for entry in list::files(list) {
            let Some(size) = self.files.size(&self.file(uid, name(&entry.content)?)) else {
                return Err(DepotError::Missing(format!("the depot does not have {:?}", list::path(entry))));
            };
            if size != entry.size {
                return Err(DepotError::Invalid("a file list has a wrong size".to_owned()));
            }
        }
        Ok(())
    }

    /// Returns the file that holds the name of the last list of a user's folder.
    pub(crate) fn latest(&self, uid: u32, folder: &[u8]) -> PathBuf {
        self.user(uid).join(format!("latest/{}", blake3::hash(folder)))
    }

    /// Returns the path of the empty file that keeps a list from the collector until its job starts.
    pub(crate) fn pin(&self, uid: u32, list: Digest) -> PathBuf {
        self.user(uid).join(format!("pins/{list}"))
    }

    /// Returns the room that a user has now. Nothing gives way, so the caller may hold any lock.
    pub(crate) fn user_room(&self, uid: u32) -> io::Result<UserRoom> {
        if self.quota.used(uid).is_none() {
            self.count_quota(uid);
        }
        let in_quota = self.quota.limit().saturating_sub(self.quota.used(uid).unwrap_or(0));
        Ok(UserRoom { quota: self.quota.limit(), in_quota, on_disk: self.disk.balance()?.room() })
    }

    /// Replaces a user's sum in the quota with the size of the user's folder.
    pub(crate) fn count_quota(&self, uid: u32) {
        self.quota.set_used(uid, self.files.bytes_below(&self.user(uid)));
    }

    /// Begins a file for `path`, if the disk has room for that size.
    pub(crate) fn begin(&self, path: &Path, bytes: u64) -> io::Result<Box<dyn FileWriter>> {
        self.disk.reserve(bytes)?;
        self.files.create(path)
    }

    /// Writes exactly `bytes` of a stream into a new file for `folder`, and returns the name of its contents. The
    /// caller reserves the room.
    pub(crate) fn receive(
        &self,
        folder: &Path,
        from: &mut impl Read,
        bytes: u64,
    ) -> io::Result<(Box<dyn FileWriter>, Digest)> {
        let mut new = self.files.create(folder)?;
        let mut hasher = blake3::Hasher::new();
        copy_and_hash(from, &mut new, bytes, &mut hasher)?;
        Ok((new, Digest(hasher.finalize().into())))
    }

    /// Works like [`BlobStore::receive`] for an object of a checkpoint, whose name does not depend on these bytes.
    pub(super) fn receive_object(
        &self,
        folder: &Path,
        from: &mut impl Read,
        bytes: u64,
    ) -> io::Result<Box<dyn FileWriter>> {
        let mut new = self.files.create(folder)?;
        read_in_pieces(from, bytes, |piece| new.write_all(piece))?;
        new.start_writeback();
        Ok(new)
    }

    /// Removes a file's name now, and frees its blocks later, which takes much longer. A paused job may be waiting.
    pub(super) fn discard(&self, path: &Path) -> io::Result<()> {
        let has_room = self.disk.balance().is_ok_and(|balance| balance.room() >= DISCARD_ROOM_MIN);
        if has_room { self.files.remove_quickly(path) } else { self.files.remove(path) }
    }

    pub(super) fn remove_discarded(&self) {
        self.folder.iter().for_each(|folder| folder.remove_discarded());
    }

    /// Finds the files below a path that a store has lost or has got back. A folder shows that by itself.
    pub(crate) fn scrub_below(&self, path: &Path) -> io::Result<()> {
        self.catalogs.as_ref().map_or(Ok(()), |catalogs| catalogs.scrub_below(path))
    }

    /// Deletes the objects of the files that have been removed below a path. A folder has none.
    pub(crate) fn collect_objects(&self, top: &Path) -> io::Result<()> {
        self.catalogs.as_ref().map_or(Ok(()), |catalogs| catalogs.collect(top))
    }

    /// Reads a file that begins with the name of a list, and returns that name and the rest. These files are not
    /// flushed, so an empty one names no list.
    pub(crate) fn read_list_name(&self, path: &Path) -> io::Result<Option<(Digest, Vec<u8>)>> {
        let bytes = read_if_present(path, |path| self.files.read(path))?.unwrap_or_default();
        if bytes.is_empty() {
            return Ok(None);
        }
        let (list, rest) = bytes.split_first_chunk().ok_or_else(|| damaged(path))?;
        Ok(Some((Digest(*list), rest.to_vec())))
    }

    /// Reads a stored list of files, and checks it.
    pub(crate) fn read_list(&self, path: &Path) -> io::Result<FileList> {
        let bytes = self.files.read_at_most(path, list::BYTES_MAX)?;
        let list = list::decode(&bytes)?;
        check_name(path, blake3::hash(&bytes))?;
        Ok(list)
    }

    /// Calls `visit` with the name of each content in a stored list. Unlike [`Self::read_list`], this takes little
    /// memory.
    pub(crate) fn visit_list(&self, path: &Path, visit: impl FnMut(Digest)) -> io::Result<()> {
        list::visit_contents(BufReader::new(self.files.open(path)?), visit)
    }

    /// Works like [`Self::visit_list`] for a collector: it succeeds only if it has visited all that the file has ever
    /// named.
    ///
    /// A submission may name a list that was never sent, or a file that is not a list. Those name nothing.
    pub(crate) fn visit_whole_list(&self, path: &Path, visit: impl FnMut(Digest)) -> io::Result<()> {
        let Some(file) = read_if_present(path, |path| self.files.open(path))? else { return Ok(()) };
        let mut hasher = blake3::Hasher::new();
        let length =
            io::copy(&mut file.take(list::BYTES_MAX + 1), &mut hasher).map_err(|error| unreadable(path, &error))?;
        if length > list::BYTES_MAX {
            return Ok(());
        }
        check_name(path, hasher.finalize())?;
        match self.visit_list(path, visit) {
            Err(error) if error.kind() != ErrorKind::InvalidData => Err(unreadable(path, &error)),
            _ => Ok(()),
        }
    }
}
