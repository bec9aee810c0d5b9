//! Tests that a passing shortage costs a job nothing, and that a job is placed only on GPUs on which it can work.

use crate::build::*;
use gpun_core::{
    Command, JobId, MemoryMib,
    checkpoint::Checkpoint,
    client::Client,
    command::{EndKind, JobEvent, PartEndReport},
    cuda::CudaVersion,
    depot::PinnedImage,
    desired::desired,
    gpu::{Gpu, GpuModel, SavedGpus, Vendor},
    job::{Hold, JobState},
    moves::{DISK_IS_FULL, NOT_BACK_ON_GPU, PartEndCause},
    node::{GresInventory, Inventory},
    prefetch::{AHEAD_BYTES_MIN, ATTEMPT_AHEAD, FetchNeed},
    spec::{GresRequest, JobSpec},
};

fn node_with(gpu: Gpu) -> Inventory {
    let gres = GresInventory { name: "gpu".to_owned(), kind: None, count: 1, files: Vec::new() };
    Inventory { gres: vec![gres], gpus: vec![gpu], has_depot: true, fetches_ahead: true, ..cpus(4) }
}

/// Returns a card of 24 GB, of which others hold `held_mib`.
fn card(held_mib: Option<u64>) -> Gpu {
    Gpu { memory: Some(MemoryMib(24_564)), held_by_others: held_mib.map(MemoryMib), ..Gpu::default() }
}

fn with_driver(number: u32) -> Gpu {
    Gpu { cuda: Some(CudaVersion::from_driver_number(number)), ..card(None) }
}

fn gpu_job() -> JobSpec {
    JobSpec { gres: vec![GresRequest { name: "gpu".to_owned(), kind: None, count: 1, bare: false }], ..tasks(1) }
}

fn in_image(spec: JobSpec, cuda: Option<CudaVersion>) -> JobSpec {
    let image = PinnedImage {
        digest: digest(4),
        bytes: AHEAD_BYTES_MIN,
        architectures: Vec::new(),
        is_sent: false,
        is_there: true,
        cuda,
    };
    JobSpec { container_image: Some("pytorch".to_owned()), image: Some(Box::new(image)), ..spec }
}

fn checkpoint_with(gpu_mib: u64) -> Checkpoint {
    let gpus = SavedGpus { model: GpuModel::default(), count: 1, memory: Some(MemoryMib(gpu_mib)) };
    Checkpoint { gpus: Some(gpus), ..small_checkpoint() }
}

/// Returns a waiting job that was saved on `n1` while it held `gpu_mib` there.
fn saved_job(gpu_mib: u64) -> (World, JobId) {
    let mut world = World::new();
    world.register("n1", node_with(card(None)));
    let job = world.start_job(gpu_job());
    world.report("n1", job, 1, released_with(world.now, checkpoint_with(gpu_mib)));
    (world, job)
}

/// Places a job on a node, which reports a shortage.
fn turn_away(world: &mut World, job: JobId, node: &str) {
    world.place(job, &[node]);
    let text = Some("it needs 528 MiB".to_owned());
    let end = PartEndReport { text, ..ended(world.now, EndKind::Shortage, exit_code(0)) };
    let attempt = world.job(job).attempt.0;
    world.report(node, job, attempt, JobEvent::Ended(end));
}

#[test]
fn no_number_of_shortages_costs_a_job_its_checkpoint_or_its_turn() {
    let (mut world, id) = saved_job(16);
    let before = world.job(id).clone();
    for pause_s in [10, 20, 40, 80, 160, 320, 600, 600] {
        turn_away(&mut world, id, "n1");
        assert_eq!(world.job(id).shortage.as_ref().unwrap().is_lasting(), pause_s == 600);
        world.advance(pause_s - 1);
        assert_eq!(world.job(id).short_nodes(world.now), [world.node_id("n1")], "{pause_s}");
        world.advance(1);
        assert!(world.job(id).short_nodes(world.now).is_empty(), "{pause_s}");
    }
    let job = world.job(id);
    assert_eq!((job.state, job.hold, job.launch_faults), (JobState::Pending, Hold::None, 0));
    assert_eq!((&job.checkpoint, job.restarts, job.eligible), (&before.checkpoint, before.restarts, before.eligible));
    assert!(job.continues());
    assert_eq!(job.reason_text.as_deref(), Some("n1 cannot start it for now: it needs 528 MiB"));
    assert!(world.node("n1").takes_jobs() && world.node("n1").departures.is_empty());
}

