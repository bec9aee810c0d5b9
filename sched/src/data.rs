//! Prefers, among equal nodes, one that has a job's data folders. [`gpun_core::project`] says how that is known.
//!
//! The job is first fitted as any other. It then moves to a node of the same weight that meets the same preferences, is
//! free too, and has more of its data. So data never makes a job wait, and a job without data costs nothing here.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use gpun_core::{Digest, State, TimeMs, job::Job};

use crate::{pick::pick_in, planner::Planner, start::Fit, table::NodeTable, timeline::TimeWindow};

/// The slots of the nodes that have or are fetching each list, by user and list.
pub(crate) struct DataHolders(BTreeMap<(u32, Digest), BTreeSet<u32>>);

impl DataHolders {
    fn new(state: &State, table: &NodeTable<'_>, now: TimeMs) -> Self {
        let mut holders: BTreeMap<(u32, Digest), BTreeSet<u32>> = BTreeMap::new();
        for node in state.nodes() {
            let Some(slot) = table.slot_of(node.id) else { continue };
            for cached in node.cached.iter().filter(|cached| cached.is_recent(now)) {
                holders.entry((cached.uid, cached.list)).or_default().insert(slot);
            }
            for fetch in node.fetches.iter().filter(|fetch| fetch.is_recent(now)) {
                for list in &fetch.lists {
                    holders.entry((fetch.uid, *list)).or_default().insert(slot);
                }
            }
        }
        Self(holders)
    }

    /// Returns the slots that have more of a job's data than `slot`, those with the most first.
    fn better_than(&self, slot: u32, job: &Job) -> Vec<u32> {
        let mut bytes_on: BTreeMap<u32, u64> = BTreeMap::new();
        for folder in job.spec.distinct_data_folders() {
            for holder in self.0.get(&(job.owner.uid, folder.list)).into_iter().flatten() {
                let bytes = bytes_on.entry(*holder).or_default();
                *bytes = bytes.saturating_add(folder.bytes);
            }
        }
        let own_bytes = bytes_on.get(&slot).copied().unwrap_or(0);
        let mut better: Vec<(u32, u64)> = bytes_on.into_iter().filter(|(_, bytes)| *bytes > own_bytes).collect();
        better.sort_by_key(|(_, bytes)| Reverse(*bytes));
        better.into_iter().map(|(slot, _)| slot).collect()
    }
}

impl Planner<'_> {
    /// Returns `fit`, or a fit of the same shape on an equal node that has more of the job's data.
    pub(crate) fn move_to_data(&mut self, job: &Job, part: usize, fit: Fit, until: TimeMs) -> Fit {
        if job.spec.data_folders().is_empty() || !self.shapes[fit.shape].request.may_be_one_node() {
            return fit;
        }
        let [picked] = fit.nodes[..] else { return fit };
        let view = self.view_of(part);
        let view = &self.views[view];
        let table = &self.table;
        let holders = self.data_holders.get_or_insert_with(|| DataHolders::new(self.state, table, self.now));
        let weight = table.node(picked.slot).inventory.weight;
        let mut better = holders.better_than(picked.slot, job);
        better.retain(|slot| table.node(*slot).inventory.weight == weight);
        let window = TimeWindow::new(table.now, table.horizon(until));
        for place in better.into_iter().filter_map(|slot| view.place_of(slot)) {
            if let Some(nodes) = pick_in(table, view, Some(&[place]), &self.shapes[fit.shape], window, &mut self.work) {
                return Fit { shape: fit.shape, nodes };
            }
        }
        fit
    }
}
