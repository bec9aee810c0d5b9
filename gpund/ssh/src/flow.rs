//! Flow control for the channels of one connection.
//!
//! russh opens a channel's window again whether or not anybody has read from it, and stops the whole connection while one channel's
//! queue is full. A program that writes while it reads, such as `cat`, would then wait for ever. So each channel is emptied into a
//! queue of ours, and while that is long the window is opened by only [`TRICKLE`] bytes at a time.

use std::collections::HashMap;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use russh::{Channel, ChannelId, ChannelMsg, ChannelReadHalf, ChannelWriteHalf};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, ReadBuf};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

/// The window of a channel whose reader keeps up, in bytes.
pub const WINDOW: u32 = 2 << 20;

/// The smallest window that russh still opens again.
const TRICKLE: u32 = 2;

/// Between two of them.
const PAUSE: Duration = Duration::from_millis(20);

/// Unread bytes from which a channel is slowed down.
const LONG: usize = 4 << 20;

/// Unread bytes of a connection at which it is stopped. Only a peer that ignores windows, or many stalled channels, get there.
const MOST: usize = 64 << 20;

/// What a piece takes besides its bytes.
const PIECE_COST: usize = 64;

/// Bytes that are read at once.
pub const PIECE: usize = 64 << 10;

/// A piece, and the room that it takes. Its channel's count of unread bytes falls when it is dropped.
type Piece = (Bytes, [OwnedSemaphorePermit; 2]);

/// The queues of a connection.
#[derive(Clone)]
pub struct Flow {
    room: Arc<Semaphore>,
    channels: Arc<Mutex<HashMap<ChannelId, Arc<Semaphore>>>>,
}

/// Reads from a queue.
pub struct Input {
    pieces: UnboundedReceiver<Piece>,
    rest: Bytes,
}

struct Queue {
    pieces: UnboundedSender<Piece>,
    rooms: [Arc<Semaphore>; 2],
}

impl Queue {
    fn new(shared: Arc<Semaphore>) -> (Self, Input) {
        let (sender, pieces) = unbounded_channel();
        (Self { pieces: sender, rooms: [Arc::new(Semaphore::new(MOST)), shared] }, Input { pieces, rest: Bytes::new() })
    }

    /// What nobody reads any more is dropped.
    async fn push(&self, bytes: Bytes) {
        let cost = (bytes.len() + PIECE_COST).min(MOST) as u32;
        let [own, shared] = self.rooms.clone().map(|room| room.acquire_many_owned(cost));
        if let (Ok(own), Ok(shared)) = (own.await, shared.await) {
            let _ = self.pieces.send((bytes, [own, shared]));
        }
    }
}

impl Default for Flow {
    fn default() -> Self {
        Self { room: Arc::new(Semaphore::new(MOST)), channels: Arc::default() }
    }
}

impl Flow {
    fn channels(&self) -> MutexGuard<'_, HashMap<ChannelId, Arc<Semaphore>>> {
        self.channels.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Empties a channel from now on. Gives its bytes, and a future that ends when the channel is closed.
    pub fn read(&self, id: ChannelId, mut channel: ChannelReadHalf) -> (Input, oneshot::Receiver<()>) {
        let ((queue, input), (closing, closed)) = (Queue::new(self.room.clone()), oneshot::channel());
        self.channels().insert(id, queue.rooms[0].clone());
        let flow = self.clone();
        tokio::spawn(async move {
            let mut queue = Some(queue);
            loop {
                match (channel.wait().await, &queue) {
                    (Some(ChannelMsg::Data { data }), Some(queue)) => queue.push(data).await,
                    (Some(ChannelMsg::Eof), _) => queue = None,
                    (Some(ChannelMsg::Close) | None, _) => break,
                    _ => {}
                }
            }
            flow.channels().remove(&id);
            drop(closing);
        });
        (input, closed)
    }

    /// Joins a channel and a stream, until both directions have ended.
    pub async fn carry(self, channel: Channel<impl Side>, stream: impl AsyncRead + AsyncWrite) {
        let ((from, output), (reader, mut writer)) = (channel.split(), tokio::io::split(stream));
        let (input, closed) = self.read(output.id(), from);
        let inward = async {
            let _ = tokio::io::copy_buf(&mut BufReader::with_capacity(PIECE, input), &mut writer).await;
            let _ = writer.shutdown().await;
        };
        let outward = async {
            tokio::select! {
                sent = send(reader, &output, false) => drop(if sent.is_ok() { output.eof().await } else { output.close().await }),
                _ = closed => {}
            }
        };
        tokio::join!(inward, outward);
        let _ = output.close().await;
    }

    fn is_behind(&self, id: ChannelId) -> bool {
        self.channels().get(&id).is_some_and(|room| MOST - room.available_permits() > LONG)
    }

    /// The answer to russh's `adjust_window`.
    pub fn window(&self, id: ChannelId) -> u32 {
        if self.is_behind(id) { TRICKLE } else { WINDOW }
    }

    /// To be awaited when data has come, so that a channel that is slowed down does not keep both ends busy.
    pub async fn pace(&self, id: ChannelId, data: &[u8]) {
        if data.len() <= TRICKLE as usize && self.is_behind(id) {
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// russh's type of messages, of a server or of a client.
pub trait Side: From<(ChannelId, ChannelMsg)> + Send + Sync + 'static {}

impl Side for russh::server::Msg {}

impl Side for russh::client::Msg {}

/// Sends all that can be read, as data or as standard error.
///
/// # Errors
/// It cannot be read, or the channel is closed.
pub async fn send(
    mut from: impl AsyncRead + Unpin,
    to: &ChannelWriteHalf<impl Side>,
    is_error: bool,
) -> io::Result<()> {
    let mut buffer = BytesMut::new();
    loop {
        buffer.reserve(PIECE);
        if from.read_buf(&mut buffer).await? == 0 {
            return Ok(());
        }
        let piece = buffer.split().freeze();
        let sent = if is_error { to.extended_data_bytes(1, piece).await } else { to.data_bytes(piece).await };
        sent.map_err(io::Error::other)?;
    }
}

/// Reads ahead from the stream that carries a connection. A step's job cannot be saved while its input waits, and russh reads nothing
/// while it cannot write.
pub fn read_ahead(mut from: impl AsyncRead + Unpin + Send + 'static) -> Input {
    let (queue, input) = Queue::new(Arc::new(Semaphore::new(MOST)));
    tokio::spawn(async move {
        let mut buffer = BytesMut::new();
        while !queue.pieces.is_closed() {
            buffer.reserve(PIECE);
            let Ok(1..) = from.read_buf(&mut buffer).await else { break };
            queue.push(buffer.split().freeze()).await;
        }
    });
    input
}

impl AsyncRead for Input {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        while self.rest.is_empty() {
            let Some((bytes, _)) = ready!(self.pieces.poll_recv(context)) else { return Poll::Ready(Ok(())) };
            self.rest = bytes;
        }
        let count = self.rest.len().min(to.remaining());
        to.put_slice(&self.rest.split_to(count));
        Poll::Ready(Ok(()))
    }
}
