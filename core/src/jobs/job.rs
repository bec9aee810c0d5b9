//! The record of a job, and the types of its fields.
//!
//! A [`Job`] combines the user's request ([`JobSpec`]) with all that has happened since its submission. Each placement
//! on nodes begins a new attempt, which a [`Run`] describes. A job that is requeued keeps its id and loses its run.
//!
//! # The end of a job
//!
//! A job ends in up to four stages, and callers must choose the one that they mean:
//!
//! 1. [`JobState::is_final`]: the result is known. Processes may still be running, under an [`EndOrder`].
//! 2. [`Job::holds_resources`] is false: every node has reported the end of its part, or is lost.
//! 3. [`Job::is_over`]: in addition, a sealed job no longer waits for the automatic delivery of its files. The job
//!    enters the history. From the first stage until this one it is *completing*.
//! 4. [`Job::is_settled`]: none of its files is left in the depot. Jobs that depend on its end may start.

use minicbor::{Decode, Encode};

use crate::{
    Attempt, Digest, IndexSet, JobId, MemoryMib, NodeId, Shared, TimeLimit, TimeMs,
    accounting::{Charge, ExceededLimit},
    checkpoint::Checkpoint,
    command::Identity,
    dependency::Dependency,
    depot::Undelivered,
    footprint::Footprint,
    mail::MailOutbox,
    moves::Move,
    preempt::Preemption,
    run::{PartEnd, PartState, Run},
    spec::JobSpec,
};

/// The seconds after its earliest start in which a job may start even if its limit then ends after its deadline.
/// Admission allows no time for planning, so `--time=1 --deadline=now+60` would otherwise never start.
const START_ALLOWANCE_S: u64 = 5;

/// The user who owns a job. The ids come from the kernel, and the names are resolved once, at submission.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Owner {
    #[n(0)]
    pub uid: u32,
    #[n(1)]
    pub gid: u32,
    /// The supplementary group ids.
    #[cbor(n(2), default)]
    pub groups: Vec<u32>,
    /// The name of `uid`, or the number as text if it has no name.
    #[cbor(n(3), default)]
    pub user: String,
    /// The name of `gid`, or the number as text if it has no name.
    #[cbor(n(4), default)]
    pub group: String,
    /// The path of the user's home folder.
    #[cbor(n(5), default)]
    pub home: String,
}

/// [`Identity::NOBODY`], without names.
impl Default for Owner {
    fn default() -> Self {
        let Identity { uid, gid } = Identity::NOBODY;
        Self { uid, gid, groups: Vec::new(), user: String::new(), group: String::new(), home: String::new() }
    }
}

/// The base state of a job, as in Slurm. [`Job::is_completing`] and [`Job::is_configuring`] refine it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum JobState {
    #[n(0)]
    Pending,
    /// The job is placed on nodes. Its container may not have started yet.
    #[n(1)]
    Running,
    /// The job is placed on nodes, and its processes are stopped.
    #[n(2)]
    Suspended,
    /// The job ended with exit code 0.
    #[n(3)]
    Completed,
    /// The job's user or an operator cancelled it.
    #[n(4)]
    Cancelled,
    /// The job ended with another exit code or by a signal, or could not be launched.
    #[n(5)]
    Failed,
    /// The job reached its time limit.
    #[n(6)]
    Timeout,
    /// The job lost a node and was not requeued.
    #[n(7)]
    NodeFail,
    /// The job had to leave for another job or for the machine's owner, and was not requeued.
    #[n(8)]
    Preempted,
    #[n(9)]
    BootFail,
    #[n(10)]
    Deadline,
    /// The job used more memory than it was given.
    #[n(11)]
    OutOfMemory,
}

impl JobState {
    /// All states, in the order of their numbers.
    pub const ALL: [Self; 12] = [
        Self::Pending,
        Self::Running,
        Self::Suspended,
        Self::Completed,
        Self::Cancelled,
        Self::Failed,
        Self::Timeout,
        Self::NodeFail,
        Self::Preempted,
        Self::BootFail,
        Self::Deadline,
        Self::OutOfMemory,
    ];

