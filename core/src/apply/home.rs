//! Evicted jobs that return to their machine once it is lent again.

use super::Applying;
use crate::{
    JobId, NodeId, State,
    job::{Job, JobState},
    layout::GPU,
    run::Run,
    shared::Shared,
};

impl State {
    /// Jobs that want to return to a node, and that node.
    pub fn homebound(&self) -> impl Iterator<Item = (NodeId, &Shared<Job>)> {
        self.derived.homebound.iter().filter_map(|(node, id)| Some((*node, self.job(*id)?)))
    }
}

impl Applying<'_> {
    /// Has jobs return to a node that was lent again, as many as fit there now.
    pub(super) fn call_home(&mut self, home: NodeId) {
        let Some(node) = self.state.node(home) else { return };
        let (mut cpus, mut memory) = (u64::from(node.cpus_free()), node.memory_free());
        let mut gpus = node.gres_positions(GPU, None).len().saturating_sub(node.gres_busy(GPU).len());
        let mut going = Vec::new();
        let all = self.state.derived.homebound.range((home, JobId(0))..=(home, JobId(u32::MAX)));
        for job in all.filter_map(|(_, id)| self.state.job(*id)) {
            let allocs = job.run.as_ref().map_or(&[][..], |run| run.allocs.as_slice());
            let [alloc] = allocs else { continue };
            let has_gpus = u64::from(alloc.gpus());
            let fits = alloc.cpus.len() <= cpus && alloc.memory <= memory && has_gpus <= gpus;
            if job.state == JobState::Running && job.end_order.is_none() && alloc.node != home && fits {
                cpus -= alloc.cpus.len();
                memory.0 -= alloc.memory.0;
                gpus -= has_gpus;
                going.push(job.id);
            }
        }
        for id in going {
            self.change(id, |job| job.returns = true);
        }
    }
}

impl Job {
    /// Remembers from where its machine's owner sent it away.
    pub(super) fn leave_home(&mut self, node: NodeId) {
        if self.spec.prefer_home
            && !self.returns
            && self.sleep.is_none()
            && self.preempted.is_none()
            && self.run.as_ref().is_some_and(has_one_node)
        {
            self.home.get_or_insert(node);
        }
    }

    /// It begins to run somewhere.
    pub(super) fn arrive(&mut self, node: Option<NodeId>) {
        self.returns = false;
        self.home = self.home.filter(|home| Some(*home) != node);
    }
}

fn has_one_node(run: &Run) -> bool {
    run.allocs.len() == 1
}
