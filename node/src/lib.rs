//! The decisions of a node, as a state machine without I/O: [`Event`]s go in and [`Act`]s come out. `gpund` carries the
//! acts out, and the simulator runs the same code with simulated processes.
//!
//! The caller passes every event to [`Node::on`] and then calls [`Node::turn`] until it returns no acts. The result of
//! an act, such as a failed launch, must be passed in as an event before the next turn.
//!
//! [`agent`] decides what to do with each attempt, [`ledger`] tracks the attempts and derives their reports, and
//! [`reports`] numbers the messages that carry them to the controller. [`training`] tallies the answers of jobs that
//! save their trainings on request. [`supervisor`] is the state machine of the process that carries out the agent's orders.

pub mod agent;
#[cfg(test)]
mod epilog_tests;
#[cfg(test)]
mod failure_tests;
pub mod gpu_history;
pub mod idle;
pub mod ledger;
pub mod memory;
pub mod moving;
pub mod phase;
pub mod policy;
pub mod reports;
mod sessions;
pub mod shimlink;
pub mod supervisor;
pub mod told;
pub mod training;
pub mod usage;

use std::collections::BTreeMap;

use gpun_core::command::{JobEvent, JobReport};
use gpun_core::desired::Desired;
use gpun_core::job::SignalScope;
use gpun_core::prefetch::ATTEMPT_AHEAD;
use gpun_core::run::PartEnd;
use gpun_core::{JobId, TimeMs};

use crate::agent::{AgentAction, Cause, Held, Key, Sent, Stage};
use crate::idle::Work;
use crate::ledger::{Arrived, Ledger, Record, Saved};
use crate::phase::{ExitKind, ExitRecord};
use crate::reports::{Outbox, Said};
use crate::sessions::Session;
use crate::shimlink::{KnownExits, ShimCommand, Target};
use crate::training::TrainingStatus;
use crate::training::reporter::TrainingReporter;

const SIGKILL: i32 = 9;
const SIGTERM: i32 = 15;
const SIGCONT: i32 = 18;
const SIGSTOP: i32 = 19;

/// A container whose creation takes longer than this is reported as launching, in milliseconds.
///
/// Reporting every creation would cost each job another log entry.
const SLOW_LAUNCH_MS: u64 = 1_000;

/// The current time by both of the node's clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Now {
    /// The machine's boot clock, in milliseconds.
    pub boot_ms: u64,
    pub wall: TimeMs,
}

/// An input to the node. `L` is the description from which a container is created.
#[derive(Clone, Debug)]
pub enum Event<L> {
    /// A controller has accepted this node's stream.
    Linked,
    /// The stream to the controller was lost.
    Unlinked,
    /// Renews the lease from this time on the boot clock. Either a controller has answered a message that was sent
    /// then, or there was no controller that could have started a job elsewhere.
    Answered(u64),
    /// The reports in all messages up to this number are in the replicated log.
    Taken(u64),
    /// A desired document has arrived, with the launches that the node may not have yet.
    Sync(Desired, Vec<Arrived<L>>),
    /// An attempt's container is being created.
    Creating(Key),
    /// An attempt's script runs.
    Running {
        key: Key,
        /// The start, by the wall clock.
        started: TimeMs,
        /// The start, by the boot clock.
        since_ms: u64,
    },
    /// An attempt's supervisor waits for the order to run the epilog. See [`shimlink::Event::AwaitsEpilog`].
    AwaitsEpilog(Key, Option<ExitRecord>),
    /// An attempt has ended, and only its folder is left.
    Ended(Key, ExitRecord),
    /// Saving an attempt has failed, and it continues to run.
    NotSaved(Key),
    /// A supervisor paused its attempt at this time on the boot clock, because the node's lease had expired.
    Paused(Key, u64),
    /// A checkpoint has succeeded or failed, with the event to report for it.
    Kept(Key, JobEvent),
    /// An attempt's supervisor has sent the state of its trainings.
    Training(Key, Box<TrainingStatus>),
    /// A process of an attempt without `--checkpoint=training` has PyTorch loaded.
    RunsPyTorch(Key),
    /// A new reading of a session's work. See [`Node::sessions`].
    Worked(Key, Work),
    /// An attempt's supervisor has exited.
    Closed(Key),
    /// Reports from other parts of the daemon, such as the ends of steps.
    Reports(Vec<JobReport>),
    /// An [`Act::Launch`] has failed, for this reason.
    NotLaunched(Key, ExitKind, String),
    /// An [`Act::Forget`] has removed the folder.
    Forgotten(Key, TimeMs),
    /// An [`Act::Forget`] has failed.
    NotForgotten(Key),
}

