//! Keeps a machine from leaving while it has the only copy of a job's checkpoint.
//!
//! If machines share no vault, the next node fetches a checkpoint from the node that saved it. That node is needed
//! until the job's container runs elsewhere. It is not enough that the job has been placed and so counts as RUNNING.
//! The next node then completes its own copy, from which the job can roll back.

use std::{
    fs,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use anyhow::ensure;
use gpun_proto::{
    VAULT_ASKED_FILE,
    core::{NodeId, job::Job, run::PartState},
    pb,
};

use crate::{controller, out::Out};

/// How long other nodes may take to fetch the checkpoints.
const FETCH_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A node that copies a checkpoint asks for its parts without a pause. After this much silence it counts as done.
const COPY_SILENCE: Duration = Duration::from_secs(3);

/// Returns whether all containers of the job are running.
pub fn has_started(job: &Job) -> bool {
    job.run.as_ref().is_some_and(|run| run.parts.iter().all(|part| matches!(part, PartState::Running { .. })))
}

/// Returns whether the job's checkpoint may exist only on `node`, or the controller has not yet heard what became of
/// the job there.
fn needs_node(job: &Job, node: NodeId) -> bool {
    let runs_there = job.run.as_ref().is_some_and(|run| run.holds(node));
    !job.state.is_final() && (runs_there || (is_saved_on(job, node) && !has_started(job)))
}

fn is_saved_on(job: &Job, node: NodeId) -> bool {
    // The checkpoint of a sealed job is in the depot.
    !job.spec.is_sealed() && job.checkpoint.as_ref().is_some_and(|saved| saved.node == Some(node))
}

/// Waits until other nodes have stopped asking this one for checkpoints, but no longer than [`FETCH_TIMEOUT`].
fn wait_for_copies(asked_file: &Path, out: &mut Out) {
    let last_asked = || fs::metadata(asked_file).and_then(|metadata| metadata.modified()).ok();
    let started = Instant::now();
    let mut silent_since = started;
    let mut known = last_asked();
    let mut is_reported = false;
    while known.is_some() && silent_since.elapsed() < COPY_SILENCE && started.elapsed() < FETCH_TIMEOUT {
        thread::sleep(POLL_INTERVAL);
        let asked = last_asked();
        if asked == known {
            continue;
        }
        known = asked;
        silent_since = Instant::now();
        if !is_reported && started.elapsed() > COPY_SILENCE {
            out.line("Waiting while another node copies a checkpoint from this machine.");
            out.flush();
            is_reported = true;
        }
    }
}

/// Waits until no job needs the node `name`, including jobs that an earlier drain has saved.
///
/// Fails if no controller answers, if none of those jobs has a node, or if one does not start in time.
pub fn wait(dir: &Path, name: &str, out: &mut Out) -> anyhow::Result<()> {
    let mut client = controller::connect_to(dir, controller::QUERY_PATIENCE)?;
    let (nodes, _) = controller::list_nodes(&mut client, vec![name.to_owned()])?;
    let started = Instant::now();
    let mut reported_ids = String::new();
    loop {
        let mut jobs = controller::list_jobs(&mut client, &pb::ListJobsRequest::default())?.jobs;
        jobs.retain(|view| !view.job.state.is_final());
        let has_checkpoints =
            jobs.iter().any(|view| nodes.iter().any(|leaving| is_saved_on(&view.job, leaving.node.id)));
        jobs.retain(|view| nodes.iter().any(|leaving| needs_node(&view.job, leaving.node.id)));
        if jobs.is_empty() {
            if has_checkpoints {
                wait_for_copies(&dir.join("nodes").join(name).join(VAULT_ASKED_FILE), out);
            }
            return Ok(());
        }
        let ids = jobs.iter().map(|view| view.job.id.0.to_string()).collect::<Vec<_>>().join(", ");
        let is_any_placed = jobs.iter().any(|view| view.job.run.is_some());
        ensure!(
            is_any_placed && started.elapsed() < FETCH_TIMEOUT,
            "no other node has taken over job {ids} yet, and this machine may have the only copy of its checkpoint. \
             No new jobs will start here; try again once the job is running elsewhere"
        );
        if reported_ids != ids {
            out.line(&format!("Waiting until another node has the checkpoint of job {ids}."));
            out.flush();
            reported_ids = ids;
        }
        thread::sleep(POLL_INTERVAL);
    }
}
