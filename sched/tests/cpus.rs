//! Tests which CPUs a job gets on described machines, and a partition's limit on the CPUs of a node.

use crate::build::*;
use gpun_core::{
    Command, Digest, JobId, MemoryMib, Outcome, RequestId,
    accounting::PreemptMode,
    command::Identity,
    cpus::{CpuLayout, CpuPlace, CpuUnit},
    gpu::Gpu,
    job::{NodeAlloc, Reason},
    layout::Layout,
    lending::LendingPolicy,
    node::Inventory,
    partition::Partition,
    preempt::{PreemptRules, PreemptType},
    spec::{JobSpec, MemoryRequest},
    step::{NewStep, StepSpec},
};
use gpun_sched::Shortage;

/// Two sockets of two cores. The threads of core N are N and N + 4.
const TWO_SOCKETS: &str = "0,4 1,5 | 2,6 3,7";

/// Returns a node with the cores of `layout`, in which bars separate sockets and spaces separate cores. Each socket is
/// a NUMA node, and `gpus` has that of each GPU.
fn machine(layout: &str, gpus: &[u32]) -> Inventory {
    let mut cpus = Vec::new();
    for (socket, cores) in (0..).zip(layout.split('|')) {
        for (core, threads) in (0..).zip(cores.split_whitespace()) {
            for number in threads.split(',') {
                cpus.push(CpuPlace { socket, numa: Some(socket), core, number: number.parse().unwrap() });
            }
        }
    }
    let layout = CpuLayout::of_machine(&cpus);
    let shape = layout.shape();
    Inventory {
        sockets: shape.sockets,
        cores_per_socket: shape.cores,
        threads_per_core: shape.threads,
        cpu_layout: Some(Box::new(layout)),
        gpus: gpus.iter().map(|numa| Gpu { numa: Some(*numa), ..Gpu::default() }).collect(),
        ..gpu_node(cpus.len() as u32, &[("t", gpus.len() as u32)])
    }
}

fn cluster_of(node: Inventory, unit: CpuUnit) -> Cluster {
    let mut cluster = Cluster::uniform(1, node);
    cluster.configure(|settings| settings.cpu_unit = unit);
    cluster
}

fn alloc_of(cluster: &Cluster, job: JobId) -> Option<&NodeAlloc> {
    cluster.job(job).run.as_ref()?.allocs.first()
}

fn list(numbers: impl Iterator<Item = u32>) -> String {
    numbers.map(|number| number.to_string()).collect::<Vec<_>>().join(",")
}

/// Describes what a job has as `CPUS` or `CPUS/GPUS`, or as `-` if it waits.
fn describe(cluster: &Cluster, job: JobId) -> String {
    let Some(alloc) = alloc_of(cluster, job) else { return "-".to_owned() };
    match alloc.gres.first() {
        Some(gpus) => format!("{}/{}", list(alloc.cpus.iter()), list(gpus.indexes.iter())),
        None => list(alloc.cpus.iter()),
    }
}

/// Submits a job and runs a plan.
fn start(cluster: &mut Cluster, spec: JobSpec) -> JobId {
    let job = cluster.submit(spec);
    cluster.run_plan();
    job
}

fn job_with(cpus: u32, gpus: u32) -> JobSpec {
    if gpus == 0 { task_job(cpus, 60) } else { with_gpus(task_job(cpus, 60), None, gpus) }
}

#[test]
fn jobs_get_whole_cores_or_sockets_where_the_site_says_so() {
    use CpuUnit::{Core, Socket, Thread};
    // Columns: the machine, the unit, the CPUs that each job asks for, and those that each gets.
    let rows: [(&str, CpuUnit, &[u32], &str); 9] = [
        (TWO_SOCKETS, Thread, &[2, 3, 1, 2], "0,4 2,3,6 1 5,7"),
        (TWO_SOCKETS, Core, &[1, 3, 2, 1], "0,4 2,3,6,7 1,5 -"),
        (TWO_SOCKETS, Socket, &[1, 1, 1], "0,1,4,5 2,3,6,7 -"),
        (TWO_SOCKETS, Socket, &[5], "0,1,2,3,4,5,6,7"),
        ("0,1 2,3", Core, &[1, 1, 1], "0,1 2,3 -"),
        ("0 2 | 1 3", Thread, &[2, 2], "0,2 1,3"),
        // Cores of two sizes.
        ("0,1 2,3 4", Core, &[1, 1, 2, 1], "4 0,1 2,3 -"),
        // CPU 4 is offline, so CPU 5 is the controller's number 4.
        ("0,3 1 2,5", Core, &[2, 2, 1], "0,3 2,4 1"),
        ("0 1 2 | 3 4", Socket, &[1, 1, 1], "0,1,2 3,4 -"),
    ];
    for (layout, unit, requests, expected) in rows {
        // The result is the same whether the jobs start in one plan or in one each.
        for plans_each in [false, true] {
            let mut cluster = cluster_of(machine(layout, &[]), unit);
            let mut jobs = Vec::new();
            for &cpus in requests {
                jobs.push(cluster.submit(task_job(cpus, 60)));
                if plans_each {
                    cluster.run_plan();
                }
            }
            cluster.run_plan();
            let found: Vec<String> = jobs.iter().map(|job| describe(&cluster, *job)).collect();
            assert_eq!(found.join(" "), expected, "{layout} {unit:?}");
        }
    }
}