    /// Returns the number that represents this state in requests and in stored records.
    pub fn number(self) -> u32 {
        self as u32
    }

    /// Returns true if the job ended unsuccessfully. Cancellation and preemption are not failures.
    pub fn is_failure(self) -> bool {
        matches!(
            self,
            Self::Failed | Self::Timeout | Self::NodeFail | Self::BootFail | Self::Deadline | Self::OutOfMemory
        )
    }

    /// Returns true if the job has a result, and so is neither pending, running nor suspended.
    pub fn is_final(self) -> bool {
        !matches!(self, Self::Pending | Self::Running | Self::Suspended)
    }
}

/// The reason why a job is pending, or why it ended.
///
/// The state holds only the reasons that a log entry decided. The others come from the last plan and appear in
/// [`crate::view::JobView::reason`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
pub enum Reason {
    #[n(0)]
    #[default]
    None,
    /// Jobs with a higher priority are pending in the same partition.
    #[n(1)]
    Priority,
    /// Too few resources are free.
    #[n(2)]
    Resources,
    #[n(3)]
    Dependency,
    /// The job has a [`Hold::User`].
    #[n(4)]
    HeldUser,
    /// The job has a [`Hold::Admin`].
    #[n(5)]
    HeldAdmin,
    /// The job's begin time has not come.
    #[n(6)]
    BeginTime,
    #[n(7)]
    PartitionDown,
    #[n(8)]
    PartitionInactive,
    /// The job's time limit is longer than its partition allows.
    #[n(9)]
    PartitionTimeLimit,
    /// The job asks for more or fewer nodes than its partition allows.
    #[n(10)]
    PartitionNodeLimit,
    /// Nodes that the job needs are down, drained or reserved.
    #[n(11)]
    ReqNodeNotAvail,
    /// The array already runs [`ArrayShape::max_running`] tasks.
    #[n(12)]
    ArrayTaskLimit,
    /// The container or the script could not be started.
    #[n(13)]
    LaunchFailure,
    #[n(14)]
    NonZeroExitCode,
    /// The script was ended by this signal.
    #[n(15)]
    RaisedSignal(#[n(0)] u8),
    #[n(16)]
    TimeLimit,
    #[n(17)]
    OutOfMemory,
    #[n(18)]
    NodeFail,
    /// The previous run is still being cleaned up.
    #[n(19)]
    Cleaning,
    /// No node of the job's partitions could ever run it.
    #[n(20)]
    BadConstraints,
    /// The job was held when it was requeued.
    #[n(21)]
    RequeuedHeld,
    #[n(22)]
    Licenses,
    /// The job missed its deadline.
    #[n(23)]
    DeadLine,
    /// The job's dependency can no longer be met.
    #[n(24)]
    DependencyNeverSatisfied,
    /// The job's reservation has not begun, or ends too early for it.
    #[n(25)]
    Reservation,
    #[n(26)]
    ReservationDeleted,
    /// The job would exceed a limit of its association or its quality of service.
    #[n(40)]
    Policy(#[n(0)] ExceededLimit),
    /// The partition does not allow the job's account.
    #[n(41)]
    AccountNotAllowed,
    /// The partition does not allow the job's quality of service.
    #[n(90)]
    QosNotAllowed,
    /// The job asks for more memory than its partition allows.
    #[n(91)]
    MaxMemPerLimit,
}

/// The exit code of a script or task, and the signal that ended it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
pub struct ExitStatus {
    #[n(0)]
    pub code: u8,
    /// The signal's number, or 0 if no signal ended the process.
    #[n(1)]
    pub signal: u8,
}

/// A hold keeps a pending job from starting. Its kind decides who may release the job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(index_only)]
pub enum Hold {
    #[n(0)]
    #[default]
    None,
    /// The job's user may release the job.
    #[n(1)]
    User,
    /// Only an operator may release the job.
    #[n(2)]
    Admin,
}

/// The role of a job record in an array. Tasks share one record until they are placed or changed individually.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum ArrayRole {
    /// The shared record of all tasks that have none of their own. Its job id is the array's id.
    #[n(0)]
    Waiting {
        /// The numbers of these tasks.
        #[n(0)]
        tasks: IndexSet,
    },
    /// The record of a single task. The last task to leave the shared record takes it over, with the array's id.
    #[n(1)]
    Task {
        #[n(0)]
        array: JobId,
        #[n(1)]
        task: u32,
    },
}

/// The task numbers of an array as it was submitted, and its limit. Every record of the array has a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct ArrayShape {
    /// The number of tasks.
    #[n(0)]
    pub count: u32,
    /// The lowest task number.
    #[n(1)]
    pub min: u32,
    /// The highest task number.
    #[n(2)]
    pub max: u32,
    /// The distance between task numbers, or 1 if they are not a single range.
    #[n(3)]
    pub step: u32,
    /// The most tasks that may run at the same time. `None` means unlimited.
    #[n(4)]
    pub max_running: Option<u32>,
}

