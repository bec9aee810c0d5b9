//! Steps: the programs that `srun` starts inside a job, each with a share of the job's resources.
//!
//! A step enters the state when it is requested. When it ends, it moves to the history, so a job can have any number of
//! steps one after another. A step's resources are divided out of the job's own, and never change what a node counts as
//! taken.

mod bind;
mod share;

use minicbor::{Decode, Encode};

use crate::{
    Digest, IndexSet, JobId, MemoryMib, NodeId, RequestId, State, TimeMs,
    history::{StepId, StepRecord},
    job::{ExitStatus, GresAlloc, Job, JobState, Usage},
    spec::{GresRequest, MemoryRequest},
};

pub use bind::{CpuBinding, StepLocality};
pub(crate) use share::take_like;
pub use share::{Distribution, StepError, ranks};

/// The request for a step, from the options of `srun`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct StepSpec {
    #[n(0)]
    pub name: String,
    /// `None` means `ntasks_per_node` on each node, or else one, or as many as `cpus_per_task` leaves room for.
    #[n(1)]
    pub ntasks: Option<u32>,
    /// `None` means one.
    #[n(2)]
    pub cpus_per_task: Option<u32>,
    /// The step takes only the CPUs that its tasks need, instead of all that the job has free on the node.
    #[cbor(n(3), default)]
    pub exact: bool,
    /// The step may share its resources with other steps.
    #[cbor(n(4), default)]
    pub overlap: bool,
    /// The step may have more tasks than CPUs.
    #[cbor(n(5), default)]
    pub overcommit: bool,
    /// `None` means all nodes of the job.
    #[n(6)]
    pub nodes: Option<u32>,
    /// The command line of `srun`.
    #[n(7)]
    pub submit_line: Option<String>,
    /// Nodes of the job that the step must use.
    #[cbor(n(8), default, skip_if = "Vec::is_empty")]
    pub node_list: Vec<String>,
    /// Nodes of the job that the step must not use.
    #[cbor(n(9), default, skip_if = "Vec::is_empty")]
    pub exclude: Vec<String>,
    /// How many of the job's first nodes are skipped.
    #[n(10)]
    pub relative: Option<u32>,
    /// The most tasks on a node. Without `ntasks`, each node gets exactly this number.
    #[n(11)]
    pub ntasks_per_node: Option<u32>,
    /// Generic resources on each node. A step that names none inherits its job's.
    #[cbor(n(12), default, skip_if = "Vec::is_empty")]
    pub gres: Vec<GresRequest>,
    /// Generic resources on all nodes together.
    #[cbor(n(13), default, skip_if = "Vec::is_empty")]
    pub gres_total: Vec<GresRequest>,
    /// Generic resources for each task.
    #[cbor(n(14), default, skip_if = "Vec::is_empty")]
    pub gres_per_task: Vec<GresRequest>,
    /// The step gets no generic resources, instead of inheriting the job's.
    #[cbor(n(15), default)]
    pub no_gres: bool,
    /// The memory that the tasks may use. The default is all of the job's.
    #[cbor(n(16), default)]
    pub memory: MemoryRequest,
    /// Whether an allocation that `srun` made ends with this step. `None` means that it ends with step 0.
    #[n(17)]
    pub ends_job: Option<bool>,
    /// The number of a step in another component of the heterogeneous job. Both form one program and share that number.
    #[n(18)]
    pub beside: Option<u32>,
    /// The step takes more than `nodes`, up to this number, if the job has them.
    #[n(19)]
    pub nodes_max: Option<u32>,
    /// The step's own time limit, in seconds. `srun` enforces it.
    #[n(20)]
    pub limit_s: Option<u64>,
    /// The most tasks on each node of `node_list`, in its order. Empty means that the nodes have no limits of their own.
    #[cbor(n(50), default, skip_if = "Vec::is_empty")]
    pub tasks_on_nodes: Vec<u32>,
    /// The order in which `srun` assigns ranks. It is only recorded, and `None` if it is arbitrary or unknown.
    #[n(40)]
    pub layout: Option<Distribution>,
    /// The memory in a variable of `srun`. It usually repeats the job's request, and counts only if it does not.
    #[n(51)]
    pub inherited_memory: Option<MemoryRequest>,
    /// The step has an option for each GPU, and is refused in a job without GPUs.
    #[cbor(n(52), default, skip_if = "std::ops::Not::not")]
    pub needs_gpus: bool,
}

/// The command that creates a step.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct NewStep {
    #[n(0)]
    pub job: JobId,
    /// A repeated request with this id returns the same step, for as long as that step runs.
    #[n(1)]
    pub request: RequestId,
    #[n(2)]
    pub spec: StepSpec,
    /// The digest of the secret that `srun` presents to the step's nodes.
    #[n(3)]
    pub token: Digest,
}

