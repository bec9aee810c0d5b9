//! Takes a job's CUDA programs off their GPUs, into their own memory where CRIU can dump them, and puts them on again.
//! See ADR 0012.
//!
//! # Method
//!
//! The driver does the copying through its checkpoint API, on a *restore thread* that it runs inside each program. A
//! call can hang or crash, so `run_take_off` and `run_put_on` each run in a child process, the *mover*, which has a
//! deadline. The restore thread cannot work in a frozen job. So the mover holds all other threads of the programs with
//! ptrace, and then thaws the job.
//!
//! # Invariants
//!
//! - The mover may be killed at any moment. It writes each stage into `gpu.json` in the job's folder before it begins
//!   that stage, so that the next mover knows what to undo.
//! - While that record exists the job is frozen or held, and only [`run_put_on`] lets it run.
//! - A job does not return to GPUs that the machine's owner has been given (`release`).
//! - Only its deadline or the job's end kills a mover. With some drivers, the answer to an interrupted call goes to the
//!   next caller.
//!
//! # Limits
//!
//! A checkpoint needs the same number and model of GPUs, and the same driver. The module `obstacle` lists the jobs that
//! are not tried at all.
//!
//! No test on real hardware has shown whether a driver accepts pairs of UUIDs for only the job's GPUs.

mod memory;
mod mover;
mod obstacle;
mod ptrace_stop;
mod release;

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use gpun_host::log::Discard as _;
use gpun_node::phase::Chip;
use gpun_node::supervisor::{FailureKind, MOVER_DEATHS_MAX};
use serde::{Deserialize, Serialize};

use super::{DumpPurpose, saving::handover};
use crate::child_report::ChildReport;
use crate::container::bundle;
use crate::gpu::driver_command;
use crate::launch::entry::JobEntry;
use crate::launch::error::Shortage;
use crate::launch::folder::{JobDir, read_json, write_json};
use crate::launch::gpus::{GpuSet, JobGpus};
use crate::launch::spec::LaunchSpec;
use crate::sys::cgroup::Cgroups;
use crate::sys::{Linux, wait_until};
use mover::Mover;
pub(super) use mover::pid_in_job;
use obstacle::GpuHolder;

pub(crate) use obstacle::is_stopped;
pub(super) use release::release_if_claimed;
pub(crate) use release::{claim, is_released, withdraw_claim};

/// The name of the [`MoveRecord`], both in the job's folder and among the images of its checkpoint.
const RECORD_FILE: &str = JobEntry::GpuMove.name();

/// The environment variable that tells the mover how much time its caller has left, in milliseconds. A supervisor that
/// does not wait for the mover does not set it.
const TIME_VARIABLE: &str = "GPUN_WITHIN_MS";

/// The environment variable that is set for [`run_take_off`] if the job runs on after its dump.
const STAYS_VARIABLE: &str = "GPUN_STAYS";

/// How long a job that has no dump to leave with waits for others to free its GPUs' memory.
const GPU_MEMORY_PATIENCE: Duration = Duration::from_secs(600);

/// The longest that [`run_park`] takes, unless its caller allows less.
const PARK_TIMEOUT: Duration = Duration::from_secs(15);

/// How long [`run_put_on`] may take, in addition to four times the copy at the speed that `gpun doctor --gpu` measured.
const ON_BASE_TIMEOUT_S: u64 = 120;

/// The reason why a job could not be taken off its GPUs, or put on them.
#[derive(Debug, thiserror::Error)]
pub(super) enum MoveError {
    /// A signal has ended the mover. Another try may succeed.
    #[error("the process that calls the GPU driver ended with {0}")]
    MoverKilled(ExitStatus),
    #[error(transparent)]
    Failed(#[from] io::Error),
}

impl From<MoveError> for io::Error {
    fn from(error: MoveError) -> Self {
        match error {
            MoveError::Failed(cause) => cause,
            killed @ MoveError::MoverKilled(_) => Self::other(killed),
        }
    }
}

/// How far a move has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum MoveStage {
    /// The programs are being locked. Nothing has left a GPU yet.
    #[default]
    Locking,
    /// The driver copies GPU memory into host memory.
    Copying,
    /// The mover has overwritten the registers of a forked process. If it dies now, the job is lost.
    Detaching,
    Off,
    /// CRIU restores the job on its new node, and leaves it stopped.
    Arriving,
}

