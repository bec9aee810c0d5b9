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

use blake3::Hash;
use futures_util::{StreamExt, TryStreamExt, stream};
use gpun_proto::file;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::object::object_header;
use super::secret::SecretName;
use super::store::ChunkWriter;
use super::{CHUNKS, Vault, tree};
use crate::launch::folder::{read_json, write_json};

const FOLDER: &str = "received";
const INDEX_FILE: &str = "index.json";

/// Holds the number of bytes that have arrived, as text.
const PROGRESS_FILE: &str = "bytes";

/// Returns the folder of the received memory in a folder of images. It exists only if CRIU has sent the memory.
pub(crate) fn folder_in(images: &Path) -> PathBuf {
    images.join(FOLDER)
}

pub(super) fn object_file(folder: &Path, public_name: &Hash) -> PathBuf {
    folder.join(public_name.to_hex().as_str())
}

/// Returns how much memory has arrived for a folder of images, including what was not written.
pub(crate) fn arrived_bytes(images: &Path) -> u64 {
    read_json(&folder_in(images).join(PROGRESS_FILE)).unwrap_or(0)
}

/// A file of pages, as its chunks.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ReceivedFile {
    pub(crate) name: String,
    pub(crate) lengths: Vec<u32>,
    /// The secret names of the chunks. A chunk of zeros has an empty one.
    pub(crate) chunks: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Index {
    salt: [u8; 32],
    files: Vec<ReceivedFile>,
}

/// All the memory of a dump.
#[derive(Debug)]
pub(crate) struct ReceivedMemory {
    folder: PathBuf,
    index: Index,
}

impl ReceivedMemory {
    /// Returns `None` if CRIU has written files of pages into this folder of images.
    pub(crate) fn read(images: &Path) -> io::Result<Option<Self>> {
        let folder = folder_in(images);
        if !folder.try_exists()? {
            return Ok(None);
        }
        Ok(Some(Self { index: read_json(&folder.join(INDEX_FILE))?, folder }))
    }

    pub(crate) fn salt(&self) -> [u8; 32] {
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
pub(crate) struct KnownChunks(Arc<Mutex<HashSet<Hash>>>);

enum ArrivedChunk {
    Known(SecretName),
    Written(SecretName),
}

impl ArrivedChunk {
    async fn store(self, writer: &ChunkWriter<'_>, folder: &Path) -> io::Result<SecretName> {
        match self {
            Self::Known(secret) => Ok(secret),
            Self::Written(secret) => writer.store_received(folder, secret).await,
        }
    }
}

/// The chunks of a dump that is under way, for [`Vault::store_arriving`].
pub(crate) struct ArrivingChunks {
    folder: PathBuf,
    salt: [u8; 32],
    chunks: UnboundedReceiver<ArrivedChunk>,
}

/// Takes the chunks of one dump, from any number of threads.
pub(crate) struct ChunkIntake {
    folder: PathBuf,
    salt: [u8; 32],
    known: KnownChunks,
    /// The public names of the chunks that have arrived. A job may hold the same contents many times.
    seen: Mutex<HashSet<Hash>>,
    arrivals: UnboundedSender<ArrivedChunk>,
}

impl ChunkIntake {
    /// Creates the folder for the memory among the `images`.
    pub(crate) fn create(images: &Path, salt: [u8; 32], known: KnownChunks) -> io::Result<(Self, ArrivingChunks)> {
        let folder = folder_in(images);
        DirBuilder::new().mode(0o700).create(&folder)?;
        let (arrivals, chunks) = unbounded_channel();
        let arriving = ArrivingChunks { folder: folder.clone(), salt, chunks };
        Ok((Self { folder, salt, known, seen: Mutex::default(), arrivals }, arriving))
    }

    /// Keeps a chunk, and returns its name for [`ReceivedFile::chunks`]. After an error, the dump cannot be used.
    pub(crate) fn take(&self, contents: &[u8]) -> io::Result<String> {
        if tree::is_all_zeros(contents) {
            return Ok(String::new());
        }
        let secret = SecretName::of(&self.salt, contents);
        let public_name = secret.public_name();
        if !self.seen.lock().insert(public_name) {
            return Ok(secret.to_hex());
        }
        let is_known = self.known.0.lock().contains(&public_name);
        if !is_known {
            let object = secret.encrypt(object_header(&[])?, contents)?;
            // The thread that stores for an earlier try may still look for this name, and must not find half a file.
            file::replace_unsynced(&object_file(&self.folder, &public_name), &object, 0o600)?;
        }
        // Nobody listens if the chunks are not stored early.
        let _ = self.arrivals.send(if is_known { ArrivedChunk::Known(secret) } else { ArrivedChunk::Written(secret) });
        Ok(secret.to_hex())
    }

    /// Sets what [`arrived_bytes`] returns.
    pub(crate) fn note_progress(&self, bytes: u64) -> io::Result<()> {
        write_json(&self.folder.join(PROGRESS_FILE), &bytes, false)
    }

    /// Writes the index, once all chunks of these files have been taken.
    pub(crate) fn finish(self, files: Vec<ReceivedFile>) -> io::Result<()> {
        self.note_progress(files.iter().flat_map(|file| &file.lengths).copied().map(u64::from).sum())?;
        write_json(&self.folder.join(INDEX_FILE), &Index { salt: self.salt, files }, false)
    }
}

impl Vault {
    /// Adds to `known`, one by one, the chunks of the job's last checkpoint that the vault really has.
    pub(crate) fn find_chunks(&self, manifest: &str, known: &KnownChunks) -> io::Result<()> {
        let Some(list) = self.previous_list(Some(manifest)) else { return Ok(()) };
        let lookups = stream::iter(list.chunk_names()).map(|name| self.find_chunk(name, known));
        self.runtime.block_on(lookups.buffer_unordered(self.backend.concurrency()).try_collect())
    }

    async fn find_chunk(&self, name: &str, known: &KnownChunks) -> io::Result<()> {
        let public_name = SecretName::parse(name)?.public_name();
        if self.backend.written_at(CHUNKS, &public_name).await?.is_some() {
            known.0.lock().insert(public_name);
        }
        Ok(())
    }

    /// Stores chunks while their dump is under way, so that the job's next node can fetch them. `on_chunk` gets the
    /// public name of each as soon as the vault has it. Returns when the intake is gone and all its chunks are stored.
    pub(crate) fn store_arriving(&self, arriving: ArrivingChunks, on_chunk: &mut dyn FnMut(Hash)) -> io::Result<()> {
        let ArrivingChunks { folder, salt, chunks } = arriving;
        let writer = ChunkWriter::ahead_of_list(self, salt)?;
        let stores = UnboundedReceiverStream::new(chunks).map(|chunk| chunk.store(&writer, &folder));
        let mut stored = std::pin::pin!(stores.buffer_unordered(self.backend.concurrency()));
        while let Some(secret) = self.runtime.block_on(stored.try_next())? {
            on_chunk(secret.public_name());
        }
        Ok(())
    }
}
