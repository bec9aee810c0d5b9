//! Applies the rules of [`account`] to the depot's files.
//!
//! Of a job's own folder only its previous round and its older checkpoint are holdings, so results, output and the
//! latest checkpoint cannot give way here.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use gpun_core::{Digest, State, job::Job};
use gpun_depot::{data::hashes, error::DepotError};

use super::{
    Reservation, Shortage,
    account::{self, Balance, Contents, Demand, Holding, Worth},
};
use crate::{
    Depot,
    collector::{Sweep, SweepDepth, may_give_way, sealed_jobs_of},
    data::DataRecord,
    jobs::{JobContext, JobKey},
    quota::BLOCK_BYTES,
    stoppages::Collector,
    store::BlobStore,
};

/// After a search for room has failed, the next waits this many times as long as it took, but at most [`PAUSE_MAX`].
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MAX: Duration = Duration::from_secs(60);

enum HoldingId {
    Sent(u32, SentFolder),
    Image(Digest),
    PreviousRound(JobKey),
    OlderCheckpoint(JobKey),
}

/// The record that keeps the contents of a user's folder.
enum SentFolder {
    Data(DataRecord),
    /// The path of the file that names the folder's last list.
    Workspace(PathBuf),
}

/// The files of some users, or of all and the images. A failure is logged, and keeps nothing else from giving way.
///
/// The caches of a collector that has stopped are no holdings, because removing their records would free nothing.
struct DepotContents<'a> {
    depot: &'a Depot,
    /// `None` means everybody.
    only_uid: Option<u32>,
}

