//! Says where a waiting job can continue from its checkpoint, and what it would lose by starting its script again.
//!
//! A job never waits beside a machine that can run it, unless waiting is expected to finish sooner (ADR 0069). A new
//! start repeats [`State::work_at_stake_s`], so the job waits only for a restore that is expected within that time.
//! Only the planner can foresee a restore. It marks the other case with [`crate::command::Placement::starts_over`].

use super::{Applier, idle_fit::fits_alone_on};
use crate::{
    JobId, State, TimeMs,
    gpu::SavedGpus,
    history,
    job::{Job, JobState},
    moves::{MachineCounts, RestartRisk},
    need::NodeRequirements,
    node::{Inventory, Liveness, Node},
    version,
};

/// This is stored, so changing it needs a new version of entries.
const NOT_EXPECTED: &str = "no machine that can restore its checkpoint was expected soon enough";

/// A node's daemon restarts within this time.
const SOURCE_WAIT_MIN_S: u64 = 30;

impl Applier<'_> {
    /// Drops the checkpoint of a job that is about to start, and corrects the history, which says that it continues.
    pub(super) fn start_over(&mut self, id: JobId) {
        let now = self.now;
        self.change_job(id, |job| {
            job.keep_spare(now);
            job.give_up_checkpoint();
        });
        if let Some(job) = self.state.job(id) {
            history::write_corrected_move(job, self.mirror);
        }
    }
}

impl State {
    /// Returns the run time that a waiting job would repeat if it started over, or `None` if it does not have that choice.
    pub fn work_at_stake_s(&self, job: &Job) -> Option<u64> {
        let has_choice =
            self.entry_version() >= version::UNLIKE_MACHINES && job.can_start_over() && self.must_restore(job);
        has_choice.then(|| job.run_time_only_in_checkpoint_s())
    }

    /// Returns the times at which owners will lend again what a job's checkpoint needs, as far as they come before the
    /// job could redo its work. A time may have passed.
    pub fn announced_returns<'a>(&'a self, job: &'a Job) -> impl Iterator<Item = TimeMs> + 'a {
        let redone = self.now().plus_s(job.run_time_only_in_checkpoint_s());
        let need = self.needs_to_continue(job);
        let nodes = self.partitions_of(job).flat_map(|partition| self.nodes_of(partition));
        nodes.filter_map(move |node| {
            let returns = node.inventory.taken_back.as_ref()?.until.filter(|returns| *returns <= redone)?;
            let is_of_use = node.liveness == Liveness::Up
                && node.drain.is_none()
                && has_saved_gpus(node, &need, |position| node.inventory.gpus[position as usize].fault.is_none());
            is_of_use.then_some(returns)
        })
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
        self.restore_test(job)(node) && !self.is_barred(job.owner.uid) && !self.is_closed_to(node, job, now)
    }

    /// Returns a test of whether a node has the processor and the GPUs for that checkpoint.
    fn restore_test<'a>(&'a self, job: &'a Job) -> impl Fn(&Node) -> bool + 'a {
        let of_last_checkpoint = self.needs_to_continue(job).in_cluster(self);
        let alloc = job.run.as_ref().and_then(|run| run.allocs.first());
        let source = alloc.and_then(|alloc| Some((&self.node(alloc.node)?.inventory, alloc)));
        let gpus = source.and_then(|(inventory, alloc)| {
            let positions = inventory.gpus_used(&alloc.gres);
            let model = inventory.gpus.get(positions.iter().next()? as usize)?.model.clone();
            Some(SavedGpus { model, count: positions.len() as u32, memory: None })
        });
        let processor = source.map(|(inventory, _)| inventory.needs_of_checkpoint(&inventory.processor));
        move |node| {
            let mut need = of_last_checkpoint;
            if let Some(processor) = &processor {
                need.processor = processor;
                need.gpus.saved = gpus.as_ref();
            }
            has_saved_gpus(node, &need, |_| true)
        }
    }

    /// Counts the machines to which a job on one node could move now, whether or not they are free.
    pub fn count_machines(&self, job: &Job) -> MachineCounts {
        let mut counts = MachineCounts::default();
        let can_restore = self.restore_test(job);
        for node in self.nodes().filter(|node| node.takes_jobs() && self.could_start_on(job, node)) {
            counts.can_run += 1;
            counts.can_restore += u32::from(can_restore(node));
        }
        counts
    }