#[test]
fn a_job_that_may_not_start_twice_waits_too_and_tries_each_node_once_in_a_round() {
    for spec in [JobSpec { requeue: Some(false), ..tasks(1) }, JobSpec { client: Some(Client::Salloc), ..tasks(1) }] {
        let mut world = World::new();
        let job = world.submit(spec);
        turn_away(&mut world, job, "n1");
        world.advance(60);
        turn_away(&mut world, job, "n2");
        assert_eq!(world.job_state(job), JobState::Pending);
        assert_eq!(world.job(job).short_nodes(world.now), [world.node_id("n1"), world.node_id("n2")]);

        world.advance(10);
        turn_away(&mut world, job, "n1");
        assert_eq!(world.job(job).short_nodes(world.now), [world.node_id("n1")]);
    }
}

#[test]
fn a_shortage_after_the_start_is_a_fault_of_the_node() {
    let mut world = World::new();
    let job = world.submit(JobSpec { requeue: Some(false), ..tasks(1) });
    world.place(job, &["n1"]);
    world.launch("n1", job, 1);
    world.end("n1", job, 1, EndKind::Shortage, exit_code(0));
    assert_eq!(world.job_state(job), JobState::NodeFail);
}

fn leave_full_disk(world: &mut World, job: JobId, node: &str, checkpoint: Option<Checkpoint>) {
    let text = Some(DISK_IS_FULL.to_owned());
    let end = PartEndReport { text, checkpoint, ..ended(world.now, EndKind::Released, exit_code(0)) };
    let attempt = world.job(job).attempt.0;
    world.report(node, job, attempt, JobEvent::Ended(end));
    assert_eq!(world.job(job).short_nodes(world.now), [world.node_id(node)]);
    assert_eq!(world.job(job).moved.as_ref().unwrap().cause(), format!("it had to leave its node: {DISK_IS_FULL}"));
}

#[test]
fn a_job_avoids_a_full_disk_and_is_held_only_if_it_keeps_losing_its_work() {
    for is_saved in [true, false] {
        let mut world = World::new();
        let job = world.submit(tasks(1));
        for attempt in 1..=3 {
            world.advance(60);
            world.place(job, &["n1"]);
            world.launch("n1", job, attempt.into());
            let checkpoint = is_saved.then(|| Checkpoint { manifest: digest(attempt), ..small_checkpoint() });
            leave_full_disk(&mut world, job, "n1", checkpoint);
            assert_eq!(world.job(job).continues(), is_saved);
            assert_eq!(world.job(job).is_held_after_faults(), !is_saved && attempt == 3);
        }
    }
}

#[test]
fn a_full_disk_is_named_although_another_part_ends_first() {
    let mut world = World::new();
    let job = world.submit(JobSpec { nodes_min: Some(2), ..tasks(2) });
    world.place(job, &["n1", "n2"]);
    for node in ["n1", "n2"] {
        world.launch(node, job, 1);
    }
    world.report("n2", job, 1, JobEvent::Leaving { warning_s: 0 });
    world.end("n1", job, 1, EndKind::Exited, exit_code(0));
    leave_full_disk(&mut world, job, "n2", None);
    assert_eq!((world.job_state(job), world.job(job).launch_faults), (JobState::Pending, 1));
}

#[test]
fn a_job_that_has_run_forgets_its_shortages() {
    let mut world = World::new();
    let job = world.submit(tasks(1));
    turn_away(&mut world, job, "n1");
    world.place(job, &["n2"]);
    world.launch("n2", job, 2);
    world.report("n2", job, 2, released_with(world.now, small_checkpoint()));
    assert_eq!(world.job(job).shortage, None);
}

#[test]
fn a_restore_waits_for_room_on_the_gpu_for_as_long_as_it_takes() {
    for (gpu_mib, fits) in [(16, true), (1011, true), (1012, false)] {
        let (mut world, job) = saved_job(gpu_mib);
        world.register("n1", node_with(card(Some(24_064))));
        for _ in 0..3 {
            world.advance(86_400);
        }
        assert!(world.job(job).continues(), "{gpu_mib}");
        assert_eq!(world.try_place(world.placement(job, None, &["n1"])).is_ok(), fits, "{gpu_mib}");
    }
}

