//! Computes what a request takes of one node, and how many of its tasks fit there.
//!
//! Admission asks this of idle nodes, the planner of what is free, and the check of a placement of the result. They
//! must agree, or an accepted job would never start.

use crate::{
    MemoryMib,
    layout::{Counted, GPU, multiplied},
    lots::GresChoice,
    need::{MemoryNeed, NodeRequirements},
    node::Inventory,
    partition::Partition,
    settings::Settings,
    spec::{GresRequest, JobSpec},
};

/// Whether a node would run a whole job, and so must supply all generic resources that the job asks for in total.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeRole {
    Sole,
    OneOfSeveral,
}

/// The resources of a node that a job may take.
#[derive(Debug, Clone, Copy)]
pub struct NodeRoom<'a> {
    pub cpus: u32,
    pub memory_mib: u64,
    /// A count for each of [`Inventory::lots`].
    pub gres: &'a [u32],
}

/// A job's demand on each of its nodes in one partition.
///
/// Several functions take `of_total`, which is a node's part of each entry of `gres_total`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeDemand<'a> {
    /// The fewest tasks that each node must hold.
    pub tasks_min: u32,
    /// The most tasks on a node.
    pub tasks_max: u32,
    pub need: NodeRequirements<'a>,
    pub memory: MemoryNeed,
    pub tmp_disk: MemoryMib,
    pub exclusive: bool,
    /// Generic resources on each node.
    pub gres: &'a [GresRequest],
    /// Replaces the number of GPUs in `gres`, for a job with [`JobSpec::gpus_min`].
    pub gpus_per_node: Option<u32>,
    /// Generic resources over all nodes together, as with `--gpus`.
    pub gres_total: &'a [GresRequest],
    pub gres_per_task: &'a [GresRequest],
    pub gres_per_socket: &'a [GresRequest],
}

impl<'a> NodeDemand<'a> {
    pub fn new(spec: &'a JobSpec, need: NodeRequirements<'a>, partition: &Partition, settings: &Settings) -> Self {
        let per_node = spec.ntasks_per_node.map(|tasks| tasks.max(1));
        // Without --ntasks, every node has the same number of tasks.
        let (tasks_min, tasks_max) = match spec.task_slots() {
            Some(_) => (1, per_node.unwrap_or(u32::MAX)),
            None => (per_node.unwrap_or(1), per_node.unwrap_or(1)),
        };
        Self {
            tasks_min,
            tasks_max,
            need,
            memory: partition.memory_taken(spec.memory, settings),
            tmp_disk: spec.tmp_disk.unwrap_or_default(),
            exclusive: spec.exclusive || partition.exclusive,
            gres: &spec.gres,
            gpus_per_node: None,
            gres_total: &spec.gres_total,
            gres_per_task: &spec.gres_per_task,
            gres_per_socket: &spec.gres_per_socket,
        }
    }

    /// Returns true if the node's fixed properties allow this demand.
    #[inline]
    pub fn admits(&self, node: &Inventory) -> bool {
        self.need.admits(node) && self.tmp_disk <= node.tmp_disk
    }

    /// Returns the CPUs that the job takes on a node with these numbers of tasks and GPUs.
    #[inline]
    pub fn cpus_for(&self, node: &Inventory, tasks: u32, gpus: u32) -> u32 {
        if self.exclusive { node.cpus } else { self.need.cpus_on(node, tasks, gpus) }
    }

    /// Returns the memory in MiB that the job takes on a node with these numbers of CPUs and GPUs.
    #[inline]
    pub(crate) fn memory_for(&self, node: &Inventory, cpus: u32, gpus: u32) -> u64 {
        self.memory.on(node, cpus, gpus).0
    }

    /// Returns [`Self::memory_for`] together with the memory of unified GPUs. `counts` has one for each lot.
    pub fn memory_with_gres(&self, node: &Inventory, cpus: u32, gpus: u32, counts: &[u32]) -> u64 {
        let host_mib = self.memory_for(node, cpus, gpus);
        match self.memory {
            // The job has all of the memory already, or the cluster counts none.
            MemoryNeed::Whole | MemoryNeed::PerNode(0) => host_mib,
            _ => self.need.slice.with_unified_memory(node, host_mib, counts),
        }
    }

