//! Decides under which paths a sealed job sees its data folders, and whether a path of this machine holds in the job.
//!
//! A folder has one real path, but a script may reach it through links: `~/datasets/digits` may be
//! `/scratch/alice/digits`. A link in the workspace or in a data folder travels as a link. Any other link does not, so
//! the folder is also mounted under the path that leads through that link.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Component, Path, PathBuf},
};

use nix::errno::Errno;

/// The most links that the kernel follows in one path.
const LINKS_MAX: usize = 40;

/// The job's image or its container provides these folders and all that is in them.
const SYSTEM_TREES: &[&str] = &[
    "/.gpun",
    "/bin",
    "/boot",
    "/dev",
    "/etc",
    "/lib",
    "/lib32",
    "/lib64",
    "/opt/gpunion",
    "/proc",
    "/sbin",
    "/sys",
    "/usr/bin",
    "/usr/lib",
    "/usr/lib64",
    "/usr/local/bin",
    "/usr/local/lib",
    "/usr/sbin",
];

/// A job needs its own of these folders, but a data folder may lie in them.
const SYSTEM_FOLDERS: &[&str] =
    &["/", "/home", "/offers", "/opt", "/run", "/tmp", "/usr", "/usr/local", "/usr/share", "/var", "/var/tmp"];

/// Returns whether a data folder at `path` would hide files that the job needs to run.
pub(super) fn is_system_folder(path: &Path) -> bool {
    is_in_system_tree(path) || SYSTEM_FOLDERS.iter().any(|folder| path == Path::new(folder))
}

fn is_in_system_tree(path: &Path) -> bool {
    SYSTEM_TREES.iter().any(|tree| path.starts_with(tree))
}

pub(super) fn is_left_to_the_image(path: &Path) -> bool {
    is_in_system_tree(path) || path.starts_with("/usr")
}

/// Removes each `..` with the name before it, as a shell's `cd` does.
pub(super) fn normalized(path: &Path) -> PathBuf {
    let mut result = PathBuf::new();
    for component in path.components() {
        if component == Component::ParentDir {
            result.pop();
        } else {
            result.push(component);
        }
    }
    result
}

/// A link on the way to a file.
struct Hop {
    /// The link's own path, which leads through no other link.
    link: PathBuf,
    /// The rest of the path after the link.
    rest: PathBuf,
}

impl Hop {
    /// Returns the file's path through this link.
    fn spelling(&self) -> PathBuf {
        self.link.components().chain(self.rest.components()).collect()
    }
}

/// The links through which a path leads, in order, and the real path at which it ends.
struct Route {
    hops: Vec<Hop>,
    real: PathBuf,
}

impl Route {
    /// Follows an absolute path as the kernel does.
    fn follow(path: &Path) -> io::Result<Self> {
        let mut route = Self { hops: Vec::new(), real: PathBuf::new() };
        let mut pending = path.to_owned();
        loop {
            let mut components = pending.components();
            let Some(next) = components.next() else { return Ok(route) };
            let mut rest = components.as_path().to_owned();
            match next {
                Component::CurDir => {}
                Component::ParentDir => {
                    route.real.pop();
                }
                _ => route.real.push(next),
            }
            if fs::symlink_metadata(&route.real)?.is_symlink() {
                if route.hops.len() >= LINKS_MAX {
                    return Err(Errno::ELOOP.into());
                }
                let after_link = fs::read_link(&route.real)?.join(&rest);
                route.hops.push(Hop { link: route.real.clone(), rest });
                route.real.pop();
                rest = after_link;
            }
            pending = rest;
        }
    }
}

/// The folders that a sealed job has of this machine.
#[derive(Debug)]
pub(super) struct JobPaths {
    /// The real path of the workspace.
    workspace: PathBuf,
    /// For the real path of each data folder, its other paths in the job.
    aliases: BTreeMap<PathBuf, BTreeSet<PathBuf>>,
}

impl JobPaths {
    /// Takes real paths.
    pub(super) fn new(workspace: &Path, data: impl IntoIterator<Item = PathBuf>) -> Self {
        Self {
            workspace: workspace.to_owned(),
            aliases: data.into_iter().map(|real| (real, BTreeSet::new())).collect(),
        }
    }

    pub(super) fn workspace(&self) -> &Path {
        &self.workspace
    }

