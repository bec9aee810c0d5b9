//! [`Store`], the handle of a member: opening it, reading its state and status, and shutting it down.
//!
//! The handle's other methods are in [`crate::propose`], [`crate::members`] and [`crate::serve`].

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fs, io};

use arc_swap::ArcSwap;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{Fatal, LinearizableReadError, RaftError};
use openraft::{ConfigError, ReadPolicy, ServerState};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::adopt::adopt;
use crate::apply::{Apply, DueDigest, Published, Publisher};
use crate::compare::compare_states;
use crate::config::Config;
use crate::db::{Db, damaged};
use crate::election::{Contact, run_election_timer};
use crate::error::{MemberError, OpenError, ReadError};
use crate::log::{LogStore, LogTail};
use crate::machine::{StateMachine, blocking};
use crate::members::stopped;
use crate::mirror::{MirrorRead, Table};
use crate::network::{Member, Network, Transport};
use crate::peers::{Peers, watch_peers};
use crate::propose::leader_of;
use crate::simulated::SimulatedDisk;
use crate::snapshot::SnapshotReceiver;
use crate::space::Room;
use crate::tasks::{publish_role, run_housekeeping};
use crate::types::{Raft, TypeConfig};

/// The longest wait for the state to catch up in a linearizable read, and for a requested snapshot.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest time that a shutdown waits for Raft's tasks to release the database.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The references to the database that remain after a shutdown: [`Inner::db`], and the one in [`Inner::receiver`].
const OWN_DB_REFERENCES: usize = 2;

/// A member of the cluster, with its log, its state and its part in Raft. Clones refer to the same member.
pub struct Store<A: Apply> {
    pub(crate) inner: Arc<Inner<A>>,
}

impl<A: Apply> Clone for Store<A> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone() }
    }
}

pub(crate) struct Inner<A: Apply> {
    pub raft: Raft,
    pub config: Config,
    pub receiver: Arc<SnapshotReceiver>,
    pub contact: Contact,
    /// The application's [`Apply::version`].
    pub version: u32,
    pub db: Arc<Db>,
    pub tail: Weak<LogTail>,
    pub transport: Arc<dyn Transport>,
    pub peers: watch::Sender<Peers>,
    /// Set at the shutdown, to end writes that wait for disk space.
    stop: Arc<AtomicBool>,
    published: Arc<ArcSwap<Published<A::View>>>,
    applied: watch::Receiver<u64>,
    role: watch::Receiver<Role>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

/// A member's knowledge of the leadership.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Role {
    /// Whether this member leads. In [`Store::watch_role`], a majority must also be answering it.
    pub is_leader: bool,
    pub leader: Option<Member>,
    pub term: u64,
}

/// The status of a member, for monitoring.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    pub node_id: u64,
    pub role: Role,
    /// The index of the log's last entry, or `None` if it never had one.
    pub last_log_index: Option<u64>,
    pub applied_index: Option<u64>,
    /// The last index that the latest snapshot covers.
    pub snapshot_index: Option<u64>,
    /// The index up to which the log was purged.
    pub purged_index: Option<u64>,
    /// All members, ordered by id.
    pub members: Vec<MemberStatus>,
    /// Whether ordinary proposals are refused because the disk is full.
    pub disk_full: bool,
    /// The error that has stopped this member, which must then be restarted.
    pub failed: Option<String>,
}

/// The entry of one member in a [`Status`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberStatus {
    pub member: Member,
    /// False for a learner, which only receives the log.
    pub voter: bool,
    /// The last index that is known to be in that member's log. Only the leader knows it.
    pub matched_index: Option<u64>,
}

/// A member's last response to the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastAnswer {
    /// The time since the response.
    pub age: Duration,
    /// The member's [`Apply::version`], or 0 if it reports none.
    pub version: u32,
}

impl<A: Apply> Store<A> {
    /// Opens or creates the store in `config.dir`, loads `app` from its mirror and starts Raft.
    ///
    /// If the member is the only voter, it leads and has replayed its log when this returns, unless the disk is full.
    /// This must be called within a tokio runtime.
    pub async fn open(config: Config, app: A, transport: Arc<dyn Transport>) -> Result<Self, OpenError> {
        Self::open_on(config, app, transport, None).await
    }

    /// Works like [`Store::open`], but starts no thread, so that a runtime with a paused clock can repeat a run.
    pub async fn open_simulated(
        config: Config,
        app: A,
        transport: Arc<dyn Transport>,
        disk: Arc<dyn SimulatedDisk>,
    ) -> Result<Self, OpenError> {
        Self::open_on(config, app, transport, Some(disk)).await
    }

