//! Jobs that people enter: finding them, waking them, and waiting until they run.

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

/// Between two looks at a job that waits: the first, and the longest.
const PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));

/// The job has ended, is not known, or is not the caller's.
#[derive(Debug)]
pub struct NoSuchJob(pub String);

impl fmt::Display for NoSuchJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for NoSuchJob {}

/// The number of a job that is named as in `ssh gpun-7`, or as for other commands.
pub fn number(text: &str) -> anyhow::Result<u32> {
    Ok(named::named(text.strip_prefix("gpun-").unwrap_or(text))?.0)
}

pub fn reference(id: u32) -> JobRef {
    JobRef { job: JobId(id), tasks: None, component: None }
}

fn list(request: &pb::ListJobsRequest) -> anyhow::Result<Vec<JobView>> {
    Ok(controller::list_jobs(&mut controller::connect().inspect_err(controller::hint)?, request)?.jobs)
}

/// A job that has not ended.
pub fn look(id: u32) -> anyhow::Result<JobView> {
    match list(&controller::request_jobs([&reference(id)]))?.into_iter().find(|view| view.job.id.0 == id) {
        Some(view) if view.job.state.is_final() => Err(NoSuchJob(ended(&view.job)).into()),
        Some(view) => Ok(view),
        None => Err(NoSuchJob(format!("there is no job {id}; `gpun session list` shows yours")).into()),
    }
}

/// The same, for one that the caller may enter.
pub fn look_at_own(id: u32) -> anyhow::Result<JobView> {
    let (view, uid) = (look(id)?, nix::unistd::getuid());
    let is_own = uid.is_root() || view.job.owner.uid == uid.as_raw();
    if is_own { Ok(view) } else { Err(NoSuchJob(format!("job {id} is another user's")).into()) }
}

/// The caller's sessions.
pub fn own() -> anyhow::Result<Vec<JobView>> {
    let mut all = list(&pb::ListJobsRequest { mine: true, ..Default::default() })?;
    all.retain(|view| view.job.spec.session && !view.job.state.is_final());
    Ok(all)
}

pub fn ended(job: &Job) -> String {
    format!("job {} has ended ({})", job.id, job_state::of(job).long)
}

/// Wakes a session that sleeps, and says why a job waits. Gives up when nobody reads this process's output any more.
pub fn wait_until_it_runs(id: u32) -> anyhow::Result<JobView> {
    let (mut pause, mut said, mut view) = (PAUSE.0, String::new(), look_at_own(id)?);
    loop {
        let job = &view.job;
        let why = match job.state {
            JobState::Running if job.end_order.is_none() && handover::has_started(job) => return Ok(view),
            JobState::Pending if job.is_asleep() && job.hold == Hold::User => {
                named::act(id, &Act::Release(reference(id)))?;
                "was asleep, and wakes up".to_owned()
            }
            JobState::Pending if view.reason != Reason::None => {
                format!("waits ({}); `gpun why {id}` says more", reason::text(view.reason))
            }
            JobState::Suspended => "is suspended".to_owned(),
            _ => said.clone(),
        };
        if std::mem::replace(&mut said, why) != said {
            complain(&format!("gpun: job {id} {said}"));
        }
        let output = io::stdout();
        anyhow::ensure!(
            poll(&mut [PollFd::new(output.as_fd(), PollFlags::empty())], PollTimeout::ZERO)? == 0,
            "nobody waits any more"
        );
        thread::sleep(pause);
        pause = (pause * 5 / 4).min(PAUSE.1);
        view = loop {
            match look_at_own(id) {
                // A restart of the controllers ends no wait; a cluster that was removed does.
                Err(error)
                    if error.downcast_ref().is_some_and(CallError::is_unreachable) && cluster::dir().exists() =>
                {
                    thread::sleep(PAUSE.1);
                }
                looked => break looked?,
            }
        };
    }
}

/// Such as `17:12`; with the day if that is not today.
pub fn clock(at: TimeMs) -> String {
    let local = |at: Timestamp| at.to_zoned_datetime(crate::zone::local());
    let at = local(Timestamp::from_millisecond(at.0.try_into().unwrap_or(i64::MAX)).unwrap_or(Timestamp::MAX));
    at.strftime(if at.date() == local(Timestamp::now()).date() { "%H:%M" } else { "%a %d %b %H:%M" }).to_string()
}

/// Such as `runs on n1 until 17:12`.
pub fn standing(view: &JobView) -> String {
    let job = &view.job;
    let left = job.time_limit.seconds().map(|limit_s| {
        let left_s = limit_s.saturating_sub(job.checkpoint.as_ref().map_or(0, |saved| saved.ran_s));
        format!(", with {} left", gpun_compat::text::time::short(left_s))
    });
    let (left, nodes) = (left.unwrap_or_default(), view.nodes.join(","));
    let text = match (job.state, job.runs_until()) {
        (JobState::Running, Some(end)) => format!("runs on {nodes} until {}", clock(end)),
        (JobState::Running, None) => format!("runs on {nodes}, without a time limit"),
        (JobState::Pending, _) if job.is_asleep() => format!("sleeps{left}"),
        (JobState::Pending, _) => format!("waits ({}){left}", reason::text(view.reason)),
        _ => format!("is {}", job_state::of(job).long.to_lowercase()),
    };
    printable(&text).into_owned()
}
