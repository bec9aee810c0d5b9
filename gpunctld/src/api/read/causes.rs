//! Explains in words why a job waits, or what is happening to one that runs, for `gpun why`.
//!
//! The reason that the scheduler acted on comes first. If it would hold the job back however many nodes were free, no
//! shortage of resources is mentioned.

use std::collections::BTreeSet;

use gpun_compat::{
    names::reason,
    submit::environment::gpus_of,
    text::hostlist,
    why::{machines, training::sizes_to_resume},
};
use gpun_core::{
    JobId, NodeId, State,
    accounting::PreemptMode,
    dependency::{Condition, Dependency, DependencyKind},
    gpu::{BEING_TESTED, GpuModel},
    job::{Hold, Job, Reason},
    layout::GPU,
    lending::TermsViolation,
    node::Node,
    run::Run,
    settings::PrivateData,
    spec::MemoryRequest,
    view::Cause,
};
use gpun_sched::{Shortage, Why};

use super::closed_nodes;
use crate::log::propose::clock_now;

/// Most conditions, jobs or GPUs that are named in one explanation.
pub(super) const NAMED_MAX: usize = 5;

/// Returns all causes for a job, the most important first. `why` is the scheduler's account of a waiting job.
pub(crate) fn explain(state: &State, job: &Job, why: Option<&Why>) -> Vec<Cause> {
    if !job.state.is_final() && state.is_barred(job.owner.uid) {
        return vec![text_cause(format!("its user is barred until `gpun bar --lift {}`", job.owner.user))];
    }
    let mut causes = why.map(|why| scheduler_causes(state, job, why)).unwrap_or_default();
    causes.extend(depot_wait(state, job));
    causes.extend(lasting_shortage(job));
    causes.extend(preemption(state, job));
    causes.extend(giving_way(state, job));
    if let Some(why) = why {
        causes.extend(barred_by_terms(state, job, why));
        causes.extend(saved_training(state, job, why));
        causes.extend(local_folder(state, job, why));
    }
    causes.extend(drained_by_owner(state, job));
    causes.extend(checkpoint_source(state, job));
    causes.extend(uid_conflicts(state, job));
    causes.extend(checkpoint_gpus(state, job));
    causes.extend(unlike_machines(state, job));
    if why.is_some_and(|why| why.verdict.reason == Reason::BadConstraints) {
        if let Some(cause) = departed_nodes(state, job.id, &job.spec.node_list) {
            causes.insert(0, cause);
        } else if causes.is_empty() {
            let what = "its partition's nodes do not fit its request; cancel it, or change it with `scontrol update`";
            causes.push(text_cause(what.to_owned()));
        }
    }
    if let Some(het) = job.het.filter(|_| why.is_some()) {
        let others = state.components_of(het.leader).filter(|other| other.id != job.id).take(NAMED_MAX);
        let commands: Vec<_> = others.map(|other| format!("`gpun why {}`", other.id)).collect();
        causes.push(text_cause(format!("it starts only with its other components: see {}", commands.join(", "))));
    }
    causes
}

/// Says that its folder keeps a waiting job from nodes that could run it, and what would let it go there.
fn local_folder(state: &State, job: &Job, why: &Why) -> Option<Cause> {
    if why.nodes_fitting >= why.nodes_needed || !lacks_folder(state, why) {
        return None;
    }
    if job.desk().is_some() {
        let spec = &job.spec;
        let text =
            format!("{}, so it stays there; to run elsewhere, {}", spec.whereabouts(), spec.ways_to_other_machines());
        return Some(text_cause(text));
    }
    Some(text_cause(format!(
        "{}, so it stays there; to run elsewhere, {}; if other nodes have an equal copy, name them: `scontrol update \
         job={} ReqNodeList=NODES`",
        job.spec.whereabouts(),
        job.spec.ways_to_other_machines(),
        job.id
    )))
}

/// Returns true if a node that runs plain jobs lacks only the job's folder.
fn lacks_folder(state: &State, why: &Why) -> bool {
    nodes_short_of(state, why, &Shortage::Apart).iter().any(|node| !node.inventory.apart)
}

