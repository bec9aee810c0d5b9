//! Tests where jobs with `--checkpoint=training` start, continue and resume, and when they are preempted.

use crate::build::*;
use gpun_core::{
    IndexSet, JobId, MemoryMib,
    accounting::{PreemptMode, QosChange, QosListChange},
    checkpoint::{Checkpoint, CheckpointOptions},
    command::{Act, EndKind, JobEvent, PartEndReport},
    gpu::{Gpu, GpuModel, GpuUsage, SavedGpus},
    job::{ExitStatus, Usage},
    lending::LendingTerms,
    moves::Course,
    node::Inventory,
    preempt::{PreemptRules, PreemptType},
    spec::JobSpec,
    training::{LeaveAnswer, PartTraining, TrainingSave},
};
use gpun_sched::Shortage;

fn model(name: &str) -> GpuModel {
    GpuModel { name: name.to_owned(), ..GpuModel::default() }
}

/// Returns a node with one GPU of this model and size.
fn node(name: &str, gib: u64) -> Inventory {
    let gpus = vec![Gpu { model: model(name), memory: Some(MemoryMib(gib << 10)), ..Gpu::default() }];
    Inventory { saves_trainings: true, gpus, ..gpu_node(4, &[("any", 1)]) }
}

fn with_training(spec: JobSpec) -> JobSpec {
    JobSpec { checkpoint: Some(CheckpointOptions { training: true, ..CheckpointOptions::default() }), ..spec }
}

fn gpu_job() -> JobSpec {
    with_gpus(task_job(1, 3600), None, 1)
}

/// Returns a job that has used 20 GiB of an `a100` for 100 s, and that its node `n1` has then sent away with a
/// checkpoint of its memory. That node stays taken back.
fn evicted_job(spec: JobSpec, answer: LeaveAnswer) -> (Cluster, JobId) {
    let mut cluster = Cluster::uniform(1, node("a100", 40));
    let job = cluster.submit(with_training(spec));
    cluster.run_plan();
    cluster.launch(job);
    cluster.advance(100);
    cluster.register_node("n1", taken_back(node("a100", 40), IndexSet::new(), None));
    let saved = Some(TrainingSave { step: 1200, fits: 1, ran_s: 98, bytes: 1, took_ms: 1 });
    let gpus = Some(SavedGpus { model: model("a100"), count: 1, memory: None });
    let end = PartEndReport {
        at: cluster.now,
        how: EndKind::Released,
        exit: ExitStatus::default(),
        text: None,
        usage: Usage { gpu: Some(GpuUsage { percent: None, memory: MemoryMib(20 << 10) }), ..Usage::default() },
        drain: None,
        checkpoint: Some(Checkpoint { ran_s: 100, gpus, ..cluster.checkpoint() }),
        ran_ms: None,
        training: Some(Box::new(PartTraining { live_fits: 1, saved, leave: Some(answer), ..PartTraining::default() })),
        script_usage: None,
        delivered: None,
        saved_steps: Vec::new(),
        gpu_history: None,
        cause: None,
        files: Default::default(),
    };
    cluster.report(job, JobEvent::Ended(end));
    (cluster, job)
}

fn shortages(cluster: &Cluster, job: JobId) -> Vec<Shortage> {
    let why = gpun_sched::why(&cluster.state, &cluster.plan(), job).unwrap();
    why.shortages.into_iter().map(|(shortage, _)| shortage).collect()
}

#[test]
fn memory_is_preferred_but_not_waited_for() {
    // `n2` has another model, and `n3` the same. Columns: the training's answer, whether `n3` is in use, the start and
    // the course.
    let rows = [
        (LeaveAnswer::Saved, false, vec!["1=n3:1"], Course::Continues),
        (LeaveAnswer::Saved, true, vec!["1=n2:1"], Course::StartsAgain),
        (LeaveAnswer::Unsaved, true, vec![], Course::Continues),
    ];
    for (answer, is_in_use, starts, course) in rows {
        let (mut cluster, job) = evicted_job(gpu_job(), answer);
        cluster.act(Act::Hold { jobs: job_ref(job), as_user: true });
        cluster.register_node("n2", node("rtx", 24));
        cluster.register_node("n3", node("a100", 40));
        if is_in_use {
            // It ends before the job could repeat the two seconds since its last save.
            cluster.submit(on_nodes(with_gpus(task_job(1, 1), None, 1), &["n3"]));
            cluster.run_plan();
        }
        cluster.act(Act::Release(job_ref(job)));
        let plan = cluster.run_plan();
        assert_eq!(cluster.starts(&plan), starts, "{answer:?} {is_in_use}");
        let moved = cluster.job(job).moved.as_deref().unwrap();
        assert_eq!((moved.course, moved.lost_s), (course, 0), "{answer:?} {is_in_use}");
        assert_eq!(cluster.job(job).checkpoint.is_some(), course == Course::Continues);
    }
}

