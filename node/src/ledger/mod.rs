//! Tracks the attempts on this node: the stage of each, and which of its events are in the replicated log.
//!
//! Reports are derived from the ledger rather than queued, and the ledger is rebuilt from the attempts' folders when
//! the daemon starts. So no report is lost, whenever the daemon is killed or a stream breaks.
//!
//! An attempt is *settled* when its end is in the log and its supervisor has exited. Only then may its folder be
//! removed. Removing a folder raises the *floor*: documents older than that are ignored, because one from a deposed
//! leader could start the forgotten attempt again.

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::bounds::shorten;
use gpun_core::checkpoint::Checkpoint;
use gpun_core::command::{EndKind, JobEvent, JobReport, PartEndReport};
use gpun_core::delivery::Delivered;
use gpun_core::desired::Desired;
use gpun_core::gpu::{GpuUsage, SavedGpus};
use gpun_core::id::JobId;
use gpun_core::job::{ExitStatus, Usage};
use gpun_core::moves::DISK_IS_FULL;
use gpun_core::{Digest, MemoryMib, TimeMs};
use serde::{Deserialize, Serialize};

use crate::agent::{AgentAction, Cause, Held, Instructions, Key, Sent, Stage, View, Warning};
use crate::phase::{ExitCause, ExitKind, ExitRecord, Leaving};

/// The most jobs whose newest attempt is remembered after it was forgotten.
const PAST_MAX: usize = 100_000;

const SIGKILL: u8 = 9;
const SIGTERM: u8 = 15;

/// Messages for the job's standard error, by the reason for its end. `{time}` is replaced with the current time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notices {
    pub cancelled: String,
    pub time_limit: String,
    pub out_of_memory: String,
    pub requeued: String,
    #[serde(default)]
    pub node_fail: String,
    #[serde(default)]
    pub preempted: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub over_budget: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub deadline: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub taken_back: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub resumable: String,
    /// Empty unless the attempt restores a batch script.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub broken_by_move: String,
}

impl Notices {
    /// Returns the message for a cause, if there is one.
    pub fn of(&self, cause: Cause) -> Option<&str> {
        let text = match cause {
            Cause::TimeLimit => &self.time_limit,
            Cause::Cancelled => &self.cancelled,
            Cause::Requeued => &self.requeued,
            Cause::NodeFail => &self.node_fail,
            Cause::Unwanted | Cause::Missing | Cause::Released => return None,
        };
        if text.is_empty() { None } else { Some(text) }
    }

    /// Returns the message for an end whose reason the controller has given. It takes precedence over [`Notices::of`].
    pub(crate) fn of_order(&self, wish: &Instructions) -> Option<&str> {
        let reasons = [
            (wish.is_over_budget, &self.over_budget),
            (wish.is_past_deadline, &self.deadline),
            (wish.is_preempted, &self.preempted),
        ];
        reasons.into_iter().find(|(applies, text)| *applies && !text.is_empty()).map(|(_, text)| text.as_str())
    }
}

/// The agent's state for one attempt, as stored in `agent.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub wish: Instructions,
    pub warning: Option<Warning>,
    pub notices: Notices,
    pub done: Sent,
}

impl Record {
    /// Returns the message that the job's standard error still lacks when the attempt has ended.
    pub fn end_notice(&self, exit: &ExitRecord) -> Option<&str> {
        self.cancel_notice(exit).or_else(|| self.broken_move_notice(exit))
    }

    /// Returns Slurm's `CANCELLED` line for an attempt that could not be given it while it ran.
    pub fn cancel_notice(&self, exit: &ExitRecord) -> Option<&str> {
        self.eviction_notice(exit).or_else(|| self.kill_notice(exit))
    }

    /// Returns the message for a script that has failed by itself soon after its restore.
    fn broken_move_notice(&self, exit: &ExitRecord) -> Option<&str> {
        let has_failed = ended_how(exit, &self.done) == EndKind::Exited && (exit.code, exit.signal) != (0, 0);
        let is_soon = exit.ended_ms.saturating_sub(exit.started_ms) < gpun_core::moves::FRAGILE_S * 1000;
        let text = self.notices.broken_by_move.as_str();
        (has_failed && is_soon && self.done.signals == 0 && !text.is_empty()).then_some(text)
    }