/// Says how its saved training restricts a waiting job, and how its user can lift that.
fn saved_training(state: &State, job: &Job, why: &Why) -> Vec<Cause> {
    let partition = why.partition.as_ref().and_then(|name| state.partition(name));
    let mut texts = Vec::from_iter(partition.and_then(|partition| sizes_to_resume(state, job, partition)));
    let lacks_gpus = why.shortages.iter().any(|(shortage, _)| matches!(shortage, Shortage::UnsupportedGpus(_)));
    if lacks_gpus && why.nodes_fitting < why.nodes_needed {
        texts.push(format!(
            "to try its training on other GPUs, name their nodes: `scontrol update job={} ReqNodeList=NODES`",
            job.id
        ));
    }
    texts.into_iter().map(text_cause).collect()
}

/// Names those of the nodes that a job asks for which the cluster no longer has.
fn departed_nodes(state: &State, job: JobId, named: &[String]) -> Option<Cause> {
    let departed = hostlist::compress(named.iter().filter(|name| state.node_named(name).is_none()));
    if departed.is_empty() {
        return None;
    }
    Some(text_cause(format!(
        "it asks for {departed}, which the cluster no longer has; `scontrol update job={job} ReqNodeList=` lets it run \
         elsewhere"
    )))
}

fn scheduler_causes(state: &State, job: &Job, why: &Why) -> Vec<Cause> {
    if let Some(cause) = overriding_cause(state, job, why) {
        return vec![cause];
    }
    // `depot_wait` names the cause, and free nodes would not help such a job.
    if job.awaits_depot() {
        return Vec::new();
    }
    if why.verdict.awaits_image {
        let nodes = why.verdict.planned_nodes.iter().filter_map(|node| state.node(*node));
        return vec![fetch_on_nodes(job, &nodes.map(|node| &**node).collect::<Vec<_>>())];
    }
    if let Some(refusal) = &why.verdict.refusal {
        let what = format!("its planned start was refused ({refusal}); if that lasts, please report it");
        return vec![text_cause(what)];
    }
    let mut causes: Vec<Cause> = blocking_jobs(state, why).into_iter().collect();
    if why.verdict.costly {
        let what = "scheduling it, or its user's other jobs, takes too long; it will be tried again within a minute";
        causes.push(text_cause(what.to_owned()));
    }
    causes.extend(why.verdict.behind.map(|job| Cause::Behind { job }));
    if why.lacks_common_switch {
        let what = "enough nodes have room for it, but they are in separate networks: too few have a common switch";
        causes.push(text_cause(what.to_owned()));
    }
    if why.nodes_fitting < why.nodes_needed || why.lacks_common_switch {
        causes.extend(shortages(state, job, why));
        causes.extend(withheld_gpus(state, why));
        causes.extend(crowded_gpus(state, job, why));
        causes.extend(less_memory(state, job, why));
        causes.extend(free_if_sealed(state, job, why));
    }
    causes
}

/// Returns one cause for each thing that some nodes lack.
fn shortages(state: &State, job: &Job, why: &Why) -> Vec<Cause> {
    let mut causes = Vec::new();
    for (shortage, nodes) in &why.shortages {
        // `uid_conflicts` and `barred_by_terms` explain these two in more detail.
        if matches!(shortage, Shortage::OtherUser | Shortage::Terms) {
            continue;
        }
        let known = nodes.iter().filter_map(|node| state.node(*node)).map(|node| node.name.as_str());
        let is_about_folder = *shortage == Shortage::Apart && lacks_folder(state, why);
        causes.push(Cause::Short {
            what: if is_about_folder { "its folder".to_owned() } else { shortage_name(shortage) },
            nodes: nodes.len() as u32,
            of: why.nodes_total,
            names: if why.is_of_named { hostlist::compress(known) } else { String::new() },
        });
        causes.extend(closed_nodes::details(state, job, shortage, nodes, clock_now()).into_iter().map(text_cause));
    }
    causes
}