/// All that is needed to put a job back on its GPUs. Pids are those of the job's namespace, which hold on any node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct MoveRecord {
    stage: MoveStage,
    /// The processes that use CUDA.
    programs: Vec<i32>,
    /// Other processes that a signal had stopped. They stay stopped after a restore.
    stopped: Vec<i32>,
    chip: Chip,
    /// The UUID of each GPU that the job had, used or not, and the bytes that it used there.
    gpus: Vec<(String, u64)>,
    /// The control groups whose memory limits are raised, and their original limits in bytes.
    limits: Vec<(String, u64)>,
    /// The least memory that was free on any of the GPUs that the job used.
    spare_mib: u64,
    /// The bytes of the job's own memory that CRIU has to restore. Set only for [`MoveStage::Arriving`].
    arriving_bytes: u64,
    /// No process of the job has one of its GPUs open or mapped. Set only for [`MoveStage::Off`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_vacated: bool,
}

impl MoveRecord {
    fn gpu_bytes(&self) -> u64 {
        self.gpus.iter().map(|(_, bytes)| *bytes).fold(0, u64::saturating_add)
    }

    /// Writes the record with a new stage into the job's folder.
    fn enter(&mut self, stage: MoveStage, dir: &JobDir) -> io::Result<()> {
        self.stage = stage;
        write_json(&record_file(dir), self, false)
    }
}

fn record_file(dir: &JobDir) -> PathBuf {
    dir.entry(JobEntry::GpuMove)
}

/// Returns the file that logs each call of the driver, with its duration in milliseconds and its result.
pub(crate) fn log_file(dir: &JobDir) -> PathBuf {
    dir.entry(JobEntry::GpuLog)
}

/// Returns whether the job is wholly or partly off its GPUs, and so must not run before [`run_put_on`] has succeeded.
pub(crate) fn is_off(dir: &JobDir) -> bool {
    record_file(dir).exists()
}

/// The GPUs that a checkpoint needs.
pub(super) struct RequiredGpus {
    pub chip: Chip,
    pub count: u32,
    /// The memory that the programs held on the GPU where they held most.
    pub mib: u64,
}

/// Returns the GPUs that the checkpoint with these images needs, if any.
pub(super) fn required_gpus(images: &Path) -> Option<RequiredGpus> {
    let record: MoveRecord = read_json(&images.join(RECORD_FILE)).ok()?;
    if record.programs.is_empty() {
        return None;
    }
    let mib = record.gpus.iter().map(|(_, bytes)| bytes >> 20).max().unwrap_or(0);
    Some(RequiredGpus { chip: record.chip, count: record.gpus.len() as u32, mib })
}

/// Returns the size of all memory of the job's GPUs, and how long the driver would take to copy it.
pub(super) fn largest_copy(spec: &LaunchSpec) -> (u64, Duration) {
    let Some(JobGpus { found, permit: Ok(permit), .. }) = &spec.gpus else { return (0, Duration::ZERO) };
    let mib: u64 = found.units.iter().filter_map(|unit| unit.memory_mib).sum();
    (mib << 20, obstacle::copy_time(mib << 20, *permit))
}

/// Adds the record to a dump. Its presence also says that the job's `/dev` is filled by the node, so a job without a
/// program on its GPUs gets an empty one.
pub(super) fn add_record_to_dump(dir: &JobDir) -> io::Result<()> {
    let record = if is_off(dir) { read_json(&record_file(dir))? } else { MoveRecord::default() };
    write_json(&dir.images().join(RECORD_FILE), &record, false)
}