    fn real_folders(&self) -> impl Iterator<Item = &PathBuf> {
        std::iter::once(&self.workspace).chain(self.aliases.keys())
    }

    /// Returns whether a real path is in the workspace or in a data folder.
    pub(super) fn carries(&self, real: &Path) -> bool {
        self.real_folders().any(|folder| real.starts_with(folder))
    }

    /// Returns whether a real path is a data folder, is inside one, or contains one.
    pub(super) fn touches_data(&self, real: &Path) -> bool {
        self.aliases.keys().any(|folder| real.starts_with(folder) || folder.starts_with(real))
    }

    /// Makes `path` hold in the job, if it leads to a data folder, into one, or to a folder above one.
    pub(super) fn keep_valid(&mut self, path: &Path) {
        let Ok(route) = Route::follow(path) else { return };
        for hop in &route.hops {
            if self.carries(&hop.link) {
                continue;
            }
            let spelling = hop.spelling();
            for (real, aliases) in &mut self.aliases {
                // A second path to the workspace would let a script change into a folder that has only the data.
                if real.starts_with(&self.workspace) && !route.real.starts_with(real) {
                    continue;
                }
                if let Ok(below) = real.strip_prefix(&route.real) {
                    aliases.insert(spelling.components().chain(below.components()).collect());
                } else if route.real.starts_with(real)
                    && !aliases.iter().any(|alias| spelling.starts_with(alias))
                    && let Some(alias) =
                        spelling.ancestors().find(|above| above.canonicalize().is_ok_and(|to| to == *real))
                {
                    aliases.insert(alias.to_owned());
                }
            }
        }
    }

    /// Makes a link in the data folder `root` hold under each path of that folder. `link` is relative to it.
    pub(super) fn keep_link_valid(&mut self, root: &Path, link: &Path) {
        let location = root.join(link);
        self.keep_valid(&location);
        let Ok(target) = fs::read_link(&location) else { return };
        for alias in self.aliases.get(root).cloned().unwrap_or_default() {
            // In the job the alias is a real folder, so `..` leads to the folder above it.
            let in_job = normalized(&alias.join(link).with_file_name(&target));
            if in_job.canonicalize().is_ok_and(|real| location.canonicalize().is_ok_and(|right| right == real)) {
                self.keep_valid(&in_job);
            }
        }
    }

    /// Returns whether the job has the file at the end of a link, under any path.
    pub(super) fn has_target_of(&self, link: &Path) -> bool {
        link.canonicalize().map_or(true, |real| self.carries(&real) || is_left_to_the_image(&real))
    }

    /// Makes `~` lead to the data folders that are in `home`, although the job's home is `job_home`.
    pub(super) fn keep_tilde_valid(&mut self, home: &Path, job_home: &Path) {
        let real_home = home.canonicalize().unwrap_or_else(|_| home.to_owned());
        if real_home == Path::new("/") {
            return;
        }
        for (real, aliases) in &mut self.aliases {
            let mut in_job_home: Vec<PathBuf> = Vec::new();
            for path in std::iter::once(real).chain(aliases.iter()) {
                if !path.starts_with(&self.workspace)
                    && let Ok(below) = path.strip_prefix(home).or_else(|_| path.strip_prefix(&real_home))
                {
                    in_job_home.push(job_home.components().chain(below.components()).collect());
                }
            }
            aliases.extend(in_job_home);
        }
    }

    /// Returns the real path of the folder that is mounted at each path, outer folders first.
    pub(super) fn mounts(&self) -> BTreeMap<&Path, &Path> {
        let mut mounts: BTreeMap<&Path, &Path> =
            self.aliases.keys().map(|real| (real.as_path(), real.as_path())).collect();
        for (real, aliases) in &self.aliases {
            for alias in aliases.iter().filter(|alias| self.can_mount(alias, real)) {
                mounts.entry(alias.as_path()).or_insert(real.as_path());
            }
        }
        mounts
    }

    fn can_mount(&self, alias: &Path, real: &Path) -> bool {
        if is_system_folder(alias)
            || alias.components().any(|component| component == Component::ParentDir)
            || self.workspace.starts_with(alias)
            || self.carries(alias)
        {
            return false;
        }
        // Within another data folder there is a mount point only where that folder has a real subfolder.
        for (outer_real, outer_aliases) in &self.aliases {
            for outer in outer_aliases {
                if alias.strip_prefix(outer).is_ok_and(|below| outer_real.join(below) != real) {
                    return false;
                }
            }
        }
        true
    }

