//! Notices that the node's disk has filled before the job was paused, so that a failed write does not go unmentioned.

use std::time::Duration;

use gpun_disk::start_room::is_full;
use gpun_node::phase::{ExitKind, ExitRecord};
use gpun_node::shimlink::ShimCommand;

use super::{Supervisor, log};
use crate::checkpoint::saving::sizes::uses_node_disk;
use crate::launch::attempts::end_cause;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Whether the job has run on a full disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RanOnFullDisk {
    No,
    /// The warning cannot be written before there is room again.
    Unwarned,
    Warned,
}

impl Supervisor<'_> {
    /// Warns the job's user once a full disk has room again. Returns when to call this again.
    pub(in crate::shim) fn check_disk(&mut self) -> Duration {
        if !self.is_running() || self.frozen_ms.is_some() {
            return Duration::MAX;
        }
        self.note_full_disk();
        if self.ran_on_full_disk == RanOnFullDisk::Unwarned && !is_full(self.dir.path()) {
            let text = format!(
                "{}: warning: the disk of {} was full while job {} ran, so some of its writes may have failed\n",
                self.spec.signature(),
                self.spec.node_name,
                self.spec.job_id
            );
            match self.act(ShimCommand::Notice { text }) {
                Ok(_) => self.ran_on_full_disk = RanOnFullDisk::Warned,
                Err(error) => log(&format!("cannot warn of the full disk: {error}")),
            }
        }
        POLL_INTERVAL
    }

    pub(super) fn note_full_disk(&mut self) {
        if self.frozen_ms.is_none() && is_full(self.dir.path()) && uses_node_disk(&self.dir) {
            self.ran_on_full_disk = RanOnFullDisk::Unwarned;
        }
    }

    /// Returns whether the script's end does not count because of a full disk. A sealed job's results are on that disk,
    /// so its success only counts with the warning.
    pub(super) fn may_have_lost_writes(&self, record: &ExitRecord) -> bool {
        let has_exited = record.kind == ExitKind::Exited && record.started_ms > 0 && record.signal == 0 && !record.oom;
        let is_in_doubt = match self.ran_on_full_disk {
            RanOnFullDisk::No => false,
            RanOnFullDisk::Unwarned => record.code != 0 || self.spec.sealed.is_some(),
            RanOnFullDisk::Warned => record.code != 0,
        };
        has_exited && is_in_doubt && end_cause(&self.dir).is_none()
    }
}
