//! Invariant: at most one attempt of a job is running, because a node that may have been marked down freezes its jobs.

use std::collections::BTreeMap;

use gpun_core::JobId;

use super::Violation;
use crate::world::World;

/// Checks that no two attempts of a job run at the same time. Nodes without a daemon are exempt, as they cannot freeze
/// anything.
pub(crate) fn only_one(world: &World) -> Result<(), Violation> {
    let mut live: BTreeMap<JobId, (usize, u32)> = BTreeMap::new();
    for (at, node) in world.nodes.iter().enumerate().filter(|(_, node)| node.daemon) {
        for (key, _) in node.processes.iter().filter(|(_, process)| process.is_live(world.now)) {
            if let Some((other, attempt)) = live.insert(key.job, (at, key.attempt.0))
                && attempt != key.attempt.0
            {
                let how = format!("{key} runs on node {at}, and attempt {attempt} on node {other}");
                return Err(Violation::new("never two live runs", how));
            }
        }
    }
    Ok(())
}
