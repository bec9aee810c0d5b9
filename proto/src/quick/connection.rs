//! An HTTP/2 connection for blocking callers. It uses `h2` on a runtime without threads, which runs only while the
//! caller waits.
//!
//! tonic's channel does not suit: its keep-alive takes a client that was stopped, or blocked by a full pipe, for a dead
//! controller.

use std::{
    io::{self, Read},
    os::{fd::AsFd, unix::net::UnixStream},
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::{Either, FutureExt, poll_fn, select};
use gpun_host::log::Discard as _;
use h2::{Ping, PingPong, client::SendRequest};
use nix::{
    errno::Errno,
    poll::{PollFd, PollFlags, PollTimeout, poll},
};
use parking_lot::Mutex;
use tokio::{
    runtime::{self, Handle, Runtime},
    time::sleep,
};
use tokio_util::io::InspectReader;

use super::{CallError, GREETING_WAIT, error::parse_rejection};

/// How much of an answer the controller may send before the caller has taken it, in bytes.
const WINDOW_BYTES: u32 = 4 << 20;
/// The largest frame, and the largest headers of an answer, in bytes.
const FRAME_MAX_BYTES: u32 = 1 << 20;
/// How many of the server's first bytes are kept. This is enough for a refusal.
const FIRST_BYTES_MAX: usize = 4096;
/// How long a controller may take to answer a ping.
const PING_TIMEOUT: Duration = Duration::from_millis(1500);

/// The conditions under which the client stops waiting for the controller.
#[derive(Debug, Clone, Copy)]
pub(super) struct WaitLimits {
    /// The longest wait for each part of an answer. `None` means unlimited.
    pub longest: Option<Duration>,
    /// Give up when a ping is not answered, because another controller could take over.
    pub pings: bool,
}

pub(super) struct Connection {
    pub sender: SendRequest<Bytes>,
    /// Reads and writes the socket; `None` once the connection has ended.
    driver: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
    pings: Option<PingPong>,
    socket: UnixStream,
    /// The first bytes from the server, in which [`explain_failure`] looks for a refusal.
    first_bytes: Arc<Mutex<Vec<u8>>>,
    runtime: NestableRuntime,
}

impl Connection {
    /// Sends the preface, and does not wait for the peer's settings.
    pub(super) fn open(stream: &UnixStream) -> Result<Self, CallError> {
        let runtime = NestableRuntime(Some(runtime::Builder::new_current_thread().enable_io().enable_time().build()?));
        let socket = stream.try_clone()?;
        socket.set_nonblocking(true)?;
        let first_bytes = Arc::<Mutex<Vec<u8>>>::default();
        let recorded = first_bytes.clone();
        let handshake = runtime.block_on(async {
            let stream = tokio::net::UnixStream::from_std(stream.try_clone()?)?;
            let stream = InspectReader::new(stream, move |bytes: &[u8]| record_first_bytes(&recorded, bytes));
            let mut builder = h2::client::Builder::new();
            builder.initial_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES).enable_push(false);
            builder.max_frame_size(FRAME_MAX_BYTES).max_header_list_size(FRAME_MAX_BYTES);
            builder.handshake(stream).await.map_err(CallError::of_http2)
        });
        let (sender, mut driver) = handshake.map_err(|error| explain_failure(error, &socket, &first_bytes))?;
        let pings = driver.ping_pong();
        // The driver's result is dropped, because each call learns by itself why the connection ended.
        Ok(Self { sender, driver: Some(Box::pin(driver.map(drop))), pings, socket, first_bytes, runtime })
    }

    /// Drives the connection until `work` is done.
    pub(super) fn wait<T: Send>(
        &mut self,
        limits: WaitLimits,
        work: impl Future<Output = Result<T, CallError>> + Send,
    ) -> Result<T, CallError> {
        let Self { driver, pings, socket, runtime, .. } = self;
        let mut work = pin!(work);
        let socket = &*socket;
        let driven = poll_fn(|context| {
            let done = work.as_mut().poll(context);
            if done.is_pending() && driver.as_mut().is_some_and(|driver| driver.as_mut().poll(context).is_ready()) {
                *driver = None;
            }
            done
        });
        let given_up = async {
            let late = silence(socket, limits.longest);
            let dead = unanswered_ping(socket, if limits.pings { pings.as_mut() } else { None });
            select(pin!(late), pin!(dead)).await;
        };
        let result = runtime.block_on(async {
            match select(pin!(driven), pin!(given_up)).await {
                Either::Left((done, _)) => done,
                Either::Right(_) => Err(io::Error::from(io::ErrorKind::TimedOut).into()),
            }
        });
        result.map_err(|error| explain_failure(error, &self.socket, &self.first_bytes))
    }
}

