//! Builds the views that clients receive: the replicated state joined with the last plan and the latest node health.

use std::collections::{BTreeMap, BTreeSet};

use gpun_compat::sshare::budget;
use gpun_core::{
    IndexSet, MemoryMib, NodeId, Shared, State, TimeMs,
    accounting::book::BookView,
    authz::{Caller, Viewer, is_operator},
    command::{ENTRY_VERSION, Identity, JobRef},
    job::{GresAlloc, Job, Reason},
    node::Node,
    partition::Partition,
    reservation::{Reservation, ReservationFlag},
    settings::License,
    view::{
        Cause, ClusterView, HistoryView, JobView, LicenseView, NodeView, PartitionView, ReservationView, WhyView, shown,
    },
};
use gpun_sched::Plan;

use super::{causes, hints};
use crate::{
    leader::volatile::{ControllerInfo, VolatileState},
    log::propose::clock_now,
};

/// Returns a job's view. A waiting job gets its priority, reason and expected start from the plan.
pub(crate) fn job_view(state: &State, plan: &Plan, job: &Shared<Job>) -> JobView {
    let verdict = plan.verdict(state, job);
    let run = job.run.as_ref();
    let partitions = match run {
        Some(run) => vec![run.partition.clone()],
        None => state.partitions_of(job).map(|partition| partition.name.clone()).collect(),
    };
    let planned = verdict.as_ref().map(|verdict| node_names(state, verdict.planned_nodes.iter().copied()));
    let unavailable = verdict.as_ref().map(|verdict| node_names(state, verdict.unavailable_nodes.iter().copied()));
    let mut shown = shown(job);
    if run.is_none() && job.fixed_priority() != Some(0) {
        shown.make_mut().priority = plan.ranking.priority(state, job);
    }
    // To a client it is the same wait whether the depot or a node is fetching the image.
    if verdict.as_ref().is_some_and(|verdict| verdict.awaits_image)
        && let Some(image) = &mut shown.make_mut().spec.make_mut().image
    {
        image.is_there = false;
    }
    JobView {
        job: shown,
        nodes: node_names(state, run.iter().flat_map(|run| &run.allocs).map(|alloc| alloc.node)),
        reason: match (job.reason, &verdict) {
            (Reason::None, Some(verdict)) => verdict.reason,
            (reason, _) => reason,
        },
        start_estimate: verdict.as_ref().and_then(|verdict| verdict.start_estimate),
        planned_nodes: planned.unwrap_or_default(),
        last_evaluated: verdict.map(|_| plan.made_at),
        memory_per_node: state.memory_per_node(job),
        default_memory: state.default_memory(job),
        nodes_needed: plan.nodes_needed(state, job),
        unavailable_nodes: unavailable.unwrap_or_default(),
        partitions,
    }
}

/// Returns the names of those nodes that still exist.
pub(super) fn node_names(state: &State, ids: impl Iterator<Item = NodeId>) -> Vec<String> {
    ids.filter_map(|id| state.node(id)).map(|node| node.name.clone()).collect()
}

/// Returns the nodes that the plan reserves for waiting jobs.
pub(crate) fn planned_nodes(plan: &Plan) -> BTreeSet<NodeId> {
    plan.verdicts.values().flat_map(|verdict| &verdict.planned_nodes).copied().collect()
}

/// Returns the active reservation of each reserved node, by the node's name. Maintenance wins where they overlap.
pub(crate) fn active_reservations(state: &State, now: TimeMs) -> BTreeMap<&str, &Reservation> {
    let mut active: Vec<&Reservation> = state.reservations().filter(|reservation| reservation.is_active(now)).collect();
    // Maintenance is sorted last, so that it overwrites the others.
    active.sort_by_key(|reservation| reservation.has(ReservationFlag::Maint));
    let mut by_node = BTreeMap::new();
    for reservation in active {
        for node in &reservation.nodes {
            by_node.insert(node.as_str(), reservation);
        }
    }
    by_node
}

