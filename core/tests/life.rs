//! The life of a job: placed, launched, ended, cancelled, held, requeued, lost; attempts that come too late.

use gpun_core::{
    Attempt, Command, IndexSet, JobId, MemoryMib, Outcome, Refusal, TimeLimit, TimeMs,
    checkpoint::{Checkpoint, CheckpointOptions, EvictionNotice},
    client::Client,
    command::{Act, EndKind, JobChange, JobEvent, JobRef, NodeChange, PartEndReport},
    desired::desired,
    job::{EndCause, Hold, JobState, Reason},
    moves::Course,
    node::Inventory,
    partition::Partition,
    settings::{Settings, SettingsSource},
    spec::{JobSpec, WarnSignal},
    version,
};

use crate::build::*;

fn running(world: &mut World, spec: JobSpec) -> JobId {
    let job = world.submit(spec);
    world.place(job, &["n1"]);
    world.launch("n1", job, 1);
    job
}

fn checkpoint() -> Checkpoint {
    Checkpoint {
        manifest: digest(7),
        at: TimeMs(5),
        ran_s: 0,
        bytes: 1,
        node: None,
        failed: 0,
        steps: Vec::new(),
        kept: Vec::new(),
        before: None,
        processor: Vec::new(),
        gpus: None,
        took_ms: None,
    }
}

#[test]
fn how_a_run_ends_gives_the_state() {
    use EndKind::*;
    let rows = [
        (Exited, (0, 0), JobState::Completed, Reason::None),
        (Exited, (3, 0), JobState::Failed, Reason::NonZeroExitCode),
        (Exited, (0, 9), JobState::Failed, Reason::RaisedSignal(9)),
        (TimeLimit, (0, 15), JobState::Timeout, Reason::TimeLimit),
        (OutOfMemory, (0, 9), JobState::OutOfMemory, Reason::OutOfMemory),
        (LaunchFailed, (1, 0), JobState::Failed, Reason::LaunchFailure),
    ];
    for (how, exit, state, reason) in rows {
        let mut world = World::new();
        let job = running(&mut world, tasks(2));
        world.now = world.now.plus_s(10);
        world.end("n1", job, 1, how, exit);
        let record = world.job(job);
        assert_eq!((record.state, record.reason, record.ended), (state, reason, Some(world.now)), "{how:?}");
        assert_eq!((record.exit.code, record.exit.signal), exit);
        assert!(record.is_over());
        let node = world.state.node_named("n1").expect("node");
        assert_eq!((node.cpus_free(), node.memory_free(), node.taken.jobs.len()), (4, MemoryMib(4), 0));
        assert_eq!(node.last_busy, Some(world.now));
    }
}

/// Checks which acts are allowed in each state: pending, running, completing (cancelled but still on its node) and
/// ended.
#[test]
fn acts_and_states() {
    let job = JobId(1);
    let requeue = Act::Requeue { jobs: one(job), hold: false };
    let hold = Act::Hold { jobs: one(job), as_user: true };
    use Refusal::*;
    let rows: [(&str, Act, [Result<u32, Refusal>; 4]); 6] = [
        ("cancel", Act::Cancel(one(job)), [Ok(1), Ok(1), Err(AlreadyDone), Err(AlreadyDone)]),
        ("signal", signal(job), [Err(JobPending), Ok(1), Err(AlreadyDone), Err(AlreadyDone)]),
        ("hold", hold, [Ok(1), Ok(1), Err(AlreadyDone), Err(AlreadyDone)]),
        ("release", Act::Release(one(job)), [Ok(1), Ok(1), Err(AlreadyDone), Err(AlreadyDone)]),
        ("requeue", requeue, [Err(JobPending), Ok(1), Err(AlreadyDone), Ok(1)]),
        (
            "update",
            update(job, JobChange { name: Some("x".into()), ..JobChange::default() }),
            [Ok(1), Ok(1), Err(AlreadyDone), Err(AlreadyDone)],
        ),
    ];
    for (name, act, wants) in rows {
        for (stage, want) in wants.into_iter().enumerate() {
            let mut world = World::new();
            world.submit(tasks(1));
            if stage >= 1 {
                world.place(job, &["n1"]);
            }
            if stage >= 2 {
                world.act(&ALICE, Act::Cancel(one(job))).expect("cancelled");
                assert!(world.job(job).is_completing());
            }
            if stage >= 3 {
                world.end("n1", job, 1, EndKind::Ordered, (0, 15));
            }
            assert_eq!(world.act(&ALICE, act.clone()), want, "{name} at stage {stage}");
        }
    }
    assert_eq!(World::new().act(&ROOT, Act::Cancel(one(job))), Err(UnknownJob));
}

#[test]
fn a_hold_of_a_running_job_counts_once_it_waits_again() {
    let mut world = World::new();
    let job = running(&mut world, tasks(1));
    world.act(&ALICE, Act::Hold { jobs: one(job), as_user: false }).expect("held");
    assert_eq!((world.job_state(job), world.job(job).reason), (JobState::Running, Reason::HeldUser));
    world.act(&ALICE, Act::Requeue { jobs: one(job), hold: false }).expect("requeued");
    world.end("n1", job, 1, EndKind::Ordered, (0, 15));
    assert_eq!(
        (world.job_state(job), world.job(job).hold, world.job(job).priority),
        (JobState::Pending, Hold::User, 0)
    );
}

