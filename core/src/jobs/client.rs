//! Allocations without a batch script.
//!
//! Outside of a job, `srun` and `salloc` get nodes on which containers wait for steps. Such a job lasts as long as its
//! client: the controller cancels it when the client has disappeared.

use minicbor::{Decode, Encode};

use crate::{
    Shared, State,
    job::{EndCause, EndOrder, ExitStatus, Job, JobState, Reason},
    unit::TimeMs,
};

/// The kind of client that holds an allocation, which decides how the allocation ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum Client {
    /// The allocation ends with its first step.
    #[n(0)]
    Srun,
    /// The allocation ends when the client finishes it.
    #[n(1)]
    Salloc,
    /// No client holds the allocation, as after `salloc --no-shell`. It lasts until it is cancelled.
    #[n(2)]
    Nobody,
}

impl Job {
    /// Returns true if the job must be cancelled when its client disappears.
    pub fn needs_client(&self) -> bool {
        // Later components of a heterogeneous job end with the first.
        self.runs_script() && matches!(self.spec.client, Some(Client::Srun | Client::Salloc)) && !self.state.is_final()
    }

    /// Returns true if a batch script runs on the job's first node.
    pub fn has_batch_script(&self) -> bool {
        self.runs_script() && self.spec.client.is_none()
    }

    /// Records why the controller cancels an allocation by itself.
    pub(crate) fn note_lost_client(&mut self) {
        let client = if self.spec.client == Some(Client::Salloc) { "salloc" } else { "srun" };
        self.reason_text = Some(format!("its {client} has exited or stopped answering"));
    }

    /// Ends an allocation with the exit status of the command that its client ran.
    pub(crate) fn end_for_client(&mut self, now: TimeMs, state: JobState, exit: ExitStatus) {
        self.exit = exit;
        self.state = state;
        self.reason = match (state, exit) {
            (JobState::OutOfMemory, _) => Reason::OutOfMemory,
            (JobState::Timeout, _) => Reason::TimeLimit,
            (JobState::Failed, ExitStatus { signal: 0, .. }) => Reason::NonZeroExitCode,
            (JobState::Failed, ExitStatus { signal, .. }) => Reason::RaisedSignal(signal),
            _ => Reason::None,
        };
        self.ended = Some(now);
        self.end_order = Some(EndOrder { cause: EndCause::Finished, since: now });
    }
}

impl State {
    /// Returns the jobs for which [`Job::needs_client`] is true, in the order of their ids.
    pub fn held_by_clients(&self) -> impl Iterator<Item = &Shared<Job>> {
        self.derived.held_by_clients.iter().filter_map(|id| self.jobs.get(id))
    }
}
