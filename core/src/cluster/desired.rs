//! The desired document of a node: the complete list of the jobs that it must run.
//!
//! The node compares the list with the jobs that it has, and acts on the difference. The document is computed from the
//! state alone, so a new leader needs no queue of unsent orders.

use minicbor::{Decode, Encode};

use crate::{
    Attempt, Digest, IndexSet, JobId, MemoryMib, NodeId, State, TimeLimit, TimeMs,
    accounting::PreemptMode,
    arrival::Arrival,
    checkpoint::CheckpointOptions,
    job::{EndOrder, ExitStatus, Job, JobState, Owner, SignalOrder},
    node::Node,
    prefetch::ImageFetch,
    run::Run,
    session::Sleep,
    training::{DesiredTraining, TrainingDeparture},
};

/// The instructions for one attempt of a job on one node.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct DesiredJob {
    #[n(0)]
    pub job: JobId,
    #[n(1)]
    pub attempt: Attempt,
    /// The time limit, counted from the launch. It may change while the job runs.
    #[n(2)]
    pub time_limit: TimeLimit,
    /// If set, the node ends the job with SIGTERM, and with SIGKILL after [`Desired::kill_wait_s`].
    #[n(3)]
    pub end: Option<EndOrder>,
    /// The signals to send. The node sends each number once.
    #[cbor(n(4), default, skip_if = "Vec::is_empty")]
    pub signals: Vec<SignalOrder>,
    /// Whether the job's processes must be stopped.
    #[cbor(n(5), default, skip_if = "is_false")]
    pub suspended: bool,
    /// The job's steps that have not ended on this node.
    #[cbor(n(6), default, skip_if = "Vec::is_empty")]
    pub steps: Vec<DesiredStep>,
    /// The checkpoint options, with the interval filled in.
    #[cbor(n(7), default)]
    pub checkpoint: CheckpointOptions,
    /// The number of checkpoints that have been requested. The node takes one when the number grows.
    #[cbor(n(8), default)]
    pub saves: u32,
    /// Whether the job must be saved and ended, so that it can return to its home node or sleep. If it cannot be saved,
    /// it keeps running.
    #[cbor(n(10), default, skip_if = "is_false")]
    pub returns: bool,
    /// The positions of the job's GPUs on this node.
    #[cbor(n(9), default, skip_if = "IndexSet::is_empty")]
    pub gpus: IndexSet,
    /// Set if the job is preempted by checkpoint. It must be saved and ended within this time, as if its machine were
    /// taken back.
    #[n(11)]
    pub leaves_s: Option<u64>,
    /// Whether a preemption ordered `end`.
    #[cbor(n(12), default, skip_if = "is_false")]
    pub is_preempted: bool,
    /// Set for a session that may sleep. The node reports when it has been idle for this long.
    #[n(13)]
    pub idle_s: Option<u64>,
    /// Set for a session that may give way. The node reports when it has been unused for this long.
    #[n(45)]
    pub yield_s: Option<u64>,
    /// See [`Run::is_unused`]. The node reports whenever it knows better.
    #[cbor(n(46), default, skip_if = "is_false")]
    pub is_unused: bool,
    /// Whether `returns` is set for a waiting job. The session is then saved only if it is still unused, and only whole.
    #[cbor(n(47), default, skip_if = "is_false")]
    pub gives_way: bool,
    /// Whether the job has other parts. A node that sends it away then reports [`crate::command::JobEvent::Leaving`]
    /// first.
    #[cbor(n(14), default, skip_if = "is_false")]
    pub relays_departure: bool,
    /// Set if a node is sending the job away. This part gets the warning at once, and SIGTERM after this time.
    #[n(15)]
    pub departs_after_s: Option<u64>,
    /// The time limit that the job's first node enforces. It is set on the other nodes if the job wants a warning
    /// or a save of its training, which are due before this limit.
    #[n(16)]
    pub script_limit_s: Option<u64>,
    /// Whether a spent budget ordered `end`.
    #[cbor(n(17), default, skip_if = "is_false")]
    pub is_over_budget: bool,
    /// Whether the job's deadline ordered `end`.
    #[cbor(n(31), default, skip_if = "is_false")]
    pub is_past_deadline: bool,
    /// Set for a job with `--checkpoint=training`. `checkpoint` is then only about checkpoints of memory.
    #[n(18)]
    pub training: Option<DesiredTraining>,
    /// The lines for the standard error of the job's script. The node writes each number once.
    #[cbor(n(30), default, skip_if = "Vec::is_empty")]
    pub messages: Vec<crate::message::JobMessage>,
}

