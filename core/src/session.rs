//! Sessions: jobs in which a person works. One that is idle is saved and leaves its node, and its user can ask for more time.

use minicbor::{Decode, Encode};

use crate::{
    JobId, State, TimeLimit, TimeMs,
    accounting::Policy,
    job::{Job, JobState},
    reservation::Flag,
    savable::Unsavable,
    version,
};

/// After so many idle seconds a session sleeps, unless the site says otherwise.
pub const IDLE_S: u64 = 2 * 3600;

/// How far an idle session is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum Sleep {
    /// Its node is to save it. A new step calls that off.
    #[n(0)]
    Falling,
    /// It is saved and held. A release wakes it.
    #[n(1)]
    Asleep,
}

/// What keeps a job from having more time.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Obstacle {
    /// The longest limit of this partition.
    #[n(0)]
    Partition(#[n(0)] String),
    /// A limit of its account or its quality of service.
    #[n(1)]
    Policy(#[n(0)] Policy),
    /// A reservation begins on this node.
    #[n(2)]
    Reserved(#[n(0)] String),
    /// Its own reservation ends.
    #[n(3)]
    ReservationEnds,
    /// The terms on which this node is lent, or its drain.
    #[n(4)]
    Owner(#[n(0)] String),
    /// This waiting job would start later.
    #[n(5)]
    Waiting(#[n(0)] JobId),
}

/// Where a step is, for a client that follows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Whereabouts {
    /// In the checkpoint of a job that waits for a node.
    Waits,
    /// Its job is gone, or goes back: the step would say again what the client has heard.
    Lost,
    /// Among the job's live steps, if anywhere.
    AsListed,
}

/// Where a step of that job is.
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
    /// True while it is saved and waits for its user to come back.
    pub fn is_asleep(&self) -> bool {
        self.sleep == Some(Sleep::Asleep) && self.state == JobState::Pending
    }

    /// When its run reaches its limit. Unlike [`Job::limit_end`] this counts what it has run on other nodes.
    pub fn runs_until(&self) -> Option<TimeMs> {
        let before_s = self.run.as_ref()?.resumed_s.unwrap_or(0);
        Some(TimeMs(self.limit_end()?.0.saturating_sub(before_s.saturating_mul(1000))))
    }
}

impl State {
    /// After how many idle seconds a job is put to sleep; none: never.
    pub fn idle_s(&self, job: &Job) -> Option<u64> {
        let is_running_session = job.spec.session && job.state == JobState::Running && job.end_order.is_none();
        let idle_s = self.settings.session_idle_s.unwrap_or(IDLE_S);
        (is_running_session && idle_s > 0 && self.may_sleep(job)).then_some(idle_s)
    }

    fn may_sleep(&self, job: &Job) -> bool {
        if self.entry_version() < version::CHECKED_CHANGES {
            // Reports in earlier logs replay by this rule.
            return !job.spec.checkpoint.is_some_and(|wanted| wanted.by_itself);
        }
        let Some(node) = job.run.as_ref().and_then(|run| self.node(run.allocs.first()?.node)) else { return false };
        // An idle session may well have no program on its GPU, so that is worth a try.
        matches!(self.why_unsavable(job, &node.inventory), None | Some(Unsavable::Gpu | Unsavable::LastTryFailed))
    }

    /// A copy in which a job has another limit, to plan with.
    #[must_use]
    pub fn with_limit(&self, id: JobId, limit: TimeLimit) -> Self {
        let mut trial = self.clone();
        if let Some(job) = trial.jobs.get_mut(&id) {
            job.make_mut().time_limit = limit;
        }
        trial
    }

    /// What stands against a longer limit, apart from other jobs.
    pub fn against_limit(&self, job: &Job, limit: TimeLimit) -> Option<Obstacle> {
        if let Some(partition) =
            self.used_by(job).find(|partition| limit > partition.max_time || !partition.takes_submissions())
        {
            return Some(Obstacle::Partition(partition.name.clone()));
        }
        let longer = Job { time_limit: limit, ..job.clone() };
        if let Some(policy) = self.policy_of_one(&longer) {
            return Some(Obstacle::Policy(policy));
        }
        let (run, from, until) = (job.run.as_ref()?, job.runs_until()?, longer.runs_until());
        let own = job.spec.reservation.as_deref().and_then(|name| self.reservation(name));
        if own.is_some_and(|own| !own.has(Flag::Flex) && until.is_none_or(|until| until > own.end)) {
            return Some(Obstacle::ReservationEnds);
        }
        for alloc in run.held() {
            let Some(node) = self.node(alloc.node) else { continue };
            let others = self.reservations().filter(|one| job.spec.reservation.as_ref() != Some(&one.name));
            if others.filter(|one| one.overlaps(from, until)).any(|one| one.nodes.contains(&node.name)) {
                return Some(Obstacle::Reserved(node.name.clone()));
            }
            if node.is_drained() || node.is_left_by(alloc) || self.bar(&node.inventory, &longer, run.placed).is_some() {
                return Some(Obstacle::Owner(node.name.clone()));
            }
        }
        None
    }
}
