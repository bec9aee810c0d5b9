//! Starts those daemons of a cluster's folder that are not running, and waits until its nodes are up.

use std::{
    fs,
    os::unix::fs::DirBuilderExt,
    path::Path,
    process::{Child, Command},
    thread,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, bail};
use gpun_host::folders::{self, CREDENTIAL_FILE};
use gpun_proto::{
    core::{
        TimeMs,
        command::{Act, NodeChange},
        node::Liveness,
    },
    pb,
    quick::BlockingClient,
    trust::{MachineKey, PublicKey, Role},
};
use serde_json::json;

use super::{
    controllers,
    daemon::{self, Daemon, POLL_INTERVAL},
    eviction::NodeSocket,
    hostnames, membership,
    nodefile::{self, Node},
    progress::Progress,
    service, settings, stop,
};
use crate::{
    cluster, controller,
    out::{Out, complain},
};

/// How long the nodes may take to register with the controller.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(60);

/// A node daemon that this command has started.
struct StartedNode {
    daemon: Daemon,
    child: Child,
}

/// Starts those daemons of the cluster in `dir` that are not running, and prints how to use the cluster.
///
/// `controllers` is the value of `--controllers`, and `host` is this machine's name. Returns the exit status.
pub fn start(dir: &Path, controllers: Option<u64>, host: &str, json: bool, out: &mut Out) -> anyhow::Result<u8> {
    start_locked(dir, daemon::wait_for_lock(dir)?, controllers, host, json, out).map_err(|error| {
        if gpun_disk::start_room::is_full(dir) {
            error.context(format!("the disk of {} is full; free some space there, and try again", dir.display()))
        } else {
            error
        }
    })
}

/// Works like [`start`] for a caller that already has the cluster's lock. The lock is released on return.
pub(crate) fn start_locked(
    dir: &Path,
    _lock: fs::File,
    controllers: Option<u64>,
    host: &str,
    json: bool,
    out: &mut Out,
) -> anyhow::Result<u8> {
    let progress = Progress::begin();
    let nodes = nodefile::read(dir, host)?;
    let started_at = TimeMs(SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_millis() as u64));
    let had_own_controller = membership::controllers(dir)?.is_none();
    // An error is kept for later, because it is expected if the controller finds that it was removed from the cluster.
    let own_controller = had_own_controller.then(|| controllers::start(dir, controllers, &progress));
    // This list is made only once, so that the same nodes are admitted and started even if other daemons die meanwhile.
    let stopped_nodes = stopped_nodes(dir, &nodes);
    // A controller that was removed has just turned the machine into a plain node, so the file is read again.
    let remote_controllers = membership::controllers(dir)?;
    let has_joined = remote_controllers.is_some();
    let (mut client, started_nodes) = match (remote_controllers, own_controller) {
        (None, Some(own_controller)) => {
            let mut client = own_controller?;
            admit_nodes(dir, &stopped_nodes, &mut client)?;
            let addresses = if stopped_nodes.is_empty() { Vec::new() } else { controllers::addresses(dir)? };
            (client, start_nodes(dir, &stopped_nodes, &addresses, &progress)?)
        }
        (addresses, _) => {
            if had_own_controller {
                complain(
                    "gpun up: this machine's controller was removed from the cluster; the machine continues as a node",
                );
            }
            let addresses = addresses.unwrap_or_default();
            let mut started_nodes = start_nodes(dir, &stopped_nodes, &addresses, &progress)?;
            // On such a machine, the node daemon serves the controller's socket and forwards the calls.
            let answered = controller::connect_to(dir, REGISTRATION_TIMEOUT).and_then(|mut client| {
                controller::list_nodes(&mut client, names_of(&nodes))?;
                Ok(client)
            });
            check_running(&mut started_nodes)?;
            match answered {
                Err(error) if membership::is_removed(&error) => return Err(error.into()),
                answered => (answered.with_context(|| describe_unreached(&addresses))?, started_nodes),
            }
        }
    };
    wait_for_nodes(&mut client, dir, &nodes, started_nodes, started_at, &progress)?;
    if had_own_controller {
        resume_drained_nodes(&mut client, dir, &nodes)?;
    }
    let virtual_nodes: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).filter(|name| *name != host).collect();
    if let Err(error) = hostnames::set(dir, &virtual_nodes) {
        complain(&format!("gpun up: cannot update /etc/hosts, so programs cannot resolve the nodes' names: {error}"));
    }
    progress.done();
    if !has_joined {
        settings::warn_about_file(dir);
    }
    if json {
        out.line(&json!({ "dir": dir, "nodes": names_of(&nodes), "bin": dir.join("bin") }).to_string());
        return Ok(0);
    }
    let (views, _) = controller::list_nodes(&mut client, names_of(&nodes))?;
    for line in crate::gpus::summary(&views) {
        out.line(&line);
    }
    print_setup(dir, nodes.len(), out);
    out.text(if has_joined { FIRST_COMMANDS_FOR_OWNER } else { FIRST_COMMANDS_FOR_USER });
    Ok(0)
}

