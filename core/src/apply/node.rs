//! Applies operators' changes of nodes (`scontrol update node`).

use super::Applier;
use crate::{
    NodeId, Refusal, Shared,
    authz::decide,
    change::set,
    command::{Act, Identity, NodeChange, NodeSettings},
    node::{Liveness, Node, NodeMark, OverriddenValues},
    version,
};

impl Applier<'_> {
    pub(super) fn update_node(
        &mut self,
        who: &Identity,
        act: &Act,
        name: &str,
        change: &NodeChange,
    ) -> Result<u32, Refusal> {
        decide(self.state, who, act, None)?;
        let id = *self.state.derived.node_names.get(name).ok_or(Refusal::UnknownNode)?;
        match change {
            NodeChange::Down { reason } => self.set_down(id, self.new_mark(who, reason))?,
            NodeChange::Drain { reason } => {
                let mark = self.new_mark(who, reason);
                self.change_node(id, |node| node.drain = Some(mark));
            }
            NodeChange::Fail { reason } => {
                let mark = self.new_mark(who, reason);
                self.change_node(id, |node| {
                    node.drain = Some(mark);
                    node.failing = true;
                });
            }
            NodeChange::Resume => {
                if self.version >= version::DEADLINES && self.state.node(id).is_some_and(|node| is_in_service(node)) {
                    return Err(Refusal::NodeState);
                }
                self.change_node(id, resume);
            }
            NodeChange::Idle => self.change_node(id, resume),
            NodeChange::Undrain => self.change_node(id, |node| {
                if !node.failing {
                    node.drain = None;
                }
            }),
            NodeChange::Reason { reason } => {
                let mark = self.new_mark(who, reason);
                self.change_node(id, |node| replace_reason(node, mark));
            }
            NodeChange::Set(settings) => self.change_node_settings(id, settings)?,
            NodeChange::Reboot(request) => {
                self.state.node(id).ok_or(Refusal::UnknownNode)?.check_reboot()?;
                let now = self.now;
                self.change_node(id, |node| node.request_reboot(request, who.uid, now));
            }
            NodeChange::CancelReboot => {
                self.state.node(id).ok_or(Refusal::UnknownNode)?.check_cancel_reboot()?;
                self.change_node(id, |node| node.reboot = None);
            }
        }
        Ok(1)
    }

    fn new_mark(&self, who: &Identity, reason: &str) -> NodeMark {
        NodeMark { reason: reason.to_owned(), uid: who.uid, since: self.now }
    }

    fn change_node_settings(&mut self, id: NodeId, settings: &NodeSettings) -> Result<(), Refusal> {
        let node = self.state.nodes.get(&id).ok_or(Refusal::UnknownNode)?;
        let available = settings.available_features.as_deref().unwrap_or_else(|| node.features_available());
        let active = settings.active_features.as_deref().unwrap_or(&node.inventory.features);
        if !active.iter().all(|feature| available.contains(feature)) {
            return Err(Refusal::ActiveFeatures);
        }
        self.change_node(id, |node| apply_settings(node, settings));
        Ok(())
    }
}

/// Returns whether a node is up and no operator has drained it.
fn is_in_service(node: &Node) -> bool {
    node.liveness == Liveness::Up && node.drain.is_none() && !node.is_rebooting()
}

fn resume(node: &mut Node) {
    // This is the way out of a reboot whose program has failed.
    if node.is_rebooting() {
        node.reboot = None;
    }
    node.drain = None;
    node.failing = false;
    // The node stays down until its next contact, and is then taken back because it has no mark.
    if node.liveness == Liveness::Down {
        node.down = None;
    }
}

/// Replaces the reason why a node is drained, or else why it is down. Any other node does not change.
fn replace_reason(node: &mut Node, mark: NodeMark) {
    if node.drain.is_some() {
        node.drain = Some(mark);
    } else if node.down.is_some() && node.liveness == Liveness::Down {
        node.down = Some(mark);
    }
}

/// Applies an operator's settings. The weight and features that the node's daemon stated are kept in [`Node::stated`].
fn apply_settings(node: &mut Node, settings: &NodeSettings) {
    set(&mut node.comment, &settings.comment);
    set(&mut node.extra, &settings.extra);
    let mut inventory = (*node.inventory).clone();
    let mut stated = node.stated.clone().unwrap_or(OverriddenValues { weight: None, features: None });
    if let Some(weight) = settings.weight {
        stated.weight.get_or_insert(inventory.weight);
        inventory.weight = weight;
    }
    // If only the available features are given, all of them become active.
    if let Some(active) = settings.active_features.as_ref().or(settings.available_features.as_ref()) {
        stated.features.get_or_insert_with(|| inventory.features.clone());
        let available = settings.available_features.as_deref().unwrap_or(node.features_available()).to_vec();
        inventory.features.clone_from(active);
        node.available_features = (available != *active).then_some(available);
    }
    if stated.weight.is_some() || stated.features.is_some() {
        node.stated = Some(stated);
        node.inventory = Shared::new(inventory);
    }
}
