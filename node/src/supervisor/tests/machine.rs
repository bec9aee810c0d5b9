//! A node with one job: the daemon's real decisions, the supervisor's, and the connection between them.

use std::collections::VecDeque;

use gpun_core::desired::DesiredJob;
use gpun_core::job::{EndCause, EndOrder};
use gpun_core::{TimeLimit, TimeMs};

use super::job::{Child, Gpus, Job};
use crate::agent::tests::{document, job};
use crate::agent::{Eviction, Key};
use crate::ledger::{Record, Saved};
use crate::shimlink::{self, ShimCommand, UnansweredReleases};
use crate::supervisor::{ChildExit, Container as _, Departure, DumpPurpose, EndFacts, Event, Supervision};
use crate::{Act, Event as NodeEvent, Node, SIGTERM};

const GRACE: Eviction = Eviction::Saved { within_s: 60 };

/// Something that happens to the node.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Input {
    Start,
    Drain,
    Resume,
    Cancel,
    TimeLimit,
    Checkpoint,
    FullDisk,
    /// The job is suspended, or resumed if it is.
    Suspension,
    JobExits,
    ChildAdvances,
    ChildFails,
    ChildDies,
    /// The messages between daemon and supervisor are delayed from now on, or no longer.
    Delay,
    /// The daemon dies with the messages that are on their way, or is started again.
    Daemon,
}

#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "only a few are on their way")]
enum Message {
    Running,
    ReleaseAnswered,
    Event(shimlink::Event),
}

#[derive(Clone, Debug)]
struct Daemon {
    node: Node<()>,
    releases: UnansweredReleases,
    commands: VecDeque<ShimCommand>,
    messages: VecDeque<Message>,
}

#[derive(Clone, Debug)]
pub(super) struct Machine {
    pub job: Job,
    pub supervision: Supervision,
    daemon: Option<Daemon>,
    record: Record,
    pub desired: DesiredJob,
    pub is_drained: bool,
    is_delayed: bool,
    has_started: bool,
    pub has_exited: bool,
    /// A child has failed or died, or the job has exited by itself.
    pub has_had_fault: bool,
    pub has_had_sigterm: bool,
    pub may_have_lost_signal: bool,
}

fn key() -> Key {
    Key::new(7, 1)
}

impl Machine {
    /// Returns a node whose OCI runtime is starting the job, so that the script may have begun.
    pub(super) fn new(gpus: Gpus, saves_itself: bool) -> Self {
        let mut desired = DesiredJob { time_limit: TimeLimit::Infinite, ..job(key()) };
        desired.checkpoint.by_itself = saves_itself;
        let mut machine = Self {
            job: Job::with(gpus),
            supervision: Supervision::default(),
            daemon: None,
            record: Record::default(),
            desired,
            is_drained: false,
            is_delayed: false,
            has_started: false,
            has_exited: false,
            has_had_fault: false,
            has_had_sigterm: false,
            may_have_lost_signal: false,
        };
        machine.apply(Input::Daemon);
        machine
    }

    pub(super) fn has_to_leave(&self) -> bool {
        self.is_drained || self.record.done.disk_eviction.is_some()
    }

    pub(super) fn is_ordered_to_end(&self) -> bool {
        self.desired.end.is_some() || self.desired.time_limit != TimeLimit::Infinite
    }

    pub(super) fn departure(&self) -> Option<Departure> {
        self.supervision.departure(&self.job.facts, EndFacts::default())
    }

    pub(super) fn allows(&self, input: Input) -> bool {
        !self.has_exited
            && match input {
                Input::Start => !self.has_started,
                // The owner's command is served by the daemon.
                Input::Drain => self.daemon.is_some() && !self.is_drained,
                Input::Resume => self.daemon.is_some() && self.is_drained,
                Input::FullDisk => self.daemon.is_some() && self.record.done.disk_eviction.is_none(),
                Input::Cancel | Input::TimeLimit => !self.is_ordered_to_end(),
                Input::Checkpoint => self.has_started && self.desired.saves == 0,
                Input::JobExits => self.has_started && (!self.job.is_frozen || self.job.facts.is_off_gpus),
                Input::ChildAdvances | Input::ChildFails | Input::ChildDies => self.job.child.is_some(),
                Input::Delay => self.daemon.is_some(),
                Input::Suspension | Input::Daemon => true,
            }
    }

    pub(super) fn apply(&mut self, input: Input) {
        match input {
            Input::Start => {
                self.has_started = true;
                self.supervise(Event::Started);
                self.send(Message::Running);
            }
            Input::Drain | Input::Resume => {
                self.is_drained = input == Input::Drain;
                self.job.facts.are_gpus_released &= self.is_drained;
            }
            Input::Cancel => {
                self.desired.end = Some(EndOrder { cause: EndCause::Cancelled { uid: 0 }, since: TimeMs(0) })
            }
            Input::TimeLimit => self.desired.time_limit = TimeLimit::Seconds(0),
            Input::Checkpoint => self.desired.saves += 1,
            Input::FullDisk => self.with_node(|node| node.evict_for_disk(key(), GRACE)),
            Input::Suspension => self.desired.suspended ^= true,
            Input::JobExits => {
                self.has_had_fault = true;
                self.exit();
            }
            Input::ChildAdvances => {
                let exit = self.job.advance_child(self.is_drained);
                self.supervise(exit.map_or(Event::Tick, Event::ChildExited));
            }
            Input::ChildFails | Input::ChildDies => {
                self.has_had_fault = true;
                let exit = self.job.fail_child().filter(|_| input == Input::ChildFails);
                self.supervise(Event::ChildExited(exit.unwrap_or(ChildExit::Signal(9))));
            }
            Input::Delay => self.is_delayed ^= true,
            Input::Daemon if self.daemon.is_some() => {
                self.may_have_lost_signal = self.record.done.term_ms.is_some();
                (self.daemon, self.is_delayed) = (None, false);
            }
            Input::Daemon => self.start_daemon(),
        }
        if let Some(daemon) = &mut self.daemon {
            daemon.node.ledger.view.leave = self.is_drained.then_some(GRACE);
        }
        let (desired, now) = (document(vec![self.desired.clone()]), self.job.now());
        self.with_node(|node| node.on(NodeEvent::Sync(desired, Vec::new()), now));
        self.exchange();
    }

