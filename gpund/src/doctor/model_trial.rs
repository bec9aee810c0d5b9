//! Runs the checks of `gpun doctor --gpu` on one model of GPU. In each, a real job of an ordinary user computes on it.

use std::fs;
use std::io::{Read, Write, stderr};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use gpun_host::log::Discard as _;
use gpun_node::phase::Leaving;
use gpun_node::shimlink::{ShimCommand, Target};

use super::Finding;
use super::driver_child::{DriverTask, parse_calls};
use super::report::GpuReport;
use super::trial::{self, TERMINATE, TrialJob};
use crate::checkpoint::gpu;
use crate::config::MachineConfig;
use crate::gpu::program::{self, ProgramMode};
use crate::gpu::proof::{TrialOutcome, why_never_saved};
use crate::gpu::{NodeGpus, slice};
use crate::launch::entry::JobEntry;
use crate::launch::error::{Shortage, is_shortage};
use crate::launch::folder::JobDir;
use crate::launch::gpus::{GpuKind, GpuSet, GpuUnit, JobGpus, SavePermit};
use crate::launch::spec::Mount;
use crate::sys::Linux;
use crate::sys::cgroup::Cgroups;
use crate::sys::cuda::raw_uuid;
use crate::sys::raw::open_in_root;
use crate::sys::text::to_hex;

/// The job's memory limit. It is less than the job has on a GPU of 8 GiB or more, so saving has to raise it.
const MEMORY_MIB: u64 = 900;

/// The name under which `gpund-shim` is mounted in the job's `/run`, to run as its CUDA program.
const PROGRAM_NAME: &str = "gpunion-trial";

const KILL_PATIENCE: Duration = Duration::from_secs(10);

const USE_ADVICE: &str = "no job gets this model until the check passes; see whether `nvidia-smi` works";
const SAVE_ADVICE: &str = "a drain restarts programs on this model from the beginning; report this with the file that \
                           `gpun doctor --gpu --report FILE` writes";
const SLICE_ADVICE: &str = "a job can take the GPU memory of others; offer no shards of this model";
const FORK_ADVICE: &str = "a drain restarts programs with forked children, such as data loaders, from the beginning";
const KILL_ADVICE: &str = "a checkpoint that is broken off could damage a job, so no program on this model is saved; \
                           install driver 590 or later";

/// Returns how much GPU memory the trial's program takes: 1 GiB, or an eighth of a small GPU.
pub(super) fn program_mib(gpu: &GpuUnit) -> u64 {
    gpu.memory_mib.map_or(1024, |total| (total / 8).clamp(1, 1024))
}

/// Returns what to do if no checkpoint of a program on this GPU can be taken. A known limit needs no report.
fn checkpoint_advice(gpu: &GpuUnit) -> String {
    if why_never_saved(gpu).is_none() {
        SAVE_ADVICE.to_owned()
    } else if gpu.sort == GpuKind::Nvidia {
        "a drain restarts programs on this model from the beginning; install a later driver".to_owned()
    } else {
        "a drain restarts programs on this kind of GPU from the beginning; only whole GPUs can be saved".to_owned()
    }
}

/// The programs and the patience with which the GPUs are tried.
#[derive(Clone, Copy)]
pub(super) struct TrialSettings<'a> {
    pub machine: &'a MachineConfig,
    pub shim: &'a Path,
    /// How long the machine has to stay healthy after the check `crash`. `None` leaves that check out.
    pub crash: Option<Duration>,
}

/// The result of a check that has passed.
struct Success {
    found: String,
    warning: Option<String>,
    untested: bool,
}

impl Success {
    fn new(found: impl Into<String>) -> Self {
        Self { found: found.into(), warning: None, untested: false }
    }

    fn with_warning(found: &str, warning: String) -> Self {
        Self { found: found.to_owned(), warning: Some(warning), untested: false }
    }

    fn not_tested(why: &str) -> Self {
        Self { found: format!("not tested: {why}"), warning: None, untested: true }
    }
}

