//! Notices that the node's disk has filled before the job was paused, so that a failed write does not go unmentioned.

use std::io;
use std::time::Duration;

use gpun_disk::start_room::is_full;
use gpun_host::log::Discard as _;
use gpun_node::phase::{ExitKind, ExitRecord};
use gpun_node::shimlink::ShimCommand;
use gpun_node::supervisor::Event;

use super::{Supervisor, log};
use crate::checkpoint::saving::sizes::uses_node_disk;
use crate::launch::attempts::end_cause;
use crate::sys::volume::{self, Volume};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Whether the job has run on a full disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RanOnFullDisk {
    No,
    /// The warning cannot be written before there is room again.
    Unwarned,
    Warned,
    /// Writes to its volume have been lost after they had succeeded, so its files cannot be trusted.
    Damaged,
}

impl RanOnFullDisk {
    /// A sealed job's results are on that disk, so its success only counts with the warning.
    fn puts_in_doubt(self, has_error_code: bool, signal: i32, is_sealed: bool) -> bool {
        match (self, signal) {
            (Self::No, _) => false,
            (Self::Damaged, _) => true,
            (_, 0) => has_error_code || (self == Self::Unwarned && is_sealed),
            // A failed write to a mapped file raises SIGBUS. Signals other than those of a crash were sent on purpose.
            _ => matches!(signal, libc::SIGBUS | libc::SIGABRT | libc::SIGSEGV),
        }
    }
}

impl Supervisor<'_> {
    /// Warns the job's user once a full disk has room again. Returns when to call this again.
    pub(in crate::shim) fn check_disk(&mut self) -> Duration {
        if !self.is_running() || self.supervision.is_paused() {
            return Duration::MAX;
        }
        if !self.is_killed() && !self.note_volume(volume::check(self.dir.path())) {
            self.handle_or_log(Event::Kill);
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
        if !self.supervision.is_paused()
            && !self.has_damaged_files()
            && is_full(self.dir.path())
            && uses_node_disk(&self.dir)
        {
            self.ran_on_full_disk = RanOnFullDisk::Unwarned;
        }
    }

    /// Records the result of a check or a flush of the job's volume. Returns false if that has failed.
    pub(super) fn note_volume(&mut self, checked: io::Result<()>) -> bool {
        let Err(error) = checked else { return true };
        log(&error.to_string());
        self.ran_on_full_disk = RanOnFullDisk::Damaged;
        false
    }

    pub(super) fn has_damaged_files(&self) -> bool {
        self.ran_on_full_disk == RanOnFullDisk::Damaged
    }

    /// Lets the last writes of a job that no longer runs take their room, before others fill the disk.
    pub(super) fn flush_volume_in_background(&self) {
        if let Some(volume) = Volume::of(self.dir.path()) {
            std::thread::Builder::new().spawn(move || volume.flush().log_err()).log_err();
        }
    }

    /// Returns whether the script's end does not count because of a full disk.
    pub(super) fn may_have_lost_writes(&self, record: &ExitRecord) -> bool {
        let has_exited = record.kind == ExitKind::Exited && record.started_ms > 0 && !record.oom;
        has_exited
            && self.supervision.fault().is_none()
            && self.ran_on_full_disk.puts_in_doubt(record.code != 0, record.signal.into(), self.spec.sealed.is_some())
            && end_cause(&self.dir).is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::RanOnFullDisk::{Damaged, No, Unwarned, Warned};

    #[test]
    fn a_crash_on_a_full_disk_is_in_doubt_like_any_failure() {
        // Columns: the disk, an exit code other than 0, the signal, a sealed job, and whether the end is in doubt.
        let rows = [
            (No, true, 0, true, false),
            (No, false, libc::SIGBUS, false, false),
            (Unwarned, false, libc::SIGBUS, false, true),
            (Warned, false, libc::SIGABRT, false, true),
            (Warned, true, 0, false, true),
            (Unwarned, false, libc::SIGKILL, true, false),
            (Unwarned, false, 0, true, true),
            (Unwarned, false, 0, false, false),
            (Warned, false, 0, true, false),
            (Damaged, false, 0, true, true),
            (Damaged, false, libc::SIGKILL, true, true),
        ];
        for (row, (disk, has_error_code, signal, is_sealed, expected)) in rows.into_iter().enumerate() {
            assert_eq!(disk.puts_in_doubt(has_error_code, signal, is_sealed), expected, "row {row}");
        }
    }
}
