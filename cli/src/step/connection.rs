//! Carries an SSH connection into a job.
//!
//! The connection is a step with one task. It therefore uses the routes, the encryption and the authentication of
//! `srun`, and follows the job when it moves.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, bail};
use gpun_compat::text::printable::printable;
use gpun_proto::{
    core::{Refusal, job::JobState, moves::Course, step::StepSpec},
    decode, encode,
    pb::{CreateStepRequest, StepHello, StepLaunch, StepMade, StepTask, create_step_reply},
    quick::CallError,
    step::{GAVE_WAY, PASSIVE_VARIABLE},
};
use nix::sys::signal::Signal;

use super::{
    follow::YieldStage,
    link::Link,
    program::{NodeFailure, connect_to_nodes, runs_inside_job},
    session::{InputSource, Session, SessionOptions},
    signals,
    streams::{FileNameValues, OutputStream, StreamMode, Streams},
};
use crate::{
    controller,
    job::{named, session as job},
    random,
};

const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// How long the controller is asked what became of the job after a connection has broken.
const EXPLANATION_TIMEOUT: Duration = Duration::from_secs(5);

/// Connects this process's standard streams to the SSH server of job `id`, and returns the exit status, 0 or 1.
///
/// Waits for a job that does not run yet, and wakes one that sleeps. See [`PASSIVE_VARIABLE`] for the exception.
pub(crate) fn connect_stdio(id: u32, node: Option<&str>) -> anyhow::Result<u8> {
    let is_passive = std::env::var_os(PASSIVE_VARIABLE).is_some();
    let Some((step, mut link)) = open_step(id, node, is_passive)? else { return Ok(GAVE_WAY) };
    let first_attempt = named::fetch_job(id, &job::reference(id)).ok().map(|job| job.attempt.0);
    // The terminal belongs to ssh, and srun's lines about outages could land in the middle of an editor's screen.
    link.is_silent = true;
    let layout = [(link.node.clone(), vec![0])];
    let names = FileNameValues { job: id, array: None, step: step.step, name: "", user: "", nodes: &layout };
    let modes = [(OutputStream::Output, &StreamMode::Ours), (OutputStream::Error, &StreamMode::Ours)];
    let streams = Streams::open(modes, 1, &names, false, false).map_err(|(_, error)| error)?;
    let input = vec![InputSource::stdin(vec![0])?];
    let signals = signals::watch_only(&[Signal::SIGHUP, Signal::SIGINT, Signal::SIGTERM])?;
    let launch = StepLaunch {
        tasks: vec![StepTask { input: true, ..StepTask::default() }],
        environment: crate::desk::trusted_variables(step.environment),
        ssh_key: step.ssh_key,
        ..StepLaunch::default()
    };
    let session_options = SessionOptions {
        step: format!("job {id}"),
        tasks: 1,
        quiet: true,
        carries_ssh: true,
        is_passive,
        ..SessionOptions::default()
    };
    let status = Session::new(vec![link], session_options, None).run(vec![launch], &signals, streams, input);
    if status != 0 && status != crate::out::BROKEN_PIPE_STATUS && !ends_with_attempt(id, node) {
        // ssh may have put the terminal into raw mode, in which a line feed alone does not return to the margin.
        eprint!("\r\ngpun: {}\r\n", printable(&explain_disconnect(id, first_attempt)));
    }
    Ok(status.min(1))
}

/// Returns true if the connection has no use for the job's next attempt. It then does not wait for a job that is
/// ending, which may itself be waiting for this process: DeepSpeed's launcher answers SIGTERM with `ssh`.
fn ends_with_attempt(id: u32, node: Option<&str>) -> bool {
    node.is_some() || runs_inside_job(id)
}

