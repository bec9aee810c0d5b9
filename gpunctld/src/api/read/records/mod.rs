//! Lists records for accounting, as `sacct` shows them.
//!
//! Attempts that have ended come from the history on disk, and jobs that have not ended come from the state. The first
//! chunk selects and sorts all of them, but keeps only their locations. Each record is read again when it is sent, so
//! that a long answer is never in memory as a whole.

mod filter;
mod history;
mod kept_files;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, sync::Arc, vec};

use gpun_core::{
    JobId, Shared, State,
    authz::{Caller, Viewer},
    history::{AttemptEnd, AttemptRecord, RecordKey},
    job::{ArrayRole, Job},
};
use gpun_proto::{decode, encode, pb};
use gpun_raft_store::MirrorRead;
use gpun_sched::Plan;

pub(crate) use self::history::last_recorded_job;
use self::{
    filter::RecordFilter,
    history::damaged_record,
    kept_files::{had_kept_files, update_kept_files},
};
use super::{
    listing::{CHUNK_BYTES, Chunk},
    views::job_view,
};
use crate::{
    api::{Error, service::may_see},
    log::{long_parts, propose::clock_now},
    users::UserDirectory,
};

/// The jobs whose records a listing may contain.
pub(crate) enum Visibility {
    All,
    Of(Caller),
}

impl Visibility {
    fn includes(&self, state: &State, record: &AttemptRecord) -> bool {
        let Self::Of(caller) = self else { return true };
        let job = &record.view.job;
        // Private usage does not hide the queue, whose steps `squeue` reads from these records.
        let is_in_queue = record.end == AttemptEnd::WithJob && !job.state.is_final();
        may_see(state, caller, job) && (is_in_queue || Viewer::new(state, caller).sees_usage_of_job(job))
    }
}

/// Says where a selected record can be read.
enum RecordLocation {
    State(JobId),
    Disk {
        key: RecordKey,
        /// The record has steps or long parts of its request, which are stored apart from it, or it names files
        /// that may have come home since, or an energy that the answer leaves out.
        has_more: bool,
    },
}

/// A record's position in the answer. The fields are compared from first to last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SortKey {
    submitted_s: u64,
    is_array: bool,
    /// The id of the array, of a heterogeneous job's leader, or else of the job itself.
    group: JobId,
    /// The task's number in its array. The record of the tasks that still wait comes last.
    task: u32,
    job: JobId,
    attempt: AttemptOrder,
}

/// Orders the attempts of one job, oldest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct AttemptOrder {
    /// `u64::MAX` for an attempt that has not ended.
    ended_ms: u64,
    restarts: u32,
}

impl SortKey {
    fn new(job: &Job, ended_ms: u64) -> Self {
        Self {
            submitted_s: job.submitted.as_s(),
            is_array: job.array.is_some(),
            group: job.array_id().or(job.het.map(|het| het.leader)).unwrap_or(job.id),
            task: match &job.array {
                Some(ArrayRole::Waiting { .. }) => u32::MAX,
                Some(ArrayRole::Task { task, .. }) => *task,
                None => 0,
            },
            job: job.id,
            attempt: AttemptOrder { ended_ms, restarts: job.restarts },
        }
    }
}

/// A listing of records in progress.
pub(crate) struct RecordListing {
    request: pb::ListRecordsRequest,
    visibility: Visibility,
    users: Arc<UserDirectory>,
    state: Arc<State>,
    plan: Arc<Plan>,
    mirror: Arc<dyn MirrorRead + Send + Sync>,
    /// The records that have not been sent yet. `None` until the first chunk selects them.
    remaining: Option<vec::IntoIter<RecordLocation>>,
}

impl RecordListing {
    /// Creates the listing. Nothing is read before the first chunk.
    pub(crate) fn new(
        request: pb::ListRecordsRequest,
        visibility: Visibility,
        users: Arc<UserDirectory>,
        state: Arc<State>,
        plan: Arc<Plan>,
        mirror: Arc<dyn MirrorRead + Send + Sync>,
    ) -> Self {
        Self { request, visibility, users, state, plan, mirror, remaining: None }
    }

    /// Returns the next chunk. If the request names an unknown user or group, the only chunk reports just that.
    pub(crate) fn next_chunk(&mut self) -> Result<Chunk<pb::ListRecordsReply>, Error> {
        let mut chunk = pb::ListRecordsReply::default();
        if self.remaining.is_none() {
            chunk.now_ms = clock_now().0;
            let filter = RecordFilter::new(&self.request, &self.users, &self.state, &mut chunk)?;
            if !chunk.unknown_users.is_empty() || !chunk.unknown_groups.is_empty() {
                return Ok(Chunk::Last(chunk));
            }
            self.remaining = Some(self.select(&filter)?.into_iter());
        }

        let mut bytes = 0;
        while let Some(location) = self.remaining.as_mut().and_then(Iterator::next) {
            let Some(record) = self.read(location)? else { continue };
            bytes += record.len();
            chunk.records.push(record);
            if bytes >= CHUNK_BYTES {
                return Ok(Chunk::Part(chunk));
            }
        }
        Ok(Chunk::Last(chunk))
    }

    /// Calls `visit` with every matching attempt, and reads each only once. Those of one job come oldest first. The
    /// records lack their steps and the long parts of their requests.
    pub(crate) fn visit_unsorted(&self, mut visit: impl FnMut(&AttemptRecord)) -> Result<(), Error> {
        let filter = RecordFilter::new(&self.request, &self.users, &self.state, &mut pb::ListRecordsReply::default())?;
        self.visit_matches(&filter, |record, _| visit(record))
    }

