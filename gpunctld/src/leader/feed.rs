//! Turns a node's desired document and launches into messages of a bounded size.
//!
//! Launches wait in a [`LaunchQueue`]. A node abandons a job that is on its document for 15 seconds without a launch,
//! so it has to be told which launches are deferred.

use std::collections::BTreeSet;

use gpun_core::{Attempt, JobId, NodeId, State, desired::Desired, run::PartState};
use gpun_proto::{
    encode,
    pb::{self, to_node},
    pieces::cut_sync,
};
use prost::Message;

use super::launch_queue::{AttemptId, LaunchQueue};

/// The document and the launches of one stream.
pub(super) struct NodeFeed {
    node: NodeId,
    document: Desired,
    is_document_sent: bool,
    is_new_stream: bool,
    inherited: BTreeSet<AttemptId>,
    queue: LaunchQueue,
}

impl NodeFeed {
    pub(super) fn new(node: NodeId) -> Self {
        Self {
            node,
            document: Desired::default(),
            is_document_sent: true,
            is_new_stream: true,
            inherited: BTreeSet::new(),
            queue: LaunchQueue::default(),
        }
    }

    /// Replaces the document, and queues the launches that it adds.
    pub(super) fn update(&mut self, state: &State, document: Desired, launches: &[AttemptId]) {
        self.document = document;
        self.is_document_sent = false;
        if self.is_new_stream {
            self.inherited.extend(launches);
        }
        for &(job, attempt) in launches {
            if let Some(record) = state.job(job) {
                self.queue.push(record.owner.uid, (job, attempt));
            }
        }
    }

    pub(super) fn has_waiting_launches(&self) -> bool {
        self.queue.waiting().next().is_some()
    }

    /// Returns true if the attempt was placed before this stream began.
    pub(super) fn is_inherited(&self, attempt: AttemptId) -> bool {
        self.inherited.contains(&attempt)
    }

    /// Returns the launches that the node has room for now. A launch that cannot be assembled is left out, and the node
    /// reports it as lost.
    pub(super) fn take_launches(
        &mut self,
        state: &State,
        assemble: impl Fn(AttemptId) -> Option<pb::Launch>,
    ) -> Vec<pb::Launch> {
        self.queue.retain_waiting(|attempt| {
            matches!(wanted_part(state, self.node, attempt), Some(PartState::Assigned | PartState::Launching { .. }))
        });
        self.queue.retain_unstarted(|attempt| wanted_part(state, self.node, attempt) == Some(PartState::Assigned));
        self.is_new_stream = false;
        let mut launches = Vec::new();
        self.queue.release(|attempt| {
            self.is_document_sent = false;
            let Some(launch) = assemble(attempt) else { return 0 };
            let bytes = launch.encoded_len();
            launches.push(launch);
            bytes
        });
        launches
    }

    /// Returns the messages that carry the document and these launches, or none if the node is up to date.
    pub(super) fn messages(&mut self, launches: Vec<pb::Launch>) -> Vec<to_node::Message> {
        if self.is_document_sent {
            return Vec::new();
        }
        self.is_document_sent = true;
        let sync = pb::PacedSync {
            sync: Some(pb::Sync { desired: encode(&self.document), launches }),
            deferred: self.queue.waiting().map(|(job, _)| job.0).collect(),
        };
        cut_sync(&sync).into_iter().map(to_node::Message::SyncPiece).collect()
    }
}

pub(super) fn attempt_of(launch: &pb::Launch) -> AttemptId {
    (JobId(launch.job_id), Attempt(launch.attempt))
}

/// Returns how far a node is with an attempt, unless the attempt is over or has been ordered to end.
pub(super) fn wanted_part(state: &State, node: NodeId, (job, attempt): AttemptId) -> Option<PartState> {
    let record = state.job(job)?;
    if state.attempt_on(job, node) != Some(attempt) || record.end_order.is_some() {
        return None;
    }
    record.run.as_ref()?.part_on(node)
}
