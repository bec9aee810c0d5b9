//! Chooses between waiting for a machine that can restore a job's checkpoint, and starting its script again on another.
//!
//! A new start repeats the work that only the checkpoint holds. So waiting finishes sooner exactly if the restore begins
//! within that time. Like every reserved start, this assumes that running jobs use their whole time limits, and that
//! a machine returns only if its owner has said when. Each plan chooses anew, until the job has started or has
//! preempted others. Victims that wait change what the job expects, so it could otherwise let them return, and so on.

use gpun_core::job::Job;

use crate::{
    eligibility,
    planner::{PassStep, Planner},
    timeline::TimeWindow,
};

/// How much later than announced a machine may be lent again. It goes by its own clock, and may have been switched off.
const RETURN_DELAY_S: u64 = 10;

impl<'a> Planner<'a> {
    /// Plans a saved job in another way, unless it had better wait. It cannot be restored in `parts` now.
    pub(crate) fn plan_without_waiting(&mut self, job: &'a Job, parts: &[usize]) -> Option<PassStep> {
        let copy = self.instead_of_waiting(job, parts)?;
        let preemptors = self.preemptions.preemptors;
        let step = self.plan_job(copy, parts);
        if self.preemptions.preemptors > preemptors {
            self.plan.chose_victims.insert(job.id);
        }
        Some(step)
    }

    /// Returns a less demanding copy of the job, unless waiting is quicker.
    ///
    /// A failed restore may have had a passing cause, and a second try costs little. So the first copy may use the nodes
    /// on which it failed, and only the copy of that one has no checkpoint.
    fn instead_of_waiting(&mut self, job: &'a Job, parts: &[usize]) -> Option<&'a Job> {
        let at_stake_s = self.state.work_at_stake_s(job)?;
        let copy = &*self.job_copies.alloc(without_failed_restores(job).unwrap_or_else(|| job.without_checkpoint()));
        let starts_over = copy.checkpoint.is_none();
        if starts_over && !(parts.iter().any(|&part| self.gains_machine(job, copy, part)) && self.is_allowed(copy)) {
            return None;
        }
        // A start that was reserved at the job's earlier turn is not a restore if the job is to start over.
        let has_chosen = self.starting_over.contains(&job.id) || self.chose_victims.contains(&job.id);
        if !has_chosen && self.expects_restore(job, at_stake_s) {
            return None;
        }
        if starts_over {
            self.starting_over.insert(job.id);
        }
        Some(copy)
    }

    fn expects_restore(&mut self, job: &'a Job, within_s: u64) -> bool {
        self.expects_start(job, &self.allowed_parts(job), self.now.plus_s(within_s))
            // The table knows neither the returns of single GPUs, nor those that are due just now.
            || self.state.announced_returns(job).any(|at| at.plus_s(RETURN_DELAY_S) > self.now)
            // A search that ran out of budget proves nothing.
            || self.work.is_exhausted()
    }

    /// Returns true if a node of the part could run the job only without its checkpoint. Where all machines are alike,
    /// this spares the search.
    fn gains_machine(&mut self, job: &'a Job, new_start: &'a Job, part: usize) -> bool {
        let view = self.view_of(part);
        let (restoring, starting) = (self.shape_of(job, part, None), self.shape_of(new_start, part, None));
        let has_gain = |&slot: &u32| {
            let is_of_use = |shape: usize| {
                let (role, tasks_min) = self.shapes[shape].request.least_part();
                self.table.tasks_on(&self.shapes[shape], slot, TimeWindow::AT_REST, role) >= tasks_min
            };
            !is_of_use(restoring) && is_of_use(starting)
        };
        self.may_run_in(new_start, part)
            && *self.gains.entry((restoring, starting)).or_insert_with(|| self.views[view].slots.iter().any(has_gain))
    }

    /// A new start needs the job's whole time limit, which its deadline, its reservation or a budget may not allow.
    fn is_allowed(&self, new_start: &Job) -> bool {
        eligibility::of_job_itself(self.state, new_start, self.now).is_none()
            && self.reserved.access(self.state, new_start, self.now).is_ok()
    }
}

/// Returns `None` if no restore of the job has failed.
fn without_failed_restores(job: &Job) -> Option<Job> {
    let mut moved = job.moved.clone().filter(|moved| !moved.failed_on.is_empty())?;
    moved.failed_on.clear();
    Some(Job { moved: Some(moved), ..job.clone() })
}
