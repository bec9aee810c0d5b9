//! The depot: images of registries, workspaces, and the output, files and checkpoints of sealed jobs. The controller with the lowest
//! number keeps it, whichever leads. It reads the replicated state, and tells the leader what it has ([`News`]).
//!
//! | module | duty |
//! | --- | --- |
//! | [`session`] | one connection: who may ask for what |
//! | [`images`], [`registry`] | images, and where they come from |
//! | [`jobs`] | what a job has written, and how much of it is at home |
//! | [`chains`] | what a job inherits from those that it waited for |
//! | [`store`], [`quota`], [`collector`] | the files, what each user takes, and the removal of what nobody needs |
//! | [`settings`] | `[depot]` of `gpunion.toml` |

mod chains;
mod collector;
mod images;
mod jobs;
mod quota;
mod registry;
mod session;
pub mod settings;
mod store;
#[cfg(test)]
mod tests;

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use gpun_core::{
    State, TimeMs,
    authz::Caller,
    command::Act,
    depot::{News, Undelivered},
    job::Job,
};
use gpun_depot::{KEPT_DAYS, KEPT_FOR, error::DepotError};
use gpun_proto::{admission::Pass, encode, pb};
use gpun_raft_store::{Member, Store};
use tokio::{runtime::Handle, task::spawn_blocking, time::timeout};

use self::{
    images::ImageStore,
    jobs::{JobContext, JobKey, JobTable},
    settings::Settings,
    store::BlobStore,
};
use crate::log::{app::App, propose::clock_now};

/// How often the depot looks at the jobs that wait for it.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// After this many looks, what nobody needs is removed.
const LOOKS_PER_SWEEP: u64 = 600;

/// The cluster as the depot sees it.
trait ClusterLink: Send + Sync {
    fn state(&self) -> State;

    /// Returns a number that changes whenever the state does.
    fn version(&self) -> u64;

    /// Returns when the news is in the log.
    fn tell(&self, news: &News) -> Result<(), DepotError>;

    /// Returns the address of the member that keeps the depot, if that is another.
    fn keeper_elsewhere(&self) -> Option<String>;

    /// Returns how long a porter waits for the cluster to give it a task, before it is told that there is none.
    fn idle_wait(&self) -> Duration {
        Duration::from_secs(30)
    }
}

/// The link of a member of the Raft group.
struct RaftLink {
    store: Store<App>,
    cluster_folder: PathBuf,
    own: Member,
}

impl ClusterLink for RaftLink {
    fn state(&self) -> State {
        self.store.view().view.clone()
    }

    fn version(&self) -> u64 {
        self.store.view().applied_index
    }

    fn tell(&self, news: &News) -> Result<(), DepotError> {
        let request = pb::ActRequest { act: encode(&Act::Depot(news.clone())) };
        let own = std::slice::from_ref(&self.own.addr);
        match gpun_proto::peers::ask(&self.cluster_folder, own, |quick| quick.act(&request)) {
            Ok(_) => Ok(()),
            Err(error) => Err(DepotError::Unavailable(error.to_string())),
        }
    }

    fn keeper_elsewhere(&self) -> Option<String> {
        let lowest = self.store.status().members.into_iter().map(|one| one.member).min_by_key(|one| one.node_id)?;
        (lowest.node_id != self.own.node_id).then_some(lowest.addr)
    }
}

/// The depot, on any member. Only the keeper's is used.
pub struct Depot {
    cluster: Box<dyn ClusterLink>,
    settings: Settings,
    store: Arc<BlobStore>,
    images: Arc<ImageStore>,
    jobs: JobTable,
    /// The users who are sending a folder, and since when.
    uploads: Mutex<Vec<(u32, Instant)>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Depot {
    /// Creates the depot of the member `own`, and writes nothing yet. `keep_free` bytes of its disk are left to the cluster's state.
    pub fn new(store: Store<App>, cluster: &Path, own: Member, settings: Settings, keep_free: u64) -> Arc<Self> {
        let folder = settings.folder.clone().unwrap_or_else(|| cluster.join("depot"));
        let link = RaftLink { store, cluster_folder: cluster.to_owned(), own };
        Self::with_link(Box::new(link), folder, settings, keep_free)
    }

    fn with_link(cluster: Box<dyn ClusterLink>, folder: PathBuf, settings: Settings, keep_free: u64) -> Arc<Self> {
        let store = Arc::new(BlobStore::new(folder, settings::bytes(settings.user_gib), keep_free));
        let images = Arc::new(ImageStore::new(store.clone(), settings.clone(), Handle::current()));
        Arc::new(Self {
            cluster,
            settings,
            jobs: JobTable::new(store.clone()),
            store,
            images,
            uploads: Mutex::default(),
        })
    }

    /// Returns the address of the member that keeps the depot, if that is another.
    pub fn keeper_elsewhere(&self) -> Option<String> {
        self.cluster.keeper_elsewhere()
    }

    /// Serves a connection on a thread of its own.
    pub fn serve(self: Arc<Self>, stream: tokio::net::UnixStream, caller: Caller, pass: Pass) -> io::Result<()> {
        let stream = stream.into_std()?;
        std::thread::Builder::new().name("depot".to_owned()).spawn(move || {
            let Err(error) = session::serve(&self, &stream, caller);
            tracing::debug!(%error, "a connection to the depot ended");
            drop(pass);
        })?;
        Ok(())
    }

    /// Looks after the jobs that wait for the depot, for ever.
    pub async fn run(self: Arc<Self>) {
        for look in 1.. {
            let _ = timeout(LOOK_INTERVAL, self.images.download_ended.notified()).await;
            let state = self.cluster.state();
            let has_work = state.awaiting_images().next().is_some() || state.undelivered().next().is_some();
            let is_sweep_due = look % LOOKS_PER_SWEEP == 0;
            if !(has_work || is_sweep_due) || self.keeper_elsewhere().is_some() {
                continue;
            }
            let depot = self.clone();
            let looked = spawn_blocking(move || {
                depot.tell_leader(&state);
                if is_sweep_due && let Err(error) = depot.sweep(&state).and_then(|()| Ok(depot.images.sweep(&state)?)) {
                    tracing::warn!(%error, "cannot remove from the depot what nobody needs");
                }
            });
            let _ = looked.await;
        }
    }

    fn tell_leader(&self, state: &State) {
        let late = state.undelivered().filter_map(|job| self.overdue(state, job, clock_now()));
        for news in self.images.news(state).into_iter().chain(late) {
            if let Err(error) = self.cluster.tell(&news) {
                tracing::debug!(%error, "the leader has not heard the depot");
                return;
            }
        }
    }

    /// Returns what becomes of a job whose files have not come home in time.
    fn overdue(&self, state: &State, job: &Job, now: TimeMs) -> Option<News> {
        let waited_s = now.since_s(job.ended?);
        match job.undelivered.as_ref()? {
            Undelivered::Due if job.is_returning() && waited_s >= self.settings.deliver_within_s => {
                let context = JobContext::new(state, JobKey::of(job), &self.settings);
                let why = self.jobs.with_job(job, |files| files.why_overdue(context));
                Some(News::Kept(job.id, why.unwrap_or_else(|error| error.to_string())))
            }
            Undelivered::Kept(_) if waited_s >= KEPT_FOR.as_secs() => {
                Some(News::Failed(job.id, format!("its files have not come home within {KEPT_DAYS} days")))
            }
            _ => None,
        }
    }
}
