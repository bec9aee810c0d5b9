//! `gpun down` stops the daemons on this machine. Jobs that were accepted stay in the queue.

use std::{
    path::Path,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, bail};
use clap::Args;
use gpun_host::folders;
use gpun_proto::{
    core::{
        Outcome,
        command::{Act, JobRef, NodeChange},
        job::JobState,
        view::JobView,
    },
    pb,
    quick::{BlockingClient, CallError},
};
use serde_json::json;

use crate::{
    catalog::examples,
    cluster, controller,
    machine::{
        daemon::{self, Daemon},
        eviction,
        folder::Folder,
        nodefile, outbox, service, settings, stop,
    },
    out::{Out, complain},
};

/// Stop the cluster on this machine; no accepted job is lost.
///
/// Running jobs are requeued first and start again after the next `gpun up`; those with --no-requeue are cancelled.
/// Jobs in place on other machines go on.
/// With --keep-jobs they keep running without their daemons, and `gpun up` finds them again. If other machines have
/// controllers too, the cluster keeps working, and only this machine's jobs are requeued. A machine without a
/// controller requeues no job, so run `gpun drain --now` there first. It then waits until other nodes have those jobs.
///
/// With --keep-jobs, nothing is stopped if gpunion.toml or gpund.toml has an error. Most changes of the settings need
/// only `gpun reload`.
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
    /// Stop even if the daemons could not start again with their files, and do not wait for drained jobs
    #[arg(long)]
    force: bool,
    /// For systemd: like --keep-jobs, but at a shutdown the jobs are saved and moved first
    #[arg(long)]
    service: bool,
    /// Print JSON; fields are added, never changed
    #[arg(long)]
    json: bool,
}

/// How long running jobs may take to end. This is longer than the usual KillWait.
const JOB_END_TIMEOUT: Duration = Duration::from_secs(90);
/// How long to wait for a controller that is running but does not answer.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs the command and returns its exit status.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let dir = args.dir.path()?;
    if !dir.exists() {
        bail!("there is no cluster in {}", dir.display());
    }
    if args.service {
        if !service::is_being_stopped() {
            return Ok(0);
        }
        if service::machine_shuts_down() {
            eviction::for_shutdown(&dir, out);
        }
    }

    let _lock = daemon::wait_for_lock(&dir)?;
    let has_running_controller = Daemon::controllers(&dir).iter().any(|daemon| daemon.pid().is_some());
    let has_running_daemon = has_running_controller || stop::node_daemons(&dir).iter().any(|node| node.pid().is_some());
    if has_running_daemon
        && !args.force
        && let Err(error) = settings::check_files(&dir)
    {
        if args.keep_jobs || (args.service && service::is_being_restarted()) {
            bail!(
                "{error:#}\nNothing was stopped, because the daemons would not start again. Correct that, or use --force."
            );
        }
        complain(&format!("gpun down: correct this before the next `gpun up`: {error:#}"));
    }
    let mut requeued = 0;
    if has_running_controller && !args.keep_jobs && !args.service {
        requeued = match vacate_nodes(&dir) {
            // The last of several controllers has no majority, and so cannot answer.
            Err(error) if error.downcast_ref().is_some_and(CallError::is_unreachable) && has_no_jobs(&dir) => 0,
            result => result.context(
                "cannot requeue the running jobs; use `gpun down --keep-jobs` to stop without requeuing them",
            )?,
        };
    }
    if !(has_running_controller || args.keep_jobs || args.service || args.force) {
        let progress = if args.json { &mut Out::sink() } else { &mut *out };
        for node in cluster::local_nodes(&dir).unwrap_or_default() {
            if let Err(error) = eviction::finish_drain(&dir, &node, progress) {
                complain(&format!("gpun down: stopping although the drain of {node} is not complete: {error:#}"));
            }
        }
    }
    warn_of_unsent_work(&dir);
    let stopped = stop::stop(&dir)?;

    if args.json {
        out.line(&json!({ "dir": dir, "stopped": stopped, "requeued": requeued }).to_string());
    } else if stopped == 0 {
        out.line(&format!("nothing was running in {}", dir.display()));
    } else {
        let note = match requeued {
            0 => String::new(),
            1 => "; 1 running job was requeued".to_owned(),
            count => format!("; {count} running jobs were requeued"),
        };
        out.line(&format!("gpunion in {} is down{note}", dir.display()));
    }
    Ok(0)
}

/// Names the jobs whose only copy of a save or of results is on this machine.
fn warn_of_unsent_work(dir: &Path) {
    for node in cluster::local_nodes(dir).unwrap_or_default() {
        for job in outbox::jobs_with_unsent_work(dir, &node) {
            complain(&format!("gpun down: work of job {job} has not reached the depot; it is sent after `gpun up`"));
        }
    }
}

