//! The cluster's settings. The leader reads them from the configuration file and proposes them, so that every replica
//! applies entries with the same values.

use minicbor::{Decode, Encode};

use crate::{Digest, IndexSet, MemoryMib, cpus::CpuUnit, local_folder::LocalFolderRule, topology::Switch};

/// The settings that are part of the replicated state. Fields are only ever added, each with a new number.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Settings {
    #[n(0)]
    pub cluster_name: String,
    #[n(1)]
    pub first_job_id: u32,
    /// Job ids stay below this.
    #[n(2)]
    pub max_job_id: u32,
    /// The most job records in the state at a time.
    #[n(3)]
    pub max_job_count: u32,
    /// The most tasks of an array. Task numbers stay below this too.
    #[n(4)]
    pub max_array_size: u32,
    /// The time for which an ended job stays in the state.
    #[n(5)]
    pub min_job_age_s: u64,
    /// The time between SIGTERM and SIGKILL.
    #[n(6)]
    pub kill_wait_s: u64,
    /// The time without contact after which a node is down. 0 means never.
    #[n(7)]
    pub node_down_s: u64,
    /// The memory for each CPU of a job that asks for none. Without any default, a job gets all of a node's memory.
    #[n(8)]
    pub def_mem_per_cpu: Option<MemoryMib>,
    /// The time for which request ids are remembered.
    #[n(9)]
    pub request_memory_s: u64,
    /// The uids of the operators, besides root.
    #[cbor(n(10), default)]
    pub operators: Vec<u32>,
    /// A job is held once this many of its runs were lost to faults of their nodes, with no new checkpoint in between.
    #[n(11)]
    pub launch_faults_max: u32,
    /// The digest of the configuration that was last proposed. With it, a command's changes to partitions survive a
    /// restart, until the file itself changes.
    #[n(12)]
    pub config_digest: Option<Digest>,
    /// The time for which records of ended jobs are kept. `None` means for ever.
    #[n(40)]
    pub history_days: Option<u32>,
    /// The licences, ordered by name.
    #[cbor(n(13), default, skip_if = "Vec::is_empty")]
    pub licenses: Vec<License>,
    #[cbor(n(41), default, skip_if = "Enforce::is_none")]
    pub enforce: Enforce,
    /// The most bytes that one user's jobs may take in the controller's memory and store. `None` means no limit.
    #[n(42)]
    pub user_bytes_max: Option<u64>,
    /// The most bytes that one user's checkpoints may take in the vault. `None` means no limit.
    #[n(43)]
    pub user_saved_max: Option<u64>,
    /// Whether mail can be sent. Otherwise no letters are written.
    #[cbor(n(44), default)]
    pub mail: bool,
    /// The memory on each node of a job that asks for none. It takes precedence over `def_mem_per_cpu`.
    #[n(45)]
    pub def_mem_per_node: Option<MemoryMib>,
    /// The defaults for partitions that have none of their own.
    #[cbor(n(46), default, skip_if = "GpuDefaults::is_none")]
    pub for_gpus: GpuDefaults,
    /// Whether jobs are placed without regard to the memory of other jobs.
    #[cbor(n(47), default, skip_if = "std::ops::Not::not")]
    pub memory_uncounted: bool,
    /// A job whose batch script exits with one of these codes is requeued.
    #[cbor(n(48), default, skip_if = "IndexSet::is_empty")]
    pub requeue_exit: IndexSet,
    /// A job whose batch script exits with one of these codes is requeued and held.
    #[cbor(n(49), default, skip_if = "IndexSet::is_empty")]
    pub requeue_exit_hold: IndexSet,
    /// Whether jobs may be requeued only if they ask for it.
    #[cbor(n(50), default, skip_if = "std::ops::Not::not")]
    pub no_requeue: bool,
    /// Whether output files are appended to, unless a job asks otherwise.
    #[cbor(n(51), default, skip_if = "std::ops::Not::not")]
    pub append_output: bool,
    /// `None` means the default weights.
    #[n(52)]
    pub priority: Option<Box<crate::priority::Weights>>,
    /// `None` means that only a lab's jobs preempt, on the lab's machines.
    #[n(53)]
    pub preempt: Option<crate::preempt::PreemptRules>,
    /// The idle time after which a session sleeps. 0 means never, and `None` means [`crate::session::IDLE_S`].
    #[n(54)]
    pub session_idle_s: Option<u64>,
    /// The time without work or input after which a session gives way to a waiting job. `None` and 0 mean never.
    #[n(95)]
    pub session_yield_s: Option<u64>,
    /// `None` if a version before [`crate::version::CALLERS`] recorded these settings.
    #[n(55)]
    pub source: Option<SettingsSource>,
    /// The kinds of data that only operators see in full, sorted.
    #[cbor(n(56), default, skip_if = "Vec::is_empty")]
    pub private_data: Vec<PrivateData>,
    /// `None` means that a job beyond the limits of its partitions is accepted, and waits.
    #[n(57)]
    pub enforce_partition_limits: Option<PartitionCheck>,
    /// `None` means that every node that is down returns to service when it registers.
    #[n(58)]
    pub stay_down: Option<StayDown>,
    #[cbor(n(59), default, skip_if = "StepDefaults::is_none")]
    pub step_defaults: StepDefaults,
    /// The path of the site's `job_submit.lua` on each controller's machine. A relative one is in the cluster's folder.
    #[n(70)]
    pub job_submit: Option<String>,
    /// The smallest part of a node's processors that a job gets.
    #[cbor(n(75), default, skip_if = "CpuUnit::is_thread")]
    pub cpu_unit: CpuUnit,
    /// The switches of the network. Empty means that nodes are chosen without regard to it.
    #[cbor(n(76), default, skip_if = "Vec::is_empty")]
    pub switches: Vec<Switch>,
    /// Whether jobs that start are held to their GPU memory. See [`crate::slice`].
    #[cbor(n(85), default, skip_if = "std::ops::Not::not")]
    pub limit_gpu_memory: bool,
    #[cbor(n(100), default, skip_if = "LocalFolderRule::is_default")]
    pub local_folders: LocalFolderRule,
    /// Whether each account of a desk is welcome as a new person, as in a lab's own cluster. See [`crate::desks`].
    #[cbor(n(101), default, skip_if = "std::ops::Not::not")]
    pub open_sign_in: bool,
}