/// An output of the node, for the caller to carry out.
#[derive(Clone, Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "acts are few and are carried out at once, and the variants are released"
)]
pub enum Act<L> {
    /// Store the record, then start the supervisor.
    Launch(Key, L, Record),
    /// Store the record.
    Save(Key, Record),
    /// Store the end of an attempt that has no supervisor.
    SaveEnd(Key, ExitRecord, Record),
    /// Send a command to the attempt's supervisor.
    Order(Key, ShimCommand),
    /// Store this time as the new [`Ledger::floor`], then remove the attempt's folder.
    Forget(Key, TimeMs),
}

/// A container that is being created.
#[derive(Clone, Debug)]
struct Creation {
    since: Now,
    /// The controller has been told on this stream that the creation is slow.
    is_reported: bool,
}

/// The state machine of one node.
#[derive(Clone, Debug)]
pub struct Node<L> {
    pub ledger: Ledger<L>,
    desired: Option<Desired>,
    outbox: Outbox,
    linked: bool,
    /// A document has arrived on the current stream.
    synced: bool,
    /// The latest [`Event::Answered`]. It is ahead of the view's while a node that was cut off waits for a document.
    answered_ms: u64,
    creating: BTreeMap<Key, Creation>,
    /// When each running checkpoint began, by the boot clock.
    checkpoint_begun_ms: BTreeMap<Key, u64>,
    /// When each session's last checkpoint succeeded or failed, by the boot clock.
    checkpoint_ended_ms: BTreeMap<Key, u64>,
    /// The signals that each attempt had been sent before its epilog. Later ones must not change its result.
    sent_before_epilog: BTreeMap<Key, Sent>,
    sessions: BTreeMap<Key, Session>,
    training_reporter: TrainingReporter,
}

