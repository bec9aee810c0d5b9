//! Receives the images with a job's `/dev/shm` and its deleted files, so that they take the way of its memory.
//!
//! Where CRIU would create such an image, `gpun-preload` connects to a socket among the images, and sends the image's
//! name in a line. CRIU then writes to that connection. It completes one image before it begins the next.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::os::fd::AsRawFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use nix::sys::socket::{Shutdown, shutdown};

use crate::checkpoint::vault::file_images;
use crate::checkpoint::vault::received::{ChunkIntake, ReceivedFile};

/// `gpun-preload` has this name too.
const SOCKET_NAME: &str = "images.sock";

const NAME_BYTES_MAX: u64 = 255;

pub(super) struct ImageServer {
    listener: UnixListener,
    images: PathBuf,
    is_sealed: bool,
}

impl ImageServer {
    /// Listens in the folder of a dump's images, which only root can enter.
    pub(super) fn bind(images: &Path, is_sealed: bool) -> io::Result<Self> {
        // The folder's own path may be too long for a socket.
        let folder = File::open(images)?;
        let listener = UnixListener::bind(format!("/proc/self/fd/{}/{SOCKET_NAME}", folder.as_raw_fd()))?;
        Ok(Self { listener, images: images.to_owned(), is_sealed })
    }

    /// Receives images until [`Self::close`], and returns those that went into the intake.
    pub(super) fn serve(&self, intake: &ChunkIntake) -> io::Result<Vec<ReceivedFile>> {
        let mut received = Ok(Vec::new());
        loop {
            let mut connection = match self.listener.accept() {
                Ok((connection, _)) => connection,
                Err(error) if error.raw_os_error() == Some(libc::EINVAL) => break,
                Err(error) => return Err(error),
            };
            received = received.and_then(|mut files| {
                files.extend(self.receive(&connection, intake)?);
                Ok(files)
            });
            // After a failure, a closed connection could kill CRIU by SIGPIPE before it has let go of the job.
            io::copy(&mut connection, &mut io::sink())?;
        }
        fs::remove_file(self.images.join(SOCKET_NAME))?;
        received
    }

    fn receive(&self, connection: &UnixStream, intake: &ChunkIntake) -> io::Result<Option<ReceivedFile>> {
        let mut source = BufReader::new(connection);
        let mut line = String::new();
        (&mut source).take(NAME_BYTES_MAX).read_line(&mut line)?;
        let name = line.strip_suffix('\n').ok_or(io::ErrorKind::UnexpectedEof)?;
        if name.contains('/') {
            return Err(io::Error::other(format!("CRIU has sent an image with the invalid name {name:?}")));
        }
        file_images::receive(source, name, intake, &self.images, self.is_sealed)
    }

    /// Refuses further connections. Those that wait are still served.
    pub(super) fn close(&self) -> io::Result<()> {
        Ok(shutdown(self.listener.as_raw_fd(), Shutdown::Read)?)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;
    use crate::checkpoint::vault::received::KnownChunks;

    #[test]
    fn an_image_that_waits_when_criu_ends_is_received() {
        for (sent, is_valid) in [("ghost-file-1.img\ndata", true), ("./ghost-file-1.img\ndata", false), ("gho", false)]
        {
            let images = tempfile::tempdir().unwrap();
            let (intake, _) = ChunkIntake::create(images.path(), [0; 32], KnownChunks::default()).unwrap();
            let server = ImageServer::bind(images.path(), false).unwrap();
            UnixStream::connect(images.path().join(SOCKET_NAME)).unwrap().write_all(sent.as_bytes()).unwrap();
            server.close().unwrap();
            assert_eq!(server.serve(&intake).is_ok(), is_valid, "{sent}");
            let written = fs::read_to_string(images.path().join("ghost-file-1.img"));
            assert_eq!(written.ok().as_deref(), is_valid.then_some("data"), "{sent}");
        }
    }
}
