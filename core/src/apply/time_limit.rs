//! Sends a job with `--checkpoint=total=TIME` back to the queue at its time limit, if something holds its progress.
//!
//! That is its memory, a save of its training, or its own files. See [`crate::own_files`] for those.

use super::record::WHY_TIME_LIMIT;
use crate::{
    NodeId, TimeMs,
    command::PartEndReport,
    job::{EndCause, EndOrder, Job},
    moves::ProgressAtExit,
    version,
};

impl Job {
    /// Orders the job back into the queue, unless it has to end. `ran` is the job as it was when it reached its limit on
    /// `node`.
    pub(super) fn pass_time_limit(
        &mut self,
        ran: &Self,
        node: NodeId,
        ended: &PartEndReport,
        version: u16,
        now: TimeMs,
    ) {
        if !self.has_time_after_limit() {
            return;
        }
        let takes_any_save = version >= version::UNLIKE_MACHINES;
        let dump = ended.checkpoint.as_ref().filter(|_| takes_any_save);
        if let Some(dump) = dump {
            self.store_checkpoint(node, dump);
        }
        let has_training = self.has_saved_training_in_run();
        let has_memory = dump.is_some() || (takes_any_save && !has_training && self.has_checkpoint_of_run());
        let has_only_files = !has_memory && !has_training;
        if has_only_files && (!ended.files.has_written || self.own_files().has_yet_to_resume()) {
            return;
        }

        if !has_memory {
            self.checkpoint = None;
        }
        let left = if dump.is_some() { ProgressAtExit::Saved } else { ProgressAtExit::Unsaved };
        self.note_move(ran, left, (WHY_TIME_LIMIT, ended.text.as_deref().unwrap_or_default()), now);
        if let Some(moved) = &mut self.moved {
            moved.detail_cause = ended.cause;
            moved.own_files.has_passed_limit |= has_only_files;
        }
        self.renew_limit();
        self.reason_text.clone_from(&ended.text);
        self.end_order = Some(EndOrder { cause: EndCause::Requeue { hold: false }, since: now });
    }

    /// Returns true if the job's checkpoint is from its present run, and it has saved nothing itself since.
    fn has_checkpoint_of_run(&self) -> bool {
        let resumed_s = self.run.as_ref().and_then(|run| run.resumed_s).unwrap_or(0);
        self.checkpoint.as_ref().is_some_and(|saved| !saved.is_outdated && saved.ran_s > resumed_s)
    }

    /// Counts the job's run time from its checkpoint on, so that the restored run has a whole time limit.
    fn renew_limit(&mut self) {
        let (Some(checkpoint), Some(moved)) = (&mut self.checkpoint, &mut self.moved) else { return };
        let saved_s = std::mem::take(&mut checkpoint.ran_s);
        checkpoint.before = None;
        moved.ran_s = moved.ran_s.saturating_sub(saved_s);
        moved.before_limit_s = moved.before_limit_s.saturating_add(saved_s);
        self.post.told = None;
        self.forget_run_time_of_training();
    }
}
