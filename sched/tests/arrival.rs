//! Tests that a moving job is expected on one node, continues there, and leaves no record behind.

use crate::build::*;
use gpun_core::{
    JobId, NodeId,
    arrival::EXPECTED_MAX_S,
    command::JobEvent,
    desired::desired,
    gpu::{Gpu, GpuModel},
    node::Inventory,
    spec::JobSpec,
};

fn node(cpus: u32) -> Inventory {
    Inventory { expects_jobs: true, ..cpu_node(cpus) }
}

/// Returns a cluster in which `count` jobs of one CPU run on `n1`, and are announced to move. Then adds `others`.
fn with_moving_jobs(count: u32, others: &[(&str, Inventory)]) -> (Cluster, Vec<JobId>) {
    let mut cluster = Cluster::with_nodes(vec![("n1", node(4))]);
    let jobs: Vec<JobId> = (0..count).map(|_| cluster.submit(task_job(1, 6000))).collect();
    cluster.run_plan();
    for (name, inventory) in others {
        cluster.register_node(name, inventory.clone());
    }
    for &job in &jobs {
        cluster.launch(job);
        cluster.report(job, JobEvent::MoveExpected(true));
    }
    cluster.run_plan();
    (cluster, jobs)
}

fn id_of(cluster: &Cluster, name: &str) -> NodeId {
    cluster.state.node_named(name).unwrap().id
}

fn expected_on(cluster: &Cluster, name: &str) -> Vec<JobId> {
    desired(&cluster.state, id_of(cluster, name)).arrivals.iter().map(|arrival| arrival.expected.job).collect()
}

fn has_records(cluster: &Cluster) -> bool {
    cluster.state.nodes().any(|node| node.has_move_records())
}

#[test]
fn a_moving_job_continues_where_it_was_expected() {
    let (mut cluster, jobs) = with_moving_jobs(1, &[("n3", node(1))]);
    assert_eq!(expected_on(&cluster, "n3"), jobs);

    // Both `n1` and `n2` would come first now.
    cluster.register_node("n2", node(1));
    assert!(cluster.plan().arrivals.is_empty(), "the choice stays");
    cluster.end_with_checkpoint(jobs[0], &[]);
    assert_eq!(expected_on(&cluster, "n3"), jobs);
    let plan = cluster.run_plan();
    assert_eq!(cluster.starts(&plan), ["1=n3:1"]);

    assert!(expected_on(&cluster, "n3").is_empty());
    cluster.run_plan();
    assert!(!has_records(&cluster));
}

#[test]
fn a_node_expects_only_the_jobs_that_fit_and_only_if_it_can_fetch() {
    let (cluster, jobs) = with_moving_jobs(4, &[("n2", node(1)), ("n3", cpu_node(1)), ("n4", node(1))]);
    assert_eq!(expected_on(&cluster, "n2"), [jobs[0]]);
    assert_eq!(expected_on(&cluster, "n4"), [jobs[2]]);
    assert!(expected_on(&cluster, "n1").is_empty() && expected_on(&cluster, "n3").is_empty());
    assert!(cluster.plan().arrivals.is_empty(), "the same state needs no further command");
}

#[test]
fn an_arrival_delays_no_other_job() {
    let (mut cluster, _) = with_moving_jobs(1, &[("n2", node(1))]);
    cluster.submit(JobSpec { exclude: strings(&["n1"]), ..task_job(1, 60) });
    let plan = cluster.run_plan();
    assert_eq!(cluster.starts(&plan), ["2=n2:1"]);
}

#[test]
fn an_arrival_ends_with_its_cause() {
    let causes: [fn(&mut Cluster, JobId); 4] = [
        |cluster, job| cluster.report(job, JobEvent::MoveExpected(false)),
        |cluster, job| cluster.end(job),
        |cluster, job| cluster.cancel(job),
        |cluster, _| cluster.advance(EXPECTED_MAX_S),
    ];
    for (row, cause) in causes.into_iter().enumerate() {
        let (mut cluster, jobs) = with_moving_jobs(1, &[("n2", node(1))]);
        let next = id_of(&cluster, "n2");
        assert!(cluster.state.open_arrival(next, jobs[0]).is_some());
        cause(&mut cluster, jobs[0]);
        cluster.run_plan();
        assert!(cluster.state.node(next).unwrap().arrivals.is_empty(), "row {row}");
    }
}

#[test]
fn only_a_node_that_could_restore_a_job_expects_it() {
    let machine = |model: &str, processor: &[&str]| {
        let gpu = Gpu { model: GpuModel { name: model.into(), ..GpuModel::default() }, ..Gpu::default() };
        Inventory { expects_jobs: true, gpus: vec![gpu], processor: strings(processor), ..gpu_node(1, &[("any", 1)]) }
    };
    let source = machine("A100", &["avx2", "sse"]);
    for unlike in [machine("A4000", &["avx2", "sse"]), machine("A100", &["sse"])] {
        let mut cluster = Cluster::with_nodes(vec![("n1", source.clone())]);
        let job = cluster.submit(with_gpus(task_job(1, 6000), None, 1));
        cluster.run_plan();
        cluster.launch(job);
        cluster.register_node("n2", unlike.clone());
        cluster.report(job, JobEvent::MoveExpected(true));
        assert!(cluster.run_plan().arrivals.is_empty());

        cluster.register_node("n3", source.clone());
        cluster.run_plan();
        assert_eq!([expected_on(&cluster, "n2"), expected_on(&cluster, "n3")], [vec![], vec![job]]);
        cluster.register_node("n3", unlike);
        assert!(cluster.state.open_arrival(id_of(&cluster, "n3"), job).is_none());
    }
}
