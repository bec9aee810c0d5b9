//! Carries Raft's messages and snapshots between controllers, over TLS.
//!
//! A message is a length of four bytes, big-endian, followed by that many bytes. A connection carries one request at a
//! time, and returns to a pool after the answer. The first byte of an answer is its [`status`]. A snapshot has a
//! connection of its own, on which each chunk is a message and an empty message marks the end.

use std::{
    collections::BTreeSet,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Waker},
    time::Duration,
};

use gpun_proto::{
    preamble::{Preamble, dial},
    trust::{RemoteStream, Tls},
};
use gpun_raft_store::{
    Bytes, Lane, Member, ServeError, SnapshotStream, Store, Transport, TransportError, TransportFuture,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::oneshot,
    time::{Instant, timeout},
};

use crate::log::app::StateMachine;

/// The largest message. The store's own limit is lower.
const MESSAGE_MAX_BYTES: u32 = 16 << 20;
/// The answering side closes a connection that has been idle for this long.
const SERVER_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The asking side does not reuse a connection that has been idle for this long, which is well before it is closed.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long making a connection may take. The kernel would repeat a lost SYN only after a second.
const DIAL_TIMEOUT: Duration = Duration::from_secs(1);

/// The first byte of an answer. After an error's status, the rest is its text.
mod status {
    pub(super) const OK: u8 = 0;
    pub(super) const FAILED: u8 = 1;
    /// The member no longer takes part in the group.
    pub(super) const STOPPED: u8 = 2;
}

/// The store's transport to the other controllers.
pub(crate) struct RaftTransport {
    tls: Tls,
    pool: ConnectionPool,
    /// The numbers of the controllers that did not answer their last message.
    silent_peers: Mutex<BTreeSet<u64>>,
}

struct PeerConnection {
    address: String,
    lane: Lane,
    stream: RemoteStream,
    idle_since: Instant,
    /// Completes if the cluster's key has changed since the connection was made.
    key_replaced: Pin<Box<dyn Future<Output = ()> + Send>>,
}

impl PeerConnection {
    async fn open(address: String, lane: Lane, tls: &Tls) -> io::Result<Self> {
        let key_replaced = Box::pin(tls.replaced());
        let stream = timeout(DIAL_TIMEOUT, dial(&address, tls, &Preamble::Messages)).await??;
        Ok(Self { address, lane, stream, idle_since: Instant::now(), key_replaced })
    }

    fn is_reusable(&mut self) -> bool {
        self.idle_since.elapsed() < POOL_IDLE_TIMEOUT
            && self.key_replaced.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending()
    }

    async fn exchange(&mut self, request: &[u8]) -> io::Result<Bytes> {
        write_message(&mut self.stream, request).await?;
        read_message(&mut self.stream).await
    }
}

/// The idle connections to all other controllers. Clones share them.
#[derive(Clone, Default)]
struct ConnectionPool(Arc<Mutex<Vec<PeerConnection>>>);

impl ConnectionPool {
    fn lock(&self) -> MutexGuard<'_, Vec<PeerConnection>> {
        self.0.lock()
    }

    fn take(&self, address: &str, lane: Lane) -> Option<PeerConnection> {
        let mut idle = self.lock();
        idle.retain_mut(PeerConnection::is_reusable);
        let index = idle.iter().position(|connection| connection.address == address && connection.lane == lane)?;
        Some(idle.swap_remove(index))
    }

    fn put(&self, connection: PeerConnection) {
        self.lock().push(connection);
    }

    fn close_all_to(&self, address: &str) {
        self.lock().retain(|connection| connection.address != address);
    }
}

impl RaftTransport {
    pub(crate) fn new(tls: Tls) -> Self {
        Self { tls, pool: ConnectionPool::default(), silent_peers: Mutex::default() }
    }

    /// Opens a connection in a task of its own.
    ///
    /// A handshake may take longer than a heartbeat's timeout. If the caller has given up by then, the connection goes
    /// into the pool for the next message.
    async fn connect(&self, address: &str, lane: Lane) -> io::Result<PeerConnection> {
        let address = address.to_owned();
        let tls = self.tls.clone();
        let pool = self.pool.clone();
        let (sender, opened) = oneshot::channel();
        tokio::spawn(async move {
            let result = PeerConnection::open(address, lane, &tls).await;
            if let Err(Ok(unclaimed)) = sender.send(result) {
                pool.put(unclaimed);
            }
        });
        opened.await.map_err(io::Error::other)?
    }

    /// Logs once when a controller falls silent, and once when it answers again.
    fn log_reachability(&self, peer: &Member, answer: &Result<Bytes, TransportError>) {
        let mut silent = self.silent_peers.lock();
        if answer.is_ok() {
            if silent.remove(&peer.node_id) {
                tracing::info!(controller = peer.node_id, "another controller is responding again");
            }
        } else if silent.insert(peer.node_id) {
            tracing::warn!(controller = peer.node_id, address = peer.addr, "another controller is not responding");
        }
    }

    async fn send_request(&self, peer: &Member, lane: Lane, request: &[u8]) -> Result<Bytes, TransportError> {
        let mut connection = match self.pool.take(&peer.addr, lane) {
            Some(connection) => connection,
            None => self.connect(&peer.addr, lane).await.map_err(unreachable)?,
        };
        match connection.exchange(request).await {
            Ok(answer) => {
                connection.idle_since = Instant::now();
                self.pool.put(connection);
                Ok(answer)
            }
            Err(error) => {
                // The other connections to this peer are most likely broken too.
                self.pool.close_all_to(&peer.addr);
                Err(TransportError::Failed(error.to_string()))
            }
        }
    }

