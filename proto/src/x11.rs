//! Carries the connections of X11 programs in the conversation between srun and a step's process.
//!
//! Each side has a [`Tunnel`] with its sockets: the programs' on the node, and the display's beside srun. Neither side
//! trusts the other. A connection may have [`WINDOW_BYTES`] on their way in each direction, so one that is not read
//! holds up no other, and no output of the tasks.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;

use nix::poll::PollTimeout;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags};

use crate::pb::{X11Message, x11_message::Event};
use crate::step::PIECE_BYTES;

/// The only kind of authorization that is forwarded.
pub const COOKIE_KIND: &[u8] = b"MIT-MAGIC-COOKIE-1";

/// The secret by which a program is admitted to a display.
pub type Cookie = [u8; 16];

/// The address family of an Xauthority entry that is valid on every machine.
pub const FAMILY_WILD: u16 = 0xffff;

/// The most connections of one step on one node.
pub const CONNECTIONS_MAX: usize = 64;

/// The most bytes of a connection that the other side has not yet written to its socket.
pub const WINDOW_BYTES: usize = 256 << 10;

/// Returns the path at which programs look for the local display with this number.
pub fn socket_path(display: u32) -> String {
    format!("/tmp/.X11-unix/X{display}")
}

/// Encodes one entry of an Xauthority file. An empty `display` matches every number.
pub fn authority_entry(family: u16, address: &[u8], display: &str, cookie: &[u8]) -> Vec<u8> {
    let mut entry = family.to_be_bytes().to_vec();
    for field in [address, display.as_bytes(), COOKIE_KIND, cookie] {
        entry.extend((field.len() as u16).to_be_bytes());
        entry.extend(field);
    }
    entry
}

pub fn message(connection: u32, event: Event) -> X11Message {
    X11Message { connection, event: Some(event) }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ConnectionState {
    Open,
    /// The other side has closed. What it has sent is still written.
    ClosedByPeer,
    /// The other side has sent more than its window.
    Overrun,
}

struct Connection {
    socket: UnixStream,
    state: ConnectionState,
    /// The other side's bytes that the socket has not taken yet.
    unwritten: VecDeque<u8>,
    /// The number of bytes that the socket has taken, and of which the other side has not been told.
    unreported: usize,
    /// The number of bytes that may still be sent to the other side.
    credit: usize,
}

impl Connection {
    fn receive(&mut self, event: Event) {
        if self.state != ConnectionState::Open {
            return;
        }
        match event {
            Event::Data(bytes) if self.unwritten.len() + self.unreported + bytes.len() > WINDOW_BYTES => {
                self.state = ConnectionState::Overrun;
            }
            Event::Data(bytes) => self.unwritten.extend(bytes),
            Event::Taken(count) => self.credit = self.credit.saturating_add(count as usize).min(WINDOW_BYTES),
            Event::Closed(_) => self.state = ConnectionState::ClosedByPeer,
            Event::Opened(_) => {}
        }
    }

    fn write_to_socket(&mut self) {
        while !self.unwritten.is_empty() {
            let length = match self.socket.write(self.unwritten.as_slices().0) {
                Ok(length @ 1..) => length,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                // The socket's peer has gone. Its last bytes are still read, and then its end.
                _ => self.unwritten.len(),
            };
            self.unwritten.drain(..length);
            self.unreported += length;
        }
    }

    /// Returns what the other side has to be told next.
    fn next_event(&mut self) -> Option<Event> {
        self.write_to_socket();
        match self.state {
            ConnectionState::Open => {}
            ConnectionState::ClosedByPeer if !self.unwritten.is_empty() => return None,
            ConnectionState::ClosedByPeer | ConnectionState::Overrun => return Some(Event::Closed(true)),
        }
        if self.unreported >= WINDOW_BYTES / 4 {
            return Some(Event::Taken(std::mem::take(&mut self.unreported) as u32));
        }
        if self.credit == 0 {
            return None;
        }
        let mut bytes = vec![0; self.credit.min(PIECE_BYTES)];
        match self.socket.read(&mut bytes) {
            Ok(length @ 1..) => {
                self.credit -= length;
                bytes.truncate(length);
                Some(Event::Data(bytes))
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => None,
            _ => Some(Event::Closed(true)),
        }
    }
}

/// The X11 connections at one end of a step's session. No call blocks.
///
/// Call [`Tunnel::next_message`] until it returns `None`: when the tunnel's descriptor is readable, and after
/// [`Tunnel::add`] and [`Tunnel::receive`].
pub struct Tunnel {
    connections: BTreeMap<u32, Connection>,
    /// The connection that has sent last. The others come first next time.
    last_served: u32,
    changes: Epoll,
}

impl Tunnel {
    pub fn new() -> io::Result<Self> {
        Ok(Self { connections: BTreeMap::new(), last_served: 0, changes: Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)? })
    }

    pub fn connection_count(&self) -> usize {
        self.connections.len()
    }

    /// Begins to carry a socket as the connection with this number.
    pub fn add(&mut self, number: u32, socket: UnixStream) -> io::Result<()> {
        socket.set_nonblocking(true)?;
        let flags = EpollFlags::EPOLLIN | EpollFlags::EPOLLOUT | EpollFlags::EPOLLET;
        self.changes.add(&socket, EpollEvent::new(flags, 0))?;
        let state = ConnectionState::Open;
        let connection = Connection { socket, state, unwritten: VecDeque::new(), unreported: 0, credit: WINDOW_BYTES };
        self.connections.insert(number, connection);
        Ok(())
    }

    /// Takes a message of the other side. One for a connection that has been closed is dropped.
    pub fn receive(&mut self, message: X11Message) {
        if let (Some(connection), Some(event)) = (self.connections.get_mut(&message.connection), message.event) {
            connection.receive(event);
        }
    }

    /// Reads and writes the sockets until there is a message for the other side.
    pub fn next_message(&mut self) -> Option<X11Message> {
        // The events are only cleared, because every socket is tried.
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the caller looks at each source again, also after a signal"
        )]
        let _ = self.changes.wait(&mut [EpollEvent::empty(); CONNECTIONS_MAX], PollTimeout::ZERO);
        let mut numbers: Vec<u32> = self.connections.keys().copied().collect();
        let served = numbers.partition_point(|number| *number <= self.last_served);
        numbers.rotate_left(served);
        for number in numbers {
            let Some(event) = self.connections.get_mut(&number).and_then(Connection::next_event) else { continue };
            if matches!(event, Event::Closed(_)) {
                self.connections.remove(&number);
            }
            self.last_served = number;
            return Some(message(number, event));
        }
        None
    }

    /// Closes all sockets, and returns the messages that tell the other side.
    pub fn close_all(&mut self) -> Vec<X11Message> {
        std::mem::take(&mut self.connections).into_keys().map(|number| message(number, Event::Closed(true))).collect()
    }
}