/// A step that the job's owner may start on a node.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct DesiredStep {
    /// The step's number within its job.
    #[n(0)]
    pub step: u32,
    /// The digest of the secret that a client must present to start the step.
    #[n(1)]
    pub token: Digest,
    /// The step's CPUs on this node.
    #[n(2)]
    pub cpus: IndexSet,
    /// The number of the step's tasks on this node.
    #[n(3)]
    pub tasks: u32,
    /// The memory limit of these tasks. `None` means the job's.
    #[n(4)]
    pub memory: Option<MemoryMib>,
}

fn is_false(value: &bool) -> bool {
    !value
}

/// The desired document of one node. The node kills and forgets every job that is not in it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Desired {
    /// When the document was computed, by [`State::count_of_time`], which is never set back.
    ///
    /// A node ignores a document that is older than its last one, as a deposed leader may still send.
    #[n(0)]
    pub as_of: TimeMs,
    /// The time between SIGTERM and SIGKILL.
    #[n(1)]
    pub kill_wait_s: u64,
    /// The attempts, ordered by job id.
    #[cbor(n(2), default)]
    pub jobs: Vec<DesiredJob>,
    /// The time without contact after which the controller treats the node as lost and starts its jobs elsewhere. 0
    /// means never.
    #[cbor(n(3), default)]
    pub node_down_s: u64,
    /// The users for whom the node runs a sync agent, ordered by uid.
    #[cbor(n(4), default, skip_if = "Vec::is_empty")]
    pub porters: Vec<Owner>,
    /// The images that the node fetches for jobs that are not placed yet.
    #[cbor(n(5), default, skip_if = "Vec::is_empty")]
    pub fetches: Vec<ImageFetch>,
    /// Whether the node is drained. This and `is_full` decide whether its health check runs.
    #[cbor(n(20), default, skip_if = "is_false")]
    pub is_drained: bool,
    /// Whether all CPUs of the node are allocated.
    #[cbor(n(21), default, skip_if = "is_false")]
    pub is_full: bool,
    /// The results of those jobs whose script or steps have failed, which the node passes to their epilog.
    #[cbor(n(22), default, skip_if = "Vec::is_empty")]
    pub exits: Vec<JobExits>,
    /// Set if the node must reboot, to the [`crate::node::Inventory::boot`] that is to end.
    #[n(23)]
    pub reboot: Option<u64>,
    /// The moving jobs whose checkpoints the node fetches before they are placed.
    #[cbor(n(40), default, skip_if = "Vec::is_empty")]
    pub arrivals: Vec<Arrival>,
    /// The jobs that can run on no other node, and therefore go on without a controller.
    #[cbor(n(50), default, skip_if = "Vec::is_empty")]
    pub jobs_in_place: Vec<JobId>,
}

/// The results of a job so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct JobExits {
    #[n(0)]
    pub job: JobId,
    #[n(1)]
    pub script: ExitStatus,
    /// The greatest exit status of its steps.
    #[n(2)]
    pub steps: ExitStatus,
}

/// Computes the desired document of `node`, with an entry for each job that holds resources there.
///
/// A job's first node runs the batch script and enforces the time limit. The others hold a container until the job's
/// end is ordered.
pub fn desired(state: &State, node: NodeId) -> Desired {
    let jobs: Vec<DesiredJob> = match state.node(node) {
        Some(node) => node.taken.jobs.iter().filter_map(|id| desired_job(state, *id, node)).collect(),
        None => Vec::new(),
    };
    let settings = state.settings();
    let record = state.node(node);
    Desired {
        as_of: state.count_of_time(),
        kill_wait_s: settings.kill_wait_s,
        jobs_in_place: jobs
            .iter()
            .map(|job| job.job)
            .filter(|id| state.job(*id).is_some_and(|job| job.is_in_place()))
            .collect(),
        jobs,
        node_down_s: settings.node_down_s,
        porters: state.sync_agents(node),
        is_drained: record.is_some_and(|node| node.is_drained()),
        is_full: record.is_some_and(|node| node.taken.cpus.len() >= u64::from(node.inventory.cpus)),
        exits: record.into_iter().flat_map(|node| &node.taken.jobs).filter_map(|id| failed_exits(state, *id)).collect(),
        reboot: record.filter(|node| node.is_rebooting()).and_then(|node| node.inventory.boot),
        fetches: state.node(node).into_iter().flat_map(|node| node.open_fetches()).cloned().collect(),
        arrivals: record.map(|node| state.open_arrivals(node, state.now())).unwrap_or_default(),
    }
}