#[test]
fn a_suspended_run_keeps_what_it_has_and_its_time_stands() {
    let mut world = World::new();
    let job = running(&mut world, tasks(1));
    world.launch("n1", job, 1);
    let launched = world.now;
    let act = |world: &mut World, who, act: fn(JobRef) -> Act| world.act(who, act(one(job)));
    assert_eq!(act(&mut world, &ALICE, Act::Suspend), Err(Refusal::AccessDenied));
    assert_eq!(act(&mut world, &OPERATOR, Act::Resume), Err(Refusal::NotSuspended));
    world.pass(10);
    assert_eq!(act(&mut world, &OPERATOR, Act::Suspend), Ok(1));
    assert_eq!(act(&mut world, &OPERATOR, Act::Suspend), Ok(1), "it stays so");
    let node = world.state.node_named("n1").expect("node");
    assert_eq!((world.job_state(job), node.cpus_free()), (JobState::Suspended, 3));
    let wished = |world: &World| {
        let node = world.state.node_named("n1").expect("node").id;
        let job = desired(&world.state, node).jobs.remove(0);
        (job.suspended, job.time_limit)
    };
    assert_eq!(wished(&world), (true, TimeLimit::Infinite));
    assert_eq!(world.job(job).limit_end(), None);
    world.pass(100);
    assert_eq!(world.job(job).suspended_ms(world.now), 100_000);
    assert_eq!(act(&mut world, &OPERATOR, Act::Resume), Ok(1));
    assert_eq!(wished(&world), (false, TimeLimit::Seconds(160)));
    assert_eq!(world.job(job).limit_end(), Some(launched.plus_s(160)));
    world.pass(5);
    assert_eq!(act(&mut world, &OPERATOR, Act::Suspend), Ok(1));
    let suspension = world.job(job).suspension.expect("moments");
    assert_eq!((suspension.ran_s, suspension.total_ms, suspension.changed), (15, 100_000, world.now));
    world.pass(5);
    world.act(&ALICE, Act::Cancel(one(job))).expect("cancelled");
    assert_eq!(act(&mut world, &OPERATOR, Act::Resume), Err(Refusal::AlreadyDone));
    world.end("n1", job, 1, EndKind::Ordered, (0, 15));
    assert_eq!(world.job(job).suspended_ms(world.now.plus_s(1000)), 105_000, "its end ends that too");
    let waiting = world.submit(tasks(1));
    assert_eq!(world.act(&ROOT, Act::Suspend(one(waiting))), Err(Refusal::JobPending));
    world.place(waiting, &["n1"]);
    world.act(&ROOT, Act::Suspend(one(waiting))).expect("suspended");
    world.act(&ALICE, Act::Requeue { jobs: one(waiting), hold: false }).expect("requeued");
    world.end("n1", waiting, 1, EndKind::Ordered, (0, 15));
    assert_eq!((world.job_state(waiting), world.job(waiting).suspension), (JobState::Pending, None));
}

#[test]
fn cancelling() {
    let mut world = World::new();
    let held = world.submit(JobSpec { hold: true, ..tasks(1) });
    world.act(&ALICE, Act::Cancel(one(held))).expect("cancelled");
    assert_eq!(world.job(held).reason, Reason::HeldUser, "why it waited stays to be read");
    let mut world = World::new();
    let waiting = world.submit(tasks(1));
    world.act(&ALICE, Act::Cancel(one(waiting))).expect("cancelled");
    assert!(world.job(waiting).is_over());
    let job = running(&mut world, tasks(1));
    world.act(&OPERATOR, Act::Cancel(one(job))).expect("cancelled");
    let record = world.job(job);
    assert_eq!((record.state, record.cancelled_by), (JobState::Cancelled, Some(OPERATOR.uid)));
    assert_eq!(record.end_order.map(|order| order.cause), Some(EndCause::Cancelled { uid: OPERATOR.uid }));
    // Whatever its end looks like, it stays cancelled.
    world.end("n1", job, 1, EndKind::Exited, (0, 0));
    assert_eq!((world.job_state(job), world.job(job).is_over()), (JobState::Cancelled, true));
}

#[test]
fn requeueing() {
    for (hold, reason) in [(false, Reason::None), (true, Reason::RequeuedHeld)] {
        let mut world = World::new();
        let job = running(&mut world, tasks(1));
        world.act(&ALICE, Act::Requeue { jobs: one(job), hold }).expect("ordered");
        assert_eq!(world.job_state(job), JobState::Running, "until its nodes say that it is gone");
        world.end("n1", job, 1, EndKind::Ordered, (0, 15));
        let record = world.job(job);
        assert_eq!((record.state, record.reason, record.restarts), (JobState::Pending, reason, 1));
        assert_eq!((record.hold == Hold::User, record.run.is_none(), record.ended), (hold, true, None));
        assert_eq!((record.exit.code, record.exit.signal), (0, 0));
        if !hold {
            world.place(job, &["n2"]);
            assert_eq!(world.job(job).attempt, Attempt(2));
        }
    }
    let mut world = World::new();
    let job =
        running(&mut world, JobSpec { requeue: Some(false), time_limit: Some(TimeLimit::Seconds(1000)), ..tasks(1) });
    assert_eq!(world.act(&ALICE, Act::Requeue { jobs: one(job), hold: false }), Err(Refusal::RequeueDisabled));
    let job = running(&mut world, tasks(1));
    world.act(&ALICE, Act::Requeue { jobs: one(job), hold: false }).expect("ordered");
    world.act(&ALICE, Act::Cancel(one(job))).expect("the later wish counts");
    world.end("n1", job, 1, EndKind::Ordered, (0, 15));
    assert_eq!(world.job_state(job), JobState::Cancelled);
    world.act(&ALICE, Act::Requeue { jobs: one(job), hold: false }).expect("an ended job may run again");
    assert_eq!((world.job_state(job), world.job(job).cancelled_by), (JobState::Pending, None));
}

