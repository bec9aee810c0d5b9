//! A job's request: the options of `sbatch`, `srun` or `salloc` as typed values.
//!
//! The client has parsed all of Slurm's notation. Only names and file-name patterns remain as text.

use minicbor::{Decode, Encode};

use crate::{
    Digest, IndexSet, MemoryMib, TimeLimit, TimeMs,
    checkpoint::CheckpointOptions,
    client::Client,
    dependency::Dependency,
    depot::{PinnedImage, Workspace},
    layout::Layout,
    mail,
};

/// The way in which an existing output file is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum OpenMode {
    #[n(0)]
    Truncate,
    #[n(1)]
    Append,
}

/// The amount of memory that a job asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
pub enum MemoryRequest {
    /// The partition's default applies, or else the cluster's.
    #[n(0)]
    #[default]
    Default,
    /// An amount on each node. 0 means all of the node's memory.
    #[n(1)]
    PerNode(#[n(0)] MemoryMib),
    /// An amount for each allocated CPU.
    #[n(2)]
    PerCpu(#[n(0)] MemoryMib),
    /// An amount for each allocated GPU.
    #[n(3)]
    PerGpu(#[n(0)] MemoryMib),
}

/// A request for generic resources of one name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct GresRequest {
    /// The resource's name, such as `gpu`.
    #[n(0)]
    pub name: String,
    /// The resource's type, such as `a100`. `None` accepts any type.
    #[n(1)]
    pub kind: Option<String>,
    /// The number for each node, task or socket, or for the whole job, depending on the field of [`JobSpec`] that holds
    /// the request.
    #[n(2)]
    pub count: u32,
    /// Whether the user omitted the count, which is then 1. Listings repeat the request as it was written.
    #[cbor(n(3), default, skip_if = "is_false")]
    pub bare: bool,
}

/// A request for licences of one name.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct LicenseRequest {
    #[n(0)]
    pub name: String,
    /// `None` means one.
    #[n(1)]
    pub count: Option<u32>,
}

/// The signal that a job receives shortly before its time limit (`sbatch --signal`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct WarnSignal {
    #[n(0)]
    pub signal: i32,
    /// The time between the signal and the limit.
    #[n(1)]
    pub before_s: u32,
    /// If true, only the batch script receives the signal. Otherwise only the steps do.
    #[n(2)]
    pub batch_only: bool,
}

/// The tasks of a job array.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ArrayRequest {
    #[n(0)]
    pub tasks: IndexSet,
    /// The most tasks that may run at the same time. `None` means unlimited.
    #[n(1)]
    pub max_running: Option<u32>,
}

