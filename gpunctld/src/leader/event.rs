//! The events that the leader's loop receives from timers, nodes, clients and its own tasks.

use std::net::SocketAddr;

use gpun_control::StreamId;
use gpun_core::{JobId, NodeId};
use gpun_proto::{background::TrafficClass, pb};
use gpun_sched::Plan;
use tokio::sync::{mpsc, oneshot};

use super::volatile::Greeting;
use crate::network::relay::RelayCall;

/// An input of the leader's loop.
#[derive(Debug)]
pub(crate) enum LoopEvent {
    /// An event that needs no I/O first, and is passed straight to [`gpun_control::Leader`].
    Leader(gpun_control::Event),
    /// A plan was made, and the log has answered its placements.
    Planned { number: u64, plan: Plan },
    /// A node has opened a stream and is registered.
    Attached {
        stream: StreamId,
        node: NodeId,
        /// The loop ends the stream by dropping this sender.
        to_node: mpsc::Sender<pb::ToNode>,
        /// The address at which the node serves steps over the network, if it does.
        steps_at: Option<SocketAddr>,
        greeting: Greeting,
    },
    /// A node reports what happened to its jobs.
    Reports { stream: StreamId, node: NodeId, reports: pb::Reports },
    /// A node has sent its heartbeat.
    Health { node: NodeId, health: pb::Health },
    /// A client wants to reach a step on a node through the controller.
    Relay {
        node: NodeId,
        /// `Background` if the client is another node, which fetches a checkpoint.
        class: TrafficClass,
        /// Receives the node's call. The loop drops it if the node is not attached.
        waiter: oneshot::Sender<RelayCall>,
    },
    /// A node has made the call that an [`LoopEvent::Relay`] asked for.
    Relayed { node_name: String, number: u64, call: RelayCall },
    /// A client wants to know what a job uses on some of its nodes.
    Measure { job: JobId, nodes: Vec<NodeId>, answers: MeasurementSender },
    /// A node answers an [`LoopEvent::Measure`].
    Measured { node: NodeId, measured: pb::Measured },
    /// The dashboard has a request for a node.
    Ask {
        node: NodeId,
        ask: pb::node_ask::Ask,
        /// Receives the node's answer. The loop drops it if the node is not attached or its queue is too full.
        answer: oneshot::Sender<pb::node_answer::Answer>,
    },
    /// A node answers an [`LoopEvent::Ask`].
    Answered { node: NodeId, answer: pb::NodeAnswer },
    /// A node that expects a job asks which of its chunks are stored.
    AskChunkNames { node: NodeId, request: pb::AskChunkNames },
    /// A node answers an [`LoopEvent::AskChunkNames`].
    ChunkNames { node: NodeId, answer: pb::ChunkNames },
    /// A node asks which checkpoints the jobs in its vault still need.
    StoredJobs { node: NodeId, request: pb::StoredJobs },
    /// The set of controllers has changed.
    OtherControllers {
        /// The addresses of all controllers.
        addresses: Vec<String>,
        /// The loop drops this sender once it has queued the addresses for the nodes.
        told: oneshot::Sender<()>,
    },
    /// A node's stream has ended.
    Detached { stream: StreamId, node: NodeId },
}

/// Receives each node's answer to an [`LoopEvent::Measure`].
pub(crate) type MeasurementSender = mpsc::Sender<(NodeId, Vec<pb::StepUse>)>;
