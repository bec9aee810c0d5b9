//! Brings contents into the cache.
//!
//! A content is written to `incoming`, verified, flushed to the disk, and only then renamed. So neither a crash nor a
//! power cut leaves a wrong file under a content's name. What an interrupted fetch has left is read again, and used if
//! its digest is right.
//!
//! Small contents come in batches, with one request and one flush for each batch. A user's fetches take turns for
//! these, and each skips what another has brought. A large content has a lock of its own, so that it holds up no job
//! that does not need it.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write};
use std::path::PathBuf;
use std::time::Duration;

use blake3::Hasher;
use gpun_core::Digest;
use gpun_depot::client::{self, BUFFER, Depot, Source, patiently_since_progress};
use gpun_depot::error::DepotError;
use gpun_depot::list;
use gpun_host::log::Discard as _;
use gpun_proto::pb::{DepotPosition, FileList, depot_ask::Ask};
use gpund_sys::{Linux, Sys};

use super::room::{Purpose, Room, STEP_BYTES, in_blocks};
use super::user_folder::{CachePin, UserFolder};
use super::{Cache, OpenDepot};
use crate::image::{collect, sync_file_system};

/// A content of this size is fetched alone, and continued in its middle after a break.
pub(super) const LARGE_BYTES: u64 = 32 << 20;

/// A batch ends when it has this many bytes, or [`BATCH_FILES`] contents.
const BATCH_BYTES: u64 = 256 << 20;
const BATCH_FILES: usize = 25_000;

/// Up to this many files are flushed one by one. A flush of the whole file system also waits for what other jobs have
/// written, which a job with one changed script should not.
const FLUSHED_SINGLY_MAX: usize = 16;

/// The bytes of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Content {
    /// The BLAKE3 of the bytes.
    pub name: Digest,
    pub size: u64,
}

impl Content {
    /// Returns the contents of a checked list's plain files.
    pub(crate) fn of_list(list: &FileList) -> Vec<Self> {
        let files = list::files(list);
        files.filter_map(|entry| Some(Self { name: client::name(&entry.content).ok()?, size: entry.size })).collect()
    }
}

/// Contents that are in the cache, and stay there until this is dropped.
#[derive(Debug)]
pub struct HeldContents {
    user: UserFolder,
    // Fields are dropped in this order, and the excess can be removed only once it is no longer held.
    _hold: CachePin,
    _excess: Option<Excess>,
}

impl HeldContents {
    /// Returns the file of a content. Other jobs share it, so it may only be read or copied.
    pub fn path(&self, name: Digest) -> PathBuf {
        self.user.file(name)
    }
}

/// Stands for contents that have taken the store beyond its cap. Dropping it removes the user's loose contents.
#[derive(Debug)]
struct Excess(Cache);

impl Drop for Excess {
    fn drop(&mut self) {
        // After a failure, the next fetch makes room.
        self.0.user().remove_loose(|_| true).log_err();
        collect::shrink(&self.0.store, self.0.cap.unwrap_or(u64::MAX)).log_err();
    }
}

/// The place from which missing contents are read.
enum Origin<'a> {
    /// The connection is opened when the first content is needed.
    Depot {
        open: &'a OpenDepot<'a>,
        connection: Option<Box<Depot>>,
    },
    Other(&'a mut dyn Source),
}

impl Origin<'_> {
    fn get(&mut self, names: &[Digest], each: &mut client::Each<'_>) -> io::Result<()> {
        match self {
            Self::Depot { open, connection } => {
                // A connection is of no use after an error.
                let mut depot = match connection.take() {
                    Some(depot) => depot,
                    None => Box::new(open()?),
                };
                depot.get(names, each)?;
                *connection = Some(depot);
                Ok(())
            }
            Self::Other(source) => source.get(names, each),
        }
    }

    /// Returns a content without its first bytes, or `None` if the origin sends only whole ones.
    fn rest(&self, name: Digest, offset: u64) -> io::Result<Option<Box<dyn Read>>> {
        let Self::Depot { open, .. } = self else { return Ok(None) };
        let mut depot = open()?;
        if depot.uses_store() {
            return depot.into_file(name, offset).map(Some);
        }
        let answer = depot.ask(Ask::GetFrom(DepotPosition { name: name.0.to_vec(), offset }))?;
        Ok(Some(depot.into_body(&answer)))
    }
}

