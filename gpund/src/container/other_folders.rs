//! Finds the node's folders that a job without an image sees besides the system's: everything else in `/`, and the
//! file systems that are mounted there. See ADR 0028 and 0029.
//!
//! Each file system gets a bind of its own, so that a job has none that its user cannot reach, and none that hangs.
//! Permissions are the node's. `/run` is left out, because the sockets of root's daemons and of the user's own session
//! lead out of the job.
//!
//! A job waits in the queue if the server of a `hidden` folder does not answer and the job would have that file system
//! all the same, as through an automounter.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{fs, io};

use gpun_host::mountinfo;
use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::unistd::{AccessFlags, faccessat};

use super::hostroot::{self, Bind};
use crate::sys::identity::Identity;
use crate::sys::{FileKind, Sys, as_user};

/// Folders that the container provides itself, or that hold nothing for a job.
const NOT_SHOWN: [&str; 10] =
    ["/proc", "/sys", "/dev", "/.gpun", "/run", "/tmp", "/var/tmp", "/boot", "/efi", "/lost+found"];

/// Jobs lock files here to exclude each other, so they must all see the node's folder.
const LOCK_FOLDER: &str = "/run/lock";

/// The kernel's own file systems. Outside of their usual places they belong to a chroot or a container.
#[rustfmt::skip]
const KERNEL_FILE_SYSTEMS: [&str; 18] = [
    "binfmt_misc", "bpf", "cgroup", "cgroup2", "configfs", "debugfs", "devpts", "devtmpfs", "efivarfs", "fusectl",
    "mqueue", "nfsd", "nsfs", "proc", "rpc_pipefs", "securityfs", "sysfs", "tracefs",
];

/// The mounts in these folders belong to containers, which come and go. A job must not keep them busy.
const CONTAINER_FOLDERS: [&str; 6] = [
    "/var/lib/containerd",
    "/var/lib/containers",
    "/var/lib/docker",
    "/var/lib/kubelet",
    "/var/lib/lxcfs",
    "/var/snap/docker",
];

/// The folders in which people mount disks that they will unplug.
const REMOVABLE_FOLDERS: [&str; 2] = ["/media", "/mnt"];

/// How long a file server may take to answer before a job starts without its folder.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// The node's other folders, as one user sees them.
#[derive(Debug, Default)]
pub(super) struct OtherFolders {
    /// Each bind comes before those below it.
    pub binds: Vec<Bind>,
    /// The symbolic links in `/`, with their destinations.
    pub links: Vec<(PathBuf, PathBuf)>,
    /// The mount points that are left out because their file systems do not answer.
    pub unreachable: Vec<PathBuf>,
}

/// Lists the other folders for `user`, without those in `left_out`. `table` is the text of the node's mount table.
pub(super) fn find(sys: &dyn Sys, user: &Identity, table: &str, left_out: &[PathBuf]) -> OtherFolders {
    let automounts = hostroot::automounts(table);
    let mut candidates = list_candidates(sys, table);
    candidates.retain(|path, _| {
        let is_automounted = automounts.iter().any(|folder| path.starts_with(folder) && path != folder);
        !is_automounted && !is_in(path, left_out)
    });
    let mut skipped = transient_mounts(sys, table);
    let mut remote = Vec::new();
    for (path, file_system) in &candidates {
        let Some(file_system) = file_system else { continue };
        if KERNEL_FILE_SYSTEMS.contains(file_system) {
            skipped.push(path.clone());
        } else if !hostroot::is_local(file_system) && !automounts.contains(path) {
            remote.push(path.clone());
        }
    }
    let mut found = OtherFolders { unreachable: find_unreachable(remote), ..OtherFolders::default() };
    skipped.extend(found.unreachable.iter().cloned());

    for (path, file_system) in candidates {
        if is_in(&path, &skipped) {
            continue;
        }
        // The runtime looks at each source as root, whom a user's FUSE mount refuses.
        match (sys.kind_as(&path, user).and_then(|_| sys.kind(&path)), file_system) {
            (Ok(FileKind::Link(destination)), None) => found.links.push((path, destination)),
            (Ok(FileKind::Dir), _) | (Ok(FileKind::File), Some(_)) => {
                let pin = !matches!(sys.only_root_changes(&path), Ok(true));
                let recursive = automounts.contains(&path);
                found.binds.push(Bind { recursive, pin, ..Bind::plain(&path, &path, false) });
            }
            _ => skipped.push(path),
        }
    }
    let locks = Path::new(LOCK_FOLDER);
    if matches!(sys.kind(locks), Ok(FileKind::Dir)) {
        found.binds.push(Bind::plain(locks, locks, false));
    }
    found
}

