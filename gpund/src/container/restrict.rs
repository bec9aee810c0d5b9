//! Applies `hidden` and `read_only` of `gpund.toml` to the binds of a plain job, with or without an image.
//!
//! A bind of a folder within a restricted one is removed or made read-only. A bind of a folder above it is followed by
//! a further bind that covers it.
//!
//! A hidden folder whose server does not answer cannot be covered. Usually the job does not get that file system
//! anyway. If it would, the start fails for now.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use gpun_host::log::Discard as _;
use gpun_host::mountinfo;

use super::hostroot::{Bind, LINKS_MAX, mount_points, read_mountinfo, without_dots};
use super::other_folders::ANSWER_TIMEOUT;
use crate::launch::error::{PrepareError, on_node};
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::identity::Identity;
use crate::sys::{FileKind, Sys, ensure_dir};

/// The restricted folders of the node, for one launch. Their paths are without links.
pub(super) struct Restrictions<'a> {
    sys: &'a dyn Sys,
    dir: &'a JobDir,
    spec: &'a LaunchSpec,
    pub hidden: Vec<PathBuf>,
    pub read_only: Vec<PathBuf>,
    /// The hidden folders whose servers do not answer, each with the mount point of its file system.
    unanswered: Vec<(PathBuf, PathBuf)>,
}

/// Returns true for a bind that covers a hidden folder.
pub(super) fn is_empty_cover(dir: &JobDir, bind: &Bind) -> bool {
    bind.source.starts_with(covers_folder(dir))
}

fn covers_folder(dir: &JobDir) -> PathBuf {
    dir.bundle().join("hidden")
}

fn resolve(sys: &dyn Sys, spec: &LaunchSpec, folders: &[PathBuf]) -> Vec<PathBuf> {
    if spec.sealed.is_some() {
        return Vec::new();
    }
    // The user may reach a folder, but not the link by which the owner names it.
    let root = Identity { uid: 0, ..spec.identity.clone() };
    let mut resolved = Vec::new();
    for folder in folders {
        let real = sys.reach(folder, &spec.identity).or_else(|_| sys.reach(folder, &root));
        resolved.push(real.unwrap_or_else(|_| folder.clone()));
    }
    resolved
}

/// Returns those of `folders` that can be looked at without hanging.
pub(crate) fn answering_folders(folders: &[PathBuf]) -> Vec<PathBuf> {
    split_by_answer(folders, ANSWER_TIMEOUT).0
}

/// Splits `folders` into those whose file systems answer within `timeout`, and the others. The latter are returned with
/// the links resolved that lead to their file systems. A thread that hangs is left behind.
fn split_by_answer(folders: &[PathBuf], timeout: Duration) -> (Vec<PathBuf>, Vec<PathBuf>) {
    let deadline = Instant::now() + timeout;
    let mut probes = Vec::new();
    for folder in folders {
        let (progress, reports) = mpsc::channel();
        let path = folder.clone();
        // Without its thread, a folder counts as one that answers.
        std::thread::Builder::new().spawn(move || follow_links(path, &progress)).log_err();
        probes.push((folder, reports));
    }
    let mut answered = Vec::new();
    let mut unanswered = Vec::new();
    for (folder, reports) in probes {
        match last_report(&reports, deadline) {
            ProbeEnd::Answered => answered.push(folder.clone()),
            ProbeEnd::Hangs(path) => unanswered.push(path.unwrap_or_else(|| folder.clone())),
        }
    }
    (answered, unanswered)
}

#[derive(Debug, PartialEq, Eq)]
enum ProbeEnd {
    Answered,
    /// The probe has got as far as this path, if it has followed a link.
    Hangs(Option<PathBuf>),
}

fn last_report(reports: &mpsc::Receiver<PathBuf>, deadline: Instant) -> ProbeEnd {
    let mut last = None;
    loop {
        match reports.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Ok(path) => last = Some(path),
            Err(RecvTimeoutError::Disconnected) => return ProbeEnd::Answered,
            Err(RecvTimeoutError::Timeout) => return ProbeEnd::Hangs(last),
        }
    }
}

/// Replaces the links in `path` from the top down, reports each new path, and finally looks into the folder.
fn follow_links(mut path: PathBuf, progress: &Sender<PathBuf>) {
    for _ in 0..LINKS_MAX {
        let Some(next) = replace_first_link(&path) else { break };
        path = next;
        progress.send(path.clone()).ignore_closed();
    }
    #[expect(clippy::let_underscore_must_use, reason = "the access itself triggers the mount")]
    let _ = fs::metadata(path.join("."));
}

