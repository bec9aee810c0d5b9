//! Waiting jobs as the index has them. Most differ from others only in age, nice value and time limit. The planner then looks at
//! one of a kind, and finds the rest of what it needs here, without reading a record.

use std::sync::Arc;

use crate::{
    JobId, Shared, State, TimeLimit, TimeMs,
    job::Job,
    mirror::encode,
    spec::JobSpec,
    state::{QueueKey, queue_key},
};

/// All that decides a job's priority and its place, but for what [`Waiting`] has itself; encoded.
pub(crate) type Kind = Arc<[u8]>;

/// A waiting job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Waiting {
    /// Its record.
    pub job: Shared<Job>,
    /// Equal ones are one allocation.
    kind: Option<Kind>,
    /// Since when it could have started.
    pub eligible: TimeMs,
    /// Its time limit.
    pub time_limit: TimeLimit,
    /// Its nice value.
    pub nice: i32,
}

impl Waiting {
    /// A number that jobs of the same kind share in this state, and that means nothing else; none if it is like no other.
    pub fn kind(&self) -> Option<usize> {
        self.kind.as_ref().map(|kind| kind.as_ptr().addr())
    }
}

fn kind_of(job: &Job) -> Option<Kind> {
    let spec = &*job.spec;
    let has_run = job.attempt.0 > 0;
    let has_times =
        spec.begin.is_some() || spec.deadline.is_some() || spec.time_min.is_some() || spec.reservation.is_some();
    let is_special = job.array.is_some() || job.het.is_some() || spec.priority.is_some() || !spec.node_list.is_empty();
    if !job.is_ready() || has_run || has_times || is_special {
        return None;
    }
    // What is not named here counts, so a new field can only make more kinds.
    let asks = JobSpec {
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
    Some(encode(&(job.owner.uid, &job.owner.user, job.charge, asks)))
        .filter(|kind| kind.len() <= KIND_BYTES_MAX)
        .map(Into::into)
}

/// A job that asks for more than this can say is like no other. That bounds the memory of the index.
const KIND_BYTES_MAX: usize = 512;

impl State {
    /// The jobs that wait for nothing but resources and limits, by [`QueueKey`].
    pub fn ready(&self) -> impl Iterator<Item = (JobId, &Waiting)> {
        let ready = self.derived.queue.range(..QueueKey { rank: u32::MAX, job: JobId(0) });
        ready.map(|(key, waiting)| (key.job, waiting))
    }

    pub(crate) fn enqueue(&mut self, job: &Shared<Job>) {
        let kind = kind_of(job).map(|new| {
            let kind = self.derived.kinds.get_key_value(&new).map_or(new, |(known, _)| known.clone());
            *self.derived.kinds.entry(kind.clone()).or_default() += 1;
            kind
        });
        let (eligible, time_limit, nice) = (job.eligible.unwrap_or(job.submitted), job.time_limit, job.spec.nice);
        self.derived.queue.insert(queue_key(job), Waiting { job: job.clone(), kind, eligible, time_limit, nice });
    }

    pub(crate) fn dequeue(&mut self, job: &Job) {
        let Some(kind) = self.derived.queue.remove(&queue_key(job)).and_then(|waiting| waiting.kind) else { return };
        match self.derived.kinds.get_mut(&kind) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.derived.kinds.remove(&kind)),
        }
    }
}
