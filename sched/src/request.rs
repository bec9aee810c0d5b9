//! What a job needs, in numbers: jobs that need the same are planned with one look.

use gpun_core::{
    MemoryMib, NodeId, State,
    job::Job,
    layout::{Counted, GPU},
    need::{Memory, Need},
    node::Node,
    partition::Partition,
    spec::GresRequest,
};

use crate::{level::Level, lots::Choice};

/// What a job needs in one partition. Equal requests fit on the same nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Request<'a> {
    /// Fewest nodes.
    pub nodes_min: u32,
    /// As many nodes as can be had, up to this number, where the tasks follow the nodes; else as `nodes_min`.
    pub nodes_wanted: u32,
    /// Most nodes.
    pub nodes_max: u32,
    /// Tasks over all nodes; `None` where each node has `tasks_per_node`.
    pub tasks: Option<u32>,
    /// Tasks on a node: at most so many, or exactly where `tasks` is `None`.
    pub tasks_per_node: Option<u32>,
    /// Of each node.
    pub need: Need<'a>,
    pub memory: Memory,
    pub tmp_disk: MemoryMib,
    pub exclusive: bool,
    pub contiguous: bool,
    /// Of each node.
    pub gres: &'a [GresRequest],
    /// Of the whole job.
    pub gres_total: &'a [GresRequest],
    pub gres_per_task: &'a [GresRequest],
    pub gres_per_socket: &'a [GresRequest],
    /// Over as many nodes as may be.
    pub spread: bool,
    /// Features that are wanted besides, for as long as such nodes are free.
    pub prefer: &'a [String],
    /// Nodes that all take part.
    pub node_list: &'a [String],
    /// Nodes besides which none takes part; empty if any may.
    pub choice: &'a [String],
    pub exclude: &'a [String],
    /// Nodes on which the user's number is another person's.
    pub other_user: &'a [NodeId],
    /// Nodes on which its restore has failed.
    pub failed_on: &'a [NodeId],
    /// Reservations whose nodes are closed to the job, as bits by their order.
    pub closed: u128,
    /// The reservation that it shall run in, by its order.
    pub within: Option<u8>,
    /// The nodes whose owners do not take it, by the number of their set.
    pub barred: Option<usize>,
}

impl<'a> Request<'a> {
    pub fn new(state: &'a State, job: &'a Job, partition: &Partition) -> Self {
        let spec = &job.spec;
        let nodes_min = spec.nodes_min().max(partition.min_nodes.unwrap_or(1));
        let most = partition.max_nodes.unwrap_or(u32::MAX);
        let nodes_max = spec.nodes_max.unwrap_or(u32::MAX).min(most);
        let follows = spec.ntasks.is_none();
        let (node_list, choice) = spec.named_nodes();
        let memory = partition.memory_taken(spec.memory, state.settings());
        Self {
            nodes_min,
            nodes_wanted: if follows {
                spec.nodes_max.unwrap_or(nodes_min).min(most).max(nodes_min)
            } else {
                nodes_min
            },
            nodes_max,
            tasks: spec.ntasks.map(|tasks| tasks.max(1)),
            tasks_per_node: spec.ntasks_per_node.or(follows.then_some(1)).map(|tasks| tasks.max(1)),
            need: Need::of(job),
            memory,
            tmp_disk: spec.tmp_disk.unwrap_or_default(),
            exclusive: spec.exclusive || partition.exclusive,
            contiguous: spec.contiguous,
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
            closed: 0,
            within: None,
            barred: None,
        }
    }

    /// The same, as far as reservations and owners let it.
    pub fn reserved(self, closed: u128, within: Option<u8>, barred: Option<usize>) -> Self {
        Self { closed, within, barred, ..self }
    }

    /// Tasks that one node must have at least: all, where they are to be on one node.
    pub fn tasks_on_one(&self) -> u32 {
        self.tasks.or(self.tasks_per_node).unwrap_or(1)
    }

    /// True where no number of nodes could do if none can by itself.
    pub fn needs_one_node(&self) -> bool {
        self.nodes_max <= 1 || (self.tasks.is_none_or(|tasks| tasks <= 1) && self.gres_total.is_empty())
    }

    /// Fewest tasks of a node that takes part.
    pub fn tasks_least(&self) -> u32 {
        if self.tasks.is_some() { 1 } else { self.tasks_per_node.unwrap_or(1) }
    }

    /// True where one node may do.
    pub fn may_be_one_node(&self) -> bool {
        let spreads = self.spread && self.tasks.is_some_and(|tasks| tasks > 1) && self.nodes_max > 1;
        self.nodes_min <= 1 && self.nodes_wanted <= 1 && self.node_list.is_empty() && !spreads
    }

    /// The same, on nodes with the preferred features too.
    pub fn preferring(self, prefer: &'a [String]) -> Self {
        Self { prefer, ..self }
    }

