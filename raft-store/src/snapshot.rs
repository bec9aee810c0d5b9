//! Transfers snapshots: streams the mirror of one moment in chunks, and makes such a stream the mirror of the receiver.
//!
//! The sender reads from a RocksDB snapshot on a thread of its own, while entries continue to be applied. The receiver
//! writes the chunks, as they arrive, into the slot that is not live (see [`crate::db`]). So neither side holds more
//! than a few chunks in memory.
//!
//! A stream consists of one [`SnapshotHeader`], any number of [`RecordChunk`], and one [`SnapshotTotals`] with the
//! number of records and their checksum.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use rocksdb::{IteratorMode, ReadOptions, Snapshot, WriteBatch};
use tokio::sync::{Mutex, OwnedMutexGuard, mpsc, oneshot};

use crate::codec::{self, Kind, invalid_data};
use crate::db::{
    APPLIED, Db, Durability, MEMBERSHIP, OnFullDisk, SLOT, SNAPSHOT, decode_applied, io_error, mirror_key, other_slot,
};
use crate::machine::blocking;
use crate::types::{LogId, SnapshotMeta, StoredMembership};

/// A chunk is sent once its keys and values have this size.
const CHUNK_BYTES: usize = 512 << 10;
/// The most chunks that wait between the database and the network.
const QUEUED_CHUNKS_MAX: usize = 4;
/// A transfer fails if its sender is silent for this long.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);

/// A snapshot in transit, as opaque chunks. A [`crate::Transport`] carries them in order from one member to another.
#[derive(Debug)]
pub struct SnapshotStream {
    chunks: mpsc::Receiver<io::Result<Bytes>>,
    /// A chunk that is returned before those in the channel.
    before: Option<Bytes>,
}

/// The writing end of a [`SnapshotStream`].
#[derive(Debug, Clone)]
pub struct SnapshotSender {
    chunks: mpsc::Sender<io::Result<Bytes>>,
}

impl SnapshotStream {
    /// Creates a stream and its sender. The receiving side of a transport sends the chunks into it as they arrive.
    pub fn channel() -> (SnapshotSender, Self) {
        Self::with_capacity(QUEUED_CHUNKS_MAX)
    }

    fn with_capacity(count: usize) -> (SnapshotSender, Self) {
        let (sender, chunks) = mpsc::channel(count);
        (SnapshotSender { chunks: sender }, Self { chunks, before: None })
    }

    /// Returns the next chunk, or `None` at the end. An error means that the sender could not read the snapshot, or
    /// that the connection broke.
    pub async fn next(&mut self) -> Option<io::Result<Bytes>> {
        match self.before.take() {
            Some(chunk) => Some(Ok(chunk)),
            None => self.chunks.recv().await,
        }
    }

    /// Returns the stream with one more chunk at its front. This can be done only once.
    pub(crate) fn prepend(mut self, chunk: Bytes) -> Self {
        self.before = Some(chunk);
        self
    }
}

impl SnapshotSender {
    /// Sends a chunk, or the error that ends the stream. Returns false if the stream has been dropped.
    pub async fn send(&self, chunk: io::Result<Bytes>) -> bool {
        self.chunks.send(chunk).await.is_ok()
    }

    fn send_blocking(&self, chunk: io::Result<Bytes>) -> bool {
        match self.chunks.try_send(chunk) {
            Err(mpsc::error::TrySendError::Full(chunk)) => self.chunks.blocking_send(chunk).is_ok(),
            sent => sent.is_ok(),
        }
    }
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct SnapshotHeader {
    #[prost(message, optional, tag = "1")]
    pub last_log_id: Option<codec::LogId>,
    #[prost(message, optional, tag = "2")]
    pub membership: Option<codec::Membership>,
}

#[derive(Clone, PartialEq, Message)]
struct Record {
    /// The table's number in one byte, followed by the application's key.
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct RecordChunk {
    #[prost(message, repeated, tag = "1")]
    records: Vec<Record>,
}

#[derive(Clone, PartialEq, Message)]
struct SnapshotTotals {
    #[prost(uint64, tag = "1")]
    records: u64,
    /// The CRC-32C of all encoded [`RecordChunk`]s in order.
    #[prost(fixed32, tag = "2")]
    crc: u32,
}

impl From<&SnapshotMeta> for SnapshotHeader {
    fn from(meta: &SnapshotMeta) -> Self {
        Self {
            last_log_id: meta.last_log_id.as_ref().map(Into::into),
            membership: Some((&meta.last_membership).into()),
        }
    }
}

impl TryFrom<&SnapshotHeader> for SnapshotMeta {
    type Error = io::Error;

