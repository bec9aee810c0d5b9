//! Divides a GPU's load and power among its jobs and its owner's programs, without I/O.
//!
//! Both are divided by the load that the driver reports for each process. If nobody has any, the jobs that hold the GPU
//! share them equally, and without a job they are the owner's. Energy is the sampled power times the time since the
//! last sample, so it needs no counter, which many cards lack and a reload of the driver resets.

use gpun_core::gpu_use::GpuUse;

use super::account::job_share;
use super::sample::GpuSample;

/// A job that has the GPU, whole or in shards.
pub(super) struct GpuHolder<'a> {
    pub job_id: u32,
    pub pids: &'a [i32],
    pub is_guest: bool,
}

/// The use of one GPU between two samples.
pub(super) struct SplitUse {
    pub used: GpuUse,
    /// Each holder's id and millijoules. It is empty if the GPU does not report its power.
    pub jobs_mj: Vec<(u32, u64)>,
}

pub(super) fn split(sample: &GpuSample, holders: &[GpuHolder<'_>], elapsed_ms: u64) -> SplitUse {
    let mut weights: Vec<u64> =
        holders.iter().map(|holder| job_share(sample, holder.pids).percent.unwrap_or(0).into()).collect();
    let others_weight = load_of_others(sample, holders);
    if others_weight == 0 && weights.iter().all(|weight| *weight == 0) {
        weights.fill(1);
    }
    let all_weight = (weights.iter().sum::<u64>() + others_weight).max(1);
    let weighted = holders.iter().zip(weights);
    let guests_weight: u64 = weighted.clone().filter(|(holder, _)| holder.is_guest).map(|(_, weight)| weight).sum();

    let mut used = GpuUse::default();
    let mut jobs_mj = Vec::new();
    if let Some(percent) = sample.percent {
        let busy_ms = elapsed_ms * u64::from(percent.min(100)) / 100;
        used.measured_ms = elapsed_ms;
        used.guests_ms = busy_ms * guests_weight / all_weight;
        used.owners_ms = busy_ms - used.guests_ms;
    }
    if let Some(watts) = sample.watts {
        used.metered_ms = elapsed_ms;
        used.energy_mj = elapsed_ms * u64::from(watts);
        used.guests_mj = used.energy_mj * guests_weight / all_weight;
        jobs_mj.extend(weighted.map(|(holder, weight)| (holder.job_id, used.energy_mj * weight / all_weight)));
    }
    SplitUse { used, jobs_mj }
}

/// Returns the load of the processes outside of the jobs. One that computes with an unknown load weighs as much as such
/// a job does.
fn load_of_others(sample: &GpuSample, holders: &[GpuHolder<'_>]) -> u64 {
    let mut load = 0;
    for (pid, process) in sample.processes.iter().flatten() {
        if !holders.iter().any(|holder| holder.pids.contains(pid)) {
            let assumed = if process.draws { None } else { sample.percent };
            load += u64::from(process.percent.or(assumed).unwrap_or(0));
        }
    }
    load.min(100)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gpu::sample::GpuProcess;

    fn sample(percent: Option<u32>, loads: &[(i32, Option<u32>)]) -> GpuSample {
        let processes = loads.iter().map(|&(pid, percent)| (pid, GpuProcess { percent, ..GpuProcess::default() }));
        GpuSample { percent, watts: Some(60), processes: Some(processes.collect()), ..GpuSample::default() }
    }

    #[test]
    fn load_and_energy_go_to_those_who_cause_them() {
        // Process 1 is a guest's, 2 is in a job of the machine's lab, and 3 is outside of the jobs.
        let holders =
            [GpuHolder { job_id: 1, pids: &[1], is_guest: true }, GpuHolder { job_id: 2, pids: &[2], is_guest: false }];
        // Each row expects the milliseconds of owners, guests and idleness, and the joules of each job.
        let rows = [
            ("drained", sample(Some(40), &[]), 0, [400, 0, 600], vec![]),
            ("the driver's figures differ", sample(Some(90), &[(1, Some(70))]), 1, [0, 900, 100], vec![60]),
            ("beside the owner", sample(Some(90), &[(1, Some(60)), (3, Some(30))]), 1, [300, 600, 100], vec![40]),
            ("shards", sample(Some(80), &[(1, Some(20)), (2, Some(60))]), 2, [600, 200, 200], vec![15, 45]),
            ("idle shards", sample(Some(0), &[]), 2, [0, 0, 1000], vec![30, 30]),
            ("no loads by process", sample(Some(80), &[(1, None), (3, None)]), 1, [400, 400, 200], vec![30]),
            ("AMD", GpuSample { processes: None, ..sample(Some(50), &[]) }, 1, [0, 500, 500], vec![60]),
            ("MIG", sample(None, &[(1, None)]), 1, [0, 0, 0], vec![60]),
            ("no power", GpuSample { watts: None, ..sample(Some(50), &[]) }, 1, [0, 500, 500], vec![]),
        ];
        for (case, sample, jobs, times, joules) in rows {
            let SplitUse { used, jobs_mj } = split(&sample, &holders[..jobs], 1000);
            assert_eq!([used.owners_ms, used.guests_ms, used.idle_ms()], times, "{case}");
            assert_eq!(jobs_mj.iter().map(|(_, mj)| mj / 1000).collect::<Vec<_>>(), joules, "{case}");
            assert_eq!(used.metered_ms > 0, sample.watts.is_some(), "{case}");
        }
    }
}
