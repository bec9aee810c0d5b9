//! The rule of `--exclusive=user`: such a job is never on a node together with a job of another user.
//!
//! A job is on a node for as long as it holds resources there, also while it is suspended or completing.

use crate::{JobId, State, job::Job, node::Node};

/// The properties of a job that decide with which other jobs it may share a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Tenant {
    /// `None` for all users who have no job with `--exclusive=user`. The rule treats them alike, so the planner can
    /// share its searches among them.
    user: Option<u32>,
    is_exclusive: bool,
}

impl Tenant {
    /// Returns true if the job has `--exclusive=user`.
    pub fn is_exclusive(self) -> bool {
        self.is_exclusive
    }

    /// Returns true if the two jobs must not be on the same node.
    pub fn excludes(self, other: Self) -> bool {
        (self.is_exclusive || other.is_exclusive) && self.user != other.user
    }
}

impl State {
    /// Returns true if some job that is not over has `--exclusive=user`.
    pub fn has_exclusive_users(&self) -> bool {
        !self.derived.exclusive_users.is_empty()
    }

    /// Returns a job's tenant. It can be compared only with others from the same state.
    pub fn tenant_of(&self, job: &Job) -> Tenant {
        if !self.has_exclusive_users() {
            return Tenant::default();
        }
        let uid = job.owner.uid;
        let mut exclusive_jobs = self.derived.exclusive_users.range((uid, JobId(0))..=(uid, JobId(u32::MAX)));
        Tenant { user: exclusive_jobs.next().map(|_| uid), is_exclusive: job.spec.exclusive_user }
    }

    /// Returns true if a job on `node` must not be there together with `job`.
    pub(crate) fn is_excluded_from(&self, job: &Job, node: &Node) -> bool {
        if !self.has_exclusive_users() {
            return false;
        }
        let tenant = self.tenant_of(job);
        node.taken.jobs.iter().filter_map(|id| self.job(*id)).any(|other| tenant.excludes(self.tenant_of(other)))
    }
}
