//! Compares what this node should run with what it runs, and decides what to do.
//!
//! [`step`] is pure: the daemon carries its acts out, records them with [`Held::record`], and asks again until there is
//! nothing to do. It is level-triggered, so it never matters which message or restart came between. Time is the
//! machine's boot clock in milliseconds: setting the machine's date ends no job.

mod departure;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use gpun_core::desired::{Desired, DesiredJob};
use gpun_core::job::{EndCause, SignalScope};
use gpun_core::{Attempt, JobId, TimeLimit};
use serde::{Deserialize, Serialize};

use departure::{Farewell, Grace};

/// How long a SIGKILL may take before it is sent again, in milliseconds.
pub const KILL_AGAIN_MS: u64 = 5_000;

/// How long an attempt may stand on the desired document without its launch having come, in milliseconds. After that it
/// counts as lost.
pub const MISSING_MS: u64 = 15_000;

/// One attempt of one job. Shown as `7.1`, which is also its folder's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    /// The job.
    pub job: JobId,
    /// The attempt.
    pub attempt: Attempt,
}

impl Key {
    /// From plain numbers.
    pub fn new(job: u32, attempt: u32) -> Self {
        Self { job: JobId(job), attempt: Attempt(attempt) }
    }

    /// Reads a folder's name; only the one way to write it counts.
    pub fn parse(name: &str) -> Option<Self> {
        let (job, attempt) = name.split_once('.')?;
        let key = Self::new(job.parse().ok()?, attempt.parse().ok()?);
        (key.to_string() == name).then_some(key)
    }

    fn of(job: &DesiredJob) -> Self {
        Self { job: job.job, attempt: job.attempt }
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
    /// Its launch is here and nothing was started; not on disk.
    Ready,
    /// Its supervisor was started.
    Creating,
    /// Its supervisor was started before this process was, and how far it is has still to be told.
    Found,
    /// Its script runs.
    Running {
        /// Since when, by the boot clock.
        since_ms: u64,
    },
    /// Nothing is left but its folder.
    Ended {
        /// The end is in the replicated log and the supervisor is gone.
        settled: bool,
    },
}

/// Why the agent ended an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// It reached its limit.
    TimeLimit,
    /// Its user or an operator cancelled it.
    Cancelled,
    /// It goes back into the queue.
    Requeued,
    /// Its job lost another node.
    NodeFail,
    /// The desired document does not name it, or its job has finished on another node.
    Unwanted,
    /// The desired document names it, but its launch never came, or its folder is gone.
    Missing,
    /// The machine's owner took it back.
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
    /// Limit of the run time in seconds; none: unlimited.
    pub limit_s: Option<u64>,
    /// Why it shall end.
    pub end: Option<Cause>,
    /// Between SIGTERM and SIGKILL, in seconds.
    pub kill_wait_s: u64,
    /// Its processes are to be stopped.
    #[serde(default)]
    pub suspended: bool,
    /// See [`Desired::node_down_s`].
    #[serde(default)]
    pub node_down_s: u64,
    /// It is saved so often, in seconds; 0: never.
    #[serde(default)]
    pub save_every_s: u64,
    /// So many checkpoints were asked for.
    #[serde(default)]
    pub saves: u32,
    /// It saves its work itself.
    #[serde(default)]
    pub by_itself: bool,
    /// See [`DesiredJob::returns`].
    #[serde(default)]
    pub returns: bool,
    /// Positions of its GPUs.
    #[serde(default)]
    pub gpus: BTreeSet<u32>,
    /// See [`DesiredJob::leaves_s`].
    #[serde(default)]
    pub leaves_s: Option<u64>,
    /// See [`DesiredJob::is_preempted`].
    #[serde(default)]
    pub is_preempted: bool,
    /// See [`DesiredJob::relays_departure`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub relays_departure: bool,
    /// See [`DesiredJob::departs_after_s`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub departs_after_s: Option<u64>,
    /// See [`DesiredJob::script_limit_s`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub script_limit_s: Option<u64>,
}

/// GPUs of a job that are looked at: no machine has more.
const GPUS_MAX: usize = 1024;

