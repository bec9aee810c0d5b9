//! Sends the files of a training's save as [packs](crate::pack).
//!
//! One thread reads, hashes and encrypts while another sends, so a file is read once, and its first pack leaves before
//! its last is read. The node notes each pack that the depot has confirmed. No pack is sent again: neither after a broken
//! connection, nor for a later save that has the same bytes in that place.

use std::{
    collections::{HashMap, HashSet},
    fs::{self, File},
    io::{self, Read, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    sync::mpsc::{self, Receiver, SyncSender},
    thread,
};

use gpun_host::{file, log::Discard as _};
use gpun_proto::pb::{DepotPack, DepotSize, FileEntry, depot_ask::Ask};
use prost::Message;

use crate::{
    client::{Depot, NAMES_MAX, names},
    error::DepotError,
    folder::is_unchanged,
    list::BLOCK_BYTES,
    pack::{self, CHUNK_BYTES, RECORD_OVERHEAD_BYTES},
    turn::Turn,
    upload::unfitting_answer,
};

/// In an attempt's notes: a [`PackNote`].
const PACKS_FILE: &str = "packs";

/// A file is cut into about this many packs. The job's next node is one pack behind.
const PACKS_PER_FILE: u64 = 64;

/// The most chunks that go into a pack. The depot flushes a pack of this size while the next fills the network's buffers.
const CHUNKS_MAX: u64 = 16;

/// Smaller packs are confirmed together.
const CONFIRMED_BYTES_MIN: u64 = CHUNK_BYTES as u64;

/// Receives each pack that is sent.
pub(super) type KeepPack<'a> = dyn Fn(&[u8]) + Sync + 'a;

/// What a node knows of the packs in the depot. Encoded notes can be appended to each other.
#[derive(Message)]
struct PackNote {
    #[prost(bytes = "vec", tag = "1")]
    salt: Vec<u8>,
    #[prost(message, repeated, tag = "2")]
    packs: Vec<SentPack>,
    /// The packed files that need not be read again while they have these stamps.
    #[prost(message, repeated, tag = "3")]
    files: Vec<FileEntry>,
}

/// A pack, and the place from which it was read.
#[derive(Clone, Message)]
struct SentPack {
    #[prost(fixed64, tag = "1")]
    stamp: u64,
    #[prost(uint64, tag = "2")]
    offset: u64,
    #[prost(message, optional, tag = "3")]
    pack: Option<DepotPack>,
}

/// Replaces the note on an attempt's packs. Each file comes with whether its stamp will show any change.
pub(super) fn note_packed_files<'a>(
    notes: &Path,
    files: impl Iterator<Item = (&'a FileEntry, bool)>,
) -> io::Result<()> {
    let mut note = PackNote { salt: read_note(notes).salt, ..PackNote::default() };
    for (entry, is_settled) in files.filter(|(entry, _)| !entry.packs.is_empty()) {
        for part in pack::parts(entry) {
            note.packs.push(SentPack { stamp: entry.stamp, offset: part.offset, pack: Some(part.pack.clone()) });
        }
        note.files.extend(is_settled.then(|| FileEntry { path: Vec::new(), ..entry.clone() }));
    }
    // The files that lacked room were left out, and their packs may be of use to the next try.
    if note.packs.is_empty() { Ok(()) } else { write_note(notes, &note) }
}

/// The note only saves work, and so may be missing or torn.
fn read_note(notes: &Path) -> PackNote {
    PackNote::decode(&*fs::read(notes.join(PACKS_FILE)).unwrap_or_default()).unwrap_or_default()
}

fn write_note(notes: &Path, note: &PackNote) -> io::Result<()> {
    file::replace_unsynced(&notes.join(PACKS_FILE), &note.encode_to_vec(), 0o600)
}

fn random_name() -> Vec<u8> {
    rand::random::<[u8; 32]>().to_vec()
}

/// The packs that the depot has of one attempt's saves.
pub(super) struct Packer {
    note_file: PathBuf,
    salt: [u8; 32],
    by_place: HashMap<(u64, u64), DepotPack>,
    by_stamp: HashMap<u64, FileEntry>,
}

/// A file that has been sent.
pub(super) struct PackedFile {
    pub(super) content: Vec<u8>,
    pub(super) packs: Vec<DepotPack>,
}

/// The files that are to be packed. Each has an entry that was [planned](Packer::plan).
pub(super) trait PackSource: Sync {
    fn entry(&self, index: usize) -> &FileEntry;

    /// Passes a file's bytes to `read`, and fails unless they are those that the snapshot needs. `read` returns their
    /// hash.
    fn read(&self, index: usize, read: &mut dyn FnMut(&mut dyn Read) -> io::Result<Vec<u8>>) -> io::Result<Vec<u8>>;
}

/// A pack on its way from the reading thread to the sending one.
struct ReadPack {
    index: usize,
    offset: u64,
    /// It has no name yet if `bytes` has to be sent.
    pack: DepotPack,
    bytes: Vec<u8>,
    planned: DepotPack,
}

impl Packer {
    pub(super) fn load(notes: &Path) -> Self {
        let note = read_note(notes);
        let salt = <[u8; 32]>::try_from(note.salt.as_slice()).unwrap_or_else(|_| {
            let salt: [u8; 32] = rand::random();
            let (packs, files) = (note.packs.clone(), note.files.clone());
            // Without the note, a broken transfer begins anew.
            write_note(notes, &PackNote { salt: salt.to_vec(), packs, files }).log_err();
            salt
        });
        let by_place = note.packs.into_iter().filter_map(|sent| Some(((sent.stamp, sent.offset), sent.pack?)));
        let by_stamp = note.files.into_iter().map(|entry| (entry.stamp, entry)).collect();
        Self { note_file: notes.join(PACKS_FILE), salt, by_place: by_place.collect(), by_stamp }
    }

    /// Forgets the packs that the depot no longer has.
    pub(super) fn forget_removed(&mut self, depot: &mut Depot) -> Result<(), DepotError> {
        let asked: Vec<u8> = self.by_place.values().flat_map(|pack| pack.name.clone()).collect();
        let mut present = HashSet::new();
        for batch in asked.chunks(32 * NAMES_MAX) {
            present.extend(names(&depot.ask(Ask::FindBases(batch.to_vec()))?.names).map(|name| name.0.to_vec()));
        }
        self.by_place.retain(|_, pack| present.contains(&pack.name));
        self.by_stamp.retain(|_, entry| entry.packs.iter().all(|pack| present.contains(&pack.name)));
        Ok(())
    }

    /// Gives a file its contents and its packs if the depot has those, and returns false.
    ///
    /// Any other file has to be read. It gets the packs that an earlier try has sent, and random names for its contents
    /// and its other packs. So the depot can tell whether it fits, and keeps what it has of it.
    pub(super) fn plan(&self, entry: &mut FileEntry, is_open: bool) -> bool {
        // Writes through a mapping change no stamp.
        if let Some(known) = self.by_stamp.get(&entry.stamp).filter(|known| is_unchanged(known, entry) && !is_open) {
            entry.content.clone_from(&known.content);
            entry.packs.clone_from(&known.packs);
            return false;
        }
        let chunk_bytes = CHUNK_BYTES as u64;
        let chunks_per_pack = (entry.size / chunk_bytes / PACKS_PER_FILE).next_power_of_two().min(CHUNKS_MAX);
        entry.content = random_name();
        entry.packs.clear();
        for offset in (0..entry.size).step_by(chunks_per_pack as usize * CHUNK_BYTES) {
            let length = (entry.size - offset).min(chunks_per_pack * chunk_bytes);
            let chunks = length.div_ceil(chunk_bytes);
            let keys = vec![0; 32 * chunks as usize];
            let sent = self.by_place.get(&(entry.stamp, offset)).filter(|sent| sent.keys.len() == keys.len());
            let size = length + chunks * RECORD_OVERHEAD_BYTES;
            entry.packs.push(sent.cloned().unwrap_or_else(|| DepotPack { name: random_name(), size, keys }));
        }
        true
    }

    /// Sends the files with these indexes, and returns what has become of each. The outer error is the depot's.
    pub(super) fn send(
        &self,
        depot: &mut Depot,
        turn: &Turn,
        source: &dyn PackSource,
        indexes: &[usize],
        keep: Option<&KeepPack<'_>>,
    ) -> Result<Vec<io::Result<PackedFile>>, DepotError> {
        let (to_sender, read_packs) = mpsc::sync_channel(0);
        let (to_keeper, sent_packs) = mpsc::sync_channel::<Vec<u8>>(0);
        thread::scope(|scope| {
            let reader =
                thread::Builder::new().spawn_scoped(scope, move || self.read_all(source, indexes, &to_sender))?;
            thread::Builder::new().spawn_scoped(scope, move || {
                for bytes in sent_packs {
                    keep.inspect(|keep| keep(&bytes));
                }
            })?;
            let sender = PackSender { packer: self, source, depot, packs: HashMap::new(), to_keeper };
            let mut packs = sender.send_all(turn, read_packs)?;
            let contents = reader.join().map_err(|_| io::Error::other("the thread that reads the save has failed"))?;
            let packed = indexes.iter().zip(contents).map(|(index, content)| {
                let mut of_file = packs.remove(index).unwrap_or_default();
                of_file.sort_by_key(|(offset, _)| *offset);
                Ok(PackedFile { content: content?, packs: of_file.into_iter().map(|(_, pack)| pack).collect() })
            });
            Ok(packed.collect())
        })
    }

    /// Returns the hash of each file.
    fn read_all(
        &self,
        source: &dyn PackSource,
        indexes: &[usize],
        to_sender: &SyncSender<ReadPack>,
    ) -> Vec<io::Result<Vec<u8>>> {
        let by_keys: HashMap<&[u8], &DepotPack> = self.by_place.values().map(|pack| (&*pack.keys, pack)).collect();
        let mut plain = Vec::new();
        let mut read_file = |index, bytes: &mut dyn Read| {
            let mut hasher = blake3::Hasher::new();
            for part in pack::parts(source.entry(index)) {
                plain.resize(part.length as usize, 0);
                bytes.read_exact(&mut plain)?;
                hasher.update(&plain);
                let keys = pack::keys_of(&self.salt, &plain);
                let (pack, bytes) = if let Some(&known) = by_keys.get(&*keys) {
                    (known.clone(), Vec::new())
                } else {
                    let bytes = pack::encrypt(&keys, &plain)?;
                    (DepotPack { name: Vec::new(), size: bytes.len() as u64, keys }, bytes)
                };
                let read = ReadPack { index, offset: part.offset, pack, bytes, planned: part.pack.clone() };
                to_sender.send(read).map_err(|_| io::ErrorKind::BrokenPipe)?;
            }
            Ok(hasher.finalize().as_bytes().to_vec())
        };
        indexes.iter().map(|&index| source.read(index, &mut |bytes| read_file(index, bytes))).collect()
    }
}

/// The sending half of [`Packer::send`].
struct PackSender<'a> {
    packer: &'a Packer,
    source: &'a dyn PackSource,
    depot: &'a mut Depot,
    /// The packs that the depot has, with their offsets, by the index of their file.
    packs: HashMap<usize, Vec<(u64, DepotPack)>>,
    to_keeper: SyncSender<Vec<u8>>,
}

