//! The addresses and ports to which a job's sockets are bound, on a machine that has other addresses.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::time::{Duration, Instant};

use super::images::{Image, Message, file, inet};
use crate::launch::spec::LaunchSpec;

/// States of a TCP socket, as the kernel counts them.
pub mod state {
    pub const ESTABLISHED: u8 = 1;
    pub const FIN_WAIT1: u8 = 4;
    pub const FIN_WAIT2: u8 = 5;
    pub const CLOSE: u8 = 7;
    pub const CLOSE_WAIT: u8 = 8;
    pub const LAST_ACK: u8 = 9;
    pub const LISTEN: u8 = 10;
    pub const CLOSING: u8 = 11;
}

/// A connection that was closed keeps its port for a minute.
const PORT_WAIT: Duration = Duration::from_secs(65);

/// A TCP socket of this machine.
#[derive(Debug, PartialEq, Eq)]
pub struct Row {
    pub local: SocketAddr,
    pub peer: SocketAddr,
    pub state: u8,
    /// No process has it.
    pub is_orphan: bool,
}

/// All of them.
pub fn table() -> Vec<Row> {
    let texts = ["/proc/net/tcp", "/proc/net/tcp6"].map(|path| std::fs::read_to_string(path).unwrap_or_default());
    texts.iter().flat_map(|text| text.lines().filter_map(row)).collect()
}

fn row(line: &str) -> Option<Row> {
    let address = |text: &str| {
        let (host, port) = text.split_once(':')?;
        let word = |at| u64::from_str_radix(host.get(at..at + 8)?, 16).ok();
        let host = from_words((0..host.len()).step_by(8).map_while(word))?;
        Some(SocketAddr::new(host.to_canonical(), u16::from_str_radix(port, 16).ok()?))
    };
    let mut words = line.split_whitespace().skip(1);
    let (local, peer) = (address(words.next()?)?, address(words.next()?)?);
    Some(Row { local, peer, state: u8::from_str_radix(words.next()?, 16).ok()?, is_orphan: words.nth(5)? == "0" })
}

/// The kernel and CRIU give an address as words of 32 bits.
fn from_words(words: impl Iterator<Item = u64>) -> Option<IpAddr> {
    let bytes: Vec<u8> = words.flat_map(|word| (word as u32).to_ne_bytes()).collect();
    let v4 = <[u8; 4]>::try_from(bytes.as_slice()).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes.as_slice()).map(IpAddr::from)).ok()
}

fn words(address: IpAddr) -> Vec<u64> {
    let bytes = match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    bytes.as_chunks().0.iter().map(|word| u32::from_ne_bytes(*word).into()).collect()
}

/// The loopback address that a socket which has that address can have instead.
pub fn loopback_like(address: IpAddr) -> IpAddr {
    match (address, address.to_canonical()) {
        (IpAddr::V4(_), _) => Ipv4Addr::LOCALHOST.into(),
        (_, IpAddr::V4(_)) => Ipv4Addr::LOCALHOST.to_ipv6_mapped().into(),
        _ => Ipv6Addr::LOCALHOST.into(),
    }
}

/// What takes the place of an address of the job's last node. A listener gets this node's, and so is open to the same network.
fn instead(old: IpAddr, own: Option<IpAddr>, listens: bool) -> IpAddr {
    match (old, own) {
        (IpAddr::V4(_), _) if !listens => Ipv4Addr::UNSPECIFIED.into(),
        (IpAddr::V6(_), _) if !listens => Ipv6Addr::UNSPECIFIED.into(),
        (IpAddr::V6(_), Some(IpAddr::V4(own))) => own.to_ipv6_mapped().into(),
        (_, Some(own)) if own.is_ipv4() == old.is_ipv4() => own,
        _ => loopback_like(old),
    }
}

/// Gives the job's sockets addresses of this machine, and waits for ports that will be free soon.
///
/// # Errors
/// Another program has a port on which the job listens.
pub fn adapt(files: &mut Image, spec: &LaunchSpec) -> io::Result<()> {
    let until = Instant::now() + PORT_WAIT;
    files.edit(file::INET, |socket: &mut Message| {
        let port = socket.number(inet::PORT).and_then(|port| u16::try_from(port).ok()).unwrap_or(0);
        let Some(mut address) = from_words(socket.numbers(inet::ADDRESS)) else { return Ok(()) };
        let listens = socket.number(inet::STATE) == Some(state::LISTEN.into());
        if UdpSocket::bind((address, 0)).is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable) {
            address = instead(address, spec.own_address(), listens);
            socket.set_numbers(inet::ADDRESS, words(address));
        }
        while listens && TcpListener::bind((address, port)).is_err_and(|e| e.kind() == io::ErrorKind::AddrInUse) {
            if Instant::now() > until
                || table().iter().any(|row| row.state == state::LISTEN && row.local.port() == port)
            {
                return Err(io::Error::other(format!("another program has port {port}, on which it listens")));
            }
            std::thread::sleep(Duration::from_millis(500));
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_has_what_this_process_listens_on() {
        let listener = TcpListener::bind("127.0.0.2:0").unwrap();
        let (local, peer) = (listener.local_addr().unwrap(), "0.0.0.0:0".parse().unwrap());
        assert!(table().contains(&Row { local, peer, state: state::LISTEN, is_orphan: false }));
    }

    #[test]
    fn an_address_of_the_last_node_becomes_one_of_this_node() {
        for (old, own, listens, right) in [
            ("10.0.0.1", Some("10.0.0.2"), true, "10.0.0.2"),
            ("::ffff:10.0.0.1", Some("10.0.0.2"), true, "::ffff:10.0.0.2"),
            ("fd00::1", Some("fd00::2"), true, "fd00::2"),
            ("10.0.0.1", Some("fd00::2"), true, "127.0.0.1"),
            ("fd00::1", None, true, "::1"),
            ("10.0.0.1", Some("10.0.0.2"), false, "0.0.0.0"),
        ] {
            let new = instead(old.parse().unwrap(), own.map(|own| own.parse().unwrap()), listens);
            assert_eq!(new.to_string(), right);
            assert_eq!(from_words(words(new).into_iter()), Some(new));
        }
    }
}
