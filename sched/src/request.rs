//! A job's needs in numbers, and the test of how many of its tasks fit on a node.

use gpun_core::{
    MemoryMib, NodeId, State, TimeMs,
    job::Job,
    layout::{Counted, GPU},
    need::{MemoryNeed, NodeRequirements},
    node::Node,
    partition::Partition,
    spec::GresRequest,
};

use crate::{level::FreeResources, lots::GresChoice, partition_cpus::PartitionCpus, reserved::ReservationAccess};

/// Whether a node would run a whole job, and so must supply all generic resources that the job asks for in total.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum NodeRole {
    Sole,
    OneOfSeveral,
}

/// A job's needs in one partition. Equal requests fit on the same nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ResourceRequest<'a> {
    pub nodes_min: u32,
    /// How many nodes to take if they are free. Above `nodes_min` only for a range of nodes without `--ntasks`.
    pub nodes_wanted: u32,
    pub nodes_max: u32,
    /// Tasks over all nodes; `None` where each node has `tasks_per_node`.
    pub tasks: Option<u32>,
    /// The most tasks on a node, or the exact number if `tasks` is `None`.
    pub tasks_per_node: Option<u32>,
    /// The requirements on each node.
    pub need: NodeRequirements<'a>,
    pub memory: MemoryNeed,
    pub tmp_disk: MemoryMib,
    pub exclusive: bool,
    pub contiguous: bool,
    pub partition_cpus: Option<PartitionCpus>,
    /// Generic resources on each node.
    pub gres: &'a [GresRequest],
    /// Generic resources over all nodes together, as with `--gpus`.
    pub gres_total: &'a [GresRequest],
    pub gres_per_task: &'a [GresRequest],
    pub gres_per_socket: &'a [GresRequest],
    /// Use as many nodes as possible.
    pub spread: bool,
    /// Further features that the nodes must have in this try. See [`crate::cache::Preference`].
    pub prefer: &'a [String],
    /// Nodes that must all be used.
    pub node_list: &'a [String],
    /// The nodes to choose from. Empty means all.
    pub choice: &'a [String],
    pub exclude: &'a [String],
    /// Nodes on which the user's uid belongs to another person.
    pub other_user: &'a [NodeId],
    /// Nodes on which the job's restore has failed.
    pub failed_on: &'a [NodeId],
    /// See [`Job::short_nodes`].
    pub short_on: &'a [NodeId],
    /// See [`ReservationAccess::closed`].
    pub closed: u128,
    /// See [`ReservationAccess::within`].
    pub within: Option<u8>,
    /// The result of [`crate::reserved::NodeRestrictions::barred`].
    pub barred: Option<usize>,
}

impl<'a> ResourceRequest<'a> {
    pub fn new(state: &'a State, job: &'a Job, partition: &Partition, now: TimeMs) -> Self {
        let spec = &job.spec;
        let nodes_min = spec.nodes_min().max(partition.min_nodes.unwrap_or(1));
        let partition_max = partition.max_nodes.unwrap_or(u32::MAX);
        let nodes_max = spec.nodes_max.unwrap_or(u32::MAX).min(partition_max);
        let mut nodes_wanted = nodes_min;
        let mut tasks_per_node = spec.ntasks_per_node;
        // Without --ntasks, the number of tasks follows from the number of nodes.
        if spec.ntasks.is_none() {
            nodes_wanted = spec.nodes_max.unwrap_or(nodes_min).min(partition_max).max(nodes_min);
            tasks_per_node.get_or_insert(1);
        }
        let (node_list, choice) = spec.named_nodes();
        let memory = partition.memory_taken(spec.memory, state.settings());
        Self {
            nodes_min,
            nodes_wanted,
            nodes_max,
            tasks: spec.ntasks.map(|tasks| tasks.max(1)),
            tasks_per_node: tasks_per_node.map(|tasks| tasks.max(1)),
            need: state.needs_to_start(job),
            memory,
            tmp_disk: spec.tmp_disk.unwrap_or_default(),
            exclusive: spec.exclusive || partition.exclusive,
            contiguous: spec.contiguous,
            partition_cpus: PartitionCpus::of(state, partition),
            gres: &spec.gres,
            gres_total: &spec.gres_total,
            gres_per_task: &spec.gres_per_task,
            gres_per_socket: &spec.gres_per_socket,
            spread: spec.spread,
            prefer: &[],
            node_list,
            choice,
            exclude: &spec.exclude,
            other_user: state.machines().closed_to(job.owner.uid),
            failed_on: &[],
            short_on: job.short_nodes(now),
            closed: 0,
            within: None,
            barred: None,
        }
    }

