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
pub(super) fn run(words: &[String]) -> u8 {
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
    // A new priority would release the job.
    if target.job.fixed_priority() == Some(0) {
        return Ok(Some(Refusal::JobHeld));
    }
    let request = pb::ListJobsRequest { users: vec![target.job.owner.uid.to_string()], ..Default::default() };
    let queue = controller::list_jobs(client, &request)?;
    let Some(change) = change_to_lead(target, &queue.jobs) else { return Ok(None) };
    match controller::act(client, &Act::UpdateJob { jobs: jobs.clone(), change: Box::new(change) })? {
        Outcome::Refused(refusal) => Ok(Some(refusal)),
        _ => Ok(None),
    }
}

/// Returns the change that puts `target` ahead of the waiting jobs in its queue, or `None` if it is ahead already.
fn change_to_lead(target: &JobView, jobs: &[JobView]) -> Option<JobChange> {
    let waiting = jobs.iter().filter(|view| view.job.state == JobState::Pending && share_queue(view, target));
    let highest = waiting.filter(|view| view.job.id != target.job.id).map(|view| view.job.priority).max()?;
    let gap = highest.checked_sub(target.job.priority)?;
    // The nice value is changed if possible, so that the job keeps its lead when the user's fair share changes.
    Some(match target.job.fixed_priority() {
        None => JobChange { nice: Some(target.job.spec.nice.saturating_sub_unsigned(gap + 1)), ..JobChange::default() },
        Some(_) => JobChange { priority: Some(highest.saturating_add(1).min(u32::MAX - 2)), ..JobChange::default() },
    })
}

#[cfg(test)]
mod tests {
    use gpun_proto::core::{
        JobId, MemoryMib, Shared,
        job::{Job, Reason},
        testing,
    };

    use super::*;

    fn waiting(id: u32, priority: u32, partition: &str) -> JobView {
        JobView {
            job: Shared::new(Job { id: JobId(id), priority, ..testing::job() }),
            nodes: Vec::new(),
            reason: Reason::None,
            start_estimate: None,
            planned_nodes: Vec::new(),
            partitions: vec![partition.to_owned()],
            last_evaluated: None,
            memory_per_node: MemoryMib(1),
            default_memory: Default::default(),
            nodes_needed: None,
            unavailable_nodes: Vec::new(),
        }
    }

    #[test]
    fn a_job_passes_only_the_jobs_of_its_own_queue() {
        let mut jobs = [waiting(1, 10, "a"), waiting(2, 14, "a"), waiting(3, 99, "b")];
        assert_eq!(change_to_lead(&jobs[0], &jobs), Some(JobChange { nice: Some(-5), ..JobChange::default() }));
        assert_eq!(change_to_lead(&jobs[1], &jobs), None);
        assert_eq!(change_to_lead(&jobs[2], &jobs), None);

        jobs[0].job.make_mut().spec.make_mut().priority = Some(10);
        assert_eq!(change_to_lead(&jobs[0], &jobs), Some(JobChange { priority: Some(15), ..JobChange::default() }));
    }
}
