//! Tests deadlines, and the changes that `scontrol update` makes to jobs, nodes and partitions.

use crate::build::*;
use gpun_core::{
    Command, MemoryMib, Outcome, Refusal, TimeLimit,
    command::{Act, Identity, JobChange, NodeChange, NodeSettings, PartitionChange},
    job::{JobState, Reason},
    mail::{MailEvent, MailOptions},
    node::{GresInventory, Inventory},
    partition::{MemoryLimit, Partition, PartitionState},
    spec::{GresRequest, JobSpec, MemoryRequest},
};

/// Returns a cluster whose `n1` has two GPUs and the features `fast` and `ib`.
fn world_with_gpus() -> World {
    let mut world = World::new();
    let gres = vec![GresInventory { name: "gpu".into(), kind: None, count: 2, files: Vec::new() }];
    let features = vec!["fast".to_owned(), "ib".to_owned()];
    world.register("n1", Inventory { gres, features, tmp_disk: MemoryMib(9), ..cpus(4) });
    world
}

fn no_change() -> JobChange {
    JobChange::default()
}

#[test]
fn keys_of_a_job() {
    type TookEffect = fn(&JobSpec) -> bool;
    let denied = Err(Refusal::AccessDenied);
    let not_pending = Err(Refusal::NotPending);
    // Each row has a change, its result for the owner while the job waits and while it runs, and a check that an
    // operator's change took effect.
    let rows: Vec<(JobChange, Result<u32, Refusal>, Result<u32, Refusal>, TookEffect)> = vec![
        (JobChange { gres: Some(gpus(1)), ..no_change() }, Ok(1), not_pending.clone(), |spec| spec.gres == gpus(1)),
        (JobChange { gres_per_task: Some(gpus(1)), ..no_change() }, Ok(1), not_pending.clone(), |spec| {
            spec.gres_per_task == gpus(1)
        }),
        (JobChange { mincpus: Some(2), ..no_change() }, Ok(1), not_pending.clone(), |spec| spec.mincpus == Some(2)),
        (JobChange { prefer: Some(vec!["ib".into()]), ..no_change() }, Ok(1), not_pending.clone(), |spec| {
            spec.prefer == ["ib"]
        }),
        (JobChange { time_min: Some(TimeLimit::Seconds(30)), ..no_change() }, Ok(1), Ok(1), |spec| {
            spec.time_min == Some(TimeLimit::Seconds(30))
        }),
        (JobChange { time_min: Some(TimeLimit::Seconds(0)), ..no_change() }, Ok(1), Ok(1), |spec| {
            spec.time_min.is_none()
        }),
        (JobChange { extra: Some("x".into()), ..no_change() }, Ok(1), Ok(1), |spec| spec.extra.as_deref() == Some("x")),
        (JobChange { admin_comment: Some("x".into()), ..no_change() }, denied.clone(), denied.clone(), |spec| {
            spec.admin_comment.as_deref() == Some("x")
        }),
        (JobChange { tmp_disk: Some(MemoryMib(9)), ..no_change() }, Ok(1), not_pending.clone(), |spec| {
            spec.tmp_disk == Some(MemoryMib(9))
        }),
        (JobChange { reservation: Some(String::new()), ..no_change() }, Ok(1), not_pending.clone(), |spec| {
            spec.reservation.is_none()
        }),
        (JobChange { oversubscribe: Some(true), ..no_change() }, denied.clone(), not_pending.clone(), |spec| {
            spec.oversubscribe == Some(true)
        }),
        (JobChange { std_in: Some("/x".into()), ..no_change() }, Ok(1), not_pending.clone(), |spec| {
            spec.std_in.as_deref() == Some("/x")
        }),
        (JobChange { ntasks_per_node: Some(1), ..no_change() }, denied, not_pending.clone(), |spec| {
            spec.ntasks_per_node == Some(1)
        }),
        (JobChange { cpus: Some(3), ..no_change() }, Ok(1), not_pending, |spec| {
            (spec.ntasks, spec.cpus_total) == (Some(1), Some(3))
        }),
    ];
    for (change, while_pending, while_running, took_effect) in rows {
        let mut world = world_with_gpus();
        let job = world.submit(tasks(1));
        assert_eq!(world.act(&ALICE, update(job, change.clone())), while_pending, "{change:?}");
        assert_eq!(world.act(&OPERATOR, update(job, change.clone())), Ok(1), "{change:?}");
        assert!(took_effect(&world.job(job).spec), "{change:?}");
        assert_eq!(world.act(&BOB, update(job, change.clone())), Err(Refusal::AccessDenied), "{change:?}");

        let job = world.submit(tasks(1));
        world.place(job, &["n1"]);
        assert_eq!(world.act(&ALICE, update(job, change.clone())), while_running, "{change:?} while it runs");
    }
}

