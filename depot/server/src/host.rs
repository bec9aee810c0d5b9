//! Runs a controller's depot: from its folder, or from the store while it leads. It also moves the one into the other.
//!
//! Each claim of the store gets a new [`Depot`], so nothing that a former one had in memory outlasts its claim.

use std::{
    convert::Infallible,
    fs,
    io::{self, Write},
    net::{Shutdown, TcpStream},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use gpun_core::{
    authz::Caller,
    depot::{DepotEvent, StoreClaim},
    version,
};
use gpun_depot::client::{BUFFER, refusal};
use gpun_host::file;
use gpun_proto::{admission::ConnectionPermit, pb::DepotStoreState};
use parking_lot::Mutex;
use tokio::{runtime::Handle, time::sleep};

use crate::{
    CHECK_INTERVAL, ClusterLink, Depot,
    catalog::{ADOPT, Catalogs, Loss, MARK, explain, import, objects::Objects, read_mark, write_mark},
    clock_now,
    files::{Files, if_found, in_folder},
    session,
    settings::{CurrentSettings, Settings},
    store::BlobStore,
};

/// How often the host looks whether it should serve.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How often changes that nobody has flushed are committed, and the store is checked.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// The pause after the store could not be opened, or the folder not be copied.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The folder is closed for the last pass once a pass takes no longer than this, or no longer gets much shorter.
const LAST_PASS_MAX: Duration = Duration::from_secs(2);

/// In the folder: it is being copied. The file holds [`StoreClaim::cluster`].
const MOVING_FILE: &str = "moving";

/// Likewise once the folder has been copied, and must not be served again.
const MOVED_FILE: &str = "moved";

/// How long the requests of a client that has been refused are read.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) const NO_LEADER: &str = "the depot is waiting for a leader to open its store";
const MOVING: &str = "the depot is moving into its store";

/// The depot of a controller. Only one controller serves at a time, and the others pass their connections on to it.
pub struct DepotHost {
    cluster: Arc<dyn ClusterLink>,
    folder: PathBuf,
    settings: CurrentSettings,
    /// The bytes of the folder's disk that are left to the cluster's state.
    keep_free: u64,
    runtime: Handle,
    current: Mutex<Result<Arc<Depot>, Closed>>,
}

/// Why a controller serves nobody.
#[derive(Clone)]
enum Closed {
    Because(&'static str),
    /// Only root is told the reason, because the store's words may name the site's key.
    StoreFails(String),
}

impl DepotHost {
    /// Creates a controller's depot, and writes nothing yet.
    pub fn new(cluster: Arc<dyn ClusterLink>, cluster_folder: &Path, settings: Settings, keep_free: u64) -> Arc<Self> {
        let folder = settings.folder.clone().unwrap_or_else(|| cluster_folder.join("depot"));
        let (settings, current) = (CurrentSettings::new(settings), Mutex::new(Err(Closed::Because(MOVING))));
        let host = Self { cluster, folder, settings, keep_free, runtime: Handle::current(), current };
        if !host.folder.join(MOVED_FILE).exists() {
            host.serve_from(BlobStore::new(host.folder.clone(), 0, keep_free));
        }
        Arc::new(host)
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

    /// Replaces the settings. The folder, the store and the copy stay as they were at the start.
    pub fn set_settings(&self, settings: Settings) {
        let current = self.current.lock();
        let Settings { store, store_options_file, .. } = Settings::clone(&self.settings.get());
        let settings = Settings { store, store_options_file, ..settings };
        self.settings.set(settings.clone());
        if let Ok(depot) = &*current {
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

    /// Starts the threads that keep the depot's store or its copy. They run until the process ends.
    pub fn start(self: &Arc<Self>) -> io::Result<()> {
        if self.settings.get().store.is_none() {
            return self.depot().map_or(Ok(()), |depot| depot.start_copying());
        }
        self.repeat(|host| if host.step().is_ok() { POLL_INTERVAL } else { RETRY_INTERVAL })?;
        self.repeat(|host| {
            host.catalogs().inspect(|catalogs| catalogs.keep_up());
            UPKEEP_INTERVAL
        })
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
            _ if self.settings.get().store.is_none() => lacks_setting(self.cluster.own_number()),
            Closed::Because(why) => why.to_owned(),
            Closed::StoreFails(why) if session::may_see_store_problem(caller) => {
                format!("cannot open its store: {why}")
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
        let state = self.cluster.state();
        let Some(claim) = state.store_claim() else {
            let is_due = self.cluster.keeps_folder() && state.entry_version() >= version::DEPOT_STORE;
            return if is_due { self.move_folder().inspect_err(|error| self.note_failure(error)) } else { Ok(()) };
        };
        if !self.cluster.leads() {
            self.close(Closed::Because(NO_LEADER));
            return Ok(());
        }
        if self.catalogs().is_some_and(|open| open.claim() == claim && open.check_open().is_ok()) {
            return Ok(());
        }
        if self.depot().is_some() {
            self.close(Closed::Because(NO_LEADER));
        }
        self.open_store(claim).inspect_err(|error| self.note_failure(error))
    }

    /// Shows and logs why the store is not in use.
    fn note_failure(&self, error: &io::Error) {
        let why = error.to_string();
        let former = match &mut *self.current.lock() {
            Ok(depot) => std::mem::replace(&mut self.import_state(depot).problem, why.clone()),
            Err(closed) => match std::mem::replace(closed, Closed::StoreFails(why.clone())) {
                Closed::StoreFails(former) => former,
                Closed::Because(_) => String::new(),
            },
        };
        if former.is_empty() {
            tracing::error!(why, "cannot open the depot's store; retrying");
        }
    }

    fn import_state<'a>(&self, depot: &'a Depot) -> parking_lot::MappedMutexGuard<'a, DepotStoreState> {
        let location = self.settings.get().store.clone().unwrap_or_default();
        let begun = DepotStoreState { location, is_moving: true, ..DepotStoreState::default() };
        parking_lot::MutexGuard::map(depot.import.lock(), |state| state.get_or_insert(begun))
    }

    fn open_store(&self, latest: StoreClaim) -> io::Result<()> {
        let objects = self.settings.get().open_store()?;
        let next = StoreClaim::after(Some(latest), self.cluster.own_number(), latest.cluster, clock_now());
        let (claimed, loss) = self.claim(&objects, next).map_err(|error| explain(&objects, error))?;
        let catalogs = Arc::new(Catalogs::load(objects, claimed, Some(self.cluster.clone()), loss)?);
        if loss == Loss::Accepted {
            // The order stays until the log names what has been adopted.
            let adopted = catalogs.flush_all().and_then(|()| catalogs.objects().delete([ADOPT.to_owned()]));
            adopted.map_err(|error| explain(catalogs.objects(), error))?;
        }
        self.serve_from(BlobStore::with_catalogs(catalogs));
        tracing::info!("serving the depot from its store");
        Ok(())
    }

    /// Puts a claim into the log, if the store has the cluster's mark or the order to adopt it.
    fn claim(&self, objects: &Objects, mut claim: StoreClaim) -> io::Result<(StoreClaim, Loss)> {
        let adopts = is_to_be_adopted(objects)?;
        if adopts {
            claim = claim.in_new_epoch();
        } else if read_mark(objects)? != Some(claim.cluster) {
            return Err(io::Error::other(format!(
                "{} is missing or another cluster's: check `store` in [depot] of gpunion.toml, and that a shared folder \
                 is mounted. If the store is lost, create the empty object {} to go on with what it has",
                objects.place_of(MARK),
                objects.place_of(ADOPT)
            )));
        }
        // Once this member's state has the claim, it has all commits of the former ones.
        if !self.cluster.propose(&DepotEvent::ClaimStore(claim))? || self.cluster.state().store_claim() != Some(claim) {
            return Err(io::Error::other("another controller has begun to lead"));
        }
        if adopts {
            tracing::warn!(store = objects.location, "adopting the depot that the store has");
            write_mark(objects, claim.cluster)?;
        }
        Ok((claim, if adopts { Loss::Accepted } else { Loss::Refused }))
    }

    /// Copies the folder into the store, and makes the first claim.
    fn move_folder(&self) -> io::Result<()> {
        let objects = self.settings.get().open_store()?;
        let [moving_file, moved_file] = [MOVING_FILE, MOVED_FILE].map(|name| self.folder.join(name));
        let moved = read_number(&moved_file)?;
        let cluster = moved.or(read_number(&moving_file)?).unwrap_or_else(rand::random);
        let first = StoreClaim::after(None, self.cluster.own_number(), cluster, clock_now());
        let moving = || {
            // Only the store that has got the folder's files ever gets the mark.
            if moved.is_some() || is_to_be_adopted(&objects)? {
                return Ok(());
            }
            check_unused(&objects, cluster)?;
            in_folder(&moving_file, || file::replace(&moving_file, cluster.to_string().as_bytes(), 0o600))?;
            write_mark(&objects, cluster)?;
            self.copy_and_close_folder(first)?;
            file::replace(&moved_file, cluster.to_string().as_bytes(), 0o600)
        };
        if let Err(error) = moving() {
            if self.depot().is_none() && !moved_file.exists() {
                self.serve_from(BlobStore::new(self.folder.clone(), 0, self.keep_free));
            }
            return Err(explain(&objects, error));
        }
        self.close(Closed::Because(MOVING));
        self.claim(&objects, first).map_err(|error| explain(&objects, error))?;
        tracing::info!(folder = %self.folder.display(), "the depot has moved into its store; its folder can be removed");
        Ok(())
    }

    fn copy_and_close_folder(&self, claim: StoreClaim) -> io::Result<()> {
        let catalogs = Catalogs::load(self.settings.get().open_store()?, claim, None, Loss::Accepted)?;
        let depot = self.depot().ok_or_else(|| io::Error::other(MOVING))?;
        let pass = || {
            let (begun, mut bytes) = (Instant::now(), 0);
            let copied = import::copy_folder(&self.folder, &catalogs, &mut |size| {
                bytes += size;
                let mut state = self.import_state(&depot);
                if bytes > state.moved_bytes {
                    state.moved_bytes = bytes;
                    state.problem.clear();
                }
            });
            copied.map_err(|error| explain(catalogs.objects(), error)).map(|()| begun.elapsed())
        };
        drop(self.import_state(&depot));
        let mut before = Duration::MAX;
        while let took = pass()?
            && took > LAST_PASS_MAX
            && took < before / 2
        {
            before = took;
        }
        self.close(Closed::Because(MOVING));
        pass()?;
        catalogs.close();
        Ok(())
    }
}

/// Answers a client's first request with a refusal. A socket that is closed with unread bytes would lose that answer.
fn refuse(mut stream: &UnixStream, why: &str) -> io::Result<Infallible> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(REFUSAL_TIMEOUT))?;
    stream.write_all(&refusal(why))?;
    stream.shutdown(Shutdown::Write)?;
    io::copy(&mut io::Read::take(stream, BUFFER as u64), &mut io::sink())?;
    Err(io::Error::other(why))
}

pub(crate) fn lacks_setting(controller: u64) -> String {
    format!("the depot is in a store, but controller {controller} lacks `store` in [depot] of its gpunion.toml")
}

fn read_number(path: &Path) -> io::Result<Option<u64>> {
    Ok(if_found(fs::read_to_string(path))?.map(|text| text.trim().parse().unwrap_or_default()))
}

fn is_to_be_adopted(objects: &Objects) -> io::Result<bool> {
    Ok(if_found(objects.get(ADOPT))?.is_some())
}

fn check_unused(objects: &Objects, cluster: u64) -> io::Result<()> {
    if read_mark(objects)?.is_none_or(|mark| mark == cluster) {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "it holds a depot already: give each cluster its own `store`. If this cluster was restored from a backup that \
         is older than that depot, create the empty object {} to use it in place of the folder",
        objects.place_of(ADOPT)
    )))
}
