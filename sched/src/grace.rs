//! Prefers, for a large job, a node that can save it within its owner's grace. [`gpun_core::grace`] says how that is
//! known. If no such node is free, the job starts on another.
//!
//! A job's size is that of its checkpoint, or the one that its last node has reported. Before that it is the memory
//! that the job asks for, plus `--vram` for each GPU. This preference outranks a node's weight, but not `--prefer` or
//! `--prefer-home`.

use gpun_core::{MemoryMib, State, job::Job, need::MemoryNeed, node::Inventory};

use crate::planner::Planner;

/// Returns the size up to which every node can save a job, or `None` if no node has a limit.
pub(crate) fn saved_everywhere(state: &State) -> Option<MemoryMib> {
    state.nodes().filter_map(|node| node.inventory.saves_max).min()
}

impl<'a> Planner<'a> {
    /// Returns the size of a job that some node could not save in time. Until a node has measured the job, that is the
    /// memory which it asks for. A job that takes whole nodes without naming an amount counts as small.
    pub(crate) fn size_to_save(&self, job: &'a Job, part: usize) -> Option<MemoryMib> {
        let saved_everywhere = self.saved_everywhere?;
        if self.state.why_unsavable(job, &Inventory::default()).is_some() {
            return None;
        }
        let request = self.request_of(job, part);
        if !request.may_be_one_node() {
            return None;
        }
        let gpus = job.spec.gpus_of_job();
        let host_mib = match request.demand.memory {
            MemoryNeed::PerGpu(mib) => mib.saturating_mul(gpus),
            _ => request.min_free(request.tasks_on_one()).memory,
        };
        let gpu_mib = job.spec.vram.map_or(0, |vram| vram.0.saturating_mul(gpus));
        let size = job.measured_size().unwrap_or(MemoryMib(host_mib.saturating_add(gpu_mib)));
        (size > saved_everywhere).then_some(size)
    }
}
