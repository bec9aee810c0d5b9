//! The sending side of the protocol between members, and its messages.
//!
//! A [`Transport`] carries opaque bytes. [`Connection`] encodes openraft's requests into them with [`codec`], and
//! [`crate::serve`] answers them on the peer.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{BasicNode, OptionalSend};
use prost::Message;
use tokio::time::Instant;

use crate::codec::{self, Kind, invalid_data};
use crate::election::{Contact, PeerResponse, SLOW_DISK_TIMEOUT};
use crate::snapshot::{SnapshotData, SnapshotStream};
use crate::types::{LogId, StoredMembership, TypeConfig, Vote};

/// A message with entries times out if it is transferred more slowly than this.
const BYTES_PER_SECOND_MIN: usize = 256 << 10;
/// The allowance for the fields of an [`AppendRequest`] other than its entries.
const APPEND_OVERHEAD_BYTES: usize = 256;
/// The allowance for the tag and the length before each entry in an [`AppendRequest`].
const ENTRY_FRAMING_BYTES: usize = 8;

/// A future that a [`Transport`] returns.
pub type TransportFuture<'a> = Pin<Box<dyn Future<Output = Result<Bytes, TransportError>> + Send + 'a>>;

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Member {
    pub node_id: u64,
    /// The address at which the member's transport listens.
    pub addr: String,
}

impl Member {
    /// Returns the member with this id. Its address is empty if `membership` does not list it.
    pub(crate) fn look_up(node_id: u64, membership: &StoredMembership) -> Self {
        let addr = membership.get_node(&node_id).map(|node| node.addr.clone()).unwrap_or_default();
        Self { node_id, addr }
    }
}

/// The class of a message. A transport may use a separate connection for each lane, so that a large message does not
/// delay a heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Lane {
    /// Votes and heartbeats, which are small and urgent.
    Control,
    Log,
    Snapshot,
}

/// Carries bytes to other members. The receiving side passes them to [`crate::Store::serve`] or
/// [`crate::Store::serve_snapshot`], and sends the response back.
///
/// A transport need not check that it has reached the right member: every message names its cluster and its recipient,
/// and others refuse it. It must not deliver a message twice, nor a response to the wrong request.
pub trait Transport: Send + Sync + 'static {
    /// Sends `request` and waits for the response.
    fn call<'a>(&'a self, peer: &'a Member, lane: Lane, request: Bytes, timeout: Duration) -> TransportFuture<'a>;

    /// Sends the chunks of a snapshot in order, and waits for the response. `timeout` applies to the whole transfer.
    fn send_snapshot<'a>(&'a self, peer: &'a Member, chunks: SnapshotStream, timeout: Duration) -> TransportFuture<'a>;
}

/// The reason why a message got no response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransportError {
    /// There is no connection. Raft backs off before each further attempt.
    #[error("the peer cannot be reached: {0}")]
    Unreachable(String),
    /// The connection broke, or the peer could not serve the request. Raft tries again at once.
    #[error("the request failed: {0}")]
    Failed(String),
    #[error("the peer did not answer in time")]
    Timeout,
}

/// A transport that reaches nobody, for a cluster of one.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoTransport;

impl Transport for NoTransport {
    fn call<'a>(&'a self, peer: &'a Member, _: Lane, _: Bytes, _: Duration) -> TransportFuture<'a> {
        Box::pin(async move { Err(TransportError::Unreachable(format!("no transport leads to {}", peer.addr))) })
    }

    fn send_snapshot<'a>(&'a self, peer: &'a Member, _: SnapshotStream, timeout: Duration) -> TransportFuture<'a> {
        self.call(peer, Lane::Snapshot, Bytes::new(), timeout)
    }
}

/// The cluster, the sender and the recipient of a request.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Envelope {
    #[prost(string, tag = "1")]
    pub cluster: String,
    #[prost(uint64, tag = "2")]
    pub from: u64,
    #[prost(uint64, tag = "3")]
    pub to: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct AppendRequest {
    #[prost(message, optional, tag = "1")]
    pub envelope: Option<Envelope>,
    #[prost(message, optional, tag = "2")]
    pub vote: Option<codec::Vote>,
    #[prost(message, optional, tag = "3")]
    pub prev: Option<codec::LogId>,
    #[prost(message, optional, tag = "4")]
    pub commit: Option<codec::LogId>,
    #[prost(message, repeated, tag = "5")]
    pub entries: Vec<codec::Entry>,
    /// Marks a request that only confirms the leader. Its success does not mean that anything is on the peer's disk.
    #[prost(bool, tag = "6")]
    pub heartbeat: bool,
}

