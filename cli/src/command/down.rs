//! `gpun down`: stops an embedded cluster. What was accepted stays in the queue.

use std::{
    path::Path,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, bail};
use clap::Args;
use gpun_proto::{
    core::{
        Outcome,
        command::{Act, JobRef, NodeChange},
        job::JobState,
        view::JobView,
    },
    folders, pb,
    quick::{CallError, Quick},
};
use serde_json::json;

use crate::{
    catalog::examples,
    cluster, controller,
    machine::{
        daemon::{self, Daemon},
        eviction,
        folder::Folder,
        nodefile, service, stop,
    },
    out::{Out, complain},
};

#[doc(hidden)]
pub use crate::former::command::down::*;

/// Stop the cluster on this machine; no accepted job is lost.
///
/// Running jobs are requeued first and start again after the next `gpun up`; those with --no-requeue are cancelled. With
/// --keep-jobs they keep running without their daemons, and `gpun up` finds them again. If other machines have
/// controllers too, the cluster works on, and only this machine's jobs are requeued.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun down", "stop the cluster"),
    ("gpun down --keep-jobs && gpun up", "restart the daemons; jobs are not disturbed"),
]))]
pub struct Options {
    #[command(flatten)]
    dir: Folder,
    /// Leave running jobs running
    #[arg(long)]
    keep_jobs: bool,
    /// For systemd: like --keep-jobs, but at a shutdown the jobs are saved and moved first
    #[arg(long)]
    service: bool,
    /// Print JSON; fields are added, never changed
    #[arg(long)]
    json: bool,
}

/// How long running jobs may take to end: KillWait and more.
const JOBS_WAIT: Duration = Duration::from_secs(90);
/// How long is waited for a controller that is there but does not answer.
const ANSWER_WAIT: Duration = Duration::from_secs(10);
/// Between two looks.
const PAUSE: Duration = Duration::from_millis(50);

/// Stops the cluster.
///
/// # Errors
/// Jobs or daemons do not end in time; the message says what to do.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let dir = args.dir.path()?;
    if !dir.exists() {
        bail!("there is no cluster in {}", dir.display());
    }
    let for_service = args.service;
    if for_service && !service::is_being_stopped() {
        return Ok(0);
    }
    if for_service && service::machine_shuts_down() {
        eviction::for_shutdown(out);
    }
    let _lock = daemon::wait_for_lock(&dir)?;
    let controllers = Daemon::controllers(&dir);
    let running = controllers.iter().any(|daemon| daemon.pid().is_some());
    let mut requeued = 0;
    if running && !args.keep_jobs && !for_service {
        requeued = match clear(&dir) {
            // The last of several controllers has no majority.
            Err(error) if error.downcast_ref().is_some_and(CallError::is_unreachable) && has_no_jobs(&dir) => 0,
            cleared => cleared.context("running jobs can't be put back; `gpun down --keep-jobs` stops without that")?,
        };
    }
    let stopped = stop::stop(&dir)?;
    if args.json {
        out.line(&json!({ "dir": dir, "stopped": stopped, "requeued": requeued }).to_string());
    } else if stopped == 0 {
        out.line(&format!("nothing was running in {}", dir.display()));
    } else {
        let jobs = if requeued == 1 { "1 running job".to_owned() } else { format!("{requeued} running jobs") };
        let back = if requeued > 0 { format!("; {jobs} put back into the queue") } else { String::new() };
        out.line(&format!("gpunion in {} is down{back}", dir.display()));
    }
    Ok(0)
}

/// Drains the nodes, puts running jobs back, and waits until nothing is left on the nodes; tells how many jobs.
fn clear(dir: &Path) -> anyhow::Result<usize> {
    let mut quick = Quick::connect(&cluster::socket(dir))?;
    quick.set_timeout(Some(ANSWER_WAIT))?;
    let (mut nodes, _) = controller::list_nodes(&mut quick, Vec::new())?;
    // The cluster works on where other machines have controllers.
    let own = match folders::peers(dir).is_empty() {
        true => None,
        false => Some(nodefile::read(dir, &gpun_proto::host_name())?),
    };
    let stops = |name: &String| own.as_ref().is_none_or(|own| own.iter().any(|node| node.name == *name));
    nodes.retain(|view| stops(&view.node.name));
    for view in nodes.iter().filter(|view| view.node.drain.is_none()) {
        let change = NodeChange::Drain { reason: stop::REASON.to_owned() };
        let drained = controller::act(&mut quick, &Act::UpdateNode { name: view.node.name.clone(), change })?;
        if let Outcome::Refused(why) = drained {
            bail!("node {} can't be drained: {why}", view.node.name);
        }
    }
    // After the drain: nothing new starts any more.
    let placed = holding(&mut quick, stops)?;
    for view in &placed {
        end(&mut quick, view)?;
    }
    let started = Instant::now();
    loop {
        let left = holding(&mut quick, stops)?;
        if left.is_empty() {
            return Ok(placed.iter().filter(|view| is_running(view) && view.job.may_requeue()).count());
        }
        if started.elapsed() > JOBS_WAIT {
            let ids: Vec<String> = left.iter().map(|view| view.job.id.to_string()).collect();
            bail!("jobs {} do not end", ids.join(", "));
        }
        thread::sleep(PAUSE);
    }
}

/// True if each node of this machine says that it has no job. One whose daemon does not answer may have some.
fn has_no_jobs(dir: &Path) -> bool {
    let Ok(nodes) = nodefile::read(dir, &gpun_proto::host_name()) else { return false };
    nodes.iter().all(|node| eviction::look(dir, &node.name).is_ok_and(|answer| answer.guests.is_empty()))
}

fn is_running(view: &JobView) -> bool {
    matches!(view.job.state, JobState::Running | JobState::Suspended)
}

/// Jobs that hold something on a node that stops.
fn holding(quick: &mut Quick, stops: impl Fn(&String) -> bool) -> anyhow::Result<Vec<JobView>> {
    let states = [JobState::Running, JobState::Suspended].map(JobState::number).to_vec();
    let request = pb::ListJobsRequest { states, completing: true, ..Default::default() };
    let mut jobs = controller::list_jobs(quick, &request)?.jobs;
    jobs.retain(|view| view.nodes.iter().any(&stops));
    Ok(jobs)
}

fn end(quick: &mut Quick, view: &JobView) -> anyhow::Result<()> {
    if !is_running(view) {
        return Ok(());
    }
    let jobs = JobRef {
        job: view.job.id,
        tasks: view.job.array_task().map(|task| [task].into_iter().collect()),
        component: None,
    };
    let jobs = match view.job.array_id() {
        Some(array) => JobRef { job: array, ..jobs },
        None => jobs,
    };
    if !view.job.may_requeue() {
        complain(&format!("gpun down: job {} may not be requeued and is cancelled", view.job.id));
        controller::act(quick, &Act::Cancel(jobs))?;
        return Ok(());
    }
    // A refusal means that the job ended by itself meanwhile.
    controller::act(quick, &Act::Requeue { jobs, hold: false })?;
    Ok(())
}
