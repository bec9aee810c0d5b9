//! Saves and restores a job's TCP connections.
//!
//! CRIU cannot restore a connection in a user namespace on the machine's network (ADR 0011). So [`record`] reads the
//! bytes that are under way on each connection. [`restore`] makes new connections, fills them with those bytes, and
//! edits the images so that CRIU takes the sockets as inherited files. A connection between two of the job's processes
//! continues. One that leads out of the job ends as if the other side had reset it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{self, AddressFamily, MsgFlags, SockFlag, SockType, SockaddrStorage, setsockopt, sockopt};
use nix::sys::time::TimeVal;
use serde::{Deserialize, Serialize};

use super::ports::{self, loopback_like, state};
use crate::checkpoint::files::held::OpenFiles;
use crate::checkpoint::files::view::ContainerView;
use crate::checkpoint::images::{Image, Message, descriptor, file, inet, plain};
use crate::sys::{ProcessHandle, raw};

/// The level and name of each socket option that a connection keeps. The sizes of its buffers are left to the kernel.
///
/// Checkpoints store the values by position, so new options belong at the end.
const SAVED_OPTIONS: [(i32, i32); 11] = [
    (libc::SOL_SOCKET, libc::SO_KEEPALIVE),
    (libc::SOL_SOCKET, libc::SO_LINGER),
    (libc::SOL_SOCKET, libc::SO_RCVLOWAT),
    (libc::SOL_SOCKET, libc::SO_RCVTIMEO),
    (libc::SOL_SOCKET, libc::SO_SNDTIMEO),
    (libc::SOL_TCP, libc::TCP_NODELAY),
    (libc::SOL_TCP, libc::TCP_CORK),
    (libc::SOL_TCP, libc::TCP_KEEPIDLE),
    (libc::SOL_TCP, libc::TCP_KEEPINTVL),
    (libc::SOL_TCP, libc::TCP_KEEPCNT),
    (libc::SOL_TCP, libc::TCP_USER_TIMEOUT),
];

/// How long it may take to make a connection within this machine.
const CONNECT_TIMEOUT_S: u16 = 2;

/// The values of `TCP_REPAIR_QUEUE`.
#[derive(Clone, Copy)]
enum TcpQueue {
    Receive = 1,
    Send = 2,
}

/// A connected socket of the job. The bytes that the job has not read yet are stored in a file beside the images.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SavedSocket {
    inode: u64,
    address: SocketAddr,
    /// The inode of the socket at the other end, if the job holds that too.
    #[serde(rename = "other")]
    peer_inode: Option<u64>,
    /// The stream ends after the unread bytes.
    is_ended: bool,
    is_blocking: bool,
    /// The values of [`SAVED_OPTIONS`], in that order.
    options: Vec<Vec<u8>>,
}

fn unread_file(images: &Path, inode: u64) -> PathBuf {
    images.join(format!("unread-{inode}"))
}

/// Turns an IPv4 address that is mapped into IPv6 into a plain one, so that both ends of a connection agree.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// This process's duplicate of a socket of a frozen job.
struct FrozenSocket {
    stream: TcpStream,
    local: SocketAddr,
    /// The peer's [`canonical`] address, or `None` if the socket is not connected any more.
    peer: Option<SocketAddr>,
}

impl FrozenSocket {
    fn option(&self, level: i32, name: i32) -> io::Result<Vec<u8>> {
        raw::socket_option(self.stream.as_fd(), level, name)
    }

    fn number_option(&self, level: i32, name: i32) -> io::Result<u32> {
        Ok(self.option(level, name)?.first_chunk().copied().map_or(0, u32::from_ne_bytes))
    }

    fn set_tcp_option(&self, name: i32, value: i32) -> io::Result<()> {
        raw::set_socket_option(self.stream.as_fd(), libc::SOL_TCP, name, &value.to_ne_bytes())
    }

    fn state(&self) -> io::Result<u8> {
        Ok(self.option(libc::SOL_TCP, libc::TCP_INFO)?.first().copied().unwrap_or(0))
    }

    fn has_sent_fin(&self) -> io::Result<bool> {
        Ok([state::FIN_WAIT1, state::FIN_WAIT2, state::LAST_ACK, state::CLOSING].contains(&self.state()?))
    }

    fn has_received_fin(&self) -> io::Result<bool> {
        let is_closed = [state::CLOSE_WAIT, state::LAST_ACK, state::CLOSING, state::CLOSE].contains(&self.state()?);
        Ok(is_closed && !self.has_pending_error())
    }

