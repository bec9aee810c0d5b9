//! Limits what jobs write to their private folders: `/tmp`, `/var/tmp` and the writable layer of an image, which all lie on
//! the node's own disk.
//!
//! Works on any file system. Asking for the free space of a disk costs microseconds; only when so much was written that a job
//! may have reached its limit are the folders measured. A job over its limit is ended by its supervisor. When the disk is
//! nearly full though nobody is over a limit, the job that takes most beyond what it asked for is ended. A job's dump, and the node's
//! copy of an image that it unpacks, are not the job's own writing: they count neither against its limit nor as filling the disk.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use gpun_core::MemoryMib;
use gpun_node::shimlink::{Event, ShimCommand};

use crate::checkpoint::room;
use crate::container::image;
use crate::launch::folder::{CHECKPOINT, JobDir};
use crate::launch::shim_client::ShimClient;
use crate::launch::spec::LaunchSpec;
use crate::notice;
use crate::sys::tree::{self, Amount};

/// A job is expected to write no more than this in a second; files that are allocated without being written are faster.
const BYTES_A_SECOND: u64 = 4 << 30;
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long a supervisor may take to end its job.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// What a file system has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Disk {
    /// All of it.
    pub size: Amount,
    /// What is free for users.
    pub free: Amount,
}

impl Disk {
    fn of(path: &Path) -> io::Result<Self> {
        let disk = nix::sys::statvfs::statvfs(path)?;
        let unit = disk.fragment_size();
        // Some file systems make files as long as they have room, and say 0.
        let files = |count| if disk.files() == 0 { u64::MAX } else { count };
        Ok(Self {
            size: Amount { bytes: disk.blocks().saturating_mul(unit), files: files(disk.files()) },
            free: Amount { bytes: disk.blocks_available().saturating_mul(unit), files: files(disk.files_available()) },
        })
    }

    /// What a job may take that asked for `asked` bytes.
    fn limit(&self, percent: u32, asked: u64) -> Amount {
        let share = |of: u64| u64::try_from(u128::from(of) * u128::from(percent) / 100).unwrap_or(u64::MAX);
        Amount { bytes: share(self.size.bytes).max(asked), files: share(self.size.files) }
    }

    /// So many bytes are to stay free.
    fn keep(&self) -> u64 {
        room::kept_free(self.size.bytes)
    }
}

/// Decides when to measure, by what was written since the last time.
#[derive(Debug, Default)]
struct Meter {
    free: Option<Amount>,
    written: Amount,
    /// So much may be written until a job can be over its limit.
    slack: Amount,
}

impl Meter {
    /// Takes in what is free now.
    fn is_due(&mut self, free: Amount) -> bool {
        // What is freed between two looks hides what is written then: such a disk does not fill up.
        if let Some(last) = self.free.replace(free) {
            self.written.bytes = self.written.bytes.saturating_add(last.bytes.saturating_sub(free.bytes));
            self.written.files = self.written.files.saturating_add(last.files.saturating_sub(free.files));
        }
        self.written.bytes >= self.slack.bytes || self.written.files >= self.slack.files
    }

    fn measured(&mut self, slack: Amount) {
        (self.written, self.slack) = (Amount::default(), slack);
    }

    /// Has the next measurement come before a job that starts now can be over the owner's cap.
    fn expect_cap(&mut self, cap_bytes: u64) {
        self.slack.bytes = self.slack.bytes.min(cap_bytes.max(1));
    }

    /// How long nothing can happen.
    fn pause(&self) -> Duration {
        let bytes = self.slack.bytes.saturating_sub(self.written.bytes);
        Duration::from_millis(bytes / (BYTES_A_SECOND / 1000)).clamp(PAUSE_MIN, PAUSE_MAX)
    }
}

/// What a job takes of the disk.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Use {
    used: Amount,
    limit: Amount,
    /// Bytes that it asked for.
    asked: u64,
    /// Folders within each other, deeper than can be measured.
    too_deep: bool,
    is_sealed: bool,
}

