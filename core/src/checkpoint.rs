//! Checkpoints: a job's processes as they were at one moment, kept in the vault, from which another node can let them go on.

use minicbor::{Decode, Encode};

use crate::{Digest, IndexSet, NodeId, TimeMs, gpu::Saved, step::Step};

#[doc(hidden)]
pub use crate::former::TakenBack;

/// Restores of one checkpoint that may fail before the job starts from its beginning.
pub const RESTORES_MAX: u32 = 2;

/// Most characters of why a job could not be saved.
pub const WHY_MAX: usize = 256;

/// Steps that a checkpoint may hold. A job with more is told to end.
pub const STEPS_MAX: usize = 64;

/// The last checkpoint of a job.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Checkpoint {
    /// Its list of contents in the vault.
    #[n(0)]
    pub manifest: Digest,
    /// When it was taken, by the node's clock.
    #[n(1)]
    pub at: TimeMs,
    /// How long the job had run by then, over all nodes, in seconds.
    #[n(2)]
    pub ran_s: u64,
    /// What it holds, in bytes.
    #[n(3)]
    pub bytes: u64,
    /// Where it was taken, as the controller knows it.
    #[n(4)]
    pub node: Option<NodeId>,
    /// Restores that failed.
    #[cbor(n(5), default)]
    pub failed: u32,
    /// The numbers of the steps whose tasks are in it.
    #[cbor(n(6), default, skip_if = "Vec::is_empty")]
    pub steps: Vec<u32>,
    /// These steps, as the controller knew them.
    #[cbor(n(7), default, skip_if = "Vec::is_empty")]
    pub kept: Vec<Step>,
    /// The one before, in case that this one is damaged.
    #[n(8)]
    pub before: Option<Box<Checkpoint>>,
    /// [`crate::node::Inventory::processor`] of its node: the program may use all of it.
    #[cbor(n(9), default, skip_if = "Vec::is_empty")]
    pub processor: Vec<String>,
    /// The GPUs that its CUDA programs need; none if it has no such program.
    #[n(10)]
    pub gpus: Option<Saved>,
    /// How long it took until it was in the vault, in milliseconds.
    #[n(11)]
    pub took_ms: Option<u64>,
}

impl Checkpoint {
    /// That many before this one.
    pub fn back(&self, count: u32) -> Option<&Self> {
        match count {
            0 => Some(self),
            more => self.before.as_ref()?.back(more - 1),
        }
    }
}

/// What a job says of its checkpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Wanted {
    /// One is taken so often, in seconds; 0: at no fixed interval.
    #[cbor(n(0), default)]
    pub every_s: u64,
    /// None is taken: the job saves its work itself when it is told to end.
    #[cbor(n(1), default)]
    pub by_itself: bool,
    /// Without `every_s`: whether they are taken at a computed interval. If not given, [`crate::interval`] decides.
    #[n(2)]
    pub timed: Option<bool>,
}

/// The owner of a machine has it for himself.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct EvictionNotice {
    /// Since when, by the node's clock.
    #[n(0)]
    pub since: TimeMs,
    /// Until when; none: until it is lent again.
    #[n(1)]
    pub until: Option<TimeMs>,
    /// Who said so, on that machine.
    #[n(2)]
    pub uid: u32,
    /// Why.
    #[n(3)]
    pub reason: String,
    /// Positions of the GPUs that the owner has taken; empty: the whole machine.
    #[cbor(n(4), default, skip_if = "IndexSet::is_empty")]
    pub gpus: IndexSet,
}