#[test]
fn late_reports_are_refused() {
    let stale = Outcome::Refused(Refusal::StaleReport);
    let done = Outcome::Done { count: 1 };
    let mut world = World::new();
    let job = world.submit(tasks(1));
    assert_eq!(world.end("n1", job, 0, EndKind::Exited, (0, 0)), stale, "before it was placed");
    world.place(job, &["n1"]);
    assert_eq!(world.launch("n2", job, 1), stale, "from another node");
    assert_eq!(world.launch("n1", job, 2), stale, "of a later attempt");
    assert_eq!(world.launch("n1", job, 1), done);
    world.done(Command::NodeLost { node: world.state.node_named("n1").expect("node").id });
    assert_eq!(world.end("n1", job, 1, EndKind::Exited, (0, 0)), stale, "after its node was given up");
    world.place(job, &["n2"]);
    assert_eq!(world.end("n1", job, 1, EndKind::Exited, (0, 0)), stale, "of the attempt before");
    assert_eq!(world.end("n2", job, 1, EndKind::Exited, (0, 0)), stale, "of the attempt before, from the new node");
    assert_eq!(world.job_state(job), JobState::Running);
    assert_eq!(world.end("n2", job, 2, EndKind::Exited, (0, 0)), done);
    assert_eq!(world.end("n2", job, 2, EndKind::Exited, (1, 0)), stale, "twice");
    assert_eq!(world.job_state(job), JobState::Completed);
    assert_eq!(world.launch("n2", job, 2), stale, "a launch after the end");
}

#[test]
fn a_nodes_clock_is_not_believed_beyond_what_can_be() {
    for (launch_s, launched_want) in [(-50, 0), (5, 5), (900, 10)] {
        let mut world = World::new();
        let job = world.submit(tasks(1));
        world.place(job, &["n1"]);
        let placed = world.now;
        let at = |seconds: i64| TimeMs(placed.0.saturating_add_signed(seconds * 1000));
        world.now = placed.plus_s(10);
        world.report("n1", job, 1, JobEvent::Launched { at: at(launch_s) });
        assert_eq!(world.job(job).run.as_ref().and_then(|run| run.launched), Some(at(launched_want)), "{launch_s}");
        world.now = placed.plus_s(20);
        world.report("n1", job, 1, JobEvent::Ended(ended(at(launch_s - 1), EndKind::Exited, (0, 0))));
        let end = world.job(job).ended.expect("ended");
        assert!(end >= at(launched_want) && end <= world.now, "{launch_s} {end:?}");
    }
}

#[test]
fn faults_of_ours_are_tried_again_and_not_for_ever() {
    let mut world = World::new();
    world.configure(Settings { launch_faults_max: 3, ..settings() }, Vec::new());
    let job = world.submit(tasks(1));
    for attempt in 1..=3 {
        world.place(job, &["n1"]);
        world.end("n1", job, attempt, EndKind::Lost, (0, 0));
        let hold = if attempt < 3 { Hold::None } else { Hold::User };
        let record = world.job(job);
        assert_eq!((record.state, record.hold, record.launch_faults), (JobState::Pending, hold, attempt));
    }
    let job = world.submit(JobSpec { requeue: Some(false), ..tasks(1) });
    world.place(job, &["n1"]);
    world.end("n1", job, 1, EndKind::Lost, (0, 0));
    assert_eq!(world.job_state(job), JobState::NodeFail, "not where its user wants no second run");
}

#[test]
fn a_new_checkpoint_resets_the_count_of_crashes_and_the_limit_keeps_it() {
    // Each letter is a run. s: it is saved and crashes; r: the last checkpoint is reported again, and it crashes; c: it crashes;
    // d: a drain saves it.
    let rows = [
        ("sssss", version::DEPARTURES, JobState::Pending, Hold::None),
        ("sccs", version::DEPARTURES, JobState::Pending, Hold::User),
        ("srr", version::DEPARTURES, JobState::Pending, Hold::User),
        ("ccdcc", version::DEPARTURES, JobState::Pending, Hold::None),
        ("sss", version::SESSIONS, JobState::NodeFail, Hold::None),
    ];
    for (runs, version, state, hold) in rows {
        let mut world = World::new();
        let job = world.submit(tasks(1));
        let mut saved = checkpoint();
        for (number, run) in (1..).zip(runs.chars()) {
            if world.job(job).hold != Hold::None {
                break;
            }
            world.place(job, &["n1"]);
            if "sd".contains(run) {
                saved.manifest = digest(number);
            }
            if "sr".contains(run) {
                world.report_as_of(version, "n1", job, JobEvent::Saved(saved.clone()));
            }
            let end = match run {
                'd' => PartEndReport { checkpoint: Some(saved.clone()), ..ended(world.now, EndKind::Released, (0, 9)) },
                _ => ended(world.now, EndKind::Lost, (0, 0)),
            };
            world.report_as_of(version, "n1", job, JobEvent::Ended(end));
        }
        let record = world.job(job);
        assert_eq!((record.state, record.hold), (state, hold), "{runs}");
        assert_eq!(record.checkpoint.is_some(), state == JobState::Pending, "{runs}");
        if hold == Hold::User {
            assert_eq!(record.reason_text.as_deref(), Some("held after 3 node failures without a new checkpoint"));
            world.act(&ALICE, Act::Release(one(job))).expect("released");
            let record = world.job(job);
            assert!(record.is_ready() && record.checkpoint.is_some() && record.reason_text.is_none(), "{runs}");
        }
    }
}

