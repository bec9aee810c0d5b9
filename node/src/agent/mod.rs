//! Compares what this node should run with what it runs, and decides what to do.
//!
//! # Method
//!
//! The controller sends a *desired document*: the complete list of attempts that the node should run. [`step`] compares
//! it with the node's [`View`] and returns actions. The caller records each one with [`Held::record`], carries it out,
//! and asks again until there is nothing to do. The answer depends only on the document, the view and the time, so a
//! lost message or a restart needs no special handling.
//!
//! For each attempt that the node holds, the first rule that applies decides. Rules 1 and 2 skip unlisted attempts.
//!
//! 1. The machine's owner, a full disk or a preempting job evicts it. It is saved and ended, or killed if saving is of no
//!    use. A job that cannot be saved gets its warning, SIGTERM and SIGKILL instead.
//! 2. Its job has to leave another node. This part ends together with the others.
//! 3. The controller wants its job to return to an earlier node. It is saved and ended, and stays if saving fails.
//! 4. It follows the document: signals, suspension, orders to end, checkpoints, the time limit and its warning. An
//!    attempt that the document does not list is killed, and forgotten once its end is in the replicated log.
//!
//! In rules 1 to 3, a job with `--checkpoint=training` is first asked to save its trainings. See the module `training`.
//!
//! Then listed attempts whose launch has not arrived in time are given up, and ready attempts are launched.
//!
//! # Invariants
//!
//! - An attempt is launched at most once, and never after a newer attempt of its job or beside a live one.
//! - Nothing is launched while an unlisted attempt is alive, because its CPUs and devices may belong to others by now.
//! - A running attempt is paused when no controller has answered for [`lease_ms`], which is before the controller
//!   starts the job elsewhere. That pause does not count towards the time limit.
//! - Until the first document arrives, the stored [`Instructions`] apply, and nothing is launched or forgotten.
//!
//! # Limits
//!
//! Actions are stored before they are carried out, so a crash in between loses a signal rather than repeating it. SIGKILL
//! is repeated, and so are the orders to leave, to stay and to pause. All times are milliseconds on the machine's boot clock, so setting the date ends no job.

mod attempt;
mod departure;
mod training;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::RangeInclusive;

use gpun_core::command::{JobEvent, JobReport};
use gpun_core::desired::{Desired, DesiredJob};
use gpun_core::job::{EndCause, SignalScope};
use gpun_core::{Attempt, JobId, TimeLimit};
use serde::{Deserialize, Serialize};

use crate::training::TrainingStatus;
use attempt::{AttemptFacts, Listing, RETURN_S};
pub use training::{LeaveProgress, SavePurpose, TrainingInstructions, TrainingSent};

/// How long a SIGKILL may take before it is sent again, in milliseconds.
///
/// It is recorded before it is sent, so a crash in between loses it.
pub(crate) const KILL_AGAIN_MS: u64 = 5_000;

/// How long the desired document may list an attempt whose launch has not arrived, in milliseconds. After that the
/// attempt counts as lost.
pub(crate) const MISSING_MS: u64 = 15_000;

/// The longest wait of an eviction for a container whose start was too far along to abort, in milliseconds.
const START_WAIT_MS: u64 = 5_000;

/// Identifies an attempt of a job. Displayed as `7.1`, which is also the name of its folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    pub job: JobId,
    pub attempt: Attempt,
}

impl Key {
    pub fn new(job: u32, attempt: u32) -> Self {
        Self { job: JobId(job), attempt: Attempt(attempt) }
    }

    /// Parses a folder's name. Accepts only the form that `Display` writes, so `07.1` is refused.
    pub fn parse(name: &str) -> Option<Self> {
        let (job, attempt) = name.split_once('.')?;
        let key = Self::new(job.parse().ok()?, attempt.parse().ok()?);
        // Otherwise two folders could stand for the same attempt.
        if key.to_string() == name { Some(key) } else { None }
    }

    pub(crate) fn of(job: &DesiredJob) -> Self {
        Self { job: job.job, attempt: job.attempt }
    }

    /// Returns the range of keys that covers every attempt of a job.
    pub(crate) fn all_attempts(job: JobId) -> RangeInclusive<Self> {
        Self { job, attempt: Attempt(0) }..=Self { job, attempt: Attempt(u32::MAX) }
    }

