//! Picks the nodes for a request, and distributes its tasks over them.
//!
//! Nodes are tried in the order of the view: by weight, then by name. A job that may run on one node gets the first on
//! which it fits, unless that is a heavier node and several lighter ones could do. Otherwise the required nodes are
//! taken, and candidates are collected until some of them suffice. Heavier nodes are added only if all lighter ones
//! together are not enough, or if the job asks for a range of nodes, of which it gets as many as are free. Every
//! test of a node is charged to the job's budget, and fails once that is exhausted.
//!
//! If the cluster describes its switches, `switches.rs` then looks for nodes that are closer to each other.

use std::cmp::Reverse;

use gpun_core::{
    TimeMs,
    capacity::{Capacity, choose_covering},
    demand::{NodeRole, greatest_where},
    node_search::{COVER_STEPS_MAX, Candidate, find_cover},
};

use crate::{
    limits::WorkBudget,
    request::MinFree,
    shape::JobShape,
    switches::{RoomNeeded, SwitchTrees},
    table::NodeTable,
    timeline::TimeWindow,
    view::PartitionView,
};

/// A node and a number of tasks: for a candidate the tasks that fit, and in a result the tasks that it gets.
#[derive(Clone, Copy)]
pub(crate) struct NodeTasks {
    pub slot: u32,
    pub tasks: u32,
}

/// Picks nodes, in the order of their names, for a job that starts now and ends at `until`. Continues where the last
/// search for the same shape ended.
pub(crate) fn pick_now(
    table: &NodeTable<'_>,
    view: &PartitionView,
    shape: &mut JobShape<'_>,
    until: TimeMs,
    work: &mut WorkBudget,
) -> Option<Vec<NodeTasks>> {
    if shape.search.fails_from.is_some_and(|fails_from| fails_from <= until) {
        return None;
    }
    let until = table.horizon(until);
    let mut from = shape.search.passed.range(..=until).map(|(_, place)| *place).max().unwrap_or(0);
    let window = TimeWindow::new(table.now, until);
    let picker = NodePicker { table, view, shape, window, work, scan: Scan::Tree, has_several_nodes: false };
    let found = picker.pick(&mut from);
    shape.search.passed.insert(until, from);
    if found.is_none() && !work.is_exhausted() {
        shape.search.fails_from = Some(until);
    }
    found
}

/// Picks nodes, in the order of their names, for any window. `places`, which must be ascending, limits the search to
/// these places of the view.
pub(crate) fn pick_in(
    table: &NodeTable<'_>,
    view: &PartitionView,
    places: Option<&[usize]>,
    shape: &JobShape<'_>,
    window: TimeWindow<'_>,
    work: &mut WorkBudget,
) -> Option<Vec<NodeTasks>> {
    let scan = match places {
        Some(places) => Scan::Only(places),
        None => Scan::All,
    };
    NodePicker { table, view, shape, window, work, scan, has_several_nodes: false }.pick(&mut 0)
}

/// The places of the view that a search tests.
#[derive(Clone, Copy)]
enum Scan<'p> {
    /// The places that the view's tree does not rule out. The tree describes only the present.
    Tree,
    All,
    Only(&'p [usize]),
}

/// Which candidates can still follow the ones that were collected.
#[derive(Clone, Copy, PartialEq)]
enum Remaining {
    Any,
    OnlyHeavier,
    Nothing,
}

struct NodePicker<'p, 'a> {
    table: &'p NodeTable<'a>,
    view: &'p PartitionView,
    shape: &'p JobShape<'a>,
    window: TimeWindow<'p>,
    work: &'p mut WorkBudget,
    scan: Scan<'p>,
    /// Set once the job is known to get more than one node.
    has_several_nodes: bool,
}

