//! A job that had to leave its node: why, and what that costs it. Its owner, its output and the history all say it from here.

use minicbor::{Decode, Encode};

use crate::{Attempt, Digest, NodeId, State, TimeMs, job::Job};

/// Most characters of what a node says.
const DETAIL_MAX: usize = 512;

/// How a job's next run begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(index_only)]
pub enum Course {
    /// From its beginning.
    #[n(0)]
    #[default]
    StartsAgain,
    /// From a checkpoint after which it had run on.
    #[n(1)]
    GoesBack,
    /// Where it was.
    #[n(2)]
    Continues,
}

/// Says how well the loss of a job that starts again is known. The cluster does not see what a program saves in its own files.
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
    /// The job has turned checkpoints off or asks for a warning, as one does that saves its work itself. No figure is reported.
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
    /// What happened, such as "its node was lost".
    #[n(1)]
    pub why: String,
    /// What its node said of it; may be empty.
    #[n(2)]
    pub detail: String,
    /// How the attempt after it begins.
    #[n(3)]
    pub course: Course,
    /// The work that is done again, in seconds.
    #[n(4)]
    pub lost_s: u64,
    /// How far the job had come, over all nodes, in seconds.
    #[n(5)]
    pub ran_s: u64,
    /// The checkpoint after which it has not run.
    #[n(6)]
    pub latest: Option<Digest>,
    /// Where its processes started.
    #[n(7)]
    pub first_node: Option<NodeId>,
    /// Where a restore has failed since it last ran.
    #[cbor(n(8), default, skip_if = "Vec::is_empty")]
    pub failed_on: Vec<NodeId>,
    /// The number of its next step: files are named by these.
    #[n(9)]
    pub next_step: u32,
    /// The meaning of `lost_s` if the job starts again.
    #[cbor(n(10), default, skip_if = "Loss::is_whole")]
    pub loss: Loss,
}

impl Move {
    /// What happened, with the node's words.
    pub fn cause(&self) -> String {
        if self.detail.is_empty() { self.why.clone() } else { format!("{}: {}", self.why, self.detail) }
    }

    /// What the job does, as in "Job 7 starts again on n2"; `place` is ` on n2`, or empty.
    pub fn outcome(&self, place: &str) -> String {
        let lost_s = self.lost_s;
        match (self.course, self.lost_work()) {
            (Course::Continues, _) => format!("continues{place} where it was"),
            (Course::GoesBack, _) => format!("goes back {lost_s} s to a checkpoint{place}"),
            (Course::StartsAgain, Some(lost)) => format!("starts again{place} from its beginning, {lost}"),
            (Course::StartsAgain, None) => format!("starts again{place}"),
        }
    }

    /// The work that is lost, in words; `None` if that is not known.
    fn lost_work(&self) -> Option<String> {
        match (self.course, self.loss) {
            (Course::StartsAgain, Loss::Unknown) => None,
            (Course::StartsAgain, Loss::AtMost) => Some(format!("up to {} s of its work lost", self.lost_s)),
            _ => Some(format!("{} s of its work lost", self.lost_s)),
        }
    }

    /// As the history has it.
    pub fn summary(&self) -> String {
        let next = match self.course {
            Course::Continues => "it continues where it was",
            Course::GoesBack => "it goes back to a checkpoint",
            Course::StartsAgain => "it starts again from its beginning",
        };
        let detail = if self.detail.is_empty() { String::new() } else { format!(": {}", self.detail) };
        match self.lost_work() {
            Some(lost) => format!("{}; {lost}; {next}{detail}", self.why),
            None => format!("{}; it starts again{detail}", self.why),
        }
    }
}

/// What an attempt did to the job's progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Left {
    /// It ran, and is in the job's last checkpoint.
    Saved,
    /// It may have run since any checkpoint.
    Unsaved,
    /// It could not be restored on this node.
    NotRestored(NodeId),
}

impl State {
    /// Returns how well the loss of a running job is known if it starts again.
    pub(crate) fn loss_of(&self, job: &Job) -> Loss {
        let of_partition = job.run.as_ref().and_then(|run| self.partition(&run.partition)?.checkpoint);
        let saves_itself = job.spec.checkpoint.or(of_partition).is_some_and(|wanted| wanted.by_itself);
        if saves_itself || job.spec.warn.is_some() { Loss::Unknown } else { Loss::AtMost }
    }
}

impl Job {
    /// True if it waits to be restored, or soon will.
    pub fn is_moving(&self) -> bool {
        self.checkpoint.is_some() && !self.state.is_final() && (self.run.is_none() || self.end_order.is_some())
    }

    /// True if its next run begins where the last one ended.
    pub fn continues(&self) -> bool {
        self.moved.as_ref().is_some_and(|moved| moved.course == Course::Continues)
    }

    /// Notes why the attempt that `ran` has ends. The job's checkpoints are those that it keeps.
    pub(crate) fn note_move(&mut self, ran: &Self, left: Left, (why, detail): (&str, &str), now: TimeMs) {
        let Some(run) = &ran.run else { return };
        let before = self.moved.take().filter(|_| run.resumed_s.is_some()).unwrap_or_default();
        let this_s = run.launched.map(|since| run.script_end().unwrap_or(now).since_s(since));
        let this_s = this_s.map(|this_s| this_s.saturating_sub(ran.suspended_ms(now) / 1000));
        let resumed_s = run.resumed_s.unwrap_or(0);
        let ran_s = this_s.map_or(before.ran_s.max(resumed_s), |this_s| resumed_s.saturating_add(this_s));
        let (latest, failed_on) = match left {
            Left::Saved => (self.checkpoint.as_ref().map(|saved| saved.manifest), Vec::new()),
            Left::Unsaved => (None, Vec::new()),
            Left::NotRestored(node) => (before.latest, [before.failed_on, vec![node]].concat()),
        };
        self.moved = Some(Box::new(Move {
            attempt: ran.attempt,
            why: why.to_owned(),
            detail: detail.chars().take(DETAIL_MAX).collect(),
            ran_s,
            latest,
            first_node: if run.resumed_s.is_some() { before.first_node } else { run.script_node() },
            failed_on,
            ..Move::default()
        }));
        self.settle_move();
    }

    /// Finds how the next run begins, from the checkpoint that the job has now.
    pub(crate) fn settle_move(&mut self) {
        let Some(moved) = &mut self.moved else { return };
        (moved.course, moved.lost_s) = match &self.checkpoint {
            Some(saved) if Some(saved.manifest) == moved.latest => (Course::Continues, 0),
            Some(saved) => (Course::GoesBack, moved.ran_s.saturating_sub(saved.ran_s)),
            None => (Course::StartsAgain, moved.ran_s),
        };
        if self.checkpoint.is_none() {
            moved.failed_on.clear();
        }
    }
}