#[test]
fn a_training_resumes_on_a_gpu_with_the_memory_that_it_has_used_unless_it_names_an_amount() {
    for (vram_gib, gib, starts) in [(None, 20, true), (None, 19, false), (Some(16), 16, true)] {
        let vram = vram_gib.map(|gib: u64| MemoryMib(gib << 10));
        let (mut cluster, job) = evicted_job(JobSpec { vram, ..gpu_job() }, LeaveAnswer::Saved);
        cluster.register_node("n2", node("rtx", gib));
        assert_eq!(placed_jobs(&cluster.run_plan()).contains(&job), starts, "{vram_gib:?} {gib}");
        if !starts {
            assert!(shortages(&cluster, job).contains(&Shortage::UsedGpuMemory(MemoryMib(20 << 10))));
        }
    }
}

#[test]
fn the_job_waits_for_a_node_that_can_save_its_training() {
    let old = Inventory { saves_trainings: false, ..node("rtx", 24) };
    let mut cluster = Cluster::with_nodes(vec![("n1", old), ("n2", node("rtx", 24))]);
    cluster.submit(with_training(gpu_job()));
    let waiting = cluster.submit(with_training(gpu_job()));
    let plan = cluster.run_plan();
    assert_eq!(cluster.starts(&plan), ["1=n2:1"]);
    assert!(shortages(&cluster, waiting).contains(&Shortage::Training));
}

#[test]
fn a_training_on_several_nodes_may_run_into_the_end_of_lending_hours() {
    for (spec, starts) in [(node_job(2, 1, 3600), false), (with_training(node_job(2, 1, 3600)), true)] {
        let terms = Some(Box::new(LendingTerms { closes: Some(START.plus_s(1800)), ..LendingTerms::default() }));
        let mut cluster = Cluster::uniform(2, Inventory { terms, ..node("rtx", 24) });
        let job = cluster.submit(spec);
        assert_eq!(placed_jobs(&cluster.run_plan()).contains(&job), starts);
    }
}

#[test]
fn a_live_training_is_preempted_before_a_job_that_would_lose_its_work() {
    for (live_fits, victim) in [(1, JobId(1)), (0, JobId(2))] {
        let mut cluster = Cluster::uniform(2, node("rtx", 24));
        let rules = PreemptRules { by: PreemptType::Qos, mode: PreemptMode::Checkpoint, exempt_s: 0 };
        cluster.configure(|settings| settings.preempt = Some(rules));
        cluster.add_qos("low", QosChange::default());
        let preempt = QosListChange::Exactly(vec!["low".into()]);
        cluster.add_qos("high", QosChange { preempt, ..QosChange::default() });
        // Neither job can have its memory saved, and the second has started last.
        for training in [true, false] {
            let checkpoint = Some(CheckpointOptions { by_itself: true, training, ..CheckpointOptions::default() });
            let job = cluster.submit(in_qos("low", JobSpec { checkpoint, ..gpu_job() }));
            cluster.run_plan();
            cluster.launch(job);
            cluster.advance(10);
        }
        cluster.report(JobId(1), JobEvent::Training(Box::new(PartTraining { live_fits, ..PartTraining::default() })));
        cluster.submit(in_qos("high", gpu_job()));
        let plan = cluster.run_plan();
        assert_eq!(plan.preemptions[0].victims.iter().map(|(job, ..)| *job).collect::<Vec<_>>(), [victim]);
    }
}
