//! Receives files. Workspaces, snapshots, data and checkpoints are all charged, stored and refused here.
//!
//! A file has no answer of its own. After a refusal, files are skipped until the answer to a later request reports it.

use std::{
    io::{self, Read},
    path::{Path, PathBuf},
    time::Instant,
};

use gpun_core::Digest;
use gpun_depot::{client::NAMES_MAX, error::DepotError, list};
use gpun_proto::pb::{DepotContent, DepotPatch, depot_ask::Ask};

use super::{Session, SessionScope, denied, patch::PatchedFile};
use crate::{
    FolderUpload,
    catalog::GrantedFile,
    disk::{Reservation, account::Demand},
    jobs::JobKey,
    quota::BLOCK_BYTES,
    store::BlobStore,
};

/// By how many bytes the lists of snapshots may exceed a user's quota.
///
/// A node must be able to send its lists when the quota is full, or nobody would learn which files lack room.
const LIST_OVERDRAFT_BYTES: u64 = 8 * list::BYTES_MAX;

/// The kind of bytes that a client is sending.
pub(super) enum Upload {
    File,
    /// The list of a snapshot, which may exceed the quota.
    List,
    /// A pack of a save, which the job's next node may fetch at once.
    Pack,
    /// The blocks in which a file differs from one of the job's.
    Patch(DepotPatch),
    /// One of the caller's own files, whose name is known beforehand. It is flushed with the list that names it.
    Resumable(DepotContent),
    /// A part of a checkpoint, which is stored at this path and not by its contents.
    Object(PathBuf),
}

/// A file that has been received and stored, but not flushed.
pub(super) struct StoredFile {
    name: Digest,
    path: PathBuf,
}

impl Upload {
    /// Translates the wire's requests that carry a file, and returns the number of bytes that follow.
    pub(super) fn of_request(ask: &Ask) -> Option<(Self, u64)> {
        match ask {
            Ask::Put(file) => Some((Self::File, file.size)),
            Ask::PutList(list) => Some((Self::List, list.size)),
            Ask::PutPack(pack) => Some((Self::Pack, pack.size)),
            Ask::PutPatch(patch) => Some((Self::Patch(patch.clone()), patch.size)),
            Ask::PutContent(rest) => Some((Self::Resumable(rest.clone()), rest.size.saturating_sub(rest.offset))),
            _ => None,
        }
    }

    /// Writes `size` bytes of `body` into the `folder` of a user or job. Returns the file if Settle answers for it.
    fn store(
        self,
        store: &BlobStore,
        body: &mut impl Read,
        size: u64,
        uid: u32,
        folder: &Path,
    ) -> Result<Option<StoredFile>, DepotError> {
        let (new, path, name) = match self {
            Self::Resumable(content) => return store.receive_content(uid, &content, body).map(|()| None),
            Self::Object(path) => (store.receive_object(folder, body, size)?, path, None),
            Self::File | Self::List | Self::Pack | Self::Patch(_) => {
                let (new, name) = store.receive(folder, body, size)?;
                (new, folder.join(format!("files/{name}")), Some(name))
            }
        };
        new.keep(&path)?;
        Ok(name.map(|name| StoredFile { name, path }))
    }
}

/// An upload that has been charged to its user, and has room on the disk.
pub(super) struct AdmittedUpload<'a> {
    store: &'a BlobStore,
    upload: Upload,
    size: u64,
    uid: u32,
    /// The folder of the user or job.
    folder: PathBuf,
    room: Reservation<'a>,
}

impl AdmittedUpload<'_> {
    pub(super) fn store(self, body: &mut impl Read) -> Result<Option<StoredFile>, DepotError> {
        let Self { store, upload, size, uid, folder, room } = self;
        let stored = match &upload {
            Upload::Patch(patch) => PatchedFile::open(store, &folder, patch, body)
                .and_then(|mut patched| upload.store(store, &mut room.reader(&mut patched), size, uid, &folder)),
            _ => upload.store(store, &mut room.reader(body), size, uid, &folder),
        };
        // The user's sum then counts bytes that were not stored.
        stored.inspect_err(|_| store.quota.allow_recount(uid))
    }

    /// Keeps a file that is in the store already, under the name that its node gives it.
    fn keep(self, file: GrantedFile, name: Digest) -> Result<Option<StoredFile>, DepotError> {
        if let Upload::Object(path) = &self.upload {
            return Ok(file.keep(path).map(|()| None)?);
        }
        let path = self.folder.join(format!("files/{name}"));
        if !self.store.files.exists(&path) {
            file.keep(&path)?;
        }
        Ok(Some(StoredFile { name, path }))
    }
}

impl<'a> Session<'a> {
    /// Tells the collector that this user's new files belong to a list that is being sent.
    pub(super) fn begin_upload(&mut self, uid: u32) {
        if self.upload.is_none() {
            self.upload = Some(FolderUpload { uid, started: Instant::now() });
            self.depot.uploads.lock().extend(self.upload);
        }
    }

