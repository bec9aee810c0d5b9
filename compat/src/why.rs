//! Explains in sentences why a job waits, how it ended, and what keeps it from getting more time.
//!
//! An explanation begins with the job's name, and the `describe_*` function for its state completes that sentence.
//! Further sentences follow on indented lines. Names and texts that users chose pass through [`printable`].

pub mod array;
pub mod containers;
pub mod delivery;
pub mod figures;
pub mod machines;
pub mod mail;
pub mod own_files;
#[cfg(test)]
mod tests;
pub mod training;

use std::fmt::Write as _;

use gpun_core::{
    JobId, TimeMs,
    depot::Undelivered,
    job::{Job, JobState, Reason},
    moves::{Course, Move},
    session::Obstacle,
    shortage::{DISK_PAUSE_S, Stall},
    view::{Cause, WhyView},
};
use jiff::{Timestamp, tz::TimeZone};

use crate::{
    names::reason,
    text::{hostlist, jobid, moment, printable::printable, time},
};

/// An expected start that is at least this many seconds away means only that some job has no time limit.
///
/// The planner assumes that such a job runs for a year, so the date would be meaningless.
pub const FAR_S: u64 = 300 * 86_400;

/// The most jobs that a list shows by their ids.
const NAMED_MAX: usize = 6;

/// Slurm's signal number for a script that could not be started, for example because its output file could not be
/// opened.
const SIGNAL_NOT_STARTED: u8 = 53;

/// Formats a moment as Slurm's commands do by default.
fn clock(at: TimeMs, zone: &TimeZone) -> String {
    moment::show(i64::try_from(at.as_s()).unwrap_or(i64::MAX), 0, zone, &moment::Style::Standard)
}

/// Formats a moment for the text of a [`Cause::Limit`]. The controller does not know the reader's time zone, so this is
/// in UTC, and [`sentence`] converts it.
pub fn moment_in_cause(at: TimeMs) -> String {
    format!("{}Z", clock(at, &TimeZone::UTC))
}

fn with_local_moments(text: &str, zone: &TimeZone) -> String {
    let mut out = String::new();
    for piece in text.split_inclusive(' ') {
        let word = piece.trim_end_matches([' ', ',', ';']);
        match word.parse::<Timestamp>() {
            Ok(at) if word.ends_with('Z') => {
                out.push_str(&moment::show(at.as_second(), 0, zone, &moment::Style::Standard));
                out.push_str(&piece[word.len()..]);
            }
            _ => out.push_str(piece),
        }
    }
    out
}

/// Returns a length of time in the largest unit in which it is at least 2, such as `21 min`.
fn rounded_span(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", (seconds + 30) / 60),
        _ => format!("{} h", seconds.saturating_add(1800) / 3600),
    }
}

/// Returns the whole explanation of one job, ending with a line break.
pub fn sentences(answer: &WhyView, zone: &TimeZone) -> String {
    let job = &answer.job.job;
    let mut out = head(job);
    match job.state {
        JobState::Pending if job.is_asleep() => out.push_str(&describe_sleep(job)),
        JobState::Pending => out.push_str(&describe_waiting(answer, zone)),
        JobState::Running => out.push_str(&describe_running(answer, zone)),
        JobState::Suspended => {
            let _ = write!(out, " is suspended on {}.{}", node_list(&answer.job.nodes), cause_lines(answer, zone));
        }
        _ => out.push_str(&describe_ended(answer, zone)),
    }
    out.push_str(&describe_past(job));
    for line in answer.delivery.iter().cloned().chain(training::sentences(answer, zone)) {
        let _ = write!(out, "\n  {}", printable(&line));
    }
    out.push('\n');
    out
}

fn head(job: &Job) -> String {
    printable(&format!("Job {} ({}) of {}", jobid::shown_id(job), job.spec.name, job.owner.user)).into_owned()
}

/// Returns the lines about the job's last move, and the details of its reason.
fn describe_past(job: &Job) -> String {
    let mut out = String::new();
    if let Some(moved) = &job.moved {
        out.push_str(&describe_move(job, moved));
    }
    if let Some(text) = &job.reason_text {
        let is_shown_with_move = job.moved.as_ref().is_some_and(|moved| moved.detail == *text);
        if !is_shown_with_move {
            let _ = write!(out, "\n  {}", printable(text));
        }
    }
    out
}