impl NodePicker<'_, '_> {
    /// The search for a single node begins at the place `from`, and advances it past the nodes that are too small.
    fn pick(mut self, from: &mut usize) -> Option<Vec<NodeTasks>> {
        let request = &self.shape.request;
        if request.may_be_one_node() {
            let tasks = request.tasks_on_one();
            match self.next_node(*from, NodeRole::Sole, tasks, &request.min_free(tasks)) {
                Some((place, NodeTasks { slot, .. })) => {
                    *from = place;
                    if self.is_best_alone(slot, tasks) {
                        return Some(vec![NodeTasks { slot, tasks }]);
                    }
                }
                None if request.needs_one_node() => return None,
                None => *from = self.view.slots.len(),
            }
        }
        self.pick_within_hours()
    }

    /// Returns the first place at or after `from` whose node holds at least `tasks_min` tasks.
    fn next_node(
        &mut self,
        from: usize,
        role: NodeRole,
        tasks_min: u32,
        bound: &MinFree,
    ) -> Option<(usize, NodeTasks)> {
        let view = self.view;
        match self.scan {
            Scan::Tree => view.find(from, bound, |slot| self.test_node(slot, role, tasks_min)),
            Scan::All => self.first_fitting(from..view.slots.len(), role, tasks_min),
            Scan::Only(places) => {
                let first = places.partition_point(|&place| place < from);
                self.first_fitting(places[first..].iter().copied(), role, tasks_min)
            }
        }
    }

    fn first_fitting(
        &mut self,
        places: impl Iterator<Item = usize>,
        role: NodeRole,
        tasks_min: u32,
    ) -> Option<(usize, NodeTasks)> {
        for place in places {
            if let Some(node) = self.test_node(self.view.slots[place], role, tasks_min) {
                return Some((place, node));
            }
        }
        None
    }

    fn next_candidate(&mut self, from: usize) -> Option<(usize, NodeTasks)> {
        self.next_node(from, NodeRole::OneOfSeveral, 1, &self.shape.least)
    }

    /// Returns how many tasks fit on a node, if that is at least `tasks_min`.
    fn test_node(&mut self, slot: u32, role: NodeRole, tasks_min: u32) -> Option<NodeTasks> {
        if role == NodeRole::OneOfSeveral && self.has_several_nodes && self.shape.needs_to_be_alone_on(slot) {
            return None;
        }
        self.work.spend(1);
        if self.work.is_exhausted() {
            return None;
        }
        let tasks = self.table.tasks_on(self.shape, slot, self.window, role);
        if tasks >= tasks_min { Some(NodeTasks { slot, tasks }) } else { None }
    }

    /// Returns whether a node on which the whole job fits is taken without a look at several lighter ones.
    fn is_best_alone(&self, slot: u32, tasks: u32) -> bool {
        let request = &self.shape.request;
        let may_split = request.nodes_max > 1 && (tasks > 1 || request.splits_gres_total);
        self.is_lightest(slot) || !may_split || !self.shape.only_alone.is_empty()
    }

    fn is_lightest(&self, slot: u32) -> bool {
        self.view.slots.first().is_some_and(|first| self.weight(*first) == self.weight(slot))
    }

    fn weight(&self, slot: u32) -> u32 {
        self.table.node(slot).inventory.weight
    }

    /// A job on several nodes cannot be saved, so it is picked again without the nodes whose hours end before it does.
    fn pick_within_hours(mut self) -> Option<Vec<NodeTasks>> {
        let picked = self.pick_in_network()?;
        if picked.len() == 1 || !picked.iter().any(|node| self.shape.needs_to_be_alone_on(node.slot)) {
            return Some(picked);
        }
        self.has_several_nodes = true;
        self.pick_in_network().or_else(|| self.pick_one_of(&picked))
    }

    /// Returns one of the nodes for a job that would rather have several, such as `--nodes=1-4`.
    fn pick_one_of(&mut self, picked: &[NodeTasks]) -> Option<Vec<NodeTasks>> {
        let shape = self.shape;
        let tasks = shape.request.tasks_on_one();
        for &NodeTasks { slot, .. } in picked {
            let is_enough = shape.request.nodes_min <= 1 && shape.required.iter().all(|required| *required == slot);
            if is_enough && self.test_node(slot, NodeRole::Sole, tasks).is_some() {
                return Some(vec![NodeTasks { slot, tasks }]);
            }
        }
        None
    }

