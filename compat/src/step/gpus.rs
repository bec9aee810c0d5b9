//! Derives the tasks, CPUs and binding of a step in an existing job from its options for GPUs.

use gpun_core::layout::GPU;

use super::{srun::Options, variables::GivenOptions};
use crate::submit::size::{count_gpus, tasks_for_gpus};

/// Completes the options of a step. The job's own options for GPUs have shaped its variables already, so they count
/// only beside one of the step's.
pub(super) fn finish(options: &mut Options, given: &GivenOptions<'_>) {
    if given.has_gpus_per_task() {
        // The tasks decide how many GPUs the step has.
        options.job.spec.gres_total.retain(|request| request.name != GPU);
    } else if options.gres_said || given.has("ntasks-per-gpu") {
        apply_tasks_per_gpu(options, given);
    }
    let per_task = count_gpus(&options.job.spec.gres_per_task);
    if given.has_gpus_per_task() && per_task > 0 {
        options.job.spec.tres_bind.get_or_insert_with(|| format!("gres/gpu:per_task:{per_task}"));
    }
    if !given.has_cpus_per_task() && (given.has("cpus-per-gpu") || given.has("gpus")) {
        apply_cpus_per_gpu(options);
    }
}

fn apply_tasks_per_gpu(options: &mut Options, given: &GivenOptions<'_>) {
    let spec = &mut options.job.spec;
    let Some(each) = spec.ntasks_per_gpu else { return };
    spec.tres_bind.get_or_insert_with(|| format!("gres/gpu:single:{each}"));
    if !given.has("ntasks")
        && !options.pty
        && let Some(tasks) = tasks_for_gpus(spec)
    {
        options.ntasks = Some(tasks);
    }
}

/// Divides the CPUs of the step's GPUs among its tasks.
fn apply_cpus_per_gpu(options: &mut Options) {
    let spec = &options.job.spec;
    let Some(cpus_per_gpu) = spec.cpus_per_gpu else { return };
    let nodes = options.nodes.unwrap_or(1);
    let tasks = options.ntasks.unwrap_or(nodes.saturating_mul(spec.ntasks_per_node.unwrap_or(1))).max(1);
    let gpus = count_gpus(&spec.gres_total)
        .max(count_gpus(&spec.gres).saturating_mul(nodes.min(tasks)))
        .max(count_gpus(&spec.gres_per_task).saturating_mul(tasks));
    if gpus > 0 {
        options.cpus_for_gpus = Some((gpus.saturating_mul(cpus_per_gpu) / tasks).max(1));
        options.cpus_per_task = None;
        options.ntasks = Some(tasks);
        options.exact = true;
    }
}
