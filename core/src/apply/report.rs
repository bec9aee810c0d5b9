//! What nodes say of their jobs.

use super::{Applying, NODE_LOST, RETURNED, SLEPT, TAKEN_BACK};
use crate::{
    JobId, NodeId, Outcome, Refusal, TimeMs,
    checkpoint::{Checkpoint, RESTORES_MAX, WHY_MAX},
    command::{Ended, EndedHow, JobEvent, JobReport},
    job::{EndCause, EndOrder, ExitStatus, Hold, Job, JobState, Reason},
    moves::Left,
    node::Mark,
    quota,
    run::{Part, PartEnd, PartEvent, Run},
    session::Sleep,
    version,
};

/// A job that its exit code requeues waits as long as in Slurm. Otherwise one that always ends so would restart without a pause.
const REQUEUE_DELAY_S: u64 = 120;

/// How many runs of a job may be lost to faults of their nodes, and what becomes of the job then.
#[derive(Clone, Copy)]
pub(super) enum FaultLimit {
    /// Before [`version::DEPARTURES`], the job fails.
    Fails(u32),
    /// The job is held, and keeps its checkpoints.
    Holds(u32),
}

impl FaultLimit {
    /// True if the job has reached a limit that holds it.
    pub(super) fn holds(self, job: &Job) -> bool {
        matches!(self, Self::Holds(max) if job.launch_faults >= max.max(1))
    }
}

