//! The node's side of `--checkpoint=training`: it asks a job's training loops to save themselves, and reads their
//! answers.
//!
//! A *fit* is one training loop, and a *rank* one of its processes. Node and ranks talk through a folder, the *control
//! directory*. The agent decides when to make a [`Request`]. The job's supervisor writes it into the control directory,
//! and passes the ranks' [`FitReport`]s to a [`ControlDir`], which sums them up as a [`TrainingStatus`]. The agent's
//! next decision and the reports to the controller follow from that status.
//!
//! Request and status are both complete states, so either may be sent again after a restart of the daemon.

mod control_dir;
mod fit_report;
mod needs;
pub(crate) mod reporter;
#[cfg(test)]
mod tests;

use gpun_core::Attempt;
use gpun_core::training::{
    Comparison, FitId, LeaveAnswer, MapProgress, PartTraining, ProblemKind, SpoolProgress, TrainingProblem,
    TrainingSave,
};
use serde::{Deserialize, Serialize};

pub use control_dir::{AwaitedFit, ControlDir, Storage};
pub use fit_report::{FitReport, FitState, REPORT_BYTES_MAX, is_report_file};
pub use needs::ReportedNeeds;

/// The reason that is reported if the node has stopped waiting for an answer.
const WHY_LATE: &str = "it did not reach the end of a step and save within the time allowed";

/// Once a training is saved, a dump only spares it a new start. That is worth about a second of an owner's time.
const DUMP_AFTER_SAVE_MAX_GIB: u64 = 1;

/// A save of this size hardly competes with a dump for a quota.
const SAVE_BESIDE_DUMP_MAX_BYTES: u64 = 8 << 20;

/// The action that the ranks take after they have saved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RequestKind {
    /// They train on.
    Keep,
    /// They wait until they are killed, or the request is withdrawn.
    Leave,
}

/// A request to all fits of a job on this node to save themselves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The number that the ranks repeat in their answers.
    pub number: u64,
    pub kind: RequestKind,
    /// The answer also counts for the user's requests up to this value of [`crate::agent::Instructions::saves`].
    pub saves: u32,
}

impl Request {
    /// Returns the number of an attempt's request. It contains the attempt, because a restored rank remembers the last
    /// number that it answered. It stays below 2^53, which every JSON library represents exactly.
    pub(crate) fn number(attempt: Attempt, count: u32) -> u64 {
        (u64::from(attempt.0 % (1 << 21)) << 32) | u64::from(count)
    }

    /// Returns the content of the control directory's file `request`.
    pub fn line(&self) -> String {
        let word = match self.kind {
            RequestKind::Keep => "keep",
            RequestKind::Leave => "leave",
        };
        format!("{} {word}\n", self.number)
    }
}

/// The answer of all fits on this node to a [`Request`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    /// No fit is live.
    NoFit,
    /// Every live fit has committed a save.
    Saved,
    /// A fit is not saved. [`TrainingStatus::failure`] says why.
    Failed,
}

/// A save that covers every fit that was live at the time. The fields are those of [`TrainingSave`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommittedSave {
    pub step: u64,
    pub fits: u32,
    pub ran_s: u64,
    pub bytes: u64,
    pub took_ms: u64,
}

impl From<CommittedSave> for TrainingSave {
    fn from(CommittedSave { step, fits, ran_s, bytes, took_ms }: CommittedSave) -> Self {
        Self { step, fits, ran_s, bytes, took_ms }
    }
}

/// The node's form of [`SpoolProgress`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SpoolState {
    Waiting,
    Sending,
    Arrived,
    Failed,
}

impl From<SpoolState> for SpoolProgress {
    fn from(state: SpoolState) -> Self {
        match state {
            SpoolState::Waiting => Self::Waiting,
            SpoolState::Sending => Self::Sending,
            SpoolState::Arrived => Self::Arrived,
            SpoolState::Failed => Self::Failed,
        }
    }
}

/// A fit's explanation of something other than a failed save.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Remark {
    /// The package does not attach to this framework's version or strategy.
    Declined(String),
    /// The fit began at step 0 although something was saved.
    NotLoaded(String),
    /// The fit has loaded a save that lacks a part of its state.
    Incomplete(String),
}

