//! Tests GPUs that are counted per job, task or socket, and requests for a node's sockets, cores, threads and features.

use crate::build::*;
use gpun_core::{
    Command, MemoryMib, Outcome, Refusal,
    command::{Act, JobChange},
    layout::Layout,
    node::Inventory,
    spec::{GresRequest, JobSpec, MemoryRequest},
};

/// Returns a node with 8 CPUs in 2 sockets. The kind of its GPUs is also its only feature.
fn two_socket_node(kind: &str, gpu_count: u32, weight: u32) -> Inventory {
    Inventory {
        sockets: 2,
        cores_per_socket: 4,
        threads_per_core: 1,
        weight,
        features: vec![kind.to_owned()],
        memory: MemoryMib(1000),
        ..gpu_node(8, &[(kind, gpu_count)])
    }
}

/// Returns a cluster with four A100s on each of n1 and n2, and two V100s on each of n3 and n4. The latter two have the
/// lower weight, and so are preferred.
fn mixed_cluster() -> Cluster {
    let light = two_socket_node("v100", 2, 10);
    let heavy = two_socket_node("a100", 4, 20);
    Cluster::with_nodes(vec![("n1", heavy.clone()), ("n2", heavy), ("n3", light.clone()), ("n4", light)])
}

fn gpu_requests(kind: Option<&str>, count: u32) -> Vec<GresRequest> {
    vec![gres_request("gpu", kind, count)]
}

fn one_task() -> JobSpec {
    JobSpec { ntasks: Some(1), nodes_min: Some(1), ..task_job(1, 60) }
}

/// Returns a job that asks for `count` GPUs in total, and leaves the numbers of tasks and nodes open.
fn total_gpus(count: u32) -> JobSpec {
    JobSpec { ntasks: None, nodes_min: None, gres_total: gpu_requests(None, count), ..task_job(1, 60) }
}

/// Submits a job to an idle [`mixed_cluster`], and returns its allocation as `node:tasks/cpus/gpus/MiB` for each node.
/// The text is empty if the job is accepted but does not start.
fn allocation_of(spec: JobSpec) -> Result<String, Refusal> {
    let mut cluster = mixed_cluster();
    match cluster.try_submit(spec) {
        Outcome::Submitted { .. } => {}
        Outcome::Refused(refusal) => return Err(refusal),
        other => panic!("unexpected outcome of a submission: {other:?}"),
    }
    let plan = cluster.run_plan();
    let Some(placement) = plan.placements.first() else { return Ok(String::new()) };
    let mut nodes = Vec::new();
    for alloc in &placement.allocs {
        let name = cluster.node_name(alloc.node);
        let gpus: u64 = alloc.gres.iter().map(|gres| gres.indexes.len()).sum();
        nodes.push(format!("{name}:{}/{}/{gpus}/{}", alloc.tasks, alloc.cpus.len(), alloc.memory.0));
    }
    Ok(nodes.join(" "))
}

fn check(case: &str, spec: JobSpec, expected: &str) {
    assert_eq!(allocation_of(spec).as_deref(), Ok(expected), "{case}");
}

#[test]
fn gpus_of_the_whole_job() {
    check("on the lightest node that has them", total_gpus(2), "n3:1/1/2/1");
    check("on several nodes if no node has enough", total_gpus(6), "n1:1/1/2/1 n3:1/1/2/1 n4:1/1/2/1");
    check(
        "one GPU on each node, then the rest on lighter nodes first",
        with_node_count(2, total_gpus(3)),
        "n3:1/1/2/1 n4:1/1/1/1",
    );
    check(
        "the nodes with the most GPUs if few nodes are allowed",
        with_node_count(2, total_gpus(8)),
        "n1:1/1/4/1 n2:1/1/4/1",
    );
    let four_tasks = JobSpec { ntasks: Some(4), ..with_node_count(2, total_gpus(4)) };
    check("tasks follow the GPUs", four_tasks, "n3:2/2/2/2 n4:2/2/2/2");
    check("one node only", with_node_count(1, total_gpus(4)), "n1:1/1/4/1");
    check("GPUs of one kind", JobSpec { gres_total: gpu_requests(Some("a100"), 2), ..total_gpus(0) }, "n1:1/1/2/1");
    let cpus_per_gpu = JobSpec { cpus_per_gpu: Some(3), ..with_node_count(2, total_gpus(4)) };
    check("CPUs per GPU", cpus_per_gpu, "n3:1/6/2/6 n4:1/6/2/6");
    let memory = JobSpec { memory: MemoryRequest::PerGpu(MemoryMib(100)), ..total_gpus(2) };
    check("memory per GPU", memory, "n3:1/1/2/200");
    assert_eq!(allocation_of(total_gpus(13)), Err(Refusal::NodeConfigUnavailable), "the cluster has 12 GPUs");
    assert!(
        allocation_of(JobSpec { hold: true, ..total_gpus(13) }).is_ok(),
        "a held job is not checked until it is released"
    );
}

