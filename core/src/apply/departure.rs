//! A job on several nodes leaves all of them when one sends it away.
//!
//! The node reports [`crate::command::JobEvent::Leaving`] before it signals anything. The run then has a departure,
//! which every part reads in its desired document: each sends the job's warning, and SIGTERM after the same time.
//! Programs take these signals in any way, also by exiting with 0, so from then on no exit code counts as the job's
//! result.
//!
//! The trainings of a job with `--checkpoint=training` are saved first. See [`crate::training::TrainingDeparture`].
//!
//! A node does not wait long for a controller, so its report may come after that of the script's end. The end is then
//! taken back. Nothing has relied on it: dependencies, mail and the history wait until all parts have ended, in a
//! heterogeneous job those of all components. The report may also never come. So the end is taken back too if a node is
//! given up whose tasks have not been reported as ended.

use super::Applier;
use crate::{
    JobId, NodeId, State, TimeMs,
    command::{EndKind, PartEndReport},
    job::{EndCause, EndOrder, Job, JobState, Reason},
    version,
};

/// The longest time between the warning and SIGTERM that a node can ask for, in seconds. No owner's grace is longer.
const WARNING_MAX_S: u64 = 3600;

impl State {
    /// Returns whether a job has several parts, and the log's version can tell them that one has to leave.
    pub(crate) fn relays_departure(&self, job: &Job) -> bool {
        let has_several_nodes = job.run.as_ref().is_some_and(|run| run.allocs.len() > 1);
        let has_components = job.het.is_some_and(|het| het.holds);
        self.entry_version() >= version::DEPARTURES && (has_several_nodes || has_components)
    }

    /// Returns whether any component of a job has asked for a signal before its end.
    pub(crate) fn wants_warning(&self, id: JobId) -> bool {
        self.components_or_self(id).iter().any(|component| component.spec.warn.is_some())
    }
}

