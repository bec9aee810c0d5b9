//! In sentences: why a job waits, how it ended, and what keeps it from getting more time.

pub mod array;
pub mod figures;
#[cfg(test)]
mod tests;

use std::fmt::Write as _;

use gpun_core::{
    JobId, TimeMs,
    depot::Undelivered,
    job::{Job, JobState, Reason},
    moves::{Course, Move},
    session::Obstacle,
    view::{Cause, WhyView},
};
use jiff::tz::TimeZone;

use crate::{
    names::reason,
    text::{hostlist, jobid, moment, printable::printable, time},
};

/// Beyond this an expected start only says that some job has no time limit, in seconds.
pub const FAR_S: u64 = 300 * 86_400;

/// So many jobs are named, and the others counted.
const NAMED_MAX: usize = 6;

/// Slurm's signal number for a script that could not be started, for example because its output file could not be opened.
const SIGNAL_NOT_STARTED: u8 = 53;

fn clock(at: TimeMs, zone: &TimeZone) -> String {
    moment::show(i64::try_from(at.as_s()).unwrap_or(i64::MAX), 0, zone, &moment::Style::Standard)
}

/// Returns a length of time in the largest unit in which it is at least 2, such as `21 min`.
fn rounded_span(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", (seconds + 30) / 60),
        _ => format!("{} h", seconds.saturating_add(1800) / 3600),
    }
}

/// Everything there is to say of a job.
pub fn sentences(answer: &WhyView, zone: &TimeZone) -> String {
    let view = &answer.job;
    let job = &view.job;
    let head = format!("Job {} ({}) of {}", jobid::shown_id(job), job.spec.name, job.owner.user);
    let mut out = printable(&head).into_owned();
    let run = job.run.as_ref();
    let started = run.map(|run| clock(run.launched.unwrap_or(run.placed), zone)).unwrap_or_default();
    let nodes = hostlist::compress(view.nodes.iter().map(String::as_str));
    let nodes = printable(&nodes);
    match job.state {
        JobState::Pending if job.is_asleep() => {
            let _ =
                write!(out, " sleeps: it was idle, and is saved.\n  `gpun ssh {}` or its notebook wakes it.", job.id);
        }
        JobState::Pending => out.push_str(&waiting(answer, zone)),
        JobState::Running => {
            if run.is_some_and(|run| run.launched.is_none()) {
                let _ = write!(out, " was placed on {nodes} at {started}, and has not started there yet.");
            } else {
                let _ = write!(out, " started on {nodes} at {started}.");
            }
            match job.runs_until() {
                Some(end) => {
                    let _ = write!(out, "\n  It reaches its time limit at {}.", clock(end, zone));
                }
                None => out.push_str("\n  It has no time limit."),
            }
            if job.end_order.is_some() {
                out.push_str("\n  It is being ended.");
            } else if job.is_departing() {
                out.push_str("\n  It has to leave one of its nodes, and is being ended on all of them.");
            }
            out.push_str(&causes(answer, zone));
            if answer.checkpoint_every_s > 0 {
                let _ = write!(out, "\n  It is checkpointed every {}.", rounded_span(answer.checkpoint_every_s));
            }
            if let Some(why) = &job.unsaved {
                let _ = write!(out, "\n  When its machine is taken back it starts again elsewhere: {why}.");
            }
        }
        JobState::Suspended => {
            let _ = write!(out, " is suspended on {nodes}.{}", causes(answer, zone));
        }
        _ => out.push_str(&over(job, zone)),
    }
    let moved = job.moved.as_ref();
    match moved {
        // It did not come to that.
        Some(moved) if moved.attempt == job.attempt && job.state.is_final() && job.run.is_some() => {
            let _ = write!(out, "\n  {}.", upper(&printable(&moved.cause())));
        }
        Some(moved) if job.state.is_final() && job.run.is_none() => {
            let _ = write!(out, "\n  It had left its node, and did not run again: {}.", printable(&moved.cause()));
        }
        Some(moved) => {
            let outcome = if job.state.is_final() { past_outcome(moved) } else { moved.outcome("") };
            let _ = write!(out, "\n  Last move: {}. From there it {outcome}.", printable(&moved.cause()));
            if job.restarts > 1 {
                let _ = write!(
                    out,
                    "\n  `sacct -D -j {} -o NodeList,SystemComment%200` tells of its earlier moves.",
                    job.id
                );
            }
        }
        None => {}
    }
    if let Some(text) = job.reason_text.as_ref().filter(|text| moved.is_none_or(|moved| moved.detail != **text)) {
        let _ = write!(out, "\n  {}", printable(text));
    }
    out.push('\n');
    out
}