impl Applying<'_> {
    pub(super) fn report(&mut self, node: NodeId, reports: Vec<JobReport>) -> Result<Outcome, Refusal> {
        let mut count = 0;
        for report in reports {
            // A stale report is dropped: its node learns from the desired document that the attempt is not wanted.
            if !self.expects(node, &report) {
                continue;
            }
            count += 1;
            match report.event {
                JobEvent::Launching { at } => self.happened(report.job, node, PartEvent::Launching(at)),
                JobEvent::Launched { at } => self.happened(report.job, node, PartEvent::Launched(at)),
                JobEvent::Ended(mut ended) => {
                    if let Some(saved) = &mut ended.checkpoint
                        && !self.keep_steps(report.job, saved)
                    {
                        ended.checkpoint = None;
                    }
                    if let Some(reason) = ended.drain.take() {
                        let since = self.now;
                        // Its own drain does not take the place of somebody's.
                        self.on_node(node, |node| {
                            node.drain.get_or_insert(Mark { reason, uid: 0, since });
                        });
                    }
                    self.note_departure(report.job, node, &ended);
                    self.note_progress(report.job, ended.checkpoint.as_ref());
                    self.end_by_departure(report.job, &mut ended);
                    self.end_grace(report.job);
                    self.requeue_by_exit(report.job, node, &ended);
                    self.ended(report.job, node, ended);
                }
                JobEvent::Saved(mut saved) => {
                    let is_ending = self.state.job(report.job).is_none_or(|job| job.end_order.is_some());
                    if !is_ending && self.keep_steps(report.job, &mut saved) {
                        self.note_progress(report.job, Some(&saved));
                        self.change(report.job, |job| job.keep_checkpoint(node, &saved));
                        if self.state.job(report.job).is_some_and(|job| self.state.is_vault_full(job.owner.uid)) {
                            self.change_part(report.job, |job| job.unsaved = Some(quota::FULL.to_owned()));
                        }
                    }
                }
                JobEvent::NotSaved { why } => {
                    let why = why.chars().take(WHY_MAX).collect();
                    self.change_part(report.job, |job| (job.unsaved, job.sleep) = (Some(why), None));
                    // Its interval changes with that, and documents are made for the nodes that changed.
                    self.on_node(node, |_| {});
                }
                JobEvent::Idle => self.fall_asleep(report.job, node),
                JobEvent::Leaving { warning_s } => self.begin_departure(report.job, warning_s),
                JobEvent::StepEnded(ended) => self.step_ended(report.job, node, &ended),
            }
        }
        if count == 0 { Err(Refusal::StaleReport) } else { Ok(Outcome::Done { count }) }
    }

    pub(super) fn fault_limit(&self) -> FaultLimit {
        let max = self.state.settings.launch_faults_max;
        if self.version >= version::DEPARTURES { FaultLimit::Holds(max) } else { FaultLimit::Fails(max) }
    }

    /// Forgets a job's lost runs if it has a new checkpoint. A node repeats its report of the last one on each new stream.
    fn note_progress(&mut self, id: JobId, saved: Option<&Checkpoint>) {
        let Some(saved) = saved else { return };
        let last = self.state.job(id).and_then(|job| job.checkpoint.as_ref());
        if self.version >= version::DEPARTURES && last.is_none_or(|last| last.manifest != saved.manifest) {
            self.change_part(id, |job| job.launch_faults = 0);
        }
    }

    /// Has an idle session saved, unless somebody has come meanwhile.
    fn fall_asleep(&mut self, id: JobId, node: NodeId) {
        let may = self.state.job(id).is_some_and(|job| self.state.idle_s(job).is_some() && job.preempted.is_none());
        if may && self.state.steps_of(id).next().is_none() {
            self.change_part(id, |job| job.sleep = Some(Sleep::Falling));
            self.on_node(node, |_| {});
        }
    }

    /// Counts it against a node if a job that could be saved has ended there without that.
    fn note_departure(&mut self, id: JobId, node: NodeId, ended: &Ended) {
        let was_savable = self.state.job(id).is_some_and(|job| job.checkpoint.is_some() && job.unsaved.is_none());
        let was_killed = ended.how == EndedHow::Released && ended.checkpoint.is_none() && was_savable;
        if self.version >= version::SHARES && (ended.how == EndedHow::Lost || was_killed) {
            let now = self.now;
            self.on_node(node, |node| node.note_departure(now));
        }
    }

    fn expects(&self, node: NodeId, report: &JobReport) -> bool {
        self.state.attempt_on(report.job, node) == Some(report.attempt)
            && (self.has_parts() || self.has_script(report.job, node))
    }

    /// True if each node of a job has a part of its own. Before version 10 only the first heard of the job, and spoke for all.
    pub(super) fn has_parts(&self) -> bool {
        self.version >= version::LIMITS_AND_PARTS
    }

    /// True if this node runs the job's script.
    pub(super) fn has_script(&self, job: JobId, node: NodeId) -> bool {
        let job = self.state.job(job).filter(|job| job.holds_resources() && job.runs_script());
        job.and_then(|job| job.run.as_ref()?.script_node()) == Some(node)
    }

    fn happened(&mut self, id: JobId, node: NodeId, event: PartEvent) {
        let now = self.now;
        self.change_part(id, |job| {
            if let Some(run) = &mut job.run {
                run.happened(node, event, now);
            }
        });
    }

    /// Changes what a job says of one node, and nothing that stands in an index or concerns the others: [`Applying::change`] would
    /// go through all nodes of the job for each of them.
    pub(super) fn change_part(&mut self, id: JobId, how: impl FnOnce(&mut Job)) {
        if let Some(job) = self.state.jobs.get_mut(&id) {
            how(job.make_mut());
            self.dirty.jobs.insert(id);
        }
    }

    /// Orders a job back into the queue if its script has ended with one of the codes that the site has set aside for that.
    fn requeue_by_exit(&mut self, id: JobId, node: NodeId, ended: &Ended) {
        let (settings, code) = (self.state.settings(), u32::from(ended.exit.code));
        let (again, hold) = (settings.requeue_exit.contains(code), settings.requeue_exit_hold.contains(code));
        let by_itself = ended.how == EndedHow::Exited && ended.exit.signal == 0 && self.has_script(id, node);
        let may = self.state.job(id).is_some_and(|job| job.end_order.is_none() && job.may_requeue());
        if (again || hold) && by_itself && may {
            let begin = self.now.plus_s(REQUEUE_DELAY_S);
            self.change(id, |job| job.spec.make_mut().begin = Some(begin));
            let _ = self.requeue_job(id, !again, true);
        }
    }

    fn ended(&mut self, id: JobId, node: NodeId, ended: Ended) {
        let now = self.now;
        let fault_limit = self.fault_limit();
        let speaks_for_all = !self.has_parts();
        let Some(mut attempt) = self.state.jobs.get(&id).cloned() else { return };
        if ended.how == EndedHow::OtherUser {
            self.close_to(attempt.owner.uid, node);
        }
        let name = self.state.node(node).map(|node| node.name.clone()).unwrap_or_default();
        let (is_lent, notes_moves) = (self.state.machines.is_lent(&name), self.version >= version::MOVES);
        let allocs = attempt.run.iter().flat_map(|run| &run.allocs);
        for alloc in allocs.filter(|alloc| speaks_for_all || alloc.node == node) {
            self.touch_busy(alloc.node);
        }
        let (mine, others): (Vec<_>, Vec<_>) =
            attempt.run.iter().flat_map(Run::held).partition(|alloc| alloc.node == node);
        if attempt.end_order.is_some() && !speaks_for_all && !others.is_empty() {
            // The end was expected, and decides nothing as long as others are left.
            mine.into_iter().for_each(|alloc| self.state.free_node(&attempt, alloc));
            drop(attempt);
            return self.change_part(id, |job| job.take_end(node, now, &ended));
        }
        let job = attempt.make_mut();
        job.take_end(node, now, &ended);
        job.ended = job.ended.or(job.run.as_ref().and_then(Run::script_end));
        if matches!(ended.how, EndedHow::Released | EndedHow::GpuUnsavable) && job.end_order.is_none() {
            // So it stands in the history, whatever becomes of the job.
            job.state = JobState::Preempted;
        }
        let awaits_components = self.awaits_other_components(id);
        self.ended_attempt = Some(attempt.clone());
        self.change(id, |job| {
            job.take_end(node, now, &ended);
            if job.end_order.is_none() {
                job.take_checkpoint(node, &ended);
                if notes_moves {
                    job.note_end(&attempt, (node, &name), &ended, now);
                }
                job.conclude((node, is_lent), now, &ended, fault_limit);
            }
            let waits = job.has_parts_left() || (awaits_components && job.has_provisional_result());
            if speaks_for_all || !waits {
                job.end(now);
            }
        });
    }

    fn touch_busy(&mut self, node: NodeId) {
        let now = self.now;
        if let Some(node) = self.state.nodes.get_mut(&node) {
            node.make_mut().last_busy = Some(now);
        }
        self.dirty.nodes.insert(node);
    }
}

