//! The handle of a member: open, propose, read, change members, shut down.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{
    ClientWriteError, Fatal, ForwardReason, ForwardToLeader, InitializeError, LinearizableReadError, RaftError,
};
use openraft::raft::{ClientWriteResponse, WriteResponse};
use openraft::{BasicNode, ChangeMembers, ReadPolicy, ServerState};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::adopt::adopt;
use crate::apply::{Apply, Published, Publisher};
use crate::config::Config;
use crate::db::Db;
use crate::election::{Contact, watch_over};
use crate::error::{MemberError, OpenError, ProposeError, ReadError};
use crate::log::{LogStore, Tail};
use crate::machine::{Machine, blocking};
use crate::mirror::{MirrorRead, Table};
use crate::network::{Member, Network, Transport};
use crate::snapshot::Stage;
use crate::space::Room;
use crate::types::{C, Payload, Raft};

/// How long a linearizable read waits for the state to catch up.
const READ_WAIT: Duration = Duration::from_secs(5);
/// How long a new leader waits before it tries a write again that it could not take yet.
const LEASE_RETRY: Duration = Duration::from_millis(5);
/// How often the log's weight is looked at.
const HOUSEKEEPING: Duration = Duration::from_secs(1);
/// How long a shutdown waits for Raft's tasks to let go of the database.
const CLOSE_WAIT: Duration = Duration::from_secs(10);

/// One member of the cluster: its log, its state and its part in Raft. Clones are the same member.
pub struct Store<A: Apply> {
    inner: Arc<Inner<A>>,
}

impl<A: Apply> Clone for Store<A> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone() }
    }
}

pub(crate) struct Inner<A: Apply> {
    pub raft: Raft,
    pub config: Config,
    pub stage: Arc<Stage>,
    pub contact: Contact,
    /// [`Apply::version`].
    pub version: u32,
    db: Arc<Db>,
    stop: Arc<AtomicBool>,
    published: Arc<ArcSwap<Published<A::View>>>,
    applied: watch::Receiver<u64>,
    role: watch::Receiver<Role>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

/// Who leads, as this member knows it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Role {
    /// True if this member leads. In [`Store::watch_role`] it takes a majority that answers it, too.
    pub is_leader: bool,
    /// The leader, if one is known.
    pub leader: Option<Member>,
    /// The current term.
    pub term: u64,
}

/// How a member does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// This member's number.
    pub node_id: u64,
    /// Who leads.
    pub role: Role,
    /// The index of the log's last entry; `None` when it never had one.
    pub last_log_index: Option<u64>,
    /// The index of the last applied entry.
    pub applied_index: Option<u64>,
    /// The index that the last snapshot covers.
    pub snapshot_index: Option<u64>,
    /// The index up to which the log was purged.
    pub purged_index: Option<u64>,
    /// All members, by number.
    pub members: Vec<MemberStatus>,
    /// True while writes are refused for lack of room on the disk.
    pub disk_full: bool,
    /// What stopped this member, if something did. It must be restarted.
    pub failed: Option<String>,
}

/// One member in a [`Status`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberStatus {
    /// Who it is.
    pub member: Member,
    /// True if it votes; a learner only follows.
    pub voter: bool,
    /// On the leader: the last entry that is known to be in this member's log.
    pub matched_index: Option<u64>,
}

/// What a leader last heard from a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastAnswer {
    /// How long ago.
    pub age: Duration,
    /// Its [`Apply::version`]; 0 if it says none.
    pub version: u32,
}

