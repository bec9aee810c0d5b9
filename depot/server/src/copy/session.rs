//! A time in which the depot's folder has all that the copy has, so that the copy may be written.
//!
//! Each user's files are copied by [passes](super::pass) of their own, so a large upload delays only its user's jobs.
//! The session ends when the controller loses its lease or its folder, or somebody else has written to the copy.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use gpun_core::{TimeMs, depot::DepotPrimary};
use parking_lot::Mutex;

use super::{Copier, POLL_INTERVAL, fencing_token::FencingToken, pass::UserMemory, remote::Remote};
use crate::{Depot, clock_now};

/// The time between two passes over the files of a user who writes.
const PASS_INTERVAL: Duration = Duration::from_secs(1);

/// How many users' files are copied at once.
const USERS_AT_ONCE: usize = 4;

/// How often the copy's fencing token is checked. That also shows whether the copy can be reached.
const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The time between two prunings of a user's objects. An object is removed by the second that finds it unneeded.
const PRUNE_INTERVAL: Duration = Duration::from_secs(600);

/// A user who waits for the next pass.
pub struct QueuedUser {
    memory: UserMemory,
    due: Instant,
    pruned: Option<Instant>,
    /// The store's count of the user's writes before the last whole pass.
    copied_writes: Option<u64>,
}

impl QueuedUser {
    pub fn new(uid: u32) -> Self {
        Self { memory: UserMemory::new(uid), due: Instant::now(), pruned: None, copied_writes: None }
    }
}

#[derive(Default)]
struct UserProgress {
    /// The copy has all that the user had at this time.
    complete: Option<TimeMs>,
    problem: Option<String>,
}

pub struct CopySession<'a> {
    pub(super) depot: &'a Depot,
    pub(super) copier: &'a Copier,
    pub(super) remote: Arc<Remote>,
    primary: DepotPrimary,
    /// The fencing token that this session has written last.
    token: Mutex<FencingToken>,
    is_over: AtomicBool,
    queue: Mutex<VecDeque<QueuedUser>>,
    progress: Mutex<BTreeMap<u32, UserProgress>>,
}

impl<'a> CopySession<'a> {
    pub(super) fn new(
        depot: &'a Depot,
        copier: &'a Copier,
        primary: DepotPrimary,
        remote: Arc<Remote>,
        token: FencingToken,
    ) -> Self {
        Self {
            depot,
            copier,
            remote,
            primary,
            token: Mutex::new(token),
            is_over: AtomicBool::new(false),
            queue: Mutex::default(),
            progress: Mutex::default(),
        }
    }

    /// Fails once the session is over. Each write to the copy asks first.
    pub(super) fn check(&self) -> io::Result<()> {
        if self.is_over.load(Ordering::SeqCst) {
            return Err(io::Error::other("the copy is being compared with the depot again"));
        }
        let checked = self.copier.check_lease(&self.depot.cluster.state(), self.primary);
        checked.inspect_err(|_| self.is_over.store(true, Ordering::SeqCst))
    }

    /// Ends the session. The next one begins with a recall, because the fencing tokens then differ.
    pub(super) fn end_for_recall(&self) -> io::Result<()> {
        let _token = self.token.lock();
        self.is_over.store(true, Ordering::SeqCst);
        FencingToken::new(self.primary).write_local(&self.copier.token_path())
    }

    /// Ends the session unless both fencing tokens are `written`.
    fn check_tokens(&self, written: FencingToken) -> io::Result<()> {
        let tokens = [FencingToken::read_remote(&self.remote)?, FencingToken::read_local(&self.copier.token_path())?];
        if tokens != [Some(written); 2] {
            self.is_over.store(true, Ordering::SeqCst);
        }
        self.check()
    }

    /// Checks that the copy is still this session's, and renews both fencing tokens.
    pub(super) fn renew_tokens(&self) -> io::Result<()> {
        let mut token = self.token.lock();
        self.check_tokens(*token)?;
        let new = FencingToken::new(self.primary);
        new.write_remote(&self.remote)?;
        *token = new;
        self.check()?;
        new.write_local(&self.copier.token_path())
    }

