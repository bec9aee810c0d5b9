//! Applies what nodes report about their jobs: launches, checkpoints and ends.
//!
//! Each node reports its own part of a run. The first part to end decides what becomes of the job, and the other parts
//! are ordered to end. The run is over when the last of them has reported. Reports can arrive twice or late: one about
//! another attempt, or about a part that is already over, is dropped.

use super::{
    Applier,
    lifecycle::RequeueMode,
    record::{WHY_HAD_TO_LEAVE, WHY_NODE_LOST, WHY_REHEARSED, WHY_RETURNED, WHY_TAKEN_BACK},
};
use crate::{
    JobId, NodeId, Refusal, Shared, TimeMs,
    checkpoint::{Checkpoint, RESTORES_MAX, UNCOUNTED_RESTORES_MAX, WHY_MAX},
    command::{EndKind, JobEvent, JobReport, PartEndReport},
    grace::SlowSave,
    job::{EndCause, EndOrder, ExitStatus, Hold, Job, JobState, Reason},
    moves::{DISK_IS_FULL, Loss, MOVE_IS_LIKELY_CAUSE, PartEndCause, ProgressAtExit},
    node::NodeMark,
    quota,
    run::{PartEnd, PartEvent, PartState, Run},
    session::WHY_SLEPT,
    shortage::Stall,
    training::JobTraining,
    version,
};

/// How long a job waits after its exit code has requeued it, as in Slurm. Otherwise a job that always exits with that
/// code would restart without a pause.
const REQUEUE_DELAY_S: u64 = 120;

/// The first words of the [`Job::reason_text`] of a job that [`FaultLimit::Holds`] has held.
const HOLD_TEXT_START: &str = "held after";

/// How many runs of a job may be lost to faults of their nodes, and what becomes of the job then.
#[derive(Clone, Copy)]
pub(super) enum FaultLimit {
    /// Before [`version::DEPARTURES`], the job fails.
    Fails(u32),
    /// The job is held, and keeps its checkpoints.
    Holds(u32),
}

impl FaultLimit {
    /// Returns whether the job has reached a limit that holds it.
    pub(super) fn holds(self, job: &Job) -> bool {
        matches!(self, Self::Holds(max) if job.launch_faults >= max.max(1))
    }
}

/// The node that has reported the end of its part.
struct ReportingNode {
    id: NodeId,
    name: String,
    is_lent: bool,
    /// Whether the part has ended because it could not be put on its GPUs, and not by an order of the owner.
    is_off_gpu: bool,
    /// Whether the part was sent away for lack of disk space.
    is_disk_full: bool,
    /// Whether a process of the part's restore was killed, which says nothing about the checkpoint.
    was_interrupted: bool,
}

