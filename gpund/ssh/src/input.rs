//! Tells the node when a person acts in the job, so that the session does not give way to a waiting job.

use std::fs::File;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use gpun_init::ssh_files;

/// The file is changed at most once in this time, so that a transfer is not slowed down.
const RESOLUTION_MS: u64 = 250;

/// Sets the time of [`ssh_files::INPUT`].
pub(crate) fn record() {
    static RECORDED_MS: AtomicU64 = AtomicU64::new(0);
    let now = SystemTime::now();
    let now_ms = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    if RECORDED_MS.load(Ordering::Relaxed).abs_diff(now_ms) < RESOLUTION_MS {
        return;
    }
    RECORDED_MS.store(now_ms, Ordering::Relaxed);
    #[expect(clippy::let_underscore_must_use, reason = "without the file, the node counts any connection as input")]
    let _ = File::create(crate::private_file(ssh_files::INPUT)).and_then(|file| file.set_modified(now));
}
