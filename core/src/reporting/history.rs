//! The accounting history, which has one record for each ended attempt of a job.
//!
//! A record is written when an attempt ends or returns to the queue. It is kept only on disk, in the mirror, and
//! attempts that have not ended are read from the state instead. The indexes by end time and by user hold an [`IndexEntry`]
//! for each record, so that a query can skip most records without reading them. A step gets its record when it ends,
//! even if its job continues.

use minicbor::{Decode, Encode};

use crate::{
    Attempt, Digest, JobId, MemoryMib, State, TimeMs,
    job::{ExitStatus, Job, JobState, Usage},
    mirror::{MirrorSink, Table, encode},
    view::{JobView, shown},
};

/// The record of one attempt of a job.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct AttemptRecord {
    /// The job as it was at the end of the attempt, or as it is now.
    #[cbor(n(0), with = "stored")]
    pub view: JobView,
    #[cbor(n(1), default)]
    pub end: AttemptEnd,
    /// The steps other than the batch step, in the order of their start. On disk they are separate records.
    #[cbor(n(2), default, skip_if = "Vec::is_empty")]
    pub steps: Vec<StepRecord>,
    /// The number of keys that the attempt's steps use in [`Table::StepRecord`].
    #[cbor(n(3), default, skip_if = "is_zero")]
    pub step_places: u32,
}

/// The format of [`AttemptRecord::view`] on disk. It has its own field numbers, so adding a field for display does not change
/// it.
mod stored {
    use minicbor::{Decode, Decoder, Encode, Encoder};

    use crate::{
        MemoryMib, Shared, TimeMs,
        job::{Job, Reason},
        spec::MemoryRequest,
        view::JobView,
    };

    #[derive(Encode, Decode)]
    #[cbor(map)]
    struct JobRecord {
        #[n(0)]
        job: Shared<Job>,
        #[cbor(n(1), default, skip_if = "Vec::is_empty")]
        nodes: Vec<String>,
        #[n(2)]
        reason: Reason,
        #[n(3)]
        start_estimate: Option<TimeMs>,
        #[cbor(n(4), default, skip_if = "Vec::is_empty")]
        planned_nodes: Vec<String>,
        #[cbor(n(5), default)]
        partitions: Vec<String>,
        #[n(6)]
        last_evaluated: Option<TimeMs>,
        #[cbor(n(7), default)]
        memory_per_node: MemoryMib,
        #[cbor(n(8), default)]
        default_memory: MemoryRequest,
    }

    pub(super) fn encode<C, W: minicbor::encode::Write>(
        view: &JobView,
        to: &mut Encoder<W>,
        context: &mut C,
    ) -> Result<(), minicbor::encode::Error<W::Error>> {
        let JobView {
            job,
            nodes,
            reason,
            start_estimate,
            planned_nodes,
            partitions,
            last_evaluated,
            memory_per_node,
            default_memory,
            // A job in the history is not pending.
            nodes_needed: _,
            unavailable_nodes: _,
        } = view.clone();
        JobRecord {
            job,
            nodes,
            reason,
            start_estimate,
            planned_nodes,
            partitions,
            last_evaluated,
            memory_per_node,
            default_memory,
        }
        .encode(to, context)
    }

    pub(super) fn decode<C>(from: &mut Decoder<'_>, context: &mut C) -> Result<JobView, minicbor::decode::Error> {
        let JobRecord {
            job,
            nodes,
            reason,
            start_estimate,
            planned_nodes,
            partitions,
            last_evaluated,
            memory_per_node,
            default_memory,
        } = JobRecord::decode(from, context)?;
        Ok(JobView {
            job,
            nodes,
            reason,
            start_estimate,
            planned_nodes,
            partitions,
            last_evaluated,
            memory_per_node,
            default_memory,
            nodes_needed: None,
            unavailable_nodes: Vec::new(),
        })
    }
}

fn is_zero(value: &u32) -> bool {
    *value == 0
}

/// The most step records that are kept of one run. Later steps overwrite the earliest.
pub const STEPS_KEPT: u32 = 10_000;

/// Returns the key of a step in [`Table::StepRecord`]. `restarts` identifies the run, whose records are adjacent.
pub fn step_key(job: JobId, restarts: u32, step: u32) -> [u8; 12] {
    let mut key = [0; 12];
    key[..4].copy_from_slice(&job.key());
    key[4..8].copy_from_slice(&restarts.to_be_bytes());
    key[8..].copy_from_slice(&(step % STEPS_KEPT).to_be_bytes());
    key
}

/// Returns a [`step_key`] that also has the job's [`Job::id_round`], in two bytes that no step's number uses.
pub fn step_key_in_round(round: Option<u16>, job: JobId, restarts: u32, step: u32) -> [u8; 12] {
    let mut key = step_key(job, restarts, step);
    key[8..10].copy_from_slice(&round.unwrap_or(0).to_be_bytes());
    key
}

