//! Log entries and the commands in them, which are the only way to change the state.
//!
//! Later versions replay stored entries. So fields and variants are only added, each with a new number, and are never
//! changed or reused (ADR 0002).

use minicbor::{Decode, Encode};

pub use super::identity::Identity;
pub use crate::change::{JobChange, NodeChange, NodeSettings, PartitionChange};
use crate::{
    Attempt, Digest, JobId, NodeId, RequestId, TimeLimit, TimeMs, accounting,
    checkpoint::Checkpoint,
    depot::DepotEvent,
    history::RecordDeletion,
    job::{ExitStatus, NodeAlloc, Owner, SignalScope, Usage},
    logins::{LoginId, LoginOwner},
    machine::Role,
    node::{Inventory, is_false},
    partition::Partition,
    reservation::{Reservation, ReservationChange},
    settings::Settings,
    spec::JobSpec,
    step::NewStep,
    training::PartTraining,
};

/// The newest entry version that this build can apply. [`crate::version`] lists what each version changed.
///
/// The leader writes it once all members can read it, and uses [`Command::lower_to`] until then. Anything that an older
/// build could not decode, or would apply differently, needs a new version: that is how the older build knows that it
/// must stop.
pub const ENTRY_VERSION: u16 = crate::version::LOST_CLIENTS;

/// An entry of the replicated log: a batch of commands with the leader's time.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct Entry {
    /// The version whose rules apply to the commands.
    #[n(0)]
    pub version: u16,
    /// The time by the leader's clock. A stamp that is behind the state's time does not set it back.
    #[n(1)]
    pub stamp: TimeMs,
    /// The commands are applied in this order, and each has its own outcome.
    #[n(2)]
    pub commands: Vec<Command>,
}

impl Entry {
    /// Reads the version of an encoded entry, even if this build cannot decode its commands.
    ///
    /// A controller uses it to stop at an entry of a later version instead of misreading it.
    pub fn version_of(bytes: &[u8]) -> Option<u16> {
        let mut decoder = minicbor::Decoder::new(bytes);
        decoder.array().ok()?;
        decoder.u16().ok()
    }
}

/// A content-addressed byte string, such as a script or an environment.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Blob {
    /// The BLAKE3 digest of `bytes`, as computed by the proposer.
    #[n(0)]
    pub digest: Digest,
    #[cbor(n(1), with = "minicbor::bytes")]
    pub bytes: Vec<u8>,
}

/// The submission of a job, an array or a heterogeneous job.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
#[cbor(map)]
pub struct Submit {
    /// A repeated submission with the same id returns the same job.
    #[n(0)]
    pub request: RequestId,
    #[n(1)]
    pub owner: Owner,
    #[n(2)]
    pub spec: JobSpec,
    /// The digest of the batch script.
    #[n(3)]
    pub script: Digest,
    /// The digest of the environment.
    #[n(4)]
    pub environment: Digest,
    /// The bytes of `script`, `environment` and [`JobSpec::long`], without those that the proposer saw in the state.
    #[cbor(n(5), default, skip_if = "Vec::is_empty")]
    pub blobs: Vec<Blob>,
    /// The further components of a heterogeneous job, of which `spec` is the first.
    #[cbor(n(6), default, skip_if = "Vec::is_empty")]
    pub components: Vec<JobSpec>,
    /// The submitter's uid if that is not the owner's. Root may submit for other users.
    #[n(7)]
    pub submitter: Option<u32>,
}

pub use crate::job_ref::JobRef;

/// The planner's decision to start a job on certain nodes.
///
/// The state may have changed since the plan was made, so `apply` checks the placement again.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
pub struct Placement {
    #[n(0)]
    pub job: JobId,
    /// The task to start, if `job` is the shared record of an array's waiting tasks.
    #[n(1)]
    pub task: Option<u32>,
    /// The job's attempt when the plan was made. The placement is refused if that has changed.
    #[n(2)]
    pub seen_attempt: Attempt,
    #[n(3)]
    pub partition: String,
    /// The resources on each node. The batch script runs on the first.
    #[n(4)]
    pub allocs: Vec<NodeAlloc>,
    /// A time limit below the requested one, with which the job can start earlier.
    #[n(5)]
    pub time_limit: Option<TimeLimit>,
    /// The priority that the plan computed.
    #[n(6)]
    pub priority: Option<u32>,
    /// The job gives up its checkpoint, and starts its script again. See [`crate::State::work_at_stake_s`].
    #[cbor(n(7), default, skip_if = "is_false")]
    pub starts_over: bool,
}

