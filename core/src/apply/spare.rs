//! Keeps the checkpoint of a sealed job that starts again, and sends the job back to it. See [`crate::spare`].

use super::Applier;
use crate::{
    JobId, Refusal, Shared, State, TimeMs,
    checkpoint::Checkpoint,
    command::Placement,
    history,
    job::{EndCause, EndOrder, Hold, Job},
    spare::{GoBack, Spare},
};

/// This is stored, so changing it needs a new version of entries.
const WHY_WENT_BACK: &str = "a machine could restore the checkpoint of its earlier, longer run";

impl State {
    /// Returns the running jobs that have a spare.
    pub fn jobs_with_spare(&self) -> impl Iterator<Item = &Shared<Job>> {
        self.derived.with_spare.iter().filter_map(|id| self.job(*id))
    }
}

impl Applier<'_> {
    pub(super) fn go_back(&mut self, order: GoBack) -> Result<u32, Refusal> {
        let now = self.now;
        let job = self.state.job(order.job).ok_or(Refusal::UnknownJob)?;
        self.state.node(order.node).ok_or(Refusal::UnknownNode)?;
        if job.attempt != order.attempt || job.spare_to_go_back_to(now).is_none() {
            return Err(Refusal::StalePlacement { why: "it cannot go back".to_owned() });
        }
        self.change_job(order.job, |job| {
            job.end_order = Some(EndOrder { cause: EndCause::Requeue { hold: false }, since: now });
            job.home = Some(order.node);
            job.take_spare(job.run_time_since_start_s(now).unwrap_or(0));
        });
        Ok(1)
    }

    /// Lets a job that is about to start continue from its spare, if the placement can restore that. Returns whether it does.
    pub(super) fn start_from_spare(&mut self, id: JobId, placement: &Placement) -> bool {
        let Some(gone_back) = self.state.job(id).and_then(|job| job.gone_back(self.now)) else { return false };
        let fits = placement.time_limit.is_none() && self.state.can_restore_at(&gone_back, placement);
        if fits {
            self.change_job(id, |job| job.take_spare(job.moved.as_ref().map_or(0, |moved| moved.ran_s)));
            if let Some(job) = self.state.job(id) {
                history::write_corrected_move(job, self.mirror);
            }
        }
        fits
    }

    /// Sets the time at which the run that has just been placed catches up, or drops a spare that is of no use to it.
    pub(super) fn renew_spare(&mut self, id: JobId) {
        let now = self.now;
        let Some(job) = self.state.job(id) else { return };
        let Some((spare, run)) = job.spare().zip(job.run.as_ref()) else { return };
        // A node of an earlier version, which does not describe its processor, would remove the spare.
        let node = run.script_node().and_then(|node| self.state.node(node));
        let is_kept = node.is_some_and(|node| !node.inventory.cpuid.is_empty());
        let until = now.plus_s(spare.work_s().saturating_sub(job.run_time_in_checkpoint_s()));
        let renewed = Some(Spare { until, ..spare.clone() }).filter(|spare| is_kept && spare.is_ahead(now));
        self.change_job(id, |job| {
            if let Some(moved) = &mut job.moved {
                moved.spare = renewed.map(Box::new);
            }
        });
    }
}

impl Job {
    /// Returns the job as it would wait after going back to its spare.
    pub fn gone_back(&self, now: TimeMs) -> Option<Self> {
        self.spare()?;
        let mut job = self.clone();
        job.take_spare(0);
        job.requeue(now, Hold::None);
        Some(job)
    }

    /// Makes the checkpoint of a job that starts again its spare, unless it has a better one.
    pub(super) fn keep_spare(&mut self, now: TimeMs) {
        // Programs rely on the slice of a GPU with which their script began, and a new start replaces that.
        let may_keep = self.spec.is_sealed() && self.first_slice.is_none() && !self.has_gone_back();
        let is_better = self.run_time_only_in_checkpoint_s() > self.spare().map_or(0, Spare::work_s);
        if may_keep
            && is_better
            && self.training_save().is_none()
            && let (Some(checkpoint), Some(moved)) = (&self.checkpoint, &mut self.moved)
            && moved.failed_on.is_empty()
        {
            moved.spare = Some(Box::new(Spare {
                checkpoint: Checkpoint { before: None, ..checkpoint.clone() },
                until: now,
                first_node: moved.first_node,
                next_step: moved.next_step,
                before_limit_s: moved.before_limit_s,
            }));
        }
    }

    /// Sends a job whose script has just failed back to its spare, if it has one. It then does not start again.
    pub(super) fn go_back_after_failure(&mut self, how: &str, now: TimeMs) {
        if self.spare().is_none_or(|spare| now >= spare.until) {
            return;
        }
        self.take_spare(self.run_time_since_start_s(now).unwrap_or(0));
        if let Some(moved) = &mut self.moved {
            moved.why = format!("its new start failed with {how}, so it needs the checkpoint of its earlier run");
            moved.own_files.has_failed_to_start_again = true;
            moved.own_files.has_resumed = false;
        }
        self.end_order = Some(EndOrder { cause: EndCause::Requeue { hold: false }, since: now });
    }

    /// Makes the spare the job's checkpoint, which discards `discarded_s` of run time.
    fn take_spare(&mut self, discarded_s: u64) {
        let Some(moved) = &mut self.moved else { return };
        let Some(spare) = moved.spare.take() else { return };
        moved.attempt = self.attempt;
        WHY_WENT_BACK.clone_into(&mut moved.why);
        moved.detail.clear();
        moved.detail_cause = None;
        moved.failed_on.clear();
        moved.training = None;
        // The depot has newer files than the checkpoint, as after any rollback.
        moved.latest = None;
        moved.left = Some(spare.checkpoint.at);
        moved.ran_s = spare.checkpoint.ran_s.saturating_add(discarded_s);
        moved.first_node = spare.first_node;
        moved.next_step = spare.next_step;
        moved.before_limit_s = spare.before_limit_s;
        moved.went_back_to = Some(spare.checkpoint.manifest);
        self.checkpoint = Some(spare.checkpoint);
        self.update_course();
    }
}