/// The reason why a check has failed.
enum CheckFailure {
    /// Memory or disk space ran out, which says nothing about the GPU.
    Shortage,
    Fault(String),
}

/// The trial of one model of GPU.
pub(super) struct ModelTrial<'a> {
    settings: TrialSettings<'a>,
    /// The trial's scratch folder.
    dir: &'a Path,
    found: &'a GpuSet,
    /// The number of jobs started so far. Each gets the next number as its attempt.
    attempts: u32,
    /// The folder of the latest job, and the number of its mover's calls that the report has.
    latest_job: Option<(JobDir, usize)>,
    report: &'a mut GpuReport,
}

impl<'a> ModelTrial<'a> {
    pub(super) fn new(
        settings: TrialSettings<'a>,
        dir: &'a Path,
        found: &'a GpuSet,
        report: &'a mut GpuReport,
    ) -> Self {
        Self { settings, dir, found, attempts: 0, latest_job: None, report }
    }

    /// Runs the checks in order on the first of these idle GPUs. Only `slice` and `fork` may fail without ending the
    /// trial. Returns `None` if the last check has met a shortage.
    pub(super) fn run_checks(&mut self, gpus: &[&GpuUnit]) -> Option<TrialOutcome> {
        let gpu = gpus[0];
        match self.check("use", USE_ADVICE, gpu, |trial| trial.try_computing(gpu)) {
            Ok(()) => {}
            Err(CheckFailure::Shortage) => return None,
            Err(CheckFailure::Fault(why)) => return Some(TrialOutcome::Unusable(why)),
        }
        if (self.found.has_shards || gpu.is_unified)
            && let Err(CheckFailure::Shortage) = self.check("slice", SLICE_ADVICE, gpu, |trial| trial.try_slice(gpu))
        {
            return None;
        }
        match self.run_saving_checks(gpu, gpus.get(1).copied()) {
            Ok(permit) => Some(TrialOutcome::Passed(permit)),
            Err(CheckFailure::Shortage) => None,
            Err(CheckFailure::Fault(why)) => Some(TrialOutcome::Failed(why)),
        }
    }

    fn run_saving_checks(&mut self, gpu: &GpuUnit, second_gpu: Option<&GpuUnit>) -> Result<SavePermit, CheckFailure> {
        let mut bytes_s = 0;
        self.check("free", &checkpoint_advice(gpu), gpu, |trial| {
            bytes_s = trial.measure_checkpoint(gpu)?;
            let mib = program_mib(gpu);
            let mib_s = bytes_s >> 20;
            Ok(Success::new(format!("{mib} MiB were copied off the GPU at {mib_s} MiB/s and came back intact")))
        })?;
        self.check("save", SAVE_ADVICE, gpu, |trial| trial.try_saving(gpu))?;
        let forks = match self.check("fork", FORK_ADVICE, gpu, |trial| trial.try_forking(gpu)) {
            Err(CheckFailure::Shortage) => return Err(CheckFailure::Shortage),
            checked => checked.is_ok(),
        };
        self.check("move", SAVE_ADVICE, gpu, |trial| trial.try_moving(gpu, second_gpu))?;
        self.check("monitor", SAVE_ADVICE, gpu, |trial| trial.try_monitor(gpu))?;
        self.check("kill", KILL_ADVICE, gpu, |trial| trial.try_killing_a_caller(gpu))?;
        if let Some(settle) = self.settings.crash {
            self.check("crash", SAVE_ADVICE, gpu, |trial| trial.try_crashing(gpu, settle))?;
        }
        Ok(SavePermit { bytes_s, forks })
    }

