//! Tests that on an idle cluster a job is refused, starts, or waits for a reason that Slurm gives too.

use std::collections::BTreeSet;

use gpun_core::{
    Command, IndexSet, MemoryMib, Outcome, Refusal, TimeLimit, TimeMs,
    command::{Act, JobChange, NodeChange, Placement},
    cpus::CpuUnit,
    gpu::Gpu,
    job::{JobState, NodeAlloc, Reason},
    layout::Layout,
    node::{GresInventory, Inventory},
    partition::{Partition, PartitionState},
    spec::{GresRequest, JobSpec, MemoryRequest},
    topology::Switch,
};
use proptest::prelude::*;

use crate::{
    build::*,
    property::{NODES, names, optional, rarely_true},
};

fn minutes(count: u64) -> TimeLimit {
    TimeLimit::Seconds(count * 60)
}

fn gpus(count: u32) -> Vec<GresRequest> {
    vec![gres_request("gpu", None, count)]
}

/// Returns nodes of 8 CPUs, 1000 MiB of memory and 100 MiB of disk. n1 has four GPUs, n2 and n3 have two, and n4 has
/// none. The partition `short` allows an hour on one node.
fn unlike_nodes() -> Cluster {
    let node = |kind: &str, count: u32, weight: u32| Inventory {
        memory: MemoryMib(1000),
        tmp_disk: MemoryMib(100),
        features: strings(&[kind]),
        weight,
        ..gpu_node(8, &[(kind, count)])
    };
    let nodes = vec![
        ("n1", node("a100", 4, 3)),
        ("n2", node("v100", 2, 2)),
        ("n3", node("v100", 2, 2)),
        ("n4", node("cpu", 0, 1)),
    ];
    let short = Partition { max_time: minutes(60), max_nodes: Some(1), ..partition("short", &[]) };
    Cluster::new(nodes, vec![Partition::all_nodes("batch"), short])
}

/// Submits a job and plans it. Returns its allocation as `node:tasks/gpus/MiB` for each node.
fn allocation_of(spec: JobSpec) -> Result<String, Refusal> {
    let mut cluster = unlike_nodes();
    if let Outcome::Refused(refusal) = cluster.try_submit(spec) {
        return Err(refusal);
    }
    let plan = cluster.run_plan();
    let mut nodes = Vec::new();
    for alloc in plan.placements.iter().flat_map(|placement| &placement.allocs) {
        nodes.push(format!("{}:{}/{}/{}", cluster.node_name(alloc.node), alloc.tasks, alloc.gpus(), alloc.memory.0));
    }
    Ok(nodes.join(" "))
}

