//! The node daemon's program: reads its configuration, opens its sockets, and starts its tasks.

#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail};
use clap::{Parser, Subcommand};
use gpun_core::node::Inventory;
use gpun_disk::start_room;
use gpun_host::folders::{CLUSTER_KEY_FILE, CREDENTIAL_FILE};
use gpun_host::log::Discard as _;
use gpun_proto::admission::{ConnectionLimiter, ConnectionLimits, raise_file_limit};
use gpun_proto::pb::{OwnerAnswer, OwnerAsk};
use gpun_proto::step::{FrameReader, SOCKET_FOLDER, frame, owner_socket_name, socket_name};
use gpun_proto::trust::{Credential, Tls};
use gpund::checkpoint::vault::Vault;
use gpund::checkpoint::vault::direct::VaultServer;
use gpund::config::{Args, MachineConfig};
use gpund::container::image;
use gpund::daemon::Daemon;
use gpund::doctor::driver_child::DriverTask;
use gpund::event::Event;
use gpund::gpu::{NodeGpus, monitor, redetect};
use gpund::launch::spec::VaultLocation;
use gpund::launcher::{NodeSettings, cgroup_parent};
use gpund::network::controller::{ControllerLink, remembered};
use gpund::network::users::{self, ControllerRoute};
use gpund::network::{owner, steps};
use gpund::outbox::Outbox;
use gpund::shim::recover;
use gpund::sys::{Linux, cgroup, firewall, probe, slot};
use gpund::{doctor, offline, scratch};
use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit, setrlimit};
use tokio::net::UnixListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

/// The time between two searches for old image layers and checkpoints.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(3600);

/// The usual soft limit of open files, which is assumed if the limit cannot be raised.
const DEFAULT_FILE_LIMIT: u64 = 1024;

/// The tasks that `gpun` runs this program for, besides the daemon.
#[derive(Parser)]
#[command(name = "gpund")]
enum Subtask {
    /// For `gpun doctor`: print as JSON whether this machine can run and save jobs
    Doctor {
        /// The cluster's folder
        dir: PathBuf,
        /// Save and restore a job too
        #[arg(long)]
        trial: bool,
    },
    /// For `gpun reload` and `gpun down`: fail if the daemon would refuse these options or gpund.toml
    CheckConfig(Box<Args>),
    /// For `gpun doctor --gpu`: test the GPUs, and print the results as JSON
    TryGpus {
        /// The cluster's folder
        dir: PathBuf,
        /// Test only the GPUs of this node
        #[arg(long)]
        node: Option<String>,
        /// Also kill a restored program on its GPU, and then wait this long
        #[arg(long, value_name = "SECONDS")]
        crash: Option<u64>,
        /// Describe the machine too, and print a line with all results so far at each step
        #[arg(long, conflicts_with = "node")]
        report: bool,
    },
    /// For `try-gpus`: call the GPU driver, which may hang or crash
    CallDriver {
        #[command(subcommand)]
        task: DriverTask,
    },
    /// For the daemon: start a sealed job unless one has started here under the same conditions, and fail if it does
    /// not
    TrySealing {
        /// The cluster's folder
        dir: PathBuf,
    },
    /// For `gpun drain` and others: answer the owner's request on the standard input in place of the node's daemon
    Claim {
        /// The cluster's folder
        dir: PathBuf,
        /// The node's name
        node: String,
        /// Remove the jobs that are in the way of this claim
        #[arg(long, value_name = "NAME")]
        clear: Option<String>,
    },
    /// For `gpun leave`: kill what is left of a node's jobs, and remove its control groups and firewall rules
    Clean {
        /// The cluster's folder
        dir: PathBuf,
        /// The node's name
        node: String,
    },
}