    /// Announces a check, runs it, and adds its finding to the report.
    fn check(
        &mut self,
        name: &'static str,
        advice: &str,
        gpu: &GpuUnit,
        work: impl FnOnce(&mut Self) -> Result<Success>,
    ) -> Result<(), CheckFailure> {
        let model = &gpu.chip.name;
        #[expect(clippy::let_underscore_must_use, reason = "nobody reads a closed output")]
        let _ = writeln!(stderr(), "{model} at {}: trying `{name}`", gpu.pci);
        self.report.begin(name);
        let earlier_calls = self.report.calls.len();
        let started = Instant::now();
        let result = work(self);
        self.report_mover_calls();
        self.kill_leftovers().log_err();
        let finding = match &result {
            Ok(Success { found, warning, untested }) => {
                let passed = Finding::passed(name, format!("{model}: {found}"));
                Finding { warning: warning.clone(), untested: *untested, ..passed }
            }
            Err(why) => Finding::failed(name, format!("{model}: {why:#}"), advice),
        };
        let call_count = Some(self.report.calls.len() - earlier_calls);
        self.report.checks.push(Finding { call_count, pci: Some(gpu.pci.clone()), ..finding.lasted_since(started) });
        self.report.running = None;
        self.report.publish();
        result.map(drop).map_err(|error| classify_failure(&error, self.latest_job.as_ref().map(|(dir, _)| dir)))
    }

    fn try_computing(&mut self, gpu: &GpuUnit) -> Result<Success> {
        let job = self.start_job(gpu, ProgramMode::Compute, None)?;
        let uuid = read_job_file(&job.dir, program::UUID_FILE).unwrap_or_default();
        ensure!(uuid == to_hex(&raw_uuid(&gpu.uuid)?), "the job was given {} but sees another GPU", gpu.uuid);
        if let Ok(pid) = program_pid(&job.dir) {
            let maps = fs::read_to_string(format!("/proc/{pid}/maps")).unwrap_or_default();
            self.report.program_mappings = maps.lines().filter_map(describe_device_mapping).collect();
        }
        job.end_by(ShimCommand::Kill)?;
        Ok(Success::new("a job sees only its own GPU, and computes correct results"))
    }

    /// Finds out what stops a job that takes twice its slice.
    fn try_slice(&mut self, gpu: &GpuUnit) -> Result<Success> {
        let slice_mib = program_mib(gpu) / 2;
        let mut job = self.launch(gpu, ProgramMode::Compute, None, Some(slice_mib))?;
        job.wait_until_running()?;
        let answer = slice::read_drivers_answer(&job.dir);
        match wait_for_new_step(&job.dir) {
            // The same program has just run without a limit.
            Err(error) if answer.is_ok() && error.chain().any(is_shortage) => {
                job.end_by(ShimCommand::Kill)?;
                return Ok(Success::new("with `limit_gpu_memory`, the driver refuses memory beyond a job's slice"));
            }
            computed => computed?,
        }
        let why = answer.err().unwrap_or_else(|| "it accepts one, but ignores it".to_owned());
        let only_this = GpuSet { units: vec![gpu.clone()], ..self.found.clone() };
        let samples = NodeGpus::sample_set(self.settings.shim, self.dir, &only_this)?;
        let pids = [program_pid(&job.dir)?];
        job.end_by(ShimCommand::Kill)?;
        ensure!(
            samples.iter().any(|sample| slice::listed_mib(sample, &pids) > slice_mib),
            "the driver does not report each process's memory, and sets no limit: {why}"
        );
        Ok(Success::new(format!(
            "with `limit_gpu_memory`, the node ends a job that exceeds its slice; the driver sets no limit: {why}"
        )))
    }

    /// Takes a checkpoint of a job that runs on, and returns how many bytes a second the driver copied off the GPU.
    fn measure_checkpoint(&mut self, gpu: &GpuUnit) -> Result<u64> {
        if let Some(why) = why_never_saved(gpu) {
            bail!(why);
        }
        let mut job = self.start_job(gpu, ProgramMode::Compute, None)?;
        job.checkpoint()?;
        let copy_ms = read_mover_calls(&job.dir).iter().rev().find_map(|call| checkpoint_duration_ms(call));
        wait_for_new_step(&job.dir)?;
        self.end(job, TERMINATE)?;
        Ok((program_mib(gpu) << 20) * 1000 / copy_ms.unwrap_or(0).max(1))
    }

