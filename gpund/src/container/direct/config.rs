//! The part of the OCI configuration that a direct start implements.
//!
//! A file with any other field or value fails to parse, so nothing that [`bundle`](crate::container::bundle) asks for
//! is ever left out. Fields that begin with `_` exist only to restrict what the file may contain.

use std::collections::BTreeMap;
use std::path::PathBuf;

use nix::sched::CloneFlags;
use serde::Deserialize;
use serde::de::{Error as _, IgnoredAny};
use serde_json::Value;

use crate::container::pids;

/// Declares structures that refuse unknown fields.
macro_rules! strict {
    ($($item:item)*) => {
        $(#[derive(Debug, Deserialize)] #[serde(deny_unknown_fields, rename_all = "camelCase")] $item)*
    };
}

strict! {
    /// A bundle's `config.json`.
    pub(crate) struct Config {
        #[serde(rename = "ociVersion")]
        _version: IgnoredAny,
        #[serde(rename = "annotations")]
        _annotations: BTreeMap<String, IgnoredAny>,
        pub process: Process,
        pub root: Root,
        pub hostname: String,
        pub mounts: Vec<Mount>,
        /// The only hook sets the counter of pids to this value. The configurations of earlier versions have none.
        #[serde(default, rename = "hooks", deserialize_with = "read_hooks")]
        pub last_pid: Option<u64>,
        pub linux: Linux,
    }

    pub(crate) struct Process {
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

    pub(crate) struct User {
        pub uid: u32,
        pub gid: u32,
        pub additional_gids: Vec<u32>,
    }

    pub(crate) struct Capabilities {
        pub bounding: Vec<Capability>,
        pub effective: Vec<Capability>,
        pub permitted: Vec<Capability>,
        #[serde(rename = "inheritable")]
        _inheritable: [Capability; 0],
        #[serde(rename = "ambient")]
        _ambient: [Capability; 0],
    }

    #[serde(tag = "type")]
    pub(crate) enum Rlimit {
        #[serde(rename = "RLIMIT_NPROC")]
        Processes { soft: u64, hard: u64 },
    }

    pub(crate) struct Root {
        pub path: PathBuf,
        pub readonly: bool,
    }

    pub(crate) struct Mount {
        pub destination: PathBuf,
        #[serde(rename = "type")]
        pub kind: String,
        pub source: PathBuf,
        pub options: Vec<String>,
    }

    pub(crate) struct Linux {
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
        kind: NamespaceKind,
    }

    enum NamespaceKind {
        Pid,
        Mount,
        Ipc,
        Uts,
        User,
    }

    pub(crate) struct Extent {
        #[serde(rename = "containerID")]
        pub inside: u32,
        #[serde(rename = "hostID")]
        pub outside: u32,
        pub size: u32,
    }

    pub(crate) struct Resources {
        /// The devices that may be opened besides those that every container has.
        #[serde(deserialize_with = "read_device_rules")]
        pub devices: Vec<AllowedDevice>,
        pub memory: Option<Memory>,
        pub cpu: Option<Cpu>,
        pub pids: Option<Pids>,
        pub unified: Option<Unified>,
    }

    /// Values that are written to the files of cgroup v2 as they are.
    pub(crate) struct Unified {
        #[serde(rename = "cpu.weight")]
        pub cpu_weight: String,
    }

    struct NoDevice {
        #[serde(rename = "allow", deserialize_with = "require_false")]
        _allow: (),
        #[serde(rename = "access")]
        _access: Access,
    }

    enum Access {
        Rwm,
    }

    pub(crate) struct AllowedDevice {
        #[serde(rename = "allow", deserialize_with = "require_true")]
        _allow: (),
        #[serde(rename = "type")]
        pub kind: DeviceKind,
        pub major: u32,
        pub minor: u32,
        #[serde(rename = "access")]
        _access: ReadAndWrite,
    }

    pub(crate) enum DeviceKind {
        #[serde(rename = "b")]
        Block,
        #[serde(rename = "c")]
        Character,
    }

    enum ReadAndWrite {
        Rw,
    }

    pub(crate) struct Memory {
        pub limit: u64,
        /// The limit for memory and swap together.
        pub swap: Option<u64>,
    }

    pub(crate) struct Cpu {
        pub shares: u64,
        pub period: Option<u64>,
        pub quota: Option<u64>,
        pub cpus: Option<String>,
    }

    pub(crate) struct Pids {
        pub limit: u64,
    }

    /// A filter that allows all system calls except those in `syscalls`.
    pub(crate) struct Seccomp {
        #[serde(rename = "defaultAction")]
        _default: Allow,
        pub architectures: Vec<String>,
        pub syscalls: Vec<Refusal>,
    }

    enum Allow {
        #[serde(rename = "SCMP_ACT_ALLOW")]
        Allow,
    }

    pub(crate) struct Refusal {
        pub names: Vec<String>,
        #[serde(rename = "action")]
        _action: WithError,
        pub errno_ret: Option<u16>,
        /// With this, only calls with such an argument are refused.
        pub(crate) args: Option<[Argument; 1]>,
    }

    /// An argument of the type `int`.
    pub(crate) struct Argument {
        pub index: u8,
        pub value: u32,
        #[serde(rename = "op")]
        _operator: Equal,
    }

    enum Equal {
        #[serde(rename = "SCMP_CMP_EQ")]
        Equal,
    }

    enum WithError {
        #[serde(rename = "SCMP_ACT_ERRNO")]
        Errno,
    }
}

fn require_false<'de, D: serde::Deserializer<'de>>(from: D) -> Result<(), D::Error> {
    if bool::deserialize(from)? { Err(D::Error::custom("the first rule allows devices")) } else { Ok(()) }
}

fn require_true<'de, D: serde::Deserializer<'de>>(from: D) -> Result<(), D::Error> {
    if bool::deserialize(from)? { Ok(()) } else { Err(D::Error::custom("a later rule refuses devices")) }
}

/// Reads a rule that refuses all devices, followed by rules that each allow one.
fn read_device_rules<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Vec<AllowedDevice>, D::Error> {
    let rules = Vec::<Value>::deserialize(from)?;
    let Some((first, others)) = rules.split_first() else { return Err(D::Error::custom("no rule refuses devices")) };
    NoDevice::deserialize(first).map_err(D::Error::custom)?;
    others.iter().map(|rule| AllowedDevice::deserialize(rule).map_err(D::Error::custom)).collect()
}

fn read_hooks<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    pids::read_start_hooks(&Value::deserialize(from)?).map(Some).ok_or_else(|| D::Error::custom("a hook is not known"))
}

/// The capabilities that a container may keep. The values are the kernel's numbers.
#[derive(Clone, Copy, Debug, Deserialize)]
pub(crate) enum Capability {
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
    /// Returns the set as a bit mask.
    pub(crate) fn bits(set: &[Self]) -> u32 {
        set.iter().fold(0, |bits, capability| bits | 1 << *capability as u32)
    }
}

impl Linux {
    /// Returns the `clone` flags for the container's namespaces.
    pub(crate) fn spaces(&self) -> CloneFlags {
        let mut flags = CloneFlags::empty();
        for namespace in &self.namespaces {
            flags |= match namespace.kind {
                NamespaceKind::Pid => CloneFlags::CLONE_NEWPID,
                NamespaceKind::Mount => CloneFlags::CLONE_NEWNS,
                NamespaceKind::Ipc => CloneFlags::CLONE_NEWIPC,
                NamespaceKind::Uts => CloneFlags::CLONE_NEWUTS,
                NamespaceKind::User => CloneFlags::CLONE_NEWUSER,
            };
        }
        flags
    }
}
