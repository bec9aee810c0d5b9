//! Limits the space that each user's checkpoints take in the vault.
//!
//! The jobs of a user who has reached the limit are saved only when they have to leave their nodes.

use crate::{Refusal, State, authz::is_operator, command::Identity, job::Job, node::Inventory, savable::Unsavable};

/// The [`Job::unsaved`] of a job whose user has reached the limit. It is stored in the state, so replay depends on its
/// wording.
pub const VAULT_FULL_TEXT: &str =
    "its user's checkpoints take as much as they may; it is saved again when some are gone";

impl Job {
    /// Returns the size of the job's checkpoints. They are removed when the job is over.
    pub(crate) fn saved_bytes(&self) -> u64 {
        if self.is_over() {
            return 0;
        }
        let checkpoints = std::iter::successors(self.checkpoint.as_ref(), |checkpoint| checkpoint.before.as_deref());
        checkpoints.map(|checkpoint| checkpoint.bytes).fold(0, u64::saturating_add)
    }
}

impl State {
    /// Returns the bytes that a user's checkpoints take. Data that several of them share counts for each.
    pub fn saved_of(&self, uid: u32) -> u64 {
        self.derived.saved_of.get(&uid).map_or(0, |sum| u64::try_from(*sum).unwrap_or(u64::MAX))
    }

    /// Returns true if a user's checkpoints have reached their limit.
    pub(crate) fn is_vault_full(&self, uid: u32) -> bool {
        self.settings().user_saved_max.is_some_and(|limit| self.saved_of(uid) >= limit)
    }

    /// Refuses a requested checkpoint if the job's user has reached the limit, unless the caller is an operator.
    pub(crate) fn admit_save(&self, who: &Identity, job: &Job) -> Result<(), Refusal> {
        let uid = job.owner.uid;
        // The saves of a training are not in the vault.
        let saves_only_training = job.spec.saves_training()
            && matches!(
                self.why_unsavable(job, &Inventory::default()),
                Some(Unsavable::TurnedOff | Unsavable::SeveralNodes)
            );
        if !self.is_vault_full(uid) || saves_only_training || is_operator(self, who) {
            return Ok(());
        }
        let used_mib = self.saved_of(uid) >> 20;
        let limit_mib = self.settings().user_saved_max.unwrap_or(0) >> 20;
        let what = format!(
            "the checkpoints of the user's jobs take {used_mib} MiB, and {limit_mib} are allowed: try again when some \
             of them have ended, or ask an operator to raise max_user_checkpoint_gib"
        );
        Err(Refusal::UserFull { what })
    }

    /// Adds a job's checkpoints to its user's total.
    pub(crate) fn add_saved(&mut self, job: &Job) {
        let bytes = job.saved_bytes();
        if bytes > 0 {
            *self.derived.saved_of.entry(job.owner.uid).or_insert(0) += u128::from(bytes);
        }
    }

    /// Subtracts a job's checkpoints from its user's total.
    pub(crate) fn remove_saved(&mut self, job: &Job) {
        let uid = job.owner.uid;
        match self.derived.saved_of.get(&uid).map_or(0, |sum| sum.saturating_sub(job.saved_bytes().into())) {
            0 => self.derived.saved_of.remove(&uid),
            left => self.derived.saved_of.insert(uid, left),
        };
    }
}
