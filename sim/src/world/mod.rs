//! The simulated world, which connects clients, controller and nodes on virtual time.
//!
//! [`World::new`] draws the whole load and all faults from the seed and puts them into an event queue. [`World::run`]
//! takes the events in the order of their time, and of their insertion where times are equal. Handling an event may
//! queue further ones, and the invariants are checked after each.
//!
//! Faults are injected only before `HEAL_TIME`. From then on an operator repairs what needs a person, and the cluster
//! must come to rest within `REST_TIMEOUT`.
//!
//! Raft is not simulated. A proposal is committed after a short delay, unless the controller dies first.

mod clients;
mod faults;
mod leader;
mod log;
mod network;
mod scenario;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use gpun_control::HoldId;
use gpun_core::{Command, JobId, RequestId, command::Submit};

use crate::{
    RunConfig, RunFailure, RunReport,
    controller::Controller,
    dice::Dice,
    invariant::{self, Violation},
    load,
    message::{Event, Ms, Session, Waiter},
    node::SimNode,
    rights,
};

/// The time at which all faults end.
pub(crate) const HEAL_TIME: Ms = 900_000;
/// How long after [`HEAL_TIME`] the cluster may take to come to rest.
const REST_TIMEOUT: Ms = 4 * 3_600_000;
/// How many of the last events a failure shows.
const RECENT_EVENTS_MAX: usize = 60;
/// The time between two rounds of the operator after [`HEAL_TIME`].
const OPERATOR_INTERVAL: Ms = 30_000;

const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0100_0000_01b3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Direction {
    ToController,
    ToNode,
}

/// A client's submission.
#[derive(Debug)]
pub struct Submission {
    pub submit: Submit,
    /// The job id that the client was told.
    pub acknowledged: Option<JobId>,
    /// Whether the submission was refused.
    pub refused: bool,
}

impl Submission {
    /// Returns true if the client is still waiting for an answer.
    pub(crate) fn is_open(&self) -> bool {
        self.acknowledged.is_none() && !self.refused
    }
}

/// The `srun` or `salloc` process that holds an allocation.
#[derive(Debug, Clone, Copy)]
pub struct AllocationClient {
    /// The call with which the client holds the job.
    call: HoldId,
    /// When the client finishes or dies.
    until: Ms,
    /// Whether the client finishes its job instead of dying.
    finishes: bool,
    /// When the client died.
    pub gone: Option<Ms>,
}

/// The whole state of a run.
pub struct World {
    pub plan: RunConfig,
    /// The current virtual time.
    pub now: Ms,
    pub controller: Controller,
    pub nodes: Vec<SimNode>,
    /// Submissions by their request id.
    pub submissions: BTreeMap<RequestId, Submission>,
    /// Clients of allocations.
    pub clients: BTreeMap<JobId, AllocationClient>,
    /// The steps that were created, each as job, number of restarts and step number.
    pub steps_made: BTreeSet<(JobId, u32, u32)>,
    /// The observations that the invariants keep between checks.
    pub witness: invariant::Witness,
    dice: Dice,
    /// The future events, by their time and their sequence number.
    queue: BTreeMap<(Ms, u64), Event>,
    next_event: u64,
    next_session: Session,
    /// When the last message in each direction of a stream arrives. Later messages must not overtake it.
    arrivals: BTreeMap<(Session, Direction), Ms>,
    /// Streams that broke on the way.
    cut_streams: BTreeSet<Session>,
    /// The next turn that is queued for each node.
    turns: BTreeMap<usize, Ms>,
    /// The latest events, for the report of a failure.
    recent_events: VecDeque<(Ms, String)>,
    report: RunReport,
}

impl World {
    /// Creates a world whose whole load and all faults are already queued.
    pub fn new(plan: RunConfig) -> Self {
        let mut dice = Dice::new(plan.seed);
        let count = dice.range(1, 5) as usize;
        let mut nodes = Vec::new();
        for at in 0..count {
            let skew = dice.choose(&[0, -2_000, 5_000]).unwrap_or(0);
            nodes.push(SimNode::new(load::node_name(at), load::inventory(&mut dice), skew, plan.broken, plan.seed));
        }
        if rights::are_tested(plan.seed) {
            nodes.iter_mut().enumerate().for_each(|(at, node)| rights::equip(&mut node.inventory, at));
        }
        // In a third of the worlds with several machines, the last one is apart and so takes only sealed jobs.
        if let [_, .., last] = &mut nodes[..] {
            last.inventory.apart = plan.seed.is_multiple_of(3);
        }
        let mut world = Self {
            plan,
            now: 0,
            controller: Controller::new(plan.broken),
            nodes,
            submissions: BTreeMap::new(),
            clients: BTreeMap::new(),
            steps_made: BTreeSet::new(),
            witness: invariant::Witness::default(),
            dice,
            queue: BTreeMap::new(),
            next_event: 0,
            next_session: 1,
            arrivals: BTreeMap::new(),
            cut_streams: BTreeSet::new(),
            turns: BTreeMap::new(),
            recent_events: VecDeque::new(),
            report: RunReport { trace: FNV_OFFSET_BASIS, ..RunReport::default() },
        };
        world.schedule_scenario(count);
        world
    }

