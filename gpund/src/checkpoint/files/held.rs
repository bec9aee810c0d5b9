//! Finds out from `/proc` which files and sockets the processes of a frozen job have open or mapped.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::view::{ContainerView, pin};
use crate::sys::text::RawText;

/// The regular files and the sockets of a job, each listed once.
#[derive(Default)]
pub(crate) struct OpenFiles {
    /// The key is the file's name and inode number.
    pub files: BTreeMap<(RawText, u64), HeldFile>,
    /// The key is the socket's inode number.
    pub sockets: BTreeMap<u64, HeldSocket>,
}

/// A descriptor through which the job holds a socket.
pub(crate) struct HeldSocket {
    pub pid: i32,
    pub descriptor: i32,
}

/// A regular file, and all the ways in which the job uses it.
pub(crate) struct HeldFile {
    /// The file's path in the container, or the one that it had before it was deleted.
    pub name: RawText,
    pub is_deleted: bool,
    /// A link in `/proc` that leads to the file.
    link: PathBuf,
    pub metadata: Metadata,
    pub usage: FileUsage,
}

/// How a file is used, summed over all descriptors and mappings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FileUsage {
    /// The file is open or mapped for both reading and writing.
    pub is_read_write: bool,
    /// The file is open for writing only, without `O_APPEND`.
    pub is_write_only: bool,
    /// The positions of the descriptors that append.
    pub append_positions: Vec<u64>,
    /// The file is mapped as code.
    pub is_executed: bool,
    pub is_locked: bool,
    /// The file is the job's standard output or error.
    pub is_stream: bool,
}

impl FileUsage {
    pub(crate) fn is_written(&self) -> bool {
        self.is_read_write || self.is_write_only || !self.append_positions.is_empty()
    }

    /// Adds the descriptor that this text of `/proc/PID/fdinfo/N` describes.
    fn add_descriptor(&mut self, fdinfo: &str) {
        let flags = fdinfo_field(fdinfo, "flags:").and_then(|text| i32::from_str_radix(text, 8).ok()).unwrap_or(0);
        match flags & libc::O_ACCMODE {
            libc::O_RDONLY => {}
            _ if flags & libc::O_APPEND != 0 => {
                if let Some(position) = fdinfo_field(fdinfo, "pos:").and_then(|text| text.parse().ok()) {
                    self.append_positions.push(position);
                }
            }
            libc::O_WRONLY => self.is_write_only = true,
            _ => self.is_read_write = true,
        }
        self.is_locked |= fdinfo_field(fdinfo, "lock:").is_some();
    }
}

impl HeldFile {
    /// Opens the file for reading, with the rights of the job's user.
    pub(crate) fn open(&self, view: &ContainerView) -> io::Result<File> {
        view.open_pinned(&pin(&self.link)?, File::options().read(true))
    }

    /// Opens a file on the node's own disk for reading. A sealed job's user has no rights there under its own id.
    pub(crate) fn open_as_root(&self) -> io::Result<File> {
        let pinned = pin(&self.link)?;
        // A job that runs may have put a pipe in its place, whose opening would block.
        if !pinned.metadata()?.is_file() {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        File::open(crate::sys::raw::descriptor_path(&pinned))
    }
}

impl OpenFiles {
    /// Lists what these processes hold. The files that `init_pid` has open are the job's standard streams.
    pub(crate) fn scan(pids: &[i32], init_pid: i32, view: &ContainerView) -> io::Result<Self> {
        let mut open = Self::default();
        for &pid in pids {
            open.add_descriptors(pid, init_pid, view)?;
            open.add_mappings(pid, view)?;
        }
        Ok(open)
    }

    fn add_descriptors(&mut self, pid: i32, init_pid: i32, view: &ContainerView) -> io::Result<()> {
        let process = PathBuf::from(format!("/proc/{pid}"));
        // A process that has exited holds nothing.
        let Ok(entries) = fs::read_dir(process.join("fd")) else { return Ok(()) };
        for entry in entries.flatten() {
            let Ok(target) = fs::read_link(entry.path()) else { continue };
            if let Some(inode) = socket_inode(&target)
                && let Ok(descriptor) = entry.file_name().to_string_lossy().parse()
            {
                self.sockets.insert(inode, HeldSocket { pid, descriptor });
            } else if let Some(usage) = self.add_file(&entry.path(), &target, view)? {
                usage.add_descriptor(&fs::read_to_string(process.join("fdinfo").join(entry.file_name()))?);
                usage.is_stream |= pid == init_pid;
            }
        }
        Ok(())
    }