fn past_outcome(moved: &Move) -> String {
    match moved.course {
        Course::Continues => "continued where it was".to_owned(),
        Course::GoesBack => format!("went back {} s to a checkpoint", moved.lost_s),
        Course::StartsAgain => moved.outcome("").replacen("starts", "started", 1),
    }
}

/// Returns how long an ended job has run, with the time before its checkpoint.
fn run_time_s(job: &Job) -> Option<u64> {
    let run = job.run.as_ref()?;
    let last_s = job.ended?.since_s(run.launched.unwrap_or(run.placed));
    Some(last_s.saturating_add(run.resumed_s.unwrap_or(0)))
}

/// Returns how a job has ended.
fn outcome(job: &Job) -> String {
    match job.state {
        JobState::Completed => "completed".to_owned(),
        JobState::Cancelled => "was cancelled".to_owned(),
        JobState::Timeout => "reached its time limit and was ended".to_owned(),
        JobState::NodeFail => "lost its node".to_owned(),
        JobState::Preempted => "had to leave its node, and ended for good".to_owned(),
        JobState::BootFail => "failed: its node did not come up".to_owned(),
        JobState::Deadline => "could not end by its deadline".to_owned(),
        JobState::OutOfMemory => "used more memory than it was given and was ended".to_owned(),
        _ => match (job.reason, job.exit) {
            (Reason::LaunchFailure, _) => "could not be started".to_owned(),
            // A real signal of that number comes without a text.
            (_, exit) if exit.signal == SIGNAL_NOT_STARTED && job.reason_text.is_some() => {
                "could not be started".to_owned()
            }
            (_, exit) if exit.signal > 0 => format!("was ended by signal {}", exit.signal),
            (_, exit) => format!("failed with exit code {}", exit.code),
        },
    }
}

fn over(job: &Job, zone: &TimeZone) -> String {
    let how = outcome(job);
    let ended = job.ended.map(|at| format!(" at {}", clock(at, zone))).unwrap_or_default();
    let cleaning = match &job.undelivered {
        _ if job.is_returning() => "\n  Its files are on their way home.".to_owned(),
        _ if job.is_completing() => "\n  Its nodes are still cleaning up.".to_owned(),
        Some(Undelivered::Kept(why)) => {
            format!(
                "\n  Not all of its files are at home: {}.\n  `gpun workspace pull {}` brings what can come, and names the rest.",
                printable(why),
                job.id
            )
        }
        _ => String::new(),
    };
    let ran = run_time_s(job).map(|seconds| format!(", after {}", time::short(seconds))).unwrap_or_default();
    format!(" {how}{ended}{ran}.{cleaning}")
}

fn causes(answer: &WhyView, zone: &TimeZone) -> String {
    answer.causes.iter().map(|cause| format!("\n  {}", printable(&sentence(cause, zone)))).collect()
}

fn waiting(answer: &WhyView, zone: &TimeZone) -> String {
    let view = &answer.job;
    let mut out = format!(" waits.{}", causes(answer, zone));
    if answer.causes.is_empty() {
        out.push_str("\n  Nothing keeps it from starting: it starts with the next plan, within moments.");
    }
    if answer.ahead > 0 {
        let jobs_are = if answer.ahead == 1 { "job is" } else { "jobs are" };
        let _ = write!(out, "\n  {} {jobs_are} ahead of it in the queue.", answer.ahead);
        let _ = write!(out, " Its own priority is {}.", view.job.priority);
        for (job, user, priority) in answer.ahead_first.iter().take(NAMED_MAX) {
            let _ = write!(out, "\n    job {job} of {}, priority {priority}", printable(user));
        }
    }
    let soon = |start: &TimeMs| start.since_s(view.last_evaluated.unwrap_or(*start)) < FAR_S;
    if view.start_estimate.is_some_and(|start| !soon(&start)) {
        out.push_str("\n  Nobody knows when it starts: a job without a time limit has what it needs.");
    }
    if let Some(start) = view.start_estimate.filter(soon) {
        let nodes = hostlist::compress(view.planned_nodes.iter().map(String::as_str));
        let place = if nodes.is_empty() { String::new() } else { format!(" on {}", printable(&nodes)) };
        let _ = write!(out, "\n  Expected start: {} at the latest{place}", clock(start, zone));
        out.push_str(if answer.is_promised {
            ". That is promised."
        } else {
            ", unless a job of a higher priority comes."
        });
    }
    for option in &answer.hints {
        let _ = write!(out, "\n  With {} it would start now.", printable(option));
    }
    out
}

