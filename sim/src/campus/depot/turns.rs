//! Runs the real [queue of uploads](gpun_core::transfer) on virtual time.
//!
//! Real senders report every second. Here they all report when something has changed, and at the end of each of the
//! queue's trials while any of them waits. A sender pauses and continues without delay.

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::{
    JobId, NodeId, State, TimeMs,
    transfer::{QUEUED_BYTES_MIN, TRIAL_MS, TransferQueue, Urgency},
};

use super::{Occasion, SimDepot, StateKind, Transfer, Upload};
use crate::{campus::machine_of, message::Ms};

#[derive(Debug, Default)]
pub(super) struct Turns {
    queue: TransferQueue<(JobId, StateKind)>,
    /// The uploads in `queue`, and those that enter it with the next reports.
    senders: BTreeMap<(JobId, StateKind), Upload>,
    /// The earliest time at which the queue ends its present trial.
    trial_end: Ms,
    /// When the senders report next.
    pub due: Option<Ms>,
}

impl Turns {
    /// Adds an upload, unless it is too small for the queue.
    pub(super) fn enter(&mut self, kind: StateKind, upload: Upload, bytes: u64, now: Ms) {
        if bytes >= QUEUED_BYTES_MIN {
            self.senders.insert((upload.key.job, kind), upload);
            self.note_change(now);
        }
    }

    pub(super) fn leave(&mut self, job: JobId, kind: StateKind, now: Ms) {
        if self.senders.remove(&(job, kind)).is_none() {
            return;
        }
        self.queue.remove(&(job, kind));
        if self.senders.is_empty() {
            self.trial_end = now;
        }
        self.note_change(now);
    }

    /// Has the senders report now, because their order may have changed.
    pub(crate) fn note_change(&mut self, now: Ms) {
        self.due = (!self.senders.is_empty()).then_some(now);
    }
}

impl SimDepot<'_> {
    /// Lets the queue decide which uploads run, if that is due. The downloads of a state pause with its upload.
    pub(crate) fn grant_turns(&mut self, state: &State, now: Ms) {
        if self.turns.due.is_none_or(|due| due > now) {
            return;
        }
        let expected = expected_jobs(state);
        for (&(id, kind), upload) in &self.turns.senders {
            let urgency = if upload.occasion == Occasion::Periodic {
                Urgency::Periodic
            } else if self.is_shutting_down(upload.node) {
                Urgency::Shutdown
            } else if expected.contains(&id) {
                Urgency::NodeIsFree
            } else {
                Urgency::Stopped
            };
            let left_bytes = self.links.left_bytes(Transfer::Upload(id, kind), now).unwrap_or(0);
            self.turns.queue.report((id, kind), upload.node, urgency, left_bytes, TimeMs(now));
        }
        self.turns.queue.grant(self.links.uploaded_bytes(now), TimeMs(now));
        if now >= self.turns.trial_end {
            self.turns.trial_end = now + TRIAL_MS;
        }

        self.turns.due = None;
        let mut changed = Vec::new();
        for (&(id, kind), upload) in &self.turns.senders {
            let may_send = self.turns.queue.standing(&(id, kind)).is_none_or(|standing| standing.may_send);
            if !may_send {
                self.turns.due = Some(self.turns.trial_end);
            }
            if may_send == self.links.is_paused(Transfer::Upload(id, kind)) {
                changed.push((kind, *upload, may_send));
            }
        }
        for (kind, upload, may_send) in changed {
            for transfer in self.transfers_of(kind, upload) {
                if may_send {
                    self.links.resume(transfer, now);
                } else {
                    self.links.pause(transfer, now);
                }
            }
        }
    }

    fn is_shutting_down(&self, node: NodeId) -> bool {
        self.taken_back.get(&node).is_some_and(|since| self.spec.shutdowns.contains(&(machine_of(node), *since)))
    }

    /// Returns an upload and the downloads of its state.
    fn transfers_of(&self, kind: StateKind, upload: Upload) -> Vec<Transfer> {
        let id = upload.key.job;
        let mut transfers = vec![Transfer::Upload(id, kind)];
        for (&(_, node), download) in self.jobs.get(&id).into_iter().flat_map(|job| &job.downloads) {
            if download.state == upload.state {
                transfers.push(Transfer::Download(id, kind, node));
            }
        }
        transfers
    }
}

/// Returns the jobs that a node expects.
fn expected_jobs(state: &State) -> BTreeSet<JobId> {
    let mut expected = BTreeSet::new();
    for node in state.nodes() {
        let jobs = node.arrivals.iter().map(|arrival| arrival.expected.job);
        expected.extend(jobs.filter(|job| state.expects(node, *job)));
    }
    expected
}
