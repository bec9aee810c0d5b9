//! Records which of a node's checkpoints another node has restored a job from, and has not yet stored itself.
//!
//! The node's daemon writes the records, and `gpun leave` waits for them. Each is a file that has the public name of
//! the checkpoint's list, and holds the job's id. So there are no more records than lists.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

use crate::log::Discard as _;

/// The records of one node.
#[derive(Clone, Debug)]
pub struct AwaitedCopies {
    folder: PathBuf,
}

impl AwaitedCopies {
    pub fn of(node_dir: &Path) -> Self {
        Self { folder: node_dir.join("awaited-copies") }
    }

    /// `list` is the public name of a list in this node's vault, in hexadecimal. The record is synced, so this blocks.
    pub fn add(&self, list: &str, job: u32) -> io::Result<()> {
        fs::create_dir_all(&self.folder)?;
        let mut file = File::create(self.folder.join(list))?;
        file.write_all(job.to_string().as_bytes())?;
        file.sync_all()?;
        // The folder of the records may be new too.
        for folder in self.folder.ancestors().take(2) {
            File::open(folder)?.sync_all()?;
        }
        Ok(())
    }

    /// Failure is ignored, because a record that stays only makes `gpun leave` wait.
    pub fn remove(&self, list: &str) {
        fs::remove_file(self.folder.join(list)).log_err();
    }

    /// Removes the records of a job that has a newer checkpoint. Failure is ignored as in [`AwaitedCopies::remove`].
    pub fn remove_job(&self, job: u32) {
        for file in self.files_of(job) {
            fs::remove_file(file).log_err();
        }
    }

    pub fn has_job(&self, job: u32) -> bool {
        !self.files_of(job).is_empty()
    }

    fn files_of(&self, job: u32) -> Vec<PathBuf> {
        let files = fs::read_dir(&self.folder).into_iter().flatten().flatten().map(|entry| entry.path());
        files.filter(|file| fs::read_to_string(file).is_ok_and(|text| text.parse() == Ok(job))).collect()
    }
}
