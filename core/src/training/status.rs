//! Combines the reports of a job's parts into statements about the whole job.

use super::{JobTraining, LeaveAnswer, PartTraining, ProblemKind, TrainingProblem, TrainingSave};
use crate::{job::Job, run::PartState};

/// The state of a job's trainings in its current or last run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TrainingStatus<'a> {
    /// Whether any fit has reported in this run, even if only that it cannot be saved.
    pub has_reported: bool,
    /// The most fits that are live on one node. A fit on several nodes is not counted twice.
    pub live_fits: u32,
    /// The newest save, which may be from an earlier run.
    pub saved: Option<TrainingSave>,
    /// See [`PartTraining::resumed_step`].
    pub resumed_step: Option<u64>,
    /// See [`PartTraining::step_ms`].
    pub step_ms: Option<u64>,
    /// A failed save if there is one, or else any other problem.
    pub problem: Option<&'a TrainingProblem>,
}

/// The answer of a job's trainings to the last request for a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SaveAnswer<'a> {
    /// Some node has yet to answer.
    Pending,
    Saved(TrainingSave),
    /// A fit was not saved, for this reason.
    Failed(&'a str),
    /// No fit is live.
    NoFit,
}

impl PartTraining {
    pub(super) fn has_seen_fit(&self) -> bool {
        self.live_fits > 0 || self.saved.is_some() || self.resumed_step.is_some() || self.problem.is_some()
    }

    /// Returns true if this part has no step of a training that is not saved.
    fn leaves_nothing_unsaved(&self) -> bool {
        match self.leave {
            Some(LeaveAnswer::NoFit) => true,
            Some(LeaveAnswer::Saved) => self.saved.is_some() || self.spool.is_some(),
            Some(LeaveAnswer::Unsaved) => false,
            None => self.live_fits == 0,
        }
    }
}

impl JobTraining {
    pub(super) fn has_seen_fit(&self) -> bool {
        self.parts.values().any(PartTraining::has_seen_fit)
    }

    fn problems(&self) -> impl Iterator<Item = &TrainingProblem> {
        self.parts.values().filter_map(|part| part.problem.as_ref())
    }

    pub(super) fn failed_save(&self) -> Option<&TrainingProblem> {
        self.problems().find(|problem| problem.kind == ProblemKind::SaveFailed)
    }

    fn resumed_step(&self) -> Option<u64> {
        self.parts.values().filter_map(|part| part.resumed_step).max()
    }

    /// Returns true if the job's next attempt repeats no step.
    pub(crate) fn is_saved_for_departure(&self) -> bool {
        self.have_ranks_saved_to_leave() && !self.parts.values().any(PartTraining::has_unsent_save)
    }

    /// Returns true if a fit has answered the request to leave with a save, and no live fit has failed to do so.
    pub(super) fn have_ranks_saved_to_leave(&self) -> bool {
        self.parts.values().any(|part| part.leave == Some(LeaveAnswer::Saved))
            && self.parts.values().all(PartTraining::leaves_nothing_unsaved)
    }
}

impl Job {
    /// Returns the state of the job's trainings, or `None` without the option and before the first placement.
    pub fn training_status(&self) -> Option<TrainingStatus<'_>> {
        let training = self.training.as_deref()?;
        let parts = training.parts.values();
        Some(TrainingStatus {
            has_reported: training.has_seen_fit(),
            live_fits: parts.clone().map(|part| part.live_fits).max().unwrap_or(0),
            saved: training.saved,
            resumed_step: training.resumed_step(),
            step_ms: parts.filter_map(|part| part.step_ms).max(),
            problem: training.failed_save().or_else(|| training.problems().next()),
        })
    }

    /// Returns true if a fit of the job runs, and so would be saved at a request.
    pub fn has_live_fit(&self) -> bool {
        self.holds_resources() && self.training_status().is_some_and(|status| status.live_fits > 0)
    }

    /// Returns the answer to the request number [`Job::saves`].
    pub fn training_answer(&self) -> SaveAnswer<'_> {
        let Some(training) = self.training.as_deref() else { return SaveAnswer::NoFit };
        let has_answered = |part: &PartTraining| part.answered_saves >= self.saves;
        // The parts of other components are known only from their reports.
        let mut of_other_components = training.parts.iter().filter(|((job, _), _)| *job != self.id);
        if self.awaits_training_answer(has_answered)
            || of_other_components.any(|(_, part)| part.live_fits > 0 && !has_answered(part))
        {
            return SaveAnswer::Pending;
        }
        if let Some(problem) = training.failed_save() {
            return SaveAnswer::Failed(&problem.reason);
        }
        match training.saved {
            Some(save) if training.parts.values().any(|part| part.live_fits > 0 && part.saved.is_some()) => {
                SaveAnswer::Saved(save)
            }
            _ => SaveAnswer::NoFit,
        }
    }

    /// Returns true if a running part of this component has not sent a report that passes `has_answered`.
    pub(super) fn awaits_training_answer(&self, has_answered: impl Fn(&PartTraining) -> bool) -> bool {
        let (Some(run), Some(training)) = (&self.run, &self.training) else { return false };
        let parts = run.allocs.iter().zip(&run.parts);
        let mut running = parts.filter(|(_, part)| !run.released && matches!(part, PartState::Running { .. }));
        running.any(|(alloc, _)| !training.parts.get(&(self.id, alloc.node)).is_some_and(&has_answered))
    }
}