impl Instructions {
    /// What the document says of that job.
    pub fn of(job: &DesiredJob, desired: &Desired) -> Self {
        Self {
            limit_s: job.time_limit.seconds(),
            end: job.end.map(|order| order.cause.into()),
            kill_wait_s: desired.kill_wait_s,
            suspended: job.suspended,
            node_down_s: desired.node_down_s,
            save_every_s: job.checkpoint.every_s,
            saves: job.saves,
            by_itself: job.checkpoint.by_itself,
            returns: job.returns,
            leaves_s: job.leaves_s,
            is_preempted: job.is_preempted,
            relays_departure: job.relays_departure,
            departs_after_s: job.departs_after_s,
            script_limit_s: job.script_limit_s,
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
            relays_departure: false,
            departs_after_s: None,
            script_limit_s: None,
            gpus: BTreeSet::new(),
        }
    }
}

/// How jobs are removed when the machine's owner takes it back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Eviction {
    /// They are saved first, which may take this long.
    Saved {
        /// In seconds.
        within_s: u64,
    },
    /// They are killed at once.
    Killed,
}

/// A signal before the time limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Warning {
    /// The signal's number.
    pub signal: i32,
    /// How long before the limit, in seconds.
    pub before_s: u32,
    /// To the batch script; else to its steps.
    pub batch_only: bool,
}

/// The signals and commands that the agent has sent to an attempt. Kept on disk before they are sent, so that a restart repeats no signal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sent {
    /// When SIGTERM was sent.
    pub term_ms: Option<u64>,
    /// When SIGKILL was last sent.
    pub kill_ms: Option<u64>,
    /// Why; the first cause stays.
    pub cause: Option<Cause>,
    /// Signal orders up to this number were carried out.
    pub signals: u32,
    /// When the warning was sent.
    pub warned_ms: Option<u64>,
    /// Its processes are stopped.
    #[serde(default)]
    pub frozen: bool,
    /// When its supervisor was told to save it and end it.
    #[serde(default)]
    pub released_ms: Option<u64>,
    /// It could not be saved, and is to end in order.
    #[serde(default)]
    pub unsaved: bool,
    /// Since when it is stopped because no controller answers.
    #[serde(default)]
    pub cut_off_ms: Option<u64>,
    /// How long it was stopped for that before, in milliseconds.
    #[serde(default)]
    pub was_cut_off_ms: u64,
    /// When a checkpoint was last begun.
    #[serde(default)]
    pub saved_ms: Option<u64>,
    /// See [`Instructions::saves`].
    #[serde(default)]
    pub saves: u32,
    /// It could not be saved to return.
    #[serde(default)]
    pub stays: bool,
    /// The seconds of warning in this node's [`AgentAction::Announce`], if it made one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub announced_s: Option<u64>,
    /// When this part began to leave together with the job's other parts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub departure_ms: Option<u64>,
    /// The seconds within which it had to leave when it was warned of that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warned_grace_s: Option<u64>,
}

/// What the node has of one attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Held {
    /// How far it is.
    pub stage: Stage,
    /// What was last asked for.
    pub wish: Instructions,
    /// The warning that was asked for.
    pub warning: Option<Warning>,
    /// What was done.
    pub done: Sent,
}

impl Held {
    /// An attempt whose launch has just come.
    pub fn ready(wish: Instructions, warning: Option<Warning>) -> Self {
        Self { stage: Stage::Ready, wish, warning, done: Sent::default() }
    }

