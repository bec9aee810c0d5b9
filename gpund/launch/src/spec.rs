//! The launch: everything that a job's supervisor needs to know, in one file, `launch.json`.
//!
//! The daemon writes it (see [`super::folder::JobDir::prepare`]), and `gpund-shim` reads it. Paths in it are final:
//! patterns such as `%j` have been expanded. A job outlives upgrades, so every later field has a default.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use gpun_core::node::signature;
use gpun_init::Task;
use gpund_sys::device::Device;
use gpund_sys::identity::Identity;
use gpund_sys::slot::Slot;
use gpund_sys::text::RawText;
use serde::{Deserialize, Serialize};

use super::gpus::JobGpus;
use super::node_folders::NodeFolders;
use super::project::{ACTIVATION_SCRIPT, DataMount, Environment, Project};
use super::training::TrainingSpec;

/// How long a job waits for an unreachable vault or depot, so that it need not start over.
pub const UNREACHABLE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(600);

/// The name of the file beside [`Sealed::stage`] which proves that a sealed job has started on this machine. If it is
/// removed, the nodes run another trial.
pub const SEALING_PROOF: &str = "sealing.proof";

/// The description of a job's attempt on this node. It is serialised as `launch.json` in the job's folder.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LaunchSpec {
    pub job_id: u32,
    /// The number of the attempt. `(job_id, attempt)` is unique for ever.
    pub attempt: u32,
    /// This node's name, which is also the host name in the container.
    pub node_name: String,
    /// The user and groups as which the job runs.
    pub identity: Identity,
    /// The script's working directory. If it cannot be entered, the script starts in `/tmp` with a warning in its
    /// output.
    pub work_dir: RawText,
    /// The script's arguments, without the script itself.
    pub args: Vec<RawText>,
    /// The whole environment of the script as `NAME=value`; nothing is inherited from gpund.
    pub env: Vec<RawText>,
    pub stdio: Stdio,
    /// The script's file mode creation mask.
    pub umask: u32,
    /// Soft limits, clamped to the node's hard ones.
    pub rlimits: Vec<Rlimit>,
    pub limits: Limits,
    pub root: Root,
    #[serde(default)]
    pub folders: NodeFolders,
    /// Further bind mounts, applied in this order after the root's own.
    pub mounts: Vec<Mount>,
    /// The parent of the job's cgroup, such as `/gpun_c1_n1`. It is absolute in every hierarchy, and unique to the
    /// node.
    pub cgroup_parent: String,
    /// The OCI runtime.
    pub runc: PathBuf,
    /// The supervisor starts a plain container itself, without the runtime.
    #[serde(default)]
    pub direct_start: bool,
    /// The pid after which the container's processes are numbered, if the daemon has chosen one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_pid: Option<u64>,
    /// The argument of `runc --root`, a folder that belongs to this node alone.
    pub runc_root: PathBuf,
    /// The node's folder for what its jobs share: unpacked images and root skeletons. It is created when missing.
    pub share: PathBuf,
    /// The static `gpun-init` as written by `gpund::container::embed::install_init`.
    pub init: PathBuf,
    /// There is no script: the container is held until it is told to end.
    #[serde(default)]
    pub hold: bool,
    /// How long tasks of steps may take to end after the script, in seconds.
    #[serde(default)]
    pub kill_wait_s: u32,
    /// The name of a further container of the job, or `None` for its first. See `gpund::step::own_container`.
    #[serde(default)]
    pub part: Option<String>,
    /// Names and addresses of the job's nodes.
    #[serde(default)]
    pub hosts: Vec<(String, IpAddr)>,
    /// Empty if the job is sealed, or if the controller is of an earlier version.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub job_nodes: Vec<JobNode>,
    #[serde(default)]
    pub hooks: Hooks,
    #[serde(default)]
    pub means: CheckpointTools,
    /// The manifest of the checkpoint from which the job continues, or `None` if it starts from its beginning.
    #[serde(default)]
    pub resume: Option<String>,
    /// The manifest of the checkpoint before `resume`.
    #[serde(default)]
    pub resume_before: Option<String>,
    /// The address of the node that saved `resume`, in case the vault is not shared.
    #[serde(default)]
    pub resume_at: Option<SocketAddr>,
    #[serde(default)]
    pub moves: MoveFacts,
    /// The job is charged to the lab that owns the node.
    #[serde(default)]
    pub is_of_lab: bool,
    /// The job's GPUs, if the node has found them.
    #[serde(default)]
    pub gpus: Option<JobGpus>,
    /// The socket that leads to the depot. It is empty for the doctor's sealed job, whose files stay on the node.
    #[serde(default)]
    pub depot: PathBuf,
    /// Set if the job is sealed, and so has none of this machine's users and files. `identity` then holds the ids that
    /// its user has on this machine, outside of the container.
    #[serde(default)]
    pub sealed: Option<Sealed>,
    /// Set for a job with `--checkpoint=training`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub training: Option<TrainingSpec>,
}

