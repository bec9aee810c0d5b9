//! Keeps a copy of the depot in a folder or a bucket (`[depot] copy`), from which a lost depot is filled again.
//!
//! The copy has users' files, and jobs' records, contents and checkpoints ([`layout`]). Images of registries are
//! fetched again instead. No request waits for the copy to be written.
//!
//! | module | duty |
//! | --- | --- |
//! | [`fencing_token`] | whose the copy is, and whether the depot's folder has all that the copy has |
//! | [`recall`] | fetches what the folder lacks, first that which a request needs |
//! | [`reader`] | fetches single files that a running depot has lost |
//! | [`session`], [`pass`], [`prune`] | write to the copy, and later remove from it |
//! | [`remote`] | the transfers |
//!
//! Nothing is written to the copy or removed from it until the folder has all of it. So an empty or outdated folder
//! cannot erase it.

mod fencing_token;
mod layout;
mod pass;
mod prune;
mod reader;
mod recall;
mod remote;
mod session;

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, Instant, SystemTime},
};

use gpun_core::{State, TimeMs, depot::DepotPrimary, version};
use gpun_depot::error::DepotError;
use gpun_proto::pb::DepotCopyState;
use nix::unistd::{AccessFlags, access};
use parking_lot::Mutex;

use self::{
    fencing_token::{FencingToken, TOKEN_KEY},
    reader::CopyAccess,
    recall::RecallRun,
    remote::Remote,
    session::CopySession,
};
#[cfg(test)]
pub use self::{pass::UserMemory, session::QueuedUser};
pub use self::{recall::Recall, remote::in_parallel};
use super::{Depot, files::in_folder, settings::Settings};
use crate::clock_now;

/// How often the threads of this module look for work.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The pause after the copy could not be opened.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// A primary that hands the depot over keeps serving until its copy lags by less than this.
const PAUSE_BELOW_LAG_MS: u64 = 10_000;

/// How long a primary that hands the depot over waits for its removal before it serves again.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// The time that requests get to finish after a pause has begun.
const LAST_REQUESTS_MS: u64 = 1000;

/// A controller's right to serve the depot.
#[derive(Clone, Copy)]
struct Lease {
    /// See [`DepotPrimary::term`].
    term: u64,
    until: Instant,
    /// The lease also ends by the wall clock, because an [`Instant`] does not advance in a suspended machine.
    until_by_wall_clock: SystemTime,
}

impl Lease {
    fn is_valid(&self) -> bool {
        Instant::now() < self.until && SystemTime::now() < self.until_by_wall_clock
    }
}

/// A time in which the depot serves nobody, so that its copy becomes complete.
#[derive(Clone, Copy)]
struct Pause {
    since: TimeMs,
    until: Instant,
}

#[derive(Default)]
struct CopyStatus {
    lease: Option<Lease>,
    /// The term for which the depot's folder has been made ready.
    prepared_term: Option<u64>,
    pause: Option<Pause>,
    is_recalling: bool,
    /// The copy has all that the depot had at this time.
    complete: Option<TimeMs>,
    problem: Option<String>,
}

/// Fails unless this machine reaches the copy that `primary` has claimed. It blocks, and writes nothing.
pub fn verify_copy(settings: &Settings, primary: DepotPrimary) -> io::Result<()> {
    let location = settings.copy.as_deref().ok_or(io::ErrorKind::NotFound)?;
    let token = if let Some(options_file) = &settings.copy_options_file {
        FencingToken::read_remote(&Remote::open_bucket(location, options_file)?)?
    } else {
        access(location, AccessFlags::W_OK)?;
        FencingToken::read_local(&Path::new(location).join(TOKEN_KEY))?
    };
    match token {
        Some(token) if token.term >= primary.term => token.check_claim(primary),
        _ => Err(io::Error::other(format!(
            "controller {}, which keeps the depot, has not written to it",
            primary.controller
        ))),
    }
}

/// The copy of one controller's depot. It also decides whether that controller may serve the depot now.
pub struct Copier {
    location: String,
    options_file: Option<PathBuf>,
    /// The depot's folder.
    root: PathBuf,
    status: Mutex<CopyStatus>,
}