impl Use {
    fn is_over(&self) -> bool {
        self.too_deep || self.used.bytes > self.limit.bytes || self.used.files > self.limit.files
    }

    fn folders(&self) -> &'static str {
        if self.is_sealed {
            "its private folders (workspace, home, /tmp)"
        } else {
            "its private folders (/tmp, /var/tmp)"
        }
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

/// Which jobs are to end, and why.
fn to_end(disk: &Disk, jobs: &[Use]) -> Vec<(usize, String)> {
    let over = jobs.iter().enumerate().filter(|(_, job)| job.is_over());
    let mut list: Vec<(usize, String)> = over
        .map(|(at, job)| {
            let why = if job.too_deep {
                format!("{} hold folders within each other too deep to be measured", job.folders())
            } else if job.used.files > job.limit.files {
                format!("it has more than {} files in {}", job.limit.files, job.folders())
            } else {
                let limit = size_text(job.limit.bytes);
                format!("it wrote more than the {limit} that it may to {}: {}", job.folders(), job.advice())
            };
            (at, why)
        })
        .collect();
    if list.is_empty() && disk.free.bytes < disk.keep() {
        let beyond = |job: &Use| job.used.bytes.saturating_sub(job.asked);
        let most = jobs.iter().enumerate().max_by_key(|(_, job)| beyond(job));
        // Others than jobs may have filled the disk: ending a job that has little there would not help.
        if let Some((at, job)) = most.filter(|(_, job)| beyond(job) >= disk.keep() / 8) {
            let used = size_text(job.used.bytes);
            list.push((
                at,
                format!(
                    "the node's disk is full, and it has most there, {used} in its private folders: {}",
                    job.advice()
                ),
            ));
        }
    }
    list
}

/// How much may be written until one of these jobs, or a new one, can be over its limit or the disk nearly full.
fn slack(disk: &Disk, percent: u32, jobs: &[Use]) -> Amount {
    let mut slack = disk.limit(percent, 0);
    for job in jobs {
        slack.bytes = slack.bytes.min(job.limit.bytes.saturating_sub(job.used.bytes));
        slack.files = slack.files.min(job.limit.files.saturating_sub(job.used.files));
    }
    // Not at every look, where nothing can be done about it.
    let least = jobs.iter().map(|job| job.limit.bytes).fold(disk.keep(), u64::min) / 16;
    slack.bytes = slack.bytes.min(disk.free.bytes.saturating_sub(disk.keep())).max(least).max(1);
    slack.files = slack.files.max(disk.size.files / 1000).max(1);
    slack
}

/// Watches the jobs' folders below `jobs`, for ever. A job may take `percent` of the disk, or what it asked for.
pub fn watch(jobs: &Path, percent: u32) {
    watch_capped(jobs, percent, &|| None);
}

fn watch_capped(jobs: &Path, percent: u32, cap: &dyn Fn() -> Option<MemoryMib>) {
    let mut meter = Meter::default();
    loop {
        match look(jobs, percent, &mut meter) {
            // The daemon has not made it yet.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(path = %jobs.display(), %error, "cannot look at what jobs take of the disk");
                std::thread::sleep(PAUSE_MAX);
            }
            Ok(()) => {}
        }
        if let Some(cap) = cap() {
            meter.expect_cap(cap.0.saturating_mul(1 << 20));
        }
        std::thread::sleep(meter.pause());
    }
}

