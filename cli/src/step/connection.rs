//! An SSH connection into a job, as a step: so it has the ways, the encryption and the identity of `srun`, and follows the job.

use std::{
    fs::File,
    io,
    os::fd::AsFd,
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
};
use nix::sys::signal::Signal;

use super::{
    link::Link,
    program,
    session::{self, Input, Rules, Session},
    streams::{Mode, Names, Streams, Which},
};
use crate::{
    controller,
    job::{named, session as job},
    random,
};

/// Between two tries for the step.
const PAUSE: Duration = Duration::from_millis(50);

/// After a connection has broken, the controller is asked for so long what became of the job.
const NEWS_WAIT: Duration = Duration::from_secs(5);

/// Carries this process's standard streams to the job's SSH server. Waits for a job that does not run yet, and wakes one that sleeps.
pub fn carry(id: u32) -> anyhow::Result<u8> {
    let (made, mut link) = open(id)?;
    let first_attempt = named::look(id, &job::reference(id)).ok().map(|job| job.attempt.0);
    link.is_silent = true;
    let places = [(link.node.clone(), vec![0])];
    let names = Names { job: id, array: None, step: made.step, name: "", user: "", nodes: &places };
    let ours = [(Which::Output, &Mode::Ours), (Which::Error, &Mode::Ours)];
    let streams = Streams::open(ours, 1, &names, false, false).map_err(|(_, error)| error)?;
    let input = Input::From(File::from(io::stdin().as_fd().try_clone_to_owned()?), vec![0]);
    let signals = session::watched_only(&[Signal::SIGHUP, Signal::SIGINT, Signal::SIGTERM])?;
    let launch = StepLaunch {
        // A node of an earlier version runs this. Others know what to start.
        argv: ["/bin/sh", "-c", "echo 'gpun ssh: the node has to be upgraded for this' >&2"].map(Vec::from).into(),
        tasks: vec![StepTask { input: true, ..StepTask::default() }],
        environment: made.environment,
        ssh_key: made.ssh_key,
        ..StepLaunch::default()
    };
    let rules = Rules { step: format!("job {id}"), tasks: 1, quiet: true, is_connection: true, ..Rules::default() };
    let status = Session::new(vec![link], rules, None).run(vec![launch], &signals, streams, input);
    if status != 0 && status != crate::out::GONE {
        eprint!("\r\ngpun: {}\r\n", printable(&what_became_of(id, first_attempt)));
    }
    Ok(status.min(1))
}

fn open(id: u32) -> anyhow::Result<(StepMade, Link)> {
    let mut has_failed = false;
    loop {
        let token: [u8; 32] = random::bytes()?;
        let Some(made) = make(id, &token)? else {
            job::wait_until_it_runs(id)?;
            thread::sleep(PAUSE);
            continue;
        };
        if made.ssh_key.is_empty() {
            bail!("the controller is of an earlier version, which has no SSH into jobs");
        }
        let hello = StepHello { job_id: id, step: made.step, token: token.to_vec(), ..StepHello::default() };
        let places: Vec<_> = made.nodes.iter().map(|node| (node.name.clone(), vec![0])).collect();
        match program::enter(&made.nodes, &places, &hello) {
            Ok(links) => return Ok((made, links.into_iter().next().context("the job has no node")?)),
            // The job may have left that node just then.
            Err(_) if !std::mem::replace(&mut has_failed, true) => {}
            Err((node, why)) => bail!("job {id} cannot be entered on {node}: {why}"),
        }
    }
}

/// Asks for the step, on the job's first node; none: the job takes none now.
fn make(id: u32, token: &[u8]) -> anyhow::Result<Option<StepMade>> {
    let spec = StepSpec {
        name: "ssh".to_owned(),
        ntasks: Some(1),
        nodes: Some(1),
        relative: Some(0),
        overlap: true,
        ends_job: Some(false),
        ..StepSpec::default()
    };
    let request_id = random::bytes::<16>()?.into();
    let request = CreateStepRequest { request_id, job_id: id, spec: encode(&spec), token: token.to_vec(), ssh: true };
    let reply = loop {
        match controller::connect().inspect_err(controller::hint)?.create_step(&request) {
            // The same request id: a controller that comes back makes the step once.
            Err(error) if error.is_unreachable() && !matches!(error, CallError::Busy(_)) => thread::sleep(PAUSE),
            reply => break reply?,
        }
    };
    match reply.result.context("the controller gave no answer")? {
        create_step_reply::Result::Made(made) => Ok(Some(made)),
        create_step_reply::Result::Refusal(refusal) => match decode(&refusal)? {
            Refusal::JobPending | Refusal::AlreadyDone | Refusal::StepBusy | Refusal::UnknownJob => Ok(None),
            Refusal::AccessDenied => Err(job::NoSuchJob(format!("job {id} is another user's")).into()),
            refusal => bail!("job {id}: {refusal}"),
        },
    }
}

/// Why a connection has ended that its client did not end. Any setback since `first_attempt`, in which the connection began,
/// is the cause, also if the job already runs again.
fn what_became_of(id: u32, first_attempt: Option<u32>) -> String {
    let begun = Instant::now();
    while let Ok(job) = named::look(id, &job::reference(id)) {
        let set_back = job.moved.as_ref().filter(|moved| moved.course != Course::Continues);
        match set_back.filter(|moved| moved.attempt.0 >= first_attempt.unwrap_or(job.attempt.0)) {
            _ if job.state.is_final() => return job::ended(&job),
            Some(moved) => return format!("job {id} {}: {}", moved.outcome(""), moved.cause()),
            None if job.state != JobState::Running || begun.elapsed() > NEWS_WAIT => break,
            None => thread::sleep(PAUSE),
        }
    }
    format!("the connection to job {id} was lost; `gpun why {id}` says what became of the job")
}
