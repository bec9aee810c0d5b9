//! Limits on the connections to a daemon's Unix socket, for each user and in all, and connections that close when nothing
//! moves on them. Everybody on the machine may connect: no user may take the daemon's open files from the others.

use std::{
    collections::{BTreeMap, VecDeque},
    future::poll_fn,
    io::{self, Write},
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use thiserror::Error;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{UnixListener, UnixStream},
    time::{Instant, Sleep, sleep_until},
};
use tonic::transport::server::Connected;

/// Between two log lines about refused connections.
const TELL_EVERY: Duration = Duration::from_secs(60);
/// After an error of `accept`, such as a lack of memory, the next try waits for this long.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// The least that a client of HTTP/2 sends at once: the preface and the head of its settings.
const OPENING_BYTES: usize = 24 + 9;

/// Raises this process's limit of open files as far as it may, and returns the new limit.
///
/// # Errors
/// The system refuses it; the limit stays as it was.
pub fn raise_file_limit() -> io::Result<u64> {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?;
    Ok(hard)
}

/// Most connections that may be open at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Of one user. Does not hold for root.
    pub per_user: usize,
    /// Of all users together.
    pub total: usize,
    /// The part of `total` that only root can use.
    pub reserve: usize,
}

impl Limits {
    /// Limits for a process that may open this many files. Most of those are left for its other work.
    pub fn for_files(files: u64) -> Self {
        let total = usize::try_from(files / 4).unwrap_or(usize::MAX).clamp(8, 4096);
        let reserve = total / 8;
        Self { per_user: ((total - reserve) / 2).min(512), total, reserve }
    }
}

/// Why a connection is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum Refused {
    /// The user has too many.
    #[error("too many connections of user {uid}: at most {limit} may be open at a time; wait until some are closed")]
    User {
        /// Who.
        uid: u32,
        /// [`Limits::per_user`].
        limit: usize,
    },
    /// All users together have too many.
    #[error("too many connections of all users: at most {limit} may be open at a time; try again later")]
    All {
        /// [`Limits::total`], without the reserve unless root asks.
        limit: usize,
    },
}

/// Counts open connections by user.
#[derive(Debug)]
struct Tally {
    limits: Limits,
    total: usize,
    users: BTreeMap<u32, usize>,
}

impl Tally {
    fn new(limits: Limits) -> Self {
        Self { limits, total: 0, users: BTreeMap::new() }
    }

    fn add(&mut self, uid: u32) -> Result<(), Refused> {
        let Limits { per_user, total, reserve } = self.limits;
        let open = self.users.get(&uid).copied().unwrap_or(0);
        if uid != 0 && open >= per_user {
            return Err(Refused::User { uid, limit: per_user });
        }
        let limit = if uid == 0 { total } else { total.saturating_sub(reserve) };
        if self.total >= limit {
            return Err(Refused::All { limit });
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

/// Lets connections in as long as there are not too many. Clones share one count.
#[derive(Debug, Clone)]
pub struct Gate {
    tally: Arc<Mutex<Tally>>,
    told: Arc<Mutex<Option<Instant>>>,
}

/// One connection that counts, until this is dropped.
#[derive(Debug)]
pub struct Pass {
    tally: Arc<Mutex<Tally>>,
    uid: u32,
}

impl Drop for Pass {
    fn drop(&mut self) {
        lock(&self.tally).remove(self.uid);
    }
}

/// What is locked here is plain data, whole after a panic too.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Gate {
    /// A gate that nobody has passed yet.
    pub fn new(limits: Limits) -> Self {
        Self { tally: Arc::new(Mutex::new(Tally::new(limits))), told: Arc::default() }
    }

    /// Counts one more connection of a user.
    ///
    /// # Errors
    /// There are too many.
    pub fn enter(&self, uid: u32) -> Result<Pass, Refused> {
        lock(&self.tally).add(uid)?;
        Ok(Pass { tally: self.tally.clone(), uid })
    }

    /// Waits for a connection that may come in. One that may not is sent `refusal` and closed.
    pub async fn accept(&self, listener: &UnixListener, refusal: impl Fn(&str) -> Vec<u8>) -> (UnixStream, Pass) {
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_RETRY).await;
                continue;
            };
            // Without a known peer it is gone already.
            let Ok(peer) = stream.peer_cred() else { continue };
            match self.enter(peer.uid()) {
                Ok(pass) => return (stream, pass),
                Err(refused) => {
                    // It has room for these few bytes, as nothing was sent before; and it does not block.
                    let _ = stream.into_std().and_then(|mut stream| stream.write_all(&refusal(&refused.to_string())));
                }
            }
        }
    }

    /// True at most once a minute: when a refusal is worth a line in the log.
    pub fn should_tell(&self) -> bool {
        let mut told = lock(&self.told);
        let tell = told.is_none_or(|at| at.elapsed() >= TELL_EVERY);
        if tell {
            *told = Some(Instant::now());
        }
        tell
    }
}

