//! Finds the folders of local disks in which a job makes, renames or removes entries, or changes their attributes.
//!
//! Another node would lack those changes, so [`super::local_writes`] must learn of all of them. Where the watch cannot
//! tell, it reports too much.
//!
//! fanotify reports such changes only for whole file systems, so the events of all processes arrive here. Each names a
//! pid, but a process such as `mkdir` has ended before anyone can look it up. The kernel, however, reports the pid as
//! the reader's pid namespace sees it, and 0 for a process outside. So the events are read from within the job's.
//!
//! The events have no names, which lets the kernel merge those of one process in one folder. They are read only when
//! many wait or a dump asks, so a short job on a quiet machine reads none.
//!
//! An automounter's later mounts cannot be marked in time. For a job that has an automounter's folder, all local
//! file systems are therefore marked at the start, and for written files too. That covers the usual bind of a local
//! folder. Any other disk, and a file system without file handles, is *unfollowed*.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use gpun_host::mountinfo;
use nix::fcntl::AT_FDCWD;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::fanotify::{Fanotify, InitFlags, MarkFlags, MaskFlags};
use nix::sys::statvfs::{FsFlags, fstatvfs, statvfs};

use crate::container::hostroot::is_local;
use crate::sys::raw;

/// The events are read when this many wait. A longer queue makes the kernel's merging slow.
const BATCH_EVENTS: usize = 1024;

/// At most this many events may wait. They take about 100 MB of the kernel's memory.
const QUEUED_EVENTS_MAX: usize = 1 << 20;

const BUFFER_BYTES: usize = 256 << 10;

/// An event is never longer than this.
const EVENT_BYTES_MAX: usize = 1024;

/// The kernel's `struct fanotify_event_metadata`, which ends with the pid.
const METADATA_BYTES: usize = 24;

const ENTRY_EVENTS: MaskFlags = MaskFlags::FAN_CREATE
    .union(MaskFlags::FAN_DELETE)
    .union(MaskFlags::FAN_MOVE)
    .union(MaskFlags::FAN_ATTRIB)
    .union(MaskFlags::FAN_ONDIR);

/// A folder or a file of the node that the job has mounted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Disk {
    /// The path in the supervisor's mount namespace.
    pub source: PathBuf,
    /// The path in the container.
    pub point: PathBuf,
    /// The paths in the container at which later mounts cover this one.
    pub covered: Vec<PathBuf>,
}

/// The mounts of a job that matter to its watch.
#[derive(Debug, Default)]
pub(crate) struct WatchedMounts {
    /// The binds through which the job can write to local disks.
    pub local: Vec<Disk>,
    pub automounters: Vec<Disk>,
    /// The node's folders whose changes do not count, such as the job's private ones.
    pub private: Vec<PathBuf>,
}

/// A folder, or a file that is mounted by itself, that the job has changed. Both paths are in the container.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ChangedEntry {
    pub mount_point: PathBuf,
    pub path: PathBuf,
}

/// Names a file or a folder independently of its path.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct FileHandle {
    file_system: u64,
    /// The kernel's `struct file_handle`.
    bytes: Vec<u8>,
}

/// The watch. It holds no folder open between its calls, so that an epilog can unmount what a prolog has mounted.
pub(crate) struct EntryWatch {
    group: Fanotify,
    mounts: WatchedMounts,
    /// The id of the file system that each local disk's source had at the start, by the disk's mount point.
    first_file_systems: BTreeMap<PathBuf, u64>,
    /// The ids of the marked file systems.
    marked: BTreeSet<u64>,
    /// The mount table, which is only polled for changes.
    table: File,
    /// The local disks that are mounted below the automounters' folders now.
    automounted: Vec<Disk>,
    /// The mount points of the unfollowed disks.
    unfollowed: BTreeSet<PathBuf>,
}