impl Depot {
    /// Counts bytes against a user's quota, and reserves them on the disk. What can be spared gives way in both. The
    /// caller must not hold a user's or a job's lock.
    pub(crate) fn admit(&self, uid: u32, bytes: u64) -> Result<Reservation<'_>, DepotError> {
        // The quota comes first, so that others' files give way only to what this user may store.
        if self.quota_room(uid, bytes) < bytes {
            return Err(self.store.quota.refusal());
        }
        loop {
            match self.store.disk.reserve(bytes) {
                Ok(reservation) => return self.store.quota.charge(uid, bytes, 0).map(|()| reservation),
                // Another writer may take the room that is made.
                Err(error)
                    if error.kind() == ErrorKind::StorageFull && self.make_disk_room(Demand::Whole(bytes))? => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Lets things of all users give way to a demand, and returns true if it then fits. The caller must not hold a
    /// user's or a job's lock.
    pub(crate) fn make_disk_room(&self, demand: Demand) -> Result<bool, DepotError> {
        let disk = &self.store.disk;
        if disk.balance()?.shortfall(demand.bytes()) == 0 {
            return Ok(true);
        }
        let _evicting = disk.eviction.lock();
        self.store.remove_discarded();
        let before = disk.balance()?;
        if disk.shortage.lock().is_some_and(|shortage| shortage.rules_out(demand)) {
            return Ok(before.shortfall(demand.bytes()) == 0);
        }
        let begun = Instant::now();
        let fits = account::make_room(&mut DepotContents { depot: self, only_uid: None }, demand)?;
        if !fits {
            let pause = (begun.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX);
            *disk.shortage.lock() = Some(Shortage { demand, since: Instant::now(), pause });
        }
        let freed = disk.balance()?.free.saturating_sub(before.free);
        if freed > 0 {
            tracing::info!(freed, "the depot's disk was short of room; removed files that no job needs");
        }
        disk.log_change()?;
        Ok(fits)
    }

    /// Makes room for the downloads that lack it, and restores the reserve if others have written to the disk.
    pub(crate) fn watch_disk(&self, for_images: u64) -> Result<(), DepotError> {
        if for_images > 0 {
            self.make_disk_room(Demand::Whole(for_images))?;
        }
        if self.store.disk.folder.as_deref().is_some_and(Path::exists) {
            self.make_disk_room(Demand::Parts(0))?;
        }
        Ok(self.store.disk.log_change()?)
    }

    /// Removes all garbage and caches of one user, or of everybody and the images.
    pub(crate) fn remove_caches(&self, only_uid: Option<u32>) {
        let _evicting = self.store.disk.eviction.lock();
        let mut contents = DepotContents { depot: self, only_uid };
        self.store.remove_discarded();
        contents.remove_garbage();
        let caches = contents.holdings().into_iter().filter(|holding| holding.worth == Worth::Cache);
        contents.remove(caches.map(|holding| holding.id).collect());
    }
}

impl Shortage {
    /// Returns true if another search for room would be in vain.
    fn rules_out(self, demand: Demand) -> bool {
        let would_fail = match (self.demand, demand) {
            (Demand::Parts(_), _) => true,
            (Demand::Whole(failed), Demand::Whole(wanted)) => wanted >= failed,
            (Demand::Whole(_), Demand::Parts(_)) => false,
        };
        would_fail && self.since.elapsed() < self.pause
    }
}

impl Contents for DepotContents<'_> {
    type Id = HoldingId;

    fn balance(&self) -> Result<Balance, DepotError> {
        Ok(self.depot.store.disk.balance()?)
    }

    fn remove_garbage(&mut self) {
        for uid in self.uids() {
            log_failure(self.remove_sent(uid, Vec::new()));
        }
        if self.only_uid.is_none() {
            log_failure(self.depot.images.remove_spare(&self.depot.cluster.state(), &[]));
            log_failure(self.depot.remove_interrupted_writes());
        }
    }

    fn holdings(&mut self) -> Vec<Holding<HoldingId>> {
        let state = self.depot.cluster.state();
        let stoppages = &self.depot.store.stoppages;
        let mut holdings = Vec::new();
        for uid in self.uids() {
            let jobs = sealed_jobs_of(&state, uid);
            if !stoppages.is_stopped(Collector::User(uid)) {
                log_failure(self.sent_holdings(uid, &jobs).map(|sent| holdings.extend(sent)));
            }
            for job in jobs.iter().filter(|job| job.holds_resources()) {
                log_failure(self.previous_round(job).map(|round| holdings.extend(round)));
            }
            for job in jobs.iter().filter(|job| job.checkpoint.is_some()) {
                log_failure(self.older_checkpoint(job).map(|older| holdings.extend(older)));
            }
        }
        if self.only_uid.is_none() && !stoppages.is_stopped(Collector::Images) {
            log_failure(self.depot.images.holdings(&state).map(|images| {
                for Holding { id, worth, unused_for, bytes } in images {
                    holdings.push(Holding { id: HoldingId::Image(id), worth, unused_for, bytes });
                }
            }));
        }
        holdings
    }

    fn remove(&mut self, ids: Vec<HoldingId>) {
        let state = self.depot.cluster.state();
        let mut sent: BTreeMap<u32, Vec<SentFolder>> = BTreeMap::new();
        let mut images = Vec::new();
        for id in ids {
            match id {
                HoldingId::Sent(uid, folder) => sent.entry(uid).or_default().push(folder),
                HoldingId::Image(image) => images.push(image),
                HoldingId::PreviousRound(key) => log_failure(self.remove_previous_round(&state, key)),
                HoldingId::OlderCheckpoint(key) => {
                    let context = JobContext::new(&state, key, &self.depot.settings);
                    log_failure(self.depot.jobs.with(key, |files| files.remove_older_checkpoint(context)));
                }
            }
        }
        for (uid, folders) in sent {
            log_failure(self.remove_sent(uid, folders));
        }
        if !images.is_empty() {
            log_failure(self.depot.images.remove_spare(&state, &images));
        }
    }
}

impl DepotContents<'_> {
    fn uids(&self) -> Vec<u32> {
        // A failure has been logged.
        let mut uids = self.depot.users_to_sweep().unwrap_or_default();
        uids.retain(|uid| self.only_uid.is_none_or(|only| only == *uid));
        uids
    }

    fn sent_holdings(&self, uid: u32, jobs: &[&Job]) -> io::Result<Vec<Holding<HoldingId>>> {
        let store = &self.depot.store;
        let sweep = self.depot.new_sweep(uid, SweepDepth::DiskShort);
        let data = DataRecord::all(store, uid)?.into_iter().map(SentFolder::Data);
        let workspaces =
            store.files.read_folder(&store.user(uid).join("latest"))?.into_iter().map(SentFolder::Workspace);
        let mut holdings = Vec::new();
        for folder in data.chain(workspaces) {
            if self.is_spare(uid, &folder, jobs, sweep) {
                let unused_for = folder.unused_for(store);
                let bytes = folder.bytes(store, uid)?;
                holdings.push(Holding { id: HoldingId::Sent(uid, folder), worth: Worth::Cache, unused_for, bytes });
            }
        }
        Ok(holdings)
    }

    /// Returns true if no job needs a folder, and none is about to be submitted with it.
    fn is_spare(&self, uid: u32, folder: &SentFolder, jobs: &[&Job], sweep: Sweep) -> bool {
        if let SentFolder::Data(record) = folder {
            return may_give_way(record, jobs, sweep);
        }
        let store = &self.depot.store;
        let list = match folder.list(store) {
            Ok(Some(list)) => list,
            Ok(None) => return true,
            // The next sweep reports it.
            Err(_) => return false,
        };
        let mut waiting = jobs.iter().filter(|job| !job.state.is_final());
        let is_of_job = waiting.any(|job| job.spec.workspace.as_ref().is_some_and(|sent| sent.list == Some(list)));
        folder.unused_for(store) > sweep.upload_age() && !is_of_job && !store.files.exists(&store.pin(uid, list))
    }

