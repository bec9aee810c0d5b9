//! Keeps the dump of a job that has left on this machine's disk until it is stored, as while the depot is absent or full.
//!
//! A dump that is not stored at once is flushed and marked, and then outlasts a shutdown: its supervisor exits without an
//! end, the next daemon starts a saver again, and the clean-up after the supervisor finds the checkpoint.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gpun_host::log::Discard as _;
use gpun_node::phase::Leaving;
use parking_lot::Mutex;

use super::in_depot;
use super::save::{last_saved, periodic_checkpoints};
use crate::checkpoint::vault::is_unreachable;
use crate::launch::attempts::read_record;
use crate::launch::entry::JobEntry;
use crate::launch::folder::{JobDir, read_json, write_json};
use crate::launch::shim_mode::ShimMode;
use crate::sys::{Linux, ignore_not_found, raw, volume};

const ABSENCE_WAIT: Duration = Duration::from_secs(7 * 86_400);
const ROOM_WAIT_MIN: Duration = Duration::from_secs(60);
const ROOM_WAIT_MAX: Duration = Duration::from_secs(3600);
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// A dump that is stored sooner is never written to the disk.
const FLUSH_AFTER: Duration = Duration::from_secs(3);

/// The files that say that a dump is safe on the disk. Each contains the time of the dump.
const MARKS: [JobEntry; 2] = [JobEntry::DumpFlushed, JobEntry::DumpWaits];

/// Why the depot does not take a dump now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    Absent,
    /// Its disk or the user's quota is full.
    NoRoom,
}

impl Obstacle {
    /// Returns `None` for an error that no waiting mends.
    pub(crate) fn of(error: &io::Error) -> Option<Self> {
        if is_unreachable(error) {
            return Some(Self::Absent);
        }
        (error.kind() == io::ErrorKind::QuotaExceeded).then_some(Self::NoRoom)
    }
}

/// Returns the pause before the next try, or `None` if it is time to give up. `unsaved` is how long the job has run
/// since its last checkpoint.
pub(super) fn next_pause(obstacle: Obstacle, waited: Duration, unsaved: Duration) -> Option<Duration> {
    match obstacle {
        Obstacle::Absent => (waited < ABSENCE_WAIT).then_some(PAUSE_MIN),
        // The job could run meanwhile, so it waits no longer than it would need to do the work again. A try may fill the
        // depot's disk once more, so they become rarer.
        Obstacle::NoRoom => {
            (waited < unsaved.clamp(ROOM_WAIT_MIN, ROOM_WAIT_MAX)).then_some((waited / 4).max(PAUSE_MIN))
        }
    }
}

/// The waits of one saver.
pub(crate) struct DumpWait<'a> {
    dir: &'a JobDir,
    at_ms: u64,
    /// The latest obstacle, and when it was first met.
    obstacle: Option<(Obstacle, Instant)>,
}

impl<'a> DumpWait<'a> {
    pub(crate) fn new(dir: &'a JobDir, at_ms: u64) -> Self {
        Self { dir, at_ms, obstacle: None }
    }

    /// Sleeps until the next try is due. Returns false if the saver must stop trying.
    pub(crate) fn pause(&mut self, obstacle: Obstacle) -> bool {
        let since = self.obstacle.filter(|(last, _)| *last == obstacle).map_or_else(Instant::now, |(_, since)| since);
        let is_first = self.obstacle.replace((obstacle, since)).is_none();
        let Some(pause) = next_pause(obstacle, since.elapsed(), self.unsaved_time()) else { return false };
        if is_first
            && may_wait(self.dir)
            && let Err(error) = flush(self.dir).and_then(|()| mark(self.dir, JobEntry::DumpWaits, self.at_ms))
        {
            tracing::warn!(%error, "cannot mark a dump that waits; it does not outlast a shutdown");
        }
        let began = Instant::now();
        while may_wait(self.dir) && began.elapsed() < pause {
            std::thread::sleep(PAUSE_MIN);
        }
        may_wait(self.dir)
    }

    fn unsaved_time(&self) -> Duration {
        // A training that saves itself loses little without the dump.
        if self.dir.read_launch().is_ok_and(|spec| in_depot::training_save_count(self.dir, &spec) > 0) {
            return Duration::ZERO;
        }
        let started_ms = self.dir.read_running().ok().flatten().map(|running| running.started_ms);
        let saved_ms = periodic_checkpoints(self.dir).last().and_then(time_of);
        Duration::from_millis(self.at_ms.saturating_sub(saved_ms.or(started_ms).unwrap_or(0)))
    }
}

fn time_of(checkpoint: &Leaving) -> Option<u64> {
    match checkpoint {
        Leaving::Saved { at_ms, .. } => Some(*at_ms),
        _ => None,
    }
}

