//! Adds the figures to two causes that the controller only names: nodes that are too small, and accounting limits.
//!
//! The figures need further requests to the controller. The `lacks_*` functions let `gpun why` skip those.

use std::collections::BTreeMap;

use gpun_core::{
    accounting::{Book, ExceededLimit, Limits, Qos, Rule, Tres},
    job::Reason,
    layout::GPU,
    need::{MemoryNeed, NodeRequirements},
    node::Node,
    partition::Partition,
    view::{Cause, JobView, NodeView, WhyView},
};

use crate::text::{hostlist, time};

/// A resource of which a node can have too little.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Resource {
    Cpus,
    Memory,
    TmpDisk,
    Gres(String),
}

impl Resource {
    fn amount(&self, count: u64) -> String {
        match self {
            Self::Cpus if count == 1 => "1 CPU".to_owned(),
            Self::Cpus => format!("{count} CPUs"),
            Self::Memory => format!("{count}M of memory"),
            Self::TmpDisk => format!("{count}M of temporary disk"),
            Self::Gres(name) if name == GPU && count == 1 => "1 GPU".to_owned(),
            Self::Gres(name) if name == GPU => format!("{count} GPUs"),
            Self::Gres(name) => format!("{count} x {name}"),
        }
    }
}

/// The amount of a resource that a job needs on one node, and the amount that the node offers when it is empty.
struct Demand {
    resource: Resource,
    needed: u64,
    offered: u64,
}

/// Returns the position of the cause that says that nodes are too small, and their names if the job names nodes.
fn size_cause(answer: &WhyView) -> Option<(usize, &str)> {
    answer.causes.iter().enumerate().find_map(|(index, cause)| match cause {
        Cause::Short { what, names, .. } if what == "size" => Some((index, names.as_str())),
        _ => None,
    })
}

/// Returns whether [`add_sizes`] has something to explain.
pub fn lacks_sizes(answer: &WhyView) -> bool {
    size_cause(answer).is_some()
}

/// Calls [`add_sizes`] with those of the nodes that are in the job's partitions.
pub fn add_sizes_in_partitions(answer: &mut WhyView, views: &[NodeView]) {
    let own = views.iter().filter(|view| view.partitions.iter().any(|name| answer.job.partitions.contains(name)));
    let nodes: Vec<&Node> = own.map(|view| &view.node).collect();
    add_sizes(answer, &nodes);
}

/// Adds a cause for each resource of which nodes have too little. `nodes` are those of the job's partitions.
pub(crate) fn add_sizes(answer: &mut WhyView, nodes: &[&Node]) {
    let Some((index, names)) = size_cause(answer) else { return };
    let named = hostlist::expand(names).unwrap_or_default();
    let mut too_small: BTreeMap<(Resource, u64), Vec<(&str, u64)>> = BTreeMap::new();
    for node in nodes {
        if node.is_gone() || !(names.is_empty() || named.contains(&node.name)) {
            continue;
        }
        for Demand { resource, needed, offered } in demands(&answer.job, node) {
            if offered < needed {
                too_small.entry((resource, needed)).or_default().push((&node.name, offered));
            }
        }
    }
    // Each cause is inserted at the same position, which reverses the order again.
    for ((resource, needed), offers) in too_small.into_iter().rev() {
        let names = hostlist::compress(offers.iter().map(|(name, _)| *name));
        let most = offers.iter().map(|(_, offered)| *offered).max().unwrap_or(0);
        let offer = match (offers.len(), most) {
            (1, 0) => "offers none".to_owned(),
            (_, 0) => "offer none".to_owned(),
            (1, _) => format!("offers {}", resource.amount(most)),
            _ => format!("each offer at most {}", resource.amount(most)),
        };
        let what = format!("it needs {} on a node, and {names} {offer}", resource.amount(needed));
        answer.causes.insert(index + 1, Cause::Limit { what });
    }
}

