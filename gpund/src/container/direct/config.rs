//! The part of the OCI configuration that a direct start implements. A file with any other field or value is not read, so nothing that
//! [`bundle`](crate::container::bundle) asks for is ever left out.

use std::collections::BTreeMap;
use std::path::PathBuf;

use nix::sched::CloneFlags;
use serde::Deserialize;
use serde::de::IgnoredAny;

/// Declares structures that refuse unknown fields.
macro_rules! strict {
    ($($item:item)*) => {
        $(#[derive(Debug, Deserialize)] #[serde(deny_unknown_fields, rename_all = "camelCase")] $item)*
    };
}

strict! {
    /// `config.json`.
    pub struct Config {
        #[serde(rename = "ociVersion")]
        _version: IgnoredAny,
        #[serde(rename = "annotations")]
        _annotations: BTreeMap<String, IgnoredAny>,
        pub process: Process,
        pub root: Root,
        pub hostname: String,
        pub mounts: Vec<Mount>,
        pub linux: Linux,
    }

    pub struct Process {
        pub user: User,
        pub args: Vec<String>,
        pub env: Vec<String>,
        pub cwd: PathBuf,
        pub capabilities: Capabilities,
        pub no_new_privileges: bool,
        pub oom_score_adj: Option<i32>,
        #[serde(default)]
        pub rlimits: Vec<Rlimit>,
    }

    pub struct User {
        pub uid: u32,
        pub gid: u32,
        pub additional_gids: Vec<u32>,
    }

    pub struct Capabilities {
        pub bounding: Vec<Capability>,
        pub effective: Vec<Capability>,
        pub permitted: Vec<Capability>,
        #[serde(rename = "inheritable")]
        _inheritable: [Capability; 0],
        #[serde(rename = "ambient")]
        _ambient: [Capability; 0],
    }

    #[serde(tag = "type")]
    pub enum Rlimit {
        #[serde(rename = "RLIMIT_NPROC")]
        Processes { soft: u64, hard: u64 },
    }

    pub struct Root {
        pub path: PathBuf,
        pub readonly: bool,
    }

    pub struct Mount {
        pub destination: PathBuf,
        #[serde(rename = "type")]
        pub kind: String,
        pub source: PathBuf,
        pub options: Vec<String>,
    }

    pub struct Linux {
        pub cgroups_path: String,
        pub resources: Resources,
        namespaces: Vec<Namespace>,
        pub masked_paths: Vec<PathBuf>,
        pub readonly_paths: Vec<PathBuf>,
        #[serde(default)]
        pub uid_mappings: Vec<Extent>,
        #[serde(default)]
        pub gid_mappings: Vec<Extent>,
        pub seccomp: Seccomp,
    }

    struct Namespace {
        #[serde(rename = "type")]
        kind: Space,
    }

    enum Space {
        Pid,
        Mount,
        Ipc,
        Uts,
        User,
    }

    pub struct Extent {
        #[serde(rename = "containerID")]
        pub inside: u32,
        #[serde(rename = "hostID")]
        pub outside: u32,
        pub size: u32,
    }

    pub struct Resources {
        /// The rule that refuses all devices but those of every container.
        #[serde(rename = "devices")]
        _devices: [NoDevice; 1],
        pub memory: Option<Memory>,
        pub cpu: Option<Cpu>,
        pub pids: Option<Pids>,
    }

    struct NoDevice {
        #[serde(rename = "allow", deserialize_with = "no")]
        _allow: (),
        #[serde(rename = "access")]
        _access: Access,
    }

    enum Access {
        Rwm,
    }

    pub struct Memory {
        pub limit: u64,
        /// Memory and swap together.
        pub swap: Option<u64>,
    }

    pub struct Cpu {
        pub shares: u64,
        pub period: Option<u64>,
        pub quota: Option<u64>,
        pub cpus: Option<String>,
    }

    pub struct Pids {
        pub limit: u64,
    }

    /// Allows all calls but those named.
    pub struct Seccomp {
        #[serde(rename = "defaultAction")]
        _default: Allow,
        pub architectures: Vec<String>,
        pub syscalls: Vec<Refusal>,
    }

    enum Allow {
        #[serde(rename = "SCMP_ACT_ALLOW")]
        Allow,
    }

    pub struct Refusal {
        pub names: Vec<String>,
        #[serde(rename = "action")]
        _action: WithError,
        pub errno_ret: Option<u16>,
    }

    enum WithError {
        #[serde(rename = "SCMP_ACT_ERRNO")]
        Errno,
    }
}

fn no<'de, D: serde::Deserializer<'de>>(from: D) -> Result<(), D::Error> {
    if bool::deserialize(from)? { Err(serde::de::Error::custom("a rule allows devices")) } else { Ok(()) }
}

/// With the kernel's numbers.
#[derive(Clone, Copy, Debug, Deserialize)]
pub enum Capability {
    #[serde(rename = "CAP_CHOWN")]
    Chown = 0,
    #[serde(rename = "CAP_DAC_OVERRIDE")]
    DacOverride = 1,
    #[serde(rename = "CAP_FOWNER")]
    Fowner = 3,
    #[serde(rename = "CAP_FSETID")]
    Fsetid = 4,
    #[serde(rename = "CAP_KILL")]
    Kill = 5,
    #[serde(rename = "CAP_SETGID")]
    Setgid = 6,
    #[serde(rename = "CAP_SETUID")]
    Setuid = 7,
    #[serde(rename = "CAP_SETPCAP")]
    Setpcap = 8,
    #[serde(rename = "CAP_NET_BIND_SERVICE")]
    NetBindService = 10,
}

impl Capability {
    /// A set as the kernel takes it.
    pub fn bits(set: &[Self]) -> u32 {
        set.iter().fold(0, |bits, one| bits | 1 << *one as u32)
    }
}

impl Linux {
    /// The namespaces that are made.
    pub fn spaces(&self) -> CloneFlags {
        let flag = |space: &Namespace| match space.kind {
            Space::Pid => CloneFlags::CLONE_NEWPID,
            Space::Mount => CloneFlags::CLONE_NEWNS,
            Space::Ipc => CloneFlags::CLONE_NEWIPC,
            Space::Uts => CloneFlags::CLONE_NEWUTS,
            Space::User => CloneFlags::CLONE_NEWUSER,
        };
        self.namespaces.iter().map(flag).collect()
    }
}
