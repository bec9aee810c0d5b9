//! The leader's event loop, which does the I/O for the decisions of [`gpun_control`].
//!
//! [`Leader`] is pure: it takes an event and the state, and returns what to do. The [`Shell`] feeds it events and
//! carries out its acts: it proposes commands, runs plans on a thread of their own, and sends documents to nodes. It
//! also passes clients' requests on to nodes, because it owns their streams.
//!
//! The loop awaits nothing but its next event. Proposals and plans run in other tasks, and their results come back as
//! events or show in the state. Messages for a node go into a bounded queue. If that is full, a document or a launch
//! costs the node its stream, an acknowledgement of reports waits in its own task, and any other message is dropped.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use gpun_control::{Act, Event as ControlEvent, Leader, Now, StreamId};
use gpun_core::{
    Command, JobId, MemoryMib, NodeId, Outcome, State, TimeMs, bounds::shorten, command::JobReport, gpu::GPUS_MAX,
};
use gpun_host::{log::Discard as _, log::with_causes};
use gpun_proto::{
    background::TrafficClass,
    decode,
    pb::{self, to_node},
};
use gpun_raft_store::Store;
use gpun_sched::Plan;
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use super::{
    chunk_names,
    event::{LoopEvent, MeasurementSender},
    feed::{NodeFeed, attempt_of},
    launch,
    mail::{self, Mail},
    pending::PendingRequests,
    placements,
    planner::{PlanProgress, PlannerThread, make_plan},
    reports::{self, ReportBatch},
    start_faults::{self, StartWatch},
    volatile::{Greeting, VolatileState},
};
use crate::{
    log::{
        app::StateMachine,
        propose::{Proposer, clock_now},
    },
    network::relay::RelayCall,
};

/// Most events that wait for the loop. Beyond that, their senders wait.
pub(crate) const EVENTS_MAX: usize = 4096;
/// Most jobs whose letters one [`Act::Post`] sends.
const JOBS_PER_POST_MAX: usize = 100;

/// An event comes each second, so a longer gap than this means that the process has hung.
const HANG_MIN: Duration = Duration::from_secs(3);
/// How often the loop checks whether nodes start their jobs.
const START_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A node that has been silent for longer is not expected to start jobs.
const SILENT_AFTER_S: u64 = 60;

/// The state of the leader's event loop.
pub(crate) struct Shell {
    store: Store<StateMachine>,
    proposer: Proposer,
    volatile: Arc<VolatileState>,
    /// The loop's own inbox, to which its tasks report.
    events: mpsc::Sender<LoopEvent>,
    cluster_dir: String,
    leader: Leader,
    /// The time at which `leader` wants its next [`ControlEvent::Wake`].
    wake_at: Option<Instant>,
    /// The newest stream of each attached node.
    outlets: BTreeMap<NodeId, NodeOutlet>,
    /// Each node in `outlets` has a feed.
    feeds: BTreeMap<NodeId, NodeFeed>,
    start_watches: BTreeMap<NodeId, StartWatch>,
    starts_checked_at: Instant,
    /// The queues of the tasks that write each node's reports into the log.
    recorders: BTreeMap<NodeId, mpsc::UnboundedSender<ReportBatch>>,
    /// The controllers' addresses as the nodes were last told them, sorted.
    announced_controllers: Vec<String>,
    measurements: PendingRequests<NodeId, MeasurementSender>,
    dashboard_requests: PendingRequests<NodeId, oneshot::Sender<pb::node_answer::Answer>>,
    /// The relays that nodes have yet to open. The peer is the node's name, which is all that its call shows.
    relays: PendingRequests<String, oneshot::Sender<RelayCall>>,
    /// `None` if this machine cannot send mail.
    mailer: Option<mpsc::Sender<Mail>>,
    planner: PlannerThread,
    /// The progress of the latest plan.
    plan_progress: Arc<PlanProgress>,
    /// The origin of the monotonic clock that `leader` sees.
    started: Instant,
}

/// The sending half of a node's stream.
#[derive(Clone)]
struct NodeOutlet {
    stream: StreamId,
    sender: mpsc::Sender<pb::ToNode>,
}

