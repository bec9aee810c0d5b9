//! Preempts running jobs in favour of a waiting one, and follows each preemption to its end.

use super::Applier;
use crate::{
    JobId, Refusal, State, TimeMs,
    accounting::PreemptMode,
    command::Preempt,
    job::{EndCause, EndOrder, Job, JobState, Reason, SignalScope},
    moves::ProgressAtExit,
    node::Node,
    preempt::Preemption,
    run::Run,
};

const SIGTERM: i32 = 15;

impl Applier<'_> {
    /// Preempts all victims of an order or none, since some of them would not make enough room. Returns their number.
    pub(super) fn preempt(&mut self, order: &Preempt) -> Result<u32, Refusal> {
        let Some(victims) = self.confirm_victims(order) else {
            return Err(Refusal::StalePlacement { why: "a job of the preemption changed".to_owned() });
        };
        for &(id, preemption) in &victims {
            // A node does not put a suspended session to sleep.
            let is_running = |victim: &Job| victim.state == JobState::Running;
            if self.state.job(id).is_some_and(|victim| is_running(victim) && self.state.would_give_way(victim)) {
                self.order_to_give_way(id, order.job);
                continue;
            }
            self.change_job(id, |victim| victim.preempted = Some(preemption));
            match preemption.mode {
                PreemptMode::Suspend => self.suspend(id)?,
                // The node learns from its desired document that it has to save the job.
                PreemptMode::Checkpoint => {}
                _ if preemption.grace_s == 0 => self.end_preempted(id),
                // As in Slurm, the steps get a signal at once, and the script when the grace time is over.
                _ => self.signal(id, SIGTERM, SignalScope::Steps, None)?,
            }
        }
        Ok(victims.len() as u32)
    }

    /// Returns how each victim is preempted, or `None` if the order no longer holds for the job or for any victim.
    fn confirm_victims(&self, order: &Preempt) -> Option<Vec<(JobId, Preemption)>> {
        let state = &*self.state;
        let job = state.job(order.job).filter(|job| job.is_ready())?;
        let partition = state.partitions_of(job).find(|partition| partition.name == order.partition)?;
        let mut victims = Vec::new();
        for &(id, attempt, node) in &order.victims {
            let victim = state.job(id).filter(|victim| victim.attempt == attempt)?;
            let node = state.node(node)?;
            let how = state.preemption((job, partition), (victim, node), self.now)?;
            victims.push((id, how));
            // Such a guest would resume on the victim's CPUs, and the lab would wait a second time.
            let lenders = state.lenders_to(victim, node).filter(|lender| state.is_guest_of(lender, job, node));
            let lenders = lenders
                .filter_map(|lender| Some((lender.id, state.preemption((job, partition), (lender, node), self.now)?)));
            // The components of a heterogeneous job end together, and so for the same reason.
            let components =
                state.component_ids(id, |component| component.holds_resources() && !component.is_leaving());
            for (other, how) in lenders.chain(components.into_iter().map(|component| (component, how))) {
                let is_named = order.victims.iter().any(|named| named.0 == other);
                if !is_named && victims.iter().all(|victim| victim.0 != other) {
                    victims.push((other, how));
                }
            }
        }
        Some(victims)
    }

    /// Ends the runs whose grace time is over, and resumes those whose CPUs are free again.
    pub(super) fn advance_preemptions(&mut self) {
        let open: Vec<_> = self.state.preempted().filter_map(|job| Some((job.id, job.preempted?))).collect();
        for (id, preemption) in open {
            match preemption.mode {
                PreemptMode::Suspend if self.state.awaits_preemptor(&preemption, self.now) => {}
                PreemptMode::Suspend => {
                    // This is refused while other jobs have its CPUs, or its user is barred. It is tried again after each entry.
                    let _ = self.resume(id);
                }
                _ if self.now < preemption.due() => {}
                _ if preemption.may_stay => self.let_stay(id),
                _ => self.end_preempted(id),
            }
        }
    }

    /// Cuts short the grace time of a job that has ended within it. As in Slurm, the job still counts as preempted.
    pub(super) fn end_grace_time(&mut self, id: JobId) {
        let mode = self.state.job(id).and_then(|job| job.open_preemption()).map(|preemption| preemption.mode);
        if matches!(mode, Some(PreemptMode::Cancel | PreemptMode::Requeue)) {
            self.end_preempted(id);
        }
    }

    /// Withdraws the preemption of a job that has not been saved, if it may stay.
    pub(super) fn let_stay(&mut self, id: JobId) {
        if self.state.job(id).and_then(|job| job.open_preemption()).is_some_and(|preemption| preemption.may_stay) {
            let now = self.now;
            self.change_job(id, |job| {
                job.preempted = None;
                if let Some(run) = &mut job.run {
                    run.stayed = Some(now);
                }
            });
        }
    }

    fn end_preempted(&mut self, id: JobId) {
        let now = self.now;
        self.change_job(id, |job| job.order_end_by_preemption(now));
    }

    /// Returns whether other jobs are using CPUs that a suspended job has lent.
    pub(super) fn lent_cpus_are_in_use(&self, job: &Job) -> bool {
        if !job.lends_cpus() {
            return false;
        }
        let mut allocs = job.run.iter().flat_map(Run::held);
        allocs.any(|alloc| self.state.node(alloc.node).is_some_and(|node| !node.taken.cpus.is_disjoint(&alloc.cpus)))
    }
}

impl State {
    /// Returns the suspended jobs whose CPUs `job` is using on `node`.
    fn lenders_to<'a>(&'a self, job: &'a Job, node: &'a Node) -> impl Iterator<Item = &'a Job> {
        let cpus_of = |job: &'a Job| Some(&job.run.as_ref()?.held().find(|alloc| alloc.node == node.id)?.cpus);
        let others = node.taken.jobs.iter().filter(|id| **id != job.id).filter_map(|id| self.job(*id));
        others.map(|other| &**other).filter(move |other| {
            other.lends_cpus() && cpus_of(other).zip(cpus_of(job)).is_some_and(|(lent, used)| !lent.is_disjoint(used))
        })
    }
}

impl Job {
    /// Orders the end of a preempted run. A job that may not return to the queue ends for good.
    fn order_end_by_preemption(&mut self, now: TimeMs) {
        let Some(preemption) = self.preempted else { return };
        let cause = if preemption.mode != PreemptMode::Cancel && self.may_run_again() {
            EndCause::Requeue { hold: false }
        } else {
            self.note_move(&self.clone(), ProgressAtExit::Unsaved, (&preemption.cause_text(), ""), now);
            self.state = JobState::Preempted;
            self.reason = Reason::None;
            self.ended = Some(now);
            EndCause::Cancelled { uid: 0 }
        };
        self.end_order = Some(EndOrder { cause, since: now });
    }
}
