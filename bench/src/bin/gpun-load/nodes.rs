//! Measures a real controller with many simulated nodes.
//!
//! Each node has its own certificate and TLS connection. It runs no containers: as soon as it receives a job, it
//! reports that the job has started and ended.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail};
use clap::Args;
use gpun_core::command::{ENTRY_VERSION, EndKind, JobEvent, JobReport, PartEndReport};
use gpun_core::job::{ExitStatus, Usage};
use gpun_core::node::Inventory;
use gpun_core::{Attempt, JobId, MemoryMib, TimeMs};
use gpun_host::folders;
use gpun_proto::pb::{self, from_node, to_node};
use gpun_proto::trust::{MachineKey, PublicKey, Role, Tls};
use gpun_proto::{client, encode, pieces::SyncReader};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::runtime::Runtime;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::UnboundedReceiverStream;

use crate::cluster::{MeasuredCluster, timed, until};

/// The options of `gpun-load nodes`.
#[derive(Args)]
pub(crate) struct Options {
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

/// The tasks that act as nodes.
struct SimulatedNodes<'a> {
    runtime: &'a Runtime,
    tasks: Vec<JoinHandle<Result<()>>>,
}

impl SimulatedNodes<'_> {
    /// Waits until `condition` holds, and fails early if a node has failed.
    fn wait_until(&mut self, what: &str, condition: impl Fn() -> Result<bool>) -> Result<()> {
        until(what, || {
            let Some(task) = self.tasks.iter_mut().find(|task| task.is_finished()) else { return condition() };
            self.runtime.block_on(task)?.context("a simulated node has failed")?;
            Ok(false)
        })
    }
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let Options { nodes, jobs, idle_seconds } = *options;
    // Every node needs a socket, in this process and in the controller that inherits the limit.
    let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit)?;
    let settings = format!("max_job_count = 10000000\nmax_array_size = {}\n", jobs + 1);
    let cluster = MeasuredCluster::up(&settings, &["--nodes", "1"])?;
    let address = folders::link_address(cluster.dir(), 1).context("the controller has no address")?;
    let runtime = Runtime::new()?;
    let started = Arc::new(AtomicUsize::new(0));
    let mut client = cluster.connect()?;
    eprintln!("attaching {nodes} simulated nodes");
    let mut tasks = Vec::new();
    for number in 0..nodes {
        let key = MachineKey::new()?;
        let name = format!("simulated{number}");
        let role = Role::Submit.name().to_owned();
        let admitted = client.admit(&pb::AdmitRequest { name, role, key: key.public()?.0.to_vec() })?;
        let tls = key.certified(PublicKey(admitted.cluster.as_slice().try_into()?), admitted.certificate).tls()?;
        tasks.push(runtime.spawn(run_node(address.clone(), tls, started.clone())));
    }
    let mut simulated = SimulatedNodes { runtime: &runtime, tasks };
    // The cluster also has one real node.
    simulated.wait_until("all nodes are idle", || {
        Ok(cluster.ask("sinfo", &["-h", "-N", "-t", "idle"])?.lines().count() > nodes)
    })?;
    let before = cluster.processor_time()?;
    std::thread::sleep(Duration::from_secs(idle_seconds));
    let idle = (cluster.processor_time()? - before).as_secs_f64() / idle_seconds as f64;
    eprintln!("running {jobs} jobs");
    let array = format!("--array=1-{jobs}");
    let seconds = timed(|| {
        cluster.ask("sbatch", &[&array, "-C", "simulated", "--mem=100", "-o", "/dev/null", "--wrap", "true"])?;
        simulated.wait_until("all jobs have started", || Ok(started.load(Ordering::Relaxed) >= jobs))?;
        simulated.wait_until("all jobs have ended", || Ok(cluster.ask("squeue", &["-h"])?.is_empty()))
    })?;
    println!("| a real controller with {nodes} simulated nodes | result |\n| --- | --- |");
    println!("| its processor time when idle | {:.1} % of a core |", idle * 100.0);
    println!("| jobs started and ended, of an array of {jobs} | {:.0}/s |", jobs as f64 / seconds);
    Ok(())
}

/// Acts as one node until its stream breaks, and adds the launches that it receives to `started`.
async fn run_node(address: String, tls: Tls, started: Arc<AtomicUsize>) -> Result<()> {
    let (sender, outbound) = unbounded_channel();
    let inventory =
        Inventory { cpus: 8, memory: MemoryMib(64_000), features: vec!["simulated".into()], ..Inventory::default() };
    send(
        &sender,
        from_node::Message::Hello(pb::Hello {
            inventory: encode(&inventory),
            version: ENTRY_VERSION.into(),
            ..pb::Hello::default()
        }),
    )?;
    let mut link = client::connect_link(&address, &tls).await?;
    let mut inbound = link.attach(UnboundedReceiverStream::new(outbound)).await?.into_inner();
    let Some(to_node::Message::Welcome(welcome)) = inbound.message().await?.and_then(|first| first.message) else {
        bail!("the controller sent no welcome");
    };
    let mut beats = tokio::time::interval(Duration::from_millis(welcome.beat_ms.into()));
    let mut number = 0;
    let mut pieces = SyncReader::default();
    loop {
        tokio::select! {
            _ = beats.tick() => send(&sender, from_node::Message::Health(pb::Health::default()))?,
            message = inbound.message() => {
                let message = message?.context("the stream has ended")?;
                let Some(to_node::Message::SyncPiece(piece)) = message.message else { continue };
                let Some(sync) = pieces.push(&piece)?.and_then(|paced| paced.sync) else { continue };
                if !sync.launches.is_empty() {
                    started.fetch_add(sync.launches.len(), Ordering::Relaxed);
                    number += 1;
                    send(&sender, from_node::Message::Reports(reports(number, &sync.launches)?))?;
                }
            }
        }
    }
}

fn send(sender: &UnboundedSender<pb::FromNode>, message: from_node::Message) -> Result<()> {
    sender.send(pb::FromNode { message: Some(message) }).ok().context("the stream is closed")
}

/// Returns a message which reports that each launched job has started and exited with 0.
fn reports(number: u64, launches: &[pb::Launch]) -> Result<pb::Reports> {
    let at = TimeMs(SystemTime::UNIX_EPOCH.elapsed()?.as_millis() as u64);
    let ended = PartEndReport {
        at,
        how: EndKind::Exited,
        exit: ExitStatus::default(),
        text: None,
        usage: Usage::default(),
        drain: None,
        checkpoint: None,
        ran_ms: None,
        training: None,
        script_usage: None,
        delivered: None,
        saved_steps: Vec::new(),
        gpu_history: None,
        cause: None,
        files: Default::default(),
    };
    let mut reports = Vec::new();
    for launch in launches {
        for event in [JobEvent::Launched { at }, JobEvent::Ended(ended.clone())] {
            reports.push(encode(&JobReport { job: JobId(launch.job_id), attempt: Attempt(launch.attempt), event }));
        }
    }
    Ok(pb::Reports { number, reports, sent_ms: at.0 })
}
