//! Looks for one sign that a job saves or resumes its own work. See [`gpun_core::own_files`].
//!
//! As in `write_watch`, fanotify marks on the job's mounts report only its own use of them. A watch ends at its first
//! find, or after [`EVENTS_MAX`] events. It has a thread of its own, because a file server may not answer, and that thread
//! has the rights of the job's user, because the server may refuse root.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, PipeReader, PipeWriter};
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, SystemTime};

use gpun_host::log::Discard as _;
use nix::errno::Errno;
use nix::fcntl::AT_FDCWD;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::fanotify::{EventFFlags, Fanotify, InitFlags, MarkFlags, MaskFlags};

use super::view::ContainerView;
use super::write_watch::status;
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::identity::Identity;
use crate::sys::{as_user, raw};

/// A program that resumes does so long before it has read this many files.
const EVENTS_MAX: usize = 200_000;

/// How long the supervisor waits for a watch to begin, and for it to read its last events.
const THREAD_WAIT: Duration = Duration::from_secs(2);

/// How long after a read its event may be handled.
const EVENT_DELAY: Duration = Duration::from_secs(1);

/// A file's times are taken from a clock that lags by up to this.
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// The folders that any start fills and reads again.
const CACHE_FOLDERS: [&str; 8] =
    ["__pycache__", "site-packages", ".cache", ".config", ".local", ".nv", ".triton", ".gpun-training"];

const UNRELATED_EXTENSIONS: [&str; 5] = ["log", "out", "err", "lock", "cache"];

pub(crate) enum Sought {
    /// A read of a file that was last changed within these times, which are before the script's start.
    Read(Range<SystemTime>),
    /// A file that was changed from this time on, and then closed.
    Write(SystemTime),
}

/// The times of a file that the job has used.
struct FileTimes {
    changed: SystemTime,
    created: Option<SystemTime>,
}

impl Sought {
    fn mask(&self) -> MaskFlags {
        match self {
            // Opening a file does not count: GROMACS does so to find those that it must rename.
            Self::Read(_) => MaskFlags::FAN_ACCESS,
            Self::Write(_) => MaskFlags::FAN_CLOSE_WRITE,
        }
    }

    fn matches(&self, file: &FileTimes, watch_began: SystemTime, now: SystemTime) -> bool {
        match self {
            Self::Read(earlier_runs) => {
                // A script may overwrite the file that it has read before the event is handled.
                let is_old = file.created.is_some_and(|created| created + CLOCK_TICK < watch_began);
                let has_just_changed = file.changed + CLOCK_TICK >= watch_began && file.changed + EVENT_DELAY >= now;
                earlier_runs.contains(&file.changed) || (is_old && has_just_changed)
            }
            Self::Write(since) => file.changed + CLOCK_TICK >= *since,
        }
    }
}

/// Returns false for logs and caches, whose use says nothing about a job's progress.
fn may_hold_work(path: &Path, streams: &[PathBuf]) -> bool {
    let is_among = |name: &OsStr, names: &[&str]| names.iter().any(|other| name == *other);
    !path.iter().any(|folder| is_among(folder, &CACHE_FOLDERS))
        && !path.extension().is_some_and(|extension| is_among(extension, &UNRELATED_EXTENSIONS))
        && !streams.iter().any(|stream| stream.file_name() == path.file_name())
}

/// A watch whose thread has not started.
pub(crate) struct PreparedWatch {
    group: Fanotify,
    sought: Sought,
    began: SystemTime,
    /// `None` for a sealed job, whose files are on the node's own disk.
    user: Option<Identity>,
    /// The paths in the container whose mounts outlast the run.
    folders: Vec<PathBuf>,
    streams: Vec<PathBuf>,
}

impl PreparedWatch {
    pub(crate) fn new(dir: &JobDir, spec: &LaunchSpec, sought: Sought) -> io::Result<Self> {
        let mut folders = vec![spec.work_dir.as_path().to_owned(), spec.identity.home.as_path().to_owned()];
        if spec.sealed.is_none() {
            let view = ContainerView::read(dir, spec)?;
            folders.extend(view.node_binds().filter(|bind| !bind.is_read_only()).map(|bind| bind.destination.clone()));
            folders.retain(|folder| view.is_shared(folder) && !folder.starts_with("/run"));
        }
        let open_flags = EventFFlags::O_RDONLY | EventFFlags::O_NONBLOCK | EventFFlags::O_CLOEXEC;
        Ok(Self {
            group: Fanotify::init(InitFlags::FAN_CLOEXEC | InitFlags::FAN_NONBLOCK, open_flags)?,
            sought,
            began: SystemTime::now(),
            user: spec.sealed.is_none().then(|| spec.identity.clone()),
            folders,
            streams: [&spec.stdio.stdout, &spec.stdio.stderr].map(|stream| stream.as_path().to_owned()).into(),
        })
    }

    /// Watches the whole file system of the job's folder until its mounts exist, because its script begins before
    /// [`Self::start`].
    pub(crate) fn cover_start(&self, dir: &JobDir, spec: &LaunchSpec) -> io::Result<()> {
        let folder = if spec.sealed.is_some() { dir.workspace() } else { spec.work_dir.as_path().to_owned() };
        self.with_rights(|| self.mark(MarkFlags::FAN_MARK_FILESYSTEM, &folder))
    }

