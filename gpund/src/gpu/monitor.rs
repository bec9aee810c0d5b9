//! Watches a node's GPUs, in a thread of its own.
//!
//! A child process samples the GPUs and prints one line each time. For each line, the monitor records faults, notes
//! what other programs do, adds to the usage of each job, evicts jobs from failed GPUs, ends jobs that exceed their
//! slices, and warns or ends jobs that leave their GPUs idle. If the child dies or falls silent, all GPUs count as
//! faulty until a new child delivers samples.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs;
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use gpun_core::gpu::{BEING_TESTED, GpuReading, GpuUsage};
use gpun_core::gpu_use::GpuUse;
use gpun_core::{Attempt, JobId, MemoryMib};
use gpun_host::log::Discard as _;
use gpun_node::agent::Key;
use gpun_node::gpu_history::GpuRecorder;
use gpun_node::phase::ExitCause;
use gpun_node::shimlink::{Event, ShimCommand};

use super::account::{self, GpuUsageTotals, IdleAction};
use super::faults::GpuFaults;
use super::guests::{GuestProcesses, JobPids};
use super::meter::GpuMeter;
use super::offer::{GpuCondition, IdleWarnings, LatestSamples, has_running_jobs, list_file};
use super::others::{self, OthersHistory, OthersWork};
use super::own_trial::OwnTrial;
use super::probe::{self, Prober};
use super::sample::{EMPTY_TIMEOUT, GpuSample};
use super::slice::{self, HostMemory};
use super::split::{GpuHolder, split};
use super::{NodeGpus, driver_command, health};
use crate::launch::entry::JobEntry;
use crate::launch::folder::{JobDir, read_json, write_json};
use crate::launch::gpus::{GpuUnit, JobGpus};
use crate::launch::shim_client::ShimClient;
use crate::launch::spec::LaunchSpec;
use crate::sys::cgroup::Cgroups;
use crate::sys::clock::boot_ms;
use crate::sys::{Linux, wait_until};
use crate::{cgroup_names, notice};

/// A driver that delivers no sample for this long counts as hung.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the daemon's start waits for the first probes, and then for the first sample.
const FIRST_SAMPLE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the monitor waits before it starts a new sampler.
const RESTART_DELAY: Duration = Duration::from_secs(5);

/// The policy for jobs that leave their GPUs idle.
#[derive(Clone, Copy, Debug)]
pub struct IdleGpuPolicy {
    /// The idle time after which the job is told. 0 means never.
    pub after_s: u64,
    /// The job is ended then, and told earlier.
    pub ends: bool,
}

/// A job that has some of the GPUs which its node has found.
pub(crate) struct GpuJob<'a> {
    pub dir: JobDir,
    pub spec: &'a LaunchSpec,
    pub given: &'a JobGpus,
}

impl GpuJob<'_> {
    pub(super) fn has(&self, unit: &GpuUnit) -> bool {
        self.given.found.units.iter().any(|own| own.uuid == unit.uuid)
    }
}

/// Finds the [`GpuJob`]s of a node, and reads each job's launch only once.
#[derive(Default)]
pub(crate) struct GpuJobCache {
    /// The launch in each job folder, or `None` if the job has no GPUs.
    launches: BTreeMap<PathBuf, Option<LaunchSpec>>,
}

impl GpuJobCache {
    /// Rescans the node's job folders, and returns the jobs with GPUs that have not ended.
    pub(crate) fn current<'a>(&'a mut self, node_dir: &Path) -> impl Iterator<Item = GpuJob<'a>> + use<'a> {
        let mut previous = std::mem::take(&mut self.launches);
        if let Ok(entries) = fs::read_dir(node_dir.join("jobs")) {
            for path in entries.flatten().map(|entry| entry.path()) {
                if let Some(launch) = previous.remove(&path).or_else(|| read_launch_with_gpus(&path).ok()) {
                    self.launches.insert(path, launch);
                }
            }
        }
        let jobs = self.launches.iter().filter_map(|(path, launch)| {
            let spec = launch.as_ref()?;
            Some(GpuJob { dir: JobDir::new(path), spec, given: spec.gpus.as_ref()? })
        });
        jobs.filter(|job| !job.dir.exit().exists())
    }
}

fn read_launch_with_gpus(job_dir: &Path) -> io::Result<Option<LaunchSpec>> {
    let spec = JobDir::new(job_dir).read_launch_outline()?;
    Ok(spec.gpus.is_some().then_some(spec))
}

fn usage_file(dir: &JobDir) -> PathBuf {
    dir.entry(JobEntry::GpuUsage)
}

