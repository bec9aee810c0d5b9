//! Lets the likely next node of a job fetch the job's checkpoint while that is still being stored. See ADR 0058.
//!
//! A node reports [`crate::command::JobEvent::MoveExpected`] when a job begins to leave it, or will soon. The planner
//! picks a node that has room, and records an [`Arrival`] there with [`crate::Command::ExpectJobs`]. That node finds it
//! in its desired document. It asks the source for the names of stored chunks through the leader, outside of the log.
//!
//! An arrival gives its node the job's memory, so it is open only while the job could continue there. A sealed training
//! is also expected where it could only start from its save. Such a node gets nothing of the job's memory.
//!
//! The records are only advice. An arrival holds no resources, and a launch fetches whatever its node lacks.

use minicbor::{Decode, Encode};

use crate::{Attempt, JobId, NodeId, State, TimeMs, job::Job, node::Node, version};

/// The most jobs that one node expects.
pub const ARRIVALS_MAX: usize = 16;

/// The time after which a move is no longer expected.
pub const EXPECTED_MAX_S: u64 = 3600;

/// The versions of a job's memory that a source may announce: the last checkpoint, a copy ahead, and the final dump.
const VERSIONS_MAX: u64 = 3;

/// A node's notice that it will save a job, so that the job can continue elsewhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct ExpectedMove {
    #[n(0)]
    pub job: JobId,
    #[n(1)]
    pub attempt: Attempt,
    #[n(2)]
    pub since: TimeMs,
}

impl ExpectedMove {
    /// Returns the order for the next node of `job`, which is running on `source`.
    pub fn arrival(self, job: &Job, source: NodeId) -> Arrival {
        let memory_mib = job.run.as_ref().and_then(|run| run.allocs.first()).map_or(0, |alloc| alloc.memory.0);
        let bytes_max = memory_mib.saturating_mul(VERSIONS_MAX << 20);
        Arrival { expected: self, source, bytes_max, is_sealed: job.spec.is_sealed() }
    }

    fn is_recent(self, now: TimeMs) -> bool {
        now.since_s(self.since) < EXPECTED_MAX_S
    }
}

/// An order to a node to fetch the chunks of a job that is leaving another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Arrival {
    #[n(0)]
    pub expected: ExpectedMove,
    #[n(1)]
    pub source: NodeId,
    /// The most that the node fetches, whatever the source announces.
    #[n(2)]
    pub bytes_max: u64,
    /// Whether the chunks are in the depot.
    #[n(3)]
    pub is_sealed: bool,
}

impl Node {
    /// Returns true if the node has an expected move or an arrival, which a plan may have to act on or to remove.
    pub fn has_move_records(&self) -> bool {
        !self.expected_moves.is_empty() || !self.arrivals.is_empty()
    }

    pub fn arrival_of(&self, job: JobId) -> Option<&Arrival> {
        self.arrivals.iter().find(|arrival| arrival.expected.job == job)
    }
}

impl State {
    /// Returns the moves that `source` has announced, and whose attempts are still there.
    pub fn open_moves(&self, source: &Node, now: TimeMs) -> Vec<ExpectedMove> {
        let mut moves = source.expected_moves.clone();
        moves.retain(|open| open.is_recent(now) && self.attempt_on(open.job, source.id) == Some(open.attempt));
        moves
    }

    /// Returns the arrivals of `node` whose jobs may still come.
    pub fn open_arrivals(&self, node: &Node, now: TimeMs) -> Vec<Arrival> {
        node.arrivals.iter().copied().filter(|arrival| self.may_arrive(arrival, node, now)).collect()
    }

    /// Returns the arrival by which `node` may fetch the chunks of `job` now.
    pub fn open_arrival(&self, node: NodeId, job: JobId) -> Option<Arrival> {
        let node = self.node(node)?;
        let may_have_memory = self.entry_version() < version::RIGHTS_ON_EVERY_PATH
            || self.could_continue_on(self.job(job)?, node, self.now());
        node.arrival_of(job).copied().filter(|_| may_have_memory && self.expects(node, job))
    }

    /// Returns true if `node` has an arrival of a job that may still come.
    pub fn expects(&self, node: &Node, job: JobId) -> bool {
        node.arrival_of(job).is_some_and(|arrival| self.may_arrive(arrival, node, self.now()))
    }

    /// Returns true if `node` could take a job that moves: with its memory, or with the save of its training.
    pub fn could_move_to(&self, job: &Job, node: &Node, now: TimeMs) -> bool {
        let takes_save = job.saves_to_depot() && node.inventory.fetches_saves && !self.is_barred(job.owner.uid);
        self.could_continue_on(job, node, now) || (takes_save && self.could_start_on(job, node))
    }

    /// Returns true while the job is leaving its source, or has left with a checkpoint or a save and waits for a node.
    pub(crate) fn may_arrive(&self, arrival: &Arrival, node: &Node, now: TimeMs) -> bool {
        let expected = arrival.expected;
        let Some(job) = self.job(expected.job) else { return false };
        if job.state.is_final() || job.attempt != expected.attempt || !expected.is_recent(now) || !node.takes_jobs() {
            return false;
        }
        if self.entry_version() >= version::RIGHTS_ON_EVERY_PATH && !self.could_move_to(job, node, now) {
            return false;
        }
        if self.attempt_on(job.id, arrival.source).is_none() {
            return job.checkpoint.is_some() || (node.inventory.fetches_saves && job.save_bytes_to_fetch() > 0);
        }
        self.node(arrival.source).is_some_and(|source| source.expected_moves.contains(&expected))
    }
}