// The values of `AppendResponse::outcome`.
const SUCCESS: u32 = 1;
const PARTIAL: u32 = 2;
const CONFLICT: u32 = 3;
const HIGHER_VOTE: u32 = 4;

#[derive(Clone, PartialEq, Message)]
pub(crate) struct AppendResponse {
    #[prost(uint32, tag = "1")]
    pub outcome: u32,
    /// The last accepted entry, if the outcome is `PARTIAL`.
    #[prost(message, optional, tag = "2")]
    pub partial: Option<codec::LogId>,
    /// The peer's vote, if the outcome is `HIGHER_VOTE`.
    #[prost(message, optional, tag = "3")]
    pub higher: Option<codec::Vote>,
    /// The peer's [`crate::Apply::version`].
    #[prost(uint32, tag = "4")]
    pub version: u32,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct VoteMessage {
    #[prost(message, optional, tag = "1")]
    pub envelope: Option<Envelope>,
    #[prost(message, optional, tag = "2")]
    pub vote: Option<codec::Vote>,
    #[prost(message, optional, tag = "3")]
    pub last_log_id: Option<codec::LogId>,
    #[prost(bool, tag = "4")]
    pub leadership_transfer: bool,
    /// Marks a request that only asks whether the vote would be granted.
    #[prost(bool, tag = "5")]
    pub pre_vote: bool,
    /// The vote of the leader that has asked for a transfer. Members of version 0.5 and older do not send it.
    #[prost(message, optional, tag = "6")]
    pub transfer_from: Option<codec::Vote>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct VoteAnswer {
    #[prost(message, optional, tag = "1")]
    pub vote: Option<codec::Vote>,
    #[prost(bool, tag = "2")]
    pub granted: bool,
    #[prost(message, optional, tag = "3")]
    pub last_log_id: Option<codec::LogId>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct TransferMessage {
    #[prost(message, optional, tag = "1")]
    pub envelope: Option<Envelope>,
    #[prost(message, optional, tag = "2")]
    pub from_leader: Option<codec::Vote>,
    #[prost(uint64, tag = "3")]
    pub to_node_id: u64,
    #[prost(message, optional, tag = "4")]
    pub last_log_id: Option<codec::LogId>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct TransferAnswer {
    /// The peer's current vote, if it refused the transfer because that had changed.
    #[prost(message, optional, tag = "1")]
    pub vote_changed: Option<codec::Vote>,
    /// Whether the peer refused the transfer because its log has not caught up.
    #[prost(bool, tag = "2")]
    pub not_flushed: bool,
    #[prost(message, optional, tag = "3")]
    pub last_log_id: Option<codec::LogId>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct SnapshotMessage {
    #[prost(message, optional, tag = "1")]
    pub envelope: Option<Envelope>,
    #[prost(message, optional, tag = "2")]
    pub vote: Option<codec::Vote>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct SnapshotAnswer {
    #[prost(message, optional, tag = "1")]
    pub vote: Option<codec::Vote>,
}

/// Converts a vote that a message must contain.
pub(crate) fn required_vote(vote: &Option<codec::Vote>) -> io::Result<Vote> {
    vote.as_ref().map(Vote::from).ok_or_else(|| invalid_data("a message has no vote"))
}

pub(crate) fn optional_log_id(id: &Option<codec::LogId>) -> Option<LogId> {
    id.as_ref().map(LogId::from)
}

impl TryFrom<AppendRequest> for AppendEntriesRequest<TypeConfig> {
    type Error = io::Error;

    fn try_from(message: AppendRequest) -> io::Result<Self> {
        Ok(Self {
            vote: required_vote(&message.vote)?,
            prev_log_id: optional_log_id(&message.prev),
            leader_commit: optional_log_id(&message.commit),
            entries: message.entries.into_iter().map(codec::Entry::into_raft).collect::<io::Result<_>>()?,
        })
    }
}

/// Returns the id of the last entry among the first `count` of a request, or else of the one before them.
pub(crate) fn last_log_id(request: &AppendEntriesRequest<TypeConfig>, count: usize) -> Option<LogId> {
    request.entries[..count].last().map(|entry| entry.log_id).or(request.prev_log_id)
}

impl AppendResponse {
    /// Encodes the result of a request that ended with the entry `last`.
    pub(crate) fn new(result: &AppendResult<TypeConfig>, last: Option<LogId>, version: u32) -> Self {
        let (outcome, partial, higher) = match result {
            Ok(accepted) if *accepted == last => (SUCCESS, None, None),
            Ok(accepted) => (PARTIAL, accepted.as_ref().map(Into::into), None),
            Err(AppendError::Conflict { .. }) => (CONFLICT, None, None),
            Err(AppendError::HigherVote(vote)) => (HIGHER_VOTE, None, Some(vote.into())),
        };
        Self { outcome, partial, higher, version }
    }

    /// Decodes the result of a request with the entries after `prev`, up to `last`.
    fn result(&self, prev: Option<LogId>, last: Option<LogId>) -> io::Result<AppendResult<TypeConfig>> {
        match (self.outcome, prev) {
            (SUCCESS, _) => Ok(Ok(last)),
            (PARTIAL, _) => Ok(Ok(optional_log_id(&self.partial))),
            (CONFLICT, Some(log_id)) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
            (HIGHER_VOTE, _) => Ok(Err(AppendError::HigherVote(required_vote(&self.higher)?))),
            (other, _) => Err(invalid_data(format!("outcome {other} does not fit this append"))),
        }
    }
}

/// openraft's factory of connections to peers.
pub(crate) struct Network {
    pub transport: Arc<dyn Transport>,
    pub cluster: String,
    pub node_id: u64,
    pub max_message_bytes: usize,
    pub contact: Contact,
}

impl Network {
    fn client(&self, target: u64, node: &BasicNode, lane: Lane) -> Connection {
        Connection {
            transport: self.transport.clone(),
            peer: Member { node_id: target, addr: node.addr.clone() },
            envelope: Envelope { cluster: self.cluster.clone(), from: self.node_id, to: target },
            lane,
            max_message_bytes: self.max_message_bytes,
            contact: self.contact.clone(),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> Connection {
        self.client(target, node, Lane::Log)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &BasicNode) -> Connection {
        self.client(target, node, Lane::Control)
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &BasicNode) -> Connection {
        self.client(target, node, Lane::Snapshot)
    }
}

/// The client for one lane to one peer.
pub(crate) struct Connection {
    transport: Arc<dyn Transport>,
    peer: Member,
    envelope: Envelope,
    lane: Lane,
    max_message_bytes: usize,
    contact: Contact,
}

impl Connection {
    /// Sends an encoded request with the timeout of its lane, and returns the encoded response.
    async fn call(
        &self,
        lane: Lane,
        kind: RPCTypes,
        request: Bytes,
        option: &RPCOption,
    ) -> Result<Bytes, RPCError<TypeConfig>> {
        let timeout = match lane {
            // openraft proposes the heartbeat interval whatever the size, which is too short for a large message or a
            // slow disk.
            Lane::Log => SLOW_DISK_TIMEOUT.start + Duration::from_secs((request.len() / BYTES_PER_SECOND_MIN) as u64),
            _ => option.soft_ttl(),
        };
        let answer = tokio::time::timeout(timeout, self.transport.call(&self.peer, lane, request, timeout)).await;
        answer.unwrap_or(Err(TransportError::Timeout)).map_err(|error| self.rpc_error(kind, timeout, error))
    }

    fn rpc_error(&self, action: RPCTypes, timeout: Duration, error: TransportError) -> RPCError<TypeConfig> {
        match error {
            TransportError::Unreachable(_) => RPCError::Unreachable(Unreachable::new(&error)),
            TransportError::Failed(_) => RPCError::Network(NetworkError::new(&error)),
            TransportError::Timeout => {
                RPCError::Timeout(Timeout { action, id: self.envelope.from, target: self.peer.node_id, timeout })
            }
        }
    }

    async fn request_vote(
        &self,
        rpc: VoteRequest<TypeConfig>,
        pre_vote: bool,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let message = VoteMessage {
            envelope: Some(self.envelope.clone()),
            vote: Some((&rpc.vote).into()),
            last_log_id: rpc.last_log_id.as_ref().map(Into::into),
            leadership_transfer: rpc.leadership_transfer_from.is_some(),
            transfer_from: rpc.leadership_transfer_from.as_ref().map(Into::into),
            pre_vote,
        };
        let request = codec::encode(Kind::VoteRequest, &message);
        let answer = self.call(Lane::Control, RPCTypes::Vote, request.into(), &option).await?;
        let answer: VoteAnswer = codec::decode(Kind::VoteResponse, answer).map_err(unreadable)?;
        let vote = required_vote(&answer.vote).map_err(unreadable)?;
        Ok(VoteResponse::new(vote, optional_log_id(&answer.last_log_id), answer.granted))
    }
}

/// Converts the error of a response that cannot be decoded. The peer runs another version, so retrying at once would
/// not help.
fn unreadable(error: io::Error) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(&error))
}

impl RaftNetworkV2<TypeConfig> for Connection {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let total = rpc.entries.len();
        let mut message = AppendRequest {
            envelope: Some(self.envelope.clone()),
            vote: Some((&rpc.vote).into()),
            prev: rpc.prev_log_id.as_ref().map(Into::into),
            commit: rpc.leader_commit.as_ref().map(Into::into),
            entries: Vec::with_capacity(total),
            heartbeat: self.lane == Lane::Control && total == 0,
        };
        // openraft limits a message by its number of entries, not by bytes. Entries that do not fit are left out, and a
        // partial success makes openraft send them next.
        let mut bytes = APPEND_OVERHEAD_BYTES;
        for entry in &rpc.entries {
            let entry = codec::Entry::from(entry);
            bytes += entry.encoded_len() + ENTRY_FRAMING_BYTES;
            // The first entry is always sent, or replication would never get past it.
            if bytes > self.max_message_bytes && !message.entries.is_empty() {
                break;
            }
            message.entries.push(entry);
        }
        let last_sent = last_log_id(&rpc, message.entries.len());
        let request = codec::encode(Kind::AppendRequest, &message);
        let answer = self.call(self.lane, RPCTypes::AppendEntries, request.into(), &option).await?;
        let answer: AppendResponse = codec::decode(Kind::AppendResponse, answer).map_err(unreadable)?;
        let response = PeerResponse { received: Instant::now(), version: answer.version };
        self.contact.heard().responses.insert(self.peer.node_id, response);
        answer.result(rpc.prev_log_id, last_sent).map_err(unreadable)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_vote(rpc, false, option).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_vote(rpc, true, option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: openraft::alias::SnapshotOf<TypeConfig, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let SnapshotData::Stream(stream) = snapshot.snapshot else {
            return Err(NetworkError::from_string("cannot forward a received snapshot").into());
        };
        let message = SnapshotMessage { envelope: Some(self.envelope.clone()), vote: Some((&vote).into()) };
        let stream = stream.prepend(codec::encode(Kind::SnapshotRequest, &message).into());
        let timeout = option.soft_ttl();
        let answer = tokio::select! {
            closed = cancel => return Err(closed.into()),
            answer = tokio::time::timeout(timeout, self.transport.send_snapshot(&self.peer, stream, timeout)) => answer,
        };
        // Every failure counts as unreachable, so that Raft backs off: receiving a snapshot is expensive for the peer.
        let answer = answer.unwrap_or(Err(TransportError::Timeout)).map_err(|error| Unreachable::new(&error))?;
        let answer: SnapshotAnswer =
            codec::decode(Kind::SnapshotResponse, answer).map_err(|error| Unreachable::new(&error))?;
        Ok(SnapshotResponse::new(required_vote(&answer.vote).map_err(|error| Unreachable::new(&error))?))
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let message = TransferMessage {
            envelope: Some(self.envelope.clone()),
            from_leader: Some(request.from_leader().into()),
            to_node_id: *request.to_node_id(),
            last_log_id: request.last_log_id().map(Into::into),
        };
        let bytes = codec::encode(Kind::TransferRequest, &message);
        let answer = self.call(Lane::Control, RPCTypes::TransferLeader, bytes.into(), &option).await?;
        let answer: TransferAnswer = codec::decode(Kind::TransferResponse, answer).map_err(unreadable)?;
        if let Some(actual) = &answer.vote_changed {
            let expected = *request.from_leader();
            return Ok(Err(TransferLeaderError::VoteChanged { expected, actual: actual.into() }));
        }
        if answer.not_flushed {
            let expected = request.last_log_id().copied();
            return Ok(Err(TransferLeaderError::LogNotFlushed {
                expected,
                actual: optional_log_id(&answer.last_log_id),
            }));
        }
        Ok(Ok(()))
    }
}

impl From<&TransferLeaderResponse<TypeConfig>> for TransferAnswer {
    fn from(answer: &TransferLeaderResponse<TypeConfig>) -> Self {
        match answer {
            Ok(()) => Self::default(),
            Err(TransferLeaderError::VoteChanged { actual, .. }) => {
                Self { vote_changed: Some(actual.into()), ..Self::default() }
            }
            Err(TransferLeaderError::LogNotFlushed { actual, .. }) => {
                Self { not_flushed: true, last_log_id: actual.as_ref().map(Into::into), ..Self::default() }
            }
        }
    }
}