impl NodeOutlet {
    /// Queues a message without waiting. Returns false if the queue is full or the stream has ended.
    fn try_send(&self, message: to_node::Message) -> bool {
        self.sender.try_send(pb::ToNode { message: Some(message) }).is_ok()
    }

    fn is_mostly_free(&self) -> bool {
        self.sender.capacity() > self.sender.max_capacity() / 2
    }
}

impl Shell {
    /// Creates the loop. `events` must send to the receiver that [`Shell::run`] gets.
    pub(crate) fn new(
        store: Store<StateMachine>,
        proposer: Proposer,
        volatile: Arc<VolatileState>,
        events: mpsc::Sender<LoopEvent>,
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
            wake_at: Some(started),
            outlets: BTreeMap::new(),
            feeds: BTreeMap::new(),
            start_watches: BTreeMap::new(),
            starts_checked_at: started,
            recorders: BTreeMap::new(),
            announced_controllers: Vec::new(),
            measurements: PendingRequests::new(MeasurementSender::is_closed),
            dashboard_requests: PendingRequests::new(oneshot::Sender::is_closed),
            relays: PendingRequests::new(oneshot::Sender::is_closed),
            mailer,
            planner: PlannerThread::default(),
            plan_progress: Arc::default(),
            started,
        }
    }

    /// Handles events until the task is aborted or `inbox` is closed.
    pub(crate) async fn run(mut self, mut inbox: mpsc::Receiver<LoopEvent>) {
        let mut last_event_at = Instant::now();
        loop {
            let wake_at = self.wake_at.unwrap_or_else(Instant::now);
            let event = tokio::select! {
                event = inbox.recv() => event,
                () = tokio::time::sleep_until(wake_at), if self.wake_at.is_some() => Some(LoopEvent::Leader(ControlEvent::Wake)),
            };
            // While this process hung it could hear nobody, so that time must not count as the silence of nodes or clients.
            let now = Instant::now();
            let gap = now - std::mem::replace(&mut last_event_at, now);
            if gap > HANG_MIN {
                tracing::warn!(
                    seconds = gap.as_secs(),
                    "this controller has not run for a while; extending its timeouts"
                );
                self.started += gap;
            }
            let Some(event) = event else { return };
            self.handle(event);
        }
    }

    fn handle(&mut self, event: LoopEvent) {
        match event {
            LoopEvent::Leader(ControlEvent::Second) => {
                self.announce_members();
                self.check_starts();
                self.step_leader(ControlEvent::Second);
            }
            LoopEvent::Leader(ControlEvent::Applied) => {
                self.step_leader(ControlEvent::Applied);
                self.send_waiting_launches();
            }
            LoopEvent::Leader(event) => self.step_leader(event),
            LoopEvent::Planned { number, plan } => self.finish_plan(number, plan),
            LoopEvent::Attached { stream, node, to_node, steps_at, greeting } => {
                self.attach(node, NodeOutlet { stream, sender: to_node }, steps_at, greeting);
            }
            LoopEvent::Reports { stream, node, reports } => {
                self.note_contact(node, None);
                if self.leader.listens_to(node, stream) {
                    self.record_reports(node, reports);
                }
            }
            LoopEvent::Health { node, health } => self.answer_heartbeat(node, health),
            LoopEvent::Relay { node, class, waiter } => self.request_relay(node, class, waiter),
            LoopEvent::Relayed { node_name, number, call } => match self.relays.answer(&node_name, number) {
                Some(waiter) => drop(waiter.send(call)),
                None => tracing::warn!("a node opened a relay that nobody is waiting for; closing it"),
            },
            LoopEvent::Measure { job, nodes, answers } => self.request_measurements(job, &nodes, &answers),
            LoopEvent::Measured { node, measured } => {
                if let Some(answers) = self.measurements.answer(&node, measured.number) {
                    // The channel has room for the answers of all nodes that were asked.
                    answers.try_send((node, measured.steps)).log_err();
                }
            }
            LoopEvent::Ask { node, ask, answer } => self.send_dashboard_request(node, ask, answer),
            LoopEvent::Answered { node, answer } => {
                if let Some(waiter) = self.dashboard_requests.answer(&node, answer.number)
                    && let Some(answer) = answer.answer
                {
                    waiter.send(answer).ignore_closed();
                }
            }
            LoopEvent::AskChunkNames { node, request } => {
                self.pass_on(chunk_names::route_request(&self.store.view().view, node, request));
            }
            LoopEvent::ChunkNames { node, answer } => {
                self.pass_on(chunk_names::route_answer(&self.store.view().view, &self.volatile, node, answer));
            }
            LoopEvent::StoredJobs { node, request } => {
                self.pass_on(super::stored_jobs::answer(&self.store.view().view, node, &request));
            }
            LoopEvent::OtherControllers { addresses, told } => {
                self.announce_controllers(addresses);
                drop(told);
            }
            LoopEvent::Detached { stream, node } => self.detach(node, stream),
        }
    }

    // The leader's decisions

    fn now(&self) -> Now {
        Now { ms: self.started.elapsed().as_millis() as u64, wall: clock_now() }
    }

    /// Passes an event to the leader, and carries out the acts that it returns.
    fn step_leader(&mut self, event: ControlEvent) {
        let now = self.now();
        let state = self.store.view().view.clone();
        // After the machine's clock is set back, the log's clock runs ahead of it. That is needed only while an entry
        // has a later stamp.
        if matches!(event, ControlEvent::Second) && state.now() <= now.wall {
            self.proposer.follow_machine();
        }
        if matches!(event, ControlEvent::PlanFailed { .. }) {
            // The planner's thread is stuck or has panicked, so the next plan gets a new one.
            self.planner = PlannerThread::default();
        }
        let step = self.leader.step(&state, event, now);
        self.wake_at = step.wake_ms.map(|ms| self.started + Duration::from_millis(ms));
        for act in step.acts {
            self.carry_out(&state, act);
        }
    }

    fn carry_out(&mut self, state: &State, act: Act) {
        match act {
            Act::Propose(command) => {
                warn_if_notable(state, &command);
                self.propose(*command);
            }
            Act::Plan { number, aside } => self.start_plan(state.clone(), number, aside),
            Act::Post => self.send_letters(state),
            Act::NothingToPlan => self.volatile.plan.store(Arc::default()),
            Act::GiveUpPlan { number } => self.abandon_plan(number),
            Act::Send { node, stream, document, launches } => {
                if self.leader.listens_to(node, stream)
                    && let Some(feed) = self.feeds.get_mut(&node)
                {
                    feed.update(state, *document, &launches);
                    self.sync_node(state, node);
                }
            }
        }
    }

    /// Proposes a command in the background. Its outcome shows in the state.
    fn propose(&self, command: Command) {
        let proposer = self.proposer.clone();
        tokio::spawn(async move {
            if let Err(error) = proposer.propose(command).await {
                tracing::warn!(%error, "cannot record one of the leader's decisions");
            }
        });
    }

    /// Sends the letters that wait. Each is first claimed through the log, so that no other leader sends it too.
    fn send_letters(&self, state: &State) {
        let Some(mailer) = &self.mailer else { return };
        for job in state.unsent().take(JOBS_PER_POST_MAX) {
            let id = job.id;
            let mails: Vec<_> = job.post.letters.iter().map(|letter| mail::compose(state, job, letter)).collect();
            let through = job.post.letters.last().map_or(0, |letter| letter.number);
            let mailer = mailer.clone();
            let proposer = self.proposer.clone();
            tokio::spawn(async move {
                let claimed = proposer.propose(Command::TakeLetters { job: id, through }).await;
                let Ok(Outcome::Done { count }) = claimed else { return };
                // An earlier call may have claimed the first letters after `state` was read, and has sent them.
                let claimed_earlier = mails.len().saturating_sub(count as usize);
                for mail in mails.into_iter().skip(claimed_earlier).flatten() {
                    if mailer.try_send(mail).is_err() {
                        tracing::warn!(job = id.0, "the mail queue is full; dropping a message");
                    }
                }
            });
        }
    }

    // Planning

    /// Starts a plan on the planner's thread, and a task that proposes its result.
    fn start_plan(&mut self, state: State, number: u64, aside: BTreeSet<JobId>) {
        self.plan_progress = Arc::default();
        let (plan_sender, plan_receiver) = oneshot::channel();
        let progress = self.plan_progress.clone();
        let volatile = self.volatile.clone();
        let queued = self.planner.run(plan_sender, move || {
            let started = Instant::now();
            let plan = make_plan(&volatile.plan.load_full(), &state, &aside, &progress);
            volatile.stats.count_plan(&plan, state.queue_len(), started.elapsed());
            plan
        });
        if let Err(error) = queued {
            // The task was dropped with its sender, so `propose_plan` reports the plan as failed.
            tracing::error!(%error, "cannot start a plan");
        }
        let progress = self.plan_progress.clone();
        let volatile = self.volatile.clone();
        tokio::spawn(propose_plan(
            number,
            plan_receiver,
            progress,
            volatile,
            self.proposer.clone(),
            self.events.clone(),
        ));
    }

    /// Publishes a plan whose placements the log has answered, and tells the leader.
    fn finish_plan(&mut self, number: u64, plan: Plan) {
        for job in &plan.costly {
            tracing::warn!(job = job.0, "scheduling a job takes too long; skipping it for a while");
        }
        let planned = ControlEvent::Planned { number, costly: plan.costly.clone(), unfinished: plan.unfinished };
        self.volatile.plan.store(Arc::new(plan));
        self.step_leader(planned);
    }

    fn abandon_plan(&mut self, number: u64) {
        self.plan_progress.abandon();
        let job = self.plan_progress.current_job();
        tracing::error!(job = job.0, "a plan is not finishing; planning continues without this job, please report it");
        self.step_leader(ControlEvent::PlanFailed { number, job });
    }

    // Nodes' streams

    fn attach(&mut self, node: NodeId, outlet: NodeOutlet, steps_at: Option<SocketAddr>, greeting: Greeting) {
        let stream = outlet.stream;
        self.announce_members();
        // Two streams of one node may attach in either order. The later one counts.
        if self.outlets.get(&node).is_none_or(|current| current.stream <= stream) {
            outlet.try_send(self.controllers_message());
            self.outlets.insert(node, outlet);
            self.feeds.insert(node, NodeFeed::new(node));
            self.start_watches.entry(node).or_default().note_new_stream();
            if let Ok(mut health_by_node) = self.volatile.health.lock() {
                let health = health_by_node.entry(node).or_default();
                health.steps_at = steps_at;
                health.greeting = Some(greeting);
            }
        }
        self.note_contact(node, None);
        self.step_leader(ControlEvent::Attached { node, stream });
    }

    fn detach(&mut self, node: NodeId, stream: StreamId) {
        if self.outlets.get(&node).is_some_and(|current| current.stream == stream) {
            self.outlets.remove(&node);
            self.feeds.remove(&node);
            tracing::info!(node = node.0, "node detached");
        }
        self.step_leader(ControlEvent::Detached { node, stream });
    }

    /// Notes that a node has spoken, and stores the figures of its heartbeat if it has sent one.
    fn note_contact(&mut self, node: NodeId, heartbeat: Option<pb::Health>) {
        if let Ok(mut health_by_node) = self.volatile.health.lock() {
            let health = health_by_node.entry(node).or_default();
            health.last_contact = clock_now();
            if let Some(heartbeat) = heartbeat {
                // The readings stay in memory, and a lent node may send any number of them.
                let readings = heartbeat.gpus.iter().take(GPUS_MAX as usize);
                health.readings = readings.filter_map(|reading| decode(reading).ok()).collect();
                health.load_hundredths = Some(heartbeat.load_hundredths);
                health.memory_unused = Some(MemoryMib(heartbeat.memory_unused_mib));
                health.disk = heartbeat.disk;
            }
        }
        self.step_leader(ControlEvent::Heard { node });
    }

    /// Answers a heartbeat, which renews the node's lease to run its jobs.
    ///
    /// Another leader may have been elected since a majority last answered this one, and may count the node's silence
    /// from then. The lease is therefore dated back to that moment.
    fn answer_heartbeat(&mut self, node: NodeId, heartbeat: pb::Health) {
        let majority_silence = self.store.majority_silence();
        let said = heartbeat.said;
        // The contact is noted first: a heartbeat that is answered must count as heard.
        self.note_contact(node, Some(heartbeat));
        if let Some(outlet) = self.outlets.get(&node)
            && let Some(silence) = majority_silence
        {
            let said = said.saturating_sub(silence.as_millis() as u64);
            outlet.try_send(to_node::Message::Beat(pb::Beat { said }));
        }
    }

    /// Hands a node's reports to its recorder, which acknowledges them once they are in the log.
    fn record_reports(&mut self, node: NodeId, message: pb::Reports) {
        let Some(outlet) = self.outlets.get(&node) else { return };
        let decoded: Result<Vec<JobReport>, _> = message.reports.iter().map(|report| decode(report)).collect();
        let mut reports = match decoded {
            Ok(reports) => reports,
            Err(error) => {
                tracing::error!(node = node.0, %error, "cannot decode a node's reports: does it run the same version?");
                return;
            }
        };
        for report in &mut reports {
            shorten(report);
            let job = report.job;
            if let Some(training) = report.training_mut() {
                training.gpu_memory = self.volatile.gpu_memory_of(job, node);
            }
        }
        gpun_control::set_right(&mut reports, TimeMs(message.sent_ms), self.proposer.log_time());
        for report in &reports {
            if let Some(cause) = self.start_watches.entry(node).or_default().note_report(report) {
                self.drain_faulty(node, &cause);
            }
        }
        let recorder = self.recorders.entry(node).or_insert_with(|| spawn_recorder(node, self.proposer.clone()));
        recorder.send(ReportBatch { number: message.number, reports, to_node: outlet.sender.clone() }).ignore_closed();
    }

    fn announce_members(&mut self) {
        let members = self.store.status().members;
        self.announce_controllers(members.into_iter().map(|status| status.member.addr).collect());
    }

    /// Tells all nodes the controllers' addresses, if those have changed.
    fn announce_controllers(&mut self, mut addresses: Vec<String>) {
        // A single controller is not announced: the nodes keep the address at which they have found it.
        if addresses.len() < 2 {
            addresses.clear();
        }
        addresses.sort();
        if addresses == self.announced_controllers {
            return;
        }
        self.announced_controllers = addresses;
        for outlet in self.outlets.values() {
            outlet.try_send(self.controllers_message());
        }
    }

    fn controllers_message(&self) -> to_node::Message {
        to_node::Message::Controllers(pb::Controllers { addresses: self.announced_controllers.clone() })
    }

    // Clients' requests to nodes. If one cannot be sent, its client reports that the node does not answer, at once or
    // after a timeout.

    fn request_relay(&mut self, node: NodeId, class: TrafficClass, waiter: oneshot::Sender<RelayCall>) {
        let Some(outlet) = self.outlets.get(&node) else { return };
        let name = node_name(&self.store.view().view, node).to_owned();
        let number = self.relays.ask(name, waiter);
        let is_for_checkpoint = class == TrafficClass::Background;
        outlet.try_send(to_node::Message::Relay(pb::OpenRelay { number, is_for_checkpoint }));
    }

    fn request_measurements(&mut self, job: JobId, nodes: &[NodeId], answers: &MeasurementSender) {
        for &node in nodes {
            let Some(outlet) = self.outlets.get(&node) else { continue };
            let number = self.measurements.ask(node, answers.clone());
            outlet.try_send(to_node::Message::Measure(pb::Measure { number, job_id: job.0 }));
        }
    }

    fn send_dashboard_request(
        &mut self,
        node: NodeId,
        ask: pb::node_ask::Ask,
        waiter: oneshot::Sender<pb::node_answer::Answer>,
    ) {
        let Some(outlet) = self.outlets.get(&node) else { return };
        // Half of a node's queue stays free for the messages that its jobs need.
        if outlet.is_mostly_free() {
            let number = self.dashboard_requests.ask(node, waiter);
            outlet.try_send(to_node::Message::Ask(pb::NodeAsk { number, ask: Some(ask) }));
        }
    }

    /// Sends a node a message that may be dropped, unless that would take the room of the messages that its jobs need.
    fn pass_on(&self, routed: Option<(NodeId, to_node::Message)>) {
        if let Some((node, message)) = routed
            && let Some(outlet) = self.outlets.get(&node)
            && outlet.is_mostly_free()
        {
            outlet.try_send(message);
        }
    }

    // Documents and launches

    /// Sends a node its document if that has changed, and the launches that it has room for.
    ///
    /// Documents and beats share one queue. A beat that overtook a document would let the node resume a job that runs
    /// elsewhere.
    fn sync_node(&mut self, state: &State, node: NodeId) {
        let Some(outlet) = self.outlets.get(&node).cloned() else { return };
        let Some(mut feed) = self.feeds.remove(&node) else { return };
        let launches = feed.take_launches(state, |(job, _)| self.assemble_launch(state, job, node));
        for launch in &launches {
            // A node that was restarted may lose an inherited attempt, which must not count as a failed start.
            if !feed.is_inherited(attempt_of(launch)) {
                self.start_watches.entry(node).or_default().note_sent(launch);
            }
        }
        let messages = feed.messages(launches);
        self.feeds.insert(node, feed);
        for message in messages {
            if !outlet.try_send(message) {
                tracing::warn!(node = node.0, "node is not reading its stream; disconnecting it");
                return self.detach(node, outlet.stream);
            }
        }
    }

    /// Sends the launches for which started jobs have made room. A start does not change its node's document, so the
    /// leader does not ask for this.
    fn send_waiting_launches(&mut self) {
        let waiting = self.feeds.iter().filter(|(_, feed)| feed.has_waiting_launches());
        let nodes: Vec<NodeId> = waiting.map(|(node, _)| *node).collect();
        let applied = self.store.view();
        for node in nodes {
            self.sync_node(&applied.view, node);
        }
    }

    /// Assembles a launch, and adds the nodes' addresses, which are not in the replicated state.
    fn assemble_launch(&self, state: &State, job: JobId, node: NodeId) -> Option<pb::Launch> {
        match launch::assemble(state, job, node, &*self.store.mirror(), &self.cluster_dir) {
            Ok(launch) => Some(pb::Launch {
                hosts: self.hosts_of(state, job),
                job_nodes: launch::job_nodes(state, job, |node| self.volatile.health_of(node)),
                resume_at: self.checkpoint_source(state, job, node).map(|at| at.to_string()).unwrap_or_default(),
                ..launch
            }),
            Err(error) => {
                tracing::error!(job = job.0, error = %with_causes(&error), "cannot send a job to its node");
                None
            }
        }
    }

    /// Returns the names of a job's nodes with the addresses from which they dial, for its programs to look up.
    ///
    /// A loopback address is of no use to other machines, so it is left out unless all nodes have one.
    fn hosts_of(&self, state: &State, job: JobId) -> Vec<pb::HostName> {
        let Some(run) = state.job(job).and_then(|job| job.run.as_ref()) else { return Vec::new() };
        let mut hosts: Vec<(String, IpAddr)> = Vec::new();
        for alloc in &run.allocs {
            if let Some(steps_at) = self.volatile.health_of(alloc.node).steps_at
                && let Some(node) = state.node(alloc.node)
            {
                hosts.push((node.name.clone(), steps_at.ip()));
            }
        }
        let is_on_one_machine = hosts.iter().all(|(_, address)| address.is_loopback());
        if !is_on_one_machine {
            hosts.retain(|(_, address)| !address.is_loopback());
        }
        hosts.into_iter().map(|(name, address)| pb::HostName { name, address: address.to_string() }).collect()
    }

    /// Returns the address of the node that saved a job's checkpoint, unless the job continues on that same node.
    ///
    /// The next node fetches the checkpoint from there if the two share no vault.
    fn checkpoint_source(&self, state: &State, job: JobId, next_node: NodeId) -> Option<SocketAddr> {
        let saved_by = state.job(job)?.checkpoint.as_ref()?.node?;
        if saved_by == next_node {
            return None;
        }
        self.volatile.health_of(saved_by).steps_at
    }

    fn drain_faulty(&self, node: NodeId, cause: &str) {
        if let Some(node) = self.store.view().view.node(node)
            && let Some(command) = start_faults::drain(node, cause)
        {
            self.propose(command);
        }
    }

    /// Drains the nodes that do not begin their launches, and tries those again that were drained for it.
    fn check_starts(&mut self) {
        if self.starts_checked_at.elapsed() < START_CHECK_INTERVAL {
            return;
        }
        self.starts_checked_at = Instant::now();
        let now = self.now();
        let applied = self.store.view();
        for node in applied.view.nodes() {
            if now.wall.since_s(self.volatile.health_of(node.id).last_contact) > SILENT_AFTER_S {
                self.start_watches.remove(&node.id);
                continue;
            }
            if let Some(command) = self.start_watches.entry(node.id).or_default().check(&applied.view, node, now) {
                self.propose(command);
            }
        }
    }
}