/// The request of one job, or of one component of a heterogeneous job.
///
/// Fields are only ever added, each with a new number.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct JobSpec {
    #[n(0)]
    #[cbor(default)]
    pub name: String,
    /// The partitions to try, in this order. Empty means the cluster's default partition.
    #[cbor(n(1), default, skip_if = "Vec::is_empty")]
    pub partitions: Vec<String>,
    #[n(2)]
    pub account: Option<String>,
    #[n(3)]
    pub qos: Option<String>,
    /// The user's free text.
    #[n(4)]
    pub comment: Option<String>,
    #[n(5)]
    pub wckey: Option<String>,
    /// The absolute path of the job's working folder.
    #[cbor(n(6), default)]
    pub work_dir: String,
    /// The file-name pattern for standard input.
    #[n(7)]
    pub std_in: Option<String>,
    /// The file-name pattern for standard output.
    #[n(8)]
    pub std_out: Option<String>,
    /// The file-name pattern for standard error. `None` means the same file as standard output.
    #[n(9)]
    pub std_err: Option<String>,
    #[n(10)]
    pub open_mode: Option<OpenMode>,
    /// `None` means the partition's default. [`crate::job::Job::time_limit`] has the limit in force.
    #[n(11)]
    pub time_limit: Option<TimeLimit>,
    /// The shortest time limit that the job accepts in order to start earlier.
    #[n(12)]
    pub time_min: Option<TimeLimit>,
    /// The earliest start.
    #[n(13)]
    pub begin: Option<TimeMs>,
    /// The latest end. A job that cannot meet it is ended.
    #[n(14)]
    pub deadline: Option<TimeMs>,
    /// The fewest nodes. `None` means 1.
    #[n(15)]
    pub nodes_min: Option<u32>,
    /// The most nodes.
    #[n(16)]
    pub nodes_max: Option<u32>,
    #[n(17)]
    pub ntasks: Option<u32>,
    #[n(18)]
    pub ntasks_per_node: Option<u32>,
    #[n(19)]
    pub cpus_per_task: Option<u32>,
    #[cbor(n(20), default)]
    pub memory: MemoryRequest,
    /// The least temporary disk space that each node must have.
    #[n(21)]
    pub tmp_disk: Option<MemoryMib>,
    /// Generic resources for each node (`--gres`).
    #[cbor(n(22), default, skip_if = "Vec::is_empty")]
    pub gres: Vec<GresRequest>,
    /// Each node must have all of these features.
    #[cbor(n(23), default, skip_if = "Vec::is_empty")]
    pub features: Vec<String>,
    /// The nodes that the job must get, or among which it chooses. See [`JobSpec::named_nodes`].
    #[cbor(n(24), default, skip_if = "Vec::is_empty")]
    pub node_list: Vec<String>,
    /// The nodes that the job must not get.
    #[cbor(n(25), default, skip_if = "Vec::is_empty")]
    pub exclude: Vec<String>,
    /// Whether the job gets whole nodes, which it shares with no other job.
    #[cbor(n(26), default)]
    pub exclusive: bool,
    /// Whether the job's nodes must be consecutive.
    #[cbor(n(27), default)]
    pub contiguous: bool,
    /// Whether the job was submitted with a hold. [`crate::job::Job::hold`] has the current one.
    #[cbor(n(28), default)]
    pub hold: bool,
    /// The amount that is subtracted from the priority. Only operators may make it negative.
    #[cbor(n(29), default)]
    pub nice: i32,
    /// A priority that replaces the computed one, or 0 to hold the job. See [`crate::job::Job::fixed_priority`].
    #[n(30)]
    pub priority: Option<u32>,
    /// Whether the job may be started again from its beginning, as after a node failure. `None` means the cluster's
    /// default.
    #[n(31)]
    pub requeue: Option<bool>,
    #[n(32)]
    pub warn: Option<WarnSignal>,
    /// Set if the job is an array.
    #[n(33)]
    pub array: Option<ArrayRequest>,
    /// The image's name in a registry, or the path of an OCI layout or a tarball. `None` means the site's root
    /// filesystem.
    #[n(34)]
    pub container_image: Option<String>,
    /// Extra mounts, each as `source:destination[:flags]`.
    #[cbor(n(35), default, skip_if = "Vec::is_empty")]
    pub container_mounts: Vec<String>,
    /// The working folder inside the container.
    #[n(36)]
    pub container_workdir: Option<String>,
    /// The script's path as the user wrote it. `None` for `--wrap` and for a script from standard input.
    #[n(37)]
    pub command: Option<String>,
    /// The script's arguments.
    #[cbor(n(38), default, skip_if = "Vec::is_empty")]
    pub args: Vec<String>,
    /// The whole command line of the submission.
    #[n(39)]
    pub submit_line: Option<String>,
    /// The submitter's file mode mask.
    #[n(40)]
    pub umask: Option<u32>,
    /// The host from which the job was submitted.
    #[n(41)]
    pub submit_host: Option<String>,
    /// The session id of the submitting process.
    #[n(42)]
    pub submit_sid: Option<u32>,
    /// Whether the job's tasks may outnumber its CPUs.
    #[cbor(n(43), default)]
    pub overcommit: bool,
    /// The value of `--oversubscribe`. Listings show it, but the planner does not read it.
    #[n(44)]
    pub oversubscribe: Option<bool>,
    #[n(45)]
    pub reservation: Option<String>,
    /// The submitter's resource limits, each as the resource's number for `getrlimit` and its soft limit.
    #[cbor(n(46), default, skip_if = "Vec::is_empty")]
    pub rlimits: Vec<(u32, u64)>,
    /// The dependency as it was requested. [`crate::job::Job::dependency`] has the conditions that are still open.
    #[n(47)]
    pub dependency: Option<Dependency>,
    /// Whether the job is ended once its dependency can no longer be met.
    #[n(48)]
    pub kill_on_invalid_dep: Option<bool>,
    /// Licences for the whole job.
    #[cbor(n(49), default, skip_if = "Vec::is_empty")]
    pub licenses: Vec<LicenseRequest>,
    /// The fewest CPUs on each node.
    #[n(50)]
    pub mincpus: Option<u32>,
    /// Whether the job continues when it loses a node.
    #[n(51)]
    pub no_kill: Option<bool>,
    /// Whether the job is spread over as many nodes as possible.
    #[cbor(n(52), default, skip_if = "is_false")]
    pub spread: bool,
    /// Nodes with all of these features are used if they are free.
    #[cbor(n(53), default, skip_if = "Vec::is_empty")]
    pub prefer: Vec<String>,
    /// Free text for external schedulers.
    #[n(54)]
    pub extra: Option<String>,
    /// The features of the node that runs the script. Each must also be in `features` or `feature_sets`.
    #[cbor(n(55), default, skip_if = "Vec::is_empty")]
    pub batch_features: Vec<String>,
    /// The requirements on sockets, cores and threads.
    #[cbor(n(56), default, skip_if = "Layout::is_empty")]
    pub layout: Layout,
    /// Generic resources for the whole job (`--gpus`).
    #[cbor(n(57), default, skip_if = "Vec::is_empty")]
    pub gres_total: Vec<GresRequest>,
    /// Generic resources for each task.
    #[cbor(n(58), default, skip_if = "Vec::is_empty")]
    pub gres_per_task: Vec<GresRequest>,
    /// Generic resources for each socket of `layout`.
    #[cbor(n(59), default, skip_if = "Vec::is_empty")]
    pub gres_per_socket: Vec<GresRequest>,
    #[n(60)]
    pub cpus_per_gpu: Option<u32>,
    #[n(61)]
    pub ntasks_per_gpu: Option<u32>,
    /// The value of `--gres-flags`: true for `enforce-binding`, false for `disable-binding`. It is only shown.
    #[n(62)]
    pub gres_binding: Option<bool>,
    /// The unparsed value of `--tres-bind`, which binds tasks to GPUs.
    #[n(63)]
    pub tres_bind: Option<String>,
    /// Alternative sets of features. Each node must have one whole set in addition to `features`, unless this is empty.
    #[cbor(n(64), default, skip_if = "Vec::is_empty")]
    pub feature_sets: Vec<Vec<String>>,
    /// The constraint as the user wrote it, if `features` alone does not reproduce it.
    #[n(65)]
    pub features_text: Option<String>,
    /// An operator's free text.
    #[n(92)]
    pub admin_comment: Option<String>,
    /// Whether all nodes must have the same one of `feature_sets`.
    #[cbor(n(93), default, skip_if = "is_false")]
    pub features_same: bool,
    /// The digest of the blob with the request's [`crate::long_parts::LongParts`], whose fields are then empty here. Only the
    /// controller sets it.
    #[n(94)]
    pub long: Option<Digest>,
    /// Set for an allocation that a client holds, and in which no batch script runs.
    #[n(95)]
    pub client: Option<Client>,
    /// The job's checkpoint options. `None` means those of its partition.
    #[n(96)]
    pub checkpoint: Option<CheckpointOptions>,
    /// Whether an evicted job returns to its machine when that is lent again.
    #[cbor(n(97), default, skip_if = "is_false")]
    pub prefer_home: bool,
    #[n(98)]
    pub mail: Option<mail::MailOptions>,
    /// The least memory that each of the job's GPUs must have.
    #[n(99)]
    pub vram: Option<MemoryMib>,
    /// The image to which `container_image` was resolved. `None` if that is a path on the job's nodes.
    #[n(100)]
    pub image: Option<Box<PinnedImage>>,
    /// Set if the job is sealed, and so works on a copy of `work_dir`.
    #[n(101)]
    pub workspace: Option<Box<Workspace>>,
    /// Whether the job must not be sealed, even in a partition that seals jobs by default.
    #[cbor(n(102), default, skip_if = "is_false")]
    pub needs_home: bool,
    /// Whether the job is an interactive session. See [`crate::session`].
    #[cbor(n(103), default, skip_if = "is_false")]
    pub session: bool,
    /// Whether the job's script and tasks see themselves as root in its image.
    #[cbor(n(104), default, skip_if = "is_false")]
    pub container_remap_root: bool,
    /// Whether the job's client gives up unless it gets nodes soon, as with `--immediate`.
    #[cbor(n(105), default, skip_if = "is_false")]
    pub immediate: bool,
    /// The limits that `--propagate` names, with one bit for each resource's number. `None` leaves the choice to the
    /// job's nodes.
    #[n(120)]
    pub propagate: Option<u16>,
    /// Whether the site's filter has written this request, which may then hold what only operators can ask for. Only
    /// the controller sets it, after it has checked the user's own request. It is cleared when the job is accepted.
    #[cbor(n(110), default, skip_if = "is_false")]
    pub is_filtered: bool,
    /// Set for a job that comes from its user's table of recurring jobs. Only the state machine sets it.
    #[n(130)]
    pub cron: Option<Box<crate::cron::Recurrence>>,
    /// The CPUs of the whole job, after a change has requested them. Only the state machine sets it.
    #[n(140)]
    pub cpus_total: Option<u32>,
    /// Whether the job shares its nodes only with jobs of the same user. See [`crate::tenant`].
    #[cbor(n(150), default, skip_if = "is_false")]
    pub exclusive_user: bool,
    /// The options of the job's partition at the submission, if they are `best` and `checkpoint` is `None`. Only the
    /// state machine sets it.
    #[n(160)]
    pub default_checkpoint: Option<CheckpointOptions>,
    #[n(161)]
    pub resume: Option<Box<crate::training::Resumption>>,
    /// Whether the job is a rehearsal. See [`crate::rehearsal`].
    #[cbor(n(162), default, skip_if = "is_false")]
    pub is_rehearsal: bool,
    /// The fewest GPUs on each node that the job accepts, if those of `gres` are not free.
    #[n(163)]
    pub gpus_min: Option<u32>,
    /// `None` if `work_dir` is shared, or the submitter has no such folder.
    #[n(170)]
    pub local_folder: Option<Box<crate::local_folder::LocalFolder>>,
    /// A plain job with this runs only on that desk, and a sealed one delivers only there.
    #[n(171)]
    pub desk: Option<Box<crate::desks::DeskOrigin>>,
}

