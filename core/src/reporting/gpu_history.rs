//! A run's use of its GPUs over time.
//!
//! A node keeps the history of its part, and reports it once, with the part's end. So the log grows by about a kilobyte
//! for each part, however long it ran. The history of a running part is read from its node, and that of a lost node is
//! lost with it.

use minicbor::{Decode, Encode};

use crate::{
    NodeId, TimeMs,
    gpu::SHARD,
    job::NodeAlloc,
    layout::GPU,
    run::{PartState, Run},
};

/// The most points of a history.
pub const POINTS_MAX: usize = 120;

/// A run keeps the histories of at most this many nodes: the first on which it has GPUs.
pub const NODES_MAX: usize = 4;

/// A job's use of its GPUs on one node, in steps of equal length.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct GpuHistory {
    /// When the first step began. The controller sets it to the start of the part.
    #[n(0)]
    pub start: TimeMs,
    #[n(1)]
    pub step_s: u64,
    /// One point for each step. `None` means that the node took no sample in it.
    #[n(2)]
    pub points: Vec<Option<GpuPoint>>,
}

/// The use of a job's GPUs during one step of a history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct GpuPoint {
    /// The mean utilisation of a GPU. `None` if the GPUs do not report it.
    #[n(0)]
    pub percent: Option<u8>,
    /// The most memory that the job had on one GPU.
    #[n(1)]
    pub memory_mib: u32,
}

impl GpuHistory {
    /// Brings a history that a node has sent within its bounds.
    pub fn sanitize(&mut self) {
        self.points.truncate(POINTS_MAX);
        for point in self.points.iter_mut().flatten() {
            point.percent = point.percent.map(|percent| percent.min(100));
        }
    }
}

impl NodeAlloc {
    /// Returns whether the allocation has a GPU, whole or in shards.
    pub fn has_gpus(&self) -> bool {
        self.gres.iter().any(|gres| gres.name == GPU || gres.name == SHARD)
    }
}

impl Run {
    /// Returns the node and the start of each running part whose history of GPU use is kept.
    pub fn parts_with_gpu_history(&self) -> Vec<(NodeId, TimeMs)> {
        let parts = self.allocs.iter().zip(&self.parts);
        let with_gpus = parts.filter(|(alloc, _)| alloc.has_gpus());
        let mut running = Vec::new();
        for (alloc, part) in with_gpus.take(NODES_MAX) {
            if let PartState::Running { since } = part {
                running.push((alloc.node, *since));
            }
        }
        running
    }

    /// Keeps the history that `node` has reported. This must precede the end of its part.
    pub(crate) fn keep_gpu_history(&mut self, node: NodeId, reported: &GpuHistory) {
        let part = self.parts_with_gpu_history().into_iter().find(|(own, _)| *own == node);
        // In a run that has given up nodes, later ones have moved to the front.
        if let Some((_, start)) = part
            && self.gpu_histories.len() < NODES_MAX
        {
            self.gpu_histories.push(GpuHistory { start, ..reported.clone() });
        }
    }
}
