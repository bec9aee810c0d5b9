//! Ends a job that has to leave and cannot be saved, so that it can save its own work: its warning first, then SIGTERM, then SIGKILL.
//!
//! The parts of a job on several nodes do that together. The node that sends the job away announces it, and the controller puts the
//! departure into every part's document. Each part counts the time until SIGTERM from the moment at which it reads that. If no
//! controller answers within [`RELAY_WAIT_MS`], the announcing node continues alone. An announcement cannot be withdrawn.
//!
//! If SIGTERM ends the tasks of an `srun` in the script, that `srun` returns only after the script has had SIGTERM too,
//! and never with 0. So the script's next line runs only if it traps the signal.

use super::{AgentAction, Cause, Held, Instructions, Key, Step, after, kill};

/// The longest wait for a controller to relay an announcement, in milliseconds.
pub(super) const RELAY_WAIT_MS: u64 = 5_000;

/// The part of a grace that is kept for a job whose trainings do not answer, in milliseconds.
const AFTER_TRAINING_MS: u64 = 5_000;

/// The time within which a job has to leave this node.
#[derive(Clone, Copy)]
pub(super) struct Grace {
    /// The start of the grace, by the boot clock.
    pub since_ms: u64,
    pub within_s: u64,
}

impl Grace {
    fn end_ms(self) -> u64 {
        after(self.since_ms, self.within_s)
    }

    /// The latest moment for SIGTERM. It leaves the job `kill_wait_s`, or half of the grace if that is less.
    fn term_ms(self, kill_wait_s: u64) -> u64 {
        self.end_ms().saturating_sub(kill_wait_s.min(self.within_s / 2).saturating_mul(1000))
    }

    /// The earliest moment for SIGTERM after a warning, which comes late if a dump has failed. The job gets a sixth of
    /// the grace, or half of what is left if that is less.
    fn after_warning_ms(self, warned_ms: u64) -> u64 {
        let left_ms = self.end_ms().saturating_sub(warned_ms);
        warned_ms + (self.within_s.saturating_mul(1000) / 6).min(left_ms / 2)
    }

    /// When the node stops waiting for the job's trainings. They get at least three quarters of the grace.
    pub(super) fn training_ms(self) -> u64 {
        self.end_ms().saturating_sub(AFTER_TRAINING_MS.min(self.within_s.saturating_mul(1000) / 4))
    }

    /// When the node stops waiting for a controller. The wait takes at most a quarter of the grace.
    fn relay_ms(self) -> u64 {
        self.since_ms.saturating_add(RELAY_WAIT_MS.min(self.within_s.saturating_mul(1000) / 4))
    }
}

impl Instructions {
    /// True if the controller has ordered an end that leaves no work to save. The order that follows the end of a departure's first
    /// part is not one: the other parts may still be saving.
    pub(crate) fn ends_without_saving(&self) -> bool {
        match self.end {
            None => false,
            Some(Cause::Cancelled) => true,
            Some(_) => self.departs_after_s.is_none(),
        }
    }
}

/// The facts from which the next signal to a part on this node is decided.
pub(super) struct Departure<'a> {
    pub key: Key,
    pub held: &'a Held,
    pub wish: &'a Instructions,
    /// `None` if this node does not ask the job to leave.
    pub grace: Option<Grace>,
    pub now_ms: u64,
}

impl Departure<'_> {
    /// True if all parts of the job are leaving, or will as soon as a controller hears of it.
    pub(super) fn involves_all_parts(&self) -> bool {
        self.wish.departs_after_s.is_some() || self.held.done.announced_s.is_some()
    }

    /// Decides the next thing to do to a part that is starting or running.
    pub(super) fn advance(&self, step: &mut Step) {
        let Self { key, held, now_ms, .. } = *self;
        if held.done.kill_ms.is_some() || !held.is_running() {
            return kill(step, key, held, Cause::Released, now_ms);
        }
        if held.done.frozen {
            // A stopped process acts on no signal.
            step.acts.push(AgentAction::Freeze { key, on: false });
        }
        if let Some(term_ms) = held.done.term_ms {
            let kill_ms = after(term_ms, self.wish.kill_wait_s).min(self.grace.map_or(u64::MAX, Grace::end_ms));
            if step.due(kill_ms, now_ms) {
                kill(step, key, held, Cause::Released, now_ms);
            }
        } else if held.done.departure_ms.is_none() && (self.wish.relays_departure || self.involves_all_parts()) {
            self.meet_other_parts(step);
        } else {
            self.warn_then_terminate(step);
        }
    }

    /// Announces the departure, and begins it once the controller has relayed it or the wait for that is over.
    pub(super) fn meet_other_parts(&self, step: &mut Step) {
        let key = self.key;
        let (Some(grace), None) = (self.grace, self.wish.departs_after_s) else {
            return step.acts.push(AgentAction::Depart(key));
        };
        if self.held.done.announced_s.is_none() {
            // The parts count from the relay. This assumes the longest wait for it, so that they all meet this grace.
            // Trainings need all the time that there is, and this node keeps its own deadline in any case.
            let counted_from_ms = if self.wish.training.is_some() { grace.since_ms } else { grace.relay_ms() };
            let warning_s = self.joint_term_ms(grace).saturating_sub(counted_from_ms) / 1000;
            step.acts.push(AgentAction::Announce { key, warning_s });
        } else if step.due(grace.relay_ms(), self.now_ms) {
            step.acts.push(AgentAction::Depart(key));
        }
    }

    fn warn_then_terminate(&self, step: &mut Step) {
        let Self { key, held, now_ms, .. } = *self;
        // An order to end means that a part has ended already.
        if self.wish.end.is_none() {
            let begun_ms = held.done.departure_ms.or(held.done.released_ms);
            // A warning from before the departure was about the time limit, and does not count.
            if let Some(warning) = held.warning
                && held.done.warned_ms < begun_ms
            {
                return step.acts.push(warning.action(key));
            }
            if !step.due(self.term_ms(), now_ms) {
                return;
            }
        }
        step.acts.push(AgentAction::Term { key, cause: Cause::Released });
    }

    /// The latest moment at which this node lets all parts send SIGTERM together.
    fn joint_term_ms(&self, grace: Grace) -> u64 {
        if self.wish.training.is_some() { grace.training_ms() } else { grace.term_ms(self.wish.kill_wait_s) }
    }

    /// When SIGTERM is due, by the boot clock.
    fn term_ms(&self) -> u64 {
        let done = &self.held.done;
        let latest_ms = self.grace.map_or(u64::MAX, |grace| grace.term_ms(self.wish.kill_wait_s));
        // No warning was sent and no other part sets the time, so there is nothing to wait for.
        if self.wish.departs_after_s.is_none() && self.held.warning.is_none() {
            return self.now_ms;
        }
        match (done.departure_ms, self.wish.departs_after_s.or(done.announced_s)) {
            (Some(departure_ms), Some(warning_s)) => {
                after(departure_ms, warning_s).min(self.grace.map_or(u64::MAX, |grace| self.joint_term_ms(grace)))
            }
            _ => match (self.grace, done.warned_ms) {
                (Some(grace), Some(warned_ms)) => latest_ms.max(grace.after_warning_ms(warned_ms)),
                _ => latest_ms,
            },
        }
    }
}
