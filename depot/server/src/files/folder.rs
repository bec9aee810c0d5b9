//! The depot's files in a folder of one controller's machine, which only root can enter.

use std::{
    collections::{BTreeSet, HashSet},
    fs::{self, DirBuilder, File},
    io::{self, ErrorKind, Seek, SeekFrom, Write},
    os::unix::fs::{DirBuilderExt, MetadataExt},
    path::{Path, PathBuf},
    thread,
    time::SystemTime,
};

use gpun_host::{
    file::{self, ignore_not_found},
    log::Discard as _,
};
use nix::fcntl::{FallocateFlags, PosixFadviseAdvice, fallocate, posix_fadvise};
use parking_lot::RwLock;

use super::{FileReader, FileWriter, Files, Metadata, OUTAGE, read_if_present, unreadable};
use crate::quota::BLOCK_BYTES;

/// The folder of the files that are being written, or wait for their removal.
pub(crate) const UNFINISHED: &str = "new";

/// The extension of the files that wait for [`Folder::remove_discarded`].
const DISCARDED: &str = "discarded";

/// Up to this many files are flushed one by one, and more with their whole disk.
pub(crate) const FLUSHED_SINGLY_MAX: usize = 16;

/// With more files than this, [`Files::flush_apart`] flushes the whole disk after all.
const FLUSHED_APART_MAX: usize = 16_384;

/// Files that are flushed at the same time share a commit of the journal and a flush of the disk's cache.
const FLUSHES_AT_ONCE: usize = 32;

pub(crate) struct Folder {
    root: PathBuf,
    /// Each change holds it for reading, so none is under way once it is set.
    is_closed: RwLock<bool>,
}

impl Folder {
    /// The folder need not exist.
    pub(crate) fn new(root: PathBuf) -> Self {
        Self { root, is_closed: RwLock::new(false) }
    }

    fn change<T>(&self, change: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let is_closed = self.is_closed.read();
        if *is_closed { Err(io::Error::new(OUTAGE, "the depot is moving into its store")) } else { change() }
    }

    /// A flush does not hold up [`Files::close`], but must not be confirmed after it.
    fn confirm(&self, flushed: io::Result<()>) -> io::Result<()> {
        self.change(|| flushed)
    }

    fn new_path(&self) -> PathBuf {
        self.root.join(UNFINISHED).join(format!("{:x}", rand::random::<u128>()))
    }

    /// Frees the room of the files that were removed quickly.
    pub(crate) fn remove_discarded(&self) {
        // The sweep of interrupted writes reads this folder too, and tells the operator.
        let listed = read_folder(&self.root.join(UNFINISHED));
        let paths = listed.inspect_err(|error| tracing::debug!(%error, "cannot list the discarded files"));
        for path in paths.iter().flatten().filter(|path| path.extension().is_some_and(|end| end == DISCARDED)) {
            ignore_not_found(fs::remove_file(path)).warn_err("cannot remove a discarded file from the depot");
        }
    }
}

impl Files for Folder {
    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        let found = fs::metadata(path)?;
        Ok(Metadata {
            size: found.len(),
            modified: found.modified()?,
            is_folder: found.is_dir(),
            is_linked: found.is_file() && found.nlink() > 1,
        })
    }

    fn read_folder(&self, folder: &Path) -> io::Result<Vec<PathBuf>> {
        read_folder(folder)
    }

    fn bytes_below(&self, top: &Path) -> u64 {
        bytes_below(top)
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn FileReader>> {
        Ok(Box::new(File::open(path)?))
    }

    fn create(&self, _: &Path) -> io::Result<Box<dyn FileWriter>> {
        let path = self.new_path();
        let file = self.change(|| in_folder(&path, || File::create_new(&path)))?;
        Ok(Box::new(WrittenFile { file, path, is_temporary: true }))
    }

    fn append(&self, path: &Path, length: u64) -> io::Result<Box<dyn FileWriter>> {
        self.change(|| {
            let mut file = in_folder(path, || File::options().write(true).create(true).truncate(false).open(path))?;
            if file.seek(SeekFrom::End(0))? != length {
                file.set_len(length)?;
                file.seek(SeekFrom::End(0))?;
            }
            Ok(Box::new(WrittenFile { file, path: path.to_owned(), is_temporary: false }) as _)
        })
    }

    fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        self.change(|| in_folder(path, || file::replace_unsynced(path, bytes, 0o600)))
    }

    fn replace(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        self.change(|| in_folder(path, || file::replace(path, bytes, 0o600)))
    }

    fn punch_hole(&self, path: &Path, length: u64) -> io::Result<()> {
        let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        self.change(|| Ok(fallocate(File::options().write(true).open(path)?, flags, 0, length as i64)?))
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.change(|| in_folder(to, || fs::hard_link(from, to).or_else(|_| fs::copy(from, to).map(drop))))
    }

    fn touch(&self, path: &Path) -> io::Result<()> {
        self.change(|| File::open(path)?.set_modified(SystemTime::now()))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let removed = self.change(|| match fs::remove_file(path) {
            Err(error) if error.kind() == ErrorKind::IsADirectory => fs::remove_dir_all(path),
            removed => removed,
        });
        ignore_not_found(removed)
            .map_err(|error| io::Error::new(error.kind(), format!("cannot remove {}: {error}", path.display())))
    }

    fn remove_quickly(&self, path: &Path) -> io::Result<()> {
        self.change(|| fs::rename(path, self.new_path().with_extension(DISCARDED))).or_else(|_| self.remove(path))
    }

    fn flush(&self, paths: &[PathBuf]) -> io::Result<()> {
        if paths.len() > FLUSHED_SINGLY_MAX {
            return self.flush_all();
        }
        let folders: BTreeSet<&Path> = paths.iter().filter_map(|path| path.parent()).collect();
        self.confirm(paths.iter().map(PathBuf::as_path).chain(folders).try_for_each(flush_path))
    }

    fn flush_apart(&self, paths: &[PathBuf]) -> io::Result<()> {
        if paths.len() > FLUSHED_APART_MAX {
            return self.flush_all();
        }
        let paths = with_folders(paths, &self.root);
        self.confirm(thread::scope(|scope| {
            let mut flushers = Vec::new();
            for share in paths.chunks(paths.len().div_ceil(FLUSHES_AT_ONCE).max(1)) {
                let flush_share = move || share.iter().copied().try_for_each(flush_path);
                flushers.push(thread::Builder::new().spawn_scoped(scope, flush_share)?);
            }
            for flusher in flushers {
                flusher.join().map_err(|_| io::Error::other("a thread that flushes files has crashed"))??;
            }
            Ok(())
        }))
    }

    fn flush_all(&self) -> io::Result<()> {
        self.confirm(File::open(&self.root).and_then(|root| Ok(nix::unistd::syncfs(root)?)))
    }

    fn close(&self) {
        *self.is_closed.write() = true;
    }
}

