//! Tests the order in which jobs start, which jobs must not be delayed, and the reasons of those that wait.

use crate::build::*;
use gpun_core::{
    Command, JobId, Outcome, Refusal, TimeLimit,
    command::{Act, EndKind, NodeChange, PartitionChange},
    dependency::{Condition, Dependency, DependencyKind},
    job::Reason,
    node::Inventory,
    partition::{Partition, PartitionState},
    reservation::{Reservation, ReservationFlag},
    settings::License,
    spec::{JobSpec, LicenseRequest},
};
use gpun_sched::{PlanLimits, Shortage, why};

fn with_priority(spec: JobSpec, priority: u32) -> JobSpec {
    JobSpec { priority: Some(priority), ..spec }
}

#[test]
fn the_queue_is_in_order_of_priority_then_number() {
    let mut cluster = Cluster::uniform(1, cpu_node(3));
    for value in [5, 9, 5, 7] {
        cluster.submit(with_priority(task_job(1, 60), value));
    }
    let plan = cluster.run_plan();
    assert_eq!(cluster.starts(&plan), ["2=n1:1", "4=n1:1", "1=n1:1"]);
}

#[test]
fn a_higher_tier_goes_first() {
    let fast = Partition { priority_tier: Some(5), ..partition("fast", &[]) };
    let mut cluster = Cluster::new(vec![("n1", cpu_node(1))], vec![Partition::all_nodes("batch"), fast]);
    cluster.submit(with_priority(task_job(1, 60), 900));
    cluster.submit(with_priority(in_partition("fast", task_job(1, 60)), 1));
    let plan = cluster.run_plan();
    assert_eq!(cluster.starts(&plan), ["2=n1:1"]);
}

#[test]
fn a_job_in_two_partitions_starts_once_where_it_fits() {
    let fast = Partition { priority_tier: Some(5), ..partition("fast", &["n1"]) };
    for tier in [None, Some(5)] {
        let slow = Partition { priority_tier: tier, ..partition("slow", &["n2"]) };
        let mut cluster = Cluster::new(vec![("n1", cpu_node(1)), ("n2", cpu_node(1))], vec![fast.clone(), slow]);
        for _ in 0..3 {
            cluster.submit(JobSpec { partitions: vec!["fast".into(), "slow".into()], ..task_job(1, 60) });
        }
        let plan = cluster.run_plan();
        assert_eq!(cluster.starts(&plan), ["1=n1:1", "2=n2:1"], "{tier:?}");
        assert_eq!(cluster.verdict(JobId(3)).reason, Reason::Resources);
    }
}

/// The node has 4 CPUs. Job 1 holds 3 of them for 100 s, and job 2 needs all 4.
#[test]
fn backfill_never_delays_the_first_that_waits() {
    // Each row has the CPUs and the time limit of a third job, and whether that job starts.
    for (size, seconds, starts) in [(1, 100, true), (1, 99, true), (1, 101, false), (2, 50, false)] {
        let mut cluster = Cluster::uniform(1, cpu_node(4));
        let first = cluster.submit(task_job(3, 100));
        cluster.run_plan();
        cluster.launch(first);
        let big = cluster.submit(task_job(4, 100));
        let small = cluster.submit(task_job(size, seconds));

        let plan = cluster.run_plan();
        let started = placed_jobs(&plan).contains(&small);
        assert_eq!(started, starts, "{size} CPUs for {seconds} s");
        let verdict = plan.verdict(&cluster.state, cluster.job(big)).expect("the job is waiting");
        assert_eq!((verdict.reason, verdict.start_estimate), (Reason::Resources, Some(START.plus_s(100))));
        assert_eq!(verdict.planned_nodes.len(), 1);
        if !starts {
            let behind = cluster.verdict(small);
            assert_eq!((behind.reason, behind.behind), (Reason::Priority, Some(big)));
        }
    }
}

