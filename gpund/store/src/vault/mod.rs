//! The vault: the store in which checkpoints lie until their job continues. It is a folder, an S3 bucket or the depot.
//!
//! # Method
//!
//! The vault holds two kinds of objects. A *chunk* is at most 1 MiB of a file, or a pack of small files. A *list*
//! describes one checkpoint: its files, and the chunks of each. Both are named by a keyed BLAKE3 hash of their
//! contents. So what a job has stored before is not stored again, a try that was killed leaves work that the next one
//! can reuse, and whatever is read is verified against its name.
//!
//! The name of an object is secret. The key that encrypts the object is derived from it, and so is the *public name*
//! under which it is stored (see `gpun_depot::pack::secret`). The name of a list, the *manifest*, is kept in the replicated log. Whoever
//! knows it can read and verify the whole checkpoint, and nobody else can.
//!
//! An object begins with a count and that many public names, unencrypted: those of the chunks that it refers to, and
//! for a list also the hash of its removal token. So any node can collect garbage without being able to read a
//! checkpoint. The nonce and the compressed, encrypted contents follow.
//!
//! In the depot, a list may also *name* a file's contents, which are then among the job's plain files there. It refers
//! to a third kind of object, a *pin*, by which the depot knows to keep them (see `named_files`).
//!
//! | module | job |
//! | --- | --- |
//! | `store`, `fetch` | write a checkpoint, and read it |
//! | `index`, `prune`, `sweep` | remove what a job no longer needs, and later what no index names |
//! | `tree`, `attributes`, `pagemap`, `list` | cut files and memory into chunks, and put them together again |
//! | `file_images`, `stored_gzip` | cut CRIU's images of `/dev/shm` and of deleted files into chunks |
//! | `received` | keep the new chunks of a frozen job, until they are stored |
//! | `object` | the format of one object |
//! | `journal`, `ahead`, `spool`, `draft` | let the next node fetch and unpack chunks before the job is placed there |
//! | `place`, `depot`, `direct` | move objects |
//! | `remount` | keep a job's view of a folder the same as the daemon's |
//!
//! # Invariants
//!
//! - A list is written only after its chunks are durable, and [`Vault::store`] returns only after the list is.
//! - Nothing is removed by a sweep or a pruning that cannot read a list on which it depends. Only `NotFound` means absent.
//! - A job's chunks are pruned only while none of its writers on this node is at work (see `index`).
//! - A sweep removes a chunk only if no list refers to it and it is older than a day. A writer relies on an existing
//!   chunk only if the job's previous list refers to it or it is younger than half a day. So neither needs a lock.
//!   Both measure ages by the vault's clock, because a node's own may be wrong.
//! - A writer relies on an existing chunk only if it has the size that the previous list records, or that of the object
//!   which would replace it. Chunks are not read for that, so damage that keeps the size is found only by a fetch.
//! - A fetched list is not trusted: another machine wrote it, and root creates its files (see `tree`).
//!
//! # Limits
//!
//! Memory is cut by address, but files at fixed offsets, so data that shifts within a file is stored again. Jobs share
//! no chunks with each other. A list is kept until its job has no more use for it, but at most for 30 days.

pub mod ahead;
mod attributes;
mod depot;
pub mod direct;
pub mod draft;
mod error;
mod fetch;
pub mod file_images;
pub mod index;
pub mod journal;
mod list;
mod object;
mod pagemap;
mod place;
mod prune;
pub mod received;
mod remount;
pub mod spool;
mod store;
mod stored_gzip;
mod sweep;
#[cfg(test)]
mod tests;
mod tree;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use blake3::Hash;
use gpun_depot::pack::{damaged, secret};
use gpun_depot::turn::TurnRequest;
use gpun_disk::{Claim, Need};
use gpun_proto::background::TrafficClass;
use gpun_proto::vault::{CHUNKS, LISTS};
use serde::{Deserialize, Serialize};
use tokio::runtime::Runtime;

use self::direct::VaultPeer;
use self::index::JobIndex;
use self::object::{ObjectParts, object_limit};
use self::place::VaultBackend;
use self::spool::Spool;
use self::tree::CHUNK_BYTES;

pub use self::depot::RETRY_TIMEOUT;
pub use self::error::{is_source_silent, is_unreachable};
pub use self::fetch::FetchRequest;
pub use self::list::NamedTargets;
pub use self::pagemap::{MemoryCutter, cut_by_address, pages_files};
pub use self::store::{PendingCheckpoint, StoreRequest};
pub use self::tree::{NamedFiles, open_created};
pub use gpund_launch::spec::VaultLocation;
pub use gpund_launch::spec::VaultRateLimit;
use gpund_sys::slot::Slot;

// Further kinds of objects. Each kind is a folder or a prefix in the vault.
/// The kind of the short-lived objects that test the vault.
const TRIALS: &str = "trials";
/// The kind of the one object whose age tells when the vault was last swept.
const SWEEP_MARKS: &str = "swept";

/// A checkpoint that has been stored in the vault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredCheckpoint {
    /// The secret name of the checkpoint's list.
    pub manifest: String,
    /// The size of its files together, before compression.
    pub bytes: u64,
}