impl Applier<'_> {
    /// Applies a node's reports, and returns how many of them were not stale.
    pub(super) fn apply_reports(&mut self, node: NodeId, reports: Vec<JobReport>) -> Result<u32, Refusal> {
        let mut count = 0;
        for mut report in reports {
            // A stale report is dropped: its node learns from the desired document that the attempt is not wanted.
            if !self.is_current(node, &report) {
                continue;
            }
            count += 1;
            self.bound_energy(node, &mut report);
            let id = report.job;
            match report.event {
                JobEvent::Launching { at } => self.apply_part_event(id, node, PartEvent::Launching(at)),
                JobEvent::Launched { at } => {
                    self.apply_part_event(id, node, PartEvent::Launched(at));
                    self.note_data_on_node(id, node);
                    self.drop_undone_checkpoint(id);
                }
                JobEvent::Ended(ended) => self.apply_ended(id, node, ended),
                JobEvent::Saved(saved) => self.apply_saved(id, node, saved),
                JobEvent::NotSaved { why } => self.apply_not_saved(id, node, &why),
                JobEvent::ImageFetched => self.end_fetch(id, node),
                JobEvent::Idle => self.apply_idle(id, node),
                JobEvent::Unused(is_unused) => self.set_unused(id, is_unused),
                JobEvent::InEpilog(end) => self.apply_in_epilog(id, node, end),
                JobEvent::Leaving { warning_s } => self.begin_departure(id, warning_s),
                JobEvent::Training(part) => self.apply_training(id, node, *part),
                JobEvent::RunsPyTorch => self.apply_runs_pytorch(id),
                JobEvent::Resumed => self.apply_resumed(id),
                JobEvent::SlowSave(slow) => self.apply_slow_save(id, slow),
                JobEvent::Stalled(stall) => self.apply_stall(id, stall),
                JobEvent::GpusIdle(idle) => self.apply_idle_gpus(id, node, idle),
                JobEvent::MoveExpected(is_expected) => self.expect_move(id, node, is_expected),
                JobEvent::StepEnded(ended) => self.apply_step_ended(id, node, &ended),
            }
        }
        if count == 0 { Err(Refusal::StaleReport) } else { Ok(count) }
    }

    /// Returns whether a report is about the attempt or the fetch that the node is running, and the node is entitled to
    /// report.
    fn is_current(&self, node: NodeId, report: &JobReport) -> bool {
        if matches!(report.event, JobEvent::ImageFetched) {
            return self.is_fetching(report.job, node);
        }
        self.state.attempt_on(report.job, node) == Some(report.attempt)
            && (self.nodes_report_parts() || self.is_script_node(report.job, node))
    }

    /// Returns whether each node of a job reports its own part. Before [`version::LIMITS_AND_PARTS`], only the first
    /// node knows of the job, and reports for all.
    pub(super) fn nodes_report_parts(&self) -> bool {
        self.version >= version::LIMITS_AND_PARTS
    }

    /// Returns whether `node` is running the job's script.
    pub(super) fn is_script_node(&self, id: JobId, node: NodeId) -> bool {
        self.state.job(id).is_some_and(|job| job.holds_resources() && job.runs_script() && job.is_first_node(node))
    }

    pub(super) fn fault_limit(&self) -> FaultLimit {
        let max = self.state.settings.launch_faults_max;
        if self.version >= version::DEPARTURES { FaultLimit::Holds(max) } else { FaultLimit::Fails(max) }
    }

    fn apply_part_event(&mut self, id: JobId, node: NodeId, event: PartEvent) {
        let now = self.now;
        self.change_job_unindexed(id, |job| {
            if let Some(run) = &mut job.run {
                run.apply_event(node, event, now);
            }
        });
    }

    /// Returns the newer checkpoint that a job keeps while it goes back to an older one.
    fn undone_checkpoint(&self, id: JobId) -> Option<&Checkpoint> {
        let job = self.state.job(id)?;
        // An attempt that has been ordered to end is not the one that goes back.
        if self.version < version::FAST_MOVES || job.end_order.is_some() {
            return None;
        }
        job.checkpoint.as_ref()?.undone()
    }

    /// Drops the newer checkpoint of a job that now runs from an older one.
    fn drop_undone_checkpoint(&mut self, id: JobId) {
        if self.undone_checkpoint(id).is_none() {
            return;
        }
        self.change_job(id, |job| {
            if let Some(checkpoint) = &mut job.checkpoint {
                checkpoint.before = None;
            }
        });
    }

    /// Records the script's end for those who ask during the epilog. The job's outcome is left to the part's end.
    fn apply_in_epilog(&mut self, id: JobId, node: NodeId, end: PartEnd) {
        if !self.is_script_node(id, node) {
            return;
        }
        let now = self.now;
        self.change_job_unindexed(id, |job| {
            if let Some(run) = &mut job.run {
                run.begin_epilog(end, now);
            }
        });
    }

    /// Stores a checkpoint of a job that continues to run.
    fn apply_saved(&mut self, id: JobId, node: NodeId, mut saved: Checkpoint) {
        // A requeue or a restore has already chosen where the job continues, and a late checkpoint would undo that.
        let is_ending = self.state.job(id).is_none_or(|job| job.end_order.is_some());
        if is_ending || !self.complete_checkpoint(id, node, &mut saved) {
            return;
        }
        self.reset_faults_on_progress(id, &saved);
        self.change_job(id, |job| {
            job.store_checkpoint(node, &saved);
            // The training may have been saved while the checkpoint was on its way to the vault.
            job.outdate_checkpoints_before_training();
        });
        if self.state.job(id).is_some_and(|job| self.state.is_vault_full(job.owner.uid)) {
            self.change_job_unindexed(id, |job| job.unsaved = Some(quota::VAULT_FULL_TEXT.to_owned()));
        }
    }

    /// Adds what only the controller knows to a reported checkpoint. Returns false if it cannot be used.
    fn complete_checkpoint(&mut self, id: JobId, node: NodeId, saved: &mut Checkpoint) -> bool {
        if let Some(node) = self.state.node(node) {
            saved.processor = node.inventory.needs_of_checkpoint(&saved.processor);
        }
        self.attach_steps(id, saved)
    }

    fn apply_not_saved(&mut self, id: JobId, node: NodeId, why: &str) {
        self.set_unused(id, false);
        self.forget_yield_order(id);
        self.let_stay(id);
        self.change_job_unindexed(id, |job| {
            job.unsaved = Some(why.chars().take(WHY_MAX).collect());
            job.sleep = None;
        });
        // The job's checkpoint interval changes, and the leader sends new documents only to nodes that have changed.
        self.change_node(node, |_| {});
    }

    fn apply_resumed(&mut self, id: JobId) {
        let now = self.now;
        if self.state.job(id).is_none_or(|job| job.times_of_earlier_runs().is_none()) {
            return;
        }
        self.change_job(id, |job| {
            if let Some(moved) = &mut job.moved {
                moved.own_files.has_resumed = true;
                moved.loss = Loss::Unknown;
                if let Some(spare) = &mut moved.spare {
                    spare.keep_only_for_failure(now);
                }
            }
        });
    }

    fn apply_slow_save(&mut self, id: JobId, slow: Option<SlowSave>) {
        self.change_job_unindexed(id, |job| job.slow_save = slow.map(Box::new));
    }

    fn apply_stall(&mut self, id: JobId, stall: Option<Stall>) {
        self.change_job_unindexed(id, |job| {
            if let Some(run) = &mut job.run {
                run.stall = stall;
            }
        });
    }

    /// Resets a job's count of lost runs if `saved` is new. A node repeats its last checkpoint on each new stream.
    fn reset_faults_on_progress(&mut self, id: JobId, saved: &Checkpoint) {
        let last = self.state.job(id).and_then(|job| job.checkpoint.as_ref());
        if self.version >= version::DEPARTURES && last.is_none_or(|last| last.manifest != saved.manifest) {
            self.change_job_unindexed(id, |job| job.launch_faults = 0);
        }
    }

    /// Applies a report that nothing of a job is left on a node.
    fn apply_ended(&mut self, id: JobId, node: NodeId, mut ended: PartEndReport) {
        // A shortage is free of charge because nothing has run. A node cannot claim that for a part that it started.
        let part = self.state.job(id).and_then(|job| job.run.as_ref()?.part_on(node));
        if ended.how == EndKind::Shortage && matches!(part, Some(PartState::Running { .. })) {
            ended.how = EndKind::Lost;
        }
        if let Some(saved) = &mut ended.checkpoint
            && !self.complete_checkpoint(id, node, saved)
        {
            ended.checkpoint = None;
        }
        if self.version >= version::REQUEST_RULES {
            // The checkpoint has its copies of the steps by now, so the next attempt's records start without this usage.
            for (step, usage) in &ended.saved_steps {
                self.add_step_usage(id, *step, node, usage);
            }
            if self.is_script_node(id, node) {
                self.change_job_unindexed(id, |job| job.delivered = ended.delivered);
            }
        }
        if let Some(reason) = ended.drain.take() {
            let since = self.now;
            // A node that drains itself does not replace the reason of an earlier drain.
            self.change_node(node, |node| {
                node.drain.get_or_insert(NodeMark { reason, uid: 0, since });
            });
        }
        if ended.files.has_resumed {
            self.apply_resumed(id);
        }
        self.apply_training_at_end(id, node, &ended);
        // This needs the end as reported. Below, the ends of all parts of a departing job become `Released`.
        self.count_abrupt_departure(id, node, &ended);
        if let Some(saved) = &ended.checkpoint {
            self.reset_faults_on_progress(id, saved);
        }
        self.leave_full_disk(id, node, &ended);
        // This comes before `requeue_by_exit_code`, because the exit code of a departing job must not count.
        self.attribute_end_to_departure(id, &mut ended);
        self.end_grace_time(id);
        self.requeue_by_exit_code(id, node, &ended);
        self.end_part(id, node, &ended);
    }

    fn is_for_full_disk(&self, ended: &PartEndReport) -> bool {
        let names_disk = ended.end_cause() == PartEndCause::DiskFull;
        self.version >= version::FULL_DISKS && ended.how == EndKind::Released && names_disk
    }

    /// Makes a job try its other nodes first, if `node` has sent it away from a full disk.
    fn leave_full_disk(&mut self, id: JobId, node: NodeId, ended: &PartEndReport) {
        if !self.is_for_full_disk(ended) {
            return;
        }
        let now = self.now;
        self.change_job(id, |job| {
            job.note_shortage(node, now);
            // Another part has ended first, and did not know the cause.
            if let Some(moved) = job.moved.as_mut().filter(|moved| moved.attempt == job.attempt) {
                WHY_HAD_TO_LEAVE.clone_into(&mut moved.why);
                DISK_IS_FULL.clone_into(&mut moved.detail);
                moved.detail_cause = ended.cause;
            }
        });
    }

    /// Counts a departure against a node that has lost a job, or has sent away a savable job without saving it.
    fn count_abrupt_departure(&mut self, id: JobId, node: NodeId, ended: &PartEndReport) {
        let was_savable = self.state.job(id).is_some_and(|job| job.checkpoint.is_some() && job.unsaved.is_none());
        let training = self.state.job(id).and_then(|job| job.training.as_deref());
        let is_saved = ended.checkpoint.is_some() || training.is_some_and(JobTraining::is_saved_for_departure);
        let was_killed = ended.how == EndKind::Released && !is_saved && was_savable;
        if self.version >= version::SHARES && (ended.how == EndKind::Lost || was_killed) {
            let now = self.now;
            self.change_node(node, |node| node.note_departure(now));
        }
    }

    /// Orders a job back into the queue if its script has exited with a code that the site has set aside for that.
    fn requeue_by_exit_code(&mut self, id: JobId, node: NodeId, ended: &PartEndReport) {
        let code = u32::from(ended.exit.code);
        let settings = self.state.settings();
        let mode = if settings.requeue_exit.contains(code) {
            RequeueMode::Plain
        } else if settings.requeue_exit_hold.contains(code) {
            RequeueMode::SpecialExit
        } else {
            return;
        };
        let script_exited = ended.how == EndKind::Exited && ended.exit.signal == 0 && self.is_script_node(id, node);
        let may_requeue = self.state.job(id).is_some_and(|job| job.end_order.is_none() && job.may_requeue());
        if script_exited && may_requeue {
            let now = self.now;
            self.change_job(id, |job| job.spec.make_mut().begin = Some(now.plus_s(REQUEUE_DELAY_S)));
            self.change_job(id, |job| job.restart(now, mode));
        }
    }

    /// Ends a job's part on a node. The first part to end decides the job's outcome, and the last one ends the run.
    fn end_part(&mut self, id: JobId, node: NodeId, ended: &PartEndReport) {
        let now = self.now;
        let ends_all_parts = !self.nodes_report_parts();
        let Some(job) = self.state.jobs.get(&id).cloned() else { return };
        if ended.how == EndKind::OtherUser {
            self.close_node_to_user(node, &job.owner);
        }
        for alloc in job.run.iter().flat_map(|run| &run.allocs) {
            if ends_all_parts || alloc.node == node {
                self.set_last_busy(alloc.node);
            }
        }
        let has_other_parts = job.run.iter().flat_map(Run::held).any(|alloc| alloc.node != node);
        if job.end_order.is_none() || ends_all_parts || !has_other_parts {
            self.end_deciding_part(job, node, ended);
            return;
        }
        // The end was expected and other parts are left, so only this node's resources change.
        for alloc in job.run.iter().flat_map(Run::held).filter(|alloc| alloc.node == node) {
            self.state.free_node(&job, alloc);
        }
        // Without this reference, the record is changed in place instead of being copied.
        drop(job);
        self.change_job_unindexed(id, |job| job.store_part_end(node, now, ended));
    }

    /// Ends the first or the last part of a run. `attempt` is a copy of the job, which becomes its record in the
    /// history.
    fn end_deciding_part(&mut self, mut attempt: Shared<Job>, node: NodeId, ended: &PartEndReport) {
        let id = attempt.id;
        let (now, version) = (self.now, self.version);
        let fault_limit = self.fault_limit();
        let ends_all_parts = !self.nodes_report_parts();
        let notes_moves = self.version >= version::MOVES;
        let repeats_broken_moves = self.version >= version::BROKEN_MOVES;
        let knows_disks = self.version >= version::FULL_DISKS;
        let awaits_components = self.awaits_other_components(id);
        let name = self.state.node(node).map(|node| node.name.clone()).unwrap_or_default();
        let is_off_gpu = self.version >= version::SHORTAGES && ended.end_cause() == PartEndCause::NotBackOnGpu;
        let was_interrupted =
            self.version >= version::FAST_MOVES && ended.end_cause() == PartEndCause::RestoreInterrupted;
        let is_lent = self.state.machines.is_lent(&name);
        let is_disk_full = self.is_for_full_disk(ended);
        let reporter = ReportingNode { id: node, name, is_lent, is_off_gpu, is_disk_full, was_interrupted };
        let undone = self.undone_checkpoint(id).cloned();

        let record = attempt.make_mut();
        record.store_part_end(node, now, ended);
        record.ended = record.ended.or(record.run.as_ref().and_then(Run::script_end));
        if matches!(ended.how, EndKind::Released | EndKind::GpuUnsavable) && record.end_order.is_none() {
            // The history shows the attempt as preempted, whatever becomes of the job.
            record.state = JobState::Preempted;
        }
        self.ended_attempt = Some(attempt.clone());

        self.change_job(id, |job| {
            job.store_part_end(node, now, ended);
            if knows_disks {
                job.note_end_for_disk(&reporter, ended, now);
            }
            if repeats_broken_moves && job.end_order.is_none() {
                job.requeue_if_broken_by_move(&attempt, &reporter, ended, now);
            }
            if job.end_order.is_none() && ended.files.has_saved_on_signal {
                job.let_own_files_win();
            }
            if job.end_order.is_none() && job.effective_end(node, ended.how) == EndKind::TimeLimit {
                job.pass_time_limit(&attempt, node, ended, version, now);
            }
            if job.end_order.is_none() {
                job.update_checkpoint_at_end(&reporter, ended);
                // Files that rule out the older checkpoint may still match the newer one.
                if ended.how == EndKind::FilesChanged && job.checkpoint.is_none() {
                    job.checkpoint.clone_from(&undone);
                }
                if notes_moves {
                    job.note_reported_move(&attempt, &reporter, ended, now);
                }
                if let Some(newer) = &undone {
                    job.explain_use_of_newer(newer, &reporter);
                }
                job.decide_outcome(&reporter, now, ended, fault_limit);
            }
            if ends_all_parts || !job.awaits_reports(awaits_components) {
                if knows_disks {
                    job.count_run_lost_to_disk(fault_limit);
                }
                job.end_run(now);
            }
        });
    }

    fn set_last_busy(&mut self, id: NodeId) {
        if let Some(node) = self.state.nodes.get_mut(&id) {
            node.make_mut().last_busy = Some(self.now);
        }
        self.dirty.nodes.insert(id);
    }
}

