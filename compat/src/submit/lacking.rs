//! Which part of a request no node has: Slurm's refusal says only that the configuration is not available.

use std::collections::BTreeSet;

use gpun_core::need::{Memory, Need};
use gpun_core::node::Node;
use gpun_core::spec::JobSpec;

/// Most things of a kind that are listed.
const LISTED_MAX: usize = 8;

/// What is missing, and what there is; none if every part can be had for itself.
pub fn lacking(spec: &JobSpec, nodes: &[&Node]) -> Option<String> {
    let greatest = |of: fn(&Node) -> u64| nodes.iter().map(|node| of(node)).max().unwrap_or(0);
    let features = || spec.features.iter().chain(spec.feature_sets.iter().flatten());
    if let Some(feature) = features().find(|one| !nodes.iter().any(|node| node.inventory.features.contains(one))) {
        let there = list(nodes.iter().flat_map(|node| node.inventory.features.iter().cloned()));
        return Some(format!("no node has the feature {feature}; {there}"));
    }
    let of_node = spec.gres_of_node(1).map(|(name, kind, count)| (name, kind, count, true));
    let of_job = spec.gres_total.iter().map(|one| (one.name.as_str(), one.kind.as_deref(), one.count, false));
    for (name, kind, count, on_one) in of_node.chain(of_job) {
        let counts = || nodes.iter().map(|node| u64::from(node.gres_count(name, kind)));
        let most = if on_one { counts().max().unwrap_or(0) } else { counts().sum() };
        if most < u64::from(count) {
            let kind = kind.map_or_else(String::new, |kind| format!(":{kind}"));
            let who = if on_one { "no node has" } else { "all nodes together have not" };
            let all = nodes.iter().flat_map(|node| &node.inventory.gres).filter(|gres| gres.name == name);
            let there = list(all.map(|gres| {
                let kind = gres.kind.as_deref().map_or_else(String::new, |kind| format!(":{kind}"));
                format!("{name}{kind}:{}", gres.count)
            }));
            return Some(format!("{who} {name}{kind}:{count}; {there}"));
        }
    }
    if let Some(asked) = spec.vram.filter(|_| !nodes.iter().any(|node| Need::new(spec).gpus.admits(&node.inventory))) {
        let sizes = nodes.iter().flat_map(|node| &node.inventory.gpus).filter_map(|gpu| gpu.memory);
        let most =
            sizes.max().map_or_else(|| "none tells its size".to_owned(), |most| format!("the most is {}M", most.0));
        return Some(format!("no GPU has {}M of memory; {most}", asked.0));
    }
    let cpus = u64::from(spec.cpus_on_one_node_min().max(spec.mincpus.unwrap_or(0)));
    let most = greatest(|node| u64::from(node.inventory.cpus));
    if cpus > most {
        return Some(format!("no node has {cpus} CPUs; the largest has {most}"));
    }
    let needs = |node: &Node| {
        let cpus = if spec.exclusive { node.inventory.cpus } else { spec.cpus_on_one_node_min() };
        Memory::least(spec, &node.inventory, cpus).0
    };
    if !nodes.is_empty() && nodes.iter().all(|node| needs(node) > node.inventory.memory.0) {
        let least = nodes.iter().map(|node| needs(node)).min().unwrap_or(0);
        return Some(format!(
            "no node has {least}M of memory; the most is {}M",
            greatest(|node| node.inventory.memory.0)
        ));
    }
    let count = nodes.len() as u64;
    if u64::from(spec.nodes_min()) > count {
        let there = if count == 1 { "is only one node".to_owned() } else { format!("are only {count} nodes") };
        return Some(format!("there {there} for it, not {}", spec.nodes_min()));
    }
    let wanted = u64::from(spec.tasks()) * u64::from(spec.cpus_per_task());
    let all: u64 = nodes.iter().map(|node| u64::from(node.inventory.cpus)).sum();
    if wanted > all && !spec.overcommit {
        return Some(format!("all nodes together have {all} CPUs, not {wanted}"));
    }
    None
}

fn list(names: impl Iterator<Item = String>) -> String {
    let names: BTreeSet<String> = names.collect();
    match names.len() {
        0 => "there are none".to_owned(),
        count => {
            let shown: Vec<String> = names.into_iter().take(LISTED_MAX).collect();
            let more = if count > LISTED_MAX { " and others" } else { "" };
            format!("there are {}{more}", shown.join(", "))
        }
    }
}
