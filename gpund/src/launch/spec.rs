//! What a launch is: everything that the per-job supervisor needs to know, as one file, `launch.json`.
//!
//! gpund writes it (see [`super::folder::JobDir::prepare`]), `gpund-shim` reads it. Paths are final: patterns such as
//! `%j` are expanded before.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use gpun_core::node::signature;
use serde::{Deserialize, Serialize};

use super::gpus::Given;
use crate::sys::identity::Identity;
use crate::sys::slot::Slot;
use crate::sys::text::RawText;

/// How long a job waits for a vault or a depot that is away, so that it need not begin again.
pub(crate) const AWAY: std::time::Duration = std::time::Duration::from_secs(600);

/// The file beside [`Sealed::stage`] which says that a sealed job has started on this machine. Nodes try one again if it is removed.
pub(crate) const SEALING_PROOF: &str = "sealing.proof";

/// One attempt of one job on this node. Serialised as `launch.json` in the job's folder.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LaunchSpec {
    /// The job's id.
    pub job_id: u32,
    /// Which attempt of the job: `(job_id, attempt)` is unique for ever.
    pub attempt: u32,
    /// This node's name; also the host name inside.
    pub node_name: String,
    /// Who it runs as.
    pub identity: Identity,
    /// Where the script starts. When it cannot be entered, the script starts in `/tmp` with a warning in its output.
    pub work_dir: RawText,
    /// The script's arguments, without the script itself.
    pub args: Vec<RawText>,
    /// The whole environment of the script as `NAME=value`; nothing is inherited from gpund.
    pub env: Vec<RawText>,
    /// The script's standard streams.
    pub stdio: Stdio,
    /// File mode creation mask of the script.
    pub umask: u32,
    /// Soft limits, clamped to the node's hard ones.
    pub rlimits: Vec<Rlimit>,
    /// What the container may use.
    pub limits: Limits,
    /// The container's root file system.
    pub root: Root,
    /// Further binds, applied in this order after the root's own.
    pub mounts: Vec<Mount>,
    /// Parent of the job's cgroup, absolute in every hierarchy and unique to the node, such as `/gpun_c1_n1`.
    pub cgroup_parent: String,
    /// The OCI runtime.
    pub runc: PathBuf,
    /// The supervisor starts a plain container itself, without the runtime.
    #[serde(default)]
    pub direct_start: bool,
    /// `runc --root`: a folder of the node's own.
    pub runc_root: PathBuf,
    /// The node's folder for what its jobs share: unpacked images, root skeletons. Made when missing.
    pub share: PathBuf,
    /// The static `gpun-init` as written by [`crate::container::embed::install_init`].
    pub init: PathBuf,
    /// There is no script: the container is held until it is told to end.
    #[serde(default)]
    pub hold: bool,
    /// How long tasks of steps may take to end after the script, in seconds.
    #[serde(default)]
    pub kill_wait_s: u32,
    /// Names another container of the job, beside its first: see [`crate::step::own_container`].
    #[serde(default)]
    pub part: Option<String>,
    /// Names and addresses of the job's nodes.
    #[serde(default)]
    pub hosts: Vec<(String, IpAddr)>,
    /// The administrator's programs around the job.
    #[serde(default)]
    pub hooks: Hooks,
    /// What this node has for checkpoints.
    #[serde(default)]
    pub means: Means,
    /// The checkpoint from which the job goes on, by its name in the vault; none: it starts from its beginning.
    #[serde(default)]
    pub resume: Option<String>,
    /// The one before.
    #[serde(default)]
    pub resume_before: Option<String>,
    /// The node that saved it, in case that the vault is not shared.
    #[serde(default)]
    pub resume_at: Option<SocketAddr>,
    /// How it came here, and whether it can leave.
    #[serde(default)]
    pub moves: Moves,
    /// Its GPUs, where the node has found them.
    #[serde(default)]
    pub gpus: Option<Given>,
    /// The way to the depot. It is empty for the doctor's sealed job, whose files stay on the node.
    #[serde(default)]
    pub depot: PathBuf,
    /// Given: it has nothing of this machine. `identity` then has the numbers that its user has here, outside of the container.
    #[serde(default)]
    pub sealed: Option<Sealed>,
}

/// What a sealed job has in the place of the machine's users and files.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sealed {
    /// Its numbers.
    pub slot: Slot,
    /// An empty folder that anybody may reach. In the supervisor's mount namespace it holds all that the runtime needs, which is
    /// nobody of this machine for a part of its work.
    pub stage: PathBuf,
    /// The `gpun` that it gets.
    pub gpun: PathBuf,
    /// The folders that it may read of the machine, by their names below `/offers`.
    pub offers: Vec<(String, String)>,
}

