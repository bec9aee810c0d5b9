//! Tests when an unused session gives way to a waiting job, and who then gets its resources.

use gpun_core::{
    JobId, NodeId,
    accounting::PreemptMode,
    command::{Act, JobEvent},
    desired::desired,
    job::JobState,
    node::Inventory,
    spec::JobSpec,
};

use crate::build::*;
use crate::preempt::{cluster_with_qos_preemption, plan_victims, start_job};

/// Turns giving way on, and starts a session of user 1 that its node reports as unused.
fn start_unused(cluster: &mut Cluster, spec: JobSpec) -> JobId {
    cluster.configure(|settings| settings.session_yield_s = Some(900));
    let session = start_job(cluster, 1, JobSpec { session: true, ..spec });
    cluster.report(session, JobEvent::Unused(true));
    session
}

#[test]
fn a_session_gives_way_only_if_a_job_can_then_start() {
    type Change = fn(&mut Cluster, JobId, JobId);
    let rows: [(&str, u32, Change, bool); 6] = [
        ("it fits then", 1, |_, _, _| {}, true),
        ("it needs a busy CPU too", 2, |_, _, _| {}, false),
        ("nobody waits", 1, |cluster, _, waiting| cluster.cancel(waiting), false),
        ("used again", 1, |cluster, session, _| cluster.report(session, JobEvent::Unused(false)), false),
        ("unsavable", 1, |cluster, session, _| cluster.report(session, JobEvent::NotSaved { why: "no".into() }), false),
        ("turned off", 1, |cluster, _, _| cluster.configure(|settings| settings.session_yield_s = None), false),
    ];
    for (name, tasks, change, gives_way) in rows {
        let mut cluster = Cluster::uniform(1, cpu_node(2));
        let session = start_unused(&mut cluster, task_job(1, 9000));
        let batch = start_job(&mut cluster, 2, task_job(1, 9000));
        cluster.report(batch, JobEvent::Unused(true));
        let waiting = cluster.submit_as(2, task_job(tasks, 100));
        change(&mut cluster, session, waiting);
        assert_eq!(plan_victims(&mut cluster), Vec::from_iter(gives_way.then_some(session)), "{name}");
        assert_eq!(plan_victims(&mut cluster), [], "{name}");
    }
}

#[test]
fn one_large_session_goes_before_small_ones_and_before_any_other_victim() {
    let mut cluster = cluster_with_qos_preemption(1, cpu_node(6), PreemptMode::Requeue, 0);
    let [large, ..] = [2, 1, 1].map(|tasks| start_unused(&mut cluster, task_job(tasks, 9000)));
    start_job(&mut cluster, 1, in_qos("low", task_job(2, 9000)));
    cluster.submit_as(1, in_qos("high", task_job(2, 100)));
    assert_eq!(plan_victims(&mut cluster), [large]);
    assert_eq!(plan_victims(&mut cluster), []);

    // A slow save is never cut short.
    cluster.advance(1000);
    let orders = desired(&cluster.state, NodeId(1)).jobs.remove(0);
    assert_eq!((orders.gives_way, orders.leaves_s, orders.end), (true, None, None));
}

#[test]
fn input_or_a_failed_save_withdraws_the_order_and_another_session_is_taken() {
    for event in [JobEvent::Unused(false), JobEvent::NotSaved { why: "no".into() }] {
        let mut cluster = Cluster::uniform(1, cpu_node(2));
        let [older, newer] = [1, 1].map(|tasks| start_unused(&mut cluster, task_job(tasks, 9000)));
        cluster.submit_as(2, task_job(1, 100));
        assert_eq!(plan_victims(&mut cluster), [newer]);
        cluster.report(newer, event);
        assert_eq!((cluster.job(newer).state, cluster.job(newer).sleep), (JobState::Running, None));
        assert_eq!(plan_victims(&mut cluster), [older]);
    }
}

#[test]
fn a_session_that_was_saved_despite_input_continues_at_once() {
    let mut cluster = Cluster::uniform(1, cpu_node(1));
    let session = start_unused(&mut cluster, task_job(1, 9000));
    cluster.submit_as(2, task_job(1, 100));
    cluster.run_plan();
    cluster.report(session, JobEvent::Unused(false));
    cluster.end_with_checkpoint(session, &[]);
    assert!(cluster.job(session).moved.as_ref().unwrap().is_sleep());
    assert_eq!(placed_jobs(&cluster.run_plan()), [session]);
}