#[test]
fn changes_of_a_job_that_make_no_sense() {
    let rows = [
        (
            JobChange { gres: Some(vec![GresRequest { name: "foo".into(), ..gpus(1)[0].clone() }]), ..no_change() },
            Refusal::Gres,
        ),
        (JobChange { mincpus: Some(99), ..no_change() }, Refusal::CpusPerNode),
        (JobChange { prefer: Some(vec!["nope".into()]), ..no_change() }, Refusal::Prefer),
        (JobChange { time_min: Some(TimeLimit::Seconds(9_999)), ..no_change() }, Refusal::TimeMin),
        (JobChange { reservation: Some("nope".into()), ..no_change() }, Refusal::Reservation),
        (JobChange { end_time: Some(START.plus_s(50)), ..no_change() }, Refusal::NotRunning),
        (JobChange { deadline: Some(START), ..no_change() }, Refusal::Time),
        (JobChange { exclude: Some(vec!["n9".into()]), ..no_change() }, Refusal::UnknownNodeName { name: "n9".into() }),
    ];
    for (change, refusal) in rows {
        let mut world = world_with_gpus();
        let job = world.submit(tasks(1));
        world.now = world.now.plus_s(5);
        assert_eq!(world.act(&ROOT, update(job, change.clone())), Err(refusal), "{change:?}");
    }
}

#[test]
fn the_end_of_a_running_job_can_be_moved() {
    let mut world = world_with_gpus();
    let job = world.submit(tasks(1));
    world.place(job, &["n1"]);
    let begin = world.job(job).run.as_ref().unwrap().placed;
    let earlier = JobChange { end_time: Some(begin.plus_s(40)), ..no_change() };
    let later = JobChange { end_time: Some(begin.plus_s(90)), ..no_change() };

    assert_eq!(world.act(&ALICE, update(job, earlier)), Ok(1));
    assert_eq!(world.job(job).time_limit, TimeLimit::Seconds(40));
    assert_eq!(world.act(&ALICE, update(job, later.clone())), Err(Refusal::AccessDenied));
    assert_eq!(world.act(&OPERATOR, update(job, later)), Ok(1));
    assert_eq!(world.job(job).time_limit, TimeLimit::Seconds(90));
}

#[test]
fn a_new_end_allows_for_the_time_that_the_job_was_suspended() {
    let mut world = world_with_gpus();
    let job = world.start_job(tasks(1));
    assert_eq!(world.act(&OPERATOR, Act::Suspend(one(job))), Ok(1));
    world.advance(30);
    assert_eq!(world.act(&OPERATOR, Act::Resume(one(job))), Ok(1));

    let end = world.job(job).run.as_ref().unwrap().placed.plus_s(100);
    assert_eq!(world.act(&OPERATOR, update(job, JobChange { end_time: Some(end), ..no_change() })), Ok(1));
    assert_eq!(world.job(job).runs_until().map(|until| until.as_s()), Some(end.as_s()));
}

