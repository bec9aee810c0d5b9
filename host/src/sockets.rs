//! Hands over the sockets on which users reach the cluster. They belong to the controller, and while it is down a
//! node's daemon takes its place.
//!
//! A controller always replaces what it finds, and a node's daemon replaces only a socket on which nobody listens. Both
//! hold a [`SocketsLock`], so a controller cannot come between the daemon's check and its replacement.
//!
//! A controller that hangs keeps listening. The daemon then *sets its sockets aside* under other names, which also tells
//! the clients that are connected to them. The controller takes them back when it runs again.

use std::{
    fs::{self, File, OpenOptions, Permissions, TryLockError},
    io,
    os::fd::AsRawFd,
    os::unix::{
        fs::{MetadataExt, OpenOptionsExt, PermissionsExt},
        net::UnixDatagram,
    },
    path::{Path, PathBuf},
    time::Duration,
};

use tokio::{
    io::AsyncReadExt,
    net::{UnixListener, UnixStream},
    time::{sleep, timeout},
};

use crate::{file::ignore_not_found, log::Discard as _};

/// The Unix socket of a controller, below its cluster's folder.
pub const CONTROLLER_SOCKET: &str = "ctl.sock";

/// The Unix socket that leads to the depot, below a cluster's folder.
pub const DEPOT_SOCKET: &str = "depot.sock";

/// The Unix socket of the REST interface, below a cluster's folder.
pub const REST_SOCKET: &str = "rest.sock";

/// The controller's socket, in the cluster's folder, for relaying to steps on nodes that cannot be reached directly.
pub const RELAY_SOCKET: &str = "relay.sock";

/// Users cannot open this file, and so cannot hold the lock.
const LOCK_FILE: &str = "sockets.lock";

/// A controller that runs closes each connection to this socket at once.
const ALIVE_SOCKET: &str = "alive.sock";
const USER_SOCKETS: [&str; 4] = [CONTROLLER_SOCKET, RELAY_SOCKET, DEPOT_SOCKET, REST_SOCKET];
const HANG_TIMEOUT: Duration = Duration::from_secs(3);
const TAKE_BACK_INTERVAL: Duration = Duration::from_millis(500);

/// The right to replace the sockets of a folder. Hold it only for that moment.
#[derive(Debug)]
pub struct SocketsLock {
    folder: PathBuf,
    file: File,
}

impl SocketsLock {
    /// Takes the lock, and waits for it if needed.
    pub fn take(folder: &Path) -> io::Result<Self> {
        let file = open_lock_file(folder)?;
        file.lock()?;
        Ok(Self { folder: folder.to_owned(), file })
    }

