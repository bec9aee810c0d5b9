//! Decides when a job's trainings are saved, and how its parts leave together.

use super::{DesiredTraining, TrainingDeparture};
use crate::{
    State,
    interval::{INTERVAL_MIN_S, best_s, is_long_enough, joint_stay_s},
    job::Job,
    node::Node,
    run::Run,
    version,
};

impl State {
    /// Returns the instructions for a running job's trainings, which are the same on all its nodes.
    pub(crate) fn desired_training(&self, job: &Job) -> Option<DesiredTraining> {
        if !job.spec.saves_training() {
            return None;
        }
        let takes_any_save = self.entry_version() >= version::UNLIKE_MACHINES;
        Some(DesiredTraining {
            every_s: self.training_interval_s(job),
            departure: self.training_departure(job),
            returns_at_limit: job.has_time_after_limit(),
            has_saved_in_run: job.has_time_after_limit() && job.has_saved_training_in_run(),
            is_optional: !job.spec.is_training() || (takes_any_save && !job.spec.names_training()),
            has_killed_part: job.training.as_ref().is_some_and(|training| training.has_killed_part()),
        })
    }

    /// Returns the time between the periodic saves of a running job's training, or 0 if it gets none.
    ///
    /// The saves are files of the job, so neither the GPU driver nor the quota of the vault restricts them.
    pub fn training_interval_s(&self, job: &Job) -> u64 {
        let options = job.spec.protection();
        let Some(run) = &job.run else { return 0 };
        if !options.training {
            return 0;
        }
        if options.every_s > 0 {
            return options.every_s;
        }
        let nodes = self.nodes_of_all_components(job);
        let is_timed_by_default = is_long_enough(job) && (options.best || nodes.iter().any(|node| self.is_lent(node)));
        if !options.timed.unwrap_or(is_timed_by_default) {
            return 0;
        }
        let Some(last) = job.training_save() else { return INTERVAL_MIN_S };
        // The stays are estimated at the time of the placement, so that the interval does not drift between two saves.
        best_s(last.took_ms, joint_stay_s(nodes.iter().map(|node| node.mean_stay_s(run.placed))))
    }

    fn nodes_of_all_components(&self, job: &Job) -> Vec<&Node> {
        let mut nodes = Vec::new();
        for component in self.components_or_self(job.id) {
            for alloc in component.run.iter().flat_map(Run::held) {
                nodes.extend(self.node(alloc.node).map(|node| &**node));
            }
        }
        nodes
    }

    /// Returns how far the trainings of a departing job are, or `None` if it is not departing or has none.
    pub(crate) fn training_departure(&self, job: &Job) -> Option<TrainingDeparture> {
        let training = job.training.as_deref()?;
        if !job.is_departing() {
            return None;
        }
        let components = self.components_or_self(job.id);
        if components.iter().any(|component| component.awaits_training_answer(|part| part.leave.is_some())) {
            Some(TrainingDeparture::Saving)
        } else if training.have_ranks_saved_to_leave() {
            Some(TrainingDeparture::Saved)
        } else {
            Some(TrainingDeparture::Unsaved)
        }
    }
}