fn is_false(value: &bool) -> bool {
    !value
}

impl JobSpec {
    /// Returns false if `--propagate` leaves out the resource limit with this number.
    pub fn propagates(&self, resource: u32) -> bool {
        self.propagate.is_none_or(|set| resource < u16::BITS && set & (1 << resource) != 0)
    }

    /// Returns the fewest nodes that the job accepts, which is at least 1.
    pub fn nodes_min(&self) -> u32 {
        self.nodes_min.unwrap_or(1).max(1)
    }

    /// Returns `node_list` as `(required, candidates)`, of which at least one is empty.
    ///
    /// If the list has more nodes than the job needs, the job's nodes are chosen among them. Otherwise all are
    /// required.
    pub fn named_nodes(&self) -> (&[String], &[String]) {
        let has_choice = self.node_list.len() as u64 > u64::from(self.nodes_min());
        if has_choice { (&[], &self.node_list) } else { (&self.node_list, &[]) }
    }

    /// Returns the number of tasks. Without `ntasks`, each of the fewest nodes counts with `ntasks_per_node`, or with
    /// one.
    pub fn tasks(&self) -> u32 {
        self.ntasks.unwrap_or_else(|| self.nodes_min().saturating_mul(self.ntasks_per_node.unwrap_or(1))).max(1)
    }

