//! Takes the size of a step from the job that `srun` requests for it, or from the list of an arbitrary distribution.

use super::{
    srun::{COMMAND, Options},
    variables::GivenOptions,
};
use crate::{
    option::ValueError,
    submit::{hosts::NODES_WITH_ARBITRARY, size::Purpose},
};

/// Derives the size of a new allocation, all of whose tasks belong to the step. Returns the warnings.
pub(super) fn of_allocation(options: &mut Options) -> Result<String, ValueError> {
    let warning = options.job.finish(COMMAND.program, Purpose::Step)?;
    options.ntasks = options.job.spec.ntasks;
    options.cpus_per_task = options.job.spec.cpus_per_task;
    if options.job.hosts.is_arbitrary && !options.job.has_unread_node_file() {
        options.task_hosts = options.job.assign_tasks_to_hosts(None)?;
    }
    Ok(warning)
}

/// Sizes a step of an existing job if its distribution is arbitrary: one task for each entry of its list of nodes.
pub(super) fn of_arbitrary_step(
    options: &mut Options,
    given: &GivenOptions<'_>,
    env: &dyn Fn(&str) -> Option<String>,
) -> Result<(), ValueError> {
    if !options.job.hosts.is_arbitrary || given.has("external-launcher") {
        return Ok(());
    }
    if given.has("nodes") {
        // A step with a size of its own is not bound by the distribution that it inherits from its job.
        let is_inherited = !given.has("distribution");
        return if is_inherited { Ok(()) } else { Err(ValueError::Plain(NODES_WITH_ARBITRARY.to_owned())) };
    }
    options.job.inherit_arbitrary_list(env);
    let tasks = if given.has("ntasks") { options.ntasks } else { options.pty.then_some(1) };
    options.task_hosts = options.job.assign_tasks_to_hosts(tasks)?;
    options.ntasks = Some(options.task_hosts.len() as u32);
    options.nodes = Some(options.job.spec.node_list.len() as u32);
    options.nodes_max = None;
    options.job.spec.ntasks_per_node = None;
    Ok(())
}
