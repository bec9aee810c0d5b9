//! The clock that stamps the log's entries.

use gpun_core::{TimeMs, command::JobReport};

use crate::Now;

/// The largest backward step of the wall clock that is followed, in milliseconds. Clocks are corrected by less all the
/// time.
const STEP_BACK_MAX_MS: u64 = 100;

/// Follows the wall clock, but keeps advancing steadily when that is set back. So run times stay correct until the
/// log's time is turned back too, by [`gpun_core::Command::TurnBack`].
#[derive(Debug, Clone, Copy, Default)]
pub struct LogClock {
    /// When the clock showed `time`, by [`Now::ms`].
    ms: u64,
    time: TimeMs,
}

impl LogClock {
    /// Creates a clock that shows `time` at `now`.
    pub fn new(time: TimeMs, now: Now) -> Self {
        Self { ms: now.ms, time }
    }

    /// Returns the time with which to stamp an entry.
    pub fn read(&mut self, now: Now) -> TimeMs {
        let steady = TimeMs(self.time.0.saturating_add(now.ms.saturating_sub(self.ms)));
        if steady.0 > now.wall.0.saturating_add(STEP_BACK_MAX_MS) {
            return steady;
        }
        self.follow_machine(now);
        now.wall
    }

    /// Resets the clock to the wall clock. Call this only if nothing in the log is ahead of the wall clock.
    pub fn follow_machine(&mut self, now: Now) {
        *self = Self::new(now.wall, now);
    }
}

/// The largest difference between a node's clock and the log's that is put down to a message's travel time.
const SKEW_TOLERANCE_MS: u64 = 300;

/// Converts the times in a node's reports to the log's time. `sent` is the node's clock when it sent them, or 0 if that
/// is unknown.
pub fn set_right(reports: &mut [JobReport], sent: TimeMs, log_time: TimeMs) {
    let ahead_ms = log_time.0.cast_signed().saturating_sub_unsigned(sent.0);
    if sent > TimeMs(0) && ahead_ms.unsigned_abs() > SKEW_TOLERANCE_MS {
        for report in reports {
            report.set_ahead(ahead_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn now(ms: u64, wall_ms: u64) -> Now {
        Now { ms, wall: TimeMs(wall_ms) }
    }

    #[test]
    fn it_goes_on_when_the_machines_is_set_back() {
        let mut clock = LogClock::new(TimeMs(5_000_000), now(0, 0));
        // Seconds since the start, the machine's clock, and what the log gets.
        for (after_s, wall_s, right_s) in [
            (0, 5_000, 5_000),
            (10, 5_010, 5_010),
            (11, 1_411, 5_011),
            (20, 1_420, 5_020),
            // Set right again, and then ahead.
            (21, 5_021, 5_021),
            (22, 9_000, 9_000),
            (23, 9_001, 9_001),
        ] {
            let read = clock.read(now(after_s * 1000, wall_s * 1000));
            assert_eq!(read, TimeMs(right_s * 1000), "after {after_s} s");
        }
        // Small steps are followed both ways.
        assert_eq!(clock.read(now(24_000, 9_001_950)), TimeMs(9_001_950));
    }
}
