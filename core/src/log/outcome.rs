//! The results of commands, and the reasons for which they are refused.

use minicbor::{Decode, Encode};
use thiserror::Error;

use crate::{JobId, NodeId, accounting::ExceededLimit, machine::Role, step::StepAlloc};

/// The result of one command.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Outcome {
    /// The job was accepted, now or by an earlier try with the same request id.
    #[n(0)]
    Submitted {
        #[n(0)]
        job: JobId,
    },
    /// The command took effect on `count` jobs, nodes or partitions.
    #[n(1)]
    Done {
        #[n(0)]
        count: u32,
    },
    /// The node is registered.
    #[n(2)]
    Registered {
        #[n(0)]
        node: NodeId,
    },
    /// The command changed nothing.
    #[n(3)]
    Refused(#[n(0)] Refusal),
    /// The step was created, now or by an earlier try with the same request id.
    #[n(5)]
    StepMade {
        /// The step's number within its job.
        #[n(0)]
        step: u32,
        /// The step's resources on each node.
        #[n(1)]
        allocs: Vec<StepAlloc>,
    },
    /// The machine has joined the cluster.
    #[n(6)]
    Joined {
        #[n(0)]
        role: Role,
    },
    /// The reservation was created.
    #[n(4)]
    Reserved {
        #[n(0)]
        name: String,
    },
    /// A table of recurring jobs is refused because of one of its entries.
    #[n(10)]
    EntryRefused {
        /// The entry's position in the table, counted from 0.
        #[n(0)]
        entry: u32,
        #[n(1)]
        refusal: Refusal,
    },
}