#[test]
fn the_room_goes_to_the_job_that_it_was_made_for_and_then_to_the_woken_session() {
    let mut cluster = Cluster::uniform(1, cpu_node(2));
    let session = start_unused(&mut cluster, task_job(1, 9000));
    start_job(&mut cluster, 2, task_job(1, 1000));
    // Once the session has left, this job's earlier start would leave no time for the array.
    cluster.submit_as(2, task_job(2, 100));
    let array = cluster.submit_as(2, as_array(task_job(1, 5000), 1, 3, None));
    assert_eq!(plan_victims(&mut cluster), [session]);
    cluster.end_with_checkpoint(session, &[]);
    assert!(cluster.job(session).is_asleep() && cluster.job(session).gave_way());

    cluster.act(Act::Release(job_ref(session)));
    assert_eq!(placed_jobs(&cluster.run_plan()), [array]);
    assert_eq!(plan_victims(&mut cluster), []);
    let task = JobId(array.0 + 1);
    let plan = cluster.run_plan();
    assert_eq!(gpun_sched::why(&cluster.state, &plan, session).unwrap().ahead, 0);
    cluster.launch(task);
    cluster.end(task);
    assert_eq!(placed_jobs(&cluster.run_plan()), [session]);
    assert_eq!(plan_victims(&mut cluster), [], "a new run is not unused");
}

#[test]
fn on_its_labs_machine_a_session_gives_way_only_to_the_lab() {
    let mut cluster = Cluster::uniform(1, Inventory { lab: Some("lab".into()), ..cpu_node(1) });
    cluster.add_account("lab", 1, None, &[(1, 1)]);
    cluster.add_account("other", 1, None, &[(2, 1)]);
    let session = start_unused(&mut cluster, task_job(1, 9000));
    cluster.submit_as(2, task_job(1, 100));
    assert_eq!(plan_victims(&mut cluster), []);
    cluster.submit_as(1, task_job(1, 100));
    assert_eq!(plan_victims(&mut cluster), [session]);
}

/// Returns a sleeping session, and the job that runs in its place.
fn give_way_to(cluster: &mut Cluster, spec: JobSpec) -> (JobId, JobId) {
    let session = start_unused(cluster, task_job(1, 9000));
    let taker = cluster.submit_as(2, spec);
    cluster.run_plan();
    cluster.end_with_checkpoint(session, &[]);
    cluster.run_plan();
    cluster.launch(taker);
    (session, taker)
}

#[test]
fn a_job_that_is_not_saved_for_a_woken_session_runs_on_and_is_tried_again() {
    let failures: [fn(&mut Cluster, JobId); 2] = [
        |cluster, job| cluster.report(job, JobEvent::NotSaved { why: "no".into() }),
        |cluster, _| cluster.advance(200),
    ];
    let order = |cluster: &Cluster| {
        let job = desired(&cluster.state, NodeId(1)).jobs.remove(0);
        (job.returns, job.leaves_s, job.end)
    };
    for fail in failures {
        let mut cluster = Cluster::uniform(1, cpu_node(1));
        let (session, taker) = give_way_to(&mut cluster, task_job(1, 5000));
        cluster.advance(100);
        cluster.act(Act::Release(job_ref(session)));
        assert_eq!(plan_victims(&mut cluster), [taker]);
        assert_eq!(order(&cluster), (true, None, None));

        fail(&mut cluster, taker);
        assert_eq!(plan_victims(&mut cluster), []);
        assert_eq!(order(&cluster), (false, None, None));
        assert!(cluster.state.has_job_stayed_for(cluster.state.job(session).unwrap()));

        cluster.advance(300);
        assert_eq!(plan_victims(&mut cluster), [taker]);
        fail(&mut cluster, taker);
        cluster.advance(290);
        assert_eq!(plan_victims(&mut cluster), [], "the intervals grow");
    }
}

#[test]
fn a_woken_session_moves_only_a_batch_job_that_started_during_its_sleep_and_loses_nothing() {
    let batch = task_job(1, 5000);
    let rows = [
        (batch.clone(), true, true),
        (batch.clone(), false, false),
        (JobSpec { requeue: Some(false), ..batch.clone() }, true, false),
        (JobSpec { session: true, ..batch.clone() }, true, false),
    ];
    for (row, (spec, is_savable, moves)) in rows.into_iter().enumerate() {
        let mut cluster = Cluster::uniform(1, cpu_node(2));
        start_job(&mut cluster, 2, batch.clone());
        let (session, taker) = give_way_to(&mut cluster, spec);
        if !is_savable {
            cluster.report(taker, JobEvent::NotSaved { why: "no".into() });
        }
        cluster.advance(100);
        assert_eq!(plan_victims(&mut cluster), [], "row {row}");

        cluster.act(Act::Release(job_ref(session)));
        assert_eq!(plan_victims(&mut cluster), Vec::from_iter(moves.then_some(taker)), "row {row}");
        if moves {
            cluster.end_with_checkpoint(taker, &[]);
            assert_eq!(placed_jobs(&cluster.run_plan()), [session]);
            assert_eq!(plan_victims(&mut cluster), []);
        }
    }
}
