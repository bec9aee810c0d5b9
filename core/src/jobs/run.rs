//! An attempt of a job, with a state for each of its nodes.
//!
//! A run has one *part* on each of its nodes. Each node starts and ends its own part, and reports both. The first node
//! runs the batch script, and the others hold a container until the script has ended. A run is over when all its parts
//! are.
//!
//! Reports carry times from the node's clock, which may be wrong. They are clamped, so that nothing happens before the
//! placement or after the log's present time.

use minicbor::{Decode, Encode};

use crate::{
    IndexSet, NodeId, TimeMs,
    job::{ExitStatus, NodeAlloc, Usage},
    node::Node,
};

/// If a node's times and its measured duration differ by at least this much, a clock was set in between.
const CLOCK_JUMP_MIN_MS: u64 = 1000;

/// The current or last run of a job.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Run {
    /// The name of the partition in which the job was placed.
    #[n(0)]
    pub partition: String,
    /// The resources on each node. The batch script runs on the first.
    #[n(1)]
    pub allocs: Vec<NodeAlloc>,
    #[n(2)]
    pub placed: TimeMs,
    /// When the first node started its container, and with it the script.
    #[n(3)]
    pub launched: Option<TimeMs>,
    /// Whether the run has left all its nodes, so that all its resources are free.
    #[n(4)]
    pub released: bool,
    /// The usage on the first node, which is known once that part has ended.
    #[cbor(n(5), default)]
    pub usage: Usage,
    /// The greatest exit status of the run's steps.
    #[cbor(n(7), default)]
    pub derived_exit: ExitStatus,
    /// The state of each node's part, in the order of `allocs`.
    #[cbor(n(6), default, skip_if = "Vec::is_empty")]
    pub parts: Vec<PartState>,
    /// The job's run time up to the checkpoint from which this run continues. `None` if it starts from the beginning.
    #[n(8)]
    pub resumed_s: Option<u64>,
    /// `None` for runs that were placed before [`crate::version::SHARES`].
    #[n(9)]
    pub bill: Option<Box<crate::share::Bill>>,
    /// The time between the job's warning and SIGTERM. It is set once one of several nodes has sent the job away.
    #[n(10)]
    pub departs_after_s: Option<u64>,
    /// The end of the script, if the first node has reported it before its epilog. See [`crate::job::Job::in_epilog`].
    #[n(20)]
    pub before_epilog: Option<Box<PartEnd>>,
    /// The batch script's usage without its steps, if its node has reported it.
    #[n(30)]
    pub script_usage: Option<Box<crate::task_usage::TaskUsage>>,
    /// Steps that have ended, as they were while they ran, for a checkpoint that is still to be reported. See
    /// [`crate::command::StepEnded::precedes_checkpoint`].
    #[cbor(n(31), default, skip_if = "Vec::is_empty")]
    pub steps_for_checkpoint: Vec<crate::step::Step>,
    /// The GPU use of parts that have ended, in the order of their ends.
    #[cbor(n(32), default, skip_if = "Vec::is_empty")]
    pub gpu_histories: Vec<crate::gpu_history::GpuHistory>,
    /// The latest [`crate::command::JobEvent::Stalled`] of any part.
    #[n(33)]
    pub stall: Option<crate::shortage::Stall>,
    /// The latest [`crate::command::JobEvent::Unused`]. A new step or a failed save resets it.
    #[cbor(n(45), default, skip_if = "std::ops::Not::not")]
    pub is_unused: bool,
    /// When the run last outlasted a preemption with [`crate::preempt::Preemption::may_stay`].
    #[n(47)]
    pub stayed: Option<TimeMs>,
    /// Empty unless the run was placed under [`crate::settings::Settings::limit_gpu_memory`].
    #[cbor(n(60), default, skip_if = "Vec::is_empty")]
    pub slices: Vec<crate::slice::GpuSlice>,
    /// The parts that leave their GPUs idle.
    #[cbor(n(50), default, skip_if = "Vec::is_empty")]
    pub idle_gpus: Vec<crate::notice::IdleGpus>,
}

