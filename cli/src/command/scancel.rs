//! `scancel`: ends jobs, or sends them signals.

use std::io::{self, BufRead, Write};

use gpun_compat::{
    names::error,
    scancel::{self, COMMAND, Options},
    text::{
        jobid::{Selector, shown_id},
        printable::printable,
    },
};
use gpun_proto::{
    core::{
        Outcome, Refusal,
        authz::ASK_ELSEWHERE,
        command::{Act, JobRef},
        view::JobView,
    },
    pb,
    quick::{CallError, Quick},
};
use jiff::tz::TimeZone;
use nix::libc::SIGKILL;

use crate::{controller, out::complain, slurm};

/// Runs the command; gives the exit status.
pub fn run(args: &[String]) -> u8 {
    let utc = TimeZone::UTC;
    let asked = match scancel::parse(args, &slurm::variable, &slurm::context(&utc)) {
        Ok(asked) => asked,
        Err(error) => return slurm::refuse(&error),
    };
    if let Some(show) = asked.show {
        return slurm::show(show, &COMMAND, "[OPTIONS...] [JOB_ID[_TASK]...]", "[job_id[_array_id][.step_id]]");
    }
    // Only numbers that no job can have were named: there is nothing to end, whatever the filters let through.
    let named = COMMAND.split(args).is_ok_and(|line| !line.operands.is_empty());
    if named && asked.jobs.is_empty() {
        return 0;
    }
    let mut quick = match controller::connect() {
        Ok(quick) => quick,
        Err(error) => {
            let first = asked.jobs.first().filter(|_| !asked.has_filter());
            let prefix = match first {
                Some(job) => format!("scancel: error: Kill job error on job id {job}: "),
                None => "slurm_load_jobs error: ".to_owned(),
            };
            return slurm::failed(&prefix, &error);
        }
    };
    if let Err(text) = slurm::check_clusters(&mut quick, COMMAND.program, asked.clusters.as_deref()) {
        complain(&text);
        return 1;
    }
    let targets = match targets(&mut quick, &asked) {
        Ok(targets) => targets,
        Err(status) => return status,
    };
    let targets: Vec<Target> = targets.into_iter().filter(|target| !asked.interactive || confirmed(target)).collect();
    end(&mut quick, &asked, &targets)
}

/// A job to act on.
struct Target {
    jobs: JobRef,
    /// As messages name it.
    id: String,
    /// Only this step of it.
    step: Option<u32>,
    /// What is known of it, where it was looked up.
    known: Option<(u32, String, String)>,
}

/// A job or step as it was named. The batch script goes with its job.
fn named(job: &Selector) -> Result<Target, u8> {
    let target = |step: Option<u32>, id: String| Target { jobs: job.reference(), id, step, known: None };
    match job.step.as_deref() {
        None | Some("batch") => Ok(target(None, job.to_string())),
        Some(name) => {
            let id = format!("{job}.{name}");
            let number = name.parse().map_err(|_| {
                complain(&format!("scancel: error: Kill job error on job step id {id}: Invalid job id specified"));
                1
            })?;
            Ok(target(Some(number), id))
        }
    }
}

/// Jobs that are meant: those named, without a question to the controller; or those that the filters let through.
fn targets(quick: &mut Quick, asked: &Options) -> Result<Vec<Target>, u8> {
    if !asked.has_filter() && !asked.interactive {
        return asked.jobs.iter().map(named).collect();
    }
    let refs: Vec<JobRef> = asked.jobs.iter().map(Selector::reference).collect();
    let request = pb::ListJobsRequest {
        jobs: refs.iter().map(gpun_proto::encode).collect(),
        users: asked.user.iter().cloned().collect(),
        names: asked.names.clone(),
        accounts: asked.accounts.clone(),
        states: asked.state_numbers(),
        nodes: asked.nodes.clone(),
        mine: asked.me,
        ..Default::default()
    };
    let found =
        controller::list_jobs(quick, &request).map_err(|error| slurm::failed("slurm_load_jobs error: ", &error))?;
    if let Some(user) = found.unknown_users.first() {
        complain(&format!("scancel: error: Invalid user name: {user}"));
        return Err(1);
    }
    let targets: Vec<Target> =
        found.jobs.iter().filter(|view| asked.lets_through(view)).map(|view| target(view, &refs)).collect();
    if found.is_confined {
        complain(&format!(
            "scancel: warning: jobs that run elsewhere or wait are not cancelled from here: {ASK_ELSEWHERE}"
        ));
        if targets.is_empty() {
            return Err(1);
        }
    }
    if targets.is_empty() && asked.verbose > 0 {
        complain(&format!("scancel: error: No active jobs match ALL job filters, including: {}", filters(asked)));
    }
    Ok(targets)
}

