//! Tests requests with extreme numbers, as a raw API caller may send them. Each is answered, and no plan exceeds its
//! budget.

use crate::build::*;
use gpun_core::{
    Command, Digest, MemoryMib, Outcome, RequestId, TimeLimit, TimeMs,
    bounds::{check_spec, check_step},
    command::{Act, Identity, JobChange, JobRef},
    layout::Layout,
    node::{GresInventory, Inventory},
    spec::{GresRequest, JobSpec, MemoryRequest},
    step::{NewStep, StepSpec},
};
use gpun_sched::PlanLimits;
use proptest::prelude::*;

const USER: Identity = Identity { uid: 1000, gid: 1000 };

fn gpu(count: u32) -> GresRequest {
    GresRequest { name: "gpu".to_owned(), kind: None, count, bare: false }
}

#[test]
fn no_gpu_for_each_task_is_no_endless_search() {
    let mut cluster = Cluster::of(1, gpus(4, &[("a", 1)]));
    cluster.submit(with_gpus(tasks(1, 60), None, 1));
    cluster.run_plan();
    for per_task in [vec![gpu(0)], vec![gpu(0), gpu(1)], vec![]] {
        let spec = JobSpec { gres_total: vec![gpu(1)], gres_per_task: per_task, ..tasks(1, 60) };
        cluster.submit(JobSpec { ntasks: None, overcommit: true, ..spec.clone() });
        cluster.submit(spec);
    }
    let plan = cluster.plan();
    assert!(plan.placements.is_empty() && plan.tests < 1000, "{plan:?}");
}

#[test]
fn who_takes_too_much_work_keeps_nobody_waiting() {
    let mut cluster = Cluster::of(200, gpus(4, &[("a", 2)]));
    let greedy = cluster.submit(JobSpec { gres_total: vec![gpu(399)], nodes_min: Some(2), ..tasks(400, 60) });
    let next = cluster.submit(tasks(1, 60));
    let limits = PlanLimits { job_tests_max: 150, ..PlanLimits::default() };
    let plan = gpun_sched::plan(&cluster.state, cluster.now, &limits);
    assert_eq!(plan.costly, [greedy]);
    assert_eq!(plan.placements.iter().map(|placement| placement.job).collect::<Vec<_>>(), [next]);
    let waiting = cluster.state.job(greedy).expect("it waits");
    assert!(plan.verdict(&cluster.state, waiting).expect("a verdict").costly);
    // Left out, it costs nothing; with enough work it starts.
    let aside = [greedy].into();
    let plan = gpun_sched::plan_watched(&cluster.state, cluster.now, &limits, &aside, &mut |_| true);
    assert!(plan.costly.is_empty() && plan.placements.len() == 1);
    assert_eq!(cluster.plan().placements.len(), 2);
    // A user's jobs together have a budget too.
    let limits = PlanLimits { user_tests_max: 0, ..limits };
    assert!(gpun_sched::plan(&cluster.state, cluster.now, &limits).placements.is_empty());
}

fn number() -> impl Strategy<Value = u32> {
    prop_oneof![6 => 0..9_u32, 1 => Just(65_536), 1 => Just(1 << 24), 1 => Just((1 << 24) + 1), 1 => u32::MAX - 1..=u32::MAX]
}

fn maybe() -> impl Strategy<Value = Option<u32>> {
    prop_oneof![2 => Just(None), 1 => number().prop_map(Some)]
}

fn gres() -> impl Strategy<Value = Vec<GresRequest>> {
    let name = prop_oneof![3 => Just("gpu"), 1 => Just("net")];
    let one = (name, prop_oneof![Just(None), Just(Some("a"))], number()).prop_map(|(name, kind, count)| GresRequest {
        name: name.to_owned(),
        kind: kind.map(str::to_owned),
        count,
        bare: false,
    });
    prop_oneof![2 => Just(Vec::new()), 1 => prop::collection::vec(one, 1..4)]
}

fn moment() -> impl Strategy<Value = Option<TimeMs>> {
    prop_oneof![4 => Just(None), 1 => any::<u64>().prop_map(|ms| Some(TimeMs(ms))), 1 => Just(Some(TimeMs(u64::MAX)))]
}

fn memory() -> impl Strategy<Value = MemoryRequest> {
    let mib = || prop_oneof![0..9_u64, any::<u64>(), Just(u64::MAX)].prop_map(MemoryMib);
    prop_oneof![
        2 => Just(MemoryRequest::Default),
        1 => mib().prop_map(MemoryRequest::PerNode),
        1 => mib().prop_map(MemoryRequest::PerCpu),
        1 => mib().prop_map(MemoryRequest::PerGpu),
    ]
}