impl Cache {
    /// Returns a checked list of files, from the cache if it is there.
    pub fn fetch_list(&self, name: Digest, open_depot: &OpenDepot<'_>) -> io::Result<FileList> {
        self.create()?;
        let user = self.user();
        let _hold = user.pin(std::iter::once(name))?;
        if !user.file(name).exists() {
            let _turn = user.take_turn()?;
            if !user.file(name).exists() {
                Download::new(self, Room::new(self, Purpose::Copying, 0, 0)?).receive_list(name, open_depot)?;
            }
        }
        list::decode(&fs::read(user.file(name))?)
    }

    /// Fetches those of the contents that the cache lacks from the depot. An absent depot is not waited for.
    pub fn fetch(&self, contents: &[Content], open_depot: &OpenDepot<'_>) -> io::Result<HeldContents> {
        self.fetch_patiently(contents, open_depot, Duration::ZERO)
    }

    /// Works like [`Cache::fetch`], while the depot is away for at most `patience` at a time.
    pub fn fetch_patiently(
        &self,
        contents: &[Content],
        open_depot: &OpenDepot<'_>,
        patience: Duration,
    ) -> io::Result<HeldContents> {
        self.fetch_for_copying(contents, &mut Origin::Depot { open: open_depot, connection: None }, patience)
    }

    /// Fetches those of the contents that the cache lacks from `source`.
    pub fn fetch_from(&self, contents: &[Content], source: &mut dyn Source) -> io::Result<HeldContents> {
        self.fetch_for_copying(contents, &mut Origin::Other(source), Duration::ZERO)
    }

    fn fetch_for_copying(
        &self,
        contents: &[Content],
        origin: &mut Origin<'_>,
        patience: Duration,
    ) -> io::Result<HeldContents> {
        let (pin, mut download) = self.begin_download(contents, Purpose::Copying)?;
        let result = download.run_patiently(origin, patience);
        let excess = download.room.is_over_cap.then(|| Excess(self.clone()));
        let held = HeldContents { user: self.user(), _hold: pin, _excess: excess };
        result.map(|()| held)
    }

    /// Fetches the contents of a data folder, and returns the room in which its tree is then made. The depot may be
    /// away for `patience` at a time.
    pub(super) fn fetch_for_tree(
        &self,
        contents: &[Content],
        open_depot: &OpenDepot<'_>,
        patience: Duration,
    ) -> io::Result<(CachePin, Room<'_>)> {
        let (pin, mut download) = self.begin_download(contents, Purpose::DataFolder)?;
        let mut origin = Origin::Depot { open: open_depot, connection: None };
        download.run_patiently(&mut origin, patience)?;
        Ok((pin, download.room))
    }

    /// Works like [`Cache::fetch_for_tree`] with another source, for a part of a folder's contents.
    pub(super) fn fetch_for_tree_from(&self, contents: &[Content], source: &mut dyn Source) -> io::Result<CachePin> {
        let (pin, mut download) = self.begin_download(contents, Purpose::DataFolder)?;
        download.run(&mut Origin::Other(source)).map(|()| pin)
    }

    /// Returns the size of those of the contents that the cache lacks.
    pub fn lacking_bytes(&self, contents: &[Content]) -> u64 {
        remaining_bytes(&self.user(), contents)
    }

    /// Pins the contents, and finds those that are missing.
    fn begin_download(&self, contents: &[Content], purpose: Purpose) -> io::Result<(CachePin, Download<'_>)> {
        self.create()?;
        let user = self.user();
        let pin = user.pin(contents.iter().map(|content| content.name))?;
        let mut seen = HashSet::new();
        let mut missing = Vec::new();
        let mut present_bytes: u64 = 0;
        let mut expected_bytes: u64 = 0;
        for content in contents.iter().filter(|content| seen.insert(content.name)) {
            match fs::metadata(user.file(content.name)) {
                Ok(meta) if meta.len() != content.size => return Err(wrong_size(content.name)),
                Ok(meta) => present_bytes += meta.len(),
                Err(_) => {
                    let begun_bytes = begun_bytes(&user, *content);
                    present_bytes += begun_bytes;
                    expected_bytes = expected_bytes.saturating_add(in_blocks(content.size - begun_bytes));
                    missing.push(*content);
                }
            }
        }
        let room = Room::new(self, purpose, present_bytes, expected_bytes)?;
        Ok((pin, Download { missing, ..Download::new(self, room) }))
    }
}

