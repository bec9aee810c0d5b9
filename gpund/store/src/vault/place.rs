//! Reads and writes the vault's raw objects, wherever they lie: in a folder, in a bucket of an S3 service, or in the
//! depot.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read};
use std::num::NonZero;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use blake3::Hash;
use futures_util::{StreamExt, TryStreamExt, stream};
use gpun_depot::bucket::{self, S3_SCHEME};
use gpun_depot::client::names;
use gpun_disk::Claim;
use gpun_host::log::Discard as _;
use gpun_proto::background::TrafficClass;
use gpun_proto::pb::depot_object::Act;
use gpund_launch::spec::{VaultLocation, VaultRateLimit};
use gpund_sys::ignore_not_found;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::sys::stat::futimens;
use nix::sys::time::TimeSpec;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt};

use super::depot::DepotObjects;
use super::error::Unreachable;
use super::index::JobIndex;
use super::{CHUNKS, LISTS, SWEEP_MARKS, TRIALS};
use crate::listing::{read_folder, unreadable};

/// Each object that is being worked on takes up to 2 MiB of memory.
const OBJECTS_AT_ONCE_MAX: usize = 64;

/// Files that are flushed at the same time share a commit of the journal and a flush of the disk's cache.
const FLUSHES_AT_ONCE: usize = 32;

/// The result of looking an object up.
#[derive(Clone, Copy, Debug)]
pub(super) struct FoundObject {
    pub(super) written: SystemTime,
    /// A depot of an earlier version does not tell the size.
    pub(super) size: Option<u64>,
}

impl FoundObject {
    /// Returns false if the object is known to have another size.
    pub(super) fn may_have_size(&self, expected: u64) -> bool {
        self.size.is_none_or(|size| size == expected)
    }
}

/// A store of objects, each addressed by its kind and its public name.
#[derive(Debug)]
pub(super) struct VaultBackend {
    store: Storage,
    /// The vault's folder, or `None` for a bucket or the depot.
    folder: Option<PathBuf>,
    pace: Option<VaultRateLimit>,
    index: Option<JobIndex>,
    claim: Option<Arc<Claim>>,
}

#[derive(Debug)]
enum Storage {
    Objects(Arc<dyn ObjectStore>),
    Depot(DepotObjects),
}

impl VaultBackend {
    /// Creates the folder or checks the address. An S3 service or the depot is not contacted yet.
    pub(super) fn open(place: &VaultLocation) -> io::Result<Self> {
        Self::open_as(place, TrafficClass::Normal)
    }

