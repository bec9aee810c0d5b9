//! Estimates how long a dump takes to write. One that cannot be complete in time is not begun, so that the job can use
//! that time to save its own work.
//!
//! The node remembers two speeds. That of its disk is the best that a trial or a dump has shown, because other writers
//! can make a disk look slower than it is, but never faster. Only this one refuses a dump. That of its dumps follows the
//! large ones that it has taken, and serves forecasts.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use gpun_disk::Need;
use gpun_host::log::Discard as _;

use super::forecast::SaveSpeed;
use crate::checkpoint::gpu;
use crate::checkpoint::room::NodeStores;
use crate::launch::folder::{JobDir, read_json, write_json};
use crate::launch::spec::LaunchSpec;
use crate::sys::probe;

/// How much is written to measure the disk.
const TRIAL_MIB: u64 = 128;

/// The speed of a disk that has not been measured, where too low a guess does no harm.
const SLOW_DISK_BYTES_S: u64 = 100 << 20;

/// The speed of dumps on a node that has taken no large one, which is that of the development machine.
const USUAL_DUMP_BYTES_S: u64 = 500_000_000;

/// A smaller dump says nothing about speed, because most of its time is not spent on memory.
const TELLING_DUMP_BYTES: u64 = 256 << 20;

/// The longest time for which a periodic checkpoint may freeze a job.
const PERIODIC_TIME_MAX: Duration = Duration::from_secs(900);

/// How fast a node takes the images of a dump.
#[derive(Clone, Copy, Debug)]
struct WriteSpeed {
    /// The bytes that the page cache takes before the kernel makes the writer wait for the disk.
    cached_bytes: u64,
    /// The disk's speed in bytes per second. 0 means unknown.
    bytes_s: u64,
}

impl WriteSpeed {
    fn remembered(node_dir: &Path) -> Self {
        // By default, the kernel begins to write back at a tenth of the available memory.
        let cached_bytes = (probe::health().memory_unused_mib << 20) / 10;
        Self { cached_bytes, bytes_s: read_json(&speed_file(node_dir)).unwrap_or(0) }
    }

    /// Returns how long writing takes, in whole seconds. An unknown speed counts as no time.
    fn time_for(self, bytes: u64) -> Duration {
        Duration::from_secs(bytes.saturating_sub(self.cached_bytes).checked_div(self.bytes_s).unwrap_or(0))
    }

    fn check(self, bytes: u64, time: Duration) -> Result<(), String> {
        let write_s = self.time_for(bytes).as_secs();
        let time_s = time.as_secs();
        if write_s > time_s {
            let mib = bytes >> 20;
            return Err(format!(
                "its dump of {mib} MiB takes {write_s} s to write to the node's disk, but only {time_s} s are allowed"
            ));
        }
        Ok(())
    }
}

fn speed_file(node_dir: &Path) -> PathBuf {
    node_dir.join("disk-speed.json")
}

fn dump_speed_file(node_dir: &Path) -> PathBuf {
    node_dir.join("dump-speed.json")
}

fn dump_speed(node_dir: &Path) -> u64 {
    read_json(&dump_speed_file(node_dir)).unwrap_or(USUAL_DUMP_BYTES_S)
}

/// Returns what a node knows about the speed at which it saves jobs.
pub(crate) fn save_speed(node_dir: &Path) -> SaveSpeed {
    let disk = WriteSpeed::remembered(node_dir);
    SaveSpeed { cached_bytes: disk.cached_bytes, disk_bytes_s: disk.bytes_s, dump_bytes_s: dump_speed(node_dir) }
}

#[derive(Clone, Copy)]
pub(crate) struct DumpSize {
    pub(crate) bytes: u64,
    /// The part of `bytes` that was only hashed, because it was stored already or held only zeros.
    pub(crate) unchanged_bytes: u64,
    /// The space that the dump takes on the disk.
    pub(crate) written_bytes: u64,
}

