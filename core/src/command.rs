//! What may change the state: log entries and the commands in them.
//!
//! Entries are kept for ever and replayed by later versions: fields and variants are added, each with a new number, and never
//! changed or reused (ADR 0002).

use minicbor::{Decode, Encode};

pub use crate::change::{JobChange, NodeChange, NodeSettings, PartitionChange};
use crate::{
    Attempt, Digest, JobId, NodeId, RequestId, TimeLimit, TimeMs, accounting,
    checkpoint::Checkpoint,
    depot::News,
    history::Forget,
    job::{ExitStatus, NodeAlloc, Owner, SignalScope, Usage},
    logins::{LoginId, LoginOwner},
    machine::Role,
    node::Inventory,
    partition::Partition,
    reservation::{Reservation, ReservationChange},
    settings::Settings,
    spec::JobSpec,
    step::NewStep,
};

/// The version that this build writes into entries once all members read it ([`Command::lower_to`]). Readers take any version up to their own.
/// [`crate::version`] says what changed with each.
///
/// Whatever an older build could not decode, or would apply otherwise, needs a new version: that is how the older build knows to stop.
pub const ENTRY_VERSION: u16 = crate::version::CALLERS;

/// One entry of the replicated log: a batch of commands with the leader's time.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct Entry {
    /// Version of the commands' meaning.
    #[n(0)]
    pub version: u16,
    /// The leader's clock. `apply` never lets time run backwards.
    #[n(1)]
    pub stamp: TimeMs,
    /// Applied in this order; each has its own outcome.
    #[n(2)]
    pub commands: Vec<Command>,
}

impl Entry {
    /// The version of an encoded entry, also of one whose commands this build cannot decode.
    pub fn version_of(bytes: &[u8]) -> Option<u16> {
        let mut decoder = minicbor::Decoder::new(bytes);
        decoder.array().and_then(|_| decoder.u16()).ok()
    }
}

/// A caller, as the kernel or a signature told the controller; never from a request's body.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Identity {
    /// User id.
    #[n(0)]
    pub uid: u32,
    /// Primary group id.
    #[n(1)]
    pub gid: u32,
}

impl Identity {
    /// The superuser, who may do everything.
    pub const ROOT: Self = Self { uid: 0, gid: 0 };
    /// The user `nobody`, who has no privilege.
    pub const NOBODY: Self = Self { uid: 65_534, gid: 65_534 };
}

/// [`Identity::NOBODY`], so that a forgotten field grants nothing.
impl Default for Identity {
    fn default() -> Self {
        Self::NOBODY
    }
}

/// Bytes kept by digest.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Blob {
    /// BLAKE3 of `bytes`; the proposer computed it.
    #[n(0)]
    pub digest: Digest,
    /// The bytes.
    #[cbor(n(1), with = "minicbor::bytes")]
    pub bytes: Vec<u8>,
}

/// A submission.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
#[cbor(map)]
pub struct Submit {
    /// Makes a repeated submission one job.
    #[n(0)]
    pub request: RequestId,
    /// The submitter.
    #[n(1)]
    pub owner: Owner,
    /// What is asked for.
    #[n(2)]
    pub spec: JobSpec,
    /// The batch script.
    #[n(3)]
    pub script: Digest,
    /// The environment.
    #[n(4)]
    pub environment: Digest,
    /// The bytes of `script`, `environment` and [`JobSpec::long`], without those that the proposer saw in the state.
    #[cbor(n(5), default, skip_if = "Vec::is_empty")]
    pub blobs: Vec<Blob>,
    /// Further components of a heterogeneous job; `spec` is the first.
    #[cbor(n(6), default, skip_if = "Vec::is_empty")]
    pub components: Vec<JobSpec>,
    /// Uid of the submitter, where that is not the owner: root may submit for others.
    #[n(7)]
    pub submitter: Option<u32>,
}

pub use crate::job_ref::JobRef;

