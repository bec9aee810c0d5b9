//! A job's TCP connections. Those between its own processes are made anew at a restore, with the bytes that were under way; those to
//! others end as if the other side had reset them.
//!
//! CRIU cannot restore a connection in a user namespace on the machine's network. It takes ours as files that it inherits (ADR 0011).

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{self, AddressFamily, MsgFlags, SockFlag, SockType, SockaddrStorage, setsockopt, sockopt};
use nix::sys::time::TimeVal;
use serde::{Deserialize, Serialize};

use super::held::Holdings;
use super::images::{Image, Message, descriptor, file, inet, plain};
use super::ports::{self, loopback_like, state};
use super::view::View;
use crate::sys::{Held, raw};

/// The options that a connection keeps. The sizes of its buffers are left to the kernel.
const OPTIONS: [(i32, i32); 11] = [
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

/// Values of `TCP_REPAIR_QUEUE`.
const RECEIVED: i32 = 1;
const SENT: i32 = 2;

/// How long a connection within this machine may take to be made.
const CONNECT_WAIT_S: u16 = 2;

/// One socket of the job's. What it has still to read lies in a file beside the images.
#[derive(Debug, Serialize, Deserialize)]
pub struct End {
    inode: u64,
    address: SocketAddr,
    /// The socket at the other end, if the job has that too.
    other: Option<u64>,
    /// Nothing follows what it has still to read.
    is_ended: bool,
    is_blocking: bool,
    /// Those of [`OPTIONS`].
    options: Vec<Vec<u8>>,
}

fn unread_file(images: &Path, inode: u64) -> PathBuf {
    images.join(format!("unread-{inode}"))
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// A connected socket of a frozen job.
struct Live(TcpStream);

impl Live {
    fn number(&self, level: i32, name: i32) -> io::Result<u32> {
        let value = raw::socket_option(self.0.as_fd(), level, name)?;
        Ok(value.first_chunk().copied().map_or(0, u32::from_ne_bytes))
    }

    fn state(&self) -> io::Result<u8> {
        Ok(raw::socket_option(self.0.as_fd(), libc::SOL_TCP, libc::TCP_INFO)?.first().copied().unwrap_or(0))
    }

    fn has_sent_end(&self) -> io::Result<bool> {
        Ok([state::FIN_WAIT1, state::FIN_WAIT2, state::LAST_ACK, state::CLOSING].contains(&self.state()?))
    }

    fn has_got_end(&self) -> io::Result<bool> {
        let has_end = [state::CLOSE_WAIT, state::LAST_ACK, state::CLOSING, state::CLOSE].contains(&self.state()?);
        Ok(has_end && !self.has_error())
    }

    /// It was reset, and the job has not heard of that yet.
    fn has_error(&self) -> bool {
        let mut asked = [PollFd::new(self.0.as_fd(), PollFlags::empty())];
        poll(&mut asked, PollTimeout::ZERO).is_ok()
            && asked[0].revents().is_some_and(|is| is.contains(PollFlags::POLLERR))
    }

    /// At most so many bytes of what a read would give, which stay there.
    fn peek(&self, most: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; most];
        if most > 0 {
            let got = socket::recv(self.0.as_raw_fd(), &mut bytes, MsgFlags::MSG_PEEK | MsgFlags::MSG_DONTWAIT)?;
            bytes.truncate(got);
        }
        Ok(bytes)
    }

    fn received(&self) -> io::Result<Vec<u8>> {
        self.peek(raw::queued(self.0.as_fd(), libc::FIONREAD)?)
    }

    /// The bytes of a queue, and the sequence number behind the last of them. Only the kernel's repair mode tells these.
    fn queue(&self, which: i32) -> io::Result<(Vec<u8>, u32)> {
        let set = |name, value: i32| raw::set_socket_option(self.0.as_fd(), libc::SOL_TCP, name, &value.to_ne_bytes());
        let read = || {
            set(libc::TCP_REPAIR_QUEUE, which)?;
            let next = self.number(libc::SOL_TCP, libc::TCP_QUEUE_SEQ)?;
            let (bytes, has_end) = match which {
                // The first packet is given whole, also if a part of it was acknowledged.
                SENT => (self.peek(raw::queued(self.0.as_fd(), libc::TIOCOUTQ)? + (1 << 20))?, self.has_sent_end()?),
                _ => (self.received()?, self.has_got_end()?),
            };
            let is_still = next == self.number(libc::SOL_TCP, libc::TCP_QUEUE_SEQ)?;
            is_still.then_some((bytes, next.wrapping_sub(has_end.into()))).ok_or_else(under_way)
        };
        set(libc::TCP_REPAIR, 1)?;
        let queue = read();
        set(libc::TCP_REPAIR, 0).and(queue)
    }

    /// All that `sender` has written and this one has not read. The kernel may move bytes from there to here meanwhile.
    fn unread(&self, sender: Option<&Self>) -> io::Result<Vec<u8>> {
        let sender = match sender {
            Some(sender) if raw::queued(sender.0.as_fd(), libc::TIOCOUTQ)? > 0 => sender,
            _ => return self.received(),
        };
        let ((sent, sent_to), (mut bytes, received_to)) = (sender.queue(SENT)?, self.queue(RECEIVED)?);
        let from = sent.len().checked_sub(sent_to.wrapping_sub(received_to) as usize).ok_or_else(under_way)?;
        bytes.extend_from_slice(&sent[from..]);
        Ok(bytes)
    }
}

fn under_way() -> io::Error {
    io::Error::other("bytes are under way on a connection between its processes")
}

/// Notes the connections of a frozen job. They stay as they are.
///
/// # Errors
/// Not all that is under way can be read just now.
pub fn take(held: &Holdings, images: &Path) -> io::Result<Vec<End>> {
    let (mut all, mut by_addresses, mut listening) = (BTreeMap::new(), BTreeMap::new(), BTreeSet::new());
    for (inode, (pid, fd)) in &held.sockets {
        let socket = Live(Held::open(*pid)?.descriptor(*fd)?.into());
        let Ok(address) = socket.0.local_addr() else { continue };
        if socket.number(libc::SOL_SOCKET, libc::SO_PROTOCOL)? != libc::IPPROTO_TCP as u32 {
            continue;
        }
        listening.extend((socket.state()? == state::LISTEN).then_some(address.port()));
        let peer = socket.0.peer_addr().ok().map(canonical);
        if peer.is_some() || (socket.state()? == state::CLOSE && (socket.has_error() || !socket.received()?.is_empty()))
        {
            by_addresses.insert((Some(canonical(address)), peer), *inode);
            all.insert(*inode, (socket, address, peer));
        }
    }
    // Sockets that are not accepted yet, or were closed with bytes that only the kernel has.
    let mut orphans = if all.is_empty() && listening.is_empty() { Vec::new() } else { ports::table() };
    orphans
        .retain(|row| row.is_orphan && [state::ESTABLISHED, state::FIN_WAIT1, state::CLOSE_WAIT].contains(&row.state));
    if orphans.iter().any(|row| {
        row.local.ip() == row.peer.ip() && row.state == state::CLOSE_WAIT && listening.contains(&row.local.port())
    }) {
        return Err(under_way());
    }
    let orphans: BTreeSet<_> = orphans.iter().map(|row| (Some(row.local), Some(row.peer))).collect();
    let mut ends = Vec::new();
    for (inode, (socket, address, peer)) in &all {
        let reverse = (*peer, Some(canonical(*address)));
        let other = by_addresses.get(&reverse).copied();
        let sender = other.and_then(|other| all.get(&other)).map(|(sender, ..)| sender);
        let is_ended = socket.has_got_end()? || sender.map_or(Ok(false), Live::has_sent_end)?;
        if !is_ended && orphans.contains(&reverse) {
            return Err(under_way());
        }
        fs::write(unread_file(images, *inode), socket.unread(sender)?)?;
        let options = OPTIONS.iter().map(|(level, name)| raw::socket_option(socket.0.as_fd(), *level, *name));
        let is_blocking = fcntl(&socket.0, FcntlArg::F_GETFL)? & libc::O_NONBLOCK == 0;
        let options = options.collect::<io::Result<_>>()?;
        ends.push(End { inode: *inode, address: *address, other, is_ended, is_blocking, options });
    }
    // Else what is left of them would keep the job from its own ports for a minute, if it continues on this machine.
    all.values().try_for_each(|(socket, ..)| setsockopt(&socket.0, sockopt::ReuseAddr, &true))?;
    Ok(ends)
}

/// Makes the connections, and changes CRIU's images to take them. Gives each socket with the name by which CRIU asks for it.
///
/// # Errors
/// One cannot be made.
pub fn provide(ends: &[End], files: &mut Image, images: &Path, view: &View) -> io::Result<Vec<(String, OwnedFd)>> {
    let by_inode: BTreeMap<u64, &End> = ends.iter().map(|end| (end.inode, end)).collect();
    let mut made = BTreeMap::new();
    for end in ends.iter().filter(|end| end.other.is_none_or(|other| end.inode <= other)) {
        let other = end.other.and_then(|other| by_inode.get(&other));
        let anywhere = |address: SocketAddr| SocketAddr::new(loopback_like(address.ip()), 0);
        let there = other.map_or(end.address, |other| other.address);
        // As the user, whose they are to a firewall.
        let (ours, theirs) = view.as_user(|| {
            let as_before = other.and_then(|other| connect(end.address, other.address).ok());
            as_before.map_or_else(|| connect(anywhere(end.address), anywhere(there)), Ok)
        })?;
        end.fill(&theirs, &ours, images)?;
        match other {
            Some(other) => {
                other.fill(&ours, &theirs, images)?;
                made.insert(other.inode, other.configure(theirs)?);
            }
            None if end.is_ended => {}
            None => setsockopt(&theirs, sockopt::Linger, &libc::linger { l_onoff: 1, l_linger: 0 })?,
        }
        made.insert(end.inode, end.configure(ours)?);
    }
    let mut inherited = BTreeMap::new();
    for record in &mut files.records {
        let (Some(id), Some(socket)) = (record.number(file::ID), record.part(file::INET)) else { continue };
        let Some(new) = socket.number(inet::INODE).and_then(|inode| made.remove(&inode)) else { continue };
        let (name, mut file) = (format!("gpun-connection-{id}"), Message::default());
        for (field, value) in [(plain::ID, id), (plain::FLAGS, libc::O_RDWR as u64), (plain::POSITION, 0)] {
            file.set_numbers(field, [value]);
        }
        file.set_bytes(plain::SIGNALS, socket.bytes(inet::SIGNALS));
        file.set_bytes(plain::NAME, format!("/{name}"));
        record.remove(file::INET);
        record.set_numbers(file::KIND, [file::KIND_PLAIN]);
        record.set_bytes(file::PLAIN, file.encode());
        inherited.insert(id, (name, new));
    }
    let tables =
        fs::read_dir(images)?.flatten().filter(|file| file.file_name().to_string_lossy().starts_with("fdinfo-"));
    for path in tables.map(|file| file.path()).filter(|_| !inherited.is_empty()) {
        let mut table = Image::read(&path)?;
        let is_ours =
            |record: &&mut Message| record.number(descriptor::ID).is_some_and(|id| inherited.contains_key(&id));
        table
            .records
            .iter_mut()
            .filter(is_ours)
            .for_each(|record| record.set_numbers(descriptor::KIND, [file::KIND_PLAIN]));
        table.write(&path)?;
    }
    Ok(inherited.into_values().collect())
}

/// A connection between two addresses of this machine. Their ports stay open to the job's listeners.
fn connect(from: SocketAddr, to: SocketAddr) -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind(to)?;
    let to = match (from, canonical(listener.local_addr()?)) {
        (SocketAddr::V6(_), SocketAddr::V4(to)) => SocketAddr::new(to.ip().to_ipv6_mapped().into(), to.port()),
        (_, to) => to,
    };
    let family = if from.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let ours = TcpStream::from(socket::socket(family, SockType::Stream, SockFlag::SOCK_CLOEXEC, None)?);
    setsockopt(&ours, sockopt::ReuseAddr, &true)?;
    setsockopt(&listener, sockopt::ReceiveTimeout, &TimeVal::new(CONNECT_WAIT_S.into(), 0))?;
    ours.set_write_timeout(Some(Duration::from_secs(CONNECT_WAIT_S.into())))?;
    socket::bind(ours.as_raw_fd(), &SockaddrStorage::from(from))?;
    socket::connect(ours.as_raw_fd(), &SockaddrStorage::from(to))?;
    loop {
        // Anybody on this machine may have called meanwhile.
        let (theirs, peer) = listener.accept()?;
        if canonical(peer) == canonical(ours.local_addr()?) {
            return Ok((ours, theirs));
        }
    }
}