fn drain() -> NodeChange {
    NodeChange::Drain { reason: "r".into() }
}

fn fail() -> NodeChange {
    NodeChange::Fail { reason: "r".into() }
}

fn down() -> NodeChange {
    NodeChange::Down { reason: "r".into() }
}

#[test]
fn states_of_a_node() {
    // Each row has a series of changes, the result of the last one, and whether the node takes jobs afterwards.
    let rows: Vec<(Vec<NodeChange>, Result<u32, Refusal>, bool)> = vec![
        (vec![NodeChange::Resume], Err(Refusal::NodeState), true),
        (vec![NodeChange::Idle], Ok(1), true),
        (vec![NodeChange::Undrain], Ok(1), true),
        (vec![drain()], Ok(1), false),
        (vec![drain(), NodeChange::Resume], Ok(1), true),
        (vec![drain(), NodeChange::Idle], Ok(1), true),
        (vec![drain(), NodeChange::Undrain], Ok(1), true),
        (vec![fail()], Ok(1), false),
        (vec![fail(), NodeChange::Undrain], Ok(1), false),
        (vec![fail(), NodeChange::Resume], Ok(1), true),
        (vec![down(), NodeChange::Undrain], Ok(1), false),
        (vec![NodeChange::Reason { reason: "r".into() }], Ok(1), true),
    ];
    for (changes, expected, takes_jobs) in rows {
        let mut world = world_with_gpus();
        let mut last = None;
        for change in &changes {
            last = Some(world.update_node("n1", change.clone()));
        }
        assert_eq!(last, Some(expected), "{changes:?}");
        assert_eq!(world.node("n1").takes_jobs(), takes_jobs, "{changes:?}");
    }

    // The reason can be replaced in each state that has one.
    for first in [drain(), down(), fail()] {
        let mut world = world_with_gpus();
        world.update_node("n1", first).unwrap();
        world.update_node("n1", NodeChange::Reason { reason: "other".into() }).unwrap();
        let node = world.node("n1");
        assert_eq!(node.drain.as_ref().or(node.down.as_ref()).unwrap().reason, "other");
    }
}

/// Parses a list of features that are separated by commas.
fn feature_list(text: &str) -> Option<Vec<String>> {
    Some(text.split(',').filter(|feature| !feature.is_empty()).map(str::to_owned).collect())
}

#[test]
fn features_of_a_node() {
    let refused = Err(Refusal::ActiveFeatures);
    // Each row has the new available and active features, the result, and both lists afterwards.
    let rows = [
        (feature_list("a,b"), None, refused.clone(), ("fast,ib", "fast,ib")),
        (None, feature_list("x"), refused, ("fast,ib", "fast,ib")),
        (None, feature_list("ib"), Ok(1), ("fast,ib", "ib")),
        (None, feature_list(""), Ok(1), ("fast,ib", "")),
        (feature_list("fast,ib,x"), None, Ok(1), ("fast,ib,x", "fast,ib,x")),
        (feature_list("a,b"), feature_list("a"), Ok(1), ("a,b", "a")),
    ];
    for (available_features, active_features, expected, expected_lists) in rows {
        let mut world = world_with_gpus();
        let settings = NodeSettings { available_features, active_features, ..NodeSettings::default() };
        assert_eq!(world.update_node("n1", NodeChange::Set(Box::new(settings.clone()))), expected, "{settings:?}");
        let available = world.node("n1").features_available().join(",");
        let active = world.node("n1").inventory.features.join(",");
        assert_eq!((available.as_str(), active.as_str()), expected_lists, "{settings:?}");
    }
}

/// Checks the weight and the active features of `n1`, and that it still has the operator's comment and extra text.
#[track_caller]
fn assert_node_settings(world: &World, weight: u32, features: &str) {
    let node = world.node("n1");
    assert_eq!(node.inventory.weight, weight);
    assert_eq!(node.inventory.features.join(","), features);
    assert_eq!((node.comment.as_str(), node.extra.as_str()), ("c", "e"));
}

