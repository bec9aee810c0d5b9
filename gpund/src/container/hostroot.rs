//! The default root file system: the host's programs read-only, a private `/tmp`, and the user's own folders.
//!
//! [`plan`] is pure: from what the host looks like it makes a skeleton (an almost empty folder with all mount points) and
//! the list of binds. Skeletons depend on nothing of the job but the mount points, so jobs share them.

use std::collections::BTreeMap;
use std::io;
use std::path::{Component, Path, PathBuf};

use crate::sys::Kind;
use crate::sys::cgroup::unescape;

/// One bind mount in the container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bind {
    /// On the host.
    pub source: PathBuf,
    /// In the container.
    pub target: PathBuf,
    /// Whether it can be written.
    pub read_only: bool,
    /// With what is mounted below the source. After [`super::pin`] has made a bind of each file system, only an automounter's is.
    pub recursive: bool,
    /// The user names the source, or could exchange a folder above it: it is opened as the user and held before the
    /// runtime mounts it, see [`super::pin`].
    pub pin: bool,
}

impl Bind {
    /// A bind of the node's own choice.
    pub fn plain(source: &Path, target: &Path, read_only: bool) -> Self {
        Self { source: source.into(), target: target.into(), read_only, recursive: false, pin: false }
    }

    /// A bind of what the user names.
    pub fn of_user(source: &Path, target: &Path, read_only: bool) -> Self {
        Self { pin: true, ..Self::plain(source, target, read_only) }
    }
}

/// A path that the job names, as the submitting user reaches it on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reached {
    /// As the job names it, or its nearest folder that is there.
    pub named: PathBuf,
    /// Without symbolic links.
    pub real: PathBuf,
    /// Where `real` is mounted from: itself, or a folder above it. Users cannot exchange it where the container's copy of that
    /// place is read-only.
    pub held: PathBuf,
}

/// What the plan needs to know of the host.
#[derive(Clone, Debug, Default)]
pub struct HostFacts {
    /// `(name, what it is)` of [`SYSTEM`] at the host's root; missing ones left out.
    pub system: Vec<(&'static str, Kind)>,
    /// Every mount point of the host.
    pub mount_points: Vec<PathBuf>,
    /// Folders bound writable for all jobs, that are there.
    pub writable: Vec<PathBuf>,
    /// Home and work directory, as far as they can be reached.
    pub folders: Vec<Reached>,
    /// The folders of the standard streams, as far as they can be reached.
    pub stream_folders: Vec<Reached>,
    /// The work directory, if it can be reached.
    pub work_dir: Option<PathBuf>,
}

/// What stands in a skeleton.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Entry {
    /// A folder.
    Dir,
    /// An empty file, as a mount point for one.
    File,
    /// A symbolic link.
    Link(PathBuf),
}

/// The root file system to be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPlan {
    /// The skeleton: absolute path in the container → what. Parents stand before children.
    pub skeleton: BTreeMap<PathBuf, Entry>,
    /// No entry comes from this job's own paths: the skeleton is one of few, worth keeping.
    pub shared: bool,
    /// The binds, in order.
    pub binds: Vec<Bind>,
    /// `/tmp` or `/var/tmp` lies under a private folder and a standard stream lies in it: these files are bound one by
    /// one, else the output would vanish with the job.
    pub private_tmp: Vec<PathBuf>,
}

/// What of the host's root a job sees.
pub const SYSTEM: [&str; 9] = ["usr", "bin", "sbin", "lib", "lib32", "lib64", "libx32", "etc", "opt"];

/// Folders that are always there. Neither is ever bound from the host.
const OWN: [&str; 9] = ["/proc", "/sys", "/dev", "/run", "/tmp", "/var", "/var/tmp", "/.gpun", "/mnt"];

