//! Amounts of resources on a node: free, or taken by one job.

use std::borrow::Cow;

use gpun_core::{demand::NodeRoom, tenant::Tenant};

use crate::partition_cpus::PartitionCpus;

/// The free CPUs and memory of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct FreeLevel {
    pub cpus: u32,
    /// The number of jobs that hold resources on the node.
    pub jobs: u32,
    /// In MiB.
    pub memory: u64,
}

/// The resources that one job takes on one node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct NodeShare {
    pub cpus: u32,
    /// 1, or 0 if this is only a part of the job's resources on the node.
    pub jobs: u32,
    pub memory: u64,
    /// A count for each of the node's lots. Missing counts at the end mean zero.
    pub gres: Vec<u32>,
    /// The limit of the job's partition, towards which `cpus` count.
    pub counts_for: Option<PartitionCpus>,
    pub tenant: Tenant,
}

/// All free resources of a node.
#[derive(Debug, Clone, Default)]
pub(crate) struct FreeResources<'a> {
    pub level: FreeLevel,
    /// A count for each of the node's lots.
    pub gres: Cow<'a, [u32]>,
}

impl FreeResources<'_> {
    pub(crate) fn room(&self) -> NodeRoom<'_> {
        NodeRoom { cpus: self.level.cpus, memory_mib: self.level.memory, gres: &self.gres }
    }

    /// Subtracts a job's share. Saturates at zero.
    pub(crate) fn take(&mut self, share: &NodeShare) {
        self.level.cpus = self.level.cpus.saturating_sub(share.cpus);
        self.level.memory = self.level.memory.saturating_sub(share.memory);
        self.level.jobs += share.jobs;
        self.combine_gres(&share.gres, u32::saturating_sub);
    }

    pub(crate) fn give_back(&mut self, share: &NodeShare) {
        self.level.cpus += share.cpus;
        self.level.memory += share.memory;
        self.level.jobs = self.level.jobs.saturating_sub(share.jobs);
        self.combine_gres(&share.gres, u32::saturating_add);
    }

    /// Keeps only the resources that are free in `other` too.
    pub(crate) fn lower_to(&mut self, other: &Self) {
        self.level.cpus = self.level.cpus.min(other.level.cpus);
        self.level.memory = self.level.memory.min(other.level.memory);
        self.level.jobs = self.level.jobs.max(other.level.jobs);
        self.combine_gres(&other.gres, u32::min);
    }

    /// Returns the number of free generic resources of all kinds together.
    pub(crate) fn gres_sum(&self) -> u32 {
        self.gres.iter().fold(0, |sum, count| sum.saturating_add(*count))
    }

    fn combine_gres(&mut self, other: &[u32], combine: fn(u32, u32) -> u32) {
        // Returning early avoids copying borrowed counts.
        if other.is_empty() {
            return;
        }
        for (count, other_count) in self.gres.to_mut().iter_mut().zip(other) {
            *count = combine(*count, *other_count);
        }
    }
}

/// The free resources of all nodes, by slot. The counts of all nodes' lots share one vector.
#[derive(Debug, Clone, Default)]
pub(crate) struct FreeTable {
    pub nodes: Vec<FreeLevel>,
    pub gres: Vec<u32>,
    /// The index in `gres` at which each node's counts begin, followed by the length of `gres`.
    pub gres_at: Vec<u32>,
}

impl FreeTable {
    fn row(&self, slot: u32) -> std::ops::Range<usize> {
        self.gres_at[slot as usize] as usize..self.gres_at[slot as usize + 1] as usize
    }

    pub(crate) fn of(&self, slot: u32) -> FreeResources<'_> {
        FreeResources { level: self.nodes[slot as usize], gres: Cow::Borrowed(&self.gres[self.row(slot)]) }
    }

    pub(crate) fn take(&mut self, slot: u32, share: &NodeShare) {
        let mut free = self.of(slot);
        free.take(share);
        let level = free.level;
        let gres = free.gres.into_owned();
        let row = self.row(slot);
        self.nodes[slot as usize] = level;
        self.gres[row].copy_from_slice(&gres);
    }
}
