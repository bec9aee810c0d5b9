//! The server's process. A job gets one at its first connection, and keeps it until it ends.

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use gpun_init::ssh_files;
use gpun_ssh::flow;
use russh::keys::{PrivateKey, ssh_key::private::Ed25519Keypair};
use russh::server::Config;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};

use crate::connection::Connection;
use crate::home::LoginEnvironment;
use crate::{forward, join, last_output, news, node_file};

/// The role `start`: starts the server unless it is running. The server gets a process group of its own, because
/// process 1 takes this process for a task and signals its group.
pub(crate) fn start() -> io::Result<()> {
    let folder = File::open(node_file(ssh_files::FOLDER))?;
    // Two connections may arrive at once.
    folder.lock()?;
    if std::os::unix::net::UnixStream::connect(join::server_socket()).is_ok() {
        return Ok(());
    }
    #[expect(clippy::let_underscore_must_use, reason = "the socket may be gone")]
    let _ = fs::remove_file(join::server_socket());
    // The socket is bound under the lock, so that the next `start` finds it even before the server runs.
    let listener = OwnedFd::from(std::os::unix::net::UnixListener::bind(join::server_socket())?);
    Command::new(node_file(ssh_files::PROGRAM))
        .arg("serve")
        .stdin(listener)
        .current_dir("/")
        .process_group(0)
        .spawn()?;
    Ok(())
}

/// The role `serve`: accepts the steps of connections on the socket that is its standard input.
///
/// Ends at SIGTERM, and returns the outputs to which commands may still write.
pub(crate) async fn serve() -> io::Result<Vec<Arc<OwnedFd>>> {
    let listener = std::os::unix::net::UnixListener::from(rustix::io::fcntl_dupfd_cloexec(io::stdin(), 0)?);
    listener.set_nonblocking(true)?;
    let listener = UnixListener::from_std(listener)?;
    let mut config = Config::default();
    config.keys = vec![host_key().ok_or_else(|| io::Error::other("it was given no host key"))?];
    // By default russh closes a connection after ten quiet minutes.
    config.inactivity_timeout = None;
    config.window_size = flow::WINDOW_BYTES;
    config.auth_rejection_time = Duration::ZERO;
    let config = Arc::new(config);
    forward::limit_name_services();
    crate::input::record();
    let login = Arc::new(LoginEnvironment::set_up());
    let mut announcer = news::Announcer::default();
    // These signals are ignored, because `scancel --full --signal` is meant for the job's programs.
    let signals =
        [SignalKind::hangup(), SignalKind::interrupt(), SignalKind::user_defined1(), SignalKind::user_defined2()];
    let _ignored = signals.map(signal);
    let mut termination = signal(SignalKind::terminate())?;
    let mut polls = tokio::time::interval(news::POLL_INTERVAL);
    polls.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            Ok((step, _)) = listener.accept() => {
                tokio::spawn(serve_connection(step, config.clone(), login.clone()));
            }
            _ = polls.tick() => announcer.poll(),
            _ = termination.recv() => {
                // Standard input still listens. If only this process was signalled, the next `start` must not find it.
                fs::remove_file(join::server_socket())?;
                return Ok(last_output::readers());
            }
        }
    }
}

/// Returns the host key, whose seed the node passes in hexadecimal in the environment.
///
/// The seed is derived from the cluster's key and the user id, so clients see the same key in all of a user's jobs.
fn host_key() -> Option<PrivateKey> {
    let digits = std::env::var(ssh_files::KEY).ok()?;
    let mut seed = [0; 32];
    hex::decode_to_slice(digits.get(..64)?, &mut seed).ok()?;
    Some(Ed25519Keypair::from_seed(&seed).into())
}

/// Serves one connection, until it or its step ends.
async fn serve_connection(mut step: UnixStream, config: Arc<Config>, login: Arc<LoginEnvironment>) -> io::Result<()> {
    let [input, output] = join::receive_streams(&step).await?;
    let input = flow::read_ahead(pipe::Receiver::from_owned_fd(input)?);
    let stream = tokio::io::join(input, pipe::Sender::from_owned_fd(output)?);
    let session = async {
        let (_, running) = russh::server::start_stream(config, stream, Connection::new(login)).await?;
        running.await
    };
    tokio::select! {
        ended = session => ended.map_err(io::Error::other),
        // The step's task sends nothing more, so this completes only when it has exited.
        _ = step.read_u8() => Ok(()),
    }
}
