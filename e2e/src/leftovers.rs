//! What a job may leave on a machine and must not: cgroups, mounts, processes.

use std::{fs, path::Path};

use sha2::{Digest, Sha256};

/// What is left below a node's cgroup and a cluster's folder.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Leftovers {
    /// Cgroup folders of jobs.
    pub cgroups: Vec<String>,
    /// Mount points.
    pub mounts: Vec<String>,
}

impl Leftovers {
    /// Those of the cluster in `dir`.
    pub fn of(dir: &Path) -> Self {
        Self::find(&cgroup_prefix(dir), dir)
    }

    /// All cgroups of the nodes of the cluster in `dir`, parents first.
    pub fn node_cgroups(dir: &Path) -> Vec<String> {
        cgroups(&cgroup_prefix(dir))
    }

    /// Removes the empty cgroups that the nodes of a stopped cluster leave.
    pub fn remove_cgroups(dir: &Path) {
        for group in Self::node_cgroups(dir).iter().rev() {
            // A test may have killed whoever froze it. In version 1 its processes cannot end then, and neither can the sandbox.
            let _ = fs::write(Path::new(group).join("freezer.state"), "THAWED");
            let _ = fs::remove_dir(group);
        }
    }

    /// Looks for cgroups whose path has `cluster` in it and leads through a job, and for mounts below `dir`.
    pub fn find(cluster: &str, dir: &Path) -> Self {
        let cgroups = cgroups(cluster).into_iter().filter(|path| path.contains("/job_")).collect();
        let table = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
        let mounts = table.lines().filter_map(|line| line.split(' ').nth(4));
        let dir = dir.to_string_lossy();
        let mounts = mounts.filter(|point| point.starts_with(&*dir)).map(str::to_owned).collect();
        Self { cgroups, mounts }
    }
}

/// How the cgroups of a cluster's nodes begin.
fn cgroup_prefix(dir: &Path) -> String {
    let digest = format!("{:x}", Sha256::digest(dir.as_os_str().as_encoded_bytes()));
    format!("/gpun_{}_", &digest[..8])
}

/// Cgroups whose path has this in it, parents first.
fn cgroups(part: &str) -> Vec<String> {
    let mut found = Vec::new();
    visit(Path::new("/sys/fs/cgroup"), 5, &mut |path| found.push(path.to_string_lossy().into_owned()));
    found.retain(|path| path.contains(part));
    found
}

fn visit(dir: &Path, depth: usize, see: &mut dyn FnMut(&Path)) {
    let Ok(entries) = fs::read_dir(dir) else { return };
    for entry in entries.flatten().filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())) {
        see(&entry.path());
        if depth > 0 {
            visit(&entry.path(), depth - 1, see);
        }
    }
}