fn replace_first_link(path: &Path) -> Option<PathBuf> {
    let entries: Vec<&Path> = path.ancestors().collect();
    let (link, destination) = entries.into_iter().rev().find_map(|entry| Some((entry, fs::read_link(entry).ok()?)))?;
    Some(without_dots(&link.parent()?.join(destination).join(path.strip_prefix(link).ok()?)))
}

/// Returns the further paths at which the mounts in `table` show all of `folder`, such as `/export/home` for `/home`.
/// A mount of only a part of it does not count, because the owner has given that part a name of its own.
fn other_names(table: &str, folder: &Path) -> Vec<PathBuf> {
    let mounts: Vec<_> = mountinfo::parse(table).map(|mount| (mount.point(), mount)).collect();
    let Some((holder_point, holder)) = holder_of(&mounts, folder).map(|index| &mounts[index]) else {
        return Vec::new();
    };
    let in_file_system = holder.root().join(folder.strip_prefix(holder_point).unwrap_or(folder));
    let mut names = Vec::new();
    for (index, (point, mount)) in mounts.iter().enumerate().filter(|(_, (_, mount))| mount.device == holder.device) {
        let Ok(below) = in_file_system.strip_prefix(mount.root()) else { continue };
        let name: PathBuf = point.iter().chain(below).collect();
        if name != folder && name.parent().is_some() && holder_of(&mounts, &name) == Some(index) {
            names.push(name);
        }
    }
    names
}

