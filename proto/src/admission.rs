//! Limits the connections to a daemon, and closes those that are idle.
//!
//! Every user of the machine may connect, so none must be able to use up the daemon's file descriptors. A [`ConnectionLimiter`]
//! counts connections for each user and in total, and keeps a reserve for root. A [`Connection`] fails when no bytes
//! move for too long. [`AnonymousConnections`] bounds the connections whose user is not known yet.

use std::{
    collections::{BTreeMap, VecDeque},
    future::poll_fn,
    io::{self, Write},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use gpun_host::log::Discard as _;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use parking_lot::Mutex;
use thiserror::Error;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{UnixListener, UnixStream},
    time::{Instant, Sleep, sleep_until},
};
use tonic::transport::server::Connected;

/// Shortest time between two log lines about refused connections.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Pause after `accept` has failed, for example because memory ran out.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The bytes that every HTTP/2 client sends at once: the preface and the header of its settings frame.
const OPENING_BYTES: usize = 24 + 9;

/// Raises this process's limit of open files to the hard limit, and returns it.
pub fn raise_file_limit() -> io::Result<u64> {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?;
    Ok(hard)
}

/// Most connections that may be open at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// The limit for each user except root.
    pub per_user: usize,
    /// The limit for all users together.
    pub total: usize,
    /// The part of `total` that only root can use.
    pub reserve: usize,
}

impl ConnectionLimits {
    /// Returns limits for a process that may open `files` files. Most of those are left for its other work.
    pub fn for_files(files: u64) -> Self {
        let total = usize::try_from(files / 4).unwrap_or(usize::MAX).clamp(8, 4096);
        let reserve = total / 8;
        Self { per_user: ((total - reserve) / 2).min(512), total, reserve }
    }
}

/// The reason why a connection is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum ConnectionRefused {
    #[error("too many connections of user {uid}: at most {limit} may be open at a time; wait until some are closed")]
    User {
        uid: u32,
        /// The value of [`ConnectionLimits::per_user`].
        limit: usize,
    },
    #[error("too many connections in total: at most {limit} may be open at a time; try again later")]
    All {
        /// The value of [`ConnectionLimits::total`], less the reserve unless the user is root.
        limit: usize,
    },
}

/// Counts open connections by user.
#[derive(Debug)]
struct ConnectionCounts {
    limits: ConnectionLimits,
    total: usize,
    users: BTreeMap<u32, usize>,
}

impl ConnectionCounts {
    fn new(limits: ConnectionLimits) -> Self {
        Self { limits, total: 0, users: BTreeMap::new() }
    }

    fn add(&mut self, uid: u32) -> Result<(), ConnectionRefused> {
        let ConnectionLimits { per_user, total, reserve } = self.limits;
        let open = self.users.get(&uid).copied().unwrap_or(0);
        if uid != 0 && open >= per_user {
            return Err(ConnectionRefused::User { uid, limit: per_user });
        }
        let limit = if uid == 0 { total } else { total.saturating_sub(reserve) };
        if self.total >= limit {
            return Err(ConnectionRefused::All { limit });
        }
        self.users.insert(uid, open + 1);
        self.total += 1;
        Ok(())
    }

    fn remove(&mut self, uid: u32) {
        let Some(open) = self.users.get_mut(&uid) else { return };
        *open -= 1;
        if *open == 0 {
            self.users.remove(&uid);
        }
        self.total -= 1;
    }
}

/// Admits connections as long as they are within the [`ConnectionLimits`]. Clones share one count.
#[derive(Debug, Clone)]
pub struct ConnectionLimiter {
    counts: Arc<Mutex<ConnectionCounts>>,
    last_logged: Arc<Mutex<Option<Instant>>>,
}

/// Counts one connection at a [`ConnectionLimiter`] until it is dropped.
#[derive(Debug)]
pub struct ConnectionPermit {
    counts: Arc<Mutex<ConnectionCounts>>,
    uid: u32,
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.counts.lock().remove(self.uid);
    }
}

impl ConnectionLimiter {
    pub fn new(limits: ConnectionLimits) -> Self {
        Self { counts: Arc::new(Mutex::new(ConnectionCounts::new(limits))), last_logged: Arc::default() }
    }

