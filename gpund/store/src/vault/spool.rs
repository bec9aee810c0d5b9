//! The spool: the chunks that a node has fetched for a job that it expects, each encrypted or in a [`Draft`].
//!
//! They cannot be verified before the job's launch brings the list. So they stay out of the vault, where a writer could
//! rely on them. Nothing is synced. The node's [cache](crate::data) keeps a job's chunks in the same form.

use std::collections::HashSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use blake3::Hash;
use gpun_host::log::Discard as _;

use super::draft::{Draft, ImageId};
use crate::data::entries_of;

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

    pub(crate) fn at(folder: PathBuf) -> Self {
        Self(folder)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub(crate) fn create(&self) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.0)
    }

    pub(super) fn has(&self, public_name: &Hash) -> bool {
        self.file_of(public_name).exists()
    }

    pub(crate) fn size_of(&self, public_name: &Hash) -> Option<u64> {
        Some(fs::metadata(self.file_of(public_name)).ok()?.len())
    }

    pub(super) fn put(&self, public_name: &Hash, object: &[u8]) -> io::Result<()> {
        self.write(public_name, object.len() as u64, &mut &*object)
    }

    /// Adds an object from a stream, also if the folder has been removed for being empty.
    pub(crate) fn receive(&self, public_name: &Hash, size: u64, object: &mut dyn Read) -> io::Result<()> {
        self.create()?;
        self.write(public_name, size, object)
    }

    fn write(&self, public_name: &Hash, size: u64, object: &mut (impl Read + ?Sized)) -> io::Result<()> {
        let file = self.file_of(public_name);
        let partial = file.with_extension("part");
        if io::copy(object, &mut File::create(&partial)?)? != size {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        fs::rename(partial, file)
    }

    /// Adds the object in `file` by a hard link, unless it is there.
    pub(super) fn link(&self, public_name: &Hash, file: &Path) -> io::Result<()> {
        if self.has(public_name) { Ok(()) } else { fs::hard_link(file, self.file_of(public_name)) }
    }

    /// Returns an object, unverified, and keeps it.
    pub(super) fn read(&self, public_name: &Hash) -> Option<Vec<u8>> {
        fs::read(self.file_of(public_name)).ok()
    }

    /// Removes all other objects.
    pub(crate) fn keep_only(&self, public_names: &HashSet<Hash>) {
        for file in entries_of(&self.0) {
            if !Hash::from_hex(file.file_name().as_encoded_bytes()).is_ok_and(|name| public_names.contains(&name)) {
                fs::remove_file(file.path()).log_err();
            }
        }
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