#[test]
fn long_jobs_fill_what_a_reservation_leaves() {
    let mut cluster = Cluster::uniform(2, cpu_node(4));
    cluster.submit(on_nodes(task_job(3, 100), &["n1"]));
    cluster.submit(on_nodes(task_job(4, 500), &["n2"]));
    cluster.run_plan();

    // Two of n1's four CPUs are held for the waiting job from 100 s on. That leaves two for long jobs, but only one of
    // them is free now.
    let waiting = cluster.submit(task_job(2, 1000));
    let long = cluster.submit(task_job(1, 5000));
    let longer = cluster.submit(task_job(1, 5000));
    let plan = cluster.run_plan();
    assert_eq!(placed_jobs(&plan), [long]);
    assert_eq!(cluster.verdict(waiting).start_estimate, Some(START.plus_s(100)));
    assert_eq!(cluster.verdict(longer).reason, Reason::Priority);
}

#[test]
fn each_partition_has_its_own_first_job() {
    let partitions = vec![partition("a", &["n1"]), partition("b", &["n2"])];
    let mut cluster = Cluster::new(vec![("n1", cpu_node(1)), ("n2", cpu_node(1))], partitions);
    cluster.submit(in_partition("a", task_job(1, 100)));
    cluster.submit(in_partition("b", task_job(1, 200)));
    cluster.run_plan();

    let first_in_a = cluster.submit(in_partition("a", task_job(1, 10)));
    let first_in_b = cluster.submit(in_partition("b", task_job(1, 10)));
    let second_in_b = cluster.submit(in_partition("b", task_job(1, 10)));
    for (job, reason, start_s) in [
        (first_in_a, Reason::Resources, 100),
        (first_in_b, Reason::Resources, 200),
        (second_in_b, Reason::Priority, 210),
    ] {
        let verdict = cluster.verdict(job);
        assert_eq!(verdict.reason, reason, "job {job}");
        assert_eq!(verdict.start_estimate.map(|time| time.since_s(START)), Some(start_s), "job {job}");
    }
}

#[test]
fn partitions_that_share_nodes_respect_each_other() {
    let partitions = vec![partition("a", &["n1", "n2"]), partition("b", &["n2"])];
    let mut cluster = Cluster::new(vec![("n1", cpu_node(2)), ("n2", cpu_node(2))], partitions);
    cluster.submit(in_partition("a", on_nodes(task_job(1, 100), &["n1"])));
    cluster.run_plan();

    // The short job ends on n2 just when the wide job needs that node.
    let wide = cluster.submit(in_partition("a", node_job(2, 2, 300)));
    let short = cluster.submit(in_partition("b", task_job(2, 100)));
    let plan = cluster.run_plan();
    assert_eq!(cluster.starts(&plan), [format!("{short}=n2:2")]);
    assert_eq!(cluster.verdict(wide).start_estimate, Some(START.plus_s(100)));

    // The wide job holds n2 from 100 s to 400 s, so the next job on n2 starts after it.
    let long = cluster.submit(in_partition("b", task_job(2, 101)));
    let verdict = cluster.verdict(long);
    assert_eq!((verdict.reason, verdict.start_estimate), (Reason::Resources, Some(START.plus_s(400))));
}

#[test]
fn arrays_start_many_tasks_at_once() {
    // Each row has the last task of an array that begins at 2, its limit on running tasks, and the tasks that start.
    let rows = [(10, None, vec![2, 3, 4, 5]), (10, Some(2), vec![2, 3]), (3, None, vec![2, 3])];
    for (last, max_running, expected) in rows {
        let mut cluster = Cluster::uniform(2, cpu_node(2));
        let id = cluster.submit(as_array(task_job(1, 60), 2, last, max_running));
        let plan = cluster.run_plan();
        let started: Vec<u32> = plan.placements.iter().filter_map(|placement| placement.task).collect();
        assert_eq!(started, expected);

        // If tasks are left, the array still has a waiting record.
        if let Some(job) = cluster.state.job(id)
            && job.run.is_none()
        {
            let reason = if max_running.is_some() { Reason::ArrayTaskLimit } else { Reason::Resources };
            assert_eq!(plan.verdict(&cluster.state, job).expect("the job is waiting").reason, reason);
            assert_eq!(cluster.verdict(id).reason, reason, "the next plan has the same reason");
        }
    }
}

