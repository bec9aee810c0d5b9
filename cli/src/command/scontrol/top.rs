//! `scontrol top`: moves jobs ahead of the others with the same user, account, quality of service and partition.

use gpun_compat::{
    names::error::{self, Operation},
    text::jobid,
};
use gpun_proto::{
    core::{
        Outcome, Refusal,
        command::{Act, JobChange, JobRef},
        job::JobState,
        view::JobView,
    },
    pb,
    quick::{BlockingClient, CallError},
};

use crate::{controller, out::complain, slurm};

/// Moves the jobs that `words` name to the front, in the order in which they are named.
pub fn run(words: &[String]) -> u8 {
    let mut client = match controller::connect() {
        Ok(client) => client,
        Err(error) => return slurm::failed("slurm_top_job error: ", &error),
    };
    let mut jobs = Vec::new();
    for text in words.iter().flat_map(|word| jobid::split(word)) {
        let Some(selector) = jobid::parse(text) else {
            complain(&format!("{} for job {text}", error::of(&Refusal::UnknownJob, Operation::Other)));
            return 1;
        };
        jobs.push((text, selector));
    }
    // The jobs are moved in reverse order, so that the first one ends up in front.
    let mut status = 0;
    for (text, selector) in jobs.into_iter().rev() {
        let reason = match move_to_front(&mut client, &selector.reference()) {
            Ok(None) => continue,
            Ok(Some(refusal)) => error::of(&refusal, Operation::Other),
            Err(error) => controller::error_message(&error),
        };
        complain(&format!("{reason} for job {text}"));
        status = 1;
    }
    status
}

/// Returns whether two jobs have the same user, account, quality of service and partitions.
fn share_queue(a: &JobView, b: &JobView) -> bool {
    a.job.owner.uid == b.job.owner.uid
        && a.job.spec.account == b.job.spec.account
        && a.job.spec.qos == b.job.spec.qos
        && a.partitions == b.partitions
}

/// Raises a job's priority above that of the jobs in its queue. Returns the refusal if that is not allowed.
fn move_to_front(client: &mut BlockingClient, jobs: &JobRef) -> Result<Option<Refusal>, CallError> {
    let listed = controller::list_jobs(client, &controller::request_jobs([jobs]))?;
    let Some(target) = listed.jobs.first() else { return Ok(Some(Refusal::UnknownJob)) };
    // Only operators may do this, as in Slurm without `enable_user_top`.
    if !controller::show_accounting(client)?.is_operator {
        return Ok(Some(Refusal::AccessDenied));
    }
    if target.job.state != JobState::Pending {
        return Ok(Some(Refusal::NotPending));
    }
    let request = pb::ListJobsRequest { users: vec![target.job.owner.uid.to_string()], ..Default::default() };
    let queue = controller::list_jobs(client, &request)?;
    let waiting = queue.jobs.iter().filter(|view| view.job.state == JobState::Pending && share_queue(view, target));
    let highest = waiting.filter(|view| view.job.id != target.job.id).map(|view| view.job.priority).max().unwrap_or(0);
    // A job whose priority is above all the others is in front already.
    let Some(gap) = highest.checked_sub(target.job.priority) else { return Ok(None) };
    // The nice value is changed if possible, so that the job keeps its lead when the user's fair share changes.
    let change = Box::new(match target.job.fixed_priority() {
        None => JobChange { nice: Some(target.job.spec.nice.saturating_sub_unsigned(gap + 1)), ..JobChange::default() },
        Some(_) => JobChange { priority: Some(highest.saturating_add(1).min(u32::MAX - 2)), ..JobChange::default() },
    });
    match controller::act(client, &Act::UpdateJob { jobs: jobs.clone(), change })? {
        Outcome::Refused(refusal) => Ok(Some(refusal)),
        _ => Ok(None),
    }
}
