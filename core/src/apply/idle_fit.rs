//! Decides whether the planner could place a request if all nodes of a partition were idle and in service.
//!
//! A node counts with all that it has registered, even while it is down, its owner has taken it back, or others hold
//! its GPUs' memory. So a job for a machine that is away is accepted, and waits for it.

use std::collections::BTreeSet;

use crate::{
    State,
    capacity::{Capacity, choose_covering},
    demand::{NodeDemand, NodeRole, NodeRoom},
    gpu::{GpuNeed, SHARD},
    layout::GPU,
    natural,
    need::NodeRequirements,
    node::Node,
    partition::Partition,
    spec::JobSpec,
    topology::networks,
};

/// Returns true if some of the partition's nodes could run the request. Alternative feature sets that all nodes must
/// share are for the caller to try.
pub(super) fn fits_when_idle(state: &State, spec: &JobSpec, partition: &Partition) -> bool {
    let fit = IdleFit::new(state, spec, partition);
    let switches = &state.settings.switches;
    if switches.is_empty() || fit.nodes_max == 1 {
        return fit.fits_among(|_| true);
    }
    // Most jobs fit on one node, and are spared the look at the switches.
    let is_one_enough = fit.nodes_min == 1 && IdleFit { nodes_max: 1, ..fit.clone() }.fits_among(|_| true);
    if is_one_enough {
        return true;
    }
    let networks = networks(switches);
    networks.iter().any(|network| fit.fits_among(|name| network.contains(name)))
        || fit.fits_among(|name| !networks.iter().any(|network| network.contains(name)))
}

#[derive(Clone)]
struct IdleFit<'a> {
    state: &'a State,
    partition: &'a Partition,
    demand: NodeDemand<'a>,
    needed: Capacity,
    nodes_min: usize,
    nodes_max: usize,
    is_contiguous: bool,
    required: BTreeSet<&'a str>,
    /// The nodes to choose from. Empty means all.
    choice: BTreeSet<&'a str>,
    excluded: BTreeSet<&'a str>,
}

impl<'a> IdleFit<'a> {
    fn new(state: &'a State, spec: &'a JobSpec, partition: &'a Partition) -> Self {
        let (mut nodes_min, mut nodes_max) = spec.node_bounds(partition);
        // A job that names a number of nodes outside the partition's limits waits for those limits to change.
        if nodes_min > nodes_max {
            nodes_min = spec.nodes_min();
            nodes_max = spec.nodes_max.unwrap_or(u32::MAX);
        }
        let need = NodeRequirements { cpu_unit: state.settings.cpu_unit, ..NodeRequirements::new(spec) };
        let (required, choice) = spec.named_nodes();
        Self {
            state,
            partition,
            demand: NodeDemand::new(spec, need, partition, &state.settings),
            needed: Capacity {
                tasks: spec.ntasks.map_or(0, u64::from),
                gres: spec.gres_total.first().map_or(0, |gres| u64::from(gres.count)),
            },
            nodes_min: nodes_min as usize,
            nodes_max: nodes_max as usize,
            is_contiguous: spec.contiguous,
            required: name_set(required),
            choice: name_set(choice),
            excluded: name_set(&spec.exclude),
        }
    }

    /// Returns true if the job fits on those of the partition's nodes whose names pass `is_reachable`.
    fn fits_among(&self, is_reachable: impl Fn(&str) -> bool) -> bool {
        let capacity_of = |node: &Node| if is_reachable(&node.name) { self.capacity_of(node) } else { None };
        if self.is_contiguous { self.fits_on_neighbours(capacity_of) } else { self.fits_on_any(capacity_of) }
    }

    fn fits_on_any(&self, capacity_of: impl Fn(&Node) -> Option<Capacity>) -> bool {
        let mut missing = self.needed;
        for name in &self.required {
            let node = self.state.node_named(name).filter(|_| self.partition.has_node(name));
            let Some(capacity) = node.and_then(|node| capacity_of(node)) else { return false };
            missing = missing.minus(capacity);
        }
        let Some(others_max) = self.nodes_max.checked_sub(self.required.len()) else { return false };
        let others_min = self.nodes_min.saturating_sub(self.required.len());
        if others_min == 0 && missing == Capacity::default() {
            return true;
        }
        let mut others = Vec::new();
        let mut held = Capacity::default();
        for node in self.state.nodes_of(self.partition).filter(|node| !self.required.contains(node.name.as_str())) {
            let Some(capacity) = capacity_of(node) else { continue };
            others.push(capacity);
            held = held.plus(capacity);
            // The first nodes usually suffice. Where tasks and devices compete, only the planner's own rule counts.
            let is_sure = missing.gres == 0 || missing.tasks <= 1 || others.len() == 1;
            if is_sure && (others_min..=others_max).contains(&others.len()) && held.covers(missing) {
                return true;
            }
        }
        others.len() >= others_min && choose_covering(&others, others_max, missing).is_some()
    }

    /// Tests each run of nodes that are neighbours in the planner's order, which is by weight and then by name.
    fn fits_on_neighbours(&self, capacity_of: impl Fn(&Node) -> Option<Capacity>) -> bool {
        let mut nodes: Vec<&Node> = self.state.nodes_of(self.partition).map(|node| &**node).collect();
        nodes.sort_by(|a, b| {
            a.inventory.weight.cmp(&b.inventory.weight).then_with(|| natural::compare(&a.name, &b.name))
        });
        // Entry `i` has the sums over the first `i` nodes of the current run: their capacity and how many are required.
        let mut sums = vec![(Capacity::default(), 0)];
        for node in nodes {
            let Some(capacity) = capacity_of(node) else {
                sums.truncate(1);
                continue;
            };
            let run_len = sums.len();
            let (held, required) = sums[run_len - 1];
            let held = held.plus(capacity);
            let required = required + usize::from(self.required.contains(node.name.as_str()));
            sums.push((held, required));

            let count = run_len.min(self.nodes_max);
            let (held_before, required_before) = sums[run_len - count];
            let has_required = required - required_before == self.required.len();
            if count >= self.nodes_min && has_required && held.minus(held_before).covers(self.needed) {
                return true;
            }
        }
        false
    }

    /// Returns what an idle node can hold of the job, or `None` if it cannot be one of the job's nodes.
    fn capacity_of(&self, node: &Node) -> Option<Capacity> {
        let name = node.name.as_str();
        let is_allowed = !self.excluded.contains(name) && (self.choice.is_empty() || self.choice.contains(name));
        if !is_allowed || !self.demand.admits(&node.inventory) {
            return None;
        }
        let gres = self.suitable_gres(node);
        let cpus = node.inventory.cpus.min(self.partition.max_cpus_per_node.unwrap_or(u32::MAX));
        let room = NodeRoom { cpus, memory_mib: node.inventory.memory.0, gres: &gres };
        // The room has only GPUs that suit the job. Testing them again would count the memory that others hold now.
        let mut demand = self.demand;
        demand.need.gpus = GpuNeed::default();
        let tasks = demand.tasks_in(&node.inventory, room, NodeRole::OneOfSeveral);
        if tasks == 0 {
            return None;
        }
        Some(Capacity { tasks: tasks.into(), gres: demand.total_gres_in(&node.inventory, room).into() })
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
