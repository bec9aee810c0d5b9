//! Dialling a controller: over its Unix socket on the same machine, over TCP from a node.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    path::{Path, PathBuf},
    time::Duration,
};

use hyper_util::rt::TokioIo;
use thiserror::Error;
use tokio::net::{TcpSocket, UnixStream};
use tonic::transport::{Channel, Endpoint, Uri};
use tower::service_fn;

use crate::{
    MESSAGE_MAX_BYTES,
    pb::controller_client::ControllerClient,
    pb::node_link_client::NodeLinkClient,
    trust::{Purpose, Tls},
};

/// Longest wait for a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a controller could not be reached.
#[derive(Debug, Error)]
#[error("no controller answers at {at}")]
pub struct ConnectError {
    /// Where it was looked for.
    pub at: String,
    /// The cause.
    #[source]
    pub source: Box<dyn std::error::Error + Send + Sync>,
}

/// Connects to the controller behind a Unix socket.
///
/// # Errors
/// Nothing listens there, or the caller may not connect.
pub async fn connect_local(socket: &Path) -> Result<ControllerClient<Channel>, ConnectError> {
    let at = socket.display().to_string();
    let path = socket.to_path_buf();
    let channel = Endpoint::from_static("http://controller")
        .connect_timeout(CONNECT_TIMEOUT)
        .connect_with_connector(service_fn(move |_: Uri| dial(path.clone())))
        .await
        .map_err(|error| ConnectError { at, source: error.into() })?;
    Ok(ControllerClient::new(channel)
        .max_decoding_message_size(MESSAGE_MAX_BYTES)
        .max_encoding_message_size(MESSAGE_MAX_BYTES))
}

async fn dial(path: PathBuf) -> io::Result<TokioIo<UnixStream>> {
    Ok(TokioIo::new(UnixStream::connect(path).await?))
}

/// Connects a node to the controller at `address` (`host:port`).
///
/// # Errors
/// Nothing listens there, or somebody who is no controller of this cluster.
pub async fn connect_link(address: &str, tls: &Tls) -> Result<NodeLinkClient<Channel>, ConnectError> {
    let fail = |source: Box<dyn std::error::Error + Send + Sync>| ConnectError { at: address.to_owned(), source };
    let (tls, to) = (tls.clone(), address.to_owned());
    let dial = service_fn(move |_: Uri| {
        let (tls, to) = (tls.clone(), to.clone());
        async move { tls.dial(&to, Purpose::Node).await.map(TokioIo::new) }
    });
    let channel = Endpoint::from_static("http://controller")
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(Duration::from_secs(10))
        .keep_alive_timeout(Duration::from_secs(10))
        .connect_with_connector(dial)
        .await
        .map_err(|error| fail(error.into()))?;
    Ok(NodeLinkClient::new(channel)
        .max_decoding_message_size(MESSAGE_MAX_BYTES)
        .max_encoding_message_size(MESSAGE_MAX_BYTES))
}

/// This machine's address on the way to another.
///
/// # Errors
/// There is no way.
pub fn own_address(towards: SocketAddr) -> io::Result<IpAddr> {
    let any: IpAddr = if towards.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    // Nothing is sent: the kernel only chooses a way.
    let way = UdpSocket::bind((any, 0))?;
    way.connect(towards)?;
    Ok(way.local_addr()?.ip())
}

/// True if the address is one of this machine, and nothing listens there. A refused connection does not prove that: a firewall
/// may have refused it.
pub fn is_vacant(address: &str) -> bool {
    let Ok(address) = address.parse::<SocketAddr>() else { return false };
    let is_own = address.ip().is_loopback() || own_address(address).is_ok_and(|own| own == address.ip());
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() };
    // Bound in this way, and not listening, it keeps no controller from starting.
    is_own && socket.and_then(|socket| socket.set_reuseaddr(true).and_then(|()| socket.bind(address))).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_own_address_without_a_listener_is_vacant() {
        // Not 127.0.0.1: another test may get the port there.
        let listener = std::net::TcpListener::bind("127.39.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        assert!(!is_vacant(&address));
        drop(listener);
        assert!(is_vacant(&address));
        assert!(!is_vacant("192.0.2.1:6817") && !is_vacant("head:6817"));
    }
}