    /// Adds the restrictions from reservations and from the terms of machines' owners.
    pub fn restricted(self, access: ReservationAccess, barred: Option<usize>) -> Self {
        Self { closed: access.closed, within: access.within, barred, ..self }
    }

    /// Returns how many tasks a node must hold to run the job by itself.
    pub fn tasks_on_one(&self) -> u32 {
        self.tasks.or(self.tasks_per_node).unwrap_or(1)
    }

    /// Returns true if several nodes cannot run the job where no single node can.
    pub fn needs_one_node(&self) -> bool {
        self.nodes_max <= 1 || (self.tasks.is_none_or(|tasks| tasks <= 1) && self.gres_total.is_empty())
    }

    /// Returns the fewest tasks that each of the job's nodes must hold.
    pub fn tasks_least(&self) -> u32 {
        if self.tasks.is_some() { 1 } else { self.tasks_per_node.unwrap_or(1) }
    }

    /// Returns true if a single node of the planner's choice could satisfy the request.
    pub fn may_be_one_node(&self) -> bool {
        let spreads = self.spread && self.tasks.is_some_and(|tasks| tasks > 1) && self.nodes_max > 1;
        self.nodes_min <= 1 && self.nodes_wanted <= 1 && self.node_list.is_empty() && !spreads
    }

    /// Returns the CPUs that the job takes on a node with these numbers of tasks and GPUs.
    pub fn cpus_for(&self, node: &Node, tasks: u32, gpus: u32) -> u32 {
        if self.exclusive {
            return node.inventory.cpus;
        }
        self.need.cpus_on(&node.inventory, tasks, gpus)
    }

    /// Returns the memory in MiB that the job takes on a node with these numbers of CPUs and GPUs.
    pub fn memory_for(&self, node: &Node, cpus: u32, gpus: u32) -> u64 {
        self.memory.on(&node.inventory, cpus, gpus).0
    }

    /// Returns the memory in MiB that the job takes on a node with as few tasks as possible.
    pub fn memory_least(&self, node: &Node) -> u64 {
        let tasks = self.tasks_least();
        let of_total = self.of_total_least(NodeRole::OneOfSeveral);
        let gpus = self.gpus_of(tasks, &of_total);
        self.memory_for(node, self.cpus_for(node, tasks, gpus), gpus)
    }

    pub fn has_gres(&self) -> bool {
        !(self.gres.is_empty()
            && self.gres_total.is_empty()
            && self.gres_per_task.is_empty()
            && self.gres_per_socket.is_empty())
    }