/// Start a job on these nodes, as planned on an older state.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Placement {
    /// The job or array.
    #[n(0)]
    pub job: JobId,
    /// The task of an array that waits in one record.
    #[n(1)]
    pub task: Option<u32>,
    /// The attempt that the plan saw; another one refuses the placement.
    #[n(2)]
    pub seen_attempt: Attempt,
    /// The partition.
    #[n(3)]
    pub partition: String,
    /// Node by node; the batch script runs on the first.
    #[n(4)]
    pub allocs: Vec<NodeAlloc>,
    /// With this limit of the run time, lower than what was asked for: so it starts earlier.
    #[n(5)]
    pub time_limit: Option<TimeLimit>,
    /// The priority that the plan computed.
    #[n(6)]
    pub priority: Option<u32>,
}

/// Let running jobs give way to a waiting one, as planned on an older state.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Preempt {
    /// The waiting job.
    #[n(0)]
    pub job: JobId,
    /// Where it is to run.
    #[n(1)]
    pub partition: String,
    /// Each with the attempt that the plan saw, and the node that is needed of it.
    #[n(2)]
    pub victims: Vec<(JobId, Attempt, NodeId)>,
}

/// What a node says of one attempt.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct JobReport {
    /// The job.
    #[n(0)]
    pub job: JobId,
    /// The attempt.
    #[n(1)]
    pub attempt: Attempt,
    /// What happened.
    #[n(2)]
    pub event: JobEvent,
}

impl JobReport {
    /// Brings its times from the node's clock to another that is ahead of it by so much.
    pub fn set_ahead(&mut self, ms: i64) {
        let set = |at: &mut TimeMs| at.0 = at.0.saturating_add_signed(ms);
        match &mut self.event {
            JobEvent::Launched { at } | JobEvent::Launching { at } => set(at),
            JobEvent::Ended(ended) => {
                set(&mut ended.at);
                ended.checkpoint.iter_mut().for_each(|saved| set(&mut saved.at));
            }
            JobEvent::StepEnded(ended) => set(&mut ended.at),
            JobEvent::Saved(saved) => set(&mut saved.at),
            JobEvent::NotSaved { .. } | JobEvent::Idle | JobEvent::Leaving { .. } => {}
        }
    }
}

/// What happened to an attempt.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum JobEvent {
    /// The script runs.
    #[n(0)]
    Launched {
        /// When, by the node's clock.
        #[n(0)]
        at: TimeMs,
    },
    /// It ended and nothing of it is left on the node.
    #[n(1)]
    Ended(#[n(0)] Ended),
    /// A step ended and none of its tasks is left.
    #[n(2)]
    StepEnded(#[n(0)] StepEnded),
    /// The container is being made, and that takes a while.
    #[n(3)]
    Launching {
        /// Since when, by the node's clock.
        #[n(0)]
        at: TimeMs,
    },
    /// It runs on, and could go on from here.
    #[n(4)]
    Saved(#[n(0)] Checkpoint),
    /// It runs on, and could not be saved.
    #[n(5)]
    NotSaved {
        /// Why, for its user.
        #[n(0)]
        why: String,
    },
    /// It is a session, and has had no step and done no work for as long as [`crate::desired::DesiredJob::idle_s`] says.
    #[n(6)]
    Idle,
    /// This node sends away a job that has other parts. See [`crate::desired::DesiredJob::departs_after_s`].
    #[n(7)]
    Leaving {
        /// The time that this node can leave between the job's warning and SIGTERM, in seconds.
        #[n(0)]
        warning_s: u64,
    },
}

/// How a step ended.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct StepEnded {
    /// Its number.
    #[n(0)]
    pub step: u32,
    /// When, by the node's clock.
    #[n(1)]
    pub at: TimeMs,
    /// The greatest exit of its tasks.
    #[n(2)]
    pub exit: ExitStatus,
    /// What its tasks used; the peak of memory is of one task.
    #[n(3)]
    pub usage: Usage,
    /// It was ended from outside.
    #[cbor(n(4), default)]
    pub cancelled: bool,
    /// The kernel killed a task for want of memory.
    #[cbor(n(5), default)]
    pub oom: bool,
    /// How long it ran, whatever the clocks did meanwhile.
    #[n(6)]
    pub ran_ms: Option<u64>,
    /// It reached its own time limit.
    #[cbor(n(7), default)]
    pub timed_out: bool,
}

/// How an attempt ended.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Ended {
    /// When, by the node's clock.
    #[n(0)]
    pub at: TimeMs,
    /// What made it end.
    #[n(1)]
    pub how: EndedHow,
    /// The script's exit.
    #[n(2)]
    pub exit: ExitStatus,
    /// More in words.
    #[n(3)]
    pub text: Option<String>,
    /// What it used.
    #[n(4)]
    pub usage: Usage,
    /// The node takes no more jobs until somebody looked at it, and why.
    #[n(5)]
    pub drain: Option<String>,
    /// From which it can go on elsewhere.
    #[n(6)]
    pub checkpoint: Option<Checkpoint>,
    /// How long it ran, whatever the clocks did meanwhile.
    #[n(7)]
    pub ran_ms: Option<u64>,
}

