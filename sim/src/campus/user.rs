//! The users of sessions that idle. Each waits for her session, and then pauses and runs a cell in turn.
//!
//! She waits whenever she needs the session and it does not run: before its start, while it sleeps, and while it moves.
//! If one wait outlasts her patience, she cancels the session. After a session has lost its memory, her next cell first
//! repeats the earlier ones.

use std::slice;

use super::{Cell, SessionOutcome, turnaround::percentile};
use crate::message::Ms;

/// The state in which a user finds her session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SessionState {
    Runs {
        done: Ms,
    },
    Asleep,
    /// It is in the queue, is being saved or restored, or has lost its machine.
    Away,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UserAction {
    /// She starts a cell, which is input to the session.
    Types,
    Wakes,
    GivesUp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Awaited {
    Start,
    Wake,
    Move,
}

#[derive(Debug, Clone, Copy)]
enum Occupation {
    Waits { since: Ms, awaited: Awaited },
    Pauses { until: Ms, next_cell: Ms },
    Watches,
}

/// Counts the waits of all users.
#[derive(Debug, Default)]
pub(super) struct WaitCounts {
    outcome: SessionOutcome,
    wakes_took: Vec<Ms>,
}

impl WaitCounts {
    pub(super) fn finish(mut self) -> SessionOutcome {
        self.wakes_took.sort_unstable();
        SessionOutcome {
            wakes: self.wakes_took.len() as u64,
            median_wake: percentile(&self.wakes_took, 50),
            p95_wake: percentile(&self.wakes_took, 95),
            ..self.outcome
        }
    }
}

#[derive(Debug)]
pub(super) struct SessionUser<'a> {
    cells: slice::Iter<'a, Cell>,
    patience: Ms,
    occupation: Occupation,
    /// The work of all cells that she has started.
    asked: Ms,
}

impl<'a> SessionUser<'a> {
    pub(super) fn new(cells: &'a [Cell], patience: Ms, now: Ms) -> Self {
        let occupation = Occupation::Waits { since: now, awaited: Awaited::Start };
        Self { cells: cells.iter(), patience, occupation, asked: 0 }
    }

    /// Returns the work up to which her session must compute, if she is watching a cell.
    pub(super) fn goal(&self) -> Option<Ms> {
        matches!(self.occupation, Occupation::Watches).then_some(self.asked)
    }

    pub(crate) fn is_waiting(&self) -> bool {
        matches!(self.occupation, Occupation::Waits { .. })
    }

    /// Returns when she acts unless her session changes before.
    pub(crate) fn next_action(&self) -> Option<Ms> {
        match self.occupation {
            Occupation::Waits { since, .. } => Some(since + self.patience),
            Occupation::Pauses { until, .. } => Some(until),
            Occupation::Watches => None,
        }
    }

    /// Lets her look at her session. After an action she must look again.
    pub(super) fn look(&mut self, session: SessionState, counts: &mut WaitCounts, now: Ms) -> Option<UserAction> {
        let (since, awaited) = match self.occupation {
            Occupation::Pauses { until, .. } if now < until => return None,
            Occupation::Pauses { next_cell, .. } => {
                self.asked += next_cell;
                self.occupation = Occupation::Watches;
                return Some(UserAction::Types);
            }
            Occupation::Waits { since, awaited } => (since, awaited),
            Occupation::Watches => (now, Awaited::Move),
        };
        if let SessionState::Runs { done } = session {
            if awaited == Awaited::Wake {
                counts.wakes_took.push(now - since);
            }
            let next = if done >= self.asked { self.cells.next() } else { None };
            self.occupation = match next {
                Some(cell) => Occupation::Pauses { until: now + cell.pause, next_cell: cell.runs },
                None => Occupation::Watches,
            };
            return None;
        }
        if now >= since + self.patience {
            match awaited {
                Awaited::Start => counts.outcome.given_up_at_start += 1,
                Awaited::Wake => counts.outcome.given_up_at_wake += 1,
                Awaited::Move => counts.outcome.given_up_at_move += 1,
            }
            return Some(UserAction::GivesUp);
        }
        let wakes = session == SessionState::Asleep && awaited != Awaited::Wake;
        self.occupation = Occupation::Waits { since, awaited: if wakes { Awaited::Wake } else { awaited } };
        wakes.then_some(UserAction::Wakes)
    }
}
