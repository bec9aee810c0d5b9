//! Which ends of steps the controller was told. Pure: the simulator runs it too.

use std::collections::BTreeSet;

use gpun_core::command::{JobEvent, JobReport, StepEnded};

use crate::agent::Key;

/// A step on this node.
pub type StepKey = (Key, u32);

/// Ends that are on their way to the log.
#[derive(Debug, Default)]
pub struct Told(BTreeSet<StepKey>);

impl Told {
    /// A stream was lost: what was on its way may be lost too.
    pub fn nothing_taken(&mut self) {
        self.0.clear();
    }

    /// True for a step whose end was told.
    pub fn has(&self, step: &StepKey) -> bool {
        self.0.contains(step)
    }

    /// Steps whose ends are in the log: no document names them any more.
    pub fn settle(&mut self, is_wanted: impl Fn(&StepKey) -> bool) -> Vec<StepKey> {
        let (kept, settled) = std::mem::take(&mut self.0).into_iter().partition(is_wanted);
        self.0 = kept;
        settled.into_iter().collect()
    }

    /// Reports of the steps that have ended since, of those that the document names.
    pub fn tell(
        &mut self,
        wanted: impl IntoIterator<Item = StepKey>,
        mut end: impl FnMut(StepKey) -> Option<StepEnded>,
    ) -> Vec<JobReport> {
        let mut reports = Vec::new();
        for step in wanted {
            if self.0.contains(&step) {
                continue;
            }
            if let Some(ended) = end(step) {
                self.0.insert(step);
                let (job, attempt) = (step.0.job, step.0.attempt);
                reports.push(JobReport { job, attempt, event: JobEvent::StepEnded(ended) });
            }
        }
        reports
    }
}
