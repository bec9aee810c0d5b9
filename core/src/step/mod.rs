//! Steps: what `srun` starts inside a job, each with its share of what the job has.
//!
//! A step is entered when it is asked for and leaves the state when it ends, with a record in the history: a job may have any number
//! of steps one after the other. Its resources are the job's own: they are shared out here and never touch the nodes' books.

mod share;

use minicbor::{Decode, Encode};

use crate::{
    Digest, IndexSet, JobId, MemoryMib, NodeId, RequestId, State, TimeMs,
    history::{StepId, StepRecord},
    job::{ExitStatus, GresAlloc, Job, JobState, NodeAlloc, Usage},
    spec::{GresRequest, MemoryRequest},
};

pub(crate) use share::take_like;
pub use share::{Distribution, NoStep, ranks};

/// What is asked for.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct StepSpec {
    /// Its name.
    #[n(0)]
    pub name: String,
    /// Tasks; one if not given.
    #[n(1)]
    pub ntasks: Option<u32>,
    /// CPUs of each task; one if not given.
    #[n(2)]
    pub cpus_per_task: Option<u32>,
    /// Only as many CPUs as its tasks need, instead of all that the job has on the node.
    #[cbor(n(3), default)]
    pub exact: bool,
    /// It shares CPUs with other steps.
    #[cbor(n(4), default)]
    pub overlap: bool,
    /// More tasks than CPUs are fine.
    #[cbor(n(5), default)]
    pub overcommit: bool,
    /// Number of nodes; all of the job's if not given.
    #[n(6)]
    pub nodes: Option<u32>,
    /// The command line that started it.
    #[n(7)]
    pub submit_line: Option<String>,
    /// Nodes of the job that it must have.
    #[cbor(n(8), default, skip_if = "Vec::is_empty")]
    pub node_list: Vec<String>,
    /// Nodes of the job that it must not have.
    #[cbor(n(9), default, skip_if = "Vec::is_empty")]
    pub exclude: Vec<String>,
    /// So many of the job's nodes are passed over.
    #[n(10)]
    pub relative: Option<u32>,
    /// Most tasks on a node; without `ntasks`, as many on each.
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
    /// No generic resources.
    #[cbor(n(15), default)]
    pub no_gres: bool,
    /// Memory that its tasks may take; the job's if not given.
    #[cbor(n(16), default)]
    pub memory: MemoryRequest,
    /// Whether a job that was made for a step ends with this one; `None`: with its first.
    #[n(17)]
    pub ends_job: Option<bool>,
    /// It is one program with this step of another component of its heterogeneous job, and gets the same number.
    #[n(18)]
    pub beside: Option<u32>,
    /// It takes more than `nodes`, up to this number, if the job has them.
    #[n(19)]
    pub nodes_max: Option<u32>,
    /// Its own time limit, in seconds. Its srun enforces it.
    #[n(20)]
    pub limit_s: Option<u64>,
}

/// A wish for a step.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct NewStep {
    /// Of this job.
    #[n(0)]
    pub job: JobId,
    /// The same id gives the same step for as long as the step runs.
    #[n(1)]
    pub request: RequestId,
    /// What is asked for.
    #[n(2)]
    pub spec: StepSpec,
    /// Digest of the secret that opens the step on its nodes.
    #[n(3)]
    pub token: Digest,
}

/// What a step has on one node.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct StepAlloc {
    /// The node.
    #[n(0)]
    pub node: NodeId,
    /// Its CPUs, of those that the job has there.
    #[n(1)]
    pub cpus: IndexSet,
    /// Its tasks there.
    #[n(2)]
    pub tasks: u32,
    /// How they ended, once none of them is left.
    #[n(3)]
    pub end: Option<StepPartEnd>,
    /// Generic resources that no other step has; `None`: all that the job has there, and others may have them too.
    #[n(4)]
    pub gres: Option<Vec<GresAlloc>>,
    /// Memory that its tasks may take; `None`: the job's.
    #[n(5)]
    pub memory: Option<MemoryMib>,
}

/// How a step ended on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct StepPartEnd {
    /// The greatest exit of its tasks there.
    #[cbor(n(0), default)]
    pub exit: ExitStatus,
    /// What they used.
    #[cbor(n(1), default)]
    pub usage: Usage,
    /// They were ended from outside.
    #[cbor(n(2), default)]
    pub cancelled: bool,
    /// The kernel killed a task for want of memory.
    #[cbor(n(3), default)]
    pub oom: bool,
    /// The step reached its own time limit.
    #[cbor(n(4), default, skip_if = "std::ops::Not::not")]
    pub timed_out: bool,
}

impl StepPartEnd {
    /// Of a node that was given up.
    pub(crate) const LOST: Self = Self {
        exit: ExitStatus { code: 1, signal: 0 },
        usage: Usage { max_rss_kib: 0, user_ms: 0, system_ms: 0, gpu: None },
        cancelled: false,
        oom: false,
        timed_out: false,
    };

    /// On a node that the job has given up.
    pub(crate) const KILLED: Self = Self { exit: ExitStatus { code: 0, signal: 9 }, cancelled: true, ..Self::LOST };

