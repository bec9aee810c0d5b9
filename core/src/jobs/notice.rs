//! Notices are letters about events that Slurm does not have.
//!
//! A notice that asks the user to act is written for every job without `--mail-type=NONE`. One about a move takes the
//! place of Slurm's "Requeued", so only a job that asks for that gets it. A job that starts again from its beginning
//! has been requeued in Slurm's sense, and gets Slurm's letters.

use minicbor::{Decode, Encode};

use crate::{
    NodeId, TimeMs,
    job::{EndCause, Hold, Job, JobState},
    moves::Course,
};

/// The subject of a notice. It is not a [`crate::mail::MailEvent`], because earlier clients decode those in every job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum Notice {
    /// The job has left its node, and loses no work.
    #[n(0)]
    Moved,
    /// The job has left its node, and repeats the work since its last checkpoint or its training's last save.
    #[n(1)]
    RolledBack,
    /// The job waits under a hold that its user has not set.
    #[n(2)]
    Held,
    #[n(3)]
    Asleep,
    #[n(4)]
    IdleGpus,
    /// The job's node will end it unless it uses its GPUs.
    #[n(5)]
    IdleGpusEnd,
}

/// A node's warning that a job uses none of its GPUs there. The times are relative, as the node's clock may be wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct IdleGpuReport {
    #[n(0)]
    pub idle_s: u32,
    /// `None` if the node does not end idle jobs.
    #[n(1)]
    pub ends_in_s: Option<u32>,
}

/// An [`IdleGpuReport`] in the log's time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct IdleGpus {
    #[n(0)]
    pub node: NodeId,
    #[n(1)]
    pub since: TimeMs,
    #[n(2)]
    pub ends: Option<TimeMs>,
}

impl Notice {
    /// Returns true if the notice describes the job as it is now.
    pub fn is_true_of(self, job: &Job) -> bool {
        match self {
            Self::Moved | Self::RolledBack => job.move_notice() == Some(self),
            Self::Held => job.state == JobState::Pending && job.ordered_hold() != Hold::None,
            Self::Asleep => job.is_asleep(),
            Self::IdleGpus | Self::IdleGpusEnd => job.idle_gpu_notice() == Some(self),
        }
    }
}

impl Job {
    /// Returns the notice for the job's last move, or `None` if the job has kept nothing of an earlier run.
    pub(crate) fn move_notice(&self) -> Option<Notice> {
        let moved = self.moved.as_ref()?;
        match (moved.course, &moved.training) {
            (Course::Continues, _) => Some(Notice::Moved),
            (Course::GoesBack, _) => Some(Notice::RolledBack),
            (Course::StartsAgain, Some(training)) if training.loses_nothing() => Some(Notice::Moved),
            (Course::StartsAgain, Some(training)) if training.saved.is_some() => Some(Notice::RolledBack),
            (Course::StartsAgain, _) => None,
        }
    }

    /// Returns the hold that the job has or will get at its requeue. That of a sleep does not count.
    pub(crate) fn ordered_hold(&self) -> Hold {
        let cause = self.end_order.map(|order| order.cause);
        match self.hold {
            Hold::None if cause == Some(EndCause::Requeue { hold: true }) => Hold::User,
            Hold::User if self.is_asleep() => Hold::None,
            hold => hold,
        }
    }

    /// Returns the most urgent warning of the running job's nodes.
    pub fn idle_gpus(&self) -> Option<IdleGpus> {
        if self.state != JobState::Running || self.end_order.is_some() {
            return None;
        }
        self.run.as_ref()?.idle_gpus.iter().copied().min_by_key(|idle| (idle.ends.is_none(), idle.ends))
    }

    pub(crate) fn idle_gpu_notice(&self) -> Option<Notice> {
        Some(if self.idle_gpus()?.ends.is_some() { Notice::IdleGpusEnd } else { Notice::IdleGpus })
    }

    /// Returns the run time that the job has kept of its earlier runs, in a checkpoint or a saved training.
    pub fn earlier_run_s(&self) -> u64 {
        let since_script_began_s = match (&self.run, &self.moved) {
            (Some(run), _) => run.resumed_s.unwrap_or(0),
            (None, Some(moved)) if self.checkpoint.is_some() || moved.attempt == self.attempt => {
                moved.ran_s.saturating_sub(moved.lost_s)
            }
            (None, _) => 0,
        };
        since_script_began_s.saturating_add(self.post.trained_s.unwrap_or(0))
    }
}
