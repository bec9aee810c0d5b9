//! The nodes of one partition, with a segment tree that finds the first node that may have enough free resources.

use gpun_core::node::Node;

use crate::{level::FreeResources, request::MinFree, table::NodeTable};

/// The maximum of each free resource over a set of nodes. The maxima may come from different nodes, so they can rule a
/// request out but cannot prove that it fits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct MaxFree {
    cpus: u32,
    gres: u32,
    memory: u64,
    idle: bool,
    whole_memory: bool,
}

impl MaxFree {
    pub(crate) fn of(node: &Node, free: &FreeResources<'_>) -> Self {
        let level = free.level;
        // Every job needs a CPU, so this node's other resources would only keep the tree from ruling requests out.
        if level.cpus == 0 {
            return Self::default();
        }
        Self {
            cpus: level.cpus,
            gres: free.gres_sum(),
            memory: level.memory,
            idle: level.jobs == 0,
            whole_memory: level.memory == node.inventory.memory.0,
        }
    }

    fn now(table: &NodeTable<'_>, slot: u32) -> Self {
        Self::of(table.node(slot), &table.free.of(slot))
    }

    fn join(self, other: Self) -> Self {
        Self {
            cpus: self.cpus.max(other.cpus),
            gres: self.gres.max(other.gres),
            memory: self.memory.max(other.memory),
            idle: self.idle | other.idle,
            whole_memory: self.whole_memory | other.whole_memory,
        }
    }

    pub(crate) fn may_hold(&self, bound: &MinFree) -> bool {
        self.cpus >= bound.cpus.max(1)
            && self.memory >= bound.memory
            && self.gres >= bound.gres
            && (self.idle || !bound.idle)
            && (self.whole_memory || !bound.whole_memory)
    }
}

/// The nodes of a partition in the order in which they are used.
#[derive(Debug, Clone)]
pub(crate) struct PartitionView {
    /// Slots, ascending.
    pub slots: Vec<u32>,
    /// The number of leaves, a power of two.
    width: usize,
    /// The root is at 1, the children of `i` at `2 * i` and `2 * i + 1`, and the leaf of a place at `width + place`.
    tree: Vec<MaxFree>,
}

impl PartitionView {
    pub(crate) fn new(table: &NodeTable<'_>, slots: Vec<u32>) -> Self {
        let width = slots.len().next_power_of_two();
        let mut tree = vec![MaxFree::default(); 2 * width];
        for (place, slot) in slots.iter().enumerate() {
            tree[width + place] = MaxFree::now(table, *slot);
        }
        for at in (1..width).rev() {
            tree[at] = tree[2 * at].join(tree[2 * at + 1]);
        }
        Self { slots, width, tree }
    }

    /// Returns the place of a slot in this view.
    pub(crate) fn place_of(&self, slot: u32) -> Option<usize> {
        self.slots.binary_search(&slot).ok()
    }

    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        self.slots.iter().any(|&slot| other.place_of(slot).is_some())
    }

    pub(crate) fn has_free_cpu(&self) -> bool {
        self.tree.get(1).is_some_and(|root| root.cpus > 0)
    }

    /// Updates the tree after the free resources of a slot have changed.
    pub(crate) fn update(&mut self, table: &NodeTable<'_>, slot: u32) {
        let Some(place) = self.place_of(slot) else { return };
        let mut at = self.width + place;
        self.tree[at] = MaxFree::now(table, slot);
        while at > 1 {
            at /= 2;
            let joined = self.tree[2 * at].join(self.tree[2 * at + 1]);
            if self.tree[at] == joined {
                return;
            }
            self.tree[at] = joined;
        }
    }

    /// Returns the first place at or after `from` that may hold `bound` and whose slot `test` accepts, with the result
    /// of `test`.
    pub(crate) fn find<T>(
        &self,
        from: usize,
        bound: &MinFree,
        mut test: impl FnMut(u32) -> Option<T>,
    ) -> Option<(usize, T)> {
        if from >= self.slots.len() {
            return None;
        }
        let mut at = self.width + from;
        loop {
            if self.tree[at].may_hold(bound) {
                if at < self.width {
                    // Descend to the left child.
                    at *= 2;
                    continue;
                }
                let place = at - self.width;
                if let Some(found) = self.slots.get(place).and_then(|slot| test(*slot)) {
                    return Some((place, found));
                }
            }
            at = next_subtree(at)?;
        }
    }
}

/// Returns the subtree that begins directly to the right of the subtree `at`, or `None` at the tree's right edge.
fn next_subtree(mut at: usize) -> Option<usize> {
    while at % 2 == 1 {
        let is_last_of_row = (at + 1).is_power_of_two();
        if is_last_of_row {
            return None;
        }
        at /= 2;
    }
    Some(at + 1)
}
