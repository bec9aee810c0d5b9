//! One program over several components of a heterogeneous job: each has a step of its own, and the tasks see one.

use std::collections::BTreeMap;

use gpun_compat::text::{
    count::{condensed, uncondensed},
    hostlist,
};
use gpun_proto::pb::StepMade;

/// The steps as one, as its tasks are told. `leader` is the job's number; the nodes stand in the order of their names.
pub fn joined(steps: &[StepMade], leader: u32) -> StepMade {
    let value = |step: &StepMade, name: &str| {
        let entry = step.environment.iter().find_map(|entry| entry.strip_prefix(name.as_bytes())?.strip_prefix(b"="));
        entry.map(|value| String::from_utf8_lossy(value).into_owned()).unwrap_or_default()
    };
    let mut cpus: BTreeMap<String, u32> = BTreeMap::new();
    for step in steps {
        let nodes = hostlist::expand(&value(step, "SLURM_JOB_NODELIST")).unwrap_or_default();
        for (node, count) in nodes.into_iter().zip(uncondensed(&value(step, "SLURM_JOB_CPUS_PER_NODE"))) {
            *cpus.entry(node).or_default() += count;
        }
    }
    let list = hostlist::compress(cpus.keys().map(String::as_str));
    let names = hostlist::expand(&list).unwrap_or_default();
    let counts: Vec<u32> = names.iter().filter_map(|name| cpus.get(name).copied()).collect();
    let leader = leader.to_string();
    let of_all = [
        ("SLURM_JOB_ID", leader.clone()),
        ("SLURM_JOBID", leader),
        ("SLURM_JOB_NODELIST", list.clone()),
        ("SLURM_NODELIST", list),
        ("SLURM_JOB_NUM_NODES", counts.len().to_string()),
        ("SLURM_JOB_CPUS_PER_NODE", condensed(&counts)),
    ];
    let mut whole = steps.first().cloned().unwrap_or_default();
    let is_of_all = |entry: &[u8]| {
        of_all.iter().any(|(name, _)| entry.strip_prefix(name.as_bytes()).is_some_and(|rest| rest.starts_with(b"=")))
    };
    whole.environment.retain(|entry| !is_of_all(entry));
    whole.environment.extend(of_all.iter().map(|(name, value)| format!("{name}={value}").into_bytes()));
    whole.nodes = steps.iter().flat_map(|step| &step.nodes).cloned().collect();
    whole.nodes.sort_by_key(|node| names.iter().position(|name| *name == node.name));
    whole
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
        let whole = joined(&[step(7, &["n6"], "n6", "1"), step(8, &["n5", "n10"], "n[5,10]", "2(x2)")], 7);
        let names: Vec<&str> = whole.nodes.iter().map(|node| node.name.as_str()).collect();
        assert_eq!(names, ["n5", "n6", "n10"]);
        let text: Vec<String> =
            whole.environment.iter().map(|entry| String::from_utf8_lossy(entry).into_owned()).collect();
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
