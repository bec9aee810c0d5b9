//! Finds cgroups and mounts that a job left behind.

use std::{fs, path::Path};

use sha2::{Digest, Sha256};

const CGROUP_START: &str = "/gpun_";

/// The job cgroups and the mounts that exist for one cluster.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Leftovers {
    /// The paths of the jobs' cgroups, parents first.
    pub cgroups: Vec<String>,
    /// The mount points below the cluster's folder.
    pub mounts: Vec<String>,
}

impl Leftovers {
    /// Returns whether one of the cgroups is frozen, under cgroup v1 or v2.
    pub fn has_frozen_cgroup(&self) -> bool {
        self.cgroups.iter().any(|cgroup| {
            let read = |name| fs::read_to_string(format!("{cgroup}/{name}")).unwrap_or_default();
            read("freezer.state").contains("FROZEN") || read("cgroup.events").contains("frozen 1")
        })
    }

    /// Returns the leftovers of the cluster in `dir`.
    pub fn of(dir: &Path) -> Self {
        Self::find(&cgroup_prefix(dir), dir)
    }

    /// Returns all cgroups of the nodes of the cluster in `dir`, parents first.
    pub fn node_cgroups(dir: &Path) -> Vec<String> {
        find_cgroups(&cgroup_prefix(dir))
    }

    /// Removes the empty cgroups that the nodes of a stopped cluster leave.
    pub fn remove_cgroups(dir: &Path) {
        for group in Self::node_cgroups(dir).iter().rev() {
            // A test may have killed the process that froze this cgroup. With cgroup v1, frozen processes cannot exit,
            // and so the sandbox could not end either.
            let _ = fs::write(Path::new(group).join("freezer.state"), "THAWED");
            let _ = fs::remove_dir(group);
        }
    }

    /// Finds the job cgroups whose path contains `cluster`, and the mounts below `dir`.
    pub fn find(cluster: &str, dir: &Path) -> Self {
        let cgroups = find_cgroups(cluster).into_iter().filter(|path| path.contains("/job_")).collect();
        let table = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
        let mounts = table.lines().filter_map(|line| line.split(' ').nth(4));
        let dir = dir.to_string_lossy();
        let mounts = mounts.filter(|point| point.starts_with(&*dir)).map(str::to_owned).collect();
        Self { cgroups, mounts }
    }
}

/// Returns the text with which the names of a cluster's cgroups begin, including the slash before it.
///
/// It must agree with `cgroup_parent` in `gpund`, on which this crate may not depend.
fn cgroup_prefix(dir: &Path) -> String {
    let digest = hex::encode(Sha256::digest(dir.as_os_str().as_encoded_bytes()));
    format!("{CGROUP_START}{}_", &digest[..8])
}

/// Returns the cgroups whose path contains `part`, parents first.
fn find_cgroups(part: &str) -> Vec<String> {
    let mut found = Vec::new();
    collect_folders(Path::new("/sys/fs/cgroup"), 5, part, &mut found);
    found.retain(|path| path.contains(part));
    found
}

/// Appends the folders in `dir` to `found`, each before its children. Descends at most `depth` further levels, and
/// skips the cgroups of other clusters than the one that `part` names.
fn collect_folders(dir: &Path, depth: usize, part: &str, found: &mut Vec<String>) {
    let Ok(entries) = fs::read_dir(dir) else { return };
    for entry in entries.flatten().filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())) {
        let path = entry.path().to_string_lossy().into_owned();
        if part.starts_with(CGROUP_START) && path.contains(CGROUP_START) && !path.contains(part) {
            continue;
        }
        found.push(path);
        if depth > 0 {
            collect_folders(&entry.path(), depth - 1, part, found);
        }
    }
}
