//! Keeps the memory that CRIU sends during a dump, in a folder among the dump's images.
//!
//! Each chunk is hashed as it arrives. If the job's last checkpoint has it, only its name is kept. Otherwise it is
//! encrypted and written as the object that the vault will hold. An index then takes the place of the files of pages.
//!
//! [`ChunkIntake`] never touches the vault, because a machine's owner may be waiting. Other threads tell it which chunks
//! are there ([`Vault::find_chunks`]), and store the new ones early ([`Vault::store_arriving`]). Both may be slow or fail.

use std::collections::HashSet;
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use blake3::Hash;
use futures_util::{StreamExt, TryStreamExt, stream};
use gpun_host::file;
use gpun_host::log::Discard as _;
use gpund_launch::folder::{read_json, write_json};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::object::object_header;
use super::secret::SecretName;
use super::store::ChunkWriter;
use super::{CHUNKS, Vault, tree};

const FOLDER: &str = "received";
const INDEX_FILE: &str = "index.json";
const PROGRESS_FILE: &str = "progress.json";

/// How often a chunk that is to be stored early checks for an idle processor.
const IDLE_INTERVAL: Duration = Duration::from_millis(5);

/// Returns the folder of the received memory in a folder of images. It exists only if CRIU has sent the memory.
pub fn folder_in(images: &Path) -> PathBuf {
    images.join(FOLDER)
}

pub(super) fn object_file(folder: &Path, public_name: &Hash) -> PathBuf {
    folder.join(public_name.to_hex().as_str())
}

/// How much memory has arrived.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub struct Progress {
    pub bytes: u64,
    /// The part of `bytes` that did not have to be written.
    pub unchanged_bytes: u64,
}

/// Returns the progress of the dump into a folder of images. It is zero if CRIU writes files of pages.
pub fn progress(images: &Path) -> Progress {
    read_json(&folder_in(images).join(PROGRESS_FILE)).unwrap_or_default()
}

/// A file of pages, as its chunks.
#[derive(Debug, Serialize, Deserialize)]
pub struct ReceivedFile {
    pub name: String,
    pub lengths: Vec<u32>,
    /// The secret names of the chunks. A chunk of zeros has an empty one.
    pub chunks: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Index {
    salt: [u8; 32],
    files: Vec<ReceivedFile>,
}

/// All the memory of a dump.
#[derive(Debug)]
pub struct ReceivedMemory {
    folder: PathBuf,
    index: Index,
}

impl ReceivedMemory {
    /// Returns `None` if CRIU has written files of pages into this folder of images.
    pub fn read(images: &Path) -> io::Result<Option<Self>> {
        let folder = folder_in(images);
        if !folder.try_exists()? {
            return Ok(None);
        }
        Ok(Some(Self { index: read_json(&folder.join(INDEX_FILE))?, folder }))
    }

    pub fn salt(&self) -> [u8; 32] {
        self.index.salt
    }

    pub(super) fn folder(&self) -> &Path {
        &self.folder
    }

    pub(super) fn files(&self) -> &[ReceivedFile] {
        &self.index.files
    }

    pub(super) fn distinct_names(&self) -> io::Result<Vec<SecretName>> {
        let mut seen = HashSet::new();
        let names = self.files().iter().flat_map(|file| &file.chunks);
        names.filter(|name| !name.is_empty() && seen.insert(*name)).map(|name| SecretName::parse(name)).collect()
    }
}

/// The public names of the chunks that are known to be in the vault, and to stay there. Its clones share them.
#[derive(Clone, Default)]
pub struct KnownChunks(Arc<Mutex<HashSet<Hash>>>);

/// The chunks of a dump that is under way, for [`Vault::store_arriving`].
pub struct ArrivingChunks {
    folder: PathBuf,
    salt: [u8; 32],
    known: UnboundedReceiver<SecretName>,
    written: UnboundedReceiver<SecretName>,
}

/// Takes the chunks of one dump, from any number of threads.
pub struct ChunkIntake {
    folder: PathBuf,
    salt: [u8; 32],
    known: KnownChunks,
    /// The public names of the chunks that have arrived. A job may hold the same contents many times.
    seen: Mutex<HashSet<Hash>>,
    progress: Mutex<Progress>,
    /// Nobody listens to these two unless the chunks are stored early.
    known_arrivals: UnboundedSender<SecretName>,
    written_arrivals: UnboundedSender<SecretName>,
}

impl ChunkIntake {
    /// Creates the folder for the memory among the `images`.
    pub fn create(images: &Path, salt: [u8; 32], known: KnownChunks) -> io::Result<(Self, ArrivingChunks)> {
        let folder = folder_in(images);
        DirBuilder::new().mode(0o700).create(&folder)?;
        let (known_arrivals, known_receiver) = unbounded_channel();
        let (written_arrivals, written) = unbounded_channel();
        let arriving = ArrivingChunks { folder: folder.clone(), salt, known: known_receiver, written };
        let (seen, progress) = Default::default();
        Ok((Self { folder, salt, known, seen, progress, known_arrivals, written_arrivals }, arriving))
    }

