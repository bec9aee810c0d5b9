//! Flow control for the channels of one SSH connection.
//!
//! russh reopens a channel's window whether or not anybody has read from it, and stops the whole connection while one
//! channel's queue is full. A program that writes while it reads, such as `cat`, would then wait for ever.
//!
//! So each channel is emptied at once into a queue of our own. While that queue is long, the channel's window is opened
//! by only two bytes at a time, which slows down this channel without stopping the others. The channels' queues
//! together hold at most 64 MiB. Beyond that, the whole connection stops.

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
pub const WINDOW_BYTES: u32 = 2 << 20;

/// The most bytes that are read from a stream at once.
pub const READ_BYTES: usize = 64 << 10;

/// The window of a channel whose reader is behind. It is the smallest that russh still reopens.
const TRICKLE_WINDOW: u32 = 2;

/// The delay after each packet of a channel whose reader is behind.
const TRICKLE_DELAY: Duration = Duration::from_millis(20);

/// A channel with more unread bytes than this is slowed down.
const BEHIND_BYTES: usize = 4 << 20;

/// The unread bytes at which a connection is stopped. Only a peer that ignores windows, or many stalled channels, get
/// there.
const QUEUED_BYTES_MAX: usize = 64 << 20;

/// The memory that a queued piece takes in addition to its bytes.
const PIECE_OVERHEAD_BYTES: usize = 64;

/// The type code of standard error in SSH's extended data.
const STDERR_CODE: u32 = 1;

/// The queues of one connection. Clones share them.
///
/// Room is counted by semaphores that have one permit for each free byte.
#[derive(Clone)]
pub struct FlowControl {
    connection_room: Arc<Semaphore>,
    channel_rooms: Arc<Mutex<HashMap<ChannelId, Arc<Semaphore>>>>,
}

/// Bytes in a queue. Dropping the piece frees the room that they take.
struct QueuedPiece {
    bytes: Bytes,
    _channel_room: OwnedSemaphorePermit,
    _connection_room: OwnedSemaphorePermit,
}

/// The reading end of a queue.
pub struct QueueReader {
    pieces: UnboundedReceiver<QueuedPiece>,
    /// The unread part of the last piece.
    rest: Bytes,
}

/// The writing end of a queue. Dropping it ends the reader's stream.
struct QueueWriter {
    pieces: UnboundedSender<QueuedPiece>,
    channel_room: Arc<Semaphore>,
    connection_room: Arc<Semaphore>,
}

fn new_room() -> Arc<Semaphore> {
    Arc::new(Semaphore::new(QUEUED_BYTES_MAX))
}

fn new_queue(connection_room: Arc<Semaphore>) -> (QueueWriter, QueueReader) {
    let (sender, receiver) = unbounded_channel();
    let writer = QueueWriter { pieces: sender, channel_room: new_room(), connection_room };
    (writer, QueueReader { pieces: receiver, rest: Bytes::new() })
}

impl QueueWriter {
    /// Waits for room, and appends `bytes`. They are discarded if the reader has been dropped.
    async fn push(&self, bytes: Bytes) {
        let cost = (bytes.len() + PIECE_OVERHEAD_BYTES).min(QUEUED_BYTES_MAX) as u32;
        let Ok(channel_room) = self.channel_room.clone().acquire_many_owned(cost).await else { return };
        let Ok(connection_room) = self.connection_room.clone().acquire_many_owned(cost).await else { return };
        #[expect(clippy::let_underscore_must_use, reason = "the receiver has stopped waiting")]
        let _ = self.pieces.send(QueuedPiece { bytes, _channel_room: channel_room, _connection_room: connection_room });
    }
}

impl Default for FlowControl {
    fn default() -> Self {
        Self { connection_room: new_room(), channel_rooms: Arc::default() }
    }
}

impl FlowControl {
    fn channel_rooms(&self) -> MutexGuard<'_, HashMap<ChannelId, Arc<Semaphore>>> {
        self.channel_rooms.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a task that empties a channel into a queue. Returns the queue's reader, and a future that completes when
    /// the channel is closed.
    pub fn read(&self, id: ChannelId, mut channel: ChannelReadHalf) -> (QueueReader, oneshot::Receiver<()>) {
        let (writer, reader) = new_queue(self.connection_room.clone());
        let (closed_sender, closed) = oneshot::channel();
        self.channel_rooms().insert(id, writer.channel_room.clone());
        let flow = self.clone();
        tokio::spawn(async move {
            let mut writer = Some(writer);
            loop {
                match (channel.wait().await, &writer) {
                    (Some(ChannelMsg::Data { data }), Some(writer)) => writer.push(data).await,
                    (Some(ChannelMsg::Eof), _) => writer = None,
                    (Some(ChannelMsg::Close) | None, _) => break,
                    _ => {}
                }
            }
            flow.channel_rooms().remove(&id);
            drop(closed_sender);
        });
        (reader, closed)
    }

