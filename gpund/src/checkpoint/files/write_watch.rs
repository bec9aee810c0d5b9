//! Lists the folders of local disks in which a running job writes, for `local_writes`.
//!
//! The job's mounts are its own, so fanotify marks on them report only its writes. They do not exist before the job
//! runs, though. Until then the whole file systems are watched, and the events of others are discarded. The changes
//! that such marks do not report, such as a `mkdir`, come from `entry_watch`.
//!
//! A dump trusts the list only if the watch answers it, which shows that all earlier events have been read, and if
//! nobody has noted a *doubt*: a reason why writes may be missing.
//!
//! Writes cannot be followed once the job has started a container (a session excepted), or a step with its own image
//! has mounted a local disk writable. Nor can they beyond `fs.fanotify.max_user_groups` jobs on a machine, or when more
//! than 16,384 events wait. Writes to existing files go unnoticed if they come from a container that was started before
//! the OCI runtime reported the job's start.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use gpun_host::log::Discard as _;
use gpun_host::mountinfo;
use nix::errno::Errno;
use nix::fcntl::AT_FDCWD;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::fanotify::{EventFFlags, Fanotify, InitFlags, MarkFlags, MaskFlags};
use nix::sys::statvfs::{FsFlags, statvfs};
use rustix::fs::{AtFlags, Statx, StatxFlags, makedev, statx};

use super::entry_watch::{Disk, EntryWatch, WatchedMounts};
use super::view::{ContainerView, Mount};
use crate::container::hostroot::is_local;
use crate::container::pin::user_sources_folder;
use crate::container::scratch_folder;
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::{Linux, Sys, ignore_not_found, raw};

/// The file in a job's bundle that says why the list may be incomplete.
const DOUBT_FILE: &str = "written.doubt";
/// The file in a job's bundle that a dump writes to ask the watch for an answer.
const QUESTION_FILE: &str = "written.question";
/// The file in a job's bundle that the watch makes as its answer.
const ANSWER_FILE: &str = "written.answer";

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The watch looks this often at how many changes of entries wait.
const ENTRY_INTERVAL_MS: u16 = 250;

/// This many folders are listed for each mount. For the others, a folder is listed that contains them all.
const FOLDERS_MAX: usize = 256;

const WHY_UNWATCHED: &str = "its node could not watch it";
const WHY_OVERFLOW: &str = "files were written faster than its node could follow";
const WHY_CONTAINER: &str = "it has started a container";
const WHY_UNREADABLE: &str = "it has started a container, or written a file that its node could not open";
const WHY_STEP: &str = "a step with its own image has mounted one";

/// The lists in a job's bundle. Their paths are those in the container, and a NUL byte ends each.
#[derive(Clone, Copy)]
pub(crate) enum PathList {
    /// Lists one written file for each folder.
    Written,
    /// The folders in which the job has changed entries, and the changed files that are mounted by themselves.
    Changed,
    /// The mount points below which changes of entries cannot be followed.
    Unfollowed,
}

impl PathList {
    fn file(self, dir: &JobDir) -> PathBuf {
        dir.bundle().join(match self {
            Self::Written => "written.list",
            Self::Changed => "changed.list",
            Self::Unfollowed => "unfollowed.list",
        })
    }

    pub(crate) fn append(self, dir: &JobDir, path: &Path) -> io::Result<()> {
        let mut list = File::options().append(true).create(true).open(self.file(dir))?;
        list.write_all(&[path.as_os_str().as_bytes(), b"\0"].concat())
    }

    pub(crate) fn read(self, dir: &JobDir) -> io::Result<Vec<PathBuf>> {
        let list = match fs::read(self.file(dir)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            read => read?,
        };
        let paths = list.split(|byte| *byte == 0).filter(|path| !path.is_empty());
        Ok(paths.map(|path| PathBuf::from(OsStr::from_bytes(path))).collect())
    }
}

