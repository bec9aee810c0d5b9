//! Invariant: a job that needs its user's home directory never runs on a machine that is apart.

use super::Violation;
use crate::world::World;

/// Checks that every job with such a machine among its nodes is sealed.
pub(crate) fn has_only_sealed_jobs(world: &World) -> Result<(), Violation> {
    let state = &world.controller.state;
    for job in state.jobs().filter(|job| !job.spec.is_sealed()) {
        let mut nodes = job.run.iter().flat_map(|run| &run.allocs).filter_map(|alloc| state.node(alloc.node));
        if let Some(node) = nodes.find(|node| node.inventory.apart) {
            return Err(Violation::new(
                "a machine that is apart has only sealed jobs",
                format!("{} has {}", node.name, job.id),
            ));
        }
    }
    Ok(())
}
