//! Sessions, which are jobs in which a person works interactively.
//!
//! An idle session is put to sleep: it is saved, leaves its node and is held until its user returns. A session's user
//! can also ask for more time, which [`State::against_limit`] checks.
//!
//! A session without work or input is *unused*, even while it has connections. It sleeps only if a waiting job can then
//! start: it *gives way* (ADR 0052).

use minicbor::{Decode, Encode};

use crate::{
    JobId, State, TimeLimit, TimeMs,
    accounting::ExceededLimit,
    job::{Job, JobState},
    moves::Move,
    preempt::{SAVE_PATIENCE_S, SAVE_S},
    reservation::ReservationFlag,
    savable::Unsavable,
    version,
};

/// The default of [`crate::settings::Settings::session_idle_s`].
pub(crate) const IDLE_S: u64 = 2 * 3600;

/// The [`crate::settings::Settings::session_yield_s`] that a new cluster's settings begin with.
pub const YIELD_S: u64 = 15 * 60;

/// The [`Move::why`] of every sleep. It is stored, so a change needs a new version of entries.
pub(crate) const WHY_SLEPT: &str = "it was idle, and slept";

/// The order to an unused session to give way. It is withdrawn by resetting [`Job::sleep`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct YieldOrder {
    /// The waiting job, until that is placed or the order is withdrawn.
    #[n(0)]
    pub to: Option<JobId>,
    #[n(1)]
    pub since: TimeMs,
}

impl Move {
    /// Returns true if the job is a session that left its node to sleep.
    pub fn is_sleep(&self) -> bool {
        self.why == WHY_SLEPT
    }
}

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

    /// Returns true while the session is being saved for a waiting job.
    pub fn is_giving_way(&self) -> bool {
        self.yielded.is_some() && self.sleep == Some(Sleep::Falling) && self.state == JobState::Running
    }

    /// Returns true if the session has left its node for a waiting job, and sleeps or waits for its next node.
    pub fn gave_way(&self) -> bool {
        self.yielded.is_some() && self.state == JobState::Pending
    }

    /// Returns why the session sleeps, as a clause for its user.
    pub fn sleep_cause(&self) -> &'static str {
        if self.gave_way() { "it was idle while another job waited" } else { "it was idle" }
    }

    /// Returns true if a save that ends the run now was begun for a sleep. An order can be withdrawn too late.
    pub(crate) fn is_saved_for_sleep(&self, now: TimeMs) -> bool {
        let order = self.yielded.as_ref();
        self.sleep.is_some() || order.is_some_and(|order| now < order.since.plus_s(SAVE_S + SAVE_PATIENCE_S))
    }

    pub(crate) fn is_unused(&self) -> bool {
        self.state == JobState::Running && self.run.as_ref().is_some_and(|run| run.is_unused)
    }

    fn is_running_session(&self) -> bool {
        self.spec.session && self.state == JobState::Running && self.end_order.is_none()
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
        let idle_s = self.settings.session_idle_s.unwrap_or(IDLE_S);
        (job.is_running_session() && idle_s > 0 && self.may_sleep(job)).then_some(idle_s)
    }

    /// Returns the unused time after which a job gives way to a waiting one, or `None` if it never does.
    pub fn yield_s(&self, job: &Job) -> Option<u64> {
        let yield_s = self.settings.session_yield_s?;
        (job.is_running_session() && yield_s > 0 && !job.gpu_unsavable && self.may_sleep(job)).then_some(yield_s)
    }

    /// Returns true if a preemption of this job would only put an unused session to sleep.
    pub fn would_give_way(&self, job: &Job) -> bool {
        job.is_unused() && job.sleep.is_none() && !job.returns && self.yield_s(job).is_some()
    }

    /// Returns true if some running session is unused. Those that are giving way count too.
    pub fn has_unused_sessions(&self) -> bool {
        self.settings.session_yield_s.is_some_and(|yield_s| yield_s > 0) && !self.derived.unused_sessions.is_empty()
    }

    /// Returns the sessions that have a [`YieldOrder`].
    pub fn yielded_sessions(&self) -> impl Iterator<Item = &Job> {
        self.derived.yielded.iter().filter_map(|(_, id)| self.job(*id)).map(|job| &**job)
    }

    /// Returns the sessions that were ordered to give way to a job that still waits.
    pub fn sessions_yielding_to(&self, waiting: JobId) -> impl Iterator<Item = &Job> {
        let keys = self.derived.yielded.range((Some(waiting), JobId(0))..=(Some(waiting), JobId(u32::MAX)));
        keys.filter_map(|(_, id)| self.job(*id)).map(|job| &**job)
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