impl Copier {
    /// Returns `None` if the settings name no copy. Nothing is read or written yet.
    pub fn new(settings: &Settings, root: PathBuf) -> Option<Self> {
        let location = settings.copy.clone()?;
        Some(Self { location, options_file: settings.copy_options_file.clone(), root, status: Mutex::default() })
    }

    fn token_path(&self) -> PathBuf {
        self.root.join(TOKEN_KEY)
    }

    /// Lets this controller serve the depot until that time, unless the term ends before.
    pub fn grant_lease(&self, term: u64, until: Instant) {
        let left = until.saturating_duration_since(Instant::now());
        let Some(until_by_wall_clock) = SystemTime::now().checked_add(left) else { return };
        self.status.lock().lease = Some(Lease { term, until, until_by_wall_clock });
    }

    /// Returns the state's record of the primary, if this controller has a lease for it.
    fn lease_holder(&self, state: &State) -> Option<DepotPrimary> {
        let lease = self.status.lock().lease.filter(Lease::is_valid)?;
        state.depot_primary().filter(|primary| primary.term == lease.term)
    }

    /// Fails if this controller has lost its lease, or the depot its folder.
    fn check_lease(&self, state: &State, primary: DepotPrimary) -> io::Result<()> {
        if self.lease_holder(state) != Some(primary) {
            return Err(io::Error::other("this controller is not sure that it still keeps the depot"));
        }
        if !self.token_path().exists() {
            return Err(io::Error::other("the depot's folder has been lost"));
        }
        Ok(())
    }

    /// Fails with `Unavailable` unless the depot may serve a request or report to the leader now.
    pub fn check_open(&self, state: &State) -> Result<(), DepotError> {
        // Until a primary is recorded, nobody can take the depot over.
        let Some(primary) = state.depot_primary() else { return Ok(()) };
        let checked = self.check_lease(state, primary);
        let status = self.status.lock();
        let why = match checked {
            Err(error) => error.to_string(),
            Ok(()) if status.prepared_term != Some(primary.term) => "the depot is reading its copy".to_owned(),
            Ok(()) if status.pause.is_some_and(|pause| Instant::now() < pause.until) => {
                "the depot is moving to another controller".to_owned()
            }
            Ok(()) => return Ok(()),
        };
        Err(DepotError::Unavailable(why))
    }

    /// Fills in what `gpun status` shows of the copy.
    pub fn describe(&self, state: &State, shown: &mut DepotCopyState) {
        let status = self.status.lock();
        shown.location.clone_from(&self.location);
        shown.complete_ms = status.complete.map(|complete| complete.0);
        shown.is_recalling = status.is_recalling;
        // During a recall the last problem is one that has passed.
        if !status.is_recalling {
            shown.problem = status.problem.clone().unwrap_or_default();
        }
        if state.depot_primary().is_none() && state.entry_version() < version::PROJECTS {
            shown.problem = "it begins when all controllers run this version".to_owned();
        }
    }

    /// Advances the handover of the depot, and returns true once the depot has stopped and the copy is complete.
    pub fn hand_over(&self) -> bool {
        let mut status = self.status.lock();
        let now = clock_now();
        let (Some(complete), None) = (status.complete, &status.problem) else { return false };
        let since = match status.pause {
            Some(pause) if Instant::now() < pause.until => pause.since,
            _ if now.0.saturating_sub(complete.0) < PAUSE_BELOW_LAG_MS => now,
            _ => return false,
        };
        status.pause = Some(Pause { since, until: Instant::now() + PAUSE_MAX });
        complete.0 >= since.0.saturating_add(LAST_REQUESTS_MS)
    }

    /// Notes why the copy does not advance, or that it does. Each change is logged.
    fn set_problem(&self, problem: Option<String>) {
        let mut status = self.status.lock();
        match (&status.problem, &problem) {
            (None, Some(why)) => tracing::warn!(why, "cannot update the depot's copy; retrying"),
            (Some(_), None) => tracing::info!("the depot's copy is being updated again"),
            _ => {}
        }
        status.problem = problem;
    }

