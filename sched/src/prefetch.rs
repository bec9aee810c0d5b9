//! Has nodes fetch a job's image before the job starts there. [`gpun_core::prefetch`] says which jobs that concerns. A
//! job's data folders, and its checkpoint or the save of its training, are fetched with its image.
//!
//! A job that fits, but whose nodes lack its image, is not placed. Its resources are held from the time at which the
//! fetch is expected to end, so later jobs get them only if they end before that. The job that is first in line has its
//! image fetched on the nodes that are planned for it, while other jobs still run there.

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::{
    Digest, JobId, NodeId, State, TimeLimit, TimeMs,
    job::{Job, Reason},
    node::Node,
    prefetch::FetchNeed,
};

use crate::{
    Verdict,
    planner::Planner,
    start::Fit,
    timeline::{PlannedUse, TimeWindow, end_with},
};

/// The assumed speed of a fetch, in bytes of the download per second. It is on the fast side, because a job that is
/// backfilled into the expected time delays the waiting job if the fetch ends sooner.
const FETCH_BYTES_PER_S: u64 = 100 << 20;

/// The fetches of images that are known to a plan.
pub(crate) struct Fetches<'a> {
    /// A node that has been ordered to fetch the image of each job before this plan, and if possible has done so.
    nodes: BTreeMap<JobId, &'a Node>,
    /// The node, user and image of each fetch that this plan orders.
    ordered: BTreeSet<(NodeId, u32, Digest)>,
}

impl<'a> Fetches<'a> {
    pub(crate) fn new(state: &'a State, now: TimeMs) -> Self {
        let mut nodes = BTreeMap::new();
        for node in state.nodes() {
            for fetch in node.fetches.iter().filter(|fetch| fetch.is_recent(now)) {
                let has_save = |job: &Job| !job.has_state_to_fetch() || fetch.has_save_of(job);
                if node.inventory.fetches_saves && !state.job(fetch.job).is_none_or(|job| has_save(job)) {
                    continue;
                }
                if fetch.is_over || !nodes.contains_key(&fetch.job) {
                    nodes.insert(fetch.job, &**node);
                }
            }
        }
        Self { nodes, ordered: BTreeSet::new() }
    }

    /// Returns the node that a job prefers because its image is fetched there. A job that has its own say in the choice
    /// of nodes has none, and neither has an array, which uses all nodes that are free.
    pub(crate) fn node_of(&self, job: &Job) -> Option<&'a Node> {
        let node = *self.nodes.get(&job.id)?;
        if job.chooses_nodes() || job.array.is_some() { None } else { Some(node) }
    }
}

impl<'a> Planner<'a> {
    /// Makes a job that fits wait for its image, if some of its nodes have yet to fetch that. Returns whether it waits.
    pub(crate) fn wait_for_image(&mut self, job: &'a Job, part: usize, fit: &Fit, limit: TimeLimit) -> bool {
        if job.image_to_fetch_ahead().is_none() {
            return false;
        }
        let nodes: Vec<NodeId> = fit.nodes.iter().map(|picked| self.table.node(picked.slot).id).collect();
        let Some(last_ordered) = self.order_fetches(job, &nodes) else { return false };
        let bytes = fit.nodes.iter().map(|picked| self.table.node(picked.slot).bytes_to_fetch(job, self.now)).max();
        let expected = last_ordered.plus_s(bytes.unwrap_or(0) / FETCH_BYTES_PER_S).max(self.now);
        let window = TimeWindow::new(self.now, end_with(job, limit, self.now));
        // Otherwise a job that is shorter than the fetch would not meet the planned use of a similar job, and any number of
        // them would wait for the same GPU.
        let start = if window.until <= expected { self.now } else { expected };
        let shares = self.table.shares(&self.shapes[fit.shape].request, &fit.nodes, window);
        for (picked, share) in fit.nodes.iter().zip(shares) {
            self.table.plan_use(picked.slot, PlannedUse { start, end: end_with(job, limit, expected), share });
        }
        self.count_against_limits(job);
        self.promise_if_uncontested(job, part, expected);
        let verdict = Verdict {
            start_estimate: Some(expected),
            planned_nodes: nodes,
            awaits_image: true,
            ..Verdict::of(Reason::Resources)
        };
        self.plan.verdicts.remove(&job.id);
        self.set_verdict(job, verdict);
        true
    }

    /// Has the planned nodes of a job fetch its image. That is done once for a job, because the planned nodes may
    /// change from plan to plan.
    pub(crate) fn fetch_while_waiting(&mut self, job: &Job, planned_nodes: &[NodeId]) {
        if job.image_to_fetch_ahead().is_some() && !self.fetches.nodes.contains_key(&job.id) {
            self.order_fetches(job, planned_nodes);
        }
    }

    /// Orders the fetches that a job needs on these nodes. Returns the time of the latest order that the job must
    /// wait for, if any.
    fn order_fetches(&mut self, job: &Job, nodes: &[NodeId]) -> Option<TimeMs> {
        let digest = job.image_to_fetch_ahead()?.digest;
        let state = self.state;
        let mut last_ordered = None;
        for node in nodes.iter().filter_map(|id| state.node(*id)) {
            match node.fetch_need(job, self.now) {
                FetchNeed::Nothing => {}
                FetchNeed::Wait(ordered) => last_ordered = last_ordered.max(Some(ordered)),
                FetchNeed::Order => {
                    if self.fetches.ordered.insert((node.id, job.owner.uid, digest)) || job.has_state_to_fetch() {
                        self.plan.fetches.push((job.id, node.id));
                    }
                    last_ordered = Some(self.now);
                }
            }
        }
        last_ordered
    }
}
