//! The part of a snapshot's upload that sends a training's save, which [`super::packing`] turns into packs.

use std::io::{self, ErrorKind, Read};

use gpun_proto::pb::{FileEntry, file_entry::Kind};

use super::{
    packing::{KeepPack, PackSource, Packer},
    scan::{FileFate, JobFile},
    snapshot::{SnapshotUpload, unsent_file},
};
use crate::{client::Depot, error::DepotError, folder::stamp, pack, turn::Turn};

fn changed() -> io::Error {
    io::Error::other("it changed while it was being sent")
}

impl PackSource for SnapshotUpload {
    fn entry(&self, index: usize) -> &FileEntry {
        &self.scan.files[index].entry
    }

    fn read(&self, index: usize, read: &mut dyn FnMut(&mut dyn Read) -> io::Result<Vec<u8>>) -> io::Result<Vec<u8>> {
        let file = &self.scan.files[index];
        // A round has copied this file during its pause.
        if let Some(blocks) = &file.blocks {
            let hash = read(&mut blocks.to_send(self.open(file).ok(), None, &self.spool).1)?;
            return if hash == blocks.name() { Ok(hash) } else { Err(changed()) };
        }
        let mut opened = self.open(file)?;
        let hash = read(&mut opened)?;
        let metadata = opened.metadata()?;
        let is_unchanged = stamp(&metadata) == file.entry.stamp && metadata.len() == file.entry.size;
        if is_unchanged || self.round.is_none() { Ok(hash) } else { Err(changed()) }
    }
}

impl SnapshotUpload {
    /// Returns true for a file that is sent as packs, and so is hashed only then.
    pub(super) fn is_for_packs(&self, file: &JobFile) -> bool {
        let is_of_save = file.fate == FileFate::Withheld && self.scan.is_training(file.folder, &file.entry.path);
        let has_fitting_size = (1..=self.quota.min(pack::FILE_BYTES_MAX)).contains(&file.entry.size);
        is_of_save && self.packs_noted_in.is_some() && file.entry.kind() == Kind::File && has_fitting_size
    }

    fn packer_for(&self, indexes: &[usize], depot: &mut Depot) -> Result<Option<Packer>, DepotError> {
        let Some(notes) = self.packs_noted_in.as_ref().filter(|_| !indexes.is_empty()) else { return Ok(None) };
        let mut packer = Packer::load(notes);
        packer.forget_removed(depot)?;
        Ok(Some(packer))
    }

    /// Gives each file of the save the packs that it has, or will have.
    pub(super) fn plan_packs(&mut self, depot: &mut Depot) -> Result<(), DepotError> {
        let indexes: Vec<usize> =
            (0..self.scan.files.len()).filter(|index| self.is_for_packs(&self.scan.files[*index])).collect();
        let Some(packer) = self.packer_for(&indexes, depot)? else { return Ok(()) };
        for index in indexes {
            let file = &mut self.scan.files[index];
            file.is_planned = packer.plan(&mut file.entry, file.is_open);
        }
        Ok(())
    }

    /// Sends planned files, and returns those that could not be read as the snapshot needs them.
    pub(super) fn put_packs(
        &mut self,
        depot: &mut Depot,
        turn: &Turn,
        indexes: &[usize],
        keep: Option<&KeepPack<'_>>,
    ) -> Result<Vec<(usize, io::Error)>, DepotError> {
        // The depot may have removed packs since the plan, to make room for these.
        let Some(packer) = self.packer_for(indexes, depot)? else { return Ok(Vec::new()) };
        let outcomes = packer.send(depot, turn, self, indexes, keep)?;
        let mut failed = Vec::new();
        for (&index, outcome) in indexes.iter().zip(outcomes) {
            match outcome {
                Ok(packed) => {
                    let file = &mut self.scan.files[index];
                    (file.entry.content, file.entry.packs) = (packed.content, packed.packs);
                    file.is_planned = false;
                    self.has_sent_files = true;
                }
                Err(error) => failed.push((index, error)),
            }
        }
        Ok(failed)
    }

    /// Leaves out a file that could not be packed. The caller has removed it from the scan.
    pub(super) fn give_up_packing(&mut self, file: &JobFile, error: &io::Error) {
        if self.round.is_some() {
            self.hold_back_changed(file);
        } else if error.kind() != ErrorKind::NotFound {
            self.scan.refused.push((file.fate, unsent_file(file, &error.to_string())));
        }
    }
}
