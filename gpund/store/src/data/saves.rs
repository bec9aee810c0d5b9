//! Brings the packs of a training's save into the cache before its job starts here.
//!
//! The node that expects the job fetches each pack as soon as the depot has it. The node that the job leaves keeps the
//! packs that it sends. Nothing holds them, so the launch fetches those that have given way meanwhile.

use std::cell::Cell;
use std::collections::HashSet;
use std::io;

use gpun_core::Digest;
use gpun_depot::client::{Each, Source, names, patiently_since_progress};
use gpun_depot::error::DepotError;
use gpun_disk::Need;
use gpun_proto::pb::{DepotSavePacks, depot_ask::Ask};
use gpund_launch::error::PrepareError;
use gpund_launch::spec::UNREACHABLE_TIMEOUT;

use super::trees::blame;
use super::{Cache, Content, OpenDepot};
use crate::image::fetch::AheadOrder;

/// Fetches the save from which a job that is not placed yet will start, and returns when the depot has all of it.
pub fn fetch_save_ahead(order: &AheadOrder, open_depot: &OpenDepot<'_>) -> Result<(), PrepareError> {
    let cache = Cache::of_order(order);
    let rounds = Cell::new(0);
    let fetched =
        patiently_since_progress(UNREACHABLE_TIMEOUT, || rounds.get(), || cache.follow_save(open_depot, &rounds));
    fetched.map_err(|error| blame(&format!("the save {}", order.name), error))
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

    /// `rounds` counts the answers of the depot whose packs have all arrived.
    fn follow_save(&self, open_depot: &OpenDepot<'_>, rounds: &Cell<u64>) -> io::Result<()> {
        let mut depot = open_depot()?;
        let mut seen = HashSet::new();
        let mut known_count = 0;
        loop {
            let save: DepotSavePacks = match depot.call(Ask::SavePacks(known_count)) {
                Err(DepotError::UnknownRequest) => return Ok(()),
                answer => answer?,
            };
            let packs = save.packs.unwrap_or_default();
            known_count = packs.sizes.len() as u64;
            let listed = names(&packs.names).zip(packs.sizes).map(|(name, size)| Content { name, size });
            let is_first = seen.is_empty();
            let new: Vec<Content> = listed.filter(|pack| seen.insert(pack.name)).collect();
            if !new.is_empty() {
                if is_first && !self.takes_save(save.total_bytes, &new)? {
                    return Ok(());
                }
                self.fetch_from(&new, &mut depot)?;
            }
            if save.is_complete {
                return Ok(());
            }
            rounds.set(rounds.get() + 1);
        }
    }

    /// Returns true if the launch will take a save of this size from the cache, given its `first` packs.
    fn takes_save(&self, bytes: u64, first: &[Content]) -> io::Result<bool> {
        self.create()?;
        let first_bytes = first.iter().fold(0_u64, |sum, pack| sum.saturating_add(pack.size));
        let cached_bytes = first_bytes.saturating_sub(self.lacking_bytes(first));
        let room = gpun_disk::account_of(&self.store)?.room(Need::Start);
        Ok(fits_cache(bytes, bytes.saturating_sub(cached_bytes), self.cap, room))
    }
}

/// Returns true if files of this size are within the cache's cap, and the disk has room for those that the cache lacks
/// and for the job's copy of all.
pub fn fits_cache(bytes: u64, lacking_bytes: u64, cap: Option<u64>, disk_room: u64) -> bool {
    cap.is_none_or(|cap| bytes <= cap) && bytes.saturating_add(lacking_bytes) <= disk_room
}