/// The parts that a sealed job gets in place of the machine's users and files.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sealed {
    /// The range of this machine's user and group ids that the job uses.
    pub slot: Slot,
    /// An empty folder that anybody can reach. In the supervisor's mount namespace it holds all that the runtime needs,
    /// because the runtime does a part of its work under ids that belong to no user of this machine.
    pub stage: PathBuf,
    /// The `gpun` program that the job gets.
    pub gpun: PathBuf,
    /// The machine's folders that the job may read: the name below `/offers`, and the path on the machine.
    pub offers: Vec<(String, String)>,
    #[serde(default)]
    pub project: Project,
}

/// An image that is stored in the depot.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct DepotImage {
    /// See [`gpun_core::depot::PinnedImage::digest`].
    pub digest: [u8; 32],
    /// The image is a file or folder that the job's user has sent.
    pub is_sent: bool,
}

impl DepotImage {
    /// Decodes a [`gpun_core::depot::PinnedImage`] as the wire carries it. Returns `None` if it is empty or invalid.
    pub fn read(pinned: &[u8]) -> Option<Self> {
        let pinned: gpun_core::depot::PinnedImage = gpun_proto::decode(pinned).ok()?;
        Some(Self { digest: pinned.digest.0, is_sent: pinned.is_sent })
    }
}

/// The facts about how a job came to this node, and how it can leave.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MoveFacts {
    /// A line for the job's standard error that says how it continues. `{time}` is filled in.
    pub notice: String,
    /// The job has not run since its checkpoint.
    pub is_latest: bool,
    /// [`LaunchSpec::resume_before`] is a newer checkpoint, to which the job falls back if the restore fails.
    pub keeps_newer: bool,
    /// The number of the job's nodes. 0 means that the controller is of an earlier version.
    pub nodes: u32,
    /// The job saves its work itself.
    pub by_itself: bool,
    /// The host name that the job's processes know, if they started on another node.
    pub first_node: String,
    /// The job is a session: the parts that cannot be saved are ended, and the rest moves.
    pub session: bool,
    /// The job's supervisor is of a version that heeds `Sent::stays_whole`.
    pub can_stay_whole: bool,
    /// If the job reads a file that was changed between these Unix milliseconds, it has resumed.
    pub earlier_runs_ms: Option<(u64, u64)>,
    /// The controller must know whether the job has written a file.
    pub watches_writes: bool,
    /// No other machine could restore the job. See [`gpun_core::State::restart_risk`].
    pub prefers_signal: bool,
    /// Some machine could only start it again.
    pub may_start_again: bool,
    /// The manifest of a [`gpun_core::spare::Spare`], and the Unix milliseconds until which it is kept.
    pub spare: Option<(String, u64)>,
    /// See [`gpun_core::job::Job::wait_for_source_s`].
    pub source_wait_s: Option<u64>,
}

/// A node on which the job's `ssh` enters the job.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct JobNode {
    pub name: String,
    /// In a heterogeneous job, this is the component that has the node.
    pub job_id: u32,
    /// The machine's host name and address, unchecked.
    pub aliases: Vec<String>,
}

/// The script's standard streams. They are opened inside the container, as the user.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Stdio {
    pub stdin: RawText,
    pub stdout: RawText,
    /// If this is the same path as `stdout`, the two share a descriptor.
    pub stderr: RawText,
    pub open_mode: OpenMode,
}

/// The way in which an existing output file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OpenMode {
    Truncate,
    Append,
}

/// A soft resource limit.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Rlimit {
    /// The name in upper case without `RLIMIT_`, such as `NOFILE`.
    pub name: String,
    /// The soft limit in the limit's own unit. `u64::MAX` means unlimited.
    pub soft: u64,
}

