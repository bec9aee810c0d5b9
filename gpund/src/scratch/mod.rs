//! Limits what jobs write to their private folders on the node's own disk: `/tmp`, `/var/tmp` and the writable layer of
//! an image.
//!
//! This works on any file system, because it needs no quotas. Asking for a disk's free space costs microseconds, so
//! that is polled. The folders are measured only when enough has been written for a job to have reached its limit.
//!
//! A job over its limit is ended by its supervisor. When the disk is nearly full although no job is over its limit,
//! caches and older checkpoints give way, and then jobs leave the node (`full_disk`). Files that a job holds open after
//! it has removed their names count too. A job's dump is not the job's own writing, and counts neither against its
//! limit nor as filling the disk. Nor does what the node prepares for its image count against its limit.
//!
//! A job's volume tells its own size. What it has yet to write to the disk counts as taken, also for other writers.
//!
//! A training's spool gets what the job leaves of its limit (`spool_room`). If the job's other files grow into that
//! room, the job does not fail, but leaves as from a full disk.

mod full_disk;
mod spool_room;

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use gpun_core::MemoryMib;
use gpun_core::moves::{DISK_IS_FULL, PRIVATE_FOLDERS};
use gpun_disk::{Claim, Need};
use gpun_node::agent::{Eviction, Key};
use gpun_node::phase::ExitCause;
use gpun_node::shimlink::{Event, ShimCommand};
use gpund_store::room::NodeStores;
use tokio::sync::mpsc::UnboundedSender;

use self::full_disk::{FullDisk, Measurement};
use crate::checkpoint::saving::sizes;
use crate::container::{saved_order, spool};
use crate::event::Event as DaemonEvent;
use crate::launch::folder::{CHECKPOINT, COMMANDS_AND_SOCKETS, FALLBACK, JobDir};
use crate::launch::shim_client::ShimClient;
use crate::launch::spec::LaunchSpec;
use crate::launch::training::SPOOL;
use crate::notice;
use crate::step::own_container;
use crate::sys::cgroup::Cgroups;
use crate::sys::tree::{self, DiskUsage};
use crate::sys::volume::{self, Volume};
use crate::sys::{Linux, OWNED_LAYERS, clock, raw, unlinked};

/// The fastest rate at which a job is expected to write. Allocating files without writing them is faster.
const BYTES_PER_SECOND_MAX: u64 = 4 << 30;

const POLL_INTERVAL_MIN: Duration = Duration::from_millis(50);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// How long a supervisor may take to end its job.
const SUPERVISOR_TIMEOUT: Duration = Duration::from_secs(5);

/// The capacity of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    pub size: DiskUsage,
    /// The part that is free for users other than root.
    pub free: DiskUsage,
}

impl DiskSpace {
    fn of(path: &Path) -> io::Result<Self> {
        let stat = nix::sys::statvfs::statvfs(path)?;
        let unit = stat.fragment_size();
        let mut disk = Self {
            size: DiskUsage { bytes: stat.blocks().saturating_mul(unit), files: stat.files() },
            free: DiskUsage { bytes: stat.blocks_available().saturating_mul(unit), files: stat.files_available() },
        };
        // Some file systems create files for as long as they have room, and report 0.
        if stat.files() == 0 {
            disk.size.files = u64::MAX;
            disk.free.files = u64::MAX;
        }
        Ok(disk)
    }

    /// Returns a job's limit: `percent` of the disk, or what it has requested if that is more.
    fn limit(&self, percent: u32, requested_bytes: u64) -> DiskUsage {
        DiskUsage {
            bytes: percentage(self.size.bytes, percent).max(requested_bytes),
            files: percentage(self.size.files, percent),
        }
    }

    /// Returns the number of bytes that must stay free.
    fn reserve(&self) -> u64 {
        gpun_disk::reserve_of(self.size.bytes)
    }
}

fn percentage(whole: u64, percent: u32) -> u64 {
    u64::try_from(u128::from(whole) * u128::from(percent) / 100).unwrap_or(u64::MAX)
}

/// Decides when to measure the folders, from how much has been written since the last measurement.
#[derive(Debug, Default)]
struct WriteMeter {
    last_free: Option<DiskUsage>,
    written: DiskUsage,
    /// The amount that can be written before a job may be over its limit.
    slack: DiskUsage,
}

