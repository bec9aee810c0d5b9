//! The parts of a user's project that a sealed job takes along besides its workspace: data folders and an environment.
//!
//! The state has only each folder's path and the digest of its list of files. It also remembers which lists each node
//! has lately had, so that the planner can prefer those nodes. That memory is only advice: a launch fetches whatever
//! its node lacks, so the state need not learn when a node removes a folder from its cache.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};

use crate::{
    Digest, Refusal, TimeMs, bounds::PATH_MAX, depot::Workspace, node::Node, prefetch::REMEMBERED_S, spec::JobSpec,
};

/// The most data folders of a job, including those of its environment.
pub const FOLDERS_MAX: usize = 64;

/// The home of a job that can have no other.
pub const SPARE_HOME: &str = "/var/tmp/home";

/// The most lists that are remembered for a node.
const CACHED_MAX: usize = 64;

/// A list that is used again within this time keeps its record, so that an array does not rewrite its nodes' records.
const REFRESH_S: u64 = 600;

/// The folders in which a container has its own file systems.
const SYSTEM_FOLDERS: [&str; 3] = ["/proc", "/sys", "/dev"];

/// A folder of the submitting machine that a sealed job sees under the same path.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct DataFolder {
    /// An absolute path without empty components, `.` or `..`.
    #[n(0)]
    pub path: String,
    /// The digest of the folder's list of files.
    #[n(1)]
    pub list: Digest,
    /// The total size of the files.
    #[n(2)]
    pub bytes: u64,
    #[n(3)]
    pub access: DataAccess,
}

/// Whether a job may write in a data folder.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(index_only)]
pub enum DataAccess {
    #[n(0)]
    #[default]
    ReadOnly,
    /// The job may write, and its changes are dropped when it ends.
    #[n(1)]
    Scratch,
}

/// The environment of programs that is active in a sealed job.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct ProgramEnvironment {
    /// The path of one of the job's data folders.
    #[n(0)]
    pub path: String,
    #[n(1)]
    pub kind: EnvironmentKind,
}

/// The tool whose conventions activate an environment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum EnvironmentKind {
    #[n(0)]
    Conda,
    /// A virtual environment of Python, as `venv` and uv make them.
    #[n(1)]
    Venv,
}

/// The record that a node has had a user's data folder. Nodes keep their users' data apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct CachedList {
    #[n(0)]
    pub uid: u32,
    /// See [`DataFolder::list`].
    #[n(1)]
    pub list: Digest,
    /// When a job last started with the folder, to within ten minutes.
    #[n(2)]
    pub used: TimeMs,
}

impl CachedList {
    /// Returns true while the node is assumed to have the folder.
    pub fn is_recent(&self, now: TimeMs) -> bool {
        now.since_s(self.used) < REMEMBERED_S
    }
}

impl Workspace {
    /// Returns true if the job needs a node with [`crate::node::Inventory::runs_projects`].
    pub fn needs_projects(&self) -> bool {
        !self.folders.is_empty() || self.every_s.is_some_and(|every_s| every_s > 0)
    }

    /// Returns one data folder for each list. A folder behind a link has the same list under several paths.
    pub(crate) fn distinct_folders(&self) -> impl Iterator<Item = &DataFolder> {
        let mut seen = BTreeSet::new();
        self.folders.iter().filter(move |folder| seen.insert(folder.list))
    }

    /// Returns the total size of the data folders, with each list counted once.
    pub fn data_bytes(&self) -> u64 {
        self.distinct_folders().map(|folder| folder.bytes).fold(0, u64::saturating_add)
    }

    /// Refuses data folders that cannot all be mounted in a job with this working folder, and an environment that is
    /// not one of them.
    pub fn check_folders(&self, work_dir: &str) -> Result<(), Refusal> {
        let paths: Vec<&str> = self.folders.iter().map(|folder| folder.path.as_str()).collect();
        check_folder_paths(&paths, work_dir)?;
        match &self.environment {
            Some(environment) if !paths.contains(&environment.path.as_str()) => {
                Err(Refusal::Sealing { why: "the job's environment is not one of its data folders".to_owned() })
            }
            _ => Ok(()),
        }
    }
}

/// Refuses paths that cannot all be data folders of a job with this working folder. They are mounted in their
/// order, after the working folder, and none may hide an earlier one.
pub fn check_folder_paths(paths: &[&str], work_dir: &str) -> Result<(), Refusal> {
    if paths.len() > FOLDERS_MAX {
        let count = paths.len();
        let what = format!("the job has {count} data folders, at most {FOLDERS_MAX} are allowed");
        return Err(Refusal::TooLong { what });
    }
    for (index, path) in paths.iter().enumerate() {
        if path.len() > PATH_MAX {
            let what = format!("the path of a data folder has {} bytes, at most {PATH_MAX} are allowed", path.len());
            return Err(Refusal::TooLong { what });
        }
        if let Some(why) = why_no_data_folder(path, &paths[..index], work_dir) {
            return Err(Refusal::Sealing {
                why: format!("cannot use {} as a data folder: {why}", path.escape_debug()),
            });
        }
    }
    Ok(())
}

