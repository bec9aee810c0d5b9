//! Tests recurring jobs and their tables.

use gpun_core::{
    Command, JobId, Outcome, Refusal, TimeMs,
    command::{Act, EndKind, JobChange},
    cron::{CronUser, NewCronEntry, NewCrontab, Schedule, ZoneOffsets},
    job::{Hold, JobState, Owner},
    spec::JobSpec,
};

use crate::build::*;

/// Installs a table of Alice. Each entry has a number that identifies it and is its line, and runs every minute.
fn install(world: &mut World, specs: Vec<(u8, JobSpec)>) -> Outcome {
    let text = vec![b'\n'; specs.len()];
    let mut entries = Vec::new();
    for (number, spec) in specs {
        let submit = world.submission(&ALICE, spec);
        let lines = vec![u32::from(number)];
        entries.push(NewCronEntry { lines, digest: digest(number), schedule: Schedule::default(), submit });
    }
    let table = NewCrontab { uid: ALICE.uid, who: ALICE, text, zone: ZoneOffsets::default(), entries };
    world.apply(Command::SetCrontab(Box::new(table)))
}

fn jobs_of_table(world: &World) -> Vec<JobId> {
    world.state.crontab(ALICE.uid).expect("a table").entries.iter().map(|entry| entry.job).collect()
}

/// Returns a world whose only entry has begun its first run on `n1`, a minute after the start.
fn running_entry() -> (World, JobId) {
    let mut world = World::new();
    install(&mut world, vec![(1, tasks(1))]);
    let job = jobs_of_table(&world)[0];
    assert_eq!(world.job(job).spec.begin, Some(minute(1)));
    world.advance(60);
    world.place(job, &["n1"]);
    world.launch("n1", job, 1);
    (world, job)
}

fn minute(count: u64) -> TimeMs {
    START.plus_s(60 * count)
}

#[test]
fn a_run_of_any_result_is_recorded_and_followed_by_the_next() {
    for (how, exit) in [(EndKind::Exited, EXIT_OK), (EndKind::Exited, exit_code(3)), (EndKind::TimeLimit, BY_SIGTERM)] {
        let (mut world, job) = running_entry();
        world.advance(90);
        world.end("n1", job, 1, how, exit);
        assert_eq!((world.job_state(job), world.job(job).spec.begin), (JobState::Pending, Some(minute(3))));
        assert_eq!(world.mirror.history_count(), 1);
        world.advance(86_400);
        world.place(job, &["n1"]);
    }
}

#[test]
fn a_run_that_loses_its_node_starts_again_at_once_and_a_requeued_one_at_its_next_time() {
    let (mut world, job) = running_entry();
    world.lose_node("n1");
    world.place(job, &["n2"]);
    world.launch("n2", job, 2);
    world.requeue(job);
    world.end("n2", job, 2, EndKind::Ordered, BY_SIGTERM);
    assert_eq!((world.job_state(job), world.job(job).eligible), (JobState::Pending, Some(minute(2))));
}

#[test]
fn a_cancelled_job_disables_its_entry() {
    let (mut world, job) = running_entry();
    assert_eq!(world.act(&BOB, Act::Cancel(one(job))), Err(Refusal::AccessDenied));
    assert_eq!(world.act(&ALICE, update(job, JobChange::default())), Err(Refusal::Recurs));
    world.cancel(job);
    world.end("n1", job, 1, EndKind::Ordered, BY_SIGTERM);
    assert_eq!(world.job_state(job), JobState::Cancelled);
    assert_eq!(world.state.crontab(ALICE.uid).unwrap().disabled_lines, std::collections::BTreeSet::from([1]));
}

#[test]
fn an_unchanged_entry_keeps_its_job_and_a_changed_one_waits_for_its_last_run() {
    let (mut world, old) = running_entry();
    install(&mut world, vec![(1, tasks(1))]);
    assert_eq!(jobs_of_table(&world), [old]);

    install(&mut world, vec![(2, tasks(2))]);
    let new = jobs_of_table(&world)[0];
    assert_eq!((world.job_state(old), world.job(new).is_ready()), (JobState::Running, false));
    world.end("n1", old, 1, EndKind::Exited, EXIT_OK);
    assert_eq!((world.job_state(old), world.job(new).is_ready()), (JobState::Completed, true));

    install(&mut world, Vec::new());
    assert_eq!((world.job_state(new), world.state.crontab(ALICE.uid)), (JobState::Cancelled, None));
}

#[test]
fn a_refused_table_changes_nothing() {
    let mut world = World::new();
    install(&mut world, vec![(1, tasks(1))]);
    let before = (world.state.clone(), world.mirror.clone());
    let elsewhere = JobSpec { partitions: strings(&["none"]), ..tasks(1) };
    let outcome = install(&mut world, vec![(2, tasks(1)), (3, elsewhere)]);
    assert_eq!(outcome, Outcome::EntryRefused { entry: 1, refusal: Refusal::UnknownPartition });
    assert_eq!((world.state, world.mirror), before);
}

#[test]
fn a_start_by_a_clock_that_was_ahead_is_corrected() {
    let mut world = World::new();
    world.advance(365 * 86_400);
    install(&mut world, vec![(1, tasks(1))]);
    world.now = START;
    world.apply(Command::TurnBack { to: START });
    assert_eq!(world.job(jobs_of_table(&world)[0]).eligible, Some(minute(1)));
}

#[test]
fn a_lost_run_that_may_not_start_again_is_followed_by_the_next() {
    let mut world = World::new();
    install(&mut world, vec![(1, JobSpec { requeue: Some(false), ..tasks(1) })]);
    let job = jobs_of_table(&world)[0];
    world.advance(60);
    world.place(job, &["n1"]);
    world.launch("n1", job, 1);
    world.lose_node("n1");
    assert_eq!((world.job_state(job), world.job(job).eligible), (JobState::Pending, Some(minute(2))));
    assert_eq!(world.mirror.history_count(), 1);
    world.advance(60);
    world.place(job, &["n2"]);
}

#[test]
fn the_next_run_has_the_present_groups_and_waits_while_its_user_is_gone() {
    let (mut world, job) = running_entry();
    let old = Owner::clone(&world.job(job).owner);
    let new = Owner { groups: vec![77], ..old.clone() };
    let refresh = |is_gone| Command::RefreshCrontab {
        user: Box::new(CronUser { owner: new.clone(), is_gone }),
        zone: ZoneOffsets::default(),
    };

    world.apply(refresh(true));
    assert_eq!((&*world.job(job).owner, world.job(job).hold), (&old, Hold::None));
    world.end("n1", job, 1, EndKind::Exited, EXIT_OK);
    assert_eq!((&*world.job(job).owner, world.job(job).hold), (&new, Hold::Admin));
    assert_eq!(world.act(&ALICE, Act::Release(one(job))), Err(Refusal::AccessDenied));

    world.apply(refresh(false));
    assert_eq!(world.job(job).eligible, Some(minute(2)));
    world.apply(refresh(true));
    assert_eq!(world.job(job).eligible, None);
}