#[test]
fn reasons_that_no_node_decides() {
    let mut down = partition("down", &[]);
    down.state = PartitionState::Down;
    let mut cluster = Cluster::new(
        vec![("n1", cpu_node(4)), ("n2", cpu_node(4))],
        vec![
            Partition::all_nodes("batch"),
            down,
            Partition { max_nodes: Some(1), max_time: TimeLimit::Seconds(600), ..partition("small", &[]) },
            partition("late", &[]),
        ],
    );
    let begin = START.plus_s(50);
    // Each row has a job, its reason to wait, and its expected start.
    let rows = [
        (JobSpec { hold: true, ..task_job(1, 60) }, Reason::HeldUser, None),
        (JobSpec { priority: Some(0), ..task_job(1, 60) }, Reason::HeldAdmin, None),
        (JobSpec { begin: Some(begin), ..task_job(1, 60) }, Reason::BeginTime, Some(begin)),
        (in_partition("down", task_job(1, 60)), Reason::PartitionDown, None),
        (in_partition("small", task_job(1, 700)), Reason::PartitionTimeLimit, None),
        (in_partition("small", node_job(2, 1, 60)), Reason::PartitionNodeLimit, None),
        (in_partition("late", task_job(1, 60)), Reason::PartitionInactive, None),
    ];
    let ids: Vec<JobId> = rows.iter().map(|(spec, _, _)| cluster.submit(spec.clone())).collect();
    // An inactive partition accepts no jobs, so `late` becomes inactive only after the submissions.
    let change = PartitionChange { state: Some(PartitionState::Inactive), ..PartitionChange::default() };
    cluster.act(Act::UpdatePartition { name: "late".into(), change: Box::new(change) });

    let plan = cluster.run_plan();
    assert_eq!(plan.placements, []);
    assert_eq!(plan.next_due, Some(begin));
    for (id, (_, reason, start)) in ids.iter().zip(rows) {
        let verdict = cluster.verdict(*id);
        assert_eq!((verdict.reason, verdict.start_estimate), (reason, start), "job {id}");
    }

    // Only the job with a begin time stops waiting.
    cluster.advance(50);
    assert_eq!(cluster.run_plan().placements.len(), 1);
}

/// Returns a dependency with a single condition.
fn depends_on(kind: DependencyKind, job: JobId) -> Dependency {
    Dependency { conditions: vec![Condition::new(kind, job)], any: false }
}

#[test]
fn jobs_that_depend_on_others_are_no_candidates() {
    let mut cluster = Cluster::uniform(1, cpu_node(1));
    let running = cluster.submit(task_job(1, 60));
    cluster.run_plan();

    let after_running = depends_on(DependencyKind::AfterAny, running);
    let first =
        cluster.submit(with_priority(JobSpec { dependency: Some(after_running), ..task_job(1, 60) }, 9_000_000));
    let next = cluster.submit(task_job(1, 60));
    assert_eq!(cluster.verdict(first).reason, Reason::Dependency);
    assert_eq!(cluster.verdict(next).reason, Reason::Resources, "the dependent job is not ahead of it");
    assert_eq!(cluster.plan().looked_at, 1, "the pass ends at the first job that depends on another");

    cluster.cancel(next);
    let after_cancelled = Dependency { any: true, ..depends_on(DependencyKind::AfterOk, next) };
    let lost = cluster.submit(JobSpec { dependency: Some(after_cancelled), ..task_job(1, 60) });
    assert_eq!(cluster.verdict(lost).reason, Reason::DependencyNeverSatisfied);
}

