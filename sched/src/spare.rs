//! Finds the running jobs that can go back to their spare checkpoints. [`gpun_core::spare`] describes the rule.
//!
//! This comes after all waiting jobs have had their turn, and takes only what they have left.

use gpun_core::{NodeId, job::Job, spare::GoBack};

use crate::{planner::Planner, timeline::end_with};

impl<'a> Planner<'a> {
    pub(crate) fn plan_go_backs(&mut self) {
        let (state, now) = (self.state, self.now);
        for job in state.jobs_with_spare().filter(|job| job.spare_to_go_back_to(now).is_some()) {
            let Some(waiting) = job.gone_back(now) else { continue };
            let waiting = &*self.job_copies.alloc(waiting);
            if let Some(node) = self.free_node_for(waiting) {
                self.plan.go_backs.push(GoBack::new(job.id, job.attempt, node));
                self.take_room_of(job, node);
            }
        }
    }

    fn free_node_for(&mut self, job: &'a Job) -> Option<NodeId> {
        // Limits are not checked, because they count the job's own run.
        if self.reserved.access(self.state, job, self.now).is_err() {
            return None;
        }
        let until = end_with(job, job.time_limit, self.now);
        self.work.begin_job(self.limits.job_tests_max);
        let fit = self.allowed_parts(job).into_iter().find_map(|part| self.pick_preferred(job, part, until))?;
        Some(self.table.node(fit.nodes.first()?.slot).id)
    }
}
