//! Handles the requests that concern a depot which may be lost: for files that it lacks, and about its store or copy.

use std::path::Path;

use gpun_core::{Digest, authz::Caller};
use gpun_depot::error::DepotError;
use gpun_proto::pb::{DepotCopyState, DepotStoreState, depot_ask::Ask};

use super::{Session, missing};
use crate::clock_now;

/// An S3 service's answer may name the site's key.
pub(crate) fn may_see_store_problem(caller: &Caller) -> bool {
    caller.uid() == 0
}

impl Session<'_> {
    /// Fails with `Unavailable` while this controller may not serve the depot. Questions about the copy are always
    /// answered.
    pub(super) fn check_open(&self, ask: &Ask) -> Result<(), DepotError> {
        if matches!(ask, Ask::CopyState(_) | Ask::HandOver(_)) { Ok(()) } else { self.depot.check_open() }
    }

    /// Returns the refusal of a file that the depot lacks. A starting job's node is told to wait if the sync agent can
    /// send the file again.
    pub(super) fn explain_missing(&self, name: Digest) -> DepotError {
        let Ok(job) = self.running_sealed(&self.depot.cluster.state()) else { return missing() };
        if job.run.as_ref().is_some_and(|run| run.launched.is_some()) {
            return missing();
        }
        match self.depot.jobs.with_job(&job, |files| Ok(files.request_lost(&job, name))) {
            Ok(true) => {
                self.depot.jobs.notify(job.owner.uid);
                DepotError::Unavailable("files of the job are being sent to the depot again".to_owned())
            }
            Ok(false) => missing(),
            Err(error) => error,
        }
    }

    /// Reads a lost object of a checkpoint from the copy, for a job that is being restored. While the copy cannot be
    /// read the node is told to wait, or the job would start again from its beginning.
    pub(super) fn recall_object(&self, path: &Path) -> Result<(), DepotError> {
        let state = self.depot.cluster.state();
        // A machine that only expects the job does not wait for the copy. The launch fetches what it lacks.
        if self.expected_job(&state).is_some() {
            return Ok(());
        }
        let job = self.running_sealed(&state)?;
        let has_launched = job.run.as_ref().is_some_and(|run| run.launched.is_some());
        if has_launched { Ok(()) } else { self.depot.store.recall_lost(path) }
    }

    pub(super) fn copy_state(&self) -> DepotCopyState {
        let disk = self.depot.store.disk.describe();
        let mut shown = DepotCopyState {
            disk: disk.inspect_err(|error| tracing::debug!(%error, "cannot measure the depot's disk")).ok().flatten(),
            store: self.store_state(),
            keeper: self.depot.cluster.own_number(),
            is_empty: self.depot.store.users().is_ok_and(|users| users.is_empty()),
            ..DepotCopyState::default()
        };
        if let Some(copier) = &self.depot.copier {
            copier.describe(&self.depot.cluster.state(), &mut shown);
        }
        for problem in shown.store.iter_mut().map(|store| &mut store.problem).chain([&mut shown.problem]) {
            if !may_see_store_problem(&self.caller) && !problem.is_empty() {
                "root sees the reason".clone_into(problem);
            }
        }
        shown.now_ms = clock_now().0;
        shown
    }

    fn store_state(&self) -> Option<DepotStoreState> {
        let Some(catalogs) = &self.depot.store.catalogs else { return self.depot.import.lock().clone() };
        let objects = catalogs.objects();
        Some(DepotStoreState {
            location: objects.location.clone(),
            problem: objects.problem().unwrap_or_default(),
            ..DepotStoreState::default()
        })
    }

    /// Completes the copy before the controller with this number is removed, if that is this one.
    pub(super) fn hand_over(&self, controller: u64) -> DepotCopyState {
        let is_primary = controller == self.depot.cluster.own_number();
        let is_handed_over = self.depot.store.catalogs.is_some()
            || (is_primary && self.depot.copier.as_ref().is_some_and(|copier| copier.hand_over()));
        DepotCopyState { is_handed_over, ..self.copy_state() }
    }
}
