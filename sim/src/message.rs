//! The messages between clients, controller and nodes, and the events of a run.
//!
//! The `Debug` output of every [`Event`] goes into the digest of the trace, so renaming a variant or a field changes
//! the digest. A `usize` in a variant is an index into [`World::nodes`](crate::world::World::nodes).

use gpun_core::{
    Command, Digest, IndexSet, JobId, NodeId, RequestId, TimeMs,
    command::{Act, Identity, JobReport},
    desired::Desired,
    step::NewStep,
};
use gpun_node::agent::{Eviction, Key};

/// Virtual time, in milliseconds since the start of a run.
pub type Ms = u64;

/// Identifies a stream between a node and the controller. Later streams have higher numbers.
pub type Session = u64;

/// The data that a node needs to start an attempt.
#[derive(Debug, Clone)]
pub struct Launch {
    pub key: Key,
    /// The attempt's CPUs on this node.
    pub cpus: IndexSet,
    /// The array task's index, or 0. With it, each task has a script of its own.
    pub task: u32,
    /// The id of the array, or of the job if it is in none.
    pub origin: JobId,
    /// Names this node if it only holds a container: the script runs on another node, or the job has a client instead.
    pub held: Option<NodeId>,
    /// The checkpoint from which the attempt resumes.
    pub resume: Option<Digest>,
    /// Whether the attempt has other nodes too. A supervisor refuses to save such an attempt.
    pub has_several_nodes: bool,
}

/// A message from a node to the controller.
#[derive(Debug, Clone)]
pub enum FromNode {
    /// Opens a stream.
    Hello,
    /// A heartbeat, which the controller answers with [`ToNode::Echo`].
    Beat {
        /// When the node sent the heartbeat.
        sent: Ms,
    },
    /// The message's number, the node's wall clock and the reports.
    Reports(u64, TimeMs, Vec<JobReport>),
}

/// A message from the controller to a node.
#[derive(Debug, Clone)]
#[expect(clippy::large_enum_variant, reason = "the variants are public, and few messages are in flight")]
pub enum ToNode {
    /// The stream is open.
    Welcome,
    /// The desired document, with the launches that this stream has not carried yet.
    Sync(Desired, Vec<Launch>),
    /// The reports up to the message with this number are in the log.
    Taken(u64),
    /// Answers a heartbeat. It promises that the controller does not mark the node down until some time after `sent`.
    Echo {
        /// When the node sent the heartbeat.
        sent: Ms,
    },
}

/// The party that waits for the outcome of a proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Waiter {
    Nobody,
    /// The client that submitted this request.
    Client(RequestId),
    /// A node that opens a stream.
    Hello(usize, Session),
    /// A node that has sent the reports with this message number.
    Reports(usize, Session, u64),
    /// The planner, which waits for the last placement of a plan.
    Planner,
}

/// A fault to inject. The [`Ms`] in a variant is how long the fault lasts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// A node's network is cut.
    Unplug(usize, Ms),
    /// A machine loses its power.
    Crash(usize, Ms),
    /// A node's daemon is killed, while its jobs keep running.
    KillDaemon(usize, Ms),
    /// A machine's owner takes it back. With `None`, the running jobs may stay.
    Owner(usize, Option<Eviction>, Ms),
    /// The controller is killed.
    KillController(Ms),
    /// The leader's wall clock jumps, so that it is off by this many milliseconds.
    Clock(i64),
    /// The second replica starts again from the mirror.
    Snapshot,
}

/// An entry of the simulation's event queue.
#[derive(Debug, Clone)]
pub enum Event {
    /// A client sends a submission, perhaps again.
    Submit(RequestId),
    /// A submission reaches the controller.
    SubmitArrives(RequestId),
    /// The answer reaches the client.
    Answer(RequestId, JobId),
    /// A user or operator sends a request.
    Wish(Identity, Box<Act>),
    /// Root asks for a new step.
    Step(Box<NewStep>),
    /// The client of an allocation takes its next action, or dies.
    Client(JobId),
    /// A proposed command is committed to the log.
    Commit {
        /// Which run of the controller proposed it. A later run drops it, as if it had never reached the disk.
        life: u64,
        command: Box<Command>,
        waits: Waiter,
    },
    /// A message from a node arrives.
    FromNode(usize, Session, FromNode),
    /// A message to a node arrives.
    ToNode(usize, Session, ToNode),
    /// A node does whatever is due.
    Turn(usize),
    /// A node's machine or daemon is back.
    NodeBack(usize),
    /// A machine's owner lends it again.
    Lent(usize),
    /// The controller is back.
    ControllerBack,
    /// The leader's timer fires. This and the next two carry the [`life`](crate::controller::Controller::life) of the
    /// controller that they are meant for.
    Wake(u64),
    /// All placements of a plan are in the log.
    Planned(u64),
    /// A second has passed for the controller.
    Second(u64),
    Fault(Fault),
    /// All faults end, and no new ones are injected.
    Heal,
}