/// Returns the index of the mount that shows `path`. Of several mounts at one point, the last is on top.
fn holder_of(mounts: &[(PathBuf, mountinfo::Mount<'_>)], path: &Path) -> Option<usize> {
    path.ancestors().find_map(|folder| mounts.iter().rposition(|(point, _)| point == folder))
}

impl<'a> Restrictions<'a> {
    /// Resolves the launch's folders. A sealed job has none, because it sees only what the owner offers.
    pub(super) fn of(sys: &'a dyn Sys, dir: &'a JobDir, spec: &'a LaunchSpec) -> Self {
        let named: &[PathBuf] = if spec.sealed.is_some() { &[] } else { &spec.folders.hidden };
        let (answered, unanswered) = split_by_answer(named, ANSWER_TIMEOUT);
        Self::with_hidden(sys, dir, spec, resolve(sys, spec, &answered), &unanswered)
    }

    fn with_hidden(
        sys: &'a dyn Sys,
        dir: &'a JobDir,
        spec: &'a LaunchSpec,
        answered: Vec<PathBuf>,
        unanswered: &[PathBuf],
    ) -> Self {
        let read_only = resolve(sys, spec, &spec.folders.read_only);
        let mut restrictions = Self { sys, dir, spec, hidden: answered, read_only, unanswered: Vec::new() };
        if restrictions.hidden.is_empty() && unanswered.is_empty() {
            return restrictions;
        }
        // A launch fails later if the table cannot be read.
        let table = read_mountinfo(sys).unwrap_or_default();
        let names: Vec<PathBuf> = restrictions.hidden.iter().flat_map(|folder| other_names(&table, folder)).collect();
        restrictions.hidden.extend(names.into_iter().filter(|name| !name.starts_with(spec.node_dir())));
        let points = mount_points(&table);
        for folder in unanswered {
            for name in std::iter::once(folder.clone()).chain(other_names(&table, folder)) {
                let holder = name.ancestors().find(|above| points.iter().any(|point| point == above));
                restrictions.unanswered.push((name.clone(), holder.unwrap_or(Path::new("/")).to_owned()));
                restrictions.hidden.push(name);
            }
        }
        restrictions
    }

    /// Returns the hidden folder that contains `path`, if any.
    pub(crate) fn hiding(&self, path: &Path) -> Option<&PathBuf> {
        self.hidden.iter().find(|folder| path.starts_with(folder))
    }

    /// Changes `binds`, which are in the order of mounting, so that they obey the restrictions.
    pub(crate) fn apply(&self, binds: &mut Vec<Bind>) -> Result<(), PrepareError> {
        for folder in &self.read_only {
            self.protect(folder, binds);
        }
        for (number, folder) in self.hidden.iter().enumerate() {
            self.hide(folder, number, binds)?;
        }
        Ok(())
    }

    fn protect(&self, folder: &Path, binds: &mut Vec<Bind>) {
        for bind in binds.iter_mut().filter(|bind| self.is_subject(bind) && bind.source.starts_with(folder)) {
            bind.read_only = true;
            bind.recursive |= bind.source == folder;
        }
        if self.sys.kind_as(folder, &self.spec.identity).is_err() {
            return;
        }
        let is_fixed = matches!(self.sys.only_root_changes(folder), Ok(true));
        for (index, target) in self.appearances(folder, binds) {
            if !binds[index].read_only {
                let pin = binds[index].pin || !is_fixed;
                binds.insert(index + 1, Bind { recursive: true, pin, ..Bind::plain(folder, &target, true) });
            }
        }
        // A recursive bind of the folder, or of one above it, shows all that is in it.
        if binds.iter().any(|bind| bind.read_only && bind.recursive && bind.mirrors(folder)) {
            binds.retain(|bind| {
                let is_inside = bind.source == bind.target && bind.source.starts_with(folder) && bind.source != folder;
                !is_inside || !self.is_subject(bind)
            });
        }
    }

    fn hide(&self, folder: &Path, number: usize, binds: &mut Vec<Bind>) -> Result<(), PrepareError> {
        binds.retain(|bind| !self.is_subject(bind) || !bind.source.starts_with(folder));
        let appearances = self.appearances(folder, binds);
        if appearances.is_empty() {
            return Ok(());
        }
        if let Some((_, holder)) = self.unanswered.iter().find(|(name, _)| name == folder) {
            let mut showing = binds.iter().filter(|bind| self.is_subject(bind) && folder.starts_with(&bind.source));
            if showing.any(|bind| bind.recursive || bind.source.starts_with(holder)) {
                let why = format!("the file server of {} does not answer", holder.display());
                return Err(PrepareError::shortage(format!("cannot hide a folder from the job: {why}")));
            }
            return Ok(());
        }
        // A folder that the user cannot reach needs no cover.
        let Ok(kind) = self.sys.kind_as(folder, &self.spec.identity) else { return Ok(()) };
        let covers = covers_folder(self.dir);
        let cover = covers.join(number.to_string());
        ensure_dir(self.sys, &covers, 0o755, None).map_err(on_node("cannot create", &covers))?;
        let made = match kind {
            FileKind::Dir => ensure_dir(self.sys, &cover, 0o755, None),
            FileKind::File => self.sys.create(&cover, b"", 0o444, None),
            FileKind::Link(_) => return Ok(()),
        };
        made.map_err(on_node("cannot create", &cover))?;
        // The cover belongs to root. It is not read-only, because the runtime may have to make mount points in it.
        for (index, target) in appearances {
            binds.insert(index + 1, Bind::plain(&cover, &target, false));
        }
        Ok(())
    }

    /// Returns each path at which `folder` appears in the container, with the index of the last bind that shows it
    /// there. The highest index comes first.
    fn appearances(&self, folder: &Path, binds: &[Bind]) -> Vec<(usize, PathBuf)> {
        let mut found: Vec<(usize, PathBuf)> = Vec::new();
        for (index, bind) in binds.iter().enumerate().rev() {
            let Ok(below) = folder.strip_prefix(&bind.source) else { continue };
            let target: PathBuf = bind.target.iter().chain(below).collect();
            if self.is_subject(bind) && !found.iter().any(|(_, known)| *known == target) {
                found.push((index, target));
            }
        }
        found
    }

    /// Returns false for the binds without which no job could run: of its own files, and of the cluster's folder.
    fn is_subject(&self, bind: &Bind) -> bool {
        let is_own = bind.source.starts_with(self.dir.path()) || bind.source.starts_with(self.spec.node_dir());
        bind.pin || !(is_own || self.spec.cluster_dir() == Some(bind.source.as_path()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::tests::spec;
    use crate::sys::record::RecordingSys;

    #[test]
    fn a_hidden_folder_is_found_under_the_names_of_other_mounts() {
        let table = "1 0 8:1 / / rw - ext4 x rw\n2 1 8:2 / /home rw - ext4 x rw\n\
                     3 1 8:2 / /export/home rw - ext4 x rw\n4 1 8:2 /bob/www /srv/www rw - ext4 x rw\n\
                     5 3 0:9 / /export/home/eve rw - tmpfs x rw\n6 1 8:1 / /mnt/root rw - ext4 x rw\n";
        let rows: [(&str, &[&str]); 6] = [
            ("/home", &["/export/home"]),
            ("/home/bob", &["/export/home/bob"]),
            ("/srv/www/keys", &["/home/bob/www/keys", "/export/home/bob/www/keys"]),
            ("/home/eve", &[]),
            ("/backup", &["/mnt/root/backup"]),
            ("/mnt/root", &[]),
        ];
        for (folder, expected) in rows {
            assert_eq!(other_names(table, Path::new(folder)), expected.iter().map(Path::new).collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_hidden_folder_is_followed_through_links_as_far_as_servers_answer() {
        let folder = tempfile::tempdir().unwrap();
        let top = folder.path().canonicalize().unwrap();
        std::os::unix::fs::symlink("nfs/lab", top.join("link")).unwrap();
        let hidden = [top.join("link/secret")];
        assert_eq!(split_by_answer(&hidden, Duration::from_secs(600)), (hidden.to_vec(), Vec::new()));
        // The sender stays, as that of a thread that hangs does.
        let (progress, reports) = mpsc::channel();
        follow_links(top.join("link/secret"), &progress);
        assert_eq!(last_report(&reports, Instant::now()), ProbeEnd::Hangs(Some(top.join("nfs/lab/secret"))));
    }

    #[test]
    fn a_hidden_folder_of_a_silent_server_stops_only_a_job_that_would_see_it() {
        let table = "1 0 8:1 / / rw - ext4 x rw\n2 1 0:9 / /srv/nfs rw - nfs4 x rw\n";
        let sys = RecordingSys::with(&[(mountinfo::PATH, table), ("/srv/nfs/secret/x", "")]);
        let spec = spec();
        let dir = JobDir::new("/node/jobs/7");
        let restrictions = Restrictions::with_hidden(&sys, &dir, &spec, Vec::new(), &["/srv/nfs/secret".into()]);
        // The bind's source and whether it is recursive → whether the job starts.
        for (source, recursive, starts) in [("/srv", false, true), ("/srv", true, false), ("/srv/nfs", false, false)] {
            let mut binds = vec![Bind { recursive, ..Bind::plain(Path::new(source), Path::new(source), false) }];
            assert_eq!(restrictions.apply(&mut binds).is_ok(), starts, "{source} {recursive}");
            assert_eq!(binds.len(), 1);
        }
    }

    #[test]
    fn restricted_folders_are_covered_and_not_bound() {
        // The binds as `SOURCE` or `SOURCE:TARGET` → the binds afterwards.
        let rows: [(&[&str], &[&str]); 8] = [
            (&["/home", "/backup"], &["/home /home"]),
            (&["/srv", "/srv/secret/disk"], &["/srv /srv", "/node/jobs/7/bundle/hidden/0 /srv/secret"]),
            (&["/sw", "/sw/apps/disk"], &["/sw /sw", "/sw/apps /sw/apps ro"]),
            (&["/sw/apps", "/sw/apps/work"], &["/sw/apps /sw/apps ro"]),
            (&["/sw/apps/work"], &["/sw/apps/work /sw/apps/work ro"]),
            (&["/srv:/x"], &["/srv /x", "/node/jobs/7/bundle/hidden/0 /x/secret"]),
            (&["/sw:/x"], &["/sw /x", "/sw/apps /x/apps ro"]),
            (&["/sw/apps:/x"], &["/sw/apps /x ro"]),
        ];
        let mut spec = spec();
        spec.folders.hidden = vec!["/srv/secret".into(), "/backup".into()];
        spec.folders.read_only = vec!["/sw/apps".into()];
        let dir = JobDir::new("/node/jobs/7");
        for (sources, expected) in rows {
            let sys = RecordingSys::with(&[("/srv/secret/x", ""), ("/sw/apps/x", ""), ("/node/jobs/7/bundle/x", "")]);
            let mut binds = Vec::new();
            for text in sources {
                let (source, target) = text.split_once(':').unwrap_or((*text, *text));
                binds.push(Bind::plain(Path::new(source), Path::new(target), false));
            }
            Restrictions::of(&sys, &dir, &spec).apply(&mut binds).unwrap();
            let mut described = Vec::new();
            for bind in &binds {
                let flag = if bind.read_only { " ro" } else { "" };
                described.push(format!("{} {}{flag}", bind.source.display(), bind.target.display()));
            }
            assert_eq!(described, expected);
        }
    }
}