/// Tells a plain job what is free on machines without its user's home, which a sealed job could use.
fn free_if_sealed(state: &State, job: &Job, why: &Why) -> Option<Cause> {
    if job.spec.nodes_min() != 1 || job.het.is_some() {
        return None;
    }
    let wants_gpus = job.spec.gpus_of_job() > 0;
    let mut count = 0;
    for node in nodes_short_of(state, why, &Shortage::Apart) {
        if state.bar(&node.inventory, job, state.now()).is_some() || !node.takes_jobs() || !node.inventory.seals {
            continue;
        }
        if state.closed_to(job, clock_now()).any(|reservation| reservation.nodes.contains(&node.name)) {
            continue;
        }
        count += if wants_gpus {
            u64::from(node.gres_count(GPU, None)).saturating_sub(node.gres_busy(GPU).len())
        } else {
            u64::from(node.cpus_free())
        };
    }
    if count == 0 {
        return None;
    }
    let what = if wants_gpus { "GPUs" } else { "CPUs" };
    Some(text_cause(format!("free {what} on machines without your home: {count}; add --workspace=sync to use them")))
}

/// Names the job that preempts a running job, or the jobs that a waiting job preempts.
fn preemption(state: &State, job: &Job) -> Option<Cause> {
    if let Some(own) = job.preempted
        && job.holds_resources()
    {
        let how = match own.mode {
            PreemptMode::Suspend => "it will continue when its CPUs are free again",
            PreemptMode::Checkpoint => "it has to leave, and continues elsewhere or later if it can be saved",
            PreemptMode::Requeue => "it returns to the queue",
            _ => "it is cancelled",
        };
        if hides_jobs(state) {
            return Some(text_cause(format!("it is preempted by another job: {how}")));
        }
        return Some(text_cause(format!("it is preempted by job {}: {how}", own.to)));
    }
    let victims = state
        .preempted()
        .filter(|victim| victim.ended_by_preemption().is_some_and(|preemption| preemption.to == job.id));
    let ids: Vec<String> = victims.take(NAMED_MAX).map(|victim| victim.id.to_string()).collect();
    if ids.is_empty() {
        return None;
    }
    let named = if hides_jobs(state) { "other jobs".to_owned() } else { format!("job {}", ids.join(", ")) };
    Some(text_cause(format!("it preempts {named}, and will start when the resources are free")))
}

/// Says that a session gives way or would, or that one does so for a waiting job. The other job is never named.
fn giving_way(state: &State, job: &Job) -> Option<Cause> {
    let text = if job.is_giving_way() {
        "it is idle while another job waits, so it is being saved and will sleep"
    } else if state.would_give_way(job) && job.spec.reservation.is_none() {
        "it is idle, and may be saved and put to sleep if a waiting job needs its resources"
    } else if job.is_ready() && state.sessions_yielding_to(job.id).any(Job::is_giving_way) {
        "an idle session is being saved to make room for it"
    } else if job.is_ready() && state.has_job_stayed_for(job) {
        "a job that started during its sleep could not be saved to make room; that is tried again at growing intervals"
    } else {
        return None;
    };
    Some(text_cause(text.to_owned()))
}

/// Returns whether a text must not name other jobs, because it is made for any caller.
fn hides_jobs(state: &State) -> bool {
    state.settings().private_data.contains(&PrivateData::Jobs)
}

/// Says what the nodes of a job fetch from the depot before it starts.
fn fetch_on_nodes(job: &Job, nodes: &[&Node]) -> Cause {
    let names = hostlist::compress(nodes.iter().map(|node| node.name.as_str()));
    let what = match (job.spec.data_folders(), job.spec.workspace.as_ref().and_then(|own| own.environment.as_ref())) {
        _ if nodes.iter().any(|node| node.fetches_checkpoint_of(job)) => "checkpoint is",
        _ if job.save_bytes_to_fetch() > 0 => "saved training is",
        ([], _) => "image is",
        (_, None) => "image and data are",
        (_, Some(_)) => "image, environment and data are",
    };
    let bytes = nodes.iter().map(|node| node.bytes_to_fetch(job, clock_now())).max().unwrap_or(0);
    let amount = if bytes > 0 { format!(" (at most {})", gpun_depot::size(bytes)) } else { String::new() };
    text_cause(format!("its {what} being fetched on {names}{amount}; it keeps its turn, and is not billed"))
}

