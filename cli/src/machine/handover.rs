//! Whether a machine can leave without taking a job's only checkpoint with it.
//!
//! Where machines share no vault, the next node fetches a checkpoint from the node that saved it. That node is needed until the job's
//! container runs elsewhere: that the job is placed, and so RUNNING, is not enough.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::ensure;
use gpun_proto::{
    core::{NodeId, job::Job, run::Part},
    pb,
};

use crate::{cluster, controller, out::Out};

/// How long other nodes may take to fetch the checkpoints.
const FETCH_WAIT: Duration = Duration::from_secs(600);
/// Between two looks.
const PAUSE: Duration = Duration::from_millis(200);

/// True once all containers of the job run.
pub fn has_started(job: &Job) -> bool {
    job.run.as_ref().is_some_and(|run| run.parts.iter().all(|part| matches!(part, Part::Running { .. })))
}

/// True if the job's checkpoint may lie only on that node, or the controller has not heard yet what became of the job there.
fn needs(job: &Job, node: NodeId) -> bool {
    let is_there = job.run.as_ref().is_some_and(|run| run.holds(node));
    // That of a sealed job is in the depot.
    let saved_there = !job.spec.is_sealed() && job.checkpoint.as_ref().is_some_and(|saved| saved.node == Some(node));
    !job.state.is_final() && (is_there || (saved_there && !has_started(job)))
}

/// Waits until no job needs the node of that name, also none that an earlier drain saved.
///
/// # Errors
/// No controller answers, or such a job has no other node, or does not start there in time.
pub fn wait(name: &str, out: &mut Out) -> anyhow::Result<()> {
    let mut quick = controller::connect_to(&cluster::dir(), controller::QUERY_PATIENCE)?;
    let (nodes, _) = controller::list_nodes(&mut quick, vec![name.to_owned()])?;
    let (started, mut told) = (Instant::now(), String::new());
    loop {
        let mut jobs = controller::list_jobs(&mut quick, &pb::ListJobsRequest::default())?.jobs;
        jobs.retain(|view| nodes.iter().any(|here| needs(&view.job, here.node.id)));
        if jobs.is_empty() {
            return Ok(());
        }
        let ids = jobs.iter().map(|view| view.job.id.0.to_string()).collect::<Vec<_>>().join(", ");
        ensure!(
            jobs.iter().any(|view| view.job.run.is_some()) && started.elapsed() < FETCH_WAIT,
            "no other node has taken over job {ids} yet, and its checkpoint may lie only here. No new jobs come to this machine; \
             try again once the job runs elsewhere"
        );
        if told != ids {
            out.line(&format!("Waiting until another node has the checkpoint of job {ids}."));
            out.flush();
            told = ids;
        }
        thread::sleep(PAUSE);
    }
}