#[test]
fn requests_get_what_slurm_gives_them() {
    let any = JobSpec::default;
    let per_gpu = |mib| MemoryRequest::PerGpu(MemoryMib(mib));
    let whole_a100 = || JobSpec { exclusive: true, ..with_gpus(any(), Some("a100"), 1) };
    let range = |most, spec| JobSpec { nodes_min: Some(1), nodes_max: Some(most), ..spec };
    let rows = [
        ("--exclusive --mem-per-gpu", JobSpec { memory: per_gpu(100), ..whole_a100() }, "n1:1/4/400"),
        ("--gpus=5 -w n1", JobSpec { gres_total: gpus(5), ..on_nodes(any(), &["n1"]) }, "n1:1/3/1 n2:1/2/1"),
        ("-n12 -w n1", on_nodes(task_job(12, 60), &["n1"]), "n1:8/0/8 n4:4/0/4"),
        ("-N1-3 -n3", range(3, task_job(3, 60)), "n2:1/0/1 n3:1/0/1 n4:1/0/1"),
        (
            "-N1-64 -n40 -O",
            range(64, JobSpec { overcommit: true, ..task_job(40, 60) }),
            "n1:10/0/1 n2:10/0/1 n3:10/0/1 n4:10/0/1",
        ),
        ("-N1-8 --gpus=2", range(8, JobSpec { gres_total: gpus(2), ..any() }), "n2:1/2/1"),
        ("-N1-4 -n4 --gpus=2", range(4, JobSpec { gres_total: gpus(2), ..task_job(4, 60) }), "n2:4/2/4"),
        ("-N1-2 --gpus=4", range(2, JobSpec { gres_total: gpus(4), ..any() }), "n2:1/2/1 n3:1/2/1"),
        ("-N1-4 --gpus=3", range(4, JobSpec { gres_total: gpus(3), ..any() }), "n2:1/2/1 n3:1/1/1"),
        (
            "-N1-2 --gpus=4 -x n3",
            range(2, JobSpec { gres_total: gpus(4), exclude: strings(&["n3"]), ..any() }),
            "n1:1/2/1 n2:1/2/1",
        ),
        ("-n8", task_job(8, 60), "n4:8/0/8"),
        ("-n8 -N1-4", range(4, task_job(8, 60)), "n1:5/0/5 n2:1/0/1 n3:1/0/1 n4:1/0/1"),
        ("-N1-8 --gpus=6", range(8, JobSpec { gres_total: gpus(6), ..any() }), "n1:1/2/1 n2:1/2/1 n3:1/2/1"),
        (
            "-N1-8 --contiguous -x n4",
            range(8, JobSpec { contiguous: true, exclude: strings(&["n4"]), ..any() }),
            "n1:1/0/1 n2:1/0/1 n3:1/0/1",
        ),
        ("--tmp", JobSpec { tmp_disk: Some(MemoryMib(100)), ..any() }, "n4:1/0/1"),
    ];
    for (case, spec, expected) in rows {
        assert_eq!(allocation_of(spec).as_deref(), Ok(expected), "{case}");
    }

    let one_node = |spec| with_node_count(1, spec);
    let refused = [
        ("memory for all GPUs", JobSpec { memory: per_gpu(300), ..whole_a100() }),
        ("CPUs for all GPUs", JobSpec { cpus_per_gpu: Some(4), ..whole_a100() }),
        ("--tmp", JobSpec { tmp_disk: Some(MemoryMib(101)), ..any() }),
        ("--gpus=5 -N1", one_node(JobSpec { gres_total: gpus(5), ..any() })),
        ("-N1 -n5 --gpus-per-task=1", one_node(JobSpec { gres_per_task: gpus(1), ..task_job(5, 60) })),
        (
            "-N1 -n8 --mem-per-cpu",
            one_node(JobSpec { memory: MemoryRequest::PerCpu(MemoryMib(126)), ..task_job(8, 60) }),
        ),
        ("-n5 -c5", JobSpec { cpus_per_task: Some(5), ..task_job(5, 60) }),
        (
            "-n4 --ntasks-per-node=4 --gpus-per-task=2",
            JobSpec { ntasks_per_node: Some(4), gres_per_task: gpus(2), ..task_job(4, 60) },
        ),
        ("-w with a GPU", with_gpus(on_nodes(any(), &["n4"]), None, 1)),
        ("-w with a feature", JobSpec { features: strings(&["a100"]), ..on_nodes(any(), &["n4"]) }),
        ("-w and -x", JobSpec { exclude: strings(&["n1"]), ..on_nodes(any(), &["n1"]) }),
        ("--contiguous", with_node_count(3, JobSpec { contiguous: true, exclude: strings(&["n2"]), ..any() })),
        ("more tasks than the partition's nodes hold", in_partition("short", task_job(12, 60))),
    ];
    for (case, spec) in refused {
        assert_eq!(allocation_of(spec.clone()), Err(Refusal::NodeConfigUnavailable), "{case}");
        assert_eq!(allocation_of(JobSpec { hold: true, ..spec }).as_deref(), Ok(""), "{case}, held");
    }
}

#[test]
fn gpus_for_each_task_or_node_are_a_part_of_the_total() {
    let total = |count, tasks| JobSpec { gres_total: gpus(count), ..task_job(tasks, 60) };
    let per_task = |each, tasks| JobSpec { gres_per_task: gpus(each), ..total(each * tasks, tasks) };
    let two_nodes = |spec| with_node_count(2, spec);
    let rows = [
        ("-N2 --ntasks-per-node=2", two_nodes(JobSpec { ntasks_per_node: Some(2), ..per_task(1, 4) }), [2, 2]),
        ("-n4 -c6", JobSpec { cpus_per_task: Some(6), ..per_task(1, 4) }, [2, 2]),
        ("-N2 --gpus=4 --gpus-per-task=2", two_nodes(per_task(2, 2)), [2, 2]),
        ("--gpus=6 --gpus-per-task=3", per_task(3, 2), [3, 3]),
        ("--gpus=6 --gpus-per-task=2", per_task(2, 3), [4, 2]),
        ("--gpus=4 --gpus-per-node=2", two_nodes(JobSpec { gres: gpus(2), ..total(4, 2) }), [2, 2]),
        // As in Slurm, each node supplies a GPU even if that exceeds the total.
        ("-n20 --gpus=1", total(1, 20), [1, 1]),
    ];
    for (case, spec, expected) in rows {
        let mut cluster = Cluster::uniform(2, gpu_node(16, &[("a100", 4)]));
        cluster.submit(spec);
        let found: Vec<u32> = cluster.run_plan().placements[0].allocs.iter().map(NodeAlloc::gpus).collect();
        assert_eq!(found, expected, "{case}");
    }
}

