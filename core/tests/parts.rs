//! Jobs on several nodes: what becomes of them, part by part.

use crate::build::*;
use gpun_core::{
    Attempt, Command, Entry, JobId, NodeId, Outcome, Refusal,
    client::Client,
    command::{Act, EndKind, JobEvent, JobReport, NodeChange},
    desired::{DesiredJob, desired},
    history::{AttemptEnd, AttemptRecord},
    job::{EndCause, ExitStatus, JobState, Reason, SignalScope},
    mirror::{Table, decode},
    spec::{JobSpec, WarnSignal},
    version,
};

/// A job whose script runs on n1, with containers on `n2` and `n3`.
fn three(spec: JobSpec) -> (World, JobId) {
    let mut world = World::new();
    world.register("n3", cpus(4));
    let job = world.submit(JobSpec { nodes_min: Some(3), ..spec });
    world.place(job, &["n1", "n2", "n3"]);
    for node in ["n2", "n1", "n3"] {
        world.now = world.now.plus_s(1);
        assert_eq!(world.launch(node, job, 1), Outcome::Done { count: 1 });
    }
    (world, job)
}

fn id(world: &World, node: &str) -> NodeId {
    world.state.node_named(node).unwrap().id
}

/// The part of a node in the desired document.
fn wanted(world: &World, node: &str) -> Option<DesiredJob> {
    desired(&world.state, id(world, node)).jobs.pop()
}

/// Names of the nodes on which the job has something.
fn held(world: &World, job: JobId) -> Vec<String> {
    let nodes = world.state.nodes().filter(|node| node.taken.jobs.contains(&job));
    nodes.map(|node| node.name.clone()).collect()
}

fn lose(world: &mut World, node: &str) {
    let node = id(world, node);
    world.done(Command::NodeLost { node });
}

#[test]
fn each_node_has_its_part_of_the_document() {
    let (mut world, job) = three(tasks(3));
    let launched = world.job(job).run.as_ref().and_then(|run| run.launched);
    assert_eq!(launched, Some(START.plus_s(2)), "when the script started, not another node's container");
    world.act(&ALICE, Act::Signal { jobs: one(job), signal: 10, scope: SignalScope::All }).expect("signalled");
    for (node, is_first) in [("n1", true), ("n2", false), ("n3", false)] {
        let part = wanted(&world, node).expect("a part");
        assert_eq!((part.job, part.attempt.0, part.end), (job, 1, None));
        assert_eq!((part.time_limit.seconds().is_some(), part.signals.len()), (is_first, 1));
    }
}

#[test]
fn a_job_is_over_when_all_its_nodes_have_ended() {
    type Begin = fn(&mut World, JobId);
    let rows: [(&str, Begin, JobState, EndCause); 5] = [
        (
            "its script ends",
            |world, job| drop(world.end("n1", job, 1, EndKind::Exited, (0, 0))),
            JobState::Completed,
            EndCause::Finished,
        ),
        (
            "its limit",
            |world, job| drop(world.end("n1", job, 1, EndKind::TimeLimit, (0, 15))),
            JobState::Timeout,
            EndCause::Finished,
        ),
        (
            "a container can't be made",
            |world, job| drop(world.end("n2", job, 1, EndKind::LaunchFailed, (0, 0))),
            JobState::Failed,
            EndCause::Finished,
        ),
        (
            "cancelled",
            |world, job| drop(world.act(&ALICE, Act::Cancel(one(job)))),
            JobState::Cancelled,
            EndCause::Cancelled { uid: ALICE.uid },
        ),
        ("a node is lost", |world, _| lose(world, "n3"), JobState::NodeFail, EndCause::NodeFail),
    ];
    for (what, begin, state, cause) in rows {
        let (mut world, job) = three(JobSpec { requeue: Some(false), ..tasks(3) });
        begin(&mut world, job);
        let ended = world.job(job).ended;
        assert!(ended.is_some() && world.job(job).is_completing(), "{what}");
        world.now = world.now.plus_s(5);
        for node in ["n3", "n1", "n2"] {
            let Some(part) = wanted(&world, node) else { continue };
            assert_eq!((world.job_state(job), world.job(job).is_over()), (state, false), "{what}: {node} is left");
            assert_eq!(part.end.map(|order| order.cause), Some(cause), "{what}");
            assert_eq!(world.end(node, job, 1, EndKind::Ordered, (0, 15)), Outcome::Done { count: 1 });
            assert!(wanted(&world, node).is_none() && !held(&world, job).contains(&node.to_owned()), "{what}: free");
        }
        let record = world.job(job);
        assert_eq!((record.state, record.is_over(), record.ended), (state, true, ended), "{what}");
        assert_eq!(world.end("n2", job, 1, EndKind::Ordered, (0, 0)), Outcome::Refused(Refusal::StaleReport));
    }
}

