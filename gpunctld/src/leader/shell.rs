//! Carries out what the leader decides ([`gpun_control`]): proposals, plans on a thread of their own, documents to nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use gpun_control::{Act, Leader, Now, StreamId};
use gpun_core::{Command, JobId, NodeId, Outcome, State, TimeMs, bounds::shorten, command::JobReport};
use gpun_proto::{
    decode,
    log::with_causes,
    pb::{self, to_node},
};
use gpun_raft_store::Store;
use gpun_sched::{Plan, PlanLimits};
use tokio::sync::{mpsc, oneshot};

use super::{
    event::{Answers, Event},
    feed::{NodeFeed, attempt_of},
    launch::launch,
    mail::{self, Mail},
    pending::Pending,
    planner::Planner,
    reports,
    start_faults::{self, StartWatch},
    volatile::{Health, Volatile},
};
use crate::{
    log::{
        app::App,
        propose::{Proposer, clock_now},
    },
    network::relay::Ends,
};

/// Events that wait at most; senders wait beyond that.
pub const EVENTS_MAX: usize = 4096;
/// Jobs whose letters are sent at a time.
const LETTERS_TOGETHER: usize = 100;
/// Between two looks at whether nodes start their jobs.
const START_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A node that has been silent for longer is not expected to start jobs.
const SILENT_S: u64 = 60;

/// The loop around the leader.
pub struct Shell {
    store: Store<App>,
    proposer: Proposer,
    volatile: Arc<Volatile>,
    events: mpsc::Sender<Event>,
    cluster_dir: String,
    leader: Leader,
    /// When to wake the leader.
    wake: Option<Instant>,
    /// The ways to nodes.
    ways: BTreeMap<NodeId, (StreamId, mpsc::Sender<pb::ToNode>)>,
    /// Each node in `ways` has a feed.
    feeds: BTreeMap<NodeId, NodeFeed>,
    start_watches: BTreeMap<NodeId, StartWatch>,
    starts_checked: Instant,
    /// The tasks that write each node's reports into the log.
    recorders: BTreeMap<NodeId, mpsc::UnboundedSender<reports::Message>>,
    /// Where nodes find the controllers, as they were told.
    controllers: Vec<String>,
    /// Questions that nodes have not answered yet.
    questions: Pending<NodeId, Answers>,
    /// Questions of the dashboard.
    asks: Pending<NodeId, oneshot::Sender<pb::node_answer::Answer>>,
    /// Relays that nodes, by name, have not opened yet.
    relays: Pending<String, oneshot::Sender<Ends>>,
    /// Takes letters to send; none: there is no way to.
    mailer: Option<mpsc::Sender<Mail>>,
    planner: Planner,
    /// The plan that is being made.
    watched: Arc<Watched>,
    started: Instant,
}

/// What the loop and the planner's thread tell each other.
#[derive(Default)]
struct Watched {
    /// The job that is looked at.
    job: AtomicU32,
    /// Nobody waits for the plan any more.
    given_up: AtomicBool,
}

impl Shell {
    /// A loop for this store; `events` is where its own tasks report.
    pub fn new(
        store: Store<App>,
        proposer: Proposer,
        volatile: Arc<Volatile>,
        events: mpsc::Sender<Event>,
        cluster_dir: String,
        mailer: Option<mpsc::Sender<Mail>>,
    ) -> Self {
        let started = Instant::now();
        Self {
            store,
            proposer,
            volatile,
            events,
            cluster_dir,
            leader: Leader::new(Now { ms: 0, wall: clock_now() }),
            wake: Some(started),
            ways: BTreeMap::new(),
            feeds: BTreeMap::new(),
            start_watches: BTreeMap::new(),
            starts_checked: started,
            recorders: BTreeMap::new(),
            controllers: Vec::new(),
            questions: Pending::new(Answers::is_closed),
            asks: Pending::new(oneshot::Sender::is_closed),
            relays: Pending::new(oneshot::Sender::is_closed),
            mailer,
            planner: Planner::default(),
            watched: Arc::default(),
            started,
        }
    }

    /// Runs until all senders of events are gone.
    pub async fn run(mut self, mut events: mpsc::Receiver<Event>) {
        loop {
            let wake = self.wake.unwrap_or_else(Instant::now);
            let event = tokio::select! {
                event = events.recv() => match event {
                    Some(event) => event,
                    None => return,
                },
                () = tokio::time::sleep_until(wake.into()), if self.wake.is_some() => {
                    self.lead(gpun_control::Event::Wake);
                    continue;
                }
            };
            self.on(event);
        }
    }

