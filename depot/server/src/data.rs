//! Keeps what spares a user's next upload of a data folder work ([`gpun_depot::data`] has the method).
//!
//! | path below `users/UID/` | contents |
//! | --- | --- |
//! | `data/KEY/` | the record of one folder. Its time is that of the data's last use, by an upload or a job |
//! | `data/KEY/latest` | the name of the folder's list, and its fingerprint. Empty during an upload |
//! | `data/KEY/hashes` | see [`gpun_depot::data::hashes`] |
//! | `partial/NAME` | the beginning of a large file |
//!
//! The contents and lists are among the user's other files. While a record names a list, the collector spares all its
//! contents, so an unchanged folder needs no check of each. [`BlobStore::user_lock`] makes that hold during a sweep.

use std::{
    io::{self, Read},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use gpun_core::Digest;
use gpun_depot::{
    client::name,
    data::{
        LARGE_FILE_BYTES,
        hashes::{self, RECORD_BYTES},
    },
    error::DepotError,
    list,
};
use gpun_proto::pb::{DepotContent, FileList};

use super::{
    files::{if_found, read_if_present},
    store::{BlobStore, copy_and_hash},
};

/// The depot's record of one of a user's data folders.
pub(crate) struct DataRecord {
    store: Arc<BlobStore>,
    folder: PathBuf,
}

impl DataRecord {
    pub(crate) fn of(store: &Arc<BlobStore>, uid: u32, folder: &[u8]) -> Self {
        Self { store: store.clone(), folder: store.user(uid).join(format!("data/{}", blake3::hash(folder))) }
    }

    pub(crate) fn all(store: &Arc<BlobStore>, uid: u32) -> io::Result<Vec<Self>> {
        let folders = store.files.read_folder(&store.user(uid).join("data"))?;
        Ok(folders.into_iter().map(|folder| Self { store: store.clone(), folder }).collect())
    }

    fn latest_path(&self) -> PathBuf {
        self.folder.join("latest")
    }

    fn hashes_path(&self) -> PathBuf {
        self.folder.join("hashes")
    }

    pub(crate) fn exists(&self) -> bool {
        self.store.files.exists(&self.folder)
    }

    /// Returns the folder's list, if the last upload has reached its end.
    pub(crate) fn list(&self) -> io::Result<Option<Digest>> {
        Ok(self.store.read_list_name(&self.latest_path())?.map(|(list, _)| list))
    }

    /// Returns the folder's list if it was made from a scan with this fingerprint.
    pub(crate) fn list_with(&self, fingerprint: &[u8]) -> Option<Digest> {
        let latest = self.store.read_list_name(&self.latest_path());
        let latest =
            latest.inspect_err(|error| tracing::warn!(%error, "cannot use a data folder's record; replacing it"));
        let (list, recorded) = latest.ok()??;
        (!recorded.is_empty() && recorded == fingerprint).then_some(list)
    }

    /// Notes that an upload begins. The former list is forgotten, so that its contents can give way to the new ones.
    pub(crate) fn begin(&self) -> io::Result<()> {
        self.write_latest(b"")
    }

    /// Notes that the depot has all of the list with this name, and drops the hashes of other contents.
    pub(crate) fn finish(&self, list_name: Digest, list: &FileList, fingerprint: &[u8]) -> io::Result<()> {
        self.write_latest(&[list_name.0.as_slice(), fingerprint].concat())?;
        let recorded = self.hashes();
        let useful = hashes::compact(&recorded, list);
        if useful.len() < recorded.len() {
            self.store.files.write(&self.hashes_path(), &useful)?;
        }
        Ok(())
    }

    fn write_latest(&self, bytes: &[u8]) -> io::Result<()> {
        self.store.files.write(&self.latest_path(), bytes)
    }

    /// Notes that the unchanged folder is about to be submitted again.
    pub(crate) fn mark_sent(&self) -> io::Result<()> {
        self.store.files.touch(&self.latest_path())?;
        self.mark_used()
    }

    pub(crate) fn mark_used(&self) -> io::Result<()> {
        self.store.files.touch(&self.folder)
    }

    /// Returns how long ago an upload of the folder began or ended.
    pub(crate) fn sent_ago(&self) -> Duration {
        self.store.files.age(&self.latest_path())
    }

    pub(crate) fn unused_for(&self) -> Duration {
        self.store.files.age(&self.folder)
    }

    /// Returns the hashes. If they cannot be read, the next upload only reads its files again.
    pub(crate) fn hashes(&self) -> Vec<u8> {
        let read = self.read_hashes();
        read.inspect_err(|error| tracing::warn!(%error, "continuing without a data folder's hashes"))
            .unwrap_or_default()
    }

    pub(crate) fn read_hashes(&self) -> io::Result<Vec<u8>> {
        Ok(read_if_present(&self.hashes_path(), |path| self.store.files.read(path))?.unwrap_or_default())
    }

    /// Appends hashes, and begins anew once a client would refuse them all as too long.
    pub(crate) fn add_hashes(&self, records: &[u8]) -> io::Result<()> {
        let path = self.hashes_path();
        let length = self.store.files.size(&path).unwrap_or(0);
        // A power cut may have left a part of a record.
        let mut end = length - length % RECORD_BYTES as u64;
        if end + records.len() as u64 > list::BYTES_MAX {
            end = 0;
        }
        self.store.files.append_bytes(&path, end, records)?;
        self.mark_used()
    }

    pub(crate) fn remove(self) -> io::Result<()> {
        self.store.files.remove(&self.folder)
    }
}

/// How much of one content the depot has.
pub(crate) enum Presence {
    Whole,
    /// This many of its first bytes, which may be none.
    Beginning(u64),
}

impl BlobStore {
    fn partial(&self, uid: u32, name: Digest) -> PathBuf {
        self.user(uid).join(format!("partial/{name}"))
    }

    /// Looks for a content among a user's files. What is found becomes young, so the collector spares it during the
    /// upload. [`BlobStore::remove_if_damaged`] must come first, since it believes a young file.
    pub(crate) fn claim_content(&self, uid: u32, name: Digest, size: u64) -> io::Result<Presence> {
        let path = self.file(uid, name);
        if self.files.size(&path) == Some(size) && if_found(self.files.touch(&path))?.is_some() {
            return Ok(Presence::Whole);
        }
        let partial = self.partial(uid, name);
        if size >= LARGE_FILE_BYTES
            && !self.busy_partials.lock().contains(&partial)
            && if_found(self.files.touch(&partial))?.is_some()
        {
            return Ok(Presence::Beginning(self.files.size(&partial).unwrap_or(0).min(size)));
        }
        Ok(Presence::Beginning(0))
    }

    /// Reads a content from its offset on, and stores it among a user's files without flushing it. The caller
    /// reserves the room.
    pub(crate) fn receive_content(
        &self,
        uid: u32,
        content: &DepotContent,
        from: &mut impl Read,
    ) -> Result<(), DepotError> {
        let expected = name(&content.name)?;
        let path = self.file(uid, expected);
        let partial_path = self.partial(uid, expected);
        if content.size >= LARGE_FILE_BYTES && self.busy_partials.lock().insert(partial_path.clone()) {
            let completed = self.complete_partial(&partial_path, content, from, &path);
            self.busy_partials.lock().remove(&partial_path);
            return completed;
        }
        // The file is small, or another connection is sending it too.
        if content.offset > 0 {
            return Err(lost_beginning());
        }
        let (new, received) = self.receive(&path, from, content.size)?;
        if received != expected {
            return Err(damaged());
        }
        Ok(new.keep(&path)?)
    }

    /// Appends the rest of a content to its beginning, and moves the whole to `path`.
    fn complete_partial(
        &self,
        partial: &Path,
        content: &DepotContent,
        from: &mut impl Read,
        path: &Path,
    ) -> Result<(), DepotError> {
        if self.files.size(partial).unwrap_or(0) < content.offset || content.offset > content.size {
            return Err(lost_beginning());
        }
        let mut file = self.files.append(partial, content.offset)?;
        let mut hasher = blake3::Hasher::new();
        copy_and_hash(&mut self.files.open(partial)?, &mut io::sink(), content.offset, &mut hasher)?;
        copy_and_hash(from, &mut file, content.size - content.offset, &mut hasher)?;
        if hasher.finalize() != *content.name {
            self.files.remove(partial)?;
            return Err(damaged());
        }
        Ok(file.keep(path)?)
    }
}

fn damaged() -> DepotError {
    DepotError::Missing("a file has arrived with other contents than were read before: submit again".to_owned())
}

fn lost_beginning() -> DepotError {
    DepotError::Missing("the depot cannot continue the upload of a large file: submit again".to_owned())
}
