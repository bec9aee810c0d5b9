//! Fetches the chunks of the jobs that this node expects, as the desired document orders. [`gpun_core::arrival`]
//! describes the method.
//!
//! Each fetch has a thread, which also removes its spool: when the job runs here, or will not come.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use std::{fs, io};

use blake3::Hash;
use gpun_core::JobId;
use gpun_core::arrival::{ARRIVALS_MAX, Arrival, EXPECTED_MAX_S};
use gpun_core::prefetch::ATTEMPT_AHEAD;
use gpun_disk::Need;
use gpun_host::log::Discard as _;
use gpun_host::mountinfo;
use gpun_node::agent::Key;
use gpun_node::moving::{JournalPosition, JournalReader};
use gpun_proto::pb::from_node::Message;
use gpun_proto::pb::{self, FromNode};
use gpund_store::room::NodeStores;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::Daemon;
use crate::checkpoint::vault::ahead::{AheadFetch, Announcement, SpoolRoom};
use crate::checkpoint::vault::draft::ChunkPlace;
use crate::checkpoint::vault::spool::Spool;
use crate::container::hostroot;
use crate::launch::spec::VaultLocation;
use crate::sys::tree;

/// The time between two requests for names while the job is paused, and otherwise.
const SAVING_INTERVAL: Duration = Duration::from_millis(50);
const RUNNING_INTERVAL: Duration = Duration::from_millis(500);

/// All spools together take at most the disk's room divided by this. A restore needs room for the images too.
const FREE_SPACE_DIVISOR: u64 = 3;

/// The jobs that this node expects, or whose launches may still use their spools.
#[derive(Default)]
pub(super) struct Arrivals {
    jobs: BTreeMap<JobId, ExpectedJob>,
    /// The bytes in all spools.
    spooled_bytes: Arc<AtomicU64>,
}

struct ExpectedJob {
    order: Arrival,
    since: Instant,
    reader: JournalReader,
    places_reader: JournalReader,
    /// When to ask for names next. `None` once the order is over.
    ask_at: Option<Instant>,
    /// Started by the first names.
    thread: Option<FetchThread>,
}

/// The daemon's end of a fetch. Dropping it ends the fetch and removes the spool.
struct FetchThread {
    /// `None` ends the fetch, and keeps the spool.
    announcements: Option<UnboundedSender<Announcement>>,
    fetch: Arc<AheadFetch>,
    _keeps_spool: mpsc::Sender<()>,
}

impl ExpectedJob {
    fn new(order: Arrival) -> Self {
        let since = Instant::now();
        let reader = JournalReader::new(order.bytes_max);
        Self { order, since, reader, places_reader: reader, ask_at: Some(since), thread: None }
    }

    fn stop_fetching(&mut self) {
        self.ask_at = None;
        if let Some(thread) = &mut self.thread {
            thread.announcements = None;
        }
    }

    fn request(&self) -> pb::AskChunkNames {
        let JournalPosition { round, index } = self.reader.next_position();
        let is_idle = self.thread.as_ref().is_none_or(|thread| thread.fetch.is_idle.load(Ordering::Relaxed));
        let fetched_bytes = self.thread.as_ref().map_or(0, |thread| thread.fetch.room.bytes());
        let job_id = self.order.expected.job.0;
        // A job that is saved on its node's own disk is launched at once, and unpacks its chunks as they arrive.
        let wants_places =
            self.order.is_sealed || self.thread.as_ref().is_some_and(|thread| !thread.fetch.is_vault_local);
        let JournalPosition { round: places_round, index: places_index } = self.places_reader.next_position();
        pb::AskChunkNames {
            job_id,
            round,
            index,
            is_idle,
            fetched_bytes,
            wants_places,
            places_round,
            places_index,
            ..pb::AskChunkNames::default()
        }
    }
}

impl Daemon {
    /// Begins to ask for the jobs in `orders`, and stops fetching for all others.
    pub(super) fn update_arrivals(&mut self, orders: &[Arrival]) {
        for expected in self.arrivals.jobs.values_mut().filter(|expected| !orders.contains(&expected.order)) {
            expected.stop_fetching();
        }
        // A machine that is apart has no use for a plain job.
        for order in orders.iter().filter(|order| order.is_sealed || !self.site.apart).take(ARRIVALS_MAX) {
            if self.arrivals.jobs.get(&order.expected.job).is_none_or(|expected| expected.order != *order) {
                self.arrivals.jobs.insert(order.expected.job, ExpectedJob::new(*order));
            }
        }
    }

    /// Removes the spools that are of no more use, and sends the requests that are due. Returns when the next one is.
    pub(super) fn check_arrivals(&mut self) -> Option<Duration> {
        // The controller may be slow to withdraw its orders, or away.
        if self.is_taken_back_whole() {
            self.arrivals.jobs.clear();
        }
        let node = &self.node;
        self.arrivals.jobs.retain(|id, expected| {
            let mut listed = node.desired().into_iter().flat_map(|desired| &desired.jobs);
            let is_starting = listed.any(|job| job.job == *id && !node.runs(Key { job: *id, attempt: job.attempt }));
            is_starting || (expected.ask_at.is_some() && expected.since.elapsed().as_secs() < EXPECTED_MAX_S)
        });
        let link = self.link.as_ref()?;
        let now = Instant::now();
        for expected in self.arrivals.jobs.values_mut().filter(|expected| expected.ask_at.is_some_and(|at| at <= now)) {
            link.send(FromNode { message: Some(Message::AskChunkNames(expected.request())) }).ignore_closed();
            expected.ask_at = Some(now + RUNNING_INTERVAL);
        }
        let next = self.arrivals.jobs.values().filter_map(|expected| expected.ask_at).min()?;
        Some(next.saturating_duration_since(now))
    }