impl Subtask {
    fn run(self) -> Result<()> {
        match self {
            Self::Doctor { dir, trial } => {
                lift_hard_limits();
                let machine = read_machine(&dir)?;
                let mut findings = doctor::examine(&machine);
                if trial {
                    findings.push(doctor::try_move(&machine, &dir, &shim()?));
                    findings.extend(doctor::try_sealed(&machine, &dir, &shim()?));
                }
                Ok(serde_json::to_writer(std::io::stdout(), &findings)?)
            }
            Self::TryGpus { dir, node, crash, report } => {
                lift_hard_limits();
                let machine = read_machine(&dir)?;
                let crash = crash.map(Duration::from_secs);
                let results = if report {
                    doctor::gpus::run_for_report(&machine, &dir, &shim()?, crash)
                } else {
                    doctor::gpus::run(&machine, &dir, &shim()?, node.as_deref(), crash)?
                };
                Ok(serde_json::to_writer(std::io::stdout(), &results)?)
            }
            Self::CheckConfig(args) => {
                args.stated().with_context(|| format!("[[node]] {} in gpunion.toml is invalid", args.node))?;
                read_machine(&args.dir).map(drop)
            }
            Self::CallDriver { task } => task.run(),
            Self::TrySealing { dir } => doctor::sealing::prove(&read_machine(&dir)?, &dir, &shim()?),
            Self::Claim { dir, node, clear } => {
                let mut request = Vec::new();
                std::io::stdin().read_to_end(&mut request)?;
                let mut frames = FrameReader::default();
                frames.push(&request);
                let ask =
                    frames.next_message::<OwnerAsk>()?.and_then(|ask| ask.ask).context("the request is unknown")?;
                let answer = offline::answer(&dir.join("nodes").join(&node), ask, clear.as_deref())?;
                Ok(std::io::stdout().write_all(&frame(&OwnerAnswer { node, ..answer }))?)
            }
            Self::Clean { dir, node } => {
                let dir = fs::canonicalize(dir)?;
                let group = cgroup_parent(&dir, &node);
                let node_dir = dir.join("nodes").join(&node);
                recover::kill_supervisors(&Linux, &node_dir)?;
                recover::end_node_cgroup(&Linux, &group)
                    .with_context(|| format!("cannot remove control group {group}"))?;
                slot::release(|folder| folder.starts_with(&node_dir));
                firewall::remove(&node_dir).context("cannot remove the firewall's rules for guests")
            }
        }
    }
}

fn main() -> ExitCode {
    if std::env::args_os().nth(1).is_some_and(|word| word.to_str().is_some_and(Subtask::has_subcommand)) {
        let Err(error) = Subtask::parse().run() else { return ExitCode::SUCCESS };
        #[expect(clippy::let_underscore_must_use, reason = "nobody reads a closed output")]
        let _ = writeln!(std::io::stderr(), "{error:#}");
        return ExitCode::FAILURE;
    }
    let args = Args::parse();
    gpun_host::log::start(args.log_json);
    // Each job and each connection takes a file descriptor.
    let file_limit = raise_file_limit().unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot raise the limit of open files");
        DEFAULT_FILE_LIMIT
    });
    match run(&args, file_limit) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

fn read_machine(cluster_dir: &Path) -> Result<MachineConfig> {
    Ok(MachineConfig::read(&cluster_dir.join("gpund.toml"))?)
}

/// Returns the path of the `gpund-shim` program.
fn shim() -> Result<PathBuf> {
    let shim = std::env::current_exe()?.with_file_name("gpund-shim");
    if !shim.is_file() {
        bail!("{} does not exist; it must be installed next to gpund", shim.display());
    }
    Ok(shim)
}

/// Lets jobs lock memory and grow their stacks as far as their submitters could. systemd caps services and login
/// sessions at a hard limit of 8 MiB of locked memory. Without `CAP_SYS_RESOURCE` the limits stay as they are.
fn lift_hard_limits() {
    for resource in [Resource::RLIMIT_MEMLOCK, Resource::RLIMIT_STACK] {
        getrlimit(resource).and_then(|(soft, _)| setrlimit(resource, soft, RLIM_INFINITY)).log_err();
    }
    // A job that does not inherit its submitter's limit gets this one, and InfiniBand needs all of it.
    getrlimit(Resource::RLIMIT_MEMLOCK).and_then(|(_, hard)| setrlimit(Resource::RLIMIT_MEMLOCK, hard, hard)).log_err();
}

