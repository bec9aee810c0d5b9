//! Partitions: named groups of nodes with limits.

use minicbor::{Decode, Encode};

use crate::{
    MemoryMib, TimeLimit,
    accounting::PreemptMode,
    checkpoint::CheckpointOptions,
    job::Reason,
    need::MemoryNeed,
    priority::Billing,
    settings::{GpuDefaults, Settings},
    spec::{JobSpec, MemoryRequest},
};

/// The state of a partition, which decides whether it accepts submissions and whether it starts jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(index_only)]
pub enum PartitionState {
    /// Jobs are accepted and started.
    #[n(0)]
    #[default]
    Up,
    /// Jobs are accepted, but not started.
    #[n(1)]
    Down,
    /// Pending jobs are started, but no new ones are accepted.
    #[n(2)]
    Drain,
    /// Jobs are neither accepted nor started.
    #[n(3)]
    Inactive,
}

/// A named group of nodes, with the limits and defaults for its jobs.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Partition {
    #[n(0)]
    pub name: String,
    /// The names of the nodes. Empty means every node, unless `no_nodes` is set.
    #[cbor(n(1), default)]
    pub nodes: Vec<String>,
    /// Whether jobs that name no partition use this one.
    #[cbor(n(2), default)]
    pub is_default: bool,
    /// The longest time limit of a job.
    #[n(3)]
    pub max_time: TimeLimit,
    /// The time limit of a job that names none. `None` means `max_time`.
    #[n(4)]
    pub default_time: Option<TimeLimit>,
    #[cbor(n(5), default)]
    pub state: PartitionState,
    /// The fewest nodes of a job.
    #[n(6)]
    pub min_nodes: Option<u32>,
    /// The most nodes of a job.
    #[n(7)]
    pub max_nodes: Option<u32>,
    /// Whether only root may submit.
    #[cbor(n(8), default)]
    pub root_only: bool,
    /// The accounts whose jobs may start. Empty means all.
    #[cbor(n(9), default)]
    pub allow_accounts: Vec<String>,
    /// The accounts whose jobs may not start.
    #[cbor(n(10), default)]
    pub deny_accounts: Vec<String>,
    /// The partition's factor in the priority of its jobs.
    #[n(11)]
    pub priority_job_factor: Option<u32>,
    /// See [`Partition::tier`].
    #[n(12)]
    pub priority_tier: Option<u32>,
    /// The memory for each CPU of a job that asks for none.
    #[n(13)]
    pub def_mem_per_cpu: Option<MemoryMib>,
    /// Whether the partition is hidden from users who may not use it.
    #[cbor(n(14), default)]
    pub hidden: bool,
    /// The position in listings, lowest first.
    #[cbor(n(15), default, skip_if = "is_zero")]
    pub rank: u32,
    /// The names and ids of the groups that may submit. Empty means all.
    #[cbor(n(90), default, skip_if = "Vec::is_empty")]
    pub allow_groups: Vec<(String, u32)>,
    /// The qualities of service whose jobs may start. Empty means all.
    #[cbor(n(91), default, skip_if = "Vec::is_empty")]
    pub allow_qos: Vec<String>,
    /// The qualities of service whose jobs may not start.
    #[cbor(n(92), default, skip_if = "Vec::is_empty")]
    pub deny_qos: Vec<String>,
    /// The memory on each node of a job that asks for none. It takes precedence over `def_mem_per_cpu`.
    #[n(93)]
    pub def_mem_per_node: Option<MemoryMib>,
    /// The most memory of a job.
    #[n(94)]
    pub max_mem: Option<MemoryLimit>,
    /// Whether every job gets whole nodes.
    #[cbor(n(95), default, skip_if = "is_false")]
    pub exclusive: bool,
    /// The checkpoint options for jobs that have none of their own.
    #[n(96)]
    pub checkpoint: Option<CheckpointOptions>,
    /// These defaults take precedence over the cluster's.
    #[cbor(n(97), default, skip_if = "GpuDefaults::is_none")]
    pub for_gpus: GpuDefaults,
    /// Whether an empty `nodes` means no node instead of every node.
    #[cbor(n(98), default, skip_if = "is_false")]
    pub no_nodes: bool,
    /// Whether batch jobs are sealed, unless they set [`crate::spec::JobSpec::needs_home`].
    #[cbor(n(99), default, skip_if = "is_false")]
    pub seals: bool,
    /// How jobs of a higher tier preempt this partition's jobs. `None` means the cluster's mode.
    #[n(100)]
    pub preempt_mode: Option<PreemptMode>,
    /// The time that a preempted job has to end or to be saved.
    #[n(101)]
    pub grace_s: Option<u32>,
    /// These weights take precedence over the cluster's.
    #[n(102)]
    pub billing: Option<Billing>,
    /// A quality of service whose limits apply to the partition's jobs, in addition to their own.
    #[n(103)]
    pub qos: Option<String>,
    /// Whether root is barred from submitting.
    #[cbor(n(104), default, skip_if = "is_false")]
    pub no_root: bool,
    /// Whether jobs must name a reservation.
    #[cbor(n(105), default, skip_if = "is_false")]
    pub needs_reservation: bool,
    /// Whether a command created the partition. It then stays although the configuration does not name it.
    #[cbor(n(106), default, skip_if = "is_false")]
    pub by_command: bool,
    /// The most CPUs of one node that the partition's jobs may hold together.
    #[n(107)]
    pub max_cpus_per_node: Option<u32>,
    /// The [`crate::depot::Workspace::every_s`] of sealed jobs that name none.
    #[n(108)]
    pub workspace_every_s: Option<u64>,
}

