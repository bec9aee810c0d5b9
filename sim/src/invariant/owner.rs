//! An owner has his machine back in the time that he gave, whatever else breaks, and no job reads another's checkpoint.

use gpun_node::agent::Eviction;

use super::Broken;
use crate::{message::Ms, node::SimNode, world::World};

/// How long a job may still exist after the grace, because a SIGKILL takes time and may have to be repeated.
const MORE: Ms = 7_000;

/// Nothing is left of the guests on a machine whose owner sent them away, once their time is over.
///
/// # Errors
/// Something is.
pub fn has_his_machine(world: &World) -> Result<(), Broken> {
    let late = |node: &&SimNode| {
        let Some((leave, since)) = node.taken_back() else { return false };
        let within = match leave {
            None => return false,
            Some(Eviction::Killed) => 0,
            Some(Eviction::Saved { within_s }) => within_s * 1000,
        };
        node.daemon && world.now > since + within + MORE && !node.processes.is_empty()
    };
    match world.nodes.iter().find(late) {
        Some(node) => {
            let (left, word) = (node.processes.keys().collect::<Vec<_>>(), node.taken_back());
            Err(Broken::new("the owner has his machine", format!("{left:?} are still on {}, {word:?}", node.name)))
        }
        None => Ok(()),
    }
}
