//! Tracks the output and files of sealed jobs until they are at home.
//!
//! A job's files pass through the depot in four steps. Each ends with a [record](record::JobRecord) on disk, so the
//! node, the sync agent and the depot itself may be killed at any moment:
//!
//! 1. The node deposits a snapshot: lists of the job's files, and the contents that the depot lacks ([`snapshots`]).
//! 2. The depot derives the list that the user's folder should become ([`target`]), and a sync agent merges to it
//!    ([`delivery`]).
//! 3. Contents that are at home are removed, which makes room for what the node could not send yet ([`contents`]).
//! 4. The job's last lines name what is not at home ([`status`]), and the leader hears that the job is over.
//!
//! A job's folder holds `note` (the record), `stream-0` and `stream-1` ([`output`]), `files/` (contents and lists) and
//! `vault/` (checkpoints, and their [`pins`]).

mod attempts;
mod changes;
mod checkpoints;
mod contents;
mod copied;
mod damage;
mod delivery;
mod lost;
mod other_folder;
mod output;
mod packs;
mod pins;
mod push;
mod push_lists;
pub(crate) mod record;
mod refresh;
mod restart;
mod rounds;
mod snapshots;
mod status;
mod successors;
mod target;
mod training;

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use gpun_core::{JobId, State, TimeMs, job::Job, node::Liveness, spec::OpenMode};
use gpun_depot::error::DepotError;
use gpun_proto::pb::DepotCopy;
use parking_lot::Mutex;
use prost::Message;

use self::{
    changes::UserChanges,
    contents::DeliveryPlan,
    push::PushRequest,
    record::{HomeRecord, JobRecord},
    refresh::RefreshRequest,
};
pub(crate) use self::{
    delivery::{Claimant, Work},
    output::is_stream,
    snapshots::{Admission, DepositTicket, WantedRoom},
};
use super::{settings::CurrentSettings, store::BlobStore};

pub(crate) const RECORD_FILE: &str = "note";

/// Identifies a job's folder. A job's number alone may be used again by a new cluster in the same place.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct JobKey {
    pub uid: u32,
    pub id: JobId,
    pub submitted: TimeMs,
}

impl JobKey {
    pub(crate) fn of(job: &Job) -> Self {
        Self { uid: job.owner.uid, id: job.id, submitted: job.submitted }
    }

    pub(crate) fn parse(uid: u32, folder: &Path) -> Option<Self> {
        let (id, submitted) = folder.file_name()?.to_str()?.split_once('-')?;
        Some(Self { uid, id: JobId(id.parse().ok()?), submitted: TimeMs(submitted.parse().ok()?) })
    }

    pub(crate) fn folder_below(self, root: &Path) -> PathBuf {
        root.join(format!("users/{}/jobs/{}-{}", self.uid, self.id, self.submitted.0))
    }

    /// Returns the job's folder, after fetching the files of it that only a released copy has.
    pub(crate) fn folder(self, store: &BlobStore) -> PathBuf {
        let folder = self.folder_below(store.root());
        store.recall_job_files(self, &folder);
        folder
    }
}

/// A job in the cluster's state at one moment, with the depot's settings.
#[derive(Clone, Copy)]
pub(crate) struct JobContext<'a> {
    pub state: &'a State,
    /// `None` once the state has forgotten the job.
    pub job: Option<&'a Job>,
    pub settings: &'a CurrentSettings,
}

impl<'a> JobContext<'a> {
    pub(crate) fn new(state: &'a State, key: JobKey, settings: &'a CurrentSettings) -> Self {
        let job = state.job(key.id).map(|job| &**job).filter(|job| JobKey::of(job) == key);
        Self { state, job, settings }
    }

    /// Returns true if no attempt runs or will run.
    pub(crate) fn has_ended(&self) -> bool {
        self.job.is_none_or(|job| job.state.is_final() && !job.holds_resources())
    }

    /// Returns the node of the job's present or last run.
    pub(crate) fn node(&self) -> Option<&'a str> {
        let id = self.job?.run.as_ref()?.script_node()?;
        Some(&self.state.node(id)?.name)
    }

    fn is_node_up(&self, name: &str) -> bool {
        // A node that an operator has set down is not silent, and can still send files.
        self.state.node_named(name).is_some_and(|node| node.liveness == Liveness::Up || !node.silent)
    }
}

/// A task that keeps failing at home.
struct SyncAgentProblem {
    text: String,
    first: Instant,
    last: Instant,
}