/// The state of a run on one of its nodes.
///
/// Most containers are created within milliseconds, and reporting that step would cost each job a log entry. So a part
/// becomes [`PartState::Launching`] only if it takes longer, as with a large image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
pub enum PartState {
    /// The resources are allocated, and the container does not run yet.
    #[n(0)]
    #[default]
    Assigned,
    /// The container runs.
    #[n(1)]
    Running {
        #[n(0)]
        since: TimeMs,
    },
    /// The node has reported that nothing of the part is left.
    #[n(2)]
    Ended(#[n(0)] PartEnd),
    /// The controller has given the node up. Anything that still runs there is ended at the next contact.
    #[n(3)]
    Lost,
    /// The container is being created, and that takes a while.
    #[n(4)]
    Launching {
        #[n(0)]
        since: TimeMs,
    },
}

/// The result of a part that has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct PartEnd {
    #[n(0)]
    pub at: TimeMs,
    /// The exit status of the process that ran on this node.
    #[cbor(n(1), default)]
    pub exit: ExitStatus,
    #[cbor(n(2), default)]
    pub usage: Usage,
}

/// An event that changes the state of a [`PartState`]. Its times are by the node's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PartEvent {
    /// The container has been in creation since this time.
    Launching(TimeMs),
    /// The container started at this time.
    Launched(TimeMs),
    /// Nothing of the part is left. The second field is its run time in milliseconds, if the node measured it.
    Ended(PartEnd, Option<u64>),
    /// The controller has given the node up.
    Lost,
}

impl PartState {
    /// Returns true once the part has ended or is lost. Its resources are then free.
    pub fn is_over(self) -> bool {
        matches!(self, Self::Ended(_) | Self::Lost)
    }

    /// Returns the state after `event`. An event that comes too late or twice changes nothing.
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
    /// Returns a run that has just been placed, and that no node has started.
    pub fn new(partition: String, allocs: Vec<NodeAlloc>, placed: TimeMs) -> Self {
        let parts = vec![PartState::Assigned; allocs.len()];
        Self { partition, allocs, placed, parts, ..Self::default() }
    }

    /// Fills in `parts` for a record from before [`crate::version::LIMITS_AND_PARTS`], when only the first node knew of
    /// a job.
    pub(crate) fn fill_missing_parts(&mut self) {
        if self.parts.is_empty() && !self.released {
            self.parts = vec![PartState::Assigned; self.allocs.len()];
            if let (Some(first), Some(since)) = (self.parts.first_mut(), self.launched) {
                *first = PartState::Running { since };
            }
        }
    }

    /// Returns when the script started, or the time of the placement if it has not started.
    pub(crate) fn started(&self) -> TimeMs {
        self.launched.unwrap_or(self.placed)
    }

    /// Returns the number of CPUs on all nodes together.
    pub fn cpus(&self) -> u64 {
        self.allocs.iter().map(|alloc| alloc.cpus.len()).sum()
    }

    /// Returns the first node, which runs the script.
    pub fn script_node(&self) -> Option<NodeId> {
        self.allocs.first().map(|alloc| alloc.node)
    }

    /// Returns when the first node's part ended, if the node has reported that.
    pub fn script_end(&self) -> Option<TimeMs> {
        match self.parts.first() {
            Some(PartState::Ended(end)) => Some(end.at),
            _ => None,
        }
    }

    /// Returns the usage of each part whose end is known. It covers everything that the job ran on that node.
    pub fn usage_by_node(&self) -> impl Iterator<Item = Usage> {
        let others = self.parts.iter().skip(1).filter_map(|part| match part {
            PartState::Ended(end) => Some(end.usage),
            _ => None,
        });
        std::iter::once(self.usage).chain(others)
    }