/// The state of an attempt's trainings on this node, as its supervisor sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrainingStatus {
    /// The job's script runs in this part.
    pub runs_script: bool,
    /// The agent's latest request, even if it has been answered. `None` means that it was withdrawn, or never made.
    pub request: Option<Request>,
    /// `None` until `request` is answered.
    pub answer: Option<Answer>,
    /// See [`PartTraining::answered_saves`].
    pub answered_saves: u32,
    /// The time from which the next periodic save counts, by the boot clock: the last answer, or the last save of all
    /// fits.
    pub settled_ms: u64,
    pub live_fits: u32,
    /// The newest save that the job's next attempt will find.
    pub saved: Option<CommittedSave>,
    /// A newer save, which does not count yet because it is only on this node: in the spool or a sealed job's folder.
    pub undelivered: Option<CommittedSave>,
    /// See [`PartTraining::spool`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spool: Option<SpoolState>,
    /// See [`PartTraining::resumed_step`].
    pub resumed_step: Option<u64>,
    /// The number in [`PartTraining::resumed_fit`].
    pub resumed_fit: Option<u32>,
    /// The number of the fit that was saved last, and its step. `None` if several were saved together.
    pub last_saved_fit: Option<(u32, u64)>,
    /// See [`PartTraining::step_ms`].
    pub step_ms: Option<u64>,
    /// Why the last save has failed. The next one that succeeds clears it.
    pub failure: Option<String>,
    pub remark: Option<Remark>,
    /// Earlier runs of the job have left saves.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_earlier_saves: bool,
    /// See [`FitReport::partial`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_partial_save: bool,
    /// The needs of all fits that have saved in this attempt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub needs: Option<Box<ReportedNeeds>>,
    /// The arguments of [`MapProgress::new`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress: Option<(u64, Option<u64>, Option<u64>)>,
    /// The word of a [`Comparison`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub comparison: Option<String>,
}

impl TrainingStatus {
    /// Returns true if the job has a save of this run or an earlier one, even if that has yet to be delivered.
    pub fn has_saves(&self) -> bool {
        self.has_earlier_saves || self.saved.is_some() || self.undelivered.is_some()
    }

    /// Returns true if the fits have been asked to save and leave.
    pub fn is_leaving(&self) -> bool {
        self.request.is_some_and(|request| request.kind == RequestKind::Leave)
    }

    /// Returns true if a job that leaves loses no step of any fit on this node.
    pub(crate) fn is_saved_for_leaving(&self) -> bool {
        self.have_ranks_saved_to_leave() && self.undelivered.is_none()
    }

    /// Returns true if the ranks wait to be killed. Their save may have yet to be delivered.
    pub fn have_ranks_saved_to_leave(&self) -> bool {
        self.is_leaving() && self.answer == Some(Answer::Saved)
    }

    /// Returns why a job that leaves with this much memory, including that on its GPUs, is not dumped.
    pub fn reason_to_skip_dump(&self, memory_bytes: u64) -> Option<String> {
        if !self.have_ranks_saved_to_leave() || self.is_worth_a_dump(memory_bytes) {
            return None;
        }
        Some(format!("a training with over {DUMP_AFTER_SAVE_MAX_GIB} GiB of memory leaves without a checkpoint of it"))
    }

    /// Returns why a job that leaves is not dumped, even with little memory, if its save goes to the depot. The dump would be
    /// stored first, and under the same quota.
    pub fn reason_to_skip_sealed_dump(&self) -> Option<String> {
        let is_saved = self.have_ranks_saved_to_leave() && !self.has_unsaved_state();
        let needs_room = self.undelivered.is_some_and(|save| save.bytes > SAVE_BESIDE_DUMP_MAX_BYTES);
        (is_saved && needs_room).then(|| "a sealed training leaves with only its save".to_owned())
    }

    /// Returns true if the fits' saves work, and show that the job has too much memory for periodic dumps besides.
    pub(crate) fn replaces_periodic_dumps(&self) -> bool {
        let is_large = self.undelivered.or(self.saved).is_some_and(|save| !self.is_worth_a_dump(save.bytes));
        is_large && self.live_fits > 0 && self.failure.is_none()
    }

    fn is_worth_a_dump(&self, memory_bytes: u64) -> bool {
        self.has_unsaved_state() || memory_bytes <= DUMP_AFTER_SAVE_MAX_GIB << 30
    }

