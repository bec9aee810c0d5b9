//! A job's needs in numbers: how many nodes, which ones, and what it takes of each.

use gpun_core::{
    MemoryMib, NodeId, State, TimeMs,
    demand::{NodeDemand, NodeRole},
    job::Job,
    local_folder::FolderNeed,
    need::MemoryNeed,
    node::Node,
    partition::Partition,
    spec::JobSpec,
    tenant::Tenant,
    training::JobSize,
};

use crate::{level::FreeResources, partition_cpus::PartitionCpus, reserved::ReservationAccess};

/// A job's needs in one partition. Equal requests fit on the same nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ResourceRequest<'a> {
    pub nodes_min: u32,
    /// How many nodes to take if they are free. Above `nodes_min` only for a range of nodes.
    pub nodes_wanted: u32,
    pub nodes_max: u32,
    /// Tasks over all nodes; `None` where each node has [`NodeDemand::tasks_min`].
    pub tasks: Option<u32>,
    pub demand: NodeDemand<'a>,
    /// Prefer several lighter nodes to a heavier one for a total such as `--gpus`, although the job names no tasks.
    /// Slurm always does. Here the job must name a range of nodes, because only a job on one node can be saved.
    pub splits_gres_total: bool,
    pub contiguous: bool,
    pub partition_cpus: Option<PartitionCpus>,
    pub tenant: Tenant,
    /// Use as many nodes as possible.
    pub spread: bool,
    /// Further features that the nodes must have in this try. See [`crate::cache::Preference`].
    pub prefer: &'a [String],
    /// The memory that the node must be able to save within its owner's grace in this try.
    pub to_save: MemoryMib,
    /// Nodes that must all be used.
    pub node_list: &'a [String],
    /// The nodes to choose from. Empty means all.
    pub choice: &'a [String],
    pub exclude: &'a [String],
    pub folder: Option<FolderNeed<'a>>,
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
    /// Returns the request of a job, with the smallest size if it has several.
    pub(crate) fn new(state: &'a State, job: &'a Job, partition: &Partition, now: TimeMs) -> Self {
        let request = Self::as_submitted(state, job, partition, now);
        match state.sizes_to_start(job, partition).as_deref() {
            Some([smallest, ..]) => request.with_size(*smallest),
            _ => request,
        }
    }

    pub(crate) fn with_size(mut self, size: JobSize) -> Self {
        self.demand.gpus_per_node = size.gpus_per_node;
        match size.nodes {
            Some(nodes) => Self { nodes_min: nodes, nodes_wanted: nodes, nodes_max: nodes, ..self },
            None => self,
        }
    }

    pub(crate) fn as_submitted(state: &'a State, job: &'a Job, partition: &Partition, now: TimeMs) -> Self {
        let spec = &job.spec;
        let (nodes_min, mut nodes_max) = spec.node_bounds(partition);
        if state.must_restore(job) {
            nodes_max = nodes_max.min(1);
        }
        let (node_list, choice) = spec.named_nodes();
        Self {
            nodes_min,
            nodes_wanted: nodes_of_use(spec).min(nodes_max).max(nodes_min),
            nodes_max,
            tasks: spec.task_slots().map(|tasks| tasks.max(1)),
            demand: NodeDemand::new(spec, state.needs_to_start(job), partition, state.settings()),
            splits_gres_total: has_gres_total(spec) && spec.nodes_max.is_some() && spec.task_slots().is_none(),
            contiguous: spec.contiguous,
            partition_cpus: PartitionCpus::of(state, partition),
            tenant: state.tenant_of(job),
            spread: spec.spread,
            prefer: &[],
            to_save: MemoryMib(0),
            node_list,
            choice,
            exclude: &spec.exclude,
            folder: state.folder_need(spec),
            other_user: state.machines().closed_to_owner(&job.owner),
            failed_on: &[],
            short_on: job.short_nodes(now),
            closed: 0,
            within: None,
            barred: None,
        }
    }

    /// Adds the restrictions from reservations and from the terms of machines' owners.
    pub(crate) fn restricted(self, access: ReservationAccess, barred: Option<usize>) -> Self {
        Self { closed: access.closed, within: access.within, barred, ..self }
    }

    /// Returns how many tasks a node must hold to run the job by itself.
    pub(crate) fn tasks_on_one(&self) -> u32 {
        self.tasks.unwrap_or(self.demand.tasks_min)
    }

    /// Returns true if several nodes cannot run the job where no single node can.
    pub(crate) fn needs_one_node(&self) -> bool {
        self.nodes_max <= 1 || (self.tasks.is_none_or(|tasks| tasks <= 1) && self.demand.gres_total.is_empty())
    }

    /// Returns the fewest tasks that each of the job's nodes must hold.
    pub(crate) fn tasks_least(&self) -> u32 {
        self.demand.tasks_min
    }

    /// Returns true if a single node of the planner's choice could satisfy the request.
    pub(crate) fn may_be_one_node(&self) -> bool {
        let spreads = self.spread && self.tasks.is_some_and(|tasks| tasks > 1) && self.nodes_max > 1;
        self.nodes_min <= 1 && self.nodes_wanted <= 1 && self.node_list.is_empty() && !spreads
    }

    /// Returns the role of a node that is of use to the job, and the fewest tasks that it must hold.
    pub(crate) fn least_part(&self) -> (NodeRole, u32) {
        if self.may_be_one_node() && self.needs_one_node() {
            (NodeRole::Sole, self.tasks_on_one())
        } else {
            (NodeRole::OneOfSeveral, self.tasks_least())
        }
    }

    /// Returns true if the node's fixed properties allow this request.
    pub(crate) fn admits(&self, node: &Node) -> bool {
        self.demand.admits(&node.inventory)
            && self.has_folder_on(node)
            && !self.other_user.contains(&node.id)
            && !self.failed_on.contains(&node.id)
            && !self.short_on.contains(&node.id)
            && node.inventory.saves_max.is_none_or(|max| self.to_save <= max)
            && self.prefer.iter().all(|feature| node.inventory.has_feature(feature))
    }

    pub(crate) fn has_folder_on(&self, node: &Node) -> bool {
        self.folder.is_none_or(|folder| folder.is_met_by(node))
    }

    /// Returns how many tasks fit into `free` on a node, or 0 if that is less than [`Self::tasks_least`].
    pub(crate) fn tasks_on(&self, node: &Node, free: &FreeResources<'_>, role: NodeRole) -> u32 {
        if self.demand.exclusive && free.level.jobs > 0 {
            return 0;
        }
        self.demand.tasks_in(&node.inventory, free.room(), role)
    }

    /// Returns a lower bound on what a node must have free for `tasks` tasks. Views are searched with it.
    pub(crate) fn min_free(&self, tasks: u32) -> MinFree {
        let demand = &self.demand;
        // An exclusive job's CPUs depend on the node, and overcommitted tasks can share one CPU.
        let cpus = if demand.exclusive || demand.need.overcommit {
            1
        } else {
            tasks.max(1).saturating_mul(demand.need.cpus_per_task)
        };
        let memory = match demand.memory {
            MemoryNeed::Whole => 0,
            MemoryNeed::PerNode(mib) => mib,
            MemoryNeed::PerCpu(mib) => mib.saturating_mul(u64::from(cpus)),
            MemoryNeed::PerGpu(_) => 0,
        };
        let cpus = cpus.max(demand.need.mincpus);
        let gres = demand.gres_per_node().map(|(_, _, count)| count).fold(0, u32::saturating_add);
        MinFree { cpus, memory, gres, idle: demand.exclusive, whole_memory: demand.memory == MemoryNeed::Whole }
    }
}

/// Returns how many nodes of a range the job takes if they are free. Each must get a task. As in Slurm, a job with
/// `--gpus` takes only as many as its devices need.
fn nodes_of_use(spec: &JobSpec) -> u32 {
    match spec.nodes_max {
        Some(most) if !has_gres_total(spec) => most.min(spec.task_slots().unwrap_or(most)),
        _ => 1,
    }
}

fn has_gres_total(spec: &JobSpec) -> bool {
    spec.gres_total.iter().any(|gres| gres.count > 0)
}

/// Returns the feature sets of which all of a job's nodes must share one, in the order in which to try them. Each is
/// a list of one set. A job without such a constraint has the single entry `None`.
pub(crate) fn feature_sets_of(job: &Job) -> impl Iterator<Item = Option<&[Vec<String>]>> {
    let mut sets = job.spec.common_sets().map(std::slice::from_ref);
    std::iter::once(sets.next()).chain(sets.map(Some))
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