    /// Returns whether the job finds what `path` leads to here. The workspace counts as complete, and the image as
    /// having the system's files.
    pub(super) fn is_found_in_job(&self, path: &Path) -> bool {
        let Ok(route) = Route::follow(path) else { return false };
        match route.hops.iter().find(|hop| !self.carries(&hop.link)) {
            Some(hop) => is_left_to_the_image(&hop.link) || self.has_alias_along(&hop.spelling()),
            None => self.carries(&route.real) || is_left_to_the_image(&route.real) || self.touches_data(&route.real),
        }
    }

    fn has_alias_along(&self, path: &Path) -> bool {
        for (real, aliases) in &self.aliases {
            for alias in aliases {
                if (path.starts_with(alias) || alias.starts_with(path)) && self.can_mount(alias, real) {
                    return true;
                }
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::data::tests::Tree;

    #[test]
    fn a_folder_is_mounted_under_each_path_whose_link_does_not_travel() {
        // The links beside the workspace `w` and the data folder `s/d`, the path that must hold, and the mounts.
        let rows = [
            ("", "s/d", "s/d"),
            ("", "w/../s/d/", "s/d"),
            ("l>s/d", "l", "l s/d"),
            ("l>s", "l/d", "l/d s/d"),
            ("l>s", "l", "l/d s/d"),
            ("l>s", "l/d/sub", "l/d s/d"),
            ("l>m m>s/d", "l", "l m s/d"),
            ("w/data>../s/d", "w/data", "s/d"),
            ("l>s w/data>../l/d", "w/data", "l/d s/d"),
        ];
        for (links, path, right) in rows {
            let tree = Tree::new(&format!("w/ s/d/sub/ {links}"));
            let mut paths = JobPaths::new(&tree.path("w"), [tree.path("s/d")]);
            paths.keep_valid(&tree.path(path));
            assert_eq!(tree.names(paths.mounts().into_keys()), right, "{links} {path}");
            assert!(paths.is_found_in_job(&tree.path(path)), "{links} {path}");
        }
    }

    #[test]
    fn nothing_is_mounted_on_a_link_of_another_data_folder() {
        let tree = Tree::new("w/ s/ t/ l>s s/other>../t");
        let mut paths = JobPaths::new(&tree.path("w"), [tree.path("s"), tree.path("t")]);
        paths.keep_valid(&tree.path("l"));
        paths.keep_valid(&tree.path("l/other"));
        assert_eq!(tree.names(paths.mounts().into_keys()), "l s t");
    }

    #[test]
    fn no_mount_gives_a_path_that_climbs_or_a_second_workspace() {
        let tree = Tree::new("w/inner/ s/d/ l>s/d other>w");
        let mut paths = JobPaths::new(&tree.path("w"), [tree.path("s/d"), tree.path("w/inner")]);
        for path in [tree.path("l/../d"), tree.path("other")] {
            paths.keep_valid(&path);
            assert!(!paths.is_found_in_job(&path), "{path:?}");
        }
        assert_eq!(tree.names(paths.mounts().into_keys()), "s/d w/inner");
    }

    #[test]
    fn a_path_does_not_hold_if_its_end_or_a_link_on_its_way_stays_here() {
        let tree = Tree::new("w/ d/ x/ l>d w/to-x>../x w/to-l>../l w/to-d>../d w/loop>loop w/sh>/bin/sh");
        let paths = JobPaths::new(&tree.path("w"), [tree.path("d")]);
        for (path, holds) in [("w/to-x", false), ("w/to-l", false), ("w/loop", false), ("w/to-d", true), ("w/sh", true)]
        {
            assert_eq!(paths.is_found_in_job(&tree.path(path)), holds, "{path}");
        }
    }

    #[test]
    fn the_systems_folders_are_no_data() {
        for path in ["/", "/usr", "/usr/lib/python3", "/etc/ssl", "/tmp", "/proc/1", "/opt"] {
            assert!(is_system_folder(Path::new(path)), "{path}");
        }
        for path in ["/data", "/tmp/a", "/opt/conda", "/usr/share/datasets", "/library"] {
            assert!(!is_system_folder(Path::new(path)), "{path}");
        }
    }
}
