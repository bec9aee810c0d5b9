//! Fetches the chunks that another node announces into a [`Spool`].
//!
//! A chunk whose places are known is decrypted into the drafts of its files. Any other is kept as it is stored.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use blake3::Hash;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use gpun_disk::Claim;
use gpun_node::moving::PieceUse;
use gpun_proto::background::TrafficClass;
use tokio::sync::mpsc::UnboundedReceiver;

use super::direct::VaultPeer;
use super::draft::{ChunkPlace, drops_unwritten_pages};
use super::spool::Spool;
use super::{CHUNK_BYTES, CHUNKS, ObjectParts, Vault, VaultLocation, object_limit, run_blocking, take_room};

/// How many chunks are requested at once.
const REQUESTS_MAX: usize = 12;

/// How long the requests that are under way may finish after the fetch has been ended.
const LAST_REQUESTS_WAIT: Duration = Duration::from_millis(500);

/// The least room that a file takes on a disk.
const BLOCK_BYTES: u64 = 4096;

/// A piece of one of the source's journals.
#[derive(Debug)]
pub enum Announcement {
    Names(PieceUse, Vec<Hash>),
    Places(PieceUse, Vec<ChunkPlace>),
}

/// What has been announced, and what of it has been dealt with. All chunks are given by their public names.
#[derive(Default)]
struct Backlog {
    /// The newest are last and are taken first, because the job may have overwritten what its last checkpoint holds.
    names: Vec<Hash>,
    places: HashMap<Hash, Vec<ChunkPlace>>,
    requested: HashSet<Hash>,
    /// These are not fetched for further places, because the launch copies them from their first.
    drafted: HashSet<Hash>,
}

impl Backlog {
    fn add(&mut self, announcement: Announcement) {
        match announcement {
            Announcement::Names(PieceUse::Replace, names) => self.names = names,
            Announcement::Names(PieceUse::Append, names) => self.names.extend(names),
            Announcement::Places(usage, places) => {
                if usage == PieceUse::Replace {
                    self.places.clear();
                    self.drafted.clear();
                }
                for place in places {
                    self.places.entry(place.secret.public_name()).or_default().push(place);
                }
            }
        }
    }

    /// Removes the next chunk for which there is work, and returns it with the places that are known.
    fn take(&mut self) -> Option<(Hash, Vec<ChunkPlace>)> {
        loop {
            let name = self.names.pop()?;
            let places = self.places.remove(&name).filter(|_| self.drafted.insert(name));
            if self.requested.insert(name) || places.is_some() {
                return Some((name, places.unwrap_or_default()));
            }
        }
    }
}

/// The fetch for one expected job.
#[derive(Debug)]
pub struct AheadFetch {
    pub place: VaultLocation,
    /// Whether the vault is a folder on a disk of this machine. What is there already needs no copy.
    pub is_vault_local: bool,
    /// The address of the source, which has what a folder lacks.
    pub source: Option<SocketAddr>,
    pub spool: Spool,
    pub room: SpoolRoom,
    pub claim: Option<Arc<Claim>>,
    /// Set while no announced chunk remains to be fetched.
    pub is_idle: Arc<AtomicBool>,
}

/// The disk space of one spool, which is given back when this value is dropped.
#[derive(Debug)]
pub struct SpoolRoom {
    bytes: AtomicU64,
    bytes_max: u64,
    all_bytes: Arc<AtomicU64>,
    all_bytes_max: u64,
}

impl SpoolRoom {
    /// `all_bytes` counts the bytes in all spools of the node.
    pub fn new(bytes_max: u64, all_bytes: Arc<AtomicU64>, all_bytes_max: u64) -> Self {
        Self { bytes: AtomicU64::new(0), bytes_max, all_bytes, all_bytes_max }
    }

    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    fn claim(&self, bytes: u64) -> io::Result<()> {
        let all_bytes = self.all_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if all_bytes > self.all_bytes_max || self.bytes() + bytes > self.bytes_max {
            self.all_bytes.fetch_sub(bytes, Ordering::Relaxed);
            return Err(no_room());
        }
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(())
    }
}

fn no_room() -> io::Error {
    io::Error::new(io::ErrorKind::QuotaExceeded, "the room for chunks fetched ahead is used up")
}

impl Drop for SpoolRoom {
    fn drop(&mut self) {
        self.all_bytes.fetch_sub(self.bytes(), Ordering::Relaxed);
    }
}

