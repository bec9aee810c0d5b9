//! Records the measured use of machines' GPUs, and the energy of jobs. See [`crate::gpu_use`].

use super::Applier;
use crate::{
    NodeId, Refusal,
    command::JobReport,
    gpu_use::{Day, GpuUseByDay, GpuUseRecord, WATTS_MAX, sum_energy},
    job::Job,
    mirror::{Table, encode},
};

impl Applier<'_> {
    /// Stores a node's totals, and returns the number of their days.
    pub(super) fn record_gpu_use(&mut self, node: NodeId, reported: &GpuUseByDay) -> Result<u32, Refusal> {
        let node = self.state.node(node).ok_or(Refusal::StaleReport)?;
        let days = self.state.plausible_gpu_use(node, reported, self.now);
        for (day, used) in &days {
            let record = GpuUseRecord { lab: node.inventory.lab.clone(), used: *used };
            self.mirror.put(Table::GpuUse, &day.key(&node.name), encode(&record));
        }
        Ok(days.len() as u32)
    }

    /// Deletes records, and returns how many were named.
    pub(super) fn forget_gpu_use(&mut self, records: &[(Day, String)]) -> u32 {
        for (day, machine) in records {
            self.mirror.delete(Table::GpuUse, &day.key(machine));
        }
        u32::try_from(records.len()).unwrap_or(u32::MAX)
    }

    /// Cuts the energy in a report to what the job's GPUs on that node can have drawn.
    pub(super) fn bound_energy(&self, node: NodeId, report: &mut JobReport) {
        let job = report.job;
        if let Some(usage) = report.usage_mut()
            && let Some(energy_j) = &mut usage.energy_j
            && let Some(run) = self.state.job(job).and_then(|job| job.run.as_ref())
            && let Some(alloc) = run.allocs.iter().find(|alloc| alloc.node == node)
            && let Some(node) = self.state.node(node)
        {
            let watts = node.inventory.gpus_used(&alloc.gres).len() * WATTS_MAX;
            *energy_j = watts.saturating_mul(self.now.since_s(run.placed) + 1).min(*energy_j);
        }
    }

    /// Updates [`Job::earlier_energy_j`] after a change of the job. `ran` is the job before it, if it had a run.
    pub(super) fn carry_energy(&self, job: &mut Job, ran: Option<&Job>) {
        if job.moved.is_none() {
            job.earlier_energy_j = None;
        } else if job.run.is_none()
            && let Some(run) = self.ended_attempt.as_deref().or(ran).and_then(|ran| ran.run.as_ref())
        {
            job.earlier_energy_j = sum_energy([job.earlier_energy_j, run.energy_j()]);
        }
    }
}