    /// Returns the index of `node` in `allocs` and `parts`.
    fn index_of(&self, node: NodeId) -> Option<usize> {
        self.allocs.iter().position(|alloc| alloc.node == node)
    }

    /// Returns the positions of the GPUs that the run was given on `node`, whole or in shards.
    pub(crate) fn gpus_on(&self, node: &Node) -> IndexSet {
        match self.index_of(node.id) {
            Some(index) => node.inventory.gpus_used(&self.allocs[index].gres),
            None => IndexSet::new(),
        }
    }

    /// Returns the state of the part on `node`, or `None` if the node is not one of the run's.
    pub fn part_on(&self, node: NodeId) -> Option<PartState> {
        self.parts.get(self.index_of(node)?).copied()
    }

    /// Returns the allocations that the run still holds: those whose part is not over.
    pub fn held(&self) -> impl Iterator<Item = &NodeAlloc> {
        let parts = self.allocs.iter().zip(&self.parts);
        parts.filter(|(_, part)| !self.released && !part.is_over()).map(|(alloc, _)| alloc)
    }

    /// Returns true if the run still holds resources on `node`.
    pub fn holds(&self, node: NodeId) -> bool {
        self.held().any(|alloc| alloc.node == node)
    }

    /// Applies an event to the part on `node`. Its times are clamped between the placement and `now`.
    pub(crate) fn apply_event(&mut self, node: NodeId, event: PartEvent, now: TimeMs) {
        let Some(index) = self.index_of(node) else { return };
        let Some(&part) = self.parts.get(index) else { return };
        let is_script_node = index == 0;
        let earliest = self.placed;
        let latest = now.max(self.placed);

        let event = match (event, part) {
            (PartEvent::Launching(at), _) => PartEvent::Launching(at.clamp(earliest, latest)),
            (PartEvent::Launched(at), _) => PartEvent::Launched(at.clamp(earliest, latest)),
            (PartEvent::Ended(end, ran_ms), PartState::Running { since }) => {
                let (started, ended) = span(since, end.at, latest, ran_ms);
                if is_script_node {
                    // If a clock was set, the start moves. The placement moves with it.
                    let launch_delay_ms = since.0.saturating_sub(self.placed.0);
                    self.placed = TimeMs(started.0.saturating_sub(launch_delay_ms));
                    self.launched = Some(started);
                }
                PartEvent::Ended(PartEnd { at: ended, ..end }, ran_ms)
            }
            (PartEvent::Ended(end, ran_ms), _) => {
                PartEvent::Ended(PartEnd { at: end.at.clamp(earliest, latest), ..end }, ran_ms)
            }
            (PartEvent::Lost, _) => PartEvent::Lost,
        };

        let part = part.after(event);
        self.parts[index] = part;
        if is_script_node {
            match part {
                PartState::Running { since } => self.launched = Some(since),
                PartState::Ended(end) => self.usage = end.usage,
                PartState::Assigned | PartState::Launching { .. } | PartState::Lost => {}
            }
        }
    }

    /// Records how the script has ended, while its node still holds the resources for the epilog.
    pub(crate) fn begin_epilog(&mut self, end: PartEnd, now: TimeMs) {
        let Some(&PartState::Running { since }) = self.parts.first() else { return };
        self.usage = end.usage;
        self.before_epilog = Some(Box::new(PartEnd { at: end.at.clamp(since, now.max(since)), ..end }));
    }

    /// Removes a node from the run, which continues without it.
    pub(crate) fn remove_node(&mut self, node: NodeId) {
        let Some(index) = self.index_of(node) else { return };
        self.allocs.remove(index);
        if index < self.parts.len() {
            self.parts.remove(index);
        }
    }
}

