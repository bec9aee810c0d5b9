//! Chooses which of a node's generic resources a job gets.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    MemoryMib,
    gpu::{GpuNeed, GresLot, SHARD},
    layout::{Counted, GPU},
    node::Inventory,
    slice::SliceNeed,
};

/// A choice in progress. `free` and `taken` have a count for each of [`Inventory::lots`], and an `at` indexes them.
pub(crate) struct GresChoice<'a> {
    node: &'a Inventory,
    lots: Vec<GresLot<'a>>,
    need: GpuNeed<'a>,
    slice: SliceNeed,
    free: &'a [u32],
    pub taken: Vec<u32>,
}

impl<'a> GresChoice<'a> {
    pub(crate) fn new(node: &'a Inventory, need: GpuNeed<'a>, slice: SliceNeed, free: &'a [u32]) -> Self {
        let lots = node.lots();
        Self { node, need, slice, free, taken: vec![0; lots.len()], lots }
    }

    fn left(&self, at: usize) -> u32 {
        self.free.get(at).copied().unwrap_or(0) - self.taken[at]
    }

    /// Returns the lots of that name and type that the job may use and that have something left.
    fn candidates(&self, name: &str, kind: Option<&str>) -> Vec<usize> {
        // A GPU that is in use as a whole has no shards to offer, and the other way round.
        let mut used_in_other_form = BTreeSet::new();
        for (at, lot) in self.lots.iter().enumerate() {
            if lot.of.name != name && self.left(at) < lot.count {
                used_in_other_form.extend(lot.gpu);
            }
        }
        let mut candidates = Vec::new();
        for (at, lot) in self.lots.iter().enumerate() {
            if !lot.is(name, kind) || self.left(at) == 0 {
                continue;
            }
            if matches!(name, GPU | SHARD) {
                let is_used = lot.gpu.is_some_and(|gpu| used_in_other_form.contains(&gpu));
                if is_used || !self.need.fits_now(self.node.gpu_of(lot)) {
                    continue;
                }
            }
            candidates.push(at);
        }
        candidates
    }

    /// Returns the memory of a lot's GPU if the job has `--vram`, so that smaller GPUs sort first.
    fn size_rank(&self, at: usize) -> Option<MemoryMib> {
        if self.need.memory.is_some() { self.node.gpu_of(&self.lots[at])?.memory } else { None }
    }

    /// Returns the group of directly linked GPUs that a lot belongs to, if the job needs more than one GPU.
    fn link_group(&self, at: usize, count: u32) -> Option<u32> {
        if count <= 1 {
            return None;
        }
        self.node.gpu_of(&self.lots[at])?.link
    }

    /// Sorts GPUs by size, and then puts the smallest linked group first that has `count` GPUs. That leaves the larger
    /// groups to larger jobs.
    fn sort_gpus(&self, candidates: &mut [usize], count: u32) {
        let mut group_sizes: BTreeMap<u32, usize> = BTreeMap::new();
        for group in candidates.iter().filter_map(|&at| self.link_group(at, count)) {
            *group_sizes.entry(group).or_default() += 1;
        }
        candidates.sort_by_cached_key(|&at| {
            let group_rank = match self.link_group(at, count) {
                Some(group) if group_sizes[&group] >= count as usize => (group_sizes[&group], group),
                _ => (usize::MAX, 0),
            };
            (self.size_rank(at), group_rank)
        });
    }

    /// Takes the requested resources. Returns false if too few are left, after which the choice must be discarded.
    pub(crate) fn take(&mut self, (name, kind, count): Counted<'_>) -> bool {
        let mut candidates = self.candidates(name, kind);
        if name == SHARD && count > 0 && candidates.iter().all(|&at| self.lots[at].gpu.is_some()) {
            return self.take_shards(&candidates, count);
        }
        if name == GPU && !self.node.gpus.is_empty() {
            self.sort_gpus(&mut candidates, count);
        }
        let mut missing = count;
        for at in candidates {
            let more = missing.min(self.left(at));
            self.taken[at] += more;
            missing -= more;
        }
        missing == 0
    }

    /// Takes `count` shards, or as many more as hold the job's memory. All come from one GPU, the fullest, so that the
    /// others stay whole.
    fn take_shards(&mut self, candidates: &[usize], count: u32) -> bool {
        let with_room = candidates.iter().filter_map(|&at| {
            let lot = &self.lots[at];
            let total = self.taken[at].checked_add(count)?.max(self.slice.shards_min(self.node, lot));
            (total <= self.slice.shards_max(self.node, lot, self.free[at])).then_some((at, total))
        });
        let Some((fullest, total)) = with_room.min_by_key(|&(at, _)| (self.size_rank(at), self.left(at))) else {
            return false;
        };
        self.taken[fullest] = total;
        true
    }

    /// Takes all that is left of that name, for a job that has the node to itself. A job that was saved gets only as
    /// many GPUs as it had, because its checkpoint cannot be restored on any other number.
    pub(crate) fn take_rest(&mut self, name: &str) {
        // The planner's preference for small GPUs would leave the large ones to nobody.
        self.need.memory_max = None;
        let lots_max = match self.need.saved {
            Some(saved) if name == GPU => saved.count.saturating_sub(self.gpus_taken()) as usize,
            _ => usize::MAX,
        };
        for at in self.candidates(name, None).into_iter().take(lots_max) {
            self.taken[at] += self.left(at);
        }
    }

    fn gpus_taken(&self) -> u32 {
        self.lots.iter().zip(&self.taken).filter(|(lot, _)| lot.of.name == GPU).map(|(_, taken)| *taken).sum()
    }
}