impl Job {
    /// Takes over what a node says of the end of its part.
    fn take_end(&mut self, node: NodeId, now: TimeMs, ended: &Ended) {
        let Some(run) = &mut self.run else { return };
        let end = PartEnd { at: ended.at, exit: ended.exit, usage: ended.usage };
        run.happened(node, PartEvent::Ended(end, ended.ran_ms), now);
        if run.script_node() == Some(node) && self.has_batch_script() {
            self.exit = ended.exit;
        }
    }

    /// Takes over a checkpoint that a node took: the last one counts.
    fn keep_checkpoint(&mut self, node: NodeId, new: &Checkpoint) {
        if self.checkpoint.as_ref().is_some_and(|last| last.manifest == new.manifest) {
            return;
        }
        let before_s = self.run.as_ref().and_then(|run| run.resumed_s).unwrap_or(0);
        let ran_s = new.ran_s.saturating_add(before_s);
        self.unsaved = None;
        let took_ms = new.took_ms.or(self.checkpoint.as_ref().and_then(|old| old.took_ms));
        let before = self.checkpoint.take().map(|old| Box::new(Checkpoint { before: None, ..old }));
        self.checkpoint = Some(Checkpoint { node: Some(node), ran_s, failed: 0, before, took_ms, ..new.clone() });
    }

    /// Keeps the checkpoint of a part that the machine's owner ended, or counts one from which the job could not go on.
    fn take_checkpoint(&mut self, node: NodeId, ended: &Ended) {
        match (&ended.checkpoint, ended.how) {
            (Some(new), EndedHow::Released | EndedHow::RestoreFailed) => {
                self.keep_checkpoint(node, new);
                self.leave_home(node);
            }
            (None, EndedHow::RestoreFailed) => {
                self.checkpoint = self.checkpoint.take().and_then(|mut old| {
                    old.failed += 1;
                    if old.failed < RESTORES_MAX { Some(old) } else { old.before.map(|before| *before) }
                });
            }
            (None, EndedHow::FilesChanged) => self.checkpoint = None,
            (_, EndedHow::GpuUnsavable) => self.gpu_unsavable = true,
            _ => {}
        }
    }

