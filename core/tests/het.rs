//! Heterogeneous jobs: components that start together, and end with the first of them.

use crate::build::*;
use gpun_core::{
    Command, JobId, Outcome, Refusal, RequestId,
    command::{Act, EndKind, JobEvent, JobRef, NodeChange, StepEnded},
    desired::desired,
    job::{ExitStatus, Hold, JobState, Reason, Usage},
    spec::JobSpec,
    step::{NewStep, StepSpec},
};

const LEADER: JobId = JobId(1);
const OTHER: JobId = JobId(2);

fn submit(world: &mut World, components: &[JobSpec]) -> Result<JobId, Refusal> {
    let mut submit = world.submission(&ALICE, components[0].clone());
    submit.components = components[1..].to_vec();
    submitted(world.apply(Command::Submit(Box::new(submit))))
}

/// Returns two components, the first with one task and the second with two.
fn two() -> [JobSpec; 2] {
    [tasks(1), tasks(2)]
}

fn waiting() -> World {
    let mut world = World::new();
    assert_eq!(submit(&mut world, &two()), Ok(LEADER));
    world
}

fn start(world: &mut World) {
    let placements = vec![world.placement(LEADER, None, &["n1"]), world.placement(OTHER, None, &["n2"])];
    world.done(Command::PlaceTogether(placements));
}

fn running() -> World {
    let mut world = waiting();
    start(&mut world);
    world
}

fn states(world: &World) -> [JobState; 2] {
    [LEADER, OTHER].map(|job| world.job_state(job))
}

#[test]
fn components_have_numbers_one_behind_the_other() {
    let mut world = waiting();
    let roles: Vec<_> =
        world.state.components_of(LEADER).map(|job| job.het.map(|het| (het.leader.0, het.offset))).collect();
    assert_eq!(roles, [Some((1, 0)), Some((1, 1))]);
    assert_eq!(world.state.components_of(OTHER).count(), 0, "only the first stands for all");
    assert_eq!(world.submit(tasks(1)), JobId(3));
    assert_eq!(submit(&mut world, &[tasks(1), array(0, 3, None)]), Err(Refusal::Array));
    assert_eq!(submit(&mut world, &[tasks(1), tasks(1000)]), Err(Refusal::NodeConfigUnavailable));
    assert_eq!(world.submit(tasks(1)), JobId(4), "what was refused took no number");
}

#[test]
fn all_start_or_none() {
    let mut world = waiting();
    let alone = world.placement(LEADER, None, &["n1"]);
    assert!(matches!(world.try_place(alone.clone()), Err(Refusal::StalePlacement { .. })));
    let half = world.apply(Command::PlaceTogether(vec![alone.clone()]));
    assert!(matches!(half, gpun_core::Outcome::Refused(_)), "{half:?}");
    let blocker = world.submit(tasks(4));
    let other = world.placement(OTHER, None, &["n2"]);
    world.place(blocker, &["n2"]);
    let late = world.apply(Command::PlaceTogether(vec![alone, other]));
    assert!(matches!(late, gpun_core::Outcome::Refused(_)), "{late:?}");
    assert_eq!(states(&world), [JobState::Pending, JobState::Pending], "the first was taken back");
    world.end("n2", blocker, 1, EndKind::Exited, (0, 0));
    start(&mut world);
    assert_eq!(states(&world), [JobState::Running, JobState::Running]);
    let scripts = |name: &str| desired(&world.state, world.state.node_named(name).expect("node").id).jobs.len();
    assert_eq!((scripts("n1"), scripts("n2")), (1, 1), "all nodes hold containers");
}

#[test]
fn all_end_with_the_first() {
    for (how, exit, want) in [
        (EndKind::Exited, (0, 0), JobState::Completed),
        (EndKind::Exited, (3, 0), JobState::Failed),
        (EndKind::TimeLimit, (0, 15), JobState::Timeout),
    ] {
        let mut world = running();
        world.end("n1", LEADER, 1, how, exit);
        assert_eq!(states(&world), [want, want]);
        assert!(world.job(OTHER).is_completing(), "its container is still there");
        world.end("n2", OTHER, 1, EndKind::Ordered, (0, 15));
        assert_eq!(world.job(OTHER).exit, world.job(LEADER).exit);
        assert!(world.job(OTHER).is_over() && world.job(OTHER).ended == world.job(LEADER).ended);
        world.pass(world.state.settings().min_job_age_s);
        assert_eq!(world.state.job_count(), 0);
    }
}