    /// Returns the report of an event in this attempt.
    pub fn report(self, event: JobEvent) -> JobReport {
        JobReport { job: self.job, attempt: self.attempt, event }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.job, self.attempt)
    }
}

/// How far an attempt has come on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The launch has arrived, but nothing is started or stored on disk.
    Ready,
    /// The supervisor was started and is creating the container.
    Creating,
    /// An earlier run of the daemon started the supervisor, which has not reported its phase yet.
    Found,
    /// The script runs.
    Running {
        /// The start, by the boot clock.
        since_ms: u64,
    },
    /// Only the attempt's folder is left.
    Ended {
        /// The end is in the replicated log and the supervisor has exited.
        settled: bool,
    },
}

/// Why the agent ended an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    TimeLimit,
    Cancelled,
    /// The job returns to the queue.
    Requeued,
    /// The job lost another of its nodes.
    NodeFail,
    /// The desired document does not list the attempt, or the job has finished on another node.
    Unwanted,
    /// The desired document lists the attempt, but its launch never arrived or its folder was removed.
    Missing,
    /// The attempt was evicted from the machine.
    Released,
}

impl From<EndCause> for Cause {
    fn from(cause: EndCause) -> Self {
        match cause {
            EndCause::Cancelled { .. } => Self::Cancelled,
            EndCause::Requeue { .. } => Self::Requeued,
            EndCause::NodeFail => Self::NodeFail,
            EndCause::Finished => Self::Unwanted,
        }
    }
}

/// The controller's latest instructions for an attempt. Kept on disk, so that time limits are enforced while the controller is
/// unreachable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instructions {
    /// The time limit in seconds. `None` means unlimited.
    pub limit_s: Option<u64>,
    /// Set if the controller has ordered the attempt to end.
    pub end: Option<Cause>,
    /// The time between SIGTERM and SIGKILL, in seconds.
    pub kill_wait_s: u64,
    #[serde(default)]
    pub suspended: bool,
    /// See [`Desired::node_down_s`].
    #[serde(default)]
    pub node_down_s: u64,
    /// The interval between checkpoints in seconds, or 0 for no periodic checkpoints.
    #[serde(default)]
    pub save_every_s: u64,
    /// How many checkpoints were requested in total.
    #[serde(default)]
    pub saves: u32,
    /// The job saves its own work, so the node takes no checkpoints of it.
    #[serde(default)]
    pub by_itself: bool,
    /// See [`DesiredJob::returns`].
    #[serde(default)]
    pub returns: bool,
    /// The indices of the attempt's GPUs on this machine.
    #[serde(default)]
    pub gpus: BTreeSet<u32>,
    /// See [`DesiredJob::leaves_s`].
    #[serde(default)]
    pub leaves_s: Option<u64>,
    /// See [`DesiredJob::is_preempted`].
    #[serde(default)]
    pub is_preempted: bool,
    /// See [`DesiredJob::is_over_budget`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_over_budget: bool,
    /// See [`DesiredJob::is_past_deadline`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_past_deadline: bool,
    /// See [`DesiredJob::relays_departure`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub relays_departure: bool,
    /// See [`DesiredJob::departs_after_s`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub departs_after_s: Option<u64>,
    /// See [`DesiredJob::script_limit_s`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub script_limit_s: Option<u64>,
    /// Set for a job with `--checkpoint=training`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub training: Option<TrainingInstructions>,
}

/// The most GPUs of one job that are read from a document. No machine has more.
const GPUS_MAX: usize = 1024;

impl Instructions {
    /// Extracts the instructions for one job from the document.
    pub fn of(job: &DesiredJob, desired: &Desired) -> Self {
        Self {
            limit_s: job.time_limit.seconds(),
            end: job.end.map(|order| order.cause.into()),
            kill_wait_s: desired.kill_wait_s,
            suspended: job.suspended,
            node_down_s: if desired.jobs_in_place.contains(&job.job) { 0 } else { desired.node_down_s },
            save_every_s: job.checkpoint.every_s,
            saves: job.saves,
            by_itself: job.checkpoint.by_itself,
            returns: job.returns,
            leaves_s: job.leaves_s,
            is_preempted: job.is_preempted,
            is_over_budget: job.is_over_budget,
            is_past_deadline: job.is_past_deadline,
            relays_departure: job.relays_departure,
            departs_after_s: job.departs_after_s,
            script_limit_s: job.script_limit_s,
            training: job.training.map(TrainingInstructions::from),
            gpus: job.gpus.iter().take(GPUS_MAX).collect(),
        }
    }
}