    fn try_saving(&mut self, gpu: &GpuUnit) -> Result<Success> {
        let job = self.move_along(ProgramMode::Compute, &[gpu, gpu, gpu])?;
        self.end(job, TERMINATE)?;
        Ok(Success::new("it was saved twice and continued in a new container with its memory intact"))
    }

    /// Kills a restored program on its GPU, which has hung a machine (NVIDIA/cuda-checkpoint, issue 53).
    fn try_crashing(&mut self, gpu: &GpuUnit, settle: Duration) -> Result<Success> {
        let job = self.move_along(ProgramMode::Compute, &[gpu, gpu])?;
        // Unlike `Kill`, the signal does not take the program off the GPU first, so it acts like a crash.
        self.end(job, ShimCommand::Signal { signal: libc::SIGKILL, to: Target::Script })?;
        let settle_s = settle.as_secs();
        #[expect(clippy::let_underscore_must_use, reason = "nobody reads a closed output")]
        let _ = writeln!(
            stderr(),
            "a restored program was killed; watching for {settle_s} s that the machine stays healthy"
        );
        let started = Instant::now();
        while started.elapsed() < settle && !trial::is_abandoned() {
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(Success::new(format!("the machine ran on for {settle_s} s after a restored program was killed")))
    }

    fn try_forking(&mut self, gpu: &GpuUnit) -> Result<Success> {
        let job = self.move_along(ProgramMode::Fork, &[gpu, gpu])?;
        self.end(job, TERMINATE)?;
        Ok(Success::new("a program with a forked child was saved"))
    }

    fn try_moving(&mut self, gpu: &GpuUnit, second_gpu: Option<&GpuUnit>) -> Result<Success> {
        let Some(second_gpu) = second_gpu else {
            return Ok(Success::not_tested("there is no second idle GPU of this model"));
        };
        let job = self.move_along(ProgramMode::Compute, &[gpu, second_gpu, gpu])?;
        self.end(job, TERMINATE)?;
        Ok(Success::new(format!("it moved to {} and back", second_gpu.pci)))
    }

    /// Takes a checkpoint of a job in which a second process watches the GPU through NVML, and then moves the job.
    ///
    /// Only harm by the checkpoint is a failure. A drain that cannot save the job costs no more than one that does not
    /// try.
    fn try_monitor(&mut self, gpu: &GpuUnit) -> Result<Success> {
        let mut job = self.start_job(gpu, ProgramMode::Monitor, None)?;
        if let Err(why) = wait_for_new_reading(&job.dir) {
            return Ok(Success::with_warning("not tested", format!("a process in a job cannot use NVML: {why:#}")));
        }
        let checkpoint = match job.checkpoint() {
            Ok(()) => "a job with a monitor of its GPU ran on after a checkpoint".to_owned(),
            Err(why) => format!("a job with a monitor of its GPU got no checkpoint while it ran ({why:#})"),
        };
        wait_for_new_step(&job.dir).with_context(|| format!("{checkpoint}, and its program failed"))?;
        wait_for_new_reading(&job.dir).with_context(|| format!("{checkpoint}, and its monitor failed"))?;

        let job = match self.move_job(job, gpu, ProgramMode::Monitor) {
            Ok(job) => job,
            Err(why) => {
                let warning =
                    format!("a drain restarts jobs with a monitor, such as wandb, from the beginning: {why:#}");
                return Ok(Success::with_warning(&checkpoint, warning));
            }
        };
        let monitor = match wait_for_new_reading(&job.dir) {
            Ok(()) => "its monitor did too".to_owned(),
            Err(why) => format!("its monitor could no longer read the GPU ({why:#})"),
        };
        self.end(job, TERMINATE)?;
        Ok(Success::new(format!("{checkpoint}; after a move its program continued, and {monitor}")))
    }

    /// Lets a caller of the driver die while it waits for the program's answer, as a mover does whose time is up.
    /// Driver 575 keeps that answer, and from then on returns to each call the answer of the call before.
    fn try_killing_a_caller(&mut self, gpu: &GpuUnit) -> Result<Success> {
        let job = self.start_job(gpu, ProgramMode::Compute, None)?;
        let pid = program_pid(&job.dir)?;
        let root = self.found.root.clone();
        let cgroups = Cgroups::detect(&Linux)?;
        let group = job.dir.read_launch()?.cgroup();

        // A frozen program cannot answer, so the caller is sure to die first.
        cgroups.freeze_and_wait(&Linux, &group)?;
        let killed = DriverTask::DieInCall { root: root.clone(), pid }.run_in_child();
        cgroups.freeze(&Linux, &group, false)?;
        self.report.calls.extend(killed?.calls);
        wait_for_new_step(&job.dir)?;

        let checked = DriverTask::CheckAnswers { root, pid }.run_in_child()?;
        self.report.calls.extend(checked.calls);
        if let Some(why) = checked.failure {
            bail!("after a caller of the driver was killed, {why}");
        }
        wait_for_new_step(&job.dir)?;
        self.end(job, TERMINATE)?;
        Ok(Success::new("the driver answers correctly after a caller was killed during a call"))
    }

    /// Starts the program on the first GPU of `route`, and moves it to each of the others.
    fn move_along(&mut self, mode: ProgramMode, route: &[&GpuUnit]) -> Result<TrialJob> {
        let mut job = self.start_job(route[0], mode, None)?;
        for gpu in &route[1..] {
            job = self.move_job(job, gpu, mode)?;
        }
        Ok(job)
    }

    /// Saves a job as a drain would, and returns it once it continues on `gpu`.
    fn move_job(&mut self, job: TrialJob, gpu: &GpuUnit, mode: ProgramMode) -> Result<TrialJob> {
        let exit = job.save_and_end()?;
        let Some(Leaving::Saved { manifest, bytes, .. }) = exit.leaving else {
            bail!("the job was not saved: {}", exit.reason.or(exit.drain).unwrap_or_default())
        };
        if let Some(why) = exit.drain {
            bail!("the GPU was not freed: {why}");
        }
        ensure!(bytes >> 20 >= program_mib(gpu), "its checkpoint is smaller than its GPU memory");
        // Another job overwrites the GPU's memory, so that nothing is right only because it was still there.
        self.start_job(gpu, ProgramMode::Compute, None)?.end_by(ShimCommand::Kill)?;
        self.start_job(gpu, mode, Some(manifest))
    }

    /// Publishes the report, and then ends a job. The end of a restored program has been seen to hang a machine.
    fn end(&mut self, job: TrialJob, command: ShimCommand) -> Result<()> {
        self.report_mover_calls();
        self.report.publish();
        job.end_by(command)?;
        Ok(())
    }

    /// Kills the processes of a job that a check has given up, because the next job gets the same control group.
    fn kill_leftovers(&self) -> Result<()> {
        let Some((dir, _)) = &self.latest_job else { return Ok(()) };
        Ok(Cgroups::detect(&Linux)?.kill(&Linux, &dir.read_launch()?.cgroup(), KILL_PATIENCE)?)
    }

    /// Starts a job, or restores it from the checkpoint `resume`. Returns once it has verified its GPU memory.
    fn start_job(&mut self, gpu: &GpuUnit, mode: ProgramMode, resume: Option<String>) -> Result<TrialJob> {
        let is_restored = resume.is_some();
        let mut job = self.launch(gpu, mode, resume, None)?;
        let computed = job.wait_until_running().and_then(|_| wait_for_new_step(&job.dir));
        // A restored program brings the log of its earlier calls along.
        if !is_restored {
            self.report.calls.extend(parse_calls(&read_job_file(&job.dir, program::CALLS_FILE).unwrap_or_default()));
        }
        computed?;
        Ok(job)
    }

    fn launch(
        &mut self,
        gpu: &GpuUnit,
        mode: ProgramMode,
        resume: Option<String>,
        slice_mib: Option<u64>,
    ) -> Result<TrialJob> {
        self.report_mover_calls();
        self.attempts += 1;
        let program_path = format!("/run/{PROGRAM_NAME}");
        let mut spec = trial::spec(self.settings.machine, self.dir, trial::NODES[0])?;
        spec.attempt = self.attempts;
        spec.resume = resume;
        spec.limits.memory_mib = Some(MEMORY_MIB);
        spec.limits.gpu_slices.extend(slice_mib.map(|mib| (gpu.uuid.clone(), mib)));
        spec.mounts.push(Mount {
            source: self.settings.shim.into(),
            target: program_path.as_str().into(),
            read_only: true,
            optional: false,
            by_user: false,
        });
        spec.gpus = Some(JobGpus {
            found: GpuSet { units: vec![gpu.clone()], ..self.found.clone() },
            // Only this trial can grant the permit, so its own jobs are allowed everything.
            permit: Ok(SavePermit { bytes_s: 0, forks: true }),
            node_dir: self.dir.to_owned(),
            is_equipped: true,
        });
        let script = format!("#!/bin/sh\nexec {program_path} gpu {} {}\n", mode.word(), program_mib(gpu));
        let job = TrialJob::start(self.dir, &spec, self.settings.shim, &script)?;
        self.latest_job = Some((job.dir.clone(), 0));
        Ok(job)
    }

    /// Adds the calls to the report that the latest job's movers have made since this was last called.
    fn report_mover_calls(&mut self) {
        let Some((dir, reported)) = &mut self.latest_job else { return };
        for call in read_mover_calls(dir).into_iter().skip(*reported) {
            self.report.calls.push(call);
            *reported += 1;
        }
    }
}

/// Tells a shortage from a fault. `job` is the job that the check had started last.
fn classify_failure(error: &anyhow::Error, job: Option<&JobDir>) -> CheckFailure {
    if error.chain().any(is_shortage) || job.is_some_and(|dir| gpu::shortage_file(dir).exists()) {
        CheckFailure::Shortage
    } else {
        CheckFailure::Fault(format!("{error:#}"))
    }
}

fn read_mover_calls(dir: &JobDir) -> Vec<String> {
    parse_calls(&fs::read_to_string(gpu::log_file(dir)).unwrap_or_default())
}

/// Returns the pid of the CUDA program in a job that runs only one process of it.
fn program_pid(dir: &JobDir) -> Result<i32> {
    let members = Cgroups::detect(&Linux)?.processes(&Linux, &dir.read_launch()?.cgroup());
    for pid in members {
        if fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name.trim_end() == PROGRAM_NAME) {
            return Ok(pid);
        }
    }
    bail!("the job's program has exited")
}