/// Says what the job awaits from the depot: its image, or the copy of its folder.
fn depot_wait(state: &State, job: &Job) -> Option<Cause> {
    if job.awaited_image().is_some() {
        return Some(text_cause(format!("its image {} is being fetched", job.spec.container_image.as_ref()?)));
    }
    // A held job takes its copy when it is released.
    if job.hold != Hold::None || !job.awaits_copy() {
        return None;
    }
    let workspace = job.spec.workspace.as_ref()?;
    if job.is_chained_array() {
        let text = "its next task takes a copy of the folder once the previous task's files have come home";
        return Some(text_cause(text.to_owned()));
    }
    if state.delivery_absence(job).is_some() {
        return Some(text_cause("it needs a copy of its folder".to_owned()));
    }
    Some(text_cause(format!("its folder is being copied on {}", workspace.porter)))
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
                Some(fault) if fault == BEING_TESTED => format!("gets no job for a minute or two: {fault}"),
                Some(fault) => format!("is faulty: {fault}"),
                None => "is withheld by its owner".to_owned(),
            };
            causes.push(text_cause(format!("GPU {position} of {} {cause}", node.name)));
        }
    }
    causes.truncate(NAMED_MAX);
    causes
}

/// Warns that a shortage may never pass. The job's own text says what the last node lacked.
fn lasting_shortage(job: &Job) -> Option<Cause> {
    if !job.is_ready() || !job.shortage.as_ref()?.is_lasting() {
        return None;
    }
    let text = "its nodes keep turning it away, and it waits until that changes; if it needs more than they can ever \
                have, such as an image larger than their disks, cancel it";
    Some(text_cause(text.to_owned()))
}

/// Names the GPUs that would suit a job if programs outside of jobs held less of their memory.
fn crowded_gpus(state: &State, job: &Job, why: &Why) -> Vec<Cause> {
    let need = state.needs_to_start(job).gpus;
    let mut causes = Vec::new();
    for node in nodes_short_of(state, why, &Shortage::GpuMemory) {
        for (position, gpu) in node.inventory.gpus.iter().enumerate() {
            if need.is_crowded_out_of(gpu)
                && let Some((held, total)) = gpu.held_by_others.zip(gpu.memory)
            {
                let held_mib = held.0.min(total.0);
                let text =
                    format!("other programs hold up to {held_mib}M of {}M on GPU {position} of {}", total.0, node.name);
                causes.push(text_cause(text));
            }
        }
    }
    causes.truncate(NAMED_MAX);
    if !causes.is_empty()
        && let Some(memory) = need.saved.and_then(|saved| saved.memory)
    {
        causes.push(text_cause(format!("its saved programs need {}M on a GPU", memory.0)));
    }
    causes
}

/// Says that a running job's node is drained by its owner. Only the node knows whether the job may finish there.
fn drained_by_owner(state: &State, job: &Job) -> Option<Cause> {
    let mut nodes =
        job.run.as_ref()?.held().filter_map(|alloc| state.node(alloc.node).filter(|node| node.is_left_by(alloc)));
    let Node { name, silent, .. } = &**nodes.next()?;
    let course = if *silent {
        "it is not responding now, so the job waits for it until it is declared down"
    } else {
        "the job is being moved, unless the owner lets it finish"
    };
    Some(text_cause(format!("the owner of {name} has taken it back: {course}")))
}

/// Names the node that has saved a plain job, if the job's restore may have to wait for it.
fn checkpoint_source(state: &State, job: &Job) -> Option<Cause> {
    let source = state.node(job.checkpoint.as_ref()?.node?)?;
    let may_wait = job.run.as_ref().map_or(source.silent, |run| run.launched.is_none() && !run.holds(source.id));
    if !may_wait || job.state.is_final() || job.spec.is_sealed() {
        return None;
    }
    let silence = if source.silent { ", which is not responding" } else { "" };
    Some(text_cause(format!("without a shared vault, its checkpoint has to come from {}{silence}", source.name)))
}

/// Names the nodes that could run a waiting job if their owners' terms allowed it.
fn barred_by_terms(state: &State, job: &Job, why: &Why) -> Vec<Cause> {
    let mut nodes = nodes_short_of(state, why, &Shortage::Terms);
    let mut causes = Vec::new();
    if let Some(lab) = job.confining_lab()
        && nodes.extract_if(.., |node| node.inventory.lab.as_deref() != Some(lab)).count() > 0
    {
        let user = &job.owner.user;
        causes.push(text_cause(format!(
            "as {user} you may use only the machines of {lab}: to borrow, cancel your jobs, run `gpun signin`, and submit again"
        )));
    }
    let bars = [
        (TermsViolation::Who, "jobs of other users or accounts"),
        (TermsViolation::Time, "jobs with a shorter --time"),
        (TermsViolation::Hours, "jobs that can be saved, or whose --time ends within its hours"),
    ];
    for (bar, what) in bars {
        let barred =
            nodes.iter().filter(|node| !node.is_gone() && state.bar(&node.inventory, job, state.now()) == Some(bar));
        let names = hostlist::compress(barred.map(|node| node.name.as_str()));
        if !names.is_empty() {
            causes.push(text_cause(format!("the owner of {names} accepts only {what}")));
        }
    }
    causes
}

