//! Watches free disk space, so that proposals are refused while the log itself can still be written.
//!
//! Ordinary proposals are refused first. Proposals that free resources are still accepted, or a full disk could never
//! be emptied. There is space for them because the log's files are allocated ahead. If a write fails nevertheless,
//! space is released from the [`Reserve`]. Only when that does not help are all proposals refused.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::config::Config;
use crate::reserve::Reserve;
use crate::simulated::SimulatedDisk;

/// The time for which a measurement of the free space is reused. Otherwise each proposal would cost a system call.
const MEASUREMENT_TTL: Duration = Duration::from_millis(20);
/// The time for which writes may fail although RocksDB has enough space to resume. RocksDB checks every five seconds.
const RESUME_TIMEOUT_MS: u64 = 20_000;

/// The kinds of proposals for which there is space, ordered from least to most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Room {
    /// No proposal is accepted.
    None,
    /// Only proposals that free resources are accepted.
    Reserved,
    /// All proposals are accepted.
    Enough,
}

/// Watches the free space of the store's disk.
#[derive(Debug)]
pub(crate) struct DiskSpace {
    dir: PathBuf,
    limits: Limits,
    reserve: Reserve,
    /// The origin of the times in milliseconds below.
    started: Instant,
    /// When [`DiskSpace::room`] last measured the free space.
    checked_ms: AtomicU64,
    /// The free bytes at the last measurement.
    free: AtomicU64,
    /// When the first of the current series of writes failed on a full disk, or 0 if the last write succeeded.
    stuck_since_ms: AtomicU64,
    room: watch::Sender<Room>,
    /// Whether the disk had too little space for a start without using the reserve.
    pub began_full: bool,
    pub simulated: Option<Arc<dyn SimulatedDisk>>,
}

/// Thresholds of free space, in bytes.
#[derive(Debug, Clone, Copy)]
struct Limits {
    /// The space below which ordinary proposals are refused.
    ordinary: u64,
    /// The space that RocksDB needs to resume after a failed write: one write buffer, and a margin for the flush.
    resume: u64,
}

impl Limits {
    /// Returns the space that a start with empty write-ahead logs needs.
    fn start(&self) -> u64 {
        2 * self.resume
    }

    /// Returns the space at which ordinary proposals are accepted again. It is above `ordinary`, so that the decision
    /// does not flap.
    fn readmit(&self) -> u64 {
        self.ordinary + self.ordinary / 8
    }

    /// Decides which proposals are accepted. `held` bytes are in the reserve, and writes have been failing for
    /// `stuck_ms`.
    fn room(&self, before: Room, free: u64, held: u64, stuck_ms: Option<u64>) -> Room {
        let needed = if before == Room::Enough { self.ordinary } else { self.readmit() };
        match stuck_ms {
            None if free >= needed => Room::Enough,
            None => Room::Reserved,
            Some(ms) if ms < RESUME_TIMEOUT_MS && free.saturating_add(held) >= self.resume => Room::Reserved,
            Some(_) => Room::None,
        }
    }
}

/// Returns the total size of RocksDB's write-ahead logs. Files that cannot be examined count as empty.
fn log_bytes(dir: &Path) -> u64 {
    let Ok(files) = std::fs::read_dir(dir.join("db")) else { return 0 };
    let logs = files.flatten().filter(|file| file.path().extension().is_some_and(|extension| extension == "log"));
    logs.filter_map(|log| Some(log.metadata().ok()?.len())).sum()
}

impl DiskSpace {
    /// Starts watching the disk of `config.dir`. If it is too full to open the store, releases space from the reserve.
    pub(crate) fn new(config: &Config) -> Self {
        let buffer = (config.write_buffer_mib as u64) << 20;
        let mut space = Self {
            dir: config.dir.clone(),
            limits: Limits { ordinary: config.min_free_mib << 20, resume: buffer + buffer / 8 },
            reserve: Reserve::open(&config.dir, config.reserve_mib << 20),
            started: Instant::now(),
            checked_ms: AtomicU64::new(0),
            free: AtomicU64::new(u64::MAX),
            stuck_since_ms: AtomicU64::new(0),
            room: watch::Sender::new(Room::Enough),
            began_full: false,
            simulated: None,
        };
        space.measure();
        space.refill();
        // A start copies everything that is only in the write-ahead logs into table files, and also begins a new log.
        let needed = space.limits.start() + log_bytes(&config.dir);
        space.began_full = space.free.load(Ordering::Relaxed) < needed;
        space.make_room(needed);
        space
    }

    /// Returns which proposals are accepted. The measurement may be [`MEASUREMENT_TTL`] old.
    pub(crate) fn room(&self) -> Room {
        let now = self.now_ms();
        if now.saturating_sub(self.checked_ms.load(Ordering::Relaxed)) >= MEASUREMENT_TTL.as_millis() as u64 {
            self.checked_ms.store(now, Ordering::Relaxed);
            self.measure();
        }
        *self.room.borrow()
    }

