//! Chooses which of a node's CPUs a job gets. See ADR 0032.
//!
//! The planner counts CPUs, and learns their numbers only when a job starts. Where jobs get whole cores or sockets, the
//! count of free CPUs leaves out the *stranded* ones: those in a core or socket of which a job holds only a part. So
//! any count that fits can be met with whole ones.
//!
//! A job's CPUs are divided evenly among its GPUs. Each part comes from the GPU's NUMA node, then from its socket, then
//! from anywhere. A job without GPUs begins on the socket with the most free CPUs.

use std::collections::BTreeMap;

use gpun_core::{IndexSet, cpus::CpuUnit, gpu::Gpu, node::Inventory};

/// The free CPUs of a core or a socket.
struct FreeBlock {
    socket: u32,
    numa: Option<u32>,
    cpus: Vec<u32>,
    /// None of the block's CPUs is taken.
    is_whole: bool,
}

/// The part of a machine to which CPUs should be close.
#[derive(Clone, Copy)]
struct Anchor {
    socket: u32,
    numa: Option<u32>,
}

/// The order in which blocks are tried: the least first, compared field by field.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct BlockRank {
    /// Such a block would put two jobs on one core or socket, which the site has ruled out.
    is_stranded: bool,
    distance: u8,
    /// Threads of one core slow each other down, so a core without another job is better.
    is_shared: bool,
    /// A block that is used up leaves no fragment behind.
    leaves_rest: bool,
    size_difference: usize,
}

impl FreeBlock {
    fn distance_to(&self, anchor: Anchor) -> u8 {
        if self.socket != anchor.socket {
            2
        } else if anchor.numa.is_some() && self.numa != anchor.numa {
            1
        } else {
            0
        }
    }

    /// Returns the block's rank when `missing` CPUs are still needed.
    fn rank(&self, unit: CpuUnit, anchor: Anchor, missing: usize) -> BlockRank {
        let is_stranded = !self.is_whole && !unit.is_thread();
        let size = self.cpus.len();
        BlockRank {
            is_stranded,
            distance: self.distance_to(anchor),
            is_shared: !self.is_whole,
            leaves_rest: size > missing,
            size_difference: size.abs_diff(missing),
        }
    }
}

/// Returns true if it matters which of the node's CPUs a job gets.
pub(crate) fn has_structure(node: &Inventory, unit: CpuUnit) -> bool {
    match &node.cpu_layout {
        Some(layout) => !layout.is_flat() || unit == CpuUnit::Socket,
        None => node.cpu_grain(unit) > 1,
    }
}

/// Returns the number of free CPUs that no job can get, because a job holds another part of their core or socket.
///
/// Such jobs started before the setting, or before their node described its cores.
pub(crate) fn stranded(node: &Inventory, unit: CpuUnit, taken: &IndexSet) -> u32 {
    if unit.is_thread() || taken.is_empty() || taken.len() >= u64::from(node.cpus) || !has_structure(node, unit) {
        return 0;
    }
    let mut count = 0;
    node.visit_cpu_blocks(unit, |block| {
        let free = block.cpus.iter().filter(|cpu| !taken.contains(**cpu)).count();
        if free < block.cpus.len() {
            count += free as u32;
        }
    });
    count
}

pub(crate) fn taken_or_stranded(node: &Inventory, unit: CpuUnit, taken: &IndexSet) -> u32 {
    taken.len() as u32 + stranded(node, unit, taken)
}

fn free_blocks(node: &Inventory, unit: CpuUnit, taken: &IndexSet) -> Vec<FreeBlock> {
    let mut blocks = Vec::new();
    node.visit_cpu_blocks(unit, |block| {
        let cpus: Vec<u32> = block.cpus.iter().copied().filter(|cpu| !taken.contains(*cpu)).collect();
        if !cpus.is_empty() {
            let is_whole = cpus.len() == block.cpus.len();
            blocks.push(FreeBlock { socket: block.socket, numa: block.numa, cpus, is_whole });
        }
    });
    blocks
}

fn free_by_socket(blocks: &[FreeBlock], unit: CpuUnit) -> BTreeMap<u32, usize> {
    let mut counts: BTreeMap<u32, usize> = BTreeMap::new();
    for block in blocks.iter().filter(|block| block.is_whole || unit.is_thread()) {
        *counts.entry(block.socket).or_default() += block.cpus.len();
    }
    counts
}