    /// Returns the message that says how to continue the saved training of a job which has ended for good.
    pub fn resume_notice(&self, exit: &ExitRecord) -> Option<&str> {
        let Self { notices, done, .. } = self;
        let status = exit.training.as_ref()?;
        let leaves_saves = match ended_how(exit, done) {
            EndKind::Exited => (exit.code, exit.signal) != (0, 0) || status.live_fits > 0,
            EndKind::TimeLimit => self.ends_training_at_limit(exit),
            EndKind::Ordered => done.cause == Some(Cause::Cancelled),
            how => how == EndKind::OutOfMemory,
        };
        (leaves_saves && status.has_saves() && !notices.resumable.is_empty()).then_some(&notices.resumable)
    }

    /// Returns true if a training has reached its time limit, and its job does not return to the queue.
    fn ends_training_at_limit(&self, exit: &ExitRecord) -> bool {
        let Some(status) = &exit.training else { return false };
        let training = self.wish.training.unwrap_or_default();
        let is_dumped = matches!(exit.leaving, Some(Leaving::Saved { .. }));
        let returns = training.returns_at_limit && (status.saved.is_some() || training.has_saved_in_run || is_dumped);
        ended_how(exit, &self.done) == EndKind::TimeLimit && !returns
    }

    /// Returns the message for an ordered end without the SIGTERM that it usually comes with. A job that has to leave
    /// its node is killed at once, and may be frozen until then. So is a training that has saved at its time limit.
    fn kill_notice(&self, exit: &ExitRecord) -> Option<&str> {
        let Self { wish, notices, done, .. } = self;
        let cause = done.cause?;
        let plain_notice = notices.of(cause)?;
        // Only the node of a batch script is given `taken_back`.
        let has_output = exit.started_ms > 0 && !notices.taken_back.is_empty();
        let may_continue = matches!(exit.leaving, Some(Leaving::Saved { .. })) && cause != Cause::Cancelled;
        let is_ended = wish.ends_without_saving() || self.ends_training_at_limit(exit);
        if done.term_ms.is_some() || !is_ended || !has_output || may_continue {
            return None;
        }
        Some(notices.of_order(wish).unwrap_or(plain_notice))
    }

    /// Returns the message for an attempt that was evicted without a checkpoint. It is written after the end, because
    /// such an attempt may be killed at once.
    pub fn eviction_notice(&self, exit: &ExitRecord) -> Option<&str> {
        let Self { wish, notices, done, .. } = self;
        let was_evicted = match done.cause {
            Some(cause) => cause == Cause::Released,
            None => done.released_ms.is_some() || done.departure_ms.is_some(),
        };
        let is_saved = matches!(exit.leaving, Some(Leaving::Saved { .. }));
        let has_lost_its_run = exit.started_ms > 0 && !is_saved && ended_how(exit, done) == EndKind::Released;
        // A preemption that orders the end has written its message with the SIGTERM, and a full disk before that.
        let was_told = wish.is_preempted || done.disk_eviction.is_some();
        if !was_evicted || !has_lost_its_run || wish.returns || was_told || notices.taken_back.is_empty() {
            return None;
        }
        Some(if wish.leaves_s.is_some() { notices.preempted.as_str() } else { notices.taken_back.as_str() })
    }
}

/// A launch that has arrived from the controller.
#[derive(Clone, Debug)]
pub struct Arrived<L> {
    pub key: Key,
    pub warning: Option<Warning>,
    pub notices: Notices,
    /// The description from which the container is created.
    pub launch: L,
}

/// An attempt that was found on disk.
#[derive(Clone, Debug)]
pub struct Saved {
    pub key: Key,
    pub record: Record,
    /// `None` if the attempt has not ended.
    pub exit: Option<ExitRecord>,
}

/// The facts about an attempt that the agent does not need: its launch, its messages and its reports.
#[derive(Clone, Debug)]
pub struct Entry<L> {
    /// The launch, until the attempt is started.
    launch: Option<L>,
    pub notices: Notices,
    /// When the script started, by the wall clock.
    pub started: Option<TimeMs>,
    start_taken: bool,
    /// The last checkpoint. It is repeated on each new stream, and the controller ignores duplicates.
    last_checkpoint: Option<JobEvent>,
    /// The failure of a later checkpoint, until the next one is ordered.
    last_failure: Option<JobEvent>,
    /// This daemon has ordered a checkpoint.
    has_ordered_save: bool,
    /// The job has PyTorch loaded, although it has not asked for its trainings to be saved.
    pub runs_pytorch: bool,
    exit: Option<ExitRecord>,
    exit_taken: bool,
    /// The supervisor has exited.
    closed: bool,
}