/// Refines the node's speeds by a dump that had the disk to itself. Errors are ignored, because the dump is whole.
pub(crate) fn record_dump(spec: &LaunchSpec, size: DumpSize, took: Duration) {
    let bytes = size.bytes.saturating_sub(size.unchanged_bytes);
    let node_dir = spec.node_dir();
    // A forecast must assume that a job has rewritten its memory, so a dump of few changes can only lower the speed.
    if bytes < TELLING_DUMP_BYTES || size.unchanged_bytes > size.bytes / 4 {
        let measured = bytes_per_second(size.bytes, took);
        if size.bytes >= TELLING_DUMP_BYTES && measured < dump_speed(node_dir) {
            refine_dump_speed(node_dir, measured);
        }
        return;
    }
    refine_dump_speed(node_dir, bytes_per_second(bytes, took));

    // Bytes that may be in the page cache say nothing about the disk. By default, writers wait at twice `cached_bytes`.
    let disk = WriteSpeed::remembered(node_dir);
    let proven_bytes_s = bytes_per_second(size.written_bytes.saturating_sub(disk.cached_bytes * 2), took);
    if disk.bytes_s > 0 && proven_bytes_s > disk.bytes_s {
        write_json(&speed_file(node_dir), &proven_bytes_s, false).log_err();
    }
}

fn refine_dump_speed(node_dir: &Path, measured: u64) {
    let dump_bytes_s = match read_json::<u64>(&dump_speed_file(node_dir)) {
        Ok(earlier) => earlier.midpoint(measured),
        Err(_) => measured,
    };
    write_json(&dump_speed_file(node_dir), &dump_bytes_s, false).log_err();
}

fn bytes_per_second(bytes: u64, time: Duration) -> u64 {
    bytes.saturating_mul(1000) / time.as_millis().max(1) as u64
}

/// Measures the disk of a node that has not measured it yet. The trial takes none of the space that is kept free.
pub(crate) fn measure_unknown_disk(node_dir: &Path) -> io::Result<()> {
    if WriteSpeed::remembered(node_dir).bytes_s > 0 {
        return Ok(());
    }
    let claim = NodeStores { node_dir: node_dir.to_owned(), job: None }.fetch_claim(Need::Ahead);
    claim.reserve(TRIAL_MIB << 20)?;
    write_json(&speed_file(node_dir), &measure_disk(node_dir)?, false)
}

/// Returns how many bytes a second the disk of this folder takes now.
fn measure_disk(folder: &Path) -> io::Result<u64> {
    let path = folder.join("disk.trial");
    let mut file = File::create(&path)?;
    fs::remove_file(path)?;
    // The bytes are random, because a file system may compress.
    let mut block = vec![0_u8; 1 << 20];
    rand::fill(&mut block[..]);
    let started = Instant::now();
    for _ in 0..TRIAL_MIB {
        file.write_all(&block)?;
    }
    file.sync_data()?;
    Ok(bytes_per_second(TRIAL_MIB << 20, started.elapsed()))
}

/// Returns how long a dump of this size takes to write, as far as the node knows.
pub(crate) fn write_time(spec: &LaunchSpec, bytes: u64) -> Duration {
    WriteSpeed::remembered(spec.node_dir()).time_for(bytes)
}

/// Fails with a reason for the job's user if a dump of this size cannot be written within `time`. The disk is measured
/// again before a dump is refused.
pub(crate) fn check_write_time(dir: &JobDir, spec: &LaunchSpec, bytes: u64, time: Duration) -> Result<(), String> {
    let mut speed = WriteSpeed::remembered(spec.node_dir());
    let is_in_doubt = speed.bytes_s == 0 || speed.check(bytes, time).is_err();
    if bytes > speed.cached_bytes
        && is_in_doubt
        && let Ok(bytes_s) = measure_disk(dir.path())
        && bytes_s > speed.bytes_s
    {
        speed.bytes_s = bytes_s;
        // Without the file, the next large dump measures again.
        write_json(&speed_file(spec.node_dir()), &bytes_s, false).log_err();
    }
    speed.check(bytes, time)
}

