//! Waiting in tests.

use std::time::{Duration, Instant};

/// Only ends a hang.
pub const HANG: Duration = Duration::from_secs(120);

/// Waits for a state, not for a time.
pub fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let end = Instant::now() + HANG;
    while !holds() {
        assert!(Instant::now() < end, "still not: {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}