    fn is_first(&self, node: NodeId) -> bool {
        self.run.as_ref().and_then(Run::script_node) == Some(node)
    }

    /// What the end of a node's part means for the job.
    fn meaning(&self, node: NodeId, how: EndedHow) -> EndedHow {
        match how {
            // A container without a script never ends by itself: somebody killed it.
            EndedHow::Exited | EndedHow::Ordered if !(self.is_first(node) && self.has_batch_script()) => EndedHow::Lost,
            EndedHow::TimeLimit if !self.is_first(node) => EndedHow::Lost,
            how => how,
        }
    }

    /// Notes why a part ended, where that takes the job off its node.
    fn note_end(&mut self, ran: &Self, (node, name): (NodeId, &str), ended: &Ended, now: TimeMs) {
        let has_begun = ran.run.as_ref().is_some_and(|run| run.launched.is_some() || run.resumed_s.is_some());
        let left = if ended.checkpoint.is_some() { Left::Saved } else { Left::Unsaved };
        let (left, why) = match self.meaning(node, ended.how) {
            EndedHow::RestoreFailed => (Left::NotRestored(node), format!("it could not be restored on {name}")),
            EndedHow::FilesChanged => (Left::Unsaved, "its checkpoint cannot be used".to_owned()),
            EndedHow::Released if has_begun && let Some(one) = ran.ended_by_preemption() => (left, one.why()),
            EndedHow::Released if ran.sleep.is_some() && left == Left::Saved => (left, SLEPT.to_owned()),
            EndedHow::Released if has_begun && ran.returns => (left, RETURNED.to_owned()),
            EndedHow::Released if has_begun => (left, TAKEN_BACK.to_owned()),
            EndedHow::GpuUnsavable => (left, "an attempt to save its GPU program ended it".to_owned()),
            EndedHow::GpuFailed if has_begun => (left, format!("its GPU on {name} failed")),
            EndedHow::Lost if has_begun => (left, NODE_LOST.to_owned()),
            _ => return,
        };
        self.note_move(ran, left, (&why, ended.text.as_deref().unwrap_or_default()), now);
    }

    /// True if it has a checkpoint to go on from. A client outside has heard all that the job said, so it cannot go back.
    pub(super) fn may_resume(&self, is_latest: bool) -> bool {
        self.checkpoint.is_some() && (self.spec.client.is_none() || is_latest)
    }

    /// Decides what becomes of a job one of whose parts ended by itself, and orders the others to end.
    fn conclude(&mut self, (node, is_lent): (NodeId, bool), now: TimeMs, ended: &Ended, fault_limit: FaultLimit) {
        let (how, has_script) = (self.meaning(node, ended.how), self.is_first(node) && self.has_batch_script());
        self.reason_text.clone_from(&ended.text);
        let (state, reason) = match how {
            EndedHow::TimeLimit => (JobState::Timeout, Reason::TimeLimit),
            EndedHow::OutOfMemory => (JobState::OutOfMemory, Reason::OutOfMemory),
            EndedHow::LaunchFailed => (JobState::Failed, Reason::LaunchFailure),
            EndedHow::Released | EndedHow::RestoreFailed | EndedHow::FilesChanged | EndedHow::GpuUnsavable => {
                if self.may_resume(self.continues()) || self.may_requeue() {
                    self.end_order = Some(EndOrder { cause: EndCause::Requeue { hold: false }, since: now });
                    return;
                }
                (JobState::Preempted, Reason::None)
            }
            // Nothing of it has run: a client hears of a lent node only when all containers are there.
            EndedHow::OtherUser if has_script || self.may_resume(true) || (is_lent && self.spec.client.is_some()) => {
                self.reason = Reason::LaunchFailure;
                self.end_order = Some(EndOrder { cause: EndCause::Requeue { hold: false }, since: now });
                return;
            }
            EndedHow::OtherUser => return self.order_end(now, true),
            EndedHow::Lost | EndedHow::GpuFailed => return self.count_fault(now, fault_limit),
            EndedHow::Exited | EndedHow::Ordered => match ended.exit {
                ExitStatus { code: 0, signal: 0 } => (JobState::Completed, Reason::None),
                ExitStatus { signal: 0, .. } => (JobState::Failed, Reason::NonZeroExitCode),
                ExitStatus { signal, .. } => (JobState::Failed, Reason::RaisedSignal(signal)),
            },
        };
        (self.state, self.reason) = (state, reason);
        let end = match self.run.as_ref().and_then(|run| run.part_on(node)) {
            Some(Part::Ended(end)) => end.at,
            _ => now,
        };
        self.ended = Some(end);
        self.end_order = Some(EndOrder { cause: EndCause::Finished, since: now });
    }

