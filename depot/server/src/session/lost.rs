//! Handles the requests that concern a depot which may be lost: for files that it lacks, and about its store.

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
    /// Fails with `Unavailable` while this controller may not serve the depot. Questions about its state are always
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

    pub(super) fn copy_state(&self) -> DepotCopyState {
        let disk = self.depot.store.disk.describe();
        let now_ms = clock_now().0;
        let mut shown = DepotCopyState {
            now_ms,
            is_recalling: self.depot.store.recall.lock().is_some(),
            disk: disk.inspect_err(|error| tracing::debug!(%error, "cannot measure the depot's disk")).ok().flatten(),
            store: self.store_state(),
            keeper: self.depot.cluster.own_number(),
            is_empty: self.depot.store.users().is_ok_and(|users| users.is_empty()),
            ..DepotCopyState::default()
        };
        // Programs that watch a released copy go on working. A store has all that the depot has confirmed.
        if let Some(store) = shown.store.as_ref().filter(|_| self.depot.settings.get().copy.is_some()) {
            (shown.location, shown.problem) = (store.location.clone(), store.problem.clone());
            shown.complete_ms = Some(now_ms);
        }
        for problem in shown.store.iter_mut().map(|store| &mut store.problem).chain([&mut shown.problem]) {
            if !may_see_store_problem(&self.caller) && !problem.is_empty() {
                "root sees the reason".clone_into(problem);
            }
        }
        shown
    }

    fn store_state(&self) -> Option<DepotStoreState> {
        let serving = self.depot.store.catalogs.as_ref().map(|catalogs| DepotStoreState {
            location: catalogs.objects().location.clone(),
            problem: catalogs.objects().problem().unwrap_or_default(),
            lost_objects: catalogs.count_lost(),
            ..DepotStoreState::default()
        });
        match serving {
            Some(failing) if !failing.problem.is_empty() => Some(failing),
            serving => self.depot.moving.lock().clone().or(serving),
        }
    }

    /// Says whether the depot would outlast the removal of this controller.
    pub(super) fn hand_over(&self) -> DepotCopyState {
        DepotCopyState { is_handed_over: self.depot.store.catalogs.is_some(), ..self.copy_state() }
    }
}
