//! Tests heterogeneous jobs, whose components start together and end with their leader, the first component.

use crate::build::*;
use gpun_core::{
    Command, JobId, Outcome, Refusal, RequestId,
    authz::{Call, Caller, Subject, authorize},
    command::{Act, EndKind, JobChange, JobEvent, JobRef, NodeChange},
    desired::desired,
    job::{Hold, JobState, Reason},
    machine::Role,
    spec::JobSpec,
    step::{NewStep, StepSpec},
};

const LEADER: JobId = JobId(1);
const OTHER: JobId = JobId(2);

fn submit_components(world: &mut World, components: &[JobSpec]) -> Result<JobId, Refusal> {
    let mut submit = world.submission(&ALICE, components[0].clone());
    submit.components = components[1..].to_vec();
    world.send(submit)
}

/// Returns two components, the first with one task and the second with two.
fn two_components() -> [JobSpec; 2] {
    [tasks(1), tasks(2)]
}

fn world_with_pending_job() -> World {
    let mut world = World::new();
    assert_eq!(submit_components(&mut world, &two_components()), Ok(LEADER));
    world
}

/// Places the leader on `n1` and the other component on `n2`.
fn place_both(world: &mut World) {
    let placements = vec![world.placement(LEADER, None, &["n1"]), world.placement(OTHER, None, &["n2"])];
    world.apply_ok(Command::PlaceTogether(placements));
}

fn world_with_running_job() -> World {
    let mut world = world_with_pending_job();
    place_both(&mut world);
    world
}

/// Returns the states of the leader and of the other component.
fn states(world: &World) -> [JobState; 2] {
    [LEADER, OTHER].map(|job| world.job_state(job))
}

#[test]
fn components_have_numbers_one_behind_the_other() {
    let mut world = world_with_pending_job();
    let roles: Vec<_> =
        world.state.components_of(LEADER).map(|job| job.het.map(|het| (het.leader.0, het.offset))).collect();
    assert_eq!(roles, [Some((1, 0)), Some((1, 1))]);
    assert_eq!(world.state.components_of(OTHER).count(), 0, "only the leader's id selects the components");
    assert_eq!(world.submit(tasks(1)), JobId(3));

    assert_eq!(submit_components(&mut world, &[tasks(1), array(0, 3, None)]), Err(Refusal::Array));
    assert_eq!(submit_components(&mut world, &[tasks(1), tasks(1000)]), Err(Refusal::NodeConfigUnavailable));
    assert_eq!(world.submit(tasks(1)), JobId(4), "a refused submission uses no job id");
}

#[test]
fn the_script_on_a_lent_machine_enters_all_components_and_no_other_job() {
    let mut world = world_with_pending_job();
    assert_eq!(world.act(&ROOT, Act::Admit { name: "lab".into(), role: Role::Provider, key: digest(5) }), Ok(1));
    world.register("lab", cpus(4));
    let placements = vec![world.placement(LEADER, None, &["lab"]), world.placement(OTHER, None, &["n2"])];
    world.apply_ok(Command::PlaceTogether(placements));
    let unrelated = world.submit(tasks(1));
    world.place(unrelated, &["n2"]);

    let caller = Caller::LentMachine { user: ALICE, machine: "lab".into() };
    let may_enter = |job| authorize(&world.state, &caller, Call::EnterJob, Subject::Job(world.job(job))).is_ok();
    assert_eq!([LEADER, OTHER, unrelated].map(may_enter), [true, true, false]);
}

#[test]
fn all_start_or_none() {
    let mut world = world_with_pending_job();

    // The leader cannot be placed alone.
    let alone = world.placement(LEADER, None, &["n1"]);
    assert!(matches!(world.try_place(alone.clone()), Err(Refusal::StalePlacement { .. })));
    let half = world.apply(Command::PlaceTogether(vec![alone.clone()]));
    assert!(matches!(half, Outcome::Refused(_)), "{half:?}");

    // Another job takes n2 after the plan was made.
    let blocker = world.submit(tasks(4));
    let other = world.placement(OTHER, None, &["n2"]);
    world.place(blocker, &["n2"]);
    let late = world.apply(Command::PlaceTogether(vec![alone, other]));
    assert!(matches!(late, Outcome::Refused(_)), "{late:?}");
    assert_eq!(states(&world), [JobState::Pending, JobState::Pending], "the leader's placement is undone");

    world.end("n2", blocker, 1, EndKind::Exited, EXIT_OK);
    place_both(&mut world);
    assert_eq!(states(&world), [JobState::Running, JobState::Running]);
    for name in ["n1", "n2"] {
        assert_eq!(desired(&world.state, world.node_id(name)).jobs.len(), 1, "{name} holds a container");
    }
}

