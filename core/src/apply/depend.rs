//! Evaluates dependencies between jobs.
//!
//! A dependency is reviewed when its job is submitted or changed, and again whenever a job that it names makes
//! progress. An index leads from each job to those that wait for it, so the queue is never searched. A condition that
//! is met is removed from the dependency, and one that can never be met is marked as failed.
//!
//! An array that waits with `aftercorr` is one record with the reason `Dependency`, where Slurm shows `None`.

use std::collections::BTreeSet;

use super::{Applier, tick::due_ids};
use crate::{
    JobId, NodeId, Refusal, Shared, State, TimeMs,
    dependency::{Condition, Dependency, DependencyKind},
    job::{ArrayRole, Hold, Job, JobState, Reason},
    version,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConditionStatus {
    Met,
    Open,
    Failed,
}

/// The facts about a job that other jobs may wait for. A change of any of them makes those jobs be reviewed.
#[derive(PartialEq, Eq)]
pub(super) struct Progress {
    state: JobState,
    is_over: bool,
    is_settled: bool,
    holds_resources: bool,
    /// The job is ordered to end, and the other components of its heterogeneous job must end with it.
    ends_components: bool,
}

impl Progress {
    pub(super) fn of(job: &Job) -> Self {
        Self {
            state: job.state,
            is_over: job.is_over(),
            is_settled: job.is_settled(),
            holds_resources: job.holds_resources(),
            ends_components: job.end_order.is_some() && job.het.is_some_and(|het| het.holds),
        }
    }
}

impl Applier<'_> {
    /// Updates the jobs that are affected by others' progress, and those affected by these in turn, until none is left.
    pub(super) fn propagate_changes(&mut self) {
        while let Some(id) = self.progressed_jobs.pop_first() {
            let Some(job) = self.state.jobs.get(&id).cloned() else { continue };
            if self.version >= version::REQUEST_RULES && has_open_singleton(&job) {
                self.review_dependency(id, None);
            }
            self.align_components(&job);
            self.review_dependents(id, &job);
            if let Some(array) = job.array_id()
                && array != id
            {
                self.review_dependents(array, &job);
            }
            if job.is_over() {
                self.review_singletons(&job);
                self.begin_next_turn(id);
            }
        }
        // A full quota turns off the checkpoint interval in the documents of all jobs of that user.
        while let Some(uid) = self.users_back_under_quota.pop_first() {
            self.touch_nodes_of_user(uid);
        }
    }

    /// Makes the leader send new desired documents to the nodes on which a user has jobs.
    fn touch_nodes_of_user(&mut self, uid: u32) {
        let runs = self.state.running_jobs_of_user(uid).filter_map(|job| job.run.as_ref());
        let nodes: Vec<NodeId> = runs.flat_map(|run| &run.allocs).map(|alloc| alloc.node).collect();
        for node in nodes {
            self.touch_node(node);
        }
    }

    /// Reviews the jobs with a condition whose delay has passed, and returns their number.
    pub(super) fn review_delayed_dependencies(&mut self) -> usize {
        let due = due_ids(&self.state.derived.delays, usize::MAX, |due| due <= self.now);
        for &id in &due {
            self.review_dependency(id, None);
        }
        due.len()
    }

    /// Reviews the jobs that wait for `awaited`, which is the id of `progressed` or of its array.
    fn review_dependents(&mut self, awaited: JobId, progressed: &Job) {
        let dependents: Vec<JobId> = self.state.dependents_of(awaited).collect();
        for dependent in dependents {
            if progressed.is_settled() {
                self.split_corresponding_task(dependent, progressed);
            }
            self.review_dependency(dependent, Some(progressed));
        }
    }

    /// Handles `aftercorr` for an array task that has ended: the task with the same number in the `waiting` array gets
    /// its own record and is reviewed.
    fn split_corresponding_task(&mut self, waiting: JobId, ended: &Job) {
        let Some(task) = ended.array_task() else { return };
        let Some(job) = self.state.jobs.get(&waiting) else { return };
        let Some(ArrayRole::Waiting { tasks }) = &job.array else { return };
        let Some(dependency) = &job.dependency else { return };
        let mut conditions = dependency.conditions.iter();
        if conditions
            .any(|condition| condition.kind == DependencyKind::AfterCorr && Some(condition.job) == ended.array_id())
            && tasks.contains(task)
            && let Ok(task_job) = self.split_task(waiting, task)
        {
            self.review_dependency(task_job, Some(ended));
        }
    }

    /// Reviews the `singleton` jobs with the name of a job that has ended. It stops at the first that still has to
    /// wait, since the later ones wait for that one.
    fn review_singletons(&mut self, ended: &Job) {
        let waiting: Vec<JobId> = self.state.singletons_named(ended).collect();
        for id in waiting {
            self.review_dependency(id, None);
            if self.state.jobs.get(&id).is_some_and(|job| has_open_singleton(job)) {
                return;
            }
        }
    }

    /// Evaluates a waiting job's dependency again. `progressed` is the job whose change caused this, if there is one.
    fn review_dependency(&mut self, id: JobId, progressed: Option<&Job>) {
        let Some(job) = self.state.jobs.get(&id).filter(|job| job.state == JobState::Pending) else { return };
        let Some(dependency) = job.dependency.clone() else { return };
        let remaining = remaining_conditions(self.state, job, &dependency, progressed, self.now);
        if remaining.as_ref() == Some(&*dependency) {
            return;
        }
        let is_never_satisfied = remaining.as_ref().is_some_and(Dependency::is_lost);
        let now = self.now;
        self.change_job(id, |job| {
            job.dependency = remaining.map(Shared::new);
            if is_never_satisfied && job.spec.kill_on_invalid_dep == Some(true) {
                job.state = JobState::Cancelled;
                job.reason = Reason::DependencyNeverSatisfied;
                job.ended = Some(now);
            } else {
                job.refresh_queueing(now);
            }
        });
    }

    /// Evaluates a dependency that was just submitted or changed. The jobs that it names may have ended already.
    pub(super) fn review_new_dependency(&mut self, id: JobId) {
        let Some(dependency) = self.state.jobs.get(&id).and_then(|job| job.dependency.clone()) else { return };
        let mut ended_tasks: Vec<Shared<Job>> = Vec::new();
        for condition in &dependency.conditions {
            if condition.kind == DependencyKind::AfterCorr && condition.task.is_none() {
                let tasks = self.state.array_tasks(condition.job).map(|(_, job)| job);
                ended_tasks.extend(tasks.filter(|job| job.is_settled()).cloned());
            }
        }
        for ended in ended_tasks {
            self.split_corresponding_task(id, &ended);
        }
        self.review_dependency(id, None);
    }
}

