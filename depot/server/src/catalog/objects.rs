//! Reads and writes the objects of a bucket or a shared folder. All calls block.

use std::{
    collections::{BTreeMap, HashMap},
    fs::{self, DirBuilder},
    io::{self, ErrorKind},
    ops::Range,
    os::unix::fs::DirBuilderExt,
    path::Path,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use gpun_depot::bucket::{self, S3_SCHEME};
use gpun_proto::pb::DepotLink;
use object_store::{
    ObjectMeta, ObjectStore, ObjectStoreExt,
    local::LocalFileSystem,
    path::Path as Key,
    signer::{HeaderName, HeaderValue, Method, SignedUrlOptions, Signer},
};
use parking_lot::Mutex;
use tokio::{
    runtime::{Builder, Runtime},
    time::timeout,
};

use crate::files::OUTAGE;

/// All objects have keys below this, so a bucket or a share may hold other things too.
const TOP: &str = "gpunion-store/";

/// A presigned request must begin within this time. It allows for a store whose clock is ahead.
pub(super) const LINK_LIFETIME: Duration = Duration::from_secs(300);

/// For this long after a failure, requests of that kind fail at once. Many would otherwise wait one after the other.
const REST_AFTER_FAILURE: Duration = Duration::from_secs(1);

/// It is longer than the time for which a refused request is repeated, whose reason says more.
const SMALL_TIMEOUT: Duration = Duration::from_secs(20);

/// The transfers have their own runtime, because the controller's shuts down while their threads still run.
fn runtime() -> io::Result<&'static Runtime> {
    static RUNTIME: OnceLock<Runtime> = OnceLock::new();
    if let Some(runtime) = RUNTIME.get() {
        return Ok(runtime);
    }
    let new = Builder::new_multi_thread().worker_threads(2).thread_name("depot-store").enable_all().build()?;
    Ok(RUNTIME.get_or_init(|| new))
}

/// Reads a file with a bucket's endpoint and keys.
fn read_options(file: &Path) -> io::Result<BTreeMap<String, String>> {
    let unreadable =
        |why: &str| io::Error::new(ErrorKind::InvalidInput, format!("cannot read {}: {why}", file.display()));
    let text = fs::read_to_string(file).map_err(|error| unreadable(&error.to_string()))?;
    // The parser's own message quotes the line, which may hold the secret.
    let table: toml::Table = text.parse().map_err(|_| unreadable("each line must have the form KEY = \"TEXT\""))?;
    let as_text = |value: toml::Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    Ok(table.into_iter().map(|(key, value)| (key, as_text(value))).collect())
}

/// A store that is full still answers other requests, so their failures are kept apart.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Access {
    Read,
    Write,
}

struct Failure {
    at: Instant,
    reason: String,
}

#[derive(Clone)]
pub(crate) struct Objects {
    pub(crate) location: String,
    /// The beginning of all keys.
    top: &'static str,
    store: Arc<dyn ObjectStore>,
    /// A bucket's endpoint and keys.
    options: Option<BTreeMap<String, String>>,
    /// `None` for a folder, which only the controllers reach.
    signer: Option<Arc<dyn Signer>>,
    runtime: &'static Runtime,
    /// The kinds of requests whose last one has failed.
    failures: Arc<Mutex<BTreeMap<Access, Failure>>>,
    /// Until the depot is served from it, the caller logs the failures of all its tries once.
    logs_failures: Arc<AtomicBool>,
}