/// The generic resources of one name and type that a job has on one node.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct GresAlloc {
    /// The resource's name, such as `gpu`.
    #[n(0)]
    pub name: String,
    /// The resource's type, if the node names one.
    #[n(1)]
    pub kind: Option<String>,
    /// The positions among all of the node's resources of this name.
    #[n(2)]
    pub indexes: IndexSet,
}

/// The resources that a job has on one node.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct NodeAlloc {
    #[n(0)]
    pub node: NodeId,
    /// The numbers of the allocated CPUs.
    #[n(1)]
    pub cpus: IndexSet,
    #[n(2)]
    pub memory: MemoryMib,
    /// The number of the job's tasks on this node.
    #[n(3)]
    pub tasks: u32,
    #[cbor(n(4), default, skip_if = "Vec::is_empty")]
    pub gres: Vec<GresAlloc>,
}

/// The resources that a run or a step used, as measured by its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Usage {
    /// The peak of resident memory.
    #[n(0)]
    pub max_rss_kib: u64,
    /// CPU time in user mode.
    #[n(1)]
    pub user_ms: u64,
    /// CPU time in the kernel.
    #[n(2)]
    pub system_ms: u64,
    /// The use of GPUs. Only detected GPUs are measured, not those that are merely configured.
    #[n(3)]
    pub gpu: Option<crate::gpu::GpuUsage>,
    /// The job's share of its GPUs' energy in that time. `None` if they do not report their power.
    #[n(4)]
    pub energy_j: Option<u64>,
}

/// The reason why the remaining parts of a run must end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum EndCause {
    /// The job was cancelled, or preempted without a requeue.
    #[n(0)]
    Cancelled {
        /// The user who cancelled the job, or 0 for a preemption.
        #[n(0)]
        uid: u32,
    },
    /// The job returns to the queue.
    #[n(1)]
    Requeue {
        /// Whether the job is held there.
        #[n(0)]
        hold: bool,
    },
    /// A node of the job was lost. The job returns to the queue unless its state is final.
    #[n(2)]
    NodeFail,
    /// The script has ended or could not be started, so the other nodes have nothing left to do.
    #[n(3)]
    Finished,
}

/// The controller's order to end a run. The job's nodes receive it in their desired documents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct EndOrder {
    #[n(0)]
    pub cause: EndCause,
    /// When the end was ordered. The planner expects the job's resources back `kill_wait_s` later.
    #[n(1)]
    pub since: TimeMs,
}

