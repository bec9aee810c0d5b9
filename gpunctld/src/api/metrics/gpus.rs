//! Metrics of each detected GPU, and of each job on it. A value that a GPU does not report has no line.

use gpun_core::{
    MemoryMib, State,
    gpu::{Gpu, GpuReading, GpuUsage},
    settings::PrivateData,
};

use super::{
    is_private,
    page::{Labels, MetricsPage},
};
use crate::leader::volatile::VolatileState;

/// A GPU with its latest reading, which is empty if its node has sent none.
struct GpuSample<'a> {
    labels: Labels<'static>,
    gpu: &'a Gpu,
    reading: GpuReading,
}

/// Each metric of a GPU: its name, its help text and its value.
const GPU_METRICS: [(&str, &str, fn(&Gpu, &GpuReading) -> Option<u64>); 6] = [
    ("gpunion_gpu_fault", "1 if the GPU is out of service", |gpu, _| Some(gpu.fault.is_some().into())),
    ("gpunion_gpu_memory_bytes", "Total memory of the GPU", |gpu, _| gpu.memory.map(bytes)),
    ("gpunion_gpu_memory_used_bytes", "Memory in use by all processes", |_, reading| reading.memory.map(bytes)),
    ("gpunion_gpu_utilisation_percent", "Utilisation by all processes", |_, reading| reading.percent.map(u64::from)),
    ("gpunion_gpu_temperature_celsius", "Temperature of the GPU", |_, reading| reading.celsius.map(u64::from)),
    ("gpunion_gpu_power_watts", "Power draw of the GPU", |_, reading| reading.watts.map(u64::from)),
];

/// Each metric of a job on a GPU: its name, its help text and its value.
const JOB_METRICS: [(&str, &str, fn(&GpuUsage) -> Option<u64>); 2] = [
    ("gpunion_job_gpu_memory_bytes", "Memory of a GPU that a job uses", |usage| Some(bytes(usage.memory))),
    ("gpunion_job_gpu_utilisation_percent", "Utilisation of a GPU by a job", |usage| usage.percent.map(u64::from)),
];

pub(super) fn write_gpus(page: &mut MetricsPage, state: &State, volatile: &VolatileState) {
    if is_private(state, &[PrivateData::Nodes]) {
        return;
    }
    let samples = collect_samples(state, volatile);
    for (name, help, value_of) in GPU_METRICS {
        let mut lines = Vec::new();
        for sample in &samples {
            if let Some(value) = value_of(sample.gpu, &sample.reading) {
                lines.push((sample.labels.clone(), value));
            }
        }
        page.gauges_with_labels(name, help, lines);
    }
    if is_private(state, &[PrivateData::Jobs]) {
        return;
    }
    for (name, help, value_of) in JOB_METRICS {
        let mut lines = Vec::new();
        for sample in &samples {
            for (job, usage) in &sample.reading.jobs {
                let Some(value) = value_of(usage) else { continue };
                let mut labels = sample.labels.clone();
                // Prometheus uses the label `job` itself.
                labels.push(("job_id", job.to_string()));
                lines.push((labels, value));
            }
        }
        page.gauges_with_labels(name, help, lines);
    }
}

fn collect_samples<'a>(state: &'a State, volatile: &VolatileState) -> Vec<GpuSample<'a>> {
    let mut samples = Vec::new();
    for node in state.nodes().filter(|node| !node.inventory.gpus.is_empty()) {
        let readings = volatile.readings_of(node);
        for (position, gpu) in (0..).zip(&node.inventory.gpus) {
            let labels = vec![("node", node.name.clone()), ("gpu", position.to_string()), ("uuid", gpu.uuid.clone())];
            let reading = readings.iter().find(|reading| reading.position == position);
            samples.push(GpuSample { labels, gpu, reading: reading.cloned().unwrap_or_default() });
        }
    }
    samples
}

fn bytes(memory: MemoryMib) -> u64 {
    memory.0.saturating_mul(1 << 20)
}