#[test]
fn an_exclusive_job_with_vram_gets_the_larger_gpus_too() {
    let mut node = gpu_node(4, &[("a", 1), ("b", 2)]);
    for mib in [20_480, 10_240, 10_240] {
        node.gpus.push(Gpu { memory: Some(MemoryMib(mib)), ..Gpu::default() });
    }
    let mut cluster = Cluster::uniform(1, node);
    cluster.submit(JobSpec { exclusive: true, gres: gpus(1), vram: Some(MemoryMib(10_240)), ..JobSpec::default() });
    assert_eq!(cluster.run_plan().placements[0].allocs[0].gpus(), 3);
}

#[test]
fn an_exclusive_job_needs_no_more_on_a_node_without_tasks() {
    let mut node = gpu_node(2, &[("a", 2), ("b", 1)]);
    node.gres.push(GresInventory { name: "shard".to_owned(), kind: None, count: 3, files: Vec::new() });
    let mut cluster = Cluster::uniform(2, node);
    cluster.submit(JobSpec {
        exclusive: true,
        gres_total: typed_gpus(4, 0),
        gres_per_task: vec![gres_request("shard", None, 1)],
        cpus_per_gpu: Some(1),
        ..task_job(1, 60)
    });
    let plan = cluster.run_plan();
    assert_eq!(cluster.starts(&plan), ["1=n1:1,n2:0"]);
}

#[test]
fn a_total_of_gpus_without_nodes_or_tasks_stays_on_one_node() {
    assert_eq!(allocation_of(JobSpec { gres_total: gpus(4), ..JobSpec::default() }).as_deref(), Ok("n1:1/4/1"));
}

#[test]
fn the_state_gives_a_saved_job_no_second_node() {
    let mut cluster = Cluster::with_nodes(vec![("n1", cpu_node(2))]);
    let saved = cluster.submit(JobSpec { requeue: Some(false), ..task_job(2, 600) });
    cluster.run_plan();
    cluster.launch(saved);
    cluster.end_with_checkpoint(saved, &[]);
    cluster.update_node("n1", NodeChange::Drain { reason: "its owner".to_owned() });
    cluster.register_node("n2", cpu_node(1));
    cluster.register_node("n3", cpu_node(1));

    // The placement of a new job with the same request has two nodes.
    let fresh = cluster.submit(task_job(2, 600));
    let [split] = <[Placement; 1]>::try_from(cluster.plan().placements).expect("only the new job fits");
    let for_saved = Placement { job: saved, seen_attempt: cluster.job(saved).attempt, ..split.clone() };
    let stale = Refusal::StalePlacement { why: "a checkpoint is restored on one node".to_owned() };
    assert_eq!(cluster.apply(Command::Place(for_saved)), Outcome::Refused(stale));

    for (job, nodes_min) in [(saved, 1), (fresh, 2)] {
        let change = Box::new(JobChange { nodes_min: Some(2), ..JobChange::default() });
        cluster.apply(Command::Act { who: ROOT, act: Act::UpdateJob { jobs: job_ref(job), change } });
        assert_eq!(cluster.job(job).spec.nodes_min(), nodes_min);
    }
    assert_eq!(cluster.apply(Command::Place(split)), Outcome::Done { count: 1 });
}

#[test]
fn each_type_in_a_total_of_gpus_is_compared_with_the_nodes() {
    // Columns: the GPUs of the types a and b, the most nodes, and the nodes that the job gets.
    let rows = [(1, 2, 1, Some(1)), (1, 3, 1, None), (2, 2, 1, None), (2, 4, 2, Some(2)), (1, 5, 2, None)];
    for (a_count, b_count, most, expected) in rows {
        let node = |a_count, b_count| gpu_node(4, &[("a", a_count), ("b", b_count)]);
        let mut cluster = Cluster::with_nodes(vec![("n1", node(4, 1)), ("n2", node(1, 2)), ("n3", node(1, 2))]);
        let gres_total = vec![gres_request("gpu", Some("a"), a_count), gres_request("gpu", Some("b"), b_count)];
        let found = match cluster.try_submit(JobSpec { gres_total, nodes_max: Some(most), ..JobSpec::default() }) {
            Outcome::Refused(_) => None,
            _ => Some(cluster.run_plan().placements.iter().map(|placement| placement.allocs.len()).sum::<usize>()),
        };
        assert_eq!(found, expected, "a:{a_count},b:{b_count} on at most {most}");
    }
}