/// A limit on a job's memory, either on each node or for each CPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum MemoryLimit {
    #[n(0)]
    PerNode(#[n(0)] MemoryMib),
    #[n(1)]
    PerCpu(#[n(0)] MemoryMib),
}

impl MemoryLimit {
    /// Returns the amount, regardless of what it is counted by.
    pub fn memory(self) -> MemoryMib {
        match self {
            Self::PerNode(memory) | Self::PerCpu(memory) => memory,
        }
    }
}

impl Partition {
    /// Returns a default partition that has all nodes and no limits.
    pub fn all_nodes(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            nodes: Vec::new(),
            is_default: true,
            max_time: TimeLimit::Infinite,
            default_time: None,
            state: PartitionState::Up,
            min_nodes: None,
            max_nodes: None,
            root_only: false,
            allow_accounts: Vec::new(),
            deny_accounts: Vec::new(),
            priority_job_factor: None,
            priority_tier: None,
            def_mem_per_cpu: None,
            hidden: false,
            rank: 0,
            allow_groups: Vec::new(),
            allow_qos: Vec::new(),
            deny_qos: Vec::new(),
            def_mem_per_node: None,
            max_mem: None,
            exclusive: false,
            checkpoint: None,
            for_gpus: GpuDefaults::default(),
            no_nodes: false,
            seals: false,
            preempt_mode: None,
            grace_s: None,
            billing: None,
            qos: None,
            no_root: false,
            needs_reservation: false,
            by_command: false,
            max_cpus_per_node: None,
            workspace_every_s: None,
        }
    }

    /// Returns the priority tier. Jobs of a higher tier are planned first.
    pub fn tier(&self) -> u32 {
        self.priority_tier.unwrap_or(1)
    }

    /// Returns the names of the partition's nodes, or `None` if it has every node.
    pub fn named_nodes(&self) -> Option<&[String]> {
        (self.no_nodes || !self.nodes.is_empty()).then_some(&self.nodes)
    }

    /// Returns true if the node with this name belongs to the partition.
    pub fn has_node(&self, name: &str) -> bool {
        self.named_nodes().is_none_or(|nodes| nodes.iter().any(|node| node == name))
    }

    /// Returns true if jobs of the account may start.
    pub fn takes_account(&self, account: Option<&str>) -> bool {
        is_allowed(account, &self.allow_accounts, &self.deny_accounts)
    }

    /// Returns true if members of these groups may submit.
    pub fn takes_groups(&self, gid: u32, groups: &[u32]) -> bool {
        self.allow_groups.is_empty()
            || self.allow_groups.iter().any(|(_, allowed)| *allowed == gid || groups.contains(allowed))
    }

    /// Returns true if jobs of the quality of service may start.
    pub fn takes_qos(&self, qos: Option<&str>) -> bool {
        is_allowed(qos, &self.allow_qos, &self.deny_qos)
    }

    /// Returns true if a request is within `max_mem`, for a job with at least `cpus_least` CPUs on a node.
    pub fn takes_memory(&self, asked: MemoryRequest, cpus_least: u32) -> bool {
        let cpus = u64::from(cpus_least.max(1));
        match (self.max_mem, asked) {
            (None, _) | (_, MemoryRequest::Default | MemoryRequest::PerGpu(_)) => true,
            // 0 asks for all of a node's memory.
            (Some(_), MemoryRequest::PerNode(MemoryMib(0)) | MemoryRequest::PerCpu(MemoryMib(0))) => false,
            (Some(MemoryLimit::PerNode(limit)), MemoryRequest::PerNode(asked)) => asked <= limit,
            (Some(MemoryLimit::PerNode(limit)), MemoryRequest::PerCpu(asked)) => {
                asked.0.saturating_mul(cpus) <= limit.0
            }
            (Some(MemoryLimit::PerCpu(limit)), MemoryRequest::PerCpu(asked)) => asked <= limit,
            (Some(MemoryLimit::PerCpu(limit)), MemoryRequest::PerNode(asked)) => {
                asked.0 <= limit.0.saturating_mul(cpus)
            }
        }
    }

    /// Returns the limit on memory, time or nodes that a request exceeds, as the reason for which it would wait.
    pub fn exceeded_limit(&self, spec: &JobSpec, time_limit: TimeLimit) -> Option<Reason> {
        if !self.takes_memory(spec.memory, spec.cpus_on_one_node_min()) {
            return Some(Reason::MaxMemPerLimit);
        }
        if time_limit > self.max_time {
            return Some(Reason::PartitionTimeLimit);
        }
        let too_many = self.max_nodes.is_some_and(|most| spec.nodes_min() > most);
        let too_few = self.min_nodes.zip(spec.nodes_max).is_some_and(|(fewest, most)| most < fewest);
        (too_many || too_few).then_some(Reason::PartitionNodeLimit)
    }

    /// Returns the request of a job that asks for no memory: the partition's default, or else the cluster's, or else
    /// all of a node's memory.
    pub fn default_memory(&self, settings: &Settings) -> MemoryRequest {
        configured_memory(self.def_mem_per_node, self.def_mem_per_cpu)
            .or(configured_memory(settings.def_mem_per_node, settings.def_mem_per_cpu))
            .unwrap_or(MemoryRequest::PerNode(MemoryMib(0)))
    }

    /// Returns the memory that is allocated on each node for this request. It is 0 if the cluster does not count
    /// memory.
    pub fn memory_taken(&self, asked: MemoryRequest, settings: &Settings) -> MemoryNeed {
        if settings.memory_uncounted {
            MemoryNeed::PerNode(0)
        } else {
            MemoryNeed::new(asked, self.default_memory(settings))
        }
    }

    /// Returns true if jobs may be submitted.
    pub(crate) fn takes_submissions(&self) -> bool {
        matches!(self.state, PartitionState::Up | PartitionState::Down)
    }

    /// Returns true if jobs may be started.
    pub fn starts_jobs(&self) -> bool {
        matches!(self.state, PartitionState::Up | PartitionState::Drain)
    }
}

/// Returns true if `name` passes both lists. An empty `allowed` allows everything, even a missing name.
fn is_allowed(name: Option<&str>, allowed: &[String], denied: &[String]) -> bool {
    let Some(name) = name else { return allowed.is_empty() };
    (allowed.is_empty() || allowed.iter().any(|entry| entry == name)) && !denied.iter().any(|entry| entry == name)
}

/// Combines a pair of memory defaults, of which `per_node` takes precedence.
fn configured_memory(per_node: Option<MemoryMib>, per_cpu: Option<MemoryMib>) -> Option<MemoryRequest> {
    per_node.map(MemoryRequest::PerNode).or(per_cpu.map(MemoryRequest::PerCpu))
}

fn is_false(value: &bool) -> bool {
    !value
}

fn is_zero(rank: &u32) -> bool {
    *rank == 0
}
