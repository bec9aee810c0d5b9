//! Adapts the addresses to which a job's sockets are bound to a machine that has other addresses.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::time::{Duration, Instant};

use crate::checkpoint::images::{Image, Message, file, inet, unix};
use crate::launch::spec::LaunchSpec;

/// The kernel's numbers for the states of a TCP socket.
pub(crate) mod state {
    pub(crate) const ESTABLISHED: u8 = 1;
    pub(crate) const FIN_WAIT1: u8 = 4;
    pub(crate) const FIN_WAIT2: u8 = 5;
    pub(crate) const CLOSE: u8 = 7;
    pub(crate) const CLOSE_WAIT: u8 = 8;
    pub(crate) const LAST_ACK: u8 = 9;
    pub(crate) const LISTEN: u8 = 10;
    pub(crate) const CLOSING: u8 = 11;
}

/// How long a restore waits for the job's ports. A connection that was closed keeps its port for a minute.
const PORT_TIMEOUT: Duration = Duration::from_secs(65);

/// The start of the abstract name on which every CUDA process listens. Its PID namespace and its pid follow.
const CUDA_SOCKET_PREFIX: &str = "\0cuda-uvmfd-";

/// A TCP socket of this machine, as listed in `/proc/net`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TcpTableEntry {
    pub local: SocketAddr,
    pub peer: SocketAddr,
    pub state: u8,
    /// No process holds the socket.
    pub is_orphan: bool,
}

/// Returns all TCP sockets of this machine.
pub(crate) fn read_tcp_table() -> Vec<TcpTableEntry> {
    let mut entries = Vec::new();
    for path in ["/proc/net/tcp", "/proc/net/tcp6"] {
        let text = std::fs::read_to_string(path).unwrap_or_default();
        entries.extend(text.lines().filter_map(parse_table_line));
    }
    entries
}

fn parse_table_line(line: &str) -> Option<TcpTableEntry> {
    let mut columns = line.split_whitespace().skip(1);
    let local = parse_table_address(columns.next()?)?;
    let peer = parse_table_address(columns.next()?)?;
    let state = u8::from_str_radix(columns.next()?, 16).ok()?;
    let inode = columns.nth(5)?;
    Some(TcpTableEntry { local, peer, state, is_orphan: inode == "0" })
}