    /// Works like [`VaultBackend::open`], with connections to the depot of this class.
    pub(super) fn open_as(place: &VaultLocation, class: TrafficClass) -> io::Result<Self> {
        let backend = |store, folder| Self { store, folder, pace: place.pace.clone(), index: None, claim: None };
        if let Some((job, attempt)) = place.job {
            let depot = DepotObjects::new(place.at.clone().into(), job, attempt, class);
            return Ok(backend(Storage::Depot(depot), None));
        }
        if place.at.starts_with(S3_SCHEME) {
            let store = bucket::open(&place.at, &place.options, "vault_options")?;
            return Ok(backend(Storage::Objects(store), None));
        }
        if !place.at.starts_with('/') {
            let why = format!("`{}` is neither the path of a folder nor s3://BUCKET/PREFIX", place.at);
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        let folder = PathBuf::from(&place.at);
        DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
        let store = LocalFileSystem::new_with_prefix(&folder).map_err(to_io_error)?;
        Ok(backend(Storage::Objects(Arc::new(store)), Some(folder)))
    }

    pub(super) fn for_job(self, index: Option<JobIndex>, claim: Option<Claim>) -> Self {
        Self { index, claim: claim.map(Arc::new), ..self }
    }

    /// Sets [`DepotObjects::gets_in_bulk`].
    pub(super) fn get_in_bulk(&mut self) {
        if let Storage::Depot(depot) = &mut self.store {
            depot.gets_in_bulk = true;
        }
    }

    /// Sets [`DepotObjects::patience`].
    pub(super) fn set_patience(&mut self, patience: Duration) {
        if let Storage::Depot(depot) = &mut self.store {
            depot.patience = patience;
        }
    }

    pub(super) fn index(&self) -> Option<&JobIndex> {
        self.index.as_ref()
    }

    /// Adds an object to the job's index. The node's disk may be full while the vault is not, so a failure is no error.
    fn note(&self, kind: &str, name: &Hash) {
        if let Some(Err(error)) = self.index.as_ref().map(|index| index.note(kind, name)) {
            tracing::debug!(%error, "cannot add an object to its job's index; only the sweep removes it");
        }
    }

    /// Returns whether the vault is a folder, which other nodes may not share.
    pub(super) fn is_folder(&self) -> bool {
        self.folder.is_some()
    }

    /// Says where an operator finds an object.
    pub(super) fn location_of(&self, kind: &str, name: &Hash) -> String {
        match (&self.folder, &self.store) {
            (Some(folder), _) => folder.join(object_path(kind, name).as_ref()).display().to_string(),
            (None, Storage::Objects(_)) => format!("{} in the vault's bucket", object_path(kind, name)),
            (None, Storage::Depot(_)) => format!("vault/{kind}/{name} in the job's folder in the depot"),
        }
    }

    pub(super) fn folder(&self) -> Option<&std::path::Path> {
        self.folder.as_deref()
    }

    /// Returns how many objects are worth working on at once: enough for all cores, and to hide the store's latency.
    pub(crate) fn concurrency(&self) -> usize {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        match (&self.folder, &self.store) {
            (Some(_), _) => (2 * cores).clamp(8, OBJECTS_AT_ONCE_MAX),
            // Each object takes one of the depot's connections.
            (None, Storage::Depot(_)) => cores.clamp(8, 16),
            (None, Storage::Objects(_)) => (2 * cores).clamp(32, OBJECTS_AT_ONCE_MAX),
        }
    }

    /// Returns when an object was written, or `None` if it does not exist.
    pub(crate) async fn written_at(&self, kind: &str, name: &Hash) -> io::Result<Option<SystemTime>> {
        Ok(self.look_up(kind, name).await?.map(|found| found.written))
    }

    /// Returns `None` if the object does not exist. It is not read.
    pub(super) async fn look_up(&self, kind: &str, name: &Hash) -> io::Result<Option<FoundObject>> {
        self.note(kind, name);
        let found = match &self.store {
            Storage::Objects(store) => {
                let meta = store.head(&object_path(kind, name)).await.map_err(to_io_error);
                meta.map(|meta| FoundObject { written: meta.last_modified.into(), size: Some(meta.size) })
            }
            Storage::Depot(depot) => {
                let reply = depot.call(Act::Head, kind, Some(name), Vec::new(), 0).await;
                reply.map(|reply| FoundObject {
                    written: SystemTime::UNIX_EPOCH + Duration::from_millis(reply.answer.written_ms),
                    size: reply.answer.lengths.first().copied(),
                })
            }
        };
        match found {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            found => found.map(Some),
        }
    }

    /// Writes an object, or replaces it. It is durable only after [`VaultBackend::flush`].
    pub(super) async fn put(&self, kind: &str, name: &Hash, bytes: Vec<u8>) -> io::Result<()> {
        self.throttle(bytes.len()).await?;
        self.put_unpaced(kind, name, bytes).await
    }

    /// Works like [`VaultBackend::put`], for an object that the rate limit has already counted when it arrived.
    pub(crate) async fn put_unpaced(&self, kind: &str, name: &Hash, bytes: Vec<u8>) -> io::Result<()> {
        super::take_room(self.claim.as_ref(), bytes.len() as u64).await?;
        self.note(kind, name);
        match &self.store {
            Storage::Objects(store) => {
                store.put(&object_path(kind, name), bytes.into()).await.map_err(to_io_error)?;
            }
            Storage::Depot(depot) => {
                depot.call(Act::Put, kind, Some(name), bytes, 0).await?;
            }
        }
        self.drop_from_cache(kind, name).await;
        Ok(())
    }

    /// Works like [`VaultBackend::put`], for an object that is in a file, and returns its size. A folder on the same file
    /// system gets a hard link, so nobody may change that file afterwards.
    pub(super) async fn put_file(&self, kind: &str, name: &Hash, file: PathBuf) -> io::Result<u64> {
        let size = fs::metadata(&file)?.len();
        self.throttle(size as usize).await?;
        self.put_file_unpaced(kind, name, file).await.map(|()| size)
    }

    pub(super) async fn put_file_unpaced(&self, kind: &str, name: &Hash, file: PathBuf) -> io::Result<()> {
        self.note(kind, name);
        if let Some(folder) = &self.folder {
            let source = file.clone();
            let target = folder.join(object_path(kind, name).as_ref());
            if super::run_blocking(move || link_as_new(&source, &target)).await.is_ok() {
                self.drop_from_cache(kind, name).await;
                return Ok(());
            }
        }
        let bytes = super::run_blocking(move || fs::read(file)).await?;
        self.put_unpaced(kind, name, bytes).await
    }

    /// Tells the kernel that an object in a folder need not stay in the page cache. One that was just written is sent
    /// to the disk now, while the next ones are prepared, and leaves the cache only at a later call.
    pub(crate) async fn drop_from_cache(&self, kind: &str, name: &Hash) {
        let Some(folder) = &self.folder else { return };
        let file = folder.join(object_path(kind, name).as_ref());
        super::run_blocking(move || {
            Ok(posix_fadvise(File::open(file)?, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?)
        })
        .await
        .log_err();
    }

    /// Reads an object. Fails if it is missing, or longer than `limit` bytes.
    pub(super) async fn get(&self, kind: &str, name: &Hash, limit: u64) -> io::Result<Vec<u8>> {
        if let Some(folder) = &self.folder {
            let file = folder.join(object_path(kind, name).as_ref());
            let object = super::run_blocking(move || read_uncached(&file, limit)).await?;
            self.throttle(object.len()).await?;
            return Ok(object);
        }
        let found = match &self.store {
            Storage::Objects(store) => store.get(&object_path(kind, name)).await.map_err(to_io_error)?,
            Storage::Depot(depot) => {
                let reply = depot.call(Act::Get, kind, Some(name), Vec::new(), limit).await?;
                self.throttle(reply.body.len()).await?;
                return Ok(reply.body);
            }
        };
        if found.meta.size > limit {
            return Err(too_large());
        }
        self.throttle(usize::try_from(found.meta.size).unwrap_or(usize::MAX)).await?;
        Ok(found.bytes().await.map_err(to_io_error)?.into())
    }

    /// Removes an object, if it exists.
    pub(super) async fn delete(&self, kind: &str, name: &Hash) -> io::Result<()> {
        ignore_not_found(match &self.store {
            Storage::Objects(store) => store.delete(&object_path(kind, name)).await.map_err(to_io_error),
            Storage::Depot(depot) => depot.call(Act::Delete, kind, Some(name), Vec::new(), 0).await.map(drop),
        })
    }

    /// Returns all objects of a kind, and when each was written. The depot does not say when, so its objects count as
    /// new.
    pub(super) async fn list(&self, kind: &str) -> io::Result<Vec<(Hash, SystemTime)>> {
        // `object_store` leaves out the files of a folder that it cannot examine.
        if let Some(folder) = &self.folder {
            let kind_folder = folder.join(kind);
            let files = super::run_blocking(move || stored_files(&kind_folder)).await?;
            let named = files.iter().filter_map(|(file, written)| Some((name_of_file(file)?, *written)));
            return Ok(named.collect());
        }
        match &self.store {
            Storage::Objects(store) => {
                let objects: Vec<_> = store.list(Some(&Path::from(kind))).try_collect().await.map_err(to_io_error)?;
                Ok(objects.iter().filter_map(name_and_time).collect())
            }
            Storage::Depot(depot) => {
                let reply = depot.call(Act::List, kind, None, Vec::new(), 0).await?;
                Ok(names(&reply.answer.names).map(|name| (Hash::from_bytes(name.0), SystemTime::now())).collect())
            }
        }
    }

    /// Waits until all that was written would survive a power cut. An S3 service guarantees that for each object by
    /// itself.
    pub(super) fn flush(&self) -> io::Result<()> {
        match (&self.folder, &self.store) {
            (Some(folder), _) => Ok(nix::unistd::syncfs(File::open(folder)?)?),
            (_, Storage::Depot(depot)) => depot.call_blocking(Act::Settle, "all", None, &[], 0).map(drop),
            _ => Ok(()),
        }
    }

    /// Works like [`VaultBackend::flush`], but in a folder only for these objects. The disk may have gigabytes of other
    /// unwritten data, such as the dumps of other jobs, for which this job should not wait. The depot flushes the job's
    /// lists for that kind, and otherwise all its objects and the contents that they name. It confirms a list only if
    /// it has its chunks.
    pub(super) async fn flush_objects(&self, kind: &str, names: &[Hash]) -> io::Result<()> {
        if let Storage::Depot(depot) = &self.store {
            let list = names.first().filter(|_| kind == LISTS);
            return depot.call(Act::Settle, kind, list, Vec::new(), 0).await.map(drop);
        }
        let Some(folder) = &self.folder else { return self.flush() };
        let mut paths: BTreeSet<PathBuf> = BTreeSet::new();
        for name in names {
            let file = folder.join(object_path(kind, name).as_ref());
            paths.extend(file.ancestors().take_while(|path| path.starts_with(folder)).map(PathBuf::from));
        }
        let flushes = stream::iter(paths).map(|path| super::run_blocking(move || flush_path(&path)));
        flushes.buffer_unordered(FLUSHES_AT_ONCE).try_collect().await
    }

    /// Removes the temporary files that killed writers have left in a folder, if `is_old` accepts their time of
    /// writing.
    pub(crate) fn remove_partial_files(&self, is_old: impl Fn(SystemTime) -> bool) -> io::Result<()> {
        let Some(folder) = &self.folder else { return Ok(()) };
        for kind in [CHUNKS, LISTS, TRIALS, SWEEP_MARKS] {
            for (file, written) in stored_files(&folder.join(kind))? {
                // `object_store` writes to `NAME#N`, and then renames the file.
                let is_partial = file.file_name().is_some_and(|name| name.as_encoded_bytes().contains(&b'#'));
                if is_partial && is_old(written) {
                    ignore_not_found(fs::remove_file(file))?;
                }
            }
        }
        Ok(())
    }

    /// Waits until the node's rate limit allows a transfer of `bytes`.
    pub(crate) async fn throttle(&self, bytes: usize) -> io::Result<()> {
        if let Some(pace) = &self.pace {
            tokio::time::sleep(pace.take(bytes as u64)?).await;
        }
        Ok(())
    }
}

/// Reads a file of at most `limit` bytes, and drops it from the page cache, whose memory the job needs.
fn read_uncached(path: &std::path::Path, limit: u64) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let size = file.metadata()?.len();
    if size > limit {
        return Err(too_large());
    }
    let mut bytes = Vec::with_capacity(size as usize);
    (&file).take(size).read_to_end(&mut bytes)?;
    posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).log_err();
    Ok(bytes)
}

