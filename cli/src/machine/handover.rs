//! Keeps a machine from leaving while it has the only copy of a job's checkpoint.
//!
//! If machines share no vault, the next node fetches a checkpoint from the node that saved it. That node is needed
//! until the job's container runs elsewhere. It is not enough that the job has been placed and so counts as RUNNING.
//! If the next node makes its durable copy only after the restore, this one is needed until it has confirmed that, or
//! the job has a newer checkpoint.

use std::{
    os::unix::process::CommandExt,
    path::Path,
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::ensure;
use gpun_host::awaited_copies::AwaitedCopies;
use gpun_proto::{
    core::{NodeId, command::Identity, job::Job, run::PartState, view::JobView},
    pb,
    quick::BlockingClient,
};

use super::{eviction, reach::ask_briefly};
use crate::{
    controller,
    out::{Out, complain},
};

/// How long other nodes may take to fetch the checkpoints.
const FETCH_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns whether all containers of the job are running.
pub(crate) fn has_started(job: &Job) -> bool {
    job.run.as_ref().is_some_and(|run| run.parts.iter().all(|part| matches!(part, PartState::Running { .. })))
}

/// Returns whether the job's checkpoint may exist only on `node`.
fn has_only_copy(job: &Job, node: NodeId, awaited: &AwaitedCopies) -> bool {
    // The checkpoint of a sealed job is in the depot.
    let saved_there = !job.spec.is_sealed() && job.checkpoint.as_ref().is_some_and(|saved| saved.node == Some(node));
    saved_there && (!has_started(job) || awaited.has_job(job.id.0))
}

/// Also counts a job of which the controller has not yet heard what became of it on `node`.
fn needs_node(job: &Job, node: NodeId, awaited: &AwaitedCopies) -> bool {
    job.run.as_ref().is_some_and(|run| run.holds(node)) || has_only_copy(job, node, awaited)
}

/// Returns the unfinished jobs for which `depends` holds with the node `name`.
fn dependent_jobs(
    client: &mut BlockingClient,
    name: &str,
    awaited: &AwaitedCopies,
    depends: fn(&Job, NodeId, &AwaitedCopies) -> bool,
) -> anyhow::Result<Vec<JobView>> {
    let (nodes, _) = controller::list_nodes(client, vec![name.to_owned()])?;
    let mut jobs = controller::list_jobs(client, &pb::ListJobsRequest::default())?.jobs;
    // A job in place waits for this machine in any case.
    jobs.retain(|view| !view.job.is_in_place());
    jobs.retain(|view| !view.job.state.is_final() && nodes.iter().any(|own| depends(&view.job, own.node.id, awaited)));
    Ok(jobs)
}

/// Fails if jobs that were submitted on this machine still need it, or have left files that only it can fetch.
pub(crate) fn check_desk_is_done(dir: &Path, desk: &pb::DeskState) -> anyhow::Result<()> {
    let ids: Vec<String> = desk.open_jobs.iter().map(u32::to_string).collect();
    ensure!(
        ids.is_empty(),
        "not ended, or with results on their way: job {}. Its user can cancel a job, or ask `gpun why JOB`",
        ids.join(", ")
    );
    let names: Vec<&str> =
        desk.accounts.iter().filter(|one| has_files_left(dir, one.uid)).map(|one| &*one.name).collect();
    ensure!(
        names.is_empty(),
        "ended jobs of {} have files that did not come home. Their user sees them with `gpun workspace list`, and pulls \
         or discards them",
        names.join(", ")
    );
    Ok(())
}

/// The depot tells that only to the account itself.
fn has_files_left(dir: &Path, uid: u32) -> bool {
    let listed = std::env::current_exe().and_then(|gpun| {
        let mut list = Command::new(gpun);
        list.args(["workspace", "list"]).env_clear().env("GPUN_DIR", dir).current_dir("/");
        list.uid(uid).gid(Identity::NOBODY.gid).stdin(Stdio::null()).output()
    });
    if let Err(error) = &listed {
        complain(&format!("gpun: cannot look for files that the user id {uid} has in the depot: {error}"));
    }
    listed.is_ok_and(|listed| listed.stdout.starts_with(b"JOB"))
}

fn awaited_copies(dir: &Path, name: &str) -> AwaitedCopies {
    AwaitedCopies::of(&dir.join("nodes").join(name))
}

fn id_list(jobs: &[JobView]) -> String {
    jobs.iter().map(|view| view.job.id.0.to_string()).collect::<Vec<_>>().join(", ")
}

/// Returns a line that tells the owner whether jobs that have left the node `name` still need it, if a controller tells.
pub(crate) fn only_copy_line(dir: &Path, name: String) -> Option<String> {
    let awaited = awaited_copies(dir, &name);
    let is_vacant = eviction::is_vacant(dir, &name);
    let jobs = ask_briefly(dir, move |client| {
        // A vacant node may have the checkpoint of a job whose end the controller has not heard of yet.
        dependent_jobs(client, &name, &awaited, if is_vacant { needs_node } else { has_only_copy })
    });
    let jobs = jobs?.ok()?;
    if jobs.is_empty() {
        return is_vacant
            .then(|| "No job of the cluster needs this machine any more, so it can be switched off.".to_owned());
    }
    Some(format!("This machine may have the only copy of the checkpoint of job {}; leave it on.", id_list(&jobs)))
}

/// Waits until no job needs the node `name`, including jobs that an earlier drain has saved.
///
/// Fails if no controller answers, if none of those jobs has a node, or if one is not started and copied in time.
pub(crate) fn wait(dir: &Path, name: &str, out: &mut Out) -> anyhow::Result<()> {
    let mut client = controller::connect_to(dir, controller::QUERY_PATIENCE)?;
    let started = Instant::now();
    let awaited = awaited_copies(dir, name);
    let mut reported_ids = String::new();
    loop {
        let jobs = dependent_jobs(&mut client, name, &awaited, needs_node)?;
        if jobs.is_empty() {
            return Ok(());
        }
        let ids = id_list(&jobs);
        let is_any_uncopied = jobs.iter().any(|view| has_started(&view.job) && awaited.has_job(view.job.id.0));
        ensure!(
            !is_any_uncopied || started.elapsed() < FETCH_TIMEOUT,
            "no other node has confirmed a copy of the checkpoint of job {ids}, so this machine may have the only one. \
             No new jobs will start here, and the machine is needed until the job has a newer checkpoint"
        );
        let is_any_placed = jobs.iter().any(|view| view.job.run.is_some());
        ensure!(
            is_any_placed && started.elapsed() < FETCH_TIMEOUT,
            "no other node has taken over job {ids} yet, and this machine may have the only copy of its checkpoint. \
             No new jobs will start here, and the machine is needed until the job is running elsewhere"
        );
        if reported_ids != ids {
            out.line(&format!("Waiting until another node has the checkpoint of job {ids}."));
            out.flush();
            reported_ids = ids;
        }
        thread::sleep(POLL_INTERVAL);
    }
}
