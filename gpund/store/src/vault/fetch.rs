//! Reads a checkpoint back into files.
//!
//! The job waits for [`Vault::unpack`], which flushes nothing. If the checkpoint came from another node,
//! [`Vault::replicate`] stores a durable copy on this node afterwards. The other node keeps its copy all the while,
//! and does not leave the cluster before [`Vault::confirm_replica`].

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use blake3::Hash;
use futures_util::future::try_join;
use futures_util::{StreamExt, TryStreamExt, stream};
use gpun_disk::Claim;
use gpun_host::log::Discard as _;
use gpund_sys::volume;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::direct::VaultPeer;
use super::draft::{Draft, ImageId};
use super::error::{clearer_error, object_error};
use super::list::{ChunkTarget, ContentList, NamedTargets};
use super::object::decode_object;
use super::secret::SecretName;
use super::spool::Spool;
use super::sweep::is_safe_from_sweep;
use super::{CHUNKS, LISTS, Vault, run_blocking, tree};

/// This many requests wait for another node beside the chunks that are being decrypted, so that the link stays busy.
const REQUESTS_AHEAD: usize = 8;

/// A chunk that was written into the vault has usually reached the disk when this many more have been.
const CHUNKS_IN_CACHE: usize = 16;

/// Which checkpoint to unpack, and where.
pub struct FetchRequest<'a> {
    manifest: &'a str,
    /// An empty folder.
    into: &'a Path,
    /// An empty folder for what belongs on the job's volume. It may be `into`.
    volume_folder: &'a Path,
    /// The node that saved the checkpoint. It is asked for what a vault that is a folder lacks.
    from: Option<SocketAddr>,
    /// The chunks that this node has fetched ahead.
    spool: Option<Spool>,
    /// Is called when all files exist, and before any is filled. Only those that were drafts have contents.
    on_created: Option<&'a dyn Fn()>,
    /// Gives the room for the unpacked files.
    claim: Option<Arc<Claim>>,
}

impl<'a> FetchRequest<'a> {
    pub fn new(manifest: &'a str, into: &'a Path, from: Option<SocketAddr>) -> Self {
        Self { manifest, into, volume_folder: into, from, spool: None, on_created: None, claim: None }
    }

    pub fn with_volume_folder(self, folder: &'a Path) -> Self {
        Self { volume_folder: folder, ..self }
    }

    fn base_of(&self, entry: &tree::Entry) -> &Path {
        if volume::is_outside(entry.path()) { self.into } else { self.volume_folder }
    }

    pub fn with_claim(self, claim: Arc<Claim>) -> Self {
        Self { claim: Some(claim), ..self }
    }

    pub fn with_spool(self, spool: Spool) -> Self {
        Self { spool: Some(spool), ..self }
    }

    pub fn on_created(self, action: &'a dyn Fn()) -> Self {
        Self { on_created: Some(action), ..self }
    }

    /// Returns the drafts of the images by the paths of their `files`, in whose places it puts them if it can.
    fn take_drafts<'f>(
        &self,
        list: &ContentList,
        files: &'f [Option<PathBuf>],
    ) -> io::Result<HashMap<&'f Path, Draft>> {
        let mut drafts = HashMap::new();
        let images = self.into.join("checkpoint");
        for (entry, file) in list.entries.iter().zip(files) {
            let (Some(spool), Some(file), tree::EntryKind::Memory { .. }) = (&self.spool, file, &entry.kind) else {
                continue;
            };
            let mut draft = spool.draft(ImageId::of(file.file_name().unwrap_or_default()));
            if file.starts_with(&images) && draft.0.exists() {
                draft.take_for(entry, file).log_err();
                if !file.exists() {
                    entry.create(self.into)?;
                }
                drafts.insert(file.as_path(), draft);
            }
        }
        Ok(drafts)
    }
}

