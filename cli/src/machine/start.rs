//! Starts the daemons of a cluster's folder that do not run, and waits until its nodes are up.

use std::{
    fs,
    os::unix::fs::DirBuilderExt,
    path::Path,
    process::{Child, Command},
    thread,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, bail};
use gpun_proto::{
    core::{
        TimeMs,
        command::{Act, NodeChange},
        node::Liveness,
    },
    folders::BADGE_FILE,
    pb,
    quick::Quick,
    trust::{Key, PublicKey, Role},
};
use serde_json::json;

use super::{
    controllers,
    daemon::{self, Daemon, PAUSE},
    hostnames, membership,
    nodefile::{self, Node},
    progress::Progress,
    settings, stop,
};
use crate::{
    cluster, controller,
    out::{Out, complain},
};

/// How long the nodes may take to register.
pub(crate) const NODES_WAIT: Duration = Duration::from_secs(60);

/// Starts the daemons of the cluster in `dir` that do not run, and says how to use it.
///
/// # Errors
/// A daemon cannot be started; the message says what to do.
pub fn start(dir: &Path, controllers: Option<u64>, host: &str, json: bool, out: &mut Out) -> anyhow::Result<u8> {
    start_locked(dir, daemon::wait_for_lock(dir)?, controllers, host, json, out)
}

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
    let since = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_millis() as u64);
    let has_own = membership::controllers(dir)?.is_none();
    let own = has_own.then(|| controllers::start(dir, controllers, &progress));
    // Looked at once: others may die meanwhile.
    let missing = missing(dir, &nodes);
    // Its controller may have found just now that it was removed.
    let elsewhere = membership::controllers(dir)?;
    let is_guest = elsewhere.is_some();
    let (mut quick, started) = match (elsewhere, own) {
        (None, Some(own)) => {
            let mut quick = own?;
            give_certificates(dir, &missing, &mut quick)?;
            let links = if missing.is_empty() { Vec::new() } else { controllers::addresses(dir)? };
            (quick, start_nodes(dir, &missing, &links, &progress)?)
        }
        (links, _) => {
            if has_own {
                complain(
                    "gpun up: this machine's controller was removed from the cluster; the machine goes on as a node",
                );
            }
            let started = start_nodes(dir, &missing, &links.unwrap_or_default(), &progress)?;
            // The node's daemon lets its users through to them.
            (controller::connect_to(dir, NODES_WAIT)?, started)
        }
    };
    let total = nodes.len();
    wait_for_nodes(&mut quick, dir, &nodes, started, TimeMs(since), &progress)?;
    resume_drained_nodes(&mut quick, &nodes)?;
    let made_up: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).filter(|name| *name != host).collect();
    if let Err(error) = hostnames::set(dir, &made_up) {
        complain(&format!("gpun up: programs do not find the nodes by their names: /etc/hosts: {error}"));
    }
    progress.done();
    if !is_guest {
        settings::warn_if_outdated(dir, &mut quick);
    }
    if json {
        let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
        out.line(&json!({ "dir": dir, "nodes": names, "bin": dir.join("bin") }).to_string());
    } else {
        let (views, _) = controller::list_nodes(&mut quick, nodes.iter().map(|node| node.name.clone()).collect())?;
        crate::gpus::summary(&views).iter().for_each(|line| out.line(line));
        let s = if total == 1 { "" } else { "s" };
        out.line(&format!("gpunion is up in {} with {total} node{s}. To use it:\n", dir.display()));
        if dir != Path::new(cluster::DEFAULT_DIR) {
            out.line(&format!("  export GPUN_DIR={}", dir.display()));
        }
        out.line(&format!("  export PATH={}:$PATH", dir.join("bin").display()));
        out.text(if is_guest {
            "  gpun status        # who is here\n  gpun drain --now   # the machine is yours again; the jobs continue elsewhere\n  \
             gpun leave         # for good\n"
        } else {
            "  sbatch --wrap 'echo hello from $(hostname)'\n  squeue\n"
        });
    }
    Ok(0)
}

/// The nodes whose daemons do not run.
pub(crate) fn missing<'a>(dir: &Path, nodes: &'a [Node]) -> Vec<&'a Node> {
    let is_missing = |daemon: Daemon| {
        daemon.wait_if_dying();
        daemon.pid().is_none()
    };
    nodes.iter().filter(|node| is_missing(Daemon::node(dir, &node.name))).collect()
}

