//! Forwarded ports and sockets, in both directions.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use gpun_ssh::flow::Flow;
use russh::server::{ChannelOpenHandle, Handle, Msg};
use russh::{Channel, ChannelOpenFailure};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::task::JoinHandle;

/// Has names looked up only in `/etc/hosts` and DNS. Other services are libraries of the image, which a static program cannot load safely.
#[allow(unsafe_code)]
pub fn limit_name_services() {
    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const std::ffi::c_char, services: *const std::ffi::c_char) -> i32;
    }
    // SAFETY: both are C strings that outlive the call, and no other thread looks a name up yet.
    unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
}

/// Connects as the job would. An image need not know the name `localhost`.
pub async fn connect(host: String, port: u32) -> io::Result<TcpStream> {
    let port = u16::try_from(port).map_err(io::Error::other)?;
    let stream = match host.as_str() {
        "localhost" => {
            TcpStream::connect(&[(Ipv4Addr::LOCALHOST, port).into(), (Ipv6Addr::LOCALHOST, port).into()][..]).await
        }
        host => TcpStream::connect((host, port)).await,
    }?;
    stream.set_nodelay(true).map(|()| stream)
}

/// Answers the client's wish for a channel, once it is known whether there is anybody at its other end.
pub fn open<S: AsyncRead + AsyncWrite + Send + 'static>(
    flow: &Flow,
    (channel, reply): (Channel<Msg>, ChannelOpenHandle),
    connecting: impl Future<Output = io::Result<S>> + Send + 'static,
) {
    let flow = flow.clone();
    tokio::spawn(async move {
        let Ok(stream) = connecting.await else { return reply.reject(ChannelOpenFailure::ConnectFailed).await };
        reply.accept().await;
        flow.carry(channel, stream).await;
    });
}

/// A port or socket in the job whose callers are passed to the client. It is closed when this is dropped.
pub struct Listening {
    task: JoinHandle<()>,
    file: Option<PathBuf>,
}

impl Listening {
    /// On loopback, whatever `address` the client has named. Gives the port too.
    pub async fn port(flow: Flow, client: Handle, address: String, port: u32) -> io::Result<(Self, u32)> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, u16::try_from(port).map_err(io::Error::other)?)).await?;
        let port = u32::from(listener.local_addr()?.port());
        let task = tokio::spawn(async move {
            while let Ok((stream, from)) = listener.accept().await {
                let _ = stream.set_nodelay(true);
                let opened =
                    client.channel_open_forwarded_tcpip(&address, port, from.ip().to_string(), from.port().into());
                if let Ok(channel) = opened.await {
                    tokio::spawn(flow.clone().carry(channel, stream));
                }
            }
        });
        Ok((Self { task, file: None }, port))
    }

    /// At a path; for the client's agent, or else for the socket that the client has named with that path.
    pub fn socket(flow: Flow, client: Handle, path: &Path, is_agent: bool) -> io::Result<Self> {
        let is_left_over = path.symlink_metadata().is_ok_and(|meta| meta.file_type().is_socket())
            && std::os::unix::net::UnixStream::connect(path).is_err();
        if is_left_over {
            std::fs::remove_file(path)?;
        }
        let (listener, name) = (UnixListener::bind(path)?, path.to_string_lossy().into_owned());
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let opened = match is_agent {
                    true => client.channel_open_agent().await,
                    false => client.channel_open_forwarded_streamlocal(&name).await,
                };
                if let Ok(channel) = opened {
                    tokio::spawn(flow.clone().carry(channel, stream));
                }
            }
        });
        Ok(Self { task, file: Some(path.to_owned()) })
    }
}

impl Drop for Listening {
    fn drop(&mut self) {
        self.task.abort();
        let _ = self.file.as_ref().map(std::fs::remove_file);
    }
}
