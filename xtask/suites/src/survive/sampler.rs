//! Samples a figure in the background while a scenario runs.

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use anyhow::Result;

/// Calls `sample` at an interval for as long as `scenario` runs, and returns the result of `scenario`.
pub(super) fn sample_during<T>(
    interval: Duration,
    mut sample: impl FnMut() + Send,
    scenario: impl FnOnce() -> Result<T>,
) -> Result<T> {
    thread::scope(|scope| {
        // The thread ends when `_running` is dropped.
        let (_running, ended) = channel::<()>();
        scope.spawn(move || {
            sample();
            while ended.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                sample();
            }
        });
        scenario()
    })
}