impl Default for Instructions {
    fn default() -> Self {
        Self {
            limit_s: TimeLimit::Infinite.seconds(),
            end: None,
            kill_wait_s: 30,
            suspended: false,
            node_down_s: 0,
            save_every_s: 0,
            saves: 0,
            by_itself: false,
            returns: false,
            leaves_s: None,
            is_preempted: false,
            is_over_budget: false,
            is_past_deadline: false,
            relays_departure: false,
            departs_after_s: None,
            script_limit_s: None,
            training: None,
            gpus: BTreeSet::new(),
        }
    }
}

/// How jobs are removed when the machine's owner takes it back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Eviction {
    /// The jobs are saved first.
    Saved {
        /// How long saving may take, in seconds.
        within_s: u64,
    },
    /// The jobs are killed at once.
    Killed,
}

/// A signal that a job has asked to receive before its time limit (`--signal`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Warning {
    pub signal: i32,
    /// How long before the limit, in seconds.
    pub before_s: u32,
    /// `true` signals the batch script, `false` its steps.
    pub batch_only: bool,
}

impl Warning {
    fn action(self, key: Key) -> AgentAction {
        let scope = if self.batch_only { SignalScope::Batch } else { SignalScope::Steps };
        AgentAction::Warn { key, signal: self.signal, scope }
    }
}

/// The signals and commands that the agent has sent to an attempt, with times by the boot clock. Stored on disk before
/// they are sent, so that a restart repeats no signal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sent {
    /// When SIGTERM was sent.
    pub term_ms: Option<u64>,
    /// When SIGKILL was last sent.
    pub kill_ms: Option<u64>,
    /// The cause of the first SIGTERM or SIGKILL. Later causes do not replace it.
    pub cause: Option<Cause>,
    /// Signal orders up to this number were carried out.
    pub signals: u32,
    /// When the warning was sent.
    pub warned_ms: Option<u64>,
    /// The attempt's processes are paused.
    #[serde(default)]
    pub frozen: bool,
    /// When the supervisor was ordered to save and end the attempt.
    #[serde(default)]
    pub released_ms: Option<u64>,
    /// No checkpoint will come of the release, so the attempt has to be ended by signals.
    #[serde(default)]
    pub unsaved: bool,
    /// When the attempt was paused because no controller answered, or the disk was full. `None` once it is resumed.
    #[serde(default)]
    pub cut_off_ms: Option<u64>,
    /// The total length of earlier such pauses, in milliseconds. It is added to the time limit.
    #[serde(default)]
    pub was_cut_off_ms: u64,
    /// When a checkpoint was last begun.
    #[serde(default)]
    pub saved_ms: Option<u64>,
    /// The value of [`Instructions::saves`] when a checkpoint was last begun.
    #[serde(default)]
    pub saves: u32,
    /// Saving the job for its return failed, and is not tried again for the same request.
    #[serde(default)]
    pub stays: bool,
    /// The job is saved only to make room or to return home, so its dump must fail rather than harm a process.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stays_whole: bool,
    /// The seconds of warning in this node's [`AgentAction::Announce`], if it made one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub announced_s: Option<u64>,
    /// When this part began to leave together with the job's other parts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub departure_ms: Option<u64>,
    /// The grace in seconds that applied when the job was warned of its eviction.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warned_grace_s: Option<u64>,
    /// The number of the last message that was written to the job's standard error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<u32>,
    /// `signals` and `message` at the last [`AgentAction::Release`], until the job is known to run on. If the release
    /// is withdrawn too late, what was sent since is not in the checkpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before_release: Option<(u32, u32)>,
    /// When [`AgentAction::AbortLaunch`] was sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub aborted_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "TrainingSent::is_unused")]
    pub training: TrainingSent,
    /// Set once the attempt has to leave because the node's disk is full.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_eviction: Option<Eviction>,
}

impl Sent {
    /// Returns true if the job's memory is being saved, or was, because it has reached a time limit after which it runs on.
    pub fn is_dumped_at_limit(&self) -> bool {
        self.released_ms.is_some() && self.training.purpose() == Some(SavePurpose::TimeLimit)
    }
}

