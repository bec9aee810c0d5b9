//! A single connection to a node's step server: finds a route, authenticates, and reads frames.
//!
//! The routes are tried in this order: the node's Unix socket on this machine, TCP with a short timeout, a relay
//! through a controller, and TCP with a longer timeout.
//!
//! On a Unix socket, the client sends the step's token. On the other routes, the node sends a challenge and the client
//! answers with a proof that it knows the token. Both then derive a key that encrypts everything after the node's
//! `Ready` message.

use std::{
    fs::File,
    io::{self, Read, Write},
    net::TcpStream,
    os::{fd::OwnedFd, unix::net::UnixStream},
    path::Path,
    time::Duration,
};

use gpun_host::folders::other_controllers;
use gpun_proto::{
    core::Digest,
    encryption::{RANDOM_BYTES, Seal, Session, Side},
    pb::{FromStep, RelayTo, StepHello, StepNode, ToStep, from_step::Message as FromNode, to_step::Message as ToNode},
    step::{
        FrameReader, PIECE_BYTES, RELAY_SOCKET, SOCKET_FOLDER, frame, from_tcp, proof, socket_name, token_digest,
        with_short_path,
    },
};
use nix::sys::socket::{setsockopt, sockopt};

use crate::random;

/// The timeout of the first TCP connection attempt, after which the relay is tried.
const FIRST_CONNECT_TIMEOUT: Duration = Duration::from_millis(300);

/// The timeout of the last TCP connection attempt, when the relay has failed too.
const LAST_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A TCP connection is given up when the other machine has acknowledged nothing for this time.
const TCP_USER_TIMEOUT_MS: u32 = 20_000;

/// Why a connection to a node could not be established.
#[derive(Debug)]
pub(crate) enum ConnectError {
    Unreachable(io::Error),
    /// The node closed the connection without an answer. Its daemon may be restarting, and no task was started.
    Closed,
    /// The node accepts no connection at the moment. Another try may succeed.
    Busy(String),
    /// The node has refused the step for good.
    Refused(String),
}

/// A connection to a node.
pub(crate) struct Wire {
    /// The socket. A TCP socket is wrapped in this type too.
    pub stream: UnixStream,
    /// Whether the connection crosses a network, where it can break while the step continues.
    pub is_remote: bool,
    /// The ranks on the node, if it has named them in its answer to the greeting.
    pub(super) ranks: Vec<u32>,
    frames: FrameReader,
    /// The key of a remote connection.
    key: Option<Session>,
}

impl Wire {
    fn new(stream: UnixStream) -> Self {
        let frames = FrameReader::default();
        Self { stream, is_remote: false, ranks: Vec::new(), frames, key: None }
    }

    /// Connects to a node and sends the greeting. Call [`Wire::wait_until_accepted`] next.
    pub(crate) fn connect(cluster_dir: &Path, node: &StepNode, hello: &StepHello) -> Result<Self, ConnectError> {
        let socket = cluster_dir.join(SOCKET_FOLDER).join(socket_name(&node.name));
        let Ok(stream) = with_short_path(&socket, UnixStream::connect) else {
            return Self::connect_remote(cluster_dir, node, hello);
        };
        let mut wire = Self::new(stream);
        let Err(error) = wire.send_hello(hello.clone()) else { return Ok(wire) };
        // A busy node may have sent its reason and closed the connection before the greeting was written.
        match wire.wait_for_message() {
            Ok(Some(FromNode::Busy(reason))) => Err(ConnectError::Busy(reason)),
            _ => Err(ConnectError::Unreachable(error)),
        }
    }

    /// Connects over the network and answers the node's challenge.
    fn connect_remote(cluster_dir: &Path, node: &StepNode, hello: &StepHello) -> Result<Self, ConnectError> {
        let stream = connect_tcp(&node.address, FIRST_CONNECT_TIMEOUT)
            .or_else(|_| connect_through_relay(cluster_dir, node, hello.job_id))
            .or_else(|_| connect_tcp(&node.address, LAST_CONNECT_TIMEOUT))
            .map_err(ConnectError::Unreachable)?;
        let mut wire = Self { is_remote: true, ..Self::new(stream) };
        let challenge = match wire.wait_for_message().map_err(ConnectError::Unreachable)? {
            Some(FromNode::Challenge(challenge)) => challenge,
            Some(FromNode::Busy(reason)) => return Err(ConnectError::Busy(reason)),
            _ => return Err(ConnectError::Closed),
        };
        let digest = digest_of_token(hello);
        let proof = proof(&digest, &challenge.nonce, &node.name, hello.job_id, hello.step).to_vec();
        let random = random::bytes::<RANDOM_BYTES>().map_err(ConnectError::Unreachable)?.into();
        // The greeting is not encrypted, so it must not contain the token.
        let hello = StepHello { token: Vec::new(), proof, random, ..hello.clone() };
        wire.key = Some(Session::new(&digest, &challenge.nonce, &hello));
        wire.send_hello(hello).map_err(ConnectError::Unreachable)?;
        Ok(wire)
    }

