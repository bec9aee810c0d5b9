//! The server: one in each job that was entered. It lives as long as the job.

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use gpun_init::door;
use gpun_ssh::flow;
use russh::keys::{PrivateKey, ssh_key::private::Ed25519Keypair};
use russh::server::Config;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};

use crate::connection::Connection;
use crate::home::Home;
use crate::{forward, join, news, of_node};

/// Starts the server in a process group of its own, unless it runs. Process 1 takes this process for a task, and signals its group.
pub fn start() -> io::Result<()> {
    let folder = File::open(of_node(door::FOLDER))?;
    folder.lock()?;
    if std::os::unix::net::UnixStream::connect(join::socket()).is_ok() {
        return Ok(());
    }
    let _ = fs::remove_file(join::socket());
    let listener = OwnedFd::from(std::os::unix::net::UnixListener::bind(join::socket())?);
    Command::new(of_node(door::PROGRAM))
        .arg("serve")
        .stdin(listener)
        .current_dir("/")
        .process_group(0)
        .spawn()
        .map(drop)
}

/// Serves on the socket that is its standard input.
pub async fn serve() -> io::Result<()> {
    let listener = std::os::unix::net::UnixListener::from(rustix::io::fcntl_dupfd_cloexec(io::stdin(), 0)?);
    listener.set_nonblocking(true)?;
    let listener = UnixListener::from_std(listener)?;
    let config = Arc::new(Config {
        keys: vec![host_key().ok_or_else(|| io::Error::other("it was given no host key"))?],
        inactivity_timeout: None,
        window_size: flow::WINDOW,
        auth_rejection_time: Duration::ZERO,
        ..Config::default()
    });
    forward::limit_name_services();
    let home = Arc::new(Home::find());
    let mut news = news::Watch::default();
    // `scancel --full --signal` is meant for the job's programs.
    let others =
        [SignalKind::hangup(), SignalKind::interrupt(), SignalKind::user_defined1(), SignalKind::user_defined2()];
    let _ignored = others.map(signal);
    let mut looks = tokio::time::interval(news::LOOK_EVERY);
    looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            Ok((step, _)) = listener.accept() => drop(tokio::spawn(attend(step, config.clone(), home.clone()))),
            _ = looks.tick() => news.look(),
        }
    }
}

fn host_key() -> Option<PrivateKey> {
    let text = std::env::var(door::KEY).ok()?;
    let bytes = (0..32).map(|at| u8::from_str_radix(text.get(2 * at..2 * at + 2)?, 16).ok());
    let seed: [u8; 32] = bytes.collect::<Option<Vec<u8>>>()?.try_into().ok()?;
    Some(Ed25519Keypair::from_seed(&seed).into())
}

/// Runs one connection, until it or its step ends.
async fn attend(mut step: UnixStream, config: Arc<Config>, home: Arc<Home>) -> io::Result<()> {
    let [input, output] = join::take(&step).await?;
    let input = flow::read_ahead(pipe::Receiver::from_owned_fd(input)?);
    let stream = tokio::io::join(input, pipe::Sender::from_owned_fd(output)?);
    let talk = async { russh::server::start_stream(config, stream, Connection::new(home)).await?.1.await };
    tokio::select! {
        ended = talk => ended.map_err(io::Error::other),
        _ = step.read_u8() => Ok(()),
    }
}
