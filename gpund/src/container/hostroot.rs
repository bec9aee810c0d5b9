//! Plans the root file system of a job without an image: the host's programs read-only, a private `/tmp`, the
//! user's own folders, and the other folders that the node shows.
//!
//! [`plan`] does no I/O. From facts about the host it computes a list of binds and a *skeleton*: an almost empty folder
//! that holds their mount points. A skeleton depends only on those mount points, so jobs can share it.

use std::collections::BTreeMap;
use std::io;
use std::path::{Component, Path, PathBuf};

use gpun_host::mountinfo::{self, Mount};

use crate::launch::error::{PrepareError, on_node};
use crate::sys::{FileKind, Sys};

/// The names in the host's `/` that every job sees, read-only.
pub(crate) const SYSTEM: [&str; 9] = ["usr", "bin", "sbin", "lib", "lib32", "lib64", "libx32", "etc", "opt"];

/// The folders that every skeleton has.
const SKELETON_FOLDERS: [&str; 9] = ["/proc", "/sys", "/dev", "/run", "/tmp", "/var", "/var/tmp", "/.gpun", "/mnt"];

/// At most this many links are followed in one path.
pub(super) const LINKS_MAX: usize = 16;

/// A bind mount in the container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bind {
    /// The path on the host.
    pub source: PathBuf,
    /// The path in the container.
    pub target: PathBuf,
    pub read_only: bool,
    /// Includes the mounts below the source. Once each file system has a bind of its own (see `pin`), only an
    /// automounter's folder is recursive.
    pub recursive: bool,
    /// The user names the source, or could exchange a folder above it. Such a source is opened as the user before the
    /// runtime mounts it (see `pin`).
    pub pin: bool,
}

impl Bind {
    /// Returns a bind whose source the node has chosen.
    pub fn plain(source: &Path, target: &Path, read_only: bool) -> Self {
        Self { source: source.into(), target: target.into(), read_only, recursive: false, pin: false }
    }

    /// Returns a bind whose source the user has named.
    pub(crate) fn of_user(source: &Path, target: &Path, read_only: bool) -> Self {
        Self { pin: true, ..Self::plain(source, target, read_only) }
    }

    /// Returns true if this bind shows the host's `path` under the same name in the container.
    pub(super) fn mirrors(&self, path: &Path) -> bool {
        self.source == self.target && path.starts_with(&self.target)
    }

    /// Returns true if this bind makes the name that the job uses lead to the folder.
    fn provides_name(&self, folder: &ReachedPath) -> bool {
        self.mirrors(&folder.named)
            || folder.named.strip_prefix(&self.target).is_ok_and(|rest| self.source.join(rest) == folder.real)
    }
}

/// A path that the job names, resolved on this host with the rights of the job's user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReachedPath {
    /// The path as the job names it, or its nearest ancestor that exists.
    pub named: PathBuf,
    /// `named` without symbolic links.
    pub real: PathBuf,
    /// The folder that is bound to show `real`: `real` itself or an ancestor. In a folder that is read-only in the
    /// container, this is a path that users cannot exchange.
    pub held: PathBuf,
}

/// The facts about the host that [`plan`] needs.
#[derive(Clone, Debug, Default)]
pub struct HostFacts {
    /// The names of [`SYSTEM`] that exist on the host, with their kinds.
    pub system: Vec<(&'static str, FileKind)>,
    /// Every mount point of the host.
    pub mount_points: Vec<PathBuf>,
    /// The existing folders that every job may write to.
    pub writable: Vec<PathBuf>,
    /// The existing folders that every job may read.
    pub read_only: Vec<PathBuf>,
    /// The binds of the node's other folders, each before those below it.
    pub others: Vec<Bind>,
    /// The host's symbolic links that the job needs to reach those folders, with their destinations.
    pub links: Vec<(PathBuf, PathBuf)>,
    /// The bind of the job's scratch folder.
    pub scratch: Option<Bind>,
    /// The home and the working directory, as far as the user can reach them.
    pub folders: Vec<ReachedPath>,
    /// The folders of the standard streams, as far as the user can reach them.
    pub stream_folders: Vec<ReachedPath>,
    /// The working directory without links. `None` if the user cannot reach it.
    pub work_dir: Option<PathBuf>,
}

/// The content of a skeleton at one path. The `Debug` output is hashed into the name of a shared skeleton.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SkeletonEntry {
    Dir,
    /// An empty file, on which a file can be mounted.
    File,
    /// A symbolic link to this path.
    Link(PathBuf),
}

