//! A step's terminal. The job's process 1 holds its master side too, because a checkpoint includes a terminal only if
//! both of its sides are open inside the job.

use std::fs;
use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use gpun_host::log::Discard as _;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use tokio::net::UnixListener;
use tokio::net::unix::pipe;

use super::placed::ContainerInit;

/// The most connections that are sent the master side. Process 1 asks once, but the job's other processes can ask too.
const OFFERS_MAX: usize = 4;

/// The master side of a terminal in the job's container.
pub(super) struct Terminal(pub OwnedFd);

/// Reads the terminal's number from a file in `/proc/PID/fdinfo`. Returns `None` for any other kind of descriptor.
fn terminal_number(info: &Path) -> Option<u32> {
    fs::read_to_string(info).ok()?.lines().find_map(|line| line.strip_prefix("tty-index:")?.trim().parse().ok())
}

impl Terminal {
    /// Duplicates process 1's descriptor for the terminal with this number.
    pub(super) fn held_by(init: &ContainerInit, number: u32) -> io::Result<Self> {
        let mut descriptors = fs::read_dir(format!("/proc/{}/fdinfo", init.pid))?.flatten();
        let found = descriptors.find(|entry| terminal_number(&entry.path()) == Some(number));
        let fd = found.and_then(|entry| entry.file_name().to_str()?.parse().ok()).ok_or(io::ErrorKind::NotFound)?;
        init.process.descriptor(fd).map(Self)
    }

    /// Returns the terminal's number in the container.
    pub(super) fn number(&self) -> Option<u32> {
        terminal_number(Path::new(&format!("/proc/self/fdinfo/{}", self.0.as_raw_fd())))
    }

    /// Sends the master side to process 1, which connects to `socket` when it starts the task.
    pub(super) fn offer_to_init(&self, socket: UnixListener) -> io::Result<()> {
        let master = self.0.try_clone()?;
        tokio::spawn(async move {
            for _ in 0..OFFERS_MAX {
                let Ok((stream, _)) = socket.accept().await else { return };
                let control = [ControlMessage::ScmRights(&[master.as_raw_fd()])];
                sendmsg::<()>(stream.as_raw_fd(), &[IoSlice::new(b"t")], &control, MsgFlags::MSG_NOSIGNAL, None)
                    .log_err();
            }
        });
        Ok(())
    }

    /// Returns a stream of what appears on the screen, and one that takes keys.
    pub(super) fn split(&self) -> io::Result<(pipe::Receiver, pipe::Sender)> {
        fcntl(&self.0, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        // A terminal is read and written like a pipe, but would fail tokio's check that it is one.
        let screen = pipe::Receiver::from_owned_fd_unchecked(self.0.try_clone()?)?;
        Ok((screen, pipe::Sender::from_owned_fd_unchecked(self.0.try_clone()?)?))
    }

    /// Returns true if the terminal's foreground process is an interactive shell, and a child of process 1.
    pub(super) fn shows_prompt(&self, init: &ContainerInit) -> bool {
        let Ok(foreground) = nix::unistd::tcgetpgrp(&self.0) else { return false };
        let status = fs::read_to_string(format!("/proc/{foreground}/status")).unwrap_or_default();
        let ignored =
            status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
        // A shell with job control ignores SIGTSTP, which is meant for the commands that it runs.
        let controls_jobs = ignored.is_some_and(|mask| mask & (1 << (libc::SIGTSTP - 1)) != 0);
        controls_jobs && init.container_pid_of_child(foreground.as_raw()).is_some()
    }
}
