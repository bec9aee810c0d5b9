//! Removes the files that nobody needs from the depot.
//!
//! A user's sent files are copies of files at home. They stay while a job needs them or `sbatch` may reuse them. A
//! job's own folder may hold the only copy of its files. It stays for [`KEPT_FOR`] if so, however full the quota is.
//!
//! Data folders cost the most to send again. In a full quota they give way last, after older checkpoints, and the longest unused first. What
//! gives way on a full disk is decided in [`super::disk`].
//!
//! None of a user's sent files is removed unless all that could name it has been read ([`super::stoppages`]).

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, HashSet},
    io,
    path::Path,
    time::{Duration, Instant},
};

use gpun_core::{Digest, State, job::Job};
use gpun_depot::{KEPT_FOR, data::hashes, error::DepotError};
use gpun_host::log::Discard as _;

use super::{
    Depot,
    data::DataRecord,
    jobs::{JobContext, JobFiles, JobKey},
    quota::StateKind,
    returned,
    stoppages::Collector,
    store::{BlobStore, SUBMISSION_WAIT, UNUSED, YOUNG, name_of},
};
use crate::clock_now;

/// File times lag behind the clock by a few milliseconds.
const CLOCK_MARGIN: Duration = Duration::from_secs(1);

/// How thoroughly a sweep removes a user's sent files.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SweepDepth {
    Routine,
    /// The disk is short of room, so garbage is removed at once.
    DiskShort,
    /// The user's quota is full, so the files that only spare the next `sbatch` some sending are removed too.
    MakingRoom,
}

/// The rules of one sweep of a user's files.
#[derive(Clone, Copy)]
pub(super) struct Sweep {
    depth: SweepDepth,
    /// When the user's oldest running upload began, or else the sweep.
    uploads_since: Instant,
}

impl Sweep {
    /// Returns the age up to which a file may belong to an upload that still runs.
    pub(super) fn upload_age(self) -> Duration {
        self.uploads_since.elapsed() + CLOCK_MARGIN
    }

    /// Returns the age up to which a file is kept although no list names it.
    fn keeps_unnamed_for(self) -> Duration {
        match self.depth {
            SweepDepth::Routine => YOUNG.max(self.upload_age()),
            SweepDepth::DiskShort | SweepDepth::MakingRoom => self.upload_age(),
        }
    }

    /// Returns the age up to which a list is kept for a job that may be about to be submitted.
    fn keeps_pins_for(self) -> Duration {
        match self.depth {
            SweepDepth::Routine | SweepDepth::MakingRoom => YOUNG,
            SweepDepth::DiskShort => YOUNG.min(self.upload_age() + SUBMISSION_WAIT),
        }
    }

    /// Returns the age up to which the last list of a folder is kept for the next `sbatch`.
    fn keeps_latest_for(self) -> Duration {
        match self.depth {
            SweepDepth::Routine | SweepDepth::DiskShort => UNUSED,
            SweepDepth::MakingRoom => self.upload_age(),
        }
    }
}

impl Depot {
    /// Removes the unneeded files of all users, and the leftovers of interrupted writes. A failure holds up no other
    /// user, and the first is returned.
    pub(super) fn sweep(&self, state: &State) -> Result<(), DepotError> {
        let mut sealed: BTreeMap<u32, Vec<&Job>> = BTreeMap::new();
        for job in state.jobs().filter(|job| job.spec.is_sealed()) {
            sealed.entry(job.owner.uid).or_default().push(job);
        }
        let mut result = self.remove_interrupted_writes().map_err(DepotError::from);
        for uid in self.users_to_sweep()? {
            let of_former_holders = self.remove_jobs_of_former_holders(state, uid);
            let jobs = sealed.remove(&uid).unwrap_or_default();
            let swept = self.sweep_user(uid, &jobs, self.new_sweep(uid, SweepDepth::Routine));
            let replaced = self.remove_replaced_checkpoints(state, uid, &jobs);
            result = result.and(of_former_holders).and(swept).and(replaced);
        }
        self.jobs.forget_all_but(state);
        result
    }

    /// Removes the checkpoints whose room a newer one has taken, and counts those again that none has replaced after all.
    fn remove_replaced_checkpoints(&self, state: &State, uid: u32, jobs: &[&Job]) -> Result<(), DepotError> {
        let quota = &self.store.quota;
        for job in jobs {
            // A restart of the depot forgets which are replaced.
            if quota.is_replaced(uid, job.id, StateKind::Checkpoint) || !quota.has_room(uid, 0) {
                self.remove_older_checkpoint(state, job)?;
            }
            if !job.holds_resources() {
                quota.set_replaced(uid, job.id, StateKind::Checkpoint, 0);
            }
        }
        Ok(())
    }

