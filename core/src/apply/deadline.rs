//! Ends jobs that miss their `--deadline`.
//!
//! A job whose time limit only just fits has five seconds to start. One without a limit gets the time until its
//! deadline, and one that waits with a checkpoint needs only the rest of its limit.

use super::{Applier, tick::due_ids};
use crate::{
    JobId,
    job::{EndCause, EndOrder, JobState, Reason},
    version,
};

/// The most jobs that one tick ends. The next tick ends the rest.
const LATE_MAX: usize = 5_000;

impl Applier<'_> {
    /// Ends the waiting jobs that can no longer meet their deadline and the running jobs that have passed it. Returns
    /// how many were due.
    pub(super) fn end_late_jobs(&mut self) -> usize {
        // Under earlier versions, such a job waits for ever.
        if self.version < version::DEADLINES {
            return 0;
        }
        let late = due_ids(&self.state.derived.deadlines, LATE_MAX, |due| due < self.now);
        for &id in &late {
            // The components of a heterogeneous job end together.
            for component in self.state.component_ids(id, |job| !job.state.is_final()) {
                self.end_at_deadline(component);
            }
        }
        late.len()
    }

    fn end_at_deadline(&mut self, id: JobId) {
        let now = self.now;
        self.change_job(id, |job| {
            // No node has anything of such a job, so there is no report to wait for.
            if !job.holds_resources() || !job.has_containers() {
                job.finish(now, JobState::Deadline, Reason::DeadLine);
                return;
            }
            job.state = JobState::Deadline;
            job.reason = Reason::DeadLine;
            job.ended = Some(now);
            job.end_order = Some(EndOrder { cause: EndCause::Cancelled { uid: 0 }, since: now });
        });
    }
}