/// Parses an address like `0100007F:1F90`.
fn parse_table_address(text: &str) -> Option<SocketAddr> {
    let (host, port) = text.split_once(':')?;
    let words = (0..host.len()).step_by(8).map_while(|start| u64::from_str_radix(host.get(start..start + 8)?, 16).ok());
    let host = address_from_words(words)?;
    Some(SocketAddr::new(host.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

/// Builds an address from 32-bit words in native byte order, which is how the kernel and CRIU write it.
fn address_from_words(words: impl Iterator<Item = u64>) -> Option<IpAddr> {
    let bytes: Vec<u8> = words.flat_map(|word| (word as u32).to_ne_bytes()).collect();
    if let Ok(octets) = <[u8; 4]>::try_from(bytes.as_slice()) {
        return Some(octets.into());
    }
    <[u8; 16]>::try_from(bytes.as_slice()).ok().map(IpAddr::from)
}

pub(crate) fn address_words(address: IpAddr) -> Vec<u32> {
    let bytes = match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    let (words, _) = bytes.as_chunks();
    words.iter().map(|word| u32::from_ne_bytes(*word)).collect()
}

/// Returns the loopback address of the same form as `address`: IPv4, IPv4 mapped into IPv6, or IPv6.
pub(crate) fn loopback_like(address: IpAddr) -> IpAddr {
    match (address, address.to_canonical()) {
        (IpAddr::V4(_), _) => Ipv4Addr::LOCALHOST.into(),
        (_, IpAddr::V4(_)) => Ipv4Addr::LOCALHOST.to_ipv6_mapped().into(),
        _ => Ipv6Addr::LOCALHOST.into(),
    }
}

/// Returns the address that replaces one of the job's previous node.
fn replacement_address(old: IpAddr, own: Option<IpAddr>, is_listener: bool) -> IpAddr {
    match old {
        _ if is_listener => listening_address(old, own),
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    }
}

/// Returns this node's `own` address in the form of `old`, so that a listener is open to the same network as before.
pub(crate) fn listening_address(old: IpAddr, own: Option<IpAddr>) -> IpAddr {
    match (old, own) {
        (IpAddr::V6(_), Some(IpAddr::V4(own))) => own.to_ipv6_mapped().into(),
        (_, Some(own)) if own.is_ipv4() == old.is_ipv4() => own,
        _ => loopback_like(old),
    }
}

/// Returns whether this machine lacks the address, which a trial bind tells.
pub(crate) fn is_foreign(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
}

/// The local end of a socket in CRIU's images.
pub(crate) struct BoundAddress {
    pub address: IpAddr,
    pub port: u16,
    pub is_listener: bool,
}

pub(crate) fn bound_address(socket: &Message) -> Option<BoundAddress> {
    Some(BoundAddress {
        address: address_from_words(socket.numbers(inet::ADDRESS))?,
        port: socket.number(inet::PORT).and_then(|port| u16::try_from(port).ok()).unwrap_or(0),
        is_listener: socket.number(inet::STATE) == Some(state::LISTEN.into()),
    })
}

/// Assigns addresses of this machine to the sockets in `files`, and waits for ports that will be free soon. Fails if
/// another program has a port on which the job listens.
pub(crate) fn adapt(files: &mut Image, spec: &LaunchSpec) -> io::Result<()> {
    let deadline = Instant::now() + PORT_TIMEOUT;
    files.edit(file::UNIX, |socket| {
        rename_cuda_socket(socket);
        Ok(())
    })?;
    files.edit(file::INET, |socket| adapt_socket(socket, spec, deadline))
}

/// Renames CUDA's socket to a name that no other process has. The kernel reuses the numbers in the old name, so another
/// job may have taken it or may want it later. The process keeps the socket's descriptor.
fn rename_cuda_socket(socket: &mut Message) {
    if socket.bytes(unix::NAME).starts_with(CUDA_SOCKET_PREFIX.as_bytes()) {
        socket.set_bytes(unix::NAME, format!("{CUDA_SOCKET_PREFIX}moved-{:016x}", rand::random::<u64>()));
    }
}

fn adapt_socket(socket: &mut Message, spec: &LaunchSpec, deadline: Instant) -> io::Result<()> {
    let Some(BoundAddress { mut address, port, is_listener }) = bound_address(socket) else { return Ok(()) };
    if is_foreign(address) {
        address = replacement_address(address, spec.own_address(), is_listener);
        socket.set_numbers(inet::ADDRESS, address_words(address).into_iter().map(u64::from));
    }
    if is_listener {
        wait_for_port(address, port, deadline)?;
    }
    Ok(())
}

fn wait_for_port(address: IpAddr, port: u16, deadline: Instant) -> io::Result<()> {
    while TcpListener::bind((address, port)).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse) {
        // A closed connection frees the port soon, but a listener does not.
        if Instant::now() > deadline || has_listener(port) {
            return Err(io::Error::other(format!("it listens on port {port}, which another program is using")));
        }
        std::thread::sleep(Duration::from_millis(500));
    }
    Ok(())
}

fn has_listener(port: u16) -> bool {
    read_tcp_table().iter().any(|entry| entry.state == state::LISTEN && entry.local.port() == port)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_has_what_this_process_listens_on() {
        let listener = TcpListener::bind("127.0.0.2:0").unwrap();
        let local = listener.local_addr().unwrap();
        let peer = "0.0.0.0:0".parse().unwrap();
        assert!(read_tcp_table().contains(&TcpTableEntry { local, peer, state: state::LISTEN, is_orphan: false }));
    }

    #[test]
    fn only_cudas_socket_gets_a_new_name_at_each_restore() {
        let rows = [("\0cuda-uvmfd-4026532301-7\0", true), ("\0cuda-uvmfd-moved-1", true), ("\0other", false)];
        for (name, is_renamed) in rows {
            let mut socket = Message::default();
            socket.set_bytes(unix::NAME, name);
            rename_cuda_socket(&mut socket);
            assert_eq!(socket.bytes(unix::NAME) != name.as_bytes(), is_renamed, "{name:?}");
        }
    }

    #[test]
    fn an_address_of_the_last_node_becomes_one_of_this_node() {
        for (old, own, listens, expected) in [
            ("10.0.0.1", Some("10.0.0.2"), true, "10.0.0.2"),
            ("::ffff:10.0.0.1", Some("10.0.0.2"), true, "::ffff:10.0.0.2"),
            ("fd00::1", Some("fd00::2"), true, "fd00::2"),
            ("10.0.0.1", Some("fd00::2"), true, "127.0.0.1"),
            ("fd00::1", None, true, "::1"),
            ("10.0.0.1", Some("10.0.0.2"), false, "0.0.0.0"),
        ] {
            let new = replacement_address(old.parse().unwrap(), own.map(|own| own.parse().unwrap()), listens);
            assert_eq!(new.to_string(), expected);
            assert_eq!(address_from_words(address_words(new).into_iter().map(u64::from)), Some(new));
        }
    }
}
