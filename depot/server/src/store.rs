//! The layout of the depot's folder, which only root can enter, and the ways to write into it safely.
//!
//! | path | contents |
//! | --- | --- |
//! | `users/UID/files/NAME` | what a user has sent: files and their lists |
//! | `users/UID/latest/KEY` | the name of the last list of a folder |
//! | `users/UID/pins/NAME` | marks a list that was sent for a job which has not started yet |
//! | `users/UID/data/`, `users/UID/partial/` | see [`super::data`] |
//! | `users/UID/returned/` | see [`super::returned`] |
//! | `users/UID/jobs/JOB-TIME/` | see [`super::jobs`] |
//! | `users/mark` | see [`super::copy`] |
//! | `images/` | see [`super::images`] |
//! | `new/` | files that are being written, or have been discarded |

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, DirBuilder, File},
    io::{self, BufReader, ErrorKind, Read, Write},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, SystemTime},
};

use gpun_core::Digest;
use gpun_depot::{
    client::{BUFFER, name},
    error::DepotError,
    list,
};
use gpun_host::{file::ignore_not_found, log::Discard as _};
use gpun_proto::pb::FileList;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use parking_lot::Mutex;

use super::{
    copy::Recall,
    disk::{Disk, account::UserRoom},
    quota::Quota,
    stoppages::Stoppages,
};

/// How long a file that nothing refers to is kept. A younger one may belong to a list that is being sent, or to a job
/// that is being submitted.
pub const YOUNG: Duration = Duration::from_secs(3600);

/// For this long after it was sent or pinned, something does not give way to other files, because its job may be
/// about to be submitted.
pub const SUBMISSION_WAIT: Duration = Duration::from_secs(300);

/// How long something that no job names is kept after its last use.
pub const UNUSED: Duration = Duration::from_secs(30 * 86_400);

/// Up to this many files are flushed one by one, and more with their whole disk.
pub const FLUSHED_SINGLY_MAX: usize = 16;

/// With more files than this, [`BlobStore::flush_apart`] flushes the whole disk after all.
const FLUSHED_APART_MAX: usize = 16_384;

/// Files that are flushed at the same time share a commit of the journal and a flush of the disk's cache.
const FLUSHES_AT_ONCE: usize = 32;

/// The extension of the files that wait for [`BlobStore::remove_discarded`].
const DISCARDED: &str = "discarded";

/// On a disk with less room than this, a discarded file is removed at once.
const DISCARD_ROOM_MIN: u64 = 8 << 30;

/// Stores files under the hashes of their contents, separately for each user.
pub struct BlobStore {
    pub(crate) root: PathBuf,
    pub disk: Disk,
    pub quota: Quota,
    pub recall: Recall,
    pub(crate) stoppages: Stoppages,
    /// A file with an earlier time may have been through a power cut.
    opened: SystemTime,
    user_locks: Mutex<BTreeMap<u32, Arc<Mutex<()>>>>,
    /// The number of calls of [`Self::note_write`], by user.
    writes: Mutex<BTreeMap<u32, u64>>,
}

/// A file that is being written. It is removed unless it is [kept](NewFile::keep).
pub struct NewFile {
    path: PathBuf,
    pub file: File,
}

impl NewFile {
    /// Has the kernel begin to write the file to the disk, so that a later flush has less to wait for.
    pub(super) fn start_writeback(&self) {
        // The advice only saves time.
        posix_fadvise(&self.file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).log_err();
    }

    /// Moves the file to its final path. This does not flush it.
    pub fn keep(self, at: &Path) -> io::Result<()> {
        in_folder(at, || fs::rename(&self.path, at))
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        fs::remove_file(&self.path).log_err();
    }
}

/// Calls `act`, which creates `path`, and once more after making the path's folder if that was missing.
pub fn in_folder<T>(path: &Path, act: impl Fn() -> io::Result<T>) -> io::Result<T> {
    match act() {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(path))?;
            act()
        }
        done => done,
    }
}

/// Calls `read` with a path. Returns `None` only if nothing is there, and names the path in any other error.
pub(crate) fn read_if_present<'a, T>(
    path: &'a Path,
    read: impl FnOnce(&'a Path) -> io::Result<T>,
) -> io::Result<Option<T>> {
    match read(path) {
        Ok(found) => Ok(Some(found)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(unreadable(path, &error)),
    }
}

pub(crate) fn unreadable(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot read {}: {error}", path.display()))
}

pub(crate) fn damaged(path: &Path) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("{} is damaged", path.display()))
}

