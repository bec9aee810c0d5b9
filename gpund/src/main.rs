//! The node daemon's program: command line, log, lock, signals.

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::Write;
use std::net::TcpListener;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail};
use clap::{Parser, Subcommand};
use gpun_core::node::Inventory;
use gpun_proto::admission::{Gate, Limits, raise_file_limit};
use gpun_proto::folders::{BADGE_FILE, CLUSTER_KEY_FILE};
use gpun_proto::trust::Badge;
use gpund::checkpoint::vault::Vault;
use gpund::checkpoint::vault::direct::Desk;
use gpund::config::{Args, Machine};
use gpund::container::image;
use gpund::daemon::Daemon;
use gpund::event::Event;
use gpund::gpu::{Gpus, monitor};
use gpund::launch::spec::Place;
use gpund::launcher::{Site, cgroup_parent};
use gpund::network::controller::{Link, remembered};
use gpund::network::users::{self, Way};
use gpund::network::{owner, steps};
use gpund::outbox::Outbox;
use gpund::shim::recover;
use gpund::sys::{Linux, cgroup, firewall, probe, slot};
use gpund::{doctor, scratch};
use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit, setrlimit};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// How often the image store is looked through.
const COLLECT_EVERY: Duration = Duration::from_secs(3600);

/// The usual soft limit of open files, which holds where it can't be raised.
const FILES_AT_LEAST: u64 = 1024;

/// What `gpun` has this program do besides being the daemon.
#[derive(Parser)]
#[command(name = "gpund")]
enum Chore {
    /// For `gpun doctor`: print as JSON whether this machine can run and save jobs
    Doctor {
        /// The cluster's folder
        dir: PathBuf,
        /// Save and restore a job too
        #[arg(long)]
        trial: bool,
    },
    /// For `gpun doctor --gpu`: try the GPUs, and print as JSON what came of it
    TryGpus {
        /// The cluster's folder
        dir: PathBuf,
        /// Only those of this node
        #[arg(long)]
        node: Option<String>,
        /// Seconds to wait after a restored program was killed
        #[arg(long, default_value_t = 60)]
        settle: u64,
    },
    /// For the daemon: start a sealed job unless one has started here under the same conditions, and fail if it does not
    TrySealing {
        /// The cluster's folder
        dir: PathBuf,
    },
    /// For `gpun leave`: kill what is left of a node's jobs, and remove its control groups and firewall rules
    Clean {
        /// The cluster's folder
        dir: PathBuf,
        /// The node's name
        node: String,
    },
}

impl Chore {
    fn run(self) -> Result<()> {
        match self {
            Self::Doctor { dir, trial } => {
                lift_hard_limits();
                let machine = Machine::read(&dir.join("gpund.toml"))?;
                let mut findings = doctor::examine(&machine);
                if trial {
                    findings.push(doctor::try_move(&machine, &dir, &shim()?));
                    findings.extend(doctor::try_sealed(&machine, &dir, &shim()?));
                }
                Ok(serde_json::to_writer(std::io::stdout(), &findings)?)
            }
            Self::TryGpus { dir, node, settle } => {
                lift_hard_limits();
                let machine = Machine::read(&dir.join("gpund.toml"))?;
                let report = doctor::gpus::run(&machine, &dir, &shim()?, node.as_deref(), Duration::from_secs(settle))?;
                Ok(serde_json::to_writer(std::io::stdout(), &report)?)
            }
            Self::TrySealing { dir } => {
                doctor::sealing::prove(&Machine::read(&dir.join("gpund.toml"))?, &dir, &shim()?)
            }
            Self::Clean { dir, node } => {
                let dir = fs::canonicalize(dir)?;
                let (group, node_dir) = (cgroup_parent(&dir, &node), dir.join("nodes").join(&node));
                recover::end_node_cgroup(&Linux, &group)
                    .with_context(|| format!("cannot remove control group {group}"))?;
                slot::release(|folder| folder.starts_with(&node_dir));
                firewall::remove(&node_dir).context("cannot remove the firewall's rules for guests")
            }
        }
    }
}

