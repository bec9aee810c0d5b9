//! Drives the real leader and planner, as the event loop of `gpunctld` does.

use std::collections::BTreeSet;

use gpun_control as control;
use gpun_core::{Command, JobId};
use gpun_sched::PlanLimits;

use super::{HEAL_TIME, OPERATOR_INTERVAL, World};
use crate::{
    Break,
    controller::PendingPlan,
    dice::Dice,
    invariant::{self, Violation},
    load,
    message::{Event, ToNode, Waiter},
};

impl World {
    /// Starts the controller, unless it is running.
    pub(super) fn start_controller(&mut self) -> Result<(), Violation> {
        if self.controller.up {
            return Ok(());
        }
        self.controller.start(self.now).map_err(|what| Violation::new("the mirror holds the state", what))?;
        // A new generator gives every start of the controller the same settings.
        let mut settings = load::settings(&mut Dice::new(self.plan.seed));
        if load::has_budget(self.plan.seed) {
            load::enforce_budget(&mut settings, self.plan.seed);
        }
        settings.enforce.limits |= crate::rights::are_tested(self.plan.seed);
        let partitions = load::partitions(self.nodes.len(), self.plan.seed);
        self.propose(Command::Configure { settings: Box::new(settings), partitions }, Waiter::Nobody);
        let life = self.controller.life;
        self.schedule_after(900, 1_000, Event::Second(life));
        self.notify_leader(control::Event::Wake)
    }

    /// Passes an event to the leader and carries out the resulting actions, as `gpunctld` does.
    pub(super) fn notify_leader(&mut self, event: control::Event) -> Result<(), Violation> {
        let now = self.controller.clock(self.now);
        let is_applied = event == control::Event::Applied;
        // The log's clock may follow the machine's again only when nothing in the log is ahead of it.
        if event == control::Event::Second && self.controller.state.now() <= now.wall {
            self.controller.log_clock.follow_machine(now);
        }
        let step = self.controller.leader.step(&self.controller.state, event, now);
        // A queued event cannot be cancelled, so another is added only if no timer is pending or this one is earlier.
        if let Some(wake) = step.wake_ms.map(|ms| ms.max(self.now + 1))
            && self.controller.wake.is_none_or(|known| wake < known || known <= self.now)
        {
            self.controller.wake = Some(wake);
            let life = self.controller.life;
            self.schedule(wake, Event::Wake(life));
        }
        for act in step.acts {
            match act {
                control::Act::Propose(command) => self.propose(*command, Waiter::Nobody),
                control::Act::Plan { number, aside } => self.make_plan(number, &aside)?,
                control::Act::NothingToPlan => {}
                control::Act::Post => self.take_letters(),
                control::Act::GiveUpPlan { number } => {
                    return Err(Violation::new("plans end", format!("plan {number} was given up")));
                }
                control::Act::Send { .. } if is_applied && self.plan.broken == Some(Break::SendsOnce) => {}
                control::Act::Send { node, stream, document, launches } => {
                    let Some(to) = self.controller.attached.get(&node).copied() else { continue };
                    let launches =
                        launches.iter().filter_map(|(job, attempt)| self.controller.launch(*job, *attempt, node));
                    let message = ToNode::Sync(*document, launches.collect());
                    if to.session == stream.0 {
                        self.send_to_node(to.at, to.session, message);
                    }
                }
            }
        }
        Ok(())
    }

    /// Marks all unsent mail as sent.
    fn take_letters(&mut self) {
        let mut commands = Vec::new();
        for job in self.controller.state.unsent() {
            if let Some(letter) = job.post.letters.last() {
                commands.push(Command::TakeLetters { job: job.id, through: letter.number });
            }
        }
        for command in commands {
            self.propose(command, Waiter::Nobody);
        }
    }

    /// Returns true if the controller is up and has not died since `life` began.
    pub(super) fn is_running(&self, life: u64) -> bool {
        life == self.controller.life && self.controller.up
    }

    pub(super) fn wake_leader(&mut self, life: u64) -> Result<(), Violation> {
        if !self.is_running(life) {
            return Ok(());
        }
        self.notify_leader(control::Event::Wake)
    }

    /// Makes a plan that leaves out the jobs in `aside`, and queues the commits of its placements.
    fn make_plan(&mut self, number: u64, aside: &BTreeSet<JobId>) -> Result<(), Violation> {
        let life = self.controller.life;
        let now = self.controller.wall(self.now);
        let state = &self.controller.state;
        let last = &self.controller.last_plan;
        let mut plan = gpun_sched::plan_after(last, state, now, &PlanLimits::default(), aside, &mut |_| true);
        // The check leaves no job out, so it could not repeat a plan that does.
        if aside.is_empty() {
            invariant::plans::same_after(last, state, now, &plan)?;
        }
        let placements = plan.take_commands();
        self.controller.last_plan = plan.clone();
        self.controller.planned = Some(PendingPlan { number, costly: plan.costly, unfinished: plan.unfinished });
        // Planning takes a while, and the placements reach the log one by one.
        let mut when = self.now + self.dice.range(1, 60);
        if placements.is_empty() {
            self.schedule(when, Event::Planned(life));
        }
        let last = placements.len().saturating_sub(1);
        for (number, placement) in placements.into_iter().enumerate() {
            let waits = if number == last { Waiter::Planner } else { Waiter::Nobody };
            when += self.dice.range(0, 2);
            self.schedule(when, Event::Commit { life, command: Box::new(placement), waits });
        }
        Ok(())
    }

    /// Tells the leader that all placements of the pending plan are in the log.
    pub(super) fn finish_plan(&mut self, life: u64) -> Result<(), Violation> {
        if !self.is_running(life) {
            return Ok(());
        }
        let Some(PendingPlan { number, costly, unfinished }) = self.controller.planned.take() else { return Ok(()) };
        self.notify_leader(control::Event::Planned { number, costly, unfinished })
    }

    /// Lets a second pass for the leader, and after the faults calls the operator at intervals.
    pub(super) fn tick(&mut self, life: u64) -> Result<(), Violation> {
        if !self.is_running(life) {
            return Ok(());
        }
        self.schedule_after(1_000, 1_000, Event::Second(life));
        self.notify_leader(control::Event::Second)?;
        if self.now > HEAL_TIME && self.now / OPERATOR_INTERVAL != (self.now - 1_000) / OPERATOR_INTERVAL {
            self.act_as_operator();
        }
        Ok(())
    }
}