impl<L> Entry<L> {
    fn new(launch: Option<L>, notices: Notices) -> Self {
        Self {
            launch,
            notices,
            started: None,
            start_taken: false,
            last_checkpoint: None,
            last_failure: None,
            has_ordered_save: false,
            runs_pytorch: false,
            exit: None,
            exit_taken: false,
            closed: false,
        }
    }
}

/// The attempts on this node.
#[derive(Clone, Debug)]
pub struct Ledger<L> {
    pub view: View,
    /// The features of this machine's processor, which checkpoints record.
    pub processor: Vec<String>,
    entries: BTreeMap<Key, Entry<L>>,
    /// The oldest desired document that may still be obeyed.
    floor: TimeMs,
}

impl<L> Ledger<L> {
    /// Creates a ledger from the attempts found on disk.
    pub fn new(launches_max: usize, floor: TimeMs, saved: Vec<Saved>) -> Self {
        let view = View { launches_max, ..View::default() };
        let mut ledger = Self { view, processor: Vec::new(), entries: BTreeMap::new(), floor };
        for Saved { key, record: Record { wish, warning, notices, done }, exit } in saved {
            ledger.view.held.insert(key, Held { stage: Stage::Found, wish, warning, done, training: None });
            ledger.view.mark_past(key);
            let entry = Entry { closed: exit.is_some(), ..Entry::new(None, notices) };
            ledger.entries.insert(key, entry);
            if let Some(exit) = exit {
                ledger.ended(key, exit);
            }
        }
        ledger
    }

    pub fn entry(&self, key: Key) -> Option<&Entry<L>> {
        self.entries.get(&key)
    }

    pub fn keys(&self) -> Vec<Key> {
        self.entries.keys().copied().collect()
    }

    /// Allows the jobs of a document that is newer than the floor to start again with attempt numbers that were used
    /// before. A controller that was restored from a backup counts attempts from there.
    pub fn rewind(&mut self, desired: &Desired) {
        if desired.as_of > self.floor {
            for job in &desired.jobs {
                self.allow_again(job.job);
            }
        }
    }

    /// Forgets which attempts of a job were started, if none is held.
    pub(crate) fn allow_again(&mut self, job: JobId) {
        if self.view.held.range(Key::all_attempts(job)).next().is_none() {
            self.view.newest.remove(&job);
        }
    }

    /// Records that the supervisor paused an attempt at `since_ms` on the boot clock.
    pub fn paused(&mut self, key: Key, since_ms: u64) {
        if let Some(held) = self.view.held.get_mut(&key)
            && !held.done.frozen
        {
            held.record(&AgentAction::Freeze { key, on: true }, since_ms);
        }
    }

    /// Adds a launch. Returns false and changes nothing if the attempt is already held or past.
    pub fn accept(&mut self, arrived: Arrived<L>) -> bool {
        let Arrived { key, warning, notices, launch } = arrived;
        if self.view.is_past(key) || self.view.held.contains_key(&key) {
            return false;
        }
        self.view.held.insert(key, Held::ready(Instructions::default(), warning));
        self.entries.insert(key, Entry::new(Some(launch), notices));
        true
    }

    /// Applies a desired document, and returns the attempts whose record changed. Returns `None` if the document is
    /// older than the floor and must be ignored.
    pub fn desire(&mut self, desired: &Desired, now_ms: u64) -> Option<Vec<Key>> {
        if desired.as_of < self.floor {
            return None;
        }
        self.view.missing.retain(|key, _| desired.jobs.iter().any(|job| Key::of(job) == *key));
        let mut changed = Vec::new();
        for job in &desired.jobs {
            let key = Key::of(job);
            let wish = Instructions::of(job, desired);
            match self.view.held.get_mut(&key) {
                Some(held) => {
                    self.view.missing.remove(&key);
                    if held.wish != wish {
                        // A session that could not be saved is tried again when it is idle once more.
                        if !wish.returns {
                            held.done.stays = false;
                        }
                        held.wish = wish;
                        changed.push(key);
                    }
                }
                None => {
                    self.view.missing.entry(key).or_insert(now_ms);
                }
            }
        }
        Some(changed)
    }