impl Job {
    /// Marks the part on `node` as ended. The exit status of the script becomes that of the job.
    fn store_part_end(&mut self, node: NodeId, now: TimeMs, ended: &PartEndReport) {
        let Some(run) = &mut self.run else { return };
        if let Some(history) = &ended.gpu_history {
            run.keep_gpu_history(node, history);
        }
        let end = PartEnd { at: ended.at, exit: ended.exit, usage: ended.usage };
        run.apply_event(node, PartEvent::Ended(end, ended.ran_ms), now);
        run.steps_for_checkpoint = Vec::new();
        if run.script_node() == Some(node)
            && let Some(usage) = &ended.script_usage
        {
            run.script_usage = Some(Box::new(usage.on_node(0)));
        }
        if self.has_batch_script_on(node) {
            self.exit = ended.exit;
        }
    }

    /// Makes `new` the job's checkpoint, and keeps the previous one as the only fallback.
    pub(super) fn store_checkpoint(&mut self, node: NodeId, new: &Checkpoint) {
        // A node repeats its last checkpoint on each new stream. Storing it again would push out the fallback.
        if self.checkpoint.as_ref().is_some_and(|last| last.manifest == new.manifest) {
            return;
        }
        let resumed_s = self.run.as_ref().and_then(|run| run.resumed_s).unwrap_or(0);
        let ran_s = new.ran_s.saturating_add(resumed_s);
        self.unsaved = None;
        // A checkpoint that ends a run has no measured duration, and the next interval is computed from one.
        let took_ms = new.took_ms.or(self.checkpoint.as_ref().and_then(|old| old.took_ms));
        let before = self.checkpoint.take().map(|old| Box::new(Checkpoint { before: None, ..old }));
        let node = Some(node);
        self.checkpoint =
            Some(Checkpoint { node, ran_s, failed: 0, before, took_ms, is_outdated: false, ..new.clone() });
    }

