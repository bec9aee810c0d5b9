//! A connection to a node, from the knock at its door to the moment when it opens.

use std::{
    fs::File,
    io::{self, Read, Write},
    net::TcpStream,
    os::{fd::OwnedFd, unix::net::UnixStream},
    path::Path,
    time::Duration,
};

use gpun_proto::{
    core::Digest,
    folders::other_controllers,
    pb::{FromStep, RelayTo, StepHello, StepNode, ToStep, from_step::Message as Heard, to_step::Message as Say},
    seal::{RANDOM_BYTES, Seal, Session, Side},
    step::{
        Frames, PIECE_BYTES, RELAY_SOCKET, SOCKET_FOLDER, across, by_folder, frame, proof, socket_name, token_digest,
    },
};
use nix::sys::socket::{setsockopt, sockopt};

use crate::random;

/// How long another machine may take to answer. After the first time the controller is asked for a way.
const CONNECT_WAITS: [Duration; 2] = [Duration::from_millis(300), Duration::from_secs(2)];

/// A connection on which nothing arrives any more is given up after so many milliseconds.
const SILENCE_MS: u32 = 20_000;

/// Why there is no connection.
#[derive(Debug)]
pub enum NoLink {
    /// The node can't be reached.
    Connect(io::Error),
    /// It closed without a word: it may be starting anew, and nothing was started.
    Closed,
    /// It lets nobody in now; another try may succeed.
    Busy(String),
    /// It let nobody in.
    Refused(String),
}

/// The connection.
pub struct Wire {
    /// Its socket.
    pub stream: UnixStream,
    /// It leads to another machine, and may break without an end of the step.
    pub is_afar: bool,
    frames: Frames,
    /// The key of the connection, over a network.
    session: Option<Session>,
}

impl Wire {
    /// Knocks at the node's door: that on this machine if there is one, else the one in the network.
    ///
    /// # Errors
    /// [`NoLink`].
    pub fn knock(cluster: &Path, node: &StepNode, hello: &StepHello) -> Result<Self, NoLink> {
        let stream = match by_folder(&cluster.join(SOCKET_FOLDER).join(socket_name(&node.name)), UnixStream::connect) {
            Ok(stream) => stream,
            Err(_) => return Self::knock_afar(cluster, node, hello),
        };
        let mut wire = Self { stream, is_afar: false, frames: Frames::default(), session: None };
        // A node that lets nobody in may have closed before it was greeted, and has said why.
        match wire.greet(hello.clone()) {
            Ok(()) => Ok(wire),
            Err(error) => match wire.next() {
                Ok(Some(Heard::Busy(why))) => Err(NoLink::Busy(why)),
                _ => Err(NoLink::Connect(error)),
            },
        }
    }

    /// Knocks at its door in the network.
    ///
    /// # Errors
    /// [`NoLink`].
    fn knock_afar(cluster: &Path, node: &StepNode, hello: &StepHello) -> Result<Self, NoLink> {
        let [soon, at_last] = CONNECT_WAITS;
        let stream = remote(&node.address, soon)
            .or_else(|_| relayed(cluster, node, hello.job_id))
            .or_else(|_| remote(&node.address, at_last))
            .map_err(NoLink::Connect)?;
        let mut wire = Self { stream, is_afar: true, frames: Frames::default(), session: None };
        let challenge = match wire.next().map_err(NoLink::Connect)? {
            Some(Heard::Challenge(challenge)) => challenge,
            Some(Heard::Busy(why)) => return Err(NoLink::Busy(why)),
            _ => return Err(NoLink::Closed),
        };
        // Who looks on has only the digest.
        let known = hello.token.as_slice().try_into().ok().filter(|_| hello.attach).map(Digest);
        let digest = known.unwrap_or_else(|| token_digest(&hello.token));
        let proof = proof(&digest, &challenge.nonce, &node.name, hello.job_id, hello.step).to_vec();
        let random = random::bytes::<RANDOM_BYTES>().map_err(NoLink::Connect)?.into();
        // The token itself stays here: others may listen.
        let hello = StepHello { token: Vec::new(), proof, random, ..hello.clone() };
        wire.session = Some(Session::new(&digest, &challenge.nonce, &hello));
        wire.greet(hello).map_err(NoLink::Connect)?;
        Ok(wire)
    }