/// An image that the depot has.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct InDepot {
    /// See [`gpun_core::depot::Pinned::digest`].
    pub digest: [u8; 32],
    /// It is a file or folder that its user has sent.
    pub is_sent: bool,
}

impl InDepot {
    /// From a [`gpun_core::depot::Pinned`] as the wire carries it; none: that is empty, or is none.
    pub fn read(pinned: &[u8]) -> Option<Self> {
        let pinned: gpun_core::depot::Pinned = gpun_proto::decode(pinned).ok()?;
        Some(Self { digest: pinned.digest.0, is_sent: pinned.is_sent })
    }
}

/// What a node has to know of a job's moves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Moves {
    /// A line for its standard error on how it continues; `{time}` is filled in.
    pub notice: String,
    /// It has not run since its checkpoint.
    pub is_latest: bool,
    /// How many nodes it has; 0: the controller is of an earlier version.
    pub nodes: u32,
    /// It saves its work itself.
    pub by_itself: bool,
    /// The host name that its processes know, if they started on another node.
    pub first_node: String,
    /// It is a session: what cannot be saved of it is ended, and the rest moves.
    pub session: bool,
}

/// The script's standard streams; opened inside the container, as the user.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Stdio {
    /// Standard input.
    pub stdin: RawText,
    /// Standard output.
    pub stdout: RawText,
    /// Standard error; the same path as `stdout` shares its descriptor.
    pub stderr: RawText,
    /// What happens to files that exist.
    pub open_mode: OpenMode,
}

/// What happens to an output file that exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OpenMode {
    /// It is emptied first.
    Truncate,
    /// It grows.
    Append,
}

/// One soft resource limit.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Rlimit {
    /// The name without `RLIMIT_`, upper case: `NOFILE`, `STACK`, `CORE`, ...
    pub name: String,
    /// The soft limit in the limit's own unit; `u64::MAX` is unlimited.
    pub soft: u64,
}

/// Names of Linux resource limits, by their numbers.
#[rustfmt::skip]
const RLIMITS: [&str; 16] = [
    "CPU", "FSIZE", "DATA", "STACK", "CORE", "RSS", "NPROC", "NOFILE", "MEMLOCK", "AS", "LOCKS", "SIGPENDING", "MSGQUEUE",
    "NICE", "RTPRIO", "RTTIME",
];

impl Rlimit {
    /// Returns `None` for a number that Linux does not have.
    pub fn new(number: u32, soft: u64) -> Option<Self> {
        Some(Self { name: (*RLIMITS.get(number as usize)?).to_owned(), soft })
    }

    /// The limit's number for `setrlimit`.
    pub fn number(&self) -> Option<u32> {
        (0..).zip(RLIMITS).find_map(|(number, name)| (name == self.name).then_some(number))
    }
}

/// What the container may use.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Limits {
    /// CPUs; none: no limit and the default weight.
    pub cpu: Option<CpuLimit>,
    /// Memory with swap in MiB; none: unlimited.
    pub memory_mib: Option<u64>,
    /// Most processes and threads.
    pub pids_max: Option<u32>,
    /// Device files that it may open, beside those that every container has. From the node's own configuration only.
    #[serde(default)]
    pub devices: Vec<PathBuf>,
    /// What the job asked for with `--tmp`, in MiB: so much it may write to its private folders in any case.
    #[serde(default)]
    pub tmp_mib: u64,
    /// What all unpacked images may take, in bytes; `None`: any room.
    #[serde(default)]
    pub image_cache: Option<u64>,
    /// The most that it may write here, in bytes, whatever it has asked for.
    #[serde(default)]
    pub disk_max: Option<u64>,
    /// The share of the disk's free room that its image may take, in percent; `None`: [`crate::container::image::IMAGE_PERCENT`].
    #[serde(default)]
    pub image_percent: Option<u32>,
}

/// CPUs of a job.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CpuLimit {
    /// How many CPUs: the weight among the node's jobs.
    pub count: u32,
    /// Whether `count` CPUs are also the most it gets. False on a node whose CPUs are only stated, unless it has a policy.
    pub quota: bool,
    /// The CPUs it is bound to, as `0-3,8`; none: any. Only where the CPUs are real.
    pub list: Option<String>,
}

/// The container's root file system.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Root {
    /// The host's `/usr /bin /sbin /lib* /etc /opt` read-only, a private `/tmp` and `/var/tmp`, the user's home, the work
    /// directory and the folders of the output files.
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
    /// Which image, when the layout or archive holds several: its tag or `org.opencontainers.image.ref.name`.
    pub tag: Option<String>,
    /// The manifest (OCI) or config (`docker save`) digest that it must have, as `sha256:...`.
    pub digest: Option<String>,
    /// The root file system cannot be written.
    pub read_only: bool,
    /// The user owns what is root's in the image, and its tasks are root to themselves. They gain no right outside.
    #[serde(default)]
    pub remap_root: bool,
    /// The image's entrypoint is started with the script as its argument.
    pub entrypoint: bool,
    /// The user's home is bound writable.
    pub mount_home: bool,
    /// Where the script starts; none: the image's working directory, else `/`.
    pub work_dir: Option<RawText>,
    /// Variables for which the job's value wins over the image's.
    pub env_override: Vec<String>,
    /// Given: it comes from there, and `path` is only its name.
    #[serde(default)]
    pub in_depot: Option<InDepot>,
}

