//! Chooses the likely next node of each job that is about to move. [`gpun_core::arrival`] describes the method.
//!
//! The choice comes after all waiting jobs have had their turn, and takes only what they have left. So it delays no
//! job. The moving job later prefers that node, but gets it only in its own turn.

use std::collections::BTreeMap;

use gpun_core::{
    JobId, NodeId, State, TimeMs,
    arrival::{ARRIVALS_MAX, Arrival},
    job::Job,
    need::NodeRequirements,
    node::Node,
};

use crate::{planner::Planner, start::Fit, timeline::end_with};

/// Returns the node on which each moving job is expected.
pub(crate) fn expecting_nodes(state: &State, now: TimeMs) -> BTreeMap<JobId, &Node> {
    let mut nodes = BTreeMap::new();
    for node in state.nodes() {
        for arrival in state.open_arrivals(node, now) {
            nodes.insert(arrival.expected.job, &**node);
        }
    }
    nodes
}

impl<'a> Planner<'a> {
    /// Picks the node that has fetched the job's checkpoint ahead, if the job can be restored there.
    pub(crate) fn pick_where_expected(&mut self, job: &'a Job, part: usize, until: TimeMs) -> Option<Fit> {
        let node = *self.expecting_nodes.get(&job.id)?;
        let has_failed_there = job.moved.as_ref().is_some_and(|moved| moved.failed_on.contains(&node.id));
        if job.chooses_nodes() || has_failed_there || !NodeRequirements::of(job).admits(&node.inventory) {
            return None;
        }
        let shape = self.shape_on_node(job, part, &node.name);
        self.pick_for_shape(part, shape, until)
    }

    /// Chooses a next node for each expected move that has none, and removes the records that are over.
    pub(crate) fn plan_arrivals(&mut self) {
        let state = self.state;
        let involved: Vec<&Node> = state.nodes().filter(|node| node.has_move_records()).map(|node| &**node).collect();
        let mut arrivals: BTreeMap<NodeId, Vec<Arrival>> = BTreeMap::new();
        for &node in &involved {
            let open = state.open_arrivals(node, self.now);
            self.take_expected_room(node, &open);
            arrivals.insert(node.id, open);
        }
        for &source in &involved {
            for expected in state.open_moves(source, self.now) {
                let Some(job) = state.job(expected.job) else { continue };
                let Some(next) = self.choose_next_node(job, source) else { continue };
                let on_next = arrivals.entry(next.id).or_default();
                if next.inventory.expects_jobs && on_next.len() < ARRIVALS_MAX {
                    on_next.push(expected.arrival(job, source.id));
                }
                self.take_room_of(job, next.id);
            }
        }
        for (id, wanted) in arrivals {
            let Some(node) = state.node(id) else { continue };
            if wanted != node.arrivals || state.open_moves(node, self.now) != node.expected_moves {
                self.plan.arrivals.push((id, wanted));
            }
        }
    }

    /// Takes out of this plan what the arrivals of `node` will need, or all of it if jobs are leaving it.
    fn take_expected_room(&mut self, node: &Node, arrivals: &[Arrival]) {
        let state = self.state;
        for job in arrivals.iter().filter_map(|arrival| state.job(arrival.expected.job)) {
            self.take_room_of(job, node.id);
        }
        if !state.open_moves(node, self.now).is_empty()
            && let Some(slot) = self.table.slot_of(node.id)
        {
            self.table.set_aside_cpus(slot, &(0..node.inventory.cpus).collect());
            self.update_views(slot);
        }
    }

    /// Takes as much of `node` out of this plan as a running job has. The room of a job that returns is taken already.
    pub(crate) fn take_room_of(&mut self, job: &Job, node: NodeId) {
        if !job.returns
            && let Some(alloc) = job.run.as_ref().and_then(|run| run.allocs.first())
            && let Some(slot) = self.table.slot_of(node)
        {
            self.table.set_aside(slot, alloc, self.state.tenant_of(job));
            self.update_views(slot);
        }
    }

    /// Tells all views that a node has changed. Partitions and labs can share nodes, so any view may contain it.
    pub(crate) fn update_views(&mut self, slot: u32) {
        for view in &mut self.views {
            view.update(&self.table, slot);
        }
    }

    /// Returns the node that a running job would get if it waited now, unless it needs no choice.
    fn choose_next_node(&mut self, job: &'a Job, source: &Node) -> Option<&'a Node> {
        let state = self.state;
        if job.sleep.is_some() || job.state.is_final() || self.expecting_nodes.contains_key(&job.id) {
            return None;
        }
        let now = self.now;
        if state.why_unsavable(job, &source.inventory).is_none()
            && let Some(next) = self.choose_among(job, source, |node| state.could_continue_on(job, node, now))
        {
            return Some(next);
        }
        job.saves_to_depot().then(|| self.choose_among(job, source, |node| state.could_move_to(job, node, now)))?
    }

    fn choose_among(&mut self, job: &'a Job, source: &Node, could_take: impl Fn(&Node) -> bool) -> Option<&'a Node> {
        let state = self.state;
        let is_suitable = |node: &Node| node.id != source.id && node.takes_jobs() && could_take(node);
        if job.returns {
            return state.node(job.home?).map(|home| &**home).filter(|home| is_suitable(home));
        }
        let parts = self.allowed_parts(job);
        let until = end_with(job, job.time_limit, self.now);
        self.work.begin_job(self.limits.job_tests_max);
        let fit = parts.iter().find_map(|&part| self.pick_preferred(job, part, until))?;
        let [picked] = fit.nodes[..] else { return None };
        let preferred = &**state.node(self.table.node(picked.slot).id)?;
        if is_suitable(preferred) {
            return Some(preferred);
        }
        if job.chooses_nodes() {
            return None;
        }
        // The pick knows nothing of the checkpoint that the job is about to get.
        state.nodes().map(|node| &**node).filter(|node| is_suitable(node)).find(|node| {
            parts.iter().any(|&part| {
                let shape = self.shape_on_node(job, part, &node.name);
                self.pick_for_shape(part, shape, until).is_some()
            })
        })
    }
}
