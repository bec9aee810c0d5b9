//! Takes this machine back on behalf of its owner. The jobs that run on a lent machine are called its guests.
//!
//! The requests go straight to the node daemons on this machine, through [`NodeSocket`], so they work without a
//! controller. This file drains a node and waits until nothing that its guests need is left on it. `claim` does that also
//! without the daemon. `fate` reports where the guests have gone,
//! `progress` how far a drain is, and `status` describes a node's current state.

pub(crate) mod claim;
mod fate;
mod progress;
mod socket;
mod status;

use std::{
    path::Path,
    thread,
    time::{Duration, Instant},
};

use anyhow::bail;
pub(crate) use gpun_proto::EVICTION_GRACE_S as GRACE_S;
use gpun_proto::pb::{Guest, OwnerAnswer, OwnerDrain, OwnerLeave, owner_ask::Ask};

pub(crate) use self::{
    fate::{FOLLOW_TIMEOUT, follow},
    progress::{describe_gpus, wait_with_progress},
    socket::{NodeSocket, Refusal, local_nodes, look},
    status::{claim_lines, drain_end_line, in_force, is_vacant, policy_lines, resume_lines, sending_lines},
};
pub(crate) use self::{socket::WhichNode, status::guests};
use super::{
    handover, outbox,
    reach::{Reach, ReachProbe},
};
use crate::{
    cluster,
    out::{Out, complain},
};

/// How often a node is checked while its guests leave.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long a machine that leaves the cluster or shuts down waits for its jobs' checkpoints to be stored.
pub(crate) const STORE_TIMEOUT: Duration = Duration::from_secs(600);

/// The user is told about a wait that lasts longer than this.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(5);

/// Saves the jobs of this machine's only node, and waits until other nodes have taken them over. `timeout` bounds the
/// wait for them to be saved and stored.
///
/// # Errors
/// After an error, a job's only checkpoint may still be on this machine, so the machine must not be removed.
pub(crate) fn send_all_away(reason: &str, timeout: Duration, out: &mut Out) -> anyhow::Result<()> {
    let mut node = NodeSocket::find(None)?;
    let state = node.ask(Ask::Drain(full_drain_request(reason)))?;
    wait_until_vacated(node, state, |_| true, timeout, out)
}

/// Saves the jobs of all nodes on this machine before it shuts down, and prints any errors.
///
/// The machine is lent again when it is back, unless its owner had taken it back.
pub(crate) fn for_shutdown(dir: &Path, out: &mut Out) {
    // All nodes are drained before any is awaited, so that no job moves to another node of this machine.
    let names = cluster::local_nodes(dir).unwrap_or_default();
    let drains: Vec<_> = names.iter().map(|name| start_shutdown_drain(dir, name)).collect();
    for drain in drains {
        let vacated = drain
            .and_then(|(node, state)| wait_until_vacated(node, state, |guest| !guest.awaits_depot, STORE_TIMEOUT, out));
        if let Err(error) = vacated {
            complain(&format!("gpun down: {error:#}"));
        }
    }
}

/// Waits until other nodes have the jobs that a drain is sending away from a node, which is needed until then.
pub(crate) fn finish_drain(dir: &Path, name: &str, out: &mut Out) -> anyhow::Result<()> {
    let Ok(state) = look(dir, name) else { return Ok(()) };
    let is_leaving =
        |guest: &Guest| (guest.gone || (guest.in_the_way && state.grace_end_ms > 0)) && !guest.awaits_depot;
    if state.taken_ms == 0
        || !state.guests.iter().all(is_leaving)
        || ReachProbe::start_in(dir).finish() == Reach::Silent
    {
        return Ok(());
    }
    wait_until_vacated(NodeSocket::open_in(dir, name)?, state, |guest| !guest.awaits_depot, STORE_TIMEOUT, out)
}

fn start_shutdown_drain(dir: &Path, name: &str) -> anyhow::Result<(NodeSocket, OwnerAnswer)> {
    let mut node = NodeSocket::open_in(dir, name)?;
    let state = node.ask(Ask::Shutdown(full_drain_request("the machine is shutting down")))?;
    Ok((node, state))
}

/// Returns the request that drains a whole node and saves its jobs within the usual grace time.
pub(crate) fn full_drain_request(reason: &str) -> OwnerDrain {
    OwnerDrain {
        leave: OwnerLeave::Saved.into(),
        within_s: GRACE_S,
        reason: reason.to_owned(),
        ..OwnerDrain::default()
    }
}

/// Waits until the jobs of a drained node that are `awaited` are in the vault, and then until other nodes have them.
/// `timeout` only limits the first wait, and counts from the last progress of an upload.
fn wait_until_vacated(
    mut node: NodeSocket,
    mut state: OwnerAnswer,
    awaited: fn(&Guest) -> bool,
    timeout: Duration,
    out: &mut Out,
) -> anyhow::Result<()> {
    let guests = state.guests.clone();
    let seconds = timeout.as_secs();
    let started = Instant::now();
    let mut last_progress = started;
    let mut is_wait_reported = false;
    while let Some(guest) = state.guests.iter().find(|guest| awaited(guest)) {
        if last_progress.elapsed() > timeout {
            bail!("job {} was not saved and stored within {seconds} s; the cluster may be unreachable", guest.job_id);
        }
        if !is_wait_reported && started.elapsed() > WAIT_NOTICE_DELAY {
            out.line(&format!("Waiting up to {seconds} s for the jobs to be saved and stored."));
            out.flush();
            is_wait_reported = true;
        }
        let before = std::mem::replace(&mut state, poll_drained_node(&mut node)?);
        if state.transfers != before.transfers {
            last_progress = Instant::now();
        }
    }
    if !guests.is_empty() {
        let reach = ReachProbe::start_in(&node.dir).finish();
        follow(&guests, &mut node, reach, out)?;
    }
    outbox::wait(&node.dir, &state.node, out);
    handover::wait(&node.dir, &state.node, out)
}

/// Pauses, and returns the node's state. Fails if the node is no longer drained.
fn poll_drained_node(node: &mut NodeSocket) -> anyhow::Result<OwnerAnswer> {
    thread::sleep(POLL_INTERVAL);
    let state = node.look()?;
    if state.taken_ms == 0 {
        bail!(Refusal(format!("somebody resumed {} in the meantime", state.node)));
    }
    Ok(state)
}

/// Says whether the trainings that were being sent in the state `before` still are.
pub(crate) fn print_sending_end(before: &OwnerAnswer, node: &mut NodeSocket, out: &mut Out) -> anyhow::Result<()> {
    let now = node.look()?;
    let unsent_jobs = outbox::jobs_with_unsent_work(&node.dir, &before.node);
    for line in status::sending_end_lines(before, &now, &unsent_jobs) {
        out.line(&line);
    }
    Ok(())
}