/// Returns how much of a content an earlier fetch has written.
fn begun_bytes(user: &UserFolder, content: Content) -> u64 {
    fs::metadata(user.incoming(content.name)).map_or(0, |meta| meta.len().min(content.size))
}

fn remaining_bytes(user: &UserFolder, contents: &[Content]) -> u64 {
    let lacking = contents.iter().filter(|content| !user.file(content.name).exists());
    lacking.map(|content| content.size - begun_bytes(user, *content)).fold(0, u64::saturating_add)
}

pub(super) fn wrong_size(name: Digest) -> io::Error {
    DepotError::Invalid(format!("the file {name} does not have the size that its list states")).into()
}

fn damaged(name: Digest) -> io::Error {
    DepotError::Invalid(format!("the file {name} arrived with other bytes than its name promises")).into()
}

/// The fetch of some contents, which are held.
struct Download<'a> {
    user: UserFolder,
    room: Room<'a>,
    /// The contents that were missing at the start, without repeats.
    missing: Vec<Content>,
}

impl<'a> Download<'a> {
    fn new(cache: &Cache, room: Room<'a>) -> Self {
        Self { user: cache.user(), room, missing: Vec::new() }
    }

    fn has(&self, content: Content) -> bool {
        self.user.file(content.name).exists()
    }

    fn run_patiently(&mut self, origin: &mut Origin<'_>, patience: Duration) -> io::Result<()> {
        let (user, missing) = (self.user.clone(), self.missing.clone());
        patiently_since_progress(patience, || remaining_bytes(&user, &missing), || self.run(origin))
    }

    /// Fetches all that is still missing. It may be called again after an error.
    fn run(&mut self, origin: &mut Origin<'_>) -> io::Result<()> {
        let (large, small): (Vec<Content>, Vec<Content>) =
            self.missing.iter().partition(|content| content.size >= LARGE_BYTES);
        batches(&small).try_for_each(|batch| self.fetch_batch(batch, origin))?;
        large.into_iter().try_for_each(|content| self.fetch_large(content, origin))
    }

    fn fetch_batch(&mut self, batch: &[Content], origin: &mut Origin<'_>) -> io::Result<()> {
        let _turn = self.user.take_turn()?;
        let (brought, lacking): (Vec<Content>, Vec<Content>) = batch.iter().partition(|content| self.has(**content));
        for content in brought {
            self.room.forgo(content.size);
        }
        let wanted: Vec<Content> = lacking.iter().copied().filter(|content| !self.has_arrived(*content)).collect();
        self.receive(&wanted, origin)?;
        self.publish(&lacking)
    }

    /// Returns true if an earlier fetch has left the whole content in `incoming`.
    fn has_arrived(&self, content: Content) -> bool {
        let Ok(file) = File::open(self.user.incoming(content.name)) else { return false };
        let mut hasher = Hasher::new();
        hasher.update_reader(file).is_ok() && is_whole(&hasher, content)
    }

    fn fetch_large(&mut self, content: Content, origin: &mut Origin<'_>) -> io::Result<()> {
        let path = self.user.incoming(content.name);
        let _lock = Linux.lock_file(&path)?;
        if self.has(content) {
            self.room.forgo(content.size);
            return fs::remove_file(&path);
        }
        if !self.complete_begun(content, origin)? {
            self.receive(&[content], origin)?;
        }
        self.publish(&[content])
    }

    /// Appends the rest to what an earlier fetch has left of a content. Returns false if that does not make it whole,
    /// as after a power cut.
    fn complete_begun(&mut self, content: Content, origin: &Origin<'_>) -> io::Result<bool> {
        let file = File::options().read(true).append(true).open(self.user.incoming(content.name))?;
        let mut hasher = Hasher::new();
        let offset = hasher.update_reader(&file)?.count();
        if offset > 0
            && offset < content.size
            && let Some(mut rest) = origin.rest(content.name, offset)?
        {
            self.complete(content, &file, &mut hasher, &mut *rest)?;
        }
        Ok(is_whole(&hasher, content))
    }

