//! A connection, and who is at its other end: found out before a service hears of it.

use std::{
    io,
    net::IpAddr,
    pin::Pin,
    task::{Context, Poll},
};

use gpun_core::command::Identity;
use nix::errno::Errno;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::UnixStream,
};
use tonic::transport::server::Connected;

use crate::trust::{Far, Who};

/// The connection. What a service hears of it is who it is.
#[derive(Debug)]
pub struct Known<S, I> {
    stream: S,
    who: I,
}

/// A user's.
pub type UserStream = Known<UnixStream, User>;

/// A user who calls, as the kernel said: here, or on the machine that passes the connection on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    /// Who.
    pub who: Identity,
    /// The lent machine that says so. Its owner may say anything, so it is believed only about the jobs that run there.
    pub lent: Option<String>,
}

/// The name that this machine has for a user's number. It may wait for a directory server.
///
/// # Errors
/// The directory cannot tell.
pub fn local_name(uid: u32) -> io::Result<Option<String>> {
    match nix::unistd::User::from_uid(uid.into()) {
        Ok(user) => Ok(user.map(|user| user.name)),
        // What some sources, and a missing file, answer for "not found".
        Err(Errno::ENOENT | Errno::ESRCH) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// A node's.
pub type NodeStream = Known<Far, Node>;

/// A node that dials.
#[derive(Debug, Clone)]
pub struct Node {
    /// As its certificate says.
    pub who: Who,
    /// Where it dials from.
    pub address: IpAddr,
}

impl<S, I> Known<S, I> {
    /// The connection of whoever this is.
    pub fn new(stream: S, who: I) -> Self {
        Self { stream, who }
    }
}

impl<S, I: Clone + Send + Sync + 'static> Connected for Known<S, I> {
    type ConnectInfo = I;

    fn connect_info(&self) -> I {
        self.who.clone()
    }
}

impl<S: AsyncRead + Unpin, I: Unpin> AsyncRead for Known<S, I> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin, I: Unpin> AsyncWrite for Known<S, I> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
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
