//! How a step's streams reach the server. Both processes are in the job, so a checkpoint holds all that is between them.

use std::io::{self, IoSlice, IoSliceMut, Read};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use rustix::net::{self, RecvAncillaryBuffer, RecvAncillaryMessage, SendAncillaryBuffer, SendAncillaryMessage};
use tokio::io::Interest;

/// The server may be starting: so many tries, so far apart.
const TRIES: (u32, Duration) = (10_000, Duration::from_millis(2));

/// Where the server listens.
pub fn socket() -> PathBuf {
    crate::private("socket")
}

/// Hands standard input and output to the server, and waits until it closes.
pub fn join() -> io::Result<()> {
    let try_once = |_| UnixStream::connect(socket()).inspect_err(|_| std::thread::sleep(TRIES.1)).ok();
    let server = (0..TRIES.0).find_map(try_once);
    let mut server = server.ok_or_else(|| io::Error::other("the job's SSH server does not start"))?;
    let (input, output) = (io::stdin(), io::stdout());
    let streams = [input.as_fd(), output.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut with = SendAncillaryBuffer::new(&mut space);
    with.push(SendAncillaryMessage::ScmRights(&streams));
    net::sendmsg(&server, &[IoSlice::new(b"j")], &mut with, net::SendFlags::empty())?;
    server.read_to_end(&mut Vec::new()).map(drop)
}

/// The other side: takes the two streams.
pub async fn take(from: &tokio::net::UnixStream) -> io::Result<[OwnedFd; 2]> {
    let receive = || {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
        let mut with = RecvAncillaryBuffer::new(&mut space);
        net::recvmsg(from, &mut [IoSliceMut::new(&mut [0])], &mut with, net::RecvFlags::CMSG_CLOEXEC)?;
        let streams: Vec<OwnedFd> = match with.drain().next() {
            Some(RecvAncillaryMessage::ScmRights(streams)) => streams.collect(),
            _ => Vec::new(),
        };
        streams.try_into().map_err(|_| io::ErrorKind::InvalidData.into())
    };
    from.async_io(Interest::READABLE, receive).await
}