    /// Returns whether the connection was reset, and the job has not noticed yet.
    fn has_pending_error(&self) -> bool {
        has_pending_error(self.stream.as_fd())
    }

    /// Returns whether the socket is connected, or is closed but still has an error or bytes for the job to read.
    fn needs_saving(&self) -> io::Result<bool> {
        if self.peer.is_some() {
            return Ok(true);
        }
        Ok(self.state()? == state::CLOSE && (self.has_pending_error() || !self.peek_received()?.is_empty()))
    }

    /// Returns at most `limit` bytes of what a read would return, without consuming them.
    fn peek(&self, limit: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; limit];
        if limit > 0 {
            let length =
                socket::recv(self.stream.as_raw_fd(), &mut bytes, MsgFlags::MSG_PEEK | MsgFlags::MSG_DONTWAIT)?;
            bytes.truncate(length);
        }
        Ok(bytes)
    }

    fn peek_received(&self) -> io::Result<Vec<u8>> {
        self.peek(raw::queued_bytes(self.stream.as_fd(), libc::FIONREAD)?)
    }

    fn send_queue_length(&self) -> io::Result<usize> {
        raw::queued_bytes(self.stream.as_fd(), libc::TIOCOUTQ)
    }

    /// Returns the bytes in a queue, and the sequence number that follows the last of them. The kernel reveals these
    /// only in repair mode, which is switched off again in any case.
    fn peek_queue(&self, queue: TcpQueue) -> io::Result<(Vec<u8>, u32)> {
        self.set_tcp_option(libc::TCP_REPAIR, 1)?;
        let contents = self.peek_queue_in_repair_mode(queue);
        self.set_tcp_option(libc::TCP_REPAIR, 0)?;
        contents
    }

    fn peek_queue_in_repair_mode(&self, queue: TcpQueue) -> io::Result<(Vec<u8>, u32)> {
        self.set_tcp_option(libc::TCP_REPAIR_QUEUE, queue as i32)?;
        let next_sequence = self.number_option(libc::SOL_TCP, libc::TCP_QUEUE_SEQ)?;
        let (bytes, has_fin) = match queue {
            // The kernel returns the first packet whole, even if a part of it was acknowledged. Hence the margin.
            TcpQueue::Send => (self.peek(self.send_queue_length()? + (1 << 20))?, self.has_sent_fin()?),
            TcpQueue::Receive => (self.peek_received()?, self.has_received_fin()?),
        };
        // The kernel keeps sending for a frozen job. If the queue has grown, the bytes do not fit the sequence number.
        if self.number_option(libc::SOL_TCP, libc::TCP_QUEUE_SEQ)? != next_sequence {
            return Err(bytes_under_way());
        }
        // A FIN takes up a sequence number of its own.
        let end_sequence = if has_fin { next_sequence.wrapping_sub(1) } else { next_sequence };
        Ok((bytes, end_sequence))
    }

    /// Returns all that `sender` has written and this socket has not read. The kernel may move bytes from one queue to
    /// the other meanwhile, so the two are joined by their sequence numbers.
    fn unread_bytes(&self, sender: Option<&Self>) -> io::Result<Vec<u8>> {
        let sender = match sender {
            Some(sender) if sender.send_queue_length()? > 0 => sender,
            _ => return self.peek_received(),
        };
        let (sent, sent_end) = sender.peek_queue(TcpQueue::Send)?;
        let (mut unread, received_end) = self.peek_queue(TcpQueue::Receive)?;
        let not_received = sent_end.wrapping_sub(received_end) as usize;
        let start = sent.len().checked_sub(not_received).ok_or_else(bytes_under_way)?;
        unread.extend_from_slice(&sent[start..]);
        Ok(unread)
    }
}

pub(crate) fn has_pending_error(socket: BorrowedFd<'_>) -> bool {
    // Reading `SO_ERROR` would clear the error, which the job must still get if it continues here.
    let mut polled = [PollFd::new(socket, PollFlags::empty())];
    poll(&mut polled, PollTimeout::ZERO).is_ok()
        && polled[0].revents().is_some_and(|events| events.contains(PollFlags::POLLERR))
}

fn bytes_under_way() -> io::Error {
    io::Error::other("a connection between its processes has data in transit")
}

