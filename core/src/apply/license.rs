//! Counts licences over the whole cluster. A job has its licences for as long as it holds resources.

use std::collections::BTreeMap;

use crate::{
    Refusal, State,
    job::Job,
    spec::{JobSpec, LicenseRequest},
};

impl JobSpec {
    /// Returns how many of each licence a run takes, by name.
    pub fn licenses_needed(&self) -> BTreeMap<&str, u64> {
        let mut needed = BTreeMap::new();
        for LicenseRequest { name, count } in &self.licenses {
            *needed.entry(name.as_str()).or_insert(0) += u64::from(count.unwrap_or(1));
        }
        needed
    }
}

impl State {
    /// Returns how many of a licence the cluster has, or `None` if the licence is unknown.
    pub fn license_total(&self, name: &str) -> Option<u32> {
        self.settings.licenses.iter().find(|license| license.name == name).map(|license| license.total)
    }

    /// Returns how many of a licence are in use.
    pub fn license_used(&self, name: &str) -> u64 {
        self.derived.licenses_taken.get(name).copied().unwrap_or(0)
    }

    /// Returns whether all the licences that a job needs are free.
    pub fn licenses_free_for(&self, job: &Job) -> bool {
        job.spec.licenses.is_empty()
            || job.spec.licenses_needed().iter().all(|(name, count)| *count <= self.license_free(name))
    }

    fn license_free(&self, name: &str) -> u64 {
        u64::from(self.license_total(name).unwrap_or(0)).saturating_sub(self.license_used(name))
    }

    pub(crate) fn take_licenses(&mut self, job: &Job) {
        for (name, count) in job.spec.licenses_needed().into_iter().filter(|(_, count)| *count > 0) {
            *self.derived.licenses_taken.entry(name.to_owned()).or_insert(0) += count;
        }
    }

    pub(crate) fn free_licenses(&mut self, job: &Job) {
        for (name, count) in job.spec.licenses_needed() {
            let left = self.license_used(name).saturating_sub(count);
            if left == 0 {
                self.derived.licenses_taken.remove(name);
            } else {
                self.derived.licenses_taken.insert(name.to_owned(), left);
            }
        }
    }
}

/// Refuses licences that the cluster does not have, and more than it has.
pub(super) fn admit_licenses(state: &State, spec: &JobSpec) -> Result<(), Refusal> {
    for (name, count) in spec.licenses_needed() {
        if state.license_total(name).is_none_or(|total| count > u64::from(total)) {
            return Err(Refusal::License);
        }
    }
    Ok(())
}