    /// Copies until the session is over.
    pub(super) fn run(&self) {
        thread::scope(|scope| {
            for _ in 0..USERS_AT_ONCE {
                let spawned = thread::Builder::new().name("depot-copy".to_owned()).spawn_scoped(scope, || self.work());
                if let Err(error) = spawned {
                    tracing::warn!(%error, "cannot start a thread for the depot's copy; continuing with fewer");
                }
            }
            self.supervise();
        });
    }

    /// Queues the users who are new, and reports how far the copy is.
    fn supervise(&self) {
        let mut listed = None;
        let mut token_checked = Instant::now();
        let mut token_problem = None;
        while self.check().is_ok() {
            let now = clock_now();
            match self.queue_new_users(listed) {
                Ok(()) => {
                    listed = Some(now);
                    self.report(now, token_problem.as_ref());
                }
                // A user may be unknown, so the copy does not count as complete.
                Err(error) => self.copier.set_problem(Some(error.to_string())),
            }
            if token_problem.is_some() || token_checked.elapsed() > TOKEN_CHECK_INTERVAL {
                let token = self.token.lock();
                token_problem = self.check_tokens(*token).err().map(|error| error.to_string());
                token_checked = Instant::now();
            }
            thread::sleep(PASS_INTERVAL / 4);
        }
    }

    /// `listed` is when the users were last listed. One who is new had no files then.
    fn queue_new_users(&self, listed: Option<TimeMs>) -> io::Result<()> {
        let mut progress = self.progress.lock();
        for uid in self.depot.store.users()? {
            progress.entry(uid).or_insert_with(|| {
                self.queue.lock().push_front(QueuedUser::new(uid));
                UserProgress { complete: listed, problem: None }
            });
        }
        Ok(())
    }

    fn report(&self, listed: TimeMs, token_problem: Option<&String>) {
        let progress = self.progress.lock();
        // `None` is the least, so the result is unknown until each user has had a pass.
        let complete = progress.values().map(|user| user.complete).chain([Some(listed)]).min().flatten();
        if complete.is_some() {
            self.copier.status.lock().complete = complete;
        }
        let problem = token_problem.or_else(|| progress.values().find_map(|user| user.problem.as_ref()));
        self.copier.set_problem(problem.cloned());
    }

    fn work(&self) {
        while !self.is_over.load(Ordering::SeqCst) {
            let Some(mut user) = self.take_due_user() else {
                thread::sleep(POLL_INTERVAL);
                continue;
            };
            let problem = self.visit(&mut user).err().map(|error| error.to_string());
            self.progress.lock().entry(user.memory.uid).or_default().problem = problem;
            user.due = Instant::now() + PASS_INTERVAL;
            self.queue.lock().push_back(user);
        }
    }

    fn take_due_user(&self) -> Option<QueuedUser> {
        let mut queue = self.queue.lock();
        if queue.front()?.due <= Instant::now() { queue.pop_front() } else { None }
    }

    /// Copies what is new of a user, and prunes if that is due.
    pub fn visit(&self, user: &mut QueuedUser) -> io::Result<()> {
        let begun = clock_now();
        let writes = Some(self.depot.store.write_count(user.memory.uid));
        let is_pruning_due = user.pruned.is_none_or(|pruned| pruned.elapsed() > PRUNE_INTERVAL);
        let needs_pass = writes != user.copied_writes || is_pruning_due;
        // After a pass that has left a record out, the copy's older record still needs its files.
        if needs_pass && !self.copy_user(&mut user.memory)? {
            return Ok(());
        }
        user.copied_writes = writes;
        self.progress.lock().entry(user.memory.uid).or_default().complete = Some(begun);
        if is_pruning_due {
            user.pruned = Some(Instant::now());
            self.prune_user(&mut user.memory)?;
        }
        Ok(())
    }
}
