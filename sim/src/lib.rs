//! A deterministic simulation of a cluster.
//!
//! The real state machine, scheduler, leader and node agent run on virtual time, while the network, the disks and the
//! jobs' processes are simulated. A run injects faults and checks invariants after every event.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`world`] | the event queue, the network and the log, which connect all other parts |
//! | [`controller`] | the state, a second replica, the mirror and the leader |
//! | [`node`] | a machine: the real agent and outbox over simulated processes |
//! | [`leave`] | simulated checkpoints |
//! | `fits` | simulated trainings that save themselves on request |
//! | [`load`] | the cluster's shape, the submissions and the users' requests, all derived from the seed |
//! | [`commands`] | random commands of every kind, with odd texts and shared user ids |
//! | [`message`] | the messages, faults and events |
//! | [`campus`] | weeks of a campus with a given load, without faults of the network or the controller |
//! | [`invariant`] | the invariants, one in each file |
//!
//! A run is a function of its [`RunConfig`]: the same input produces the same trace, whose digest is part of the
//! [`RunReport`]. Adding, removing or reordering a random draw therefore changes the run that each seed produces.

pub mod campus;
pub mod commands;
pub mod controller;
pub mod dice;
mod fits;
pub mod invariant;
pub mod leave;
pub mod load;
pub mod message;
pub mod node;
mod rights;
mod supervisor;
pub mod world;

use gpun_core::TimeMs;

/// Wall-clock time at the start of a run.
pub const START: TimeMs = TimeMs(1_800_000_000_000);

/// A bug to inject, which proves that the invariants would catch it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Break {
    /// A client is told its job id before the job is in the log.
    AnswersBeforeCommit,
    /// A node's daemon forgets on a restart what it has started.
    ForgetsLedger,
    /// A node launches an attempt that it has launched before.
    LaunchesAgain,
    /// A node does not kill an attempt that has left its desired document.
    KeepsUnwanted,
    /// The mirror misses some records.
    LosesRecords,
    /// A node reports success whatever the exit was.
    LiesAboutExit,
    /// A restarted daemon never reports the attempts that it finds ended.
    ForgetsReports,
    /// The second replica is fed an entry with another time.
    ReplicaClock,
    /// The leader sends a node its document when the node attaches, but no later changes.
    SendsOnce,
    /// A node holds on to the container of a job whose script ran on another node.
    HoldsOn,
    /// The leader is not told when the client of an allocation dies.
    MissesDeaths,
    /// A node that gets no answer from the controller lets its jobs run instead of freezing them.
    GoesOnAlone,
    /// A node does not evict its jobs when its owner takes it back.
    IgnoresOwner,
    /// A node does not tell the controller that it has sent a part of a job away.
    HidesDrain,
}

impl Break {
    /// Every bug that can be injected.
    pub const ALL: [Self; 14] = [
        Self::AnswersBeforeCommit,
        Self::ForgetsLedger,
        Self::LaunchesAgain,
        Self::KeepsUnwanted,
        Self::LosesRecords,
        Self::LiesAboutExit,
        Self::ForgetsReports,
        Self::ReplicaClock,
        Self::SendsOnce,
        Self::HoldsOn,
        Self::MissesDeaths,
        Self::GoesOnAlone,
        Self::IgnoresOwner,
        Self::HidesDrain,
    ];
}

/// The input of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RunConfig {
    /// The seed of all random draws.
    pub seed: u64,
    /// The bug to inject, if any.
    pub broken: Option<Break>,
}

/// The counters of a run in which all invariants held.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RunReport {
    /// Events that were handled.
    pub events: u64,
    /// Log entries that were applied.
    pub entries: u64,
    /// Submissions that were acknowledged.
    pub acknowledged: u64,
    /// Containers that were started.
    pub launches: u64,
    /// Scripts that resumed from a checkpoint.
    pub moves: u64,
    /// Faults that were injected.
    pub faults: u64,
    /// Digest of the trace (FNV-1a).
    pub trace: u64,
}

/// A run that broke an invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunFailure {
    /// The time, the invariant and a description of the violation.
    pub what: String,
    /// The last events before the violation, oldest first.
    pub last: Vec<String>,
}

/// Runs a simulation until the cluster is at rest or an invariant is violated.
pub fn run(plan: RunConfig) -> Result<RunReport, Box<RunFailure>> {
    world::World::new(plan).run()
}
