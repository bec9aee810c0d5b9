//! How the consensus talks: one message at a time on a connection, and connections that are kept for the next.

use std::{
    collections::BTreeSet,
    io,
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Waker},
    time::Duration,
};

use gpun_proto::{
    errand::{Errand, dial},
    trust::{Far, Tls},
};
use gpun_raft_store::{
    Bytes, Lane, Member, ServeError, SnapshotStream, Store, Transport, TransportError, TransportFuture,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::oneshot,
    time::{Instant, timeout},
};

use crate::log::app::App;

/// Largest message, in bytes: the store's own are smaller.
const MESSAGE_MAX: u32 = 16 << 20;
/// A connection that nobody used for so long is closed by who answers...
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// ...and not used again well before that by who asks.
const KEEP: Duration = Duration::from_secs(30);

/// How long a connection may take to be made. The kernel would try again only after a second.
const DIAL_WAIT: Duration = Duration::from_secs(1);

/// How an answer begins.
mod answer {
    pub const GOOD: u8 = 0;
    pub const FAILED: u8 = 1;
    /// The member takes no part any more.
    pub const STOPPED: u8 = 2;
}

/// The way to the other controllers.
pub struct Wire {
    tls: Tls,
    kept: Arc<Mutex<Vec<Kept>>>,
    /// Those that did not answer when they were last asked.
    silent: Mutex<BTreeSet<u64>>,
}

struct Kept {
    address: String,
    lane: Lane,
    stream: Far,
    since: Instant,
    /// Ends when the cluster's key has changed since the connection was made.
    outdated: Pin<Box<dyn Future<Output = ()> + Send>>,
}

impl Kept {
    fn is_good(&mut self) -> bool {
        self.since.elapsed() < KEEP && self.outdated.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending()
    }
}

impl Wire {
    /// No connections yet.
    pub fn new(tls: Tls) -> Self {
        Self { tls, kept: Arc::default(), silent: Mutex::default() }
    }

    fn take(&self, address: &str, lane: Lane) -> Option<Kept> {
        let mut kept = self.kept.lock().unwrap_or_else(PoisonError::into_inner);
        kept.retain_mut(Kept::is_good);
        let at = kept.iter().position(|one| one.address == address && one.lane == lane)?;
        Some(kept.swap_remove(at))
    }

    /// A connection that comes too late for this message is kept for the next: a handshake may take longer than a heartbeat may.
    async fn connect(&self, address: &str, lane: Lane) -> io::Result<Kept> {
        let (address, tls, kept) = (address.to_owned(), self.tls.clone(), self.kept.clone());
        let (made, connection) = oneshot::channel();
        tokio::spawn(async move {
            let outdated = Box::pin(tls.replaced());
            let stream = timeout(DIAL_WAIT, dial(&address, &tls, &Errand::Messages)).await;
            let stream = stream.unwrap_or_else(|late| Err(late.into()));
            let new = stream.map(|stream| Kept { address, lane, stream, since: Instant::now(), outdated });
            if let Err(Ok(late)) = made.send(new) {
                kept.lock().unwrap_or_else(PoisonError::into_inner).push(late);
            }
        });
        connection.await.map_err(io::Error::other)?
    }

    /// The others are most likely broken too.
    fn forget(&self, address: &str) {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner).retain(|one| one.address != address);
    }

    /// Says it once when a controller falls silent, and once when it answers again.
    fn note(&self, peer: &Member, answers: bool) {
        let mut silent = self.silent.lock().unwrap_or_else(PoisonError::into_inner);
        if answers && silent.remove(&peer.node_id) {
            tracing::info!(controller = peer.node_id, "another controller answers again");
        } else if !answers && silent.insert(peer.node_id) {
            tracing::warn!(controller = peer.node_id, address = peer.addr, "another controller does not answer");
        }
    }

    async fn ask(&self, peer: &Member, lane: Lane, request: &[u8]) -> Result<Bytes, TransportError> {
        let mut connection = match self.take(&peer.addr, lane) {
            Some(connection) => connection,
            None => self.connect(&peer.addr, lane).await.map_err(unreachable)?,
        };
        let talk = async {
            write_message(&mut connection.stream, request).await?;
            read_message(&mut connection.stream).await
        };
        let answer = talk.await.map_err(|error| {
            self.forget(&peer.addr);
            TransportError::Failed(error.to_string())
        })?;
        self.kept.lock().unwrap_or_else(PoisonError::into_inner).push(Kept { since: Instant::now(), ..connection });
        read_answer(answer)
    }

    async fn hand_over(&self, peer: &Member, mut chunks: SnapshotStream) -> Result<Bytes, TransportError> {
        let mut stream = dial(&peer.addr, &self.tls, &Errand::Snapshot).await.map_err(unreachable)?;
        let talk = async {
            while let Some(chunk) = chunks.next().await {
                write_message(&mut stream, &chunk?).await?;
            }
            // Without this last one the other side knows that the stream broke.
            write_message(&mut stream, b"").await?;
            read_message(&mut stream).await
        };
        read_answer(talk.await.map_err(|error: io::Error| TransportError::Failed(error.to_string()))?)
    }
}