/// Returns a node's name, or an empty string if the state does not have the node.
fn node_name(state: &State, node: NodeId) -> &str {
    state.node(node).map_or("", |node| &node.name)
}

/// Logs those of the leader's decisions that an operator should know of.
fn warn_if_notable(state: &State, command: &Command) {
    match command {
        Command::NodeLost { node } => {
            tracing::warn!(
                node = node_name(state, *node),
                "node silent; marking it down, its jobs are requeued or fail"
            );
            for job in state.node(*node).iter().flat_map(|node| &node.taken.jobs) {
                tracing::warn!(%job, node = node_name(state, *node), "its node is silent, and counts as lost");
            }
        }
        Command::TurnBack { to } => {
            let ahead_s = state.now().since_s(*to);
            tracing::warn!(ahead_s, "a clock was wrong; setting the cluster's time back to the current time");
        }
        _ => {}
    }
}

/// Starts the task that writes a node's reports into the log, and returns its queue.
fn spawn_recorder(node: NodeId, proposer: Proposer) -> mpsc::UnboundedSender<ReportBatch> {
    let (queue, batches) = mpsc::unbounded_channel();
    tokio::spawn(async move { reports::record(node, batches, |command| proposer.propose(command)).await });
    queue
}

/// Waits for a plan, proposes its commands, and tells the loop how far it is.
async fn propose_plan(
    number: u64,
    plan: oneshot::Receiver<Plan>,
    progress: Arc<PlanProgress>,
    volatile: Arc<VolatileState>,
    proposer: Proposer,
    events: mpsc::Sender<LoopEvent>,
) {
    let Ok(mut plan) = plan.await else {
        let job = progress.current_job();
        let fault = "the scheduler has failed on it".to_owned();
        super::audit::hold_job(&proposer, Command::HoldBrokenJob { job, fault }).await;
        events.send(LoopEvent::Leader(ControlEvent::PlanFailed { number, job })).await.ignore_closed();
        return;
    };
    events.send(LoopEvent::Leader(ControlEvent::PlanMade { number })).await.ignore_closed();
    let refused = placements::propose(&proposer, plan.take_commands()).await;
    placements::record_refusals(&volatile, &mut plan, refused);
    events.send(LoopEvent::Planned { number, plan }).await.ignore_closed();
}

