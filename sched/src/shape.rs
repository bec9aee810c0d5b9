//! A request in one partition, and what this plan already knows of it.

use std::collections::BTreeMap;

use gpun_core::{State, TimeMs, node::Node};

use crate::{
    request::{Bound, Request},
    reserved::Reserved,
    table::Table,
    view::View,
};

/// What the plan knows of all jobs with the same request.
pub(crate) struct Shape<'a> {
    pub request: Request<'a>,
    /// What each node that takes part has free at least.
    pub least: Bound,
    /// Slots that must be among the allocated ones, ascending.
    pub required: Vec<u32>,
    /// Slots that must not be, ascending.
    pub excluded: Vec<u32>,
    /// Those of them whose owners do not take it.
    pub barred: Vec<u32>,
    /// Slots whose owners take it only if it has no other node, ascending.
    pub only_alone: Vec<u32>,
    /// Some required node is not in the partition or not in the cluster.
    pub required_missing: bool,
    /// How far searches for a start now have come.
    pub search: Search,
    /// Why it fits on no set of the nodes that take jobs, were they all free; once that was asked.
    pub never: Option<Option<Never>>,
}

/// What is free only shrinks while a plan is made, and no more is free for a long job than for a short one. So a search goes on
/// where the last one ended that was for no later an end.
#[derive(Debug, Clone, Default)]
pub(crate) struct Search {
    /// For a job that ends then or later, no node before this place of the view fits by itself.
    pub passed: BTreeMap<TimeMs, usize>,
    /// For a job that ends then or later, nothing fits.
    pub over: Option<TimeMs>,
}

/// Why a request can't be run by the nodes that take jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Never {
    /// It named nodes that take no jobs.
    NamedNodesUnavailable,
    /// With the nodes that are down or drained it could.
    NodesUnavailable,
    /// Not with all nodes.
    Impossible,
}

impl<'a> Shape<'a> {
    pub fn new(state: &State, table: &Table<'_>, view: &View, reserved: &Reserved<'_>, request: Request<'a>) -> Self {
        let required = table.slots_named(state, request.node_list);
        let named = request.node_list.iter().collect::<std::collections::BTreeSet<_>>().len();
        let required_missing = required.len() < named || required.iter().any(|slot| view.place_of(*slot).is_none());
        let mut excluded = table.slots_named(state, request.exclude);
        if !request.choice.is_empty() {
            let choice = table.slots_named(state, request.choice);
            let others = (0..table.slots.len() as u32).filter(|slot| choice.binary_search(slot).is_err());
            excluded.extend(others);
            excluded.sort_unstable();
            excluded.dedup();
        }
        reserved.exclude(&request, table.slots.len() as u32, &mut excluded);
        Self {
            barred: reserved.barred_slots(&request),
            only_alone: reserved.only_alone_slots(&request),
            least: request.bound(request.tasks_least()),
            request,
            required,
            excluded,
            required_missing,
            search: Default::default(),
            never: None,
        }
    }

    pub fn needs_to_be_alone_on(&self, slot: u32) -> bool {
        self.only_alone.binary_search(&slot).is_ok()
    }

    /// True if nothing but other jobs and the node's health could keep this request from it.
    pub fn admits(&self, slot: u32, node: &Node) -> bool {
        self.excluded.binary_search(&slot).is_err() && self.request.admits(node)
    }
}
