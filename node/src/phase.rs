//! The phases of a launch, as the supervisor reports them over `shim.sock` and stores them in the job's folder.

use gpun_core::gpu::GpuModel;
use gpun_core::moves::{DISK_IS_FULL, NOT_BACK_ON_GPU, PartEndCause, RESTORE_INTERRUPTED};
use gpun_core::own_files::FileUse;
use serde::{Deserialize, Serialize};

use crate::agent::Key;
use crate::training::TrainingStatus;

/// How far a launch has come. It only moves down this list.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[allow(clippy::large_enum_variant, reason = "a node has only one for each attempt")]
pub enum Phase {
    /// The container is being created.
    Creating,
    /// The container runs. Stored as `phase.json`.
    Running(Running),
    /// The attempt has ended and was cleaned up. Stored as `exit.json`.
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
    /// When the container started, in Unix milliseconds.
    pub started_ms: u64,
}

/// How a launch ended. Serialised as `exit.json`; when that file exists, nothing of the attempt is left on the node but
/// its folder.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ExitRecord {
    pub job_id: u32,
    pub attempt: u32,
    pub kind: ExitKind,
    /// Exit code of the script, the left half of Slurm's `code:signal`.
    pub code: u8,
    /// The signal that ended the script, or 0: the right half. As in Slurm, 53 means that a standard stream could not
    /// be opened.
    pub signal: u8,
    /// A process of the job was killed because memory ran out.
    pub oom: bool,
    /// The complete error message for the user, on one line.
    pub reason: Option<String>,
    /// When the container started, in Unix milliseconds, or 0 if it never did.
    pub started_ms: u64,
    /// When the attempt ended, in Unix milliseconds.
    pub ended_ms: u64,
    pub usage: Usage,
    /// If set, the node must be drained for this reason.
    #[serde(default)]
    pub drain: Option<String>,
    /// Set if the attempt did not end by itself and the job should continue elsewhere.
    #[serde(default)]
    pub leaving: Option<Leaving>,
    /// The last state of the job's trainings, if it has `--checkpoint=training` and its container ran.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub training: Option<Box<TrainingStatus>>,
    /// The usage of the script and of saved steps, each by itself. `usage` covers the whole attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tasks: Option<Box<crate::usage::TasksAtEnd>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gpu_history: Option<Box<crate::gpu_history::GpuRecorder>>,
    /// `None` if a program of an earlier version has named the cause only in `reason`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<ExitCause>,
    #[serde(default)]
    pub files: FileFindings,
}

/// A [`FileUse`], for the node's own files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FileFindings {
    pub has_resumed: bool,
    pub has_written: bool,
    pub has_saved_on_signal: bool,
}

impl From<FileFindings> for FileUse {
    fn from(found: FileFindings) -> Self {
        Self {
            has_resumed: found.has_resumed,
            has_written: found.has_written,
            has_saved_on_signal: found.has_saved_on_signal,
        }
    }
}

/// A [`PartEndCause`], for the node's own files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExitCause {
    NotBackOnGpu,
    RestoreInterrupted,
    DiskFull,
    OverDiskLimit,
    #[serde(other)]
    Other,
}

impl ExitCause {
    /// Returns the message for the job's user. A controller of an earlier version reads the cause from its beginning.
    pub fn explain(self, detail: &str) -> String {
        match self {
            Self::NotBackOnGpu => format!("{NOT_BACK_ON_GPU}: {detail}"),
            Self::RestoreInterrupted => format!("{RESTORE_INTERRUPTED}: {detail}"),
            Self::DiskFull if detail.is_empty() => DISK_IS_FULL.to_owned(),
            Self::DiskFull => format!("{DISK_IS_FULL}; {detail}"),
            Self::OverDiskLimit | Self::Other => detail.to_owned(),
        }
    }
}

impl From<ExitCause> for PartEndCause {
    fn from(cause: ExitCause) -> Self {
        match cause {
            ExitCause::NotBackOnGpu => Self::NotBackOnGpu,
            ExitCause::RestoreInterrupted => Self::RestoreInterrupted,
            ExitCause::DiskFull => Self::DiskFull,
            ExitCause::OverDiskLimit => Self::OverDiskLimit,
            ExitCause::Other => Self::Other,
        }
    }
}