    /// Returns the generic resources that the job takes on a node with `tasks` tasks. `of_total` is that node's part of
    /// each entry of `gres_total`.
    pub fn gres_of(&self, tasks: u32, of_total: &[u32]) -> impl Iterator<Item = Counted<'a>> {
        let sockets = self.need.layout.sockets_per_node.unwrap_or(1);
        let from_total = self.gres_total.iter().zip(of_total.to_vec());
        let all = multiplied(self.gres, 1)
            .chain(multiplied(self.gres_per_socket, sockets))
            .chain(multiplied(self.gres_per_task, tasks))
            .chain(from_total.map(|(gres, count)| (gres.name.as_str(), gres.kind.as_deref(), count)));
        // Merging allocates, and is needed only if several options may name the same resource.
        let (merged, unmerged) = if self.has_several_gres_options() {
            (largest_of_each(&all.collect::<Vec<_>>()), None)
        } else {
            (Vec::new(), Some(all))
        };
        merged.into_iter().chain(unmerged.into_iter().flatten())
    }

    fn has_several_gres_options(&self) -> bool {
        let lists = [self.gres, self.gres_total, self.gres_per_task, self.gres_per_socket];
        lists.iter().filter(|list| !list.is_empty()).count() > 1
    }

    /// Returns the number of GPUs among [`Self::gres_of`].
    pub fn gpus_of(&self, tasks: u32, of_total: &[u32]) -> u32 {
        if !self.has_gres() {
            return 0;
        }
        let gpus = self.gres_of(tasks, of_total).filter(|(name, _, _)| *name == GPU);
        gpus.fold(0, |sum, (_, _, count)| sum.saturating_add(count))
    }

    /// Returns the least that a node must supply of each entry of `gres_total`.
    pub fn of_total_least(&self, role: NodeRole) -> Vec<u32> {
        match role {
            NodeRole::Sole => self.gres_total.iter().map(|gres| gres.count).collect(),
            NodeRole::OneOfSeveral => self.gres_total.iter().map(|gres| gres.count.min(1)).collect(),
        }
    }

    /// Returns true if `free` has the CPUs, memory and generic resources for `tasks` tasks.
    pub fn has_room(&self, node: &Node, free: &FreeResources<'_>, tasks: u32, of_total: &[u32]) -> bool {
        let gpus = self.gpus_of(tasks, of_total);
        let cpus = self.cpus_for(node, tasks, gpus);
        cpus <= free.level.cpus
            && self.memory_for(node, cpus, gpus) <= free.level.memory
            && (!self.has_gres() || self.gres_split(node, &free.gres, tasks, of_total).is_some())
    }

    /// Returns true if the node's fixed properties allow this request.
    pub fn admits(&self, node: &Node) -> bool {
        self.need.admits(&node.inventory)
            && !self.other_user.contains(&node.id)
            && !self.failed_on.contains(&node.id)
            && !self.short_on.contains(&node.id)
            && self.prefer.iter().all(|feature| node.inventory.has_feature(feature))
            && self.tmp_disk <= node.inventory.tmp_disk
    }

    /// Returns how many tasks fit into `free` on a node, or 0 if that is less than [`Self::tasks_least`].
    pub fn tasks_on(&self, node: &Node, free: &FreeResources<'_>, role: NodeRole) -> u32 {
        let level = free.level;
        if level.cpus == 0 || (self.exclusive && (level.jobs > 0 || level.cpus < node.inventory.cpus)) {
            return 0;
        }
        let mut tasks_max = self.tasks_by_cpus_and_memory(node, free);
        if tasks_max < self.tasks_least() {
            return 0;
        }
        if !self.has_gres() && self.need.mincpus == 0 {
            return tasks_max;
        }
        let of_total = self.of_total_least(role);
        if self.gres_per_task.iter().all(|gres| gres.count == 0) {
            return if self.has_room(node, free, 1, &of_total) { tasks_max } else { 0 };
        }
        for gres in self.gres_per_task {
            if let Some(tasks) = free.gres_sum().checked_div(gres.count) {
                tasks_max = tasks_max.min(tasks);
            }
        }
        // Bisection works because more tasks never need fewer resources.
        greatest_where(self.tasks_least(), tasks_max, |tasks| self.has_room(node, free, tasks, &of_total)).unwrap_or(0)
    }

    /// Returns an upper bound on the tasks that fit, which ignores generic resources.
    fn tasks_by_cpus_and_memory(&self, node: &Node, free: &FreeResources<'_>) -> u32 {
        let level = free.level;
        let cpus_per_task = self.need.cpus_per_task.saturating_mul(self.need.layout.cpus_for_one(&node.inventory));
        let cpus = self.in_whole_units(node, level.cpus);
        let by_cpus = if self.need.overcommit && cpus > 0 { u32::MAX } else { cpus / cpus_per_task };
        let by_memory = match self.memory {
            MemoryNeed::PerCpu(mib) if !self.exclusive && !self.need.overcommit => {
                let cpus_with_memory = u32::try_from(level.memory / mib.max(1)).unwrap_or(u32::MAX);
                self.in_whole_units(node, cpus_with_memory) / cpus_per_task
            }
            MemoryNeed::PerGpu(_) => u32::MAX,
            _ if self.memory_for(node, self.cpus_for(node, 1, 0), 0) <= level.memory => u32::MAX,
            _ => 0,
        };
        let by_layout = self.need.layout.tasks_max(&node.inventory).min(self.tasks_per_node.unwrap_or(u32::MAX));
        by_cpus.min(by_memory).min(by_layout)
    }

    /// Rounds a number of CPUs down to whole cores or sockets, if jobs get those.
    fn in_whole_units(&self, node: &Node, cpus: u32) -> u32 {
        if self.need.cpu_unit.is_thread() { cpus } else { cpus - cpus % node.inventory.cpu_grain(self.need.cpu_unit) }
    }

    /// Returns how many to take from each of the node's lots, or `None` if too few are free.
    pub fn gres_split(&self, node: &Node, free: &[u32], tasks: u32, of_total: &[u32]) -> Option<Vec<u32>> {
        let mut choice = GresChoice::new(&node.inventory, self.need.gpus, free);
        // Requests for a type go first, so that the others do not use up that type.
        let (typed, untyped): (Vec<_>, Vec<_>) = self.gres_of(tasks, of_total).partition(|(_, kind, _)| kind.is_some());
        for &wanted in typed.iter().chain(&untyped) {
            if !choice.take(wanted) {
                return None;
            }
        }
        if self.exclusive {
            // No other job could use the remaining devices.
            for &(name, _, count) in typed.iter().chain(&untyped) {
                if count > 0 {
                    choice.take_rest(name);
                }
            }
        }
        Some(choice.taken)
    }

    /// Returns a lower bound on what a node must have free for `tasks` tasks. Views are searched with it.
    pub fn min_free(&self, tasks: u32) -> MinFree {
        // An exclusive job's CPUs depend on the node, and overcommitted tasks can share one CPU.
        let cpus = if self.exclusive || self.need.overcommit {
            1
        } else {
            tasks.max(1).saturating_mul(self.need.cpus_per_task)
        };
        let memory = match self.memory {
            MemoryNeed::Whole => 0,
            MemoryNeed::PerNode(mib) => mib,
            MemoryNeed::PerCpu(mib) => mib.saturating_mul(u64::from(cpus)),
            MemoryNeed::PerGpu(_) => 0,
        };
        let cpus = cpus.max(self.need.mincpus);
        let gres = self.gres.iter().map(|request| request.count).fold(0, u32::saturating_add);
        MinFree { cpus, memory, gres, idle: self.exclusive, whole_memory: self.memory == MemoryNeed::Whole }
    }
}

