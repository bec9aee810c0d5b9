//! Finds changes to a waiting job with which it would start now, for `gpun why`.
//!
//! Each candidate change is applied to a copy of the state, which is then planned. Plans are expensive, so numbers are
//! found by bisection, and only a few other partitions and qualities of service are tried.

use std::collections::BTreeSet;

use gpun_compat::text::time;
use gpun_core::{
    Command, Entry, Outcome, State, TimeLimit, TimeMs,
    command::{Act, ENTRY_VERSION, Identity, JobChange, JobRef},
    job::{ArrayRole, Job},
    layout::GPU,
    mirror::Discard,
    spec::GresRequest,
};
use gpun_sched::{Plan, PlanLimits};

/// Most other partitions, and most other qualities of service, that are tried.
const ALTERNATIVES_MAX: usize = 4;
/// Only counts of CPUs or GPUs below this one are tried.
const COUNT_LIMIT: u32 = 1024;

/// Returns options of `sbatch`, each of which alone would let the job start now.
pub(crate) fn find(state: &State, plan: &Plan, job: &Job) -> Vec<String> {
    let search = HintSearch { state, plan, job };
    // If the job would start unchanged, any change would look like a remedy.
    if job.het.is_some() || search.starts_with(JobChange::default()) {
        return Vec::new();
    }
    let hints =
        [search.shorter_time(), search.fewer_gpus(), search.fewer_cpus(), search.other_partition(), search.other_qos()];
    hints.into_iter().flatten().collect()
}

/// Returns the longest time limit, in seconds, with which a job that only reservations keep waiting gets nodes now.
pub(crate) fn limit_before_reservation(state: &State, plan: &Plan, job: &Job, now: TimeMs) -> Option<u64> {
    let search = HintSearch { state, plan, job };
    let gets_nodes = |time_limit| {
        search.plan_with(JobChange { time_limit, ..JobChange::default() }).is_some_and(|next| {
            starts(&next, job) || next.verdicts.get(&job.id).is_some_and(|verdict| verdict.awaits_image)
        })
    };
    let gaps = state.closed_to(job, now).map(|reservation| round_down(reservation.start.since_s(now)));
    let mut limits: Vec<u64> = gaps.filter(|gap| *gap > 0).map(|gap| gap.saturating_add(job.saved_run_s())).collect();
    limits.sort_unstable();
    greatest_passing(&limits, |seconds| gets_nodes(Some(TimeLimit::Seconds(seconds)))).filter(|_| !gets_nodes(None))
}

/// Returns whether a plan starts the job, or preempts others in order to.
fn starts(plan: &Plan, job: &Job) -> bool {
    plan.placements.iter().any(|placement| placement.job == job.id)
        || plan.preemptions.iter().any(|preemption| preemption.job == job.id)
}

struct HintSearch<'a> {
    state: &'a State,
    plan: &'a Plan,
    job: &'a Job,
}

