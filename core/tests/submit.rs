//! Tests which submissions are accepted or refused, and that a repeated submission makes only one job.

use crate::build::*;
use gpun_core::{
    Command, IndexSet, JobId, MemoryMib, Outcome, Refusal, TimeLimit, TimeMs,
    command::{Act, EndKind, JobChange, PartitionChange},
    index_set::Range,
    job::{Hold, Owner, Reason},
    node::{GresInventory, Inventory},
    partition::{Partition, PartitionState},
    settings::Settings,
    spec::{ArrayRequest, GresRequest, JobSpec, MemoryRequest, OpenMode},
};

/// Returns a partition of all nodes that is not the default.
fn side_partition(name: &str) -> Partition {
    Partition { is_default: false, ..Partition::all_nodes(name) }
}

/// Returns a cluster with a partition for each kind of restriction, and a third node with 8 CPUs and two GPUs.
fn cluster() -> World {
    let mut world = World::new();
    let partitions = vec![
        Partition { state: PartitionState::Drain, ..side_partition("drained") },
        Partition { state: PartitionState::Inactive, ..side_partition("inactive") },
        Partition { state: PartitionState::Down, ..side_partition("down") },
        Partition { root_only: true, ..side_partition("root") },
        Partition { allow_accounts: vec!["lab".into()], ..side_partition("lab") },
        Partition { deny_accounts: vec!["lab".into()], ..side_partition("nolab") },
        Partition {
            default_time: Some(TimeLimit::Seconds(600)),
            max_time: TimeLimit::Seconds(3600),
            ..side_partition("timed")
        },
    ];
    world.configure(Settings { max_array_size: 1001, ..settings() }, partitions);
    let gpus = GresInventory { name: "gpu".into(), kind: Some("a100".into()), count: 2, files: Vec::new() };
    world.register("n3", Inventory { gres: vec![gpus], features: vec!["ib".into()], ..cpus(8) });
    world
}

fn with_gres(kind: Option<&str>, name: &str, count: u32) -> JobSpec {
    let gres = vec![GresRequest { name: name.into(), kind: kind.map(Into::into), count, bare: false }];
    JobSpec { gres, ..tasks(1) }
}

fn in_partition(partition: &str) -> JobSpec {
    JobSpec { partitions: vec![partition.into()], ..tasks(1) }
}

fn with_array(tasks: IndexSet) -> JobSpec {
    JobSpec { array: Some(ArrayRequest { tasks, max_running: None }), ..crate::build::tasks(1) }
}

