//! Tests how the depot keeps the contents that checkpoints name.

use gpun_core::{
    Digest,
    command::{Act as JobAct, EndKind, JobRef},
    depot::DepotEvent,
    spec::JobSpec,
};
use gpun_depot::{
    attempt::{ContentPin, PINS, SealedAttempt},
    client::{Depot as Client, Source, names},
    error::DepotError,
};
use gpun_proto::pb::{DepotObject, DepotOccasion, depot_ask::Ask, depot_object::Act};

use super::world::{World, own_ids, write};
use crate::ClusterLink;

/// Returns the name and size of a file with this text.
fn content(text: &str) -> (Digest, u64) {
    (Digest(blake3::hash(text.as_bytes()).into()), text.len() as u64)
}

/// Runs `act` on a connection of the attempt's node.
pub(super) fn as_node<T>(world: &World, attempt: &SealedAttempt, act: impl FnOnce(&mut Client) -> T) -> T {
    world.with_depot_for(Some("lab"), || {
        act(&mut Client::for_job(&world.socket(), attempt.job_id, attempt.number).unwrap())
    })
}

fn change_pin(client: &mut Client, act: Act, pin: &ContentPin, bytes: &[u8]) {
    let name = pin.name().0.to_vec();
    let object = DepotObject { act: act.into(), kind: PINS.to_owned(), name, size: bytes.len() as u64 };
    client.ask_with(Ask::Object(object), bytes).unwrap();
}

fn can_fetch(client: &mut Client, text: &str) -> bool {
    client.get(&[content(text).0], &mut |_, _, _| Ok(())).is_ok()
}

#[test]
fn a_pin_reaches_only_the_jobs_own_contents() {
    let (_temp, world) = World::create();
    for (text, hold) in [("of another job", true), ("of this job", false)] {
        write(&world.workspace(), "input", text);
        world.submit(JobSpec { hold, ..JobSpec::default() });
    }
    let attempt = world.start();
    let own = content("of this job");
    let rows = [(own, true), ((own.0, 1), false), (content("of another job"), false), (content("of nobody"), false)];
    as_node(&world, &attempt, |client| {
        for (named, is_there) in rows {
            let held = ContentPin::of([named]).store(client).unwrap();
            assert_eq!(names(&held.lacking).count(), usize::from(!is_there), "{named:?}");
        }
        assert!(!can_fetch(client, "of another job"));
    });

    // Other bytes under the name of a pin do not vouch for its contents.
    as_node(&world, &attempt, |client| {
        let foreign = ContentPin::of([content("of another job")]);
        change_pin(client, Act::Put, &foreign, &ContentPin::of([own]).into_bytes());
        assert!(matches!(foreign.check(client), Err(DepotError::Missing(_))));
    });
}

#[test]
fn held_contents_outlast_their_snapshot_and_go_with_the_hold() {
    let (_temp, world) = World::create();
    world.submit(JobSpec::default());
    let attempt = world.start();
    let pin = ContentPin::of([content("first")]);
    as_node(&world, &attempt, |client| pin.store(client).unwrap());
    for text in ["first", "second version", "the third version", "latest"] {
        write(&attempt.files.workspace, "state", text);
        world.with_depot(|| attempt.deposit(DepotOccasion::Checkpoint)).unwrap();
    }
    assert!(!as_node(&world, &attempt, |client| can_fetch(client, "second version")));
    as_node(&world, &attempt, |client| {
        assert!(can_fetch(client, "first"));
        change_pin(client, Act::Delete, &pin, &[]);
        assert!(can_fetch(client, "latest"));
        assert!(!can_fetch(client, "first"));
    });
}

#[test]
fn held_contents_outlast_a_new_copy_of_the_workspace() {
    let (_temp, world) = World::create();
    write(&world.workspace(), "input", "as submitted");
    let job = world.submit(JobSpec::default());
    world.place();
    let first = world.attempt(job, 1);
    world.with_depot(|| first.start(own_ids())).unwrap();
    let pin = ContentPin::of([content("as submitted")]);
    as_node(&world, &first, |client| pin.store(client).unwrap());

    // A job that the depot holds at its start gets a new copy when it is released.
    world.tell(&DepotEvent::Held(job, "its image is missing".to_owned())).unwrap();
    world.end(&first, EndKind::Ordered);
    world.with_depot(|| first.deposit(DepotOccasion::NotStarted)).unwrap();
    write(&world.workspace(), "input", "changed at home");
    world.act(JobAct::Release(JobRef { job, tasks: None, component: None }));
    world.with_depot(|| world.run_sync_agent()).unwrap();
    as_node(&world, &world.start(), |client| {
        assert!(pin.check(client).unwrap().lacking.is_empty());
        assert!(can_fetch(client, "changed at home") && can_fetch(client, "as submitted"));
    });
}
