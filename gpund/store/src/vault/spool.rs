//! The spool: the chunks that a node has fetched for a job that it expects, each encrypted or in a [`Draft`].
//!
//! They cannot be verified before the job's launch brings the list. So they stay out of the vault, where a writer could
//! rely on them. Nothing is synced.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use blake3::Hash;
use gpun_host::log::Discard as _;

use super::draft::{Draft, ImageId};

/// The folder in a node's folder that holds the spools of all jobs.
pub const SPOOLS_FOLDER: &str = "arrivals";

/// The spool of one job. Its folder need not exist.
#[derive(Clone, Debug)]
pub struct Spool(PathBuf);

/// A file that is removed when this is dropped.
pub(super) struct TakenFile(pub(super) PathBuf);

impl Drop for TakenFile {
    fn drop(&mut self) {
        // The daemon removes whatever is left.
        fs::remove_file(&self.0).log_err();
    }
}

impl Spool {
    pub fn of(node_dir: &Path, job: u32) -> Self {
        Self(node_dir.join(SPOOLS_FOLDER).join(job.to_string()))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub(super) fn create(&self) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.0)
    }

    pub(super) fn has(&self, public_name: &Hash) -> bool {
        self.file_of(public_name).exists()
    }

    pub(super) fn put(&self, public_name: &Hash, object: &[u8]) -> io::Result<()> {
        let file = self.file_of(public_name);
        let partial = file.with_extension("part");
        fs::write(&partial, object)?;
        fs::rename(partial, file)
    }

    /// Removes an object and returns it, unverified. So a job's spool and its images do not both take memory.
    pub(super) fn take(&self, public_name: &Hash) -> Option<Vec<u8>> {
        fs::read(&self.take_file(public_name)?.0).ok()
    }

    /// Takes an object's file, unverified. Nobody else can replace it then.
    pub(super) fn take_file(&self, public_name: &Hash) -> Option<TakenFile> {
        let taken = self.0.join(format!("taken-{:x}", rand::random::<u64>()));
        fs::rename(self.file_of(public_name), &taken).ok()?;
        Some(TakenFile(taken))
    }

    pub(super) fn draft(&self, image: ImageId) -> Draft {
        Draft(self.0.join(format!("draft-{:x}", image.0)))
    }

    fn file_of(&self, public_name: &Hash) -> PathBuf {
        self.0.join(public_name.to_hex().as_str())
    }
}
