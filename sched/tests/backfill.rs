//! Room that is kept for waiting jobs: when they start, and what may start before them.

use crate::build::*;
use gpun_core::{
    JobId,
    checkpoint::{CheckpointOptions, EvictionNotice},
    command::Act,
    job::Reason,
    lending::LendingTerms,
    node::Inventory,
    partition::Partition,
    reservation::{Reservation, ReservationFlag},
    spec::JobSpec,
};

/// In how many seconds from the start of the test the jobs are expected to start.
fn expected<const N: usize>(cluster: &mut Cluster, jobs: [JobId; N]) -> [Option<u64>; N] {
    let plan = cluster.run_plan();
    jobs.map(|job| Some(plan.verdict(&cluster.state, cluster.job(job))?.start_estimate?.since_s(START)))
}

#[test]
fn each_waiting_job_gets_the_first_gap_that_is_long_enough() {
    let mut cluster = Cluster::of(2, cpus(1));
    cluster.submit(tasks(1, 100));
    cluster.submit(tasks(1, 500));
    cluster.run_plan();
    let jobs = [nodes(2, 1, 100), tasks(1, 401), tasks(1, 400), tasks(1, 10)].map(|spec| cluster.submit(spec));
    assert_eq!(expected(&mut cluster, jobs), [500, 600, 100, 600].map(Some));
}

#[test]
fn a_job_is_held_back_only_by_the_room_that_is_kept_on_its_own_node() {
    let mut cluster = Cluster::of(2, cpus(2));
    cluster.submit(on(tasks(1, 100), &["n1"]));
    cluster.submit(on(tasks(1, 900), &["n2"]));
    cluster.run_plan();
    cluster.submit(on(nodes(1, 2, 100), &["n1"]));
    cluster.submit(on(nodes(1, 2, 100), &["n2"]));
    cluster.submit(tasks(1, 901));
    cluster.submit(tasks(1, 900));
    let plan = cluster.run_plan();
    assert_eq!(cluster.starts(&plan), ["6=n2:1"]);
}

#[test]
fn a_start_is_expected_after_a_reservation_that_the_job_would_run_into() {
    let mut cluster = Cluster::of(1, cpus(1));
    cluster.submit(tasks(1, 100));
    cluster.run_plan();
    cluster.act(Act::CreateReservation(Box::new(Reservation {
        name: "work".into(),
        start: START.plus_s(300),
        end: START.plus_s(1000),
        nodes: vec!["n1".into()],
        uids: vec![0],
        flags: vec![ReservationFlag::Maint],
        ..Reservation::default()
    })));
    // The second would fit before it if it started now, and the third does fit.
    let jobs = [tasks(1, 400), tasks(1, 250), tasks(1, 200)].map(|spec| cluster.submit(spec));
    assert_eq!(expected(&mut cluster, jobs), [1000, 1400, 100].map(Some));
    assert_eq!(cluster.plan().verdicts[&jobs[0]].reason, Reason::ReqNodeNotAvail);
}

#[test]
fn lending_hours_end_and_begin() {
    let closes = |at| Some(Box::new(LendingTerms { closes: Some(START.plus_s(at)), ..LendingTerms::default() }));
    let until = Some(START.plus_s(5000));
    let notice = EvictionNotice { since: START, until, uid: 0, reason: String::new(), gpus: Default::default() };
    let closed = Inventory { taken_back: Some(Box::new(notice)), ..cpus(1) };
    for (closes_at, start) in [(200, 100), (100, 5000)] {
        let nodes = vec![("day", Inventory { terms: closes(closes_at), ..cpus(1) }), ("night", closed.clone())];
        let mut cluster = Cluster::new(nodes, vec![Partition::all_nodes("batch")]);
        cluster.submit(tasks(1, 100));
        cluster.run_plan();
        let job = cluster.submit(tasks(1, 1000));
        assert_eq!(expected(&mut cluster, [job]), [Some(start)], "the hours end at {closes_at}");
    }
}

#[test]
fn a_promise_holds_against_fair_share_and_yields_to_what_the_site_ranks_higher() {
    // how long the large job has waited, the other's nice value → whether the other starts
    for (waited_s, nice, starts) in [(59, 0, true), (60, 0, false), (60, -1, true)] {
        let mut cluster = Cluster::of(1, cpus(2));
        cluster.submit_as(1, tasks(1, 1000));
        cluster.run_plan();
        let large = cluster.submit_as(1, tasks(2, 1000));
        cluster.pass(waited_s);
        assert_eq!(expected(&mut cluster, [large]), [Some(1000)]);
        cluster.submit_as(2, JobSpec { nice, ..tasks(1, 2000) });
        assert_eq!(cluster.run_plan().placements.len(), usize::from(starts), "{waited_s} {nice}");
        assert_eq!(expected(&mut cluster, [large]), [Some(if starts { waited_s + 2000 } else { 1000 })]);
    }
}

#[test]
fn only_a_job_that_can_be_saved_runs_past_the_owners_hours() {
    let off = Some(CheckpointOptions { by_itself: true, ..CheckpointOptions::default() });
    // The partition's checkpoints, the job's components, and the nodes that it gets. The hours of n1 end after 600 s.
    let rows = [
        (None, vec![tasks(2, 900)], "n1"),
        (None, vec![on(tasks(2, 900), &["n1"])], "n1"),
        (None, vec![JobSpec { checkpoint: off, ..tasks(1, 900) }], "n2"),
        (None, vec![JobSpec { checkpoint: off, ..tasks(1, 600) }], "n1"),
        (off, vec![tasks(1, 900)], "n2"),
        (off, vec![JobSpec { checkpoint: Some(CheckpointOptions::default()), ..tasks(1, 900) }], "n1"),
        (None, vec![tasks(2, 900), tasks(2, 900)], "n2,n3"),
        (None, vec![tasks(4, 900)], "n2,n3"),
        (None, vec![tasks(4, 600)], "n1,n2"),
        (None, vec![tasks(6, 900)], ""),
        (None, vec![on(JobSpec { nodes_max: Some(3), ..nodes(1, 1, 900) }, &["n1"])], "n1"),
    ];
    for (row, (checkpoint, components, expected)) in rows.into_iter().enumerate() {
        let terms = Some(Box::new(LendingTerms { closes: Some(START.plus_s(600)), ..LendingTerms::default() }));
        let machines = vec![("n1", Inventory { terms, ..cpus(2) }), ("n2", cpus(2)), ("n3", cpus(2))];
        let mut cluster = Cluster::new(machines, vec![Partition { checkpoint, ..Partition::all_nodes("batch") }]);
        cluster.submit_het(&components);
        cluster.run_plan();
        let busy = cluster.state.nodes().filter(|node| !node.taken.jobs.is_empty());
        assert_eq!(busy.map(|node| node.name.as_str()).collect::<Vec<_>>().join(","), expected, "row {row}");
    }
}

#[test]
fn a_closed_partition_is_not_opened_by_naming_another_beside_it() {
    let closed = Partition { root_only: true, is_default: false, ..partition("closed", &["n2"]) };
    let mut cluster = Cluster::new(vec![("n1", cpus(1)), ("n2", cpus(1))], vec![partition("open", &["n1"]), closed]);
    let spec = JobSpec { partitions: vec!["closed".into(), "open".into()], ..tasks(1, 100) };
    cluster.submit(spec.clone());
    let second = cluster.submit(spec);
    assert_eq!(expected(&mut cluster, [second]), [Some(100)]);
}
