//! The web proxy for apps in jobs (ADR 0017). It holds no key of the cluster: it reaches a job by `gpun ssh --stdio`, as the job's user.
//!
//! | module | noun |
//! | --- | --- |
//! | `site` | the wildcard address |
//! | `apps` | what is published, and which browsers may see it; pure |
//! | `headers` | which requests may pass, and what is changed in them; pure |
//! | `desk` | the socket on which users publish |
//! | `proxy` | one request, from the browser to the job |
//! | `tunnel` | one SSH connection for each job |

mod apps;
mod desk;
mod headers;
mod proxy;
mod site;
mod tunnel;

use std::io::Read;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Parser;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use crate::{desk::Desk, proxy::Gate, site::Site, tunnel::Tunnels};

/// Browsers' connections at the same time. More wait.
const CONNECTIONS_MAX: usize = 8192;

/// Serve the notebooks and web apps of jobs, each under a host name of its own.
///
/// Run it as root on a login node; users publish there with `gpun notebook` and `gpun publish`. It needs a wildcard name in the DNS,
/// and either a certificate for it or a web server in front that has one.
#[derive(Parser)]
#[command(version)]
struct Options {
    /// How browsers reach it, such as https://*.apps.example.edu
    #[arg(long, env = "GPUN_GATE_URL")]
    url: String,
    /// Where it listens. Without a certificate that has to be on loopback
    #[arg(long, env = "GPUN_GATE_LISTEN", default_value = "[::]:443")]
    listen: SocketAddr,
    /// The certificate with its chain, in PEM
    #[arg(long, env = "GPUN_GATE_CERTIFICATE", requires = "key")]
    certificate: Option<PathBuf>,
    /// Its private key, in PEM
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

async fn serve(options: Options) -> anyhow::Result<std::convert::Infallible> {
    let tls = options
        .certificate
        .as_deref()
        .zip(options.key.as_deref())
        .map(|(certificate, key)| gpun_proto::http::acceptor(certificate, key))
        .transpose()?;
    ensure!(
        tls.is_some() || options.listen.ip().is_loopback(),
        "without --certificate anybody on the way could take over a notebook: give one, or --listen on 127.0.0.1 behind a web server"
    );
    let listener =
        TcpListener::bind(options.listen).await.with_context(|| format!("cannot listen on {}", options.listen))?;
    let address = listener.local_addr()?;
    let site = Site::parse(&options.url, address.port())?;
    ensure!(tls.is_none() || site.is_secure, "--url has to begin with https:// where there is a certificate");
    let _ = getrlimit(Resource::RLIMIT_NOFILE).and_then(|(_, most)| setrlimit(Resource::RLIMIT_NOFILE, most, most));
    let desk = match &options.private {
        Some(folder) => {
            std::thread::spawn(|| {
                let _ = std::io::stdin().read_to_end(&mut Vec::new());
                std::process::exit(0)
            });
            Desk::open(folder, false)?
        }
        None => {
            ensure!(
                nix::unistd::geteuid().is_root(),
                "it reaches each job as that job's user, and so has to run as root"
            );
            gpun_proto::log::start(false);
            Desk::open(&options.dir, true)?
        }
    };
    let gate = Arc::new(Gate { site, apps: desk.load()?, tunnels: Tunnels::new(options.dir) });
    tokio::spawn(desk.serve(gate.clone()));
    println!("gpun-gate listens on {address}");
    let room = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let place = room.clone().acquire_owned().await?;
        let Ok((stream, _)) = listener.accept().await else {
            // There may be no descriptor left just now.
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let _ = stream.set_nodelay(true);
        let (gate, tls) = (gate.clone(), tls.clone());
        tokio::spawn(async move {
            match tls {
                None => gate.attend(stream).await,
                Some(tls) => {
                    if let Ok(Ok(stream)) = tokio::time::timeout(proxy::HEAD_WAIT, tls.accept(stream)).await {
                        gate.attend(stream).await;
                    }
                }
            }
            drop(place);
        });
    }
}