#[test]
fn admission() {
    use Refusal::*;
    let rows: Vec<(&str, JobSpec, Result<(), Refusal>)> = vec![
        ("the defaults", JobSpec::default(), Ok(())),
        ("as many CPUs as there are", tasks(16), Ok(())),
        ("one CPU more", tasks(17), Err(NodeConfigUnavailable)),
        ("on few nodes", JobSpec { nodes_max: Some(2), ..tasks(12) }, Ok(())),
        ("on too few nodes", JobSpec { nodes_max: Some(1), ..tasks(9) }, Err(NodeConfigUnavailable)),
        ("all nodes", JobSpec { nodes_min: Some(3), ..JobSpec::default() }, Ok(())),
        ("one node more", JobSpec { nodes_min: Some(4), ..JobSpec::default() }, Err(NodeConfigUnavailable)),
        ("one node more, held", JobSpec { nodes_min: Some(4), hold: true, ..JobSpec::default() }, Ok(())),
        (
            "a maximum of nodes below the minimum",
            JobSpec { nodes_min: Some(2), nodes_max: Some(1), ..JobSpec::default() },
            Err(NodeCount),
        ),
        ("more memory than a node", JobSpec { memory: MemoryRequest::PerNode(MemoryMib(9)), ..tasks(1) }, Err(Memory)),
        ("a node's memory", JobSpec { memory: MemoryRequest::PerNode(MemoryMib(8)), ..tasks(1) }, Ok(())),
        ("a feature", JobSpec { features: vec!["ib".into()], ..tasks(1) }, Ok(())),
        ("no such feature", JobSpec { features: vec!["x".into()], ..tasks(1) }, Err(Feature)),
        (
            "one of two feature sets",
            JobSpec { feature_sets: vec![vec!["ib".into()], vec!["ib".into(), "ib".into()]], ..tasks(1) },
            Ok(()),
        ),
        (
            "a feature set with an unknown feature",
            JobSpec { feature_sets: vec![vec!["x".into()], vec!["ib".into()]], ..tasks(1) },
            Err(Feature),
        ),
        ("features of too few nodes", JobSpec { features: vec!["ib".into()], ..tasks(9) }, Err(NodeConfigUnavailable)),
        ("a GPU", with_gres(None, "gpu", 2), Ok(())),
        ("a GPU of a kind", with_gres(Some("a100"), "gpu", 1), Ok(())),
        ("a GPU of another kind", with_gres(Some("v100"), "gpu", 1), Err(NodeConfigUnavailable)),
        ("more GPUs than a node has", with_gres(None, "gpu", 3), Err(NodeConfigUnavailable)),
        ("none of a resource that does not exist", with_gres(None, "fpga", 0), Ok(())),
        ("no such resource", with_gres(None, "fpga", 1), Err(Gres)),
        (
            "an unknown node",
            JobSpec { node_list: vec!["x".into()], ..tasks(1) },
            Err(UnknownNodeName { name: "x".into() }),
        ),
        ("two nodes excluded", JobSpec { exclude: vec!["n1".into(), "n2".into()], ..tasks(8) }, Ok(())),
        (
            "two nodes excluded, and too many tasks for the third",
            JobSpec { exclude: vec!["n1".into(), "n2".into()], ..tasks(9) },
            Err(NodeConfigUnavailable),
        ),
        (
            "a time limit of 0",
            JobSpec { time_limit: Some(gpun_core::TimeLimit::Seconds(0)), ..tasks(1) },
            Err(TimeLimit),
        ),
        ("an unknown partition", in_partition("x"), Err(UnknownPartition)),
        ("a drained partition", in_partition("drained"), Err(PartitionInactive)),
        ("an inactive partition", in_partition("inactive"), Err(PartitionInactive)),
        ("a partition that is down", in_partition("down"), Ok(())),
        ("a partition for root", in_partition("root"), Err(PartitionAccess)),
        ("an account that is not allowed, so the job waits", in_partition("lab"), Ok(())),
        ("an allowed account", JobSpec { account: Some("lab".into()), ..in_partition("lab") }, Ok(())),
        ("a denied account", JobSpec { account: Some("lab".into()), ..in_partition("nolab") }, Ok(())),
        (
            "one usable partition of two",
            JobSpec { partitions: vec!["root".into(), "batch".into()], ..tasks(1) },
            Ok(()),
        ),
        ("an empty array", with_array(IndexSet::new()), Err(Array)),
        ("a large array", with_array(IndexSet::from_ranges(Range::new(0, 1000, 1))), Ok(())),
        ("a task number above the limit", with_array(IndexSet::from_ranges(Range::new(1001, 1001, 1))), Err(Array)),
        ("overcommitted", JobSpec { overcommit: true, ..tasks(99) }, Ok(())),
    ];
    for (name, spec, expected) in rows {
        let mut world = cluster();
        assert_eq!(world.try_submit(&ALICE, spec.clone()).map(|_| ()), expected, "{name}");
        let owner = Owner { uid: ALICE.uid, ..Owner::default() };
        assert_eq!(world.state.would_accept(&owner, &spec).map(|_| ()), expected, "{name}, predicted");
    }
    cluster().try_submit(&ROOT, in_partition("root")).expect("root may use its partition");
}

#[test]
fn nothing_can_be_submitted_to_a_bare_cluster() {
    assert_eq!(World::bare().try_submit(&ALICE, tasks(1)), Err(Refusal::NoDefaultPartition));
    let mut world = World::bare();
    world.configure(settings(), vec![Partition::all_nodes("batch")]);
    world.try_submit(&ALICE, tasks(1000)).expect("any size is accepted while no node has registered");
}

