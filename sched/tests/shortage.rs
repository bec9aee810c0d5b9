//! Tests that jobs avoid nodes on which they cannot work, and wait for their images without holding GPUs.

use crate::build::*;
use gpun_core::{
    Attempt, Command, Digest, JobId, MemoryMib,
    command::{Act, EndKind, JobEvent, JobReport},
    cuda::CudaVersion,
    depot::PinnedImage,
    gpu::Gpu,
    job::Reason,
    node::{Inventory, Node},
    prefetch::{ATTEMPT_AHEAD, FetchNeed},
    reservation::Reservation,
    spec::JobSpec,
};
use gpun_sched::Shortage;

/// An image of this size is expected to take 100 s.
const LARGE_BYTES: u64 = 10_000 << 20;

/// Returns a node with a card of 24 GB, of which others hold `held_mib`.
fn desktop(cuda: &str, held_mib: Option<u64>) -> Inventory {
    let gpu = Gpu {
        memory: Some(MemoryMib(24_564)),
        cuda: CudaVersion::parse(cuda),
        held_by_others: held_mib.map(MemoryMib),
        ..Gpu::default()
    };
    Inventory { gpus: vec![gpu], has_depot: true, fetches_ahead: true, ..gpu_node(4, &[("rtx", 1)]) }
}

fn gpu_job(seconds: u64) -> JobSpec {
    with_gpus(task_job(1, seconds), None, 1)
}

fn in_image(spec: JobSpec, bytes: u64, cuda: &str) -> JobSpec {
    let image = PinnedImage {
        digest: Digest([4; 32]),
        bytes,
        architectures: Vec::new(),
        is_sent: false,
        is_there: true,
        cuda: CudaVersion::parse(cuda),
    };
    JobSpec { container_image: Some("pytorch".to_owned()), image: Some(Box::new(image)), ..spec }
}

fn shortages(cluster: &Cluster, job: JobId) -> Vec<Shortage> {
    let why = gpun_sched::why(&cluster.state, &cluster.plan(), job).unwrap();
    why.shortages.into_iter().map(|(shortage, _)| shortage).collect()
}

/// Makes and applies a plan, and describes its placements.
fn next_starts(cluster: &mut Cluster) -> Vec<String> {
    let plan = cluster.run_plan();
    cluster.starts(&plan)
}

fn report_fetched(cluster: &mut Cluster, job: JobId, name: &str) {
    let node = cluster.state.node_named(name).unwrap().id;
    let reports = vec![JobReport { job, attempt: ATTEMPT_AHEAD, event: JobEvent::ImageFetched }];
    cluster.apply_ok(Command::Report { node, reports });
}

#[test]
fn a_job_that_a_node_turns_away_tries_the_others_and_then_pauses() {
    let mut cluster = Cluster::uniform(2, cpu_node(1));
    let job = cluster.submit(task_job(1, 600));
    for expected in ["1=n1:1", "1=n2:1"] {
        assert_eq!(next_starts(&mut cluster), [expected]);
        cluster.end_as(job, EndKind::Shortage, None);
    }
    assert_eq!(cluster.verdict(job).reason, Reason::Resources);
    assert_eq!(shortages(&cluster, job), [Shortage::Passing]);

    // Other jobs use the nodes meanwhile.
    cluster.submit(task_job(1, 600));
    assert_eq!(next_starts(&mut cluster), ["2=n1:1"]);
    cluster.advance(10);
    assert_eq!(next_starts(&mut cluster), ["1=n2:1"]);
}

#[test]
fn an_image_goes_to_a_driver_that_can_run_it() {
    let mut cluster = Cluster::with_nodes(vec![("n1", desktop("12.4", None)), ("n2", desktop("13.2", None))]);
    cluster.submit(in_image(gpu_job(600), 1, "13.0"));
    let waiting = cluster.submit(in_image(gpu_job(600), 1, "13.0"));
    assert_eq!(next_starts(&mut cluster), ["1=n2:1"]);
    let too_old = Shortage::Cuda(CudaVersion { major: 13, minor: 0 });
    assert_eq!(shortages(&cluster, waiting), [too_old, Shortage::Gres("gpu".to_owned())]);

    cluster.submit(in_image(gpu_job(600), 1, "12.8"));
    assert_eq!(next_starts(&mut cluster), ["3=n1:1"]);
}

#[test]
fn vram_counts_what_others_hold() {
    let mut cluster = Cluster::with_nodes(vec![("n1", desktop("13.2", Some(8960)))]);
    let job = cluster.submit(JobSpec { vram: Some(MemoryMib(20 << 10)), ..gpu_job(600) });
    assert!(next_starts(&mut cluster).is_empty());
    assert_eq!(cluster.verdict(job).reason, Reason::Resources);
    assert_eq!(shortages(&cluster, job), [Shortage::GpuMemory]);

    cluster.register_node("n1", desktop("13.2", Some(512)));
    assert_eq!(next_starts(&mut cluster), ["1=n1:1"]);
}