/// The record of a job, of one array task, or of all waiting tasks of an array.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Job {
    #[n(0)]
    pub id: JobId,
    #[n(1)]
    pub spec: Shared<JobSpec>,
    #[n(2)]
    pub owner: Shared<Owner>,
    /// The digest of the blob with the batch script.
    #[n(3)]
    pub script: Digest,
    /// The digest of the blob with the environment, whose entries are separated by NUL.
    #[n(4)]
    pub environment: Digest,
    #[n(5)]
    pub submitted: TimeMs,
    /// The time from which the job may start. `None` while it is held or has an open dependency.
    #[n(6)]
    pub eligible: Option<TimeMs>,
    #[n(7)]
    pub state: JobState,
    /// The reason as far as a log entry decided it. See [`Reason`].
    #[cbor(n(8), default)]
    pub reason: Reason,
    /// Details of the reason for the user, such as why a container did not start.
    #[n(9)]
    pub reason_text: Option<String>,
    #[cbor(n(10), default)]
    pub hold: Hold,
    /// The priority that was set, or else a base value minus `nice`; 0 while the job is held. In views this field has
    /// the computed priority instead.
    #[n(11)]
    pub priority: u32,
    /// The number of the current or last run.
    #[cbor(n(12), default)]
    pub attempt: Attempt,
    /// The number of times that the job was requeued.
    #[cbor(n(13), default)]
    pub restarts: u32,
    /// The time limit in force, with the partition's default filled in.
    #[n(14)]
    pub time_limit: TimeLimit,
    #[n(15)]
    pub array: Option<ArrayRole>,
    #[n(16)]
    pub array_shape: Option<ArrayShape>,
    /// The current or last run. `None` while the job is pending, also after a requeue.
    #[n(17)]
    pub run: Option<Run>,
    /// The exit status of the script, or the one that the client of an allocation reported.
    #[cbor(n(18), default)]
    pub exit: ExitStatus,
    /// When the job reached its final state. Its nodes may release it later.
    #[n(19)]
    pub ended: Option<TimeMs>,
    /// Set from the order to end the run until the run's resources are released.
    #[n(20)]
    pub end_order: Option<EndOrder>,
    /// The uid of the user who cancelled the job. `None` if nobody did, as when its client has gone.
    #[n(21)]
    pub cancelled_by: Option<u32>,
    /// The signals that were ordered for the current run, or that wait for the next.
    #[cbor(n(22), default, skip_if = "Vec::is_empty")]
    pub signals: Vec<SignalOrder>,
    /// The number of runs that were lost to faults of their nodes since the last new checkpoint or release.
    /// [`crate::settings::Settings::launch_faults_max`] limits it.
    #[cbor(n(23), default)]
    pub launch_faults: u32,
    /// The conditions that are not met yet. [`JobSpec::dependency`] keeps the request as it was made.
    #[n(24)]
    pub dependency: Option<Shared<Dependency>>,
    #[n(25)]
    pub het: Option<HetRole>,
    /// `None` if the current run has never been suspended.
    #[n(26)]
    pub suspension: Option<Suspension>,
    /// The association and the quality of service that the job is charged to. `None` without accounting.
    #[n(40)]
    pub charge: Option<Charge>,
    /// The bytes that the job takes in the controller's memory and store.
    #[cbor(n(41), default, skip_if = "Footprint::is_unknown")]
    pub footprint: Footprint,
    /// The checkpoint from which the next run continues.
    #[n(42)]
    pub checkpoint: Option<Checkpoint>,
    /// The number of checkpoints that were requested during this run. The node takes one when the number grows.
    #[cbor(n(43), default)]
    pub saves: u32,
    /// The reason why the last attempt to save this run failed, or why the run is no longer saved.
    #[n(44)]
    pub unsaved: Option<String>,
    /// The node that evicted the job, and to which it wants to return. See [`JobSpec::prefer_home`].
    #[n(45)]
    pub home: Option<NodeId>,
    /// Whether the job has been told to save its work and return to `home`.
    #[cbor(n(46), default)]
    pub returns: bool,
    /// The job's unsent mail.
    #[cbor(n(47), default, skip_if = "MailOutbox::is_empty")]
    pub post: MailOutbox,
    /// The original time limit, while the job runs with a shorter one, as [`JobSpec::time_min`] allows.
    #[n(48)]
    pub full_limit: Option<TimeLimit>,
    /// The last time that the job had to leave a node: why, and how it continued.
    #[n(49)]
    pub moved: Option<Box<Move>>,
    /// The end of the job's wait for a node with the GPUs that its checkpoint needs, and whether such a node was known
    /// when the wait began.
    #[n(50)]
    pub gpu_wait: Option<(TimeMs, bool)>,
    /// Set once the job has waited in vain for those GPUs. See [`crate::State::may_start_over`].
    #[cbor(n(92), default, skip_if = "std::ops::Not::not")]
    pub gpu_wait_is_over: bool,
    /// The smallest of [`Run::slices`] when the script began. Its programs may rely on that much after a move.
    #[n(120)]
    pub first_slice: Option<MemoryMib>,
    /// Set once the GPU driver has lost a program of this job while saving it. That is not tried again.
    #[cbor(n(51), default, skip_if = "std::ops::Not::not")]
    pub gpu_unsavable: bool,
    /// Marks a job that was requeued and held in Slurm's special exit state, which users' tools look for. A release
    /// clears it.
    #[cbor(n(52), default, skip_if = "std::ops::Not::not")]
    pub special_exit: bool,
    /// Set while files of a sealed job have yet to be delivered, from its placement on.
    #[n(53)]
    pub undelivered: Option<Undelivered>,
    /// Set once the machine that delivers a sealed job's files has been away.
    #[n(61)]
    pub handover: Option<Box<crate::handover::Handover>>,
    /// The preemption that ends or suspends the run, or that ended it.
    #[n(54)]
    pub preempted: Option<Preemption>,
    /// Whether the job's user set the priority. It is then only an upper bound on the computed one.
    #[cbor(n(55), default, skip_if = "std::ops::Not::not")]
    pub priority_is_most: bool,
    /// Set for an idle session that is being saved or is asleep.
    #[n(56)]
    pub sleep: Option<crate::session::Sleep>,
    /// Set from a session's order to give way until its next run.
    #[n(105)]
    pub yielded: Option<Box<crate::session::YieldOrder>>,
    /// The earlier name of a sealed job that was renamed after a node had received it. See [`Job::name_in_paths`].
    #[n(57)]
    pub first_name: Option<Box<str>>,
    /// Set from an attempt that met a shortage on its node, until a later one that returns to the queue for another
    /// reason.
    #[n(58)]
    pub shortage: Option<Box<crate::shortage::ShortageWait>>,
    #[n(59)]
    pub training: Option<Box<crate::training::JobTraining>>,
    /// Set once a node has seen PyTorch in a job without `--checkpoint=training`.
    #[cbor(n(60), default, skip_if = "std::ops::Not::not")]
    pub runs_pytorch: bool,
    /// Set if the node of the current or last run does not expect to save the job within its owner's grace.
    #[n(65)]
    pub slow_save: Option<Box<crate::grace::SlowSave>>,
    /// The latest messages of the current or last run.
    #[cbor(n(80), default, skip_if = "Vec::is_empty")]
    pub messages: Vec<crate::message::JobMessage>,
    /// Whether [`JobSpec::qos`] was filled in because the job asked for none.
    #[cbor(n(70), default, skip_if = "std::ops::Not::not")]
    pub has_default_qos: bool,
    /// Whether the job has waited because its array ran as many tasks as it may.
    #[cbor(n(71), default, skip_if = "std::ops::Not::not")]
    pub was_throttled: bool,
    /// The [`Usage::energy_j`] of the runs from which the job has moved to this one.
    #[n(110)]
    pub earlier_energy_j: Option<u64>,
    /// The last signal and message that the last attempt received. Kept from its first node's report of the end until
    /// the next attempt begins.
    #[n(81)]
    pub delivered: Option<crate::delivery::Delivered>,
    /// How often the ids had begun again when the job got its own. This tells it from other jobs with the same id.
    #[n(93)]
    pub id_round: Option<u16>,
}