/// Returns the start and the end of a part or a step in the log's time, even if a clock was set while it ran.
///
/// `since` is the recorded start, `ended` is the end by the node's clock, and `ran_ms` is the duration that the node
/// measured. If these disagree, the duration is trusted as far as possible. The result is always between `since` and
/// `now`, whatever the node reports.
pub(crate) fn span(since: TimeMs, ended: TimeMs, now: TimeMs, ran_ms: Option<u64>) -> (TimeMs, TimeMs) {
    let now = now.max(since);
    let ended = ended.clamp(since, now);
    let Some(ran_ms) = ran_ms else { return (since, ended) };
    if (ended.0 - since.0).abs_diff(ran_ms) < CLOCK_JUMP_MIN_MS {
        return (since, ended);
    }
    let ended = TimeMs(since.0.saturating_add(ran_ms)).clamp(ended, now);
    let started = TimeMs(ended.0.saturating_sub(ran_ms)).max(since);
    (started, ended)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemoryMib;

    const fn end(at: u64) -> PartEnd {
        PartEnd {
            at: TimeMs(at),
            exit: ExitStatus { code: 0, signal: 15 },
            usage: Usage { max_rss_kib: at, user_ms: 0, system_ms: 0, gpu: None, energy_j: None },
        }
    }

    fn running(since: u64) -> PartState {
        PartState::Running { since: TimeMs(since) }
    }

    fn launching(since: u64) -> PartState {
        PartState::Launching { since: TimeMs(since) }
    }

    fn launched(at: u64) -> PartEvent {
        PartEvent::Launched(TimeMs(at))
    }

    #[test]
    fn every_state_and_every_event() {
        let events = [
            PartEvent::Launching(TimeMs(7)),
            PartEvent::Launched(TimeMs(8)),
            PartEvent::Ended(end(9), None),
            PartEvent::Lost,
        ];
        let rows = [
            (PartState::Assigned, [launching(7), running(8), PartState::Ended(end(9)), PartState::Lost]),
            (launching(5), [launching(5), running(8), PartState::Ended(end(9)), PartState::Lost]),
            (running(5), [running(5), running(5), PartState::Ended(end(9)), PartState::Lost]),
            (PartState::Ended(end(6)), [PartState::Ended(end(6)); 4]),
            (PartState::Lost, [PartState::Lost; 4]),
        ];
        for (before, wanted) in rows {
            assert_eq!(events.map(|event| before.after(event)), wanted, "{before:?}");
        }
    }

    #[test]
    fn a_run_is_as_long_as_its_node_saw_whatever_the_clocks_did() {
        const HOUR: u64 = 3_600_000;
        // Columns: the case, the recorded start, the node's end, now, the measured duration, and the expected span.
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

    #[test]
    fn a_run_has_what_its_live_parts_have() {
        let mut run = run(2);
        // Columns: a node and its event; then the held nodes, the start, the script's end and the peak memory.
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
            run.apply_event(NodeId(node), event, TimeMs(200));
            let has: Vec<u32> = run.held().map(|alloc| alloc.node.0).collect();
            let says = (run.launched.map(|at| at.0), run.script_end().map(|at| at.0), run.usage.max_rss_kib);
            assert_eq!((has, says), (held, (launched, ended, rss)), "{node} {event:?}");
        }
        assert_eq!(
            run.part_on(NodeId(2)),
            Some(PartState::Ended(PartEnd { at: TimeMs(200), ..end(999) })),
            "not later than now"
        );
        assert_eq!(run.part_on(NodeId(3)), None);
    }

    #[test]
    fn records_without_parts_are_completed() {
        let since = TimeMs(110);
        let rows = [
            (None, false, vec![PartState::Assigned; 2]),
            (Some(since), false, vec![PartState::Running { since }, PartState::Assigned]),
            (Some(since), true, vec![]),
        ];
        for (launched, released, parts) in rows {
            let mut run = Run { launched, released, parts: Vec::new(), ..run(2) };
            run.fill_missing_parts();
            assert_eq!(run.parts, parts);
            assert_eq!(run.held().count(), parts.len());
        }
    }
}