/// Returns the lines about a node's warning that the job's GPUs are idle, or nothing.
fn describe_idle_gpus(job: &Job, zone: &TimeZone) -> String {
    let Some(idle) = job.idle_gpus() else { return String::new() };
    let place = if job.run.as_ref().is_some_and(|run| run.allocs.len() > 1) { " on at least one node" } else { "" };
    let mut out = format!("\n  Its GPUs{place} have been idle since {}.", clock(idle.since, zone));
    if let Some(end) = idle.ends {
        let _ = write!(out, "\n  It will be ended at {} unless it uses them.", clock(end, zone));
    }
    out
}

/// Returns the names of nodes as a printable host list, such as `n[1-3]`.
fn node_list(names: &[String]) -> String {
    let list = hostlist::compress(names.iter().map(String::as_str));
    printable(&list).into_owned()
}

fn describe_sleep(job: &Job) -> String {
    format!(
        " is asleep: it was saved because {}.\n  `gpun ssh {}` or its notebook wakes it.",
        job.sleep_cause(),
        job.id
    )
}

fn describe_running(answer: &WhyView, zone: &TimeZone) -> String {
    let job = &answer.job.job;
    let run = job.run.as_ref();
    let started = run.map(|run| clock(run.launched.unwrap_or(run.placed), zone)).unwrap_or_default();
    let nodes = node_list(&answer.job.nodes);
    if let Some(stall) = run.and_then(|run| run.stall) {
        return describe_stall(stall, &nodes);
    }
    let mut out = if run.is_some_and(|run| run.launched.is_none()) {
        format!(" was placed on {nodes} at {started}, and has not started there yet.")
    } else {
        format!(" started on {nodes} at {started}.")
    };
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
    out.push_str(&cause_lines(answer, zone));
    out.push_str(&describe_idle_gpus(job, zone));
    if answer.checkpoint_every_s > 0 {
        let _ = write!(out, "\n  It is checkpointed every {}.", rounded_span(answer.checkpoint_every_s));
    }
    if let Some(why) = job.spec.why_never_saved() {
        if job.is_known_training() {
            let _ = write!(out, "\n  Its memory cannot be saved: {}.", printable(why));
        } else {
            let _ = write!(out, "\n  If its machine is taken back, it will restart elsewhere: {why}.");
        }
    } else if let Some(why) = &job.unsaved {
        out.push_str(&describe_failed_save(job, why));
    } else if let Some(slow) = &job.slow_save {
        let subject = if job.is_known_training() { "its memory" } else { "it" };
        let _ = write!(out, "\n  If its machine is taken back, {subject} is unlikely to be saved: {slow}.");
    }
    out
}

fn describe_stall(stall: Stall, nodes: &str) -> String {
    match stall {
        Stall::PausedForDisk => format!(
            " is paused on {nodes}, because a node's disk is full.\n  It runs on when there is room, and leaves after {} \
             without.",
            rounded_span(DISK_PAUSE_S)
        ),
        Stall::DumpWaits => format!(
            " had to leave {nodes}, and is saved there until the depot answers and has room.\n  `gpun workspace usage` \
             shows your quota and the depot's disk. If there is no room, the job waits for as long as it would take to \
             repeat its unsaved work, at least a minute and at most an hour, and then gives this save up."
        ),
    }
}

/// Returns the lines about a job that could not be saved. The cause may have passed since.
fn describe_failed_save(job: &Job, why: &str) -> String {
    let subject = if job.is_known_training() { "its memory" } else { "it" };
    let mut out = if why == gpun_core::quota::VAULT_FULL_TEXT {
        format!("\n  After its last checkpoint, saving {subject} was stopped: {why}.")
    } else if job.is_known_training() {
        // A training that has saved leaves without its memory on purpose.
        format!("\n  Its memory was not saved: {}.", printable(why))
    } else {
        format!("\n  The last try to save it failed: {}.", printable(why))
    };
    if job.is_known_training() {
        return out;
    }
    let prefers_checkpoint = job.checkpoint.as_ref().is_some_and(|saved| !saved.is_outdated || !job.may_requeue());
    let outcome = if prefers_checkpoint && job.spec.client.is_none() {
        "goes back to its last checkpoint"
    } else if job.may_requeue() {
        "starts again"
    } else {
        "ends"
    };
    let _ = write!(out, "\n  If its machine is taken back and it cannot be saved then either, it {outcome}.");
    out
}

