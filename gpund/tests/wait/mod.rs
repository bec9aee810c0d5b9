//! Lets a test wait for a state instead of sleeping for a fixed time.

use std::time::{Duration, Instant};

/// The deadline of every wait. It is far above any expected time, and serves only to end a test that hangs.
pub(crate) const HANG_TIMEOUT: Duration = Duration::from_secs(120);

/// Polls `holds` until it returns true. After [`HANG_TIMEOUT`] it panics with `what`, which describes the state.
pub(crate) fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + HANG_TIMEOUT;
    while !holds() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}