const FIRST_COMMANDS_FOR_OWNER: &str = "  gpun status        # see whose jobs run here\n  \
    gpun drain --now   # take the machine back; the jobs continue elsewhere\n  \
    gpun leave         # leave the cluster\n";

const FIRST_COMMANDS_FOR_USER: &str = "  sbatch --wrap 'echo hello from $(hostname)'\n  squeue\n";

/// Prints that the cluster is up, and the variables that a shell needs to use it.
fn print_setup(dir: &Path, node_count: usize, out: &mut Out) {
    let plural = if node_count == 1 { "" } else { "s" };
    out.line(&format!("gpunion is up in {} with {node_count} node{plural}. To use it:\n", dir.display()));
    if dir != Path::new(cluster::DEFAULT_DIR) {
        out.line(&format!("  export GPUN_DIR={}", dir.display()));
    }
    out.line(&format!("  export PATH={}:$PATH", dir.join("bin").display()));
}

fn names_of(nodes: &[Node]) -> Vec<String> {
    nodes.iter().map(|node| node.name.clone()).collect()
}

/// Returns the nodes whose daemons are not running. Waits for a daemon that has just been killed.
pub(crate) fn stopped_nodes<'a>(dir: &Path, nodes: &'a [Node]) -> Vec<&'a Node> {
    let mut stopped = Vec::new();
    for node in nodes {
        let daemon = Daemon::node(dir, &node.name);
        daemon.wait_if_dying();
        if daemon.pid().is_none() {
            stopped.push(node);
        }
    }
    stopped
}

/// Creates a new key for each node, and has the controller on this machine certify it.
fn admit_nodes(dir: &Path, nodes: &[&Node], client: &mut BlockingClient) -> anyhow::Result<()> {
    for node in nodes {
        let folder = dir.join("nodes").join(&node.name);
        fs::DirBuilder::new().recursive(true).mode(0o755).create(&folder)?;
        let key = MachineKey::new().context("cannot get random bytes for a key")?;
        let request = pb::AdmitRequest {
            name: node.name.clone(),
            // These nodes are on a controller's own machine, so they may vouch for their users, unlike a lent one.
            role: Role::Submit.name().to_owned(),
            key: key.public()?.0.to_vec(),
        };
        let reply =
            client.admit(&request).with_context(|| format!("the controller did not admit node {}", node.name))?;
        let Ok(cluster_key) = reply.cluster.try_into() else { bail!("the controller sent no valid cluster key") };
        let credential = key.certified(PublicKey(cluster_key), reply.certificate);
        credential
            .write(&folder.join(CREDENTIAL_FILE))
            .with_context(|| format!("cannot write in {}", folder.display()))?;
    }
    Ok(())
}

/// Starts the daemon of one node, and waits for no controller. Returns `None` if it runs, or something else starts it.
pub(crate) fn start_node(dir: &Path, name: &str) -> anyhow::Result<Option<Child>> {
    // A daemon that the caller starts inherits its limits, which may be those of a Slurm prolog.
    if service::exists(dir) {
        return service::begin_start().map(|()| None);
    }
    let Ok(_lock) = daemon::lock(dir) else { return Ok(None) };
    let mut nodes = nodefile::read(dir, &gpun_proto::host_name())?;
    nodes.retain(|node| node.name == name);
    let addresses = membership::controllers(dir)?.map_or_else(|| controllers::addresses(dir), Ok)?;
    let started = start_nodes(dir, &stopped_nodes(dir, &nodes), &addresses, &Progress::begin())?.pop();
    Ok(started.map(|node| node.child))
}

