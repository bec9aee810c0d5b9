//! Finds, wakes and waits for the jobs in which people work interactively, such as sessions.

use std::{fmt, io, os::fd::AsFd, thread, time::Duration};

use gpun_compat::{
    names::{job_state, reason},
    text::printable::printable,
};
use gpun_proto::{
    core::{
        JobId, TimeMs,
        command::{Act, JobRef},
        job::{Hold, Job, JobState, Reason},
        view::JobView,
    },
    pb,
    quick::CallError,
};
use jiff::Timestamp;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::named;
use crate::{cluster, controller, machine::handover, out::complain};

/// The interval between two queries for a waiting job grows from the first of these to the second.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The error for a job that has ended, is unknown, or belongs to another user. It holds the message.
#[derive(Debug)]
pub(crate) struct NoSuchJob(pub String);

impl fmt::Display for NoSuchJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for NoSuchJob {}

/// Returns the id of a job that is named as for other commands, or by its SSH host name such as `gpun-7`.
pub(crate) fn parse_job_name(text: &str) -> anyhow::Result<u32> {
    let (id, _) = named::resolve(text.strip_prefix("gpun-").unwrap_or(text))?;
    Ok(id)
}

/// Returns the reference by which requests name the whole job `id`.
pub(crate) fn reference(id: u32) -> JobRef {
    JobRef { job: JobId(id), tasks: None, component: None }
}

fn list_jobs(request: &pb::ListJobsRequest) -> anyhow::Result<Vec<JobView>> {
    let mut client = controller::connect().inspect_err(controller::hint)?;
    Ok(controller::list_jobs(&mut client, request)?.jobs)
}

/// Returns the current view of a job. Fails with [`NoSuchJob`] if the job is unknown or has ended.
pub(crate) fn fetch_live_job(id: u32) -> anyhow::Result<JobView> {
    let views = list_jobs(&controller::request_jobs([&reference(id)]))?;
    match views.into_iter().find(|view| view.job.id.0 == id) {
        Some(view) if view.job.state.is_final() => Err(NoSuchJob(ended_message(&view.job)).into()),
        Some(view) => Ok(view),
        None => Err(NoSuchJob(format!("there is no job {id}; `gpun session list` shows yours")).into()),
    }
}

/// Works like [`fetch_live_job`], and also fails with [`NoSuchJob`] unless the caller owns the job or is root.
pub(crate) fn fetch_own_job(id: u32) -> anyhow::Result<JobView> {
    let view = fetch_live_job(id)?;
    if ![0, view.job.owner.uid].contains(&crate::desk::own_uid()) {
        return Err(NoSuchJob(format!("job {id} belongs to another user")).into());
    }
    Ok(view)
}

/// Returns the caller's sessions that have not ended.
pub(crate) fn own_sessions() -> anyhow::Result<Vec<JobView>> {
    let mut views = list_jobs(&pb::ListJobsRequest { mine: true, ..Default::default() })?;
    views.retain(|view| view.job.spec.session && !view.job.state.is_final());
    Ok(views)
}

/// Returns the message that a job has ended, with its final state.
pub(crate) fn ended_message(job: &Job) -> String {
    format!("job {} has ended ({})", job.id, job_state::base(job.state).long)
}

/// Waits until one of the caller's jobs runs, and wakes it if it is a sleeping session.
///
/// Prints a line whenever the reason for the wait changes. Fails once the reader of standard output has gone.
pub(crate) fn wait_until_it_runs(id: u32) -> anyhow::Result<JobView> {
    let mut interval = FIRST_POLL_INTERVAL;
    let mut last_status = String::new();
    let mut view = fetch_own_job(id)?;
    loop {
        let job = &view.job;
        let status = match job.state {
            // A job counts as running from its placement until it has left its node, but can only be entered while its
            // containers run.
            JobState::Running if job.end_order.is_none() && handover::has_started(job) => return Ok(view),
            // A session sleeps under a user's hold, so a release wakes it. An operator's hold is left alone.
            JobState::Pending if job.is_asleep() && job.hold == Hold::User => {
                named::request_change(id, &Act::Release(reference(id)))?;
                Some("was asleep and is waking up".to_owned())
            }
            JobState::Pending if view.reason != Reason::None => {
                Some(format!("is waiting ({}); see `gpun why {id}`", reason::text(view.reason)))
            }
            JobState::Suspended => Some("is suspended".to_owned()),
            _ => None,
        };
        if let Some(status) = status
            && status != last_status
        {
            complain(&format!("gpun: job {id} {status}"));
            last_status = status;
        }
        anyhow::ensure!(!is_stdout_closed()?, "stopped waiting, because standard output was closed");
        thread::sleep(interval);
        interval = (interval * 5 / 4).min(MAX_POLL_INTERVAL);
        view = look_across_restarts(id)?;
    }
}