/// Returns how long a periodic checkpoint may freeze a job whose dump handles `memory_bytes`: `base`, and twice the
/// time that this memory and that of its GPUs would take.
pub(crate) fn periodic_time(spec: &LaunchSpec, memory_bytes: u64, base: Duration) -> Duration {
    let (gpu_bytes, copy_time) = gpu::largest_copy(spec);
    let mut speed = WriteSpeed::remembered(spec.node_dir());
    if speed.bytes_s == 0 {
        speed.bytes_s = SLOW_DISK_BYTES_S;
    }
    let bytes = memory_bytes.saturating_add(gpu_bytes);
    let handling_time = Duration::from_secs(bytes.checked_div(dump_speed(spec.node_dir())).unwrap_or(0));
    let expected = copy_time + speed.time_for(bytes).max(handling_time);
    (base + expected * 2).min(PERIODIC_TIME_MAX).max(base)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GB: u64 = 1_000_000_000;

    #[test]
    fn a_dump_that_the_disk_cannot_take_in_time_is_refused() {
        // Each row has the GB of the dump and of the page cache, the disk's MB/s, and words of the refusal.
        let rows = [
            (32, 0, 500, "takes 64 s to write to the node's disk, but only 60 s"),
            (32, 2, 500, ""),
            (32, 0, 2000, ""),
            (1, 2, 1, ""),
            (32, 0, 0, ""),
        ];
        for (dump_gb, cached_gb, mb_s, expected) in rows {
            let speed = WriteSpeed { cached_bytes: cached_gb * GB, bytes_s: mb_s * 1_000_000 };
            let why = speed.check(dump_gb * GB, Duration::from_secs(60)).err().unwrap_or_default();
            assert!(why.contains(expected) && why.is_empty() == expected.is_empty(), "{speed:?}: {why}");
        }
    }

    #[test]
    fn a_large_dump_has_the_disk_measured_and_a_periodic_one_gets_more_time() {
        let node = tempfile::tempdir().unwrap();
        let dir = JobDir::new(node.path());
        let spec = LaunchSpec { share: node.path().join("share"), ..crate::launch::testing::spec() };
        let minute = Duration::from_secs(60);
        assert_eq!(check_write_time(&dir, &spec, 1, minute), Ok(()));
        assert!(!speed_file(spec.node_dir()).exists());
        assert!(check_write_time(&dir, &spec, 1 << 60, minute).is_err());
        assert!(WriteSpeed::remembered(spec.node_dir()).bytes_s > 0);
        assert_eq!(periodic_time(&spec, 1, minute), minute);
        assert_eq!(periodic_time(&spec, 1 << 60, minute), PERIODIC_TIME_MAX);
    }

    #[test]
    fn a_dump_of_few_changes_only_lowers_the_speed() {
        let node = tempfile::tempdir().unwrap();
        let spec = LaunchSpec { share: node.path().join("share"), ..crate::launch::testing::spec() };
        // Each row has a dump's bytes and seconds, and the speed of dumps after it.
        let rows = [
            (1000, 20, USUAL_DUMP_BYTES_S),
            (GB, 1, USUAL_DUMP_BYTES_S),
            (GB, 20, GB / 20),
            (GB, 10, GB / 20),
            (GB, 100, GB / 100 * 3),
        ];
        for (bytes, seconds, expected) in rows {
            let size = DumpSize { bytes, unchanged_bytes: bytes / 10 * 9, written_bytes: bytes / 10 };
            record_dump(&spec, size, Duration::from_secs(seconds));
            assert_eq!(dump_speed(spec.node_dir()), expected, "{bytes} bytes in {seconds} s");
        }
        assert!(periodic_time(&spec, 3 * GB, Duration::ZERO) >= Duration::from_secs(200));
    }

    #[test]
    fn a_disk_is_measured_once_and_large_dumps_refine_the_speeds() {
        let node = tempfile::tempdir().unwrap();
        let spec = LaunchSpec { share: node.path().join("share"), ..crate::launch::testing::spec() };
        let node_dir = spec.node_dir();
        write_json(&speed_file(node_dir), &7_u64, false).unwrap();
        measure_unknown_disk(node_dir).unwrap();
        assert_eq!(save_speed(node_dir).disk_bytes_s, 7);

        let all_new = |bytes| DumpSize { bytes, unchanged_bytes: 0, written_bytes: bytes };
        // Each row has a dump's bytes and seconds, and the speed of dumps after it.
        for (bytes, seconds, expected) in [(1000, 1, USUAL_DUMP_BYTES_S), (GB, 1, GB), (GB, 2, GB / 4 * 3)] {
            record_dump(&spec, all_new(bytes), Duration::from_secs(seconds));
            assert_eq!(save_speed(node_dir).dump_bytes_s, expected, "{bytes} bytes in {seconds} s");
        }
        let mostly_unchanged = DumpSize { bytes: 100 * GB, unchanged_bytes: 90 * GB, written_bytes: 10 * GB };
        record_dump(&spec, mostly_unchanged, Duration::from_secs(1));
        assert_eq!(save_speed(node_dir).dump_bytes_s, GB / 4 * 3);
        record_dump(&spec, all_new(100_000 * GB), Duration::from_secs(1000));
        assert!(save_speed(node_dir).disk_bytes_s > GB);
    }
}