fn start_nodes(
    dir: &Path,
    nodes: &[&Node],
    controller_addresses: &[String],
    progress: &Progress,
) -> anyhow::Result<Vec<StartedNode>> {
    if nodes.is_empty() {
        return Ok(Vec::new());
    }
    let program = daemon::program("gpund")?;
    // The daemon needs its shim only when a job starts. A missing one is better reported here.
    daemon::program("gpund-shim")?;
    let mut started = Vec::new();
    for (index, node) in nodes.iter().enumerate() {
        progress.say(&format!("nodes: {} of {} started", index + 1, nodes.len()));
        let daemon = Daemon::node(dir, &node.name);
        let mut command = Command::new(&program);
        command.arg("--dir").arg(dir).args(["--node", &node.name]).args(&node.args);
        for address in controller_addresses {
            command.args(["--controller", address]);
        }
        service::add_environment(dir, &mut command)?;
        let child = daemon.start(&mut command)?;
        daemon.note_pid(&child)?;
        started.push(StartedNode { daemon, child });
    }
    Ok(started)
}

/// Waits until the controller lists all `nodes` as up. Fails as soon as a daemon that is awaited has exited.
///
/// `started_at` is a time before the start of the daemons in `started`.
fn wait_for_nodes(
    client: &mut BlockingClient,
    dir: &Path,
    nodes: &[Node],
    mut started: Vec<StartedNode>,
    started_at: TimeMs,
    progress: &Progress,
) -> anyhow::Result<()> {
    let waiting_since = Instant::now();
    loop {
        let (views, _) = controller::list_nodes(client, names_of(nodes))?;
        let mut late = Vec::new();
        for node in nodes {
            let name = node.name.as_str();
            let view = views.iter().find(|view| view.node.name == name && has_registered(view));
            // A node still counts as up for a while after its daemon has exited, so the view may be of the old daemon.
            // Its start can even seem recent, if the clock has been set back.
            let is_up = view.is_some_and(|view| {
                !was_started(&started, dir, name)
                    || (view.node.inventory.daemon_start >= started_at && NodeSocket::open_in(dir, name).is_ok())
            });
            if !is_up {
                late.push(name);
            }
        }
        let Some(first_late) = late.first() else { return Ok(()) };
        progress.say(&format!("nodes: {} of {} up", nodes.len() - late.len(), nodes.len()));
        check_running(&mut started)?;
        for name in &late {
            let daemon = Daemon::node(dir, name);
            // A child was checked above. `pid` misses it while the kernel is still loading its program.
            if !was_started(&started, dir, name) && daemon.pid().is_none() {
                bail!("the daemon of node {name} died: run `gpun up` to start it again; {}", daemon.log_tail());
            }
        }
        if waiting_since.elapsed() > REGISTRATION_TIMEOUT {
            let log_tail = Daemon::node(dir, first_late).log_tail();
            bail!("not up after {} s: {}; {log_tail}", REGISTRATION_TIMEOUT.as_secs(), late.join(", "));
        }
        thread::sleep(POLL_INTERVAL);
    }
}

fn check_running(started: &mut [StartedNode]) -> anyhow::Result<()> {
    for StartedNode { daemon, child } in started {
        if let Ok(Some(status)) = child.try_wait() {
            bail!("{} ended with {status}; {}", daemon.title, daemon.log_tail());
        }
    }
    Ok(())
}

fn describe_unreached(addresses: &[String]) -> String {
    format!(
        "this machine's daemon runs, so `gpun drain` works, and it keeps trying to reach the cluster at {}; check the \
         network",
        addresses.join(", ")
    )
}

/// Returns whether a node is up, or answers and stays down until an operator resumes it.
fn has_registered(view: &gpun_proto::core::view::NodeView) -> bool {
    let node = &view.node;
    node.liveness == Liveness::Up || (node.liveness == Liveness::Down && !node.wants_back() && !node.is_gone())
}

fn was_started(started: &[StartedNode], dir: &Path, name: &str) -> bool {
    let daemon = Daemon::node(dir, name);
    started.iter().any(|node| node.daemon == daemon)
}

/// Resumes the nodes that `gpun down` has drained to keep jobs from starting while it stopped the cluster. If all
/// controllers are on this machine, those include the other machines' nodes.
fn resume_drained_nodes(client: &mut BlockingClient, dir: &Path, nodes: &[Node]) -> anyhow::Result<()> {
    let own = names_of(nodes);
    let (views, _) =
        controller::list_nodes(client, if folders::peers(dir).is_empty() { Vec::new() } else { own.clone() })?;
    for view in views {
        if view.node.drain.as_ref().is_some_and(|drain| drain.reason == stop::REASON) {
            // Another machine may be switched off.
            let change = if own.contains(&view.node.name) { NodeChange::Resume } else { NodeChange::Undrain };
            controller::act(client, &Act::UpdateNode { name: view.node.name, change })?;
        }
    }
    Ok(())
}
