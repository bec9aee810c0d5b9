//! Deletes the files of a person who is removed from the cluster (ADR 0051).

use gpun_core::{Digest, State, job::Job};
use gpun_depot::error::DepotError;
use gpun_host::file::ignore_not_found;

use crate::{Depot, jobs::JobContext};

impl Depot {
    pub(crate) fn remove_person(&self, uid: u32, name: &str) -> Result<(), DepotError> {
        let state = self.cluster.state();
        let is_leaving = state.people_of(uid).first().is_some_and(|holder| holder.is_leaving && holder.is_called(name));
        // This member's state may lag.
        if !is_leaving || state.jobs().any(|job| state.is_job_of(uid, name, job)) {
            return Err(DepotError::Unavailable(format!("the depot has not learnt that {name:.80} is being removed")));
        }
        if self.store.recall.lock().is_some() {
            return Err(DepotError::Unavailable("the depot is still reading its former copy".to_owned()));
        }
        let lock = self.store.user_lock(uid);
        let _held = lock.lock();
        for key in self.jobs.keys_of(uid)? {
            self.jobs.with(key, |files| Ok(files.remove_all()?))?;
        }
        let folder = self.store.user(uid);
        for part in self.store.files.read_folder(&folder)? {
            self.store.files.remove(&part)?;
        }
        self.images.withdraw_grants(uid)?;
        self.store.count_quota(uid);
        ignore_not_found(self.store.files.flush_all())?;
        self.store.collect_objects(&folder)?;
        tracing::info!(uid, user = name, "deleted the files of a removed person");
        Ok(())
    }

    /// Returns a data folder or an image file that a job names and its user has not sent, if her id had another holder.
    /// A node's cache is kept by user id, and would give it to the job without asking the depot.
    pub(crate) fn list_of_former_holder(&self, state: &State, job: &Job) -> Option<Digest> {
        state.holder_removed(job.owner.uid)?;
        let image = job.spec.image.iter().filter(|image| image.is_sent).map(|image| image.digest);
        let mut lists = job.spec.data_folders().iter().map(|folder| folder.list).chain(image);
        lists.find(|list| !self.store.files.exists(&self.store.file(job.owner.uid, *list)))
    }

    /// Deletes the folders of a removed person's jobs that have come back: from a released copy, with a
    /// former primary, or from a node that was still sending.
    pub(crate) fn remove_jobs_of_former_holders(&self, state: &State, uid: u32) -> Result<(), DepotError> {
        let Some(removed) = state.holder_removed(uid) else { return Ok(()) };
        for key in self.jobs.keys_of(uid)? {
            if key.submitted <= removed && JobContext::new(state, key, &self.settings).job.is_none() {
                self.jobs.with(key, |files| Ok(files.remove_all()?))?;
            }
        }
        Ok(())
    }
}