/// Returns a job of one task that asks for these licences. A count of `None` means one.
fn licensed_job(wanted: &[(&str, Option<u32>)]) -> JobSpec {
    let licenses = wanted.iter().map(|&(name, count)| LicenseRequest { name: name.to_owned(), count }).collect();
    JobSpec { licenses, ..task_job(1, 60) }
}

#[test]
fn licences_are_shared_by_the_whole_cluster() {
    let mut cluster = Cluster::uniform(2, cpu_node(8));
    cluster.configure(|settings| {
        settings.licenses =
            vec![License { name: "ansys".to_owned(), total: 1 }, License { name: "matlab".to_owned(), total: 4 }];
    });

    // A request for more licences than exist, or for unknown ones, is refused.
    for (licenses, allowed) in [
        (&[("matlab", Some(4))][..], true),
        (&[("matlab", Some(5))], false),
        (&[("matlab", Some(3)), ("matlab", Some(2))], false),
        (&[("other", None)], false),
        (&[("other", Some(0))], false),
    ] {
        let outcome = cluster.try_submit(JobSpec { hold: true, ..licensed_job(licenses) });
        assert_eq!(outcome != Outcome::Refused(Refusal::License), allowed, "{licenses:?}");
    }

    // The second job finds too few licences, and the others start.
    let first = cluster.submit(licensed_job(&[("matlab", Some(3)), ("ansys", None)]));
    let second = cluster.submit(licensed_job(&[("matlab", Some(2))]));
    let third = cluster.submit(licensed_job(&[("matlab", None)]));
    let fourth = cluster.submit(task_job(1, 60));
    let plan = cluster.run_plan();
    assert_eq!(placed_jobs(&plan), [first, third, fourth], "a job that waits for licences blocks no other job");
    assert_eq!((cluster.state.license_used("matlab"), cluster.state.license_used("ansys")), (4, 1));
    assert_eq!(cluster.verdict(second).reason, Reason::Licenses);

    // Behind a job that waits for resources, the reason changes.
    let large = cluster.submit(with_priority(node_job(2, 8, 60), 2_000_000_000));
    assert_eq!(cluster.verdict(large).reason, Reason::Resources);
    assert_eq!(cluster.verdict(second).reason, Reason::Priority, "the job could not start even with its licences");
    cluster.cancel(large);

    // Jobs that end return their licences.
    cluster.end(first);
    cluster.end(third);
    let plan = cluster.run_plan();
    assert_eq!(plan.placements.len(), 1);
    assert_eq!((cluster.state.license_used("matlab"), cluster.state.license_used("ansys")), (2, 0));
}

#[test]
fn reasons_of_nodes_that_are_away() {
    let mut cluster = Cluster::uniform(3, cpu_node(2));
    let named = cluster.submit(JobSpec { nodes_min: Some(2), ..on_nodes(task_job(2, 60), &["n2", "n3"]) });
    let wide = cluster.submit(node_job(3, 1, 60));
    cluster.update_node("n3", NodeChange::Down { reason: "test".into() });
    let small = cluster.submit(task_job(1, 60));
    let plan = cluster.run_plan();
    assert_eq!(cluster.starts(&plan), [format!("{small}=n1:1")]);

    let verdict = cluster.verdict(named);
    let away = cluster.state.node_named("n3").expect("the node exists").id;
    assert_eq!((verdict.reason, verdict.unavailable_nodes), (Reason::ReqNodeNotAvail, vec![away]));
    let verdict = cluster.verdict(wide);
    assert_eq!((verdict.reason, verdict.needs_down_nodes, verdict.start_estimate), (Reason::Resources, true, None));
}

#[test]
fn what_no_node_could_run_blocks_nobody() {
    let mut cluster = Cluster::uniform(2, cpu_node(2));
    let too_large = cluster.submit(task_job(4, 60));
    // After n1 has lost a CPU, the whole cluster is too small for that job.
    cluster.register_node("n1", cpu_node(1));
    let small = cluster.submit(task_job(1, 60));
    let plan = cluster.run_plan();
    assert_eq!(cluster.starts(&plan), [format!("{small}=n1:1")]);
    assert_eq!(cluster.verdict(too_large).reason, Reason::BadConstraints);
}