/// Everything that is prepared before the asynchronous runtime starts.
struct NodeSetup {
    name: String,
    machine: MachineConfig,
    site: NodeSettings,
    shim: PathBuf,
    tls: Tls,
    inventory: Inventory,
    launches_max: usize,
    /// The folder below which GPUs are searched for.
    driver_root: Option<PathBuf>,
    /// Says whether this machine can run sealed jobs.
    seals: watch::Receiver<bool>,
    /// The controllers' addresses.
    controllers: watch::Sender<Vec<String>>,
    controllers_file: PathBuf,
    sockets: Sockets,
}

/// The sockets on which the daemon accepts connections, apart from those that it serves in a controller's place.
struct Sockets {
    /// The path of the socket for an srun on this machine.
    steps: PathBuf,
    /// The path of the socket for the machine's owner.
    owner: PathBuf,
    /// The port for an srun on another machine.
    network: Option<TcpListener>,
    /// Serves checkpoints to other nodes on that port.
    desk: Option<VaultServer>,
}

fn run(args: &Args, file_limit: u64) -> Result<()> {
    let dir = fs::canonicalize(&args.dir).with_context(|| {
        format!("the cluster's folder {} does not exist; run `gpun up` to create it", args.dir.display())
    })?;
    let node_dir = dir.join("nodes").join(&args.node);
    create_folder(&node_dir)?;
    // This also closes a folder that an earlier version made. The unpacked images below it hold other users' files, and
    // programs that would run as root.
    fs::set_permissions(&node_dir, fs::Permissions::from_mode(0o700)).with_context(|| cannot_create(&node_dir))?;
    start_room::release_if_full(&node_dir);
    let _lock = lock_node(&node_dir, &args.node)?;
    // After an upgrade, the kernel names the running program as a deleted file.
    let program = std::env::current_exe()?;
    let setup = set_up(args, &dir, &node_dir)?;
    let _gpus = setup.site.gpus.reserve(&dir)?;
    let socket_paths = [setup.sockets.steps.clone(), setup.sockets.owner.clone()];

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let keep_images = Duration::from_secs(u64::from(setup.machine.image_keep_days) * 86_400);
    runtime.spawn(keep_house(
        node_dir.clone(),
        image::store(&setup.site.share()),
        keep_images,
        setup.site.means.vault.clone(),
    ));
    let end = runtime.block_on(serve(setup, ConnectionLimiter::new(ConnectionLimits::for_files(file_limit))))?;

    for path in socket_paths {
        fs::remove_file(path).log_err();
    }
    // Blocking work that is still under way is not waited for. The next start finds what it had left to do.
    runtime.shutdown_background();
    if end == DaemonEnd::Restart {
        return start_again(program);
    }
    fs::remove_file(node_dir.join("gpund.pid")).log_err();
    tracing::info!("stopped; jobs keep running");
    Ok(())
}

/// Why the daemon's loop has ended.
#[derive(PartialEq, Eq)]
enum DaemonEnd {
    Stop,
    /// The machine has other GPUs than at the start.
    Restart,
}

/// Replaces this process by a new daemon with the same pid, by which `gpun` knows it. Returns only on failure.
fn start_again(program: PathBuf) -> Result<()> {
    tracing::info!("the machine's GPUs have changed; starting again, while jobs keep running");
    // Helpers die with the thread that has started them, and only the thread that calls `exec` outlives that call.
    let replacement =
        std::thread::Builder::new().spawn(|| Command::new(program).args(std::env::args_os().skip(1)).exec())?;
    let error = replacement.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    Err(error).context("cannot start the daemon again; run `gpun up`")
}