    /// Waits without a deadline for the launches of these jobs, until the next document.
    ///
    /// The leader holds launches back while the node has no room for them, and these must not count as missing.
    pub fn defer(&mut self, jobs: &BTreeSet<JobId>) {
        self.view.missing.retain(|key, _| !jobs.contains(&key.job));
    }

    /// Records that an action is about to be carried out. Returns true if the attempt's record changed.
    pub fn record(&mut self, act: &AgentAction, now_ms: u64) -> bool {
        let key = act.key();
        let Some(held) = self.view.held.get_mut(&key) else { return false };
        let before = held.done;
        held.record(act, now_ms);
        let changed = held.done != before;
        if let AgentAction::Warn { .. } = act {
            self.view.note_warning(key);
        }
        if let AgentAction::Save(_) = act
            && let Some(entry) = self.entries.get_mut(&key)
        {
            entry.last_failure = None;
            entry.has_ordered_save = true;
        }
        if matches!(act, AgentAction::Launch(_) | AgentAction::Kill { .. }) {
            self.view.mark_past(key);
        }
        changed
    }

    /// Returns the record to store for an attempt, or `None` if the attempt has no folder.
    pub fn saved(&self, key: Key) -> Option<Record> {
        let held = self.view.held.get(&key)?;
        let entry = self.entries.get(&key)?;
        if held.stage == Stage::Ready {
            return None;
        }
        Some(Record { wish: held.wish.clone(), warning: held.warning, notices: entry.notices.clone(), done: held.done })
    }

    /// Takes the launch out of an attempt that is about to be started.
    pub(crate) fn take_launch(&mut self, key: Key) -> Option<L> {
        self.entries.get_mut(&key)?.launch.take()
    }

    /// Records that an attempt found on disk is still creating its container.
    pub fn creating(&mut self, key: Key) {
        if let Some(held) = self.view.held.get_mut(&key)
            && held.stage == Stage::Found
        {
            held.stage = Stage::Creating;
        }
    }

    /// Records that the script has run since `started` on the wall clock and `since_ms` on the boot clock.
    pub fn running(&mut self, key: Key, started: TimeMs, since_ms: u64) {
        let Some(held) = self.view.held.get_mut(&key) else { return };
        let Some(entry) = self.entries.get_mut(&key) else { return };
        if matches!(held.stage, Stage::Creating | Stage::Found) {
            held.stage = Stage::Running { since_ms };
            entry.started = Some(started);
        }
    }

    /// Records that an attempt's processes run. Returns true if its record changed, because a release was withdrawn in
    /// time.
    pub(crate) fn runs_on(&mut self, key: Key) -> bool {
        let Some(held) = self.view.held.get_mut(&key) else { return false };
        held.done.released_ms.is_none() && held.done.before_release.take().is_some()
    }

    /// Records that saving an attempt has failed. That matters only if the attempt was being released.
    pub fn not_saved(&mut self, key: Key) {
        if let Some(held) = self.view.held.get_mut(&key) {
            held.done.unsaved = held.done.released_ms.is_some();
        }
    }

    /// Records an attempt's end. Returns false if the attempt is unknown or has ended before.
    pub fn ended(&mut self, key: Key, exit: ExitRecord) -> bool {
        let Some(held) = self.view.held.get_mut(&key) else { return false };
        let Some(entry) = self.entries.get_mut(&key) else { return false };
        if entry.exit.is_some() {
            return false;
        }
        held.stage = Stage::Ended { settled: false };
        if exit.started_ms > 0 {
            entry.started = Some(TimeMs(exit.started_ms));
        }
        entry.exit = Some(exit);
        true
    }

