//! Applies the rules of a submission to what a user does with a job later: a change, or a requeue after its end.
//!
//! The job is judged by [`State::admit_request`], as if it were withdrawn and submitted anew. Operators are not bound
//! by this.

use super::Applier;
use crate::{
    Refusal, State,
    accounting::usage::count_of,
    authz::is_operator,
    command::{Identity, JobChange},
    job::{Job, JobState},
    version,
};

impl Applier<'_> {
    /// Returns whether the changes of this caller must keep to the rules of a submission.
    pub(super) fn is_bound_by_rules(&self, who: &Identity) -> bool {
        self.version >= version::CHECKED_CHANGES && !is_operator(self.state, who)
    }
}

impl State {
    /// Decides on a user's change of a job. With `task`, only that task of a waiting array changes.
    pub(super) fn admit_change(
        &self,
        job: &Job,
        changed: &Job,
        change: &JobChange,
        task: Option<u32>,
    ) -> Result<(), Refusal> {
        if job.state != JobState::Pending {
            return self.admit_change_of_run(job, changed);
        }
        if !change.affects_admission() {
            return Ok(());
        }
        if changed.charge == job.charge && changed.spec.partitions == job.spec.partitions {
            // The job is counted where it was, so a limit on jobs that was lowered meanwhile does not prevent the
            // change.
            self.admit_request(&changed.owner, &changed.spec, 0)?;
            return Ok(());
        }
        let mut withdrawn = job.clone();
        if task.is_some() {
            // Only this task is withdrawn, and a record without an array role counts as one job.
            withdrawn.array = None;
        }
        let mut without_job = self.clone();
        without_job.discharge(&withdrawn);
        without_job.admit_request(&changed.owner, &changed.spec, count_of(&withdrawn))?;
        Ok(())
    }

    /// Decides on a user's change of a job that has started. It may neither move to another account nor get more time.
    fn admit_change_of_run(&self, job: &Job, changed: &Job) -> Result<(), Refusal> {
        if changed.charge != job.charge || changed.spec.account != job.spec.account || changed.spec.qos != job.spec.qos
        {
            return Err(Refusal::NotPending);
        }
        // An end time in the past counts as now, which may be later than the limit of a job that was suspended.
        if changed.time_limit > job.time_limit {
            return Err(Refusal::AccessDenied);
        }
        if self.entry_version() >= version::SITES {
            return match self.minimum_missed_by_shrinking(job, changed) {
                Some(policy) => Err(Refusal::Policy(policy)),
                None => Ok(()),
            };
        }
        // In earlier entries, a job that exceeds any limit is exempt from all of them.
        match job.charge {
            Some(charge) if self.admit_charge(charge, &job.owner, &job.spec, 0).is_ok() => {
                self.admit_charge(charge, &job.owner, &changed.spec, 0)
            }
            _ => Ok(()),
        }
    }

    /// Charges a job to the association and the quality of service that a submission of it would get now.
    pub(super) fn update_charge(&self, job: &mut Job) -> Result<(), Refusal> {
        if let Some(charged) = self.charged(&job.owner, &job.spec)? {
            let spec = job.spec.make_mut();
            spec.account = charged.account;
            spec.qos = charged.qos;
            job.charge = Some(charged.charge);
        }
        Ok(())
    }
}