#[test]
fn time_limits_are_resolved() {
    let rows = [
        (in_partition("timed"), Some(TimeLimit::Seconds(60))),
        (JobSpec { time_limit: None, ..in_partition("timed") }, Some(TimeLimit::Seconds(600))),
        (JobSpec { time_limit: None, ..in_partition("batch") }, Some(TimeLimit::Infinite)),
        // A limit above the partition's is accepted, and the job waits.
        (
            JobSpec { time_limit: Some(TimeLimit::Seconds(7200)), ..in_partition("timed") },
            Some(TimeLimit::Seconds(7200)),
        ),
    ];
    for (spec, expected) in rows {
        let mut world = cluster();
        let actual = world.try_submit(&ALICE, spec.clone()).ok().map(|job| world.job(job).time_limit);
        assert_eq!(actual, expected, "{spec:?}");
    }
}

#[test]
fn jobs_are_numbered_from_the_first_and_again_after_the_last() {
    let mut world = World::new();
    world.configure(Settings { first_job_id: 70_001, max_job_id: 70_004, ..settings() }, Vec::new());
    let ids: Vec<u32> = (0..3).map(|_| world.submit(tasks(1)).0).collect();
    assert_eq!(ids, [70_001, 70_002, 70_003]);
    assert_eq!(world.try_submit(&ALICE, tasks(1)), Err(Refusal::NoJobIds));
    world.cancel(JobId(70_001));
    world.advance(10_000);
    assert_eq!(world.state.job_count(), 2);
    let again = world.submit(tasks(1));
    assert_eq!((again, world.job(again).id_round), (JobId(70_001), Some(1)));
    assert_eq!(world.try_submit(&ALICE, tasks(1)), Err(Refusal::NoJobIds));
}

#[test]
fn an_id_is_skipped_while_another_job_names_it_and_a_new_round_comes_later() {
    use gpun_core::dependency::{Condition, Dependency, DependencyKind};
    let after = |kind, job| {
        let conditions = vec![Condition::new(kind, JobId(job))];
        JobSpec { dependency: Some(Dependency { conditions, ..Dependency::default() }), ..tasks(1) }
    };
    let mut world = World::new();
    world.configure(Settings { max_job_id: 4, ..settings() }, Vec::new());
    let [awaited, unnamed, _] = [tasks(1), tasks(1), after(DependencyKind::AfterOk, 1)].map(|spec| world.submit(spec));
    world.cancel(awaited);
    world.cancel(unnamed);
    world.advance(10_000);
    let singleton = world.submit(after(DependencyKind::Singleton, 0));
    assert_eq!(singleton, unnamed);
    assert!(!world.job(singleton).is_ready(), "job 3 has the same name, and came first");
}

#[test]
fn the_queue_has_an_end() {
    let mut world = World::new();
    world.configure(Settings { max_job_count: 2, ..settings() }, Vec::new());
    let first = world.submit(tasks(1));
    world.submit(array(0, 99, None));
    assert_eq!(world.try_submit(&ALICE, tasks(1)), Err(Refusal::QueueFull));
    let change = JobChange { ntasks: Some(2), ..Default::default() };
    assert_eq!(world.act(&ALICE, update(first, change)), Ok(1), "a job can be changed while the queue is full");
}

#[test]
fn a_request_id_is_one_job_for_an_hour() {
    let mut world = World::new();
    let submit = world.submission(&ALICE, tasks(1));
    let first = world.send(submit.clone());
    assert_eq!(first, Ok(JobId(1)));
    assert_eq!(world.send(submit.clone()), first, "an immediate retry returns the same job");

    // The job ends, and the clock advances to 3599 s in steps that are too small to count as jumps.
    world.cancel(JobId(1));
    for _ in 0..7 {
        world.advance(500);
    }
    world.advance(99);
    assert_eq!(world.state.job_count(), 0, "the job has been purged");
    assert_eq!(world.send(submit.clone()), first, "the request id is remembered for an hour");

    world.advance(1);
    assert_eq!(world.send(submit), Ok(JobId(2)), "after an hour the request makes a new job");
    let other = world.submission(&ALICE, tasks(1));
    assert_eq!(world.send(other), Ok(JobId(3)), "another request id makes another job");
}

#[test]
fn a_clock_that_jumps_makes_nobody_forget() {
    for jumps_s in [&[3_600][..], &[-3_600], &[3_600, -3_600], &[90_000, 7]] {
        let mut world = World::new();
        let submit = world.submission(&ALICE, tasks(1));
        let first = world.send(submit.clone());
        for jump_s in jumps_s {
            world.now = TimeMs(world.now.0.saturating_add_signed(jump_s * 1_000));
            world.advance(1);
            assert_eq!(world.send(submit.clone()), first, "{jumps_s:?}");
        }
    }
}

