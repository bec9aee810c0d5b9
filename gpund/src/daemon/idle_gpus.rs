//! Passes the GPU monitor's warnings about idle jobs on to the controller, which tells their users.

use std::time::Duration;

use gpun_core::command::JobEvent;

use super::{Daemon, NodeEvent};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Daemon {
    /// Reports the warnings that have begun or ended, and all of them on a new stream. Returns when to call this again.
    pub(super) fn report_idle_gpus(&mut self) -> Option<Duration> {
        let reported = std::mem::take(&mut self.reported_idle_gpus);
        for (key, warning) in self.site.gpus.idle_warnings() {
            self.reported_idle_gpus.insert(key, warning.is_some());
            if reported.get(&key) != Some(&warning.is_some()) {
                self.tell_node(NodeEvent::Reports(vec![key.report(JobEvent::GpusIdle(warning))]));
            }
        }
        let may_have_gpu_jobs = !self.site.gpus.found.units.is_empty() && !self.node.ledger.view.held.is_empty();
        may_have_gpu_jobs.then_some(POLL_INTERVAL)
    }
}