fn record_first_bytes(first_bytes: &Mutex<Vec<u8>>, received: &[u8]) {
    let mut first_bytes = first_bytes.lock();
    let room = FIRST_BYTES_MAX.saturating_sub(first_bytes.len());
    first_bytes.extend(received.iter().take(room));
}

/// Replaces an error by the server's reason for turning the client away, if it sent one. The server may have closed the
/// connection before anything was written, so the reason may still be unread.
fn explain_failure(error: CallError, socket: &UnixStream, first_bytes: &Mutex<Vec<u8>>) -> CallError {
    let mut sent = first_bytes.lock().clone();
    if sent.is_empty() {
        socket.take(FIRST_BYTES_MAX as u64).read_to_end(&mut sent).log_err();
    }
    parse_rejection(&sent).unwrap_or(error)
}

/// Completes after `longest`, unless input is waiting then. That would mean that this process was stopped, and not the
/// controller.
async fn silence(socket: &UnixStream, longest: Option<Duration>) {
    let Some(longest) = longest else { return std::future::pending().await };
    sleep(longest).await;
    while first_readable(&[socket], Duration::ZERO).is_some() {
        sleep(longest).await;
    }
}

/// Completes when a ping gets no answer.
async fn unanswered_ping(socket: &UnixStream, pings: Option<&mut PingPong>) {
    let Some(pings) = pings else { return std::future::pending().await };
    loop {
        sleep(GREETING_WAIT).await;
        // This fails while the ping of an earlier wait is outstanding, but the answer to that one serves as well.
        pings.send_ping(Ping::opaque()).log_err();
        let pong = poll_fn(|context| pings.poll_pong(context).map(drop));
        if let Either::Right(_) = select(pin!(pong), pin!(silence(socket, Some(PING_TIMEOUT)))).await {
            return;
        }
    }
}

/// Returns the index of the first stream that becomes readable within `longest`.
pub(super) fn first_readable(streams: &[&UnixStream], longest: Duration) -> Option<usize> {
    let mut descriptors: Vec<_> = streams.iter().map(|stream| PollFd::new(stream.as_fd(), PollFlags::POLLIN)).collect();
    while poll(&mut descriptors, PollTimeout::try_from(longest).unwrap_or(PollTimeout::MAX)) == Err(Errno::EINTR) {}
    descriptors.iter().position(|descriptor| descriptor.any().unwrap_or(false))
}

/// A runtime that can be used and dropped inside a task of another runtime, where tokio's own would panic.
struct NestableRuntime(Option<Runtime>);

impl NestableRuntime {
    fn block_on<T: Send>(&self, work: impl Future<Output = Result<T, CallError>> + Send) -> Result<T, CallError> {
        let runtime = self.0.as_ref().ok_or(io::Error::from(io::ErrorKind::NotConnected))?;
        if Handle::try_current().is_err() {
            return runtime.block_on(work);
        }
        let ended = std::thread::scope(|scope| scope.spawn(|| runtime.block_on(work)).join());
        ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

impl Drop for NestableRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
