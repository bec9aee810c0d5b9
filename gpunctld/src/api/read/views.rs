//! What is shown: records joined with what the last plan and the nodes' streams know.

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::{
    IndexSet, MemoryMib, NodeId, Shared, State, TimeMs,
    accounting::book::BookView,
    authz::is_operator,
    command::{Identity, JobRef},
    job::{GresAlloc, Job, Reason},
    node::Node,
    partition::Partition,
    reservation::{Flag, Reservation},
    settings::License,
    view::{ClusterView, HistoryView, JobView, LicenseView, NodeView, PartitionView, ReservationView, WhyView, shown},
};
use gpun_sched::Plan;

use super::{causes, hints};
use crate::leader::volatile::{About, Volatile};

/// A job as shown.
pub fn job_view(state: &State, plan: &Plan, job: &Shared<Job>) -> JobView {
    let verdict = plan.verdict(state, job);
    let name = |node: NodeId| state.node(node).map(|node| node.name.clone());
    let run = job.run.as_ref();
    let partitions = match run {
        Some(run) => vec![run.partition.clone()],
        None => state.partitions_of(job).map(|partition| partition.name.clone()).collect(),
    };
    let planned = verdict.as_ref().map(|verdict| verdict.planned_nodes.iter().filter_map(|node| name(*node)).collect());
    let mut shown = shown(job);
    if run.is_none() && job.fixed_priority() != Some(0) {
        shown.make_mut().priority = plan.ranking.priority(state, job);
    }
    JobView {
        job: shown,
        nodes: run.iter().flat_map(|run| &run.allocs).filter_map(|alloc| name(alloc.node)).collect(),
        reason: match (job.reason, &verdict) {
            (Reason::None, Some(verdict)) => verdict.reason,
            (reason, _) => reason,
        },
        start_estimate: verdict.as_ref().and_then(|verdict| verdict.start_estimate),
        planned_nodes: planned.unwrap_or_default(),
        last_evaluated: verdict.map(|_| plan.made_at),
        memory_per_node: state.memory_per_node(job),
        default_memory: state.default_memory(job),
        partitions,
    }
}

/// Nodes that the last plan keeps for waiting jobs.
pub fn planned_nodes(plan: &Plan) -> BTreeSet<NodeId> {
    plan.verdicts.values().flat_map(|verdict| &verdict.planned_nodes).copied().collect()
}

/// Reservations that hold now, by the name of each of their nodes; maintenance goes before others that it overlaps.
pub fn active_reservations(state: &State, now: TimeMs) -> BTreeMap<&str, &Reservation> {
    let mut active: Vec<&Reservation> = state.reservations().filter(|one| one.is_active(now)).collect();
    active.sort_by_key(|one| one.has(Flag::Maint));
    active.into_iter().flat_map(|one| one.nodes.iter().map(move |node| (node.as_str(), one))).collect()
}

/// A node as shown; `reservation` is the one that holds it now.
pub fn node_view(
    state: &State,
    volatile: &Volatile,
    node: &Node,
    planned: bool,
    reservation: Option<&Reservation>,
) -> NodeView {
    let health = volatile.health_of(node.id);
    let jobs = node.taken.jobs.iter().filter_map(|id| state.job(*id));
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
        reservation: reservation.map(|one| one.name.clone()),
        maint: reservation.is_some_and(|one| one.has(Flag::Maint)),
        node: node.clone(),
    }
}

/// Names of a node's partitions, in the order of the configuration.
fn partitions_of(state: &State, node: &Node) -> Vec<String> {
    let mut all: Vec<&Shared<Partition>> = state.partitions().filter(|one| one.has_node(&node.name)).collect();
    all.sort_by_key(|one| one.rank);
    all.into_iter().map(|one| one.name.clone()).collect()
}

/// What jobs have taken, by name and kind; positions count within the name.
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

/// A partition as shown.
pub fn partition_view(state: &State, partition: &Partition) -> PartitionView {
    let nodes: Vec<&Shared<Node>> = state.nodes_of(partition).collect();
    let preempt_mode = partition.preempt_mode.or(state.settings().preempt.map(|rules| rules.mode));
    PartitionView {
        partition: Partition { preempt_mode, ..partition.clone() },
        cpus: nodes.iter().map(|node| u64::from(node.inventory.cpus)).sum(),
        memory: MemoryMib(nodes.iter().map(|node| node.inventory.memory.0).sum()),
        nodes: nodes.iter().map(|node| node.name.clone()).collect(),
    }
}

