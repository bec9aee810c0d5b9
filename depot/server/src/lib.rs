//! The depot stores images from registries, workspaces, and the output, files and checkpoints of sealed jobs.
//!
//! This crate is internal to `gpunctld`, which implements [`ClusterLink`] for it. It needs neither Raft nor RocksDB.
//!
//! Its [`files`] are in an object store, from which the leader serves them, or in the folder of the controller that
//! `gpun_control::depot` chooses. It reads the replicated state, and tells the leader what it has ([`DepotEvent`]). It uses blocking I/O,
//! and each connection has a thread.
//!
//! These words are used throughout:
//!
//! - A *list* describes a folder: the path, mode and content hash of each entry. Lists and contents are stored under
//!   their hashes, which the code calls their *names*.
//! - *Home* is the folder from which the user submitted the job. A sealed job also has a home folder of its own on its
//!   node, which comments call "the job's home".
//! - A *sync agent* is a process on the submitting machine that writes output and results at home, as the user. A
//!   *pull* (`gpun workspace pull`) does the same on request.
//! - *Version 20* is the release that wrote version 20 of the log's entries. Its records are still read.
//!
//! | module | duty |
//! | --- | --- |
//! | [`host`] | whether this controller serves, and from where |
//! | [`files`], [`catalog`] | the interface to the files, and how a folder and an object store keep them |
//! | [`session`] | one connection: who may ask for what |
//! | [`images`], [`registry`] | images, and where they come from |
//! | [`jobs`] | what a job has written, and how much of it is at home |
//! | [`returned`] | the paths that jobs have returned to each folder |
//! | [`data`] | users' data folders, and uploads that have broken off |
//! | [`store`], [`quota`], [`collector`] | the files, what each user takes, and the removal of what nobody needs |
//! | [`stoppages`] | the collectors that cannot read what is needed, and so remove nothing |
//! | [`removal`] | the deletion of all files of a person |
//! | [`disk`] | the room on the disk, and what gives way when it is short |
//! | [`recall`] | the copy that released versions have kept |
//! | [`traffic`] | how many bytes its connections have carried |
//! | [`settings`] | `[depot]` of `gpunion.toml` |

#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

use gpun_core::command::Identity;
use gpun_host::log::Discard as _;

mod catalog;
mod collector;
mod data;
mod desks;
mod disk;
mod files;
mod host;
mod images;
mod jobs;
mod parallel;
mod quota;
mod recall;
mod registry;
mod removal;
mod returned;
mod session;
pub mod settings;
mod stoppages;
mod store;
#[cfg(test)]
mod tests;
pub mod traffic;
mod transfers;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant, SystemTime},
};

use gpun_core::{
    State, TimeMs,
    audit::Action,
    authz::{Call, Caller},
    depot::{DepotEvent, Undelivered},
    job::Job,
};
use gpun_depot::{KEPT_DAYS, KEPT_FOR, error::DepotError};
use gpun_proto::pb::DepotStoreState;
use parking_lot::Mutex;
use tokio::{runtime::Handle, task::spawn_blocking, time::timeout};

pub use self::{catalog::probe::probe_store, host::DepotHost};
use self::{
    images::ImageStore,
    jobs::{JobContext, JobKey, JobTable},
    settings::{CurrentSettings, Settings},
    store::BlobStore,
};

/// How often the depot checks on the jobs that wait for it. The end of a download triggers a check at once.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// After this many checks, the files that nobody needs are removed.
const CHECKS_PER_SWEEP: u64 = 600;

/// After this many checks, the depot looks whether others have filled its disk.
const CHECKS_PER_DISK_WATCH: u64 = 5;

fn clock_now() -> TimeMs {
    TimeMs(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64)
}

/// The cluster as the depot sees it. Tests implement this with a log in a file.
///
/// The state is the local replica's, so it may lag behind the leader's, even right after [`Self::tell`]. All methods
/// may block, and are called from many threads.
pub trait ClusterLink: Send + Sync {
    fn state(&self) -> State;

    /// Returns a number that changes whenever the state does.
    fn version(&self) -> u64;

    /// Sends news to the leader, and returns once it is in the log.
    fn tell(&self, news: &DepotEvent) -> Result<(), DepotError> {
        self.propose(news).map(drop)
    }