impl AheadFetch {
    /// Fetches what is announced, until the channel is closed or a chunk cannot be fetched or kept. It blocks.
    pub fn run(&self, announcements: UnboundedReceiver<Announcement>) -> io::Result<()> {
        let mut vault = Vault::open_as(&self.place, TrafficClass::Background)?;
        vault.backend.get_in_bulk();
        self.spool.create()?;
        vault.runtime.block_on(self.fetch_all(&vault, announcements))
    }

    async fn fetch_all(&self, vault: &Vault, mut announcements: UnboundedReceiver<Announcement>) -> io::Result<()> {
        let peer = self.source.map(|source| VaultPeer::new(source, self.place.relay.as_deref()));
        let starts_writeback = !drops_unwritten_pages(self.spool.path()).unwrap_or(false);
        let mut backlog = Backlog::default();
        let mut running = FuturesUnordered::new();
        loop {
            while running.len() < REQUESTS_MAX
                && let Some((name, places)) = backlog.take()
            {
                running.push(self.fetch_chunk(vault, peer.as_ref(), name, places, starts_writeback));
            }
            self.is_idle.store(running.is_empty() && announcements.is_empty(), Ordering::Relaxed);
            tokio::select! {
                received = announcements.recv() => {
                    let Some(announcement) = received else { break };
                    backlog.add(announcement);
                }
                Some(fetched) = running.next() => fetched?,
            }
        }
        #[expect(
            clippy::let_underscore_must_use,
            reason = "these chunks keep the link busy while the job's launch starts, which fetches any that fail"
        )]
        let _ = tokio::time::timeout(LAST_REQUESTS_WAIT, running.count()).await;
        Ok(())
    }

    async fn fetch_chunk(
        &self,
        vault: &Vault,
        peer: Option<&VaultPeer>,
        name: Hash,
        places: Vec<ChunkPlace>,
        starts_writeback: bool,
    ) -> io::Result<()> {
        let spool = self.spool.clone();
        if (places.is_empty() && spool.has(&name))
            || (self.is_vault_local && vault.backend.written_at(CHUNKS, &name).await?.is_some())
        {
            return Ok(());
        }
        let spooled = spool.take(&name);
        let freed_bytes = spooled.as_ref().map_or(0, |object| object.len() as u64);
        let read = if let Some(object) = spooled { Ok(object) } else { read_object(vault, peer, &name).await };
        let mut object = match read {
            // A list also refers to names that are no chunks, and old chunks may have been removed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            read => read?,
        };
        let Some(&ChunkPlace { secret, .. }) = places.first() else {
            self.claim_room((object.len() as u64).max(BLOCK_BYTES)).await?;
            return run_blocking(move || spool.put(&name, &object)).await;
        };
        if places.iter().any(|place| place.offset > self.room.bytes_max) {
            return Err(no_room());
        }
        let decrypt = move || secret.decrypt(ObjectParts::split(&mut object)?.encrypted, CHUNK_BYTES as u64);
        let contents = run_blocking(decrypt).await?;
        // A place may begin and end within a block.
        let bytes = (contents.len() as u64 + 2 * BLOCK_BYTES) * places.len() as u64;
        self.claim_room(bytes.saturating_sub(freed_bytes)).await?;
        let write = move |place: ChunkPlace| spool.draft(place.image).write(place.offset, &contents, starts_writeback);
        run_blocking(move || places.into_iter().try_for_each(write)).await
    }

    async fn claim_room(&self, bytes: u64) -> io::Result<()> {
        self.room.claim(bytes)?;
        take_room(self.claim.as_ref(), bytes).await
    }
}