    fn remove_older_checkpoint(&self, state: &State, job: &Job) -> Result<(), DepotError> {
        if job.checkpoint.is_none() {
            return Ok(());
        }
        let key = JobKey::of(job);
        self.jobs.with(key, |files| files.remove_older_checkpoint(JobContext::new(state, key, &self.settings)))
    }

    pub(super) fn users_to_sweep(&self) -> io::Result<Vec<u32>> {
        self.store.stoppages.note(Collector::AllUsers, self.store.users())
    }

    pub(super) fn remove_interrupted_writes(&self) -> io::Result<()> {
        let files = &self.store.files;
        let removed = files.read_folder(&self.store.unfinished()).and_then(|paths| {
            paths.iter().filter(|path| files.age(path) > YOUNG).try_for_each(|path| files.remove(path))
        });
        self.store.stoppages.note(Collector::InterruptedWrites, removed)
    }

    pub(super) fn new_sweep(&self, uid: u32, depth: SweepDepth) -> Sweep {
        let oldest = self.uploads.lock().iter().filter(|upload| upload.uid == uid).map(|upload| upload.started).min();
        Sweep { depth, uploads_since: oldest.unwrap_or_else(Instant::now) }
    }

    /// Returns how many bytes a user may still store. If that is less than `wanted`, what can be spared is removed
    /// first. The caller must not hold a job's lock, because the sweep takes those of all of the user's jobs.
    pub(super) fn quota_room(&self, uid: u32, wanted: u64) -> u64 {
        self.quota_room_beside(uid, wanted, 0)
    }

    /// Like [`Depot::quota_room`], for a caller that also wants `reserved` bytes to stay free. Data that was used
    /// lately does not give way to those, or each job with large data would drive it out by its own end.
    pub(super) fn quota_room_beside(&self, uid: u32, wanted: u64, reserved: u64) -> u64 {
        let quota = &self.store.quota;
        if quota.used(uid).is_none() {
            self.store.count_quota(uid);
        }
        let with_reserve = wanted.saturating_add(reserved);
        if !quota.has_room(uid, with_reserve) && quota.begin_recount(uid) {
            // The room that is left may be used although the collector has stopped, which has been logged.
            self.make_quota_room(uid, wanted, with_reserve).log_err();
        }
        quota.limit().saturating_sub(quota.used(uid).unwrap_or(0))
    }

    fn make_quota_room(&self, uid: u32, wanted: u64, with_reserve: u64) -> Result<(), DepotError> {
        let quota = &self.store.quota;
        let state = self.cluster.state();
        let jobs = sealed_jobs_of(&state, uid);
        let sweep = self.new_sweep(uid, SweepDepth::MakingRoom);
        self.sweep_user(uid, &jobs, sweep)?;
        for job in &jobs {
            if wanted <= quota.limit() && !quota.has_room(uid, with_reserve) {
                self.remove_older_checkpoint(&state, job)?;
            }
        }
        for (bytes, unused_min) in [(wanted, Duration::ZERO), (with_reserve, YOUNG)] {
            // Folders may share their contents, so only a sweep shows what is gained. Doubling bounds the sweeps.
            let mut count = 1;
            while bytes <= quota.limit() && !quota.has_room(uid, bytes) {
                let forgotten = self.forget_spare_data(uid, &jobs, sweep, unused_min, count);
                if !self.store.stoppages.note(Collector::User(uid), forgotten)? {
                    break;
                }
                self.sweep_user(uid, &jobs, sweep)?;
                count *= 2;
            }
        }
        Ok(())
    }

    /// Removes the records of up to `count` data folders that may give way, the longest unused first. Returns false if
    /// there are none.
    fn forget_spare_data(
        &self,
        uid: u32,
        jobs: &[&Job],
        sweep: Sweep,
        unused_min: Duration,
        count: usize,
    ) -> io::Result<bool> {
        let lock = self.store.user_lock(uid);
        let _held = lock.lock();
        let mut spare = DataRecord::all(&self.store, uid)?;
        spare.retain(|record| record.unused_for() >= unused_min && may_give_way(record, jobs, sweep));
        spare.sort_by_cached_key(|record| Reverse(record.unused_for()));
        let has_any = !spare.is_empty();
        for record in spare.into_iter().take(count) {
            record.remove()?;
        }
        Ok(has_any)
    }