    fn send_hello(&self, hello: StepHello) -> io::Result<()> {
        (&self.stream).write_all(&frame(&ToStep { message: Some(ToNode::Hello(hello)) }))
    }

    /// Closes the socket and puts `/dev/null` in its place.
    ///
    /// A job cannot be saved while it has a socket that leads out of it. The link keeps its `Wire` meanwhile, so
    /// `stream` needs some descriptor.
    pub(crate) fn close(&mut self) -> io::Result<()> {
        self.stream = UnixStream::from(OwnedFd::from(File::open("/dev/null")?));
        Ok(())
    }

    /// Waits for the node's answer to the greeting. Returns how many of the client's messages the node has handled on
    /// earlier connections.
    pub(crate) fn wait_until_accepted(&mut self) -> Result<u64, ConnectError> {
        match self.wait_for_message().map_err(ConnectError::Unreachable)? {
            Some(FromNode::Ready(ready)) => {
                self.frames.open_with(self.key.and_then(|key| key.seal(Side::Step)));
                self.ranks = ready.tasks;
                Ok(ready.heard)
            }
            Some(FromNode::Busy(reason)) => Err(ConnectError::Busy(reason)),
            Some(FromNode::Refused(reason)) => Err(ConnectError::Refused(reason)),
            Some(_) => Err(ConnectError::Refused("the node sent an unexpected message".to_owned())),
            None => Err(ConnectError::Closed),
        }
    }

    /// Returns the cipher for the frames that are sent after the handshake. A local connection has none.
    pub(crate) fn outgoing_seal(&self) -> Option<Seal> {
        self.key.and_then(|key| key.seal(Side::Client))
    }

    /// Blocks until a message arrives. Returns `None` if the node closes the connection first.
    fn wait_for_message(&mut self) -> io::Result<Option<FromNode>> {
        loop {
            if let Some(message) = self.next_received()? {
                return Ok(Some(message));
            }
            if !self.read()? {
                return Ok(None);
            }
        }
    }

    /// Returns the next message that has already been read from the socket. Messages of unknown kinds are skipped.
    pub(crate) fn next_received(&mut self) -> io::Result<Option<FromNode>> {
        while let Some(envelope) = self.frames.next_message::<FromStep>().map_err(io::Error::other)? {
            if envelope.message.is_some() {
                return Ok(envelope.message);
            }
        }
        Ok(None)
    }

    /// Reads from the socket once, which may block. Returns `false` if the node has closed the connection.
    pub(crate) fn read(&mut self) -> io::Result<bool> {
        let mut buffer = vec![0; PIECE_BYTES * 2];
        loop {
            match self.stream.read(&mut buffer) {
                Ok(0) => return Ok(false),
                Ok(length) => {
                    self.frames.push(&buffer[..length]);
                    return Ok(true);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }
}

/// Returns the digest of the step's token. A client that attaches has only the digest, in the place of the token.
fn digest_of_token(hello: &StepHello) -> Digest {
    if hello.attach
        && let Ok(digest) = hello.token.as_slice().try_into()
    {
        return Digest(digest);
    }
    token_digest(&hello.token)
}

/// Asks a controller to relay a connection to a node that cannot be reached directly.
fn connect_through_relay(cluster_dir: &Path, node: &StepNode, job_id: u32) -> io::Result<UnixStream> {
    let mut stream = connect_to_any_relay(cluster_dir)?;
    stream.write_all(&frame(&RelayTo { job_id, node: node.name.clone(), ..RelayTo::default() }))?;
    Ok(stream)
}

/// Connects to the relay socket of any controller. If none answers, returns the error of the first.
fn connect_to_any_relay(cluster_dir: &Path) -> io::Result<UnixStream> {
    let first_error = match with_short_path(&cluster_dir.join(RELAY_SOCKET), UnixStream::connect) {
        Ok(stream) => return Ok(stream),
        Err(error) => error,
    };
    for (_, folder) in other_controllers(cluster_dir) {
        if let Ok(stream) = with_short_path(&folder.join(RELAY_SOCKET), UnixStream::connect) {
            return Ok(stream);
        }
    }
    Err(first_error)
}

fn connect_tcp(address: &str, timeout: Duration) -> io::Result<UnixStream> {
    let address = address.parse().map_err(io::Error::other)?;
    let stream = TcpStream::connect_timeout(&address, timeout)?;
    // Only the client sets this timeout. On the node it would cut off a client that reads its output slowly.
    setsockopt(&stream, sockopt::TcpUserTimeout, &TCP_USER_TIMEOUT_MS)?;
    from_tcp(stream)
}