/// Plans it. `tmp` and `var_tmp` are the job's private folders.
pub fn plan(facts: &HostFacts, tmp: &Path, var_tmp: &Path) -> HostPlan {
    let mut plan = HostPlan { skeleton: BTreeMap::new(), shared: true, binds: Vec::new(), private_tmp: Vec::new() };
    for own in OWN {
        plan.skeleton.insert(own.into(), Entry::Dir);
    }
    plan.skeleton.insert("/var/run".into(), Entry::Link("/run".into()));
    for (name, kind) in &facts.system {
        let at = Path::new("/").join(name);
        match kind {
            // A bind of what lies behind a link cannot be restored from a checkpoint.
            Kind::Link(to) => plan.enter(&at, Entry::Link(to.clone())),
            Kind::Dir => plan.bind(facts, Bind::plain(&at, &at, true)),
            Kind::File => {}
        }
    }
    for (at, private) in [("/tmp", tmp), ("/var/tmp", var_tmp)] {
        let at = Path::new(at);
        // Whoever works in /tmp wants that one.
        let is_shared = facts.work_dir.as_deref() == Some(at) || facts.writable.iter().any(|folder| folder == at);
        let source = if is_shared { at } else { private };
        plan.binds.push(Bind::plain(source, at, false));
        if source == private && facts.stream_folders.iter().any(|f| f.real == at) {
            plan.private_tmp.push(at.into());
        }
    }
    for folder in
        facts.writable.iter().filter(|folder| *folder != Path::new("/tmp") && *folder != Path::new("/var/tmp"))
    {
        plan.bind(facts, Bind::plain(folder, folder, false));
    }
    let known = plan.skeleton.clone();
    for folder in facts.folders.iter().chain(&facts.stream_folders) {
        plan.user_folder(facts, folder);
    }
    plan.shared = plan.skeleton == known;
    plan.binds.sort_by_key(|b| b.target.components().count());
    plan
}

impl HostPlan {
    /// Makes a mount point for a folder or a file. A user names as many as there are words: a skeleton with such is not kept.
    pub fn reserve(&mut self, target: &Path, is_dir: bool, by_user: bool) {
        self.shared &= !by_user;
        self.enter(target, if is_dir { Entry::Dir } else { Entry::File });
    }

    /// Makes a symbolic link.
    pub(crate) fn link(&mut self, at: &Path, to: &Path) {
        self.enter(at, Entry::Link(to.into()));
    }

