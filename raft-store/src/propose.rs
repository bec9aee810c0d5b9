//! Proposes entries, and turns openraft's results into [`ProposeError`]s.
//!
//! openraft would let a proposal wait for ever while the disk is full or a majority is silent. Here the wait ends in
//! both cases, with an error that says whether the entry may still be applied.

use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, Fatal, ForwardReason, ForwardToLeader, RaftError};
use openraft::raft::{WriteOption, WriteResponse};
use tokio::time::Instant;

use crate::apply::Apply;
use crate::config::Config;
use crate::error::ProposeError;
use crate::handle::{Role, Store};
use crate::network::Member;
use crate::space::Room;
use crate::types::{Payload, Reply, TypeConfig};

/// The pause before a leader without a lease tries a write again.
const LEASE_RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// The index of an applied entry and the application's response to it.
type ProposeResult<A> = Result<(u64, <A as Apply>::Response), ProposeError>;

impl<A: Apply> Store<A> {
    /// Proposes an entry, and waits until a majority has it on disk and this member has applied it.
    ///
    /// Returns the entry's index and the application's response. Concurrent proposals share one sync of the disk.
    ///
    /// The entry may still be applied after [`ProposeError::Uncertain`], after [`ProposeError::DiskFull`] with
    /// `maybe_applied`, and if the future is dropped.
    pub async fn propose(&self, entry: impl Into<Bytes>) -> Result<(u64, A::Response), ProposeError> {
        self.propose_one(entry.into(), Room::Enough).await
    }

    /// Proposes an entry that frees resources. Unlike [`Store::propose`], this also works while the disk is too full
    /// for other entries, and may then take some seconds.
    pub async fn propose_freeing(&self, entry: impl Into<Bytes>) -> Result<(u64, A::Response), ProposeError> {
        self.propose_one(entry.into(), Room::Reserved).await
    }

    /// Proposes several entries in order, with one message to Raft, and returns their results in the same order.
    ///
    /// The outer error applies to all entries. Both kinds of error mean what they mean for [`Store::propose`].
    pub async fn propose_many(
        &self,
        entries: impl IntoIterator<Item = Bytes>,
    ) -> Result<Vec<Result<(u64, A::Response), ProposeError>>, ProposeError> {
        let payloads = entries.into_iter().map(|entry| self.admit(entry, Room::Enough));
        let payloads = payloads.collect::<Result<Vec<_>, _>>()?;
        self.unless_stuck(self.write_many(&payloads), Room::Enough).await
    }

    /// Returns true while [`Store::propose`] refuses entries because the disk is full.
    pub fn is_disk_full(&self) -> bool {
        self.inner.db.space.is_full()
    }

    async fn propose_one(&self, entry: Bytes, needed: Room) -> ProposeResult<A> {
        let payload = self.admit(entry, needed)?;
        self.unless_stuck(self.write_one(&payload), needed).await
    }

    /// Refuses an entry that is too large, or for which the disk has less than the `needed` room.
    fn admit(&self, entry: Bytes, needed: Room) -> Result<Payload, ProposeError> {
        let max = self.inner.config.max_entry_bytes;
        if entry.len() > max {
            return Err(ProposeError::TooLarge { bytes: entry.len(), max });
        }
        if self.inner.db.space.room() < needed {
            let (free_mib, needed_mib) = self.inner.db.space.free_and_needed_mib();
            return Err(ProposeError::DiskFull { free_mib, needed_mib, maybe_applied: false });
        }
        Ok(Payload(entry))
    }

    async fn write_one(&self, payload: &Payload) -> ProposeResult<A> {
        let lease = LeaseWait::new(&self.inner.config);
        loop {
            match self.inner.raft.client_write(payload.clone()).await {
                Ok(written) => return Ok((written.log_id.index, downcast_reply(written.data)?)),
                Err(RaftError::APIError(error)) if lease.wait_to_retry(&error).await => {}
                Err(RaftError::APIError(error)) => return Err(write_error(error)),
                Err(RaftError::Fatal(fatal)) => return Err(fatal_error(fatal)),
            }
        }
    }

    async fn write_many(&self, payloads: &[Payload]) -> Result<Vec<ProposeResult<A>>, ProposeError> {
        let lease = LeaseWait::new(&self.inner.config);
        loop {
            let results = self
                .inner
                .raft
                .client_write_many(payloads.to_vec(), WriteOption::default())
                .await
                .map_err(fatal_error)?;
            let results: Vec<_> = results.collect().await;
            // Without a lease all entries are refused before any is in the log, so the first result tells for all.
            if let Some(Ok(Err(error))) = results.first()
                && lease.wait_to_retry(error).await
            {
                continue;
            }
            let results = results.into_iter().map(|result| match result {
                Ok(Ok(WriteResponse { log_id, response, .. })) => Ok((log_id.index, downcast_reply(response)?)),
                Ok(Err(error)) => Err(write_error(error)),
                Err(fatal) => Err(fatal_error(fatal)),
            });
            return Ok(results.collect());
        }
    }