#[test]
fn a_job_that_starts_again_is_told_only_what_is_known_of_its_loss() {
    let by_itself =
        JobSpec { checkpoint: Some(CheckpointOptions { by_itself: true, ..CheckpointOptions::default() }), ..tasks(1) };
    let warned = JobSpec { warn: Some(WarnSignal { signal: 10, before_s: 60, batch_only: false }), ..tasks(1) };
    let rows = [
        (by_itself.clone(), version::DEPARTURES, "starts again", "; it starts again"),
        (warned, version::DEPARTURES, "starts again", "; it starts again"),
        (
            tasks(1),
            version::DEPARTURES,
            "starts again from its beginning, up to 7 s of its work lost",
            "; up to 7 s of its work lost; it starts again from its beginning",
        ),
        (
            by_itself,
            version::SESSIONS,
            "starts again from its beginning, 7 s of its work lost",
            "; 7 s of its work lost; it starts again from its beginning",
        ),
    ];
    for (spec, version, outcome, summary) in rows {
        let mut world = World::new();
        let job = running(&mut world, spec);
        world.pass(7);
        world.report_as_of(version, "n1", job, JobEvent::Ended(ended(world.now, EndKind::Released, (0, 15))));
        let moved = world.job(job).moved.as_ref().expect("it has moved");
        assert_eq!(moved.outcome(""), outcome);
        assert_eq!(moved.summary(), format!("its machine was taken back by the owner{summary}"));
    }
}

#[test]
fn losing_a_node() {
    for by_hand in [false, true] {
        let mut world = World::new();
        let again = running(&mut world, tasks(1));
        let once = running(
            &mut world,
            JobSpec { requeue: Some(false), time_limit: Some(TimeLimit::Seconds(1000)), ..tasks(1) },
        );
        let gone = running(&mut world, tasks(1));
        world.act(&ALICE, Act::Cancel(one(gone))).expect("cancelled");
        let held = running(&mut world, tasks(1));
        world.act(&ALICE, Act::Requeue { jobs: one(held), hold: true }).expect("ordered");
        let node = world.state.node_named("n1").expect("node").id;
        if by_hand {
            // Once for a node that may still answer; again for one that is known to be dead.
            for holds in [true, false] {
                let change = NodeChange::Down { reason: "smoke".into() };
                world.act(&ROOT, Act::UpdateNode { name: "n1".into(), change }).expect("down");
                assert_eq!(world.job(again).holds_resources(), holds);
            }
        } else {
            assert_eq!(world.done(Command::NodeLost { node }), Outcome::Done { count: 4 });
        }
        let got = [again, once, gone, held].map(|job| (world.job_state(job), world.job(job).holds_resources()));
        let want = [JobState::Pending, JobState::NodeFail, JobState::Cancelled, JobState::Pending];
        assert_eq!(got, want.map(|state| (state, false)));
        assert_eq!(world.job(held).reason, Reason::RequeuedHeld);
        let down = world.state.node(node).expect("node");
        assert_eq!((down.takes_jobs(), down.down.is_some(), down.taken.jobs.len()), (false, true, 0));
        let placement = world.placement(again, None, &["n1"]);
        assert!(matches!(world.try_place(placement), Err(Refusal::StalePlacement { .. })));
        assert_eq!(world.register("n1", cpus(4)), node, "it keeps its number");
        world.place(again, &["n1"]);
    }
}

/// A job on two nodes whose script runs on n1.
#[test]
fn losing_a_node_that_only_helps() {
    for (requeue, state) in [(None, JobState::Pending), (Some(false), JobState::NodeFail)] {
        let mut world = World::new();
        let job = world.submit(JobSpec { requeue, nodes_min: Some(2), ..tasks(2) });
        world.place(job, &["n1", "n2"]);
        let n2 = world.state.node_named("n2").expect("node").id;
        world.done(Command::NodeLost { node: n2 });
        let record = world.job(job);
        assert!(record.holds_resources() && record.end_order.is_some(), "n1 has still to end it");
        assert_eq!(world.end("n2", job, 1, EndKind::Ordered, (0, 0)), Outcome::Refused(Refusal::StaleReport));
        world.end("n1", job, 1, EndKind::Ordered, (0, 15));
        assert_eq!((world.job_state(job), world.job(job).holds_resources()), (state, false));
    }
    let mut world = World::new();
    let job = world.submit(JobSpec { nodes_min: Some(2), ..tasks(2) });
    world.place(job, &["n1", "n2"]);
    for name in ["n2", "n1"] {
        let node = world.state.node_named(name).expect("node").id;
        world.done(Command::NodeLost { node });
    }
    assert_eq!((world.job_state(job), world.job(job).holds_resources()), (JobState::Pending, false));
}