/// What made an attempt end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum EndedHow {
    /// By itself, or by a signal that its user sent.
    #[n(0)]
    Exited,
    /// At its time limit, by the node.
    #[n(1)]
    TimeLimit,
    /// By the kernel, over its memory.
    #[n(2)]
    OutOfMemory,
    /// It never started, and would not on another try: a missing image, a refused mount.
    #[n(3)]
    LaunchFailed,
    /// Lost through no fault of its own: the supervisor or the runtime died.
    #[n(4)]
    Lost,
    /// Ended because the controller wished it.
    #[n(5)]
    Ordered,
    /// Ended because the machine's owner took it back.
    #[n(6)]
    Released,
    /// It could not go on from its checkpoint.
    #[n(7)]
    RestoreFailed,
    /// It never started: the number of its user is another person's on that node.
    #[n(8)]
    OtherUser,
    /// It did not go back to its checkpoint: files that it writes to do not fit that any more, or any earlier one.
    #[n(9)]
    FilesChanged,
    /// Ended because the GPU's driver failed to save a program of it, which is lost by that.
    #[n(10)]
    GpuUnsavable,
    /// Ended because one of its GPUs failed.
    #[n(11)]
    GpuFailed,
}

/// A change that someone asks for.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub enum Act {
    /// End jobs for good.
    #[n(0)]
    Cancel(#[n(0)] JobRef),
    /// Send a signal to running jobs.
    #[n(1)]
    Signal {
        /// Which.
        #[n(0)]
        jobs: JobRef,
        /// Signal number.
        #[n(1)]
        signal: i32,
        /// To whom.
        #[n(2)]
        scope: SignalScope,
    },
    /// Keep pending jobs from starting.
    #[n(2)]
    Hold {
        /// Which.
        #[n(0)]
        jobs: JobRef,
        /// As the job's user would, though an operator does it (`uhold`).
        #[n(1)]
        as_user: bool,
    },
    /// Let held jobs start.
    #[n(3)]
    Release(#[n(0)] JobRef),
    /// Put running or ended jobs back into the queue.
    #[n(4)]
    Requeue {
        /// Which.
        #[n(0)]
        jobs: JobRef,
        /// Held afterwards.
        #[n(1)]
        hold: bool,
    },
    /// [`Act::Requeue`] with the words that `scontrol` takes before the jobs.
    #[n(53)]
    RequeueWith {
        /// Which.
        #[n(0)]
        jobs: JobRef,
        /// Held afterwards.
        #[n(1)]
        hold: bool,
        /// Only those that run. The others are left alone, which is no error.
        #[n(2)]
        incomplete: bool,
        /// Those that are held are marked with [`crate::job::Job::special_exit`].
        #[n(3)]
        special_exit: bool,
    },
    /// Change jobs.
    #[n(5)]
    UpdateJob {
        /// Which.
        #[n(0)]
        jobs: JobRef,
        /// How.
        #[n(1)]
        change: Box<JobChange>,
    },
    /// Change a node.
    #[n(6)]
    UpdateNode {
        /// Its name.
        #[n(0)]
        name: String,
        /// How.
        #[n(1)]
        change: NodeChange,
    },
    /// Stop running jobs.
    #[n(8)]
    Suspend(#[n(0)] JobRef),
    /// Let stopped jobs go on.
    #[n(9)]
    Resume(#[n(0)] JobRef),
    /// End an allocation that a client holds: the client is done with it.
    #[n(10)]
    Finish {
        /// Which.
        #[n(0)]
        jobs: JobRef,
        /// The exit status of what the client ran.
        #[n(1)]
        exit: ExitStatus,
    },
    /// Send a signal to the tasks of one step; SIGKILL ends it.
    #[n(11)]
    SignalStep {
        /// Of which job.
        #[n(0)]
        jobs: JobRef,
        /// Its number.
        #[n(1)]
        step: u32,
        /// Signal number.
        #[n(2)]
        signal: i32,
    },
    /// Take a checkpoint of running jobs.
    #[n(12)]
    Save(#[n(0)] JobRef),
    /// Let jobs go on from a checkpoint, and forget what they have done since.
    #[n(13)]
    Restore {
        /// Which.
        #[n(0)]
        jobs: JobRef,
        /// 0: the last one; 1: the one before.
        #[n(1)]
        back: u32,
    },
    /// Change a partition.
    #[n(7)]
    UpdatePartition {
        /// Its name.
        #[n(0)]
        name: String,
        /// How.
        #[n(1)]
        change: Box<PartitionChange>,
    },
    /// Make a partition that has no nodes and no limits but those that are given.
    #[n(55)]
    CreatePartition {
        /// Its name.
        #[n(0)]
        name: String,
        /// What it is like.
        #[n(1)]
        change: Box<PartitionChange>,
    },
    /// Delete a partition that no job uses.
    #[n(56)]
    DeletePartition {
        /// Its name.
        #[n(0)]
        name: String,
    },
    /// Keep nodes for some users.
    #[n(20)]
    CreateReservation(#[n(0)] Box<Reservation>),
    /// Change a reservation.
    #[n(21)]
    UpdateReservation {
        /// Its name.
        #[n(0)]
        name: String,
        /// How.
        #[n(1)]
        change: Box<ReservationChange>,
    },
    /// End a reservation.
    #[n(22)]
    DeleteReservation {
        /// Its name.
        #[n(0)]
        name: String,
    },
    /// Let a machine in that shows this.
    #[n(50)]
    Invite {
        /// The digest of what it has to show.
        #[n(0)]
        secret: Digest,
        /// What it may do.
        #[n(1)]
        role: Role,
        /// For how long this holds, in seconds.
        #[n(2)]
        valid_s: u32,
    },
    /// Take a machine in. Whoever had the name before has it no more.
    #[n(51)]
    Admit {
        /// Its name.
        #[n(0)]
        name: String,
        /// What it may do.
        #[n(1)]
        role: Role,
        /// Its public key.
        #[n(2)]
        key: Digest,
    },
    /// A machine does not belong to the cluster any more.
    #[n(52)]
    Dismiss {
        /// Its name.
        #[n(0)]
        name: String,
    },
    /// What the depot has, or has done.
    #[n(54)]
    Depot(#[n(0)] News),
    /// Change accounts, users, associations and qualities of service: all of it or nothing.
    #[n(40)]
    Account(#[n(0)] Vec<accounting::Change>),
}

impl Act {
    /// The jobs that it is about, if it is about jobs.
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
            | Self::UpdateJob { jobs, .. } => Some(jobs),
            Self::UpdateNode { .. }
            | Self::UpdatePartition { .. }
            | Self::CreatePartition { .. }
            | Self::DeletePartition { .. }
            | Self::CreateReservation(_)
            | Self::UpdateReservation { .. }
            | Self::DeleteReservation { .. }
            | Self::Invite { .. }
            | Self::Admit { .. }
            | Self::Dismiss { .. }
            | Self::Depot(_)
            | Self::Account(_) => None,
        }
    }
}

/// One change of the state.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub enum Command {
    /// Accept a job.
    #[n(0)]
    Submit(#[n(0)] Box<Submit>),
    /// A user's or operator's wish.
    #[n(1)]
    Act {
        /// Who.
        #[n(0)]
        who: Identity,
        /// What.
        #[n(1)]
        act: Act,
    },
    /// The planner's decision.
    #[n(2)]
    Place(#[n(0)] Placement),
    /// A node's reports.
    #[n(3)]
    Report {
        /// The node.
        #[n(0)]
        node: NodeId,
        /// What it says.
        #[n(1)]
        reports: Vec<JobReport>,
    },
    /// A node is there.
    #[n(4)]
    RegisterNode {
        /// Its name.
        #[n(0)]
        name: String,
        /// What it has.
        #[n(1)]
        inventory: Box<Inventory>,
    },
    /// A node was not heard of for too long.
    #[n(5)]
    NodeLost {
        /// The node.
        #[n(0)]
        node: NodeId,
    },
    /// The configuration, as the leader read it.
    #[n(6)]
    Configure {
        /// Settings.
        #[n(0)]
        settings: Box<Settings>,
        /// Partitions to add or replace.
        #[n(1)]
        partitions: Vec<Partition>,
    },
    /// The planner's decision on jobs that start together or not at all.
    #[n(8)]
    PlaceTogether(#[n(0)] Vec<Placement>),
    /// The planner's decision that jobs give way.
    #[n(47)]
    Preempt(#[n(0)] Preempt),
    /// Records of the history that are older than they shall be kept; the leader found them.
    #[n(40)]
    ForgetHistory(#[n(0)] Vec<Forget>),
    /// Time passes: ended jobs leave, request ids are forgotten, begin times come.
    #[n(7)]
    Tick,
    /// A step of a running job.
    #[n(41)]
    CreateStep {
        /// Who.
        #[n(0)]
        who: Identity,
        /// What.
        #[n(1)]
        new: Box<NewStep>,
    },
    /// A machine shows an invitation.
    #[n(44)]
    Join {
        /// The digest of what it shows.
        #[n(0)]
        secret: Digest,
        /// How it wants to be called.
        #[n(1)]
        name: String,
        /// Its public key.
        #[n(2)]
        key: Digest,
    },
    /// The log's time is ahead of the clocks: it is set back to this.
    #[n(43)]
    TurnBack {
        /// The right time.
        #[n(0)]
        to: TimeMs,
    },
    /// The leader is about to send the letters of a job up to that number.
    #[n(42)]
    TakeLetters {
        /// The job.
        #[n(0)]
        job: JobId,
        /// The last number.
        #[n(1)]
        through: u32,
    },
    /// A controller has or had this number. Refused unless it is above all that were used before.
    #[n(45)]
    UseControllerNumber {
        /// The number.
        #[n(0)]
        number: u64,
    },
    /// The state came out of a backup: jobs that it does not know have had the next numbers.
    #[n(46)]
    SkipJobNumbers {
        /// How many at most.
        #[n(0)]
        count: u32,
    },
    /// A browser has logged out of the dashboard.
    #[n(48)]
    EndLogin {
        /// Whose login it was.
        #[n(0)]
        owner: LoginOwner,
        /// Which of the owner's.
        #[n(1)]
        login: LoginId,
    },
}