#[test]
fn limits_end_a_plan_and_the_next_goes_on() {
    let mut cluster = Cluster::uniform(1, cpu_node(8));
    cluster.submit(as_array(task_job(1, 60), 0, 9, None));
    let limits = PlanLimits { placements_max: 3, ..PlanLimits::default() };
    let mut started = Vec::new();
    loop {
        let plan = gpun_sched::plan(&cluster.state, cluster.now, &limits);
        assert!(plan.placements.len() <= 3);
        started.extend(plan.placements.iter().filter_map(|placement| placement.task));
        for placement in &plan.placements {
            cluster.apply_ok(Command::Place(placement.clone()));
        }
        if !plan.unfinished {
            break;
        }
    }
    assert_eq!(started, [0, 1, 2, 3, 4, 5, 6, 7]);
}

#[test]
fn jobs_that_overrun_are_taken_to_end_at_once() {
    let mut cluster = Cluster::uniform(1, cpu_node(1));
    let first = cluster.submit(task_job(1, 60));
    cluster.run_plan();
    cluster.launch(first);
    let next = cluster.submit(task_job(1, 60));
    cluster.advance(100);
    assert_eq!(cluster.verdict(next).start_estimate, Some(cluster.now.plus_s(1)));

    cluster.cancel(first);
    assert_eq!(cluster.verdict(next).start_estimate, Some(cluster.now.plus_s(30)), "a cancelled job has 30 s to end");
}

#[test]
fn why_tells_who_is_ahead_and_what_is_missing() {
    let mut cluster = Cluster::uniform(4, gpu_node(4, &[("a100", 2)]));
    // Each node has another shortage: CPUs on n1, GPUs on n2, a drain on n3, and memory on n4.
    cluster.submit(on_nodes(task_job(4, 100), &["n1"]));
    cluster.submit(with_gpus(on_nodes(task_job(1, 100), &["n2"]), None, 2));
    cluster.update_node("n3", NodeChange::Drain { reason: "test".into() });
    cluster.submit(on_nodes(with_memory(task_job(1, 100), 4), &["n4"]));
    cluster.run_plan();

    let first = cluster.submit(with_gpus(task_job(2, 100), None, 1));
    let job = cluster.submit(with_gpus(task_job(2, 100), Some("a100"), 1));
    let plan = cluster.run_plan();
    let explanation = why(&cluster.state, &plan, job).expect("the job is waiting");
    assert_eq!((explanation.ahead, explanation.ahead_first), (1, vec![first]));
    assert_eq!((explanation.nodes_total, explanation.nodes_fitting), (4, 0));
    let expected =
        vec![(Shortage::Drained, 1), (Shortage::Cpus, 1), (Shortage::Memory, 1), (Shortage::Gres("gpu".into()), 1)];
    let counts: Vec<_> = explanation.shortages.into_iter().map(|(shortage, nodes)| (shortage, nodes.len())).collect();
    assert_eq!(counts, expected);
    assert_eq!(explanation.verdict.behind, Some(first));
    assert_eq!(why(&cluster.state, &plan, JobId(1)), None, "a running job waits for nothing");
}

/// Creates the reservation `r` of n1 for the default user. It begins in 100 s and lasts for 1000 s.
fn reserve_n1(cluster: &mut Cluster, flags: &[ReservationFlag]) {
    let start = cluster.now.plus_s(100);
    let reservation = Reservation {
        name: "r".into(),
        start,
        end: start.plus_s(1000),
        nodes: vec!["n1".into()],
        users: vec!["u".into()],
        uids: vec![1000],
        flags: flags.to_vec(),
        ..Reservation::default()
    };
    let act = Act::CreateReservation(Box::new(reservation));
    assert!(matches!(cluster.apply(Command::Act { who: ROOT, act }), Outcome::Reserved { .. }));
}