/// A bind of a host file or folder.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Mount {
    /// On the host, absolute.
    pub source: RawText,
    /// In the container, absolute.
    pub target: RawText,
    /// Whether it is read-only.
    pub read_only: bool,
    /// A missing source is skipped, not an error.
    pub optional: bool,
    /// The user asked for it: it is refused when that user cannot reach the source.
    pub by_user: bool,
}

impl LaunchSpec {
    /// How messages to the job's user begin.
    pub fn signature(&self) -> String {
        let host = nix::unistd::gethostname().unwrap_or_default();
        signature(&self.node_name, &host.to_string_lossy())
    }

    /// Its user and group, as the cluster and the job itself count them.
    pub fn user(&self) -> (u32, u32) {
        self.slot().map_or((self.identity.uid, self.identity.gid), |slot| (slot.uid, slot.gid))
    }

    /// The numbers of a sealed job.
    pub fn slot(&self) -> Option<Slot> {
        self.sealed.as_ref().map(|sealed| sealed.slot)
    }

    /// The node's folder.
    pub(crate) fn node_dir(&self) -> &Path {
        self.share.parent().unwrap_or(&self.share)
    }

    /// Whether the launch has a [way to the depot](Self::depot).
    pub fn has_depot(&self) -> bool {
        !self.depot.as_os_str().is_empty()
    }

    /// Connects to the depot for this attempt.
    pub(crate) fn open_depot(&self) -> std::io::Result<gpun_depot::client::Depot> {
        gpun_depot::client::Depot::for_job(&self.depot, self.job_id, self.attempt)
    }

    /// Its GPUs, if its container is [equipped](Given::is_equipped) for them.
    pub(crate) fn equipped(&self) -> Option<&Given> {
        self.gpus.as_ref().filter(|given| given.is_equipped)
    }

    /// The cluster's folder on this machine: the one mount that is not the user's.
    pub(crate) fn cluster_dir(&self) -> Option<&Path> {
        self.mounts.iter().find(|mount| !mount.by_user).map(|mount| mount.source.as_path())
    }

    /// The address under which other nodes reach this one.
    pub(crate) fn own_address(&self) -> Option<IpAddr> {
        self.hosts.iter().find(|(name, _)| *name == self.node_name).map(|(_, address)| *address)
    }

    /// The container's id in `runc_root`.
    pub fn container_id(&self) -> String {
        let job = format!("job_{}.{}", self.job_id, self.attempt);
        self.part.iter().fold(job, |job, part| format!("{job}.{part}"))
    }

    /// The job's cgroup in every hierarchy, absolute: `<cgroup_parent>/job_<id>`. The attempt is no part of it: two
    /// attempts of one job never run at once on a node, and scripts read the job's id from it.
    pub fn cgroup(&self) -> String {
        let job = format!("{}/job_{}", self.cgroup_parent.trim_end_matches('/'), self.job_id);
        self.part.iter().fold(job, |job, part| format!("{job}/{part}"))
    }
}

/// What this node has for checkpoints.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Means {
    /// CRIU; none: it is not installed.
    pub criu: Option<PathBuf>,
    /// Where the vault is.
    #[serde(flatten)]
    pub vault: Place,
}

/// The programs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hooks {
    /// Before the container is made.
    pub prolog: Option<PathBuf>,
    /// When nothing of the job is left.
    pub epilog: Option<PathBuf>,
}

/// Where the vault is, as `gpund.toml` says.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    /// A folder, or `s3://BUCKET/PREFIX`.
    #[serde(rename = "vault")]
    pub at: String,
    /// What an S3 service needs besides, by the names of the AWS tools.
    #[serde(default, rename = "vault_options")]
    pub options: BTreeMap<String, String>,
    /// How much this node may send and fetch, over all its jobs.
    #[serde(default, rename = "vault_pace")]
    pub pace: Option<Pace>,
    /// Given: `at` is the depot's socket, and the vault is that of this job and attempt there.
    #[serde(default, rename = "vault_job")]
    pub job: Option<(u32, u32)>,
    /// Files are stored with the owners that the job sees, and come from a lab that is not trusted.
    #[serde(default, rename = "vault_slot")]
    pub slot: Option<Slot>,
}

/// A limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pace {
    /// In MiB, each second.
    pub mib_s: u32,
    /// The file.
    pub file: PathBuf,
}
