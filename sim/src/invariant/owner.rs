//! Invariant: an owner gets their machine back within the grace time that they gave, whatever else fails.

use gpun_node::agent::Eviction;

use super::Violation;
use crate::{message::Ms, node::SimNode, world::World};

/// How long a job may still exist after the grace, because a SIGKILL takes time and may have to be repeated.
const KILL_ALLOWANCE: Ms = 7_000;

/// Checks that no container is left on a machine whose owner has evicted the jobs, once the grace time is over.
pub(crate) fn has_his_machine(world: &World) -> Result<(), Violation> {
    let Some(node) = world.nodes.iter().find(|node| is_overdue(node, world.now)) else { return Ok(()) };
    let left: Vec<_> = node.processes.keys().collect();
    let how = format!("{left:?} are still on {}, {:?}", node.name, node.taken_back());
    Err(Violation::new("the owner has his machine", how))
}

fn is_overdue(node: &SimNode, now: Ms) -> bool {
    let Some((Some(eviction), since)) = node.taken_back() else { return false };
    let grace = match eviction {
        Eviction::Killed => 0,
        Eviction::Saved { within_s } => within_s * 1000,
    };
    node.daemon && now > since + grace + KILL_ALLOWANCE && !node.processes.is_empty()
}