    /// Counts one more connection of a user, unless that would exceed a limit.
    pub fn enter(&self, uid: u32) -> Result<ConnectionPermit, ConnectionRefused> {
        self.counts.lock().add(uid)?;
        Ok(ConnectionPermit { counts: self.counts.clone(), uid })
    }

    /// Waits for a connection that is within the limits. Any other is sent the bytes from `refusal`, and closed.
    pub async fn accept(
        &self,
        listener: &UnixListener,
        refusal: impl Fn(&str) -> Vec<u8>,
    ) -> (UnixStream, ConnectionPermit) {
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
                continue;
            };
            // A connection without credentials has already been closed.
            let Ok(peer) = stream.peer_cred() else { continue };
            match self.enter(peer.uid()) {
                Ok(pass) => return (stream, pass),
                Err(refused) => {
                    // This cannot block: nothing has been sent yet, so the socket has room for a few bytes.
                    stream.into_std().and_then(|mut stream| stream.write_all(&refusal(&refused.to_string()))).log_err();
                }
            }
        }
    }

    /// Returns whether a refusal should be logged, which is the case at most once a minute.
    pub fn should_tell(&self) -> bool {
        let mut last_logged = self.last_logged.lock();
        let is_due = last_logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL);
        if is_due {
            *last_logged = Some(Instant::now());
        }
        is_due
    }
}

/// How long a connection may be silent.
#[derive(Debug, Clone, Copy)]
pub struct IdleTimeouts {
    /// The time from the connection's start until the client's first frame has arrived.
    pub opening: Duration,
    /// The time for which no bytes may move in either direction after that.
    pub idle: Duration,
}

/// A connection that counts at a [`ConnectionLimiter`], and fails when no bytes move on it for too long.
#[derive(Debug)]
pub struct Connection<S> {
    stream: S,
    _pass: ConnectionPermit,
    patience: IdleTimeouts,
    begun: Instant,
    last_activity: Instant,
    received: usize,
    timer: Pin<Box<Sleep>>,
    handle: ConnectionHandle,
}

/// Lets code other than a connection's server close it, or mark it as authenticated.
#[derive(Debug, Clone, Default)]
pub struct ConnectionHandle(Arc<HandleState>);

#[derive(Debug, Default)]
struct HandleState {
    ended: AtomicBool,
    trusted: AtomicBool,
    origin: std::sync::OnceLock<String>,
    waker: Mutex<Option<Waker>>,
}

impl ConnectionHandle {
    /// Makes the connection fail now.
    pub fn hang_up(&self) {
        self.0.ended.store(true, Ordering::SeqCst);
        if let Some(waker) = self.0.waker.lock().take() {
            waker.wake();
        }
    }

    /// Records the name or the address of the machine from which the connection comes. The first value stays.
    pub fn set_origin(&self, origin: &str) {
        self.0.origin.get_or_init(|| origin.to_owned());
    }

    /// Returns what [`Self::set_origin`] has recorded, or an empty text.
    pub fn origin(&self) -> &str {
        self.0.origin.get().map_or("", String::as_str)
    }

    /// Records that the peer has proved who it is, so that [`AnonymousConnections`] no longer closes the connection.
    pub fn trust(&self) {
        self.0.trusted.store(true, Ordering::SeqCst);
    }

    /// Waits until [`ConnectionHandle::hang_up`] is called.
    pub async fn hung_up(&self) {
        poll_fn(|cx| if self.is_hung_up(cx) { Poll::Ready(()) } else { Poll::Pending }).await;
    }

    /// Also registers the task to be woken by [`ConnectionHandle::hang_up`].
    fn is_hung_up(&self, cx: &Context<'_>) -> bool {
        let mut waker = self.0.waker.lock();
        if !waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
            *waker = Some(cx.waker().clone());
        }
        self.0.ended.load(Ordering::SeqCst)
    }
}

/// Bounds the connections that are not authenticated yet. A new one is always accepted, and the oldest is closed for
/// it.
///
/// If new ones were refused instead, anybody could lock all users out by keeping silent connections open.
#[derive(Debug)]
pub struct AnonymousConnections {
    waiting: VecDeque<ConnectionHandle>,
    limit: usize,
}

impl AnonymousConnections {
    /// Creates a set that holds at most `limit` connections.
    pub fn new(limit: usize) -> Self {
        Self { waiting: VecDeque::new(), limit }
    }

