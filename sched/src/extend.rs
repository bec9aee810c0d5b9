//! How much more time a job can have without a cost to anybody else.

use std::collections::BTreeSet;

use gpun_core::{JobId, State, TimeLimit, TimeMs, job::Job, session::Obstacle};

use crate::{Plan, PlanLimits, plan_after};

/// Plans that are made for one question, besides the first.
const TRIALS: usize = 4;

/// The longest limit, up to `wanted_s`, that breaks no rule and lets no waiting job start later than a plan after `last` expects; and
/// what stands against a longer one. It is never less than the job has.
pub fn extension(state: &State, last: &Plan, job: &Job, wanted_s: u64, now: TimeMs) -> (TimeLimit, Option<Obstacle>) {
    let Some(has_s) = job.time_limit.seconds().filter(|has_s| *has_s < wanted_s) else { return (job.time_limit, None) };
    let (mut limit_s, mut obstacle) = within_rules(state, job, has_s, wanted_s);
    let Some(ends) = job.runs_until() else { return (TimeLimit::Seconds(limit_s), obstacle) };
    let plan = |state: &State| plan_after(last, state, now, &PlanLimits::default(), &BTreeSet::new(), &mut |_| true);
    let before = plan(state);
    for trials_left in (0..TRIALS).rev() {
        if limit_s == has_s {
            break;
        }
        let after = plan(&state.with_limit(job.id, TimeLimit::Seconds(limit_s)));
        let Some((start, waiting)) = first_delayed(&before, &after) else { break };
        let until_then_s = has_s.saturating_add(start.since_s(ends));
        limit_s = if until_then_s < limit_s && trials_left > 0 { until_then_s } else { has_s };
        obstacle = Some(Obstacle::Waiting(waiting));
    }
    (TimeLimit::Seconds(limit_s), obstacle)
}

/// By bisection: what stands against a limit stands against every longer one.
fn within_rules(state: &State, job: &Job, has_s: u64, wanted_s: u64) -> (u64, Option<Obstacle>) {
    let against = |limit_s| state.against_limit(job, TimeLimit::Seconds(limit_s));
    let Some(mut obstacle) = against(wanted_s) else { return (wanted_s, None) };
    let (mut good_s, mut bad_s) = (has_s, wanted_s);
    while bad_s - good_s > 1 {
        let middle_s = good_s.midpoint(bad_s);
        match against(middle_s) {
            Some(nearer) => (bad_s, obstacle) = (middle_s, nearer),
            None => good_s = middle_s,
        }
    }
    (good_s, Some(obstacle))
}

/// The earliest start that `before` expects and `after` does not keep.
fn first_delayed(before: &Plan, after: &Plan) -> Option<(TimeMs, JobId)> {
    let starts = before.verdicts.iter().filter_map(|(job, verdict)| Some((verdict.start_estimate?, *job)));
    let is_kept = |(start, job): &(TimeMs, JobId)| {
        let expected = after.verdicts.get(job).and_then(|verdict| verdict.start_estimate);
        expected.is_some_and(|expected| expected <= *start) || after.placements.iter().any(|one| one.job == *job)
    };
    starts.filter(|start| !is_kept(start)).min()
}
