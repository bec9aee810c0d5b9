//! Reads the history on disk: the records of ended attempts, their steps, and the indexes that lead to them.
//!
//! A record's key is its job's id, the time at which it ended and its number of restarts. The indexes by user and by
//! array put a uid or an array's id in front of such fields.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Bound, ControlFlow},
};

use gpun_core::{
    JobId, Shared, State, TimeMs,
    history::{AttemptRecord, CorrectedMove, IndexEntry, RecordKey, STEPS_KEPT, StepId, StepRecord, step_key_in_round},
    job::Job,
    mirror::Table,
};
use gpun_proto::decode;
use gpun_raft_store::MirrorRead;

use crate::api::Error;

/// Length of a job's id or of a uid at the start of a key.
const ID_BYTES: usize = 4;
/// Length of a record's key.
const KEY_BYTES: usize = 16;

/// A range of keys that includes both ends.
struct KeyRange {
    first: Vec<u8>,
    last: Vec<u8>,
}

impl KeyRange {
    /// Returns the range of the records of all jobs from `first` to `last`.
    fn of_jobs(first: JobId, last: JobId) -> Self {
        Self {
            first: [&first.key()[..], &[0; KEY_BYTES - ID_BYTES]].concat(),
            last: [&last.key()[..], &[0xff; KEY_BYTES - ID_BYTES]].concat(),
        }
    }

    /// Returns the range of an index's entries that begin with `id`, from those that continue with `start`.
    fn in_index(id: &[u8], start: &[u8]) -> Self {
        Self { first: [id, start].concat(), last: [id, &[0xff; KEY_BYTES]].concat() }
    }

    /// Calls `visit` with each key and value, in ascending order.
    fn scan(
        &self,
        mirror: &dyn MirrorRead,
        table: Table,
        mut visit: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        let visit = &mut |key: &[u8], value: &[u8]| visit(key, value).is_continue();
        Ok(mirror.scan(table as u8, Bound::Included(&self.first), Bound::Included(&self.last), visit)?)
    }

    /// Adds to `keys` the record's key that `parse` finds in each key of the range.
    fn collect_keys(
        &self,
        mirror: &dyn MirrorRead,
        table: Table,
        parse: fn(&[u8]) -> Option<RecordKey>,
        keys: &mut BTreeSet<RecordKey>,
    ) -> Result<(), Error> {
        self.scan(mirror, table, |key, _| {
            keys.extend(parse(key));
            ControlFlow::Continue(())
        })
    }
}

/// Returns the error for a stored record that does not decode.
pub(super) fn damaged_record(error: impl std::fmt::Display) -> Error {
    Error::Internal(format!("cannot read a record of the history: {error}"))
}

/// Returns the encoded record with this key.
pub(super) fn read_record(mirror: &dyn MirrorRead, key: RecordKey) -> Result<Option<Vec<u8>>, Error> {
    Ok(mirror.get(Table::Record as u8, &key.key())?)
}

/// Returns the correction of what a record says about its job's next run, if it has one.
pub(super) fn corrected_move(mirror: &dyn MirrorRead, recorded: &Job) -> Result<Option<CorrectedMove>, Error> {
    if recorded.reason_text.is_none() {
        return Ok(None);
    }
    let key = CorrectedMove::key(recorded.id_round, recorded.id, recorded.restarts);
    mirror.get(Table::RecordMove as u8, &key)?.map(|bytes| decode(&bytes).map_err(damaged_record)).transpose()
}

/// Returns the keys of a job's latest records, the newest first.
pub(super) fn latest_keys(mirror: &dyn MirrorRead, job: JobId, most: u32) -> Result<Vec<RecordKey>, Error> {
    let range = KeyRange::of_jobs(job, job);
    let mut keys = Vec::new();
    let take = &mut |key: &[u8], _: &[u8]| {
        keys.extend(RecordKey::from_key(key));
        keys.len() < most as usize
    };
    mirror.scan_back(Table::Record as u8, Bound::Included(&range.first), Bound::Included(&range.last), take)?;
    Ok(keys)
}

