//! Stores the objects of a running job's checkpoints, in `vault/KIND/NAME` of its folder. The depot cannot read them,
//! except for the names at the beginning of each list, and for the pins, which name the contents that it must keep.
//!
//! A list is stored only if the depot has all that it refers to. That is checked again when a node names the list in its
//! flush, which released nodes do not.

use std::{io, path::PathBuf, time::SystemTime};

use gpun_core::Digest;
use gpun_depot::{attempt::PINS, client::name, error::DepotError};
use gpun_proto::{
    pb::{DepotAnswer, DepotHeld, DepotObject, depot_object::Act},
    vault::{CHUNKS, LISTS},
};

use super::{Reply, Sending, Session, Upload, missing};
use crate::{
    files::{FileReader, read_if_present},
    jobs::JobKey,
    store::name_of,
};

impl Session<'_> {
    /// Serves a request about an object, and writes the answer. An error is the connection's.
    pub(super) fn serve_object(&mut self, object: &DepotObject) -> io::Result<()> {
        let reply = match object.act() {
            Act::Get => return self.get_object(object, Sending::Bytes),
            Act::Put => {
                let upload = self.object_path(object).map(Upload::Object);
                self.receive(object.size, upload)?.and_then(|_| self.accept_object(object)).map(Reply::from)
            }
            Act::Delete => self.delete_object(object).map(Reply::from),
            Act::List => self.list_objects(object),
            Act::Head => self.object_time(object).map(Reply::from),
            Act::Settle => self.flush_objects(object).map(Reply::from),
        };
        self.reply(reply)
    }

    pub(super) fn get_object(&mut self, object: &DepotObject, sending: Sending) -> io::Result<()> {
        match self.open_object(object) {
            Ok(file) => self.send_file(file, 0, sending).map(drop),
            Err(refusal) => self.reply(Err(refusal)),
        }
    }

    /// Returns the connection's job, and its folder for objects of this kind. Fails unless the job runs on the caller's
    /// machine, or that expects the job and reads a chunk.
    fn kind_folder(&self, object: &DepotObject) -> Result<(JobKey, PathBuf), DepotError> {
        let state = self.depot.cluster.state();
        let key = match self.expected_job(&state) {
            Some(job) if object.act() == Act::Get && object.kind == CHUNKS => JobKey::of(&job),
            _ => JobKey::of(&*self.running_sealed(&state)?),
        };
        // The node chooses the kind, and it becomes a folder's name, so it must not contain `/` or `..`.
        if !(1..=16).contains(&object.kind.len()) || !object.kind.bytes().all(|byte| byte.is_ascii_lowercase()) {
            return Err(DepotError::Invalid("the kind of an object must be 1 to 16 lower-case letters".to_owned()));
        }
        Ok((key, key.folder(&self.depot.store).join("vault").join(&object.kind)))
    }

    pub(super) fn object_path(&self, object: &DepotObject) -> Result<PathBuf, DepotError> {
        let (_, folder) = self.kind_folder(object)?;
        Ok(folder.join(name(&object.name)?.to_string()))
    }

    pub(super) fn open_object(&self, object: &DepotObject) -> Result<Box<dyn FileReader>, DepotError> {
        let path = self.object_path(object)?;
        // A restore begins with the list, and must find what an operator has put back.
        if object.kind == LISTS {
            self.depot.store.scrub_below(&path)?;
        }
        // A node removes the chunks of a list that is missing, so no other failure may pass for that.
        read_if_present(&path, |path| self.depot.store.files.open(path))?.ok_or_else(missing)
    }

    fn list_objects(&self, object: &DepotObject) -> Result<Reply, DepotError> {
        let (_, folder) = self.kind_folder(object)?;
        Ok(Reply::with_names(self.depot.store.files.read_folder(&folder)?.iter().filter_map(|path| name_of(path))))
    }

    /// Removes a list that has just been stored, unless it is whole. It is checked only now, because from now on none
    /// of its chunks gives way.
    fn accept_object(&self, object: &DepotObject) -> Result<(), DepotError> {
        if object.kind == LISTS
            && let Err(refusal) = self.check_list(object)
        {
            self.delete_object(object)?;
            return Err(refusal);
        }
        Ok(())
    }

    fn check_list(&self, list: &DepotObject) -> Result<(), DepotError> {
        let (key, _) = self.kind_folder(list)?;
        let path = self.object_path(list)?;
        let checked = self.depot.jobs.with(key, |files| files.check_list(&path));
        checked.inspect_err(|error| tracing::warn!(job = %key.id, %error, "refusing a checkpoint that is not whole"))
    }

    fn flush_objects(&self, object: &DepotObject) -> Result<(), DepotError> {
        let (key, folder) = self.kind_folder(object)?;
        let stored = &self.depot.store.files;
        let mut files = Vec::new();
        // A node flushes a list after all that it refers to. For any other kind, all files of checkpoints are flushed.
        if object.kind == LISTS {
            if !object.name.is_empty() {
                self.check_list(object)?;
            }
            files.extend(stored.read_folder(&folder)?);
        } else {
            for kind_folder in stored.read_folder(&key.folder(&self.depot.store).join("vault"))? {
                files.extend(stored.read_folder(&kind_folder)?);
            }
            let job = self.running_sealed(&self.depot.cluster.state())?;
            files.extend(self.depot.jobs.with_job(&job, |job_files| job_files.pinned_files())?);
        }
        stored.flush_apart(&files)?;
        // The depot may have moved meanwhile, and must then not confirm the checkpoint.
        self.depot.check_open()
    }

    fn delete_object(&self, object: &DepotObject) -> Result<(), DepotError> {
        let (key, _) = self.kind_folder(object)?;
        let path = self.object_path(object)?;
        let bytes = self.depot.store.files.bytes_below(&path);
        self.depot.store.discard(&path)?;
        self.depot.store.quota.release(key.uid, bytes);
        if object.kind == PINS {
            self.with_job(&self.depot.cluster.state(), key, |files, context| files.collect_after_pin(context))?;
        }
        Ok(())
    }

    /// Says which contents of one of its pins the connection's job cannot fetch.
    pub(super) fn check_pin(&self, pin: Digest) -> Result<DepotHeld, DepotError> {
        let state = self.depot.cluster.state();
        let job = self.running_sealed(&state)?;
        let lacking = self.depot.jobs.with_job(&job, |files| files.lacking_in_pin(pin))?;
        Ok(DepotHeld { lacking: lacking.into_iter().flat_map(|content| content.0).collect() })
    }

    fn object_time(&self, object: &DepotObject) -> Result<DepotAnswer, DepotError> {
        let (key, _) = self.kind_folder(object)?;
        let path = self.object_path(object)?;
        let metadata = self.depot.jobs.with(key, |files| Ok(files.rely_on(&path)))??;
        let since = metadata.modified.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Ok(DepotAnswer { written_ms: since.as_millis() as u64, lengths: vec![metadata.size], ..DepotAnswer::default() })
    }
}
