//! Keeps the salt of the names of a job's chunks in the job's folder.
//!
//! Equal contents have equal names only under one salt. So all that an attempt stores uses the salt of the checkpoint
//! from which it was restored, or one that is drawn when it is first needed.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};

use crate::launch::entry::JobEntry;
use crate::launch::folder::JobDir;

pub(crate) fn job_salt(dir: &JobDir) -> io::Result<[u8; 32]> {
    propose_salt(dir, rand::random())
}

/// Works like [`job_salt`], but waits for no other process if the salt exists. It never changes once it is complete.
pub(crate) fn salt_of_frozen_job(dir: &JobDir) -> io::Result<[u8; 32]> {
    let written = fs::read(dir.entry(JobEntry::Salt)).unwrap_or_default();
    written.try_into().or_else(|_| job_salt(dir))
}

/// Makes `proposed` the attempt's salt unless it has one already, and returns the one that it has now.
pub(crate) fn propose_salt(dir: &JobDir, proposed: [u8; 32]) -> io::Result<[u8; 32]> {
    let path = dir.entry(JobEntry::Salt);
    let file = OpenOptions::new().create(true).truncate(false).read(true).write(true).mode(0o600).open(path)?;
    file.lock()?;
    let mut salt = [0; 32];
    if file.read_exact_at(&mut salt, 0).is_ok() {
        return Ok(salt);
    }
    file.write_all_at(&proposed, 0)?;
    Ok(proposed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_salt_of_an_attempt_stays() {
        let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [restored, fresh] = folders.each_ref().map(|folder| JobDir::new(folder.path()));
        propose_salt(&restored, [1; 32]).unwrap();
        assert_eq!(job_salt(&restored).unwrap(), [1; 32]);
        assert_ne!(job_salt(&fresh).unwrap(), [1; 32]);
        assert_eq!(job_salt(&fresh).unwrap(), job_salt(&fresh).unwrap());
    }
}
