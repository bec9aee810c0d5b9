//! Tracks the nodes' streams: which document each node was sent, and when it was last heard.

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::{
    Attempt, Command, JobId, NodeId, Shared, State,
    desired::{Desired, desired},
    node::Node,
    run::PartState,
};

use crate::{Act, StreamId};

/// The nodes that this leader has heard from.
#[derive(Debug, Default)]
pub(crate) struct NodeStreams {
    streams: BTreeMap<NodeId, NodeStream>,
    /// When each node was last heard, on any stream.
    heard_ms: BTreeMap<NodeId, u64>,
    /// Each node's record at the last dispatch. A node whose record is unchanged needs no new document.
    seen: BTreeMap<NodeId, Shared<Node>>,
    started_ms: u64,
}

#[derive(Debug)]
struct NodeStream {
    id: StreamId,
    sent: Option<Desired>,
    /// The launches that were sent on this stream.
    carried: BTreeSet<(JobId, Attempt)>,
}

impl NodeStreams {
    pub(crate) fn new(started_ms: u64) -> Self {
        Self { started_ms, ..Self::default() }
    }

    /// Returns true if `stream` is the node's current stream.
    pub(crate) fn is_current(&self, node: NodeId, stream: StreamId) -> bool {
        self.streams.get(&node).is_some_and(|current| current.id == stream)
    }

    /// Makes a stream the node's current one. Returns false if the node already has a newer stream.
    pub(crate) fn attach(&mut self, node: NodeId, id: StreamId, now_ms: u64) -> bool {
        if self.streams.get(&node).is_some_and(|current| current.id > id) {
            return false;
        }
        self.streams.insert(node, NodeStream { id, sent: None, carried: BTreeSet::new() });
        self.hear(node, now_ms);
        true
    }

    pub(crate) fn detach(&mut self, node: NodeId, stream: StreamId) {
        if self.is_current(node, stream) {
            self.streams.remove(&node);
        }
    }

    pub(crate) fn hear(&mut self, node: NodeId, now_ms: u64) {
        self.heard_ms.insert(node, now_ms);
    }

    /// Sends documents to the connected nodes whose records have changed.
    pub(crate) fn dispatch_changed(&mut self, state: &State) -> Vec<Act> {
        let mut changed = Vec::new();
        for &id in self.streams.keys() {
            let Some(node) = state.node(id) else { continue };
            if self.seen.get(&id).is_none_or(|seen| !seen.is_same(node)) {
                self.seen.insert(id, node.clone());
                changed.push(id);
            }
        }
        changed.into_iter().filter_map(|id| self.dispatch(state, id)).collect()
    }

    /// Sends a node its document if that differs from the last one sent, with the launches that the stream has not
    /// carried.
    pub(crate) fn dispatch(&mut self, state: &State, node: NodeId) -> Option<Act> {
        let stream = self.streams.get_mut(&node)?;
        let document = desired(state, node);
        if stream.sent.as_ref().is_some_and(|sent| has_same_content(sent, &document)) {
            return None;
        }
        let mut launches = Vec::new();
        for wanted in document.jobs.iter().filter(|wanted| wanted.end.is_none()) {
            let run = state.job(wanted.job).and_then(|job| job.run.as_ref());
            let part = run.and_then(|run| run.part_on(node));
            let waits = matches!(part, Some(PartState::Assigned | PartState::Launching { .. }));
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

    /// Proposes to mark silent nodes as lost, and to register lost nodes again that have been heard since.
    pub(crate) fn check_liveness(&self, state: &State, now_ms: u64) -> Vec<Act> {
        let timeout_ms = match state.settings().node_down_s {
            0 => u64::MAX,
            seconds => seconds.saturating_mul(1000),
        };
        let mut acts = Vec::new();
        for node in state.nodes_to_hear() {
            if self.silence_ms(node.id, now_ms) >= timeout_ms {
                acts.push(Act::propose(Command::NodeLost { node: node.id }));
            }
        }
        // A node registers only when it opens a stream. If it was lost while its stream stayed open, the leader does it.
        for &id in self.streams.keys() {
            if self.silence_ms(id, now_ms) < timeout_ms
                && let Some(node) = state.node(id)
                && node.wants_back()
            {
                let inventory = Box::new((*node.inventory).clone());
                acts.push(Act::propose(Command::RegisterNode { name: node.name.clone(), inventory }));
            }
        }
        acts
    }

    /// Returns how long a node has been silent. The time before this leader started does not count.
    fn silence_ms(&self, node: NodeId, now_ms: u64) -> u64 {
        let since_ms = self.heard_ms.get(&node).copied().unwrap_or(0).max(self.started_ms);
        now_ms.saturating_sub(since_ms)
    }
}

/// Compares two documents without their time stamps.
fn has_same_content(a: &Desired, b: &Desired) -> bool {
    // Every field is named, so that a new one cannot be forgotten here.
    let Desired {
        as_of: _,
        jobs,
        porters,
        fetches,
        arrivals,
        kill_wait_s,
        node_down_s,
        is_drained,
        is_full,
        exits,
        reboot,
        jobs_in_place,
    } = a;
    *jobs == b.jobs
        && *arrivals == b.arrivals
        && *porters == b.porters
        && *fetches == b.fetches
        && *kill_wait_s == b.kill_wait_s
        && *node_down_s == b.node_down_s
        && *is_drained == b.is_drained
        && *is_full == b.is_full
        && *exits == b.exits
        && *reboot == b.reboot
        && *jobs_in_place == b.jobs_in_place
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
            assert_eq!(
                NodeStreams::new(0).check_liveness(&state, now_ms).len(),
                lost,
                "{node_down_s} s, after {now_ms} ms"
            );
        }
    }
}