#[test]
fn a_program_that_the_driver_never_restores_is_not_saved_again() {
    // The text counts only if the node names no cause.
    let rows = [
        (None, NOT_BACK_ON_GPU, true),
        (None, "CRIU failed", false),
        (Some(PartEndCause::NotBackOnGpu), "CRIU failed", true),
        (Some(PartEndCause::Other), NOT_BACK_ON_GPU, false),
    ];
    for (cause, text, is_unsavable) in rows {
        let (mut world, job) = saved_job(16);
        for attempt in [2, 3] {
            assert!(!world.job(job).gpu_unsavable);
            world.place(job, &["n1"]);
            let text = Some(text.to_owned());
            let end = PartEndReport { text, cause, ..ended(world.now, EndKind::RestoreFailed, exit_code(0)) };
            world.report("n1", job, attempt, JobEvent::Ended(end));
        }
        assert_eq!(world.job(job).gpu_unsavable, is_unsavable, "{text}");
    }
}

#[test]
fn a_job_that_lost_its_gpu_memory_does_not_blame_the_owner() {
    let mut world = World::new();
    let job = world.start_job(tasks(1));
    let text = Some(format!("{NOT_BACK_ON_GPU}: it is full"));
    let end = PartEndReport { text, ..ended(world.now, EndKind::Released, exit_code(0)) };
    world.report("n1", job, 1, JobEvent::Ended(end));
    assert_eq!(world.job(job).moved.as_ref().unwrap().why, "it had to leave its node");
}

#[test]
fn a_gpu_job_is_refused_if_no_driver_can_run_its_image() {
    let configured = Inventory { gpus: Vec::new(), ..node_with(card(None)) };
    let rows = [
        (node_with(with_driver(12_040)), gpu_job(), "13.0", false),
        (node_with(with_driver(12_040)), gpu_job(), "12.8", true),
        (node_with(with_driver(13_020)), gpu_job(), "13.0", true),
        (node_with(with_driver(12_040)), tasks(1), "13.0", true),
        (node_with(Gpu { vendor: Vendor::Amd, ..card(None) }), gpu_job(), "12.0", false),
        // The driver is not known on an older node, and for GPUs that are only configured.
        (node_with(card(None)), gpu_job(), "13.0", true),
        (configured, gpu_job(), "13.0", true),
    ];
    for (row, (inventory, spec, cuda, is_accepted)) in rows.into_iter().enumerate() {
        let mut world = World::new();
        world.register("n1", inventory);
        let submitted = world.try_submit(&ALICE, in_image(spec, CudaVersion::parse(cuda)));
        assert_eq!(submitted.is_ok(), is_accepted, "row {row}: {submitted:?}");
    }
}

#[test]
fn a_fetch_is_ordered_once_and_holds_a_job_back_only_while_it_may_end() {
    let mut world = World::new();
    let node = world.register("n1", node_with(card(None)));
    let job = world.submit(in_image(gpu_job(), None));
    for _ in 0..2 {
        world.apply_ok(Command::FetchImage { job, node });
    }
    assert_eq!(desired(&world.state, node).fetches.len(), 1);
    let record = world.job(job);
    assert_eq!(world.node("n1").fetch_need(record, world.now), FetchNeed::Wait(world.now));
    assert_eq!(world.node("n1").fetch_need(record, world.now.plus_s(3600)), FetchNeed::Nothing);

    // A machine that is taken back stops fetching, and another node's report ends nothing.
    world.register("n1", Inventory { taken_back: taken_back_by(0).taken_back, ..node_with(card(None)) });
    assert!(desired(&world.state, node).fetches.is_empty());
    world.register("n1", node_with(card(None)));
    world.report("n2", job, ATTEMPT_AHEAD.0, JobEvent::ImageFetched);
    assert_eq!(desired(&world.state, node).fetches.len(), 1);

    world.report("n1", job, ATTEMPT_AHEAD.0, JobEvent::ImageFetched);
    assert!(desired(&world.state, node).fetches.is_empty());
    assert_eq!(world.node("n1").fetch_need(world.job(job), world.now), FetchNeed::Nothing);
    assert_eq!(world.node("n1").fetch_need(world.job(job), world.now.plus_s(86_400)), FetchNeed::Order);
}
