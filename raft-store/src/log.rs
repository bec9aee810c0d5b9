//! openraft's log storage: the log and the vote in RocksDB, with the newest entries in memory.
//!
//! [`LogStore`] adds entries to the in-memory [`LogTail`] and queues them for the [`writer`] thread, so they can be
//! read before they are on disk. An entry leaves the tail only after it is synced, and only when the cache is full.
//! [`LogReader`] joins the entries on disk with those in the tail.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};

use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend};
use parking_lot::Mutex;
use rocksdb::{IteratorMode, ReadOptions};
use tokio::sync::{Notify, mpsc, oneshot};

use crate::codec::{self, Kind};
use crate::db::{Db, VOTE, index_of, io_error};
use crate::types::{Entry, LogId, TypeConfig, Vote};
use crate::writer::{self, WriteRequest};

/// `append` waits while this many bytes are queued for the writer. That happens only while the disk is full.
const QUEUED_BYTES_MAX: usize = 64 << 20;
/// The most entries that are read at once for a follower.
const READ_ENTRIES_MAX: u64 = 4096;
/// The most bytes that are read at once for a follower, unless a single entry is larger.
const READ_BYTES_MAX: usize = 8 << 20;
/// The estimated size of an entry without the application's bytes.
const ENTRY_OVERHEAD_BYTES: usize = 64;

/// The end of the log in memory: all entries that are not yet on disk, and a cache of recent ones for followers and
/// `apply`.
pub(crate) struct LogTail {
    state: Mutex<TailState>,
    /// Notified when the writer has finished with queued entries.
    queue_shrunk: Notify,
    cache_bytes: usize,
}

/// The size of the log, by which housekeeping decides to purge it.
pub(crate) struct LogSize {
    /// An estimate, which counts only entries that this process has written.
    pub bytes: u64,
    pub last_index: Option<u64>,
}

#[derive(Default)]
struct TailState {
    /// Consecutive entries, of which the last is the last of the log.
    entries: VecDeque<Entry>,
    /// The total size of `entries`.
    bytes: usize,
    /// All entries up to this index are on disk.
    flushed: Option<u64>,
    /// The size of the entries that are queued for the writer.
    queued: usize,
    last: Option<LogId>,
    purged: Option<LogId>,
    vote: Option<Vote>,
    /// See [`LogSize::bytes`].
    log_bytes: u64,
}

impl LogTail {
    /// Records that the writer is done with `bytes` of entries. `synced` is their last index, or `None` if the write
    /// failed.
    pub(crate) fn finish_append(&self, bytes: usize, synced: Option<u64>) {
        let mut state = self.state.lock();
        state.queued = state.queued.saturating_sub(bytes);
        if synced.is_some() {
            state.flushed = state.flushed.max(synced);
            state.evict(self.cache_bytes);
        }
        drop(state);
        self.queue_shrunk.notify_waiters();
    }

    pub(crate) fn log_size(&self) -> LogSize {
        let state = self.state.lock();
        LogSize { bytes: state.log_bytes, last_index: state.last.map(|id| id.index) }
    }
}

impl TailState {
    /// Adds entries of a total size of `bytes` that are about to be queued. They must continue the log without a hole.
    fn push(&mut self, entries: &[Entry], bytes: usize) -> io::Result<()> {
        for entry in entries {
            let index = entry.log_id.index;
            let next = self.next_index();
            if self.last.is_some() && index != next {
                return Err(codec::invalid_data(format!(
                    "cannot append entry {index}: the log's next entry is {next}"
                )));
            }
            self.last = Some(entry.log_id);
            self.entries.push_back(entry.clone());
        }
        self.bytes += bytes;
        self.queued += bytes;
        self.log_bytes += bytes as u64;
        Ok(())
    }

    /// Drops the oldest entries that are on disk, until the rest fits into `cache_bytes`.
    fn evict(&mut self, cache_bytes: usize) {
        while self.bytes > cache_bytes
            && self.entries.front().is_some_and(|entry| Some(entry.log_id.index) <= self.flushed)
            && let Some(entry) = self.entries.pop_front()
        {
            self.bytes -= entry_size(&entry);
        }
    }

    /// Drops the entries after the index `last`, or all if that is `None`.
    fn truncate_after(&mut self, last: Option<u64>) {
        while let Some(entry) = self.entries.back()
            && Some(entry.log_id.index) > last
        {
            self.bytes -= entry_size(entry);
            self.entries.pop_back();
        }
    }