    /// Fails a job that a node has killed for its disk use. Keeps the node's reason even if `srun` has ended the job first.
    fn note_end_for_disk(&mut self, node: &ReportingNode, ended: &PartEndReport, now: TimeMs) {
        let was_killed = ended.how == EndKind::Exited && ended.exit.signal > 0;
        let is_over_limit = was_killed && ended.end_cause() == PartEndCause::OverDiskLimit;
        if is_over_limit || node.is_disk_full {
            self.reason_text.clone_from(&ended.text);
        }
        if is_over_limit && self.end_order.is_none() {
            self.exit = ended.exit;
            self.order_final_state(JobState::Failed, Reason::RaisedSignal(ended.exit.signal), node.id, now);
        }
    }

    /// Orders a job to start again if its script has failed soon after a restore (see [`crate::moves`]), or back to its spare.
    fn requeue_if_broken_by_move(&mut self, ran: &Self, node: &ReportingNode, ended: &PartEndReport, now: TimeMs) {
        let how = match (self.effective_end(node.id, ended.how), ended.exit) {
            (EndKind::Exited, ExitStatus { code: 1.., signal: 0 }) => format!("exit code {}", ended.exit.code),
            (EndKind::Exited, ExitStatus { signal: 1.., .. }) => format!("signal {}", ended.exit.signal),
            _ => return,
        };
        // A signal from the user explains the failure better, and a rehearsal exists to show it.
        if !self.signals.is_empty() || !self.may_requeue() || self.spec.is_rehearsal {
            return;
        }
        if !self.is_freshly_restored(now) {
            return self.go_back_after_failure(&how, now);
        }
        // An older checkpoint would break in the same way.
        self.checkpoint = None;
        let why = format!("it failed with {how} soon after its restore on {}", node.name);
        self.note_move(ran, ProgressAtExit::Unsaved, (&why, MOVE_IS_LIKELY_CAUSE), now);
        self.end_order = Some(EndOrder { cause: EndCause::Requeue { hold: false }, since: now });
    }

