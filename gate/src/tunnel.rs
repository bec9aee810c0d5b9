//! Keeps one SSH connection to each job, with a channel for each request.
//!
//! The connection is carried by `gpun ssh --stdio`, which follows the job to other nodes. While the job moves, a
//! request simply waits.

use std::collections::HashMap;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::{Arc, Weak};
use std::time::Duration;

use gpun_proto::step::NO_SUCH_JOB;
use gpun_ssh::flow::{self, FlowControl};
use nix::unistd::User;
use parking_lot::Mutex;
use russh::ChannelId;
use russh::client::{self, Handle, Session};
use russh::keys::PublicKeyOrCertificate;
use tokio::io::DuplexStream;
use tokio::process::{Child, Command};

use crate::apps::Endpoint;

/// How long a tunnel stays open after its last stream. Until then its job counts as in use.
const LINGER: Duration = Duration::from_secs(30);

/// Why an app cannot be reached.
#[derive(Debug, PartialEq, Eq)]
pub enum TunnelError {
    /// The job has ended, or is not the user's.
    NoSuchJob,
    /// Nothing listens at the app's port or socket.
    NotListening,
    /// The job cannot be entered at the moment.
    Unreachable,
}

/// The tunnel of each user and job. The inner lock is held while a tunnel is being opened, so that requests share it.
type TunnelSlots = HashMap<(u32, Option<String>, u32), Arc<tokio::sync::Mutex<Weak<Tunnel>>>>;

/// The tunnels to all jobs. Each lives only as long as its streams hold it.
pub struct Tunnels {
    cluster: PathBuf,
    slots: Mutex<TunnelSlots>,
}

struct Tunnel {
    ssh: Handle<SshHandler>,
    flow: FlowControl,
    /// The `gpun ssh` process, which is killed when the tunnel is dropped.
    _carrier: Child,
}

struct SshHandler(FlowControl);

impl client::Handler for SshHandler {
    type Error = russh::Error;

    /// Accepts any key, because `gpun ssh` has already authenticated the step at the other end.
    async fn check_server_key(&mut self, _: &PublicKeyOrCertificate) -> Result<bool, russh::Error> {
        Ok(true)
    }

    fn adjust_window(&mut self, id: ChannelId, _: u32) -> u32 {
        self.0.window(id)
    }

    async fn data(&mut self, id: ChannelId, data: &[u8], _: &mut Session) -> Result<(), russh::Error> {
        self.0.pace(id, data).await;
        Ok(())
    }
}

impl Tunnels {
    pub fn new(cluster: PathBuf) -> Self {
        Self { cluster, slots: Mutex::default() }
    }

    /// Opens a stream to an app.
    pub async fn open(&self, endpoint: &Endpoint) -> Result<DuplexStream, TunnelError> {
        match self.open_once(endpoint).await {
            // The tunnel may have ended while this request waited for it.
            Err(TunnelError::Unreachable) => self.open_once(endpoint).await,
            other => other,
        }
    }

    async fn open_once(&self, endpoint: &Endpoint) -> Result<DuplexStream, TunnelError> {
        let tunnel = self.tunnel_to(endpoint).await?;
        let channel = match endpoint.target.parse::<u16>() {
            Ok(port) => tunnel.ssh.channel_open_direct_tcpip("localhost", port.into(), "127.0.0.1", 0).await,
            Err(_) => tunnel.ssh.channel_open_direct_streamlocal(&endpoint.target).await,
        };
        let channel = channel.map_err(|error| match error {
            russh::Error::ChannelOpenFailure(_) => TunnelError::NotListening,
            _ => TunnelError::Unreachable,
        })?;
        let (ours, theirs) = tokio::io::duplex(flow::READ_BYTES);
        tokio::spawn(async move {
            tunnel.flow.clone().carry(channel, ours).await;
            // The next request can then reuse the tunnel. Each new one is a step, which costs two entries in the log.
            tokio::time::sleep(LINGER).await;
            drop(tunnel);
        });
        Ok(theirs)
    }

    /// Returns the open tunnel to the endpoint's job, or opens one.
    async fn tunnel_to(&self, endpoint: &Endpoint) -> Result<Arc<Tunnel>, TunnelError> {
        // Whoever gets a former user's id must not use a tunnel that was opened with that user's rights.
        let uid = endpoint.uid;
        let lookup = tokio::task::spawn_blocking(move || User::from_uid(uid.into()));
        let user = lookup.await.map_err(|_| TunnelError::Unreachable)?;
        let name = user.ok().flatten().map(|user| user.name);
        let slot = {
            let mut slots = self.slots.lock();
            // Forget the slots that no request is using and whose tunnel has closed.
            slots.retain(|_, slot| {
                Arc::strong_count(slot) > 1 || slot.try_lock().is_ok_and(|slot| slot.strong_count() > 0)
            });
            slots.entry((uid, name, endpoint.job)).or_default().clone()
        };
        let mut slot = slot.lock().await;
        if let Some(tunnel) = slot.upgrade().filter(|tunnel| !tunnel.ssh.is_closed()) {
            return Ok(tunnel);
        }
        let tunnel = Arc::new(self.connect(endpoint).await?);
        *slot = Arc::downgrade(&tunnel);
        Ok(tunnel)
    }

    /// Starts `gpun ssh --stdio`, as the endpoint's user if the proxy runs as root.
    ///
    /// The controller then checks that the job is that user's, so the proxy needs no rights in the cluster.
    fn spawn_carrier(&self, endpoint: &Endpoint) -> Result<Child, TunnelError> {
        let mut command = Command::new(self.cluster.join("bin/gpun"));
        command
            .args(["ssh", "--stdio", &endpoint.job.to_string()])
            .env_clear()
            .env("GPUN_DIR", &self.cluster)
            .current_dir("/");
        if nix::unistd::geteuid().is_root() {
            command.uid(endpoint.uid).gid(endpoint.gid);
        }
        let spawned =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true).spawn();
        spawned.map_err(|error| {
            tracing::error!(%error, cluster = %self.cluster.display(), "cannot start bin/gpun");
            TunnelError::Unreachable
        })
    }

    async fn connect(&self, endpoint: &Endpoint) -> Result<Tunnel, TunnelError> {
        let mut carrier = self.spawn_carrier(endpoint)?;
        let (stdout, stdin) = carrier.stdout.take().zip(carrier.stdin.take()).ok_or(TunnelError::Unreachable)?;
        let flow = FlowControl::default();
        let config = client::Config { window_size: flow::WINDOW_BYTES, ..Default::default() };
        let handshake = async {
            let stream = tokio::io::join(flow::read_ahead(stdout), stdin);
            let mut ssh = client::connect_stream(config.into(), stream, SshHandler(flow.clone())).await?;
            // The server lets everybody in, because only those who may start a step in the job can reach it.
            ssh.authenticate_none("gpun").await.map(|_| ssh)
        };
        match handshake.await {
            Ok(ssh) => Ok(Tunnel { ssh, flow, _carrier: carrier }),
            Err(_) if carrier.wait().await.is_ok_and(|status| status.code() == Some(NO_SUCH_JOB.into())) => {
                Err(TunnelError::NoSuchJob)
            }
            Err(_) => Err(TunnelError::Unreachable),
        }
    }
}
