//! Reads and writes the objects of the copy, in a folder or a bucket. All calls block.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, ErrorKind, Read, Write},
    os::unix::fs::{DirBuilderExt, PermissionsExt},
    path::{Path, PathBuf},
    sync::Arc,
    thread,
};

use futures_util::StreamExt;
use gpun_depot::bucket::{self, S3_SCHEME};
use gpun_host::log::Discard as _;
use object_store::{
    MultipartUpload, ObjectStore, ObjectStoreExt, PutPayload, local::LocalFileSystem, path::Path as ObjectPath,
};
use parking_lot::Mutex;
use tokio::{
    runtime::Runtime,
    sync::{Semaphore, SemaphorePermit},
};

use crate::{
    catalog::objects::{read_options, runtime},
    files::if_found,
};

/// A larger file travels in parts of this size.
const PART_BYTES: u64 = 8 << 20;

/// S3 allows no more parts in an object.
const PARTS_MAX: u64 = 10_000;

/// The memory of all transfers together.
const BUFFERS_KIB: u32 = 48 << 10;

/// The size of the largest object that is read whole: a record or the fencing token.
const READ_WHOLE_MAX_BYTES: u64 = 16 << 20;

/// How many transfers [`in_parallel`] runs at once.
const TRANSFERS_AT_ONCE: usize = 16;

/// The place of the copy.
pub struct Remote {
    store: Arc<dyn ObjectStore>,
    /// `None` for a bucket.
    folder: Option<PathBuf>,
    runtime: &'static Runtime,
    /// Has a permit for each KiB of [`BUFFERS_KIB`].
    buffers: Semaphore,
}

impl Remote {
    /// Creates the folder, or checks the bucket's address and options. `depot` is the depot's own folder.
    pub fn open(location: &str, options_file: Option<&Path>, depot: &Path) -> io::Result<Self> {
        match options_file {
            Some(file) if location.starts_with(S3_SCHEME) => Self::open_bucket(location, file),
            _ => Self::new(open_folder(Path::new(location), depot)?, Some(PathBuf::from(location))),
        }
    }

    pub fn open_bucket(location: &str, options_file: &Path) -> io::Result<Self> {
        Self::new(bucket::open(location, &read_options(options_file)?, &options_file.to_string_lossy())?, None)
    }

    fn new(store: Arc<dyn ObjectStore>, folder: Option<PathBuf>) -> io::Result<Self> {
        Ok(Self { store, folder, runtime: runtime()?, buffers: Semaphore::new(BUFFERS_KIB as usize) })
    }

    fn wait<T>(&self, call: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
        self.runtime.block_on(call).map_err(to_io_error)
    }

    /// Waits until a buffer of this size fits beside those of the other transfers.
    fn reserve(&self, bytes: u64) -> io::Result<SemaphorePermit<'_>> {
        let kib = bytes.div_ceil(1 << 10).min(BUFFERS_KIB.into()) as u32;
        self.runtime.block_on(self.buffers.acquire_many(kib)).map_err(io::Error::other)
    }

    /// Returns the key and size of each object below a folder, in any order.
    pub fn list(&self, folder: &str) -> impl Iterator<Item = io::Result<(String, u64)>> + Send + use<> {
        let runtime = self.runtime;
        let mut objects = self.store.list(Some(&ObjectPath::from(folder)));
        std::iter::from_fn(move || {
            let object = runtime.block_on(objects.next())?;
            Some(object.map(|object| (object.location.to_string(), object.size)).map_err(to_io_error))
        })
    }

    /// Returns the size of an object, or `None` if it is missing.
    pub fn size(&self, key: &str) -> io::Result<Option<u64>> {
        Ok(if_found(self.wait(self.store.head(&ObjectPath::from(key))))?.map(|object| object.size))
    }

    /// Reads a small object, or returns `None` if it is missing.
    pub fn read(&self, key: &str) -> io::Result<Option<Vec<u8>>> {
        let Some(found) = if_found(self.wait(self.store.get(&ObjectPath::from(key))))? else { return Ok(None) };
        if found.meta.size > READ_WHOLE_MAX_BYTES {
            return Err(io::Error::other(format!("its {key} is too large to be the depot's; remove that file")));
        }
        Ok(Some(self.wait(found.bytes())?.into()))
    }

    pub fn write(&self, key: &str, bytes: Vec<u8>) -> io::Result<()> {
        self.wait(self.store.put(&ObjectPath::from(key), bytes.into()))?;
        Ok(())
    }

    pub fn delete(&self, key: &str) -> io::Result<()> {
        if_found(self.wait(self.store.delete(&ObjectPath::from(key))))?;
        Ok(())
    }

    /// Writes an object of this size to `to`, and returns the hash of its contents.
    pub fn download(&self, key: &str, size: u64, to: &mut dyn Write) -> io::Result<blake3::Hash> {
        let path = ObjectPath::from(key);
        let mut hasher = blake3::Hasher::new();
        for start in (0..size).step_by(PART_BYTES as usize) {
            let end = size.min(start.saturating_add(PART_BYTES));
            let _buffer = self.reserve(end - start)?;
            let part = self.wait(self.store.get_range(&path, start..end))?;
            hasher.update(&part);
            to.write_all(&part)?;
        }
        Ok(hasher.finalize())
    }

    /// Stores the next `size` bytes of a file as an object, which appears whole or not at all.
    pub fn upload(&self, key: &str, file: &File, size: u64) -> io::Result<()> {
        let part_bytes = PART_BYTES.max(size.div_ceil(PARTS_MAX));
        let path = ObjectPath::from(key);
        if size <= part_bytes {
            let _buffer = self.reserve(size)?;
            self.wait(self.store.put(&path, read_part(file, size)?))?;
            return Ok(());
        }
        let mut upload = self.wait(self.store.put_multipart(&path))?;
        let sent = self.upload_parts(&mut *upload, file, size, part_bytes);
        if sent.is_err() {
            // A service keeps the parts of an upload that is neither completed nor aborted.
            self.wait(upload.abort()).log_err();
        }
        sent
    }

    fn upload_parts(
        &self,
        upload: &mut dyn MultipartUpload,
        file: &File,
        size: u64,
        part_bytes: u64,
    ) -> io::Result<()> {
        for start in (0..size).step_by(part_bytes as usize) {
            let length = part_bytes.min(size - start);
            let _buffer = self.reserve(length)?;
            let part = read_part(file, length)?;
            self.wait(upload.put_part(part))?;
        }
        self.wait(upload.complete())?;
        Ok(())
    }

    /// Waits until all that was written would survive a power cut. An S3 service guarantees that by itself.
    pub fn flush(&self) -> io::Result<()> {
        let Some(folder) = &self.folder else { return Ok(()) };
        Ok(nix::unistd::syncfs(File::open(folder)?)?)
    }
}