/// The agent's state for one attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Held {
    pub stage: Stage,
    pub wish: Instructions,
    pub warning: Option<Warning>,
    pub done: Sent,
    /// The supervisor's latest word on the job's trainings. It is not stored, because the supervisor repeats it.
    pub training: Option<TrainingStatus>,
}

impl Held {
    /// Creates the state of an attempt whose launch has just arrived.
    pub fn ready(wish: Instructions, warning: Option<Warning>) -> Self {
        Self { stage: Stage::Ready, wish, warning, done: Sent::default(), training: None }
    }

    /// Records that an action on this attempt is about to be carried out.
    pub fn record(&mut self, act: &AgentAction, now_ms: u64) {
        match *act {
            AgentAction::Launch(_) => self.stage = Stage::Creating,
            AgentAction::Signal { number, .. } => self.done.signals = self.done.signals.max(number),
            AgentAction::Tell { last, .. } => self.done.message = Some(last),
            AgentAction::Warn { .. } => self.done.warned_ms = Some(now_ms),
            AgentAction::Freeze { on, .. } => {
                self.done.frozen = on;
                if let Some(since_ms) = self.done.cut_off_ms.take() {
                    self.done.was_cut_off_ms += now_ms.saturating_sub(since_ms);
                }
                // A suspension is not counted here, because the controller adds it to the time limit.
                if on && !self.wish.suspended {
                    self.done.cut_off_ms = Some(now_ms);
                }
            }
            AgentAction::AbortLaunch(_) => self.done.aborted_ms = Some(now_ms),
            AgentAction::Release { within_s, .. } => {
                self.done.released_ms = Some(self.begin_grace(now_ms));
                self.done.unsaved = within_s == 0;
                self.done.before_release = Some((self.done.signals, self.done.message.unwrap_or(0)));
            }
            AgentAction::Stay(_) => {
                // Unless the job was warned, it has noticed nothing, and its end will be its own.
                let was_warned = self.done.warned_ms >= self.done.released_ms;
                if !was_warned {
                    self.done.unsaved = false;
                }
                self.done.released_ms = None;
                self.done.stays = self.wish.returns;
                // The supervisor resumes the job, whatever had paused it.
                self.done.frozen = false;
            }
            AgentAction::Announce { warning_s, .. } => self.done.announced_s = Some(warning_s),
            AgentAction::Depart(_) => self.done.departure_ms = Some(now_ms),
            AgentAction::Save(_) => {
                self.done.saved_ms = Some(now_ms);
                self.done.saves = self.wish.saves;
            }
            AgentAction::Term { cause, .. } => {
                self.done.term_ms = Some(now_ms);
                self.done.cause.get_or_insert(cause);
            }
            AgentAction::Kill { cause, .. } => {
                self.done.kill_ms = Some(now_ms);
                self.done.cause.get_or_insert(cause);
            }
            AgentAction::AskTraining { key, purpose } => {
                let asked_ms = if purpose == SavePurpose::Eviction { self.begin_grace(now_ms) } else { now_ms };
                self.done.training.record_request(key, purpose, self.wish.saves, asked_ms);
            }
            AgentAction::WithdrawTraining(_) => self.done.training.request = None,
            AgentAction::GiveUpTraining(_) => self.done.training.is_late = true,
            AgentAction::Forget(_) => {}
        }
    }

    /// Returns the start of an eviction's grace. The wait for the container's start is part of it, but an older abort
    /// belongs to another eviction.
    fn begin_grace(&mut self, now_ms: u64) -> u64 {
        match self.done.aborted_ms.take() {
            Some(aborted_ms) if now_ms.saturating_sub(aborted_ms) <= START_WAIT_MS => aborted_ms,
            _ => now_ms,
        }
    }

    /// Returns when the attempt reaches its time limit, by the boot clock. Returns `None` if it does not run or has no
    /// limit.
    pub fn end_ms(&self, wish: &Instructions) -> Option<u64> {
        self.limit_ms(wish.limit_s?)
    }

    fn limit_ms(&self, limit_s: u64) -> Option<u64> {
        let Stage::Running { since_ms } = self.stage else { return None };
        Some(after(since_ms, limit_s).saturating_add(self.done.was_cut_off_ms))
    }

    /// Returns how much of a grace a dump may take. A job with a warning keeps up to a third, in case the dump fails.
    pub fn dump_s(&self, grace_s: u64) -> u64 {
        let warning_s = self.warning.map_or(0, |warning| u64::from(warning.before_s));
        grace_s - warning_s.min(grace_s / 3)
    }

