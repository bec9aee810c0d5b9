//! Decides whether the planner could place a request if all nodes of a partition were idle and in service.
//!
//! A node counts with all that it has registered, even while it is down, its owner has taken it back, or others hold
//! its GPUs' memory. So a job for a machine that is away is accepted, and waits for it.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
};

use crate::{
    State,
    capacity::{Capacity, choose_covering},
    demand::{NodeDemand, NodeRole, NodeRoom},
    gpu::{GpuNeed, SHARD},
    layout::GPU,
    local_folder::FolderNeed,
    name_order,
    need::NodeRequirements,
    node::Node,
    node_search::{COVER_STEPS_MAX, Candidate, find_cover},
    partition::Partition,
    spec::JobSpec,
    topology::networks,
};

/// The nodes that a search tries first, beyond twice the job's fewest.
const FIRST_NODES: usize = 64;

/// Returns true if some of the partition's nodes that have `folder` could run the request. Alternative feature sets
/// that all nodes must share are for the caller to try.
pub(super) fn fits_when_idle(
    state: &State,
    spec: &JobSpec,
    partition: &Partition,
    folder: Option<FolderNeed<'_>>,
) -> bool {
    let fit = IdleFit::new(state, spec, partition, folder);
    let switches = &state.settings.switches;
    let nodes = || state.nodes_of(partition).map(|node| &**node);
    if fit.nodes_max == 1 || (switches.is_empty() && !spec.contiguous) {
        return fit.fits_on_any(nodes);
    }
    // Most jobs fit on one node, and are spared the look at switches and neighbours.
    if fit.nodes_min == 1 && (IdleFit { nodes_max: 1, ..fit.clone() }).fits_on_any(nodes) {
        return true;
    }
    let mut groups: Vec<Vec<&Node>> = if spec.contiguous { fit.runs_of_neighbours() } else { vec![nodes().collect()] };
    if !switches.is_empty() {
        groups = split_by_network(&groups, &networks(switches), spec.contiguous);
    }
    groups.iter().any(|group| {
        if spec.contiguous { fit.fits_on_neighbours(group) } else { fit.fits_on_any(|| group.iter().copied()) }
    })
}

/// Returns true if `node` could run the request by itself.
pub(super) fn fits_alone_on(state: &State, spec: &JobSpec, partition: &Partition, node: &Node) -> bool {
    let fit = IdleFit::new(state, spec, partition, state.folder_need(spec));
    fit.nodes_min == 1 && IdleFit { nodes_max: 1, ..fit }.fits_on_any(|| std::iter::once(node))
}

/// Splits each group into the nodes of each network. The nodes at no switch count as one more network. With
/// `keeps_neighbours`, a group is also split wherever a node of another network lies in between.
fn split_by_network<'a>(
    groups: &[Vec<&'a Node>],
    networks: &[BTreeSet<&str>],
    keeps_neighbours: bool,
) -> Vec<Vec<&'a Node>> {
    let mut networks_by_node: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    for (network, names) in networks.iter().enumerate() {
        for &name in names {
            networks_by_node.entry(name).or_default().push(network);
        }
    }
    let at_no_switch = vec![networks.len()];
    let mut parts: Vec<Vec<&Node>> = Vec::new();
    for group in groups {
        // Each network has the index of its latest part, and the place in the group of that part's last node.
        let mut latest: BTreeMap<usize, (usize, usize)> = BTreeMap::new();
        for (place, &node) in group.iter().enumerate() {
            for &network in networks_by_node.get(node.name.as_str()).unwrap_or(&at_no_switch) {
                let part = match latest.get(&network) {
                    Some(&(part, last)) if !keeps_neighbours || last + 1 == place => part,
                    _ => {
                        parts.push(Vec::new());
                        parts.len() - 1
                    }
                };
                parts[part].push(node);
                latest.insert(network, (part, place));
            }
        }
    }
    parts
}

#[derive(Clone)]
struct IdleFit<'a> {
    state: &'a State,
    partition: &'a Partition,
    demand: NodeDemand<'a>,
    /// The tasks of `--ntasks`, or 0.
    tasks: u32,
    nodes_min: usize,
    nodes_max: usize,
    required: BTreeSet<&'a str>,
    /// The nodes to choose from. Empty means all.
    choice: BTreeSet<&'a str>,
    excluded: BTreeSet<&'a str>,
    folder: Option<FolderNeed<'a>>,
    /// The unused part of [`COVER_STEPS_MAX`].
    steps_left: Cell<u64>,
}

