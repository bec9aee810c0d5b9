//! The receiving side of the protocol between members: decodes a peer's request, passes it to Raft and encodes the
//! response.

use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use openraft::alias::SnapshotOf;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{Fatal, RaftError};
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};
use tokio::time::Instant;

use crate::apply::Apply;
use crate::codec::{self, Kind};
use crate::election::end_lease;
use crate::error::ServeError;
use crate::handle::Store;
use crate::network::{
    AppendRequest, AppendResponse, Envelope, SnapshotAnswer, SnapshotMessage, TransferAnswer, TransferMessage,
    VoteAnswer, VoteMessage, last_log_id, optional_log_id, required_vote,
};
use crate::snapshot::{SnapshotData, SnapshotStream};
use crate::types::{TypeConfig, Vote};

/// The time that a heartbeat waits for Raft's own response, which comes only when all earlier entries are on disk.
const HEARTBEAT_WAIT: Duration = Duration::from_millis(5);

impl<A: Apply> Store<A> {
    /// Answers a message that a peer has sent with [`crate::Transport::call`].
    ///
    /// The peer's transport should report [`ServeError::Stopped`] as [`crate::TransportError::Unreachable`], and any
    /// other error as [`crate::TransportError::Failed`].
    pub async fn serve(&self, request: Bytes) -> Result<Bytes, ServeError> {
        if Kind::AppendRequest.matches(&request) {
            self.serve_append(request).await
        } else if Kind::VoteRequest.matches(&request) {
            self.serve_vote(request).await
        } else if Kind::TransferRequest.matches(&request) {
            self.serve_transfer(request).await
        } else if Kind::StatusRequest.matches(&request) {
            self.open_envelope(Kind::StatusRequest, request)?;
            Ok(codec::encode(Kind::StatusResponse, &self.own_status()).into())
        } else if Kind::CopyRequest.matches(&request) {
            let sender = self.open_envelope(Kind::CopyRequest, request)?;
            self.send_copy(sender).await.map_err(snapshot_error)
        } else {
            let kind = request.get(1).copied().unwrap_or(0);
            Err(ServeError::Misdirected(format!("a message of kind {kind} is unknown")))
        }
    }

    /// Receives and installs a snapshot that a peer has sent with [`crate::Transport::send_snapshot`].
    pub async fn serve_snapshot(&self, mut chunks: SnapshotStream) -> Result<Bytes, ServeError> {
        let first = chunks.next().await.ok_or_else(|| ServeError::Snapshot("it is empty".into()))?;
        let first = first.map_err(snapshot_error)?;
        if Kind::Copy.matches(&first) {
            self.open_envelope(Kind::Copy, first)?;
            return self.rebuild_from(chunks).await.map(|()| Bytes::new()).map_err(snapshot_error);
        }
        let message: SnapshotMessage = codec::decode(Kind::SnapshotRequest, first).map_err(misdirected)?;
        self.check_recipient(&message.envelope)?;
        let vote = required_vote(&message.vote).map_err(misdirected)?;
        let staged = self.inner.receiver.clone().receive(chunks).await.map_err(snapshot_error)?;
        let snapshot = SnapshotOf::<TypeConfig, SnapshotData> {
            meta: staged.meta.clone(),
            snapshot: SnapshotData::Staged(staged),
        };
        let answer = self.inner.raft.install_full_snapshot(vote, snapshot).await.map_err(|error| fatal(&error))?;
        Ok(codec::encode(Kind::SnapshotResponse, &SnapshotAnswer { vote: Some((&answer.vote).into()) }).into())
    }

    async fn serve_append(&self, request: Bytes) -> Result<Bytes, ServeError> {
        let message: AppendRequest = codec::decode(Kind::AppendRequest, request).map_err(misdirected)?;
        self.check_recipient(&message.envelope)?;
        let inner = &self.inner;
        let is_heartbeat = message.heartbeat && message.entries.is_empty();
        let request = AppendEntriesRequest::<TypeConfig>::try_from(message).map_err(misdirected)?;
        let vote = request.vote;
        let last = last_log_id(&request, request.entries.len());
        // A message from a deposed leader must not postpone an election.
        if vote >= self.vote() {
            inner.contact.heard().leader = Some(Instant::now());
        }
        let mut appended = pin!(inner.raft.append_entries(request));
        // A slow disk must not cost the leader its majority. So a heartbeat also succeeds if this member follows its
        // sender.
        let follows_sender = async {
            tokio::time::sleep(HEARTBEAT_WAIT).await;
            inner.raft.with_raft_state(move |state| *state.vote_ref() == vote).await
        };
        let answer = tokio::select! {
            biased;
            answer = &mut appended => answer.map_err(raft_fatal)?,
            Ok(true) = follows_sender, if is_heartbeat => Ok(last),
        };
        let answer = AppendResponse::new(&answer, last, inner.version);
        Ok(codec::encode(Kind::AppendResponse, &answer).into())
    }