fn socket_of(node: &Inventory, gpu: &Gpu) -> Option<u32> {
    node.cpu_layout.as_ref()?.socket_of(gpu.numa?)
}

/// Chooses `count` CPUs for a job with the GPUs at these positions, or more if whole units of unlike sizes require it.
/// The node must pass [`has_structure`].
pub(crate) fn choose(node: &Inventory, unit: CpuUnit, taken: &IndexSet, count: u32, gpus: &IndexSet) -> IndexSet {
    if count >= node.cpus {
        let mut all = IndexSet::first_n(node.cpus);
        all.remove_all(taken);
        return all;
    }
    let mut blocks = free_blocks(node, unit, taken);
    let mut anchors = Vec::new();
    for (position, gpu) in (0..).zip(&node.gpus) {
        if gpus.contains(position) {
            anchors.extend(socket_of(node, gpu).map(|socket| Anchor { socket, numa: gpu.numa }));
        }
    }
    if anchors.is_empty() {
        // `max_by_key` returns the last of equals.
        let emptiest = free_by_socket(&blocks, unit).into_iter().rev().max_by_key(|(_, free)| *free);
        anchors.push(Anchor { socket: emptiest.map_or(0, |(socket, _)| socket), numa: None });
    }

    let count = count as usize;
    let core_size = node.cpu_grain(CpuUnit::Core) as usize;
    let mut chosen: Vec<u32> = Vec::new();
    for (done, &anchor) in (1..).zip(&anchors) {
        let target = (count * done).div_ceil(anchors.len()).next_multiple_of(core_size).min(count);
        while chosen.len() < target {
            let missing = target - chosen.len();
            let candidates = blocks.iter_mut().filter(|block| !block.cpus.is_empty());
            let Some(block) = candidates.min_by_key(|block| block.rank(unit, anchor, missing)) else { break };
            let size =
                if block.is_whole && !unit.is_thread() { block.cpus.len() } else { missing.min(block.cpus.len()) };
            chosen.extend(block.cpus.drain(..size));
            block.is_whole = false;
        }
    }
    chosen.into_iter().collect()
}

/// How many CPUs a job needs on a node, and which ones others have.
pub(crate) struct CpuDemand<'a> {
    pub unit: CpuUnit,
    pub taken: &'a IndexSet,
    pub cpus: u32,
}

/// Returns another choice of generic resources than `split`, whose GPUs are all on one socket with `cpus` free CPUs.
/// Returns `None` if `split` is as good, or if there is no such choice.
///
/// `split` and `free` have a count for each of the node's lots. `split_of` makes a choice among free resources.
pub(crate) fn gpus_beside_free_cpus(
    node: &Inventory,
    CpuDemand { unit, taken, cpus }: CpuDemand<'_>,
    split: &[u32],
    free: &[u32],
    split_of: impl Fn(&[u32]) -> Option<Vec<u32>>,
) -> Option<Vec<u32>> {
    let first_socket = socket_of(node, node.gpus.first()?);
    if node.gpus.iter().all(|gpu| socket_of(node, gpu) == first_socket) {
        return None;
    }
    let gpus: Vec<Option<&Gpu>> = node.lots().iter().map(|lot| node.gpu_of(lot)).collect();
    let chosen: Vec<&Gpu> =
        gpus.iter().zip(split).filter(|(_, count)| **count > 0).filter_map(|(gpu, _)| *gpu).collect();
    let link = chosen.first()?.link;
    // A direct link between the GPUs is worth more than the distance to the CPUs.
    if chosen.len() > 1 && link.is_some() && chosen.iter().all(|gpu| gpu.link == link) {
        return None;
    }
    let mut sockets = free_by_socket(&free_blocks(node, unit, taken), unit);
    sockets.retain(|_, count| *count >= cpus as usize);
    if sockets.keys().any(|socket| chosen.iter().all(|gpu| socket_of(node, gpu) == Some(*socket))) {
        return None;
    }
    sockets.into_keys().find_map(|socket| {
        let mut on_socket = free.to_vec();
        for (count, gpu) in on_socket.iter_mut().zip(&gpus) {
            if gpu.is_some_and(|gpu| socket_of(node, gpu) != Some(socket)) {
                *count = 0;
            }
        }
        split_of(&on_socket)
    })
}