/// Returns the results of a job, or `None` if neither its script nor a step has failed.
fn failed_exits(state: &State, id: JobId) -> Option<JobExits> {
    let job = state.job(id)?;
    let exits = JobExits { job: id, script: job.exit, steps: job.run.as_ref()?.derived_exit };
    (exits.script != ExitStatus::default() || exits.steps != ExitStatus::default()).then_some(exits)
}

/// Returns the instructions for a job on `node`, or `None` if the node has no attempt of it to run.
fn desired_job(state: &State, id: JobId, node: &Node) -> Option<DesiredJob> {
    let job = state.job(id)?;
    let attempt = state.attempt_on(id, node.id)?;
    let run = job.run.as_ref()?;
    let is_script_node = run.script_node() == Some(node.id);
    let limit = limit_from_launch(job, run);
    let preemption = job.ended_by_preemption();
    let may_stay = preemption.is_some_and(|preemption| preemption.may_stay);
    let leaves_s = match preemption.filter(|_| !may_stay) {
        Some(preemption) if preemption.mode == PreemptMode::Checkpoint && job.end_order.is_none() => {
            Some(preemption.grace_s)
        }
        _ => job.rehearsed_grace_s(),
    };
    let training = state.desired_training(job);
    let departure = training.and_then(|training| training.departure);
    // The end of one part orders that of the others, whose fits may still be saving.
    let is_end_deferred = departure == Some(TrainingDeparture::Saving) && !job.state.is_final();
    let end = if is_end_deferred { None } else { job.end_order };
    let has_nothing_to_wait_for = departure == Some(TrainingDeparture::Unsaved) && !state.wants_warning(id);
    let acts_before_limit = job.spec.warn.is_some() || training.is_some();
    Some(DesiredJob {
        job: job.id,
        attempt,
        time_limit: if is_script_node { limit } else { TimeLimit::Infinite },
        end,
        signals: job.signals.clone(),
        messages: job.messages_on(node),
        suspended: job.state == JobState::Suspended,
        steps: desired_steps(state, job.id, node.id),
        checkpoint: state.checkpoints_on(job, node),
        saves: job.saves,
        gpus: run.gpus_on(node),
        leaves_s,
        is_preempted: preemption.is_some() && end.is_some(),
        is_over_budget: job.is_stopped_for_budget(),
        is_past_deadline: job.state == JobState::Deadline,
        returns: job.returns || may_stay || job.sleep == Some(Sleep::Falling),
        idle_s: state.idle_s(job),
        yield_s: state.yield_s(job),
        is_unused: run.is_unused,
        gives_way: job.is_giving_way(),
        relays_departure: state.relays_departure(job),
        departs_after_s: if has_nothing_to_wait_for { Some(0) } else { run.departs_after_s },
        script_limit_s: if is_script_node || !acts_before_limit { None } else { limit.seconds() },
        training,
    })
}

/// Returns the job's live steps that have not ended on `node`.
fn desired_steps(state: &State, job: JobId, node: NodeId) -> Vec<DesiredStep> {
    let mut steps = Vec::new();
    for step in state.steps_of(job).filter(|step| step.is_live()) {
        if let Some(alloc) = step.allocs.iter().find(|alloc| alloc.node == node && alloc.end.is_none()) {
            steps.push(DesiredStep {
                step: step.number,
                token: step.token,
                cpus: alloc.cpus.clone(),
                tasks: alloc.tasks,
                memory: alloc.memory,
            });
        }
    }
    steps
}

/// Returns the job's time limit as a node counts it, from the launch of this run.
///
/// The run time before a restore is deducted, and past suspensions are added. A suspended job has no limit.
fn limit_from_launch(job: &Job, run: &Run) -> TimeLimit {
    let TimeLimit::Seconds(limit_s) = job.time_limit else { return TimeLimit::Infinite };
    // The node's clock runs on during a suspension, whose length is known only when it ends.
    if job.state == JobState::Suspended {
        return TimeLimit::Infinite;
    }
    let left_s = limit_s.saturating_sub(run.resumed_s.unwrap_or(0)).max(1);
    let suspended_s = job.suspension.map_or(0, |suspension| suspension.total_ms.div_ceil(1000));
    TimeLimit::Seconds(left_s.saturating_add(suspended_s))
}