#[test]
fn a_job_keeps_its_turn_while_its_image_is_fetched() {
    let mut cluster = Cluster::uniform(1, desktop("13.2", None));
    let job = cluster.submit(in_image(gpu_job(600), LARGE_BYTES, ""));
    cluster.submit(gpu_job(600));
    let plan = cluster.run_plan();
    assert_eq!((plan.placements.len(), plan.fetches.len()), (0, 1));
    assert!(cluster.verdict(job).awaits_image);

    // Only a job that ends before the fetch should may use the GPU meanwhile.
    let short = cluster.submit(gpu_job(60));
    assert_eq!(next_starts(&mut cluster), ["3=n1:1"]);
    cluster.end(short);
    cluster.advance(500);
    let plan = cluster.run_plan();
    assert_eq!((plan.placements.len(), plan.fetches.len()), (0, 0));

    // The job stays with the node that has its image.
    report_fetched(&mut cluster, job, "n1");
    cluster.register_node("n0", desktop("13.2", None));
    assert_eq!(next_starts(&mut cluster), ["1=n1:1", "2=n0:1"]);
}

#[test]
fn the_first_job_in_line_has_its_image_fetched_while_the_gpu_is_busy() {
    let mut cluster = Cluster::uniform(1, desktop("13.2", None));
    let running = cluster.submit(gpu_job(600));
    let next = cluster.submit(in_image(gpu_job(600), LARGE_BYTES, ""));
    let mut other_image = in_image(gpu_job(600), LARGE_BYTES, "");
    other_image.image.as_mut().unwrap().digest = Digest([5; 32]);
    cluster.submit(other_image);
    let fetched_for: Vec<JobId> = cluster.run_plan().fetches.iter().map(|(job, _)| *job).collect();
    assert_eq!(fetched_for, [next]);
    report_fetched(&mut cluster, next, "n1");
    cluster.end(running);
    assert_eq!(placed_jobs(&cluster.run_plan()), [next]);
}

#[test]
fn a_node_that_never_ends_its_fetch_does_not_keep_a_job_from_one_that_has_the_image() {
    let mut cluster = Cluster::uniform(2, desktop("13.2", None));
    let job = cluster.submit(in_image(gpu_job(600), LARGE_BYTES, ""));
    for name in ["n1", "n2"] {
        let node = cluster.state.node_named(name).unwrap().id;
        cluster.apply_ok(Command::FetchImage { job, node });
    }
    report_fetched(&mut cluster, job, "n2");
    assert_eq!(next_starts(&mut cluster), ["1=n2:1"]);
}

#[test]
fn an_array_has_all_free_nodes_fetch_at_once() {
    // Tasks of 60 s are shorter than the fetch.
    for seconds in [60, 600] {
        let mut cluster = Cluster::uniform(3, desktop("13.2", None));
        let array = cluster.submit(as_array(in_image(gpu_job(seconds), LARGE_BYTES, ""), 1, 1000, None));
        let plan = cluster.run_plan();
        assert_eq!((plan.placements.len(), plan.fetches.len()), (0, 3), "{seconds}");
        report_fetched(&mut cluster, array, "n2");
        assert_eq!(next_starts(&mut cluster), ["1_2=n2:1"], "{seconds}");
    }
}

#[test]
fn no_job_waits_for_a_fetch_that_is_not_worth_it_or_does_not_end() {
    let older_node = Inventory { fetches_ahead: false, ..desktop("13.2", None) };
    for (node, spec) in [
        (older_node, in_image(gpu_job(600), LARGE_BYTES, "")),
        (desktop("13.2", None), in_image(gpu_job(600), 1 << 20, "")),
        (desktop("13.2", None), in_image(task_job(1, 600), LARGE_BYTES, "")),
        (desktop("13.2", None), in_image(JobSpec { immediate: true, ..gpu_job(600) }, LARGE_BYTES, "")),
    ] {
        let mut cluster = Cluster::uniform(1, node);
        cluster.submit(spec);
        assert_eq!(next_starts(&mut cluster), ["1=n1:1"]);
    }

    let mut cluster = Cluster::uniform(1, desktop("13.2", None));
    cluster.submit(in_image(gpu_job(600), LARGE_BYTES, ""));
    assert!(next_starts(&mut cluster).is_empty());
    cluster.advance(3600);
    assert_eq!(next_starts(&mut cluster), ["1=n1:1"]);
}

#[test]
fn a_reservation_is_named_only_for_nodes_that_could_run_the_job() {
    let nodes = vec![("n1", cpu_node(2)), ("n2", cpu_node(2)), ("n3", cpu_node(1)), ("n4", cpu_node(2))];
    let mut cluster = Cluster::with_nodes(nodes);
    for (name, start_s, nodes) in [("all", 300, &["n1", "n2", "n3", "n4"][..]), ("first", 0, &["n4"])] {
        cluster.act(Act::CreateReservation(Box::new(Reservation {
            name: name.into(),
            start: START.plus_s(start_s),
            end: START.plus_s(start_s + 200),
            nodes: strings(nodes),
            users: strings(&["u"]),
            uids: vec![5],
            ..Reservation::default()
        })));
    }
    let job = cluster.submit(JobSpec { exclude: strings(&["n1"]), mincpus: Some(2), ..task_job(1, 600) });
    let [all, first] = ["all", "first"].map(|name| Shortage::Reserved(name.into()));
    assert_eq!(shortages(&cluster, job), [Shortage::Excluded, Shortage::TooSmall, all, first]);

    let inside = JobSpec { reservation: Some("first".into()), ..task_job(2, 60) };
    cluster.submit_as(5, inside.clone());
    let waiting = cluster.submit_as(5, inside);
    cluster.run_plan();
    assert_eq!(shortages(&cluster, waiting), [Shortage::OutsideReservation, Shortage::Cpus]);
}

