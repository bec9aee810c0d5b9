//! Keeps one SSH connection to each job, with a channel for each request.
//!
//! The connection is carried by `gpun ssh --stdio`, which follows the job to other nodes. While the job moves, a
//! request simply waits. The connection also outlasts the sleep of a session that gives way to a waiting job.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use gpun_host::log::Discard as _;
use gpun_proto::step::{AWAY_LINE, BACK_LINE, GAVE_WAY, NO_SUCH_JOB, PASSIVE_VARIABLE};
use gpun_ssh::flow::{self, FlowControl};
use nix::unistd::User;
use parking_lot::Mutex;
use russh::ChannelId;
use russh::client::{self, Handle, Session};
use russh::keys::PublicKeyOrCertificate;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader, DuplexStream};
use tokio::process::{Child, ChildStderr, Command};
use tokio::sync::{Semaphore, oneshot, watch};

use crate::apps::Endpoint;

/// How long a tunnel stays open after its last stream. Until then its job counts as connected.
const LINGER: Duration = Duration::from_secs(30);

/// How long a request is held while its job moves or wakes. An error would make JupyterLab show a dialog.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// Most channels of a tunnel that the job has not confirmed yet. It bounds what callers leave behind who give up.
const OPENINGS_MAX: usize = 64;

const WAKE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The least time between two reports of input to one job.
const INPUT_REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// The job can write to the carrier's standard error too, so its lines are cut.
const CARRIER_LINE_BYTES: u64 = 1024;

/// Why an app cannot be reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TunnelError {
    /// The job has ended, or is not the user's.
    NoSuchJob,
    /// Nothing listens at the app's port or socket.
    NotListening,
    /// The job cannot be entered at the moment.
    Unreachable,
    /// The session has given way to a waiting job, and does not run again yet.
    GaveWay,
}

/// The tunnel of each user and job. The inner lock is held while a tunnel is being opened, so that requests share it.
type TunnelSlots = HashMap<(u32, Option<String>, u32), Arc<tokio::sync::Mutex<Weak<Tunnel>>>>;

/// The tunnels to all jobs. Each lives only as long as its streams hold it.
pub(crate) struct Tunnels {
    cluster: PathBuf,
    slots: Mutex<TunnelSlots>,
}

pub(crate) struct AppStream {
    pub stream: DuplexStream,
    pub tunnel: Arc<Tunnel>,
}

pub(crate) struct Tunnel {
    ssh: Handle<SshHandler>,
    flow: FlowControl,
    /// Whether the session has given way.
    away: watch::Receiver<bool>,
    is_reporting: AtomicBool,
    openings: Arc<Semaphore>,
    cluster: PathBuf,
    endpoint: Endpoint,
    /// The `gpun ssh` process, which is killed when the tunnel is dropped.
    _carrier: Child,
}

impl Tunnel {
    pub(crate) fn is_away(&self) -> bool {
        *self.away.borrow()
    }

    /// Waits for an answer of the job. Returns `None` as soon as the session gives way.
    async fn unless_away<T>(&self, answer: impl Future<Output = T>) -> Option<T> {
        let mut away = self.away.clone();
        tokio::select! {
            biased;
            Ok(_) = away.wait_for(|is_away| *is_away) => None,
            answer = answer => Some(answer),
        }
    }

    /// Connects to a port or socket in the job.
    ///
    /// A task does the work, because a job that has moved also opens the channels of requests that were given up
    /// meanwhile. Unless those are closed, each keeps one of the server's workers waiting.
    async fn open_stream(self: Arc<Self>, target: String) -> Result<DuplexStream, TunnelError> {
        let permit = self.openings.clone().acquire_owned().await.map_err(|_| TunnelError::Unreachable)?;
        let (sender, opened) = oneshot::channel();
        tokio::spawn(async move {
            let channel = match target.parse::<u16>() {
                Ok(port) => self.ssh.channel_open_direct_tcpip("localhost", port.into(), "127.0.0.1", 0).await,
                Err(_) => self.ssh.channel_open_direct_streamlocal(&target).await,
            };
            drop(permit);
            match channel {
                Ok(channel) => {
                    let (ours, theirs) = tokio::io::duplex(flow::READ_BYTES);
                    drop(sender.send(Ok(theirs)));
                    self.flow.clone().carry(channel, ours).await;
                }
                Err(russh::Error::ChannelOpenFailure(_)) => drop(sender.send(Err(TunnelError::NotListening))),
                Err(error) => return tracing::debug!(%error, "tunnel broke while a channel was being opened"),
            }
            // The next request can then reuse the tunnel. Each new one is a step, which costs two entries in the log.
            tokio::time::sleep(LINGER).await;
            drop(self);
        });
        opened.await.unwrap_or(Err(TunnelError::Unreachable))
    }

    /// Tells the job that a person has acted. Either its SSH server confirms that, or the session is woken.
    pub(crate) fn report_input(self: &Arc<Self>) {
        if self.is_reporting.swap(true, Ordering::Relaxed) {
            return;
        }
        let tunnel = self.clone();
        tokio::spawn(async move {
            let report = async { tunnel.ssh.channel_open_session().await?.close().await };
            if let Some(reported) = tunnel.unless_away(report).await {
                reported.log_err();
            } else {
                wake(&tunnel.cluster, &tunnel.endpoint).await;
            }
            tokio::time::sleep(INPUT_REPORT_INTERVAL).await;
            tunnel.is_reporting.store(false, Ordering::Relaxed);
        });
    }
}

