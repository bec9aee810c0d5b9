//! A real controller with simulated nodes. Each has its own certificate and TLS connection, and reports that a job has started and ended
//! as soon as it gets it. No container runs.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail};
use clap::Args;
use gpun_core::command::{ENTRY_VERSION, Ended, EndedHow, JobEvent, JobReport};
use gpun_core::job::{ExitStatus, Usage};
use gpun_core::node::Inventory;
use gpun_core::{Attempt, JobId, MemoryMib, TimeMs};
use gpun_proto::pb::{self, from_node, to_node};
use gpun_proto::trust::{Key, PublicKey, Role, Tls};
use gpun_proto::{WIRE_VERSION, client, encode, folders};
use tokio::sync::mpsc::unbounded_channel;
use tokio_stream::wrappers::UnboundedReceiverStream;

use crate::cluster::{Cluster, timed, until};

/// How many.
#[derive(Args)]
pub struct Options {
    /// Simulated nodes, of 8 CPUs each
    #[arg(long, default_value_t = 1000)]
    nodes: usize,
    /// Jobs, as one array
    #[arg(long, default_value_t = 50_000)]
    jobs: usize,
    /// For how long the idle controller is watched
    #[arg(long, default_value_t = 30)]
    idle_seconds: u64,
}

pub fn run(options: &Options) -> Result<()> {
    let Options { nodes, jobs, idle_seconds } = *options;
    let (_, most) = nix::sys::resource::getrlimit(nix::sys::resource::Resource::RLIMIT_NOFILE)?;
    nix::sys::resource::setrlimit(nix::sys::resource::Resource::RLIMIT_NOFILE, most, most)?;
    let settings = format!("max_job_count = 10000000\nmax_array_size = {}\n", jobs + 1);
    let cluster = Cluster::up(&settings, &["--nodes", "1"])?;
    let address = folders::link_address(cluster.dir(), 1).context("the controller has no address")?;
    let (runtime, started, mut quick) =
        (tokio::runtime::Runtime::new()?, Arc::new(AtomicUsize::new(0)), cluster.connect()?);
    eprintln!("attaching {nodes} simulated nodes");
    let mut all = Vec::new();
    for number in 0..nodes {
        let (key, name, role) = (Key::new()?, format!("simulated{number}"), Role::Submit.name().to_owned());
        let given = quick.admit(&pb::AdmitRequest { name, role, key: key.public()?.0.to_vec() })?;
        let tls = key.certified(PublicKey(given.cluster.as_slice().try_into()?), given.certificate).tls()?;
        all.push(runtime.spawn(node(address.clone(), tls, started.clone())));
    }
    let mut wait = |what, holds: &dyn Fn() -> Result<bool>| {
        until(what, || match all.iter_mut().find(|node| node.is_finished()) {
            Some(node) => runtime.block_on(node)?.context("a simulated node has failed").map(|()| false),
            None => holds(),
        })
    };
    wait("all nodes are idle", &|| Ok(cluster.ask("sinfo", &["-h", "-N", "-t", "idle"])?.lines().count() > nodes))?;
    let before = cluster.processor_time()?;
    std::thread::sleep(Duration::from_secs(idle_seconds));
    let idle = (cluster.processor_time()? - before).as_secs_f64() / idle_seconds as f64;
    eprintln!("running {jobs} jobs");
    let array = format!("--array=1-{jobs}");
    let seconds = timed(|| {
        cluster.ask("sbatch", &[&array, "-C", "simulated", "--mem=100", "-o", "/dev/null", "--wrap", "true"])?;
        wait("all jobs have started", &|| Ok(started.load(Ordering::Relaxed) >= jobs))?;
        wait("all jobs have ended", &|| Ok(cluster.ask("squeue", &["-h"])?.is_empty()))
    })?;
    println!("| a real controller with {nodes} simulated nodes | result |\n| --- | --- |");
    println!("| its processor time when idle | {:.1} % of a core |", idle * 100.0);
    println!("| jobs started and ended, of an array of {jobs} | {:.0}/s |", jobs as f64 / seconds);
    Ok(())
}

/// Runs until its stream breaks.
async fn node(address: String, tls: Tls, started: Arc<AtomicUsize>) -> Result<()> {
    let (out, outbound) = unbounded_channel();
    let send = |message| out.send(pb::FromNode { message: Some(message) }).ok().context("the stream is closed");
    let inventory =
        Inventory { cpus: 8, memory: MemoryMib(64_000), features: vec!["simulated".into()], ..Inventory::default() };
    let (inventory, version) = (encode(&inventory), ENTRY_VERSION.into());
    send(from_node::Message::Hello(pb::Hello {
        inventory,
        wire_version: WIRE_VERSION,
        version,
        ..pb::Hello::default()
    }))?;
    let mut link = client::connect_link(&address, &tls).await?;
    let mut inbound = link.attach(UnboundedReceiverStream::new(outbound)).await?.into_inner();
    let Some(to_node::Message::Welcome(welcome)) = inbound.message().await?.and_then(|first| first.message) else {
        bail!("the controller sent no welcome");
    };
    let (mut beats, mut number) = (tokio::time::interval(Duration::from_millis(welcome.beat_ms.into())), 0);
    loop {
        tokio::select! {
            _ = beats.tick() => send(from_node::Message::Health(pb::Health::default()))?,
            message = inbound.message() => {
                let Some(to_node::Message::Sync(sync)) = message?.context("the stream has ended")?.message else { continue };
                if !sync.launches.is_empty() {
                    started.fetch_add(sync.launches.len(), Ordering::Relaxed);
                    number += 1;
                    send(from_node::Message::Reports(reports(number, &sync.launches)?))?;
                }
            }
        }
    }
}

fn reports(number: u64, launches: &[pb::Launch]) -> Result<pb::Reports> {
    let at = TimeMs(SystemTime::UNIX_EPOCH.elapsed()?.as_millis() as u64);
    let (how, exit, usage) = (EndedHow::Exited, ExitStatus::default(), Usage::default());
    let ended = Ended { at, how, exit, text: None, usage, drain: None, checkpoint: None, ran_ms: None };
    let of = |launch: &pb::Launch| {
        let (job, attempt) = (JobId(launch.job_id), Attempt(launch.attempt));
        [JobEvent::Launched { at }, JobEvent::Ended(ended.clone())]
            .map(|event| encode(&JobReport { job, attempt, event }))
    };
    Ok(pb::Reports { number, reports: launches.iter().flat_map(of).collect(), sent_ms: at.0 })
}
