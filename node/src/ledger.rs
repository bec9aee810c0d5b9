//! What this node holds, as a state machine: which attempts, how far each is, and what of it the replicated log has. Pure:
//! `gpund` keeps it, and reports are derived from it, so none is lost whenever the daemon is killed.

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::bounds::shorten;
use gpun_core::checkpoint::Checkpoint;
use gpun_core::command::{Ended, EndedHow, JobEvent, JobReport};
use gpun_core::desired::Desired;
use gpun_core::gpu::GpuUsage;
use gpun_core::id::JobId;
use gpun_core::job::{ExitStatus, Usage};
use gpun_core::{Attempt, Digest, MemoryMib, TimeMs};
use serde::{Deserialize, Serialize};

use crate::agent::{AgentAction, Cause, Held, Instructions, Key, Sent, Stage, View, Warning};
use crate::phase::{ExitKind, ExitRecord, Leaving};

/// Attempts that were forgotten and are still remembered in memory as past.
const PAST_MAX: usize = 100_000;

/// The signal's number.
const SIGKILL: u8 = 9;

/// Texts for the job's standard error; `{time}` stands for the moment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notices {
    /// It is cancelled.
    pub cancelled: String,
    /// It reached its limit.
    pub time_limit: String,
    /// The kernel killed a process of it because memory ran out.
    pub out_of_memory: String,
    /// It goes back into the queue.
    pub requeued: String,
    /// It lost another of its nodes.
    #[serde(default)]
    pub node_fail: String,
    /// It is ended for another job.
    #[serde(default)]
    pub preempted: String,
}

impl Notices {
    /// The text for that cause; `None`: nothing is said.
    pub fn of(&self, cause: Cause) -> Option<&str> {
        let text = match cause {
            Cause::TimeLimit => &self.time_limit,
            Cause::Cancelled => &self.cancelled,
            Cause::Requeued => &self.requeued,
            Cause::NodeFail => &self.node_fail,
            Cause::Unwanted | Cause::Missing | Cause::Released => return None,
        };
        (!text.is_empty()).then_some(text)
    }
}

/// What was asked for and done, as it is kept on disk (`agent.json`).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// What the last desired document said.
    pub wish: Instructions,
    /// Signal before the limit.
    pub warning: Option<Warning>,
    /// Texts for the job's standard error.
    pub notices: Notices,
    /// What was done.
    pub done: Sent,
}

/// A launch that came, with what the node itself needs to know of it.
#[derive(Clone, Debug)]
pub struct Arrived<L> {
    /// The attempt.
    pub key: Key,
    /// Signal before the limit.
    pub warning: Option<Warning>,
    /// Texts for the job's standard error.
    pub notices: Notices,
    /// What the container is made from.
    pub launch: L,
}

/// An attempt that was found on disk.
#[derive(Clone, Debug)]
pub struct Saved {
    /// The attempt.
    pub key: Key,
    /// What was asked for and done.
    pub record: Record,
    /// How it ended, if it has.
    pub exit: Option<ExitRecord>,
}

/// What the node knows of an attempt beside what the agent decides by.
#[derive(Clone, Debug)]
pub struct Entry<L> {
    /// Its launch, until it is started.
    launch: Option<L>,
    /// Texts for the job's standard error.
    pub notices: Notices,
    /// When its script started, by the node's clock.
    pub started: Option<TimeMs>,
    start_taken: bool,
    /// What was last said of a checkpoint. Told on each new stream: who hears it twice knows it.
    kept: Option<JobEvent>,
    exit: Option<ExitRecord>,
    exit_taken: bool,
    /// Its supervisor is gone.
    closed: bool,
}

impl<L> Entry<L> {
    fn new(launch: Option<L>, notices: Notices) -> Self {
        Self {
            launch,
            notices,
            started: None,
            start_taken: false,
            kept: None,
            exit: None,
            exit_taken: false,
            closed: false,
        }
    }
}

/// What this node holds.
#[derive(Clone, Debug)]
pub struct Ledger<L> {
    /// What the agent decides by.
    pub view: View,
    /// The features of this machine's processor, which checkpoints record.
    pub processor: Vec<String>,
    entries: BTreeMap<Key, Entry<L>>,
    /// The oldest desired document that may still be obeyed.
    floor: TimeMs,
}

impl<L> Ledger<L> {
    /// The ledger of a daemon that starts: with what was found on disk.
    pub fn new(launches_max: usize, floor: TimeMs, saved: Vec<Saved>) -> Self {
        let view = View { launches_max, ..View::default() };
        let mut ledger = Self { view, processor: Vec::new(), entries: BTreeMap::new(), floor };
        for Saved { key, record: Record { wish, warning, notices, done }, exit } in saved {
            ledger.view.held.insert(key, Held { stage: Stage::Found, wish, warning, done });
            ledger.view.mark_past(key);
            let entry = Entry { closed: exit.is_some(), ..Entry::new(None, notices) };
            ledger.entries.insert(key, entry);
            if let Some(exit) = exit {
                ledger.ended(key, exit);
            }
        }
        ledger
    }

