//! Forwards ports and Unix sockets, in both directions.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use gpun_ssh::flow::FlowControl;
use russh::server::{ChannelOpenHandle, Handle, Msg};
use russh::{Channel, ChannelOpenFailure};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::task::JoinHandle;

/// Restricts the lookup of host names to `/etc/hosts` and DNS. Other services are libraries of the image, which a
/// static program cannot load safely.
#[allow(unsafe_code)]
pub(crate) fn limit_name_services() {
    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const std::ffi::c_char, services: *const std::ffi::c_char) -> i32;
    }
    // SAFETY: both are C strings that outlive the call, and no other thread looks a name up yet.
    unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
}

/// Connects to a port from within the job. `localhost` is resolved here, because an image need not know that name.
pub(crate) async fn connect(host: String, port: u32) -> io::Result<TcpStream> {
    let port = u16::try_from(port).map_err(io::Error::other)?;
    let stream = if host == "localhost" {
        let loopbacks = [(Ipv4Addr::LOCALHOST, port).into(), (Ipv6Addr::LOCALHOST, port).into()];
        TcpStream::connect(&loopbacks[..]).await?
    } else {
        TcpStream::connect((host.as_str(), port)).await?
    };
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Accepts the client's request for a channel if `connecting` succeeds, and then carries the stream. Rejects it
/// otherwise.
pub(crate) fn open<S: AsyncRead + AsyncWrite + Send + 'static>(
    flow: &FlowControl,
    channel: Channel<Msg>,
    reply: ChannelOpenHandle,
    connecting: impl Future<Output = io::Result<S>> + Send + 'static,
) {
    // Connecting may take long, and russh serves no other channel while a handler waits.
    let flow = flow.clone();
    tokio::spawn(async move {
        let Ok(stream) = connecting.await else { return reply.reject(ChannelOpenFailure::ConnectFailed).await };
        reply.accept().await;
        flow.carry(channel, stream).await;
    });
}

/// The place on the client's side to which a forwarded Unix socket leads.
#[derive(Clone, Copy)]
pub(crate) enum SocketPeer {
    /// The client's authentication agent.
    Agent,
    /// The socket that the client has associated with the path in the job.
    NamedSocket,
}

/// A port or socket in the job whose connections are passed to the client. Dropping this closes it.
pub(crate) struct ForwardingListener {
    task: JoinHandle<()>,
    socket_file: Option<PathBuf>,
}

impl ForwardingListener {
    /// Listens on loopback, whatever `address` the client has named. Also returns the port, which the kernel picks if
    /// it is 0.
    ///
    /// A plain job shares its node's network, so any other address would open the port to other machines.
    pub(crate) async fn on_port(
        flow: FlowControl,
        client: Handle,
        address: String,
        port: u32,
    ) -> io::Result<(Self, u32)> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, u16::try_from(port).map_err(io::Error::other)?)).await?;
        let port = u32::from(listener.local_addr()?.port());
        let task = tokio::spawn(async move {
            while let Ok((stream, from)) = listener.accept().await {
                #[expect(clippy::let_underscore_must_use, reason = "the peer may have closed the connection")]
                let _ = stream.set_nodelay(true);
                let opened =
                    client.channel_open_forwarded_tcpip(&address, port, from.ip().to_string(), from.port().into());
                if let Ok(channel) = opened.await {
                    tokio::spawn(flow.clone().carry(channel, stream));
                }
            }
        });
        Ok((Self { task, socket_file: None }, port))
    }

    /// Listens on a Unix socket at `path`. A socket there on which nobody listens is replaced.
    pub(crate) fn on_socket(flow: FlowControl, client: Handle, path: &Path, peer: SocketPeer) -> io::Result<Self> {
        let is_left_over = path.symlink_metadata().is_ok_and(|metadata| metadata.file_type().is_socket())
            && std::os::unix::net::UnixStream::connect(path).is_err();
        if is_left_over {
            std::fs::remove_file(path)?;
        }
        let listener = UnixListener::bind(path)?;
        let name = path.to_string_lossy().into_owned();
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let opened = match peer {
                    SocketPeer::Agent => client.channel_open_agent().await,
                    SocketPeer::NamedSocket => client.channel_open_forwarded_streamlocal(&name).await,
                };
                if let Ok(channel) = opened {
                    tokio::spawn(flow.clone().carry(channel, stream));
                }
            }
        });
        Ok(Self { task, socket_file: Some(path.to_owned()) })
    }
}

impl Drop for ForwardingListener {
    fn drop(&mut self) {
        self.task.abort();
        if let Some(socket_file) = &self.socket_file {
            #[expect(clippy::let_underscore_must_use, reason = "the socket may be gone")]
            let _ = std::fs::remove_file(socket_file);
        }
    }
}