#[cfg(test)]
mod tests {
    use gpun_raft_store::{Config, NoTransport};

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn an_older_stream_that_attaches_late_changes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let config = Config { cluster: "c".into(), ..Config::new(dir.path().join("state"), 1) };
        let store = Store::open(config, StateMachine::default(), Arc::new(NoTransport)).await.unwrap();
        let volatile = Arc::new(VolatileState::default());
        let (events, _inbox) = mpsc::channel(EVENTS_MAX);
        let proposer = Proposer::start(store.clone(), 1);
        let mut shell = Shell::new(store.clone(), proposer, volatile.clone(), events, String::new(), None);
        let node = NodeId(1);
        let (sender, _to_node) = mpsc::channel(64);

        // Each stream states its own number as its port and its version.
        for (number, newest) in [(2_u16, 2_u16), (1, 2), (3, 3)] {
            let outlet = NodeOutlet { stream: StreamId(number.into()), sender: sender.clone() };
            let steps_at = SocketAddr::from(([127, 0, 0, 1], number));
            let greeting = Greeting { addresses: Arc::default(), version: number, cluster: None };
            shell.attach(node, outlet, Some(steps_at), greeting);

            let health = volatile.health_of(node);
            assert_eq!(health.steps_at.map(|address| address.port()), Some(newest), "stream {number}");
            assert_eq!(health.greeting.map(|greeting| greeting.version), Some(newest), "stream {number}");
        }
        store.shutdown().await;
    }
}
