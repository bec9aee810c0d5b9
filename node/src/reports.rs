//! Batches reports into numbered messages, and tracks them until they are in the replicated log.
//!
//! The outbox need not survive a lost stream or a restart, because reports are derived from the ledger again.

use std::collections::{BTreeMap, VecDeque};

use gpun_core::command::{JobEvent, JobReport};

use crate::agent::Key;

/// Most reports in one message.
const BATCH_MAX: usize = 1000;

/// The subject of a report that was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Said {
    Started(Key),
    Ended(Key),
    /// A report whose acknowledgement changes nothing in the ledger, such as the end of a step.
    Other(Key),
    /// The end of an attempt's script, for which its epilog waits.
    InEpilog(Key),
}

/// The reports that wait for the next message, and the messages that are not acknowledged yet.
#[derive(Clone, Debug)]
pub struct Outbox {
    next: u64,
    waiting: VecDeque<JobReport>,
    unacknowledged: BTreeMap<u64, Vec<Said>>,
}

impl Outbox {
    /// Creates an outbox whose first message has the number `first`, which must be above any number used before.
    pub fn new(first: u64) -> Self {
        Self { next: first, waiting: VecDeque::new(), unacknowledged: BTreeMap::new() }
    }

    /// Drops all reports and unacknowledged messages. The numbering continues.
    pub fn clear(&mut self) {
        self.waiting.clear();
        self.unacknowledged.clear();
    }

    pub fn push(&mut self, reports: impl IntoIterator<Item = JobReport>) {
        self.waiting.extend(reports);
    }

    /// Returns true if no report waits to be sent.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns the next message and its number.
    pub fn next_batch(&mut self) -> Option<(u64, Vec<JobReport>)> {
        if self.waiting.is_empty() {
            return None;
        }
        let batch: Vec<JobReport> = self.waiting.drain(..self.waiting.len().min(BATCH_MAX)).collect();
        let number = self.next;
        self.next += 1;
        self.unacknowledged.insert(number, batch.iter().map(subject).collect());
        Some((number, batch))
    }

    /// Acknowledges all messages up to `number`, and returns the subjects of their reports.
    pub fn taken(&mut self, number: u64) -> Vec<Said> {
        let mut acknowledged = Vec::new();
        while let Some(message) = self.unacknowledged.first_entry()
            && *message.key() <= number
        {
            acknowledged.extend(message.remove());
        }
        acknowledged
    }
}

fn subject(report: &JobReport) -> Said {
    let key = Key { job: report.job, attempt: report.attempt };
    match report.event {
        JobEvent::Launched { .. } => Said::Started(key),
        JobEvent::Ended(_) => Said::Ended(key),
        JobEvent::InEpilog(_) => Said::InEpilog(key),
        JobEvent::Saved(_)
        | JobEvent::NotSaved { .. }
        | JobEvent::StepEnded(_)
        | JobEvent::Launching { .. }
        | JobEvent::Leaving { .. }
        | JobEvent::ImageFetched
        | JobEvent::Training(_)
        | JobEvent::RunsPyTorch
        | JobEvent::Resumed
        | JobEvent::SlowSave(_)
        | JobEvent::MoveExpected(_)
        | JobEvent::Stalled(_)
        | JobEvent::GpusIdle(_)
        | JobEvent::Unused(_)
        | JobEvent::Idle => Said::Other(key),
    }
}

#[cfg(test)]
mod tests {
    use gpun_core::TimeMs;

    use super::*;

    fn started(job: u32) -> JobReport {
        let key = Key::new(job, 1);
        JobReport { job: key.job, attempt: key.attempt, event: JobEvent::Launched { at: TimeMs(5) } }
    }

    fn keys(said: Vec<Said>) -> Vec<u32> {
        said.into_iter()
            .map(|said| match said {
                Said::Started(key) | Said::Ended(key) | Said::Other(key) | Said::InEpilog(key) => key.job.0,
            })
            .collect()
    }

    #[test]
    fn a_number_stands_for_all_up_to_it() {
        let mut outbox = Outbox::new(100);
        assert!(outbox.next_batch().is_none());
        for job in 1..=3 {
            outbox.push([started(job)]);
            assert_eq!(
                outbox.next_batch().map(|(number, batch)| (number, batch.len())),
                Some((99 + u64::from(job), 1))
            );
        }
        assert_eq!(keys(outbox.taken(99)), [0; 0]);
        assert_eq!(keys(outbox.taken(101)), [1, 2]);
        assert_eq!(keys(outbox.taken(101)), [0; 0]);
        assert_eq!(keys(outbox.taken(u64::MAX)), [3]);
    }

    #[test]
    fn much_is_sent_in_several_messages_and_a_lost_stream_forgets() {
        let mut outbox = Outbox::new(0);
        outbox.push((0..2500).map(started));
        let sizes: Vec<usize> = std::iter::from_fn(|| outbox.next_batch()).map(|(_, batch)| batch.len()).collect();
        assert_eq!(sizes, [1000, 1000, 500]);
        outbox.push([started(7)]);
        outbox.clear();
        assert!(outbox.is_empty() && outbox.taken(u64::MAX).is_empty());
        outbox.push([started(7)]);
        assert_eq!(outbox.next_batch().map(|(number, _)| number), Some(3), "numbers go on");
    }
}
