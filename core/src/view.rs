//! What the read side shows: records with what only the whole state or the last plan knows.

use minicbor::{Decode, Encode};

use crate::{
    Digest, IndexSet, MemoryMib, Shared, TimeMs,
    job::{GresAlloc, Job, Reason},
    node::Node,
    partition::Partition,
    reservation::Reservation,
    settings::Settings,
};

/// A job as shown.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct JobView {
    /// The job.
    #[n(0)]
    pub job: Shared<Job>,
    /// Names of its nodes, in the order of its allocations.
    #[cbor(n(1), default, skip_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// Why it waits (from the last plan) or how it ended.
    #[n(2)]
    pub reason: Reason,
    /// When it is expected to start, from the last plan.
    #[n(3)]
    pub start_estimate: Option<TimeMs>,
    /// Where it is expected to start.
    #[cbor(n(4), default, skip_if = "Vec::is_empty")]
    pub planned_nodes: Vec<String>,
    /// Partitions with the default filled in.
    #[cbor(n(5), default)]
    pub partitions: Vec<String>,
    /// When the planner last looked at it.
    #[n(6)]
    pub last_evaluated: Option<TimeMs>,
    /// Memory of each node that the job will get or has, with defaults filled in.
    #[cbor(n(7), default)]
    pub memory_per_node: MemoryMib,
    /// What counts if the job asks for no memory.
    #[cbor(n(8), default)]
    pub default_memory: crate::spec::MemoryRequest,
}

/// A node as shown.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct NodeView {
    /// The node.
    #[n(0)]
    pub node: Node,
    /// CPUs that jobs have.
    #[n(1)]
    pub cpus_taken: u32,
    /// Memory that jobs have.
    #[n(2)]
    pub memory_taken: MemoryMib,
    /// Generic resources that jobs have.
    #[cbor(n(3), default)]
    pub gres_taken: Vec<GresAlloc>,
    /// How many jobs hold something.
    #[n(4)]
    pub jobs: u32,
    /// How many of those are completing.
    #[n(5)]
    pub completing: u32,
    /// Names of its partitions.
    #[cbor(n(6), default)]
    pub partitions: Vec<String>,
    /// Last message from it; not part of the replicated state.
    #[n(7)]
    pub last_contact: Option<TimeMs>,
    /// Load of its CPUs, in hundredths; not part of the replicated state.
    #[n(8)]
    pub load_hundredths: Option<u32>,
    /// Free memory of the machine; not part of the replicated state.
    #[n(9)]
    pub memory_unused: Option<MemoryMib>,
    /// CPU numbers that jobs have.
    #[cbor(n(10), default)]
    pub cpu_numbers_taken: IndexSet,
    /// The last plan keeps it for a waiting job.
    #[cbor(n(11), default)]
    pub planned: bool,
    /// Name of the reservation that holds it now.
    #[n(12)]
    pub reservation: Option<String>,
    /// That reservation is for maintenance.
    #[cbor(n(13), default)]
    pub maint: bool,
    /// How its GPUs are used; not part of the replicated state.
    #[cbor(n(14), default, skip_if = "Vec::is_empty")]
    pub readings: Vec<crate::gpu::Reading>,
}

/// A partition as shown.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct PartitionView {
    /// The partition.
    #[n(0)]
    pub partition: Partition,
    /// Names of its nodes that exist.
    #[cbor(n(1), default)]
    pub nodes: Vec<String>,
    /// CPUs of its nodes.
    #[n(2)]
    pub cpus: u64,
    /// Memory of its nodes.
    #[n(3)]
    pub memory: MemoryMib,
}

/// A reservation as shown.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct ReservationView {
    /// The reservation.
    #[n(0)]
    pub reservation: Reservation,
    /// CPUs of its nodes.
    #[n(1)]
    pub cpus: u64,
    /// Cores of its nodes.
    #[n(2)]
    pub cores: u64,
}

/// The cluster as shown.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct ClusterView {
    /// Settings.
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
    /// The next job's number.
    #[n(4)]
    pub next_job: u32,
    /// The controller's time.
    #[n(5)]
    pub now: TimeMs,
    /// More that the configuration says, name and value, in the order to show.
    #[cbor(n(6), default)]
    pub more: Vec<(String, String)>,
    /// Licences, in the order of names.
    #[cbor(n(7), default)]
    pub licenses: Vec<LicenseView>,
    /// What is kept of ended jobs.
    #[cbor(n(8), default)]
    pub history: HistoryView,
}

/// What is kept of ended jobs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct HistoryView {
    /// About so many bytes on the disk.
    #[n(0)]
    pub bytes: u64,
    /// When the oldest of them ended.
    #[n(1)]
    pub oldest: Option<TimeMs>,
}

/// A licence as shown.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct LicenseView {
    /// Its name.
    #[n(0)]
    pub name: String,
    /// How many there are.
    #[n(1)]
    pub total: u32,
    /// How many jobs have.
    #[n(2)]
    pub used: u32,
}

/// Why a job waits, from the code that decided.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct WhyView {
    /// The job.
    #[n(0)]
    pub job: JobView,
    /// What stands before it, most important first.
    #[cbor(n(1), default)]
    pub causes: Vec<Cause>,
    /// Jobs before it in the queue.
    #[n(2)]
    pub ahead: u32,
    /// The first of them: number, user and priority.
    #[cbor(n(3), default)]
    pub ahead_first: Vec<(crate::JobId, String, u32)>,
    /// Its expected start is promised.
    #[cbor(n(4), default)]
    pub is_promised: bool,
    /// Options of `sbatch` with which it would start now: each would do by itself.
    #[cbor(n(5), default)]
    pub hints: Vec<String>,
    /// It is saved so often, in seconds; 0: not while it runs.
    #[cbor(n(6), default)]
    pub checkpoint_every_s: u64,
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
        }
    }
}

