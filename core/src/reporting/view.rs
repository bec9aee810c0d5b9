//! The records that clients receive: parts of the state, joined with values that are derived from the whole state, the
//! last plan or the nodes' latest messages.

use minicbor::{Decode, Encode};

use crate::{
    Digest, IndexSet, MemoryMib, Shared, TimeMs,
    job::{GresAlloc, Job, Reason},
    node::Node,
    partition::Partition,
    reservation::Reservation,
    settings::Settings,
};

/// A job as clients see it.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct JobView {
    #[n(0)]
    pub job: Shared<Job>,
    /// The names of the job's nodes, in the order of its allocations.
    #[cbor(n(1), default, skip_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// The reason why the job is pending, from the last plan, or why it ended.
    #[n(2)]
    pub reason: Reason,
    /// The expected start, from the last plan.
    #[n(3)]
    pub start_estimate: Option<TimeMs>,
    /// The nodes on which the job is expected to start.
    #[cbor(n(4), default, skip_if = "Vec::is_empty")]
    pub planned_nodes: Vec<String>,
    /// The job's partitions, with the default filled in.
    #[cbor(n(5), default)]
    pub partitions: Vec<String>,
    /// When the planner last examined the job.
    #[n(6)]
    pub last_evaluated: Option<TimeMs>,
    /// The memory that the job has or will get on each node, with defaults filled in.
    #[cbor(n(7), default)]
    pub memory_per_node: MemoryMib,
    /// The request that applies if the job asks for no memory.
    #[cbor(n(8), default)]
    pub default_memory: crate::spec::MemoryRequest,
    /// The fewest nodes that a pending job's tasks need, if that is more than it asks for.
    #[n(20)]
    pub nodes_needed: Option<u32>,
    /// Those of a pending job's requested nodes that accept no jobs.
    #[cbor(n(21), default, skip_if = "Vec::is_empty")]
    pub unavailable_nodes: Vec<String>,
}

/// A node as clients see it. The `_taken` fields replace [`Node::taken`], which is not encoded.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct NodeView {
    #[n(0)]
    pub node: Node,
    /// The number of CPUs that jobs hold.
    #[n(1)]
    pub cpus_taken: u32,
    #[n(2)]
    pub memory_taken: MemoryMib,
    #[cbor(n(3), default)]
    pub gres_taken: Vec<GresAlloc>,
    /// The number of jobs that hold resources on the node.
    #[n(4)]
    pub jobs: u32,
    /// The number of those jobs that are completing.
    #[n(5)]
    pub completing: u32,
    /// The names of the node's partitions.
    #[cbor(n(6), default)]
    pub partitions: Vec<String>,
    /// The time of the node's last message. It is not replicated.
    #[n(7)]
    pub last_contact: Option<TimeMs>,
    /// The load of the machine's CPUs. It is not replicated.
    #[n(8)]
    pub load_hundredths: Option<u32>,
    /// The machine's measured free memory. It is not replicated.
    #[n(9)]
    pub memory_unused: Option<MemoryMib>,
    /// The numbers of the CPUs that jobs hold.
    #[cbor(n(10), default)]
    pub cpu_numbers_taken: IndexSet,
    /// Whether the last plan keeps the node for a pending job.
    #[cbor(n(11), default)]
    pub planned: bool,
    /// The name of the reservation that has the node now.
    #[n(12)]
    pub reservation: Option<String>,
    /// Whether that reservation is for maintenance.
    #[cbor(n(13), default)]
    pub maint: bool,
    /// The current use of the node's GPUs. It is not replicated.
    #[cbor(n(14), default, skip_if = "Vec::is_empty")]
    pub readings: Vec<crate::gpu::GpuReading>,
}

/// A partition as clients see it, with the totals of its nodes.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct PartitionView {
    #[n(0)]
    pub partition: Partition,
    /// The names of those of the partition's nodes that exist.
    #[cbor(n(1), default)]
    pub nodes: Vec<String>,
    #[n(2)]
    pub cpus: u64,
    #[n(3)]
    pub memory: MemoryMib,
}

/// A reservation as clients see it, with the totals of its nodes.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct ReservationView {
    #[n(0)]
    pub reservation: Reservation,
    #[n(1)]
    pub cpus: u64,
    #[n(2)]
    pub cores: u64,
}

/// The cluster's settings and the controller's status, as clients see them.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct ClusterView {
    #[n(0)]
    pub settings: Settings,
    /// The controller's version.
    #[n(1)]
    pub version: String,
    /// The controller's host.
    #[n(2)]
    pub host: String,
    /// When the controller started.
    #[n(3)]
    pub started: TimeMs,
    /// The id that the next job will get.
    #[n(4)]
    pub next_job: u32,
    /// The controller's current time.
    #[n(5)]
    pub now: TimeMs,
    /// Further settings from the configuration, as names and values in the order in which they are shown.
    #[cbor(n(6), default)]
    pub more: Vec<(String, String)>,
    /// The licences, ordered by name.
    #[cbor(n(7), default)]
    pub licenses: Vec<LicenseView>,
    #[cbor(n(8), default)]
    pub history: HistoryView,
    /// The controller's [`crate::command::ENTRY_VERSION`], or 0 if that is before [`crate::version::TRAINING`].
    #[cbor(n(9), default)]
    pub entry_version: u16,
}

