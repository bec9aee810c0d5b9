//! Invariant: the state passes its own check, and its time never runs backwards.

use super::Violation;
use crate::world::World;

/// Checks the state after a log entry.
pub(crate) fn holds(world: &mut World) -> Result<(), Violation> {
    let state = &world.controller.state;
    state.check().map_err(|how| Violation::new("the state is sound", how.to_string()))?;
    // Unlike the state's wall time, this count is not affected when a wrong clock is set back.
    let now = state.count_of_time();
    if now < world.witness.latest {
        return Err(Violation::new("time runs forwards", format!("{now:?} after {:?}", world.witness.latest)));
    }
    world.witness.latest = now;
    Ok(())
}
