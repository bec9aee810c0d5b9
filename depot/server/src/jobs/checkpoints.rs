//! Checks that a job's checkpoint is whole, and removes the older of its two when room is short.
//!
//! The depot cannot read a checkpoint, but its list begins with the names of its objects. The job's node may be writing
//! a third meanwhile. It asks for the time of each object that it relies on, which marks that object as in use.

use std::{
    collections::HashMap,
    io::{self, BufReader, Read},
    path::{Path, PathBuf},
    time::Duration,
};

use gpun_core::{Digest, checkpoint::Checkpoint, job::Job};
use gpun_depot::{attempt::PINS, error::DepotError};
use gpun_proto::{
    pb::{DepotContents, DepotSavePacks},
    vault::{CHUNKS, LISTS, public_name},
};

use super::{JobContext, JobFiles};
use crate::{
    files::{Files, Metadata, read_if_present, unreadable},
    quota::{BLOCK_BYTES, StateKind},
};

/// A checkpoint of which the depot has a later one.
pub(crate) struct OlderCheckpoint {
    list: PathBuf,
    pub age: Duration,
    /// The chunks and the pin that nothing else needs.
    own_objects: HashMap<Digest, PathBuf>,
}

impl OlderCheckpoint {
    fn files(&self) -> impl Iterator<Item = &PathBuf> {
        std::iter::once(&self.list).chain(self.own_objects.values())
    }
}

impl JobFiles {
    pub(super) fn objects_folder(&self, kind: &str) -> PathBuf {
        self.folder.join("vault").join(kind)
    }

    fn list_of(&self, checkpoint: &Checkpoint) -> PathBuf {
        self.objects_folder(LISTS).join(Digest(public_name(&checkpoint.manifest.0)).to_string())
    }

    /// Returns an object's size and time, and keeps it for the checkpoint that is being written.
    pub(crate) fn rely_on(&self, object: &Path) -> io::Result<Metadata> {
        let metadata = self.store.files.metadata(object)?;
        if !object.starts_with(self.objects_folder(LISTS)) {
            self.store.files.touch(object)?;
        }
        Ok(metadata)
    }

    /// Fails unless the depot has each chunk and pin that a list refers to.
    ///
    /// The refusal is `Unavailable`, because a node of any version then stores its dump again, with what is lacking.
    pub(crate) fn check_list(&self, list: &Path) -> Result<(), DepotError> {
        let mut lacking = Ok(0_u64);
        // The last name is the hash of the list's removal token, so each is checked only when another follows.
        let mut previous = None;
        visit_references(&*self.store.files, list, |name| {
            if let Some(object) = previous.replace(name)
                && let Ok(count) = lacking
            {
                lacking = self.has_object(object).map(|has_it| count + u64::from(!has_it));
            }
        })?;
        match lacking? {
            0 => Ok(()),
            count => Err(DepotError::Unavailable(format!("the depot lacks {count} of the checkpoint's parts"))),
        }
    }

    /// An empty chunk, as a power cut leaves it, is removed. Some released nodes would otherwise rely on it again.
    fn has_object(&self, name: Digest) -> io::Result<bool> {
        for kind in [CHUNKS, PINS] {
            let path = self.objects_folder(kind).join(name.to_string());
            match read_if_present(&path, |path| self.store.files.metadata(path))? {
                Some(object) if !object.is_folder && object.size > 0 => return Ok(true),
                Some(object) if !object.is_folder => self.store.files.remove(&path)?,
                _ => {}
            }
        }
        Ok(false)
    }

    pub(super) fn lacks_older_checkpoint(&self, job: &Job) -> bool {
        let older = job.checkpoint.as_ref().and_then(|newest| newest.before.as_ref());
        older.is_some_and(|older| !self.store.files.exists(&self.list_of(older)))
    }

    pub(crate) fn older_checkpoint(&self, job: &Job) -> io::Result<Option<OlderCheckpoint>> {
        let Some(newest) = &job.checkpoint else { return Ok(None) };
        let Some(older) = &newest.before else { return Ok(None) };
        let list = self.list_of(older);
        let newest_list = self.list_of(newest);
        let files = &*self.store.files;
        if newest.undone().is_some() || list == newest_list || !files.exists(&list) || !files.exists(&newest_list) {
            return Ok(None);
        }
        let newest_time = files.metadata(&newest_list)?.modified;
        let mut own_objects = HashMap::new();
        visit_references(files, &list, |name| {
            for path in [CHUNKS, PINS].map(|kind| self.objects_folder(kind).join(name.to_string())) {
                if files.metadata(&path).is_ok_and(|object| object.modified < newest_time) {
                    own_objects.insert(name, path);
                }
            }
        })?;
        for other in files.read_folder(&self.objects_folder(LISTS))?.into_iter().filter(|other| *other != list) {
            visit_references(files, &other, |name| drop(own_objects.remove(&name)))?;
        }
        Ok(Some(OlderCheckpoint { age: files.age(&list), list, own_objects }))
    }

