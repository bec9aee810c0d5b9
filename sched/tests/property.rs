//! Tests random clusters and queues: the state accepts every placement of a plan, and a job that is backfilled delays
//! no waiting job.

use crate::build::*;
use gpun_core::{
    Command, MemoryMib, Outcome, TimeLimit,
    command::NodeChange,
    gpu::Gpu,
    job::Reason,
    node::{GresInventory, Inventory},
    partition::Partition,
    spec::{GresRequest, JobSpec, MemoryRequest},
};
use gpun_sched::{Plan, PlanLimits};
use proptest::prelude::*;

pub(crate) const NODES: &[&str] = &["n1", "n2", "n3", "n10", "n11"];

prop_compose! {
    /// Generates a node with GPUs of the kinds `a` and `b`. Only discovered GPUs have memory, links and faults.
    fn inventory()(
        cpu_count in 1..9_u32,
        a_count in 0..3_u32,
        b_count in 0..3_u32,
        weight in 0..3_u32,
        has_feature in any::<bool>(),
        (is_discovered, shards, faulty) in (any::<bool>(), optional(1..7_u32), optional(0..4_u32)),
    ) -> Inventory {
        let mut node = gpu_node(cpu_count, &[("a", a_count), ("b", b_count)]);
        node.weight = weight;
        if let Some(count) = shards {
            node.gres.push(GresInventory { name: "shard".to_owned(), kind: None, count, files: Vec::new() });
        }
        if has_feature {
            node.features.push("x".to_owned());
        }
        if is_discovered {
            for position in 0..a_count + b_count {
                node.gpus.push(Gpu {
                    memory: Some(MemoryMib(if position < a_count { 20 } else { 10 })),
                    link: Some(position % 2),
                    fault: (faulty == Some(position)).then(String::new),
                    ..Gpu::default()
                });
            }
        }
        node
    }
}

fn gres_requests() -> impl Strategy<Value = Vec<GresRequest>> {
    let kind = prop_oneof![Just(None), Just(Some("a")), Just(Some("b"))];
    let gpu = (kind, 1..3_u32).prop_map(|(kind, count)| gres_request("gpu", kind, count));
    let shards = (1..3_u32).prop_map(|count| vec![gres_request("shard", None, count)]);
    prop_oneof![3 => Just(Vec::new()), 1 => prop::collection::vec(gpu, 1..3), 1 => shards]
}

fn memory_request() -> impl Strategy<Value = MemoryRequest> {
    prop_oneof![
        4 => Just(MemoryRequest::Default),
        1 => (0..6_u64).prop_map(|mib| MemoryRequest::PerNode(MemoryMib(mib))),
        1 => (0..3_u64).prop_map(|mib| MemoryRequest::PerCpu(MemoryMib(mib))),
    ]
}

pub(crate) fn optional<T: Clone + std::fmt::Debug>(some: impl Strategy<Value = T>) -> impl Strategy<Value = Option<T>> {
    prop_oneof![3 => Just(None), 1 => some.prop_map(Some)]
}

/// Generates mostly no names, and sometimes up to two of `choices`.
pub(crate) fn names(choices: &'static [&'static str]) -> impl Strategy<Value = Vec<String>> {
    let chosen = prop::sample::subsequence(choices, 0..=choices.len().min(2));
    prop_oneof![4 => Just(Vec::new()), 1 => chosen.prop_map(|names| strings(&names))]
}

pub(crate) fn rarely_true() -> impl Strategy<Value = bool> {
    prop::bool::weighted(0.1)
}

