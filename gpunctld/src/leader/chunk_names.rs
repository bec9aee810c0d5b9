//! Passes the names of stored chunks from a job's source to the node that expects it. See [`gpun_core::arrival`].
//!
//! Nothing is kept here. The next node repeats its request, so any message may be dropped.

use gpun_core::{JobId, NodeId, State};
use gpun_proto::pb::{self, to_node::Message};

use super::volatile::VolatileState;

/// The most bytes of names in one message.
const NAMES_BYTES_MAX: usize = 128 << 10;
const PLACES_BYTES_MAX: usize = 4096 * gpun_proto::vault::PLACE_BYTES;

/// Returns the source that gets a request of `asker`, and the message for it. `None` means that `asker` has no order.
pub(super) fn route_request(state: &State, asker: NodeId, request: pb::AskChunkNames) -> Option<(NodeId, Message)> {
    let job = JobId(request.job_id);
    let arrival = state.open_arrival(asker, job)?;
    let attempt = state.attempt_on(job, arrival.source)?;
    let request = pb::AskChunkNames { attempt: attempt.0, next_node: asker.0, ..request };
    Some((arrival.source, Message::AskChunkNames(request)))
}

/// Returns the node that gets an answer of `source`, and the message for it. `None` means that none expects it.
pub(super) fn route_answer(
    state: &State,
    volatile: &VolatileState,
    source: NodeId,
    answer: pb::ChunkNames,
) -> Option<(NodeId, Message)> {
    let next = NodeId(answer.next_node);
    let arrival = state.open_arrival(next, JobId(answer.job_id))?;
    let places_bytes = answer.places.as_ref().map_or(0, |places| places.records.len());
    if arrival.source != source || answer.names.len() > NAMES_BYTES_MAX || places_bytes > PLACES_BYTES_MAX {
        return None;
    }
    // The source must not choose the address to which another node connects.
    let source_at = volatile.health_of(source).steps_at.map(|at| at.to_string()).unwrap_or_default();
    Some((next, Message::ChunkNames(pb::ChunkNames { source_at, ..answer })))
}
