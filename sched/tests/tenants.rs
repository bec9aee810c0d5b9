//! Tests that a job with `--exclusive=user` shares nodes only with jobs of its user.

use crate::build::*;
use gpun_core::{
    Command, Outcome, Refusal,
    accounting::{PreemptMode, QosChange, QosListChange},
    preempt::{PreemptRules, PreemptType},
    spec::JobSpec,
};
use gpun_sched::Shortage;

const ALICE: u32 = 1;
const BOB: u32 = 2;
const CAROL: u32 = 3;

fn for_user(spec: JobSpec) -> JobSpec {
    JobSpec { exclusive_user: true, ..spec }
}

#[test]
fn only_jobs_of_the_same_user_share_the_node() {
    // Each row has whether Alice's job is exclusive, the second job's user, whether that job is, and its start.
    let rows = [
        (true, ALICE, false, "2=n1:1"),
        (true, ALICE, true, "2=n1:1"),
        (false, ALICE, true, "2=n1:1"),
        (true, BOB, false, "2=n2:1"),
        (false, BOB, true, "2=n2:1"),
        (true, BOB, true, "2=n2:1"),
        (false, BOB, false, "2=n1:1"),
    ];
    for (is_first_exclusive, user, is_second_exclusive, expected) in rows {
        for is_first_running in [false, true] {
            let mut cluster = Cluster::uniform(2, cpu_node(4));
            cluster.submit_as(ALICE, JobSpec { exclusive_user: is_first_exclusive, ..task_job(1, 60) });
            if is_first_running {
                cluster.run_plan();
            }
            cluster.submit_as(user, JobSpec { exclusive_user: is_second_exclusive, ..task_job(1, 60) });
            let plan = cluster.run_plan();
            let case = (is_first_exclusive, user, is_second_exclusive, is_first_running);
            assert_eq!(cluster.starts(&plan).last().unwrap(), expected, "{case:?}");
        }
    }
}

#[test]
fn a_waiting_job_is_told_which_job_has_the_option() {
    // Each row has whether the running job is exclusive, whether the waiting one is, and the latter's shortage.
    let rows = [
        (true, false, Shortage::ExclusiveUser),
        (false, true, Shortage::SharedWithOtherUsers),
        (true, true, Shortage::SharedWithOtherUsers),
    ];
    for (is_first_exclusive, is_second_exclusive, expected) in rows {
        let mut cluster = Cluster::uniform(1, cpu_node(4));
        cluster.submit_as(ALICE, JobSpec { exclusive_user: is_first_exclusive, ..task_job(1, 60) });
        cluster.run_plan();
        let waiting = cluster.submit_as(BOB, JobSpec { exclusive_user: is_second_exclusive, ..task_job(1, 60) });
        let why = gpun_sched::why(&cluster.state, &cluster.plan(), waiting).unwrap();
        assert_eq!(why.shortages[0].0, expected);
    }
}

#[test]
fn others_are_backfilled_only_until_the_reserved_start() {
    let mut cluster = Cluster::uniform(1, cpu_node(8));
    let running = cluster.submit_as(BOB, task_job(1, 600));
    cluster.run_plan();
    cluster.launch(running);
    // Without a fixed priority, fair share would put Carol first as soon as another job of Alice's runs.
    let waiting = cluster.submit_as(ALICE, JobSpec { priority: Some(1_000_000), ..for_user(task_job(1, 600)) });
    cluster.submit_as(CAROL, task_job(1, 900));
    let short = cluster.submit_as(CAROL, task_job(1, 60));
    let own = cluster.submit_as(ALICE, task_job(1, 900));
    let plan = cluster.run_plan();
    let mut started = placed_jobs(&plan);
    started.sort_unstable();
    assert_eq!(started, [short, own]);
    assert_eq!(plan.verdicts[&waiting].start_estimate, cluster.job(running).runs_until());

    cluster.end(running);
    cluster.launch(short);
    cluster.end(short);
    assert_eq!(placed_jobs(&cluster.run_plan()), [waiting]);
}

#[test]
fn the_job_that_is_in_the_way_is_preempted_unless_it_would_stay_on_the_node() {
    for is_victim_exclusive in [false, true] {
        for (mode, is_preempted) in [(PreemptMode::Requeue, true), (PreemptMode::Suspend, false)] {
            let mut cluster = Cluster::uniform(1, cpu_node(4));
            let rules = PreemptRules { by: PreemptType::Qos, mode, exempt_s: 0 };
            cluster.configure(|settings| settings.preempt = Some(rules));
            cluster.add_qos("low", QosChange::default());
            let preempt = QosListChange::Exactly(vec!["low".into()]);
            cluster.add_qos("high", QosChange { preempt, ..QosChange::default() });
            let low = JobSpec { exclusive_user: is_victim_exclusive, ..in_qos("low", task_job(1, 1000)) };
            let low = cluster.submit_as(BOB, low);
            cluster.run_plan();
            cluster.launch(low);
            cluster.advance(10);
            let high = JobSpec { exclusive_user: !is_victim_exclusive, ..in_qos("high", task_job(1, 100)) };
            cluster.submit_as(ALICE, high);
            let plan = cluster.run_plan();
            assert!(plan.placements.is_empty(), "{mode:?}");
            assert_eq!(plan.preemptions.len(), usize::from(is_preempted), "{mode:?}");
        }
    }
}

#[test]
fn a_placement_beside_another_users_job_is_refused() {
    for is_first_exclusive in [false, true] {
        let mut cluster = Cluster::uniform(2, cpu_node(4));
        cluster.submit_as(ALICE, JobSpec { exclusive_user: is_first_exclusive, ..task_job(1, 60) });
        let node = cluster.run_plan().placements[0].allocs[0].node;
        cluster.submit_as(BOB, JobSpec { exclusive_user: !is_first_exclusive, ..task_job(1, 60) });
        let mut placement = cluster.plan().placements.remove(0);
        placement.allocs[0].node = node;
        placement.allocs[0].cpus = [3].into_iter().collect();
        let refusal = Refusal::StalePlacement { why: "a node has another user's job".to_owned() };
        assert_eq!(cluster.apply(Command::Place(placement)), Outcome::Refused(refusal));
    }
}
