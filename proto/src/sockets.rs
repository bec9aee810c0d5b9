//! Hands over the sockets on which users reach the cluster. They belong to the controller, and while it is down a
//! node's daemon takes its place.
//!
//! A controller always replaces what it finds, and a node's daemon replaces only a socket on which nobody listens. Both
//! hold a [`SocketsLock`], so a controller cannot come between the daemon's check and its replacement.

use std::{
    fs::{self, File, OpenOptions, Permissions, TryLockError},
    io,
    os::unix::{
        fs::{OpenOptionsExt, PermissionsExt},
        net::UnixDatagram,
    },
    path::{Path, PathBuf},
};

use tokio::net::UnixListener;

use crate::{file::ignore_not_found, step::with_short_path};

/// Users cannot open this file, and so cannot hold the lock.
const LOCK_FILE: &str = "sockets.lock";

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
        let _ = self.file.unlock();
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