#[test]
fn limits_fit_deadlines_and_partitions() {
    // Columns, in minutes: --time, --time-min, --begin, --deadline; the partition; the limit of the run.
    let rows = [
        (Some(120), Some(20), None, Some(59), "batch", Ok(59)),
        (Some(25), Some(20), None, Some(59), "batch", Ok(25)),
        (None, None, None, Some(30), "batch", Ok(30)),
        (None, None, None, Some(90), "short", Ok(60)),
        (Some(120), Some(20), None, None, "short", Ok(60)),
        (Some(120), None, None, Some(60), "batch", Err(Refusal::TimeLimit)),
        (Some(120), Some(40), None, Some(30), "batch", Err(Refusal::TimeLimit)),
        (Some(10), None, Some(25), Some(30), "batch", Err(Refusal::TimeLimit)),
        (Some(10), Some(20), None, None, "batch", Err(Refusal::TimeMin)),
        (Some(120), Some(90), None, None, "short", Err(Refusal::TimeMin)),
    ];
    for (row, (limit, time_min, begin, deadline, partition, expected)) in rows.into_iter().enumerate() {
        let after = |count: u64| START.plus_s(count * 60);
        let spec = JobSpec {
            time_limit: limit.map(minutes),
            time_min: time_min.map(minutes),
            begin: begin.map(after),
            deadline: deadline.map(after),
            ..JobSpec::default()
        };
        let mut cluster = unlike_nodes();
        let found = match cluster.try_submit(in_partition(partition, spec)) {
            Outcome::Submitted { job } => {
                assert_eq!(placed_jobs(&cluster.run_plan()), [job], "row {row}");
                Ok(cluster.job(job).time_limit)
            }
            Outcome::Refused(refusal) => Err(refusal),
            other => panic!("unexpected outcome of a submission: {other:?}"),
        };
        assert_eq!(found, expected.map(minutes), "row {row}");
    }
}

#[test]
fn a_job_with_a_close_deadline_starts_or_is_refused() {
    // Columns, in seconds: --time, --deadline, the delay of the first plan, and the limit of the run if there is one.
    let rows = [
        (None, 30, 1, Ok(Some(28))),
        (None, 60, 1, Ok(Some(58))),
        (None, 90, 1, Ok(Some(88))),
        (None, 150, 1, Ok(Some(120))),
        (None, 30, 30, Ok(None)),
        (None, 0, 1, Err(Refusal::TimeLimit)),
        (Some(60), 60, 1, Ok(Some(60))),
        (Some(60), 60, 5, Ok(None)),
        (Some(60), 59, 1, Err(Refusal::TimeLimit)),
    ];
    for (row, (limit_s, deadline_s, delay_s, expected)) in rows.into_iter().enumerate() {
        let mut cluster = unlike_nodes();
        // Clients state deadlines in whole seconds, while the controller's clock is between two of them.
        cluster.now = TimeMs(START.0 + 400);
        let deadline = Some(START.plus_s(deadline_s));
        let spec = JobSpec { time_limit: limit_s.map(TimeLimit::Seconds), deadline, ..JobSpec::default() };
        let found = match cluster.try_submit(spec) {
            Outcome::Submitted { job } => {
                cluster.advance(delay_s);
                let has_started = placed_jobs(&cluster.run_plan()).contains(&job);
                Ok(cluster.job(job).time_limit.seconds().filter(|_| has_started))
            }
            Outcome::Refused(refusal) => Err(refusal),
            other => panic!("unexpected outcome of a submission: {other:?}"),
        };
        assert_eq!(found, expected, "row {row}");
    }
}

#[test]
fn a_limit_that_the_job_did_not_name_is_shortened_for_its_other_partitions() {
    // Columns: --time, the partitions, and the limit of the run. `closed` is down and has no maximum.
    let rows = [
        (None, ["closed", "short"], Some(minutes(60))),
        (None, ["closed", "batch"], Some(TimeLimit::Infinite)),
        (Some(minutes(30)), ["closed", "short"], Some(minutes(30))),
        (Some(minutes(90)), ["closed", "short"], None),
    ];
    for (time_limit, partitions, expected) in rows {
        let closed = Partition { state: PartitionState::Down, ..partition("closed", &[]) };
        let short = Partition { max_time: minutes(60), ..partition("short", &[]) };
        let mut cluster = Cluster::new(vec![("n1", cpu_node(1))], vec![Partition::all_nodes("batch"), closed, short]);
        let job = cluster.submit(JobSpec { time_limit, partitions: strings(&partitions), ..JobSpec::default() });
        let found = placed_jobs(&cluster.run_plan()).contains(&job).then(|| cluster.job(job).time_limit);
        assert_eq!(found, expected, "{time_limit:?} in {partitions:?}");
    }
}

