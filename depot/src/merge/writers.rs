//! Finds the files that a running job has open for writing. Such a file may be half written, and what the job writes
//! to it after it has been replaced is lost.

use std::{
    collections::{HashMap, HashSet},
    fs::{self, File},
    io::{BufRead, BufReader},
    os::unix::fs::MetadataExt,
    path::Path,
};

use gpun_proto::pb::FileEntry;
use nix::libc;

use crate::folder::{Inode, inode, modified_ns, stamp};

/// Returns the pids that a job has at the moment of the call.
pub type JobProcesses<'a> = dyn Fn() -> Vec<i32> + 'a;

/// How a file is open. Of several ways, the last in this order counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WriteAccess {
    Append,
    WriteOnly,
    /// This includes a shared mapping.
    ReadWrite,
}

/// The files that were open for writing at one moment.
#[derive(Default)]
pub(crate) struct WrittenFiles {
    stamps: HashSet<u64>,
    by_inode: HashMap<Inode, WriteAccess>,
    /// The key is the time of modification and the size.
    by_attributes: HashMap<(i64, u64), WriteAccess>,
}

impl WrittenFiles {
    /// Reads the descriptors and the shared mappings of these processes. One that exits meanwhile has none.
    pub(crate) fn of(pids: &[i32]) -> Self {
        let mut found = Self::default();
        for pid in pids {
            let process = Path::new("/proc").join(pid.to_string());
            for descriptor in fs::read_dir(process.join("fd")).into_iter().flatten().flatten() {
                found.add(&descriptor.path(), || {
                    let fdinfo = fs::read_to_string(process.join("fdinfo").join(descriptor.file_name()));
                    access_in(&fdinfo.unwrap_or_default())
                });
            }
            let Ok(maps) = File::open(process.join("maps")) else { continue };
            for line in BufReader::new(maps).split(b'\n').map_while(Result::ok) {
                if let Some(range) = shared_range(&String::from_utf8_lossy(&line)) {
                    found.add(&process.join("map_files").join(range), || WriteAccess::ReadWrite);
                }
            }
        }
        found
    }

    fn add(&mut self, link: &Path, access: impl FnOnce() -> WriteAccess) {
        // The mode of the link itself says how the file was opened, whatever a mapping's rights are just now.
        if fs::symlink_metadata(link).is_ok_and(|link| link.mode() & 0o200 != 0)
            && let Ok(metadata) = fs::metadata(link)
            && metadata.is_file()
        {
            let access = access();
            let known = self.by_inode.entry(inode(&metadata)).or_insert(access);
            *known = access.max(*known);
            self.by_attributes.insert((modified_ns(&metadata), metadata.len()), *known);
            self.stamps.insert(stamp(&metadata));
        }
    }

    /// A file that is written later has another stamp.
    pub(crate) fn has(&self, file_stamp: u64) -> bool {
        self.stamps.contains(&file_stamp)
    }

    pub(crate) fn access_by_inode(&self, inode: Inode) -> Option<WriteAccess> {
        self.by_inode.get(&inode).copied()
    }

    pub(crate) fn access_by_attributes(&self, entry: &FileEntry) -> Option<WriteAccess> {
        self.by_attributes.get(&(entry.modified_ns, entry.size)).copied()
    }
}

/// Parses the text of `/proc/PID/fdinfo/N` for a descriptor that can write.
fn access_in(fdinfo: &str) -> WriteAccess {
    let flags = fdinfo.lines().find_map(|line| i32::from_str_radix(line.strip_prefix("flags:")?.trim(), 8).ok());
    match flags {
        Some(flags) if flags & libc::O_APPEND != 0 => WriteAccess::Append,
        Some(flags) if flags & libc::O_ACCMODE == libc::O_RDWR => WriteAccess::ReadWrite,
        _ => WriteAccess::WriteOnly,
    }
}

/// Returns the name in `map_files` of a line of `maps`, if writes to that mapping would reach its file.
fn shared_range(line: &str) -> Option<String> {
    let mut fields = line.split(' ');
    let (start, end) = fields.next()?.split_once('-')?;
    if !fields.next()?.ends_with('s') {
        return None;
    }
    // Only `maps` pads the addresses with zeros.
    Some(format!("{}-{}", start.trim_start_matches('0'), end.trim_start_matches('0')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_shared_mapping_can_change_its_file() {
        let rows = [
            ("7f10-7f20 rw-s 00000000 08:01 12 /w/a", Some("7f10-7f20")),
            ("00400000-00401000 rwxs 00000000 08:01 12 /w/a", Some("400000-401000")),
            ("7f10-7f20 rw-p 00000000 08:01 12 /w/a", None),
            ("7f10-7f20 r--s 00000000 08:01 12 /w/a", Some("7f10-7f20")),
            ("", None),
        ];
        for (line, right) in rows {
            assert_eq!(shared_range(line).as_deref(), right, "{line}");
        }
    }

    #[test]
    fn a_file_is_found_with_the_way_in_which_it_is_open() {
        let folder = tempfile::tempdir().unwrap();
        // Whether the file is opened to read, to write and to append.
        let rows = [
            ([true, false, false], None),
            ([false, true, false], Some(WriteAccess::WriteOnly)),
            ([true, true, false], Some(WriteAccess::ReadWrite)),
            ([true, true, true], Some(WriteAccess::Append)),
        ];
        let path = folder.path().join("file");
        fs::write(&path, "").unwrap();
        for ([read, write, append], right) in rows {
            let file = File::options().read(read).write(write).append(append).open(&path).unwrap();
            let written = WrittenFiles::of(&[std::process::id() as i32]);
            assert_eq!(written.access_by_inode(inode(&file.metadata().unwrap())), right);
        }
    }
}
