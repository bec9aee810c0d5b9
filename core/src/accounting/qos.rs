//! Qualities of service: named sets of limits, priority and preemption rules that a job can ask for.

use minicbor::{Decode, Encode};

use super::limit::Limits;
use crate::id::QosId;

/// The way in which a job is preempted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(index_only)]
pub enum PreemptMode {
    /// The cluster's mode applies.
    #[n(0)]
    #[default]
    Cluster,
    /// The job is not preempted.
    #[n(1)]
    Off,
    /// The job is cancelled.
    #[n(2)]
    Cancel,
    /// The job is requeued.
    #[n(3)]
    Requeue,
    /// The job is suspended.
    #[n(4)]
    Suspend,
    /// Slurm's gang scheduling, which is treated as `Suspend`.
    #[n(5)]
    Gang,
    /// Slurm's preemption within a quality of service, which is treated as `Cluster`.
    #[n(6)]
    Within,
    /// The job is saved, and continues from its checkpoint when there is room for it again.
    #[n(7)]
    Checkpoint,
}

/// The flags of a quality of service, with their meaning in Slurm. `DenyOnLimit`, `NoReserve` and `NoDecay` have an
/// effect here, and `UsageFactorSafe` always holds. The others are stored and shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum QosFlag {
    /// Jobs over a limit are refused at submission.
    #[n(0)]
    DenyOnLimit,
    /// Jobs below the usage threshold wait.
    #[n(1)]
    EnforceUsageThreshold,
    /// The planner reserves no resources for its waiting jobs.
    #[n(2)]
    NoReserve,
    /// Overrides the partition's maximum number of nodes.
    #[n(3)]
    PartitionMaxNodes,
    /// Overrides the partition's minimum number of nodes.
    #[n(4)]
    PartitionMinNodes,
    /// Overrides the partition's quality of service.
    #[n(5)]
    OverPartQos,
    /// Overrides the partition's time limit.
    #[n(6)]
    PartitionTimeLimit,
    /// Jobs must name a reservation.
    #[n(7)]
    RequiresReservation,
    /// The usage of its own budgets neither decays nor is reset with a new period.
    #[n(8)]
    NoDecay,
    /// The limits are percentages of the cluster.
    #[n(9)]
    Relative,
    /// The usage factor counts when a job has to fit into its budgets.
    #[n(10)]
    UsageFactorSafe,
}

/// A quality of service.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Qos {
    #[n(0)]
    pub id: QosId,
    /// The name is always in lower case.
    #[n(1)]
    pub name: String,
    #[cbor(n(2), default)]
    pub description: String,
    /// The weight in the priority of its jobs.
    #[cbor(n(3), default)]
    pub priority: u32,
    /// The time that a preempted job gets to end, in seconds.
    #[cbor(n(4), default)]
    pub grace_s: u32,
    /// The qualities of service whose jobs may be preempted by jobs of this one, sorted.
    #[cbor(n(5), default, skip_if = "Vec::is_empty")]
    pub preempt: Vec<QosId>,
    /// The way in which its jobs are preempted.
    #[cbor(n(6), default)]
    pub preempt_mode: PreemptMode,
    /// Jobs of this quality of service are not preempted until they have run for this many seconds.
    #[n(7)]
    pub preempt_exempt_s: Option<u32>,
    /// The flags are sorted and unique.
    #[cbor(n(8), default, skip_if = "Vec::is_empty")]
    pub flags: Vec<QosFlag>,
    /// The factor by which its jobs' usage is multiplied, in millionths.
    #[cbor(n(9), default)]
    pub usage_factor_millionths: u64,
    /// The lowest fair share at which jobs are accepted, in millionths.
    #[n(10)]
    pub usage_threshold_millionths: Option<u64>,
    #[cbor(n(11), default, skip_if = "Limits::is_empty")]
    pub limits: Limits,
}

impl Qos {
    /// Returns a quality of service without limits.
    pub fn new(id: QosId, name: &str) -> Self {
        Self {
            id,
            name: name.to_owned(),
            description: name.to_owned(),
            priority: 0,
            grace_s: 0,
            preempt: Vec::new(),
            preempt_mode: PreemptMode::Cluster,
            preempt_exempt_s: None,
            flags: Vec::new(),
            usage_factor_millionths: 1_000_000,
            usage_threshold_millionths: None,
            limits: Limits::default(),
        }
    }

    pub fn has(&self, flag: QosFlag) -> bool {
        self.flags.contains(&flag)
    }
}
