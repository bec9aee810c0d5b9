//! Tests what happens to a node and its jobs when it is lost, set down, drained or taken back.

use gpun_core::{
    Command, Outcome, Refusal,
    command::{Act, EndKind, NodeChange},
    desired::desired,
    job::{JobState, Reason},
    spec::JobSpec,
};

use super::long_job_without_requeue;
use crate::build::*;

#[test]
fn losing_a_node() {
    for is_set_down in [false, true] {
        let mut world = World::new();
        let requeueable = world.start_job(tasks(1));
        let not_requeueable = world.start_job(long_job_without_requeue());
        let cancelled = world.start_job(tasks(1));
        world.cancel(cancelled);
        let held = world.start_job(tasks(1));
        world.act(&ALICE, Act::Requeue { jobs: one(held), hold: true }).expect("the job can be requeued");
        let node = world.node_id("n1");

        if is_set_down {
            // After the first time, the node may still end its jobs. The second time declares it dead.
            for holds_resources in [true, false] {
                world.set_down("n1");
                assert_eq!(world.job(requeueable).holds_resources(), holds_resources);
            }
        } else {
            assert_eq!(world.apply_ok(Command::NodeLost { node }), Outcome::Done { count: 4 });
        }

        let actual = [requeueable, not_requeueable, cancelled, held]
            .map(|job| (world.job_state(job), world.job(job).holds_resources()));
        let expected = [JobState::Pending, JobState::NodeFail, JobState::Cancelled, JobState::Pending];
        assert_eq!(actual, expected.map(|state| (state, false)));
        assert_eq!(world.job(held).reason, Reason::RequeuedHeld);

        // The node takes no jobs until it registers again.
        let down = world.state.node(node).expect("the node exists");
        assert_eq!((down.takes_jobs(), down.down.is_some(), down.taken.jobs.len()), (false, true, 0));
        let placement = world.placement(requeueable, None, &["n1"]);
        assert!(matches!(world.try_place(placement), Err(Refusal::StalePlacement { .. })));
        assert_eq!(world.register("n1", cpus(4)), node, "the node keeps its id");
        world.place(requeueable, &["n1"]);
    }
}

/// The job has two nodes, and its script runs on `n1`.
#[test]
fn losing_a_node_that_only_helps() {
    for (requeue, state) in [(None, JobState::Pending), (Some(false), JobState::NodeFail)] {
        let mut world = World::new();
        let job = world.submit(JobSpec { requeue, nodes_min: Some(2), ..tasks(2) });
        world.place(job, &["n1", "n2"]);
        world.lose_node("n2");
        let record = world.job(job);
        assert!(record.holds_resources() && record.end_order.is_some(), "n1 is ordered to end its part");
        assert_eq!(world.end("n2", job, 1, EndKind::Ordered, EXIT_OK), Outcome::Refused(Refusal::StaleReport));
        world.end("n1", job, 1, EndKind::Ordered, BY_SIGTERM);
        assert_eq!((world.job_state(job), world.job(job).holds_resources()), (state, false));
    }

    // If both nodes are lost, no report is needed.
    let mut world = World::new();
    let job = world.submit(JobSpec { nodes_min: Some(2), ..tasks(2) });
    world.place(job, &["n1", "n2"]);
    for name in ["n2", "n1"] {
        world.lose_node(name);
    }
    assert_eq!((world.job_state(job), world.job(job).holds_resources()), (JobState::Pending, false));
}

