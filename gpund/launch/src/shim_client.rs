//! A blocking connection to a job's supervisor. [`gpun_node::shimlink`] has the messages.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::entry::JobEntry;
use gpun_node::shimlink::{Event, Request, ShimCommand};

/// Returns the path of the supervisor's socket in an open job folder. It is short enough for a socket address however
/// long the folder's path is, and valid while `dir` stays open.
pub fn socket_path(dir: &File) -> PathBuf {
    format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd()).into()
}

/// The socket's name in the job's folder.
pub const SOCKET: &str = JobEntry::Socket.name();

/// A blocking connection to a supervisor. The daemon itself speaks the same protocol asynchronously.
pub struct ShimClient {
    reader: BufReader<UnixStream>,
    /// The sequence number of the last request.
    seq: u64,
}

impl ShimClient {
    /// Connects to the supervisor of that job folder. Fails with `NotFound` or `ConnectionRefused` if no supervisor
    /// listens there, or not yet.
    pub fn connect(job_dir: &Path) -> io::Result<Self> {
        let dir = File::open(job_dir)?;
        let stream = UnixStream::connect(socket_path(&dir))?;
        Ok(Self { reader: BufReader::new(stream), seq: 0 })
    }

    /// Makes reads fail with `WouldBlock` after this time.
    pub fn set_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.reader.get_ref().set_read_timeout(Some(timeout))
    }

    /// Sends a request, and returns its sequence number.
    pub fn send(&mut self, act: ShimCommand) -> io::Result<u64> {
        self.seq += 1;
        self.send_line(&serde_json::to_vec(&Request { seq: self.seq, act })?)?;
        Ok(self.seq)
    }

    pub fn send_line(&mut self, line: &[u8]) -> io::Result<()> {
        self.reader.get_mut().write_all(&[line, b"\n"].concat())
    }

    /// Waits for the next event. Returns `None` once the supervisor has closed the connection.
    pub fn next_event(&mut self) -> io::Result<Option<Event>> {
        let mut line = String::new();
        match self.reader.read_line(&mut line) {
            Ok(0) => Ok(None),
            Ok(_) => Ok(Some(serde_json::from_str(&line)?)),
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => Ok(None),
            Err(error) => Err(error),
        }
    }
}
