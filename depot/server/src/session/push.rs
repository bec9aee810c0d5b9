//! Handles the requests of a push: those of the user's client, and those of the job's node.

use gpun_depot::error::DepotError;
use gpun_proto::pb::{DepotPush, DepotPushOrder, DepotPushOutcome, DepotPushState};

use super::Session;
use crate::jobs::JobKey;

impl Session<'_> {
    pub(super) fn push(&self, request: DepotPush) -> Result<DepotPushState, DepotError> {
        let state = self.depot.cluster.state();
        let key = self.own_job(&state, request.job_id)?;
        self.with_job(&state, key, |files, context| files.push(context, request))
    }

    pub(super) fn take_push(&self) -> Result<DepotPushOrder, DepotError> {
        let job = self.running_sealed(&self.depot.cluster.state())?;
        self.depot.jobs.with_job(&job, |files| Ok(files.take_push()))
    }

    pub(super) fn push_done(&self, outcome: DepotPushOutcome) -> Result<(), DepotError> {
        let state = self.depot.cluster.state();
        let key = JobKey::of(&*self.running_sealed(&state)?);
        self.with_job(&state, key, |files, _| files.push_done(outcome))?;
        self.depot.jobs.notify(key.uid);
        Ok(())
    }
}
