//! Opens paths in folders that a job controls, so that its links cannot lead elsewhere. Also handles extended
//! attributes.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, openat};
use nix::sys::stat::{Mode, mkdirat};

use super::{c_path, check};

/// Refuses a path that contains a link or leaves the folder where it starts.
pub(super) const THROUGH_NO_LINK: u64 = libc::RESOLVE_BENEATH | libc::RESOLVE_NO_SYMLINKS | libc::RESOLVE_NO_MAGICLINKS;

/// Treats the folder where a path starts as `/`, so that no link leads out of it.
const IN_ROOT: u64 = libc::RESOLVE_IN_ROOT | libc::RESOLVE_NO_MAGICLINKS;

/// Opens a path relative to `dir` with `openat2`. `resolve` holds the `RESOLVE_*` flags.
pub(super) fn open_at(dir: &File, path: &Path, flags: libc::c_int, resolve: u64) -> io::Result<File> {
    let path = c_path(path)?;
    // SAFETY: an all-zero open_how is valid; the pointer and size are those of a live one; the descriptor is new.
    unsafe {
        let mut how: libc::open_how = std::mem::zeroed();
        how.flags = (flags | libc::O_CLOEXEC) as u64;
        how.resolve = resolve;
        let size = std::mem::size_of::<libc::open_how>();
        let fd = libc::syscall(libc::SYS_openat2, dir.as_raw_fd(), path.as_ptr(), &raw const how, size);
        Ok(File::from_raw_fd(check(fd as libc::c_int)?))
    }
}

/// Some of the facts that `stat` returns.
pub struct FileStatus {
    pub device: u64,
    pub inode: u64,
    pub links: u32,
    pub allocated_bytes: u64,
}

/// Returns what the kernel knows of a file without asking a file server or a FUSE daemon, either of which may hang.
pub fn cached_status(path: &Path) -> io::Result<FileStatus> {
    let path = c_path(path)?;
    let mask = libc::STATX_INO | libc::STATX_NLINK | libc::STATX_BLOCKS;
    // SAFETY: an all-zero statx is valid; the pointers are those of live values.
    let found = unsafe {
        let mut found: libc::statx = std::mem::zeroed();
        check(libc::statx(libc::AT_FDCWD, path.as_ptr(), libc::AT_STATX_DONT_SYNC, mask, &raw mut found))?;
        found
    };
    Ok(FileStatus {
        device: libc::makedev(found.stx_dev_major, found.stx_dev_minor),
        inode: found.stx_ino,
        links: found.stx_nlink,
        allocated_bytes: found.stx_blocks.saturating_mul(512),
    })
}

/// Returns a copy of a descriptor that all children inherit, with a number of at least `lowest`.
pub fn inheritable_copy(fd: &impl AsRawFd, lowest: libc::c_int) -> io::Result<File> {
    // SAFETY: all arguments are integers; the descriptor is new.
    unsafe { Ok(File::from_raw_fd(check(libc::fcntl(fd.as_raw_fd(), libc::F_DUPFD, lowest))?)) }
}

/// Opens a path below `dir` with `O_PATH`. Fails if it contains a link or leads out of `dir`.
pub fn open_below(dir: &File, path: &Path, flags: libc::c_int) -> io::Result<File> {
    open_at(dir, path, flags | libc::O_PATH, THROUGH_NO_LINK)
}

/// Opens a path like [`open_below`], and makes its missing parts. The last one is a folder if `is_dir`, else an empty
/// file.
pub fn open_or_make(base: &File, path: &Path, is_dir: bool, umask: u32) -> io::Result<File> {
    match open_below(base, path, 0) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        other => return other,
    }
    let folder_mode = Mode::from_bits_truncate(0o777 & !umask);
    let file_mode = Mode::from_bits_truncate(0o666 & !umask);
    let mut folder = base.try_clone()?;
    let mut names = path.components().peekable();
    while let Some(name) = names.next() {
        let name = Path::new(name.as_os_str());
        let made = if is_dir || names.peek().is_some() {
            mkdirat(&folder, name, folder_mode)
        } else {
            let flags = OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_WRONLY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
            openat(&folder, name, flags, file_mode).map(drop)
        };
        match made {
            Ok(()) | Err(Errno::EEXIST) => {}
            Err(error) => return Err(error.into()),
        }
        folder = open_below(&folder, name, 0)?;
    }
    Ok(folder)
}

/// Opens a file for reading, resolving its path as if `root` were `/`.
pub fn open_in_root(root: &Path, path: &Path) -> io::Result<File> {
    // The job may have put a pipe or a terminal there, which must neither block this process nor become its terminal.
    open_at(&File::open(root)?, path, libc::O_RDONLY | libc::O_NONBLOCK | libc::O_NOCTTY, IN_ROOT)
}

/// Opens a path with `O_PATH`, resolving it as if `root` were `/`.
pub fn open_inside(root: &File, path: &Path) -> io::Result<File> {
    open_at(root, path, libc::O_PATH, IN_ROOT)
}

/// Returns the path in `/proc` that leads to an open file, wherever that has been moved.
pub fn descriptor_path(descriptor: &impl AsRawFd) -> PathBuf {
    format!("/proc/self/fd/{}", descriptor.as_raw_fd()).into()
}

/// Sets an extended attribute. A link is not followed.
pub fn set_xattr(path: &Path, name: &str, value: &[u8]) -> io::Result<()> {
    xattr::set(path, name, value)
}

/// Returns true if a file has an extended attribute. A link is not followed.
pub fn has_xattr(path: &Path, name: &str) -> bool {
    matches!(xattr::get(path, name), Ok(Some(_)))
}
