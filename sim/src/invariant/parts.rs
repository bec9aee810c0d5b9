//! Invariant: no part of a job outlives the job for long.

use gpun_core::State;
use gpun_node::agent::Key;

use super::Violation;
use crate::{message::Ms, world::World};

/// How long a node that is in contact may take to end its part. SIGKILL follows SIGTERM after at most 20 seconds.
const END_TIMEOUT: Ms = 40_000;

/// The longest time that a simulated rank takes to answer a request.
const TRAINING_WAIT_MAX: Ms = 50_000;

/// Checks that every node that is in contact ends its part soon after the job was ordered to end.
pub(crate) fn end_with_their_job(world: &mut World) -> Result<(), Violation> {
    let state = &world.controller.state;
    let mut ending = Vec::new();
    for (at, node) in world.nodes.iter().enumerate() {
        ending.extend(node.processes.keys().filter(|key| is_ordered_to_end(state, key)).map(|key| (at, *key)));
    }
    world.witness.ending.retain(|part, _| ending.contains(part));
    for (at, key) in ending {
        let attached = world.is_attached(at);
        let since = world.witness.ending.entry((at, key)).or_insert(world.now);
        // A node that is out of contact cannot learn of the order, so that time does not count.
        if !attached {
            *since = world.now;
        }
        if world.now - *since > END_TIMEOUT + training_allowance(&world.controller.state, &key) {
            let how = format!("{key} still runs on node {at}, which is in contact, though the job was to end");
            return Err(Violation::new("all nodes end a job", how));
        }
    }
    Ok(())
}

/// Returns how long the parts of a departing job may continue to save their trainings.
fn training_allowance(state: &State, key: &Key) -> Ms {
    let job = state.job(key.job).filter(|job| job.spec.saves_training());
    if job.is_some_and(|job| job.is_departing()) { TRAINING_WAIT_MAX } else { 0 }
}

fn is_ordered_to_end(state: &State, key: &Key) -> bool {
    state.job(key.job).is_some_and(|job| job.attempt == key.attempt && job.end_order.is_some())
}