/// Returns the lines about the last time that the job had to leave its node.
fn describe_move(job: &Job, moved: &Move) -> String {
    let cause = moved.cause();
    let cause = printable(&cause);
    let has_ended = job.state.is_final();
    if has_ended && job.run.is_none() {
        return format!("\n  It left its node and did not run again: {cause}.");
    }
    if has_ended && moved.attempt == job.attempt {
        // The job ended instead of moving, so only the cause is shown.
        return format!("\n  {}.", capitalize(&cause));
    }
    let outcome = if has_ended { past_outcome(moved) } else { present_outcome(moved) };
    let alternative = job.alternative_to_restore();
    let condition = match &alternative {
        Some(clause) => clause.as_str(),
        None if job.can_start_over() => ", if it gets a machine that can restore it",
        None => "",
    };
    let mut out = format!("\n  Last move: {cause}. It {outcome}{condition}.");
    if job.restarts > 1 {
        let _ = write!(out, "\n  `sacct -D -X -j {} -o NodeList,SystemComment%200` shows its earlier moves.", job.id);
    }
    out
}

/// Returns the outcome of a move for a job that has not ended.
fn present_outcome(moved: &Move) -> String {
    match moved.course {
        Course::Continues => "continues from the point where it stopped".to_owned(),
        Course::GoesBack => format!("goes back to a checkpoint and repeats up to {} s of work", moved.lost_s),
        Course::StartsAgain => moved.outcome(""),
    }
}

/// Returns the outcome of a move in the past tense, for a job that has ended since.
fn past_outcome(moved: &Move) -> String {
    match moved.course {
        Course::Continues => "continued from the point where it stopped".to_owned(),
        Course::GoesBack => format!("went back to a checkpoint and repeated up to {} s of work", moved.lost_s),
        Course::StartsAgain => moved.outcome("").replacen("starts", "started", 1),
    }
}

/// Returns how long an ended job has run, with the time before its checkpoint or its training's save.
fn run_time_s(job: &Job) -> Option<u64> {
    let run = job.run.as_ref()?;
    let last_s = job.ended?.since_s(run.launched.unwrap_or(run.placed));
    Some(last_s.saturating_add(job.earlier_run_s()))
}

/// Returns how a job has ended.
fn outcome(job: &Job) -> String {
    match job.state {
        JobState::Completed => "completed".to_owned(),
        JobState::Cancelled => "was cancelled".to_owned(),
        JobState::Timeout if job.is_stopped_for_budget() => "was ended before its time limit".to_owned(),
        JobState::Timeout => "reached its time limit and was ended".to_owned(),
        JobState::NodeFail => "lost its node".to_owned(),
        JobState::Preempted => "had to leave its node, and was not requeued".to_owned(),
        JobState::BootFail => "failed: its node did not come up".to_owned(),
        JobState::Deadline => "could not finish by its deadline".to_owned(),
        JobState::OutOfMemory => "used more memory than it was given and was ended".to_owned(),
        _ => match (job.reason, job.exit) {
            (Reason::LaunchFailure, _) => "could not be started".to_owned(),
            // A job that a real signal of this number ended has no reason text.
            (_, exit) if exit.signal == SIGNAL_NOT_STARTED && job.reason_text.is_some() => {
                "could not be started".to_owned()
            }
            (_, exit) if exit.signal > 0 => format!("was ended by signal {}", exit.signal),
            // The depot fails a job whose files do not come home. Its exit code is then not the script's.
            (reason, _) if reason != Reason::NonZeroExitCode && job.spec.is_sealed() => "failed".to_owned(),
            (_, exit) => format!("failed with exit code {}", exit.code),
        },
    }
}

fn describe_result(job: &Job, zone: &TimeZone) -> String {
    let mut out = format!(" {}", outcome(job));
    if job.state == JobState::Deadline {
        if let Some(deadline) = job.spec.deadline {
            let _ = write!(out, " of {}", clock(deadline, zone));
        }
        out.push_str(" and was ended");
    }
    if let Some(ended) = job.ended {
        let _ = write!(out, " at {}", clock(ended, zone));
    }
    if let Some(seconds) = run_time_s(job) {
        let _ = write!(out, ", after {}", time::short(seconds));
    }
    out.push('.');
    out
}

