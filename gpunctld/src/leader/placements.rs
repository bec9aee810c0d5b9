//! Proposes the commands of a plan, and accounts for the placements that the state refuses.
//!
//! A single refusal is normal, because the state may change while a plan is made. If the planner and the state disagree
//! about a request, every plan is refused. Only the log, the counter and the job's verdict then show why it waits.

use gpun_core::{Command, JobId, Outcome, Refusal};
use gpun_sched::Plan;

use super::volatile::VolatileState;
use crate::log::propose::Proposer;

/// Proposes all commands at once, so that they can share log entries. Returns the jobs whose placements were refused.
pub(super) async fn propose(proposer: &Proposer, commands: Vec<Command>) -> Vec<(JobId, Refusal)> {
    let mut proposals = Vec::with_capacity(commands.len());
    for command in commands {
        let job = placed_job(&command);
        // The tasks of an array get their job ids in this order.
        proposals.push((job, proposer.enqueue(command).await));
    }
    let mut refused = Vec::new();
    for (job, proposal) in proposals {
        match (proposal.outcome().await, job) {
            (Ok(Outcome::Refused(refusal)), Some(job)) => refused.push((job, refusal)),
            (Ok(Outcome::Refused(refusal)), None) => tracing::debug!(%refusal, "a plan's command came too late"),
            (Err(error), _) => tracing::warn!(%error, "cannot record a placement"),
            _ => {}
        }
    }
    refused
}

/// Returns the job that a command starts, or the first component of it.
fn placed_job(command: &Command) -> Option<JobId> {
    match command {
        Command::Place(placement) => Some(placement.job),
        Command::PlaceTogether(placements) => placements.first().map(|placement| placement.job),
        _ => None,
    }
}

/// Counts and logs refused placements, and adds them to the verdicts of `plan`, which is not published yet.
pub(super) fn record_refusals(volatile: &VolatileState, plan: &mut Plan, refused: Vec<(JobId, Refusal)>) {
    volatile.stats.count_refused_placements(refused.len());
    let last_plan = volatile.plan.load();
    for (job, refusal) in refused {
        if matches!(refusal, Refusal::UnknownJob | Refusal::NotPending) {
            tracing::debug!(job = job.0, "a job was cancelled or held while it was planned");
            continue;
        }
        // A refusal that is repeated in every plan would fill the log.
        if !has_refusal(&last_plan, job, &refusal) && !has_refusal(plan, job, &refusal) {
            tracing::warn!(job = job.0, %refusal, "a placement was refused; the job is planned again");
        }
        plan.note_refusal(job, refusal);
    }
}

fn has_refusal(plan: &Plan, job: JobId, refusal: &Refusal) -> bool {
    plan.verdicts.get(&job).is_some_and(|verdict| verdict.refusal.as_ref() == Some(refusal))
}

#[cfg(test)]
mod tests {
    use gpun_core::{State, job::Reason};

    use super::*;

    #[test]
    fn a_refused_placement_is_counted_and_gives_its_job_a_reason() {
        let volatile = VolatileState::default();
        let mut plan = Plan::default();
        let stale = Refusal::StalePlacement { why: "a node changed".to_owned() };
        record_refusals(&volatile, &mut plan, vec![(JobId(1), stale.clone()), (JobId(2), Refusal::NotPending)]);

        assert_eq!(volatile.stats.view(&State::default()).cycles.refused, 2);
        assert_eq!(plan.verdicts[&JobId(1)].reason, Reason::Resources);
        assert!(has_refusal(&plan, JobId(1), &stale));
        assert!(!plan.verdicts.contains_key(&JobId(2)), "a job that no longer waits needs no reason");
    }
}