/// Names of Linux resource limits, by their numbers.
#[rustfmt::skip]
const RLIMITS: [&str; 16] = [
    "CPU", "FSIZE", "DATA", "STACK", "CORE", "RSS", "NPROC", "NOFILE", "MEMLOCK", "AS", "LOCKS", "SIGPENDING",
    "MSGQUEUE", "NICE", "RTPRIO", "RTTIME",
];

impl Rlimit {
    /// Returns `None` for a number that Linux does not have.
    pub fn new(number: u32, soft: u64) -> Option<Self> {
        Some(Self { name: (*RLIMITS.get(number as usize)?).to_owned(), soft })
    }

    /// Returns the limit's number for `setrlimit`.
    pub fn number(&self) -> Option<u32> {
        RLIMITS.iter().position(|name| *name == self.name).map(|index| index as u32)
    }
}

/// The resources that the container may use.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Limits {
    /// `None` means no limit and the default weight.
    pub cpu: Option<CpuLimit>,
    /// The job's CPUs that the kernel numbers otherwise than the controller. See [`gpun_core::cpus::to_kernel`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cpu_numbers: Vec<(u32, u32)>,
    /// The limit on memory and swap together. `None` means unlimited.
    pub memory_mib: Option<u64>,
    /// The MiB that the job may use of each GPU that it shares, by UUID. See [`gpun_core::slice`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub gpu_slices: BTreeMap<String, u64>,
    /// The limit on the number of processes and threads.
    pub pids_max: Option<u32>,
    /// The device files that the job may open, in addition to those that every container has. They come only from the
    /// node's own configuration.
    #[serde(default)]
    pub devices: Vec<PathBuf>,
    /// The devices that the job has in common with the node's other users, such as `/dev/fuse`. A sealed job has none.
    #[serde(default)]
    pub shared_devices: Vec<Device>,
    /// The space that the job asked for with `--tmp`. It may write this much to its private folders in any case.
    #[serde(default)]
    pub tmp_mib: u64,
    /// The most bytes that all unpacked images and cached data may take together. `None` means unlimited.
    #[serde(default)]
    pub image_cache: Option<u64>,
    /// The most bytes that the job may write on this machine, whatever it has asked for.
    #[serde(default)]
    pub disk_max: Option<u64>,
    /// The share of the disk's free space that the job's image may take. `None` means
    /// `gpund_store::image::IMAGE_PERCENT`.
    #[serde(default)]
    pub image_percent: Option<u32>,
    /// See [`gpun_core::lending::SealedAccess::profiling`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_profile: bool,
}

/// The CPUs of a job.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CpuLimit {
    /// The number of CPUs, which is the job's weight among the node's jobs.
    pub count: u32,
    /// The job also gets no more than `count` CPUs. This is `false` on a node whose CPUs are not real ones, unless it
    /// has a policy.
    pub quota: bool,
    /// The CPUs to which the job is bound, in the kernel's numbers, such as `0-3,8`. `None` means any. It is set only
    /// where the CPUs are real.
    pub list: Option<String>,
}

/// The container's root file system.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Root {
    /// The host's system folders read-only, a private `/tmp` and `/var/tmp`, the job's own folders, and what
    /// [`LaunchSpec::folders`] adds.
    Host {
        /// Host folders bound writable at their own path when they exist, such as `/home` and `/scratch`.
        writable: Vec<PathBuf>,
    },
    /// An image from a local file.
    Image(ImageRoot),
}

/// A root file system made from an image. The defaults are those of Pyxis.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ImageRoot {
    /// An OCI layout folder, an `oci-archive` tarball or a `docker save` tarball; tarballs may be gzipped.
    pub path: PathBuf,
    /// Selects an image if the layout or archive holds several, by its tag or `org.opencontainers.image.ref.name`.
    pub tag: Option<String>,
    /// The digest that the manifest (OCI) or the config (`docker save`) must have, as `sha256:...`.
    pub digest: Option<String>,
    /// The root file system cannot be written.
    pub read_only: bool,
    /// The job's script and tasks see themselves as root, and own root's files in the image whatever its `USER` is.
    /// They gain no rights outside.
    #[serde(default)]
    pub remap_root: bool,
    /// The image's entrypoint is started with the script as its argument.
    pub entrypoint: bool,
    /// The user's home is bound writable.
    pub mount_home: bool,
    /// The script's working directory. `None` means that of the image, or else `/`.
    pub work_dir: Option<RawText>,
    /// Variables for which the job's value wins over the image's.
    pub env_override: Vec<String>,
    /// Set if the image comes from the depot. `path` is then only its name.
    #[serde(default)]
    pub in_depot: Option<DepotImage>,
}

