//! Handles jobs whose checkpoint needs GPUs that no node offers.
//!
//! Such a job waits for as long as it had run, within limits. Its wait is over if the GPUs are missing when that time
//! ends and were not known to be offered when it began. Otherwise it waits for another period. After the wait, the job
//! may start on other GPUs, and only such a start discards the checkpoint. Run time that a saved training holds does
//! not count, and a job whose training is as new as its checkpoint does not wait at all.

use super::{Applier, tick::due_ids};
use crate::{
    State, TimeMs,
    gpu::SavedGpus,
    job::{Hold, Job, JobState},
    layout::GPU,
    need::NodeRequirements,
    node::{Liveness, Node},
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
    pub fn offers_saved_gpus(&self, job: &Job) -> bool {
        let need = self.needs_to_continue(job);
        let mut nodes = self.partitions_of(job).flat_map(|partition| self.nodes_of(partition));
        nodes.any(|node| {
            let withheld = node.gres_withheld(GPU);
            node.takes_jobs() && has_saved_gpus(node, &need, |position| !withheld.contains(position))
        })
    }

    /// Returns whether an owner will lend the GPUs for a job's checkpoint again before the job could redo its work.
    pub fn expects_saved_gpus(&self, job: &Job) -> bool {
        if job.checkpoint.is_none() {
            return false;
        }
        let redone = self.now().plus_s(job.run_time_only_in_checkpoint_s());
        let need = self.needs_to_continue(job);
        let mut nodes = self.partitions_of(job).flat_map(|partition| self.nodes_of(partition));
        nodes.any(|node| {
            let returns = node.inventory.taken_back.as_ref().and_then(|notice| notice.until);
            returns.is_some_and(|returns| returns <= redone)
                && node.liveness == Liveness::Up
                && node.drain.is_none()
                && has_saved_gpus(node, &need, |position| node.inventory.gpus[position as usize].fault.is_none())
        })
    }

    /// Returns whether a waiting job may start from its beginning on GPUs that cannot restore its checkpoint.
    pub fn may_start_over(&self, job: &Job) -> bool {
        job.gpu_wait_is_over
            && job.gpu_wait_due().is_some()
            && job.may_requeue()
            && !self.offers_saved_gpus(job)
            && !self.expects_saved_gpus(job)
    }

    /// Returns true if the job can only continue from its checkpoint. That holds all of its processes, and they are
    /// restored on one node.
    pub fn must_restore(&self, job: &Job) -> bool {
        job.checkpoint.is_some() && !job.may_resume_anywhere() && !self.may_start_over(job)
    }

    /// Returns what a job needs of the nodes on which it starts next.
    pub fn needs_to_start<'a>(&self, job: &'a Job) -> NodeRequirements<'a> {
        let need = if job.may_resume_anywhere() || self.may_start_over(job) {
            NodeRequirements::for_new_start(job)
        } else {
            self.needs_to_continue(job)
        };
        need.in_cluster(self)
    }

    /// Returns true if `node` would be allowed to restore the job, given room. For a job that runs, that concerns the
    /// checkpoint which its node would take now.
    pub fn could_continue_on(&self, job: &Job, node: &Node, now: TimeMs) -> bool {
        let mut need = self.needs_to_continue(job).in_cluster(self);
        let alloc = job.run.as_ref().and_then(|run| run.allocs.first());
        let source = alloc.and_then(|alloc| Some((&self.node(alloc.node)?.inventory, alloc)));
        let gpus = source.and_then(|(inventory, alloc)| {
            let positions = inventory.gpus_used(&alloc.gres);
            let model = inventory.gpus.get(positions.iter().next()? as usize)?.model.clone();
            Some(SavedGpus { model, count: positions.len() as u32, memory: None })
        });
        if let Some((inventory, _)) = source {
            need.processor = &inventory.processor;
            need.gpus.saved = gpus.as_ref();
        }
        has_saved_gpus(node, &need, |_| true) && !self.is_barred(job.owner.uid) && !self.is_closed_to(node, job, now)
    }

    /// Returns true if the node's users or its owner's terms keep the job from starting there.
    pub(super) fn is_closed_to(&self, node: &Node, job: &Job, now: TimeMs) -> bool {
        self.machines().closed_to_owner(&job.owner).contains(&node.id) || self.bar(&node.inventory, job, now).is_some()
    }

    pub(super) fn needs_to_continue<'a>(&self, job: &'a Job) -> NodeRequirements<'a> {
        NodeRequirements::of(job).at_version(self.entry_version())
    }
}

/// Returns whether a node could restore a checkpoint on those of its GPUs whose position passes `is_usable`.
fn has_saved_gpus(node: &Node, need: &NodeRequirements<'_>, is_usable: impl Fn(u32) -> bool) -> bool {
    let gpus_needed = need.gpus.saved.map_or(0, |saved| saved.count as usize);
    let usable = (0..).zip(&node.inventory.gpus).filter(|(position, _)| is_usable(*position));
    need.admits(&node.inventory) && usable.filter(|(_, gpu)| need.gpus.suits(Some(gpu))).count() >= gpus_needed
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
    pub fn gpu_wait_due(&self) -> Option<TimeMs> {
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

    /// Drops the checkpoint of a waiting job, and tells its user `why`.
    pub(super) fn discard_checkpoint(&mut self, why: &str) {
        self.checkpoint = None;
        if let Some(moved) = &mut self.moved {
            why.clone_into(&mut moved.detail);
        }
        self.update_course();
    }
}
