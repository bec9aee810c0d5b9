//! Tests the order of the queue: the factors of a priority, the fair tree, and turns.

use crate::build::*;
use gpun_core::{
    Command, JobId,
    accounting::{QosChange, Tres},
    command::{Act, Identity, JobChange, JobRef},
    node::Inventory,
    partition::Partition,
    priority::{ONE, Weights},
    spec::JobSpec,
};
use gpun_sched::Ranking;

fn ranking(cluster: &Cluster) -> Ranking {
    Ranking::new(&cluster.state, cluster.now)
}

fn priority(cluster: &Cluster, job: JobId) -> u32 {
    ranking(cluster).priority(&cluster.state, cluster.job(job))
}

/// Runs a job of this user for `seconds`, which adds to the user's usage.
fn spend(cluster: &mut Cluster, uid: u32, spec: JobSpec, seconds: u64) {
    let job = cluster.submit_as(uid, spec);
    cluster.run_plan();
    cluster.pass(seconds);
    cluster.end(job);
}

fn started_by(cluster: &mut Cluster) -> Vec<u32> {
    let plan = cluster.run_plan();
    plan.placements.iter().map(|placement| cluster.job(placement.job).owner.uid).collect()
}

#[test]
fn without_any_configuration_users_take_turns_within_one_plan() {
    let mut cluster = Cluster::of(1, cpus(7));
    cluster.submit_as(1, array(tasks(1, 600), 1, 10_000, None));
    for _ in 0..10 {
        cluster.submit_as(2, tasks(1, 600));
    }
    cluster.submit_as(3, tasks(1, 600));
    assert_eq!(started_by(&mut cluster), [1, 2, 3, 1, 2, 1, 2]);
}

#[test]
fn a_newcomer_is_among_the_next_behind_ten_thousand_jobs() {
    let mut cluster = Cluster::of(1, cpus(2));
    cluster.submit_as(1, array(tasks(1, 600), 1, 10_000, None));
    cluster.run_plan();
    cluster.pass(300);
    assert_eq!(cluster.run_plan().promises.len(), 1);
    cluster.submit_as(2, tasks(1, 600));
    for (job, next) in [(2, 1), (3, 2)] {
        cluster.end(JobId(job));
        assert_eq!(started_by(&mut cluster), [next], "the promised task, then the newcomer");
        cluster.run_plan();
    }
}

#[test]
fn all_users_of_an_account_that_has_used_less_come_first() {
    let mut cluster = Cluster::of(1, cpus(1));
    cluster.account(("a", 1), None, &[(1, 1), (2, 3)]);
    cluster.account(("b", 3), None, &[(3, 1)]);
    cluster.account(("c", 1), Some("b"), &[(4, 1)]);
    cluster.configure(|settings| settings.priority = Some(Box::new(Weights { half_life_s: 0, ..Weights::default() })));
    for (uid, seconds) in [(1, 100), (2, 200), (3, 500), (4, 100)] {
        spend(&mut cluster, uid, tasks(1, 600), seconds);
    }
    let shares = ranking(&cluster).shares(&cluster.state);
    let of = |user: &str| shares.iter().find(|one| one.user.as_deref() == Some(user)).unwrap();
    // Root has used nothing. Then b, with 3 shares for 600 s, and a, with 1 for 300 s.
    let ranks = ["root", "u4", "u3", "u2", "u1"].map(|user| of(user).fairshare.unwrap() * 5 / ONE);
    assert_eq!(ranks, [5, 4, 3, 2, 1]);
    assert_eq!((of("u2").usage_s, of("u2").normal_shares, of("u2").level), (200, 750_000, Some(1_125_000)));
    assert_eq!(shares[0].usage_s, 900);

    cluster.configure(|settings| settings.priority = None);
    cluster.pass(7 * 24 * 3600);
    assert!((447..=450).contains(&ranking(&cluster).shares(&cluster.state)[0].usage_s), "after a half-life");
}