/// How long a connection may be silent.
#[derive(Debug, Clone, Copy)]
pub struct Patience {
    /// From its start until the client's first frame is there.
    pub opening: Duration,
    /// Between two moments at which bytes move, in either direction.
    pub idle: Duration,
}

/// A connection of HTTP/2 that counts at a [`Gate`], and fails when nothing moves on it for too long.
#[derive(Debug)]
pub struct Connection<S> {
    stream: S,
    _pass: Pass,
    patience: Patience,
    begun: Instant,
    moved: Instant,
    received: usize,
    alarm: Pin<Box<Sleep>>,
    handle: Handle,
}

/// What others than its server know of a connection, and can do to it.
#[derive(Debug, Clone, Default)]
pub struct Handle(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    ended: AtomicBool,
    trusted: AtomicBool,
    waker: Mutex<Option<Waker>>,
}

impl Handle {
    /// Makes the connection fail now.
    pub fn hang_up(&self) {
        self.0.ended.store(true, Ordering::SeqCst);
        if let Some(waker) = lock(&self.0.waker).take() {
            waker.wake();
        }
    }

    /// The other side has proved who it is: see [`Newcomers`].
    pub fn trust(&self) {
        self.0.trusted.store(true, Ordering::SeqCst);
    }

    /// Waits until [`Handle::hang_up`] is called.
    pub async fn hung_up(&self) {
        poll_fn(|cx| if self.is_hung_up(cx) { Poll::Ready(()) } else { Poll::Pending }).await;
    }

    fn is_hung_up(&self, cx: &Context<'_>) -> bool {
        let mut waker = lock(&self.0.waker);
        if !waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
            *waker = Some(cx.waker().clone());
        }
        self.0.ended.load(Ordering::SeqCst)
    }
}

/// Connections of which nobody knows yet whose they are. There is always room for one more: the oldest has to leave.
#[derive(Debug)]
pub struct Newcomers {
    waiting: VecDeque<Handle>,
    limit: usize,
}

impl Newcomers {
    /// Room for this many.
    pub fn new(limit: usize) -> Self {
        Self { waiting: VecDeque::new(), limit }
    }

    /// Adds a connection.
    pub fn add(&mut self, connection: Handle) {
        self.waiting.push_back(connection);
        if self.waiting.len() > self.limit {
            // The last handle is this one: the connection is closed.
            let is_new = |known: &Handle| !known.0.trusted.load(Ordering::SeqCst) && Arc::strong_count(&known.0) > 1;
            self.waiting.retain(is_new);
        }
        if self.waiting.len() > self.limit
            && let Some(oldest) = self.waiting.pop_front()
        {
            oldest.hang_up();
        }
    }
}

/// What a request's extensions say of its connection.
#[derive(Debug, Clone)]
pub struct Peer<I> {
    /// What the stream itself says.
    pub info: I,
    /// The connection itself.
    pub connection: Handle,
}

impl<S> Connection<S> {
    /// A connection that was just accepted.
    pub fn new(stream: S, pass: Pass, patience: Patience) -> Self {
        let now = Instant::now();
        let alarm = Box::pin(sleep_until(now + patience.opening));
        let (received, handle) = (0, Handle::default());
        Self { stream, _pass: pass, patience, begun: now, moved: now, received, alarm, handle }
    }

