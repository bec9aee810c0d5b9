//! Turns shards into GPU memory, and GPU memory into shards (ADR 0053).
//!
//! With k of a GPU's n shards, a job has k/n of the memory that the driver leaves to programs: its *slice*. A job that
//! needs more gets more shards. So the slices on a GPU fit into it whenever their shards do, and backfill, preemption
//! and limits need only count.
//!
//! A *unified* GPU has no memory of its own. What a job gets of it is added to the job's memory on that node.

use minicbor::{Decode, Encode};

use crate::{
    MemoryMib, NodeId, State,
    gpu::{Gpu, GresLot, SHARD},
    job::{GresAlloc, Job, NodeAlloc},
    node::{Inventory, Node},
    version,
};

/// The memory of one GPU to which a run is limited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct GpuSlice {
    #[n(0)]
    pub node: NodeId,
    /// The GPU's position on the node.
    #[n(1)]
    pub gpu: u32,
    #[n(2)]
    pub memory: MemoryMib,
}

/// The memory that a job needs of each GPU which it shares with other jobs, or with the node's processors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct SliceNeed {
    /// `--vram`, or 0.
    pub(crate) asked: MemoryMib,
    /// What the job has used or was promised before it moved. It counts only if `is_limited`.
    pub(crate) kept: MemoryMib,
    /// See [`crate::settings::Settings::limit_gpu_memory`].
    pub(crate) is_limited: bool,
}

impl SliceNeed {
    /// Returns the need as the cluster's settings and the version of its entries understand it.
    pub(crate) fn in_cluster(self, state: &State) -> Self {
        if state.entry_version() < version::SLICES {
            return Self::default();
        }
        Self { is_limited: state.settings().limit_gpu_memory, ..self }
    }

    /// Returns false if the job is promised no GPU memory, so that its shards are only counted.
    fn is_promised(self) -> bool {
        self.is_limited || self.asked.0 > 0
    }

    fn least_mib(self) -> u64 {
        if self.is_limited { self.asked.max(self.kept).0 } else { self.asked.0 }
    }

    /// Returns the fewest shards of a lot that hold the job. All of them always do, because
    /// [`crate::gpu::GpuNeed`] decides whether the whole GPU is large enough.
    pub(crate) fn shards_min(self, node: &Inventory, lot: &GresLot<'_>) -> u32 {
        node.gpu_of(lot).map_or(0, |gpu| gpu.shards_for(self.least_mib(), lot.count))
    }

    /// Returns how many of a lot's `free` shards the job may take. Jobs that share a GPU leave the shards whose memory
    /// other programs hold. A job that is alone there is judged as one that takes the whole GPU.
    pub(crate) fn shards_max(self, node: &Inventory, lot: &GresLot<'_>, free: u32) -> u32 {
        match node.gpu_of(lot) {
            Some(gpu) if self.is_promised() && free < lot.count => {
                free.saturating_sub(gpu.shards_for(gpu.held_by_others.unwrap_or_default().0, lot.count))
            }
            _ => free,
        }
    }

    /// Returns true if the shards of an allocation that is yet to be made are within both of those bounds.
    pub(crate) fn is_met_by(self, node: &Node, alloc: &NodeAlloc) -> bool {
        if !self.is_promised() || alloc.gres.iter().all(|gres| gres.name != SHARD) {
            return true;
        }
        let inventory = &node.inventory;
        let taken = node.gres_taken(SHARD);
        inventory.lots().iter().filter(|lot| lot.of.name == SHARD).all(|lot| {
            let count = lot.count_in(&alloc.gres);
            let free = lot.count - taken.count_between(lot.from, lot.end()) as u32;
            count == 0 || (self.shards_min(inventory, lot)..=self.shards_max(inventory, lot, free)).contains(&count)
        })
    }

    /// Returns the MiB that a job takes of a node's memory, with `host_mib` for its processes and `counts` of the
    /// node's lots. The result exceeds the node's memory only if what the job needs does.
    pub(crate) fn with_unified_memory(self, node: &Inventory, host_mib: u64, counts: &[u32]) -> u64 {
        if !self.is_promised() || !node.has_unified_gpu() {
            return host_mib;
        }
        let mut needed_mib = host_mib;
        let mut given_mib = host_mib;
        for (lot, &count) in node.lots().iter().zip(counts) {
            let Some(gpu) = node.gpu_of(lot).filter(|gpu| gpu.is_unified && count > 0) else { continue };
            let takes_what_it_asks = lot.of.name != SHARD && self.asked.0 > 0;
            let part = if takes_what_it_asks { self.asked } else { gpu.slice(count, lot.count).unwrap_or_default() };
            needed_mib = needed_mib.saturating_add(self.asked.0);
            given_mib = given_mib.saturating_add(part.0);
        }
        given_mib.min(node.memory.0).max(needed_mib)
    }
}

