//! A start that was promised is never delayed, unless a machine leaves or a lab wants its own.

use std::collections::BTreeMap;

use gpun_core::{Attempt, JobId, State, TimeMs, job::Reason};
use gpun_sched::Plan;

use super::Broken;

/// A job that reaches its limit takes a moment to end, and the next plan a moment to come; in seconds.
const SLACK_S: u64 = 2;

/// The promises that are open.
#[derive(Debug, Default)]
pub struct Promises {
    open: BTreeMap<(JobId, Attempt), TimeMs>,
    /// How many there have been.
    pub made: u64,
}

impl Promises {
    /// A machine leaves: nobody could have known that.
    pub fn excuse(&mut self) {
        self.open.clear();
    }

    /// Looks at a plan whose placements are applied.
    ///
    /// # Errors
    /// It expects a job later than was promised, or the time has passed.
    pub fn are_kept(&mut self, state: &State, plan: &Plan) -> Result<(), Broken> {
        // A limit of its account goes before a promise.
        let verdict = |job: &JobId| plan.verdict(state, state.job(*job)?);
        let is_limited = |job: &JobId| verdict(job).is_some_and(|one| matches!(one.reason, Reason::Policy(_)));
        let waits = |job: &JobId, attempt| state.job(*job).is_some_and(|job| job.is_ready() && job.attempt == attempt);
        self.open.retain(|(job, attempt), _| waits(job, *attempt) && !is_limited(job) && !state.has_labs());
        for ((job, _), promised) in &self.open {
            let expected = plan.verdicts.get(job).and_then(|verdict| verdict.start_estimate);
            if expected.is_none_or(|expected| expected > promised.plus_s(SLACK_S)) {
                let how =
                    format!("job {job} was promised {promised:?}; at {:?} it is expected {expected:?}", plan.made_at);
                return Err(Broken::new("a promise is never delayed", how));
            }
        }
        for (job, at) in plan.promises.iter().filter_map(|(id, at)| Some((state.job(*id)?, *at))) {
            self.made += u64::from(self.open.insert((job.id, job.attempt), at).is_none());
        }
        Ok(())
    }
}
