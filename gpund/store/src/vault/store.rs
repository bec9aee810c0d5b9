//! Writes a checkpoint: first its chunks, on all cores, and then the list that makes it one.
//!
//! Only as many chunks are in memory as are being worked on, whatever the size of the job.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io;
use std::ops::{ControlFlow, Range};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Instant, SystemTime};

use blake3::Hash;
use futures_util::{StreamExt, TryStreamExt, stream};
use gpun_depot::attempt::PINS;
use gpun_depot::turn::Turn;
use gpun_host::log::Discard as _;
use parking_lot::Mutex;

use super::list::ContentList;
use super::object::{LIST_SALT, object_header};
use super::pagemap::{self, MemoryCuts};
use super::place::FoundObject;
use super::received::{self, ReceivedMemory};
use super::secret::SecretName;
use super::sweep::is_safe_from_sweep;
use super::tree::{self, ChunkSource, NamedFiles};
use super::{CHUNKS, LISTS, StoredCheckpoint, Vault, run_blocking};

/// A file that is consumed is shortened whenever this much of it has been stored.
const CONSUME_STEP_BYTES: u64 = 16 << 20;

/// The trees to store as a checkpoint, and the options for storing them.
pub struct StoreRequest<'a> {
    /// The folder in which the trees with `names` lie.
    pub base: &'a Path,
    pub names: &'a [&'a str],
    pub salt: [u8; 32],
    /// The manifest of the job's previous checkpoint, whose chunks are not stored again however old they are.
    pub before: Option<&'a str>,
    /// Of these files, only the names of their contents are stored.
    pub named: NamedFiles,
    /// The files that are not cut at fixed offsets. Earlier versions refuse a list with such a file.
    pub cuts: MemoryCuts,
    /// Files that are destroyed: they are read from their ends, and shortened meanwhile. The kernel then reuses their
    /// memory for the objects, and need not write them to the disk.
    pub consumed: HashSet<PathBuf>,
    /// The memory that CRIU has sent instead of writing files of pages. `salt` must be its salt.
    pub received: Option<ReceivedMemory>,
    /// The trees among `names` that were [captured](received::ChunkIntake::capture) with `salt`, and are not read.
    pub captured: Option<ReceivedMemory>,
}

impl<'a> StoreRequest<'a> {
    pub fn new(base: &'a Path, names: &'a [&'a str], salt: [u8; 32]) -> Self {
        let (named, cuts, consumed) = Default::default();
        Self { base, names, salt, before: None, named, cuts, consumed, received: None, captured: None }
    }
}

/// A checkpoint whose chunks are written, but not durable. It does not count before [`Vault::commit`].
#[derive(serde::Serialize, serde::Deserialize)]
pub struct PendingCheckpoint {
    list: ContentList,
    /// The vault's time before the first chunk was written.
    began: SystemTime,
    /// See [`StoredCheckpoint::bytes`].
    pub bytes: u64,
}

/// The facts that the chunks of one checkpoint share.
pub(super) struct ChunkWriter<'a> {
    vault: &'a Vault,
    salt: [u8; 32],
    /// The chunks of the previous checkpoint. They stay as long as it does, which is until this one has replaced it.
    /// Each has the size that its list records.
    referenced: HashMap<&'a str, Option<u64>>,
    /// The size of each chunk that this writer has written or relies on, by its secret name.
    stored_sizes: Mutex<HashMap<String, u64>>,
    began: SystemTime,
    turn: Arc<Turn>,
}

impl<'a> ChunkWriter<'a> {
    /// Returns a writer of chunks that no list refers to yet.
    pub(super) fn ahead_of_list(vault: &'a Vault, salt: [u8; 32]) -> io::Result<Self> {
        let (referenced, stored_sizes, turn) = Default::default();
        Ok(Self { vault, salt, referenced, stored_sizes, began: vault.time()?, turn })
    }

    async fn take_turn(&self, bytes: u64) -> io::Result<()> {
        if self.turn.may_send() {
            self.turn.take(bytes);
            return Ok(());
        }
        let turn = Arc::clone(&self.turn);
        tokio::task::spawn_blocking(move || turn.take(bytes)).await.map_err(io::Error::other)
    }

    /// Stores the chunks, and returns each with its name. `on_stored` is called for them in their order.
    async fn store_all(
        &self,
        sources: Vec<ChunkSource>,
        mut on_stored: impl FnMut(&ChunkSource, Option<SecretName>) -> io::Result<()>,
    ) -> io::Result<Vec<StoredChunk>> {
        let mut chunks = Vec::with_capacity(sources.len());
        let stores = stream::iter(sources).map(|source| self.store_source(source));
        let mut stored = stores.buffered(self.vault.backend.concurrency());
        while let Some((source, name)) = stored.try_next().await? {
            on_stored(&source, name)?;
            chunks.push(StoredChunk { entry: source.entry, name });
        }
        Ok(chunks)
    }