/// Runs `store`, and flushes the dump meanwhile if that takes long. After a failure the dump is given up.
pub(crate) fn while_flushing(dir: &JobDir, at_ms: u64, store: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let is_over = Arc::new(Mutex::new(false));
    let (folder, has_ended) = (dir.clone(), Arc::clone(&is_over));
    // The thread is not awaited, because the job's next node would wait for this disk.
    let flusher = std::thread::Builder::new().spawn(move || {
        std::thread::sleep(FLUSH_AFTER);
        let flushed = flush(&folder);
        let has_ended = has_ended.lock();
        if !*has_ended && may_wait(&folder) {
            let marked = flushed.and_then(|()| mark(&folder, JobEntry::DumpFlushed, at_ms));
            marked.warn_err("cannot flush the dump; it does not outlast a shutdown");
        }
        drop(has_ended);
        // Only this thread takes SIGTERM.
        loop {
            std::thread::park();
        }
    });
    flusher.warn_err("cannot flush the dump; it does not outlast a shutdown");
    let stored = store();
    *is_over.lock() = true;
    stored.or_else(|error| unmark(dir).and(Err(error)))
}

fn flush(dir: &JobDir) -> io::Result<()> {
    volume::flush(dir.path())?;
    Ok(nix::unistd::syncfs(File::open(dir.path())?)?)
}

fn mark(dir: &JobDir, entry: JobEntry, at_ms: u64) -> io::Result<()> {
    write_json(&dir.entry(entry), &at_ms, true)?;
    // With the dump safe, the saver need not hold up a shutdown.
    raw::die_of_sigterm()
}

fn marked_ms(dir: &JobDir) -> Option<u64> {
    MARKS.into_iter().find_map(|entry| read_json(&dir.entry(entry)).ok())
}

/// Tells the job's saver, now or later, to give up instead of waiting.
pub(crate) fn forbid(dir: &JobDir) -> io::Result<()> {
    fs::write(dir.entry(JobEntry::DumpMayNotWait), "")
}

/// A controller that has ordered the attempt's end would not use its checkpoint.
pub(super) fn may_wait(dir: &JobDir) -> bool {
    !dir.entry(JobEntry::DumpMayNotWait).exists() && read_record(dir).is_none_or(|record| record.wish.end.is_none())
}

/// Notes that the saver has given up.
pub(crate) fn unmark(dir: &JobDir) -> io::Result<()> {
    MARKS.into_iter().try_for_each(|entry| ignore_not_found(fs::remove_file(dir.entry(entry))))
}

/// Returns the checkpoint that has been made of a marked dump.
pub(crate) fn stored(dir: &JobDir) -> Option<Leaving> {
    let at_ms = marked_ms(dir)?;
    last_saved(&Linux, dir).filter(|saved| time_of(saved) == Some(at_ms))
}

/// Returns whether the job has a dump that is safe on this machine's disk, and has not been stored.
pub(crate) fn exists(dir: &JobDir) -> bool {
    marked_ms(dir).is_some() && stored(dir).is_none()
}

/// Returns whether such a dump has met an [`Obstacle`].
pub(crate) fn awaits_depot(dir: &JobDir) -> bool {
    dir.entry(JobEntry::DumpWaits).exists() && exists(dir)
}

/// Starts a saver for a dump that has outlasted its supervisor, if the job has one. The saver holds the supervisor's
/// lock, so nobody cleans up before it has ended.
pub(crate) fn resume(dir: &JobDir, shim: &Path) -> io::Result<()> {
    let Some(at_ms) = marked_ms(dir) else { return Ok(()) };
    if stored(dir).is_some() || dir.shim_alive()? {
        return Ok(());
    }
    let mut command = dir.locked_command(shim)?;
    command.arg(ShimMode::Save.word()).arg(dir.path()).arg(at_ms.to_string());
    // The runtime collects the child's exit.
    tokio::process::Command::from(command).spawn().map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dump_waits_for_room_as_long_as_its_work_took_within_limits() {
        // The obstacle, the seconds waited and of unsaved work, and the next pause.
        let rows = [
            (Obstacle::Absent, 86_400, 5, Some(1)),
            (Obstacle::Absent, 8 * 86_400, 5, None),
            (Obstacle::NoRoom, 0, 5, Some(1)),
            (Obstacle::NoRoom, 40, 5, Some(10)),
            (Obstacle::NoRoom, 60, 5, None),
            (Obstacle::NoRoom, 400, 600, Some(100)),
            (Obstacle::NoRoom, 600, 600, None),
            (Obstacle::NoRoom, 3600, 86_400, None),
        ];
        for (obstacle, waited_s, unsaved_s, expected) in rows {
            let pause = next_pause(obstacle, Duration::from_secs(waited_s), Duration::from_secs(unsaved_s));
            assert_eq!(pause, expected.map(Duration::from_secs), "{obstacle:?} {waited_s} {unsaved_s}");
        }
    }
}