    /// Works like [`Self::tell`], and returns whether the event has taken effect.
    fn propose(&self, event: &DepotEvent) -> Result<bool, DepotError>;

    /// Returns true while this member leads, and a majority answers it.
    fn leads(&self) -> bool {
        true
    }

    /// Returns true if this member is known to be the one whose folder has the depot, unless that is in a store.
    fn keeps_folder(&self) -> bool {
        true
    }

    /// Returns true if that member has just answered this one as its leader.
    fn hears_primary(&self) -> bool {
        true
    }

    /// Has the leader add a request to the audit trail. `refusal` is the reason if it is denied.
    fn audit(&self, _caller: &Caller, _row: Call, _action: &Action, _refusal: Option<&str>) -> Result<(), DepotError> {
        Ok(())
    }

    /// Returns the address of the member that keeps the depot, if that is another.
    fn primary_elsewhere(&self) -> Option<String>;

    /// Returns whether the state gives this user id the rights of a person who no longer has it.
    fn has_others_rights(&self, who: &Identity) -> bool;

    /// Fails unless the files of a user id belong to the person who has it now.
    fn require_holder(&self, _uid: u32) -> Result<(), DepotError> {
        Ok(())
    }

    /// Returns the numbers of the other members.
    fn other_controllers(&self) -> Vec<u64> {
        Vec::new()
    }

    /// Returns the number of this controller.
    fn own_number(&self) -> u64;

    /// Returns the address at which nodes reach this controller.
    fn own_address(&self) -> Option<String> {
        None
    }

    /// Returns how long a sync agent waits for a task before it is told that the cluster has no work for it.
    fn idle_wait(&self) -> Duration {
        Duration::from_secs(30)
    }

    /// Returns how long a sync agent may write after it has last asked the depot.
    fn sync_lease(&self) -> Duration {
        Duration::from_secs(15)
    }
}

/// The depot, as one folder or one claim of a store serves it.
///
/// It answers a deposit only when the files are flushed, because the node then removes its own. Each request is
/// checked against the state anew: a connection keeps no right that its machine has lost.
pub(crate) struct Depot {
    cluster: Arc<dyn ClusterLink>,
    settings: CurrentSettings,
    store: Arc<BlobStore>,
    images: Arc<ImageStore>,
    jobs: JobTable,
    uploads: Mutex<Vec<FolderUpload>>,
    bulk_offers: session::BulkOffers,
    upload_queue: transfers::Transfers,
    download_queue: transfers::Transfers,
    /// Since then, all leases of sync agents have come from this process.
    serving_since: Mutex<Instant>,
    /// How far its move into another place is.
    moving: Mutex<Option<DepotStoreState>>,
    is_closed: AtomicBool,
}

/// A user's folder that is being sent. No list names its files yet, so the collector must spare those since `started`.
#[derive(Clone, Copy, PartialEq, Eq)]
struct FolderUpload {
    uid: u32,
    started: Instant,
}

impl Depot {
    fn set_settings(&self, mut settings: Settings) {
        match self.store.disk.balance() {
            Ok(disk) => settings.fit_to_disk(disk.size),
            Err(error) => tracing::warn!(%error, "cannot measure the depot's disk; assuming that it is large"),
        }
        self.store.quota.set_limit(settings.user_bytes());
        self.images.settings.set(settings.clone());
        self.settings.set(settings);
    }

    fn new(cluster: Arc<dyn ClusterLink>, store: BlobStore, settings: Settings) -> Arc<Self> {
        store.quota.set_limit(settings.user_bytes());
        let store = Arc::new(store);
        let images = Arc::new(ImageStore::new(store.clone(), settings.clone(), Handle::current()));
        Arc::new(Self {
            cluster,
            settings: CurrentSettings::new(settings),
            jobs: JobTable::new(store.clone()),
            store,
            images,
            uploads: Mutex::default(),
            bulk_offers: Mutex::default(),
            upload_queue: transfers::Transfers::new(|| {
                traffic::WITH_NODES.received_bytes() + traffic::WITH_STORE.received_bytes()
            }),
            download_queue: transfers::Transfers::new(|| {
                traffic::WITH_NODES.sent_bytes() + traffic::WITH_STORE.sent_bytes()
            }),
            serving_since: Mutex::new(Instant::now()),
            moving: Mutex::default(),
            is_closed: false.into(),
        })
    }

