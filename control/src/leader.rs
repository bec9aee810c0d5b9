//! The leader: one event after the other.

use gpun_core::{Command, NodeId, State};

use crate::{Act, Event, Now, Step, StreamId, clients::Clients, nodes::Nodes, planning::Planning};

/// Clocks are set right by less than this all the time, in seconds.
const AHEAD_S: u64 = 1;

/// For so long a clock has to say the same, in seconds.
const PATIENCE_S: u64 = 10;

/// What the leading controller remembers between two events.
#[derive(Debug, Default)]
pub struct Leader {
    nodes: Nodes,
    clients: Clients,
    planning: Planning,
    /// Seconds for which the log's time was ahead of the clock.
    ahead_s: u64,
}

impl Leader {
    /// A leader that starts now.
    pub fn new(now: Now) -> Self {
        let mut planning = Planning::default();
        planning.want();
        Self { nodes: Nodes::new(now.ms), clients: Clients::default(), planning, ahead_s: 0 }
    }

    /// True if that is the node's present stream: what comes on an older one does not count.
    pub fn listens_to(&self, node: NodeId, stream: StreamId) -> bool {
        self.nodes.has(node, stream)
    }

    /// A wrong clock can put the log's time ahead for years. Once the clock has said something else for a while, that counts.
    fn turn_back(&mut self, state: &State, now: Now) -> Option<Act> {
        let is_ahead = state.now() > now.wall.plus_s(AHEAD_S);
        self.ahead_s = if is_ahead { self.ahead_s + 1 } else { 0 };
        if self.ahead_s < PATIENCE_S {
            return None;
        }
        self.ahead_s = 0;
        Some(Act::Propose(Box::new(Command::TurnBack { to: now.wall })))
    }

    /// Decides what an event leads to. `state` holds everything that was applied before it.
    pub fn step(&mut self, state: &State, event: Event, now: Now) -> Step {
        let mut acts = Vec::new();
        match event {
            Event::Applied => {
                self.planning.want();
                acts.extend(self.nodes.dispatch_changed(state));
            }
            Event::Second => {
                acts.extend(self.planning.overdue(now.ms));
                acts.extend(self.turn_back(state, now));
                if state.next_due().is_some_and(|due| due <= now.wall) {
                    acts.push(Act::Propose(Box::new(Command::Tick)));
                }
                if state.unsent().next().is_some() {
                    acts.push(Act::Post);
                }
                acts.extend(self.nodes.look_after(state, now.ms));
                acts.extend(self.clients.look_after(state, now.ms));
                if state.queue_len() > 0 {
                    // Begin times come without an entry.
                    self.planning.want();
                }
            }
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
            Event::PlanMade { number } => self.planning.made(number, now.ms),
            Event::Planned { number, costly, unfinished } => {
                self.planning.planned(number, costly, unfinished, now.ms);
            }
            Event::PlanFailed { number, job } => self.planning.failed(number, job, now.ms),
        }
        acts.extend(self.planning.begin(state, now.ms));
        Step { acts, wake_ms: self.planning.due_ms() }
    }
}
