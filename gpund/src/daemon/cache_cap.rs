//! Shrinks the store of images and data to the owner's `caps.disk` when that changes. Otherwise only the next job's
//! fetch would free the disk.

use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::Daemon;
use crate::container::image::{self, collect};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// While running jobs keep the store above the cap, the time between tries doubles from the first to the second.
const RETRY_WAIT_MIN: Duration = Duration::from_secs(2);
const RETRY_WAIT_MAX: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct CacheCap {
    /// The cap of the latest try.
    cap_bytes: Option<u64>,
    /// The thread returns the space that the store still takes, unless it has failed.
    running: Option<JoinHandle<Option<u64>>>,
    /// The result of the latest try.
    left_bytes: Option<u64>,
    retry_wait: Duration,
    retry_at: Option<Instant>,
}

impl Daemon {
    /// Returns the owner's `caps.disk` in bytes.
    pub(super) fn owners_disk_cap(&self) -> Option<u64> {
        self.offer.borrow().0.disk.map(|mib| mib.0.saturating_mul(1 << 20))
    }

    /// Shrinks the store in the background until it has met the current cap once. Returns when to call this again.
    pub(super) fn enforce_cache_cap(&mut self) -> Option<Duration> {
        let cap_bytes = self.owners_disk_cap();
        let state = &mut self.cache_cap;
        if let Some(finished) = state.running.take_if(|running| running.is_finished()) {
            let left_bytes = finished.join().ok().flatten();
            let is_met = left_bytes.is_some() && left_bytes <= state.cap_bytes;
            state.retry_at = (!is_met).then(|| Instant::now() + state.retry_wait);
            if is_met || left_bytes != state.left_bytes {
                self.disk_use.expire();
                self.cache_use.expire();
            }
            state.left_bytes = left_bytes;
        }
        let is_new = cap_bytes != state.cap_bytes;
        if state.running.is_none() && (is_new || state.retry_at.is_some_and(|at| at <= Instant::now())) {
            state.cap_bytes = cap_bytes;
            state.retry_wait = if is_new { RETRY_WAIT_MIN } else { RETRY_WAIT_MAX.min(state.retry_wait * 2) };
            state.retry_at = cap_bytes.map(|_| Instant::now() + state.retry_wait);
            state.running = start_shrinking(image::store(&self.site.share()), cap_bytes?);
        }
        if state.running.is_some() {
            return Some(POLL_INTERVAL);
        }
        state.retry_at.map(|at| at.saturating_duration_since(Instant::now()))
    }
}

/// Starts a plain thread, because the daemon would wait for a blocking task of tokio before it exits.
fn start_shrinking(store: PathBuf, cap_bytes: u64) -> Option<JoinHandle<Option<u64>>> {
    thread::Builder::new().name("cache-cap".to_owned()).spawn(move || shrink(&store, cap_bytes)).ok()
}

fn shrink(store: &Path, cap_bytes: u64) -> Option<u64> {
    collect::shrink_and_measure(store, cap_bytes)
        .inspect_err(|error| tracing::warn!(%error, "cannot shrink the cache to the owner's cap"))
        .ok()
}