/// The resources of a step on one node.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct StepAlloc {
    #[n(0)]
    pub node: NodeId,
    /// A subset of the job's CPUs on this node.
    #[n(1)]
    pub cpus: IndexSet,
    #[n(2)]
    pub tasks: u32,
    /// How the tasks on this node ended, once none of them is left.
    #[n(3)]
    pub end: Option<StepPartEnd>,
    /// The step's own generic resources. `None` means that it shares all of the job's with other steps.
    #[n(4)]
    pub gres: Option<Vec<GresAlloc>>,
    /// The memory that the tasks may use. `None` means the job's.
    #[n(5)]
    pub memory: Option<MemoryMib>,
}

/// How a step ended on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct StepPartEnd {
    /// The highest exit status of the tasks on this node.
    #[cbor(n(0), default)]
    pub exit: ExitStatus,
    #[cbor(n(1), default)]
    pub usage: Usage,
    /// The tasks were ended from outside.
    #[cbor(n(2), default)]
    pub cancelled: bool,
    /// The kernel killed a task because memory ran out.
    #[cbor(n(3), default)]
    pub oom: bool,
    /// The step reached its own time limit.
    #[cbor(n(4), default, skip_if = "std::ops::Not::not")]
    pub timed_out: bool,
}

impl StepPartEnd {
    /// The end of a part whose node was lost.
    pub(crate) const LOST: Self = Self {
        exit: ExitStatus { code: 1, signal: 0 },
        usage: Usage { max_rss_kib: 0, user_ms: 0, system_ms: 0, gpu: None, energy_j: None },
        cancelled: false,
        oom: false,
        timed_out: false,
    };

    /// The end of a part on a node that the job has given up by shrinking.
    pub(crate) const KILLED: Self = Self { exit: ExitStatus { code: 0, signal: 9 }, cancelled: true, ..Self::LOST };

    /// Combines the ends on two nodes.
    fn merge(self, other: Self) -> Self {
        // Any signal outranks any exit code.
        let other_is_worse = (other.exit.signal, other.exit.code) > (self.exit.signal, self.exit.code);
        Self {
            exit: if other_is_worse { other.exit } else { self.exit },
            usage: Usage {
                max_rss_kib: self.usage.max_rss_kib.max(other.usage.max_rss_kib),
                user_ms: self.usage.user_ms.saturating_add(other.usage.user_ms),
                system_ms: self.usage.system_ms.saturating_add(other.usage.system_ms),
                energy_j: crate::gpu_use::sum_energy([self.usage.energy_j, other.usage.energy_j]),
                gpu: None,
            },
            cancelled: self.cancelled || other.cancelled,
            oom: self.oom || other.oom,
            timed_out: self.timed_out || other.timed_out,
        }
    }
}

/// A step of the current attempt of a job.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Step {
    /// The step as `sacct` shows it.
    #[n(0)]
    pub record: StepRecord,
    /// Steps are numbered from 0.
    #[n(1)]
    pub number: u32,
    /// The step's resources on each of its nodes.
    #[n(2)]
    pub allocs: Vec<StepAlloc>,
    /// The step may share its resources with other steps.
    #[cbor(n(3), default)]
    pub overlap: bool,
    /// The request that created the step.
    #[n(4)]
    pub request: RequestId,
    /// See [`NewStep::token`].
    #[n(5)]
    pub token: Digest,
    /// See [`StepSpec::ends_job`].
    #[n(6)]
    pub ends_job: Option<bool>,
}

/// The counters for the steps of one run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct StepCount {
    #[n(0)]
    pub next: u32,
    /// The bytes that the step records take in the history. The count restarts whenever the first record is
    /// overwritten.
    #[cbor(n(1), default)]
    pub record_bytes: u32,
}

/// The most steps that a job may run at a time. A further step waits, as it would for free CPUs.
pub const LIVE_MAX: usize = 4096;

impl Step {
    /// Returns whether the step has not ended.
    pub fn is_live(&self) -> bool {
        self.record.ended.is_none()
    }

    /// Returns how the step ended over all nodes, or `None` while tasks are left on one.
    pub(crate) fn end_of_all(&self) -> Option<StepPartEnd> {
        self.allocs.iter().all(|alloc| alloc.end.is_some()).then(|| self.end_so_far())
    }

    /// Returns how the step ended on the nodes that have reported.
    pub(crate) fn end_so_far(&self) -> StepPartEnd {
        self.allocs.iter().filter_map(|alloc| alloc.end).fold(StepPartEnd::default(), StepPartEnd::merge)
    }

