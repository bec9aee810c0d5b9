//! Invariant: an attempt's script is started at most once, and so is its container on each of its other nodes.

use super::Violation;
use crate::world::World;

/// Collects the nodes' new launches, and checks that none repeats an earlier one.
pub fn once(world: &mut World) -> Result<(), Violation> {
    for (at, node) in world.nodes.iter_mut().enumerate() {
        for (key, held) in node.launched.drain(..) {
            if let Some(before) = world.witness.launched.insert((key, held), at) {
                let how = format!("{key} was started on node {before} and again on node {at}");
                return Err(Violation::new("an attempt is started once", how));
            }
        }
    }
    Ok(())
}