#[test]
fn a_node_without_a_layout_is_divided_by_its_shape() {
    let mut cluster = cluster_of(Inventory { cpu_layout: None, ..machine(TWO_SOCKETS, &[]) }, CpuUnit::Core);
    let job = start(&mut cluster, task_job(3, 60));
    assert_eq!(describe(&cluster, job), "0,1,2,3");
}

#[test]
fn a_layout_that_does_not_match_its_node_is_dropped() {
    let mut cluster = cluster_of(Inventory { cpus: 3, ..machine(TWO_SOCKETS, &[]) }, CpuUnit::Core);
    let job = start(&mut cluster, task_job(2, 60));
    assert_eq!(describe(&cluster, job), "0,1");
}

#[test]
fn an_owners_cap_holds_with_whole_cores() {
    let policy = LendingPolicy { cpus: Some(5), ..LendingPolicy::default() };
    let mut cluster = cluster_of(policy.offered(&machine(TWO_SOCKETS, &[]), None), CpuUnit::Core);
    let jobs = [2, 3].map(|cpus| start(&mut cluster, task_job(cpus, 60)));
    assert_eq!(jobs.map(|job| describe(&cluster, job)), ["0,4", "1,2,3"]);
}

#[test]
fn memory_per_cpu_counts_all_threads_of_a_core() {
    let mut cluster = cluster_of(machine(TWO_SOCKETS, &[]), CpuUnit::Core);
    let spec = JobSpec { memory: MemoryRequest::PerCpu(MemoryMib(3)), ..task_job(1, 60) };
    let first = start(&mut cluster, spec);
    assert_eq!(alloc_of(&cluster, first).unwrap().memory, MemoryMib(6));
    // Two MiB are left, which would do for one thread of this job.
    let second = start(&mut cluster, JobSpec { memory: MemoryRequest::PerCpu(MemoryMib(2)), ..task_job(1, 60) });
    assert_eq!(describe(&cluster, second), "-");
}

#[test]
fn cpus_are_on_the_socket_of_the_jobs_gpus() {
    // Columns: the socket of each GPU, the CPUs and GPUs that each job asks for, and what each gets.
    let rows: [(&[u32], &[(u32, u32)], &str); 5] = [
        (&[1, 1], &[(2, 1), (2, 1)], "2,6/0 3,7/1"),
        (&[1], &[(6, 1)], "0,2,3,4,6,7/0"),
        (&[0, 1], &[(4, 2)], "0,2,4,6/0,1"),
        (&[0, 1], &[(4, 0), (2, 1), (2, 1)], "0,1,4,5 2,6/1 3,7/0"),
        (&[0, 1, 1], &[(2, 2)], "2,6/1,2"),
    ];
    for (gpus, requests, expected) in rows {
        for unit in [CpuUnit::Thread, CpuUnit::Core] {
            let mut cluster = cluster_of(machine(TWO_SOCKETS, gpus), unit);
            let jobs: Vec<JobId> = requests.iter().map(|&(cpus, gpus)| cluster.submit(job_with(cpus, gpus))).collect();
            cluster.run_plan();
            let found: Vec<String> = jobs.iter().map(|job| describe(&cluster, *job)).collect();
            assert_eq!(found.join(" "), expected, "{gpus:?} {unit:?}");
        }
    }
}