    /// Takes a source's answer, which is not trusted.
    pub(super) fn on_chunk_names(&mut self, answer: &pb::ChunkNames) {
        let id = JobId(answer.job_id);
        let Some(mut expected) = self.arrivals.jobs.remove(&id) else { return };
        if expected.ask_at.is_some() {
            self.take_names(&mut expected, answer);
        }
        self.arrivals.jobs.insert(id, expected);
    }

    fn take_names(&self, expected: &mut ExpectedJob, answer: &pb::ChunkNames) {
        if answer.is_saving {
            expected.ask_at = expected.ask_at.min(Some(Instant::now() + SAVING_INTERVAL));
        }
        let (names, _) = answer.names.as_chunks::<{ blake3::OUT_LEN }>();
        let start = JournalPosition { round: answer.round, index: answer.index };
        let Some(usage) = expected.reader.accept(start, names.len()) else { return };
        if expected.thread.is_none() && !names.is_empty() {
            match self.start_fetch(&expected.order, answer.source_at.parse().ok()) {
                Ok(thread) => expected.thread = Some(thread),
                Err(error) => {
                    tracing::warn!(job = answer.job_id, %error, "cannot fetch chunks ahead; the launch fetches them");
                    return expected.stop_fetching();
                }
            }
        }
        if let Some(announcements) = expected.thread.as_ref().and_then(|thread| thread.announcements.as_ref()) {
            if let Some(piece) = &answer.places {
                let places = ChunkPlace::parse_all(&piece.records);
                let start = JournalPosition { round: piece.round, index: piece.index };
                if let Some(usage) = expected.places_reader.accept(start, places.len()) {
                    announcements.send(Announcement::Places(usage, places)).ignore_closed();
                }
            }
            let names = names.iter().copied().map(Hash::from_bytes).collect();
            // A fetch that has failed takes no more names.
            announcements.send(Announcement::Names(usage, names)).ignore_closed();
        }
    }

    fn start_fetch(&self, order: &Arrival, source: Option<SocketAddr>) -> io::Result<FetchThread> {
        let job = order.expected.job;
        let claim = NodeStores { node_dir: self.site.node_dir.clone(), job: Some(job.0) }.fetch_claim(Need::Ahead);
        let free_share = gpun_disk::account_of(&self.site.node_dir)?.room(Need::Start) / FREE_SPACE_DIVISOR;
        let all_bytes_max = self.owners_disk_cap().map_or(free_share, |cap| cap.min(free_share));
        let place = self.vault_of(order);
        let fetch = Arc::new(AheadFetch {
            is_vault_local: !order.is_sealed && is_on_local_disk(Path::new(&place.at)),
            place,
            source,
            spool: Spool::of(&self.site.node_dir, job.0),
            room: SpoolRoom::new(order.bytes_max, self.arrivals.spooled_bytes.clone(), all_bytes_max),
            claim: Some(Arc::new(claim)),
            is_idle: Arc::new(AtomicBool::new(false)),
        });
        let shared = Arc::clone(&fetch);
        let (sender, announcements) = unbounded_channel();
        let (keeps_spool, released) = mpsc::channel();
        std::thread::Builder::new().spawn(move || fetch_and_clean_up(job, &shared, announcements, &released))?;
        Ok(FetchThread { announcements: Some(sender), fetch, _keeps_spool: keeps_spool })
    }

    fn vault_of(&self, order: &Arrival) -> VaultLocation {
        if !order.is_sealed {
            return self.site.means.vault.clone();
        }
        VaultLocation {
            at: self.site.cluster_dir.join(gpun_proto::DEPOT_SOCKET).to_string_lossy().into_owned(),
            job: Some((order.expected.job.0, ATTEMPT_AHEAD.0)),
            pace: self.site.means.vault.pace.clone(),
            ..VaultLocation::default()
        }
    }
}

fn fetch_and_clean_up(
    job: JobId,
    fetch: &AheadFetch,
    announcements: UnboundedReceiver<Announcement>,
    released: &mpsc::Receiver<()>,
) {
    match fetch.run(announcements) {
        Ok(()) => tracing::info!(job = job.0, bytes = fetch.room.bytes(), "fetched chunks ahead"),
        Err(error) => tracing::warn!(job = job.0, %error, "cannot fetch more chunks ahead; the launch fetches them"),
    }
    fetch.is_idle.store(true, Ordering::Relaxed);
    // Nothing is ever sent: this waits until the sender is dropped.
    released.recv().ignore_closed();
    remove_spools(fetch.spool.path());
}

/// Removes one spool, or the folder of all.
pub(super) fn remove_spools(folder: &Path) {
    if let Err(error) = tree::remove(folder) {
        tracing::warn!(path = %folder.display(), %error, "cannot remove fetched chunks; the next start tries again");
    }
}

/// Returns true for a folder that no file server provides. It does not touch the folder, whose server may hang.
fn is_on_local_disk(folder: &Path) -> bool {
    let table = fs::read("/proc/self/mountinfo").unwrap_or_default();
    let table = String::from_utf8_lossy(&table);
    let above = mountinfo::parse(&table).filter(|mount| folder.starts_with(mount.point()));
    above.max_by_key(|mount| mount.point().as_os_str().len()).is_some_and(|mount| hostroot::is_local(mount.file_system))
}