impl EntryWatch {
    /// Begins to collect events for a job of the user `uid`.
    pub(crate) fn begin(mounts: WatchedMounts, uid: u32) -> io::Result<Self> {
        // The handle of a file that is mounted by itself is needed, because the job does not have its folder.
        let has_file = mounts.local.iter().any(|disk| disk.source.is_file());
        let reports = if has_file { libc::FAN_REPORT_DIR_FID | libc::FAN_REPORT_FID } else { libc::FAN_REPORT_DIR_FID };
        let flags = InitFlags::FAN_CLOEXEC | InitFlags::FAN_NONBLOCK | InitFlags::FAN_UNLIMITED_QUEUE;
        let mut watch = Self {
            group: raw::new_fanotify_group(flags | InitFlags::from_bits_retain(reports), uid)?,
            mounts,
            first_file_systems: BTreeMap::new(),
            marked: BTreeSet::new(),
            table: File::open(mountinfo::PATH)?,
            automounted: Vec::new(),
            unfollowed: BTreeSet::new(),
        };
        for disk in &watch.mounts.local {
            if mark(&watch.group, &disk.source, ENTRY_EVENTS).is_err() {
                watch.unfollowed.insert(disk.point.clone());
            } else {
                watch.first_file_systems.insert(disk.point.clone(), statvfs(&disk.source)?.filesystem_id());
            }
        }
        if !watch.mounts.automounters.is_empty() {
            let table = read_table()?;
            for point in local_mount_points(&table) {
                if mark(&watch.group, &point, ENTRY_EVENTS | MaskFlags::FAN_CLOSE_WRITE).is_ok() {
                    watch.marked.insert(statvfs(&point)?.filesystem_id());
                }
            }
            watch.note_automounted(&table);
        }
        Ok(watch)
    }

    /// Returns the mount points of all disks so far on which the job could change something unnoticed.
    pub(crate) fn unfollowed(&self) -> &BTreeSet<PathBuf> {
        &self.unfollowed
    }

    /// Takes note of what the automounters have mounted.
    pub(crate) fn update_automounted(&mut self) -> io::Result<()> {
        let changes = PollFd::new(self.table.as_fd(), PollFlags::POLLPRI);
        if !self.mounts.automounters.is_empty() && poll(&mut [changes], PollTimeout::ZERO)? > 0 {
            self.note_automounted(&read_table()?);
        }
        Ok(())
    }

    /// Returns whether the events should be read now, although no dump has asked.
    pub(crate) fn is_due(&mut self) -> io::Result<bool> {
        self.update_automounted()?;
        // A handle of an automounted disk can be turned into a path only until that mount expires.
        let batch = if self.automounted.is_empty() { BATCH_EVENTS } else { 1 };
        Ok(raw::count_queued_events(&self.group)? >= batch)
    }

    fn note_automounted(&mut self, table: &str) {
        self.automounted = automounted_disks(table, &self.mounts.automounters);
        for disk in &self.automounted {
            let Ok(found) = statvfs(&disk.source) else { continue };
            if !found.flags().contains(FsFlags::ST_RDONLY) && !self.marked.contains(&found.filesystem_id()) {
                self.unfollowed.insert(disk.point.clone());
            }
        }
    }

    /// Reads the waiting events, and returns what the processes of the job's pid `namespace` have changed.
    pub(crate) fn take_changes(&self, namespace: &File) -> io::Result<Vec<ChangedEntry>> {
        let handles = self.read_handles(namespace)?;
        if handles.is_empty() {
            return Ok(Vec::new());
        }
        let private: Vec<OpenSource> = self.mounts.private.iter().flat_map(|path| OpenSource::open(path)).collect();
        let mut disks = Vec::new();
        for disk in self.mounts.local.iter().chain(&self.automounted) {
            match OpenSource::open(&disk.source) {
                Ok(source) => disks.push((disk, source)),
                Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::Unsupported) => {}
                Err(error) => return Err(error),
            }
        }
        let mut changes = Vec::new();
        for handle in &handles {
            if is_in_any(handle, &private)? {
                continue;
            }
            match locate(handle, &disks)? {
                Some(change) => changes.push(change),
                None => changes.extend(self.change_on_unmounted_disk(handle, &disks)),
            }
        }
        Ok(changes)
    }

    /// Handles an event whose folder was not found on any of the job's disks.
    ///
    /// Usually that folder is of no concern. But the node may have unmounted or covered a disk that the job still has,
    /// and then no folder on it can be found. If the event is from the file system of such a disk, its whole mount is
    /// reported as changed: the job must not continue elsewhere without what it wrote.
    fn change_on_unmounted_disk(&self, handle: &FileHandle, disks: &[(&Disk, OpenSource)]) -> Option<ChangedEntry> {
        for (point, &file_system) in &self.first_file_systems {
            let is_in_place =
                disks.iter().any(|(disk, source)| disk.point == *point && source.file_system == file_system);
            if file_system == handle.file_system && !is_in_place {
                return Some(ChangedEntry { mount_point: point.clone(), path: point.clone() });
            }
        }
        None
    }

    fn read_handles(&self, namespace: &File) -> io::Result<BTreeSet<FileHandle>> {
        let mut handles = BTreeSet::new();
        let queued = raw::count_queued_events(&self.group)?;
        if queued > QUEUED_EVENTS_MAX {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        let mut buffer = vec![0; BUFFER_BYTES];
        // Events that arrive meanwhile are not waited for, because others may never stop making them.
        for _ in 0..queued.div_ceil(BUFFER_BYTES / EVENT_BYTES_MAX) {
            let length = raw::read_in_pid_namespace(&self.group, namespace, &mut buffer)?;
            collect_handles(&buffer[..length], &mut handles).ok_or(io::ErrorKind::InvalidData)?;
            if length + EVENT_BYTES_MAX < BUFFER_BYTES {
                break;
            }
        }
        Ok(handles)
    }
}