    /// Records that an act on this attempt is about to be carried out.
    pub fn record(&mut self, act: &AgentAction, now_ms: u64) {
        match *act {
            AgentAction::Launch(_) => self.stage = Stage::Creating,
            AgentAction::Signal { number, .. } => self.done.signals = self.done.signals.max(number),
            AgentAction::Warn { .. } => self.done.warned_ms = Some(now_ms),
            AgentAction::Freeze { on, .. } => {
                self.done.frozen = on;
                let since_ms = self.done.cut_off_ms.take();
                self.done.was_cut_off_ms += since_ms.map_or(0, |since_ms| now_ms.saturating_sub(since_ms));
                self.done.cut_off_ms = (on && !self.wish.suspended).then_some(now_ms);
            }
            AgentAction::Release { within_s, .. } => {
                (self.done.released_ms, self.done.unsaved) = (Some(now_ms), within_s == 0);
            }
            // Its supervisor lets it go on, whatever it did before.
            AgentAction::Stay(_) => {
                // Unless the job was warned, it has noticed nothing, and its end will be its own.
                self.done.unsaved &= self.done.warned_ms >= self.done.released_ms;
                (self.done.released_ms, self.done.stays, self.done.frozen) = (None, self.wish.returns, false);
            }
            AgentAction::Announce { warning_s, .. } => self.done.announced_s = Some(warning_s),
            AgentAction::Depart(_) => self.done.departure_ms = Some(now_ms),
            AgentAction::Save(_) => (self.done.saved_ms, self.done.saves) = (Some(now_ms), self.wish.saves),
            AgentAction::Term { cause, .. } => {
                self.done.term_ms = Some(now_ms);
                self.done.cause.get_or_insert(cause);
            }
            AgentAction::Kill { cause, .. } => {
                self.done.kill_ms = Some(now_ms);
                self.done.cause.get_or_insert(cause);
            }
            AgentAction::Forget(_) => {}
        }
    }

    /// When it reaches the limit of these instructions, by the boot clock; none if it does not run, or has no limit.
    pub fn end_ms(&self, wish: &Instructions) -> Option<u64> {
        self.limit_ms(wish.limit_s?)
    }

    fn limit_ms(&self, limit_s: u64) -> Option<u64> {
        let Stage::Running { since_ms } = self.stage else { return None };
        Some(after(since_ms, limit_s).saturating_add(self.done.was_cut_off_ms))
    }

    fn is_live(&self) -> bool {
        matches!(self.stage, Stage::Creating | Stage::Found | Stage::Running { .. })
    }
}

/// What the node has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct View {
    /// The attempts that it holds.
    pub held: BTreeMap<Key, Held>,
    /// The newest attempt of each job that it ever started or gave up.
    pub newest: BTreeMap<JobId, Attempt>,
    /// Attempts on the document whose launch has not come, and since when.
    pub missing: BTreeMap<Key, u64>,
    /// How many launches may be in the making at once.
    pub launches_max: usize,
    /// The machine's owner wants the jobs to go.
    pub leave: Option<Eviction>,
    /// Only those with one of these GPUs; empty: all.
    pub leave_gpus: BTreeSet<u32>,
    /// The attempts that the owner's policy sends away.
    pub sent_away: BTreeSet<Key>,
    /// When the last thing was said that a controller answered.
    pub answered_ms: u64,
}

impl View {
    /// True if this attempt, or a newer one of the job, was started or given up here.
    pub fn is_past(&self, key: Key) -> bool {
        self.newest.get(&key.job).is_some_and(|newest| key.attempt <= *newest)
    }

    /// Remembers that this attempt is never to be started (again).
    pub fn mark_past(&mut self, key: Key) {
        let newest = self.newest.entry(key.job).or_insert(key.attempt);
        *newest = (*newest).max(key.attempt);
    }

    /// Records the grace of an attempt that is being warned because it has to leave.
    pub(crate) fn note_warning(&mut self, key: Key) {
        let Some(held) = self.held.get(&key).filter(|held| held.done.released_ms.is_some()) else { return };
        if let Some(Eviction::Saved { within_s }) = self.leave_of(key, &held.wish)
            && let Some(held) = self.held.get_mut(&key)
        {
            held.done.warned_grace_s = Some(within_s);
        }
    }

    /// What the machine's owner, or a job that preempts it, wants of an attempt.
    fn leave_of(&self, key: Key, wish: &Instructions) -> Option<Eviction> {
        let typed = self.leave.filter(|_| self.leave_gpus.is_empty() || !self.leave_gpus.is_disjoint(&wish.gpus));
        let within_s = self.sent_away.contains(&key).then_some(crate::policy::GRACE_S).or(wish.leaves_s);
        typed.or(within_s.map(|within_s| Eviction::Saved { within_s }))
    }