/// The watch on a job that is about to start.
pub(crate) struct WriteWatch {
    group: Fanotify,
    dir: JobDir,
    question: Metadata,
    /// The mount points in the container that are on local disks.
    points: Vec<PathBuf>,
    /// A container that the job starts is a reason for doubt.
    minds_containers: bool,
    /// The device of the job's `/proc`, once that is watched.
    proc_device: Option<u64>,
    /// The listed folders of each of the job's mounts, by the mount's id.
    listed: BTreeMap<u64, ListedFolders>,
    entries: EntryWatch,
    /// The changed folders of each of the job's mounts, by the mount point.
    changed: BTreeMap<PathBuf, ListedFolders>,
}

impl WriteWatch {
    /// Begins to watch the file systems of a prepared container. Returns `None` for a job that is never saved, or that
    /// can write to no local disk. The container of a step is not watched, so it may put its job in doubt.
    pub(crate) fn begin(dir: &JobDir, spec: &LaunchSpec) -> io::Result<Option<Self>> {
        let is_never_saved = spec.moves.nodes > 1 || (spec.moves.by_itself && spec.part.is_none());
        if is_never_saved || spec.means.criu.is_none() || spec.sealed.is_some() {
            return Ok(None);
        }
        let view = ContainerView::read(dir, spec)?;
        let mut binds = local_binds(dir, &view)?;
        if spec.part.is_some() {
            let has_users_bind = binds.iter().any(|bind| bind.source.starts_with(user_sources_folder(spec)));
            if has_users_bind && let Some(job) = dir.path().ancestors().nth(2) {
                note_doubt(&JobDir::new(job), WHY_STEP)?;
            }
            return Ok(None);
        }
        if !needs_watch(&binds, &view) {
            return Ok(None);
        }
        binds.retain(|bind| !is_stream(spec, &bind.destination));
        let flags = EventFFlags::O_RDONLY | EventFFlags::O_NONBLOCK | EventFFlags::O_CLOEXEC;
        let group = Fanotify::init(InitFlags::FAN_CLOEXEC, flags)?;
        let question_file = dir.bundle().join(QUESTION_FILE);
        let question = File::create(&question_file)?.metadata()?;
        mark(&group, MarkFlags::empty(), &question_file)?;
        for bind in &binds {
            mark(&group, MarkFlags::FAN_MARK_FILESYSTEM, &bind.source)?;
        }
        Ok(Some(Self {
            group,
            dir: JobDir::new(dir.path()),
            question,
            points: binds.iter().map(|bind| bind.destination.clone()).collect(),
            // A session is worth more than what a browser's sandbox has written.
            minds_containers: !spec.moves.session,
            proc_device: None,
            listed: BTreeMap::new(),
            entries: EntryWatch::begin(watched_mounts(dir, spec, &view, &binds), spec.identity.uid)?,
            changed: BTreeMap::new(),
        }))
    }

    /// Narrows the watch to the mounts of the running job, and lists its writes from a thread until there is a doubt.
    pub(crate) fn follow(mut self, init_pid: i32) -> io::Result<()> {
        // A job that has ended already needs no watch.
        let Ok(root) = File::open(format!("/proc/{init_pid}/root")) else { return Ok(()) };
        let Ok(namespace) = File::open(format!("/proc/{init_pid}/ns/pid")) else { return Ok(()) };
        match self.narrow(&root) {
            Err(_) if has_ended(init_pid) => return Ok(()),
            narrowed => narrowed?,
        }
        std::thread::Builder::new().name("gpun-writes".into()).spawn(move || {
            let why = self.list_writes(&namespace);
            // The folder of a job that has ended is being removed.
            if !has_ended(init_pid) {
                // Without the note, a dump is still in doubt, because it gets no answer.
                note_doubt(&self.dir, why).warn_err("cannot note that the list of the job's writes is incomplete");
            }
        })?;
        Ok(())
    }

