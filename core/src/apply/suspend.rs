//! Suspends and resumes running jobs.
//!
//! Time spent suspended does not count against the time limit. A suspended job keeps its resources, except that a
//! preempted one lends its CPUs to other jobs.

use super::Applier;
use crate::{
    JobId, Refusal, TimeMs,
    job::{Job, JobState, Suspension},
    preempt::Preemption,
};

impl Job {
    /// Returns how long this run has been suspended up to `now` or its end, in milliseconds.
    pub fn suspended_ms(&self, now: TimeMs) -> u64 {
        let Some(suspension) = &self.suspension else { return 0 };
        let current_ms = suspension.since.map_or(0, |since| self.ended.unwrap_or(now).0.saturating_sub(since.0));
        suspension.total_ms.saturating_add(current_ms)
    }
}

impl Applier<'_> {
    /// Suspends a job. A job that is already suspended does not change.
    pub(super) fn suspend(&mut self, id: JobId) -> Result<(), Refusal> {
        let now = self.now;
        self.change_job(id, |job| {
            if job.state == JobState::Suspended {
                return;
            }
            job.state = JobState::Suspended;
            // `ran_s` is shown as Slurm's time before the suspension, so it counts from the start that users see.
            let start = job.run.as_ref().map_or(now, |run| run.launched.unwrap_or(run.placed));
            let total_ms = job.suspension.map_or(0, |before| before.total_ms);
            let ran_s = now.0.saturating_sub(start.0).saturating_sub(total_ms) / 1000;
            job.suspension = Some(Suspension { since: Some(now), total_ms, changed: now, ran_s });
        })
        .ok_or(Refusal::UnknownJob)
    }

    /// Resumes a suspended job, unless its user is barred, or other jobs are using the CPUs that it has lent.
    pub(super) fn resume(&mut self, id: JobId) -> Result<(), Refusal> {
        let now = self.now;
        let is_barred = self.state.job(id).is_some_and(|job| self.state.is_barred(job.owner.uid));
        if is_barred && self.version >= crate::version::RIGHTS_ON_EVERY_PATH {
            return Err(Refusal::Invalid { what: "resuming a barred user's job".to_owned() });
        }
        if self.state.job(id).is_some_and(|job| self.lent_cpus_are_in_use(job)) {
            return Err(Refusal::RecordInUse { what: "a CPU of the preempted job".to_owned() });
        }
        self.change_job(id, |job| {
            job.state = JobState::Running;
            // This clears a preemption that only suspended the job, and keeps one that ends its run.
            job.preempted = job.ended_by_preemption().map(|how| Preemption { follows_suspension: false, ..how });
            let total_ms = job.suspended_ms(now);
            let ran_s = job.suspension.map_or(0, |before| before.ran_s);
            job.suspension = Some(Suspension { since: None, total_ms, changed: now, ran_s });
        })
        .ok_or(Refusal::UnknownJob)
    }
}