/// Returns what a job has used of its GPUs, or `None` if they were never sampled.
pub(crate) fn read_usage(dir: &JobDir) -> Option<GpuUsageTotals> {
    read_json(&usage_file(dir)).ok()
}

/// Returns a job's energy on this node so far, or `None` if its GPUs have reported no power.
pub(crate) fn read_energy_j(dir: &JobDir) -> Option<u64> {
    read_usage(dir)?.energy_j()
}

fn history_file(dir: &JobDir) -> PathBuf {
    dir.entry(JobEntry::GpuHistory)
}

/// Returns a job's use of its GPUs over time, or `None` if they were not sampled since its container started.
pub(crate) fn read_history(dir: &JobDir) -> Option<GpuRecorder> {
    read_json(&history_file(dir)).ok()
}

/// Adds a sample to a job's history, which begins when its container has started.
fn add_to_history(dir: &JobDir, shares: &[GpuUsage]) -> io::Result<()> {
    if !dir.running().exists() {
        return Ok(());
    }
    let now_ms = boot_ms();
    let mut recorder = read_history(dir).unwrap_or_else(|| GpuRecorder::new(now_ms));
    recorder.add(shares, now_ms);
    write_json(&history_file(dir), &recorder, false)
}

/// Waits a few seconds at most until a job that has ended is off its GPUs. If the driver lists one of its processes for
/// longer, the monitor has withheld that GPU by then.
pub(crate) fn wait_until_empty(dir: &JobDir, given: &JobGpus) {
    let guests = GuestProcesses::read(&given.node_dir);
    if !given.found.units.iter().any(|unit| guests.has_any_on(&unit.uuid)) {
        return;
    }
    let mut command = driver_command(Path::new("/proc/self/exe"), "empty", dir.path());
    if let Ok(mut waiter) = command.stdout(Stdio::null()).spawn() {
        // The extra second lets the child reach its own timeout, at which it names the process in the job's log.
        wait_until(&mut waiter, Instant::now() + EMPTY_TIMEOUT + Duration::from_secs(1)).log_err();
    }
}

/// Starts the monitor's thread, if the node has GPUs. `trial` runs `gpun doctor --gpu`, if the node may do that.
///
/// The call waits briefly for the first probes and the first sample, so that the node offers what works and is free. It does
/// not wait while jobs run: a driver that hangs must delay neither the owner's orders nor the renewal of their lease.
pub fn start(gpus: Arc<NodeGpus>, shim: PathBuf, idle: IdleGpuPolicy, trial: Option<Command>) -> io::Result<()> {
    if gpus.found.units.is_empty() {
        return Ok(());
    }
    let may_wait = !has_running_jobs(&gpus.node_dir);
    if may_wait {
        probe::forget(&gpus.node_dir, &gpus.found.units)?;
    }
    let first_probes = Prober::new(&shim, &gpus.found, &gpus.node_dir).start(&gpus.found.units)?;
    if may_wait {
        first_probes.recv_timeout(FIRST_SAMPLE_TIMEOUT).log_err();
    }
    let (starting, started) = mpsc::channel();
    let monitor = GpuMonitor {
        meter: GpuMeter::open(&gpus.node_dir),
        own_cgroups: cgroup_names::own_cgroups(&gpus.node_dir),
        others: vec![OthersHistory::default(); gpus.found.units.len()],
        gpus,
        idle,
        cgroups: Cgroups::detect(&Linux)?,
        trial: trial.map(OwnTrial::new),
        starting: Some(starting),
    };
    std::thread::Builder::new().name("gpus".to_owned()).spawn(move || monitor.run(&shim))?;
    if may_wait {
        #[expect(clippy::let_underscore_must_use, reason = "the timeout only ends the wait")]
        let _ = started.recv_timeout(FIRST_SAMPLE_TIMEOUT);
    }
    Ok(())
}

struct GpuMonitor {
    gpus: Arc<NodeGpus>,
    idle: IdleGpuPolicy,
    cgroups: Cgroups,
    /// See [`cgroup_names::own_cgroups`].
    own_cgroups: Vec<String>,
    /// The history of each GPU, by position.
    others: Vec<OthersHistory>,
    meter: GpuMeter,
    trial: Option<OwnTrial>,
    /// Ends the wait in [`start`].
    starting: Option<mpsc::Sender<()>>,
}

/// A job with the pids that it has at the time of a sample.
struct SampledJob<'a> {
    job: GpuJob<'a>,
    pids: Vec<i32>,
}

