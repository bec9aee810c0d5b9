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
//! under which it is stored (see `secret`). The name of a list, the *manifest*, is kept in the replicated log. Whoever
//! knows it can read and verify the whole checkpoint, and nobody else can.
//!
//! An object begins with a count and that many public names, unencrypted: those of the chunks that it refers to, and
//! for a list also the hash of its removal token. So any node can collect garbage without being able to read a
//! checkpoint. The nonce and the compressed, encrypted contents follow.
//!
//! In the depot, a list may also *name* a file's contents, which are then among the job's plain files there. It refers
//! to a third kind of object, a *hold*, by which the depot knows to keep them (see `named_files`).
//!
//! # Invariants
//!
//! - A list is written only after its chunks are durable, and [`Vault::store`] returns only after the list is.
//! - A sweep removes a chunk only if no list refers to it and it is older than a day. A writer relies on an existing
//!   chunk only if the job's previous list refers to it or it is younger than half a day. So neither needs a lock.
//!   Both measure ages by the vault's clock, because a node's own may be wrong.
//! - A fetched list is not trusted: another machine wrote it, and root creates its files (see `tree`).
//!
//! # Limits
//!
//! Files are cut at fixed offsets, so data that shifts within a file is stored again. Jobs share no chunks with each
//! other. A list is kept until its job has no more use for it, but at most for 30 days.

mod depot;
pub mod direct;
mod error;
mod list;
mod pace;
mod place;
mod secret;
mod tree;

use std::collections::{BTreeSet, HashSet};
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, SystemTime};

use blake3::Hash;
use futures_util::{StreamExt, TryStreamExt, stream};
use gpun_depot::attempt::HOLDS;
use serde::{Deserialize, Serialize};
use tokio::runtime::Runtime;

use self::error::object_error;
use self::list::{ChunkTarget, ContentList};
use self::place::VaultBackend;
use self::secret::SecretName;
use self::tree::{CHUNK_BYTES, ChunkSource, EntryKind};

pub(crate) use self::depot::RETRY_TIMEOUT;
pub(crate) use self::error::is_unreachable;
pub(crate) use self::list::NamedTargets;
pub(crate) use self::tree::{NamedFiles, open_created};
pub use crate::launch::spec::VaultLocation;
pub use crate::launch::spec::VaultRateLimit;
use crate::sys::slot::Slot;

#[doc(hidden)]
pub use crate::former::checkpoint::vault::*;

// The kinds of objects. Each is a folder or a prefix in the vault.
const LISTS: &str = "lists";
const CHUNKS: &str = "chunks";
/// The kind of the short-lived objects that test the vault.
const TRIALS: &str = "trials";
/// The kind of the one object whose age tells when the vault was last swept.
const SWEEP_MARKS: &str = "swept";

/// How long a list is kept if nobody removes it, as happens when a job is cancelled while it waits.
const LIST_LIFETIME: Duration = Duration::from_secs(30 * 86_400);

/// How long a chunk is kept although no list refers to it. It may belong to a list that is being written.
const CHUNK_GRACE: Duration = Duration::from_secs(86_400);

/// How often the vault is swept. One node does it for all.
const SWEEP_INTERVAL: Duration = Duration::from_secs(12 * 3600);

/// The free space divided by this is reserved for jobs that have to leave their nodes.
const RESERVE_DIVISOR: u64 = 5;

/// The size of the longest list that is read, which describes a checkpoint of some terabytes.
const LIST_BYTES_MAX: u64 = 1 << 30;

/// The salt of the names of lists. It need not be random, because each list contains its job's random salt.
const LIST_SALT: [u8; 32] = [0; 32];

/// The most bytes that encryption adds to the contents of an object.
const OVERHEAD_BYTES: u64 = 1 << 16;

/// Returns the size of the longest contents that an object of this kind can have.
fn contents_limit(kind: &str) -> u64 {
    if kind == LISTS { LIST_BYTES_MAX } else { CHUNK_BYTES as u64 }
}

/// Returns the size of the longest object of this kind, as it is stored.
fn object_limit(kind: &str) -> u64 {
    contents_limit(kind) + OVERHEAD_BYTES
}

/// A checkpoint that has been stored in the vault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredCheckpoint {
    /// The secret name of the checkpoint's list.
    pub manifest: String,
    /// The size of its files together, before compression.
    pub bytes: u64,
}