    pub(crate) fn is_running(&self) -> bool {
        matches!(self.stage, Stage::Running { .. })
    }

    /// Returns true if the attempt may have processes.
    pub(crate) fn is_live(&self) -> bool {
        matches!(self.stage, Stage::Creating | Stage::Found | Stage::Running { .. })
    }
}

/// The state of the node from which the agent decides.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct View {
    pub held: BTreeMap<Key, Held>,
    /// The newest attempt of each job that this node has started or given up.
    pub newest: BTreeMap<JobId, Attempt>,
    /// Listed attempts whose launch has not arrived, each with the time at which that was first noticed.
    pub missing: BTreeMap<Key, u64>,
    /// The most containers that may be created at once.
    pub launches_max: usize,
    /// Set while the machine's owner has taken it back.
    pub leave: Option<Eviction>,
    /// Limits `leave` to the jobs that use one of these GPUs. Empty means all jobs.
    pub leave_gpus: BTreeSet<u32>,
    /// The attempts that the owner's policy evicts.
    pub sent_away: BTreeSet<Key>,
    /// The grace of those attempts, in seconds. `None` means the default.
    pub policy_grace_s: Option<u64>,
    /// When the node sent the latest message that a controller has answered. The lease counts from then.
    pub answered_ms: u64,
    /// The attempts that wait for room on the node's disk.
    pub paused_for_disk: BTreeSet<Key>,
}

impl View {
    /// True if this attempt, or a newer one of the job, was started or given up here.
    pub fn is_past(&self, key: Key) -> bool {
        self.newest.get(&key.job).is_some_and(|newest| key.attempt <= *newest)
    }

    /// Records that this attempt and all older ones of its job must not be started.
    pub(crate) fn mark_past(&mut self, key: Key) {
        let newest = self.newest.entry(key.job).or_insert(key.attempt);
        *newest = (*newest).max(key.attempt);
    }

    /// Records the grace of an attempt that is being warned because it has to leave.
    pub(crate) fn note_warning(&mut self, key: Key) {
        let Some(held) = self.held.get(&key) else { return };
        if held.done.released_ms.is_some()
            && let Some(Eviction::Saved { within_s }) = self.eviction_of(key, &held.wish)
            && let Some(held) = self.held.get_mut(&key)
        {
            held.done.warned_grace_s = Some(within_s);
        }
    }

    /// Returns whether the command of the machine's owner evicts an attempt with these instructions.
    pub(crate) fn is_ordered_to_leave(&self, wish: &Instructions) -> bool {
        self.leave.is_some() && (self.leave_gpus.is_empty() || !self.leave_gpus.is_disjoint(&wish.gpus))
    }

    /// Returns the eviction that is asked of an attempt: by the owner's command, or else by the owner's policy, or else
    /// by the controller, or else by a full disk. A kill for the disk precedes them all.
    pub(crate) fn eviction_of(&self, key: Key, wish: &Instructions) -> Option<Eviction> {
        let for_disk = self.held.get(&key).and_then(|held| held.done.disk_eviction);
        if for_disk == Some(Eviction::Killed) {
            return for_disk;
        }
        if self.is_ordered_to_leave(wish) {
            return self.leave;
        }
        if self.sent_away.contains(&key) {
            return Some(Eviction::Saved { within_s: self.policy_grace_s.unwrap_or(crate::policy::GRACE_S) });
        }
        wish.leaves_s.map(|within_s| Eviction::Saved { within_s }).or(for_disk)
    }

    fn may_launch(&self, key: Key, held: &Held) -> bool {
        if held.stage != Stage::Ready || self.is_past(key) || self.eviction_of(key, &held.wish).is_some() {
            return false;
        }
        // The attempts of one job share a cgroup, so the older one has to exit first.
        !self.held.range(Key::all_attempts(key.job)).any(|(_, other)| other.is_live())
    }

    fn lease_end_ms(&self, wish: &Instructions) -> u64 {
        self.answered_ms.saturating_add(lease_ms(wish.node_down_s))
    }
}

