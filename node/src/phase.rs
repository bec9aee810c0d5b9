//! How far a launch has come, as told over `shim.sock` and kept in the job's folder.

use gpun_core::gpu::Model;
use serde::{Deserialize, Serialize};

use crate::agent::Key;

/// How far a launch has come. It only moves down this list.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// The container is being made.
    Creating,
    /// The container runs; kept as `phase.json`.
    Running(Running),
    /// It is over and nothing of it is left on the node; kept as `exit.json`.
    Ended(ExitRecord),
}

/// A container that runs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Running {
    /// The container's process 1 as the host sees it.
    pub init_pid: i32,
    /// Start time of that process in clock ticks since boot (`/proc/PID/stat`), which tells it from a later process with
    /// the same id.
    pub init_start_ticks: u64,
    /// When it started, in Unix milliseconds.
    pub started_ms: u64,
}

/// How a launch ended. Serialised as `exit.json`; when that file exists, nothing of the attempt is left on the node but
/// its folder.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ExitRecord {
    /// The job's id.
    pub job_id: u32,
    /// The attempt.
    pub attempt: u32,
    /// Whether the script ran.
    pub kind: ExitKind,
    /// Exit code of the script, the left half of Slurm's `code:signal`.
    pub code: u8,
    /// The signal that ended it, the right half; 0: none. 53 as in Slurm when a standard stream could not be opened.
    pub signal: u8,
    /// A process of the job was killed for want of memory.
    pub oom: bool,
    /// What went wrong, for people; the whole story, on one line.
    pub reason: Option<String>,
    /// When the container started, in Unix milliseconds; 0: it never did.
    pub started_ms: u64,
    /// When it ended, in Unix milliseconds.
    pub ended_ms: u64,
    /// What it used.
    pub usage: Usage,
    /// No more jobs are to come to this node, and why.
    #[serde(default)]
    pub drain: Option<String>,
    /// It did not end by itself, and is to go on elsewhere.
    #[serde(default)]
    pub leaving: Option<Leaving>,
}

impl ExitRecord {
    /// The end of an attempt that is not known to have started.
    pub fn unstarted(key: Key, kind: ExitKind, reason: String, ended_ms: u64) -> Self {
        Self {
            job_id: key.job.0,
            attempt: key.attempt.0,
            kind,
            code: 0,
            signal: 0,
            oom: false,
            reason: Some(reason),
            started_ms: 0,
            ended_ms,
            usage: Usage::default(),
            drain: None,
            leaving: None,
        }
    }
}

/// What became of a job that the machine's owner sent away, or that could not come in.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Leaving {
    /// It is in the vault.
    Saved {
        /// The name of its list there.
        manifest: String,
        /// What it holds, in bytes.
        bytes: u64,
        /// When it was stopped, in Unix milliseconds.
        at_ms: u64,
        /// The steps in it.
        #[serde(default)]
        steps: Vec<u32>,
        /// The model and number of the GPUs that its CUDA programs need.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        gpus: Option<Box<(Chip, u32)>>,
    },
    /// It could not be saved; the reason is in the record.
    Lost,
    /// It could not go on here from its checkpoint.
    NotRestored,
    /// Its files have changed since its checkpoint, which is of no use any more.
    Outdated,
    /// The driver has lost its program in an attempt to save it.
    GpuUnsavable,
    /// One of its GPUs has failed.
    GpuFailed,
}

/// Whether the script ran.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExitKind {
    /// The container ran; `code` and `signal` are its result.
    Exited,
    /// The container could not be started for a reason that lies in the request (image, mount, path): another attempt
    /// on this or another node fails alike.
    LaunchFailed,
    /// The container could not be started, or was lost, for a reason that lies in the node (runtime, cgroup, disk, a
    /// killed supervisor): the job may be tried again elsewhere.
    NodeFailed,
    /// Nothing was started: the number of the job's user is another person's on this machine.
    OtherUser,
}

/// What a job used, from its cgroup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The most memory at once, in KiB (page cache included).
    pub max_rss_kib: u64,
    /// CPU time in user mode, in microseconds.
    pub user_us: u64,
    /// CPU time in the kernel, in microseconds.
    pub sys_us: u64,
    /// Mean utilisation of its GPUs in percent, and the most of their memory in MiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gpu: Option<(Option<u32>, u64)>,
}

/// What the job's folder says.
#[derive(Clone, Debug, PartialEq)]
pub struct Inspection {
    /// How far it came.
    pub phase: Phase,
    /// Whether the supervisor lives. When it does not and the phase is not `Ended`, `gpund` cleans up.
    pub shim_alive: bool,
}

/// A [`Model`], for the node's own files.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Chip {
    /// As its driver calls it.
    pub name: String,
    /// Its PCI device id.
    pub device_id: u32,
    /// The driver's version.
    pub driver: String,
}

impl From<&Chip> for Model {
    fn from(chip: &Chip) -> Self {
        Self { name: chip.name.clone(), device_id: chip.device_id, driver: chip.driver.clone() }
    }
}
