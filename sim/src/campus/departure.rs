//! A job whose processes have ended. If it is sealed, its last states have yet to reach the depot.
//!
//! The owner has her GPUs back. But the node reports the end only after the uploads, so the job is not in the queue yet.

use std::collections::BTreeSet;

use gpun_node::{
    agent::Key,
    phase::{ExitRecord, Leaving},
    training::{CommittedSave, TrainingStatus},
};

use super::{depot::StateKind, program::Programs};

const WHY_NO_ROOM: &str = "its user's quota is full";

#[derive(Debug)]
pub(super) struct Departure {
    pub exit: ExitRecord,
    /// The states that are neither stored nor given up.
    pub unsent: BTreeSet<StateKind>,
}

impl Departure {
    pub(super) fn new(exit: ExitRecord, is_sealed: bool) -> Self {
        let mut unsent = BTreeSet::new();
        if is_sealed && matches!(exit.leaving, Some(Leaving::Saved { .. })) {
            unsent.insert(StateKind::Dump);
        }
        let is_complete = exit.signal == 0;
        if !is_complete && exit.training.as_ref().is_some_and(|status| status.undelivered.is_some()) {
            unsent.insert(StateKind::Save);
        }
        Self { exit, unsent }
    }

    /// Notes in the exit record that a state is stored or given up.
    pub(super) fn record(&mut self, key: Key, kind: StateKind, is_stored: bool, programs: &mut Programs) {
        self.unsent.remove(&kind);
        match kind {
            StateKind::Dump if is_stored => {}
            StateKind::Dump => {
                self.exit.leaving = Some(Leaving::Lost);
                self.exit.reason = Some(WHY_NO_ROOM.to_owned());
            }
            StateKind::Save => {
                let Some(status) = &mut self.exit.training else { return };
                let Some(save) = status.undelivered else { return };
                let result = deliver(key, save, status, is_stored, programs);
                status.record_delivery(save, result);
            }
        }
    }
}

/// Lets a job's next start find a save that is stored. Returns the result for its training's status.
pub(super) fn deliver(
    key: Key,
    save: CommittedSave,
    status: &TrainingStatus,
    is_stored: bool,
    programs: &mut Programs,
) -> Result<(), String> {
    if !is_stored {
        return Err(WHY_NO_ROOM.to_owned());
    }
    programs.keep_training(key.job, save.step * status.step_ms.unwrap_or(0));
    Ok(())
}