    /// Receives a file, and keeps the outcome for a later answer.
    pub(super) fn put(&mut self, size: u64, mut upload: Result<Upload, DepotError>) -> io::Result<()> {
        let Ok(unsettled) = &self.unsettled else { return self.skip(size) };
        // These files are remembered in memory, and the answer to Settle names them all.
        if unsettled.len() >= NAMES_MAX {
            upload = Err(DepotError::Invalid("too many files were sent without being confirmed".to_owned()));
        }
        let is_pack = matches!(upload, Ok(Upload::Pack));
        match self.receive(size, upload)? {
            Ok(file) => {
                if let Some(pack) = file.as_ref().filter(|_| is_pack) {
                    self.note_pack(pack.name, size);
                }
                if let Ok(unsettled) = &mut self.unsettled {
                    unsettled.extend(file);
                }
            }
            Err(refusal) => self.unsettled = Err(refusal),
        }
        Ok(())
    }

    pub(super) fn skip(&mut self, size: u64) -> io::Result<()> {
        let stored_bytes = self.stored.take().map_or(0, |stored| stored.size);
        io::copy(&mut (&mut self.reader).take(size.saturating_sub(stored_bytes)), &mut io::sink())?;
        Ok(())
    }

    /// Reads `size` bytes, and stores them unless they are refused. The outer error is the connection's.
    pub(super) fn receive(
        &mut self,
        size: u64,
        upload: Result<Upload, DepotError>,
    ) -> io::Result<Result<Option<StoredFile>, DepotError>> {
        let beginning = self.stored.take();
        let rest = size.saturating_sub(beginning.as_ref().map_or(0, |stored| stored.size));
        let admitted = upload.and_then(|upload| {
            let beginning = beginning.map(|stored| self.take_granted(&stored, size, &upload)).transpose()?;
            Ok((self.admit_upload(size, upload)?, beginning))
        });
        let mut body = (&mut self.reader).take(rest);
        let stored = admitted.and_then(|(admitted, beginning)| match beginning {
            None => admitted.store(&mut body),
            Some((file, Some(name))) => admitted.keep(file, name),
            Some((file, None)) => admitted.store(&mut file.into_reader().chain(&mut body)),
        });
        // After a refusal or a failed write, some of the body is still unread.
        if body.limit() > 0 {
            io::copy(&mut body, &mut io::sink())?;
        }
        Ok(stored)
    }

    /// Returns the job whose files the caller's machine may send on this connection.
    pub(super) fn sending_job(&self) -> Result<JobKey, DepotError> {
        match self.scope {
            SessionScope::User | SessionScope::OwnJob(_) => Err(denied("only a job's node can send its files")),
            SessionScope::Running(_) => Ok(JobKey::of(&*self.running_sealed(&self.depot.cluster.state())?)),
            SessionScope::Deposit(key, _) => Ok(key),
        }
    }

    pub(super) fn admit_upload(&mut self, size: u64, upload: Upload) -> Result<AdmittedUpload<'a>, DepotError> {
        let depot = self.depot;
        let store = &depot.store;
        let size = match &upload {
            Upload::Patch(patch) => self.deposit_scope().map(|_| patch.file_size)?,
            _ => size,
        };
        let is_users = matches!((self.scope, &upload), (SessionScope::User, _) | (_, Upload::Resumable(_)));
        let job = if is_users { None } else { Some(self.sending_job()?) };
        let uid = match job {
            Some(key) => key.uid,
            None => {
                self.begin_upload(self.caller.uid());
                self.caller.uid()
            }
        };
        let is_snapshot_list = matches!((&upload, self.scope), (Upload::List, SessionScope::Deposit(..)));
        let bytes = size.max(BLOCK_BYTES);
        if let (Upload::Object(_), Some(key)) = (&upload, job) {
            self.make_room_for_checkpoint(key, bytes)?;
        }
        let room = if is_snapshot_list && size <= list::BYTES_MAX {
            depot.make_disk_room(Demand::Whole(bytes))?;
            let room = store.disk.reserve_for_list(bytes)?;
            depot.charge(uid, bytes, LIST_OVERDRAFT_BYTES)?;
            room
        } else {
            depot.admit(uid, bytes)?
        };
        let folder = job.map_or_else(|| store.user(uid), |key| key.folder(store));
        Ok(AdmittedUpload { store, upload, size, uid, folder, room })
    }

    /// Flushes the files that were put since the last Settle and returns their names, or returns the first refusal.
    pub(super) fn settle(&mut self) -> Result<Vec<Digest>, DepotError> {
        let files = std::mem::replace(&mut self.unsettled, Ok(Vec::new()))?;
        let (names, paths): (Vec<Digest>, Vec<PathBuf>) = files.into_iter().map(|file| (file.name, file.path)).unzip();
        self.depot.store.files.flush(&paths)?;
        Ok(names)
    }

    /// Returns the refusal of a content that was put since the last answer, if there is one.
    pub(super) fn take_refusal(&mut self) -> Result<(), DepotError> {
        if self.unsettled.is_ok() {
            return Ok(());
        }
        self.settle().map(drop)
    }
}
