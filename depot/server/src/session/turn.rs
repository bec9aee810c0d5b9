//! Serves the connection on which a node keeps one of its transfers in the queue.

use gpun_core::{JobId, State, job::Job, prefetch::ATTEMPT_AHEAD, training::SaveAnswer, transfer::Urgency};
use gpun_depot::error::DepotError;
use gpun_proto::pb::{DepotAttempt, DepotOccasion, DepotTransfer, DepotTurn, DepotTurnRequest};

use super::{Session, denied, packs::no_order};
use crate::{jobs::JobKey, transfers::QueuedTransfer};

/// Returns true while a user's request to save a job's training has no answer.
fn is_save_requested(job: &Job) -> bool {
    job.saves > 0 && matches!(job.training_answer(), SaveAnswer::Pending)
}

fn urgency_of(state: &State, job: JobKey, transfer: DepotTransfer, is_shutdown: bool) -> Urgency {
    if transfer.is_periodic {
        if state.job(job.id).is_some_and(|job| is_save_requested(job)) { Urgency::Stopped } else { Urgency::Periodic }
    } else if is_shutdown {
        Urgency::Shutdown
    } else if state.nodes().any(|node| state.expects(node, job.id)) {
        Urgency::NodeIsFree
    } else {
        Urgency::Stopped
    }
}

impl<'a> Session<'a> {
    pub(super) fn take_turn(&mut self, request: DepotTurnRequest) -> Result<DepotTurn, DepotError> {
        let queued = match self.transfer.take() {
            Some(queued) => queued,
            None => self.begin_transfer(request.attempt.unwrap_or_default())?,
        };
        let transfer = request.transfer.unwrap_or_default();
        let urgency = urgency_of(&self.depot.cluster.state(), queued.job, transfer, request.is_shutdown);
        Ok(self.transfer.insert(queued).report(transfer, urgency))
    }

    /// Fails unless the caller's machine has run the attempt, or has the order to fetch its job ahead.
    fn begin_transfer(&self, mut attempt: DepotAttempt) -> Result<QueuedTransfer<'a>, DepotError> {
        if attempt.attempt == ATTEMPT_AHEAD.0 {
            let state = self.depot.cluster.state();
            let (job, node) = self.order_to_fetch(&state, JobId(attempt.job_id)).ok_or_else(no_order)?;
            return Ok(self.depot.download_queue.begin(JobKey::of(job), node.id));
        }
        attempt.set_occasion(DepotOccasion::Requested);
        let (state, key) = self.authorize_deposit(attempt)?;
        let node = self.depot.jobs.with(key, |files| {
            Ok(files.node_of(attempt.attempt).and_then(|name| state.node_named(name)).map(|node| node.id))
        })?;
        Ok(self.depot.upload_queue.begin(key, node.ok_or_else(|| denied("the attempt's node has left the cluster"))?))
    }
}
