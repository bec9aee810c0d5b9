//! Decides when a job with `--checkpoint=training` is asked to save, and how long its node waits for the answer.
//!
//! A job that has to leave is asked first. If all its fits are saved, it is dumped or killed, and gets no signal, so
//! that none of its later lines runs on half a training. In every other case it leaves as any job does.

use gpun_core::training::{DesiredTraining, TrainingDeparture};
use serde::{Deserialize, Serialize};

use super::attempt::{AttemptFacts, RETURN_S};
use super::departure::{Grace, RELAY_WAIT_MS};
use super::{AgentAction, Cause, Held, Key, Step, after};
use crate::training::{Answer, Request, RequestKind, TrainingStatus};

/// A job is asked to save at least this long before its time limit, unless that is more than half of the limit.
const LIMIT_LEAD_MIN_MS: u64 = 60_000;

/// The longest time by which the other nodes ask for a periodic save later than the script's, besides its duration.
const STAGGER_MAX_MS: u64 = 30_000;

/// The longest time for which an unanswered request postpones a checkpoint of memory.
const DUMP_DELAY_MAX_MS: u64 = 600_000;

/// How far the trainings on all nodes of a departing job are. See [`TrainingDeparture`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LeaveProgress {
    Saving,
    Saved,
    Unsaved,
}

/// The controller's instructions for an attempt's trainings. See [`DesiredTraining`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrainingInstructions {
    pub every_s: u64,
    pub departure: Option<LeaveProgress>,
    pub returns_at_limit: bool,
    pub is_optional: bool,
    pub has_saved_in_run: bool,
    pub has_killed_part: bool,
}

impl From<DesiredTraining> for TrainingInstructions {
    fn from(desired: DesiredTraining) -> Self {
        let departure = desired.departure.map(|departure| match departure {
            TrainingDeparture::Saving => LeaveProgress::Saving,
            TrainingDeparture::Saved => LeaveProgress::Saved,
            TrainingDeparture::Unsaved => LeaveProgress::Unsaved,
        });
        let DesiredTraining { every_s, returns_at_limit, is_optional, has_saved_in_run, has_killed_part, .. } = desired;
        Self { every_s, departure, returns_at_limit, is_optional, has_saved_in_run, has_killed_part }
    }
}

/// Why the agent asks an attempt's fits to save.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SavePurpose {
    /// The interval has passed, the user has asked, or the time limit is near.
    Keep,
    /// The job has to leave this node.
    Eviction,
    /// The job has to leave another of its nodes.
    OtherPart,
    /// The job may return to an earlier node.
    Return,
    /// The job has reached its time limit, and goes back to the queue.
    TimeLimit,
}

/// The agent's latest request to an attempt's fits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrainingSent {
    /// The number of requests so far.
    pub count: u32,
    /// `None` if no request was made, or the last one was withdrawn.
    pub request: Option<(Request, SavePurpose)>,
    /// When the last request was made, by the boot clock. The grace of an eviction counts from then.
    pub asked_ms: u64,
    /// The agent has stopped waiting for the answer to a `leave`.
    pub is_late: bool,
}

impl TrainingSent {
    pub(super) fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn request(&self) -> Option<Request> {
        self.request.map(|(request, _)| request)
    }

    pub(super) fn purpose(&self) -> Option<SavePurpose> {
        self.request.map(|(_, purpose)| purpose)
    }

    fn is_leaving(&self) -> bool {
        self.purpose().is_some_and(|purpose| purpose != SavePurpose::Keep)
    }

    pub(super) fn record_request(&mut self, key: Key, purpose: SavePurpose, saves: u32, asked_ms: u64) {
        let count = self.count.saturating_add(1);
        let kind = if purpose == SavePurpose::Keep { RequestKind::Keep } else { RequestKind::Leave };
        let request = Request { number: Request::number(key.attempt, count), kind, saves };
        *self = Self { count, request: Some((request, purpose)), asked_ms, is_late: false };
    }
}

impl Held {
    /// Returns true if the job saves a training when it has to leave: by its user's word, or because a fit is live.
    pub fn is_training(&self) -> bool {
        let has_live_fit = self.training.as_ref().is_some_and(|status| status.live_fits > 0);
        self.wish.training.is_some_and(|training| !training.is_optional || has_live_fit)
    }

    /// Returns true if the job's training has been asked to save because it has to leave for another node.
    pub fn is_training_moving(&self) -> bool {
        self.is_training() && matches!(self.done.training.purpose(), Some(SavePurpose::Eviction | SavePurpose::Return))
    }

    /// Returns the supervisor's status, if that knows of the agent's latest request.
    fn current_training(&self) -> Option<&TrainingStatus> {
        self.training.as_ref().filter(|status| status.request == self.done.training.request())
    }