pub(super) fn has_open_singleton(job: &Job) -> bool {
    job.dependency.as_ref().is_some_and(|dependency| dependency.has_singleton())
}

/// Returns what is left of a dependency, or `None` if it is met.
fn remaining_conditions(
    state: &State,
    job: &Job,
    dependency: &Dependency,
    progressed: Option<&Job>,
    now: TimeMs,
) -> Option<Dependency> {
    let mut remaining = Vec::with_capacity(dependency.conditions.len());
    for condition in &dependency.conditions {
        let mut condition = *condition;
        if condition.failed {
            remaining.push(condition);
            continue;
        }
        match evaluate(state, job, &mut condition, progressed, now) {
            ConditionStatus::Met if dependency.any => return None,
            ConditionStatus::Met => continue,
            ConditionStatus::Failed => condition.failed = true,
            ConditionStatus::Open => {}
        }
        remaining.push(condition);
    }
    (!remaining.is_empty()).then_some(Dependency { conditions: remaining, any: dependency.any })
}

/// Evaluates one condition, and stores in it what must be remembered: the end of its delay, or a failed task.
fn evaluate(
    state: &State,
    job: &Job,
    condition: &mut Condition,
    progressed: Option<&Job>,
    now: TimeMs,
) -> ConditionStatus {
    if let Some(due) = condition.due {
        return if due <= now { ConditionStatus::Met } else { ConditionStatus::Open };
    }
    if condition.kind == DependencyKind::Singleton {
        // Another job of that name can start while this one is held, so the condition is decided at its release.
        let is_postponed = job.hold != Hold::None && state.entry_version() >= version::REQUEST_RULES;
        return if !is_postponed && state.name_is_free_for(job) { ConditionStatus::Met } else { ConditionStatus::Open };
    }
    match find_target(state, job, condition) {
        ConditionTarget::Job(other) => evaluate_on_job(other, condition, now),
        ConditionTarget::Array => evaluate_on_array(state, condition, progressed, now),
        // Dependents are reviewed before a record is purged, so the outcome of this job was never known.
        ConditionTarget::Unknown if condition.kind.needs_outcome() => ConditionStatus::Failed,
        ConditionTarget::Unknown => ConditionStatus::Met,
    }
}

/// The job or array that a condition waits for.
enum ConditionTarget<'a> {
    Job(&'a Job),
    /// All tasks of the array that the condition names.
    Array,
    Unknown,
}

fn find_target<'a>(state: &'a State, job: &Job, condition: &Condition) -> ConditionTarget<'a> {
    if let Some(task) = condition.task {
        return state.array_task(condition.job, task).map_or(ConditionTarget::Unknown, |job| ConditionTarget::Job(job));
    }
    if condition.whole_array {
        // `aftercorr` waits for the task with the same number. Without such a task, it waits for the whole array.
        if condition.kind == DependencyKind::AfterCorr
            && let Some(task) = job.array_task()
            && let Some(corresponding) = state.array_task(condition.job, task)
        {
            return ConditionTarget::Job(corresponding);
        }
        return ConditionTarget::Array;
    }
    state.jobs.get(&condition.job).map_or(ConditionTarget::Unknown, |record| ConditionTarget::Job(record))
}