    /// The same, on GPUs with no more memory than this.
    pub fn on_gpus_up_to(mut self, memory: Option<MemoryMib>) -> Self {
        self.need.gpus.memory_max = memory;
        self
    }

    /// The same, where all nodes have this list of features.
    pub fn with_set(self, set: Option<&'a [String]>) -> Self {
        match set {
            Some(features) => Self { need: Need { features, feature_sets: &[], ..self.need }, ..self },
            None => self,
        }
    }

    /// CPUs of a node for so many tasks and GPUs.
    pub fn cpus_for(&self, node: &Node, tasks: u32, gpus: u32) -> u32 {
        if self.exclusive {
            return node.inventory.cpus;
        }
        self.need.cpus_on(&node.inventory, tasks, gpus)
    }

    /// Memory of a node with so many CPUs and GPUs, in MiB.
    pub fn memory_for(&self, node: &Node, cpus: u32, gpus: u32) -> u64 {
        self.memory.on(&node.inventory, cpus, gpus).0
    }

    /// Memory of a node that takes part with as few tasks as it may, in MiB.
    pub fn memory_least(&self, node: &Node) -> u64 {
        let (tasks, of_total) = (self.tasks_least(), self.of_total_least(false));
        let gpus = self.gpus_of(tasks, &of_total);
        self.memory_for(node, self.cpus_for(node, tasks, gpus), gpus)
    }

    /// True if any generic resource is asked for.
    pub fn has_gres(&self) -> bool {
        !(self.gres.is_empty()
            && self.gres_total.is_empty()
            && self.gres_per_task.is_empty()
            && self.gres_per_socket.is_empty())
    }

