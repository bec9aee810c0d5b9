//! Tells each training how much its spool may hold. Nothing is measured for a job that has no fit.

use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

use gpun_disk::Need;
use gpun_host::log::Discard as _;
use gpund_store::room::NodeStores;

use super::{DiskSpace, measure_job};
use crate::container::spool;
use crate::launch::folder::JobDir;
use crate::launch::training::{CONTROL_DIR, REPORTS};
use crate::sys::Linux;
use crate::sys::cgroup::Cgroups;

const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The pause is at least this many times as long as the measurement before it, because a job may have millions of files.
const PAUSE_FACTOR: u32 = 20;

/// Keeps the rooms of the jobs below `jobs` current, and never returns.
pub(super) fn watch(jobs: &Path, percent: u32) {
    loop {
        let started = Instant::now();
        update_all(jobs, percent).log_err();
        std::thread::sleep(INTERVAL_MIN.max(started.elapsed() * PAUSE_FACTOR));
    }
}

fn update_all(jobs: &Path, percent: u32) -> io::Result<()> {
    let all = fs::read_dir(jobs)?.flatten().map(|entry| JobDir::new(entry.path()));
    let trainings: Vec<JobDir> = all.filter(has_spool_and_fit).collect();
    for dir in &trainings {
        // The job may have ended meanwhile.
        update(dir, percent, trainings.len() as u64).log_err();
    }
    Ok(())
}

fn has_spool_and_fit(dir: &JobDir) -> bool {
    let reports = dir.run().join(CONTROL_DIR).join(REPORTS);
    // Before a job runs, its control directory may be an unchecked part of its checkpoint.
    dir.running().exists()
        && spool::room_file(dir).exists()
        && fs::read_dir(reports).is_ok_and(|mut entries| entries.next().is_some())
}

/// A drain makes all trainings save at once, so each gets an equal share of the free space.
fn update(dir: &JobDir, percent: u32, training_count: u64) -> io::Result<()> {
    let spec = dir.read_launch_outline()?;
    if !spool::is_useful(dir, &spec) {
        return Ok(());
    }
    let usage = measure_job(dir, &spec, &DiskSpace::of(dir.path())?, percent, &Cgroups::detect(&Linux)?)?;
    let free_bytes = NodeStores::of_job(&spec).fetch_claim(Need::Ahead).room()?;
    spool::set_room(dir, usage.spool_room(free_bytes / training_count))
}