fn evaluate_on_job(other: &Job, condition: &mut Condition, now: TimeMs) -> ConditionStatus {
    let has_completed = other.state == JobState::Completed;
    match condition.kind {
        DependencyKind::After if other.state == JobState::Pending => ConditionStatus::Open,
        DependencyKind::After => evaluate_delay(condition, start_time(other, now), now),
        _ if !other.is_settled() => ConditionStatus::Open,
        DependencyKind::AfterOk | DependencyKind::AfterCorr if !has_completed => ConditionStatus::Failed,
        DependencyKind::AfterNotOk if has_completed => ConditionStatus::Failed,
        _ => ConditionStatus::Met,
    }
}

fn evaluate_on_array(
    state: &State,
    condition: &mut Condition,
    progressed: Option<&Job>,
    now: TimeMs,
) -> ConditionStatus {
    // A failure is remembered, since the task's record may be purged before the array ends.
    condition.fault_seen |= match progressed {
        Some(task) if task.array_id() == Some(condition.job) => has_failed(task),
        _ => state.array_records(condition.job).any(|task| has_failed(task)),
    };
    let counts = state.array_counts(condition.job);
    match condition.kind {
        DependencyKind::After if counts.pending > 0 => ConditionStatus::Open,
        DependencyKind::After => {
            let last = state.array_records(condition.job).map(|job| start_time(job, now)).max();
            evaluate_delay(condition, last.unwrap_or(now), now)
        }
        _ if counts.open > 0 => ConditionStatus::Open,
        DependencyKind::AfterOk | DependencyKind::AfterCorr if condition.fault_seen => ConditionStatus::Failed,
        DependencyKind::AfterNotOk if !condition.fault_seen => ConditionStatus::Failed,
        _ => ConditionStatus::Met,
    }
}

fn has_failed(job: &Job) -> bool {
    job.is_over() && job.state != JobState::Completed
}

/// Returns when a job started. A job that ended without a run counts as started at its end.
fn start_time(job: &Job, now: TimeMs) -> TimeMs {
    job.run.as_ref().map(|run| run.placed).or(job.ended).unwrap_or(now)
}

/// Evaluates an `after` condition whose job has started, and stores the end of its delay if that is in the future.
fn evaluate_delay(condition: &mut Condition, start: TimeMs, now: TimeMs) -> ConditionStatus {
    let due = start.plus_s(u64::from(condition.delay_min) * 60);
    if due <= now {
        return ConditionStatus::Met;
    }
    condition.due = Some(due);
    ConditionStatus::Open
}

/// Checks a requested dependency, and returns it as it is stored. `None` means that it is already met.
///
/// A condition on an unknown job is refused if it needs that job's outcome, and counts as met otherwise. `job` is the
/// job that will wait, unless it is only being submitted.
pub(super) fn admit_dependency(
    state: &State,
    job: Option<JobId>,
    requested: &Dependency,
) -> Result<Option<Dependency>, Refusal> {
    let mut conditions = Vec::with_capacity(requested.conditions.len());
    for condition in &requested.conditions {
        // Only what a user may choose is copied. The other fields record progress, and a client could set them.
        let mut condition = Condition {
            delay_min: condition.delay_min,
            task: condition.task,
            ..Condition::new(condition.kind, condition.job)
        };
        if condition.kind != DependencyKind::Singleton {
            let is_array = state.array_records(condition.job).next().is_some();
            let known = match condition.task {
                Some(task) => state.array_task(condition.job, task).is_some(),
                None => is_array || state.jobs.contains_key(&condition.job),
            };
            if Some(condition.job) == job || (!known && condition.kind.needs_outcome()) {
                return Err(Refusal::Dependency);
            }
            if !known {
                if requested.any {
                    return Ok(None);
                }
                continue;
            }
            condition.whole_array = is_array && condition.task.is_none();
        }
        conditions.push(condition);
    }
    // Nothing waits yet for a job that is only being submitted, so it cannot close a cycle.
    if let Some(job) = job
        && is_circular(state, job, &conditions)
    {
        return Err(Refusal::CircularDependency);
    }
    Ok((!conditions.is_empty()).then_some(Dependency { conditions, any: requested.any }))
}

/// Returns whether one of the conditions' jobs waits for `job`, directly or through others.
fn is_circular(state: &State, job: JobId, conditions: &[Condition]) -> bool {
    let mut seen = BTreeSet::new();
    let mut next: Vec<JobId> = conditions.iter().map(|condition| condition.job).collect();
    while let Some(id) = next.pop() {
        if id == job {
            return true;
        }
        if seen.insert(id)
            && let Some(dependency) = state.jobs.get(&id).and_then(|job| job.dependency.as_ref())
        {
            next.extend(dependency.jobs());
        }
    }
    false
}