    /// Drops the entries up to and including `upto`, and records them as purged.
    fn purge(&mut self, upto: LogId) {
        // The sizes of the entries on disk are not known, so the estimate shrinks in proportion to their number.
        let count_before = self.next_index().saturating_sub(self.first_index());
        let count_after = self.next_index().saturating_sub(upto.index + 1);
        self.log_bytes =
            (u128::from(self.log_bytes) * u128::from(count_after) / u128::from(count_before.max(1))) as u64;

        while let Some(entry) = self.entries.front()
            && entry.log_id.index <= upto.index
        {
            self.bytes -= entry_size(entry);
            self.entries.pop_front();
        }
        self.purged = Some(upto);
        if self.last < Some(upto) {
            // A snapshot is ahead of the whole log.
            self.last = Some(upto);
            self.flushed = Some(upto.index);
        }
    }

    /// Returns the first index that is not purged.
    fn first_index(&self) -> u64 {
        self.purged.map_or(0, |id| id.index + 1)
    }

    fn next_index(&self) -> u64 {
        self.last.map_or(0, |id| id.index + 1)
    }
}

/// Returns the estimated size of an entry in bytes.
fn entry_size(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(payload) => ENTRY_OVERHEAD_BYTES + payload.0.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => ENTRY_OVERHEAD_BYTES,
    }
}

/// The writing side of the log.
pub(crate) struct LogStore {
    db: Arc<Db>,
    tail: Arc<LogTail>,
    queue: mpsc::UnboundedSender<WriteRequest>,
}

/// The reading side of the log.
#[derive(Clone)]
pub(crate) struct LogReader {
    db: Arc<Db>,
    tail: Arc<LogTail>,
}

impl LogStore {
    /// Opens the log of `db` and starts its writer.
    pub(crate) fn open(db: Arc<Db>, cache_bytes: usize, stop: Arc<AtomicBool>) -> io::Result<Self> {
        let purged = db.purged()?;
        let last = match db.last_index()? {
            Some(index) => match read_entries(&db, index, index + 1)?.first() {
                Some(entry) => Some(entry.log_id),
                None => return Err(codec::invalid_data(format!("cannot read entry {index}, the last of the log"))),
            },
            None => purged,
        };
        let vote: Option<codec::Vote> = db.record(db.meta()?, VOTE, Kind::Vote)?;
        let state = TailState {
            flushed: last.map(|id| id.index),
            last,
            purged,
            vote: vote.as_ref().map(Vote::from),
            ..TailState::default()
        };
        let tail = Arc::new(LogTail { state: Mutex::new(state), queue_shrunk: Notify::new(), cache_bytes });
        let queue = writer::start(db.clone(), &tail, stop)?;
        Ok(Self { db, tail, queue })
    }

    pub(crate) fn weak_tail(&self) -> Weak<LogTail> {
        Arc::downgrade(&self.tail)
    }

    /// Queues the request that `request` builds, and waits until the writer has synced it.
    async fn write_and_wait(
        &self,
        request: impl FnOnce(oneshot::Sender<io::Result<()>>) -> WriteRequest,
    ) -> io::Result<()> {
        let (done, result) = oneshot::channel();
        self.send(request(done))?;
        result.await.map_err(|_| writer_ended())?
    }

    fn send(&self, request: WriteRequest) -> io::Result<()> {
        self.queue.send(request).map_err(|_| writer_ended())
    }

    async fn wait_for_queue_space(&self) {
        loop {
            // The notification is enabled before the check, so that none is missed in between.
            let shrunk = self.tail.queue_shrunk.notified();
            tokio::pin!(shrunk);
            shrunk.as_mut().enable();
            if self.tail.state.lock().queued < QUEUED_BYTES_MAX {
                return;
            }
            shrunk.await;
        }
    }
}

