//! Records why a job had to leave its node, and how much work that cost it.
//!
//! When an attempt ends that way, the job gets a [`Move`]. The messages to its user, the note in its output and the
//! history are all made from that record. The job's checkpoint then decides how its next run begins:
//!
//! | the job's checkpoint | [`Course`] | lost work |
//! | --- | --- | --- |
//! | was taken when the attempt ended | `Continues` | none |
//! | is older | `GoesBack` | the run time since the checkpoint |
//! | does not exist, or is outdated by the job's own files | `StartsAgain` | the whole run time, but see [`Loss`] |
//!
//! A job that starts again from a saved training loses only the run time since that save. See [`MovedTraining`].
//!
//! A move must not end worse than a requeue would have. The cluster cannot see whether a move has broken a program, so a
//! script that fails within [`FRAGILE_S`] of its restore starts again. That run is not restored, so its result counts.

use minicbor::{Decode, Encode};

use crate::{
    Attempt, Digest, NodeId, State, TimeMs,
    command::{EndKind, PartEndReport},
    job::Job,
    own_files::OwnFiles,
    run::Run,
    spare::Spare,
    training::MovedTraining,
    version,
};

/// The most characters of [`Move::detail`].
const DETAIL_MAX: usize = 512;

/// The beginning of a node's explanation if a saved job could not be put on its GPUs, after its dump or at a restore.
pub const NOT_BACK_ON_GPU: &str = "it could not return to its GPU";

/// The beginning of a node's explanation if a process of a restore was killed.
pub const RESTORE_INTERRUPTED: &str = "its restore was interrupted";

/// The beginning of a node's explanation if it has sent a job away for lack of disk space.
pub const DISK_IS_FULL: &str = "the node's disk is full";

/// Words in a node's explanation if it has killed a job for what that wrote to its disk.
pub const PRIVATE_FOLDERS: &str = "its private folders";

/// What a node knows about the end of a part beyond its [`EndKind`], as far as that decides what becomes of the job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum PartEndCause {
    #[n(0)]
    Other,
    /// See [`NOT_BACK_ON_GPU`].
    #[n(1)]
    NotBackOnGpu,
    /// See [`RESTORE_INTERRUPTED`].
    #[n(2)]
    RestoreInterrupted,
    /// See [`DISK_IS_FULL`].
    #[n(3)]
    DiskFull,
    /// See [`PRIVATE_FOLDERS`].
    #[n(4)]
    OverDiskLimit,
}

impl PartEndCause {
    /// Derives the cause from the explanation of a node or a supervisor from before 0.6.
    fn from_text(text: &str, was_killed: bool) -> Self {
        if was_killed && text.contains(PRIVATE_FOLDERS) {
            return Self::OverDiskLimit;
        }
        [
            (NOT_BACK_ON_GPU, Self::NotBackOnGpu),
            (RESTORE_INTERRUPTED, Self::RestoreInterrupted),
            (DISK_IS_FULL, Self::DiskFull),
        ]
        .into_iter()
        .find(|(beginning, _)| text.starts_with(beginning))
        .map_or(Self::Other, |(_, cause)| cause)
    }
}

impl PartEndReport {
    pub(crate) fn end_cause(&self) -> PartEndCause {
        let was_killed = self.how == EndKind::Exited && self.exit.signal > 0;
        self.cause.unwrap_or_else(|| PartEndCause::from_text(self.text.as_deref().unwrap_or_default(), was_killed))
    }
}

/// For this many seconds after a restore, a job's failure is attributed to the move. A longer time would repeat more
/// jobs that fail for reasons of their own.
pub const FRAGILE_S: u64 = 60;

/// The explanation of a failure within [`FRAGILE_S`]. It is stored, so a change needs a new version of entries.
pub const MOVE_IS_LIKELY_CAUSE: &str = "the move is the likely cause, as it pauses a job and resets its connections to \
                                        the outside; submit such a job with --requeue --checkpoint=none";

/// The point from which a job's next run begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(index_only)]
pub enum Course {
    /// The job starts from its beginning.
    #[n(0)]
    #[default]
    StartsAgain,
    /// The job goes back to a checkpoint, and repeats the work that it did after that.
    #[n(1)]
    GoesBack,
    /// The job continues exactly where it stopped.
    #[n(2)]
    Continues,
}