    /// Keeps the copy up to date whenever this controller keeps the depot. This never returns.
    pub fn run(&self, depot: &Depot) {
        // A controller that does not keep the depot would otherwise notice a bad file only when it takes over.
        if let Some(file) = &self.options_file {
            remote::warn_about_options(file);
        }
        loop {
            let Some(primary) = self.lease_holder(&depot.cluster.state()) else {
                thread::sleep(POLL_INTERVAL);
                continue;
            };
            match self.open(depot, primary) {
                Ok(session) => session.run(),
                Err(error) => {
                    self.set_problem(Some(error.to_string()));
                    thread::sleep(RETRY_INTERVAL);
                }
            }
        }
    }

    /// Claims the copy, and returns once the depot's folder has all that the copy has.
    ///
    /// The depot serves from the moment at which it knows what the copy has, or that the copy cannot be reached.
    pub fn open<'a>(&'a self, depot: &'a Depot, primary: DepotPrimary) -> io::Result<CopySession<'a>> {
        let local = self.prepare_folder(depot, primary)?;
        let claimed = self.claim(depot, primary, local);
        self.status.lock().prepared_term = Some(primary.term);
        let (remote, token, recall) = claimed?;
        if let Some(recall) = recall {
            let recalled = recall.finish(depot, &|| self.check_lease(&depot.cluster.state(), primary));
            depot.store.recall.set(None);
            self.status.lock().is_recalling = false;
            recalled?;
        }
        self.check_lease(&depot.cluster.state(), primary)?;
        token.write_local(&self.token_path())?;
        self.set_problem(None);
        Ok(CopySession::new(depot, self, primary, remote, token))
    }

    /// Drops what the depot remembers of an earlier term or of a folder that is lost. Returns the folder's fencing
    /// token.
    fn prepare_folder(&self, depot: &Depot, primary: DepotPrimary) -> io::Result<FencingToken> {
        let path = self.token_path();
        let found = FencingToken::read_local(&path)?;
        let is_prepared = self.status.lock().prepared_term == Some(primary.term);
        if let Some(token) = found
            && is_prepared
        {
            return Ok(token);
        }
        self.status.lock().prepared_term = None;
        depot.jobs.reread_records()?;
        let Some(token) = found else {
            in_folder(&path, || FencingToken::default().write_local(&path))?;
            return Ok(FencingToken::default());
        };
        // A folder that was in use in this term need not wait for the copy.
        if token.term == primary.term {
            self.status.lock().prepared_term = Some(primary.term);
        }
        Ok(token)
    }

    /// Puts a new fencing token into the copy. If the folder had another fencing token than the copy, this also begins
    /// a recall.
    fn claim(
        &self,
        depot: &Depot,
        primary: DepotPrimary,
        local: FencingToken,
    ) -> io::Result<(Arc<Remote>, FencingToken, Option<Arc<RecallRun>>)> {
        let access = &depot.store.recall.access;
        *access.lock() = CopyAccess::Unreachable;
        let remote = Arc::new(Remote::open(&self.location, self.options_file.as_deref(), &self.root)?);
        let found = FencingToken::read_remote(&remote)?;
        if let Some(found) = found
            && let Err(refusal) = found.check_claim(primary)
        {
            *access.lock() = CopyAccess::Absent;
            return Err(refusal);
        }
        *access.lock() = CopyAccess::Open { remote: remote.clone(), root: self.root.clone() };
        // Reading the fencing token may have outlasted the lease.
        self.check_lease(&depot.cluster.state(), primary)?;
        let token = FencingToken::new(primary);
        token.write_remote(&remote)?;
        if found == Some(local) {
            return Ok((remote, token, None));
        }
        if found.is_none() && local != FencingToken::default() {
            tracing::warn!(copy = %self.location, "the depot's copy has vanished, and is made again");
        }
        let recall = Arc::new(RecallRun::begin(&depot.store, remote.clone(), self.root.clone())?);
        depot.store.recall.set(Some(recall.clone()));
        let mut status = self.status.lock();
        // A copy without a fencing token is new or was lost, so it is shown as incomplete, and not as the depot's
        // source.
        status.is_recalling = found.is_some();
        status.complete = None;
        Ok((remote, token, Some(recall)))
    }
}