/// A query about a period reads the index by end time this far beyond it, and [`Table::RecordLongStay`] from there on.
pub const LONG_STAY_S: u64 = 7 * 86_400;

/// How an attempt ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(index_only)]
pub enum AttemptEnd {
    /// The job's own state says how the attempt ended, or that it has not.
    #[n(0)]
    #[default]
    WithJob,
    /// The job was requeued on request, or had to leave its node.
    #[n(1)]
    Requeued,
    /// The job was requeued because its node was lost.
    #[n(2)]
    NodeFail,
}

/// The record of one step of an attempt.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct StepRecord {
    #[n(0)]
    pub id: StepId,
    #[n(1)]
    pub name: String,
    #[n(2)]
    pub state: JobState,
    /// The highest exit status of its tasks.
    #[cbor(n(3), default)]
    pub exit: ExitStatus,
    #[n(4)]
    pub started: TimeMs,
    /// `None` while the step runs.
    #[n(5)]
    pub ended: Option<TimeMs>,
    #[cbor(n(6), default, skip_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// The CPUs on all nodes together.
    #[n(7)]
    pub cpus: u64,
    /// The tasks on all nodes together.
    #[n(8)]
    pub tasks: u32,
    /// The memory on all nodes together.
    #[cbor(n(9), default)]
    pub memory: MemoryMib,
    /// The generic resources on all nodes together, by name.
    #[cbor(n(10), default, skip_if = "Vec::is_empty")]
    pub gres: Vec<(String, u64)>,
    /// The usage of all tasks together, except that the peak of memory is that of a single task.
    #[cbor(n(11), default)]
    pub usage: Usage,
    /// The command line of `srun`.
    #[n(12)]
    pub submit_line: Option<String>,
    /// The id of the user who cancelled the step.
    #[n(13)]
    pub cancelled_by: Option<u32>,
    /// The step's own time limit, in seconds.
    #[n(14)]
    pub limit_s: Option<u64>,
    /// The usage task by task, on those nodes that have reported it.
    #[n(20)]
    pub task_usage: Option<Box<crate::task_usage::TaskUsage>>,
    /// See [`crate::step::StepSpec::layout`].
    #[n(21)]
    pub layout: Option<crate::step::Distribution>,
    /// The generic resources that the step requested for each node, or has inherited from its job's request.
    #[cbor(n(22), default, skip_if = "Vec::is_empty")]
    pub gres_per_node: Vec<crate::spec::GresRequest>,
}

/// Identifies a step within an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum StepId {
    /// Slurm's `extern` step, which represents everything that the job holds outside its steps.
    #[n(0)]
    Extern,
    /// The shell of an interactive allocation.
    #[n(1)]
    Interactive,
    /// A step that `srun` started. They are numbered from 0.
    #[n(2)]
    Number(#[n(0)] u32),
    /// The batch script, in listings of running steps. No stored record has it.
    #[n(3)]
    Batch,
}

/// The key of a record. A job's records are adjacent, with the oldest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct RecordKey {
    #[n(0)]
    pub job: JobId,
    /// When the attempt ended. This keeps keys unique even if job ids are used again.
    #[n(1)]
    pub ended: TimeMs,
    /// How often the job had been requeued, including the times when it had not started.
    #[n(2)]
    pub restarts: u32,
}

/// The length of a record's key, in bytes.
pub const KEY_LEN: usize = 16;

impl RecordKey {
    /// Returns the key in `Table::Record`.
    pub fn key(&self) -> [u8; KEY_LEN] {
        let mut key = [0; KEY_LEN];
        key[..4].copy_from_slice(&self.job.key());
        key[4..12].copy_from_slice(&self.ended.key());
        key[12..].copy_from_slice(&self.restarts.to_be_bytes());
        key
    }

    /// Decodes a key of `Table::Record`.
    pub fn from_key(key: &[u8]) -> Option<Self> {
        let (job, rest) = key.split_first_chunk::<4>()?;
        let (ended, restarts) = rest.split_first_chunk::<8>()?;
        Some(Self {
            job: JobId(u32::from_be_bytes(*job)),
            ended: TimeMs(u64::from_be_bytes(*ended)),
            restarts: u32::from_be_bytes(restarts.try_into().ok()?),
        })
    }

    /// Returns the key in [`Table::RecordByTime`], which sorts by end time first.
    pub fn time_key(&self) -> Vec<u8> {
        let key = self.key();
        [&key[4..12], &key[..4], &key[12..]].concat()
    }

    /// Decodes a key of [`Table::RecordByTime`].
    pub fn from_time_key(key: &[u8]) -> Option<Self> {
        let (ended, rest) = key.split_at_checked(8)?;
        let (job, restarts) = rest.split_at_checked(4)?;
        Self::from_key(&[job, ended, restarts].concat())
    }