fn main() -> ExitCode {
    if std::env::args_os().nth(1).is_some_and(|word| word.to_str().is_some_and(Chore::has_subcommand)) {
        let Err(error) = Chore::parse().run() else { return ExitCode::SUCCESS };
        let _ = writeln!(std::io::stderr(), "{error:#}");
        return ExitCode::FAILURE;
    }
    let args = Args::parse();
    gpun_proto::log::start(args.log_json);
    // A job takes a socket, and each connection a file.
    let files = raise_file_limit().unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot raise the limit of open files");
        FILES_AT_LEAST
    });
    match run(&args, files) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

fn shim() -> Result<PathBuf> {
    let shim = std::env::current_exe()?.with_file_name("gpund-shim");
    if !shim.is_file() {
        bail!("{} does not exist; it is installed beside gpund", shim.display());
    }
    Ok(shim)
}

/// Lets jobs lock memory and grow their stacks as far as their submitters could. systemd gives services and login sessions a hard
/// limit of 8 MiB of locked memory. Without the capability the limits stay.
fn lift_hard_limits() {
    for resource in [Resource::RLIMIT_MEMLOCK, Resource::RLIMIT_STACK] {
        let _ = getrlimit(resource).and_then(|(soft, _)| setrlimit(resource, soft, RLIM_INFINITY));
    }
}