#[test]
fn a_saved_job_waits_for_the_partition_that_allows_its_whole_limit() {
    let partitions = vec![
        Partition { nodes: strings(&["n1"]), ..Partition::all_nodes("batch") },
        Partition { max_time: minutes(60), ..partition("short", &["n2"]) },
    ];
    let mut cluster = Cluster::new(vec![("n1", cpu_node(1)), ("n2", cpu_node(1))], partitions);
    let job = cluster.submit(JobSpec { partitions: strings(&["batch", "short"]), ..JobSpec::default() });
    cluster.run_plan();
    cluster.launch(job);
    cluster.end_with_checkpoint(job, &[]);
    cluster.update_node("n1", NodeChange::Drain { reason: "its owner".to_owned() });
    assert!(cluster.plan().placements.is_empty());
}

#[test]
fn a_job_that_is_too_late_for_its_deadline_does_not_start() {
    let mut cluster = unlike_nodes();
    let job = cluster.submit(JobSpec { deadline: Some(START.plus_s(70)), ..task_job(1, 60) });
    cluster.now = START.plus_s(11);
    assert!(cluster.plan().placements.is_empty());
    assert_eq!(cluster.verdict(job).reason, Reason::DeadLine);
}

#[test]
fn a_job_for_a_machine_that_is_away_is_accepted_and_waits() {
    let node = gpu_node(4, &[("a100", 2)]);
    let mut cluster = Cluster::with_nodes(vec![("n1", node.clone()), ("n2", cpu_node(4))]);
    cluster.register_node("n1", taken_back(node.clone(), IndexSet::from_iter([0]), None));
    cluster.update_node("n2", NodeChange::Down { reason: "off".into() });
    let for_gpus = cluster.submit(with_gpus(task_job(1, 60), None, 2));
    let for_node = cluster.submit(on_nodes(task_job(1, 60), &["n2"]));
    assert_eq!(cluster.verdict(for_gpus).reason, Reason::Resources);
    assert_eq!(cluster.verdict(for_node).reason, Reason::ReqNodeNotAvail);

    cluster.register_node("n1", node);
    assert_eq!(placed_jobs(&cluster.run_plan()), [for_gpus]);
}

#[test]
fn a_waiting_job_shows_the_nodes_that_its_tasks_need() {
    let mut cluster = unlike_nodes();
    for (tasks, expected) in [(8, None), (20, Some(3))] {
        let job = cluster.submit(JobSpec { hold: true, ..task_job(tasks, 60) });
        assert_eq!(cluster.plan().nodes_needed(&cluster.state, cluster.job(job)), expected);
    }
    for (hold, expected) in [(true, Some(2)), (false, None)] {
        let job = cluster.submit(JobSpec { hold, overcommit: true, ..task_job(12, 60) });
        assert_eq!(cluster.plan().nodes_needed(&cluster.state, cluster.job(job)), expected);
    }
}

prop_compose! {
    /// Generates a node with GPUs of the kinds `a` and `b`, and maybe shards. Only discovered GPUs have a known memory.
    fn inventory()(
        (sockets, cores_per_socket, threads_per_core) in (1..3_u32, 1..4_u32, 1..3_u32),
        (memory, tmp_disk, weight) in (4..40_u64, 0..10_u64, 0..3_u32),
        (a_count, b_count, is_discovered) in (0..4_u32, 0..3_u32, any::<bool>()),
        shards in prop::option::of(1..13_u32),
        features in prop::sample::subsequence(FEATURES, 0..=FEATURES.len()),
    ) -> Inventory {
        let mut node = Inventory {
            sockets,
            cores_per_socket,
            threads_per_core,
            memory: MemoryMib(memory),
            tmp_disk: MemoryMib(tmp_disk),
            weight,
            features: strings(&features),
            ..gpu_node(sockets * cores_per_socket * threads_per_core, &[("a", a_count), ("b", b_count)])
        };
        if let Some(count) = shards {
            node.gres.push(GresInventory { name: "shard".to_owned(), kind: None, count, files: Vec::new() });
        }
        if is_discovered {
            for position in 0..a_count + b_count {
                let memory = MemoryMib(if position < a_count { 20_480 } else { 10_240 });
                node.gpus.push(Gpu { memory: Some(memory), ..Gpu::default() });
            }
        }
        node
    }
}

const FEATURES: &[&str] = &["x", "y", "z"];

const PARTITIONS: &[&str] = &["batch", "part"];

