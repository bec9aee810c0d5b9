//! `gpun doctor --gpu`: proves that programs on a node's GPUs can be saved.
//!
//! Each model of GPU is tried on one that is idle. The outcome is recorded in the node's folder, and decides whether
//! the node saves jobs on that model. A trial that was interrupted, or that failed for a shortage or while CUDA did not work,
//! says nothing about saving, so the earlier outcome stays.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, TryLockError};
use std::io::{Write, stderr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::model_trial::{ModelTrial, TrialSettings, program_mib};
use super::recording::Recording;
use super::report::{MachineReport, describe_system};
use super::{CONFIG_CHECK, Finding, examine, trial, try_move, try_sealed};
use crate::cgroup_names::{GPU_TRIAL_FOLDER, own_cgroups};
use crate::config::MachineConfig;
use crate::gpu::monitor::GpuJobCache;
use crate::gpu::probe::Prober;
use crate::gpu::proof::{TrialOutcome, TrialResults};
use crate::gpu::{GpuSample, NodeGpus};
use crate::launch::gpus::{GpuKind, GpuSet, GpuUnit};

pub use super::report::GpuReport;

const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);

const IDLE_ADVICE: &str = "wait until one is idle, or move the jobs away with `gpun drain --now`";
const SHORTAGE_ADVICE: &str = "this says nothing about the GPU, so the earlier result still holds; try again when \
                               other programs leave more memory free";

const NOT_READY_ADVICE: &str = "this says nothing about saving, so the earlier result still holds; the node offers the GPU \
                                again when CUDA works";

/// The reason why a GPU cannot be tried now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum NotIdle {
    #[error("is lost")]
    Lost,
    #[error("has a job")]
    HasJob,
    #[error("is used by another program")]
    UsedByOthers,
    #[error("has {free_mib} MiB free, and the test needs {needed_mib} MiB")]
    LacksMemory { free_mib: u64, needed_mib: u64 },
}

/// The GPUs of one model on a node.
#[derive(Default)]
struct ModelGpus<'a> {
    idle: Vec<&'a GpuUnit>,
    others: Vec<(&'a GpuUnit, NotIdle)>,
}

/// Tries the GPUs of all nodes in a cluster's folder, or of the named one, and records the outcomes there. Fails if
/// there is no GPU to try. With `crash`, a restored program is killed on its GPU, and the machine watched that long.
pub fn run(
    machine: &MachineConfig,
    cluster_dir: &Path,
    shim: &Path,
    node: Option<&str>,
    crash: Option<Duration>,
) -> Result<GpuReport> {
    outlive_ctrl_c();
    let mut report = GpuReport::default();
    try_nodes(TrialSettings { machine, shim, crash }, cluster_dir, node, &mut report)?;
    Ok(report)
}

/// Works like [`run`] for all nodes, and describes the machine first. Prints the report so far as a line of JSON at
/// each step. An error becomes a failed check, so that the description is not lost.
pub fn run_for_report(machine: &MachineConfig, cluster_dir: &Path, shim: &Path, crash: Option<Duration>) -> GpuReport {
    outlive_ctrl_c();
    let mut machine_checks = examine(machine);
    // These findings quote the owner's settings.
    machine_checks.retain(|finding| finding.check != CONFIG_CHECK);
    let described = MachineReport { system: describe_system(machine), machine_checks, recordings: Vec::new() };
    let mut report = GpuReport { machine: Some(described), ..GpuReport::default() };

    report.begin("recording");
    let recordings = driver_roots(cluster_dir).iter().map(|root| Recording::take(root)).collect();
    report.machine.get_or_insert_default().recordings = recordings;

    report.begin("trial");
    let checks = &mut report.machine.get_or_insert_default().machine_checks;
    checks.push(try_move(machine, cluster_dir, shim));
    checks.extend(try_sealed(machine, cluster_dir, shim));

    report.begin("use");
    if let Err(error) = try_nodes(TrialSettings { machine, shim, crash }, cluster_dir, None, &mut report) {
        report.checks.push(Finding::failed("GPUs", format!("{error:#}"), "fix the cause, and try again"));
    }
    report.running = None;
    report
}

