//! An HTTP/2 connection by `h2`, on a runtime without threads that runs only while its caller waits.

use std::{
    io::{self, Read},
    os::{fd::AsFd, unix::net::UnixStream},
    pin::{Pin, pin},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::{Either, FutureExt, poll_fn, select};
use h2::{Ping, PingPong, client::SendRequest};
use nix::{
    errno::Errno,
    poll::{PollFd, PollFlags, PollTimeout, poll},
};
use tokio::{
    runtime::{self, Handle, Runtime},
    time::sleep,
};
use tokio_util::io::InspectReader;

use super::{CallError, GREETING_WAIT, error::turned_away};

/// How much of an answer the controller may send before the caller has taken it, in bytes.
const WINDOW: u32 = 4 << 20;
/// The largest frame, and the largest headers of an answer, in bytes.
const FRAME_MAX: u32 = 1 << 20;
/// How much of what the server sends first is kept, in bytes: enough for a refusal.
const FIRST_BYTES_MAX: usize = 4096;
/// How long a controller may take to answer a ping.
const PING_WAIT: Duration = Duration::from_millis(1500);

/// How long the controller is waited for.
#[derive(Debug, Clone, Copy)]
pub(super) struct Patience {
    /// For each part of an answer; `None` is unlimited.
    pub longest: Option<Duration>,
    /// Only while it answers pings, since another controller could take over.
    pub pings: bool,
}

pub(super) struct Connection {
    pub sender: SendRequest<Bytes>,
    /// Reads and writes the socket; `None` once the connection has ended.
    driver: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
    pings: Option<PingPong>,
    socket: UnixStream,
    first_bytes: Arc<Mutex<Vec<u8>>>,
    runtime: OwnRuntime,
}

impl Connection {
    /// Sends the preface, and does not wait for the peer's settings.
    pub(super) fn open(stream: &UnixStream) -> Result<Self, CallError> {
        let runtime = OwnRuntime(Some(runtime::Builder::new_current_thread().enable_io().enable_time().build()?));
        let (socket, first_bytes) = (stream.try_clone()?, Arc::<Mutex<Vec<u8>>>::default());
        socket.set_nonblocking(true)?;
        let first = first_bytes.clone();
        let keep = move |bytes: &[u8]| {
            let mut first = first.lock().unwrap_or_else(PoisonError::into_inner);
            let room = FIRST_BYTES_MAX.saturating_sub(first.len());
            first.extend(bytes.iter().take(room));
        };
        let handshake = runtime.block_on(async {
            let stream = InspectReader::new(tokio::net::UnixStream::from_std(stream.try_clone()?)?, keep);
            let mut builder = h2::client::Builder::new();
            builder.initial_window_size(WINDOW).initial_connection_window_size(WINDOW).enable_push(false);
            builder.max_frame_size(FRAME_MAX).max_header_list_size(FRAME_MAX);
            builder.handshake(stream).await.map_err(CallError::of_http2)
        });
        let (sender, mut driver) = handshake.map_err(|error| explain(error, &socket, &first_bytes))?;
        let pings = driver.ping_pong();
        // Each call learns by itself why the connection ended.
        Ok(Self { sender, driver: Some(Box::pin(driver.map(drop))), pings, socket, first_bytes, runtime })
    }

    /// Drives the connection until `work` is done.
    pub(super) fn wait<T: Send>(
        &mut self,
        patience: Patience,
        work: impl Future<Output = Result<T, CallError>> + Send,
    ) -> Result<T, CallError> {
        let Self { driver, pings, socket, runtime, .. } = self;
        let (mut work, socket) = (pin!(work), &*socket);
        let driven = poll_fn(|context| {
            let done = work.as_mut().poll(context);
            if done.is_pending() && driver.as_mut().is_some_and(|driver| driver.as_mut().poll(context).is_ready()) {
                *driver = None;
            }
            done
        });
        let given_up = async {
            let late = silence(socket, patience.longest);
            let dead = unanswered_ping(socket, pings.as_mut().filter(|_| patience.pings));
            select(pin!(late), pin!(dead)).await;
        };
        let result = runtime.block_on(async {
            match select(pin!(driven), pin!(given_up)).await {
                Either::Left((done, _)) => done,
                Either::Right(_) => Err(io::Error::from(io::ErrorKind::TimedOut).into()),
            }
        });
        result.map_err(|error| explain(error, &self.socket, &self.first_bytes))
    }
}

/// Replaces a broken connection by the server's reason, if it gave one. It may have closed before we had written.
fn explain(error: CallError, socket: &UnixStream, first_bytes: &Mutex<Vec<u8>>) -> CallError {
    let mut sent = first_bytes.lock().unwrap_or_else(PoisonError::into_inner).clone();
    if sent.is_empty() {
        let _ = socket.take(FIRST_BYTES_MAX as u64).read_to_end(&mut sent);
    }
    turned_away(&sent).unwrap_or(error)
}

/// Ends after that time, unless something waits to be read: then this process was stopped, not the controller.
async fn silence(socket: &UnixStream, longest: Option<Duration>) {
    let Some(longest) = longest else { return std::future::pending().await };
    sleep(longest).await;
    while first_readable(&[socket], Duration::ZERO).is_some() {
        sleep(longest).await;
    }
}

/// Ends when a ping gets no answer.
async fn unanswered_ping(socket: &UnixStream, pings: Option<&mut PingPong>) {
    let Some(pings) = pings else { return std::future::pending().await };
    loop {
        sleep(GREETING_WAIT).await;
        // This fails while the ping of an earlier wait is under way, whose answer does as well.
        let _ = pings.send_ping(Ping::opaque());
        let pong = poll_fn(|context| pings.poll_pong(context).map(drop));
        if let Either::Right(_) = select(pin!(pong), pin!(silence(socket, Some(PING_WAIT)))).await {
            return;
        }
    }
}

/// The first of the streams on which something can be read within that time.
pub(super) fn first_readable(streams: &[&UnixStream], longest: Duration) -> Option<usize> {
    let mut descriptors: Vec<_> = streams.iter().map(|one| PollFd::new(one.as_fd(), PollFlags::POLLIN)).collect();
    while poll(&mut descriptors, PollTimeout::try_from(longest).unwrap_or(PollTimeout::MAX)) == Err(Errno::EINTR) {}
    descriptors.iter().position(|one| one.any().unwrap_or(false))
}

/// A runtime that may also be used and dropped by a task of another one, where tokio's own would panic.
struct OwnRuntime(Option<Runtime>);

impl OwnRuntime {
    fn block_on<T: Send>(&self, work: impl Future<Output = Result<T, CallError>> + Send) -> Result<T, CallError> {
        let runtime = self.0.as_ref().ok_or(io::Error::from(io::ErrorKind::NotConnected))?;
        if Handle::try_current().is_err() {
            return runtime.block_on(work);
        }
        let ended = std::thread::scope(|scope| scope.spawn(|| runtime.block_on(work)).join());
        ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

impl Drop for OwnRuntime {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}