    /// Picks nodes that have a common switch. For a start now, they are at as few switches as possible.
    fn pick_in_network(&mut self) -> Option<Vec<NodeTasks>> {
        let first = self.pick_many()?;
        let table = self.table;
        if first.len() == 1 {
            return Some(first);
        }
        let Some(switches) = table.switches() else { return Some(first) };
        let level = switches.common_level(&first);
        // A later start is planned again when it comes, so any nodes that can reach each other will do.
        let starts_now = matches!(self.scan, Scan::Tree);
        if level == Some(0) || (level.is_some() && !starts_now) {
            return Some(first);
        }

        let mut candidates = Vec::new();
        let mut from = 0;
        while let Some((place, node)) = self.next_candidate(from) {
            candidates.push((place, node));
            from = place + 1;
        }
        let request = &self.shape.request;
        let takes_all_it_can = request.spread || request.nodes_wanted > request.nodes_min;
        let nodes_min = request.nodes_min as usize;
        let weight_max = first.iter().map(|node| self.weight(node.slot)).max()?;
        let light = candidates.partition_point(|(_, node)| self.weight(node.slot) <= weight_max);
        let node_count = if takes_all_it_can { first.len() } else { nodes_min };
        let closest = self.pick_closest(switches, &candidates[..light], node_count);
        if level.is_some() {
            return closest.or(Some(first));
        }
        // The first pick spans separate networks, so heavier or fewer nodes may be all that one of them has.
        closest
            .or_else(|| self.pick_closest(switches, &candidates, node_count))
            .or_else(|| self.pick_closest(switches, &candidates, nodes_min))
    }

    /// Picks at least `node_count` of the candidates at the fewest switches.
    fn pick_closest(
        &mut self,
        switches: &SwitchTrees,
        candidates: &[(usize, NodeTasks)],
        node_count: usize,
    ) -> Option<Vec<NodeTasks>> {
        let Self { table, view, shape, window, has_several_nodes, .. } = *self;
        let needed = RoomNeeded { nodes: node_count, tasks: u64::from(shape.request.tasks.unwrap_or(0)) };
        switches.pick_closest(candidates, &shape.required, needed, |places| {
            let work = &mut *self.work;
            let scan = Scan::Only(places);
            let picked = NodePicker { table, view, shape, window, work, scan, has_several_nodes }.pick_many()?;
            if picked.len() >= node_count { Some(picked) } else { None }
        })
    }

    /// Picks the required nodes and as few others as suffice, lighter and earlier ones first.
    fn pick_many(&mut self) -> Option<Vec<NodeTasks>> {
        let request = &self.shape.request;
        if self.shape.required_missing || self.shape.required.len() > request.nodes_max as usize {
            return None;
        }
        let mut required = Vec::new();
        for &slot in &self.shape.required {
            required.push(self.test_node(slot, NodeRole::OneOfSeveral, 1)?);
        }
        if request.contiguous {
            return self.pick_contiguous(&required);
        }
        let mut others = Vec::new();
        let mut from = 0;
        let mut weight = None;
        let choosing_reads_all = request.spread || !request.demand.gres_total.is_empty();
        loop {
            if choosing_reads_all {
                self.work.spend(others.len() as u64);
            }
            if self.work.is_exhausted() {
                return None;
            }
            if let Some(chosen) = self.choose(&required, &others, Remaining::Any) {
                return Some(self.lay_out(chosen));
            }
            let next = self.next_candidate(from);
            let next_weight = next.map(|(_, node)| self.weight(node.slot));
            // All candidates of one weight are known. If they suffice in any way, no heavier node is used.
            if next_weight != weight {
                let remaining = if next.is_some() { Remaining::OnlyHeavier } else { Remaining::Nothing };
                if let Some(chosen) = self.choose(&required, &others, remaining) {
                    return Some(self.lay_out(chosen));
                }
            }
            weight = next_weight;
            let Some((place, node)) = next else {
                let chosen = self.choose_by_search(&required, &others)?;
                return Some(self.lay_out(chosen));
            };
            from = place + 1;
            if self.shape.required.binary_search(&node.slot).is_err() {
                others.push(node);
            }
        }
    }