impl PackSender<'_> {
    /// The depot confirms one batch while the next is sent, so the link does not wait for its disk.
    fn send_all(
        mut self,
        turn: &Turn,
        read_packs: Receiver<ReadPack>,
    ) -> Result<HashMap<usize, Vec<(u64, DepotPack)>>, DepotError> {
        let mut batch: Vec<ReadPack> = Vec::new();
        let mut awaited = Vec::new();
        for mut read in read_packs {
            if !read.pack.name.is_empty() {
                turn.take(if read.pack == read.planned { 0 } else { read.planned.size });
                self.packs.entry(read.index).or_default().push((read.offset, read.pack));
                continue;
            }
            let size = read.pack.size;
            self.depot.write_file(Ask::PutPack(DepotSize { size }), size, turn.reader(read.bytes.as_slice()))?;
            turn.take(read.planned.size.saturating_sub(size));
            self.to_keeper.send(std::mem::take(&mut read.bytes)).ignore_closed();
            batch.push(read);
            if batch.iter().map(|read| read.pack.size.max(BLOCK_BYTES)).sum::<u64>() >= CONFIRMED_BYTES_MIN {
                self.confirm(awaited, &batch)?;
                awaited = std::mem::take(&mut batch);
            }
        }
        self.confirm(awaited, &batch)?;
        self.confirm(batch, &[])?;
        Ok(self.packs)
    }

    /// Asks the depot to confirm the packs of `next`, and takes its answer about those of `awaited`.
    fn confirm(&mut self, awaited: Vec<ReadPack>, next: &[ReadPack]) -> Result<(), DepotError> {
        if !next.is_empty() {
            self.depot.begin_settling()?;
        }
        if awaited.is_empty() {
            return Ok(());
        }
        let names = match self.depot.end_settling().map_err(DepotError::from) {
            Ok(names) if names.len() == awaited.len() => names,
            Ok(_) => return Err(unfitting_answer()),
            Err(refusal @ DepotError::NoRoom(_)) if !next.is_empty() => {
                // The snapshot goes on without the save, on this connection.
                self.depot.end_settling().log_err();
                return Err(refusal);
            }
            Err(error) => return Err(error),
        };
        let mut note = PackNote::default();
        for (read, name) in awaited.into_iter().zip(names) {
            let pack = DepotPack { name: name.0.to_vec(), ..read.pack };
            let stamp = self.source.entry(read.index).stamp;
            note.packs.push(SentPack { stamp, offset: read.offset, pack: Some(pack.clone()) });
            self.packs.entry(read.index).or_default().push((read.offset, pack));
        }
        let opened = File::options().append(true).create(true).mode(0o600).open(&self.packer.note_file);
        opened.and_then(|mut file| file.write_all(&note.encode_to_vec())).log_err();
        Ok(())
    }
}
