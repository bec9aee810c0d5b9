//! The supervisor's own hold on the node's lease (ADR 0007). gpund pauses a job before the controller may start it elsewhere, but
//! gpund may be dead or stopped.

use std::time::Duration;

use gpun_node::agent::lease_ms;
use gpun_node::phase::Phase;
use gpun_proto::client::is_vacant;

use super::Supervisor;
use crate::launch::attempts::KeptLease;
use crate::sys::clock::boot_ms;

/// The lease is read at least this often: it may be shortened, and a timer does not run while the machine sleeps.
const LOOK_MS: u64 = 5_000;

/// So long after the lease's end no controller has given the node up yet.
const MARGIN_MS: u64 = 1_000;

/// What the supervisor knows of the lease, by the boot clock.
#[derive(Debug, Default)]
pub(super) struct Lease {
    /// When it last found by itself that the job runs nowhere else.
    renewed_ms: u64,
    /// When the lease ends, or is read again.
    look_ms: u64,
    /// Since when the job is paused.
    pub paused_ms: Option<u64>,
}

impl Lease {
    /// gpund has stopped or resumed the job. It resumes a paused one only on a controller's word.
    pub(super) fn take_order(&mut self, on: bool) {
        if !on && self.paused_ms.take().is_some() {
            self.renewed_ms = boot_ms();
        }
        self.look_ms = 0;
    }

    /// The job was resumed after a dump, whatever the lease says.
    pub(super) fn look_again(&mut self) {
        (self.paused_ms, self.look_ms) = (None, 0);
    }

    /// True if it has ended. `nobody_runs`: no controller runs that could give the node up.
    fn has_ended(&mut self, kept: &KeptLease, now_ms: u64, nobody_runs: impl FnOnce() -> bool) -> bool {
        if kept.node_down_s == 0 {
            return false;
        }
        let end_ms = kept.answered_ms.max(self.renewed_ms).saturating_add(lease_ms(kept.node_down_s));
        if now_ms < end_ms {
            self.look_ms = self.look_ms.min(end_ms);
            return false;
        }
        let is_renewed = now_ms - end_ms < MARGIN_MS && nobody_runs();
        if is_renewed {
            (self.renewed_ms, self.look_ms) = (now_ms, now_ms);
        }
        !is_renewed
    }
}

impl Supervisor<'_> {
    /// Pauses the job if the lease has ended. Says whether it did so now, and when to ask again.
    pub(in crate::shim) fn hold_lease(&mut self) -> (bool, Duration) {
        let now_ms = boot_ms();
        let mut has_paused = false;
        if now_ms >= self.lease.look_ms {
            self.lease.look_ms = now_ms + LOOK_MS;
            let has_ended = KeptLease::read(&self.dir).is_some_and(|kept| {
                let nobody_runs = || !kept.controllers.is_empty() && kept.controllers.iter().all(|one| is_vacant(one));
                self.lease.has_ended(&kept, now_ms, nobody_runs)
            });
            if has_ended && self.lease.paused_ms.is_none() {
                // While a child works on the job it stands still, or has not started.
                let runs = matches!(self.phase, Phase::Running(_)) && self.child.is_none();
                has_paused = runs && self.cgroups.freeze(self.sys, &self.spec.cgroup(), true).is_ok();
                self.lease.paused_ms = has_paused.then_some(now_ms);
                self.lease.look_ms = now_ms + MARGIN_MS / 10;
            }
        }
        (has_paused, Duration::from_millis(self.lease.look_ms - now_ms))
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