fn target(view: &JobView, refs: &[JobRef]) -> Target {
    let job = &view.job;
    let partition = view.partitions.first().cloned().unwrap_or_default();
    Target {
        jobs: scancel::meant(job, refs),
        id: shown_id(job),
        step: None,
        known: Some((job.id.0, job.spec.name.clone(), partition)),
    }
}

fn filters(asked: &Options) -> String {
    let mut out = String::new();
    let mut add =
        |name: &str, values: &[String]| values.iter().for_each(|value| out.push_str(&format!("{name}={value} ")));
    add("account", &asked.accounts);
    add("job_name", &asked.names);
    add("partition", &asked.partitions);
    add("qos", &asked.qos);
    add("state", &asked.states.iter().map(|state| state.long.to_owned()).collect::<Vec<_>>());
    add("user_name", &asked.user.iter().cloned().collect::<Vec<_>>());
    add("wckey", &asked.wckey.iter().cloned().collect::<Vec<_>>());
    add("nodelist", &asked.nodes);
    out
}

/// Asks before a job, on standard output, as Slurm does.
fn confirmed(target: &Target) -> bool {
    let (_, name, partition) = target.known.clone().unwrap_or_default();
    let mut stdout = io::stdout().lock();
    let mut answer = String::new();
    loop {
        let question = format!("Cancel job_id={} name={name} partition={partition} [y/n]? ", target.id);
        let asked = stdout.write_all(printable(&question).as_bytes());
        if asked.and_then(|()| stdout.flush()).is_err() {
            return false;
        }
        answer.clear();
        match io::stdin().lock().read_line(&mut answer) {
            Ok(0) | Err(_) => return false,
            Ok(_) if answer.starts_with(['y', 'Y']) => return true,
            Ok(_) if answer.starts_with(['n', 'N']) => return false,
            Ok(_) => {}
        }
    }
}

fn end(quick: &mut Quick, asked: &Options, targets: &[Target]) -> u8 {
    let acts: Vec<pb::ActRequest> = targets
        .iter()
        .map(|target| pb::ActRequest { act: gpun_proto::encode(&asked.act(target.jobs.clone(), target.step)) })
        .collect();
    if asked.verbose > 0 {
        for target in targets {
            complain(&match (asked.batch, asked.signal) {
                (true, signal) => format!("scancel: Signal {} to batch job {}", signal.unwrap_or(SIGKILL), target.id),
                (false, Some(signal)) if signal != SIGKILL => format!("scancel: Signal {signal} to job {}", target.id),
                _ => format!("scancel: Terminating job {}", target.id),
            });
        }
    }
    let mut status = 0;
    let done = quick.acts(&acts, |nth, answer| {
        let Some(target) = targets.get(nth) else { return };
        if let Some((text, code)) = wrong(asked, target, answer) {
            complain(&text);
            status = code;
        }
    });
    match done {
        Ok(()) => status,
        Err(error) => slurm::failed("scancel: error: ", &error),
    }
}

/// What is said of an answer, and the exit status for it. A job that is over already is what was wished for.
fn wrong(asked: &Options, target: &Target, answer: Result<pb::ActReply, CallError>) -> Option<(String, u8)> {
    let what = if target.step.is_some() { "job step" } else { "job" };
    let prefix = format!("scancel: error: Kill job error on {what} id {}: ", target.id);
    let outcome = answer
        .and_then(|reply| gpun_proto::decode(&reply.outcome).map_err(|error| CallError::Protocol(error.to_string())));
    match outcome {
        Ok(Outcome::Refused(why)) => {
            let ends = matches!(asked.act(target.jobs.clone(), target.step), Act::Cancel(_))
                || (asked.batch && asked.signal.is_none());
            let harmless = ends && matches!(why, Refusal::UnknownJob | Refusal::AlreadyDone);
            if harmless && asked.verbose == 0 {
                return None;
            }
            let (text, code) = match why {
                _ if harmless => (error::of(&why, error::Doing::Other), 0),
                Refusal::AccessDenied => (error::of(&why, error::Doing::Other), ACCESS_STATUS),
                Refusal::JobPending => ("Job can not be altered now, try again later".to_owned(), TRY_AGAIN_STATUS),
                // As Slurm, which looks for the job among those that run.
                Refusal::AlreadyDone => (error::of(&Refusal::UnknownJob, error::Doing::Other), 1),
                _ => (error::of(&why, error::Doing::Other), 1),
            };
            Some((format!("{prefix}{text}"), code))
        }
        Ok(_) => None,
        Err(error) => Some((format!("{prefix}{}", controller::words(&error)), 1)),
    }
}

/// Exit status for "Access/permission denied": the last eight bits of Slurm's error number 2002.
const ACCESS_STATUS: u8 = 210;
/// Exit status for "Job can not be altered now": of 2020.
const TRY_AGAIN_STATUS: u8 = 228;