    /// Writes whole contents to `incoming`.
    fn receive(&mut self, wanted: &[Content], origin: &mut Origin<'_>) -> io::Result<()> {
        if wanted.is_empty() {
            return Ok(());
        }
        let names: Vec<Digest> = wanted.iter().map(|content| content.name).collect();
        origin.get(&names, &mut |index, size, bytes| {
            let content = wanted[index];
            if size != content.size {
                return Err(wrong_size(content.name));
            }
            self.write(content, bytes)
        })
    }

    /// Fetches a list of files, whose size only the depot knows.
    fn receive_list(&mut self, name: Digest, open_depot: &OpenDepot<'_>) -> io::Result<()> {
        open_depot()?.get(&[name], &mut |_, size, bytes| {
            if size > list::BYTES_MAX {
                return Err(DepotError::Invalid("a list of files is larger than allowed".to_owned()).into());
            }
            let content = Content { name, size };
            self.write(content, bytes)?;
            self.publish(&[content])
        })
    }

    fn write(&mut self, content: Content, bytes: &mut dyn Read) -> io::Result<()> {
        let file = File::create(self.user.incoming(content.name))?;
        let mut hasher = Hasher::new();
        self.complete(content, &file, &mut hasher, bytes)?;
        if is_whole(&hasher, content) { Ok(()) } else { Err(damaged(content.name)) }
    }

    /// Appends the part of a content that `hasher` has not seen, as far as `rest` has it.
    fn complete(&mut self, content: Content, file: &File, hasher: &mut Hasher, rest: &mut dyn Read) -> io::Result<()> {
        self.room.take_on_disk(content.size - hasher.count())?;
        while hasher.count() < content.size {
            let step = STEP_BYTES.min(content.size - hasher.count());
            let end = hasher.count() + step;
            self.room.take_below_cap(step)?;
            append(file, hasher, Read::take(&mut *rest, step))?;
            if hasher.count() < end {
                break;
            }
        }
        Ok(())
    }

    /// Flushes verified contents to the disk, and then renames them.
    fn publish(&self, contents: &[Content]) -> io::Result<()> {
        if contents.len() > FLUSHED_SINGLY_MAX {
            sync_file_system(self.user.path())?;
        } else {
            for content in contents {
                File::open(self.user.incoming(content.name))?.sync_data()?;
            }
        }
        for content in contents {
            fs::rename(self.user.incoming(content.name), self.user.file(content.name))?;
        }
        Ok(())
    }
}

pub(super) fn batches(mut contents: &[Content]) -> impl Iterator<Item = &[Content]> {
    std::iter::from_fn(move || contents.split_off(..batch_length(contents)).filter(|batch| !batch.is_empty()))
}

/// Returns how many of the first contents form the next batch.
fn batch_length(contents: &[Content]) -> usize {
    let mut bytes = 0;
    for (index, content) in contents.iter().enumerate() {
        if index == BATCH_FILES || bytes >= BATCH_BYTES {
            return index;
        }
        bytes += content.size;
    }
    contents.len()
}

fn is_whole(hasher: &Hasher, content: Content) -> bool {
    hasher.count() == content.size && *hasher.finalize().as_bytes() == content.name.0
}

/// Writes all bytes to the file and to the hasher. Those before an error are kept.
fn append(file: &File, hasher: &mut Hasher, mut bytes: io::Take<impl Read>) -> io::Result<()> {
    let capacity = usize::try_from(bytes.limit()).map_or(BUFFER, |limit| limit.min(BUFFER));
    let mut writer = BufWriter::with_capacity(capacity, HashedFile { file, hasher });
    io::copy(&mut bytes, &mut writer)?;
    writer.flush()
}

/// Hashes all bytes that are written through it.
struct HashedFile<'a> {
    file: &'a File,
    hasher: &'a mut Hasher,
}

impl Write for HashedFile<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.file.write(bytes)?;
        self.hasher.update(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