/// Returns the path, permissions and size in a line of `/proc/PID/maps`, if it maps one of NVIDIA's devices.
fn describe_device_mapping(line: &str) -> Option<String> {
    let [range, permissions, _, _, _, path, ..] = line.split_whitespace().collect::<Vec<_>>()[..] else { return None };
    if !path.starts_with("/dev/nvidia") {
        return None;
    }
    let (start, end) = range.split_once('-')?;
    let bytes = u64::from_str_radix(end, 16).ok()?.checked_sub(u64::from_str_radix(start, 16).ok()?)?;
    Some(format!("{path} {permissions} {bytes}"))
}

/// Returns the duration in a logged call like `Checkpoint 812 ok`, or `None` for any other call.
fn checkpoint_duration_ms(call: &str) -> Option<u64> {
    call.strip_prefix("Checkpoint ")?.split(' ').next()?.parse().ok()
}

/// Returns at most 1 MiB of a file in the job's private `/tmp`.
fn read_job_file(dir: &JobDir, path: &str) -> Option<String> {
    let below_tmp = Path::new(path).strip_prefix("/tmp").ok()?;
    // Root reads what the job has written, so a link must not lead out of the folder.
    let file = open_in_root(&dir.entry(JobEntry::Tmp), below_tmp).ok()?;
    let mut text = String::new();
    file.take(1 << 20).read_to_string(&mut text).ok()?;
    Some(text)
}