#[test]
fn acts_on_the_whole_and_on_components() {
    let component = |component| JobRef { job: LEADER, tasks: None, component: Some(component) };
    let mut world = waiting();
    let hold = |jobs| Act::Hold { jobs, as_user: false };
    assert_eq!(world.act(&ALICE, hold(component(1))), Ok(1));
    assert_eq!((world.job(LEADER).hold, world.job(OTHER).hold), (Hold::None, Hold::User));
    assert_eq!(world.act(&ALICE, hold(one(LEADER))), Ok(2));
    assert_eq!(world.act(&ALICE, Act::Release(one(LEADER))), Ok(2));
    assert_eq!(world.act(&ALICE, hold(component(2))), Err(Refusal::UnknownJob));
    let change = gpun_core::command::JobChange { name: Some("z".into()), ..Default::default() };
    assert_eq!(world.act(&ALICE, update(LEADER, change)), Ok(1));
    assert_eq!((world.job(LEADER).spec.name.as_str(), world.job(OTHER).spec.name.as_str()), ("z", ""));
    assert_eq!(world.act(&ALICE, Act::Cancel(one(LEADER))), Ok(2));
    assert_eq!(states(&world), [JobState::Cancelled, JobState::Cancelled]);

    let mut world = running();
    assert_eq!(world.act(&ALICE, Act::Requeue { jobs: one(OTHER), hold: false }), Err(Refusal::NotHetLeader));
    world.act(&ALICE, Act::Cancel(component(1))).expect("cancelled");
    assert_eq!(states(&world), [JobState::Running, JobState::Cancelled]);
    world.end("n2", OTHER, 1, EndKind::Ordered, (0, 15));
    assert_eq!(states(&world), [JobState::Running, JobState::Cancelled], "the first does without it");
    world.act(&ALICE, Act::Cancel(one(LEADER))).expect("the rest");
    world.end("n1", LEADER, 1, EndKind::Ordered, (0, 15));
    assert_eq!(states(&world), [JobState::Cancelled, JobState::Cancelled]);
}

#[test]
fn a_requeue_is_one_of_the_whole() {
    let mut world = running();
    world.act(&ALICE, Act::Requeue { jobs: one(LEADER), hold: true }).expect("requeued");
    assert_eq!(states(&world), [JobState::Running, JobState::Running]);
    world.end("n1", LEADER, 1, EndKind::Ordered, (0, 15));
    assert_eq!(states(&world), [JobState::Pending, JobState::Running]);
    world.end("n2", OTHER, 1, EndKind::Ordered, (0, 15));
    assert_eq!(states(&world), [JobState::Pending, JobState::Pending]);
    for job in [LEADER, OTHER] {
        assert_eq!((world.job(job).hold, world.job(job).reason), (Hold::User, Reason::RequeuedHeld));
    }
    world.act(&ALICE, Act::Release(one(LEADER))).expect("released");
    start(&mut world);
    world.end("n1", LEADER, 2, EndKind::Exited, (0, 0));
    world.end("n2", OTHER, 2, EndKind::Ordered, (0, 15));
    assert_eq!(states(&world), [JobState::Completed, JobState::Completed]);
    world.act(&ALICE, Act::Requeue { jobs: one(LEADER), hold: false }).expect("what is over can run again");
    assert_eq!(states(&world), [JobState::Pending, JobState::Pending]);
}

#[test]
fn a_lost_node_is_one_of_the_whole() {
    for (lost, requeue, want) in [
        ("n1", true, JobState::Pending),
        ("n1", false, JobState::NodeFail),
        ("n2", true, JobState::Pending),
        ("n2", false, JobState::NodeFail),
    ] {
        let mut world = World::new();
        let specs = two().map(|spec| JobSpec { requeue: Some(requeue), ..spec });
        submit(&mut world, &specs).expect("accepted");
        start(&mut world);
        let node = world.state.node_named(lost).expect("node").id;
        world.done(Command::NodeLost { node });
        let (left, job) = if lost == "n2" { ("n1", LEADER) } else { ("n2", OTHER) };
        assert!(world.job(job).end_order.is_some(), "the other one has still to end its part");
        world.end(left, job, 1, EndKind::Ordered, (0, 15));
        assert_eq!(states(&world), [want, want], "{lost} {requeue}");
    }
    let mut world = running();
    let down = NodeChange::Down { reason: "x".into() };
    world.act(&ROOT, Act::UpdateNode { name: "n2".into(), change: down }).expect("down");
    world.end("n1", LEADER, 1, EndKind::Ordered, (0, 15));
    world.end("n2", OTHER, 1, EndKind::Ordered, (0, 15));
    assert_eq!(states(&world), [JobState::Pending, JobState::Pending]);
}

#[test]
fn a_component_that_does_not_get_to_its_end_ends_all() {
    for (how, want) in [
        (EndKind::TimeLimit, JobState::Timeout),
        (EndKind::OutOfMemory, JobState::OutOfMemory),
        (EndKind::LaunchFailed, JobState::Failed),
        (EndKind::Lost, JobState::Pending),
    ] {
        let mut world = running();
        world.end("n2", OTHER, 1, how, (0, 15));
        assert!(world.job(LEADER).end_order.is_some(), "{how:?}");
        world.end("n1", LEADER, 1, EndKind::Ordered, (0, 15));
        assert_eq!(states(&world), [want, want], "{how:?}");
    }
}

