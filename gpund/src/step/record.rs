//! The files in a job's folder that record what has happened to each of its steps.
//!
//! | file in `steps/` | meaning |
//! | --- | --- |
//! | `N.lock` | The step has begun. The file is locked while the step's process lives. |
//! | `N.sock` | The step's process accepts further connections here. |
//! | `N.tasks` | The file lists the number and pid of each task. |
//! | `N.ssh` | The step is an SSH connection. |
//! | `N.left` | The step was saved with its job, and has no end on this node. |
//! | `N.used` | The file holds the usage of the tasks that ran when the step was last saved. |
//! | `N.energy` | The file holds the job's joules when the step began, if it had any. |
//! | `N.killed` | The step was killed through the controller. |
//! | `N.end` | The file holds the [`StepEnd`]. |

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use gpun_host::log::Discard as _;
use gpun_node::usage::TaskCounters;
use serde::{Deserialize, Serialize};

use crate::gpu::monitor::read_energy_j;
use crate::launch::entry::JobEntry;
use crate::launch::folder::{JobDir, read_json, write_json};
use crate::sys::{Linux, Sys};

/// How a step ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepEnd {
    /// The time of the end, in Unix milliseconds.
    pub ended_ms: u64,
    /// How long the step ran, or 0 if that is unknown.
    #[serde(default)]
    pub ran_ms: u64,
    /// The highest exit code of the tasks, or 0 if a signal ended one.
    pub code: u8,
    /// The highest signal that ended a task, or 0.
    pub signal: u8,
    /// True if the step was ended from outside, or if no srun ever asked for its tasks.
    pub cancelled: bool,
    /// True if the kernel killed a task because memory ran out.
    pub oom: bool,
    /// True if the step reached its own time limit.
    #[serde(default)]
    pub timed_out: bool,
    /// True if the job had reached its time limit when the last task ended.
    #[serde(default)]
    pub job_timed_out: bool,
    /// True if the step's user has aborted it with Ctrl-C.
    #[serde(default)]
    pub interrupted: bool,
    /// The peak memory of the largest task.
    pub max_rss_kib: u64,
    /// The CPU time of all tasks in user mode.
    pub user_us: u64,
    /// The CPU time of all tasks in the kernel.
    pub system_us: u64,
    /// The energy of the job's GPUs while the step ran.
    #[serde(default)]
    pub energy_j: Option<u64>,
    /// The usage of each task that has ended, by the task's number.
    #[serde(default)]
    pub tasks: BTreeMap<u32, TaskCounters>,
}

impl StepEnd {
    /// Fills in the time of the end and the duration.
    #[must_use]
    pub fn at(self, started_ms: u64, ended_ms: u64) -> Self {
        Self { ended_ms, ran_ms: ended_ms.saturating_sub(started_ms), ..self }
    }
}

const FOLDER: &str = JobEntry::Steps.name();

const LOCK: &str = "lock";
const SOCKET: &str = "sock";
const TASKS: &str = "tasks";
const SSH: &str = "ssh";
const LEFT: &str = "left";
const USED: &str = "used";
const ENERGY: &str = "energy";
const KILLED: &str = "killed";
const END: &str = "end";

/// The files of one step.
#[derive(Clone, Debug)]
pub struct StepFiles {
    folder: PathBuf,
    step: u32,
}

impl StepFiles {
    pub fn new(job_dir: &Path, step: u32) -> Self {
        Self { folder: job_dir.join(FOLDER), step }
    }

    fn path(&self, extension: &str) -> PathBuf {
        self.folder.join(format!("{}.{extension}", self.step))
    }

    /// Returns the path of the socket through which later connections reach the step's process.
    pub fn socket(&self) -> PathBuf {
        self.path(SOCKET)
    }

    /// Returns the path of the file that the job's supervisor creates before it kills the step.
    pub(crate) fn killed(&self) -> PathBuf {
        self.path(KILLED)
    }

