//! Lists the folders of local disks in which a running job writes, for `local_writes`.
//!
//! The job's mounts are its own, so fanotify marks on them report only its writes. They do not exist before the job
//! runs, though. Until then the whole file systems are watched, and the events of others are discarded.
//!
//! A dump trusts the list only if the watch answers it, which shows that all earlier events have been read, and if
//! nobody has noted a *doubt*: a reason why writes may be missing.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io::{self, Write};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use gpun_proto::mountinfo;
use nix::errno::Errno;
use nix::fcntl::AT_FDCWD;
use nix::sys::fanotify::{EventFFlags, Fanotify, InitFlags, MarkFlags, MaskFlags};
use nix::sys::statvfs::{FsFlags, statvfs};

use super::held::fdinfo_field;
use super::view::{ContainerView, Mount};
use crate::container::hostroot::is_local;
use crate::container::pin::user_sources_folder;
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::{Linux, Sys, ignore_not_found, raw};

/// The file in a job's bundle that lists one written file for each folder. A NUL byte ends each path.
const LIST_FILE: &str = "written.list";
/// The file in a job's bundle that says why the list may be incomplete.
const DOUBT_FILE: &str = "written.doubt";
/// The file in a job's bundle that a dump writes to ask the watch for an answer.
const QUESTION_FILE: &str = "written.question";
/// The file in a job's bundle that the watch makes as its answer.
const ANSWER_FILE: &str = "written.answer";

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// This many folders are listed for each mount. For the others, a folder is listed that contains them all.
const FOLDERS_MAX: usize = 256;

const WHY_UNWATCHED: &str = "its node could not watch it";
const WHY_OVERFLOW: &str = "files were written faster than its node could follow";
const WHY_CONTAINER: &str = "it has started a container";
const WHY_UNREADABLE: &str = "it has started a container, or written a file that its node could not open";
const WHY_STEP: &str = "a step with its own image has mounted one";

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
        let binds = local_binds(dir, &view)?;
        if spec.part.is_some() {
            let has_users_bind = binds.iter().any(|bind| bind.source.starts_with(user_sources_folder(spec)));
            if has_users_bind && let Some(job) = dir.path().ancestors().nth(2) {
                note_doubt(&JobDir::new(job), WHY_STEP)?;
            }
            return Ok(None);
        }
        if binds.is_empty() {
            return Ok(None);
        }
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
        }))
    }

    /// Narrows the watch to the mounts of the running job, and lists its writes from a thread until there is a doubt.
    pub(crate) fn follow(mut self, init_pid: i32) -> io::Result<()> {
        // A job that has ended already needs no watch.
        let Ok(root) = File::open(format!("/proc/{init_pid}/root")) else { return Ok(()) };
        match self.narrow(&root) {
            Err(_) if fs::metadata(format!("/proc/{init_pid}/root")).is_err() => return Ok(()),
            narrowed => narrowed?,
        }
        std::thread::Builder::new().name("gpun-writes".into()).spawn(move || {
            let why = self.list_writes();
            // Without the note, a dump is still in doubt, because it gets no answer.
            let _ = note_doubt(&self.dir, why);
        })?;
        Ok(())
    }

    fn narrow(&mut self, root: &File) -> io::Result<()> {
        for point in &self.points {
            let opened = raw::open_inside(root, point)?;
            mark(&self.group, MarkFlags::FAN_MARK_MOUNT, &raw::descriptor_path(&opened))?;
            self.listed.insert(mount_id(&opened)?, ListedFolders::default());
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

    /// Reads events until one of them is a reason for doubt, and returns that reason.
    fn list_writes(&mut self) -> &'static str {
        loop {
            let events = match self.group.read_events() {
                Ok(events) => events,
                Err(Errno::EINTR) => continue,
                // The `uid_map` of a process that has ended cannot be opened.
                Err(_) => return WHY_UNREADABLE,
            };
            for event in &events {
                let Some(file) = event.fd() else { return WHY_OVERFLOW };
                match self.take_event(file) {
                    Ok(None) => {}
                    Ok(Some(why)) => return why,
                    Err(_) => return WHY_UNWATCHED,
                }
            }
        }
    }

    /// Acts on a file that has been closed after writing. Returns a reason for doubt, if it is one.
    fn take_event(&mut self, file: BorrowedFd<'_>) -> io::Result<Option<&'static str>> {
        let link = raw::descriptor_path(&file);
        if let Some(listed) = self.listed.get_mut(&mount_id(&file)?) {
            let path = fs::read_link(&link)?;
            let is_deleted = fs::metadata(&link)?.nlink() == 0;
            if !is_deleted && let Some(entry) = listed.add(&path) {
                append_to_list(&self.dir, entry)?;
            }
            return Ok(None);
        }
        // The other events are of the job's `/proc`, of a dump, or of other processes at the job's start.
        let Ok(metadata) = fs::metadata(&link) else { return Ok(None) };
        if (metadata.dev(), metadata.ino()) == (self.question.dev(), self.question.ino()) {
            File::create(self.dir.bundle().join(ANSWER_FILE))?;
        } else if Some(metadata.dev()) == self.proc_device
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
        let folder = file.parent()?;
        if self.first.contains(folder) || self.rest.as_ref().is_some_and(|rest| folder.starts_with(rest)) {
            return None;
        }
        if self.first.len() < FOLDERS_MAX {
            self.first.insert(folder.to_owned());
            return Some(file);
        }
        let rest = self.rest.as_deref().unwrap_or(folder);
        let entry = file.ancestors().find(|entry| entry.parent().is_some_and(|above| rest.starts_with(above)))?;
        self.rest = entry.parent().map(Path::to_owned);
        Some(entry)
    }
}

fn mark(group: &Fanotify, scope: MarkFlags, path: &Path) -> io::Result<()> {
    Ok(group.mark(MarkFlags::FAN_MARK_ADD | scope, MaskFlags::FAN_CLOSE_WRITE, AT_FDCWD, Some(path))?)
}

fn mount_id(file: &impl AsRawFd) -> io::Result<u64> {
    let fdinfo = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd()))?;
    let id = fdinfo_field(&fdinfo, "mnt_id:").and_then(|text| text.parse().ok());
    id.ok_or_else(|| io::Error::other("the kernel does not name a file's mount"))
}

