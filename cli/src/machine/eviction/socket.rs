//! The client for the socket on which a node daemon takes requests from its machine's owner.

use std::{
    collections::BTreeSet,
    fmt,
    io::{Read, Write},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, bail, ensure};
use gpun_proto::{
    core::lending::LendingPolicy,
    pb::{ClaimState, OwnerAnswer, OwnerAsk, OwnerLook, owner_ask::Ask},
    step::{FrameReader, SOCKET_FOLDER, frame, with_short_path},
};

use crate::{
    cluster,
    machine::{
        nodefile,
        reach::{Reach, ReachProbe},
    },
};

/// How often the node is asked whether a controller has recorded a change, which only takes one write to disk.
const REGISTRATION_POLL_INTERVAL: Duration = Duration::from_millis(5);

const RESTART_ADVICE: &str = "if it has stopped, `sudo gpun up` starts it and finishes a drain";

/// How long the node daemon may take to answer.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a daemon that has answered before may take. The dumps of a drain can make a machine very slow.
const LATER_REPLY_TIMEOUT: Duration = Duration::from_secs(120);

/// The option `--node`.
#[derive(clap::Args)]
pub(crate) struct WhichNode {
    /// The node, if the cluster has several on this machine
    #[arg(long, value_name = "NAME", global = true)]
    node: Option<String>,
}

impl WhichNode {
    pub(crate) fn connect(&self) -> anyhow::Result<NodeSocket> {
        NodeSocket::find(self.node.as_deref())
    }

    /// Returns the node's name, whether its daemon runs or not.
    pub(super) fn name(&self) -> anyhow::Result<String> {
        choose_node(self.node.as_deref(), &known_nodes())
    }

    /// Returns whether the machine has any node.
    pub(crate) fn exists(&self) -> bool {
        !known_nodes().is_empty()
    }
}

/// Returns the nodes of this machine that have a socket, or that its configuration names and that have run before.
pub(super) fn known_nodes() -> Vec<String> {
    let dir = cluster::dir();
    let configured = nodefile::read(&dir, &gpun_proto::host_name()).into_iter().flatten().map(|node| node.name);
    let mut names: BTreeSet<String> = configured.filter(|name| dir.join("nodes").join(name).is_dir()).collect();
    names.extend(cluster::local_nodes(&dir).unwrap_or_default());
    names.into_iter().collect()
}

/// Returns the node `name`, or without a name the only one among `names`.
fn choose_node(name: Option<&str>, names: &[String]) -> anyhow::Result<String> {
    match (name, names) {
        (Some(name), running) if !running.is_empty() && !running.iter().any(|node| node == name) => {
            bail!("no node {name} is running on this machine: choose one with --node ({})", running.join(", "))
        }
        (Some(name), _) => Ok(name.to_owned()),
        (None, [only]) => Ok(only.clone()),
        (None, []) => bail!("no node daemon of the cluster in {} is running on this machine", cluster::dir().display()),
        (None, many) => bail!("this machine has several nodes: choose one with --node ({})", many.join(", ")),
    }
}

/// A node's reason for not carrying out a request.
#[derive(Debug)]
pub(crate) struct Refusal(pub(super) String);

impl fmt::Display for Refusal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

/// Turns a refusal into an error. With a `claim`, the answer then describes that one in place of the union of all.
pub(super) fn accepted(mut answer: OwnerAnswer, claim: Option<&str>) -> anyhow::Result<OwnerAnswer> {
    ensure!(answer.refused.is_empty(), Refusal(answer.refused));
    // An earlier node lists no claims, and has only one.
    let Some(name) = claim.filter(|_| !answer.claims.is_empty()) else { return Ok(answer) };
    let claim = answer.claims.iter().find(|claim| claim.name == name).cloned().unwrap_or_default();
    for guest in &mut answer.guests {
        guest.in_the_way = claim.jobs.contains(&guest.job_id);
    }
    let ClaimState { since_ms: taken_ms, until_ms, grace_end_ms, reason, gpus, .. } = claim;
    Ok(OwnerAnswer { taken_ms, until_ms, grace_end_ms, reason, gpus, ..answer })
}

