//! Invariant: a job whose work a drain has cut short is not recorded as completed.

use gpun_core::{
    job::{Job, JobState},
    run::PartState,
};
use gpun_node::agent::Key;

use super::Violation;
use crate::world::World;

/// Checks the scripts that exited with 0 only because another node had ended its part.
///
/// Two cases are exempt: a node that was marked down before it could report the end, and a heterogeneous job.
pub(crate) fn leave_nothing_half_done(world: &World) -> Result<(), Violation> {
    let name = "a drain ends no job half done";
    let state = &world.controller.state;
    let history = world.controller.mirror.history().map_err(|how| Violation::new(name, how))?;
    let jobs: Vec<Job> = state.jobs().map(|job| (**job).clone()).chain(history).collect();
    for job in jobs.iter().filter(|job| job.state == JobState::Completed && job.het.is_none()) {
        let key = Key { job: job.id, attempt: job.attempt };
        let Some(drained) = world.witness.cut_short.get(&key) else { continue };
        let part = state.node_named(drained).and_then(|node| job.run.as_ref()?.part_on(node.id));
        if matches!(part, Some(PartState::Ended(_))) {
            return Err(Violation::new(name, format!("{key} has completed, though {drained} ended its part first")));
        }
    }
    Ok(())
}
