//! Tests that a large job is placed where it can be saved within the owner's grace, if there is a choice.

use gpun_core::{
    MemoryMib,
    checkpoint::CheckpointOptions,
    command::{EndKind, JobEvent},
    grace::SlowSave,
    node::Inventory,
    spec::JobSpec,
};

use crate::build::*;

fn node_that_saves(mib: Option<u64>) -> Inventory {
    Inventory { memory: MemoryMib(1000), saves_max: mib.map(MemoryMib), ..cpu_node(1) }
}

/// Returns a cluster whose nodes have one CPU each, and can save this many MiB.
fn cluster_that_saves(limits: [Option<u64>; 2]) -> Cluster {
    Cluster::with_nodes(vec![("n1", node_that_saves(limits[0])), ("n2", node_that_saves(limits[1]))])
}

fn large_job() -> JobSpec {
    with_memory(task_job(1, 60), 500)
}

fn next_nodes(cluster: &mut Cluster) -> Vec<String> {
    let plan = cluster.run_plan();
    plan.placements.iter().map(|placement| cluster.node_name(placement.allocs[0].node).to_owned()).collect()
}

#[test]
fn a_large_job_prefers_a_node_that_can_save_it_but_does_not_wait_for_one() {
    let checkpoint = Some(CheckpointOptions { by_itself: true, ..CheckpointOptions::default() });
    let rows: [([Option<u64>; 2], Vec<JobSpec>, &[&str]); 6] = [
        ([Some(100), Some(500)], vec![large_job()], &["n2"]),
        ([Some(100), None], vec![large_job()], &["n2"]),
        ([Some(100), Some(499)], vec![large_job()], &["n1"]),
        ([Some(100), None], vec![large_job(), large_job()], &["n2", "n1"]),
        ([Some(100), None], vec![with_memory(task_job(1, 60), 100)], &["n1"]),
        ([Some(100), None], vec![JobSpec { checkpoint, ..large_job() }], &["n1"]),
    ];
    for (limits, specs, expected) in rows {
        let mut cluster = cluster_that_saves(limits);
        for spec in specs {
            cluster.submit(spec);
        }
        assert_eq!(next_nodes(&mut cluster), expected, "{limits:?}");
    }
}

#[test]
fn a_job_that_was_too_slow_to_save_starts_again_where_it_fits() {
    let slow = SlowSave { memory: MemoryMib(500), takes_s: 90, allowed_s: 59, grace_s: 60 };
    for (last_report, expected) in [(Some(slow), "n2"), (None, "n1")] {
        let mut cluster = cluster_that_saves([Some(100), None]);
        let job = cluster.submit(with_memory(task_job(1, 60), 10));
        assert_eq!(next_nodes(&mut cluster), ["n1"]);
        cluster.launch(job);
        cluster.report(job, JobEvent::SlowSave(Some(slow)));
        cluster.report(job, JobEvent::SlowSave(last_report));
        cluster.end_as(job, EndKind::Released, None);
        cluster.advance(600);
        assert_eq!(next_nodes(&mut cluster), [expected]);
        assert_eq!(cluster.job(job).slow_save, None);
    }
}
