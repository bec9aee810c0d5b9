//! The web proxy for apps in jobs, such as notebooks (ADR 0017). See ADR 0057.
//!
//! A user publishes a port or socket of a job, and gets a link that works once. The browser that opens the link gets a
//! cookie, and its requests are then forwarded into the job. The proxy holds no key of the cluster: it reaches a job by
//! running `gpun ssh --stdio` as the job's user.
//!
//! | module | purpose |
//! | --- | --- |
//! | `site` | the wildcard address, and each app's host name in it |
//! | `apps` | what is published, and which browsers may see it; no I/O |
//! | `keys` | the keys that programs show instead of a cookie; no I/O |
//! | `store` | keeps the apps in memory and in a file |
//! | `headers` | which requests may pass, and what is changed in them; no I/O |
//! | `publish` | the socket on which users publish |
//! | `proxy` | one request, from the browser to the job |
//! | `tunnel` | one SSH connection for each job |

#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

mod apps;
mod headers;
mod input;
mod keys;
mod proxy;
mod publish;
mod site;
mod store;
mod tunnel;
mod websocket;

use std::convert::Infallible;
use std::io::Read;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Parser;
use gpun_host::log::Discard as _;
use gpun_proto::http::TlsAcceptor;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;

use crate::{proxy::Gate, publish::PublishSocket, site::Site, store::AppStore, tunnel::Tunnels};

/// Most connections of browsers that are served at the same time. Further ones wait.
const CONNECTIONS_MAX: usize = 8192;

/// Pause after a connection could not be accepted, for example because no file descriptor is free.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Serve the notebooks and web apps of jobs, each under a host name of its own.
///
/// Run it as root on a login node; users publish there with `gpun notebook` and `gpun publish`. It needs a wildcard
/// name in the DNS, and either a certificate for it or a web server in front that has one.
#[derive(Parser)]
#[command(version = gpun_host::VERSION)]
struct Options {
    /// The address that browsers use, such as https://*.apps.example.edu
    #[arg(long, env = "GPUN_GATE_URL")]
    url: String,
    /// The address to listen on. Without a certificate it must be a loopback address
    #[arg(long, env = "GPUN_GATE_LISTEN", default_value = "[::]:443")]
    listen: SocketAddr,
    /// The certificate with its chain, in PEM
    #[arg(long, env = "GPUN_GATE_CERTIFICATE", requires = "key")]
    certificate: Option<PathBuf>,
    /// The certificate's private key, in PEM
    #[arg(long, env = "GPUN_GATE_KEY", requires = "certificate")]
    key: Option<PathBuf>,
    /// The cluster's folder
    #[arg(long, env = "GPUN_DIR", default_value = "/var/lib/gpunion")]
    dir: PathBuf,
    /// For `gpun publish --local`: serve only this user, keep the socket in this folder, and end with standard input
    #[arg(long, value_name = "FOLDER")]
    private: Option<PathBuf>,
}

fn main() -> ExitCode {
    let options = Options::parse();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let Err(error) = runtime.map_err(Into::into).and_then(|runtime| runtime.block_on(serve(options)));
    eprintln!("gpun-gate: {error:#}");
    ExitCode::FAILURE
}

async fn serve(options: Options) -> anyhow::Result<Infallible> {
    let tls = match (&options.certificate, &options.key) {
        (Some(certificate), Some(key)) => Some(gpun_proto::http::acceptor(certificate, key)?),
        _ => None,
    };
    ensure!(
        tls.is_some() || options.listen.ip().is_loopback(),
        "without --certificate, anybody on the network path could take over a notebook: give one, or use --listen on \
         127.0.0.1 behind a web server"
    );
    let listener =
        TcpListener::bind(options.listen).await.with_context(|| format!("cannot listen on {}", options.listen))?;
    let address = listener.local_addr()?;
    let site = Site::parse(&options.url, address.port())?;
    ensure!(tls.is_none() || site.is_secure, "--url must begin with https:// when a certificate is given");
    gpun_proto::admission::raise_file_limit().warn_err("cannot raise the limit of open files");

    let (socket, apps) = match &options.private {
        Some(folder) => {
            std::thread::spawn(exit_at_end_of_input);
            (PublishSocket::bind(folder, 0o600)?, AppStore::default())
        }
        None => {
            ensure!(
                nix::unistd::geteuid().is_root(),
                "it must run as root, because it connects to each job as that job's user"
            );
            gpun_host::log::start(false);
            (PublishSocket::bind(&options.dir, 0o666)?, AppStore::load(&options.dir)?)
        }
    };
    let gate = Arc::new(Gate { site, apps, tunnels: Tunnels::new(options.dir), is_private: options.private.is_some() });
    tokio::spawn(socket.serve(gate.clone()));
    println!("gpun-gate is listening on {address}");
    accept_browsers(listener, tls, gate).await
}

/// Ends a private proxy together with the command that started it, which holds the other end of standard input.
fn exit_at_end_of_input() {
    std::io::stdin().read_to_end(&mut Vec::new()).log_err();
    std::process::exit(0)
}

async fn accept_browsers(
    listener: TcpListener,
    tls: Option<TlsAcceptor>,
    gate: Arc<Gate>,
) -> anyhow::Result<Infallible> {
    let connections = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let permit = connections.clone().acquire_owned().await?;
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
            continue;
        };
        stream.set_nodelay(true).log_err();
        let gate = gate.clone();
        let tls = tls.clone();
        tokio::spawn(async move {
            serve_browser(stream, tls, gate).await;
            drop(permit);
        });
    }
}

async fn serve_browser(stream: TcpStream, tls: Option<TlsAcceptor>, gate: Arc<Gate>) {
    let Some(tls) = tls else { return gate.serve_connection(stream).await };
    if let Ok(Ok(stream)) = tokio::time::timeout(proxy::HEAD_TIMEOUT, tls.accept(stream)).await {
        gate.serve_connection(stream).await;
    }
}