/// Makes Ctrl-C end only the process that asked for the trial, so that this one can take its job off the GPU.
fn outlive_ctrl_c() {
    // The first call notes which process has asked.
    trial::is_abandoned();
    crate::sys::become_session_leader();
}

/// Returns the folders below which the machine's nodes have searched for a driver, or else `/`.
fn driver_roots(cluster_dir: &Path) -> BTreeSet<PathBuf> {
    let mut roots: BTreeSet<PathBuf> =
        node_folders(cluster_dir, None).iter().map(|node_dir| NodeGpus::of_node(node_dir).root).collect();
    roots.remove(Path::new(""));
    if roots.is_empty() {
        roots.insert("/".into());
    }
    roots
}

/// Returns the folders of the machine's nodes in the order of their names, or only that of the node `only`.
fn node_folders(cluster_dir: &Path, only: Option<&str>) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(cluster_dir.join("nodes")) else { return Vec::new() };
    let wanted = entries.flatten().filter(|entry| only.is_none_or(|name| entry.file_name() == name));
    let mut folders: Vec<PathBuf> = wanted.map(|entry| entry.path()).collect();
    folders.sort();
    folders
}

fn try_nodes(
    settings: TrialSettings<'_>,
    cluster_dir: &Path,
    node: Option<&str>,
    report: &mut GpuReport,
) -> Result<()> {
    ensure!(nix::unistd::geteuid().is_root(), "only root can start containers");
    for node_dir in node_folders(cluster_dir, node) {
        let found = NodeGpus::of_node(&node_dir);
        let nvidia_gpus = found.units.iter().filter(|unit| unit.sort != GpuKind::Amd);
        let one_per_model: BTreeMap<_, _> = nvidia_gpus.map(|unit| (&unit.chip, unit)).collect();
        for model in one_per_model.into_values() {
            trial::ensure_wanted()?;
            let earlier_checks = report.checks.len();
            try_model(settings, cluster_dir, &node_dir, &found, model, report)?;
            for finding in &mut report.checks[earlier_checks..] {
                finding.node = node_dir.file_name().map(|name| name.to_string_lossy().into_owned());
            }
        }
    }
    ensure!(
        !report.checks.is_empty(),
        "no node on this machine has an NVIDIA GPU; `gpun devices` shows what `gpun up` found"
    );
    Ok(())
}

/// Tries the model of the GPU `model`, and records the outcome in the node's folder.
fn try_model(
    settings: TrialSettings<'_>,
    cluster_dir: &Path,
    node_dir: &Path,
    found: &GpuSet,
    model: &GpuUnit,
    report: &mut GpuReport,
) -> Result<()> {
    // The daemon gives no job a GPU of this model while this lock is held and the outcome is `Begun`.
    let lock = TrialResults::lock_file(node_dir)?;
    if lock.try_lock().is_err() {
        #[expect(clippy::let_underscore_must_use, reason = "nobody reads a closed output")]
        let _ = writeln!(stderr(), "waiting for the end of a test that is running, such as the node's own");
        while let Err(error) = lock.try_lock() {
            ensure!(matches!(error, TryLockError::WouldBlock), error);
            trial::ensure_wanted()?;
            std::thread::sleep(LOCK_POLL_INTERVAL);
        }
    }
    trial::yield_to_claims(node_dir);
    let mut gpus = ModelGpus::sample(node_dir, found, model, settings.shim)?;
    if gpus.idle.is_empty() {
        let reasons: Vec<String> = gpus.others.iter().map(|(gpu, why)| format!("{} {why}", gpu.pci)).collect();
        let text = format!("no {} is idle: {}", model.chip.name, reasons.join("; "));
        report.checks.push(Finding::failed("use", text, IDLE_ADVICE));
        return Ok(());
    }
    let prober = Prober::new(settings.shim, found, node_dir);
    let mut probe_failure = None;
    gpus.idle.retain(|gpu| prober.failure_now(gpu).map(|why| probe_failure = Some(why)).is_none());
    if let (None, Some(why)) = (gpus.idle.first(), probe_failure) {
        report.checks.push(Finding::failed("use", format!("{}: {why}", model.chip.name), NOT_READY_ADVICE));
        return Ok(());
    }
    let mut results = TrialResults::read(node_dir, settings.machine.criu().as_deref());
    let earlier_results = results.clone();
    results.record(&model.chip, TrialOutcome::Begun)?;
    let outcome = trial::in_scratch_folder(settings.machine, cluster_dir, GPU_TRIAL_FOLDER, |machine, dir| {
        Ok(ModelTrial::new(TrialSettings { machine, ..settings }, dir, found, report).run_checks(&gpus.idle))
    })?;

    let has_filled =
        || ModelGpus::sample(node_dir, found, model, settings.shim).is_ok_and(|now| now.has_filled(&gpus.idle));
    let advice_if_void = match &outcome {
        Some(TrialOutcome::Begun | TrialOutcome::Passed(_)) => None,
        None => Some(SHORTAGE_ADVICE),
        Some(_) if gpus.idle.iter().any(|gpu| prober.failure_now(gpu).is_some()) => Some(NOT_READY_ADVICE),
        // Memory that others have taken can also show as any other failure.
        Some(_) => has_filled().then_some(SHORTAGE_ADVICE),
    };
    if let Some((advice, failure)) = advice_if_void.zip(report.checks.last_mut()) {
        failure.advice = Some(advice.to_owned());
    }
    match outcome {
        Some(outcome) if advice_if_void.is_none() && !trial::is_abandoned() => results.record(&model.chip, outcome)?,
        _ => earlier_results.write()?,
    }
    Ok(())
}

