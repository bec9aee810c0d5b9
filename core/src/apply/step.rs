//! Creates, signals and ends the steps of running jobs.
//!
//! A step is in the state while it runs, and its record moves to the history when it ends. Steps that are saved in a
//! job's checkpoint are created again when the job continues.

use super::Applier;
use crate::{
    JobId, NodeId, Outcome, Refusal, Shared, TimeMs,
    checkpoint::{Checkpoint, STEPS_MAX},
    client::Client,
    command::{Identity, StepEnded},
    history::{STEPS_KEPT, StepRecord, step_key_in_round},
    job::{ExitStatus, Job, JobState, SignalScope, Usage},
    mirror::{Table, encode},
    run::{Run, span},
    step::{LIVE_MAX, NewStep, Step, StepCount, StepError, StepPartEnd, take_like},
    task_usage::TaskUsage,
    version,
};

/// The most bytes that [`STEPS_KEPT`] step records may take together. Further records lose their texts, because all
/// records of a job have to fit into one message.
const RECORDS_BYTES_MAX: usize = 4 << 20;
/// The length of a name in a record that lost its texts, in characters.
const SHORT_NAME_CHARS: usize = 32;

const SIGKILL: i32 = 9;

/// A node's report does not say why it has killed a step, so this names the usual cause without asserting it.
const LOST_SRUN_TEXT: &str = "a node has killed its step, as it does when srun has exited or stopped answering";

/// The end of a step's tasks on one node.
struct TasksEnded {
    node: NodeId,
    end: StepPartEnd,
    /// When they ended, by the node's clock.
    at: TimeMs,
    /// How long they ran, if the node measured it.
    ran_ms: Option<u64>,
    /// Whether the step's user has aborted it with Ctrl-C.
    is_interrupted: bool,
}