/// The time that a run has spent suspended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Suspension {
    /// The start of the current suspension. `None` if the job has been resumed.
    #[n(0)]
    pub since: Option<TimeMs>,
    /// The total length of the suspensions that have ended.
    #[n(1)]
    pub total_ms: u64,
    /// When the job was last suspended or resumed.
    #[n(2)]
    pub changed: TimeMs,
    /// The job's run time when it was last suspended, without earlier suspensions.
    #[n(3)]
    pub ran_s: u64,
}

/// The role of a component in a heterogeneous job.
///
/// The components start and end together. The first is the leader, which runs the script.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct HetRole {
    /// The id of the first component. The others have the ids that follow it.
    #[n(0)]
    pub leader: JobId,
    /// The position of this component, counted from 0.
    #[n(1)]
    pub offset: u32,
    /// The number of components.
    #[n(2)]
    pub size: u32,
    /// Whether the nodes of the later components hold containers for steps. In jobs from before
    /// [`crate::version::HET_CONTAINERS`], these nodes are only allocated.
    #[cbor(n(3), default)]
    pub holds: bool,
}

/// An order to send a signal to a running job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct SignalOrder {
    /// The position among the run's orders, counted from 1. Nodes use it to send each signal once.
    #[n(0)]
    pub number: u32,
    #[n(1)]
    pub signal: i32,
    #[n(2)]
    pub scope: SignalScope,
    /// Restricts the signal to this step.
    #[n(3)]
    pub step: Option<u32>,
}

