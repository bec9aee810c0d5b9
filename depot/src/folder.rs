//! Reads and writes below a folder without following links. A running job, or a user at home, may replace any folder by a link at
//! any moment.

use std::{
    collections::VecDeque,
    ffi::OsStr,
    fs::{self, File, FileType, Metadata},
    io::{self, ErrorKind},
    os::{
        fd::AsRawFd,
        unix::{
            ffi::{OsStrExt, OsStringExt},
            fs::{MetadataExt, OpenOptionsExt},
        },
    },
    path::{Path, PathBuf},
    time::SystemTime,
};

use gpun_proto::pb::{FileEntry, file_entry::Kind};
use nix::{
    fcntl::{OFlag, OpenHow, ResolveFlag, openat2},
    libc,
};

use crate::{
    error::{if_present, with_path},
    list::{self, PATH_MAX},
    walk::{check_plain, open_plain},
};

/// A file that was changed less than this many seconds ago may change again without getting a new time.
const SETTLED_S: i64 = 2;

/// An ignored folder may be huge, so [`any_below`] looks at no more than this many of its entries.
const SEARCHED_ENTRIES_MAX: usize = 1000;

/// A folder that is held open. Paths given to its methods are relative, as in a list of files.
#[derive(Debug)]
pub(crate) struct OpenFolder(File);

/// An entry as it was found on disk. A file's `content` is still empty.
pub(crate) struct ScannedEntry {
    pub(crate) entry: FileEntry,
    pub(crate) inode: Inode,
    changed_s: i64,
}

/// The numbers of a file's device and inode.
pub(crate) type Inode = (u64, u64);

/// What one folder holds, sorted by name.
#[derive(Default)]
pub(crate) struct FolderContents {
    pub(crate) entries: Vec<ScannedEntry>,
    /// The paths of pipes, sockets and devices.
    pub(crate) special: Vec<Vec<u8>>,
}

impl OpenFolder {
    /// Opens the top folder, whose own path may lead through links.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let file = File::options().read(true).custom_flags(libc::O_PATH | libc::O_DIRECTORY).open(path);
        Ok(Self(file.map_err(with_path(path))?))
    }

    /// Opens a folder below this one, or this one for an empty path. The path may be longer than the kernel takes at once.
    pub(crate) fn subfolder(&self, path: &[u8]) -> io::Result<Self> {
        let how = OpenHow::new()
            .flags(OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS);
        if path.len() > PATH_MAX {
            let (first, _) = list::split_path(&path[..PATH_MAX]);
            return self.subfolder(first)?.subfolder(&path[first.len() + 1..]);
        }
        let path = if path.is_empty() { Path::new(".") } else { list::as_path(path) };
        Ok(Self(openat2(&self.0, path, how)?.into()))
    }

    /// Like [`OpenFolder::subfolder`], but returns `None` if the path is missing or leads through a link or a file.
    pub(crate) fn find_subfolder(&self, path: &[u8]) -> io::Result<Option<Self>> {
        match self.subfolder(path) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOTDIR | libc::ELOOP)) => Ok(None),
            opened => if_present(opened),
        }
    }

    /// Returns a path by which the functions of `std::fs` reach a name in this folder, as long as the folder is held.
    pub(crate) fn path_of(&self, name: &[u8]) -> PathBuf {
        Path::new("/proc/self/fd").join(self.0.as_raw_fd().to_string()).join(OsStr::from_bytes(name))
    }

    /// Opens a plain file for reading.
    pub(crate) fn open_file(&self, path: &[u8]) -> io::Result<File> {
        let how = OpenHow::new()
            .flags(OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS);
        if let Ok(file) = openat2(&self.0, list::as_path(path), how) {
            return check_plain(file.into());
        }
        // The slower way takes paths of any length, and tells a missing file from one that cannot be opened.
        let (parent, name) = list::split_path(path);
        let folder = self.find_subfolder(parent)?.ok_or(ErrorKind::NotFound)?;
        open_plain(&folder.path_of(name))
    }

    /// Returns what is at a name in this folder, without following a link.
    pub(crate) fn metadata_of(&self, name: &[u8]) -> io::Result<Option<Metadata>> {
        if_present(fs::symlink_metadata(self.path_of(name)))
    }

    /// Lists the folder at `path`, sorted by name. Pipes, sockets, devices and whatever vanishes meanwhile are left out.
    pub(crate) fn scan(&self, path: &[u8]) -> io::Result<Vec<ScannedEntry>> {
        Ok(self.scan_all(path)?.entries)
    }

    /// Like [`OpenFolder::scan`], and also names the pipes, sockets and devices.
    pub(crate) fn scan_all(&self, path: &[u8]) -> io::Result<FolderContents> {
        let mut found = FolderContents::default();
        let Some(folder) = self.find_subfolder(path)? else { return Ok(found) };
        let Some(items) = if_present(fs::read_dir(folder.path_of(b"")))? else { return Ok(found) };
        for item in items {
            let item = item?;
            let Some(metadata) = if_present(item.metadata())? else { continue };
            let name = item.file_name();
            match if_present(ScannedEntry::new(list::join_path(path, name.as_bytes()), &item.path(), &metadata))? {
                Some(Some(scanned)) => found.entries.push(scanned),
                Some(None) => found.special.push(list::join_path(path, name.as_bytes())),
                None => {}
            }
        }
        found.entries.sort_by(|one, other| one.entry.path.cmp(&other.entry.path));
        found.special.sort();
        Ok(found)
    }

    /// True if the folder at `path` is a Python or conda environment.
    pub(crate) fn is_environment(&self, path: &[u8]) -> bool {
        let Ok(folder) = self.subfolder(path) else { return false };
        [&b"pyvenv.cfg"[..], b"conda-meta"].iter().any(|mark| matches!(folder.metadata_of(mark), Ok(Some(_))))
    }
}

