//! What each node shall run: computed from the state alone, so that a new leader needs no queue (dispatch is level, not edge).

use minicbor::{Decode, Encode};

use crate::{
    Attempt, Digest, IndexSet, JobId, MemoryMib, NodeId, State, TimeLimit, TimeMs,
    accounting::PreemptMode,
    checkpoint::Wanted,
    job::{EndOrder, Job, JobState, Owner, SignalOrder},
    session::Sleep,
};

/// One attempt that a node shall have.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct DesiredJob {
    /// The job.
    #[n(0)]
    pub job: JobId,
    /// The attempt.
    #[n(1)]
    pub attempt: Attempt,
    /// Limit of the run time, counted from the launch; it may change while the job runs.
    #[n(2)]
    pub time_limit: TimeLimit,
    /// Given: end it, with SIGTERM first and SIGKILL after [`Desired::kill_wait_s`].
    #[n(3)]
    pub end: Option<EndOrder>,
    /// Signals to send, each once, by their numbers.
    #[cbor(n(4), default, skip_if = "Vec::is_empty")]
    pub signals: Vec<SignalOrder>,
    /// Stopped: its processes are not given the CPU.
    #[cbor(n(5), default, skip_if = "is_false")]
    pub suspended: bool,
    /// Its steps here that have not ended.
    #[cbor(n(6), default, skip_if = "Vec::is_empty")]
    pub steps: Vec<DesiredStep>,
    /// How its work is kept.
    #[cbor(n(7), default)]
    pub checkpoint: Wanted,
    /// How many checkpoints were asked for.
    #[cbor(n(8), default)]
    pub saves: u32,
    /// It is to be saved and to end, so that it can return to where it came from, or sleep. It stays if it can't be saved.
    #[cbor(n(10), default, skip_if = "is_false")]
    pub returns: bool,
    /// Positions of its GPUs here.
    #[cbor(n(9), default, skip_if = "IndexSet::is_empty")]
    pub gpus: IndexSet,
    /// It is preempted: it is to be saved within so many seconds and to end, as if its machine were taken back.
    #[n(11)]
    pub leaves_s: Option<u64>,
    /// Its end was ordered by a preemption.
    #[cbor(n(12), default, skip_if = "is_false")]
    pub is_preempted: bool,
    /// It is a session: the node is to report when it has been idle for so many seconds.
    #[n(13)]
    pub idle_s: Option<u64>,
    /// The job has other parts. A node that sends it away reports [`crate::command::JobEvent::Leaving`] first.
    #[cbor(n(14), default, skip_if = "is_false")]
    pub relays_departure: bool,
    /// Set if a node sends the job away: this part gets the warning now, and SIGTERM after this many seconds.
    #[n(15)]
    pub departs_after_s: Option<u64>,
    /// The time limit that the job's first node keeps, in seconds. This part only sends the job's warning before it.
    #[n(16)]
    pub script_limit_s: Option<u64>,
}

/// A step that a node shall let its owner start.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct DesiredStep {
    /// Its number.
    #[n(0)]
    pub step: u32,
    /// Digest of the secret that opens it.
    #[n(1)]
    pub token: Digest,
    /// Its CPUs here.
    #[n(2)]
    pub cpus: IndexSet,
    /// Its tasks here.
    #[n(3)]
    pub tasks: u32,
    /// Memory that they may take; `None`: the job's.
    #[n(4)]
    pub memory: Option<MemoryMib>,
}

fn is_false(value: &bool) -> bool {
    !value
}

/// All that a node shall have. What a node has beyond it is to be killed and forgotten.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Desired {
    /// The state's time when this was computed, as one that was never set back.
    #[n(0)]
    pub as_of: TimeMs,
    /// Between SIGTERM and SIGKILL, in seconds.
    #[n(1)]
    pub kill_wait_s: u64,
    /// Attempts, by job.
    #[cbor(n(2), default)]
    pub jobs: Vec<DesiredJob>,
    /// A node that was not answered for so many seconds is given up, and its jobs start elsewhere; 0: never.
    #[cbor(n(3), default)]
    pub node_down_s: u64,
    /// The users for whom it runs a porter, by their numbers.
    #[cbor(n(4), default, skip_if = "Vec::is_empty")]
    pub porters: Vec<Owner>,
}

