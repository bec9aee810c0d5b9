//! Draws the load and the faults of a run from its seed.

use gpun_core::{RequestId, command::Act};
use gpun_node::agent::Eviction;

use super::{HEAL_TIME, Submission, World};
use crate::{
    load,
    message::{Event, Fault},
    rights,
};

impl World {
    /// Queues the start of the cluster, the load and the faults for `count` nodes.
    pub(super) fn schedule_scenario(&mut self, count: usize) {
        self.schedule(0, Event::ControllerBack);
        for at in 0..count {
            // The draw is from a copy of the generator, so all nodes start at the same time.
            self.schedule(self.dice.clone().range(0, 50), Event::Turn(at));
        }
        if load::has_budget(self.plan.seed) {
            // This comes after the settings and before the first submission.
            self.schedule(20, Event::Wish(load::ROOT, Box::new(load::create_lab())));
        }
        if rights::are_tested(self.plan.seed) {
            self.schedule(20, Event::Wish(load::ROOT, Box::new(rights::create_accounts())));
            for _ in 0..self.dice.range(20, 100) {
                let when = self.dice.range(1_000, HEAL_TIME);
                let act = rights::operator_request(30, &mut self.dice);
                self.schedule(when, Event::Wish(load::ROOT, Box::new(act)));
            }
        }
        self.schedule_submissions(count);
        self.schedule_requests(count);
        self.schedule_faults(count);
        self.schedule(HEAL_TIME, Event::Heal);
    }

    fn schedule_submissions(&mut self, count: usize) {
        for number in 0..self.dice.range(5, 40) {
            let mut id = [0; 16];
            id[..8].copy_from_slice(&self.plan.seed.to_be_bytes());
            id[8..].copy_from_slice(&number.to_be_bytes());
            let request = RequestId(id);
            // A job on several nodes is never sealed here, so it must not need a machine that is apart.
            let shared = self.nodes.iter().filter(|node| !node.inventory.apart).count();
            let mut submit = load::submission(request, shared, number as u32, &mut self.dice);
            if shared < count {
                load::seal(&mut submit.spec, &mut self.dice);
            }
            if self.plan.seed.is_multiple_of(5) {
                load::add_data(&mut submit.spec, number);
            }
            load::add_training(&mut submit.spec, self.plan.seed, number);
            if load::has_budget(self.plan.seed) {
                submit.spec.account = Some(load::LAB.to_owned());
            }
            if rights::are_tested(self.plan.seed) {
                rights::vary(&mut submit, &mut self.dice);
            }
            self.submissions.insert(request, Submission { submit, acknowledged: None, refused: false });
            let when = self.dice.range(100, HEAL_TIME * 2 / 3);
            self.schedule(when, Event::Submit(request));
        }
    }

    /// Queues requests and steps for random jobs.
    fn schedule_requests(&mut self, count: usize) {
        for _ in 0..self.dice.range(0, 30) {
            let when = self.dice.range(1_000, HEAL_TIME);
            let (who, act) = load::user_request(40, count, &mut self.dice);
            // An operator may give a job more time than its budget has.
            let sets_time_limit = matches!(&act, Act::UpdateJob { change, .. } if change.time_limit.is_some());
            if sets_time_limit && load::has_budget(self.plan.seed) {
                continue;
            }
            self.schedule(when, Event::Wish(who, Box::new(act)));
        }
        for number in 0..self.dice.range(0, 40) {
            let when = self.dice.range(1_000, HEAL_TIME);
            let new = load::step(number, 40, &mut self.dice);
            self.schedule(when, Event::Step(Box::new(new)));
        }
    }

    fn schedule_faults(&mut self, count: usize) {
        for _ in 0..self.dice.range(0, 25) {
            let when = self.dice.range(1_000, HEAL_TIME - 1);
            let fault = self.random_fault(count);
            self.schedule(when, Event::Fault(fault));
        }
        if self.dice.percent(30) {
            // All machines die, one after the other.
            let first = self.dice.range(60_000, HEAL_TIME / 2);
            let spacing = self.dice.range(0, 60_000);
            for at in 0..count {
                let duration = self.dice.range(1_000, 200_000);
                self.schedule(first + at as u64 * spacing, Event::Fault(Fault::Crash(at, duration)));
            }
        }
    }

    fn random_fault(&mut self, count: usize) -> Fault {
        let at = self.dice.range(0, count as u64 - 1) as usize;
        // Some faults end before a stream times out (15 s), and some outlast `node_down_s` (60 s).
        let duration = self.dice.choose(&[50, 3_000, 20_000, 70_000, 200_000]).unwrap_or(50);
        let duration = duration + self.dice.range(0, duration);
        match self.dice.range(0, 16) {
            10..=16 => {
                let within_s = self.dice.range(1, 40);
                let evictions = [
                    None,
                    Some(Eviction::Killed),
                    Some(Eviction::Saved { within_s }),
                    Some(Eviction::Saved { within_s }),
                ];
                Fault::Owner(at, self.dice.choose(&evictions).flatten(), duration)
            }
            0..=2 => Fault::Unplug(at, duration),
            3 => Fault::Crash(at, duration),
            4..=5 => Fault::KillDaemon(at, duration),
            6..=7 => Fault::KillController(duration),
            // A clock that is set back would prolong a guest's grace period.
            8 if !rights::are_tested(self.plan.seed) => {
                Fault::Clock(self.dice.choose(&[0, 3_600_000, -3_600_000, 700, -900]).unwrap_or(0))
            }
            _ => Fault::Snapshot,
        }
    }
}
