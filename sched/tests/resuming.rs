//! Tests on which GPUs and with which size a saved training starts again.

use crate::build::*;
use gpun_core::{
    Command, JobId, Outcome,
    checkpoint::CheckpointOptions,
    command::{EndKind, JobEvent, NodeChange},
    cuda::CudaVersion,
    gpu::{Gpu, Vendor},
    job::Reason,
    node::Inventory,
    spec::JobSpec,
    training::{FitNeeds, PartTraining, TrainingSave},
};
use gpun_sched::Shortage;

fn gpu(major: u32, capability: u32) -> Gpu {
    Gpu { cuda: Some(CudaVersion { major, minor: 0 }), capability: Some(capability), ..Gpu::default() }
}

fn node(gpu: Gpu, count: u32) -> Inventory {
    let gpus = vec![gpu; count as usize];
    Inventory { saves_trainings: true, resumes_trainings: true, gpus, ..gpu_node(4, &[("any", count)]) }
}

/// Returns a training with 1 to `nodes` nodes, and 1 to `gpus` GPUs on each.
fn training(nodes: u32, gpus: u32) -> JobSpec {
    let checkpoint = Some(CheckpointOptions { training: true, ..CheckpointOptions::default() });
    let gpus_min = (gpus > 1).then_some(1);
    with_gpus(JobSpec { checkpoint, nodes_max: Some(nodes), gpus_min, ..JobSpec::default() }, None, gpus)
}

fn ranks(ranks: u32, ranks_on_node: u32, counts: &[u32]) -> FitNeeds {
    FitNeeds { ranks, ranks_on_node, rank_counts: counts.to_vec(), ..FitNeeds::default() }
}

fn save(cluster: &mut Cluster, job: JobId, needs: &FitNeeds) {
    cluster.launch(job);
    let saved = Some(TrainingSave { step: cluster.job(job).attempt.0.into(), ..TrainingSave::default() });
    let part = PartTraining { live_fits: 1, saved, needs: Some(Box::new(needs.clone())), ..PartTraining::default() };
    cluster.report(job, JobEvent::Training(Box::new(part)));
}

/// Sets all nodes down, adds new ones, and plans.
fn replace_nodes(cluster: &mut Cluster, nodes: impl IntoIterator<Item = Inventory>) {
    let names: Vec<String> = cluster.state.nodes().map(|node| node.name.clone()).collect();
    for name in &names {
        cluster.update_node(name, NodeChange::Down { reason: "gone".into() });
    }
    for node in cluster.state.nodes().map(|node| node.id).collect::<Vec<_>>() {
        cluster.apply(Command::NodeLost { node });
    }
    for (number, node) in (names.len() + 1..).zip(nodes) {
        cluster.register_node(&format!("n{number}"), node);
    }
    cluster.advance(600);
    cluster.run_plan();
}

fn nodes_with(gpus: &[u32]) -> impl Iterator<Item = Inventory> {
    gpus.iter().map(|count| node(gpu(12, 80), *count))
}

/// Returns the GPUs that a job has on each of its nodes.
fn size_of(cluster: &Cluster, job: JobId) -> Vec<u64> {
    let allocs = cluster.job(job).run.iter().flat_map(|run| &run.allocs);
    allocs.map(|alloc| alloc.gres.iter().map(|gres| gres.indexes.len()).sum()).collect()
}

fn started(nodes: u32, gpus: u32, gpu: Gpu) -> (Cluster, JobId) {
    let mut cluster = Cluster::uniform(nodes, node(gpu, gpus));
    let job = cluster.submit(training(nodes, gpus));
    cluster.run_plan();
    assert_eq!(size_of(&cluster, job), vec![u64::from(gpus); nodes as usize]);
    (cluster, job)
}

#[test]
fn a_training_resumes_only_on_gpus_that_can_run_it() {
    let unknown = FitNeeds::default();
    let known = FitNeeds { cuda_major: Some(12), capabilities: Some((70, 99)), ..FitNeeds::default() };
    let untrue = FitNeeds { cuda_major: Some(99), capabilities: Some((500, 0)), ..FitNeeds::default() };
    let rows = [
        (&unknown, gpu(12, 90), false),
        (&unknown, gpu(13, 75), false),
        (&unknown, gpu(13, 80), true),
        (&unknown, gpu(14, 120), true),
        (&unknown, Gpu::default(), true),
        (&unknown, Gpu { vendor: Vendor::Amd, ..Gpu::default() }, false),
        (&known, gpu(12, 70), true),
        (&known, gpu(11, 70), false),
        (&known, gpu(12, 61), false),
        (&known, gpu(13, 120), false),
        (&untrue, gpu(13, 90), true),
    ];
    for (needs, next, starts) in rows {
        let (mut cluster, job) = started(1, 1, gpu(13, 90));
        save(&mut cluster, job, needs);
        replace_nodes(&mut cluster, [node(next.clone(), 1)]);
        assert_eq!(size_of(&cluster, job) == [1], starts, "{needs:?} {next:?}");
        if !starts {
            let why = gpun_sched::why(&cluster.state, &cluster.plan(), job).unwrap();
            assert!(why.shortages.iter().any(|(shortage, _)| matches!(shortage, Shortage::UnsupportedGpus(_))));
        }
    }
}

#[test]
fn a_training_may_return_to_older_gpus_on_which_it_has_saved() {
    let (mut cluster, job) = started(1, 1, gpu(12, 70));
    for next in [gpu(13, 90), gpu(12, 70)] {
        save(&mut cluster, job, &FitNeeds::default());
        replace_nodes(&mut cluster, [node(next, 1)]);
        assert_eq!(size_of(&cluster, job), [1]);
    }
    assert_eq!(cluster.job(job).attempt.0, 3);
}

