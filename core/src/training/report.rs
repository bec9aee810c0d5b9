//! A node's reports about the trainings in its part of a job, and the controller's orders for them.
//!
//! A *fit* is one training loop, whose ranks may run on several nodes. A node reports only what ranks have answered.

use std::fmt;

use minicbor::{Decode, Encode};

use super::{Comparison, FitKind, MapProgress, SpoolProgress};
use crate::MemoryMib;

/// The most characters that are kept of [`TrainingProblem::reason`].
pub const REASON_MAX: usize = 256;

/// The most entries that are kept of [`FitNeeds::rank_counts`].
pub const RANK_COUNTS_MAX: usize = 64;

/// A digest of a fit's name, which is the same on all nodes and in all attempts. The steps of different fits cannot be
/// compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct FitId(#[n(0)] pub u32);

impl FitId {
    pub fn of(name: &str) -> Self {
        Self(super::digest_of(name.bytes().map(u64::from)))
    }
}

/// A committed save: all ranks of the fits have written their state. That of a sealed job is also in the depot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct TrainingSave {
    /// The step at which the fit was saved. Of several fits it is the lowest.
    #[n(0)]
    pub step: u64,
    /// The number of fits that were saved.
    #[n(1)]
    pub fits: u32,
    /// The run time until the save, without suspensions. A node reports that of its own part, and the controller adds
    /// the earlier runs that this one continues from memory.
    #[n(2)]
    pub ran_s: u64,
    #[n(3)]
    pub bytes: u64,
    /// The duration of the save, from which the interval of periodic saves is computed.
    #[n(4)]
    pub took_ms: u64,
}

impl TrainingSave {
    /// Returns true if both describe one save. The controller's conversion of the run time may differ between reports.
    pub(crate) fn is_same_as(self, other: Self) -> bool {
        Self { ran_s: other.ran_s, ..self } == other
    }
}

impl fmt::Display for TrainingSave {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "step {}", self.step)
    }
}

/// The kind of a [`TrainingProblem`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum ProblemKind {
    /// The last save has failed, or was not answered in time.
    #[n(0)]
    SaveFailed,
    /// The package does not attach to this version or strategy of a framework.
    #[n(1)]
    Declined,
    /// A fit began at step 0 although something was saved.
    #[n(2)]
    NotLoaded,
    /// A fit has loaded its save, but that lacks something which its loop carries from step to step.
    #[n(3)]
    Incomplete,
}

/// The reason why a training is not saved or has not resumed.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct TrainingProblem {
    #[n(0)]
    pub kind: ProblemKind,
    /// The words of the job or of its node, without control characters.
    #[n(1)]
    pub reason: String,
}

/// The answer of a part's fits to the request to save and leave.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum LeaveAnswer {
    /// No fit is live on this node.
    #[n(0)]
    NoFit,
    /// Every live fit has committed a save, and its ranks wait.
    #[n(1)]
    Saved,
    /// A fit has failed to save, or has not answered in time. [`PartTraining::problem`] says which.
    #[n(2)]
    Unsaved,
}

/// The conditions under which the fits that have saved on one node can resume, in their own words.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct FitNeeds {
    /// The ranks of each fit on all nodes together. 0 means that it is not known.
    #[n(0)]
    pub ranks: u32,
    #[n(1)]
    pub ranks_on_node: u32,
    /// The numbers of ranks with which all fits can resume. They always can with `ranks`.
    #[n(2)]
    pub rank_counts: Vec<u32>,
    /// The major version of CUDA for which the program was built.
    #[n(3)]
    pub cuda_major: Option<u32>,
    /// The lowest and the highest compute capability on which the program runs, with 86 for 8.6.
    #[n(4)]
    pub capabilities: Option<(u32, u32)>,
}