    /// Ends an attempt that has no supervisor. Returns its exit record, which the caller must store.
    pub fn give_up(
        &mut self,
        key: Key,
        cause: Option<Cause>,
        kind: ExitKind,
        reason: String,
        now: TimeMs,
    ) -> ExitRecord {
        // The launch may never have arrived. The attempt still needs an entry, from which its end is reported.
        let held = self.view.held.entry(key).or_insert_with(|| Held::ready(Instructions::default(), None));
        held.done.cause = held.done.cause.or(cause);
        self.view.missing.remove(&key);
        self.view.mark_past(key);
        let entry = self.entries.entry(key).or_insert_with(|| Entry::new(None, Notices::default()));
        entry.launch = None;
        entry.closed = true;
        let exit = ExitRecord::unstarted(key, kind, reason, now.0);
        self.ended(key, exit.clone());
        exit
    }

    /// Records that an attempt's supervisor has exited.
    pub fn closed(&mut self, key: Key) {
        if let Some(entry) = self.entries.get_mut(&key) {
            entry.closed = true;
        }
        self.settle(key);
    }

    /// Records that an attempt's start is in the replicated log.
    pub fn start_taken(&mut self, key: Key) {
        if let Some(entry) = self.entries.get_mut(&key) {
            entry.start_taken = true;
        }
    }

    /// Records that an attempt's end is in the replicated log.
    pub fn exit_taken(&mut self, key: Key) {
        if let Some(entry) = self.entries.get_mut(&key) {
            entry.exit_taken = true;
        }
        self.settle(key);
    }

    /// Keeps an attempt's folder until its end has been reported and acknowledged again.
    pub(crate) fn unsettle(&mut self, key: Key) {
        if let Some(entry) = self.entries.get_mut(&key) {
            entry.exit_taken = false;
        }
        if let Some(held) = self.view.held.get_mut(&key)
            && matches!(held.stage, Stage::Ended { .. })
        {
            held.stage = Stage::Ended { settled: false };
        }
    }

    fn settle(&mut self, key: Key) {
        let Some(held) = self.view.held.get_mut(&key) else { return };
        let Some(entry) = self.entries.get(&key) else { return };
        if matches!(held.stage, Stage::Ended { .. }) && entry.exit_taken && entry.closed {
            held.stage = Stage::Ended { settled: true };
        }
    }

    /// Forgets all acknowledgements when a new stream begins, because a report may have been lost together with the
    /// controller that acknowledged it.
    pub fn nothing_taken(&mut self) {
        for entry in self.entries.values_mut() {
            entry.start_taken = false;
        }
        for key in self.keys() {
            self.unsettle(key);
        }
    }

    /// Records the result of an attempt's last checkpoint.
    pub fn keep(&mut self, key: Key, event: JobEvent) {
        let Some(entry) = self.entries.get_mut(&key) else { return };
        if let JobEvent::NotSaved { .. } = event {
            entry.last_failure = Some(event);
        } else {
            entry.last_checkpoint = Some(event);
            entry.last_failure = None;
        }
    }

    /// Returns whether this daemon has ordered a checkpoint of an attempt.
    pub(crate) fn has_ordered_save(&self, key: Key) -> bool {
        self.entries.get(&key).is_some_and(|entry| entry.has_ordered_save)
    }

    /// Returns the report of a running attempt's failed checkpoint, unless the latest document requests a new one. The
    /// controller would take the failure for the answer to that request.
    pub(crate) fn failure_report(&self, key: Key) -> Option<JobReport> {
        let held = self.view.held.get(&key)?;
        let entry = self.entries.get(&key)?;
        if entry.exit.is_some() || held.wish.saves > held.done.saves {
            return None;
        }
        let mut report = key.report(entry.last_failure.clone()?);
        shorten(&mut report);
        Some(report)
    }

    /// Records that an attempt has PyTorch loaded. Returns false if that was known, or the attempt is not.
    pub(crate) fn note_pytorch(&mut self, key: Key) -> bool {
        self.entries.get_mut(&key).is_some_and(|entry| !std::mem::replace(&mut entry.runs_pytorch, true))
    }