/// An action that the agent has decided on for one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AgentAction {
    /// Start the supervisor.
    Launch(Key),
    /// End an attempt that is being created, unless its script may have begun. Only the supervisor knows that, because
    /// a script begins some time before its container is reported as running.
    AbortLaunch(Key),
    /// Write the job's messages with the numbers `first` to `last` to its standard error.
    Tell { key: Key, first: u32, last: u32 },
    /// Send a signal that a user has ordered.
    Signal {
        key: Key,
        /// The order's sequence number. See [`Sent::signals`].
        number: u32,
        signal: i32,
        scope: SignalScope,
        /// If set, only this step receives the signal.
        step: Option<u32>,
    },
    /// Send the job's [`Warning`].
    Warn { key: Key, signal: i32, scope: SignalScope },
    /// Pause the attempt's processes if `on`, and resume them otherwise.
    Freeze { key: Key, on: bool },
    /// Save the attempt and end it.
    Release {
        key: Key,
        /// How long saving may take, in seconds. 0 means that the job saves its own work.
        within_s: u64,
    },
    /// Tell the controller that the job has to leave, so that its other parts hear of it.
    Announce {
        key: Key,
        /// The time that this node can leave between the warning and SIGTERM, in seconds.
        warning_s: u64,
    },
    /// Begin to count the time until SIGTERM, as the job's other parts do.
    Depart(Key),
    /// Take a checkpoint and let the attempt continue.
    Save(Key),
    /// Withdraw a [`AgentAction::Release`]. The attempt continues unless it has ended already.
    Stay(Key),
    /// Ask the attempt's fits to save. The request replaces any earlier one.
    AskTraining { key: Key, purpose: SavePurpose },
    /// Withdraw the request to save and leave, so that the ranks train on.
    WithdrawTraining(Key),
    /// Stop waiting for the answer to that request. The request stays, because a late save is still of use.
    GiveUpTraining(Key),
    /// Send SIGCONT and SIGTERM to all of the attempt's processes.
    Term { key: Key, cause: Cause },
    /// Send SIGKILL to all of the attempt's processes. An attempt that was never started is given up instead.
    Kill { key: Key, cause: Cause },
    /// Remove the attempt's folder.
    Forget(Key),
}

impl AgentAction {
    pub fn key(&self) -> Key {
        match *self {
            Self::Launch(key)
            | Self::AbortLaunch(key)
            | Self::Forget(key)
            | Self::Stay(key)
            | Self::Save(key)
            | Self::Depart(key)
            | Self::WithdrawTraining(key)
            | Self::GiveUpTraining(key)
            | Self::AskTraining { key, .. }
            | Self::Signal { key, .. }
            | Self::Tell { key, .. }
            | Self::Warn { key, .. }
            | Self::Freeze { key, .. }
            | Self::Release { key, .. }
            | Self::Announce { key, .. }
            | Self::Term { key, .. }
            | Self::Kill { key, .. } => key,
        }
    }
}

/// The result of [`step`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Step {
    /// The actions, in the order in which to carry them out.
    pub acts: Vec<AgentAction>,
    /// When to call [`step`] again if nothing happens before, by the boot clock.
    pub wake_ms: Option<u64>,
}

impl Step {
    fn wake_at(&mut self, ms: u64) {
        self.wake_ms = Some(self.wake_ms.map_or(ms, |have| have.min(ms)));
    }

    /// Returns true if the time `ms` has come. Otherwise schedules a wake-up for it.
    fn due(&mut self, ms: u64, now_ms: u64) -> bool {
        if now_ms < ms {
            self.wake_at(ms);
        }
        now_ms >= ms
    }
}

/// Returns how long jobs may run without an answer from a controller, in milliseconds. The lease is somewhat shorter
/// than the controller's wait, because clocks drift and pausing takes a moment.
pub fn lease_ms(node_down_s: u64) -> u64 {
    // This is 95 % of the controller's wait, less one second.
    (node_down_s * 950).saturating_sub(1000).max(1000)
}

/// Returns true if a lease has expired, so that the controller may have started a job elsewhere that is alive here.
pub fn is_cut_off(view: &View, now_ms: u64) -> bool {
    view.held
        .values()
        .any(|held| held.is_live() && held.wish.node_down_s > 0 && now_ms >= view.lease_end_ms(&held.wish))
}