impl<'a> ModelGpus<'a> {
    fn sample(node_dir: &Path, found: &'a GpuSet, model: &GpuUnit, shim: &Path) -> Result<Self> {
        let samples = NodeGpus::sample_once(shim, node_dir).context("the driver is not responding")?;
        let mut jobs = GpuJobCache::default();
        let taken: Vec<&GpuUnit> = jobs.current(node_dir).flat_map(|job| &job.given.found.units).collect();
        let mut gpus = Self::default();
        for (unit, sample) in found.units.iter().zip(samples) {
            if unit.chip != model.chip {
                continue;
            }
            let has_job = taken.iter().any(|other| other.uuid == unit.uuid);
            let obstacle =
                if has_job { Some(NotIdle::HasJob) } else { why_not_idle(unit, &sample, &own_cgroups(node_dir)) };
            match obstacle {
                Some(why) => gpus.others.push((unit, why)),
                None => gpus.idle.push(unit),
            }
        }
        Ok(gpus)
    }

    /// Returns whether one of the GPUs that `were_idle` now lacks the memory for the trial.
    fn has_filled(&self, were_idle: &[&GpuUnit]) -> bool {
        self.others.iter().any(|(gpu, why)| matches!(why, NotIdle::LacksMemory { .. }) && were_idle.contains(gpu))
    }
}

/// Returns why a GPU without a job cannot be tried, or `None` if it can.
fn why_not_idle(unit: &GpuUnit, sample: &GpuSample, own_cgroups: &[String]) -> Option<NotIdle> {
    // The program's context takes memory too.
    let needed_mib = 2 * program_mib(unit);
    match sample.free_mib {
        _ if sample.is_lost => Some(NotIdle::Lost),
        Some(free_mib) if free_mib < needed_mib => Some(NotIdle::LacksMemory { free_mib, needed_mib }),
        _ if sample.is_used_by_others(own_cgroups) => Some(NotIdle::UsedByOthers),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gpu_without_room_for_the_program_is_not_idle() {
        let unit = GpuUnit { memory_mib: Some(24_564), ..GpuUnit::default() };
        let rows = [
            (Some(15_000), false, None),
            (Some(2048), false, None),
            (Some(364), false, Some(NotIdle::LacksMemory { free_mib: 364, needed_mib: 2048 })),
            (None, false, None),
            (None, true, Some(NotIdle::Lost)),
        ];
        for (free_mib, is_lost, expected) in rows {
            let sample = GpuSample { is_lost, free_mib, ..GpuSample::default() };
            assert_eq!(why_not_idle(&unit, &sample, &[]), expected, "{sample:?}");
        }
    }
}