/// Creates the step as soon as the job runs, and connects to its node. Returns `None` if the job may not be woken.
fn open_step(id: u32, node: Option<&str>, is_passive: bool) -> anyhow::Result<Option<(StepMade, Link)>> {
    let mut has_failed_before = false;
    loop {
        if is_passive && YieldStage::of(&job::look_across_restarts(id)?.job).is_some() {
            return Ok(None);
        }
        let token: [u8; 32] = random::bytes()?;
        let Some(step) = create_step(id, node, &token)? else {
            job::wait_until_it_runs(id)?;
            thread::sleep(RETRY_INTERVAL);
            continue;
        };
        let hello = StepHello { job_id: id, step: step.step, token: token.to_vec(), ..StepHello::default() };
        let layout: Vec<_> = step.nodes.iter().map(|node| (node.name.clone(), vec![0])).collect();
        match connect_to_nodes(&step.nodes, &layout, &hello) {
            Ok(links) => return Ok(Some((step, links.into_iter().next().context("the job has no node")?))),
            // The job may have left the node at that very moment, so one failure is retried.
            Err(_) if !has_failed_before => has_failed_before = true,
            Err(NodeFailure { node, reason }) => bail!("cannot enter job {id} on {node}: {reason}"),
        }
    }
}

/// Asks the controller for a step on `node`, or else on the first. Returns `None` if the job accepts none now.
fn create_step(id: u32, node: Option<&str>, token: &[u8]) -> anyhow::Result<Option<StepMade>> {
    let spec = StepSpec {
        name: "ssh".to_owned(),
        ntasks: Some(1),
        nodes: Some(1),
        relative: node.is_none().then_some(0),
        node_list: node.map(str::to_owned).into_iter().collect(),
        // A connection must not wait for the job's other steps to release their CPUs.
        overlap: true,
        // An allocation that `srun` made would otherwise end with this step if it happens to be step 0.
        ends_job: Some(false),
        ..StepSpec::default()
    };
    let request_id = random::bytes::<16>()?.into();
    let request = CreateStepRequest { request_id, job_id: id, spec: encode(&spec), token: token.to_vec(), ssh: true };
    let reply = loop {
        match controller::connect().inspect_err(controller::hint)?.create_step(&request) {
            // The request id stays the same, so a controller that comes back creates the step only once.
            // `Busy` is not retried here, because the client has done that already.
            Err(error) if error.is_unreachable() && !matches!(error, CallError::Busy(_)) => {
                thread::sleep(RETRY_INTERVAL)
            }
            reply => break reply?,
        }
    };
    match reply.result.context("the controller gave no answer")? {
        create_step_reply::Result::Made(step) => Ok(Some(step)),
        create_step_reply::Result::Refusal(refusal) => match decode(&refusal)? {
            Refusal::AlreadyDone if ends_with_attempt(id, node) => {
                bail!("job {id} accepts no more connections; see `gpun why {id}`")
            }
            // The caller then waits for the job, which also reports one that has ended or is unknown.
            Refusal::JobPending | Refusal::AlreadyDone | Refusal::StepBusy | Refusal::UnknownJob => Ok(None),
            Refusal::AccessDenied => Err(job::NoSuchJob(format!("job {id} belongs to another user")).into()),
            refusal => bail!("job {id}: {refusal}"),
        },
    }
}

/// Returns why a connection has ended that its client did not end.
///
/// `first_attempt` is the job's attempt in which the connection began. If the job has had to leave a node since then
/// and could not continue, that is the cause, even if the job already runs again.
fn explain_disconnect(id: u32, first_attempt: Option<u32>) -> String {
    let started = Instant::now();
    while let Ok(job) = named::fetch_job(id, &job::reference(id)) {
        if job.state.is_final() {
            return job::ended_message(&job);
        }
        if let Some(moved) = &job.moved
            && moved.course != Course::Continues
            && moved.attempt.0 >= first_attempt.unwrap_or(job.attempt.0)
        {
            return format!("job {id} {}: {}", moved.outcome(""), moved.cause());
        }
        if job.state != JobState::Running || started.elapsed() > EXPLANATION_TIMEOUT {
            break;
        }
        thread::sleep(RETRY_INTERVAL);
    }
    format!("the connection to job {id} was lost; `gpun why {id}` shows what happened to the job")
}