impl WriteMeter {
    /// Takes in the present free space. Returns true if the folders have to be measured.
    fn is_due(&mut self, free: DiskUsage) -> bool {
        // Space that is freed between two polls hides what is written meanwhile, but then the disk does not fill up.
        if let Some(last) = self.last_free.replace(free) {
            self.written.bytes = self.written.bytes.saturating_add(last.bytes.saturating_sub(free.bytes));
            self.written.files = self.written.files.saturating_add(last.files.saturating_sub(free.files));
        }
        self.written.bytes >= self.slack.bytes || self.written.files >= self.slack.files
    }

    fn measured(&mut self, slack: DiskUsage) {
        self.written = DiskUsage::default();
        self.slack = slack;
    }

    /// Makes the next measurement come before a job that starts now can be over the owner's cap.
    fn expect_cap(&mut self, cap_bytes: u64) {
        self.slack.bytes = self.slack.bytes.min(cap_bytes.max(1));
    }

    /// Returns the time until the next poll: how long the slack lasts at the fastest expected rate, within the bounds
    /// of the poll interval.
    fn pause(&self) -> Duration {
        let bytes = self.slack.bytes.saturating_sub(self.written.bytes);
        Duration::from_millis(bytes / (BYTES_PER_SECOND_MAX / 1000)).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)
    }
}

/// A job's use of the disk.
#[derive(Clone, Debug, PartialEq, Eq)]
struct JobUsage {
    used: DiskUsage,
    /// The part of `used` that is in a training's spool.
    spool_bytes: u64,
    limit: DiskUsage,
    requested_bytes: u64,
    /// True if the job's folders are nested too deeply to be measured.
    is_too_deep: bool,
    is_sealed: bool,
}

impl JobUsage {
    /// Explains to the job's user how the job exceeds its limit. Returns `None` if it does not.
    fn violation(&self) -> Option<String> {
        let folders = self.folders();
        if self.is_too_deep {
            return Some(format!("{folders} contain folders that are nested too deeply to be measured"));
        }
        if self.used.files > self.limit.files {
            return Some(format!("it has more than {} files in {folders}", self.limit.files));
        }
        if self.bytes_beside_spool().max(self.spool_bytes) > self.limit.bytes {
            let limit = size_text(self.limit.bytes);
            return Some(format!("it wrote more than the allowed {limit} to {folders}: {}", self.advice()));
        }
        None
    }

    fn bytes_beside_spool(&self) -> u64 {
        self.used.bytes.saturating_sub(self.spool_bytes)
    }

    /// Returns how many bytes the spool may hold, if it may take `free_bytes` more of the disk.
    fn spool_room(&self, free_bytes: u64) -> u64 {
        let within_limit = self.limit.bytes.saturating_sub(self.bytes_beside_spool());
        let room = within_limit.min(self.spool_bytes.saturating_add(free_bytes));
        // Files take more than their lengths, and the job's other files may grow before the next measurement.
        room - room / 10
    }

    fn unrequested_bytes(&self) -> u64 {
        self.used.bytes.saturating_sub(self.requested_bytes)
    }

    fn folders(&self) -> String {
        let names = if self.is_sealed { "workspace, home, /tmp" } else { "/tmp, /var/tmp" };
        format!("{PRIVATE_FOLDERS} ({names})")
    }

    fn advice(&self) -> &'static str {
        if self.is_sealed {
            "ask for more with sbatch --tmp"
        } else {
            "ask for more with sbatch --tmp, or write to a shared folder"
        }
    }
}

fn size_text(bytes: u64) -> String {
    if bytes < 1 << 30 {
        return format!("{} MiB", bytes >> 20);
    }
    format!("{}.{} GiB", bytes >> 30, ((bytes % (1 << 30)) * 10) >> 30)
}