    /// Returns the most that the removal of a checkpoint frees.
    pub(crate) fn bytes_of(&self, older: &OlderCheckpoint) -> u64 {
        let has_pin = older.files().any(|path| path.starts_with(self.objects_folder(PINS)));
        let held_bytes = if has_pin { self.store.files.bytes_below(&self.folder.join("files")) } else { 0 };
        older.files().map(|path| self.store.files.bytes_below(path)).fold(held_bytes, u64::saturating_add)
    }

    pub(crate) fn remove_older_checkpoint(&mut self, context: JobContext<'_>) -> Result<(), DepotError> {
        let Some(job) = context.job else { return Ok(()) };
        let Some(older) = self.older_checkpoint(job)? else { return Ok(()) };
        for path in older.files() {
            let bytes = self.store.files.bytes_below(path);
            self.store.files.remove(path)?;
            self.store.quota.release(self.key.uid, bytes);
        }
        self.set_replaced(StateKind::Checkpoint, 0);
        self.collect_after_pin(context)
    }

    /// Gives the room of the job's checkpoints to its next state. The older one is removed, and the newest stays.
    pub(crate) fn replace_checkpoints(&mut self, context: JobContext<'_>) -> Result<(), DepotError> {
        self.remove_older_checkpoint(context)?;
        let newest = context.job.and_then(|job| job.checkpoint.as_ref());
        let Some(newest) = newest.filter(|newest| self.store.files.exists(&self.list_of(newest))) else {
            return Ok(());
        };
        let sizes = self.chunks_of(newest)?.into_values().map(|size| size.max(BLOCK_BYTES));
        self.set_replaced(StateKind::Checkpoint, sizes.sum());
        Ok(())
    }

    /// Returns the sizes of a checkpoint's chunks, as far as the depot has them. A node may name a chunk many times.
    fn chunks_of(&self, checkpoint: &Checkpoint) -> io::Result<HashMap<Digest, u64>> {
        let mut sizes = HashMap::new();
        visit_references(&*self.store.files, &self.list_of(checkpoint), |name| {
            let size = self.store.files.size(&self.objects_folder(CHUNKS).join(name.to_string()));
            sizes.extend(size.map(|size| (name, size)));
        })?;
        Ok(sizes)
    }

    /// Returns the chunks of the job's checkpoint, for a node that fetches it ahead.
    pub(crate) fn checkpoint_packs(&self, job: &Job) -> io::Result<DepotSavePacks> {
        let chunks = job.checkpoint.as_ref().map(|newest| self.chunks_of(newest)).transpose()?.unwrap_or_default();
        let packs = DepotContents {
            names: chunks.keys().flat_map(|name| name.0).collect(),
            sizes: chunks.values().copied().collect(),
        };
        let total_bytes = packs.sizes.iter().sum();
        Ok(DepotSavePacks { packs: Some(packs), total_bytes, is_complete: true, is_checkpoint: true })
    }

    /// See [`crate::quota`].
    pub(crate) fn set_replaced(&self, kind: StateKind, bytes: u64) {
        self.store.quota.set_replaced(self.key.uid, self.key.id, kind, bytes);
    }
}

/// Visits the names at the beginning of a list. A lent machine has written it, so their count is not relied on.
fn visit_references(files: &dyn Files, list: &Path, visit: impl FnMut(Digest)) -> io::Result<()> {
    files.open(list).and_then(|file| read_references(file, visit)).map_err(|error| unreadable(list, &error))
}

fn read_references(list: impl Read, mut visit: impl FnMut(Digest)) -> io::Result<()> {
    let mut reader = BufReader::new(list);
    let mut count = [0; 4];
    reader.read_exact(&mut count)?;
    // Each list has a name, but a power cut may leave zeros in its place.
    if count == [0; 4] {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "it is damaged"));
    }
    for _ in 0..u32::from_le_bytes(count) {
        let mut name = [0; 32];
        reader.read_exact(&mut name)?;
        visit(Digest(name));
    }
    Ok(())
}
