//! The index of pending jobs.
//!
//! Most pending jobs differ from many others only in their age, nice value and time limit. Such jobs are of one *kind*.
//! The planner reads the record of one job of each kind, and finds what it needs of the others in their [`WaitingJob`]
//! entries.
//!
//! A kind is the encoded request without the fields that do not affect planning. Equal kinds share one allocation, so
//! they are compared by address. `Derived::kinds` counts the jobs of each, and drops a kind with its last job.

use std::sync::Arc;

use crate::{
    JobId, Shared, State, TimeLimit, TimeMs,
    job::Job,
    mirror::encode,
    need::NodeRequirements,
    spec::JobSpec,
    state::{QueueKey, queue_key},
};

/// The encoding of everything that decides a job's priority and placement, except for the fields of [`WaitingJob`].
pub(crate) type JobKind = Arc<[u8]>;

/// A job whose kind would be longer than this has none. That bounds the memory of the index.
const KIND_BYTES_MAX: usize = 512;

/// A pending job's entry in the index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WaitingJob {
    pub job: Shared<Job>,
    kind: Option<JobKind>,
    /// The time from which the job may start, or its submission if it is not eligible.
    pub eligible: TimeMs,
    pub time_limit: TimeLimit,
    pub nice: i32,
    pub id_round: Option<u16>,
}

impl WaitingJob {
    /// Returns a number that identifies the job's kind, or `None` if the job must be planned individually.
    ///
    /// The number is an address. It is valid only within this state, and only for comparison.
    pub fn kind(&self) -> Option<usize> {
        self.kind.as_ref().map(|kind| kind.as_ptr().addr())
    }
}

/// Returns the job's kind, or `None` if its planning depends on more than a kind and a [`WaitingJob`] hold.
fn kind_of(job: &Job) -> Option<JobKind> {
    let spec = &*job.spec;
    let has_run = job.attempt.0 > 0;
    let depends_on_time =
        spec.begin.is_some() || spec.deadline.is_some() || spec.time_min.is_some() || spec.reservation.is_some();
    let is_special = job.array.is_some() || job.het.is_some() || spec.priority.is_some() || !spec.node_list.is_empty();
    if !job.is_ready() || has_run || depends_on_time || is_special {
        return None;
    }
    // Every field that is not cleared here is part of the kind. So a new field can only split kinds, which is safe.
    let mut request = JobSpec {
        name: String::new(),
        work_dir: String::new(),
        comment: None,
        std_in: None,
        std_out: None,
        std_err: None,
        command: None,
        args: Vec::new(),
        submit_line: None,
        submit_host: None,
        submit_sid: None,
        rlimits: Vec::new(),
        dependency: None,
        long: None,
        time_limit: None,
        nice: 0,
        ..spec.clone()
    };
    // Data folders would make the kind too long. They decide whether a job fits only through these requirements.
    let ground = NodeRequirements::new(spec).ground;
    if let Some(workspace) = &mut request.workspace {
        workspace.folders.clear();
        workspace.environment = None;
        workspace.location = None;
    }
    let data = (ground.needs_projects, ground.data_bytes);
    let yielding_limit = spec.has_limit_of_partition().then_some(job.time_limit);
    let encoded = encode(&(job.owner.uid, &job.owner.user, job.charge, data, yielding_limit, request));
    if encoded.len() > KIND_BYTES_MAX {
        return None;
    }
    Some(encoded.into())
}

impl State {
    /// Returns the jobs that wait only for resources and limits, in the order of [`QueueKey`].
    pub fn ready(&self) -> impl Iterator<Item = (JobId, &WaitingJob)> {
        // `queue_key` gives the last rank to jobs that are held, or that wait for other jobs or for the depot.
        let ready = self.derived.queue.range(..QueueKey { rank: u32::MAX, job: JobId(0) });
        ready.map(|(key, waiting)| (key.job, waiting))
    }

    /// Adds a pending job to the index.
    pub(crate) fn enqueue(&mut self, job: &Shared<Job>) {
        let waiting = WaitingJob {
            id_round: job.id_round,
            job: job.clone(),
            kind: kind_of(job).map(|kind| self.intern_kind(kind)),
            eligible: job.eligible.unwrap_or(job.submitted),
            time_limit: job.time_limit,
            nice: job.spec.nice,
        };
        self.derived.queue.insert(queue_key(job), waiting);
    }

    /// Counts one more job of this kind, and returns the allocation that all of them share.
    fn intern_kind(&mut self, kind: JobKind) -> JobKind {
        let shared = match self.derived.kinds.get_key_value(&kind) {
            Some((known, _)) => known.clone(),
            None => kind,
        };
        *self.derived.kinds.entry(shared.clone()).or_default() += 1;
        shared
    }

    /// Removes a job from the index. The job must be unchanged since [`State::enqueue`], so that its key is the same.
    pub(crate) fn dequeue(&mut self, job: &Job) {
        let Some(waiting) = self.derived.queue.remove(&queue_key(job)) else { return };
        let Some(kind) = waiting.kind else { return };
        match self.derived.kinds.get_mut(&kind) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                self.derived.kinds.remove(&kind);
            }
        }
    }
}