/// Returns how much can be written before one of these jobs, or a new one, may be over its limit, or the disk nearly
/// full.
fn slack(disk: &DiskSpace, percent: u32, jobs: &[JobUsage]) -> DiskUsage {
    let mut slack = disk.limit(percent, 0);
    for job in jobs {
        slack.bytes = slack.bytes.min(job.limit.bytes.saturating_sub(job.used.bytes));
        slack.files = slack.files.min(job.limit.files.saturating_sub(job.used.files));
    }
    // The lower bounds keep a disk that stays full, with no job to blame, from being measured at every poll.
    let least_bytes = jobs.iter().map(|job| job.limit.bytes).fold(disk.reserve(), u64::min) / 16;
    slack.bytes = slack.bytes.min(disk.free.bytes.saturating_sub(disk.reserve())).max(least_bytes).max(1);
    slack.files = slack.files.max(disk.size.files / 1000).max(1);
    slack
}

/// Watches the jobs' folders below `jobs`, and never returns. A job may take `percent` of the disk, or what it
/// requested.
pub fn watch(jobs: &Path, percent: u32) {
    Monitor::new(jobs.to_owned(), percent, None).run(&|| None);
}

struct Monitor {
    jobs: PathBuf,
    percent: u32,
    /// Without a daemon, a job that has to leave fails instead.
    daemon: Option<UnboundedSender<DaemonEvent>>,
    /// The room that volumes are about to take, and its size in bytes.
    volumes_claim: (Claim, u64),
    meter: WriteMeter,
    full_disk: FullDisk,
    is_exhausted: bool,
    /// The jobs that have been sent away because they exceed their limits together with their spools.
    over_with_spool: BTreeSet<Key>,
}

impl Monitor {
    fn new(jobs: PathBuf, percent: u32, daemon: Option<UnboundedSender<DaemonEvent>>) -> Self {
        Self {
            volumes_claim: (claim_beside(&jobs), 0),
            jobs,
            percent,
            daemon,
            meter: WriteMeter::default(),
            full_disk: FullDisk::default(),
            is_exhausted: false,
            over_with_spool: BTreeSet::new(),
        }
    }

    fn spawn(self, cap: impl Fn() -> Option<MemoryMib> + Send + 'static) -> io::Result<()> {
        let jobs = self.jobs.clone();
        let percent = self.percent;
        std::thread::Builder::new().name("gpun-spools".into()).spawn(move || spool_room::watch(&jobs, percent))?;
        std::thread::Builder::new().name("gpun-scratch".into()).spawn(move || self.run(&cap)).map(drop)
    }