/// The result of unpacking a checkpoint.
pub struct UnpackedCheckpoint {
    pub salt: [u8; 32],
    /// The size of its files together.
    pub bytes: u64,
    /// Some of it came from another node, so this node's vault may lack it.
    pub needs_replica: bool,
}

/// The facts that the chunks of one fetch share.
struct ChunkReader<'a> {
    vault: &'a Vault,
    salt: [u8; 32],
    peer: Option<&'a VaultPeer>,
    spool: Option<&'a Spool>,
    claim: Option<&'a Arc<Claim>>,
    /// A chunk from `peer` is written into the vault only if one of these is free, so a slow disk does not stall the link.
    vault_writers: Semaphore,
    /// The chunks that were last written into the vault, and are still in the page cache.
    cached: Mutex<VecDeque<Hash>>,
}

impl ChunkReader<'_> {
    fn is_spooled(&self, name: &str, targets: &[ChunkTarget]) -> bool {
        let (Some(spool), Ok(secret)) = (self.spool, SecretName::parse(name)) else { return false };
        spool.has(&secret.public_name()) || targets.iter().any(ChunkTarget::is_drafted)
    }

    async fn fill_all(&self, chunks: Vec<(&str, Vec<ChunkTarget>)>, at_once: usize) -> io::Result<()> {
        let fills = stream::iter(chunks).map(|(name, targets)| self.fill(name, targets));
        fills.buffer_unordered(at_once).try_collect().await
    }

    async fn fill(&self, name: &str, targets: Vec<ChunkTarget>) -> io::Result<()> {
        let secret = SecretName::parse(name)?;
        let salt = self.salt;
        let (drafted, targets) = run_blocking(move || Ok(verify_drafts(&salt, secret, targets))).await?;
        let contents = match drafted {
            Some(contents) => contents,
            None => self.read(secret).await.map_err(|error| object_error(CHUNKS, &secret.public_name(), &error))?,
        };
        let claim = self.claim.cloned();
        run_blocking(move || targets.iter().try_for_each(|target| target.write(&contents, claim.as_deref()))).await
    }

    /// Returns the verified contents of a chunk from the nearest place that has them.
    async fn read(&self, secret: SecretName) -> io::Result<Vec<u8>> {
        if let Some(contents) = self.take_from_spool(secret).await {
            return Ok(contents);
        }
        if let Some(contents) = self.read_from_cache(secret).await {
            return Ok(contents);
        }
        match (self.vault.read_local_object(CHUNKS, self.salt, secret).await, self.peer) {
            (Err(local), Some(peer)) => {
                self.read_from_peer(peer, secret).await.map_err(|remote| clearer_error(local, remote))
            }
            (local, _) => local,
        }
    }

    async fn read_from_cache(&self, secret: SecretName) -> Option<Vec<u8>> {
        let cache = self.vault.cache.clone()?;
        let object = run_blocking(move || Ok(cache.read(&secret.public_name()))).await.ok()??;
        decode_object(CHUNKS, self.salt, secret, object).await.ok()
    }

    async fn take_from_spool(&self, secret: SecretName) -> Option<Vec<u8>> {
        let spool = self.spool?.clone();
        let name = secret.public_name();
        let read = move || Ok(spool.take_file(&name).and_then(|file| Some((std::fs::read(&file.0).ok()?, file))));
        let (object, file) = run_blocking(read).await.ok()??;
        let contents = decode_object(CHUNKS, self.salt, secret, object).await.ok()?;
        if self.peer.is_some() {
            self.keep(name, self.vault.backend.put_file_unpaced(CHUNKS, &name, file.0.clone())).await;
        }
        tokio::task::spawn_blocking(move || drop(file)).await.log_err();
        Some(contents)
    }

    async fn read_from_peer(&self, peer: &VaultPeer, secret: SecretName) -> io::Result<Vec<u8>> {
        let object = self.vault.ask_peer(peer, CHUNKS, secret).await?;
        let copy = self.vault_writers.try_acquire().map(|writer| (object.clone(), writer));
        let contents = decode_object(CHUNKS, self.salt, secret, object).await?;
        if let Ok((copy, _writer)) = copy {
            let name = secret.public_name();
            self.keep(name, self.vault.backend.put_unpaced(CHUNKS, &name, copy)).await;
        }
        Ok(contents)
    }

    /// Has `put` store a verified chunk, so that [`Vault::replicate`] need not fetch it again. The restore does not need it.
    async fn keep(&self, public_name: Hash, put: impl Future<Output = io::Result<()>>) {
        put.await.log_err();
        let oldest = {
            let mut cached = self.cached.lock();
            cached.push_back(public_name);
            if cached.len() > CHUNKS_IN_CACHE { cached.pop_front() } else { None }
        };
        if let Some(oldest) = oldest {
            self.vault.backend.drop_from_cache(CHUNKS, &oldest).await;
        }
    }
}

