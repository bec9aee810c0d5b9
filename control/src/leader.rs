//! The leader's event loop.
//!
//! # Method
//!
//! The caller passes events to [`Leader::step`] one at a time, together with the current state. After entries were
//! applied, each connected node whose record has changed gets its desired document, and a plan is requested. Once a
//! second the leader checks what only time can change: a plan that hangs, the log's clock, deadlines in the state,
//! unsent mail, silent nodes and vanished clients. It also wakes at the moment when a budget is spent. After every
//! event it begins a plan if one is due.
//!
//! # Invariants
//!
//! - The leader changes the state only by proposing commands. It does not track their fate: if one is lost, its cause
//!   is still there at a later check, and it is proposed again. So a command may also be proposed more than once.
//! - Nothing here is stored or replicated. A new leader starts from the state, sends each node its whole document, and
//!   allows every node and client a full timeout before it counts as lost.
//! - The leader waits for at most one plan at a time, and ignores results that carry another plan's number.
//!
//! # Limits
//!
//! Timeouts are noticed only at [`Event::Second`]. A change of leader restarts them, so it delays noticing a lost node.

use gpun_core::{Command, NodeId, State};

use crate::{Act, Event, Now, Step, StreamId, clients::AllocationClients, nodes::NodeStreams, planning::PlanTimer};

/// How far the log's time may be ahead of the wall clock, in seconds. Clocks are corrected by less all the time.
const AHEAD_TOLERANCE_S: u64 = 1;

/// How long the log's time must be ahead before it is turned back, in seconds.
const TURN_BACK_AFTER_S: u64 = 10;

/// The longest wait for a budget's end, so that a huge budget overflows no timer.
const WAIT_MAX_MS: u64 = 86_400_000;

/// The leading controller's volatile state.
///
/// Each term begins with an empty one, and nothing in it is replicated. So it may hold only what a new leader can learn
/// again from the state, the nodes and the clients. A decision that must outlast the term is proposed as a command.
#[derive(Debug, Default)]
pub struct Leader {
    nodes: NodeStreams,
    clients: AllocationClients,
    planning: PlanTimer,
    /// For how many consecutive seconds the log's time has been ahead of the wall clock.
    ahead_s: u64,
    /// When the next budget will be spent, by [`Now::ms`].
    budget_end_ms: Option<u64>,
}

impl Leader {
    /// Creates a leader, which plans at its first event.
    pub fn new(now: Now) -> Self {
        let mut planning = PlanTimer::default();
        planning.request();
        Self { nodes: NodeStreams::new(now.ms), planning, ..Self::default() }
    }

    /// Returns true if `stream` is the node's current stream. Messages on an older one must be ignored.
    pub fn listens_to(&self, node: NodeId, stream: StreamId) -> bool {
        self.nodes.is_current(node, stream)
    }

    /// Proposes to turn the log's time back once it has been ahead for a while. A wrong clock can put it ahead by
    /// years.
    fn check_log_time(&mut self, state: &State, now: Now) -> Option<Act> {
        let is_ahead = state.now() > now.wall.plus_s(AHEAD_TOLERANCE_S);
        self.ahead_s = if is_ahead { self.ahead_s + 1 } else { 0 };
        if self.ahead_s < TURN_BACK_AFTER_S {
            return None;
        }
        self.ahead_s = 0;
        Some(Act::propose(Command::TurnBack { to: now.wall }))
    }

    /// Decides what an event leads to. `state` holds everything that was applied before it.
    pub fn step(&mut self, state: &State, event: Event, now: Now) -> Step {
        let mut acts = Vec::new();
        if self.budget_end_ms.take_if(|end_ms| *end_ms <= now.ms).is_some() {
            acts.push(Act::propose(Command::Tick));
        }
        if matches!(event, Event::Applied | Event::Second) {
            self.budget_end_ms =
                state.budget_end_after(now.wall).map(|end| now.ms + (end.0 - now.wall.0).min(WAIT_MAX_MS));
        }
        match event {
            Event::Applied => {
                self.planning.request();
                acts.extend(self.nodes.dispatch_changed(state));
            }
            Event::Second => acts.extend(self.on_second(state, now)),
            Event::Wake => {}
            Event::Attached { node, stream } => {
                if self.nodes.attach(node, stream, now.ms) {
                    acts.extend(self.nodes.dispatch(state, node));
                }
            }
            Event::Heard { node } => self.nodes.hear(node, now.ms),
            Event::Detached { node, stream } => self.nodes.detach(node, stream),
            Event::Held { job, call } => self.clients.hold(job, call),
            Event::Released { job, call } => self.clients.release(job, call, now.ms),
            Event::PlanMade { number } => self.planning.on_made(number, now.ms),
            Event::Planned { number, costly, unfinished } => {
                self.planning.on_planned(number, costly, unfinished, now.ms);
            }
            Event::PlanFailed { number, job } => self.planning.on_failed(number, job, now.ms),
        }
        acts.extend(self.planning.begin_if_due(state, now.ms));
        Step { acts, wake_ms: self.planning.due_ms().into_iter().chain(self.budget_end_ms).min() }
    }

    fn on_second(&mut self, state: &State, now: Now) -> Vec<Act> {
        let mut acts = Vec::new();
        acts.extend(self.planning.give_up_if_overdue(now.ms));
        acts.extend(self.check_log_time(state, now));
        if state.next_due().is_some_and(|due| due <= now.wall) {
            acts.push(Act::propose(Command::Tick));
        }
        if state.unsent().next().is_some() {
            acts.push(Act::Post);
        }
        acts.extend(self.nodes.check_liveness(state, now.ms));
        acts.extend(self.clients.cancel_abandoned(state, now.ms));
        if crate::planning::has_work(state) {
            // A job's begin time can arrive, and an expected move can expire, without any new entry.
            self.planning.request();
        }
        acts
    }
}