    fn has_unsaved_state(&self) -> bool {
        self.has_partial_save || matches!(self.remark, Some(Remark::Declined(_) | Remark::Incomplete(_)))
    }

    /// Records whether the files of `save` have reached the depot or the state folder. An error says why not.
    pub fn record_delivery(&mut self, save: CommittedSave, result: Result<(), String>) {
        let is_newest = self.undelivered.take_if(|newest| *newest == save).is_some();
        if let Some(spool) = &mut self.spool {
            *spool = if result.is_ok() { SpoolState::Arrived } else { SpoolState::Failed };
        }
        match result {
            Ok(()) if is_newest && self.answer != Some(Answer::Failed) => self.count_save(save),
            Ok(()) => self.saved = Some(save),
            Err(why) => {
                self.failure = Some(fit_report::printable(&why));
                if is_newest && self.answer == Some(Answer::Saved) {
                    self.answer = Some(Answer::Failed);
                }
            }
        }
        self.count_answer();
    }

    /// Records that the next attempt will find `save`, which ends an earlier failure.
    fn count_save(&mut self, save: CommittedSave) {
        self.saved = Some(save);
        if !self.has_failed_to_leave() {
            self.failure = None;
        }
    }

    fn has_failed_to_leave(&self) -> bool {
        self.is_leaving() && self.answer == Some(Answer::Failed)
    }

    /// Counts the user's requests as answered, unless the save has yet to be delivered.
    fn count_answer(&mut self) {
        // The spool of ranks that have died is delivered only at the job's end.
        let is_abandoned = self.spool.is_some() && self.live_fits == 0;
        if let Some(request) = self.request
            && self.answer.is_some()
            && (self.undelivered.is_none() || is_abandoned)
        {
            self.answered_saves = self.answered_saves.max(request.saves);
        }
    }

    /// Builds the report to the controller. `is_late` says that the agent has stopped waiting for the answer.
    pub(crate) fn report(&self, is_late: bool) -> PartTraining {
        let is_missed = is_late && self.is_leaving() && matches!(self.answer, None | Some(Answer::NoFit));
        let leave = match self.answer {
            _ if is_missed => Some(LeaveAnswer::Unsaved),
            _ if self.is_saved_for_leaving() => Some(LeaveAnswer::Saved),
            Some(Answer::Saved) if self.is_leaving() && self.spool.is_some() => Some(LeaveAnswer::Saved),
            Some(Answer::NoFit) if self.is_leaving() => Some(LeaveAnswer::NoFit),
            Some(Answer::Failed) if self.is_leaving() => Some(LeaveAnswer::Unsaved),
            _ => None,
        };
        PartTraining {
            live_fits: self.live_fits,
            saved: self.saved.map(TrainingSave::from),
            resumed_step: self.resumed_step,
            step_ms: self.step_ms,
            problem: if is_missed { Some(problem(ProblemKind::SaveFailed, WHY_LATE)) } else { self.problem() },
            answered_saves: self.answered_saves,
            leave,
            gpu_memory: None,
            saved_fit: self.saved_fit(),
            resumed_fit: self.resumed_fit.map(FitId),
            spool: self.spool.map(SpoolProgress::from),
            needs: self.needs.clone().map(|needs| Box::new((*needs).into())),
            progress: self.progress.map(|(done, total, left_s)| MapProgress::new(done, total, left_s)),
            comparison: self.comparison.as_deref().and_then(Comparison::from_word),
        }
    }

    /// Returns the fit whose step `saved` names. The last save may not have been delivered.
    fn saved_fit(&self) -> Option<FitId> {
        let (fit, step) = self.last_saved_fit?;
        (self.saved?.step == step).then_some(FitId(fit))
    }

    fn problem(&self) -> Option<TrainingProblem> {
        if let Some(reason) = &self.failure {
            return Some(problem(ProblemKind::SaveFailed, reason));
        }
        Some(match self.remark.as_ref()? {
            Remark::Declined(reason) => problem(ProblemKind::Declined, reason),
            Remark::NotLoaded(reason) => problem(ProblemKind::NotLoaded, reason),
            Remark::Incomplete(reason) => problem(ProblemKind::Incomplete, reason),
        })
    }
}

fn problem(kind: ProblemKind, reason: &str) -> TrainingProblem {
    TrainingProblem { kind, reason: reason.to_owned() }
}