fn writer_ended() -> io::Error {
    io::Error::other("the thread that writes the log has ended")
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogReader;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let state = self.tail.state.lock();
        Ok(LogState { last_purged_log_id: state.purged, last_log_id: state.last })
    }

    async fn get_log_reader(&mut self) -> LogReader {
        LogReader::new(self.db.clone(), self.tail.clone())
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let vote = *vote;
        self.write_and_wait(|done| WriteRequest::Vote { vote, done }).await?;
        self.tail.state.lock().vote = Some(vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        self.wait_for_queue_space().await;
        let bytes = entries.iter().map(entry_size).sum();
        self.tail.state.lock().push(&entries, bytes)?;
        self.send(WriteRequest::Append { entries, bytes, done: callback })
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let keep = last_log_id.map(|id| id.index);
        let last = {
            let mut state = self.tail.state.lock();
            let last = state.last.map(|id| id.index);
            if last <= keep {
                return Ok(());
            }
            state.truncate_after(keep);
            state.last = last_log_id.or(state.purged);
            last
        };
        let from = keep.map_or(0, |index| index + 1);
        self.write_and_wait(|done| WriteRequest::Truncate { from, last: last.unwrap_or(from), done }).await?;
        let mut state = self.tail.state.lock();
        // New entries will reuse these indexes, and must stay in memory until they are on disk themselves.
        state.flushed = state.flushed.min(keep);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        let first = {
            let mut state = self.tail.state.lock();
            let first = state.first_index();
            state.purge(log_id);
            first
        };
        self.write_and_wait(|done| WriteRequest::Purge { first, upto: log_id, done }).await
    }
}

impl RaftLogReader<TypeConfig> for LogReader {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let from = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(index) => index.saturating_add(1),
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        self.read(from, to)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.tail.state.lock().vote)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        // A follower that is far behind gets a few MiB at a time, not everything that it lacks.
        let mut entries = self.read(start, end.min(start.saturating_add(READ_ENTRIES_MAX)))?;
        let mut bytes = 0;
        for (count, entry) in entries.iter().enumerate() {
            bytes += entry_size(entry);
            if bytes > READ_BYTES_MAX {
                entries.truncate(count.max(1));
                break;
            }
        }
        Ok(entries)
    }
}

impl LogReader {
    pub(crate) fn new(db: Arc<Db>, tail: Arc<LogTail>) -> Self {
        Self { db, tail }
    }

    /// Returns the entries with indexes in `from..to`, as far as the log has them.
    pub(crate) fn read(&self, from: u64, to: u64) -> io::Result<Vec<Entry>> {
        let state = self.tail.state.lock();
        let from = from.max(state.first_index());
        let to = to.min(state.next_index());
        let cache_start = state.entries.front().map_or(state.next_index(), |entry| entry.log_id.index);
        let skip = usize::try_from(from.saturating_sub(cache_start)).unwrap_or(usize::MAX);
        let take = usize::try_from(to.saturating_sub(from.max(cache_start))).unwrap_or(usize::MAX);
        let cached: Vec<Entry> = state.entries.iter().skip(skip).take(take).cloned().collect();
        // The disk is read without the lock.
        drop(state);

        let disk_end = to.min(cache_start);
        if from >= disk_end {
            return Ok(cached);
        }
        let mut entries = read_entries(&self.db, from, disk_end)?;
        entries.extend(cached);
        check_consecutive(&entries)?;
        Ok(entries)
    }
}

fn check_consecutive(entries: &[Entry]) -> io::Result<()> {
    for (entry, next) in entries.iter().zip(entries.iter().skip(1)) {
        let expected = entry.log_id.index + 1;
        if next.log_id.index != expected {
            return Err(codec::invalid_data(format!("entry {expected} is missing from the log")));
        }
    }
    Ok(())
}

/// Reads the entries with indexes in `from..to` from the disk.
///
/// The iterator is bounded at both ends, so that it does not visit the tombstones of purged entries.
pub(crate) fn read_entries(db: &Db, from: u64, to: u64) -> io::Result<Vec<Entry>> {
    let mut options = ReadOptions::default();
    options.set_iterate_range(from.to_be_bytes().as_slice()..to.to_be_bytes().as_slice());
    let mut entries = Vec::new();
    for item in db.raw().iterator_cf_opt(db.log()?, options, IteratorMode::Start) {
        let (key, value) = item.map_err(io_error)?;
        let entry: codec::Entry = codec::decode(Kind::Entry, Vec::from(value).into())?;
        let entry = entry.into_raft()?;
        let index = index_of(&key)?;
        if entry.log_id.index != index {
            return Err(codec::invalid_data(format!("entry {index} of the log has the index {}", entry.log_id.index)));
        }
        entries.push(entry);
    }
    Ok(entries)
}
