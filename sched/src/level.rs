//! How much is free on a node.

use std::borrow::Cow;

/// What is free on one node, but for generic resources.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Level {
    pub cpus: u32,
    /// Jobs that hold something.
    pub jobs: u32,
    /// In MiB.
    pub memory: u64,
}

/// What one job takes of one node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Share {
    pub cpus: u32,
    /// 1, unless this is only a part of what the job has.
    pub jobs: u32,
    pub memory: u64,
    /// Of each of the node's lots; may be shorter.
    pub gres: Vec<u32>,
}

/// What is free on one node.
#[derive(Debug, Clone, Default)]
pub(crate) struct Free<'a> {
    pub level: Level,
    /// Of each of its lots.
    pub gres: Cow<'a, [u32]>,
}

impl Free<'_> {
    /// Less than nothing is nothing.
    pub fn take(&mut self, share: &Share) {
        self.level.cpus = self.level.cpus.saturating_sub(share.cpus);
        self.level.memory = self.level.memory.saturating_sub(share.memory);
        self.level.jobs += share.jobs;
        self.each_gres(&share.gres, u32::saturating_sub);
    }

    pub fn give(&mut self, share: &Share) {
        self.level.cpus += share.cpus;
        self.level.memory += share.memory;
        self.level.jobs = self.level.jobs.saturating_sub(share.jobs);
        self.each_gres(&share.gres, u32::saturating_add);
    }

    /// Lowers it to what `other` has, where that is less.
    pub fn lower_to(&mut self, other: &Self) {
        self.level.cpus = self.level.cpus.min(other.level.cpus);
        self.level.memory = self.level.memory.min(other.level.memory);
        self.level.jobs = self.level.jobs.max(other.level.jobs);
        self.each_gres(&other.gres, u32::min);
    }

    /// Generic resources of all kinds together.
    pub fn gres_sum(&self) -> u32 {
        self.gres.iter().fold(0, |sum, count| sum.saturating_add(*count))
    }

    fn each_gres(&mut self, other: &[u32], join: fn(u32, u32) -> u32) {
        if !other.is_empty() {
            self.gres.to_mut().iter_mut().zip(other).for_each(|(have, other)| *have = join(*have, *other));
        }
    }
}

/// What is free on all nodes. Generic resources of all nodes lie in one row.
#[derive(Debug, Clone, Default)]
pub(crate) struct Levels {
    pub nodes: Vec<Level>,
    pub gres: Vec<u32>,
    /// Where a node's generic resources begin; one more than there are nodes.
    pub gres_at: Vec<u32>,
}

impl Levels {
    fn row(&self, slot: u32) -> std::ops::Range<usize> {
        self.gres_at[slot as usize] as usize..self.gres_at[slot as usize + 1] as usize
    }

    pub fn of(&self, slot: u32) -> Free<'_> {
        Free { level: self.nodes[slot as usize], gres: Cow::Borrowed(&self.gres[self.row(slot)]) }
    }

    pub fn take(&mut self, slot: u32, share: &Share) {
        let mut free = self.of(slot);
        free.take(share);
        let (level, gres, row) = (free.level, free.gres.into_owned(), self.row(slot));
        self.nodes[slot as usize] = level;
        self.gres[row].copy_from_slice(&gres);
    }
}
