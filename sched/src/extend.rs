//! How much more time a job can have without a cost to anybody else.
//!
//! The queue is planned with the present limit and with the longer one, and the expected starts are compared. A plan
//! has no start for a job that waits for a licence or a limit, or far back in the queue. Such a job counts as delayed
//! if it could use what the running job holds.

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::{
    JobId, State, TimeLimit, TimeMs,
    demand::NodeRole,
    job::{Job, Reason},
    session::Obstacle,
};

use crate::{
    Plan, PlanLimits, eligibility, limits::WorkBudget, pick::pick_in, plan_after, request::ResourceRequest,
    reserved::NodeRestrictions, shape::JobShape, table::NodeTable, timeline::TimeWindow, view::PartitionView,
};

/// The most plans with a longer limit that are made for one request.
const TRIALS: usize = 4;

/// Returns the longest limit up to `wanted_s` that breaks no rule and delays no waiting job, and the obstacle to a
/// longer one. The result is never below the job's current limit. `last` is the previous plan, whose promises are kept.
pub fn extension(state: &State, last: &Plan, job: &Job, wanted_s: u64, now: TimeMs) -> (TimeLimit, Option<Obstacle>) {
    let has_s = match job.time_limit.seconds() {
        Some(has_s) if has_s < wanted_s => has_s,
        _ => return (job.time_limit, None),
    };
    let (mut limit_s, mut obstacle) = within_rules(state, job, has_s, wanted_s);
    let Some(ends) = job.runs_until() else { return (TimeLimit::Seconds(limit_s), obstacle) };
    let before = trial_plan(last, state, now);
    for trials_left in (0..TRIALS).rev() {
        if limit_s == has_s {
            break;
        }
        let after = trial_plan(last, &state.with_limit(job.id, TimeLimit::Seconds(limit_s)), now);
        let Some((start, waiting)) = first_delayed(&before, &after) else { break };
        // Next, try a limit that ends when the delayed job was to start. That limit needs a trial of its own, so the
        // job gets no more time if none is left.
        let until_then_s = has_s.saturating_add(start.since_s(ends));
        limit_s = if until_then_s < limit_s && trials_left > 0 { until_then_s } else { has_s };
        obstacle = Some(Obstacle::Waiting(waiting));
    }
    if limit_s > has_s
        && let Some(waiting) = first_unplanned_rival(state, &before, job, ends.plus_s(limit_s - has_s))
    {
        return (job.time_limit, Some(Obstacle::Waiting(waiting)));
    }
    (TimeLimit::Seconds(limit_s), obstacle)
}

fn trial_plan(last: &Plan, state: &State, now: TimeMs) -> Plan {
    plan_after(last, state, now, &PlanLimits::default(), &BTreeSet::new(), &mut |_| true)
}

/// Returns the longest limit that the rules allow, and the obstacle to a longer one. Bisection works because a rule
/// that forbids one limit forbids every longer one.
fn within_rules(state: &State, job: &Job, has_s: u64, wanted_s: u64) -> (u64, Option<Obstacle>) {
    let Some(mut obstacle) = state.against_limit(job, TimeLimit::Seconds(wanted_s)) else { return (wanted_s, None) };
    let mut allowed_s = has_s;
    let mut refused_s = wanted_s;
    while refused_s - allowed_s > 1 {
        let middle_s = allowed_s.midpoint(refused_s);
        match state.against_limit(job, TimeLimit::Seconds(middle_s)) {
            Some(nearer) => {
                refused_s = middle_s;
                obstacle = nearer;
            }
            None => allowed_s = middle_s,
        }
    }
    (allowed_s, Some(obstacle))
}

/// Returns the earliest start that `before` expects and `after` does not keep, with its job.
fn first_delayed(before: &Plan, after: &Plan) -> Option<(TimeMs, JobId)> {
    let starts = before.verdicts.iter().filter_map(|(job, verdict)| Some((verdict.start_estimate?, *job)));
    starts.filter(|&(start, job)| !starts_by(after, job, start)).min()
}

fn starts_by(plan: &Plan, job: JobId, time: TimeMs) -> bool {
    let expected = plan.verdicts.get(&job).and_then(|verdict| verdict.start_estimate);
    expected.is_some_and(|expected| expected <= time) || plan.placements.iter().any(|placement| placement.job == job)
}