#[test]
fn steps_are_counted_over_all_components() {
    let mut world = running();
    let mut next = 0;
    let mut step = |world: &mut World, job, beside| {
        next += 1;
        let spec = StepSpec { exact: true, beside, ..StepSpec::default() };
        let new = NewStep { job, request: RequestId([next; 16]), spec, token: digest(next) };
        match world.apply(Command::CreateStep { who: ALICE, new: Box::new(new) }) {
            Outcome::StepMade { step, .. } => Ok(step),
            Outcome::Refused(refusal) => Err(refusal),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(step(&mut world, OTHER, None), Ok(0));
    let end = |world: &mut World, node, job, step| {
        let (exit, usage) = (ExitStatus::default(), Usage::default());
        let ended = StepEnded {
            step,
            at: world.state.now(),
            exit,
            usage,
            cancelled: false,
            oom: false,
            timed_out: false,
            ran_ms: None,
        };
        world.report(node, job, 1, JobEvent::StepEnded(ended));
    };
    end(&mut world, "n2", OTHER, 0);
    assert_eq!(step(&mut world, LEADER, None), Ok(1));
    assert_eq!(step(&mut world, OTHER, Some(1)), Ok(1), "one program in both");
    let none = Err(Refusal::Invalid { what: "the number of the other step".into() });
    assert_eq!(step(&mut world, OTHER, Some(1)), none, "its place is taken");
    assert_eq!(step(&mut world, OTHER, Some(7)), none, "there is none");
    end(&mut world, "n1", LEADER, 1);
    end(&mut world, "n2", OTHER, 1);
    assert_eq!(step(&mut world, OTHER, None), Ok(2));
}

#[test]
fn a_drain_of_one_component_requeues_all() {
    for order in [[("n1", LEADER), ("n2", OTHER)], [("n2", OTHER), ("n1", LEADER)]] {
        let mut world = running();
        world.launch("n1", LEADER, 1);
        world.launch("n2", OTHER, 1);
        world.report("n2", OTHER, 1, JobEvent::Leaving { warning_s: 25 });
        assert!(world.job(LEADER).is_departing());
        for (node, job) in order {
            world.end(node, job, 1, EndKind::Exited, (0, 0));
        }
        assert_eq!(states(&world), [JobState::Pending; 2], "{order:?}");
        let why = world.job(LEADER).moved.as_ref().map(|moved| moved.why.as_str());
        assert_eq!(why, Some("its machine was taken back by the owner"), "{order:?}");
    }
}

/// Three components, on n1, n2 and n3.
fn three_running(requeue: bool) -> World {
    let mut world = World::new();
    world.register("n3", cpus(4));
    submit(&mut world, &vec![JobSpec { requeue: Some(requeue), ..tasks(1) }; 3]).expect("accepted");
    let placements = (1..=3).map(|number| world.placement(JobId(number), None, &[&format!("n{number}")])).collect();
    world.done(Command::PlaceTogether(placements));
    for number in 1..=3 {
        world.launch(&format!("n{number}"), JobId(number), 1);
    }
    world
}

#[test]
fn no_component_is_over_until_each_node_has_said_whether_it_was_drained() {
    use JobState::{Completed, NodeFail, Pending, Preempted};
    // 1: the script exits with 0; 2, 3: that component ends as ordered. Of n2, s: a step starts; a: it announces a drain; d: it
    // ends its part for that; l: it is given up → the state with and without --requeue, and why the job has left.
    let rows = [
        ("123 132 13l 1l3", [Completed, Completed], None),
        ("1ad3 1a3d 13ad 1d3 13d 13al d13", [Pending, Preempted], Some("its machine was taken back by the owner")),
        ("s13l s1l3", [Pending, NodeFail], Some("its node was lost")),
    ];
    for (orders, states, why) in rows {
        for order in orders.split(' ') {
            for (requeue, state) in [true, false].into_iter().zip(states) {
                let mut world = three_running(requeue);
                for event in order.chars() {
                    assert!(!world.state.jobs().any(|job| job.is_over() && job.state == Completed), "{order}");
                    happen(&mut world, event);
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

fn happen(world: &mut World, event: char) -> Outcome {
    match event {
        '1' => world.end("n1", LEADER, 1, EndKind::Exited, (0, 0)),
        '2' => world.end("n2", OTHER, 1, EndKind::Ordered, (0, 15)),
        '3' => world.end("n3", JobId(3), 1, EndKind::Ordered, (0, 15)),
        's' => world.start_step(OTHER),
        'a' => world.report("n2", OTHER, 1, JobEvent::Leaving { warning_s: 25 }),
        'd' => world.end("n2", OTHER, 1, EndKind::Released, (0, 0)),
        _ => world.done(Command::NodeLost { node: world.state.node_named("n2").expect("node").id }),
    }
}