/// Waits until the program has completed a step that began after this call. Fails if it reports a problem instead.
fn wait_for_new_step(dir: &JobDir) -> Result<()> {
    wait_for_progress(dir, program::STEPS_FILE, program::PROBLEM_FILE)
}

/// Works like [`wait_for_new_step`] for the monitor, whose steps are readings of the GPU.
fn wait_for_new_reading(dir: &JobDir) -> Result<()> {
    wait_for_progress(dir, program::MONITOR_STEPS_FILE, program::MONITOR_PROBLEM_FILE)
}

fn wait_for_progress(dir: &JobDir, steps_file: &str, problem_file: &str) -> Result<()> {
    // The next step to be completed may have begun already.
    let wanted = completed_steps(dir, steps_file) + 2;
    trial::wait_for(dir, "its program is not making progress", || {
        completed_steps(dir, steps_file) >= wanted || reported_problem(dir, problem_file).is_some()
    })?;
    match reported_problem(dir, problem_file) {
        Some(why) if read_job_file(dir, program::SHORTAGE_FILE).is_some() => Err(Shortage(why).into()),
        Some(why) => bail!(why),
        None => Ok(()),
    }
}

fn completed_steps(dir: &JobDir, steps_file: &str) -> usize {
    read_job_file(dir, steps_file).map_or(0, |steps| steps.len())
}