fn one_gpu_per_task(tasks: u32) -> JobSpec {
    JobSpec { ntasks: Some(tasks), gres_per_task: gpu_requests(None, 1), ..one_task() }
}

#[test]
fn gpus_for_each_task_and_socket() {
    check("one GPU per task", one_gpu_per_task(2), "n3:2/2/2/2");
    check("as many tasks as a node has GPUs", one_gpu_per_task(4), "n3:2/2/2/2 n4:2/2/2/2");
    let two_per_task = JobSpec { gres_per_task: gpu_requests(None, 2), ..one_gpu_per_task(3) };
    check("as few nodes as possible", two_per_task, "n1:2/2/4/2 n2:1/1/2/1");
    let layout = Layout { sockets_per_node: Some(2), ..Layout::default() };
    let per_socket = JobSpec { gres_per_socket: gpu_requests(None, 1), layout, ..one_task() };
    check("one GPU per socket", per_socket, "n3:1/1/2/1");
    let per_node = JobSpec { cpus_per_gpu: Some(2), ..with_gpus(node_job(2, 1, 60), None, 2) };
    check("CPUs per GPU, with GPUs per node", per_node, "n3:1/4/2/4 n4:1/4/2/4");
}

#[test]
fn devices_are_given_once() {
    let mut cluster = mixed_cluster();
    for _ in 0..7 {
        cluster.submit(total_gpus(2));
    }
    let plan = cluster.run_plan();
    assert_eq!(plan.placements.len(), 6, "12 GPUs, two for each job");

    let mut cluster = mixed_cluster();
    cluster.submit(with_gpus(node_job(1, 1, 60), Some("v100"), 1));
    cluster.submit(total_gpus(4));
    let plan = cluster.run_plan();
    assert_eq!(cluster.starts(&plan), ["1=n3:1", "2=n1:1"], "one heavy node is preferred to several light ones");
}

#[test]
fn a_job_starts_with_its_changed_total_of_cpus() {
    let mut cluster = mixed_cluster();
    let job = cluster.submit(JobSpec { ntasks: None, ..task_job(1, 60) });
    let change = Box::new(JobChange { cpus: Some(4), ..JobChange::default() });
    cluster.act(Act::UpdateJob { jobs: job_ref(job), change });

    let plan = cluster.run_plan();
    assert_eq!(placed_jobs(&plan), [job]);
    assert_eq!(plan.placements[0].allocs.iter().map(|alloc| alloc.cpus.len()).sum::<u64>(), 4);
}

fn with_layout(layout: Layout, spec: JobSpec) -> JobSpec {
    JobSpec { layout, ..spec }
}

fn four_tasks() -> JobSpec {
    JobSpec { ntasks: Some(4), ..one_task() }
}

#[test]
fn the_insides_of_nodes() {
    let empty = Layout::default();
    check("sockets", with_layout(Layout { sockets_per_node: Some(2), ..empty }, one_task()), "n3:1/1/0/1");
    for layout in [
        Layout { sockets_per_node: Some(3), ..empty },
        Layout { cores_per_socket: Some(8), ..empty },
        Layout { threads_per_core: Some(2), ..empty },
    ] {
        assert_eq!(allocation_of(with_layout(layout, one_task())), Err(Refusal::Layout), "{layout:?}");
    }

    check(
        "one task per socket",
        with_layout(Layout { ntasks_per_socket: Some(1), ..empty }, four_tasks()),
        "n3:2/2/0/2 n4:2/2/0/2",
    );
    check(
        "two tasks per socket",
        with_layout(Layout { ntasks_per_socket: Some(2), ..empty }, four_tasks()),
        "n3:4/4/0/4",
    );
    check("one task per core", with_layout(Layout { ntasks_per_core: Some(1), ..empty }, four_tasks()), "n3:4/4/0/4");

    check("CPUs of a node", JobSpec { mincpus: Some(4), ..one_task() }, "n3:1/4/0/4");
    assert_eq!(allocation_of(JobSpec { mincpus: Some(9), ..one_task() }), Err(Refusal::CpusPerNode));

    check("spread", JobSpec { ntasks: Some(3), spread: true, ..one_task() }, "n1:1/1/0/1 n3:1/1/0/1 n4:1/1/0/1");
    let range = JobSpec { ntasks: Some(6), spread: true, nodes_max: Some(3), ..one_task() };
    check("spread within a range", range, "n1:4/4/0/4 n3:1/1/0/1 n4:1/1/0/1");
}