#[test]
fn reservations_keep_their_nodes_for_their_users() {
    // A job that ends before the reservation may start on its node. A longer job goes elsewhere.
    let mut cluster = Cluster::uniform(2, cpu_node(1));
    reserve_n1(&mut cluster, &[]);
    let long = cluster.submit(task_job(1, 500));
    let short = cluster.submit(task_job(1, 50));
    let plan = cluster.run_plan();
    assert_eq!(cluster.starts(&plan), [format!("{long}=n2:1"), format!("{short}=n1:1")]);

    // If there is no other node, the job waits, and its reason depends on the kind of reservation.
    for (flags, reason) in [(&[][..], Reason::Resources), (&[ReservationFlag::Maint][..], Reason::ReqNodeNotAvail)] {
        let mut cluster = Cluster::uniform(1, cpu_node(1));
        reserve_n1(&mut cluster, flags);
        let long = cluster.submit(task_job(1, 500));
        assert!(cluster.plan().placements.is_empty());
        assert_eq!(cluster.verdict(long).reason, reason);
        assert_eq!(cluster.verdict(long).reserved_for_maintenance, reason == Reason::ReqNodeNotAvail);
        cluster.advance(1100);
        assert_eq!(cluster.starts(&cluster.plan()), [format!("{long}=n1:1")], "the reservation is over");
    }

    // The jobs of the reservation's users wait for it to begin, and start inside it.
    let mut cluster = Cluster::uniform(2, cpu_node(1));
    reserve_n1(&mut cluster, &[]);
    let own = cluster.submit(JobSpec { reservation: Some("r".into()), ..task_job(1, 500) });
    assert_eq!(cluster.verdict(own).reason, Reason::Reservation);
    assert_eq!(cluster.verdict(own).start_estimate, Some(cluster.now.plus_s(100)));
    cluster.advance(100);
    assert_eq!(cluster.starts(&cluster.plan()), [format!("{own}=n1:1")]);
    cluster.advance(600);
    assert_eq!(cluster.verdict(own).reason, Reason::Reservation, "the job would outlast the reservation");
}

/// A program detects the processor's features only when it starts, so it still relies on them after a restore.
#[test]
fn a_saved_job_goes_on_where_the_processor_can_do_as_much() {
    let with_avx512 = Inventory { processor: strings(&["avx", "avx512f"]), ..cpu_node(1) };
    let without_avx512 = Inventory { processor: strings(&["avx"]), ..cpu_node(1) };
    let mut cluster = Cluster::with_nodes(vec![("n1", with_avx512), ("n2", without_avx512)]);
    let job = cluster.submit(JobSpec { requeue: Some(false), ..task_job(1, 600) });
    cluster.run_plan();
    cluster.launch(job);
    cluster.end_with_checkpoint(job, &["avx", "avx512f"]);

    cluster.update_node("n1", NodeChange::Drain { reason: "its owner".to_owned() });
    let plan = cluster.run_plan();
    assert!(plan.placements.is_empty());
    let shortages = why(&cluster.state, &plan, job).expect("the job is waiting").shortages;
    let missing = Shortage::Processor("avx512f".to_owned());
    assert!(shortages.iter().any(|(shortage, nodes)| *shortage == missing && nodes.len() == 1), "{shortages:?}");

    cluster.update_node("n1", NodeChange::Resume);
    assert_eq!(cluster.starts(&cluster.plan()), ["1=n1:1"]);
}

