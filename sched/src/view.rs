//! The nodes of one partition, with a tree of what is free for finding the first that fits.

use gpun_core::node::Node;

use crate::{level::Free, request::Bound, table::Table};

/// The most that any node below a place of the tree has free.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Peak {
    cpus: u32,
    gres: u32,
    memory: u64,
    idle: bool,
    whole_memory: bool,
}

impl Peak {
    pub fn of(node: &Node, free: &Free<'_>) -> Self {
        let level = free.level;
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

    fn now(table: &Table<'_>, slot: u32) -> Self {
        Self::of(table.slots[slot as usize].node, &table.free.of(slot))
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

    pub fn may_hold(&self, bound: &Bound) -> bool {
        self.cpus >= bound.cpus.max(1)
            && self.memory >= bound.memory
            && self.gres >= bound.gres
            && (self.idle || !bound.idle)
            && (self.whole_memory || !bound.whole_memory)
    }
}

/// The nodes of a partition in the order in which they are used.
#[derive(Debug, Clone)]
pub(crate) struct View {
    /// Slots, ascending.
    pub slots: Vec<u32>,
    width: usize,
    now: Vec<Peak>,
}

impl View {
    pub fn new(table: &Table<'_>, slots: Vec<u32>) -> Self {
        let width = slots.len().next_power_of_two();
        let mut now = vec![Peak::default(); 2 * width];
        for (place, slot) in slots.iter().enumerate() {
            now[width + place] = Peak::now(table, *slot);
        }
        for at in (1..width).rev() {
            now[at] = now[2 * at].join(now[2 * at + 1]);
        }
        Self { slots, width, now }
    }

    /// The place of a slot in this view.
    pub fn place_of(&self, slot: u32) -> Option<usize> {
        self.slots.binary_search(&slot).ok()
    }

    /// True if any node has a CPU free.
    pub fn has_free(&self) -> bool {
        self.now.get(1).is_some_and(|peak| peak.cpus > 0)
    }

    /// Takes in that what is free on a slot changed.
    pub fn update(&mut self, table: &Table<'_>, slot: u32) {
        let Some(place) = self.place_of(slot) else { return };
        set(&mut self.now, self.width + place, Peak::now(table, slot));
    }

    /// The first place at or after `from` that may hold `bound` and that `test` takes, with what `test` said.
    pub fn find<T>(&self, from: usize, bound: &Bound, mut test: impl FnMut(u32) -> Option<T>) -> Option<(usize, T)> {
        let tree = &self.now;
        if from >= self.slots.len() {
            return None;
        }
        let mut at = self.width + from;
        loop {
            // Up, as long as this is nothing or was looked at; down into the left half where it may be.
            if tree[at].may_hold(bound) {
                if at >= self.width {
                    let place = at - self.width;
                    if let Some(found) = self.slots.get(place).and_then(|slot| test(*slot)) {
                        return Some((place, found));
                    }
                } else {
                    at *= 2;
                    continue;
                }
            }
            while at & 1 == 1 {
                if at & (at + 1) == 0 {
                    // The last of its row: nothing stands to the right.
                    return None;
                }
                at /= 2;
            }
            at += 1;
        }
    }
}

fn set(tree: &mut [Peak], at: usize, peak: Peak) {
    let mut at = at;
    tree[at] = peak;
    while at > 1 {
        at /= 2;
        let joined = tree[2 * at].join(tree[2 * at + 1]);
        if tree[at] == joined {
            return;
        }
        tree[at] = joined;
    }
}
