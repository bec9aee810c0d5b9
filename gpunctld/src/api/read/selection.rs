//! The conditions on a job that `squeue` and `sacct` have in common.

use std::collections::BTreeSet;

use gpun_core::{Shared, State, command::JobRef, job::Job};
use gpun_proto::decode;

use crate::{api::Error, users::UserDirectory};

/// Conditions that a job has to meet, all of them. An empty list sets no condition.
pub struct Selection {
    pub jobs: Vec<JobRef>,
    /// `None` means any user. The set is empty if only unknown users were named.
    pub uids: Option<BTreeSet<u32>>,
    pub unknown_users: Vec<String>,
    names: Vec<String>,
    accounts: Vec<String>,
}

impl Selection {
    /// Builds the selection from the fields of a request. `jobs` holds encoded [`JobRef`]s.
    pub fn new(
        jobs: &[Vec<u8>],
        user_names: &[String],
        names: &[String],
        accounts: &[String],
        users: &UserDirectory,
    ) -> Result<Self, Error> {
        let jobs = jobs.iter().map(|job| decode(job).map_err(Error::unreadable)).collect::<Result<_, _>>()?;
        let mut uids = BTreeSet::new();
        let mut unknown_users = Vec::new();
        for name in user_names {
            if let Some(uid) = users.uid_of_user(name) {
                uids.insert(uid);
            } else {
                unknown_users.push(name.clone());
            }
        }
        let uids = if user_names.is_empty() { None } else { Some(uids) };
        Ok(Self { jobs, uids, unknown_users, names: names.to_vec(), accounts: accounts.to_vec() })
    }

    /// Returns the jobs in the state that [`Selection::jobs`] names, or all if it is empty.
    pub fn candidates<'a>(&self, state: &'a State) -> Box<dyn Iterator<Item = &'a Shared<Job>> + 'a> {
        if self.jobs.is_empty() { Box::new(state.jobs()) } else { Box::new(state.jobs_meant(&self.jobs).into_iter()) }
    }

    /// Returns whether the job's user, name and account match.
    pub fn matches(&self, job: &Job) -> bool {
        if self.uids.as_ref().is_some_and(|uids| !uids.contains(&job.owner.uid)) {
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
pub fn is_listed(list: &[String], value: &str) -> bool {
    list.is_empty() || list.iter().any(|listed| listed == value)
}