    /// Says how likely a running job is to start again if it has to move. Its node is told that at the launch, because a
    /// drain waits for no controller. So a machine that is out of service may start it again, but is not relied on.
    pub fn restart_risk(&self, job: &Job) -> RestartRisk {
        let Some([alloc]) = job.run.as_ref().map(|run| run.allocs.as_slice()) else { return RestartRisk::None };
        let has_choice =
            self.entry_version() >= version::UNLIKE_MACHINES && job.het.is_none() && job.may_repeat_script();
        let Some(own) = self.node(alloc.node).filter(|_| has_choice) else { return RestartRisk::None };
        let can_restore = self.restore_test(job);
        let mut unlike = self.nodes().filter(|node| !are_alike(&node.inventory, &own.inventory) && !can_restore(node));
        if !unlike.any(|node| self.could_start_on(job, node)) {
            RestartRisk::None
        } else if self.nodes().any(|node| node.takes_jobs() && can_restore(node) && self.could_start_on(job, node)) {
            RestartRisk::Possible
        } else {
            RestartRisk::Likely
        }
    }

    /// Returns true if `node` could start a job on one node, which does not run there.
    pub(crate) fn could_start_on(&self, job: &Job, node: &Node) -> bool {
        let is_its_own = job.run.as_ref().is_some_and(|run| run.holds(node.id));
        let mut partitions = self.partitions_of(job).filter(|partition| partition.has_node(&node.name));
        !is_its_own
            && NodeRequirements::for_new_start(job).admits(&node.inventory)
            && !self.is_closed_to(node, job, self.now())
            && partitions.any(|partition| fits_alone_on(self, &job.spec, partition, node))
    }

    /// Returns true if the node's users or its owner's terms keep the job from starting there.
    pub(super) fn is_closed_to(&self, node: &Node, job: &Job, now: TimeMs) -> bool {
        self.machines().closed_to_owner(&job.owner).contains(&node.id) || self.bar(&node.inventory, job, now).is_some()
    }

    pub(super) fn needs_to_continue<'a>(&self, job: &'a Job) -> NodeRequirements<'a> {
        NodeRequirements::of(job).at_version(self.entry_version())
    }
}

/// This is much quicker than a test of a checkpoint's needs, and settles all nodes of a uniform cluster.
fn are_alike(one: &Inventory, other: &Inventory) -> bool {
    let has_same_gpus = one.gpus.iter().map(|gpu| &gpu.model).eq(other.gpus.iter().map(|gpu| &gpu.model));
    one.processor == other.processor && one.cpuid == other.cpuid && has_same_gpus
}

/// Returns whether a node could restore a checkpoint on those of its GPUs whose position passes `is_usable`.
pub(super) fn has_saved_gpus(node: &Node, need: &NodeRequirements<'_>, is_usable: impl Fn(u32) -> bool) -> bool {
    let gpus_needed = need.gpus.saved.map_or(0, |saved| saved.count as usize);
    let usable = (0..).zip(&node.inventory.gpus).filter(|(position, _)| is_usable(*position));
    need.admits(&node.inventory) && usable.filter(|(_, gpu)| need.gpus.suits(Some(gpu))).count() >= gpus_needed
}

impl Job {
    /// Returns true if the job waits with a checkpoint, and its script may start again instead.
    pub fn can_start_over(&self) -> bool {
        self.state == JobState::Pending && self.checkpoint.is_some() && self.may_repeat_script()
    }

    /// A rehearsal exists to try its checkpoint.
    fn may_repeat_script(&self) -> bool {
        self.may_requeue()
            && !self.spec.session
            && !self.spec.is_rehearsal
            && !self.own_files().has_failed_to_start_again
    }

    /// Returns how long a plain job's node waits for the silent machine that has its checkpoint, or `None` if the job
    /// cannot start again instead. Nothing says when that machine returns, so the wait risks little of the work at stake.
    pub fn wait_for_source_s(&self) -> Option<u64> {
        let may_start_again = self.checkpoint.is_some() && self.may_repeat_script();
        may_start_again.then(|| (self.run_time_only_in_checkpoint_s() / 20).max(SOURCE_WAIT_MIN_S))
    }

    /// Returns the job as it would wait without its checkpoint.
    #[must_use]
    pub fn without_checkpoint(&self) -> Self {
        let mut job = self.clone();
        job.give_up_checkpoint();
        job
    }

    fn give_up_checkpoint(&mut self) {
        // A node's reason for a failed restore says more.
        let failure = self.moved.as_ref().filter(|moved| !moved.failed_on.is_empty()).map(|moved| moved.detail.clone());
        self.discard_checkpoint(failure.as_deref().unwrap_or(NOT_EXPECTED));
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