/// How the attempts ended that went back into the queue.
fn attempts(world: &World) -> Vec<AttemptEnd> {
    let records = world.mirror.0.iter().filter(|((table, _), _)| *table == Table::Record);
    records.map(|(_, bytes)| decode::<AttemptRecord>(bytes).unwrap().end).collect()
}

#[test]
fn a_job_starts_again_only_when_no_part_is_left() {
    type Begin = fn(&mut World, JobId);
    let rows: [(&str, Begin, AttemptEnd); 5] = [
        ("the script's node is lost", |world, _| lose(world, "n1"), AttemptEnd::NodeFail),
        ("another is lost", |world, _| lose(world, "n2"), AttemptEnd::NodeFail),
        (
            "its supervisor died",
            |world, job| drop(world.end("n1", job, 1, EndKind::Lost, (0, 0))),
            AttemptEnd::NodeFail,
        ),
        (
            "somebody killed a container without a script",
            |world, job| drop(world.end("n3", job, 1, EndKind::Exited, (0, 9))),
            AttemptEnd::NodeFail,
        ),
        (
            "requeued",
            |world, job| drop(world.act(&ALICE, Act::Requeue { jobs: one(job), hold: false })),
            AttemptEnd::Requeued,
        ),
    ];
    for (what, begin, end) in rows {
        let (mut world, job) = three(tasks(3));
        begin(&mut world, job);
        for node in ["n1", "n2", "n3"] {
            if wanted(&world, node).is_none() {
                continue;
            }
            assert!(world.job_state(job) == JobState::Running && world.job(job).is_requeuing(), "{what}: {node}");
            if node == "n3" {
                lose(&mut world, node);
            } else {
                world.end(node, job, 1, EndKind::Ordered, (0, 15));
            }
        }
        let record = world.job(job);
        assert_eq!((record.state, record.run.is_none(), record.restarts), (JobState::Pending, true, 1), "{what}");
        assert_eq!((held(&world, job).len(), attempts(&world)), (0, vec![end]), "{what}");
    }
}

#[test]
fn no_kill_goes_on_with_the_other_nodes() {
    let down = |world: &mut World, node: &str| {
        let change = NodeChange::Down { reason: "smoke".into() };
        world.act(&ROOT, Act::UpdateNode { name: node.into(), change }).expect("down");
    };
    let (mut world, job) = three(JobSpec { no_kill: Some(true), ..tasks(3) });
    lose(&mut world, "n2");
    down(&mut world, "n3");
    assert_eq!(
        (world.job_state(job), world.job(job).end_order, held(&world, job)),
        (JobState::Running, None, vec!["n1".into()])
    );
    assert!(wanted(&world, "n3").is_none(), "it ends what it is no longer wanted for");
    lose(&mut world, "n1");
    assert_eq!(world.job_state(job), JobState::Pending, "without its script there is no job");

    let (mut world, job) = three(JobSpec { no_kill: Some(true), ..tasks(3) });
    world.end("n1", job, 1, EndKind::Exited, (0, 0));
    lose(&mut world, "n2");
    world.end("n3", job, 1, EndKind::Ordered, (0, 0));
    let nodes = world.job(job).run.as_ref().map(|run| run.allocs.len());
    assert_eq!((world.job_state(job), world.job(job).is_over(), nodes), (JobState::Completed, true, Some(3)));
}

const LEAVING: JobEvent = JobEvent::Leaving { warning_s: 25 };

/// The drained node is n2. Its announcement is left out by `gpun drain --kill`, and may come late if no controller was in reach.
#[test]
fn a_drain_of_one_part_requeues_the_job_whatever_ends_first_and_however() {
    // a: n2 announces; 1, 2, 3: that node's part ends.
    let orders = ["a123", "a132", "a213", "a231", "a312", "a321", "1a23", "13a2", "1a32", "123", "132", "213"];
    for order in orders {
        for exit in [(0, 0), (3, 0), (0, 15)] {
            for (requeue, state) in [(true, JobState::Pending), (false, JobState::Preempted)] {
                let (mut world, job) = three(JobSpec { requeue: Some(requeue), ..tasks(3) });
                for report in order.chars() {
                    assert!(!world.job(job).is_over(), "{order}");
                    match report {
                        'a' => world.report("n2", job, 1, LEAVING),
                        '1' => world.end("n1", job, 1, EndKind::Exited, exit),
                        '2' => world.end("n2", job, 1, EndKind::Released, (0, 0)),
                        _ => world.end("n3", job, 1, EndKind::Ordered, (0, 0)),
                    };
                }
                let record = world.job(job);
                assert_eq!((record.state, record.launch_faults), (state, 0), "{order} {exit:?}");
                let why = record.moved.as_ref().map(|moved| moved.why.as_str());
                assert_eq!(why, Some("its machine was taken back by the owner"), "{order} {exit:?}");
            }
        }
    }
}

