//! Why a job waits, for people. The reason that the scheduler acted on comes first, and alone where nothing else would help.

use gpun_compat::{names::reason, submit::environment::gpus_of, text::hostlist};
use gpun_core::{
    JobId, State,
    accounting::PreemptMode,
    dependency::{Condition, Dependency, Kind},
    job::{Hold, Job, Reason},
    layout::GPU,
    lending::Bar,
    node::Node,
    spec::MemoryRequest,
    view::Cause,
};
use gpun_sched::{Shortage, Verdict, Why};

/// Conditions of a dependency that are named; the others are counted.
const CONDITIONS_MAX: usize = 5;

/// What stands before a job, most important first.
pub fn of(state: &State, job: &Job, why: &Why) -> Vec<Cause> {
    if let Some(cause) = apart_from_nodes(state, job, why) {
        return vec![cause];
    }
    if job.awaits_depot() {
        return Vec::new();
    }
    let mut causes: Vec<Cause> = waits_for(state, &why.verdict).into_iter().collect();
    if why.verdict.costly {
        let what =
            "finding room for it, or for its user's other jobs, takes too long; it is tried again within a minute";
        causes.push(limit(what.to_owned()));
    }
    causes.extend(why.verdict.behind.map(|job| Cause::Behind { job }));
    if why.nodes_fitting < why.nodes_needed {
        let names = |nodes: &[gpun_core::NodeId]| {
            let known = nodes.iter().filter_map(|node| state.node(*node)).map(|node| node.name.as_str());
            if why.is_of_named { hostlist::compress(known) } else { String::new() }
        };
        // `other_user` and `barred` have more to say of those.
        let shortages =
            why.shortages.iter().filter(|(shortage, _)| !matches!(shortage, Shortage::OtherUser | Shortage::Terms));
        causes.extend(shortages.map(|(shortage, nodes)| Cause::Short {
            what: shortage_name(shortage),
            nodes: nodes.len() as u32,
            of: why.nodes_total,
            names: names(nodes),
        }));
        causes.extend(withheld_gpus(state, why));
        causes.extend(less_memory(state, job, why));
        causes.extend(free_apart(state, job, why));
    }
    causes
}

/// What a plain job could have if it were sealed.
fn free_apart(state: &State, job: &Job, why: &Why) -> Option<Cause> {
    let apart = nodes_short_of(state, why, &Shortage::Apart).into_iter();
    let open = apart
        .filter(|node| state.bar(&node.inventory, job, state.now()).is_none())
        .filter(|node| node.takes_jobs() && node.inventory.seals);
    let free = |node: &Node| match job.spec.gpus_of_job() {
        0 => u64::from(node.cpus_free()),
        _ => u64::from(node.gres_count(GPU, None)).saturating_sub(node.gres_busy(GPU).len()),
    };
    let count: u64 = open.map(free).sum();
    let what = if job.spec.gpus_of_job() == 0 { "CPUs" } else { "GPUs" };
    (count > 0 && job.spec.nodes_min() == 1 && job.het.is_none())
        .then(|| limit(format!("free {what} on machines without your home: {count}; --workspace=sync opens them")))
}

/// To whom a running job gives way, or who gives way to a waiting one.
pub fn preemption(state: &State, job: &Job) -> Option<Cause> {
    if let Some(own) = job.preempted.filter(|_| job.holds_resources()) {
        let how = match own.mode {
            PreemptMode::Suspend => "it goes on when its CPUs are free again",
            PreemptMode::Checkpoint => "it is being saved, and goes on from there",
            PreemptMode::Requeue => "it returns to the queue",
            _ => "it is cancelled",
        };
        return Some(limit(format!("it is preempted by job {}: {how}", own.to)));
    }
    let victims = state.preempted().filter(|victim| victim.ended_by_preemption().is_some_and(|one| one.to == job.id));
    let ids: Vec<String> = victims.take(CONDITIONS_MAX).map(|victim| victim.id.to_string()).collect();
    (!ids.is_empty()).then(|| limit(format!("it preempts job {}, and starts when the room is free", ids.join(", "))))
}

