//! Says who holds the depot's room, for `gpun workspace usage` and for the refusals of a full quota.

use std::{cmp::Reverse, collections::BTreeMap};

use gpun_core::{JobId, State, job::Job};
use gpun_depot::{error::DepotError, size};
use gpun_proto::pb::{DepotJobUsage, DepotUsage, DepotUserUsage};

use crate::{
    Depot,
    collector::{may_read_data, sealed_jobs_of},
    jobs::JobContext,
};

/// Most jobs of one user that a report lists.
const JOBS_LISTED_MAX: usize = 20;

/// Most jobs that a refusal names.
const JOBS_NAMED_MAX: usize = 3;

impl Depot {
    /// Counts the files of one user, or of everybody and the images.
    pub(crate) fn usage(&self, only_uid: Option<u32>) -> Result<DepotUsage, DepotError> {
        let state = self.cluster.state();
        let mut users = Vec::new();
        for uid in only_uid.map_or_else(|| self.store.users(), |uid| Ok(vec![uid]))? {
            let jobs = self.largest_jobs(&state, uid);
            users.push(DepotUserUsage { uid, bytes: self.store.files.bytes_below(&self.store.user(uid)), jobs });
        }
        users.sort_by_key(|user| (Reverse(user.bytes), user.uid));
        Ok(DepotUsage {
            disk: self.store.disk.describe()?,
            quota: self.store.quota.limit(),
            image_bytes: if only_uid.is_none() { self.store.files.bytes_below(&self.store.images()) } else { 0 },
            users,
        })
    }

    /// Names the jobs that hold most of a user's quota, such as `job 7 (2.0 GiB), job 9 (1.0 GiB)`. The text is empty
    /// if no job holds any.
    pub(crate) fn quota_holders(&self, uid: u32) -> String {
        let jobs = self.largest_jobs(&self.cluster.state(), uid);
        let named = jobs.iter().take(JOBS_NAMED_MAX).map(|job| format!("job {} ({})", job.job_id, size(job.bytes)));
        named.collect::<Vec<_>>().join(", ")
    }

    fn largest_jobs(&self, state: &State, uid: u32) -> Vec<DepotJobUsage> {
        let mut by_id: BTreeMap<JobId, DepotJobUsage> = BTreeMap::new();
        let keys = self.jobs.keys_of(uid);
        let keys = keys.inspect_err(|error| tracing::debug!(%error, "cannot measure a user's jobs in the depot"));
        for key in keys.unwrap_or_default() {
            let has_ended = JobContext::new(state, key, &self.settings).has_ended();
            let bytes = self.store.files.bytes_below(&key.folder(&self.store));
            by_id.insert(key.id, DepotJobUsage { job_id: key.id.0, bytes, sent_bytes: 0, has_ended });
        }
        for job in sealed_jobs_of(state, uid).into_iter().filter(|job| may_read_data(job)) {
            let usage = by_id.entry(job.id).or_insert(DepotJobUsage { job_id: job.id.0, ..DepotJobUsage::default() });
            usage.sent_bytes = sent_bytes(job);
            usage.bytes = usage.bytes.saturating_add(usage.sent_bytes);
        }
        let mut usages: Vec<DepotJobUsage> = by_id.into_values().filter(|usage| usage.bytes > 0).collect();
        usages.sort_by_key(|usage| Reverse(usage.bytes));
        usages.truncate(JOBS_LISTED_MAX);
        usages
    }
}

/// Returns the size of a job's workspace, data and image file, as its submission states them.
fn sent_bytes(job: &Job) -> u64 {
    let workspace = job.spec.workspace.iter().map(|workspace| workspace.bytes);
    let image = job.spec.image.iter().filter(|image| image.is_sent).map(|image| image.bytes);
    let data = job.spec.distinct_data_folders().map(|folder| folder.bytes);
    workspace.chain(image).chain(data).fold(0, u64::saturating_add)
}