/// Reads the configuration, examines the machine, and starts the threads that watch it.
fn set_up(args: &Args, dir: &Path, node_dir: &Path) -> Result<NodeSetup> {
    let tls = read_credentials(node_dir)?;
    let machine = read_machine(dir)?;
    for what in machine.missing() {
        tracing::warn!("gpund.toml: {what}");
    }
    let mut stated = args.stated()?;
    if machine.private_tmp {
        // The jobs' `/tmp` is in the node's folder. The machine's own may be in memory.
        stated.tmp_disk_mib.get_or_insert_with(|| probe::disk_mib(node_dir));
    }
    let shim = shim()?;
    let (gpus, gpu_gres) =
        NodeGpus::open((&shim, machine.criu()), node_dir, driver_root(args, &machine), &mut stated.gres)
            .with_context(|| cannot_create(node_dir))?;
    let gpus = Arc::new(gpus);
    let mut inventory = Inventory { gpu_problem: gpus.found.problem.clone(), ..probe::inventory(&stated)? };
    inventory.gres.splice(..0, gpu_gres);
    gpus.add_features(&mut inventory.features);
    // Nodes of earlier versions leave this unset, and get no jobs whose image is in the depot.
    inventory.has_depot = true;
    inventory.apart = machine.apart;
    if let Some(address) = &args.address {
        inventory.address.clone_from(address);
    }
    inventory.boot = machine.reboot_marker();
    if !machine.apart {
        inventory.disks = Some(Box::new(gpun_depot::local_folder::local_disks().context("cannot list the mounts")?));
    }

    lift_hard_limits();
    if let Err(error) = cgroup::favor_moves(&Linux) {
        tracing::info!(%error, "the kernel moves processes between control groups slowly; jobs start about 0.1 s later");
    }
    let socket_dir = dir.join(SOCKET_FOLDER);
    create_folder(&socket_dir)?;
    let seals = doctor::sealing::watch(&machine, dir).context("cannot test sealed jobs")?;
    let site = NodeSettings { gpus, ..NodeSettings::new(&machine, dir, &args.node, &inventory)? };
    inventory.data_bytes_max = site.image_cache;
    watch_gpus(&site, &machine, &shim, dir)?;
    let desk = open_desk(&site.means.vault)?.map(|desk| desk.awaiting_copies_in(node_dir));
    let launches_max = machine.launches_max.unwrap_or_else(|| probe::usable_cpus() + 2);
    tracing::info!(
        node = args.node,
        cpus = inventory.cpus,
        memory_mib = inventory.memory.0,
        launches_max,
        direct_start = site.direct_start,
        "node daemon starting"
    );

    // The port is bound before the controller hears of this node, so that anyone who is told the port can connect.
    let network = steps::open_network(&args.controllers, &node_dir.join("step.port"))
        .inspect_err(|error| tracing::warn!(%error, "cannot listen on a port; other machines cannot reach steps"))
        .ok();
    let sockets = Sockets {
        steps: socket_dir.join(socket_name(&args.node)),
        owner: socket_dir.join(owner_socket_name(&args.node)),
        network,
        desk,
    };
    let controllers_file = node_dir.join("controllers");
    let controllers = watch::Sender::new(known_controllers(&controllers_file, &args.controllers));
    let name = args.node.clone();
    Ok(NodeSetup {
        name,
        driver_root: driver_root(args, &machine).map(Path::to_owned),
        machine,
        site,
        shim,
        tls,
        inventory,
        launches_max,
        seals,
        controllers,
        controllers_file,
        sockets,
    })
}

fn read_credentials(node_dir: &Path) -> Result<Tls> {
    let path = node_dir.join(CREDENTIAL_FILE);
    Credential::read(&path).and_then(|credential| credential.tls()).with_context(|| {
        format!(
            "cannot read {}: run `gpun up` to create it, or `gpun join` on a machine without a controller",
            path.display()
        )
    })
}

/// Returns the folder below which GPU drivers are searched for, or `None` if GPUs must not be searched for.
fn driver_root<'a>(args: &'a Args, machine: &MachineConfig) -> Option<&'a Path> {
    if !machine.find_gpus {
        return None;
    }
    match &args.driver_root {
        Some(root) => Some(root),
        None if args.no_gpus => None,
        None => Some(Path::new("/")),
    }
}

fn watch_gpus(site: &NodeSettings, machine: &MachineConfig, shim: &Path, dir: &Path) -> Result<()> {
    let mut trial = Command::new(std::env::current_exe()?);
    trial.arg("try-gpus").arg(dir).args(["--node", &site.node_name]);
    let idle = monitor::IdleGpuPolicy { after_s: machine.gpu_idle_s, ends: machine.gpu_idle_ends };
    monitor::start(site.gpus.clone(), shim.to_owned(), idle, machine.test_gpus.then_some(trial))
        .context("cannot monitor the GPUs")?;
    Ok(())
}

