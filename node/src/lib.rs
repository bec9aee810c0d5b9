//! What this node decides: events in, acts out. Pure: `gpund` carries the acts out, and the simulator runs the same
//! code over processes that are only told of.
//!
//! An act may have a result that matters, such as a launch that turns out to be impossible. It comes back as an event, before the
//! node is asked for its next acts.

pub mod agent;
mod former;
pub mod idle;
pub mod ledger;
pub mod memory;
pub mod phase;
pub mod policy;
pub mod reports;
pub mod shimlink;
pub mod told;

use std::collections::BTreeMap;

use gpun_core::TimeMs;
use gpun_core::command::{JobEvent, JobReport};
use gpun_core::desired::Desired;
use gpun_core::job::SignalScope;

use crate::agent::{Cause, Key, Stage};
use crate::idle::{Idleness, Work};
use crate::ledger::{Arrived, Ledger, Record, Saved};
use crate::phase::{ExitKind, ExitRecord};
use crate::reports::{Outbox, Said};
use crate::shimlink::{ShimCommand, Target};

/// The numbers of the signals that end a job, and of the one that lets it go on first.
const SIGKILL: i32 = 9;
const SIGTERM: i32 = 15;
const SIGCONT: i32 = 18;

/// A container that takes longer than this to be made is worth a word.
const SLOW_MS: u64 = 1_000;

/// The time, twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Now {
    /// The machine's boot clock, in milliseconds.
    pub boot_ms: u64,
    /// The node's wall clock.
    pub wall: TimeMs,
}

/// What happened. `L` is what a container is made from.
#[derive(Clone, Debug)]
pub enum Event<L> {
    /// A controller has taken this node in.
    Linked,
    /// The stream is gone.
    Unlinked,
    /// A controller has answered what was said at that time of the boot clock, or there was none that could start a job elsewhere.
    Answered(u64),
    /// Reports up to this message are in the replicated log.
    Taken(u64),
    /// What this node shall have, with launches that it may not have yet.
    Sync(Desired, Vec<Arrived<L>>),
    /// A container is being made.
    Creating(Key),
    /// A script runs.
    Running {
        /// Of this attempt.
        key: Key,
        /// Since when, by the wall clock.
        started: TimeMs,
        /// Since when, by the boot clock.
        since_ms: u64,
    },
    /// An attempt is over, and nothing of it is left but its folder.
    Ended(Key, ExitRecord),
    /// An attempt that was to be saved could not be, and runs on.
    NotSaved(Key),
    /// An attempt's supervisor has paused it, since then by the boot clock: the node's lease had ended.
    Paused(Key, u64),
    /// What is to be said of an attempt's last checkpoint.
    Kept(Key, JobEvent),
    /// What a session has done so far: see [`Node::sessions`].
    Worked(Key, Work),
    /// An attempt's supervisor is gone.
    Closed(Key),
    /// Reports that others make, such as those of steps.
    Reports(Vec<JobReport>),
    /// The result of an [`Act::Launch`] that could not be carried out.
    NotLaunched(Key, ExitKind, String),
    /// The result of an [`Act::Forget`]: the folder is gone.
    Forgotten(Key, TimeMs),
    /// The result of an [`Act::Forget`] that could not be carried out.
    NotForgotten(Key),
}

/// What is to be done.
#[derive(Clone, Debug)]
pub enum Act<L> {
    /// Keep the record, then start the supervisor.
    Launch(Key, L, Record),
    /// Keep a record.
    Save(Key, Record),
    /// Keep the end of an attempt that has no supervisor.
    SaveEnd(Key, ExitRecord, Record),
    /// Order an attempt's supervisor to do something.
    Order(Key, ShimCommand),
    /// Remove an attempt's folder, and first keep that no document older than this is obeyed.
    Forget(Key, TimeMs),
}

