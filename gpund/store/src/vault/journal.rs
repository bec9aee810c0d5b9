//! The journal: a file in a job's folder with the public names of the chunks that were last stored for the job.
//!
//! The daemon passes them to the node that expects the job. The file holds the number of its round, and then the names.
//! The journal is only advice, so errors are ignored and nothing is synced.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use blake3::Hash;
use gpun_host::file::ignore_not_found;
use gpun_host::log::Discard as _;
use gpun_node::moving::{JournalPosition, NAMES_PER_MESSAGE};

const FILE_NAME: &str = "chunks.journal";
const ROUND_BYTES: u64 = size_of::<u64>() as u64;
const NAME_BYTES: u64 = blake3::OUT_LEN as u64;

/// A writer of one round. What it notes after another round has begun is lost.
#[derive(Debug)]
pub struct Journal(Option<File>);

impl Journal {
    /// Begins a new round.
    pub fn begin(job_folder: &Path) -> Self {
        ignore_not_found(fs::remove_file(job_folder.join(FILE_NAME))).log_err();
        Self(create(job_folder).ok())
    }

    /// Begins the first round. Returns `None` if there has been one.
    pub fn begin_first(job_folder: &Path) -> Option<Self> {
        create(job_folder).ok().map(|file| Self(Some(file)))
    }

    /// Continues the current round, or begins the first.
    pub fn resume(job_folder: &Path) -> Self {
        Self(create(job_folder).or_else(|_| File::options().append(true).open(job_folder.join(FILE_NAME))).ok())
    }

    /// Adds a chunk that can be read from the vault.
    pub fn note(&self, public_name: &Hash) {
        if let Some(mut file) = self.0.as_ref() {
            file.write_all(public_name.as_bytes()).log_err();
        }
    }
}

fn create(job_folder: &Path) -> io::Result<File> {
    let mut file = File::options().append(true).create_new(true).mode(0o600).open(job_folder.join(FILE_NAME))?;
    file.write_all(&rand::random::<u64>().max(1).to_le_bytes())?;
    Ok(file)
}

/// Consecutive names of one round.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct JournalPiece {
    pub start: JournalPosition,
    pub names: Vec<u8>,
}

impl JournalPiece {
    /// Reads the names from `wanted` on, or the first ones if that round is over.
    pub fn read(job_folder: &Path, wanted: JournalPosition) -> io::Result<Self> {
        let file = File::open(job_folder.join(FILE_NAME))?;
        let mut round = [0; ROUND_BYTES as usize];
        file.read_exact_at(&mut round, 0)?;
        let round = u64::from_le_bytes(round);
        let total = file.metadata()?.len().saturating_sub(ROUND_BYTES) / NAME_BYTES;
        let index = if round == wanted.round { wanted.index.min(total) } else { 0 };
        let count = (total - index).min(NAMES_PER_MESSAGE as u64);
        let mut names = vec![0; (count * NAME_BYTES) as usize];
        file.read_exact_at(&mut names, ROUND_BYTES + index * NAME_BYTES)?;
        Ok(Self { start: JournalPosition { round, index }, names })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(byte: u8) -> Hash {
        Hash::from_bytes([byte; 32])
    }

    #[test]
    fn a_new_round_outdates_the_last_and_its_writer() {
        let dir = tempfile::tempdir().unwrap();
        let read = |wanted| JournalPiece::read(dir.path(), wanted).unwrap();
        let first = Journal::begin_first(dir.path()).unwrap();
        assert!(Journal::begin_first(dir.path()).is_none());
        first.note(&name(1));
        Journal::resume(dir.path()).note(&name(2));
        let piece = read(JournalPosition::default());
        assert_eq!(piece.names, [[1; 32], [2; 32]].concat());
        let second = JournalPosition { index: 1, ..piece.start };
        assert_eq!(read(second).names, [2; 32]);
        assert!(read(JournalPosition { index: u64::MAX, ..second }).names.is_empty());

        Journal::begin(dir.path()).note(&name(3));
        first.note(&name(4));
        let piece = read(second);
        assert_eq!((piece.start.index, piece.names), (0, vec![3; 32]));
    }
}
