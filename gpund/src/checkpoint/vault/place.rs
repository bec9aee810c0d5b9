//! Where the vault lies: a folder that the nodes share, a bucket of an S3 service, or the depot.

use std::error::Error as _;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use blake3::Hash;
use futures_util::TryStreamExt;
use gpun_depot::client::names;
use gpun_proto::pb::depot_object::Act;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientOptions, ObjectStore, ObjectStoreExt, RetryConfig};

use super::depot::JobShelf;
use crate::launch::spec::{Pace, Place};
use crate::sys::gone_is_fine;

/// How long an S3 service may take to take a connection.
const CONNECT: Duration = Duration::from_secs(5);

/// How long it may take for one object.
const ANSWER: Duration = Duration::from_secs(60);

/// How long a request is sent again to a service that refuses it or is away: an owner waits for it.
const AGAIN: Duration = Duration::from_secs(15);

/// What begins the address of a bucket.
const S3: &str = "s3://";

impl Place {
    /// A vault in a folder.
    pub fn folder(path: impl Into<PathBuf>) -> Self {
        Self { at: path.into().to_string_lossy().into_owned(), ..Self::default() }
    }
}

/// The objects of the vault. Each lies at a kind's name and its own.
#[derive(Debug)]
pub struct Shelf {
    store: Store,
    /// The folder, if it is one.
    folder: Option<PathBuf>,
    pace: Option<Pace>,
}

#[derive(Debug)]
enum Store {
    Objects(Arc<dyn ObjectStore>),
    Depot(JobShelf),
}

impl Shelf {
    /// Nothing is asked of an S3 service yet.
    ///
    /// # Errors
    /// The folder can't be made, or the address or an option is none.
    pub fn open(place: &Place) -> io::Result<Self> {
        let pace = place.pace.clone();
        if let Some(job) = place.job {
            return Ok(Self { store: Store::Depot(JobShelf::new(place.at.clone().into(), job)), folder: None, pace });
        }
        if place.at.starts_with(S3) {
            return Ok(Self { store: Store::Objects(bucket(place)?), folder: None, pace });
        }
        if !place.at.starts_with('/') {
            let why = format!("`{}` is neither a folder's path nor s3://BUCKET/PREFIX", place.at);
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        let folder = PathBuf::from(&place.at);
        DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
        let store = LocalFileSystem::new_with_prefix(&folder).map_err(plain)?;
        Ok(Self { store: Store::Objects(Arc::new(store)), folder: Some(folder), pace })
    }

    /// Whether it is a folder, which other nodes may not have.
    pub fn is_folder(&self) -> bool {
        self.folder.is_some()
    }

    /// How many objects are worth sending at once.
    pub fn at_once(&self) -> usize {
        if self.folder.is_some() || matches!(self.store, Store::Depot(_)) { 8 } else { 32 }
    }

    /// When an object was written; none: it is not there.
    ///
    /// # Errors
    /// The vault does not answer.
    pub async fn written(&self, kind: &str, name: &Hash) -> io::Result<Option<SystemTime>> {
        let found = match &self.store {
            Store::Objects(store) => {
                store.head(&path(kind, name)).await.map(|meta| meta.last_modified.into()).map_err(plain)
            }
            Store::Depot(depot) => {
                let answered = depot.call(Act::Head, kind, Some(name), Vec::new(), 0).await;
                answered.map(|(answer, _)| SystemTime::UNIX_EPOCH + Duration::from_millis(answer.written_ms))
            }
        };
        match found {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            found => found.map(Some),
        }
    }

    /// Writes an object.
    ///
    /// # Errors
    /// There is no room, or the vault does not answer.
    pub async fn put(&self, kind: &str, name: &Hash, bytes: Vec<u8>) -> io::Result<()> {
        self.wait(bytes.len()).await?;
        match &self.store {
            Store::Objects(store) => drop(store.put(&path(kind, name), bytes.into()).await.map_err(plain)?),
            Store::Depot(depot) => drop(depot.call(Act::Put, kind, Some(name), bytes, 0).await?),
        }
        self.uncache(kind, name).await;
        Ok(())
    }

    /// Tells the kernel that an object of a folder is not needed in memory. One that was just written starts for the disk now, beside
    /// the work on the next ones; one that was read leaves its memory to the job.
    async fn uncache(&self, kind: &str, name: &Hash) {
        let Some(file) = self.folder.as_ref().map(|folder| folder.join(path(kind, name).as_ref())) else { return };
        let advise = move || Ok(posix_fadvise(File::open(file)?, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?);
        let _ = super::blocking(advise).await;
    }

    /// Reads an object of at most so many bytes.
    ///
    /// # Errors
    /// It is not there or longer, or the vault does not answer.
    pub async fn get(&self, kind: &str, name: &Hash, longest: u64) -> io::Result<Vec<u8>> {
        let found = match &self.store {
            Store::Objects(store) => store.get(&path(kind, name)).await.map_err(plain)?,
            Store::Depot(depot) => {
                let (_, bytes) = depot.call(Act::Get, kind, Some(name), Vec::new(), longest).await?;
                return self.wait(bytes.len()).await.map(|()| bytes);
            }
        };
        if found.meta.size > longest {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "it is longer than it can be"));
        }
        self.wait(usize::try_from(found.meta.size).unwrap_or(usize::MAX)).await?;
        let bytes = found.bytes().await.map_err(plain)?;
        self.uncache(kind, name).await;
        Ok(bytes.into())
    }