impl AsFd for Tunnel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.changes.0.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a tunnel with the connection 1, and the other end of its socket.
    fn connected_tunnel() -> (Tunnel, UnixStream) {
        let (ours, theirs) = UnixStream::pair().unwrap();
        theirs.set_nonblocking(true).unwrap();
        let mut tunnel = Tunnel::new().unwrap();
        tunnel.add(1, ours).unwrap();
        (tunnel, theirs)
    }

    /// Passes messages in both directions until there are none, and returns the number of bytes from `from`.
    fn exchange(from: &mut Tunnel, to: &mut Tunnel) -> usize {
        let mut carried = 0;
        loop {
            if let Some(message) = from.next_message() {
                if let Some(Event::Data(bytes)) = &message.event {
                    carried += bytes.len();
                }
                to.receive(message);
            } else if let Some(message) = to.next_message() {
                from.receive(message);
            } else {
                return carried;
            }
        }
    }

    #[test]
    fn a_slow_reader_holds_up_the_writer_and_gets_every_byte_before_the_end() {
        let (mut node, mut program) = connected_tunnel();
        let (mut srun, mut display) = connected_tunnel();
        let mut sent = Vec::new();
        let piece: Vec<u8> = (0..=250).cycle().take(10_000).collect();
        let mut carried = 0;
        while let Ok(length) = program.write(&piece) {
            sent.extend_from_slice(&piece[..length]);
            carried += exchange(&mut node, &mut srun);
            assert!(sent.len() < 64 << 20, "the writer is never held up");
        }
        assert!(carried >= WINDOW_BYTES && carried < sent.len());
        drop(program);

        let mut received = Vec::new();
        while display.read_to_end(&mut received).is_err() {
            exchange(&mut node, &mut srun);
        }
        assert!(received == sent);
        assert_eq!((node.connection_count(), srun.connection_count()), (0, 0));
    }

    #[test]
    fn a_peer_that_ignores_its_window_loses_the_connection() {
        let (mut tunnel, _socket) = connected_tunnel();
        tunnel.receive(message(1, Event::Data(vec![0; WINDOW_BYTES + 1])));
        assert_eq!(tunnel.next_message(), Some(message(1, Event::Closed(true))));
        assert_eq!(tunnel.connection_count(), 0);
    }
}
