//! Tests backfill: when waiting jobs are expected to start, and which jobs may start before them.

use crate::build::*;
use gpun_core::{
    IndexSet, JobId,
    checkpoint::CheckpointOptions,
    command::Act,
    job::Reason,
    lending::LendingTerms,
    node::Inventory,
    partition::Partition,
    reservation::{Reservation, ReservationFlag},
    spec::JobSpec,
};

/// Runs a plan, and returns the expected start of each job in seconds since [`START`].
fn expected_starts<const N: usize>(cluster: &mut Cluster, jobs: [JobId; N]) -> [Option<u64>; N] {
    let plan = cluster.run_plan();
    jobs.map(|job| {
        let verdict = plan.verdict(&cluster.state, cluster.job(job))?;
        Some(verdict.start_estimate?.since_s(START))
    })
}

/// Returns the node with lending hours that end `seconds` after [`START`].
fn lent_for(seconds: u64, node: Inventory) -> Inventory {
    let terms = LendingTerms { closes: Some(START.plus_s(seconds)), ..LendingTerms::default() };
    Inventory { terms: Some(Box::new(terms)), ..node }
}

#[test]
fn each_waiting_job_gets_the_first_gap_that_is_long_enough() {
    let mut cluster = Cluster::uniform(2, cpu_node(1));
    cluster.submit(task_job(1, 100));
    cluster.submit(task_job(1, 500));
    cluster.run_plan();

    // One node is idle from 100 s until the job on both nodes starts at 500 s. Only the third job fits into that gap.
    let jobs =
        [node_job(2, 1, 100), task_job(1, 401), task_job(1, 400), task_job(1, 10)].map(|spec| cluster.submit(spec));
    assert_eq!(expected_starts(&mut cluster, jobs), [500, 600, 100, 600].map(Some));
}

#[test]
fn a_job_is_held_back_only_by_the_room_that_is_kept_on_its_own_node() {
    let mut cluster = Cluster::uniform(2, cpu_node(2));
    cluster.submit(on_nodes(task_job(1, 100), &["n1"]));
    cluster.submit(on_nodes(task_job(1, 900), &["n2"]));
    cluster.run_plan();

    // All of n1 is needed at 100 s and all of n2 at 900 s, so a job of at most 900 s can still start on n2.
    cluster.submit(on_nodes(node_job(1, 2, 100), &["n1"]));
    cluster.submit(on_nodes(node_job(1, 2, 100), &["n2"]));
    cluster.submit(task_job(1, 901));
    cluster.submit(task_job(1, 900));
    let plan = cluster.run_plan();
    assert_eq!(cluster.starts(&plan), ["6=n2:1"]);
}

fn reserve_from_300_to_1000(cluster: &mut Cluster) {
    cluster.act(Act::CreateReservation(Box::new(Reservation {
        name: "work".into(),
        start: START.plus_s(300),
        end: START.plus_s(1000),
        nodes: vec!["n1".into()],
        uids: vec![0],
        flags: vec![ReservationFlag::Maint],
        ..Reservation::default()
    })));
}

#[test]
fn a_saved_job_continues_before_a_reservation_if_the_rest_of_its_limit_fits() {
    for (limit_s, continues) in [(290, true), (310, false)] {
        let mut cluster = Cluster::uniform(1, cpu_node(1));
        let job = cluster.submit(task_job(1, limit_s));
        cluster.run_plan();
        cluster.launch(job);
        cluster.advance(200);
        let checkpoint = gpun_core::checkpoint::Checkpoint { ran_s: 200, ..cluster.checkpoint() };
        cluster.end_as(job, gpun_core::command::EndKind::Released, Some(checkpoint));
        reserve_from_300_to_1000(&mut cluster);
        cluster.run_plan();
        assert_eq!(cluster.job(job).holds_resources(), continues, "{limit_s}");
    }
}

#[test]
fn a_start_is_expected_after_a_reservation_that_the_job_would_run_into() {
    let mut cluster = Cluster::uniform(1, cpu_node(1));
    cluster.submit(task_job(1, 100));
    cluster.run_plan();
    reserve_from_300_to_1000(&mut cluster);

    // The node is free from 100 s to 300 s. The second job would fit only if it started now, and the third does fit.
    let jobs = [task_job(1, 400), task_job(1, 250), task_job(1, 200)].map(|spec| cluster.submit(spec));
    assert_eq!(expected_starts(&mut cluster, jobs), [1000, 1400, 100].map(Some));
    assert_eq!(cluster.plan().verdicts[&jobs[0]].reason, Reason::ReqNodeNotAvail);
}