    fn schedule(&mut self, when: Ms, event: Event) {
        self.queue.insert((when.max(self.now), self.next_event), event);
        self.next_event += 1;
    }

    fn schedule_after(&mut self, low: Ms, high: Ms, event: Event) {
        let wait = self.dice.range(low, high);
        self.schedule(self.now + wait, event);
    }

    /// Queues a turn of a node at `when`, unless an earlier one is queued already.
    fn schedule_turn(&mut self, at: usize, when: Ms) {
        if self.turns.get(&at).is_none_or(|known| *known > when || *known < self.now) {
            self.turns.insert(at, when);
            self.schedule(when, Event::Turn(at));
        }
    }

    /// Runs until the cluster is at rest or an invariant is violated.
    pub fn run(mut self) -> Result<RunReport, Box<RunFailure>> {
        while let Some(((when, _), event)) = self.queue.pop_first() {
            self.now = when;
            self.record_event(&event);
            let result = self.handle(event).and_then(|()| invariant::after_each_event(&mut self));
            if let Err(broken) = result {
                return Err(self.failure(broken));
            }
            if self.now > HEAL_TIME && self.is_at_rest() {
                break;
            }
            if self.now > HEAL_TIME + REST_TIMEOUT {
                let broken = invariant::progress::still_open(&self);
                return Err(self.failure(broken));
            }
        }
        match invariant::at_the_end(&mut self) {
            Ok(()) => {
                let moves = self.nodes.iter().map(|node| node.moves).sum();
                Ok(RunReport { launches: self.witness.launches(), moves, ..self.report })
            }
            Err(broken) => Err(self.failure(broken)),
        }
    }

    /// Adds an event to the digest of the trace and to the list of the latest events.
    fn record_event(&mut self, event: &Event) {
        self.report.events += 1;
        let text = format!("{event:?}");
        for byte in self.now.to_be_bytes().iter().chain(text.as_bytes()) {
            self.report.trace = (self.report.trace ^ u64::from(*byte)).wrapping_mul(FNV_PRIME);
        }
        // These are so frequent that they would push the informative events out of a failure's report.
        if !matches!(event, Event::Turn(_) | Event::Second(_)) {
            if self.recent_events.len() == RECENT_EVENTS_MAX {
                self.recent_events.pop_front();
            }
            self.recent_events.push_back((self.now, text));
        }
    }

    fn failure(&self, broken: Violation) -> Box<RunFailure> {
        let last = self.recent_events.iter().map(|(when, text)| format!("{when:>9} {text}")).collect();
        Box::new(RunFailure { what: format!("at {} ms: {broken}", self.now), last })
    }

    /// Returns true if every submission is answered, every job has ended, and the nodes have nothing left.
    fn is_at_rest(&self) -> bool {
        let answered = self.submissions.values().all(|submission| !submission.is_open());
        answered
            && self.controller.up
            && self.controller.state.jobs().all(|job| job.is_over())
            && self.nodes.iter().all(SimNode::is_empty)
    }

    fn handle(&mut self, event: Event) -> Result<(), Violation> {
        match event {
            Event::Submit(request) => self.send_submission(request),
            Event::SubmitArrives(request) => self.receive_submission(request),
            Event::Answer(request, job) => self.acknowledge(request, job)?,
            Event::Wish(who, act) => self.receive_request(who, *act),
            Event::Step(new) => {
                if self.controller.up {
                    self.propose(Command::CreateStep { who: load::ROOT, new }, Waiter::Nobody);
                }
            }
            Event::Client(job) => self.advance_client(job)?,
            Event::Commit { life, command, waits } => self.commit(life, *command, waits)?,
            Event::FromNode(at, session, message) => self.deliver_to_controller(at, session, message)?,
            Event::ToNode(at, session, message) => self.deliver_to_node(at, session, message),
            Event::Turn(at) => self.run_node(at),
            Event::NodeBack(at) => self.restore_node(at),
            Event::Lent(at) => {
                self.apply_owner_decision(at, None);
            }
            Event::ControllerBack => self.start_controller()?,
            Event::Wake(life) => self.wake_leader(life)?,
            Event::Planned(life) => self.finish_plan(life)?,
            Event::Second(life) => self.tick(life)?,
            Event::Fault(fault) => self.inject_fault(fault)?,
            Event::Heal => self.heal()?,
        }
        Ok(())
    }
}
