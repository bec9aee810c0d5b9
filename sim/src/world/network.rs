//! The streams between the nodes and the controller, and the turns in which nodes use them.

use gpun_control::{self as control, StreamId};
use gpun_core::Command;

use super::{Direction, World};
use crate::{
    invariant::Violation,
    message::{Event, FromNode, Ms, Session, ToNode, Waiter},
};

impl World {
    /// Returns when a message that is sent now arrives. It never overtakes an earlier message of its stream.
    fn arrival_time(&mut self, session: Session, direction: Direction) -> Ms {
        let mut wait = self.dice.range(1, 20);
        if self.dice.percent(2) {
            wait += self.dice.range(0, 2_000);
        }
        let last = self.arrivals.entry((session, direction)).or_insert(0);
        *last = (*last).max(self.now + wait);
        *last
    }

    pub(super) fn send_to_node(&mut self, at: usize, session: Session, message: ToNode) {
        let when = self.arrival_time(session, Direction::ToNode);
        self.schedule(when, Event::ToNode(at, session, message));
    }

    /// Returns true if a stream can deliver a message. Marks the stream as cut if the node is unplugged.
    fn can_deliver(&mut self, at: usize, session: Session) -> bool {
        // Like a TCP connection, a stream that has lost a message never delivers another.
        let plugged = self.nodes.get(at).is_some_and(|node| node.plugged);
        if !plugged {
            self.cut_streams.insert(session);
        }
        plugged && !self.cut_streams.contains(&session)
    }

    /// Delivers a node's message to the controller.
    pub(super) fn deliver_to_controller(
        &mut self,
        at: usize,
        session: Session,
        message: FromNode,
    ) -> Result<(), Violation> {
        if !self.can_deliver(at, session) || !self.controller.up {
            self.cut_streams.insert(session);
            return Ok(());
        }
        if let FromNode::Hello = message {
            let Some(node) = self.nodes.get(at) else { return Ok(()) };
            let command =
                Command::RegisterNode { name: node.name.clone(), inventory: Box::new(node.inventory.clone()) };
            self.propose(command, Waiter::Hello(at, session));
            return Ok(());
        }
        let Some(node) = self.controller.node_of(at, session) else { return Ok(()) };
        self.notify_leader(control::Event::Heard { node })?;
        match message {
            FromNode::Hello => {}
            FromNode::Beat { sent } => self.send_to_node(at, session, ToNode::Echo { sent }),
            FromNode::Reports(number, sent, mut reports) => {
                let log_time = self.controller.log_clock.read(self.controller.clock(self.now));
                control::set_right(&mut reports, sent, log_time);
                if self.controller.leader.listens_to(node, StreamId(session)) {
                    self.propose(Command::Report { node, reports }, Waiter::Reports(at, session, number));
                }
            }
        }
        Ok(())
    }

    /// Delivers a message of the controller to a node.
    pub(super) fn deliver_to_node(&mut self, at: usize, session: Session, message: ToNode) {
        if !self.can_deliver(at, session) {
            return;
        }
        let now = self.now;
        let Some(node) = self.nodes.get_mut(at) else { return };
        if !node.daemon {
            self.cut_streams.insert(session);
            return;
        }
        if matches!(message, ToNode::Welcome) && node.dialled == Some(session) {
            node.dialled = None;
            node.session = Some(session);
        }
        if node.session == Some(session) {
            node.hear(message, now);
            self.run_node(at);
        }
    }

    /// Runs a node's turn, sends its messages and queues its next turn.
    pub(super) fn run_node(&mut self, at: usize) {
        if self.turns.get(&at) == Some(&self.now) {
            self.turns.remove(&at);
        }
        let now = self.now;
        let Some(node) = self.nodes.get_mut(at) else { return };
        let next = node.turn(now);
        let says = std::mem::take(&mut node.says);
        for message in says {
            let session = match message {
                FromNode::Hello => {
                    let session = self.next_session;
                    self.next_session += 1;
                    if let Some(node) = self.nodes.get_mut(at) {
                        node.dialled = Some(session);
                    }
                    session
                }
                _ => match self.nodes.get(at).and_then(|node| node.session) {
                    Some(session) => session,
                    None => continue,
                },
            };
            let when = self.arrival_time(session, Direction::ToController);
            self.schedule(when, Event::FromNode(at, session, message));
        }
        self.schedule_turn(at, next.max(self.now + 1));
        self.cut_scripts_short(at);
    }

    /// Ends the scripts of the jobs whose part a node has just sent away.
    fn cut_scripts_short(&mut self, drained: usize) {
        let Some(node) = self.nodes.get_mut(drained).filter(|node| !node.sent_away.is_empty()) else { return };
        let name = node.name.clone();
        let now = self.now;
        for key in std::mem::take(&mut node.sent_away) {
            if let Some(at) = self.nodes.iter_mut().position(|node| node.cut_script_short(key, now)) {
                self.witness.cut_short(key, &name);
                self.schedule_turn(at, now + 1);
            }
        }
    }

    pub(super) fn restore_node(&mut self, at: usize) {
        let now = self.now;
        if let Some(node) = self.nodes.get_mut(at) {
            node.plugged = true;
            node.back(now);
        }
        self.run_node(at);
    }

    /// Returns true if the node with index `at` has a working stream to the controller.
    pub(crate) fn is_attached(&self, at: usize) -> bool {
        let Some(node) = self.nodes.get(at) else { return false };
        let session = node.session.filter(|session| !self.cut_streams.contains(session));
        node.plugged
            && node.daemon
            && self.controller.up
            && session.is_some_and(|session| self.controller.attached.values().any(|known| known.session == session))
    }
}
