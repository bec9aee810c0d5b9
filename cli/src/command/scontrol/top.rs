//! `scontrol top`: jobs before the others of the same user, account, quality of service and partition.

use gpun_compat::{
    names::error::{self, Doing},
    text::jobid,
};
use gpun_proto::{
    core::{
        Outcome, Refusal,
        command::{Act, JobChange, JobRef},
        job::{Job, JobState},
        view::JobView,
    },
    pb,
    quick::{CallError, Quick},
};

use crate::{controller, out::complain, slurm};

/// Moves the jobs that the words name, the first of them foremost; gives the exit status.
pub fn run(words: &[String]) -> u8 {
    let mut quick = match controller::connect() {
        Ok(quick) => quick,
        Err(error) => return slurm::failed("slurm_top_job error: ", &error),
    };
    let named: Vec<&str> = words.iter().flat_map(|word| jobid::split(word)).collect();
    if let Some(text) = named.iter().find(|text| jobid::parse(text).is_none()) {
        complain(&format!("{} for job {text}", error::of(&Refusal::UnknownJob, Doing::Other)));
        return 1;
    }
    // The last one named is moved first, so that each goes before those that were named behind it.
    let mut status = 0;
    for (text, selector) in named.into_iter().rev().filter_map(|text| Some((text, jobid::parse(text)?))) {
        let refused = match move_up(&mut quick, &selector.reference()) {
            Ok(refusal) => refusal.map(|why| error::of(&why, Doing::Other)),
            Err(error) => Some(controller::words(&error)),
        };
        if let Some(why) = refused {
            complain(&format!("{why} for job {text}"));
            status = 1;
        }
    }
    status
}

/// True for jobs that stand in the same line.
fn beside(one: &JobView, other: &JobView) -> bool {
    let line = |job: &Job| (job.owner.uid, job.spec.account.clone(), job.spec.qos.clone());
    line(&one.job) == line(&other.job) && one.partitions == other.partitions
}

fn move_up(quick: &mut Quick, jobs: &JobRef) -> Result<Option<Refusal>, CallError> {
    let found = controller::list_jobs(quick, &controller::request_jobs([jobs]))?;
    let Some(first) = found.jobs.first() else { return Ok(Some(Refusal::UnknownJob)) };
    // As Slurm does where `enable_user_top` is not set.
    if nix::unistd::Uid::current().as_raw() != 0 {
        return Ok(Some(Refusal::AccessDenied));
    }
    if first.job.state != JobState::Pending {
        return Ok(Some(Refusal::NotPending));
    }
    let all = pb::ListJobsRequest { users: vec![first.job.owner.uid.to_string()], ..Default::default() };
    let queue = controller::list_jobs(quick, &all)?;
    let waiting = queue.jobs.iter().filter(|view| view.job.state == JobState::Pending && beside(view, first));
    let highest = waiting.filter(|view| view.job.id != first.job.id).map(|view| view.job.priority).max().unwrap_or(0);
    let Some(behind) = highest.checked_sub(first.job.priority) else { return Ok(None) };
    // By its nice value, so that it keeps its lead when the user's fair share changes.
    let change = Box::new(match first.job.fixed_priority() {
        None => {
            JobChange { nice: Some(first.job.spec.nice.saturating_sub_unsigned(behind + 1)), ..JobChange::default() }
        }
        Some(_) => JobChange { priority: Some(highest.saturating_add(1).min(u32::MAX - 2)), ..JobChange::default() },
    });
    match controller::act(quick, &Act::UpdateJob { jobs: jobs.clone(), change })? {
        Outcome::Refused(why) => Ok(Some(why)),
        _ => Ok(None),
    }
}