impl ClusterView {
    /// The key in [`Self::more`] of the names of the nodes' generic resources, which are separated by commas.
    pub const GRES_TYPES: &str = "GresTypes";
    /// The key in [`Self::more`] of the operators' message to all users, if there is one.
    pub const ANNOUNCEMENT: &str = "Announcement";

    pub fn announcement(&self) -> Option<&str> {
        self.more.iter().find(|(key, _)| key == Self::ANNOUNCEMENT).map(|(_, text)| text.as_str())
    }
}

/// The extent of the history of ended jobs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct HistoryView {
    /// The approximate size on disk.
    #[n(0)]
    pub bytes: u64,
    /// When the oldest recorded job ended.
    #[n(1)]
    pub oldest: Option<TimeMs>,
}

/// A pool of licences as clients see it.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct LicenseView {
    #[n(0)]
    pub name: String,
    #[n(1)]
    pub total: u32,
    /// The number of licences that jobs hold.
    #[n(2)]
    pub used: u32,
}

/// The explanation of why a job is pending (`gpun why`). It comes from the same code that plans the job.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct WhyView {
    #[n(0)]
    pub job: JobView,
    /// The obstacles, the most important first.
    #[cbor(n(1), default)]
    pub causes: Vec<Cause>,
    /// The number of jobs that are ahead of this one in the queue.
    #[n(2)]
    pub ahead: u32,
    /// The first of those jobs, each with its id, user and priority.
    #[cbor(n(3), default)]
    pub ahead_first: Vec<(crate::JobId, String, u32)>,
    /// Whether the planner has promised the expected start.
    #[cbor(n(4), default)]
    pub is_promised: bool,
    /// Options of `sbatch` with which the job would start now. Each is enough by itself.
    #[cbor(n(5), default)]
    pub hints: Vec<String>,
    /// The time between the job's periodic checkpoints, or 0 if it gets none.
    #[cbor(n(6), default)]
    pub checkpoint_every_s: u64,
    /// The time between the periodic saves of a running job's training, or 0 if it gets none.
    #[cbor(n(7), default)]
    pub training_every_s: u64,
    /// Whether the job runs where its memory cannot be saved.
    #[cbor(n(8), default)]
    pub is_unsavable: bool,
    /// Sentences on a sealed job whose delivering machine is away.
    #[cbor(n(20), default, skip_if = "Vec::is_empty")]
    pub delivery: Vec<String>,
}

impl WhyView {
    /// Returns the answer for a job that has left the queue.
    pub fn of_history(mut job: JobView) -> Self {
        // The record was written at the job's end. Only the depot knows whether files are still missing.
        job.job.make_mut().undelivered = None;
        Self {
            job,
            causes: Vec::new(),
            ahead: 0,
            ahead_first: Vec::new(),
            is_promised: false,
            hints: Vec::new(),
            checkpoint_every_s: 0,
            training_every_s: 0,
            is_unsavable: false,
            delivery: Vec::new(),
        }
    }
}

/// An obstacle that keeps a job from starting.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Cause {
    /// Running jobs hold resources that the job needs.
    #[n(0)]
    WaitsFor {
        /// These jobs, ordered by their expected end.
        #[n(0)]
        jobs: Vec<crate::JobId>,
        /// The latest time at which enough is free, by the limits of these jobs.
        #[n(1)]
        until: Option<TimeMs>,
    },
    /// Other jobs go first.
    #[n(1)]
    Behind {
        /// The first of these jobs.
        #[n(0)]
        job: crate::JobId,
    },
    /// Some nodes lack a resource or are unavailable.
    #[n(2)]
    Short {
        /// The text is one of `cpus`, `memory`, `gres/NAME`, `feature NAME`, `size`, `whole nodes`, `drained`, `down`,
        /// `excluded` and `kept for jobs before it`.
        #[n(0)]
        what: String,
        /// The number of affected nodes in the job's partitions.
        #[n(1)]
        nodes: u32,
        /// The number of nodes that were considered.
        #[n(2)]
        of: u32,
        /// The names of the affected nodes, if the job names nodes.
        #[n(3)]
        names: String,
    },
    /// The job exceeds a limit of its partition or its array.
    #[n(3)]
    Limit {
        /// The limit, in words.
        #[n(0)]
        what: String,
    },
    /// The job is held until someone releases it.
    #[n(4)]
    Held {
        /// Whether the hold is an operator's, so that only an operator may release the job.
        #[n(0)]
        by_operator: bool,
    },
    /// The job's begin time has not come.
    #[n(5)]
    Begin {
        #[n(0)]
        at: TimeMs,
    },
}

