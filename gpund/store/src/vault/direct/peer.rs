//! The client of another node's vault. The other node is not trusted: each answer has a size limit and a deadline.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use blake3::Hash;
use gpun_host::log::Discard as _;
use gpun_proto::pb::{StepObject, ToStep, to_step};
use gpun_proto::step::frame;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::time::{Instant, timeout};

use super::error::PeerError;
use super::route::open_any;
use super::{NO_OBJECT, OBJECT_FOLLOWS, OBJECT_TIMEOUT};
use crate::vault::error::SilentSource;
use crate::vault::secret::SecretName;
use crate::vault::{CHUNKS, LISTS, object_limit};

/// Most requests of a series that are sent ahead of the answer that is being read.
const UNANSWERED_MAX: usize = 64;

/// How long an unused connection stays open. A relayed one occupies a place at the controller.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// For how long a failure to connect is reported to further requests, so that those that waited do not each try again.
const FAILURE_LIFETIME: Duration = Duration::from_millis(500);

/// The object that a node has sent, or `None` if it has answered without one.
type Answer = Option<Vec<u8>>;

/// A client of the vault of one other node. Its clones share one connection.
///
/// Requests are pipelined, so a caller fills the link by having several under way.
#[derive(Clone, Debug)]
pub(crate) struct VaultPeer {
    at: SocketAddr,
    relay: Option<PathBuf>,
    state: Arc<Mutex<PeerState>>,
}

#[derive(Debug)]
enum PeerState {
    Unconnected,
    Connected(Transport),
    Failed { at: Instant, why: String },
}

/// The queue of the task that runs the connection.
#[derive(Clone, Debug)]
struct Transport(mpsc::Sender<QueuedRequest>);

#[derive(Debug)]
struct QueuedRequest {
    request: StepObject,
    waiter: oneshot::Sender<io::Result<Answer>>,
}

impl VaultPeer {
    /// Creates a client without connecting yet. `relay` is the controller's socket for relays.
    pub(crate) fn new(at: SocketAddr, relay: Option<&Path>) -> Self {
        Self { at, relay: relay.map(Path::to_path_buf), state: Arc::new(Mutex::new(PeerState::Unconnected)) }
    }

    /// Fetches an object as it is stored, without verifying it.
    ///
    /// Fails with `NotFound` if the node does not have it, and with `TimedOut` if the node does not answer but may
    /// later.
    pub(crate) async fn get(&self, kind: &str, name: &Hash) -> io::Result<Vec<u8>> {
        let request = StepObject { name: name.as_bytes().to_vec(), list: kind == LISTS, ..StepObject::default() };
        let at = self.at;
        match self.exchange(request).await {
            Ok(Some(object)) => Ok(object),
            Ok(None) => {
                // An earlier try may have removed a damaged object from a shared vault.
                let why = format!("the node that saved it, at {at}, no longer has it: it was deleted, or was damaged");
                Err(io::Error::new(io::ErrorKind::NotFound, why))
            }
            Err(why) => Err(self.unreachable(&why)),
        }
    }

    /// Tells the node to remove a list that nobody needs any more.
    pub(crate) async fn forget(&self, list: &SecretName) -> io::Result<()> {
        self.exchange(StepObject { forget: list.removal_token().to_vec(), ..list_request(list) }).await.map(drop)
    }

    /// Asks the node to stay until [`VaultPeer::confirm_copy`]. Returns false unless it has agreed.
    pub(crate) async fn announce_copy(&self, list: &SecretName, job: u32) -> bool {
        let answer = self.exchange(StepObject { copied_later_for: job, ..list_request(list) }).await;
        matches!(answer, Ok(Some(object)) if object.is_empty())
    }

    /// Tells the node that this one has a durable copy of a checkpoint.
    pub(crate) async fn confirm_copy(&self, list: &SecretName) -> io::Result<()> {
        let answer = self.exchange(StepObject { is_copied: true, ..list_request(list) }).await;
        answer.map(drop).map_err(|why| self.unreachable(&why))
    }

    fn unreachable(&self, why: &io::Error) -> io::Error {
        SilentSource(format!("the node that saved it, at {}, does not answer: {why}", self.at)).into()
    }

    /// Sends a request and returns its answer. If the connection breaks, tries once more on a new one.
    pub(super) async fn exchange(&self, request: StepObject) -> io::Result<Answer> {
        let transport = self.transport().await?;
        match transport.exchange(request.clone()).await {
            Err(error) if error.kind() != io::ErrorKind::TimedOut => self.transport().await?.exchange(request).await,
            answer => answer,
        }
    }

    /// Returns the open transport, or else connects. A recent failure to connect is returned without another try.
    async fn transport(&self) -> io::Result<Transport> {
        let mut state = self.state.lock().await;
        match &*state {
            PeerState::Connected(transport) if transport.is_open() => return Ok(transport.clone()),
            PeerState::Failed { at, why } if at.elapsed() < FAILURE_LIFETIME => {
                return Err(PeerError::FailedRecently(why.clone()).into());
            }
            _ => {}
        }
        let connected = Transport::connect(self.at, self.relay.as_deref()).await;
        *state = match &connected {
            Ok(transport) => PeerState::Connected(transport.clone()),
            Err(error) => PeerState::Failed { at: Instant::now(), why: error.to_string() },
        };
        connected
    }
}

