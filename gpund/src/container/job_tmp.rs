//! Lets a step's container mount what its job has made in its private `/tmp` or `/var/tmp`.
//!
//! The user cannot reach those folders on the node, so root opens the source. The job runs meanwhile and can exchange
//! any part of the path, so no link is followed.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::raw;

/// Each folder as the job sees it, with its path on the node. There are none unless the launch is of a step.
#[derive(Default)]
pub(super) struct JobTmp(Vec<(&'static str, PathBuf)>);

impl JobTmp {
    pub(super) fn of(dir: &JobDir, spec: &LaunchSpec) -> Self {
        // A step's container has its folder two levels below the job's.
        match dir.path().ancestors().nth(2) {
            Some(job) if spec.part.is_some() => Self(vec![("/tmp", job.join("tmp")), ("/var/tmp", job.join("vartmp"))]),
            _ => Self::default(),
        }
    }

    /// Returns the node's path of what the job has at `named`, if that exists in one of the folders.
    pub(super) fn find(&self, named: &Path) -> Option<PathBuf> {
        let path = self.0.iter().find_map(|(seen, real)| Some(real.join(named.strip_prefix(seen).ok()?)))?;
        self.open(&path)?.is_ok().then_some(path)
    }

    /// Opens a path that [`Self::find`] has returned. Returns `None` for a path outside the folders.
    pub(super) fn open(&self, path: &Path) -> Option<io::Result<File>> {
        let (folder, below) = self.0.iter().find_map(|(_, real)| Some((real, path.strip_prefix(real).ok()?)))?;
        Some(File::open(folder).and_then(|folder| raw::open_below(&folder, below, 0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_in_the_folder_is_found() {
        let job = tempfile::tempdir().unwrap();
        let tmp = job.path().join("tmp");
        std::fs::create_dir_all(tmp.join("made")).unwrap();
        std::os::unix::fs::symlink(job.path(), tmp.join("link")).unwrap();
        let folders = JobTmp(vec![("/tmp", tmp.clone())]);
        assert_eq!(folders.find(Path::new("/tmp/made")), Some(tmp.join("made")));
        for named in ["/tmp/link", "/tmp/link/tmp", "/tmp/..", "/tmp/missing", "/made"] {
            assert_eq!(folders.find(Path::new(named)), None, "{named}");
        }
    }
}