/// Runs [`run_take_off`] in a mover, if any process of the job holds its GPUs. `deadline` is that of the whole dump.
pub(super) fn take_off(
    dir: &JobDir,
    spec: &LaunchSpec,
    cgroups: &Cgroups,
    purpose: DumpPurpose,
    deadline: Instant,
) -> Result<(), MoveError> {
    let Some(given) = &spec.gpus else { return Ok(()) };
    if find_holders(cgroups, spec, &given.found).is_empty() {
        return Ok(());
    }
    if let Err(why) = &given.permit {
        return Err(io::Error::other(why.clone()).into());
    }
    let time = deadline.saturating_duration_since(Instant::now());
    let mut command = mover_command(dir, "off", time);
    if purpose == DumpPurpose::Periodic {
        command.env(STAYS_VARIABLE, "1");
    }
    run_mover(dir, &mut command, driver_share(time))
}

/// Returns how much of a dump's time the driver gets. The last quarter is for CRIU, or for the job to end in order.
fn driver_share(time: Duration) -> Duration {
    time * 3 / 4
}

/// Returns the job's processes that have one of its GPUs open or mapped.
pub(super) fn user_pids(spec: &LaunchSpec, cgroups: &Cgroups) -> Vec<i32> {
    let Some(given) = &spec.gpus else { return Vec::new() };
    find_holders(cgroups, spec, &given.found).iter().map(|holder| holder.pid).collect()
}

/// Runs [`run_put_on`] in a mover, if the job is off its GPUs. Fails with a [`Shortage`] if their memory is taken.
pub(super) fn put_on(dir: &JobDir, deadline: Instant) -> io::Result<()> {
    if !is_off(dir) {
        return Ok(());
    }
    let mut deaths = 0;
    loop {
        let time = deadline.saturating_duration_since(Instant::now());
        match run_mover(dir, &mut mover_command(dir, "on", time), time) {
            Err(MoveError::MoverKilled(_)) if deaths + 1 < MOVER_DEATHS_MAX => deaths += 1,
            result => return Ok(result?),
        }
    }
}

/// Runs [`run_thaw_briefly`] in a mover.
pub(super) fn thaw_briefly(dir: &JobDir, deadline: Instant) -> io::Result<()> {
    let time = deadline.saturating_duration_since(Instant::now());
    Ok(run_mover(dir, &mut mover_command(dir, "thaw", time), time)?)
}

/// Notes that these processes are ended on purpose, so that a job which is off its GPUs returns there without them.
pub(super) fn forget_programs(dir: &JobDir, pids: impl Iterator<Item = i32>) -> io::Result<()> {
    if !is_off(dir) {
        return Ok(());
    }
    let ended: Vec<i32> = pids.filter_map(pid_in_job).collect();
    let mut record: MoveRecord = read_json(&record_file(dir))?;
    record.programs.retain(|pid| !ended.contains(pid));
    record.enter(record.stage, dir)
}

/// Returns whether the job has programs that the driver has restored, and that can be asked to leave their GPUs.
pub(crate) fn can_park(dir: &JobDir, spec: &LaunchSpec, cgroups: &Cgroups) -> bool {
    // A frozen job may run on another node by now, so it is not thawed for this.
    dir.entry(JobEntry::GpusRestored).exists()
        && !is_off(dir)
        && !handover::is_under_way(dir)
        && !cgroups.is_frozen(&Linux, &spec.cgroup())
}

/// Runs [`run_park`] in a mover, and waits for it for at most `within`.
pub(crate) fn park(dir: &JobDir, signal: i32, within: Duration) -> io::Result<()> {
    Ok(run_mover(dir, mover_command(dir, "park", within).arg(signal.to_string()), within)?)
}

fn mover_command(dir: &JobDir, task: &str, time: Duration) -> Command {
    let mut command = driver_command(Path::new("/proc/self/exe"), task, dir.path());
    command.env(TIME_VARIABLE, time.as_millis().to_string()).stdout(Stdio::null());
    command
}

/// Returns the time that [`mover_command`] has passed to this process.
fn callers_time() -> Option<Duration> {
    std::env::var(TIME_VARIABLE).ok()?.parse().ok().map(Duration::from_millis)
}