    /// Claims the step for the calling process, for as long as the returned file is open. Returns `None` if the step
    /// has begun before.
    pub(crate) fn claim(&self) -> io::Result<Option<File>> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.folder)?;
        // The file is locked before it gets its name, because an unlocked one means that the step's process has died.
        let temporary = self.path(&std::process::id().to_string());
        let file = OpenOptions::new().create(true).truncate(true).write(true).mode(0o600).open(&temporary)?;
        file.lock()?;
        // Unlike a rename, a link fails if the step has been claimed before.
        let linked = fs::hard_link(&temporary, self.path(LOCK));
        fs::remove_file(&temporary)?;
        match linked {
            Ok(()) => Ok(Some(file)),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns true if the step has ever been claimed.
    pub(crate) fn is_begun(&self) -> bool {
        self.path(LOCK).exists()
    }

    /// Returns true if the step's process holds its claim.
    pub(crate) fn is_alive(&self) -> bool {
        let Ok(file) = File::open(self.path(LOCK)) else { return false };
        matches!(file.try_lock(), Err(TryLockError::WouldBlock))
    }

    /// Lists the steps of a job that have begun, in no particular order.
    pub(crate) fn begun_steps(job_dir: &Path) -> Vec<u32> {
        // A job that never had a step has no such folder.
        let names = Linux.list(&job_dir.join(FOLDER)).unwrap_or_default();
        names.iter().filter_map(|name| name.strip_suffix(".lock")?.parse().ok()).collect()
    }

    /// Returns true if any step of a job has a process that has not recorded its end yet.
    pub(crate) fn any_alive(job_dir: &Path) -> bool {
        Self::begun_steps(job_dir).into_iter().any(|step| Self::new(job_dir, step).is_alive())
    }

    /// Records the number and host pid of each task, so that the tasks can be measured separately.
    pub(crate) fn write_tasks(&self, tasks: &[(u32, i32)]) -> io::Result<()> {
        write_json(&self.path(TASKS), &tasks, false)
    }

    /// Returns the number and host pid of each task, or nothing if they were not recorded.
    pub(crate) fn read_tasks(&self) -> Vec<(u32, i32)> {
        let Ok(json) = fs::read(self.path(TASKS)) else { return Vec::new() };
        serde_json::from_slice(&json).unwrap_or_default()
    }

    fn job_energy_j(&self) -> Option<u64> {
        read_energy_j(&JobDir::new(self.folder.parent()?))
    }

    /// Makes [`StepFiles::energy_j`] count from now.
    pub(super) fn mark_energy(&self) -> io::Result<()> {
        self.job_energy_j().map_or(Ok(()), |energy_j| write_json(&self.path(ENERGY), &energy_j, false))
    }

    /// Returns the energy of the job's GPUs since the step began.
    pub(crate) fn energy_j(&self) -> Option<u64> {
        Some(self.job_energy_j()?.saturating_sub(read_json(&self.path(ENERGY)).unwrap_or(0)))
    }

    /// Marks the step as an SSH connection.
    pub(crate) fn set_connection(&self) -> io::Result<()> {
        fs::write(self.path(SSH), b"")
    }

    /// Returns true if the step is an SSH connection.
    pub(crate) fn is_connection(&self) -> bool {
        self.path(SSH).exists()
    }

    /// Returns true if the step continues elsewhere with its job, and so has no end on this node.
    pub(crate) fn has_left(&self) -> bool {
        self.path(LEFT).exists()
    }

    /// Marks the step as continuing elsewhere. `away::resume_steps` removes the mark if the job stays after all.
    pub(crate) fn set_left(&self) -> io::Result<()> {
        fs::write(self.path(LEFT), b"")
    }

    /// Records what the running tasks have used, by their numbers, when the step is saved.
    pub(super) fn write_saved_usage(&self, tasks: &BTreeMap<u32, TaskCounters>) -> io::Result<()> {
        write_json(&self.path(USED), tasks, false)
    }

    /// Returns that usage for each step of a job that continues elsewhere.
    pub(crate) fn usage_of_saved_steps(job_dir: &Path) -> BTreeMap<u32, BTreeMap<u32, TaskCounters>> {
        let mut usage = BTreeMap::new();
        for step in Self::begun_steps(job_dir) {
            let files = Self::new(job_dir, step);
            if files.has_left() {
                usage.insert(step, read_json(&files.path(USED)).unwrap_or_default());
            }
        }
        usage
    }

    /// Returns the step's end, or `None` if it has not been recorded.
    pub(crate) fn read_end(&self) -> Option<StepEnd> {
        serde_json::from_slice(&fs::read(self.path(END)).ok()?).ok()
    }

    /// Removes the step's files.
    pub fn remove(&self) {
        for extension in [END, SOCKET, TASKS, LEFT, USED, ENERGY, KILLED, SSH, LOCK] {
            // A file that stays is removed with the job's folder.
            fs::remove_file(self.path(extension)).log_err();
        }
    }

    /// Records the step's end. The file has to outlive processes, but not the machine, whose crash ends the job too. It
    /// is therefore not flushed to disk.
    pub(crate) fn write_end(&self, end: &StepEnd) -> io::Result<()> {
        // The normal end of an SSH connection is that its client goes away.
        let is_hung_up = (end.cancelled || end.signal > 0) && self.is_connection();
        let end = if is_hung_up { &StepEnd { code: 0, signal: 0, cancelled: false, ..end.clone() } } else { end };
        write_json(&self.path(END), end, false)
    }
}
