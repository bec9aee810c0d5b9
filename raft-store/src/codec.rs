//! The encoding of entries and of openraft's small types, on disk and on the wire.
//!
//! The encoding is our own, so that an upgrade of openraft cannot change a byte on disk. A record has a header of two
//! bytes, [`FORMAT`] and its [`Kind`], followed by a protobuf message. Fields are added but never changed, which the
//! golden bytes in the tests enforce.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use openraft::{BasicNode, EntryPayload};
use prost::Message;

use crate::types;

/// The version of the encoding below, and of the layout of the column families.
pub(crate) const FORMAT: u8 = 1;

/// The type of a record, which is the second byte of its header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Kind {
    Vote = 1,
    LogId = 2,
    Membership = 3,
    Entry = 4,
    Identity = 5,
    Slot = 6,
    AppendRequest = 16,
    AppendResponse = 17,
    VoteRequest = 18,
    VoteResponse = 19,
    TransferRequest = 20,
    TransferResponse = 21,
    SnapshotRequest = 22,
    SnapshotMeta = 23,
    SnapshotRecords = 24,
    SnapshotEnd = 25,
    SnapshotResponse = 26,
    StatusRequest = 27,
    StatusResponse = 28,
    CopyRequest = 29,
    Copy = 30,
}

impl Kind {
    /// Returns true if the header of `record` names this kind.
    pub(crate) fn matches(self, record: &[u8]) -> bool {
        record.get(1) == Some(&(self as u8))
    }
}

/// Encodes a message with its header.
pub(crate) fn encode(kind: Kind, message: &impl Message) -> Vec<u8> {
    let mut out = Vec::with_capacity(2 + message.encoded_len());
    out.push(FORMAT);
    out.push(kind as u8);
    message.encode_raw(&mut out);
    out
}

/// Decodes a record that [`encode`] has produced for the same `kind`.
pub(crate) fn decode<M: Message + Default>(kind: Kind, bytes: Bytes) -> io::Result<M> {
    let body = strip_header(kind, bytes)?;
    M::decode(body).map_err(|error| invalid_data(format!("a {kind:?} record cannot be decoded: {error}")))
}

/// Decodes the value of a key that may be missing.
pub(crate) fn decode_optional<M: Message + Default>(kind: Kind, value: Option<Vec<u8>>) -> io::Result<Option<M>> {
    value.map(|value| decode(kind, value.into())).transpose()
}

/// Checks the header of a record, and returns its body.
fn strip_header(kind: Kind, bytes: Bytes) -> io::Result<Bytes> {
    let Some(&[format, found_kind]) = bytes.first_chunk() else {
        return Err(invalid_data(format!("{kind:?} record of {} bytes is too short", bytes.len())));
    };
    if format != FORMAT {
        return Err(invalid_data(format!("{kind:?} record of format {format}, this program reads format {FORMAT}")));
    }
    if found_kind != kind as u8 {
        return Err(invalid_data(format!("record of kind {found_kind} where a {kind:?} record was expected")));
    }
    Ok(bytes.slice(2..))
}

