//! Settings of the cluster that `apply` needs; proposed from the configuration file by the leader.

use minicbor::{Decode, Encode};

use crate::{Digest, IndexSet, MemoryMib};

/// Settings. Fields are only ever added, each with a new number.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Settings {
    /// The cluster's name.
    #[n(0)]
    pub cluster_name: String,
    /// The first job's number.
    #[n(1)]
    pub first_job_id: u32,
    /// Job numbers end here.
    #[n(2)]
    pub max_job_id: u32,
    /// Most jobs at a time.
    #[n(3)]
    pub max_job_count: u32,
    /// One more than the highest task number of an array, and the most tasks of one.
    #[n(4)]
    pub max_array_size: u32,
    /// How long an ended job stays in the queue's records, in seconds.
    #[n(5)]
    pub min_job_age_s: u64,
    /// Between SIGTERM and SIGKILL, in seconds.
    #[n(6)]
    pub kill_wait_s: u64,
    /// A node without contact for this long is down, in seconds; 0: never.
    #[n(7)]
    pub node_down_s: u64,
    /// Memory for each CPU of a job that names none; the whole node's if not given.
    #[n(8)]
    pub def_mem_per_cpu: Option<MemoryMib>,
    /// How long request ids are remembered, in seconds.
    #[n(9)]
    pub request_memory_s: u64,
    /// Users, besides root, who may do everything.
    #[cbor(n(10), default)]
    pub operators: Vec<u32>,
    /// A job is held once this many of its runs were lost to faults of their nodes, with no new checkpoint in between.
    #[n(11)]
    pub launch_faults_max: u32,
    /// Digest of the configuration that was last proposed: partitions that a command changed stay changed over a restart, until
    /// the file itself changes.
    #[n(12)]
    pub config_digest: Option<Digest>,
    /// Records of ended jobs are kept for so many days; for ever if not given.
    #[n(40)]
    pub history_days: Option<u32>,
    /// Licences, in the order of names.
    #[cbor(n(13), default, skip_if = "Vec::is_empty")]
    pub licenses: Vec<License>,
    /// What of accounting is enforced once there are accounts.
    #[cbor(n(41), default, skip_if = "Enforce::is_none")]
    pub enforce: Enforce,
    /// Most that the jobs of one user may take in memory and in the store, in bytes. `None` means no limit.
    #[n(42)]
    pub user_bytes_max: Option<u64>,
    /// What the checkpoints of one user's jobs may take in the vault, in bytes. `None` means no limit.
    #[n(43)]
    pub user_saved_max: Option<u64>,
    /// There is a way to send mail: letters are written.
    #[cbor(n(44), default)]
    pub mail: bool,
    /// Memory on each node of a job that names none; goes before `def_mem_per_cpu`.
    #[n(45)]
    pub def_mem_per_node: Option<MemoryMib>,
    /// For partitions that have none of their own.
    #[cbor(n(46), default, skip_if = "GpuDefaults::is_none")]
    pub for_gpus: GpuDefaults,
    /// Jobs are placed without regard to the memory of other jobs.
    #[cbor(n(47), default, skip_if = "std::ops::Not::not")]
    pub memory_uncounted: bool,
    /// A batch script that ends with one of these codes is requeued.
    #[cbor(n(48), default, skip_if = "IndexSet::is_empty")]
    pub requeue_exit: IndexSet,
    /// One that ends with one of these is requeued and held.
    #[cbor(n(49), default, skip_if = "IndexSet::is_empty")]
    pub requeue_exit_hold: IndexSet,
    /// Only jobs that ask for it may be requeued.
    #[cbor(n(50), default, skip_if = "std::ops::Not::not")]
    pub no_requeue: bool,
    /// Output files are appended to, unless a job asks otherwise.
    #[cbor(n(51), default, skip_if = "std::ops::Not::not")]
    pub append_output: bool,
    /// If not given, the default ones hold.
    #[n(52)]
    pub priority: Option<Box<crate::priority::Weights>>,
    /// If not given, only a lab's jobs preempt, on its machines.
    #[n(53)]
    pub preempt: Option<crate::preempt::Rules>,
    /// After so many idle seconds a session sleeps; 0: never. If not given, [`crate::session::IDLE_S`].
    #[n(54)]
    pub session_idle_s: Option<u64>,
    /// `None` if a version before [`crate::version::SETTINGS_SOURCE`] recorded these settings.
    #[n(55)]
    pub source: Option<SettingsSource>,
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

/// What a job gets for each of its GPUs unless it asks for something else.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct GpuDefaults {
    /// CPUs.
    #[n(0)]
    pub cpus: Option<u32>,
    /// Memory.
    #[n(1)]
    pub memory: Option<MemoryMib>,
}

impl GpuDefaults {
    /// True if there are none.
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }
}

/// What of accounting is enforced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Enforce {
    /// Jobs need an association.
    #[cbor(n(0), default)]
    pub associations: bool,
    /// Limits hold.
    #[cbor(n(1), default)]
    pub limits: bool,
    /// Jobs need a quality of service that their association has.
    #[cbor(n(2), default)]
    pub qos: bool,
}

impl Enforce {
    /// True if nothing is enforced.
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }
}

/// A licence that jobs share.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct License {
    /// Its name.
    #[n(0)]
    pub name: String,
    /// How many there are.
    #[n(1)]
    pub total: u32,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            cluster_name: "gpunion".to_owned(),
            first_job_id: 1,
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
            requeue_exit: IndexSet::new(),
            requeue_exit_hold: IndexSet::new(),
            no_requeue: false,
            append_output: false,
            priority: None,
            preempt: None,
            session_idle_s: None,
            source: None,
        }
    }
}