    fn try_from(meta: &SnapshotHeader) -> io::Result<Self> {
        let membership = meta.membership.as_ref().map(StoredMembership::try_from).transpose()?;
        Ok(Self {
            last_log_id: meta.last_log_id.as_ref().map(LogId::from),
            last_membership: membership.unwrap_or_default(),
        })
    }
}

/// The data of a snapshot, which openraft passes around without reading it.
pub(crate) enum SnapshotData {
    /// A snapshot that is being read from a mirror.
    Stream(SnapshotStream),
    /// A snapshot that has been received completely.
    Staged(StagedSnapshot),
}

/// Takes a RocksDB snapshot, and streams the mirror in it from a new thread. The thread ends when the stream is
/// dropped.
pub(crate) async fn stream_mirror(db: Arc<Db>) -> io::Result<(SnapshotMeta, SnapshotStream)> {
    // A simulator has no other thread, so its queue holds the whole snapshot.
    let is_simulated = db.space.simulated.is_some();
    let (sender, stream) = SnapshotStream::with_capacity(if is_simulated { 1 << 20 } else { QUEUED_CHUNKS_MAX });
    let (meta_sender, meta) = oneshot::channel();
    let read = move || run_reader(&db, meta_sender, &sender);
    if is_simulated {
        read();
    } else {
        std::thread::Builder::new().name("gpun-snapshot".into()).spawn(read)?;
    }
    let meta = meta.await.map_err(|_| io::Error::other("the thread that reads the snapshot has ended"))??;
    Ok((meta, stream))
}

fn run_reader(db: &Db, meta_sender: oneshot::Sender<io::Result<SnapshotMeta>>, out: &SnapshotSender) {
    let snapshot = db.raw().snapshot();
    let (meta, slot) = match read_meta(db, &snapshot) {
        Ok(found) => found,
        Err(error) => {
            #[expect(clippy::let_underscore_must_use, reason = "the receiver has stopped waiting")]
            let _ = meta_sender.send(Err(error));
            return;
        }
    };
    let first_chunk = codec::encode(Kind::SnapshotMeta, &SnapshotHeader::from(&meta));
    if meta_sender.send(Ok(meta)).is_err() || !out.send_blocking(Ok(first_chunk.into())) {
        return;
    }
    if let Err(error) = send_slot(db, &snapshot, slot, out) {
        tracing::error!(%error, "cannot read a snapshot; aborting its transfer");
        out.send_blocking(Err(error));
    }
}

/// Returns the metadata of the mirror in `snapshot`, and the slot that was live at that moment.
fn read_meta(db: &Db, snapshot: &Snapshot<'_>) -> io::Result<(SnapshotMeta, u8)> {
    let state = db.state()?;
    let applied = snapshot.get_cf(state, APPLIED).map_err(io_error)?;
    let membership = snapshot.get_cf(state, MEMBERSHIP).map_err(io_error)?;
    let (last_log_id, last_membership) = decode_applied(applied, membership)?;
    let slot = snapshot.get_cf(state, SLOT).map_err(io_error)?;
    let slot: Option<codec::Slot> = codec::decode_optional(Kind::Slot, slot)?;
    let slot =
        u8::try_from(slot.map_or(1, |slot| slot.slot)).map_err(|_| invalid_data("the live slot is not valid"))?;
    Ok((SnapshotMeta { last_log_id, last_membership }, slot))
}

/// Sends all records of a slot and the final chunk. Stops without an error if the stream is dropped.
fn send_slot(db: &Db, snapshot: &Snapshot<'_>, slot: u8, out: &SnapshotSender) -> io::Result<()> {
    let mut options = ReadOptions::default();
    options.set_iterate_range([slot].as_slice()..[slot + 1].as_slice());
    // Each record is read once, and would only push the records that are in use out of the cache.
    options.fill_cache(false);
    let mut chunk = RecordChunk::default();
    let mut chunk_bytes = 0;
    let mut totals = SnapshotTotals::default();
    for item in snapshot.iterator_cf_opt(db.state()?, options, IteratorMode::Start) {
        let (key, value) = item.map_err(io_error)?;
        chunk_bytes += key.len() + value.len();
        // The key is sent without its slot, because the receiver chooses its own.
        chunk.records.push(Record { key: key.get(1..).unwrap_or_default().to_vec(), value: value.into_vec() });
        if chunk_bytes >= CHUNK_BYTES {
            if !send_records(&mut chunk, &mut totals, out) {
                return Ok(());
            }
            chunk_bytes = 0;
        }
    }
    if send_records(&mut chunk, &mut totals, out) {
        out.send_blocking(Ok(codec::encode(Kind::SnapshotEnd, &totals).into()));
    }
    Ok(())
}

/// Sends and empties `chunk`, and adds it to `totals`. Returns false if the stream has been dropped.
fn send_records(chunk: &mut RecordChunk, totals: &mut SnapshotTotals, out: &SnapshotSender) -> bool {
    if chunk.records.is_empty() {
        return true;
    }
    let bytes = codec::encode(Kind::SnapshotRecords, chunk);
    totals.records += chunk.records.len() as u64;
    totals.crc = crc32c::crc32c_append(totals.crc, &bytes);
    chunk.records.clear();
    out.send_blocking(Ok(bytes.into()))
}

/// Receives snapshots into the slot that is not live, one at a time.
pub(crate) struct SnapshotReceiver {
    db: Arc<Db>,
    slot_lock: Arc<Mutex<()>>,
}

/// A snapshot that has been received completely, but is not yet installed. No other can be received while it exists.
pub(crate) struct StagedSnapshot {
    db: Arc<Db>,
    slot: u8,
    pub meta: SnapshotMeta,
    _slot_guard: OwnedMutexGuard<()>,
}

impl SnapshotReceiver {
    pub(crate) fn new(db: Arc<Db>) -> Arc<Self> {
        Arc::new(Self { db, slot_lock: Arc::new(Mutex::new(())) })
    }

