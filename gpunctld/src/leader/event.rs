//! All that can happen to the controller's loop.

use std::net::SocketAddr;

use gpun_control::StreamId;
use gpun_core::{JobId, NodeId};
use gpun_proto::pb;
use gpun_sched::Plan;
use tokio::sync::{mpsc, oneshot};

use crate::network::relay::Ends;

/// What happened.
#[derive(Debug)]
pub enum Event {
    /// Something that the leader alone decides on.
    Leader(gpun_control::Event),
    /// A plan was made and its placements were proposed.
    Planned {
        /// Which plan.
        number: u64,
        /// What it says.
        plan: Plan,
    },
    /// A node opened a stream and is registered.
    Attached {
        /// The stream.
        stream: StreamId,
        /// The node.
        node: NodeId,
        /// The way to it.
        to_node: mpsc::Sender<pb::ToNode>,
        /// Where its steps are reached over the network.
        steps_at: Option<SocketAddr>,
        /// What it has said of itself.
        greeting: super::volatile::Greeting,
    },
    /// A node reports.
    Reports {
        /// The stream.
        stream: StreamId,
        /// The node.
        node: NodeId,
        /// What.
        reports: pb::Reports,
    },
    /// A node shows that it lives.
    Health {
        /// The node.
        node: NodeId,
        /// How it is.
        health: pb::Health,
    },
    /// Somebody wants to reach a step on a node.
    Relay {
        /// The node.
        node: NodeId,
        /// Where its call goes; dropped if it can't be asked.
        waits: oneshot::Sender<Ends>,
    },
    /// A node calls for that.
    Relayed {
        /// Its name.
        node: String,
        /// Which one.
        number: u64,
        /// The call.
        ends: Ends,
    },
    /// Somebody wants to know what a job uses on some of its nodes.
    Measure {
        /// The job.
        job: JobId,
        /// The nodes.
        nodes: Vec<NodeId>,
        /// Where their answers go.
        answers: mpsc::Sender<(NodeId, Vec<pb::StepUse>)>,
    },
    /// A node answers that.
    Measured {
        /// The node.
        node: NodeId,
        /// What it says.
        measured: pb::Measured,
    },
    /// The dashboard asks a node.
    Ask {
        /// The node.
        node: NodeId,
        /// What.
        ask: pb::node_ask::Ask,
        /// Where its answer goes; dropped if it can't be asked.
        answer: oneshot::Sender<pb::node_answer::Answer>,
    },
    /// A node answers that.
    Answered {
        /// The node.
        node: NodeId,
        /// What it says.
        answer: pb::NodeAnswer,
    },
    /// There are other controllers than before.
    OtherControllers {
        /// Where all are dialled.
        addresses: Vec<String>,
        /// Dropped when the nodes have been told.
        told: oneshot::Sender<()>,
    },
    /// A stream ended.
    Detached {
        /// The stream.
        stream: StreamId,
        /// The node.
        node: NodeId,
    },
}

/// Where the answers of nodes to [`Event::Measure`] go.
pub type Answers = mpsc::Sender<(NodeId, Vec<pb::StepUse>)>;