    /// Chooses among the candidates so far. Returns `None` if they do not suffice, or if a better choice may follow.
    fn choose(&self, required: &[NodeTasks], others: &[NodeTasks], remaining: Remaining) -> Option<Vec<NodeTasks>> {
        let request = &self.shape.request;
        if !request.spread {
            return self.choose_fewest(required, others, remaining);
        }
        if remaining != Remaining::Nothing {
            return None;
        }
        // The first nodes may be too small, and the job then does without spreading.
        self.choose_widest(required, others).or_else(|| self.choose_fewest(required, others, remaining))
    }

    /// Chooses as many nodes as the job wants, or more if those do not hold it.
    fn choose_fewest(
        &self,
        required: &[NodeTasks],
        others: &[NodeTasks],
        remaining: Remaining,
    ) -> Option<Vec<NodeTasks>> {
        let request = &self.shape.request;
        let count = required.len() + others.len();
        let wanted = (request.nodes_wanted as usize).max(required.len());
        if count < request.nodes_min as usize || (count < wanted && remaining != Remaining::Nothing) {
            return None;
        }
        if !request.demand.gres_total.is_empty() {
            return self.choose_for_gres_total(required, others, remaining);
        }
        let must_settle = remaining != Remaining::Any;
        let earliest = &others[..others.len().min(wanted - required.len())];
        if (must_settle || count == wanted) && self.hold_all_tasks(required, earliest) {
            return Some([required, earliest].concat());
        }
        if !must_settle {
            return None;
        }
        let mut largest = others.to_vec();
        largest.sort_by_key(|node| Reverse(node.tasks));
        let most = largest.len().min(request.nodes_max as usize - required.len());
        let fewest = (earliest.len()..=most).find(|&count| self.hold_all_tasks(required, &largest[..count]))?;
        Some([required, &largest[..fewest]].concat())
    }

    fn hold_all_tasks(&self, required: &[NodeTasks], others: &[NodeTasks]) -> bool {
        let capacity: u64 = required.iter().chain(others).map(|node| u64::from(node.tasks)).sum();
        capacity >= u64::from(self.shape.request.tasks.unwrap_or(0))
    }

    /// Chooses as many nodes as the job may have, each with at least one task.
    fn choose_widest(&self, required: &[NodeTasks], others: &[NodeTasks]) -> Option<Vec<NodeTasks>> {
        let most = self.shape.request.nodes_max.min(self.shape.request.tasks.unwrap_or(u32::MAX)) as usize;
        let count = others.len().min(most.saturating_sub(required.len()));
        self.join_if_sufficient(required, &others[..count])
    }

    /// Chooses nodes for a job that asks for generic resources in total, such as `--gpus`: all candidates, or the ones
    /// with the most free resources if that would be too many nodes.
    fn choose_for_gres_total(
        &self,
        required: &[NodeTasks],
        others: &[NodeTasks],
        remaining: Remaining,
    ) -> Option<Vec<NodeTasks>> {
        let request = &self.shape.request;
        let others_max = (request.nodes_max as usize).saturating_sub(required.len());
        if others.len() <= others_max {
            return self.join_if_sufficient(required, others);
        }
        let mut richest = others.to_vec();
        richest.sort_by_cached_key(|node| Reverse(self.table.free_in(node.slot, self.window).gres_sum()));
        let chosen = self.join_if_sufficient(required, &richest[..others_max]);
        if chosen.is_some() || remaining != Remaining::Nothing {
            return chosen;
        }
        self.choose_by_capacity(required, others, others_max)
    }

