//! Pseudoterminals in containers.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::path::Path;

use super::check;
use super::file::{THROUGH_NO_LINK, open_at};

/// A pseudoterminal in a container.
#[derive(Debug)]
pub struct Terminal {
    /// The number in the container's `/dev/pts`.
    pub number: u32,
    /// The master side, which the node uses.
    pub ours: OwnedFd,
    /// The job's side. Once nobody has it open, reading the master side reports the end.
    pub theirs: File,
}

/// Opens a new terminal in the container with this root folder, and makes `uid` the owner of the job's side.
///
/// The job may have changed the container's mounts. So no link is followed, and the job's side is opened through the
/// master rather than by its name.
pub fn open_terminal(root: &File, uid: u32) -> io::Result<Terminal> {
    let flags = libc::O_RDWR | libc::O_NOCTTY;
    let ours: OwnedFd = open_at(root, Path::new("dev/pts/ptmx"), flags, THROUGH_NO_LINK)?.into();
    let unlocked: libc::c_int = 0;
    let mut number: libc::c_uint = 0;
    // SAFETY: the first two calls take a pointer to an integer that lives through them, the third an integer; its
    // result is a new descriptor.
    let theirs = unsafe {
        check(libc::ioctl(ours.as_raw_fd(), libc::TIOCSPTLCK, &raw const unlocked))?;
        check(libc::ioctl(ours.as_raw_fd(), libc::TIOCGPTN, &raw mut number))?;
        File::from_raw_fd(check(libc::ioctl(ours.as_raw_fd(), libc::TIOCGPTPEER, flags | libc::O_CLOEXEC))?)
    };
    std::os::unix::fs::fchown(&theirs, Some(uid), None)?;
    Ok(Terminal { number, ours, theirs })
}

pub fn set_window_size(terminal: BorrowedFd<'_>, rows: u16, columns: u16) -> io::Result<()> {
    let size = libc::winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: the size lives through the call.
    check(unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCSWINSZ, &raw const size) }).map(drop)
}
