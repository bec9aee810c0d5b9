//! Accepts HTTP at `rest_address`, on every member. TLS ends here, and only the leader reads the requests.

use std::{
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use gpun_proto::{
    admission::{AnonymousConnections, ConnectionHandle},
    http::TlsAcceptor,
    trust::bridge,
};
use tokio::{
    net::{TcpListener, TcpStream, UnixStream},
    time::{sleep, timeout},
};

use super::{callers::Destination, listeners::Listeners};
use crate::api::http::REQUEST_TIMEOUT;

/// The pause after an error of `bind` or `accept`, or with the certificate.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Listens on an address as soon as it is free. If several controllers share a machine, one has it at a time.
///
/// `service` names the purpose of the address in the log.
pub(crate) async fn listen(address: SocketAddr, service: &str) -> TcpListener {
    let mut has_warned = false;
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => return listener,
            Err(error) if !has_warned => {
                tracing::warn!(%address, %error, "cannot listen for {service}; retrying");
                has_warned = true;
            }
            Err(_) => {}
        }
        sleep(RETRY_INTERVAL).await;
    }
}

async fn wait_for_certificate(certificate: &Path, key: &Path) -> TlsAcceptor {
    let mut has_warned = false;
    loop {
        match gpun_proto::http::acceptor(certificate, key) {
            Ok(acceptor) => return acceptor,
            Err(error) if !has_warned => {
                tracing::error!(%error, "cannot use rest_certificate; rest_address stays closed until it is corrected");
                has_warned = true;
            }
            Err(_) => {}
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Accepts connections to `rest_address`, for ever. `tls` has the files of the certificate and of its key.
pub(crate) async fn serve(listeners: Arc<Listeners>, address: SocketAddr, tls: Option<(PathBuf, PathBuf)>) {
    let tls = match tls {
        Some((certificate, key)) => Some(wait_for_certificate(&certificate, &key).await),
        None => None,
    };
    let listener = listen(address, "HTTP").await;
    // No gate counts a connection during its handshake. If there are too many of those, the oldest is closed.
    let mut handshakes = AnonymousConnections::new(listeners.limits.total / 4);
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(RETRY_INTERVAL).await;
            continue;
        };
        let handshake = ConnectionHandle::default();
        handshakes.add(handshake.clone());
        tokio::spawn(serve_connection(listeners.clone(), stream, tls.clone(), handshake));
    }
}

async fn serve_connection(
    listeners: Arc<Listeners>,
    stream: TcpStream,
    tls: Option<TlsAcceptor>,
    handshake: ConnectionHandle,
) {
    let origin = stream.peer_addr().map(|address| address.ip().to_canonical().to_string()).unwrap_or_default();
    let opened = tokio::select! {
        opened = into_plain_stream(stream, tls) => opened,
        () = handshake.hung_up() => return,
    };
    drop(handshake);
    if let Ok(stream) = opened {
        listeners.serve_http(stream, Destination::RestAddress, origin).await;
    }
}

/// Does the TLS handshake, if TLS is configured, and returns a stream that carries the plain text.
///
/// It is a Unix stream, so that the listeners can route it or pass it on like a local user's connection.
async fn into_plain_stream(stream: TcpStream, tls: Option<TlsAcceptor>) -> io::Result<UnixStream> {
    stream.set_nodelay(true)?;
    match tls {
        Some(tls) => bridge(timeout(REQUEST_TIMEOUT, tls.accept(stream)).await??),
        None => bridge(stream),
    }
}