    /// What the skeleton has at a path.
    ///
    /// # Errors
    /// Nothing.
    pub fn kind(&self, at: &Path) -> io::Result<Kind> {
        match self.skeleton.get(at) {
            Some(Entry::Dir) => Ok(Kind::Dir),
            Some(Entry::File) => Ok(Kind::File),
            Some(Entry::Link(to)) => Ok(Kind::Link(to.clone())),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn user_folder(&mut self, facts: &HostFacts, folder: &Reached) {
        if !may_bind(&folder.held) {
            return;
        }
        if !self.binds.iter().any(|b| !b.read_only && same_place(b, &folder.real)) {
            self.bind(facts, Bind::of_user(&folder.held, &folder.held, false));
        }
        // Through a link that the container does not see: the folder appears under both names.
        let below = |b: &Bind| Some(b.source.join(folder.named.strip_prefix(&b.target).ok()?));
        let shown = |b: &Bind| same_place(b, &folder.named) || below(b).is_some_and(|path| path == folder.real);
        if folder.named != folder.real && !self.binds.iter().any(shown) {
            self.bind(facts, Bind::of_user(&folder.real, &folder.named, false));
        }
    }

    fn bind(&mut self, facts: &HostFacts, bind: Bind) {
        if !self.binds.iter().any(|b| bind.target.starts_with(&b.target)) {
            self.enter(&bind.target, Entry::Dir);
        }
        let recursive = facts.mount_points.iter().any(|m| *m != bind.source && m.starts_with(&bind.source));
        self.binds.push(Bind { recursive, ..bind });
    }

    fn enter(&mut self, target: &Path, what: Entry) {
        let Some(target) = self.behind_links(target) else { return };
        for parent in target.ancestors().skip(1).filter(|p| p.parent().is_some()) {
            self.skeleton.entry(parent.into()).or_insert(Entry::Dir);
        }
        self.skeleton.entry(target).or_insert(what);
    }

    /// The path without the skeleton's own links: it is made from outside, where `/var/run` leads to the host's `/run`. `None`:
    /// they go round in circles.
    fn behind_links(&self, path: &Path) -> Option<PathBuf> {
        let mut path = path.to_owned();
        for _ in 0..16 {
            let mut links = path.ancestors().filter_map(|at| match self.skeleton.get(at) {
                Some(Entry::Link(to)) => Some(at.parent()?.join(to).join(path.strip_prefix(at).ok()?)),
                _ => None,
            });
            let Some(next) = links.next() else { return Some(path) };
            path = without_dots(&next);
        }
        None
    }
}

/// Resolves `.` and `..` in an absolute path, by its text.
pub(crate) fn without_dots(path: &Path) -> PathBuf {
    path.components().fold(PathBuf::from("/"), |mut path, part| {
        match part {
            Component::Normal(name) => path.push(name),
            Component::ParentDir => drop(path.pop()),
            _ => {}
        }
        path
    })
}

/// True for paths in the host's folders that every job without an image sees.
pub(crate) fn is_system(path: &Path) -> bool {
    SYSTEM.iter().any(|name| path.starts_with(Path::new("/").join(name)))
}

/// Whether a path shows the same in the container as on the host, because of that bind.
fn same_place(bind: &Bind, path: &Path) -> bool {
    bind.source == bind.target && path.starts_with(&bind.target)
}

/// Whether a user's folder is bound at all. System folders stay read-only also for root, kernel file systems are the
/// container's own, and a private `/tmp` is meant to hide the host's.
fn may_bind(real: &Path) -> bool {
    let system =
        ["/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32", "/etc", "/boot", "/proc", "/sys", "/dev"];
    let itself = ["/", "/opt", "/tmp", "/var", "/var/tmp", "/run", "/mnt"];
    !system.iter().any(|s| real.starts_with(s))
        && !itself.iter().any(|s| real == Path::new(s))
        && !real.starts_with("/.gpun")
}

/// The mount points in `/proc/PID/mountinfo`.
pub fn mount_points(mountinfo: &str) -> Vec<PathBuf> {
    mountinfo.lines().filter_map(|l| l.split(' ').nth(4)).map(|m| unescape(m).into()).collect()
}

/// The folders in `/proc/PID/mountinfo` in which an automounter makes and mounts subfolders on demand.
pub(crate) fn automounts(mountinfo: &str) -> Vec<PathBuf> {
    let is_indirect = |line: &&str| line.split_once(" - autofs ").is_some_and(|(_, rest)| rest.contains(",indirect"));
    mountinfo.lines().filter(is_indirect).flat_map(mount_points).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts() -> HostFacts {
        HostFacts {
            system: vec![("usr", Kind::Dir), ("bin", Kind::Link("usr/bin".into())), ("etc", Kind::Dir)],
            mount_points: vec!["/".into(), "/home".into(), "/home/nfs".into(), "/usr".into()],
            writable: vec!["/home".into()],
            ..HostFacts::default()
        }
    }

    fn reached(named: &str, real: &str) -> Reached {
        Reached { named: named.into(), real: real.into(), held: real.into() }
    }

    fn shown(plan: &HostPlan) -> Vec<String> {
        let own = |b: &Bind| !["/usr", "/etc", "/home", "/tmp", "/var/tmp"].iter().any(|t| b.target == Path::new(t));
        let flags = |b: &Bind| match (b.read_only, b.pin) {
            (true, _) => "ro",
            (false, false) => "rw",
            (false, true) => "rw held",
        };
        let show = |b: &Bind| format!("{} {} {}", b.source.display(), b.target.display(), flags(b));
        plan.binds.iter().filter(|b| own(b)).map(show).collect()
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
            facts.system.extend(links.map(|(name, to)| (name, Kind::Link(to.into()))));
            let mut plan = plan(&facts, Path::new("/job/tmp"), Path::new("/job/vartmp"));
            plan.reserve(Path::new(target), false, true);
            let files = plan.skeleton.iter().filter(|(_, what)| **what == Entry::File);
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
    fn system_folders_are_read_only_and_links_stay_links() {
        let plan = plan(&facts(), Path::new("/j/tmp"), Path::new("/j/vartmp"));
        let find = |t: &str| plan.binds.iter().find(|b| b.target == Path::new(t)).cloned().unwrap();
        assert!(find("/usr").read_only && find("/etc").read_only && !find("/home").read_only);
        assert!(find("/home").recursive && !find("/usr").recursive);
        assert_eq!(plan.skeleton[Path::new("/bin")], Entry::Link("usr/bin".into()));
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
        assert_eq!(plan.skeleton[Path::new("/run/gpun/ctl.sock")], Entry::File);
        assert_eq!(plan.skeleton[Path::new("/run/gpun")], Entry::Dir);
        assert_eq!(plan.skeleton[Path::new("/data")], Entry::Dir);
        assert!(!plan.shared, "there would be one for each word that a user thinks of");
    }
}