/// The planner's decision to preempt running jobs for a pending one. `apply` checks it again, and preempts all or none.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Preempt {
    /// The pending job.
    #[n(0)]
    pub job: JobId,
    /// The partition in which the pending job will run.
    #[n(1)]
    pub partition: String,
    /// Each victim with its attempt when the plan was made, and the node on which its resources are needed.
    #[n(2)]
    pub victims: Vec<(JobId, Attempt, NodeId)>,
}

/// A node's report about one attempt of a job.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct JobReport {
    #[n(0)]
    pub job: JobId,
    #[n(1)]
    pub attempt: Attempt,
    #[n(2)]
    pub event: JobEvent,
}

impl JobReport {
    /// Returns the state of the part's trainings, if the report has one.
    pub fn training_mut(&mut self) -> Option<&mut PartTraining> {
        match &mut self.event {
            JobEvent::Training(part) => Some(part.as_mut()),
            JobEvent::Ended(ended) => ended.training.as_deref_mut(),
            _ => None,
        }
    }

    pub(crate) fn usage_mut(&mut self) -> Option<&mut Usage> {
        match &mut self.event {
            JobEvent::Ended(ended) => Some(&mut ended.usage),
            JobEvent::StepEnded(ended) => Some(&mut ended.usage),
            JobEvent::InEpilog(end) => Some(&mut end.usage),
            _ => None,
        }
    }

    /// Converts the report's times from the node's clock to a clock that is `ms` milliseconds ahead of it.
    pub fn set_ahead(&mut self, ms: i64) {
        match &mut self.event {
            JobEvent::Launched { at } | JobEvent::Launching { at } => shift(at, ms),
            JobEvent::Ended(ended) => {
                shift(&mut ended.at, ms);
                if let Some(checkpoint) = &mut ended.checkpoint {
                    shift(&mut checkpoint.at, ms);
                }
            }
            JobEvent::StepEnded(ended) => shift(&mut ended.at, ms),
            JobEvent::InEpilog(end) => shift(&mut end.at, ms),
            JobEvent::Saved(checkpoint) => shift(&mut checkpoint.at, ms),
            JobEvent::NotSaved { .. }
            | JobEvent::Idle
            | JobEvent::Unused(_)
            | JobEvent::Leaving { .. }
            | JobEvent::ImageFetched
            | JobEvent::Training(_)
            | JobEvent::SlowSave(_)
            | JobEvent::MoveExpected(_)
            | JobEvent::Stalled(_)
            | JobEvent::GpusIdle(_)
            | JobEvent::Resumed
            | JobEvent::RunsPyTorch => {}
        }
    }
}

fn shift(time: &mut TimeMs, ms: i64) {
    time.0 = time.0.saturating_add_signed(ms);
}