    /// Copies between a channel and a stream until both directions have ended, and then closes the channel.
    pub async fn carry(self, channel: Channel<impl ChannelSide>, stream: impl AsyncRead + AsyncWrite) {
        let (channel_reader, output) = channel.split();
        let (stream_reader, mut stream_writer) = tokio::io::split(stream);
        let (input, closed) = self.read(output.id(), channel_reader);
        let to_stream = async {
            #[expect(clippy::let_underscore_must_use, reason = "the peer may have closed the connection")]
            let _ = tokio::io::copy_buf(&mut BufReader::with_capacity(READ_BYTES, input), &mut stream_writer).await;
            #[expect(clippy::let_underscore_must_use, reason = "the peer may have closed the connection")]
            let _ = stream_writer.shutdown().await;
        };
        let to_channel = async {
            tokio::select! {
                            sent = send(stream_reader, &output, false) => {
                                #[expect(clippy::let_underscore_must_use, reason = "the peer may have closed the connection")]
            let _ = if sent.is_ok() { output.eof().await } else { output.close().await };
                            }
                            _ = closed => {}
                        }
        };
        tokio::join!(to_stream, to_channel);
        #[expect(clippy::let_underscore_must_use, reason = "the peer may have closed the connection")]
        let _ = output.close().await;
    }

    fn is_behind(&self, id: ChannelId) -> bool {
        self.channel_rooms().get(&id).is_some_and(|room| QUEUED_BYTES_MAX - room.available_permits() > BEHIND_BYTES)
    }

    /// Returns the size to which a channel's window is reopened. Call it from russh's `adjust_window`.
    pub fn window(&self, id: ChannelId) -> u32 {
        if self.is_behind(id) { TRICKLE_WINDOW } else { WINDOW_BYTES }
    }

    /// Waits briefly if the channel is being slowed down, so that its tiny packets do not keep both ends busy. Await it
    /// whenever `data` has arrived.
    pub async fn pace(&self, id: ChannelId, data: &[u8]) {
        if data.len() <= TRICKLE_WINDOW as usize && self.is_behind(id) {
            tokio::time::sleep(TRICKLE_DELAY).await;
        }
    }
}

/// russh's message type for either side of a connection, the server or the client.
pub trait ChannelSide: From<(ChannelId, ChannelMsg)> + Send + Sync + 'static {}

impl ChannelSide for russh::server::Msg {}

impl ChannelSide for russh::client::Msg {}

/// Sends all that can be read to a channel: as standard error if `is_error` is set, otherwise as ordinary data.
pub async fn send(
    mut from: impl AsyncRead + Unpin,
    to: &ChannelWriteHalf<impl ChannelSide>,
    is_error: bool,
) -> io::Result<()> {
    let mut buffer = BytesMut::new();
    loop {
        buffer.reserve(READ_BYTES);
        if from.read_buf(&mut buffer).await? == 0 {
            return Ok(());
        }
        let piece = buffer.split().freeze();
        let sent = if is_error { to.extended_data_bytes(STDERR_CODE, piece).await } else { to.data_bytes(piece).await };
        sent.map_err(io::Error::other)?;
    }
}

/// Starts a task that reads ahead from the stream that carries a connection. A job cannot be saved while input waits
/// for one of its steps, and russh reads nothing while it cannot write.
pub fn read_ahead(mut from: impl AsyncRead + Unpin + Send + 'static) -> QueueReader {
    let (writer, reader) = new_queue(new_room());
    tokio::spawn(async move {
        let mut buffer = BytesMut::new();
        while !writer.pieces.is_closed() {
            buffer.reserve(READ_BYTES);
            let Ok(1..) = from.read_buf(&mut buffer).await else { break };
            writer.push(buffer.split().freeze()).await;
        }
    });
    reader
}

impl AsyncRead for QueueReader {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        while self.rest.is_empty() {
            let Some(piece) = ready!(self.pieces.poll_recv(context)) else { return Poll::Ready(Ok(())) };
            self.rest = piece.bytes;
        }
        let count = self.rest.len().min(to.remaining());
        to.put_slice(&self.rest.split_to(count));
        Poll::Ready(Ok(()))
    }
}