impl End {
    /// Sends what it has still to read, from the other end.
    fn fill(&self, mut sender: &TcpStream, receiver: &TcpStream, images: &Path) -> io::Result<()> {
        let bytes = fs::read(unread_file(images, self.inode))?;
        // This makes its buffer large enough without fixing its size. The option is set back with the others.
        let length = i32::try_from(bytes.len()).unwrap_or(i32::MAX);
        raw::set_socket_option(receiver.as_fd(), libc::SOL_SOCKET, libc::SO_RCVLOWAT, &length.to_ne_bytes())?;
        sender.set_nonblocking(true)?;
        let sent = if bytes.is_empty() { 0 } else { sender.write(&bytes)? };
        if sent < bytes.len() {
            setsockopt(sender, sockopt::SndBufForce, &(bytes.len() + (1 << 20)))?;
            sender.write_all(&bytes[sent..])?;
        }
        if self.is_ended { sender.shutdown(Shutdown::Write) } else { Ok(()) }
    }

    fn configure(&self, socket: TcpStream) -> io::Result<OwnedFd> {
        for ((level, name), value) in OPTIONS.iter().zip(&self.options) {
            raw::set_socket_option(socket.as_fd(), *level, *name, value)?;
        }
        fcntl(&socket, FcntlArg::F_SETFL(if self.is_blocking { OFlag::empty() } else { OFlag::O_NONBLOCK }))?;
        Ok(socket.into())
    }
}