    /// Returns the key in [`Table::RecordByUser`], which sorts by user and then by end time.
    pub fn user_key(&self, uid: u32) -> Vec<u8> {
        [&uid.to_be_bytes()[..], &self.time_key()].concat()
    }

    /// Returns the key in [`Table::RecordByArray`] for a task of `array`.
    pub(crate) fn array_key(&self, array: JobId) -> Vec<u8> {
        [&array.key()[..], &self.key()].concat()
    }

    /// Returns the key in [`Table::RecordBlob`] for one of the job's blobs.
    pub(crate) fn blob_key(&self, digest: &Digest) -> Vec<u8> {
        [&digest.0[..], &self.key()].concat()
    }
}

/// The summary of a record that the indexes hold, so that most records need not be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct IndexEntry {
    #[n(0)]
    pub uid: u32,
    /// The job's state at the end of the attempt.
    #[n(1)]
    pub state: JobState,
    /// When the job arrived. Each run of a recurring job arrives when it is due.
    #[n(2)]
    pub submitted: TimeMs,
    /// `None` if the attempt never started.
    #[n(3)]
    pub started: Option<TimeMs>,
}

/// The failure of a sealed job whose record was written while some of its files were still missing.
///
/// The failure is stored apart from the record, which `apply` cannot read and whose steps and nodes the state no longer
/// has.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct LateFailure {
    #[n(0)]
    pub exit: ExitStatus,
    #[n(1)]
    pub reason_text: Option<String>,
}

impl LateFailure {
    /// Corrects the job of the record that this failure belongs to.
    pub fn correct(self, recorded: &mut Job) {
        recorded.state = JobState::Failed;
        recorded.exit = self.exit;
        recorded.reason_text = self.reason_text;
        recorded.undelivered = None;
    }
}

/// The summary of a move after which the job started over, although its record had said that it would continue.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct CorrectedMove {
    #[n(0)]
    attempt: Attempt,
    #[n(1)]
    summary: String,
}

impl CorrectedMove {
    /// Returns the key in [`Table::RecordMove`]. It lacks the record's time, which the state no longer has.
    pub fn key(round: Option<u16>, job: JobId, restarts: u32) -> [u8; 12] {
        step_key_in_round(round, job, restarts, 0)
    }

    /// Corrects the job of a record with that key. An attempt that a node has refused has the same key as the next.
    pub fn correct(self, recorded: &mut Job) {
        if recorded.attempt == self.attempt {
            recorded.reason_text = Some(self.summary);
        }
    }
}

/// Everything that is needed to delete one record. The leader looks it up, because `apply` cannot read the disk.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct RecordDeletion {
    #[n(0)]
    pub record: RecordKey,
    #[n(1)]
    pub uid: u32,
    /// The digests of the job's script, its environment and the long parts of its request.
    #[n(2)]
    pub uses: Vec<Digest>,
    /// The digests in `uses` that no other record refers to.
    #[n(3)]
    pub last_uses: Vec<Digest>,
    /// The array that the job was a task of.
    #[n(4)]
    pub array: Option<JobId>,
    /// See [`AttemptRecord::step_places`].
    #[cbor(n(5), default)]
    pub step_places: u32,
    #[n(6)]
    pub id_round: Option<u16>,
}

/// Writes the record of an attempt that ended, and its entries in the indexes.
pub(crate) fn write(
    state: &State,
    job: &Job,
    end: AttemptEnd,
    ended: TimeMs,
    step_places: u32,
    mirror: &mut dyn MirrorSink,
) {
    let key = RecordKey { job: job.id, ended, restarts: job.restarts };
    let has_long_stays = state.meta.long_stays_since.is_some();
    let is_new_run = has_long_stays && job.spec.cron.is_some() && job.moved.is_none();
    let submitted = job.eligible.filter(|_| is_new_run).map_or(job.submitted, |due| due.min(ended));
    let entry = encode(&IndexEntry {
        uid: job.owner.uid,
        state: job.state,
        submitted,
        started: job.run.as_ref().map(|run| run.launched.unwrap_or(run.placed)),
    });
    let record = AttemptRecord { view: view(state, job), end, steps: Vec::new(), step_places };
    mirror.put(Table::Record, &key.key(), encode(&record));
    mirror.put(Table::RecordByTime, &key.time_key(), entry.clone());
    if has_long_stays && submitted.plus_s(LONG_STAY_S) < ended {
        mirror.put(Table::RecordLongStay, &key.time_key(), entry.clone());
    }
    mirror.put(Table::RecordByUser, &key.user_key(job.owner.uid), entry);
    if let Some(array) = job.array_id() {
        mirror.put(Table::RecordByArray, &key.array_key(array), Vec::new());
    }
    for digest in job.blobs() {
        mirror.put(Table::RecordBlob, &key.blob_key(&digest), Vec::new());
    }
}

