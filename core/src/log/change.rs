//! The changes that `scontrol update` makes to a job, a node or a partition. They are stored in log entries, so the
//! rules of [`crate::command`] apply.

use minicbor::{Decode, Encode};

use crate::{
    MemoryMib, TimeLimit, TimeMs,
    accounting::PreemptMode,
    checkpoint::CheckpointOptions,
    dependency::Dependency,
    partition::{MemoryLimit, PartitionState},
    priority::Billing,
    settings::GpuDefaults,
    spec::{GresRequest, LicenseRequest},
};

/// A change of a job. Fields mean what they mean in [`crate::spec::JobSpec`], and `None` changes nothing.
///
/// Resources, features, files, partitions, the begin time, the dependency and the reservation can be changed only while
/// the job waits. A running job can give up nodes with `node_list`, `nodes_min` and `nodes_max`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct JobChange {
    #[n(0)]
    pub name: Option<String>,
    /// A user may raise the limit only while the job waits, up to the maximum of one of its partitions.
    #[n(1)]
    pub time_limit: Option<TimeLimit>,
    #[n(2)]
    pub partitions: Option<Vec<String>>,
    /// Only an operator may raise the priority. 0 holds the job.
    #[n(3)]
    pub priority: Option<u32>,
    #[n(4)]
    pub nice: Option<i32>,
    #[n(5)]
    pub comment: Option<String>,
    #[n(6)]
    pub node_list: Option<Vec<String>>,
    #[n(7)]
    pub exclude: Option<Vec<String>>,
    #[n(8)]
    pub requeue: Option<bool>,
    #[n(9)]
    pub begin: Option<TimeMs>,
    /// The most tasks of an array that may run at a time. 0 removes the limit.
    #[n(10)]
    pub array_max_running: Option<u32>,
    #[n(11)]
    pub nodes_min: Option<u32>,
    #[n(12)]
    pub nodes_max: Option<u32>,
    #[n(13)]
    pub ntasks: Option<u32>,
    #[n(14)]
    pub cpus_per_task: Option<u32>,
    #[n(15)]
    pub memory_per_node: Option<MemoryMib>,
    #[n(16)]
    pub memory_per_cpu: Option<MemoryMib>,
    #[n(17)]
    pub features: Option<Vec<String>>,
    #[n(18)]
    pub account: Option<String>,
    #[n(19)]
    pub qos: Option<String>,
    #[n(20)]
    pub std_out: Option<String>,
    #[n(21)]
    pub std_err: Option<String>,
    #[n(22)]
    pub deadline: Option<TimeMs>,
    #[n(23)]
    pub work_dir: Option<String>,
    /// A dependency without conditions ends the wait.
    #[n(24)]
    pub dependency: Option<Dependency>,
    #[n(25)]
    pub licenses: Option<Vec<LicenseRequest>>,
    /// Lists of features, one of which each node must have. Used only together with `features`.
    #[n(26)]
    pub feature_sets: Option<Vec<Vec<String>>>,
    /// The constraint as the user wrote it. Used only together with `features`.
    #[n(27)]
    pub features_text: Option<String>,
    #[n(28)]
    pub wckey: Option<String>,
    /// Only an operator may set this.
    #[n(29)]
    pub contiguous: Option<bool>,
    #[n(90)]
    pub gres: Option<Vec<GresRequest>>,
    #[n(91)]
    pub gres_per_task: Option<Vec<GresRequest>>,
    #[n(92)]
    pub mincpus: Option<u32>,
    #[n(93)]
    pub prefer: Option<Vec<String>>,
    /// Zero removes the minimum. It is ignored for a running job.
    #[n(94)]
    pub time_min: Option<TimeLimit>,
    #[n(95)]
    pub extra: Option<String>,
    #[n(96)]
    pub admin_comment: Option<String>,
    #[n(97)]
    pub tmp_disk: Option<MemoryMib>,
    /// An empty name takes the job out of its reservation.
    #[n(98)]
    pub reservation: Option<String>,
    /// Only an operator may set this.
    #[n(99)]
    pub oversubscribe: Option<bool>,
    /// Sets the time limit of a running job so that it ends at this time.
    #[n(100)]
    pub end_time: Option<TimeMs>,
    #[n(101)]
    pub std_in: Option<String>,
    /// Only an operator may set this.
    #[n(102)]
    pub ntasks_per_node: Option<u32>,
    /// The CPUs on all nodes together. It is converted to a number of tasks.
    #[n(103)]
    pub cpus: Option<u32>,
    /// The events about which mail is sent. Its recipients are ignored.
    #[n(104)]
    pub mail_events: Option<crate::mail::MailOptions>,
    /// The recipients of mail. An empty text means the job's owner.
    #[n(105)]
    pub mail_to: Option<String>,
}

