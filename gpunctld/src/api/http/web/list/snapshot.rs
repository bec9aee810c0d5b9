//! Prepares the jobs of the state for listing, once for all browsers.

use std::sync::Arc;

use bytes::Bytes;
use gpun_core::{
    Shared, State,
    authz::{Caller, Viewer},
    job::{Job, JobState},
    settings::PrivateData,
};
use gpun_sched::Plan;

use super::{super::cache::Cache, query::ListEntry};
use crate::api::service::may_see;

/// A state and a plan, with a [`ListEntry`] for each job.
pub(crate) struct QueueSnapshot {
    pub state: Arc<State>,
    pub plan: Arc<Plan>,
    jobs: Vec<SnapshotJob>,
    /// The answers to `GET campus` that are the same for all users, by their query.
    pub campus_answers: Cache<String, Bytes>,
}

/// `uid` and `is_over` repeat facts of `job`, so that a scan does not have to read each job's memory.
struct SnapshotJob {
    job: Shared<Job>,
    uid: u32,
    is_over: bool,
    entry: ListEntry,
}

impl QueueSnapshot {
    pub(crate) fn new(state: Arc<State>, plan: Arc<Plan>) -> Self {
        let mut jobs = Vec::with_capacity(state.job_count());
        for job in state.jobs() {
            let entry = entry_of(&state, &plan, job);
            jobs.push(SnapshotJob { job: job.clone(), uid: job.owner.uid, is_over: job.is_over(), entry });
        }
        Self { state, plan, jobs, campus_answers: Cache::default() }
    }

    /// Returns the entries of the unfinished jobs that the caller may see.
    pub(crate) fn queue<'a>(&'a self, caller: &'a Caller) -> impl Iterator<Item = &'a ListEntry> {
        // `may_see` decides. It is slow for private jobs, so it is not asked about those that it is sure to refuse.
        let is_coordinator = self.state.book().user_of(caller.uid()).is_some_and(|user| !user.coordinates.is_empty());
        let sees_others = is_coordinator || !Viewer::new(&self.state, caller).is_barred_from(PrivateData::Jobs);
        let candidates = self.jobs.iter().filter(move |job| !job.is_over && (sees_others || job.uid == caller.uid()));
        candidates.filter(move |job| may_see(&self.state, caller, &job.job)).map(|job| &job.entry)
    }

    /// Returns the entries of all of a user's jobs in the state.
    pub(crate) fn jobs_of(&self, uid: u32) -> impl Iterator<Item = &ListEntry> {
        self.jobs.iter().filter(move |job| job.uid == uid && self.state.owns(uid, &job.job)).map(|job| &job.entry)
    }
}

fn entry_of(state: &State, plan: &Plan, job: &Job) -> ListEntry {
    let priority = if job.state == JobState::Pending { plan.ranking.priority(state, job) } else { 0 };
    let Some(run) = &job.run else {
        let partitions = state.partitions_of(job).map(|partition| partition.name.clone()).collect();
        return ListEntry::new(job, priority, partitions, &[]);
    };
    let nodes = run.allocs.iter().filter_map(|alloc| state.node(alloc.node));
    let node_names: Vec<String> = nodes.map(|node| node.name.clone()).collect();
    ListEntry::new(job, priority, vec![run.partition.clone()], &node_names)
}