/// Names the nodes that are closed to the job's user, whether the job waits or runs elsewhere.
fn uid_conflicts(state: &State, job: &Job) -> Option<Cause> {
    let uid = job.owner.uid;
    let user = &job.owner.user;
    let nodes = state.machines().closed_to_owner(&job.owner).iter().filter_map(|node| state.node(*node));
    let names = hostlist::compress(nodes.filter(|node| !node.is_gone()).map(|node| node.name.as_str()));
    if names.is_empty() || job.state.is_final() {
        return None;
    }
    Some(text_cause(format!("jobs of {user} cannot run on {names}: user id {uid} belongs to somebody else there")))
}

/// Names the GPUs that a job's checkpoint needs, or says why programs on its present GPUs cannot be saved.
fn checkpoint_gpus(state: &State, job: &Job) -> Option<Cause> {
    match &job.run {
        // Such a job only prefers the GPUs of its checkpoint.
        None if job.may_resume_anywhere() => None,
        None => needed_gpus(job),
        Some(run) if job.holds_resources() => unsavable_gpus(state, job, run),
        Some(_) => None,
    }
}

fn needed_gpus(job: &Job) -> Option<Cause> {
    let saved = job.checkpoint.as_ref()?.gpus.as_ref()?;
    let GpuModel { name, driver, .. } = &saved.model;
    Some(text_cause(format!("its checkpoint needs {} x {name} with driver {driver}", saved.count)))
}

/// Says what machines that cannot restore its memory mean for a job.
fn unlike_machines(state: &State, job: &Job) -> Option<Cause> {
    let Some(run) = job.run.as_ref().filter(|_| job.holds_resources()) else {
        return machines::wait_for_restore(state, job).map(text_cause);
    };
    let is_savable = state.why_unsavable(job, &state.node(run.script_node()?)?.inventory).is_none();
    let outlook = (is_savable && !job.is_known_training()).then(|| machines::next_move(state, job))??;
    Some(text_cause(format!("if it has to move: {outlook}")))
}

fn unsavable_gpus(state: &State, job: &Job, run: &Run) -> Option<Cause> {
    for alloc in &run.allocs {
        let Some(node) = state.node(alloc.node) else { continue };
        let (_, gpus) = gpus_of(node, alloc);
        for gpu in gpus.into_iter().flatten() {
            let why = match &gpu.unsaved {
                Some(why) => why.as_str(),
                None if job.gpu_unsavable => "an earlier attempt to save it killed it",
                None => continue,
            };
            let subject = if job.is_known_training() { "the memory of its GPU" } else { "programs on its GPU" };
            return Some(text_cause(format!("{subject} cannot be saved: {why}")));
        }
    }
    None
}

/// Returns a cause that clients print as it is.
fn text_cause(what: String) -> Cause {
    Cause::Limit { what }
}

