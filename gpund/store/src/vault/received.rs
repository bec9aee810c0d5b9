//! Keeps the memory that CRIU sends during a dump, in a folder among the dump's images.
//!
//! Each chunk is hashed as it arrives. If the job's last checkpoint has it, only its name is kept. Otherwise it is
//! encrypted and written as the object that the vault will hold. An index then takes the place of the files of pages.
//! The job's `/dev/shm` takes the same way (`file_images`), and so can its private folders ([`ChunkIntake::capture`]).
//!
//! [`ChunkIntake`] never touches the vault, because a machine's owner may be waiting. Other threads tell it which chunks
//! are there ([`Vault::find_chunks`]), and store the new ones early ([`Vault::store_arriving`]). Both may be slow or fail.

use std::collections::HashSet;
use std::fs::DirBuilder;
use std::io;
use std::num::NonZero;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use blake3::Hash;
use futures_util::{StreamExt, TryStreamExt, stream};
use gpun_disk::Claim;
use gpun_host::file;
use gpun_host::log::Discard as _;
use gpund_launch::folder::{read_json, write_json};
use gpund_sys::slot::Slot;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::draft::ImageId;
use super::journal::{Journal, PlaceWriter};
use super::list::ContentList;
use super::object::object_header;
use super::secret::SecretName;
use super::store::ChunkWriter;
use super::{CHUNKS, Vault, tree};

const FOLDER: &str = "received";
const INDEX_FILE: &str = "index.json";
const PROGRESS_FILE: &str = "progress.json";

/// Only one thread can read from a socket at a time, which keeps about this many busy.
const WORKERS_MAX: usize = 16;

/// The progress is written after this many chunks.
const CHUNKS_PER_PROGRESS: usize = 32;

/// While no processor is idle, one in this many of a dump's new chunks is stored early.
const BUSY_DIVISOR: usize = 4;
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(8);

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

/// A chunk that a [`ChunkIntake`] has taken.
#[derive(Default)]
pub struct TakenChunk {
    /// See [`ReceivedFile::chunks`].
    pub name: String,
    pub length: u32,
}

/// One of CRIU's images, as its chunks.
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
    #[serde(default)]
    trees: Option<ContentList>,
}

/// All that one [`ChunkIntake`] has taken.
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

    pub(super) fn trees(&self) -> Option<&ContentList> {
        self.index.trees.as_ref()
    }

    pub(super) fn distinct_names(&self) -> io::Result<Vec<SecretName>> {
        let mut seen = HashSet::new();
        let names = self.files().iter().flat_map(|file| &file.chunks).map(String::as_str);
        let names = names.chain(self.trees().into_iter().flat_map(ContentList::chunk_names));
        names.filter(|name| !name.is_empty() && seen.insert(*name)).map(SecretName::parse).collect()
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
    /// The size of the objects that [`ChunkIntake::capture`] has not yet taken from its claim.
    unclaimed_bytes: AtomicU64,
    /// Nobody listens to these two unless the chunks are stored early.
    known_arrivals: UnboundedSender<SecretName>,
    written_arrivals: UnboundedSender<SecretName>,
    places: Option<Journal>,
}