    async fn stream_snapshot(&self, peer: &Member, mut chunks: SnapshotStream) -> Result<Bytes, TransportError> {
        let mut stream = dial(&peer.addr, &self.tls, &Preamble::Snapshot).await.map_err(unreachable)?;
        match exchange_snapshot(&mut stream, &mut chunks).await {
            Ok(answer) => decode_answer(answer),
            Err(error) => Err(TransportError::Failed(error.to_string())),
        }
    }
}

impl Transport for RaftTransport {
    fn call<'a>(&'a self, peer: &'a Member, lane: Lane, request: Bytes, longest: Duration) -> TransportFuture<'a> {
        Box::pin(async move {
            let answer = timeout(longest, self.send_request(peer, lane, &request)).await;
            let answer = answer.unwrap_or(Err(TransportError::Timeout));
            self.log_reachability(peer, &answer);
            decode_answer(answer?)
        })
    }

    fn send_snapshot<'a>(&'a self, peer: &'a Member, chunks: SnapshotStream, longest: Duration) -> TransportFuture<'a> {
        Box::pin(async move {
            let answer = timeout(longest, self.stream_snapshot(peer, chunks)).await;
            answer.unwrap_or(Err(TransportError::Timeout))
        })
    }
}

/// Sends all chunks of a snapshot, and returns the answer.
async fn exchange_snapshot(stream: &mut RemoteStream, chunks: &mut SnapshotStream) -> io::Result<Bytes> {
    while let Some(chunk) = chunks.next().await {
        write_message(stream, &chunk?).await?;
    }
    // The empty message tells a complete snapshot from a broken connection.
    write_message(stream, b"").await?;
    read_message(stream).await
}

fn unreachable(error: io::Error) -> TransportError {
    TransportError::Unreachable(error.to_string())
}

fn decode_answer(mut message: Bytes) -> Result<Bytes, TransportError> {
    let status = message.first().copied();
    let body = message.split_off(message.len().min(1));
    match status {
        Some(status::OK) => Ok(body),
        Some(status::STOPPED) => Err(TransportError::Unreachable(String::from_utf8_lossy(&body).into_owned())),
        _ => Err(TransportError::Failed(String::from_utf8_lossy(&body).into_owned())),
    }
}

/// Answers another controller's messages until the connection breaks or stays idle.
pub(crate) async fn serve_messages(store: &Store<StateMachine>, mut stream: RemoteStream) -> io::Result<()> {
    while let Ok(request) = timeout(SERVER_IDLE_TIMEOUT, read_message(&mut stream)).await {
        let answer = store.serve(request?).await;
        write_answer(&mut stream, answer).await?;
    }
    Ok(())
}

/// Receives a snapshot from another controller, and hands it to the store while it arrives.
pub(crate) async fn serve_snapshot(store: &Store<StateMachine>, mut stream: RemoteStream) -> io::Result<()> {
    let (to_store, snapshot) = SnapshotStream::channel();
    let receive = async {
        while let Some(chunk) = read_chunk(&mut stream).await.transpose() {
            let is_broken = chunk.is_err();
            let is_taken = to_store.send(chunk).await;
            if is_broken || !is_taken {
                break;
            }
        }
        // Dropping the sender ends the snapshot for the store.
        drop(to_store);
    };
    let ((), answer) = tokio::join!(receive, store.serve_snapshot(snapshot));
    write_answer(&mut stream, answer).await
}

/// Returns the next chunk of a snapshot, or `None` at its end.
async fn read_chunk(stream: &mut RemoteStream) -> io::Result<Option<Bytes>> {
    let chunk = timeout(SERVER_IDLE_TIMEOUT, read_message(stream)).await??;
    Ok(if chunk.is_empty() { None } else { Some(chunk) })
}

async fn write_answer(stream: &mut RemoteStream, answer: Result<Bytes, ServeError>) -> io::Result<()> {
    let (status, body) = match answer {
        Ok(bytes) => (status::OK, bytes),
        Err(error @ ServeError::Stopped(_)) => (status::STOPPED, error.to_string().into()),
        Err(error) => (status::FAILED, error.to_string().into()),
    };
    write_message(stream, &[&[status], &body[..]].concat()).await
}

/// Writes a message, preceded by its length.
pub(crate) async fn write_message(stream: &mut RemoteStream, message: &[u8]) -> io::Result<()> {
    let length = match u32::try_from(message.len()) {
        Ok(length) if length <= MESSAGE_MAX_BYTES => length,
        _ => return Err(message_too_large()),
    };
    // Length and bytes go into one write, so that a short message is one packet.
    stream.write_all(&[&length.to_be_bytes()[..], message].concat()).await?;
    stream.flush().await
}

/// Reads a message that [`write_message`] has written.
pub(crate) async fn read_message(stream: &mut RemoteStream) -> io::Result<Bytes> {
    let length = stream.read_u32().await?;
    if length > MESSAGE_MAX_BYTES {
        return Err(message_too_large());
    }
    let mut message = vec![0; length as usize];
    stream.read_exact(&mut message).await?;
    Ok(message.into())
}

fn message_too_large() -> io::Error {
    io::Error::other("a message between controllers is too large")
}
