//! A run: one attempt of a job, with a state for each of its nodes.
//!
//! Each node starts and ends its own part, and reports both. The first node runs the batch script; the others hold a container
//! until the script has ended. A run is over when all its parts are.

use minicbor::{Decode, Encode};

use crate::{
    NodeId, TimeMs,
    job::{ExitStatus, NodeAlloc, Usage},
};

/// The current or last run of a job.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Run {
    /// The partition that it runs in.
    #[n(0)]
    pub partition: String,
    /// What it has, node by node; the batch script runs on the first.
    #[n(1)]
    pub allocs: Vec<NodeAlloc>,
    /// When it was placed.
    #[n(2)]
    pub placed: TimeMs,
    /// When the script started.
    #[n(3)]
    pub launched: Option<TimeMs>,
    /// True once nothing of it is left on any node: all its resources are free.
    #[n(4)]
    pub released: bool,
    /// What the script's node measured.
    #[cbor(n(5), default)]
    pub usage: Usage,
    /// The greatest exit status of its steps.
    #[cbor(n(7), default)]
    pub derived_exit: ExitStatus,
    /// How far each node is, in the order of `allocs`.
    #[cbor(n(6), default, skip_if = "Vec::is_empty")]
    pub parts: Vec<Part>,
    /// How long the job had run before, if this run goes on from a checkpoint; in seconds.
    #[n(8)]
    pub resumed_s: Option<u64>,
    /// What it is billed for.
    #[n(9)]
    pub bill: Option<Box<crate::share::Bill>>,
    /// Set once one of several nodes has sent the job away: the seconds between its warning and SIGTERM.
    #[n(10)]
    pub departs_after_s: Option<u64>,
}

/// How far one node is with its part of a run.
///
/// Most containers are made within milliseconds, and to say so first would cost each job an entry in the log. So a part is
/// [`Part::Launching`] only where that takes longer, as with a large image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
pub enum Part {
    /// Resources are given, and the container does not run yet.
    #[n(0)]
    #[default]
    Assigned,
    /// The container runs.
    #[n(1)]
    Running {
        /// When it started.
        #[n(0)]
        since: TimeMs,
    },
    /// The node reported that nothing is left of it.
    #[n(2)]
    Ended(#[n(0)] PartEnd),
    /// The node was given up. What may still run there is ended when the node is heard again.
    #[n(3)]
    Lost,
    /// The container is being made, and that takes a while.
    #[n(4)]
    Launching {
        /// Since when.
        #[n(0)]
        since: TimeMs,
    },
}

/// How a part ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct PartEnd {
    /// When.
    #[n(0)]
    pub at: TimeMs,
    /// Exit status of what ran there.
    #[cbor(n(1), default)]
    pub exit: ExitStatus,
    /// What it used.
    #[cbor(n(2), default)]
    pub usage: Usage,
}

/// Something that happened to a part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PartEvent {
    /// The container is being made, since this time by the node's clock.
    Launching(TimeMs),
    /// The container runs, since this time by the node's clock.
    Launched(TimeMs),
    /// Nothing is left of it. The time is by the node's clock; then how long it ran, if the node saw that.
    Ended(PartEnd, Option<u64>),
    /// Its node was given up.
    Lost,
}

impl Part {
    /// True once nothing changes any more: the resources on that node are free.
    pub fn is_over(self) -> bool {
        matches!(self, Self::Ended(_) | Self::Lost)
    }

    /// The state after an event. An event that comes too late or twice changes nothing.
    #[must_use]
    pub fn after(self, event: PartEvent) -> Self {
        match (self, event) {
            (Self::Ended(_) | Self::Lost, _) => self,
            (Self::Assigned, PartEvent::Launching(since)) => Self::Launching { since },
            (Self::Assigned | Self::Launching { .. }, PartEvent::Launched(since)) => Self::Running { since },
            (_, PartEvent::Ended(end, _)) => Self::Ended(end),
            (_, PartEvent::Lost) => Self::Lost,
            (Self::Running { .. } | Self::Launching { .. }, PartEvent::Launching(_) | PartEvent::Launched(_)) => self,
        }
    }
}

impl Run {
    /// A run that was placed and of which no node has heard.
    pub fn new(partition: String, allocs: Vec<NodeAlloc>, placed: TimeMs) -> Self {
        let parts = vec![Part::Assigned; allocs.len()];
        Self { partition, allocs, placed, parts, ..Self::default() }
    }

    /// Completes a record that was written before nodes had states of their own: only the first had heard of the job.
    pub(crate) fn complete(&mut self) {
        if self.parts.is_empty() && !self.released {
            self.parts = vec![Part::Assigned; self.allocs.len()];
            if let (Some(first), Some(since)) = (self.parts.first_mut(), self.launched) {
                *first = Part::Running { since };
            }
        }
    }