    /// Runs `write`, but stops waiting when the disk has less than the `needed` room or the majority is lost.
    async fn unless_stuck<T>(
        &self,
        write: impl Future<Output = Result<T, ProposeError>>,
        needed: Room,
    ) -> Result<T, ProposeError> {
        if self.stays_cut_off().await {
            return Err(ProposeError::NotLeader { leader: None });
        }
        let mut room = self.inner.db.space.watch();
        tokio::select! {
            // A result that is ready takes precedence over the state of the disk.
            biased;
            result = write => result,
            _ = room.wait_for(|room| *room < needed) => {
                let (free_mib, needed_mib) = self.inner.db.space.free_and_needed_mib();
                Err(ProposeError::DiskFull { free_mib, needed_mib, maybe_applied: true })
            }
            () = self.wait_for_lost_majority() => Err(ProposeError::Uncertain { leader: None }),
        }
    }

    /// Returns true if this member is the elected leader, and no majority answers it even after a short wait.
    ///
    /// Returns false for a follower, whose requests Raft itself refuses.
    pub(crate) async fn stays_cut_off(&self) -> bool {
        let mut role = self.watch_role();
        let reconnected = role.wait_for(|role| !self.is_cut_off(role));
        tokio::time::timeout(self.inner.config.election_max, reconnected).await.is_err()
    }

    fn is_cut_off(&self, role: &Role) -> bool {
        !role.is_leader && self.inner.raft.server_metrics().borrow_watched().state == ServerState::Leader
    }

    /// Completes when this member has led, no longer leads, and Raft has not heard from another leader.
    pub(crate) async fn wait_for_lost_majority(&self) {
        let mut role = self.watch_role();
        let has_led = role.wait_for(|role| role.is_leader).await.is_ok();
        if has_led && role.wait_for(|role| role.leader.is_none() || self.is_cut_off(role)).await.is_ok() {
            return;
        }
        // The channel is closed because Raft has stopped. The request itself reports why.
        std::future::pending().await
    }
}

/// Retries a write while the leader waits for a majority.
///
/// A leader refuses writes until a majority has answered it once, and again after a majority has been silent for a
/// while. It changes the membership only once the first entry of its term is committed. After an election both last
/// some milliseconds, and clients need not notice them.
pub(crate) struct LeaseWait {
    deadline: Instant,
}

impl LeaseWait {
    pub(crate) fn new(config: &Config) -> Self {
        Self { deadline: Instant::now() + config.election_max }
    }

    /// Pauses and returns true if `error` is such a wait and the deadline has not passed.
    pub(crate) async fn wait_to_retry(&self, error: &ClientWriteError<TypeConfig>) -> bool {
        if !awaits_majority(error) || Instant::now() >= self.deadline {
            return false;
        }
        tokio::time::sleep(LEASE_RETRY_INTERVAL).await;
        true
    }
}

pub(crate) fn awaits_majority(error: &ClientWriteError<TypeConfig>) -> bool {
    match error {
        ClientWriteError::ForwardToLeader(forward) => forward.reason == ForwardReason::LeaseExpired,
        ClientWriteError::ChangeMembershipError(ChangeMembershipError::UncommittedLeaderLog(_)) => true,
        _ => false,
    }
}

/// Returns the member to which a refused request should be sent, if one is known.
pub(crate) fn leader_of(forward: &ForwardToLeader<TypeConfig>) -> Option<Member> {
    if forward.reason == ForwardReason::LeaseExpired {
        // openraft names this very member, whose majority is silent.
        return None;
    }
    Some(Member { node_id: forward.leader_id?, addr: forward.leader_node.as_ref()?.addr.clone() })
}

/// Recovers the application's response from the type-erased reply that went through Raft.
fn downcast_reply<R: 'static>(reply: impl Into<Option<Reply>>) -> Result<R, ProposeError> {
    if let Some(Reply(Some(response))) = reply.into()
        && let Ok(response) = response.downcast::<R>()
    {
        return Ok(*response);
    }
    Err(ProposeError::Storage("the entry was applied without an answer".into()))
}

fn write_error(error: ClientWriteError<TypeConfig>) -> ProposeError {
    match error {
        ClientWriteError::ForwardToLeader(forward) => ProposeError::NotLeader { leader: leader_of(&forward) },
        ClientWriteError::LogEntryDiscarded(forward) => ProposeError::Uncertain { leader: leader_of(&forward) },
        other => ProposeError::Storage(other.to_string()),
    }
}

fn fatal_error(fatal: Fatal<TypeConfig>) -> ProposeError {
    match fatal {
        Fatal::Stopped => ProposeError::Shutdown,
        other => ProposeError::Storage(other.to_string()),
    }
}