    fn on(&mut self, event: Event) {
        match event {
            Event::Leader(event) => {
                if matches!(event, gpun_control::Event::Second) {
                    self.look_at_members();
                    self.check_starts();
                }
                let is_applied = matches!(event, gpun_control::Event::Applied);
                self.lead(event);
                if is_applied {
                    self.send_waiting_launches();
                }
            }
            Event::Planned { number, plan } => {
                for job in &plan.costly {
                    tracing::warn!(
                        job = job.0,
                        "finding room for a job takes too much work; it is left out for a while"
                    );
                }
                let (costly, unfinished) = (plan.costly.clone(), plan.unfinished);
                self.volatile.plan.store(Arc::new(plan));
                self.lead(gpun_control::Event::Planned { number, costly, unfinished });
            }
            Event::Attached { stream, node, to_node, steps_at, greeting } => {
                self.look_at_members();
                if self.ways.get(&node).is_none_or(|(have, _)| *have <= stream) {
                    let _ = to_node.try_send(self.where_controllers_are());
                    self.ways.insert(node, (stream, to_node));
                    self.feeds.insert(node, NodeFeed::new(node, greeting.sync_format));
                    self.start_watches.entry(node).or_default().note_new_stream();
                }
                self.heard(node, None);
                if let Ok(mut known) = self.volatile.health.lock() {
                    let health = known.entry(node).or_default();
                    (health.steps_at, health.greeting) = (steps_at, Some(greeting));
                }
                self.lead(gpun_control::Event::Attached { node, stream });
            }
            Event::Reports { stream, node, reports } => {
                self.heard(node, None);
                if self.leader.listens_to(node, stream) {
                    self.record(node, reports);
                }
            }
            Event::Health { node, health } => {
                // No other leader counts the node's silence from before the majority's last answer, so the lease does not either.
                let silence = self.store.majority_silence().map(|silence| silence.as_millis() as u64);
                let said = silence.map(|silence_ms| health.said.saturating_sub(silence_ms));
                self.heard(node, Some(health));
                // After that: what is answered counts as heard.
                if let Some(((_, to_node), said)) = self.ways.get(&node).zip(said) {
                    let beat = to_node::Message::Beat(pb::Beat { said });
                    let _ = to_node.try_send(pb::ToNode { message: Some(beat) });
                }
            }
            Event::Relay { node, waits } => {
                if let Some((_, to_node)) = self.ways.get(&node) {
                    let view = self.store.view();
                    let name = view.view.node(node).map(|node| node.name.as_str()).unwrap_or_default();
                    let relay =
                        to_node::Message::Relay(pb::OpenRelay { number: self.relays.ask(name.to_owned(), waits) });
                    let _ = to_node.try_send(pb::ToNode { message: Some(relay) });
                }
            }
            Event::Relayed { node, number, ends } => match self.relays.answer(&node, number) {
                Some(waits) => drop(waits.send(ends)),
                None => tracing::warn!("a relay was opened for which nobody asked"),
            },
            Event::Measure { job, nodes, answers } => {
                for (node, (_, to_node)) in nodes.iter().filter_map(|node| Some((*node, self.ways.get(node)?))) {
                    let number = self.questions.ask(node, answers.clone());
                    let measure = to_node::Message::Measure(pb::Measure { number, job_id: job.0 });
                    // Who hears nothing in time says so.
                    let _ = to_node.try_send(pb::ToNode { message: Some(measure) });
                }
            }
            Event::Ask { node, ask, answer } => {
                // Half of a node's queue stays free for what its jobs need.
                if let Some((_, way)) = self.ways.get(&node).filter(|(_, way)| way.capacity() > way.max_capacity() / 2)
                {
                    let ask = pb::NodeAsk { number: self.asks.ask(node, answer), ask: Some(ask) };
                    let _ = way.try_send(pb::ToNode { message: Some(to_node::Message::Ask(ask)) });
                }
            }
            Event::Answered { node, answer } => {
                if let Some((waiter, answer)) = self.asks.answer(&node, answer.number).zip(answer.answer) {
                    let _ = waiter.send(answer);
                }
            }
            Event::OtherControllers { addresses, told } => {
                self.announce_controllers(addresses);
                drop(told);
            }
            Event::Measured { node, measured } => {
                if let Some(answers) = self.questions.answer(&node, measured.number) {
                    // There is room for the answers of all nodes that were asked.
                    let _ = answers.try_send((node, measured.steps));
                }
            }
            Event::Detached { stream, node } => self.detach(node, stream),
        }
    }