    /// Keeps a chunk, and returns its name for [`ReceivedFile::chunks`]. After an error, the dump cannot be used.
    pub fn take(&self, contents: &[u8]) -> io::Result<String> {
        let secret = (!tree::is_all_zeros(contents)).then(|| SecretName::of(&self.salt, contents));
        let is_written = match secret {
            Some(secret) => self.write_if_new(secret, contents)?,
            None => false,
        };
        let mut progress = self.progress.lock();
        progress.bytes += contents.len() as u64;
        if !is_written {
            progress.unchanged_bytes += contents.len() as u64;
        }
        Ok(secret.map(SecretName::to_hex).unwrap_or_default())
    }

    /// Returns whether the chunk had to be written.
    fn write_if_new(&self, secret: SecretName, contents: &[u8]) -> io::Result<bool> {
        let public_name = secret.public_name();
        if !self.seen.lock().insert(public_name) {
            return Ok(false);
        }
        if self.known.0.lock().contains(&public_name) {
            self.known_arrivals.send(secret).ignore_closed();
            return Ok(false);
        }
        let object = secret.encrypt(object_header(&[])?, contents)?;
        // The thread that stores for an earlier try may still look for this name, and must not find half a file.
        file::replace_unsynced(&object_file(&self.folder, &public_name), &object, 0o600)?;
        self.written_arrivals.send(secret).ignore_closed();
        Ok(true)
    }

    /// Sets what [`progress`] returns.
    pub fn note_progress(&self) -> io::Result<()> {
        let progress = *self.progress.lock();
        write_json(&self.folder.join(PROGRESS_FILE), &progress, false)
    }

    /// Writes the index, once all chunks of these files have been taken.
    pub fn finish(self, files: Vec<ReceivedFile>) -> io::Result<()> {
        self.note_progress()?;
        write_json(&self.folder.join(INDEX_FILE), &Index { salt: self.salt, files }, false)
    }
}

impl Vault {
    /// Adds to `known`, one by one, the chunks of the job's last checkpoint that the vault has in the recorded size.
    pub fn find_chunks(&self, manifest: &str, known: &KnownChunks) -> io::Result<()> {
        let Some(list) = self.previous_list(Some(manifest)) else { return Ok(()) };
        let sizes = list.chunk_sizes();
        let lookups = stream::iter(list.chunk_names()).map(|name| self.find_chunk(name, sizes[name], known));
        self.runtime.block_on(lookups.buffer_unordered(self.backend.concurrency()).try_collect())
    }

    async fn find_chunk(&self, name: &str, size: Option<u64>, known: &KnownChunks) -> io::Result<()> {
        let Some(size) = size else { return Ok(()) };
        let public_name = SecretName::parse(name)?.public_name();
        if self.backend.look_up(CHUNKS, &public_name).await?.is_some_and(|found| found.may_have_size(size)) {
            known.0.lock().insert(public_name);
        }
        Ok(())
    }

    /// Returns the size of the chunks among a dump's `images` that the vault does not have.
    pub fn lacking_bytes(&self, images: &Path) -> io::Result<u64> {
        let mut bytes = 0;
        for file in std::fs::read_dir(folder_in(images)).into_iter().flatten().flatten() {
            if let Ok(name) = Hash::from_hex(file.file_name().as_encoded_bytes())
                && self.runtime.block_on(self.backend.look_up(CHUNKS, &name))?.is_none()
            {
                bytes += file.metadata()?.len();
            }
        }
        Ok(bytes)
    }

    /// Stores chunks while their dump is under way, so that the job's next node can fetch them. `on_chunk` gets the
    /// public name of each as soon as the vault has it. Returns when the intake is gone and all its chunks are stored.
    ///
    /// A machine's owner waits for the dump, so a new chunk is stored only at a moment when `is_idle`.
    pub fn store_arriving(
        &self,
        arriving: ArrivingChunks,
        is_idle: fn() -> bool,
        on_chunk: &mut dyn FnMut(Hash),
    ) -> io::Result<()> {
        let ArrivingChunks { folder, salt, known, written } = arriving;
        let writer = ChunkWriter::ahead_of_list(self, salt)?;
        let admitted = UnboundedReceiverStream::new(written).then(|secret| wait_until(is_idle, secret));
        let stores = admitted.map(|secret| writer.store_received(&folder, secret));
        let known = UnboundedReceiverStream::new(known).map(Ok);
        let mut stored = std::pin::pin!(stream::select(known, stores.buffer_unordered(self.backend.concurrency())));
        while let Some(secret) = self.runtime.block_on(stored.try_next())? {
            on_chunk(secret.public_name());
        }
        Ok(())
    }
}

/// Returns `secret` as soon as `is_idle`.
async fn wait_until(is_idle: fn() -> bool, secret: SecretName) -> SecretName {
    while !is_idle() {
        tokio::time::sleep(IDLE_INTERVAL).await;
    }
    secret
}