/// The reason why a command changed nothing.
///
/// `gpun-compat` translates a refusal into Slurm's words for users. The messages here appear in logs, and where Slurm
/// has no words.
#[derive(Debug, Clone, PartialEq, Eq, Error, Encode, Decode)]
pub enum Refusal {
    #[n(0)]
    #[error("no such job")]
    UnknownJob,
    #[n(1)]
    #[error("no such partition")]
    UnknownPartition,
    #[n(2)]
    #[error("no such node")]
    UnknownNode,
    #[n(3)]
    #[error("not allowed to this user")]
    AccessDenied,
    /// The job is ending or has ended.
    #[n(4)]
    #[error("the job has ended")]
    AlreadyDone,
    #[n(5)]
    #[error("the job is pending")]
    JobPending,
    /// The job has already started.
    #[n(6)]
    #[error("the job is not pending")]
    NotPending,
    #[n(7)]
    #[error("no default partition")]
    NoDefaultPartition,
    /// The partition's state does not allow submissions.
    #[n(8)]
    #[error("the partition takes no jobs")]
    PartitionInactive,
    #[n(9)]
    #[error("the partition is not open to this user or account")]
    PartitionAccess,
    /// No set of the partition's nodes could ever run the job.
    #[n(10)]
    #[error("no nodes have what is asked for")]
    NodeConfigUnavailable,
    #[n(11)]
    #[error("more nodes than the partition has or allows")]
    NodeCount,
    #[n(12)]
    #[error("more memory than a node has")]
    Memory,
    /// The time limit is zero.
    #[n(13)]
    #[error("the time limit is not valid")]
    TimeLimit,
    /// The array's task numbers are out of range.
    #[n(14)]
    #[error("the array's task numbers are not valid")]
    Array,
    /// The state holds [`crate::settings::Settings::max_job_count`] jobs.
    #[n(15)]
    #[error("the queue is full")]
    QueueFull,
    /// The state lacks a blob that the submission names. The proposer must send it along.
    #[n(16)]
    #[error("script or environment must be sent along")]
    BlobMissing,
    #[n(17)]
    #[error("no job numbers are left")]
    NoJobIds,
    #[n(18)]
    #[error("node name {name} is not known")]
    UnknownNodeName {
        #[n(0)]
        name: String,
    },
    /// The state has changed since the plan was made.
    #[n(19)]
    #[error("the placement does not fit the state any more: {why}")]
    StalePlacement {
        /// The change, in words.
        #[n(0)]
        why: String,
    },
    #[n(20)]
    #[error("the report is of an older attempt")]
    StaleReport,
    /// No node has the generic resource.
    #[n(21)]
    #[error("the generic resource is not known")]
    Gres,
    #[n(22)]
    #[error("the job may not be requeued")]
    RequeueDisabled,
    #[n(23)]
    #[error("the entry is of version {version}, newer than this program: upgrade it")]
    NewerVersion {
        #[n(0)]
        version: u16,
    },
    #[n(24)]
    #[error("{what} is not valid")]
    Invalid {
        /// The invalid value, in words.
        #[n(0)]
        what: String,
    },
    /// The dependency names an unknown job, or the job itself.
    #[n(25)]
    #[error("the dependency names a job that is not known or can't be waited for")]
    Dependency,
    #[n(26)]
    #[error("the jobs would wait for each other")]
    CircularDependency,
    #[n(27)]
    #[error("a licence is not known, or fewer exist than were asked for")]
    License,
    #[n(28)]
    #[error("no node has as many CPUs as asked for on each")]
    CpusPerNode,
    #[n(29)]
    #[error("no node has as many sockets, cores or threads as asked for")]
    Layout,
    #[n(30)]
    #[error("no node has a feature that is preferred")]
    Prefer,
    #[n(31)]
    #[error("features of the script's node are not among those asked for of all")]
    BatchFeatures,
    /// The act applies only to a whole heterogeneous job.
    #[n(32)]
    #[error("not the first component of the job")]
    NotHetLeader,
    #[n(33)]
    #[error("the job is not suspended")]
    NotSuspended,
    /// The job must be released first.
    #[n(34)]
    #[error("the job is held")]
    JobHeld,
    #[n(35)]
    #[error("no node has a feature that is asked for")]
    Feature,
    #[n(40)]
    #[error("no such reservation")]
    Reservation,
    #[n(41)]
    #[error("the reservation is not open to this user or account")]
    ReservationAccess,
    #[n(42)]
    #[error("a reservation with this name already exists")]
    ReservationName,
    /// The reservation ends before it starts, or has passed.
    #[n(43)]
    #[error("the reservation's time is not valid")]
    ReservationTime,
    #[n(44)]
    #[error("the reservation names neither users nor accounts")]
    ReservationUsers,
    /// The request names neither nodes nor a number of nodes.
    #[n(45)]
    #[error("the reservation has no nodes")]
    ReservationNodes,
    /// Jobs would still be running on the reservation's nodes, or jobs are using the reservation.
    #[n(46)]
    #[error("jobs conflict with the reservation")]
    ReservationBusy,
    #[n(47)]
    #[error("another reservation has the nodes at that time")]
    ReservationOverlap,
    #[n(60)]
    #[error("the account is not known, or not for this user or partition")]
    Account,
    #[n(61)]
    #[error("the quality of service is not known, or not for this association")]
    Qos,
    #[n(62)]
    #[error("over a limit of the association or the quality of service")]
    Policy(#[n(0)] ExceededLimit),
    /// A record, such as an account or a machine, does not exist.
    #[n(63)]
    #[error("there is no {what}")]
    UnknownRecord {
        /// The record, in words.
        #[n(0)]
        what: String,
    },
    /// A record with this name exists already.
    #[n(64)]
    #[error("there is already {what}")]
    RecordExists {
        /// The record, in words.
        #[n(0)]
        what: String,
    },
    /// A record cannot be changed or removed, because others need it.
    #[n(65)]
    #[error("{what} is in use")]
    RecordInUse {
        /// The record, in words.
        #[n(0)]
        what: String,
    },
    #[n(70)]
    #[error("other steps of the job have what it needs")]
    StepBusy,
    #[n(71)]
    #[error("the step needs more CPUs than its job has")]
    StepCpus,
    #[n(72)]
    #[error("the step needs more nodes than its job has")]
    StepNodes,
    #[n(73)]
    #[error("steps on several nodes are not supported")]
    StepOnSeveralNodes,
    #[n(74)]
    #[error("the step needs more memory than its job has")]
    StepMemory,
    /// The job has not started, or has ended.
    #[n(90)]
    #[error("the job does not run")]
    NotRunning,
    #[n(91)]
    #[error("the shortest time limit is longer than the time limit")]
    TimeMin,
    #[n(92)]
    #[error("the time has passed")]
    Time,
    #[n(93)]
    #[error("the node's state does not allow it")]
    NodeState,
    #[n(94)]
    #[error("the active features are not among the available ones")]
    ActiveFeatures,
    #[n(95)]
    #[error("the partition is not open to the user's groups")]
    PartitionGroup,
    #[n(96)]
    #[error("a partition without nodes can run nothing: set its state to DOWN instead")]
    NoNodesLeft,
    #[n(104)]
    #[error("a running job can give up nodes, but cannot get more")]
    Grow,
    /// A controller of an earlier version could not apply the command.
    #[n(105)]
    #[error("this needs the new version on all controllers: `gpun controller list` shows which one is not upgraded")]
    Upgrading,
    /// The request conflicts with having a workspace, or needs one.
    #[n(106)]
    #[error("{why}")]
    Sealing {
        /// The problem and its remedy, in words.
        #[n(0)]
        why: String,
    },
    /// The partition seals its jobs. The client must submit the job again with a workspace.
    #[n(107)]
    #[error("jobs of this partition work on a copy of their folder: say --workspace=sync or --workspace=shared")]
    WorkspaceWanted,
    /// A saved training cannot be continued.
    #[n(160)]
    #[error("{why}")]
    Resume {
        /// The problem and its remedy, in words.
        #[n(0)]
        why: String,
    },
    #[n(130)]
    #[error("a recurring job is changed by editing its table")]
    Recurs,
    #[n(100)]
    #[error("only operators may ask for a negative nice value")]
    Nice,
    #[n(103)]
    #[error("the invitation was used already or has ended: ask for another, which `gpun invite` prints")]
    Invitation,
    /// A text or a list of a submission is too long.
    #[n(101)]
    #[error("{what}")]
    TooLong {
        /// The message, which names the value, its length and the limit.
        #[n(0)]
        what: String,
    },
    /// The user's jobs would exceed their limit in the controller's memory and store, or in the vault.
    #[n(102)]
    #[error("{what}")]
    UserFull {
        /// The message, which names the usage and the limit.
        #[n(0)]
        what: String,
    },
}
