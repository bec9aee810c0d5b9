//! Lets commands write after the SIGTERM that ends their job.
//!
//! That signal also ends the connections. A program that prints a line before it saves its work would die of SIGPIPE.
//! So the server keeps a second reader of each output, and discards what arrives there before it exits.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use tokio::net::unix::pipe;
use tokio::task::JoinSet;

/// How long an output outlasts its channel. The client's node may get the signal before this one.
pub(crate) const LINGER: Duration = Duration::from_secs(3);

static READERS: Mutex<Vec<Weak<OwnedFd>>> = Mutex::new(Vec::new());

/// Returns a second reader of a pipe, which [`readers`] lists until it is dropped.
pub(crate) fn keep(output: BorrowedFd<'_>) -> io::Result<Arc<OwnedFd>> {
    let reader = Arc::new(output.try_clone_to_owned()?);
    let mut readers = READERS.lock().unwrap_or_else(PoisonError::into_inner);
    readers.retain(|other| other.strong_count() > 0);
    readers.push(Arc::downgrade(&reader));
    Ok(reader)
}

pub(crate) fn readers() -> Vec<Arc<OwnedFd>> {
    READERS.lock().unwrap_or_else(PoisonError::into_inner).iter().filter_map(Weak::upgrade).collect()
}

/// Reads all pipes to their ends.
pub(crate) async fn discard(readers: Vec<Arc<OwnedFd>>) -> io::Result<()> {
    let mut tasks = JoinSet::new();
    for reader in readers {
        let mut pipe = pipe::Receiver::from_owned_fd(reader.try_clone()?)?;
        tasks.spawn(async move { tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await });
    }
    tasks.join_all().await.into_iter().try_for_each(|copied| copied.map(drop))
}
