//! A running job gives up some of its nodes.
//!
//! They are free at once. A node kills what is no longer on its document, and starts nothing new until that is gone.

use std::collections::BTreeSet;

use crate::{NodeId, Refusal, State, command::JobChange, job::Job};

/// Keeps the nodes that the change names, or else as many of the first as it asks for. The request is cut down to match, since a
/// requeued job starts from it.
pub(super) fn shrink(state: &State, job: &mut Job, change: &JobChange) -> Result<(), Refusal> {
    let run = job.run.as_mut().filter(|_| job.end_order.is_none()).ok_or(Refusal::AlreadyDone)?;
    let has: Vec<NodeId> = run.allocs.iter().map(|alloc| alloc.node).collect();
    let (least, most) = (change.nodes_min.unwrap_or(0) as usize, change.nodes_max.or(change.nodes_min));
    let most = most.map_or(usize::MAX, |most| most as usize);
    if least > has.len() {
        return Err(Refusal::Grow);
    }
    let kept: BTreeSet<NodeId> = match &change.node_list {
        Some(names) => {
            let own: BTreeSet<NodeId> = has.iter().copied().collect();
            let id = |name: &String| {
                let id = state.node_named(name).map(|node| node.id).filter(|id| own.contains(id));
                id.ok_or_else(|| Refusal::UnknownNodeName { name: name.clone() })
            };
            names.iter().map(id).collect::<Result<_, _>>()?
        }
        None => has.iter().copied().take(most).collect(),
    };
    if !(least.max(1)..=most).contains(&kept.len()) {
        return Err(Refusal::NodeCount);
    }
    // The script runs on the first.
    if let Some(first) = has.first().filter(|first| !kept.contains(first)).and_then(|first| state.node(*first)) {
        return Err(Refusal::UnknownNodeName { name: first.name.clone() });
    }
    has.iter().rev().filter(|node| !kept.contains(node)).for_each(|node| run.leave(*node));
    let spec = job.spec.make_mut();
    (spec.nodes_min, spec.nodes_max) = (Some(kept.len() as u32), Some(kept.len() as u32));
    spec.ntasks = spec.ntasks.map(|_| run.allocs.iter().map(|alloc| alloc.tasks).sum());
    spec.node_list.retain(|name| state.node_named(name).is_some_and(|node| kept.contains(&node.id)));
    for total in &mut spec.gres_total {
        let lots = run.allocs.iter().flat_map(|alloc| &alloc.gres).filter(|lot| lot.name == total.name);
        let left: u64 = lots.map(|lot| lot.indexes.len()).sum();
        total.count = total.count.min(u32::try_from(left).unwrap_or(u32::MAX));
    }
    Ok(())
}

/// The nodes that a job had before a change, and not after it.
pub(super) fn given_up(before: &Job, after: &Job) -> Vec<NodeId> {
    let nodes = |job: &Job| job.run.iter().flat_map(|run| &run.allocs).map(|alloc| alloc.node).collect::<BTreeSet<_>>();
    nodes(before).difference(&nodes(after)).copied().collect()
}
