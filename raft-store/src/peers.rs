//! Each member asks the others for their status, and a leader that is impaired hands over to one that is not.
//!
//! These messages do not pass through openraft, so a member answers them even while its disk holds up Raft's core.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Weak;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use prost::Message;
use tokio::time::{Instant, sleep, timeout};

use crate::apply::Apply;
use crate::codec::{self, Kind};
use crate::election::SLOW_DISK_TIMEOUT;
use crate::handle::{Inner, Status, Store};
use crate::network::{Envelope, Lane, Member, TransportError};

pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(500);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// The time that a handover gets before the next is tried.
const HANDOVER_INTERVAL: Duration = Duration::from_secs(3);
/// No proposal is accepted while the next leader catches up, so it must not lack more entries than this.
const SUCCESSOR_LAG_MAX: u64 = 100;

/// The reason why a member that answers should not lead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Impairment {
    DiskFull,
    DiskHangs,
    StateDiffers,
}

impl fmt::Display for Impairment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::DiskFull => "its disk is full",
            Self::DiskHangs => "its disk does not finish a write",
            Self::StateDiffers => "its state differs from the others', and is being rebuilt",
        })
    }
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct PeerStatus {
    /// The member's [`Apply::version`].
    #[prost(uint32, tag = "1")]
    pub version: u32,
    /// Set while the member leads a majority.
    #[prost(uint64, optional, tag = "2")]
    pub leads_term: Option<u64>,
    #[prost(message, optional, tag = "3")]
    pub digest: Option<StateDigest>,
    #[prost(bool, tag = "4")]
    pub differs: bool,
    #[prost(bool, tag = "5")]
    pub is_disk_full: bool,
    #[prost(bool, tag = "6")]
    pub disk_hangs: bool,
    #[prost(bool, tag = "7")]
    pub was_rebuilt: bool,
    /// See [`Store::set_degraded`].
    #[prost(bool, tag = "8")]
    pub is_degraded: bool,
}

impl PeerStatus {
    fn impairment(&self) -> Option<Impairment> {
        let flags = [
            (self.differs, Impairment::StateDiffers),
            (self.is_disk_full, Impairment::DiskFull),
            (self.disk_hangs, Impairment::DiskHangs),
        ];
        flags.into_iter().find_map(|(is_set, impairment)| is_set.then_some(impairment))
    }
}

/// The digest of a member's state after the entry at `index`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct StateDigest {
    #[prost(uint64, tag = "1")]
    pub index: u64,
    #[prost(bytes = "vec", tag = "2")]
    pub bytes: Vec<u8>,
}

/// A member's knowledge of the others, and of how its state compares with theirs.
#[derive(Default)]
pub(crate) struct Peers {
    /// The members that have answered the last request, by id.
    pub statuses: BTreeMap<u64, PeerStatus>,
    pub own_digest: Option<StateDigest>,
    pub differs: bool,
    /// See [`Store::was_rebuilt`].
    pub was_rebuilt: bool,
    /// See [`Store::set_degraded`].
    pub degraded_patience: Option<Duration>,
}

impl Peers {
    /// Returns the term and the id of the member that says that it leads.
    pub(crate) fn leader(&self) -> Option<(u64, u64)> {
        self.statuses.iter().filter_map(|(id, status)| Some((status.leads_term?, *id))).max()
    }
}

/// Keeps [`Peers::statuses`] current, and hands over while this member is a leader that is impaired or degraded.
pub(crate) async fn watch_peers<A: Apply>(inner: Weak<Inner<A>>) {
    let mut next_handover = Instant::now();
    let mut replaceable_since = None;
    loop {
        sleep(POLL_INTERVAL).await;
        let Some(store) = inner.upgrade().map(|inner| Store { inner }) else { return };
        // This is read first, so that a member on the same full disk does not seem to have room.
        let impairment = store.own_status().impairment();
        store.ask_statuses().await;
        let status = store.status();
        let successor = store.successor(&status).filter(|_| status.role.is_leader);
        let has_better = successor.is_some_and(|successor| !store.is_degraded(successor));
        let patience = store.inner.peers.borrow().degraded_patience.filter(|_| has_better);
        replaceable_since = patience.map(|_| replaceable_since.unwrap_or_else(Instant::now));
        let is_overdue = replaceable_since.zip(patience).is_some_and(|(since, patience)| since.elapsed() >= patience);
        if let Some(successor) = successor
            && (impairment.is_some() || is_overdue)
            && next_handover <= Instant::now()
        {
            let why = impairment
                .map_or_else(|| "it lacks a service that the other reaches".to_owned(), |why| why.to_string());
            tracing::warn!(why, successor, "this member cannot lead; handing over");
            next_handover = Instant::now() + HANDOVER_INTERVAL;
            let asked = timeout(ANSWER_TIMEOUT, store.transfer_leadership(successor)).await;
            if asked != Ok(Ok(())) {
                tracing::warn!(?asked, "cannot hand over; retrying");
            }
        }
    }
}