    /// Ends all delays, and lets the children succeed and the time pass, until nothing is left to happen.
    pub(super) fn settle(&mut self) {
        let pending = [
            (self.daemon.is_none(), Input::Daemon),
            (self.is_delayed, Input::Delay),
            (!self.has_started, Input::Start),
        ];
        for (is_pending, input) in pending {
            if is_pending && self.allows(input) {
                self.apply(input);
            }
        }
        while !self.has_exited {
            if self.job.child.is_some() {
                self.apply(Input::ChildAdvances);
            } else if let Some(wake_ms) = self.exchange() {
                self.job.now_ms = wake_ms;
            } else {
                return;
            }
        }
    }

    fn start_daemon(&mut self) {
        let saved = Saved { key: key(), record: self.record.clone(), exit: None };
        let mut node = Node::new(1, TimeMs(0), vec![saved], 1);
        node.ledger.view.leave = self.is_drained.then_some(GRACE);
        if !self.has_started {
            node.on(NodeEvent::Creating(key()), self.job.now());
        }
        let phase = self.has_started.then_some(Message::Running);
        let messages = phase.into_iter().chain(self.supervision.greeting().into_iter().map(Message::Event)).collect();
        self.daemon =
            Some(Daemon { node, releases: UnansweredReleases::default(), commands: VecDeque::new(), messages });
    }

    /// Runs the daemon and passes messages until both sides rest. Returns when the daemon wants to run again.
    fn exchange(&mut self) -> Option<u64> {
        loop {
            if self.job.is_killed && self.has_started && !self.has_exited {
                self.exit();
            }
            let now = self.job.now();
            let daemon = self.daemon.as_mut().filter(|_| !self.has_exited)?;
            let (acts, wake_ms) = daemon.node.turn(now);
            if !acts.is_empty() {
                self.with_node(|_| acts);
            } else if self.is_delayed {
                return wake_ms;
            } else if let Some(message) = daemon.messages.pop_front() {
                self.receive(message);
            } else if let Some(command) = daemon.commands.pop_front() {
                self.obey(&command);
            } else {
                return wake_ms;
            }
        }
    }

    fn exit(&mut self) {
        self.has_exited = true;
        self.supervise(Event::Exited);
    }

    fn with_node(&mut self, decide: impl FnOnce(&mut Node<()>) -> Vec<Act<()>>) {
        let Some(daemon) = &mut self.daemon else { return };
        for act in decide(&mut daemon.node) {
            match act {
                Act::Save(_, record) => self.record = record,
                Act::Order(_, command) => {
                    daemon.releases.note_command(&command);
                    daemon.commands.push_back(command);
                }
                other => panic!("{other:?} for a job that has a supervisor"),
            }
        }
    }

    fn receive(&mut self, message: Message) {
        let Some(daemon) = &mut self.daemon else { return };
        let event = match message {
            Message::Running => NodeEvent::Running { key: key(), started: TimeMs(1), since_ms: 0 },
            Message::ReleaseAnswered => return daemon.releases.note_answer(),
            Message::Event(shimlink::Event::Paused { since_ms }) => NodeEvent::Paused(key(), since_ms),
            Message::Event(shimlink::Event::NotSaved { is_past: false, .. }) if daemon.releases.is_empty() => {
                NodeEvent::NotSaved(key())
            }
            Message::Event(_) => return,
        };
        let now = self.job.now();
        self.with_node(|node| node.on(event, now));
    }

    fn obey(&mut self, command: &ShimCommand) {
        let event = match *command {
            ShimCommand::Release { within_s } => {
                self.send(Message::ReleaseAnswered);
                Event::Release { within_s, obstacle: (within_s == 0).then(|| "it saves itself".to_owned()) }
            }
            ShimCommand::Save => Event::Save,
            ShimCommand::Stay => Event::Stay,
            ShimCommand::Freeze { on } => Event::Freeze { on },
            ShimCommand::Kill => Event::Kill,
            ShimCommand::SendAway => {
                let is_dumped = [Child::Preparing, Child::Writing].map(|stage| Some(stage(DumpPurpose::Leaving)));
                return assert!(!is_dumped.contains(&self.job.child), "the job is given up while it is being saved");
            }
            ShimCommand::Signal { signal, .. } => return self.has_had_sigterm |= signal == SIGTERM,
            _ => return,
        };
        self.supervise(event);
    }

    fn supervise(&mut self, event: Event) {
        let may_be_refused = event == Event::Save;
        let result = self.supervision.handle(event, &mut self.job);
        assert!(result.is_ok() || may_be_refused, "{result:?}");
        while let Some(report) = self.job.reports.pop_front() {
            self.send(Message::Event(report));
        }
    }

    fn send(&mut self, message: Message) {
        if let Some(daemon) = &mut self.daemon {
            daemon.messages.push_back(message);
        }
    }
}
