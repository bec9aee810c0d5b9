//! Watches free disk space, so that proposals are refused while the log itself can still be written.
//!
//! Ordinary proposals are refused first. Those that free resources go on, or a full disk could never be emptied: the log's
//! files are allocated ahead, and when a write fails nevertheless, room is given back that was kept for that ([`Reserve`]).

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::config::Config;
use crate::reserve::Reserve;

/// How old an answer of the file system may be.
const FRESH: Duration = Duration::from_millis(20);
/// How long writes may fail while there is room for RocksDB to resume. It looks every five seconds.
const RESUME_MS: u64 = 20_000;

/// For which proposals there is room.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Room {
    /// For none.
    None,
    /// For those that free resources.
    Reserved,
    /// For all.
    Enough,
}

/// Watches the free space of the store's disk.
#[derive(Debug)]
pub(crate) struct Space {
    dir: PathBuf,
    limits: Limits,
    reserve: Reserve,
    started: Instant,
    checked_ms: AtomicU64,
    free: AtomicU64,
    /// When a write failed for lack of room, if none has succeeded since; else 0.
    stuck_ms: AtomicU64,
    room: watch::Sender<Room>,
    /// The disk had too little room for a start without the reserve.
    pub began_full: bool,
}

/// Bytes that must be free.
#[derive(Debug, Clone, Copy)]
struct Limits {
    /// For ordinary proposals.
    ordinary: u64,
    /// For RocksDB to resume after a write that failed: the size of a write buffer, and some for the flush.
    resume: u64,
}

impl Limits {
    /// For a start with empty logs.
    fn start(&self) -> u64 {
        2 * self.resume
    }

    /// A little more must be free to begin again than to stop, or the answer would flicker.
    fn again(&self) -> u64 {
        self.ordinary + self.ordinary / 8
    }

    /// `held` bytes are still in reserve, and writes have failed for `stuck_ms`.
    fn room(&self, before: Room, free: u64, held: u64, stuck_ms: Option<u64>) -> Room {
        let needed = if before == Room::Enough { self.ordinary } else { self.again() };
        match stuck_ms {
            None if free >= needed => Room::Enough,
            None => Room::Reserved,
            Some(ms) if ms < RESUME_MS && free.saturating_add(held) >= self.resume => Room::Reserved,
            Some(_) => Room::None,
        }
    }
}

/// The size of RocksDB's write-ahead logs.
fn log_bytes(dir: &Path) -> u64 {
    let files = std::fs::read_dir(dir.join("db")).into_iter().flatten().flatten();
    let logs = files.filter(|file| file.path().extension().is_some_and(|extension| extension == "log"));
    logs.filter_map(|log| Some(log.metadata().ok()?.len())).sum()
}

impl Space {
    /// Watches the disk of the store in `config.dir`, and gives back what the reserve has if it is too full to open a store.
    pub(crate) fn new(config: &Config) -> Self {
        let buffer = (config.write_buffer_mib as u64) << 20;
        let mut space = Self {
            dir: config.dir.clone(),
            limits: Limits { ordinary: config.min_free_mib << 20, resume: buffer + buffer / 8 },
            reserve: Reserve::open(&config.dir, config.reserve_mib << 20),
            started: Instant::now(),
            checked_ms: AtomicU64::new(0),
            free: AtomicU64::new(u64::MAX),
            stuck_ms: AtomicU64::new(0),
            room: watch::Sender::new(Room::Enough),
            began_full: false,
        };
        space.look();
        space.refill();
        // A start writes all that is only in the logs into new files, besides the log that it goes on with.
        let needed = space.limits.start() + log_bytes(&config.dir);
        space.began_full = space.free.load(Ordering::Relaxed) < needed;
        space.make_room(needed);
        space
    }

    /// For which proposals there is room, as of a moment ago.
    pub(crate) fn room(&self) -> Room {
        let now = self.now_ms();
        if now.saturating_sub(self.checked_ms.load(Ordering::Relaxed)) >= FRESH.as_millis() as u64 {
            self.checked_ms.store(now, Ordering::Relaxed);
            self.look();
        }
        *self.room.borrow()
    }