impl Transport {
    async fn connect(at: SocketAddr, relay: Option<&Path>) -> io::Result<Self> {
        let stream = open_any(at, relay).await?;
        let (queue, requests) = mpsc::channel(UNANSWERED_MAX);
        tokio::spawn(run_series(stream, requests));
        Ok(Self(queue))
    }

    fn is_open(&self) -> bool {
        !self.0.is_closed()
    }

    /// Sends a request and returns its answer. After an error the transport is no longer open.
    async fn exchange(&self, request: StepObject) -> io::Result<Answer> {
        let (waiter, answer) = oneshot::channel();
        self.0.send(QueuedRequest { request, waiter }).await.map_err(|_| PeerError::ConnectionBroke)?;
        let answer = tokio::select! {
            biased;
            answer = answer => answer.unwrap_or_else(|_| Err(PeerError::ConnectionBroke.into())),
            // A request that is queued just as the task ends is neither answered nor dropped.
            () = self.0.closed() => Err(PeerError::ConnectionBroke.into()),
        };
        if answer.is_err() {
            // The task is about to end, and a second try must not find its queue.
            self.0.closed().await;
        }
        answer
    }
}

/// Runs a connection until it fails, has been idle for long, or its [`VaultPeer`] is dropped.
async fn run_series(mut stream: UnixStream, requests: mpsc::Receiver<QueuedRequest>) {
    let (from, to) = stream.split();
    let (sent, unanswered) = mpsc::channel(UNANSWERED_MAX);
    tokio::select! {
        () = send_requests(requests, to, sent) => {}
        () = receive_answers(unanswered, from) => {}
    }
}

async fn send_requests(
    mut requests: mpsc::Receiver<QueuedRequest>,
    mut to: impl AsyncWrite + Unpin,
    sent: mpsc::Sender<QueuedRequest>,
) {
    while let Some(queued) = requests.recv().await {
        let bytes = request_frame(StepObject { begins_series: true, ..queued.request.clone() });
        // The request is passed on first, so that its deadline also covers a node that does not read.
        if sent.send(queued).await.is_err() || to.write_all(&bytes).await.is_err() {
            return;
        }
    }
}

async fn receive_answers(mut unanswered: mpsc::Receiver<QueuedRequest>, mut from: impl AsyncRead + Unpin) {
    while let Ok(Some(queued)) = timeout(IDLE_TIMEOUT, unanswered.recv()).await {
        let answer = within_object_timeout(read_answer(&mut from, size_limit(&queued.request))).await;
        let has_failed = answer.is_err();
        // The caller may have stopped waiting.
        queued.waiter.send(answer).ignore_closed();
        if has_failed {
            return;
        }
    }
}

/// Reads one answer of a series, whose object may have at most `limit` bytes.
async fn read_answer(from: &mut (impl AsyncRead + Unpin), limit: u64) -> io::Result<Answer> {
    if !read_has_object(from).await? {
        return Ok(None);
    }
    let size = from.read_u64_le().await.map_err(|_| PeerError::ConnectionBroke)?;
    if size > limit {
        return Err(PeerError::ObjectTooLarge.into());
    }
    let object = read_at_most(from, size).await?;
    if (object.len() as u64) < size { Err(PeerError::ConnectionBroke.into()) } else { Ok(Some(object)) }
}

/// Reads the first byte of an answer.
async fn read_has_object(from: &mut (impl AsyncRead + Unpin)) -> io::Result<bool> {
    match from.read_u8().await.map_err(|_| PeerError::ConnectionBroke)? {
        OBJECT_FOLLOWS => Ok(true),
        NO_OBJECT => Ok(false),
        _ => Err(PeerError::InvalidAnswer.into()),
    }
}

/// Reads `size` bytes, or fewer if the connection ends. Beyond a chunk's size, memory is taken only as bytes arrive.
async fn read_at_most(from: &mut (impl AsyncRead + Unpin), size: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(size.min(object_limit(CHUNKS)) as usize);
    from.take(size).read_to_end(&mut bytes).await?;
    Ok(bytes)
}

async fn within_object_timeout(answer: impl Future<Output = io::Result<Answer>>) -> io::Result<Answer> {
    timeout(OBJECT_TIMEOUT, answer).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

fn list_request(list: &SecretName) -> StepObject {
    StepObject { name: list.public_name().as_bytes().to_vec(), list: true, ..StepObject::default() }
}

fn request_frame(request: StepObject) -> Vec<u8> {
    frame(&ToStep { message: Some(to_step::Message::Object(request)) })
}

/// Returns the size of the longest object that may answer a request.
fn size_limit(request: &StepObject) -> u64 {
    if request.forget.is_empty() { object_limit(if request.list { LISTS } else { CHUNKS }) } else { 0 }
}
