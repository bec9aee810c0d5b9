//! Decides when the state of an attempt's trainings is reported. Each report is an entry of the replicated log, and a
//! job can change that state as often as it likes.

use std::collections::BTreeMap;

use gpun_core::command::{JobEvent, JobReport};
use gpun_core::training::{PartTraining, SpoolProgress};

use crate::agent::{Key, View};

/// The time between two reports while the job has prompt ones left, or somebody waits for an answer.
const PROMPT_INTERVAL_MS: u64 = 200;

/// The time between two other reports.
const INTERVAL_MS: u64 = 10_000;

/// An attempt's first reports on a stream are prompt. They tell that its fits have begun, and at which step.
const PROMPT_REPORTS: u32 = 16;

/// Progress alone is reported ever more seldom: the time between two reports grows by [`INTERVAL_MS`], up to this.
const PROGRESS_INTERVAL_MAX_MS: u64 = 300_000;

#[derive(Clone, Debug, Default)]
struct LastReport {
    training: PartTraining,
    sent_ms: u64,
    count: u32,
    /// The reports that had only a new progress. They are not in `count`.
    progress_count: u32,
}

impl LastReport {
    fn differs_only_in_progress(&self, training: &PartTraining) -> bool {
        let progress = self.training.progress;
        // The first finished items are worth a prompt report.
        progress.is_some_and(|progress| progress.done > 0)
            && training.progress.is_some()
            && self.training == PartTraining { progress, ..training.clone() }
    }

    fn record(&mut self, training: PartTraining, now_ms: u64) {
        let count = if self.differs_only_in_progress(&training) { &mut self.progress_count } else { &mut self.count };
        *count = count.saturating_add(1);
        self.training = training;
        self.sent_ms = now_ms;
    }

    fn next_ms(&self, training: &PartTraining) -> u64 {
        let is_awaited =
            training.leave != self.training.leave || training.answered_saves != self.training.answered_saves;
        match self.count {
            0 => 0,
            _ if self.differs_only_in_progress(training) => {
                self.sent_ms + (INTERVAL_MS * (u64::from(self.progress_count) + 1)).min(PROGRESS_INTERVAL_MAX_MS)
            }
            // The job's other parts wait for this, and a killed job cannot cause further reports.
            _ if training.spool == Some(SpoolProgress::Sending) => 0,
            count if is_awaited || count < PROMPT_REPORTS => self.sent_ms + PROMPT_INTERVAL_MS,
            _ => self.sent_ms + INTERVAL_MS,
        }
    }
}

/// The last report about each attempt's trainings on the current stream.
#[derive(Clone, Debug, Default)]
pub(crate) struct TrainingReporter(BTreeMap<Key, LastReport>);

impl TrainingReporter {
    /// Returns the reports that are due, and when the next one will be. An attempt's end carries its last state.
    pub(crate) fn due(&mut self, view: &View, now_ms: u64) -> (Vec<JobReport>, Option<u64>) {
        self.0.retain(|key, _| view.held.contains_key(key));
        let mut reports = Vec::new();
        let mut postponed_ms = Vec::new();
        for (key, held) in &view.held {
            let Some(status) = &held.training else { continue };
            let training = status.report(held.done.training.is_late);
            let last = self.0.entry(*key).or_default();
            if !held.is_running() || (last.count > 0 && training == last.training) {
                continue;
            }
            let due_ms = last.next_ms(&training);
            if now_ms < due_ms {
                postponed_ms.push(due_ms);
                continue;
            }
            reports.push(key.report(JobEvent::Training(Box::new(training.clone()))));
            last.record(training, now_ms);
        }
        (reports, postponed_ms.into_iter().min())
    }
}