    /// The two as one.
    fn and(self, other: Self) -> Self {
        let greatest = |exit: ExitStatus| (exit.signal > 0, exit.signal, exit.code);
        let (a, b) = (self.usage, other.usage);
        Self {
            exit: if greatest(other.exit) > greatest(self.exit) { other.exit } else { self.exit },
            usage: Usage {
                max_rss_kib: a.max_rss_kib.max(b.max_rss_kib),
                user_ms: a.user_ms.saturating_add(b.user_ms),
                system_ms: a.system_ms.saturating_add(b.system_ms),
                gpu: None,
            },
            cancelled: self.cancelled || other.cancelled,
            oom: self.oom || other.oom,
            timed_out: self.timed_out || other.timed_out,
        }
    }
}

/// One step of the current attempt of a job.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Step {
    /// What accounting shows of it.
    #[n(0)]
    pub record: StepRecord,
    /// Its number, from 0.
    #[n(1)]
    pub number: u32,
    /// What it has, node by node.
    #[n(2)]
    pub allocs: Vec<StepAlloc>,
    /// Its CPUs are others' as well.
    #[cbor(n(3), default)]
    pub overlap: bool,
    /// The request that it came from.
    #[n(4)]
    pub request: RequestId,
    /// Digest of the secret that opens it.
    #[n(5)]
    pub token: Digest,
    /// As in [`StepSpec`].
    #[n(6)]
    pub ends_job: Option<bool>,
}

/// How far the steps of a run are counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct StepCount {
    /// The next step's number.
    #[n(0)]
    pub next: u32,
    /// What the records of the last steps take, in bytes; counted anew whenever the first place is used again.
    #[cbor(n(1), default)]
    pub record_bytes: u32,
}

/// Most steps of a job at the same time. One more waits, as for free CPUs.
pub const LIVE_MAX: usize = 4096;

impl Step {
    /// Its tasks have not ended.
    pub fn is_live(&self) -> bool {
        self.record.ended.is_none()
    }

    /// How it ended over all nodes; none while tasks are left on one.
    pub(crate) fn end_of_all(&self) -> Option<StepPartEnd> {
        self.allocs.iter().all(|alloc| alloc.end.is_some()).then(|| self.end_so_far())
    }

    /// How it ended on the nodes that have reported.
    pub(crate) fn end_so_far(&self) -> StepPartEnd {
        self.allocs.iter().filter_map(|alloc| alloc.end).fold(StepPartEnd::default(), StepPartEnd::and)
    }

    /// Ends it.
    pub(crate) fn end(&mut self, at: TimeMs, state: JobState, exit: ExitStatus, usage: Usage) {
        self.record.ended = Some(at.max(self.record.started));
        self.record.state = state;
        self.record.exit = exit;
        self.record.usage = usage;
    }
}

/// The key of a step in the mirror: a job's steps stand together, in their order.
pub fn key(job: JobId, step: u32) -> [u8; 8] {
    let mut key = [0; 8];
    key[..4].copy_from_slice(&job.key());
    key[4..].copy_from_slice(&step.to_be_bytes());
    key
}

/// Reads a key of the mirror.
pub fn from_key(key: &[u8]) -> Option<(JobId, u32)> {
    let (job, step) = key.split_first_chunk::<4>()?;
    Some((JobId(u32::from_be_bytes(*job)), u32::from_be_bytes(step.try_into().ok()?)))
}

impl State {
    /// The steps of a job that have not ended, in the order of their start.
    pub fn steps_of(&self, job: JobId) -> impl Iterator<Item = &Step> {
        self.steps.range((job, 0)..=(job, u32::MAX)).map(|(_, step)| &**step)
    }

    /// What these steps show in accounting. Those that ended are in [`crate::mirror::Table::StepRecord`].
    pub fn step_records(&self, job: JobId) -> Vec<StepRecord> {
        self.steps_of(job).map(|step| step.record.clone()).collect()
    }

    /// What is recorded of a new step.
    pub(crate) fn step_record(&self, job: &Job, spec: &StepSpec, number: u32, allocs: &[StepAlloc]) -> StepRecord {
        let of_job = job.run.iter().flat_map(|run| &run.allocs);
        let held: Vec<(&StepAlloc, &NodeAlloc)> =
            of_job.filter_map(|held| Some((allocs.iter().find(|alloc| alloc.node == held.node)?, held))).collect();
        let mut gres: Vec<(String, u64)> = Vec::new();
        for one in held.iter().flat_map(|(alloc, held)| alloc.gres.as_ref().unwrap_or(&held.gres)) {
            match gres.iter_mut().find(|(name, _)| *name == one.name) {
                Some((_, count)) => *count += one.indexes.len(),
                None => gres.push((one.name.clone(), one.indexes.len())),
            }
        }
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
            memory: MemoryMib(
                held.iter().fold(0, |sum, (alloc, held)| sum.saturating_add(alloc.memory.unwrap_or(held.memory).0)),
            ),
            gres,
            usage: Usage::default(),
            submit_line: spec.submit_line.clone(),
            cancelled_by: None,
            limit_s: spec.limit_s,
        }
    }
}
