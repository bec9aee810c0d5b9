//! Nodes' streams: what each node was sent, and when it was last heard.

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::{
    Attempt, Command, JobId, NodeId, Shared, State,
    desired::{Desired, desired},
    node::Node,
    run::Part,
};

use crate::{Act, StreamId};

/// All nodes, as far as this leader has heard of them.
#[derive(Debug, Default)]
pub(crate) struct Nodes {
    streams: BTreeMap<NodeId, Stream>,
    /// When each was last heard, on whichever stream.
    heard_ms: BTreeMap<NodeId, u64>,
    /// Nodes as of the last dispatch: one that is unchanged needs no new document.
    seen: BTreeMap<NodeId, Shared<Node>>,
    started_ms: u64,
}

#[derive(Debug)]
struct Stream {
    id: StreamId,
    sent: Option<Desired>,
    /// Launches that went over this stream.
    carried: BTreeSet<(JobId, Attempt)>,
}

impl Nodes {
    pub fn new(started_ms: u64) -> Self {
        Self { started_ms, ..Self::default() }
    }

    /// True if that is the node's present stream.
    pub fn has(&self, node: NodeId, stream: StreamId) -> bool {
        self.streams.get(&node).is_some_and(|have| have.id == stream)
    }

    pub fn attach(&mut self, node: NodeId, id: StreamId, now_ms: u64) -> bool {
        if self.streams.get(&node).is_some_and(|have| have.id > id) {
            return false;
        }
        self.streams.insert(node, Stream { id, sent: None, carried: BTreeSet::new() });
        self.hear(node, now_ms);
        true
    }

    pub fn detach(&mut self, node: NodeId, stream: StreamId) {
        if self.has(node, stream) {
            self.streams.remove(&node);
        }
    }

    pub fn hear(&mut self, node: NodeId, now_ms: u64) {
        self.heard_ms.insert(node, now_ms);
    }

    /// Documents for the nodes on which something changed.
    pub fn dispatch_changed(&mut self, state: &State) -> Vec<Act> {
        let changed = |id: &NodeId| {
            let node = state.node(*id)?;
            let is_new = self.seen.get(id).is_none_or(|seen| !seen.is_same(node));
            is_new.then(|| (*id, node.clone()))
        };
        let changed: Vec<_> = self.streams.keys().filter_map(changed).collect();
        let ids: Vec<NodeId> = changed.iter().map(|(id, _)| *id).collect();
        self.seen.extend(changed);
        ids.into_iter().filter_map(|id| self.dispatch(state, id)).collect()
    }

    /// A node's document, if it differs from what was sent last, with the launches of its parts that its stream has not carried.
    pub fn dispatch(&mut self, state: &State, node: NodeId) -> Option<Act> {
        let stream = self.streams.get_mut(&node)?;
        let document = desired(state, node);
        let times = |document: &Desired| (document.kill_wait_s, document.node_down_s);
        let same = |sent: &Desired| {
            sent.jobs == document.jobs && sent.porters == document.porters && times(sent) == times(&document)
        };
        if stream.sent.as_ref().is_some_and(same) {
            return None;
        }
        let mut launches = Vec::new();
        for wanted in document.jobs.iter().filter(|wanted| wanted.end.is_none()) {
            let run = state.job(wanted.job).and_then(|job| job.run.as_ref());
            let part = run.and_then(|run| run.part_on(node));
            let waits = matches!(part, Some(Part::Assigned | Part::Launching { .. }));
            if waits && stream.carried.insert((wanted.job, wanted.attempt)) {
                launches.push((wanted.job, wanted.attempt));
            }
        }
        stream.carried.retain(|(job, attempt)| {
            state.job(*job).is_some_and(|job| job.attempt == *attempt && job.holds_resources())
        });
        stream.sent = Some(document.clone());
        Some(Act::Send { node, stream: stream.id, document: Box::new(document), launches })
    }

    /// Gives up who was silent for too long, and takes back who speaks again.
    pub fn look_after(&self, state: &State, now_ms: u64) -> Vec<Act> {
        let silent_ms = match state.settings().node_down_s {
            0 => u64::MAX,
            seconds => seconds.saturating_mul(1000),
        };
        let quiet_ms = |node: NodeId| {
            // A new leader gives every node a full period first.
            let since_ms = self.heard_ms.get(&node).copied().unwrap_or(0).max(self.started_ms);
            now_ms.saturating_sub(since_ms)
        };
        let lost = state.nodes_to_hear().map(|node| node.id).filter(|node| quiet_ms(*node) >= silent_ms);
        let lost = lost.map(|node| Command::NodeLost { node });
        // It speaks, so it is there; its stream has registered it long ago.
        let speak = self.streams.keys().filter(|node| quiet_ms(**node) < silent_ms);
        let back = speak.filter_map(|node| state.node(*node)).filter(|node| node.wants_back());
        let back = back.map(|node| {
            let (name, inventory) = (node.name.clone(), (*node.inventory).clone());
            Command::RegisterNode { name, inventory: Box::new(inventory) }
        });
        lost.chain(back).map(|command| Act::Propose(Box::new(command))).collect()
    }
}

#[cfg(test)]
mod tests {
    use gpun_core::{Entry, TimeMs, command::ENTRY_VERSION, mirror::Discard, settings::Settings};

    use super::*;

    #[test]
    fn silence_never_loses_a_node_where_the_limit_is_zero() {
        for (node_down_s, now_ms, lost) in [(10, 9_999, 0), (10, 10_000, 1), (0, u64::MAX / 2, 0)] {
            let settings = Box::new(Settings { node_down_s, ..Settings::default() });
            let inventory = Box::new(gpun_core::node::Inventory { cpus: 1, ..Default::default() });
            let commands = vec![
                Command::Configure { settings, partitions: Vec::new() },
                Command::RegisterNode { name: "n1".to_owned(), inventory },
            ];
            let mut state = State::default();
            state.apply(Entry { version: ENTRY_VERSION, stamp: TimeMs(1), commands }, &mut Discard);
            assert_eq!(Nodes::new(0).look_after(&state, now_ms).len(), lost, "{node_down_s} s, after {now_ms} ms");
        }
    }
}