/// A connection to a node daemon on this machine.
pub(crate) struct NodeSocket {
    /// The folder of the node's cluster.
    pub(super) dir: PathBuf,
    node: String,
    stream: UnixStream,
    frames: FrameReader,
    /// The claim that the answers describe. `None` means the union of all.
    claim: Option<String>,
}

impl NodeSocket {
    /// Connects to the node `name`, or without a name to the only node on this machine.
    pub(super) fn find(name: Option<&str>) -> anyhow::Result<Self> {
        Self::open(&choose_node(name, &cluster::local_nodes(&cluster::dir()).unwrap_or_default())?)
    }

    pub(super) fn following(self, claim: &str) -> Self {
        Self { claim: Some(claim.to_owned()), ..self }
    }

    pub(crate) fn open(node: &str) -> anyhow::Result<Self> {
        Self::open_in(&cluster::dir(), node)
    }

    pub(crate) fn open_in(dir: &Path, node: &str) -> anyhow::Result<Self> {
        let path = dir.join(SOCKET_FOLDER).join(gpun_proto::step::owner_socket_name(node));
        let stream = with_short_path(&path, UnixStream::connect).with_context(|| {
            format!("cannot reach the daemon of node {node} at {} ({RESTART_ADVICE})", path.display())
        })?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        Ok(Self { dir: dir.to_owned(), node: node.to_owned(), stream, frames: FrameReader::default(), claim: None })
    }

    /// Puts a policy in force. With `is_test`, only asks what it would do.
    pub(crate) fn send_policy(&mut self, policy: &LendingPolicy, is_test: bool) -> anyhow::Result<OwnerAnswer> {
        let policy = gpun_proto::encode(policy);
        self.ask(Ask::Policy(gpun_proto::pb::OwnerPolicy { policy, is_test }))
    }

    /// Waits until a controller has recorded the owner's last change, so that a job that is submitted afterwards is not
    /// placed under the old terms. The daemon ends the wait after a few seconds if it reaches no controller.
    fn wait_until_registered(&mut self) -> anyhow::Result<()> {
        let started = Instant::now();
        while self.look()?.is_registering && started.elapsed() < REPLY_TIMEOUT {
            thread::sleep(REGISTRATION_POLL_INTERVAL);
        }
        Ok(())
    }

    /// Calls [`Self::wait_until_registered`], and returns whether `probe` has reached a controller. The daemon's answer
    /// does not say so.
    pub(crate) fn wait_until_heard(&mut self, probe: ReachProbe) -> anyhow::Result<Reach> {
        self.wait_until_registered()?;
        Ok(probe.finish())
    }

    /// Returns the node's current state.
    pub(super) fn look(&mut self) -> anyhow::Result<OwnerAnswer> {
        self.ask(Ask::Look(OwnerLook {}))
    }

    /// Sends a request, and returns the node's state after it. A refusal becomes an error with the node's message.
    pub(crate) fn ask(&mut self, request: Ask) -> anyhow::Result<OwnerAnswer> {
        self.stream.write_all(&frame(&OwnerAsk { ask: Some(request) })).with_context(|| self.no_answer_message())?;
        let mut buffer = [0; 4096];
        loop {
            if let Some(answer) = self.frames.next_message::<OwnerAnswer>()? {
                self.stream.set_read_timeout(Some(LATER_REPLY_TIMEOUT))?;
                return accepted(answer, self.claim.as_deref());
            }
            let length = self.stream.read(&mut buffer).with_context(|| self.no_answer_message())?;
            if length == 0 {
                bail!("the daemon of node {} closed the connection ({RESTART_ADVICE})", self.node);
            }
            self.frames.push(&buffer[..length]);
        }
    }

    fn no_answer_message(&self) -> String {
        format!("the daemon of node {} is not responding ({RESTART_ADVICE})", self.node)
    }
}

/// Returns the state of a node of the cluster in `dir`.
pub(crate) fn look(dir: &Path, node: &str) -> anyhow::Result<OwnerAnswer> {
    NodeSocket::open_in(dir, node)?.look()
}

/// Returns the state of each node on this machine that answers. Nodes only answer the machine's owner.
pub(crate) fn local_nodes() -> Vec<OwnerAnswer> {
    let dir = cluster::dir();
    let names = cluster::local_nodes(&dir).unwrap_or_default();
    names.iter().filter_map(|name| look(&dir, name).ok()).collect()
}