    async fn store_source(&self, source: ChunkSource) -> io::Result<(ChunkSource, Option<SecretName>)> {
        self.take_turn(source.bytes()).await?;
        let reader = source.clone();
        let name = self.store(move || reader.read()).await?;
        Ok((source, name))
    }

    /// Stores the bytes that `read` returns, unless the vault has them, and returns their name. Zeros have none.
    async fn store(
        &self,
        read: impl FnOnce() -> io::Result<Vec<u8>> + Send + 'static,
    ) -> io::Result<Option<SecretName>> {
        let salt = self.salt;
        let named = run_blocking(move || {
            let contents = read()?;
            Ok(if tree::is_all_zeros(&contents) { None } else { Some((SecretName::of(&salt, &contents), contents)) })
        });
        let Some((secret, contents)) = named.await? else { return Ok(None) };
        if self.stored_sizes.lock().contains_key(&secret.to_hex()) {
            return Ok(Some(secret));
        }
        let found = self.find_lasting(secret).await?;
        let size = match self.recorded_size(secret) {
            Some(size) if found.is_some_and(|found| found.may_have_size(size)) => size,
            _ => self.write_unless_found(secret, contents, found).await?,
        };
        self.note_size(secret, size);
        Ok(Some(secret))
    }

    /// Encrypts a chunk, writes it unless the object that was `found` has the same size, and returns that size.
    async fn write_unless_found(
        &self,
        secret: SecretName,
        contents: Vec<u8>,
        found: Option<FoundObject>,
    ) -> io::Result<u64> {
        let cache = self.vault.cache.clone();
        let object = run_blocking(move || {
            let object = secret.encrypt(object_header(&[])?, &contents)?;
            cache.map(|cache| cache.put(&secret.public_name(), &object)).transpose().log_err();
            Ok(object)
        });
        let object = object.await?;
        let size = object.len() as u64;
        if !found.is_some_and(|found| found.may_have_size(size)) {
            self.vault.count_transfer(&object);
            self.vault.backend.put(CHUNKS, &secret.public_name(), object).await?;
        }
        Ok(size)
    }

    /// Looks up a chunk. Returns `None` unless the vault has it, and keeps it until the new list refers to it.
    async fn find_lasting(&self, secret: SecretName) -> io::Result<Option<FoundObject>> {
        let is_referenced = self.referenced.contains_key(secret.to_hex().as_str());
        let found = self.vault.backend.look_up(CHUNKS, &secret.public_name()).await?;
        Ok(found.filter(|found| is_referenced || is_safe_from_sweep(found.written, self.began)))
    }

    fn recorded_size(&self, secret: SecretName) -> Option<u64> {
        self.referenced.get(secret.to_hex().as_str()).copied().flatten()
    }

    fn note_size(&self, secret: SecretName, size: u64) {
        self.stored_sizes.lock().insert(secret.to_hex(), size);
    }

    /// Returns the value of [`ContentList::stored_sizes`] for a list of this writer's chunks.
    fn sizes_for(&self, list: &ContentList) -> Vec<u64> {
        let sizes = self.stored_sizes.lock();
        list.chunk_names().map(|name| sizes.get(name).copied().unwrap_or(0)).collect()
    }

    /// Stores a chunk of received memory from the `folder` of its objects, unless the vault has it.
    pub(super) async fn store_received(&self, folder: &Path, secret: SecretName) -> io::Result<SecretName> {
        let public_name = secret.public_name();
        let file = received::object_file(folder, &public_name);
        if !file.exists() {
            self.check_left_out(secret).await?;
            return Ok(secret);
        }
        let size = file.metadata()?.len();
        self.vault.cache.as_ref().map(|cache| cache.link(&public_name, &file)).transpose().log_err();
        self.take_turn(size).await?;
        if !self.find_lasting(secret).await?.is_some_and(|found| found.may_have_size(size)) {
            let written_bytes = self.vault.backend.put_file(CHUNKS, &public_name, file).await?;
            self.vault.transferred_bytes.fetch_add(written_bytes, Ordering::Relaxed);
        }
        self.note_size(secret, size);
        Ok(secret)
    }