impl<A: Apply> Store<A> {
    /// Opens the store in `config.dir` (a new one if there is none), loads `app` from its mirror and takes part in Raft.
    /// Alone in its cluster, it leads and has replayed its log when this returns. Needs a tokio runtime.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub async fn open(config: Config, app: A, transport: Arc<dyn Transport>) -> Result<Self, OpenError> {
        let raft_config = Arc::new(config.raft()?);
        let path = config.dir.join("db");
        let damaged = |e: std::io::Error| OpenError::Damaged { path: path.clone(), detail: e.to_string() };
        let stop = Arc::new(AtomicBool::new(false));
        let db = Arc::new(blocking(|| Db::open(&config))?);
        if let Some(addr) = &config.adopt_at {
            blocking(|| adopt(&db, &config, addr)).map_err(damaged)?;
        }
        let stage = Stage::new(db.clone());
        let published = Arc::new(ArcSwap::from_pointee(Published { applied_index: 0, view: app.view() }));
        let (applied_sender, applied) = watch::channel(0);
        let (contact, version) = (Contact::default(), app.version());
        let app = Publisher { app, published: published.clone(), applied: applied_sender };
        let machine = blocking(|| Machine::open(db.clone(), Box::new(app), stage.clone(), stop.clone()))
            .map_err(OpenError::Load)?;
        let log = LogStore::open(db.clone(), config.cache_mib << 20, stop.clone()).map_err(damaged)?;
        let tail = log.tail();
        let network = Network {
            transport,
            cluster: config.cluster.clone(),
            node_id: config.node_id,
            max_message_bytes: config.max_message_bytes,
            contact: contact.clone(),
        };
        let raft = Raft::new(config.node_id, raft_config, network, log, machine).await.map_err(|e| match e {
            Fatal::StorageError(e) => OpenError::Damaged { path: path.clone(), detail: e.to_string() },
            other => OpenError::Raft(other.to_string()),
        })?;
        let (role_sender, role) = watch::channel(Role::default());
        let (majority_sender, has_majority) = watch::channel(false);
        let elections = watch_over(raft.clone(), config.clone(), contact.clone(), majority_sender);
        let tasks = vec![
            tokio::spawn(elections.map(drop)),
            tokio::spawn(follow_role(raft.clone(), has_majority, role_sender)),
            tokio::spawn(keep_house(
                raft.clone(),
                Arc::downgrade(&db),
                Arc::downgrade(&tail),
                config.keep_log_mib << 20,
            )),
        ];
        drop(tail);
        let tasks = Mutex::new(tasks);
        let inner = Inner { raft, config, stage, contact, version, db, stop, published, applied, role, tasks };
        let this = Self { inner: Arc::new(inner) };
        if let Err(error) = this.lead_if_alone().await {
            // The replay has read what the start did not. Raft says why it stopped only when it has.
            let _ = this.inner.raft.shutdown().await;
            let failed = this.inner.raft.metrics().borrow_watched().running_state.clone();
            return Err(match failed {
                Err(Fatal::StorageError(e)) if is_damage(&e.to_string()) => {
                    OpenError::Damaged { path, detail: e.to_string() }
                }
                Err(Fatal::StorageError(e)) => OpenError::Database { path, detail: e.to_string() },
                _ => error,
            });
        }
        Ok(this)
    }

    /// A sole voter need not wait for an election's timeout.
    async fn lead_if_alone(&self) -> Result<(), OpenError> {
        let raft = &self.inner.raft;
        // Asked of Raft's core: the metrics may not be there yet. The last membership may be in the log only.
        let voters = raft.with_raft_state(|state| state.membership_state.effective().voter_ids().collect::<Vec<u64>>());
        let voters = voters.await.map_err(|e| OpenError::Raft(e.to_string()))?;
        if voters != [self.inner.config.node_id] {
            return Ok(());
        }
        let failed = |e: String| OpenError::Raft(format!("the log was not replayed: {e}"));
        raft.trigger().elect(false).await.map_err(|e| failed(e.to_string()))?;
        let replayed = async {
            let wait = raft.wait(Some(self.inner.config.open_wait));
            wait.state(ServerState::Leader, "the only voter leads").await.map_err(|e| failed(e.to_string()))?;
            // The first entry of the new term commits all before it; this waits until it is applied.
            raft.ensure_linearizable(ReadPolicy::ReadIndex).await.map_err(|e| failed(e.to_string()))
        };
        let mut room = self.inner.db.space.watch();
        tokio::select! {
            biased;
            replayed = replayed => drop(replayed?),
            // Nothing can be written, not even a vote: reads can be served from what is there, and the rest follows
            // when there is room.
            _ = room.wait_for(|room| *room == Room::None) => tracing::warn!("the disk is full: started without leading"),
        }
        Ok(())
    }

    /// True if the store has members, and [`Store::initialize`] must not be called.
    ///
    /// # Errors
    /// The member has failed or is shut down.
    pub async fn is_initialized(&self) -> Result<bool, MemberError> {
        self.inner.raft.is_initialized().await.map_err(|e| MemberError::Stopped(e.to_string()))
    }

    /// All members, as this one's log has them; none: the store is pristine.
    ///
    /// # Errors
    /// The member has failed or is shut down.
    pub async fn members(&self) -> Result<Vec<Member>, MemberError> {
        // Not from the metrics: they may not be there yet.
        let members = self.inner.raft.with_raft_state(|state| {
            let nodes = state.membership_state.effective().nodes();
            nodes.map(|(id, node)| Member { node_id: *id, addr: node.addr.clone() }).collect()
        });
        members.await.map_err(|e| MemberError::Stopped(e.to_string()))
    }

    /// Makes this member a cluster of one, reachable for others at `addr`, if the store is pristine. Returns when it
    /// leads.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn initialize_single(&self, addr: &str) -> Result<(), MemberError> {
        if !self.is_initialized().await? {
            self.initialize(&[Member { node_id: self.inner.config.node_id, addr: addr.into() }]).await?;
        }
        let wait = self.inner.raft.wait(Some(self.inner.config.open_wait));
        let leads = wait.state(ServerState::Leader, "the only member leads").await;
        leads.map(drop).map_err(|e| MemberError::Refused(e.to_string()))
    }

    /// Makes a cluster of these members. To be called once, on one of them, while all are pristine.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn initialize(&self, members: &[Member]) -> Result<(), MemberError> {
        let nodes: BTreeMap<u64, BasicNode> =
            members.iter().map(|m| (m.node_id, BasicNode::new(m.addr.clone()))).collect();
        self.inner.raft.initialize(nodes).await.map_err(|e| match e {
            RaftError::APIError(InitializeError::NotAllowed(_)) => MemberError::AlreadyInitialized,
            RaftError::APIError(other) => MemberError::Refused(other.to_string()),
            RaftError::Fatal(fatal) => MemberError::Stopped(fatal.to_string()),
        })
    }

    /// Adds a member that follows without a vote, and waits until it has caught up. Only on the leader.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn add_learner(&self, member: &Member) -> Result<(), MemberError> {
        let node = BasicNode::new(member.addr.clone());
        self.change(|| self.inner.raft.add_learner(member.node_id, node.clone(), true)).await
    }

    /// Lets a member leave that has no vote. Only on the leader.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn remove_learner(&self, node_id: u64) -> Result<(), MemberError> {
        let leaves = BTreeSet::from([node_id]);
        self.change(|| self.inner.raft.change_membership(ChangeMembers::RemoveNodes(leaves.clone()), false)).await
    }

    /// Makes exactly these members the voters; all must have been added before. One change at a time. Only on the
    /// leader. Former voters leave the cluster.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn change_voters(&self, node_ids: &[u64]) -> Result<(), MemberError> {
        let voters: BTreeSet<u64> = node_ids.iter().copied().collect();
        self.change(|| self.inner.raft.change_membership(voters.clone(), false)).await
    }

    /// Tells the cluster that a member is reached elsewhere from now on. Only on the leader.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn move_member(&self, member: &Member) -> Result<(), MemberError> {
        let moved = BTreeMap::from([(member.node_id, BasicNode::new(member.addr.clone()))]);
        self.change(|| self.inner.raft.change_membership(ChangeMembers::SetNodes(moved.clone()), true)).await
    }

    async fn change<F>(&self, step: impl Fn() -> F) -> Result<(), MemberError>
    where
        F: Future<Output = Result<ClientWriteResponse<C>, RaftError<C, ClientWriteError<C>>>>,
    {
        let lease = Lease::new(&self.inner.config);
        loop {
            match step().await {
                Ok(_) => return Ok(()),
                // A change in two steps begins again at the one that was not taken.
                Err(RaftError::APIError(e)) if lease.not_yet(&e).await => {}
                Err(e) => return Err(member_error(e)),
            }
        }
    }

    /// Proposes an entry and waits until a majority has it on disk and it is applied here. Entries that are proposed
    /// at the same time share one sync of the disk.
    ///
    /// Returns the entry's index and the application's answer. An entry whose call is dropped may still be applied.
    ///
    /// # Errors
    /// See [`ProposeError`]; after `Uncertain`, and `DiskFull` with `maybe_applied`, the entry may still be applied.
    pub async fn propose(&self, entry: impl Into<Bytes>) -> Result<(u64, A::Response), ProposeError> {
        self.propose_with(entry.into(), Room::Enough).await
    }

    /// As [`Store::propose`], for an entry that frees resources: it is also taken while the disk is too full for others, and
    /// may then have to wait some seconds.
    ///
    /// # Errors
    /// As [`Store::propose`].
    pub async fn propose_freeing(&self, entry: impl Into<Bytes>) -> Result<(u64, A::Response), ProposeError> {
        self.propose_with(entry.into(), Room::Reserved).await
    }

    /// True while [`Store::propose`] refuses entries because the disk is full.
    pub fn is_disk_full(&self) -> bool {
        self.inner.db.space.is_full()
    }

    async fn propose_with(&self, entry: Bytes, needed: Room) -> Result<(u64, A::Response), ProposeError> {
        let entry = Payload(self.admit(entry, needed)?);
        let write = async {
            let lease = Lease::new(&self.inner.config);
            loop {
                match self.inner.raft.client_write(entry.clone()).await {
                    Ok(answer) => return Ok((answer.log_id.index, take(answer.data)?)),
                    Err(RaftError::APIError(e)) if lease.not_yet(&e).await => {}
                    Err(RaftError::APIError(e)) => return Err(write_error(e)),
                    Err(RaftError::Fatal(fatal)) => return Err(fatal_error(&fatal)),
                }
            }
        };
        self.unless_stuck(write, needed).await
    }

    /// Proposes several entries, in order, with one message to Raft. The answers come in the same order.
    ///
    /// # Errors
    /// As [`Store::propose`], for the entries as a whole; within, for each.
    pub async fn propose_many(
        &self,
        entries: impl IntoIterator<Item = Bytes>,
    ) -> Result<Vec<Result<(u64, A::Response), ProposeError>>, ProposeError> {
        let entries =
            entries.into_iter().map(|e| self.admit(e, Room::Enough).map(Payload)).collect::<Result<Vec<_>, _>>()?;
        let write = async {
            let lease = Lease::new(&self.inner.config);
            loop {
                let answers = self.inner.raft.client_write_many(entries.clone()).await.map_err(|e| fatal_error(&e))?;
                let answers: Vec<_> = answers.collect().await;
                // They are refused together or not at all, before any of them is in the log.
                if let Some(Ok(Err(e))) = answers.first()
                    && lease.not_yet(e).await
                {
                    continue;
                }
                let answer = |answer| match answer {
                    Ok(Ok(WriteResponse { log_id, response, .. })) => Ok((log_id.index, take(response)?)),
                    Ok(Err(e)) => Err(write_error(e)),
                    Err(fatal) => Err(fatal_error(&fatal)),
                };
                return Ok(answers.into_iter().map(answer).collect());
            }
        };
        self.unless_stuck(write, Room::Enough).await
    }

    /// Waits for a write, but not for room on the disk, nor for a majority that has stopped answering.
    async fn unless_stuck<T>(
        &self,
        write: impl Future<Output = Result<T, ProposeError>>,
        needed: Room,
    ) -> Result<T, ProposeError> {
        if !self.may_act().await {
            return Err(ProposeError::NotLeader { leader: None });
        }
        let mut room = self.inner.db.space.watch();
        // The write first: an answer that is there counts more than the disk's state.
        tokio::select! {
            biased;
            answer = write => answer,
            _ = room.wait_for(|room| *room < needed) => Err(self.disk_full(true)),
            () = self.majority_is_lost() => Err(ProposeError::Uncertain { leader: None }),
        }
    }

    /// False for a leader that no majority answers, after a short wait for one. Others are refused by Raft.
    async fn may_act(&self) -> bool {
        let is_cut_off = |role: &Role| {
            !role.is_leader && self.inner.raft.server_metrics().borrow_watched().state == ServerState::Leader
        };
        let mut role = self.watch_role();
        let settled = role.wait_for(|role| !is_cut_off(role)).map(drop);
        tokio::time::timeout(self.inner.config.election_max, settled).await.is_ok()
    }

    /// Ends when this member leads no more and knows of no other leader.
    async fn majority_is_lost(&self) {
        let mut role = self.watch_role();
        let led = role.wait_for(|role| role.is_leader).await.is_ok();
        if !led || role.wait_for(|role| role.leader.is_none()).await.is_err() {
            std::future::pending().await
        }
    }

    /// On the leader: how long ago it sent the last message that a majority answered. No other member has led until then.
    pub fn majority_silence(&self) -> Option<Duration> {
        self.inner.contact.heard().majority.map(|at| at.elapsed())
    }

    /// How long ago another member spoke to this one as its leader, if one has since the start.
    pub fn leader_silence(&self) -> Option<Duration> {
        self.inner.contact.heard().leader.map(|at| at.elapsed())
    }

    /// On the leader: a member's last answer, if it has given one.
    pub fn last_answer(&self, node_id: u64) -> Option<LastAnswer> {
        if node_id == self.inner.config.node_id {
            return Some(LastAnswer { age: Duration::ZERO, version: self.inner.version });
        }
        let (at, version) = *self.inner.contact.heard().answers.get(&node_id)?;
        Some(LastAnswer { age: at.elapsed(), version })
    }

    fn admit(&self, entry: Bytes, needed: Room) -> Result<Bytes, ProposeError> {
        let max = self.inner.config.max_entry_bytes;
        if entry.len() > max {
            return Err(ProposeError::TooLarge { bytes: entry.len(), max });
        }
        if self.inner.db.space.room() < needed {
            return Err(self.disk_full(false));
        }
        Ok(entry)
    }

    fn disk_full(&self, maybe_applied: bool) -> ProposeError {
        let (free_mib, needed_mib) = self.inner.db.space.free_and_needed_mib();
        ProposeError::DiskFull { free_mib, needed_mib, maybe_applied }
    }

    /// The newest view that was published here. On a follower, or on a leader that has lost its majority without
    /// knowing, it may be a little old; its index says how old.
    pub fn view(&self) -> Arc<Published<A::View>> {
        self.inner.published.load_full()
    }

    /// A view that contains every entry acknowledged before the call (read index). Only on the leader. Calls at the
    /// same time share one round to the followers.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn linearizable_view(&self) -> Result<Arc<Published<A::View>>, ReadError> {
        if !self.may_act().await {
            return Err(ReadError::NoQuorum);
        }
        let read = tokio::select! {
            biased;
            read = tokio::time::timeout(READ_WAIT, self.inner.raft.ensure_linearizable(ReadPolicy::ReadIndex)) => read,
            () = self.majority_is_lost() => return Err(ReadError::NoQuorum),
        };
        match read {
            Ok(Ok(_)) => Ok(self.view()),
            Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)))) => {
                Err(ReadError::NotLeader { leader: leader_of(&forward) })
            }
            Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)))) => Err(ReadError::NoQuorum),
            Ok(Err(RaftError::Fatal(Fatal::Stopped))) => Err(ReadError::Shutdown),
            Ok(Err(RaftError::Fatal(fatal))) => Err(ReadError::Storage(fatal.to_string())),
            Err(_) => Err(ReadError::Timeout(u64::try_from(READ_WAIT.as_millis()).unwrap_or(u64::MAX))),
        }
    }

    /// Follows the index of the last applied entry. The view is published before the index.
    pub fn watch_applied(&self) -> watch::Receiver<u64> {
        self.inner.applied.clone()
    }

    /// Follows who leads. The channel closes when this member has failed or is shut down.
    pub fn watch_role(&self) -> watch::Receiver<Role> {
        self.inner.role.clone()
    }

    /// Reads the mirror on disk, for tables that are not kept in memory. It is at most a batch ahead of [`Store::view`].
    pub fn mirror(&self) -> Arc<dyn MirrorRead + Send + Sync> {
        self.inner.db.clone()
    }

    /// Copies everything into a folder that is not there yet. The store goes on meanwhile.
    ///
    /// # Errors
    /// The folder can't be made, or is there.
    pub fn backup(&self, to: &std::path::Path) -> std::io::Result<()> {
        self.inner.db.copy_to(to)
    }

    /// Finds out whether the disk still takes writes, without writing. A file system that found itself damaged is read-only from
    /// then on, and a store that has nothing to write would never notice.
    ///
    /// # Errors
    /// It does not.
    pub fn check_disk(&self) -> std::io::Result<()> {
        self.inner.db.check_disk()
    }

    /// About how many bytes a table has on the disk.
    ///
    /// # Errors
    /// The store is damaged.
    pub fn size_of(&self, table: Table) -> std::io::Result<u64> {
        self.inner.db.size_of(table)
    }

    /// How this member does.
    pub fn status(&self) -> Status {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = &metrics.membership_config;
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let member = |(id, node): (&u64, &BasicNode)| MemberStatus {
            member: Member { node_id: *id, addr: node.addr.clone() },
            voter: voters.contains(id),
            matched_index: metrics.replication.as_ref().and_then(|r| r.get(id)).copied().flatten().map(|id| id.index),
        };
        Status {
            node_id: self.inner.config.node_id,
            role: Role {
                is_leader: metrics.state == ServerState::Leader,
                leader: metrics.current_leader.map(|node_id| Member {
                    node_id,
                    addr: membership.get_node(&node_id).map(|node| node.addr.clone()).unwrap_or_default(),
                }),
                term: metrics.current_term,
            },
            last_log_index: metrics.last_log_index,
            // Raft's own figure is a moment behind.
            applied_index: metrics.last_applied.map(|id| id.index.max(self.view().applied_index)),
            snapshot_index: metrics.snapshot.map(|id| id.index),
            purged_index: metrics.purged.map(|id| id.index),
            members: membership.nodes().map(member).collect(),
            disk_full: self.inner.db.space.is_full(),
            failed: metrics.running_state.as_ref().err().map(ToString::to_string),
        }
    }

    /// Marks a snapshot now and, up to it, purges the log but for `keep` entries. Without it both happen by themselves.
    ///
    /// # Errors
    /// The member has failed or is shut down.
    pub async fn snapshot_and_purge(&self, keep: u64) -> Result<(), MemberError> {
        let stopped = |e: String| MemberError::Stopped(e);
        let raft = &self.inner.raft;
        let target = Some(self.view().applied_index);
        raft.trigger().snapshot().await.map_err(|e| stopped(e.to_string()))?;
        let covered = |m: &openraft::RaftMetrics<C>| m.snapshot.map(|id| id.index) >= target;
        let wait = raft.wait(Some(READ_WAIT)).metrics(covered, "a snapshot is marked").await;
        wait.map_err(|e| stopped(e.to_string()))?;
        let Some(upto) = target.and_then(|index| index.checked_sub(keep)) else { return Ok(()) };
        raft.trigger().purge_log(upto).await.map_err(|e| stopped(e.to_string()))
    }

    /// Asks another voter to lead. Only on the leader.
    ///
    /// # Errors
    /// The member has failed or is shut down.
    pub async fn transfer_leadership(&self, node_id: u64) -> Result<(), MemberError> {
        self.inner.raft.trigger().transfer_leader(node_id).await.map_err(|e| MemberError::Stopped(e.to_string()))
    }

    /// Ends this member's part in Raft and syncs the disk. The database is closed when the last clone of the store and
    /// the last mirror are dropped.
    pub async fn shutdown(&self) {
        self.inner.stop.store(true, Ordering::Relaxed);
        let tasks = std::mem::take(&mut *self.inner.tasks.lock().unwrap_or_else(PoisonError::into_inner));
        for task in tasks {
            task.abort();
            let _ = task.await;
        }
        if let Err(e) = self.inner.raft.shutdown().await {
            tracing::warn!(error = %e, "Raft did not end as it should");
        }
        // Raft's tasks, the writer and a snapshot's reader hold the database a moment longer than Raft itself.
        let ours = 2;
        let closed = async {
            while Arc::strong_count(&self.inner.db) > ours {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        if tokio::time::timeout(CLOSE_WAIT, closed).await.is_err() {
            tracing::warn!("the database is still in use after the shutdown");
        }
        if let Err(e) = blocking(|| self.inner.db.sync()) {
            tracing::warn!(error = %e, "the last writes were not synced; the log has them");
        }
    }

    pub(crate) fn inner(&self) -> &Inner<A> {
        &self.inner
    }
}

/// A leader takes no writes until a majority has answered it once, and again when none did for a while. The first takes
/// some milliseconds, and no client need hear of it.
struct Lease {
    until: Instant,
}

impl Lease {
    fn new(config: &Config) -> Self {
        Self { until: Instant::now() + config.election_max }
    }

    /// True if the write was refused for want of a lease, and may be tried again now.
    async fn not_yet(&self, error: &ClientWriteError<C>) -> bool {
        let ClientWriteError::ForwardToLeader(forward) = error else { return false };
        if forward.reason != ForwardReason::LeaseExpired || Instant::now() >= self.until {
            return false;
        }
        tokio::time::sleep(LEASE_RETRY).await;
        true
    }
}

/// True if the reason why a member has failed is a damaged file. Raft keeps only the text of RocksDB's error.
pub fn is_damage(why: &str) -> bool {
    why.contains("Corruption")
}

fn write_error(error: ClientWriteError<C>) -> ProposeError {
    match error {
        ClientWriteError::ForwardToLeader(forward) => ProposeError::NotLeader { leader: leader_of(&forward) },
        ClientWriteError::LogEntryDiscarded(forward) => ProposeError::Uncertain { leader: leader_of(&forward) },
        other => ProposeError::Storage(other.to_string()),
    }
}

/// The application's answer out of Raft's envelope.
fn take<R: 'static>(reply: impl Into<Option<crate::types::Reply>>) -> Result<R, ProposeError> {
    let reply = reply.into().and_then(|reply| reply.0);
    let reply = reply.and_then(|reply| reply.downcast::<R>().ok());
    reply.map(|reply| *reply).ok_or_else(|| ProposeError::Storage("the entry was applied without an answer".into()))
}