    fn visit_matches(
        &self,
        filter: &RecordFilter,
        mut visit: impl FnMut(&AttemptRecord, RecordLocation),
    ) -> Result<(), Error> {
        for key in filter.stored_candidates(&self.state, &*self.mirror)? {
            let Some(bytes) = history::read_record(&*self.mirror, key)? else { continue };
            let mut record: AttemptRecord = decode(&bytes).map_err(damaged_record)?;
            let job = &record.view.job;
            let has_more = record.step_places > 0
                || job.spec.long.is_some()
                || had_kept_files(job)
                || self.hides_earlier_energy(job);
            let has_more = has_more || history::corrected_move(&*self.mirror, job)?.is_some();
            // The filter must see the state that the answer will show.
            update_kept_files(&self.state, &*self.mirror, &mut record.view.job)?;
            if self.is_wanted(filter, &record) {
                visit(&record, RecordLocation::Disk { key, has_more });
            }
        }
        for job in filter.live_candidates(&self.state) {
            let record = self.live_record(job);
            if self.is_wanted(filter, &record) {
                visit(&record, RecordLocation::State(job.id));
            }
        }
        Ok(())
    }

    /// Returns the locations of all matching records, in the order of the answer.
    fn select(&self, filter: &RecordFilter) -> Result<Vec<RecordLocation>, Error> {
        let mut selected = BTreeMap::new();
        self.visit_matches(filter, |record, location| {
            let ended_ms = match location {
                RecordLocation::State(_) => u64::MAX,
                RecordLocation::Disk { key, .. } => key.ended.0,
            };
            selected.insert(SortKey::new(&record.view.job, ended_ms), location);
        })?;
        if !self.request.duplicates {
            keep_last_attempts(&mut selected);
        }
        Ok(selected.into_values().collect())
    }

    fn is_wanted(&self, filter: &RecordFilter, record: &AttemptRecord) -> bool {
        filter.matches(record) && self.visibility.includes(&self.state, record)
    }

    /// In a listing of all attempts each has only its own energy, so that their sum is the job's.
    fn hides_earlier_energy(&self, job: &Job) -> bool {
        self.request.duplicates && job.earlier_energy_j.is_some()
    }

    fn viewer_at_desk(&self) -> Option<Viewer<'_>> {
        match &self.visibility {
            Visibility::Of(caller) if caller.desk_account().is_some() => Some(Viewer::new(&self.state, caller)),
            _ => None,
        }
    }

    /// Returns the record, without steps, of a job that has not ended.
    fn live_record(&self, job: &Shared<Job>) -> AttemptRecord {
        let view = job_view(&self.state, &self.plan, job);
        AttemptRecord { view, end: AttemptEnd::WithJob, steps: Vec::new(), step_places: 0 }
    }

    /// Returns an encoded record, or `None` if it has been deleted since it was selected.
    fn read(&self, location: RecordLocation) -> Result<Option<Vec<u8>>, Error> {
        let record = match location {
            RecordLocation::State(id) => {
                let Some(job) = self.state.job(id) else { return Ok(None) };
                self.live_record(job)
            }
            RecordLocation::Disk { key, has_more } => {
                let Some(bytes) = history::read_record(&*self.mirror, key)? else { return Ok(None) };
                if !has_more && self.viewer_at_desk().is_none() {
                    return Ok(Some(bytes));
                }
                decode(&bytes).map_err(damaged_record)?
            }
        };
        Ok(Some(self.encode_in_full(record)?))
    }

    /// Encodes a record with its steps, and with the long parts of its request if the client wants them.
    fn encode_in_full(&self, mut record: AttemptRecord) -> Result<Vec<u8>, Error> {
        let job = &record.view.job;
        let is_live = record.end == AttemptEnd::WithJob && !job.is_over();
        if is_live || record.step_places > 0 {
            let mut steps = BTreeMap::new();
            if is_live {
                steps.extend(self.state.step_records(job.id).into_iter().map(|step| (step.id, step)));
            }
            // A step that has ended since the state was copied is in both places, and the one on disk is newer.
            history::add_steps(&*self.mirror, job, &mut steps)?;
            record.steps = steps.into_values().collect();
        }
        update_kept_files(&self.state, &*self.mirror, &mut record.view.job)?;
        if let Some(corrected) = history::corrected_move(&*self.mirror, &record.view.job)? {
            corrected.correct(record.view.job.make_mut());
        }
        if self.hides_earlier_energy(&record.view.job) {
            record.view.job.make_mut().earlier_energy_j = None;
        }
        if let Some(viewer) = self.viewer_at_desk() {
            viewer.redact_job(&mut record.view.job);
        }
        if self.request.long {
            long_parts::restore_long_parts(&*self.mirror, &mut record.view.job)?;
        }
        Ok(encode(&record))
    }
}

/// Removes all but the last selected attempt of each job.
fn keep_last_attempts(selected: &mut BTreeMap<SortKey, RecordLocation>) {
    let mut last_attempts: BTreeMap<JobId, AttemptOrder> = BTreeMap::new();
    for key in selected.keys() {
        let last = last_attempts.entry(key.job).or_insert(key.attempt);
        *last = key.attempt.max(*last);
    }
    selected.retain(|key, _| last_attempts.get(&key.job) == Some(&key.attempt));
}