    fn run(mut self, cap: &dyn Fn() -> Option<MemoryMib>) {
        loop {
            match self.poll() {
                // The daemon has not created the folder yet.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => {
                    tracing::warn!(path = %self.jobs.display(), %error, "cannot measure the jobs' use of the disk");
                    std::thread::sleep(POLL_INTERVAL_MAX);
                }
                Ok(()) => {}
            }
            if let Some(cap) = cap() {
                self.meter.expect_cap(cap.0.saturating_mul(1 << 20));
            }
            std::thread::sleep(self.meter.pause());
        }
    }

    /// Returns the disk as it would be if the files in the jobs' volumes were on it.
    fn read_disk(&mut self) -> io::Result<DiskSpace> {
        let mut disk = DiskSpace::of(&self.jobs)?;
        let mut unallocated_bytes = 0;
        for entry in fs::read_dir(&self.jobs)? {
            // A volume that cannot be measured is being made or removed.
            if let Some(Ok(usage)) = Volume::of(&entry?.path()).map(|volume| volume.usage()) {
                unallocated_bytes = usage.unallocated_bytes.saturating_add(unallocated_bytes);
                disk.free.files = disk.free.files.saturating_sub(usage.used.files);
            }
        }
        disk.free.bytes = disk.free.bytes.saturating_sub(unallocated_bytes);
        let (claim, claimed_bytes) = &mut self.volumes_claim;
        if std::mem::replace(claimed_bytes, unallocated_bytes) != unallocated_bytes {
            claim.impose(unallocated_bytes)?;
        }
        Ok(disk)
    }

    /// Measures the jobs if that is due, and removes those that take too much.
    fn poll(&mut self) -> io::Result<()> {
        let mut disk = self.read_disk()?;
        if full_disk::is_exhausted(self.is_exhausted, disk.free.bytes, disk.reserve()) != self.is_exhausted {
            self.is_exhausted = !self.is_exhausted;
            self.tell_daemon(DaemonEvent::DiskExhausted(self.is_exhausted))?;
        }
        if !self.meter.is_due(disk.free) && !self.full_disk.is_due(clock::boot_ms()) {
            return Ok(());
        }
        let survey = measure_jobs(&self.jobs, &disk, self.percent)?;
        if end_jobs_over_limit(&survey) {
            // Every poll measures until those jobs have ended.
            self.meter.measured(DiskUsage::default());
            self.full_disk.await_room(clock::boot_ms());
            return Ok(());
        }
        self.evict_jobs_over_with_spool(&survey)?;
        // A dump may have been removed meanwhile.
        disk.free.bytes = disk.free.bytes.max(self.read_disk()?.free.bytes);
        let is_full = |disk: &DiskSpace| disk.free.bytes.saturating_add(survey.temporary_bytes) < disk.reserve();
        if is_full(&disk) {
            make_room(&self.jobs, disk.reserve());
            disk = self.read_disk()?;
        }
        self.meter.measured(slack(&disk, self.percent, &survey.usages));
        let keys = survey.jobs.iter().map(|(_, spec)| Key::new(spec.job_id, spec.attempt));
        let excess = keys.zip(survey.usages.iter().map(JobUsage::unrequested_bytes)).collect();
        let measurement =
            Measurement { is_full: is_full(&disk), reserve: disk.reserve(), excess, now_ms: clock::boot_ms() };
        self.full_disk.decide(measurement).into_iter().try_for_each(|(key, eviction)| self.evict(key, eviction))
    }

    fn evict_jobs_over_with_spool(&mut self, survey: &Survey) -> io::Result<()> {
        let earlier = std::mem::take(&mut self.over_with_spool);
        for ((_, spec), usage) in survey.jobs.iter().zip(&survey.usages) {
            if usage.used.bytes > usage.limit.bytes {
                self.over_with_spool.insert(Key::new(spec.job_id, spec.attempt));
            }
        }
        self.over_with_spool.difference(&earlier).try_for_each(|key| self.evict(*key, full_disk::SAVED))
    }

    fn tell_daemon(&self, event: DaemonEvent) -> io::Result<()> {
        self.daemon.as_ref().map_or(Ok(()), |daemon| daemon.send(event).map_err(|_| io::ErrorKind::BrokenPipe.into()))
    }

    fn evict(&self, key: Key, eviction: Eviction) -> io::Result<()> {
        if self.daemon.is_some() {
            return self.tell_daemon(DaemonEvent::DiskFull(key, eviction));
        }
        let dir = JobDir::new(self.jobs.join(key.to_string()));
        end_job(&dir, &dir.read_launch_outline()?, ExitCause::DiskFull, DISK_IS_FULL);
        Ok(())
    }
}

/// Returns false if all jobs are within their limits.
fn end_jobs_over_limit(survey: &Survey) -> bool {
    let mut is_any_over = false;
    for ((dir, spec), usage) in survey.jobs.iter().zip(&survey.usages) {
        if let Some(reason) = usage.violation() {
            end_job(dir, spec, ExitCause::OverDiskLimit, &reason);
            is_any_over = true;
        }
    }
    is_any_over
}

fn claim_beside(jobs: &Path) -> Claim {
    NodeStores { node_dir: jobs.parent().unwrap_or(jobs).to_owned(), job: None }.fetch_claim(Need::Leave)
}

/// Removes what can give way until there is as much room again as the `reserve`, so that this is seldom needed.
fn make_room(jobs: &Path, reserve: u64) {
    if let Err(error) = claim_beside(jobs).reserve(reserve) {
        tracing::debug!(%error, "the disk stays nearly full without its caches and older checkpoints");
    }
}

/// The result of measuring all jobs on the node.
#[derive(Default)]
struct Survey {
    jobs: Vec<(JobDir, LaunchSpec)>,
    /// The usage of each of `jobs`, in the same order.
    usages: Vec<JobUsage>,
    /// The size of dumps, which will be removed soon.
    temporary_bytes: u64,
}