#[test]
fn an_operators_word_on_a_node_holds_until_its_daemon_states_something_new() {
    let mut world = world_with_gpus();
    let stated = (*world.node("n1").inventory).clone();
    let settings = NodeSettings {
        weight: Some(7),
        active_features: Some(vec!["ib".into()]),
        comment: Some("c".into()),
        extra: Some("e".into()),
        ..NodeSettings::default()
    };
    world.update_node("n1", NodeChange::Set(Box::new(settings))).unwrap();
    let effective = (*world.node("n1").inventory).clone();

    // The overrides survive when the daemon restarts, and when the controller registers the node again from its own
    // record.
    for inventory in [&stated, &effective, &stated] {
        world.register("n1", inventory.clone());
        assert_node_settings(&world, 7, "ib");
    }

    // A new value from the daemon replaces the override of that value only.
    world.register("n1", Inventory { weight: 3, ..stated.clone() });
    assert_node_settings(&world, 3, "ib");
    world.register("n1", Inventory { weight: 3, features: vec!["new".into()], ..stated });
    assert_node_settings(&world, 3, "new");
    assert_eq!(world.node("n1").stated, None);
}

/// Changes the partition `batch` as an operator.
fn update_partition(world: &mut World, change: PartitionChange) -> Result<u32, Refusal> {
    world.act(&OPERATOR, Act::UpdatePartition { name: "batch".into(), change: Box::new(change) })
}

#[test]
fn nodes_of_a_partition() {
    let unknown = Err(Refusal::UnknownNodeName { name: "n9".into() });
    // Each row has a series of changes, the result of the last, and the nodes afterwards. An empty list means all.
    let rows: Vec<(Vec<PartitionChange>, Result<u32, Refusal>, &[&str])> = vec![
        (vec![PartitionChange { nodes: Some(strings(&["n2"])), ..PartitionChange::default() }], Ok(1), &["n2"]),
        (vec![PartitionChange { nodes: Some(strings(&["n9"])), ..PartitionChange::default() }], unknown, &[]),
        (vec![PartitionChange { nodes_remove: strings(&["n1"]), ..PartitionChange::default() }], Ok(1), &["n2"]),
        (
            vec![PartitionChange { nodes_remove: strings(&["n1", "n2"]), ..PartitionChange::default() }],
            Err(Refusal::NoNodesLeft),
            &[],
        ),
        (
            vec![
                PartitionChange { nodes: Some(strings(&["n2"])), ..PartitionChange::default() },
                PartitionChange { nodes_add: strings(&["n1"]), ..PartitionChange::default() },
            ],
            Ok(1),
            &["n2", "n1"],
        ),
        (vec![PartitionChange { nodes_add: strings(&["n1"]), ..PartitionChange::default() }], Ok(1), &[]),
    ];
    for (changes, expected, nodes) in rows {
        let mut world = world_with_gpus();
        let mut last = None;
        for change in &changes {
            last = Some(update_partition(&mut world, change.clone()));
        }
        assert_eq!(last, Some(expected), "{changes:?}");
        assert_eq!(world.state.partition("batch").unwrap().nodes, nodes, "{changes:?}");
    }
}

