//! Tests the order of the queue: the factors of a priority, the fair tree, and turns.

use crate::build::*;
use gpun_core::{
    Command, JobId,
    accounting::{QosChange, Tres},
    command::{Act, Identity, JobChange},
    node::Inventory,
    partition::Partition,
    priority::{ONE, PriorityFlag, Weights},
    spec::JobSpec,
    view::ShareView,
};
use gpun_sched::Ranking;

fn ranking(cluster: &Cluster) -> Ranking {
    Ranking::new(&cluster.state, cluster.now)
}

fn priority(cluster: &Cluster, job: JobId) -> u32 {
    ranking(cluster).priority(&cluster.state, cluster.job(job))
}

/// Runs a job of this user for `seconds`, which adds to the user's usage.
fn add_usage(cluster: &mut Cluster, uid: u32, spec: JobSpec, seconds: u64) {
    let job = cluster.submit_as(uid, spec);
    cluster.run_plan();
    cluster.advance(seconds);
    cluster.end(job);
}

fn share_of<'a>(shares: &'a [ShareView], user: &str) -> &'a ShareView {
    shares.iter().find(|share| share.user.as_deref() == Some(user)).expect("the user is in the fair tree")
}

/// Runs a plan, and returns the uid of the owner of each job that starts.
fn start_and_list_owners(cluster: &mut Cluster) -> Vec<u32> {
    let plan = cluster.run_plan();
    plan.placements.iter().map(|placement| cluster.job(placement.job).owner.uid).collect()
}

#[test]
fn without_any_configuration_users_take_turns_within_one_plan() {
    let mut cluster = Cluster::uniform(1, cpu_node(7));
    cluster.submit_as(1, as_array(task_job(1, 600), 1, 10_000, None));
    for _ in 0..10 {
        cluster.submit_as(2, task_job(1, 600));
    }
    cluster.submit_as(3, task_job(1, 600));
    assert_eq!(start_and_list_owners(&mut cluster), [1, 2, 3, 1, 2, 1, 2]);
}

#[test]
fn a_newcomer_is_among_the_next_behind_ten_thousand_jobs() {
    let mut cluster = Cluster::uniform(1, cpu_node(2));
    cluster.submit_as(1, as_array(task_job(1, 600), 1, 10_000, None));
    cluster.run_plan();
    cluster.advance(300);
    assert_eq!(cluster.run_plan().promises.len(), 1);

    // Jobs 2 and 3 are the running tasks of the array. Each one that ends makes room for one job.
    cluster.submit_as(2, task_job(1, 600));
    for (job, next_uid) in [(2, 1), (3, 2)] {
        cluster.end(JobId(job));
        assert_eq!(
            start_and_list_owners(&mut cluster),
            [next_uid],
            "the promised task starts first, then the newcomer"
        );
        cluster.run_plan();
    }
}

#[test]
fn all_users_of_an_account_that_has_used_less_come_first() {
    let mut cluster = Cluster::uniform(1, cpu_node(1));
    cluster.add_account("a", 1, None, &[(1, 1), (2, 3)]);
    cluster.add_account("b", 3, None, &[(3, 1)]);
    cluster.add_account("c", 1, Some("b"), &[(4, 1)]);
    cluster.configure(|settings| settings.priority = Some(Box::new(Weights { half_life_s: 0, ..Weights::default() })));
    for (uid, seconds) in [(1, 100), (2, 200), (3, 500), (4, 100)] {
        add_usage(&mut cluster, uid, task_job(1, 600), seconds);
    }

    // Root is first because it has used nothing. Account b, with 3 shares for 600 s, is ahead of a, with 1 for 300 s.
    let shares = ranking(&cluster).shares(&cluster.state);
    let ranks = ["root", "u4", "u3", "u2", "u1"].map(|user| share_of(&shares, user).fairshare.unwrap() * 5 / ONE);
    assert_eq!(ranks, [5, 4, 3, 2, 1]);
    let u2 = share_of(&shares, "u2");
    assert_eq!((u2.usage_s, u2.normal_shares, u2.level), (200, 750_000, Some(1_125_000)));
    assert_eq!(shares[0].usage_s, 900);

    cluster.configure(|settings| settings.priority = None);
    cluster.advance(7 * 24 * 3600);
    let total_usage_s = ranking(&cluster).shares(&cluster.state)[0].usage_s;
    assert!((447..=450).contains(&total_usage_s), "usage halves in the default half-life of a week");
}

