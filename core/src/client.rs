//! Allocations without a script: who holds one, and what ends it.
//!
//! `srun` and `salloc` outside of a job get nodes on which containers wait for steps. Such a job lives as long as its client
//! does: the controller cancels it when the client is gone.

use minicbor::{Decode, Encode};

use crate::{
    Shared, State,
    job::{EndCause, EndOrder, ExitStatus, Job, JobState, Reason},
    unit::TimeMs,
};

/// Who holds an allocation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum Client {
    /// `srun`: it ends with its first step.
    #[n(0)]
    Srun,
    /// `salloc`: it ends when the client says so.
    #[n(1)]
    Salloc,
    /// Nobody, as after `salloc --no-shell`: it ends when somebody cancels it.
    #[n(2)]
    Nobody,
}

impl Job {
    /// True if the job lives only as long as its client.
    pub fn needs_client(&self) -> bool {
        // Later components live as long as the first.
        self.runs_script() && matches!(self.spec.client, Some(Client::Srun | Client::Salloc)) && !self.state.is_final()
    }

    /// True if a batch script runs on the first node.
    pub fn has_batch_script(&self) -> bool {
        self.runs_script() && self.spec.client.is_none()
    }

    /// Ends an allocation with the exit status of what it was made for.
    pub(crate) fn end_for_client(&mut self, now: TimeMs, state: JobState, exit: ExitStatus) {
        self.exit = exit;
        self.state = state;
        self.reason = match (state, exit) {
            (JobState::OutOfMemory, _) => Reason::OutOfMemory,
            (JobState::Failed, ExitStatus { signal: 0, .. }) => Reason::NonZeroExitCode,
            (JobState::Failed, ExitStatus { signal, .. }) => Reason::RaisedSignal(signal),
            _ => Reason::None,
        };
        self.ended = Some(now);
        self.end_order = Some(EndOrder { cause: EndCause::Finished, since: now });
    }
}

impl State {
    /// Allocations that live only as long as their clients, by number.
    pub fn held_by_clients(&self) -> impl Iterator<Item = &Shared<Job>> {
        self.derived.held_by_clients.iter().filter_map(|id| self.jobs.get(id))
    }
}
