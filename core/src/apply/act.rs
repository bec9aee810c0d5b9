//! Carries out the requests of users and operators ([`Act`]).
//!
//! An act on jobs is first resolved to its targets. Each target is then authorised, checked and changed on its own. An
//! array's waiting task gets a record of its own only after all checks, because a refused act must change nothing.

use super::{Applier, lifecycle::RequeueMode};
use crate::{
    IndexSet, JobId, Refusal,
    accounting::usage::count_of,
    authz::{decide, is_operator},
    checkpoint::Checkpoint,
    command::{Act, Identity, JobRef},
    job::{ArrayRole, EndCause, EndOrder, ExitStatus, Hold, Job, JobState, Reason, SignalOrder, SignalScope},
    version,
};

/// The most signals that one run keeps. A node delivers them within milliseconds, so a longer list means that it is
/// unreachable.
const SIGNALS_MAX: usize = 64;

/// A job that an act applies to.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ActTarget {
    job: JobId,
    /// A task that has to be split off from the waiting array `job` first. `None` means the whole record.
    task: Option<u32>,
}

impl ActTarget {
    fn record(job: JobId) -> Self {
        Self { job, task: None }
    }
}

impl Applier<'_> {
    /// Carries out an act, and returns the number of records that it applied to.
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
            Act::Depot(news) => {
                decide(self.state, who, act, None)?;
                Ok(self.apply_depot_news(news))
            }
            Act::Bar { name, uid } => decide(self.state, who, act, None).and_then(|()| self.bar(name, *uid)),
            Act::LiftBar { name } => decide(self.state, who, act, None).and_then(|()| self.lift_bar(name)),
            Act::Announce(text) => decide(self.state, who, act, None).and_then(|()| self.announce(text)),
            Act::ChangePerson { uid, name, change } => {
                decide(self.state, who, act, None).and_then(|()| self.change_person(who, *uid, name, change))
            }
            Act::RevokeTokens { name } => {
                decide(self.state, who, act, None).and_then(|()| self.revoke_all_tokens(name))
            }
            Act::Account(changes) => self.change_accounting(who, changes),
            Act::Invite { .. } | Act::InviteMany { .. } | Act::Admit { .. } | Act::Dismiss { .. } => {
                self.change_machines(who, act)
            }
            _ => Ok(0),
        }
    }

    /// Applies an act to each of its targets. A refusal for one does not stop the others. If all of them refuse, the
    /// first refusal is returned.
    fn act_on_jobs(&mut self, who: &Identity, act: &Act, jobs: &JobRef) -> Result<u32, Refusal> {
        let mut count = 0;
        let mut first_refusal = None;
        for target in self.resolve_targets(act, jobs)? {
            match self.act_on_job(who, act, target) {
                Ok(()) => count += 1,
                Err(refusal) => first_refusal = first_refusal.or(Some(refusal)),
            }
        }
        match first_refusal {
            Some(refusal) if count == 0 => Err(refusal),
            _ => Ok(count),
        }
    }

    fn act_on_job(&mut self, who: &Identity, act: &Act, target: ActTarget) -> Result<(), Refusal> {
        let ActTarget { job: id, task } = target;
        let job = self.state.job(id).ok_or(Refusal::UnknownJob)?;
        decide(self.state, who, act, Some(job))?;
        let runs = job.holds_resources() && job.end_order.is_none();
        if matches!(act, Act::RequeueWith { incomplete: true, .. }) && !runs {
            return Ok(());
        }
        // A recurring job whose run has a result already would still return to the queue.
        if matches!(act, Act::Cancel(_)) && job.recurs() && job.state.is_final() {
            self.disable_cron_entry(id);
            return Ok(());
        }
        check_job_state(act, job)?;
        self.admit_act(who, act, job, task)?;
        if self.version >= version::LIMITS_AND_PARTS && task.is_some() {
            // The task's own record takes as many bytes as the array's.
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
            Act::Notify { text, .. } => self.change_job(id, |job| job.add_message(text)).ok_or(Refusal::UnknownJob),
            Act::Hold { as_user, .. } => self.hold(who, id, *as_user),
            Act::Release(_) => self.release(id),
            Act::Requeue { hold: false, .. } | Act::RequeueWith { hold: false, .. } => {
                self.requeue(who, id, RequeueMode::Plain)
            }
            Act::RequeueWith { special_exit: true, .. } => self.requeue(who, id, RequeueMode::SpecialExit),
            Act::Requeue { .. } | Act::RequeueWith { .. } => self.requeue(who, id, RequeueMode::Held),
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
            | Act::InviteMany { .. }
            | Act::Admit { .. }
            | Act::Dismiss { .. }
            | Act::Bar { .. }
            | Act::LiftBar { .. }
            | Act::ChangePerson { .. }
            | Act::RevokeTokens { .. }
            | Act::Announce(_)
            | Act::Depot(_) => Ok(()),
        }
    }

    /// Runs the checks that depend on the caller, on limits or on the entry's version.
    fn admit_act(&self, who: &Identity, act: &Act, job: &Job, task: Option<u32>) -> Result<(), Refusal> {
        match act {
            Act::Save(_) | Act::Restore { .. } if job.spec.client.is_some() && self.version >= version::MOVES => {
                Err(Refusal::Invalid {
                    what: "a checkpoint of an srun or salloc, which moves with a drain and never goes back,".to_owned(),
                })
            }
            Act::Restore { back, .. } if self.version >= version::STRICT_CHANGES => {
                checkpoint_to_restore(job, *back).map(drop)
            }
            Act::Release(_) if job.hold == Hold::Admin && !is_operator(self.state, who) => Err(Refusal::AccessDenied),
            Act::Signal { .. } | Act::SignalStep { .. } if job.signals.len() >= SIGNALS_MAX => {
                Err(Refusal::Invalid { what: "one more signal for this run".to_owned() })
            }
            // An ended job no longer counts against any limit, so it is admitted again like a new one.
            Act::Requeue { .. } | Act::RequeueWith { .. } if job.state.is_final() && self.is_bound_by_rules(who) => {
                let new_jobs = if task.is_some() { 1 } else { count_of(job) };
                self.state.admit_request(&job.owner, &job.spec, new_jobs)?;
                Ok(())
            }
            Act::UpdateJob { change, .. } => {
                let changed = self.changed_job(job.id, change, who)?;
                if self.is_bound_by_rules(who) {
                    self.state.admit_change(job, &changed, change, task)?;
                }
                let added_bytes = changed.spec.footprint().saturating_sub(job.spec.footprint());
                if self.version < version::LIMITS_AND_PARTS || added_bytes == 0 {
                    return Ok(());
                }
                self.state.admit_bytes(who.uid, job.owner.uid, u64::from(added_bytes))
            }
            _ => Ok(()),
        }
    }

    /// Returns the jobs that a reference names. It is refused if there are none.
    fn resolve_targets(&self, act: &Act, jobs: &JobRef) -> Result<Vec<ActTarget>, Refusal> {
        if let Some(offset) = jobs.component {
            let mut components = self.state.components_of(jobs.job);
            let component = components.find(|job| job.het.is_some_and(|het| het.offset == offset));
            return Ok(vec![ActTarget::record(component.ok_or(Refusal::UnknownJob)?.id)]);
        }
        if self.applies_to_all_components(act, jobs.job) {
            let components: Vec<_> = self.state.components_of(jobs.job).map(|job| ActTarget::record(job.id)).collect();
            if !components.is_empty() {
                return Ok(components);
            }
        }
        let targets = match &jobs.tasks {
            Some(tasks) => self.targets_of_tasks(jobs.job, tasks),
            None => self.targets_of_job(jobs.job),
        };
        if targets.is_empty() { Err(Refusal::UnknownJob) } else { Ok(targets) }
    }

    /// Returns whether the id of a heterogeneous job's leader selects all components in this act.
    fn applies_to_all_components(&self, act: &Act, leader: JobId) -> bool {
        match act {
            // Each component has its own request, and only the leader has a script.
            Act::UpdateJob { .. } | Act::Notify { .. } | Act::Signal { scope: SignalScope::Batch, .. } => false,
            Act::Signal { .. } | Act::SignalStep { .. } => {
                // Later components without containers have no processes to signal.
                self.state.job(leader).and_then(|job| job.het).is_some_and(|het| het.holds)
            }
            _ => true,
        }
    }

    /// Returns the record with this id and, if the id is an array's, the records of all its tasks.
    fn targets_of_job(&self, id: JobId) -> Vec<ActTarget> {
        let mut targets: Vec<_> = self.state.array_tasks(id).map(|(_, job)| ActTarget::record(job.id)).collect();
        if self.state.job(id).is_some() && !targets.contains(&ActTarget::record(id)) {
            targets.push(ActTarget::record(id));
        }
        targets
    }

    /// Returns the `wanted` tasks of an array. Its waiting record is a single target if all of its tasks are wanted.
    fn targets_of_tasks(&self, array: JobId, wanted: &IndexSet) -> Vec<ActTarget> {
        let mut targets = Vec::new();
        for (task, job) in self.state.array_tasks(array) {
            if wanted.contains(task) {
                targets.push(ActTarget::record(job.id));
            }
        }
        if let Some(ArrayRole::Waiting { tasks }) = self.state.job(array).and_then(|job| job.array.as_ref()) {
            if tasks.iter().all(|task| wanted.contains(task)) {
                targets.push(ActTarget::record(array));
            } else {
                for task in tasks.iter().filter(|task| wanted.contains(*task)) {
                    targets.push(ActTarget { job: array, task: Some(task) });
                }
            }
        }
        targets
    }

    pub(super) fn cancel(&mut self, who: &Identity, id: JobId) -> Result<(), Refusal> {
        self.disable_cron_entry(id);
        let now = self.now;
        let uid = who.uid;
        let is_client_lost = *who == Identity::CONTROLLER && self.version >= version::LOST_CLIENTS;
        self.change_job(id, |job| {
            if is_client_lost {
                job.note_lost_client();
            } else {
                job.cancelled_by = Some(uid);
            }
            // No node will report the end of a component without containers, so it is finished at once.
            if !job.has_containers() && job.holds_resources() {
                job.finish(now, JobState::Cancelled, Reason::None);
                return;
            }
            if job.state != JobState::Pending {
                job.reason = Reason::None;
            }
            job.state = JobState::Cancelled;
            job.ended = Some(now);
            if job.holds_resources() {
                job.end_order = Some(EndOrder { cause: EndCause::Cancelled { uid }, since: now });
            }
        })
        .ok_or(Refusal::UnknownJob)
    }

    /// Appends a signal to those that the job's nodes have to deliver.
    pub(super) fn signal(
        &mut self,
        id: JobId,
        signal: i32,
        scope: SignalScope,
        step: Option<u32>,
    ) -> Result<(), Refusal> {
        self.change_job(id, |job| {
            let number = job.signals.last().map_or(1, |order| order.number + 1);
            job.signals.push(SignalOrder { number, signal, scope, step });
        })
        .ok_or(Refusal::UnknownJob)
    }

    /// Ends an allocation whose client is done with it.
    fn finish_allocation(&mut self, id: JobId, exit: ExitStatus) -> Result<(), Refusal> {
        let now = self.now;
        // During a departure the exit status may only be the command's answer to a signal, so it is no result.
        let state = if self.state.job(id).is_some_and(|job| job.is_departing()) {
            JobState::Preempted
        } else if exit == ExitStatus::default() {
            JobState::Completed
        } else {
            JobState::Failed
        };
        self.change_job(id, |job| job.end_for_client(now, state, exit)).ok_or(Refusal::UnknownJob)
    }

    fn hold(&mut self, who: &Identity, id: JobId, as_user: bool) -> Result<(), Refusal> {
        let now = self.now;
        let operator = is_operator(self.state, who);
        self.change_job(id, |job| {
            // An operator other than root holds their own job as a user would.
            let is_own_job = job.owner.uid == who.uid && who.uid != 0;
            let hold = if operator && !as_user && !is_own_job { Hold::Admin } else { Hold::User };
            // A user's hold never weakens an operator's.
            if job.hold != Hold::Admin || operator {
                job.hold = hold;
            }
            job.refresh_queueing(now);
        })
        .ok_or(Refusal::UnknownJob)
    }

    fn release(&mut self, id: JobId) -> Result<(), Refusal> {
        let now = self.now;
        let limit = self.fault_limit();
        let restarts_gpu_wait = self.version >= version::YIELDING_SESSIONS;
        self.change_job(id, |job| {
            // The time asleep was no wait for the GPUs of its checkpoint.
            if restarts_gpu_wait && job.is_asleep() {
                job.wait_for_gpus(now, false);
            }
            // The text explains the hold that `count_fault` or a bug has caused.
            if limit.holds(job) || job.is_held_as_broken() {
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

    /// Asks the job's node for a checkpoint.
    fn save(&mut self, who: &Identity, id: JobId) -> Result<(), Refusal> {
        self.state.admit_save(who, self.state.job(id).ok_or(Refusal::UnknownJob)?)?;
        let clears_failure = self.version >= version::MOVES;
        self.change_job(id, |job| {
            job.saves = job.saves.saturating_add(1);
            // Any failure that is reported from here on belongs to this request.
            if clears_failure {
                job.unsaved = None;
            }
        })
        .ok_or(Refusal::UnknownJob)
    }

    /// Makes a job continue from an earlier checkpoint. `back` is 0 for the last one and 1 for the one before.
    fn restore(&mut self, id: JobId, back: u32) -> Result<(), Refusal> {
        let now = self.now;
        let job = self.state.job(id).ok_or(Refusal::UnknownJob)?;
        let mut saved = checkpoint_to_restore(job, back)?.clone();
        // The user has chosen the checkpoint, so it is used although the job has newer files.
        saved.is_outdated = false;
        let keeps_newer = back > 0 && self.version >= version::FAST_MOVES;
        if keeps_newer {
            saved.before = job.checkpoint.clone().map(|newer| Box::new(Checkpoint { before: None, ..newer }));
        }
        self.change_job(id, |job| {
            job.checkpoint = Some(saved);
            // A failed restore may have truncated the job's files, so they must be checked for the newer checkpoint.
            if keeps_newer && let Some(moved) = &mut job.moved {
                moved.latest = None;
            }
            job.forget_run_time_of_training();
            job.update_course();
            if job.holds_resources() {
                job.end_order = Some(EndOrder { cause: EndCause::Requeue { hold: false }, since: now });
            }
        })
        .ok_or(Refusal::UnknownJob)
    }

    fn requeue(&mut self, who: &Identity, id: JobId, mut mode: RequeueMode) -> Result<(), Refusal> {
        if let Some(job) = self.state.job(id).filter(|job| job.state.is_final() && job.training.is_some()) {
            self.state.check_saves_are_unused(job.owner.uid, job.training_origin())?;
        }
        if self.is_bound_by_rules(who) {
            let mut job = self.state.job(id).ok_or(Refusal::UnknownJob)?.clone();
            if job.state.is_final() {
                // The job's association may have been replaced since its end.
                self.state.update_charge(job.make_mut())?;
                self.change_job(id, |stored| stored.clone_from(&job));
            }
            // A user's hold never replaces an operator's.
            if job.hold == Hold::Admin {
                mode = RequeueMode::Plain;
            }
        }
        self.move_to_next_start(id);
        let now = self.now;
        self.change_job(id, |job| job.restart(now, mode)).ok_or(Refusal::UnknownJob)
    }
}

/// Refuses an act that the job's state does not allow.
fn check_job_state(act: &Act, job: &Job) -> Result<(), Refusal> {
    let is_pending = job.state == JobState::Pending;
    let is_final = job.state.is_final();
    let is_ending = is_final || job.end_order.is_some();
    match act {
        Act::Cancel(_) | Act::Hold { .. } | Act::Release(_) | Act::UpdateJob { .. } if is_final => {
            Err(Refusal::AlreadyDone)
        }
        Act::Hold { .. } | Act::UpdateJob { .. } if job.recurs() => Err(Refusal::Recurs),
        // Faults of its nodes can hold a recurring job too.
        Act::Release(_) if job.recurs() && job.hold == Hold::None => Err(Refusal::Recurs),
        Act::Notify { text, .. } => job.check_message(text),
        Act::Signal { .. } | Act::SignalStep { .. } if is_pending => Err(Refusal::JobPending),
        Act::Signal { .. } | Act::SignalStep { .. } if is_final => Err(Refusal::AlreadyDone),
        Act::Requeue { .. } | Act::RequeueWith { .. } => check_requeue(job),
        Act::Restore { .. } if is_ending => Err(Refusal::AlreadyDone),
        Act::Finish { .. } if job.spec.client.is_none() => {
            Err(Refusal::Invalid { what: "the end of a batch job".into() })
        }
        Act::Suspend(_) | Act::Resume(_) | Act::Save(_) | Act::Finish { .. } if is_pending => Err(Refusal::JobPending),
        Act::Suspend(_) | Act::Resume(_) | Act::Save(_) | Act::Finish { .. } if is_ending => Err(Refusal::AlreadyDone),
        Act::Resume(_) if job.state != JobState::Suspended => Err(Refusal::NotSuspended),
        _ => Ok(()),
    }
}

fn check_requeue(job: &Job) -> Result<(), Refusal> {
    if !job.runs_script() {
        Err(Refusal::NotHetLeader)
    } else if job.state == JobState::Pending {
        Err(Refusal::JobPending)
    } else if !job.may_requeue() {
        Err(Refusal::RequeueDisabled)
    } else if job.is_completing() {
        Err(Refusal::AlreadyDone)
    } else {
        Ok(())
    }
}

/// Returns the checkpoint that is `back` steps before the job's latest one.
fn checkpoint_to_restore(job: &Job, back: u32) -> Result<&Checkpoint, Refusal> {
    let saved = job.checkpoint.as_ref().and_then(|latest| latest.back(back));
    saved.ok_or_else(|| Refusal::Invalid { what: "the number of the checkpoint".into() })
}