    /// Returns the last vote that this member has written.
    fn vote(&self) -> Vote {
        self.inner.raft.metrics().borrow_watched().vote
    }

    async fn serve_vote(&self, request: Bytes) -> Result<Bytes, ServeError> {
        let message: VoteMessage = codec::decode(Kind::VoteRequest, request).map_err(misdirected)?;
        self.check_recipient(&message.envelope)?;
        let mut request = VoteRequest::<TypeConfig>::new(
            required_vote(&message.vote).map_err(misdirected)?,
            optional_log_id(&message.last_log_id),
        );
        let raft = &self.inner.raft;
        let vote = self.vote();
        request.leadership_transfer_from =
            message.leadership_transfer.then(|| message.transfer_from.as_ref().map_or(vote, Vote::from));
        // If this member's own leader has asked for the election, its lease is no reason to refuse.
        if request.leadership_transfer_from != Some(vote) {
            // The short lease of `election` applies here, instead of openraft's long one.
            if self.leader_silence().is_some_and(|silence| silence < self.inner.config.election_max) {
                let refusal = VoteAnswer { vote: Some((&vote).into()), granted: false, last_log_id: None };
                return Ok(codec::encode(Kind::VoteResponse, &refusal).into());
            }
            end_lease(raft, vote).await.map_err(|error| fatal(&error))?;
        }
        let answer = if message.pre_vote { raft.pre_vote(request).await } else { raft.vote(request).await };
        let answer = answer.map_err(raft_fatal)?;
        let answer = VoteAnswer {
            vote: Some((&answer.vote).into()),
            granted: answer.vote_granted,
            last_log_id: answer.last_log_id.as_ref().map(Into::into),
        };
        Ok(codec::encode(Kind::VoteResponse, &answer).into())
    }

    async fn serve_transfer(&self, request: Bytes) -> Result<Bytes, ServeError> {
        let message: TransferMessage = codec::decode(Kind::TransferRequest, request).map_err(misdirected)?;
        self.check_recipient(&message.envelope)?;
        let from = required_vote(&message.from_leader).map_err(misdirected)?;
        let request =
            TransferLeaderRequest::<TypeConfig>::new(from, message.to_node_id, optional_log_id(&message.last_log_id));
        let answer = self.inner.raft.handle_transfer_leader(request).await.map_err(|error| fatal(&error))?;
        Ok(codec::encode(Kind::TransferResponse, &TransferAnswer::from(&answer)).into())
    }

    /// Checks a message that consists of its envelope, and returns its sender.
    fn open_envelope(&self, kind: Kind, message: Bytes) -> Result<u64, ServeError> {
        let envelope: Envelope = codec::decode(kind, message).map_err(misdirected)?;
        let sender = envelope.from;
        self.check_recipient(&Some(envelope)).map(|()| sender)
    }

    /// Refuses a message that is meant for another member or cluster.
    ///
    /// Such a message arrives when an address leads to another member than before, or is given to another machine. The
    /// sender would take this member's response for that of its peer.
    fn check_recipient(&self, envelope: &Option<Envelope>) -> Result<(), ServeError> {
        let config = &self.inner.config;
        let Some(envelope) = envelope else { return Err(ServeError::Misdirected("it names no recipient".into())) };
        if envelope.cluster != config.cluster || envelope.to != config.node_id {
            return Err(ServeError::Misdirected(format!(
                "it is for member {} of cluster {}, this is member {} of cluster {}",
                envelope.to, envelope.cluster, config.node_id, config.cluster
            )));
        }
        Ok(())
    }
}

fn snapshot_error(error: io::Error) -> ServeError {
    match error.kind() {
        io::ErrorKind::WouldBlock => ServeError::Busy,
        _ => ServeError::Snapshot(error.to_string()),
    }
}

fn misdirected(error: io::Error) -> ServeError {
    ServeError::Misdirected(error.to_string())
}

fn fatal(error: &Fatal<TypeConfig>) -> ServeError {
    ServeError::Stopped(error.to_string())
}

fn raft_fatal(error: RaftError<TypeConfig>) -> ServeError {
    ServeError::Stopped(error.to_string())
}
