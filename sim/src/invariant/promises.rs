//! Invariant: a promised start is never delayed.
//!
//! A promise lapses when a machine leaves or an account's limit holds the job back. Nothing is checked on a cluster
//! with labs, because a lab may reclaim its machines.

use std::collections::BTreeMap;

use gpun_core::{Attempt, JobId, State, TimeMs, job::Reason};
use gpun_sched::Plan;

use super::Violation;

/// How many seconds a start may slip. A job that reaches its limit takes a moment to end, and so does the next plan to
/// come.
const SLACK_S: u64 = 2;

/// The promised starts of jobs that are still waiting.
#[derive(Debug, Default)]
pub struct Promises {
    open: BTreeMap<(JobId, Attempt), TimeMs>,
    /// How many promises were made in all.
    pub made: u64,
}

impl Promises {
    /// Drops all open promises, because a machine has left, which the planner could not foresee.
    pub(crate) fn excuse(&mut self) {
        self.open.clear();
    }

    /// Checks that `plan` expects every job with an open promise in time, and records the plan's new promises.
    ///
    /// The plan's placements must already be applied to `state`.
    pub(crate) fn are_kept(&mut self, state: &State, plan: &Plan) -> Result<(), Violation> {
        self.open.retain(|(job, attempt), _| is_binding(state, plan, *job, *attempt));
        for ((job, _), promised) in &self.open {
            let expected = plan.verdicts.get(job).and_then(|verdict| verdict.start_estimate);
            if expected.is_none_or(|expected| expected > promised.plus_s(SLACK_S)) {
                let how =
                    format!("job {job} was promised {promised:?}; at {:?} it is expected {expected:?}", plan.made_at);
                return Err(Violation::new("a promise is never delayed", how));
            }
        }
        for (id, start) in &plan.promises {
            let Some(job) = state.job(*id) else { continue };
            if self.open.insert((job.id, job.attempt), *start).is_none() {
                self.made += 1;
            }
        }
        Ok(())
    }
}

/// Returns true if a promise to this attempt must still be kept.
fn is_binding(state: &State, plan: &Plan, job: JobId, attempt: Attempt) -> bool {
    let Some(job) = state.job(job) else { return false };
    if !job.is_ready() || job.attempt != attempt {
        return false;
    }
    // An account's limit takes precedence over a promise.
    let is_limited = plan.verdict(state, job).is_some_and(|verdict| matches!(verdict.reason, Reason::Policy(_)));
    !is_limited && !state.has_labs()
}