impl GpuMonitor {
    fn run(mut self, shim: &Path) {
        loop {
            let Err(error) = self.follow_sampler(shim);
            tracing::error!(%error, "cannot monitor the GPUs; no job gets one until this is fixed");
            self.refresh_descriptions(std::iter::repeat(Some(error.to_string().as_str())));
            self.publish(LatestSamples::default());
            std::thread::sleep(RESTART_DELAY);
        }
    }

    /// Starts a sampler, and handles its samples until it exits or falls silent.
    fn follow_sampler(&mut self, shim: &Path) -> io::Result<Infallible> {
        let (reader, writer) = io::pipe()?;
        let mut sampler = driver_command(shim, "watch", &list_file(&self.gpus.node_dir))
            .stdout(writer.try_clone()?)
            .stderr(writer)
            .spawn()?;
        // The lines pass through a channel, because a pipe cannot be read with a timeout.
        let (line_sender, lines) = mpsc::channel();
        std::thread::Builder::new().spawn(move || {
            BufReader::new(reader).lines().map_while(Result::ok).try_for_each(|line| line_sender.send(line))
        })?;
        let mut last_error = "the driver is not responding".to_owned();
        let mut jobs = GpuJobCache::default();
        while let Ok(line) = lines.recv_timeout(SAMPLE_TIMEOUT) {
            match serde_json::from_str(&line) {
                Ok(samples) => self.handle_samples(samples, &mut jobs),
                Err(_) => last_error = line.trim_start_matches("gpund-shim: ").to_owned(),
            }
        }
        sampler.kill().log_err();
        reap_in_background(sampler);
        Err(io::Error::other(last_error))
    }

    /// Handles one sample of each GPU, in the order of their positions.
    fn handle_samples(&mut self, samples: Vec<GpuSample>, cache: &mut GpuJobCache) {
        let mut jobs = Vec::new();
        for job in cache.current(&self.gpus.node_dir) {
            let pids = self.cgroups.processes(&Linux, &job.spec.cgroup());
            jobs.push(SampledJob { job, pids });
        }
        let faults = self.record_faults(&samples, &jobs);
        self.record_guests(&samples, &jobs);
        let work = self.observe_others(&samples, &jobs);
        let jobs_mj = self.meter_use(&samples, &jobs);
        // No job may take the trial's GPU before the trial has recorded its start.
        let being_tested = self.advance_trial(&jobs, &work).then_some(BEING_TESTED);
        // The controller must hear of a fault before the job that leaves for it.
        self.refresh_descriptions(samples.iter().map(|sample| health::reason_to_withhold(sample).or(being_tested)));
        let mut readings: Vec<GpuReading> =
            (0..).zip(&samples).map(|(position, sample)| to_reading(position, sample)).collect();
        let mut idle = IdleWarnings::new();
        for job in &jobs {
            self.watch_job(
                job,
                jobs_mj.get(&job.job.spec.job_id).copied(),
                &samples,
                &faults,
                &mut readings,
                &mut idle,
            );
        }
        let awaiting_trial = self.trial.as_ref().map(|trial| trial.awaited.clone()).unwrap_or_default();
        self.publish(LatestSamples { samples, readings, work, idle, awaiting_trial });
    }

    /// Adds a job's shares to `readings` and to its totals. Acts if one of its GPUs has failed, or all are idle.
    fn watch_job(
        &self,
        sampled: &SampledJob<'_>,
        energy_mj: Option<u64>,
        samples: &[GpuSample],
        faults: &GpuFaults,
        readings: &mut [GpuReading],
        idle: &mut IdleWarnings,
    ) {
        let SampledJob { job, pids } = sampled;
        let mut shares = Vec::new();
        for ((unit, sample), reading) in self.gpus.found.units.iter().zip(samples).zip(readings) {
            if job.has(unit) {
                let share = account::job_share(sample, pids);
                reading.jobs.push((JobId(job.spec.job_id), share));
                shares.push(share);
            }
        }
        // The totals are kept in a file, because the supervisor reads them at the job's end and they must survive a
        // restart of the daemon.
        let mut totals = read_usage(&job.dir).unwrap_or_default();
        totals.add_energy(energy_mj);
        let can_run = !pids.is_empty() && !self.cgroups.is_frozen(&Linux, &job.spec.cgroup());
        let idle_action = totals.add(&shares, can_run, boot_ms(), self.idle);
        if totals.was_ever_warned() {
            let key = Key { job: JobId(job.spec.job_id), attempt: Attempt(job.spec.attempt) };
            idle.insert(key, totals.idle_warning(boot_ms(), self.idle));
        }
        // Failures are ignored from here on, because the job may end at any moment.
        write_json(&usage_file(&job.dir), &totals, false).log_err();
        add_to_history(&job.dir, &shares).log_err();
        if let Some(reason) = faults.reason_to_leave(job.given) {
            send_to_supervisor(&job.dir, ShimCommand::Evict { reason }).warn_err("cannot tell a job to leave its GPU");
        } else if let Some(reason) = self.find_excess(sampled, samples) {
            end_job(job, reason).warn_err("cannot end a job that exceeds its GPU memory");
        } else if let Some(action) = idle_action {
            warn_or_end_idle_job(job, self.idle, action).log_err();
        }
    }