    async fn open_on(
        config: Config,
        app: A,
        transport: Arc<dyn Transport>,
        disk: Option<Arc<dyn SimulatedDisk>>,
    ) -> Result<Self, OpenError> {
        let raft_config = Arc::new(config.raft()?);
        let path = config.dir.join("db");
        let stop = Arc::new(AtomicBool::new(false));
        let mut db = blocking(|| Db::open(&config))?;
        db.space.simulated = disk;
        let db = Arc::new(db);
        if let Some(addr) = &config.adopt_at {
            blocking(|| adopt(&db, &config, addr)).map_err(|error| damaged(&path, error))?;
        }

        let receiver = SnapshotReceiver::new(db.clone());
        let published = Arc::new(ArcSwap::from_pointee(Published { applied_index: 0, view: app.view() }));
        let (applied_sender, applied) = watch::channel(0);
        let version = app.version();
        let due_digest = DueDigest::default();
        let app =
            Publisher { app, published: published.clone(), applied: applied_sender, due_digest: due_digest.clone() };
        let machine = blocking(|| StateMachine::open(db.clone(), Box::new(app), receiver.clone(), stop.clone()))
            .map_err(OpenError::Load)?;
        let log =
            LogStore::open(db.clone(), config.cache_mib << 20, stop.clone()).map_err(|error| damaged(&path, error))?;
        let tail = log.weak_tail();

        let contact = Contact::default();
        let network = Network {
            transport: transport.clone(),
            cluster: config.cluster.clone(),
            node_id: config.node_id,
            max_message_bytes: config.max_message_bytes,
            contact: contact.clone(),
        };
        let raft =
            start_raft(config.node_id, raft_config, network, log, machine).await.map_err(|error| match error {
                RaftError::Fatal(Fatal::StorageError(error)) => damaged(&path, error),
                other => OpenError::Raft(other.to_string()),
            })?;

        let (role_sender, role) = watch::channel(Role::default());
        let (majority_sender, has_majority) = watch::channel(false);
        let peers = watch::Sender::default();
        let election_timer = run_election_timer(raft.clone(), config.clone(), contact.clone(), majority_sender);
        let tasks = Mutex::new(vec![
            tokio::spawn(election_timer.map(drop)),
            tokio::spawn(publish_role(raft.clone(), has_majority, peers.subscribe(), role_sender)),
            tokio::spawn(run_housekeeping(raft.clone(), Arc::downgrade(&db), tail.clone(), config.keep_log_mib << 20)),
        ]);

        let inner = Inner {
            raft,
            config,
            receiver,
            contact,
            version,
            db,
            tail,
            transport,
            peers,
            stop,
            published,
            applied,
            role,
            tasks,
        };
        let store = Self { inner: Arc::new(inner) };
        store.inner.tasks.lock().extend([
            tokio::spawn(watch_peers(Arc::downgrade(&store.inner))),
            tokio::spawn(compare_states(Arc::downgrade(&store.inner), due_digest)),
        ]);
        match store.lead_if_alone().await {
            Ok(()) => Ok(store),
            Err(error) => Err(store.abandon_open(path, error).await),
        }
    }

    /// Makes a sole voter the leader without waiting for an election timeout, and waits until it has replayed its log.
    async fn lead_if_alone(&self) -> Result<(), OpenError> {
        let raft = &self.inner.raft;
        // This asks Raft's core: the metrics may not have been published yet, and the last membership may be only in
        // the log.
        let voters = raft.with_raft_state(|state| state.membership_state.effective().voter_ids().collect::<Vec<u64>>());
        let voters = voters.await.map_err(|error| OpenError::Raft(error.to_string()))?;
        if voters != [self.inner.config.node_id] {
            return Ok(());
        }
        raft.trigger().elect(false).await.map_err(replay_failed)?;
        let mut room = self.inner.db.space.watch();
        tokio::select! {
            biased;
            replayed = self.wait_for_replay() => replayed?,
            // Nothing can be written, not even a vote. Reads are served from the mirror, and the election follows when
            // there is space.
            _ = room.wait_for(|room| *room == Room::None) => {
                tracing::warn!("disk full; starting, but not as the leader");
            }
        }
        Ok(())
    }

    async fn wait_for_replay(&self) -> Result<(), OpenError> {
        let raft = &self.inner.raft;
        let wait = raft.wait(Some(self.inner.config.open_wait));
        wait.state(ServerState::Leader, "the only voter leads").await.map_err(replay_failed)?;
        // The first entry of the new term commits all entries before it. This waits until it is applied.
        raft.ensure_linearizable(ReadPolicy::ReadIndex).await.map_err(replay_failed)?;
        Ok(())
    }