    /// Returns the reports of an attempt that may not be in the replicated log yet.
    pub fn reports(&self, key: Key) -> Vec<JobReport> {
        let Some(held) = self.view.held.get(&key) else { return Vec::new() };
        let Some(entry) = self.entries.get(&key) else { return Vec::new() };
        if entry.exit_taken {
            return Vec::new();
        }
        let mut reports = Vec::new();
        if let Some(at) = entry.started
            && !entry.start_taken
        {
            reports.push(key.report(JobEvent::Launched { at }));
        }
        if let Some(event) = &entry.last_checkpoint {
            reports.push(key.report(event.clone()));
        }
        if entry.runs_pytorch {
            reports.push(key.report(JobEvent::RunsPyTorch));
        }
        if let Some(warning_s) = held.done.announced_s {
            reports.push(key.report(JobEvent::Leaving { warning_s }));
        }
        // The end comes last, because the controller drops reports about a part that is over.
        if let Some(exit) = &entry.exit {
            reports.extend(entry.last_failure.clone().map(|failure| key.report(failure)));
            reports.push(key.report(JobEvent::Ended(ended(exit, &held.done, &self.processor))));
        }
        for report in &mut reports {
            shorten(report);
        }
        reports
    }

    /// Forgets an attempt that the document of time `as_of` no longer lists. Returns whether it had a folder, in which
    /// case the floor rises to `as_of`.
    pub fn forget(&mut self, key: Key, as_of: TimeMs) -> bool {
        let has_folder = self.view.held.get(&key).is_some_and(|held| held.stage != Stage::Ready);
        if has_folder {
            self.floor = self.floor.max(as_of);
        }
        self.view.held.remove(&key);
        self.entries.remove(&key);
        while self.view.newest.len() > PAST_MAX {
            let Some(oldest) = self.oldest_past() else { break };
            self.view.newest.remove(&oldest);
        }
        has_folder
    }

    /// Returns the time of the oldest desired document that may still be obeyed.
    pub fn floor(&self) -> TimeMs {
        self.floor
    }

    fn oldest_past(&self) -> Option<JobId> {
        self.view.newest.keys().find(|job| !self.view.held.keys().any(|key| key.job == **job)).copied()
    }
}

/// Builds the report of a checkpoint. Returns `None` if the job was not saved or the manifest's digest is invalid.
pub fn checkpoint(saved: &Leaving, started_ms: u64, processor: &[String]) -> Option<Checkpoint> {
    let Leaving::Saved { manifest, bytes, at_ms, paused_ms, steps, gpus, gpu_mib } = saved else {
        return None;
    };
    Some(Checkpoint {
        manifest: Digest::from_hex(manifest)?,
        at: TimeMs(*at_ms),
        ran_s: at_ms.saturating_sub(started_ms).saturating_sub(*paused_ms) / 1000,
        bytes: *bytes,
        // The controller fills in `node`, `failed`, `kept` and `before`.
        node: None,
        failed: 0,
        steps: steps.clone(),
        kept: Vec::new(),
        before: None,
        took_ms: None,
        is_outdated: false,
        processor: processor.to_vec(),
        gpus: gpus.as_deref().map(|(chip, count)| SavedGpus {
            model: chip.into(),
            count: *count,
            memory: gpu_mib.map(|mib| MemoryMib(mib.into())),
        }),
    })
}

/// Returns how long the attempt ran, if its supervisor saw both the start and the end.
fn ran_ms(exit: &ExitRecord) -> Option<u64> {
    if exit.started_ms == 0 || exit.kind == ExitKind::NodeFailed {
        return None;
    }
    Some(exit.ended_ms.saturating_sub(exit.started_ms))
}

/// Classifies an end. The supervisor's finding counts first, then the agent's cause, then the way the container exited.
fn ended_how(exit: &ExitRecord, done: &Sent) -> EndKind {
    if let Some(leaving) = &exit.leaving {
        return match leaving {
            Leaving::NotRestored => EndKind::RestoreFailed,
            Leaving::Outdated => EndKind::FilesChanged,
            Leaving::GpuUnsavable => EndKind::GpuUnsavable,
            Leaving::GpuFailed => EndKind::GpuFailed,
            Leaving::Saved { .. } | Leaving::Lost if done.is_dumped_at_limit() => EndKind::TimeLimit,
            Leaving::Saved { .. } | Leaving::Lost => EndKind::Released,
        };
    }
    let was_signalled = done.term_ms.is_some() || (done.unsaved && done.warned_ms >= done.released_ms);
    // A script that finished before any signal of the eviction reached it has a result of its own.
    let finished = exit.kind == ExitKind::Exited && exit.started_ms > 0 && exit.signal != SIGKILL && !was_signalled;
    match done.cause {
        Some(Cause::Released) if finished => EndKind::Exited,
        Some(Cause::Released) => EndKind::Released,
        Some(Cause::TimeLimit) => EndKind::TimeLimit,
        Some(Cause::Cancelled | Cause::Requeued | Cause::NodeFail | Cause::Unwanted) => EndKind::Ordered,
        Some(Cause::Missing) => EndKind::Lost,
        None if done.unsaved && was_signalled => EndKind::Released,
        None if done.aborted_ms.is_some() && exit.started_ms == 0 => EndKind::Released,
        None => match exit.kind {
            ExitKind::NodeFailed => EndKind::Lost,
            ExitKind::LaunchFailed => EndKind::LaunchFailed,
            ExitKind::OtherUser => EndKind::OtherUser,
            ExitKind::Shortage => EndKind::Shortage,
            ExitKind::Exited if exit.oom => EndKind::OutOfMemory,
            ExitKind::Exited => EndKind::Exited,
        },
    }
}