impl ScannedEntry {
    /// Describes the file at `location` under the name `path`. Returns `None` for a pipe, a socket or a device.
    pub(crate) fn new(path: Vec<u8>, location: &Path, metadata: &Metadata) -> io::Result<Option<Self>> {
        let mut entry = FileEntry { path, mode: metadata.mode() & 0o777, ..FileEntry::default() };
        let modified_ns = modified_ns(metadata);
        if metadata.is_dir() {
            entry.set_kind(Kind::Folder);
            entry.modified_ns = modified_ns;
        } else if metadata.is_symlink() {
            entry.set_kind(Kind::Link);
            entry.content = fs::read_link(location)?.into_os_string().into_vec();
        } else if metadata.is_file() {
            entry.size = metadata.len();
            entry.modified_ns = modified_ns;
            entry.stamp = stamp(metadata);
        } else {
            return Ok(None);
        }
        Ok(Some(Self { entry, inode: inode(metadata), changed_s: metadata.ctime() }))
    }

    pub(crate) fn is_folder(&self) -> bool {
        self.entry.kind() == Kind::Folder
    }

    pub(crate) fn name(&self) -> &[u8] {
        list::split_path(&self.entry.path).1
    }

    /// True if the file had not changed for a while at `now_s`, so that its next change will also change its stamp.
    pub(crate) fn is_settled(&self, now_s: i64) -> bool {
        now_s - self.changed_s >= SETTLED_S
    }

    /// Returns the entry, without its stamp unless it [is settled](ScannedEntry::is_settled).
    pub(crate) fn into_entry(self, now_s: i64) -> FileEntry {
        let stamp = if self.is_settled(now_s) { self.entry.stamp } else { 0 };
        FileEntry { stamp, ..self.entry }
    }
}

pub(crate) fn inode(metadata: &Metadata) -> Inode {
    (metadata.dev(), metadata.ino())
}

pub(crate) fn modified_ns(metadata: &Metadata) -> i64 {
    metadata.mtime().saturating_mul(1_000_000_000).saturating_add(metadata.mtime_nsec())
}

/// Returns a number other than 0 that changes when a file is written, renamed or replaced.
///
/// It is made from the inode and its change time, because a program can set the modification time back.
pub(crate) fn stamp(metadata: &Metadata) -> u64 {
    (metadata.ino().rotate_left(40) ^ (metadata.ctime() as u64) << 30 ^ metadata.ctime_nsec() as u64).max(1)
}

/// True if `new` is the file that `old` described, so that its contents need not be read again.
pub(crate) fn is_unchanged(old: &FileEntry, new: &FileEntry) -> bool {
    let is_same_file = old.kind == new.kind && old.stamp != 0 && old.stamp == new.stamp;
    is_same_file && old.size == new.size && old.modified_ns == new.modified_ns
}

/// Searches a folder for a file or link, the upper levels first. It passes over the names that `admits` refuses, and
/// over what cannot be read.
pub(crate) fn any_below(
    folder: &Path,
    admits: fn(&OsStr) -> bool,
    is_wanted: impl Fn(&Path, FileType) -> bool,
) -> bool {
    let mut pending = VecDeque::from([folder.to_owned()]);
    let mut searched = 0;
    while let Some(folder) = pending.pop_front() {
        for item in fs::read_dir(folder).into_iter().flatten().flatten() {
            searched += 1;
            if searched > SEARCHED_ENTRIES_MAX {
                return false;
            }
            match item.file_type() {
                _ if !admits(&item.file_name()) => {}
                Ok(kind) if kind.is_dir() => pending.push_back(item.path()),
                Ok(kind) if is_wanted(&item.path(), kind) => return true,
                _ => {}
            }
        }
    }
    false
}

pub(crate) fn unix_time_s() -> i64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs() as i64)
}
