//! Makes the steps in several components of a heterogeneous job look like a single step to their tasks.

use std::collections::BTreeMap;

use gpun_compat::text::{
    count::{condensed, uncondensed},
    hostlist,
};
use gpun_proto::pb::StepMade;

/// Returns the first step, changed so that it describes the nodes and CPUs of all. The nodes are sorted by name.
///
/// `leader` is the id of the job's first component, which all tasks see as their job's id.
pub(crate) fn merge_steps(steps: &[StepMade], leader: u32) -> StepMade {
    let cpus_by_node = cpus_by_node(steps);
    let node_list = hostlist::compress(cpus_by_node.keys().map(String::as_str));
    // Expanding the list again gives the names in the order of the node list, which the CPU counts must follow.
    let sorted_names = hostlist::expand(&node_list).unwrap_or_default();
    let cpu_counts: Vec<u32> = sorted_names.iter().filter_map(|name| cpus_by_node.get(name).copied()).collect();
    let overrides = [
        ("SLURM_JOB_ID", leader.to_string()),
        ("SLURM_JOBID", leader.to_string()),
        ("SLURM_JOB_NODELIST", node_list.clone()),
        ("SLURM_NODELIST", node_list),
        ("SLURM_JOB_NUM_NODES", cpu_counts.len().to_string()),
        ("SLURM_JOB_CPUS_PER_NODE", condensed(&cpu_counts)),
    ];
    let mut merged = steps.first().cloned().unwrap_or_default();
    for (name, value) in overrides {
        merged.environment.retain(|entry| value_if_named(entry, name).is_none());
        merged.environment.push(format!("{name}={value}").into_bytes());
    }
    merged.nodes = steps.iter().flat_map(|step| &step.nodes).cloned().collect();
    merged.nodes.sort_by_key(|node| sorted_names.iter().position(|name| *name == node.name));
    merged
}

/// Returns how many CPUs the components together have on each node.
fn cpus_by_node(steps: &[StepMade]) -> BTreeMap<String, u32> {
    let mut cpus = BTreeMap::new();
    for step in steps {
        let nodes = hostlist::expand(&variable(step, "SLURM_JOB_NODELIST")).unwrap_or_default();
        let counts = uncondensed(&variable(step, "SLURM_JOB_CPUS_PER_NODE"));
        for (node, count) in nodes.into_iter().zip(counts) {
            *cpus.entry(node).or_default() += count;
        }
    }
    cpus
}

/// Returns the value of a variable in the step's environment, or an empty string if it is not set.
pub(super) fn variable(step: &StepMade, name: &str) -> String {
    let value = step.environment.iter().find_map(|entry| value_if_named(entry, name));
    String::from_utf8_lossy(value.unwrap_or_default()).into_owned()
}

/// Returns the value of a `NAME=value` entry if it has the given name.
fn value_if_named<'a>(entry: &'a [u8], name: &str) -> Option<&'a [u8]> {
    entry.strip_prefix(name.as_bytes())?.strip_prefix(b"=")
}

#[cfg(test)]
mod tests {
    use gpun_proto::pb::StepNode;

    use super::*;

    #[test]
    fn two_steps_look_like_one() {
        let step = |job: u32, nodes: &[&str], list: &str, cpus: &str| StepMade {
            step: 3,
            nodes: nodes.iter().map(|name| StepNode { name: (*name).to_owned(), ..StepNode::default() }).collect(),
            environment: [
                format!("SLURM_JOB_ID={job}"),
                format!("SLURM_JOB_NODELIST={list}"),
                format!("SLURM_JOB_CPUS_PER_NODE={cpus}"),
                "SLURM_JOB_NODELIST_HET_GROUP_0=n6".to_owned(),
            ]
            .map(String::into_bytes)
            .into(),
            ..StepMade::default()
        };
        let merged = merge_steps(&[step(7, &["n6"], "n6", "1"), step(8, &["n5", "n10"], "n[5,10]", "2(x2)")], 7);
        let names: Vec<&str> = merged.nodes.iter().map(|node| node.name.as_str()).collect();
        assert_eq!(names, ["n5", "n6", "n10"]);
        let text: Vec<String> =
            merged.environment.iter().map(|entry| String::from_utf8_lossy(entry).into_owned()).collect();
        assert_eq!(
            text,
            [
                "SLURM_JOB_NODELIST_HET_GROUP_0=n6",
                "SLURM_JOB_ID=7",
                "SLURM_JOBID=7",
                "SLURM_JOB_NODELIST=n[5-6,10]",
                "SLURM_NODELIST=n[5-6,10]",
                "SLURM_JOB_NUM_NODES=3",
                "SLURM_JOB_CPUS_PER_NODE=2,1,2",
            ]
        );
    }
}
