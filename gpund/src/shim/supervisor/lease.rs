//! Enforces the node's lease in the supervisor (ADR 0007). gpund pauses a job before the controller may start it
//! elsewhere, but gpund may be dead or stopped.

use std::time::Duration;

use gpun_node::agent::lease_ms;
use gpun_proto::client::is_vacant;

use super::Supervisor;
use crate::launch::attempts::KeptLease;
use crate::sys::clock::boot_ms;

/// The longest time between two readings of the lease. The lease may be shortened, and a timer does not run while the
/// machine sleeps.
const CHECK_INTERVAL_MS: u64 = 5_000;

/// For this long after the lease's end, no controller has given up on the node yet.
const MARGIN_MS: u64 = 1_000;

/// The wait before trying again to pause a job whose lease has ended.
const PAUSE_RETRY_MS: u64 = MARGIN_MS / 10;

/// The supervisor's view of the lease. All times are on the boot clock.
#[derive(Debug, Default)]
pub(super) struct Lease {
    /// The last time at which the supervisor knew for itself that the job runs nowhere else.
    renewed_ms: u64,
    next_check_ms: u64,
    /// The time at which the supervisor paused the job.
    pub paused_ms: Option<u64>,
}

pub(in crate::shim) struct LeaseCheck {
    /// True if this very check has paused the job.
    pub has_paused: bool,
    /// The time until the next check.
    pub wait: Duration,
}

impl Lease {
    /// Notes that gpund has paused or resumed the job. gpund resumes a job that the supervisor paused only after a
    /// controller has answered, so that renews the lease.
    pub(super) fn on_freeze_command(&mut self, is_frozen: bool) {
        if !is_frozen && self.paused_ms.take().is_some() {
            self.renewed_ms = boot_ms();
        }
        self.next_check_ms = 0;
    }

    /// Notes that an eviction has ended the job's pause, whatever the lease says.
    pub(super) fn on_release(&mut self) {
        self.paused_ms = None;
        self.next_check_ms = 0;
    }

    fn end_ms(&self, kept: &KeptLease) -> u64 {
        kept.answered_ms.max(self.renewed_ms).saturating_add(lease_ms(kept.node_down_s))
    }

    /// Returns true if the lease has ended. Within the margin it is renewed instead, if no controller runs that could
    /// give up on the node.
    fn has_ended(&mut self, kept: &KeptLease, now_ms: u64, no_controller_runs: impl FnOnce() -> bool) -> bool {
        if kept.node_down_s == 0 {
            return false;
        }
        let end_ms = self.end_ms(kept);
        if now_ms < end_ms {
            self.next_check_ms = self.next_check_ms.min(end_ms);
            return false;
        }
        if now_ms - end_ms < MARGIN_MS && no_controller_runs() {
            self.renewed_ms = now_ms;
            self.next_check_ms = now_ms;
            return false;
        }
        true
    }
}

fn no_controller_runs(kept: &KeptLease) -> bool {
    !kept.controllers.is_empty() && kept.controllers.iter().all(|address| is_vacant(address))
}

impl Supervisor<'_> {
    /// Pauses the job if the lease has ended.
    pub(in crate::shim) fn check_lease(&mut self) -> LeaseCheck {
        let now_ms = boot_ms();
        let mut has_paused = false;
        if now_ms >= self.lease.next_check_ms {
            self.lease.next_check_ms = now_ms + CHECK_INTERVAL_MS;
            if let Some(kept) = KeptLease::read(&self.dir)
                && self.lease.has_ended(&kept, now_ms, || no_controller_runs(&kept))
                && self.lease.paused_ms.is_none()
            {
                self.end_round_pause();
                // A job that is dumped to leave, or is off its GPUs, is frozen already.
                has_paused = self.supervision.may_run() && self.set_paused(true).is_ok();
                self.lease.paused_ms = has_paused.then_some(now_ms);
                self.lease.next_check_ms = now_ms + PAUSE_RETRY_MS;
            }
        }
        LeaseCheck { has_paused, wait: Duration::from_millis(self.lease.next_check_ms - now_ms) }
    }

    /// Returns how long the job may still run without an answer from a controller.
    pub(super) fn lease_time_left(&self) -> Duration {
        match KeptLease::read(&self.dir) {
            Some(kept) if kept.node_down_s > 0 => {
                Duration::from_millis(self.lease.end_ms(&kept).saturating_sub(boot_ms()))
            }
            _ => Duration::MAX,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lease_ends_unless_no_controller_runs_at_that_moment() {
        let kept = |node_down_s| KeptLease { answered_ms: 1_000, node_down_s, controllers: Vec::new() };
        // The lease of 10 s is 8.5 s.
        let rows = [(10, 9_499, false, false), (10, 9_500, false, true), (10, 9_600, true, false)];
        let late = [(10, 10_500, true, true), (0, u64::MAX, false, false)];
        for (node_down_s, now_ms, nobody_runs, ended) in rows.into_iter().chain(late) {
            let has_ended = Lease::default().has_ended(&kept(node_down_s), now_ms, || nobody_runs);
            assert_eq!(has_ended, ended, "at {now_ms} ms");
        }
        let mut lease = Lease::default();
        assert!(!lease.has_ended(&kept(10), 9_600, || true) && !lease.has_ended(&kept(10), 18_099, || false));
        assert!(lease.has_ended(&kept(10), 18_100, || false));
    }
}