/// Logs a warning if the file with the bucket's keys is unusable, or open to all users.
pub fn warn_about_options(file: &Path) {
    if let Err(error) = read_options(file) {
        tracing::warn!(%error, "this controller cannot use the depot's copy; repair `copy_options_file`");
    } else if fs::metadata(file).is_ok_and(|metadata| metadata.permissions().mode() & 0o004 != 0) {
        tracing::warn!(file = %file.display(), "the keys of the depot's copy are open to all users; set mode 600");
    }
}

fn open_folder(folder: &Path, depot: &Path) -> io::Result<Arc<dyn ObjectStore>> {
    // The folder itself may exist and be open to all. No user may enter the one below it.
    DirBuilder::new().recursive(true).mode(0o700).create(folder.join("users"))?;
    let folder = fs::canonicalize(folder)?;
    let depot = fs::canonicalize(depot)?;
    if folder.starts_with(&depot) || depot.starts_with(&folder) {
        return Err(io::Error::other("it overlaps the depot's own folder: choose a folder on another disk"));
    }
    Ok(Arc::new(LocalFileSystem::new_with_prefix(folder).map_err(to_io_error)?.with_automatic_cleanup(true)))
}

fn read_part(mut file: &File, length: u64) -> io::Result<PutPayload> {
    let mut bytes = vec![0; length as usize];
    file.read_exact(&mut bytes)?;
    Ok(bytes.into())
}

fn to_io_error(error: object_store::Error) -> io::Error {
    let is_missing = matches!(error, object_store::Error::NotFound { .. });
    io::Error::new(if is_missing { ErrorKind::NotFound } else { ErrorKind::Other }, bucket::describe(&error))
}

/// Calls `act` for each item, on several threads. After an error no further item is begun.
pub fn in_parallel<T>(
    items: impl Iterator<Item = T> + Send,
    act: impl Fn(T) -> io::Result<()> + Sync,
) -> io::Result<()> {
    let threads = items.size_hint().1.unwrap_or(usize::MAX).min(TRANSFERS_AT_ONCE);
    let items = Mutex::new(items.fuse());
    let outcome = Mutex::new(Ok(()));
    thread::scope(|scope| {
        for _ in 1..threads {
            let builder = thread::Builder::new().name("depot-copy".to_owned());
            // Without further threads, this one does all the work.
            builder.spawn_scoped(scope, || work_off(&items, &act, &outcome)).log_err();
        }
        work_off(&items, &act, &outcome);
    });
    outcome.into_inner()
}

fn work_off<T>(
    items: &Mutex<impl Iterator<Item = T>>,
    act: &impl Fn(T) -> io::Result<()>,
    outcome: &Mutex<io::Result<()>>,
) {
    while outcome.lock().is_ok() {
        let Some(item) = items.lock().next() else { return };
        if let Err(error) = act(item) {
            *outcome.lock() = Err(error);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_of_any_size_comes_back_as_it_was() {
        let temp = tempfile::tempdir().unwrap();
        let depot = temp.path().join("depot");
        fs::create_dir(&depot).unwrap();
        assert!(Remote::open(&depot.join("inside").to_string_lossy(), None, &depot).is_err());
        let remote = Remote::open(&temp.path().join("copy").to_string_lossy(), None, &depot).unwrap();
        for size in [0, 3, PART_BYTES + 3] {
            let bytes: Vec<u8> = b"seven b".iter().copied().cycle().take(size as usize).collect();
            let [sent, fetched] = ["sent", "fetched"].map(|name| depot.join(name));
            fs::write(&sent, &bytes).unwrap();
            remote.upload("users/1/a", &File::open(&sent).unwrap(), size).unwrap();
            let listed: Vec<_> = remote.list("users/1").map(Result::unwrap).collect();
            assert_eq!(listed, [("users/1/a".to_owned(), size)]);
            let hash = remote.download("users/1/a", size, &mut File::create(&fetched).unwrap()).unwrap();
            assert!(hash == blake3::hash(&bytes) && fs::read(&fetched).unwrap() == bytes);
        }
    }
}