/// Returns the contents of a chunk if any draft has them, and those of its targets that do not hold them yet.
fn verify_drafts(
    salt: &[u8; 32],
    secret: SecretName,
    mut targets: Vec<ChunkTarget>,
) -> (Option<Vec<u8>>, Vec<ChunkTarget>) {
    let mut verified = None;
    targets.retain(|target| {
        let Some(contents) = target.read_draft().filter(|contents| SecretName::of(salt, contents) == secret) else {
            return true;
        };
        verified = Some(contents);
        !target.is_in_draft()
    });
    (verified, targets)
}

impl Vault {
    /// Unpacks a checkpoint into an empty folder. If the vault is a folder and lacks something, that is fetched from
    /// the node that saved the checkpoint, at `from`, and stored here too.
    ///
    /// Fails with `TimedOut` if the vault or that node is unreachable. Another try may succeed.
    pub fn fetch(&self, manifest: &str, into: &Path, from: Option<SocketAddr>) -> io::Result<()> {
        let unpacked = self.unpack(&FetchRequest::new(manifest, into, from), |_| {
            Err(io::Error::new(io::ErrorKind::InvalidData, "it names files that only the depot has"))
        })?;
        if unpacked.needs_replica { self.replicate(manifest, from) } else { Ok(()) }
    }

