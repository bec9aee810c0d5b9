//! Which of a node's generic resources a job gets.

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::{
    gpu::{GpuNeed, Lot, SHARD},
    layout::{Counted, GPU},
    node::Inventory,
};

/// A choice in the making. `free` and `taken` have a number for each of [`Inventory::lots`].
pub(crate) struct Choice<'a> {
    node: &'a Inventory,
    lots: Vec<Lot<'a>>,
    need: GpuNeed<'a>,
    free: &'a [u32],
    pub taken: Vec<u32>,
}

impl<'a> Choice<'a> {
    pub fn new(node: &'a Inventory, need: GpuNeed<'a>, free: &'a [u32]) -> Self {
        let lots = node.lots();
        Self { node, need, free, taken: vec![0; lots.len()], lots }
    }

    fn left(&self, at: usize) -> u32 {
        self.free.get(at).copied().unwrap_or(0) - self.taken[at]
    }

    /// The lots of that name and type that the job may have and of which something is left.
    fn candidates(&self, name: &str, kind: Option<&str>) -> Vec<usize> {
        let in_other_form =
            self.lots.iter().enumerate().filter(|(at, lot)| lot.of.name != name && self.left(*at) < lot.count);
        let in_other_form: BTreeSet<u32> = in_other_form.filter_map(|(_, lot)| lot.gpu).collect();
        let may = |lot: &Lot<'_>| {
            !matches!(name, GPU | SHARD)
                || (self.need.suits(self.node.gpu_of(lot)) && lot.gpu.is_none_or(|gpu| !in_other_form.contains(&gpu)))
        };
        (0..self.lots.len())
            .filter(|at| self.lots[*at].is(name, kind) && self.left(*at) > 0 && may(&self.lots[*at]))
            .collect()
    }

    /// Takes what is asked for; `None` if it is not there.
    pub fn take(&mut self, (name, kind, count): Counted<'_>) -> Option<()> {
        let mut order = self.candidates(name, kind);
        let gpu = |at: &usize| self.node.gpu_of(&self.lots[*at]);
        let size = |at: &usize| gpu(at).and_then(|gpu| gpu.memory).filter(|_| self.need.memory.is_some());
        if name == SHARD && count > 0 && order.iter().all(|at| self.lots[*at].gpu.is_some()) {
            // All from one GPU, the fullest, so that others stay whole.
            let one = order.iter().filter(|at| self.left(**at) >= count).min_by_key(|at| (size(at), self.left(**at)));
            order = vec![*one?];
        } else if name == GPU && !self.node.gpus.is_empty() {
            let link = |at: &usize| gpu(at)?.link.filter(|_| count > 1);
            let mut members: BTreeMap<u32, usize> = BTreeMap::new();
            order.iter().filter_map(link).for_each(|group| *members.entry(group).or_default() += 1);
            // The smallest group that is large enough leaves the others to larger jobs.
            let fit = |at: &usize| {
                link(at).map(|group| (members[&group], group)).filter(|(members, _)| *members >= count as usize)
            };
            let mut ranked: Vec<_> =
                order.iter().map(|at| (size(at), fit(at).unwrap_or((usize::MAX, 0)), *at)).collect();
            ranked.sort_unstable();
            order = ranked.into_iter().map(|(_, _, at)| at).collect();
        }
        let mut missing = count;
        for at in order {
            let more = missing.min(self.left(at));
            self.taken[at] += more;
            missing -= more;
        }
        (missing == 0).then_some(())
    }

    /// Takes all that is left of that name, for a job that has the node to itself. A job that was saved gets as many GPUs as it had.
    pub fn take_rest(&mut self, name: &str) {
        let had = self.need.saved.filter(|_| name == GPU).map(|saved| saved.count);
        let has: u32 =
            self.lots.iter().zip(&self.taken).filter(|(lot, _)| lot.of.name == GPU).map(|(_, taken)| *taken).sum();
        let most = had.map_or(usize::MAX, |had| had.saturating_sub(has) as usize);
        for at in self.candidates(name, None).into_iter().take(most) {
            self.taken[at] += self.left(at);
        }
    }
}