fn why_no_data_folder(path: &str, earlier: &[&str], work_dir: &str) -> Option<String> {
    if !is_plain_absolute(path) {
        return Some("its path must be absolute, below /, and without `.`, `..` or control characters".to_owned());
    }
    if let Some(system) = SYSTEM_FOLDERS.iter().find(|system| is_within(path, system)) {
        return Some(format!("a job has its own {system}; move the data elsewhere"));
    }
    if is_within(work_dir, path) {
        return Some("it contains the job's working folder; name only the folders with the data".to_owned());
    }
    let other = earlier.iter().find(|other| is_within(other, path))?;
    Some(format!("it would hide {other}; name each folder once, and an outer one first"))
}

fn is_plain_absolute(path: &str) -> bool {
    let Some(relative) = path.strip_prefix('/') else { return false };
    !path.contains(char::is_control) && relative.split('/').all(|name| !matches!(name, "" | "." | ".."))
}

/// Returns true if `path` is `folder` or is inside it.
fn is_within(path: &str, folder: &str) -> bool {
    path.strip_prefix(folder).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

impl JobSpec {
    /// Returns the [`Workspace::distinct_folders`] of a sealed job.
    pub fn distinct_data_folders(&self) -> impl Iterator<Item = &DataFolder> {
        self.workspace.iter().flat_map(|workspace| workspace.distinct_folders())
    }

    /// Returns the job's data folders. A job that is not sealed has none.
    pub fn data_folders(&self) -> &[DataFolder] {
        match &self.workspace {
            Some(workspace) => &workspace.folders,
            None => &[],
        }
    }
}

impl Node {
    /// Returns true if a job of this user has lately started on the node with this list.
    pub(crate) fn has_cached(&self, uid: u32, list: Digest, now: TimeMs) -> bool {
        self.cached_list(uid, list).is_some_and(|cached| cached.is_recent(now))
    }

    fn cached_list(&self, uid: u32, list: Digest) -> Option<&CachedList> {
        self.cached.iter().find(|cached| cached.uid == uid && cached.list == list)
    }

    /// Returns true if the record of a list is so new that [`Node::note_cached`] is not worth a write.
    pub(crate) fn has_just_used(&self, uid: u32, list: Digest, now: TimeMs) -> bool {
        self.cached_list(uid, list).is_some_and(|cached| now.since_s(cached.used) < REFRESH_S)
    }

    /// Records that the node has a list, if need be in place of the one that was used longest ago.
    pub(crate) fn note_cached(&mut self, uid: u32, list: Digest, now: TimeMs) {
        self.cached.retain(|cached| cached.is_recent(now) && (cached.uid, cached.list) != (uid, list));
        if self.cached.len() >= CACHED_MAX {
            self.cached.remove(0);
        }
        self.cached.push(CachedList { uid, list, used: now });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_folders_are_plain_paths_that_hide_nothing() {
        let long = format!("/{}", "x".repeat(PATH_MAX));
        let rows: [(&[&str], Option<&str>); 17] = [
            (&[], None),
            (&["/data/a", "/data/ab", "/home/u/work/.venv", "/home/u/wor", "/device", "/a b/é"], None),
            (&["data"], Some("must be absolute")),
            (&["/"], Some("must be absolute")),
            (&["/data/"], Some("must be absolute")),
            (&["/data//a"], Some("must be absolute")),
            (&["/data/./a"], Some("must be absolute")),
            (&["/data/../etc"], Some("must be absolute")),
            (&["/data\0"], Some("must be absolute")),
            (&["/dev/shm/a"], Some("has its own /dev")),
            (&["/proc"], Some("has its own /proc")),
            (&["/home/u/work"], Some("working folder")),
            (&["/home"], Some("working folder")),
            (&["/data", "/data"], Some("would hide /data;")),
            (&["/data", "/data/a"], None),
            (&["/data/a", "/data"], Some("would hide /data/a")),
            (&[&long], Some("at most 4096")),
        ];
        for (paths, expected) in rows {
            let refusal = check_folder_paths(paths, "/home/u/work").err().map(|refusal| refusal.to_string());
            assert_eq!(refusal.is_some(), expected.is_some(), "{paths:?}: {refusal:?}");
            assert!(refusal.unwrap_or_default().contains(expected.unwrap_or_default()), "{paths:?}");
        }
    }

    #[test]
    fn the_folders_are_few_and_include_the_environment() {
        let rows = [(FOLDERS_MAX, "/0", true), (FOLDERS_MAX + 1, "/0", false), (1, "/1", false), (1, "/0/a", false)];
        for (count, environment, is_accepted) in rows {
            let mut workspace = Workspace {
                environment: Some(ProgramEnvironment { path: environment.to_owned(), kind: EnvironmentKind::Venv }),
                ..Workspace::default()
            };
            for number in 0..count {
                let path = format!("/{number}");
                let folder = DataFolder { path, list: Digest([1; 32]), bytes: 1, access: DataAccess::ReadOnly };
                workspace.folders.push(folder);
            }
            let spec = JobSpec { work_dir: "/work".into(), workspace: Some(Box::new(workspace)), ..JobSpec::default() };
            assert_eq!(crate::bounds::check_spec(&spec).is_ok(), is_accepted, "{count} {environment}");
        }
    }
}