#[test]
fn lending_hours_end_and_begin() {
    // A first job occupies `day` for 100 s. The second follows it if `day` is still lent then, or waits for `night`.
    for (closes_at, start) in [(200, 100), (100, 5000)] {
        let day = lent_for(closes_at, cpu_node(1));
        let night = taken_back(cpu_node(1), IndexSet::new(), Some(START.plus_s(5000)));
        let mut cluster = Cluster::with_nodes(vec![("day", day), ("night", night)]);
        cluster.submit(task_job(1, 100));
        cluster.run_plan();
        let job = cluster.submit(task_job(1, 1000));
        assert_eq!(expected_starts(&mut cluster, [job]), [Some(start)], "the hours end at {closes_at}");
    }
}

#[test]
fn a_promise_holds_against_fair_share_and_yields_to_what_the_site_ranks_higher() {
    // Each row has how long the large job has waited, the nice value of a newcomer's job, and whether that job starts.
    // A start is promised after 60 s of waiting.
    for (waited_s, nice, starts) in [(59, 0, true), (60, 0, false), (60, -1, true)] {
        let mut cluster = Cluster::uniform(1, cpu_node(2));
        cluster.submit_as(1, task_job(1, 1000));
        cluster.run_plan();
        let large = cluster.submit_as(1, task_job(2, 1000));
        cluster.advance(waited_s);
        assert_eq!(expected_starts(&mut cluster, [large]), [Some(1000)]);

        cluster.submit_as(2, JobSpec { nice, ..task_job(1, 2000) });
        assert_eq!(cluster.run_plan().placements.len(), usize::from(starts), "waited {waited_s} s, nice {nice}");
        let large_start = if starts { waited_s + 2000 } else { 1000 };
        assert_eq!(expected_starts(&mut cluster, [large]), [Some(large_start)]);
    }
}

#[test]
fn only_a_job_that_can_be_saved_runs_past_the_owners_hours() {
    let no_checkpoints = Some(CheckpointOptions { by_itself: true, ..CheckpointOptions::default() });
    // Each row has the partition's checkpoint options, the job's components, and the nodes that the job gets. The
    // lending hours of n1 end after 600 s.
    let rows = [
        (None, vec![task_job(2, 900)], "n1"),
        (None, vec![on_nodes(task_job(2, 900), &["n1"])], "n1"),
        (None, vec![JobSpec { checkpoint: no_checkpoints, ..task_job(1, 900) }], "n2"),
        (None, vec![JobSpec { checkpoint: no_checkpoints, ..task_job(1, 600) }], "n1"),
        (no_checkpoints, vec![task_job(1, 900)], "n2"),
        (no_checkpoints, vec![JobSpec { checkpoint: Some(CheckpointOptions::default()), ..task_job(1, 900) }], "n1"),
        (None, vec![task_job(2, 900), task_job(2, 900)], "n2,n3"),
        (None, vec![task_job(4, 900)], "n2,n3"),
        (None, vec![task_job(4, 600)], "n1,n2"),
        (None, vec![task_job(6, 900)], ""),
        (None, vec![on_nodes(JobSpec { nodes_max: Some(3), ..node_job(1, 1, 900) }, &["n1"])], "n1"),
    ];
    for (row, (checkpoint, components, expected)) in rows.into_iter().enumerate() {
        let machines = vec![("n1", lent_for(600, cpu_node(2))), ("n2", cpu_node(2)), ("n3", cpu_node(2))];
        let mut cluster = Cluster::new(machines, vec![Partition { checkpoint, ..Partition::all_nodes("batch") }]);
        cluster.submit_het(&components);
        cluster.run_plan();

        let busy = cluster.state.nodes().filter(|node| !node.taken.jobs.is_empty());
        let busy_names: Vec<&str> = busy.map(|node| node.name.as_str()).collect();
        assert_eq!(busy_names.join(","), expected, "row {row}");
    }
}

#[test]
fn a_closed_partition_is_not_opened_by_naming_another_beside_it() {
    let closed = Partition { root_only: true, is_default: false, ..partition("closed", &["n2"]) };
    let mut cluster =
        Cluster::new(vec![("n1", cpu_node(1)), ("n2", cpu_node(1))], vec![partition("open", &["n1"]), closed]);
    let spec = JobSpec { partitions: vec!["closed".into(), "open".into()], ..task_job(1, 100) };
    cluster.submit(spec.clone());
    let second = cluster.submit(spec);
    assert_eq!(expected_starts(&mut cluster, [second]), [Some(100)]);
}