/// Reservations as shown, in the order in which they were made.
pub fn reservation_views(state: &State) -> Vec<ReservationView> {
    let mut all: Vec<&Reservation> = state.reservations().collect();
    all.sort_by(|a, b| (a.created, &a.name).cmp(&(b.created, &b.name)));
    let view = |one: &Reservation| {
        let nodes = || one.nodes.iter().filter_map(|name| state.node_named(name));
        let cores = |node: &Node| u64::from(node.inventory.cpus / node.inventory.threads_per_core.max(1));
        ReservationView {
            reservation: one.clone(),
            cpus: nodes().map(|node| u64::from(node.inventory.cpus)).sum(),
            cores: nodes().map(|node| cores(node)).sum(),
        }
    };
    all.into_iter().map(view).collect()
}

/// The cluster as shown.
pub fn cluster_view(state: &State, about: &About, now: TimeMs) -> ClusterView {
    ClusterView {
        settings: state.settings().clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        host: about.host.clone(),
        started: about.started,
        next_job: state.next_job().0.max(state.settings().first_job_id),
        now,
        more: about.more.to_vec(),
        licenses: licenses(state),
        history: HistoryView::default(),
    }
}

fn licenses(state: &State) -> Vec<LicenseView> {
    let one = |license: &License| LicenseView {
        name: license.name.clone(),
        total: license.total,
        used: u32::try_from(state.license_used(&license.name)).unwrap_or(u32::MAX),
    };
    state.settings().licenses.iter().map(one).collect()
}

/// Why the records that a reference means wait.
pub fn why(state: &State, plan: &Plan, wanted: &JobRef) -> Vec<WhyView> {
    let meant = state.jobs_meant(std::slice::from_ref(wanted));
    // Each hint costs plans, so of an array only the first record that waits gets any.
    let first = meant.iter().find(|job| job.is_ready()).map(|job| job.id);
    let hints = |job: &Job| if Some(job.id) == first { hints::of(state, plan, job) } else { Vec::new() };
    meant.into_iter().map(|job| WhyView { hints: hints(job), ..why_job(state, plan, job) }).collect()
}

fn why_job(state: &State, plan: &Plan, job: &Shared<Job>) -> WhyView {
    let view = job_view(state, plan, job);
    let why = gpun_sched::why(state, plan, job.id);
    let causes = why.iter().flat_map(|why| causes::of(state, job, why));
    let causes = causes
        .chain(causes::depot(job))
        .chain(causes::preemption(state, job))
        .chain(why.iter().flat_map(|why| causes::barred(state, job, why)))
        .chain(causes::drained(state, job))
        .chain(causes::other_user(state, job))
        .chain(causes::gpus(state, job))
        .collect();
    let first = why.iter().flat_map(|why| &why.ahead_first).filter_map(|id| state.job(*id));
    let node = job.run.as_ref().filter(|_| job.holds_resources()).and_then(|run| state.node(run.script_node()?));
    WhyView {
        ahead_first: first.map(|job| (job.id, job.owner.user.clone(), plan.ranking.priority(state, job))).collect(),
        ahead: why.map_or(0, |why| why.ahead.try_into().unwrap_or(u32::MAX)),
        is_promised: job.is_ready() && plan.promises.contains_key(&job.id),
        checkpoint_every_s: node.map_or(0, |node| state.checkpoints_on(job, node).every_s),
        hints: Vec::new(),
        causes,
        job: view,
    }
}

/// Accounting, as it is shown to one caller.
pub fn book_view(state: &State, who: &Identity, caller: String) -> BookView {
    let mut gres: Vec<String> =
        state.nodes().flat_map(|node| &node.inventory.gres).map(|gres| gres.name.clone()).collect();
    gres.sort();
    gres.dedup();
    let book = state.book();
    let active = book.associations_all().map(|one| (one.id, state.submitted_by(one.id))).filter(|(_, jobs)| *jobs > 0);
    BookView {
        is_operator: is_operator(state, who),
        caller,
        gres,
        active: active.collect(),
        ..book.view(&state.settings().cluster_name)
    }
}