    /// Drops the checkpoints of a job that has saved its own work since. Those of a sealed job have their own files, and
    /// still serve one that cannot start again.
    fn let_own_files_win(&mut self) {
        if self.may_requeue() || !self.spec.is_sealed() {
            self.checkpoint = None;
        }
    }

    /// Stores the checkpoint of a part that was sent away, or discounts a checkpoint that could not be restored.
    fn update_checkpoint_at_end(&mut self, node: &ReportingNode, ended: &PartEndReport) {
        match (&ended.checkpoint, ended.how) {
            (Some(new), EndKind::Released | EndKind::RestoreFailed) => {
                self.store_checkpoint(node.id, new);
                self.remember_home(node.id);
            }
            (None, EndKind::RestoreFailed) => self.count_failed_restore(node),
            (None, EndKind::FilesChanged) => self.checkpoint = None,
            (_, EndKind::GpuUnsavable) => self.gpu_unsavable = true,
            _ => {}
        }
    }

    /// Counts a failed restore, and falls back to the previous checkpoint after [`RESTORES_MAX`] of them.
    fn count_failed_restore(&mut self, node: &ReportingNode) {
        let earlier_tries = self.moved.as_ref().map_or(0, |moved| moved.failed_on.len());
        if node.was_interrupted && earlier_tries < UNCOUNTED_RESTORES_MAX {
            return;
        }
        let Some(checkpoint) = &mut self.checkpoint else { return };
        checkpoint.failed += 1;
        if checkpoint.failed >= RESTORES_MAX {
            self.checkpoint = checkpoint.before.take().map(|before| *before);
            // A program that the driver saves but never restores would lose its work again at each checkpoint.
            self.gpu_unsavable |= node.is_off_gpu;
        }
    }