    /// What is known of an attempt.
    pub fn entry(&self, key: Key) -> Option<&Entry<L>> {
        self.entries.get(&key)
    }

    /// All attempts.
    pub fn keys(&self) -> Vec<Key> {
        self.entries.keys().copied().collect()
    }

    /// Lets attempts start again that a document names although an earlier one made this node forget them: the controller was
    /// restored from a backup, and counts attempts from there.
    pub fn rewind(&mut self, desired: &Desired) {
        if desired.as_of > self.floor {
            desired.jobs.iter().for_each(|job| self.allow_again(job.job));
        }
    }

    /// Forgets which attempts of a job were started, if none is held.
    pub(crate) fn allow_again(&mut self, job: JobId) {
        let attempts = Key { job, attempt: Attempt(0) }..=Key { job, attempt: Attempt(u32::MAX) };
        if self.view.held.range(attempts).next().is_none() {
            self.view.newest.remove(&job);
        }
    }

    /// Records that the supervisor has paused an attempt, since then by the boot clock.
    pub fn paused(&mut self, key: Key, since_ms: u64) {
        if let Some(held) = self.view.held.get_mut(&key).filter(|held| !held.done.frozen) {
            held.record(&AgentAction::Freeze { key, on: true }, since_ms);
        }
    }

    /// Takes a launch in. False: it is known, or past, and changes nothing.
    pub fn accept(&mut self, arrived: Arrived<L>) -> bool {
        let Arrived { key, warning, notices, launch } = arrived;
        if self.view.is_past(key) || self.view.held.contains_key(&key) {
            return false;
        }
        self.view.held.insert(key, Held::ready(Instructions::default(), warning));
        self.entries.insert(key, Entry::new(Some(launch), notices));
        true
    }