#[test]
fn limits_of_a_partition() {
    let mut world = world_with_gpus();
    let change = PartitionChange {
        min_nodes: Some(1),
        max_nodes: Some(2),
        priority_tier: Some(3),
        priority_job_factor: Some(4),
        hidden: Some(true),
        root_only: Some(false),
        allow_accounts: Some(vec!["lab".into()]),
        deny_accounts: Some(vec!["old".into()]),
        allow_groups: Some(vec![("staff".into(), 50)]),
        allow_qos: Some(vec!["high".into()]),
        deny_qos: Some(vec!["low".into()]),
        def_mem: Some(MemoryLimit::PerNode(MemoryMib(2))),
        max_mem: Some(MemoryLimit::PerCpu(MemoryMib(3))),
        exclusive: Some(true),
        ..PartitionChange::default()
    };
    assert_eq!(update_partition(&mut world, change), Ok(1));
    let partition = world.state.partition("batch").unwrap();
    let expected = Partition {
        min_nodes: Some(1),
        max_nodes: Some(2),
        priority_tier: Some(3),
        priority_job_factor: Some(4),
        hidden: true,
        allow_accounts: vec!["lab".into()],
        deny_accounts: vec!["old".into()],
        allow_groups: vec![("staff".into(), 50)],
        allow_qos: vec!["high".into()],
        deny_qos: vec!["low".into()],
        def_mem_per_node: Some(MemoryMib(2)),
        max_mem: Some(MemoryLimit::PerCpu(MemoryMib(3))),
        exclusive: true,
        ..Partition::all_nodes("batch")
    };
    assert_eq!(**partition, expected);
    assert!(partition.takes_qos(Some("high")) && !partition.takes_qos(Some("low")) && !partition.takes_qos(None));

    // The largest number, an empty list and 0 remove a limit. A default per CPU replaces the one per node.
    let reset = PartitionChange {
        max_nodes: Some(u32::MAX),
        allow_groups: Some(Vec::new()),
        def_mem: Some(MemoryLimit::PerCpu(MemoryMib(1))),
        max_mem: Some(MemoryLimit::PerNode(MemoryMib(0))),
        ..PartitionChange::default()
    };
    assert_eq!(update_partition(&mut world, reset), Ok(1));
    let partition = world.state.partition("batch").unwrap();
    assert_eq!((partition.max_nodes, partition.max_mem, partition.def_mem_per_node), (None, None, None));
    assert_eq!(partition.def_mem_per_cpu, Some(MemoryMib(1)));
}

#[test]
fn groups_of_a_partition() {
    let mut world = world_with_gpus();
    let groups = Some(vec![("staff".to_owned(), 50), ("lab".to_owned(), 1001)]);
    update_partition(&mut world, PartitionChange { allow_groups: groups, ..PartitionChange::default() }).unwrap();
    let rows: [(Identity, Result<(), Refusal>); 3] =
        [(ALICE, Ok(())), (BOB, Err(Refusal::PartitionGroup)), (ROOT, Ok(()))];
    for (who, expected) in rows {
        let outcome = world.try_submit(&who, tasks(1));
        assert_eq!(outcome.map(|_| ()), expected, "{}", who.uid);
    }
}

fn max_per_node(mib: u64) -> Option<MemoryLimit> {
    Some(MemoryLimit::PerNode(MemoryMib(mib)))
}

fn max_per_cpu(mib: u64) -> Option<MemoryLimit> {
    Some(MemoryLimit::PerCpu(MemoryMib(mib)))
}

#[test]
fn memory_that_a_partition_takes() {
    use MemoryRequest::{Default, PerCpu, PerNode};
    // Each row has the partition's limit, the request, its CPUs on a node, and whether the partition accepts it.
    let rows = [
        (None, PerNode(MemoryMib(9)), 1, true),
        (max_per_node(8), PerNode(MemoryMib(8)), 1, true),
        (max_per_node(8), PerNode(MemoryMib(9)), 1, false),
        (max_per_node(8), PerNode(MemoryMib(0)), 1, false),
        (max_per_node(8), PerCpu(MemoryMib(2)), 4, true),
        (max_per_node(8), PerCpu(MemoryMib(3)), 4, false),
        (max_per_cpu(2), PerCpu(MemoryMib(3)), 1, false),
        (max_per_cpu(2), PerNode(MemoryMib(8)), 4, true),
        (max_per_cpu(2), PerNode(MemoryMib(9)), 4, false),
        (max_per_node(8), Default, 1, true),
    ];
    for (max_mem, asked, cpus, takes) in rows {
        let partition = Partition { max_mem, ..Partition::all_nodes("p") };
        assert_eq!(partition.takes_memory(asked, cpus), takes, "{max_mem:?} {asked:?} {cpus}");
    }
}