    /// Corrects the cause of the last move if the job has fallen back to the `newer` checkpoint.
    fn explain_use_of_newer(&mut self, newer: &Checkpoint, node: &ReportingNode) {
        let uses_newer = self.checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.manifest == newer.manifest);
        if uses_newer && let Some(moved) = &mut self.moved {
            let name = &node.name;
            moved.why = format!("it uses its newer checkpoint, as the one chosen with gpun restore failed on {name}");
        }
    }

    fn is_first_node(&self, node: NodeId) -> bool {
        self.run.as_ref().and_then(Run::script_node) == Some(node)
    }

    fn has_batch_script_on(&self, node: NodeId) -> bool {
        self.is_first_node(node) && self.has_batch_script()
    }

    /// Returns what the end of the part on `node` means for the job as a whole.
    fn effective_end(&self, node: NodeId, how: EndKind) -> EndKind {
        match how {
            // A container without a script never ends by itself: somebody killed it.
            EndKind::Exited | EndKind::Ordered if !self.has_batch_script_on(node) => EndKind::Lost,
            // Only the first node is given the job's time limit.
            EndKind::TimeLimit if !self.is_first_node(node) => EndKind::Lost,
            how => how,
        }
    }

    /// Notes why the job has to leave its node, if the reported end is of that kind.
    fn note_reported_move(&mut self, ran: &Self, node: &ReportingNode, ended: &PartEndReport, now: TimeMs) {
        let name = &node.name;
        let has_begun = ran.run.as_ref().is_some_and(|run| run.launched.is_some() || run.resumed_s.is_some());
        let left = if ended.checkpoint.is_some() { ProgressAtExit::Saved } else { ProgressAtExit::Unsaved };
        let (left, why) = match self.effective_end(node.id, ended.how) {
            EndKind::RestoreFailed => {
                (ProgressAtExit::NotRestored(node.id), format!("it could not be restored on {name}"))
            }
            EndKind::FilesChanged => (ProgressAtExit::Unsaved, "its checkpoint cannot be used".to_owned()),
            EndKind::Released if has_begun && let Some(preemption) = ran.ended_by_preemption() => {
                (left, preemption.cause_text())
            }
            EndKind::Released if ran.is_saved_for_sleep(now) && left == ProgressAtExit::Saved => {
                (left, WHY_SLEPT.to_owned())
            }
            EndKind::Released if has_begun && ran.returns => (left, WHY_RETURNED.to_owned()),
            EndKind::Released if has_begun && ran.rehearsed_grace_s().is_some() => (left, WHY_REHEARSED.to_owned()),
            EndKind::Released if node.is_off_gpu || (node.is_disk_full && has_begun) => {
                (left, WHY_HAD_TO_LEAVE.to_owned())
            }
            EndKind::Released if has_begun => (left, WHY_TAKEN_BACK.to_owned()),
            EndKind::GpuUnsavable => (left, "an attempt to save its GPU program ended it".to_owned()),
            EndKind::GpuFailed if has_begun => (left, format!("its GPU on {name} failed")),
            EndKind::Lost if has_begun => (left, WHY_NODE_LOST.to_owned()),
            _ => return,
        };
        self.note_move(ran, left, (&why, ended.text.as_deref().unwrap_or_default()), now);
        if let Some(moved) = &mut self.moved {
            moved.detail_cause = ended.cause;
            moved.own_files.has_saved_on_signal |= ended.files.has_saved_on_signal;
        }
    }

    /// Decides what becomes of a job one of whose parts has ended without an order, and orders the others to end.
    fn decide_outcome(&mut self, node: &ReportingNode, now: TimeMs, ended: &PartEndReport, fault_limit: FaultLimit) {
        self.reason_text.clone_from(&ended.text);
        let requeue_order = EndOrder { cause: EndCause::Requeue { hold: false }, since: now };
        let (state, reason) = match self.effective_end(node.id, ended.how) {
            EndKind::TimeLimit => (JobState::Timeout, Reason::TimeLimit),
            EndKind::OutOfMemory => (JobState::OutOfMemory, Reason::OutOfMemory),
            EndKind::LaunchFailed => (JobState::Failed, Reason::LaunchFailure),
            EndKind::Released | EndKind::RestoreFailed | EndKind::FilesChanged | EndKind::GpuUnsavable => {
                // Even an allocation can continue from a checkpoint that holds all its work.
                if self.may_run_again() || (self.checkpoint.is_some() && self.continues()) {
                    self.end_order = Some(requeue_order);
                    return;
                }
                (JobState::Preempted, Reason::None)
            }
            EndKind::OtherUser => {
                if self.is_unaffected_by_refusal(node) {
                    self.reason = Reason::LaunchFailure;
                    self.end_order = Some(requeue_order);
                } else {
                    self.order_requeue_or_fail(now);
                }
                return;
            }
            EndKind::Shortage => {
                self.wait_out_shortage(node, now);
                return;
            }
            EndKind::Lost | EndKind::GpuFailed => {
                self.count_fault(now, fault_limit);
                return;
            }
            EndKind::Exited | EndKind::Ordered => match ended.exit {
                ExitStatus { code: 0, signal: 0 } => (JobState::Completed, Reason::None),
                ExitStatus { signal: 0, .. } => (JobState::Failed, Reason::NonZeroExitCode),
                ExitStatus { signal, .. } => (JobState::Failed, Reason::RaisedSignal(signal)),
            },
        };
        self.order_final_state(state, reason, node.id, now);
    }

    /// Gives the job its result as of the end of its part on `node`, and orders the other parts to end.
    fn order_final_state(&mut self, state: JobState, reason: Reason, node: NodeId, now: TimeMs) {
        self.state = state;
        self.reason = reason;
        self.ended = match self.run.as_ref().and_then(|run| run.part_on(node)) {
            Some(PartState::Ended(end)) => Some(end.at),
            _ => Some(now),
        };
        self.end_order = Some(EndOrder { cause: EndCause::Finished, since: now });
    }

    /// Returns whether nothing of this attempt can have run, given that `node` has refused to start its part.
    fn is_unaffected_by_refusal(&self, node: &ReportingNode) -> bool {
        // A client learns of a lent node only when all containers are running.
        self.has_batch_script_on(node.id) || self.checkpoint.is_some() || (node.is_lent && self.spec.client.is_some())
    }

    /// Sends a job back to the queue because `node` lacks something for its start.
    fn wait_out_shortage(&mut self, node: &ReportingNode, now: TimeMs) {
        self.note_shortage(node.id, now);
        let what = self.reason_text.take().unwrap_or_else(|| "it is short of resources".to_owned());
        self.reason_text = Some(format!("{} cannot start it for now: {what}", node.name));
        // A client uses its allocation only when all containers are running.
        if self.is_unaffected_by_refusal(node) || (self.spec.client.is_some() && self.het.is_none()) {
            self.reason = Reason::LaunchFailure;
        } else if !self.may_run_again() {
            // The script may have begun on another node, and its user has forbidden a second start.
            self.order_node_failure(now);
            return;
        }
        self.end_order = Some(EndOrder { cause: EndCause::Requeue { hold: false }, since: now });
    }

    /// Ends a run that was lost to a fault of its node. The job may be the cause, so it is not retried for ever.
    fn count_fault(&mut self, now: TimeMs, limit: FaultLimit) {
        self.launch_faults += 1;
        if matches!(limit, FaultLimit::Fails(max) if self.launch_faults >= max) {
            self.order_node_failure(now);
            return;
        }
        self.order_requeue_or_fail(now);
        self.hold_at_limit(limit, "node failures");
    }

    /// Counts a run that has left a full disk without being saved. The job may fill every disk in the same way.
    fn count_run_lost_to_disk(&mut self, limit: FaultLimit) {
        let Some(moved) = self.moved.as_ref().filter(|moved| moved.attempt == self.attempt) else { return };
        let is_saved = self.continues() || self.training.as_deref().is_some_and(JobTraining::is_saved_for_departure);
        if moved.is_for_full_disk() && !is_saved {
            self.launch_faults += 1;
            self.hold_at_limit(limit, "lost runs");
        }
    }

    fn hold_at_limit(&mut self, limit: FaultLimit, faults: &str) {
        if limit.holds(self) && !self.state.is_final() {
            if self.hold == Hold::None {
                self.hold = Hold::User;
            }
            let count = self.launch_faults;
            let last = self.reason_text.take().map(|text| format!("; the last time: {text}")).unwrap_or_default();
            self.reason_text = Some(format!("{HOLD_TEXT_START} {count} {faults} without a new checkpoint{last}"));
        }
    }

    /// Returns true if the controller has held the job because too many of its runs were lost. Its user may release it.
    pub fn is_held_after_faults(&self) -> bool {
        self.hold == Hold::User && self.reason_text.as_ref().is_some_and(|text| text.starts_with(HOLD_TEXT_START))
    }
}