    /// Generic resources of a node with so many tasks; `of_total` says how many it gives of each that the whole job asks for.
    pub fn gres_of(&self, tasks: u32, of_total: &[u32]) -> impl Iterator<Item = Counted<'a>> {
        let sockets = self.need.layout.sockets_per_node.unwrap_or(1);
        let times = |requests: &'a [GresRequest], factor: u32| {
            requests.iter().map(move |one| (one.name.as_str(), one.kind.as_deref(), one.count.saturating_mul(factor)))
        };
        let total = self.gres_total.iter().zip(of_total.to_vec());
        let all = times(self.gres, 1)
            .chain(times(self.gres_per_socket, sockets))
            .chain(times(self.gres_per_task, tasks))
            .chain(total.map(|(one, count)| (one.name.as_str(), one.kind.as_deref(), count)));
        // Several words about the same resource hold at once: the one that needs most counts.
        let has_many = self.has_many_words();
        let merged = has_many.then(|| {
            let words: Vec<Counted<'a>> = all.clone().collect();
            let is_less = |at: usize, (name, kind, count): Counted<'_>| {
                let same = |(_, other): &(usize, &Counted<'_>)| other.0 == name && other.1 == kind;
                words.iter().enumerate().filter(same).any(|(other, more)| (more.2, at) > (count, other) && other != at)
            };
            words.iter().enumerate().filter(|(at, one)| !is_less(*at, **one)).map(|(_, one)| *one).collect::<Vec<_>>()
        });
        merged.into_iter().flatten().chain(all.filter(move |_| !has_many))
    }

    /// True if more than one option asks for generic resources.
    fn has_many_words(&self) -> bool {
        let lists = [self.gres, self.gres_total, self.gres_per_task, self.gres_per_socket];
        lists.iter().filter(|list| !list.is_empty()).count() > 1
    }

    /// GPUs of a node with so many tasks.
    pub fn gpus_of(&self, tasks: u32, of_total: &[u32]) -> u32 {
        if !self.has_gres() {
            return 0;
        }
        let gpus = self.gres_of(tasks, of_total).filter(|(name, _, _)| *name == GPU);
        gpus.fold(0, |sum, (_, _, count)| sum.saturating_add(count))
    }

    /// What one node must give at least of resources of the whole job: all of them if it is the only one.
    pub fn of_total_least(&self, alone: bool) -> Vec<u32> {
        self.gres_total.iter().map(|one| if alone { one.count } else { one.count.min(1) }).collect()
    }

    /// True if so many tasks, with what goes along, fit on a node of which this is free.
    pub fn has_room(&self, node: &Node, level: &Level, gres_free: &[u32], tasks: u32, of_total: &[u32]) -> bool {
        let gpus = self.gpus_of(tasks, of_total);
        let cpus = self.cpus_for(node, tasks, gpus);
        cpus <= level.cpus
            && self.memory_for(node, cpus, gpus) <= level.memory
            && (!self.has_gres() || self.gres_split(node, gres_free, tasks, of_total).is_some())
    }

    /// True if nothing but other jobs and the node's health could keep this request from it.
    pub fn admits(&self, node: &Node) -> bool {
        self.need.admits(&node.inventory)
            && !self.other_user.contains(&node.id)
            && !self.failed_on.contains(&node.id)
            && self.prefer.iter().all(|feature| node.inventory.features.contains(feature))
            && self.tmp_disk <= node.inventory.tmp_disk
    }

    /// How many tasks fit on a node of which this is free; `alone` if no other node takes part.
    pub fn tasks_on(&self, node: &Node, level: &Level, gres_free: &[u32], alone: bool) -> u32 {
        let inventory = &node.inventory;
        if level.cpus == 0 || (self.exclusive && (level.jobs > 0 || level.cpus < inventory.cpus)) {
            return 0;
        }
        let each = self.need.cpus_per_task.saturating_mul(self.need.layout.cpus_for_one(inventory));
        let by_cpus = if self.need.overcommit { u32::MAX } else { level.cpus / each };
        let all_or_none = |fits: bool| if fits { u32::MAX } else { 0 };
        let by_memory = match self.memory {
            Memory::PerCpu(mib) if !self.exclusive && !self.need.overcommit => {
                let one_task = mib.saturating_mul(u64::from(each)).max(1);
                u32::try_from(level.memory / one_task).unwrap_or(u32::MAX)
            }
            Memory::PerGpu(_) => u32::MAX,
            _ => all_or_none(self.memory_for(node, self.cpus_for(node, 1, 0), 0) <= level.memory),
        };
        let by_layout = self.need.layout.tasks_max(inventory).min(self.tasks_per_node.unwrap_or(u32::MAX));
        let mut fits = by_cpus.min(by_memory).min(by_layout);
        if !self.has_gres() && self.need.mincpus == 0 {
            return if fits >= self.tasks_least() { fits } else { 0 };
        }
        let of_total = self.of_total_least(alone);
        let all: u32 = gres_free.iter().fold(0, |sum, count| sum.saturating_add(*count));
        let mut per_task = self.gres_per_task.iter().filter(|one| one.count > 0).peekable();
        let has_room = |tasks: u32| self.has_room(node, level, gres_free, tasks, &of_total);
        if per_task.peek().is_none() {
            return if fits >= self.tasks_least() && has_room(1) { fits } else { 0 };
        }
        for one in per_task {
            fits = fits.min(all / one.count);
        }
        // More tasks never need less.
        most(self.tasks_least(), fits, has_room).unwrap_or(0)
    }

    /// How many of each of the node's lots to take; `None` if that is not there.
    pub fn gres_split(&self, node: &Node, free: &[u32], tasks: u32, of_total: &[u32]) -> Option<Vec<u32>> {
        let mut choice = Choice::new(&node.inventory, self.need.gpus, free);
        let (typed, any): (Vec<_>, Vec<_>) = self.gres_of(tasks, of_total).partition(|(_, kind, _)| kind.is_some());
        let asked = typed.iter().chain(&any);
        asked.clone().try_for_each(|one| choice.take(*one))?;
        if self.exclusive {
            // Nobody else could use the others.
            asked.filter(|(_, _, count)| *count > 0).for_each(|(name, ..)| choice.take_rest(name));
        }
        Some(choice.taken)
    }

    /// The least that a node must have free for so many tasks: what the tree of peaks is searched with.
    pub fn bound(&self, tasks: u32) -> Bound {
        let cpus = if self.exclusive || self.need.overcommit {
            1
        } else {
            tasks.max(1).saturating_mul(self.need.cpus_per_task)
        };
        let memory = match self.memory {
            Memory::Whole => 0,
            Memory::PerNode(mib) => mib,
            Memory::PerCpu(mib) => mib.saturating_mul(u64::from(cpus)),
            Memory::PerGpu(_) => 0,
        };
        let cpus = cpus.max(self.need.mincpus);
        let gres = self.gres.iter().map(|request| request.count).fold(0, u32::saturating_add);
        Bound { cpus, memory, gres, idle: self.exclusive, whole_memory: self.memory == Memory::Whole }
    }
}

/// The greatest number of a range for which `holds`, where it holds for all smaller ones of the range too; `None` if for none.
pub(crate) fn most(least: u32, greatest: u32, mut holds: impl FnMut(u32) -> bool) -> Option<u32> {
    if least > greatest || !holds(least) {
        return None;
    }
    let (mut low, mut high) = (least, greatest);
    while low < high {
        let middle = low + (high - low).div_ceil(2);
        if holds(middle) { low = middle } else { high = middle - 1 }
    }
    Some(low)
}

/// What a node must have free at least.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Bound {
    pub cpus: u32,
    pub memory: u64,
    pub gres: u32,
    /// No job at all.
    pub idle: bool,
    /// All of its memory.
    pub whole_memory: bool,
}