impl<A: Apply> Store<A> {
    /// Returns why a member should not lead. `None` also means that it has not said.
    pub fn impairment_of(&self, node_id: u64) -> Option<Impairment> {
        self.status_of(node_id)?.impairment()
    }

    /// Returns a member's [`Apply::version`], if it has said that.
    pub fn version_of(&self, node_id: u64) -> Option<u32> {
        let polled = self.status_of(node_id).map(|status| status.version);
        polled.or_else(|| Some(self.last_answer(node_id)?.version))
    }

    /// Says that this member lacks a service which a leader needs for a part of its work, or with `None` that it does not.
    ///
    /// As the leader, it hands over once another has had that service for `patience`. That time keeps an outage which
    /// all members notice, one after the other, from changing the leader.
    pub fn set_degraded(&self, patience: Option<Duration>) {
        self.inner
            .peers
            .send_if_modified(|peers| std::mem::replace(&mut peers.degraded_patience, patience) != patience);
    }

    fn is_degraded(&self, node_id: u64) -> bool {
        self.status_of(node_id).is_some_and(|status| status.is_degraded)
    }

    /// Returns whether a member still has the database from before a rebuild, in a folder `diverged-N`.
    pub fn was_rebuilt(&self, node_id: u64) -> bool {
        self.status_of(node_id).is_some_and(|status| status.was_rebuilt)
    }

    pub(crate) fn status_of(&self, node_id: u64) -> Option<PeerStatus> {
        if node_id == self.inner.config.node_id {
            return Some(self.own_status());
        }
        self.inner.peers.borrow().statuses.get(&node_id).cloned()
    }

    pub(crate) fn own_status(&self) -> PeerStatus {
        let role = self.watch_role().borrow().clone();
        let is_disk_full = self.is_disk_full();
        let peers = self.inner.peers.borrow();
        PeerStatus {
            version: self.inner.version,
            leads_term: role.is_leader.then_some(role.term),
            digest: peers.own_digest.clone(),
            differs: peers.differs,
            is_disk_full,
            disk_hangs: self
                .inner
                .db
                .syncing_since
                .lock()
                .is_some_and(|since| since.elapsed() > SLOW_DISK_TIMEOUT.start),
            was_rebuilt: peers.was_rebuilt,
            is_degraded: peers.degraded_patience.is_some(),
        }
    }

    async fn ask_statuses(&self) {
        let Status { node_id, members, .. } = self.status();
        let others = members.into_iter().map(|status| status.member).filter(|member| member.node_id != node_id);
        let answers = join_all(others.map(|member| async move {
            let answer = self.ask(&member, Kind::StatusRequest, ANSWER_TIMEOUT).await.ok()?;
            Some((member.node_id, codec::decode(Kind::StatusResponse, answer).ok()?))
        }));
        let statuses = answers.await.into_iter().flatten().collect();
        self.inner.peers.send_modify(|peers| peers.statuses = statuses);
    }

    /// Returns a voter that can take over from this leader, if possible one that is not degraded.
    fn successor(&self, status: &Status) -> Option<u64> {
        let least_index = status.last_log_index?.saturating_sub(SUCCESSOR_LAG_MAX);
        let current = status.members.iter().filter(|other| other.voter && other.matched_index >= Some(least_index));
        let able = current.map(|other| other.member.node_id).filter(|id| {
            self.last_answer(*id).is_some_and(|answer| answer.age < ANSWER_TIMEOUT)
                && self.inner.peers.borrow().statuses.get(id).is_some_and(|reported| reported.impairment().is_none())
        });
        able.min_by_key(|id| self.is_degraded(*id))
    }

    /// Sends a request that consists of its envelope.
    pub(crate) async fn ask(&self, member: &Member, kind: Kind, longest: Duration) -> Result<Bytes, TransportError> {
        let call = self.inner.transport.call(member, Lane::Log, self.envelope_for(member, kind), longest);
        timeout(longest, call).await.unwrap_or(Err(TransportError::Timeout))
    }

    pub(crate) fn envelope_for(&self, member: &Member, kind: Kind) -> Bytes {
        let config = &self.inner.config;
        codec::encode(kind, &Envelope { cluster: config.cluster.clone(), from: config.node_id, to: member.node_id })
            .into()
    }
}
