//! The decisions of the leading controller besides applying the log: what to send to each node, when to plan, and which
//! nodes and clients count as lost.
//!
//! [`Leader::step`] takes an event, the state and the time, and returns acts. It does no I/O: `gpunctld` carries the
//! acts out, and the simulator runs the same code on virtual time. `leader.rs` describes the loop.

mod clients;
pub mod depot;
mod leader;
mod log_clock;
mod nodes;
mod planning;

use std::collections::BTreeSet;

use gpun_core::{Attempt, Command, JobId, NodeId, TimeMs, desired::Desired};

pub use leader::Leader;
pub use log_clock::{LogClock, set_right};

/// The current time by both of the controller's clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// A monotonic clock in milliseconds, which measures all periods.
    pub ms: u64,
    /// The wall clock, from which the log's entries are stamped.
    pub wall: TimeMs,
}

/// Identifies a node's stream. A later stream of the same node has a higher number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId(pub u64);

/// Identifies a call by which a client holds an allocation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct HoldId(pub u64);

/// An input to the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// Entries were applied to the state.
    Applied,
    /// A second has passed.
    Second,
    /// The time in [`Step::wake_ms`] has come.
    Wake,
    /// A registered node has opened a stream.
    Attached { node: NodeId, stream: StreamId },
    /// A message from a node has arrived.
    Heard { node: NodeId },
    /// A stream has ended, or accepts no more messages.
    Detached { node: NodeId, stream: StreamId },
    /// A client has begun a call that holds an allocation.
    Held { job: JobId, call: HoldId },
    /// A call that held an allocation has ended, for whatever reason.
    Released { job: JobId, call: HoldId },
    /// The plan with this number is computed, and its placements are being proposed.
    PlanMade { number: u64 },
    /// All proposals of the plan with this number were answered.
    Planned {
        number: u64,
        /// The jobs that exhausted their budget of work.
        costly: Vec<JobId>,
        /// The plan ended before it had considered all jobs.
        unfinished: bool,
    },
    /// The plan with this number has failed or was abandoned while it was considering `job`.
    PlanFailed { number: u64, job: JobId },
}

/// An output of the leader, for the caller to carry out.
#[derive(Debug, Clone, PartialEq)]
pub enum Act {
    /// Propose a command. No answer is needed, because the outcome shows in the state.
    Propose(Box<Command>),
    /// Plan on the current state without the jobs in `aside`, and propose the result. Answer with [`Event::PlanMade`]
    /// and then [`Event::Planned`], or with [`Event::PlanFailed`].
    Plan { number: u64, aside: BTreeSet<JobId> },
    /// Send the waiting mail. A letter is sent only after a [`Command::TakeLetters`] has claimed it.
    Post,
    /// Discard the last plan, because no job waits.
    NothingToPlan,
    /// Stop waiting for the plan with this number, and answer with [`Event::PlanFailed`].
    GiveUpPlan { number: u64 },
    /// Send a node its desired document.
    Send {
        node: NodeId,
        stream: StreamId,
        document: Box<Desired>,
        /// The attempts whose launches must be included, because this stream has not carried them yet.
        launches: Vec<(JobId, Attempt)>,
    },
}

impl Act {
    fn propose(command: Command) -> Self {
        Self::Propose(Box::new(command))
    }
}

/// The result of [`Leader::step`].
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Step {
    /// The acts, in the order in which to carry them out.
    pub acts: Vec<Act>,
    /// When to send [`Event::Wake`] if nothing happens before, by [`Now::ms`].
    pub wake_ms: Option<u64>,
}