#[test]
fn all_end_with_the_first() {
    for (how, exit, expected) in [
        (EndKind::Exited, EXIT_OK, JobState::Completed),
        (EndKind::Exited, exit_code(3), JobState::Failed),
        (EndKind::TimeLimit, BY_SIGTERM, JobState::Timeout),
    ] {
        let mut world = world_with_running_job();
        world.end("n1", LEADER, 1, how, exit);
        assert_eq!(states(&world), [expected, expected]);
        assert!(world.job(OTHER).is_completing(), "the other container has not ended yet");
        world.end("n2", OTHER, 1, EndKind::Ordered, BY_SIGTERM);
        assert_eq!(world.job(OTHER).exit, world.job(LEADER).exit);
        assert!(world.job(OTHER).is_over() && world.job(OTHER).ended == world.job(LEADER).ended);
        world.advance(world.state.settings().min_job_age_s);
        assert_eq!(world.state.job_count(), 0);
    }
}

/// Returns a reference to one component, which users write as `1+offset`.
fn component(offset: u32) -> JobRef {
    JobRef { job: LEADER, tasks: None, component: Some(offset) }
}

fn hold(jobs: JobRef) -> Act {
    Act::Hold { jobs, as_user: false }
}

#[test]
fn acts_on_the_whole_and_on_components() {
    let mut world = world_with_pending_job();
    assert_eq!(world.act(&ALICE, hold(component(1))), Ok(1));
    assert_eq!((world.job(LEADER).hold, world.job(OTHER).hold), (Hold::None, Hold::User));
    assert_eq!(world.act(&ALICE, hold(one(LEADER))), Ok(2));
    assert_eq!(world.act(&ALICE, Act::Release(one(LEADER))), Ok(2));
    assert_eq!(world.act(&ALICE, hold(component(2))), Err(Refusal::UnknownJob));

    // An update changes only the leader, but a cancellation ends all components.
    let change = JobChange { name: Some("z".into()), ..Default::default() };
    assert_eq!(world.act(&ALICE, update(LEADER, change)), Ok(1));
    assert_eq!((world.job(LEADER).spec.name.as_str(), world.job(OTHER).spec.name.as_str()), ("z", ""));
    assert_eq!(world.act(&ALICE, Act::Cancel(one(LEADER))), Ok(2));
    assert_eq!(states(&world), [JobState::Cancelled, JobState::Cancelled]);

    let mut world = world_with_pending_job();
    assert_eq!(world.act(&ALICE, Act::Cancel(component(1))), Ok(1));
    assert_eq!(states(&world), [JobState::Cancelled, JobState::Cancelled], "the leader would wait for ever");

    // A single running component can be cancelled, but not requeued.
    let mut world = world_with_running_job();
    assert_eq!(world.act(&ALICE, Act::Requeue { jobs: one(OTHER), hold: false }), Err(Refusal::NotHetLeader));
    world.act(&ALICE, Act::Cancel(component(1))).expect("the job can be cancelled");
    assert_eq!(states(&world), [JobState::Running, JobState::Cancelled]);
    world.end("n2", OTHER, 1, EndKind::Ordered, BY_SIGTERM);
    assert_eq!(states(&world), [JobState::Running, JobState::Cancelled], "the leader keeps running");
    world.cancel(LEADER);
    world.end("n1", LEADER, 1, EndKind::Ordered, BY_SIGTERM);
    assert_eq!(states(&world), [JobState::Cancelled, JobState::Cancelled]);
}

#[test]
fn a_requeue_is_one_of_the_whole() {
    let mut world = world_with_running_job();
    world.act(&ALICE, Act::Requeue { jobs: one(LEADER), hold: true }).expect("the job can be requeued");
    assert_eq!(states(&world), [JobState::Running, JobState::Running]);
    world.end("n1", LEADER, 1, EndKind::Ordered, BY_SIGTERM);
    assert_eq!(states(&world), [JobState::Pending, JobState::Running]);
    world.end("n2", OTHER, 1, EndKind::Ordered, BY_SIGTERM);
    assert_eq!(states(&world), [JobState::Pending, JobState::Pending]);
    for job in [LEADER, OTHER] {
        assert_eq!((world.job(job).hold, world.job(job).reason), (Hold::User, Reason::RequeuedHeld));
    }

    // The second attempt completes.
    world.act(&ALICE, Act::Release(one(LEADER))).expect("the job can be released");
    place_both(&mut world);
    world.end("n1", LEADER, 2, EndKind::Exited, EXIT_OK);
    world.end("n2", OTHER, 2, EndKind::Ordered, BY_SIGTERM);
    assert_eq!(states(&world), [JobState::Completed, JobState::Completed]);
    world.act(&ALICE, Act::Requeue { jobs: one(LEADER), hold: false }).expect("an ended job can be requeued");
    assert_eq!(states(&world), [JobState::Pending, JobState::Pending]);
}

