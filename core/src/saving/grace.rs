//! Says whether a job can be saved within the time that a machine's owner allows.
//!
//! A lent node registers the largest job that it can save, as [`crate::node::Inventory::saves_max`], and reports each
//! running job that would take too long. Both are forecasts: they guide placement and inform users, and refuse nothing.

use std::fmt;

use minicbor::{Decode, Encode};

use crate::{MemoryMib, job::Job};

/// A node's finding that saving a running job would take longer than its owner allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct SlowSave {
    /// The memory in use, including that on GPUs.
    #[n(0)]
    pub memory: MemoryMib,
    /// The time for its dump beside those of the node's other jobs.
    #[n(1)]
    pub takes_s: u64,
    /// The part of the grace that the dump may take.
    #[n(2)]
    pub allowed_s: u64,
    #[n(3)]
    pub grace_s: u64,
}

impl fmt::Display for SlowSave {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { memory: MemoryMib(mib), takes_s, allowed_s, grace_s } = self;
        write!(f, "its {mib} MiB of memory take about {takes_s} s to save, ")?;
        write!(f, "but the owner's grace of {grace_s} s leaves {allowed_s} s for that")
    }
}

impl Job {
    /// Returns how much there is to save of the job, if a node has measured that.
    pub fn measured_size(&self) -> Option<MemoryMib> {
        let saved = self.checkpoint.as_ref().map(|checkpoint| MemoryMib(checkpoint.bytes >> 20));
        saved.max(self.slow_save.as_ref().map(|slow| slow.memory))
    }
}