/// The priority of a pending job in one of its partitions.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct PriorityView {
    #[n(0)]
    pub job: crate::JobId,
    #[n(1)]
    pub partition: String,
    #[n(2)]
    pub uid: u32,
    #[n(3)]
    pub user: String,
    #[n(4)]
    pub account: Option<String>,
    #[n(5)]
    pub qos: Option<String>,
    /// The sum of the weighted factors minus `nice`, but at least 1; or the priority that was set.
    #[n(6)]
    pub priority: u32,
    #[n(7)]
    pub nice: i32,
    /// `None` if the priority was set.
    #[n(8)]
    pub factors: Option<Factors>,
}

/// The factors of a priority before they are weighted by [`crate::priority::Weights`], each from 0 to
/// [`crate::priority::ONE`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Factors {
    #[n(0)]
    pub age: u64,
    #[n(1)]
    pub association: u64,
    #[n(2)]
    pub fairshare: u64,
    #[n(3)]
    pub job_size: u64,
    #[n(4)]
    pub partition: u64,
    #[n(5)]
    pub qos: u64,
    /// The factor for the GPU time that the job's lab has lent.
    #[n(6)]
    pub lent: u64,
    /// A factor for each entry of [`crate::priority::Weights::tres`].
    #[n(7)]
    pub tres: Vec<u64>,
}

/// An account or a user in the fair tree. Fractions are in millionths.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct ShareView {
    /// The number of accounts above this entry, so 0 for `root`. A user is one level below the account.
    #[n(0)]
    pub depth: u32,
    /// The account's name. Users without an association are in `root`.
    #[n(1)]
    pub account: String,
    /// The user's name, or `None` for the account itself.
    #[n(2)]
    pub user: Option<String>,
    /// Set for a user without an association.
    #[n(3)]
    pub uid: Option<u32>,
    #[n(4)]
    pub association: Option<crate::AssocId>,
    /// The association's partition.
    #[n(5)]
    pub partition: Option<String>,
    /// The configured shares, or `None` if they are set to `parent`.
    #[n(6)]
    pub shares: Option<u32>,
    /// The entry's fraction of the shares of itself and its siblings.
    #[n(7)]
    pub normal_shares: u64,
    /// The usage of the entry and all below it, in billed units times seconds.
    #[n(8)]
    pub usage_s: u64,
    /// The entry's fraction of all usage.
    #[n(9)]
    pub normal_usage: u64,
    /// The entry's fraction of the usage of itself and its siblings.
    #[n(10)]
    pub effective_usage: u64,
    /// `normal_shares` divided by `effective_usage`, or `None` if that is infinite.
    #[n(11)]
    pub level: Option<u64>,
    /// The fair-share factor. Only users have one.
    #[n(12)]
    pub fairshare: Option<u64>,
    /// For a lab's account, the GPU time that the lab has lent. It decays as usage does.
    #[n(13)]
    pub lent_s: u64,
}

/// Returns a job as every user may see it.
///
/// The digests of its checkpoints and the steps in them are removed, because they grant access. So are its messages,
/// which are as private as its output. A job that has a run shows the priority with which it started. The record is
/// copied only if something changes.
pub fn shown(job: &Shared<Job>) -> Shared<Job> {
    let mut shown = job.clone();
    if let Some(at_start) = job.run.as_ref().and_then(|run| run.bill.as_ref()?.priority) {
        shown.make_mut().priority = match job.fixed_priority() {
            Some(upper_bound) if job.priority_is_most => upper_bound.min(at_start),
            Some(fixed) => fixed,
            None => at_start,
        };
    }
    if job.moved.as_ref().is_some_and(|moved| moved.latest.or(moved.went_back_to).is_some() || moved.spare.is_some())
        && let Some(moved) = &mut shown.make_mut().moved
    {
        moved.latest = None;
        moved.went_back_to = None;
        if let Some(spare) = &mut moved.spare {
            hide_access(&mut spare.checkpoint);
        }
    }
    if !job.messages.is_empty() {
        shown.make_mut().messages.clear();
    }
    if job.run.as_ref().is_some_and(|run| !run.steps_for_checkpoint.is_empty())
        && let Some(run) = &mut shown.make_mut().run
    {
        run.steps_for_checkpoint.clear();
    }
    if job.checkpoint.is_some() {
        let mut next = shown.make_mut().checkpoint.as_mut();
        while let Some(checkpoint) = next {
            hide_access(checkpoint);
            next = checkpoint.before.as_deref_mut();
        }
    }
    shown
}

fn hide_access(checkpoint: &mut crate::checkpoint::Checkpoint) {
    checkpoint.manifest = Digest([0; 32]);
    checkpoint.kept.clear();
}