/// The node may have been drained while it reached no controller, and then have been switched off.
#[test]
fn an_exit_code_does_not_count_if_a_lost_node_never_reported_the_end_of_its_tasks() {
    // The job, and whether a step was running → its state.
    let rows = [
        (tasks(3), true, JobState::Pending),
        (JobSpec { requeue: Some(false), ..tasks(3) }, true, JobState::NodeFail),
        (JobSpec { no_kill: Some(true), ..tasks(3) }, true, JobState::Completed),
        (tasks(3), false, JobState::Completed),
    ];
    for (spec, has_step, state) in rows {
        let (mut world, job) = three(spec);
        if has_step {
            world.start_step(job);
        }
        world.end("n1", job, 1, EndKind::Exited, (0, 0));
        world.end("n3", job, 1, EndKind::Ordered, (0, 0));
        lose(&mut world, "n2");
        assert_eq!((world.job_state(job), held(&world, job).len()), (state, 0));
    }
}

#[test]
fn a_departure_changes_no_end_that_somebody_ordered_or_an_older_entry_made() {
    let (mut world, job) = three(tasks(3));
    world.report("n2", job, 1, LEAVING);
    world.act(&ALICE, Act::Cancel(one(job))).expect("cancelled");
    for node in ["n1", "n2", "n3"] {
        world.end(node, job, 1, EndKind::Released, (0, 15));
    }
    assert_eq!(world.job_state(job), JobState::Cancelled);

    let (mut world, job) = three(tasks(3));
    for (node, how) in [("n1", EndKind::Exited), ("n2", EndKind::Released), ("n3", EndKind::Ordered)] {
        world.report_as_of(version::SESSIONS, node, job, JobEvent::Ended(ended(world.now, how, (0, 0))));
    }
    assert_eq!(world.job_state(job), JobState::Completed);
}

#[test]
fn an_allocation_that_has_to_leave_does_not_complete() {
    let (mut world, job) = three(JobSpec { client: Some(Client::Salloc), ..tasks(3) });
    world.report("n2", job, 1, LEAVING);
    world.act(&ALICE, Act::Finish { jobs: one(job), exit: ExitStatus::default() }).expect("finished");
    assert_eq!(world.job_state(job), JobState::Preempted);
}

#[test]
fn every_part_knows_when_to_warn_of_the_time_limit() {
    let warn = Some(WarnSignal { signal: 10, before_s: 60, batch_only: false });
    let (world, _) = three(JobSpec { warn, ..tasks(3) });
    let limit_s = wanted(&world, "n1").expect("a part").time_limit.seconds();
    let limits = ["n1", "n2", "n3"].map(|node| wanted(&world, node).expect("a part").script_limit_s);
    assert!(limit_s.is_some());
    assert_eq!(limits, [None, limit_s, limit_s]);
}

#[test]
fn every_part_hears_of_a_departure() {
    let warn = Some(WarnSignal { signal: 10, before_s: 60, batch_only: false });
    for (warn, asked_s, after_s) in [(warn, 25, 25), (warn, u64::MAX, 3600), (None, 25, 0)] {
        let (mut world, job) = three(JobSpec { warn, ..tasks(3) });
        world.report("n2", job, 1, JobEvent::Leaving { warning_s: asked_s });
        world.report("n3", job, 1, JobEvent::Leaving { warning_s: 1 });
        for node in ["n1", "n2", "n3"] {
            let part = wanted(&world, node).expect("a part");
            assert_eq!((part.relays_departure, part.departs_after_s, part.end), (true, Some(after_s), None));
        }
    }
}

/// Before version 10 the first node of a job spoke for all of them.
#[test]
fn older_entries_mean_what_they_meant() {
    let (mut world, job) = three(tasks(3));
    let apply = |world: &mut World, command| {
        let entry = Entry { version: 9, stamp: world.now, commands: vec![command] };
        world.state.apply(entry, &mut world.mirror).remove(0)
    };
    let report = |world: &World, node: &str| {
        let ended = ended(world.now, EndKind::Exited, (0, 0));
        let report = JobReport { job, attempt: Attempt(1), event: JobEvent::Ended(ended) };
        Command::Report { node: id(world, node), reports: vec![report] }
    };
    let (other, first) = (report(&world, "n2"), report(&world, "n1"));
    assert_eq!(apply(&mut world, other), Outcome::Refused(Refusal::StaleReport));
    assert_eq!(apply(&mut world, first), Outcome::Done { count: 1 });
    let record = world.job(job);
    assert_eq!((record.state, record.reason, record.is_over()), (JobState::Completed, Reason::None, true));
    world.state.check().expect("the state holds together");
}
