//! Knows which [packs](gpun_depot::pack) a job has, and which of its last save have arrived so far.

use std::io;

use gpun_core::{Digest, job::Job};
use gpun_depot::{error::DepotError, list};
use gpun_proto::pb::{DepotContents, DepotSavePacks, FileEntry, FileList};

use super::{JobFiles, contents::lists_of, record::AttemptRecord};
use crate::files::if_usable;

/// The packs of a save, as far as the depot has them.
#[derive(Clone, Default)]
pub(super) struct IncomingSave {
    attempt: u32,
    packs: DepotContents,
    total_bytes: u64,
}

impl IncomingSave {
    fn add(&mut self, name: Digest, size: u64) {
        self.packs.names.extend(name.0);
        self.packs.sizes.push(size);
    }
}

fn packed(list: &FileList) -> impl Iterator<Item = &FileEntry> {
    list.entries.iter().filter(|entry| !entry.packs.is_empty())
}

impl JobFiles {
    fn save_in(&self, attempt: u32, list: &FileList) -> IncomingSave {
        let mut save = IncomingSave { attempt, ..IncomingSave::default() };
        for (name, size) in packed(list).flat_map(list::stored_parts) {
            save.total_bytes = save.total_bytes.saturating_add(size);
            if self.store.files.exists(&self.own_path(name)) {
                save.add(name, size);
            }
        }
        save
    }

    /// Notes that an attempt begins to send its last snapshot, from whose list `restart` the job would start.
    pub(super) fn expect_save(&mut self, attempt: u32, restart: &FileList) {
        self.activity.incoming_save = Some(self.save_in(attempt, restart));
    }

    pub(crate) fn note_pack(&mut self, attempt: u32, name: Digest, size: u64) {
        // A node can send one pack any number of times within its quota.
        let incoming = self.activity.incoming_save.as_mut().filter(|save| save.packs.sizes.len() < list::ENTRIES_MAX);
        if let Some(save) = incoming.filter(|save| save.attempt == attempt) {
            save.add(name, size);
        }
    }

    /// Returns the packs from which the job starts next. An attempt that still runs has none, because it will save again.
    pub(crate) fn save_packs(&self, job: &Job) -> Result<DepotSavePacks, DepotError> {
        // A save that has found no room is sent after the attempt's last snapshot.
        let is_open = self.record.attempts.last().is_some_and(AttemptRecord::is_open);
        let is_complete = !is_open || (!job.holds_resources() && self.activity.open_uploads == 0);
        let attempt = self.record.attempt;
        let save = if !is_complete {
            self.activity.incoming_save.clone().filter(|save| save.attempt == attempt).unwrap_or_default()
        } else if self.record.snapshot.is_some() && (job.holds_resources() || job.checkpoint.is_none()) {
            self.save_in(attempt, &*self.lists().get(self.record.restart_list())?)
        } else {
            IncomingSave::default()
        };
        Ok(DepotSavePacks { packs: Some(save.packs), total_bytes: save.total_bytes, is_complete, is_checkpoint: false })
    }

    /// Returns the packed files in all of the job's lists that can be read.
    pub(crate) fn packed_files(&self) -> io::Result<Vec<FileEntry>> {
        let mut lists = self.lists();
        let mut files = Vec::new();
        for list_name in lists_of(&self.record) {
            files.extend(packed(&if_usable(lists.get(list_name))?.unwrap_or_default()).cloned());
        }
        Ok(files)
    }
}