prop_compose! {
    /// Generates two leaves, which may lack a common switch. Some nodes are at neither.
    fn switches()(leaves in prop::collection::vec(0..3_u32, NODES.len()), has_top in any::<bool>()) -> Vec<Switch> {
        let mut switches = Vec::new();
        for (leaf, name) in (0..).zip(["left", "right"]) {
            let nodes = NODES.iter().zip(&leaves).filter(|(_, at)| **at == leaf).map(|(node, _)| (*node).to_owned());
            let nodes: Vec<String> = nodes.collect();
            if !nodes.is_empty() {
                switches.push(Switch { name: name.to_owned(), nodes, switches: Vec::new(), link_speed: None });
            }
        }
        if has_top && !switches.is_empty() {
            let below = switches.iter().map(|switch| switch.name.clone()).collect();
            switches.push(Switch { name: "top".to_owned(), nodes: Vec::new(), switches: below, link_speed: None });
        }
        switches
    }
}

prop_compose! {
    /// Generates a cluster with random limits and defaults, which a second partition of some nodes has too. That one
    /// may allow less time.
    fn cluster()(
        inventories in prop::collection::vec(inventory(), NODES.len()),
        (min_nodes, max_nodes, max_cpus_per_node) in (optional(1..3_u32), optional(2..5_u32), optional(2..9_u32)),
        (max_time, default_time) in (optional(30..90_u64), optional(1..30_u64)),
        (def_mem_per_cpu, exclusive, whole_cores) in (optional(1..6_u64), rarely_true(), any::<bool>()),
        part_max_time in optional(30..60_u64),
        (some_nodes, switches) in (prop::sample::subsequence(NODES, 1..=NODES.len()), optional(switches())),
    ) -> Cluster {
        let partition = Partition {
            min_nodes,
            max_nodes,
            max_cpus_per_node,
            max_time: max_time.map_or(TimeLimit::Infinite, minutes),
            default_time: default_time.map(minutes),
            def_mem_per_cpu: def_mem_per_cpu.map(MemoryMib),
            exclusive,
            ..Partition::all_nodes("batch")
        };
        let nodes = strings(&some_nodes);
        let max_time = part_max_time.map_or(partition.max_time, minutes).min(partition.max_time);
        let part = Partition { name: "part".into(), nodes, max_time, is_default: false, ..partition.clone() };
        let mut cluster = Cluster::new(NODES.iter().copied().zip(inventories).collect(), vec![partition, part]);
        cluster.configure(|settings| settings.switches = switches.unwrap_or_default());
        if whole_cores {
            cluster.configure(|settings| settings.cpu_unit = CpuUnit::Core);
        }
        cluster
    }
}

fn memory_request() -> impl Strategy<Value = MemoryRequest> {
    prop_oneof![
        3 => Just(MemoryRequest::Default),
        1 => (0..30_u64).prop_map(|mib| MemoryRequest::PerNode(MemoryMib(mib))),
        1 => (0..8_u64).prop_map(|mib| MemoryRequest::PerCpu(MemoryMib(mib))),
        2 => (1..12_u64).prop_map(|mib| MemoryRequest::PerGpu(MemoryMib(mib))),
    ]
}

/// Generates requests for GPUs of any kind, of one kind or of both, or for shards.
fn gres_list(count_max: u32) -> impl Strategy<Value = Vec<GresRequest>> {
    (0..7_u32, 1..=count_max, 1..=count_max).prop_map(|(form, first, second)| match form {
        0 => vec![gres_request("gpu", Some("a"), first)],
        1 => vec![gres_request("gpu", Some("b"), first)],
        2 | 3 => typed_gpus(first, second),
        4 => vec![gres_request("shard", None, first)],
        _ => gpus(first),
    })
}

/// Returns requests for GPUs of the kinds `a` and `b`, without those for none.
fn typed_gpus(a_count: u32, b_count: u32) -> Vec<GresRequest> {
    let requests = [gres_request("gpu", Some("a"), a_count), gres_request("gpu", Some("b"), b_count)];
    requests.into_iter().filter(|request| request.count > 0).collect()
}

fn doubled(requests: &[GresRequest]) -> Vec<GresRequest> {
    requests.iter().map(|request| GresRequest { count: request.count * 2, ..request.clone() }).collect()
}

prop_compose! {
    /// Generates a request for no GPUs, or for some on each node, in total, for each task or in two of these ways.
    fn gpu_request()(
        form in 0..11_u32,
        (few, many) in (gres_list(2), gres_list(6)),
        (cpus_per_gpu, vram) in (optional(1..4_u32), optional(prop_oneof![Just(10_240_u64), Just(20_480)])),
    ) -> JobSpec {
        let base = JobSpec { cpus_per_gpu, vram: vram.map(MemoryMib), ..JobSpec::default() };
        match form {
            0 => JobSpec { gres: few, ..base },
            1 => JobSpec { gres_per_task: few, ..base },
            2..=4 => JobSpec { gres_total: many, ..base },
            5 => JobSpec { gres_total: many, gres: few, ..base },
            6 => JobSpec { gres_total: many, gres_per_task: few, ..base },
            7 => JobSpec { gres_total: doubled(&few), gres_per_task: few, ..base },
            8 => JobSpec { gres_total: doubled(&few), gres: few, ..base },
            _ => JobSpec::default(),
        }
    }
}