fn measure_jobs(jobs: &Path, disk: &DiskSpace, percent: u32) -> io::Result<Survey> {
    let mut survey = Survey::default();
    let cgroups = Cgroups::detect(&Linux)?;
    for entry in fs::read_dir(jobs)? {
        let dir = JobDir::new(entry?.path());
        // Without a launch, the job has not been started, or has been removed.
        let Ok(spec) = dir.read_launch_outline() else { continue };
        survey.temporary_bytes += sizes::dump_bytes_on_disk(&dir, &spec);
        match measure_job(&dir, &spec, disk, percent, &cgroups) {
            Ok(usage) => {
                survey.usages.push(usage);
                survey.jobs.push((dir, spec));
            }
            Err(error) => tracing::debug!(path = %dir.path().display(), %error, "cannot measure a job's folder"),
        }
    }
    Ok(survey)
}

fn measure_job(
    dir: &JobDir,
    spec: &LaunchSpec,
    disk: &DiskSpace,
    percent: u32,
    cgroups: &Cgroups,
) -> io::Result<JobUsage> {
    let requested_bytes = spec.limits.tmp_mib.saturating_mul(1 << 20);
    let mut limit = disk.limit(percent, requested_bytes);
    limit.bytes = limit.bytes.min(spec.limits.disk_max.unwrap_or(u64::MAX));
    let is_left_out = |folder: &Path| is_written_by_node(folder) || is_spool(folder) || folder == volume::FOLDER;
    let named = tree::measure_without(dir.path(), is_left_out, limit)?;
    // Most jobs have no spool.
    let spooled = tree::measure(&spool::folder(dir), limit).unwrap_or(Some(DiskUsage::default()));
    let mut used = measure_unlinked(dir, spec, cgroups, fs::metadata(dir.path())?.dev());
    let in_volume = Volume::of(dir.path()).map(|volume| volume.usage()).transpose()?.map(|usage| usage.used);
    for part in named.iter().chain(&spooled).chain(&in_volume) {
        used.bytes = used.bytes.saturating_add(part.bytes);
        used.files = used.files.saturating_add(part.files);
    }
    Ok(JobUsage {
        used,
        spool_bytes: spooled.map_or(0, |spooled| spooled.bytes),
        limit,
        requested_bytes,
        is_too_deep: named.is_none() || spooled.is_none(),
        is_sealed: spec.sealed.is_some(),
    })
}

fn is_spool(relative: &Path) -> bool {
    relative.ends_with(SPOOL) && relative == spool::folder(&JobDir::new(""))
}

/// Measures the files without a name that a job holds in its private folders, which are on `device`.
fn measure_unlinked(dir: &JobDir, spec: &LaunchSpec, cgroups: &Cgroups, device: u64) -> DiskUsage {
    let Ok(Some(running)) = dir.read_running() else { return DiskUsage::default() };
    // The files in an overlay have its device. A volume counts those of the image's writable layer itself.
    let mounts = [
        ("", Volume::of(dir.path()).is_none()),
        ("/tmp", saved_order::is_overlaid(dir, "tmp")),
        ("/var/tmp", saved_order::is_overlaid(dir, "vartmp")),
    ];
    let mut overlays = Vec::new();
    for (point, _) in mounts.into_iter().filter(|(_, may_be_overlay)| *may_be_overlay) {
        let top = raw::cached_status(Path::new(&format!("/proc/{}/root{point}", running.init_pid)));
        overlays.extend(top.ok().map(|top| top.device).filter(|found| *found != device));
    }
    // A plain job's shared folders may be on the same disk.
    let is_private = |path: &Path| {
        spec.sealed.is_some() || path.starts_with("/tmp") || path.starts_with("/var/tmp") || spool::contains(path)
    };
    let pids = cgroups.processes(&Linux, &spec.cgroup());
    unlinked::measure(&pids, |found, path| overlays.contains(&found) || (found == device && is_private(path)))
}

/// Returns true for the folders below a job's folder that hold its dump, the node's commands, or the layers of
/// its image or of a step's.
fn is_written_by_node(folder: &Path) -> bool {
    let is_of_step = folder.starts_with(own_container::FOLDER) && folder.iter().count() == 3;
    folder == Path::new(CHECKPOINT)
        || folder == Path::new(FALLBACK)
        || folder == Path::new(COMMANDS_AND_SOCKETS)
        || folder == Path::new(OWNED_LAYERS)
        || (is_of_step && folder.ends_with(OWNED_LAYERS))
}

