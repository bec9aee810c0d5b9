//! A partition's limit on the CPUs that all its jobs together hold on one node (`MaxCPUsPerNode`).
//!
//! The shares of such a partition's jobs and planned uses name it. So the limit is kept at every time of a plan, and backfill
//! and preemption need no code of their own for it.
//!
//! The limit does not hold back a suspended job that resumes. Whole cores or sockets of unlike sizes may exceed it too.

use gpun_core::{State, TimeMs, partition::Partition};

use crate::{
    level::NodeShare,
    table::NodeTable,
    timeline::{NEVER, PreemptedReleases, TimeWindow},
};

/// The limit of one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PartitionCpus {
    /// The partition's position among all.
    partition: u32,
    max: u32,
}

impl PartitionCpus {
    /// Returns `None` if the partition has no limit.
    pub(crate) fn of(state: &State, partition: &Partition) -> Option<Self> {
        let max = partition.max_cpus_per_node?;
        let position = state.partitions().position(|other| other.name == partition.name)?;
        Some(Self { partition: position as u32, max })
    }

    fn counts(self, share: &NodeShare) -> u32 {
        if share.counts_for == Some(self) { share.cpus } else { 0 }
    }
}

impl NodeTable<'_> {
    /// Returns how many more CPUs the partition may hold on a node throughout a window.
    pub(crate) fn cpus_within(&self, limit: PartitionCpus, slot: u32, window: TimeWindow<'_>) -> u32 {
        if window.from == NEVER {
            return limit.max;
        }
        let mut held = self.held_at(limit, slot, window.from, window.gone);
        for planned in self.planned_on(slot) {
            if window.from < planned.start && planned.start < window.until {
                held = held.max(self.held_at(limit, slot, planned.start, window.gone));
            }
        }
        limit.max.saturating_sub(held)
    }

    fn held_at(&self, limit: PartitionCpus, slot: u32, at: TimeMs, gone: Option<&PreemptedReleases>) -> u32 {
        let mut held: u32 = 0;
        for release in self.releases_on(slot).filter(|release| !release.has_happened(at, gone)) {
            held = held.saturating_add(limit.counts(&release.share));
        }
        for release in gone.and_then(|gone| gone.get(&slot)).into_iter().flatten() {
            if at < release.end {
                held = held.saturating_sub(limit.counts(&release.share));
            }
        }
        for planned in self.planned_on(slot).iter().filter(|planned| planned.covers(at)) {
            held = held.saturating_add(limit.counts(&planned.share));
        }
        held
    }
}