/// Returns the paths in a folder. A missing folder counts as empty, but one that cannot be read does not.
pub(crate) fn read_folder(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let Some(entries) = read_if_present(folder, fs::read_dir)? else { return Ok(Vec::new()) };
    let paths: io::Result<Vec<PathBuf>> = entries.map(|entry| Ok(entry?.path())).collect();
    paths.map_err(|error| unreadable(folder, &error))
}

/// Returns the paths in a folder, and none for anything else.
#[cfg(test)]
pub fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    read_folder(folder).unwrap_or_default().into_iter()
}

/// Reads a file that begins with the name of a list, and returns that name and the rest. These files are not flushed,
/// so an empty one names no list.
pub(crate) fn read_list_name(path: &Path) -> io::Result<Option<(Digest, Vec<u8>)>> {
    let bytes = read_if_present(path, fs::read)?.unwrap_or_default();
    if bytes.is_empty() {
        return Ok(None);
    }
    let (list, rest) = bytes.split_first_chunk().ok_or_else(|| damaged(path))?;
    Ok(Some((Digest(*list), rest.to_vec())))
}

/// Parses the last part of a path as the hash that names its contents.
pub fn name_of(path: &Path) -> Option<Digest> {
    Digest::from_hex(path.file_name()?.to_str()?)
}

/// Returns how long ago a file was written or [touched](touch). That is zero if the file is missing.
pub fn age(path: &Path) -> Duration {
    let written = fs::symlink_metadata(path).and_then(|metadata| metadata.modified());
    written.ok().and_then(|at| at.elapsed().ok()).unwrap_or_default()
}

/// Marks a file as used now.
pub fn touch(path: &Path) -> io::Result<()> {
    File::open(path)?.set_modified(SystemTime::now())
}

/// Reads a stored list of files, and checks it.
pub fn read_list(path: &Path) -> io::Result<FileList> {
    let mut bytes = Vec::new();
    File::open(path)?.take(list::BYTES_MAX).read_to_end(&mut bytes)?;
    let list = list::decode(&bytes)?;
    check_name(path, blake3::hash(&bytes))?;
    Ok(list)
}

/// A list that is cut off after an entry still decodes, so only its hash shows that it is whole.
fn check_name(path: &Path, hash: blake3::Hash) -> io::Result<()> {
    if name_of(path) == Some(Digest(hash.into())) { Ok(()) } else { Err(damaged(path)) }
}

/// Calls `visit` with the name of each content in a stored list. Unlike [`read_list`], this takes little memory.
pub fn visit_list(path: &Path, visit: impl FnMut(Digest)) -> io::Result<()> {
    list::visit_contents(BufReader::new(File::open(path)?), visit)
}

/// Works like [`visit_list`] for a collector: it succeeds only if it has visited all that the file has ever named.
///
/// A submission may name a list that was never sent, or a file that is not a list. Those name nothing.
pub(crate) fn visit_whole_list(path: &Path, visit: impl FnMut(Digest)) -> io::Result<()> {
    let Some(file) = read_if_present(path, File::open)? else { return Ok(()) };
    let mut hasher = blake3::Hasher::new();
    let length =
        io::copy(&mut file.take(list::BYTES_MAX + 1), &mut hasher).map_err(|error| unreadable(path, &error))?;
    if length > list::BYTES_MAX {
        return Ok(());
    }
    check_name(path, hasher.finalize())?;
    match visit_list(path, visit) {
        Err(error) if error.kind() != ErrorKind::InvalidData => Err(unreadable(path, &error)),
        _ => Ok(()),
    }
}