impl Applier<'_> {
    /// Creates a step of a running job. A repeated request returns the same step.
    pub(super) fn create_step(&mut self, who: &Identity, mut new: NewStep) -> Result<Outcome, Refusal> {
        let job = self.state.jobs.get(&new.job).ok_or(Refusal::UnknownJob)?.clone();
        if !self.state.owns(who.uid, &job) && who.uid != 0 {
            return Err(Refusal::AccessDenied);
        }
        if let Some(step) = self.state.steps_of(new.job).find(|step| step.request == new.request) {
            return Ok(step_made(step));
        }
        if job.state == JobState::Pending {
            return Err(Refusal::JobPending);
        }
        let has_nodes = job.run.as_ref().is_some_and(|run| !run.released && !run.allocs.is_empty());
        if !has_nodes || job.state != JobState::Running || job.end_order.is_some() {
            return Err(Refusal::AlreadyDone);
        }
        if self.version >= version::REQUEST_RULES {
            new.spec.fit_to(&job).map_err(step_refusal)?;
        }
        if self.version >= version::BROKEN_MOVES {
            self.state.rename_first_node(&job, &mut new.spec);
        }
        let allocs = self.state.share_out(&job, &new.spec, self.version).map_err(step_refusal)?;
        if self.version >= version::LIMITS_AND_PARTS && self.state.steps_of(new.job).count() >= LIVE_MAX {
            return Err(Refusal::StepBusy);
        }
        let number = self.step_number(&job, &new)?;

        let step = Step {
            record: self.state.step_record(&job, &new.spec, number, &allocs),
            number,
            overlap: new.spec.overlap,
            allocs,
            request: new.request,
            token: new.token,
            ends_job: new.spec.ends_job,
        };
        if self.version >= version::LIMITS_AND_PARTS {
            self.state.admit_bytes(who.uid, job.owner.uid, step.footprint())?;
        }
        self.count_step(&job, number);
        // A new step means that the session is in use again, so it is no longer put to sleep.
        if job.sleep.is_some() {
            self.change_job_unindexed(new.job, |job| job.sleep = None);
        }
        self.set_unused(new.job, false);
        let outcome = step_made(&step);
        self.touch_step_nodes(&step);
        self.put_step(new.job, step);
        Ok(outcome)
    }

    /// Returns the number for a new step.
    ///
    /// The steps of a heterogeneous job are numbered together. A step that runs `beside` one of another component
    /// shares its number.
    fn step_number(&self, job: &Job, new: &NewStep) -> Result<u32, Refusal> {
        let next = self.step_count(job.id).next;
        let Some(leader) = counting_leader(job) else { return Ok(next) };
        let Some(beside) = new.spec.beside else { return Ok(next.max(self.step_count(leader).next)) };
        let mut others = self.state.components_of(leader).filter(|other| other.id != job.id);
        if beside >= next && others.any(|other| self.live_step(other.id, beside).is_some()) {
            Ok(beside)
        } else {
            Err(Refusal::Invalid { what: "the number of the other step".to_owned() })
        }
    }

    /// Marks a step number as used, for the job and for its leader.
    fn count_step(&mut self, job: &Job, number: u32) {
        let mut count = self.step_count(job.id);
        count.next = number.saturating_add(1);
        // From here on, new records overwrite the oldest ones in the history.
        if number.is_multiple_of(STEPS_KEPT) {
            count.record_bytes = 0;
        }
        self.put_step_count(job.id, count);
        if let Some(leader) = counting_leader(job)
            && leader != job.id
        {
            let mut leader_count = self.step_count(leader);
            leader_count.next = leader_count.next.max(count.next);
            self.put_step_count(leader, leader_count);
        }
    }

    fn step_count(&self, id: JobId) -> StepCount {
        self.state.step_counts.get(&id).copied().unwrap_or_default()
    }

    fn put_step_count(&mut self, id: JobId, count: StepCount) {
        self.state.step_counts.insert(id, count);
        self.dirty.step_counts.insert(id);
    }

    fn live_step(&self, id: JobId, number: u32) -> Option<&Step> {
        let step = self.state.steps.get(&(id, number))?;
        step.is_live().then_some(step)
    }

    /// Sends a signal to one step. A step that gets SIGKILL counts as cancelled.
    pub(super) fn signal_step(&mut self, who: &Identity, id: JobId, number: u32, signal: i32) -> Result<(), Refusal> {
        let step = self.live_step(id, number).ok_or(Refusal::UnknownJob)?;
        if signal == SIGKILL {
            let mut step = step.clone();
            step.record.cancelled_by = Some(who.uid);
            self.put_step(id, step);
        }
        self.signal(id, signal, SignalScope::Steps, Some(number))
    }

    /// Applies a node's report that none of a step's tasks is left there.
    pub(super) fn apply_step_ended(&mut self, id: JobId, node: NodeId, ended: &StepEnded) {
        let StepEnded { step, at, ran_ms, exit, usage, cancelled, oom, timed_out, .. } = *ended;
        if ended.precedes_checkpoint && self.version >= version::FAST_MOVES && self.is_script_node(id, node) {
            self.keep_step_for_checkpoint(id, step);
        }
        if let Some(reported) = &ended.task_usage {
            self.add_step_usage(id, step, node, reported);
        }
        if ended.job_timed_out && self.version >= version::REQUEST_RULES {
            self.time_out_srun_job(id, step, at);
        }
        let end = StepPartEnd { exit, usage, cancelled, oom, timed_out };
        let is_interrupted = ended.interrupted && self.version >= version::REQUEST_RULES;
        self.end_step_part(id, step, TasksEnded { node, end, at, ran_ms, is_interrupted });
    }

    /// Copies a step that is about to end, so that a checkpoint from before that end can still be used.
    fn keep_step_for_checkpoint(&mut self, id: JobId, number: u32) {
        let Some(step) = self.live_step(id, number).map(copy_for_checkpoint) else { return };
        // The `srun` of a batch script goes back with the job. A client outside the job has seen the end for good.
        if !self.state.job(id).is_some_and(|job| job.has_batch_script()) {
            return;
        }
        self.change_job_unindexed(id, |job| {
            let Some(run) = &mut job.run else { return };
            let steps = &mut run.steps_for_checkpoint;
            if let Err(position) = steps.binary_search_by_key(&number, |kept| kept.number) {
                steps.insert(position, step);
                // The steps that began after the dump have the highest numbers.
                steps.truncate(STEPS_MAX);
            }
        });
    }

    pub(super) fn add_step_usage(&mut self, id: JobId, number: u32, node: NodeId, usage: &TaskUsage) {
        let Some(mut step) = self.live_step(id, number).cloned() else { return };
        step.add_task_usage(node, usage);
        self.put_step(id, step);
    }

    /// Ends an allocation of `srun` at its time limit. The node reports the end of the tasks before that of the job,
    /// and their answer to SIGTERM must not become the job's result.
    fn time_out_srun_job(&mut self, id: JobId, number: u32, at: TimeMs) {
        let Some(step) = self.live_step(id, number) else { return };
        let (_, ended) = span(step.record.started, at, self.now, None);
        let Some(job) = self.state.jobs.get(&id) else { return };
        if job.spec.client == Some(Client::Srun) && job.needs_client() && job.end_order.is_none() {
            self.change_job(id, |job| job.end_for_client(ended, JobState::Timeout, ExitStatus::default()));
        }
    }

    /// Ends the parts that a job's steps have on a node which the job continues without.
    pub(super) fn end_steps_on_node(&mut self, id: JobId, node: NodeId, end: StepPartEnd) {
        let numbers: Vec<u32> = self.state.steps_of(id).filter(|step| step.is_live()).map(|step| step.number).collect();
        for number in numbers {
            self.end_step_part(id, number, TasksEnded { node, end, at: self.now, ran_ms: None, is_interrupted: false });
        }
    }

    /// Ends a step's part on one node, and the step itself if that was the last part.
    fn end_step_part(&mut self, id: JobId, number: u32, tasks: TasksEnded) {
        let Some(mut step) = self.live_step(id, number).cloned() else { return };
        let Some(job) = self.state.jobs.get(&id).cloned() else { return };
        let Some(part) = step.allocs.iter_mut().find(|part| part.node == tasks.node && part.end.is_none()) else {
            return;
        };
        part.end = Some(tasks.end);
        self.touch_step_nodes(&step);
        match step.end_of_all() {
            Some(end) => self.end_step(&job, step, end, &tasks),
            None => self.put_step(id, step),
        }
    }

    /// Ends a step whose parts have all ended, and with it an allocation that `srun` made for this step alone.
    fn end_step(&mut self, job: &Job, mut step: Step, end: StepPartEnd, last: &TasksEnded) {
        // Tasks that answer Ctrl-C with an exit code keep their own result.
        if last.is_interrupted && end.exit.signal > 0 {
            step.record.cancelled_by.get_or_insert(job.owner.uid);
        }
        let result = if end.cancelled || step.record.cancelled_by.is_some() {
            JobState::Cancelled
        } else if end.oom {
            JobState::OutOfMemory
        } else if end.exit == ExitStatus::default() {
            JobState::Completed
        } else {
            JobState::Failed
        };
        let (started, ended) = span(step.record.started, last.at, self.now, last.ran_ms);
        step.record.started = started;
        // A step that a signal ends counts as cancelled, although a job that was made for it fails.
        let step_state = match result {
            _ if end.timed_out => JobState::Timeout,
            JobState::Failed if end.exit.signal > 0 && self.version >= version::SHRINKING => JobState::Cancelled,
            result => result,
        };
        step.end(ended, step_state, end.exit, end.usage);
        if self.version < version::LIMITS_AND_PARTS {
            // Under these versions, a step stays in the state until its job ends.
            self.put_step(job.id, step);
            return;
        }
        self.move_step_to_history(job, &step);
        self.change_job_unindexed(job.id, |job| {
            if let Some(run) = &mut job.run
                && (end.exit.code, end.exit.signal) > (run.derived_exit.code, run.derived_exit.signal)
            {
                run.derived_exit = end.exit;
            }
        });
        if step.ends_job.unwrap_or(step.number == 0)
            && job.spec.client == Some(Client::Srun)
            && job.needs_client()
            && job.end_order.is_none()
            // If the step was killed for the machine's owner, the node is about to report that of the whole job.
            && !(end.cancelled && self.has_to_leave(job))
        {
            if last.is_interrupted {
                self.change_job(job.id, |job| {
                    job.cancelled_by = Some(job.owner.uid);
                    job.end_for_client(ended, JobState::Cancelled, ExitStatus::default());
                });
                return;
            }
            // Only the step was cancelled. For its job, the program has failed.
            let was_step_killed = step.record.cancelled_by.is_some() && end.exit != ExitStatus::default();
            let result =
                if was_step_killed && self.version >= version::REQUEST_RULES { JobState::Failed } else { result };
            // A node usually notices before the controller that `srun` is gone. A step whose own process was lost has
            // no duration.
            let has_lost_srun = self.version >= version::LOST_CLIENTS
                && end.cancelled
                && i32::from(end.exit.signal) == SIGKILL
                && step.record.cancelled_by.is_none()
                && last.ran_ms.is_some();
            self.change_job(job.id, |job| {
                if has_lost_srun {
                    job.reason_text = Some(LOST_SRUN_TEXT.to_owned());
                }
                job.end_for_client(ended, result, end.exit);
            });
        }
    }

    /// Returns whether the owner of one of the job's nodes wants back what the job has there.
    fn has_to_leave(&self, job: &Job) -> bool {
        let mut allocs = job.run.iter().flat_map(Run::held);
        allocs.any(|alloc| self.state.nodes.get(&alloc.node).is_some_and(|node| node.is_left_by(alloc)))
    }

    /// Copies the steps whose tasks are in a checkpoint into it.
    ///
    /// Returns `false` if the checkpoint is unusable: it has too many steps, or one has ended meanwhile and was not
    /// kept in [`Run::steps_for_checkpoint`].
    pub(super) fn attach_steps(&self, id: JobId, saved: &mut Checkpoint) -> bool {
        if saved.steps.len() > STEPS_MAX {
            return false;
        }
        let run = self.state.job(id).and_then(|job| job.run.as_ref());
        let mut kept = Vec::new();
        for &number in &saved.steps {
            let ended = run.and_then(|run| run.steps_for_checkpoint.iter().find(|step| step.number == number));
            let Some(step) = self.live_step(id, number).or(ended) else { return false };
            kept.push(copy_for_checkpoint(step));
        }
        saved.kept = kept;
        true
    }

    /// Creates the steps of a job's checkpoint again on the job's new node. Each gets as many CPUs as it had.
    pub(super) fn resume_steps(&mut self, id: JobId) {
        let Some(job) = self.state.jobs.get(&id).cloned() else { return };
        let Some(saved) = &job.checkpoint else { return };
        let Some(held) = job.run.as_ref().and_then(|run| run.allocs.first()) else { return };
        let nodes: Vec<String> = self.state.node(held.node).map(|node| node.name.clone()).into_iter().collect();
        let mut free_cpus = held.cpus.clone();
        let mut free_gres = held.gres.clone();
        let mut next = job.moved.as_ref().map_or(0, |moved| moved.next_step);
        for step in &saved.kept {
            let mut step = step.clone();
            let holds_gres = self.version >= version::SHRINKING && !step.overlap;
            for part in &mut step.allocs {
                let count = part.cpus.len();
                part.node = held.node;
                part.end = None;
                part.cpus =
                    if step.overlap { held.cpus.clone().take_first(count) } else { free_cpus.take_first(count) };
                part.gres = match &part.gres {
                    Some(old) if holds_gres => take_like(&mut free_gres, old),
                    _ => None,
                };
            }
            step.record.started = self.now;
            step.record.nodes.clone_from(&nodes);
            next = next.max(step.number.saturating_add(1));
            self.put_step(id, step);
        }
        if next > 0 {
            self.put_step_count(id, StepCount { next, record_bytes: 0 });
        }
    }

    /// Ends the remaining steps of an attempt that has ended in `state`. Returns how many step records the attempt has
    /// in the history.
    pub(super) fn end_steps(&mut self, job: &Job, state: JobState, at: TimeMs) -> u32 {
        let counts_as_killed = self.version >= version::SHRINKING;
        let state = match state {
            // A step that is still running when its job completes has not completed itself.
            JobState::Completed => JobState::Cancelled,
            JobState::Failed | JobState::Timeout | JobState::Deadline if counts_as_killed => JobState::Cancelled,
            state => state,
        };
        let remaining: Vec<Shared<Step>> =
            self.state.steps.range((job.id, 0)..=(job.id, u32::MAX)).map(|(_, step)| step.clone()).collect();
        for mut step in remaining {
            if step.is_live() {
                let mut end = if counts_as_killed { step.end_so_far() } else { StepPartEnd::default() };
                // Tasks whose end was not reported were killed with their container, unless they are in a checkpoint.
                if counts_as_killed && end.exit.signal == 0 && job.checkpoint.is_none() && state == JobState::Cancelled
                {
                    end.exit = StepPartEnd::KILLED.exit;
                }
                // No node reports the end of a saved step, only its tasks' usage.
                if let Some(tasks) = &step.record.task_usage
                    && end.usage == Usage::default()
                {
                    end.usage = tasks.totals();
                }
                step.make_mut().end(at, state, end.exit, end.usage);
            }
            self.move_step_to_history(job, &step);
        }
        let Some(count) = self.state.step_counts.remove(&job.id) else { return 0 };
        self.dirty.step_counts.insert(job.id);
        count.next.min(STEPS_KEPT)
    }

    fn move_step_to_history(&mut self, job: &Job, step: &Step) {
        let mut record = encode(&step.record);
        if let Some(count) = self.state.step_counts.get_mut(&job.id) {
            let bytes = count.record_bytes as usize + record.len();
            if bytes > RECORDS_BYTES_MAX {
                record = encode(&without_texts(&step.record));
            } else {
                count.record_bytes = bytes as u32;
                self.dirty.step_counts.insert(job.id);
            }
        }
        self.mirror.put(Table::StepRecord, &step_key_in_round(job.id_round, job.id, job.restarts, step.number), record);
        self.state.remove_bytes(job.owner.uid, step.footprint());
        self.state.steps.remove(&(job.id, step.number));
        self.dirty.steps.insert((job.id, step.number));
    }

    pub(super) fn put_step(&mut self, job: JobId, step: Step) {
        self.dirty.steps.insert((job, step.number));
        let added_bytes = step.footprint();
        let replaced = self.state.steps.insert((job, step.number), Shared::new(step));
        if let Some(uid) = self.state.job(job).map(|job| job.owner.uid) {
            self.state.add_bytes(uid, added_bytes);
            self.state.remove_bytes(uid, replaced.map_or(0, |step| step.footprint()));
        }
    }

    fn touch_step_nodes(&mut self, step: &Step) {
        for alloc in &step.allocs {
            self.touch_node(alloc.node);
        }
    }
}

/// Returns the leader of a heterogeneous job whose components number their steps together.
fn counting_leader(job: &Job) -> Option<JobId> {
    job.het.filter(|het| het.holds).map(|het| het.leader)
}

fn copy_for_checkpoint(step: &Step) -> Step {
    Step { record: without_texts(&step.record), ..step.clone() }
}

fn without_texts(record: &StepRecord) -> StepRecord {
    StepRecord { name: record.name.chars().take(SHORT_NAME_CHARS).collect(), submit_line: None, ..record.clone() }
}

fn step_made(step: &Step) -> Outcome {
    Outcome::StepMade { step: step.number, allocs: step.allocs.clone() }
}

fn step_refusal(why: StepError) -> Refusal {
    match why {
        StepError::Busy => Refusal::StepBusy,
        StepError::TooManyCpus => Refusal::StepCpus,
        StepError::TooManyNodes => Refusal::StepNodes,
        StepError::OtherNodes => Refusal::NodeConfigUnavailable,
        StepError::SeveralNodes => Refusal::StepOnSeveralNodes,
        StepError::Gres => Refusal::Gres,
        StepError::Memory => Refusal::StepMemory,
    }
}