    fn look_at_members(&mut self) {
        let members = self.store.status().members;
        self.announce_controllers(members.into_iter().map(|one| one.member.addr).collect());
    }

    /// Tells the nodes where they find the controllers, when there are others than before.
    fn announce_controllers(&mut self, mut now: Vec<String>) {
        // The only one is where the nodes have found it.
        if now.len() < 2 {
            now.clear();
        }
        now.sort();
        if now != self.controllers {
            self.controllers = now;
            let message = self.where_controllers_are();
            self.ways.values().for_each(|(_, to_node)| drop(to_node.try_send(message.clone())));
        }
    }

    fn where_controllers_are(&self) -> pb::ToNode {
        let known = pb::Controllers { addresses: self.controllers.clone() };
        pb::ToNode { message: Some(to_node::Message::Controllers(known)) }
    }

    fn now(&self) -> Now {
        Now { ms: self.started.elapsed().as_millis() as u64, wall: clock_now() }
    }

    /// Tells the leader of an event and does what it wants.
    fn lead(&mut self, event: gpun_control::Event) {
        let now = self.now();
        let view = self.store.view().view.clone();
        if matches!(event, gpun_control::Event::Second) && view.now() <= now.wall {
            self.proposer.follow_machine();
        }
        if matches!(event, gpun_control::Event::PlanFailed { .. }) {
            // Its thread is stuck or gone.
            self.planner = Planner::default();
        }
        let step = self.leader.step(&view, event, now);
        self.wake = step.wake_ms.map(|ms| self.started + Duration::from_millis(ms));
        step.acts.into_iter().for_each(|act| self.carry_out(&view, act));
    }

    fn carry_out(&mut self, view: &State, act: Act) {
        match act {
            Act::Propose(command) => {
                if let Command::NodeLost { node } = &*command {
                    let node = view.node(*node).map(|node| node.name.as_str()).unwrap_or_default();
                    tracing::warn!(node, "node silent; marking it down, its jobs are requeued or fail");
                }
                if let Command::TurnBack { to } = &*command {
                    let ahead_s = view.now().since_s(*to);
                    tracing::warn!(
                        ahead_s,
                        "a clock was wrong: the cluster's time is ahead, and is set back to the present one"
                    );
                }
                self.propose(*command);
            }
            Act::Plan { number, aside } => self.plan(view.clone(), number, aside),
            Act::Post => self.post(view),
            Act::NothingToPlan => self.volatile.plan.store(Arc::default()),
            Act::GiveUpPlan { number } => {
                self.watched.given_up.store(true, Ordering::Relaxed);
                let job = JobId(self.watched.job.load(Ordering::Relaxed));
                tracing::error!(
                    job = job.0,
                    "a plan does not end; planning continues without this job, please report it"
                );
                self.lead(gpun_control::Event::PlanFailed { number, job });
            }
            Act::Send { node, stream, document, launches } => {
                if self.leader.listens_to(node, stream)
                    && let Some(feed) = self.feeds.get_mut(&node)
                {
                    feed.update(view, *document, &launches);
                    self.send(view, node);
                }
            }
        }
    }

    /// Sends the letters that wait. Nobody else sends what is taken out of the log's state here.
    fn post(&self, view: &State) {
        let Some(mailer) = &self.mailer else { return };
        for job in view.unsent().take(LETTERS_TOGETHER).cloned() {
            let letters: Vec<_> = job.post.letters.iter().map(|letter| mail::write(view, &job, letter)).collect();
            let through = job.post.letters.last().map_or(0, |letter| letter.number);
            let (mailer, proposer) = (mailer.clone(), self.proposer.clone());
            tokio::spawn(async move {
                let taken = proposer.propose(Command::TakeLetters { job: job.id, through }).await;
                let Ok(Outcome::Done { count }) = taken else { return };
                // Those before were taken by an earlier call.
                let earlier = letters.len().saturating_sub(count as usize);
                for letter in letters.into_iter().skip(earlier) {
                    if mailer.try_send(letter).is_err() {
                        tracing::warn!(job = job.id.0, "a letter is dropped: too many wait to be sent");
                    }
                }
            });
        }
    }

    // Planning