    /// Unpacks a checkpoint, and has `write_named` fill the files whose contents it only names. Errors are those of
    /// [`Vault::fetch`].
    pub fn unpack(
        &self,
        request: &FetchRequest<'_>,
        write_named: impl FnOnce(&NamedTargets<'_>) -> io::Result<()>,
    ) -> io::Result<UnpackedCheckpoint> {
        let bytes_before = self.transferred_bytes();
        let peer = self.peer(request.from);
        let mut list = self.runtime.block_on(self.read_list(request.manifest, peer.as_ref()))?;
        tree::sanitize(&mut list.entries, self.slot)?;
        let files =
            list.entries.iter().map(|entry| entry.create(request.base_of(entry))).collect::<io::Result<Vec<_>>>()?;
        let drafts = request.take_drafts(&list, &files)?;
        if let Some(action) = request.on_created {
            action();
        }
        let named = list.named_targets(&files)?;
        if !named.paths.is_empty() {
            write_named(&named)?;
        }
        let at_once = self.backend.concurrency();
        let reader = ChunkReader {
            vault: self,
            salt: list.salt,
            peer: peer.as_ref(),
            spool: request.spool.as_ref(),
            claim: request.claim.as_ref(),
            vault_writers: Semaphore::new(at_once),
            cached: Mutex::default(),
        };
        // The spooled chunks need only the cores, so they are unpacked while the others keep the link busy.
        let chunks = list.chunk_targets(&files, &drafts)?;
        let (spooled, others): (Vec<_>, Vec<_>) =
            chunks.into_iter().partition(|(name, targets)| reader.is_spooled(name, targets));
        let requests_ahead = if peer.is_some() { REQUESTS_AHEAD } else { 0 };
        let fills = try_join(reader.fill_all(spooled, at_once), reader.fill_all(others, at_once + requests_ahead));
        self.runtime.block_on(fills)?;
        for entry in &list.entries {
            entry.restore_modified_time(request.base_of(entry))?;
        }
        let needs_replica = peer.is_some() && self.transferred_bytes() > bytes_before;
        Ok(UnpackedCheckpoint { salt: list.salt, bytes: list.content_bytes(), needs_replica })
    }

    /// Completes this vault's copy of a checkpoint from the node at `from`, and makes it durable. Errors are those of
    /// [`Vault::fetch`].
    pub fn replicate(&self, manifest: &str, from: Option<SocketAddr>) -> io::Result<()> {
        let Some(peer) = self.peer(from) else { return Ok(()) };
        // The text is stored as it came, because the manifest is its hash.
        let json = self.runtime.block_on(self.read_list_text(manifest, Some(&peer)))?;
        let list: ContentList = serde_json::from_slice(&json)?;
        let now = self.time()?;
        let public_name = SecretName::parse(manifest)?.public_name();
        let is_listed = self.runtime.block_on(self.backend.written_at(LISTS, &public_name))?.is_some();
        let unlisted_at = if is_listed { None } else { Some(now) };
        let chunks = stream::iter(list.chunk_sizes());
        let copies = chunks.map(|(name, size)| self.replicate_chunk(&peer, list.salt, name, size, unlisted_at));
        self.runtime.block_on(copies.buffer_unordered(REQUESTS_AHEAD).try_collect::<()>())?;
        self.commit_list(&list, json, now).map(drop)
    }

    /// Returns whether [`Vault::replicate`] may wait until `job` runs, because the node at `from` has agreed to stay
    /// for it.
    pub fn postpone_replica(&self, manifest: &str, from: Option<SocketAddr>, job: u32) -> io::Result<bool> {
        let list = SecretName::parse(manifest)?;
        Ok(self.peer(from).is_some_and(|peer| self.runtime.block_on(peer.announce_copy(&list, job))))
    }

    /// Releases the node at `from` after a postponed [`Vault::replicate`] has succeeded.
    pub fn confirm_replica(&self, manifest: &str, from: Option<SocketAddr>) -> io::Result<()> {
        let Some(peer) = self.peer(from) else { return Ok(()) };
        self.runtime.block_on(peer.confirm_copy(&SecretName::parse(manifest)?))
    }

    /// `size` is what the list records. `unlisted_at` is the vault's time if the chunk's list has yet to be stored here.
    async fn replicate_chunk(
        &self,
        peer: &VaultPeer,
        salt: [u8; 32],
        name: &str,
        size: Option<u64>,
        unlisted_at: Option<SystemTime>,
    ) -> io::Result<()> {
        let secret = SecretName::parse(name)?;
        let public_name = secret.public_name();
        if let Some(found) = self.backend.look_up(CHUNKS, &public_name).await? {
            let is_whole = size.is_none_or(|size| found.may_have_size(size));
            if is_whole && unlisted_at.is_none_or(|now| is_safe_from_sweep(found.written, now)) {
                return Ok(());
            }
            // An old chunk that an earlier checkpoint has left here could be swept before the list refers to it.
            if let Ok(contents) = self.read_local_object(CHUNKS, salt, secret).await {
                return self.write_object(CHUNKS, secret, contents, &[]).await;
            }
        }
        let name_error = |error: io::Error| object_error(CHUNKS, &public_name, &error);
        let object = self.ask_peer(peer, CHUNKS, secret).await.map_err(name_error)?;
        decode_object(CHUNKS, salt, secret, object.clone()).await.map_err(name_error)?;
        self.backend.put_unpaced(CHUNKS, &public_name, object).await
    }
}
