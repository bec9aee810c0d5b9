//! The course of a run: many faults and an upgrade, then one lasting fault, then none.

use std::{panic, time::Duration};

use gpun_core::{State, command::ENTRY_VERSION};
use gpun_sim::message::Ms;
use turmoil::Sim;

use super::{
    Bug, controller, entropy,
    faults::{Fault, LATENCY_MAX, NODES_HOST, heal, kill},
    network::host,
    nodes,
    replica::assert_reloads,
    world::{CONTROLLERS, World, draw, machine, world},
};

/// The time within which all users are served again after one fault. A disk counts as hung after 8 seconds.
const SERVED_WITHIN_MS: Ms = 20_000;
/// The time within which nodes attach, the depot moves and a replica that differs is rebuilt.
const SETTLED_WITHIN_MS: Ms = 100_000;

/// Returns a summary that tells different runs apart. A violation ends the process.
pub(super) fn run(seed: u64, bug: Option<Bug>) -> String {
    let folder = tempfile::tempdir().unwrap();
    entropy::seed_this_thread(seed);
    World::create(seed, bug, folder.path());
    fail_at_any_panic();
    let mut run = Run::start(seed);
    run.pass(3000);
    run.inject_many_faults();
    run.inject_lasting_fault();
    let state = run.settle();
    for number in CONTROLLERS {
        kill(&mut run.sim, number);
    }
    let acknowledged = world(|world| world.acknowledged.len());
    format!(
        "{} ms, {acknowledged} acknowledged, {:?}, {}",
        run.now(),
        state.job_counts(),
        blake3::hash(&state.fingerprint())
    )
}

/// tokio would only end the task, where a release build ends the controller.
pub(super) fn fail_at_any_panic() {
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        report(info);
        HAS_PANICKED.set(true);
    }));
}