/// One thing that keeps a job from starting.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Cause {
    /// Jobs that hold what it needs, and when the last of those that must end reaches its limit.
    #[n(0)]
    WaitsFor {
        /// The jobs, first to end first.
        #[n(0)]
        jobs: Vec<crate::JobId>,
        /// When enough is free at the latest.
        #[n(1)]
        until: Option<TimeMs>,
    },
    /// Another job goes first.
    #[n(1)]
    Behind {
        /// The first of them.
        #[n(0)]
        job: crate::JobId,
    },
    /// On so many nodes something is short.
    #[n(2)]
    Short {
        /// What: `cpus`, `memory`, `gres/NAME`, `feature NAME`, `size`, `whole nodes`, `drained`, `down`, `excluded`,
        /// `kept for jobs before it`.
        #[n(0)]
        what: String,
        /// On how many nodes of its partitions.
        #[n(1)]
        nodes: u32,
        /// Of how many.
        #[n(2)]
        of: u32,
        /// Their names, if the job names nodes.
        #[n(3)]
        names: String,
    },
    /// A limit of its partition or array.
    #[n(3)]
    Limit {
        /// Which, in words.
        #[n(0)]
        what: String,
    },
    /// Held, until someone releases it.
    #[n(4)]
    Held {
        /// By an operator, so that only an operator may release it.
        #[n(0)]
        by_operator: bool,
    },
    /// Not before its begin time.
    #[n(5)]
    Begin {
        /// The time.
        #[n(0)]
        at: TimeMs,
    },
}

/// The priority of a waiting job in one of its partitions.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct PriorityView {
    /// The job's number.
    #[n(0)]
    pub job: crate::JobId,
    /// The partition.
    #[n(1)]
    pub partition: String,
    /// Its user's number.
    #[n(2)]
    pub uid: u32,
    /// Its user's name.
    #[n(3)]
    pub user: String,
    /// Its account.
    #[n(4)]
    pub account: Option<String>,
    /// Its quality of service.
    #[n(5)]
    pub qos: Option<String>,
    /// The sum of the weighted factors less `nice`, and at least 1; or what was set.
    #[n(6)]
    pub priority: u32,
    /// Its nice value.
    #[n(7)]
    pub nice: i32,
    /// The factors; none if its priority was set.
    #[n(8)]
    pub factors: Option<Factors>,
}

/// The factors of a priority before they are weighted by [`crate::priority::Weights`], each from 0 to [`crate::priority::ONE`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Factors {
    /// Age.
    #[n(0)]
    pub age: u64,
    /// Association.
    #[n(1)]
    pub association: u64,
    /// Fair share.
    #[n(2)]
    pub fairshare: u64,
    /// Size.
    #[n(3)]
    pub job_size: u64,
    /// Partition.
    #[n(4)]
    pub partition: u64,
    /// Quality of service.
    #[n(5)]
    pub qos: u64,
    /// What its lab has lent.
    #[n(6)]
    pub lent: u64,
    /// One for each of [`crate::priority::Weights::tres`].
    #[n(7)]
    pub tres: Vec<u64>,
}

/// An account or a user in the fair tree. Fractions are in millionths.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct ShareView {
    /// How many accounts are above it; 0 for `root`. A user is one deeper than the account.
    #[n(0)]
    pub depth: u32,
    /// The account. Users without an association are in `root`.
    #[n(1)]
    pub account: String,
    /// The user's name; none for the account itself.
    #[n(2)]
    pub user: Option<String>,
    /// The number of a user without an association.
    #[n(3)]
    pub uid: Option<u32>,
    /// The association.
    #[n(4)]
    pub association: Option<crate::AssocId>,
    /// The association's partition.
    #[n(5)]
    pub partition: Option<String>,
    /// Its shares; none for `parent`.
    #[n(6)]
    pub shares: Option<u32>,
    /// Its part of the shares of its siblings and itself.
    #[n(7)]
    pub normal_shares: u64,
    /// Its usage with that of all below it, in billed units times seconds.
    #[n(8)]
    pub usage_s: u64,
    /// Its part of all usage.
    #[n(9)]
    pub normal_usage: u64,
    /// Its part of the usage of its siblings and itself.
    #[n(10)]
    pub effective_usage: u64,
    /// `normal_shares` by `effective_usage`; none where that is infinite.
    #[n(11)]
    pub level: Option<u64>,
    /// Of a user: the fair-share factor.
    #[n(12)]
    pub fairshare: Option<u64>,
    /// Of a lab's account: the GPU time that it has lent, with the same decay, in seconds.
    #[n(13)]
    pub lent_s: u64,
}

/// A job as everybody may see it: without what opens its checkpoints and the steps in them, and with the priority of its start.
pub fn shown(job: &Shared<Job>) -> Shared<Job> {
    let mut shown = job.clone();
    if let Some(at_start) = job.run.as_ref().and_then(|run| run.bill.as_ref()?.priority) {
        shown.make_mut().priority = match job.fixed_priority() {
            Some(most) if job.priority_is_most => most.min(at_start),
            Some(fixed) => fixed,
            None => at_start,
        };
    }
    if job.moved.as_ref().is_some_and(|moved| moved.latest.is_some()) {
        shown.make_mut().moved.iter_mut().for_each(|moved| moved.latest = None);
    }
    if job.checkpoint.is_some() {
        let mut next = shown.make_mut().checkpoint.as_mut();
        while let Some(saved) = next {
            saved.manifest = Digest([0; 32]);
            saved.kept.clear();
            next = saved.before.as_deref_mut();
        }
    }
    shown
}