    /// CPUs over all nodes.
    pub fn cpus(&self) -> u64 {
        self.allocs.iter().map(|alloc| alloc.cpus.len()).sum()
    }

    /// The node that runs the script.
    pub fn script_node(&self) -> Option<NodeId> {
        self.allocs.first().map(|alloc| alloc.node)
    }

    /// When the script ended, if its node reported that.
    pub fn script_end(&self) -> Option<TimeMs> {
        match self.parts.first() {
            Some(Part::Ended(end)) => Some(end.at),
            _ => None,
        }
    }

    /// How far a node is; `None` for one that the run does not have.
    pub fn part_on(&self, node: NodeId) -> Option<Part> {
        let at = self.allocs.iter().position(|alloc| alloc.node == node)?;
        self.parts.get(at).copied()
    }

    /// What it still has, node by node.
    pub fn held(&self) -> impl Iterator<Item = &NodeAlloc> {
        let parts = self.allocs.iter().zip(&self.parts);
        parts.filter(|(_, part)| !self.released && !part.is_over()).map(|(alloc, _)| alloc)
    }

    /// True if it still has something on this node.
    pub fn holds(&self, node: NodeId) -> bool {
        self.held().any(|alloc| alloc.node == node)
    }

    /// Applies an event to a node's part. Times lie between the placement and `now`, whatever the node's clock says.
    pub(crate) fn happened(&mut self, node: NodeId, event: PartEvent, now: TimeMs) {
        let Some(at) = self.allocs.iter().position(|alloc| alloc.node == node) else { return };
        let Some(part) = self.parts.get_mut(at) else { return };
        let (first, last, at_first) = (self.placed, now.max(self.placed), at == 0);
        let event = match (event, *part) {
            (PartEvent::Launching(at), _) => PartEvent::Launching(at.clamp(first, last)),
            (PartEvent::Launched(at), _) => PartEvent::Launched(at.clamp(first, last)),
            (PartEvent::Ended(end, ran_ms), Part::Running { since }) => {
                let (began, at) = span(since, end.at, last, ran_ms);
                if at_first {
                    self.placed = TimeMs(began.0.saturating_sub(since.0.saturating_sub(first.0)));
                    self.launched = Some(began);
                }
                PartEvent::Ended(PartEnd { at, ..end }, ran_ms)
            }
            (PartEvent::Ended(end, ran_ms), _) => {
                PartEvent::Ended(PartEnd { at: end.at.clamp(first, last), ..end }, ran_ms)
            }
            (PartEvent::Lost, _) => PartEvent::Lost,
        };
        *part = part.after(event);
        if at_first {
            match *part {
                Part::Running { since } => self.launched = Some(since),
                Part::Ended(end) => self.usage = end.usage,
                Part::Assigned | Part::Launching { .. } | Part::Lost => {}
            }
        }
    }

    /// Removes a node: the run goes on without it.
    pub(crate) fn leave(&mut self, node: NodeId) {
        if let Some(at) = self.allocs.iter().position(|alloc| alloc.node == node) {
            self.allocs.remove(at);
            if at < self.parts.len() {
                self.parts.remove(at);
            }
        }
    }
}

/// When something started and ended, in the log's time, which may have been set meanwhile: from what was noted at its start, what its
/// node's clock said at its end, the present time, and how long it ran. Whatever a node says, nothing started before it did.
pub(crate) fn span(since: TimeMs, ended: TimeMs, now: TimeMs, ran_ms: Option<u64>) -> (TimeMs, TimeMs) {
    let now = now.max(since);
    let ended = ended.clamp(since, now);
    let Some(ran_ms) = ran_ms else { return (since, ended) };
    if (ended.0 - since.0).abs_diff(ran_ms) < CLOCKS_APART_MS {
        return (since, ended);
    }
    let ended = TimeMs(since.0.saturating_add(ran_ms)).clamp(ended, now);
    (TimeMs(ended.0.saturating_sub(ran_ms)).max(since), ended)
}