/// A chunk that has been read from its files and stored.
struct StoredChunk {
    /// The index of its file in the list, or `None` for a pack.
    entry: Option<usize>,
    bytes: u64,
    /// Empty for a chunk of zeros, which is not stored.
    name: String,
}

/// A blocking client of the vault. Only root can use it.
#[derive(Debug)]
pub struct Vault {
    backend: VaultBackend,
    runtime: Runtime,
    /// See [`VaultLocation::slot`].
    slot: Option<Slot>,
}

impl Vault {
    /// Opens the vault at `place`, and creates it if it is a folder. An S3 service or the depot is not contacted yet.
    pub fn open(place: &VaultLocation) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
        Ok(Self { backend: VaultBackend::open(place)?, runtime, slot: place.slot })
    }

    /// Checks that the vault works and has room for `bytes`, before a job depends on it. With `spare`, a part of the
    /// free space is left for jobs that have to leave. Only a folder's free space is known.
    pub fn expect(&self, bytes: u64, spare: bool) -> io::Result<()> {
        // Only the trial write matters here, not the time.
        self.time()?;
        let Some(free) = self.backend.free_bytes()? else { return Ok(()) };
        let reserved = if spare { free / RESERVE_DIVISOR } else { 0 };
        if free - reserved < bytes { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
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

    /// Stores the trees with these names in the folder `base`. What the job's checkpoint `before` holds is not stored
    /// again. Once this returns, the checkpoint survives a power cut.
    pub fn store(&self, base: &Path, names: &[&str], before: Option<&str>) -> io::Result<StoredCheckpoint> {
        self.store_with_cleanup(base, names, before, &NamedFiles::new(), || Ok(()))
    }

    /// Works like [`Vault::store`], and calls `cleanup` once all files are read, before the vault is flushed. It should
    /// remove files that are no longer needed: if they lie on the vault's disk, they would be flushed too.
    ///
    /// Of the files in `named`, only the names of their contents are stored.
    pub(crate) fn store_with_cleanup(
        &self,
        base: &Path,
        names: &[&str],
        before: Option<&str>,
        named: &NamedFiles,
        cleanup: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<StoredCheckpoint> {
        // Without the previous list, all chunks are stored again under a new salt, so an error is ignored.
        let previous = before.and_then(|manifest| self.runtime.block_on(self.read_list(manifest, None)).ok());
        let salt = previous.as_ref().map_or_else(rand::random, |list| list.salt);
        // These chunks stay as long as the previous checkpoint does, which is until this one has replaced it.
        let referenced: BTreeSet<&str> = previous.iter().flat_map(ContentList::chunk_names).collect();
        let (entries, sources) = tree::scan(base, names, self.slot, named)?;
        let mut list = ContentList { salt, entries, packs: Vec::new() };
        let now = self.time()?;
        let mut bytes = self.runtime.block_on(self.store_chunks(sources, &mut list, &referenced, now))?;
        for entry in &list.entries {
            bytes += entry.named_content()?.map_or(0, |(_, size)| size);
        }
        cleanup()?;
        Ok(StoredCheckpoint { manifest: self.commit_list(&list, now)?, bytes })
    }

    /// Stores several chunks at a time, adds their names to `list` in order, and returns their total size.
    async fn store_chunks(
        &self,
        sources: Vec<ChunkSource>,
        list: &mut ContentList,
        referenced: &BTreeSet<&str>,
        now: SystemTime,
    ) -> io::Result<u64> {
        let salt = list.salt;
        let stores = stream::iter(sources).map(|source| self.store_chunk(source, salt, referenced, now));
        let mut stored = stores.buffered(self.backend.concurrency());
        let mut total_bytes = 0;
        while let Some(chunk) = stored.try_next().await? {
            total_bytes += chunk.bytes;
            let entry = chunk.entry.and_then(|index| list.entries.get_mut(index));
            match entry.map(|entry| &mut entry.kind) {
                Some(EntryKind::File { chunks, .. }) => chunks.push(chunk.name),
                _ => list.packs.push(chunk.name),
            }
        }
        Ok(total_bytes)
    }

    async fn store_chunk(
        &self,
        source: ChunkSource,
        salt: [u8; 32],
        referenced: &BTreeSet<&str>,
        now: SystemTime,
    ) -> io::Result<StoredChunk> {
        let entry = source.entry;
        let (contents, secret) = run_blocking(move || {
            let contents = source.read()?;
            let secret = if tree::is_all_zeros(&contents) { None } else { Some(SecretName::of(&salt, &contents)) };
            Ok((contents, secret))
        })
        .await?;
        let bytes = contents.len() as u64;
        let Some(secret) = secret else { return Ok(StoredChunk { entry, bytes, name: String::new() }) };
        let name = secret.to_hex();
        let is_referenced = referenced.contains(name.as_str());
        let written = self.backend.written_at(CHUNKS, &secret.public_name()).await?;
        if !written.is_some_and(|written| is_referenced || is_safe_from_sweep(written, now)) {
            self.write_object(CHUNKS, secret, contents, &[]).await?;
        }
        Ok(StoredChunk { entry, bytes, name })
    }

    /// Durably stores a list whose chunks have been written, and returns its manifest. `now` is the vault's time.
    fn commit_list(&self, list: &ContentList, now: SystemTime) -> io::Result<String> {
        let mut chunks = HashSet::new();
        for name in list.chunk_names() {
            chunks.insert(SecretName::parse(name)?.public_name());
        }
        let json = serde_json::to_vec(list)?;
        let secret = SecretName::of(&LIST_SALT, &json);
        let mut references: Vec<Hash> = chunks.into_iter().collect();
        references.extend(self.runtime.block_on(self.store_hold(list))?);
        // This reference names no chunk. By it, `direct` recognises who may remove the list.
        references.push(blake3::hash(&secret.removal_token()));
        // No list may refer to a chunk that a power cut can still destroy.
        self.backend.flush()?;
        let written = self.runtime.block_on(self.backend.written_at(LISTS, &secret.public_name()))?;
        if !written.is_some_and(|written| is_safe_from_sweep(written, now)) {
            self.runtime.block_on(self.write_object(LISTS, secret, json, &references))?;
        }
        self.backend.flush()?;
        Ok(secret.to_hex())
    }

    /// Stores the hold of a list that names contents, unless the vault has it, and returns its name.
    async fn store_hold(&self, list: &ContentList) -> io::Result<Option<Hash>> {
        let Some(hold) = list.hold()? else { return Ok(None) };
        let name = Hash::from_bytes(hold.name().0);
        if self.backend.written_at(HOLDS, &name).await?.is_none() {
            self.backend.put(HOLDS, &name, hold.into_bytes()).await?;
        }
        Ok(Some(name))
    }

    /// Unpacks a checkpoint into an empty folder. If the vault is a folder and lacks something, that is fetched from
    /// the node that saved the checkpoint, at `from`, and stored here too.
    ///
    /// # Errors
    /// An error of kind `TimedOut` means that the vault or that node is unreachable. Another try may succeed.
    pub fn fetch(&self, manifest: &str, into: &Path, from: Option<SocketAddr>) -> io::Result<()> {
        self.fetch_with_named(manifest, into, from, |_| {
            Err(io::Error::new(io::ErrorKind::InvalidData, "it names files that only the depot has"))
        })
    }

    /// Works like [`Vault::fetch`], and has `write_named` fill the files whose contents the checkpoint only names.
    pub(crate) fn fetch_with_named(
        &self,
        manifest: &str,
        into: &Path,
        from: Option<SocketAddr>,
        write_named: impl FnOnce(&NamedTargets<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        let from = if self.backend.is_folder() { from } else { None };
        let public_name = SecretName::parse(manifest)?.public_name();
        let mut list = self.runtime.block_on(self.read_list(manifest, from))?;
        // This comes second, because reading a damaged list removes it.
        let has_list = self.runtime.block_on(self.backend.written_at(LISTS, &public_name))?.is_some();
        let unlisted_at = if has_list { None } else { Some(self.time()?) };
        tree::sanitize(&mut list.entries, self.slot)?;
        let files = list.entries.iter().map(|entry| entry.create(into)).collect::<io::Result<Vec<_>>>()?;
        let named = list.named_targets(&files)?;
        if !named.paths.is_empty() {
            write_named(&named)?;
        }
        let fetches = stream::iter(list.chunk_targets(&files))
            .map(|(name, targets)| self.fetch_chunk(name, &list.salt, targets, from, unlisted_at))
            .buffer_unordered(self.backend.concurrency());
        self.runtime.block_on(fetches.try_collect::<()>())?;
        for entry in &list.entries {
            entry.restore_modified_time(into)?;
        }
        // The list came from the other node. Without it, a sweep would remove the chunks that were just stored here.
        if let Some(now) = unlisted_at {
            self.commit_list(&list, now)?;
        }
        Ok(())
    }

    /// Fills the targets of a chunk. `unlisted_at` is the vault's time if the chunk's list has yet to be stored here.
    async fn fetch_chunk(
        &self,
        name: &str,
        salt: &[u8; 32],
        targets: Vec<ChunkTarget>,
        from: Option<SocketAddr>,
        unlisted_at: Option<SystemTime>,
    ) -> io::Result<()> {
        let contents = self.read_object(CHUNKS, salt, name, from).await?;
        // An old chunk that an earlier checkpoint has left here could be swept before the list refers to it.
        if let Some(now) = unlisted_at {
            let secret = SecretName::parse(name)?;
            let written = self.backend.written_at(CHUNKS, &secret.public_name()).await?;
            if !written.is_some_and(|written| is_safe_from_sweep(written, now)) {
                self.write_object(CHUNKS, secret, contents.clone(), &[]).await?;
            }
        }
        run_blocking(move || targets.iter().try_for_each(|target| target.write(&contents))).await
    }

    async fn read_list(&self, manifest: &str, from: Option<SocketAddr>) -> io::Result<ContentList> {
        Ok(serde_json::from_slice(&self.read_object(LISTS, &LIST_SALT, manifest, from).await?)?)
    }

    /// Removes the list of a checkpoint that its job no longer needs, also on the node that saved it, at `from`. If
    /// that node does not answer, its own sweep removes the list after a month.
    pub fn forget(&self, manifest: &str, from: Option<SocketAddr>) -> io::Result<()> {
        let secret = SecretName::parse(manifest)?;
        self.runtime.block_on(async {
            if let Some(node) = from
                && self.backend.is_folder()
            {
                let _ = direct::forget(node, &secret).await;
            }
            self.backend.delete(LISTS, &secret.public_name()).await
        })
    }

    /// Removes expired lists and the chunks that no list refers to, and returns the number of those chunks. Does
    /// nothing if some node has swept recently. `now` must come from [`Vault::time`].
    ///
    /// No chunk is removed unless all lists can be read.
    pub fn sweep(&self, now: SystemTime) -> io::Result<usize> {
        self.runtime.block_on(async {
            let mark = Hash::from_bytes([0; 32]);
            if let Some(swept) = self.backend.written_at(SWEEP_MARKS, &mark).await?
                && !is_older(swept, now, SWEEP_INTERVAL)
            {
                return Ok(0);
            }
            // The mark is written first, so that other nodes do not begin the same sweep meanwhile.
            self.backend.put(SWEEP_MARKS, &mark, Vec::new()).await?;
            let referenced = self.remove_lists(|_, written| is_older(written, now, LIST_LIFETIME)).await?;
            let removed =
                self.remove_unreferenced(CHUNKS, &referenced, |written| is_older(written, now, CHUNK_GRACE)).await?;
            self.backend.remove_partial_files(|written| is_older(written, now, CHUNK_GRACE))?;
            Ok(removed)
        })
    }

    /// Removes all checkpoints except these. Nobody else may be writing to the vault, because chunks get no grace.
    pub(crate) fn keep_only(&self, manifests: &[String]) -> io::Result<()> {
        let mut kept = Vec::new();
        for manifest in manifests {
            kept.push(SecretName::parse(manifest)?.public_name());
        }
        self.runtime.block_on(async {
            let referenced = self.remove_lists(|list, _| !kept.contains(list)).await?;
            for kind in [CHUNKS, HOLDS] {
                self.remove_unreferenced(kind, &referenced, |_| true).await?;
            }
            Ok(())
        })
    }

    /// Removes the lists that `is_obsolete` selects by public name and time of writing. Returns the chunks that the
    /// other lists refer to.
    async fn remove_lists(&self, is_obsolete: impl Fn(&Hash, SystemTime) -> bool) -> io::Result<HashSet<Hash>> {
        let mut referenced = HashSet::new();
        for (list, written) in self.backend.list(LISTS).await? {
            if is_obsolete(&list, written) {
                self.backend.delete(LISTS, &list).await?;
                continue;
            }
            match self.backend.get(LISTS, &list, LIST_BYTES_MAX).await {
                Ok(mut object) => referenced.extend(ObjectParts::split(&mut object)?.references),
                // Somebody has removed the list meanwhile.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(referenced)
    }

    /// Removes the objects that are not `referenced` and whose time of writing `may_remove` accepts. Returns how many.
    async fn remove_unreferenced(
        &self,
        kind: &str,
        referenced: &HashSet<Hash>,
        may_remove: impl Fn(SystemTime) -> bool,
    ) -> io::Result<usize> {
        let mut removed = 0;
        for (object, written) in self.backend.list(kind).await? {
            if !referenced.contains(&object) && may_remove(written) {
                self.backend.delete(kind, &object).await?;
                removed += 1;
            }
        }
        Ok(removed)
    }

    /// Encrypts `contents`, and stores them behind the public names of the chunks that they refer to.
    async fn write_object(
        &self,
        kind: &str,
        secret: SecretName,
        contents: Vec<u8>,
        references: &[Hash],
    ) -> io::Result<()> {
        let mut header = u32::try_from(references.len()).map_err(io::Error::other)?.to_le_bytes().to_vec();
        for reference in references {
            header.extend_from_slice(reference.as_bytes());
        }
        let object = run_blocking(move || secret.encrypt(header, &contents)).await?;
        self.backend.put(kind, &secret.public_name(), object).await
    }

    /// Returns the verified contents with this secret name. Asks the node at `from` if the vault cannot supply them.
    async fn read_object(
        &self,
        kind: &str,
        salt: &[u8; 32],
        name: &str,
        from: Option<SocketAddr>,
    ) -> io::Result<Vec<u8>> {
        let secret = SecretName::parse(name)?;
        let public_name = secret.public_name();
        let local = self.read_local_object(kind, salt, secret).await;
        let node = match (local, from) {
            (Ok(contents), _) => return Ok(contents),
            (Err(error), None) => return Err(object_error(kind, &public_name, &error)),
            (Err(_), Some(node)) => node,
        };
        let object =
            direct::ask(node, kind, &public_name).await.map_err(|error| object_error(kind, &public_name, &error))?;
        self.backend.throttle(object.len()).await?;
        let contents = decode_object(kind, *salt, secret, object.clone())
            .await
            .map_err(|error| object_error(kind, &public_name, &error))?;
        // A list is stored only at the end of the fetch, when all its chunks are here.
        if kind == CHUNKS {
            self.backend.put(kind, &public_name, object).await?;
        }
        Ok(contents)
    }

    async fn read_local_object(&self, kind: &str, salt: &[u8; 32], secret: SecretName) -> io::Result<Vec<u8>> {
        let public_name = secret.public_name();
        let object = self.backend.get(kind, &public_name, object_limit(kind)).await?;
        let contents = decode_object(kind, *salt, secret, object).await;
        if contents.is_err() {
            // The next writer of these contents must not rely on the damaged object.
            let _ = self.backend.delete(kind, &public_name).await;
        }
        contents
    }
}

/// Decrypts an object, and verifies that its contents have the name `secret`.
async fn decode_object(kind: &str, salt: [u8; 32], secret: SecretName, mut object: Vec<u8>) -> io::Result<Vec<u8>> {
    let limit = contents_limit(kind);
    run_blocking(move || {
        let contents = secret.decrypt(ObjectParts::split(&mut object)?.encrypted, limit)?;
        if SecretName::of(&salt, &contents) != secret {
            return Err(damaged());
        }
        Ok(contents)
    })
    .await
}

fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "it is damaged")
}

fn is_older(written: SystemTime, now: SystemTime, limit: Duration) -> bool {
    now.duration_since(written).is_ok_and(|age| age > limit)
}

/// Returns whether an object is so young that no sweep removes it before the list that is being written refers to it.
/// `now` must come from [`Vault::time`].
fn is_safe_from_sweep(written: SystemTime, now: SystemTime) -> bool {
    !is_older(written, now, CHUNK_GRACE / 2)
}

/// Runs work that blocks or computes for a while on a thread of its own.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}

/// The two parts of a stored object.
struct ObjectParts<'a> {
    /// The public names of the chunks that the object refers to, and for a list the name of its hold and the hash of
    /// its removal token. Everybody can read these.
    references: Vec<Hash>,
    encrypted: &'a mut [u8],
}

impl<'a> ObjectParts<'a> {
    fn split(object: &'a mut [u8]) -> io::Result<Self> {
        let (count, rest) = object.split_first_chunk_mut::<4>().ok_or_else(damaged)?;
        let names_length = (u32::from_le_bytes(*count) as usize).checked_mul(blake3::OUT_LEN).ok_or_else(damaged)?;
        let (names, encrypted) = rest.split_at_mut_checked(names_length).ok_or_else(damaged)?;
        let (names, _) = names.as_chunks::<{ blake3::OUT_LEN }>();
        Ok(Self { references: names.iter().copied().map(Hash::from_bytes).collect(), encrypted })
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};

    use super::*;

    #[test]
    fn times_of_modification_come_back_to_the_nanosecond() {
        let dir = tempfile::tempdir().unwrap();
        let [from, to, outside] = ["from", "to", "outside"].map(|name| dir.path().join(name));
        let vault = Vault::open(&VaultLocation::folder(dir.path().join("vault"))).unwrap();
        fs::create_dir_all(from.join("tmp/folder")).unwrap();
        fs::create_dir(&to).unwrap();
        fs::write(&outside, b"").unwrap();
        fs::write(from.join("tmp/folder/small"), b"data").unwrap();
        fs::write(from.join("tmp/big"), vec![1; CHUNK_BYTES + 1]).unwrap();
        std::os::unix::fs::symlink(&outside, from.join("tmp/link")).unwrap();
        nix::unistd::mkfifo(&from.join("tmp/fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        let names = ["tmp", "tmp/folder", "tmp/folder/small", "tmp/big", "tmp/link", "tmp/fifo"];
        let mut touch = std::process::Command::new("touch");
        assert!(touch.args(["-h", "-d", "@1000.123456789"]).args(names).current_dir(&from).status().unwrap().success());

        let stored = vault.store(&from, &["tmp"], None).unwrap();
        vault.fetch(&stored.manifest, &to, None).unwrap();
        for name in names {
            let found = fs::symlink_metadata(to.join(name)).unwrap();
            assert_eq!((found.mtime(), found.mtime_nsec()), (1000, 123_456_789), "{name}");
        }
        assert_ne!(fs::metadata(&outside).unwrap().mtime(), 1000, "a link was followed");
    }

    #[test]
    fn what_is_stored_comes_back_and_damage_is_seen() {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("from");
        let to = dir.path().join("to");
        let vault = Vault::open(&VaultLocation::folder(dir.path().join("vault"))).unwrap();
        fs::create_dir_all(from.join("tmp/deep/empty")).unwrap();
        fs::create_dir(&to).unwrap();
        let big: Vec<u8> =
            (0..CHUNK_BYTES * 2 + 5).map(|i| if i < CHUNK_BYTES { 0 } else { (i % 251) as u8 }).collect();
        fs::write(from.join("tmp/big"), &big).unwrap();
        fs::write(from.join("tmp/none"), b"").unwrap();
        fs::hard_link(from.join("tmp/big"), from.join("tmp/deep/again")).unwrap();
        std::os::unix::fs::symlink("/etc/passwd", from.join("tmp/link")).unwrap();
        nix::unistd::mkfifo(&from.join("tmp/fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        fs::set_permissions(from.join("tmp"), Permissions::from_mode(0o1777)).unwrap();
        fs::write(from.join("other"), b"not asked for").unwrap();

        let stored = vault.store(&from, &["tmp"], None).unwrap();
        assert_eq!(stored.bytes, big.len() as u64);
        let again = |vault: &Vault| vault.store(&from, &["tmp"], Some(&stored.manifest)).unwrap();
        assert_eq!(again(&vault), stored, "the same has the same name");
        assert_ne!(vault.store(&from, &["tmp"], None).unwrap(), stored, "but not in another job");
        vault.fetch(&stored.manifest, &to, None).unwrap();
        assert_eq!(fs::read(to.join("tmp/big")).unwrap(), big);
        assert_eq!(fs::metadata(to.join("tmp/deep/again")).unwrap().nlink(), 2);
        assert_eq!(fs::read_link(to.join("tmp/link")).unwrap(), Path::new("/etc/passwd"));
        assert!(fs::metadata(to.join("tmp/fifo")).unwrap().file_type().is_fifo());
        assert_eq!(fs::metadata(to.join("tmp")).unwrap().mode() & 0o7777, 0o1777);
        assert!(to.join("tmp/deep/empty").is_dir() && to.join("tmp/none").is_file() && !to.join("other").exists());

        let list = vault.runtime.block_on(vault.read_list(&stored.manifest, None)).unwrap();
        let chunk = SecretName::of(&list.salt, &big[CHUNK_BYTES..CHUNK_BYTES * 2]);
        let other = chunk.encrypt(vec![0; 4], b"something else").unwrap();
        vault.runtime.block_on(vault.backend.put(CHUNKS, &chunk.public_name(), other)).unwrap();
        let second = dir.path().join("second");
        fs::create_dir(&second).unwrap();
        assert!(vault.fetch(&stored.manifest, &second, None).unwrap_err().to_string().contains("damaged"));
        assert!(vault.fetch("../../etc/passwd", &second, None).is_err());
        assert_eq!(again(&vault), stored, "what was damaged is written anew");
        let third = dir.path().join("third");
        fs::create_dir(&third).unwrap();
        vault.fetch(&stored.manifest, &third, None).unwrap();
        vault.expect(1, false).unwrap();
        assert!(vault.expect(u64::MAX / 10 * 9, true).is_err());
        assert_eq!(vault.expect(u64::MAX, false).unwrap_err().kind(), io::ErrorKind::StorageFull);
    }

    fn count(vault: &Vault, kind: &str) -> usize {
        vault.runtime.block_on(vault.backend.list(kind)).unwrap().len()
    }

    #[test]
    fn named_contents_are_held_as_long_as_their_checkpoint_and_not_stored() {
        let dir = tempfile::tempdir().unwrap();
        let [from, to, refused] = ["from", "to", "refused"].map(|name| dir.path().join(name));
        let vault = Vault::open(&VaultLocation::folder(dir.path().join("vault"))).unwrap();
        for folder in [&from.join("workspace"), &to, &refused] {
            fs::create_dir_all(folder).unwrap();
        }
        let [input, again] = ["workspace/input", "workspace/again"].map(|name| from.join(name));
        fs::write(&input, "text").unwrap();
        fs::set_permissions(&input, Permissions::from_mode(0o640)).unwrap();
        fs::hard_link(&input, &again).unwrap();
        let content = (gpun_core::Digest(blake3::hash(b"text").into()), 4);
        let named = NamedFiles::from([(input.clone(), content), (again, content)]);

        let stored = vault.store_with_cleanup(&from, &["workspace"], None, &named, || Ok(())).unwrap();
        vault.keep_only(std::slice::from_ref(&stored.manifest)).unwrap();
        assert_eq!((stored.bytes, count(&vault, CHUNKS), count(&vault, HOLDS)), (4, 0, 1));

        let fetched = vault.fetch_with_named(&stored.manifest, &to, None, |targets| {
            assert_eq!(targets.contents, [content]);
            fs::write(targets.paths[0], "text")
        });
        fetched.unwrap();
        assert_eq!(fs::read(to.join("workspace/again")).unwrap(), b"text");
        let restored = fs::metadata(to.join("workspace/input")).unwrap();
        assert_eq!((restored.nlink(), restored.mode() & 0o777), (2, 0o640));
        assert_eq!(restored.modified().unwrap(), fs::metadata(&input).unwrap().modified().unwrap());
        assert!(vault.fetch(&stored.manifest, &refused, None).unwrap_err().to_string().contains("only the depot"));

        vault.keep_only(&[]).unwrap();
        assert_eq!(count(&vault, HOLDS), 0);
    }

    #[test]
    fn the_vault_shows_neither_contents_nor_names_nor_keys() {
        fn all_bytes(folder: &Path) -> Vec<u8> {
            let mut bytes = Vec::new();
            for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
                bytes.extend(path.as_os_str().as_encoded_bytes());
                bytes.extend(if path.is_dir() { all_bytes(&path) } else { fs::read(&path).unwrap() });
            }
            bytes
        }
        let shows = |folder: &Path, part: &[u8]| all_bytes(folder).windows(part.len()).any(|some| some == part);
        let dir = tempfile::tempdir().unwrap();
        let [from, vault] = ["from", "vault"].map(|name| dir.path().join(name));
        // Compression leaves such bytes as they are.
        let mut contents = [0; 4096];
        blake3::Hasher::new().finalize_xof().fill(&mut contents);
        let name = "Zq8-private_Name";
        fs::create_dir_all(from.join("tmp")).unwrap();
        fs::write(from.join("tmp").join(name), contents).unwrap();
        let stored = Vault::open(&VaultLocation::folder(vault.clone())).unwrap().store(&from, &["tmp"], None).unwrap();
        for part in [&contents[100..132], name.as_bytes()] {
            assert_eq!((shows(&from, part), shows(&vault, part)), (true, false));
        }
        assert!(all_bytes(&vault).len() > contents.len() && !shows(&vault, stored.manifest.as_bytes()));
    }

    #[test]
    fn a_fifth_of_the_free_space_is_kept_for_jobs_that_must_leave() {
        let dir = tempfile::tempdir().unwrap();
        let vault = Vault::open(&VaultLocation::folder(dir.path().join("vault"))).unwrap();
        for (percent, is_periodic, fits) in [(70, true, true), (90, true, false), (90, false, true)] {
            let disk = nix::sys::statvfs::statvfs(dir.path()).unwrap();
            let bytes = disk.blocks_available() * disk.fragment_size() / 100 * percent;
            assert_eq!(vault.expect(bytes, is_periodic).is_ok(), fits, "{percent} {is_periodic}");
        }
    }

    #[test]
    fn small_files_share_chunks() {
        let dir = tempfile::tempdir().unwrap();
        let [from, to] = ["from", "to"].map(|name| dir.path().join(name));
        let vault = Vault::open(&VaultLocation::folder(dir.path().join("vault"))).unwrap();
        fs::create_dir_all(from.join("tmp")).and(fs::create_dir(&to)).unwrap();
        let files: Vec<_> =
            (0..300_usize).map(|number| (format!("tmp/{number}"), vec![number as u8; number * 50])).collect();
        for (name, bytes) in &files {
            fs::write(from.join(name), bytes).unwrap();
        }
        let stored = vault.store(&from, &["tmp"], None).unwrap();
        assert_eq!(vault.runtime.block_on(vault.backend.list(CHUNKS)).unwrap().len(), 3, "of {} bytes", stored.bytes);
        vault.fetch(&stored.manifest, &to, None).unwrap();
        for (name, bytes) in files {
            assert_eq!(fs::read(to.join(&name)).unwrap(), bytes, "{name}");
        }
    }

    #[test]
    fn chunks_go_when_no_list_names_them() {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("from");
        let vault = Vault::open(&VaultLocation::folder(dir.path().join("vault"))).unwrap();
        fs::create_dir_all(from.join("a")).unwrap();
        fs::create_dir_all(from.join("b")).unwrap();
        fs::write(from.join("a/x"), b"of both".repeat(CHUNK_BYTES / 8)).unwrap();
        fs::write(from.join("a/y"), b"of the first").unwrap();
        fs::write(from.join("b/x"), b"of both".repeat(CHUNK_BYTES / 8)).unwrap();
        let first = vault.store(&from, &["a"], None).unwrap();
        let second = vault.store(&from, &["b"], Some(&first.manifest)).unwrap();
        let later = |days: u64| SystemTime::now() + Duration::from_secs(days * 86_400 + 60);
        assert_eq!(vault.sweep(later(1)).unwrap(), 0, "all are named");
        vault.forget(&first.manifest, None).unwrap();
        vault.forget(&first.manifest, None).unwrap();
        assert_eq!(vault.sweep(later(0)).unwrap(), 0, "somebody may be writing a list");
        assert_eq!(vault.sweep(later(1)).unwrap(), 1);
        fs::create_dir(dir.path().join("to")).unwrap();
        vault.fetch(&second.manifest, &dir.path().join("to"), None).unwrap();
        assert_eq!(vault.sweep(later(31)).unwrap(), 1, "a list that nobody gives back");
    }

    #[test]
    fn the_age_of_a_chunk_is_measured_by_the_vaults_clock() {
        const HOUR: Duration = Duration::from_secs(3600);
        let node_now = SystemTime::now();
        for vault_now in [node_now + HOUR * 29, node_now, node_now - HOUR * 29] {
            assert!(is_safe_from_sweep(vault_now - HOUR, vault_now));
            assert!(!is_safe_from_sweep(vault_now - HOUR * 13, vault_now));
            assert!(!is_safe_from_sweep(vault_now - HOUR * 30, vault_now));
        }
    }
}
