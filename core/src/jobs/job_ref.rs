//! References to jobs as users write them: `7` is a job, `7_3` and `7_[1-4]` are array tasks, and `7+1` is a component.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};

use crate::{
    IndexSet, JobId, Shared, State,
    job::{ArrayRole, Job},
};

/// A job id, optionally narrowed to some array tasks or to one component.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct JobRef {
    /// The id of a job or of a single task. The id of an array, or of the leader of a heterogeneous job, selects all
    /// its tasks or components.
    #[n(0)]
    pub job: JobId,
    /// Selects only these tasks of the array.
    #[n(1)]
    pub tasks: Option<IndexSet>,
    /// Selects only this component of a heterogeneous job.
    #[n(2)]
    pub component: Option<u32>,
}

impl JobRef {
    /// Returns true if the reference selects `job`, or one of the waiting tasks that share this record.
    pub fn means(&self, job: &Job) -> bool {
        let component = job.het.filter(|het| het.leader == self.job).map(|het| het.offset);
        let id_matches = job.id == self.job || job.array_id() == Some(self.job) || component.is_some();
        let component_matches = self.component.is_none() || self.component == component;
        id_matches && self.tasks_match(job) && component_matches
    }

    fn tasks_match(&self, job: &Job) -> bool {
        let Some(selected) = &self.tasks else { return true };
        match &job.array {
            Some(ArrayRole::Task { task, .. }) => selected.contains(*task),
            Some(ArrayRole::Waiting { tasks }) => !tasks.is_disjoint(selected),
            None => false,
        }
    }
}

impl State {
    /// Returns the records that any of the references selects, ordered by id and without duplicates.
    pub fn jobs_meant<'a>(&'a self, references: &[JobRef]) -> Vec<&'a Shared<Job>> {
        let mut ids = BTreeSet::new();
        for reference in references {
            let tasks = self.array_tasks(reference.job).map(|(_, job)| job);
            let candidates = self.job(reference.job).into_iter().chain(tasks).chain(self.components_of(reference.job));
            ids.extend(candidates.filter(|job| reference.means(job)).map(|job| job.id));
        }
        ids.into_iter().filter_map(|id| self.job(id)).collect()
    }
}
