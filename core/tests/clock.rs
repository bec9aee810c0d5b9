//! A controller whose clock was wrong for a while: what happens to the times that it wrote.

use crate::build::*;
use gpun_core::{
    Command, Outcome, TimeMs,
    command::EndKind,
    job::JobState,
    step::{NewStep, StepSpec},
};

const YEAR_S: u64 = 365 * 86400;

#[test]
fn the_time_is_set_back_with_all_that_happened_since() {
    let mut world = World::new();
    let old = world.submit(tasks(1));
    world.place(old, &["n1"]);
    world.launch("n1", old, 1);
    world.pass(60);
    let right = world.now;

    // The clock jumps a year ahead; an hour later a job is submitted, runs and ends.
    world.pass(YEAR_S);
    let new = world.submit(tasks(1));
    world.place(new, &["n2"]);
    world.launch("n2", new, 1);
    let step = NewStep { job: old, request: world.request(), spec: StepSpec::default(), token: digest(9) };
    world.done(Command::CreateStep { who: ALICE, new: Box::new(step) });
    world.pass(10);
    world.end("n2", new, 1, EndKind::Exited, (0, 0));
    assert_eq!(world.job(new).ended, Some(right.plus_s(YEAR_S + 10)));

    // The clock is corrected. Entries have the right time again, but it is ignored until the log's time is turned back.
    world.now = right.plus_s(20);
    world.apply(Command::Tick);
    assert_eq!(world.state.now(), right.plus_s(YEAR_S + 10));
    let to = world.now;
    assert_eq!(world.apply(Command::TurnBack { to }), Outcome::Done { count: 2 });
    assert_eq!(world.state.now(), to);
    assert_eq!(world.job(new).ended, Some(to), "what happened last happened now");
    assert_eq!(world.job(new).submitted, TimeMs(to.0 - 10_000));
    let begun = world.state.steps_of(old).next().map(|step| step.record.started);
    assert_eq!(begun, Some(TimeMs(to.0 - 10_000)), "a step runs on");
    assert_eq!(world.job(old).submitted, START, "what a right clock told stays");

    // Limits and the end of what is remembered count from here.
    world.pass(30);
    assert_eq!(world.state.now(), to.plus_s(30));
    assert_eq!(world.job_state(old), JobState::Running);
    assert_eq!(world.apply(Command::TurnBack { to: to.plus_s(99) }), Outcome::Done { count: 0 }, "never ahead");
    world.end("n1", old, 1, EndKind::Exited, (0, 0));
    world.pass(86400);
    assert!(world.state.job(old).is_none() && world.state.job(new).is_none(), "ended jobs leave");
}