    /// Counts bytes against a user's quota. The caller must not hold a job's lock.
    pub(super) fn charge(&self, uid: u32, bytes: u64, overdraft: u64) -> Result<(), DepotError> {
        self.quota_room(uid, bytes.saturating_sub(overdraft));
        self.store.quota.charge(uid, bytes, overdraft)
    }

    /// Removes a user's unneeded files and counts the rest. `jobs` must be all of the user's sealed jobs in the state.
    pub(super) fn sweep_user(&self, uid: u32, jobs: &[&Job], sweep: Sweep) -> Result<(), DepotError> {
        let lock = self.store.user_lock(uid);
        let _held = lock.lock();
        let removed = self.remove_unneeded(uid, jobs, sweep);
        self.store.count_quota(uid);
        Ok(self.store.stoppages.note(Collector::User(uid), removed.map_err(io::Error::from))?)
    }

    fn remove_unneeded(&self, uid: u32, jobs: &[&Job], sweep: Sweep) -> Result<(), DepotError> {
        let folder = self.store.user(uid);
        let files = &self.store.files;
        let mut lists = self.sweep_jobs(uid, jobs, sweep)?;
        for latest in files.read_folder(&folder.join("latest"))? {
            if files.age(&latest) > sweep.keeps_latest_for() {
                files.remove(&latest)?;
            } else if let Some((list, _)) = self.store.read_list_name(&latest)? {
                lists.insert(list);
            }
        }
        for pin in files.read_folder(&folder.join("pins"))? {
            if files.age(&pin) > sweep.keeps_pins_for()
                || (sweep.depth != SweepDepth::Routine && has_served(&pin, files.age(&pin), jobs, sweep))
            {
                files.remove(&pin)?;
            } else {
                lists.extend(name_of(&pin));
            }
        }
        let mut sent_files = files.read_folder(&folder.join("files"))?;
        sent_files.extend(files.read_folder(&folder.join("partial"))?);
        // A user's lists may name any number of contents that do not exist, so only the stored ones are held in memory.
        let mut unnamed: HashSet<Digest> = sent_files.iter().filter_map(|file| name_of(file)).collect();
        self.sweep_data(uid, jobs, sweep, &mut lists, &mut unnamed)?;
        for list in lists {
            unnamed.remove(&list);
            self.store.visit_whole_list(&self.store.file(uid, list), |content| {
                unnamed.remove(&content);
            })?;
        }
        for file in sent_files {
            if name_of(&file).is_none_or(|name| unnamed.contains(&name)) && files.age(&file) > sweep.keeps_unnamed_for()
            {
                files.remove(&file)?;
            }
        }
        Ok(returned::remove_unused(&self.store, uid)?)
    }

    /// Removes the records of data folders that are long unused, and adds the data lists that stay to `lists`. Takes
    /// the contents of the uploads that have not reached their end out of `unnamed`.
    fn sweep_data(
        &self,
        uid: u32,
        jobs: &[&Job],
        sweep: Sweep,
        lists: &mut BTreeSet<Digest>,
        unnamed: &mut HashSet<Digest>,
    ) -> io::Result<()> {
        let mut needed = BTreeSet::new();
        for job in jobs {
            let of_job = job.spec.data_folders().iter().map(|folder| folder.list);
            if may_read_data(job) {
                needed.extend(of_job);
            } else if sweep.depth == SweepDepth::Routine {
                // An ended job may be requeued.
                lists.extend(of_job);
            }
        }
        for record in DataRecord::all(&self.store, uid)? {
            match record.list() {
                Ok(Some(list)) if needed.contains(&list) => record.mark_used()?,
                _ if record.unused_for() > UNUSED => record.remove()?,
                Err(error) => return Err(error),
                Ok(Some(list)) => {
                    lists.insert(list);
                }
                // A running upload has made young what it needs. Its hashes also name the folder's former contents.
                Ok(None) if sweep.depth != SweepDepth::Routine && record.sent_ago() <= sweep.upload_age() => {}
                Ok(None) => {
                    for name in hashes::contents(&record.read_hashes()?) {
                        unnamed.remove(&name);
                    }
                }
            }
        }
        lists.extend(needed);
        Ok(())
    }