#[test]
fn a_lost_node_is_one_of_the_whole() {
    for (lost, requeue, expected) in [
        ("n1", true, JobState::Pending),
        ("n1", false, JobState::NodeFail),
        ("n2", true, JobState::Pending),
        ("n2", false, JobState::NodeFail),
    ] {
        let mut world = World::new();
        let specs = two_components().map(|spec| JobSpec { requeue: Some(requeue), ..spec });
        submit_components(&mut world, &specs).expect("the job is accepted");
        place_both(&mut world);
        world.lose_node(lost);
        let (remaining_node, job) = if lost == "n2" { ("n1", LEADER) } else { ("n2", OTHER) };
        assert!(world.job(job).end_order.is_some(), "the remaining component is ordered to end");
        world.end(remaining_node, job, 1, EndKind::Ordered, BY_SIGTERM);
        assert_eq!(states(&world), [expected, expected], "{lost} {requeue}");
    }

    // A node that is set down has the same effect.
    let mut world = world_with_running_job();
    let down = NodeChange::Down { reason: "x".into() };
    world.update_node("n2", down).expect("the node can be set down");
    world.end("n1", LEADER, 1, EndKind::Ordered, BY_SIGTERM);
    world.end("n2", OTHER, 1, EndKind::Ordered, BY_SIGTERM);
    assert_eq!(states(&world), [JobState::Pending, JobState::Pending]);
}

#[test]
fn a_component_that_does_not_get_to_its_end_ends_all() {
    for (how, expected) in [
        (EndKind::TimeLimit, JobState::Timeout),
        (EndKind::OutOfMemory, JobState::OutOfMemory),
        (EndKind::LaunchFailed, JobState::Failed),
        (EndKind::Lost, JobState::Pending),
    ] {
        let mut world = world_with_running_job();
        world.end("n2", OTHER, 1, how, BY_SIGTERM);
        assert!(world.job(LEADER).end_order.is_some(), "{how:?}");
        world.end("n1", LEADER, 1, EndKind::Ordered, BY_SIGTERM);
        assert_eq!(states(&world), [expected, expected], "{how:?}");
    }
}

/// Creates a step, and returns its number. `request` must differ for each call. `beside` names a step of another
/// component, with which this one forms one program.
fn create_step(world: &mut World, request: u8, job: JobId, beside: Option<u32>) -> Result<u32, Refusal> {
    let spec = StepSpec { exact: true, beside, ..StepSpec::default() };
    let new = NewStep { job, request: RequestId([request; 16]), spec, token: digest(request) };
    match world.apply(Command::CreateStep { who: ALICE, new: Box::new(new) }) {
        Outcome::StepMade { step, .. } => Ok(step),
        Outcome::Refused(refusal) => Err(refusal),
        other => panic!("{other:?}"),
    }
}

fn end_step(world: &mut World, node: &str, job: JobId, step: u32) {
    let ended = step_ended(step, world.state.now(), EXIT_OK);
    world.report(node, job, 1, JobEvent::StepEnded(ended));
}

#[test]
fn steps_are_counted_over_all_components() {
    let mut world = world_with_running_job();
    assert_eq!(create_step(&mut world, 1, OTHER, None), Ok(0));
    end_step(&mut world, "n2", OTHER, 0);
    assert_eq!(create_step(&mut world, 2, LEADER, None), Ok(1));
    assert_eq!(create_step(&mut world, 3, OTHER, Some(1)), Ok(1), "the steps of one program share a number");

    let invalid = Err(Refusal::Invalid { what: "the number of the other step".into() });
    assert_eq!(create_step(&mut world, 4, OTHER, Some(1)), invalid, "this component already has a step 1");
    assert_eq!(create_step(&mut world, 5, OTHER, Some(7)), invalid, "no component has a step 7");

    end_step(&mut world, "n1", LEADER, 1);
    end_step(&mut world, "n2", OTHER, 1);
    assert_eq!(create_step(&mut world, 6, OTHER, None), Ok(2));
}