    /// Adds a connection, and closes the oldest if that exceeds the limit.
    pub fn add(&mut self, connection: ConnectionHandle) {
        self.waiting.push_back(connection);
        if self.waiting.len() > self.limit {
            // Forget connections that are authenticated by now, or closed, in which case only this handle is left.
            self.waiting.retain(|handle| !handle.0.trusted.load(Ordering::SeqCst) && Arc::strong_count(&handle.0) > 1);
        }
        if self.waiting.len() > self.limit
            && let Some(oldest) = self.waiting.pop_front()
        {
            oldest.hang_up();
        }
    }
}

/// Describes a request's connection. The server puts it into the request's extensions.
#[derive(Debug, Clone)]
pub struct Peer<I> {
    /// The underlying stream's information, such as who the caller is.
    pub info: I,
    pub connection: ConnectionHandle,
}

impl<S> Connection<S> {
    /// Wraps a connection that has just been accepted.
    pub fn new(stream: S, pass: ConnectionPermit, patience: IdleTimeouts) -> Self {
        let now = Instant::now();
        let timer = Box::pin(sleep_until(now + patience.opening));
        let handle = ConnectionHandle::default();
        Self { stream, _pass: pass, patience, begun: now, last_activity: now, received: 0, timer, handle }
    }

    pub fn handle(&self) -> ConnectionHandle {
        self.handle.clone()
    }

