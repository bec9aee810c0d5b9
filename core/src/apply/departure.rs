//! A job on several nodes leaves all of them when one sends it away.
//!
//! The node reports [`crate::command::JobEvent::Leaving`] before it signals anything. The run then has a departure, which every
//! part reads in its desired document: each sends the job's warning, and SIGTERM after the same time. Programs take these signals in
//! any way, also by exiting with 0, so from then on no exit code counts as the job's result.
//!
//! A node does not wait long for a controller, so its report may come after that of the script's end. The end is then taken back.
//! Nothing has relied on it: dependencies, mail and the history wait until all parts have ended.

use super::Applying;
use crate::{
    JobId, State,
    command::{Ended, EndedHow},
    job::{EndCause, Job, JobState, Reason},
    version,
};

/// The longest time between the warning and SIGTERM that a node can ask for, in seconds. No owner's grace is longer.
const WARNING_MAX_S: u64 = 3600;

impl State {
    /// True if a job has several parts, and the log can tell them that one has to leave.
    pub(crate) fn relays_departure(&self, job: &Job) -> bool {
        let has_several_nodes = job.run.as_ref().is_some_and(|run| run.allocs.len() > 1);
        let has_components = job.het.is_some_and(|het| het.holds);
        self.entry_version() >= version::DEPARTURES && (has_several_nodes || has_components)
    }
}

impl Applying<'_> {
    /// Tells all parts of a job to leave. The first report sets the time; a node with less time keeps its own deadline.
    pub(super) fn begin_departure(&mut self, id: JobId, warning_s: u64) {
        self.take_back_result(id);
        let Some(job) = self.state.job(id) else { return };
        if job.end_order.is_some() || job.is_departing() {
            return;
        }
        let components: Vec<&Job> = match job.het {
            Some(het) => self.state.components_of(het.leader).map(|component| &**component).collect(),
            None => vec![job],
        };
        let wants_warning = components.iter().any(|component| component.spec.warn.is_some());
        let script_has_ended = job.run.as_ref().is_some_and(|run| run.script_end().is_some());
        let warning_s = if wants_warning && !script_has_ended { warning_s.min(WARNING_MAX_S) } else { 0 };
        let running = components.iter().filter(|component| component.holds_resources());
        let running: Vec<JobId> = running.map(|component| component.id).collect();
        for id in running {
            self.change(id, |component| {
                if let Some(run) = &mut component.run {
                    run.departs_after_s = Some(warning_s);
                }
            });
        }
    }

    /// Makes the end of a part count as a drain's, if that part or another was sent away.
    pub(super) fn end_by_departure(&mut self, id: JobId, ended: &mut Ended) {
        if self.version < version::DEPARTURES {
            return;
        }
        // `gpun drain --kill` and nodes of earlier versions announce nothing.
        if ended.how == EndedHow::Released {
            self.take_back_result(id);
        }
        let Some(job) = self.state.job(id).filter(|job| job.is_departing()) else { return };
        if matches!(ended.how, EndedHow::Exited | EndedHow::Ordered | EndedHow::OutOfMemory | EndedHow::Released) {
            ended.how = EndedHow::Released;
            // Only the node that sent the job away knows why it was not saved.
            ended.text = ended.text.take().or_else(|| job.unsaved.clone());
        }
    }

    /// Makes a job count as running again whose script has exited, while other parts are left.
    fn take_back_result(&mut self, id: JobId) {
        if !self.state.job(id).is_some_and(|job| job.has_provisional_result()) {
            return;
        }
        self.change(id, |job| {
            let is_suspended = job.suspension.is_some_and(|suspension| suspension.since.is_some());
            job.state = if is_suspended { JobState::Suspended } else { JobState::Running };
            job.reason = Reason::None;
            job.ended = None;
            job.end_order = None;
        });
    }
}

impl Job {
    /// True if one of its nodes has sent it away, and all its parts are leaving.
    pub fn is_departing(&self) -> bool {
        self.run.as_ref().is_some_and(|run| run.departs_after_s.is_some())
    }

    /// True if its state comes from an exit code, and a part has still to report. The components of a heterogeneous job are over one
    /// by one, so its result is never taken back.
    fn has_provisional_result(&self) -> bool {
        let is_by_exit = match self.state {
            JobState::Completed => true,
            JobState::Failed => matches!(self.reason, Reason::NonZeroExitCode | Reason::RaisedSignal(_)),
            _ => false,
        };
        let has_several_nodes = self.run.as_ref().is_some_and(|run| run.allocs.len() > 1);
        let is_finishing = self.end_order.is_some_and(|order| order.cause == EndCause::Finished);
        is_by_exit && is_finishing && has_several_nodes && self.het.is_none()
    }
}
