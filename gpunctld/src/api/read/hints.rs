//! With what change a waiting job would start now. Each change is made on a copy of the state, which is then planned.

use std::collections::BTreeSet;

use gpun_compat::text::time;
use gpun_core::{
    Command, Entry, Outcome, State, TimeLimit,
    command::{Act, ENTRY_VERSION, Identity, JobChange, JobRef},
    job::Job,
    layout::GPU,
    mirror::Discard,
    spec::GresRequest,
};
use gpun_sched::{Plan, PlanLimits};

/// So many other partitions are tried, and so many other qualities of service.
const OTHERS_MAX: usize = 4;

/// Options of `sbatch`, each of which would do by itself.
pub fn of(state: &State, plan: &Plan, job: &Job) -> Vec<String> {
    let starts = |change: JobChange| starts_with(state, plan, job, change);
    if job.het.is_some() || starts(JobChange::default()) {
        return Vec::new();
    }
    let limit = |seconds| starts(JobChange { time_limit: Some(TimeLimit::Seconds(seconds)), ..JobChange::default() });
    let time =
        greatest(&shorter_limits(state, plan, job), limit).map(|seconds| format!("--time={}", time::short(seconds)));

    let cpus = |count| starts(JobChange { cpus_per_task: Some(count), ..JobChange::default() });
    let cpus = greatest(&fewer(job.spec.cpus_per_task()), cpus).map(|count| format!("--cpus-per-task={count}"));

    let gpus = match job.spec.gres.as_slice() {
        [only] if only.name == GPU => {
            let gres = |count| Some(vec![GresRequest { count, ..only.clone() }]);
            let kind = only.kind.as_ref().map(|kind| format!("{kind}:")).unwrap_or_default();
            greatest(&fewer(only.count), |count| starts(JobChange { gres: gres(count), ..JobChange::default() }))
                .map(|count| format!("--gres=gpu:{kind}{count}"))
        }
        _ => None,
    };

    let is_other = |name: &&String| state.partitions_of(job).all(|own| own.name != **name);
    let partitions = state.partitions().filter(|one| one.starts_jobs() && !one.hidden).map(|one| &one.name);
    let partition = (partitions.filter(is_other).take(OTHERS_MAX))
        .find(|name| starts(JobChange { partitions: Some(vec![(*name).clone()]), ..JobChange::default() }))
        .map(|name| format!("--partition={name}"));

    let association = job.association().and_then(|id| state.book().association(id));
    let allowed = association.map(|one| state.book().qos_of(one)).unwrap_or_default();
    let names = allowed.into_iter().filter_map(|id| state.book().qos(id)).map(|qos| &qos.name);
    let qos = (names.filter(|name| Some(*name) != job.spec.qos.as_ref()).take(OTHERS_MAX))
        .find(|name| starts(JobChange { qos: Some((*name).clone()), ..JobChange::default() }))
        .map(|name| format!("--qos={name}"));

    [time, gpus, cpus, partition, qos].into_iter().flatten().collect()
}

fn starts_with(state: &State, plan: &Plan, job: &Job, change: JobChange) -> bool {
    let (mut trial, now) = (state.clone(), plan.made_at.max(state.now()));
    if change != JobChange::default() {
        // Only this record: a reference to a whole array would mean its running tasks too.
        let tasks = match &job.array {
            Some(gpun_core::job::ArrayRole::Waiting { tasks }) => Some(tasks.clone()),
            _ => job.array_task().map(|task| [task].into_iter().collect()),
        };
        let jobs = JobRef { job: job.array_id().unwrap_or(job.id), tasks, component: None };
        let commands =
            vec![Command::Act { who: Identity::ROOT, act: Act::UpdateJob { jobs, change: Box::new(change) } }];
        let outcomes = trial.apply(Entry { version: ENTRY_VERSION, stamp: now, commands }, &mut Discard);
        if !matches!(outcomes.as_slice(), [Outcome::Done { .. }]) {
            return false;
        }
    }
    let next = gpun_sched::plan_after(plan, &trial, now, &PlanLimits::default(), &BTreeSet::new(), &mut |_| true);
    next.placements.iter().any(|one| one.job == job.id) || next.preemptions.iter().any(|one| one.job == job.id)
}

/// The greatest of ascending values that will do, where all smaller ones do too.
fn greatest<T: Copy>(values: &[T], does: impl Fn(T) -> bool) -> Option<T> {
    let (least, others) = values.split_first().filter(|(least, _)| does(**least))?;
    Some(*others[..others.partition_point(|value| does(*value))].last().unwrap_or(least))
}

fn fewer(count: u32) -> Vec<u32> {
    (1..count.min(1024)).collect()
}

/// The limits with which a job would just end before something else begins, or just be allowed; ascending.
fn shorter_limits(state: &State, plan: &Plan, job: &Job) -> Vec<u64> {
    let terms = || state.nodes().filter_map(|node| node.inventory.terms.as_deref());
    let starts = plan.verdicts.values().filter_map(|verdict| verdict.start_estimate);
    let moments =
        starts.chain(state.reservations().map(|one| one.start)).chain(terms().filter_map(|terms| terms.closes));
    // Time passes until its user has typed it.
    let round =
        |seconds: u64| if seconds > 1200 { (seconds - 60) / 300 * 300 } else { seconds.saturating_sub(30) / 60 * 60 };
    let before = moments.map(|at| round(at.since_s(plan.made_at)));
    let allowed = state.partitions_of(job).filter_map(|one| one.max_time.seconds());
    let all = before.chain(allowed).chain(terms().filter_map(|terms| terms.job_time_s));
    let all: BTreeSet<u64> =
        all.filter(|seconds| *seconds > 0 && TimeLimit::Seconds(*seconds) < job.time_limit).collect();
    all.into_iter().collect()
}