/// The node.
#[derive(Debug)]
pub struct Node<L> {
    /// What it holds.
    pub ledger: Ledger<L>,
    desired: Option<Desired>,
    outbox: Outbox,
    linked: bool,
    /// This stream has brought a document.
    synced: bool,
    /// When the last thing was said that a controller answered, by the boot clock.
    answered_ms: u64,
    /// Since when containers are being made, and whether that was told.
    creating: BTreeMap<Key, (Now, bool)>,
    /// Since when checkpoints are being taken, by the boot clock.
    saving: BTreeMap<Key, u64>,
    /// When one was last finished or given up.
    saved: BTreeMap<Key, u64>,
    /// The sessions on the document, each with the seconds after which it sleeps.
    sessions: BTreeMap<Key, (u64, Idleness)>,
}

impl<L> Node<L> {
    /// A node that starts with what was found on its disk. Numbers of messages must be above all of an earlier run.
    pub fn new(launches_max: usize, floor: TimeMs, saved: Vec<Saved>, first_message: u64) -> Self {
        let ledger = Ledger::new(launches_max, floor, saved);
        Self {
            ledger,
            desired: None,
            outbox: Outbox::new(first_message),
            linked: false,
            synced: false,
            answered_ms: 0,
            creating: BTreeMap::new(),
            saving: BTreeMap::new(),
            saved: BTreeMap::new(),
            sessions: BTreeMap::new(),
        }
    }

    /// What it shall have, once a controller has spoken.
    pub fn desired(&self) -> Option<&Desired> {
        self.desired.as_ref()
    }

    /// True if the attempt's script runs.
    pub fn runs(&self, key: Key) -> bool {
        self.ledger.view.held.get(&key).is_some_and(|held| matches!(held.stage, Stage::Running { .. }))
    }

    /// The sessions that run, each with the milliseconds after which [`Event::Worked`] is wanted of it again.
    pub fn sessions(&self) -> impl Iterator<Item = (Key, u64)> {
        let running = self.sessions.iter().filter(|(key, _)| self.runs(**key));
        running.map(|(key, (idle_s, _))| (*key, idle::look_every_ms(*idle_s)))
    }

    /// Counts the sessions that have a step as in use.
    fn note_steps(&mut self, now: Now) {
        for job in self.desired.iter().flat_map(|desired| &desired.jobs).filter(|job| !job.steps.is_empty()) {
            if let Some((_, idleness)) = self.sessions.get_mut(&Key { job: job.job, attempt: job.attempt }) {
                idleness.in_use(now.boot_ms);
            }
        }
    }

    /// Reports a session that has been idle for long enough, and tells its user.
    fn worked(&mut self, key: Key, work: Work, now: Now) -> Vec<Act<L>> {
        self.note_steps(now);
        let saved_ms = if self.saving.contains_key(&key) { Some(now.boot_ms) } else { self.saved.get(&key).copied() };
        let Some((idle_s, idleness)) = self.sessions.get_mut(&key) else { return Vec::new() };
        if !idleness.is_over(work, saved_ms, *idle_s, now.boot_ms) || !self.linked {
            return Vec::new();
        }
        let (job, minutes) = (key.job, idle_s.div_ceil(60));
        self.push(vec![JobReport { job, attempt: key.attempt, event: JobEvent::Idle }]);
        let text = format!(
            "{{time}}: session {job} has been idle for {minutes} min, and is saved to free its node. `ssh gpun-{job}` wakes it."
        );
        vec![Act::Order(key, ShimCommand::Notice { text })]
    }