    /// Checks that the vault still has a chunk which the dump has left out, because the last checkpoint refers to it.
    async fn check_left_out(&self, secret: SecretName) -> io::Result<()> {
        const PART: &str = "a part of its last checkpoint, on which the dump relies,";
        let Some(found) = self.vault.backend.look_up(CHUNKS, &secret.public_name()).await? else {
            return Err(io::Error::new(io::ErrorKind::NotFound, format!("{PART} has been removed from the vault")));
        };
        let Some(size) = self.recorded_size(secret).or(found.size) else { return Ok(()) };
        if !found.may_have_size(size) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, format!("{PART} is damaged in the vault")));
        }
        self.note_size(secret, size);
        Ok(())
    }

    async fn store_all_received(
        &self,
        received: &ReceivedMemory,
        mut on_stored: impl FnMut(SecretName) -> io::Result<()>,
    ) -> io::Result<()> {
        let names = stream::iter(received.distinct_names()?);
        let stores = names.map(|secret| self.store_received(received.folder(), secret));
        let mut stored = stores.buffer_unordered(self.vault.backend.concurrency());
        while let Some(secret) = stored.try_next().await? {
            on_stored(secret)?;
        }
        Ok(())
    }
}

struct StoredChunk {
    /// The index of its file in the list, or `None` for a pack.
    entry: Option<usize>,
    /// `None` for a chunk of zeros, which is not stored.
    name: Option<SecretName>,
}

impl Vault {
    /// Stores the trees with these names in the folder `base`. What the job's checkpoint `before` holds is not stored
    /// again. Once this returns, the checkpoint survives a power cut.
    pub fn store(&self, base: &Path, names: &[&str], before: Option<&str>) -> io::Result<StoredCheckpoint> {
        let salt = self.previous_list(before).map_or_else(rand::random, |list| list.salt);
        let request = StoreRequest { before, ..StoreRequest::new(base, names, salt) };
        self.commit(&self.store_checkpoint(&request, &mut |_| {})?)
    }

    /// An error is ignored, because without the list some chunks are merely stored again.
    pub(super) fn previous_list(&self, manifest: Option<&str>) -> Option<ContentList> {
        self.runtime.block_on(self.read_list(manifest?, None)).ok()
    }

    /// Writes the chunks of a checkpoint. `on_chunk` gets the public name of each as soon as the vault has it.
    pub fn store_checkpoint(
        &self,
        request: &StoreRequest<'_>,
        on_chunk: &mut dyn FnMut(Hash),
    ) -> io::Result<PendingCheckpoint> {
        self.store_chunks(request, &mut |name| {
            name.inspect(|name| on_chunk(name.public_name()));
            Ok(())
        })
    }

    /// `on_stored` gets the name of each chunk, or `None` for one of zeros, and may end the work with an error.
    fn store_chunks(
        &self,
        request: &StoreRequest<'_>,
        on_stored: &mut dyn FnMut(Option<SecretName>) -> io::Result<()>,
    ) -> io::Result<PendingCheckpoint> {
        let previous = self.previous_list(request.before);
        let referenced = previous.as_ref().map(ContentList::chunk_sizes).unwrap_or_default();
        let received = request.received.as_ref();
        let captured = request.captured.as_ref().and_then(ReceivedMemory::trees);
        let mut names = request.names.to_vec();
        names.retain(|name| captured.is_none_or(|trees| trees.entries.iter().all(|entry| entry.path() != *name)));
        let (entries, sources) =
            tree::scan(request.base, &names, self.slot, &request.named, &request.cuts, received, &|| Ok(()))?;
        let turn = self.queue.as_ref().map(|queue| queue.enter(bytes_to_store(request, &sources))).unwrap_or_default();
        let writer =
            ChunkWriter { referenced, turn: Arc::new(turn), ..ChunkWriter::ahead_of_list(self, request.salt)? };

        for received in request.received.iter().chain(&request.captured) {
            self.runtime.block_on(writer.store_all_received(received, |name| on_stored(Some(name))))?;
        }
        let (mut consumed, preserved): (Vec<_>, Vec<_>) =
            sources.into_iter().partition(|source| source.is_part_of_any(&request.consumed));
        consumed.reverse();
        let mut unreleased_bytes = 0;
        let mut chunks = self.runtime.block_on(writer.store_all(consumed, |source, name| {
            on_stored(name)?;
            unreleased_bytes += source.bytes();
            if unreleased_bytes >= CONSUME_STEP_BYTES {
                unreleased_bytes = 0;
                source.cut_off()?;
            }
            Ok(())
        }))?;
        chunks.reverse();
        chunks.extend(self.runtime.block_on(writer.store_all(preserved, |_, name| on_stored(name)))?);

        let mut list = ContentList { salt: request.salt, entries, packs: Vec::new(), stored_sizes: Vec::new() };
        for chunk in chunks {
            list.add_chunk(chunk.entry, chunk.name.map(SecretName::to_hex).unwrap_or_default());
        }
        if let Some(trees) = captured {
            list.extend(trees);
        }
        list.stored_sizes = writer.sizes_for(&list);
        Ok(PendingCheckpoint { bytes: list.content_bytes(), list, began: writer.began })
    }

