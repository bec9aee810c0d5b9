//! Opens the first connection to each node of a new step.

use std::{
    path::Path,
    thread,
    time::{Duration, Instant},
};

use gpun_proto::{
    pb::{StepHello, StepNode},
    step::BEING_SAVED,
};

use crate::{
    cluster,
    step::{
        NodeTasks, follow,
        link::{ConnectError, Link},
    },
};

/// How long a node is tried. Its daemon may be restarting, and waiting is safe because no task has been started.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A node that did not accept the step.
pub(crate) struct NodeFailure {
    pub node: String,
    pub reason: String,
}

/// Returns an accepted link to each of `nodes`. `layout` has the tasks of each node, in the same order.
pub(crate) fn connect_to_nodes(
    nodes: &[StepNode],
    layout: &[NodeTasks],
    hello: &StepHello,
) -> Result<Vec<Link>, NodeFailure> {
    let cluster_dir = cluster::dir();
    // All nodes are greeted before any answer is awaited, so that they work in parallel.
    let mut greeted = Vec::new();
    for (node, (_, tasks)) in nodes.iter().zip(layout) {
        greeted.push((node, tasks, Link::connect(&cluster_dir, node, tasks, hello)));
    }
    let mut links = Vec::new();
    for (node, tasks, first_try) in greeted {
        match retry_until_accepted(first_try, &cluster_dir, node, tasks, hello) {
            Ok(link) => links.push(link),
            Err(reason) => return Err(NodeFailure { node: node.name.clone(), reason }),
        }
    }
    Ok(links)
}

/// Waits for the answer to `first_try`, and connects again until the node accepts, refuses or runs out of time.
fn retry_until_accepted(
    first_try: Result<Link, ConnectError>,
    cluster_dir: &Path,
    node: &StepNode,
    tasks: &[u32],
    hello: &StepHello,
) -> Result<Link, String> {
    let mut started = Instant::now();
    let mut attempt = first_try;
    loop {
        match attempt.and_then(Link::wait_until_accepted) {
            Ok(link) => return Ok(link),
            Err(ConnectError::Refused(reason)) => return Err(reason),
            Err(ConnectError::Busy(reason)) if reason == BEING_SAVED => {
                if !follow::wait_during_save(hello) {
                    return Err("its job has left the node".to_owned());
                }
                // A save may take any time, so it does not count towards the timeout.
                started = Instant::now();
            }
            Err(error) if started.elapsed() > CONNECT_TIMEOUT => return Err(describe(error)),
            Err(_) => thread::sleep(RETRY_INTERVAL),
        }
        attempt = Link::connect(cluster_dir, node, tasks, hello);
    }
}

fn describe(error: ConnectError) -> String {
    match error {
        ConnectError::Unreachable(error) => format!("cannot reach it: {error}"),
        ConnectError::Closed => "it closed the connection".to_owned(),
        ConnectError::Busy(reason) | ConnectError::Refused(reason) => reason,
    }
}