/// Has a job's supervisor end it, and waits for the answer. The supervisor may not read a request on a connection that
/// has been closed.
fn order_end(dir: &JobDir, command: ShimCommand) -> io::Result<()> {
    let mut shim = ShimClient::connect(dir.path())?;
    shim.set_timeout(SUPERVISOR_TIMEOUT)?;
    let request = shim.send(command)?;
    while let Some(event) = shim.next_event()? {
        if let Event::Done { seq, error, .. } = event
            && seq == request
        {
            return error.map_or(Ok(()), |error| Err(io::Error::other(error)));
        }
    }
    Err(io::ErrorKind::ConnectionReset.into())
}

/// Makes a job fail, and tells its user why.
fn end_job(dir: &JobDir, spec: &LaunchSpec, cause: ExitCause, reason: &str) {
    if let Err(error) = order_end(dir, ShimCommand::Fail { reason: reason.to_owned(), cause: Some(cause) }) {
        // Usually the job has ended, and its files are being removed. If not, the next measurement finds it again.
        return tracing::debug!(job = spec.job_id, %error, "a job over its share of the disk was not ended");
    }
    tracing::warn!(job = spec.job_id, reason, "ending a job because of its disk use");
    let LaunchSpec { job_id: job, node_name: node, .. } = spec;
    let text = format!("{}: error: *** JOB {job} ON {node} ENDED AT {{time}}: {reason} ***", spec.signature());
    notice::append_in_background(spec, text);
}

/// Starts [`watch`] in a thread of its own.
pub fn start(jobs: PathBuf, percent: u32) -> io::Result<()> {
    start_capped(jobs, percent, || None)
}

/// Like [`start`]. `cap` returns the owner's `caps.disk`, which applies to the jobs that start from then on.
pub(crate) fn start_capped(
    jobs: PathBuf,
    percent: u32,
    cap: impl Fn() -> Option<MemoryMib> + Send + 'static,
) -> io::Result<()> {
    Monitor::new(jobs, percent, None).spawn(cap)
}