impl Gpu {
    fn usable_mib(&self) -> Option<u64> {
        self.memory?.0.checked_sub(self.reserved.unwrap_or_default().0).filter(|mib| *mib > 0)
    }

    /// Returns the memory of `count` of the GPU's `total` shards, or `None` if its size is not known.
    fn slice(&self, count: u32, total: u32) -> Option<MemoryMib> {
        let mib = (u128::from(self.usable_mib()?) * u128::from(count)).checked_div(total.into())?;
        u64::try_from(mib).ok().map(MemoryMib)
    }

    /// Returns the fewest of the GPU's `total` shards that have `mib`, or all if it has less.
    fn shards_for(&self, mib: u64, total: u32) -> u32 {
        let Some(usable_mib) = self.usable_mib() else { return 0 };
        (u128::from(mib.min(usable_mib)) * u128::from(total)).div_ceil(usable_mib.into()) as u32
    }
}

impl GresLot<'_> {
    fn count_in(&self, gres: &[GresAlloc]) -> u32 {
        let of_same_name = gres.iter().filter(|gres| gres.name == self.of.name);
        of_same_name.map(|gres| gres.indexes.count_between(self.from, self.end()) as u32).fold(0, u32::saturating_add)
    }

    /// Returns how many millionths of this lot are among `gres`.
    pub(crate) fn millionths_in(&self, gres: &[GresAlloc]) -> u64 {
        u64::from(self.count_in(gres)) * 1_000_000 / u64::from(self.count.max(1))
    }
}

impl Inventory {
    pub(crate) fn has_unified_gpu(&self) -> bool {
        self.gpus.iter().any(|gpu| gpu.is_unified)
    }

    /// Returns how many of each lot these resources are, or nothing if there are none.
    pub(crate) fn counts_of(&self, gres: &[GresAlloc]) -> Vec<u32> {
        if gres.is_empty() {
            return Vec::new();
        }
        self.lots().iter().map(|lot| lot.count_in(gres)).collect()
    }

    /// Returns how many millionths of a GPU the shards among `gres` amount to.
    pub fn shard_millionths(&self, gres: &[GresAlloc]) -> u64 {
        let shards = self.lots().into_iter().filter(|lot| lot.of.name == SHARD);
        shards.map(|lot| lot.millionths_in(gres)).sum()
    }

    /// Returns the shards of each GPU that has some, as their first position and their number.
    pub(crate) fn shard_layout(&self) -> Vec<(Option<u32>, u32, u32)> {
        self.lots().iter().filter(|lot| lot.of.name == SHARD).map(|lot| (lot.gpu, lot.from, lot.count)).collect()
    }
}

impl Job {
    /// Records the limits of the run that has just begun.
    pub(crate) fn set_slices(&mut self, slices: Vec<GpuSlice>) {
        // Later slices are rounded up to other shards. Keeping those too would make the job grow with each move.
        if self.checkpoint.is_none() {
            self.first_slice = slices.iter().map(|slice| slice.memory).min();
        }
        if let Some(run) = &mut self.run {
            run.slices = slices;
        }
    }
}

impl State {
    /// Returns the limits of a run that starts now: one for each GPU that it has in shards, or that is unified.
    pub(crate) fn slices_of(&self, allocs: &[NodeAlloc]) -> Vec<GpuSlice> {
        let mut slices: Vec<GpuSlice> = Vec::new();
        if !self.settings().limit_gpu_memory {
            return slices;
        }
        for alloc in allocs.iter().filter(|alloc| !alloc.gres.is_empty()) {
            let Some(node) = self.node(alloc.node) else { continue };
            for lot in node.inventory.lots() {
                let count = lot.count_in(&alloc.gres);
                if count > 0
                    && let Some((position, gpu)) = lot.gpu.zip(node.inventory.gpu_of(&lot))
                    && (lot.of.name == SHARD || gpu.is_unified)
                    && let Some(memory) = gpu.slice(count, lot.count)
                {
                    slices.push(GpuSlice { node: node.id, gpu: position, memory });
                }
            }
        }
        slices
    }
}
