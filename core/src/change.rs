//! What `scontrol update` changes of a job, a node or a partition. These are parts of log entries: see [`crate::command`].

use minicbor::{Decode, Encode};

use crate::{
    MemoryMib, TimeLimit, TimeMs,
    accounting::PreemptMode,
    checkpoint::Wanted,
    dependency::Dependency,
    partition::{MemoryLimit, PartitionState},
    priority::Billing,
    settings::GpuDefaults,
    spec::{GresRequest, LicenseRequest},
};

/// What `scontrol update job` may change; what is not given stays.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct JobChange {
    /// Name.
    #[n(0)]
    pub name: Option<String>,
    /// Time limit; only an operator may raise it.
    #[n(1)]
    pub time_limit: Option<TimeLimit>,
    /// Partitions, while pending.
    #[n(2)]
    pub partitions: Option<Vec<String>>,
    /// Priority; raising is for operators.
    #[n(3)]
    pub priority: Option<u32>,
    /// Nice.
    #[n(4)]
    pub nice: Option<i32>,
    /// Comment.
    #[n(5)]
    pub comment: Option<String>,
    /// Nodes that must be among the allocated ones, while pending.
    #[n(6)]
    pub node_list: Option<Vec<String>>,
    /// Nodes that must not be, while pending.
    #[n(7)]
    pub exclude: Option<Vec<String>>,
    /// Requeue after a node's failure.
    #[n(8)]
    pub requeue: Option<bool>,
    /// Begin time, while pending.
    #[n(9)]
    pub begin: Option<TimeMs>,
    /// Running tasks of an array at a time; 0 for no limit.
    #[n(10)]
    pub array_max_running: Option<u32>,
    /// Fewest nodes, while pending.
    #[n(11)]
    pub nodes_min: Option<u32>,
    /// Most nodes, while pending.
    #[n(12)]
    pub nodes_max: Option<u32>,
    /// Tasks, while pending.
    #[n(13)]
    pub ntasks: Option<u32>,
    /// CPUs for each task, while pending.
    #[n(14)]
    pub cpus_per_task: Option<u32>,
    /// Memory of each node, while pending.
    #[n(15)]
    pub memory_per_node: Option<MemoryMib>,
    /// Memory of each CPU, while pending.
    #[n(16)]
    pub memory_per_cpu: Option<MemoryMib>,
    /// Features, while pending.
    #[n(17)]
    pub features: Option<Vec<String>>,
    /// Account.
    #[n(18)]
    pub account: Option<String>,
    /// Quality of service.
    #[n(19)]
    pub qos: Option<String>,
    /// Standard output, while pending.
    #[n(20)]
    pub std_out: Option<String>,
    /// Standard error, while pending.
    #[n(21)]
    pub std_err: Option<String>,
    /// Deadline.
    #[n(22)]
    pub deadline: Option<TimeMs>,
    /// Working folder, while pending.
    #[n(23)]
    pub work_dir: Option<String>,
    /// What it waits for of other jobs, while pending; a list without conditions ends the wait.
    #[n(24)]
    pub dependency: Option<Dependency>,
    /// Licences, while pending.
    #[n(25)]
    pub licenses: Option<Vec<LicenseRequest>>,
    /// With `features`: lists one of which each node must have.
    #[n(26)]
    pub feature_sets: Option<Vec<Vec<String>>>,
    /// With `features`: how they were written.
    #[n(27)]
    pub features_text: Option<String>,
    /// Workload characterisation key.
    #[n(28)]
    pub wckey: Option<String>,
    /// Neighbouring nodes only, while pending; for operators.
    #[n(29)]
    pub contiguous: Option<bool>,
    /// Generic resources of each node, while pending.
    #[n(90)]
    pub gres: Option<Vec<GresRequest>>,
    /// Generic resources for each task, while pending.
    #[n(91)]
    pub gres_per_task: Option<Vec<GresRequest>>,
    /// Fewest CPUs of each node, while pending.
    #[n(92)]
    pub mincpus: Option<u32>,
    /// Features that nodes have if such are free, while pending.
    #[n(93)]
    pub prefer: Option<Vec<String>>,
    /// The shortest limit that the job would take; zero for none. Means nothing for a running job.
    #[n(94)]
    pub time_min: Option<TimeLimit>,
    /// Free text for those who schedule by it.
    #[n(95)]
    pub extra: Option<String>,
    /// Free text of operators.
    #[n(96)]
    pub admin_comment: Option<String>,
    /// Smallest temporary disk of a node, while pending.
    #[n(97)]
    pub tmp_disk: Option<MemoryMib>,
    /// Reservation to run in, while pending; empty for none.
    #[n(98)]
    pub reservation: Option<String>,
    /// CPUs may be shared, while pending; for operators.
    #[n(99)]
    pub oversubscribe: Option<bool>,
    /// When a running job shall end at the latest.
    #[n(100)]
    pub end_time: Option<TimeMs>,
    /// Standard input, while pending.
    #[n(101)]
    pub std_in: Option<String>,
    /// Tasks on each node, while pending; for operators.
    #[n(102)]
    pub ntasks_per_node: Option<u32>,
    /// CPUs over all nodes, while pending: as many tasks as that makes.
    #[n(103)]
    pub cpus: Option<u32>,
}

