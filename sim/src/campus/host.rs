//! A machine of a campus: the real node over processes that only count their time.

use std::collections::BTreeMap;

use gpun_core::{Digest, TimeMs, command::JobEvent};
use gpun_node::{
    Act, Event, Node, Now,
    agent::Key,
    ledger,
    phase::{Chip, ExitKind, ExitRecord, Leaving},
    shimlink::ShimCommand,
};

use crate::{START, leave::Progress, message::Ms, node::exit_record};

/// What a process is made from.
#[derive(Debug, Clone)]
pub(super) struct Launch {
    /// How long the job computes; none for a container that is only held.
    pub runs: Option<Ms>,
    /// See [`super::Work::save_takes`].
    pub save_takes: Option<Ms>,
    pub resume: Option<Digest>,
    pub gpus: u32,
    /// What a millisecond of it counts in [`super::Outcome::saving_ms`].
    pub weight: u64,
}

/// What a process waits for while it stands still.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pause {
    Restore,
    Save,
    Leave,
}

#[derive(Debug)]
struct Process {
    launch: Launch,
    started: Option<Ms>,
    /// How long it had computed at `since`.
    done: Ms,
    since: Ms,
    /// Why it stands still, and until when.
    pause: Option<(Pause, Ms)>,
}

impl Process {
    fn next(&self) -> Option<Ms> {
        let ends = || Some(self.since + self.launch.runs?.saturating_sub(self.done));
        self.pause.map(|(_, until)| until).or_else(ends)
    }
}

/// A machine that has its power.
pub(super) struct Host {
    pub node: Node<Launch>,
    gpu: String,
    processes: BTreeMap<Key, Process>,
    /// When to look at it again.
    pub wake: Ms,
    /// Since it was last taken.
    pub saving_ms: u64,
}

fn wall(now: Ms) -> TimeMs {
    TimeMs(START.0 + now)
}

impl Host {
    pub fn new(gpu: &str, now: Ms) -> Self {
        let node = Node::new(usize::MAX, TimeMs(0), Vec::new(), now);
        Self { node, gpu: gpu.to_owned(), processes: BTreeMap::new(), wake: now, saving_ms: 0 }
    }

    pub fn tell(&mut self, event: Event<Launch>, now: Ms) {
        let acts = self.node.on(event, Now { boot_ms: now, wall: wall(now) });
        acts.into_iter().for_each(|act| self.carry_out(act, now));
        self.wake = now;
    }

    /// Does all that is due.
    pub fn turn(&mut self, now: Ms) {
        self.tell(Event::Answered(now), now);
        loop {
            let due = self.processes.iter().find(|(_, process)| process.next().is_some_and(|next| next <= now));
            if let Some(key) = due.map(|(key, _)| *key) {
                self.go_on(key, now);
                continue;
            }
            let (acts, wake) = self.node.turn(Now { boot_ms: now, wall: wall(now) });
            if acts.is_empty() {
                self.wake = self.processes.values().filter_map(Process::next).chain(wake).min().unwrap_or(Ms::MAX);
                return;
            }
            acts.into_iter().for_each(|act| self.carry_out(act, now));
        }
    }

    /// A process has come to the end of its pause, or of its work.
    fn go_on(&mut self, key: Key, now: Ms) {
        let Some(process) = self.processes.get_mut(&key) else { return };
        let Some((pause, _)) = process.pause.take() else { return self.end(key, 0, None, now) };
        let (since, started) = (std::mem::replace(&mut process.since, now), *process.started.get_or_insert(now));
        self.saving_ms += (now - since) * process.launch.weight;
        let mut saved = Progress { job: key.job, begun: key.attempt.0, ran: process.done }.saved(wall(since).0);
        if let Leaving::Saved { gpus, .. } = &mut saved {
            let chip = Chip { name: self.gpu.clone(), ..Chip::default() };
            *gpus = (process.launch.gpus > 0).then(|| Box::new((chip, process.launch.gpus)));
        }
        match pause {
            Pause::Restore => self.tell(Event::Running { key, started: wall(now), since_ms: now }, now),
            Pause::Leave => self.end(key, 9, Some(saved), now),
            Pause::Save => {
                let kept = ledger::checkpoint(&saved, wall(started).0, &[]).map(JobEvent::Saved);
                kept.into_iter().for_each(|kept| self.tell(Event::Kept(key, kept), now));
            }
        }
    }

    fn end(&mut self, key: Key, signal: u8, leaving: Option<Leaving>, now: Ms) {
        let Some(process) = self.processes.remove(&key) else { return };
        let exit = exit_record(key, ExitKind::Exited, (0, signal), process.started.map(wall), wall(now));
        self.tell(Event::Ended(key, ExitRecord { leaving, ..exit }), now);
        self.tell(Event::Closed(key), now);
    }

    fn save(&mut self, key: Key, why: Pause, now: Ms) {
        let Some(process) = self.processes.get_mut(&key) else { return };
        match (process.launch.save_takes, process.pause) {
            (None, _) => {
                self.tell(Event::Kept(key, JobEvent::NotSaved { why: "it cannot be saved".to_owned() }), now);
                self.tell(Event::NotSaved(key), now);
            }
            (Some(takes), None) => {
                process.done += now - std::mem::replace(&mut process.since, now);
                process.pause = Some((why, now + takes));
            }
            // The checkpoint that is being taken serves for both.
            (_, Some((_, until))) if why == Pause::Leave => process.pause = Some((why, until)),
            (_, Some(_)) => {}
        }
    }

    fn carry_out(&mut self, act: Act<Launch>, now: Ms) {
        match act {
            Act::Launch(key, launch, _) => {
                let done = launch.resume.as_ref().map_or(0, |name| Progress::read(name).ran);
                let takes = launch.resume.and(launch.save_takes).unwrap_or(0);
                let pause = Some((Pause::Restore, now + takes));
                self.processes.insert(key, Process { launch, started: None, done, since: now, pause });
            }
            Act::Order(key, ShimCommand::Kill) => self.end(key, 9, None, now),
            Act::Order(key, ShimCommand::Signal { signal: 15, .. }) => self.end(key, 15, None, now),
            Act::Order(key, ShimCommand::Save) => self.save(key, Pause::Save, now),
            Act::Order(key, ShimCommand::Release { within_s }) if within_s > 0 => self.save(key, Pause::Leave, now),
            Act::Order(key, ShimCommand::Stay) => {
                let leaving = self.processes.get_mut(&key).and_then(|process| process.pause.as_mut());
                leaving.into_iter().for_each(|(pause, _)| *pause = Pause::Save);
            }
            Act::Forget(key, as_of) => self.tell(Event::Forgotten(key, as_of), now),
            Act::Order(..) | Act::Save(..) | Act::SaveEnd(..) => {}
        }
    }
}