impl ExitRecord {
    /// Creates the record of an attempt that is not known to have started.
    pub fn unstarted(key: Key, kind: ExitKind, reason: String, ended_ms: u64) -> Self {
        Self {
            job_id: key.job.0,
            attempt: key.attempt.0,
            kind,
            reason: Some(reason),
            ended_ms,
            cause: Some(ExitCause::Other),
            ..Self::default()
        }
    }

    /// Replaces the cause and the reason.
    pub fn set_cause(&mut self, cause: ExitCause, detail: &str) {
        self.cause = Some(cause);
        self.reason = Some(cause.explain(detail));
    }

    /// Replaces the reason by a problem that has come up after the end, and keeps the cause.
    pub fn set_later_problem(&mut self, problem: &str) {
        self.reason = Some(self.cause.unwrap_or(ExitCause::Other).explain(problem));
    }
}

/// The outcome for a job that had to leave the machine, or could not be restored on it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Leaving {
    /// A checkpoint of the job is in the vault.
    Saved {
        /// The digest of the checkpoint's manifest, in hexadecimal.
        manifest: String,
        /// The size of the checkpoint.
        bytes: u64,
        /// When the job was paused for the checkpoint, in Unix milliseconds.
        at_ms: u64,
        /// How long the attempt had been suspended or otherwise paused until then.
        #[serde(default)]
        paused_ms: u64,
        /// The steps that the checkpoint contains.
        #[serde(default)]
        steps: Vec<u32>,
        /// The model and number of the GPUs that its CUDA programs need.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        gpus: Option<Box<(Chip, u32)>>,
        /// The memory that those programs held on the GPU where they held the most, in MiB.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        gpu_mib: Option<u32>,
    },
    /// The job could not be saved. [`ExitRecord::reason`] says why.
    Lost,
    /// The job could not be restored here from its checkpoint.
    NotRestored,
    /// The job's files have changed since its checkpoint, which makes the checkpoint useless.
    Outdated,
    /// The GPU driver lost the job's program while saving it.
    GpuUnsavable,
    /// A GPU of the job has failed.
    GpuFailed,
}

/// Whether the script ran.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExitKind {
    /// The container ran; `code` and `signal` are its result.
    #[default]
    Exited,
    /// The container could not be started because of the request (image, mount, path). Another attempt would fail in
    /// the same way on any node.
    LaunchFailed,
    /// The container could not be started, or was lost, because of the node (runtime, cgroup, disk, a killed
    /// supervisor). The job may be tried again elsewhere.
    NodeFailed,
    /// Nothing was started, because the job's uid belongs to another person on this machine.
    OtherUser,
    /// Nothing was started or restored, because the node lacks something for now: GPU memory, host memory, disk space
    /// or its depot. The job keeps its checkpoint, and waits or goes to another node.
    Shortage,
}

/// The resources that a job used, read from its cgroup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// Peak memory in KiB, including the page cache.
    pub max_rss_kib: u64,
    /// CPU time in user mode, in microseconds.
    pub user_us: u64,
    /// CPU time in the kernel, in microseconds.
    pub sys_us: u64,
    /// The mean utilisation of the job's GPUs in percent, and their peak memory in MiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gpu: Option<(Option<u32>, u64)>,
    /// The job's share of its GPUs' energy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub energy_j: Option<u64>,
}

/// The state of an attempt as read from its folder.
#[derive(Clone, Debug, PartialEq)]
pub struct Inspection {
    pub phase: Phase,
    /// Whether the supervisor lives. When it does not and the phase is not `Ended`, `gpund` cleans up.
    pub shim_alive: bool,
}

/// A [`GpuModel`], for the node's own files.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Chip {
    /// The name that the driver reports.
    pub name: String,
    /// The PCI device id.
    pub device_id: u32,
    /// The driver's version.
    pub driver: String,
}

impl From<&Chip> for GpuModel {
    fn from(chip: &Chip) -> Self {
        Self { name: chip.name.clone(), device_id: chip.device_id, driver: chip.driver.clone() }
    }
}
