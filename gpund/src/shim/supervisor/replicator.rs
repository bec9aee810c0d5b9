//! Has a child copy the checkpoint of a restored job into this node's vault, while the job runs.
//!
//! The node that saved the checkpoint cannot leave the cluster before that, so a failed copy is repeated until the job
//! has a newer checkpoint or the attempt ends. A restart of gpund does not affect this.

use std::time::{Duration, Instant};

use gpun_host::log::Discard as _;

use super::{Supervisor, has_succeeded, log};
use crate::checkpoint;
use crate::launch::shim_mode::ShimMode;
use crate::sys::ReapedChild;

const DELAY_MIN: Duration = Duration::from_secs(5);

/// `gpun leave` waits twice as long, so it sees at least one try.
const DELAY_MAX: Duration = Duration::from_secs(300);

/// The state of the copy. `delay` is the time between a failure of this try and the next one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Replication {
    NotNeeded,
    Waiting { until: Instant, delay: Duration },
    Running { pid: i32, delay: Duration },
}

impl Replication {
    fn due_at(until: Instant) -> Self {
        Self::Waiting { until, delay: DELAY_MIN }
    }

    fn after_failure(self, now: Instant) -> Self {
        match self {
            Self::NotNeeded => self,
            Self::Waiting { delay, .. } | Self::Running { delay, .. } => {
                Self::Waiting { until: now + delay, delay: (delay * 2).min(DELAY_MAX) }
            }
        }
    }

    /// A try that runs is left to finish, because the job can then roll back by two checkpoints on this node.
    fn after_newer_checkpoint(self) -> Self {
        if matches!(self, Self::Running { .. }) { self } else { Self::NotNeeded }
    }
}

impl Supervisor<'_> {
    /// Makes the first try due, if the checkpoint has come from another node.
    pub(super) fn begin_replication(&mut self) {
        if checkpoint::needs_replica(self.sys, &self.dir) {
            self.replication = Replication::due_at(Instant::now());
        }
    }

    /// Starts a try if one is due. Returns the time until the next check.
    pub(in crate::shim) fn check_replication(&mut self) -> Duration {
        if !self.checkpoints.is_empty() {
            self.replication = self.replication.after_newer_checkpoint();
        }
        let Replication::Waiting { until, delay } = self.replication else { return Duration::MAX };
        // A dump needs the disk, and its end leads to another check.
        if self.child.is_some() || self.is_killed() {
            return Duration::MAX;
        }
        let now = Instant::now();
        if now < until {
            return until.saturating_duration_since(now);
        }
        match self.spawn_shim(ShimMode::Replicate, &[]) {
            Ok(child) => self.replication = Replication::Running { pid: child.pid, delay },
            Err(error) => {
                log(&format!("cannot copy the job's last checkpoint; will try again: {}", error.reason));
                self.replication = self.replication.after_failure(now);
            }
        }
        delay
    }

    /// Returns false if `child` is not the one that copies.
    pub(super) fn on_replicator_exit(&mut self, child: &ReapedChild) -> bool {
        if !matches!(self.replication, Replication::Running { pid, .. } if pid == child.pid) {
            return false;
        }
        self.replication =
            if has_succeeded(child) { Replication::NotNeeded } else { self.replication.after_failure(Instant::now()) };
        true
    }

    /// Kills the child, because a list that it stored after the attempt's end would not be released.
    pub(super) fn end_replication(&mut self) {
        if let Replication::Running { pid, .. } = self.replication {
            self.sys.kill(pid, libc::SIGKILL).log_err();
        }
        self.replication = Replication::NotNeeded;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_copy_is_repeated_with_growing_delays_until_a_newer_checkpoint() {
        let now = Instant::now();
        let mut replication = Replication::due_at(now);
        for expected_s in [5, 10, 20, 40, 80, 160, 300, 300] {
            let Replication::Waiting { delay, .. } = replication else { panic!("no try follows: {replication:?}") };
            let running = Replication::Running { pid: 7, delay };
            assert_eq!(running.after_newer_checkpoint(), running);
            replication = running.after_failure(now);
            let expected = now + Duration::from_secs(expected_s);
            assert!(matches!(replication, Replication::Waiting { until, .. } if until == expected), "{expected_s}");
        }
        assert_eq!(replication.after_newer_checkpoint().after_failure(now), Replication::NotNeeded);
    }
}