/// Says how well the loss of a job that starts again is known. The cluster does not see what a program saves in its own
/// files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(index_only)]
pub enum Loss {
    /// Entries before [`crate::version::DEPARTURES`] count all of [`Move::lost_s`] as lost.
    #[n(0)]
    #[default]
    Whole,
    /// [`Move::lost_s`] is an upper bound.
    #[n(1)]
    AtMost,
    /// The job has turned checkpoints off, asks for a warning or has used its own files as a save, so it probably saves its
    /// own work. Or its training has begun before its last save. No figure is reported.
    #[n(2)]
    Unknown,
}

impl Loss {
    fn is_whole(&self) -> bool {
        *self == Self::Whole
    }
}

/// The last time that a job had to leave its node, or could not be restored on one.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Move {
    /// The attempt that ended.
    #[n(0)]
    pub attempt: Attempt,
    /// The cause in words, such as "its node was lost".
    #[n(1)]
    pub why: String,
    /// The node's own explanation, which may be empty.
    #[n(2)]
    pub detail: String,
    #[n(3)]
    pub course: Course,
    /// The run time that the job must repeat. It includes pauses for dumps, so the lost work may be less.
    #[n(4)]
    pub lost_s: u64,
    /// The job's run time so far, including the runs that it continued.
    #[n(5)]
    pub ran_s: u64,
    /// The manifest of the checkpoint that holds all of the job's work, if there is such a checkpoint.
    #[n(6)]
    pub latest: Option<Digest>,
    /// The node on which the job's processes first started.
    ///
    /// A restored job keeps that host name, so later nodes must make it resolve to themselves.
    #[n(7)]
    pub first_node: Option<NodeId>,
    /// The nodes on which a restore has failed since the job last ran.
    ///
    /// The planner avoids them if other nodes could run the job.
    #[cbor(n(8), default, skip_if = "Vec::is_empty")]
    pub failed_on: Vec<NodeId>,
    /// The number of the job's next step. It is kept because output files are named by step numbers.
    #[n(9)]
    pub next_step: u32,
    /// The meaning of `lost_s` if the job starts again.
    #[cbor(n(10), default, skip_if = "Loss::is_whole")]
    pub loss: Loss,
    /// Set for a job with `--checkpoint=training`.
    #[n(11)]
    pub training: Option<MovedTraining>,
    /// The cause that `detail` explains, if the node has named one.
    #[n(12)]
    pub detail_cause: Option<PartEndCause>,
    /// The other machines when the job left its own. Only a rehearsal has them counted.
    #[n(13)]
    pub machines: Option<MachineCounts>,
    /// When the controller learnt that the job leaves its node. `None` under earlier versions.
    #[n(14)]
    pub left: Option<TimeMs>,
    #[cbor(n(15), default, skip_if = "OwnFiles::is_empty")]
    pub own_files: OwnFiles,
    /// The run time in the job's memory from before its last time limit. No other run time includes it.
    #[cbor(n(16), default, skip_if = "crate::checkpoint::is_zero")]
    pub before_limit_s: u64,
    #[n(17)]
    pub spare: Option<Box<Spare>>,
    /// The manifest of the last spare to which the job has gone back.
    #[n(18)]
    pub went_back_to: Option<Digest>,
}

/// The numbers of machines to which a job could move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct MachineCounts {
    #[n(0)]
    pub can_run: u32,
    /// Those of them that could restore its checkpoint.
    #[n(1)]
    pub can_restore: u32,
}

/// Says whether a job that is saved may have to start again, on a machine that cannot restore it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RestartRisk {
    None,
    /// Other machines could restore it, but may be busy.
    Possible,
    Likely,
}

impl MachineCounts {
    /// Returns true if some machine could only start the job again.
    pub fn are_unlike(self) -> bool {
        self.can_restore < self.can_run
    }
}

impl Move {
    pub(crate) fn is_for_full_disk(&self) -> bool {
        self.detail_cause.unwrap_or_else(|| PartEndCause::from_text(&self.detail, false)) == PartEndCause::DiskFull
    }

    /// Returns the cause, followed by the node's explanation if there is one.
    pub fn cause(&self) -> String {
        if self.detail.is_empty() { self.why.clone() } else { format!("{}: {}", self.why, self.detail) }
    }

