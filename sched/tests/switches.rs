//! Tests that a job on several nodes gets the fewest switches.

use crate::build::*;
use gpun_core::{Outcome, Refusal, node::Inventory, spec::JobSpec, topology::Switch};

/// Four leaves below two switches, and one above those.
const TREE: &str = "a=n1,n5,n9 b=n2,n6 c=n3,n7,n10,n11 d=n4,n8 left:a,b right:c,d top:left,right";

/// Returns a cluster of `count` nodes with two CPUs and a GPU each. In `network`, `=` lists a switch's nodes and `:`
/// its switches. The `busy` nodes run a job for 100 seconds.
fn cluster_with(count: u32, network: &str, busy: &[&str]) -> Cluster {
    let mut switches = Vec::new();
    for word in network.split(' ') {
        let (name, below) = word.split_once(['=', ':']).unwrap();
        let below: Vec<String> = below.split(',').map(str::to_owned).collect();
        let (nodes, others) = if word.contains('=') { (below, Vec::new()) } else { (Vec::new(), below) };
        switches.push(Switch { name: name.to_owned(), nodes, switches: others, link_speed: None });
    }
    let mut cluster = Cluster::uniform(count, gpu_node(2, &[("t", 1)]));
    cluster.configure(|settings| settings.switches = switches);
    for &name in busy {
        cluster.submit(on_nodes(task_job(2, 100), &[name]));
    }
    cluster.run_plan();
    cluster
}

/// Returns the nodes on which a job starts, or an empty text if it waits.
fn nodes_for(cluster: &mut Cluster, spec: JobSpec) -> String {
    cluster.submit(spec);
    let plan = cluster.run_plan();
    let allocs = plan.placements.iter().flat_map(|placement| &placement.allocs);
    allocs.map(|alloc| cluster.node_name(alloc.node)).collect::<Vec<_>>().join(" ")
}

fn on_count(nodes: u32) -> JobSpec {
    node_job(nodes, 1, 60)
}

#[test]
fn a_job_gets_the_lowest_switch_and_the_fewest_leaves() {
    let gpus = JobSpec { ntasks: None, gres_total: vec![gres_request("gpu", None, 3)], ..task_job(1, 60) };
    let rows: [(&str, &[&str], JobSpec, &str); 11] = [
        ("one node is the first", &[], on_count(1), "n1"),
        ("the smallest leaf that suffices", &[], on_count(2), "n2 n6"),
        ("a larger leaf", &[], on_count(4), "n3 n7 n10 n11"),
        ("busy nodes do not count", &["n6", "n8"], on_count(2), "n1 n5"),
        ("the lowest common switch", &[], on_count(5), "n1 n2 n5 n6 n9"),
        ("two leaves of four", &[], on_count(7), "n1 n3 n5 n7 n9 n10 n11"),
        ("a number of tasks", &[], task_job(6, 60), "n1 n5 n9"),
        ("a number of GPUs", &[], gpus, "n1 n5 n9"),
        ("beside a named node", &[], on_nodes(on_count(2), &["n4"]), "n4 n8"),
        ("a range gets all it may", &[], JobSpec { nodes_min: Some(2), ..on_count(4) }, "n3 n7 n10 n11"),
        ("neighbours stay neighbours", &[], JobSpec { contiguous: true, ..on_count(2) }, "n10 n11"),
    ];
    for (case, busy, spec, expected) in rows {
        assert_eq!(nodes_for(&mut cluster_with(11, TREE, busy), spec), expected, "{case}");
    }
}

#[test]
fn a_heavier_node_is_not_taken_to_save_a_switch() {
    let mut cluster = cluster_with(3, "a=n1,n3 b=n2 top:a,b", &[]);
    cluster.register_node("n3", Inventory { weight: 9, ..cpu_node(2) });
    assert_eq!(nodes_for(&mut cluster, on_count(2)), "n1 n2");
}

#[test]
fn a_job_does_not_span_separate_networks() {
    // No switch names n5 and n6.
    const APART: &str = "a=n1,n3 b=n2,n4";
    assert_eq!(nodes_for(&mut cluster_with(6, APART, &["n3", "n4"]), on_count(2)), "n5 n6");
    let range = JobSpec { nodes_min: Some(2), ..on_count(4) };
    assert_eq!(nodes_for(&mut cluster_with(4, APART, &["n3"]), range), "n2 n4");

    let mut cluster = cluster_with(4, APART, &["n3", "n4"]);
    let waiting = cluster.submit(on_count(2));
    assert!(cluster.plan().placements.is_empty());
    assert_eq!(cluster.verdict(waiting).start_estimate, Some(START.plus_s(100)));
    assert_eq!(cluster.try_submit(on_count(3)), Outcome::Refused(Refusal::NodeConfigUnavailable));

    let mut cluster = cluster_with(4, APART, &[]);
    let specs = [on_count(2), on_count(3), on_nodes(on_count(2), &["n1", "n2"])];
    let jobs = specs.map(|spec| cluster.submit(JobSpec { hold: true, ..spec }));
    let plan = cluster.plan();
    let lacks_switch = jobs.map(|job| gpun_sched::why(&cluster.state, &plan, job).unwrap().lacks_common_switch);
    assert_eq!(lacks_switch, [false, true, true]);
}