#[test]
fn a_drain_of_one_component_requeues_all() {
    for order in [[("n1", LEADER), ("n2", OTHER)], [("n2", OTHER), ("n1", LEADER)]] {
        let mut world = world_with_running_job();
        world.launch("n1", LEADER, 1);
        world.launch("n2", OTHER, 1);
        world.report("n2", OTHER, 1, JobEvent::Leaving { warning_s: 25 });
        assert!(world.job(LEADER).is_departing());
        for (node, job) in order {
            world.end(node, job, 1, EndKind::Exited, EXIT_OK);
        }
        assert_eq!(states(&world), [JobState::Pending; 2], "{order:?}");
        let why = world.job(LEADER).moved.as_ref().map(|moved| moved.why.as_str());
        assert_eq!(why, Some("its machine was taken back by the owner"), "{order:?}");
    }
}

/// Returns a cluster with three launched components, on `n1`, `n2` and `n3`.
fn world_with_three_components(requeue: bool) -> World {
    let mut world = World::new();
    world.register("n3", cpus(4));
    submit_components(&mut world, &vec![JobSpec { requeue: Some(requeue), ..tasks(1) }; 3])
        .expect("the job is accepted");
    let placements = (1..=3).map(|number| world.placement(JobId(number), None, &[&format!("n{number}")])).collect();
    world.apply_ok(Command::PlaceTogether(placements));
    for number in 1..=3 {
        world.launch(&format!("n{number}"), JobId(number), 1);
    }
    world
}

#[test]
fn no_component_is_over_until_each_node_has_said_whether_it_was_drained() {
    use JobState::{Completed, NodeFail, Pending, Preempted};
    // Each row has sequences of events for `apply_event`, the final state with and without `--requeue`, and the reason
    // for the move.
    let rows = [
        ("123 132 13l 1l3", [Completed, Completed], None),
        ("1ad3 1a3d 13ad 1d3 13d 13al d13", [Pending, Preempted], Some("its machine was taken back by the owner")),
        ("s13l s1l3", [Pending, NodeFail], Some("its node was lost")),
    ];
    for (orders, states, why) in rows {
        for order in orders.split(' ') {
            for (requeue, state) in [true, false].into_iter().zip(states) {
                let mut world = world_with_three_components(requeue);
                for event in order.chars() {
                    assert!(!world.state.jobs().any(|job| job.is_over() && job.state == Completed), "{order}");
                    apply_event(&mut world, event);
                }
                for job in world.state.jobs() {
                    assert_eq!((job.state, job.holds_resources()), (state, false), "{order}: {}", job.id);
                }
                if requeue {
                    assert_eq!(world.job(LEADER).moved.as_ref().map(|moved| moved.why.as_str()), why, "{order}");
                }
            }
        }
    }
}

/// Applies the event that `letter` names to the job of [`world_with_three_components`].
fn apply_event(world: &mut World, letter: char) -> Outcome {
    match letter {
        // The script exits with 0.
        '1' => world.end("n1", LEADER, 1, EndKind::Exited, EXIT_OK),
        // The second or third component ends as ordered.
        '2' => world.end("n2", OTHER, 1, EndKind::Ordered, BY_SIGTERM),
        '3' => world.end("n3", JobId(3), 1, EndKind::Ordered, BY_SIGTERM),
        // A step starts on n2.
        's' => world.start_step(OTHER),
        // n2 announces a drain.
        'a' => world.report("n2", OTHER, 1, JobEvent::Leaving { warning_s: 25 }),
        // n2 ends its part because of the drain.
        'd' => world.end("n2", OTHER, 1, EndKind::Released, EXIT_OK),
        'l' => world.lose_node("n2"),
        other => panic!("unknown event {other}"),
    }
}

#[test]
fn a_component_that_has_ended_leaves_with_its_leaders_last_node() {
    let mut world = World::new();
    assert_eq!(submit_components(&mut world, &[JobSpec { nodes_min: Some(2), ..tasks(2) }, tasks(1)]), Ok(LEADER));
    let mut other = world.placement(OTHER, None, &["n2"]);
    other.allocs[0].cpus = [3].into_iter().collect();
    world.apply_ok(Command::PlaceTogether(vec![world.placement(LEADER, None, &["n1", "n2"]), other]));
    world.end("n1", LEADER, 1, EndKind::Exited, EXIT_OK);
    world.end("n2", OTHER, 1, EndKind::Ordered, BY_SIGTERM);
    world.report("n2", LEADER, 1, JobEvent::Leaving { warning_s: 0 });
    assert_eq!(world.state.check(), Ok(()));
    world.end("n2", LEADER, 1, EndKind::Released, BY_SIGTERM);
    assert_eq!(states(&world), [JobState::Pending; 2]);
}
