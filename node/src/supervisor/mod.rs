//! What a job's supervisor decides about saving, pausing and ending its job. `gpund-shim` and both simulators run it.
//! See ADR 0068.
//!
//! # Method
//!
//! [`Supervision::step`] takes an [`Event`] and the current [`Facts`], and returns [`Action`]s. [`Supervision::handle`]
//! carries those out on a [`Container`]. At most one child works on the job: a *dumper*, or a *mover* that puts its
//! programs back on their GPUs.
//!
//! ```text
//!  Starting ─Started─► Running ─Save─────► Checkpointing ─dump is whole, and the job has to leave─┐
//!                      ▲  ▲ │                 │     │                                             │
//!                      │  │ └─Release─┐       │     └─no dump, and the job has to leave─┐         │
//!                      │  └─stored or failed──┘                                         │         │
//!                      │              └─────► Dumping ◄─────────────────────────────────┘         ▼
//!                      ├─failed or withdrawn───┘ │ └─dumped───────────────────────────────────► Killed
//!                      │                         │ the same, but off its GPUs                     ▲
//!                      └─back on them──────── Returning ─cannot return────────────────────────────┘
//! ```
//!
//! A checkpoint that fails while the job is off its GPUs also leads to `Returning`, and an eviction that has waited
//! for it to `Dumping`. A kill leads to `Killed` from every state, and the job's own end to `Exited`.
//! [`Supervision::departure`] then says what the job leaves with.
//!
//! # Invariants
//!
//! - A job that is off its GPUs is neither resumed nor paused, because the driver needs a thread in it to run.
//! - A job leaves with a dump only if it has not run since.
//! - A job that no child works on is frozen exactly if it is paused.
//! - An eviction that is not withdrawn ends with a dump, a kill, or a report of its failure.
//!
//! The tests check these for every short order of events, together with the daemon's decisions.

mod child;
mod departure;
mod dump_tries;
mod step;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;

pub use child::{ChildExit, ChildFailure, FailureKind, GpuMove, MOVER_DEATHS_MAX};
pub use departure::{Departure, EndFacts};
pub use dump_tries::{DumpTries, FailedTry, NextTry};

use crate::Now;
use crate::phase::{ExitCause, Leaving};
use crate::shimlink;

/// Why a job is dumped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DumpPurpose {
    /// The job has to leave its node, and is killed after the dump.
    Leaving,
    /// The job runs on after the dump.
    Periodic,
}

/// An input of the supervisor. Most are the daemon's [`shimlink::ShimCommand`] of the same name.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// The container runs.
    Started,
    Save,
    Release {
        within_s: u64,
        /// Why no dump is to be tried.
        obstacle: Option<String>,
    },
    Stay,
    Freeze {
        on: bool,
    },
    Kill,
    Fail {
        reason: String,
        cause: Option<ExitCause>,
    },
    Evict {
        reason: String,
    },
    /// [`Action::AskToLeave`] was carried out, or has failed.
    AskedToLeave {
        is_written: bool,
    },
    /// The dumper or the mover has exited, was abandoned, or could not be started.
    ChildExited(ChildExit),
    /// Some time has passed while [`Supervision::watches_dumper`] is true.
    Tick,
    /// Process 1 has exited, or the start has failed.
    Exited,
}

/// The state of a job outside its supervisor. A child changes it at any time, so it is read for each step.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Facts {
    /// A dumper has touched the job, and the job has not been resumed since.
    pub is_dump_under_way: bool,
    /// There is a complete dump, since which the job has not run.
    pub has_whole_dump: bool,
    /// The job is wholly or partly off its GPUs.
    pub is_off_gpus: bool,
    /// The machine's owner has been given the job's GPUs.
    pub are_gpus_released: bool,
    /// A process of the job was killed because the machine ran out of memory.
    pub is_starved: bool,
    /// The checkpoint that a dumper has stored last.
    pub last_saved: Option<Leaving>,
}

/// An output of the supervisor.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    StartDumper {
        purpose: DumpPurpose,
        within_s: u64,
    },
    /// Freeze the job, and start a mover.
    StartMover,
    /// Tell a periodic dumper that the job has to leave within this time.
    AskToLeave {
        within_s: u64,
    },
    /// Kill a periodic dumper, and keep the checkpoint or the dump that it has completed.
    AbandonDumper,
    /// Kill the child that works on the job, if there is one.
    KillChild,
    /// Take restored programs off their GPUs, if that is quick.
    Park,
    KillJob,
    /// Undo what a dumper has done to the job: resume its steps, and thaw it.
    Resume,
    Freeze {
        on: bool,
    },
    /// Record that the job's run time no longer counts, or counts again.
    NotePause {
        on: bool,
    },
    /// Record a periodic checkpoint, and report it.
    KeepCheckpoint(Leaving),
    /// Remove the periodic dump that was set aside for an eviction.
    DiscardFallback,
    /// Send the daemon an event.
    Report(shimlink::Event),
}

