//! Decides the next actions for one attempt that the node holds. The parent module lists the rules in order.

use gpun_core::desired::DesiredJob;

use super::departure::{Departure, Grace};
use super::training::{LeaveProgress, SavePurpose};
use super::{AgentAction, Cause, Eviction, Held, Instructions, Key, START_WAIT_MS, Stage, Step, after, kill};

/// How much longer than its allowance a supervisor may take to save a job that returns, in seconds.
const RELEASE_PATIENCE_S: u64 = 5;

/// How long saving a job may take so that it can return to an earlier node or pass its time limit, in seconds.
pub(super) const RETURN_S: u64 = 120;

/// Whether the desired document lists an attempt.
#[derive(Clone, Copy)]
pub(super) enum Listing<'a> {
    /// No document has arrived since the daemon started, so the stored instructions apply.
    NoDocument,
    Listed(&'a DesiredJob),
    Unlisted,
}

/// The facts from which the next actions for one attempt are decided.
pub(super) struct AttemptFacts<'a> {
    pub key: Key,
    pub held: &'a Held,
    pub listing: Listing<'a>,
    pub wish: &'a Instructions,
    /// The eviction that the machine's owner or a preempting job asks for.
    pub eviction: Option<Eviction>,
    /// The attempt runs and its lease has expired, so the controller may have started the job elsewhere.
    pub is_cut_off: bool,
    /// The attempt's writes to the node's disk would soon fail.
    pub lacks_disk: bool,
    pub now_ms: u64,
}