/// The node is set down while it is still in contact with the controller.
#[test]
fn a_node_set_down_has_still_to_end_its_jobs() {
    let down = || Act::UpdateNode { name: "n1".into(), change: NodeChange::Down { reason: "smoke".into() } };
    for (requeue, before, after) in
        [(None, JobState::Running, JobState::Pending), (Some(false), JobState::NodeFail, JobState::NodeFail)]
    {
        for answers in [true, false] {
            let mut world = World::new();
            let job = running(&mut world, JobSpec { requeue, ..tasks(1) });
            world.act(&ROOT, down()).expect("down");
            let node = world.state.node_named("n1").expect("node");
            assert!(!node.takes_jobs());
            assert_eq!(gpun_core::desired::desired(&world.state, node.id).jobs.len(), 1, "it is told to end it");
            assert_eq!((world.job_state(job), world.job(job).holds_resources()), (before, true));
            if answers {
                world.end("n1", job, 1, EndKind::Ordered, (0, 15));
            } else {
                let id = node.id;
                assert!(world.state.nodes_to_hear().any(|node| node.id == id));
                world.done(Command::NodeLost { node: id });
            }
            assert_eq!(
                (world.job_state(job), world.job(job).holds_resources()),
                (after, false),
                "{requeue:?} {answers}"
            );
            assert!(world.state.nodes_to_hear().all(|node| node.name != "n1"), "nobody waits for it any more");
        }
    }
}