/// Creates a hard link to a file, and sets its time to now, because a sweep judges it by its age.
fn link_as_new(source: &std::path::Path, target: &std::path::Path) -> io::Result<()> {
    futimens(File::open(source)?, &TimeSpec::UTIME_NOW, &TimeSpec::UTIME_NOW)?;
    if let Some(parent) = target.parent() {
        fs::create_dir_all(parent)?;
    }
    fs::hard_link(source, target)
}

fn flush_path(path: &std::path::Path) -> io::Result<()> {
    match File::open(path)?.sync_all() {
        // Some network file systems cannot flush a folder, and need not.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput && path.is_dir() => Ok(()),
        flushed => flushed,
    }
}

fn too_large() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "it is larger than allowed")
}

/// Returns the path of an object. The first two digits of its name spread the objects over 256 folders.
fn object_path(kind: &str, name: &Hash) -> Path {
    let name = name.to_hex();
    Path::from(format!("{kind}/{}/{name}", &name[..2]))
}

/// Returns an object's public name and time of writing, or `None` if it is not one of the vault's.
fn name_and_time(object: &ObjectMeta) -> Option<(Hash, SystemTime)> {
    let name = Hash::from_hex(object.location.filename()?).ok()?;
    Some((name, object.last_modified.into()))
}

