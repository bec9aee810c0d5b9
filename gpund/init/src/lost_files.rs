//! Notices the files that a script leaves in the job's own `/tmp` because its work folder was missing.
//!
//! Slurm starts such a script in `/tmp` too, but there the files stay on the node. Here they end with the job, so it
//! must not count as completed.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use gpun_init::{KEPT_TMP_FILE, RUN_DIR};

/// The folder that stands in for a missing work folder, and ends with the job.
pub struct DoomedFolder {
    path: PathBuf,
    files_at_start: BTreeSet<PathBuf>,
}

impl DoomedFolder {
    /// Returns the current folder if it lies in the job's own `/tmp`.
    pub fn current() -> Option<Self> {
        let path = std::env::current_dir().ok()?;
        // A folder of the node may be mounted below `/tmp`.
        if !path.starts_with("/tmp") || is_tmp_kept() || mount_id(&path)? != mount_id(Path::new("/tmp"))? {
            return None;
        }
        Some(Self { files_at_start: visible_files(&path), path })
    }

    /// Returns a message for the user if the script has left something in the folder.
    pub fn describe_loss(&self) -> Option<String> {
        let files = visible_files(&self.path);
        let lost = files.difference(&self.files_at_start).next()?;
        Some(format!(
            "the job fails because its work folder was missing: what it wrote instead, such as {}, is removed with \
             the job's /tmp; make the folder, or name another with --chdir",
            lost.display()
        ))
    }
}

/// Returns whether the job's `/tmp` is a folder of the node, which outlasts the job.
pub fn is_tmp_kept() -> bool {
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