/// A blocking client of the vault. Only root can use it.
#[derive(Debug)]
pub struct Vault {
    backend: VaultBackend,
    runtime: Runtime,
    /// See [`VaultLocation::slot`].
    slot: Option<Slot>,
    /// See [`VaultLocation::relay`].
    relay: Option<PathBuf>,
    transferred_bytes: AtomicU64,
    /// How a checkpoint asks for its turn, if it waits for one.
    queue: Option<TurnRequest>,
    /// The node's own copies of the job's chunks.
    cache: Option<Spool>,
}

impl Vault {
    /// Opens the vault at `place`, and creates it if it is a folder. An S3 service or the depot is not contacted yet.
    pub fn open(place: &VaultLocation) -> io::Result<Self> {
        Self::open_as(place, TrafficClass::Normal)
    }

    /// Works like [`Vault::open`], with connections to the depot of this class. Traffic that yields can be starved, so
    /// no job's work may depend on it within a deadline.
    pub fn open_as(place: &VaultLocation, class: TrafficClass) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
        let backend = VaultBackend::open_as(place, class)?;
        Ok(Self {
            backend,
            runtime,
            slot: place.slot,
            relay: place.relay.clone(),
            transferred_bytes: AtomicU64::new(0),
            queue: None,
            cache: None,
        })
    }

    /// Makes this client a job's writer, which notes each object in `index` and takes its room from `claim`.
    pub(crate) fn for_job(self, index: Option<JobIndex>, claim: Option<Claim>) -> Self {
        Self { backend: self.backend.for_job(index, claim), ..self }
    }

    /// Makes each request wait this long for a depot that is away, so that a break loses nothing that has been fetched.
    pub fn with_patience(mut self, patience: Duration) -> Self {
        self.backend.set_patience(patience);
        self
    }

    /// Makes each checkpoint that this client stores wait for its turn in the depot's queue.
    pub fn in_queue(self, queue: Option<TurnRequest>) -> Self {
        Self { queue, ..self }
    }

    /// Makes this client add the chunks that it stores to `cache`, and look there for those that it unpacks.
    pub fn with_cache(self, cache: Option<Spool>) -> Self {
        Self { cache, ..self }
    }

    /// Removes from the cache what this checkpoint does not have.
    pub fn prune_cache(&self, manifest: &str) -> io::Result<()> {
        let Some(cache) = &self.cache else { return Ok(()) };
        cache.keep_only(&self.referenced_by(manifest)?.into_iter().collect());
        Ok(())
    }

    /// Checks that the vault works and has room for `bytes` as it is. With `spare`, a part of the room is left for jobs
    /// that have to leave. Only a folder's room is known.
    pub fn expect(&self, bytes: u64, spare: bool) -> io::Result<()> {
        // Only the trial write matters here, not the time.
        self.time()?;
        let Some(folder) = self.backend.folder() else { return Ok(()) };
        let room = gpun_disk::account_of(folder)?.room(if spare { Need::Ahead } else { Need::Leave });
        if room < bytes { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    /// Returns the time that the vault stamps on objects now. A node's own clock may be far from it.
    ///
    /// This writes, looks up and deletes a trial object, and so also tests the rights that saving a job needs.
    pub fn time(&self) -> io::Result<SystemTime> {
        let trial = Hash::from_bytes(rand::random());
        self.runtime.block_on(async {
            self.backend.put(TRIALS, &trial, b"trial".to_vec()).await?;
            let written = self.backend.written_at(TRIALS, &trial).await;
            self.backend.delete(TRIALS, &trial).await?;
            if let Err(error) = self.backend.written_at(TRIALS, &trial).await {
                let why = format!("the vault does not report missing objects (S3 needs s3:ListBucket): {error}");
                return Err(io::Error::new(error.kind(), why));
            }
            written?.ok_or_else(|| io::Error::other("the vault did not return what was written to it"))
        })
    }

    /// Returns the size of the objects that this client has encrypted and written, or has received from another node,
    /// the depot or a bucket.
    pub fn transferred_bytes(&self) -> u64 {
        self.transferred_bytes.load(Ordering::Relaxed)
    }

    fn count_transfer(&self, object: &[u8]) {
        self.transferred_bytes.fetch_add(object.len() as u64, Ordering::Relaxed);
    }

    /// Returns a client for the node at `from`, unless the vault is one that all nodes reach.
    fn peer(&self, from: Option<SocketAddr>) -> Option<VaultPeer> {
        let address = from.filter(|_| self.backend.is_folder())?;
        Some(VaultPeer::new(address, self.relay.as_deref()))
    }
}

/// Runs work that blocks or computes for a while on a thread of its own.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}

/// Takes room for `bytes` from a claim, if there is one. That may have to remove things first.
async fn take_room(claim: Option<&Arc<Claim>>, bytes: u64) -> io::Result<()> {
    let Some(claim) = claim.cloned() else { return Ok(()) };
    run_blocking(move || claim.take(bytes)).await
}