/// Starts a mover, and waits for it. If it fails while the job is off its GPUs, the job is frozen.
fn run_mover(dir: &JobDir, command: &mut Command, within: Duration) -> Result<(), MoveError> {
    let report = ChildReport::new()?;
    let mut mover = command.arg(report.argument()).spawn()?;
    let error = match wait_until(&mut mover, Instant::now() + within)? {
        Some(status) if status.success() => return Ok(()),
        Some(status) if status.signal().is_some() => MoveError::MoverKilled(status),
        Some(status) => {
            let exit = report.into_exit((status.code().unwrap_or(1), 0));
            let why = exit.explain("the process that calls the GPU driver");
            let is_short = exit.kind() == Some(FailureKind::Shortage);
            MoveError::Failed(if is_short { Shortage(why).into() } else { io::Error::other(why) })
        }
        None => io::Error::other("the GPU driver did not answer in time").into(),
    };
    // Without the mover, nothing holds the job's threads.
    if is_off(dir) {
        Cgroups::detect(&Linux)?.freeze(&Linux, &dir.read_launch()?.cgroup(), true)?;
    }
    Err(error)
}

/// Adapts the launch of a job to its fetched checkpoint, and checks that this node's GPUs fit. Returns the launch from
/// which the container must be made: its memory limit includes room for the contents of the GPUs.
///
/// # Errors
/// The message says why the job cannot continue here. A lack of the machine's memory is a [`Shortage`].
pub(crate) fn adapt_launch(dir: &JobDir, spec: &mut LaunchSpec) -> io::Result<LaunchSpec> {
    let file = dir.images().join(RECORD_FILE);
    let record: Option<MoveRecord> = if file.exists() { Some(read_json(&file)?) } else { None };
    if record.is_some() != spec.gpus.is_some() {
        keep_earlier_mounts(spec, record.is_some());
        write_json(&dir.launch(), spec, false)?;
    }
    let (Some(mut record), Some(given)) = (record, &spec.gpus) else { return Ok(spec.clone()) };
    if record.programs.is_empty() {
        return Ok(spec.clone());
    }
    check_same_gpus(&record, &given.found)?;

    let mut enlarged = spec.clone();
    // The recorded groups are those of the previous node.
    record.limits.clear();
    if let Some(mib) = spec.limits.memory_mib {
        record.limits.push((spec.cgroup(), bundle::memory_bytes(mib)));
        enlarged.limits.memory_mib = Some(mib.saturating_add(memory::host_bytes_for(record.gpu_bytes()) >> 20));
    }
    record.arriving_bytes = super::saving::dump::image_bytes(dir)?.saturating_sub(record.gpu_bytes());
    memory::claim_host_memory(dir, spec, &mut record, MoveStage::Arriving)??;
    Ok(enlarged)
}

/// Changes a launch so that the container gets the mounts that it had, when only one of its two nodes has found GPUs
/// for it. Programs on the GPUs of such a job cannot be saved.
fn keep_earlier_mounts(spec: &mut LaunchSpec, was_equipped: bool) {
    let (found, node_dir) = match spec.gpus.take() {
        Some(given) => (given.found, given.node_dir),
        None => (GpuSet { root: "/".into(), ..GpuSet::default() }, PathBuf::new()),
    };
    let permit = Err("it ran on GPUs that its node had not detected".to_owned());
    spec.gpus = Some(JobGpus { found, permit, node_dir, is_equipped: was_equipped });
}

fn check_same_gpus(record: &MoveRecord, found: &GpuSet) -> io::Result<()> {
    let count = record.gpus.len();
    if found.units.len() != count || found.units.iter().any(|unit| unit.chip != record.chip) {
        let Chip { name, driver, .. } = &record.chip;
        return Err(io::Error::other(format!("its checkpoint needs {count} x {name} with driver {driver}")));
    }
    Ok(())
}

/// Returns any sign that taking the job off its GPUs could kill one of its programs.
pub(crate) fn find_risk(cgroups: &Cgroups, spec: &LaunchSpec) -> Option<&'static str> {
    obstacle::find_risk(&find_holders(cgroups, spec, &spec.gpus.as_ref()?.found))
}

fn find_holders(cgroups: &Cgroups, spec: &LaunchSpec, found: &GpuSet) -> Vec<GpuHolder> {
    cgroups.processes(&Linux, &spec.cgroup()).into_iter().filter_map(|pid| GpuHolder::inspect(pid, found)).collect()
}

