//! Records and describes the state of a job's training when the job left its nodes.

use minicbor::{Decode, Encode};

use super::{FitId, FitKind, JobTraining, TrainingSave};

/// The part of a [`crate::moves::Move`] that is about the job's training.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct MovedTraining {
    /// The newest save that was reported. Its run time is that until which all fits are saved.
    #[n(0)]
    pub saved: Option<TrainingSave>,
    /// Whether every live fit was saved when the attempt ended, so that no step is repeated.
    #[cbor(n(1), default)]
    pub is_complete: bool,
    /// The step at which the saved fit began after the script had started again, once it has reported that.
    #[n(2)]
    pub resumed_step: Option<u64>,
    /// The reason why the last save of the attempt has failed.
    #[n(3)]
    pub why_unsaved: Option<String>,
    /// The fit whose step `saved` names, if that is known.
    #[n(4)]
    pub saved_fit: Option<FitId>,
    #[cbor(n(5), default, skip_if = "FitKind::is_training")]
    pub kind: FitKind,
}

impl MovedTraining {
    pub(crate) fn of(training: &JobTraining) -> Self {
        let is_complete = training.is_saved_for_departure();
        let failure = if is_complete { None } else { training.failed_save() };
        let mut saved = training.saved;
        // Different nodes may run different fits, and the one with the oldest save loses the most.
        if training.parts.len() > 1
            && let Some(saved) = &mut saved
        {
            for part in training.parts.values().filter(|part| part.live_fits > 0 || part.saved.is_some()) {
                saved.ran_s = saved.ran_s.min(part.saved.map_or(0, |save| save.ran_s));
            }
        }
        let why_unsaved = failure.map(|problem| problem.reason.clone());
        let saved_fit = saved.and(training.saved_fit);
        Self { saved, is_complete, resumed_step: None, why_unsaved, saved_fit, kind: training.kind }
    }

    /// Takes the step at which the saved fit has begun from the reports of a later attempt.
    ///
    /// A script may run other fits before and after that one. Their steps count only if one has refused the save, as a
    /// fit does whose settings have changed, and with them its name.
    pub(crate) fn note_resumption(&mut self, training: &JobTraining) {
        let mut of_saved_fit = None;
        let mut of_refusing_fit = None;
        for part in training.parts.values() {
            if self.saved_fit.zip(part.resumed_fit).is_none_or(|(saved, resumed)| saved == resumed) {
                of_saved_fit = of_saved_fit.max(part.resumed_step);
            } else if part.has_not_loaded() {
                of_refusing_fit = of_refusing_fit.max(part.resumed_step);
            }
        }
        self.resumed_step = of_saved_fit.or(self.resumed_step).or(of_refusing_fit);
    }

    /// Returns true if the training has begun before the step of its save. The cluster does not know how much run time
    /// lies between the two.
    pub fn has_fallen_back(&self) -> bool {
        self.saved.zip(self.resumed_step).is_some_and(|(save, resumed_step)| resumed_step < save.step)
    }

    /// Returns true if the training continues from the step at which it was stopped.
    pub fn loses_nothing(&self) -> bool {
        self.is_complete && !self.has_fallen_back()
    }

    /// Returns the run time that is lost at most by a job that starts again after `ran_s`.
    pub(crate) fn lost_s(&self, ran_s: u64) -> u64 {
        match self.saved {
            _ if self.loses_nothing() => 0,
            Some(save) if !self.has_fallen_back() => ran_s.saturating_sub(save.ran_s),
            _ => ran_s,
        }
    }

    /// Returns a clause with [`Self::why_unsaved`].
    pub fn describe_failure(&self) -> Option<String> {
        Some(format!("the last save of its {} failed: {}", self.kind.noun(), self.why_unsaved.as_ref()?))
    }

    /// Returns a clause such as "its training was saved at step 1200".
    pub fn describe(&self) -> String {
        let fit = self.kind.noun();
        let at = |step| self.kind.step(step);
        match (self.saved, self.resumed_step) {
            (Some(save), Some(step)) if step < save.step => {
                let verb = if step == 0 { "began" } else { "resumed" };
                format!("its {fit} {verb} at {} although it was saved at {}", at(step), at(save.step))
            }
            (Some(save), _) if save.fits > 1 => {
                format!("its {} {fit}s were saved, the earliest at {}", save.fits, at(save.step))
            }
            (Some(save), Some(step)) if step > save.step => format!("its {fit} resumed at {}", at(step)),
            (Some(save), _) => format!("its {fit} was saved at {}", at(save.step)),
            (None, Some(0)) => format!("its {fit} began at {}", at(0)),
            (None, Some(step)) => format!("its {fit} resumed at {}", at(step)),
            (None, None) => format!("no save of its {fit} was reported"),
        }
    }
}
