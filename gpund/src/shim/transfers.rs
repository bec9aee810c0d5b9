//! Starts the transfers of a running sealed job's files, one at a time.
//!
//! Each runs in a child of the uploader. So the job's output keeps flowing meanwhile, the memory of its lists is free
//! again afterwards, and its failure costs the job nothing.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

use gpun_depot::attempt::DepotRequests;

use super::workspace::attempt_in;
use crate::checkpoint::saving::handover;
use crate::container::helpers::HelperGroup;
use crate::launch::folder::JobDir;
use crate::launch::shim_mode::ShimMode;
use crate::sys::raw;

/// A periodic snapshot that has failed or is incomplete is tried again after at most this time.
const ROUND_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Unless the last periodic snapshot is newer than this, a pull gets another first. The job would start again from that,
/// and not from the pull's half-written files.
const ROUND_BEFORE_PULL_MAX: Duration = Duration::from_secs(60);

/// Returns true if a sender was killed, as happens when its lists of files exceed its cgroup's memory.
pub(crate) fn was_killed(status: ExitStatus) -> bool {
    status.signal() == Some(libc::SIGKILL)
}

/// The last periodic snapshot, or the uploader's start.
#[derive(Clone, Copy)]
struct LastRound {
    age: Duration,
    has_failed: bool,
    is_start: bool,
}

/// Chooses the next transfer. Those for which a user waits come first.
///
/// A job that is being saved gets no push, which its checkpoint would lack, and no periodic snapshot.
fn due_transfer(requests: DepotRequests, last: LastRound, is_being_saved: bool) -> Option<ShimMode> {
    if requests.has_push && !is_being_saved {
        return Some(ShimMode::Push);
    }
    if requests.wants_files {
        let needs_round = (last.is_start || last.age > ROUND_BEFORE_PULL_MAX) && !is_being_saved;
        return Some(if needs_round { ShimMode::Round } else { ShimMode::Return });
    }
    let every = requests.every?;
    let pause = if last.has_failed { every.min(ROUND_RETRY_INTERVAL) } else { every };
    (last.age >= pause && !is_being_saved).then_some(ShimMode::Round)
}

struct RunningTransfer {
    child: Child,
    mode: ShimMode,
    group: HelperGroup,
}

pub(super) struct Transfers<'a> {
    dir: &'a JobDir,
    running: Option<RunningTransfer>,
    /// The interval counts from the end of a round, so that slow rounds do not follow each other without a pause.
    round_ended: Instant,
    has_round_failed: bool,
    has_had_round: bool,
}

impl<'a> Transfers<'a> {
    pub(super) fn new(dir: &'a JobDir) -> Self {
        Self { dir, running: None, round_ended: Instant::now(), has_round_failed: false, has_had_round: false }
    }

    /// Notes the end of the running transfer. It is repeated with more memory if the small cgroup had too little.
    pub(super) fn collect(&mut self) -> io::Result<()> {
        let Some(running) = &mut self.running else { return Ok(()) };
        let Some(status) = running.child.try_wait()? else { return Ok(()) };
        let Some(ended) = self.running.take() else { return Ok(()) };
        if ended.mode == ShimMode::Round {
            self.round_ended = Instant::now();
            self.has_round_failed = !status.success() || attempt_in(self.dir)?.files.is_round_incomplete();
            self.has_had_round = true;
        }
        if was_killed(status) && ended.group == HelperGroup::Small {
            self.start(ended.mode, HelperGroup::Large)?;
        }
        Ok(())
    }

    pub(super) fn start_due(&mut self, requests: DepotRequests) -> io::Result<()> {
        let last = LastRound {
            age: self.round_ended.elapsed(),
            has_failed: self.has_round_failed,
            is_start: !self.has_had_round,
        };
        if self.running.is_none()
            && let Some(mode) = due_transfer(requests, last, handover::is_under_way(self.dir))
        {
            self.start(mode, HelperGroup::Small)?;
        }
        Ok(())
    }

    fn start(&mut self, mode: ShimMode, group: HelperGroup) -> io::Result<()> {
        let mut command = Command::new("/proc/self/exe");
        raw::die_with_parent(&mut command);
        group.place(&mut command, &self.dir.read_launch()?.cgroup_parent)?;
        let child = command.arg(mode.word()).arg(self.dir.path()).spawn()?;
        self.running = Some(RunningTransfer { child, mode, group });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_come_before_the_timer_and_a_job_that_is_being_saved_is_left_alone() {
        let timed = DepotRequests { every: Some(Duration::from_secs(300)), ..DepotRequests::default() };
        let pulled = DepotRequests { wants_files: true, ..timed };
        let pushed = DepotRequests { has_push: true, ..pulled };
        // The requests, the last round's age and whether it failed, whether the job is being saved → the transfer.
        // The age 1 stands for an uploader that has had no round yet.
        let rows = [
            (DepotRequests::default(), 9999, false, false, None),
            (timed, 299, false, false, None),
            (timed, 300, false, false, Some(ShimMode::Round)),
            (timed, 59, true, false, None),
            (timed, 60, true, false, Some(ShimMode::Round)),
            (timed, 300, false, true, None),
            (pulled, 61, false, false, Some(ShimMode::Round)),
            (pulled, 0, true, false, Some(ShimMode::Return)),
            (DepotRequests { every: None, ..pulled }, 300, false, false, Some(ShimMode::Round)),
            (pulled, 1, false, false, Some(ShimMode::Round)),
            (pushed, 300, false, false, Some(ShimMode::Push)),
            (pushed, 300, false, true, Some(ShimMode::Return)),
        ];
        for (requests, age_s, has_failed, is_being_saved, right) in rows {
            let last = LastRound { age: Duration::from_secs(age_s), has_failed, is_start: age_s == 1 };
            assert_eq!(due_transfer(requests, last, is_being_saved), right, "{requests:?} {age_s} {has_failed}");
        }
    }
}