thread_local! {
    static HAS_PANICKED: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

pub(super) struct Run {
    pub(super) sim: Sim<'static>,
}

impl Run {
    pub(super) fn start(seed: u64) -> Self {
        let mut builder = turmoil::Builder::new();
        builder.rng_seed(seed).enable_random_order().udp_capacity(1 << 16).max_message_latency(LATENCY_MAX);
        let mut sim = builder.tick_duration(Duration::from_millis(10)).simulation_duration(Duration::MAX).build();
        for number in CONTROLLERS {
            controller::install(number);
            sim.host(host(number), move || controller::run(number));
        }
        sim.host(NODES_HOST, nodes::run);
        Self { sim }
    }

    fn now(&self) -> Ms {
        self.sim.elapsed().as_millis() as Ms
    }

    pub(super) fn pass(&mut self, ms: Ms) {
        let end = self.now() + ms;
        while self.now() < end {
            self.sim.step().expect("no controller exits");
            assert!(!HAS_PANICKED.get(), "at {} ms", self.now());
        }
        for process in CONTROLLERS.into_iter().filter_map(|number| machine(number, |machine| machine.process.clone())) {
            assert!(process.store.watch_role().has_changed().is_ok(), "{:?}", process.store.status().failed);
            assert_reloads(&process.store);
        }
    }

    pub(super) fn wait(&mut self, longest: Ms, failure: &str, is_done: impl Fn() -> bool) {
        let end = self.now() + longest;
        while !is_done() {
            assert!(self.now() < end, "{failure}, at {end} ms");
            self.pass(1000);
        }
    }

    /// Begins a fault, which more often than not hits the leader.
    fn inject(&mut self, faults: &[Fault]) -> (u64, Fault) {
        let leads = |number: &u64| {
            machine(*number, |machine| machine.process.clone())
                .is_some_and(|process| process.services.borrow().is_some())
        };
        let number = CONTROLLERS.into_iter().find(leads).filter(|_| draw(0, 1) == 0).unwrap_or_else(|| draw(1, 3));
        let fault = world(|world| world.dice.choose(faults)).unwrap();
        tracing::warn!(ms = self.now(), number, ?fault, "a fault begins");
        fault.begin(&mut self.sim, number);
        (number, fault)
    }

    fn heal(&mut self, number: u64) {
        tracing::warn!(ms = self.now(), number, "all faults end");
        heal(&mut self.sim, number);
    }

    fn upgrade(&mut self, number: u64) {
        kill(&mut self.sim, number);
        machine(number, |machine| machine.version = ENTRY_VERSION);
        self.heal(number);
    }

    fn inject_many_faults(&mut self) {
        let first_upgraded = draw(1, 3);
        controller::make_jobs_private(first_upgraded);
        self.upgrade(first_upgraded);
        // After a corruption, replicas are compared only at the end.
        let faults: Vec<Fault> =
            Fault::ALL.into_iter().filter(|fault| *fault != Fault::Corrupts || draw(0, 3) == 0).collect();
        for _ in 0..20 {
            self.pass(draw(10, 4000));
            match draw(0, 9) {
                0 => world(|world| world.unplugged_until[world.dice.range(0, 2) as usize] = self.now() + 20_000),
                1..=3 => _ = self.inject(&faults),
                _ => self.heal(draw(1, 3)),
            }
        }
        for number in CONTROLLERS {
            self.heal(number);
        }
        for number in
            CONTROLLERS.into_iter().filter(|number| machine(*number, |machine| machine.version) < ENTRY_VERSION)
        {
            self.pass(draw(10, 2000));
            self.upgrade(number);
        }
        self.wait_until_served(&CONTROLLERS, "after the faults");
    }

    fn wait_until_served(&mut self, numbers: &[u64], when: &str) {
        let since = self.now();
        self.wait(SERVED_WITHIN_MS, &format!("users are not served {when}"), || {
            numbers.iter().all(|number| machine(*number, |machine| machine.last_served) > since)
        });
    }

    fn inject_lasting_fault(&mut self) {
        // A cut link impairs two controllers.
        let faults: Vec<Fault> = Fault::ALL.into_iter().filter(|fault| *fault != Fault::LinkCut).collect();
        let (impaired, fault) = self.inject(&faults);
        let served: Vec<u64> =
            CONTROLLERS.into_iter().filter(|number| *number != impaired || fault.spares_own_users()).collect();
        for _ in 0..2 {
            self.wait_until_served(&served, &format!("during {fault:?}"));
        }
        if !world(|world| world.has_every_command) {
            let since = self.now();
            self.wait(SETTLED_WITHIN_MS, &format!("no job starts during {fault:?}"), || {
                world(|world| world.last_launch > since)
            });
        }
        self.heal(impaired);
    }

    /// Ends the load, and returns the state on which all controllers agree.
    fn settle(&mut self) -> State {
        self.wait_until_served(&CONTROLLERS, "without a fault");
        world(|world| world.is_loaded = false);
        let state_of = |number| machine(number, |machine| machine.process.clone()).unwrap().store.view().view.clone();
        self.wait(SETTLED_WITHIN_MS, &format!("the state stays broken: {:?}", state_of(1).check()), || {
            state_of(1).check().is_ok()
        });
        if !world(|world| world.has_every_command) {
            self.wait(SERVED_WITHIN_MS, "the settings were dropped", || {
                !state_of(1).settings().private_data.is_empty()
            });
        }
        self.wait(SETTLED_WITHIN_MS, "the replicas differ", || {
            state_of(1) == state_of(2) && state_of(2) == state_of(3)
        });
        let state = state_of(1);
        world(|world| {
            assert!(
                world.acknowledged.iter().all(|(request, job)| state.request(*request) == Some(*job)),
                "a job is lost"
            );
            let known = world.requests.iter().filter(|request| state.request(**request).is_some()).count();
            assert!(world.has_every_command || state.job_counts().submitted == known as u64, "a job exists twice");
        });
        state
    }
}