    /// Chooses `count` of `others` by the quick rule of admission. It costs more than counting free devices, but allows
    /// for their types, and for the CPUs and the memory that come with them.
    fn choose_by_capacity(&self, required: &[NodeTasks], others: &[NodeTasks], count: usize) -> Option<Vec<NodeTasks>> {
        let request = &self.shape.request;
        let capacity_of = |node: &NodeTasks| self.table.capacity_of(request, *node, self.window);
        let gres = request.demand.gres_total.first()?.count;
        let needed = Capacity { tasks: request.tasks.map_or(0, u64::from), gres: gres.into() };
        let missing = needed.minus(Capacity::sum(required.iter().map(capacity_of)));
        let capacities: Vec<Capacity> = others.iter().map(capacity_of).collect();
        let indexes = choose_covering(&capacities, count, missing)?;
        let chosen: Vec<NodeTasks> = indexes.into_iter().map(|index| others[index]).collect();
        self.join_if_sufficient(required, &chosen)
    }

    /// Searches all combinations of the candidates, if the quicker choices can have missed one.
    fn choose_by_search(&mut self, required: &[NodeTasks], others: &[NodeTasks]) -> Option<Vec<NodeTasks>> {
        let request = &self.shape.request;
        let demand = &request.demand;
        let has_too_many = !demand.gres_total.is_empty() && required.len() + others.len() > request.nodes_max as usize;
        if !(has_too_many || demand.has_competing_amounts()) || self.work.is_exhausted() {
            return None;
        }
        let nodes = [required, others].concat();
        let mut candidates = Vec::with_capacity(nodes.len());
        for (index, node) in nodes.iter().enumerate() {
            let parts = self.table.parts_on(request, node.slot, demand.tasks_min..=node.tasks, self.window);
            candidates.push(Candidate { parts, is_required: index < required.len() });
        }
        let node_count = request.nodes_min as usize..=request.nodes_max as usize;
        let mut steps_left = COVER_STEPS_MAX;
        let parts = find_cover(&candidates, node_count, &demand.whole_job(request.tasks.unwrap_or(0)), &mut steps_left);
        self.work.spend(COVER_STEPS_MAX - steps_left);
        let chosen: Vec<NodeTasks> =
            parts?.into_iter().map(|(index, part)| NodeTasks { slot: nodes[index].slot, tasks: part.tasks }).collect();
        // The devices are distributed by a search of its own, which may run out of steps.
        let devices = self.table.distribute_gres_total(request, &self.distribute_tasks(chosen.clone()), self.window);
        demand.is_total_met_by(&devices).then_some(chosen)
    }

    fn join_if_sufficient(&self, required: &[NodeTasks], others: &[NodeTasks]) -> Option<Vec<NodeTasks>> {
        let chosen = [required, others].concat();
        let suffices = !chosen.is_empty()
            && chosen.len() >= self.shape.request.nodes_min as usize
            && self.hold_all_tasks(required, others)
            && self.has_gres_total(&self.distribute_tasks(chosen.clone()));
        if suffices { Some(chosen) } else { None }
    }

    /// Returns true if filling these nodes in order provides the generic resources that the job asks for in total.
    fn has_gres_total(&self, chosen: &[NodeTasks]) -> bool {
        let request = &self.shape.request;
        request.demand.gres_total.is_empty()
            || request.demand.is_total_met_by(&self.table.fill_with_gres_total(request, chosen, self.window))
    }

    /// Picks neighbours in the view, as many of those that the job wants as possible.
    fn pick_contiguous(&mut self, required: &[NodeTasks]) -> Option<Vec<NodeTasks>> {
        let request = &self.shape.request;
        let mut longest = None;
        greatest_where(request.nodes_min, request.nodes_wanted, |count| {
            let Some(run) = self.pick_run(required, count) else { return false };
            longest = Some(run);
            true
        })?;
        longest
    }

