//! Metrics of each GPU that was found, and of each job on it. What a GPU does not tell has no line.

use gpun_core::{
    State,
    gpu::{Gpu, GpuUsage, Reading},
};

use super::Page;
use crate::leader::volatile::Volatile;

pub(super) fn all(page: &mut Page, state: &State, volatile: &Volatile) {
    let mut gpus = Vec::new();
    for node in state.nodes().filter(|node| !node.inventory.gpus.is_empty()) {
        let readings = volatile.readings_of(node);
        for (position, gpu) in (0..).zip(&node.inventory.gpus) {
            let labels = vec![("node", node.name.clone()), ("gpu", position.to_string()), ("uuid", gpu.uuid.clone())];
            let reading = readings.iter().find(|reading| reading.position == position);
            gpus.push((labels, gpu, reading.cloned().unwrap_or_default()));
        }
    }
    let bytes = |memory: gpun_core::MemoryMib| memory.0.saturating_mul(1 << 20);
    let mut of_gpu = |name: &str, help: &str, of: &dyn Fn(&Gpu, &Reading) -> Option<u64>| {
        page.labelled(name, help, gpus.iter().filter_map(|(labels, gpu, now)| Some((labels.clone(), of(gpu, now)?))));
    };
    of_gpu("gpunion_gpu_fault", "1 if no job gets it", &|gpu, _| Some(gpu.fault.is_some().into()));
    of_gpu("gpunion_gpu_memory_bytes", "Its memory", &|gpu, _| gpu.memory.map(bytes));
    of_gpu("gpunion_gpu_memory_used_bytes", "Memory in use, by anybody", &|_, now| now.memory.map(bytes));
    of_gpu("gpunion_gpu_utilisation_percent", "Utilisation, by anybody", &|_, now| now.percent.map(u64::from));
    of_gpu("gpunion_gpu_temperature_celsius", "Its temperature", &|_, now| now.celsius.map(u64::from));
    of_gpu("gpunion_gpu_power_watts", "The power that it draws", &|_, now| now.watts.map(u64::from));
    let mut of_job = |name: &str, help: &str, of: &dyn Fn(&GpuUsage) -> Option<u64>| {
        let jobs = gpus.iter().flat_map(|(labels, _, now)| now.jobs.iter().map(move |job| (labels, job)));
        // `job` is Prometheus's own label.
        let line = |(labels, (job, usage)): (&Vec<_>, &(gpun_core::JobId, GpuUsage))| {
            Some(([labels.clone(), vec![("job_id", job.to_string())]].concat(), of(usage)?))
        };
        page.labelled(name, help, jobs.filter_map(line));
    };
    of_job("gpunion_job_gpu_memory_bytes", "Memory of a GPU that a job uses", &|usage| Some(bytes(usage.memory)));
    of_job("gpunion_job_gpu_utilisation_percent", "Utilisation of a GPU by a job", &|usage| {
        usage.percent.map(u64::from)
    });
}
