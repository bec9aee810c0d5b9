//! Checks the limits of accounting against the resources that a job would get on the nodes that were picked for it.
//!
//! A job can get more than it has asked for: whole nodes, whole cores, all of a node's memory, or GPUs of a type
//! that has a limit of its own. The picker knows no limits and would choose the same nodes in every plan, so other
//! choices are tried here: the nodes of each model alone, all nodes but those of one picked model, and fewer nodes. A
//! limit on nodes counts each node once, so for that limit the nodes that the job's groups are on come first.

use std::collections::BTreeMap;

use gpun_core::{
    MemoryMib, TimeLimit,
    accounting::{ExceededLimit, TresClass},
    command::Placement,
    job::{GresAlloc, Job, NodeAlloc},
};

use crate::{
    level::NodeShare,
    pick::{NodeTasks, pick_in},
    planner::Planner,
    request::{ResourceRequest, feature_sets_of},
    start::Fit,
    timeline::{TimeWindow, end_with},
};

impl<'a> Planner<'a> {
    /// Returns `picked` if the job is within its limits there, or else other free nodes on which it is.
    pub(crate) fn fit_within_limits(
        &mut self,
        job: &'a Job,
        part: usize,
        picked: Fit,
        limit: Option<TimeLimit>,
    ) -> Option<Fit> {
        if !self.exceeds_limit_on(job, part, picked.shape, &picked.nodes, limit) {
            return Some(picked);
        }
        let view = self.view_of(part);
        let until = self.table.horizon(end_with(job, limit.unwrap_or(job.time_limit), self.now));
        let window = TimeWindow::new(self.now, until);
        let mut choices = self.places_of_groups(job, view);
        choices.extend(self.other_choices(view, &picked.nodes));
        self.work.spend(self.views[view].slots.len() as u64);
        for set in feature_sets_of(job) {
            let shape = self.shape_of(job, part, set);
            for places in &choices {
                let places = Some(places.as_slice());
                let nodes =
                    pick_in(&self.table, &self.views[view], places, &self.shapes[shape], window, &mut self.work);
                if let Some(nodes) = nodes
                    && let Some(fit) = self.shrink_into_limits(job, part, Fit { shape, nodes }, places, limit)
                {
                    self.exceeded_limit = None;
                    return Some(fit);
                }
            }
        }
        None
    }

    /// Picks ever fewer of `places`, as far as the request allows, until the job is within its limits.
    fn shrink_into_limits(
        &mut self,
        job: &'a Job,
        part: usize,
        mut fit: Fit,
        places: Option<&[usize]>,
        limit: Option<TimeLimit>,
    ) -> Option<Fit> {
        let view = self.view_of(part);
        let until = self.table.horizon(end_with(job, limit.unwrap_or(job.time_limit), self.now));
        let window = TimeWindow::new(self.now, until);
        while self.exceeds_limit_on(job, part, fit.shape, &fit.nodes, limit) {
            let request = self.shapes[fit.shape].request;
            let nodes_max = request.nodes_max.min(fit.nodes.len() as u32).saturating_sub(1);
            if nodes_max < request.nodes_min.max(1) {
                return None;
            }
            let nodes_wanted = request.nodes_wanted.min(nodes_max);
            let shape = self.shape_for(view, ResourceRequest { nodes_max, nodes_wanted, ..request });
            let nodes = pick_in(&self.table, &self.views[view], places, &self.shapes[shape], window, &mut self.work)?;
            fit = Fit { shape, nodes };
        }
        Some(fit)
    }

    /// Returns the places of the nodes that each of the job's groups is on, if it has exceeded a limit on nodes.
    fn places_of_groups(&self, job: &Job, view: usize) -> Vec<Vec<usize>> {
        let mut choices = Vec::new();
        if self.exceeded_limit.is_none_or(|(_, limit)| limit.tres != Some(TresClass::Node)) {
            return choices;
        }
        for nodes in self.state.nodes_of_groups(job, &self.tally) {
            let slots = nodes.into_iter().filter_map(|node| self.table.slot_of(node));
            let mut places: Vec<usize> = slots.filter_map(|slot| self.views[view].place_of(slot)).collect();
            places.sort_unstable();
            choices.push(places);
        }
        choices
    }