/// Copies exactly `bytes` of a stream, and adds them to a hash.
pub fn copy_and_hash(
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
    pub fn new(root: PathBuf, user_max: u64, keep_free: u64) -> Self {
        Self {
            disk: Disk::new(root.clone(), keep_free),
            root,
            quota: Quota::new(user_max),
            recall: Recall::default(),
            stoppages: Stoppages::default(),
            opened: SystemTime::now(),
            user_locks: Mutex::default(),
            writes: Mutex::default(),
        }
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn images(&self) -> PathBuf {
        self.root.join("images")
    }

    /// Returns the folder of the files that are being written.
    pub fn unfinished(&self) -> PathBuf {
        self.root.join("new")
    }

    /// Returns the uids of all users who have a folder.
    pub fn users(&self) -> io::Result<Vec<u32>> {
        let folders = read_folder(&self.root.join("users"))?;
        Ok(folders.iter().filter_map(|path| path.file_name()?.to_str()?.parse().ok()).collect())
    }

    pub fn user(&self, uid: u32) -> PathBuf {
        self.root.join(format!("users/{uid}"))
    }

    /// Has the depot's copy look at the folders of the user whose file this is. Call it after the file is written.
    pub(super) fn note_write(&self, path: &Path) {
        let user = path.strip_prefix(self.root.join("users")).ok().and_then(|below| below.iter().next());
        if let Some(uid) = user.and_then(|name| name.to_str()?.parse().ok()) {
            *self.writes.lock().entry(uid).or_default() += 1;
        }
    }

    pub(super) fn write_count(&self, uid: u32) -> u64 {
        self.writes.lock().get(&uid).copied().unwrap_or(0)
    }

    /// Returns the path of a file that a user has sent, after fetching it if only the depot's copy has it.
    pub fn file(&self, uid: u32, name: Digest) -> PathBuf {
        let path = self.user(uid).join(format!("files/{name}"));
        self.recall_file(uid, name, &path);
        path
    }

    /// Removes a user's file if its bytes do not match its name, so that it is sent again.
    ///
    /// A file gets its name before it is flushed, and after a power cut some file systems show its length without its
    /// bytes. A file is read for this at most once after the depot's start, because it then gets a new time.
    pub fn remove_if_damaged(&self, uid: u32, name: Digest) -> io::Result<()> {
        let path = self.file(uid, name);
        let Ok(metadata) = fs::metadata(&path) else { return Ok(()) };
        if (self.opened..=SystemTime::now()).contains(&metadata.modified()?) {
            return Ok(());
        }
        let Ok(mut file) = File::open(&path) else { return Ok(()) };
        let length = file.metadata()?.len();
        let mut hasher = blake3::Hasher::new();
        copy_and_hash(&mut file, &mut io::sink(), length, &mut hasher)?;
        if hasher.finalize() == name.0 {
            return file.set_modified(SystemTime::now());
        }
        tracing::warn!(uid, %name, "a file in the depot is damaged; removing it so that it is sent again");
        ignore_not_found(fs::remove_file(path))
    }

    /// Returns the lock that a sweep of a user's files holds. It comes before the locks of jobs, and whoever holds it
    /// must not charge the quota, which may sweep.
    pub fn user_lock(&self, uid: u32) -> Arc<Mutex<()>> {
        self.user_locks.lock().entry(uid).or_default().clone()
    }

    /// Checks that a user's files have each content of a list, with the size that the list claims.
    pub fn check_contents(&self, uid: u32, list: &FileList) -> Result<(), DepotError> {
        for entry in list::files(list) {
            let Ok(metadata) = fs::metadata(self.file(uid, name(&entry.content)?)) else {
                return Err(DepotError::Missing(format!("the depot does not have {:?}", list::path(entry))));
            };
            if metadata.len() != entry.size {
                return Err(DepotError::Invalid("a file list has a wrong size".to_owned()));
            }
        }
        Ok(())
    }

    /// Returns the file that holds the name of the last list of a user's folder.
    pub fn latest(&self, uid: u32, folder: &[u8]) -> PathBuf {
        self.user(uid).join(format!("latest/{}", blake3::hash(folder)))
    }

    /// Returns the path of the empty file that keeps a list from the collector until its job starts.
    pub fn pin(&self, uid: u32, list: Digest) -> PathBuf {
        self.user(uid).join(format!("pins/{list}"))
    }

    /// Returns the room that a user has now. Nothing gives way, so the caller may hold any lock.
    pub fn user_room(&self, uid: u32) -> io::Result<UserRoom> {
        if self.quota.used(uid).is_none() {
            self.quota.count(uid, &self.user(uid));
        }
        let in_quota = self.quota.limit().saturating_sub(self.quota.used(uid).unwrap_or(0));
        Ok(UserRoom { quota: self.quota.limit(), in_quota, on_disk: self.disk.balance()?.room() })
    }

    /// Begins a file, if the disk has room for that size.
    pub fn begin(&self, bytes: u64) -> io::Result<NewFile> {
        self.disk.reserve(bytes)?;
        self.create()
    }

    fn new_path(&self) -> PathBuf {
        self.unfinished().join(format!("{:x}", rand::random::<u128>()))
    }

    fn create(&self) -> io::Result<NewFile> {
        let path = self.new_path();
        Ok(NewFile { file: in_folder(&path, || File::create_new(&path))?, path })
    }

    /// Writes exactly `bytes` of a stream into a new file, and returns the name of its contents. The caller reserves
    /// the room.
    pub fn receive(&self, from: &mut impl Read, bytes: u64) -> io::Result<(NewFile, Digest)> {
        let mut new = self.create()?;
        let mut hasher = blake3::Hasher::new();
        copy_and_hash(from, &mut new.file, bytes, &mut hasher)?;
        Ok((new, Digest(hasher.finalize().into())))
    }

    /// Works like [`BlobStore::receive`] for an object of a checkpoint, whose name does not depend on these bytes.
    pub(super) fn receive_object(&self, from: &mut impl Read, bytes: u64) -> io::Result<NewFile> {
        let mut new = self.create()?;
        read_in_pieces(from, bytes, |piece| new.file.write_all(piece))?;
        Ok(new)
    }

    /// Removes a file's name now, and frees its blocks later, which takes much longer. A paused job may be waiting.
    pub(super) fn discard(&self, path: &Path) -> io::Result<()> {
        let has_room = self.disk.balance().is_ok_and(|balance| balance.room() >= DISCARD_ROOM_MIN);
        if has_room && fs::rename(path, self.new_path().with_extension(DISCARDED)).is_ok() {
            return Ok(());
        }
        ignore_not_found(fs::remove_file(path))
    }

    pub(super) fn remove_discarded(&self) {
        // The sweep of interrupted writes reads this folder too, and tells the operator.
        let listed = read_folder(&self.unfinished());
        let paths = listed.inspect_err(|error| tracing::debug!(%error, "cannot list the discarded files"));
        for path in paths.iter().flatten().filter(|path| path.extension().is_some_and(|end| end == DISCARDED)) {
            ignore_not_found(fs::remove_file(path)).warn_err("cannot remove a discarded file from the depot");
        }
    }

    /// Returns once these files, and their names, would outlast a power cut.
    pub fn flush(&self, files: &[PathBuf]) -> io::Result<()> {
        if files.len() > FLUSHED_SINGLY_MAX {
            return self.flush_all();
        }
        let folders: BTreeSet<&Path> = files.iter().filter_map(|file| file.parent()).collect();
        files.iter().map(PathBuf::as_path).chain(folders).try_for_each(flush_path)
    }

    /// Works like [`BlobStore::flush`] for the many files of a checkpoint, and for all folders above them. A paused job
    /// then does not wait for what others have written to the same disk.
    pub(super) fn flush_apart(&self, files: &[PathBuf]) -> io::Result<()> {
        if files.len() > FLUSHED_APART_MAX {
            return self.flush_all();
        }
        let paths = with_folders(files, &self.root);
        thread::scope(|scope| -> io::Result<()> {
            let mut flushers = Vec::new();
            for share in paths.chunks(paths.len().div_ceil(FLUSHES_AT_ONCE).max(1)) {
                let flush_share = move || share.iter().copied().try_for_each(flush_path);
                flushers.push(thread::Builder::new().spawn_scoped(scope, flush_share)?);
            }
            for flusher in flushers {
                flusher.join().map_err(|_| io::Error::other("a thread that flushes files has crashed"))??;
            }
            Ok(())
        })
    }

    /// Flushes the whole file system of the depot.
    pub fn flush_all(&self) -> io::Result<()> {
        Ok(nix::unistd::syncfs(File::open(&self.root)?)?)
    }
}

/// Flushes a file or a folder, unless it has been removed.
fn flush_path(path: &Path) -> io::Result<()> {
    ignore_not_found(File::open(path).and_then(|file| file.sync_all()))
}

/// Returns the files and the folders above them, up to `root`, each once.
fn with_folders<'a>(files: &'a [PathBuf], root: &Path) -> Vec<&'a Path> {
    let mut paths = BTreeSet::new();
    for file in files {
        paths.insert(file.as_path());
        paths.extend(file.ancestors().take_while(|folder| folder.starts_with(root)));
    }
    paths.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_is_flushed_with_its_folders_and_a_failure_is_reported() {
        let files = ["/d/job/chunks/a", "/d/job/chunks/b"].map(PathBuf::from);
        let expected = ["/d", "/d/job", "/d/job/chunks", "/d/job/chunks/a", "/d/job/chunks/b"].map(Path::new);
        assert_eq!(with_folders(&files, Path::new("/d")), expected);

        let root = tempfile::tempdir().unwrap();
        let store = BlobStore::new(root.path().to_owned(), 0, 0);
        let file = root.path().join("file");
        fs::write(&file, "bytes").unwrap();
        store.flush_apart(&[]).unwrap();
        store.flush_apart(&[file.clone(), root.path().join("removed")]).unwrap();
        assert_eq!(store.flush_apart(&[file.join("below")]).unwrap_err().kind(), ErrorKind::NotADirectory);
    }
}