    /// Stops Raft after a failed replay, and returns the storage error behind the failure, or else `error`.
    ///
    /// The replay reads files that the checks at the start do not. Raft publishes its reason only once it has stopped.
    async fn abandon_open(&self, path: PathBuf, error: OpenError) -> OpenError {
        #[expect(clippy::let_underscore_must_use, reason = "the error of the opening is the one to report")]
        let _ = self.inner.raft.shutdown().await;
        let running_state = self.inner.raft.metrics().borrow_watched().running_state.clone();
        let Err(Fatal::StorageError(cause)) = running_state else { return error };
        let detail = cause.to_string();
        if is_damage(&detail) { OpenError::Damaged { path, detail } } else { OpenError::Database { path, detail } }
    }

    /// Returns the time since this leader sent the last message that a majority answered. No other member can have led
    /// before that message.
    pub fn majority_silence(&self) -> Option<Duration> {
        self.inner.contact.heard().majority.map(|at| at.elapsed())
    }

    /// Returns the time since this member last heard from a leader, or `None` if it has not since its start.
    pub fn leader_silence(&self) -> Option<Duration> {
        self.inner.contact.heard().leader.map(|at| at.elapsed())
    }

    /// Returns a member's last response to this one as its leader, if there was one.
    pub fn last_answer(&self, node_id: u64) -> Option<LastAnswer> {
        if node_id == self.inner.config.node_id {
            return Some(LastAnswer { age: Duration::ZERO, version: self.inner.version });
        }
        let response = *self.inner.contact.heard().responses.get(&node_id)?;
        Some(LastAnswer { age: response.received.elapsed(), version: response.version })
    }

    /// Returns the newest view that this member has published.
    ///
    /// The view may be stale on a follower, or on a leader that has not yet noticed the loss of its majority. Its index
    /// says how old it is.
    pub fn view(&self) -> Arc<Published<A::View>> {
        self.inner.published.load_full()
    }