    fn launch_free(&self, key: Key) -> bool {
        // One job's attempts share a control group: the older one has to be gone.
        let range = Key { job: key.job, attempt: Attempt(0) }..=Key { job: key.job, attempt: Attempt(u32::MAX) };
        !self.is_past(key) && !self.held.range(range).any(|(_, held)| held.is_live())
    }
}

/// One thing to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AgentAction {
    /// Start the supervisor.
    Launch(Key),
    /// Send an ordered signal.
    Signal {
        /// To which attempt.
        key: Key,
        /// The order's number.
        number: u32,
        /// The signal's number.
        signal: i32,
        /// To whom.
        scope: SignalScope,
        /// Of the steps, only this one.
        step: Option<u32>,
    },
    /// Send the warning before the limit.
    Warn {
        /// To which attempt.
        key: Key,
        /// The signal's number.
        signal: i32,
        /// To whom.
        scope: SignalScope,
    },
    /// Stop all its processes, or let them go on.
    Freeze {
        /// Of which attempt.
        key: Key,
        /// Stop them.
        on: bool,
    },
    /// Save it and end it.
    Release {
        /// Which attempt.
        key: Key,
        /// How long saving may take, in seconds; 0: it saves its work itself.
        within_s: u64,
    },
    /// Tell the controller that the job has to leave, so that its other parts hear of it.
    Announce {
        /// Which attempt.
        key: Key,
        /// The time that this node can leave between the warning and SIGTERM, in seconds.
        warning_s: u64,
    },
    /// Begin to count the time until SIGTERM, as the job's other parts do.
    Depart(Key),
    /// Take a checkpoint; it runs on.
    Save(Key),
    /// The owner does not need the machine after all: it stays, unless it has ended already.
    Stay(Key),
    /// SIGCONT and SIGTERM to all its processes.
    Term {
        /// To which attempt.
        key: Key,
        /// Why.
        cause: Cause,
    },
    /// SIGKILL to all its processes; one that was never started is given up instead.
    Kill {
        /// To which attempt.
        key: Key,
        /// Why.
        cause: Cause,
    },
    /// Remove its folder.
    Forget(Key),
}

impl AgentAction {
    /// The attempt that it is about.
    pub fn key(&self) -> Key {
        match *self {
            Self::Launch(key) | Self::Forget(key) | Self::Stay(key) | Self::Save(key) | Self::Depart(key) => key,
            Self::Signal { key, .. }
            | Self::Warn { key, .. }
            | Self::Freeze { key, .. }
            | Self::Release { key, .. }
            | Self::Announce { key, .. }
            | Self::Term { key, .. }
            | Self::Kill { key, .. } => key,
        }
    }
}

/// What to do now, and when to ask again at the latest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Step {
    /// To do, in this order.
    pub acts: Vec<AgentAction>,
    /// When to ask again, by the boot clock, if nothing happens before.
    pub wake_ms: Option<u64>,
}

impl Step {
    fn wake_at(&mut self, ms: u64) {
        self.wake_ms = Some(self.wake_ms.map_or(ms, |have| have.min(ms)));
    }

    /// True at or after `ms`; else it is a moment to ask again.
    fn due(&mut self, ms: u64, now_ms: u64) -> bool {
        if now_ms < ms {
            self.wake_at(ms);
        }
        now_ms >= ms
    }
}

/// What is wanted of a held attempt.
#[derive(Clone, Copy)]
enum Want<'a> {
    /// No controller has spoken since the start: what it said before holds.
    AsBefore,
    /// It is on the document.
    This(&'a DesiredJob),
    /// It is not.
    Nothing,
}

/// How long nobody may answer before jobs are stopped, in milliseconds: somewhat less than the controller waits, as clocks differ and
/// stopping takes a moment.
pub fn lease_ms(node_down_s: u64) -> u64 {
    (node_down_s * 950).saturating_sub(1000).max(1000)
}