fn fatal_error(fatal: &Fatal<C>) -> ProposeError {
    match fatal {
        Fatal::Stopped => ProposeError::Shutdown,
        other => ProposeError::Storage(other.to_string()),
    }
}

fn leader_of(forward: &ForwardToLeader<C>) -> Option<Member> {
    if forward.reason == ForwardReason::LeaseExpired {
        // This very member led, but its majority is silent.
        return None;
    }
    let (node_id, node) = (forward.leader_id?, forward.leader_node.as_ref()?);
    Some(Member { node_id, addr: node.addr.clone() })
}

fn member_error(error: RaftError<C, ClientWriteError<C>>) -> MemberError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(f) | ClientWriteError::LogEntryDiscarded(f)) => {
            MemberError::NotLeader { leader: leader_of(&f) }
        }
        RaftError::APIError(other) => MemberError::Refused(other.to_string()),
        RaftError::Fatal(fatal) => MemberError::Stopped(fatal.to_string()),
    }
}

/// Publishes who leads whenever it changes.
async fn follow_role(raft: Raft, mut has_majority: watch::Receiver<bool>, role: watch::Sender<Role>) {
    let mut metrics = raft.server_metrics();
    loop {
        let now = {
            // The reference must not live across an await: it blocks Raft's core.
            let m = metrics.borrow_watched();
            let is_elected = m.state == ServerState::Leader;
            let is_leader = is_elected && (*has_majority.borrow() || m.membership_config.voter_ids().eq([m.id]));
            Role {
                is_leader,
                leader: m.current_leader.filter(|_| is_leader || !is_elected).map(|node_id| Member {
                    node_id,
                    addr: m.membership_config.get_node(&node_id).map(|node| node.addr.clone()).unwrap_or_default(),
                }),
                term: m.vote.leader_id.term,
            }
        };
        role.send_if_modified(|old| {
            let changed = *old != now;
            *old = now;
            changed
        });
        tokio::select! {
            changed = metrics.changed() => if changed.is_err() { return },
            Ok(()) = has_majority.changed() => {}
        }
    }
}

/// Fills the disk's reserve again, resumes compactions, and purges a log that weighs too much before its number of entries would.
async fn keep_house(raft: Raft, db: Weak<Db>, tail: Weak<Tail>, max_bytes: u64) {
    loop {
        tokio::time::sleep(HOUSEKEEPING).await;
        if let Some(db) = db.upgrade() {
            db.space.refill();
            if let Err(error) = db.resume_compactions() {
                tracing::warn!(%error, "compactions stay paused for now");
            }
        }
        let Some((bytes, last)) = tail.upgrade().map(|tail| tail.weight()) else { return };
        let (applied, purged) = {
            let metrics = raft.metrics();
            let m = metrics.borrow_watched();
            (m.last_applied.map(|id| id.index), m.purged.map_or(0, |id| id.index))
        };
        let (Some(last), Some(applied)) = (last, applied) else { continue };
        if bytes <= max_bytes {
            continue;
        }
        // Half of it goes, so that the next time is not at once. Only what a snapshot covers is purged.
        let upto = (purged + last.saturating_sub(purged) / 2).min(applied);
        let asked = async {
            raft.trigger().snapshot().await?;
            raft.trigger().purge_log(upto).await
        };
        if asked.await.is_err() {
            return;
        }
    }
}