/// Returns the entries of `/` and the mount points that could be shown, the latter with their file systems' types.
fn list_candidates<'a>(sys: &dyn Sys, table: &'a str) -> BTreeMap<PathBuf, Option<&'a str>> {
    let root = Path::new("/");
    let mut candidates = BTreeMap::new();
    for name in sys.list(root).unwrap_or_default() {
        candidates.insert(root.join(name), None);
    }
    // Of several mounts at one point, the last is on top.
    for mount in mountinfo::parse(table) {
        candidates.insert(mount.point(), Some(mount.file_system));
    }
    candidates.retain(|path, _| path != root && !hostroot::is_system(path) && !is_in(path, &NOT_SHOWN));
    candidates
}

/// Returns the mount points of containers and of USB disks. An unmount does not reach a job, so a disk that a job had
/// would stay mounted, and its owner would unplug it in that state.
fn transient_mounts(sys: &dyn Sys, table: &str) -> Vec<PathBuf> {
    let mut points = Vec::new();
    for mount in mountinfo::parse(table) {
        let point = mount.point();
        if is_in(&point, &CONTAINER_FOLDERS) || (is_in(&point, &REMOVABLE_FOLDERS) && is_on_usb(sys, mount.device)) {
            points.push(point);
        }
    }
    points
}

fn is_on_usb(sys: &dyn Sys, device: &str) -> bool {
    let link = Path::new("/sys/dev/block").join(device);
    matches!(sys.kind(&link), Ok(FileKind::Link(path)) if path.to_string_lossy().contains("/usb"))
}

fn is_in(path: &Path, folders: &[impl AsRef<Path>]) -> bool {
    folders.iter().any(|folder| path.starts_with(folder))
}

/// Returns the mount points whose file systems fail or do not answer in time. A thread that hangs is left behind.
fn find_unreachable(points: Vec<PathBuf>) -> Vec<PathBuf> {
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    let mut probes = Vec::new();
    for point in points {
        // Only a path that leads into the folder makes an automounter mount it.
        let inside = point.join(".");
        probes.push((point, thread::Builder::new().spawn(move || fs::metadata(inside).map(drop))));
    }
    let mut unreachable = Vec::new();
    for (point, probe) in probes {
        if !probe.is_ok_and(|probe| has_answered(probe, deadline)) {
            unreachable.push(point);
        }
    }
    unreachable
}

fn has_answered(probe: JoinHandle<io::Result<()>>, deadline: Instant) -> bool {
    while !probe.is_finished() {
        if Instant::now() >= deadline {
            return false;
        }
        thread::sleep(Duration::from_micros(200));
    }
    match probe.join() {
        Ok(Ok(())) => true,
        Ok(Err(error)) => matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::NotADirectory),
        Err(_) => false,
    }
}

/// Returns the folder in `/` that must be left out so that `bind` can be mounted: one in which its mount point is
/// missing, and is not the user's to make. The job gets an almost empty folder in its place.
pub(super) fn folder_in_the_way(sys: &dyn Sys, user: &Identity, bind: &Bind) -> Option<PathBuf> {
    let (nearest, real) = bind.target.ancestors().find_map(|path| Some((path, sys.reach(path, user).ok()?)))?;
    if nearest == bind.target || is_in(&real, &NOT_SHOWN) || (bind.pin && can_write(user, &real)) {
        return None;
    }
    Some(Path::new("/").join(real.iter().nth(1)?))
}