#[test]
fn the_cores_of_a_job_from_before_an_upgrade_are_not_shared() {
    let node = machine(TWO_SOCKETS, &[]);
    let mut cluster = Cluster::uniform(1, Inventory { cpu_layout: None, ..node.clone() });
    let old = start(&mut cluster, task_job(3, 600));
    assert_eq!(describe(&cluster, old), "0,1,2");
    cluster.launch(old);
    cluster.register_node("n1", node);
    cluster.configure(|settings| settings.cpu_unit = CpuUnit::Core);

    let jobs = [1, 1].map(|cpus| start(&mut cluster, task_job(cpus, 60)));
    assert_eq!(jobs.map(|job| describe(&cluster, job)), ["3,7", "-"]);
    cluster.cancel(jobs[1]);
    let whole_node = cluster.submit(task_job(8, 60));
    let verdict = cluster.verdict(whole_node);
    assert_eq!((verdict.reason, verdict.start_estimate), (Reason::Resources, Some(START.plus_s(600))));
}

#[test]
fn a_job_that_holds_parts_of_cores_can_be_preempted_and_keeps_them_to_itself() {
    let high = Partition { priority_tier: Some(2), ..Partition::all_nodes("high") };
    let low = Partition { priority_tier: Some(1), rank: 1, ..partition("low", &[]) };
    let node = Inventory { memory: MemoryMib(100), ..machine(TWO_SOCKETS, &[]) };
    let rules = PreemptRules { by: PreemptType::Partition, mode: PreemptMode::Suspend, exempt_s: 0 };
    for (cpus, expected) in [(8, "0,1,2,3,4,5,6,7"), (2, "0,4")] {
        let nodes = vec![("n1", Inventory { cpu_layout: None, ..node.clone() })];
        let mut cluster = Cluster::new(nodes, vec![high.clone(), low.clone()]);
        // This job holds one thread of each core.
        let old = start(&mut cluster, in_partition("low", task_job(4, 600)));
        cluster.launch(old);
        cluster.register_node("n1", node.clone());
        cluster.configure(|settings| {
            settings.cpu_unit = CpuUnit::Core;
            settings.preempt = Some(rules);
        });
        cluster.advance(10);

        let preemptor = start(&mut cluster, task_job(cpus, 60));
        cluster.run_plan();
        assert_eq!(describe(&cluster, preemptor), expected);
        let later = start(&mut cluster, in_partition("low", task_job(2, 60)));
        assert_eq!(describe(&cluster, later), "-");
    }
}

#[test]
fn a_node_is_drained_if_a_running_jobs_cpu_gets_another_number() {
    // The job has the kernel's CPUs 0 and 4. Columns: the node's new cores, its boot, and whether it is drained.
    let rows = [
        ("0,4", START, false),
        ("0,4 1,5", START, true),
        ("0,4 1,5", START.plus_s(5), false),
        (TWO_SOCKETS, START, true),
        ("0,4 2,6", START, false),
        ("0 1", START, false),
    ];
    for (layout, boot_time, expected) in rows {
        let mut cluster = cluster_of(machine("0,4", &[]), CpuUnit::Thread);
        let job = start(&mut cluster, task_job(2, 600));
        cluster.launch(job);
        cluster.register_node("n1", Inventory { boot_time, ..machine(layout, &[]) });
        assert_eq!(cluster.state.node_named("n1").unwrap().is_drained(), expected, "{layout} {boot_time:?}");
    }
}

#[test]
fn the_surplus_of_a_backfilled_job_delays_no_reserved_start() {
    let mut cluster = cluster_of(machine("0,1 2,3 4", &[]), CpuUnit::Core);
    start(&mut cluster, task_job(3, 100));
    start(&mut cluster, task_job(4, 100));
    // The node has a CPU beside the reserved four, but the only free core has two.
    let long = start(&mut cluster, task_job(1, 1000));
    assert_eq!(describe(&cluster, long), "-");
}

#[test]
fn an_exact_step_gets_a_core_or_one_thread_of_each() {
    let one_thread = Layout { threads_per_core: Some(1), ..Layout::default() };
    for (spec, expected) in [(task_job(4, 60), "0,4"), (JobSpec { layout: one_thread, ..task_job(2, 60) }, "0,1")] {
        let mut cluster = cluster_of(machine(TWO_SOCKETS, &[]), CpuUnit::Thread);
        let job = start(&mut cluster, spec);
        assert_eq!(describe(&cluster, job), "0,1,4,5");
        cluster.launch(job);
        let spec = StepSpec { ntasks: Some(2), exact: true, ..StepSpec::default() };
        let new = NewStep { job, request: RequestId([9; 16]), spec, token: Digest([9; 32]) };
        let who = Identity { uid: cluster.uid, gid: 1000 };
        assert!(matches!(cluster.apply_ok(Command::CreateStep { who, new: Box::new(new) }), Outcome::StepMade { .. }));
        let step = cluster.state.steps_of(job).next().unwrap();
        assert_eq!(list(step.allocs[0].cpus.iter()), expected);
    }
}

