//! Invariant: an allocation ends soon after its client, and every step leaves a record.

use super::Violation;
use crate::{message::Ms, world::World};

/// How long the controller may take to end an allocation whose client has died. It waits a minute for a client that has
/// never called, and needs some seconds until its next check.
const END_TIMEOUT: Ms = 70_000;

/// Checks that no allocation outlives its client by more than `END_TIMEOUT`. A restart of the controller resets the
/// count.
pub(crate) fn end_their_allocations(world: &World) -> Result<(), Violation> {
    for (job, client) in &world.clients {
        let is_open = world.controller.state.job(*job).is_some_and(|job| job.needs_client());
        let Some(gone) = client.gone else { continue };
        if is_open && world.controller.up && world.now > gone.max(world.controller.up_since) + END_TIMEOUT {
            return Err(Violation::new(
                "an allocation ends with its client",
                format!("{job} lost its client at {gone} ms"),
            ));
        }
    }
    Ok(())
}

/// Checks that there are as many step records as steps were created.
pub(crate) fn steps_are_remembered(world: &World) -> Result<(), Violation> {
    let made = world.steps_made.len();
    let kept = world.controller.mirror.step_records();
    if made == kept {
        Ok(())
    } else {
        Err(Violation::new("steps are remembered", format!("{made} were made, {kept} are known")))
    }
}