    /// Receives a snapshot into the slot that is not live, and verifies its checksum.
    ///
    /// Fails with `WouldBlock` if another snapshot is being received. Other errors mean that the stream broke or is
    /// damaged, or that the disk is full.
    pub(crate) async fn receive(self: Arc<Self>, mut stream: SnapshotStream) -> io::Result<StagedSnapshot> {
        let Ok(slot_guard) = self.slot_lock.clone().try_lock_owned() else {
            return Err(io::ErrorKind::WouldBlock.into());
        };
        let db = self.db.clone();
        let slot = other_slot(db.slot());
        let meta: SnapshotHeader = codec::decode(Kind::SnapshotMeta, next_chunk(&mut stream).await?)?;
        let meta = SnapshotMeta::try_from(&meta)?;
        // A transfer that broke off may have left records there.
        blocking(|| db.clear_slot(slot))?;
        let mut received = SnapshotTotals::default();
        loop {
            let chunk = next_chunk(&mut stream).await?;
            if Kind::SnapshotEnd.matches(&chunk) {
                let sent: SnapshotTotals = codec::decode(Kind::SnapshotEnd, chunk)?;
                if sent != received {
                    return Err(invalid_data(format!(
                        "the snapshot is damaged: expected {sent:?}, received {received:?}"
                    )));
                }
                return Ok(StagedSnapshot { db, slot, meta, _slot_guard: slot_guard });
            }
            received.crc = crc32c::crc32c_append(received.crc, &chunk);
            let records: RecordChunk = codec::decode(Kind::SnapshotRecords, chunk)?;
            received.records += records.records.len() as u64;
            blocking(|| write_records(&db, slot, records))?;
        }
    }
}

async fn next_chunk(stream: &mut SnapshotStream) -> io::Result<Bytes> {
    match tokio::time::timeout(SILENCE_TIMEOUT, stream.next()).await {
        Ok(Some(chunk)) => chunk,
        Ok(None) => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the snapshot ended early")),
        Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, "the sender of the snapshot is not responding")),
    }
}

fn write_records(db: &Db, slot: u8, records: RecordChunk) -> io::Result<()> {
    let mut batch = WriteBatch::default();
    let state = db.state()?;
    for record in records.records {
        let (table, key) =
            record.key.split_first().ok_or_else(|| invalid_data("a record of the snapshot has no table"))?;
        batch.put_cf(state, mirror_key(slot, *table, key), record.value);
    }
    db.write(batch, Durability::Unsynced, OnFullDisk::Fail)
}

impl StagedSnapshot {
    /// Directs reads and changes of the mirror to the snapshot. A restart undoes that until it is installed.
    pub(crate) fn use_slot(&self) {
        self.db.set_slot(self.slot);
    }

    /// Makes the snapshot the live mirror in one synced write, so a crash leaves either the old mirror or the new one.
    pub(crate) fn install(self, meta: &SnapshotMeta, on_full_disk: OnFullDisk<'_>) -> io::Result<()> {
        let old = other_slot(self.slot);
        let state = self.db.state()?;
        let mut batch = WriteBatch::default();
        batch.put_cf(state, SLOT, codec::encode(Kind::Slot, &codec::Slot { slot: u32::from(self.slot) }));
        let membership = codec::Membership::from(&meta.last_membership);
        batch.put_cf(state, MEMBERSHIP, codec::encode(Kind::Membership, &membership));
        if let Some(last) = &meta.last_log_id {
            let last = codec::encode(Kind::LogId, &codec::LogId::from(last));
            batch.put_cf(state, APPLIED, &last);
            batch.put_cf(state, SNAPSHOT, &last);
        }
        // Readers of the mirror switch first: the new slot is complete, and the old one is about to be deleted.
        self.use_slot();
        if let Err(error) = self.db.write(batch, Durability::Synced, on_full_disk) {
            self.db.set_slot(old);
            return Err(error);
        }
        if let Err(error) = self.db.clear_slot(old) {
            tracing::warn!(%error, "cannot delete the previous mirror; the next snapshot or start deletes it");
        }
        Ok(())
    }
}