    fn narrow(&mut self, root: &File) -> io::Result<()> {
        for point in &self.points {
            let opened = raw::open_inside(root, point)?;
            mark(&self.group, MarkFlags::FAN_MARK_MOUNT, &raw::descriptor_path(&opened))?;
            self.listed.insert(status(&opened)?.stx_mnt_id, ListedFolders::default());
        }
        let flush = MarkFlags::FAN_MARK_FLUSH | MarkFlags::FAN_MARK_FILESYSTEM;
        self.group.mark(flush, MaskFlags::empty(), AT_FDCWD, Some("/"))?;
        if self.minds_containers {
            // A container writes through copies of the mounts, which have no marks. It shows by writing a `uid_map`.
            let proc = raw::open_inside(root, Path::new("/proc"))?;
            mark(&self.group, MarkFlags::FAN_MARK_FILESYSTEM, &raw::descriptor_path(&proc))?;
            self.proc_device = Some(proc.metadata()?.dev());
        }
        Ok(())
    }

    /// Reads events until one of them is a reason for doubt, and returns that reason. `namespace` is that of the job's
    /// pids.
    fn list_writes(&mut self, namespace: &File) -> &'static str {
        let mut next_look = Instant::now();
        loop {
            if Instant::now() >= next_look {
                if self.list_changes_if_due(namespace).is_err() {
                    return WHY_UNWATCHED;
                }
                next_look = Instant::now() + Duration::from_millis(ENTRY_INTERVAL_MS.into());
            }
            match poll(&mut [PollFd::new(self.group.as_fd(), PollFlags::POLLIN)], ENTRY_INTERVAL_MS) {
                Ok(0) | Err(Errno::EINTR) => continue,
                Ok(_) => {}
                Err(_) => return WHY_UNWATCHED,
            }
            let events = match self.group.read_events() {
                Ok(events) => events,
                Err(Errno::EINTR) => continue,
                // The `uid_map` of a process that has ended cannot be opened.
                Err(_) => return WHY_UNREADABLE,
            };
            for event in &events {
                let Some(file) = event.fd() else { return WHY_OVERFLOW };
                match self.take_event(file, namespace) {
                    Ok(None) => {}
                    Ok(Some(why)) => return why,
                    Err(_) => return WHY_UNWATCHED,
                }
            }
        }
    }

    fn list_changes_if_due(&mut self, namespace: &File) -> io::Result<()> {
        if self.entries.is_due()? { self.list_changes(namespace) } else { Ok(()) }
    }

    fn list_changes(&mut self, namespace: &File) -> io::Result<()> {
        for change in self.entries.take_changes(namespace)? {
            if let Some(folder) = self.changed.entry(change.mount_point).or_default().add_folder(&change.path) {
                PathList::Changed.append(&self.dir, folder)?;
            }
        }
        Ok(())
    }

    /// Completes the lists, and tells the dump that has asked.
    fn answer(&mut self, namespace: &File) -> io::Result<()> {
        self.entries.update_automounted()?;
        self.list_changes(namespace)?;
        let listed = PathList::Unfollowed.read(&self.dir)?;
        for point in self.entries.unfollowed().iter().filter(|point| !listed.contains(point)) {
            PathList::Unfollowed.append(&self.dir, point)?;
        }
        File::create(self.dir.bundle().join(ANSWER_FILE)).map(drop)
    }

    /// Acts on a file that has been closed after writing. Returns a reason for doubt, if it is one.
    fn take_event(&mut self, file: BorrowedFd<'_>, namespace: &File) -> io::Result<Option<&'static str>> {
        let link = raw::descriptor_path(&file);
        let status = match status(file) {
            // A file of `/proc` can vanish while it is open.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            status => status?,
        };
        if let Some(listed) = self.listed.get_mut(&status.stx_mnt_id) {
            let path = fs::read_link(&link)?;
            let is_deleted = fs::metadata(&link)?.nlink() == 0;
            if !is_deleted && let Some(entry) = listed.add(&path) {
                PathList::Written.append(&self.dir, entry)?;
            }
            return Ok(None);
        }
        // The other events are of the job's `/proc`, of a dump, or of other processes at the job's start.
        let device = makedev(status.stx_dev_major, status.stx_dev_minor);
        if (device, status.stx_ino) == (self.question.dev(), self.question.ino()) {
            self.answer(namespace)?;
        } else if Some(device) == self.proc_device
            && fs::read_link(&link)?.file_name().is_some_and(|name| name.as_bytes().starts_with(b"uid_map"))
        {
            return Ok(Some(WHY_CONTAINER));
        }
        Ok(None)
    }
}