    /// Picks the first run of at least `count` neighbours that suffices and contains the required nodes.
    fn pick_run(&mut self, required: &[NodeTasks], count: u32) -> Option<Vec<NodeTasks>> {
        let request = &self.shape.request;
        let mut run: Vec<NodeTasks> = Vec::new();
        let mut from = 0;
        while let Some((place, node)) = self.next_candidate(from) {
            if place != from {
                run.clear();
            }
            from = place + 1;
            run.push(node);
            if run.len() > request.nodes_max as usize {
                run.remove(0);
            }
            self.work.spend(run.len() as u64);
            let has_required = required.iter().all(|needed| run.iter().any(|node| node.slot == needed.slot));
            if run.len() >= count as usize && has_required && self.hold_all_tasks(&[], &run) {
                let chosen = self.distribute_tasks(run.clone());
                if self.has_gres_total(&chosen) {
                    return Some(self.lay_out(run));
                }
                if let Some(chosen) = self.choose_by_search(&run, &[]) {
                    return Some(self.lay_out(chosen));
                }
            }
        }
        None
    }

    /// Distributes the tasks of a final choice. With a total such as `--gpus`, no node gets more tasks for each device
    /// than it must, provided that the devices stay where they are.
    fn lay_out(&self, mut chosen: Vec<NodeTasks>) -> Vec<NodeTasks> {
        let request = &self.shape.request;
        chosen.sort_by_key(|node| self.table.slots[node.slot as usize].rank);
        let in_blocks = self.distribute_tasks(chosen.clone());
        let Some(tasks) = request.tasks else { return in_blocks };
        let [wanted] = request.demand.gres_total else { return in_blocks };
        if chosen.len() < 2 || wanted.count == 0 {
            return in_blocks;
        }
        let devices = self.table.distribute_gres_total(request, &in_blocks, self.window);
        let tasks_per_device = tasks.div_ceil(wanted.count);
        for (node, counts) in chosen.iter_mut().zip(&devices) {
            node.tasks = node.tasks.min(counts[0].saturating_mul(tasks_per_device));
        }
        if !self.hold_all_tasks(&[], &chosen) {
            return in_blocks;
        }
        let by_devices = self.distribute_tasks(chosen);
        let has_room = by_devices.iter().zip(&devices).all(|(node, counts)| {
            let free = self.table.free_in(node.slot, self.window);
            request.demand.has_room(&self.table.node(node.slot).inventory, free.room(), node.tasks, counts)
        });
        let keeps_devices = self.table.distribute_gres_total(request, &by_devices, self.window) == devices;
        if has_room && keeps_devices { by_devices } else { in_blocks }
    }

    /// Turns the tasks that fit on each node into the tasks that it gets. As in Slurm's block distribution, each node
    /// gets one task, and then the nodes are filled in the order of their names. Overcommitted tasks would all fit on
    /// the first node, so they are spread evenly.
    fn distribute_tasks(&self, mut chosen: Vec<NodeTasks>) -> Vec<NodeTasks> {
        chosen.sort_by_key(|node| self.table.slots[node.slot as usize].rank);
        let Some(tasks) = self.shape.request.tasks else { return chosen };
        let mut first_tasks_left = tasks;
        let mut extra_tasks_left = tasks.saturating_sub(chosen.len() as u32);
        if self.shape.request.demand.need.overcommit {
            cap_evenly(&mut chosen, tasks);
        }
        for node in &mut chosen {
            let first = first_tasks_left.min(1);
            first_tasks_left -= first;
            let extra = extra_tasks_left.min(node.tasks.saturating_sub(first));
            extra_tasks_left -= extra;
            node.tasks = first + extra;
        }
        chosen
    }
}

/// Lowers the tasks that fit on each node to the smallest common limit with which the nodes still hold `tasks`.
fn cap_evenly(nodes: &mut [NodeTasks], tasks: u32) {
    let held_with = |limit: u32| nodes.iter().map(|node| u64::from(node.tasks.min(limit))).sum::<u64>();
    let too_small = greatest_where(0, tasks, |limit| held_with(limit) < u64::from(tasks)).unwrap_or(0);
    for node in nodes {
        node.tasks = node.tasks.min(too_small.saturating_add(1));
    }
}