#[test]
fn a_saved_job_needs_only_the_rest_of_its_limit_before_its_deadline() {
    let mut world = World::new();
    let job = world.start_job(JobSpec { deadline: Some(world.now.plus_s(70)), ..tasks(1) });
    world.advance(40);
    let saved = gpun_core::checkpoint::Checkpoint { ran_s: 40, ..small_checkpoint() };
    world.report("n1", job, 1, released_with(world.now, saved));
    world.advance(5);
    assert_eq!(world.job_state(job), JobState::Pending, "20 s are left of the limit, and 25 s until the deadline");
    world.advance(10);
    assert_eq!(world.job_state(job), JobState::Deadline);
}

#[test]
fn a_job_that_misses_its_deadline_is_ended() {
    use JobState::{Deadline, Pending, Running};
    // The job has a limit of one minute. Each row has its deadline, its minimum time, whether it is placed, and its
    // state at some times. All times are seconds after the submission.
    let rows: [(u64, Option<u64>, bool, &[(u64, JobState)]); 4] = [
        (100, None, false, &[(40, Pending), (41, Deadline)]),
        (100, Some(20), false, &[(41, Pending), (80, Pending), (81, Deadline)]),
        (100, None, true, &[(41, Running), (100, Running), (101, Deadline)]),
        (1000, None, false, &[(900, Pending)]),
    ];
    for (deadline, time_min_s, is_placed, timeline) in rows {
        let mut world = world_with_gpus();
        let begin = world.now;
        let spec = JobSpec {
            deadline: Some(begin.plus_s(deadline)),
            time_limit: Some(TimeLimit::Seconds(60)),
            time_min: time_min_s.map(TimeLimit::Seconds),
            ..tasks(1)
        };
        let job = world.submit(spec);
        if is_placed {
            world.place(job, &["n1"]);
        }

        for (seconds, state) in timeline {
            let is_due = world.state.next_due().is_some_and(|due| due <= begin.plus_s(*seconds));
            let is_missed = *state == Deadline;
            assert!(is_due || !is_missed, "a tick is due when the deadline is missed");
            let outcomes = world.apply_entry(begin.plus_s(*seconds), vec![Command::Tick]);
            assert!(matches!(outcomes[..], [Outcome::Done { .. }]));
            assert_eq!(world.job(job).state, *state, "{deadline} {time_min_s:?} after {seconds}");
            if is_missed {
                assert_eq!(world.job(job).reason, Reason::DeadLine);
                assert_eq!(world.job(job).end_order.is_some(), is_placed, "a running job's node is ordered to end it");
            }
        }
    }
}

#[test]
fn tasks_follow_new_tasks_per_node_and_only_arrays_are_throttled() {
    let mut world = World::new();
    for (asked, wanted) in [(1, 2), (3, 3)] {
        let job = world.submit(tasks(asked));
        world.act(&ROOT, update(job, JobChange { ntasks_per_node: Some(2), ..no_change() })).unwrap();
        assert_eq!(world.job(job).spec.tasks(), wanted);
        assert!(world.act(&ROOT, update(job, JobChange { array_max_running: Some(1), ..no_change() })).is_err());
    }
}