/// Returns the cause that holds a job back however many nodes are free, if there is one.
fn overriding_cause(state: &State, job: &Job, why: &Why) -> Option<Cause> {
    let partition = format!("partition {}", why.partition.as_deref().unwrap_or("?"));
    let text = match why.verdict.reason {
        Reason::HeldUser | Reason::RequeuedHeld => return Some(Cause::Held { by_operator: false }),
        Reason::HeldAdmin => return Some(Cause::Held { by_operator: true }),
        Reason::BeginTime => return job.spec.begin.map(|at| Cause::Begin { at }),
        Reason::Dependency => {
            let dependency = job.dependency.as_deref()?;
            let text = describe_dependency(dependency);
            match undelivered_predecessor(state, dependency) {
                Some(id) => {
                    format!("{text}; job {id} has ended, but some of its files have not come home: see `gpun why {id}`")
                }
                None => text,
            }
        }
        Reason::DependencyNeverSatisfied => {
            let lost = describe_dependency(job.dependency.as_deref()?);
            format!(
                "{lost}, which can no longer happen; cancel it, or change it with `scontrol update jobid={} \
                 dependency=`",
                job.id
            )
        }
        Reason::PartitionDown | Reason::PartitionInactive => format!("{partition} is not open"),
        Reason::PartitionTimeLimit => format!("its time limit is longer than {partition} allows"),
        Reason::PartitionNodeLimit => format!("its number of nodes is outside the limits of {partition}"),
        Reason::MaxMemPerLimit => format!("it asks for more memory than {partition} allows"),
        Reason::AccountNotAllowed => format!("{partition} is not open to its account"),
        Reason::QosNotAllowed => format!("{partition} is not open to its quality of service"),
        Reason::ArrayTaskLimit => match job.array_shape.and_then(|shape| shape.max_running) {
            Some(1) => "the array is limited to one task at a time".to_owned(),
            Some(most) => format!("the array is limited to {most} tasks at a time"),
            None => "the array has reached its limit of running tasks".to_owned(),
        },
        Reason::Licenses => describe_licenses(state, job),
        Reason::Reservation => closed_nodes::own_reservation(state, job, clock_now())?,
        Reason::ReservationDeleted => "its reservation was deleted; set another with `scontrol update`".to_owned(),
        Reason::DeadLine => "it can no longer finish by its deadline".to_owned(),
        Reason::Cleaning => "its last run is still being cleaned up".to_owned(),
        Reason::Policy(policy) => {
            format!("it has reached a limit of its account or quality of service: {}", reason::limit(policy))
        }
        _ => return None,
    };
    Some(text_cause(text))
}

fn describe_licenses(state: &State, job: &Job) -> String {
    let mut needs = Vec::new();
    for request in &job.spec.licenses {
        let license = state.settings().licenses.iter().find(|license| license.name == request.name);
        let total = license.map_or(0, |license| license.total);
        let free = u64::from(total).saturating_sub(state.license_used(&request.name));
        needs.push(format!("{} of {} ({free} free)", request.count.unwrap_or(1), request.name));
    }
    format!("not enough licences are free: it needs {}", needs.join(", "))
}

/// Returns a sealed job that has ended, but holds up a dependency because its files are not delivered yet.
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

/// Describes the conditions of a dependency that are not met yet.
fn describe_dependency(dependency: &Dependency) -> String {
    let mut all: Vec<String> = dependency.conditions.iter().take(NAMED_MAX).map(describe_condition).collect();
    let more = dependency.conditions.len().saturating_sub(NAMED_MAX);
    if more > 0 {
        all.push(format!("for {more} more"));
    }
    format!("it is waiting {}", all.join(if dependency.any { " or " } else { " and " }))
}

fn describe_condition(condition: &Condition) -> String {
    let id = match condition.task {
        Some(task) => format!("{}_{task}", condition.job),
        None => condition.job.to_string(),
    };
    match condition.kind {
        DependencyKind::After => format!("for job {id} to start"),
        DependencyKind::AfterAny | DependencyKind::AfterBurstBuffer => format!("for job {id} to end"),
        DependencyKind::AfterOk => format!("for job {id} to succeed"),
        DependencyKind::AfterNotOk => format!("for job {id} to fail"),
        DependencyKind::AfterCorr => format!("for the same task of job {id} to succeed"),
        DependencyKind::Singleton => "for its user's earlier jobs with the same name to end".to_owned(),
    }
}

/// Says with how much memory the job would fit, if only memory is missing.
fn less_memory(state: &State, job: &Job, why: &Why) -> Option<Cause> {
    let (node, free, wanted) = why.memory?;
    let node = &state.node(node)?.name;
    let default = if job.spec.memory == MemoryRequest::Default { ", because it has no --mem" } else { "" };
    Some(text_cause(format!("it needs {wanted}M on a node{default}; with --mem={free}M it would fit on {node}")))
}