    /// Removes an object, which may be gone already.
    ///
    /// # Errors
    /// The vault does not answer.
    pub async fn delete(&self, kind: &str, name: &Hash) -> io::Result<()> {
        gone_is_fine(match &self.store {
            Store::Objects(store) => store.delete(&path(kind, name)).await.map_err(plain),
            Store::Depot(depot) => depot.call(Act::Delete, kind, Some(name), Vec::new(), 0).await.map(drop),
        })
    }

    /// All objects of a kind, with when each was written. The depot does not say when.
    ///
    /// # Errors
    /// The vault does not answer.
    pub async fn all(&self, kind: &str) -> io::Result<Vec<(Hash, SystemTime)>> {
        let all: Vec<_> = match &self.store {
            Store::Objects(store) => store.list(Some(&Path::from(kind))).try_collect().await.map_err(plain)?,
            Store::Depot(depot) => {
                let (answer, _) = depot.call(Act::List, kind, None, Vec::new(), 0).await?;
                return Ok(names(&answer.names).map(|name| (Hash::from_bytes(name.0), SystemTime::now())).collect());
            }
        };
        let of = |meta: object_store::ObjectMeta| {
            Some((Hash::from_hex(meta.location.filename()?).ok()?, meta.last_modified.into()))
        };
        Ok(all.into_iter().filter_map(of).collect())
    }

    /// Returns once all that was written would outlive a power cut. An S3 service says so of each object itself.
    ///
    /// # Errors
    /// The disk cannot be written.
    pub fn settle(&self) -> io::Result<()> {
        match (&self.folder, &self.store) {
            (Some(folder), _) => Ok(nix::unistd::syncfs(File::open(folder)?)?),
            (_, Store::Depot(depot)) => depot.ask(Act::Settle, ("all", None), &[], 0).map(drop),
            _ => Ok(()),
        }
    }

    /// How many bytes have room, where that is known.
    ///
    /// # Errors
    /// The folder is gone.
    pub fn room(&self) -> io::Result<Option<u64>> {
        let Some(folder) = &self.folder else { return Ok(None) };
        let disk = nix::sys::statvfs::statvfs(folder)?;
        Ok(Some(disk.blocks_available().saturating_mul(disk.fragment_size())))
    }

    /// Removes what was being written to a folder when its writer was killed.
    ///
    /// # Errors
    /// The folder cannot be read.
    pub fn clear(&self, is_old: impl Fn(SystemTime) -> bool) -> io::Result<()> {
        let Some(folder) = &self.folder else { return Ok(()) };
        for kind in fs::read_dir(folder)?.flatten().filter_map(|kind| fs::read_dir(kind.path()).ok()) {
            for file in kind.flatten().filter_map(|part| fs::read_dir(part.path()).ok()).flat_map(Iterator::flatten) {
                let is_half = file.file_name().to_string_lossy().contains('#');
                if is_half && file.metadata()?.modified().is_ok_and(&is_old) {
                    fs::remove_file(file.path())?;
                }
            }
        }
        Ok(())
    }

    /// Waits until so many bytes may come or go.
    ///
    /// # Errors
    /// The file that says so cannot be written.
    pub async fn wait(&self, bytes: usize) -> io::Result<()> {
        if let Some(pace) = &self.pace {
            tokio::time::sleep(pace.take(bytes as u64)?).await;
        }
        Ok(())
    }
}

fn path(kind: &str, name: &Hash) -> Path {
    let name = name.to_hex();
    Path::from(format!("{kind}/{}/{name}", &name[..2]))
}

fn bucket(place: &Place) -> io::Result<Arc<dyn ObjectStore>> {
    #[expect(deprecated, reason = "the other one needs cmake, and what is sent is encrypted already")]
    let provider = rustls::crypto::ring::default_provider();
    // Failing, there is one already.
    let _ = provider.install_default();
    let retry = RetryConfig { retry_timeout: AGAIN, ..RetryConfig::default() };
    let client = ClientOptions::new().with_connect_timeout(CONNECT).with_timeout(ANSWER);
    let mut builder = AmazonS3Builder::new().with_client_options(client).with_retry(retry).with_url(&place.at);
    for (name, value) in &place.options {
        let key: AmazonS3ConfigKey = name.parse().map_err(|_| {
            io::Error::new(io::ErrorKind::InvalidInput, format!("`{name}` of vault_options is not known"))
        })?;
        builder = builder.with_config(key, value);
    }
    let prefix = place.at.strip_prefix(S3).and_then(|rest| rest.split_once('/')).map_or("", |(_, prefix)| prefix);
    let wrong = |error| io::Error::new(io::ErrorKind::InvalidInput, plain(error));
    Ok(Arc::new(PrefixStore::new(builder.build().map_err(wrong)?, prefix)))
}

/// With all causes: the last one says what to do.
fn plain(error: object_store::Error) -> io::Error {
    let kind = match &error {
        object_store::Error::NotFound { .. } => io::ErrorKind::NotFound,
        // It was asked again for a while, and is away or busy.
        object_store::Error::Generic { store: "S3", .. } => io::ErrorKind::TimedOut,
        _ => io::ErrorKind::Other,
    };
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(next) = cause {
        let more = next.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        cause = next.source();
    }
    io::Error::new(kind, text)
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
            ("s3://bucket", "regoin", Err("`regoin` of vault_options is not known")),
            ("vault", "", Err("`vault` is neither a folder's path nor s3://BUCKET/PREFIX")),
            ("gs://bucket", "", Err("`gs://bucket` is neither a folder's path nor s3://BUCKET/PREFIX")),
            ("s3://", "", Err("")),
        ];
        for (at, option, right) in rows {
            let options = [(option.to_owned(), "x".to_owned())].into_iter().filter(|(name, _)| !name.is_empty());
            let opened = Shelf::open(&Place { at: at.to_owned(), options: options.collect(), ..Place::default() });
            match (opened, right) {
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