    /// Becomes ready when the connection has been silent for too long, or [`ConnectionHandle::hang_up`] is called.
    fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        if self.handle.is_hung_up(cx) {
            return Poll::Ready(io::Error::new(io::ErrorKind::ConnectionAborted, "the connection was ended"));
        }
        loop {
            // This deadline counts from the start, so that a client cannot extend it by sending one byte at a time.
            let due = if self.received < OPENING_BYTES {
                self.begun + self.patience.opening
            } else {
                self.last_activity + self.patience.idle
            };
            if Instant::now() >= due {
                return Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, "the connection was idle for too long"));
            }
            // A timer that is too early is reset only when it fires, which is cheaper than resetting it at each byte.
            if self.timer.is_elapsed() || self.timer.deadline() > due {
                self.timer.as_mut().reset(due);
            }
            ready!(self.timer.as_mut().poll(cx));
        }
    }

    /// Passes on the result of a read or write. Progress restarts the idle time, and waiting checks for the end.
    fn track_activity<T>(&mut self, result: Poll<io::Result<T>>, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        match result {
            Poll::Pending => self.poll_end(cx).map(Err),
            ready => {
                self.last_activity = Instant::now();
                ready
            }
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Connection<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let result = Pin::new(&mut self.stream).poll_read(cx, buf);
        self.received = self.received.saturating_add(buf.filled().len() - before);
        self.track_activity(result, cx)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Connection<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.track_activity(result, cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.track_activity(result, cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl<S: Connected> Connected for Connection<S> {
    type ConnectInfo = Peer<S::ConnectInfo>;

    fn connect_info(&self) -> Self::ConnectInfo {
        Peer { info: self.stream.connect_info(), connection: self.handle() }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    const LIMITS: ConnectionLimits = ConnectionLimits { per_user: 3, total: 8, reserve: 2 };

    #[test]
    fn each_user_and_all_together_have_a_limit() {
        let user = |uid| Err(ConnectionRefused::User { uid, limit: 3 });
        let all = |limit| Err(ConnectionRefused::All { limit });
        // Each row has a uid that connects, or disconnects if it is negative, and the expected result.
        let rows = [
            (7, Ok(())),
            (7, Ok(())),
            (7, Ok(())),
            (7, user(7)),
            (8, Ok(())),
            (8, Ok(())),
            (-7, Ok(())),
            (7, Ok(())),
            (7, user(7)),
            (9, Ok(())),
            (9, all(6)),
            (8, all(6)),
            (0, Ok(())),
            (0, Ok(())),
            (0, all(8)),
            (-7, Ok(())),
            (9, all(6)),
            (0, Ok(())),
            (-0xff, Ok(())), // This user has no connection.
            (0, all(8)),
        ];
        let mut counts = ConnectionCounts::new(LIMITS);
        for (nth, (who, expected)) in rows.into_iter().enumerate() {
            let uid = i32::unsigned_abs(who);
            let got = if who >= 0 { counts.add(uid) } else { Ok(()) };
            if who < 0 {
                counts.remove(uid);
            }
            assert_eq!(got, expected, "row {nth}: {who}");
        }
        assert_eq!(counts.users.values().sum::<usize>(), counts.total);
    }

    #[test]
    fn a_pass_counts_until_it_is_dropped() {
        let gate = ConnectionLimiter::new(LIMITS);
        let passes: Vec<ConnectionPermit> = (0..3).map(|_| gate.enter(7).unwrap()).collect();
        assert_eq!(
            gate.clone().enter(7).unwrap_err().to_string(),
            "too many connections of user 7: at most 3 may be open at a time; wait until some are closed"
        );
        drop(passes);
        gate.enter(7).unwrap();
        assert!(gate.counts.lock().users.is_empty());
    }

    #[test]
    fn limits_leave_files_for_other_work() {
        for files in [0, 64, 1024, 4096, 20_000, 1 << 20, u64::MAX] {
            let ConnectionLimits { per_user, total, reserve } = ConnectionLimits::for_files(files);
            assert!(per_user > 0 && reserve > 0 && 2 * per_user <= total - reserve, "{files}");
            assert!(files < 64 || total as u64 <= files / 4, "{files}");
        }
        assert_eq!(ConnectionLimits::for_files(20_000), ConnectionLimits { per_user: 512, total: 4096, reserve: 512 });
    }

    fn connection(patience: IdleTimeouts) -> (Connection<UnixStream>, UnixStream) {
        let (ours, theirs) = UnixStream::pair().unwrap();
        (Connection::new(ours, ConnectionLimiter::new(LIMITS).enter(7).unwrap(), patience), theirs)
    }

    const SHORT: Duration = Duration::from_millis(40);
    const LONG: Duration = Duration::from_secs(600);

    #[test]
    fn the_oldest_newcomer_makes_room() {
        let mut newcomers = AnonymousConnections::new(2);
        let all: Vec<ConnectionHandle> = (0..5).map(|_| ConnectionHandle::default()).collect();
        all[0].trust();
        let ended = || all.iter().map(|handle| handle.0.ended.load(Ordering::SeqCst)).collect::<Vec<_>>();
        for handle in &all[..3] {
            newcomers.add(handle.clone());
        }
        // This connection is closed at once, so it takes no room.
        newcomers.add(ConnectionHandle::default());
        assert_eq!(ended(), [false; 5]);
        newcomers.add(all[3].clone());
        newcomers.add(all[4].clone());
        assert_eq!(ended(), [false, true, true, false, false]);
    }

    #[tokio::test]
    async fn a_silent_or_slow_opening_ends_the_connection() {
        for bytes in [0, OPENING_BYTES - 1] {
            let (mut connection, mut peer) = connection(IdleTimeouts { opening: SHORT, idle: LONG });
            peer.write_all(&vec![1; bytes]).await.unwrap();
            let error = connection.read_exact(&mut [0; 100]).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::TimedOut, "after {bytes} bytes");
        }
    }

    #[tokio::test]
    async fn what_moves_in_either_direction_keeps_the_connection() {
        let idle = Duration::from_secs(8);
        let (mut connection, mut peer) = connection(IdleTimeouts { opening: LONG, idle });
        peer.write_all(&[1; OPENING_BYTES]).await.unwrap();
        connection.read_exact(&mut [0; OPENING_BYTES]).await.unwrap();
        // More than the socket holds is read slowly, so the whole transfer outlasts the idle timeout.
        let reader = tokio::spawn(async move {
            let mut got = 0;
            let mut buffer = vec![0; 64 << 10];
            while got < 4 << 20 {
                tokio::time::sleep(idle / 40).await;
                got += peer.read(&mut buffer).await.unwrap();
            }
            peer
        });
        let begun = Instant::now();
        connection.write_all(&vec![1; 4 << 20]).await.unwrap();
        assert!(begun.elapsed() > idle);
        let _peer = reader.await.unwrap();
        let error = connection.read_u8().await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn a_connection_can_be_ended_from_outside() {
        let (mut connection, _peer) = connection(IdleTimeouts { opening: LONG, idle: LONG });
        let end = connection.connect_info().connection;
        let reading = tokio::spawn(async move { connection.read_u8().await.unwrap_err().kind() });
        tokio::task::yield_now().await;
        end.hang_up();
        assert_eq!(reading.await.unwrap(), io::ErrorKind::ConnectionAborted);
    }
}
