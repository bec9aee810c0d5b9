//! Tests jobs on GPUs: checkpoints that need a certain driver, GPUs that cannot be saved, shards and faults.

use crate::build::*;
use gpun_core::{
    JobId, TimeLimit,
    checkpoint::{Checkpoint, CheckpointOptions},
    command::{ENTRY_VERSION, Placement},
    desired::desired,
    gpu::{Gpu, GpuModel, SavedGpus},
    job::Hold,
    lending::{LendingTerms, TermsViolation},
    moves::Course,
    node::{GresInventory, Inventory},
    partition::Partition,
    savable::Unsavable,
    spec::{GresRequest, JobSpec},
};

fn model(driver: &str) -> GpuModel {
    GpuModel { name: "A100".to_owned(), device_id: 1, driver: driver.to_owned() }
}

/// Returns the inventory of a node with one GPU, which is divided into two shards.
fn gpu_node(driver: &str) -> Inventory {
    let gres = [("gpu", 1), ("shard", 2)].map(|(name, count)| GresInventory {
        name: name.to_owned(),
        kind: None,
        count,
        files: Vec::new(),
    });
    Inventory { gres: gres.to_vec(), gpus: vec![Gpu { model: model(driver), ..Gpu::default() }], ..cpus(4) }
}

/// Returns a request for one `gpu` or one `shard`.
fn job_with_gres(name: &str) -> JobSpec {
    JobSpec { gres: vec![GresRequest { name: name.to_owned(), kind: None, count: 1, bare: false }], ..tasks(1) }
}

/// The last version of entries under which a checkpoint has a timed wait for its GPUs.
const TIMED_WAITS: u16 = 33;

/// Returns a waiting job that was saved after `ran_s` seconds on driver 595, in a cluster with [`TIMED_WAITS`].
fn saved_job(spec: JobSpec, ran_s: u64) -> (World, JobId) {
    let mut world = World::of_version(TIMED_WAITS);
    world.register("n1", gpu_node("595"));
    let job = world.start_job(spec);
    let gpus = Some(SavedGpus { model: model("595"), count: 1, memory: None });
    world.report("n1", job, 1, released_with(world.now, Checkpoint { ran_s, gpus, ..small_checkpoint() }));
    (world, job)
}

#[test]
fn a_checkpoint_that_no_node_can_take_is_given_up_only_for_a_start_elsewhere() {
    // The only GPU node gets another driver. The job waits at least a minute and at most a day.
    for (ran_s, wait_s) in [(5, 60), (7200, 7200), (1_000_000, 86_400)] {
        let (mut world, job) = saved_job(job_with_gres("gpu"), ran_s);
        world.register("n1", gpu_node("610"));
        assert!(world.try_place(world.placement(job, None, &["n1"])).is_err());
        world.advance(wait_s - 1);
        assert!(!world.state.may_start_over(world.job(job)), "{ran_s}");
        world.advance(1);
        assert!(world.job(job).continues(), "{ran_s}");
        world.place(job, &["n1"]);
        assert!(world.job(job).checkpoint.is_none(), "{ran_s}");
        assert_eq!(world.job(job).moved.as_ref().map(|moved| moved.course), Some(Course::StartsAgain), "{ran_s}");
    }

    // A job that may not start again is held, and keeps its checkpoint.
    let (mut world, job) = saved_job(JobSpec { requeue: Some(false), ..job_with_gres("gpu") }, 100);
    world.register("n1", gpu_node("610"));
    world.advance(100);
    assert_eq!((world.job(job).hold, world.job(job).continues()), (Hold::User, true));
}

#[test]
fn the_wait_begins_anew_when_the_gpus_go_while_the_job_is_in_the_queue() {
    let (mut world, job) = saved_job(job_with_gres("gpu"), 100);

    // After 100 s the GPU is still there, so another wait begins. The driver changes just before that one ends.
    world.advance(100);
    world.advance(99);
    world.register("n1", gpu_node("610"));

    // The job still gets its full 100 s.
    world.advance(1);
    world.advance(99);
    assert!(!world.state.may_start_over(world.job(job)));
    world.advance(1);
    assert!(world.state.may_start_over(world.job(job)));
}