/// The TCP sockets of a frozen job.
#[derive(Default)]
struct JobSockets {
    /// The sockets that have to be saved, by inode.
    connected: BTreeMap<u64, FrozenSocket>,
    /// Their inodes, by the canonical addresses of the socket and of its peer.
    inodes: BTreeMap<(SocketAddr, Option<SocketAddr>), u64>,
    listening_ports: BTreeSet<u16>,
}

impl JobSockets {
    fn duplicate(open: &OpenFiles) -> io::Result<Self> {
        let mut sockets = Self::default();
        for (&inode, held) in &open.sockets {
            let stream = TcpStream::from(ProcessHandle::open(held.pid)?.descriptor(held.descriptor)?);
            // The job's sockets are of all kinds. This fails for those without an IP address, such as Unix sockets.
            let Ok(local) = stream.local_addr() else { continue };
            let peer = stream.peer_addr().ok().map(canonical);
            let socket = FrozenSocket { stream, local, peer };
            if socket.number_option(libc::SOL_SOCKET, libc::SO_PROTOCOL)? != libc::IPPROTO_TCP as u32 {
                continue;
            }
            if socket.state()? == state::LISTEN {
                sockets.listening_ports.insert(local.port());
            }
            if socket.needs_saving()? {
                sockets.inodes.insert((canonical(local), peer), inode);
                sockets.connected.insert(inode, socket);
            }
        }
        Ok(sockets)
    }

    /// Returns the inode of the other end of a connection, if the job holds it.
    fn peer_inode(&self, socket: &FrozenSocket) -> Option<u64> {
        self.inodes.get(&(socket.peer?, Some(canonical(socket.local)))).copied()
    }

    /// Returns the local and peer addresses of the machine's sockets that no process holds: those that are not accepted
    /// yet, or were closed with bytes that only the kernel has. Their bytes cannot be read.
    ///
    /// Fails if one of them waits for a listener of the job, and its client on this machine has already closed it.
    fn find_orphans(&self) -> io::Result<BTreeSet<(SocketAddr, SocketAddr)>> {
        let mut orphans = BTreeSet::new();
        if self.connected.is_empty() && self.listening_ports.is_empty() {
            return Ok(orphans);
        }
        for entry in ports::read_tcp_table() {
            if !entry.is_orphan || ![state::ESTABLISHED, state::FIN_WAIT1, state::CLOSE_WAIT].contains(&entry.state) {
                continue;
            }
            let is_local = entry.local.ip() == entry.peer.ip();
            // The client may have been the job. No socket of the job is left for `record` to notice the loss by.
            if is_local && entry.state == state::CLOSE_WAIT && self.listening_ports.contains(&entry.local.port()) {
                return Err(bytes_under_way());
            }
            orphans.insert((entry.local, entry.peer));
        }
        Ok(orphans)
    }
}

/// Notes the connections of a frozen job without disturbing them, and writes their unread bytes into `images`.
///
/// # Errors
/// Some bytes that are under way cannot be read just now. Another try may succeed after the job has run for a moment.
pub(crate) fn record(open: &OpenFiles, images: &Path) -> io::Result<Vec<SavedSocket>> {
    let sockets = JobSockets::duplicate(open)?;
    let orphans = sockets.find_orphans()?;
    let mut saved = Vec::new();
    for (&inode, socket) in &sockets.connected {
        let peer_inode = sockets.peer_inode(socket);
        let sender = peer_inode.and_then(|inode| sockets.connected.get(&inode));
        let is_ended = socket.has_received_fin()? || sender.map_or(Ok(false), FrozenSocket::has_sent_fin)?;
        let is_peer_orphan = socket.peer.is_some_and(|peer| orphans.contains(&(peer, canonical(socket.local))));
        if !is_ended && is_peer_orphan {
            return Err(bytes_under_way());
        }
        fs::write(unread_file(images, inode), socket.unread_bytes(sender)?)?;
        let is_blocking = fcntl(&socket.stream, FcntlArg::F_GETFL)? & libc::O_NONBLOCK == 0;
        let options =
            SAVED_OPTIONS.iter().map(|&(level, name)| socket.option(level, name)).collect::<io::Result<_>>()?;
        saved.push(SavedSocket { inode, address: socket.local, peer_inode, is_ended, is_blocking, options });
    }
    // Without this, the closed connections would block the job's ports for a minute if it continues on this machine.
    for socket in sockets.connected.values() {
        setsockopt(&socket.stream, sockopt::ReuseAddr, &true)?;
    }
    Ok(saved)
}