fn run(args: &Args, files: u64) -> Result<()> {
    let dir = fs::canonicalize(&args.dir)
        .with_context(|| format!("the cluster's folder {} does not exist; `gpun up` makes it", args.dir.display()))?;
    let node_dir = dir.join("nodes").join(&args.node);
    DirBuilder::new().recursive(true).mode(0o755).create(&node_dir).with_context(|| at(&node_dir))?;
    // Also one that an earlier version made: unpacked images lie below it, with other users' files and programs that would
    // run as root.
    fs::set_permissions(&node_dir, fs::Permissions::from_mode(0o700)).with_context(|| at(&node_dir))?;
    let _lock = lock(&node_dir, &args.node)?;
    let badge = node_dir.join(BADGE_FILE);
    let tls = Badge::read(&badge).and_then(|badge| badge.tls()).with_context(|| {
        format!(
            "{} can't be read: `gpun up` makes it, or `gpun join` on a machine without a controller",
            badge.display()
        )
    })?;
    let machine = Machine::read(&dir.join("gpund.toml"))?;
    machine.missing().iter().for_each(|what| tracing::warn!("gpund.toml: {what}"));
    let mut stated = args.stated()?;
    if machine.private_tmp {
        // The jobs' `/tmp` lies there. The machine's own may be in memory.
        stated.tmp_disk_mib.get_or_insert_with(|| probe::disk_mib(&node_dir));
    }
    let shim = shim()?;
    let root = args.driver_root.as_deref().or((!args.no_gpus).then_some(Path::new("/"))).filter(|_| machine.find_gpus);
    let (gpus, offered) =
        Gpus::open((&shim, machine.criu()), &node_dir, root, &mut stated.gres).with_context(|| at(&node_dir))?;
    let gpus = Arc::new(gpus);
    let mut inventory = Inventory { gpu_problem: gpus.found.problem.clone(), ..probe::inventory(&stated)? };
    inventory.gres.splice(..0, offered);
    inventory.has_depot = true;
    inventory.apart = machine.apart;
    lift_hard_limits();
    if let Err(error) = cgroup::favor_moves(&Linux) {
        tracing::info!(%error, "the kernel moves processes between control groups slowly; jobs start about 0.1 s later");
    }
    let doors = dir.join(gpun_proto::step::SOCKET_FOLDER);
    DirBuilder::new().recursive(true).mode(0o755).create(&doors).with_context(|| at(&doors))?;
    let seals = doctor::sealing::watch(&machine, &dir).context("cannot try sealed jobs")?;
    let door = doors.join(gpun_proto::step::socket_name(&args.node));
    let owner_door = doors.join(gpun_proto::step::owner_socket_name(&args.node));
    let site = Site { gpus: gpus.clone(), ..Site::new(&machine, &dir, &args.node, &inventory)? };
    let mut trial = Command::new(std::env::current_exe()?);
    trial.arg("try-gpus").arg(&dir).args(["--node", &args.node]);
    let idle = monitor::Idle { after_s: machine.gpu_idle_s, ends: machine.gpu_idle_ends };
    monitor::start(gpus.clone(), shim.clone(), idle, trial).context("cannot watch the GPUs")?;
    let vault = &site.means.vault;
    let desk = match Desk::open(vault) {
        Ok(desk) => desk,
        // Otherwise a mistake would be found only at the first eviction.
        Err(error) if error.kind() == std::io::ErrorKind::InvalidInput => {
            return Err(error).context("gpund.toml is wrong");
        }
        Err(error) => {
            tracing::error!(%error, vault = vault.at, "jobs can't be saved");
            None
        }
    };
    let launches_max = machine.launches_max.unwrap_or_else(|| probe::usable_cpus() + 2);
    tracing::info!(
        node = args.node,
        cpus = inventory.cpus,
        memory_mib = inventory.memory.0,
        launches_max,
        "node daemon starts"
    );
    // Bound before the controller hears of this node: whoever is told the port finds it.
    let network = steps::open_network(&args.controllers, &node_dir.join("step.port")).inspect_err(|error| {
        tracing::warn!(%error, "steps are not reached from other machines: no port can be listened on");
    });
    let network = network.ok();
    let steps_at = network.as_ref().and_then(|listener| listener.local_addr().ok());
    // Those that were added since this node was set up are known from them.
    let controllers_file = node_dir.join("controllers");
    let mut controllers = remembered(&controllers_file);
    controllers.extend(args.controllers.iter().filter(|one| !controllers.contains(one)).cloned().collect::<Vec<_>>());
    let controllers = watch::Sender::new(controllers);
    let way = Way { tls: tls.clone(), controllers: controllers.subscribe(), apart: machine.apart };
    let users = (site.cluster_dir.clone(), way);
    let link = |daemon: &Daemon| Link {
        controllers,
        controllers_file,
        name: args.node.clone(),
        tls,
        inventory,
        taken_back: daemon.taken_back(),
        offer: daemon.offer(),
        gpus,
        steps_at,
        news: daemon.events(),
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let store = image::store(&site.share());
    let vault = site.means.vault.clone();
    let keep = Duration::from_secs(u64::from(machine.image_keep_days) * 86_400);
    runtime.spawn(async move {
        loop {
            collect_images(store.clone(), keep).await;
            sweep(vault.clone()).await;
            tokio::time::sleep(COLLECT_EVERY).await;
        }
    });
    let gate = Gate::new(Limits::for_files(files));
    let doors = Doors { local: &door, owner: &owner_door, owners: machine.owners.clone(), network, desk, users, gate };
    runtime.block_on(serve(site, &shim, launches_max, machine.tmp_percent, link, seals, doors))?;
    let _ = fs::remove_file(&door);
    let _ = fs::remove_file(&owner_door);
    // Nothing waits for blocking work that is still under way: what it had to do is found again at the next start.
    runtime.shutdown_background();
    let _ = fs::remove_file(node_dir.join("gpund.pid"));
    tracing::info!("stopped; jobs keep running");
    Ok(())
}

/// Where srun asks for its step.
struct Doors<'a> {
    /// A socket of this machine.
    local: &'a Path,
    /// The same for the machine's owner, and the group that may act as the owner.
    owner: &'a Path,
    /// See `owner`.
    owners: Option<String>,
    /// For other machines.
    network: Option<TcpListener>,
    /// What they may ask for there besides steps.
    desk: Option<Desk>,
    /// For users of a machine without a controller: the cluster's folder, and the way to one.
    users: (PathBuf, Way),
    /// Limits the connections of each user.
    gate: Gate,
}

async fn sweep(vault: Place) {
    let swept = move || Vault::open(&vault).and_then(|vault| vault.sweep(vault.time()?));
    match tokio::task::spawn_blocking(swept).await {
        Ok(Ok(0)) => {}
        Ok(Ok(chunks)) => tracing::info!(chunks, "parts of old checkpoints are gone"),
        Ok(Err(error)) => tracing::warn!(%error, "old checkpoints cannot be removed"),
        Err(error) => tracing::warn!(%error, "old checkpoints can't be looked for"),
    }
}