    /// Plans on a view and proposes what comes out.
    fn plan(&mut self, view: State, number: u64, aside: BTreeSet<JobId>) {
        let watched = Arc::new(Watched::default());
        self.watched = watched.clone();
        let (made, plan) = oneshot::channel();
        let (looks, volatile) = (watched.clone(), self.volatile.clone());
        let started = self.planner.run(move || {
            let begun = Instant::now();
            let plan = make_plan(&volatile.plan.load_full(), &view, &aside, &looks);
            volatile.stats.planned(&plan, view.queue_len(), begun.elapsed());
            let _ = made.send(plan);
        });
        if let Err(error) = started {
            tracing::error!(%error, "cannot start a plan");
        }
        let (proposer, events) = (self.proposer.clone(), self.events.clone());
        tokio::spawn(async move {
            let event = match plan.await {
                Ok(mut plan) => {
                    let _ = events.send(Event::Leader(gpun_control::Event::PlanMade { number })).await;
                    place(&proposer, plan.take_commands()).await;
                    Event::Planned { number, plan }
                }
                Err(_) => {
                    let job = JobId(watched.job.load(Ordering::Relaxed));
                    tracing::error!(job = job.0, "the planner failed at a job; it is left out for a while");
                    Event::Leader(gpun_control::Event::PlanFailed { number, job })
                }
            };
            let _ = events.send(event).await;
        });
    }

    // Nodes

    /// Proposes what a node reports, and tells it once that is in the log.
    fn record(&mut self, node: NodeId, reports: pb::Reports) {
        let Some((_, to_node)) = self.ways.get(&node) else { return };
        let decoded: Result<Vec<JobReport>, _> = reports.reports.iter().map(|report| decode(report)).collect();
        let decoded = match decoded {
            Ok(mut decoded) => {
                decoded.iter_mut().for_each(shorten);
                gpun_control::set_right(&mut decoded, TimeMs(reports.sent_ms), self.proposer.log_time());
                decoded
            }
            Err(error) => {
                tracing::error!(node = node.0, %error, "a node's reports can't be read: is it of the same version?");
                return;
            }
        };
        for report in &decoded {
            if let Some(cause) = self.start_watches.entry(node).or_default().note_report(report) {
                self.drain_faulty(node, &cause);
            }
        }
        let recorder = self.recorders.entry(node).or_insert_with(|| {
            let (recorder, messages) = mpsc::unbounded_channel();
            let proposer = self.proposer.clone();
            tokio::spawn(async move { reports::record(node, messages, |command| proposer.propose(command)).await });
            recorder
        });
        let _ = recorder.send(reports::Message { number: reports.number, reports: decoded, to_node: to_node.clone() });
    }

    fn heard(&mut self, node: NodeId, health: Option<pb::Health>) {
        if let Ok(mut known) = self.volatile.health.lock() {
            let entry: &mut Health = known.entry(node).or_default();
            entry.last_contact = clock_now();
            if let Some(health) = health {
                let readings = health.gpus.iter().take(gpun_core::gpu::GPUS_MAX as usize);
                entry.readings = readings.filter_map(|reading| gpun_proto::decode(reading).ok()).collect();
                entry.load_hundredths = Some(health.load_hundredths);
                entry.memory_unused = Some(gpun_core::MemoryMib(health.memory_unused_mib));
            }
        }
        self.lead(gpun_control::Event::Heard { node });
    }

    fn detach(&mut self, node: NodeId, stream: StreamId) {
        if self.ways.get(&node).is_some_and(|(have, _)| *have == stream) {
            self.ways.remove(&node);
            self.feeds.remove(&node);
            tracing::info!(node = node.0, "node detached");
        }
        self.lead(gpun_control::Event::Detached { node, stream });
    }

    /// The nodes of a job with the addresses from which they speak. That of a machine for itself is of no use to others.
    fn hosts_of(&self, view: &State, job: JobId) -> Vec<pb::HostName> {
        let nodes = view.job(job).and_then(|job| job.run.as_ref()).into_iter().flat_map(|run| &run.allocs);
        let found = nodes.filter_map(|alloc| {
            let address = self.volatile.health_of(alloc.node).steps_at?.ip();
            Some((view.node(alloc.node)?.name.clone(), address))
        });
        let found: Vec<(String, IpAddr)> = found.collect();
        let on_one_machine = found.iter().all(|(_, address)| address.is_loopback());
        let used = found.into_iter().filter(|(_, address)| on_one_machine || !address.is_loopback());
        used.map(|(name, address)| pb::HostName { name, address: address.to_string() }).collect()
    }

