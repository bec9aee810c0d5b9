//! Notices the files that a script or a task leaves in the job's own `/tmp` because its work folder was missing.
//!
//! Slurm starts such a program in `/tmp` too, but there the files stay on the node. Here they end with the job, so the
//! program must not count as completed.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::{ffi::OsStrExt, fs::OpenOptionsExt};
use std::path::{Path, PathBuf};

use gpun_init::{KEPT_TMP_FILE, RUN_DIR, Task};

use crate::child::report_error;

/// The wait status of a process that has exited with code 1.
const FAILED_STATUS: i32 = 1 << 8;

/// The folder that stands in for a missing work folder, and ends with the job.
pub(crate) struct DoomedFolder {
    path: PathBuf,
    files_at_start: BTreeSet<PathBuf>,
}

impl DoomedFolder {
    /// Returns the current folder if it lies in the job's own `/tmp`.
    pub(crate) fn current() -> Option<Self> {
        Self::at(std::env::current_dir().ok()?)
    }

    fn at(path: PathBuf) -> Option<Self> {
        // A folder of the node may be mounted below `/tmp`.
        if !path.starts_with("/tmp") || is_tmp_kept() || mount_id(&path)? != mount_id(Path::new("/tmp"))? {
            return None;
        }
        Some(Self { files_at_start: visible_files(&path), path })
    }

    /// Returns a message for the user if something is left in the folder. `who` is "job" or "task".
    pub(crate) fn describe_loss(&self, who: &str) -> Option<String> {
        let files = visible_files(&self.path);
        let lost = files.difference(&self.files_at_start).next()?;
        Some(format!(
            "the {who} fails because its work folder was missing: what it wrote instead, such as {}, is removed with \
             the job's /tmp; make the folder, or name another with --chdir",
            lost.display()
        ))
    }
}

/// A step's task that starts in the job's own `/tmp`, because its work folder is missing.
pub(crate) struct DisplacedTask {
    folder: DoomedFolder,
    task: Task,
    /// The task's pipe for errors or its terminal, held because the step stops reading once there is no writer.
    stderr: Option<File>,
}

impl DisplacedTask {
    /// Returns `None` if the task, which is about to start, will be able to enter its work folder or keep its files.
    pub(crate) fn find(task: &Task) -> Option<Self> {
        // A path that leads into the folder needs the same rights as entering it.
        if fs::metadata(Path::new(OsStr::from_bytes(&task.work_dir)).join(".")).is_ok() {
            return None;
        }
        let folder = DoomedFolder::at("/tmp".into())?;
        let stream = OsStr::from_bytes(if task.terminal.is_empty() { &task.stderr } else { &task.terminal });
        // Process 1 must not block on a pipe that nobody reads.
        let stderr = File::options().write(true).custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY).open(stream).ok();
        Some(Self { folder, task: task.clone(), stderr })
    }

    /// Returns the wait status to report for a task that has ended with `status`, and tells the user if it differs.
    pub(crate) fn judge(self, status: i32) -> i32 {
        if status != 0 {
            return status;
        }
        let Some(loss) = self.folder.describe_loss("task") else { return status };
        report_error(self.stderr.as_ref().map_or(libc::STDERR_FILENO, AsRawFd::as_raw_fd), &self.task, &loss);
        FAILED_STATUS
    }
}

/// Returns whether the job's `/tmp` is a folder of the node, which outlasts the job.
pub(crate) fn is_tmp_kept() -> bool {
    Path::new(RUN_DIR).join(KEPT_TMP_FILE).exists()
}

fn mount_id(folder: &Path) -> Option<u64> {
    let opened = File::open(folder).ok()?;
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", opened.as_raw_fd())).ok()?;
    info.lines().find_map(|line| line.strip_prefix("mnt_id:"))?.trim().parse().ok()
}

/// Lists the regular files in `folder`, and its subfolders that hold something. Hidden names are left out.
fn visible_files(folder: &Path) -> BTreeSet<PathBuf> {
    let mut found = BTreeSet::new();
    let Ok(entries) = fs::read_dir(folder) else { return found };
    for entry in entries.flatten() {
        let Ok(kind) = entry.file_type() else { continue };
        let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
        let is_filled = kind.is_dir() && fs::read_dir(entry.path()).is_ok_and(|mut inner| inner.next().is_some());
        if !is_hidden && (kind.is_file() || is_filled) {
            found.insert(entry.path());
        }
    }
    found
}