impl FileReader for File {
    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn as_file(&self) -> Option<&File> {
        Some(self)
    }
}

struct WrittenFile {
    file: File,
    path: PathBuf,
    is_temporary: bool,
}

impl Write for WrittenFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl FileWriter for WrittenFile {
    fn sync(&mut self) -> io::Result<()> {
        self.file.sync_all()
    }

    fn start_writeback(&self) {
        // The advice only saves time.
        posix_fadvise(&self.file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).log_err();
    }

    fn keep(mut self: Box<Self>, at: &Path) -> io::Result<()> {
        in_folder(at, || fs::rename(&self.path, at))?;
        self.is_temporary = false;
        Ok(())
    }
}

impl Drop for WrittenFile {
    fn drop(&mut self) {
        if self.is_temporary {
            fs::remove_file(&self.path).log_err();
        }
    }
}

/// Calls `act`, which creates `path`, and once more after making the path's folder if that was missing.
pub(crate) fn in_folder<T>(path: &Path, act: impl Fn() -> io::Result<T>) -> io::Result<T> {
    match act() {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(path))?;
            act()
        }
        done => done,
    }
}

/// See [`Files::read_folder`].
pub(crate) fn read_folder(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let Some(entries) = read_if_present(folder, fs::read_dir)? else { return Ok(Vec::new()) };
    let paths: io::Result<Vec<PathBuf>> = entries.map(|entry| Ok(entry?.path())).collect();
    paths.map_err(|error| unreadable(folder, &error))
}

/// See [`Files::bytes_below`].
pub(crate) fn bytes_below(top: &Path) -> u64 {
    let mut sum = 0;
    let mut linked = HashSet::new();
    let mut pending = vec![top.to_owned()];
    while let Some(path) = pending.pop() {
        let Ok(metadata) = fs::symlink_metadata(&path) else { continue };
        if metadata.is_dir() {
            match read_folder(&path) {
                Ok(paths) => pending.extend(paths),
                Err(error) => tracing::debug!(%error, "cannot measure a folder in the depot; counting the rest"),
            }
        } else if crate::jobs::is_stream(&path) {
            sum += metadata.len().min(metadata.blocks() * 512);
        } else if metadata.nlink() == 1 || linked.insert(metadata.ino()) {
            sum += metadata.len().max(BLOCK_BYTES);
        }
    }
    sum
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
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_folder_keeps_the_contract() {
        let root = tempfile::tempdir().unwrap();
        crate::files::contract::check(root.path(), &|| Arc::new(Folder::new(root.path().to_owned())));
    }

    #[test]
    fn a_checkpoint_is_flushed_with_its_folders_and_a_failure_is_reported() {
        let files = ["/d/job/chunks/a", "/d/job/chunks/b"].map(PathBuf::from);
        let expected = ["/d", "/d/job", "/d/job/chunks", "/d/job/chunks/a", "/d/job/chunks/b"].map(Path::new);
        assert_eq!(with_folders(&files, Path::new("/d")), expected);

        let root = tempfile::tempdir().unwrap();
        let folder = Folder::new(root.path().to_owned());
        let file = root.path().join("file");
        fs::write(&file, "bytes").unwrap();
        folder.flush_apart(&[]).unwrap();
        folder.flush_apart(&[file.clone(), root.path().join("removed")]).unwrap();
        assert_eq!(folder.flush_apart(&[file.join("below")]).unwrap_err().kind(), ErrorKind::NotADirectory);
    }
}