    /// Adds the time since the last sample to the node's totals, and returns each job's millijoules in it.
    fn meter_use(&mut self, samples: &[GpuSample], jobs: &[SampledJob<'_>]) -> BTreeMap<u32, u64> {
        let elapsed_ms = self.meter.elapse(boot_ms());
        let mut used = GpuUse::default();
        let mut jobs_mj = BTreeMap::new();
        for (unit, sample) in self.gpus.found.units.iter().zip(samples).filter(|(unit, _)| !unit.is_left_out) {
            let mut holders = Vec::new();
            for SampledJob { job, pids } in jobs.iter().filter(|sampled| sampled.job.has(unit)) {
                holders.push(GpuHolder { job_id: job.spec.job_id, pids, is_guest: !job.spec.is_of_lab });
            }
            let of_gpu = split(sample, &holders, elapsed_ms);
            used.add(&of_gpu.used);
            for (job_id, energy_mj) in of_gpu.jobs_mj {
                *jobs_mj.entry(job_id).or_default() += energy_mj;
            }
        }
        self.meter.add(&used);
        jobs_mj
    }

    /// Returns why a job must end for the memory that it has on a GPU, if it must.
    fn find_excess(&self, sampled: &SampledJob<'_>, samples: &[GpuSample]) -> Option<String> {
        let spec = sampled.job.spec;
        self.gpus.found.units.iter().zip(samples).find_map(|(unit, sample)| {
            let slice_mib = *spec.limits.gpu_slices.get(&unit.uuid)?;
            let host = if unit.is_unified { HostMemory::read(&self.cgroups, &spec.cgroup()) } else { None };
            slice::excess(slice::listed_mib(sample, &sampled.pids), slice_mib, host)
        })
    }

    /// Brings the node's file of the jobs' processes up to date.
    fn record_guests(&self, samples: &[GpuSample], jobs: &[SampledJob<'_>]) {
        let before = GuestProcesses::read(&self.gpus.node_dir);
        let mut guests = before.clone();
        for (unit, sample) in self.gpus.found.units.iter().zip(samples) {
            guests.update(&unit.uuid, sample, &pids_on(unit, jobs));
        }
        if guests != before
            && let Err(error) = guests.write(&self.gpus.node_dir)
        {
            tracing::warn!(%error, "cannot record the jobs' processes on the GPUs; retrying with the next sample");
        }
    }

    /// Notes the memory that other programs hold, and returns the GPUs on which one of them works.
    fn observe_others(&mut self, samples: &[GpuSample], jobs: &[SampledJob<'_>]) -> BTreeMap<u32, OthersWork> {
        let mut work_by_position = BTreeMap::new();
        let gpus = self.gpus.found.units.iter().zip(samples).zip(&mut self.others);
        for (position, ((unit, sample), history)) in (0..).zip(gpus) {
            let origins = others::read_origins(sample, &self.own_cgroups);
            let has_jobs = jobs.iter().any(|sampled| sampled.job.has(unit));
            if let Some(mib) = others::held_mib(sample, &origins, has_jobs) {
                history.add_held(mib);
            }
            if let Some(work) = history.confirm_work(others::find_work(sample, &origins)) {
                work_by_position.insert(position, work);
            }
        }
        work_by_position
    }

    /// Describes the GPUs anew. `withheld` says for each why it gets no new job for now.
    fn refresh_descriptions<'a>(&self, withheld: impl Iterator<Item = Option<&'a str>>) {
        let mut conditions = Vec::new();
        for (history, reason) in self.others.iter().zip(withheld) {
            conditions.push(GpuCondition { withheld: reason.map(str::to_owned), held_by_others: history.held });
        }
        self.gpus.refresh_descriptions(&conditions);
    }

    /// Brings the node's file of faults up to date with these samples, and returns all faults.
    fn record_faults(&self, samples: &[GpuSample], jobs: &[SampledJob<'_>]) -> GpuFaults {
        let node_dir = &self.gpus.node_dir;
        let before = GpuFaults::read(node_dir);
        let mut faults = before.clone();
        for (unit, sample) in self.gpus.found.units.iter().zip(samples) {
            let fault = health::fault(sample, probe::last_failure(node_dir, unit).is_some());
            faults.update(unit, fault, jobs.iter().any(|sampled| sampled.job.has(unit)), boot_ms());
            match (before.describe(unit), faults.describe(unit)) {
                (None, Some(fault)) => tracing::error!(gpu = unit.uuid, fault, "a GPU has failed"),
                (Some(_), None) => tracing::info!(gpu = unit.uuid, "a GPU's fault has ended"),
                _ => {}
            }
        }
        if faults != before {
            faults.write(node_dir).warn_err("cannot record the GPUs' faults");
        }
        faults
    }

    /// Returns whether the node's own trial runs.
    fn advance_trial(&mut self, jobs: &[SampledJob<'_>], work: &BTreeMap<u32, OthersWork>) -> bool {
        let units = (0..).zip(&self.gpus.found.units);
        let candidates = units.filter(|(position, _)| !work.contains_key(position)).map(|(_, unit)| unit);
        let is_idle = |unit: &GpuUnit| !jobs.iter().any(|sampled| sampled.job.has(unit));
        self.trial.as_mut().is_some_and(|trial| trial.advance(&self.gpus, candidates, is_idle))
    }

    fn publish(&mut self, newest: LatestSamples) {
        if let Ok(mut latest) = self.gpus.latest.lock() {
            *latest = newest;
        }
        if let Some(starting) = self.starting.take() {
            starting.send(()).ignore_closed();
        }
    }
}

/// Returns the pids of the jobs that have a GPU.
fn pids_on<'a>(unit: &GpuUnit, jobs: &'a [SampledJob<'_>]) -> JobPids<'a> {
    let holders = jobs.iter().filter(|sampled| sampled.job.has(unit));
    holders.map(|sampled| (sampled.job.spec.job_id, sampled.pids.as_slice())).collect()
}

/// Returns a GPU's reading for the controller, as yet without the shares of its jobs.
fn to_reading(position: u32, sample: &GpuSample) -> GpuReading {
    GpuReading {
        position,
        percent: sample.percent,
        memory: sample.used_mib.map(MemoryMib),
        celsius: sample.celsius,
        watts: sample.watts,
        jobs: Vec::new(),
    }
}

/// Waits for a child on a thread of its own, because one that hangs in the driver never exits.
fn reap_in_background(mut child: Child) {
    std::thread::Builder::new().spawn(move || child.wait()).log_err();
}

fn span_text(seconds: u64) -> String {
    if seconds < 120 { format!("{seconds} s") } else { format!("{} minutes", seconds / 60) }
}

fn warn_or_end_idle_job(job: &GpuJob<'_>, idle: IdleGpuPolicy, action: IdleAction) -> io::Result<()> {
    let reason = |idle_s| format!("it has not used its GPUs for {}", span_text(idle_s));
    let (idle_s, consequence) = match action {
        IdleAction::End => return end_job(job, reason(idle.after_s)),
        IdleAction::Warn if idle.ends => {
            (idle.warning_after_s(), format!("it will be ended in {} unless it uses them", span_text(idle.grace_s())))
        }
        IdleAction::Warn => (idle.after_s, "others may be waiting for them".to_owned()),
    };
    send_to_supervisor(&job.dir, ShimCommand::Notice { text: notice_text(job, &reason(idle_s), &consequence) })
}

fn notice_text(job: &GpuJob<'_>, reason: &str, consequence: &str) -> String {
    let signature = job.spec.signature();
    notice::expand(&format!("{signature}: *** JOB {} AT {{time}}: {reason}; {consequence} ***", job.spec.job_id))
}

fn end_job(job: &GpuJob<'_>, reason: String) -> io::Result<()> {
    let text = notice_text(job, &reason, "it is being ended");
    // The notice is written from outside, because process 1 may be killed before it has written one.
    notice::append_in_background(job.spec, text);
    send_to_supervisor(&job.dir, ShimCommand::Fail { reason, cause: Some(ExitCause::Other) })
}

/// Sends a command, and waits for its answer: a supervisor does not read from a client that has disconnected.
pub(crate) fn send_to_supervisor(dir: &JobDir, command: ShimCommand) -> io::Result<()> {
    let mut client = ShimClient::connect(dir.path())?;
    client.set_timeout(Duration::from_secs(1))?;
    client.send(command)?;
    while let Some(event) = client.next_event()? {
        if matches!(event, Event::Done { .. }) {
            break;
        }
    }
    Ok(())
}