    /// Returns the memory in MiB that the job takes on a node with as few tasks as possible.
    pub fn memory_least(&self, node: &Inventory, room: NodeRoom<'_>) -> u64 {
        let of_total = self.of_total_least(NodeRole::OneOfSeveral);
        let split = self.gres_split(node, room.gres, self.tasks_min, &of_total);
        let gpus = match &split {
            Some(split) => node.gpus_among(split),
            None => self.gpus_asked(self.tasks_min, &of_total),
        };
        self.memory_with_gres(node, self.cpus_for(node, self.tasks_min, gpus), gpus, &split.unwrap_or_default())
    }

    #[inline]
    pub fn has_gres(&self) -> bool {
        !(self.gres.is_empty()
            && self.gres_total.is_empty()
            && self.gres_per_task.is_empty()
            && self.gres_per_socket.is_empty())
    }

    /// Returns `gres`, with `gpus_per_node` applied.
    pub fn gres_per_node(&self) -> impl Iterator<Item = Counted<'a>> {
        multiplied(self.gres, 1).map(|(name, kind, count)| match self.gpus_per_node {
            Some(gpus) if name == GPU => (name, kind, gpus),
            _ => (name, kind, count),
        })
    }

    /// Returns the generic resources that the job asks for on a node with `tasks` tasks.
    pub fn gres_of(&self, tasks: u32, of_total: &[u32]) -> impl Iterator<Item = Counted<'a>> {
        let sockets = self.need.layout.sockets_per_node.unwrap_or(1);
        let from_total = self.gres_total.iter().zip(of_total.to_vec());
        let all = self
            .gres_per_node()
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

    /// Returns the number of GPUs among [`Self::gres_of`]. An exclusive job may get more.
    pub fn gpus_asked(&self, tasks: u32, of_total: &[u32]) -> u32 {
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

    /// Returns how much of each entry of `gres_total` one of several nodes supplies in any case if it has `tasks`
    /// tasks. What the job asks for each node, socket or task is a part of the total.
    pub fn of_total_with(&self, tasks: u32) -> Vec<u32> {
        let mut counts = self.of_total_least(NodeRole::OneOfSeveral);
        for (name, kind, count) in self.gres_of(tasks, &[]) {
            for (total, least) in self.gres_total.iter().zip(&mut counts) {
                if total.name == name && total.kind.as_deref() == kind {
                    *least = count.max(*least);
                }
            }
        }
        counts
    }

    /// Returns true if the nodes' parts of each entry of `gres_total` add up to it.
    pub fn is_total_met_by(&self, counts_by_node: &[Vec<u32>]) -> bool {
        self.gres_total.iter().enumerate().all(|(entry, wanted)| {
            counts_by_node.iter().map(|counts| u64::from(counts[entry])).sum::<u64>() >= u64::from(wanted.count)
        })
    }

    /// Returns true if `room` has the CPUs, memory and generic resources for `tasks` tasks.
    pub fn has_room(&self, node: &Inventory, room: NodeRoom<'_>, tasks: u32, of_total: &[u32]) -> bool {
        if !self.has_cpus_and_memory(node, room, tasks, self.gpus_asked(tasks, of_total), &[]) {
            return false;
        }
        if !self.has_gres() {
            return true;
        }
        let Some(split) = self.gres_split(node, room.gres, tasks, of_total) else { return false };
        // An exclusive job gets the other GPUs too, and each of them brings its CPUs and its memory.
        let may_take_more = self.exclusive || node.has_unified_gpu();
        !may_take_more || self.has_cpus_and_memory(node, room, tasks, node.gpus_among(&split), &split)
    }

    fn has_cpus_and_memory(&self, node: &Inventory, room: NodeRoom<'_>, tasks: u32, gpus: u32, split: &[u32]) -> bool {
        let needed = self.need.cpus_on(node, tasks, gpus);
        let taken = if self.exclusive { node.cpus } else { needed };
        needed.max(taken) <= room.cpus && self.memory_with_gres(node, taken, gpus, split) <= room.memory_mib
    }

    /// Returns how many tasks fit into `room`, or 0 if that is less than `tasks_min`.
    #[inline]
    pub fn tasks_in(&self, node: &Inventory, room: NodeRoom<'_>, role: NodeRole) -> u32 {
        if room.cpus == 0 || (self.exclusive && room.cpus < node.cpus) {
            return 0;
        }
        let mut tasks_max = self.tasks_by_cpus_and_memory(node, room);
        if tasks_max < self.tasks_min {
            return 0;
        }
        if !self.has_gres() && self.need.mincpus == 0 {
            return tasks_max;
        }
        let of_total = self.of_total_least(role);
        if self.gres_per_task.iter().all(|gres| gres.count == 0) && !node.has_unified_gpu() {
            return if self.has_room(node, room, 1, &of_total) { tasks_max } else { 0 };
        }
        let devices = room.gres.iter().copied().fold(0, u32::saturating_add);
        for gres in self.gres_per_task {
            if let Some(tasks) = devices.checked_div(gres.count) {
                tasks_max = tasks_max.min(tasks);
            }
        }
        // Bisection works because more tasks never need fewer resources.
        greatest_where(self.tasks_min, tasks_max, |tasks| self.has_room(node, room, tasks, &of_total)).unwrap_or(0)
    }

    /// Returns an upper bound on the tasks that fit, which ignores generic resources.
    #[inline]
    fn tasks_by_cpus_and_memory(&self, node: &Inventory, room: NodeRoom<'_>) -> u32 {
        let cpus_per_task = self.need.cpus_per_task.saturating_mul(self.need.layout.cpus_for_one(node));
        let by_cpus = if !self.need.overcommit {
            self.in_whole_units(node, room.cpus) / cpus_per_task
        } else if self.need.cpus_on(node, 1, 0) <= room.cpus {
            u32::MAX
        } else {
            0
        };
        let by_memory = match self.memory {
            MemoryNeed::PerCpu(mib) if !self.exclusive && !self.need.overcommit => {
                let cpus_with_memory = u32::try_from(room.memory_mib / mib.max(1)).unwrap_or(u32::MAX);
                self.in_whole_units(node, cpus_with_memory) / cpus_per_task
            }
            MemoryNeed::PerGpu(_) => u32::MAX,
            _ if self.memory_for(node, self.cpus_for(node, 1, 0), 0) <= room.memory_mib => u32::MAX,
            _ => 0,
        };
        by_cpus.min(by_memory).min(self.need.layout.tasks_max(node)).min(self.tasks_max)
    }

    /// Rounds a number of CPUs down to whole cores or sockets, if jobs get those.
    #[inline]
    fn in_whole_units(&self, node: &Inventory, cpus: u32) -> u32 {
        if self.need.cpu_unit.is_thread() { cpus } else { cpus - cpus % node.cpu_grain(self.need.cpu_unit) }
    }

    /// Returns how much of the first entry of `gres_total` fits into `room`, but no more than the job asks for.
    pub fn total_gres_in(&self, node: &Inventory, room: NodeRoom<'_>) -> u32 {
        let Some(wanted) = self.gres_total.first() else { return 0 };
        let mut of_total = self.of_total_least(NodeRole::OneOfSeveral);
        let most = greatest_where(1, wanted.count, |count| {
            of_total[0] = count;
            self.has_room(node, room, self.tasks_min, &of_total)
        });
        most.unwrap_or(0)
    }

    /// Returns how many to take from each of the node's lots, or `None` if too few are free.
    pub fn gres_split(&self, node: &Inventory, free: &[u32], tasks: u32, of_total: &[u32]) -> Option<Vec<u32>> {
        let mut choice = GresChoice::new(node, self.need.gpus, self.need.slice, free);
        // An exclusive job takes the same kinds of devices on a node without tasks. Otherwise a GPU that a task would
        // have in shards would be taken whole, with its CPUs, and fewer tasks would need more than admission has counted.
        let tasks = if self.exclusive { tasks.max(1) } else { tasks };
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
}

impl Inventory {
    /// Returns the number of whole GPUs among `counts`, which has a count for each of [`Self::lots`] or is empty.
    pub fn gpus_among(&self, counts: &[u32]) -> u32 {
        if counts.is_empty() {
            return 0;
        }
        let gpus = self.lots().into_iter().zip(counts).filter(|(lot, _)| lot.of.name == GPU);
        gpus.fold(0, |sum, (_, count)| sum.saturating_add(*count))
    }
}

impl JobSpec {
    /// Returns [`JobSpec::gres_of_job`], with each resource once even if several options name it.
    pub fn merged_gres_of_job(&self) -> Vec<Counted<'_>> {
        largest_of_each(&self.gres_of_job())
    }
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
pub fn greatest_where(mut low: u32, mut high: u32, mut holds: impl FnMut(u32) -> bool) -> Option<u32> {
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