/// Has the controller admit nodes of its own machine. Each gets a new key.
fn give_certificates(dir: &Path, nodes: &[&Node], quick: &mut Quick) -> anyhow::Result<()> {
    for node in nodes {
        let folder = dir.join("nodes").join(&node.name);
        fs::DirBuilder::new().recursive(true).mode(0o755).create(&folder)?;
        let key = Key::new().context("the system gives no random numbers")?;
        let (name, role) = (node.name.clone(), Role::Submit.name().to_owned());
        let given = quick.admit(&pb::AdmitRequest { name, role, key: key.public()?.0.to_vec() });
        let given = given.with_context(|| format!("the controller does not admit node {}", node.name))?;
        let cluster = given.cluster.try_into().map(PublicKey).ok().context("the controller gives no key")?;
        let badge = key.certified(cluster, given.certificate);
        badge.write(&folder.join(BADGE_FILE)).with_context(|| format!("cannot write in {}", folder.display()))?;
    }
    Ok(())
}

fn start_nodes(
    dir: &Path,
    missing: &[&Node],
    links: &[String],
    progress: &Progress,
) -> anyhow::Result<Vec<(Daemon, Child)>> {
    if missing.is_empty() {
        return Ok(Vec::new());
    }
    let program = daemon::program("gpund")?;
    daemon::program("gpund-shim")?;
    let mut started = Vec::new();
    for (nth, node) in missing.iter().enumerate() {
        progress.say(&format!("nodes: {} of {} started", nth + 1, missing.len()));
        let daemon = Daemon::node(dir, &node.name);
        let mut command = Command::new(&program);
        command.arg("--dir").arg(dir).args(["--node", &node.name]).args(&node.args);
        command.args(links.iter().flat_map(|link| ["--controller", link]));
        let child = daemon.start(&mut command)?;
        daemon.note_pid(&child)?;
        started.push((daemon, child));
    }
    Ok(started)
}

fn wait_for_nodes(
    quick: &mut Quick,
    dir: &Path,
    nodes: &[Node],
    mut started: Vec<(Daemon, Child)>,
    since: TimeMs,
    progress: &Progress,
) -> anyhow::Result<()> {
    let began = Instant::now();
    loop {
        let names = nodes.iter().map(|node| node.name.clone()).collect();
        let (views, _) = controller::list_nodes(quick, names)?;
        // The controller takes a node for up for a while after its daemon has ended.
        let is_started = |name: &str| started.iter().any(|(daemon, _)| *daemon == Daemon::node(dir, name));
        let is_up = |name: &str| {
            let view = views.iter().find(|view| view.node.name == name && view.node.liveness == Liveness::Up);
            view.is_some_and(|view| view.node.inventory.daemon_start >= since || !is_started(name))
        };
        let late: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).filter(|name| !is_up(name)).collect();
        if late.is_empty() {
            return Ok(());
        }
        progress.say(&format!("nodes: {} of {} up", nodes.len() - late.len(), nodes.len()));
        for (daemon, child) in &mut started {
            if let Ok(Some(status)) = child.try_wait() {
                bail!("{} ended with {status}; {}", daemon.title, daemon.last_words());
            }
        }
        let dead = |name: &&&str| Daemon::node(dir, name).pid().is_none();
        if let Some(name) = late.iter().find(dead) {
            bail!(
                "the daemon of node {name} died meanwhile: `gpun up` again starts it; {}",
                Daemon::node(dir, name).last_words()
            );
        }
        if began.elapsed() > NODES_WAIT {
            let words = late.first().map(|name| Daemon::node(dir, name).last_words()).unwrap_or_default();
            bail!("not up after {} s: {}; {words}", NODES_WAIT.as_secs(), late.join(", "));
        }
        thread::sleep(PAUSE);
    }
}

/// Takes back what `gpun down` did to keep jobs from starting while it stopped.
fn resume_drained_nodes(quick: &mut Quick, nodes: &[Node]) -> anyhow::Result<()> {
    let names = nodes.iter().map(|node| node.name.clone()).collect();
    let (views, _) = controller::list_nodes(quick, names)?;
    let ours = |view: &&gpun_proto::core::view::NodeView| {
        view.node.drain.as_ref().is_some_and(|mark| mark.reason == stop::REASON)
    };
    for view in views.iter().filter(ours) {
        let act = Act::UpdateNode { name: view.node.name.clone(), change: NodeChange::Resume };
        controller::act(quick, &act)?;
    }
    Ok(())
}