/// Puts a sleeping session back into the queue. Waits for one that is being saved for a waiting job.
pub(crate) fn wake(id: u32) -> anyhow::Result<()> {
    loop {
        let job = look_across_restarts(id)?.job;
        if job.is_asleep() && job.hold == Hold::User {
            return named::request_change(id, &Act::Release(reference(id)));
        }
        if !job.is_giving_way() {
            return Ok(());
        }
        thread::sleep(MAX_POLL_INTERVAL);
    }
}

fn is_stdout_closed() -> nix::Result<bool> {
    let stdout = io::stdout();
    // `poll` reports errors and hang-ups even if no event is requested.
    let ready = poll(&mut [PollFd::new(stdout.as_fd(), PollFlags::empty())], PollTimeout::ZERO)?;
    Ok(ready != 0)
}

/// Calls [`fetch_own_job`] until a controller answers. Fails if the cluster's folder has been removed.
pub(crate) fn look_across_restarts(id: u32) -> anyhow::Result<JobView> {
    loop {
        match fetch_own_job(id) {
            Err(error) if error.downcast_ref().is_some_and(CallError::is_unreachable) && cluster::dir().exists() => {
                thread::sleep(MAX_POLL_INTERVAL);
            }
            result => return result,
        }
    }
}

/// Formats a time in the local zone, such as `17:12`. The day and the year are added if they are not today's.
pub(crate) fn format_time(at: TimeMs) -> String {
    let zone = crate::zone::local();
    let timestamp = Timestamp::from_millisecond(at.0.try_into().unwrap_or(i64::MAX)).unwrap_or(Timestamp::MAX);
    let local = zone.to_datetime(timestamp);
    let today = zone.to_datetime(Timestamp::now()).date();
    let format = match local.date() {
        date if date == today => "%H:%M",
        date if date.year() == today.year() => "%a %d %b %H:%M",
        _ => "%a %d %b %Y %H:%M",
    };
    local.strftime(format).to_string()
}

/// Describes a job's state as the rest of a sentence, such as `runs on n1 until 17:12`.
pub(crate) fn describe_state(view: &JobView) -> String {
    let job = &view.job;
    let nodes = view.nodes.join(",");
    let text = match (job.state, job.runs_until()) {
        (JobState::Running, Some(end)) => format!("runs on {nodes} until {}", format_time(end)),
        (JobState::Running, None) => format!("runs on {nodes}, without a time limit"),
        (JobState::Pending, _) if job.is_asleep() && job.gave_way() => {
            format!("sleeps{}: {}", time_left_clause(job), job.sleep_cause())
        }
        (JobState::Pending, _) if job.is_asleep() => format!("sleeps{}", time_left_clause(job)),
        (JobState::Pending, _) => format!("waits ({}){}", reason::text(view.reason), time_left_clause(job)),
        _ => format!("is {}", job_state::of(job).long.to_lowercase()),
    };
    printable(&text).into_owned()
}

/// Returns a clause that says how much of its time limit a waiting job has left. It is empty without a limit.
fn time_left_clause(job: &Job) -> String {
    let Some(limit_s) = job.time_limit.seconds() else { return String::new() };
    let used_s = job.checkpoint.as_ref().map_or(0, |checkpoint| checkpoint.ran_s);
    format!(", with {} left", gpun_compat::text::time::short(limit_s.saturating_sub(used_s)))
}
