//! Files and folders of a job that have another name at home, because their own was taken. Later versions follow them there.
//!
//! A diversion to the path's own name marks a file that somebody else has made, and to which the job has only appended.

use std::collections::BTreeMap;

use gpun_proto::pb::DepotDiversion;

use crate::list::{self, NAME_MAX};

/// The name at home, by the path in the job's workspace.
#[derive(Debug, Default, Clone)]
pub struct Diversions(BTreeMap<Vec<u8>, Vec<u8>>);

impl Diversions {
    pub fn new(all: &[DepotDiversion]) -> Self {
        Self(all.iter().map(|one| (one.path.clone(), one.name.clone())).collect())
    }

    pub(super) fn add(&mut self, diversion: DepotDiversion) {
        self.0.insert(diversion.path, diversion.name);
    }

    pub(super) fn to_vec(&self) -> Vec<DepotDiversion> {
        self.0.iter().map(|(path, name)| DepotDiversion { path: path.clone(), name: name.clone() }).collect()
    }

    /// True if the job has only appended to the file at this path, without having been given it.
    pub fn is_shared(&self, job_path: &[u8]) -> bool {
        self.0.get(job_path).is_some_and(|name| name == list::split_path(job_path).1)
    }

    /// Returns where a path of the job is at home.
    pub fn home_path(&self, job_path: &[u8]) -> Vec<u8> {
        if self.0.is_empty() {
            return job_path.to_vec();
        }
        let mut home_path = Vec::new();
        for prefix in list::ancestors(job_path).chain([job_path]) {
            let name = self.0.get(prefix).map_or(list::split_path(prefix).1, Vec::as_slice);
            home_path = list::join_path(&home_path, name);
        }
        home_path
    }
}

/// Returns `NAME.job-7`, and for later tries `NAME.job-7.2` and so on. A long name is cut to fit.
pub(super) fn aside_name(name: &[u8], label: &str, number: u32) -> Vec<u8> {
    let suffix = if number == 1 { format!(".job-{label}") } else { format!(".job-{label}.{number}") };
    [&name[..name.len().min(NAME_MAX.saturating_sub(suffix.len()))], suffix.as_bytes()].concat()
}