/// The processes of a job that receive a signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum SignalScope {
    /// The steps, but not the batch script (the default of `scancel --signal`).
    #[n(0)]
    Steps,
    /// The batch script only (`scancel --batch`).
    #[n(1)]
    Batch,
    /// The steps, the batch script and its children (`scancel --full`).
    #[n(2)]
    All,
}

impl Job {
    /// Returns true while the job holds resources on nodes.
    pub fn holds_resources(&self) -> bool {
        self.run.as_ref().is_some_and(|run| !run.released)
    }

    /// Returns true if the job was submitted with a hold, is held now, and has never started.
    pub fn is_held_since_submission(&self) -> bool {
        self.spec.hold && self.hold != Hold::None && self.attempt.0 == 0
    }

    /// Returns true if the job has a final state, but its nodes have not released it or its files are still being
    /// delivered.
    pub fn is_completing(&self) -> bool {
        self.state.is_final() && !self.is_over()
    }

    /// Returns how the script has ended, while the job is still running only because its first node runs the epilog.
    pub fn in_epilog(&self) -> Option<&PartEnd> {
        if self.state != JobState::Running {
            return None;
        }
        self.run.as_ref()?.before_epilog.as_deref()
    }

    /// Returns true while a node is slow to create the job's container. See [`PartState::Launching`].
    pub fn is_configuring(&self) -> bool {
        let mut parts = self.run.iter().flat_map(|run| &run.parts);
        self.state == JobState::Running && parts.any(|part| matches!(part, PartState::Launching { .. }))
    }

    /// Returns false only for the later components of a heterogeneous job.
    ///
    /// This is also true for allocations without a script. [`Job::has_batch_script`] excludes them.
    pub fn runs_script(&self) -> bool {
        self.het.is_none_or(|het| het.offset == 0)
    }

    /// Returns the id of the first component of a heterogeneous job, and otherwise the job's own.
    pub fn leader_id(&self) -> JobId {
        self.het.map_or(self.id, |het| het.leader)
    }

    /// Returns true if the job's nodes hold containers while it runs. See [`HetRole::holds`].
    pub(crate) fn has_containers(&self) -> bool {
        self.het.is_none_or(|het| het.offset == 0 || het.holds)
    }

    /// Returns true if the job is pending, is not held, and waits neither for another job nor for the depot. Its begin
    /// time and limits are not considered.
    pub fn is_ready(&self) -> bool {
        self.state == JobState::Pending && self.hold == Hold::None && self.dependency.is_none() && !self.awaits_depot()
    }

    /// Returns true while the run is being ended so that the job can return to the queue.
    pub fn is_requeuing(&self) -> bool {
        self.end_order.is_some() && !self.state.is_final()
    }

    /// Returns true while the job is returning to the queue because a node refused it before any of it ran.
    pub fn is_refused(&self) -> bool {
        self.state == JobState::Running && self.reason == Reason::LaunchFailure
    }

    /// Returns true if the job has a final state and is no longer completing.
    pub fn is_over(&self) -> bool {
        self.state.is_final() && !self.holds_resources() && !self.is_returning()
    }