/// A bind mount of a file or folder of the host.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Mount {
    /// An absolute path on the host.
    pub source: RawText,
    /// An absolute path in the container.
    pub target: RawText,
    pub read_only: bool,
    /// A missing source is skipped rather than an error.
    pub optional: bool,
    /// The user asked for this mount, so it is refused if that user cannot reach the source.
    pub by_user: bool,
}

impl LaunchSpec {
    /// Returns the prefix of messages to the job's user.
    pub fn signature(&self) -> String {
        let host = nix::unistd::gethostname().unwrap_or_default();
        signature(&self.node_name, &host.to_string_lossy())
    }

    /// Returns a task that has only a prolog and an epilog. A job in an image does not get the site's, because the
    /// machine's programs do not exist there. A conda environment is activated by a prolog.
    pub fn task_with_hooks(&self) -> Task {
        if self.has_conda_environment() {
            let prolog = format!("{}/{ACTIVATION_SCRIPT}", gpun_init::RUN_DIR).into_bytes();
            return Task { prolog, ..Task::default() };
        }
        if matches!(self.root, Root::Image(_)) {
            return Task::default();
        }
        let [prolog, epilog] = [&self.hooks.task_prolog, &self.hooks.task_epilog]
            .map(|program| program.clone().unwrap_or_default().into_os_string().into_encoded_bytes());
        Task { prolog, epilog, ..Task::default() }
    }

    /// Returns the job's uid and gid, as the cluster and the job itself see them.
    pub fn user(&self) -> (u32, u32) {
        match self.slot() {
            Some(slot) => (slot.uid, slot.gid),
            None => (self.identity.uid, self.identity.gid),
        }
    }

    /// Returns the ids of a sealed job, or `None` for any other.
    pub fn slot(&self) -> Option<Slot> {
        self.sealed.as_ref().map(|sealed| sealed.slot)
    }

    /// Returns the data folders of a sealed job, in the order of mounting.
    pub fn data_folders(&self) -> &[DataMount] {
        match &self.sealed {
            Some(sealed) => &sealed.project.folders,
            None => &[],
        }
    }

    pub fn environment(&self) -> Option<&Environment> {
        self.sealed.as_ref()?.project.environment.as_ref()
    }

    pub fn has_conda_environment(&self) -> bool {
        matches!(self.environment(), Some(Environment::Conda(_)))
    }

    /// Returns true if the job's root consists of the node's own folders.
    pub fn has_node_folders(&self) -> bool {
        matches!(self.root, Root::Host { .. }) && self.sealed.is_none()
    }

    pub fn node_dir(&self) -> &Path {
        self.share.parent().unwrap_or(&self.share)
    }

    /// Returns whether the launch names a [socket of the depot](Self::depot).
    pub fn has_depot(&self) -> bool {
        !self.depot.as_os_str().is_empty()
    }

    /// Connects to the depot for this attempt.
    pub fn open_depot(&self) -> std::io::Result<gpun_depot::client::Depot> {
        gpun_depot::client::Depot::for_node(&self.depot, self.job_id, self.attempt)
    }

    /// Returns the job's GPUs, if its container is [equipped](JobGpus::is_equipped) for them.
    pub fn equipped(&self) -> Option<&JobGpus> {
        self.gpus.as_ref().filter(|given| given.is_equipped)
    }

    /// Returns the cluster's folder on this machine, which is the one mount that the user did not ask for.
    pub fn cluster_dir(&self) -> Option<&Path> {
        self.mounts.iter().find(|mount| !mount.by_user).map(|mount| mount.source.as_path())
    }

    /// Returns the address at which other nodes reach this one.
    pub fn own_address(&self) -> Option<IpAddr> {
        self.hosts.iter().find(|(name, _)| *name == self.node_name).map(|(_, address)| *address)
    }

