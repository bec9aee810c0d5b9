//! Everything together: virtual time, the network between clients, controller and nodes, and the log.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use gpun_control::{self as control, HoldId, StreamId};
use gpun_core::{
    Command, JobId, NodeId, Outcome, RequestId, Shared,
    client::Client,
    command::{Act, Identity, JobRef, NodeChange, Submit},
    job::{ExitStatus, Hold, Job, JobState},
    node::Liveness,
    spec::JobSpec,
    step::StepSpec,
};
use gpun_node::agent::Eviction;
use gpun_sched::PlanLimits;

use crate::{
    Break, Failure, Plan, Report,
    controller::{Attached, Controller, Planned},
    dice::Dice,
    invariant::{self, Broken},
    load,
    message::{Event, Fault, FromNode, Ms, Session, ToNode, Waits},
    node::SimNode,
};

/// From here on nothing breaks any more.
const HEAL: Ms = 900_000;
/// How long after that everything has to have come to rest.
const REST: Ms = 4 * 3_600_000;
/// So many of the last events are told with a failure.
const TOLD: usize = 60;
/// An operator looks after what is held or can't start, this often after the healing.
const CARE: Ms = 30_000;

/// A client's submission.
#[derive(Debug)]
pub struct Submission {
    /// What it sends.
    pub submit: Submit,
    /// The job that it was told.
    pub acknowledged: Option<JobId>,
    /// It was told that it can't be.
    pub refused: bool,
}

/// Whoever holds an allocation.
#[derive(Debug, Clone, Copy)]
pub struct AllocationClient {
    /// Its present call.
    call: HoldId,
    /// When it is done.
    until: Ms,
    /// It ends as it should; else it dies.
    finishes: bool,
    /// When it ended.
    pub gone: Option<Ms>,
}

/// The world.
pub struct World {
    /// What is run.
    pub plan: Plan,
    /// Virtual time.
    pub now: Ms,
    /// The controller.
    pub controller: Controller,
    /// The machines.
    pub nodes: Vec<SimNode>,
    /// Submissions by their request id.
    pub submissions: BTreeMap<RequestId, Submission>,
    /// Clients of allocations.
    pub clients: BTreeMap<JobId, AllocationClient>,
    /// Steps that the log took: job, restarts and number.
    pub steps_made: BTreeSet<(JobId, u32, u32)>,
    /// What the invariants remember.
    pub witness: invariant::Witness,
    dice: Dice,
    queue: BTreeMap<(Ms, u64), Event>,
    next_event: u64,
    next_session: Session,
    /// When the last message of a stream arrives, in each direction: a stream keeps the order.
    arrivals: BTreeMap<(Session, bool), Ms>,
    /// Streams that broke on the way.
    cut: BTreeSet<Session>,
    turns: BTreeMap<usize, Ms>,
    last: VecDeque<(Ms, String)>,
    report: Report,
}