    /// Takes the lock, unless another process has it.
    pub fn try_take(folder: &Path) -> io::Result<Option<Self>> {
        let file = open_lock_file(folder)?;
        match file.try_lock() {
            Ok(()) => Ok(Some(Self { folder: folder.to_owned(), file })),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// Listens on the socket `name`, open to every user. A client finds either the former socket or the finished new
    /// one.
    pub fn listen(&self, name: &str) -> io::Result<UnixListener> {
        let path = self.folder.join(name);
        let unfinished = path.with_extension("new");
        ignore_not_found(fs::remove_file(&unfinished))?;
        let listener = UnixListener::bind(&unfinished)?;
        fs::set_permissions(&unfinished, Permissions::from_mode(0o666))?;
        fs::rename(unfinished, path)?;
        Ok(listener)
    }
}

impl Drop for SocketsLock {
    fn drop(&mut self) {
        // Closing is not enough while a child between fork and exec has the file too.
        self.file.unlock().log_err();
    }
}

fn open_lock_file(folder: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(folder.join(LOCK_FILE))
}

/// Returns whether the socket is missing, or was left by a process that has ended.
pub fn is_abandoned(socket: &Path) -> bool {
    // A listener would pass a real connection on to the leader. It never sees this datagram connection, which fails
    // with EPROTOTYPE.
    let tried = with_short_path(socket, |path| UnixDatagram::unbound()?.connect(path));
    tried.is_err_and(|error| matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused))
}

fn aside(socket: &Path) -> PathBuf {
    socket.with_extension("hung")
}

/// Returns the task with which a controller shows that it runs, and takes back the sockets that were set aside.
///
/// Call this before the controller listens for users.
pub fn show_liveness(folder: &Path) -> io::Result<impl Future<Output = ()> + use<>> {
    let listener = SocketsLock::take(folder)?.listen(ALIVE_SOCKET)?;
    fs::set_permissions(folder.join(ALIVE_SOCKET), Permissions::from_mode(0o600))?;
    for name in USER_SOCKETS {
        ignore_not_found(fs::remove_file(aside(&folder.join(name))))?;
    }
    let folder = folder.to_owned();
    Ok(async move {
        loop {
            let answered = timeout(TAKE_BACK_INTERVAL, listener.accept()).await.map_or(Ok(()), |probe| probe.map(drop));
            if let Err(error) = answered.and_then(|()| take_back(&folder)) {
                tracing::debug!(%error, "cannot show that the controller runs; retrying");
                sleep(TAKE_BACK_INTERVAL).await;
            }
        }
    })
}

fn take_back(folder: &Path) -> io::Result<()> {
    for socket in USER_SOCKETS.map(|name| folder.join(name)) {
        if aside(&socket).exists()
            && let Some(_lock) = SocketsLock::try_take(folder)?
        {
            fs::rename(aside(&socket), socket)?;
        }
    }
    Ok(())
}

/// Sets the sockets of the folder's controller aside if it hangs, so that they count as abandoned.
pub async fn set_aside_if_hung(folder: &Path) -> io::Result<()> {
    let sockets = USER_SOCKETS.map(|name| folder.join(name));
    let in_place = || sockets.iter().filter(|socket| !aside(socket).exists());
    let probe = async { UnixStream::connect(folder.join(ALIVE_SOCKET)).await?.read_u8().await };
    if in_place().next().is_none() || timeout(HANG_TIMEOUT, probe).await.is_ok() {
        return Ok(());
    }
    let Some(_lock) = SocketsLock::try_take(folder)? else { return Ok(()) };
    tracing::warn!("this machine's controller hangs; its users go to the other controllers");
    in_place().try_for_each(|socket| ignore_not_found(fs::rename(socket, aside(socket))))
}

/// Tells a client that the controller to which it has connected hangs.
#[derive(Debug, Clone)]
pub struct HangWatch {
    aside: PathBuf,
    inode: Option<u64>,
}

impl HangWatch {
    /// Call this before connecting to `socket`.
    pub fn of(socket: &Path) -> Self {
        Self { aside: aside(socket), inode: fs::metadata(socket).ok().map(|found| found.ino()) }
    }

    pub fn is_set_aside(&self) -> bool {
        fs::metadata(&self.aside).is_ok_and(|found| Some(found.ino()) == self.inode)
    }
}

/// Calls `act` with a short path to a socket, because a socket's address cannot hold a long one. The path leads through
/// an open descriptor of the socket's folder.
pub fn with_short_path<T>(path: &Path, act: impl FnOnce(PathBuf) -> io::Result<T>) -> io::Result<T> {
    let (Some(folder), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::Error::other("the socket's path has no folder"));
    };
    let folder = File::open(folder)?;
    act(Path::new(&format!("/proc/self/fd/{}", folder.as_raw_fd())).join(name))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_socket_is_abandoned_only_while_nobody_listens_under_its_name() {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("a.sock");
        assert!(is_abandoned(&socket));

        let lock = SocketsLock::take(folder.path()).unwrap();
        assert!(SocketsLock::try_take(folder.path()).unwrap().is_none());
        let replaced = lock.listen("a.sock").unwrap();
        let listener = lock.listen("a.sock").unwrap();
        drop(lock);
        assert!(SocketsLock::try_take(folder.path()).unwrap().is_some());

        assert!(!is_abandoned(&socket));
        tokio::task::yield_now().await;
        assert!(listener.accept().now_or_never().is_none(), "the check makes no connection");
        drop(listener);
        assert!(is_abandoned(&socket));
        drop(replaced);
    }
}
