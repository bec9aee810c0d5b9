//! One SSH connection for each job, with a channel for each request. It follows the job, so a request just waits while that moves.

use std::collections::HashMap;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use gpun_proto::step::NO_SUCH_JOB;
use gpun_ssh::flow::{self, Flow};
use russh::ChannelId;
use russh::client::{self, Handle, Session};
use russh::keys::PublicKeyOrCertificate;
use tokio::io::DuplexStream;
use tokio::process::{Child, Command};

use crate::apps::Place;

/// A tunnel is closed so long after its last stream. Until then its job counts as in use.
const LINGER: Duration = Duration::from_secs(30);

/// Why an app cannot be reached.
#[derive(Debug, PartialEq, Eq)]
pub enum NoWay {
    /// The job has ended, or is not the user's.
    NoSuchJob,
    /// Nothing listens there.
    NoApp,
    /// The job cannot be entered just now.
    Broken,
}

/// By user and job. Who makes a tunnel holds the inner lock meanwhile.
type Slots = HashMap<(u32, u32), Arc<tokio::sync::Mutex<Weak<Tunnel>>>>;

pub struct Tunnels {
    cluster: PathBuf,
    slots: Mutex<Slots>,
}

struct Tunnel {
    ssh: Handle<Client>,
    flow: Flow,
    _carrier: Child,
}

struct Client(Flow);

impl client::Handler for Client {
    type Error = russh::Error;

    /// The step has shown who is at its other end.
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

    /// A stream to an app.
    pub async fn open(&self, place: &Place) -> Result<DuplexStream, NoWay> {
        match self.try_once(place).await {
            // The tunnel may have ended while this request waited for it.
            Err(NoWay::Broken) => self.try_once(place).await,
            other => other,
        }
    }

    async fn try_once(&self, place: &Place) -> Result<DuplexStream, NoWay> {
        let tunnel = self.to(place).await?;
        let channel = match place.target.parse::<u16>() {
            Ok(port) => tunnel.ssh.channel_open_direct_tcpip("localhost", port.into(), "127.0.0.1", 0).await,
            Err(_) => tunnel.ssh.channel_open_direct_streamlocal(&place.target).await,
        };
        let is_refused = |error: &russh::Error| matches!(error, russh::Error::ChannelOpenFailure(_));
        let channel = channel.map_err(|error| if is_refused(&error) { NoWay::NoApp } else { NoWay::Broken })?;
        let (ours, theirs) = tokio::io::duplex(flow::PIECE);
        tokio::spawn(async move {
            tunnel.flow.clone().carry(channel, ours).await;
            tokio::time::sleep(LINGER).await;
            drop(tunnel);
        });
        Ok(theirs)
    }

    async fn to(&self, place: &Place) -> Result<Arc<Tunnel>, NoWay> {
        let slot = {
            let mut slots = self.slots.lock().unwrap_or_else(PoisonError::into_inner);
            slots.retain(|_, slot| {
                Arc::strong_count(slot) > 1 || slot.try_lock().is_ok_and(|slot| slot.strong_count() > 0)
            });
            slots.entry((place.uid, place.job)).or_default().clone()
        };
        let mut slot = slot.lock().await;
        if let Some(tunnel) = slot.upgrade().filter(|tunnel| !tunnel.ssh.is_closed()) {
            return Ok(tunnel);
        }
        let tunnel = Arc::new(self.connect(place).await?);
        *slot = Arc::downgrade(&tunnel);
        Ok(tunnel)
    }

    async fn connect(&self, place: &Place) -> Result<Tunnel, NoWay> {
        let mut command = Command::new(self.cluster.join("bin/gpun"));
        command
            .args(["ssh", "--stdio", &place.job.to_string()])
            .env_clear()
            .env("GPUN_DIR", &self.cluster)
            .current_dir("/");
        if nix::unistd::geteuid().is_root() {
            command.uid(place.uid).gid(place.gid);
        }
        let spawned =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true).spawn();
        let mut carrier = spawned.map_err(|error| {
            tracing::error!(%error, cluster = %self.cluster.display(), "bin/gpun cannot be started");
            NoWay::Broken
        })?;
        let (from, to) = carrier.stdout.take().zip(carrier.stdin.take()).ok_or(NoWay::Broken)?;
        let (flow, config) = (Flow::default(), client::Config { window_size: flow::WINDOW, ..Default::default() });
        let handshake = async {
            let stream = tokio::io::join(flow::read_ahead(from), to);
            let mut ssh = client::connect_stream(config.into(), stream, Client(flow.clone())).await?;
            ssh.authenticate_none("gpun").await.map(|_| ssh)
        };
        match handshake.await {
            Ok(ssh) => Ok(Tunnel { ssh, flow, _carrier: carrier }),
            Err(_) if carrier.wait().await.is_ok_and(|status| status.code() == Some(NO_SUCH_JOB.into())) => {
                Err(NoWay::NoSuchJob)
            }
            Err(_) => Err(NoWay::Broken),
        }
    }
}