/// Returns the feature sets of which all of a job's nodes must share one, in the order in which to try them. A job
/// without such a constraint has the single entry `None`.
pub(crate) fn feature_sets_of(job: &Job) -> impl Iterator<Item = Option<&[String]>> {
    let mut sets = job.spec.common_sets().map(|set| set.as_slice());
    std::iter::once(sets.next()).chain(sets.map(Some))
}

fn multiplied(requests: &[GresRequest], factor: u32) -> impl Iterator<Item = Counted<'_>> {
    requests.iter().map(move |gres| (gres.name.as_str(), gres.kind.as_deref(), gres.count.saturating_mul(factor)))
}

/// Keeps the largest request for each name and type, and the first of equal ones. Options that name the same resource
/// apply at once rather than adding up.
fn largest_of_each<'a>(requests: &[Counted<'a>]) -> Vec<Counted<'a>> {
    let mut largest = Vec::new();
    for (index, &(name, kind, count)) in requests.iter().enumerate() {
        let is_covered = requests.iter().enumerate().any(|(other, &(other_name, other_kind, other_count))| {
            other_name == name && other_kind == kind && (other_count > count || (other_count == count && other < index))
        });
        if !is_covered {
            largest.push((name, kind, count));
        }
    }
    largest
}

/// Returns the greatest number in `low..=high` for which `holds` is true. It must be true for all smaller ones too.
pub(crate) fn greatest_where(mut low: u32, mut high: u32, mut holds: impl FnMut(u32) -> bool) -> Option<u32> {
    if low > high || !holds(low) {
        return None;
    }
    while low < high {
        let middle = low + (high - low).div_ceil(2);
        if holds(middle) {
            low = middle;
        } else {
            high = middle - 1;
        }
    }
    Some(low)
}

/// The least that a node must have free.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MinFree {
    pub cpus: u32,
    pub memory: u64,
    pub gres: u32,
    /// The node must have no jobs.
    pub idle: bool,
    /// All of the node's memory must be free.
    pub whole_memory: bool,
}