/// Returns a waiting job without an expected start that could use something of `running` before `new_end`.
fn first_unplanned_rival(state: &State, plan: &Plan, running: &Job, new_end: TimeMs) -> Option<JobId> {
    let placements = plan.placements.iter().chain(plan.together.iter().flatten());
    // An array counts as waiting even if one of its tasks starts, because it may have more.
    let starting: BTreeSet<JobId> = placements.filter(|one| one.task.is_none()).map(|one| one.job).collect();
    // A job that a limit holds back is a rival only if `running` counts towards that limit.
    let relieved = state.without_usage_shared_with(running);
    let mut nodes = HeldNodes::new(state, running, plan.made_at, new_end);
    for waiting in state.queue().filter(|job| job.is_ready() && !starting.contains(&job.id)) {
        let Some(verdict) = plan.verdict(state, waiting) else { continue };
        let is_rival = match verdict.reason {
            Reason::Policy(_) => {
                state.policy_of(waiting, None).is_some() && relieved.policy_of(waiting, None).is_none()
            }
            Reason::None | Reason::Resources | Reason::Priority | Reason::Licenses => {
                if state.licenses_free_for(waiting) {
                    verdict.start_estimate.is_none() && !verdict.needs_down_nodes && nodes.could_run(waiting)
                } else {
                    lacks_license_of(state, waiting, running)
                }
            }
            _ => false,
        };
        if is_rival {
            return Some(waiting.id);
        }
    }
    None
}

fn lacks_license_of(state: &State, waiting: &Job, running: &Job) -> bool {
    let held = running.spec.licenses_needed();
    waiting.spec.licenses_needed().into_iter().any(|(name, count)| {
        let total = u64::from(state.license_total(name).unwrap_or(0));
        held.contains_key(name) && count <= total && state.license_used(name) + count > total
    })
}

/// The nodes of a running job, as they would be in the last moment of an extension that it does not get.
struct HeldNodes<'a> {
    table: NodeTable<'a>,
    reserved: NodeRestrictions<'a>,
    slots: Vec<u32>,
    last_moment: TimeWindow<'static>,
    /// The nodes of each partition that was looked at.
    views: BTreeMap<&'a str, PartitionView>,
    /// Requests that were looked at, with their partitions. Most of a long queue asks for the same.
    tried: BTreeSet<(&'a str, ResourceRequest<'a>)>,
}

impl<'a> HeldNodes<'a> {
    fn new(state: &'a State, running: &Job, now: TimeMs, new_end: TimeMs) -> Self {
        let table = NodeTable::new(state, now);
        let allocs = running.run.iter().flat_map(|run| run.held());
        Self {
            reserved: NodeRestrictions::new(state, &table),
            slots: allocs.filter_map(|alloc| table.slot_of(alloc.node)).collect(),
            last_moment: TimeWindow::new(TimeMs(new_end.0.saturating_sub(1)), new_end),
            views: BTreeMap::new(),
            tried: BTreeSet::new(),
            table,
        }
    }

    /// Returns whether the job would fit by then, and could have tasks on one of the nodes.
    fn could_run(&mut self, job: &'a Job) -> bool {
        let table = &self.table;
        let state = table.state;
        let Ok(access) = self.reserved.access(state, job, table.now) else { return false };
        let barred = self.reserved.barred(state, job, table.now);
        for partition in state.partitions_of(job) {
            let request = ResourceRequest::new(state, job, partition, table.now).restricted(access, barred);
            // A request that was tried before did not fit, because the first rival ends the search.
            if eligibility::of_partition(state, job, partition).is_some()
                || !self.tried.insert((&partition.name, request))
            {
                continue;
            }
            let view = self.views.entry(&partition.name);
            let view =
                view.or_insert_with(|| PartitionView::new(table, table.slots_of(state, partition.named_nodes())));
            let shape = JobShape::new(state, table, view, &self.reserved, request);
            // A job that names its only node cannot use any other.
            let takes_others = shape.required.is_empty() || !request.needs_one_node() || request.nodes_min > 1;
            let could_use_one = self.slots.iter().any(|slot| {
                view.place_of(*slot).is_some()
                    && (takes_others || shape.required.contains(slot))
                    && table.tasks_on(&shape, *slot, self.last_moment, NodeRole::OneOfSeveral) > 0
            });
            let mut work = WorkBudget::default();
            work.begin_job(PlanLimits::default().job_tests_max);
            if could_use_one && pick_in(table, view, None, &shape, self.last_moment, &mut work).is_some() {
                return true;
            }
        }
        false
    }
}
