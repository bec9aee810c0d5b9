//! The conditions on a job that `squeue` and `sacct` have in common.

use std::collections::BTreeSet;

use gpun_core::{Shared, State, command::JobRef, job::Job};
use gpun_proto::decode;

use crate::{api::Error, users::Users};

/// A job has to meet all conditions. An empty list is none.
pub struct Selection {
    pub jobs: Vec<JobRef>,
    /// `None`: any user. Empty if only unknown users were named.
    pub uids: Option<BTreeSet<u32>>,
    pub unknown_users: Vec<String>,
    names: Vec<String>,
    accounts: Vec<String>,
}

impl Selection {
    /// From the fields of a request.
    pub fn new(
        jobs: &[Vec<u8>],
        named: &[String],
        names: &[String],
        accounts: &[String],
        users: &Users,
    ) -> Result<Self, Error> {
        let jobs = jobs.iter().map(|job| decode(job).map_err(Error::unreadable)).collect::<Result<_, _>>()?;
        let (mut uids, mut unknown_users) = (BTreeSet::new(), Vec::new());
        for name in named {
            match users.uid(name) {
                Some(uid) => drop(uids.insert(uid)),
                None => unknown_users.push(name.clone()),
            }
        }
        let uids = (!named.is_empty()).then_some(uids);
        Ok(Self { jobs, uids, unknown_users, names: names.to_vec(), accounts: accounts.to_vec() })
    }

    /// The jobs of the state that [`Selection::jobs`] names, or all.
    pub fn candidates<'a>(&self, state: &'a State) -> Box<dyn Iterator<Item = &'a Shared<Job>> + 'a> {
        if self.jobs.is_empty() { Box::new(state.jobs()) } else { Box::new(state.jobs_meant(&self.jobs).into_iter()) }
    }

    /// Checks user, name and account.
    pub fn matches(&self, job: &Job) -> bool {
        self.uids.as_ref().is_none_or(|uids| uids.contains(&job.owner.uid))
            // Reading each job's request is most of the cost of a long queue.
            && (self.names.is_empty() && self.accounts.is_empty()
                || is_listed(&self.names, &job.spec.name)
                    && is_listed(&self.accounts, job.spec.account.as_deref().unwrap_or_default()))
    }
}

/// True if the list has the value, or is empty.
pub fn is_listed(list: &[String], value: &str) -> bool {
    list.is_empty() || list.iter().any(|one| one == value)
}