#[test]
fn a_checkpoint_outlasts_the_wait_and_is_kept_for_a_node_that_returns_soon() {
    // The job has 100 s of work to redo. Each row says how long after the end of its wait the owner lends n1 again.
    for (returns_s, may_start_over) in [(Some(100), false), (Some(101), true), (None, true)] {
        let (mut world, job) = saved_job(job_with_gres("gpu"), 100);
        let mut taken_back = taken_back_by(0).taken_back;
        taken_back.as_mut().unwrap().until = returns_s.map(|seconds| world.now.plus_s(100 + seconds));
        world.register("n1", Inventory { taken_back, ..gpu_node("595") });
        world.register("n2", gpu_node("610"));
        world.advance(100);
        assert_eq!(world.state.may_start_over(world.job(job)), may_start_over, "{returns_s:?}");

        world.register("n1", gpu_node("595"));
        assert!(world.try_place(world.placement(job, None, &["n2"])).is_err(), "{returns_s:?}");
        world.place(job, &["n1"]);
        assert_eq!(world.job(job).run.as_ref().unwrap().resumed_s, Some(100), "{returns_s:?}");
    }
}

#[test]
fn after_the_upgrade_only_the_planner_gives_up_a_checkpoint() {
    for (requeue, session) in [(true, false), (false, false), (true, true)] {
        let (mut world, job) = saved_job(JobSpec { requeue: Some(requeue), session, ..job_with_gres("gpu") }, 100);
        world.register("n1", gpu_node("610"));
        let start_over = Placement { starts_over: true, ..world.placement(job, None, &["n1"]) };
        assert!(world.try_place(start_over.clone()).is_err());

        world.version = ENTRY_VERSION;
        world.advance(1000);
        assert_eq!((world.job(job).hold, world.job(job).gpu_wait), (Hold::None, None));
        assert!(world.try_place(world.placement(job, None, &["n1"])).is_err());
        let may_start_over = requeue && !session;
        assert_eq!(world.try_place(start_over).is_ok(), may_start_over);
        assert_eq!(world.job(job).checkpoint.is_none(), may_start_over);
    }
}

#[test]
fn a_gpu_is_given_whole_or_in_shards_and_not_at_all_with_a_fault() {
    for (first, second, both_fit) in [("shard", "shard", true), ("shard", "gpu", false), ("gpu", "shard", false)] {
        let mut world = World::new();
        world.register("n1", gpu_node("595"));
        let [first_job, second_job] = [first, second].map(|name| world.submit(job_with_gres(name)));
        world.place(first_job, &["n1"]);
        assert_eq!(world.try_place(world.placement(second_job, None, &["n1"])).is_ok(), both_fit, "{first} {second}");
    }

    for name in ["gpu", "shard"] {
        let mut world = World::new();
        let mut faulty = gpu_node("595");
        faulty.gpus[0].fault = Some("XID 79".to_owned());
        world.register("n1", faulty);
        let job = world.submit(job_with_gres(name));
        assert!(world.try_place(world.placement(job, None, &["n1"])).is_err(), "{name}");
    }
}