impl ChunkIntake {
    /// Creates the folder for the memory among the `images`.
    pub fn create(images: &Path, salt: [u8; 32], known: KnownChunks) -> io::Result<(Self, ArrivingChunks)> {
        let folder = folder_in(images);
        DirBuilder::new().mode(0o700).create(&folder)?;
        let (known_arrivals, known_receiver) = unbounded_channel();
        let (written_arrivals, written) = unbounded_channel();
        let arriving = ArrivingChunks { folder: folder.clone(), salt, known: known_receiver, written };
        let (seen, progress, unclaimed_bytes) = Default::default();
        Ok((
            Self {
                folder,
                salt,
                known,
                seen,
                progress,
                unclaimed_bytes,
                known_arrivals,
                written_arrivals,
                places: None,
            },
            arriving,
        ))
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

    /// Takes chunks on all cores until `next` has no more, and returns them in their order. One thread at a time calls
    /// `next`, which also names the image that the chunk continues. Any number call `read`, which turns its result into
    /// the chunk's contents.
    pub fn take_all<T>(
        &self,
        next: impl FnMut() -> io::Result<Option<(Option<ImageId>, T)>> + Send,
        read: impl Fn(T) -> io::Result<Vec<u8>> + Sync,
    ) -> io::Result<Vec<TakenChunk>> {
        let next = Mutex::new(next);
        let taken = Mutex::new(Vec::new());
        let places = self.places.as_ref().map(|journal| Mutex::new(PlaceWriter::new(journal)));
        let has_failed = AtomicBool::new(false);
        let note_failure = |_: &io::Error| has_failed.store(true, Ordering::Relaxed);
        let work = || -> io::Result<()> {
            loop {
                let mut next = next.lock();
                if has_failed.load(Ordering::Relaxed) {
                    return Ok(());
                }
                let Some((image, source)) = next().inspect_err(note_failure)? else { return Ok(()) };
                let index = taken.lock().len();
                taken.lock().push(TakenChunk::default());
                if index.is_multiple_of(CHUNKS_PER_PROGRESS) {
                    // The figure is only shown to the machine's owner.
                    self.note_progress().log_err();
                }
                drop(next);
                let contents = read(source).inspect_err(note_failure)?;
                let name = self.take(&contents).inspect_err(note_failure)?;
                if let Some(places) = &places {
                    places.lock().add(index, image, SecretName::parse(&name).ok(), contents.len());
                }
                taken.lock()[index] = TakenChunk { name, length: contents.len() as u32 };
            }
        };
        let count = thread::available_parallelism().map_or(1, NonZero::get).clamp(2, WORKERS_MAX);
        thread::scope(|scope| {
            let workers: Vec<_> = (0..count).map(|_| scope.spawn(work)).collect();
            workers
                .into_iter()
                .try_for_each(|worker| worker.join().map_err(|_| io::Error::other("a worker has crashed"))?)
        })?;
        Ok(taken.into_inner())
    }

    /// Takes the trees with these names in `base`, and writes the index. They may change afterwards. `check` is called
    /// for each file and each chunk, and may end the work with an error.
    pub fn capture(
        self,
        base: &Path,
        names: &[&str],
        slot: Option<Slot>,
        claim: Option<&Claim>,
        check: &(dyn Fn() -> io::Result<()> + Sync),
    ) -> io::Result<()> {
        let (named, cuts) = Default::default();
        let (entries, sources) = tree::scan(base, names, slot, &named, &cuts, None, check)?;
        let mut unread = sources.iter();
        let next = || {
            check()?;
            // The objects of a file with small holes can be larger than the file, by which the claim was measured.
            let written_bytes = self.unclaimed_bytes.swap(0, Ordering::Relaxed);
            claim.map_or(Ok(()), |claim| claim.take(written_bytes))?;
            Ok(unread.next().map(|source| (None, source)))
        };
        let taken = self.take_all(next, tree::ChunkSource::read)?;
        let mut list = ContentList { salt: self.salt, entries, packs: Vec::new(), stored_sizes: Vec::new() };
        for (source, chunk) in sources.iter().zip(taken) {
            list.add_chunk(source.entry, chunk.name);
        }
        let index = Index { salt: self.salt, files: Vec::new(), trees: Some(list) };
        write_json(&self.folder.join(INDEX_FILE), &index, false)
    }

    /// Has [`ChunkIntake::take_all`] tell the job's next node where each chunk of an image belongs.
    pub fn announce_places(&mut self, journal: Journal) {
        self.places = Some(journal);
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
        self.unclaimed_bytes.fetch_add(object.len() as u64, Ordering::Relaxed);
        self.written_arrivals.send(secret).ignore_closed();
        Ok(true)
    }

    /// Sets what [`progress`] returns.
    fn note_progress(&self) -> io::Result<()> {
        // The lock also keeps two threads from replacing the file at once.
        write_json(&self.folder.join(PROGRESS_FILE), &*self.progress.lock(), false)
    }

    /// Writes the index, once all chunks of these files have been taken.
    pub fn finish(self, files: Vec<ReceivedFile>) -> io::Result<()> {
        self.note_progress()?;
        write_json(&self.folder.join(INDEX_FILE), &Index { salt: self.salt, files, trees: None }, false)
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
    /// A machine's owner waits for the dump, so only a share of the new chunks is stored except while `is_idle`.
    pub fn store_arriving(
        &self,
        arriving: ArrivingChunks,
        is_idle: fn() -> bool,
        on_chunk: &mut dyn FnMut(Hash),
    ) -> io::Result<()> {
        let ArrivingChunks { folder, salt, known, written } = arriving;
        let writer = ChunkWriter::ahead_of_list(self, salt)?;
        let admitted = stream::unfold((written, 0), |(mut written, count)| async move {
            let secret = written.recv().await?;
            while count * BUSY_DIVISOR > count + written.len() && !written.is_closed() && !is_idle() {
                tokio::time::sleep(BUSY_POLL_INTERVAL).await;
            }
            Some((secret, (written, count + 1)))
        });
        let stores = admitted.map(|secret| writer.store_received(&folder, secret));
        let known = UnboundedReceiverStream::new(known).map(Ok);
        let mut stored = std::pin::pin!(stream::select(known, stores.buffer_unordered(self.backend.concurrency())));
        while let Some(secret) = self.runtime.block_on(stored.try_next())? {
            on_chunk(secret.public_name());
        }
        Ok(())
    }
}