    /// Returns true if ordinary proposals are refused.
    pub(crate) fn is_full(&self) -> bool {
        self.room() < Room::Enough
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Measures the free space, and updates the decision.
    fn measure(&self) {
        // If the file system does not answer, it does not count as full. A failing write would show that.
        if let Some(free) = self.simulated.as_ref().map(|disk| disk.free_bytes()).or_else(|| free_bytes(&self.dir)) {
            self.free.store(free, Ordering::Relaxed);
        }
        self.update_room();
    }

    fn update_room(&self) {
        self.room.send_if_modified(|room| {
            // The inputs are read under the channel's lock. So of two concurrent calls, the later one sees all that the
            // earlier one saw.
            let free = self.free.load(Ordering::Relaxed);
            let stuck_ms = match self.stuck_since_ms.load(Ordering::SeqCst) {
                0 => None,
                since => Some(self.now_ms().saturating_sub(since)),
            };
            let decided = self.limits.room(*room, free, self.reserve.held(), stuck_ms);
            std::mem::replace(room, decided) != decided
        });
    }

    /// Records that a write has succeeded, which ends a series of failed ones.
    pub(crate) fn note_successful_write(&self) {
        if self.stuck_since_ms.swap(0, Ordering::SeqCst) != 0 {
            self.measure();
        }
    }

    /// Records that a write has failed on a full disk, and releases the space that RocksDB needs to resume.
    pub(crate) fn note_failed_write(&self) {
        // 0 would mean that no write has failed. Only the first failure of a series sets the time.
        let now = self.now_ms().max(1);
        #[expect(clippy::let_underscore_must_use, reason = "the first value stays")]
        let _ = self.stuck_since_ms.compare_exchange(0, now, Ordering::SeqCst, Ordering::SeqCst);
        self.measure();
        self.make_room(self.limits.resume);
    }

    /// Returns true if there is too little space for RocksDB to flush its write buffers.
    pub(crate) fn is_too_small_to_flush(&self) -> bool {
        self.measure();
        self.free.load(Ordering::Relaxed) < self.limits.resume
    }

    /// Returns true if more is free than the logs and a flush need.
    pub(crate) fn has_room_to_compact(&self) -> bool {
        self.measure();
        self.free.load(Ordering::Relaxed) > self.limits.start()
    }

    /// Releases as much of the reserve as it takes to have `needed` bytes free.
    fn make_room(&self, needed: u64) {
        let missing = needed.saturating_sub(self.free.load(Ordering::Relaxed));
        if missing > 0 && self.reserve.held() > 0 {
            tracing::warn!(bytes = missing, "the disk of the store is full; releasing space from the reserve");
            self.reserve.release(missing);
            self.measure();
        }
    }

    /// Refills the reserve from space that ordinary proposals do not need.
    pub(crate) fn refill(&self) {
        if !self.is_full() {
            let free = self.free.load(Ordering::Relaxed);
            self.reserve.refill(free.saturating_sub(self.limits.readmit()).min(free / 2));
        }
    }

    /// Returns the free space, and the space at which ordinary proposals are accepted again.
    pub(crate) fn free_and_needed_mib(&self) -> (u64, u64) {
        (self.free.load(Ordering::Relaxed) >> 20, self.limits.readmit() >> 20)
    }

    /// Returns a channel that follows the result of [`DiskSpace::room`].
    pub(crate) fn watch(&self) -> watch::Receiver<Room> {
        self.room.subscribe()
    }
}

fn free_bytes(dir: &Path) -> Option<u64> {
    let stat = nix::sys::statvfs::statvfs(dir).ok()?;
    Some(stat.blocks_available().saturating_mul(stat.fragment_size()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn space(dir: &Path, min_free_mib: u64) -> DiskSpace {
        DiskSpace::new(&Config { min_free_mib, reserve_mib: 1, write_buffer_mib: 1, ..Config::new(dir, 1) })
    }

    #[test]
    fn full_and_stuck() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!space(dir.path(), 0).is_full());
        assert_eq!(space(dir.path(), 1 << 40).room(), Room::Reserved);
        let space = space(dir.path(), 0);
        let watch = space.watch();
        space.note_failed_write();
        assert!(space.is_full() && *watch.borrow() == Room::Reserved);
        space.note_successful_write();
        assert!(!space.is_full() && *watch.borrow() == Room::Enough);
    }

    #[test]
    fn what_frees_resources_goes_on_until_nothing_is_left() {
        use Room::{Enough, None as Nothing, Reserved};
        let limits = Limits { ordinary: 800, resume: 100 };
        let rows = [
            (Enough, 800, 0, None, Enough),
            (Enough, 799, 0, None, Reserved),
            (Reserved, 899, 0, None, Reserved),
            (Reserved, 900, 0, None, Enough),
            // Without a failed write the log has room in its own files.
            (Reserved, 0, 0, None, Reserved),
            (Reserved, 0, 100, Some(0), Reserved),
            (Reserved, 40, 60, Some(0), Reserved),
            (Reserved, 40, 59, Some(0), Nothing),
            (Reserved, 5_000, 100, Some(RESUME_TIMEOUT_MS), Nothing),
            (Nothing, 5_000, 0, None, Enough),
        ];
        for (before, free, held, stuck_ms, expected) in rows {
            assert_eq!(limits.room(before, free, held, stuck_ms), expected, "{before:?} {free} {held} {stuck_ms:?}");
        }
    }
}