/// A kind of data that a site can hide from its users. [`crate::authz::Viewer`] has the rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum PrivateData {
    #[n(0)]
    Accounts,
    #[n(1)]
    Jobs,
    #[n(2)]
    Nodes,
    #[n(3)]
    Partitions,
    #[n(4)]
    Reservations,
    #[n(5)]
    Usage,
    #[n(6)]
    Users,
}

impl PrivateData {
    pub const ALL: [Self; 7] =
        [Self::Accounts, Self::Jobs, Self::Nodes, Self::Partitions, Self::Reservations, Self::Usage, Self::Users];

    /// Returns the word by which the configuration names this kind.
    pub fn name(self) -> &'static str {
        match self {
            Self::Accounts => "accounts",
            Self::Jobs => "jobs",
            Self::Nodes => "nodes",
            Self::Partitions => "partitions",
            Self::Reservations => "reservations",
            Self::Usage => "usage",
            Self::Users => "users",
        }
    }

    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }
}

/// The partitions of a job whose limits it must keep to when it is submitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum PartitionCheck {
    #[n(0)]
    Any,
    #[n(1)]
    All,
}

/// The nodes that stay down until an operator resumes them, even if they register again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum StayDown {
    /// A node stays down if an operator has set it down.
    #[n(0)]
    Marked,
    /// A node that was given up for its silence stays down too, unless its machine is lent.
    #[n(1)]
    All,
}

/// The options of a step whose `srun` does not state them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct StepDefaults {
    /// The protocol by which tasks find each other: `pmi2` or `pmix`.
    #[n(0)]
    pub mpi: Option<String>,
    /// Whether a step ends when one of its tasks fails.
    #[cbor(n(1), default)]
    pub kill_on_bad_exit: bool,
    /// The time after the first task's exit at which the others are ended. 0 means never.
    #[cbor(n(2), default)]
    pub wait_s: u64,
}

impl StepDefaults {
    /// Returns true if no default is set.
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }
}

/// The text that settings and partitions were read from, with which each machine compares its own file.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct SettingsSource {
    /// Settings replace only those of the revision before, so two machines cannot overwrite each other unawares.
    #[n(0)]
    pub revision: u64,
    /// The tables of `gpunion.toml` that hold for the whole cluster. Every user can read them.
    #[n(1)]
    pub text: String,
}

/// The resources that a job gets for each of its GPUs, unless it asks for something else.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct GpuDefaults {
    #[n(0)]
    pub cpus: Option<u32>,
    #[n(1)]
    pub memory: Option<MemoryMib>,
}

impl GpuDefaults {
    /// Returns true if neither default is set.
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }
}

/// The rules of accounting that are enforced once there are accounts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Enforce {
    /// Whether a job needs an association.
    #[cbor(n(0), default)]
    pub associations: bool,
    /// Whether limits apply.
    #[cbor(n(1), default)]
    pub limits: bool,
    /// Whether a job's quality of service must be one that its association has.
    #[cbor(n(2), default)]
    pub qos: bool,
    /// Whether a job starts only if its budgets last until its time limit. It is then never stopped for them.
    #[cbor(n(3), default, skip_if = "std::ops::Not::not")]
    pub safe: bool,
}

impl Enforce {
    /// Returns true if nothing is enforced.
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }
}

/// A pool of licences that jobs share.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct License {
    #[n(0)]
    pub name: String,
    /// The number of licences in the pool.
    #[n(1)]
    pub total: u32,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            cluster_name: "gpunion".to_owned(),
            first_job_id: 1,
            // This is the default of Slurm's `MaxJobId`, 67,043,328.
            max_job_id: 0x03ff_0000,
            max_job_count: 1_000_000,
            max_array_size: 1_000_001,
            min_job_age_s: 300,
            kill_wait_s: 30,
            node_down_s: 300,
            def_mem_per_cpu: None,
            request_memory_s: 3600,
            operators: Vec::new(),
            launch_faults_max: 3,
            config_digest: None,
            history_days: None,
            licenses: Vec::new(),
            enforce: Enforce::default(),
            user_bytes_max: None,
            user_saved_max: None,
            mail: false,
            def_mem_per_node: None,
            for_gpus: GpuDefaults::default(),
            memory_uncounted: false,
            limit_gpu_memory: false,
            local_folders: LocalFolderRule::Warn,
            open_sign_in: false,
            requeue_exit: IndexSet::new(),
            requeue_exit_hold: IndexSet::new(),
            no_requeue: false,
            append_output: false,
            priority: None,
            preempt: None,
            session_idle_s: None,
            session_yield_s: None,
            source: None,
            private_data: Vec::new(),
            enforce_partition_limits: None,
            stay_down: None,
            step_defaults: StepDefaults::default(),
            job_submit: None,
            cpu_unit: CpuUnit::Thread,
            switches: Vec::new(),
        }
    }
}
