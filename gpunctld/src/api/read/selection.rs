//! The conditions on a job that `squeue` and `sacct` have in common.

use std::collections::BTreeMap;

use gpun_core::{Shared, State, command::JobRef, job::Job};
use gpun_proto::decode;

use crate::{api::Error, users::UserDirectory};

/// Conditions that a job has to meet, all of them. An empty list sets no condition.
pub(super) struct Selection {
    pub jobs: Vec<JobRef>,
    /// `None` means any user. The map is empty if only unknown users were named. An id that has a name now selects
    /// only that person's jobs.
    pub uids: Option<BTreeMap<u32, Option<String>>>,
    state: State,
    pub unknown_users: Vec<String>,
    names: Vec<String>,
    accounts: Vec<String>,
}

impl Selection {
    /// Builds the selection from the fields of a request. `jobs` holds encoded [`JobRef`]s.
    pub(super) fn new(
        jobs: &[Vec<u8>],
        user_names: &[String],
        names: &[String],
        accounts: &[String],
        users: &UserDirectory,
        state: &State,
    ) -> Result<Self, Error> {
        let jobs = jobs.iter().map(|job| decode(job).map_err(Error::unreadable)).collect::<Result<_, _>>()?;
        let mut uids = BTreeMap::new();
        let mut unknown_users = Vec::new();
        for name in user_names {
            if let Some(uid) = users.uid_of_user(name) {
                uids.insert(uid, users.name_of(uid));
            } else {
                unknown_users.push(name.clone());
            }
        }
        let uids = if user_names.is_empty() { None } else { Some(uids) };
        Ok(Self { jobs, uids, state: state.clone(), unknown_users, names: names.to_vec(), accounts: accounts.to_vec() })
    }

    /// Returns the jobs in the state that [`Selection::jobs`] names, or all if it is empty.
    pub(super) fn candidates<'a>(&self, state: &'a State) -> Box<dyn Iterator<Item = &'a Shared<Job>> + 'a> {
        if self.jobs.is_empty() { Box::new(state.jobs()) } else { Box::new(state.jobs_meant(&self.jobs).into_iter()) }
    }

    fn user_matches(&self, job: &Job) -> bool {
        let Some(uids) = &self.uids else { return true };
        let Some(name) = uids.get(&job.owner.uid) else { return false };
        name.as_ref().is_none_or(|name| self.state.is_job_of(job.owner.uid, name, job))
    }

    /// Returns whether the job's user, name and account match.
    pub(super) fn matches(&self, job: &Job) -> bool {
        if !self.user_matches(job) {
            return false;
        }
        // Reading each job's request is most of the cost of a long queue, so avoid it if possible.
        if self.names.is_empty() && self.accounts.is_empty() {
            return true;
        }
        is_listed(&self.names, &job.spec.name)
            && is_listed(&self.accounts, job.spec.account.as_deref().unwrap_or_default())
    }
}

/// Returns whether the list contains the value or is empty.
pub(super) fn is_listed(list: &[String], value: &str) -> bool {
    list.is_empty() || list.iter().any(|listed| listed == value)
}
