//! The journals: two files in a job's folder that tell which chunks were last stored for the job, and where they belong.
//!
//! The daemon passes them to the node that expects the job. Each holds the number of its round, and then records of one
//! size. They are only advice, so errors are ignored and nothing is synced.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use blake3::Hash;
use gpun_host::file::ignore_not_found;
use gpun_host::log::Discard as _;
use gpun_node::moving::{JournalPosition, NAMES_PER_MESSAGE};

use super::draft::{ChunkPlace, ImageId};
use super::secret::SecretName;
use gpund_launch::entry::JobEntry;

const ROUND_BYTES: u64 = size_of::<u64>() as u64;

/// What a journal records.
#[derive(Clone, Copy, Debug)]
pub enum JournalKind {
    /// The public names of chunks that can be read from the vault.
    Names,
    /// The [`ChunkPlace`]s of a dump with which the job leaves.
    Places,
}

impl JournalKind {
    fn file_in(self, job_folder: &Path) -> PathBuf {
        job_folder.join(match self {
            Self::Names => JobEntry::ChunkJournal.name(),
            // It holds keys, and is removed with the dump.
            Self::Places => "checkpoint/places.journal",
        })
    }

    fn record_bytes(self) -> u64 {
        match self {
            Self::Names => blake3::OUT_LEN as u64,
            Self::Places => ChunkPlace::BYTES as u64,
        }
    }
}

/// A writer of one round. What it notes after another round has begun is lost.
#[derive(Debug)]
pub struct Journal(Option<File>);

impl Journal {
    /// Begins a new round.
    pub fn begin(job_folder: &Path, kind: JournalKind) -> Self {
        let path = kind.file_in(job_folder);
        ignore_not_found(fs::remove_file(&path)).log_err();
        Self(create(&path).ok())
    }

    /// Begins the first round of names. Returns `None` if there has been one.
    pub fn begin_first(job_folder: &Path) -> Option<Self> {
        create(&JournalKind::Names.file_in(job_folder)).ok().map(|file| Self(Some(file)))
    }

    /// Continues the current round of names, or begins the first.
    pub fn resume(job_folder: &Path) -> Self {
        let path = JournalKind::Names.file_in(job_folder);
        Self(create(&path).or_else(|_| File::options().append(true).open(&path)).ok())
    }

    /// Adds a chunk that can be read from the vault.
    pub fn note(&self, public_name: &Hash) {
        self.append(public_name.as_bytes());
    }

    fn append(&self, record: &[u8]) {
        if let Some(mut file) = self.0.as_ref() {
            file.write_all(record).log_err();
        }
    }
}

fn create(path: &Path) -> io::Result<File> {
    let mut file = File::options().append(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(&rand::random::<u64>().max(1).to_le_bytes())?;
    Ok(file)
}

/// Writes the places of a series of chunks, which are completed in any order.
pub(super) struct PlaceWriter<'a> {
    journal: &'a Journal,
    /// The chunks that wait for the lengths of those before them, by their index.
    waiting: HashMap<usize, (Option<ImageId>, Option<SecretName>, usize)>,
    next_index: usize,
    image_ends: HashMap<ImageId, u64>,
}

impl<'a> PlaceWriter<'a> {
    pub(super) fn new(journal: &'a Journal) -> Self {
        Self { journal, waiting: HashMap::new(), next_index: 0, image_ends: HashMap::new() }
    }

    /// A chunk of zeros has no `secret`.
    pub(super) fn add(&mut self, index: usize, image: Option<ImageId>, secret: Option<SecretName>, length: usize) {
        self.waiting.insert(index, (image, secret, length));
        while let Some((image, secret, length)) = self.waiting.remove(&self.next_index) {
            self.next_index += 1;
            let Some(image) = image else { continue };
            let end = self.image_ends.entry(image).or_default();
            if let Some(secret) = secret {
                self.journal.append(&ChunkPlace { secret, image, offset: *end }.to_bytes());
            }
            *end += length as u64;
        }
    }
}

/// Consecutive records of one round.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct JournalPiece {
    pub start: JournalPosition,
    pub records: Vec<u8>,
}

impl JournalPiece {
    /// Reads the records from `wanted` on, or the first ones if that round is over.
    pub fn read(job_folder: &Path, kind: JournalKind, wanted: JournalPosition) -> io::Result<Self> {
        let file = File::open(kind.file_in(job_folder))?;
        let mut round = [0; ROUND_BYTES as usize];
        file.read_exact_at(&mut round, 0)?;
        let round = u64::from_le_bytes(round);
        let total = file.metadata()?.len().saturating_sub(ROUND_BYTES) / kind.record_bytes();
        let index = if round == wanted.round { wanted.index.min(total) } else { 0 };
        let count = (total - index).min(NAMES_PER_MESSAGE as u64);
        let mut records = vec![0; (count * kind.record_bytes()) as usize];
        file.read_exact_at(&mut records, ROUND_BYTES + index * kind.record_bytes())?;
        Ok(Self { start: JournalPosition { round, index }, records })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(byte: u8) -> Hash {
        Hash::from_bytes([byte; 32])
    }

    #[test]
    fn places_follow_from_the_order_of_the_chunks_and_not_of_their_completion() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("checkpoint")).unwrap();
        let journal = Journal::begin(dir.path(), JournalKind::Places);
        let mut writer = PlaceWriter::new(&journal);
        let secret = Some(SecretName::from_bytes([1; 32]));
        for (index, image, secret, length) in
            [(2, 1, secret, 4), (0, 1, secret, 10), (3, 2, secret, 8), (1, 1, None, 5)]
        {
            writer.add(index, Some(ImageId(image)), secret, length);
        }
        let piece = JournalPiece::read(dir.path(), JournalKind::Places, JournalPosition::default()).unwrap();
        let places = ChunkPlace::parse_all(&piece.records).into_iter().map(|place| (place.image.0, place.offset));
        assert_eq!(places.collect::<Vec<_>>(), [(1, 0), (1, 15), (2, 0)]);
    }

    #[test]
    fn a_new_round_outdates_the_last_and_its_writer() {
        let dir = tempfile::tempdir().unwrap();
        let read = |wanted| JournalPiece::read(dir.path(), JournalKind::Names, wanted).unwrap();
        let first = Journal::begin_first(dir.path()).unwrap();
        assert!(Journal::begin_first(dir.path()).is_none());
        first.note(&name(1));
        Journal::resume(dir.path()).note(&name(2));
        let piece = read(JournalPosition::default());
        assert_eq!(piece.records, [[1; 32], [2; 32]].concat());
        let second = JournalPosition { index: 1, ..piece.start };
        assert_eq!(read(second).records, [2; 32]);
        assert!(read(JournalPosition { index: u64::MAX, ..second }).records.is_empty());

        Journal::begin(dir.path(), JournalKind::Names).note(&name(3));
        first.note(&name(4));
        let piece = read(second);
        assert_eq!((piece.start.index, piece.records), (0, vec![3; 32]));
    }
}