    /// Removes the folders of a user's jobs that hold nothing of use, and returns the user's lists that jobs still
    /// need.
    fn sweep_jobs(&self, uid: u32, jobs: &[&Job], sweep: Sweep) -> Result<BTreeSet<Digest>, DepotError> {
        let mut lists = BTreeSet::new();
        let mut stored: BTreeSet<JobKey> = self.jobs.keys_of(uid)?.into_iter().collect();
        // Each folder is swept whatever becomes of the others.
        let mut result = Ok(());
        for job in jobs {
            lists.extend(job.spec.image.as_ref().filter(|image| image.is_sent).map(|image| image.digest));
            let sent = job.spec.workspace.as_ref().and_then(|workspace| workspace.list);
            let has_folder = stored.remove(&JobKey::of(job));
            // A job that has ended without a run gets its workspace sent again if it is requeued.
            if job.attempt.0 == 0 && job.state.is_final() && sweep.depth != SweepDepth::Routine {
                continue;
            }
            if has_folder {
                match self.jobs.with_job(job, |files| needed_base(files)) {
                    Ok(Some(base)) => {
                        lists.insert(base);
                        lists.extend(sent);
                    }
                    Ok(None) => {}
                    Err(error) => result = result.and(Err(error)),
                }
            } else {
                lists.extend(sent);
            }
        }
        // The remaining folders belong to jobs that the state does not have. A waiting job may resume one of them.
        let resumed: BTreeSet<_> =
            jobs.iter().filter_map(|job| job.spec.resume.as_ref()).map(|resume| resume.job).collect();
        for key in stored.into_iter().filter(|key| !resumed.contains(&key.id)) {
            let swept = self.jobs.with(key, |files| sweep_forgotten_job(&self.store, files));
            result = result.and(swept.map(|base| lists.extend(base)));
        }
        result.map(|()| lists)
    }
}

pub(super) fn sealed_jobs_of(state: &State, uid: u32) -> Vec<&Job> {
    state.jobs().filter(|job| job.owner.uid == uid && job.spec.is_sealed()).map(|job| &**job).collect()
}

pub(super) fn may_read_data(job: &Job) -> bool {
    !job.state.is_final() || job.holds_resources()
}

/// Returns true if no job needs a data folder, and none is about to be submitted with it.
pub(super) fn may_give_way(record: &DataRecord, jobs: &[&Job], sweep: Sweep) -> bool {
    let sent_ago = record.sent_ago();
    if sent_ago <= sweep.upload_age() {
        return false;
    }
    let list = match record.list() {
        Ok(Some(list)) => list,
        Ok(None) => return true,
        // The next sweep reports it.
        Err(_) => return false,
    };
    let mut was_submitted = false;
    for job in jobs.iter().filter(|job| job.spec.data_folders().iter().any(|folder| folder.list == list)) {
        if may_read_data(job) {
            return false;
        }
        was_submitted |= was_submitted_within(job, sent_ago);
    }
    was_submitted || sent_ago > SUBMISSION_WAIT
}

/// Returns true if the workspace that a pin has kept for a submission has been submitted, and its job has ended.
fn has_served(pin: &Path, pinned_ago: Duration, jobs: &[&Job], sweep: Sweep) -> bool {
    let list = name_of(pin);
    let mut with_list = jobs.iter().filter(|job| job.spec.workspace.as_ref().is_some_and(|sent| sent.list == list));
    pinned_ago > sweep.upload_age() && with_list.any(|job| !may_read_data(job) && was_submitted_within(job, pinned_ago))
}

fn was_submitted_within(job: &Job, time: Duration) -> bool {
    job.submitted.0 >= clock_now().0.saturating_sub((time + CLOCK_MARGIN).as_millis() as u64)
}

/// Removes the folder of a job that is not in the state, unless it must be kept. Returns the user's list that the job
/// still needs.
fn sweep_forgotten_job(store: &BlobStore, files: &mut JobFiles) -> Result<Option<Digest>, DepotError> {
    // A young folder's job may be newer than the state, or this member may still be catching up.
    if store.files.age(&files.folder) <= YOUNG {
        return needed_base(files);
    }
    if files.record_age() < KEPT_FOR {
        let base = needed_base(files)?;
        if files.must_be_kept() {
            files.remove_vault()?;
            return Ok(base);
        }
    }
    files.remove_all()?;
    Ok(None)
}

fn needed_base(files: &JobFiles) -> Result<Option<Digest>, DepotError> {
    files.check_whole()?;
    Ok(files.needed_base())
}