impl HintSearch<'_> {
    fn shorter_time(&self) -> Option<String> {
        let seconds = greatest_passing(&self.shorter_limits(), |seconds| {
            self.starts_with(JobChange { time_limit: Some(TimeLimit::Seconds(seconds)), ..JobChange::default() })
        })?;
        Some(format!("--time={}", time::short(seconds)))
    }

    fn fewer_cpus(&self) -> Option<String> {
        let count = greatest_passing(&counts_below(self.job.spec.cpus_per_task()), |count| {
            self.starts_with(JobChange { cpus_per_task: Some(count), ..JobChange::default() })
        })?;
        Some(format!("--cpus-per-task={count}"))
    }

    /// Applies only to a job whose sole generic resource is GPUs.
    fn fewer_gpus(&self) -> Option<String> {
        let [request] = self.job.spec.gres.as_slice() else { return None };
        if request.name != GPU {
            return None;
        }
        let count = greatest_passing(&counts_below(request.count), |count| {
            let gres = Some(vec![GresRequest { count, ..request.clone() }]);
            self.starts_with(JobChange { gres, ..JobChange::default() })
        })?;
        Some(match &request.kind {
            Some(kind) => format!("--gres=gpu:{kind}:{count}"),
            None => format!("--gres=gpu:{count}"),
        })
    }

    fn other_partition(&self) -> Option<String> {
        let open = self.state.partitions().filter(|partition| partition.starts_jobs() && !partition.hidden);
        let others = open.filter(|partition| self.state.partitions_of(self.job).all(|own| own.name != partition.name));
        for partition in others.take(ALTERNATIVES_MAX) {
            if self.starts_with(JobChange { partitions: Some(vec![partition.name.clone()]), ..JobChange::default() }) {
                return Some(format!("--partition={}", partition.name));
            }
        }
        None
    }

    fn other_qos(&self) -> Option<String> {
        let book = self.state.book();
        let association = book.association(self.job.association()?)?;
        let allowed = book.qos_of(association).into_iter().filter_map(|id| book.qos(id));
        let others = allowed.filter(|qos| Some(&qos.name) != self.job.spec.qos.as_ref());
        for qos in others.take(ALTERNATIVES_MAX) {
            if self.starts_with(JobChange { qos: Some(qos.name.clone()), ..JobChange::default() }) {
                return Some(format!("--qos={}", qos.name));
            }
        }
        None
    }

    fn starts_with(&self, change: JobChange) -> bool {
        self.plan_with(change).is_some_and(|next| starts(&next, self.job))
    }

    /// Returns `None` if the change is refused.
    fn plan_with(&self, change: JobChange) -> Option<Plan> {
        let Self { state, plan, job } = *self;
        let mut trial = state.clone();
        let now = plan.made_at.max(state.now());
        if change != JobChange::default() {
            let act = Act::UpdateJob { jobs: reference_to_record(job), change: Box::new(change) };
            let commands = vec![Command::Act { who: Identity::ROOT, act }];
            let outcomes = trial.apply(Entry { version: ENTRY_VERSION, stamp: now, commands }, &mut Discard);
            if !matches!(outcomes.as_slice(), [Outcome::Done { .. }]) {
                return None;
            }
        }
        Some(gpun_sched::plan_after(plan, &trial, now, &PlanLimits::default(), &BTreeSet::new(), &mut |_| true))
    }

    /// Returns the time limits worth trying, in seconds and ascending: those with which the job would just end before
    /// something else begins, and those that a partition or a machine's owner just allows.
    fn shorter_limits(&self) -> Vec<u64> {
        let Self { state, plan, job } = *self;
        let mut deadlines: Vec<_> = plan.verdicts.values().filter_map(|verdict| verdict.start_estimate).collect();
        deadlines.extend(state.reservations().map(|reservation| reservation.start));
        let mut limits: BTreeSet<u64> =
            state.partitions_of(job).filter_map(|partition| partition.max_time.seconds()).collect();
        for terms in state.nodes().filter_map(|node| node.inventory.terms.as_deref()) {
            deadlines.extend(terms.closes);
            limits.extend(terms.job_time_s);
        }
        limits.extend(deadlines.into_iter().map(|deadline| round_down(deadline.since_s(plan.made_at))));
        limits.into_iter().filter(|seconds| *seconds > 0 && TimeLimit::Seconds(*seconds) < job.time_limit).collect()
    }
}

/// Returns a reference to this record alone. A reference to its whole array would include the running tasks.
fn reference_to_record(job: &Job) -> JobRef {
    let tasks = match &job.array {
        Some(ArrayRole::Waiting { tasks }) => Some(tasks.clone()),
        _ => job.array_task().map(|task| [task].into_iter().collect()),
    };
    JobRef { job: job.array_id().unwrap_or(job.id), tasks, component: None }
}

/// Rounds a time limit down to whole minutes, or to five above twenty, and leaves the user a moment to type it.
pub(super) fn round_down(seconds: u64) -> u64 {
    if seconds > 1200 { (seconds - 60) / 300 * 300 } else { seconds.saturating_sub(30) / 60 * 60 }
}

/// Formats a result of [`round_down`] so that it cannot be taken for a time of day.
pub(crate) fn limit_text(seconds: u64) -> String {
    match (seconds / 3600, seconds / 60 % 60) {
        (0, minutes) => format!("{minutes} min"),
        (hours, 0) => format!("{hours} h"),
        (hours, minutes) => format!("{hours} h {minutes} min"),
    }
}

/// Returns the greatest of ascending values that passes. If a value passes, all smaller ones must pass too.
fn greatest_passing<T: Copy>(values: &[T], passes: impl Fn(T) -> bool) -> Option<T> {
    let (least, others) = values.split_first()?;
    // Usually not even the least passes, which this finds out with one test.
    if !passes(*least) {
        return None;
    }
    let passing = &others[..others.partition_point(|value| passes(*value))];
    Some(*passing.last().unwrap_or(least))
}

fn counts_below(count: u32) -> Vec<u32> {
    (1..count.min(COUNT_LIMIT)).collect()
}