/// The folders of one mount that are in the list.
#[derive(Default)]
struct ListedFolders {
    first: BTreeSet<PathBuf>,
    /// The deepest folder that contains all folders beyond the first [`FOLDERS_MAX`].
    rest: Option<PathBuf>,
}

impl ListedFolders {
    /// Takes note of a written file. Returns the path to add to the list, if any: the file, or a folder above it.
    fn add<'a>(&mut self, file: &'a Path) -> Option<&'a Path> {
        let folder = self.add_folder(file.parent()?)?;
        file.ancestors().find(|entry| entry.parent() == Some(folder))
    }

    /// Takes note of a folder. Returns the folder to add to the list, if any: this one, or one above it.
    fn add_folder<'a>(&mut self, folder: &'a Path) -> Option<&'a Path> {
        if self.first.contains(folder) || self.rest.as_ref().is_some_and(|rest| folder.starts_with(rest)) {
            return None;
        }
        if self.first.len() < FOLDERS_MAX {
            self.first.insert(folder.to_owned());
            return Some(folder);
        }
        let rest = self.rest.as_deref().unwrap_or(folder);
        let common = folder.ancestors().find(|above| rest.starts_with(above))?;
        self.rest = Some(common.to_owned());
        Some(common)
    }
}

/// Returns whether a job with these `local` binds can write to a local disk. An automounter may mount one later.
pub(crate) fn needs_watch(local: &[&Mount], view: &ContainerView) -> bool {
    !local.is_empty() || view.node_binds().any(Mount::is_recursive)
}

/// Returns whether `path` is the file of a standard stream, which a job may continue to write on another disk.
pub(crate) fn is_stream(spec: &LaunchSpec, path: &Path) -> bool {
    [&spec.stdio.stdin, &spec.stdio.stdout, &spec.stdio.stderr].iter().any(|stream| stream.as_path() == path)
}

fn is_of_job(dir: &JobDir, view: &ContainerView, bind: &Mount) -> bool {
    !view.is_shared(&bind.destination) || bind.source.starts_with(dir.path())
}

fn watched_mounts(dir: &JobDir, spec: &LaunchSpec, view: &ContainerView, local: &[&Mount]) -> WatchedMounts {
    let mut mounts = WatchedMounts { private: vec![spec.node_dir().to_owned()], ..WatchedMounts::default() };
    mounts.private.extend(scratch_folder::store_of(&Linux, dir));
    for (index, bind) in view.node_binds().enumerate() {
        let later_points = view.node_binds().skip(index + 1).map(|later| &later.destination);
        let covered = later_points.filter(|point| point.starts_with(&bind.destination)).cloned().collect();
        let disk = Disk { source: bind.source.clone(), point: bind.destination.clone(), covered };
        if bind.is_recursive() {
            mounts.automounters.push(disk);
        } else if local.iter().any(|other| std::ptr::eq(*other, bind)) {
            mounts.local.push(disk);
        } else if bind.source.is_absolute() && is_of_job(dir, view, bind) {
            mounts.private.push(disk.source);
        }
    }
    mounts
}

fn has_ended(init_pid: i32) -> bool {
    fs::metadata(format!("/proc/{init_pid}/root")).is_err()
}

fn mark(group: &Fanotify, scope: MarkFlags, path: &Path) -> io::Result<()> {
    Ok(group.mark(MarkFlags::FAN_MARK_ADD | scope, MaskFlags::FAN_CLOSE_WRITE, AT_FDCWD, Some(path))?)
}

/// Returns a file's mount, device and inode.
pub(super) fn status(file: impl AsFd) -> io::Result<Statx> {
    let status = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID | StatxFlags::INO)?;
    if status.stx_mask & StatxFlags::MNT_ID.bits() == 0 {
        return Err(io::Error::other("the kernel does not name a file's mount"));
    }
    Ok(status)
}

