//! Invariant: replicas that applied the same log are equal, and the mirror holds the state.

use super::Violation;
use crate::world::World;

/// The number of log entries between two comparisons of the whole states.
const COMPARE_INTERVAL: u64 = 8;

/// Counts an entry and, every `COMPARE_INTERVAL` entries, checks that both replicas are equal.
pub fn agree(world: &mut World) -> Result<(), Violation> {
    world.witness.entries += 1;
    let name = "replicas agree";
    if !world.witness.entries.is_multiple_of(COMPARE_INTERVAL) {
        return Ok(());
    }
    if world.controller.state != world.controller.replica {
        return Err(Violation::new(name, "the states differ"));
    }
    Ok(())
}

/// Checks that the mirror and the second replica have the same fingerprint as the state in memory.
pub(crate) fn mirror_holds_the_state(world: &World) -> Result<(), Violation> {
    let name = "the mirror holds the state";
    let loaded = world.controller.mirror.load().map_err(|how| Violation::new(name, how))?;
    for (what, other) in [("the mirror", &loaded), ("the second replica", &world.controller.replica)] {
        if other.fingerprint() != world.controller.state.fingerprint() {
            return Err(Violation::new(name, format!("{what} differs from the state in memory")));
        }
    }
    Ok(())
}
