//! Checks the limits of accounting against the resources that a job would get on the nodes that were picked for it.
//!
//! A job can get more than it has asked for: whole nodes, whole cores, all of a node's memory, or GPUs of a type
//! that has a limit of its own.

use gpun_core::{
    MemoryMib, TimeLimit,
    accounting::ExceededLimit,
    command::Placement,
    job::{GresAlloc, Job, NodeAlloc},
};

use crate::{
    level::NodeShare,
    pick::NodeTasks,
    planner::Planner,
    timeline::{TimeWindow, end_with},
};

impl Planner<'_> {
    /// Returns true if the job would exceed a limit on `nodes`, and keeps that limit for
    /// [`Planner::take_exceeded_limit`]. `limit` replaces the job's own time limit if it is set.
    pub(crate) fn exceeds_limit_on(
        &mut self,
        job: &Job,
        part: usize,
        shape: usize,
        nodes: &[NodeTasks],
        limit: Option<TimeLimit>,
    ) -> bool {
        if !self.state.enforces_limits_on(job) {
            return false;
        }
        let window = TimeWindow::new(self.now, end_with(job, limit.unwrap_or(job.time_limit), self.now));
        let shares = self.table.shares(&self.shapes[shape].request, nodes, window);
        let placement = Placement {
            job: job.id,
            task: None,
            seen_attempt: job.attempt,
            partition: self.parts[part].partition.name.clone(),
            allocs: nodes.iter().zip(&shares).map(|(node, share)| self.trial_alloc(node, share)).collect(),
            time_limit: limit,
            priority: None,
        };
        let Some(policy) = self.state.policy_of_placement(job, &placement, Some(&self.tally), self.now) else {
            return false;
        };
        self.exceeded_limit = Some((job.id, policy));
        true
    }

    /// Returns the limit that has kept this job off the nodes that were picked for it.
    pub(crate) fn take_exceeded_limit(&mut self, job: &Job) -> Option<ExceededLimit> {
        self.exceeded_limit.take_if(|(id, _)| *id == job.id).map(|(_, policy)| policy)
    }

    /// Returns an allocation with the amounts of a share. Its CPUs and devices are not those that the job would get.
    fn trial_alloc(&self, picked: &NodeTasks, share: &NodeShare) -> NodeAlloc {
        let node = self.table.node(picked.slot);
        let mut gres = Vec::new();
        for (lot, &count) in node.inventory.lots().into_iter().zip(&share.gres) {
            if count > 0 {
                let indexes = (0..count).collect();
                gres.push(GresAlloc { name: lot.of.name.clone(), kind: lot.of.kind.clone(), indexes });
            }
        }
        let cpus = (0..self.table.cpus_with_surplus(picked.slot, share)).collect();
        NodeAlloc { node: node.id, cpus, memory: MemoryMib(share.memory), tasks: picked.tasks, gres }
    }
}
