//! Makes and ends the owner's claims on a node, also while its daemon is stopped or hangs.

use std::{
    io::Write,
    path::Path,
    process::Stdio,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, bail, ensure};
use gpun_proto::{
    DRAIN_CLAIM,
    pb::{Guest, OwnerAnswer, OwnerAsk, OwnerClaim, OwnerLook, OwnerRelease, owner_ask::Ask},
    step::{FrameReader, frame},
};

use super::{
    NodeSocket, POLL_INTERVAL, WhichNode, poll_drained_node,
    socket::{Refusal, accepted},
};
use crate::{
    cluster,
    machine::{daemon, start},
    out::complain,
};

/// How long a daemon may take to open its socket.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a job may take to go after its grace, when it is killed.
const KILL_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends a request about the claim `name`, and returns the node's state as that claim sees it.
///
/// There is no socket if the daemon does not answer. Root's request is then carried out without it, and the jobs that
/// have to leave have left.
pub(crate) fn ask(which: &WhichNode, request: &Ask, name: &str) -> anyhow::Result<(Option<NodeSocket>, OwnerAnswer)> {
    let (dir, node) = (cluster::dir(), which.name()?);
    let ask_daemon = || {
        let mut socket = NodeSocket::open_in(&dir, &node)?.following(name);
        let state = socket.ask(request.clone())?;
        anyhow::Ok((Some(socket), state))
    };
    match ask_daemon() {
        Err(error) if is_unanswered(&error) => {}
        answered => return answered,
    }
    match ask_offline(&dir, &node, request, name, false) {
        Ok(state) if state.grace_end_ms == 0 || !state.guests.iter().any(|guest| guest.in_the_way) => {
            return Ok((None, state));
        }
        Ok(_) => {}
        Err(error) if error.is::<Refusal>() => return Err(error),
        Err(error) => complain(&format!("gpun: cannot store the claim: {error:#}")),
    }
    // Only the daemon saves trainings, and tells the controller that the jobs can go on elsewhere.
    match start_daemon(&dir, &node).and_then(|()| ask_daemon()) {
        Err(error) if is_unanswered(&error) => complain(&format!("gpun: {error:#}; removing the jobs without it")),
        answered => return answered,
    }
    Ok((None, ask_offline(&dir, &node, request, name, true)?))
}

/// Makes a claim, and waits until `has_left` holds for each job in its way. `on_wait` is called if any is.
pub(crate) fn clear(
    which: &WhichNode,
    claim: OwnerClaim,
    has_left: fn(&Guest) -> bool,
    on_wait: impl FnOnce(),
) -> anyhow::Result<OwnerAnswer> {
    let grace = Duration::from_secs(claim.drain.as_ref().map_or(0, |drain| drain.within_s));
    let started = Instant::now();
    let name = claim.name.clone();
    let request = Ask::Claim(claim);
    let (mut socket, mut state) = ask(which, &request, &name)?;
    if state.guests.iter().any(|guest| guest.in_the_way) {
        on_wait();
    }
    while let Some(node) = &mut socket
        && let Some(guest) = state.guests.iter().find(|guest| guest.in_the_way && !has_left(guest))
    {
        ensure!(
            started.elapsed() < grace.saturating_add(KILL_TIMEOUT),
            "job {} is still on {}, although it was killed; see `gpun logs {0}`",
            guest.job_id,
            state.node
        );
        match poll_drained_node(node) {
            Err(error) if is_unanswered(&error) => (socket, state) = ask(which, &request, &name)?,
            polled => state = polled?,
        }
    }
    Ok(state)
}

/// Ends a claim, unless it has ended already, and returns the node's state if it had not.
pub(crate) fn release(which: &WhichNode, name: &str) -> anyhow::Result<Option<OwnerAnswer>> {
    match ask(which, &Ask::Release(OwnerRelease { name: name.to_owned() }), name) {
        Err(error) if error.is::<Refusal>() => Ok(None),
        released => Ok(Some(released?.1)),
    }
}

/// Describes the jobs and the claims of a node whose daemon does not answer. Only root can read them.
pub(super) fn look_offline(dir: &Path, node: &str) -> anyhow::Result<OwnerAnswer> {
    ask_offline(dir, node, &Ask::Look(OwnerLook {}), DRAIN_CLAIM, false)
}

/// Returns whether the daemon has failed to answer, and this user can act without it.
fn is_unanswered(error: &anyhow::Error) -> bool {
    !error.is::<Refusal>() && nix::unistd::geteuid().is_root()
}

fn start_daemon(dir: &Path, node: &str) -> anyhow::Result<()> {
    let mut child = start::start_node(dir, node)?;
    let started = Instant::now();
    while NodeSocket::open_in(dir, node).is_err() && started.elapsed() < START_TIMEOUT {
        if let Some(Some(status)) = child.as_mut().map(|child| child.try_wait()).transpose()? {
            bail!("the daemon of node {node} ended with {status}");
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Has `gpund claim` answer in the daemon's place. With `clears`, it removes the jobs that are in the claim's way.
pub(crate) fn ask_offline(
    dir: &Path,
    node: &str,
    request: &Ask,
    name: &str,
    clears: bool,
) -> anyhow::Result<OwnerAnswer> {
    let mut command = daemon::chore_command("claim", dir)?;
    command.arg(node).args(clears.then(|| format!("--clear={name}")));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().context("cannot start gpund")?;
    child.stdin.take().context("gpund has no input")?.write_all(&frame(&OwnerAsk { ask: Some(request.clone()) }))?;
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    let mut frames = FrameReader::default();
    frames.push(&output.stdout);
    accepted(frames.next_message()?.context("gpund did not answer")?, Some(name))
}