fn describe_ended(answer: &WhyView, zone: &TimeZone) -> String {
    let job = &answer.job.job;
    let mut out = describe_result(job, zone);
    if job.is_returning() {
        if answer.delivery.is_empty() {
            out.push_str("\n  Its files are on their way home.");
        }
    } else if job.is_completing() {
        out.push_str("\n  Its nodes are still cleaning up.");
    } else if let Some(Undelivered::Kept(why)) = &job.undelivered {
        let _ = write!(out, "\n  Some of its files have not come home: {}.", printable(why));
        let _ = write!(out, "\n  `gpun workspace pull {}` fetches what it can, and lists the rest.", job.id);
    }
    out
}

/// Returns one indented line for each cause, each preceded by a line break.
fn cause_lines(answer: &WhyView, zone: &TimeZone) -> String {
    let mut out = String::new();
    for cause in &answer.causes {
        let comparison = match cause {
            Cause::Behind { job } => precedence_sentence(answer, *job),
            _ => None,
        };
        let text = comparison.unwrap_or_else(|| sentence(cause, zone));
        let _ = write!(out, "\n  {}", printable(&text));
    }
    out
}

/// Says why the job `first` goes before the explained job. Returns `None` if the answer does not show why.
fn precedence_sentence(answer: &WhyView, first: JobId) -> Option<String> {
    let job = &answer.job.job;
    let &(_, _, priority) = answer.ahead_first.iter().find(|(id, _, _)| *id == first)?;
    if priority > job.priority {
        Some(format!("Job {first} has a higher priority and goes first."))
    } else if priority == job.priority && first < job.id {
        Some(format!("Job {first} has the same priority, but was submitted earlier and goes first."))
    } else {
        None
    }
}

fn describe_waiting(answer: &WhyView, zone: &TimeZone) -> String {
    let mut out = format!(" is waiting.{}", cause_lines(answer, zone));
    if answer.causes.is_empty() {
        out.push_str("\n  Nothing is blocking it: it should start in a few moments.");
    }
    if answer.ahead > 0 {
        let jobs_are = if answer.ahead == 1 { "job is" } else { "jobs are" };
        let _ = write!(out, "\n  {} {jobs_are} ahead of it in the queue.", answer.ahead);
        let _ = write!(out, " Its own priority is {}.", answer.job.job.priority);
        for (job, user, priority) in answer.ahead_first.iter().take(NAMED_MAX) {
            let _ = write!(out, "\n    job {job} of {}, priority {priority}", printable(user));
        }
    }
    // The time that a pull takes is only a guess.
    if let Some(start) = answer.job.start_estimate
        && answer.job.job.awaited_image().is_none()
    {
        out.push_str(&describe_expected_start(answer, start, zone));
    }
    for option in &answer.hints {
        let _ = write!(out, "\n  With {} it would start now.", printable(option));
    }
    out
}

fn describe_expected_start(answer: &WhyView, start: TimeMs, zone: &TimeZone) -> String {
    // This crate has no clock, so the time of the last plan stands for the present.
    let wait_s = start.since_s(answer.job.last_evaluated.unwrap_or(start));
    if wait_s >= FAR_S {
        return "\n  Its start time is unknown: a job without a time limit holds what it needs.".to_owned();
    }
    let mut out = format!("\n  Expected start: {} at the latest", clock(start, zone));
    let nodes = node_list(&answer.job.planned_nodes);
    if !nodes.is_empty() {
        let _ = write!(out, " on {nodes}");
    }
    if answer.is_promised {
        out.push_str(". That start time is promised.");
    } else {
        out.push_str(", unless a job with a higher priority arrives.");
    }
    out
}

/// Lists the first [`NAMED_MAX`] ids and counts the others.
fn job_list(jobs: &[JobId]) -> String {
    let ids: Vec<String> = jobs.iter().take(NAMED_MAX).map(JobId::to_string).collect();
    let mut list = ids.join(", ");
    if jobs.len() > NAMED_MAX {
        let _ = write!(list, " and {} more", jobs.len() - NAMED_MAX);
    }
    list
}