    /// Takes an event in.
    pub fn on(&mut self, event: Event<L>, now: Now) -> Vec<Act<L>> {
        match event {
            Event::Linked => {
                self.linked = true;
                self.synced = false;
                self.outbox.clear();
                self.ledger.nothing_taken();
                self.creating.values_mut().for_each(|(_, told)| *told = false);
                self.ledger.keys().into_iter().for_each(|key| self.report(key));
            }
            Event::Unlinked => (self.linked, self.synced) = (false, false),
            Event::Answered(said_ms) => {
                self.answered_ms = said_ms.max(self.answered_ms);
                // Once it was cut off, only a new document says what still runs here alone.
                if self.synced || !agent::is_cut_off(&self.ledger.view, now.boot_ms) {
                    self.ledger.view.answered_ms = self.answered_ms;
                }
            }
            Event::Taken(number) => {
                for said in self.outbox.taken(number) {
                    match said {
                        Said::Started(key) => self.ledger.start_taken(key),
                        Said::Ended(key) => self.ledger.exit_taken(key),
                        Said::Other(_) => {}
                    }
                }
            }
            Event::Sync(desired, launches) => return self.sync(desired, launches, now),
            Event::Creating(key) => self.ledger.creating(key),
            // A supervisor repeats it after each checkpoint, and the report of the one before would be repeated with it.
            Event::Running { key, .. } if self.runs(key) => {}
            Event::Running { key, started, since_ms } => {
                self.ledger.running(key, started, since_ms);
                self.report(key);
            }
            Event::Ended(key, exit) => {
                self.saving.remove(&key);
                let knew_start = self.ledger.entry(key).is_some_and(|entry| entry.started.is_some());
                if self.ledger.ended(key, exit) {
                    let mut reports = self.ledger.reports(key);
                    // That it started is already on its way if it was known.
                    reports.retain(|report| !knew_start || matches!(report.event, JobEvent::Ended(_)));
                    self.push(reports);
                }
            }
            Event::NotSaved(key) => {
                self.ledger.not_saved(key);
                return self.save(key).into_iter().collect();
            }
            Event::Paused(key, since_ms) => {
                self.ledger.paused(key, since_ms);
                return self.save(key).into_iter().collect();
            }
            Event::Worked(key, work) => return self.worked(key, work, now),
            Event::Kept(key, mut event) => {
                self.saved.extend(self.sessions.contains_key(&key).then_some((key, now.boot_ms)));
                // One that was taken before this daemon started is told again, and is no measurement.
                if let (JobEvent::Saved(saved), Some(begun_ms)) = (&mut event, self.saving.remove(&key)) {
                    saved.took_ms = Some(now.boot_ms.saturating_sub(begun_ms));
                }
                self.ledger.keep(key, event.clone());
                self.push(vec![JobReport { job: key.job, attempt: key.attempt, event }]);
            }
            Event::Closed(key) => self.ledger.closed(key),
            Event::Reports(reports) => self.push(reports),
            Event::NotLaunched(key, kind, reason) => return self.give_up(key, None, kind, reason, now),
            Event::Forgotten(key, as_of) => {
                self.ledger.forget(key, as_of);
                // A restored controller may know only an earlier attempt.
                let mut wanted = self.desired.iter().flat_map(|desired| &desired.jobs);
                if wanted.any(|job| job.job == key.job && job.attempt < key.attempt) {
                    self.ledger.allow_again(key.job);
                }
            }
            // Kept, and tried again when its end is taken once more after a new stream.
            Event::NotForgotten(key) => self.ledger.unsettle(key),
        }
        Vec::new()
    }

    fn sync(&mut self, desired: Desired, launches: Vec<Arrived<L>>, now: Now) -> Vec<Act<L>> {
        if self.desired.as_ref().is_some_and(|have| desired.as_of < have.as_of) {
            return Vec::new();
        }
        self.ledger.rewind(&desired);
        let wanted = |key: Key| desired.jobs.iter().any(|job| job.job == key.job && job.attempt == key.attempt);
        for arrived in launches.into_iter().filter(|arrived| wanted(arrived.key)) {
            self.ledger.accept(arrived);
        }
        let Some(changed) = self.ledger.desire(&desired, now.boot_ms) else { return Vec::new() };
        self.note_steps(now);
        let sessions = desired.jobs.iter().filter_map(|job| {
            let key = Key { job: job.job, attempt: job.attempt };
            Some((key, (job.idle_s?, self.sessions.get(&key).map(|(_, idleness)| *idleness).unwrap_or_default())))
        });
        self.sessions = sessions.collect();
        self.saved.retain(|key, _| self.sessions.contains_key(key));
        self.desired = Some(desired);
        self.synced = true;
        self.ledger.view.answered_ms = self.answered_ms.max(self.ledger.view.answered_ms);
        changed.into_iter().filter_map(|key| self.save(key)).collect()
    }