#[test]
fn one_thread_of_a_core_takes_the_core() {
    let node = Inventory { sockets: 1, cores_per_socket: 4, threads_per_core: 2, ..cpu_node(8) };
    let mut cluster = Cluster::uniform(1, node);
    let layout = Layout { threads_per_core: Some(1), ..Layout::default() };
    let spec = JobSpec { layout, ..task_job(3, 60) };
    let job = cluster.submit(spec.clone());
    cluster.submit(JobSpec { ntasks: Some(2), ..spec });
    let plan = cluster.run_plan();
    assert_eq!(plan.placements.len(), 1, "three of four cores are taken");
    assert_eq!(cluster.job(job).run.as_ref().map(|run| run.cpus()), Some(6));
}

/// Returns a job on three nodes, each of which must have all features of one of the sets.
fn any_feature_set(sets: &[&[&str]]) -> JobSpec {
    JobSpec { feature_sets: sets.iter().map(|set| strings(set)).collect(), ..node_job(3, 1, 60) }
}

#[test]
fn nodes_have_one_of_several_features_each() {
    check("either feature", any_feature_set(&[&["a100"], &["v100"]]), "n1:1/1/0/1 n3:1/1/0/1 n4:1/1/0/1");
    assert_eq!(
        allocation_of(any_feature_set(&[&["a100", "v100"], &["v100"]])),
        Err(Refusal::NodeConfigUnavailable),
        "only two nodes have one of the sets"
    );
    assert_eq!(allocation_of(any_feature_set(&[&["none"], &["v100"]])), Err(Refusal::Feature));
}

/// Returns a job whose nodes must all have the same one of these features.
fn same_feature(node_count: u32, features: &[&str]) -> JobSpec {
    JobSpec {
        feature_sets: features.iter().map(|feature| vec![(*feature).to_owned()]).collect(),
        features_same: true,
        ..node_job(node_count, 1, 60)
    }
}

#[test]
fn nodes_have_the_same_one_of_several_features() {
    check("the first set that has enough nodes", same_feature(2, &["a100", "v100"]), "n1:1/1/0/1 n2:1/1/0/1");
    check("the sets in the other order", same_feature(2, &["v100", "a100"]), "n3:1/1/0/1 n4:1/1/0/1");
    assert_eq!(
        allocation_of(same_feature(3, &["a100", "v100"])),
        Err(Refusal::NodeConfigUnavailable),
        "no three nodes have the same feature"
    );

    // If neither set has enough free nodes, the start is reserved on the nodes of one set.
    let mut cluster = mixed_cluster();
    let busy = cluster.submit(JobSpec { node_list: vec!["n1".to_owned(), "n3".to_owned()], ..node_job(2, 8, 60) });
    assert_eq!(cluster.run_plan().placements.len(), 1);
    let waiting = cluster.submit(same_feature(2, &["a100", "v100"]));
    let plan = cluster.run_plan();
    assert!(plan.placements.is_empty());
    assert_eq!(plan.verdicts[&waiting].planned_nodes.len(), 2);
    assert!(cluster.state.job(busy).is_some());
}

/// Returns a job that fills one node, preferably one with this feature.
fn preferring(feature: &str) -> JobSpec {
    JobSpec { prefer: vec![feature.to_owned()], ..task_job(8, 60) }
}

#[test]
fn preferred_features_are_taken_while_they_are_free() {
    let mut cluster = mixed_cluster();
    assert_eq!(cluster.try_submit(preferring("none")), Outcome::Refused(Refusal::Prefer));
    let batch = JobSpec { batch_features: vec!["a100".to_owned()], ..task_job(1, 60) };
    assert_eq!(cluster.try_submit(batch), Outcome::Refused(Refusal::BatchFeatures));

    // Two jobs get the nodes with A100s. The third takes another node instead of waiting.
    for _ in 0..3 {
        cluster.submit(preferring("a100"));
    }
    let plan = cluster.run_plan();
    assert_eq!(cluster.starts(&plan), ["1=n1:8", "2=n2:8", "3=n3:8"]);
    cluster.apply_ok(Command::Tick);
}