    /// Where the node is reached that saved a job which goes on on another.
    fn saved_at(&self, view: &State, job: JobId, on: NodeId) -> String {
        let by = view.job(job).and_then(|job| job.checkpoint.as_ref()?.node).filter(|by| *by != on);
        by.and_then(|by| self.volatile.health_of(by).steps_at).map(|at| at.to_string()).unwrap_or_default()
    }

    fn assemble(&self, view: &State, job: JobId, node: NodeId) -> Option<pb::Launch> {
        match launch(view, job, node, &*self.store.mirror(), &self.cluster_dir) {
            Ok(launch) => Some(pb::Launch {
                hosts: self.hosts_of(view, job),
                resume_at: self.saved_at(view, job, node),
                ..launch
            }),
            Err(error) => {
                tracing::error!(job = job.0, error = %with_causes(&error), "a job can't be sent to its node");
                None
            }
        }
    }

    /// Sends a node its document if that has changed, and the launches that it has room for.
    ///
    /// Documents and beats share one queue. A beat that overtook a document would let the node resume a job that runs elsewhere.
    fn send(&mut self, view: &State, node: NodeId) {
        let Some((stream, to_node)) = self.ways.get(&node).cloned() else { return };
        let Some(mut feed) = self.feeds.remove(&node) else { return };
        let launches = feed.take_launches(view, |(job, _)| self.assemble(view, job, node));
        for launch in &launches {
            if !feed.is_inherited(attempt_of(launch)) {
                self.start_watches.entry(node).or_default().note_sent(launch);
            }
        }
        let messages = feed.messages(launches);
        self.feeds.insert(node, feed);
        let messages = match messages {
            Ok(messages) => messages,
            Err(error) => {
                self.drain_faulty(node, &error.to_string());
                return self.detach(node, stream);
            }
        };
        for message in messages {
            if to_node.try_send(pb::ToNode { message: Some(message) }).is_err() {
                tracing::warn!(node = node.0, "node is not reading its stream; disconnecting it");
                return self.detach(node, stream);
            }
        }
    }

    /// Uses the room that started jobs have left. A start does not change its node's document, so the leader asks for nothing.
    fn send_waiting_launches(&mut self) {
        let waiting = self.feeds.iter().filter(|(_, feed)| feed.has_waiting_launches());
        let nodes: Vec<NodeId> = waiting.map(|(node, _)| *node).collect();
        let applied = self.store.view();
        for node in nodes {
            self.send(&applied.view, node);
        }
    }

    fn drain_faulty(&self, node: NodeId, cause: &str) {
        if let Some(node) = self.store.view().view.node(node)
            && let Some(command) = start_faults::drain(node, cause)
        {
            self.propose(command);
        }
    }

    fn check_starts(&mut self) {
        if self.starts_checked.elapsed() < START_CHECK_INTERVAL {
            return;
        }
        self.starts_checked = Instant::now();
        let now = self.now();
        let applied = self.store.view();
        for node in applied.view.nodes() {
            if now.wall.since_s(self.volatile.health_of(node.id).last_contact) > SILENT_S {
                self.start_watches.remove(&node.id);
            } else if let Some(command) = self.start_watches.entry(node.id).or_default().check(&applied.view, node, now)
            {
                self.propose(command);
            }
        }
    }

    /// Proposes something whose outcome shows in the state.
    fn propose(&self, command: Command) {
        let proposer = self.proposer.clone();
        tokio::spawn(async move {
            if let Err(error) = proposer.propose(command).await {
                tracing::warn!(%error, "a proposal of the controller's own was not taken");
            }
        });
    }
}

/// Makes a plan, and says meanwhile which job it looks at.
fn make_plan(last: &Plan, view: &State, aside: &BTreeSet<JobId>, watched: &Watched) -> Plan {
    gpun_sched::plan_after(last, view, clock_now(), &PlanLimits::default(), aside, &mut |job| {
        watched.job.store(job.0, Ordering::Relaxed);
        !watched.given_up.load(Ordering::Relaxed)
    })
}

/// Proposes what a plan decided.
async fn place(proposer: &Proposer, commands: Vec<Command>) {
    let proposals: Vec<_> = commands
        .into_iter()
        .map(|command| {
            let proposer = proposer.clone();
            tokio::spawn(async move { proposer.propose(command).await })
        })
        .collect();
    for proposal in proposals {
        match proposal.await {
            Ok(Ok(gpun_core::Outcome::Refused(refusal))) => tracing::debug!(%refusal, "a placement came too late"),
            Ok(Err(error)) => tracing::warn!(%error, "a placement was not taken"),
            _ => {}
        }
    }
}