fn mark(group: &Fanotify, path: &Path, events: MaskFlags) -> nix::Result<()> {
    group.mark(MarkFlags::FAN_MARK_ADD | MarkFlags::FAN_MARK_FILESYSTEM, events, AT_FDCWD, Some(path))
}

fn read_table() -> io::Result<String> {
    Ok(String::from_utf8_lossy(&fs::read(mountinfo::PATH)?).into_owned())
}

/// Returns a mount point for each local file system in `table` that can be reached without asking a file server.
fn local_mount_points(table: &str) -> Vec<PathBuf> {
    let mounts: BTreeMap<PathBuf, _> = mountinfo::parse(table).map(|mount| (mount.point(), mount)).collect();
    let mut points = BTreeMap::new();
    for (point, mount) in &mounts {
        let mut on_the_way = point.ancestors().filter_map(|folder| mounts.get(folder));
        if on_the_way.all(|mount| is_local(mount.file_system)) {
            points.entry(mount.device).or_insert_with(|| point.clone());
        }
    }
    points.into_values().collect()
}

/// Returns the local disks that `table` shows below the `automounters`.
fn automounted_disks(table: &str, automounters: &[Disk]) -> Vec<Disk> {
    let mut disks = Vec::new();
    for mount in mountinfo::parse(table).filter(|mount| is_local(mount.file_system)) {
        let source = mount.point();
        for automounter in automounters {
            if let Ok(below) = source.strip_prefix(&automounter.source) {
                let point = automounter.point.iter().chain(below).collect();
                disks.push(Disk { source: source.clone(), point, covered: automounter.covered.clone() });
            }
        }
    }
    disks
}

/// Adds the handles in the events of the job's processes to `handles`. Returns `None` if `events` is malformed.
///
/// Process 1 does not count: it makes the files of the standard streams, and the runtime's mount points.
fn collect_handles(mut events: &[u8], handles: &mut BTreeSet<FileHandle>) -> Option<()> {
    while let Some(length) = events.first_chunk() {
        let (event, later_events) = events.split_at_checked(u32::from_ne_bytes(*length) as usize)?;
        events = later_events;
        let (metadata, mut records) = event.split_at_checked(METADATA_BYTES)?;
        if i32::from_ne_bytes(*metadata.last_chunk()?) <= 1 {
            continue;
        }
        // A record has its type, a spare byte, its length, the file system's id and the handle.
        while let [_, _, first, second, ..] = *records {
            let (record, later_records) = records.split_at_checked(u16::from_ne_bytes([first, second]).into())?;
            records = later_records;
            let (id, bytes) = record.get(4..)?.split_first_chunk()?;
            handles.insert(FileHandle { file_system: u64::from_ne_bytes(*id), bytes: bytes.to_vec() });
        }
    }
    Some(())
}

