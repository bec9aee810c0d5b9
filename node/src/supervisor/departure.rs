//! Decides what a job whose processes have ended leaves its node with.

use super::{Eviction, Facts, KillCause, State, Supervision};
use crate::phase::{ExitCause, Leaving};

/// How a job that has not ended by itself leaves its node.
#[derive(Clone, Debug, PartialEq)]
pub enum Departure {
    /// The job has a dump, which the caller must store.
    Dumped {
        /// The end of the dump, in Unix milliseconds.
        at_ms: u64,
        /// Set if the job leaves only because it could not return to its GPUs.
        gpu_failure: Option<String>,
    },
    Unsaved {
        leaving: Leaving,
        cause: ExitCause,
        why: String,
    },
}

impl Departure {
    pub(super) fn unsaved(leaving: Leaving, why: String) -> Self {
        Self::Unsaved { leaving, cause: ExitCause::Other, why }
    }
}

/// What is known of a job only after its end.
#[derive(Clone, Debug, Default)]
pub struct EndFacts {
    /// The script has ended with an error or by a signal.
    pub has_failed: bool,
    /// The fault of one of the job's GPUs.
    pub gpu_fault: Option<String>,
}

impl Supervision {
    /// Returns `None` if the job's exit status, or the order for which it was killed, tells its end.
    pub fn departure(&self, facts: &Facts, end: EndFacts) -> Option<Departure> {
        match &self.state {
            // The dump may lack the process that the kernel has killed.
            State::Killed(KillCause::Departs(Departure::Dumped { .. })) if facts.is_starved => None,
            State::Killed(KillCause::Departs(departure)) => Some(departure.clone()),
            // The job may have died of a fault before the daemon evicted it, or of being taken off its GPUs.
            State::Exited if end.has_failed => match end.gpu_fault {
                Some(fault) => Some(Departure::unsaved(Leaving::GpuFailed, fault)),
                None if facts.is_off_gpus => {
                    Some(Departure::unsaved(Leaving::GpuUnsavable, "it ended while it was off its GPUs".to_owned()))
                }
                None => None,
            },
            _ => None,
        }
    }

    /// Returns true if the job was killed after a dump that it leaves with.
    pub fn is_dumped(&self) -> bool {
        matches!(self.state, State::Killed(KillCause::Departs(Departure::Dumped { .. })))
    }

    /// Returns the reason and the cause for which the job was killed, if that counts as its own failure.
    pub fn fault(&self) -> Option<(&str, Option<ExitCause>)> {
        match &self.state {
            State::Killed(KillCause::Fault { reason, cause }) => Some((reason, *cause)),
            _ => None,
        }
    }

    /// Returns true if a periodic dump that was set aside is worth storing, should the job leave without a newer one.
    pub fn needs_fallback(&self) -> bool {
        match self.eviction {
            Eviction::Failed(_) => true,
            Eviction::Withdrawn => false,
            Eviction::None | Eviction::Due { .. } => self.is_killed(),
        }
    }

    /// Returns true if the last dump has failed, and may have left chunks in the vault.
    pub fn has_failed_dump(&self) -> bool {
        self.eviction_failure().is_some() || (self.eviction == Eviction::Withdrawn && self.past_failure.is_some())
    }
}
