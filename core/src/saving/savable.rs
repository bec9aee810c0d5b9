//! Decides whether a job can be saved. Lending hours, periodic checkpoints, idle sessions and preemption all ask here.

use crate::{State, gpu::SHARD, job::Job, layout::GPU, node::Inventory, spec::JobSpec};

/// The reason, worded for its user, why a job that is root in its image is not saved.
pub const WHY_REMAPPED_ROOT: &str = "it runs with --container-remap-root, which rules out checkpoints";

/// The reason, worded for its user, why a job that has started a container by itself is not saved.
pub const WHY_OWN_NAMESPACES: &str =
    "one of its processes has namespaces of its own, as under Apptainer; submit it with --container-image instead";

/// The reason why a job cannot be saved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Unsavable {
    /// The checkpoint mode of the job or of its partition is `signal` or `none`, or the job has
    /// `--container-remap-root`.
    TurnedOff,
    /// The job has several nodes, or is heterogeneous.
    SeveralNodes,
    /// Programs on the job's GPUs cannot be saved. Its other processes can.
    Gpu,
    /// The last checkpoint of this run failed. The next may succeed.
    LastTryFailed,
}

impl JobSpec {
    /// Returns the reason, worded for the user, if the job cannot be saved whatever its checkpoint mode is.
    pub fn why_never_saved(&self) -> Option<&'static str> {
        // CRIU cannot save the nested user namespace in which a job is root.
        let has_image = self.container_image.is_some();
        (has_image && self.container_remap_root).then_some(WHY_REMAPPED_ROOT)
    }

    /// Returns whether the job asks for GPUs, whole or in shards.
    pub fn uses_gpus(&self) -> bool {
        self.gres_of_job().iter().any(|(name, _, count)| [GPU, SHARD].contains(name) && *count > 0)
    }
}

impl State {
    /// Returns the first reason why a job cannot be saved on `node`.
    ///
    /// A running job is judged by what it has. A pending job is judged by its fewest nodes, and by every partition and
    /// GPU that it may get.
    pub fn why_unsavable(&self, job: &Job, node: &Inventory) -> Option<Unsavable> {
        let has_several_nodes = match &job.run {
            Some(run) => run.allocs.len() > 1,
            None => job.spec.nodes_min() > 1,
        };
        if self.has_checkpoints_off(job) || job.spec.why_never_saved().is_some() {
            Some(Unsavable::TurnedOff)
        } else if has_several_nodes || job.het.is_some() {
            Some(Unsavable::SeveralNodes)
        } else if has_unsavable_gpu(job, node) {
            Some(Unsavable::Gpu)
        } else if job.run.is_some() && job.unsaved.is_some() {
            Some(Unsavable::LastTryFailed)
        } else {
            None
        }
    }

    /// Returns true if a job can leave `node` without losing its work, by a checkpoint or by a save of its training.
    pub fn can_move(&self, job: &Job, node: &Inventory) -> bool {
        job.is_training() || self.why_unsavable(job, node).is_none()
    }

    fn has_checkpoints_off(&self, job: &Job) -> bool {
        match job.spec.checkpoint {
            Some(wanted) => wanted.by_itself,
            None => {
                self.partitions_used_by(job).filter_map(|partition| partition.checkpoint).any(|wanted| wanted.by_itself)
            }
        }
    }
}

fn has_unsavable_gpu(job: &Job, node: &Inventory) -> bool {
    let Some(alloc) = job.run.as_ref().and_then(|run| run.allocs.first()) else {
        return (job.gpu_unsavable || node.gpus.iter().any(|gpu| gpu.unsaved.is_some())) && job.spec.uses_gpus();
    };
    let positions = node.gpus_used(&alloc.gres);
    let mut gpus = positions.iter().filter_map(|position| node.gpus.get(position as usize));
    (job.gpu_unsavable && !positions.is_empty()) || gpus.any(|gpu| gpu.unsaved.is_some())
}