/// Returns the sentence that explains one cause of waiting.
pub fn sentence(cause: &Cause, zone: &TimeZone) -> String {
    match cause {
        Cause::WaitsFor { jobs, until } => {
            let plural = if jobs.len() == 1 { "" } else { "s" };
            let when = match until {
                Some(at) => format!("; enough will be free by {}", clock(*at, zone)),
                None => "; at least one of them has no time limit, so the wait cannot be estimated".to_owned(),
            };
            format!("What it needs is held by job{plural} {}{when}.", job_list(jobs))
        }
        Cause::Behind { job } => format!("Job {job} goes first."),
        Cause::Short { what, nodes, of, names } => shortage_sentence(what, *nodes, *of, names),
        Cause::Limit { what } => format!("{}.", capitalize(&with_local_moments(what.trim_end_matches('.'), zone))),
        Cause::Held { by_operator: true } => {
            "It is held by an operator, and only an operator can release it.".to_owned()
        }
        Cause::Held { by_operator: false } => "It is held; `scontrol release` lets it start.".to_owned(),
        Cause::Begin { at } => format!("It was submitted to start no earlier than {}.", clock(*at, zone)),
    }
}

/// Explains a [`Cause::Short`]: `affected` of the `considered` nodes cannot take the job because of `what`. `names` is
/// empty unless the job asks for nodes by name.
fn shortage_sentence(what: &str, affected: u32, considered: u32, names: &str) -> String {
    let nodes = if !names.is_empty() {
        names.to_owned()
    } else if considered == 1 {
        "the only node".to_owned()
    } else if affected == considered {
        format!("all {considered} nodes")
    } else {
        format!("{affected} of {considered} nodes")
    };
    // A negated sentence needs "any of" in place of "all".
    let is_every_node = names.is_empty() && considered > 1 && affected == considered;
    let lacking = if is_every_node { format!("any of the {considered} nodes") } else { nodes.clone() };
    // Node names keep their case at the start of a sentence.
    let subject = if names.is_empty() { capitalize(&nodes) } else { names.to_owned() };
    let is_singular = affected == 1 || considered == 1;
    let are = if is_singular { "is" } else { "are" };
    match what {
        "drained" => format!("{subject} {are} drained."),
        "down" => format!("{subject} {are} down."),
        "excluded" => format!("{subject} {are} excluded by the job itself."),
        "time that is not reserved" => format!("{subject} {are} reserved during its time limit."),
        "a place in its reservation" => format!("{subject} {are} outside its reservation."),
        "a successful restore of its checkpoint" => format!("It avoids {nodes}, where its restore has failed."),
        "a finished reboot" => format!("{subject} {are} rebooting."),
        "features" => {
            let lack = if is_singular { "lacks" } else { "lack" };
            format!("{subject} {lack} the features that it asks for.")
        }
        "cpus" => format!("Not enough CPUs are free on {lacking}."),
        "memory" => format!("Not enough memory is free on {lacking}."),
        "gres/gpu" => format!("Not enough GPUs are free on {lacking}."),
        "GPUs of its checkpoint" => format!("The GPUs that its checkpoint needs are not available on {lacking}."),
        "size" => format!("{subject} {are} too small for it."),
        "whole nodes" => {
            let run = if is_singular { "runs" } else { "run" };
            format!("{subject} {run} other jobs, and it needs whole nodes.")
        }
        "room that no other user keeps" => format!("{subject} {are} kept by another user's job with --exclusive=user."),
        "room without other users" => format!("It has --exclusive=user, and jobs of other users run on {nodes}."),
        "kept for jobs before it" => format!("The free resources on {nodes} are reserved for jobs ahead of it."),
        gres if gres.starts_with("gres/") => format!("Not enough {gres} is free on {lacking}."),
        other => {
            let lack = if is_singular { "lacks" } else { "lack" };
            format!("{subject} {lack} {other}.")
        }
    }
}

fn capitalize(text: &str) -> String {
    let mut chars = text.chars();
    chars.next().map_or_else(String::new, |first| first.to_uppercase().chain(chars).collect())
}

/// Returns a clause that says what prevents a longer time limit.
pub fn obstacle(obstacle: &Obstacle) -> String {
    match obstacle {
        Obstacle::Partition(name) => format!("partition {name} does not allow a longer time limit"),
        Obstacle::Policy(policy) => format!("a longer time limit would exceed {}", reason::limit(*policy)),
        Obstacle::Reserved(node) => format!("{node} is reserved after that"),
        Obstacle::ReservationEnds => "its reservation ends then".to_owned(),
        Obstacle::Owner(node) => format!("the owner of {node} does not lend it beyond that time"),
        Obstacle::Waiting(job) if *job == Obstacle::HIDDEN_JOB => {
            "a waiting job of another user is due to start then".to_owned()
        }
        Obstacle::Waiting(job) => format!("waiting job {job} is due to start then"),
    }
}
