//! Lets a sync agent take over the jobs of a machine that is away, and keeps the two from writing at once.
//!
//! One connection at a time has a job's claim. An agent may still write when its connection has ended, but not after
//! its lease. So the claim is kept until then, and a depot that has just begun to serve waits for as long.

use std::{
    thread,
    time::{Duration, Instant},
};

use gpun_core::{State, depot::DepotEvent, handover::HandoverStep, job::Job};
use gpun_depot::{error::DepotError, location};
use gpun_proto::pb::{DepotAnswer, DepotTask, depot_task::What};

use super::Session;
use crate::jobs::JobKey;

/// After this many leases of silence, an agent's machine counts as lost. One is too short to receive tasks over a slow
/// link.
const SILENT_LEASES_MAX: u32 = 4;

/// Bounds what an agent's answer adds to the log.
const PROBLEM_MAX_CHARS: usize = 1000;

impl Session<'_> {
    pub(super) fn grant_lease(&mut self) -> Result<DepotAnswer, DepotError> {
        let lease = self.depot.cluster.sync_lease();
        self.socket.set_read_timeout(Some(lease * SILENT_LEASES_MAX))?;
        self.socket.set_write_timeout(Some(lease * SILENT_LEASES_MAX))?;
        self.has_leases = true;
        self.leased = (!self.claimed.is_empty()).then(Instant::now);
        Ok(DepotAnswer { lease_ms: lease.as_millis() as u64, ..DepotAnswer::default() })
    }

    /// Returns how much longer a lease of that time may let an agent write. It allows for a kill that takes a moment.
    fn rest_of_lease(&self, granted: Instant) -> Duration {
        (self.depot.cluster.sync_lease() * 9 / 8).saturating_sub(granted.elapsed())
    }

    pub(super) fn wait_for_end_of_lease(&self) {
        if let Some(granted) = self.leased {
            thread::sleep(self.rest_of_lease(granted));
        }
    }

    /// Returns true while a job's former machine may hold a lease from before this depot began to serve.
    pub(super) fn may_have_unknown_lease(&self, state: &State, key: JobKey) -> bool {
        state.job(key.id).is_some_and(|job| job.handover.is_some())
            && !self.rest_of_lease(*self.depot.serving_since.lock()).is_zero()
    }

    /// Returns the task for an agent that is asked whether it has a job's folder.
    pub(super) fn verification_task(&self, state: &State, job: &Job) -> Option<DepotTask> {
        let is_wanted = self.has_leases && state.may_take_over(job, job.asked_node()?);
        let what = What::Verify(location::of_job(job).filter(|_| is_wanted)?);
        Some(DepotTask { job_id: job.id.0, what: Some(what), ..DepotTask::default() })
    }

    /// Returns the news for the leader about the outcome of that task.
    pub(super) fn verification_done(&self, state: &State, key: JobKey, problem: String) -> Option<DepotEvent> {
        let asked = state.job(key.id).filter(|job| JobKey::of(job) == key)?.asked_node()?;
        let node = self.agent_node.clone().filter(|node| node == asked)?;
        let step = if problem.is_empty() {
            HandoverStep::Accept(node)
        } else {
            HandoverStep::Decline(node, problem.chars().take(PROBLEM_MAX_CHARS).collect())
        };
        Some(DepotEvent::Handover(key.id, step))
    }
}