/// True if the controller may have started something elsewhere that runs here.
pub fn is_cut_off(view: &View, now_ms: u64) -> bool {
    view.held
        .values()
        .filter(|held| held.is_live() && held.wish.node_down_s > 0)
        .any(|held| now_ms >= view.answered_ms.saturating_add(lease_ms(held.wish.node_down_s)))
}

/// What is to be done for the node to have what it shall have. `desired` is none until a controller has spoken.
pub fn step(desired: Option<&Desired>, view: &View, now_ms: u64) -> Step {
    let mut step = Step::default();
    let wanted: BTreeMap<Key, &DesiredJob> =
        desired.iter().flat_map(|d| &d.jobs).map(|job| (Key::of(job), job)).collect();
    for (&key, held) in &view.held {
        let want = match (desired, wanted.get(&key)) {
            (None, _) => Want::AsBefore,
            (Some(_), Some(job)) => Want::This(job),
            (Some(_), None) => Want::Nothing,
        };
        let wish = match (want, desired) {
            (Want::This(job), Some(desired)) => Instructions::of(job, desired),
            _ => held.wish.clone(),
        };
        // From then on the controller may start the job elsewhere, and of two runs only one may live.
        let cut_off = wish.node_down_s > 0
            && matches!(held.stage, Stage::Running { .. })
            && step.due(view.answered_ms.saturating_add(lease_ms(wish.node_down_s)), now_ms);
        let left = match (want, view.leave_of(key, &wish).or(unfinished_eviction(held, &wish))) {
            (Want::Nothing, _) => false,
            (_, Some(leave)) => leaving(&mut step, key, held, leave, (&wish, cut_off), now_ms),
            (_, None) => leaving_with_other_parts(&mut step, key, held, (&wish, cut_off), now_ms),
        };
        if !left && !returning(&mut step, key, held, &wish, now_ms) {
            advance(&mut step, key, held, want, (&wish, cut_off), now_ms);
        }
    }
    for (&key, job) in wanted.iter().filter(|(key, _)| !view.held.contains_key(key) && !view.is_past(**key)) {
        missing(&mut step, key, job, view, now_ms);
    }
    launches(&mut step, &wanted, view);
    step
}

/// Returns the eviction of a job that has had its warning. It continues even if the machine is lent again: the job's exit may be an
/// answer to the warning and so cannot count as its result, and a job that stayed would do all its work twice.
fn unfinished_eviction(held: &Held, wish: &Instructions) -> Option<Eviction> {
    let within_s = held.done.warned_grace_s?;
    (held.done.released_ms.is_some() && !wish.ends_without_saving()).then_some(Eviction::Saved { within_s })
}

/// How long a supervisor may take beyond what it was given to save a job that returns.
const RELEASE_PATIENCE_S: u64 = 5;

/// Lets an attempt go because the machine's owner wants it back. False: it has ended, or nothing is known of it yet.
fn leaving(
    step: &mut Step,
    key: Key,
    held: &Held,
    leave: Eviction,
    (wish, cut_off): (&Instructions, bool),
    now_ms: u64,
) -> bool {
    let cause = wish.end.or(held.done.cause).unwrap_or(Cause::Released);
    let may_save = !wish.ends_without_saving();
    match (held.stage, leave, held.done.released_ms) {
        (Stage::Ended { .. } | Stage::Found, ..) => return false,
        (Stage::Ready, ..) => step.acts.push(AgentAction::Kill { key, cause }),
        // Another node may have it by now: nobody would take what is saved here.
        (Stage::Running { .. }, ..) if cut_off => kill(step, key, held, cause, now_ms),
        (Stage::Running { .. }, Eviction::Saved { within_s }, None) if may_save && held.done.kill_ms.is_none() => {
            let within_s = if wish.by_itself { 0 } else { within_s };
            step.acts.push(AgentAction::Release { key, within_s });
        }
        (Stage::Running { .. }, Eviction::Saved { within_s }, Some(since_ms)) if may_save && held.done.unsaved => {
            Farewell { key, held, wish, grace: Some(Grace { since_ms, within_s }), now_ms }.advance(step);
        }
        (Stage::Running { .. }, Eviction::Saved { within_s }, Some(since_ms)) if may_save => {
            if step.due(after(since_ms, within_s), now_ms) {
                kill(step, key, held, cause, now_ms);
            }
        }
        // Nobody waits for what ends anyway.
        _ => kill(step, key, held, cause, now_ms),
    }
    true
}