/// Returns the actions that bring the node closer to `desired`, which is `None` until the first document arrives.
pub fn step(desired: Option<&Desired>, view: &View, now_ms: u64) -> Step {
    let mut step = Step::default();
    let listed: BTreeMap<Key, &DesiredJob> =
        desired.iter().flat_map(|desired| &desired.jobs).map(|job| (Key::of(job), job)).collect();
    for (&key, held) in &view.held {
        let (listing, wish) = match (desired, listed.get(&key)) {
            (None, _) => (Listing::NoDocument, held.wish.clone()),
            (Some(desired), Some(job)) => (Listing::Listed(job), Instructions::of(job, desired)),
            (Some(_), None) => (Listing::Unlisted, held.wish.clone()),
        };
        let is_cut_off = wish.node_down_s > 0 && held.is_running() && step.due(view.lease_end_ms(&wish), now_ms);
        let eviction = view.eviction_of(key, &wish);
        let lacks_disk = view.paused_for_disk.contains(&key);
        AttemptFacts { key, held, listing, wish: &wish, eviction, is_cut_off, lacks_disk, now_ms }.decide(&mut step);
    }
    for (&key, job) in &listed {
        if !view.held.contains_key(&key) && !view.is_past(key) {
            give_up_if_missing(&mut step, key, job, view, now_ms);
        }
    }
    launch_ready_attempts(&mut step, &listed, view);
    step
}

/// Returns the recorded actions on a running attempt that still apply, and that do no harm if they are repeated.
pub(crate) fn repeatable_actions(view: &View, key: Key, now_ms: u64) -> Vec<AgentAction> {
    let Some(held) = view.held.get(&key).filter(|held| held.done.kill_ms.is_none()) else { return Vec::new() };
    let Some(released_ms) = held.done.released_ms else {
        let stay = held.done.before_release.map(|_| AgentAction::Stay(key));
        return stay.into_iter().chain(held.done.frozen.then_some(AgentAction::Freeze { key, on: true })).collect();
    };
    let dump_s = match view.eviction_of(key, &held.wish) {
        _ if held.done.unsaved => return Vec::new(),
        Some(Eviction::Saved { within_s }) => held.dump_s(within_s),
        None if held.wish.returns || held.done.is_dumped_at_limit() => RETURN_S,
        _ => return Vec::new(),
    };
    let end_ms = after(held.training_grace_start_ms().unwrap_or(released_ms), dump_s);
    vec![AgentAction::Release { key, within_s: (end_ms.saturating_sub(now_ms) / 1000).max(1) }]
}

/// Kills an attempt, at most once in [`KILL_AGAIN_MS`].
fn kill(step: &mut Step, key: Key, held: &Held, cause: Cause, now_ms: u64) {
    let due_ms = held.done.kill_ms.map_or(now_ms, |sent_ms| sent_ms.saturating_add(KILL_AGAIN_MS));
    if step.due(due_ms, now_ms) {
        step.acts.push(AgentAction::Kill { key, cause });
    }
}

/// Ends a listed attempt that has no launch, if it is ordered to end or has waited for [`MISSING_MS`].
fn give_up_if_missing(step: &mut Step, key: Key, job: &DesiredJob, view: &View, now_ms: u64) {
    if let Some(order) = job.end {
        return step.acts.push(AgentAction::Kill { key, cause: order.cause.into() });
    }
    let Some(since_ms) = view.missing.get(&key) else { return };
    if step.due(since_ms.saturating_add(MISSING_MS), now_ms) {
        step.acts.push(AgentAction::Kill { key, cause: Cause::Missing });
    }
}

fn launch_ready_attempts(step: &mut Step, listed: &BTreeMap<Key, &DesiredJob>, view: &View) {
    // An unlisted attempt still uses CPUs and devices that the controller may have assigned to others.
    if view.held.iter().any(|(key, held)| held.is_live() && !listed.contains_key(key)) {
        return;
    }
    let creating = view.held.values().filter(|held| held.stage == Stage::Creating).count();
    let mut free_slots = view.launches_max.saturating_sub(creating);
    for (&key, held) in &view.held {
        if free_slots == 0 {
            break;
        }
        let Some(job) = listed.get(&key) else { continue };
        if job.end.is_none() && job.departs_after_s.is_none() && view.may_launch(key, held) {
            step.acts.push(AgentAction::Launch(key));
            free_slots -= 1;
        }
    }
}

fn after(start_ms: u64, seconds: u64) -> u64 {
    start_ms.saturating_add(seconds.saturating_mul(1000))
}

#[cfg(test)]
pub(crate) mod tests;
#[cfg(test)]
mod training_tests;