impl<L> Node<L> {
    /// Creates a node from the attempts found on disk. `first_message` must be above every message number of an earlier
    /// run.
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
            checkpoint_begun_ms: BTreeMap::new(),
            checkpoint_ended_ms: BTreeMap::new(),
            sent_before_epilog: BTreeMap::new(),
            sessions: BTreeMap::new(),
            training_reporter: TrainingReporter::default(),
        }
    }

    /// Returns the latest desired document, if one has arrived.
    pub fn desired(&self) -> Option<&Desired> {
        self.desired.as_ref()
    }

    /// Returns true if the attempt's script runs.
    pub fn runs(&self, key: Key) -> bool {
        self.ledger.view.held.get(&key).is_some_and(Held::is_running)
    }

    /// Handles an event, and returns the acts that follow from it directly.
    pub fn on(&mut self, event: Event<L>, now: Now) -> Vec<Act<L>> {
        match event {
            Event::Linked => self.on_linked(),
            Event::Unlinked => {
                self.linked = false;
                self.synced = false;
            }
            Event::Answered(sent_ms) => self.on_answered(sent_ms, now),
            Event::Taken(number) => return self.on_taken(number),
            Event::Sync(desired, launches) => return self.on_document(desired, launches, now),
            Event::Creating(key) => self.ledger.creating(key),
            // A supervisor repeats this event after each checkpoint. Reporting again would repeat the previous checkpoint.
            Event::Running { key, .. } if self.runs(key) => {
                if self.ledger.runs_on(key) {
                    return self.store_record(key).into_iter().collect();
                }
            }
            Event::Running { key, started, since_ms } => {
                let was_found = self.stage(key) == Some(Stage::Found);
                self.ledger.running(key, started, since_ms);
                self.report_attempt(key);
                if was_found {
                    return self.repeat_orders(key, now);
                }
            }
            Event::AwaitsEpilog(key, script_end) => {
                self.sent_before_epilog.extend(self.ledger.view.held.get(&key).map(|held| (key, held.done)));
                match script_end {
                    Some(exit) if self.linked => self.report_script_end(key, &exit, now),
                    _ => return vec![self.epilog_order(key)],
                }
            }
            Event::Ended(key, exit) => self.on_ended(key, exit),
            Event::NotSaved(key) => {
                self.ledger.not_saved(key);
                return self.store_record(key).into_iter().collect();
            }
            Event::Paused(key, since_ms) => {
                self.ledger.paused(key, since_ms);
                return self.store_record(key).into_iter().collect();
            }
            Event::Worked(key, work) => return self.on_work_reading(key, work, now),
            Event::Kept(key, event) => self.on_checkpoint_result(key, event, now),
            Event::Training(key, status) => return self.on_training(key, *status).into_iter().collect(),
            Event::RunsPyTorch(key) => {
                if self.runs(key) && self.ledger.note_pytorch(key) {
                    self.queue_reports(vec![key.report(JobEvent::RunsPyTorch)]);
                }
            }
            Event::Closed(key) => self.ledger.closed(key),
            Event::Reports(reports) => self.queue_reports(reports),
            Event::NotLaunched(key, kind, reason) => return self.give_up(key, None, kind, reason, now),
            Event::Forgotten(key, as_of) => self.on_forgotten(key, as_of),
            // The removal is tried again when a new stream has delivered the end once more.
            Event::NotForgotten(key) => self.ledger.unsettle(key),
        }
        Vec::new()
    }

    /// Repeats the orders to an attempt that the previous daemon may have stored, and then died before sending.
    fn repeat_orders(&self, key: Key, now: Now) -> Vec<Act<L>> {
        let actions = agent::repeatable_actions(&self.ledger.view, key, now.boot_ms);
        actions.iter().flat_map(|action| self.shim_commands(action)).map(|command| Act::Order(key, command)).collect()
    }

    /// Reports everything again, because the previous stream may have lost messages.
    fn on_linked(&mut self) {
        self.linked = true;
        self.synced = false;
        self.outbox.clear();
        self.ledger.nothing_taken();
        self.training_reporter = TrainingReporter::default();
        for creation in self.creating.values_mut() {
            creation.is_reported = false;
        }
        for key in self.ledger.keys() {
            self.report_attempt(key);
        }
    }

    fn on_answered(&mut self, sent_ms: u64, now: Now) {
        self.answered_ms = sent_ms.max(self.answered_ms);
        // Once the lease has expired, only a new document shows which jobs were not started elsewhere.
        if self.synced || !agent::is_cut_off(&self.ledger.view, now.boot_ms) {
            self.ledger.view.answered_ms = self.answered_ms;
        }
    }

    fn on_taken(&mut self, number: u64) -> Vec<Act<L>> {
        let mut acts = Vec::new();
        for said in self.outbox.taken(number) {
            match said {
                Said::Started(key) => self.ledger.start_taken(key),
                Said::Ended(key) => self.ledger.exit_taken(key),
                Said::InEpilog(key) => acts.push(self.epilog_order(key)),
                Said::Other(_) => {}
            }
        }
        acts
    }

    /// Reports how a script has ended, so that the job's epilog can ask the controller about it. The report is not
    /// repeated on a new stream, because the epilog starts after a while in any case.
    fn report_script_end(&mut self, key: Key, exit: &ExitRecord, now: Now) {
        // A short script can end before its supervisor has announced its start.
        if !self.runs(key) {
            self.ledger.running(key, TimeMs(exit.started_ms), now.boot_ms);
            self.report_attempt(key);
        }
        let ended = ledger::ended(exit, &Sent::default(), &[]);
        let end = PartEnd { at: ended.at, exit: ended.exit, usage: ended.usage };
        self.queue_reports(vec![key.report(JobEvent::InEpilog(end))]);
    }

    fn epilog_order(&self, key: Key) -> Act<L> {
        let known = self.desired.iter().flat_map(|desired| &desired.exits).find(|exits| exits.job == key.job);
        let exits = known.map_or_else(KnownExits::default, |known| KnownExits {
            script: (known.script.code, known.script.signal),
            steps: (known.steps.code, known.steps.signal),
        });
        Act::Order(key, ShimCommand::RunEpilog(exits))
    }

    fn on_ended(&mut self, key: Key, exit: ExitRecord) {
        self.checkpoint_begun_ms.remove(&key);
        if let Some(sent) = self.sent_before_epilog.remove(&key)
            && let Some(held) = self.ledger.view.held.get_mut(&key)
        {
            held.done = sent;
        }
        let start_was_reported = self.ledger.entry(key).is_some_and(|entry| entry.started.is_some());
        if !self.ledger.ended(key, exit) {
            return;
        }
        let mut reports = self.ledger.reports(key);
        // The earlier reports have been queued already, or will be on the next stream.
        if start_was_reported {
            reports.retain(|report| matches!(report.event, JobEvent::Ended(_)));
        }
        self.queue_reports(reports);
    }

    fn on_checkpoint_result(&mut self, key: Key, mut event: JobEvent, now: Now) {
        if let Some(session) = self.sessions.get_mut(&key) {
            session.note_save(&event);
            self.checkpoint_ended_ms.insert(key, now.boot_ms);
        }
        // A checkpoint that began before this daemon started is reported without a duration.
        if let Some(begun_ms) = self.checkpoint_begun_ms.remove(&key)
            && let JobEvent::Saved(checkpoint) = &mut event
        {
            checkpoint.took_ms = Some(now.boot_ms.saturating_sub(begun_ms));
        }
        self.ledger.keep(key, event.clone());
        self.queue_reports(vec![key.report(event)]);
    }

    /// Stores the supervisor's status. The latest request is repeated if the supervisor does not have it, because a
    /// daemon may have died between storing and sending it.
    fn on_training(&mut self, key: Key, status: TrainingStatus) -> Option<Act<L>> {
        let held = self.ledger.view.held.get_mut(&key)?;
        let request = held.done.training.request();
        let is_missing = status.request != request && held.done.kill_ms.is_none();
        held.training = Some(status);
        is_missing.then_some(Act::Order(key, ShimCommand::AskTraining(request)))
    }

    /// Reports the trainings whose state has changed. Returns when a report that has to wait will be due.
    fn report_trainings(&mut self, now: Now) -> Option<u64> {
        if !self.linked {
            return None;
        }
        let (reports, next_ms) = self.training_reporter.due(&self.ledger.view, now.boot_ms);
        self.outbox.push(reports);
        next_ms
    }

    fn on_forgotten(&mut self, key: Key, as_of: TimeMs) {
        self.ledger.forget(key, as_of);
        let Some(desired) = &self.desired else { return };
        // A controller that was restored from a backup may know only an earlier attempt.
        if desired.jobs.iter().any(|job| job.job == key.job && job.attempt < key.attempt) {
            self.ledger.allow_again(key.job);
        }
    }

    fn on_document(&mut self, mut desired: Desired, launches: Vec<Arrived<L>>, now: Now) -> Vec<Act<L>> {
        // A deposed leader may still send an older document, which would kill the jobs that have started since.
        if self.desired.as_ref().is_some_and(|current| desired.as_of < current.as_of) {
            return Vec::new();
        }
        self.keep_used_sessions(&mut desired);
        self.ledger.rewind(&desired);
        for arrived in launches {
            if desired.jobs.iter().any(|job| Key::of(job) == arrived.key) {
                self.ledger.accept(arrived);
            }
        }
        let Some(changed) = self.ledger.desire(&desired, now.boot_ms) else { return Vec::new() };
        // This reads the previous document, whose steps have kept their sessions in use until now.
        self.note_steps(now);
        self.update_sessions(&desired);
        self.desired = Some(desired);
        // Only a document of this stream shows whether a failed checkpoint is still the latest answer.
        if !self.synced {
            let failures = self.ledger.keys().into_iter().filter_map(|key| self.ledger.failure_report(key)).collect();
            self.queue_reports(failures);
        }
        self.synced = true;
        self.ledger.view.answered_ms = self.answered_ms.max(self.ledger.view.answered_ms);
        changed.into_iter().filter_map(|key| self.store_record(key)).collect()
    }

    fn store_record(&self, key: Key) -> Option<Act<L>> {
        self.ledger.saved(key).map(|record| Act::Save(key, record))
    }

    /// Evicts an attempt because the node's disk is full, and tells its user.
    pub fn evict_for_disk(&mut self, key: Key, eviction: agent::Eviction) -> Vec<Act<L>> {
        let Some(held) = self.ledger.view.held.get_mut(&key).filter(|held| held.is_live()) else { return Vec::new() };
        let is_leaving = held.done.released_ms.is_some() || held.done.cause.is_some();
        held.done.disk_eviction = Some(eviction);
        let text =
            format!("gpun: job {} has to leave its node at {{time}}: {}", key.job, gpun_core::moves::DISK_IS_FULL);
        let notice = (!is_leaving).then_some(Act::Order(key, ShimCommand::Notice { text }));
        self.store_record(key).into_iter().chain(notice).collect()
    }

    /// Reports that fetching a job's image ahead is over. If the report is lost, the next document orders it again.
    pub fn report_fetch(&mut self, job: JobId) {
        self.queue_reports(vec![JobReport { job, attempt: ATTEMPT_AHEAD, event: JobEvent::ImageFetched }]);
    }

    /// Reports that an attempt will move, or no longer will. The caller must repeat that on each new stream.
    pub fn report_move(&mut self, key: Key, is_expected: bool) {
        self.queue_reports(vec![key.report(JobEvent::MoveExpected(is_expected))]);
    }

    /// Reports a checkpoint that failed before this daemon connected to the supervisor, unless another has been
    /// requested since.
    pub fn report_past_failure(&mut self, key: Key, why: String) {
        if self.ledger.has_ordered_save(key) {
            return;
        }
        self.ledger.keep(key, JobEvent::NotSaved { why });
        if self.synced {
            self.queue_reports(self.ledger.failure_report(key).into_iter().collect());
        }
    }

    /// Lets an attempt return home whose order to do so was withheld from the last document.
    pub fn allow_return(&mut self, key: Key) {
        // The agent follows the document while there is one, and the ledger's copy after a restart.
        if let Some(desired) = &mut self.desired
            && let Some(job) = desired.jobs.iter_mut().find(|job| Key::of(job) == key)
        {
            job.returns = true;
        }
        if let Some(held) = self.ledger.view.held.get_mut(&key) {
            held.wish.returns = true;
        }
    }

    fn report_attempt(&mut self, key: Key) {
        let reports = self.ledger.reports(key);
        self.queue_reports(reports);
    }

    fn queue_reports(&mut self, reports: Vec<JobReport>) {
        if self.linked {
            self.outbox.push(reports);
        }
    }

    /// Returns the next message to the controller and its number.
    pub fn next_message(&mut self) -> Option<(u64, Vec<JobReport>)> {
        // Without a stream the batch is dropped. The next stream derives its reports from the ledger again.
        let batch = self.outbox.next_batch()?;
        if self.linked { Some(batch) } else { None }
    }

    /// Returns true if [`Node::next_message`] has a message.
    pub fn has_message(&self) -> bool {
        self.linked && !self.outbox.is_empty()
    }

    /// Returns the acts that are due, and when to call again by the boot clock. The caller carries the acts out, passes
    /// their results to [`Node::on`], and repeats until there are no acts.
    pub fn turn(&mut self, now: Now) -> (Vec<Act<L>>, Option<u64>) {
        let step = agent::step(self.desired.as_ref(), &self.ledger.view, now.boot_ms);
        let mut acts = self.protect_jobs_that_may_stay();
        for action in &step.acts {
            acts.extend(self.apply(action, now));
        }
        self.track_creations(now);
        let next_slow_ms = self.report_slow_launches(now);
        let next_report_ms = self.report_trainings(now);
        (acts, [step.wake_ms, next_slow_ms, next_report_ms].into_iter().flatten().min())
    }

    fn stage(&self, key: Key) -> Option<Stage> {
        self.ledger.view.held.get(&key).map(|held| held.stage)
    }

    fn track_creations(&mut self, now: Now) {
        let attempts = &self.ledger.view.held;
        self.creating.retain(|key, _| attempts.get(key).is_some_and(|held| held.stage == Stage::Creating));
        for (key, held) in attempts {
            if held.stage == Stage::Creating {
                self.creating.entry(*key).or_insert(Creation { since: now, is_reported: false });
            }
        }
    }

    /// Reports the containers whose creation is slow. Returns when the next one will count as slow.
    fn report_slow_launches(&mut self, now: Now) -> Option<u64> {
        if !self.linked {
            return None;
        }
        let mut next_ms: Option<u64> = None;
        for (key, creation) in &mut self.creating {
            if creation.is_reported {
                continue;
            }
            let due_ms = creation.since.boot_ms.saturating_add(SLOW_LAUNCH_MS);
            if due_ms <= now.boot_ms {
                creation.is_reported = true;
                self.outbox.push([key.report(JobEvent::Launching { at: creation.since.wall })]);
            } else if next_ms.is_none_or(|next_ms| due_ms < next_ms) {
                next_ms = Some(due_ms);
            }
        }
        next_ms
    }

    /// Records one of the agent's actions in the ledger, and returns the acts that carry it out.
    fn apply(&mut self, action: &AgentAction, now: Now) -> Vec<Act<L>> {
        let key = action.key();
        let was_started = !matches!(self.stage(key), None | Some(Stage::Ready));
        let record_changed = self.ledger.record(action, now.boot_ms);
        match *action {
            AgentAction::Forget(_) => return self.forget(key),
            AgentAction::Launch(_) => return self.launch(key).into_iter().collect(),
            AgentAction::Kill { cause, .. } if !was_started => return self.give_up_unstarted(key, cause, now),
            AgentAction::Save(_) => {
                self.checkpoint_begun_ms.entry(key).or_insert(now.boot_ms);
            }
            AgentAction::Announce { warning_s, .. } => {
                self.queue_reports(vec![key.report(JobEvent::Leaving { warning_s })]);
            }
            _ => {}
        }
        let mut acts = Vec::new();
        // The record is stored first, so that a restart repeats no signal.
        if record_changed {
            acts.extend(self.store_record(key));
        }
        for command in self.shim_commands(action) {
            acts.push(Act::Order(key, command));
        }
        acts
    }

    fn forget(&mut self, key: Key) -> Vec<Act<L>> {
        let as_of = self.desired.as_ref().map_or(TimeMs(0), |desired| desired.as_of);
        if matches!(self.stage(key), None | Some(Stage::Ready)) {
            self.ledger.forget(key, as_of);
            return Vec::new();
        }
        // The attempt stays in the ledger until its folder is removed.
        vec![Act::Forget(key, as_of.max(self.ledger.floor()))]
    }

    fn launch(&mut self, key: Key) -> Option<Act<L>> {
        let launch = self.ledger.take_launch(key)?;
        let record = self.ledger.saved(key)?;
        Some(Act::Launch(key, launch, record))
    }

    fn give_up_unstarted(&mut self, key: Key, cause: Cause, now: Now) -> Vec<Act<L>> {
        let (kind, reason) = match cause {
            Cause::Missing => {
                (ExitKind::NodeFailed, "node has nothing of it: its launch never came, or its folder is gone")
            }
            _ => (ExitKind::Exited, "ended before it started"),
        };
        self.give_up(key, Some(cause), kind, reason.to_owned(), now)
    }

    fn shim_commands(&self, action: &AgentAction) -> Vec<ShimCommand> {
        match *action {
            // An srun on another node outlives this part, and must learn why its tasks were killed.
            AgentAction::Kill { key, cause: Cause::Released }
                if self.ledger.view.held.get(&key).is_some_and(|held| held.wish.relays_departure) =>
            {
                vec![ShimCommand::SendAway, ShimCommand::Kill]
            }
            AgentAction::Kill { .. } => vec![ShimCommand::Kill],
            AgentAction::AbortLaunch(_) => vec![ShimCommand::AbortLaunch],
            AgentAction::Term { key, cause } => self.termination_commands(key, cause),
            AgentAction::Freeze { on, .. } => vec![ShimCommand::Freeze { on }],
            AgentAction::Release { within_s, .. } => vec![ShimCommand::Release { within_s }],
            AgentAction::Stay(_) => vec![ShimCommand::Stay],
            AgentAction::Save(_) => vec![ShimCommand::Save],
            AgentAction::Tell { key, first, .. } => vec![ShimCommand::Notice { text: self.messages_from(key, first) }],
            AgentAction::Signal { signal, step: Some(step), .. } => {
                vec![ShimCommand::Signal { signal, to: Target::Step(step) }]
            }
            AgentAction::Signal { key, signal: SIGKILL, scope: SignalScope::Batch, .. } => {
                let notice = self.termination_notice(key, Cause::Cancelled);
                let notice = notice.map(|text| ShimCommand::Notice { text: text.to_owned() });
                notice.into_iter().chain(signal_commands(SIGKILL, SignalScope::Batch)).collect()
            }
            AgentAction::Signal { signal, scope, .. } | AgentAction::Warn { signal, scope, .. } => {
                signal_commands(signal, scope)
            }
            AgentAction::AskTraining { key, .. } | AgentAction::WithdrawTraining(key) => {
                let request = self.ledger.view.held.get(&key).and_then(|held| held.done.training.request());
                vec![ShimCommand::AskTraining(request)]
            }
            AgentAction::Launch(_)
            | AgentAction::Forget(_)
            | AgentAction::Announce { .. }
            | AgentAction::Depart(_)
            | AgentAction::GiveUpTraining(_) => Vec::new(),
        }
    }

    /// Returns a notice with an attempt's messages from the number `first` on. Braces in them are not placeholders.
    fn messages_from(&self, key: Key, first: u32) -> String {
        let mut jobs = self.desired.iter().flat_map(|desired| &desired.jobs);
        let Some(job) = jobs.find(|job| job.job == key.job && job.attempt == key.attempt) else { return String::new() };
        let mut text = String::new();
        for message in job.messages.iter().filter(|message| message.number >= first) {
            text.push_str(&message.text.replace('{', "{brace}"));
            text.push('\n');
        }
        text
    }

    fn termination_commands(&self, key: Key, cause: Cause) -> Vec<ShimCommand> {
        let mut commands = Vec::new();
        if let Some(text) = self.termination_notice(key, cause) {
            commands.push(ShimCommand::Notice { text: text.to_owned() });
        }
        if cause == Cause::Released {
            commands.push(ShimCommand::SendAway);
        }
        // A stopped process handles SIGTERM only after SIGCONT.
        commands.push(ShimCommand::Signal { signal: SIGCONT, to: Target::All });
        commands.push(ShimCommand::Signal { signal: SIGTERM, to: Target::All });
        commands
    }

    fn termination_notice(&self, key: Key, cause: Cause) -> Option<&str> {
        let notices = &self.ledger.entry(key)?.notices;
        let held = self.ledger.view.held.get(&key);
        held.and_then(|held| notices.of_order(&held.wish)).or_else(|| notices.of(cause))
    }

    fn give_up(&mut self, key: Key, cause: Option<Cause>, kind: ExitKind, reason: String, now: Now) -> Vec<Act<L>> {
        let exit = self.ledger.give_up(key, cause, kind, reason, now.wall);
        self.report_attempt(key);
        let record = self.ledger.saved(key).unwrap_or_default();
        vec![Act::SaveEnd(key, exit, record)]
    }
}

fn signal_commands(signal: i32, scope: SignalScope) -> Vec<ShimCommand> {
    let targets = match scope {
        // `Kill` also reaches the processes that are forked meanwhile.
        SignalScope::All if signal == SIGKILL => return vec![ShimCommand::Kill],
        SignalScope::All if signal == SIGSTOP || signal == SIGCONT => vec![Target::All],
        // As in Slurm, the children of a step's tasks are spared.
        SignalScope::All => vec![Target::Steps, Target::Group],
        SignalScope::Batch => vec![Target::Script],
        SignalScope::Steps => vec![Target::Steps],
    };
    targets.into_iter().map(|to| ShimCommand::Signal { signal, to }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signal_for_the_whole_job_spares_the_children_of_tasks() {
        let expected = [Target::Steps, Target::Group].map(|to| ShimCommand::Signal { signal: 10, to });
        assert_eq!(signal_commands(10, SignalScope::All), expected);
        assert_eq!(signal_commands(SIGKILL, SignalScope::All), [ShimCommand::Kill]);
    }
}