    fn greet(&self, hello: StepHello) -> io::Result<()> {
        (&self.stream).write_all(&frame(&ToStep { message: Some(Say::Hello(hello)) }))
    }

    /// Closes it, and leaves nothing in its place that leads anywhere.
    ///
    /// # Errors
    /// `/dev/null` can't be opened.
    pub fn close(&mut self) -> io::Result<()> {
        self.stream = UnixStream::from(OwnedFd::from(File::open("/dev/null")?));
        Ok(())
    }

    /// Waits until the node opens; gives how many messages it has dealt with.
    ///
    /// # Errors
    /// [`NoLink`].
    pub fn enter(&mut self) -> Result<u64, NoLink> {
        match self.next() {
            Ok(Some(Heard::Ready(ready))) => {
                self.frames.open_with(self.session.and_then(|key| key.seal(Side::Step)));
                Ok(ready.heard)
            }
            Ok(Some(Heard::Busy(why))) => Err(NoLink::Busy(why)),
            Ok(Some(Heard::Refused(why))) => Err(NoLink::Refused(why)),
            Ok(None) => Err(NoLink::Closed),
            Ok(Some(_)) => Err(NoLink::Refused("the node does not speak as it should".to_owned())),
            Err(error) => Err(NoLink::Connect(error)),
        }
    }

    /// What is said after the node has opened is closed with this; none: it stays on this machine.
    pub fn seal(&self) -> Option<Seal> {
        self.session.and_then(|key| key.seal(Side::Client))
    }

    /// The next message, waited for; none: the node closed.
    fn next(&mut self) -> io::Result<Option<Heard>> {
        loop {
            if let Some(message) = self.waiting()? {
                return Ok(Some(message));
            }
            if !self.read()? {
                return Ok(None);
            }
        }
    }

    /// A message that has come already.
    ///
    /// # Errors
    /// The node does not speak as it should.
    pub fn waiting(&mut self) -> io::Result<Option<Heard>> {
        while let Some(message) = self.frames.next_message::<FromStep>().map_err(io::Error::other)? {
            if message.message.is_some() {
                return Ok(message.message);
            }
        }
        Ok(None)
    }

    /// Reads what is there; false: the node closed.
    ///
    /// # Errors
    /// The connection is broken.
    pub fn read(&mut self) -> io::Result<bool> {
        let mut buffer = vec![0; PIECE_BYTES * 2];
        loop {
            match self.stream.read(&mut buffer) {
                Ok(0) => return Ok(false),
                Ok(read) => {
                    self.frames.push(&buffer[..read]);
                    return Ok(true);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }
}

/// The way through the controller, for a node that lets nobody in from outside.
fn relayed(cluster: &Path, node: &StepNode, job_id: u32) -> io::Result<UnixStream> {
    let first = by_folder(&cluster.join(RELAY_SOCKET), UnixStream::connect);
    // Any controller will do.
    let mut stream = first.or_else(|error| {
        let others = other_controllers(cluster).into_iter().map(|(_, folder)| folder.join(RELAY_SOCKET));
        others.into_iter().find_map(|socket| by_folder(&socket, UnixStream::connect).ok()).ok_or(error)
    })?;
    stream.write_all(&frame(&RelayTo { job_id, node: node.name.clone() }))?;
    Ok(stream)
}

fn remote(address: &str, longest: Duration) -> io::Result<UnixStream> {
    let address = address.parse().map_err(io::Error::other)?;
    let stream = TcpStream::connect_timeout(&address, longest)?;
    // Only on this side: a node that did so would cut off a reader that is slow.
    setsockopt(&stream, sockopt::TcpUserTimeout, &SILENCE_MS)?;
    across(stream)
}