/// Whether a node's next word brings it back: one that was only silent, and one of which somebody has said that it may.
#[test]
fn which_nodes_want_back() {
    let down = |world: &mut World| {
        let change = NodeChange::Down { reason: "smoke".into() };
        world.act(&ROOT, Act::UpdateNode { name: "n1".into(), change }).expect("down");
    };
    let resume = |world: &mut World| {
        world.act(&ROOT, Act::UpdateNode { name: "n1".into(), change: NodeChange::Resume }).expect("resumed");
    };
    let lose = |world: &mut World| {
        let node = world.state.node_named("n1").expect("node").id;
        world.done(Command::NodeLost { node });
    };
    type Step<'a> = &'a dyn Fn(&mut World);
    let rows: [(&str, &[Step<'_>], bool); 6] = [
        ("nothing happened", &[], false),
        ("silent", &[&lose], true),
        ("set down", &[&down], false),
        ("set down, then resumed", &[&down, &resume], true),
        ("silent, then set down", &[&lose, &down], true),
        ("set down, and then silent too", &[&down, &lose], true),
    ];
    for (what, steps, wants) in rows {
        let mut world = World::new();
        steps.iter().for_each(|step| step(&mut world));
        assert_eq!(world.state.node_named("n1").expect("node").wants_back(), wants, "{what}");
        world.register("n1", cpus(4));
        let node = world.state.node_named("n1").expect("node");
        assert!(node.takes_jobs() && !node.wants_back(), "{what}");
    }
}

#[test]
fn draining_lets_jobs_finish() {
    let mut world = World::new();
    let job = running(&mut world, tasks(1));
    let drain = NodeChange::Drain { reason: "disk".into() };
    world.act(&ROOT, Act::UpdateNode { name: "n1".into(), change: drain }).expect("drained");
    assert_eq!(world.job_state(job), JobState::Running);
    let other = world.submit(tasks(1));
    let placement = world.placement(other, None, &["n1"]);
    assert!(matches!(world.try_place(placement), Err(Refusal::StalePlacement { .. })));
    world.register("n1", cpus(4));
    assert!(!world.state.node_named("n1").expect("node").takes_jobs(), "a restart of its daemon ends no drain");
    world.act(&ROOT, Act::UpdateNode { name: "n1".into(), change: NodeChange::Resume }).expect("resumed");
    world.place(other, &["n1"]);
}

/// Each case is an event that makes a planned placement invalid.
#[test]
fn stale_placements_are_refused() {
    type Before = fn(&mut World, JobId);
    let rows: Vec<(&str, Before)> = vec![
        ("held", |world, job| drop(world.act(&ALICE, Act::Hold { jobs: one(job), as_user: true }))),
        ("cancelled", |world, job| drop(world.act(&ALICE, Act::Cancel(one(job))))),
        ("placed already", |world, job| world.place(job, &["n2"])),
        ("more tasks", |world, job| {
            drop(world.act(&ROOT, update(job, JobChange { ntasks: Some(2), ..JobChange::default() })))
        }),
        ("more memory", |world, job| {
            let change = JobChange { memory_per_node: Some(MemoryMib(3)), ..JobChange::default() };
            drop(world.act(&ROOT, update(job, change)))
        }),
        ("another node", |world, job| {
            drop(
                world.act(&ROOT, update(job, JobChange { node_list: Some(vec!["n2".into()]), ..JobChange::default() })),
            )
        }),
        ("not this node", |world, job| {
            drop(world.act(&ROOT, update(job, JobChange { exclude: Some(vec!["n1".into()]), ..JobChange::default() })))
        }),
        ("later", |world, job| {
            let begin = Some(world.now.plus_s(60));
            drop(world.act(&ROOT, update(job, JobChange { begin, ..JobChange::default() })))
        }),
        ("its CPU taken", |world, _| {
            let other = world.submit(tasks(1));
            world.place(other, &["n1"]);
        }),
        ("its node down", |world, _| {
            let node = world.state.node_named("n1").expect("node").id;
            world.done(Command::NodeLost { node });
        }),
        ("its partition closed", |world, _| {
            let state = Some(gpun_core::partition::PartitionState::Down);
            let change = gpun_core::command::PartitionChange { state, ..Default::default() };
            drop(world.act(&ROOT, Act::UpdatePartition { name: "batch".into(), change: Box::new(change) }))
        }),
        ("requeued since", |world, job| {
            world.place(job, &["n2"]);
            world.end("n2", job, 1, EndKind::Lost, (0, 0));
        }),
    ];
    for (name, before) in rows {
        let mut world = World::new();
        let job = world.submit(tasks(1));
        let placement = world.placement(job, None, &["n1"]);
        let version = world.state.clone();
        before(&mut world, job);
        assert_ne!(world.state, version, "{name}: something changed");
        let refused = world.try_place(placement);
        assert!(matches!(refused, Err(Refusal::StalePlacement { .. } | Refusal::NotPending)), "{name}: {refused:?}");
    }
}

#[test]
fn time_never_runs_backwards() {
    let mut world = World::new();
    world.pass(100);
    let later = world.state.now();
    let outcomes = world.entry(START, vec![Command::Tick]);
    assert_eq!((outcomes, world.state.now()), (vec![Outcome::Done { count: 0 }], later));
    world.now = START;
    let job = world.submit(tasks(1));
    assert_eq!(world.job(job).submitted, later);
}

#[test]
fn ended_jobs_leave_after_their_age() {
    let mut world = World::new();
    let job = running(&mut world, tasks(1));
    world.end("n1", job, 1, EndKind::Exited, (0, 0));
    assert_eq!(world.state.next_due(), Some(world.now.plus_s(300)));
    world.pass(299);
    assert_eq!(world.state.job_count(), 1);
    assert_eq!(world.pass(1), Outcome::Done { count: 1 });
    assert_eq!((world.state.job_count(), world.mirror.history()), (0, 1));
    assert_eq!(world.act(&ALICE, Act::Cancel(one(job))), Err(Refusal::UnknownJob));
}

#[test]
fn updates_of_a_running_job() {
    let rows = [
        ("its limit", JobChange { time_limit: Some(TimeLimit::Seconds(30)), ..JobChange::default() }, Ok(1)),
        ("its size", JobChange { ntasks: Some(2), ..JobChange::default() }, Err(Refusal::NotPending)),
        (
            "its partition",
            JobChange { partitions: Some(vec!["batch".into()]), ..JobChange::default() },
            Err(Refusal::NotPending),
        ),
    ];
    for (name, change, want) in rows {
        let mut world = World::new();
        let job = running(&mut world, tasks(1));
        assert_eq!(world.act(&ALICE, update(job, change)), want, "{name}");
    }
    let mut world = World::new();
    let job = world.submit(tasks(1));
    let change = JobChange { partitions: Some(vec!["x".into()]), ..JobChange::default() };
    assert_eq!(world.act(&ALICE, update(job, change)), Err(Refusal::UnknownPartition));
    for name in ["n1", "n2"] {
        world.register(name, gpun_core::node::Inventory { memory: MemoryMib(0), ..cpus(1) });
    }
    let change = JobChange { comment: Some("still there".into()), ..JobChange::default() };
    assert_eq!(world.act(&ALICE, update(job, change)), Ok(1), "whatever became of the nodes");
}

#[test]
fn newer_entries_are_refused_whole() {
    let mut world = World::new();
    let before = world.state.fingerprint();
    let version = gpun_core::command::ENTRY_VERSION + 1;
    let entry = gpun_core::Entry { version, stamp: world.now.plus_s(9), commands: vec![Command::Tick, Command::Tick] };
    let outcomes = world.state.apply(entry, &mut Mirror::default());
    assert_eq!(outcomes, vec![Outcome::Refused(Refusal::NewerVersion { version }); 2]);
    assert_eq!(world.state.fingerprint(), before);
}

/// When the owner takes a machine back, a job with a checkpoint continues elsewhere, and one without starts again.
#[test]
fn a_job_whose_machine_is_taken_back_waits_and_goes_on() {
    let saved = |ran_s| Checkpoint { ran_s, manifest: digest(ran_s as u8), ..checkpoint() };
    let mut world = World::new();
    let job =
        running(&mut world, JobSpec { requeue: Some(false), time_limit: Some(TimeLimit::Seconds(1000)), ..tasks(1) });
    let release = |world: &mut World, attempt, how, checkpoint| {
        let ended = PartEndReport { checkpoint, ..ended(world.now, how, (0, 9)) };
        world.report("n1", job, attempt, JobEvent::Ended(ended));
    };
    release(&mut world, 1, EndKind::Released, Some(saved(100)));
    let record = world.job(job);
    assert_eq!((record.state, record.restarts), (JobState::Pending, 1), "--no-requeue is about starting again");
    assert_eq!(record.checkpoint.as_ref().map(|saved| saved.node), world.state.node_named("n1").map(|n| Some(n.id)));

    world.place(job, &["n1"]);
    let node = world.state.node_named("n1").expect("node").id;
    let limit = |world: &World| desired(&world.state, node).jobs[0].time_limit;
    let TimeLimit::Seconds(whole) = world.job(job).time_limit else { panic!("a limit") };
    assert_eq!(limit(&world), TimeLimit::Seconds(whole - 100), "what it ran before counts");
    world.launch("n1", job, 2);
    release(&mut world, 2, EndKind::Released, Some(saved(50)));
    assert_eq!(world.job(job).checkpoint.as_ref().map(|saved| saved.ran_s), Some(150));

    // Restoring fails twice from the latest checkpoint, and then from the one before. The job would have to start from
    // its beginning, which it may not do.
    for (attempt, ran_s) in [(3, 150), (4, 100), (5, 100)] {
        world.place(job, &["n1"]);
        release(&mut world, attempt, EndKind::RestoreFailed, None);
        let record = world.job(job);
        assert_eq!(
            (record.state, record.checkpoint.as_ref().map(|saved| saved.ran_s)),
            (JobState::Pending, Some(ran_s))
        );
    }
    world.place(job, &["n1"]);
    release(&mut world, 6, EndKind::RestoreFailed, None);
    assert_eq!((world.job(job).state, world.job(job).checkpoint.is_none()), (JobState::Preempted, true));
}

#[test]
fn a_machine_that_its_owner_has_takes_no_jobs() {
    let mut world = World::new();
    let taken =
        EvictionNotice { since: TimeMs(1), until: None, uid: 1000, reason: String::new(), gpus: IndexSet::new() };
    world.register("n1", Inventory { taken_back: Some(Box::new(taken)), ..cpus(4) });
    let node = world.state.node_named("n1").expect("node");
    assert_eq!((node.takes_jobs(), node.drain_mark().map(|mark| mark.uid)), (false, Some(1000)));
    world.register("n1", cpus(4));
    assert!(world.state.node_named("n1").expect("node").takes_jobs());
}

#[test]
fn a_job_is_shown_without_the_keys_of_its_checkpoints() {
    let mut world = World::new();
    let job = running(&mut world, tasks(1));
    for key in [7, 8] {
        world.report("n1", job, 1, JobEvent::Saved(Checkpoint { manifest: digest(key), ..checkpoint() }));
    }
    let keys =
        |job: &gpun_core::job::Job| [0, 1].map(|back| job.checkpoint.as_ref()?.back(back).map(|saved| saved.manifest));
    let stored = world.state.job(job).expect("job");
    assert_eq!(keys(stored), [Some(digest(8)), Some(digest(7))]);
    assert_eq!(keys(&gpun_core::view::shown(stored)), [Some(gpun_core::Digest([0; 32])); 2]);
}

#[test]
fn settings_replace_only_the_revision_before_theirs() {
    let mut world = World::new();
    for (revision, kill_wait_s, in_effect) in [(1, 7, 7), (1, 8, 7), (3, 9, 7), (2, 10, 10)] {
        let source = Some(SettingsSource { revision, text: String::new() });
        let settings = Box::new(Settings { source, kill_wait_s, ..settings() });
        let outcome = world.apply(Command::Configure { settings, partitions: Vec::new() });
        assert_eq!(matches!(outcome, Outcome::Refused(_)), kill_wait_s != in_effect);
        assert_eq!(world.state.settings().kill_wait_s, in_effect);
    }
}

/// The jobs of a user who has too much in the vault are not saved until some of it is removed.
#[test]
fn what_a_users_checkpoints_take_is_limited() {
    let mut world = World::new();
    let limited = Settings { user_saved_max: Some(100), ..world.state.settings().clone() };
    world.done(Command::Configure { settings: Box::new(limited), partitions: vec![Partition::all_nodes("batch")] });
    let every = CheckpointOptions { every_s: 60, by_itself: false, timed: None };
    let periodic = || JobSpec { checkpoint: Some(every), ..tasks(1) };
    let (first, second) = (running(&mut world, periodic()), running(&mut world, periodic()));
    let node = world.state.node_named("n1").expect("node").id;
    let saved = |world: &mut World, job, bytes| {
        let attempt = world.job(job).attempt.0;
        // A node says it again on each new stream.
        for _ in 0..2 {
            let saved = Checkpoint { bytes, manifest: digest(bytes as u8), ..checkpoint() };
            world.report("n1", job, attempt, JobEvent::Saved(saved));
        }
    };
    let intervals =
        |world: &World| desired(&world.state, node).jobs.iter().map(|job| job.checkpoint.every_s).collect::<Vec<_>>();
    saved(&mut world, first, 60);
    assert_eq!((intervals(&world), world.job(first).unsaved.is_none()), (vec![60, 60], true));
    saved(&mut world, first, 50);
    let alice = world.job(first).owner.uid;
    assert_eq!((world.state.saved_of(alice), intervals(&world)), (110, vec![0, 0]));
    assert!(world.job(first).unsaved.is_some());
    let save = |job| Act::Save(JobRef { job, tasks: None, component: None });
    assert!(matches!(world.act(&ALICE, save(second)), Err(Refusal::UserFull { .. })));
    assert!(world.act(&ROOT, save(second)).is_ok());

    // The controller looks at nodes that changed.
    let seen = world.state.node(node).expect("node").clone();
    let jobs = JobRef { job: first, tasks: None, component: None };
    world.act(&ALICE, Act::Requeue { jobs, hold: false }).expect("it is hers");
    assert_eq!((world.state.saved_of(alice), intervals(&world)), (0, vec![60, 60]));
    assert!(!seen.is_same(world.state.node(node).expect("node")));
}

/// An evicted job returns when the machine is lent again, if there is room for it.
#[test]
fn a_job_returns_to_the_machine_from_which_it_was_sent_away() {
    let mut world = World::new();
    let home = || JobSpec { prefer_home: true, ..tasks(3) };
    let first = running(&mut world, home());
    let taken = EvictionNotice { since: TimeMs(1), until: None, uid: 0, reason: String::new(), gpus: IndexSet::new() };
    let mine = Inventory { taken_back: Some(Box::new(taken)), ..cpus(4) };
    world.register("n1", mine.clone());
    let release = |world: &mut World, node, job| {
        let attempt = world.job(job).attempt.0;
        let ended = ended(world.now, EndKind::Released, (0, 9));
        let saved = Checkpoint { manifest: digest(attempt as u8), ..checkpoint() };
        world.report(node, job, attempt, JobEvent::Ended(PartEndReport { checkpoint: Some(saved), ..ended }));
    };
    release(&mut world, "n1", first);
    world.place(first, &["n2"]);
    let (attempt, n1) = (world.job(first).attempt.0, world.state.node_named("n1").expect("node").id);
    world.launch("n2", first, attempt);
    assert_eq!((world.job(first).home, world.job(first).returns), (Some(n1), false));

    world.register("n1", cpus(4));
    assert!(world.job(first).returns);
    release(&mut world, "n2", first);
    assert_eq!(world.job(first).home, Some(n1));
    world.place(first, &["n1"]);
    assert_eq!((world.job(first).home, world.job(first).returns), (None, false));
    let attempt = world.job(first).attempt.0;
    world.launch("n1", first, attempt);
    world.register("n1", mine);
    release(&mut world, "n1", first);
    world.place(first, &["n2"]);
    let attempt = world.job(first).attempt.0;
    world.launch("n2", first, attempt);
    world.register("n1", cpus(2));
    assert!(!world.job(first).returns, "there is no room");
}

/// Each case has a series of events, and the course that the job reports afterwards. Before each event the job runs for
/// ten more seconds or fails to be restored.
#[test]
fn a_job_knows_whether_it_continues_goes_back_or_starts_again() {
    use Course::{Continues, GoesBack, StartsAgain};
    let rows: [(&[&str], Course, u64, &str); 11] = [
        (&["drain"], Continues, 0, "taken back"),
        (&["kill"], StartsAgain, 10, "taken back"),
        (&["lost"], StartsAgain, 10, "was lost"),
        (&["keep", "kill"], GoesBack, 10, "taken back"),
        (&["keep", "restore"], GoesBack, 10, "gpun restore"),
        (&["drain", "lost"], GoesBack, 10, "was lost"),
        (&["drain", "fail"], Continues, 0, "not be restored on n1"),
        (&["drain", "drain", "fail", "fail"], GoesBack, 10, "not be restored"),
        (&["drain", "fail", "fail"], StartsAgain, 10, "not be restored"),
        (&["keep", "keep", "kill", "changed"], StartsAgain, 30, "cannot be used"),
        (&["kill", "kill"], StartsAgain, 10, "taken back"),
    ];
    for (events, course, lost_s, why) in rows {
        let mut world = World::new();
        let job = running(&mut world, tasks(1));
        for (event, number) in events.iter().zip(1..) {
            if world.job_state(job) == JobState::Pending {
                world.register("n1", cpus(4));
                world.place(job, &["n1"]);
            }
            let (attempt, node) = (world.job(job).attempt.0, world.state.node_named("n1").expect("node").id);
            if !["fail", "changed"].contains(event) {
                world.launch("n1", job, attempt);
                world.pass(10);
            }
            let since = world.job(job).run.as_ref().and_then(|run| run.launched).unwrap_or(world.now);
            let saved = Checkpoint { manifest: digest(number), ran_s: world.now.since_s(since), ..checkpoint() };
            let released = ended(world.now, EndKind::Released, (0, 9));
            match *event {
                "keep" => world.report("n1", job, attempt, JobEvent::Saved(saved)),
                "drain" => world.report(
                    "n1",
                    job,
                    attempt,
                    JobEvent::Ended(PartEndReport { checkpoint: Some(saved), ..released }),
                ),
                "kill" => world.report("n1", job, attempt, JobEvent::Ended(released)),
                "lost" => world.done(Command::NodeLost { node }),
                "fail" => world.end("n1", job, attempt, EndKind::RestoreFailed, (0, 0)),
                "changed" => world.end("n1", job, attempt, EndKind::FilesChanged, (0, 0)),
                _ => {
                    world.act(&ALICE, Act::Restore { jobs: one(job), back: 0 }).expect("it is hers");
                    world.end("n1", job, attempt, EndKind::Ordered, (0, 15))
                }
            };
        }
        let moved = world.job(job).moved.as_ref().expect("it has moved");
        assert_eq!(
            (world.job_state(job), moved.course, moved.lost_s),
            (JobState::Pending, course, lost_s),
            "{events:?}"
        );
        assert!(moved.why.contains(why), "{events:?}: {moved:?}");
    }
}

/// An allocation cannot go back to a checkpoint, because its srun has already received the later output.
#[test]
fn an_allocation_continues_but_never_goes_back() {
    let mut world = World::new();
    let job = running(&mut world, JobSpec { client: Some(Client::Salloc), ..tasks(1) });
    assert!(world.act(&ALICE, Act::Save(one(job))).is_err());
    let released = PartEndReport { checkpoint: Some(checkpoint()), ..ended(world.now, EndKind::Released, (0, 9)) };
    world.report("n1", job, 1, JobEvent::Ended(released));
    assert!(world.job(job).is_moving());
    world.place(job, &["n2"]);
    world.launch("n2", job, 2);
    world.end("n2", job, 2, EndKind::Released, (0, 9));
    assert_eq!(world.job_state(job), JobState::Preempted);
}

#[test]
fn a_states_number_is_the_one_that_is_stored() {
    for number in 0..24 {
        let stored = gpun_core::mirror::decode::<JobState>(&[number]).ok();
        assert_eq!(stored, JobState::ALL.get(usize::from(number)).copied());
        assert!(stored.is_none_or(|state| state.number() == u32::from(number)));
    }
}