impl Objects {
    /// Checks the address and the options. A service is not contacted yet.
    pub(crate) fn open(location: &str, options_file: Option<&Path>) -> io::Result<Self> {
        if let Some(file) = options_file.filter(|_| location.starts_with(S3_SCHEME)) {
            let given = read_options(file)?;
            let mut options = given.clone();
            // Garage fails a request that deletes several objects if one of them is missing.
            options.insert("aws_disable_bulk_delete".to_owned(), "true".to_owned());
            let bucket = Arc::new(bucket::open_signing(location, &options, &file.to_string_lossy())?);
            return Ok(Self { options: Some(given), ..Self::new(location, bucket.clone(), Some(bucket))? });
        }
        // The folder itself is not created, because it may belong to a share that is not mounted.
        match DirBuilder::new().mode(0o700).create(Path::new(location).join(TOP)) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => {
                return Err(io::Error::new(
                    error.kind(),
                    format!("cannot write into {location}: {error}; create or mount that folder"),
                ));
            }
            _ => {}
        }
        let folder = LocalFileSystem::new_with_prefix(location).map_err(io::Error::other)?;
        Self::new(location, Arc::new(folder.with_fsync(true)), None)
    }

    pub(crate) fn new(
        location: &str,
        store: Arc<dyn ObjectStore>,
        signer: Option<Arc<dyn Signer>>,
    ) -> io::Result<Self> {
        Ok(Self {
            location: location.to_owned(),
            top: TOP,
            store,
            options: None,
            signer,
            runtime: runtime()?,
            failures: Arc::default(),
            logs_failures: Arc::default(),
        })
    }

    /// Returns true if the file has other options than those with which this bucket was opened.
    pub(crate) fn differs_from(&self, options_file: &Path) -> bool {
        self.options.as_ref().is_some_and(|options| read_options(options_file).is_ok_and(|now| now != *options))
    }

    /// Returns the other objects of the same bucket or folder.
    pub(crate) fn beside(&self) -> Self {
        Self { top: "", ..self.clone() }
    }

    fn full_key(&self, key: &str) -> Key {
        Key::from(format!("{}{key}", self.top))
    }

    pub(crate) fn log_failures(&self) {
        self.logs_failures.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_bucket(&self) -> bool {
        self.signer.is_some()
    }

    /// Says where an operator finds an object.
    pub(crate) fn place_of(&self, key: &str) -> String {
        format!("{}/{}{key}", self.location.trim_end_matches('/'), self.top)
    }

    /// Returns why the last request of some kind has failed. The store's words may name the site's key.
    pub(crate) fn problem(&self) -> Option<String> {
        self.failures.lock().values().next().map(|failure| failure.reason.clone())
    }

    /// Fails if that is so for a read.
    pub(crate) fn check_readable(&self) -> io::Result<()> {
        if self.failures.lock().contains_key(&Access::Read) { Err(outage(Access::Read)) } else { Ok(()) }
    }

    /// Returns true if that is so for a write.
    pub(super) fn refuses_writes(&self) -> bool {
        self.failures.lock().contains_key(&Access::Write)
    }

    /// Notes a failure that the store has not reported as one.
    pub(super) fn fail(&self, reason: String) -> io::Error {
        self.note_failure(Access::Read, reason)
    }

    fn note_failure(&self, access: Access, reason: String) -> io::Error {
        let mut failures = self.failures.lock();
        if failures.is_empty() && self.logs_failures.load(Ordering::Relaxed) {
            tracing::warn!(
                store = self.location,
                why = reason,
                "cannot use the depot's store; sealed jobs' files wait"
            );
        }
        failures.insert(access, Failure { at: Instant::now(), reason });
        outage(access)
    }

    /// Fails with `NotFound` if a read finds no object, and else with [`OUTAGE`].
    fn request<T>(&self, access: Access, request: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
        if self.failures.lock().get(&access).is_some_and(|failure| failure.at.elapsed() < REST_AFTER_FAILURE) {
            return Err(outage(access));
        }
        match self.runtime.block_on(request) {
            Ok(answer) => {
                let mut failures = self.failures.lock();
                if failures.remove(&access).is_some() && failures.is_empty() {
                    tracing::info!(store = self.location, "the depot's store works again");
                }
                Ok(answer)
            }
            Err(object_store::Error::NotFound { .. }) if access == Access::Read => Err(ErrorKind::NotFound.into()),
            Err(error) => Err(self.note_failure(access, bucket::describe(&error))),
        }
    }

    pub(crate) fn put(&self, key: &str, bytes: Bytes) -> io::Result<()> {
        self.request(Access::Write, self.store.put(&self.full_key(key), bytes.into())).map(drop)
    }

    pub(crate) fn get(&self, key: &str) -> io::Result<Bytes> {
        self.request(Access::Read, async { self.store.get(&self.full_key(key)).await?.bytes().await })
    }

    /// Like [`Objects::get`], but gives up early on a store that hangs.
    pub(super) fn get_small(&self, key: &str) -> io::Result<Bytes> {
        let silent = || format!("it has not answered for {} s", SMALL_TIMEOUT.as_secs()).into();
        self.request(Access::Read, async {
            let got = timeout(SMALL_TIMEOUT, async { self.store.get(&self.full_key(key)).await?.bytes().await }).await;
            got.map_err(|_| object_store::Error::Generic { store: "store", source: silent() })?
        })
    }

    pub(crate) fn get_range(&self, key: &str, range: Range<u64>) -> io::Result<Bytes> {
        let bytes = self.request(Access::Read, self.store.get_range(&self.full_key(key), range.clone()))?;
        if bytes.len() as u64 == range.end - range.start { Ok(bytes) } else { Err(ErrorKind::NotFound.into()) }
    }

    pub(super) fn size(&self, key: &str) -> io::Result<u64> {
        Ok(self.request(Access::Read, self.store.head(&self.full_key(key)))?.size)
    }

    /// Returns the objects below a prefix, in any order.
    pub(crate) fn list(&self, prefix: &str) -> io::Result<Vec<ObjectMeta>> {
        self.request(Access::Read, self.store.list(Some(&self.full_key(prefix))).try_collect())
    }

    /// Returns the size of each object below a prefix, by its key.
    pub(crate) fn sizes(&self, prefix: &str) -> io::Result<HashMap<String, u64>> {
        let sizes = self.store.list(Some(&self.full_key(prefix))).map_ok(|object| {
            let key: &str = object.location.as_ref();
            (key.strip_prefix(self.top).unwrap_or(key).to_owned(), object.size)
        });
        self.request(Access::Read, sizes.try_collect())
    }

    /// Returns the parts that follow `prefix` in any key.
    pub(super) fn list_prefixes(&self, prefix: &str) -> io::Result<Vec<String>> {
        let listed = self.request(Access::Read, self.store.list_with_delimiter(Some(&self.full_key(prefix))))?;
        Ok(listed.common_prefixes.iter().filter_map(|found| Some(found.filename()?.to_owned())).collect())
    }

    /// Removes objects. A missing one is no error.
    pub(crate) fn delete(&self, keys: impl IntoIterator<Item = String>) -> io::Result<()> {
        let keys: Vec<_> = keys.into_iter().map(|key| Ok(self.full_key(&key))).collect();
        let deletions = self.store.delete_stream(stream::iter(keys).boxed()).map(|deleted| match deleted {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            deleted => deleted.map(drop),
        });
        // Deleting must go on in a store that is full.
        self.request(Access::Read, deletions.try_collect())
    }

    /// Presigns the reading of an object of this size. Returns `None` for a folder.
    pub(super) fn link_to_get(&self, key: &str, size: u64) -> io::Result<Option<DepotLink>> {
        self.sign(Method::GET, key, size, HashMap::new(), LINK_LIFETIME)
    }

    /// Presigns the writing of an object with this checksum. Returns `None` for a folder.
    ///
    /// `object_store` cannot sign the size, so the caller has to check that afterwards.
    pub(super) fn link_to_put(
        &self,
        key: &str,
        size: u64,
        md5: &[u8],
        lifetime: Duration,
    ) -> io::Result<Option<DepotLink>> {
        let headers = [("content-md5".to_owned(), BASE64_STANDARD.encode(md5))];
        self.sign(Method::PUT, key, size, headers.into(), lifetime)
    }

    fn sign(
        &self,
        method: Method,
        key: &str,
        size: u64,
        headers: HashMap<String, String>,
        lifetime: Duration,
    ) -> io::Result<Option<DepotLink>> {
        let Some(signer) = &self.signer else { return Ok(None) };
        let mut options = SignedUrlOptions::new();
        for (name, value) in &headers {
            let name = HeaderName::try_from(name).map_err(io::Error::other)?;
            options = options.with_signed_header(name, HeaderValue::try_from(value).map_err(io::Error::other)?);
        }
        let signed = self.runtime.block_on(signer.signed_url_opts(method, &self.full_key(key), lifetime, &options));
        let url = signed.map_err(|error| self.fail(bucket::describe(&error)))?;
        Ok(Some(DepotLink { url: url.into(), headers, size, offset: 0 }))
    }
}

/// Users and lent machines read this, so it has none of the store's own words.
fn outage(access: Access) -> io::Error {
    let text = match access {
        Access::Read => "the depot's store cannot be read at present",
        Access::Write => "the depot's store takes no files at present, because it is full or away",
    };
    io::Error::new(OUTAGE, text)
}