impl<'a> IdleFit<'a> {
    fn new(state: &'a State, spec: &'a JobSpec, partition: &'a Partition, folder: Option<FolderNeed<'a>>) -> Self {
        let (mut nodes_min, mut nodes_max) = spec.node_bounds(partition);
        // A job that names a number of nodes outside the partition's limits waits for those limits to change.
        if nodes_min > nodes_max {
            nodes_min = spec.nodes_min();
            nodes_max = spec.nodes_max.unwrap_or(u32::MAX);
        }
        let need = NodeRequirements::new(spec).in_cluster(state);
        let (required, choice) = spec.named_nodes();
        Self {
            state,
            partition,
            demand: NodeDemand::new(spec, need, partition, &state.settings),
            tasks: spec.task_slots().unwrap_or(0),
            nodes_min: nodes_min as usize,
            nodes_max: nodes_max as usize,
            required: name_set(required),
            choice: name_set(choice),
            excluded: name_set(&spec.exclude),
            folder,
            steps_left: Cell::new(COVER_STEPS_MAX),
        }
    }

    fn needed(&self) -> Capacity {
        let gres = self.demand.gres_total.first().map_or(0, |gres| gres.count);
        Capacity { tasks: self.tasks.into(), gres: gres.into() }
    }

    /// Returns true if the job fits on some of the nodes that `nodes` lists.
    fn fits_on_any<I: Iterator<Item = &'a Node>>(&self, nodes: impl Fn() -> I) -> bool {
        if self.demand.gres_total.is_empty() || self.nodes_max == 1 {
            return self.fits_by_capacity(&nodes);
        }
        if !self.demand.has_competing_amounts() && self.fits_by_capacity(&nodes) {
            return true;
        }
        // Listing a node's parts is slow, and most requests fit on the first few nodes of a large partition.
        let first_count = self.nodes_min.saturating_mul(2).saturating_add(FIRST_NODES);
        if nodes().filter(|node| self.is_usable(node)).nth(first_count).is_some() {
            let first_others = nodes().filter(|node| self.is_usable(node) && !self.is_required(node)).take(first_count);
            let required = nodes().filter(|node| self.is_required(node)).take(self.required.len());
            // The clone has its own steps, so this try takes none from the full search.
            if self.clone().fits_by_search(required.chain(first_others)) {
                return true;
            }
        }
        self.fits_by_search(nodes())
    }

    /// Returns true if a search among all combinations of `nodes` finds one that holds the job.
    fn fits_by_search(&self, nodes: impl Iterator<Item = &'a Node>) -> bool {
        let mut steps_left = self.steps_left.get();
        if steps_left == 0 {
            return false;
        }
        let mut candidates = Vec::new();
        for node in nodes {
            let parts = self
                .measure(node, |demand, room, tasks| demand.parts_in(&node.inventory, room, demand.tasks_min..=tasks));
            if let Some(parts) = parts {
                candidates.push(Candidate { parts, is_required: self.is_required(node) });
            }
        }
        if candidates.iter().filter(|candidate| candidate.is_required).count() < self.required.len() {
            return false;
        }
        let needed = self.demand.whole_job(self.tasks);
        let found = find_cover(&candidates, self.nodes_min..=self.nodes_max, &needed, &mut steps_left);
        self.steps_left.set(steps_left);
        found.is_some()
    }

    /// Returns true if a quick choice of nodes holds the job's tasks and the first entry of its `gres_total`.
    fn fits_by_capacity<I: Iterator<Item = &'a Node>>(&self, nodes: &impl Fn() -> I) -> bool {
        let mut missing = self.needed();
        let mut required_count = 0;
        for node in nodes().filter(|node| self.is_required(node)).take(self.required.len()) {
            let Some(capacity) = self.capacity_of(node) else { return false };
            missing = missing.minus(capacity);
            required_count += 1;
        }
        if required_count < self.required.len() {
            return false;
        }
        let Some(others_max) = self.nodes_max.checked_sub(required_count) else { return false };
        let others_min = self.nodes_min.saturating_sub(required_count);
        if others_min == 0 && missing == Capacity::default() {
            return true;
        }
        // Where tasks and devices compete for a limited number of nodes, only what the planner is sure to find counts.
        let any_cover_is_found = missing.gres == 0 || missing.tasks <= 1 || self.nodes_max == u32::MAX as usize;
        let mut others = Vec::new();
        let mut held = Capacity::default();
        let mut least = missing;
        for node in nodes().filter(|node| !self.is_required(node)) {
            let Some(capacity) = self.capacity_of(node) else { continue };
            others.push(capacity);
            held = held.plus(capacity);
            least = least.least(capacity);
            // The first nodes usually suffice, which spares a visit to all others.
            let sure = if any_cover_is_found { held } else { least.times(others.len()) };
            if (others_min..=others_max).contains(&others.len()) && sure.covers(missing) {
                return true;
            }
        }
        others.len() >= others_min && choose_covering(&others, others_max, missing).is_some()
    }

    /// Returns the runs of usable nodes that are neighbours in the planner's order, by weight and then by name.
    fn runs_of_neighbours(&self) -> Vec<Vec<&'a Node>> {
        let mut nodes: Vec<&Node> = self.state.nodes_of(self.partition).map(|node| &**node).collect();
        nodes.sort_by(|a, b| {
            a.inventory.weight.cmp(&b.inventory.weight).then_with(|| name_order::compare(&a.name, &b.name))
        });
        nodes.split(|node| !self.is_usable(node)).map(<[_]>::to_vec).collect()
    }

    /// Returns true if the job fits on a stretch of `run`.
    fn fits_on_neighbours(&self, run: &[&Node]) -> bool {
        // More nodes never hold less, so only the longest stretches are tested.
        let count = run.len().min(self.nodes_max);
        if count < self.nodes_min {
            return false;
        }
        // Place `i` has the sums over the first `i` nodes: how many are required, and their capacity.
        let mut required = vec![0];
        let mut held = vec![Capacity::default()];
        for (place, node) in run.iter().enumerate() {
            required.push(required[place] + usize::from(self.is_required(node)));
            held.push(held[place].plus(self.capacity_of(node).unwrap_or_default()));
        }
        (count..=run.len()).any(|end| {
            let start = end - count;
            required[end] - required[start] == self.required.len()
                && held[end].minus(held[start]).covers(self.needed())
                && (!self.demand.has_competing_amounts() || self.fits_by_search(run[start..end].iter().copied()))
        })
    }

    fn is_required(&self, node: &Node) -> bool {
        self.required.contains(node.name.as_str())
    }

    fn is_usable(&self, node: &Node) -> bool {
        self.capacity_of(node).is_some()
    }

    /// Returns what an idle node can hold of the job, or `None` if it cannot be one of the job's nodes.
    fn capacity_of(&self, node: &Node) -> Option<Capacity> {
        self.measure(node, |demand, room, tasks| Capacity {
            tasks: tasks.into(),
            gres: demand.total_gres_in(&node.inventory, room).into(),
        })
    }

    /// Calls `of_room` with the room on an idle node and the tasks that fit there, if it can be one of the job's nodes.
    fn measure<T>(&self, node: &Node, of_room: impl FnOnce(&NodeDemand<'a>, NodeRoom<'_>, u32) -> T) -> Option<T> {
        let name = node.name.as_str();
        let is_allowed = !self.excluded.contains(name) && (self.choice.is_empty() || self.choice.contains(name));
        let has_folder = self.folder.is_none_or(|folder| folder.is_met_by(node));
        if !is_allowed || !has_folder || !self.demand.admits(&node.inventory) {
            return None;
        }
        let gres = self.suitable_gres(node);
        let cpus = node.inventory.cpus.min(self.partition.max_cpus_per_node.unwrap_or(u32::MAX));
        let room = NodeRoom { cpus, memory_mib: node.inventory.memory.0, gres: &gres };
        // The room has only GPUs that suit the job. Testing them again would count the memory that others hold now.
        let mut demand = self.demand;
        demand.need.gpus = GpuNeed::default();
        let role = if self.nodes_max == 1 { NodeRole::Sole } else { NodeRole::OneOfSeveral };
        let tasks = demand.tasks_in(&node.inventory, room, role);
        if tasks == 0 { None } else { Some(of_room(&demand, room, tasks)) }
    }

    /// Returns the size of each of the node's lots, or 0 for a GPU that does not suit the job.
    fn suitable_gres(&self, node: &Node) -> Vec<u32> {
        let mut counts = Vec::new();
        if !self.demand.has_gres() {
            return counts;
        }
        for lot in node.inventory.lots() {
            let is_gpu = matches!(lot.of.name.as_str(), GPU | SHARD);
            let suits = !is_gpu || self.demand.need.gpus.suits(node.inventory.gpu_of(&lot));
            counts.push(if suits { lot.count } else { 0 });
        }
        counts
    }
}

fn name_set(names: &[String]) -> BTreeSet<&str> {
    names.iter().map(String::as_str).collect()
}
