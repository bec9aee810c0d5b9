//! Injects faults, ends them, and repairs afterwards what needs an operator.

use gpun_core::{
    Command, Digest,
    command::{Act, JobRef, NodeChange},
    depot::DepotEvent,
    job::Hold,
    node::Liveness,
    spec::JobSpec,
};
use gpun_node::agent::Eviction;

use super::World;
use crate::{
    invariant::Violation,
    load,
    message::{Event, Fault, Session, Waiter},
};

impl World {
    pub(super) fn inject_fault(&mut self, fault: Fault) -> Result<(), Violation> {
        self.report.faults += 1;
        match fault {
            Fault::Unplug(at, duration) => {
                if let Some(node) = self.nodes.get_mut(at) {
                    node.plugged = false;
                    let streams = node.session.into_iter().chain(node.dialled);
                    self.cut_streams.extend(streams);
                }
                self.schedule(self.now + duration, Event::NodeBack(at));
            }
            Fault::Crash(at, duration) => {
                if let Some(node) = self.nodes.get_mut(at) {
                    self.cut_streams.extend(node.session.into_iter().chain(node.dialled));
                    node.crash();
                }
                self.schedule(self.now + duration, Event::NodeBack(at));
            }
            Fault::KillDaemon(at, duration) => {
                if let Some(node) = self.nodes.get_mut(at) {
                    self.cut_streams.extend(node.session.into_iter().chain(node.dialled));
                    node.kill_daemon();
                }
                self.schedule(self.now + duration, Event::NodeBack(at));
            }
            Fault::KillController(duration) => {
                let streams: Vec<Session> = self.controller.attached.values().map(|known| known.session).collect();
                self.cut_streams.extend(streams);
                self.controller.die();
                self.schedule(self.now + duration, Event::ControllerBack);
            }
            Fault::Owner(at, leave, duration) => {
                if self.apply_owner_decision(at, Some(leave)) {
                    self.schedule(self.now + duration, Event::Lent(at));
                }
            }
            Fault::Clock(off) => self.controller.clock_off = off,
            Fault::Snapshot => {
                self.controller.restart_replica().map_err(|what| Violation::new("replicas agree", what))?
            }
        }
        Ok(())
    }

    /// Lets the owner take a machine back or lend it again: see
    /// [`SimNode::hear_owner`](crate::node::SimNode::hear_owner).
    ///
    /// Returns false if the daemon is not running. The controller hears of the change on a new stream.
    pub(super) fn apply_owner_decision(&mut self, at: usize, decision: Option<Option<Eviction>>) -> bool {
        let now = self.now;
        let Some(node) = self.nodes.get_mut(at).filter(|node| node.daemon) else { return false };
        self.cut_streams.extend(node.session.into_iter().chain(node.dialled));
        node.hear_owner(decision, now);
        self.run_node(at);
        true
    }

    /// Ends all faults.
    pub(super) fn heal(&mut self) -> Result<(), Violation> {
        self.controller.clock_off = 0;
        self.start_controller()?;
        for at in 0..self.nodes.len() {
            self.restore_node(at);
            self.apply_owner_decision(at, None);
        }
        self.act_as_operator();
        Ok(())
    }

    /// Acts as the operator after the faults: resumes nodes, releases held jobs and cancels those that can never start.
    pub(super) fn act_as_operator(&mut self) {
        let state = &self.controller.state;
        let mut acts = Vec::new();
        for node in state.nodes() {
            if node.drain.is_some() || node.liveness == Liveness::Down {
                acts.push(Act::UpdateNode { name: node.name.clone(), change: NodeChange::Resume });
            }
        }
        acts.extend(state.reservations().map(|reservation| Act::DeleteReservation { name: reservation.name.clone() }));
        if load::has_budget(self.plan.seed) {
            acts.push(Act::Account(vec![load::set_budget(None)]));
        }
        if crate::rights::are_tested(self.plan.seed) {
            acts.push(Act::Account(vec![crate::rights::set_limit(None)]));
            acts.extend(state.barred_users().map(|name| Act::LiftBar { name: name.to_owned() }));
            let suspended = state.jobs().filter(|job| job.state == gpun_core::job::JobState::Suspended);
            acts.extend(suspended.map(|job| Act::Resume(JobRef { job: job.id, tasks: None, component: None })));
        }
        // No depot is simulated, and a sealed job is not over until its results are delivered.
        acts.extend(state.undelivered().map(|job| Act::Depot(DepotEvent::Delivered(job.id))));
        for job in state.queue() {
            // This imitates the delivery worker. Each task of a chained array waits for a new copy of the
            // workspace.
            if job.awaits_copy() {
                acts.push(Act::Depot(DepotEvent::Copied(job.id, Digest([1; 32]), 1)));
            }
            let jobs = JobRef { job: job.id, tasks: None, component: None };
            // A job that was submitted on hold was not checked against the cluster then.
            let unheld = JobSpec { hold: false, dependency: None, ..(*job.spec).clone() };
            let is_impossible = job.spec.hold && state.would_accept(&job.owner, &unheld).is_err();
            // A job whose reservation is over waits for ever, as does one whose dependency is lost.
            let reserved = job.spec.reservation.is_some();
            if is_impossible || reserved || job.dependency.as_ref().is_some_and(|on| on.is_lost()) {
                acts.push(Act::Cancel(jobs));
            } else if job.hold != Hold::None {
                acts.push(Act::Release(jobs));
            }
        }
        for act in acts {
            self.propose(Command::Act { who: load::ROOT, act }, Waiter::Nobody);
        }
    }
}