impl World {
    /// A world with its whole load and all faults laid out.
    pub fn new(plan: Plan) -> Self {
        let mut dice = Dice::new(plan.seed);
        let count = dice.range(1, 5) as usize;
        let mut nodes = Vec::new();
        for at in 0..count {
            let skew = dice.choose(&[0, -2_000, 5_000]).unwrap_or(0);
            nodes.push(SimNode::new(load::node_name(at), load::inventory(&mut dice), skew, plan.broken, plan.seed));
        }
        // In some worlds the last machine is apart.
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
            cut: BTreeSet::new(),
            turns: BTreeMap::new(),
            last: VecDeque::new(),
            report: Report { trace: 0xcbf2_9ce4_8422_2325, ..Report::default() },
        };
        world.lay_out(count);
        world
    }

    fn lay_out(&mut self, count: usize) {
        self.at(0, Event::ControllerBack);
        for at in 0..count {
            self.at(self.dice.clone().range(0, 50), Event::Turn(at));
        }
        for number in 0..self.dice.range(5, 40) {
            let mut id = [0; 16];
            id[..8].copy_from_slice(&self.plan.seed.to_be_bytes());
            id[8..].copy_from_slice(&number.to_be_bytes());
            let request = RequestId(id);
            let shared = self.nodes.iter().filter(|node| !node.inventory.apart).count();
            let mut submit = load::submission(request, shared, number as u32, &mut self.dice);
            if shared < count {
                load::seal(&mut submit.spec, &mut self.dice);
            }
            self.submissions.insert(request, Submission { submit, acknowledged: None, refused: false });
            let when = self.dice.range(100, HEAL * 2 / 3);
            self.at(when, Event::Submit(request));
        }
        for _ in 0..self.dice.range(0, 30) {
            let when = self.dice.range(1_000, HEAL);
            let (who, act) = load::wish(40, count, &mut self.dice);
            self.at(when, Event::Wish(who, Box::new(act)));
        }
        for number in 0..self.dice.range(0, 40) {
            let when = self.dice.range(1_000, HEAL);
            let new = load::step(number, 40, &mut self.dice);
            self.at(when, Event::Step(Box::new(new)));
        }
        for _ in 0..self.dice.range(0, 25) {
            let when = self.dice.range(1_000, HEAL - 1);
            let fault = self.fault(count);
            self.at(when, Event::Fault(fault));
        }
        if self.dice.percent(30) {
            // All machines die, one after the other.
            let (first, apart) = (self.dice.range(60_000, HEAL / 2), self.dice.range(0, 60_000));
            for at in 0..count {
                let long = self.dice.range(1_000, 200_000);
                self.at(first + at as u64 * apart, Event::Fault(Fault::Crash(at, long)));
            }
        }
        self.at(HEAL, Event::Heal);
    }

    fn fault(&mut self, count: usize) -> Fault {
        let at = self.dice.range(0, count as u64 - 1) as usize;
        let long = self.dice.choose(&[50, 3_000, 20_000, 70_000, 200_000]).unwrap_or(50);
        let long = long + self.dice.range(0, long);
        match self.dice.range(0, 16) {
            10..=16 => {
                let within_s = self.dice.range(1, 40);
                let leaves = [
                    None,
                    Some(Eviction::Killed),
                    Some(Eviction::Saved { within_s }),
                    Some(Eviction::Saved { within_s }),
                ];
                Fault::Owner(at, self.dice.choose(&leaves).flatten(), long)
            }
            0..=2 => Fault::Unplug(at, long),
            3 => Fault::Crash(at, long),
            4..=5 => Fault::KillDaemon(at, long),
            6..=7 => Fault::KillController(long),
            8 => Fault::Clock(self.dice.choose(&[0, 3_600_000, -3_600_000, 700, -900]).unwrap_or(0)),
            _ => Fault::Snapshot,
        }
    }

    // Time

    fn at(&mut self, when: Ms, event: Event) {
        self.queue.insert((when.max(self.now), self.next_event), event);
        self.next_event += 1;
    }

    fn after(&mut self, low: Ms, high: Ms, event: Event) {
        let wait = self.dice.range(low, high);
        self.at(self.now + wait, event);
    }

    /// A node looks at `when` whether it has something to do; an earlier look makes a later one needless.
    fn turn_at(&mut self, at: usize, when: Ms) {
        if self.turns.get(&at).is_none_or(|have| *have > when || *have < self.now) {
            self.turns.insert(at, when);
            self.at(when, Event::Turn(at));
        }
    }

    /// Runs to the end.
    ///
    /// # Errors
    /// An invariant does not hold.
    pub fn run(mut self) -> Result<Report, Box<Failure>> {
        while let Some(((when, _), event)) = self.queue.pop_first() {
            self.now = when;
            self.remember(&event);
            let result = self.happen(event).and_then(|()| invariant::after_each_event(&mut self));
            if let Err(broken) = result {
                return Err(self.failure(broken));
            }
            if self.now > HEAL && self.is_at_rest() {
                break;
            }
            if self.now > HEAL + REST {
                let broken = invariant::progress::still_open(&self);
                return Err(self.failure(broken));
            }
        }
        match invariant::at_the_end(&mut self) {
            Ok(()) => {
                let moves = self.nodes.iter().map(|node| node.moves).sum();
                Ok(Report { launches: self.witness.launches(), moves, ..self.report })
            }
            Err(broken) => Err(self.failure(broken)),
        }
    }

    fn remember(&mut self, event: &Event) {
        self.report.events += 1;
        let text = format!("{event:?}");
        for byte in self.now.to_be_bytes().iter().chain(text.as_bytes()) {
            self.report.trace = (self.report.trace ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
        if !matches!(event, Event::Turn(_) | Event::Second(_)) {
            if self.last.len() == TOLD {
                self.last.pop_front();
            }
            self.last.push_back((self.now, text));
        }
    }

    fn failure(&self, broken: Broken) -> Box<Failure> {
        let last = self.last.iter().map(|(when, text)| format!("{:>9} {text}", when)).collect();
        Box::new(Failure { what: format!("at {} ms: {broken}", self.now), last })
    }

    /// Everything that was accepted has ended, and no node has anything left of it.
    fn is_at_rest(&self) -> bool {
        let answered = self.submissions.values().all(|one| one.refused || one.acknowledged.is_some());
        answered
            && self.controller.up
            && self.controller.state.jobs().all(|job| job.is_over())
            && self.nodes.iter().all(SimNode::is_empty)
    }

    // What happens

    fn happen(&mut self, event: Event) -> Result<(), Broken> {
        match event {
            Event::Submit(request) => self.submit(request),
            Event::SubmitArrives(request) => self.submit_arrives(request),
            Event::Answer(request, job) => self.answer(request, job)?,
            Event::Wish(who, act) => self.wish(who, *act),
            Event::Step(new) => {
                if self.controller.up {
                    self.propose(Command::CreateStep { who: load::ROOT, new }, Waits::Nobody);
                }
            }
            Event::Client(job) => self.client(job)?,
            Event::Commit { life, command, waits } => self.commit(life, *command, waits)?,
            Event::FromNode(at, session, message) => self.node_says(at, session, message)?,
            Event::ToNode(at, session, message) => self.node_hears(at, session, message),
            Event::Turn(at) => self.turn(at),
            Event::NodeBack(at) => self.node_back(at),
            Event::Lent(at) => {
                self.owner_speaks(at, None);
            }
            Event::ControllerBack => self.controller_back()?,
            Event::Wake(life) => self.wake(life)?,
            Event::Planned(life) => self.planned(life)?,
            Event::Second(life) => self.second(life)?,
            Event::Fault(fault) => self.break_something(fault)?,
            Event::Heal => self.heal()?,
        }
        Ok(())
    }

    // Clients

    fn submit(&mut self, request: RequestId) {
        let open = self.submissions.get(&request).is_some_and(|one| one.acknowledged.is_none() && !one.refused);
        // One that has its answer asks again now and then, as a client does whose answer was lost.
        if open || (self.now < HEAL && self.dice.percent(30)) {
            self.after(1, 30, Event::SubmitArrives(request));
            self.after(2_000, 6_000, Event::Submit(request));
        }
    }

    fn submit_arrives(&mut self, request: RequestId) {
        if !self.controller.up || self.dice.percent(5) {
            return;
        }
        let Some(one) = self.submissions.get(&request) else { return };
        let command = Command::Submit(Box::new(one.submit.clone()));
        if self.plan.broken == Some(Break::AnswersBeforeCommit) && self.controller.state.request(request).is_none() {
            let job = self.controller.state.next_job();
            self.after(1, 1, Event::Answer(request, job));
        }
        self.propose(command, Waits::Client(request));
    }

    fn answer(&mut self, request: RequestId, job: JobId) -> Result<(), Broken> {
        let Some(one) = self.submissions.get_mut(&request) else { return Ok(()) };
        match one.acknowledged {
            None => {
                one.acknowledged = Some(job);
                self.report.acknowledged += 1;
            }
            Some(before) if before == job => {}
            Some(before) => return Err(Broken::new("acknowledged once", format!("{before} and then {job}"))),
        }
        Ok(())
    }

    fn wish(&mut self, who: Identity, act: Act) {
        if self.controller.up {
            self.propose(Command::Act { who, act }, Waits::Nobody);
        }
    }

    /// The client of an allocation: it holds the job, makes its step or waits, and ends or dies.
    fn client(&mut self, id: JobId) -> Result<(), Broken> {
        let Some(client) = self.clients.get(&id).copied().filter(|client| client.gone.is_none()) else { return Ok(()) };
        let job = self.controller.state.job(id).cloned();
        if job.as_ref().is_some_and(|job| !job.needs_client()) {
            self.clients.remove(&id);
            return Ok(());
        }
        self.after(500, 2_000, Event::Client(id));
        let Some(job) = job.filter(|_| self.controller.up) else { return Ok(()) };
        let who = Identity { uid: job.owner.uid, gid: job.owner.gid };
        if self.now < client.until {
            // The same again changes nothing: a controller that was started anew has forgotten it.
            self.lead(control::Event::Held { job: id, call: client.call })?;
            if job.state == JobState::Running && job.spec.client == Some(Client::Srun) {
                let mut new = load::step(u64::from(id.0) + 1_000_000, id.0, &mut self.dice);
                (new.job, new.spec) = (id, StepSpec::default());
                self.propose(Command::CreateStep { who, new: Box::new(new) }, Waits::Nobody);
            }
            return Ok(());
        }
        if client.finishes && job.state == JobState::Running {
            let jobs = JobRef { job: id, tasks: None, component: None };
            self.propose(Command::Act { who, act: Act::Finish { jobs, exit: ExitStatus::default() } }, Waits::Nobody);
            return Ok(());
        }
        if let Some(client) = self.clients.get_mut(&id) {
            client.gone = Some(self.now);
        }
        if self.plan.broken == Some(Break::MissesDeaths) {
            return Ok(());
        }
        self.lead(control::Event::Released { job: id, call: client.call })
    }

    // The log

    fn propose(&mut self, command: Command, waits: Waits) {
        let life = self.controller.life;
        self.after(1, 8, Event::Commit { life, command: Box::new(command), waits });
    }

    fn commit(&mut self, life: u64, command: Command, waits: Waits) -> Result<(), Broken> {
        // What had not reached the disk when its proposer died is gone.
        if life != self.controller.life || !self.controller.up {
            return Ok(());
        }
        let now = self.controller.clock(self.now);
        let stamp = self.controller.log_clock.read(now);
        if matches!(command, Command::TurnBack { .. }) {
            self.controller.log_clock.follow_machine(now);
        }
        let before = self.nodes_down();
        let step_of = match &command {
            Command::CreateStep { new, .. } => Some(new.job),
            _ => None,
        };
        let outcome = self.controller.apply(stamp, command).map_err(|what| Broken::new("replicas agree", what))?;
        self.report.entries += 1;
        if let (Some(id), Outcome::StepMade { step, .. }) = (step_of, &outcome) {
            let restarts = self.controller.state.job(id).map_or(0, |job| job.restarts);
            self.steps_made.insert((id, restarts, *step));
        }
        for node in self.nodes_down().difference(&before) {
            let name = self.controller.state.node(*node).map(|node| node.name.clone()).unwrap_or_default();
            if let Some(at) = self.nodes.iter().position(|node| node.name == name) {
                self.witness.given_up(at, self.now);
            }
        }
        invariant::after_each_entry(self)?;
        self.committed(waits, &outcome)?;
        self.lead(control::Event::Applied)
    }

    fn nodes_down(&self) -> BTreeSet<NodeId> {
        self.controller.state.nodes().filter(|node| node.liveness == Liveness::Down).map(|node| node.id).collect()
    }

    fn committed(&mut self, waits: Waits, outcome: &Outcome) -> Result<(), Broken> {
        match (waits, outcome) {
            (Waits::Client(request), Outcome::Submitted { job }) => {
                let needs_client = self.controller.state.job(*job).is_some_and(|job| job.needs_client());
                if needs_client && !self.clients.contains_key(job) {
                    let (long, finishes) = load::client(self.plan.seed, *job);
                    let (call, until) = (HoldId(u64::from(job.0)), self.now + long);
                    self.clients.insert(*job, AllocationClient { call, until, finishes, gone: None });
                    self.after(1, 50, Event::Client(*job));
                }
                self.witness.accepted(request, *job);
                if !self.dice.percent(5) {
                    self.after(1, 30, Event::Answer(request, *job));
                }
            }
            (Waits::Client(request), Outcome::Refused(_)) => {
                if let Some(one) = self.submissions.get_mut(&request) {
                    one.refused = true;
                }
            }
            (Waits::Hello(at, session), Outcome::Registered { node }) if !self.cut.contains(&session) => {
                if self.controller.attached.get(node).is_none_or(|have| have.session <= session) {
                    self.controller.attached.insert(*node, Attached { at, session });
                }
                self.send(at, session, ToNode::Welcome);
                return self.lead(control::Event::Attached { node: *node, stream: StreamId(session) });
            }
            (Waits::Reports(at, session, number), _) => self.send(at, session, ToNode::Taken(number)),
            (Waits::Planner, _) => return self.planned(self.controller.life),
            _ => {}
        }
        Ok(())
    }

    // The network

    /// When a message of a stream arrives: later than all before it.
    fn arrival(&mut self, session: Session, to_node: bool) -> Ms {
        let wait = self.dice.range(1, 20) + if self.dice.percent(2) { self.dice.range(0, 2_000) } else { 0 };
        let last = self.arrivals.entry((session, to_node)).or_insert(0);
        *last = (*last).max(self.now + wait);
        *last
    }

    fn send(&mut self, at: usize, session: Session, message: ToNode) {
        let when = self.arrival(session, true);
        self.at(when, Event::ToNode(at, session, message));
    }

    fn carries(&mut self, at: usize, session: Session) -> bool {
        // A stream that lost a byte carries nothing any more.
        let plugged = self.nodes.get(at).is_some_and(|node| node.plugged);
        if !plugged {
            self.cut.insert(session);
        }
        plugged && !self.cut.contains(&session)
    }

    fn node_says(&mut self, at: usize, session: Session, message: FromNode) -> Result<(), Broken> {
        if !self.carries(at, session) || !self.controller.up {
            self.cut.insert(session);
            return Ok(());
        }
        if let FromNode::Hello = message {
            let Some(node) = self.nodes.get(at) else { return Ok(()) };
            let command =
                Command::RegisterNode { name: node.name.clone(), inventory: Box::new(node.inventory.clone()) };
            self.propose(command, Waits::Hello(at, session));
            return Ok(());
        }
        let Some(node) = self.controller.node_of(at, session) else { return Ok(()) };
        self.lead(control::Event::Heard { node })?;
        match message {
            FromNode::Hello => {}
            FromNode::Beat { sent } => self.send(at, session, ToNode::Echo { sent }),
            FromNode::Reports(number, sent, mut reports) => {
                let log_time = self.controller.log_clock.read(self.controller.clock(self.now));
                control::set_right(&mut reports, sent, log_time);
                if self.controller.leader.listens_to(node, StreamId(session)) {
                    self.propose(Command::Report { node, reports }, Waits::Reports(at, session, number));
                }
            }
        }
        Ok(())
    }

    fn node_hears(&mut self, at: usize, session: Session, message: ToNode) {
        if !self.carries(at, session) {
            return;
        }
        let now = self.now;
        let Some(node) = self.nodes.get_mut(at) else { return };
        if !node.daemon {
            self.cut.insert(session);
            return;
        }
        if matches!(message, ToNode::Welcome) && node.dialled == Some(session) {
            node.dialled = None;
            node.session = Some(session);
        }
        if node.session == Some(session) {
            node.hear(message, now);
            self.turn(at);
        }
    }

    // Nodes

    fn turn(&mut self, at: usize) {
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
            let when = self.arrival(session, false);
            self.at(when, Event::FromNode(at, session, message));
        }
        self.turn_at(at, next.max(self.now + 1));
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
                self.turn_at(at, now + 1);
            }
        }
    }

    fn node_back(&mut self, at: usize) {
        let now = self.now;
        if let Some(node) = self.nodes.get_mut(at) {
            node.plugged = true;
            node.back(now);
        }
        self.turn(at);
    }

    // The controller

    fn controller_back(&mut self) -> Result<(), Broken> {
        if self.controller.up {
            return Ok(());
        }
        self.controller.start(self.now).map_err(|what| Broken::new("the mirror holds the state", what))?;
        let (settings, partitions) =
            (load::settings(&mut Dice::new(self.plan.seed)), load::partitions(self.nodes.len(), self.plan.seed));
        self.propose(Command::Configure { settings: Box::new(settings), partitions }, Waits::Nobody);
        let life = self.controller.life;
        self.after(900, 1_000, Event::Second(life));
        self.lead(control::Event::Wake)
    }

    /// Tells the leader of an event and does what it wants, as `gpunctld` does.
    fn lead(&mut self, event: control::Event) -> Result<(), Broken> {
        let now = self.controller.clock(self.now);
        let is_applied = event == control::Event::Applied;
        if event == control::Event::Second && self.controller.state.now() <= now.wall {
            self.controller.log_clock.follow_machine(now);
        }
        let step = self.controller.leader.step(&self.controller.state, event, now);
        if let Some(wake) = step.wake_ms.map(|ms| ms.max(self.now + 1))
            && self.controller.wake.is_none_or(|have| wake < have || have <= self.now)
        {
            self.controller.wake = Some(wake);
            let life = self.controller.life;
            self.at(wake, Event::Wake(life));
        }
        for act in step.acts {
            match act {
                control::Act::Propose(command) => self.propose(*command, Waits::Nobody),
                control::Act::Plan { number, aside } => self.plan(number, &aside)?,
                control::Act::NothingToPlan => {}
                control::Act::Post => {
                    let letter = |job: &Shared<Job>| Some((job.id, job.post.letters.last()?.number));
                    let last: Vec<_> = self.controller.state.unsent().filter_map(letter).collect();
                    for (job, through) in last {
                        self.propose(Command::TakeLetters { job, through }, Waits::Nobody);
                    }
                }
                control::Act::GiveUpPlan { number } => {
                    return Err(Broken::new("plans end", format!("plan {number} was given up")));
                }
                control::Act::Send { .. } if is_applied && self.plan.broken == Some(Break::SendsOnce) => {}
                control::Act::Send { node, stream, document, launches } => {
                    let Some(to) = self.controller.attached.get(&node).copied() else { continue };
                    let launch = |(job, attempt): &(_, _)| self.controller.launch(*job, *attempt, node);
                    let launches = launches.iter().filter_map(launch);
                    let message = ToNode::Sync(*document, launches.collect());
                    if to.session == stream.0 {
                        self.send(to.at, to.session, message);
                    }
                }
            }
        }
        Ok(())
    }

    fn wake(&mut self, life: u64) -> Result<(), Broken> {
        if life != self.controller.life || !self.controller.up {
            return Ok(());
        }
        self.lead(control::Event::Wake)
    }

    fn plan(&mut self, number: u64, aside: &BTreeSet<JobId>) -> Result<(), Broken> {
        let life = self.controller.life;
        let now = self.controller.wall(self.now);
        let state = &self.controller.state;
        let last = &self.controller.last_plan;
        let mut plan = gpun_sched::plan_after(last, state, now, &PlanLimits::default(), aside, &mut |_| true);
        if aside.is_empty() {
            invariant::plans::same_after(last, state, now, &plan)?;
        }
        let placements = plan.take_commands();
        self.controller.last_plan = plan.clone();
        self.controller.planned = Some(Planned { number, costly: plan.costly, unfinished: plan.unfinished });
        // Planning takes a while, and the placements reach the log one by one.
        let mut when = self.now + self.dice.range(1, 60);
        if placements.is_empty() {
            self.at(when, Event::Planned(life));
        }
        let last = placements.len().saturating_sub(1);
        for (number, placement) in placements.into_iter().enumerate() {
            let waits = if number == last { Waits::Planner } else { Waits::Nobody };
            when += self.dice.range(0, 2);
            self.at(when, Event::Commit { life, command: Box::new(placement), waits });
        }
        Ok(())
    }

    fn planned(&mut self, life: u64) -> Result<(), Broken> {
        if life != self.controller.life || !self.controller.up {
            return Ok(());
        }
        let Some(Planned { number, costly, unfinished }) = self.controller.planned.take() else { return Ok(()) };
        self.lead(control::Event::Planned { number, costly, unfinished })
    }

    fn second(&mut self, life: u64) -> Result<(), Broken> {
        if life != self.controller.life || !self.controller.up {
            return Ok(());
        }
        self.after(1_000, 1_000, Event::Second(life));
        self.lead(control::Event::Second)?;
        if self.now > HEAL && self.now / CARE != (self.now - 1_000) / CARE {
            self.care();
        }
        Ok(())
    }

    // Breaking and healing

    fn break_something(&mut self, fault: Fault) -> Result<(), Broken> {
        self.report.faults += 1;
        match fault {
            Fault::Unplug(at, long) => {
                if let Some(node) = self.nodes.get_mut(at) {
                    node.plugged = false;
                    let streams = node.session.into_iter().chain(node.dialled);
                    self.cut.extend(streams);
                }
                self.at(self.now + long, Event::NodeBack(at));
            }
            Fault::Crash(at, long) => {
                if let Some(node) = self.nodes.get_mut(at) {
                    self.cut.extend(node.session.into_iter().chain(node.dialled));
                    node.crash();
                }
                self.at(self.now + long, Event::NodeBack(at));
            }
            Fault::KillDaemon(at, long) => {
                if let Some(node) = self.nodes.get_mut(at) {
                    self.cut.extend(node.session.into_iter().chain(node.dialled));
                    node.kill_daemon();
                }
                self.at(self.now + long, Event::NodeBack(at));
            }
            Fault::KillController(long) => {
                let streams: Vec<Session> = self.controller.attached.values().map(|have| have.session).collect();
                self.cut.extend(streams);
                self.controller.die();
                self.at(self.now + long, Event::ControllerBack);
            }
            Fault::Owner(at, leave, long) => {
                if self.owner_speaks(at, Some(leave)) {
                    self.at(self.now + long, Event::Lent(at));
                }
            }
            Fault::Clock(off) => self.controller.clock_off = off,
            Fault::Snapshot => self.controller.restart_replica().map_err(|what| Broken::new("replicas agree", what))?,
        }
        Ok(())
    }

    /// The owner takes a machine back or lends it again; false: its daemon does not answer him. The controller hears of it on a new
    /// stream.
    fn owner_speaks(&mut self, at: usize, word: Option<Option<Eviction>>) -> bool {
        let now = self.now;
        let Some(node) = self.nodes.get_mut(at).filter(|node| node.daemon) else { return false };
        self.cut.extend(node.session.into_iter().chain(node.dialled));
        node.hear_owner(word, now);
        self.turn(at);
        true
    }

    fn heal(&mut self) -> Result<(), Broken> {
        self.controller.clock_off = 0;
        self.controller_back()?;
        for at in 0..self.nodes.len() {
            self.node_back(at);
            self.owner_speaks(at, None);
        }
        self.care();
        Ok(())
    }

    /// What an operator does afterwards: puts nodes back into service, lets held jobs go, and ends what can never start.
    fn care(&mut self) {
        let state = &self.controller.state;
        let mut acts = Vec::new();
        for node in state.nodes() {
            if node.drain.is_some() || node.liveness == Liveness::Down {
                acts.push(Act::UpdateNode { name: node.name.clone(), change: NodeChange::Resume });
            }
        }
        acts.extend(state.reservations().map(|one| Act::DeleteReservation { name: one.name.clone() }));
        acts.extend(state.undelivered().map(|job| Act::Depot(gpun_core::depot::News::Delivered(job.id))));
        for job in state.queue() {
            // The porter's part: each task of a chained array waits for a new copy of the workspace.
            if job.awaits_copy() {
                acts.push(Act::Depot(gpun_core::depot::News::Copied(job.id, gpun_core::Digest([1; 32]), 1)));
            }
            let jobs = JobRef { job: job.id, tasks: None, component: None };
            // What was submitted held was not looked at then.
            let asks = JobSpec { hold: false, dependency: None, ..(*job.spec).clone() };
            let never = job.spec.hold && state.would_accept(&job.owner, &asks).is_err();
            // One whose reservation is over waits for ever, as one whose dependency is lost.
            let reserved = job.spec.reservation.is_some();
            if never || reserved || job.dependency.as_ref().is_some_and(|on| on.is_lost()) {
                acts.push(Act::Cancel(jobs));
            } else if job.hold != Hold::None {
                acts.push(Act::Release(jobs));
            }
        }
        for act in acts {
            self.propose(Command::Act { who: load::ROOT, act }, Waits::Nobody);
        }
    }

    /// True if the stream of a node works.
    pub fn is_attached(&self, at: usize) -> bool {
        let Some(node) = self.nodes.get(at) else { return false };
        let session = node.session.filter(|session| !self.cut.contains(session));
        node.plugged
            && node.daemon
            && self.controller.up
            && session.is_some_and(|session| self.controller.attached.values().any(|have| have.session == session))
    }
}