/// Opens the vault for other nodes. Only a mistake in its settings keeps the daemon from starting, because that would
/// otherwise be found at the first eviction.
fn open_desk(vault: &VaultLocation) -> Result<Option<VaultServer>> {
    match VaultServer::open(vault) {
        Ok(desk) => Ok(desk),
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Err(error).context("gpund.toml is invalid"),
        Err(error) => {
            tracing::error!(%error, vault = vault.at, "cannot open the vault; jobs cannot be saved");
            Ok(None)
        }
    }
}

/// Returns the stored addresses of controllers, which include those added since this node was set up, followed by the
/// other addresses from the command line.
fn known_controllers(file: &Path, from_arguments: &[String]) -> Vec<String> {
    let mut controllers = remembered(file);
    let others: Vec<String> = from_arguments.iter().filter(|address| !controllers.contains(address)).cloned().collect();
    controllers.extend(others);
    controllers
}

/// Renews the room for a start, and removes old image layers and checkpoints, from time to time. Never returns.
async fn keep_house(node_dir: PathBuf, image_store: PathBuf, keep_images: Duration, vault: VaultLocation) {
    loop {
        if let Err(error) = start_room::keep(&node_dir) {
            tracing::warn!(%error, "cannot set room aside for a start on a full disk; retrying later");
        }
        remove_old_layers(image_store.clone(), keep_images).await;
        remove_old_checkpoints(vault.clone()).await;
        tokio::time::sleep(HOUSEKEEPING_INTERVAL).await;
    }
}

async fn remove_old_layers(store: PathBuf, keep: Duration) {
    match spawn_blocking(move || image::collect::collect(&store, SystemTime::now(), keep)).await {
        Ok(Ok(removed)) if removed.layers.is_empty() => {}
        Ok(Ok(removed)) => tracing::info!(layers = ?removed.layers, "removed unused image layers"),
        Ok(Err(error)) => tracing::warn!(%error, "cannot remove old image layers"),
        Err(error) => tracing::warn!(%error, "the search for old image layers failed"),
    }
}

async fn remove_old_checkpoints(vault: VaultLocation) {
    match spawn_blocking(move || Vault::open(&vault).and_then(|vault| vault.sweep(vault.time()?))).await {
        Ok(Ok(0)) => {}
        Ok(Ok(chunks)) => tracing::info!(chunks, "removed parts of old checkpoints"),
        Ok(Err(error)) => tracing::warn!(%error, "cannot remove old checkpoints"),
        Err(error) => tracing::warn!(%error, "the search for old checkpoints failed"),
    }
}