#[test]
fn the_events_and_the_recipient_of_mail_change_separately() {
    let mail = |on: &[MailEvent], to: Option<&str>| MailOptions {
        on: on.to_vec(),
        each_task: false,
        to: to.map(str::to_owned),
        is_off: false,
    };
    let mut world = World::new();
    let job = world.submit(tasks(1));
    for (mail_events, mail_to, wanted) in [
        (None, Some("bob"), mail(&[], Some("bob"))),
        (Some(mail(&[MailEvent::End], None)), None, mail(&[MailEvent::End], Some("bob"))),
        (None, Some(""), mail(&[MailEvent::End], None)),
        (Some(mail(&[], None)), None, mail(&[], None)),
    ] {
        let change = JobChange { mail_events, mail_to: mail_to.map(str::to_owned), ..no_change() };
        assert_eq!(world.act(&BOB, update(job, change.clone())), Err(Refusal::AccessDenied));
        assert_eq!(world.act(&ALICE, update(job, change)), Ok(1));
        assert_eq!(world.job(job).spec.mail, Some(wanted));
    }
}

#[test]
fn gpus_that_an_update_adds_count_after_a_total_of_none() {
    let per_node = JobChange { gres: Some(gpus(1)), ..no_change() };
    let per_task = JobChange { gres_per_task: Some(gpus(1)), ..no_change() };
    for change in [per_node, per_task] {
        let mut world = world_with_gpus();
        let job = world.submit(JobSpec { gres_total: gpus(0), ..tasks(1) });
        world.act(&ALICE, update(job, change)).unwrap();
        assert_eq!(world.job(job).spec.gpus_of_job(), 1);
    }
}

#[test]
fn a_total_of_cpus_adds_room_and_no_tasks() {
    // The columns are the job's tasks, the CPUs of each, the new total, and the CPUs that the job then needs.
    let rows = [(None, None, 2, 2), (None, Some(2), 3, 4), (None, Some(4), 2, 4), (Some(2), None, 4, 2)];
    for (ntasks, cpus_per_task, total, expected) in rows {
        let mut world = world_with_gpus();
        let job = world.submit(JobSpec { ntasks, cpus_per_task, ..tasks(1) });
        world.act(&ALICE, update(job, JobChange { cpus: Some(total), ..no_change() })).unwrap();
        let spec = &world.job(job).spec;
        assert_eq!((spec.ntasks, spec.cpus_of_job()), (ntasks, expected), "{ntasks:?} {cpus_per_task:?} {total}");
    }
}

fn timed_partition(name: &str, default_minutes: u64, max_minutes: u64) -> Partition {
    Partition {
        default_time: Some(minutes(default_minutes)),
        max_time: minutes(max_minutes),
        is_default: name == "short",
        ..Partition::all_nodes(name)
    }
}

#[test]
fn a_job_that_changes_its_partition_keeps_its_default_limit_up_to_the_maximum() {
    for (from, to, expected) in [("short", "long", 10), ("long", "short", 60)] {
        let mut world = world_with_gpus();
        world.configure(settings(), vec![timed_partition("short", 10, 60), timed_partition("long", 120, 600)]);
        let job = world.submit(JobSpec { partitions: strings(&[from]), time_limit: None, ..tasks(1) });
        world.act(&ALICE, update(job, JobChange { partitions: Some(strings(&[to])), ..no_change() })).unwrap();
        assert_eq!(world.job(job).time_limit, minutes(expected), "from {from} to {to}");
    }
}

#[test]
fn a_job_loses_the_partitions_that_take_no_submissions() {
    let mut world = world_with_gpus();
    let drained = Partition { state: PartitionState::Drain, is_default: false, ..Partition::all_nodes("drained") };
    world.configure(settings(), vec![Partition::all_nodes("open"), drained]);
    let both = strings(&["drained", "open"]);
    let job = world.submit(JobSpec { partitions: both.clone(), ..tasks(1) });
    assert_eq!(world.job(job).spec.partitions, ["open"]);
    world.act(&ALICE, update(job, JobChange { partitions: Some(both), ..no_change() })).unwrap();
    assert_eq!(world.job(job).spec.partitions, ["open"]);
    let only_drained = JobSpec { partitions: strings(&["drained"]), ..tasks(1) };
    assert_eq!(world.try_submit(&ALICE, only_drained), Err(Refusal::PartitionInactive));
}