/// Takes the job off its GPUs, and leaves it frozen. Runs in the mover.
pub fn run_take_off(dir: &JobDir) -> io::Result<()> {
    Mover::run(dir, Mover::take_off).inspect_err(|error| note_shortage(dir, error))
}

/// Lets a job that is off its GPUs run for a moment without its CUDA programs, and leaves it frozen. Runs in the mover.
pub fn run_thaw_briefly(dir: &JobDir) -> io::Result<()> {
    Mover::run(dir, Mover::thaw_briefly)
}

/// Returns the file that exists once a mover of the job has failed for a lack of memory. `gpun doctor --gpu` looks for
/// it, because the daemon gets only the text of the failure.
pub(crate) fn shortage_file(dir: &JobDir) -> PathBuf {
    dir.entry(JobEntry::GpuShortage)
}

fn note_shortage(dir: &JobDir, error: &io::Error) {
    if crate::gpu::program::is_lack_of_memory(error) {
        std::fs::File::create(shortage_file(dir)).log_err();
    }
}

/// Puts the job back on its GPUs from whichever stage an earlier mover reached, and leaves it running. Runs in the
/// mover.
///
/// # Errors
/// After an error the job cannot run on. A [`Shortage`] of GPU memory says nothing against the job or its dump.
pub fn run_put_on(dir: &JobDir) -> io::Result<()> {
    let record: MoveRecord = read_json(&record_file(dir))?;
    let permit = dir.read_launch()?.gpus.and_then(|given| given.permit.ok());
    let copy_s = permit.map_or(0, |permit| obstacle::copy_time(record.gpu_bytes(), permit).as_secs());
    let can_do_better =
        record.stage == MoveStage::Arriving || handover::has_whole_dump(dir) || callers_time().is_some();
    // The short wait is for memory that the driver is still freeing.
    let patience = if can_do_better { Duration::from_secs(2) } else { GPU_MEMORY_PATIENCE };
    // SIGALRM kills a mover that hangs in the driver.
    let limit_s = (ON_BASE_TIMEOUT_S + patience.as_secs()).saturating_add(copy_s.saturating_mul(4));
    nix::unistd::alarm::set(u32::try_from(limit_s).unwrap_or(u32::MAX));
    Mover::run(dir, |mover| mover.put_on(patience)).inspect_err(|error| note_shortage(dir, error))
}

/// Takes those of the job's programs off their GPUs that `signal` is about to kill, and leaves them so. Runs in the
/// mover.
///
/// With driver 595, a machine has hung whenever a restored program was killed on its GPU, but not after this
/// (NVIDIA/cuda-checkpoint, issue 53). The job's memory limits are raised, and the caller must lower them again.
pub fn run_park(dir: &JobDir, signal: i32) -> io::Result<()> {
    nix::unistd::alarm::set(PARK_TIMEOUT.as_secs() as u32);
    Mover::run(dir, |mover| mover.park(signal, callers_time().unwrap_or(PARK_TIMEOUT)))
}

/// Returns which GPU takes the place of which, as pairs of old and new UUID. A GPU that the job still has is paired
/// with itself, the others in order. The result is empty if all stay.
fn pair_gpus<'a>(before: &[&'a str], now: &[&'a str]) -> Vec<(&'a str, &'a str)> {
    let mut pairs = Vec::new();
    let mut added = now.iter().filter(|uuid| !before.contains(uuid)).peekable();
    if added.peek().is_none() {
        return pairs;
    }
    for &old in before {
        if now.contains(&old) {
            pairs.push((old, old));
        } else if let Some(&new) = added.next() {
            pairs.push((old, new));
        }
    }
    pairs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_gpu_is_paired_and_one_that_stays_with_itself() {
        assert_eq!(pair_gpus(&["a", "b"], &["a", "b"]), []);
        assert_eq!(pair_gpus(&["a", "b"], &["c", "d"]), [("a", "c"), ("b", "d")]);
        assert_eq!(pair_gpus(&["a", "b"], &["b", "c"]), [("a", "c"), ("b", "b")]);
    }
}