/// The planned root file system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPlan {
    /// The skeleton's entries, by their absolute paths in the container. Parents sort before their children.
    pub skeleton: BTreeMap<PathBuf, SkeletonEntry>,
    /// True if no entry comes from this job's own paths. There are few such skeletons, so they are worth keeping.
    pub shared: bool,
    /// The binds, in the order in which they are mounted.
    pub binds: Vec<Bind>,
    /// Lists `/tmp` and `/var/tmp` if they are private and a standard stream is in them. The caller must bind those
    /// files one by one, or the output would vanish with the job.
    pub private_tmp: Vec<PathBuf>,
}

/// Plans the root file system. `tmp` and `var_tmp` are the job's private folders on the host.
pub(crate) fn plan(facts: &HostFacts, tmp: &Path, var_tmp: &Path) -> HostPlan {
    let mut plan = HostPlan { skeleton: BTreeMap::new(), shared: true, binds: Vec::new(), private_tmp: Vec::new() };
    for folder in SKELETON_FOLDERS {
        plan.skeleton.insert(folder.into(), SkeletonEntry::Dir);
    }
    plan.skeleton.insert("/var/run".into(), SkeletonEntry::Link("/run".into()));
    // `screen` keeps its sockets here. In the job's own folder they move with it.
    plan.skeleton.insert("/run/screen".into(), SkeletonEntry::Link("/var/tmp".into()));
    for (name, kind) in &facts.system {
        let path = Path::new("/").join(name);
        match kind {
            // A link stays a link, because a bind of its destination cannot be restored from a checkpoint.
            FileKind::Link(destination) => plan.link(&path, destination),
            FileKind::Dir => plan.add_folder_bind(facts, Bind::plain(&path, &path, true)),
            FileKind::File => {}
        }
    }
    for (path, destination) in &facts.links {
        plan.add_host_link(path, destination);
    }
    for bind in &facts.others {
        plan.add_bind(bind.clone());
    }
    plan.add_temporary_folder(facts, Path::new("/tmp"), tmp);
    plan.add_temporary_folder(facts, Path::new("/var/tmp"), var_tmp);
    for folder in &facts.writable {
        if folder != Path::new("/tmp") && folder != Path::new("/var/tmp") {
            plan.add_folder_bind(facts, Bind::plain(folder, folder, false));
        }
    }
    for folder in &facts.read_only {
        if !plan.showing(folder).is_some_and(|bind| bind.mirrors(folder)) {
            plan.add_folder_bind(facts, Bind::plain(folder, folder, true));
        }
    }
    if let Some(scratch) = &facts.scratch {
        plan.binds.retain(|bind| !bind.target.starts_with(&scratch.target));
        plan.add_bind(scratch.clone());
    }
    let common_skeleton = plan.skeleton.clone();
    for folder in facts.folders.iter().chain(&facts.stream_folders) {
        plan.add_user_folder(facts, folder);
    }
    plan.shared = plan.skeleton == common_skeleton;
    // A folder is mounted before those below it, which it would otherwise hide.
    plan.binds.sort_by_key(|bind| bind.target.components().count());
    plan
}

impl HostPlan {
    /// Adds a mount point for a folder or a file. Users can name any number of targets, so a skeleton with a mount
    /// point that a user has chosen is not shared.
    pub fn reserve(&mut self, target: &Path, is_dir: bool, by_user: bool) {
        self.shared &= !by_user;
        self.add_entry(target, if is_dir { SkeletonEntry::Dir } else { SkeletonEntry::File });
    }