/// Returns a `gpun ssh` for the endpoint's job, which runs as the endpoint's user if the proxy runs as root.
///
/// The controller then checks that the job is that user's, so the proxy needs no rights in the cluster.
fn ssh_command(cluster: &Path, endpoint: &Endpoint, option: &str) -> Command {
    let mut command = Command::new(cluster.join("bin/gpun"));
    command.args(["ssh", option, &endpoint.job.to_string()]).env_clear().env("GPUN_DIR", cluster).current_dir("/");
    if nix::unistd::geteuid().is_root() {
        command.uid(endpoint.uid).gid(endpoint.gid);
    }
    command
}

/// Puts a session back into the queue. The command runs on if its request is given up, because a save can take longer.
async fn wake(cluster: &Path, endpoint: &Endpoint) {
    let mut command = ssh_command(cluster, endpoint, "--wake");
    let status = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status().await;
    if !status.as_ref().is_ok_and(|status| status.success()) {
        tracing::warn!(job = endpoint.job, ?status, "cannot wake a session; the next input tries again");
    }
}

/// Follows the carrier's reports on whether the session has given way.
fn watch_carrier(stderr: ChildStderr) -> watch::Receiver<bool> {
    let (sender, away) = watch::channel(false);
    tokio::spawn(async move {
        let mut stderr = BufReader::new(stderr);
        let mut line = Vec::new();
        while let Ok(1..) = (&mut stderr).take(CARRIER_LINE_BYTES).read_until(b'\n', &mut line).await {
            if let Ok(report @ (AWAY_LINE | BACK_LINE)) = str::from_utf8(line.trim_ascii()) {
                sender.send_replace(report == AWAY_LINE);
            }
            line.clear();
        }
        sender.send_replace(false);
    });
    away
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
    pub(crate) fn new(cluster: PathBuf) -> Self {
        Self { cluster, slots: Mutex::default() }
    }

    /// Opens a stream to an app. Only a person's input wakes a session that has given way, and waits for it.
    pub(crate) async fn open(&self, endpoint: &Endpoint, is_input: bool) -> Result<AppStream, TunnelError> {
        let mut last_error = None;
        let tries = async {
            loop {
                let error = match self.open_once(endpoint, is_input).await {
                    Ok(stream) => return Ok(stream),
                    Err(error) => error,
                };
                let is_repeated = last_error.replace(error) == Some(error);
                match error {
                    // The tunnel may have ended while this request waited for it.
                    TunnelError::Unreachable if !is_repeated => {}
                    TunnelError::GaveWay if is_input && !is_repeated => wake(&self.cluster, endpoint).await,
                    TunnelError::GaveWay if is_input => tokio::time::sleep(WAKE_POLL_INTERVAL).await,
                    _ => return Err(error),
                }
            }
        };
        let opened = tokio::time::timeout(OPEN_TIMEOUT, tries).await;
        opened.unwrap_or(Err(last_error.unwrap_or(TunnelError::Unreachable)))
    }

    async fn open_once(&self, endpoint: &Endpoint, is_input: bool) -> Result<AppStream, TunnelError> {
        let tunnel = self.tunnel_to(endpoint).await?;
        let opening = async {
            if is_input {
                tunnel.report_input();
            }
            tunnel.clone().open_stream(endpoint.target.clone()).await
        };
        let stream = tunnel.unless_away(opening).await.ok_or(TunnelError::GaveWay)??;
        Ok(AppStream { stream, tunnel })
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

    fn spawn_carrier(&self, endpoint: &Endpoint) -> Result<Child, TunnelError> {
        let mut command = ssh_command(&self.cluster, endpoint, "--stdio");
        command.env(PASSIVE_VARIABLE, "1").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let spawned = command.kill_on_drop(true).spawn();
        spawned.map_err(|error| {
            tracing::error!(%error, cluster = %self.cluster.display(), "cannot start bin/gpun");
            TunnelError::Unreachable
        })
    }

    async fn connect(&self, endpoint: &Endpoint) -> Result<Tunnel, TunnelError> {
        let mut carrier = self.spawn_carrier(endpoint)?;
        let (stdout, stdin) = carrier.stdout.take().zip(carrier.stdin.take()).ok_or(TunnelError::Unreachable)?;
        let away = watch_carrier(carrier.stderr.take().ok_or(TunnelError::Unreachable)?);
        let flow = FlowControl::default();
        let mut config = client::Config::default();
        config.window_size = flow::WINDOW_BYTES;
        let handshake = async {
            let stream = tokio::io::join(flow::read_ahead(stdout), stdin);
            let mut ssh = client::connect_stream(config.into(), stream, SshHandler(flow.clone())).await?;
            // The server lets everybody in, because only those who may start a step in the job can reach it.
            ssh.authenticate_none(gpun_ssh::PROXY_USER).await.map(|_| ssh)
        };
        match handshake.await {
            Ok(ssh) => Ok(Tunnel {
                ssh,
                flow,
                away,
                is_reporting: AtomicBool::new(false),
                openings: Arc::new(Semaphore::new(OPENINGS_MAX)),
                cluster: self.cluster.clone(),
                endpoint: endpoint.clone(),
                _carrier: carrier,
            }),
            Err(_) => match carrier.wait().await.ok().and_then(|status| u8::try_from(status.code()?).ok()) {
                Some(NO_SUCH_JOB) => Err(TunnelError::NoSuchJob),
                Some(GAVE_WAY) => Err(TunnelError::GaveWay),
                _ => Err(TunnelError::Unreachable),
            },
        }
    }
}
