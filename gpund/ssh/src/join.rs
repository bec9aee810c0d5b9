//! Hands the streams of a connection's step to the server, over a Unix socket.
//!
//! Both processes are in the job, so a checkpoint holds all that is between them.

use std::io::{self, IoSlice, IoSliceMut, Read};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use rustix::net::{self, RecvAncillaryBuffer, RecvAncillaryMessage, SendAncillaryBuffer, SendAncillaryMessage};
use tokio::io::Interest;

/// How often a step tries to connect to the server, which may still be starting.
const CONNECT_TRIES: u32 = 10_000;
const CONNECT_INTERVAL: Duration = Duration::from_millis(2);

/// Returns the path at which the server listens.
pub(crate) fn server_socket() -> PathBuf {
    crate::private_file("socket")
}

/// The role `join`: hands standard input and output to the server, and waits until it closes the connection.
pub(crate) fn join() -> io::Result<()> {
    let mut server = connect_to_server()?;
    let input = io::stdin();
    let output = io::stdout();
    let streams = [input.as_fd(), output.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    ancillary.push(SendAncillaryMessage::ScmRights(&streams));
    // Descriptors can be sent only together with at least one byte.
    net::sendmsg(&server, &[IoSlice::new(b"j")], &mut ancillary, net::SendFlags::empty())?;
    // The step ends with this process, so it has to last as long as the connection.
    server.read_to_end(&mut Vec::new())?;
    Ok(())
}

fn connect_to_server() -> io::Result<UnixStream> {
    for _ in 0..CONNECT_TRIES {
        if let Ok(server) = UnixStream::connect(server_socket()) {
            return Ok(server);
        }
        std::thread::sleep(CONNECT_INTERVAL);
    }
    Err(io::Error::other("cannot start the job's SSH server"))
}

/// Receives the standard input and output that a step sends with [`join`].
pub(crate) async fn receive_streams(step: &tokio::net::UnixStream) -> io::Result<[OwnedFd; 2]> {
    step.async_io(Interest::READABLE, || try_receive_streams(step)).await
}

fn try_receive_streams(step: &tokio::net::UnixStream) -> io::Result<[OwnedFd; 2]> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    net::recvmsg(step, &mut [IoSliceMut::new(&mut [0])], &mut ancillary, net::RecvFlags::CMSG_CLOEXEC)?;
    let streams: Vec<OwnedFd> = match ancillary.drain().next() {
        Some(RecvAncillaryMessage::ScmRights(streams)) => streams.collect(),
        _ => Vec::new(),
    };
    streams.try_into().map_err(|_| io::ErrorKind::InvalidData.into())
}