fn name_of_file(file: &std::path::Path) -> Option<Hash> {
    Hash::from_hex(file.file_name()?.as_encoded_bytes()).ok()
}

/// Returns all files in the folder of a kind, and when each was written.
fn stored_files(kind_folder: &std::path::Path) -> io::Result<Vec<(PathBuf, SystemTime)>> {
    let mut files = Vec::new();
    for prefix_folder in read_folder(kind_folder)? {
        // A file server or its clients may add files of their own.
        if prefix_folder.file_name().is_none_or(|name| name.len() != 2) {
            continue;
        }
        for file in read_folder(&prefix_folder)? {
            match fs::metadata(&file).and_then(|metadata| metadata.modified()) {
                Ok(written) => files.push((file, written)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(unreadable(&file, error)),
            }
        }
    }
    Ok(files)
}

fn to_io_error(error: object_store::Error) -> io::Error {
    let text = bucket::describe(&error);
    match error {
        object_store::Error::NotFound { .. } => io::Error::new(io::ErrorKind::NotFound, text),
        // The request was repeated for a while, so the service is unreachable or busy.
        object_store::Error::Generic { store: "S3", .. } => Unreachable(text).into(),
        _ => io::Error::other(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_address_is_found_when_the_daemon_starts() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("deep/vault").to_string_lossy().into_owned();
        let rows = [
            (folder.as_str(), "", Ok(())),
            ("s3://bucket", "region", Ok(())),
            ("s3://bucket/of/gpunion", "access_key_id", Err("Missing SecretAccessKey")),
            ("s3://bucket", "regoin", Err("unknown key `regoin` in vault_options")),
            ("vault", "", Err("`vault` is neither the path of a folder nor s3://BUCKET/PREFIX")),
            ("gs://bucket", "", Err("`gs://bucket` is neither the path of a folder nor s3://BUCKET/PREFIX")),
            ("s3://", "", Err("")),
        ];
        for (at, option, expected) in rows {
            let options = [(option.to_owned(), "x".to_owned())].into_iter().filter(|(name, _)| !name.is_empty());
            let opened = VaultBackend::open(&VaultLocation {
                at: at.to_owned(),
                options: options.collect(),
                ..VaultLocation::default()
            });
            match (opened, expected) {
                (Ok(_), Ok(())) => {}
                (Err(error), Err(text)) => {
                    assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
                    assert!(error.to_string().contains(text), "{at}: {error}");
                }
                (opened, _) => panic!("{at}: {opened:?}"),
            }
        }
    }
}
