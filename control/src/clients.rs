//! Tracks the clients that hold allocations, such as `salloc`, and cancels an allocation when its client has vanished.
//!
//! None of this is in the log. A new leader allows every client a full timeout to reconnect, as it does with nodes.

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::{
    Command, JobId, State,
    command::{Act as UserAct, Identity, JobRef},
};

use crate::{Act, HoldId};

/// How long a client has to call again after its call has ended. The call of a living client ends too, when a daemon
/// that passes it on is restarted or loses sight of the leader.
const RECONNECT_MS: u64 = 10_000;
/// How long a client has to call if this leader has never heard from it.
const FIRST_CALL_MS: u64 = 60_000;

/// The clients that this leader has heard from or waits for.
#[derive(Debug, Default)]
pub(crate) struct AllocationClients {
    /// The open calls that hold each job.
    held: BTreeMap<JobId, BTreeSet<HoldId>>,
    /// When the last call ended, for jobs without an open call.
    released_ms: BTreeMap<JobId, u64>,
    /// When each job was first seen without an open call.
    missed_ms: BTreeMap<JobId, u64>,
}

impl AllocationClients {
    pub(crate) fn hold(&mut self, job: JobId, id: HoldId) {
        self.held.entry(job).or_default().insert(id);
        self.released_ms.remove(&job);
        self.missed_ms.remove(&job);
    }

    pub(crate) fn release(&mut self, job: JobId, id: HoldId, now_ms: u64) {
        let Some(calls) = self.held.get_mut(&job) else { return };
        if calls.remove(&id) && calls.is_empty() {
            self.held.remove(&job);
            self.released_ms.insert(job, now_ms);
        }
    }

    /// Proposes to cancel the allocations whose clients have vanished.
    pub(crate) fn cancel_abandoned(&mut self, state: &State, now_ms: u64) -> Vec<Act> {
        self.released_ms.retain(|job, _| needs_client(state, *job));
        self.missed_ms.retain(|job, _| needs_client(state, *job));
        let mut acts = Vec::new();
        for job in state.held_by_clients() {
            if self.held.contains_key(&job.id) {
                continue;
            }
            let missed_ms = *self.missed_ms.entry(job.id).or_insert(now_ms);
            let deadline_ms = match self.released_ms.get(&job.id) {
                Some(released_ms) => released_ms + RECONNECT_MS,
                None => missed_ms + FIRST_CALL_MS,
            };
            if now_ms >= deadline_ms {
                let act = UserAct::Cancel(JobRef { job: job.id, tasks: None, component: None });
                acts.push(Act::propose(Command::Act { who: Identity::CONTROLLER, act }));
            }
        }
        acts
    }
}

fn needs_client(state: &State, job: JobId) -> bool {
    state.job(job).is_some_and(|job| job.needs_client())
}