#[test]
fn each_factor_counts_by_its_weight() {
    let none = Weights { age: 0, association: 0, fairshare: 0, partition: 0, qos: 0, lent: 0, ..Weights::default() };
    let gpu = Tres::Gres { name: "gpu".into(), kind: None };
    let rows = [
        (none.clone(), 1),
        (Weights { age: 1000, max_age_s: 400, ..none.clone() }, 250),
        (Weights { age: 1000, max_age_s: 50, ..none.clone() }, 1000),
        (Weights { fairshare: 1000, ..none.clone() }, 1000),
        (Weights { job_size: 1000, ..none.clone() }, 312),
        (Weights { job_size: 1000, favor_small: true, ..none.clone() }, 687),
        (Weights { partition: 1000, ..none.clone() }, 100),
        (Weights { qos: 1000, ..none.clone() }, 200),
        (Weights { tres: vec![(Tres::Cpu, 80), (gpu, 800)], ..none.clone() }, 210),
    ];
    for (weights, expected) in rows {
        let other = Partition { priority_job_factor: Some(10), ..partition("other", &[]) };
        let node = gpus(8, &[("a100", 4)]);
        let mut cluster =
            Cluster::new(vec![("n1", node.clone()), ("n2", node)], vec![Partition::all_nodes("batch"), other]);
        cluster.configure(|settings| settings.priority = Some(Box::new(weights.clone())));
        cluster.qos("low", QosChange { priority: Some(2), ..QosChange::default() });
        cluster.qos("high", QosChange { priority: Some(10), ..QosChange::default() });
        let spec = JobSpec { qos: Some("low".into()), ..with_gpus(tasks(2, 60), None, 2) };
        let (job, nice) = (cluster.submit(spec.clone()), cluster.submit(JobSpec { nice: 50, ..spec }));
        cluster.pass(100);
        assert_eq!(priority(&cluster, job), expected, "{weights:?}");
        assert_eq!(priority(&cluster, nice), expected.saturating_sub(50).max(1), "{weights:?}");
    }
}

#[test]
fn a_lab_that_has_lent_goes_before_one_that_has_not() {
    let owned = Inventory { lab: Some("a".into()), ..gpus(1, &[("a100", 1)]) };
    let mut cluster = Cluster::new(vec![("n1", owned), ("n2", cpus(1))], vec![Partition::all_nodes("batch")]);
    [("a", 1), ("b", 2), ("c", 3)].into_iter().for_each(|(lab, uid)| cluster.account((lab, 1), None, &[(uid, 1)]));
    spend(&mut cluster, 3, with_gpus(tasks(1, 600), None, 1), 100);
    let (other, lender) =
        (cluster.submit_as(2, on(tasks(1, 60), &["n2"])), cluster.submit_as(1, on(tasks(1, 60), &["n2"])));
    assert_eq!(priority(&cluster, lender) - priority(&cluster, other), Weights::default().lent);
    assert_eq!(started_by(&mut cluster), [1]);
    // A lab's use of its own machine does not count as lending.
    spend(&mut cluster, 1, with_gpus(tasks(1, 600), None, 1), 100);
    let shares = ranking(&cluster).shares(&cluster.state);
    assert_eq!(shares.iter().map(|one| one.lent_s).sum::<u64>(), 100);
}

#[test]
fn a_priority_that_a_user_sets_never_raises_the_computed_one() {
    let mut cluster = Cluster::of(1, cpus(1));
    let job = cluster.submit_as(1, tasks(1, 60));
    let computed = priority(&cluster, job);
    for (uid, asked, has) in [(1, 900_000_000, computed), (1, 7, 7), (0, 900_000_000, 900_000_000)] {
        let change = Box::new(JobChange { priority: Some(asked), ..JobChange::default() });
        let act = Act::UpdateJob { jobs: JobRef { job, tasks: None, component: None }, change };
        cluster.done(Command::Act { who: Identity { uid, gid: uid }, act });
        assert_eq!(priority(&cluster, job), has);
    }
}