/// The part of a job's delivery state that is kept only in memory.
#[derive(Default)]
struct JobActivity {
    /// A sync agent or a pull has the job's tasks.
    is_claimed: bool,
    /// How many connections are sending a snapshot.
    open_uploads: u32,
    /// The save in an attempt's last snapshot, while that is being sent.
    incoming_save: Option<packs::IncomingSave>,
    /// The time since which the job's user has been waiting for a new snapshot.
    requested: Option<Instant>,
    /// A pull has begun, and its delivery has yet to look for files that are missing at home.
    wants_restore: bool,
    /// The time since which the next attempt has been waiting for the files of the one before.
    awaits_earlier: Option<Instant>,
    /// A workspace, image or data folder that the depot no longer has. A node waits until the sync agent has sent it
    /// again.
    lost_copy: Option<DepotCopy>,
    refresh: Option<RefreshRequest>,
    push: Option<PushRequest>,
    output_problem: Option<SyncAgentProblem>,
    files_problem: Option<SyncAgentProblem>,
    /// When a snapshot or a delivery last brought something new.
    last_progress: Option<Instant>,
    /// The last reason that the leader was given for files that wait.
    told_kept: Option<String>,
}

/// A job's folder in the depot, with its record. The methods are spread over this module's files.
pub(crate) struct JobFiles {
    key: JobKey,
    pub folder: PathBuf,
    store: Arc<BlobStore>,
    record: JobRecord,
    activity: JobActivity,
    /// The last plan that was computed. It is reused while its inputs are unchanged.
    plan: Option<Arc<DeliveryPlan>>,
    /// `record` may have changes that could not be saved. Those must not count, so it is read again.
    is_stale: bool,
}

impl JobFiles {
    /// Reads a job's record. A record that is missing or [damaged](damage) counts as empty.
    fn load(store: Arc<BlobStore>, key: JobKey) -> io::Result<Self> {
        let folder = key.folder(&store);
        let mut record = damage::read_record(&*store.files, key, &folder)?;
        record.migrate(unix_ms().saturating_sub(store.files.age(&folder.join(RECORD_FILE)).as_millis() as u64));
        Ok(Self { key, folder, store, record, activity: JobActivity::default(), plan: None, is_stale: false })
    }

    /// Copies the facts into the record that are needed after the state has forgotten the job.
    fn learn_from(&mut self, job: &Job) {
        let sent = job.spec.workspace.as_ref().and_then(|workspace| workspace.list);
        if self.record.base.is_empty()
            && let Some(sent) = sent
        {
            self.record.base = sent.0.to_vec();
            self.record.copied_ms = job.submitted.0;
        }
        let label = match (job.array_id(), job.array_task()) {
            (Some(array), Some(task)) => format!("{array}_{task}"),
            _ => job.id.to_string(),
        };
        self.record.home = Some(HomeRecord {
            workspace: job.spec.work_dir.clone(),
            umask: job.spec.umask.unwrap_or(0o022),
            label,
            appends: job.spec.open_mode == Some(OpenMode::Append),
            desk: crate::desks::name(job.desk()),
        });
    }

    /// Writes the record, and returns when it is on disk.
    fn save(&self) -> io::Result<()> {
        self.store.files.replace(&self.folder.join(RECORD_FILE), &self.record.encode_to_vec())
    }

    /// Writes the record so that it outlasts this process, and flushes it only if a power cut would do harm. That may
    /// leave an unflushed record in a folder empty, which in a job's first attempt merely repeats some output.
    fn save_lazily(&self) -> io::Result<()> {
        let record = &self.record;
        let has_freed = record.streams.iter().any(|stream| stream.freed > 0);
        let may_be_lost = record.snapshot.is_none() && record.attempt <= 1 && record.earlier.is_empty() && !has_freed;
        if may_be_lost && self.store.catalogs.is_none() { self.save_unflushed() } else { self.save() }
    }

    fn save_unflushed(&self) -> io::Result<()> {
        self.store.files.write(&self.folder.join(RECORD_FILE), &self.record.encode_to_vec())
    }

    fn is_busy(&self) -> bool {
        self.activity.is_claimed || self.activity.open_uploads > 0 || self.activity.requested.is_some()
    }

    /// Returns the job's id as `squeue` shows it. That is empty if the record knows nothing of the job.
    pub(crate) fn label(&self) -> &str {
        self.record.label()
    }

    /// See [`crate::desks::name`].
    pub(crate) fn desk(&self) -> &str {
        self.record.desk()
    }

