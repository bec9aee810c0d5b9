//! A job that needs its home is never on a machine that is apart.

use super::Broken;
use crate::world::World;

/// All jobs that have such a node are sealed.
///
/// # Errors
/// One is not.
pub fn has_only_sealed_jobs(world: &World) -> Result<(), Broken> {
    let state = &world.controller.state;
    for job in state.jobs().filter(|job| !job.spec.is_sealed()) {
        let mut nodes = job.run.iter().flat_map(|run| &run.allocs).filter_map(|alloc| state.node(alloc.node));
        if let Some(node) = nodes.find(|node| node.inventory.apart) {
            return Err(Broken::new(
                "a machine that is apart has only sealed jobs",
                format!("{} has {}", node.name, job.id),
            ));
        }
    }
    Ok(())
}
