//! What the leading controller does besides applying the log: whom it tells what, when it plans, and who counts as lost. Pure:
//! [`Leader::step`] takes an event, the state and the time, and returns acts. `gpunctld` carries them out, and the simulator runs
//! the same code on virtual time.
//!
//! Nothing here has to survive. A new leader starts from the state, gives every node a full period to speak, and sends it its
//! whole document.

#![warn(missing_docs)]

mod clients;
mod leader;
mod log_clock;
mod nodes;
mod planning;

use std::collections::BTreeSet;

use gpun_core::{Attempt, Command, JobId, NodeId, TimeMs, desired::Desired};

pub use leader::Leader;
pub use log_clock::{LogClock, set_right};

/// The time, twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// Of a clock that never jumps, in milliseconds. Periods are measured by it.
    pub ms: u64,
    /// What the log's entries are stamped with.
    pub wall: TimeMs,
}

/// One stream of one node; a later one of the same node has a higher number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId(pub u64);

/// One call of a client that holds an allocation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct HoldId(pub u64);

/// What happened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// Entries were applied.
    Applied,
    /// A second passed.
    Second,
    /// The time has come that [`Step::wake_ms`] named.
    Wake,
    /// A node that is registered opened a stream.
    Attached {
        /// The node.
        node: NodeId,
        /// Its stream.
        stream: StreamId,
    },
    /// A node said something.
    Heard {
        /// The node.
        node: NodeId,
    },
    /// A stream ended, or takes nothing any more.
    Detached {
        /// The node.
        node: NodeId,
        /// The stream.
        stream: StreamId,
    },
    /// A client called to hold an allocation.
    Held {
        /// The job.
        job: JobId,
        /// The call.
        call: HoldId,
    },
    /// Such a call ended, however it did.
    Released {
        /// The job.
        job: JobId,
        /// The call.
        call: HoldId,
    },
    /// A plan is made; its placements are on their way into the log.
    PlanMade {
        /// Which.
        number: u64,
    },
    /// All placements of a plan were answered.
    Planned {
        /// Which plan.
        number: u64,
        /// Jobs that took too much work.
        costly: Vec<JobId>,
        /// It ended before it had looked at all jobs.
        unfinished: bool,
    },
    /// A plan failed or was given up.
    PlanFailed {
        /// Which.
        number: u64,
        /// The job that it was looking at.
        job: JobId,
    },
}

/// What is to be done.
#[derive(Debug, Clone, PartialEq)]
pub enum Act {
    /// Propose a command whose outcome shows in the state.
    Propose(Box<Command>),
    /// Plan on the present state, without the jobs in `aside`, and propose what comes out. Tell of it with
    /// [`Event::PlanMade`] and [`Event::Planned`], or [`Event::PlanFailed`].
    Plan {
        /// Its number.
        number: u64,
        /// Jobs to leave out.
        aside: BTreeSet<JobId>,
    },
    /// Send the letters that wait, each after a [`Command::TakeLetters`] that found it.
    Post,
    /// No job waits: what the last plan said holds no longer.
    NothingToPlan,
    /// Stop waiting for a plan that does not end, and answer with [`Event::PlanFailed`].
    GiveUpPlan {
        /// Its number.
        number: u64,
    },
    /// Send a node what it shall have.
    Send {
        /// The node.
        node: NodeId,
        /// Its stream.
        stream: StreamId,
        /// All that it shall have.
        document: Box<Desired>,
        /// Attempts whose launches have to go along: the stream has not carried them.
        launches: Vec<(JobId, Attempt)>,
    },
}

/// What an event leads to.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Step {
    /// What to do, in this order.
    pub acts: Vec<Act>,
    /// When to come back with [`Event::Wake`] if nothing happens before, by [`Now::ms`].
    pub wake_ms: Option<u64>,
}