/// Returns a node's view. `planned` and `reservation` come from [`planned_nodes`] and [`active_reservations`].
pub(crate) fn node_view(
    state: &State,
    volatile: &VolatileState,
    node: &Node,
    planned: bool,
    reservation: Option<&Reservation>,
) -> NodeView {
    let health = volatile.health_of(node.id);
    let jobs = node.taken.jobs.iter().filter_map(|id| state.job(*id));
    let silence_s = clock_now().since_s(health.last_contact);
    let mut shown_node = node.clone();
    shown_node.silent |= node.is_down_and_unheard(silence_s, state.settings().node_down_s);
    NodeView {
        cpus_taken: node.taken.cpus.len() as u32,
        memory_taken: node.taken.memory,
        gres_taken: gres_taken(node),
        jobs: node.taken.jobs.len() as u32,
        completing: jobs.filter(|job| job.is_completing()).count() as u32,
        partitions: partitions_of(state, node),
        last_contact: (health.last_contact > TimeMs(0)).then_some(health.last_contact),
        load_hundredths: health.load_hundredths,
        memory_unused: health.memory_unused,
        readings: volatile.readings_of(node),
        cpu_numbers_taken: node.taken.cpus.clone(),
        planned,
        reservation: reservation.map(|reservation| reservation.name.clone()),
        maint: reservation.is_some_and(|reservation| reservation.has(ReservationFlag::Maint)),
        node: shown_node,
    }
}

/// Returns the names of a node's partitions, in the order of the configuration.
fn partitions_of(state: &State, node: &Node) -> Vec<String> {
    let mut all: Vec<&Shared<Partition>> =
        state.partitions().filter(|partition| partition.has_node(&node.name)).collect();
    all.sort_by_key(|partition| partition.rank);
    all.into_iter().map(|partition| partition.name.clone()).collect()
}

/// Returns the generic resources that jobs have taken, by name and kind. Positions count within the name.
fn gres_taken(node: &Node) -> Vec<GresAlloc> {
    node.inventory
        .gres
        .iter()
        .map(|gres| {
            let kind = node.gres_positions(&gres.name, gres.kind.as_deref());
            let indexes: IndexSet = node.gres_taken(&gres.name).common(&kind);
            GresAlloc { name: gres.name.clone(), kind: gres.kind.clone(), indexes }
        })
        .collect()
}

pub(crate) fn partition_view(state: &State, partition: &Partition) -> PartitionView {
    let nodes: Vec<&Shared<Node>> = state.nodes_of(partition).collect();
    let preempt_mode = partition.preempt_mode.or(state.settings().preempt.map(|rules| rules.mode));
    PartitionView {
        partition: Partition { preempt_mode, ..partition.clone() },
        cpus: nodes.iter().map(|node| u64::from(node.inventory.cpus)).sum(),
        memory: MemoryMib(nodes.iter().map(|node| node.inventory.memory.0).sum()),
        nodes: nodes.iter().map(|node| node.name.clone()).collect(),
    }
}

/// Returns the views of all reservations, oldest first.
pub(crate) fn reservation_views(state: &State) -> Vec<ReservationView> {
    let mut all: Vec<&Reservation> = state.reservations().collect();
    all.sort_by(|a, b| (a.created, &a.name).cmp(&(b.created, &b.name)));
    all.into_iter().map(|reservation| reservation_view(state, reservation)).collect()
}

fn reservation_view(state: &State, reservation: &Reservation) -> ReservationView {
    let mut view = ReservationView { reservation: reservation.clone(), cpus: 0, cores: 0 };
    for node in reservation.nodes.iter().filter_map(|name| state.node_named(name)) {
        view.cpus += u64::from(node.inventory.cpus);
        view.cores += u64::from(node.inventory.cpus / node.inventory.threads_per_core.max(1));
    }
    view
}

/// Returns the cluster's view, without the size of the history.
pub(crate) fn cluster_view(state: &State, about: &ControllerInfo, now: TimeMs) -> ClusterView {
    let mut more = about.more.to_vec();
    more.extend(state.machines().announcement().map(|text| (ClusterView::ANNOUNCEMENT.to_owned(), text.to_owned())));
    ClusterView {
        settings: state.settings().clone(),
        version: gpun_host::VERSION.to_owned(),
        host: about.host.clone(),
        started: about.started,
        next_job: state.next_job().0.max(state.settings().first_job_id),
        now,
        more,
        licenses: state.settings().licenses.iter().map(|license| license_view(state, license)).collect(),
        history: HistoryView::default(),
        entry_version: ENTRY_VERSION,
    }
}