pub(crate) fn note_doubt(dir: &JobDir, why: &str) -> io::Result<()> {
    fs::write(dir.bundle().join(DOUBT_FILE), why)
}

/// Waits until the list of a frozen job is complete, or returns why it may not be. `needs_watch` says that the job
/// itself can write to a local disk.
pub(crate) fn find_doubt(dir: &JobDir, needs_watch: bool) -> io::Result<Option<String>> {
    let [doubt, question, answer] = [DOUBT_FILE, QUESTION_FILE, ANSWER_FILE].map(|name| dir.bundle().join(name));
    ignore_not_found(fs::remove_file(&answer))?;
    let is_asked = needs_watch && File::options().write(true).open(question).is_ok();
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    while is_asked && !answer.exists() && !doubt.exists() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(1));
    }
    match fs::read_to_string(doubt) {
        Ok(why) if !why.is_empty() => Ok(Some(why)),
        Err(error) if error.kind() == io::ErrorKind::NotFound && (!needs_watch || answer.exists()) => Ok(None),
        _ => Ok(Some(WHY_UNWATCHED.to_owned())),
    }
}

/// Returns the binds through which the job can write to the node's local disks. Lock files in `/run` mean nothing on
/// another node.
pub(crate) fn local_binds<'a>(dir: &JobDir, view: &'a ContainerView) -> io::Result<Vec<&'a Mount>> {
    let table = Linux.read(Path::new(mountinfo::PATH))?;
    let table = String::from_utf8_lossy(&table);
    let file_systems: BTreeMap<PathBuf, &str> =
        mountinfo::parse(&table).map(|mount| (mount.point(), mount.file_system)).collect();
    let is_on_local_disk =
        |path: &Path| path.ancestors().find_map(|folder| file_systems.get(folder).copied()).is_some_and(is_local);
    let mut binds = Vec::new();
    for bind in view.node_binds() {
        // The table is asked before the source is touched, because a file server may have stopped answering.
        if is_of_job(dir, view, bind) || bind.destination.starts_with("/run") || !is_on_local_disk(&bind.source) {
            continue;
        }
        let Ok(source) = bind.source.canonicalize() else { continue };
        if is_on_local_disk(&source) && !statvfs(&source).is_ok_and(|found| found.flags().contains(FsFlags::ST_RDONLY))
        {
            binds.push(bind);
        }
    }
    Ok(binds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn beyond_the_limit_a_folder_is_listed_that_contains_the_rest() {
        let mut listed = ListedFolders::default();
        for number in 0..FOLDERS_MAX {
            let file = PathBuf::from(format!("/d/shared/{number}/f"));
            assert_eq!(listed.add(&file), Some(file.as_path()));
        }
        let rows = [
            ("/d/shared/0/g", None),
            ("/d/shared/a/b/f", Some("/d/shared/a/b/f")),
            ("/d/shared/a/b/c/f", None),
            ("/d/shared/x/f", Some("/d/shared/x")),
            ("/d/shared/y/f", None),
            ("/d/local/f", Some("/d/local")),
        ];
        for (file, expected) in rows {
            assert_eq!(listed.add(Path::new(file)), expected.map(Path::new), "{file}");
        }
    }

    #[test]
    fn a_job_without_its_watch_is_in_doubt() {
        let folder = tempfile::tempdir().unwrap();
        let dir = JobDir::new(folder.path());
        fs::create_dir(dir.bundle()).unwrap();
        assert_eq!(find_doubt(&dir, false).unwrap(), None);
        fs::write(dir.bundle().join(ANSWER_FILE), "").unwrap();
        assert_eq!(find_doubt(&dir, true).unwrap().as_deref(), Some(WHY_UNWATCHED), "an earlier answer does not count");
        note_doubt(&dir, WHY_STEP).unwrap();
        assert_eq!(find_doubt(&dir, false).unwrap().as_deref(), Some(WHY_STEP));
    }
}
