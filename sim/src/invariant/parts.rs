//! No part of a job outlives it for long.

use gpun_node::agent::Key;

use super::Broken;
use crate::{message::Ms, world::World};

/// How long a node in contact may take to end its part: SIGKILL comes 20 s after SIGTERM at the latest.
const WHILE: Ms = 40_000;

/// Every node in contact ends its part soon after the end of the job was ordered.
///
/// # Errors
/// One does not.
pub fn end_with_their_job(world: &mut World) -> Result<(), Broken> {
    let state = &world.controller.state;
    let ends = |key: &Key| state.job(key.job).is_some_and(|job| job.attempt == key.attempt && job.end_order.is_some());
    let mut ending = Vec::new();
    for (at, node) in world.nodes.iter().enumerate() {
        ending.extend(node.processes.keys().filter(|key| ends(key)).map(|key| (at, *key)));
    }
    world.witness.ending.retain(|part, _| ending.contains(part));
    for (at, key) in ending {
        let attached = world.is_attached(at);
        let since = world.witness.ending.entry((at, key)).or_insert(world.now);
        if !attached {
            *since = world.now;
        }
        if world.now - *since > WHILE {
            let how = format!("{key} still runs on node {at}, which is in contact, though the job was to end");
            return Err(Broken::new("all nodes end a job", how));
        }
    }
    Ok(())
}