fn license_view(state: &State, license: &License) -> LicenseView {
    LicenseView {
        name: license.name.clone(),
        total: license.total,
        used: u32::try_from(state.license_used(&license.name)).unwrap_or(u32::MAX),
    }
}

/// Explains why each of the referenced jobs waits.
pub(crate) fn why(state: &State, plan: &Plan, viewer: Viewer<'_>, wanted: &JobRef) -> Vec<WhyView> {
    let referenced = state.jobs_meant(std::slice::from_ref(wanted));
    // Each hint costs several plans, so only the first waiting record of an array gets hints.
    let first = referenced.iter().find(|job| job.is_ready()).map(|job| job.id);
    let mut answers = Vec::with_capacity(referenced.len());
    for job in referenced {
        let mut answer = why_job(state, plan, viewer, job);
        if Some(job.id) == first {
            answer.hints = hints::find(state, plan, job);
        }
        answers.push(answer);
    }
    answers
}

/// Adds the controller's full disk to the causes of the jobs that could start.
pub(crate) fn explain_full_disk(answers: &mut [WhyView]) {
    let what = "the controller's disk is full, so no job starts until an operator frees some space";
    for answer in answers.iter_mut().filter(|answer| answer.job.job.is_ready()) {
        answer.causes.insert(0, Cause::Limit { what: what.to_owned() });
    }
}

fn why_job(state: &State, plan: &Plan, viewer: Viewer<'_>, job: &Shared<Job>) -> WhyView {
    let view = job_view(state, plan, job);
    let why = gpun_sched::why(state, plan, job.id);
    let mut causes = causes::explain(state, job, why.as_ref());
    if let Reason::Policy(policy) = view.reason
        && viewer.sees_usage_of_job(job)
    {
        let standings = state.budget_standings(job, policy, clock_now());
        causes.extend(standings.iter().map(|standing| Cause::Limit { what: budget::explain(standing) }));
    }
    let now = clock_now();
    if let Some((end, owner)) = state.budget_stop(job, now)
        && viewer.sees_usage_of_job(job)
    {
        causes.push(Cause::Limit { what: budget::explain_stop(&owner, end.since_s(now)) });
    }
    let first = why.iter().flat_map(|why| &why.ahead_first).filter_map(|id| state.job(*id));
    let script_node = match &job.run {
        Some(run) if job.holds_resources() => run.script_node().and_then(|id| state.node(id)),
        _ => None,
    };
    WhyView {
        ahead_first: first.map(|job| (job.id, job.owner.user.clone(), plan.ranking.priority(state, job))).collect(),
        ahead: why.map_or(0, |why| why.ahead.try_into().unwrap_or(u32::MAX)),
        is_promised: job.is_ready() && plan.promises.contains_key(&job.id),
        checkpoint_every_s: script_node.map_or(0, |node| state.checkpoints_on(job, node).every_s),
        training_every_s: state.training_interval_s(job),
        delivery: gpun_compat::why::delivery::sentences(state, job),
        is_unsavable: script_node.is_some_and(|node| state.why_unsavable(job, &node.inventory).is_some()),
        hints: Vec::new(),
        causes,
        job: view,
    }
}

/// Returns the names of the generic resources that nodes have, sorted.
pub(crate) fn gres_names(state: &State) -> Vec<String> {
    let all = state.nodes().flat_map(|node| &node.inventory.gres);
    let names: BTreeSet<&String> = all.map(|gres| &gres.name).collect();
    names.into_iter().cloned().collect()
}

/// Returns the accounts for one caller, whose user name is `caller`.
pub(crate) fn book_view(state: &State, who: &Identity, caller: String) -> BookView {
    let book = state.book();
    let active = book
        .associations_all()
        .map(|association| (association.id, state.submitted_by(association.id)))
        .filter(|(_, jobs)| *jobs > 0);
    let mut view = BookView {
        is_operator: is_operator(state, who),
        caller,
        gres: gres_names(state),
        active: active.collect(),
        usage: state.usage_reports(clock_now()),
        ..book.view(&state.settings().cluster_name)
    };
    Viewer::new(state, &Caller::User(who.clone())).redact_book(&mut view);
    view
}