/// Writes that a job has failed after its record was written.
pub(crate) fn write_late_failure(state: &State, job: &Job, mirror: &mut dyn MirrorSink) {
    let Some(ended) = job.ended else { return };
    // Nothing would delete the failure of a record that is already gone.
    if state.history_cutoff().is_some_and(|cutoff| ended < cutoff) {
        return;
    }
    let key = RecordKey { job: job.id, ended, restarts: job.restarts };
    let failure = LateFailure { exit: job.exit, reason_text: job.reason_text.clone() };
    mirror.put(Table::RecordFailure, &key.key(), encode(&failure));
}

/// Writes what has become of the last move of a waiting job.
pub(crate) fn write_corrected_move(job: &Job, mirror: &mut dyn MirrorSink) {
    let Some(moved) = &job.moved else { return };
    let key = CorrectedMove::key(job.id_round, job.id, job.restarts.saturating_sub(1));
    mirror.put(Table::RecordMove, &key, encode(&CorrectedMove { attempt: moved.attempt, summary: moved.summary() }));
}

impl State {
    /// Returns the end time after which [`Table::RecordLongStay`] has every record of a job that arrived by `arrived`.
    pub fn only_long_stays_after(&self, arrived: TimeMs) -> TimeMs {
        self.meta.long_stays_since.unwrap_or(TimeMs(u64::MAX)).max(arrived.plus_s(LONG_STAY_S))
    }

    /// Returns the time before which a job must have ended for its records to be deleted, or `None` if they are kept
    /// for ever.
    pub fn history_cutoff(&self) -> Option<TimeMs> {
        const DAY_MS: u64 = 86_400_000;
        let days = self.settings().history_days?;
        // By the steady time, a clock that jumps ahead once does not delete the history.
        Some(TimeMs(self.steady_now().0.saturating_sub(u64::from(days) * DAY_MS)))
    }
}

/// Deletes a record with its index entries and steps. A blob stays while a job in the state uses it.
pub(crate) fn forget(state: &State, forget: &RecordDeletion, mirror: &mut dyn MirrorSink) {
    let key = &forget.record;
    mirror.delete(Table::Record, &key.key());
    mirror.delete(Table::RecordFailure, &key.key());
    mirror.delete(Table::RecordMove, &CorrectedMove::key(forget.id_round, key.job, key.restarts));
    mirror.delete(Table::RecordByTime, &key.time_key());
    mirror.delete(Table::RecordLongStay, &key.time_key());
    mirror.delete(Table::RecordByUser, &key.user_key(forget.uid));
    if let Some(array) = forget.array {
        mirror.delete(Table::RecordByArray, &key.array_key(array));
    }
    for step in 0..forget.step_places {
        mirror.delete(Table::StepRecord, &step_key_in_round(forget.id_round, key.job, key.restarts, step));
    }
    for digest in &forget.uses {
        mirror.delete(Table::RecordBlob, &key.blob_key(digest));
    }
    for digest in forget.last_uses.iter().filter(|digest| !state.has_blob(digest)) {
        mirror.delete(Table::Blob, &digest.0);
    }
}

/// Of the attempts with one id, keeps those of the job that had it last.
pub fn keep_last_round<T>(attempts: &mut Vec<T>, job_of: fn(&T) -> &Job) {
    let last = attempts.iter().filter_map(|attempt| job_of(attempt).id_round).max();
    attempts.retain(|attempt| job_of(attempt).id_round == last);
}

/// Returns the view of a job that the history stores, with the names of its nodes and partitions.
pub fn view(state: &State, job: &Job) -> JobView {
    let run = job.run.as_ref();
    let allocs = run.map(|run| run.allocs.as_slice()).unwrap_or_default();
    // Priorities reach the log only with a placement, so that of a job that never started is unknown.
    let priority_is_unknown = run.is_none() && state.entry_version() >= crate::version::SHARES;
    let priority = if priority_is_unknown { job.fixed_priority().unwrap_or(1) } else { job.priority };
    let names = allocs.iter().filter_map(|alloc| state.node(alloc.node));
    JobView {
        nodes: names.map(|node| node.name.clone()).collect(),
        reason: job.reason,
        start_estimate: None,
        planned_nodes: Vec::new(),
        partitions: match run {
            Some(run) => vec![run.partition.clone()],
            None => state.partitions_of(job).map(|partition| partition.name.clone()).collect(),
        },
        last_evaluated: None,
        memory_per_node: state.memory_per_node(job),
        default_memory: state.default_memory(job),
        nodes_needed: None,
        unavailable_nodes: Vec::new(),
        // The history is served to other users too, so it must not keep the keys of checkpoints.
        job: shown(&crate::Shared::new(Job { priority, ..job.clone() })),
    }
}