#[test]
fn a_job_that_takes_over_a_training_has_its_conditions_unless_it_overrules_them() {
    let rows = [
        (training(1, 4), 13, vec![2]),
        (training(1, 4), 12, vec![]),
        (training(1, 8), 13, vec![2]),
        (on_nodes(training(1, 4), &["n2"]), 12, vec![2]),
        (training(1, 1), 13, vec![1]),
        (JobSpec { gpus_min: Some(3), ..training(1, 4) }, 13, vec![]),
    ];
    for (mut spec, cuda, size) in rows {
        let (mut cluster, first) = started(1, 2, gpu(13, 80));
        save(&mut cluster, first, &ranks(2, 2, &[]));
        cluster.end(first);
        replace_nodes(&mut cluster, [node(gpu(cuda, 80), 4)]);
        spec.take_over_training(cluster.job(first)).unwrap();
        let has_no_size = spec.gpus_min == Some(3);
        let job = cluster.submit(spec);
        cluster.run_plan();
        assert_eq!(size_of(&cluster, job), size);
        assert!(!has_no_size || cluster.verdict(job).reason == Reason::BadConstraints);
    }
}

#[test]
fn a_training_gets_the_largest_free_size_that_its_saves_allow() {
    let powers = [1, 2, 4, 8];
    // Columns: the most nodes and GPUs, the saved fits, the free GPUs of each node, and the job's.
    let rows = [
        (1, 4, vec![], vec![1, 3], vec![3]),
        (2, 4, vec![], vec![4, 3], vec![3, 3]),
        (1, 4, vec![ranks(4, 4, &powers)], vec![1, 3], vec![2]),
        (4, 1, vec![ranks(4, 1, &powers)], vec![1, 1, 1], vec![1, 1]),
        (2, 4, vec![ranks(8, 4, &powers)], vec![3, 4], vec![4]),
        (2, 4, vec![ranks(8, 4, &powers)], vec![3, 3], vec![2, 2]),
        (2, 1, vec![ranks(2, 1, &[])], vec![1], vec![]),
        (2, 1, vec![ranks(2, 1, &[])], vec![1, 1], vec![1, 1]),
        (2, 1, vec![ranks(2, 2, &powers)], vec![1], vec![]),
        (2, 1, vec![ranks(1, 1, &powers)], vec![1, 1], vec![1, 1]),
        (2, 2, vec![ranks(2, 1, &powers)], vec![1, 1, 2], vec![2]),
        (2, 2, vec![ranks(2, 1, &powers)], vec![1, 1], vec![]),
        (1, 4, vec![ranks(4, 4, &[1, 4]), ranks(4, 4, &powers)], vec![2], vec![1]),
        (2, 2, vec![ranks(0, 0, &[0, u32::MAX])], vec![2, 2], vec![2, 2]),
    ];
    for (nodes, gpus, fits, free, size) in rows {
        let (mut cluster, job) = started(nodes, gpus, gpu(12, 80));
        for needs in &fits {
            save(&mut cluster, job, needs);
        }
        replace_nodes(&mut cluster, nodes_with(&free));
        assert_eq!(size_of(&cluster, job), size, "{fits:?} {free:?}");
    }
}

#[test]
fn a_training_grows_again_at_its_next_start() {
    let (mut cluster, job) = started(2, 1, gpu(12, 80));
    for (had, free) in [(2, vec![1]), (1, vec![1, 1])] {
        save(&mut cluster, job, &ranks(had, 1, &[1, 2]));
        replace_nodes(&mut cluster, nodes_with(&free));
        assert_eq!(size_of(&cluster, job).len(), free.len());
    }
}

#[test]
fn memory_is_restored_with_the_gpus_that_the_job_had() {
    for (free, size, is_restored) in [(4, vec![2], true), (1, vec![1], false)] {
        let (mut cluster, job) = started(1, 4, gpu(12, 80));
        replace_nodes(&mut cluster, nodes_with(&[2]));
        cluster.launch(job);
        cluster.end_as(job, EndKind::Released, Some(cluster.checkpoint()));
        replace_nodes(&mut cluster, nodes_with(&[free]));
        assert_eq!(size_of(&cluster, job), size);
        assert_eq!(cluster.job(job).checkpoint.is_some(), is_restored);
    }
}

#[test]
fn a_placement_with_a_size_that_the_save_does_not_allow_is_refused() {
    let (mut cluster, job) = started(2, 1, gpu(12, 80));
    save(&mut cluster, job, &ranks(2, 1, &[]));
    replace_nodes(&mut cluster, nodes_with(&[1]));
    cluster.register_node("last", node(gpu(12, 80), 1));
    let whole = cluster.plan().placements.remove(0);
    let mut half = whole.clone();
    half.allocs.pop();
    assert!(matches!(cluster.apply(Command::Place(half)), Outcome::Refused(_)));
    cluster.apply_ok(Command::Place(whole));
}

#[test]
fn fewer_gpus_are_refused_where_the_rest_of_the_request_could_not_follow() {
    let (mut cluster, _) = started(1, 4, gpu(12, 80));
    let rows = [
        JobSpec { checkpoint: None, ..training(1, 4) },
        JobSpec { exclusive: true, ..training(1, 4) },
        JobSpec { ntasks_per_node: Some(4), ..training(1, 4) },
        JobSpec { gres: Vec::new(), gres_total: training(1, 4).gres, ..training(1, 4) },
    ];
    for spec in rows {
        assert!(format!("{:?}", cluster.try_submit(spec)).contains("--gpus-min"));
    }
}