/// Returns the planned nodes, without those that would be closed to the job even if they were idle.
fn contested_nodes(why: &Why) -> BTreeSet<NodeId> {
    use Shortage::{Cpus, ExclusiveUser, Gres, Kept, Memory, PartitionCpus, Shared, SharedWithOtherUsers};
    let mut planned: BTreeSet<NodeId> = why.verdict.planned_nodes.iter().copied().collect();
    for (shortage, nodes) in &why.shortages {
        if !matches!(
            shortage,
            Cpus | ExclusiveUser | Gres(_) | Kept | Memory | PartitionCpus | Shared | SharedWithOtherUsers
        ) {
            for node in nodes {
                planned.remove(node);
            }
        }
    }
    planned
}

/// Names the jobs on the planned nodes that must end before the job can start there.
fn blocking_jobs(state: &State, why: &Why) -> Option<Cause> {
    let until = why.verdict.start_estimate?;
    let nodes = contested_nodes(why).into_iter().filter_map(|node| state.node(node));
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
        Shortage::Reserved(_) => "time that is not reserved".to_owned(),
        Shortage::OutsideReservation => "a place in its reservation".to_owned(),
        Shortage::FailedRestore => "a successful restore of its checkpoint".to_owned(),
        Shortage::Rebooting => "a finished reboot".to_owned(),
        Shortage::Ground => "the means to run sealed jobs".to_owned(),
        Shortage::NoDepot => "access to the depot, which has its image".to_owned(),
        Shortage::Architecture => "a processor for which its image or environment is built".to_owned(),
        Shortage::Disk(gib) => format!("a disk for the {gib} GiB of its image, folder and data"),
        Shortage::Projects => "a version of gpunion with --data, --env and --workspace-every".to_owned(),
        Shortage::DataCap => "a cache that is large enough for its data".to_owned(),
        Shortage::Training => "a version of gpunion with its --checkpoint or --resume".to_owned(),
        Shortage::UsedGpuMemory(used) => format!("a GPU with the {} MiB that its training has used", used.0),
        Shortage::UnsupportedGpus(supported) => format!("a GPU that is known to run its saved training ({supported})"),
        Shortage::Feature(name) => format!("feature {name}"),
        Shortage::Processor(name) if name == gpun_core::checkpoint::CUT_MEMORY => {
            "a version of gpunion that can restore its checkpoint".to_owned()
        }
        Shortage::Processor(name) => {
            format!("a processor with {}, as where its checkpoint was taken", machines::capability_text(name))
        }
        Shortage::SavedGpus => "GPUs of its checkpoint".to_owned(),
        Shortage::Cuda(version) => format!("a driver for CUDA {version}, which its image needs"),
        Shortage::Passing => "something that it needs to start, and will be tried again".to_owned(),
        Shortage::GpuMemory => "GPUs with enough free memory".to_owned(),
        Shortage::TooSmall => "size".to_owned(),
        Shortage::Shared => "whole nodes".to_owned(),
        Shortage::ExclusiveUser => "room that no other user keeps".to_owned(),
        Shortage::SharedWithOtherUsers => "room without other users".to_owned(),
        Shortage::Cpus => "cpus".to_owned(),
        Shortage::PartitionCpus => "CPUs within its partition's MaxCPUsPerNode".to_owned(),
        Shortage::Memory => "memory".to_owned(),
        Shortage::Gres(name) => format!("gres/{name}"),
        Shortage::Kept => "kept for jobs before it".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_are_blamed_only_where_their_end_would_help() {
        for (shortage, count) in
            [(Shortage::Cpus, 1), (Shortage::Reserved("drivers".into()), 0), (Shortage::Drained, 0)]
        {
            let mut why = Why { shortages: vec![(shortage, vec![NodeId(1)])], ..Why::default() };
            why.verdict.planned_nodes = [NodeId(1)].into();
            assert_eq!(contested_nodes(&why).len(), count, "{why:?}");
        }
    }

    #[test]
    fn a_job_that_asks_for_a_departed_node_is_told_how_to_run_elsewhere() {
        let state = State::default();
        assert!(departed_nodes(&state, JobId(39), &[]).is_none());
        let cause = departed_nodes(&state, JobId(39), &["lab1".to_owned()]);
        let advice = "lab1, which the cluster no longer has; `scontrol update job=39 ReqNodeList=`";
        assert!(matches!(cause, Some(Cause::Limit { what }) if what.contains(advice)));
    }
}