    /// Returns the rest of a sentence such as "Job 7 starts again on n2". `place` is ` on n2`, or empty.
    pub fn outcome(&self, place: &str) -> String {
        if let Some(training) = self.training_outcome() {
            return format!("starts again{place}, and {training}");
        }
        let lost_s = self.lost_s;
        match (self.course, self.lost_work()) {
            (Course::Continues, _) => format!("continues{place} where it was"),
            (Course::GoesBack, _) => format!("goes back up to {lost_s} s to a checkpoint{place}"),
            (Course::StartsAgain, Some(lost)) => format!("starts again{place} from its beginning, {lost}"),
            (Course::StartsAgain, None) => format!("starts again{place}"),
        }
    }

    /// Returns the record of the job's training if the job starts again.
    fn restarted_training(&self) -> Option<&MovedTraining> {
        if self.course == Course::StartsAgain { self.training.as_ref() } else { None }
    }

    /// Counts the lost work of a job that starts again from the save of its training, if it has that option.
    pub(crate) fn update_loss_of_training(&mut self) {
        let Some(training) = self.restarted_training() else { return };
        let loss = if training.has_fallen_back() { Loss::Unknown } else { Loss::AtMost };
        self.lost_s = training.lost_s(self.ran_s);
        self.loss = loss;
    }

    /// Returns what became of the training of a job that starts again, with the lost work if there is a known amount.
    fn training_outcome(&self) -> Option<String> {
        let training = self.restarted_training()?;
        let clause = training.describe();
        match self.lost_work() {
            Some(lost) if !training.loses_nothing() => Some(format!("{clause}, {lost}")),
            _ => Some(clause),
        }
    }

    /// Returns the lost work in words, or `None` if it is not known.
    fn lost_work(&self) -> Option<String> {
        match (self.course, self.loss) {
            (Course::StartsAgain, Loss::Unknown) => None,
            (Course::StartsAgain, Loss::AtMost) => Some(format!("up to {} s of its work lost", self.lost_s)),
            _ => Some(format!("{} s of its work lost", self.lost_s)),
        }
    }

    /// Returns the text for the history.
    pub fn summary(&self) -> String {
        self.summary_with("", version::FAST_MOVES)
    }

    /// Returns the text for the history, with the clause of [`Job::alternative_to_restore`].
    pub(crate) fn summary_with(&self, alternative: &str, entry_version: u16) -> String {
        let next = match self.course {
            Course::Continues => "it continues where it was",
            Course::GoesBack => "it goes back to a checkpoint",
            Course::StartsAgain => "it starts again from its beginning",
        };
        let detail = if self.detail.is_empty() { String::new() } else { format!(": {}", self.detail) };
        // The next restore may fail too, so this promises nothing.
        if !self.failed_on.is_empty() && entry_version >= version::RETRIED_RESTORES {
            let source = match self.course {
                Course::GoesBack => format!(" from a checkpoint that lacks up to {} s of its work", self.lost_s),
                _ => String::new(),
            };
            return format!("{}; it tries another restore{source}{alternative}{detail}", self.why);
        }
        if let Some(training) = self.training_outcome() {
            // The node's explanation is about the job's memory, and matters less than the reason of a failed save.
            return match self.training.as_ref().and_then(|training| training.why_unsaved.as_ref()) {
                Some(why) => format!("{}; it starts again, and {training}; its last save failed: {why}", self.why),
                None => format!("{}; it starts again, and {training}{detail}", self.why),
            };
        }
        let is_upper_bound = self.course == Course::GoesBack && entry_version >= version::FAST_MOVES;
        let bound = if is_upper_bound { "up to " } else { "" };
        match self.lost_work() {
            Some(lost) => format!("{}; {bound}{lost}; {next}{alternative}{detail}", self.why),
            None => format!("{}; it starts again{detail}", self.why),
        }
    }
}

/// The state in which an attempt left the job's progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProgressAtExit {
    /// All progress is in the job's last checkpoint.
    Saved,
    /// The job may have run since its last checkpoint.
    Unsaved,
    /// The job could not be restored on this node, and made no progress.
    NotRestored(NodeId),
}

impl State {
    /// Returns how well the loss of a running job is known if it starts again.
    pub(crate) fn loss_of(&self, job: &Job) -> Loss {
        let of_partition = job.run.as_ref().and_then(|run| self.partition(&run.partition)?.checkpoint);
        let saves_itself = job.spec.checkpoint.or(of_partition).is_some_and(|wanted| wanted.by_itself);
        let has_newer_files = job.checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.is_outdated);
        if saves_itself || has_newer_files || job.spec.warn.is_some() { Loss::Unknown } else { Loss::AtMost }
    }
}