fn named(jobs: &[JobId]) -> String {
    let list: Vec<String> = jobs.iter().take(NAMED_MAX).map(JobId::to_string).collect();
    let more = jobs.len().saturating_sub(NAMED_MAX);
    let tail = if more > 0 { format!(" and {more} more") } else { String::new() };
    format!("{}{tail}", list.join(", "))
}

/// One cause.
pub fn sentence(cause: &Cause, zone: &TimeZone) -> String {
    match cause {
        Cause::WaitsFor { jobs, until } => {
            let s = if jobs.len() == 1 { "" } else { "s" };
            let when = match until {
                Some(at) => format!("; enough is free by {}", clock(*at, zone)),
                None => "; at least one of them has no time limit, so nobody knows until when".to_owned(),
            };
            format!("What it needs is held by job{s} {}{when}.", named(jobs))
        }
        Cause::Behind { job } => format!("Job {job} has a higher priority and goes first."),
        Cause::Short { what, nodes, of, names } => {
            let which = if nodes == of { format!("all {of} nodes") } else { format!("{nodes} of {of} nodes") };
            let which = match (names.as_str(), of) {
                ("", 1) => "the only node".to_owned(),
                ("", _) => which,
                (names, _) => names.to_owned(),
            };
            let subject = if names.is_empty() { upper(&which) } else { names.clone() };
            match (what.as_str(), *nodes == 1 || *of == 1) {
                ("drained", one) => format!("{subject} {} drained.", if one { "is" } else { "are" }),
                ("down", one) => format!("{subject} {} down.", if one { "is" } else { "are" }),
                ("excluded", one) => {
                    format!("{subject} {} excluded by the job itself.", if one { "is" } else { "are" })
                }
                ("features", one) => {
                    format!("{subject} {} not the features that it asks for.", if one { "has" } else { "have" })
                }
                ("cpus", _) => format!("Not enough CPUs are free on {which}."),
                ("memory", _) => format!("Not enough memory is free on {which}."),
                ("gres/gpu", _) => format!("Not enough GPUs are free on {which}."),
                ("GPUs of its checkpoint", _) => format!("The GPUs that its checkpoint needs are not on {which}."),
                ("size", one) => format!("{subject} {} too small for it.", if one { "is" } else { "are" }),
                ("whole nodes", one) => {
                    let run = if one { "runs" } else { "run" };
                    format!("{subject} {run} other jobs, and it wants whole nodes.")
                }
                ("kept for jobs before it", _) => format!("What is free on {which} is kept for jobs before it."),
                (gres, _) if gres.starts_with("gres/") => format!("Not enough {gres} is free on {which}."),
                (other, one) => format!("{subject} {} {other}.", if one { "lacks" } else { "lack" }),
            }
        }
        Cause::Limit { what } => format!("{}.", upper(what.trim_end_matches('.'))),
        Cause::Held { by_operator: true } => "It is held by an operator, who alone can release it.".to_owned(),
        Cause::Held { by_operator: false } => "It is held; `scontrol release` lets it start.".to_owned(),
        Cause::Begin { at } => format!("It was asked to start not before {}.", clock(*at, zone)),
    }
}

fn upper(text: &str) -> String {
    let mut chars = text.chars();
    chars.next().map_or_else(String::new, |first| first.to_uppercase().chain(chars).collect())
}

/// What stands against a longer time limit.
pub fn obstacle(obstacle: &Obstacle) -> String {
    match obstacle {
        Obstacle::Partition(name) => format!("partition {name} allows no longer limit"),
        Obstacle::Policy(policy) => format!("a longer limit is over {}", reason::limit(*policy)),
        Obstacle::Reserved(node) => format!("then {node} is reserved"),
        Obstacle::ReservationEnds => "then its reservation ends".to_owned(),
        Obstacle::Owner(node) => format!("the owner of {node} lends it for no longer"),
        Obstacle::Waiting(job) => format!("then job {job}, which waits, is to start"),
    }
}
