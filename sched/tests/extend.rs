//! More time for a running job.

use crate::build::*;
use gpun_core::{
    Command, IndexSet, JobId, TimeLimit,
    accounting::{Limit, QosChange, QosFlag, Rule, Tres, limit::LimitEdit},
    checkpoint::EvictionNotice,
    command::{Act, JobChange, JobRef, NodeChange, PartitionChange},
    lending::LendingTerms,
    node::Inventory,
    partition::PartitionState,
    reservation::Reservation,
    session::Obstacle,
    settings::License,
    spec::{JobSpec, LicenseRequest},
};
use gpun_sched::extension;

fn ask(cluster: &Cluster, job: JobId, wanted_s: u64) -> (TimeLimit, Option<Obstacle>) {
    extension(&cluster.state, &cluster.plan(), cluster.job(job), wanted_s, cluster.now)
}

#[test]
fn it_ends_before_a_reservation_and_within_the_owners_terms() {
    let terms = Some(Box::new(LendingTerms { job_time_s: Some(700), ..LendingTerms::default() }));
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

fn taken_back(positions: IndexSet) -> Command {
    let notice = EvictionNotice { since: START, until: None, uid: 0, reason: String::new(), gpus: positions };
    let inventory = Inventory { taken_back: Some(Box::new(notice)), ..gpus(2, &[("a", 2)]) };
    Command::RegisterNode { name: "n1".into(), inventory: Box::new(inventory) }
}

#[test]
fn there_is_no_more_time_where_no_new_job_would_be_taken() {
    let owner = Some(Obstacle::Owner("n1".into()));
    let drain_node = Act::UpdateNode { name: "n1".into(), change: NodeChange::Drain { reason: "repair".into() } };
    let change = Box::new(PartitionChange { state: Some(PartitionState::Drain), ..PartitionChange::default() });
    let drain_partition = Act::UpdatePartition { name: "batch".into(), change };
    let rows = [
        (taken_back(IndexSet::new()), 100, owner.clone()),
        (taken_back(IndexSet::from_iter([0])), 100, owner.clone()),
        (taken_back(IndexSet::from_iter([1])), 900, None),
        (Command::Act { who: ROOT, act: drain_node }, 100, owner),
        (Command::Act { who: ROOT, act: drain_partition }, 100, Some(Obstacle::Partition("batch".into()))),
    ];
    for (command, limit_s, obstacle) in rows {
        let mut cluster = Cluster::of(1, gpus(2, &[("a", 2)]));
        let job = cluster.submit(with_gpus(tasks(1, 100), None, 1));
        cluster.run_plan();
        cluster.done(command.clone());
        assert_eq!(ask(&cluster, job, 900), (TimeLimit::Seconds(limit_s), obstacle), "{command:?}");
    }
}

fn licensed(name: &str, spec: JobSpec) -> JobSpec {
    JobSpec { licenses: vec![LicenseRequest { name: name.into(), count: None }], ..spec }
}

fn in_qos(name: &str, spec: JobSpec) -> JobSpec {
    JobSpec { qos: Some(name.into()), ..spec }
}

#[test]
fn a_waiting_job_without_an_expected_start_is_not_delayed() {
    let rows = [
        ("its licence", licensed("own", tasks(1, 50)), true),
        ("another licence", licensed("other", tasks(1, 50)), false),
        ("a release", JobSpec { hold: true, ..licensed("own", tasks(1, 50)) }, false),
        ("a shared limit", in_qos("one-cpu", tasks(1, 50)), true),
        ("a limit that it is over alone", in_qos("one-cpu", tasks(2, 50)), false),
        ("its node", in_qos("unplanned", nodes(1, 2, 50)), true),
        ("another node", in_qos("unplanned", on(nodes(1, 2, 50), &["n2"])), false),
        ("a job that ends later", in_qos("unplanned", nodes(2, 2, 50)), false),
    ];
    for (waits_for, spec, is_delayed) in rows {
        let mut cluster = Cluster::of(2, cpus(2));
        cluster.configure(|settings| {
            settings.licenses = ["other", "own"].map(|name| License { name: name.into(), total: 1 }).into();
            settings.enforce.limits = true;
        });
        let one_cpu = LimitEdit { limit: Limit { rule: Rule::GrpTres, tres: Some(Tres::Cpu) }, value: Some(1) };
        cluster.qos("one-cpu", QosChange { limits: vec![one_cpu], ..QosChange::default() });
        cluster.qos("unplanned", QosChange { flags_add: vec![QosFlag::NoReserve], ..QosChange::default() });
        let job = cluster.submit(in_qos("one-cpu", licensed("own", on(tasks(1, 100), &["n1"]))));
        cluster.submit(licensed("other", on(tasks(1, 5000), &["n2"])));
        cluster.run_plan();
        let waiting = cluster.submit_as(2000, spec);
        let (limit, obstacle) = ask(&cluster, job, 900);
        assert_eq!(obstacle, is_delayed.then_some(Obstacle::Waiting(waiting)), "{waits_for}");
        assert_eq!(limit, TimeLimit::Seconds(if is_delayed { 100 } else { 900 }), "{waits_for}");
    }
}