/// What a job waits for of the depot.
pub fn depot(job: &Job) -> Option<Cause> {
    match job.spec.workspace.as_ref().filter(|_| job.awaits_copy()) {
        _ if job.awaited_image().is_some() => {
            Some(limit(format!("its image {} is being fetched", job.spec.container_image.as_ref()?)))
        }
        // A held job takes its copy when it is released.
        _ if job.hold != Hold::None => None,
        Some(_) if job.is_chained_array() => Some(limit(
            "its next task takes a copy of the folder once the one before has brought its files home".to_owned(),
        )),
        workspace => Some(limit(format!("the copy of its folder is being taken on {}", workspace?.porter))),
    }
}

fn nodes_short_of<'a>(state: &'a State, why: &Why, wanted: &Shortage) -> Vec<&'a Node> {
    let ids = why.shortages.iter().filter(|(shortage, _)| shortage == wanted).flat_map(|(_, nodes)| nodes);
    ids.filter_map(|id| state.node(*id)).map(|node| &**node).collect()
}

/// Names the GPUs that no job gets, on the nodes that have too few free ones.
fn withheld_gpus(state: &State, why: &Why) -> Vec<Cause> {
    let mut causes = Vec::new();
    for node in nodes_short_of(state, why, &Shortage::Gres(GPU.to_owned())) {
        for position in node.gres_withheld(GPU).iter() {
            let cause = match node.inventory.gpus.get(position as usize).and_then(|gpu| gpu.fault.as_ref()) {
                Some(fault) => format!("is faulty: {fault}"),
                None => "is kept by its owner".to_owned(),
            };
            causes.push(limit(format!("GPU {position} of {} {cause}", node.name)));
        }
    }
    causes.truncate(CONDITIONS_MAX);
    causes
}

/// Says that a running job's node is drained by its owner. Only the node knows whether the job may finish there.
pub(super) fn drained(state: &State, job: &Job) -> Option<Cause> {
    let mut nodes =
        job.run.as_ref()?.held().filter_map(|alloc| state.node(alloc.node).filter(|node| node.is_left_by(alloc)));
    let name = &nodes.next()?.name;
    Some(limit(format!(
        "the owner of {name} has taken it back: the job is being moved, unless the owner lets it finish"
    )))
}

/// The nodes that could run a waiting job, but whose owners do not take it.
pub fn barred(state: &State, job: &Job, why: &Why) -> Vec<Cause> {
    let nodes = nodes_short_of(state, why, &Shortage::Terms);
    let whys = [
        (Bar::Who, "jobs of other users or accounts"),
        (Bar::Time, "jobs with a shorter --time"),
        (Bar::Hours, "jobs that can be saved, or whose --time ends within its hours"),
    ];
    let cause = |(bar, what): (Bar, &str)| {
        let nodes =
            nodes.iter().filter(|node| !node.is_gone() && state.bar(&node.inventory, job, state.now()) == Some(bar));
        let names = hostlist::compress(nodes.map(|node| node.name.as_str()));
        (!names.is_empty()).then(|| limit(format!("the owner of {names} takes only {what}")))
    };
    whys.into_iter().filter_map(cause).collect()
}

/// The nodes that are closed to the job's user, whether the job waits or has gone elsewhere.
pub fn other_user(state: &State, job: &Job) -> Option<Cause> {
    let (uid, user) = (job.owner.uid, &job.owner.user);
    let nodes = state.machines().closed_to(uid).iter().filter_map(|node| state.node(*node));
    let names = hostlist::compress(nodes.filter(|node| !node.is_gone()).map(|node| node.name.as_str()));
    let text = format!("jobs of {user} do not run on {names}: user number {uid} belongs to somebody else there");
    (!names.is_empty() && !job.state.is_final()).then(|| limit(text))
}

