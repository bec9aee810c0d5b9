//! Checkpoints: snapshots of a job's processes, from which another node can continue the job.
//!
//! The data is in the vault. The state holds only the descriptions of a job's last two checkpoints.

use minicbor::{Decode, Encode};

use crate::{Digest, IndexSet, NodeId, TimeMs, gpu::SavedGpus, step::Step};

/// After this many failed restores a checkpoint is dropped. The job then uses the previous one, or starts from its
/// beginning.
pub(crate) const RESTORES_MAX: u32 = 2;

/// An interrupted restore counts as failed only if this many have not succeeded since the job last ran. By then the
/// checkpoint itself may be what gets the processes killed.
pub(crate) const UNCOUNTED_RESTORES_MAX: usize = 3;

/// The most characters that are kept of the reason why a job could not be saved.
pub const WHY_MAX: usize = 256;

/// The most steps that a checkpoint may hold. A job with more is told to end instead.
pub const STEPS_MAX: usize = 64;

/// A capability that nodes list beside those of their processors, because the checkpoints of 0.4 to 0.6 ask for it.
pub const CUT_MEMORY: &str = "gpunion_cut_memory";

/// Returns a processor's capabilities together with [`CUT_MEMORY`], sorted.
pub fn with_cut_memory(processor: &[String]) -> Vec<String> {
    let mut capabilities = processor.to_vec();
    capabilities.push(CUT_MEMORY.to_owned());
    capabilities.sort();
    capabilities
}

/// The description of one checkpoint of a job.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Checkpoint {
    /// The digest of the checkpoint's list of contents in the vault.
    #[n(0)]
    pub manifest: Digest,
    /// When the checkpoint was taken, by the node's clock.
    #[n(1)]
    pub at: TimeMs,
    /// The job's run time until then. A node reports that of its own run, and the controller adds the earlier runs.
    #[n(2)]
    pub ran_s: u64,
    /// The size of the checkpoint's contents.
    #[n(3)]
    pub bytes: u64,
    /// The node that took the checkpoint. The controller fills this in.
    #[n(4)]
    pub node: Option<NodeId>,
    /// The number of failed restores. See [`RESTORES_MAX`].
    #[cbor(n(5), default)]
    pub failed: u32,
    /// The numbers of the steps whose tasks are in the checkpoint.
    #[cbor(n(6), default, skip_if = "Vec::is_empty")]
    pub steps: Vec<u32>,
    /// The controller's records of these steps.
    #[cbor(n(7), default, skip_if = "Vec::is_empty")]
    pub kept: Vec<Step>,
    /// The checkpoint that is used if this one is damaged: the previous one, or that of [`Checkpoint::undone`].
    #[n(8)]
    pub before: Option<Box<Checkpoint>>,
    /// The [`crate::node::Inventory::processor`] of that node. The saved programs may use any of these capabilities.
    #[cbor(n(9), default, skip_if = "Vec::is_empty")]
    pub processor: Vec<String>,
    /// The GPUs that the saved CUDA programs need. `None` if there is no such program.
    #[n(10)]
    pub gpus: Option<SavedGpus>,
    /// The time that it took to store the checkpoint in the vault.
    #[n(11)]
    pub took_ms: Option<u64>,
    /// The job has since saved its training, or its own work in files that the depot has. If the job loses its node, it
    /// starts again from those. See [`crate::State::relies_on_own_files`] and [`crate::training`].
    #[cbor(n(12), default, skip_if = "std::ops::Not::not")]
    pub is_outdated: bool,
}

impl Checkpoint {
    /// Returns the checkpoint that is `count` steps older than this one, if it is still kept.
    pub fn back(&self, count: u32) -> Option<&Self> {
        match count {
            0 => Some(self),
            _ => self.before.as_ref()?.back(count - 1),
        }
    }

    /// Returns the newer checkpoint that `gpun restore` has passed over. It is kept until the job runs again.
    pub fn undone(&self) -> Option<&Self> {
        self.before.as_deref().filter(|other| (other.ran_s, other.at) > (self.ran_s, self.at))
    }
}

/// The checkpoint options of a job or a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct CheckpointOptions {
    /// The interval between checkpoints. 0 means that there is no fixed interval.
    #[cbor(n(0), default)]
    pub every_s: u64,
    /// If true, no checkpoints are taken: the job saves its own work when it is told to end.
    #[cbor(n(1), default)]
    pub by_itself: bool,
    /// Whether checkpoints are taken at a computed interval if `every_s` is 0. `None` lets [`crate::interval`] decide.
    #[n(2)]
    pub timed: Option<bool>,
    /// Whether the job's programs are asked to save their training. See [`crate::training`]. `every_s` and `timed` then
    /// apply to those saves too, and `by_itself` turns off only the checkpoints of memory.
    #[cbor(n(3), default, skip_if = "std::ops::Not::not")]
    pub training: bool,
    /// Whether the job gets each protection that it can have, and none that it cannot have is an error. `training` is
    /// then set too, unless the job's script cannot start again.
    #[cbor(n(4), default, skip_if = "std::ops::Not::not")]
    pub best: bool,
    /// The time that all runs may take together. Until then, a job that is saved goes back to the queue at its time limit.
    /// 0 means that it does not.
    #[cbor(n(5), default, skip_if = "is_zero")]
    pub total_s: u64,
}

impl CheckpointOptions {
    /// Returns true if a partition may have these options. The others are a promise about one job's program.
    pub fn suit_a_partition(self) -> bool {
        self.total_s == 0 && (self.best || !self.training)
    }
}

pub(crate) fn is_zero(seconds: &u64) -> bool {
    *seconds == 0
}

/// A node's notice that its owner has taken back the machine or some of its GPUs.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct EvictionNotice {
    /// When the owner did so, by the node's clock.
    #[n(0)]
    pub since: TimeMs,
    /// `None` means until the owner lends the machine again.
    #[n(1)]
    pub until: Option<TimeMs>,
    /// The user who gave the order, by the uid on that machine.
    #[n(2)]
    pub uid: u32,
    /// The reason may be empty.
    #[n(3)]
    pub reason: String,
    /// The positions of the GPUs that were taken back. Empty means the whole machine.
    #[cbor(n(4), default, skip_if = "IndexSet::is_empty")]
    pub gpus: IndexSet,
}
