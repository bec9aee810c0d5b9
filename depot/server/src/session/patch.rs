//! Makes a job's file from an earlier version and the blocks that have changed.
//!
//! The base must be in the job's own folder. Otherwise a lent machine could copy any of the user's files into the job.

use std::{
    io::{self, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
};

use gpun_core::Digest;
use gpun_depot::{
    client::{name, names},
    error::DepotError,
    upload::PATCH_BLOCK_BYTES,
};
use gpun_proto::pb::DepotPatch;

use super::Session;
use crate::{files::FileReader, store::BlobStore};

fn base_path(job_folder: &Path, base: Digest) -> PathBuf {
    job_folder.join(format!("files/{base}"))
}

impl Session<'_> {
    /// Returns those of the contents that a patch of the connection's deposit may have as its base.
    pub(super) fn find_bases(&self, packed_names: &[u8]) -> Result<Vec<Digest>, DepotError> {
        let folder = self.deposit_scope()?.0.folder(&self.depot.store);
        Ok(names(packed_names).filter(|base| self.depot.store.files.exists(&base_path(&folder, *base))).collect())
    }
}

/// The bytes of the file that a patch describes. They end early if the patch does not fit its base or its body.
pub(super) struct PatchedFile<R> {
    base: Box<dyn FileReader>,
    sent_blocks: Vec<u8>,
    body: R,
    position: u64,
    size: u64,
}

impl<R: Read> PatchedFile<R> {
    pub(super) fn open(store: &BlobStore, job_folder: &Path, patch: &DepotPatch, body: R) -> Result<Self, DepotError> {
        let base = store
            .files
            .open(&base_path(job_folder, name(&patch.base)?))
            .map_err(|error| DepotError::Missing(format!("the depot cannot open the base of a patch: {error}")))?;
        Ok(Self { base, sent_blocks: patch.sent_blocks.clone(), body, position: 0, size: patch.file_size })
    }
}

impl<R: Read> Read for PatchedFile<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let index = self.position / PATCH_BLOCK_BYTES;
        let block_end = self.size.min((index + 1).saturating_mul(PATCH_BLOCK_BYTES));
        let length = buffer.len().min((block_end - self.position) as usize);
        let is_sent = self.sent_blocks.get((index / 8) as usize).is_some_and(|bits| bits & (1 << (index % 8)) != 0);
        let buffer = &mut buffer[..length];
        let count = if is_sent {
            self.body.read(buffer)?
        } else {
            self.base.seek(SeekFrom::Start(self.position))?;
            self.base.read(buffer)?
        };
        self.position += count as u64;
        Ok(count)
    }
}