    /// Adds the usage of the tasks on `node` to the record, unless that node has reported their end before.
    pub(crate) fn add_task_usage(&mut self, node: NodeId, reported: &crate::task_usage::TaskUsage) {
        let Some(position) = self.allocs.iter().position(|alloc| alloc.node == node && alloc.end.is_none()) else {
            return;
        };
        let mut usage = reported.on_node(position as u32);
        if let Some(others) = &self.record.task_usage {
            usage = others.merge(&usage);
        }
        self.record.task_usage = Some(Box::new(usage));
    }

    pub(crate) fn end(&mut self, at: TimeMs, state: JobState, exit: ExitStatus, usage: Usage) {
        self.record.ended = Some(at.max(self.record.started));
        self.record.state = state;
        self.record.exit = exit;
        self.record.usage = usage;
    }
}

/// Returns the key of a step in the mirror. A job's steps are adjacent, in the order of their numbers.
pub fn key(job: JobId, step: u32) -> [u8; 8] {
    let mut key = [0; 8];
    key[..4].copy_from_slice(&job.key());
    key[4..].copy_from_slice(&step.to_be_bytes());
    key
}

/// Decodes a key that [`key`] has made.
pub fn from_key(key: &[u8]) -> Option<(JobId, u32)> {
    let (job, step) = key.split_first_chunk::<4>()?;
    Some((JobId(u32::from_be_bytes(*job)), u32::from_be_bytes(step.try_into().ok()?)))
}

impl State {
    /// Returns the steps of a job that have not ended, in the order of their start.
    pub fn steps_of(&self, job: JobId) -> impl Iterator<Item = &Step> {
        self.steps.range((job, 0)..=(job, u32::MAX)).map(|(_, step)| &**step)
    }

    /// Returns the records of a job's running steps. Those of ended steps are in [`crate::mirror::Table::StepRecord`].
    pub fn step_records(&self, job: JobId) -> Vec<StepRecord> {
        self.steps_of(job).map(|step| step.record.clone()).collect()
    }

    /// Returns the record of a step that starts now.
    pub(crate) fn step_record(&self, job: &Job, spec: &StepSpec, number: u32, allocs: &[StepAlloc]) -> StepRecord {
        let mut memory = MemoryMib(0);
        let mut gres: Vec<(String, u64)> = Vec::new();
        for job_alloc in job.run.iter().flat_map(|run| &run.allocs) {
            let Some(alloc) = allocs.iter().find(|alloc| alloc.node == job_alloc.node) else { continue };
            memory.0 = memory.0.saturating_add(alloc.memory.unwrap_or(job_alloc.memory).0);
            for lot in alloc.gres.as_ref().unwrap_or(&job_alloc.gres) {
                match gres.iter_mut().find(|(name, _)| *name == lot.name) {
                    Some((_, count)) => *count += lot.indexes.len(),
                    None => gres.push((lot.name.clone(), lot.indexes.len())),
                }
            }
        }
        let keeps_request = self.entry_version() >= crate::version::REQUEST_RULES;
        StepRecord {
            id: StepId::Number(number),
            name: spec.name.clone(),
            state: JobState::Running,
            exit: ExitStatus::default(),
            started: self.now(),
            ended: None,
            nodes: allocs.iter().filter_map(|alloc| self.node(alloc.node)).map(|node| node.name.clone()).collect(),
            cpus: allocs.iter().map(|alloc| alloc.cpus.len()).sum(),
            tasks: allocs.iter().fold(0, |sum, alloc| sum.saturating_add(alloc.tasks)),
            memory,
            gres,
            usage: Usage::default(),
            submit_line: spec.submit_line.clone(),
            cancelled_by: None,
            limit_s: spec.limit_s,
            task_usage: None,
            layout: spec.layout,
            gres_per_node: if keeps_request { spec.gres_per_node(&job.spec.gres).to_vec() } else { Vec::new() },
        }
    }
}

impl StepSpec {
    /// Returns the request for each node. A step that says nothing about generic resources has its job's.
    fn gres_per_node<'a>(&'a self, of_job: &'a [GresRequest]) -> &'a [GresRequest] {
        let has_no_request = self.gres.is_empty() && self.gres_total.is_empty() && self.gres_per_task.is_empty();
        if has_no_request && !self.no_gres { of_job } else { &self.gres }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gpus(count: u32) -> Vec<GresRequest> {
        vec![GresRequest { name: "gpu".into(), kind: None, count, bare: false }]
    }

    #[test]
    fn a_step_without_a_request_has_its_jobs_for_each_node() {
        let rows = [
            (StepSpec::default(), gpus(2)),
            (StepSpec { gres: gpus(1), ..StepSpec::default() }, gpus(1)),
            (StepSpec { gres_total: gpus(1), ..StepSpec::default() }, Vec::new()),
            (StepSpec { no_gres: true, ..StepSpec::default() }, Vec::new()),
        ];
        for (spec, expected) in rows {
            assert_eq!(spec.gres_per_node(&gpus(2)), expected, "{spec:?}");
        }
    }
}
