//! Applies what nodes report about trainings, and prepares a job's record for its next run. See [`crate::training`].

use super::Applier;
use crate::{
    JobId, MemoryMib, NodeId, State,
    command::{PartEndReport, Placement},
    job::Job,
    rehearsal::MEMORY_NOT_TRIED,
    run::{PartState, Run},
    training::{
        FitId, FitNeeds, JobTraining, MovedTraining, PartTraining, ResumeConditions, SavedSize, SupportedGpus,
        TrainingSave, seed_of,
    },
    version,
};

/// The [`crate::moves::Move::detail`] of a job that had a checkpoint of its memory and starts again without it.
const NO_ROOM_TO_RESTORE: &str = "no node that could restore its memory had room";
const RESIZED: &str = "it has another number of nodes or GPUs now";

impl Applier<'_> {
    /// Records the state of a part's trainings in all components of its job.
    pub(super) fn apply_training(&mut self, id: JobId, node: NodeId, mut part: PartTraining) {
        let Some(job) = self.state.job(id).filter(|job| job.training.is_some()) else { return };
        if let Some(save) = &mut part.saved {
            save.ran_s = self.state.run_time_of_job_s(job, node, save.ran_s);
            // The save that a restored run inherits counts as at least 1 s, and must not seem newer than this one.
            if self.version >= version::FAST_MOVES && job.run.as_ref().is_some_and(|run| run.resumed_s.is_some()) {
                save.ran_s = save.ran_s.max(1);
            }
        }
        if let Some(progress) = &mut part.progress {
            progress.at = self.now;
        }
        let orders_before = self.state.desired_training(job);
        let version = self.version;
        self.change_job_unindexed(id, |job| job.note_gpu_memory(part.gpu_memory));
        let needs = part.needs.take().unwrap_or_default();
        if part.saved.is_some() && self.version >= version::RESUME_CONDITIONS {
            self.note_resume_conditions(id, &needs);
        }
        for component in self.state.component_ids(id, |component| component.training.is_some()) {
            let store = |job: &mut Job| job.store_training((id, node), part.clone(), version);
            // A component that has left its nodes before this one may be in the index of the queue.
            if self.state.job(component).is_some_and(|job| job.holds_resources()) {
                self.change_job_unindexed(component, store);
            } else {
                self.change_job(component, store);
            }
        }
        if self.state.job(id).and_then(|job| self.state.desired_training(job)) != orders_before {
            self.touch_nodes_of_components(id);
        }
    }

    fn note_resume_conditions(&mut self, id: JobId, needs: &FitNeeds) {
        let Some(job) = self.state.job(id) else { return };
        let Some(run) = &job.run else { return };
        let mut gpus = Vec::new();
        for alloc in &run.allocs {
            let Some(node) = self.state.node(alloc.node) else { continue };
            let positions = node.inventory.gpus_used(&alloc.gres);
            gpus.extend(positions.iter().map_while(|position| node.inventory.gpus.get(position as usize)));
        }
        let before = job.resume_conditions();
        let conditions = ResumeConditions {
            size: SavedSize::after_save(before.map(|before| &before.size), &job.spec, &run.allocs, needs),
            gpus: SupportedGpus::after_save(before.and_then(|before| before.gpus), &gpus, needs),
        };
        self.change_job_unindexed(id, |job| {
            if let Some(training) = &mut job.training {
                training.conditions = Some(conditions);
            }
        });
    }

    /// Records what the end of a part says about its trainings. It must be called before that end is applied.
    pub(super) fn apply_training_at_end(&mut self, id: JobId, node: NodeId, ended: &PartEndReport) {
        let Some(job) = self.state.job(id).filter(|job| job.training.is_some()) else { return };
        let gpu_count = job.run.as_ref().zip(self.state.node(node)).map_or(0, |(run, node)| run.gpus_on(node).len());
        // The peak is that of all GPUs on the node together.
        let gpu_memory = ended.usage.gpu.map(|usage| MemoryMib(usage.memory.0.div_ceil(gpu_count.max(1))));
        self.change_job_unindexed(id, |job| job.note_gpu_memory(gpu_memory));
        if let Some(part) = &ended.training {
            self.apply_training(id, node, PartTraining::clone(part));
        }
        if let Some(checkpoint) = &ended.checkpoint {
            self.change_job_unindexed(id, |job| job.extend_training_save_to(checkpoint.ran_s));
        }
        // The other parts may have waited only for this one.
        if self.state.job(id).is_some_and(|job| job.is_departing()) {
            self.touch_nodes_of_components(id);
        }
    }

    pub(super) fn apply_runs_pytorch(&mut self, id: JobId) {
        if self.state.job(id).is_some_and(|job| !job.spec.saves_training() && job.spec.check_restartable().is_ok()) {
            self.change_job_unindexed(id, |job| job.runs_pytorch = true);
        }
    }

    /// Drops a checkpoint of memory that the job only prefers, if the planner has placed it where that is of no use.
    pub(super) fn drop_unplaced_checkpoint(&mut self, id: JobId, placement: &Placement) {
        let Some(job) = self.state.job(id).filter(|job| job.may_resume_anywhere()) else { return };
        if job.spec.is_rehearsal {
            self.change_job(id, |job| job.discard_checkpoint(MEMORY_NOT_TRIED));
        } else if !self.state.can_restore_at(job, placement) {
            let size = (placement.allocs.len() as u32, job.spec.gpus_per_node_in(&placement.allocs));
            let is_resized =
                job.resume_conditions().is_some_and(|saved| (saved.size.nodes, saved.size.gpus_per_node) != size);
            self.change_job(id, |job| job.discard_checkpoint(if is_resized { RESIZED } else { NO_ROOM_TO_RESTORE }));
        }
    }

    /// Prepares the record of a job's trainings for the run that has just been placed.
    pub(super) fn begin_training(&mut self, id: JobId) {
        let Some(job) = self.state.job(id).filter(|job| job.spec.saves_training()) else { return };
        // The components of a heterogeneous job are submitted and placed at the same times, so they get the same seed.
        let numbers = [u64::from(job.leader_id().0), job.submitted.0, self.now.0];
        let seed = seed_of(&self.state.settings().cluster_name, numbers);
        let mut first = JobTraining { seed, ..JobTraining::default() };
        if job.training.is_none()
            && let Some(resume) = &job.spec.resume
        {
            first = resume.training();
            // A job that is cancelled while it waits has taken nothing over.
            self.change_job(resume.job, Job::give_up_saves);
        }
        self.change_job_unindexed(id, |job| {
            let training = job.training.get_or_insert_with(|| Box::new(first));
            training.was_interrupted = training.has_saves && training.has_unfinished_fit();
            training.parts.clear();
            if job.spec.gpus_min.is_some() {
                training.gpus_per_node = job.run.as_ref().map(|run| job.spec.gpus_per_node_in(&run.allocs));
            }
            if job.checkpoint.is_none() {
                job.forget_run_time_of_training();
            }
        });
    }

    fn touch_nodes_of_components(&mut self, id: JobId) {
        let components = self.state.components_or_self(id);
        let runs = components.into_iter().filter_map(|component| component.run.as_ref());
        let nodes: Vec<NodeId> = runs.flat_map(Run::held).map(|alloc| alloc.node).collect();
        for node in nodes {
            self.touch_node(node);
        }
    }
}

