//! The depot: images of registries, workspaces, and the output and checkpoints of sealed jobs. The controller with the lowest number
//! keeps it, whichever leads. It reads the replicated state, and tells the leader what it has ([`News`]).
//!
//! | module | duty |
//! | --- | --- |
//! | [`session`] | one connection: who may ask for what |
//! | [`images`], [`registry`] | images, and where they come from |
//! | [`jobs`] | what a job has written, and what of it is at home |
//! | [`shelf`] | the files, users' quotas, and what nobody needs any more |
//! | [`settings`] | `[depot]` of `gpunion.toml` |

mod images;
mod jobs;
mod registry;
mod session;
pub mod settings;
mod shelf;

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use gpun_core::{
    State, TimeMs,
    command::Act,
    depot::{News, Undelivered},
    job::Job,
};
use gpun_proto::{admission::Pass, encode, known::User, pb};
use gpun_raft_store::{Member, Store};
use tokio::{runtime::Handle, task::spawn_blocking, time::timeout};

use self::{images::Images, jobs::Jobs, settings::Settings, shelf::Shelf};
use crate::log::{app::App, propose::clock_now};

/// Between two looks at the jobs that wait for it.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// After so many looks, what nobody needs is removed.
const SWEEP_EVERY: u64 = 600;

/// Files that nobody fetches are kept for so many days.
const KEPT_DAYS: u64 = 14;

/// The depot, on any member. Only the keeper's is used.
pub struct Depot {
    store: Store<App>,
    cluster: PathBuf,
    own: Member,
    settings: Settings,
    shelf: Arc<Shelf>,
    images: Arc<Images>,
    jobs: Jobs,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Depot {
    /// Of the member `own`. Nothing is written yet; `keep_free` bytes of its disk are left to the cluster's state.
    pub fn new(store: Store<App>, cluster: &Path, own: Member, settings: Settings, keep_free: u64) -> Arc<Self> {
        let folder = settings.folder.clone().unwrap_or_else(|| cluster.join("depot"));
        let shelf = Arc::new(Shelf::new(folder, settings::bytes(settings.user_gib), keep_free));
        let images = Arc::new(Images::new(shelf.clone(), settings.clone(), Handle::current()));
        Arc::new(Self {
            store,
            cluster: cluster.to_owned(),
            own,
            settings,
            jobs: Jobs::new(shelf.clone()),
            shelf,
            images,
        })
    }

    /// The address of the member that keeps the depot, if that is another.
    pub fn elsewhere(&self) -> Option<String> {
        let lowest = self.store.status().members.into_iter().map(|one| one.member).min_by_key(|one| one.node_id);
        lowest.filter(|lowest| lowest.node_id != self.own.node_id).map(|lowest| lowest.addr)
    }

    /// Serves a connection on a thread of its own.
    ///
    /// # Errors
    /// There is none.
    pub fn attend(self: Arc<Self>, stream: tokio::net::UnixStream, user: User, pass: Pass) -> io::Result<()> {
        let stream = stream.into_std()?;
        let serve = move || {
            let Err(error) = session::serve(&self, &stream, user);
            tracing::debug!(%error, "a connection to the depot ended");
            drop(pass);
        };
        std::thread::Builder::new().name("depot".to_owned()).spawn(serve).map(drop)
    }

    /// Looks after the jobs that wait for it, for ever.
    pub async fn run(self: Arc<Self>) {
        for look in 1.. {
            let _ = timeout(LOOK_EVERY, self.images.ended.notified()).await;
            let state = self.state();
            let has_work = state.awaiting_images().next().is_some() || state.undelivered().next().is_some();
            if (has_work || look % SWEEP_EVERY == 0) && self.elsewhere().is_none() {
                let depot = self.clone();
                let _ = spawn_blocking(move || depot.look_after(&state, look % SWEEP_EVERY == 0)).await;
            }
        }
    }

    fn look_after(&self, state: &State, sweeps: bool) {
        let late = state.undelivered().filter_map(|job| overdue(job, clock_now(), self.settings.deliver_within_s));
        if let Err(error) = self.images.news(state).into_iter().chain(late).try_for_each(|news| self.tell(&news)) {
            tracing::debug!(%error, "the leader has not heard the depot");
        }
        if sweeps {
            self.jobs.forget_all_but(state);
            if let Err(error) = self.shelf.sweep(state).and_then(|()| self.images.sweep(state)) {
                tracing::warn!(%error, "what nobody needs cannot be removed from the depot");
            }
        }
    }

    fn state(&self) -> State {
        self.store.view().view.clone()
    }

    /// Returns when it is in the log.
    fn tell(&self, news: &News) -> io::Result<()> {
        let request = pb::ActRequest { act: encode(&Act::Depot(news.clone())) };
        let told =
            gpun_proto::peers::ask(&self.cluster, std::slice::from_ref(&self.own.addr), |quick| quick.act(&request));
        told.map(drop).map_err(|error| io::Error::new(io::ErrorKind::TimedOut, error.to_string()))
    }
}

/// What becomes of a job whose files have been in the depot for too long.
fn overdue(job: &Job, now: TimeMs, within_s: u64) -> Option<News> {
    let (waited_s, porter) = (now.since_s(job.ended?), &job.spec.workspace.as_ref()?.porter);
    match job.undelivered.as_ref()? {
        Undelivered::Due if job.is_returning() && waited_s >= within_s => {
            Some(News::Kept(job.id, format!("{porter} has not taken them")))
        }
        Undelivered::Kept(_) if waited_s >= KEPT_DAYS * 86_400 => {
            Some(News::Failed(job.id, format!("nobody has fetched its files for {KEPT_DAYS} days")))
        }
        _ => None,
    }
}