#[test]
fn a_saved_job_is_restored_on_one_node() {
    for nodes_max in [None, Some(3)] {
        let mut cluster = Cluster::with_nodes(vec![("n1", cpu_node(2))]);
        let job = cluster.submit(JobSpec { nodes_max, ..task_job(2, 600) });
        cluster.run_plan();
        cluster.launch(job);
        cluster.end_with_checkpoint(job, &[]);
        cluster.register_node("n2", cpu_node(1));
        cluster.register_node("n3", cpu_node(1));
        assert_eq!(cluster.starts(&cluster.plan()), ["1=n1:2"]);

        cluster.update_node("n1", NodeChange::Drain { reason: "its owner".to_owned() });
        let plan = cluster.run_plan();
        assert_eq!(cluster.starts(&plan), ["1=n2:1,n3:1"]);
        assert!(cluster.job(job).checkpoint.is_none());
    }
}

#[test]
fn a_failed_restore_is_tried_on_another_node_if_one_could_take_the_job() {
    // The restore fails on n1. Each row has the CPUs of n2, whether n2 is drained, and where the job starts next.
    for (other_cpus, is_drained, expected) in [(2, false, "1=n2:2"), (2, true, "1=n1:2"), (1, false, "1=n1:2")] {
        let mut cluster = Cluster::with_nodes(vec![("n1", cpu_node(2)), ("n2", cpu_node(other_cpus))]);
        let job = cluster.submit(node_job(1, 2, 600));
        cluster.run_plan();
        cluster.launch(job);
        cluster.end_with_checkpoint(job, &[]);
        cluster.run_plan();
        cluster.end_as(job, EndKind::RestoreFailed, None);
        if is_drained {
            cluster.update_node("n2", NodeChange::Drain { reason: "its owner".to_owned() });
        }
        assert_eq!(cluster.starts(&cluster.plan()), [expected]);
    }
}

#[test]
fn a_job_that_would_take_less_time_starts_before_room_is_needed() {
    let mut cluster = Cluster::uniform(2, cpu_node(2));
    cluster.submit(on_nodes(task_job(2, 1800), &["n1"]));
    cluster.run_plan();
    cluster.submit(node_job(2, 2, 600));

    // n2 is idle for 1800 s. Only the last of these jobs accepts a limit that short.
    let inflexible = cluster.submit(task_job(1, 7200));
    let too_long = cluster.submit(JobSpec { time_min: Some(TimeLimit::Seconds(3600)), ..task_job(1, 7200) });
    let flexible = cluster.submit(JobSpec { time_min: Some(TimeLimit::Seconds(600)), ..task_job(1, 7200) });
    let plan = cluster.run_plan();
    let started: Vec<_> = plan.placements.iter().map(|placement| (placement.job, placement.time_limit)).collect();
    assert_eq!(started, [(flexible, Some(TimeLimit::Seconds(1800)))], "jobs {inflexible} and {too_long} must wait");
    assert_eq!(cluster.job(flexible).time_limit, TimeLimit::Seconds(1800));

    cluster.act(Act::Requeue { jobs: job_ref(flexible), hold: true });
    cluster.end(flexible);
    assert_eq!(cluster.job(flexible).time_limit, TimeLimit::Seconds(7200), "a requeue restores the requested limit");
}

#[test]
fn a_missing_home_is_the_cause_only_where_the_job_would_fit() {
    // With n1 drained, only n2 is left, which runs nothing but sealed jobs. Each row has a job and its shortage there.
    let rows = [
        (task_job(1, 600), Shortage::Apart),
        (with_memory(task_job(1, 600), 5), Shortage::TooSmall),
        (JobSpec { mincpus: Some(5), ..task_job(1, 600) }, Shortage::TooSmall),
    ];
    for (spec, expected) in rows {
        let apart = Inventory { apart: true, seals: true, ..cpu_node(2) };
        let mut cluster = Cluster::with_nodes(vec![("n1", cpu_node(8)), ("n2", apart)]);
        let job = cluster.submit(spec);
        cluster.update_node("n1", NodeChange::Drain { reason: "its owner".to_owned() });
        let shortages = why(&cluster.state, &cluster.plan(), job).expect("the job is waiting").shortages;
        assert!(shortages.iter().any(|(shortage, _)| *shortage == expected), "{shortages:?}");
    }
}
