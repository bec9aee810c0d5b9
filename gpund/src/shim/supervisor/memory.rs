//! A job on a machine that runs out of memory. The kernel kills jobs first, and that is no fault of theirs: the attempt ends as a
//! failure of the node, so the job goes back to its checkpoint or starts again.

use std::path::Path;
use std::time::Duration;

use gpun_node::phase::{ExitKind, ExitRecord, Phase};

use super::Supervisor;
use crate::container::OOM_SCORE_ADJ;
use crate::sys::probe;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Supervisor<'_> {
    /// Gives the processes of a restored job their score. CRIU restores the one from the checkpoint, and lets the job lower it.
    pub(super) fn raise_oom_scores(&self) {
        for pid in self.cgroups.processes(self.sys, &self.spec.cgroup()) {
            let file = format!("/proc/{pid}/oom_score_adj");
            // The process may have exited.
            let _ = self.sys.write(Path::new(&file), OOM_SCORE_ADJ.to_string().as_bytes());
        }
    }

    /// True if the machine's lack of memory has killed a process of the job. One that was given the reserve too is itself the cause.
    pub(super) fn is_starved(&self) -> bool {
        if !self.cgroups.has_outside_oom_kill(self.sys, &self.spec.cgroup()) {
            return false;
        }
        self.spec
            .limits
            .memory_mib
            .zip(probe::machine_memory())
            .is_some_and(|(mib, machine)| mib <= machine.lendable().0)
    }

    /// Ends a starved job, so that it is not saved and its script does not continue without that process. Returns when to check again.
    pub(in crate::shim) fn check_memory(&mut self) -> Duration {
        if !self.cgroups.is_v2() || self.killed || !matches!(self.phase, Phase::Running(_)) {
            return Duration::MAX;
        }
        if self.is_starved()
            && let Err(error) = self.kill()
        {
            super::log(&format!("cannot end the job after the machine ran out of memory: {error}"));
        }
        CHECK_INTERVAL
    }

    pub(super) fn record_starvation(&mut self, record: &mut ExitRecord) {
        // A dump may lack the process that was killed.
        self.left_ms = None;
        if record.started_ms > 0 {
            self.unrestored = None;
        }
        record.kind = ExitKind::NodeFailed;
        record.oom = false;
        record.reason =
            Some(format!("{} ran out of memory, although the job was within its limit", self.spec.node_name));
    }
}
