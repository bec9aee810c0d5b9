//! A blocking connection to a job's supervisor. [`gpun_node::shimlink`] has the messages.

use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use gpun_node::shimlink::{Event, Request, ShimCommand};

/// Path to connect to, short enough for a socket address whatever the folder's length: keep `dir` open meanwhile.
pub fn socket_path(dir: &std::fs::File) -> std::path::PathBuf {
    use std::os::fd::AsRawFd;
    format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd()).into()
}

/// The socket's name in the job's folder.
pub const SOCKET: &str = "shim.sock";

/// A blocking connection to a shim. gpund itself speaks the same lines asynchronously.
pub struct ShimClient {
    reader: BufReader<UnixStream>,
    seq: u64,
}

impl ShimClient {
    /// Connects to the shim of that job folder. Fails with `NotFound` or `ConnectionRefused` when there is none (yet).
    pub fn connect(job_dir: &Path) -> io::Result<Self> {
        let dir = std::fs::File::open(job_dir)?;
        let stream = UnixStream::connect(socket_path(&dir))?;
        Ok(Self { reader: BufReader::new(stream), seq: 0 })
    }

    /// Fails reads with `WouldBlock` after that long.
    pub fn set_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.reader.get_ref().set_read_timeout(Some(timeout))
    }

    /// Sends a request and gives its number.
    pub fn send(&mut self, act: ShimCommand) -> io::Result<u64> {
        self.seq += 1;
        let mut line = serde_json::to_vec(&Request { seq: self.seq, act })?;
        line.push(b'\n');
        self.reader.get_mut().write_all(&line)?;
        Ok(self.seq)
    }

    /// The next event; none: the shim closed.
    pub fn next_event(&mut self) -> io::Result<Option<Event>> {
        let mut line = String::new();
        match self.reader.read_line(&mut line) {
            Ok(0) => Ok(None),
            Ok(_) => Ok(Some(serde_json::from_str(&line)?)),
            Err(e) if e.kind() == io::ErrorKind::ConnectionReset => Ok(None),
            Err(e) => Err(e),
        }
    }
}