/// Lets a part go because its job leaves another node. Returns false if the job does not, or the part has ended or is not known yet.
fn leaving_with_other_parts(
    step: &mut Step,
    key: Key,
    held: &Held,
    (wish, cut_off): (&Instructions, bool),
    now_ms: u64,
) -> bool {
    let farewell = Farewell { key, held, wish, grace: None, now_ms };
    if !farewell.is_common() || wish.ends_without_saving() || matches!(held.stage, Stage::Ended { .. } | Stage::Found) {
        return false;
    }
    if cut_off {
        kill(step, key, held, Cause::Released, now_ms);
    } else {
        farewell.advance(step);
    }
    true
}

/// How long a job may take to be saved so that it can return.
const RETURN_S: u64 = 120;

/// Saves an attempt and ends it, so that it can return to where it came from. It is tried once, and nothing is lost if it fails.
fn returning(step: &mut Step, key: Key, held: &Held, wish: &Instructions, now_ms: u64) -> bool {
    let is_asked = wish.returns && !held.done.stays && !wish.by_itself && !wish.suspended && wish.end.is_none();
    let is_ending = held.done.kill_ms.is_some() || held.done.term_ms.is_some();
    if !is_asked || is_ending || !matches!(held.stage, Stage::Running { .. }) {
        return false;
    }
    match held.done.released_ms {
        None => step.acts.push(AgentAction::Release { key, within_s: RETURN_S }),
        Some(since_ms) => {
            if held.done.unsaved || step.due(after(since_ms, RETURN_S + RELEASE_PATIENCE_S), now_ms) {
                step.acts.push(AgentAction::Stay(key));
            }
        }
    }
    true
}

fn advance(
    step: &mut Step,
    key: Key,
    held: &Held,
    want: Want<'_>,
    (wish, cut_off): (&Instructions, bool),
    now_ms: u64,
) {
    match held.stage {
        Stage::Ready => match (want, wish.end) {
            (Want::Nothing, _) => step.acts.push(AgentAction::Forget(key)),
            (_, Some(cause)) => step.acts.push(AgentAction::Kill { key, cause }),
            _ => {}
        },
        Stage::Creating => match (want, wish.end) {
            (Want::Nothing, _) => kill(step, key, held, Cause::Unwanted, now_ms),
            (_, Some(cause)) => kill(step, key, held, cause, now_ms),
            _ => {}
        },
        Stage::Found => {}
        Stage::Running { since_ms } => match want {
            Want::Nothing => kill(step, key, held, Cause::Unwanted, now_ms),
            Want::This(job) => {
                signals(step, key, held, job);
                running(step, key, held, (wish, cut_off), since_ms, now_ms);
            }
            Want::AsBefore => running(step, key, held, (wish, cut_off), since_ms, now_ms),
        },
        Stage::Ended { settled } => {
            if settled && matches!(want, Want::Nothing) {
                step.acts.push(AgentAction::Forget(key));
            }
        }
    }
}

fn signals(step: &mut Step, key: Key, held: &Held, job: &DesiredJob) {
    let mut orders: Vec<_> = job.signals.iter().filter(|order| order.number > held.done.signals).collect();
    orders.sort_by_key(|order| order.number);
    step.acts.extend(orders.into_iter().map(|order| AgentAction::Signal {
        key,
        number: order.number,
        signal: order.signal,
        scope: order.scope,
        step: order.step,
    }));
}

