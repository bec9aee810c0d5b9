//! Attaches the identity of a connection's peer to its stream, so that a gRPC service finds it in each request.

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

use crate::trust::{MachineIdentity, RemoteStream};

/// A stream whose peer has been identified as `I`.
#[derive(Debug)]
pub struct IdentifiedStream<S, I> {
    stream: S,
    who: I,
}

/// A connection from a user.
pub type UserStream = IdentifiedStream<UnixStream, User>;

/// A calling user as a kernel has identified it, either here or on the machine that passes the connection on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    pub who: Identity,
    /// The lent machine that vouches for the user. Its owner could claim anything, so it is believed only about the
    /// jobs that run there.
    pub lent: Option<String>,
}

/// Returns this machine's name for a uid, or `None` if it has none. This may wait for a directory server.
///
/// The static `gpun` must not call it, because it cannot load the modules of NSS.
pub fn local_name(uid: u32) -> io::Result<Option<String>> {
    match nix::unistd::User::from_uid(uid.into()) {
        Ok(user) => Ok(user.map(|user| user.name)),
        // Some sources of users, and a missing file, report "not found" with these errors.
        Err(Errno::ENOENT | Errno::ESRCH) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// A connection from a node.
pub type NodeStream = IdentifiedStream<RemoteStream, Node>;

/// A node that has connected to a controller.
#[derive(Debug, Clone)]
pub struct Node {
    /// The identity in the node's certificate.
    pub who: MachineIdentity,
    /// The address that the node connects from.
    pub address: IpAddr,
}

impl<S, I> IdentifiedStream<S, I> {
    pub fn new(stream: S, who: I) -> Self {
        Self { stream, who }
    }
}

impl<S, I: Clone + Send + Sync + 'static> Connected for IdentifiedStream<S, I> {
    type ConnectInfo = I;

    fn connect_info(&self) -> I {
        self.who.clone()
    }
}

impl<S: AsyncRead + Unpin, I: Unpin> AsyncRead for IdentifiedStream<S, I> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin, I: Unpin> AsyncWrite for IdentifiedStream<S, I> {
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