/// The nodes whose jobs have to leave before the daemons stop.
enum StoppingNodes {
    /// All controllers are on this machine, so the whole cluster stops.
    All,
    /// Other machines have controllers and keep the cluster running, so only this machine's nodes stop.
    Local(Vec<nodefile::Node>),
}

impl StoppingNodes {
    fn read(dir: &Path) -> anyhow::Result<Self> {
        if folders::peers(dir).is_empty() {
            return Ok(Self::All);
        }
        Ok(Self::Local(nodefile::read(dir, &gpun_proto::host_name())?))
    }

    fn contains(&self, name: &str) -> bool {
        match self {
            Self::All => true,
            Self::Local(nodes) => nodes.iter().any(|node| node.name == name),
        }
    }
}

/// Drains the nodes that stop, ends their jobs, and waits until the nodes are empty. Returns the number of jobs that
/// were requeued.
fn vacate_nodes(dir: &Path) -> anyhow::Result<usize> {
    let mut client = BlockingClient::connect(&cluster::socket(dir))?;
    client.set_timeout(Some(REPLY_TIMEOUT))?;
    let (nodes, _) = controller::list_nodes(&mut client, Vec::new())?;
    let stopping = StoppingNodes::read(dir)?;
    for view in &nodes {
        // A node that is drained already keeps its own reason, so that the next `gpun up` does not resume it.
        if stopping.contains(&view.node.name) && view.node.drain.is_none() {
            drain_node(&mut client, &view.node.name)?;
        }
    }
    // The jobs are listed after the drain, when no new one can start.
    let jobs = list_jobs_on(&mut client, &stopping)?;
    for view in &jobs {
        if is_running(view) {
            requeue_or_cancel(&mut client, view)?;
        }
    }
    wait_until_empty(&mut client, &stopping)?;
    Ok(jobs.iter().filter(|view| is_running(view) && view.job.may_requeue()).count())
}

fn drain_node(client: &mut BlockingClient, name: &str) -> anyhow::Result<()> {
    let change = NodeChange::Drain { reason: stop::REASON.to_owned() };
    match controller::act(client, &Act::UpdateNode { name: name.to_owned(), change })? {
        Outcome::Refused(refusal) => bail!("cannot drain node {name}: {refusal}"),
        _ => Ok(()),
    }
}

fn wait_until_empty(client: &mut BlockingClient, nodes: &StoppingNodes) -> anyhow::Result<()> {
    let started = Instant::now();
    loop {
        let remaining = list_jobs_on(client, nodes)?;
        if remaining.is_empty() {
            return Ok(());
        }
        if started.elapsed() > JOB_END_TIMEOUT {
            let ids: Vec<String> = remaining.iter().map(|view| view.job.id.to_string()).collect();
            bail!("jobs {} did not end in time; the nodes stay drained until `gpun up`", ids.join(", "));
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Returns whether every node of this machine reports that it has no job. A node that does not answer may have some.
fn has_no_jobs(dir: &Path) -> bool {
    let Ok(nodes) = nodefile::read(dir, &gpun_proto::host_name()) else { return false };
    nodes.iter().all(|node| eviction::look(dir, &node.name).is_ok_and(|state| state.guests.is_empty()))
}

fn is_running(view: &JobView) -> bool {
    matches!(view.job.state, JobState::Running | JobState::Suspended)
}

/// Lists the jobs that hold resources on any of `nodes`, including those that are still ending there.
fn list_jobs_on(client: &mut BlockingClient, nodes: &StoppingNodes) -> anyhow::Result<Vec<JobView>> {
    let states = [JobState::Running, JobState::Suspended].map(JobState::number).to_vec();
    let request = pb::ListJobsRequest { states, completing: true, ..Default::default() };
    let mut jobs = controller::list_jobs(client, &request)?.jobs;
    // A job whose results only wait for their way home loses nothing, because the depot has them.
    jobs.retain(|view| view.job.holds_resources() && view.nodes.iter().any(|name| nodes.contains(name)));
    // A job in place is on a desk, and goes on without a controller.
    jobs.retain(|view| !view.job.is_in_place());
    Ok(jobs)
}

/// Requeues a running job, or cancels it if it may not be requeued. A refusal is ignored: it means that the job has
/// ended by itself meanwhile.
fn requeue_or_cancel(client: &mut BlockingClient, view: &JobView) -> anyhow::Result<()> {
    let job = &view.job;
    let reference = JobRef {
        job: job.array_id().unwrap_or(job.id),
        tasks: job.array_task().map(|task| [task].into_iter().collect()),
        component: None,
    };
    if job.may_requeue() {
        controller::act(client, &Act::Requeue { jobs: reference, hold: false })?;
    } else {
        complain(&format!("gpun down: job {} cannot be requeued, so it is cancelled", job.id));
        controller::act(client, &Act::Cancel(reference))?;
    }
    Ok(())
}