    /// Returns when the mounts of the running job are watched.
    pub(crate) fn start(self, init_pid: i32) -> io::Result<FileWatch> {
        let root = File::open(format!("/proc/{init_pid}/root"))?;
        let (stopped, stop) = io::pipe()?;
        let (marking, marked) = mpsc::channel();
        let (finding, found) = mpsc::channel();
        std::thread::Builder::new().name("gpun-files".into()).spawn(move || {
            let has_found = self.with_rights(|| self.search(&self.mark_mounts(root, marking)?, &stopped));
            finding.send(matches!(has_found, Ok(true))).ignore_closed();
            has_found.warn_err("cannot watch the job's files");
        })?;
        marked.recv_timeout(THREAD_WAIT).warn_err("the watch on the job's files has not begun");
        Ok(FileWatch { stop, found })
    }

    fn with_rights<T>(&self, action: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        match &self.user {
            Some(user) => as_user(user.uid, user.gid, &user.groups, || raw::regain_admin().and_then(|()| action())),
            None => action(),
        }
    }

    fn mark(&self, scope: MarkFlags, path: &Path) -> io::Result<()> {
        Ok(self.group.mark(MarkFlags::FAN_MARK_ADD | scope, self.sought.mask(), AT_FDCWD, Some(path))?)
    }

    /// Returns the ids of the mounts that are watched.
    fn mark_mounts(&self, root: File, marking: Sender<()>) -> io::Result<BTreeSet<u64>> {
        let mut mounts = BTreeSet::new();
        for folder in &self.folders {
            // The job cannot use a folder either that its user cannot open.
            if let Ok(opened) = raw::open_inside(&root, folder)
                && self.mark(MarkFlags::FAN_MARK_MOUNT, &raw::descriptor_path(&opened)).is_ok()
            {
                mounts.insert(status(&opened)?.stx_mnt_id);
            }
        }
        let flush = MarkFlags::FAN_MARK_FLUSH | MarkFlags::FAN_MARK_FILESYSTEM;
        self.group.mark(flush, MaskFlags::empty(), AT_FDCWD, Some("/"))?;
        marking.send(()).ignore_closed();
        Ok(mounts)
    }

    /// Reads events until one is sought, or until `stopped` is closed and none is left.
    fn search(&self, mounts: &BTreeSet<u64>, stopped: &PipeReader) -> io::Result<bool> {
        let mut count = 0;
        while count < EVENTS_MAX {
            let mut sources =
                [self.group.as_fd(), stopped.as_fd()].map(|source| PollFd::new(source, PollFlags::POLLIN));
            match poll(&mut sources, PollTimeout::NONE) {
                Ok(_) if sources[0].any() == Some(false) => break,
                Ok(_) | Err(Errno::EINTR) => {}
                Err(error) => return Err(error.into()),
            }
            // The read fails for an event whose file cannot be opened any more.
            let events = self.group.read_events().unwrap_or_default();
            if events.iter().filter_map(|event| event.fd()).any(|file| self.is_sought(file, mounts).unwrap_or(false)) {
                return Ok(true);
            }
            count += events.len().max(1);
        }
        Ok(false)
    }

    fn is_sought(&self, file: BorrowedFd<'_>, mounts: &BTreeSet<u64>) -> io::Result<bool> {
        if !mounts.contains(&status(file)?.stx_mnt_id) {
            return Ok(false);
        }
        let link = raw::descriptor_path(&file);
        let metadata = fs::metadata(&link)?;
        let times = FileTimes { changed: metadata.modified()?, created: metadata.created().ok() };
        Ok(self.sought.matches(&times, self.began, SystemTime::now())
            && may_hold_work(&fs::read_link(&link)?, &self.streams))
    }
}

pub(crate) struct FileWatch {
    stop: PipeWriter,
    found: Receiver<bool>,
}

impl FileWatch {
    /// Returns the result once, as soon as the watch has ended by itself.
    pub(crate) fn try_result(&self) -> Option<bool> {
        self.found.try_iter().next()
    }

    /// Ends the watch on a job of which no process is left, and returns whether it has found what it sought.
    pub(crate) fn finish(self) -> bool {
        drop(self.stop);
        let answer = self.found.recv_timeout(THREAD_WAIT);
        answer.warn_err("the watch on the job's files has not answered");
        answer == Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_of_an_earlier_run_shows_a_resumption() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        // Earlier runs lasted from 10 to 20, the watch began at 30, and the event is handled at 40.
        let rows = [
            ("an input", 5, 5, false),
            ("a save", 15, 15, true),
            ("a sealed job's copy of one", 25, 15, true),
            ("a save that is overwritten at once", 15, 40, true),
            ("a save that this run has overwritten before", 15, 35, false),
            ("a new file", 40, 40, false),
            ("a file that the node has prepared", 25, 25, false),
        ];
        for (what, created, changed, expected) in rows {
            let file = FileTimes { changed: at(changed), created: Some(at(created)) };
            assert_eq!(Sought::Read(at(10)..at(20)).matches(&file, at(30), at(40)), expected, "{what}");
        }
    }

    #[test]
    fn logs_and_caches_hold_no_work() {
        let streams = [PathBuf::from("/p/run.txt")];
        for path in ["/p/run.txt", "/p/md.log", "/p/__pycache__/a.pyc", "/home/a/.cache/hub/model", "/p/labels.cache"] {
            assert!(!may_hold_work(Path::new(path), &streams), "{path}");
        }
        for path in ["/p/state.cpt", "/p/out/last.pth.tar", "/p/cache/lm.db", "/p/state"] {
            assert!(may_hold_work(Path::new(path), &streams), "{path}");
        }
    }
}