#[test]
fn one_request_id_twice_in_one_entry_is_one_job() {
    let mut world = World::new();
    let submit = world.submission(&ALICE, tasks(1));
    let commands = vec![Command::Submit(Box::new(submit.clone())), Command::Submit(Box::new(submit))];
    let outcomes = world.apply_entry(world.now, commands);
    assert_eq!(outcomes, vec![Outcome::Submitted { job: JobId(1) }; 2]);
    assert_eq!(world.state.job_count(), 1);
}

#[test]
fn a_refused_request_id_may_be_sent_again() {
    let mut world = World::new();
    let mut submit = world.submission(&ALICE, tasks(1));
    submit.blobs.clear();
    assert_eq!(world.send(submit.clone()), Err(Refusal::BlobMissing));
    submit.blobs = world.submission(&ALICE, tasks(1)).blobs;
    assert_eq!(world.send(submit), Ok(JobId(1)));
}

#[test]
fn blobs_are_kept_as_long_as_a_job_uses_them() {
    let mut world = World::new();
    let first = world.submit(tasks(1));
    let mut without_blobs = world.submission(&ALICE, array(0, 2, None));
    without_blobs.blobs.clear();
    assert_eq!(world.send(without_blobs), Ok(JobId(2)), "the state has the blobs already");
    assert!(world.state.has_blob(&digest(1)) && world.state.has_blob(&digest(2)));
    assert_eq!(world.mirror.blob_count(), 2);

    // The first job is cancelled and purged.
    world.cancel(first);
    world.advance(1000);
    assert_eq!((world.mirror.blob_count(), world.mirror.history_count()), (2, 1), "the array still uses the blobs");

    // One task of the array runs, and another is cancelled.
    world.place_task(JobId(2), 1, "n1");
    world.act(&ALICE, Act::Cancel(some_tasks(JobId(2), &[0]))).expect("the job can be cancelled");
    world.advance(1000);
    assert_eq!(world.mirror.blob_count(), 2);

    // The rest of the array ends and is purged.
    world.cancel(JobId(2));
    let job = world.task(JobId(2), 1).expect("task 1 has a record");
    world.end("n1", job, 1, EndKind::Ordered, BY_SIGTERM);
    world.advance(1000);
    assert_eq!(
        (world.state.job_count(), world.mirror.blob_count(), world.mirror.history_count()),
        (0, 2, 4),
        "the history still refers to the blobs"
    );
}

#[test]
fn submitted_held() {
    let rows = [
        (JobSpec { hold: true, ..tasks(1) }, Hold::User, Reason::HeldUser),
        (JobSpec { priority: Some(0), ..tasks(1) }, Hold::User, Reason::HeldUser),
        (tasks(1), Hold::None, Reason::None),
    ];
    for (spec, hold, reason) in rows {
        let mut world = World::new();
        let job = world.submit(spec);
        let job = world.job(job);
        assert_eq!((job.hold, job.reason, job.priority == 0), (hold, reason, hold != Hold::None));
        assert_eq!(job.eligible.is_some(), hold == Hold::None);
    }
}

#[test]
fn a_partition_that_closes_takes_no_more() {
    let mut world = World::new();
    let change = PartitionChange { state: Some(PartitionState::Drain), ..PartitionChange::default() };
    world
        .act(&ROOT, Act::UpdatePartition { name: "batch".into(), change: Box::new(change) })
        .expect("root may drain a partition");
    assert_eq!(world.try_submit(&ALICE, tasks(1)), Err(Refusal::PartitionInactive));
}

#[test]
fn the_sites_defaults_fill_in_what_a_job_leaves_open() {
    let mut world = World::new();
    world.configure(Settings { no_requeue: true, append_output: true, ..settings() }, Vec::new());
    let explicit = JobSpec { requeue: Some(true), open_mode: Some(OpenMode::Truncate), ..tasks(1) };
    for (spec, expected) in [(tasks(1), (false, Some(OpenMode::Append))), (explicit, (true, Some(OpenMode::Truncate)))]
    {
        let job = world.submit(spec);
        assert_eq!((world.job(job).may_requeue(), world.job(job).spec.open_mode), expected);
    }
}