/// Returns a job as its most recent record shows it.
pub(crate) fn last_recorded_job(mirror: &dyn MirrorRead, job: JobId) -> Result<Option<Shared<Job>>, Error> {
    let Some(key) = latest_keys(mirror, job, 1)?.pop() else { return Ok(None) };
    let record = read_record(mirror, key)?.map(|bytes| decode::<AttemptRecord>(&bytes));
    Ok(record.transpose().map_err(damaged_record)?.map(|record| record.view.job))
}

/// Adds the stored steps of a job's attempt to `steps`. They replace entries with the same id.
pub(super) fn add_steps(
    mirror: &dyn MirrorRead,
    job: &Job,
    steps: &mut BTreeMap<StepId, StepRecord>,
) -> Result<(), Error> {
    let range = KeyRange {
        first: step_key_in_round(job.id_round, job.id, job.restarts, 0).to_vec(),
        last: step_key_in_round(job.id_round, job.id, job.restarts, STEPS_KEPT - 1).to_vec(),
    };
    let mut result = Ok(());
    range.scan(mirror, Table::StepRecord, |_, value| match decode::<StepRecord>(value) {
        Ok(step) => {
            steps.insert(step.id, step);
            ControlFlow::Continue(())
        }
        Err(error) => {
            result = Err(damaged_record(error));
            ControlFlow::Break(())
        }
    })?;
    result
}

/// Adds the keys of a job's records. If it is an array or leads a heterogeneous job, also adds those of its tasks or
/// components.
pub(super) fn add_keys_of_job(
    mirror: &dyn MirrorRead,
    job: JobId,
    keys: &mut BTreeSet<RecordKey>,
) -> Result<(), Error> {
    let het = last_recorded_job(mirror, job)?.and_then(|recorded| recorded.het).filter(|het| het.leader == job);
    // The components have the ids that follow their leader's.
    let last = JobId(job.0.saturating_add(het.map_or(0, |het| het.size - 1)));
    KeyRange::of_jobs(job, last).collect_keys(mirror, Table::Record, RecordKey::from_key, keys)?;
    let tasks = KeyRange::in_index(&job.key(), &[0; KEY_BYTES]);
    tasks.collect_keys(mirror, Table::RecordByArray, |key| RecordKey::from_key(key.get(ID_BYTES..)?), keys)
}

/// Selects the records that ended at `start` or later, of jobs that arrived by `end`.
pub(super) struct Period {
    pub start: TimeMs,
    pub end: TimeMs,
}

impl Period {
    pub(super) fn add_keys_of_user(
        &self,
        mirror: &dyn MirrorRead,
        uid: u32,
        keys: &mut BTreeSet<RecordKey>,
    ) -> Result<(), Error> {
        let range = KeyRange::in_index(&uid.to_be_bytes(), &self.start.key());
        range.scan(mirror, Table::RecordByUser, |key, entry| self.add_key(&key[ID_BYTES..], entry, keys))
    }

    pub(super) fn add_keys(
        &self,
        state: &State,
        mirror: &dyn MirrorRead,
        keys: &mut BTreeSet<RecordKey>,
    ) -> Result<(), Error> {
        let border = state.only_long_stays_after(self.end).max(self.start);
        for (table, first, last) in
            [(Table::RecordByTime, self.start, border), (Table::RecordLongStay, border, TimeMs(u64::MAX))]
        {
            let range = KeyRange { first: first.key().to_vec(), last: [last.key(), [0xff; 8]].concat() };
            range.scan(mirror, table, |key, entry| self.add_key(key, entry, keys))?;
        }
        Ok(())
    }

    fn add_key(&self, time_key: &[u8], entry: &[u8], keys: &mut BTreeSet<RecordKey>) -> ControlFlow<()> {
        let came_later = || decode::<IndexEntry>(entry).is_ok_and(|entry| entry.submitted > self.end);
        keys.extend(RecordKey::from_time_key(time_key).filter(|key| key.ended <= self.end || !came_later()));
        ControlFlow::Continue(())
    }
}
