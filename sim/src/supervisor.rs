//! The real decisions of a job's supervisor ([`Supervision`]) over a simulated dumper. Both simulators use it.

use gpun_core::{TimeMs, command::JobEvent};
use gpun_node::{
    Event as NodeEvent, Now,
    agent::Key,
    ledger,
    phase::Leaving,
    shimlink::{self, ShimCommand},
    supervisor::{Action, ChildExit, ChildFailure, Container, DumpPurpose, Event, Facts, FailureKind, Supervision},
};

use crate::{leave::SaveOutcome, message::Ms};

/// A dumper that hangs is ended by its own deadline, this long after the daemon's.
const STUCK_FOR: Ms = 10_000;

/// What the simulator has to do to a job's processes, or to tell its daemon.
#[derive(Debug, Clone)]
pub(crate) enum Effect {
    Freeze(bool),
    Kill,
    Report(Box<shimlink::Event>),
}

/// Returns the events that the daemon makes of a supervisor's report. `started` is the start of the attempt.
pub(crate) fn node_events<L>(key: Key, report: shimlink::Event, started: TimeMs) -> Vec<NodeEvent<L>> {
    match report {
        shimlink::Event::Saved(saved) => {
            let checkpoint = ledger::checkpoint(&saved, started.0, &[]);
            checkpoint.map(|checkpoint| NodeEvent::Kept(key, JobEvent::Saved(checkpoint))).into_iter().collect()
        }
        shimlink::Event::NotSaved { why, .. } => {
            vec![NodeEvent::Kept(key, JobEvent::NotSaved { why }), NodeEvent::NotSaved(key)]
        }
        _ => Vec::new(),
    }
}

#[derive(Debug, Clone, Copy)]
struct Dumper {
    is_for_leaving: bool,
    succeeds: bool,
    /// `None` while the job runs again, and its periodic dump is being stored.
    until: Option<Ms>,
}

#[derive(Debug, Clone, Default)]
struct SimContainer {
    now: Ms,
    facts: Facts,
    dumper: Option<Dumper>,
    /// How a dump that begins now ends, and how long it takes.
    next_dump: Option<(SaveOutcome, Ms)>,
    effects: Vec<Effect>,
}

impl Container for SimContainer {
    fn now(&self) -> Now {
        Now { boot_ms: self.now, wall: TimeMs(self.now) }
    }

    fn facts(&self) -> Facts {
        self.facts.clone()
    }

    fn perform(&mut self, action: &Action) -> Result<(), String> {
        match *action {
            Action::StartDumper { purpose, within_s } => {
                let (outcome, takes) = self.next_dump.ok_or("it cannot be saved")?;
                let until = self.now + if outcome == SaveOutcome::Stuck { within_s * 1000 + STUCK_FOR } else { takes };
                let is_for_leaving = purpose == DumpPurpose::Leaving;
                self.dumper =
                    Some(Dumper { is_for_leaving, succeeds: outcome == SaveOutcome::Saved, until: Some(until) });
                self.facts.is_dump_under_way = true;
                self.effects.push(Effect::Freeze(true));
            }
            Action::AskToLeave { .. } => self.dumper.iter_mut().for_each(|dumper| dumper.is_for_leaving = true),
            Action::AbandonDumper | Action::KillChild => self.dumper = None,
            Action::KillJob => self.effects.push(Effect::Kill),
            Action::Resume => self.resume(),
            Action::Freeze { on } => self.effects.push(Effect::Freeze(on)),
            Action::KeepCheckpoint(ref saved) => {
                self.effects.push(Effect::Report(Box::new(shimlink::Event::Saved(saved.clone()))))
            }
            Action::Report(ref event) => self.effects.push(Effect::Report(Box::new(event.clone()))),
            // The others concern GPUs and files.
            _ => {}
        }
        Ok(())
    }
}

impl SimContainer {
    fn resume(&mut self) {
        self.facts.has_whole_dump = false;
        if std::mem::take(&mut self.facts.is_dump_under_way) {
            self.effects.push(Effect::Freeze(false));
        }
    }
}

#[derive(Debug, Clone, Default)]
pub(crate) struct SimSupervisor {
    supervision: Supervision,
    container: SimContainer,
}

impl SimSupervisor {
    /// Notes that the script runs. Repeating that changes nothing.
    pub(crate) fn start(&mut self, now: Ms) {
        self.handle(Event::Started, now);
    }

    /// Carries out a command that concerns saves, pauses or the kill, and ignores the others. `next_dump` is how a dump
    /// that begins now would end, and how long it would take. It is `None` for a job that cannot be saved.
    pub(crate) fn obey(&mut self, command: &ShimCommand, next_dump: Option<(SaveOutcome, Ms)>, now: Ms) -> Vec<Effect> {
        self.container.next_dump = next_dump;
        let event = match *command {
            ShimCommand::Save => Event::Save,
            ShimCommand::Release { within_s } => {
                Event::Release { within_s, obstacle: (within_s == 0).then(|| "it saves itself".to_owned()) }
            }
            ShimCommand::Stay => Event::Stay,
            ShimCommand::Freeze { on } => Event::Freeze { on },
            ShimCommand::Kill => Event::Kill,
            _ => return Vec::new(),
        };
        self.handle(event, now)
    }

    /// Returns when the dumper will exit, if there is one that is not [storing](Self::begin_storing).
    pub(crate) fn dump_end(&self) -> Option<Ms> {
        self.container.dumper?.until
    }

    /// Resumes the job after a periodic dump, whose dumper stays until [`Self::end_storing`] or an eviction. Returns `None`
    /// if the job has to leave with its dump.
    pub(crate) fn begin_storing(&mut self) -> Option<Vec<Effect>> {
        self.container.dumper.as_mut().filter(|dumper| !dumper.is_for_leaving)?.until = None;
        self.container.resume();
        Some(std::mem::take(&mut self.container.effects))
    }

    pub(crate) fn is_storing(&self) -> bool {
        self.container.dumper.is_some_and(|dumper| dumper.until.is_none())
    }

    /// Lets a dumper that is storing `saved` exit.
    pub(crate) fn end_storing(&mut self, saved: Leaving, is_stored: bool, now: Ms) -> Vec<Effect> {
        if let Some(dumper) = &mut self.container.dumper {
            dumper.succeeds = is_stored;
        }
        self.end_dump(saved, now)
    }

    /// Lets the dumper exit. `saved` is its checkpoint, should it succeed.
    pub(crate) fn end_dump(&mut self, saved: Leaving, now: Ms) -> Vec<Effect> {
        let Some(dumper) = self.container.dumper.take() else { return Vec::new() };
        let mut exit = ChildExit::Succeeded;
        if !dumper.succeeds {
            exit = ChildExit::Failed(ChildFailure::new(FailureKind::Other, "its dump has failed"));
        } else if dumper.is_for_leaving {
            self.container.facts.has_whole_dump = true;
        } else {
            self.container.resume();
            self.container.facts.last_saved = Some(saved);
        }
        self.handle(Event::ChildExited(exit), now)
    }

    /// Returns true if the job was killed in order to leave with its dump.
    pub(crate) fn is_dumped(&self) -> bool {
        self.supervision.is_dumped()
    }

    fn handle(&mut self, event: Event, now: Ms) -> Vec<Effect> {
        self.container.now = now;
        // The daemon only logs a refusal, and no action fails here.
        let _ = self.supervision.handle(event, &mut self.container);
        std::mem::take(&mut self.container.effects)
    }
}
