//! Returns evicted jobs to their home node once its owner lends it again.
//!
//! A job's home is the node from which it was first sent away, if the job has asked to return.

use super::Applier;
use crate::{
    JobId, NodeId, State,
    job::{Job, JobState},
    layout::GPU,
    run::Run,
    shared::Shared,
    version,
};

impl State {
    /// Returns the jobs that want to return to a node, each with that node.
    pub fn homebound(&self) -> impl Iterator<Item = (NodeId, &Shared<Job>)> {
        self.derived.homebound.iter().filter_map(|(node, id)| Some((*node, self.job(*id)?)))
    }
}

impl Applier<'_> {
    /// Tells as many running jobs to return to their `home` node as fit there.
    pub(super) fn call_jobs_home(&mut self, home: NodeId) {
        let Some(node) = self.state.node(home) else { return };
        let mut free_cpus = u64::from(node.cpus_free());
        let mut free_memory = node.memory_free();
        let mut free_gpus = node.gres_positions(GPU, None).len().saturating_sub(node.gres_busy(GPU).len());
        let mut returning = Vec::new();
        let mut tenants = Vec::new();
        for (_, id) in self.state.derived.homebound.range((home, JobId(0))..=(home, JobId(u32::MAX))) {
            let Some(job) = self.state.job(*id) else { continue };
            let Some([alloc]) = job.run.as_ref().map(|run| run.allocs.as_slice()) else { continue };
            let gpus = u64::from(alloc.gpus());
            let fits = alloc.cpus.len() <= free_cpus && alloc.memory <= free_memory && gpus <= free_gpus;
            let tenant = self.state.tenant_of(job);
            if self.state.is_excluded_from(job, node) || tenants.iter().any(|other| tenant.excludes(*other)) {
                continue;
            }
            if self.version >= version::UNLIKE_MACHINES && !self.state.could_continue_on(job, node, self.now) {
                continue;
            }
            if job.state == JobState::Running && job.end_order.is_none() && alloc.node != home && fits {
                tenants.push(tenant);
                free_cpus -= alloc.cpus.len();
                free_memory.0 -= alloc.memory.0;
                free_gpus -= gpus;
                returning.push(job.id);
            }
        }
        for id in returning {
            self.change_job(id, |job| job.returns = true);
        }
    }
}

impl Job {
    /// Makes `node` the job's home, if the job has none and leaves because the owner has sent it away.
    pub(super) fn remember_home(&mut self, node: NodeId) {
        if self.spec.prefer_home
            && !self.returns
            && self.sleep.is_none()
            && self.preempted.is_none()
            && self.run.as_ref().is_some_and(has_one_node)
        {
            self.home.get_or_insert(node);
        }
    }

    /// Notes that the job starts on `node`. A job that is back at home forgets it.
    pub(super) fn note_arrival(&mut self, node: Option<NodeId>) {
        self.returns = false;
        self.yielded = None;
        // A job that goes back to its spare has a home for that start only.
        if self.home == node || !self.spec.prefer_home {
            self.home = None;
        }
    }
}

fn has_one_node(run: &Run) -> bool {
    run.allocs.len() == 1
}