/// A change of a node, as `scontrol update node` requests it.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum NodeChange {
    /// Keeps new jobs off the node.
    #[n(0)]
    Drain {
        #[n(0)]
        reason: String,
    },
    /// Returns a drained or down node to service. It is refused for a node that is in service.
    #[n(1)]
    Resume,
    /// Takes the node out of service. Its jobs are requeued or fail.
    #[n(2)]
    Down {
        #[n(0)]
        reason: String,
    },
    /// Ends a drain, unless the node is marked as failing.
    #[n(90)]
    Undrain,
    /// Drains the node and marks it as about to fail.
    #[n(91)]
    Fail {
        #[n(0)]
        reason: String,
    },
    /// Replaces the reason why the node is drained or down. It does nothing to a node that is in service.
    #[n(92)]
    Reason {
        #[n(0)]
        reason: String,
    },
    #[n(93)]
    Set(#[n(0)] Box<NodeSettings>),
    /// Does the same as `Resume`, but is never refused.
    #[n(94)]
    Idle,
    /// Has the node reboot once it has no job. See [`crate::reboot`].
    #[n(95)]
    Reboot(#[n(0)] Box<crate::reboot::RebootRequest>),
    /// Withdraws a reboot that has not been issued.
    #[n(96)]
    CancelReboot,
}

/// An operator's settings for a node. `None` changes nothing.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct NodeSettings {
    /// The scheduling weight. It holds until the node's daemon states a new one.
    #[n(0)]
    pub weight: Option<u32>,
    /// The features that the node can have. They hold until its daemon states new ones.
    #[n(1)]
    pub available_features: Option<Vec<String>>,
    /// The available features that jobs can ask for at present.
    #[n(2)]
    pub active_features: Option<Vec<String>>,
    /// An empty text removes the comment.
    #[n(3)]
    pub comment: Option<String>,
    /// Free text for external schedulers. An empty text removes it.
    #[n(4)]
    pub extra: Option<String>,
}

/// A change of a partition. Fields mean what they mean in [`crate::partition::Partition`], and `None` changes nothing.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct PartitionChange {
    #[n(0)]
    pub state: Option<PartitionState>,
    #[n(1)]
    pub max_time: Option<TimeLimit>,
    #[n(2)]
    pub default_time: Option<TimeLimit>,
    #[n(3)]
    pub is_default: Option<bool>,
    /// An empty list means all nodes.
    #[n(90)]
    pub nodes: Option<Vec<String>>,
    #[cbor(n(91), default, skip_if = "Vec::is_empty")]
    pub nodes_add: Vec<String>,
    #[cbor(n(92), default, skip_if = "Vec::is_empty")]
    pub nodes_remove: Vec<String>,
    #[n(93)]
    pub min_nodes: Option<u32>,
    /// `u32::MAX` removes the limit.
    #[n(94)]
    pub max_nodes: Option<u32>,
    #[n(95)]
    pub priority_tier: Option<u32>,
    #[n(96)]
    pub priority_job_factor: Option<u32>,
    #[n(97)]
    pub hidden: Option<bool>,
    #[n(98)]
    pub root_only: Option<bool>,
    /// An empty list allows all accounts.
    #[n(99)]
    pub allow_accounts: Option<Vec<String>>,
    #[n(100)]
    pub deny_accounts: Option<Vec<String>>,
    /// Group names with the ids that the proposer found for them. An empty list allows all groups.
    #[n(101)]
    pub allow_groups: Option<Vec<(String, u32)>>,
    /// An empty list allows all qualities of service.
    #[n(102)]
    pub allow_qos: Option<Vec<String>>,
    #[n(103)]
    pub deny_qos: Option<Vec<String>>,
    /// The memory of jobs that ask for none. Zero selects the cluster's default.
    #[n(104)]
    pub def_mem: Option<MemoryLimit>,
    /// Zero removes the limit.
    #[n(105)]
    pub max_mem: Option<MemoryLimit>,
    #[n(106)]
    pub exclusive: Option<bool>,
    /// [`PreemptMode::Cluster`] selects the cluster's mode.
    #[n(107)]
    pub preempt_mode: Option<PreemptMode>,
    #[n(108)]
    pub grace_s: Option<u32>,
    /// An empty list selects the cluster's weights.
    #[n(109)]
    pub billing: Option<Billing>,
    /// An empty name removes the partition's quality of service.
    #[n(110)]
    pub qos: Option<String>,
    #[n(111)]
    pub no_root: Option<bool>,
    #[n(112)]
    pub needs_reservation: Option<bool>,
    #[n(113)]
    pub for_gpus: Option<GpuDefaults>,
    #[n(114)]
    pub checkpoint: Option<CheckpointOptions>,
    #[n(115)]
    pub seals: Option<bool>,
    /// `u32::MAX` removes the limit.
    #[n(116)]
    pub max_cpus_per_node: Option<u32>,
    /// `u64::MAX` removes the setting.
    #[n(117)]
    pub workspace_every_s: Option<u64>,
}

/// Replaces a field if the change has a value for it.
pub(crate) fn set<T: Clone>(field: &mut T, new: &Option<T>) {
    if let Some(new) = new {
        field.clone_from(new);
    }
}

/// Replaces an optional field if the change has a value for it. The field is never cleared.
pub(crate) fn set_some<T: Clone>(field: &mut Option<T>, new: &Option<T>) {
    if new.is_some() {
        field.clone_from(new);
    }
}
