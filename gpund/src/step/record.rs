//! How a step ended, as a file in its job's folder: `steps/N.end`. Beside it `steps/N.lock` is locked while the step's process
//! lives, and is there once it was ever started.

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::launch::folder::write_json;

/// How a step ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepEnd {
    /// When, in milliseconds since 1970.
    pub ended_ms: u64,
    /// How long it ran; 0: that is not known.
    #[serde(default)]
    pub ran_ms: u64,
    /// Exit code of the task with the greatest.
    pub code: u8,
    /// Its signal; 0: none.
    pub signal: u8,
    /// It was ended from outside, or nobody ever asked for its tasks.
    pub cancelled: bool,
    /// The kernel killed one of it for want of memory.
    pub oom: bool,
    /// It reached its own time limit.
    #[serde(default)]
    pub timed_out: bool,
    /// The biggest task, in KiB.
    pub max_rss_kib: u64,
    /// CPU time of all tasks in user mode, in microseconds.
    pub user_us: u64,
    /// CPU time of all tasks in the kernel, in microseconds.
    pub system_us: u64,
}

impl StepEnd {
    /// With its times.
    #[must_use]
    pub fn at(self, started_ms: u64, ended_ms: u64) -> Self {
        Self { ended_ms, ran_ms: ended_ms.saturating_sub(started_ms), ..self }
    }
}

/// The files of one step.
#[derive(Clone, Debug)]
pub struct StepFiles {
    folder: PathBuf,
    step: u32,
}

impl StepFiles {
    /// Of that step of the job with this folder.
    pub fn new(job_dir: &Path, step: u32) -> Self {
        Self { folder: job_dir.join("steps"), step }
    }

    fn end(&self) -> PathBuf {
        self.folder.join(format!("{}.end", self.step))
    }

    fn lock_path(&self) -> PathBuf {
        self.folder.join(format!("{}.lock", self.step))
    }

    /// Where its process takes connections of an srun that comes back.
    pub fn socket(&self) -> PathBuf {
        self.folder.join(format!("{}.sock", self.step))
    }

    /// Claims the step for the process that runs it; the claim holds while the file is open. None: it was started before.
    ///
    /// # Errors
    /// The folder can't be written.
    pub fn claim(&self) -> io::Result<Option<File>> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.folder)?;
        // Locked before it has its name: whoever finds it without a lock takes the step's process for dead.
        let aside = self.folder.join(format!("{}.{}", self.step, std::process::id()));
        let file = OpenOptions::new().create(true).truncate(true).write(true).mode(0o600).open(&aside)?;
        file.lock()?;
        let named = fs::hard_link(&aside, self.lock_path());
        fs::remove_file(&aside)?;
        match named {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(None),
            other => other.map(|()| Some(file)),
        }
    }

    /// Whether it was ever started.
    pub fn is_begun(&self) -> bool {
        self.lock_path().exists()
    }

    /// Whether the process that runs it lives.
    pub fn is_alive(&self) -> bool {
        let Ok(file) = File::open(self.lock_path()) else { return false };
        matches!(file.try_lock(), Err(TryLockError::WouldBlock))
    }

    /// Whether any step of the job with this folder has a process that has not recorded its end yet.
    pub fn any_alive(job_dir: &Path) -> bool {
        let names =
            fs::read_dir(Self::new(job_dir, 0).folder).into_iter().flatten().flatten().map(|file| file.file_name());
        let mut steps = names.filter_map(|name| name.to_str()?.strip_suffix(".lock")?.parse().ok());
        steps.any(|step| Self::new(job_dir, step).is_alive())
    }

    fn tasks_path(&self) -> PathBuf {
        self.folder.join(format!("{}.tasks", self.step))
    }

    /// Notes the numbers and processes of its tasks, for whoever measures them.
    ///
    /// # Errors
    /// The folder can't be written.
    pub fn write_tasks(&self, tasks: &[(u32, i32)]) -> io::Result<()> {
        write_json(&self.tasks_path(), &tasks, false)
    }

    /// Its tasks; none where that is not known.
    pub fn read_tasks(&self) -> Vec<(u32, i32)> {
        fs::read(self.tasks_path()).ok().and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default()
    }

    fn connection_path(&self) -> PathBuf {
        self.folder.join(format!("{}.ssh", self.step))
    }

    /// Notes that it is an SSH connection.
    ///
    /// # Errors
    /// The folder can't be written.
    pub fn set_connection(&self) -> io::Result<()> {
        fs::write(self.connection_path(), b"")
    }

    /// Whether it is one.
    pub fn is_connection(&self) -> bool {
        self.connection_path().exists()
    }

    fn left_path(&self) -> PathBuf {
        self.folder.join(format!("{}.left", self.step))
    }

    /// Whether it went on elsewhere with its job: it has no end here.
    pub fn has_left(&self) -> bool {
        self.left_path().exists()
    }

    /// Notes that it goes on elsewhere, unless its job does not.
    ///
    /// # Errors
    /// The folder can't be written.
    pub fn set_left(&self) -> io::Result<()> {
        fs::write(self.left_path(), b"")
    }

    /// How it ended; none: not yet.
    pub fn read_end(&self) -> Option<StepEnd> {
        serde_json::from_slice(&fs::read(self.end()).ok()?).ok()
    }

    /// Removes the files of a step that nobody asks about any more.
    pub fn remove(&self) {
        for path in
            [self.end(), self.socket(), self.tasks_path(), self.left_path(), self.connection_path(), self.lock_path()]
        {
            // What stays goes with the job's folder.
            let _ = fs::remove_file(path);
        }
    }

    /// Records how it ended. This outlives every process; with the machine the job goes too, so nothing is written through to the disk.
    ///
    /// # Errors
    /// The folder can't be written.
    pub fn write_end(&self, end: &StepEnd) -> io::Result<()> {
        // A client that goes away is how a connection ends.
        let is_hung_up = (end.cancelled || end.signal > 0) && self.is_connection();
        let end = if is_hung_up { &StepEnd { code: 0, signal: 0, cancelled: false, ..end.clone() } } else { end };
        write_json(&self.end(), end, false)
    }
}
