//! The result of planning.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::OnceLock,
};

use gpun_core::{
    Command, JobId, NodeId, Refusal, State, TimeMs,
    arrival::Arrival,
    command::{Placement, Preempt},
    job::{Job, JobState, Reason},
    spare::GoBack,
};

use crate::{Ranking, eligibility};

/// The outcome of planning: what to start now, and why the rest waits.
///
/// A plan is a proposal. The state may change while it is made, so `apply` checks each placement again and may refuse
/// some. Dropping a plan is always safe: nothing has happened yet, and the next plan starts from the state alone.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Plan {
    /// The time that the plan was made for.
    pub made_at: TimeMs,
    /// The jobs to start, in the order in which to apply them. `apply` checks each again.
    pub placements: Vec<Placement>,
    /// Jobs to start together or not at all: components of heterogeneous jobs.
    pub together: Vec<Vec<Placement>>,
    /// The jobs to preempt, and for which waiting job. `apply` checks each again.
    pub preemptions: Vec<Preempt>,
    /// The running jobs that go back to their spare checkpoints.
    pub go_backs: Vec<GoBack>,
    /// The waiting jobs whose image a node must fetch, each with that node.
    pub fetches: Vec<(JobId, NodeId)>,
    /// The nodes whose records of moves must change, each with all the jobs that it expects.
    pub arrivals: Vec<(NodeId, Vec<Arrival>)>,
    /// Starts that later plans delay only for a job that the site ranks higher. See [`crate::plan_after`].
    pub promises: BTreeMap<JobId, TimeMs>,
    /// The saved jobs that preempt others instead of waiting for a restore. The next plan keeps that choice.
    pub chose_victims: BTreeSet<JobId>,
    /// The ranking from which this plan's priorities were computed.
    pub ranking: Ranking,
    /// The verdicts that do not follow from the job and its partition alone. Use [`Plan::verdict`] to read them.
    pub verdicts: BTreeMap<JobId, Verdict>,
    /// The first job that waits for resources in each partition. Later jobs of the partition wait behind it.
    pub blocked: BTreeMap<String, JobId>,
    /// The earliest future begin time of a job, at which a new plan is needed even if the state does not change.
    pub next_due: Option<TimeMs>,
    /// The plan ended early, at [`crate::PlanLimits::placements_max`] or because the caller stopped it. Plan again once
    /// its placements are applied.
    pub unfinished: bool,
    /// The jobs that exhausted their budget before it was known whether they fit. Leave them out of the next plans for
    /// a while, so that other jobs get their turn.
    pub costly: Vec<JobId>,
    /// The work done, in tests of one request against one node.
    pub tests: u64,
    /// How many times a waiting job was considered.
    pub looked_at: u64,
    /// The CPUs of each partition's largest node. [`Plan::nodes_needed`] fills this in at its first use.
    pub node_cpus_max: OnceLock<BTreeMap<String, u32>>,
}

/// The planner's explanation for a job that it did not start.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Verdict {
    /// [`Reason::None`] means that no plan has considered the job yet.
    pub reason: Reason,
    /// When the job is expected to start, if that is known.
    pub start_estimate: Option<TimeMs>,
    /// The nodes that are held for the job, in the order of its allocation.
    pub planned_nodes: Vec<NodeId>,
    /// The nodes that the job names and that accept no jobs now.
    pub unavailable_nodes: Vec<NodeId>,
    /// The job would fit if nodes that are down or drained were in service.
    pub needs_down_nodes: bool,
    /// Nodes that the job could use are reserved for maintenance before it would end.
    pub reserved_for_maintenance: bool,
    /// The job was skipped because planning it, or its user's other jobs, took too much work.
    pub costly: bool,
    /// The earlier job that this one waits behind, if the reason is [`Reason::Priority`].
    pub behind: Option<JobId>,
    /// The job fits on `planned_nodes`, and starts when they have fetched its image.
    pub awaits_image: bool,
    /// Why the state refused the placement that the plan had for the job.
    pub refusal: Option<Refusal>,
}

impl Verdict {
    pub(crate) fn of(reason: Reason) -> Self {
        Self { reason, ..Self::default() }
    }

    pub(crate) fn costly() -> Self {
        Self { costly: true, ..Self::of(Reason::Resources) }
    }
}

impl Plan {
    /// Removes and returns the commands to propose, in order.
    pub fn take_commands(&mut self) -> Vec<Command> {
        let together = self.together.drain(..).map(Command::PlaceTogether);
        let preemptions = self.preemptions.drain(..).map(Command::Preempt);
        let fetches = self.fetches.drain(..).map(|(job, node)| Command::FetchImage { job, node });
        let arrivals = self.arrivals.drain(..).map(|(node, arrivals)| Command::ExpectJobs { node, arrivals });
        let starts = self.placements.drain(..).map(Command::Place).chain(together);
        let go_backs = self.go_backs.drain(..).map(Command::GoBack);
        starts.chain(preemptions).chain(go_backs).chain(fetches).chain(arrivals).collect()
    }

    /// Records that the state has refused a job's placement, so that the job has a reason to show.
    pub fn note_refusal(&mut self, job: JobId, refusal: Refusal) {
        self.verdicts.entry(job).or_insert_with(|| Verdict::of(Reason::Resources)).refusal = Some(refusal);
    }

    /// Returns the fewest nodes that a pending job's tasks need, if that is more than the job asks for.
    pub fn nodes_needed(&self, state: &State, job: &Job) -> Option<u32> {
        if job.state != JobState::Pending || job.spec.task_slots().is_none_or(|tasks| tasks <= 1) {
            return None;
        }
        let cpus_max = self.node_cpus_max.get_or_init(|| node_cpus_max(state));
        let cpus = state.partitions_of(job).filter_map(|partition| cpus_max.get(&partition.name)).max()?;
        let needed = if job.is_held_since_submission() {
            job.spec.nodes_needed_while_held(*cpus)
        } else {
            job.spec.nodes_needed(*cpus)
        };
        if needed > job.spec.nodes_min() { Some(needed) } else { None }
    }

    /// Returns the verdict of a pending job, whether or not the plan considered it. Returns `None` for other jobs.
    pub fn verdict(&self, state: &State, job: &Job) -> Option<Verdict> {
        if job.state != JobState::Pending {
            return None;
        }
        if let Some(verdict) = self.verdicts.get(&job.id) {
            return Some(verdict.clone());
        }
        if let Some(standing) = eligibility::of_job(state, job, self.made_at) {
            return Some(standing);
        }
        let first = state.partitions_of(job).find_map(|partition| self.blocked.get(&partition.name));
        Some(match first {
            Some(first) if *first != job.id => Verdict { behind: Some(*first), ..Verdict::of(Reason::Priority) },
            _ => Verdict::default(),
        })
    }
}

fn node_cpus_max(state: &State) -> BTreeMap<String, u32> {
    let mut by_partition = BTreeMap::new();
    for partition in state.partitions() {
        let cpus = state.nodes_of(partition).map(|node| node.inventory.cpus).max().unwrap_or(0);
        by_partition.insert(partition.name.clone(), cpus.min(partition.max_cpus_per_node.unwrap_or(u32::MAX)));
    }
    by_partition
}