    fn save(&self, key: Key) -> Option<Act<L>> {
        self.ledger.saved(key).map(|record| Act::Save(key, record))
    }

    fn report(&mut self, key: Key) {
        let reports = self.ledger.reports(key);
        self.push(reports);
    }

    fn push(&mut self, reports: Vec<JobReport>) {
        if self.linked {
            self.outbox.push(reports);
        }
    }

    /// The next message to the controller, if there is anything to say.
    pub fn next_message(&mut self) -> Option<(u64, Vec<JobReport>)> {
        self.outbox.next_batch().filter(|_| self.linked)
    }

    /// True if there is something to say.
    pub fn has_message(&self) -> bool {
        self.linked && !self.outbox.is_empty()
    }

    /// What to do now, and when to ask again by the boot clock. Carry the acts out, hand in what came of them, and ask until there
    /// is nothing to do.
    pub fn turn(&mut self, now: Now) -> (Vec<Act<L>>, Option<u64>) {
        let step = agent::step(self.desired.as_ref(), &self.ledger.view, now.boot_ms);
        let acts = step.acts.iter().flat_map(|act| self.decide(act, now)).collect();
        let slow = self.tell_of_slow_launches(now);
        (acts, step.wake_ms.into_iter().chain(slow).min())
    }

    /// Reports containers that take long to be made; gives when the next one does.
    fn tell_of_slow_launches(&mut self, now: Now) -> Option<u64> {
        let held = &self.ledger.view.held;
        let is_creating = |key: &Key| held.get(key).is_some_and(|held| held.stage == Stage::Creating);
        self.creating.retain(|key, _| is_creating(key));
        for key in held.keys().filter(|key| is_creating(key)) {
            self.creating.entry(*key).or_insert((now, false));
        }
        if !self.linked {
            return None;
        }
        let due_ms = |since: &Now| since.boot_ms.saturating_add(SLOW_MS);
        for (key, (since, told)) in self.creating.iter_mut().filter(|(_, (_, told))| !told) {
            if due_ms(since) <= now.boot_ms {
                *told = true;
                let event = JobEvent::Launching { at: since.wall };
                self.outbox.push([JobReport { job: key.job, attempt: key.attempt, event }]);
            }
        }
        self.creating.values().filter(|(_, told)| !told).map(|(since, _)| due_ms(since)).min()
    }

    fn decide(&mut self, act: &crate::agent::AgentAction, now: Now) -> Vec<Act<L>> {
        let key = act.key();
        let before = self.ledger.view.held.get(&key).map(|held| held.stage);
        if let crate::agent::AgentAction::Forget(_) = act {
            let as_of = self.desired.as_ref().map_or(TimeMs(0), |desired| desired.as_of);
            // It stays in the ledger until its folder is gone.
            return match before {
                Some(Stage::Ready) | None => {
                    self.ledger.forget(key, as_of);
                    Vec::new()
                }
                Some(_) => vec![Act::Forget(key, as_of.max(self.ledger.floor()))],
            };
        }
        if let crate::agent::AgentAction::Save(_) = act {
            self.saving.entry(key).or_insert(now.boot_ms);
        }
        let changed = self.ledger.record(act, now.boot_ms);
        if let crate::agent::AgentAction::Announce { warning_s, .. } = *act {
            self.push(vec![JobReport { job: key.job, attempt: key.attempt, event: JobEvent::Leaving { warning_s } }]);
        }
        if let crate::agent::AgentAction::Launch(_) = act {
            let (launch, record) = (self.ledger.take_launch(key), self.ledger.saved(key));
            return launch.zip(record).map(|(launch, record)| Act::Launch(key, launch, record)).into_iter().collect();
        }
        if let crate::agent::AgentAction::Kill { cause, .. } = act
            && matches!(before, None | Some(Stage::Ready))
        {
            let (kind, reason) = match cause {
                Cause::Missing => {
                    (ExitKind::NodeFailed, "node has nothing of it: its launch never came, or its folder is gone")
                }
                _ => (ExitKind::Exited, "ended before it started"),
            };
            return self.give_up(key, Some(*cause), kind, reason.to_owned(), now);
        }
        // First on disk: a restart repeats no signal.
        let saved = changed.then(|| self.save(key)).flatten();
        saved.into_iter().chain(self.orders(act).into_iter().map(|order| Act::Order(key, order))).collect()
    }