/// Recreates the connections, and edits the images so that CRIU inherits them. Returns each socket with the name by
/// which CRIU asks for it.
pub(crate) fn restore(
    saved: &[SavedSocket],
    files: &mut Image,
    images: &Path,
    view: &ContainerView,
) -> io::Result<Vec<(String, OwnedFd)>> {
    inherit(recreate_connections(saved, images, view)?, TCP_FIELDS, files, images)
}

/// The numbers of the fields that describe one family of sockets in `files.img`.
#[derive(Clone, Copy)]
pub(crate) struct SocketFields {
    /// The field of the record that holds the others.
    pub(crate) family: u64,
    pub(crate) inode: u64,
    pub(crate) signals: u64,
}

const TCP_FIELDS: SocketFields = SocketFields { family: file::INET, inode: inet::INODE, signals: inet::SIGNALS };

/// Edits the images so that CRIU inherits `new_sockets` in place of those with these inodes. Returns each socket with
/// the name by which CRIU asks for it.
pub(crate) fn inherit(
    mut new_sockets: BTreeMap<u64, OwnedFd>,
    fields: SocketFields,
    files: &mut Image,
    images: &Path,
) -> io::Result<Vec<(String, OwnedFd)>> {
    let mut inherited = BTreeMap::new();
    for record in &mut files.records {
        let Some(id) = record.number(file::ID) else { continue };
        let Some(socket) = record.part(fields.family) else { continue };
        let Some(new_socket) = socket.number(fields.inode).and_then(|inode| new_sockets.remove(&inode)) else {
            continue;
        };
        let name = format!("gpun-connection-{id}");
        record.remove(fields.family);
        record.set_numbers(file::KIND, [file::KIND_PLAIN]);
        record.set_bytes(file::PLAIN, plain_file_for_socket(id, &name, socket.bytes(fields.signals)).encode());
        inherited.insert(id, (name, new_socket));
    }
    if !inherited.is_empty() {
        mark_descriptors_as_plain(images, |id| inherited.contains_key(&id))?;
    }
    Ok(inherited.into_values().collect())
}

/// Returns a new, filled socket for each saved one, by the saved one's inode.
fn recreate_connections(
    saved: &[SavedSocket],
    images: &Path,
    view: &ContainerView,
) -> io::Result<BTreeMap<u64, OwnedFd>> {
    let by_inode: BTreeMap<u64, &SavedSocket> = saved.iter().map(|socket| (socket.inode, socket)).collect();
    let mut new_sockets = BTreeMap::new();
    for socket in saved {
        // A connection within the job is made once, for the end with the lower inode.
        if socket.peer_inode.is_some_and(|peer_inode| peer_inode < socket.inode) {
            continue;
        }
        let peer = socket.peer_inode.and_then(|inode| by_inode.get(&inode).copied());
        // A firewall must see the sockets as the user's.
        let (ours, theirs) = view.as_user(|| socket.reconnect(peer))?;
        socket.refill(&theirs, &ours, images)?;
        match peer {
            Some(peer) => {
                peer.refill(&ours, &theirs, images)?;
                new_sockets.insert(peer.inode, peer.restore_options(theirs)?);
            }
            // A stream that had ended ends in order. Any other is reset, or the job would take it for complete.
            None if socket.is_ended => {}
            // With this option, dropping the other end resets the connection.
            None => setsockopt(&theirs, sockopt::Linger, &libc::linger { l_onoff: 1, l_linger: 0 })?,
        }
        new_sockets.insert(socket.inode, socket.restore_options(ours)?);
    }
    Ok(new_sockets)
}

/// Returns the description of a regular file that takes the place of a socket in `files.img`.
fn plain_file_for_socket(id: u64, name: &str, signals: &[u8]) -> Message {
    let mut file = Message::default();
    file.set_numbers(plain::ID, [id]);
    file.set_numbers(plain::FLAGS, [libc::O_RDWR as u64]);
    file.set_numbers(plain::POSITION, [0]);
    file.set_bytes(plain::SIGNALS, signals);
    // CRIU drops the leading slash before it looks for the name among the inherited files.
    file.set_bytes(plain::NAME, format!("/{name}"));
    file
}