impl State {
    /// Converts the run time of the part on `node` to that of its job, which is counted from the script's start.
    fn run_time_of_job_s(&self, job: &Job, node: NodeId, part_ran_s: u64) -> u64 {
        let Some(run) = &job.run else { return part_ran_s };
        let script_start = self.job(job.leader_id()).and_then(|leader| leader.run.as_ref()?.launched);
        let this_run_s = match (run.part_on(node), script_start) {
            (Some(PartState::Running { since }), Some(start)) => since.plus_s(part_ran_s).since_s(start),
            _ => part_ran_s,
        };
        this_run_s.saturating_add(run.resumed_s.unwrap_or(0))
    }

    /// Returns true if a placement has what the job's checkpoint needs.
    pub(super) fn can_restore_at(&self, job: &Job, placement: &Placement) -> bool {
        let [alloc] = placement.allocs.as_slice() else { return false };
        let Some(node) = self.node(alloc.node) else { return false };
        let need = self.needs_to_continue(job);
        let gpus = node.inventory.gpus_used(&alloc.gres);
        let has_failed_there = job.moved.as_ref().is_some_and(|moved| moved.failed_on.contains(&node.id));
        let gpus_before = job.training.as_ref().and_then(|training| training.gpus_per_node);
        !has_failed_there
            && gpus_before.is_none_or(|before| before == job.spec.gpus_per_node_in(&placement.allocs))
            && need.admits(&node.inventory)
            && need.slice.in_cluster(self).is_met_by(node, alloc)
            && gpus.iter().all(|position| need.gpus.fits_now(node.inventory.gpus.get(position as usize)))
    }
}

