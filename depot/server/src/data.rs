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
    fs::{self, File},
    io::{self, Read},
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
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
use gpun_host::file::{self, ignore_not_found};
use gpun_proto::pb::{DepotContent, FileList};

use super::store::{BlobStore, age, copy_and_hash, in_folder, read_folder, read_if_present, read_list_name, touch};

/// The depot's record of one of a user's data folders.
pub struct DataRecord(PathBuf);

impl DataRecord {
    pub fn of(store: &BlobStore, uid: u32, folder: &[u8]) -> Self {
        Self(store.user(uid).join(format!("data/{}", blake3::hash(folder))))
    }

    pub fn all(store: &BlobStore, uid: u32) -> io::Result<Vec<Self>> {
        Ok(read_folder(&store.user(uid).join("data"))?.into_iter().map(Self).collect())
    }

    fn latest_path(&self) -> PathBuf {
        self.0.join("latest")
    }

    fn hashes_path(&self) -> PathBuf {
        self.0.join("hashes")
    }

    pub fn exists(&self) -> bool {
        self.0.exists()
    }

    /// Returns the folder's list, if the last upload has reached its end.
    pub fn list(&self) -> io::Result<Option<Digest>> {
        Ok(read_list_name(&self.latest_path())?.map(|(list, _)| list))
    }

    /// Returns the folder's list if it was made from a scan with this fingerprint.
    pub fn list_with(&self, fingerprint: &[u8]) -> Option<Digest> {
        let latest = read_list_name(&self.latest_path());
        let latest =
            latest.inspect_err(|error| tracing::warn!(%error, "cannot use a data folder's record; replacing it"));
        let (list, recorded) = latest.ok()??;
        (!recorded.is_empty() && recorded == fingerprint).then_some(list)
    }

    /// Notes that an upload begins. The former list is forgotten, so that its contents can give way to the new ones.
    pub fn begin(&self) -> io::Result<()> {
        self.write_latest(b"")
    }

    /// Notes that the depot has all of the list with this name, and drops the hashes of other contents.
    pub fn finish(&self, list_name: Digest, list: &FileList, fingerprint: &[u8]) -> io::Result<()> {
        self.write_latest(&[list_name.0.as_slice(), fingerprint].concat())?;
        let recorded = self.hashes();
        let useful = hashes::compact(&recorded, list);
        if useful.len() < recorded.len() {
            file::replace_unsynced(&self.hashes_path(), &useful, 0o600)?;
        }
        Ok(())
    }

    fn write_latest(&self, bytes: &[u8]) -> io::Result<()> {
        let path = self.latest_path();
        in_folder(&path, || file::replace_unsynced(&path, bytes, 0o600))
    }

    /// Notes that the unchanged folder is about to be submitted again.
    pub fn mark_sent(&self) -> io::Result<()> {
        touch(&self.latest_path())?;
        self.mark_used()
    }

    pub fn mark_used(&self) -> io::Result<()> {
        touch(&self.0)
    }

    /// Returns how long ago an upload of the folder began or ended.
    pub fn sent_ago(&self) -> Duration {
        age(&self.latest_path())
    }

    pub fn unused_for(&self) -> Duration {
        age(&self.0)
    }

    /// Returns the hashes. If they cannot be read, the next upload only reads its files again.
    pub fn hashes(&self) -> Vec<u8> {
        let read = self.read_hashes();
        read.inspect_err(|error| tracing::warn!(%error, "continuing without a data folder's hashes"))
            .unwrap_or_default()
    }

    pub(crate) fn read_hashes(&self) -> io::Result<Vec<u8>> {
        Ok(read_if_present(&self.hashes_path(), fs::read)?.unwrap_or_default())
    }

    /// Appends hashes, and begins anew once a client would refuse them all as too long.
    pub fn add_hashes(&self, records: &[u8]) -> io::Result<()> {
        let path = self.hashes_path();
        let file = in_folder(&path, || open_or_create(&path))?;
        let length = file.metadata()?.len();
        // A power cut may have left a part of a record.
        let mut end = length - length % RECORD_BYTES as u64;
        if end + records.len() as u64 > list::BYTES_MAX {
            file.set_len(0)?;
            end = 0;
        }
        file.write_all_at(records, end)?;
        self.mark_used()
    }

    pub fn remove(self) -> io::Result<()> {
        ignore_not_found(fs::remove_dir_all(self.0))
    }
}

fn open_or_create(path: &Path) -> io::Result<File> {
    File::options().read(true).write(true).create(true).truncate(false).open(path)
}

/// How much of one content the depot has.
pub enum Presence {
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
    pub fn claim_content(&self, uid: u32, name: Digest, size: u64) -> io::Result<Presence> {
        if let Ok(file) = File::open(self.file(uid, name))
            && file.metadata()?.len() == size
        {
            file.set_modified(SystemTime::now())?;
            return Ok(Presence::Whole);
        }
        if size >= LARGE_FILE_BYTES
            && let Ok(partial) = File::open(self.partial(uid, name))
            && partial.try_lock().is_ok()
        {
            partial.set_modified(SystemTime::now())?;
            return Ok(Presence::Beginning(partial.metadata()?.len().min(size)));
        }
        Ok(Presence::Beginning(0))
    }

    /// Reads a content from its offset on, and stores it among a user's files without flushing it. The caller
    /// reserves the room.
    pub fn receive_content(&self, uid: u32, content: &DepotContent, from: &mut impl Read) -> Result<(), DepotError> {
        let expected = name(&content.name)?;
        let path = self.file(uid, expected);
        let partial_path = self.partial(uid, expected);
        if content.size >= LARGE_FILE_BYTES
            && let Some(mut partial) = lock_partial(&partial_path)?
        {
            if continue_partial(&mut partial, content, from)? != expected {
                fs::remove_file(partial_path)?;
                return Err(damaged());
            }
            in_folder(&path, || fs::rename(&partial_path, &path))?;
            self.note_write(&path);
            return Ok(());
        }
        // The file is small, or another connection is sending it too.
        if content.offset > 0 {
            return Err(lost_beginning());
        }
        let (new, received) = self.receive(from, content.size)?;
        if received != expected {
            return Err(damaged());
        }
        new.keep(&path)?;
        self.note_write(&path);
        Ok(())
    }
}

/// Opens the beginning of a large file, unless another connection is writing it.
fn lock_partial(path: &Path) -> io::Result<Option<File>> {
    let file = in_folder(path, || open_or_create(path))?;
    if file.try_lock().is_err() {
        return Ok(None);
    }
    // The lock's last holder may have completed the file, and moved it.
    let inode = file.metadata()?.ino();
    Ok(fs::metadata(path).is_ok_and(|at_path| at_path.ino() == inode).then_some(file))
}

/// Appends the rest of a content to its beginning, and returns the name of the whole.
fn continue_partial(partial: &mut File, content: &DepotContent, from: &mut impl Read) -> Result<Digest, DepotError> {
    if partial.metadata()?.len() < content.offset || content.offset > content.size {
        return Err(lost_beginning());
    }
    partial.set_len(content.offset)?;
    let mut hasher = blake3::Hasher::new();
    copy_and_hash(partial, &mut io::sink(), content.offset, &mut hasher)?;
    copy_and_hash(from, partial, content.size - content.offset, &mut hasher)?;
    Ok(Digest(hasher.finalize().into()))
}

fn damaged() -> DepotError {
    DepotError::Missing("a file has arrived with other contents than were read before: submit again".to_owned())
}

fn lost_beginning() -> DepotError {
    DepotError::Missing("the depot cannot continue the upload of a large file: submit again".to_owned())
}