/// The node is set down while it is still in contact with the controller.
#[test]
fn a_node_set_down_has_still_to_end_its_jobs() {
    // Each row has the job's `requeue`, and its state before and after it has left the node.
    for (requeue, before, after) in
        [(None, JobState::Running, JobState::Pending), (Some(false), JobState::NodeFail, JobState::NodeFail)]
    {
        for answers in [true, false] {
            let mut world = World::new();
            let job = world.start_job(JobSpec { requeue, ..tasks(1) });
            world.set_down("n1");
            let node = world.node("n1");
            assert!(!node.takes_jobs());
            assert_eq!(desired(&world.state, node.id).jobs.len(), 1, "the node is told to end the job");
            assert_eq!((world.job_state(job), world.job(job).holds_resources()), (before, true));

            if answers {
                world.end("n1", job, 1, EndKind::Ordered, BY_SIGTERM);
            } else {
                let id = node.id;
                assert!(world.state.nodes_to_hear().any(|node| node.id == id));
                world.apply_ok(Command::NodeLost { node: id });
            }
            assert_eq!(
                (world.job_state(job), world.job(job).holds_resources()),
                (after, false),
                "{requeue:?} {answers}"
            );
            assert!(
                world.state.nodes_to_hear().all(|node| node.name != "n1"),
                "the leader no longer waits for the node"
            );
        }
    }
}

#[derive(Clone, Copy)]
enum NodeEvent {
    Lost,
    SetDown,
    Resumed,
}

/// A node returns to service at its next contact if it was given up for its silence, or if an operator has resumed it.
#[test]
fn which_nodes_want_back() {
    use NodeEvent::{Lost, Resumed, SetDown};
    let rows: [(&str, &[NodeEvent], bool); 6] = [
        ("nothing happened", &[], false),
        ("silent", &[Lost], true),
        ("set down", &[SetDown], false),
        ("set down, then resumed", &[SetDown, Resumed], true),
        ("silent, then set down", &[Lost, SetDown], true),
        ("set down, and then silent too", &[SetDown, Lost], true),
    ];
    for (what, events, wants_back) in rows {
        let mut world = World::new();
        for event in events {
            match event {
                Lost => {
                    world.lose_node("n1");
                }
                SetDown => world.set_down("n1"),
                Resumed => {
                    world.update_node("n1", NodeChange::Resume).expect("the node can be resumed");
                }
            }
        }
        assert_eq!(world.node("n1").wants_back(), wants_back, "{what}");

        world.register("n1", cpus(4));
        let node = world.node("n1");
        assert!(node.takes_jobs() && !node.wants_back(), "{what}");
    }
}

#[test]
fn draining_lets_jobs_finish() {
    let mut world = World::new();
    let job = world.start_job(tasks(1));
    let drain = NodeChange::Drain { reason: "disk".into() };
    world.update_node("n1", drain).expect("the node can be drained");
    assert_eq!(world.job_state(job), JobState::Running);
    let other = world.submit(tasks(1));
    let placement = world.placement(other, None, &["n1"]);
    assert!(matches!(world.try_place(placement), Err(Refusal::StalePlacement { .. })));

    world.register("n1", cpus(4));
    assert!(!world.node("n1").takes_jobs(), "a drain outlasts a restart of the daemon");
    world.update_node("n1", NodeChange::Resume).expect("the node can be resumed");
    world.place(other, &["n1"]);
}

#[test]
fn a_machine_that_its_owner_has_takes_no_jobs() {
    let mut world = World::new();
    world.register("n1", taken_back_by(1000));
    let node = world.node("n1");
    assert_eq!((node.takes_jobs(), node.drain_mark().map(|mark| mark.uid)), (false, Some(1000)));
    world.register("n1", cpus(4));
    assert!(world.node("n1").takes_jobs());
}

#[test]
fn a_node_that_was_set_down_counts_as_unheard_after_the_timeout() {
    let mut world = World::new();
    world.set_down("n1");
    let rows = [("n1", 29, 30, false), ("n1", 30, 30, true), ("n1", 999, 0, false), ("n2", 30, 30, false)];
    for (name, silence_s, node_down_s, expected) in rows {
        let node = world.state.node_named(name).expect("the node exists");
        assert_eq!(node.is_down_and_unheard(silence_s, node_down_s), expected, "{name} {silence_s} {node_down_s}");
    }
}
