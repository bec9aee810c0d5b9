//! Tests states that the bugs of version 31 have led to, and that the same commands no longer do.

use gpun_core::{
    Command, Entry, JobId, Outcome, Refusal,
    accounting::Change,
    checkpoint::CheckpointOptions,
    command::{Act, JobChange},
    job::Hold,
    spec::JobSpec,
    version,
};

use crate::build::*;

fn accounting(changes: Vec<Change>) -> Command {
    Command::Act { who: ROOT, act: Act::Account(changes) }
}

#[test]
fn a_training_that_may_not_start_again_is_mended_and_held() {
    let checkpoint = Some(CheckpointOptions { training: true, ..CheckpointOptions::default() });
    let spec = JobSpec { account: Some("İ".repeat(400)), checkpoint, ..tasks(1) };
    let job = JobId(1);
    let change = Box::new(JobChange { requeue: Some(false), ..JobChange::default() });
    let forbid_requeue = Command::Act { who: ALICE, act: Act::UpdateJob { jobs: one(job), change } };
    let mut world = World::bare();
    let commands = vec![
        Command::Configure {
            settings: Box::new(settings()),
            partitions: vec![gpun_core::partition::Partition::all_nodes("batch")],
        },
        Command::RegisterNode {
            name: "n1".into(),
            inventory: Box::new(gpun_core::node::Inventory { saves_trainings: true, ..cpus(4) }),
        },
        accounting(vec![Change::Found]),
        Command::Submit(Box::new(world.submission(&ALICE, spec.clone()))),
        forbid_requeue.clone(),
    ];
    let outcomes = world.state.apply(Entry { version: version::BROWSER, stamp: START, commands }, &mut world.mirror);
    world.replica = world.mirror.load();
    assert!(world.state.check().is_err(), "{outcomes:?}");

    world.apply_entry(START, world.state.holds_for_broken_jobs());
    assert_eq!(world.job(job).hold, Hold::Admin);
    assert!(world.job(job).reason_text.as_ref().is_some_and(|text| text.contains("may not start again")));
    world.apply_ok(Command::Act { who: ROOT, act: Act::Release(one(job)) });
    assert_eq!((&world.job(job).reason_text, world.state.holds_for_broken_jobs()), (&None, Vec::new()));

    assert!(matches!(world.apply(forbid_requeue), Outcome::Refused(Refusal::Invalid { .. })));
    assert!(matches!(world.try_submit(&ALICE, spec), Err(Refusal::TooLong { .. })));
}

#[test]
fn a_renamed_user_keeps_her_id_when_the_old_name_is_removed() {
    let mut world = World::new();
    let add = |name: &str| Change::AddUser { name: name.into(), uid: Some(ALICE.uid) };
    world.apply_ok(accounting(vec![Change::Found, add("zoe"), add("amy")]));
    world.apply_ok(accounting(vec![Change::RemoveUser { name: "zoe".into() }]));
    assert_eq!(world.state.book().user_of(ALICE.uid).map(|user| user.name.as_str()), Some("amy"));
}