/// An event in an attempt on one node. Its times are by that node's clock until [`JobReport::set_ahead`] converts them.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum JobEvent {
    /// The container has started, and on the first node the script with it.
    #[n(0)]
    Launched {
        #[n(0)]
        at: TimeMs,
    },
    /// The attempt has ended on this node, and nothing of it is left there.
    #[n(1)]
    Ended(#[n(0)] PartEndReport),
    /// A step has ended on this node, and none of its tasks is left there.
    #[n(2)]
    StepEnded(#[n(0)] StepEnded),
    /// The container is being created, and that takes a while.
    #[n(3)]
    Launching {
        #[n(0)]
        at: TimeMs,
    },
    /// The node has taken a checkpoint, and the job keeps running.
    #[n(4)]
    Saved(#[n(0)] Checkpoint),
    /// A checkpoint has failed, and the job keeps running.
    #[n(5)]
    NotSaved {
        /// The reason, which is shown to the job's user.
        #[n(0)]
        why: String,
    },
    /// A session has had no step and done no work for [`crate::desired::DesiredJob::idle_s`].
    #[n(6)]
    Idle,
    /// A session has had no input and done no work for [`crate::desired::DesiredJob::yield_s`]. `false` withdraws that.
    #[n(45)]
    Unused(#[n(0)] bool),
    /// The node is sending away a job that has other parts. See [`crate::desired::DesiredJob::departs_after_s`].
    #[n(7)]
    Leaving {
        /// The time that this node can allow between the job's warning and SIGTERM.
        #[n(0)]
        warning_s: u64,
    },
    /// The node has finished or given up fetching the job's image ahead. The report's attempt has no meaning.
    #[n(8)]
    ImageFetched,
    /// The script has ended in this way, and the node runs its epilog. [`JobEvent::Ended`] follows.
    #[n(20)]
    InEpilog(#[n(0)] crate::run::PartEnd),
    /// The state of the part's trainings has changed.
    #[n(21)]
    Training(#[n(0)] Box<PartTraining>),
    /// A process of a batch job without `--checkpoint=training` has loaded PyTorch.
    #[n(22)]
    RunsPyTorch,
    /// Saving the job would take longer than the machine's owner allows. `None` means that this is no longer so.
    #[n(25)]
    SlowSave(#[n(0)] Option<crate::grace::SlowSave>),
    /// The node saves the job so that it can move, or will soon. `false` withdraws that. See [`crate::arrival`].
    #[n(40)]
    MoveExpected(#[n(0)] bool),
    /// The part makes no progress. `None` means that it runs again.
    #[n(41)]
    Stalled(#[n(0)] Option<crate::shortage::Stall>),
    /// The part leaves its GPUs idle. `None` means that this is no longer so.
    #[n(50)]
    GpusIdle(#[n(0)] Option<crate::notice::IdleGpuReport>),
    /// The job has read a file that an earlier run wrote. See [`crate::own_files`].
    #[n(51)]
    Resumed,
}

/// A node's report of the end of a step.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct StepEnded {
    /// The step's number within its job.
    #[n(0)]
    pub step: u32,
    #[n(1)]
    pub at: TimeMs,
    /// The greatest exit status of the step's tasks.
    #[n(2)]
    pub exit: ExitStatus,
    /// The usage of the step's tasks. The peak of memory is that of a single task.
    #[n(3)]
    pub usage: Usage,
    /// Whether the step was ended from outside.
    #[cbor(n(4), default)]
    pub cancelled: bool,
    /// Whether the kernel killed a task because memory ran out.
    #[cbor(n(5), default)]
    pub oom: bool,
    /// The step's duration, measured so that setting a clock does not affect it.
    #[n(6)]
    pub ran_ms: Option<u64>,
    /// Whether the step reached its own time limit.
    #[cbor(n(7), default)]
    pub timed_out: bool,
    /// `None` if the node does not measure tasks one by one.
    #[n(20)]
    pub task_usage: Option<Box<crate::task_usage::TaskUsage>>,
    /// Whether the job had reached its time limit when the last task ended. Only the job's first node knows that.
    #[cbor(n(21), default, skip_if = "is_false")]
    pub job_timed_out: bool,
    /// Whether the step's user has aborted it with Ctrl-C.
    #[cbor(n(22), default, skip_if = "is_false")]
    pub interrupted: bool,
    /// Whether the node has an earlier dump of the job that it may still report as a checkpoint.
    #[cbor(n(23), default, skip_if = "is_false")]
    pub precedes_checkpoint: bool,
}

/// A node's report of the end of its part of an attempt.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct PartEndReport {
    #[n(0)]
    pub at: TimeMs,
    #[n(1)]
    pub how: EndKind,
    /// The exit status of the script.
    #[n(2)]
    pub exit: ExitStatus,
    /// Details for the user, which become [`crate::job::Job::reason_text`].
    #[n(3)]
    pub text: Option<String>,
    #[n(4)]
    pub usage: Usage,
    /// If set, the node drains itself with this reason until an operator resumes it.
    #[n(5)]
    pub drain: Option<String>,
    /// The checkpoint from which the job can continue on another node.
    #[n(6)]
    pub checkpoint: Option<Checkpoint>,
    /// The part's duration, measured so that setting a clock does not affect it.
    #[n(7)]
    pub ran_ms: Option<u64>,
    /// The last state of the part's trainings. `None` leaves that of the last [`JobEvent::Training`].
    #[n(8)]
    pub training: Option<Box<PartTraining>>,
    /// The batch script's usage without its steps. `usage` includes them.
    #[n(20)]
    pub script_usage: Option<Box<crate::task_usage::TaskUsage>>,
    /// The signals and messages that the part has received. An earlier node does not say.
    #[n(21)]
    pub delivered: Option<crate::delivery::Delivered>,
    /// The number and the usage of each step in `checkpoint`. Such a step has no [`StepEnded`] in this attempt.
    #[cbor(n(22), default, skip_if = "Vec::is_empty")]
    pub saved_steps: Vec<(u32, crate::task_usage::TaskUsage)>,
    /// `None` if the part had no GPUs that the node samples.
    #[n(23)]
    pub gpu_history: Option<Box<crate::gpu_history::GpuHistory>>,
    /// `None` if the node or the supervisor is of an earlier version. `text` then tells the cause.
    #[n(24)]
    pub cause: Option<crate::moves::PartEndCause>,
    #[cbor(n(25), default, skip_if = "crate::own_files::FileUse::is_empty")]
    pub files: crate::own_files::FileUse,
}

/// The cause of the end of an attempt on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(index_only)]
pub enum EndKind {
    /// The script exited, or was ended by a signal that its user sent.
    #[n(0)]
    #[default]
    Exited,
    /// The node ended the job at its time limit.
    #[n(1)]
    TimeLimit,
    /// The kernel killed the job because it exceeded its memory.
    #[n(2)]
    OutOfMemory,
    /// The job never started, and another try would fail too, as with a missing image or a refused mount.
    #[n(3)]
    LaunchFailed,
    /// The job was lost through no fault of its own, because the supervisor or the runtime died.
    #[n(4)]
    Lost,
    /// The node ended the job on the controller's order.
    #[n(5)]
    Ordered,
    /// The node sent the job away: because its owner took the machine back, or to let the job move, sleep or be
    /// preempted.
    #[n(6)]
    Released,
    /// The job could not be restored from its checkpoint.
    #[n(7)]
    RestoreFailed,
    /// The job never started, because its user's uid belongs to another person on that node.
    #[n(8)]
    OtherUser,
    /// The job was not restored, because files that it writes to no longer match this checkpoint or any earlier one.
    #[n(9)]
    FilesChanged,
    /// The GPU driver failed to save a program of the job, which destroyed that program.
    #[n(10)]
    GpuUnsavable,
    /// A GPU of the job failed.
    #[n(11)]
    GpuFailed,
    /// The job was neither started nor restored, because the node lacks something for now. See [`crate::shortage`].
    #[n(12)]
    Shortage,
}

/// A change that a caller requests, and whose permission [`crate::authz`] checks.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub enum Act {
    /// Cancels jobs.
    #[n(0)]
    Cancel(#[n(0)] JobRef),
    /// Sends a signal to running jobs.
    #[n(1)]
    Signal {
        #[n(0)]
        jobs: JobRef,
        #[n(1)]
        signal: i32,
        #[n(2)]
        scope: SignalScope,
    },
    /// Keeps pending jobs from starting.
    #[n(2)]
    Hold {
        #[n(0)]
        jobs: JobRef,
        /// If true, an operator's hold counts as the user's, who may then release it (`scontrol uhold`).
        #[n(1)]
        as_user: bool,
    },
    /// Releases held jobs.
    #[n(3)]
    Release(#[n(0)] JobRef),
    /// Puts running or ended jobs back into the queue.
    #[n(4)]
    Requeue {
        #[n(0)]
        jobs: JobRef,
        /// Whether the jobs are held there.
        #[n(1)]
        hold: bool,
    },
    /// Requeues jobs as [`Act::Requeue`] does, with the further options of `scontrol requeue`.
    #[n(53)]
    RequeueWith {
        #[n(0)]
        jobs: JobRef,
        /// Whether the jobs are held in the queue.
        #[n(1)]
        hold: bool,
        /// If true, only running jobs are requeued. The others are skipped without an error.
        #[n(2)]
        incomplete: bool,
        /// If true, jobs that are held are marked with [`crate::job::Job::special_exit`].
        #[n(3)]
        special_exit: bool,
    },
    #[n(5)]
    UpdateJob {
        #[n(0)]
        jobs: JobRef,
        #[n(1)]
        change: Box<JobChange>,
    },
    #[n(6)]
    UpdateNode {
        #[n(0)]
        name: String,
        #[n(1)]
        change: NodeChange,
    },
    /// Suspends running jobs.
    #[n(8)]
    Suspend(#[n(0)] JobRef),
    /// Resumes suspended jobs.
    #[n(9)]
    Resume(#[n(0)] JobRef),
    /// Ends an allocation whose client is done with it.
    #[n(10)]
    Finish {
        #[n(0)]
        jobs: JobRef,
        /// The exit status of the command that the client ran.
        #[n(1)]
        exit: ExitStatus,
    },
    /// Sends a signal to the tasks of one step. SIGKILL ends the step.
    #[n(11)]
    SignalStep {
        #[n(0)]
        jobs: JobRef,
        #[n(1)]
        step: u32,
        #[n(2)]
        signal: i32,
    },
    /// Sends a line of text to the users of running jobs. See [`crate::message`].
    #[n(60)]
    Notify {
        #[n(0)]
        jobs: JobRef,
        #[n(1)]
        text: String,
    },
    /// Takes a checkpoint of running jobs.
    #[n(12)]
    Save(#[n(0)] JobRef),
    /// Takes jobs back to a checkpoint, and discards their progress since then.
    #[n(13)]
    Restore {
        #[n(0)]
        jobs: JobRef,
        /// 0 selects the last checkpoint, and 1 the one before it.
        #[n(1)]
        back: u32,
    },
    #[n(7)]
    UpdatePartition {
        #[n(0)]
        name: String,
        #[n(1)]
        change: Box<PartitionChange>,
    },
    /// Creates a partition that has only the nodes and limits that `change` sets.
    #[n(55)]
    CreatePartition {
        #[n(0)]
        name: String,
        #[n(1)]
        change: Box<PartitionChange>,
    },
    /// Deletes a partition that no job uses.
    #[n(56)]
    DeletePartition {
        #[n(0)]
        name: String,
    },
    #[n(20)]
    CreateReservation(#[n(0)] Box<Reservation>),
    #[n(21)]
    UpdateReservation {
        #[n(0)]
        name: String,
        #[n(1)]
        change: Box<ReservationChange>,
    },
    #[n(22)]
    DeleteReservation {
        #[n(0)]
        name: String,
    },
    /// Creates an invitation, with which one machine can join the cluster.
    #[n(50)]
    Invite {
        /// The digest of the secret that the machine must present.
        #[n(0)]
        secret: Digest,
        #[n(1)]
        role: Role,
        /// The time until the invitation expires.
        #[n(2)]
        valid_s: u32,
    },
    /// Like [`Act::Invite`], for several machines, which cannot be controllers.
    #[n(70)]
    InviteMany {
        #[n(0)]
        secret: Digest,
        #[n(1)]
        role: Role,
        #[n(2)]
        valid_s: u32,
        #[n(3)]
        machines: u32,
    },
    /// Adds a machine to the cluster without an invitation. It replaces any machine of the same name.
    #[n(51)]
    Admit {
        #[n(0)]
        name: String,
        #[n(1)]
        role: Role,
        /// The machine's public key.
        #[n(2)]
        key: Digest,
    },
    /// Removes a machine from the cluster.
    #[n(52)]
    Dismiss {
        #[n(0)]
        name: String,
    },
    /// Replaces the operators' message to all users. An empty text removes it.
    #[n(75)]
    Announce(#[n(0)] String),
    /// Reports an event in the depot.
    #[n(54)]
    Depot(#[n(0)] DepotEvent),
    /// Changes accounts, users, associations and qualities of service. Either all changes are made, or none.
    #[n(40)]
    Account(#[n(0)] Vec<accounting::Change>),
    /// Denies a user every call, suspends her running jobs, and keeps the others from starting.
    #[n(61)]
    Bar {
        #[n(0)]
        name: String,
        /// The controller fills this in.
        #[n(1)]
        uid: Option<u32>,
    },
    #[n(62)]
    LiftBar {
        #[n(0)]
        name: String,
    },
    /// Changes the record of the person who has, or had, this id and this name.
    #[n(77)]
    ChangePerson {
        #[n(0)]
        uid: u32,
        #[n(1)]
        name: String,
        #[n(2)]
        change: crate::people::PersonChange,
    },
    /// Refuses all tokens and logins that a user has got so far, and removes her SSH keys.
    #[n(78)]
    RevokeTokens {
        #[n(0)]
        name: String,
    },
}

impl Act {
    /// Returns the jobs that the act is about, or `None` if it is not about jobs.
    pub fn jobs(&self) -> Option<&JobRef> {
        match self {
            Self::Cancel(jobs)
            | Self::Signal { jobs, .. }
            | Self::Hold { jobs, .. }
            | Self::Release(jobs)
            | Self::Requeue { jobs, .. }
            | Self::RequeueWith { jobs, .. }
            | Self::Suspend(jobs)
            | Self::Save(jobs)
            | Self::Restore { jobs, .. }
            | Self::Resume(jobs)
            | Self::Finish { jobs, .. }
            | Self::SignalStep { jobs, .. }
            | Self::Notify { jobs, .. }
            | Self::UpdateJob { jobs, .. } => Some(jobs),
            Self::UpdateNode { .. }
            | Self::UpdatePartition { .. }
            | Self::CreatePartition { .. }
            | Self::DeletePartition { .. }
            | Self::CreateReservation(_)
            | Self::UpdateReservation { .. }
            | Self::DeleteReservation { .. }
            | Self::Invite { .. }
            | Self::InviteMany { .. }
            | Self::Admit { .. }
            | Self::Dismiss { .. }
            | Self::Depot(_)
            | Self::Bar { .. }
            | Self::LiftBar { .. }
            | Self::ChangePerson { .. }
            | Self::RevokeTokens { .. }
            | Self::Announce(_)
            | Self::Account(_) => None,
        }
    }
}

/// A change of the state, as it is stored in the log.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub enum Command {
    /// Submits a job.
    #[n(0)]
    Submit(#[n(0)] Box<Submit>),
    /// Carries out a request of a user or an operator.
    #[n(1)]
    Act {
        #[n(0)]
        who: Identity,
        #[n(1)]
        act: Act,
    },
    /// Starts a job where the planner has decided.
    #[n(2)]
    Place(#[n(0)] Placement),
    /// Applies a node's reports about its jobs.
    #[n(3)]
    Report {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        reports: Vec<JobReport>,
    },
    /// Adds a node or updates its inventory, and marks it as up.
    #[n(4)]
    RegisterNode {
        #[n(0)]
        name: String,
        #[n(1)]
        inventory: Box<Inventory>,
    },
    /// Marks a node as lost because it has been silent for too long.
    #[n(5)]
    NodeLost {
        #[n(0)]
        node: NodeId,
    },
    /// Applies the configuration that the leader has read.
    #[n(6)]
    Configure {
        #[n(0)]
        settings: Box<Settings>,
        /// The partitions to add or replace.
        #[n(1)]
        partitions: Vec<Partition>,
    },
    /// Starts all components of a heterogeneous job, or none.
    #[n(8)]
    PlaceTogether(#[n(0)] Vec<Placement>),
    /// Preempts the jobs that the planner has chosen.
    #[n(47)]
    Preempt(#[n(0)] Preempt),
    /// Deletes the history records that the leader has found to be past their retention time.
    #[n(40)]
    ForgetHistory(#[n(0)] Vec<RecordDeletion>),
    /// Does the work that depends only on time: purges ended jobs and request ids, and handles delays of dependencies,
    /// reservations, deadlines, waits for GPUs and letters about time limits.
    #[n(7)]
    Tick,
    /// Creates a step in a running job.
    #[n(41)]
    CreateStep {
        #[n(0)]
        who: Identity,
        #[n(1)]
        new: Box<NewStep>,
    },
    /// Adds a machine that presents an invitation.
    #[n(44)]
    Join {
        /// The digest of the presented secret.
        #[n(0)]
        secret: Digest,
        #[n(1)]
        name: String,
        /// The machine's public key.
        #[n(2)]
        key: Digest,
    },
    /// Sets the log's time back, because it is ahead of the clocks.
    #[n(43)]
    TurnBack {
        /// The correct time.
        #[n(0)]
        to: TimeMs,
    },
    /// Removes letters from a job's record, which the leader then sends. See [`crate::mail`].
    #[n(42)]
    TakeLetters {
        #[n(0)]
        job: JobId,
        /// The number of the last letter to remove.
        #[n(1)]
        through: u32,
    },
    /// Records a controller's number as used. It is refused unless it is above all numbers that were used before.
    #[n(45)]
    UseControllerNumber {
        #[n(0)]
        number: u64,
    },
    /// Skips job ids after a restore from a backup, because jobs that the backup does not know have had them. It
    /// also begins a new [`crate::depot::StoreClaim::epoch`].
    #[n(46)]
    SkipJobNumbers {
        /// The most ids to skip.
        #[n(0)]
        count: u32,
    },
    /// Records that a browser has logged out of the dashboard.
    #[n(48)]
    EndLogin {
        #[n(0)]
        owner: LoginOwner,
        #[n(1)]
        login: LoginId,
    },
    /// Replaces a user's table of recurring jobs.
    #[n(60)]
    SetCrontab(#[n(0)] Box<crate::cron::NewCrontab>),
    /// Records that the user or the time zone of a table of recurring jobs has changed.
    #[n(61)]
    RefreshCrontab {
        #[n(0)]
        user: Box<crate::cron::CronUser>,
        #[n(1)]
        zone: crate::cron::ZoneOffsets,
    },
    /// Replaces the list of the moving jobs whose checkpoints a node fetches ahead. See [`crate::arrival`].
    #[n(90)]
    ExpectJobs {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        arrivals: Vec<crate::arrival::Arrival>,
    },
    /// Ends a job's run, so that it continues from the checkpoint of an earlier one.
    #[n(102)]
    GoBack(#[n(0)] crate::spare::GoBack),
    /// Binds an account of a desk to a person, or ends that.
    #[n(103)]
    SignIn(#[n(0)] Box<crate::desks::SignIn>),
    /// Orders a node to fetch the image of a waiting job. See [`crate::prefetch`].
    #[n(49)]
    FetchImage {
        #[n(0)]
        job: JobId,
        #[n(1)]
        node: NodeId,
    },
    /// Has each controller compare its state after this entry with that of the others. It changes nothing.
    #[n(91)]
    CompareReplicas,
    /// Holds a job that has met a bug of the controller.
    #[n(92)]
    HoldBrokenJob {
        #[n(0)]
        job: JobId,
        /// The reason, which is shown to the job's user.
        #[n(1)]
        fault: String,
    },
    /// Records the id that the directory of users now has for a name.
    #[n(93)]
    SetUserId {
        #[n(0)]
        name: String,
        #[n(1)]
        uid: Option<u32>,
    },
    /// Replaces the totals of a node's GPUs on these days. See [`crate::gpu_use`].
    #[n(100)]
    RecordGpuUse {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        days: crate::gpu_use::GpuUseByDay,
    },
    /// Deletes the totals of these days and machines, which are past their retention time.
    #[n(101)]
    ForgetGpuUse(#[n(0)] Vec<(crate::gpu_use::Day, String)>),
    /// Refuses a token of the REST interface from now on.
    #[n(94)]
    RevokeToken {
        #[n(0)]
        user: String,
        #[n(1)]
        token: LoginId,
    },
    /// Adds a call to the audit trail.
    #[n(104)]
    Audit(#[n(0)] Box<crate::audit::AuditRecord>),
    /// Deletes entries of the audit trail and events of nodes.
    #[n(105)]
    ForgetAudit(#[n(0)] Box<crate::audit::AuditDeletion>),
}
