//! Brings a job's *state* into the cache before the job starts here: the packs of a training's save, or the chunks of a
//! checkpoint. See ADR 0076.
//!
//! The job's next node fetches each as soon as the depot has it. The node that the job leaves keeps those that it sends.
//! Nothing holds them, so the launch fetches those that have given way meanwhile.

use std::cell::Cell;
use std::collections::HashSet;
use std::io;

use blake3::Hash;
use gpun_core::Digest;
use gpun_depot::client::{Each, Source, names, patiently_since_progress};
use gpun_depot::turn::{Turn, TurnRequest};
use gpun_disk::Need;
use gpun_proto::pb::{DepotSavePacks, depot_ask::Ask};
use gpund_launch::error::PrepareError;
use gpund_launch::spec::UNREACHABLE_TIMEOUT;

use super::contents::{batches, wrong_size};
use super::room::{Purpose, Room};
use super::trees::blame;
use super::{Cache, Content};
use crate::image::fetch::AheadOrder;
use crate::vault::spool::Spool;

/// Fetches the state from which a job that is not placed yet will start, and returns when the depot has all of it.
pub fn fetch_state_ahead(order: &AheadOrder, job: u32, queue: &TurnRequest) -> Result<(), PrepareError> {
    fetch_state(Cache::of_order(order), job, queue).map_err(|error| blame(&format!("the state {}", order.name), error))
}

pub(super) fn fetch_state(cache: Cache, job: u32, queue: &TurnRequest) -> io::Result<()> {
    let fetch = StateFetch { cache, job, queue, batch_count: Cell::new(0) };
    patiently_since_progress(UNREACHABLE_TIMEOUT, || fetch.batch_count.get(), || fetch.run())
}

struct StateFetch<'a> {
    cache: Cache,
    job: u32,
    queue: &'a TurnRequest,
    /// The batches that have arrived, in all tries.
    batch_count: Cell<u64>,
}

impl StateFetch<'_> {
    fn run(&self) -> io::Result<()> {
        self.cache.create()?;
        let mut depot = self.queue.connect()?;
        let mut seen = HashSet::new();
        let mut known_count = 0;
        let mut turn = None;
        loop {
            let state: DepotSavePacks = depot.call(Ask::SavePacks(known_count))?;
            let packs = state.packs.unwrap_or_default();
            known_count = packs.sizes.len() as u64;
            let listed = names(&packs.names).zip(packs.sizes).map(|(name, size)| Content { name, size });
            let new: Vec<Content> = listed.filter(|pack| seen.insert(pack.name)).collect();
            let chunks = state.is_checkpoint.then(|| self.cache.chunks_of(self.job));
            if let Some(chunks) = &chunks {
                chunks.keep_only(&new.iter().map(|chunk| Hash::from_bytes(chunk.name.0)).collect());
            }
            let (cached, lacking): (Vec<Content>, Vec<Content>) =
                new.iter().partition(|pack| self.has(**pack, chunks.as_ref()));
            if turn.is_none() && !new.is_empty() {
                let lacking_bytes = state.total_bytes.saturating_sub(total_size(&cached));
                if !self.cache.takes(state.total_bytes, lacking_bytes)? {
                    return Ok(());
                }
                turn = Some(self.queue.enter(lacking_bytes));
            }
            if let Some(turn) = &turn {
                self.fetch(
                    &lacking,
                    chunks.as_ref(),
                    &mut turn.counting(&mut depot),
                    state.is_complete.then_some(turn),
                )?;
            }
            if state.is_complete {
                return Ok(());
            }
        }
    }

    fn has(&self, pack: Content, chunks: Option<&Spool>) -> bool {
        match chunks {
            Some(chunks) => chunks.size_of(&Hash::from_bytes(pack.name.0)) == Some(pack.size),
            None => self.cache.lacking_bytes(&[pack]) == 0,
        }
    }

    /// A download that follows its upload has no `turn` to wait for, because that upload has had its own.
    fn fetch(
        &self,
        packs: &[Content],
        chunks: Option<&Spool>,
        source: &mut dyn Source,
        turn: Option<&Turn>,
    ) -> io::Result<()> {
        for batch in batches(packs) {
            turn.inspect(|turn| turn.take(0));
            match chunks {
                Some(chunks) => self.cache.fetch_chunks(batch, source, chunks)?,
                None => drop(self.cache.fetch_from(batch, source)?),
            }
            self.batch_count.set(self.batch_count.get() + 1);
        }
        Ok(())
    }
}

fn total_size(contents: &[Content]) -> u64 {
    contents.iter().fold(0, |sum, content| sum.saturating_add(content.size))
}

/// A source of one content.
struct InMemory<'a>(&'a [u8]);

impl Source for InMemory<'_> {
    fn get(&mut self, _: &[Digest], each: &mut Each<'_>) -> io::Result<()> {
        each(0, self.0.len() as u64, &mut &*self.0)
    }
}

impl Cache {
    /// Adds a pack that this node has made.
    pub fn keep(&self, pack: &[u8]) -> io::Result<()> {
        let content = Content { name: Digest(blake3::hash(pack).into()), size: pack.len() as u64 };
        self.fetch_from(&[content], &mut InMemory(pack)).map(drop)
    }

    /// Returns the cached chunks of a job's checkpoints.
    pub fn chunks_of(&self, job: u32) -> Spool {
        Spool::at(self.user().chunks(job))
    }

    /// Makes room for chunks of this size that a job is about to store. Returns `None` if the cache cannot keep them.
    pub fn admit_chunks(&self, job: u32, bytes: u64) -> io::Result<Option<Spool>> {
        self.create()?;
        if !self.takes(bytes, 0)? {
            return Ok(None);
        }
        let mut room = Room::new(self, Purpose::Copying, 0, bytes)?;
        room.take_below_cap(bytes)?;
        let chunks = self.chunks_of(job);
        self.user().note_use()?;
        chunks.create()?;
        Ok((!room.is_over_cap).then_some(chunks))
    }

    fn fetch_chunks(&self, wanted: &[Content], source: &mut dyn Source, chunks: &Spool) -> io::Result<()> {
        self.user().note_use()?;
        let mut room = Room::new(self, Purpose::Copying, 0, total_size(wanted))?;
        let names: Vec<Digest> = wanted.iter().map(|chunk| chunk.name).collect();
        source.get(&names, &mut |index, size, bytes| {
            let chunk = wanted[index];
            if size != chunk.size {
                return Err(wrong_size(chunk.name));
            }
            room.take(size)?;
            if room.is_over_cap {
                return Err(io::ErrorKind::StorageFull.into());
            }
            chunks.receive(&Hash::from_bytes(chunk.name.0), size, bytes)
        })
    }

    /// Returns true if the launch will take a state of this size from the cache.
    fn takes(&self, bytes: u64, lacking_bytes: u64) -> io::Result<bool> {
        let room = gpun_disk::account_of(&self.store)?.room(Need::Start);
        Ok(fits_cache(bytes, lacking_bytes, self.cap, room))
    }
}

/// Returns true if files of this size are within the cache's cap, and the disk has room for those that the cache lacks
/// and for the job's copy of all.
pub fn fits_cache(bytes: u64, lacking_bytes: u64, cap: Option<u64>, disk_room: u64) -> bool {
    cap.is_none_or(|cap| bytes <= cap) && bytes.saturating_add(lacking_bytes) <= disk_room
}
