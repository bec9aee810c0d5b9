//! Tells a file that a job keeps open, such as a trajectory or a database, from one that it is in the middle of saving.
//!
//! The first belongs in a snapshot as it is. The second is of no use yet, so the job had better not start again from
//! this instant. No I/O happens here.

use std::time::Duration;

use crate::merge::{WriteAccess, has_one_record_per_line};

/// A file that grows faster, in bytes a second and beyond [`BURST_BYTES_MIN`], is being saved.
const BURST_RATE: u64 = 4 << 20;
const BURST_BYTES_MIN: u64 = 16 << 20;

/// How an open file compares with what the last round has found at its path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    /// It was not open then, or has been begun anew since.
    Opened,
    SameSize,
    Grown,
    /// See [`is_burst`].
    Burst,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct OpenFile {
    pub(super) access: WriteAccess,
    pub(super) has_log_name: bool,
    pub(super) change: Change,
    /// The last round has taken the file.
    pub(super) was_taken: bool,
}

impl OpenFile {
    pub(super) fn is_kept_open(self) -> bool {
        if self.has_log_name || self.access == WriteAccess::Append {
            return true;
        }
        match self.change {
            Change::Opened | Change::Burst => false,
            Change::Grown => true,
            Change::SameSize => self.was_taken || self.access == WriteAccess::ReadWrite,
        }
    }
}

/// True if a file that has grown by this much in this time is being written as fast as a program can.
pub(super) fn is_burst(grown_bytes: u64, elapsed: Duration) -> bool {
    grown_bytes > BURST_BYTES_MIN.saturating_add(BURST_RATE.saturating_mul(elapsed.as_secs()))
}

/// True if a file's name is that of a log, or of an event file of TensorBoard.
pub fn is_log_name(name: &[u8]) -> bool {
    String::from_utf8_lossy(name).contains(".tfevents.") || has_one_record_per_line(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_kept_open_if_it_is_a_log_or_a_second_look_shows_it() {
        use Change::{Burst, Grown, Opened, SameSize};
        use WriteAccess::{Append, ReadWrite, WriteOnly};
        // The access, whether the name is a log's, the change, whether the last round took it → it is kept open.
        let rows = [
            (WriteOnly, true, Opened, false, true),
            (Append, false, Opened, false, true),
            (WriteOnly, false, Opened, false, false),
            (WriteOnly, false, Opened, true, false),
            (WriteOnly, false, Grown, false, true),
            (WriteOnly, false, Burst, false, false),
            (WriteOnly, false, SameSize, false, false),
            (WriteOnly, false, SameSize, true, true),
            (ReadWrite, false, Opened, false, false),
            (ReadWrite, false, SameSize, false, true),
        ];
        for (access, has_log_name, change, was_taken, right) in rows {
            let file = OpenFile { access, has_log_name, change, was_taken };
            assert_eq!(file.is_kept_open(), right, "{file:?}");
        }
        assert!(is_burst(1 << 30, Duration::from_secs(60)) && !is_burst(1 << 30, Duration::from_secs(300)));
    }
}