fn can_write(user: &Identity, folder: &Path) -> bool {
    let flags = AtFlags::AT_EACCESS;
    as_user(user.uid, user.gid, &user.groups, || Ok(faccessat(AT_FDCWD, folder, AccessFlags::W_OK, flags)?)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::tests::spec;
    use crate::sys::record::RecordingSys;

    #[test]
    fn each_file_system_that_the_user_reaches_is_shown() {
        let mounts = [
            ("/", "ext4 x rw"),
            ("/usr/local", "ext4 x rw"),
            ("/run/user/7001", "tmpfs x rw"),
            ("/cvmfs", "autofs x rw,fd=6,indirect"),
            ("/cvmfs/repo", "fuse x rw"),
            ("/srv/apps", "xfs x rw"),
            ("/srv/alice/disk", "ext4 x rw"),
            ("/srv/chroot/proc", "proc x rw"),
            ("/srv/chroot/proc/x", "tmpfs x rw"),
            ("/srv/covered", "tmpfs x rw"),
            ("/srv/no/such/server", "nfs4 x rw"),
            ("/home/nfs", "ext4 x rw"),
        ];
        let table: String = mounts.iter().map(|(at, kind)| format!("1 1 0:1 / {at} rw - {kind}\n")).collect();
        let files = [
            "/usr/local/x",
            "/run/user/7001/x",
            "/run/lock/x",
            "/cvmfs/repo/x",
            "/srv/apps/x",
            "/srv/alice/disk/x",
            "/srv/chroot/proc/x/x",
            "/srv/no/such/server/x",
            "/home/nfs/x",
            "/var/lib/x",
            "/var/tmp/x",
            "/swapfile",
            "/sw",
        ];
        let sys = RecordingSys::with(&files.map(|path| (path, "")));
        sys.links.borrow_mut().insert("/sw".into(), "srv/apps".into());
        sys.users.borrow_mut().push("/srv/alice".into());

        let found = find(&sys, &spec().identity, &table, &["/home".into()]);
        let shown: Vec<_> =
            found.binds.iter().map(|bind| (bind.target.to_str().unwrap(), bind.recursive, bind.pin)).collect();
        let expected = [
            ("/cvmfs", true, false),
            ("/srv", false, false),
            ("/srv/alice/disk", false, true),
            ("/srv/apps", false, false),
            ("/var", false, false),
            ("/run/lock", false, false),
        ];
        assert_eq!(shown, expected);
        assert_eq!(found.links, [(PathBuf::from("/sw"), PathBuf::from("srv/apps"))]);
        assert_eq!(found.unreachable, [PathBuf::from("/srv/no/such/server")]);
    }

    #[test]
    fn usb_disks_and_the_mounts_of_containers_are_left_out() {
        let table = "1 1 8:1 / /media/data rw - ext4 x rw\n1 1 8:17 / /media/stick rw - vfat x rw\n\
                     1 1 0:9 / /var/lib/docker/a/merged rw - overlay x rw\n";
        let files =
            ["/media/data/x", "/media/stick/x", "/var/lib/docker/a/merged/x", "/sys/dev/block/8:17"].map(|at| (at, ""));
        let sys = RecordingSys::with(&files);
        sys.links.borrow_mut().insert("/sys/dev/block/8:17".into(), "../../devices/pci0/usb2/2-1/block/sdb1".into());
        let found = find(&sys, &spec().identity, table, &[]);
        let shown: Vec<_> = found.binds.iter().map(|bind| bind.target.to_str().unwrap()).collect();
        assert_eq!(shown, ["/media", "/media/data", "/var"]);
    }

    #[test]
    fn a_file_server_that_does_not_answer_is_given_up() {
        let (release, released) = std::sync::mpsc::channel::<()>();
        let probe = thread::spawn(move || released.recv().map_err(io::Error::other));
        assert!(!has_answered(probe, Instant::now()));
        drop(release);
    }

    #[test]
    fn a_folder_makes_way_for_a_mount_point_that_it_lacks() {
        let sys = RecordingSys::with(&[("/mnt/there/x", ""), ("/var/lib/x", ""), ("/var/tmp/x", "")]);
        let rows = [
            ("/mnt/there", None),
            ("/mnt/new", Some("/mnt")),
            ("/var/lib/gpunion", Some("/var")),
            ("/var/tmp/cluster", None),
            ("/new/folder", None),
        ];
        for (target, expected) in rows {
            let bind = Bind::plain(Path::new("/source"), Path::new(target), true);
            assert_eq!(folder_in_the_way(&sys, &spec().identity, &bind), expected.map(PathBuf::from), "{target}");
        }
    }
}
