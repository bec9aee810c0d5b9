//! Tests which parts of a job's checkpoints give way on a full disk.

use std::{
    fs::File,
    time::{Duration, SystemTime},
};

use gpun_core::{Digest, JobId, TimeMs, checkpoint::Checkpoint, command::JobEvent, spec::JobSpec};
use gpun_depot::attempt::SealedAttempt;
use gpun_proto::{
    pb::{DepotObject, depot_ask::Ask, depot_object::Act},
    vault::{CHUNKS, LISTS, public_name},
};

use super::{outliving::checkpoint, pins::as_node, world::World};
use crate::{disk::account::Demand, jobs::JobKey, store::entries};

/// Returns whether the depot has served the request.
pub(super) fn ask(world: &World, attempt: &SealedAttempt, act: Act, kind: &str, name: [u8; 32], bytes: &[u8]) -> bool {
    let object = DepotObject { act: act.into(), kind: kind.to_owned(), name: name.to_vec(), size: bytes.len() as u64 };
    as_node(world, attempt, |client| client.ask_with(Ask::Object(object), bytes).is_ok())
}

fn list_name(number: u8) -> [u8; 32] {
    public_name(&[number; 32])
}

/// Stores a list and its chunks, and makes all objects of the job a minute older.
fn store(world: &World, attempt: &SealedAttempt, number: u8, chunks: &[u8]) {
    let mut list = (chunks.len() as u32).to_le_bytes().to_vec();
    for chunk in chunks {
        list.extend([*chunk; 32]);
        assert!(ask(world, attempt, Act::Put, CHUNKS, [*chunk; 32], b"memory"));
    }
    assert!(ask(world, attempt, Act::Put, LISTS, list_name(number), &list));
    let folder = JobKey::of(&world.job(JobId(attempt.job_id))).folder(&world.open_depot().store);
    for path in entries(&folder.join("vault")).flat_map(|kind| entries(&kind)) {
        let file = File::open(path).unwrap();
        let written: SystemTime = file.metadata().unwrap().modified().unwrap();
        file.set_modified(written - Duration::from_secs(60)).unwrap();
    }
}

#[test]
fn a_full_disk_takes_of_the_older_checkpoint_what_no_later_one_needs() {
    let (_temp, world) = World::create();
    world.submit(JobSpec::default());
    let attempt = world.start();
    let has = |kind, name| ask(&world, &attempt, Act::Head, kind, name, &[]);
    let fill_disk = || world.open_depot().make_disk_room(Demand::Parts(u64::MAX)).unwrap();
    for (number, chunks) in [(1, &[10, 11, 12][..]), (2, &[10, 20])] {
        store(&world, &attempt, number, chunks);
        // A checkpoint replaces the one before only when the cluster knows of it.
        fill_disk();
        assert!(has(LISTS, list_name(1)));
        let saved = Checkpoint { manifest: Digest([number; 32]), at: TimeMs(number.into()), ..checkpoint() };
        world.report(&attempt, JobEvent::Saved(saved));
    }
    // The node is writing a third checkpoint, and finds that the depot has one of its chunks.
    assert!(has(CHUNKS, [11; 32]));

    world.open_depot().remove_caches(None);
    assert!(has(LISTS, list_name(1)));
    fill_disk();
    fill_disk();
    assert_eq!([1, 2].map(|number| has(LISTS, list_name(number))), [false, true]);
    assert_eq!([10, 11, 12, 20].map(|chunk| has(CHUNKS, [chunk; 32])), [true, true, false, true]);
}

#[test]
fn a_deleted_chunk_is_gone_at_once_and_its_blocks_give_way() {
    let (_temp, world) = World::create();
    world.submit(JobSpec::default());
    let attempt = world.start();
    store(&world, &attempt, 1, &[10, 11]);
    assert!(ask(&world, &attempt, Act::Delete, CHUNKS, [10; 32], &[]));
    assert_eq!([10, 11].map(|chunk| ask(&world, &attempt, Act::Head, CHUNKS, [chunk; 32], &[])), [false, true]);
    let depot = world.open_depot();
    depot.make_disk_room(Demand::Parts(u64::MAX)).unwrap();
    assert_eq!(entries(&depot.store.unfinished()).count(), 0);
}
