//! Handles a job on a machine that runs out of memory. The kernel kills jobs first, which is not their fault. The
//! attempt therefore ends as a failure of the node, and the job returns to its checkpoint or starts again.

use std::path::Path;
use std::time::Duration;

use gpun_host::log::Discard as _;
use gpun_node::phase::{ExitCause, ExitKind, ExitRecord};
use gpun_node::supervisor::Event;

use super::Supervisor;
use crate::container::OOM_SCORE_ADJ;
use crate::sys::probe;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Supervisor<'_> {
    /// Sets the OOM score of a restored job's processes. CRIU restores the score from the checkpoint, and lets the job
    /// lower it.
    pub(super) fn raise_oom_scores(&self) {
        for pid in self.cgroups.processes(self.sys, &self.spec.cgroup()) {
            let file = format!("/proc/{pid}/oom_score_adj");
            // The process may have exited.
            self.sys.write(Path::new(&file), OOM_SCORE_ADJ.to_string().as_bytes()).log_err();
        }
    }

    /// Returns true if a process of the job was killed because the machine ran out of memory. A job whose limit reaches
    /// into the machine's reserve is itself the cause, and does not count as starved.
    pub(super) fn is_starved(&self) -> bool {
        if !self.cgroups.has_outside_oom_kill(self.sys, &self.spec.cgroup()) {
            return false;
        }
        let Some(limit_mib) = self.spec.limits.memory_mib else { return false };
        probe::machine_memory().is_some_and(|machine| limit_mib <= machine.lendable().0)
    }

    /// Ends a starved job, so that it is not saved and its script does not continue without the killed process. Returns
    /// the time until the next check.
    pub(in crate::shim) fn check_memory(&mut self) -> Duration {
        if !self.cgroups.is_v2() || self.is_killed() || !self.is_running() {
            return Duration::MAX;
        }
        if self.is_starved() {
            self.handle_or_log(Event::Kill);
        }
        CHECK_INTERVAL
    }

    pub(super) fn record_starvation(&self, record: &mut ExitRecord) {
        record.kind = ExitKind::NodeFailed;
        // The flag would tell the user that the job has exceeded its own limit.
        record.oom = false;
        let reason = format!("{} ran out of memory, although the job was within its limit", self.spec.node_name);
        let was_restoring = self.is_restore() && record.started_ms == 0;
        record.set_cause(if was_restoring { ExitCause::RestoreInterrupted } else { ExitCause::Other }, &reason);
    }
}
