//! Tells CRIU the paths of the files on overlays that a job watches with inotify, as editors and their servers do.
//!
//! The kernel names a watched file only by its inode and a handle, and an overlay cannot open such a handle. CRIU then
//! looks the inode up in its cache of paths, and fails the dump unless it is there. So this module writes that cache.

use std::collections::{BTreeSet, VecDeque};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Instant;
use std::{fs, io};

use gpun_host::mountinfo;

use crate::checkpoint::images::Message;

/// The name of the cache in CRIU's working folder, and the two magic numbers with which it begins.
const CACHE_FILE: &str = "irmap-cache";
const CACHE_HEADER: [u32; 2] = [0x5510_5940, 0x5700_4059];
// These are the fields of a record of the cache.
const DEVICE: u64 = 1;
const INODE: u64 = 2;
const PATH: u64 = 3;

/// The most files that are looked at on one overlay. A job can make any number of them.
const SEARCHED_MAX: usize = 1_000_000;

/// A file, by the kernel's own number of its device and by its inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WatchedFile {
    device: u64,
    inode: u64,
}

/// Writes the cache for a frozen job, whose processes are `pids`, unless it watches nothing on an overlay.
pub(crate) fn write_cache(work_folder: &Path, init_pid: i32, pids: &[i32], deadline: Instant) -> io::Result<()> {
    let watched: BTreeSet<WatchedFile> = pids.iter().flat_map(|pid| watches_of(*pid)).collect();
    if watched.is_empty() {
        return Ok(());
    }
    let table = String::from_utf8_lossy(&fs::read(format!("/proc/{init_pid}/mountinfo"))?).into_owned();
    let search = InodeSearch {
        root: PathBuf::from(format!("/proc/{init_pid}/root")),
        mount_points: mountinfo::parse(&table).map(|mount| mount.point()).collect(),
        deadline,
    };
    let mut records = Vec::new();
    for mount in mountinfo::parse(&table).filter(|mount| mount.file_system == "overlay") {
        let Some(device) = device_number(mount.device) else { continue };
        let inodes = watched.iter().filter(|file| file.device == device).map(|file| file.inode).collect();
        for (inode, path) in search.find(&mount.point(), inodes) {
            let mut record = Message::default();
            record.set_numbers(DEVICE, [device]);
            record.set_numbers(INODE, [inode]);
            // CRIU drops the first character of a path, and cannot use an empty one.
            record.set_bytes(PATH, if path == Path::new("/") { b"/." } else { path.as_os_str().as_bytes() });
            record.append_as_record(&mut records);
        }
    }
    if records.is_empty() {
        return Ok(());
    }
    fs::write(work_folder.join(CACHE_FILE), [CACHE_HEADER.map(u32::to_le_bytes).concat(), records].concat())
}

/// Returns the files that a process watches. A process that has exited watches none.
fn watches_of(pid: i32) -> Vec<WatchedFile> {
    let mut watched = Vec::new();
    let Ok(descriptors) = fs::read_dir(format!("/proc/{pid}/fd")) else { return watched };
    for descriptor in descriptors.flatten() {
        if fs::read_link(descriptor.path()).is_ok_and(|target| target == OsStr::new("anon_inode:inotify")) {
            let info = fs::read_to_string(Path::new(&format!("/proc/{pid}/fdinfo")).join(descriptor.file_name()));
            watched.extend(info.unwrap_or_default().lines().filter_map(parse_watch));
        }
    }
    watched
}

/// Parses a line of `/proc/PID/fdinfo/FD`, such as `inotify wd:3 ino:1a8102 sdev:2c mask:fc6`.
fn parse_watch(line: &str) -> Option<WatchedFile> {
    let fields = line.strip_prefix("inotify ")?;
    Some(WatchedFile { device: hex_field(fields, "sdev:")?, inode: hex_field(fields, "ino:")? })
}

fn hex_field(fields: &str, name: &str) -> Option<u64> {
    let digits = fields.split(' ').find_map(|field| field.strip_prefix(name))?;
    u64::from_str_radix(digits, 16).ok()
}

/// Converts `MAJOR:MINOR` to the kernel's own number, which has 20 bits for the minor.
fn device_number(text: &str) -> Option<u64> {
    let (major, minor) = text.split_once(':')?;
    Some((major.parse::<u64>().ok()? << 20) | minor.parse::<u64>().ok()?)
}

/// Looks for inodes in the folders of a frozen job, which therefore cannot replace a folder by a link meanwhile.
struct InodeSearch {
    /// The job's root folder, as this process reaches it.
    root: PathBuf,
    /// Other file systems are not touched, because the server of one may be frozen or unreachable.
    mount_points: BTreeSet<PathBuf>,
    deadline: Instant,
}

impl InodeSearch {
    /// Returns those of the `wanted` inodes that are on the mount at `top`, each with its path in the job. Watched
    /// folders are usually near the top, so the search is breadth first.
    fn find(&self, top: &Path, mut wanted: BTreeSet<u64>) -> Vec<(u64, PathBuf)> {
        let mut found = Vec::new();
        let mut remaining = VecDeque::from([top.to_owned()]);
        let mut allowed = SEARCHED_MAX;
        while !wanted.is_empty()
            && Instant::now() < self.deadline
            && let Some(path) = remaining.pop_front()
        {
            // For the root itself this ends with a slash, so that the link `/proc/PID/root` is followed.
            let reached = self.root.join(path.strip_prefix("/").unwrap_or(&path));
            let Ok(metadata) = fs::symlink_metadata(&reached) else { continue };
            if metadata.is_dir()
                && let Ok(entries) = fs::read_dir(&reached)
            {
                for entry in entries.flatten().take(allowed) {
                    allowed -= 1;
                    let below = path.join(entry.file_name());
                    if !self.mount_points.contains(&below) {
                        remaining.push_back(below);
                    }
                }
            }
            if wanted.remove(&metadata.ino()) {
                found.push((metadata.ino(), path));
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_watch_and_a_mount_name_a_device_by_the_same_number() {
        let watch = parse_watch("inotify wd:6 ino:1a801f sdev:fe00003 mask:fc6 ignored_mask:0 fhandle-bytes:8");
        assert_eq!(watch, Some(WatchedFile { device: device_number("254:3").unwrap(), inode: 0x1a_801f }));
        assert_eq!(parse_watch("ino:\t1057"), None);
    }

    #[test]
    fn the_search_follows_no_link_and_enters_no_other_mount() {
        let folder = tempfile::tempdir().unwrap();
        for path in ["root/tmp/a b", "root/mounted/inside", "outside/inside"] {
            fs::create_dir_all(folder.path().join(path)).unwrap();
        }
        symlink(folder.path().join("outside"), folder.path().join("root/link")).unwrap();
        let inode = |path: &str| fs::metadata(folder.path().join(path)).unwrap().ino();
        let search = InodeSearch {
            root: folder.path().join("root"),
            mount_points: ["/".into(), "/mounted".into()].into(),
            deadline: Instant::now() + Duration::from_secs(3600),
        };
        let wanted = ["root", "root/tmp/a b", "root/mounted/inside", "outside/inside"].map(inode);
        let expected = [(inode("root"), "/".into()), (inode("root/tmp/a b"), "/tmp/a b".into())];
        assert_eq!(search.find(Path::new("/"), wanted.into()), expected);
    }
}