#[test]
fn hours_periodic_checkpoints_and_sleep_agree_on_what_can_be_saved() {
    let off = Some(CheckpointOptions { by_itself: true, ..CheckpointOptions::default() });
    let two_nodes = JobSpec { nodes_min: Some(2), ..tasks(2) };
    // Each row has the partition's checkpoint options, the request, and the reason why the job cannot be saved.
    let rows = [
        (None, tasks(1), None),
        (None, JobSpec { checkpoint: off, ..tasks(1) }, Some(Unsavable::TurnedOff)),
        (off, tasks(1), Some(Unsavable::TurnedOff)),
        (off, JobSpec { checkpoint: Some(CheckpointOptions::default()), ..tasks(1) }, None),
        (None, two_nodes, Some(Unsavable::SeveralNodes)),
        (None, job_with_gres("gpu"), Some(Unsavable::Gpu)),
    ];
    for (checkpoint, spec, why) in rows {
        let mut lent = Inventory { lab: Some("lab".into()), ..gpu_node("595") };
        lent.gpus[0].unsaved = Some("not proven".into());
        let mut world = World::new();
        world.configure(settings(), vec![Partition { checkpoint, ..Partition::all_nodes("batch") }]);
        let node_id = world.register("n1", lent.clone());
        world.register("n2", lent.clone());
        let nodes = &["n1", "n2"][..spec.nodes_min() as usize];
        let job =
            world.submit(JobSpec { session: nodes.len() == 1, time_limit: Some(TimeLimit::Seconds(3600)), ..spec });

        // Only a job that can be saved may run into the end of the lending hours.
        let closing = Inventory {
            terms: Some(Box::new(LendingTerms { closes: Some(world.now), ..LendingTerms::default() })),
            ..lent
        };
        assert_eq!(world.state.why_unsavable(world.job(job), &closing), why);
        assert_eq!(world.state.bar(&closing, world.job(job), world.now), why.map(|_| TermsViolation::Hours));

        // Only such a job is saved periodically.
        world.place(job, nodes);
        assert_eq!(desired(&world.state, node_id).jobs[0].checkpoint.every_s > 0, why.is_none(), "{why:?}");

        // A GPU that cannot be saved does not rule out sleep, because an idle session may have no program on it.
        let may_sleep = matches!(why, None | Some(Unsavable::Gpu));
        assert_eq!(world.state.idle_s(world.job(job)).is_some(), may_sleep, "{why:?}");
    }
}

#[test]
fn only_its_user_has_a_job_on_a_gpu_saved_periodically() {
    let every = Some(CheckpointOptions { every_s: 60, ..CheckpointOptions::default() });
    // The partition's interval applies only to jobs without a GPU. A job with a GPU must set its own.
    for (spec, every_s) in
        [(tasks(1), 60), (job_with_gres("gpu"), 0), (JobSpec { checkpoint: every, ..job_with_gres("gpu") }, 60)]
    {
        let mut world = World::new();
        world.configure(settings(), vec![Partition { checkpoint: every, ..Partition::all_nodes("batch") }]);
        let node_id = world.register("n1", gpu_node("595"));
        let job = world.submit(spec);
        world.place(job, &["n1"]);
        assert_eq!(desired(&world.state, node_id).jobs[0].checkpoint.every_s, every_s);
    }
}

#[test]
fn a_lent_machine_saves_a_gpu_job_periodically_only_if_its_user_asks() {
    let timed = Some(CheckpointOptions { timed: Some(true), ..CheckpointOptions::default() });
    // Each row has the partition's checkpoint options, the request, and the resulting interval.
    let rows = [
        (None, tasks(1), 300),
        (None, job_with_gres("gpu"), 0),
        (None, job_with_gres("shard"), 0),
        (timed, job_with_gres("gpu"), 0),
        (None, JobSpec { checkpoint: timed, ..job_with_gres("gpu") }, 300),
    ];
    for (checkpoint, spec, every_s) in rows {
        let mut world = World::new();
        world.configure(settings(), vec![Partition { checkpoint, ..Partition::all_nodes("batch") }]);
        let node_id = world.register("n1", Inventory { lab: Some("lab".into()), ..gpu_node("595") });
        let job = world.submit(JobSpec { time_limit: Some(TimeLimit::Seconds(3600)), ..spec });
        world.place(job, &["n1"]);
        assert_eq!(desired(&world.state, node_id).jobs[0].checkpoint.every_s, every_s);
    }
}

#[test]
fn a_gpu_that_cannot_be_saved_counts_before_and_after_the_start() {
    for (spec, why) in
        [(job_with_gres("gpu"), Some(Unsavable::Gpu)), (job_with_gres("shard"), Some(Unsavable::Gpu)), (tasks(1), None)]
    {
        let mut unproven = gpu_node("595");
        unproven.gpus[0].unsaved = Some("not proven".into());
        let mut world = World::new();
        world.register("n1", unproven.clone());
        let job = world.submit(spec);
        assert_eq!(world.state.why_unsavable(world.job(job), &gpu_node("595")), None);
        assert_eq!(world.state.why_unsavable(world.job(job), &unproven), why);
        world.place(job, &["n1"]);
        assert_eq!(world.state.why_unsavable(world.job(job), &unproven), why);
    }
}