    pub(crate) fn record_age(&self) -> Duration {
        self.store.files.age(&self.folder.join(RECORD_FILE))
    }

    /// Returns true if the folder holds files or lines that are nowhere else, or a node may still send some.
    pub(crate) fn must_be_kept(&self) -> bool {
        // A job without an output file has no last lines, so only `gpun workspace` can show its notes.
        let has_untold_lines = !self.record.notes.is_empty() && self.errors_stream().is_none();
        let expects_files = self.record.attempts.iter().any(|attempt| attempt.is_open());
        self.record.holds_files || expects_files || has_untold_lines || self.has_undelivered_output()
    }

    pub(crate) fn remove_all(&mut self) -> io::Result<()> {
        self.record = JobRecord::default();
        self.store.files.remove(&self.folder)
    }
}

fn unix_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64)
}

/// The jobs' folders. Each has its own lock, so flushing one job's files does not hold up another's.
pub(crate) struct JobTable {
    store: Arc<BlobStore>,
    /// A slot holds `None` until the job's record is first needed.
    loaded: Mutex<BTreeMap<JobKey, Arc<Mutex<Option<JobFiles>>>>>,
    changes: UserChanges,
}

impl JobTable {
    pub(crate) fn new(store: Arc<BlobStore>) -> Self {
        Self { store, loaded: Mutex::default(), changes: UserChanges::default() }
    }

    /// Calls `act` with a job's lock held.
    pub(crate) fn with<T>(
        &self,
        key: JobKey,
        act: impl FnOnce(&mut JobFiles) -> Result<T, DepotError>,
    ) -> Result<T, DepotError> {
        let slot = self.loaded.lock().entry(key).or_default().clone();
        let mut slot = slot.lock();
        let files = match &mut *slot {
            Some(files) => files,
            empty => empty.insert(JobFiles::load(self.store.clone(), key)?),
        };
        if files.is_stale {
            files.record = JobFiles::load(self.store.clone(), key)?.record;
        }
        self.store.recall_record(key, files);
        let result = act(files);
        files.is_stale = matches!(result, Err(DepotError::Io(_)));
        result
    }

    /// Like [`JobTable::with`], for a job that is in the state.
    pub(crate) fn with_job<T>(
        &self,
        job: &Job,
        act: impl FnOnce(&mut JobFiles) -> Result<T, DepotError>,
    ) -> Result<T, DepotError> {
        self.with(JobKey::of(job), |files| {
            files.learn_from(job);
            act(files)
        })
    }

    /// Returns the jobs of a user that have a folder, in the order of their numbers.
    pub(crate) fn keys_of(&self, uid: u32) -> io::Result<Vec<JobKey>> {
        let folders = self.store.files.read_folder(&self.store.user(uid).join("jobs"))?;
        let mut keys: Vec<JobKey> = folders.iter().filter_map(|folder| JobKey::parse(uid, folder)).collect();
        keys.sort_unstable();
        Ok(keys)
    }

    /// Wakes a user's sync agents and pulls that wait.
    pub(crate) fn notify(&self, uid: u32) {
        self.changes.notify(uid);
    }

    /// Waits until the number of a user's changes differs from `seen`, for at most `longest`, and returns that number.
    pub(crate) fn wait(&self, uid: u32, seen: u64, longest: Duration) -> u64 {
        self.changes.wait(uid, seen, longest)
    }

    /// Drops from memory the jobs that have left the state and are not in use.
    pub(crate) fn forget_all_but(&self, state: &State) {
        self.loaded.lock().retain(|key, slot| {
            let is_busy = Arc::strong_count(slot) > 1 || slot.lock().as_ref().is_some_and(JobFiles::is_busy);
            is_busy || state.job(key.id).is_some()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_jobs_lock_does_not_hold_up_another_job() {
        let folder = tempfile::tempdir().unwrap();
        let table = Arc::new(JobTable::new(Arc::new(BlobStore::new(folder.path().to_owned(), u64::MAX, 0))));
        let key = |id| JobKey { uid: 1, id: JobId(id), submitted: TimeMs(0) };
        let (done, is_done) = std::sync::mpsc::channel();
        let other = table.clone();
        let waited = table.with(key(1), |_| {
            std::thread::spawn(move || done.send(other.with(key(2), |_| Ok(())).is_ok()));
            Ok(is_done.recv_timeout(Duration::from_secs(120)))
        });
        assert_eq!(waited.unwrap(), Ok(true));
    }
}
