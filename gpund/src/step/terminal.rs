//! A step's terminal. Process 1 of the job holds our side of it too: only then is all of it in the job, and in its checkpoints.

use std::fs;
use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use tokio::net::UnixListener;
use tokio::net::unix::pipe;

use super::placed::Init;

/// Process 1 asks once; the job's other processes may ask too.
const OFFERS: usize = 4;

/// Our side of a terminal in the job's container.
pub(super) struct Terminal(pub OwnedFd);

/// The number of the terminal that a file of `/proc/PID/fdinfo` is about.
fn number_in(info: &Path) -> Option<u32> {
    fs::read_to_string(info).ok()?.lines().find_map(|line| line.strip_prefix("tty-index:")?.trim().parse().ok())
}

impl Terminal {
    /// That which process 1 holds.
    pub(super) fn held_by(init: &Init, number: u32) -> io::Result<Self> {
        let mut all = fs::read_dir(format!("/proc/{}/fdinfo", init.pid))?.flatten();
        let found = all.find(|entry| number_in(&entry.path()) == Some(number));
        let fd = found.and_then(|entry| entry.file_name().to_str()?.parse().ok()).ok_or(io::ErrorKind::NotFound)?;
        init.process.descriptor(fd).map(Self)
    }

    /// Its number in the container.
    pub(super) fn number(&self) -> Option<u32> {
        number_in(Path::new(&format!("/proc/self/fdinfo/{}", self.0.as_raw_fd())))
    }

    /// Gives it to process 1, which asks at that socket when it starts the task.
    pub(super) fn offer(&self, socket: UnixListener) -> io::Result<()> {
        let master = self.0.try_clone()?;
        tokio::spawn(async move {
            for _ in 0..OFFERS {
                let Ok((stream, _)) = socket.accept().await else { return };
                let with = [ControlMessage::ScmRights(&[master.as_raw_fd()])];
                let _ = sendmsg::<()>(stream.as_raw_fd(), &[IoSlice::new(b"t")], &with, MsgFlags::MSG_NOSIGNAL, None);
            }
        });
        Ok(())
    }

    /// What appears on it, and where keys go.
    pub(super) fn ends(&self) -> io::Result<(pipe::Receiver, pipe::Sender)> {
        fcntl(&self.0, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        let screen = pipe::Receiver::from_owned_fd_unchecked(self.0.try_clone()?)?;
        Ok((screen, pipe::Sender::from_owned_fd_unchecked(self.0.try_clone()?)?))
    }

    /// True if a child of process 1 is an interactive shell here that runs nothing. Such a shell takes no notice of SIGTERM.
    pub(super) fn shows_prompt(&self, init: &Init) -> bool {
        let Ok(front) = nix::unistd::tcgetpgrp(&self.0) else { return false };
        let status = fs::read_to_string(format!("/proc/{front}/status")).unwrap_or_default();
        let ignored =
            status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
        // It is the one that stops others.
        let controls_jobs = ignored.is_some_and(|mask| mask & 1 << (libc::SIGTSTP - 1) != 0);
        controls_jobs && init.child_number(front.as_raw()).is_some()
    }
}