impl Job {
    fn note_gpu_memory(&mut self, used: Option<MemoryMib>) {
        if let Some(training) = &mut self.training {
            training.gpu_memory = training.gpu_memory.max(used.filter(|used| used.0 > 0));
        }
    }

    /// Stores the report of one part, which may belong to another component.
    fn store_training(&mut self, key: (JobId, NodeId), part: PartTraining, version: u16) {
        let Some(training) = &mut self.training else { return };
        let saved = part.saved;
        training.has_saves |= version >= version::LASTING_TRAININGS && saved.or(training.saved).is_some();
        training.kind = part.kind().unwrap_or(training.kind);
        let saved_fit = part.saved_fit;
        let spool = part.spool;
        let is_not_loaded = part.has_not_loaded();
        let saved_before = training.parts.insert(key, part).and_then(|before| before.saved);
        // The save of an earlier attempt would not be loaded after another start either.
        if is_not_loaded && training.parts.values().all(|part| part.saved.is_none()) {
            training.saved = None;
        }
        // A node repeats its last report on each new stream.
        if let Some(save) = saved.filter(|save| saved_before.is_none_or(|before| !before.is_same_as(*save)))
            && !training.awaits_other_spools(spool)
        {
            self.store_training_save(save, saved_fit);
        }
        self.update_moved_training(version);
    }

    fn store_training_save(&mut self, save: TrainingSave, fit: Option<FitId>) {
        let Some(training) = &mut self.training else { return };
        // Each node of a fit reports its saves, and one of them may be late.
        if training.saved.is_some_and(|newest| newest.ran_s > save.ran_s) {
            return;
        }
        // A job that saves the same step in every attempt makes no progress.
        if training.saved.is_none_or(|newest| newest.step != save.step) {
            self.launch_faults = 0;
        } else if self.run.as_ref().is_some_and(|run| run.resumed_s.is_some()) {
            // Restored processes name their last save again, which does not make it any newer.
            return;
        }
        training.saved = Some(save);
        training.saved_fit = fit;
        self.outdate_checkpoints_before_training();
    }

    /// Marks the checkpoints of memory that are older than the training's save.
    pub(super) fn outdate_checkpoints_before_training(&mut self) {
        let Some(save) = self.training_save() else { return };
        let mut next = self.checkpoint.as_mut();
        while let Some(checkpoint) = next {
            checkpoint.is_outdated |= checkpoint.ran_s < save.ran_s;
            next = checkpoint.before.as_deref_mut();
        }
    }

    /// Makes the save of a departure as new as the checkpoint that its node took after `part_ran_s`. The ranks have
    /// waited in between.
    fn extend_training_save_to(&mut self, part_ran_s: u64) {
        let resumed_s = self.run.as_ref().and_then(|run| run.resumed_s).unwrap_or(0);
        if self.end_order.is_none()
            && let Some(training) = &mut self.training
            && training.is_saved_for_departure()
            && let Some(save) = &mut training.saved
        {
            // A run time of 0 would mean that the save is from before the script's start.
            save.ran_s = part_ran_s.saturating_add(resumed_s).max(1);
        }
    }

    /// Makes the training's save count as older than anything that the job does next.
    pub(super) fn forget_run_time_of_training(&mut self) {
        if let Some(save) = self.training.as_mut().and_then(|training| training.saved.as_mut()) {
            save.ran_s = 0;
        }
    }

    /// Updates what the job's last move says about its training: from the reports of the attempt that is ending, or
    /// from the step at which a later one has resumed.
    pub(super) fn update_moved_training(&mut self, version: u16) {
        let is_training =
            if version >= version::UNLIKE_MACHINES { self.is_known_training() } else { self.is_training() };
        if !is_training {
            return;
        }
        let (Some(training), Some(moved)) = (&self.training, &mut self.moved) else { return };
        if moved.attempt == self.attempt {
            // A run in which no part has reported, as after a failed restore, may have inherited the description.
            if moved.training.is_none() || !training.parts.is_empty() {
                moved.training = Some(MovedTraining::of(training));
            }
            self.update_course();
        } else if self.run.as_ref().is_some_and(|run| run.resumed_s.is_none())
            && let Some(moved_training) = &mut moved.training
        {
            moved_training.note_resumption(training);
            moved.update_loss_of_training();
        }
    }
}