fn steps(state: &State, job: JobId, node: NodeId) -> Vec<DesiredStep> {
    let live = state.steps_of(job).filter(|step| step.is_live());
    let here = live
        .filter_map(|step| Some((step, step.allocs.iter().find(|alloc| alloc.node == node && alloc.end.is_none())?)));
    here.map(|(step, alloc)| DesiredStep {
        step: step.number,
        token: step.token,
        cpus: alloc.cpus.clone(),
        tasks: alloc.tasks,
        memory: alloc.memory,
    })
    .collect()
}

fn gpus(state: &State, job: &Job, node: NodeId) -> IndexSet {
    let here = job.run.iter().flat_map(|run| &run.allocs).find(|alloc| alloc.node == node);
    here.zip(state.node(node)).map(|(alloc, node)| node.inventory.gpus_used(&alloc.gres)).unwrap_or_default()
}

/// A node counts from the launch. Time in which the job was stopped is added, and while it is none ends; what it ran before it went on
/// from a checkpoint is taken off.
fn limit(job: &Job) -> TimeLimit {
    let before_s = job.run.as_ref().and_then(|run| run.resumed_s).unwrap_or(0);
    let left = match job.time_limit {
        TimeLimit::Seconds(seconds) => TimeLimit::Seconds(seconds.saturating_sub(before_s).max(1)),
        infinite => infinite,
    };
    match (job.state, left, &job.suspension) {
        (JobState::Suspended, ..) => TimeLimit::Infinite,
        (_, TimeLimit::Seconds(seconds), Some(suspension)) => {
            TimeLimit::Seconds(seconds.saturating_add(suspension.total_ms.div_ceil(1000)))
        }
        (_, limit, _) => limit,
    }
}

/// The desired document of a node: its part of each job that has something there. The first node of a job runs the batch script
/// and keeps the time limit. On the others a container is held until the job's end is ordered.
pub fn desired(state: &State, node: NodeId) -> Desired {
    let held = state.node(node).map(|node| node.taken.jobs.as_slice()).unwrap_or_default();
    let jobs = held.iter().filter_map(|id| {
        let job = state.job(*id)?;
        let attempt = state.attempt_on(*id, node)?;
        let is_first = job.run.as_ref()?.script_node() == Some(node);
        let preemption = job.ended_by_preemption();
        let saved = preemption.filter(|one| one.mode == PreemptMode::Checkpoint && job.end_order.is_none());
        Some(DesiredJob {
            job: job.id,
            attempt,
            time_limit: if is_first { limit(job) } else { TimeLimit::Infinite },
            end: job.end_order,
            signals: job.signals.clone(),
            suspended: job.state == JobState::Suspended,
            steps: steps(state, job.id, node),
            checkpoint: state.checkpoints_on(job, state.node(node)?),
            saves: job.saves,
            gpus: gpus(state, job, node),
            leaves_s: saved.map(|one| one.grace_s),
            is_preempted: preemption.is_some() && job.end_order.is_some(),
            returns: job.returns || job.sleep == Some(Sleep::Falling),
            idle_s: state.idle_s(job),
            relays_departure: state.relays_departure(job),
            departs_after_s: job.run.as_ref()?.departs_after_s,
            script_limit_s: if is_first || job.spec.warn.is_none() { None } else { limit(job).seconds() },
        })
    });
    let settings = state.settings();
    Desired {
        as_of: state.count_of_time(),
        kill_wait_s: settings.kill_wait_s,
        jobs: jobs.collect(),
        node_down_s: settings.node_down_s,
        porters: state.porters(node),
    }
}
