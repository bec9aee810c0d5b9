//! Receives reports about a step's tasks on a datagram socket in the container's `/.gpun/steps`.
//!
//! Every process of the job can write to that socket, so a report is not trusted by itself. The kernel says which
//! process sent it, and only process 1 may report that a task has started or ended.

use std::fs;
use std::io::{self, IoSliceMut};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;

use gpun_proto::step::with_short_path;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, UnixAddr, UnixCredentials, recvmsg, setsockopt, sockopt};
use tokio::io::Interest;
use tokio::net::UnixDatagram;

const MESSAGE_BYTES_MAX: usize = 256;

/// The most messages that [`StatusSocket::waiting`] reads, so that a process which writes without end cannot hold it
/// up.
const WAITING_MAX: usize = 10_000;

/// A report about one task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskStatus {
    /// Process 1 has forked the task.
    Started {
        /// The task's pid inside the container.
        pid: i32,
    },
    /// The task has opened its streams, and waits at the start pipe.
    Ready,
    /// Process 1 is about to report the task's end. Earlier versions of it do not send this.
    Used(gpun_init::ResourceUsage),
    /// Process 1 has collected the task.
    Ended {
        code: u8,
        /// The signal that ended the task, or 0.
        signal: u8,
        /// The peak memory of the task's largest process.
        max_rss_kib: u64,
        /// The CPU time in user mode.
        user_us: u64,
        /// The CPU time in the kernel.
        system_us: u64,
    },
}

/// The socket on which a step receives reports about its tasks.
pub struct StatusSocket(UnixDatagram);

impl StatusSocket {
    /// Listens at `path`, for processes of the given user.
    pub fn open(path: &Path, (uid, gid): (u32, u32)) -> io::Result<Self> {
        let socket = with_short_path(path, UnixDatagram::bind)?;
        setsockopt(&socket, sockopt::PassCred, &true)?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
        chown(path, Some(uid), Some(gid))?;
        Ok(Self(socket))
    }

    /// Waits for the next valid report. Returns the sender's pid on the host, the task's sequence number, and the
    /// report.
    pub async fn next(&self) -> io::Result<(i32, u32, TaskStatus)> {
        loop {
            if let Some(message) = self.0.async_io(Interest::READABLE, || self.receive()).await? {
                return Ok(message);
            }
        }
    }

    /// Returns the reports that have arrived, in the form of [`StatusSocket::next`], without waiting.
    pub fn waiting(&self) -> Vec<(i32, u32, TaskStatus)> {
        let mut found = Vec::new();
        for _ in 0..WAITING_MAX {
            match self.receive() {
                Ok(message) => found.extend(message),
                Err(_) => break,
            }
        }
        found
    }

    /// Reads one message without waiting. Returns `None` if it is not a valid report.
    fn receive(&self) -> io::Result<Option<(i32, u32, TaskStatus)>> {
        let mut buffer = [0; MESSAGE_BYTES_MAX];
        let mut space = nix::cmsg_space!(UnixCredentials);
        let mut parts = [IoSliceMut::new(&mut buffer)];
        let received = recvmsg::<UnixAddr>(self.0.as_raw_fd(), &mut parts, Some(&mut space), MsgFlags::MSG_DONTWAIT)?;
        let bytes = received.bytes;
        let sender = received.cmsgs()?.find_map(|message| match message {
            ControlMessageOwned::ScmCredentials(sender) => Some(sender.pid()),
            _ => None,
        });
        let text = std::str::from_utf8(buffer.get(..bytes).unwrap_or_default()).unwrap_or_default();
        Ok(sender.zip(parse(text)).map(|(sender, (task, report))| (sender, task, report)))
    }
}

/// Parses `start SEQUENCE PID`, `open SEQUENCE`, `used SEQUENCE NUMBERS` or `exit SEQUENCE CODE SIGNAL RSS USER SYSTEM`.
fn parse(text: &str) -> Option<(u32, TaskStatus)> {
    let mut words = text.split(' ');
    let kind = words.next()?;
    let task = words.next()?.parse().ok()?;
    let numbers = words.map(|word| word.parse().ok()).collect::<Option<Vec<u64>>>()?;
    let report = match (kind, numbers.as_slice()) {
        ("start", &[pid]) => TaskStatus::Started { pid: i32::try_from(pid).ok()? },
        ("open", []) => TaskStatus::Ready,
        ("used", numbers) => TaskStatus::Used(gpun_init::ResourceUsage::from_numbers(numbers)?),
        ("exit", &[code, signal, max_rss_kib, user_us, system_us]) => TaskStatus::Ended {
            code: u8::try_from(code).ok()?,
            signal: u8::try_from(signal).ok()?,
            max_rss_kib,
            user_us,
            system_us,
        },
        _ => return None,
    };
    Some((task, report))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_messages_are_read() {
        let ended = TaskStatus::Ended { code: 1, signal: 0, max_rss_kib: 5, user_us: 6, system_us: 7 };
        for (text, report) in [
            ("start 7 12", Some((7, TaskStatus::Started { pid: 12 }))),
            ("open 7", Some((7, TaskStatus::Ready))),
            ("exit 7 1 0 5 6 7", Some((7, ended))),
            ("exit 7 1 0 5 6", None),
            ("used 7 0 0 0 0 0 0", Some((7, TaskStatus::Used(gpun_init::ResourceUsage::default())))),
            ("used 7 0 0", None),
            ("exit 7 256 0 5 6 7", None),
            ("start 7 -1", None),
            ("start 7 99999999999", None),
            ("open", None),
            ("", None),
            ("yes 1 2", None),
        ] {
            assert_eq!(parse(text), report, "{text}");
        }
    }

    #[tokio::test]
    async fn the_kernel_says_who_speaks() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("s");
        let status =
            StatusSocket::open(&path, (nix::unistd::getuid().as_raw(), nix::unistd::getgid().as_raw())).unwrap();
        let sender = std::os::unix::net::UnixDatagram::unbound().unwrap();
        for text in ["junk", "open 3"] {
            sender.send_to(text.as_bytes(), &path).unwrap();
        }
        assert_eq!(status.next().await.unwrap(), (std::process::id() as i32, 3, TaskStatus::Ready));
        assert_eq!(status.waiting(), []);
    }
}