/// Returns the smallest amounts that the job would need on `node` if it ran there.
fn demands(view: &JobView, node: &Node) -> Vec<Demand> {
    let smallest = view.job.spec.with_fewest_gpus();
    let spec = smallest.as_ref().unwrap_or(&view.job.spec);
    let inventory = &node.inventory;
    let tasks = match spec.ntasks {
        Some(tasks) if spec.nodes_max == Some(1) => tasks,
        // The tasks may be spread over several nodes, so this one needs room for only one of them.
        Some(_) => 1,
        None => spec.ntasks_per_node.unwrap_or(1),
    };
    let mut gres: Vec<_> = spec.gres_of_node(tasks).collect();
    for total in &spec.gres_total {
        let count = if spec.nodes_max == Some(1) { total.count } else { total.count.min(1) };
        gres.push((&total.name, total.kind.as_deref(), count));
    }
    let gpus = gres.iter().filter(|(name, ..)| *name == GPU).map(|(_, _, count)| *count).max().unwrap_or(0);
    let cpus = NodeRequirements::new(spec).cpus_on(inventory, tasks, gpus);
    let is_memory_counted = view.memory_per_node.0 > 0;
    let request =
        if is_memory_counted { MemoryNeed::new(spec.memory, view.default_memory) } else { MemoryNeed::PerNode(0) };
    let memory = request.on(inventory, cpus, gpus);
    let tmp_disk = spec.tmp_disk.unwrap_or_default();
    let mut demands = vec![
        Demand { resource: Resource::Cpus, needed: cpus.into(), offered: inventory.cpus.into() },
        Demand { resource: Resource::Memory, needed: memory.0, offered: inventory.memory.0 },
        Demand { resource: Resource::TmpDisk, needed: tmp_disk.0, offered: inventory.tmp_disk.0 },
    ];
    for (name, kind, count) in gres {
        let resource = Resource::Gres(kind.map_or_else(|| name.to_owned(), |kind| format!("{name}:{kind}")));
        demands.push(Demand { resource, needed: count.into(), offered: node.gres_count(name, kind).into() });
    }
    demands
}

/// Returns whether [`add_limit`] has something to explain.
pub fn lacks_limit(answer: &WhyView) -> bool {
    matches!(answer.job.reason, Reason::Policy(_))
}

/// Adds the value of the limit that holds the job back, and who sets it. `partitions` are the job's.
pub fn add_limit(answer: &mut WhyView, book: &Book, partitions: &[&Partition]) {
    let Reason::Policy(policy) = answer.job.reason else { return };
    // The controller has added the figures of a budget, which depend on its usage.
    if policy.rule.is_budget() {
        return;
    }
    let Some(charge) = answer.job.job.charge else { return };
    let own_qos = charge.qos.and_then(|id| book.qos(id));
    let partition_qos = partitions.iter().filter_map(|partition| book.qos_named(partition.qos.as_ref()?));
    let mut all_qos: Vec<&Qos> = own_qos.into_iter().chain(partition_qos).map(|qos| &**qos).collect();
    all_qos.dedup_by_key(|qos| qos.id);

    let mut setters = Vec::new();
    // A suggested time must be within every limit, not only the first one that the job exceeded.
    let is_time = policy.rule == Rule::MaxWallMin;
    if policy.of_qos || is_time {
        for qos in &all_qos {
            setters.push((format!("quality of service {}", qos.name), qos.limits.clone()));
        }
    }
    // A limit of a quality of service replaces the association's limit of the same rule.
    let is_overridden = all_qos.iter().all(|qos| qos.limits.plain(policy.rule).is_some());
    if let Some(association) = charge.association.and_then(|id| book.association(id))
        && (!policy.of_qos || (is_time && !is_overridden))
    {
        // An inherited rule has one effective value. A `Grp` limit holds on each level of the tree, so all are listed.
        if policy.rule.is_inherited() {
            setters.push((format!("account {}", association.account), book.limits_of(association)));
        } else {
            for above in book.chain(association) {
                let user = above.user.as_ref().map(|user| format!("user {user} in ")).unwrap_or_default();
                setters.push((format!("{user}account {}", above.account), above.limits.clone()));
            }
        }
    }
    let lines = if is_time { Vec::from_iter(time_limit(&setters)) } else { other_limits(&setters, policy) };
    answer.causes.extend(lines.into_iter().map(|what| Cause::Limit { what }));
}

/// Describes the shortest time limit of all `setters`, which are pairs of a description and its limits.
fn time_limit(setters: &[(String, Limits)]) -> Option<String> {
    let limits = setters.iter().filter_map(|(setter, limits)| Some((limits.plain(Rule::MaxWallMin)?, setter)));
    let (minutes, setter) = limits.min()?;
    let most = time::short(minutes.saturating_mul(60));
    if minutes == 0 {
        return Some(format!("{setter} has a time limit of zero"));
    }
    Some(format!("{setter} limits a job to {most}; use --time={most} to stay within that limit"))
}

/// Describes each limit of `setters` that has the rule and the resource of `policy`.
fn other_limits(setters: &[(String, Limits)], policy: ExceededLimit) -> Vec<String> {
    let mut lines = Vec::new();
    for (setter, limits) in setters {
        for (tres, value) in limits.of(policy.rule) {
            if tres.map(Tres::class) == policy.tres {
                let unit = match tres {
                    Some(Tres::Memory) => "M",
                    Some(Tres::Gres { name, .. }) if name == GPU => " in GPUs, where a shard counts as its part of one",
                    _ => "",
                };
                lines.push(format!("for {setter} that limit is {value}{unit}"));
            }
        }
    }
    lines
}
