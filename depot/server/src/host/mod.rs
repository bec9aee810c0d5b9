//! Runs a controller's depot: from its folder, or from the store while it leads. [`moves`] takes it from one place to another.
//!
//! Each claim of the store gets a new [`Depot`], so nothing that a former one had in memory outlasts its claim.

mod moves;

use std::{
    convert::Infallible,
    io::{self, Read, Write},
    net::{Shutdown, TcpStream},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use gpun_core::{
    authz::Caller,
    depot::{DepotEvent, StoreClaim},
};
use gpun_depot::client::{BUFFER, refusal};
use gpun_host::log::Discard as _;
use gpun_proto::admission::ConnectionPermit;
use parking_lot::Mutex;
use tokio::{runtime::Handle, time::sleep};

use crate::{
    CHECK_INTERVAL, ClusterLink, Depot,
    catalog::{ADOPT, Catalogs, Loss, explain, objects::Objects, read_mark, write_mark},
    clock_now,
    files::{Files, if_found},
    recall::{Recall, ReleasedCopy},
    session,
    settings::{CurrentSettings, Settings},
    store::BlobStore,
};

/// How often the host looks whether it should serve.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How often changes that nobody has flushed are committed, and the store is checked.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// The pause after the store could not be opened, or a move has failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The pause after a depot has closed itself because its store fails. The next one would soon do the same.
const REOPEN_AFTER: Duration = Duration::from_secs(15);

/// How long the requests of a client that has been refused are read.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) const NO_LEADER: &str = "the depot is waiting for the leader to open its store";
const ANOTHER_LEADS: &str = "another controller has begun to lead";

/// The depot of a controller. Only one controller serves at a time, and the others pass their connections on to it.
pub struct DepotHost {
    cluster: Arc<dyn ClusterLink>,
    folder: PathBuf,
    settings: CurrentSettings,
    /// The bytes of the folder's disk that are left to the cluster's state.
    keep_free: u64,
    runtime: Handle,
    current: Mutex<Result<Arc<Depot>, Closed>>,
    /// Is held while this controller makes claims.
    opening: Mutex<()>,
    primary_heard: Mutex<Instant>,
    has_threads: AtomicBool,
    /// The last check has found the store that has the depot.
    reaches_store: AtomicBool,
}

/// Why a controller serves nobody.
#[derive(Clone)]
enum Closed {
    NoLeader,
    /// This many bytes have arrived.
    Moving(u64),
    /// Only root is told the reason, because the store's words may name the site's key.
    StoreFails(String),
}

impl DepotHost {
    /// Creates a controller's depot, and writes nothing yet.
    pub fn new(cluster: Arc<dyn ClusterLink>, cluster_folder: &Path, settings: Settings, keep_free: u64) -> Arc<Self> {
        let folder = settings.folder.clone().unwrap_or_else(|| cluster_folder.join("depot"));
        let host = Self {
            cluster,
            folder,
            settings: CurrentSettings::new(settings),
            keep_free,
            runtime: Handle::current(),
            current: Mutex::new(Err(Closed::Moving(0))),
            opening: Mutex::default(),
            primary_heard: Mutex::new(Instant::now()),
            has_threads: false.into(),
            reaches_store: false.into(),
        };
        if host.may_serve_folder() {
            host.serve_folder();
        }
        Arc::new(host)
    }

    fn serve_folder(&self) {
        self.serve_from(BlobStore::new(self.folder.clone(), 0, self.keep_free));
    }

    fn serve_from(&self, store: BlobStore) {
        let _entered = self.runtime.enter();
        let mut current = self.current.lock();
        let settings = Settings::clone(&self.settings.get());
        let depot = Depot::new(self.cluster.clone(), store, settings.clone());
        depot.set_settings(settings);
        *current = Ok(depot);
    }

    pub(crate) fn depot(&self) -> Option<Arc<Depot>> {
        self.current.lock().clone().ok()
    }

    fn close(&self, why: Closed) {
        let former = std::mem::replace(&mut *self.current.lock(), Err(why));
        if let Ok(depot) = former {
            depot.close();
        }
    }

    /// Replaces the settings. The folder stays as it was at the start.
    pub fn set_settings(&self, settings: Settings) {
        let current = self.current.lock();
        let has_other_store = self.settings.get().store_location() != settings.store_location();
        self.settings.set(settings.clone());
        if let Ok(depot) = &*current {
            depot.moving.lock().take_if(|_| has_other_store);
            depot.set_settings(settings);
        }
    }

    /// Returns the address of the member that serves the depot, if that is another.
    pub fn primary_elsewhere(&self) -> Option<String> {
        self.cluster.primary_elsewhere()
    }

    /// Returns once the member at this address no longer serves the depot. One that is cut off closes no connection.
    pub async fn has_moved_from(&self, address: &str) {
        while self.primary_elsewhere().as_deref() == Some(address) {
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Starts the threads that keep the depot's store, once the settings name one. They run until the process ends.
    pub fn start(self: &Arc<Self>) -> io::Result<()> {
        if self.settings.get().store_location().is_none() || self.has_threads.swap(true, Ordering::SeqCst) {
            return Ok(());
        }
        self.repeat(|host| if host.step().is_ok() { POLL_INTERVAL } else { RETRY_INTERVAL })?;
        self.repeat(|host| if host.gather_files().is_ok() { POLL_INTERVAL } else { RETRY_INTERVAL })?;
        self.repeat(|host| {
            host.check_store();
            RETRY_INTERVAL
        })?;
        self.repeat(|host| {
            host.catalogs().inspect(|catalogs| catalogs.keep_up());
            UPKEEP_INTERVAL
        })
    }

    /// Notices a store that hangs, or has left or come back while nobody uses it.
    pub(crate) fn check_store(&self) {
        let reached = match self.catalogs() {
            Some(catalogs) => self.check_served_store(&catalogs),
            None => {
                self.vouch_for_store().log_err();
                self.finds_mark()
            }
        };
        self.reaches_store.store(matches!(reached, Ok(true)), Ordering::SeqCst);
        reached.log_err();
    }

    /// Has the store opened again if it has new keys that work, or has lost its mark and may be given an order to adopt.
    fn check_served_store(&self, catalogs: &Catalogs) -> io::Result<bool> {
        let has_new_keys =
            self.settings.get().has_new_options(catalogs.objects()) && matches!(self.finds_mark(), Ok(true));
        let checked = if has_new_keys { Ok(()) } else { catalogs.check_mark() };
        if has_new_keys || catalogs.has_lacked_mark() {
            self.close(Closed::NoLeader);
        }
        checked.map(|()| true)
    }

    fn finds_mark(&self) -> io::Result<bool> {
        let Some(claim) = self.cluster.state().store_claim() else { return Ok(true) };
        Ok(read_mark(&self.settings.get().open_store_of(claim.cluster)?)? == Some(claim.cluster))
    }

    /// Returns true if the depot is in a store that this controller does not reach, so that it could not serve it.
    pub fn lacks_store(&self) -> bool {
        self.cluster.state().store_claim().is_some() && !self.reaches_store.load(Ordering::SeqCst)
    }

    /// Starts a thread that runs a task, and pauses for as long as that returns, for ever.
    fn repeat(self: &Arc<Self>, task: fn(&Self) -> Duration) -> io::Result<()> {
        let host = self.clone();
        thread::Builder::new().name("depot-store".to_owned()).spawn(move || {
            loop {
                thread::sleep(task(&host));
            }
        })?;
        Ok(())
    }

    fn catalogs(&self) -> Option<Arc<Catalogs>> {
        self.depot()?.store.catalogs.clone()
    }

    /// Checks on the jobs that wait for the depot, for ever.
    pub async fn run(self: Arc<Self>) {
        for check in 1..u64::MAX {
            match self.depot() {
                Some(depot) => depot.check_jobs(check).await,
                None => sleep(CHECK_INTERVAL).await,
            }
        }
    }

    /// Serves a connection on a thread of its own.
    pub fn serve(&self, stream: tokio::net::UnixStream, caller: Caller, pass: ConnectionPermit) -> io::Result<()> {
        let stream = stream.into_std()?;
        let current = self.current.lock().clone();
        let depot = current.map_err(|closed| self.describe(closed, &caller));
        thread::Builder::new().name("depot".to_owned()).spawn(move || {
            let Err(error) = match depot {
                Ok(depot) => session::serve(&depot, &stream, caller),
                Err(why) => refuse(&stream, &why),
            };
            tracing::debug!(%error, "a connection to the depot ended");
            drop(pass);
        })?;
        Ok(())
    }

    fn describe(&self, closed: Closed, caller: &Caller) -> String {
        match closed {
            _ if self.settings.get().store_location().is_none() => lacks_setting(self.cluster.own_number()),
            Closed::NoLeader => NO_LEADER.to_owned(),
            Closed::Moving(0) => "the depot is moving into its store".to_owned(),
            Closed::Moving(bytes) => format!("the depot is moving into its store, {} so far", gpun_depot::size(bytes)),
            Closed::StoreFails(why) if session::may_see_store_problem(caller) => {
                format!("controller {} cannot open its store: {why}", self.cluster.own_number())
            }
            Closed::StoreFails(_) => "the depot cannot open its store; `gpun status` shows root the reason".to_owned(),
        }
    }

    /// Gives a bulk connection to the session that was offered `token`.
    pub fn accept_bulk(&self, token: &[u8; 32], stream: TcpStream, pass: ConnectionPermit) -> io::Result<()> {
        self.depot().ok_or(io::ErrorKind::PermissionDenied)?.accept_bulk(token, stream, pass)
    }

    /// Opens or closes the store, or moves the folder into it, if that is due.
    pub(crate) fn step(&self) -> io::Result<()> {
        let _opening = self.opening.lock();
        let state = self.cluster.state();
        let Some(claim) = state.store_claim() else {
            return self.enter_store(&state).inspect_err(|error| self.note_failure(error));
        };
        if !self.cluster.leads() {
            self.close(Closed::NoLeader);
            return Ok(());
        }
        if self.catalogs().is_some_and(|open| open.claim() == claim && open.check_open().is_ok()) {
            return Ok(());
        }
        let has_given_up = |closed: &Arc<Catalogs>| closed.claim() == claim;
        if let Some(why) = self.catalogs().filter(has_given_up).and_then(|closed| closed.objects().problem()) {
            self.close(Closed::StoreFails(why));
            thread::sleep(REOPEN_AFTER);
            return Ok(());
        }
        if self.depot().is_some() {
            self.close(Closed::NoLeader);
        }
        self.open_store(claim).inspect_err(|error| self.note_failure(error))
    }

    /// Brings into `store` what a depot that serves still has in a released copy, or in `former_store`.
    pub(crate) fn gather_files(&self) -> io::Result<()> {
        let Some(depot) = self.depot() else { return Ok(()) };
        let Some(catalogs) = depot.store.catalogs.as_ref().filter(|_| depot.check_open().is_ok()) else {
            return Ok(());
        };
        let recall = depot.store.recall.lock().clone();
        if let Some(recall) = recall {
            // The store's failures are shown and logged where they occur.
            recall.finish(&depot)?;
        }
        if self.settings.get().store_location().is_none_or(|wanted| wanted == catalogs.objects().location) {
            return Ok(());
        }
        self.change_store(catalogs).inspect_err(|error| self.note_failure(error))
    }

    /// Shows and logs why the store is not in use.
    fn note_failure(&self, error: &io::Error) {
        let why = error.to_string();
        if [ANOTHER_LEADS, moves::NO_LONGER_WANTED].contains(&why.as_str()) {
            return tracing::debug!(why, "leaving the depot's store alone");
        }
        let former = match &mut *self.current.lock() {
            Ok(depot) => self.show_move(depot, |shown| std::mem::replace(&mut shown.problem, why.clone())),
            Err(closed) => match std::mem::replace(closed, Closed::StoreFails(why.clone())) {
                Closed::StoreFails(former) => former,
                _ => String::new(),
            },
        };
        if former.is_empty() {
            tracing::error!(why, "cannot open the depot's store; retrying");
        }
    }

    fn open_store(&self, latest: StoreClaim) -> io::Result<()> {
        let objects = self.settings.get().open_store_of(latest.cluster)?;
        let opened = || {
            let (claim, loss) = self.claim(&objects, self.next_claim(latest, latest.cluster))?;
            let catalogs = Arc::new(Catalogs::load(objects.clone(), claim, Some(self.cluster.clone()), loss)?);
            if loss == Loss::Accepted {
                // The order stays until the log names what has been adopted.
                catalogs.flush_all()?;
                objects.delete([ADOPT.to_owned()])?;
            }
            let store = BlobStore::with_catalogs(catalogs.clone());
            if let Some(copy) = ReleasedCopy::open(&objects, claim.cluster)? {
                *store.recall.lock() = Some(Arc::new(Recall::begin(copy, catalogs)?));
            }
            objects.log_failures();
            Ok(store)
        };
        self.serve_from(opened().map_err(|error| explain(&objects, error))?);
        tracing::info!(store = objects.location, "serving the depot from its store");
        Ok(())
    }

    fn next_claim(&self, latest: StoreClaim, cluster: u64) -> StoreClaim {
        StoreClaim::after(Some(latest), self.cluster.own_number(), cluster, clock_now())
    }

    /// Puts a claim into the log, if the store has the cluster's mark or the order to adopt it.
    fn claim(&self, objects: &Objects, claim: StoreClaim) -> io::Result<(StoreClaim, Loss)> {
        if is_to_be_adopted(objects)? {
            let claim = claim.in_new_epoch();
            self.put_into_log(claim)?;
            tracing::warn!(store = objects.location, "adopting the depot that the store has");
            return write_mark(objects, claim.cluster).map(|()| (claim, Loss::Accepted));
        }
        if read_mark(objects)? != Some(claim.cluster) {
            return Err(moves::explain_other_mark(objects));
        }
        self.put_into_log(claim).map(|()| (claim, Loss::Refused))
    }

    /// Returns once this member's state has the claim, and so all commits of the former ones.
    fn put_into_log(&self, claim: StoreClaim) -> io::Result<()> {
        let holds =
            self.cluster.propose(&DepotEvent::ClaimStore(claim))? && self.cluster.state().store_claim() == Some(claim);
        if holds { Ok(()) } else { Err(io::Error::other(ANOTHER_LEADS)) }
    }
}

/// Answers a client's first request with a refusal. A socket that is closed with unread bytes would lose that answer.
fn refuse(mut stream: &UnixStream, why: &str) -> io::Result<Infallible> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(REFUSAL_TIMEOUT))?;
    stream.write_all(&refusal(why))?;
    stream.shutdown(Shutdown::Write)?;
    io::copy(&mut stream.take(BUFFER as u64), &mut io::sink())?;
    Err(io::Error::other(why))
}

pub(crate) fn lacks_setting(controller: u64) -> String {
    format!("the depot is in a store, but controller {controller} lacks `store` in [depot] of its gpunion.toml")
}

fn is_to_be_adopted(objects: &Objects) -> io::Result<bool> {
    Ok(if_found(objects.get(ADOPT))?.is_some())
}
