//! Tells each training how much its spool, or else its state folder, may hold. Nothing is measured for a job that has no fit.

use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

use gpun_depot::attempt::TrainingFolder;
use gpun_disk::Need;
use gpun_host::log::Discard as _;
use gpund_store::room::NodeStores;

use super::{DiskSpace, JobUsage, measure_job};
use crate::container::spool;
use crate::launch::entry::JobEntry;
use crate::launch::folder::{JobDir, WORKSPACE};
use crate::launch::training::{CONTROL_DIR, REPORTS};
use crate::sys::Linux;
use crate::sys::cgroup::Cgroups;
use crate::sys::tree::bytes_below;
use crate::sys::volume::Volume;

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
    let trainings: Vec<JobDir> = all.filter(has_room_file_and_fit).collect();
    for dir in &trainings {
        // The job may have ended meanwhile.
        update(dir, percent, trainings.len() as u64).log_err();
    }
    Ok(())
}

fn has_room_file_and_fit(dir: &JobDir) -> bool {
    let reports = dir.run().join(CONTROL_DIR).join(REPORTS);
    // Before a job runs, its control directory may be an unchecked part of its checkpoint.
    dir.running().exists()
        && (spool::room_file(dir).exists() || spool::state_room_file(dir).exists())
        && fs::read_dir(reports).is_ok_and(|mut entries| entries.next().is_some())
}

/// A drain makes all trainings save at once, so each gets an equal share of the free space.
fn update(dir: &JobDir, percent: u32, training_count: u64) -> io::Result<()> {
    let spec = dir.read_launch_outline()?;
    let measure = || measure_job(dir, &spec, &DiskSpace::of(dir.path())?, percent, &Cgroups::detect(&Linux)?);
    if let (Some(_), Some(training)) = (&spec.sealed, &spec.training) {
        // The ranks may write or remove a save meanwhile, which must not add to its room.
        let files = Volume::of(dir.path()).map_or_else(|| dir.path().to_owned(), |volume| volume.live_files());
        let state =
            TrainingFolder::locate(training.state.as_path(), spec.work_dir.as_path(), spec.identity.home.as_path());
        let saved_bytes = || -> io::Result<u64> {
            let Ok(state) = &state else { return Ok(0) };
            Ok(state.visit(&files.join(WORKSPACE), &files.join(JobEntry::Home.name()), bytes_below)?.unwrap_or(0))
        };
        let (before, usage, after) = (saved_bytes()?, measure()?, saved_bytes()?);
        let room = JobUsage { spool_bytes: before.min(after), ..usage }.spool_room(u64::MAX);
        // A room of 0 means that it has not been measured.
        return spool::set_room(&spool::state_room_file(dir), room.max(1));
    }
    if !spool::is_useful(dir, &spec) {
        return Ok(());
    }
    let free_bytes = NodeStores::of_job(&spec).fetch_claim(Need::Ahead).room()?;
    spool::set_room(&spool::room_file(dir), measure()?.spool_room(free_bytes / training_count))
}
