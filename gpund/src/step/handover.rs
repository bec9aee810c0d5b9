//! Passes further connections to the process of a running step.
//!
//! gpund accepts the connections of watchers, and of an srun that reconnects. It sends their descriptors to a datagram
//! socket in the job's folder, on which the step's process listens. A dump uses the same socket.

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::{UnixDatagram as StdDatagram, UnixStream as StdStream};
use std::path::Path;

use gpun_proto::pb::StepHello;
use gpun_proto::step::{FrameReader, frame, with_short_path};
use nix::sys::socket::{ControlMessage, MsgFlags, UnixAddr, sendmsg};
use tokio::io::Interest;
use tokio::net::{UnixDatagram, UnixStream};

use crate::sys::raw;

/// The size of the longest message, which is a hello.
const MESSAGE_MAX: usize = 1024;

/// The message that a dump sends instead of a hello. A step outlives an upgrade, so these bytes cannot change.
const PAUSE_REQUEST: &[u8] = b"stand";

/// The socket on which a step's process receives connections.
pub struct HandoverSocket(UnixDatagram);

/// A connection that has arrived on a [`HandoverSocket`].
pub enum Handover {
    /// The connection of srun or of a watcher, with the hello that gpund has read from it.
    Back(StepHello, UnixStream),
    /// The connection of a process that saves the job, and asks the step to pause.
    Dumper(UnixStream),
}

impl HandoverSocket {
    /// Listens at `path`, which must be in a folder that only root may enter.
    pub fn open(path: &Path) -> io::Result<Self> {
        with_short_path(path, UnixDatagram::bind).map(Self)
    }

    /// Waits for the next connection. An invalid message is logged and skipped, because it must not end the step.
    pub async fn next(&self) -> Handover {
        let mut buffer = [0; MESSAGE_MAX];
        loop {
            let received =
                self.0.async_io(Interest::READABLE, || raw::receive_with_descriptor(self.0.as_fd(), &mut buffer)).await;
            match received.and_then(|(length, descriptor)| decode(&buffer[..length.min(MESSAGE_MAX)], descriptor)) {
                Ok(handover) => return handover,
                Err(error) => tracing::warn!(%error, "cannot take over a connection to a step; waiting for the next"),
            }
        }
    }
}

fn decode(message: &[u8], descriptor: Option<OwnedFd>) -> io::Result<Handover> {
    // The kernel drops the descriptor if this process has too many open files.
    let stream = to_async(descriptor.ok_or_else(|| io::Error::other("the message came without a connection"))?)?;
    if message == PAUSE_REQUEST {
        return Ok(Handover::Dumper(stream));
    }
    let mut frames = FrameReader::default();
    frames.push(message);
    let hello = frames.next_message().map_err(io::Error::other)?;
    Ok(Handover::Back(hello.ok_or_else(|| io::Error::other("the hello is cut short"))?, stream))
}

fn to_async(descriptor: OwnedFd) -> io::Result<UnixStream> {
    let stream = StdStream::from(descriptor);
    stream.set_nonblocking(true)?;
    UnixStream::from_std(stream)
}

/// Sends a connection to the process that listens at `path`. Fails if none does.
pub(crate) fn hand_over(path: &Path, hello: &StepHello, stream: &StdStream) -> io::Result<()> {
    send(path, &frame(hello), stream)
}

/// Asks the process that listens at `path` to pause while the other end of `stream` is open. Fails if none listens.
pub(crate) fn ask_to_pause(path: &Path, stream: &StdStream) -> io::Result<()> {
    send(path, PAUSE_REQUEST, stream)
}

fn send(path: &Path, bytes: &[u8], stream: &StdStream) -> io::Result<()> {
    with_short_path(path, |path| {
        let socket = StdDatagram::unbound()?;
        let descriptors = [stream.as_raw_fd()];
        let control = [ControlMessage::ScmRights(&descriptors)];
        let address = UnixAddr::new(&path)?;
        // The daemon's loop calls this, and must not wait for a step whose queue is full.
        sendmsg(socket.as_raw_fd(), &[IoSlice::new(bytes)], &control, MsgFlags::MSG_DONTWAIT, Some(&address))?;
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use super::*;

    #[tokio::test]
    async fn a_connection_arrives_with_what_was_heard() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("7.sock");
        let (mut here, there) = StdStream::pair().unwrap();
        let hello = StepHello { heard: 5, ..StepHello::default() };
        assert!(hand_over(&path, &hello, &there).is_err(), "nobody listens");
        let socket = HandoverSocket::open(&path).unwrap();
        // A message without a connection is skipped.
        StdDatagram::unbound().unwrap().send_to(b"junk", &path).unwrap();
        hand_over(&path, &hello, &there).unwrap();
        drop(there);
        let Handover::Back(hello, stream) = socket.next().await else { panic!("srun came") };
        let mut stream = stream.into_std().unwrap();
        stream.write_all(b"back").unwrap();
        drop(stream);
        let mut text = String::new();
        here.read_to_string(&mut text).unwrap();
        assert_eq!((hello.heard, text.as_str()), (5, "back"));
    }
}
