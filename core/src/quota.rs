//! What the checkpoints of a user take in the vault. Whoever has too much saves no more, except where a job has to leave its node.

use crate::{Refusal, State, authz::is_operator, checkpoint::Checkpoint, command::Identity, job::Job};

/// Said of a job that is not saved any more.
pub(crate) const FULL: &str = "its user's checkpoints take as much as they may; it is saved again when some are gone";

impl Job {
    /// What its checkpoints hold. They go when it ends.
    pub(crate) fn saved_bytes(&self) -> u64 {
        let last = self.checkpoint.as_ref().filter(|_| !self.is_over());
        let all = std::iter::successors(last, |saved: &&Checkpoint| saved.before.as_deref());
        all.fold(0, |sum, saved| sum.saturating_add(saved.bytes))
    }
}

impl State {
    /// What a user's jobs have in the vault, in bytes. What checkpoints share counts for each.
    pub fn saved_of(&self, uid: u32) -> u64 {
        self.derived.saved_of.get(&uid).copied().unwrap_or(0)
    }

    /// True if a user's checkpoints have reached their limit.
    pub fn is_vault_full(&self, uid: u32) -> bool {
        self.settings().user_saved_max.is_some_and(|most| self.saved_of(uid) >= most)
    }

    /// Refuses a checkpoint that was asked for. Operators may.
    pub(crate) fn admit_save(&self, who: &Identity, job: &Job) -> Result<(), Refusal> {
        let uid = job.owner.uid;
        if !self.is_vault_full(uid) || is_operator(self, who) {
            return Ok(());
        }
        let (has, most) = (self.saved_of(uid) >> 20, self.settings().user_saved_max.unwrap_or(0) >> 20);
        let what = format!(
            "the checkpoints of the user's jobs take {has} MiB, and {most} are allowed: try again when some of them have ended, or ask \
             an operator to raise max_user_checkpoint_gib"
        );
        Err(Refusal::UserFull { what })
    }

    pub(crate) fn add_saved(&mut self, job: &Job) {
        let bytes = job.saved_bytes();
        if bytes > 0 {
            let sum = self.derived.saved_of.entry(job.owner.uid).or_insert(0);
            *sum = sum.saturating_add(bytes);
        }
    }

    pub(crate) fn remove_saved(&mut self, job: &Job) {
        let uid = job.owner.uid;
        match self.saved_of(uid).saturating_sub(job.saved_bytes()) {
            0 => self.derived.saved_of.remove(&uid),
            left => self.derived.saved_of.insert(uid, left),
        };
    }
}