prop_compose! {
    fn spec()(
        numbers in prop::collection::vec(maybe(), 13),
        gres in (gres(), gres(), gres(), gres()),
        memory in memory(),
        times in (moment(), moment(), prop_oneof![Just(TimeLimit::Infinite), any::<u64>().prop_map(TimeLimit::Seconds)]),
        flags in prop::collection::vec(prop::bool::weighted(0.2), 4),
        sets in prop::collection::vec(prop::collection::vec(Just("x".to_owned()), 0..3), 0..3),
    ) -> JobSpec {
        JobSpec {
            nodes_min: numbers[0],
            nodes_max: numbers[1],
            ntasks: numbers[2],
            ntasks_per_node: numbers[3],
            cpus_per_task: numbers[4],
            mincpus: numbers[5],
            cpus_per_gpu: numbers[6],
            ntasks_per_gpu: numbers[7],
            layout: Layout {
                sockets_per_node: numbers[8],
                cores_per_socket: numbers[9],
                threads_per_core: numbers[10],
                ntasks_per_socket: numbers[11],
                ntasks_per_core: numbers[12],
            },
            gres: gres.0,
            gres_total: gres.1,
            gres_per_task: gres.2,
            gres_per_socket: gres.3,
            memory,
            begin: times.0,
            deadline: times.1,
            time_limit: Some(times.2),
            exclusive: flags[0],
            contiguous: flags[1],
            overcommit: flags[2],
            spread: flags[3],
            features_same: !sets.is_empty(),
            feature_sets: sets,
            ..JobSpec::default()
        }
    }
}

prop_compose! {
    fn change()(numbers in prop::collection::vec(maybe(), 7), gres in gres(), per_task in gres(), end in moment()) -> JobChange {
        JobChange {
            nodes_min: numbers[0],
            nodes_max: numbers[1],
            ntasks: numbers[2],
            cpus_per_task: numbers[3],
            mincpus: numbers[4],
            ntasks_per_node: numbers[5],
            cpus: numbers[6],
            gres: Some(gres).filter(|gres| !gres.is_empty()),
            gres_per_task: Some(per_task).filter(|gres| !gres.is_empty()),
            end_time: end,
            ..JobChange::default()
        }
    }
}

prop_compose! {
    fn step()(numbers in prop::collection::vec(maybe(), 3), flags in prop::collection::vec(any::<bool>(), 3)) -> StepSpec {
        StepSpec {
            ntasks: numbers[0],
            cpus_per_task: numbers[1],
            nodes: numbers[2],
            exact: flags[0],
            overlap: flags[1],
            overcommit: flags[2],
            ..StepSpec::default()
        }
    }
}

fn node() -> Inventory {
    let net = GresInventory { name: "net".to_owned(), kind: None, count: u32::MAX, files: Vec::new() };
    let mut node = gpus(4, &[("a", 2), ("b", 1)]);
    node.gres.push(net);
    node.features = vec!["x".to_owned()];
    node
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn everything_is_answered_within_a_bound(
        jobs in prop::collection::vec((spec(), change(), step()), 1..10),
        seconds in 0..100_u64,
    ) {
        let limits = PlanLimits { job_tests_max: 20_000, user_tests_max: 100_000, ..PlanLimits::default() };
        let mut cluster = Cluster::of(12, node());
        for (spec, change, step) in jobs {
            // As the controller does for whoever calls it.
            if check_spec(&spec).is_err() {
                continue;
            }
            let Outcome::Submitted { job } = cluster.try_submit(spec) else { continue };
            let act = Act::UpdateJob { jobs: JobRef { job, tasks: None, component: None }, change: Box::new(change) };
            cluster.apply(Command::Act { who: USER, act });
            let plan = gpun_sched::plan(&cluster.state, cluster.now, &limits);
            // The last test may be one too many, and a copy of all levels counts at once.
            prop_assert!(plan.tests <= limits.user_tests_max + limits.job_tests_max + 1000, "{}", plan.tests);
            for placement in plan.placements {
                cluster.apply(Command::Place(placement));
            }
            if check_step(&step).is_ok() {
                let new = NewStep { job, request: RequestId([7; 16]), spec: step, token: Digest([0; 32]) };
                cluster.apply(Command::CreateStep { who: USER, new: Box::new(new) });
            }
            cluster.pass(seconds);
        }
    }
}
