//! Applies the timed wait for a checkpoint's GPUs that entries before [`version::UNLIKE_MACHINES`] have.
//!
//! Under those, a job waits for as long as it had run, within limits. Its wait is over if the GPUs are missing when that
//! time ends and were not known to be offered when it began. It may then start on other GPUs. Under later entries, the
//! wait ends without any effect.

use super::{Applier, start_over::has_saved_gpus, tick::due_ids};
use crate::{
    State, TimeMs,
    job::{Hold, Job, JobState},
    layout::GPU,
    version,
};

const NOT_OFFERED: &str = "no node offers GPUs of the model and driver that its checkpoint needs";

const WAIT_MIN_S: u64 = 60;
const WAIT_MAX_S: u64 = 86_400;

/// The most jobs that one tick reviews.
const DUE_MAX: usize = 1_000;

impl Applier<'_> {
    /// Reviews the jobs whose wait is over, and returns their number.
    pub(super) fn end_gpu_waits(&mut self) -> usize {
        let now = self.now;
        let version = self.version;
        let due = due_ids(&self.state.derived.gpu_waits, DUE_MAX, |due| due <= now);
        for id in &due {
            let is_offered = self.state.job(*id).is_some_and(|job| self.state.offers_saved_gpus(job));
            self.change_job(*id, |job| match job.gpu_wait {
                _ if version >= version::UNLIKE_MACHINES => (job.gpu_wait, job.gpu_wait_is_over) = (None, false),
                // GPUs that were offered when the wait began may have left only just now, so the job gets a full wait.
                Some((_, false)) if !is_offered => job.give_up_on_gpus(now, version),
                _ => job.wait_for_gpus(now, is_offered),
            });
        }
        due.len()
    }
}

impl State {
    /// Returns whether a node that takes jobs has the GPUs for a job's checkpoint, even if other jobs are using them.
    pub(crate) fn offers_saved_gpus(&self, job: &Job) -> bool {
        let need = self.needs_to_continue(job);
        let mut nodes = self.partitions_of(job).flat_map(|partition| self.nodes_of(partition));
        nodes.any(|node| {
            let withheld = node.gres_withheld(GPU);
            node.takes_jobs() && has_saved_gpus(node, &need, |position| !withheld.contains(position))
        })
    }

    /// Returns whether an owner will lend the GPUs for a job's checkpoint again before the job could redo its work.
    pub(crate) fn expects_saved_gpus(&self, job: &Job) -> bool {
        job.checkpoint.is_some() && self.announced_returns(job).next().is_some()
    }

    /// Returns whether a waiting job may start from its beginning on GPUs that cannot restore its checkpoint.
    pub fn may_start_over(&self, job: &Job) -> bool {
        job.gpu_wait_is_over
            && job.gpu_wait_due().is_some()
            && job.may_requeue()
            && !self.offers_saved_gpus(job)
            && !self.expects_saved_gpus(job)
    }
}

impl Job {
    /// Begins a wait if the job's checkpoint needs certain GPUs. `is_offered` says whether a node is known to have
    /// them.
    pub(super) fn wait_for_gpus(&mut self, now: TimeMs, is_offered: bool) {
        let needs_gpus = self.checkpoint.as_ref().is_some_and(|saved| saved.gpus.is_some());
        let wait_s = self.run_time_only_in_checkpoint_s().clamp(WAIT_MIN_S, WAIT_MAX_S);
        self.gpu_wait_is_over = false;
        self.gpu_wait = needs_gpus.then_some((now.plus_s(wait_s), is_offered));
    }

    /// Returns when the job's wait for the GPUs of its checkpoint is over, or `None` if it is not waiting for any.
    pub(crate) fn gpu_wait_due(&self) -> Option<TimeMs> {
        let (due, _) = self.gpu_wait?;
        let needs_gpus = self.checkpoint.as_ref().is_some_and(|saved| saved.gpus.is_some());
        let waits = self.state == JobState::Pending && self.hold == Hold::None && !self.may_resume_anywhere();
        (needs_gpus && waits).then_some(due)
    }

    /// Lets the job start on other GPUs, or holds it if it may not start from its beginning.
    fn give_up_on_gpus(&mut self, now: TimeMs, version: u16) {
        self.wait_for_gpus(now, false);
        if !self.may_requeue() {
            self.hold = Hold::User;
            self.reason_text = Some(NOT_OFFERED.to_owned());
            self.refresh_queueing(now);
            return;
        }
        if version >= version::SHORTAGES {
            self.gpu_wait_is_over = true;
        } else {
            self.discard_gpu_checkpoint();
        }
    }

    /// Returns true if the controller has held the job because no node offers the GPUs of its checkpoint.
    pub fn is_held_for_gpus(&self) -> bool {
        self.hold == Hold::User && self.reason_text.as_deref() == Some(NOT_OFFERED)
    }

    /// Drops a checkpoint whose GPUs no node offers, so that the job starts from its beginning.
    pub(super) fn discard_gpu_checkpoint(&mut self) {
        self.discard_checkpoint(NOT_OFFERED);
    }
}