/// Starts the daemon and all tasks around it, and runs until it has to end. `gate` limits each user's connections.
async fn serve(setup: NodeSetup, gate: ConnectionLimiter) -> Result<DaemonEnd> {
    let NodeSetup { machine, site, shim, sockets, .. } = setup;
    let cluster_dir = site.cluster_dir.clone();
    let node_dir = site.node_dir.clone();
    let cgroup_parent = site.cgroup_parent();
    let gpus = site.gpus.clone();
    let (mut daemon, events) =
        Daemon::start(site, shim.clone(), setup.launches_max).context("cannot read the ledger")?;
    daemon.set_upkeep(&machine);

    let offer = daemon.offer();
    scratch::start_for_daemon(
        node_dir.join("jobs"),
        machine.tmp_percent,
        move || offer.borrow().0.disk,
        daemon.events(),
    )
    .context("cannot monitor the jobs' disk use")?;
    let has_other_gpus = Arc::new(AtomicBool::new(false));
    if let Some(root) = setup.driver_root {
        let (has_other_gpus, events) = (Arc::clone(&has_other_gpus), daemon.events());
        let restart = move || {
            has_other_gpus.store(true, Ordering::Relaxed);
            events.send(Event::Stop).ignore_closed();
        };
        redetect::start(shim.clone(), node_dir.clone(), root, restart).context("cannot search for GPUs")?;
    }
    let outbox = Outbox {
        node_dir: node_dir.clone(),
        shim,
        cgroup_parent: cgroup_parent.clone(),
        disk_percent: machine.tmp_percent,
        job_ended: daemon.job_ended(),
    };
    let offer = daemon.offer();
    tokio::spawn(outbox.keep_sending(move || offer.borrow().0.disk));
    stop_on_signal(daemon.events())?;

    tokio::spawn(steps::serve(listen(&sockets.steps)?, gate.clone(), daemon.events()));
    tokio::spawn(owner::serve(listen(&sockets.owner)?, gate.clone(), machine.owners, daemon.events()));
    let route =
        ControllerRoute { tls: setup.tls.clone(), controllers: setup.controllers.subscribe(), apart: machine.apart };
    users::serve_guests(&node_dir, &gate, &route, daemon.events())
        .context("cannot open the sockets for sealed jobs")?;
    daemon.serve_desk(&gate).context("cannot open the socket for this machine's accounts")?;
    serve_users(cluster_dir, &gate, route)?;
    let mut steps_at = None;
    if let Some(listener) = sockets.network {
        steps_at = listener.local_addr().ok();
        let listener = tokio::net::TcpListener::from_std(listener)?;
        tokio::spawn(steps::serve_network(listener, gate, daemon.events(), sockets.desk));
    }

    let link = ControllerLink {
        controllers: setup.controllers,
        controllers_file: setup.controllers_file,
        name: setup.name,
        tls: setup.tls,
        inventory: setup.inventory,
        taken_back: daemon.taken_back(),
        offer: daemon.offer(),
        gpus,
        steps_at,
        news: daemon.events(),
    };
    tokio::spawn(link.run_with(setup.seals, daemon.registered()));
    daemon.run(events).await;
    recover::remove_unused_cgroups(&Linux, &node_dir, &cgroup_parent).log_err();
    Ok(if has_other_gpus.load(Ordering::Relaxed) { DaemonEnd::Restart } else { DaemonEnd::Stop })
}

/// Sends [`Event::Stop`] on SIGTERM or SIGINT. SIGHUP is ignored, so that the daemon outlives its terminal.
fn stop_on_signal(events: UnboundedSender<Event>) -> io::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hangup = signal(SignalKind::hangup())?;
    tokio::spawn(async move {
        loop {
            tokio::select! {
                _ = terminate.recv() => break,
                _ = interrupt.recv() => break,
                _ = hangup.recv() => {}
            }
        }
        events.send(Event::Stop).ignore_closed();
    });
    Ok(())
}

/// Serves the sockets for users. On a controller's machine, that happens only while the controller is down.
fn serve_users(cluster_dir: PathBuf, gate: &ConnectionLimiter, route: ControllerRoute) -> Result<()> {
    // Only a controller's machine has the cluster's key.
    if cluster_dir.join(CLUSTER_KEY_FILE).exists() {
        tokio::spawn(users::serve_after_controllers(cluster_dir, gate.clone(), route));
        return Ok(());
    }
    users::serve(&cluster_dir, gate, &route)
        .with_context(|| format!("cannot open the sockets for users in {}", cluster_dir.display()))
}

fn listen(path: &Path) -> Result<UnixListener> {
    steps::open(path).with_context(|| format!("cannot listen on {}", path.display()))
}

fn create_folder(path: &Path) -> Result<()> {
    DirBuilder::new().recursive(true).mode(0o755).create(path).with_context(|| cannot_create(path))
}

fn cannot_create(path: &Path) -> String {
    format!("cannot create {}", path.display())
}

/// Makes sure that only one daemon runs for a node, and writes its pid file. The lock lasts while the file is open.
fn lock_node(node_dir: &Path, node: &str) -> Result<File> {
    let path = node_dir.join("gpund.lock");
    let lock = OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(&path);
    let lock = lock.with_context(|| format!("cannot open {}", path.display()))?;
    match lock.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            bail!("node {node} is already running on this machine; see gpund.pid in {}", node_dir.display())
        }
        Err(TryLockError::Error(error)) => {
            return Err(error).with_context(|| format!("cannot lock {}", path.display()));
        }
    }
    let pid_path = node_dir.join("gpund.pid");
    let mut pid_file = File::create(&pid_path).with_context(|| cannot_create(&pid_path))?;
    writeln!(pid_file, "{}", std::process::id()).with_context(|| cannot_create(&pid_path))?;
    Ok(lock)
}