/// The state of the trainings on one node in one attempt. Each report replaces the one before it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct PartTraining {
    /// The number of fits that have a living rank on this node. In the report of the part's end, it is above 0 if a fit
    /// has not reported its own.
    #[cbor(n(0), default)]
    pub live_fits: u32,
    /// The newest save that was committed in this attempt.
    #[n(1)]
    pub saved: Option<TrainingSave>,
    /// The step at which the latest fit of this attempt began, which is 0 if it has loaded nothing. `None` until a fit
    /// has reported it.
    #[n(2)]
    pub resumed_step: Option<u64>,
    /// The longest time between two steps at which a fit could be saved.
    #[n(3)]
    pub step_ms: Option<u64>,
    #[n(4)]
    pub problem: Option<TrainingProblem>,
    /// The value of [`crate::desired::DesiredJob::saves`] for which this part has its answer: saved, failed, or no fit.
    #[cbor(n(5), default)]
    pub answered_saves: u32,
    /// `None` unless the part was asked to leave, and has its answer.
    #[n(6)]
    pub leave: Option<LeaveAnswer>,
    /// The most memory that the job now uses on one of the node's GPUs. The leader fills it in from its readings.
    #[n(7)]
    pub gpu_memory: Option<MemoryMib>,
    /// The fit whose step `saved` names, if that is known.
    #[n(8)]
    pub saved_fit: Option<FitId>,
    /// The fit whose step `resumed_step` is, if that is known.
    #[n(9)]
    pub resumed_fit: Option<FitId>,
    /// `None` before the first save, and from nodes of an earlier version.
    #[n(10)]
    pub needs: Option<Box<FitNeeds>>,
    /// `None` unless the ranks have left their newest save for the node to send.
    #[n(11)]
    pub spool: Option<SpoolProgress>,
    /// The sum of this node's maps. `None` if the latest fits are trainings.
    #[n(12)]
    pub progress: Option<MapProgress>,
    #[n(13)]
    pub comparison: Option<Comparison>,
}

impl PartTraining {
    /// Returns the kind of the latest fits, once one has reported.
    pub(crate) fn kind(&self) -> Option<FitKind> {
        if self.progress.is_some() {
            return Some(FitKind::Map);
        }
        self.has_seen_fit().then_some(FitKind::Training)
    }

    /// Returns true if a fit began without loading what was saved.
    pub(crate) fn has_not_loaded(&self) -> bool {
        self.problem.as_ref().is_some_and(|problem| problem.kind == ProblemKind::NotLoaded)
    }

    /// Bounds what the job may have written, and removes the control characters from the reason of a problem.
    pub(crate) fn sanitize(&mut self) {
        if let Some(needs) = &mut self.needs {
            needs.rank_counts.truncate(RANK_COUNTS_MAX);
        }
        if let Some(problem) = &mut self.problem {
            problem.reason = problem.reason.chars().filter(|letter| !letter.is_control()).take(REASON_MAX).collect();
        }
    }
}

/// How far the trainings of a job with several parts are, once one of its nodes has sent it away.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum TrainingDeparture {
    /// Some part has yet to answer. Each asks its fits to save and leave, and signals nothing before
    /// [`crate::desired::DesiredJob::departs_after_s`] has passed.
    #[n(0)]
    Saving,
    /// All parts have answered, and every live fit is saved. Each part is killed at once.
    #[n(1)]
    Saved,
    /// All parts have answered, but no fit was live or one is not saved. The parts leave as those of any other job do.
    #[n(2)]
    Unsaved,
}

/// The instructions for the trainings of one attempt on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct DesiredTraining {
    /// The time from the part's launch or last save until the next periodic one. 0 means that there are none.
    #[cbor(n(0), default)]
    pub every_s: u64,
    /// Set together with [`crate::desired::DesiredJob::departs_after_s`].
    #[n(1)]
    pub departure: Option<TrainingDeparture>,
    /// At its time limit, the job saves and waits as at a drain. It then goes back to the queue if it has saved.
    #[cbor(n(2), default, skip_if = "std::ops::Not::not")]
    pub returns_at_limit: bool,
    /// The job has only `best`, and may run no training at all. With `returns_at_limit`, its memory is then saved instead.
    #[cbor(n(3), default, skip_if = "std::ops::Not::not")]
    pub is_optional: bool,
    /// Set only with `returns_at_limit`: the job has saved since its script began, perhaps on its previous node.
    #[cbor(n(4), default, skip_if = "std::ops::Not::not")]
    pub has_saved_in_run: bool,
    /// A part has been killed, and reports its end only when it has sent its spool. The others need not wait for that.
    #[cbor(n(5), default, skip_if = "std::ops::Not::not")]
    pub has_killed_part: bool,
}
