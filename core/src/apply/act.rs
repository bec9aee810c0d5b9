//! Wishes of users and operators.

use super::Applying;
use crate::{
    JobId, Refusal,
    accounting::usage::count_of,
    authz::{decide, is_operator},
    command::{Act, Identity, JobRef},
    job::{ArrayRole, EndCause, EndOrder, ExitStatus, Hold, Job, JobState, Reason, SignalOrder, SignalScope},
    version,
};

/// Signals kept for a run. More are refused: a node takes them within milliseconds, so this many waiting means it is gone.
const SIGNALS_MAX: usize = 64;

impl Applying<'_> {
    pub(super) fn act(&mut self, who: &Identity, act: &Act) -> Result<u32, Refusal> {
        if let Some(jobs) = act.jobs() {
            return self.act_on_jobs(who, act, jobs);
        }
        match act {
            Act::UpdateNode { name, change } => self.update_node(who, act, name, change),
            Act::UpdatePartition { name, change } => self.update_partition(who, act, name, change),
            Act::CreatePartition { name, change } => self.create_partition(who, act, name, change),
            Act::DeletePartition { name } => self.delete_partition(who, act, name),
            Act::CreateReservation(wanted) => self.create_reservation(who, act, wanted).map(|_| 1),
            Act::UpdateReservation { name, change } => self.update_reservation(who, act, name, change),
            Act::DeleteReservation { name } => self.delete_reservation(who, act, name),
            Act::Depot(news) => decide(self.state, who, act, None).map(|()| self.hear_depot(news)),
            Act::Account(changes) => self.change_accounting(who, changes),
            Act::Invite { .. } | Act::Admit { .. } | Act::Dismiss { .. } => self.change_machines(who, act),
            _ => Ok(0),
        }
    }

    /// Does it to every job that is meant. One that refuses does not keep the others from it; if none took it, the first
    /// refusal is the answer.
    fn act_on_jobs(&mut self, who: &Identity, act: &Act, jobs: &JobRef) -> Result<u32, Refusal> {
        // Looked at before tasks are split off for it: a refused act changes nothing.
        let meant = self.meant(act, jobs)?;
        let mut count = 0;
        let mut refused = None;
        for (id, task) in meant {
            match self.act_on(who, act, id, task) {
                Ok(()) => count += 1,
                Err(refusal) => refused = refused.or(Some(refusal)),
            }
        }
        match refused {
            Some(refusal) if count == 0 => Err(refusal),
            _ => Ok(count),
        }
    }

    fn act_on(&mut self, who: &Identity, act: &Act, id: JobId, task: Option<u32>) -> Result<(), Refusal> {
        let job = self.state.job(id).ok_or(Refusal::UnknownJob)?;
        decide(self.state, who, act, Some(job))?;
        let runs = job.holds_resources() && job.end_order.is_none();
        if matches!(act, Act::RequeueWith { incomplete: true, .. }) && !runs {
            return Ok(());
        }
        may(act, job)?;
        self.may_change(who, act, job, task)?;
        if self.version >= version::LIMITS_AND_PARTS && task.is_some() {
            // A record of its own takes as much as the array's.
            self.state.admit_bytes(who.uid, job.owner.uid, u64::from(job.footprint.record))?;
        }
        let id = match task {
            Some(task) => self.split_task(id, task)?,
            None => id,
        };
        match act {
            Act::Cancel(_) => self.cancel(who, id),
            Act::Signal { signal, scope, .. } => self.signal(id, *signal, *scope, None),
            Act::SignalStep { step, signal, .. } => self.signal_step(who, id, *step, *signal),
            Act::Hold { as_user, .. } => self.hold(who, id, *as_user),
            Act::Release(_) => self.release(id),
            Act::Requeue { hold, .. } => self.requeue_by(who, id, *hold, false),
            Act::RequeueWith { hold, special_exit, .. } => self.requeue_by(who, id, *hold, *special_exit),
            Act::Suspend(_) => self.suspend(id),
            Act::Save(_) => self.save(who, id),
            Act::Restore { back, .. } => self.restore(id, *back),
            Act::Resume(_) => self.resume(id),
            Act::Finish { exit, .. } => self.finish_allocation(id, *exit),
            Act::UpdateJob { change, .. } => self.update_job(id, change, who),
            Act::UpdateNode { .. }
            | Act::UpdatePartition { .. }
            | Act::CreatePartition { .. }
            | Act::DeletePartition { .. }
            | Act::CreateReservation(_)
            | Act::UpdateReservation { .. }
            | Act::DeleteReservation { .. }
            | Act::Account(_)
            | Act::Invite { .. }
            | Act::Admit { .. }
            | Act::Dismiss { .. }
            | Act::Depot(_) => Ok(()),
        }
    }

    /// What only the job's present values decide. Asked before a task is split off: a refused act changes nothing.
    fn may_change(&self, who: &Identity, act: &Act, job: &Job, task: Option<u32>) -> Result<(), Refusal> {
        match act {
            Act::Save(_) | Act::Restore { .. } if job.spec.client.is_some() && self.version >= version::MOVES => {
                Err(Refusal::Invalid {
                    what: "a checkpoint of an srun or salloc, which moves with a drain and never goes back,".to_owned(),
                })
            }
            Act::Release(_) if job.hold == Hold::Admin && !is_operator(self.state, who) => Err(Refusal::AccessDenied),
            Act::Signal { .. } | Act::SignalStep { .. } if job.signals.len() >= SIGNALS_MAX => {
                Err(Refusal::Invalid { what: "one more signal for this run".to_owned() })
            }
            Act::Requeue { .. } | Act::RequeueWith { .. } if job.state.is_final() && self.is_bound_by_rules(who) => {
                let new_jobs = if task.is_some() { 1 } else { count_of(job) };
                self.state.admit_request(&job.owner, &job.spec, new_jobs).map(drop)
            }
            Act::UpdateJob { change, .. } => {
                let changed = self.changed_job(job.id, change, who)?;
                if self.is_bound_by_rules(who) {
                    self.state.admit_change(job, &changed, change, task)?;
                }
                let more = changed.spec.footprint().saturating_sub(job.spec.footprint());
                if self.version < version::LIMITS_AND_PARTS || more == 0 {
                    return Ok(());
                }
                self.state.admit_bytes(who.uid, job.owner.uid, u64::from(more))
            }
            _ => Ok(()),
        }
    }

    /// The records that a reference means, each perhaps with a task to split off first.
    fn meant(&self, act: &Act, jobs: &JobRef) -> Result<Vec<(JobId, Option<u32>)>, Refusal> {
        let record = self.state.job(jobs.job);
        if let Some(component) = jobs.component {
            let mut all = self.state.components_of(jobs.job);
            let one = all.find(|job| job.het.is_some_and(|het| het.offset == component));
            return one.map(|job| vec![(job.id, None)]).ok_or(Refusal::UnknownJob);
        }
        // The first component stands for all, but for a change of what is its own, and for signals to the script.
        let is_firsts = match act {
            Act::UpdateJob { .. } | Act::Signal { scope: SignalScope::Batch, .. } => true,
            Act::Signal { .. } | Act::SignalStep { .. } => {
                !record.is_some_and(|job| job.het.is_some_and(|het| het.holds))
            }
            _ => false,
        };
        if !is_firsts {
            let all: Vec<_> = self.state.components_of(jobs.job).map(|job| (job.id, None)).collect();
            if !all.is_empty() {
                return Ok(all);
            }
        }
        let own = self.state.array_tasks(jobs.job).map(|(task, job)| (task, job.id));
        let Some(wanted) = &jobs.tasks else {
            let mut all: Vec<(JobId, Option<u32>)> = own.map(|(_, id)| (id, None)).collect();
            if let Some(job) = record
                && !all.contains(&(job.id, None))
            {
                all.push((job.id, None));
            }
            return if all.is_empty() { Err(Refusal::UnknownJob) } else { Ok(all) };
        };
        let mut found: Vec<(JobId, Option<u32>)> =
            own.filter(|(task, _)| wanted.contains(*task)).map(|(_, id)| (id, None)).collect();
        if let Some(ArrayRole::Waiting { tasks }) = record.and_then(|job| job.array.as_ref()) {
            if tasks.iter().all(|task| wanted.contains(task)) {
                found.push((jobs.job, None));
            } else {
                found.extend(tasks.iter().filter(|task| wanted.contains(*task)).map(|task| (jobs.job, Some(task))));
            }
        }
        if found.is_empty() { Err(Refusal::UnknownJob) } else { Ok(found) }
    }

    fn cancel(&mut self, who: &Identity, id: JobId) -> Result<(), Refusal> {
        let now = self.now;
        let uid = who.uid;
        self.change(id, |job| {
            if !job.has_containers() && job.holds_resources() {
                job.cancelled_by = Some(uid);
                return job.finish(now, JobState::Cancelled, Reason::None);
            }
            if job.state != JobState::Pending {
                job.reason = Reason::None;
            }
            job.state = JobState::Cancelled;
            job.cancelled_by = Some(uid);
            job.ended = Some(now);
            if job.holds_resources() {
                job.end_order = Some(EndOrder { cause: EndCause::Cancelled { uid }, since: now });
            }
        })
        .ok_or(Refusal::UnknownJob)
    }

    pub(super) fn signal(
        &mut self,
        id: JobId,
        signal: i32,
        scope: SignalScope,
        step: Option<u32>,
    ) -> Result<(), Refusal> {
        self.change(id, |job| {
            let number = job.signals.last().map_or(1, |order| order.number + 1);
            job.signals.push(SignalOrder { number, signal, scope, step });
        })
        .ok_or(Refusal::UnknownJob)
    }

    fn finish_allocation(&mut self, id: JobId, exit: ExitStatus) -> Result<(), Refusal> {
        let now = self.now;
        let state = if self.state.job(id).is_some_and(|job| job.is_departing()) {
            JobState::Preempted
        } else if exit == ExitStatus::default() {
            JobState::Completed
        } else {
            JobState::Failed
        };
        self.change(id, |job| job.end_for_client(now, state, exit)).ok_or(Refusal::UnknownJob)
    }

    fn hold(&mut self, who: &Identity, id: JobId, as_user: bool) -> Result<(), Refusal> {
        let now = self.now;
        let operator = is_operator(self.state, who);
        self.change(id, |job| {
            let owner = job.owner.uid == who.uid;
            let new = if operator && !as_user && !(owner && who.uid != 0) { Hold::Admin } else { Hold::User };
            // A user's hold never weakens an operator's.
            if job.hold != Hold::Admin || operator {
                job.hold = new;
            }
            job.refresh_queueing(now);
        })
        .ok_or(Refusal::UnknownJob)
    }

    fn release(&mut self, id: JobId) -> Result<(), Refusal> {
        let now = self.now;
        let limit = self.fault_limit();
        self.change(id, |job| {
            if limit.holds(job) {
                job.reason_text = None;
            }
            job.hold = Hold::None;
            job.launch_faults = 0;
            if job.spec.priority == Some(0) {
                job.spec.make_mut().priority = None;
            }
            job.refresh_queueing(now);
        })
        .ok_or(Refusal::UnknownJob)
    }

    fn save(&mut self, who: &Identity, id: JobId) -> Result<(), Refusal> {
        self.state.admit_save(who, self.state.job(id).ok_or(Refusal::UnknownJob)?)?;
        // What is said from now on is about this one.
        let forgets = self.version >= version::MOVES;
        self.change(id, |job| {
            job.saves = job.saves.saturating_add(1);
            job.unsaved.take_if(|_| forgets);
        })
        .ok_or(Refusal::UnknownJob)
    }

    fn restore(&mut self, id: JobId, back: u32) -> Result<(), Refusal> {
        let now = self.now;
        let saved = self.state.jobs.get(&id).and_then(|job| job.checkpoint.as_ref()?.back(back)).cloned();
        let saved = saved.ok_or_else(|| Refusal::Invalid { what: "the number of the checkpoint".into() })?;
        self.change(id, |job| {
            job.checkpoint = Some(saved);
            job.settle_move();
            if job.holds_resources() {
                job.end_order = Some(EndOrder { cause: EndCause::Requeue { hold: false }, since: now });
            }
        })
        .ok_or(Refusal::UnknownJob)
    }

    fn requeue_by(&mut self, who: &Identity, id: JobId, hold: bool, special_exit: bool) -> Result<(), Refusal> {
        if !self.is_bound_by_rules(who) {
            return self.requeue_job(id, hold, special_exit);
        }
        let mut job = self.state.job(id).ok_or(Refusal::UnknownJob)?.clone();
        if job.state.is_final() {
            // The job's association may have been replaced since its end.
            self.state.update_charge(job.make_mut())?;
            self.change(id, |stored| stored.clone_from(&job));
        }
        // A user's hold never replaces an operator's.
        self.requeue_job(id, hold && job.hold != Hold::Admin, special_exit)
    }

    pub(super) fn requeue_job(&mut self, id: JobId, hold: bool, special_exit: bool) -> Result<(), Refusal> {
        let now = self.now;
        self.change(id, |job| {
            // As in Slurm, who asks for that wants it to start from its beginning.
            (job.checkpoint, job.moved) = (None, None);
            job.special_exit = hold && special_exit;
            if job.holds_resources() {
                job.end_order = Some(EndOrder { cause: EndCause::Requeue { hold }, since: now });
            } else {
                job.requeue(now, if hold { Hold::User } else { Hold::None });
            }
        })
        .ok_or(Refusal::UnknownJob)
    }
}