impl Transport for Wire {
    fn call<'a>(&'a self, peer: &'a Member, lane: Lane, request: Bytes, longest: Duration) -> TransportFuture<'a> {
        Box::pin(async move {
            let answer = timeout(longest, self.ask(peer, lane, &request)).await.unwrap_or(Err(TransportError::Timeout));
            self.note(peer, answer.is_ok());
            answer
        })
    }

    fn send_snapshot<'a>(&'a self, peer: &'a Member, chunks: SnapshotStream, longest: Duration) -> TransportFuture<'a> {
        Box::pin(
            async move { timeout(longest, self.hand_over(peer, chunks)).await.unwrap_or(Err(TransportError::Timeout)) },
        )
    }
}

fn unreachable(error: io::Error) -> TransportError {
    TransportError::Unreachable(error.to_string())
}

fn read_answer(mut message: Bytes) -> Result<Bytes, TransportError> {
    let kind = message.first().copied();
    let rest = message.split_off(message.len().min(1));
    let words = || String::from_utf8_lossy(&rest).into_owned();
    match kind {
        Some(answer::GOOD) => Ok(rest),
        Some(answer::STOPPED) => Err(TransportError::Unreachable(words())),
        _ => Err(TransportError::Failed(words())),
    }
}

/// Answers another controller's messages for as long as it sends some.
pub async fn serve_messages(store: &Store<App>, mut stream: Far) -> io::Result<()> {
    while let Ok(request) = timeout(SILENCE_MAX, read_message(&mut stream)).await {
        reply(&mut stream, store.serve(request?).await).await?;
    }
    Ok(())
}

/// Takes a snapshot from another controller.
pub async fn serve_snapshot(store: &Store<App>, mut stream: Far) -> io::Result<()> {
    let (chunks, snapshot) = SnapshotStream::channel();
    let feed = async {
        loop {
            match timeout(SILENCE_MAX, read_message(&mut stream)).await.unwrap_or_else(|late| Err(late.into())) {
                Ok(last) if last.is_empty() => break,
                Ok(chunk) => {
                    if !chunks.send(Ok(chunk)).await {
                        break;
                    }
                }
                Err(error) => {
                    chunks.send(Err(error)).await;
                    break;
                }
            }
        }
        drop(chunks);
    };
    let ((), answer) = tokio::join!(feed, store.serve_snapshot(snapshot));
    reply(&mut stream, answer).await
}

async fn reply(stream: &mut Far, answer: Result<Bytes, ServeError>) -> io::Result<()> {
    let (kind, words) = match answer {
        Ok(bytes) => (answer::GOOD, bytes),
        Err(error @ ServeError::Stopped(_)) => (answer::STOPPED, error.to_string().into()),
        Err(error) => (answer::FAILED, error.to_string().into()),
    };
    write_message(stream, &[&[kind], &words[..]].concat()).await
}

/// Writes bytes with their length.
pub async fn write_message(stream: &mut Far, message: &[u8]) -> io::Result<()> {
    let length = u32::try_from(message.len()).ok().filter(|length| *length <= MESSAGE_MAX);
    let length = length.ok_or_else(|| io::Error::other("a message of the consensus is too large"))?;
    // In one write: a short message is one packet.
    stream.write_all(&[&length.to_be_bytes()[..], message].concat()).await?;
    stream.flush().await
}

/// Reads what [`write_message`] wrote.
pub async fn read_message(stream: &mut Far) -> io::Result<Bytes> {
    let length = stream.read_u32().await?;
    if length > MESSAGE_MAX {
        return Err(io::Error::other("a message of the consensus is too large"));
    }
    let mut message = vec![0; length as usize];
    stream.read_exact(&mut message).await?;
    Ok(message.into())
}
