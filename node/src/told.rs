//! Tracks which ends of steps have been reported to the controller, so that each is sent once on a stream.

use std::collections::BTreeSet;

use gpun_core::command::{JobEvent, JobReport, StepEnded};

use crate::agent::Key;

/// A step on this node.
pub type StepKey = (Key, u32);

/// The steps whose ends were reported, but are not known to be in the replicated log.
#[derive(Debug, Default)]
pub struct Told(BTreeSet<StepKey>);

impl Told {
    /// Forgets all reports after the loss of a stream, so that they are sent again.
    pub fn nothing_taken(&mut self) {
        self.0.clear();
    }

    /// Returns true if the step's end was reported.
    pub fn has(&self, step: &StepKey) -> bool {
        self.0.contains(step)
    }

    /// Removes and returns the steps that the document no longer lists, which means that their ends are in the log.
    pub fn settle(&mut self, is_wanted: impl Fn(&StepKey) -> bool) -> Vec<StepKey> {
        let (kept, settled) = std::mem::take(&mut self.0).into_iter().partition(is_wanted);
        self.0 = kept;
        settled.into_iter().collect()
    }

    /// Returns a report for each step in `wanted` that has ended and was not reported before.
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
                let (key, _) = step;
                reports.push(key.report(JobEvent::StepEnded(ended)));
            }
        }
        reports
    }
}