async fn collect_images(store: PathBuf, keep: Duration) {
    let collected = tokio::task::spawn_blocking(move || image::collect::collect(&store, SystemTime::now(), keep));
    match collected.await {
        Ok(Ok(taken)) if taken.layers.is_empty() => {}
        Ok(Ok(taken)) => tracing::info!(layers = ?taken.layers, "image layers that nobody used for long are gone"),
        Ok(Err(error)) => tracing::warn!(%error, "old image layers cannot be removed"),
        Err(error) => tracing::warn!(%error, "old image layers can't be looked for"),
    }
}

async fn serve(
    site: Site,
    shim: &Path,
    launches_max: usize,
    tmp_percent: u32,
    link: impl FnOnce(&Daemon) -> Link,
    seals: watch::Receiver<bool>,
    doors: Doors<'_>,
) -> Result<()> {
    let gate = doors.gate;
    let node_dir = site.node_dir.clone();
    let cgroup_parent = site.cgroup_parent();
    let (daemon, events) = Daemon::start(site, shim.to_owned(), launches_max).context("the ledger can't be read")?;
    let offer = daemon.offer();
    scratch::start_capped(node_dir.join("jobs"), tmp_percent, move || offer.borrow().0.disk)
        .context("cannot watch what jobs write")?;
    let outbox = Outbox {
        node_dir: node_dir.clone(),
        shim: shim.to_owned(),
        cgroup_parent,
        disk_percent: tmp_percent,
        job_ended: daemon.job_ended(),
    };
    let offer = daemon.offer();
    tokio::spawn(outbox.keep_sending(move || offer.borrow().0.disk));
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let mut hangup = signal(SignalKind::hangup())?;
    let stop = daemon.events();
    tokio::spawn(async move {
        loop {
            tokio::select! {
                _ = terminate.recv() => break,
                _ = interrupt.recv() => break,
                // Its terminal may go.
                _ = hangup.recv() => {}
            }
        }
        let _ = stop.send(Event::Stop);
    });
    let door = doors.local;
    let listener = steps::open(door).with_context(|| format!("{} can't be listened on", door.display()))?;
    tokio::spawn(steps::serve(listener, gate.clone(), daemon.events()));
    let listener =
        steps::open(doors.owner).with_context(|| format!("{} can't be listened on", doors.owner.display()))?;
    tokio::spawn(owner::serve(listener, gate.clone(), doors.owners.clone(), daemon.events()));
    let (dir, way) = doors.users;
    users::serve_guests(&node_dir, &gate, &way, daemon.events()).context("sealed jobs can't be let in")?;
    if dir.join(CLUSTER_KEY_FILE).exists() {
        tokio::spawn(users::serve_after_controllers(dir, gate.clone(), way));
    } else {
        users::serve(&dir, &gate, &way).with_context(|| format!("users can't be let in at {}", dir.display()))?;
    }
    if let Some(listener) = doors.network {
        let listener = tokio::net::TcpListener::from_std(listener)?;
        tokio::spawn(steps::serve_network(listener, gate, daemon.events(), doors.desk));
    }
    tokio::spawn(link(&daemon).run_with(seals, daemon.registered()));
    daemon.run(events).await;
    Ok(())
}

fn at(path: &Path) -> String {
    format!("{} can't be made", path.display())
}

/// One daemon a node: the lock is held until this process ends, and the file says which process that is.
fn lock(node_dir: &Path, node: &str) -> Result<File> {
    let path = node_dir.join("gpund.lock");
    let lock = OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(&path);
    let lock = lock.with_context(|| format!("{} can't be opened", path.display()))?;
    match lock.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            bail!("node {node} already runs on this machine, see gpund.pid in {}", node_dir.display())
        }
        Err(TryLockError::Error(error)) => {
            return Err(error).with_context(|| format!("{} can't be locked", path.display()));
        }
    }
    let pid = node_dir.join("gpund.pid");
    let mut file = File::create(&pid).with_context(|| at(&pid))?;
    writeln!(file, "{}", std::process::id()).with_context(|| at(&pid))?;
    Ok(lock)
}