    fn add_mappings(&mut self, pid: i32, view: &ContainerView) -> io::Result<()> {
        let process = PathBuf::from(format!("/proc/{pid}"));
        let maps = fs::read(process.join("maps")).unwrap_or_default();
        for (range, permissions) in String::from_utf8_lossy(&maps).lines().filter_map(parse_file_mapping) {
            let link = process.join("map_files").join(range);
            let Ok(target) = fs::read_link(&link) else { continue };
            if let Some(usage) = self.add_file(&link, &target, view)? {
                usage.is_executed |= permissions.contains('x');
                // The link's mode shows how the file was opened, whatever the mapping's permissions are just now.
                usage.is_read_write |= permissions.contains('s') && fs::symlink_metadata(&link)?.mode() & 0o200 != 0;
            }
        }
        Ok(())
    }

    /// Adds the file behind a link in `/proc` unless it is listed already, and returns its usage for the caller to
    /// update. Returns `None` if it is not a regular file.
    fn add_file(&mut self, link: &Path, target: &Path, view: &ContainerView) -> io::Result<Option<&mut FileUsage>> {
        if !target.is_absolute() {
            return Ok(None);
        }
        let metadata = match metadata_behind(link, view) {
            Ok(metadata) if metadata.is_file() => metadata,
            // A shared file that is left out would be neither carried nor checked at the restore.
            Err(error) if view.is_shared(target) => {
                return Err(io::Error::other(format!("{}: {error}", target.display())));
            }
            _ => return Ok(None),
        };
        let target_bytes = target.as_os_str().as_bytes();
        let former_name = target_bytes.strip_suffix(b" (deleted)");
        let name = RawText(former_name.unwrap_or(target_bytes).to_vec());
        let is_deleted = former_name.is_some() || is_nfs_placeholder(target);
        let file = self.files.entry((name.clone(), metadata.ino())).or_insert_with(|| HeldFile {
            name,
            is_deleted,
            link: link.to_owned(),
            metadata,
            usage: FileUsage::default(),
        });
        Ok(Some(&mut file.usage))
    }
}

/// Returns whether this is the name under which an NFS client keeps a deleted file while it is open.
pub(crate) fn is_nfs_placeholder(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.as_bytes().starts_with(b".nfs"))
}

/// Returns the metadata of the file behind a link. Asks as the job's user if a file server refuses root.
fn metadata_behind(link: &Path, view: &ContainerView) -> io::Result<Metadata> {
    let pinned = pin(link)?;
    pinned.metadata().or_else(|_| view.as_user(|| pinned.metadata()))
}

/// Parses a link target of the form `socket:[INODE]`.
pub(crate) fn socket_inode(target: &Path) -> Option<u64> {
    target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
}

pub(crate) fn fdinfo_field<'a>(fdinfo: &'a str, name: &str) -> Option<&'a str> {
    fdinfo.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}

/// Parses a line of `/proc/PID/maps` into the mapping's name in `map_files` and its permissions. Returns `None` if no
/// file is mapped.
fn parse_file_mapping(line: &str) -> Option<(String, &str)> {
    let mut words = line.split_whitespace();
    let (start, end) = words.next()?.split_once('-')?;
    let permissions = words.next()?;
    let inode = words.nth(2)?;
    if inode == "0" {
        return None;
    }
    // `maps` pads addresses with zeros, and `map_files` does not.
    Some((format!("{}-{}", start.trim_start_matches('0'), end.trim_start_matches('0')), permissions))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptors_and_mappings_are_read_as_the_kernel_prints_them() {
        let lock = "lock:\t1: POSIX  ADVISORY  WRITE 5 fe:00:7 1073741825 1073741825\n";
        for (flags, more, expected) in [
            ("0100000", "", FileUsage::default()),
            ("0100001", "", FileUsage { is_write_only: true, ..FileUsage::default() }),
            ("02102001", "", FileUsage { append_positions: vec![12], ..FileUsage::default() }),
            ("02500002", lock, FileUsage { is_read_write: true, is_locked: true, ..FileUsage::default() }),
        ] {
            let mut usage = FileUsage::default();
            usage.add_descriptor(&format!("pos:\t12\nflags:\t{flags}\nmnt_id:\t25\n{more}"));
            assert_eq!(usage, expected);
        }
        let program = "00400000-0041f000 r-xp 00000000 fe:00 77   /usr/bin/a b";
        assert_eq!(parse_file_mapping(program), Some(("400000-41f000".to_owned(), "r-xp")));
        assert_eq!(parse_file_mapping("7f00000-7f01000 rw-p 00000000 00:00 0   [heap]"), None);
    }
}