    /// Returns the container's id in `runc_root`.
    pub fn container_id(&self) -> String {
        let job = format!("job_{}.{}", self.job_id, self.attempt);
        match &self.part {
            Some(part) => format!("{job}.{part}"),
            None => job,
        }
    }

    /// Returns the job's cgroup in every hierarchy: `<cgroup_parent>/job_<id>`. The attempt is not part of it: two
    /// attempts of one job never run at once on a node, and scripts read the job's id from the path.
    pub fn cgroup(&self) -> String {
        let job = format!("{}/job_{}", self.cgroup_parent.trim_end_matches('/'), self.job_id);
        match &self.part {
            Some(part) => format!("{job}/{part}"),
            None => job,
        }
    }
}

/// The tools with which a node saves and restores jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointTools {
    /// The `criu` program, or `None` if it is not installed.
    pub criu: Option<PathBuf>,
    #[serde(flatten)]
    pub vault: VaultLocation,
}

/// The owner's programs and rules around each job. Only `gpund.toml` names programs, never a controller.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Hooks {
    /// Programs and patterns, joined as in `PATH`, that run before the container is created.
    pub prolog: Option<PathBuf>,
    /// Programs and patterns, joined as in `PATH`, that run when nothing of the job is left.
    pub epilog: Option<PathBuf>,
    /// How long each program of `prolog` may run. 0 means unlimited, and `None` the default.
    pub prolog_timeout_s: Option<u32>,
    /// How long each program of `epilog` may run. 0 means unlimited, and `None` the default.
    pub epilog_timeout_s: Option<u32>,
    /// Runs inside the container before the script and before each task.
    pub task_prolog: Option<PathBuf>,
    /// Runs inside the container after the script and after each task.
    pub task_epilog: Option<PathBuf>,
    /// The numbers of the resource limits that are inherited without `--propagate`. `None` means all.
    pub propagated_limits: Option<Vec<u32>>,
    /// The controller's description of the job for `prolog` and `epilog`, as `NAME=value`. It is not checked yet.
    pub variables: Vec<String>,
    /// The supervisor asks gpund before it runs the epilog. An earlier gpund would not understand the question.
    pub announces_epilog: bool,
}

impl Hooks {
    /// Returns true if a job inherits the resource limit with this number unless it has chosen otherwise.
    pub fn propagates(&self, resource: u32) -> bool {
        self.propagated_limits.as_ref().is_none_or(|numbers| numbers.contains(&resource))
    }
}

/// The location of the vault and the terms of its use, as `gpund.toml` sets them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VaultLocation {
    /// A folder, or `s3://BUCKET/PREFIX`.
    #[serde(rename = "vault")]
    pub at: String,
    /// Further settings for an S3 service, under the names that the AWS tools use.
    #[serde(default, rename = "vault_options")]
    pub options: BTreeMap<String, String>,
    /// The limit on this node's traffic with the vault, over all its jobs.
    #[serde(default, rename = "vault_pace")]
    pub pace: Option<VaultRateLimit>,
    /// A job and its attempt, if the vault is theirs in the depot. `at` is then the depot's socket.
    #[serde(default, rename = "vault_job")]
    pub job: Option<(u32, u32)>,
    /// Set for a sealed job. Its files are stored with the owners that the job sees, and come from a lab that is not
    /// trusted.
    #[serde(default, rename = "vault_slot")]
    pub slot: Option<Slot>,
    /// The controller's socket for relays, through which the vault of a node behind a firewall is reached.
    #[serde(default, rename = "vault_relay", skip_serializing_if = "Option::is_none")]
    pub relay: Option<PathBuf>,
}

impl VaultLocation {
    /// Returns the location of a vault in this folder.
    pub fn folder(path: impl Into<PathBuf>) -> Self {
        Self { at: path.into().to_string_lossy().into_owned(), ..Self::default() }
    }

    /// Returns `None` for a bucket or the depot.
    pub fn local_folder(&self) -> Option<&Path> {
        Some(Path::new(&self.at)).filter(|path| path.is_absolute() && self.job.is_none())
    }
}

/// A limit on the rate of a node's traffic with the vault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VaultRateLimit {
    /// The rate in MiB per second.
    pub mib_s: u32,
    /// The file through which the node's processes share the limit.
    pub file: PathBuf,
}