    /// Returns the number of tasks that the allocation must have room for, or `None` if it follows from the nodes.
    ///
    /// As in Slurm, `cpus_total` adds room only to a job that says nothing about its tasks, and no step runs more tasks
    /// because of it.
    pub fn task_slots(&self) -> Option<u32> {
        let Some(cpus) = self.cpus_total else { return self.ntasks };
        if self.ntasks.is_some() || self.ntasks_per_node.is_some() || !self.gres_per_task.is_empty() {
            return self.ntasks;
        }
        Some(cpus.div_ceil(self.cpus_per_task())).filter(|slots| *slots > self.nodes_min())
    }

    /// Returns the feature sets of which all nodes must have the same one. It is empty if each node may have its own.
    pub fn common_sets(&self) -> impl Iterator<Item = &Vec<String>> {
        let sets = if self.features_same { self.feature_sets.as_slice() } else { &[] };
        sets.iter()
    }

    /// Returns the fewest CPUs that the tasks on one node need. `mincpus` is not considered.
    pub fn cpus_on_one_node_min(&self) -> u32 {
        let tasks = self.ntasks_per_node.unwrap_or(1).max(1);
        if self.overcommit { 1 } else { self.cpus_per_task().saturating_mul(tasks) }
    }

    /// Returns the CPUs for each task, which is at least 1.
    pub fn cpus_per_task(&self) -> u32 {
        self.cpus_per_task.unwrap_or(1).max(1)
    }
}
