//! Keeps a job from continuing without the files that it has written to a node's local disk.
//!
//! While the job runs, its supervisor learns from fanotify in which folders of local file systems it has written. A
//! dump notes their identities, and a restore refuses a node on which they are other folders. So the job continues on
//! another node of the same machine, and on one that mounts the disk from a file server.
//!
//! The job's mounts are its own, so a watch on them reports only its writes. They do not exist before the job runs,
//! though. Until then the whole file systems are watched, and the events of others are discarded.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use gpun_proto::mountinfo;
use nix::fcntl::AT_FDCWD;
use nix::sys::fanotify::{EventFFlags, Fanotify, InitFlags, MarkFlags, MaskFlags};
use serde::{Deserialize, Serialize};

use super::held::{OpenFiles, fdinfo_field};
use super::view::{ContainerView, FileIdentity, Mount};
use crate::container::hostroot::is_local;
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::text::RawText;
use crate::sys::{Linux, Sys, raw};

/// The file in a job's bundle that lists one written file for each folder. A NUL byte ends each path.
const LIST_FILE: &str = "written.list";

/// At most this many folders are noted for each mount.
const FOLDERS_MAX: usize = 256;

/// The watch on a job that is about to start.
pub(crate) struct WriteWatch {
    group: Fanotify,
    /// The mount points in the container that are on local disks.
    points: Vec<PathBuf>,
    list: PathBuf,
}

impl WriteWatch {
    /// Begins to watch the file systems of a prepared container. Returns `None` for a job that is never saved, or that
    /// sees no local disk.
    pub(crate) fn begin(dir: &JobDir, spec: &LaunchSpec) -> io::Result<Option<Self>> {
        let is_never_saved = spec.means.criu.is_none() || spec.moves.nodes > 1 || spec.moves.by_itself;
        if is_never_saved || spec.sealed.is_some() || spec.part.is_some() {
            return Ok(None);
        }
        let view = ContainerView::read(dir, spec)?;
        let binds = local_binds(&view)?;
        if binds.is_empty() {
            return Ok(None);
        }
        let flags = EventFFlags::O_RDONLY | EventFFlags::O_NONBLOCK | EventFFlags::O_CLOEXEC;
        let group = Fanotify::init(InitFlags::FAN_CLOEXEC, flags)?;
        for bind in &binds {
            // Without this mark, only the writes of the job's first moments are missed.
            let _ = mark(&group, MarkFlags::FAN_MARK_ADD | MarkFlags::FAN_MARK_FILESYSTEM, &bind.source);
        }
        let points = binds.iter().map(|bind| bind.destination.clone()).collect();
        Ok(Some(Self { group, points, list: dir.bundle().join(LIST_FILE) }))
    }

    /// Narrows the watch to the mounts of the running job, and lists its writes from a thread that never ends.
    pub(crate) fn follow(self, init_pid: i32) -> io::Result<()> {
        // A job that has ended already needs no watch.
        let Ok(root) = File::open(format!("/proc/{init_pid}/root")) else { return Ok(()) };
        let mut folders = BTreeMap::new();
        for point in &self.points {
            if let Ok(opened) = raw::open_inside(&root, point)
                && let Some(id) = mount_id(&opened)
            {
                mark(&self.group, MarkFlags::FAN_MARK_ADD | MarkFlags::FAN_MARK_MOUNT, &raw::descriptor_path(&opened))?;
                folders.insert(id, BTreeSet::new());
            }
        }
        let flush = MarkFlags::FAN_MARK_FLUSH | MarkFlags::FAN_MARK_FILESYSTEM;
        self.group.mark(flush, MaskFlags::empty(), AT_FDCWD, Some("/"))?;
        std::thread::Builder::new().name("gpun-writes".into()).spawn(move || self.list_writes(folders))?;
        Ok(())
    }

    /// Reads events for ever. `folders` has the listed folders of each of the job's mounts, by the mount's id.
    fn list_writes(&self, mut folders: BTreeMap<u64, BTreeSet<PathBuf>>) {
        loop {
            // An error concerns one event, whose file could not be opened.
            let Ok(events) = self.group.read_events() else {
                std::thread::sleep(std::time::Duration::from_millis(1));
                continue;
            };
            for file in events.iter().filter_map(|event| event.fd()) {
                self.list_write(file, &mut folders);
            }
        }
    }

    fn list_write(&self, file: BorrowedFd<'_>, folders: &mut BTreeMap<u64, BTreeSet<PathBuf>>) {
        let Some(listed) = mount_id(&file).and_then(|id| folders.get_mut(&id)) else { return };
        let Ok(path) = fs::read_link(raw::descriptor_path(&file)) else { return };
        let Some(folder) = path.parent() else { return };
        let is_deleted = path.as_os_str().as_bytes().ends_with(b" (deleted)");
        if is_deleted || listed.len() >= FOLDERS_MAX || listed.contains(folder) {
            return;
        }
        if append_to_list(&self.list, &path).is_ok() {
            listed.insert(folder.to_owned());
        }
    }
}

fn mark(group: &Fanotify, flags: MarkFlags, path: &Path) -> io::Result<()> {
    Ok(group.mark(flags, MaskFlags::FAN_CLOSE_WRITE, AT_FDCWD, Some(path))?)
}

fn mount_id(file: &impl AsRawFd) -> Option<u64> {
    let fdinfo = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd())).ok()?;
    fdinfo_field(&fdinfo, "mnt_id:")?.parse().ok()
}