    /// Ends the serving for good. Requests that are under way can no longer flush anything.
    fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
        self.store.files.close();
    }

    fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
            || self.store.catalogs.as_ref().is_some_and(|catalogs| catalogs.check_open().is_err())
    }

    /// Fails with `Unavailable` while this controller may not serve or report.
    fn check_open(&self) -> Result<(), DepotError> {
        let state = self.cluster.state();
        let claim = self.store.catalogs.as_ref().map(|catalogs| catalogs.claim());
        if !self.is_closed() && state.store_claim() == claim && (claim.is_none() || self.cluster.leads()) {
            return Ok(());
        }
        let has_setting = self.settings.get().store_location().is_some();
        let why = if has_setting { host::NO_LEADER.to_owned() } else { host::lacks_setting(self.cluster.own_number()) };
        Err(DepotError::Unavailable(why))
    }

    /// Waits for the next check, and reports on the jobs that wait for the depot. Some checks also remove unused files.
    async fn check_jobs(self: Arc<Self>, check: u64) {
        #[expect(clippy::let_underscore_must_use, reason = "the timeout only ends the wait")]
        let _ = timeout(CHECK_INTERVAL, self.images.download_ended.notified()).await;
        if self.cluster.primary_elsewhere().is_some() || self.check_open().is_err() {
            *self.serving_since.lock() = Instant::now();
            return;
        }
        let state = self.cluster.state();
        let has_work = state.awaiting_images().next().is_some() || state.unsettled_sealed_jobs().next().is_some();
        let is_sweep_due = check.is_multiple_of(CHECKS_PER_SWEEP);
        let for_images = self.images.take_lacking_room();
        let is_watch_due = for_images > 0 || check.is_multiple_of(CHECKS_PER_DISK_WATCH);
        let is_idle = !(has_work || is_sweep_due || is_watch_due);
        if is_idle {
            return;
        }
        if is_watch_due {
            // The reports do not wait for this, because a checkpoint may have very many files.
            let depot = self.clone();
            spawn_blocking(move || depot.store.remove_discarded());
        }
        let depot = self.clone();
        let checked = spawn_blocking(move || {
            depot.tell_leader(&state);
            if is_watch_due && let Err(error) = depot.watch_disk(for_images) {
                tracing::warn!(%error, "cannot measure the depot's disk; retrying later");
            }
            if is_sweep_due {
                depot.sweep(&state).warn_err("cannot remove all unused files from the depot; retrying later");
                // Its stoppage has been logged.
                depot.images.sweep(&state).log_err();
            }
        });
        checked.await.warn_err("the depot's check of its jobs has failed; retrying later");
    }

    /// Reports on images, overdue jobs and handovers. After an error, the next check finds the same news again.
    fn tell_leader(&self, state: &State) {
        let overdue = state.undelivered().filter_map(|job| self.overdue(state, job, clock_now()));
        let steps = state
            .unsettled_sealed_jobs()
            .filter_map(|job| Some(DepotEvent::Handover(job.id, state.next_handover_step(job, clock_now())?)));
        for news in self.images.news(state).into_iter().chain(overdue).chain(steps) {
            if let Err(error) = self.cluster.tell(&news) {
                tracing::debug!(%error, "cannot send the depot's events to the leader; retrying later");
                return;
            }
        }
    }

    /// Returns the news for an ended job whose files have not come home in time, or `None` if it still has time.
    fn overdue(&self, state: &State, job: &Job, now: TimeMs) -> Option<DepotEvent> {
        let waited_s = now.since_s(job.ended?);
        match job.undelivered.as_ref()? {
            Undelivered::Due if job.is_returning() && waited_s >= self.settings.get().deliver_within_s => {
                let context = JobContext::new(state, JobKey::of(job), &self.settings);
                let why = self.jobs.with_job(job, |files| files.why_overdue(context));
                Some(DepotEvent::Kept(job.id, why.unwrap_or_else(|error| error.to_string())))
            }
            Undelivered::Kept(_) if waited_s >= KEPT_FOR.as_secs() => {
                Some(DepotEvent::Failed(job.id, format!("its files have not come home within {KEPT_DAYS} days")))
            }
            _ => None,
        }
    }
}