impl Applier<'_> {
    /// Tells all parts of a job to leave. The first report sets the time; a node with less time keeps its own deadline.
    pub(super) fn begin_departure(&mut self, id: JobId, warning_s: u64) {
        self.take_back_result(id);
        let Some(job) = self.state.job(id) else { return };
        if job.end_order.is_some() || job.is_departing() {
            return;
        }
        let needs_time = job.spec.saves_training() || self.state.wants_warning(id);
        let script_has_ended = job.run.as_ref().is_some_and(|run| run.script_end().is_some());
        let warning_s = if needs_time && !script_has_ended { warning_s.min(WARNING_MAX_S) } else { 0 };
        let running = self.state.component_ids(id, Job::holds_resources);
        let now = self.now;
        for id in running {
            self.change_job(id, |component| {
                if let Some(run) = &mut component.run {
                    run.departs_after_s = Some(warning_s);
                }
            });
            // No further report would end a leader whose own parts have all ended.
            if self.state.job(id).is_some_and(|job| job.runs_script() && !job.has_parts_left()) {
                self.change_job(id, |leader| leader.order_departure(now));
            }
        }
    }

    /// Changes a reported end to [`EndKind::Released`] if this part or another was sent away by its node.
    pub(super) fn attribute_end_to_departure(&mut self, id: JobId, ended: &mut PartEndReport) {
        if self.version < version::DEPARTURES {
            return;
        }
        // `gpun drain --kill` and nodes of earlier versions announce nothing.
        if ended.how == EndKind::Released {
            self.take_back_result(id);
            if self.version >= version::CONFIRMED_RESULTS && self.state.job(id).is_some_and(|job| !job.runs_script()) {
                self.begin_departure(id, 0);
            }
        }
        let Some(job) = self.state.job(id).filter(|job| job.is_departing()) else { return };
        if matches!(ended.how, EndKind::Exited | EndKind::Ordered | EndKind::OutOfMemory | EndKind::Released) {
            ended.how = EndKind::Released;
            // Only the node that sent the job away knows why it was not saved.
            ended.text = ended.text.take().or_else(|| job.unsaved.clone());
        }
    }

    /// Takes back a job's result if the `lost` node has not reported the end of the job's tasks.
    ///
    /// The machine's owner may have ended them while no controller was in reach. A job with `--no-kill` has declared
    /// that its script deals with lost nodes.
    pub(super) fn take_back_unconfirmed_result(&mut self, id: JobId, lost: NodeId) {
        let Some(job) = self.state.job(id) else { return };
        if self.version < version::CONFIRMED_RESULTS || job.spec.no_kill == Some(true) {
            return;
        }
        let live_steps = self.state.steps_of(id).filter(|step| step.is_live());
        if live_steps.flat_map(|step| &step.allocs).any(|part| part.node == lost && part.end.is_none()) {
            self.take_back_result(id);
        }
    }

    /// Returns whether a node of another component may still report that it has sent the job away.
    pub(super) fn awaits_other_components(&self, id: JobId) -> bool {
        let het = self.state.job(id).and_then(|job| job.het);
        if self.version < version::CONFIRMED_RESULTS || !het.is_some_and(|het| het.holds) {
            return false;
        }
        let components = self.state.components_or_self(id);
        // The result of a leader that is over stands. Its record may also be removed, and nothing would end the wait.
        if self.version >= version::SOUND_REPLICAS && components.first().is_some_and(|leader| leader.is_over()) {
            return false;
        }
        components.iter().any(|other| other.id != id && other.cancelled_by.is_none() && other.has_parts_left())
    }

    /// Ends the components of a job that have no parts left and no longer wait for the others.
    pub(super) fn end_waiting_components(&mut self, id: JobId) {
        let mut due = Vec::new();
        for component in self.state.components_or_self(id) {
            if component.end_order.is_none() || component.has_parts_left() {
                continue;
            }
            if !(component.has_provisional_result() && self.awaits_other_components(component.id)) {
                due.push(component.id);
            }
        }
        let now = self.now;
        for id in due {
            self.change_job(id, |component| component.end_run(now));
        }
    }

    /// Makes a job count as running again if its script has exited while other parts are left.
    fn take_back_result(&mut self, id: JobId) {
        let Some(job) = self.state.job(id) else { return };
        let has_several_parts = match job.het {
            Some(het) => het.holds && job.cancelled_by.is_none() && self.version >= version::CONFIRMED_RESULTS,
            None => job.run.as_ref().is_some_and(|run| run.allocs.len() > 1),
        };
        let components = self.state.components_or_self(id);
        if !has_several_parts || !components.first().is_some_and(|leader| leader.has_provisional_result()) {
            return;
        }
        for id in self.state.component_ids(id, Job::has_provisional_result) {
            self.change_job(id, |job| {
                let is_suspended = job.suspension.is_some_and(|suspension| suspension.since.is_some());
                job.state = if is_suspended { JobState::Suspended } else { JobState::Running };
                job.reason = Reason::None;
                job.ended = None;
                job.end_order = None;
            });
        }
    }
}

impl Job {
    /// Returns whether one of the job's nodes has sent it away, so that all its parts are leaving.
    pub fn is_departing(&self) -> bool {
        self.run.as_ref().is_some_and(|run| run.departs_after_s.is_some())
    }

    /// Orders the job back into the queue, or ends it as preempted if it may not start again.
    fn order_departure(&mut self, now: TimeMs) {
        if self.may_requeue() {
            self.order_requeue_or_fail(now);
            return;
        }
        self.state = JobState::Preempted;
        self.ended = Some(now);
        self.end_order = Some(EndOrder { cause: EndCause::Finished, since: now });
    }

    /// Returns whether the job's state comes from an exit code while its run has not yet left all nodes.
    pub(super) fn has_provisional_result(&self) -> bool {
        let is_by_exit = match self.state {
            JobState::Completed => true,
            JobState::Failed => matches!(self.reason, Reason::NonZeroExitCode | Reason::RaisedSignal(_)),
            _ => false,
        };
        is_by_exit && self.end_order.is_some_and(|order| order.cause == EndCause::Finished)
    }
}
