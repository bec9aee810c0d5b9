//! Invariant: the controller knows of every container that runs.
//!
//! The exception is a node that the controller has marked down, or that a job has released. Such a node must end its orphans soon after it is back
//! in contact.

use gpun_node::agent::Key;

use super::Violation;
use crate::{message::Ms, world::World};

/// How long a node that is in contact may take to end an attempt that is no longer desired.
const END_TIMEOUT: Ms = 20_000;

/// Checks that only nodes that were marked down have orphans, and that none keeps one for long while it is in contact.
pub(crate) fn only_for_a_while(world: &mut World) -> Result<(), Violation> {
    let orphans = find_orphans(world);
    world.witness.orphans.retain(|orphan, _| orphans.contains(orphan));
    for (at, key) in orphans {
        if !world.witness.given_up.contains_key(&at) {
            let how = format!("{key} runs on node {at}, which was never given up, and the controller does not know");
            return Err(Violation::new("the controller knows what runs", how));
        }
        let attached = world.is_attached(at);
        let since = world.witness.orphans.entry((at, key)).or_insert(world.now);
        // A node that is out of contact cannot learn that the attempt is unwanted, so that time does not count.
        if !attached {
            *since = world.now;
        }
        if world.now - *since > END_TIMEOUT {
            let how = format!("{key} still runs on node {at}, which is in contact and was told otherwise");
            return Err(Violation::new("what is not wanted ends", how));
        }
    }
    Ok(())
}

/// Returns the containers that the controller's state does not have on their node, each with the node's index.
fn find_orphans(world: &World) -> Vec<(usize, Key)> {
    let state = &world.controller.state;
    let mut orphans = Vec::new();
    for (at, node) in world.nodes.iter().enumerate() {
        let id = state.node_named(&node.name).map(|node| node.id);
        for key in node.processes.keys() {
            let known_attempt = id.and_then(|id| state.attempt_on(key.job, id));
            if known_attempt != Some(key.attempt) {
                orphans.push((at, *key));
            }
        }
    }
    orphans
}