#[test]
fn each_factor_counts_by_its_weight() {
    let zero = Weights { age: 0, association: 0, fairshare: 0, partition: 0, qos: 0, lent: 0, ..Weights::default() };
    let gpu = Tres::Gres { name: "gpu".into(), kind: None };
    // Each row has the weights, and the priority of a job that has waited for 100 s.
    let rows = [
        (zero.clone(), 1),
        (Weights { age: 1000, max_age_s: 400, ..zero.clone() }, 250),
        (Weights { age: 1000, max_age_s: 50, ..zero.clone() }, 1000),
        (Weights { fairshare: 1000, ..zero.clone() }, 1000),
        (Weights { job_size: 1000, ..zero.clone() }, 312),
        (Weights { job_size: 1000, favor_small: true, ..zero.clone() }, 687),
        (Weights { partition: 1000, ..zero.clone() }, 100),
        (Weights { qos: 1000, ..zero.clone() }, 200),
        (Weights { tres: vec![(Tres::Cpu, 80), (gpu.clone(), 800)], ..zero.clone() }, 210),
        (Weights { qos: 1000, exact_tres: vec![(gpu.clone(), -400_000_000)], ..zero.clone() }, 100),
        (Weights { exact_tres: vec![(gpu, 2_500_000)], flags: vec![PriorityFlag::NoNormalTres], ..zero.clone() }, 5),
        (Weights { qos: 1000, flags: vec![PriorityFlag::NoNormalQos], ..zero.clone() }, 2000),
        (Weights { partition: 1000, flags: vec![PriorityFlag::NoNormalPart], ..zero.clone() }, 1000),
        (Weights { job_size: 1000, flags: vec![PriorityFlag::SmallRelativeToTime], ..zero.clone() }, 500),
    ];
    for (weights, expected) in rows {
        let other = Partition { priority_job_factor: Some(10), ..partition("other", &[]) };
        let node = gpu_node(8, &[("a100", 4)]);
        let mut cluster =
            Cluster::new(vec![("n1", node.clone()), ("n2", node)], vec![Partition::all_nodes("batch"), other]);
        cluster.configure(|settings| settings.priority = Some(Box::new(weights.clone())));
        cluster.add_qos("low", QosChange { priority: Some(2), ..QosChange::default() });
        cluster.add_qos("high", QosChange { priority: Some(10), ..QosChange::default() });

        let spec = in_qos("low", with_gpus(task_job(2, 60), None, 2));
        let job = cluster.submit(spec.clone());
        let nice = cluster.submit(JobSpec { nice: 50, ..spec });
        cluster.advance(100);
        assert_eq!(priority(&cluster, job), expected, "{weights:?}");
        assert_eq!(priority(&cluster, nice), expected.saturating_sub(50).max(1), "{weights:?}");
    }
}

#[test]
fn flags_let_the_time_limit_and_the_time_on_hold_decide_among_similar_jobs() {
    let zero = Weights { age: 0, fairshare: 0, ..Weights::default() };
    let by_time = Weights { job_size: 1000, flags: vec![PriorityFlag::SmallRelativeToTime], ..zero.clone() };
    let by_age = Weights { age: 1000, max_age_s: 200, ..zero };
    let by_submission = Weights { flags: vec![PriorityFlag::AccrueAlways], ..by_age.clone() };
    // Each row has the weights, and whether the long job that was held goes before the short one.
    for (weights, is_long_first) in [(by_time, false), (by_age, false), (by_submission, true)] {
        let mut cluster = Cluster::uniform(1, cpu_node(1));
        cluster.configure(|settings| settings.priority = Some(Box::new(weights.clone())));
        let long = cluster.submit(task_job(1, 3600));
        cluster.act(Act::Hold { jobs: job_ref(long), as_user: false });
        cluster.advance(50);
        let short = cluster.submit(task_job(1, 60));
        cluster.advance(50);
        cluster.act(Act::Release(job_ref(long)));
        assert_eq!(placed_jobs(&cluster.plan()), [if is_long_first { long } else { short }], "{weights:?}");
    }
}

#[test]
fn a_lab_that_has_lent_goes_before_one_that_has_not() {
    let owned = Inventory { lab: Some("a".into()), ..gpu_node(1, &[("a100", 1)]) };
    let mut cluster = Cluster::with_nodes(vec![("n1", owned), ("n2", cpu_node(1))]);
    for (lab, uid) in [("a", 1), ("b", 2), ("c", 3)] {
        cluster.add_account(lab, 1, None, &[(uid, 1)]);
    }

    // Lab c uses lab a's GPU, after which a is ahead of b.
    add_usage(&mut cluster, 3, with_gpus(task_job(1, 600), None, 1), 100);
    let other = cluster.submit_as(2, on_nodes(task_job(1, 60), &["n2"]));
    let lender = cluster.submit_as(1, on_nodes(task_job(1, 60), &["n2"]));
    assert_eq!(priority(&cluster, lender) - priority(&cluster, other), Weights::default().lent);
    assert_eq!(start_and_list_owners(&mut cluster), [1]);

    // A lab's use of its own machine does not count as lending.
    add_usage(&mut cluster, 1, with_gpus(task_job(1, 600), None, 1), 100);
    let shares = ranking(&cluster).shares(&cluster.state);
    assert_eq!(shares.iter().map(|share| share.lent_s).sum::<u64>(), 100);
}

#[test]
fn a_priority_that_a_user_sets_never_raises_the_computed_one() {
    let mut cluster = Cluster::uniform(1, cpu_node(1));
    let job = cluster.submit_as(1, task_job(1, 60));
    let computed = priority(&cluster, job);
    // Each row has who sets the priority, the requested value, and the result. Only root may raise it.
    for (uid, requested, expected) in [(1, 900_000_000, computed), (1, 7, 7), (0, 900_000_000, 900_000_000)] {
        let change = Box::new(JobChange { priority: Some(requested), ..JobChange::default() });
        let act = Act::UpdateJob { jobs: job_ref(job), change };
        cluster.apply_ok(Command::Act { who: Identity { uid, gid: uid }, act });
        assert_eq!(priority(&cluster, job), expected);
    }
}
