//! Steps come and go.

use super::Applying;
use crate::{
    JobId, NodeId, Outcome, Refusal, Shared, TimeMs,
    checkpoint::{Checkpoint, STEPS_MAX},
    client::Client,
    command::{Identity, StepEnded},
    history::{STEPS_KEPT, StepRecord, step_key},
    job::{ExitStatus, Job, JobState, SignalScope},
    mirror::{Table, encode},
    run::{Run, span},
    step::{LIVE_MAX, NewStep, NoStep, Step, StepAlloc, StepCount, StepPartEnd, take_like},
    version,
};

/// What the records of [`STEPS_KEPT`] steps may take together, in bytes. Those beyond it lose their texts: a job's records have to
/// fit into one message.
const RECORDS_BYTES_MAX: usize = 4 << 20;
/// The length of a name in a record that lost its texts, in characters.
const SHORT_NAME: usize = 32;

impl Applying<'_> {
    /// Makes a step of a running job.
    pub(super) fn create_step(&mut self, who: &Identity, new: NewStep) -> Result<Outcome, Refusal> {
        let job = self.state.jobs.get(&new.job).ok_or(Refusal::UnknownJob)?.clone();
        if who.uid != job.owner.uid && who.uid != 0 {
            return Err(Refusal::AccessDenied);
        }
        if let Some(step) = self.state.steps_of(new.job).find(|step| step.request == new.request) {
            return Ok(made(step));
        }
        if job.state == JobState::Pending {
            return Err(Refusal::JobPending);
        }
        let has_nodes = job.run.as_ref().is_some_and(|run| !run.released && !run.allocs.is_empty());
        if !has_nodes || job.state != JobState::Running || job.end_order.is_some() {
            return Err(Refusal::AlreadyDone);
        }
        let allocs = self.state.share_out(&job, &new.spec, self.version).map_err(|why| match why {
            NoStep::Busy => Refusal::StepBusy,
            NoStep::TooManyCpus => Refusal::StepCpus,
            NoStep::TooManyNodes => Refusal::StepNodes,
            NoStep::OtherNodes => Refusal::NodeConfigUnavailable,
            NoStep::SeveralNodes => Refusal::StepOnSeveralNodes,
            NoStep::Gres => Refusal::Gres,
            NoStep::Memory => Refusal::StepMemory,
        })?;
        if self.version >= version::LIMITS_AND_PARTS && self.state.steps_of(new.job).count() >= LIVE_MAX {
            return Err(Refusal::StepBusy);
        }
        let number = self.step_number(&job, &new)?;
        let mut count = self.state.step_counts.get(&new.job).copied().unwrap_or_default();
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
        count.next = number.saturating_add(1);
        if number.is_multiple_of(STEPS_KEPT) {
            count.record_bytes = 0;
        }
        self.state.step_counts.insert(new.job, count);
        self.dirty.step_counts.insert(new.job);
        if let Some(leader) = together(&job).filter(|leader| *leader != new.job) {
            let mut of_all = self.state.step_counts.get(&leader).copied().unwrap_or_default();
            of_all.next = of_all.next.max(number.saturating_add(1));
            self.state.step_counts.insert(leader, of_all);
            self.dirty.step_counts.insert(leader);
        }
        if job.sleep.is_some() {
            self.change_part(new.job, |job| job.sleep = None);
        }
        let outcome = made(&step);
        self.touch_steps(&step);
        self.state.add_bytes(job.owner.uid, step.footprint());
        self.put_step(new.job, step);
        Ok(outcome)
    }

    /// The number of a new step. The steps of all components of a job are counted together, by the first.
    fn step_number(&self, job: &Job, new: &NewStep) -> Result<u32, Refusal> {
        let next = |id: JobId| self.state.step_counts.get(&id).map_or(0, |count| count.next);
        let own = next(job.id);
        let Some(leader) = together(job) else { return Ok(own) };
        let Some(beside) = new.spec.beside else { return Ok(own.max(next(leader))) };
        let mut others = self.state.components_of(leader).filter(|other| other.id != job.id);
        let is_live = |id: JobId| self.state.steps.get(&(id, beside)).is_some_and(|step| step.is_live());
        let is_there = beside >= own && others.any(|other| is_live(other.id));
        if is_there { Ok(beside) } else { Err(Refusal::Invalid { what: "the number of the other step".to_owned() }) }
    }

    /// Sends a signal to one step. One that is killed counts as cancelled.
    pub(super) fn signal_step(&mut self, who: &Identity, id: JobId, number: u32, signal: i32) -> Result<(), Refusal> {
        const SIGKILL: i32 = 9;
        let step = self.state.steps.get(&(id, number)).filter(|step| step.is_live()).ok_or(Refusal::UnknownJob)?;
        if signal == SIGKILL {
            let mut step = (**step).clone();
            step.record.cancelled_by = Some(who.uid);
            self.put_step(id, step);
        }
        self.signal(id, signal, SignalScope::Steps, Some(number))
    }

    /// What a node says of a step's end there.
    pub(super) fn step_ended(&mut self, id: JobId, node: NodeId, ended: &StepEnded) {
        let StepEnded { exit, usage, cancelled, oom, timed_out, .. } = *ended;
        let end = StepPartEnd { exit, usage, cancelled, oom, timed_out };
        self.end_step_part(id, ended.step, node, end, (ended.at, ended.ran_ms));
    }

    /// The steps of a job end on a node that was given up, while the job goes on.
    pub(super) fn lose_steps_on(&mut self, id: JobId, node: NodeId, end: StepPartEnd) {
        let steps: Vec<u32> = self.state.steps_of(id).filter(|step| step.is_live()).map(|step| step.number).collect();
        steps.into_iter().for_each(|step| self.end_step_part(id, step, node, end, (self.now, None)));
    }

    /// No task of a step is left on a node. With the last node the step ends, and an allocation that was made for it.
    fn end_step_part(
        &mut self,
        id: JobId,
        number: u32,
        node: NodeId,
        end: StepPartEnd,
        (at, ran_ms): (TimeMs, Option<u64>),
    ) {
        let Some(step) = self.state.steps.get(&(id, number)).filter(|step| step.is_live()) else { return };
        let Some(job) = self.state.jobs.get(&id).cloned() else { return };
        let mut step = (**step).clone();
        let Some(alloc) = step.allocs.iter_mut().find(|alloc| alloc.node == node && alloc.end.is_none()) else {
            return;
        };
        alloc.end = Some(end);
        self.touch_steps(&step);
        let Some(end) = step.end_of_all() else { return self.put_step(id, step) };
        let cancelled = end.cancelled || step.record.cancelled_by.is_some();
        let state = match (cancelled, end.oom, end.exit.code, end.exit.signal) {
            (true, ..) => JobState::Cancelled,
            (_, true, ..) => JobState::OutOfMemory,
            (_, _, 0, 0) => JobState::Completed,
            _ => JobState::Failed,
        };
        let (started, at) = span(step.record.started, at, self.now, ran_ms);
        step.record.started = started;
        // A job that was made for the step fails where a signal ends it; the step itself counts as cancelled.
        let own_state = match state {
            _ if end.timed_out => JobState::Timeout,
            JobState::Failed if end.exit.signal > 0 && self.version >= version::SHRINKING => JobState::Cancelled,
            state => state,
        };
        step.end(at, own_state, end.exit, end.usage);
        if self.version < version::LIMITS_AND_PARTS {
            // It stayed until its job ended.
            return self.put_step(id, step);
        }
        self.retire_step(&job, &step);
        self.change_part(id, |job| {
            let Some(run) = &mut job.run else { return };
            let rank = |exit: ExitStatus| (exit.code, exit.signal);
            if rank(end.exit) > rank(run.derived_exit) {
                run.derived_exit = end.exit;
            }
        });
        if step.ends_job.unwrap_or(number == 0)
            && job.spec.client == Some(Client::Srun)
            && job.needs_client()
            && job.end_order.is_none()
            // Killed for the machine's owner: the node is about to say so of the job.
            && !(end.cancelled && self.has_to_leave(&job))
        {
            self.change(id, |job| job.end_for_client(at, state, end.exit));
        }
    }

    fn has_to_leave(&self, job: &Job) -> bool {
        let mut allocs = job.run.iter().flat_map(Run::held);
        allocs.any(|alloc| self.state.nodes.get(&alloc.node).is_some_and(|node| node.is_left_by(alloc)))
    }

    /// Notes the steps whose tasks are in a checkpoint. False: one has ended meanwhile, and its srun could not go on from there.
    pub(super) fn keep_steps(&self, id: JobId, saved: &mut Checkpoint) -> bool {
        let known = |number: &u32| {
            let step = self.state.steps.get(&(id, *number)).filter(|step| step.is_live())?;
            Some(Step { record: without_texts(&step.record), ..(**step).clone() })
        };
        let kept: Option<Vec<Step>> = saved.steps.iter().take(STEPS_MAX).map(known).collect();
        let all = kept.filter(|kept| kept.len() == saved.steps.len());
        all.map(|kept| saved.kept = kept).is_some()
    }

    /// Lets the steps of a job's checkpoint go on where the job does: with as many CPUs, of those that it has there.
    pub(super) fn resume_steps(&mut self, id: JobId) {
        let Some(job) = self.state.jobs.get(&id).cloned() else { return };
        let Some((saved, held)) = job.checkpoint.as_ref().zip(job.run.as_ref().and_then(|run| run.allocs.first()))
        else {
            return;
        };
        let nodes: Vec<String> = self.state.node(held.node).map(|node| node.name.clone()).into_iter().collect();
        let (mut free, mut next) = (held.cpus.clone(), job.moved.as_ref().map_or(0, |moved| moved.next_step));
        let mut free_gres = held.gres.clone();
        for step in &saved.kept {
            let mut step = step.clone();
            for part in &mut step.allocs {
                let (count, mut shared) = (part.cpus.len(), held.cpus.clone());
                let cpus = if step.overlap { shared.take_first(count) } else { free.take_first(count) };
                let had = part.gres.as_ref().filter(|_| self.version >= version::SHRINKING && !step.overlap);
                let gres = had.and_then(|had| take_like(&mut free_gres, had));
                *part = StepAlloc { node: held.node, cpus, end: None, gres, ..part.clone() };
            }
            step.record = StepRecord { started: self.now, nodes: nodes.clone(), ..step.record };
            next = next.max(step.number.saturating_add(1));
            self.state.add_bytes(job.owner.uid, step.footprint());
            self.put_step(id, step);
        }
        if next > 0 {
            self.state.step_counts.insert(id, StepCount { next, record_bytes: 0 });
            self.dirty.step_counts.insert(id);
        }
    }

    /// The attempt ends, and so do its steps. Returns how many places their records use.
    pub(super) fn end_steps(&mut self, job: &Job, state: JobState) -> u32 {
        let is_new = self.version >= version::SHRINKING;
        let state = match state {
            JobState::Completed => JobState::Cancelled,
            JobState::Failed | JobState::Timeout | JobState::Deadline if is_new => JobState::Cancelled,
            state => state,
        };
        let left: Vec<Shared<Step>> =
            self.state.steps.range((job.id, 0)..=(job.id, u32::MAX)).map(|(_, step)| step.clone()).collect();
        for mut step in left {
            if step.is_live() {
                let mut end = if is_new { step.end_so_far() } else { StepPartEnd::default() };
                // Tasks whose end was not reported went with their container, unless they are in a checkpoint.
                if is_new && end.exit.signal == 0 && job.checkpoint.is_none() && state == JobState::Cancelled {
                    end.exit = StepPartEnd::KILLED.exit;
                }
                step.make_mut().end(self.now, state, end.exit, end.usage);
            }
            self.retire_step(job, &step);
        }
        let Some(count) = self.state.step_counts.remove(&job.id) else { return 0 };
        self.dirty.step_counts.insert(job.id);
        count.next.min(STEPS_KEPT)
    }

    /// Moves a step that has ended to the history.
    fn retire_step(&mut self, job: &Job, step: &Step) {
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
        self.mirror.put(Table::StepRecord, &step_key(job.id, job.restarts, step.number), record);
        self.state.remove_bytes(job.owner.uid, step.footprint());
        self.state.steps.remove(&(job.id, step.number));
        self.dirty.steps.insert((job.id, step.number));
    }

    pub(super) fn put_step(&mut self, job: JobId, step: Step) {
        self.dirty.steps.insert((job, step.number));
        self.state.steps.insert((job, step.number), Shared::new(step));
    }

    /// The documents of its nodes change.
    fn touch_steps(&mut self, step: &Step) {
        let nodes: Vec<NodeId> = step.allocs.iter().map(|alloc| alloc.node).collect();
        for id in nodes {
            if let Some(node) = self.state.nodes.get_mut(&id) {
                // The dispatcher sees another value, and sends what follows from it.
                let _ = node.make_mut();
            }
        }
    }
}

/// The first component of a job whose components run steps together.
fn together(job: &Job) -> Option<JobId> {
    job.het.filter(|het| het.holds).map(|het| het.leader)
}

fn without_texts(record: &StepRecord) -> StepRecord {
    StepRecord { name: record.name.chars().take(SHORT_NAME).collect(), submit_line: None, ..record.clone() }
}

fn made(step: &Step) -> Outcome {
    Outcome::StepMade { step: step.number, allocs: step.allocs.clone() }
}