fn running(step: &mut Step, key: Key, held: &Held, (wish, cut_off): (&Instructions, bool), since_ms: u64, now_ms: u64) {
    if held.done.released_ms.is_some() {
        // What is being saved stands still, as it has to while nobody answers.
        if !cut_off || held.done.unsaved {
            step.acts.push(AgentAction::Stay(key));
        }
        return;
    }
    // What is to end has to go on first: a stopped process can't end itself.
    let frozen = (wish.suspended && wish.end.is_none()) || cut_off;
    if held.done.frozen != frozen && held.done.kill_ms.is_none() {
        step.acts.push(AgentAction::Freeze { key, on: frozen });
    }
    if cut_off {
        return;
    }
    if let Some(term_ms) = held.done.term_ms {
        let cause = held.done.cause.or(wish.end).unwrap_or(Cause::TimeLimit);
        if step.due(after(term_ms, wish.kill_wait_s), now_ms) {
            kill(step, key, held, cause, now_ms);
        }
        return;
    }
    if held.done.kill_ms.is_some() {
        return kill(step, key, held, held.done.cause.unwrap_or(Cause::Unwanted), now_ms);
    }
    if let Some(cause) = wish.end {
        return step.acts.push(AgentAction::Term { key, cause });
    }
    let last_ms = held.done.saved_ms.unwrap_or(since_ms).max(since_ms);
    let is_due = wish.save_every_s > 0 && step.due(after(last_ms, wish.save_every_s), now_ms);
    if !frozen && !wish.by_itself && (is_due || wish.saves > held.done.saves) {
        step.acts.push(AgentAction::Save(key));
    }
    if held.end_ms(wish).is_some_and(|end_ms| step.due(end_ms, now_ms)) {
        return step.acts.push(AgentAction::Term { key, cause: Cause::TimeLimit });
    }
    let Some(warning) = held.warning else { return };
    let Some(end_ms) = wish.limit_s.or(wish.script_limit_s).and_then(|limit_s| held.limit_ms(limit_s)) else { return };
    // A limit that was raised after the warning is warned of again.
    let due_ms = end_ms.saturating_sub(u64::from(warning.before_s) * 1000).max(since_ms);
    if held.done.warned_ms.is_none_or(|warned_ms| warned_ms < due_ms) && step.due(due_ms, now_ms) {
        let scope = if warning.batch_only { SignalScope::Batch } else { SignalScope::Steps };
        step.acts.push(AgentAction::Warn { key, signal: warning.signal, scope });
    }
}

fn kill(step: &mut Step, key: Key, held: &Held, cause: Cause, now_ms: u64) {
    let due_ms = held.done.kill_ms.map_or(now_ms, |sent_ms| sent_ms.saturating_add(KILL_AGAIN_MS));
    if step.due(due_ms, now_ms) {
        step.acts.push(AgentAction::Kill { key, cause });
    }
}

fn missing(step: &mut Step, key: Key, job: &DesiredJob, view: &View, now_ms: u64) {
    if let Some(order) = job.end {
        return step.acts.push(AgentAction::Kill { key, cause: order.cause.into() });
    }
    let Some(since_ms) = view.missing.get(&key) else { return };
    if step.due(since_ms.saturating_add(MISSING_MS), now_ms) {
        step.acts.push(AgentAction::Kill { key, cause: Cause::Missing });
    }
}

fn launches(step: &mut Step, wanted: &BTreeMap<Key, &DesiredJob>, view: &View) {
    // What is not wanted any more still has its CPUs and devices, which the controller has given to others by now: nothing
    // starts until it is gone.
    if view.held.iter().any(|(key, held)| held.is_live() && !wanted.contains_key(key)) {
        return;
    }
    let making = view.held.values().filter(|held| held.stage == Stage::Creating).count();
    let ready = view.held.iter().filter(|(key, held)| {
        // And nobody starts whom the machine's owner sends away.
        let is_sent_away = view.leave_of(**key, &held.wish).is_some();
        held.stage == Stage::Ready
            && !is_sent_away
            && wanted.get(key).is_some_and(|job| job.end.is_none() && job.departs_after_s.is_none())
            && view.launch_free(**key)
    });
    let free = view.launches_max.saturating_sub(making);
    step.acts.extend(ready.take(free).map(|(key, _)| AgentAction::Launch(*key)));
}

fn after(start_ms: u64, seconds: u64) -> u64 {
    start_ms.saturating_add(seconds.saturating_mul(1000))
}

#[cfg(test)]
mod tests;