/// What a job's GPUs mean for its checkpoints: the ones that it waits for, or that programs on those that it has cannot be saved.
pub fn gpus(state: &State, job: &Job) -> Option<Cause> {
    if let Some(saved) = job.checkpoint.as_ref().and_then(|saved| saved.gpus.as_ref()).filter(|_| job.run.is_none()) {
        let (count, name, driver) = (saved.count, &saved.model.name, &saved.model.driver);
        let then = match job.gpu_wait_due().filter(|_| !state.offers_saved_gpus(job)) {
            Some(_) if job.may_requeue() => {
                "; none is offered, and after as long as it had run it starts from its beginning"
            }
            Some(_) => "; none is offered, and after as long as it had run it is held",
            None => "",
        };
        return Some(limit(format!("its checkpoint needs {count} x {name} with driver {driver}{then}")));
    }
    let allocs = job.run.iter().filter(|_| job.holds_resources()).flat_map(|run| &run.allocs);
    let mut gpus = allocs.filter_map(|alloc| Some(gpus_of(state.node(alloc.node)?, alloc).1)).flatten().flatten();
    let why = gpus
        .find_map(|gpu| gpu.unsaved.as_deref().or(job.gpu_unsavable.then_some("an attempt to do so has ended it")))?;
    Some(limit(format!("programs on its GPU cannot be saved: {why}")))
}

fn limit(what: String) -> Cause {
    Cause::Limit { what }
}

/// What keeps a job back whatever is free.
fn apart_from_nodes(state: &State, job: &Job, why: &Why) -> Option<Cause> {
    let partition = format!("partition {}", why.partition.as_deref().unwrap_or("?"));
    let text = match why.verdict.reason {
        Reason::HeldUser | Reason::RequeuedHeld => return Some(Cause::Held { by_operator: false }),
        Reason::HeldAdmin => return Some(Cause::Held { by_operator: true }),
        Reason::BeginTime => return job.spec.begin.map(|at| Cause::Begin { at }),
        Reason::Dependency => {
            let dependency = job.dependency.as_deref()?;
            let text = waited_for(dependency);
            match undelivered_predecessor(state, dependency) {
                Some(id) => {
                    format!("{text}; job {id} has ended, but not all of its files are at home: see `gpun why {id}`")
                }
                None => text,
            }
        }
        Reason::DependencyNeverSatisfied => {
            let lost = waited_for(job.dependency.as_deref()?);
            format!(
                "{lost}, which can\'t happen any more; cancel it, or change it by `scontrol update jobid={} dependency=`",
                job.id
            )
        }
        Reason::PartitionDown | Reason::PartitionInactive => format!("{partition} is not open"),
        Reason::PartitionTimeLimit => format!("{partition} allows less time"),
        Reason::PartitionNodeLimit => format!("{partition} allows another number of nodes"),
        Reason::MaxMemPerLimit => format!("{partition} allows less memory"),
        Reason::AccountNotAllowed => format!("{partition} is not open to its account"),
        Reason::QosNotAllowed => format!("{partition} is not open to its quality of service"),
        Reason::ArrayTaskLimit => match job.array_shape.and_then(|shape| shape.max_running) {
            Some(1) => "the array runs one task at a time, as it was asked to".to_owned(),
            Some(most) => format!("the array runs {most} tasks at a time, as it was asked to"),
            None => "the array runs as many tasks at a time as it may".to_owned(),
        },
        Reason::Licenses => {
            let free = |name: &str| {
                let total = state.settings().licenses.iter().find(|one| one.name == name).map_or(0, |one| one.total);
                u64::from(total).saturating_sub(state.license_used(name))
            };
            let names = job
                .spec
                .licenses
                .iter()
                .map(|one| format!("{} of {} ({} free)", one.count.unwrap_or(1), one.name, free(&one.name)));
            format!("not enough licences are free: it needs {}", names.collect::<Vec<_>>().join(", "))
        }
        Reason::Reservation => "its reservation has not begun, or ends before the job would".to_owned(),
        Reason::ReservationDeleted => "its reservation is gone; `scontrol update` can name another".to_owned(),
        Reason::DeadLine => "it could not end by its deadline any more".to_owned(),
        Reason::Cleaning => "its last run is still being cleaned up".to_owned(),
        Reason::Policy(policy) => {
            format!("a limit of its account or quality of service is reached: {}", reason::limit(policy))
        }
        _ => return None,
    };
    Some(limit(text))
}

