//! The machine's boot clock.

use std::time::Duration;

use nix::time::{ClockId, clock_gettime};

/// Returns the milliseconds since the machine booted, including the time that it was suspended.
///
/// Time limits and leases use it, so that setting the date ends no job. All processes of the machine share it.
pub fn boot_ms() -> u64 {
    let now = clock_gettime(ClockId::CLOCK_BOOTTIME).map(Duration::from);
    now.map(|now| now.as_millis() as u64).unwrap_or_default()
}