/// What `scontrol update node` may change.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum NodeChange {
    /// No new jobs.
    #[n(0)]
    Drain {
        /// Why.
        #[n(0)]
        reason: String,
    },
    /// Takes jobs again.
    #[n(1)]
    Resume,
    /// Given up: its jobs are requeued or failed.
    #[n(2)]
    Down {
        /// Why.
        #[n(0)]
        reason: String,
    },
    /// Takes jobs again, if it was drained.
    #[n(90)]
    Undrain,
    /// No new jobs: it is about to fail.
    #[n(91)]
    Fail {
        /// Why.
        #[n(0)]
        reason: String,
    },
    /// Another reason for what it is already; nothing for a node that is well.
    #[n(92)]
    Reason {
        /// Why.
        #[n(0)]
        reason: String,
    },
    /// What it is taken for.
    #[n(93)]
    Set(#[n(0)] Box<NodeSettings>),
    /// Takes jobs again, whatever kept it from that.
    #[n(94)]
    Idle,
}

/// What an operator says of a node; what is not given stays.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct NodeSettings {
    /// Scheduling weight, until the node's daemon states another one.
    #[n(0)]
    pub weight: Option<u32>,
    /// Features that it may have, until its daemon states others.
    #[n(1)]
    pub available_features: Option<Vec<String>>,
    /// Those of them that it has now.
    #[n(2)]
    pub active_features: Option<Vec<String>>,
    /// Free text; empty for none.
    #[n(3)]
    pub comment: Option<String>,
    /// Free text for those who schedule by it; empty for none.
    #[n(4)]
    pub extra: Option<String>,
}

/// What `scontrol update partition` may change; what is not given stays.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct PartitionChange {
    /// State.
    #[n(0)]
    pub state: Option<PartitionState>,
    /// Longest limit of a job.
    #[n(1)]
    pub max_time: Option<TimeLimit>,
    /// Limit of a job that names none.
    #[n(2)]
    pub default_time: Option<TimeLimit>,
    /// Default partition.
    #[n(3)]
    pub is_default: Option<bool>,
    /// Its nodes; all if empty.
    #[n(90)]
    pub nodes: Option<Vec<String>>,
    /// Nodes to add.
    #[cbor(n(91), default, skip_if = "Vec::is_empty")]
    pub nodes_add: Vec<String>,
    /// Nodes to take away.
    #[cbor(n(92), default, skip_if = "Vec::is_empty")]
    pub nodes_remove: Vec<String>,
    /// Fewest nodes of a job.
    #[n(93)]
    pub min_nodes: Option<u32>,
    /// Most nodes of a job; the highest number for no limit.
    #[n(94)]
    pub max_nodes: Option<u32>,
    /// Tier.
    #[n(95)]
    pub priority_tier: Option<u32>,
    /// Weight in the priority of its jobs.
    #[n(96)]
    pub priority_job_factor: Option<u32>,
    /// Not shown to those who may not use it.
    #[n(97)]
    pub hidden: Option<bool>,
    /// Only the superuser may submit.
    #[n(98)]
    pub root_only: Option<bool>,
    /// Accounts that may submit; all if empty.
    #[n(99)]
    pub allow_accounts: Option<Vec<String>>,
    /// Accounts that may not.
    #[n(100)]
    pub deny_accounts: Option<Vec<String>>,
    /// Groups that may submit, with their numbers as the proposer found them; all if empty.
    #[n(101)]
    pub allow_groups: Option<Vec<(String, u32)>>,
    /// Qualities of service whose jobs may start; all if empty.
    #[n(102)]
    pub allow_qos: Option<Vec<String>>,
    /// Qualities of service whose jobs may not.
    #[n(103)]
    pub deny_qos: Option<Vec<String>>,
    /// Memory of jobs that name none; zero for the cluster's.
    #[n(104)]
    pub def_mem: Option<MemoryLimit>,
    /// Most memory of a job; zero for no limit.
    #[n(105)]
    pub max_mem: Option<MemoryLimit>,
    /// Every job has its nodes for itself.
    #[n(106)]
    pub exclusive: Option<bool>,
    /// How its jobs give way; [`PreemptMode::Cluster`] for the cluster's way.
    #[n(107)]
    pub preempt_mode: Option<PreemptMode>,
    /// The time that they have for that, in seconds.
    #[n(108)]
    pub grace_s: Option<u32>,
    /// Weights of resources; empty for the cluster's.
    #[n(109)]
    pub billing: Option<Billing>,
    /// Its quality of service; empty for none.
    #[n(110)]
    pub qos: Option<String>,
    /// The superuser may not submit.
    #[n(111)]
    pub no_root: Option<bool>,
    /// Its jobs have to name a reservation.
    #[n(112)]
    pub needs_reservation: Option<bool>,
    /// What jobs get for each GPU.
    #[n(113)]
    pub for_gpus: Option<GpuDefaults>,
    /// What holds for jobs that say nothing of checkpoints.
    #[n(114)]
    pub checkpoint: Option<Wanted>,
    /// Its batch jobs are sealed unless they ask for their home.
    #[n(115)]
    pub seals: Option<bool>,
}