/// Returns a sealed job that has ended, and holds up a dependency by its files.
fn undelivered_predecessor(state: &State, dependency: &Dependency) -> Option<JobId> {
    for job in state.undelivered() {
        if dependency.conditions.iter().any(|condition| is_about(condition, job)) {
            return Some(job.id);
        }
    }
    None
}

fn is_about(condition: &Condition, job: &Job) -> bool {
    match condition.task {
        Some(task) => job.array_id() == Some(condition.job) && job.array_task() == Some(task),
        None => job.id == condition.job || job.array_id() == Some(condition.job),
    }
}

/// The conditions that are not met, in words.
fn waited_for(dependency: &Dependency) -> String {
    let one = |condition: &Condition| {
        let of = match condition.task {
            Some(task) => format!("{}_{task}", condition.job),
            None => condition.job.to_string(),
        };
        match condition.kind {
            Kind::After => format!("for job {of} to start"),
            Kind::AfterAny | Kind::AfterBurstBuffer => format!("for job {of} to end"),
            Kind::AfterOk => format!("for job {of} to end with success"),
            Kind::AfterNotOk => format!("for job {of} to fail"),
            Kind::AfterCorr => format!("for the same task of job {of} to end with success"),
            Kind::Singleton => "until no earlier job of its user with the same name is left".to_owned(),
        }
    };
    let mut all: Vec<String> = dependency.conditions.iter().take(CONDITIONS_MAX).map(one).collect();
    let more = dependency.conditions.len().saturating_sub(CONDITIONS_MAX);
    all.extend((more > 0).then(|| format!("for {more} more")));
    format!("it waits {}", all.join(if dependency.any { " or " } else { " and " }))
}

/// Where only memory is missing: with how much less it would fit.
fn less_memory(state: &State, job: &Job, why: &Why) -> Option<Cause> {
    let (node, free, wanted) = why.memory?;
    let node = &state.node(node)?.name;
    let default = if job.spec.memory == MemoryRequest::Default { ", as it doesn\'t say --mem" } else { "" };
    Some(limit(format!("it takes {wanted}M of a node{default}; with --mem={free}M there is room for it on {node}")))
}

/// The jobs on its planned nodes that must end before it can start there.
fn waits_for(state: &State, verdict: &Verdict) -> Option<Cause> {
    let until = verdict.start_estimate?;
    let nodes = verdict.planned_nodes.iter().filter_map(|node| state.node(*node));
    let jobs = nodes.flat_map(|node| &node.taken.jobs).filter_map(|id| state.job(*id));
    let mut ending: Vec<_> =
        jobs.filter_map(|job| Some((job.limit_end()?, job.id))).filter(|(end, _)| *end <= until).collect();
    ending.sort_unstable();
    ending.dedup();
    let jobs: Vec<_> = ending.into_iter().map(|(_, id)| id).collect();
    (!jobs.is_empty()).then_some(Cause::WaitsFor { jobs, until: Some(until) })
}

fn shortage_name(shortage: &Shortage) -> String {
    match shortage {
        Shortage::Down => "down".to_owned(),
        Shortage::Drained => "drained".to_owned(),
        Shortage::Excluded => "excluded".to_owned(),
        Shortage::OtherUser => "user".to_owned(),
        Shortage::Terms => "its owner's consent".to_owned(),
        Shortage::Apart => "your home".to_owned(),
        Shortage::Ground => "what its image or workspace needs".to_owned(),
        Shortage::Feature(name) => format!("feature {name}"),
        Shortage::Processor(name) => format!("a processor with {name}, as where its checkpoint was taken"),
        Shortage::SavedGpus => "GPUs of its checkpoint".to_owned(),
        Shortage::TooSmall => "size".to_owned(),
        Shortage::Shared => "whole nodes".to_owned(),
        Shortage::Cpus => "cpus".to_owned(),
        Shortage::Memory => "memory".to_owned(),
        Shortage::Gres(name) => format!("gres/{name}"),
        Shortage::Kept => "kept for jobs before it".to_owned(),
    }
}