    /// Ends a run that was lost to a fault of its node. The job may be what causes the fault, so it is not retried for ever.
    fn count_fault(&mut self, now: TimeMs, limit: FaultLimit) {
        self.launch_faults += 1;
        if let FaultLimit::Fails(max) = limit {
            return self.order_end(now, self.launch_faults < max);
        }
        self.order_end(now, true);
        if limit.holds(self) && !self.state.is_final() {
            if self.hold == Hold::None {
                self.hold = Hold::User;
            }
            let count = self.launch_faults;
            let last = self.reason_text.take().map(|text| format!("; the last time: {text}")).unwrap_or_default();
            self.reason_text = Some(format!("held after {count} node failures without a new checkpoint{last}"));
        }
    }

    /// Orders a run to end that lost a part: the job returns to the queue if it may, and fails if not.
    pub(super) fn order_end(&mut self, now: TimeMs, again: bool) {
        // --no-requeue is about starting again from the beginning.
        if !(again && (self.may_requeue() || self.may_resume(false))) {
            (self.state, self.reason) = (JobState::NodeFail, Reason::NodeFail);
            self.ended = Some(self.run.as_ref().and_then(Run::script_end).unwrap_or(now));
        }
        self.end_order = Some(EndOrder { cause: EndCause::NodeFail, since: now });
    }

    /// True while some node has still to end its part.
    pub(crate) fn has_parts_left(&self) -> bool {
        self.run.as_ref().is_some_and(|run| run.held().next().is_some())
    }

    /// Brings a job whose run is gone from its nodes to its next state.
    pub(super) fn end(&mut self, now: TimeMs) {
        match self.end_order.map(|order| order.cause) {
            _ if self.state.is_final() => self.finish(now, self.state, self.reason),
            Some(EndCause::Requeue { hold: true }) => self.requeue(now, Hold::User),
            _ => self.requeue(now, Hold::None),
        }
    }

    /// Ends the job; nothing of it is left anywhere.
    pub(super) fn finish(&mut self, now: TimeMs, state: JobState, reason: Reason) {
        self.state = state;
        self.reason = reason;
        self.ended = self.ended.or(Some(now));
        // What a run was stopped for at its end counts no longer.
        let suspended_ms = self.suspended_ms(now);
        if let Some(suspension) = self.suspension.as_mut().filter(|suspension| suspension.since.is_some()) {
            (suspension.since, suspension.total_ms) = (None, suspended_ms);
        }
        self.end_order = None;
        (self.checkpoint, self.sleep) = (None, None);
        self.signals.clear();
        if let Some(run) = &mut self.run {
            run.released = true;
        }
    }

    /// Puts the job back into the queue.
    pub(super) fn requeue(&mut self, now: TimeMs, hold: Hold) {
        let was_refused = self.is_refused();
        self.state = JobState::Pending;
        self.time_limit = self.full_limit.take().unwrap_or(self.time_limit);
        self.run = None;
        self.ended = None;
        self.end_order = None;
        self.cancelled_by = None;
        self.signals.clear();
        (self.suspension, self.preempted) = (None, None);
        self.exit = ExitStatus::default();
        self.restarts += u32::from(!was_refused);
        // One that was held while it ran stays so.
        self.hold = if hold == Hold::None { self.hold } else { hold };
        self.sleep = self.sleep.filter(|_| self.continues()).map(|_| Sleep::Asleep);
        if self.sleep.is_some() && self.hold == Hold::None {
            self.hold = Hold::User;
        }
        self.wait_for_gpus(now, false);
        self.refresh_queueing(now);
        if hold == Hold::User {
            self.reason = Reason::RequeuedHeld;
        }
    }
}