    fn orders(&self, act: &crate::agent::AgentAction) -> Vec<ShimCommand> {
        match *act {
            // An srun on another node outlives this part.
            crate::agent::AgentAction::Kill { key, cause: Cause::Released }
                if self.ledger.view.held.get(&key).is_some_and(|held| held.wish.relays_departure) =>
            {
                vec![ShimCommand::SendAway, ShimCommand::Kill]
            }
            crate::agent::AgentAction::Kill { .. } => vec![ShimCommand::Kill],
            crate::agent::AgentAction::Term { key, cause } => {
                let is_preempted = self.ledger.view.held.get(&key).is_some_and(|held| held.wish.is_preempted);
                let text = self.ledger.entry(key).and_then(|entry| match &entry.notices.preempted {
                    text if is_preempted && !text.is_empty() => Some(text.as_str()),
                    _ => entry.notices.of(cause),
                });
                let notice = text.map(|text| ShimCommand::Notice { text: text.to_owned() });
                let signals = [SIGCONT, SIGTERM].map(|signal| ShimCommand::Signal { signal, to: Target::All });
                let send_away = (cause == Cause::Released).then_some(ShimCommand::SendAway);
                notice.into_iter().chain(send_away).chain(signals).collect()
            }
            crate::agent::AgentAction::Freeze { on, .. } => vec![ShimCommand::Freeze { on }],
            crate::agent::AgentAction::Release { within_s, .. } => vec![ShimCommand::Release { within_s }],
            crate::agent::AgentAction::Stay(_) => vec![ShimCommand::Stay],
            crate::agent::AgentAction::Save(_) => vec![ShimCommand::Save],
            crate::agent::AgentAction::Signal { signal, step: Some(step), .. } => {
                vec![ShimCommand::Signal { signal, to: Target::Step(step) }]
            }
            crate::agent::AgentAction::Signal { signal, scope, .. }
            | crate::agent::AgentAction::Warn { signal, scope, .. } => vec![match scope {
                SignalScope::All if signal == SIGKILL => ShimCommand::Kill,
                SignalScope::All => ShimCommand::Signal { signal, to: Target::All },
                SignalScope::Batch => ShimCommand::Signal { signal, to: Target::Script },
                SignalScope::Steps => ShimCommand::Signal { signal, to: Target::Steps },
            }],
            crate::agent::AgentAction::Launch(_)
            | crate::agent::AgentAction::Forget(_)
            | crate::agent::AgentAction::Announce { .. }
            | crate::agent::AgentAction::Depart(_) => Vec::new(),
        }
    }

    fn give_up(&mut self, key: Key, cause: Option<Cause>, kind: ExitKind, reason: String, now: Now) -> Vec<Act<L>> {
        let exit = self.ledger.give_up(key, cause, kind, reason, now.wall);
        self.report(key);
        let record = self.ledger.saved(key).unwrap_or_default();
        vec![Act::SaveEnd(key, exit, record)]
    }
}
