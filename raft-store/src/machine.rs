//! openraft's state machine. It passes committed entries to the application, and writes the resulting changes to the
//! mirror together with the applied index.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use futures_util::{Stream, StreamExt};
use openraft::storage::{ApplyResponder, EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, LogIdOptionExt, OptionalSend};
use rocksdb::WriteBatch;
use tokio::time::Instant;

use crate::apply::ErasedApply;
use crate::codec::{self, Kind};
use crate::db::{APPLIED, Db, Durability, MEMBERSHIP, OnFullDisk, SNAPSHOT};
use crate::log::LogReader;
use crate::mirror::MirrorBatch;
use crate::snapshot::{SnapshotData, SnapshotReceiver, StagedSnapshot, stream_mirror};
use crate::types::{Entry, LogId, Reply, SnapshotMeta, StoredMembership, TypeConfig};

/// A batch with at least this many entries takes long enough to be applied through [`blocking`].
const LARGE_BATCH_ENTRIES: usize = 64;

/// The state machine of one member.
pub(crate) struct StateMachine {
    db: Arc<Db>,
    app: Box<dyn ErasedApply>,
    receiver: Arc<SnapshotReceiver>,
    /// Set at the shutdown, to end a wait for disk space.
    stop: Arc<AtomicBool>,
    applied: Option<LogId>,
    membership: StoredMembership,
    /// The application's changes in the current batch. It is a field so that its allocation is reused.
    changes: MirrorBatch,
}

/// The replies to a batch, each with the channel to its proposer.
type PendingReplies = Vec<(ApplyResponder<TypeConfig>, Reply)>;
type Snapshot = openraft::alias::SmSnapshotOf<TypeConfig, StateMachine>;

impl StateMachine {
    /// Loads the application from the mirror.
    pub(crate) fn open(
        db: Arc<Db>,
        mut app: Box<dyn ErasedApply>,
        receiver: Arc<SnapshotReceiver>,
        stop: Arc<AtomicBool>,
    ) -> Result<Self, crate::error::BoxError> {
        let (applied, membership) = db.applied()?;
        app.load(&*db)?;
        app.publish(applied.map_or(0, |id| id.index));
        Ok(Self { db, app, receiver, stop, applied, membership, changes: MirrorBatch::new() })
    }

    /// Applies entries to the application. Returns the write of the mirror, and the replies that may be sent after it.
    fn apply_all(&mut self, entries: Vec<EntryResponder<TypeConfig>>) -> io::Result<(WriteBatch, PendingReplies)> {
        let mut batch = WriteBatch::default();
        let mut replies = PendingReplies::new();
        let mut membership_changed = false;
        for (entry, responder) in entries {
            let reply = match entry.payload {
                EntryPayload::Blank => Reply(None),
                EntryPayload::Normal(payload) => {
                    let response = self.app.apply(entry.log_id.index, &payload.0, &mut self.changes);
                    Reply(Some(response.map_err(io::Error::other)?))
                }
                EntryPayload::Membership(membership) => {
                    self.membership = StoredMembership::new(Some(entry.log_id), membership);
                    membership_changed = true;
                    Reply(None)
                }
            };
            self.applied = Some(entry.log_id);
            if let Some(responder) = responder {
                replies.push((responder, reply));
            }
        }
        let state = self.db.state()?;
        self.db.add_changes(&mut batch, &self.changes)?;
        self.changes.clear();
        if let Some(applied) = &self.applied {
            batch.put_cf(state, APPLIED, codec::encode(Kind::LogId, &codec::LogId::from(applied)));
        }
        if membership_changed {
            let membership = codec::Membership::from(&self.membership);
            batch.put_cf(state, MEMBERSHIP, codec::encode(Kind::Membership, &membership));
        }
        Ok((batch, replies))
    }

    /// Writes to the mirror as [`Db::write`] does, but waits for disk space without blocking a thread of the runtime.
    async fn write_mirror(&self, mut batch: WriteBatch) -> io::Result<()> {
        let copy = batch.data().to_vec();
        let first_try = Instant::now();
        // No sync is needed: the log is synced, and replays whatever a power cut undoes. The write may still block,
        // because it waits for a sync that is in progress.
        while let Err(error) = blocking(|| self.db.write_once(batch, Durability::Unsynced)) {
            tokio::time::sleep(self.db.retry_delay(error, first_try, OnFullDisk::WaitUntil(&self.stop))?).await;
            batch = WriteBatch::from_data(&copy);
        }
        self.db.space.note_successful_write();
        Ok(())
    }