prop_compose! {
    fn job()(
        (nodes_min, node_range_len, ntasks, ntasks_per_node, cpus_per_task) in
            (optional(1..4_u32), optional(1..4_u32), optional(1..12_u32), optional(1..4_u32), optional(1..4_u32)),
        (memory, gres, features, node_list, exclude) in
            (memory_request(), gres_requests(), names(&["x"]), names(NODES), names(NODES)),
        (exclusive, contiguous, overcommit) in (rarely_true(), rarely_true(), rarely_true()),
        time in prop_oneof![5 => (1..500_u64).prop_map(TimeLimit::Seconds), 1 => Just(TimeLimit::Infinite)],
        partitions in names(&["all", "half"]),
        priority in 1..4_u32,
        vram in optional(5..25_u64),
        array_shape in optional((1..6_u32, optional(1..3_u32))),
    ) -> JobSpec {
        let spec = JobSpec {
            partitions,
            time_limit: Some(time),
            nodes_min,
            nodes_max: node_range_len.map(|len| nodes_min.unwrap_or(1) + len - 1),
            ntasks,
            ntasks_per_node,
            cpus_per_task,
            memory,
            vram: if gres.is_empty() { None } else { vram.map(MemoryMib) },
            gres,
            features,
            node_list,
            exclude,
            exclusive,
            contiguous,
            overcommit,
            priority: Some(priority),
            ..JobSpec::default()
        };
        match array_shape {
            Some((last_task, max_running)) => as_array(spec, 0, last_task, max_running),
            None => spec,
        }
    }
}

prop_compose! {
    /// Generates a cluster with the partition `all`, and the partition `half` on three of its nodes.
    fn cluster()(
        inventories in prop::collection::vec(inventory(), NODES.len()),
        all_tier in optional(1..3_u32),
        half_tier in optional(1..3_u32),
    ) -> Cluster {
        let all = Partition { priority_tier: all_tier, ..Partition::all_nodes("all") };
        let half =
            Partition { priority_tier: half_tier, max_nodes: Some(3), ..partition("half", &["n1", "n10", "n3"]) };
        Cluster::new(NODES.iter().copied().zip(inventories).collect(), vec![all, half])
    }
}

/// Generates one round: the jobs to submit, the seconds that pass, and the index of a node to drain.
fn wave() -> impl Strategy<Value = (Vec<JobSpec>, u64, Option<usize>)> {
    (prop::collection::vec(job(), 1..12), 0..200_u64, optional(0..NODES.len()))
}

/// Plans again after the placements of `plan` were applied, and checks that they have delayed no waiting job.
fn check_no_job_is_delayed(cluster: &Cluster, plan: &Plan, limits: &PlanLimits) -> Result<(), TestCaseError> {
    let next_plan = gpun_sched::plan(&cluster.state, cluster.now, limits);
    for (job, before) in &plan.verdicts {
        let Some(waiting) = cluster.state.job(*job) else { continue };
        let Some(start) = before.start_estimate else { continue };
        if before.reason != Reason::Resources {
            continue;
        }
        let Some(after) = next_plan.verdict(&cluster.state, waiting) else {
            prop_assert!(waiting.array.is_some(), "job {} waits and starts in one plan", job);
            continue;
        };
        // If several jobs wait, the starts of the earlier ones may move, and with them those of the later ones.
        if plan.blocked.len() == 1 && next_plan.blocked.len() == 1 && limits.reservations_max == 1 {
            let is_on_time = after.start_estimate.is_some_and(|new_start| new_start <= start);
            prop_assert!(is_on_time, "job {job}: {before:?}, then {after:?}");
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_placement_is_taken(
        mut cluster in cluster(),
        waves in prop::collection::vec(wave(), 1..4),
        reservations_max in 1..4_usize,
        placements_max in 1..20_usize,
    ) {
        let limits = PlanLimits { placements_max, reservations_max, ..PlanLimits::default() };
        for (jobs, seconds, drained) in waves {
            for job in jobs {
                // Jobs that the cluster cannot take are refused, which another test covers.
                let _ = cluster.try_submit(job);
            }
            if let Some(node) = drained {
                cluster.update_node(NODES[node], NodeChange::Drain { reason: String::new() });
            }
            cluster.advance(seconds);

            let plan = gpun_sched::plan(&cluster.state, cluster.now, &limits);
            let repeated = gpun_sched::plan(&cluster.state, cluster.now, &limits);
            prop_assert!(plan == repeated, "the same state must result in the same plan");
            for placement in &plan.placements {
                let outcome = cluster.apply(Command::Place(placement.clone()));
                prop_assert_eq!(outcome, Outcome::Done { count: 1 }, "{:?}", placement);
            }
            if !plan.unfinished {
                check_no_job_is_delayed(&cluster, &plan, &limits)?;
            }
        }
    }
}
