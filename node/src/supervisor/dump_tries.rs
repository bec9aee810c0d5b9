//! Decides whether a dumper tries again. A failure is often transient: a command in the job may have been talking to
//! the controller, or have just begun to use a GPU.

use super::DumpPurpose;

const TRIES_MAX: u32 = 3;

/// The circumstances of a try that has failed.
#[derive(Clone, Copy, Debug, Default)]
pub struct FailedTry {
    /// The job's memory was copied off its GPUs for this try.
    pub has_left_gpus: bool,
    /// The machine's owner has been given the job's GPUs.
    pub are_gpus_released: bool,
    /// The page server has failed, which the next try does without.
    pub has_page_server_failed: bool,
    /// The supervisor has said that the job of this periodic dump has to leave.
    pub is_asked_to_leave: bool,
    /// There is no time for another try.
    pub is_late: bool,
}

/// What a dumper does after a [`FailedTry`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextTry {
    None,
    /// The job is put back on its GPUs, and runs for a moment.
    AfterResuming,
    /// The job cannot return to its GPUs, so only its other processes run for a moment.
    AfterThawing,
}

/// The tries that one dump has left.
#[derive(Clone, Copy, Debug)]
pub struct DumpTries {
    /// Includes the try that is being made.
    left: u32,
    /// How many more tries are worth copying the job onto its GPUs and off again.
    after_copy_max: u32,
}

impl DumpTries {
    pub fn new(purpose: DumpPurpose, is_session: bool) -> Self {
        let after_copy_max = match purpose {
            DumpPurpose::Periodic => 0,
            // A session needs all tries to find the process that is in the way.
            DumpPurpose::Leaving if is_session => TRIES_MAX,
            DumpPurpose::Leaving => 1,
        };
        Self { left: TRIES_MAX, after_copy_max }
    }

    /// Starts the count again, because a process that was in the way has been ended.
    pub fn restart(&mut self) {
        self.left = TRIES_MAX;
    }

    pub fn after(&mut self, failed: FailedTry) -> NextTry {
        let most = if failed.has_left_gpus && !failed.are_gpus_released { self.after_copy_max } else { TRIES_MAX };
        // The page server only saves time, so its failure costs no try.
        self.left = self.left.saturating_sub(1).min(most) + u32::from(failed.has_page_server_failed);
        // The dump of a job that has to leave may do more, so a periodic one makes way for it. But no other dump can
        // begin once the GPUs are released.
        let makes_way = failed.is_asked_to_leave && !failed.are_gpus_released;
        if self.left == 0 || makes_way || failed.is_late {
            NextTry::None
        } else if failed.are_gpus_released {
            NextTry::AfterThawing
        } else {
            NextTry::AfterResuming
        }
    }
}

#[cfg(test)]
mod tests {
    use super::DumpPurpose::{Leaving, Periodic};
    use super::*;

    #[test]
    fn a_dump_is_tried_again_as_often_as_that_is_worth() {
        let plain = FailedTry::default();
        let copied = FailedTry { has_left_gpus: true, ..plain };
        let asked = FailedTry { is_asked_to_leave: true, ..plain };
        // Columns: the purpose, a session, the first failure, the later ones, and the number of tries.
        let rows = [
            (Periodic, false, plain, plain, 3),
            (Periodic, false, copied, copied, 1),
            (Leaving, false, copied, copied, 2),
            (Leaving, true, copied, copied, 3),
            (Periodic, false, FailedTry { has_page_server_failed: true, ..copied }, copied, 2),
            (Leaving, false, FailedTry { has_page_server_failed: true, ..plain }, plain, 4),
            (Periodic, false, plain, asked, 2),
            (Periodic, false, FailedTry { are_gpus_released: true, has_left_gpus: true, ..asked }, plain, 3),
            (Leaving, true, FailedTry { is_late: true, ..plain }, plain, 1),
        ];
        for (row, (purpose, is_session, first, later, expected)) in rows.into_iter().enumerate() {
            let mut tries = DumpTries::new(purpose, is_session);
            let failures = [first].into_iter().chain([later; 9]);
            assert_eq!(
                1 + failures.take_while(|failed| tries.after(*failed) != NextTry::None).count(),
                expected,
                "row {row}"
            );
        }
    }
}
