//! More time for a running job.

#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used)] // A test's way to fail, in its helpers too.

mod build;

use build::*;
use gpun_core::{
    JobId, TimeLimit,
    command::{Act, JobChange, JobRef},
    lending::Terms,
    node::Inventory,
    reservation::Reservation,
    session::Obstacle,
};
use gpun_sched::extension;

fn ask(cluster: &Cluster, job: JobId, wanted_s: u64) -> (TimeLimit, Option<Obstacle>) {
    extension(&cluster.state, &cluster.plan(), cluster.job(job), wanted_s, cluster.now)
}

#[test]
fn it_ends_before_a_reservation_and_within_the_owners_terms() {
    let terms = Some(Box::new(Terms { job_time_s: Some(700), ..Terms::default() }));
    let mut cluster = Cluster::of(1, Inventory { terms, ..cpus(1) });
    let job = cluster.submit(tasks(1, 100));
    cluster.run_plan();
    assert_eq!(ask(&cluster, job, 50), (TimeLimit::Seconds(100), None));
    assert_eq!(ask(&cluster, job, 700), (TimeLimit::Seconds(700), None));
    assert_eq!(ask(&cluster, job, 900), (TimeLimit::Seconds(700), Some(Obstacle::Owner("n1".into()))));
    let (start, end, nodes) = (START.plus_s(500), START.plus_s(600), vec!["n1".into()]);
    let reservation = Reservation {
        name: "r".into(),
        start,
        end,
        nodes,
        users: vec!["u".into()],
        uids: vec![5],
        ..Reservation::default()
    };
    cluster.act(Act::CreateReservation(Box::new(reservation)));
    assert_eq!(ask(&cluster, job, 900), (TimeLimit::Seconds(500), Some(Obstacle::Reserved("n1".into()))));
}

/// Three running jobs ask in turn, before each of several queues.
#[test]
fn no_waiting_job_is_expected_later() {
    let (mut whole, mut part) = (0, 0);
    for shape in 0..64_u32 {
        let mut cluster = Cluster::of(2, cpus(2));
        let running = [(1, 100), (1, 300), (2, 500)].map(|(cpus, seconds)| cluster.submit(nodes(1, cpus, seconds)));
        cluster.run_plan();
        let size = |at: u32| [(1, 1), (1, 2), (2, 1), (2, 2)][(shape >> (2 * at) & 3) as usize];
        let waiting = [0, 1, 2].map(|at| cluster.submit(nodes(size(at).0, size(at).1, 50)));
        let starts = |cluster: &Cluster| {
            let plan = cluster.plan();
            waiting.map(|job| plan.verdicts[&job].start_estimate.unwrap())
        };
        for job in running {
            let (before, had) = (starts(&cluster), cluster.job(job).time_limit);
            let (limit, obstacle) = ask(&cluster, job, 2000);
            let change = Box::new(JobChange { time_limit: Some(limit), ..JobChange::default() });
            cluster.act(Act::UpdateJob { jobs: JobRef { job, tasks: None, component: None }, change });
            assert!(starts(&cluster).iter().zip(&before).all(|(now, before)| now <= before), "{shape} {job}");
            assert_eq!(obstacle.is_none(), limit == TimeLimit::Seconds(2000));
            (whole, part) =
                (whole + u32::from(obstacle.is_none()), part + u32::from(obstacle.is_some() && limit > had));
        }
    }
    assert!(whole > 0 && part > 0, "{whole} {part}");
}