async fn read_object(vault: &Vault, peer: Option<&VaultPeer>, name: &Hash) -> io::Result<Vec<u8>> {
    match (vault.backend.get(CHUNKS, name, object_limit(CHUNKS)).await, peer) {
        (Err(_), Some(peer)) if vault.backend.is_folder() => {
            let object = peer.get(CHUNKS, name).await?;
            vault.backend.throttle(object.len()).await?;
            Ok(object)
        }
        (read, _) => read,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::fs;
    use std::path::Path;

    use tokio::sync::mpsc::unbounded_channel;

    use super::*;

    const OBJECT_BYTES: u64 = 2 * BLOCK_BYTES;

    fn name(byte: u8) -> Hash {
        Hash::from_bytes([byte; 32])
    }

    /// Returns a fetch from a vault that has the chunks 1, 2 and 3.
    fn fetch_in(dir: &Path, is_vault_local: bool, room: SpoolRoom) -> AheadFetch {
        let fetch = fetch_from(dir, is_vault_local, room);
        let vault = Vault::open(&fetch.place).unwrap();
        for byte in 1..=3 {
            vault.runtime.block_on(vault.backend.put(CHUNKS, &name(byte), vec![byte; OBJECT_BYTES as usize])).unwrap();
        }
        fetch
    }

    pub(in crate::vault) fn fetch_from(dir: &Path, is_vault_local: bool, room: SpoolRoom) -> AheadFetch {
        let place = VaultLocation::folder(dir.join("vault"));
        let spool = Spool::of(dir, 7);
        AheadFetch { place, is_vault_local, source: None, spool, room, claim: None, is_idle: Arc::default() }
    }

    /// Announces the three chunks, one of them twice, and one that does not exist. Returns when the fetch is idle.
    fn announce_and_wait(fetch: &AheadFetch) -> io::Result<()> {
        run_until_idle(fetch, vec![Announcement::Names(PieceUse::Replace, [1, 9, 2, 1, 3].map(name).into())])
    }

    pub(in crate::vault) fn run_until_idle(fetch: &AheadFetch, announcements: Vec<Announcement>) -> io::Result<()> {
        let (sender, receiver) = unbounded_channel();
        for announcement in announcements {
            sender.send(announcement).unwrap();
        }
        std::thread::scope(|scope| {
            let running = scope.spawn(|| fetch.run(receiver));
            while !fetch.is_idle.load(Ordering::Relaxed) && !running.is_finished() {
                std::thread::yield_now();
            }
            drop(sender);
            running.join().unwrap()
        })
    }

    #[test]
    fn announced_chunks_are_spooled_unless_they_are_on_this_machine() {
        for is_vault_local in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let fetch = fetch_in(dir.path(), is_vault_local, SpoolRoom::new(u64::MAX, Arc::default(), u64::MAX));
            announce_and_wait(&fetch).unwrap();
            assert_eq!(fetch.room.bytes(), if is_vault_local { 0 } else { 3 * OBJECT_BYTES });
            assert_eq!(fetch.spool.take(&name(2)), (!is_vault_local).then(|| vec![2; OBJECT_BYTES as usize]));
            assert_eq!(fetch.spool.take(&name(2)), None);
        }
    }

    #[test]
    fn a_chunk_is_taken_when_it_is_new_and_once_for_the_places_of_each_dump() {
        let place = ChunkPlace::parse_all(&[1; ChunkPlace::BYTES])[0];
        let mut backlog = Backlog::default();
        // Columns: a piece of places, their count, and with how many the chunk is taken when it is announced again.
        let rows = [
            (PieceUse::Append, 0, Some(0)),
            (PieceUse::Append, 0, None),
            (PieceUse::Append, 2, Some(2)),
            (PieceUse::Append, 1, None),
            (PieceUse::Replace, 1, Some(1)),
        ];
        for (usage, count, expected) in rows {
            backlog.add(Announcement::Places(usage, vec![place; count]));
            backlog.add(Announcement::Names(PieceUse::Append, vec![name(9)]));
            backlog.add(Announcement::Names(PieceUse::Replace, vec![place.secret.public_name()]));
            assert_eq!(backlog.take().map(|(_, places)| places.len()), expected, "{usage:?} {count}");
        }
    }

    #[test]
    fn a_spool_keeps_to_its_own_limit_and_to_that_of_the_node() {
        for (bytes_max, all_bytes_max) in [(2 * OBJECT_BYTES, u64::MAX), (u64::MAX, 2 * OBJECT_BYTES + 5)] {
            let dir = tempfile::tempdir().unwrap();
            let all_bytes = Arc::new(AtomicU64::new(5));
            let fetch = fetch_in(dir.path(), false, SpoolRoom::new(bytes_max, all_bytes.clone(), all_bytes_max));
            assert_eq!(announce_and_wait(&fetch).unwrap_err().kind(), io::ErrorKind::QuotaExceeded);
            assert!(fs::read_dir(fetch.spool.path()).unwrap().count() <= 2);
            drop(fetch);
            assert_eq!(all_bytes.load(Ordering::Relaxed), 5);
        }
    }
}