/// Returns an error for stored or received bytes whose content is wrong.
pub(crate) fn invalid_data(detail: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, detail.into())
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Vote {
    #[prost(uint64, tag = "1")]
    pub term: u64,
    #[prost(uint64, tag = "2")]
    pub node_id: u64,
    #[prost(bool, tag = "3")]
    pub committed: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct LogId {
    #[prost(uint64, tag = "1")]
    pub term: u64,
    #[prost(uint64, tag = "2")]
    pub node_id: u64,
    #[prost(uint64, tag = "3")]
    pub index: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct VoterSet {
    #[prost(uint64, repeated, tag = "1")]
    pub node_ids: Vec<u64>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Membership {
    /// There is one set, or two during a change of membership.
    #[prost(message, repeated, tag = "1")]
    pub voters: Vec<VoterSet>,
    /// The address of every voter and learner.
    #[prost(btree_map = "uint64, string", tag = "2")]
    pub addrs: BTreeMap<u64, String>,
    /// The entry that introduced this membership, if that is known.
    #[prost(message, optional, tag = "3")]
    pub log_id: Option<LogId>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Entry {
    #[prost(message, optional, tag = "1")]
    pub log_id: Option<LogId>,
    /// The application's bytes. An entry with neither these nor a membership is a new leader's blank entry.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub payload: Option<Bytes>,
    #[prost(message, optional, tag = "3")]
    pub membership: Option<Membership>,
}

/// The member and the cluster to which a store belongs.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Identity {
    #[prost(uint64, tag = "1")]
    pub node_id: u64,
    #[prost(string, tag = "2")]
    pub cluster: String,
}

/// Names the slot that holds the live mirror. See [`crate::db`].
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Slot {
    #[prost(uint32, tag = "1")]
    pub slot: u32,
}

impl From<&types::Vote> for Vote {
    fn from(vote: &types::Vote) -> Self {
        Self { term: vote.leader_id.term, node_id: vote.leader_id.node_id, committed: vote.committed }
    }
}

impl From<&Vote> for types::Vote {
    fn from(vote: &Vote) -> Self {
        if vote.committed { Self::new_committed(vote.term, vote.node_id) } else { Self::new(vote.term, vote.node_id) }
    }
}

impl From<&types::LogId> for LogId {
    fn from(id: &types::LogId) -> Self {
        Self { term: id.leader_id.term, node_id: id.leader_id.node_id, index: id.index }
    }
}

impl From<&LogId> for types::LogId {
    fn from(id: &LogId) -> Self {
        Self::new(types::LeaderId { term: id.term, node_id: id.node_id }, id.index)
    }
}

impl From<&types::Membership> for Membership {
    fn from(membership: &types::Membership) -> Self {
        let voter_sets = membership.get_joint_config().iter();
        Self {
            voters: voter_sets.map(|ids| VoterSet { node_ids: ids.iter().copied().collect() }).collect(),
            addrs: membership.nodes().map(|(id, node)| (*id, node.addr.clone())).collect(),
            log_id: None,
        }
    }
}

impl TryFrom<&Membership> for types::Membership {
    type Error = io::Error;

    fn try_from(membership: &Membership) -> io::Result<Self> {
        let voters: Vec<BTreeSet<u64>> =
            membership.voters.iter().map(|set| set.node_ids.iter().copied().collect()).collect();
        let nodes: BTreeMap<u64, BasicNode> =
            membership.addrs.iter().map(|(id, addr)| (*id, BasicNode::new(addr.clone()))).collect();
        if voters.is_empty() && nodes.is_empty() {
            return Ok(Self::default());
        }
        Self::new(voters, nodes).map_err(|error| invalid_data(format!("a stored membership is not valid: {error}")))
    }
}

impl From<&types::StoredMembership> for Membership {
    fn from(stored: &types::StoredMembership) -> Self {
        Self { log_id: stored.log_id().as_ref().map(LogId::from), ..Self::from(stored.membership()) }
    }
}

impl TryFrom<&Membership> for types::StoredMembership {
    type Error = io::Error;

    fn try_from(membership: &Membership) -> io::Result<Self> {
        Ok(Self::new(membership.log_id.as_ref().map(types::LogId::from), membership.try_into()?))
    }
}

impl From<&types::Entry> for Entry {
    fn from(entry: &types::Entry) -> Self {
        let (payload, membership) = match &entry.payload {
            EntryPayload::Blank => (None, None),
            EntryPayload::Normal(payload) => (Some(payload.0.clone()), None),
            EntryPayload::Membership(membership) => (None, Some(membership.into())),
        };
        Self { log_id: Some((&entry.log_id).into()), payload, membership }
    }
}

impl Entry {
    /// Converts the entry into openraft's type.
    pub(crate) fn into_raft(self) -> io::Result<types::Entry> {
        let log_id = self.log_id.as_ref().ok_or_else(|| invalid_data("an entry has no log id"))?.into();
        let payload = match (self.payload, &self.membership) {
            (None, None) => EntryPayload::Blank,
            (Some(payload), None) => EntryPayload::Normal(types::Payload(payload)),
            (None, Some(membership)) => EntryPayload::Membership(membership.try_into()?),
            (Some(_), Some(_)) => return Err(invalid_data("an entry is both a membership and the application's")),
        };
        Ok(types::Entry { log_id, payload })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log_id(term: u64, node_id: u64, index: u64) -> types::LogId {
        types::LogId::new(types::LeaderId { term, node_id }, index)
    }

    fn membership() -> types::Membership {
        let nodes: BTreeMap<u64, BasicNode> = [(1, "a:1"), (2, "b:2"), (3, "c:3")]
            .into_iter()
            .map(|(id, addr)| (id, BasicNode::new(addr.to_string())))
            .collect();
        types::Membership::new(vec![BTreeSet::from([1, 2])], nodes).unwrap()
    }

    /// Pins the bytes of format 1. A change here makes every existing store unreadable.
    #[test]
    fn golden_bytes() {
        let vote = types::Vote::new_committed(7, 3);
        assert_eq!(hex::encode(encode(Kind::Vote, &Vote::from(&vote))), "01010807100318".to_string() + "01");
        assert_eq!(hex::encode(encode(Kind::LogId, &LogId::from(&log_id(7, 3, 300)))), "01020807100318ac02");
        let stored = types::StoredMembership::new(Some(log_id(1, 1, 0)), membership());
        assert_eq!(
            hex::encode(encode(Kind::Membership, &Membership::from(&stored))),
            "01030a040a020102120708011203613a3112070802120362".to_string() + "3a3212070803120363" + "3a331a0408011001"
        );
        let entry =
            types::Entry { log_id: log_id(2, 1, 9), payload: EntryPayload::Normal(types::Payload("job".into())) };
        assert_eq!(
            hex::encode(encode(Kind::Entry, &Entry::from(&entry))),
            "01040a06080210011809".to_string() + "12036a6f62"
        );
        assert_eq!(hex::encode(encode(Kind::Slot, &Slot { slot: 2 })), "01060802");
        let identity = Identity { node_id: 1, cluster: "c".into() };
        assert_eq!(hex::encode(encode(Kind::Identity, &identity)), "01050801120163");
    }

    #[test]
    fn entries_come_back() {
        let payloads = [
            EntryPayload::Blank,
            EntryPayload::Normal(types::Payload(Bytes::new())),
            EntryPayload::Normal(types::Payload(vec![0, 1, 255].into())),
            EntryPayload::Membership(membership()),
        ];
        for payload in payloads {
            let entry = types::Entry { log_id: log_id(1, 2, 3), payload };
            let bytes = encode(Kind::Entry, &Entry::from(&entry));
            let back: Entry = decode(Kind::Entry, bytes.into()).unwrap();
            assert_eq!(back.into_raft().unwrap(), entry);
        }
    }

    #[test]
    fn wrong_records_are_refused() {
        let bytes = encode(Kind::Slot, &Slot { slot: 1 });
        let rows: [(Vec<u8>, &str); 5] = [
            (vec![], "too short"),
            (vec![1], "too short"),
            (vec![9, Kind::Slot as u8], "format 9"),
            (encode(Kind::Vote, &Vote::default()), "kind 1"),
            (vec![1, Kind::Slot as u8, 0xff], "cannot be decoded"),
        ];
        assert!(decode::<Slot>(Kind::Slot, bytes.into()).is_ok());
        for (bytes, words) in rows {
            let error = decode::<Slot>(Kind::Slot, bytes.into()).unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
        }
    }

    #[test]
    fn an_empty_membership_comes_back() {
        let empty = types::StoredMembership::default();
        assert_eq!(types::StoredMembership::try_from(&Membership::from(&empty)).unwrap(), empty);
    }
}