/// Like [`start_capped`], but jobs leave a full disk through the `daemon`, which saves them.
pub fn start_for_daemon(
    jobs: PathBuf,
    percent: u32,
    cap: impl Fn() -> Option<MemoryMib> + Send + 'static,
    daemon: UnboundedSender<DaemonEvent>,
) -> io::Result<()> {
    Monitor::new(jobs, percent, Some(daemon)).spawn(cap)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn disk(free_gib: u64) -> DiskSpace {
        DiskSpace {
            size: DiskUsage { bytes: 100 * GIB, files: 10_000 },
            free: DiskUsage { bytes: free_gib * GIB, files: 5_000 },
        }
    }

    fn job(used_gib: u64, asked_gib: u64) -> JobUsage {
        let limit = disk(50).limit(25, asked_gib * GIB);
        JobUsage {
            used: DiskUsage { bytes: used_gib * GIB, files: 10 },
            spool_bytes: 0,
            limit,
            requested_bytes: asked_gib * GIB,
            is_too_deep: false,
            is_sealed: false,
        }
    }

    #[test]
    fn a_spool_gets_what_limit_and_disk_leave_and_fails_a_job_only_by_its_own_size() {
        // The GiB beside the spool, in it, and free; the room under a limit of 25; and whether the job fails.
        let rows = [
            (5, 0, 50, 18, false),
            (5, 18, 32, 18, false),
            (5, 4, 6, 9, false),
            (25, 18, 7, 0, false),
            (5, 26, 9, 18, true),
        ];
        for (beside, spooled, free, room, fails) in rows {
            let usage = JobUsage { spool_bytes: spooled * GIB, ..job(beside + spooled, 0) };
            assert_eq!((usage.spool_room(free * GIB), usage.violation().is_some()), (room * GIB, fails), "{usage:?}");
        }
        assert!(is_spool(Path::new("run/training/spool")) && !is_spool(Path::new("tmp/run/training/spool")));
    }

    #[test]
    fn a_job_is_measured_against_its_limit_and_its_request() {
        let many = JobUsage { used: DiskUsage { bytes: 0, files: 2_501 }, ..job(0, 0) };
        let deep = JobUsage { is_too_deep: true, ..job(0, 0) };
        // The job, its GiB beyond its request, and words of its violation.
        let rows = [
            (job(25, 0), 25, None),
            (job(26, 0), 26, Some("the allowed 25.0 GiB")),
            (job(40, 40), 0, None),
            (job(41, 40), 1, Some("the allowed 40.0 GiB")),
            (many, 0, Some("2500 files")),
            (deep, 0, Some("too deep")),
        ];
        for (job, excess_gib, words) in rows {
            let found = job.violation();
            assert_eq!((job.unrequested_bytes(), found.is_some()), (excess_gib * GIB, words.is_some()), "{job:?}");
            assert!(found.unwrap_or_default().contains(words.unwrap_or_default()), "{job:?}");
        }
    }

    #[test]
    fn folders_are_measured_when_a_job_can_be_over_its_limit() {
        let mut meter = WriteMeter::default();
        let free = |bytes| DiskUsage { bytes, files: 1_000 };
        assert!(meter.is_due(free(50 * GIB)), "at the start nothing is known");
        meter.measured(slack(&disk(50), 25, &[job(5, 0), job(15, 0)]));
        assert!(!meter.is_due(free(41 * GIB)));
        assert!(!meter.is_due(free(49 * GIB)), "freed again");
        assert!(meter.is_due(free(48 * GIB)), "ten were written in all");
        meter.measured(DiskUsage { bytes: GIB, files: 10 });
        assert!(!meter.is_due(free(48 * GIB)));
        assert!(meter.is_due(DiskUsage { bytes: 48 * GIB, files: 990 }));
    }

    #[test]
    fn a_small_cap_is_noticed_whether_or_not_its_job_was_measured_before() {
        const CAP: u64 = 50 << 20;
        let capped = JobUsage { limit: DiskUsage { bytes: CAP, files: 2_500 }, ..job(0, 0) };
        for (known, cap_of_policy) in [(vec![], Some(CAP)), (vec![capped], None)] {
            let mut meter = WriteMeter::default();
            meter.is_due(disk(50).free);
            meter.measured(slack(&disk(50), 25, &known));
            if let Some(cap) = cap_of_policy {
                meter.expect_cap(cap);
            }
            assert_eq!(meter.pause(), POLL_INTERVAL_MIN);
            assert!(!meter.is_due(DiskUsage { bytes: 50 * GIB - CAP / 2, ..disk(50).free }));
            assert!(meter.is_due(DiskUsage { bytes: 50 * GIB - CAP, ..disk(50).free }), "{known:?}");
        }
    }

    #[test]
    fn the_layers_of_an_image_are_not_the_jobs_writing() {
        let rows = [
            ("layers/changed", false),
            ("containers/step_0/layers", false),
            ("checkpoint/img", false),
            ("doors/lib", false),
            ("upper/layers", true),
            ("tmp/a/layers", true),
            ("containers/step_0/upper/layers", true),
        ];
        for (folder, counts) in rows {
            let job = tempfile::tempdir().unwrap();
            fs::create_dir_all(job.path().join(folder)).unwrap();
            fs::write(job.path().join(folder).join("file"), vec![1; 1 << 20]).unwrap();
            let used = tree::measure_without(job.path(), is_written_by_node, disk(0).size).unwrap().unwrap();
            assert_eq!(used.bytes >= 1 << 20, counts, "{folder}");
        }
    }

    #[test]
    fn on_a_disk_that_others_filled_it_is_not_measured_all_the_time() {
        let left = slack(&disk(0), 25, &[job(26, 0)]);
        assert!(left.bytes >= GIB / 16 && left.files >= 10, "{left:?}");
        let mut meter = WriteMeter::default();
        meter.measured(left);
        assert_eq!(meter.pause(), POLL_INTERVAL_MIN);
        meter.measured(slack(&disk(90), 25, &[]));
        assert_eq!(meter.pause(), POLL_INTERVAL_MAX);
    }
}
