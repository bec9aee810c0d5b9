//! Lets a running job give up some of its nodes.
//!
//! The nodes are free at once. That is safe because a node kills what is no longer in its desired document, and starts
//! nothing new until those processes have exited.

use std::collections::BTreeSet;

use crate::{NodeId, Refusal, State, command::JobChange, job::Job, run::Run, spec::JobSpec};

/// Removes from a running job the nodes that a change does not keep.
pub(super) fn shrink(state: &State, job: &mut Job, change: &JobChange) -> Result<(), Refusal> {
    if job.end_order.is_some() {
        return Err(Refusal::AlreadyDone);
    }
    let run = job.run.as_mut().ok_or(Refusal::AlreadyDone)?;
    let current: Vec<NodeId> = run.allocs.iter().map(|alloc| alloc.node).collect();
    let kept = nodes_to_keep(state, &current, change)?;
    for node in current.iter().rev() {
        if !kept.contains(node) {
            run.remove_node(*node);
        }
    }
    shrink_request(state, job.spec.make_mut(), run, &kept);
    Ok(())
}

/// Returns the nodes that the change names, or else as many of the first `current` nodes as it asks for.
fn nodes_to_keep(state: &State, current: &[NodeId], change: &JobChange) -> Result<BTreeSet<NodeId>, Refusal> {
    let min = change.nodes_min.unwrap_or(0) as usize;
    let max = change.nodes_max.or(change.nodes_min).map_or(usize::MAX, |max| max as usize);
    if min > current.len() {
        return Err(Refusal::Grow);
    }
    let kept = match &change.node_list {
        Some(names) => find_named_nodes(state, current, names)?,
        None => current.iter().copied().take(max).collect(),
    };
    if !(min.max(1)..=max).contains(&kept.len()) {
        return Err(Refusal::NodeCount);
    }
    // The first node runs the script, so it has to stay.
    if let Some(first) = current.first()
        && !kept.contains(first)
        && let Some(node) = state.node(*first)
    {
        return Err(Refusal::UnknownNodeName { name: node.name.clone() });
    }
    Ok(kept)
}

/// Resolves node names, and refuses one that is not among the `current` nodes.
fn find_named_nodes(state: &State, current: &[NodeId], names: &[String]) -> Result<BTreeSet<NodeId>, Refusal> {
    let current: BTreeSet<NodeId> = current.iter().copied().collect();
    let mut found = BTreeSet::new();
    for name in names {
        match state.node_named(name) {
            Some(node) if current.contains(&node.id) => found.insert(node.id),
            _ => return Err(Refusal::UnknownNodeName { name: name.clone() }),
        };
    }
    Ok(found)
}

/// Reduces a request to what its run has left, because a requeued job starts from the request.
fn shrink_request(state: &State, spec: &mut JobSpec, run: &Run, kept: &BTreeSet<NodeId>) {
    spec.nodes_min = Some(kept.len() as u32);
    spec.nodes_max = spec.nodes_min;
    if let Some(ntasks) = &mut spec.ntasks {
        *ntasks = run.allocs.iter().map(|alloc| alloc.tasks).sum();
    }
    spec.node_list.retain(|name| state.node_named(name).is_some_and(|node| kept.contains(&node.id)));
    for total in &mut spec.gres_total {
        let held = run.allocs.iter().flat_map(|alloc| &alloc.gres).filter(|gres| gres.name == total.name);
        let left: u64 = held.map(|gres| gres.indexes.len()).sum();
        total.count = total.count.min(u32::try_from(left).unwrap_or(u32::MAX));
    }
}

/// Returns the nodes that a job had before a change and does not have after it.
pub(super) fn nodes_given_up(before: &Job, after: &Job) -> Vec<NodeId> {
    node_set(before).difference(&node_set(after)).copied().collect()
}

fn node_set(job: &Job) -> BTreeSet<NodeId> {
    job.run.iter().flat_map(|run| &run.allocs).map(|alloc| alloc.node).collect()
}