fn look(jobs: &Path, percent: u32, meter: &mut Meter) -> io::Result<()> {
    let mut disk = Disk::of(jobs)?;
    if !meter.is_due(disk.free) {
        return Ok(());
    }
    let (mut found, mut uses) = (Vec::new(), Vec::new());
    let mut passing_bytes = 0;
    for entry in fs::read_dir(jobs)? {
        let dir = JobDir::new(entry?.path());
        // Without it nothing was started, or it is gone.
        let Ok(spec) = dir.read_launch_outline() else { continue };
        let asked = spec.limits.tmp_mib.saturating_mul(1 << 20);
        let mut limit = disk.limit(percent, asked);
        limit.bytes = limit.bytes.min(spec.limits.disk_max.unwrap_or(u64::MAX));
        passing_bytes += room::in_use(&dir);
        let sent_image = image::sent_copy(&dir);
        if sent_image.exists() {
            passing_bytes += tree::measure(&sent_image, disk.size).ok().flatten().map_or(0, |amount| amount.bytes);
            continue;
        }
        match tree::measure_without(dir.path(), Some(CHECKPOINT), limit) {
            Ok(used) => {
                let is_sealed = spec.sealed.is_some();
                uses.push(Use { used: used.unwrap_or_default(), limit, asked, too_deep: used.is_none(), is_sealed });
                found.push((dir, spec));
            }
            Err(error) => tracing::debug!(path = %dir.path().display(), %error, "a job's folder is gone"),
        }
    }
    // A dump may have been removed meanwhile.
    disk.free.bytes = disk.free.bytes.max(Disk::of(jobs)?.free.bytes);
    let free_soon = Amount { bytes: disk.free.bytes.saturating_add(passing_bytes), ..disk.free };
    let ending = to_end(&Disk { free: free_soon, ..disk }, &uses);
    // Until they are gone each look measures: on a full disk nothing more is written that would call for it.
    meter.measured(if ending.is_empty() { slack(&disk, percent, &uses) } else { Amount::default() });
    for (at, reason) in ending {
        if let Some((dir, spec)) = found.get(at) {
            end(dir, spec, reason);
        }
    }
    Ok(())
}

/// Returns when the supervisor has done it: what is sent on a connection that closes may not be read.
fn order_end(dir: &JobDir, reason: String) -> io::Result<()> {
    let mut shim = ShimClient::connect(dir.path())?;
    shim.set_timeout(ANSWER_MAX)?;
    let order = shim.send(ShimCommand::Fail { reason })?;
    while let Some(event) = shim.next_event()? {
        if let Event::Done { seq, error, .. } = event
            && seq == order
        {
            return error.map_or(Ok(()), |error| Err(io::Error::other(error)));
        }
    }
    Err(io::ErrorKind::ConnectionReset.into())
}

/// Has a job's supervisor end it, and tells its user.
fn end(dir: &JobDir, spec: &LaunchSpec, reason: String) {
    if let Err(error) = order_end(dir, reason.clone()) {
        // Mostly it has ended, and its files are being removed. If not, the next look finds it again.
        return tracing::debug!(job = spec.container_id(), %error, "a job over its share of the disk was not ended");
    }
    tracing::warn!(job = spec.container_id(), reason, "ending a job for what it wrote to the node's disk");
    let (job, node) = (spec.job_id, &spec.node_name);
    let text = format!("{}: error: *** JOB {job} ON {node} ENDED AT {{time}}: {reason} ***", spec.signature());
    notice::append_apart(spec, text);
}

/// Starts [`watch`] in a thread of its own.
///
/// # Errors
/// The system has no thread for it.
pub fn start(jobs: PathBuf, percent: u32) -> io::Result<()> {
    start_capped(jobs, percent, || None)
}

