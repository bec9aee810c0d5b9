//! Opens a connection to another node's vault. If a firewall keeps it out, the controller has that node call back, and
//! relays the bytes.

use std::io;
use std::net::SocketAddr;
use std::os::unix::net::UnixStream as StdStream;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use gpun_proto::background::background_socket;
use gpun_proto::pb::{FromStep, RelayTo, from_step};
use gpun_proto::step::{first_frame, frame, from_tcp, with_short_path};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;

use super::FRAME_MAX_BYTES;
use super::error::PeerError;

/// How long the direct route is tried alone. A firewall that drops packets shows only by its silence.
const DIRECT_HEAD_START: Duration = Duration::from_millis(500);

/// How long a route may take until the node's challenge has arrived. The relay may have to wait for an election.
const OPEN_TIMEOUT: Duration = Duration::from_secs(15);

/// A way to another node.
enum Route {
    Direct,
    /// Through the controller behind this socket.
    Relayed(PathBuf),
}

impl Route {
    /// Connects to the node at `at`, and reads its challenge.
    async fn open(self, at: SocketAddr) -> io::Result<UnixStream> {
        timeout(OPEN_TIMEOUT, self.connect(at)).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
    }

    async fn connect(self, at: SocketAddr) -> io::Result<UnixStream> {
        let mut stream = match &self {
            Self::Direct => UnixStream::from_std(from_tcp(TcpStream::connect(at).await?.into_std()?)?)?,
            Self::Relayed(socket) => request_relay(socket, at).await?,
        };
        // The challenge is not answered, because a request for an object needs no authentication.
        match first_frame::<FromStep>(&mut stream, FRAME_MAX_BYTES).await.map_err(explain_early_end)?.message {
            Some(from_step::Message::Challenge(_)) => Ok(stream),
            Some(from_step::Message::Busy(why)) => Err(PeerError::Refused(why).into()),
            _ => Err(PeerError::NotANode.into()),
        }
    }
}

/// Connects to the node at `at` by the route that answers first. `relay` is the controller's socket, if there is one.
pub(super) async fn open_any(at: SocketAddr, relay: Option<&Path>) -> io::Result<UnixStream> {
    let mut direct = pin!(Route::Direct.open(at));
    let Some(relay) = relay else { return direct.await };
    let mut relayed = pin!(Route::Relayed(relay.to_path_buf()).open(at));
    if let Ok(opened) = timeout(DIRECT_HEAD_START, &mut direct).await {
        return match opened {
            Ok(connection) => Ok(connection),
            Err(direct_error) => relayed.await.map_err(|error| no_route(direct_error, error)),
        };
    }
    tokio::select! {
        biased;
        opened = &mut direct => match opened {
            Ok(connection) => Ok(connection),
            Err(direct_error) => relayed.await.map_err(|error| no_route(direct_error, error)),
        },
        opened = &mut relayed => match opened {
            Ok(connection) => Ok(connection),
            Err(relay_error) => direct.await.map_err(|error| no_route(error, relay_error)),
        },
    }
}

async fn request_relay(socket: &Path, at: SocketAddr) -> io::Result<UnixStream> {
    let stream = with_short_path(&background_socket(socket), StdStream::connect)
        .or_else(|_| with_short_path(socket, StdStream::connect))?;
    stream.set_nonblocking(true)?;
    let mut stream = UnixStream::from_std(stream)?;
    stream.write_all(&frame(&RelayTo { vault_at: at.to_string(), ..RelayTo::default() })).await?;
    Ok(stream)
}

/// A node that has too many connections closes a new one without a word.
fn explain_early_end(error: io::Error) -> io::Error {
    if error.kind() == io::ErrorKind::UnexpectedEof { PeerError::ClosedBeforeChallenge.into() } else { error }
}

fn no_route(direct: io::Error, relayed: io::Error) -> io::Error {
    PeerError::NoRoute { direct, relayed }.into()
}