impl AttemptFacts<'_> {
    pub(super) fn decide(&self, step: &mut Step) {
        self.deliver(step);
        if self.can_leave() {
            if let Some(eviction) = self.eviction.or(self.unfinished_eviction()) {
                return self.evict(step, eviction);
            }
            if self.departure(None).involves_all_parts() && !self.wish.ends_without_saving() {
                return self.leave_with_other_parts(step);
            }
        }
        if self.should_return() {
            return self.save_for_return(step);
        }
        self.follow_document(step);
    }

    /// Returns false if the attempt is killed anyway, has ended, or is in a stage that is not known yet.
    fn can_leave(&self) -> bool {
        !matches!(self.listing, Listing::Unlisted) && !matches!(self.held.stage, Stage::Ended { .. } | Stage::Found)
    }

    /// Returns the eviction of a job that has had its warning. It continues even if the machine is lent again: the
    /// job's exit may be an answer to the warning and so cannot count as its result, and a job that stayed would do all
    /// its work twice.
    fn unfinished_eviction(&self) -> Option<Eviction> {
        let within_s = self.held.done.warned_grace_s?;
        if self.held.done.released_ms.is_none() || self.wish.ends_without_saving() {
            return None;
        }
        Some(Eviction::Saved { within_s })
    }

    /// Removes the attempt from the node, and saves it first if that is of any use.
    fn evict(&self, step: &mut Step, eviction: Eviction) {
        let Self { key, held, wish, now_ms, .. } = *self;
        let cause = wish.end.or(held.done.cause).unwrap_or(Cause::Released);
        if held.stage == Stage::Ready {
            return step.acts.push(AgentAction::Kill { key, cause });
        }
        let Eviction::Saved { within_s } = eviction else {
            return self.kill(step, cause);
        };
        // A job that is cut off may run on another node by now, and nobody would use a checkpoint from here.
        if self.is_cut_off || wish.ends_without_saving() {
            return self.kill(step, cause);
        }
        if !held.is_running() {
            return self.abort_launch(step, within_s, cause);
        }
        if self.may_save_training() {
            match self.save_training(step, SavePurpose::Eviction, Some(within_s)) {
                LeaveProgress::Saving => return,
                LeaveProgress::Saved if self.may_dump() => {
                    return step.acts.push(AgentAction::Release { key, within_s: self.grace_left_s(within_s) });
                }
                LeaveProgress::Saved => return self.kill(step, Cause::Released),
                LeaveProgress::Unsaved => {}
            }
        }
        match held.done.released_ms.map(|released_ms| held.training_grace_start_ms().unwrap_or(released_ms)) {
            None if held.done.kill_ms.is_some() => self.kill(step, cause),
            None => {
                // A job that is past its time limit would be restored only to be ended again.
                let is_saved = !wish.by_itself && held.done.cause != Some(Cause::TimeLimit);
                let within_s = if is_saved { held.dump_s(self.grace_left_s(within_s)) } else { 0 };
                step.acts.push(AgentAction::Release { key, within_s });
            }
            Some(_) if held.done.unsaved && held.waits_to_be_killed() => self.kill(step, cause),
            Some(since_ms) if held.done.unsaved => self.departure(Some(Grace { since_ms, within_s })).advance(step),
            Some(since_ms) => {
                if step.due(after(since_ms, within_s), now_ms) {
                    self.kill(step, cause);
                }
            }
        }
    }

    /// Returns the seconds of a grace that the job's trainings have left for a dump.
    fn grace_left_s(&self, within_s: u64) -> u64 {
        match self.held.training_grace_start_ms() {
            Some(since_ms) => (after(since_ms, within_s).saturating_sub(self.now_ms) / 1000).max(1),
            None => within_s,
        }
    }

    /// Removes an attempt that is being created. If its script has begun, the attempt is soon reported as running, and
    /// is then evicted like any other. The wait for that takes at most a quarter of the grace.
    fn abort_launch(&self, step: &mut Step, grace_s: u64, cause: Cause) {
        if self.held.done.kill_ms.is_some() {
            return self.kill(step, cause);
        }
        let Some(aborted_ms) = self.held.done.aborted_ms else {
            return step.acts.push(AgentAction::AbortLaunch(self.key));
        };
        let wait_ms = START_WAIT_MS.min(grace_s.saturating_mul(1000) / 4);
        if step.due(aborted_ms.saturating_add(wait_ms), self.now_ms) {
            self.kill(step, cause);
        }
    }

    /// Ends this part of a job that has to leave another node.
    fn leave_with_other_parts(&self, step: &mut Step) {
        if self.is_cut_off {
            return self.kill(step, Cause::Released);
        }
        if self.may_save_training() {
            match self.save_training(step, SavePurpose::OtherPart, None) {
                LeaveProgress::Saving => return,
                LeaveProgress::Saved => return self.kill(step, Cause::Released),
                LeaveProgress::Unsaved => {}
            }
        }
        self.departure(None).advance(step);
    }

    pub(super) fn departure(&self, grace: Option<Grace>) -> Departure<'_> {
        Departure { key: self.key, held: self.held, wish: self.wish, grace, now_ms: self.now_ms }
    }

    /// Returns false for an attempt that is unlisted or cut off. Its job may run elsewhere, so it must not run on while it is saved.
    fn should_return(&self) -> bool {
        if self.is_cut_off || self.lacks_disk || matches!(self.listing, Listing::Unlisted) {
            return false;
        }
        let Self { held, wish, .. } = *self;
        let can_be_saved = !wish.by_itself || wish.training.is_some();
        let is_asked = wish.returns && !held.done.stays && can_be_saved && !wish.suspended && wish.end.is_none();
        let is_ending = held.done.kill_ms.is_some() || held.done.term_ms.is_some();
        is_asked && !is_ending && held.is_running()
    }

    /// Saves and ends the attempt so that its job can return to where it came from. If saving fails, the attempt
    /// continues here and is not tried again.
    fn save_for_return(&self, step: &mut Step) {
        let key = self.key;
        if self.may_save_training() {
            match self.save_training(step, SavePurpose::Return, Some(RETURN_S)) {
                LeaveProgress::Saving => return,
                _ if self.may_dump() => {}
                LeaveProgress::Saved if self.wish.relays_departure => {
                    return step.acts.push(AgentAction::Announce { key, warning_s: RETURN_S });
                }
                LeaveProgress::Saved => return self.kill(step, Cause::Released),
                LeaveProgress::Unsaved => return step.acts.push(AgentAction::Stay(key)),
            }
        }
        let Some(since_ms) = self.held.done.released_ms else {
            return step.acts.push(AgentAction::Release { key, within_s: RETURN_S });
        };
        if self.held.done.unsaved && self.held.waits_to_be_killed() {
            return self.kill(step, Cause::Released);
        }
        if self.held.done.unsaved || step.due(after(since_ms, RETURN_S + RELEASE_PATIENCE_S), self.now_ms) {
            step.acts.push(AgentAction::Stay(key));
        }
    }

    fn follow_document(&self, step: &mut Step) {
        let key = self.key;
        match (self.held.stage, self.listing) {
            (Stage::Ready | Stage::Ended { settled: true }, Listing::Unlisted) => {
                step.acts.push(AgentAction::Forget(key));
            }
            (Stage::Creating | Stage::Running { .. }, Listing::Unlisted) => self.kill(step, Cause::Unwanted),
            // A found attempt's phase is not known yet. An ended one is kept until it is settled and unlisted.
            (Stage::Found | Stage::Ended { .. }, _) => {}
            (Stage::Ready, _) => {
                if let Some(cause) = self.wish.end {
                    step.acts.push(AgentAction::Kill { key, cause });
                }
            }
            (Stage::Creating, _) => {
                if let Some(cause) = self.wish.end {
                    self.kill(step, cause);
                }
            }
            (Stage::Running { since_ms }, _) => self.supervise(step, since_ms),
        }
    }

    /// Passes on new signals and messages. Those for an attempt that is being saved to leave, or killed, would be lost
    /// with its processes, so they are left to the next attempt.
    fn deliver(&self, step: &mut Step) {
        let done = &self.held.done;
        let is_being_saved = done.released_ms.is_some() && !done.unsaved;
        if let Listing::Listed(job) = self.listing
            && matches!(self.held.stage, Stage::Running { .. })
            && !is_being_saved
            && done.kill_ms.is_none()
        {
            self.send_new_signals(step, job);
            self.tell_new_messages(step, job);
        }
    }

    fn send_new_signals(&self, step: &mut Step, job: &DesiredJob) {
        let mut orders: Vec<_> = job.signals.iter().filter(|order| order.number > self.held.done.signals).collect();
        orders.sort_by_key(|order| order.number);
        for order in orders {
            step.acts.push(AgentAction::Signal {
                key: self.key,
                number: order.number,
                signal: order.signal,
                scope: order.scope,
                step: order.step,
            });
        }
    }

    /// Passes all new messages on at once, because the supervisor holds only one notice at a time.
    fn tell_new_messages(&self, step: &mut Step, job: &DesiredJob) {
        let told = self.held.done.message.unwrap_or(0);
        if let Some(message) = job.messages.last().filter(|message| message.number > told) {
            step.acts.push(AgentAction::Tell { key: self.key, first: told + 1, last: message.number });
        }
    }

    /// Pauses, resumes, ends, saves and warns an attempt whose script has run since `since_ms`.
    fn supervise(&self, step: &mut Step, since_ms: u64) {
        let Self { key, held, wish, is_cut_off, now_ms, .. } = *self;
        if held.done.kill_ms.is_some() && held.waits_to_be_killed() {
            return self.kill(step, held.done.cause.unwrap_or(Cause::Released));
        }
        if self.await_dump_at_limit(step) {
            return;
        }
        if held.done.released_ms.is_some() {
            // The release is no longer wanted. But a job is paused while it is saved, and must stay so while cut off.
            if !is_cut_off || held.done.unsaved {
                step.acts.push(AgentAction::Stay(key));
            }
            return;
        }
        if self.save_at_limit(step) {
            return;
        }
        self.withdraw_leave(step);
        let is_paused = is_cut_off || (self.lacks_disk && wish.end.is_none() && held.done.cause.is_none());
        // A suspended job that must end is resumed first, because a stopped process cannot handle SIGTERM.
        let should_freeze = (wish.suspended && wish.end.is_none()) || is_paused;
        if held.done.frozen != should_freeze && held.done.kill_ms.is_none() {
            step.acts.push(AgentAction::Freeze { key, on: should_freeze });
        }
        // A pause extends the time limit only once its end is recorded.
        if is_paused
            || (held.done.frozen && held.done.cut_off_ms.is_some() && !should_freeze && held.done.kill_ms.is_none())
        {
            return;
        }
        if let Some(term_ms) = held.done.term_ms {
            if step.due(after(term_ms, wish.kill_wait_s), now_ms) {
                self.kill(step, held.done.cause.or(wish.end).unwrap_or(Cause::TimeLimit));
            }
            return;
        }
        if held.done.kill_ms.is_some() {
            return self.kill(step, held.done.cause.unwrap_or(Cause::Unwanted));
        }
        if let Some(cause) = wish.end {
            return step.acts.push(AgentAction::Term { key, cause });
        }
        let last_save_ms = held.done.saved_ms.unwrap_or(since_ms).max(since_ms);
        let is_replaced = held.training.as_ref().is_some_and(|status| status.replaces_periodic_dumps());
        let is_save_due =
            wish.save_every_s > 0 && !is_replaced && step.due(after(last_save_ms, wish.save_every_s), now_ms);
        let is_busy = should_freeze || self.keep_training(step, since_ms);
        if !is_busy && self.may_dump() && (is_save_due || wish.saves > held.done.saves) {
            step.acts.push(AgentAction::Save(key));
        }
        if let Some(end_ms) = held.end_ms(wish)
            && step.due(end_ms, now_ms)
        {
            return step.acts.push(AgentAction::Term { key, cause: Cause::TimeLimit });
        }
        self.warn_before_limit(step, since_ms);
    }

    /// Waits for the dump of a job at its time limit, and sends the job SIGTERM if that fails. Returns false if no such
    /// dump is wanted.
    fn await_dump_at_limit(&self, step: &mut Step) -> bool {
        let Self { key, held, now_ms, .. } = *self;
        let is_wanted = held.done.is_dumped_at_limit() && self.is_at_passable_limit();
        let Some(since_ms) = held.done.released_ms.filter(|_| is_wanted) else { return false };
        if held.done.unsaved || step.due(after(since_ms, RETURN_S + RELEASE_PATIENCE_S), now_ms) {
            step.acts.extend([AgentAction::Stay(key), AgentAction::Term { key, cause: Cause::TimeLimit }]);
        }
        true
    }

    fn warn_before_limit(&self, step: &mut Step, since_ms: u64) {
        let Some(warning) = self.held.warning else { return };
        let Some(limit_s) = self.wish.limit_s.or(self.wish.script_limit_s) else { return };
        let Some(end_ms) = self.held.limit_ms(limit_s) else { return };
        let due_ms = end_ms.saturating_sub(u64::from(warning.before_s) * 1000).max(since_ms);
        // If the limit was raised after the warning, the job is warned again.
        let is_warned = self.held.done.warned_ms.is_some_and(|warned_ms| warned_ms >= due_ms);
        if !is_warned && step.due(due_ms, self.now_ms) {
            step.acts.push(warning.action(self.key));
        }
    }

    fn kill(&self, step: &mut Step, cause: Cause) {
        kill(step, self.key, self.held, cause, self.now_ms);
    }
}