    /// Removes the records of those of a user's folders that are still spare, and then the user's garbage.
    fn remove_sent(&self, uid: u32, folders: Vec<SentFolder>) -> Result<(), DepotError> {
        let sweep = self.depot.new_sweep(uid, SweepDepth::DiskShort);
        let state = self.depot.cluster.state();
        let jobs = sealed_jobs_of(&state, uid);
        let lock = self.depot.store.user_lock(uid);
        let held = lock.lock();
        for folder in folders.into_iter().filter(|folder| self.is_spare(uid, folder, &jobs, sweep)) {
            match folder {
                SentFolder::Data(record) => record.remove()?,
                SentFolder::Workspace(latest) => self.depot.store.files.remove(&latest)?,
            }
        }
        drop(held);
        self.depot.sweep_user(uid, &jobs, sweep)
    }

    fn previous_round(&self, job: &Job) -> Result<Option<Holding<HoldingId>>, DepotError> {
        self.depot.jobs.with_job(job, |files| {
            let Some(list) = files.spare_round() else { return Ok(None) };
            Ok(Some(Holding {
                id: HoldingId::PreviousRound(JobKey::of(job)),
                worth: Worth::OlderVersion,
                unused_for: files.record_age(),
                bytes: bytes_of_list(&self.depot.store, &files.folder, list),
            }))
        })
    }

    fn older_checkpoint(&self, job: &Job) -> Result<Option<Holding<HoldingId>>, DepotError> {
        self.depot.jobs.with_job(job, |files| {
            Ok(files.older_checkpoint(job)?.map(|older| Holding {
                id: HoldingId::OlderCheckpoint(JobKey::of(job)),
                worth: Worth::OlderVersion,
                unused_for: older.age,
                bytes: files.bytes_of(&older),
            }))
        })
    }

    fn remove_previous_round(&self, state: &State, key: JobKey) -> Result<(), DepotError> {
        let context = JobContext::new(state, key, &self.depot.settings);
        self.depot.jobs.with(key, |files| {
            if !context.has_ended() && files.spare_round().is_some() {
                files.drop_previous_round(context)?;
            }
            Ok(())
        })
    }
}

impl SentFolder {
    fn list(&self, store: &BlobStore) -> io::Result<Option<Digest>> {
        match self {
            Self::Data(record) => record.list(),
            Self::Workspace(latest) => Ok(store.read_list_name(latest)?.map(|(list, _)| list)),
        }
    }

    fn unused_for(&self, store: &BlobStore) -> Duration {
        match self {
            Self::Data(record) => record.unused_for(),
            Self::Workspace(latest) => store.files.age(latest),
        }
    }

    fn bytes(&self, store: &BlobStore, uid: u32) -> io::Result<u64> {
        let user_folder = &store.user(uid);
        Ok(match (self.list(store)?, self) {
            (Some(list), _) => bytes_of_list(store, user_folder, list),
            // The upload has broken off.
            (None, Self::Data(record)) => {
                let contents: BTreeSet<Digest> = hashes::contents(&record.hashes()).collect();
                contents.into_iter().map(|content| bytes_of_content(store, user_folder, content)).sum()
            }
            (None, Self::Workspace(_)) => 0,
        })
    }
}

/// Returns what a list and its contents take in the folder of a user or a job.
fn bytes_of_list(store: &BlobStore, folder: &Path, list: Digest) -> u64 {
    let mut bytes = bytes_of_content(store, folder, list);
    let visited = store.visit_list(&folder.join(format!("files/{list}")), |content| {
        bytes = bytes.saturating_add(bytes_of_content(store, folder, content));
    });
    if let Err(error) = visited {
        tracing::debug!(%list, %error, "cannot read a list in the depot; counting a part of it");
    }
    bytes
}

fn bytes_of_content(store: &BlobStore, folder: &Path, content: Digest) -> u64 {
    let sizes =
        ["files", "partial"].into_iter().filter_map(|kind| store.files.size(&folder.join(format!("{kind}/{content}"))));
    sizes.take(1).map(|size| size.next_multiple_of(BLOCK_BYTES)).sum()
}

fn log_failure(result: Result<(), impl std::fmt::Display>) {
    if let Err(error) = result {
        tracing::warn!(%error, "cannot remove unneeded files from the depot; continuing with others");
    }
}