    fn training_answer(&self) -> Option<Answer> {
        self.current_training()?.answer
    }

    fn awaits_training_answer(&self) -> bool {
        self.done.training.request.is_some() && self.training_answer().is_none()
    }

    /// Returns true if the job has only this part, and its ranks have saved and wait. It then needs no signal.
    pub(super) fn waits_to_be_killed(&self) -> bool {
        let is_saved = self.done.training.is_leaving() && self.training_answer() == Some(Answer::Saved);
        is_saved && !self.wish.relays_departure
    }

    /// Returns when the grace of an eviction began, if it began with a request to the job's fits.
    pub(super) fn training_grace_start_ms(&self) -> Option<u64> {
        (self.done.training.purpose() == Some(SavePurpose::Eviction)).then_some(self.done.training.asked_ms)
    }
}

impl AttemptFacts<'_> {
    /// Returns true for a job with trainings that has not begun to leave by a dump or by signals.
    pub(super) fn may_save_training(&self) -> bool {
        let done = &self.held.done;
        let is_ending = done.released_ms.is_some() || done.term_ms.is_some() || done.kill_ms.is_some();
        self.wish.training.is_some() && self.held.is_running() && !is_ending
    }

    /// Returns false if no checkpoint of this job's memory is ever taken.
    pub(super) fn may_dump(&self) -> bool {
        let has_training_parts = self.wish.training.is_some() && self.wish.relays_departure;
        !self.wish.by_itself && !has_training_parts
    }

    /// Asks the job's fits to save and leave, and says how far they are. `within_s` is this node's own grace, if it has
    /// one.
    pub(super) fn save_training(&self, step: &mut Step, purpose: SavePurpose, within_s: Option<u64>) -> LeaveProgress {
        let Self { key, held, wish, now_ms, .. } = *self;
        let sent = &held.done.training;
        let is_asked = sent.purpose() == Some(purpose) || (purpose == SavePurpose::OtherPart && sent.is_leaving());
        if !is_asked {
            step.acts.push(AgentAction::AskTraining { key, purpose });
            return LeaveProgress::Saving;
        }
        // A paused rank cannot answer.
        if held.done.frozen && held.current_training().is_some_and(|status| status.answer.is_none()) {
            step.acts.push(AgentAction::Freeze { key, on: false });
        }
        let grace = within_s.map(|within_s| Grace { since_ms: sent.asked_ms, within_s });
        let mut deadline_ms = grace.map_or(u64::MAX, Grace::training_ms);
        let departure = self.departure(grace);
        if purpose != SavePurpose::Return && (wish.relays_departure || departure.involves_all_parts()) {
            let Some(departure_ms) = held.done.departure_ms else {
                departure.meet_other_parts(step);
                return LeaveProgress::Saving;
            };
            // A node without a grace has not waited for the controller yet, and so knows nothing of the other parts.
            let awaits_relay = grace.is_none() && wish.departs_after_s.is_none();
            if awaits_relay && !step.due(departure_ms.saturating_add(RELAY_WAIT_MS), now_ms) {
                return LeaveProgress::Saving;
            }
            let allowed_s = wish.departs_after_s.or(held.done.announced_s).unwrap_or(0);
            deadline_ms = deadline_ms.min(after(departure_ms, allowed_s));
        }

        let progress = self.leave_progress();
        let must_wait = progress == LeaveProgress::Saving || self.awaits_end_of_script();
        if must_wait && !step.due(deadline_ms, now_ms) {
            return LeaveProgress::Saving;
        }
        if progress != LeaveProgress::Saving {
            return progress;
        }
        if held.awaits_training_answer() && !sent.is_late {
            step.acts.push(AgentAction::GiveUpTraining(key));
        }
        LeaveProgress::Unsaved
    }

    /// Returns the controller's tally of all parts, or else the answer of the fits on this node.
    fn leave_progress(&self) -> LeaveProgress {
        self.progress_of_all_parts().unwrap_or(match self.held.training_answer() {
            None => LeaveProgress::Saving,
            Some(Answer::Saved) => LeaveProgress::Saved,
            Some(Answer::NoFit | Answer::Failed) => LeaveProgress::Unsaved,
        })
    }

    fn progress_of_all_parts(&self) -> Option<LeaveProgress> {
        self.wish.training?.departure
    }

    /// Returns true while the script of a saved job lives on another node. It would run its next line if its tasks
    /// were killed first. The controller tells the other parts when the script's has ended or been killed.
    fn awaits_end_of_script(&self) -> bool {
        let runs_script = self.held.training.as_ref().is_some_and(|status| status.runs_script);
        let has_ended = self.wish.end.is_some() || self.wish.training.is_some_and(|training| training.has_killed_part);
        self.progress_of_all_parts() == Some(LeaveProgress::Saved) && !runs_script && !has_ended
    }

    /// Returns true if the job has reached a time limit after which it may run again.
    pub(super) fn is_at_passable_limit(&self) -> bool {
        let Self { held, wish, now_ms, .. } = *self;
        let returns = wish.training.is_some_and(|training| training.returns_at_limit) && wish.end.is_none();
        returns && !self.is_cut_off && held.end_ms(wish).is_some_and(|end_ms| now_ms >= end_ms)
    }

    /// Has the fits save and wait at such a limit, so that no step is repeated. They get the time that any job has to
    /// exit. A job without a saved fit is dumped if it may be, and otherwise gets SIGTERM. Returns false before that limit.
    pub(super) fn save_at_limit(&self, step: &mut Step) -> bool {
        let Self { key, held, wish, now_ms, .. } = *self;
        if !self.is_at_passable_limit() || !self.may_save_training() || held.done.frozen {
            return false;
        }
        if held.done.training.purpose() != Some(SavePurpose::TimeLimit) {
            step.acts.push(AgentAction::AskTraining { key, purpose: SavePurpose::TimeLimit });
            return true;
        }
        let action = match held.training_answer() {
            Some(Answer::Saved) => AgentAction::Kill { key, cause: Cause::TimeLimit },
            None if !step.due(after(held.done.training.asked_ms, wish.kill_wait_s), now_ms) => return true,
            _ if self.may_dump() && wish.training.is_some_and(|training| training.is_optional) => {
                AgentAction::Release { key, within_s: RETURN_S }
            }
            _ => AgentAction::Term { key, cause: Cause::TimeLimit },
        };
        step.acts.push(action);
        true
    }

    /// Lets the ranks train on, if the job no longer has to leave.
    pub(super) fn withdraw_leave(&self, step: &mut Step) {
        if self.may_save_training() && self.held.done.training.is_leaving() {
            step.acts.push(AgentAction::WithdrawTraining(self.key));
        }
    }

    /// Asks for a save after which the fits train on, if one is due. Returns true if a checkpoint of memory should
    /// wait, because it would be taken in the middle of a save.
    pub(super) fn keep_training(&self, step: &mut Step, since_ms: u64) -> bool {
        let Self { key, held, wish, now_ms, .. } = *self;
        let Some(instructions) = wish.training else { return false };
        let Some(status) = &held.training else { return true };
        let sent = &held.done.training;
        let asked_saves = sent.request().map_or(0, |request| request.saves).max(status.answered_saves);
        let is_requested = wish.saves > asked_saves;
        if !is_requested && held.awaits_training_answer() {
            return !step.due(sent.asked_ms.saturating_add(DUMP_DELAY_MAX_MS), now_ms);
        }
        let last_ms = since_ms.max(sent.asked_ms).max(status.settled_ms);
        // A new save would replace the one that is being sent, so on a slow link none would ever arrive.
        let periodic_ms = periodic_ms(instructions.every_s, status, last_ms).filter(|_| status.undelivered.is_none());
        let before_limit_ms = self.before_limit_ms(status, since_ms).filter(|due_ms| last_ms < *due_ms);
        let next_ms = periodic_ms.into_iter().chain(before_limit_ms).min();
        let is_due = is_requested || next_ms.is_some_and(|due_ms| step.due(due_ms, now_ms));
        if is_due {
            step.acts.push(AgentAction::AskTraining { key, purpose: SavePurpose::Keep });
        }
        is_due
    }

    /// Returns when to ask for the last save before the time limit.
    fn before_limit_ms(&self, status: &TrainingStatus, since_ms: u64) -> Option<u64> {
        let end_ms = self.held.limit_ms(self.wish.limit_s.or(self.wish.script_limit_s)?)?;
        let lead_ms = answer_ms(status).saturating_mul(2).max(LIMIT_LEAD_MIN_MS);
        Some(end_ms - lead_ms.min(end_ms.saturating_sub(since_ms) / 2))
    }
}

/// Returns when the next periodic save is due. The script's node asks first, and the others notice that save and begin
/// their intervals anew. So a fit on several nodes is saved once in each interval.
fn periodic_ms(every_s: u64, status: &TrainingStatus, last_ms: u64) -> Option<u64> {
    if every_s == 0 {
        return None;
    }
    let due_ms = after(last_ms, every_s);
    if status.runs_script {
        return Some(due_ms);
    }
    let stagger_ms = (every_s.saturating_mul(1000) / 4).min(STAGGER_MAX_MS);
    Some(due_ms.saturating_add(stagger_ms).saturating_add(answer_ms(status)))
}

/// Returns how long the fits are expected to take for an answer: their longest step, and a save.
fn answer_ms(status: &TrainingStatus) -> u64 {
    status.step_ms.unwrap_or(0).saturating_add(status.saved.map_or(0, |save| save.took_ms))
}