prop_compose! {
    fn request()(
        base in gpu_request(),
        (nodes_min, node_range_len, ntasks_per_node, cpus_per_task) in
            (optional(1..4_u32), optional(1..4_u32), optional(1..4_u32), optional(1..4_u32)),
        ntasks in prop::option::of(1..14_u32),
        (memory, tmp_disk, mincpus) in (memory_request(), optional(0..11_u64), optional(1..6_u32)),
        (features, alternatives, features_same) in (names(FEATURES), names(FEATURES), any::<bool>()),
        (node_list, exclude, partitions) in (names(NODES), names(NODES), names(PARTITIONS)),
        (exclusive, contiguous, overcommit, spread) in
            (prop::bool::weighted(0.25), rarely_true(), rarely_true(), rarely_true()),
        (one_thread, one_per_socket) in (rarely_true(), rarely_true()),
        (limit, time_min, deadline) in (prop::option::of(1..100_u64), optional(1..40_u64), optional(0..120_u64)),
    ) -> JobSpec {
        let layout = Layout {
            threads_per_core: one_thread.then_some(1),
            ntasks_per_socket: one_per_socket.then_some(1),
            ..Layout::default()
        };
        JobSpec {
            nodes_min,
            nodes_max: node_range_len.map(|len| nodes_min.unwrap_or(1) + len - 1),
            ntasks,
            ntasks_per_node,
            cpus_per_task,
            memory,
            tmp_disk: tmp_disk.map(MemoryMib),
            mincpus,
            features,
            feature_sets: alternatives.into_iter().map(|feature| vec![feature]).collect(),
            features_same,
            partitions,
            node_list,
            exclude,
            exclusive,
            contiguous,
            overcommit,
            spread,
            layout,
            time_limit: limit.map(minutes),
            time_min: time_min.map(minutes),
            deadline: deadline.map(|count| START.plus_s(count * 60)),
            ..base
        }
    }
}

/// Returns how many GPUs a request implies at most on these nodes. Each has one of each type in a total, or what
/// the job asks for that node and its tasks. Only what the total then lacks comes on top.
fn gpus_implied(spec: &JobSpec, allocs: &[NodeAlloc]) -> u32 {
    let mut implied = 0;
    for kind in [None, Some("a"), Some("b")] {
        let count_in = |list: &[GresRequest]| -> u32 {
            list.iter().filter(|gres| gres.name == "gpu" && gres.kind.as_deref() == kind).map(|gres| gres.count).sum()
        };
        let total = count_in(&spec.gres_total);
        let per_node = count_in(&spec.gres).max(total.min(1));
        let per_task = count_in(&spec.gres_per_task);
        let by_nodes: u32 = allocs.iter().map(|alloc| per_node.max(per_task * alloc.tasks)).sum();
        implied += total.max(by_nodes);
    }
    implied
}

