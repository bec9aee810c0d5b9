//! Handles the requests by which users send data folders, and says which data a job's node may fetch.

use std::{collections::HashSet, io, path::PathBuf};

use gpun_core::{Digest, job::Job};
use gpun_depot::{
    client::{NAMES_MAX, name, names},
    data::hashes::RECORD_BYTES,
    error::DepotError,
    list::{self, BLOCK_BYTES},
};
use gpun_proto::pb::{DepotAnswer, DepotContents, DepotFolder, DepotLacking, DepotNeeds};

use super::{Reply, Session};
use crate::{
    data::{DataRecord, Presence},
    disk::{DISK_FULL, account::Demand},
    files::{FLUSHED_SINGLY_MAX, if_usable},
    store::BlobStore,
};

/// By how many bytes records may exceed a user's quota. An upload hashes its files to learn which data may give way,
/// so the hashes themselves must not drive any out.
const RECORD_OVERDRAFT_BYTES: u64 = list::BYTES_MAX;

const FINGERPRINT_BYTES: usize = 32;

impl Session<'_> {
    /// Returns the caller's record of a folder, and tells the collector that an upload runs.
    fn data_record(&mut self, folder: &DepotFolder) -> Result<DataRecord, DepotError> {
        let uid = self.caller.uid();
        self.begin_upload(uid);
        let record = DataRecord::of(&self.depot.store, uid, &self.folder_key(&folder.path));
        if !record.exists() {
            self.depot.charge(uid, 2 * BLOCK_BYTES, RECORD_OVERDRAFT_BYTES)?;
        }
        Ok(record)
    }

    /// Answers with the name of a folder's list if the folder is unchanged, and else with the hashes of its files.
    pub(super) fn open_data(&mut self, folder: &DepotFolder) -> Result<Reply, DepotError> {
        let record = self.data_record(folder)?;
        let uid = self.caller.uid();
        let store = &self.depot.store;
        let lock = store.user_lock(uid);
        let _held = lock.lock();
        if let Some(list) = record.list_with(&folder.fingerprint)
            && store.files.exists(&store.file(uid, list))
        {
            record.mark_sent()?;
            return Ok(Reply::with_names([list]));
        }
        record.begin()?;
        let body = record.hashes();
        Ok(Reply { answer: DepotAnswer { size: body.len() as u64, ..DepotAnswer::default() }, body })
    }

    pub(super) fn add_hashes(&mut self, folder: &DepotFolder) -> Result<(), DepotError> {
        if !folder.hashes.len().is_multiple_of(RECORD_BYTES) {
            return Err(DepotError::Invalid("the hashes of a data folder are cut short".to_owned()));
        }
        let record = self.data_record(folder)?;
        let uid = self.caller.uid();
        let _room = self.depot.store.disk.reserve_for_list(folder.hashes.len() as u64)?;
        self.depot.charge(uid, folder.hashes.len() as u64, RECORD_OVERDRAFT_BYTES)?;
        let lock = self.depot.store.user_lock(uid);
        let _held = lock.lock();
        Ok(record.add_hashes(&folder.hashes)?)
    }

    /// Returns which of these contents the caller's files lack. The others are kept for the upload.
    pub(super) fn lacks(&mut self, contents: &DepotContents) -> Result<DepotLacking, DepotError> {
        self.take_refusal()?;
        if contents.sizes.len() > NAMES_MAX || names(&contents.names).count() != contents.sizes.len() {
            return Err(DepotError::Invalid("too many contents are named, or not one for each size".to_owned()));
        }
        let uid = self.caller.uid();
        self.begin_upload(uid);
        let store = &self.depot.store;
        // This may read for minutes, so it is done without the lock.
        for name in names(&contents.names) {
            store.remove_if_damaged(uid, name)?;
        }
        let lock = store.user_lock(uid);
        let _held = lock.lock();
        let mut lacking = DepotLacking::default();
        for (position, (name, size)) in names(&contents.names).zip(&contents.sizes).enumerate() {
            if let Presence::Beginning(offset) = store.claim_content(uid, name, *size)? {
                lacking.positions.push(position as u32);
                lacking.offsets.push(offset);
            }
        }
        Ok(lacking)
    }

    /// Returns how many bytes the caller may add, after making room for `wanted` as far as that is possible.
    pub(super) fn make_room(&self, wanted: u64) -> Result<DepotNeeds, DepotError> {
        let uid = self.caller.uid();
        let store = &self.depot.store;
        if wanted > 0 {
            store.quota.allow_recount(uid);
        }
        let in_quota = self.depot.quota_room(uid, wanted);
        if wanted > in_quota {
            return Ok(DepotNeeds { room: in_quota, holders: self.depot.quota_holders(uid), ..DepotNeeds::default() });
        }
        if wanted > 0 && !self.depot.make_disk_room(Demand::Whole(wanted))? {
            return Err(DepotError::NoRoom(DISK_FULL.to_owned()));
        }
        // If another writer has taken the room meanwhile, more gives way when the files arrive.
        Ok(DepotNeeds { room: store.user_room(uid)?.for_results().max(wanted), ..DepotNeeds::default() })
    }

    /// Makes a list the latest of a data folder, once it and all its contents are on disk.
    pub(super) fn enter_data(&mut self, folder: &DepotFolder) -> Result<(), DepotError> {
        self.take_refusal()?;
        if folder.fingerprint.len() > FINGERPRINT_BYTES {
            return Err(DepotError::Invalid("the fingerprint of a data folder is too long".to_owned()));
        }
        let record = self.data_record(folder)?;
        let uid = self.caller.uid();
        let store = &self.depot.store;
        let list_name = name(&folder.list)?;
        let list = store.read_list(&store.file(uid, list_name))?;
        // The contents of an upload that broke off were never flushed, so those of this one are not enough.
        let flushed = std::iter::once(list_name).chain(list::contents(&list)).take(FLUSHED_SINGLY_MAX + 1);
        store.files.flush(&flushed.map(|name| store.file(uid, name)).collect::<Vec<_>>())?;
        let lock = store.user_lock(uid);
        let _held = lock.lock();
        store.check_contents(uid, &list)?;
        Ok(record.finish(list_name, &list, &folder.fingerprint)?)
    }

    /// Returns the path of a file if it is the list of one of the job's data folders, or a content in such a list.
    ///
    /// Only the files of the job's own user are looked at, so a job that names another user's list gets nothing. A node
    /// that has the data asks for no content, and then no list is read.
    pub(super) fn data_file(&mut self, job: &Job, name: Digest) -> io::Result<Option<PathBuf>> {
        let store = &self.depot.store;
        let uid = job.owner.uid;
        if job.spec.data_folders().iter().any(|folder| folder.list == name) {
            // The list may have been lost, and be read now after it was sent again.
            self.data_contents = None;
        } else {
            let contents = self.data_contents.take().map_or_else(|| contents_of_data(store, job), Ok)?;
            if !self.data_contents.insert(contents).contains(&name) {
                return Ok(None);
            }
        }
        if let Err(error) = store.remove_if_damaged(uid, name) {
            tracing::warn!(uid, %name, %error, "cannot check a file in the depot");
        }
        Ok(Some(store.file(uid, name)))
    }
}

/// Returns the names of the contents in a job's data folders. Its user wrote the lists, so no more names are kept than
/// a quota has room for.
fn contents_of_data(store: &BlobStore, job: &Job) -> io::Result<HashSet<Digest>> {
    let most = list::ENTRIES_MAX.max((store.quota.limit() / BLOCK_BYTES) as usize);
    let mut contents = HashSet::new();
    for folder in job.spec.distinct_data_folders() {
        let path = store.file(job.owner.uid, folder.list);
        // The contents of a lost list count as missing, and the sync agent is asked for them.
        if_usable(store.visit_list(&path, |name| {
            if contents.len() < most {
                contents.insert(name);
            }
        }))?;
    }
    Ok(contents)
}
