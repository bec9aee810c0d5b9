//! Running jobs give way to a waiting one.

use super::Applying;
use crate::{
    JobId, Refusal, TimeMs,
    accounting::PreemptMode,
    command::Preempt,
    job::{EndCause, EndOrder, Job, JobState, Reason, SignalScope},
    moves::Left,
    run::Run,
};

const SIGTERM: i32 = 15;

impl Applying<'_> {
    /// Preempts all of the victims or none: a part of them would be of no use to the job.
    pub(super) fn preempt(&mut self, order: &Preempt) -> Result<u32, Refusal> {
        let stale = || Refusal::StalePlacement { why: "a job of the preemption changed".to_owned() };
        let state = &*self.state;
        let job = state.job(order.job).filter(|job| job.is_ready()).ok_or_else(stale)?;
        let partition = state.partitions_of(job).find(|one| one.name == order.partition).ok_or_else(stale)?;
        let how = |&(id, attempt, node)| {
            let victim = state.job(id).filter(|victim| victim.attempt == attempt)?;
            Some((id, state.preemption((job, partition), (victim, state.node(node)?), self.now)?))
        };
        let all = order.victims.iter().map(how).collect::<Option<Vec<_>>>().ok_or_else(stale)?;
        for (id, preemption) in &all {
            self.change(*id, |victim| victim.preempted = Some(*preemption));
            match preemption.mode {
                PreemptMode::Suspend => self.suspend(*id)?,
                PreemptMode::Checkpoint => {}
                _ if preemption.grace_s == 0 => self.end_preempted(*id),
                // As in Slurm, the steps hear of it at once, and the script when the grace time is over.
                _ => self.signal(*id, SIGTERM, SignalScope::Steps, None)?,
            }
        }
        Ok(all.len() as u32)
    }

    /// Ends the runs whose grace time is over, and resumes those whose CPUs are free again.
    pub(super) fn follow_preemptions(&mut self) {
        let open: Vec<_> = self.state.preempted().filter_map(|job| Some((job.id, job.preempted?))).collect();
        for (id, preemption) in open {
            match preemption.mode {
                // It is refused while others have its CPUs.
                PreemptMode::Suspend if !self.state.awaits_preemptor(&preemption, self.now) => drop(self.resume(id)),
                PreemptMode::Suspend => {}
                _ if preemption.due() <= self.now => self.end_preempted(id),
                _ => {}
            }
        }
    }

    /// As in Slurm, a job that ends within its grace time has still been preempted.
    pub(super) fn end_grace(&mut self, id: JobId) {
        let mode = self.state.job(id).and_then(|job| job.open_preemption()).map(|one| one.mode);
        if matches!(mode, Some(PreemptMode::Cancel | PreemptMode::Requeue)) {
            self.end_preempted(id);
        }
    }

    fn end_preempted(&mut self, id: JobId) {
        let now = self.now;
        self.change(id, |job| job.give_way(now));
    }

    /// True if other jobs have CPUs that a suspended one has lent.
    pub(super) fn cpus_are_lent(&self, job: &Job) -> bool {
        let mut allocs = job.run.iter().filter(|_| job.lends_cpus()).flat_map(Run::held);
        allocs.any(|alloc| self.state.node(alloc.node).is_some_and(|node| !node.taken.cpus.is_disjoint(&alloc.cpus)))
    }
}

impl Job {
    /// Orders the end of a preempted run. A job that may not return to the queue ends for good.
    fn give_way(&mut self, now: TimeMs) {
        let Some(preemption) = self.preempted else { return };
        let cause = if preemption.mode != PreemptMode::Cancel && (self.may_requeue() || self.may_resume(false)) {
            EndCause::Requeue { hold: false }
        } else {
            self.note_move(&self.clone(), Left::Unsaved, (&preemption.why(), ""), now);
            (self.state, self.reason, self.ended) = (JobState::Preempted, Reason::None, Some(now));
            EndCause::Cancelled { uid: 0 }
        };
        self.end_order = Some(EndOrder { cause, since: now });
    }
}