    /// True if ordinary proposals are refused.
    pub(crate) fn is_full(&self) -> bool {
        self.room() < Room::Enough
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Asks the file system.
    fn look(&self) {
        // A file system that does not answer is not taken for a full one: writes will show.
        if let Some(free) = free_bytes(&self.dir) {
            self.free.store(free, Ordering::Relaxed);
        }
        self.decide();
    }

    fn decide(&self) {
        self.room.send_if_modified(|room| {
            // Read under the channel's lock: of two that decide at once, the later one has seen all that the first has.
            let free = self.free.load(Ordering::Relaxed);
            let since = Some(self.stuck_ms.load(Ordering::SeqCst)).filter(|since| *since > 0);
            let stuck_ms = since.map(|since| self.now_ms().saturating_sub(since));
            let now = self.limits.room(*room, free, self.reserve.held(), stuck_ms);
            std::mem::replace(room, now) != now
        });
    }

    /// A write failed for lack of room (`true`), or succeeded (`false`).
    pub(crate) fn set_stuck(&self, stuck: bool) {
        if !stuck {
            if self.stuck_ms.swap(0, Ordering::SeqCst) != 0 {
                self.look();
            }
            return;
        }
        let now = self.now_ms().max(1);
        let _ = self.stuck_ms.compare_exchange(0, now, Ordering::SeqCst, Ordering::SeqCst);
        self.look();
        self.make_room(self.limits.resume);
    }

    /// True if RocksDB cannot write what it holds in memory.
    pub(crate) fn is_too_small_to_flush(&self) -> bool {
        self.look();
        self.free.load(Ordering::Relaxed) < self.limits.resume
    }

    /// True if more is free than the logs and a flush need.
    pub(crate) fn has_room_to_compact(&self) -> bool {
        self.look();
        self.free.load(Ordering::Relaxed) > self.limits.start()
    }

    /// Gives back as much of the reserve as it takes to have `needed` bytes free.
    fn make_room(&self, needed: u64) {
        let missing = needed.saturating_sub(self.free.load(Ordering::Relaxed));
        if missing > 0 && self.reserve.held() > 0 {
            tracing::warn!(bytes = missing, "the disk of the store is full: using the room that was kept for that");
            self.reserve.give_back(missing);
            self.look();
        }
    }

    /// Fills the reserve again with what ordinary proposals do not need.
    pub(crate) fn refill(&self) {
        if !self.is_full() {
            let free = self.free.load(Ordering::Relaxed);
            self.reserve.refill(free.saturating_sub(self.limits.again()).min(free / 2));
        }
    }

    /// What is free and what must be, in MiB.
    pub(crate) fn free_and_needed_mib(&self) -> (u64, u64) {
        (self.free.load(Ordering::Relaxed) >> 20, self.limits.again() >> 20)
    }

    /// Follows the answer.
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

    fn space(dir: &Path, min_free_mib: u64) -> Space {
        Space::new(&Config { min_free_mib, reserve_mib: 1, write_buffer_mib: 1, ..Config::new(dir, 1) })
    }

    #[test]
    fn full_and_stuck() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!space(dir.path(), 0).is_full());
        assert_eq!(space(dir.path(), 1 << 40).room(), Room::Reserved);
        let space = space(dir.path(), 0);
        let watch = space.watch();
        space.set_stuck(true);
        assert!(space.is_full() && *watch.borrow() == Room::Reserved);
        space.set_stuck(false);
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
            (Reserved, 5_000, 100, Some(RESUME_MS), Nothing),
            (Nothing, 5_000, 0, None, Enough),
        ];
        for (before, free, held, stuck_ms, right) in rows {
            assert_eq!(limits.room(before, free, held, stuck_ms), right, "{before:?} {free} {held} {stuck_ms:?}");
        }
    }
}
