//! Forecasts, without I/O, how long a node takes to dump its jobs when all of them have to leave at once.
//!
//! The forecast ends when the machine is free. Private files take no part of that time, because they are stored after
//! the job has been killed.

use std::time::Duration;

use gpun_core::MemoryMib;

use crate::checkpoint::dump_time;

/// The time of a dump that has hardly any memory to write.
const SMALL_DUMP_TIME: Duration = Duration::from_millis(500);

/// The figures of a job from which the size and duration of its dump are estimated.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SaveNeed {
    /// The memory that the dump handles, in which a page that forked processes share counts once for each.
    pub memory_bytes: u64,
    pub gpu_bytes: u64,
    /// How fast the driver copies GPU memory, in bytes per second. 0 means unknown.
    pub gpu_bytes_s: u64,
}

impl SaveNeed {
    pub(crate) fn bytes(self) -> u64 {
        self.memory_bytes.saturating_add(self.gpu_bytes)
    }
}

/// How fast a node dumps. A speed is in bytes per second, and 0 means unknown.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SaveSpeed {
    /// The bytes that the page cache takes before a writer has to wait for the disk.
    pub cached_bytes: u64,
    pub disk_bytes_s: u64,
    /// The speed of one dump, which CRIU writes with one thread.
    pub dump_bytes_s: u64,
}

impl SaveSpeed {
    /// Returns how long the dump of `job` takes beside those of `all`, which includes it.
    pub(crate) fn time_for(self, job: SaveNeed, all: &[SaveNeed]) -> Duration {
        // Dumps share the disk equally, so no other one writes more than this one before it is complete.
        let written = all.iter().map(|other| other.bytes().min(job.bytes())).fold(0, u64::saturating_add);
        let disk_time = time_at(written.saturating_sub(self.cached_bytes), self.disk_bytes_s);
        let write_time = disk_time.max(time_at(job.bytes(), self.dump_bytes_s));
        SMALL_DUMP_TIME + time_at(job.gpu_bytes, job.gpu_bytes_s) + write_time
    }

    /// Returns the most memory that one job can have saved within a grace. The page cache does not count, because the
    /// job itself takes the memory for it.
    pub(crate) fn largest_job(self, grace: Duration) -> MemoryMib {
        let known_speeds = [self.disk_bytes_s, self.dump_bytes_s].into_iter().filter(|bytes_s| *bytes_s > 0);
        let bytes_s = known_speeds.min().unwrap_or(u64::MAX);
        let time_ms = dump_time(grace).saturating_sub(SMALL_DUMP_TIME).as_millis() as u64;
        MemoryMib((bytes_s.saturating_mul(time_ms) / 1000) >> 20)
    }
}

/// Returns how long these bytes take at a speed. An unknown speed counts as no time.
fn time_at(bytes: u64, bytes_s: u64) -> Duration {
    Duration::from_millis(bytes.saturating_mul(1000).checked_div(bytes_s).unwrap_or(0))
}

/// Returns whether an amount differs enough from the one that the controller has for it to be told again.
pub(crate) fn differs_notably(told: MemoryMib, now: MemoryMib) -> bool {
    told.0.abs_diff(now.0) > told.0 / 4
}

#[cfg(test)]
mod tests {
    use super::*;

    const GB: u64 = 1_000_000_000;

    #[test]
    fn a_dump_takes_as_long_as_its_slowest_part_beside_the_others() {
        // Each row has the job's GB of memory and of GPU memory, the GB of other jobs, the disk's MB/s, and the ms.
        let rows: [(u64, u64, &[u64], u64, u64); 6] = [
            (0, 0, &[], 100, 500),
            (10, 0, &[], 0, 10_500),
            (10, 0, &[], 100, 80_500),
            (2, 8, &[], 2000, 12_500),
            (10, 0, &[10, 10], 2000, 14_500),
            (1, 0, &[50, 50], 100, 10_500),
        ];
        for (memory_gb, gpu_gb, others_gb, disk_mb_s, expected_ms) in rows {
            let speed = SaveSpeed { cached_bytes: 2 * GB, disk_bytes_s: disk_mb_s * 1_000_000, dump_bytes_s: GB };
            let job = SaveNeed { memory_bytes: memory_gb * GB, gpu_bytes: gpu_gb * GB, gpu_bytes_s: 4 * GB };
            let mut all = vec![job];
            all.extend(others_gb.iter().map(|gb| SaveNeed { memory_bytes: gb * GB, ..SaveNeed::default() }));
            assert_eq!(speed.time_for(job, &all), Duration::from_millis(expected_ms), "{all:?} at {speed:?}");
        }
    }

    #[test]
    fn the_largest_job_just_fits_into_the_grace() {
        for (disk_bytes_s, grace_s) in [(0, 60), (GB / 10, 60), (4 * GB, 3600), (GB, 1)] {
            let speed = SaveSpeed { cached_bytes: 0, disk_bytes_s, dump_bytes_s: GB / 2 };
            let grace = Duration::from_secs(grace_s);
            let largest = speed.largest_job(grace).0;
            for (mib, fits) in [(largest, true), (largest + 2, false)] {
                let job = SaveNeed { memory_bytes: mib << 20, ..SaveNeed::default() };
                assert_eq!(speed.time_for(job, &[job]) <= dump_time(grace), fits, "{mib} MiB at {speed:?}");
            }
        }
    }
}