/// Returns the script's exit status. A script that was cancelled before it started has none, and counts as ended by
/// the SIGTERM of a cancellation, however its container was removed.
fn exit_status(exit: &ExitRecord, done: &Sent) -> ExitStatus {
    if exit.started_ms == 0 && done.cause == Some(Cause::Cancelled) {
        return ExitStatus { code: 0, signal: SIGTERM };
    }
    ExitStatus { code: exit.code, signal: exit.signal }
}

/// Only the daemon knows that it has sent a job away from a full disk.
fn cause_and_text(exit: &ExitRecord, done: &Sent) -> (Option<ExitCause>, Option<String>) {
    let is_for_disk = done.disk_eviction.is_some() && ended_how(exit, done) == EndKind::Released;
    if !is_for_disk || exit.cause == Some(ExitCause::DiskFull) {
        return (exit.cause, exit.reason.clone());
    }
    // A supervisor of an earlier version says only in words that it has noticed the full disk itself.
    let detail = exit.reason.as_deref().filter(|reason| *reason != DISK_IS_FULL);
    (Some(ExitCause::DiskFull), Some(ExitCause::DiskFull.explain(detail.unwrap_or_default())))
}

/// Builds the report of an attempt's end.
pub fn ended(exit: &ExitRecord, done: &Sent, processor: &[String]) -> PartEndReport {
    let (cause, text) = cause_and_text(exit, done);
    PartEndReport {
        at: TimeMs(exit.ended_ms),
        how: ended_how(exit, done),
        exit: exit_status(exit, done),
        text,
        cause: cause.map(Into::into),
        files: exit.files.into(),
        usage: Usage {
            max_rss_kib: exit.usage.max_rss_kib,
            user_ms: exit.usage.user_us / 1000,
            system_ms: exit.usage.sys_us / 1000,
            gpu: exit.usage.gpu.map(|(percent, mib)| GpuUsage { percent, memory: MemoryMib(mib) }),
            energy_j: exit.usage.energy_j,
        },
        drain: exit.drain.clone(),
        ran_ms: ran_ms(exit),
        checkpoint: exit.leaving.as_ref().and_then(|leaving| checkpoint(leaving, exit.started_ms, processor)),
        training: exit.training.as_ref().map(|status| Box::new(status.report(done.training.is_late))),
        script_usage: exit.tasks.as_ref().and_then(|tasks| tasks.script).map(|counters| Box::new(counters.report(0))),
        delivered: Some(delivered(exit, done)),
        saved_steps: exit.tasks.as_ref().map(|tasks| tasks.report_saved_steps()).unwrap_or_default(),
        gpu_history: exit.gpu_history.as_ref().map(|recorder| Box::new(recorder.report())),
    }
}

fn delivered(exit: &ExitRecord, done: &Sent) -> Delivered {
    match (&exit.leaving, done.before_release) {
        (Some(Leaving::Saved { .. }), Some((signal, message))) => Delivered { signal, message },
        // The next attempt usually overwrites the output at once, so it repeats the messages of the eviction's grace.
        (_, Some((_, message))) => Delivered { signal: done.signals, message },
        (_, None) => Delivered { signal: done.signals, message: done.message.unwrap_or(0) },
    }
}

#[cfg(test)]
mod tests;
