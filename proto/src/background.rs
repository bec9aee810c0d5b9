//! Makes the connections that carry checkpoints yield to a lab's other traffic.
//!
//! Nothing here limits a rate, so an idle link is used in full. A network or a kernel that does not know a mark treats
//! the connection like any other.
//!
//! Of Linux's queueing disciplines, `cake` honours the DSCP, and `pfifo_fast`, `prio` and `fq` (from Linux 6.7) the
//! socket's priority. `fq_codel` gives each connection an equal share.

use std::{
    ffi::OsString,
    fs,
    os::fd::AsFd,
    path::{Path, PathBuf},
};

use gpun_host::log::Discard as _;
use nix::sys::socket::{setsockopt, sockopt};

use crate::step::SOCKET_FOLDER;

/// The traffic class of IP whose DSCP is 1, "lower effort" (RFC 8622).
const LOWER_EFFORT: i32 = 1 << 2;

/// Linux's `TC_PRIO_BULK`, which the queueing disciplines with priority bands send last.
const BULK_PRIORITY: i32 = 2;

/// The congestion controls that slow down when the delay grows, the preferred one first.
const YIELDING_CONTROLS: [&str; 2] = ["lp", "cdg"];

pub(crate) const SMALL_BUFFER_BYTES: usize = 8 << 10;
const LARGE_BUFFER_BYTES: usize = 256 << 10;

const LOADED_CONTROLS_FILE: &str = "/proc/sys/net/ipv4/tcp_available_congestion_control";

/// The precedence of a connection's bytes on the network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrafficClass {
    Normal,
    /// The connection carries checkpoints: many bytes, which give way to all others.
    Background,
}

impl TrafficClass {
    /// Applies the class to what a TCP socket sends. An option that the kernel refuses is left out.
    pub fn apply_to(self, socket: &impl AsFd) {
        if self == Self::Normal {
            return;
        }
        // An IPv6 socket may have an IPv4 peer, so both marks are set.
        setsockopt(socket, sockopt::Ipv4Tos, &LOWER_EFFORT).log_err();
        setsockopt(socket, sockopt::Ipv6TClass, &LOWER_EFFORT).log_err();
        // The priority comes after the marks, because `IP_TOS` resets it.
        setsockopt(socket, sockopt::Priority, &BULK_PRIORITY).log_err();
        // Naming any other control would make the kernel load a module on the owner's machine.
        if let Some(control) = yielding_control(&fs::read_to_string(LOADED_CONTROLS_FILE).unwrap_or_default()) {
            setsockopt(socket, sockopt::TcpCongestion, &OsString::from(control)).log_err();
        }
    }

    /// Returns the size of the buffer with which one direction of such a connection is copied. One to the depot carries
    /// many bytes in either class.
    pub fn buffer_bytes(self, is_for_depot: bool) -> usize {
        if self == Self::Background || is_for_depot { LARGE_BUFFER_BYTES } else { SMALL_BUFFER_BYTES }
    }
}

/// Returns the best yielding congestion control in the kernel's list of loaded ones.
fn yielding_control(loaded: &str) -> Option<&'static str> {
    YIELDING_CONTROLS.into_iter().find(|control| loaded.split_whitespace().any(|name| name == *control))
}

/// Returns the path of the socket that leads to the same service as `socket` in the cluster's folder, but as
/// [`TrafficClass::Background`].
///
/// Only a node daemon that forwards users to a controller has it. If it does not answer, connect to `socket`.
pub fn background_socket(socket: &Path) -> PathBuf {
    let mut name = OsString::from("background-");
    name.push(socket.file_name().unwrap_or_default());
    socket.with_file_name(SOCKET_FOLDER).join(name)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use nix::sys::socket::getsockopt;

    use super::*;

    #[test]
    fn only_background_traffic_is_marked() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        for (class, expected) in [(TrafficClass::Normal, (0, 0)), (TrafficClass::Background, (1, BULK_PRIORITY))] {
            let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            class.apply_to(&socket);
            let dscp = getsockopt(&socket, sockopt::Ipv4Tos).unwrap() >> 2;
            assert_eq!((dscp, getsockopt(&socket, sockopt::Priority).unwrap()), expected, "{class:?}");
        }
    }

    #[test]
    fn a_congestion_control_is_chosen_only_if_it_is_loaded() {
        let rows = [("", None), ("reno cubic bbr\n", None), ("reno cdg\n", Some("cdg")), ("cdg lp\n", Some("lp"))];
        for (loaded, expected) in rows {
            assert_eq!(yielding_control(loaded), expected, "{loaded}");
        }
    }
}
