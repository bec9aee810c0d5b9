//! Explains which part of a refused request no node can satisfy, or why its deadline cannot be met.
//!
//! Slurm's refusal says only that the node configuration is not available, so the commands add this as a hint.

use std::collections::BTreeSet;

use gpun_core::TimeMs;
use gpun_core::gpu::{Gpu, GpuNeed};
use gpun_core::need::{MemoryNeed, NodeRequirements};
use gpun_core::node::Node;
use gpun_core::partition::Partition;
use gpun_core::spec::JobSpec;

/// The most features or generic resources that a hint lists.
const LISTED_MAX: usize = 8;

/// Describes the first requirement of `spec` that `nodes` cannot meet, and what they offer instead. Returns `None` if
/// each requirement can be met on its own. The image's CUDA version is left to [`missing_cuda`].
pub fn lacking(spec: &JobSpec, nodes: &[&Node]) -> Option<String> {
    missing_feature(spec, nodes)
        .or_else(|| missing_gres(spec, nodes))
        .or_else(|| missing_gpu_memory(spec, nodes))
        .or_else(|| missing_cpus_per_node(spec, nodes))
        .or_else(|| missing_memory(spec, nodes))
        .or_else(|| missing_unified_memory(spec, nodes))
        .or_else(|| missing_tmp_disk(spec, nodes))
        .or_else(|| missing_nodes(spec, nodes))
        .or_else(|| missing_total_cpus(spec, nodes))
}

/// Describes how the `MaxCPUsPerNode` of `partition` rules out each of its nodes among `nodes`, if it does.
pub fn over_cpu_limit(spec: &JobSpec, nodes: &[&Node], partition: &Partition) -> Option<String> {
    let most = partition.max_cpus_per_node?;
    let needed = if spec.exclusive || partition.exclusive {
        nodes.iter().filter(|node| partition.has_node(&node.name)).map(|node| node.inventory.cpus).min()?
    } else {
        spec.cpus_on_one_node_min()
    };
    let name = &partition.name;
    (needed > most).then(|| {
        format!("the job would take {needed} CPUs of a node, but partition {name} allows {most} (MaxCPUsPerNode)")
    })
}

/// Describes why a job whose time limit was refused cannot meet its deadline. Returns `None` if it can, so that the
/// refusal has another cause.
pub fn missed_deadline(spec: &JobSpec, now: TimeMs) -> Option<&'static str> {
    let deadline = spec.deadline?;
    if deadline.as_s() <= now.as_s() {
        return Some("the time of --deadline has passed: name a later one");
    }
    let start = spec.begin.map_or(now, |begin| begin.max(now));
    if deadline.as_s() <= start.as_s() {
        return Some("there is no time between --begin and --deadline: name a later deadline");
    }
    let Some(limit) = spec.time_min.or(spec.time_limit) else {
        return Some("the partition's default time limit would end after --deadline: request less with --time");
    };
    let is_late = limit.end_after(start).is_none_or(|end| end.as_s() > deadline.as_s());
    is_late.then_some("the time limit would end after --deadline: request less time, or name a later deadline")
}

fn missing_feature(spec: &JobSpec, nodes: &[&Node]) -> Option<String> {
    let mut requested = spec.features.iter().chain(spec.feature_sets.iter().flatten());
    let missing = requested.find(|feature| !nodes.iter().any(|node| node.inventory.has_feature(feature)))?;
    let at_least = format!("{missing}+");
    if nodes.iter().any(|node| node.inventory.has_feature(&at_least)) {
        return Some(format!("no node has exactly {missing}; {at_least} also accepts later versions"));
    }
    let available = list_available(nodes.iter().flat_map(|node| node.inventory.features.iter().cloned()));
    Some(format!("no node has the feature {missing}; {available}"))
}

fn missing_gres(spec: &JobSpec, nodes: &[&Node]) -> Option<String> {
    for (name, kind, count) in spec.gres_of_node(1) {
        let largest = nodes.iter().map(|node| node.gres_count(name, kind)).max().unwrap_or(0);
        if largest < count {
            return Some(format!("no node has {}; {}", gres_text(name, kind, count), available_gres(name, nodes)));
        }
    }
    for request in &spec.gres_total {
        let name = request.name.as_str();
        let kind = request.kind.as_deref();
        let total: u64 = nodes.iter().map(|node| u64::from(node.gres_count(name, kind))).sum();
        if total < u64::from(request.count) {
            let requested = gres_text(name, kind, request.count);
            return Some(format!("all nodes together do not have {requested}; {}", available_gres(name, nodes)));
        }
    }
    None
}

fn available_gres(name: &str, nodes: &[&Node]) -> String {
    let offered = nodes.iter().flat_map(|node| &node.inventory.gres).filter(|gres| gres.name == name);
    list_available(offered.map(|gres| gres_text(name, gres.kind.as_deref(), gres.count)))
}

fn gres_text(name: &str, kind: Option<&str>, count: u32) -> String {
    match kind {
        Some(kind) => format!("{name}:{kind}:{count}"),
        None => format!("{name}:{count}"),
    }
}

fn missing_gpu_memory(spec: &JobSpec, nodes: &[&Node]) -> Option<String> {
    let requested = spec.vram?;
    let need = GpuNeed { memory: Some(requested), ..GpuNeed::default() };
    if nodes.iter().any(|node| need.admits(&node.inventory)) {
        return None;
    }
    let sizes = nodes.iter().flat_map(|node| &node.inventory.gpus).filter_map(|gpu| gpu.memory);
    let available = match sizes.max() {
        Some(largest) => format!("the most is {}M", largest.0),
        None => "none reports its size".to_owned(),
    };
    Some(format!("no GPU has {}M of memory; {available}", requested.0))
}