/// Returns a node of eight CPUs, of which the partition `cpu` may hold four. The partition `gpu` has no limit.
fn cluster_with_limit() -> Cluster {
    let limited = Partition { max_cpus_per_node: Some(4), ..Partition::all_nodes("cpu") };
    Cluster::new(vec![("n1", cpu_node(8))], vec![limited, Partition { rank: 1, ..partition("gpu", &[]) }])
}

#[test]
fn a_partition_holds_no_more_cpus_of_a_node_than_it_may() {
    let mut cluster = cluster_with_limit();
    let first = cluster.submit(task_job(3, 100));
    let second = cluster.submit(task_job(2, 100));
    let other = cluster.submit(in_partition("gpu", task_job(3, 1000)));
    assert_eq!(placed_jobs(&cluster.run_plan()), [first, other]);

    let plan = cluster.plan();
    let verdict = cluster.verdict(second);
    assert_eq!((verdict.reason, verdict.start_estimate), (Reason::Resources, Some(START.plus_s(100))));
    let why = gpun_sched::why(&cluster.state, &plan, second).unwrap();
    assert_eq!(why.nodes_fitting, 1, "one of its two tasks fits");

    let third = cluster.submit(JobSpec { cpus_per_task: Some(2), ..task_job(1, 100) });
    let why = gpun_sched::why(&cluster.state, &cluster.plan(), third).unwrap();
    assert_eq!(why.shortages[0].0, Shortage::PartitionCpus);

    cluster.launch(first);
    cluster.end(first);
    assert_eq!(placed_jobs(&cluster.run_plan()), [second, third]);
}

#[test]
fn backfill_leaves_a_reserved_start_its_part_of_the_limit() {
    let mut cluster = cluster_with_limit();
    start(&mut cluster, task_job(3, 100));
    start(&mut cluster, task_job(4, 100));
    cluster.submit(task_job(1, 1000));
    let short = cluster.submit(task_job(1, 50));
    assert_eq!(placed_jobs(&cluster.run_plan()), [short]);
}

#[test]
fn a_placement_beyond_the_limit_is_refused() {
    let mut cluster = Cluster::new(vec![("n1", cpu_node(8))], vec![Partition::all_nodes("cpu")]);
    cluster.submit(task_job(3, 100));
    cluster.submit(task_job(3, 100));
    let mut plan = cluster.plan();
    let settings = Box::new(cluster.state.settings().clone());
    let partitions = vec![Partition { max_cpus_per_node: Some(4), ..Partition::all_nodes("cpu") }];
    cluster.apply_ok(Command::Configure { settings, partitions });
    let outcomes: Vec<Outcome> = plan.take_commands().into_iter().map(|command| cluster.apply(command)).collect();
    assert!(!matches!(outcomes[0], Outcome::Refused(_)) && matches!(outcomes[1], Outcome::Refused(_)), "{outcomes:?}");
}

#[test]
fn nothing_is_preempted_for_a_job_that_the_limit_holds_back() {
    let high = Partition { max_cpus_per_node: Some(4), priority_tier: Some(2), ..Partition::all_nodes("high") };
    let low = Partition { priority_tier: Some(1), rank: 1, ..partition("low", &[]) };
    for (held, victims) in [(2, 1), (4, 0)] {
        let mut cluster = Cluster::new(vec![("n1", cpu_node(8))], vec![high.clone(), low.clone()]);
        let rules = PreemptRules { by: PreemptType::Partition, mode: PreemptMode::Cancel, exempt_s: 0 };
        cluster.configure(|settings| settings.preempt = Some(rules));
        for spec in [task_job(held, 100), in_partition("low", task_job(8 - held, 100))] {
            let job = start(&mut cluster, spec);
            cluster.launch(job);
        }
        cluster.advance(10);
        cluster.submit(task_job(2, 100));
        assert_eq!(cluster.run_plan().preemptions.len(), victims, "{held} CPUs are held");
    }
}