fn reported_problem(dir: &JobDir, problem_file: &str) -> Option<String> {
    read_job_file(dir, problem_file).filter(|why| !why.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_that_runs_out_during_a_trial_is_no_fault_of_the_gpu() {
        let folder = tempfile::tempdir().unwrap();
        let job = JobDir::new(folder.path());
        let fault = anyhow::anyhow!("the job was not saved");
        let shortage = anyhow::Error::from(Shortage("no memory".to_owned())).context("its program failed");
        assert!(matches!(classify_failure(&fault, Some(&job)), CheckFailure::Fault(_)));
        assert!(matches!(classify_failure(&shortage, Some(&job)), CheckFailure::Shortage));

        fs::write(gpu::shortage_file(&job), "").unwrap();
        assert!(matches!(classify_failure(&fault, Some(&job)), CheckFailure::Shortage));
    }

    #[test]
    fn a_known_limit_is_not_to_be_reported() {
        let rows = [
            (GpuKind::Nvidia, "535.261.03", "install a later driver"),
            (GpuKind::Mig, "595.45.04", "only whole GPUs"),
            (GpuKind::Nvidia, "595.45.04", "report this"),
        ];
        for (sort, driver, words) in rows {
            let chip = gpun_node::phase::Chip { driver: driver.to_owned(), ..gpun_node::phase::Chip::default() };
            let advice = checkpoint_advice(&GpuUnit { chip, sort, ..GpuUnit::default() });
            assert!(advice.contains(words), "{advice}");
        }
    }

    #[test]
    fn only_mappings_of_the_drivers_devices_are_reported() {
        let rows = [
            ("7000-9000 rw-s 00000000 00:05 9    /dev/nvidia-uvm", Some("/dev/nvidia-uvm rw-s 8192")),
            ("7000-9000 r-xp 00000000 08:01 9    /home/alice/libcuda.so.1", None),
            ("7000-9000 rw-p 00000000 00:00 0", None),
        ];
        for (line, expected) in rows {
            assert_eq!(describe_device_mapping(line).as_deref(), expected);
        }
    }
}