fn is_in_any(handle: &FileHandle, folders: &[OpenSource]) -> io::Result<bool> {
    for folder in folders {
        if folder.find(handle)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns where the job sees the folder with this handle, unless that is removed or on none of its `disks`.
///
/// A file server sees a home both on its exported disk and in a bind such as `/home`, and the event does not say which
/// the job has used. The mount that is nearest to the folder is chosen, because the other nodes know that name too.
fn locate(handle: &FileHandle, disks: &[(&Disk, OpenSource)]) -> io::Result<Option<ChangedEntry>> {
    let mut places = Vec::new();
    for (disk, source) in disks {
        let Some(below) = source.find(handle)? else { continue };
        let path: PathBuf = disk.point.iter().chain(&below).collect();
        if !disk.covered.iter().any(|point| path.starts_with(point)) {
            places.push((below.iter().count(), ChangedEntry { mount_point: disk.point.clone(), path }));
        }
    }
    Ok(places.into_iter().min_by_key(|(depth, _)| *depth).map(|(_, place)| place))
}

/// A folder or a regular file in which handles are looked up.
struct OpenSource {
    file: File,
    path: PathBuf,
    file_system: u64,
}

impl OpenSource {
    fn open(path: &Path) -> io::Result<Self> {
        // Opening a device or a pipe could have effects.
        let kind = fs::metadata(path)?.file_type();
        if !kind.is_dir() && !kind.is_file() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let file = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path)?;
        let path = fs::read_link(raw::descriptor_path(&file))?;
        Ok(Self { file_system: fstatvfs(&file)?.filesystem_id(), file, path })
    }

    /// Returns the path below this source of the folder with this handle. The path is empty for the source itself.
    fn find(&self, handle: &FileHandle) -> io::Result<Option<PathBuf>> {
        if handle.file_system != self.file_system {
            return Ok(None);
        }
        let found = match raw::open_by_handle(&self.file, &handle.bytes) {
            Ok(found) => found,
            // A removal is a change of the folder above. ext4 answers with ENOMEM while the removal is under way.
            Err(error) if matches!(error.raw_os_error(), Some(libc::ESTALE | libc::ENOENT | libc::ENOMEM)) => {
                return Ok(None);
            }
            Err(error) => return Err(error),
        };
        let metadata = found.metadata()?;
        let path = fs::read_link(raw::descriptor_path(&found))?;
        let Ok(below) = path.strip_prefix(&self.path) else { return Ok(None) };
        let counts = metadata.nlink() > 0 && (metadata.is_dir() || path == self.path);
        Ok(counts.then(|| below.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::process::{Command, Stdio};

    use super::*;

    fn disk(source: impl Into<PathBuf>, point: &str) -> Disk {
        Disk { source: source.into(), point: point.into(), covered: Vec::new() }
    }

    const TABLE: &str = "1 0 8:1 / / rw - ext4 x rw\n2 1 8:2 / /export rw - xfs x rw\n3 1 0:3 / /nfs rw - nfs4 x rw\n\
                         4 3 0:4 / /nfs/memory rw - tmpfs x rw\n5 1 0:5 / /staged rw - autofs x rw,indirect\n\
                         6 5 8:2 /ana /staged/ana rw - xfs x rw\n7 5 0:7 / /staged/ben rw - nfs4 x rw\n";

    #[test]
    fn the_local_disks_below_an_automounter_are_found() {
        assert_eq!(automounted_disks(TABLE, &[disk("/staged", "/home")]), [disk("/staged/ana", "/home/ana")]);
        assert_eq!(local_mount_points(TABLE), ["/", "/export"].map(PathBuf::from));
    }

    #[test]
    fn a_job_is_charged_with_its_own_changes_and_not_with_those_of_others() {
        const CHANGES: &str = "mkdir d/made/x; mv d/renamed/f d/renamed/g; rm d/removed/f; ln -s f d/linked/l; \
                               chmod 600 d/mode/f; rm -r d/tree/sub; mkdir d/private/x d/covered/x unseen/x; \
                               chmod 600 unseen/f; cat d/read/f; : > d/stream/out; rm d/ana/f; echo; read -r line";
        let folder = tempfile::tempdir_in("/dev/shm").unwrap();
        let top = folder.path();
        let names = "made renamed removed linked mode tree/sub private covered read stream others ana ../unseen";
        fs::create_dir(top.join("d")).unwrap();
        for name in names.split(' ') {
            fs::create_dir_all(top.join("d").join(name)).unwrap();
            fs::write(top.join("d").join(name).join("f"), "").unwrap();
        }
        let data = Disk { covered: vec!["/data/covered".into()], ..disk(top.join("d"), "/data") };
        let local = vec![data, disk(top.join("unseen/f"), "/single"), disk(top.join("d/ana"), "/home/ana")];
        let mounts = WatchedMounts { local, automounters: Vec::new(), private: vec![top.join("d/private")] };
        let watch = EntryWatch::begin(mounts, 7001).unwrap();
        assert!(watch.unfollowed().is_empty(), "tmpfs has file handles");

        let mut job = Command::new("unshare")
            .args(["--pid", "--fork", "sh", "-c", CHANGES])
            .current_dir(top)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        BufReader::new(job.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
        fs::create_dir(top.join("d/others/x")).unwrap();
        let namespace = File::open(format!("/proc/{}/ns/pid_for_children", job.id())).unwrap();
        let changes = watch.take_changes(&namespace);
        job.wait().unwrap();

        let changed: BTreeSet<PathBuf> = changes.unwrap().into_iter().map(|change| change.path).collect();
        let expected = "/data/made /data/renamed /data/removed /data/linked /data/mode /data/tree /single /home/ana";
        assert_eq!(changed, expected.split(' ').map(PathBuf::from).collect());
    }
}
