//! Keeps a job away from the nodes that lacked something for its start: GPU memory, host memory, disk space or the
//! depot. See ADR 0024.
//!
//! Such a shortage passes, so it counts against neither the job nor the node. The job tries its other nodes at once,
//! each once in a *round*. It returns to the nodes of the round only after a pause, which doubles with every round.
//!
//! A job with `--no-requeue` fails instead if the node is not its first, because its script may have begun.

use minicbor::{Decode, Encode};

use crate::{Attempt, NodeId, TimeMs, job::Job};

const PAUSE_MIN_S: u64 = 10;
const PAUSE_MAX_S: u64 = 600;

/// How long a job stays paused for room on its node's disk before it leaves.
pub const DISK_PAUSE_S: u64 = 600;

/// Why a job that holds its node makes no progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum Stall {
    /// Its writes to the node's disk would soon fail.
    #[n(0)]
    PausedForDisk,
    /// It has been dumped or has saved its training to leave, and the depot is absent or has no room.
    #[n(1)]
    DumpWaits,
}

/// The shortages that have ended a job's last attempts.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct ShortageWait {
    /// The last of these attempts.
    #[n(0)]
    pub attempt: Attempt,
    /// The nodes of the present round.
    #[n(1)]
    pub nodes: Vec<NodeId>,
    /// The job is not placed on `nodes` before this time.
    #[n(2)]
    pub until: TimeMs,
    /// The pause of the present round.
    #[n(3)]
    pub pause_s: u64,
}

impl ShortageWait {
    /// Returns true once the pause has stopped growing, which takes at least ten minutes.
    pub fn is_lasting(&self) -> bool {
        self.pause_s >= PAUSE_MAX_S
    }
}

impl Job {
    /// Records that the present attempt could not start on `node`, or had to leave its full disk.
    pub(crate) fn note_shortage(&mut self, node: NodeId, now: TimeMs) {
        let (mut nodes, pause_s) = match self.shortage.take() {
            None => (Vec::new(), PAUSE_MIN_S),
            Some(wait) if wait.nodes.contains(&node) => (Vec::new(), wait.pause_s.saturating_mul(2).min(PAUSE_MAX_S)),
            Some(wait) => (wait.nodes, wait.pause_s),
        };
        nodes.push(node);
        let wait = ShortageWait { attempt: self.attempt, nodes, until: now.plus_s(pause_s), pause_s };
        self.shortage = Some(Box::new(wait));
    }

    /// Returns true if a shortage has ended the job's present or last attempt.
    pub fn met_shortage(&self) -> bool {
        self.shortage.as_ref().is_some_and(|wait| wait.attempt == self.attempt)
    }

    /// Returns the nodes on which the job must not be placed at this time.
    pub fn short_nodes(&self, now: TimeMs) -> &[NodeId] {
        match &self.shortage {
            Some(wait) if now < wait.until => &wait.nodes,
            _ => &[],
        }
    }
}