    /// The connection as others see it.
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Ready when the connection was silent for too long or is ended from outside.
    fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        if self.handle.is_hung_up(cx) {
            return Poll::Ready(io::Error::new(io::ErrorKind::ConnectionAborted, "the connection was ended"));
        }
        loop {
            let due = if self.received < OPENING_BYTES {
                self.begun + self.patience.opening
            } else {
                self.moved + self.patience.idle
            };
            if Instant::now() >= due {
                return Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, "nothing moved on the connection"));
            }
            // An alarm that is too early is set again when it rings: that is cheaper than at each byte.
            if self.alarm.is_elapsed() || self.alarm.deadline() > due {
                self.alarm.as_mut().reset(due);
            }
            ready!(self.alarm.as_mut().poll(cx));
        }
    }

    fn after<T>(&mut self, result: Poll<io::Result<T>>, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        match result {
            Poll::Pending => self.poll_end(cx).map(Err),
            ready => {
                self.moved = Instant::now();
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
        self.after(result, cx)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Connection<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.after(result, cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.after(result, cx)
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

    const LIMITS: Limits = Limits { per_user: 3, total: 8, reserve: 2 };

    #[test]
    fn each_user_and_all_together_have_a_limit() {
        let user = |uid| Err(Refused::User { uid, limit: 3 });
        let all = |limit| Err(Refused::All { limit });
        // Who comes (or, negative, goes), and what the answer is.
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
            (-0xff, Ok(())), // Nobody of that number is there.
            (0, all(8)),
        ];
        let mut tally = Tally::new(LIMITS);
        for (nth, (who, right)) in rows.into_iter().enumerate() {
            let uid = i32::unsigned_abs(who);
            let got = if who >= 0 { tally.add(uid) } else { Ok(()) };
            if who < 0 {
                tally.remove(uid);
            }
            assert_eq!(got, right, "row {nth}: {who}");
        }
        assert_eq!(tally.users.values().sum::<usize>(), tally.total);
    }

    #[test]
    fn a_pass_counts_until_it_is_dropped() {
        let gate = Gate::new(LIMITS);
        let passes: Vec<Pass> = (0..3).map(|_| gate.enter(7).unwrap()).collect();
        assert_eq!(
            gate.clone().enter(7).unwrap_err().to_string(),
            "too many connections of user 7: at most 3 may be open at a time; wait until some are closed"
        );
        drop(passes);
        gate.enter(7).unwrap();
        assert!(lock(&gate.tally).users.is_empty());
    }

    #[test]
    fn limits_leave_files_for_other_work() {
        for files in [0, 64, 1024, 4096, 20_000, 1 << 20, u64::MAX] {
            let Limits { per_user, total, reserve } = Limits::for_files(files);
            assert!(per_user > 0 && reserve > 0 && 2 * per_user <= total - reserve, "{files}");
            assert!(files < 64 || total as u64 <= files / 4, "{files}");
        }
        assert_eq!(Limits::for_files(20_000), Limits { per_user: 512, total: 4096, reserve: 512 });
    }

    fn connection(patience: Patience) -> (Connection<UnixStream>, UnixStream) {
        let (ours, theirs) = UnixStream::pair().unwrap();
        (Connection::new(ours, Gate::new(LIMITS).enter(7).unwrap(), patience), theirs)
    }

    const SHORT: Duration = Duration::from_millis(40);
    const LONG: Duration = Duration::from_secs(600);

    #[test]
    fn the_oldest_newcomer_makes_room() {
        let mut newcomers = Newcomers::new(2);
        let all: Vec<Handle> = (0..5).map(|_| Handle::default()).collect();
        all[0].trust();
        let ended = || all.iter().map(|one| one.0.ended.load(Ordering::SeqCst)).collect::<Vec<_>>();
        all[..3].iter().for_each(|one| newcomers.add(one.clone()));
        newcomers.add(Handle::default()); // It is closed by now, but the last to come is still known here.
        assert_eq!(ended(), [false; 5]);
        newcomers.add(all[3].clone());
        newcomers.add(all[4].clone());
        assert_eq!(ended(), [false, true, true, false, false]);
    }

    #[tokio::test]
    async fn a_silent_or_slow_opening_ends_the_connection() {
        for bytes in [0, OPENING_BYTES - 1] {
            let (mut connection, mut peer) = connection(Patience { opening: SHORT, idle: LONG });
            peer.write_all(&vec![1; bytes]).await.unwrap();
            let error = connection.read_exact(&mut [0; 100]).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::TimedOut, "after {bytes} bytes");
        }
    }

    #[tokio::test]
    async fn what_moves_in_either_direction_keeps_the_connection() {
        let idle = Duration::from_secs(8);
        let (mut connection, mut peer) = connection(Patience { opening: LONG, idle });
        peer.write_all(&[1; OPENING_BYTES]).await.unwrap();
        connection.read_exact(&mut [0; OPENING_BYTES]).await.unwrap();
        // More than the socket holds, read slowly: all of it takes longer than the connection may be silent.
        let reader = tokio::spawn(async move {
            let (mut got, mut buffer) = (0, vec![0; 64 << 10]);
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
        let (mut connection, _peer) = connection(Patience { opening: LONG, idle: LONG });
        let end = connection.connect_info().connection;
        let reading = tokio::spawn(async move { connection.read_u8().await.unwrap_err().kind() });
        tokio::task::yield_now().await;
        end.hang_up();
        assert_eq!(reading.await.unwrap(), io::ErrorKind::ConnectionAborted);
    }
}