/// Describes the CUDA version that the job's image needs, if no node that the job selects has a driver for it.
pub fn missing_cuda(spec: &JobSpec, nodes: &[&Node]) -> Option<String> {
    let need = NodeRequirements::new(spec).gpus;
    let required = need.cuda?;
    let selected = nodes.iter().filter(|node| is_selected(spec, node));
    let gpus: Vec<&Gpu> = selected.flat_map(|node| &node.inventory.gpus).collect();
    if gpus.is_empty() || gpus.iter().any(|gpu| need.runs_image_on(gpu)) {
        return None;
    }
    let available = match gpus.iter().filter_map(|gpu| gpu.cuda).max() {
        Some(newest) => format!("the nodes that suit the job support at most {newest}"),
        None => "no node that suits the job has an NVIDIA GPU".to_owned(),
    };
    Some(format!(
        "the image needs CUDA {required}, but {available}; choose another image, or set NVIDIA_DISABLE_REQUIRE=1 to \
         try anyway"
    ))
}

/// Returns whether `node` is not excluded, and has the features and the kind of GPUs that the job asks for.
fn is_selected(spec: &JobSpec, node: &Node) -> bool {
    let has_all = |features: &[String]| features.iter().all(|feature| node.inventory.has_feature(feature));
    let gres_lists = [&spec.gres, &spec.gres_total, &spec.gres_per_task, &spec.gres_per_socket];
    let mut requests = gres_lists.into_iter().flatten().filter(|request| request.count > 0);
    let gpu_memory = GpuNeed { memory: spec.vram, ..GpuNeed::default() };
    !spec.exclude.contains(&node.name)
        && has_all(&spec.features)
        && (spec.feature_sets.is_empty() || spec.feature_sets.iter().any(|set| has_all(set)))
        && requests.all(|request| node.gres_count(&request.name, request.kind.as_deref()) > 0)
        && spec.gres_of_node(1).all(|(name, kind, count)| node.gres_count(name, kind) >= count)
        && (spec.vram.is_none() || gpu_memory.admits(&node.inventory))
}

fn missing_cpus_per_node(spec: &JobSpec, nodes: &[&Node]) -> Option<String> {
    let requested = spec.cpus_on_one_node_min().max(spec.mincpus.unwrap_or(0));
    let largest = nodes.iter().map(|node| node.inventory.cpus).max().unwrap_or(0);
    (requested > largest).then(|| format!("no node has {requested} CPUs; the largest has {largest}"))
}

fn missing_memory(spec: &JobSpec, nodes: &[&Node]) -> Option<String> {
    if nodes.iter().any(|node| memory_needed_mib(spec, node) <= node.inventory.memory.0) {
        return None;
    }
    let needed = nodes.iter().map(|node| memory_needed_mib(spec, node)).min()?;
    let largest = nodes.iter().map(|node| node.inventory.memory.0).max()?;
    Some(format!("no node has {needed}M of memory; the most is {largest}M"))
}

/// Describes a request whose memory and `--vram` fit each by itself, but only on nodes where they add up.
fn missing_unified_memory(spec: &JobSpec, nodes: &[&Node]) -> Option<String> {
    let gpu_mib = spec.vram?.0;
    let mut largest = None;
    for node in nodes.iter().filter(|node| is_selected(spec, node)) {
        let inventory = &node.inventory;
        let fits = memory_needed_mib(spec, node).saturating_add(gpu_mib) <= inventory.memory.0;
        if fits || !inventory.gpus.iter().any(|gpu| gpu.is_unified) {
            return None;
        }
        largest = largest.max(Some(inventory.memory.0));
    }
    let mib = largest?;
    Some(format!(
        "the GPUs that are large enough use their node's memory: keep --mem and --vram within {mib}M together"
    ))
}

/// Returns the least memory that the job would need on `node`.
fn memory_needed_mib(spec: &JobSpec, node: &Node) -> u64 {
    let cpus = if spec.exclusive { node.inventory.cpus } else { spec.cpus_on_one_node_min() };
    MemoryNeed::least(spec, &node.inventory, cpus).0
}

fn missing_tmp_disk(spec: &JobSpec, nodes: &[&Node]) -> Option<String> {
    let requested = spec.tmp_disk?.0;
    let largest = nodes.iter().map(|node| node.inventory.tmp_disk.0).max()?;
    (requested > largest).then(|| format!("no node has {requested}M of temporary disk space; the most is {largest}M"))
}

fn missing_nodes(spec: &JobSpec, nodes: &[&Node]) -> Option<String> {
    let requested = spec.nodes_min();
    match nodes.len() as u64 {
        count if count >= u64::from(requested) => None,
        1 => Some(format!("there is only one node for it, not {requested}")),
        count => Some(format!("there are only {count} nodes for it, not {requested}")),
    }
}

fn missing_total_cpus(spec: &JobSpec, nodes: &[&Node]) -> Option<String> {
    let requested = u64::from(spec.tasks()) * u64::from(spec.cpus_per_task());
    let total: u64 = nodes.iter().map(|node| u64::from(node.inventory.cpus)).sum();
    (requested > total && !spec.overcommit).then(|| format!("all nodes together have {total} CPUs, not {requested}"))
}

/// Returns `there are a, b`, sorted and without duplicates.
fn list_available(names: impl Iterator<Item = String>) -> String {
    let names: BTreeSet<String> = names.collect();
    if names.is_empty() {
        return "there are none".to_owned();
    }
    let more = if names.len() > LISTED_MAX { " and others" } else { "" };
    let listed: Vec<String> = names.into_iter().take(LISTED_MAX).collect();
    format!("there are {}{more}", listed.join(", "))
}