impl Action {
    /// Returns the event by which the supervisor learns the result of this action, if it needs that.
    fn answer(&self, result: &Result<(), String>) -> Option<Event> {
        let failure = |why: &str| Event::ChildExited(ChildExit::Failed(ChildFailure::new(FailureKind::Other, why)));
        match (self, result) {
            (Self::AskToLeave { .. }, _) => Some(Event::AskedToLeave { is_written: result.is_ok() }),
            (Self::AbandonDumper, _) => Some(failure("its checkpoint was interrupted")),
            (Self::StartDumper { .. } | Self::StartMover, Err(why)) => Some(failure(why)),
            _ => None,
        }
    }
}

/// The job that a [`Supervision`] acts on: real, simulated, or a test's model.
pub trait Container {
    fn now(&self) -> Now;
    fn facts(&self) -> Facts;
    /// Carries out an action. The error is a message for the job's user.
    fn perform(&mut self, action: &Action) -> Result<(), String>;
}

#[derive(Clone, Debug, Default, PartialEq)]
enum State {
    #[default]
    Starting,
    Running,
    /// A periodic dumper works.
    Checkpointing,
    /// The dumper of an eviction works.
    Dumping,
    /// A mover works. `deaths` counts the earlier ones that have died.
    Returning {
        deaths: u32,
    },
    /// The first cause of a kill counts.
    Killed(KillCause),
    Exited,
}

#[derive(Clone, Debug, PartialEq)]
enum KillCause {
    Ordered,
    /// See [`shimlink::ShimCommand::Fail`].
    Fault {
        reason: String,
        cause: Option<ExitCause>,
    },
    Departs(Departure),
}

/// The daemon's latest order to leave.
#[derive(Clone, Debug, Default, PartialEq)]
enum Eviction {
    #[default]
    None,
    /// The job has to be saved by this time of the boot clock.
    Due {
        deadline_ms: u64,
    },
    /// The job could not be saved, for this reason.
    Failed(String),
    Withdrawn,
}

/// The state of one attempt's saves and departure.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Supervision {
    state: State,
    eviction: Eviction,
    /// Why the last checkpoint failed, or an eviction after which the job has stayed. The next dump clears it.
    past_failure: Option<String>,
    /// Since when the job is paused, by the boot clock.
    paused_ms: Option<u64>,
}

impl Supervision {
    /// Handles an event, and the results of the actions that follow from it.
    ///
    /// # Errors
    /// Says why a command is refused, or which action has failed first. The other actions are carried out anyway.
    pub fn handle(&mut self, event: Event, container: &mut impl Container) -> Result<(), String> {
        let mut actions = VecDeque::from(self.step(event, &container.facts(), container.now())?);
        let mut first_result = Ok(());
        while let Some(action) = actions.pop_front() {
            let result = container.perform(&action);
            match action.answer(&result) {
                Some(event) => actions.extend(self.step(event, &container.facts(), container.now())?),
                None => first_result = first_result.and(result),
            }
        }
        first_result
    }

    /// Returns what a daemon that connects must know. It may have been away when that was reported.
    pub fn greeting(&self) -> Vec<shimlink::Event> {
        let not_saved = |why: &String, is_past| shimlink::Event::NotSaved { why: why.clone(), is_past };
        let mut events = Vec::new();
        if let (State::Running | State::Checkpointing, Eviction::Failed(why)) = (&self.state, &self.eviction) {
            events.push(not_saved(why, false));
        }
        // On a full disk, the daemon could not store that it has paused the job.
        events.extend(self.paused_ms.map(|since_ms| shimlink::Event::Paused { since_ms }));
        events.extend(self.past_failure.iter().map(|why| not_saved(why, true)));
        events
    }

    pub fn is_killed(&self) -> bool {
        matches!(self.state, State::Killed(_))
    }

    pub fn is_paused(&self) -> bool {
        self.paused_ms.is_some()
    }

    /// Returns true if the job runs, or would between the stages of a periodic checkpoint.
    pub fn may_run(&self) -> bool {
        matches!(self.state, State::Running | State::Checkpointing)
    }

    /// Returns true while a dumper may resume a job that is paused. The caller then sends [`Event::Tick`] often.
    pub fn watches_dumper(&self) -> bool {
        self.state == State::Checkpointing && self.is_paused()
    }

    /// Returns why the job, which has to leave, could not be saved.
    pub fn eviction_failure(&self) -> Option<&str> {
        match &self.eviction {
            Eviction::Failed(why) => Some(why),
            _ => None,
        }
    }
}
