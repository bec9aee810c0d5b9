//! Takes a job's record from a [released copy](crate::recall).
//!
//! That has no streams: what is at home is never read again, and a running job's node sends the rest again. Only output
//! that is neither at home nor on a node accompanies the record.

use std::io::{self, Write};

use prost::Message;

use super::{
    JobFiles, RECORD_FILE,
    output::JOB_STREAMS,
    record::{JobRecord, has_last_snapshot},
};

/// How far a job has come according to a record. The fields are compared in this order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RecordProgress {
    attempt: u32,
    is_discarded: bool,
    has_last_snapshot: bool,
    snapshot_ms: u64,
    is_released: bool,
    is_at_home: bool,
}

impl RecordProgress {
    fn of(record: &JobRecord) -> Self {
        Self {
            attempt: record.attempt,
            is_discarded: record.is_discarded,
            has_last_snapshot: has_last_snapshot(record),
            snapshot_ms: record.snapshot.as_ref().map_or(0, |snapshot| snapshot.taken_ms),
            is_released: record.is_released,
            is_at_home: !record.holds_files,
        }
    }
}

impl JobFiles {
    /// Returns true if the job has no record of its own, or has come further in the `copied` one.
    pub(crate) fn is_behind(&self, copied: &[u8]) -> bool {
        let copied = JobRecord::decode(copied).unwrap_or_default();
        !self.store.files.exists(&self.folder.join(RECORD_FILE))
            || RecordProgress::of(&self.record) < RecordProgress::of(&copied)
    }

    /// Replaces the record and the streams. The job's files must have been fetched. `fetch_output` writes the output of
    /// that name to the stream, if the copy has it.
    pub(crate) fn take_copied_record(
        &mut self,
        copied: &[u8],
        fetch_output: impl Fn(&str, &mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut record = JobRecord::decode(copied).unwrap_or_default();
        let attempt = record.attempt;
        let may_have_output = has_last_snapshot(&record);
        for (number, stream) in record.streams.iter_mut().take(JOB_STREAMS).enumerate() {
            // A hole replaces what is at home, so that the node continues behind it.
            let path = self.stream_path(number);
            self.store.files.remove(&path)?;
            let mut new = self.store.files.append(&path, stream.delivered)?;
            if may_have_output {
                fetch_output(&format!("output-{attempt}-{number}-{}", stream.delivered), &mut new)?;
            }
            new.flush()?;
            stream.freed = stream.delivered;
            stream.base = stream.base.min(self.store.files.metadata(&path)?.size);
        }
        record.recalled_attempt = attempt;
        let may_repeat = attempt > 0 && !record.is_released && record.home.as_ref().is_some_and(|home| home.appends);
        self.record = record;
        if may_repeat {
            self.add_note("the depot was restored from its copy, so a part of the output may appear twice");
        }
        self.save()?;
        self.forget_damaged_record()
    }
}

#[cfg(test)]
mod tests {
    use gpun_proto::pb::{DepotOccasion, DepotSnapshot};

    use super::{super::record::AttemptRecord, *};

    fn record(attempt: u32, ended_as: Option<DepotOccasion>, snapshot_ms: Option<u64>) -> JobRecord {
        let mut record = JobRecord::default();
        record.attempt = attempt;
        let ended_as = ended_as.map(i32::from);
        record.attempts.push(AttemptRecord { number: attempt, ended_as, ..AttemptRecord::default() });
        record.snapshot = snapshot_ms.map(|taken_ms| DepotSnapshot { taken_ms, ..DepotSnapshot::default() });
        record.holds_files = snapshot_ms.is_some();
        record
    }

    #[test]
    fn each_step_of_a_job_makes_its_record_further() {
        let mut delivered = record(2, Some(DepotOccasion::Ended), Some(3));
        delivered.holds_files = false;
        let steps = [
            JobRecord::default(),
            record(1, None, None),
            record(1, None, Some(5)),
            record(1, None, Some(6)),
            record(1, Some(DepotOccasion::Saved), Some(7)),
            record(2, None, Some(7)),
            // The second node's clock is behind.
            record(2, Some(DepotOccasion::Ended), Some(3)),
            delivered,
        ];
        for (number, pair) in steps.windows(2).enumerate() {
            assert!(RecordProgress::of(&pair[0]) < RecordProgress::of(&pair[1]), "step {number}");
        }
    }
}