/// Whether a job's state allows an act.
fn may(act: &Act, job: &Job) -> Result<(), Refusal> {
    let pending = job.state == JobState::Pending;
    let requeues = matches!(act, Act::Requeue { .. } | Act::RequeueWith { .. });
    match act {
        Act::Cancel(_) if job.state.is_final() => Err(Refusal::AlreadyDone),
        Act::Signal { .. } | Act::SignalStep { .. } if pending => Err(Refusal::JobPending),
        Act::Signal { .. } | Act::SignalStep { .. } if job.state.is_final() => Err(Refusal::AlreadyDone),
        Act::Hold { .. } | Act::Release(_) if job.state.is_final() => Err(Refusal::AlreadyDone),
        _ if requeues && !job.runs_script() => Err(Refusal::NotHetLeader),
        _ if requeues && pending => Err(Refusal::JobPending),
        _ if requeues && !job.may_requeue() => Err(Refusal::RequeueDisabled),
        Act::Restore { .. } if job.state.is_final() || job.end_order.is_some() => Err(Refusal::AlreadyDone),
        _ if requeues && job.is_completing() => Err(Refusal::AlreadyDone),
        Act::Suspend(_) | Act::Resume(_) | Act::Save(_) if pending => Err(Refusal::JobPending),
        Act::Suspend(_) | Act::Resume(_) | Act::Save(_) if job.state.is_final() || job.end_order.is_some() => {
            Err(Refusal::AlreadyDone)
        }
        Act::Resume(_) if job.state != JobState::Suspended => Err(Refusal::NotSuspended),
        Act::Finish { .. } if job.spec.client.is_none() => {
            Err(Refusal::Invalid { what: "the end of a batch job".into() })
        }
        Act::Finish { .. } if pending => Err(Refusal::JobPending),
        Act::Finish { .. } if job.state.is_final() || job.end_order.is_some() => Err(Refusal::AlreadyDone),
        Act::UpdateJob { .. } if job.state.is_final() => Err(Refusal::AlreadyDone),
        _ => Ok(()),
    }
}