    /// Returns the sets of a view's places to try, in order. Nodes are of one model if they have equal resources.
    fn other_choices(&self, view: usize, picked: &[NodeTasks]) -> Vec<Vec<usize>> {
        let view = &self.views[view];
        let mut by_model = BTreeMap::new();
        for (place, &slot) in view.slots.iter().enumerate() {
            let inventory = &self.table.node(slot).inventory;
            let gres: Vec<_> = inventory.gres.iter().map(|gres| (&gres.name, &gres.kind, gres.count)).collect();
            by_model.entry((inventory.cpus, inventory.memory.0, gres)).or_insert_with(Vec::new).push(place);
        }
        let mut models: Vec<Vec<usize>> = by_model.into_values().collect();
        // The model with the lightest node comes first.
        models.sort_unstable();
        if picked.len() == 1 || models.len() == 1 {
            return models;
        }
        let all: Vec<usize> = (0..view.slots.len()).collect();
        let mut mixed = Vec::new();
        for model in &models {
            let mut picked_places = picked.iter().filter_map(|node| view.place_of(node.slot));
            if picked_places.any(|place| model.binary_search(&place).is_ok()) {
                mixed.push(all.iter().copied().filter(|place| model.binary_search(place).is_err()).collect());
            }
        }
        models.append(&mut mixed);
        models.push(all);
        models
    }

    /// Returns true if the job would exceed a limit on `nodes`, and keeps that limit for
    /// [`Planner::take_exceeded_limit`]. `limit` replaces the job's own time limit if it is set.
    pub(crate) fn exceeds_limit_on(
        &mut self,
        job: &Job,
        part: usize,
        shape: usize,
        nodes: &[NodeTasks],
        limit: Option<TimeLimit>,
    ) -> bool {
        if !self.state.enforces_limits_on(job) {
            return false;
        }
        let window = TimeWindow::new(self.now, end_with(job, limit.unwrap_or(job.time_limit), self.now));
        let shares = self.table.shares(&self.shapes[shape].request, nodes, window);
        let placement = Placement {
            job: job.id,
            task: None,
            seen_attempt: job.attempt,
            partition: self.parts[part].partition.name.clone(),
            allocs: nodes.iter().zip(&shares).map(|(node, share)| self.trial_alloc(node, share)).collect(),
            time_limit: limit,
            priority: None,
            starts_over: false,
        };
        let Some(policy) = self.state.policy_of_placement(job, &placement, Some(&self.tally), self.now) else {
            return false;
        };
        self.exceeded_limit = Some((job.id, policy));
        true
    }

    /// Returns the limit that has kept this job off the nodes that were picked for it.
    pub(crate) fn take_exceeded_limit(&mut self, job: &Job) -> Option<ExceededLimit> {
        self.exceeded_limit.take_if(|(id, _)| *id == job.id).map(|(_, policy)| policy)
    }

    /// Returns an allocation with the amounts of a share. Its CPUs and devices are not those that the job would get.
    fn trial_alloc(&self, picked: &NodeTasks, share: &NodeShare) -> NodeAlloc {
        let node = self.table.node(picked.slot);
        let mut gres = Vec::new();
        for (lot, &count) in node.inventory.lots().into_iter().zip(&share.gres) {
            if count > 0 {
                let indexes = (lot.from..lot.from + count).collect();
                gres.push(GresAlloc { name: lot.of.name.clone(), kind: lot.of.kind.clone(), indexes });
            }
        }
        let cpus = (0..self.table.cpus_with_surplus(picked.slot, share)).collect();
        NodeAlloc { node: node.id, cpus, memory: MemoryMib(share.memory), tasks: picked.tasks, gres }
    }
}