/// Checks one request on a cluster without running jobs, and leaves the cluster idle again.
fn check_on_idle(cluster: &mut Cluster, spec: JobSpec) -> Result<(), TestCaseError> {
    let idle = cluster.state.clone();
    let (job, refusal) = match cluster.try_submit(spec.clone()) {
        Outcome::Submitted { job } => (job, None),
        // A held job is not compared with the nodes, which lets the planner try a request that was refused.
        outcome => match cluster.try_submit(JobSpec { hold: true, ..spec.clone() }) {
            Outcome::Submitted { job } => {
                cluster.act(Act::Release(job_ref(job)));
                (job, Some(outcome))
            }
            _ => return Ok(()),
        },
    };
    let plan = cluster.plan();
    for placement in &plan.placements {
        let outcome = cluster.apply(Command::Place(placement.clone()));
        prop_assert_eq!(outcome, Outcome::Done { count: 1 }, "{:?} for {:?}", placement, spec);
        // A job with whole nodes gets all of their GPUs.
        if !spec.exclusive && cluster.state.partition(&placement.partition).is_some_and(|part| !part.exclusive) {
            let given: u32 = placement.allocs.iter().map(NodeAlloc::gpus).sum();
            prop_assert!(given <= gpus_implied(&spec, &placement.allocs), "{:?} for {:?}", placement, spec);
        }
    }
    let record = cluster.job(job);
    if record.state == JobState::Running {
        let end = record.time_limit.end_after(cluster.now);
        let is_on_time = spec.deadline.is_none_or(|deadline| end.is_some_and(|end| end <= deadline));
        prop_assert!(is_on_time, "{:?} for {:?}", record.time_limit, spec);
        // As in Slurm, all tasks of `--ntasks-per-node` must fit on a node, although `--ntasks` lets it have fewer.
        let may_have_fewer_tasks = spec.ntasks.is_some() && spec.ntasks_per_node.is_some_and(|tasks| tasks > 1);
        // Admission counts the GPUs of one task on every node, as Slurm does. The planner may add a node without tasks.
        let mut allocs = plan.placements.iter().flat_map(|placement| &placement.allocs);
        let has_node_without_tasks = !spec.gres_per_task.is_empty() && allocs.any(|alloc| alloc.tasks == 0);
        if !may_have_fewer_tasks && !has_node_without_tasks {
            prop_assert_ne!(refusal, Some(Outcome::Refused(Refusal::NodeConfigUnavailable)), "{:?} fits", spec);
        }
    } else if refusal.is_none() {
        let reason = plan.verdict(&cluster.state, record).map(|verdict| verdict.reason);
        let is_slurms_too = matches!(reason, Some(Reason::PartitionTimeLimit | Reason::PartitionNodeLimit));
        prop_assert!(is_slurms_too, "{:?} for {:?}", reason, spec);
    }
    cluster.state = idle;
    Ok(())
}

/// A node as its CPUs and its GPUs of the kinds `a` and `b`, or a job as its tasks and its GPUs.
type Amounts = (u32, u32, u32);

/// Returns the numbers of nodes on which a job fits, by trying every division. Each node has one of each kind that the
/// job asks for.
fn node_counts_that_fit(nodes: &[Amounts], (tasks, a_total, b_total): Amounts, cpus_per_gpu: u32) -> BTreeSet<u32> {
    let mut states = BTreeSet::from([(0, (tasks, a_total, b_total))]);
    for &(cpus, a_max, b_max) in nodes {
        for (count, (tasks, a_missing, b_missing)) in states.clone() {
            for a_count in a_total.min(1)..=a_max {
                for b_count in (b_total.min(1)..=b_max).filter(|b_count| (a_count + b_count) * cpus_per_gpu <= cpus) {
                    let a_missing = a_missing.saturating_sub(a_count);
                    let b_missing = b_missing.saturating_sub(b_count);
                    states.insert((count + 1, (tasks.saturating_sub(cpus), a_missing, b_missing)));
                }
            }
        }
    }
    states.into_iter().filter(|(_, missing)| *missing == (0, 0, 0)).map(|(count, _)| count).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_total_of_gpus_starts_if_any_division_fits_and_is_refused_otherwise(
        nodes in prop::collection::vec((1..10_u32, 0..5_u32, 0..5_u32), 3..9),
        job in (4..22_u32, 1..10_u32, 0..8_u32),
        (nodes_min, nodes_max, cpus_per_gpu) in (1..3_u32, 2..5_u32, 0..3_u32),
    ) {
        let names: Vec<String> = (1..=nodes.len()).map(|number| format!("n{number}")).collect();
        let inventories =
            nodes.iter().map(|&(cpus, a_count, b_count)| gpu_node(cpus, &[("a", a_count), ("b", b_count)]));
        let mut cluster = Cluster::with_nodes(names.iter().map(String::as_str).zip(inventories).collect());
        let (tasks, a_total, b_total) = job;
        let spec = JobSpec {
            nodes_min: Some(nodes_min),
            nodes_max: Some(nodes_max),
            gres_total: typed_gpus(a_total, b_total),
            cpus_per_gpu: Some(cpus_per_gpu).filter(|cpus| *cpus > 0),
            ..task_job(tasks, 60)
        };
        let fits = node_counts_that_fit(&nodes, job, cpus_per_gpu).range(nodes_min..=nodes_max).next().is_some();
        let outcome = cluster.try_submit(spec);
        prop_assert_eq!(matches!(outcome, Outcome::Submitted { .. }), fits, "{:?}", outcome);
        prop_assert_eq!(cluster.run_plan().placements.len(), usize::from(fits));
    }

    #[test]
    fn a_job_is_refused_or_starts_or_waits_for_its_partition(
        mut cluster in cluster(),
        requests in prop::collection::vec(request(), 1..30),
    ) {
        for spec in requests {
            check_on_idle(&mut cluster, spec)?;
        }
    }
}