    /// Replaces the state by another member's, and applies the entries again that this member is ahead of that one.
    ///
    /// Raft's view of this member does not change: its vote, its log and its applied index stay.
    pub(crate) fn rebuild(&mut self, staged: StagedSnapshot, log: &LogReader) -> io::Result<()> {
        let (from, to) = (staged.meta.last_log_id.next_index(), self.applied.next_index());
        let later = log.read(from, to)?;
        if from + later.len() as u64 != to {
            return Err(io::Error::other(format!("the log does not lead from the copy's entry {from} to entry {to}")));
        }
        let own_slot = self.db.slot();
        let replaced = self.replay_on(staged, later);
        if replaced.is_err() {
            self.db.set_slot(own_slot);
            self.app.load(&*self.db).map_err(io::Error::other)?;
        }
        self.publish_view();
        replaced
    }

    fn replay_on(&mut self, staged: StagedSnapshot, entries: Vec<Entry>) -> io::Result<()> {
        staged.use_slot();
        self.app.load(&*self.db).map_err(io::Error::other)?;
        let mut changes = MirrorBatch::new();
        for entry in entries {
            if let EntryPayload::Normal(payload) = entry.payload {
                self.app.apply(entry.log_id.index, &payload.0, &mut changes).map_err(io::Error::other)?;
            }
        }
        let mut batch = WriteBatch::default();
        self.db.add_changes(&mut batch, &changes)?;
        self.db.write(batch, Durability::Unsynced, OnFullDisk::Fail)?;
        let meta = SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() };
        staged.install(&meta, OnFullDisk::WaitUntil(&self.stop))
    }

    fn publish_view(&mut self) {
        self.app.publish(self.applied.map_or(0, |id| id.index));
    }
}

/// Runs a closure that may block. On a multi-threaded runtime, the thread's other tasks move to another thread
/// meanwhile.
pub(crate) fn blocking<R>(run: impl FnOnce() -> R) -> R {
    match tokio::runtime::Handle::try_current().map(|handle| handle.runtime_flavor()) {
        Ok(tokio::runtime::RuntimeFlavor::MultiThread) => tokio::task::block_in_place(run),
        _ => run(),
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotMarker;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut stream: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut entries = Vec::new();
        while let Some(entry) = stream.next().await {
            entries.push(entry?);
        }
        if entries.is_empty() {
            return Ok(());
        }
        let is_large = entries.len() >= LARGE_BATCH_ENTRIES;
        let (batch, replies) = if is_large { blocking(|| self.apply_all(entries))? } else { self.apply_all(entries)? };
        // The order matters: a proposer that has its reply must find the entry in both the mirror and the view.
        self.write_mirror(batch).await?;
        self.publish_view();
        for (responder, reply) in replies {
            responder.send(reply);
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotMarker> {
        // Building a snapshot needs a synced write, so on a full disk it is postponed.
        if self.db.space.is_full() && !force {
            return None;
        }
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotMarker {
        SnapshotMarker { db: self.db.clone(), stop: self.stop.clone() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> io::Result<()> {
        let staged = match snapshot {
            SnapshotData::Staged(staged) => staged,
            SnapshotData::Stream(stream) => self.receiver.clone().receive(stream).await?,
        };
        blocking(|| {
            staged.install(meta, OnFullDisk::WaitUntil(&self.stop))?;
            self.applied = meta.last_log_id;
            self.membership = meta.last_membership.clone();
            self.changes.clear();
            self.app.load(&*self.db).map_err(io::Error::other)?;
            self.publish_view();
            Ok(())
        })
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let built: Option<codec::LogId> = self.db.record(self.db.state()?, SNAPSHOT, Kind::LogId)?;
        if built.is_none() {
            return Ok(None);
        }
        // This sends the current mirror, which is at least as new as the snapshot that was recorded.
        let (meta, stream) = stream_mirror(self.db.clone()).await?;
        Ok(Some(Snapshot { meta, snapshot: SnapshotData::Stream(stream) }))
    }
}

/// Builds a snapshot while entries continue to be applied.
///
/// The mirror on disk already is the state at its applied index. So building a snapshot only syncs the mirror and
/// records that index.
pub(crate) struct SnapshotMarker {
    db: Arc<Db>,
    stop: Arc<AtomicBool>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotMarker {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let (meta, stream) = stream_mirror(self.db.clone()).await?;
        blocking(|| {
            let mut batch = WriteBatch::default();
            if let Some(last) = &meta.last_log_id {
                batch.put_cf(self.db.state()?, SNAPSHOT, codec::encode(Kind::LogId, &codec::LogId::from(last)));
            }
            // This also syncs all earlier changes of the mirror, so openraft may purge the log afterwards.
            self.db.write(batch, Durability::Synced, OnFullDisk::WaitUntil(&self.stop))
        })?;
        Ok(Snapshot { meta, snapshot: SnapshotData::Stream(stream) })
    }
}