    /// Takes a desired document in. Returns the attempts whose record changed; `None`: it is older than one by which an attempt
    /// was forgotten (a deposed leader's), and is not to be obeyed.
    pub fn desire(&mut self, desired: &Desired, now_ms: u64) -> Option<Vec<Key>> {
        if desired.as_of < self.floor {
            return None;
        }
        self.view
            .missing
            .retain(|key, _| desired.jobs.iter().any(|job| job.job == key.job && job.attempt == key.attempt));
        let mut changed = Vec::new();
        for job in &desired.jobs {
            let key = Key { job: job.job, attempt: job.attempt };
            let wish = Instructions::of(job, desired);
            match self.view.held.get_mut(&key) {
                Some(held) => {
                    self.view.missing.remove(&key);
                    if held.wish != wish {
                        // A session that could not be saved is tried again when it is idle once more.
                        held.done.stays &= wish.returns;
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
    pub fn defer(&mut self, jobs: &BTreeSet<JobId>) {
        self.view.missing.retain(|key, _| !jobs.contains(&key.job));
    }

    /// Records that an act is about to be carried out. True: the attempt's record changed.
    pub fn record(&mut self, act: &AgentAction, now_ms: u64) -> bool {
        let key = act.key();
        let Some(held) = self.view.held.get_mut(&key) else { return false };
        let before = held.done;
        held.record(act, now_ms);
        let changed = held.done != before;
        if let AgentAction::Warn { .. } = act {
            self.view.note_warning(key);
        }
        if matches!(act, AgentAction::Launch(_) | AgentAction::Kill { .. }) {
            self.view.mark_past(key);
        }
        changed
    }

    /// What of an attempt is kept on disk; `None`: it has no folder.
    pub fn saved(&self, key: Key) -> Option<Record> {
        let (held, entry) = (self.view.held.get(&key)?, self.entries.get(&key)?);
        let record =
            Record { wish: held.wish.clone(), warning: held.warning, notices: entry.notices.clone(), done: held.done };
        (held.stage != Stage::Ready).then_some(record)
    }

    /// Takes the launch out of an attempt that is about to be started.
    pub fn take_launch(&mut self, key: Key) -> Option<L> {
        self.entries.get_mut(&key)?.launch.take()
    }

    /// Its container is being made.
    pub fn creating(&mut self, key: Key) {
        if let Some(held) = self.view.held.get_mut(&key)
            && held.stage == Stage::Found
        {
            held.stage = Stage::Creating;
        }
    }

    /// The script runs, since `started` by the node's clock and `since_ms` by the boot clock.
    pub fn running(&mut self, key: Key, started: TimeMs, since_ms: u64) {
        let (Some(held), Some(entry)) = (self.view.held.get_mut(&key), self.entries.get_mut(&key)) else { return };
        if matches!(held.stage, Stage::Creating | Stage::Found) {
            held.stage = Stage::Running { since_ms };
            entry.started = Some(started);
        }
    }

    /// It runs on, and could not be saved.
    pub fn not_saved(&mut self, key: Key) {
        if let Some(held) = self.view.held.get_mut(&key) {
            held.done.unsaved = held.done.released_ms.is_some();
        }
    }

    /// It is over. False: that was known.
    pub fn ended(&mut self, key: Key, exit: ExitRecord) -> bool {
        let (Some(held), Some(entry)) = (self.view.held.get_mut(&key), self.entries.get_mut(&key)) else {
            return false;
        };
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

    /// Gives an attempt up that no supervisor has. Returns its end, which belongs on disk.
    pub fn give_up(
        &mut self,
        key: Key,
        cause: Option<Cause>,
        kind: ExitKind,
        reason: String,
        now: TimeMs,
    ) -> ExitRecord {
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

    /// The supervisor of an attempt is gone.
    pub fn closed(&mut self, key: Key) {
        if let Some(entry) = self.entries.get_mut(&key) {
            entry.closed = true;
        }
        self.settle(key);
    }

    /// That it started is in the replicated log.
    pub fn start_taken(&mut self, key: Key) {
        if let Some(entry) = self.entries.get_mut(&key) {
            entry.start_taken = true;
        }
    }

    /// That it ended is in the replicated log.
    pub fn exit_taken(&mut self, key: Key) {
        if let Some(entry) = self.entries.get_mut(&key) {
            entry.exit_taken = true;
        }
        self.settle(key);
    }

    /// A folder that could not be removed: the attempt stays until its end is taken again.
    pub fn unsettle(&mut self, key: Key) {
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
        let (Some(held), Some(entry)) = (self.view.held.get_mut(&key), self.entries.get(&key)) else { return };
        if matches!(held.stage, Stage::Ended { .. }) && entry.exit_taken && entry.closed {
            held.stage = Stage::Ended { settled: true };
        }
    }

    /// A new stream: what an earlier one said of reports is not relied on, as a report may have been lost with the
    /// controller that took it.
    pub fn nothing_taken(&mut self) {
        self.entries.values_mut().for_each(|entry| entry.start_taken = false);
        self.keys().into_iter().for_each(|key| self.unsettle(key));
    }

    /// Keeps what is to be said of an attempt's last checkpoint.
    pub fn keep(&mut self, key: Key, event: JobEvent) {
        if let Some(entry) = self.entries.get_mut(&key) {
            entry.kept = Some(event);
        }
    }

    /// Reports of an attempt that are not in the replicated log.
    pub fn reports(&self, key: Key) -> Vec<JobReport> {
        let (Some(held), Some(entry)) = (self.view.held.get(&key), self.entries.get(&key)) else { return Vec::new() };
        let started = entry.started.filter(|_| !entry.start_taken && !entry.exit_taken);
        let started = started.map(|at| JobEvent::Launched { at });
        let exit = entry.exit.as_ref().filter(|_| !entry.exit_taken);
        let ended = exit.map(|exit| JobEvent::Ended(ended(exit, &held.done, &self.processor)));
        let kept = entry.kept.iter().filter(|_| !entry.exit_taken).cloned();
        let leaving = match held.done.announced_s {
            Some(warning_s) if !entry.exit_taken => Some(JobEvent::Leaving { warning_s }),
            _ => None,
        };
        let events = started.into_iter().chain(kept).chain(leaving).chain(ended);
        let mut reports: Vec<_> = events.map(|event| JobReport { job: key.job, attempt: key.attempt, event }).collect();
        reports.iter_mut().for_each(shorten);
        reports
    }

    /// Forgets an attempt by a document of that time: none that is older is obeyed from now on. Returns whether it has a folder.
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

    /// The oldest desired document that may still be obeyed.
    pub fn floor(&self) -> TimeMs {
        self.floor
    }

    fn oldest_past(&self) -> Option<JobId> {
        self.view.newest.keys().find(|job| !self.view.held.keys().any(|key| key.job == **job)).copied()
    }
}

/// A checkpoint as the controller is told of it.
pub fn checkpoint(saved: &Leaving, started_ms: u64, processor: &[String]) -> Option<Checkpoint> {
    let Leaving::Saved { manifest, bytes, at_ms, steps, gpus } = saved else { return None };
    Some(Checkpoint {
        manifest: Digest::from_hex(manifest)?,
        at: TimeMs(*at_ms),
        ran_s: at_ms.saturating_sub(started_ms) / 1000,
        bytes: *bytes,
        node: None,
        failed: 0,
        steps: steps.clone(),
        kept: Vec::new(),
        before: None,
        took_ms: None,
        processor: processor.to_vec(),
        gpus: gpus.as_deref().map(|(chip, count)| gpun_core::gpu::Saved { model: chip.into(), count: *count }),
    })
}

/// How long it ran, if its supervisor saw it from the start to the end.
fn ran_ms(exit: &ExitRecord) -> Option<u64> {
    let was_seen = exit.started_ms > 0 && exit.kind != ExitKind::NodeFailed;
    was_seen.then(|| exit.ended_ms.saturating_sub(exit.started_ms))
}

/// How an attempt ended, as the controller is told.
pub fn ended(exit: &ExitRecord, done: &Sent, processor: &[String]) -> Ended {
    let cause = done.cause;
    // A script that came to its end before it heard of anything has ended.
    let was_told = done.term_ms.is_some() || (done.unsaved && done.warned_ms >= done.released_ms);
    let came_to_its_end = exit.kind == ExitKind::Exited && exit.started_ms > 0 && exit.signal != SIGKILL && !was_told;
    let how = match (cause, exit.kind) {
        _ if matches!(exit.leaving, Some(Leaving::NotRestored)) => EndedHow::RestoreFailed,
        _ if matches!(exit.leaving, Some(Leaving::Outdated)) => EndedHow::FilesChanged,
        _ if matches!(exit.leaving, Some(Leaving::GpuUnsavable)) => EndedHow::GpuUnsavable,
        _ if matches!(exit.leaving, Some(Leaving::GpuFailed)) => EndedHow::GpuFailed,
        _ if exit.leaving.is_some() => EndedHow::Released,
        (None, _) if done.unsaved && was_told => EndedHow::Released,
        (Some(Cause::Released), _) if !came_to_its_end => EndedHow::Released,
        (Some(Cause::Released), _) => EndedHow::Exited,
        (Some(Cause::TimeLimit), _) => EndedHow::TimeLimit,
        (Some(Cause::Cancelled | Cause::Requeued | Cause::NodeFail | Cause::Unwanted), _) => EndedHow::Ordered,
        (Some(Cause::Missing), _) | (None, ExitKind::NodeFailed) => EndedHow::Lost,
        (None, ExitKind::LaunchFailed) => EndedHow::LaunchFailed,
        (None, ExitKind::OtherUser) => EndedHow::OtherUser,
        (None, ExitKind::Exited) if exit.oom => EndedHow::OutOfMemory,
        (None, ExitKind::Exited) => EndedHow::Exited,
    };
    Ended {
        at: TimeMs(exit.ended_ms),
        how,
        exit: ExitStatus { code: exit.code, signal: exit.signal },
        text: exit.reason.clone(),
        usage: Usage {
            max_rss_kib: exit.usage.max_rss_kib,
            user_ms: exit.usage.user_us / 1000,
            system_ms: exit.usage.sys_us / 1000,
            gpu: exit.usage.gpu.map(|(percent, mib)| GpuUsage { percent, memory: MemoryMib(mib) }),
        },
        drain: exit.drain.clone(),
        ran_ms: ran_ms(exit),
        checkpoint: exit.leaving.as_ref().and_then(|leaving| checkpoint(leaving, exit.started_ms, processor)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn how_it_ended_follows_from_the_record_and_the_cause() {
        use EndedHow::{Exited, LaunchFailed, Lost, Ordered, OutOfMemory};
        let rows = [
            (ExitKind::Exited, false, None, Exited),
            (ExitKind::Exited, true, None, OutOfMemory),
            (ExitKind::LaunchFailed, false, None, LaunchFailed),
            (ExitKind::OtherUser, false, None, EndedHow::OtherUser),
            (ExitKind::NodeFailed, false, None, Lost),
            (ExitKind::NodeFailed, true, None, Lost),
            (ExitKind::Exited, false, Some(Cause::TimeLimit), EndedHow::TimeLimit),
            (ExitKind::Exited, true, Some(Cause::TimeLimit), EndedHow::TimeLimit),
            (ExitKind::NodeFailed, false, Some(Cause::TimeLimit), EndedHow::TimeLimit),
            (ExitKind::Exited, false, Some(Cause::Cancelled), Ordered),
            (ExitKind::NodeFailed, false, Some(Cause::Requeued), Ordered),
            (ExitKind::Exited, false, Some(Cause::Unwanted), Ordered),
            (ExitKind::NodeFailed, false, Some(Cause::Missing), Lost),
        ];
        for (kind, oom, cause, how) in rows {
            let exit = ExitRecord {
                code: 3,
                oom,
                reason: None,
                started_ms: 1_000,
                ..ExitRecord::unstarted(Key::new(7, 1), kind, String::new(), 2_000)
            };
            assert_eq!(ended(&exit, &Sent { cause, ..Sent::default() }, &[]).how, how, "{kind:?} {oom} {cause:?}");
        }
    }
}