#[test]
fn a_free_node_on_which_the_restore_failed_is_named() {
    let mut cluster = Cluster::uniform(2, cpu_node(1));
    let [job, _] = [(); 2].map(|()| cluster.submit(JobSpec { requeue: Some(false), ..task_job(1, 600) }));
    cluster.run_plan();
    cluster.launch(job);
    cluster.end_with_checkpoint(job, &[]);
    assert_eq!(next_starts(&mut cluster), ["1=n1:1"]);
    cluster.end_as(job, EndKind::RestoreFailed, None);
    assert!(next_starts(&mut cluster).is_empty());
    assert_eq!(shortages(&cluster, job), [Shortage::Cpus, Shortage::FailedRestore]);
}

#[test]
fn an_image_needs_the_depot_and_its_architecture() {
    let node = |has_depot, arch: &str| Inventory { has_depot, arch: arch.into(), ..cpu_node(1) };
    let nodes = vec![("n1", node(true, "x86_64")), ("n2", node(false, "x86_64")), ("n3", node(true, "aarch64"))];
    let mut cluster = Cluster::with_nodes(nodes);
    let mut spec = in_image(task_job(1, 600), 1, "");
    spec.image.as_mut().unwrap().architectures = strings(&["x86_64"]);
    let job = cluster.submit(spec);
    assert_eq!(shortages(&cluster, job), [Shortage::NoDepot, Shortage::Architecture]);
}

fn sealing_node() -> Inventory {
    Inventory { seals: true, fetches_saves: true, ..desktop("13.2", None) }
}

/// Runs a sealed job, which then leaves its node with a checkpoint of this size.
fn run_and_save(cluster: &mut Cluster, spec: JobSpec, bytes: u64) -> JobId {
    let mut workspace = gpun_core::depot::Workspace::default();
    (workspace.porter, workspace.list) = ("n1".into(), Some(Digest([4; 32])));
    let spec = JobSpec { workspace: Some(Box::new(workspace)), nodes_max: Some(1), ..in_image(spec, 1, "") };
    let job = cluster.submit(spec);
    cluster.run_plan();
    cluster.launch(job);
    let mut checkpoint = cluster.checkpoint();
    checkpoint.bytes = bytes;
    cluster.end_as(job, EndKind::Released, Some(checkpoint));
    job
}

#[test]
fn a_sealed_job_gets_its_gpu_when_its_checkpoint_has_been_fetched() {
    // The size of the checkpoint, whether the job has a GPU, and whether it waits for a fetch.
    for (bytes, has_gpu, waits) in [(LARGE_BYTES, true, true), (1, true, false), (LARGE_BYTES, false, false)] {
        let mut cluster = Cluster::uniform(1, sealing_node());
        let job = run_and_save(&mut cluster, if has_gpu { gpu_job(600) } else { task_job(1, 600) }, bytes);
        if waits {
            assert!(next_starts(&mut cluster).is_empty() && next_starts(&mut cluster).is_empty());
            report_fetched(&mut cluster, job, "n1");
        }
        assert_eq!(next_starts(&mut cluster), ["1=n1:1"], "{bytes} {has_gpu}");
    }
}

#[test]
fn a_job_does_not_wait_for_a_download_while_the_node_that_it_has_left_is_free() {
    let mut cluster = Cluster::uniform(2, sealing_node());
    let job = run_and_save(&mut cluster, gpu_job(600), LARGE_BYTES);
    let node = cluster.state.node_named("n2").unwrap().id;
    cluster.apply(gpun_core::Command::FetchImage { job, node });
    assert!(next_starts(&mut cluster).is_empty());
    report_fetched(&mut cluster, job, "n1");
    assert_eq!(next_starts(&mut cluster), ["1=n1:1"]);
}

#[test]
fn a_job_does_not_wait_for_the_save_of_another_in_the_same_image() {
    let mut cluster = Cluster::uniform(1, desktop("13.2", None));
    let [first, second] = [(); 2].map(|()| cluster.submit(in_image(gpu_job(600), LARGE_BYTES, "")));
    cluster.run_plan();
    let mut node = Node::clone(cluster.state.node_named("n1").unwrap());
    let need_of = |node: &Node, job| node.fetch_need(cluster.state.job(job).unwrap(), cluster.state.now());
    assert!(matches!(need_of(&node, second), FetchNeed::Wait(_)));

    node.fetches[0].save_of = Some(Attempt(1));
    assert!(matches!([first, second].map(|job| need_of(&node, job)), [FetchNeed::Wait(_), FetchNeed::Order]));
}