fn append_to_list(list: &Path, path: &Path) -> io::Result<()> {
    File::options().append(true).create(true).open(list)?.write_all(&[path.as_os_str().as_bytes(), b"\0"].concat())
}

/// Returns the binds that show the node's local disks. Lock files in `/run` mean nothing on another node.
fn local_binds(view: &ContainerView) -> io::Result<Vec<&Mount>> {
    let table = Linux.read(Path::new(mountinfo::PATH))?;
    let table = String::from_utf8_lossy(&table);
    let file_systems: BTreeMap<PathBuf, &str> =
        mountinfo::parse(&table).map(|mount| (mount.point(), mount.file_system)).collect();
    let mut binds = Vec::new();
    for bind in view.node_binds() {
        if !view.is_shared(&bind.destination) || bind.destination.starts_with("/run") {
            continue;
        }
        let Ok(source) = bind.source.canonicalize() else { continue };
        if source.ancestors().find_map(|folder| file_systems.get(folder).copied()).is_some_and(is_local) {
            binds.push(bind);
        }
    }
    Ok(binds)
}

/// The folders on local disks in which a job had written when it was dumped.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct LocalWrites {
    /// The kernel's id of the boot during which the job was dumped.
    boot: String,
    folders: Vec<WrittenFolder>,
}

#[derive(Debug, Serialize, Deserialize)]
struct WrittenFolder {
    /// A file that the job has written in the folder.
    file: RawText,
    /// The file still existed at the dump.
    has_file: bool,
    identity: FileIdentity,
}

/// The result of looking for a [`WrittenFolder`] on a node.
#[derive(Clone, Copy, Debug)]
enum Finding {
    Missing,
    OtherFolder,
    LacksFile,
    Same,
}

impl Finding {
    /// Returns whether the job may continue. `is_latest` says that it has not run since its checkpoint.
    fn is_acceptable(self, is_same_machine: bool, is_latest: bool) -> bool {
        match self {
            Self::Same => true,
            Self::OtherFolder => false,
            // On machines that were installed from one disk image, a folder has the same identity.
            Self::LacksFile => is_same_machine,
            // The job itself may have removed it.
            Self::Missing => is_same_machine && !is_latest,
        }
    }
}

fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default()
}

impl LocalWrites {
    /// Notes the folders in which the frozen job has closed written files, or holds some open.
    pub(super) fn record(dir: &JobDir, open: &OpenFiles, view: &ContainerView) -> io::Result<Self> {
        let list = match fs::read(dir.bundle().join(LIST_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            read => read?,
        };
        let mut files: Vec<&Path> =
            list.split(|byte| *byte == 0).map(|path| Path::new(OsStr::from_bytes(path))).collect();
        let local = local_binds(view)?;
        for file in open.files.values() {
            let path = file.name.as_path();
            let holder = view.node_binds().filter(|bind| path.starts_with(&bind.destination)).last();
            let is_on_local_disk = local.iter().any(|bind| holder.is_some_and(|holder| std::ptr::eq(*bind, holder)));
            if is_on_local_disk && file.usage.is_written() && !file.usage.is_stream && !file.is_deleted {
                files.push(path);
            }
        }
        let mut folders = BTreeMap::new();
        for file in files {
            // A folder that has been removed holds nothing that the job could miss.
            if let Some(folder) = file.parent()
                && let Ok(identity) = view.identity(folder)
            {
                let has_file = view.identity(file).is_ok();
                folders.insert(folder, WrittenFolder { file: file.into(), has_file, identity });
            }
        }
        Ok(Self { boot: boot_id(), folders: folders.into_values().collect() })
    }

    /// Fails unless this node has the same folders. They are then listed for the job's next dump.
    pub(super) fn check(&self, dir: &JobDir, spec: &LaunchSpec, view: &ContainerView) -> io::Result<()> {
        let is_same_machine = self.boot == boot_id();
        for written in &self.folders {
            let file = written.file.as_path();
            if !written.find(view).is_acceptable(is_same_machine, spec.moves.is_latest) {
                return Err(io::Error::other(format!(
                    "it has written {} on a local disk, and {} does not have that; write to $SLURM_TMPDIR, /tmp or a \
                     shared folder",
                    written.file.lossy().replace(char::is_control, " "),
                    spec.node_name
                )));
            }
            append_to_list(&dir.bundle().join(LIST_FILE), file)?;
        }
        Ok(())
    }
}

impl WrittenFolder {
    fn find(&self, view: &ContainerView) -> Finding {
        let file = self.file.as_path();
        match view.identity(file.parent().unwrap_or(file)) {
            Err(_) => Finding::Missing,
            Ok(found) if !found.is_same_file(&self.identity) => Finding::OtherFolder,
            Ok(_) if self.has_file && view.identity(file).is_err() => Finding::LacksFile,
            Ok(_) => Finding::Same,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_continues_only_where_its_folders_are() {
        // The answers are for another machine, for the same one after a drain, and for the same one in a rollback.
        let rows = [
            (Finding::Same, [true, true, true]),
            (Finding::OtherFolder, [false, false, false]),
            (Finding::LacksFile, [false, true, true]),
            (Finding::Missing, [false, false, true]),
        ];
        for (finding, expected) in rows {
            let cases = [(false, false), (true, true), (true, false)];
            assert_eq!(cases.map(|(is_same, is_latest)| finding.is_acceptable(is_same, is_latest)), expected);
        }
    }
}