/// Changes the kind of the inherited files in the descriptor tables too, which repeat it.
fn mark_descriptors_as_plain(images: &Path, is_inherited: impl Fn(u64) -> bool) -> io::Result<()> {
    for entry in fs::read_dir(images)?.flatten() {
        if !entry.file_name().to_string_lossy().starts_with("fdinfo-") {
            continue;
        }
        let mut table = Image::read(&entry.path())?;
        for record in &mut table.records {
            if record.number(descriptor::ID).is_some_and(&is_inherited) {
                record.set_numbers(descriptor::KIND, [file::KIND_PLAIN]);
            }
        }
        table.write(&entry.path())?;
    }
    Ok(())
}

/// Connects two addresses of this machine, and returns the sockets at `from` and at `to`. The job's listeners can still
/// bind to their ports.
fn connect_pair(from: SocketAddr, to: SocketAddr) -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind(to)?;
    // An IPv6 socket reaches an IPv4 listener only by the mapped address.
    let to = match (from, canonical(listener.local_addr()?)) {
        (SocketAddr::V6(_), SocketAddr::V4(to)) => SocketAddr::new(to.ip().to_ipv6_mapped().into(), to.port()),
        (_, to) => to,
    };
    let family = if from.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let ours = TcpStream::from(socket::socket(family, SockType::Stream, SockFlag::SOCK_CLOEXEC, None)?);
    setsockopt(&ours, sockopt::ReuseAddr, &true)?;
    // These two timeouts also limit `accept` and `connect`.
    setsockopt(&listener, sockopt::ReceiveTimeout, &TimeVal::new(CONNECT_TIMEOUT_S.into(), 0))?;
    ours.set_write_timeout(Some(Duration::from_secs(CONNECT_TIMEOUT_S.into())))?;
    socket::bind(ours.as_raw_fd(), &SockaddrStorage::from(from))?;
    socket::connect(ours.as_raw_fd(), &SockaddrStorage::from(to))?;
    loop {
        // Anybody on this machine may have connected to the listener meanwhile.
        let (theirs, peer) = listener.accept()?;
        if canonical(peer) == canonical(ours.local_addr()?) {
            return Ok((ours, theirs));
        }
    }
}

fn any_loopback_port(like: SocketAddr) -> SocketAddr {
    SocketAddr::new(loopback_like(like.ip()), 0)
}

impl SavedSocket {
    /// Makes a new connection, and returns this socket's end and the other. It has the old addresses if it is within
    /// the job and they are available, otherwise loopback addresses.
    fn reconnect(&self, peer: Option<&Self>) -> io::Result<(TcpStream, TcpStream)> {
        if let Some(peer) = peer
            && let Ok(pair) = connect_pair(self.address, peer.address)
        {
            return Ok(pair);
        }
        let peer_address = peer.map_or(self.address, |peer| peer.address);
        connect_pair(any_loopback_port(self.address), any_loopback_port(peer_address))
    }

    /// Sends this socket's unread bytes from `sender` to `receiver`, which takes its place.
    fn refill(&self, mut sender: &TcpStream, receiver: &TcpStream, images: &Path) -> io::Result<()> {
        let bytes = fs::read(unread_file(images, self.inode))?;
        // This makes the receive buffer large enough without fixing its size. `restore_options` resets the option.
        let length = i32::try_from(bytes.len()).unwrap_or(i32::MAX);
        raw::set_socket_option(receiver.as_fd(), libc::SOL_SOCKET, libc::SO_RCVLOWAT, &length.to_ne_bytes())?;
        // Nobody reads until the job is restored, so a blocking write could hang. What does not fit has to wait in a
        // larger send buffer.
        sender.set_nonblocking(true)?;
        let sent = if bytes.is_empty() { 0 } else { sender.write(&bytes)? };
        if sent < bytes.len() {
            setsockopt(sender, sockopt::SndBufForce, &(bytes.len() + (1 << 20)))?;
            sender.write_all(&bytes[sent..])?;
        }
        if self.is_ended { sender.shutdown(Shutdown::Write) } else { Ok(()) }
    }

    fn restore_options(&self, socket: TcpStream) -> io::Result<OwnedFd> {
        for (&(level, name), value) in SAVED_OPTIONS.iter().zip(&self.options) {
            raw::set_socket_option(socket.as_fd(), level, name, value)?;
        }
        let flags = if self.is_blocking { OFlag::empty() } else { OFlag::O_NONBLOCK };
        fcntl(&socket, FcntlArg::F_SETFL(flags))?;
        Ok(socket.into())
    }
}