/// Starts [`watch`] in a thread of its own. `cap` returns the owner's `caps.disk`, which jobs get that start from now on.
pub fn start_capped(
    jobs: PathBuf,
    percent: u32,
    cap: impl Fn() -> Option<MemoryMib> + Send + 'static,
) -> io::Result<()> {
    std::thread::Builder::new().name("gpun-scratch".into()).spawn(move || watch_capped(&jobs, percent, &cap)).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn disk(free_gib: u64) -> Disk {
        Disk { size: Amount { bytes: 100 * GIB, files: 10_000 }, free: Amount { bytes: free_gib * GIB, files: 5_000 } }
    }

    fn job(used_gib: u64, asked_gib: u64) -> Use {
        let limit = disk(50).limit(25, asked_gib * GIB);
        Use {
            used: Amount { bytes: used_gib * GIB, files: 10 },
            limit,
            asked: asked_gib * GIB,
            too_deep: false,
            is_sealed: false,
        }
    }

    #[test]
    fn whoever_is_over_the_limit_ends_and_on_a_full_disk_whoever_takes_most_unasked() {
        let many = Use { used: Amount { bytes: 0, files: 2_501 }, ..job(0, 0) };
        let deep = Use { too_deep: true, ..job(0, 0) };
        let rows: [(u64, Vec<Use>, &[usize], &str); 9] = [
            (50, vec![], &[], ""),
            (50, vec![job(25, 0), job(1, 0)], &[], ""),
            (50, vec![job(1, 0), job(26, 0)], &[1], "the 25.0 GiB"),
            (50, vec![job(40, 40), job(41, 40)], &[1], "the 40.0 GiB"),
            (50, vec![many, job(1, 0)], &[0], "2500 files"),
            (50, vec![deep], &[0], "too deep"),
            (1, vec![job(5, 0), job(20, 0), job(40, 40)], &[1], "disk is full"),
            (1, vec![job(40, 40)], &[], ""),
            (1, vec![job(0, 0)], &[], ""),
        ];
        for (free, jobs, right, words) in rows {
            let found = to_end(&disk(free), &jobs);
            assert_eq!(found.iter().map(|(at, _)| *at).collect::<Vec<_>>(), right, "{jobs:?}");
            assert!(found.iter().all(|(_, why)| why.contains(words)), "{found:?}");
        }
    }

    #[test]
    fn folders_are_measured_when_a_job_can_be_over_its_limit() {
        let mut meter = Meter::default();
        let free = |bytes| Amount { bytes, files: 1_000 };
        assert!(meter.is_due(free(50 * GIB)), "at the start nothing is known");
        meter.measured(slack(&disk(50), 25, &[job(5, 0), job(15, 0)]));
        assert!(!meter.is_due(free(41 * GIB)));
        assert!(!meter.is_due(free(49 * GIB)), "freed again");
        assert!(meter.is_due(free(48 * GIB)), "ten were written in all");
        meter.measured(Amount { bytes: GIB, files: 10 });
        assert!(!meter.is_due(free(48 * GIB)));
        assert!(meter.is_due(Amount { bytes: 48 * GIB, files: 990 }));
    }

    #[test]
    fn a_small_cap_is_noticed_whether_or_not_its_job_was_measured_before() {
        const CAP: u64 = 50 << 20;
        let capped = Use { limit: Amount { bytes: CAP, files: 2_500 }, ..job(0, 0) };
        for (known, cap_of_policy) in [(vec![], Some(CAP)), (vec![capped], None)] {
            let mut meter = Meter::default();
            meter.is_due(disk(50).free);
            meter.measured(slack(&disk(50), 25, &known));
            if let Some(cap) = cap_of_policy {
                meter.expect_cap(cap);
            }
            assert_eq!(meter.pause(), PAUSE_MIN);
            assert!(!meter.is_due(Amount { bytes: 50 * GIB - CAP / 2, ..disk(50).free }));
            assert!(meter.is_due(Amount { bytes: 50 * GIB - CAP, ..disk(50).free }), "{known:?}");
        }
    }

    #[test]
    fn on_a_disk_that_others_filled_it_is_not_measured_all_the_time() {
        let left = slack(&disk(0), 25, &[job(26, 0)]);
        assert!(left.bytes >= GIB / 16 && left.files >= 10, "{left:?}");
        let mut meter = Meter::default();
        meter.measured(left);
        assert_eq!(meter.pause(), PAUSE_MIN);
        meter.measured(slack(&disk(90), 25, &[]));
        assert_eq!(meter.pause(), PAUSE_MAX);
    }
}
