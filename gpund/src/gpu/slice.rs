//! Holds a job to its slices of GPU memory (ADR 0053).
//!
//! Before each start and restore, the driver is asked to refuse allocations beyond a slice. Whatever it answers, the
//! monitor compares each sample with the slices, and ends a job that has more. Only memory that the driver lists for
//! the job's own processes counts, so no job is ended for what a neighbour holds.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use gpun_proto::pb;

use super::nvidia;
use super::sample::GpuSample;
use crate::launch::entry::JobEntry;
use crate::launch::folder::{JobDir, read_json, write_json};
use crate::launch::gpus::{GpuKind, GpuSet};
use crate::launch::spec::LaunchSpec;
use crate::sys::cgroup::Cgroups;
use crate::sys::{Linux, cuda};

/// How long the driver may delay a start.
const DRIVER_TIMEOUT_S: u32 = 20;

/// Returns [`crate::launch::spec::Limits::gpu_slices`] for a launch on a node that offers these GPUs.
pub(crate) fn of_launch(offered: &GpuSet, limits: &pb::Limits) -> BTreeMap<String, u64> {
    let mut slices = BTreeMap::new();
    for slice in &limits.gpu_slices {
        if let Some(unit) = offered.units.get(slice.position as usize) {
            let mib = if unit.is_unified { slice.memory_mib.min(limits.memory_mib) } else { slice.memory_mib };
            slices.insert(unit.uuid.clone(), mib);
        }
    }
    slices
}

fn answer_file(dir: &JobDir) -> PathBuf {
    dir.entry(JobEntry::GpuLimit)
}

/// Asks the driver to limit a job that is about to start, and records the answer. Runs in a child of the supervisor.
pub(super) fn run_limit(dir: &JobDir) -> io::Result<()> {
    nix::unistd::alarm::set(DRIVER_TIMEOUT_S);
    let answer = set_limits(&dir.read_launch()?).map_err(|error| error.to_string());
    if let Err(why) = &answer {
        tracing::info!(why, "the driver does not limit the job's GPU memory; leaving that to the monitor");
    }
    write_json(&answer_file(dir), &answer, false)
}

fn set_limits(spec: &LaunchSpec) -> io::Result<()> {
    let Some(given) = &spec.gpus else { return Ok(()) };
    if spec.gpu_slices().any(|(unit, _)| unit.is_unified || matches!(unit.sort, GpuKind::Mig | GpuKind::Amd)) {
        return Err(io::Error::other("it has none for this kind of GPU"));
    }
    let cgroup = Cgroups::detect(&Linux)?.create_for_device_limits(&Linux, &spec.cgroup())?;
    let nvml = nvidia::load_nvml(&given.found.root).map_err(nvidia::explain)?;
    for (unit, mib) in spec.gpu_slices() {
        let gpu = nvidia::device_by_uuid(&nvml, &unit.uuid).map_err(io::Error::other)?;
        cuda::limit_memory(&given.found.root, &gpu, &cgroup, mib.saturating_mul(1 << 20))?;
    }
    Ok(())
}

/// Returns whether the driver has accepted a job's limits, or else why not.
pub(crate) fn read_drivers_answer(dir: &JobDir) -> Result<(), String> {
    read_json(&answer_file(dir)).unwrap_or_else(|_| Err("it did not answer".to_owned()))
}

/// Returns the MiB that the driver lists for these processes.
pub(crate) fn listed_mib(sample: &GpuSample, pids: &[i32]) -> u64 {
    // A process that changes its cgroup while the pids are read can be among them twice.
    let own = sample.processes.iter().flatten().filter(|(pid, _)| pids.contains(pid));
    own.filter_map(|(_, process)| process.bytes).fold(0, u64::saturating_add) >> 20
}

/// The memory of a job's processes, without that on GPUs and without what the kernel can reclaim.
#[derive(Clone, Copy)]
pub(super) struct HostMemory {
    used_mib: u64,
    limit_mib: u64,
}

impl HostMemory {
    /// The limit is the kernel's and not the launch's, because it is raised while a checkpoint copies GPU memory.
    pub(super) fn read(cgroups: &Cgroups, group: &str) -> Option<Self> {
        let (_, limit) = cgroups.memory_limits(&Linux, group).into_iter().find(|(name, _)| name == group)?;
        Some(Self { limit_mib: limit >> 20, used_mib: cgroups.anonymous_bytes(&Linux, group) >> 20 })
    }
}

/// Returns why a job with `gpu_mib` on a GPU must end, if it must. `host` is given for a unified GPU.
pub(super) fn excess(gpu_mib: u64, slice_mib: u64, host: Option<HostMemory>) -> Option<String> {
    if gpu_mib > slice_mib {
        return Some(format!(
            "it used {gpu_mib}M of GPU memory, but its slice is {slice_mib}M (ask for at least --vram={gpu_mib}M)"
        ));
    }
    let HostMemory { used_mib, limit_mib } = host?;
    (gpu_mib > 0 && used_mib.saturating_add(gpu_mib) > limit_mib).then(|| {
        format!(
            "its GPU uses the node's memory, and it took more than its {limit_mib}M (ask for at least \
             --mem={used_mib}M and --vram={gpu_mib}M)"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gpu::sample::GpuProcess;

    #[test]
    fn only_what_is_listed_for_the_jobs_processes_counts() {
        let process = |mib: Option<u64>| GpuProcess { bytes: mib.map(|mib| mib << 20), ..GpuProcess::default() };
        let processes = Some([(1, process(Some(500))), (2, process(Some(30))), (3, process(None))].into());
        let sample = GpuSample { used_mib: Some(900), processes, ..GpuSample::default() };
        let rows: [(&[i32], u64); 4] = [(&[1, 2], 530), (&[2, 2, 4], 30), (&[2, 3], 30), (&[3], 0)];
        for (pids, expected) in rows {
            assert_eq!(listed_mib(&sample, pids), expected, "{pids:?}");
        }
        assert_eq!(listed_mib(&GpuSample { processes: None, ..sample }, &[1]), 0);
    }

    #[test]
    fn a_job_beyond_its_memory_is_told_what_to_ask_for() {
        let rows = [
            (100, None, None),
            (101, None, Some("--vram=101M")),
            (100, Some(50), None),
            (100, Some(51), Some("--mem=51M and --vram=100M")),
            (0, Some(151), None),
        ];
        for (gpu_mib, host_mib, expected) in rows {
            let reason = excess(gpu_mib, 100, host_mib.map(|used_mib| HostMemory { used_mib, limit_mib: 150 }));
            assert_eq!(reason.as_ref().and_then(|text| text.split("at least ").nth(1)?.strip_suffix(')')), expected);
        }
    }
}
