//! The simulated log, which commits each proposal after a short delay.

use std::collections::BTreeSet;

use gpun_control::{self as control, StreamId};
use gpun_core::{Command, NodeId, Outcome, command::Act, node::Liveness};

use super::{HEAL_TIME, World};
use crate::{
    controller::NodeStream,
    invariant::{self, Violation},
    message::{Event, ToNode, Waiter},
};

impl World {
    /// Queues the commit of a command after a short delay.
    pub(super) fn propose(&mut self, command: Command, waits: Waiter) {
        let life = self.controller.life;
        self.schedule_after(1, 8, Event::Commit { life, command: Box::new(command), waits });
    }

    /// Applies a command, checks the invariants, and notifies the waiter and the leader.
    pub(super) fn commit(&mut self, life: u64, command: Command, waits: Waiter) -> Result<(), Violation> {
        // A command is lost if it had not reached the disk when its proposer died.
        if !self.is_running(life) {
            return Ok(());
        }
        let now = self.controller.clock(self.now);
        let stamp = self.controller.log_clock.read(now);
        // This entry turns the log's time back, and the next stamp must not put it ahead again.
        if matches!(command, Command::TurnBack { .. }) {
            self.controller.log_clock.follow_machine(now);
        }
        if self.now < HEAL_TIME {
            invariant::budgets::hold(self, stamp)?;
        }
        let before = self.nodes_down();
        let step_job = match &command {
            Command::CreateStep { new, .. } => Some(new.job),
            _ => None,
        };
        let may_shrink =
            matches!(&command, Command::Act { act: Act::UpdateJob { change, .. }, .. } if change.nodes_min.is_some());
        let outcome = self.controller.apply(stamp, command).map_err(|what| Violation::new("replicas agree", what))?;
        self.report.entries += 1;
        if let (Some(id), Outcome::StepMade { step, .. }) = (step_job, &outcome) {
            let restarts = self.controller.state.job(id).map_or(0, |job| job.restarts);
            self.steps_made.insert((id, restarts, *step));
        }
        self.record_nodes_given_up(&before);
        // A job that shrinks frees its nodes at once, and they end its containers when they hear of that.
        if may_shrink && matches!(outcome, Outcome::Done { .. }) {
            (0..self.nodes.len()).for_each(|at| self.witness.given_up(at, self.now));
        }
        invariant::after_each_entry(self)?;
        self.notify_waiter(waits, &outcome)?;
        self.notify_leader(control::Event::Applied)
    }

    /// Tells the invariants of the nodes that are down and are not in `down_before`.
    fn record_nodes_given_up(&mut self, down_before: &BTreeSet<NodeId>) {
        for node in self.nodes_down().difference(down_before) {
            let name = self.controller.state.node(*node).map(|node| node.name.clone()).unwrap_or_default();
            if let Some(at) = self.nodes.iter().position(|node| node.name == name) {
                self.witness.given_up(at, self.now);
            }
        }
    }

    fn nodes_down(&self) -> BTreeSet<NodeId> {
        self.controller.state.nodes().filter(|node| node.liveness == Liveness::Down).map(|node| node.id).collect()
    }

    /// Passes the outcome of a command to the party that waits for it.
    fn notify_waiter(&mut self, waits: Waiter, outcome: &Outcome) -> Result<(), Violation> {
        match (waits, outcome) {
            (Waiter::Client(request), Outcome::Submitted { job }) => {
                self.start_client(*job);
                self.witness.accepted(request, *job);
                // One answer in twenty is lost, so that clients repeat submissions that are already in the log.
                if !self.dice.percent(5) {
                    self.schedule_after(1, 30, Event::Answer(request, *job));
                }
            }
            (Waiter::Client(request), Outcome::Refused(_)) => {
                if let Some(submission) = self.submissions.get_mut(&request) {
                    submission.refused = true;
                }
            }
            (Waiter::Hello(at, session), Outcome::Registered { node }) if !self.cut_streams.contains(&session) => {
                // A delayed hello of an older stream must not displace the node's newer one.
                if self.controller.attached.get(node).is_none_or(|known| known.session <= session) {
                    self.controller.attached.insert(*node, NodeStream { at, session });
                }
                self.send_to_node(at, session, ToNode::Welcome);
                return self.notify_leader(control::Event::Attached { node: *node, stream: StreamId(session) });
            }
            (Waiter::Reports(at, session, number), _) => self.send_to_node(at, session, ToNode::Taken(number)),
            (Waiter::Planner, _) => return self.finish_plan(self.controller.life),
            _ => {}
        }
        Ok(())
    }
}