impl Job {
    /// Returns true if the job has a checkpoint, and is waiting to be restored or is leaving its node for that.
    pub fn is_moving(&self) -> bool {
        self.checkpoint.is_some() && !self.state.is_final() && (self.run.is_none() || self.end_order.is_some())
    }

    /// Returns true if the job's next run begins exactly where the last one ended.
    pub fn continues(&self) -> bool {
        self.moved.as_ref().is_some_and(|moved| moved.course == Course::Continues)
    }

    /// Returns true if the job's run was restored, and has lasted for less than [`FRAGILE_S`].
    pub(crate) fn is_freshly_restored(&self, now: TimeMs) -> bool {
        let Some(run) = &self.run else { return false };
        run.resumed_s.is_some() && self.run_time_s(run, now).unwrap_or(0) < FRAGILE_S
    }

    /// Records why an attempt ends. `ran` is the job as it was during that attempt.
    ///
    /// `self` must already have the checkpoints that the job keeps. One that is outdated is dropped here.
    pub(crate) fn note_move(&mut self, ran: &Self, left: ProgressAtExit, (why, detail): (&str, &str), now: TimeMs) {
        let Some(run) = &ran.run else { return };
        if self.may_requeue() {
            self.checkpoint.take_if(|checkpoint| checkpoint.is_outdated);
        }
        let was_restored = run.resumed_s.is_some();
        let mut last = self.moved.take().unwrap_or_default();
        let (own_files, went_back_to) = (last.own_files, last.went_back_to);
        let spare = last.spare.take().filter(|spare| now < spare.until && !last.own_files.has_resumed);
        // A run that started from the beginning inherits nothing else from the move before it.
        let previous = if was_restored { *last } else { Move::default() };
        let ran_s = ran.run_time_since_start_s(now).unwrap_or(previous.ran_s.max(run.resumed_s.unwrap_or(0)));
        let (latest, failed_on) = match left {
            ProgressAtExit::Saved => (self.checkpoint.as_ref().map(|checkpoint| checkpoint.manifest), Vec::new()),
            ProgressAtExit::Unsaved => (None, Vec::new()),
            ProgressAtExit::NotRestored(node) => (previous.latest, [previous.failed_on, vec![node]].concat()),
        };
        self.moved = Some(Box::new(Move {
            attempt: ran.attempt,
            why: why.to_owned(),
            detail: detail.chars().take(DETAIL_MAX).collect(),
            ran_s,
            latest,
            first_node: if was_restored { previous.first_node } else { run.script_node() },
            failed_on,
            // A run that was not restored has not changed the training.
            training: if matches!(left, ProgressAtExit::NotRestored(_)) { previous.training } else { None },
            own_files,
            before_limit_s: previous.before_limit_s,
            spare,
            went_back_to,
            ..Move::default()
        }));
        self.update_course();
    }

    /// Returns the run time since the job's script last started, with that of the runs which it has continued.
    pub fn run_time_since_start_s(&self, now: TimeMs) -> Option<u64> {
        let run = self.run.as_ref()?;
        Some(self.run_time_s(run, now)?.saturating_add(run.resumed_s.unwrap_or(0)))
    }

    /// Returns the duration of the job's `run` without suspensions, or `None` if the run was never launched.
    pub(crate) fn run_time_s(&self, run: &Run, now: TimeMs) -> Option<u64> {
        let elapsed_s = run.script_end().unwrap_or(now).since_s(run.launched?);
        Some(elapsed_s.saturating_sub(self.suspended_ms(now) / 1000))
    }

    /// Updates the course and the lost work of the last move from the job's current checkpoint.
    pub(crate) fn update_course(&mut self) {
        let Some(moved) = &mut self.moved else { return };
        (moved.course, moved.lost_s) = match &self.checkpoint {
            Some(checkpoint) if Some(checkpoint.manifest) == moved.latest => (Course::Continues, 0),
            Some(checkpoint) => (Course::GoesBack, moved.ran_s.saturating_sub(checkpoint.ran_s)),
            None => (Course::StartsAgain, moved.ran_s.saturating_add(moved.before_limit_s)),
        };
        moved.update_loss_of_training();
        if self.checkpoint.is_none() {
            moved.failed_on.clear();
        }
    }
}
