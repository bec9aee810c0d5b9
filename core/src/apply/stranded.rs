//! A job whose checkpoint needs GPUs that no node offers waits for a while, and then gives the checkpoint up.

use super::Applying;
use crate::{
    JobId, State, TimeMs,
    job::{Hold, Job, JobState},
    layout::GPU,
    need::Need,
};

/// It waits as long as it had run, within these bounds, in seconds.
const WAIT_S: (u64, u64) = (60, 86_400);

/// Most jobs that one tick looks at.
const DUE_MAX: usize = 1_000;

impl Applying<'_> {
    /// Looks at the jobs whose wait is over.
    pub(super) fn end_gpu_waits(&mut self) -> usize {
        let now = self.now;
        let due = self.state.derived.gpu_waits.iter().take_while(|(due, _)| *due <= now);
        let due: Vec<JobId> = due.map(|(_, id)| *id).take(DUE_MAX).collect();
        for id in &due {
            let is_offered = self.state.job(*id).is_some_and(|job| self.state.offers_saved_gpus(job));
            self.change(*id, |job| match job.gpu_wait {
                Some((_, false)) if !is_offered => job.give_up_on_gpus(now),
                _ => job.wait_for_gpus(now, is_offered),
            });
        }
        due.len()
    }
}

impl State {
    /// True if a node that takes jobs has the GPUs for a job's checkpoint, whether or not other jobs use them.
    pub fn offers_saved_gpus(&self, job: &Job) -> bool {
        let need = Need::of(job);
        let least = need.gpus.saved.map_or(0, |saved| saved.count as usize);
        let nodes = self.partitions_of(job).flat_map(|partition| self.nodes_of(partition));
        nodes.filter(|node| node.takes_jobs() && need.admits(&node.inventory)).any(|node| {
            let withheld = node.gres_withheld(GPU);
            let offered = (0..).zip(&node.inventory.gpus).filter(|(position, _)| !withheld.contains(*position));
            offered.filter(|(_, gpu)| need.gpus.suits(Some(gpu))).count() >= least
        })
    }
}

impl Job {
    /// Begins the wait, if its checkpoint needs certain GPUs.
    pub(super) fn wait_for_gpus(&mut self, now: TimeMs, is_offered: bool) {
        let saved = self.checkpoint.as_ref().filter(|saved| saved.gpus.is_some());
        self.gpu_wait = saved.map(|saved| (now.plus_s(saved.ran_s.clamp(WAIT_S.0, WAIT_S.1)), is_offered));
    }

    /// When its wait is over.
    pub fn gpu_wait_due(&self) -> Option<TimeMs> {
        let needs = self.checkpoint.as_ref().is_some_and(|saved| saved.gpus.is_some());
        self.gpu_wait
            .map(|(due, _)| due)
            .filter(|_| needs && self.state == JobState::Pending && self.hold == Hold::None)
    }

    fn give_up_on_gpus(&mut self, now: TimeMs) {
        const WHY: &str = "no node offers GPUs of the model and driver that its checkpoint needs";
        self.wait_for_gpus(now, false);
        if !self.may_requeue() {
            self.hold = Hold::User;
            self.reason_text = Some(WHY.to_owned());
            return self.refresh_queueing(now);
        }
        self.checkpoint = None;
        self.moved.iter_mut().for_each(|moved| moved.detail = WHY.to_owned());
        self.settle_move();
    }
}