pub(super) fn append_to_list(dir: &JobDir, path: &Path) -> io::Result<()> {
    let mut list = File::options().append(true).create(true).open(dir.bundle().join(LIST_FILE))?;
    list.write_all(&[path.as_os_str().as_bytes(), b"\0"].concat())
}

pub(super) fn read_list(dir: &JobDir) -> io::Result<Vec<PathBuf>> {
    let list = match fs::read(dir.bundle().join(LIST_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        read => read?,
    };
    Ok(list.split(|byte| *byte == 0).map(|path| PathBuf::from(OsStr::from_bytes(path))).collect())
}

pub(super) fn note_doubt(dir: &JobDir, why: &str) -> io::Result<()> {
    fs::write(dir.bundle().join(DOUBT_FILE), why)
}

/// Waits until the list of a frozen job is complete, or returns why it may not be. `needs_watch` says that the job
/// itself can write to a local disk.
pub(super) fn find_doubt(dir: &JobDir, needs_watch: bool) -> io::Result<Option<String>> {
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
pub(super) fn local_binds<'a>(dir: &JobDir, view: &'a ContainerView) -> io::Result<Vec<&'a Mount>> {
    let table = Linux.read(Path::new(mountinfo::PATH))?;
    let table = String::from_utf8_lossy(&table);
    let file_systems: BTreeMap<PathBuf, &str> =
        mountinfo::parse(&table).map(|mount| (mount.point(), mount.file_system)).collect();
    let is_on_local_disk =
        |path: &Path| path.ancestors().find_map(|folder| file_systems.get(folder).copied()).is_some_and(is_local);
    let mut binds = Vec::new();
    for bind in view.node_binds() {
        let is_of_job = !view.is_shared(&bind.destination) || bind.source.starts_with(dir.path());
        // The table is asked before the source is touched, because a file server may have stopped answering.
        if is_of_job || bind.destination.starts_with("/run") || !is_on_local_disk(&bind.source) {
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