    /// Returns the association that the job is charged to, or `None` without accounting.
    pub fn association(&self) -> Option<crate::AssocId> {
        self.charge?.association
    }

    /// Returns the array's id if this record is an array or one of its tasks.
    pub fn array_id(&self) -> Option<JobId> {
        match self.array {
            None => None,
            Some(ArrayRole::Waiting { .. }) => Some(self.id),
            Some(ArrayRole::Task { array, .. }) => Some(array),
        }
    }

    /// Returns the task number if this record is a single task of an array.
    pub fn array_task(&self) -> Option<u32> {
        match self.array {
            Some(ArrayRole::Task { task, .. }) => Some(task),
            _ => None,
        }
    }

    /// Returns true if the job may be started again from its beginning.
    pub fn may_requeue(&self) -> bool {
        // A client would no longer be there to use a second allocation.
        self.spec.client.is_none() && self.spec.requeue.unwrap_or(true)
    }

    /// Returns the shortest time limit with which the job may start.
    pub fn shortest_limit(&self) -> TimeLimit {
        self.time_limit.min(self.spec.time_min.unwrap_or(TimeLimit::Infinite))
    }

    /// Returns the time after which the job misses its deadline, by the rules of an entry version.
    ///
    /// For a pending job, this is the latest start that lets it end in time, but a job that was accepted with no time
    /// to spare has a few seconds to start. Returns `None` if the job has no deadline or is already ending.
    pub fn deadline_due_under(&self, version: u16) -> Option<TimeMs> {
        let deadline = self.spec.deadline?;
        if self.state.is_final() {
            return None;
        }
        if self.state != JobState::Pending {
            return if self.end_order.is_none() { Some(deadline) } else { None };
        }
        let latest_start_for = |needed_s: u64| TimeMs(deadline.0.saturating_sub(needed_s.saturating_mul(1000)));
        let limit_s = self.shortest_limit().seconds().unwrap_or(0);
        if version < crate::version::REQUEST_RULES {
            return Some(latest_start_for(limit_s));
        }
        let latest = latest_start_for(limit_s.saturating_sub(self.saved_run_s()));
        let earliest = self.spec.begin.map_or(self.submitted, |begin| begin.max(self.submitted));
        Some(earliest.min(latest).plus_s(START_ALLOWANCE_S).max(latest).min(deadline))
    }

    /// Returns the time that the job ran before its checkpoint, which counts towards its limit. It is 0 if the job may
    /// start from its beginning.
    pub fn saved_run_s(&self) -> u64 {
        let may_start_again = self.gpu_wait_is_over || self.may_resume_anywhere();
        if may_start_again { 0 } else { self.checkpoint.as_ref().map_or(0, |saved| saved.ran_s) }
    }

    /// Returns true if the job has its own say in the choice of nodes, so that no node is preferred for its contents.
    pub fn chooses_nodes(&self) -> bool {
        !self.spec.node_list.is_empty() || self.spec.common_sets().next().is_some()
    }

    /// Returns the time from the run's start until `end` as a limit, or `None` unless the job is running or suspended.
    pub(crate) fn limit_to_end_at(&self, end: TimeMs) -> Option<TimeLimit> {
        if !matches!(self.state, JobState::Running | JobState::Suspended) {
            return None;
        }
        let run = self.run.as_ref()?;
        Some(TimeLimit::Seconds(end.since_s(run.started())))
    }

    /// Returns when the run reaches its time limit, which does not count suspended time.
    ///
    /// Returns `None` if the job has no run or no limit, or is suspended. Time before a restore from a checkpoint is
    /// not deducted; [`Job::runs_until`] does that.
    pub fn limit_end(&self) -> Option<TimeMs> {
        let run = self.run.as_ref()?;
        let suspended_ms = match self.suspension {
            Some(Suspension { since: Some(_), .. }) => return None,
            Some(Suspension { total_ms, .. }) => total_ms,
            None => 0,
        };
        let end = self.time_limit.end_after(run.started())?;
        Some(TimeMs(end.0.saturating_add(suspended_ms)))
    }
}