/// From here on, a difference between times and a duration means that a clock was set.
const CLOCKS_APART_MS: u64 = 1000;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{IndexSet, MemoryMib};

    const fn end(at: u64) -> PartEnd {
        PartEnd {
            at: TimeMs(at),
            exit: ExitStatus { code: 0, signal: 15 },
            usage: Usage { max_rss_kib: at, user_ms: 0, system_ms: 0, gpu: None },
        }
    }

    #[test]
    fn every_state_and_every_event() {
        let running = |at| Part::Running { since: TimeMs(at) };
        let launching = |at| Part::Launching { since: TimeMs(at) };
        let events = [
            PartEvent::Launching(TimeMs(7)),
            PartEvent::Launched(TimeMs(8)),
            PartEvent::Ended(end(9), None),
            PartEvent::Lost,
        ];
        let rows = [
            (Part::Assigned, [launching(7), running(8), Part::Ended(end(9)), Part::Lost]),
            (launching(5), [launching(5), running(8), Part::Ended(end(9)), Part::Lost]),
            (running(5), [running(5), running(5), Part::Ended(end(9)), Part::Lost]),
            (Part::Ended(end(6)), [Part::Ended(end(6)); 4]),
            (Part::Lost, [Part::Lost; 4]),
        ];
        for (before, wanted) in rows {
            assert_eq!(events.map(|event| before.after(event)), wanted, "{before:?}");
        }
    }

    #[test]
    fn a_run_is_as_long_as_its_node_saw_whatever_the_clocks_did() {
        const HOUR: u64 = 3_600_000;
        // What was noted at the start, the end by the node's clock, the present time, how long it ran; the start and the end.
        let rows = [
            ("all is well", 5_000, 9_000, 9_100, Some(3_990), (5_000, 9_000)),
            ("nobody saw how long", 5_000, 9_000, 9_100, None, (5_000, 9_000)),
            ("the log's clock jumped ahead", 5_000, HOUR, HOUR + 100, Some(4_000), (HOUR - 4_000, HOUR)),
            ("the node's clock is behind", 5_000, 0, 9_100, Some(4_000), (5_000, 9_000)),
            ("the node's clock is ahead", 5_000, HOUR, 9_100, Some(4_000), (5_000, 9_100)),
            ("the log's clock stood still", 5_000, 5_000, 5_000, Some(4_000), (5_000, 5_000)),
            ("an endless time", 5_000, 5_000, 6_000, Some(u64::MAX), (5_000, 6_000)),
        ];
        for (what, since, ended, now, ran_ms, (began, at)) in rows {
            let found = span(TimeMs(since), TimeMs(ended), TimeMs(now), ran_ms);
            assert_eq!(found, (TimeMs(began), TimeMs(at)), "{what}");
        }
    }

    fn run(nodes: u32) -> Run {
        let alloc = |node| NodeAlloc {
            node: NodeId(node),
            cpus: IndexSet::default(),
            memory: MemoryMib(0),
            tasks: 1,
            gres: Vec::new(),
        };
        Run::new("batch".to_owned(), (1..=nodes).map(alloc).collect(), TimeMs(100))
    }

    /// Events on nodes 1 and 2, and what the run has and says after each.
    #[test]
    fn a_run_has_what_its_live_parts_have() {
        let launched = |at| PartEvent::Launched(TimeMs(at));
        let mut run = run(2);
        let rows = [
            (2, launched(110), vec![1, 2], None, None, 0),
            (1, launched(50), vec![1, 2], Some(100), None, 0),
            (1, launched(120), vec![1, 2], Some(100), None, 0),
            (3, PartEvent::Lost, vec![1, 2], Some(100), None, 0),
            (1, PartEvent::Ended(end(150), None), vec![2], Some(100), Some(150), 150),
            (2, PartEvent::Ended(end(999), None), vec![], Some(100), Some(150), 150),
            (2, PartEvent::Lost, vec![], Some(100), Some(150), 150),
        ];
        for (node, event, held, launched, ended, rss) in rows {
            run.happened(NodeId(node), event, TimeMs(200));
            let has: Vec<u32> = run.held().map(|alloc| alloc.node.0).collect();
            let says = (run.launched.map(|at| at.0), run.script_end().map(|at| at.0), run.usage.max_rss_kib);
            assert_eq!((has, says), (held, (launched, ended, rss)), "{node} {event:?}");
        }
        assert_eq!(
            run.part_on(NodeId(2)),
            Some(Part::Ended(PartEnd { at: TimeMs(200), ..end(999) })),
            "not later than now"
        );
        assert_eq!(run.part_on(NodeId(3)), None);
    }

    #[test]
    fn records_without_parts_are_completed() {
        let since = TimeMs(110);
        let rows = [
            (None, false, vec![Part::Assigned; 2]),
            (Some(since), false, vec![Part::Running { since }, Part::Assigned]),
            (Some(since), true, vec![]),
        ];
        for (launched, released, parts) in rows {
            let mut run = Run { launched, released, parts: Vec::new(), ..run(2) };
            run.complete();
            assert_eq!(run.parts, parts);
            assert_eq!(run.held().count(), parts.len());
        }
    }
}