    /// Writes the chunks of a request's files ahead of their checkpoint, as far as it gets before `deadline`.
    pub fn store_files_until(&self, request: &StoreRequest<'_>, deadline: Instant) -> io::Result<()> {
        let stored = self.store_chunks(request, &mut |_| {
            if Instant::now() < deadline { Ok(()) } else { Err(io::ErrorKind::Interrupted.into()) }
        });
        stored.map(drop).or_else(|error| if error.kind() == io::ErrorKind::Interrupted { Ok(()) } else { Err(error) })
    }

    /// Makes a checkpoint durable.
    pub fn commit(&self, pending: &PendingCheckpoint) -> io::Result<StoredCheckpoint> {
        let manifest = self.commit_list(&pending.list, serde_json::to_vec(&pending.list)?, pending.began)?;
        Ok(StoredCheckpoint { manifest, bytes: pending.bytes })
    }

    /// Stores memory of a running process, so that the next checkpoint finds the chunks that have not changed since.
    /// Returns the bytes that were written. Nothing is flushed.
    ///
    /// `memory` is its `/proc/PID/mem`, and `present` are the ascending ranges of addresses that a dump would hold.
    /// `on_chunk` gets the public name of each chunk, and may end the work.
    pub fn store_memory(
        &self,
        salt: [u8; 32],
        memory: File,
        present: &[Range<u64>],
        on_chunk: &mut dyn FnMut(Hash) -> ControlFlow<()>,
    ) -> io::Result<u64> {
        let writer = ChunkWriter::ahead_of_list(self, salt)?;
        let memory = Arc::new(memory);
        let bytes_before = self.transferred_bytes();
        let stores = stream::iter(pagemap::cut(present)).map(|ranges| {
            let memory = Arc::clone(&memory);
            // The process may have unmapped the memory meanwhile. No bytes count as zeros, and are not stored.
            writer.store(move || Ok(read_memory(&memory, &ranges).unwrap_or_default()))
        });
        let mut stored = stores.buffer_unordered(self.backend.concurrency());
        while let Some(name) = self.runtime.block_on(stored.try_next())? {
            if name.is_some_and(|name| on_chunk(name.public_name()).is_break()) {
                break;
            }
        }
        Ok(self.transferred_bytes() - bytes_before)
    }

    /// Durably stores a list whose chunks have been written, and returns its manifest. `json` is its text, and
    /// `now` the vault's time.
    pub(super) fn commit_list(&self, list: &ContentList, json: Vec<u8>, now: SystemTime) -> io::Result<String> {
        let mut chunks = HashSet::new();
        for name in list.chunk_names() {
            chunks.insert(SecretName::parse(name)?.public_name());
        }
        let secret = SecretName::of(&LIST_SALT, &json);
        let mut references: Vec<Hash> = chunks.into_iter().collect();
        let pin = self.runtime.block_on(self.store_pin(list))?;
        // No list may refer to a chunk that a power cut can still destroy.
        self.runtime.block_on(self.backend.flush_objects(CHUNKS, &references))?;
        references.extend(pin);
        // This reference names no chunk. By it, `direct` recognises who may remove the list.
        references.push(blake3::hash(&secret.removal_token()));
        let written = self.runtime.block_on(self.backend.written_at(LISTS, &secret.public_name()))?;
        if !written.is_some_and(|written| is_safe_from_sweep(written, now)) {
            self.runtime.block_on(self.write_object(LISTS, secret, json, &references))?;
        }
        self.runtime.block_on(self.backend.flush_objects(LISTS, &[secret.public_name()]))?;
        Ok(secret.to_hex())
    }

    /// Stores the pin of a list that names contents, unless the vault has it, and returns its name.
    async fn store_pin(&self, list: &ContentList) -> io::Result<Option<Hash>> {
        let Some(pin) = list.pin()? else { return Ok(None) };
        let name = Hash::from_bytes(pin.name().0);
        if self.backend.written_at(PINS, &name).await?.is_none() {
            self.backend.put(PINS, &name, pin.into_bytes()).await?;
        }
        Ok(Some(name))
    }
}

/// Returns the size of a request's new chunks of memory, and of the `sources` that are read for it.
fn bytes_to_store(request: &StoreRequest<'_>, sources: &[ChunkSource]) -> u64 {
    let folders: HashSet<&Path> =
        request.received.iter().chain(&request.captured).map(ReceivedMemory::folder).collect();
    let objects = folders.into_iter().flat_map(crate::data::entries_of).filter_map(|file| file.metadata().ok());
    objects.map(|object| object.len()).chain(sources.iter().map(ChunkSource::bytes)).sum()
}

fn read_memory(memory: &File, ranges: &[Range<u64>]) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; pagemap::total_bytes(ranges) as usize];
    let mut filled = 0;
    for range in ranges {
        let end = filled + (range.end - range.start) as usize;
        memory.read_exact_at(&mut bytes[filled..end], range.start)?;
        filled = end;
    }
    Ok(bytes)
}
