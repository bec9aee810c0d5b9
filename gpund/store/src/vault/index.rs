//! The index of a job: a file in the node's folder with the public names of what the node has stored for that job.
//!
//! Jobs share no chunks, so by its index a job's chunks can be removed as soon as its lists no longer name them. Each
//! writer holds a shared lock on the file, and pruning needs the exclusive one.
//!
//! A writer appends a chunk's name before it looks the chunk up or writes it. So an older checkpoint can be removed while
//! writers work: they are kept from appending for that time, by a lock on the folder, and their chunks are spared.
//!
//! Nothing is synced. The sweep finds the objects that an index lacks.

use std::collections::HashSet;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use blake3::Hash;
use parking_lot::Mutex;

use super::{CHUNKS, LISTS};
use crate::listing::candidates_in;

const FOLDER: &str = "stored";

/// The link in [`FOLDER`] to the folder of the vault, for the processes of sealed jobs, whose launches do not name it.
const VAULT_LINK: &str = "vault";

// An entry is one of these bytes, followed by a name.
const CHUNK_TAG: u8 = b'c';
const IN_USE_TAG: u8 = b'u';
const LIST_TAG: u8 = b'l';
const OLDER_TAG: u8 = b'o';

const ENTRY_BYTES: usize = 1 + blake3::OUT_LEN;

/// The contents of an index.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct IndexedNames {
    pub(super) chunks: HashSet<Hash>,
    /// Those of `chunks` that a writer has asked for since the job was last pruned.
    pub(super) in_use: HashSet<Hash>,
    pub(super) lists: HashSet<Hash>,
    /// The list that the job needs only if its other one is damaged.
    pub(super) older: Option<Hash>,
}

impl IndexedNames {
    fn parse(bytes: &[u8]) -> Self {
        let mut names = Self::default();
        for [tag, name @ ..] in bytes.as_chunks::<ENTRY_BYTES>().0 {
            let name = Hash::from_bytes(*name);
            match *tag {
                CHUNK_TAG => drop(names.chunks.insert(name)),
                IN_USE_TAG => drop(names.in_use.insert(name)),
                LIST_TAG => drop(names.lists.insert(name)),
                OLDER_TAG => names.older = Some(name).filter(|name| names.lists.contains(name)),
                _ => {}
            }
        }
        names.chunks.extend(&names.in_use);
        names
    }

    /// The entry for `older` is always there, so that it replaces an earlier one in the same file.
    fn to_bytes(&self) -> Vec<u8> {
        let older = self.older.unwrap_or(Hash::from_bytes([0; blake3::OUT_LEN]));
        let lists = self.lists.iter().map(|name| entry(LIST_TAG, name));
        let chunks = self.chunks.iter().map(|name| entry(CHUNK_TAG, name));
        lists.chain([entry(OLDER_TAG, &older)]).chain(chunks).flatten().collect()
    }
}

fn entry(tag: u8, name: &Hash) -> [u8; ENTRY_BYTES] {
    let mut entry = [tag; ENTRY_BYTES];
    entry[1..].copy_from_slice(name.as_bytes());
    entry
}

/// An open and locked index.
#[derive(Debug)]
pub struct JobIndex {
    path: PathBuf,
    file: File,
    /// The threads of a process share a file's lock, so they take turns with it.
    folder: Mutex<File>,
}

impl JobIndex {
    /// Returns the jobs of which the node has an index.
    pub fn jobs(node_dir: &Path) -> Vec<u32> {
        let indexes = candidates_in(&node_dir.join(FOLDER));
        indexes.iter().filter_map(|index| index.file_name()?.to_str()?.parse().ok()).collect()
    }

