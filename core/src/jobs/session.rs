//! Sessions, which are jobs in which a person works interactively.
//!
//! An idle session is put to sleep: it is saved, leaves its node and is held until its user returns. A session's user
//! can also ask for more time, which [`State::against_limit`] checks.

use minicbor::{Decode, Encode};

use crate::{
    JobId, State, TimeLimit, TimeMs,
    accounting::ExceededLimit,
    job::{Job, JobState},
    reservation::ReservationFlag,
    savable::Unsavable,
    version,
};

/// The default of [`crate::settings::Settings::session_idle_s`].
pub const IDLE_S: u64 = 2 * 3600;

/// The progress of putting an idle session to sleep.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum Sleep {
    /// The node has been told to save the session. A new step cancels that.
    #[n(0)]
    Falling,
    /// The session is saved and held. A release wakes it.
    #[n(1)]
    Asleep,
}

/// The reason why a job cannot get a longer time limit.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Obstacle {
    /// This partition does not allow the limit, or accepts no submissions.
    #[n(0)]
    Partition(#[n(0)] String),
    /// A limit of the job's account or quality of service would be exceeded.
    #[n(1)]
    Policy(#[n(0)] ExceededLimit),
    /// Another reservation begins on this node.
    #[n(2)]
    Reserved(#[n(0)] String),
    /// The job's own reservation ends too early.
    #[n(3)]
    ReservationEnds,
    /// This node's lending terms do not allow it, or the node is drained or taken back.
    #[n(4)]
    Owner(#[n(0)] String),
    /// This pending job would start later.
    #[n(5)]
    Waiting(#[n(0)] JobId),
}

impl Obstacle {
    /// The id in [`Self::Waiting`] of a job that the caller may not see.
    pub const HIDDEN_JOB: JobId = JobId(0);
}

/// The location of a step, for a client that follows it from node to node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Whereabouts {
    /// The step is in the checkpoint of a job that is waiting for a node.
    Waits,
    /// The job no longer exists, or goes back, so that the step would repeat output that the client has received.
    Lost,
    /// The step is among the job's live steps, if it still exists.
    AsListed,
}

/// Returns the location of a step. `job` is `None` if the job no longer exists.
pub fn whereabouts(job: Option<&Job>, step: u32) -> Whereabouts {
    let Some(job) = job else { return Whereabouts::Lost };
    let is_saved = job.checkpoint.as_ref().is_some_and(|saved| saved.steps.contains(&step));
    if job.is_moving() && job.continues() && is_saved {
        Whereabouts::Waits
    } else if job.moved.is_some() && !job.continues() && job.run.is_none() {
        Whereabouts::Lost
    } else {
        Whereabouts::AsListed
    }
}

impl Job {
    /// Returns true while the session is saved and waits for its user to return.
    pub fn is_asleep(&self) -> bool {
        self.sleep == Some(Sleep::Asleep) && self.state == JobState::Pending
    }

    /// Returns when the run reaches its limit. Unlike [`Job::limit_end`], this counts the run time before a restore.
    pub fn runs_until(&self) -> Option<TimeMs> {
        let before_s = self.run.as_ref()?.resumed_s.unwrap_or(0);
        Some(TimeMs(self.limit_end()?.0.saturating_sub(before_s.saturating_mul(1000))))
    }
}

impl State {
    /// Returns the time limit with which [`Job::runs_until`] would be `end`, or `None` unless the job is running or
    /// suspended.
    pub(crate) fn limit_to_end_at(&self, job: &Job, end: TimeMs) -> Option<TimeLimit> {
        let since_start = job.limit_to_end_at(end)?;
        let TimeLimit::Seconds(since_start_s) = since_start else { return Some(since_start) };
        if self.entry_version() < version::STRICT_CHANGES {
            return Some(since_start);
        }
        let suspended_s = job.suspension.map_or(0, |suspension| suspension.total_ms / 1000);
        let before_restore_s = job.run.as_ref()?.resumed_s.unwrap_or(0);
        Some(TimeLimit::Seconds(since_start_s.saturating_sub(suspended_s).saturating_add(before_restore_s)))
    }

    /// Returns the idle time after which a job is put to sleep, or `None` if it never is.
    pub fn idle_s(&self, job: &Job) -> Option<u64> {
        let is_running_session = job.spec.session && job.state == JobState::Running && job.end_order.is_none();
        let idle_s = self.settings.session_idle_s.unwrap_or(IDLE_S);
        (is_running_session && idle_s > 0 && self.may_sleep(job)).then_some(idle_s)
    }

    /// Returns true if it is worth trying to save an idle session.
    fn may_sleep(&self, job: &Job) -> bool {
        if self.entry_version() < version::CHECKED_CHANGES {
            // Reports in earlier logs replay by this rule.
            return !job.spec.checkpoint.is_some_and(|wanted| wanted.by_itself);
        }
        let Some(node) = job.run.as_ref().and_then(|run| self.node(run.allocs.first()?.node)) else { return false };
        // An idle session may well have no program on its GPU, so that is worth a try.
        matches!(self.why_unsavable(job, &node.inventory), None | Some(Unsavable::Gpu | Unsavable::LastTryFailed))
    }

    /// Returns a copy of the state in which a job has another time limit, for a trial plan.
    #[must_use]
    pub fn with_limit(&self, id: JobId, limit: TimeLimit) -> Self {
        let mut trial = self.clone();
        if let Some(job) = trial.jobs.get_mut(&id) {
            job.make_mut().time_limit = limit;
        }
        trial
    }

    /// Returns the first obstacle to giving a job this longer limit. The effect on other jobs is not considered.
    pub fn against_limit(&self, job: &Job, limit: TimeLimit) -> Option<Obstacle> {
        if let Some(partition) =
            self.partitions_used_by(job).find(|partition| limit > partition.max_time || !partition.takes_submissions())
        {
            return Some(Obstacle::Partition(partition.name.clone()));
        }
        let longer = Job { time_limit: limit, ..job.clone() };
        if let Some(policy) = self.exceeded_job_limit(&longer) {
            return Some(Obstacle::Policy(policy));
        }
        let run = job.run.as_ref()?;
        let old_end = job.runs_until()?;
        let new_end = longer.runs_until();
        let own_name = job.spec.reservation.as_deref();
        if let Some(own) = own_name.and_then(|name| self.reservation(name))
            && !own.has(ReservationFlag::Flex)
            && new_end.is_none_or(|end| end > own.end)
        {
            return Some(Obstacle::ReservationEnds);
        }
        for alloc in run.held() {
            let Some(node) = self.node(alloc.node) else { continue };
            let mut others = self.reservations().filter(|other| own_name != Some(other.name.as_str()));
            if others.any(|other| other.overlaps(old_end, new_end) && other.nodes.contains(&node.name)) {
                return Some(Obstacle::Reserved(node.name.clone()));
            }
            if node.is_drained() || node.is_left_by(alloc) || self.bar(&node.inventory, &longer, run.placed).is_some() {
                return Some(Obstacle::Owner(node.name.clone()));
            }
        }
        None
    }
}
