//! The reasons for a job to wait that do not depend on free resources: holds, dependencies, limits and its partitions.

use gpun_core::{
    State, TimeMs,
    job::{Hold, Job, Reason},
    partition::{Partition, PartitionState},
    version,
};

use crate::Verdict;

/// Returns why a job cannot start now whatever is free, or `None` if only resources decide.
pub(crate) fn of_job(state: &State, job: &Job, now: TimeMs) -> Option<Verdict> {
    if job.hold != Hold::None {
        let by = if job.hold == Hold::User { Reason::HeldUser } else { Reason::HeldAdmin };
        let reason = if job.reason == Reason::None { by } else { job.reason };
        return Some(Verdict::of(reason));
    }
    if let Some(dependency) = &job.dependency {
        let reason = if dependency.is_lost() { Reason::DependencyNeverSatisfied } else { Reason::Dependency };
        return Some(Verdict::of(reason));
    }
    if let Some(begin) = job.spec.begin.filter(|begin| *begin > now) {
        return Some(Verdict { start_estimate: Some(begin), ..Verdict::of(Reason::BeginTime) });
    }
    let mut first = None;
    for partition in state.partitions_of(job) {
        match of_partition(state, job, partition) {
            None => return of_job_itself(state, job, now),
            Some(reason) => first = first.or(Some(reason)),
        }
    }
    Some(Verdict::of(first.unwrap_or(Reason::PartitionDown)))
}

/// Returns the reasons of [`of_job`] that are checked after the partition: a bar, the deadline and the limits.
pub(crate) fn of_job_itself(state: &State, job: &Job, now: TimeMs) -> Option<Verdict> {
    if state.is_barred(job.owner.uid) {
        return Some(Verdict::of(Reason::HeldAdmin));
    }
    if job.deadline_due_under(state.entry_version()).is_some_and(|due| due < now) {
        return Some(Verdict::of(Reason::DeadLine));
    }
    if let Some(policy) = state.policy_at(job, None, now) {
        return Some(Verdict::of(Reason::Policy(policy)));
    }
    if !state.array_may_start(job) {
        return Some(Verdict::of(Reason::ArrayTaskLimit));
    }
    None
}

/// Returns why a job cannot start in a partition whatever is free.
pub(crate) fn of_partition(state: &State, job: &Job, partition: &Partition) -> Option<Reason> {
    match partition.state {
        PartitionState::Up | PartitionState::Drain => {}
        PartitionState::Down => return Some(Reason::PartitionDown),
        PartitionState::Inactive => return Some(Reason::PartitionInactive),
    }
    if !partition.takes_account(job.spec.account.as_deref()) {
        return Some(Reason::AccountNotAllowed);
    }
    // A job is accepted if one of its partitions is open to its user. The others may not be. The user of a recurring
    // job may also have lost the right since.
    let may_be_closed = job.spec.partitions.len() > 1 || job.recurs();
    if may_be_closed && partition.check_access(&job.owner, &job.spec).is_err() {
        return Some(Reason::AccountNotAllowed);
    }
    if !partition.takes_qos(job.spec.qos.as_deref()) {
        return Some(Reason::QosNotAllowed);
    }
    if state.must_restore(job) && job.spec.node_bounds(partition).0 > 1 {
        return Some(if job.spec.nodes_min() > 1 { Reason::BadConstraints } else { Reason::PartitionNodeLimit });
    }
    let may_be_shortened = state.entry_version() >= version::REQUEST_RULES;
    let limit = if may_be_shortened { job.shortest_limit() } else { job.time_limit };
    partition
        .exceeded_limit(&job.spec, limit.min(state.time_limit_in(job, partition)))
        .or_else(|| state.sizes_to_start(job, partition)?.is_empty().then_some(Reason::BadConstraints))
}