    /// Returns the public names of the checkpoints that the node has stored for a job.
    pub fn checkpoints(node_dir: &Path, job: u32) -> io::Result<Vec<[u8; 32]>> {
        match fs::read(node_dir.join(FOLDER).join(job.to_string())) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            bytes => Ok(IndexedNames::parse(&bytes?).lists.into_iter().map(Into::into).collect()),
        }
    }

    /// Returns the folder into which the node's jobs have stored. `None` means that none has, or that it is a bucket.
    pub(crate) fn vault_folder(node_dir: &Path) -> Option<PathBuf> {
        fs::read_link(node_dir.join(FOLDER).join(VAULT_LINK)).ok()
    }

    /// Sets what [`JobIndex::vault_folder`] returns.
    pub(crate) fn set_vault_folder(node_dir: &Path, folder: Option<&Path>) -> io::Result<()> {
        if Self::vault_folder(node_dir).as_deref() == folder {
            return Ok(());
        }
        let link = node_dir.join(FOLDER).join(VAULT_LINK);
        gpund_sys::ignore_not_found(fs::remove_file(&link))?;
        folder.map_or(Ok(()), |folder| std::os::unix::fs::symlink(folder, link))
    }

    /// Opens or creates an index for a writer. Waits for a removal that is under way.
    pub fn for_writing(node_dir: &Path, job: u32) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(node_dir.join(FOLDER))?;
        loop {
            let index = Self::open(node_dir, job, true)?;
            index.file.lock_shared()?;
            if index.exists()? {
                return Ok(index);
            }
        }
    }

    /// Opens an index beside its writers. Waits for a removal that is under way. Returns `None` if there is none.
    pub(crate) fn beside_writers(node_dir: &Path, job: u32) -> io::Result<Option<Self>> {
        Self::try_open(node_dir, job, |file| file.lock_shared().map_err(TryLockError::Error))
    }

    /// Opens an index for a removal. Returns `None` if there is none, or if another process uses it.
    pub fn for_removal(node_dir: &Path, job: u32) -> io::Result<Option<Self>> {
        Self::try_open(node_dir, job, File::try_lock)
    }

    fn try_open(node_dir: &Path, job: u32, lock: fn(&File) -> Result<(), TryLockError>) -> io::Result<Option<Self>> {
        let index = match Self::open(node_dir, job, false) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        match lock(&index.file) {
            Ok(()) => Ok(index.exists()?.then_some(index)),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    fn open(node_dir: &Path, job: u32, creates: bool) -> io::Result<Self> {
        let path = node_dir.join(FOLDER).join(job.to_string());
        let file = File::options().read(true).append(true).create(creates).mode(0o600).open(&path)?;
        Ok(Self { path, file, folder: Mutex::new(File::open(node_dir.join(FOLDER))?) })
    }

    /// The file may have been removed between its opening and its locking.
    fn exists(&self) -> io::Result<bool> {
        Ok(self.file.metadata()?.nlink() > 0)
    }

    /// Adds an object that is about to be looked up or written.
    pub(super) fn note(&self, kind: &str, name: &Hash) -> io::Result<()> {
        let tag = match kind {
            CHUNKS => IN_USE_TAG,
            LISTS => LIST_TAG,
            _ => return Ok(()),
        };
        self.while_locked(File::lock_shared, || (&self.file).write_all(&entry(tag, name)))
    }

    pub(super) fn append(&self, names: &IndexedNames) -> io::Result<()> {
        self.while_locked(File::lock_shared, || (&self.file).write_all(&names.to_bytes()))
    }

    /// Runs `work` while the node's writers cannot append to their indexes.
    pub(super) fn with_writers_paused<T>(&self, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        self.while_locked(File::lock, work)
    }

    fn while_locked<T>(
        &self,
        lock: fn(&File) -> io::Result<()>,
        work: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        let folder = self.folder.lock();
        lock(&folder)?;
        let result = work();
        folder.unlock().and(result)
    }

    pub(super) fn read(&self) -> io::Result<IndexedNames> {
        let mut bytes = Vec::new();
        (&self.file).rewind()?;
        (&self.file).read_to_end(&mut bytes)?;
        Ok(IndexedNames::parse(&bytes))
    }

    pub(super) fn replace(&self, names: &IndexedNames) -> io::Result<()> {
        self.file.set_len(0)?;
        self.append(names)
    }

    pub(super) fn remove(self) -> io::Result<()> {
        fs::remove_file(self.path)
    }
}
