//! A request in one view, together with the results of this plan's earlier searches for it.

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::{State, TimeMs, node::Node};

use crate::{
    request::{MinFree, ResourceRequest},
    reserved::NodeRestrictions,
    table::NodeTable,
    view::PartitionView,
};

/// The facts that all jobs with the same request in the same view share.
pub(crate) struct JobShape<'a> {
    pub request: ResourceRequest<'a>,
    /// The least that each of the job's nodes must have free.
    pub least: MinFree,
    /// Slots that must be among the allocated ones, ascending.
    pub required: Vec<u32>,
    /// Slots that must not be allocated, ascending.
    pub excluded: Vec<u32>,
    /// The excluded slots whose owners do not accept the job.
    pub barred: Vec<u32>,
    /// Slots whose owners accept the job only if it has no other node, ascending.
    pub only_alone: Vec<u32>,
    /// Some required node is not in the partition or not in the cluster.
    pub required_missing: bool,
    pub search: SearchProgress,
    /// The cached reason why the request would not fit even if all jobs ended. The outer `None` means not computed yet.
    pub obstacle: Option<Option<FitObstacle>>,
}

/// How far the searches for a start now have come.
///
/// Free resources only shrink during a plan, and no more is free for a long job than for a short one. So a search can
/// continue where an earlier one ended, if that was for the same or an earlier end.
#[derive(Debug, Clone, Default)]
pub(crate) struct SearchProgress {
    /// For a job that ends at the key or later, no node before this place of the view fits by itself.
    pub passed: BTreeMap<TimeMs, usize>,
    /// A job that ends at this time or later does not fit at all.
    pub fails_from: Option<TimeMs>,
}

/// Why a request would not fit even if all running jobs ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FitObstacle {
    /// The request names nodes that accept no jobs.
    NamedNodesUnavailable,
    /// The request would fit if the nodes that are down or drained were in service.
    NodesUnavailable,
    /// The request would not fit even with all nodes in service.
    Impossible,
}

impl<'a> JobShape<'a> {
    pub(crate) fn new(
        state: &State,
        table: &NodeTable<'_>,
        view: &PartitionView,
        reserved: &NodeRestrictions<'_>,
        request: ResourceRequest<'a>,
    ) -> Self {
        let required = table.slots_named(state, request.node_list);
        let named = request.node_list.iter().collect::<BTreeSet<_>>().len();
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
            least: request.min_free(request.tasks_least()),
            request,
            required,
            excluded,
            required_missing,
            search: Default::default(),
            obstacle: None,
        }
    }

    pub(crate) fn needs_to_be_alone_on(&self, slot: u32) -> bool {
        self.only_alone.binary_search(&slot).is_ok()
    }

    pub(crate) fn requires_unusable_node(&self, table: &NodeTable<'_>) -> bool {
        self.required.iter().any(|&slot| !table.is_usable(slot))
    }

    /// Returns true if only free resources and the node's health decide whether the request can use the node.
    pub(crate) fn admits(&self, slot: u32, node: &Node) -> bool {
        self.excluded.binary_search(&slot).is_err() && self.request.admits(node)
    }
}