    /// Adds a symbolic link to the skeleton.
    pub(crate) fn link(&mut self, path: &Path, destination: &Path) {
        self.add_entry(path, SkeletonEntry::Link(destination.into()));
    }

    /// Returns the kind of the skeleton's entry at a path, or `NotFound`.
    pub fn kind(&self, at: &Path) -> io::Result<FileKind> {
        match self.skeleton.get(at) {
            Some(SkeletonEntry::Dir) => Ok(FileKind::Dir),
            Some(SkeletonEntry::File) => Ok(FileKind::File),
            Some(SkeletonEntry::Link(destination)) => Ok(FileKind::Link(destination.clone())),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    /// Binds the job's `private` folder at `target`. The job gets the host's folder instead if that is its working
    /// directory, or if the node shares it with all jobs.
    fn add_temporary_folder(&mut self, facts: &HostFacts, target: &Path, private: &Path) {
        let is_shared =
            facts.work_dir.as_deref() == Some(target) || facts.writable.iter().any(|folder| folder == target);
        let source = if is_shared { target } else { private };
        self.binds.push(Bind::plain(source, target, false));
        if source == private && facts.stream_folders.iter().any(|folder| folder.real == target) {
            self.private_tmp.push(target.into());
        }
    }

    fn add_user_folder(&mut self, facts: &HostFacts, folder: &ReachedPath) {
        if !may_bind(&folder.held) {
            return;
        }
        if !self.showing(&folder.real).is_some_and(|bind| !bind.read_only && bind.mirrors(&folder.real)) {
            self.add_folder_bind(facts, Bind::of_user(&folder.held, &folder.held, false));
        }
        // If the name leads through a link that the container does not see, the folder appears under both names.
        let has_link = facts.links.iter().any(|(link, _)| folder.named.starts_with(link));
        let has_name = has_link || self.showing(&folder.named).is_some_and(|bind| bind.provides_name(folder));
        if folder.named != folder.real && !has_name {
            self.add_folder_bind(facts, Bind::of_user(&folder.real, &folder.named, false));
        }
    }

    /// Returns the bind that is on top at `path`, once the binds are sorted.
    fn showing(&self, path: &Path) -> Option<&Bind> {
        let covering = self.binds.iter().filter(|bind| path.starts_with(&bind.target));
        covering.max_by_key(|bind| bind.target.components().count())
    }

    /// Adds a link of the host. It replaces an empty folder that every skeleton has, such as `/mnt`.
    fn add_host_link(&mut self, path: &Path, destination: &Path) {
        if !self.skeleton.keys().any(|entry| entry.parent() == Some(path)) {
            self.skeleton.remove(path);
        }
        self.link(path, destination);
    }

    /// Adds the bind of a folder, which is recursive if the host has mounts below its source.
    fn add_folder_bind(&mut self, facts: &HostFacts, bind: Bind) {
        let recursive = facts.mount_points.iter().any(|point| *point != bind.source && point.starts_with(&bind.source));
        self.add_bind(Bind { recursive, ..bind });
    }

    /// Adds a bind, and a folder as its mount point unless an earlier bind covers the target.
    fn add_bind(&mut self, bind: Bind) {
        if self.showing(&bind.target).is_none() {
            self.add_entry(&bind.target, SkeletonEntry::Dir);
        }
        self.binds.push(bind);
    }

    /// Adds an entry and its missing parents to the skeleton. An existing entry stays.
    fn add_entry(&mut self, path: &Path, entry: SkeletonEntry) {
        let Some(path) = self.resolve_links(path) else { return };
        for parent in path.ancestors().skip(1) {
            if parent.parent().is_some() {
                self.skeleton.entry(parent.into()).or_insert(SkeletonEntry::Dir);
            }
        }
        self.skeleton.entry(path).or_insert(entry);
    }

    /// Resolves the skeleton's own links in `path`. Returns `None` if they form a loop.
    ///
    /// The skeleton is built from outside the container, where its `/var/run` would lead to the host's `/run`.
    fn resolve_links(&self, path: &Path) -> Option<PathBuf> {
        let mut path = path.to_owned();
        for _ in 0..LINKS_MAX {
            let Some(next) = self.follow_one_link(&path) else { return Some(path) };
            path = without_dots(&next);
        }
        None
    }

    /// Replaces the last link in `path` by its destination. Returns `None` if the path has no link.
    fn follow_one_link(&self, path: &Path) -> Option<PathBuf> {
        path.ancestors().find_map(|link| match self.skeleton.get(link) {
            Some(SkeletonEntry::Link(destination)) => {
                Some(link.parent()?.join(destination).join(path.strip_prefix(link).ok()?))
            }
            _ => None,
        })
    }
}

/// Resolves `.` and `..` in an absolute path without looking at the file system.
pub(crate) fn without_dots(path: &Path) -> PathBuf {
    let mut resolved = PathBuf::from("/");
    for part in path.components() {
        match part {
            Component::Normal(name) => resolved.push(name),
            Component::ParentDir => {
                resolved.pop();
            }
            _ => {}
        }
    }
    resolved
}

/// Returns true for paths in the host's folders that every job without an image sees.
pub(crate) fn is_system(path: &Path) -> bool {
    SYSTEM.iter().any(|name| path.starts_with(Path::new("/").join(name)))
}

/// Returns true for a type of file system that no server provides.
pub(crate) fn is_local(file_system: &str) -> bool {
    gpun_depot::local_folder::is_local(file_system)
}

/// Removes each bind that a later one covers. The job could not see it, and CRIU would have to restore it.
pub(super) fn remove_covered(binds: Vec<Bind>) -> Vec<Bind> {
    let mut visible: Vec<Bind> = Vec::new();
    for bind in binds {
        visible.retain(|earlier| !earlier.target.starts_with(&bind.target));
        visible.push(bind);
    }
    visible
}

/// Returns true if a folder that the job names may be bound writable. System folders stay read-only even for root,
/// the kernel's file systems are the container's own, and a private `/tmp` is meant to hide the host's.
pub(super) fn may_bind(folder: &Path) -> bool {
    const REFUSED_TREES: [&str; 13] = [
        "/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32", "/etc", "/boot", "/proc", "/sys", "/dev",
        "/.gpun",
    ];
    /// Folders below these may be bound.
    const REFUSED_FOLDERS: [&str; 7] = ["/", "/opt", "/tmp", "/var", "/var/tmp", "/run", "/mnt"];
    !REFUSED_TREES.iter().any(|tree| folder.starts_with(tree))
        && !REFUSED_FOLDERS.iter().any(|refused| folder == Path::new(refused))
}

/// Reads this process's mount table.
pub(super) fn read_mountinfo(sys: &dyn Sys) -> Result<String, PrepareError> {
    let path = Path::new(mountinfo::PATH);
    let bytes = sys.read(path).map_err(on_node("cannot read", path))?;
    Ok(String::from_utf8(bytes).unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned()))
}

/// Returns the mount points in the text of `/proc/PID/mountinfo`.
pub(crate) fn mount_points(table: &str) -> Vec<PathBuf> {
    mountinfo::parse(table).map(|mount| mount.point()).collect()
}

/// Returns the folders in `/proc/PID/mountinfo` in which an automounter makes and mounts subfolders on demand.
pub(crate) fn automounts(table: &str) -> Vec<PathBuf> {
    mountinfo::parse(table).filter(is_indirect_automount).map(|mount| mount.point()).collect()
}

fn is_indirect_automount(mount: &Mount<'_>) -> bool {
    mount.file_system == "autofs" && mount.superblock_options.contains(",indirect")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts() -> HostFacts {
        HostFacts {
            system: vec![("usr", FileKind::Dir), ("bin", FileKind::Link("usr/bin".into())), ("etc", FileKind::Dir)],
            mount_points: vec!["/".into(), "/home".into(), "/home/nfs".into(), "/usr".into()],
            writable: vec!["/home".into()],
            ..HostFacts::default()
        }
    }

    fn reached(named: &str, real: &str) -> ReachedPath {
        ReachedPath { named: named.into(), real: real.into(), held: real.into() }
    }

    /// Describes the binds that not every job has.
    fn shown(plan: &HostPlan) -> Vec<String> {
        let common = ["/usr", "/etc", "/home", "/tmp", "/var/tmp"].map(Path::new);
        let mut lines = Vec::new();
        for bind in plan.binds.iter().filter(|bind| !common.contains(&bind.target.as_path())) {
            let flags = match (bind.read_only, bind.pin) {
                (true, _) => "ro",
                (false, false) => "rw",
                (false, true) => "rw held",
            };
            lines.push(format!("{} {} {flags}", bind.source.display(), bind.target.display()));
        }
        lines
    }

    #[test]
    fn no_mount_point_lies_behind_a_link_of_the_skeleton() {
        let rows = [
            ("/var/run/x", Some("/run/x")),
            ("/mnt/x", Some("/mnt/x")),
            ("/up/x", Some("/mnt/x")),
            ("/twice/x", Some("/run/x")),
            ("/circle/x", None),
        ];
        for (target, right) in rows {
            let mut facts = facts();
            let links = [("up", "../../mnt"), ("twice", "var/run"), ("circle", "circle")];
            facts.system.extend(links.map(|(name, to)| (name, FileKind::Link(to.into()))));
            let mut plan = plan(&facts, Path::new("/job/tmp"), Path::new("/job/vartmp"));
            plan.reserve(Path::new(target), false, true);
            let files = plan.skeleton.iter().filter(|(_, what)| **what == SkeletonEntry::File);
            assert_eq!(
                files.map(|(at, _)| at.as_path()).collect::<Vec<_>>(),
                right.map(Path::new).as_slice(),
                "{target}"
            );
        }
    }

    #[test]
    fn the_users_folders_are_bound_once_and_where_they_are_named() {
        // named, real → further binds, whether the skeleton is shared
        let rows: [(&str, &str, &[&str], bool); 9] = [
            ("/home/u", "/home/u", &[], true),
            ("/data/p", "/data/p", &["/data/p /data/p rw held"], false),
            ("/home/u/link", "/data/p", &["/data/p /data/p rw held"], false),
            ("/work", "/data/p", &["/data/p /work rw held", "/data/p /data/p rw held"], false),
            ("/tmp/job", "/tmp/job", &["/tmp/job /tmp/job rw held"], true),
            ("/tmp", "/tmp", &[], true),
            ("/usr/src", "/usr/src", &[], true),
            ("/", "/", &[], true),
            ("/proc/self", "/proc/77", &[], true),
        ];
        for (named, real, binds, shared) in rows {
            let facts = HostFacts { folders: vec![reached(named, real), reached(named, real)], ..facts() };
            let plan = plan(&facts, Path::new("/j/tmp"), Path::new("/j/vartmp"));
            assert_eq!(shown(&plan), binds, "{named}");
            assert_eq!(plan.shared, shared, "{named}");
        }
    }

    #[test]
    fn beside_the_other_folders_only_what_they_do_not_show_is_bound() {
        let other = |path: &str| Bind::plain(Path::new(path), Path::new(path), false);
        let common = ["/srv /srv rw", "/var /var rw", "/j/scratch /local rw"];
        let rows = [
            ("/srv/p", "/srv/p", None),
            ("/mnt/p", "/srv/p", None),
            ("/var/tmp/w", "/var/tmp/w", Some("/var/tmp/w /var/tmp/w rw held")),
            ("/local/u", "/local/u", Some("/local/u /local/u rw held")),
        ];
        for (named, real, further) in rows {
            let facts = HostFacts {
                others: ["/srv", "/var", "/local"].map(other).into(),
                links: vec![("/mnt".into(), "srv".into())],
                read_only: vec!["/srv/apps".into()],
                scratch: Some(Bind::plain(Path::new("/j/scratch"), Path::new("/local"), false)),
                folders: vec![reached(named, real)],
                ..facts()
            };
            let plan = plan(&facts, Path::new("/j/tmp"), Path::new("/j/vartmp"));
            assert_eq!(shown(&plan), common.into_iter().chain(further).collect::<Vec<_>>(), "{named}");
            assert_eq!(plan.skeleton[Path::new("/mnt")], SkeletonEntry::Link("srv".into()));
        }
    }

    #[test]
    fn a_covered_bind_is_removed() {
        let bind = |target: &str| Bind::plain(Path::new("/source"), Path::new(target), false);
        let left = remove_covered(["/a", "/a/b/c", "/a/bc", "/a/b", "/a/b/d"].map(bind).into());
        assert_eq!(left, ["/a", "/a/bc", "/a/b", "/a/b/d"].map(bind));
    }

    #[test]
    fn system_folders_are_read_only_and_links_stay_links() {
        let plan = plan(&facts(), Path::new("/j/tmp"), Path::new("/j/vartmp"));
        let find = |t: &str| plan.binds.iter().find(|b| b.target == Path::new(t)).cloned().unwrap();
        assert!(find("/usr").read_only && find("/etc").read_only && !find("/home").read_only);
        assert!(find("/home").recursive && !find("/usr").recursive);
        assert_eq!(plan.skeleton[Path::new("/bin")], SkeletonEntry::Link("usr/bin".into()));
        assert_eq!(find("/tmp").source, Path::new("/j/tmp"));
        assert!(plan.skeleton.contains_key(Path::new("/.gpun")));
    }

    #[test]
    fn output_in_tmp_survives_and_a_work_dir_in_tmp_is_the_hosts() {
        let streams = vec![reached("/tmp", "/tmp")];
        let with =
            |work_dir: &str| HostFacts { stream_folders: streams.clone(), work_dir: Some(work_dir.into()), ..facts() };
        let elsewhere = plan(&with("/home/u"), Path::new("/j/tmp"), Path::new("/j/vartmp"));
        assert_eq!(elsewhere.private_tmp, [PathBuf::from("/tmp")]);
        let there = plan(&with("/tmp"), Path::new("/j/tmp"), Path::new("/j/vartmp"));
        assert!(there.private_tmp.is_empty());
        assert!(there.binds.iter().any(|b| b.source == Path::new("/tmp") && b.target == Path::new("/tmp")));
    }

    #[test]
    fn a_machine_may_share_its_tmp() {
        let shared = HostFacts { writable: vec!["/tmp".into()], ..facts() };
        let plan = plan(&shared, Path::new("/j/tmp"), Path::new("/j/vartmp"));
        let at = |target: &str| plan.binds.iter().filter(|bind| bind.target == Path::new(target)).collect::<Vec<_>>();
        assert!(at("/tmp").len() == 1 && at("/tmp")[0].source == Path::new("/tmp"));
        assert!(at("/var/tmp").len() == 1 && at("/var/tmp")[0].source == Path::new("/j/vartmp"));
    }

    #[test]
    fn targets_of_mounts_have_their_place() {
        let mut plan = plan(&facts(), Path::new("/j/tmp"), Path::new("/j/vartmp"));
        plan.reserve(Path::new("/run/gpun/ctl.sock"), false, false);
        assert!(plan.shared);
        plan.reserve(Path::new("/data"), true, true);
        assert_eq!(plan.skeleton[Path::new("/run/gpun/ctl.sock")], SkeletonEntry::File);
        assert_eq!(plan.skeleton[Path::new("/run/gpun")], SkeletonEntry::Dir);
        assert_eq!(plan.skeleton[Path::new("/data")], SkeletonEntry::Dir);
        assert!(!plan.shared, "there would be one for each word that a user thinks of");
    }
}