    /// Returns a view that includes every entry that was acknowledged before the call. Only the leader can do this.
    ///
    /// This uses Raft's read index. Concurrent calls share one round trip to the followers.
    pub async fn linearizable_view(&self) -> Result<Arc<Published<A::View>>, ReadError> {
        if self.stays_cut_off().await {
            return Err(ReadError::NoQuorum);
        }
        let read = self.inner.raft.ensure_linearizable(ReadPolicy::ReadIndex);
        let read = tokio::select! {
            biased;
            read = tokio::time::timeout(CATCH_UP_TIMEOUT, read) => read,
            () = self.wait_for_lost_majority() => return Err(ReadError::NoQuorum),
        };
        let Ok(read) = read else {
            return Err(ReadError::Timeout(u64::try_from(CATCH_UP_TIMEOUT.as_millis()).unwrap_or(u64::MAX)));
        };
        match read {
            Ok(_) => Ok(self.view()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Err(ReadError::NotLeader { leader: leader_of(&forward) })
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Err(ReadError::NoQuorum),
            Err(RaftError::Fatal(Fatal::Stopped)) => Err(ReadError::Shutdown),
            Err(RaftError::Fatal(fatal)) => Err(ReadError::Storage(fatal.to_string())),
        }
    }

    /// Returns a channel with the index of the last applied entry. The view is published before its index.
    pub fn watch_applied(&self) -> watch::Receiver<u64> {
        self.inner.applied.clone()
    }

    /// Returns a channel with this member's role. It closes when the member has failed or is shut down.
    pub fn watch_role(&self) -> watch::Receiver<Role> {
        self.inner.role.clone()
    }

    /// Returns a reader of the mirror on disk, for tables that are not kept in memory. The mirror is at most one batch
    /// ahead of [`Store::view`].
    pub fn mirror(&self) -> Arc<dyn MirrorRead + Send + Sync> {
        self.inner.db.clone()
    }

    /// Copies the database into the folder `to`, which must not exist. The store keeps running meanwhile.
    pub fn backup(&self, to: &Path) -> io::Result<()> {
        self.inner.db.copy_to(to)
    }

    /// Works like [`Store::backup`], and then opens the copy and loads `app` from it, as a restore would.
    pub fn checked_backup(&self, to: &Path, mut app: A) -> io::Result<()> {
        let config = Config { dir: to.with_extension("unchecked"), reserve_mib: 0, ..self.inner.config.clone() };
        let copy = config.dir.join("db");
        fs::create_dir(&config.dir)?;
        let checked = self.backup(&copy).and_then(|()| {
            let loaded = Db::open(&config).and_then(|db| app.load(&db).map_err(OpenError::Load));
            loaded.map_err(|error| io::Error::other(format!("the copy of the state does not load: {error}")))?;
            fs::rename(&copy, to)
        });
        checked.and(fs::remove_dir_all(&config.dir))
    }

    /// Checks that the disk still accepts writes, without writing.
    ///
    /// A file system that finds itself damaged becomes read-only, and an idle store would never notice that.
    pub fn check_disk(&self) -> io::Result<()> {
        self.inner.db.check_disk()
    }

    /// Returns the approximate size of a table on disk, in bytes.
    pub fn size_of(&self, table: Table) -> io::Result<u64> {
        self.inner.db.size_of(table)
    }

    pub fn status(&self) -> Status {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = &metrics.membership_config;
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let mut members = Vec::new();
        for (node_id, node) in membership.nodes() {
            let matched = metrics.replication.as_ref().and_then(|replication| *replication.get(node_id)?);
            members.push(MemberStatus {
                member: Member { node_id: *node_id, addr: node.addr.clone() },
                voter: voters.contains(node_id),
                matched_index: matched.map(|id| id.index),
            });
        }
        Status {
            node_id: self.inner.config.node_id,
            role: Role {
                is_leader: metrics.state == ServerState::Leader,
                leader: metrics.current_leader.map(|node_id| Member::look_up(node_id, membership)),
                term: metrics.current_term,
            },
            last_log_index: metrics.last_log_index,
            // Raft's own figure lags slightly behind the view.
            applied_index: metrics.last_applied.map(|id| id.index.max(self.view().applied_index)),
            snapshot_index: metrics.snapshot.map(|id| id.index),
            purged_index: metrics.purged.map(|id| id.index),
            members,
            disk_full: self.inner.db.space.is_full(),
            failed: metrics.running_state.as_ref().err().map(ToString::to_string),
        }
    }

    /// Takes a snapshot now, and purges the entries that it covers except for the last `keep`.
    ///
    /// Both also happen automatically, at the thresholds in [`Config`].
    pub async fn snapshot_and_purge(&self, keep: u64) -> Result<(), MemberError> {
        let raft = &self.inner.raft;
        let applied = self.view().applied_index;
        raft.trigger().snapshot().await.map_err(stopped)?;
        raft.wait(Some(CATCH_UP_TIMEOUT))
            .metrics(|metrics| metrics.snapshot.is_some_and(|id| id.index >= applied), "a snapshot is marked")
            .await
            .map_err(|error| MemberError::Stopped(error.to_string()))?;
        let Some(upto) = applied.checked_sub(keep) else { return Ok(()) };
        raft.trigger().purge_log(upto).await.map_err(stopped)
    }

    /// Stops Raft on this member and syncs the disk.
    ///
    /// The database is closed when the last clone of the store and the last [`Store::mirror`] are dropped.
    pub async fn shutdown(&self) {
        // This comes first, because a write that waits for disk space would otherwise hold up the shutdown.
        self.inner.stop.store(true, Ordering::Relaxed);
        let tasks = std::mem::take(&mut *self.inner.tasks.lock());
        for task in tasks {
            task.abort();
            #[expect(clippy::let_underscore_must_use, reason = "the task has been told to end")]
            let _ = task.await;
        }
        if let Err(error) = self.inner.raft.shutdown().await {
            tracing::warn!(%error, "Raft did not shut down cleanly");
        }
        if tokio::time::timeout(CLOSE_TIMEOUT, self.wait_for_db_release()).await.is_err() {
            tracing::warn!("the database is still in use after the shutdown");
        }
        if let Err(error) = blocking(|| self.inner.db.sync()) {
            tracing::warn!(%error, "cannot sync the mirror's last writes; the next start replays them from the log");
        }
    }

    /// Waits for Raft's tasks, the writer and the readers of snapshots, which hold the database slightly longer than
    /// Raft itself.
    async fn wait_for_db_release(&self) {
        while Arc::strong_count(&self.inner.db) > OWN_DB_REFERENCES {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
}

/// Returns true if a [`Status::failed`] is due to a damaged file. Raft keeps only the text of RocksDB's error.
pub fn is_damage(why: &str) -> bool {
    why.contains("Corruption")
}

/// Is neither generic nor `async`, so that openraft is compiled once, with this crate, and not with each program.
fn start_raft(
    node_id: u64,
    config: Arc<openraft::Config>,
    network: Network,
    log: LogStore,
    machine: StateMachine,
) -> BoxFuture<'static, Result<Raft, RaftError<TypeConfig, ConfigError>>> {
    Raft::new(node_id, config, network, log, machine).boxed()
}

fn replay_failed(error: impl std::fmt::Display) -> OpenError {
    OpenError::Raft(format!("the log was not replayed: {error}"))
}
