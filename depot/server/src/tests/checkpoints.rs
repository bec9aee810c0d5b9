//! Tests which checkpoints the depot confirms, and which of their parts give way on a full disk.

use std::{
    fs::File,
    time::{Duration, SystemTime},
};

use gpun_core::{
    Command, Digest, JobId, TimeMs,
    checkpoint::Checkpoint,
    command::{EndKind, JobEvent},
    node::{GresInventory, Inventory},
    spec::{GresRequest, JobSpec},
    transfer::QUEUED_BYTES_MIN,
};
use gpun_depot::{
    attempt::{PINS, SealedAttempt},
    client::{Depot as Client, Source as _},
    error::DepotError,
    turn::{TurnRequest, transfers_in},
};
use gpun_proto::{
    pb::{DepotJobStatuses, DepotObject, DepotSavePacks, depot_ask::Ask, depot_object::Act},
    vault::{CHUNKS, LISTS, public_name},
};

use super::{
    outliving::checkpoint,
    pins::as_node,
    unreadable::{Damage, EMPTY, TORN},
    world::World,
};
use crate::{ClusterLink, disk::account::Demand, files::bytes_below, jobs::JobKey, store::entries};

/// Returns whether the depot has served the request.
pub(super) fn ask(world: &World, attempt: &SealedAttempt, act: Act, kind: &str, name: [u8; 32], bytes: &[u8]) -> bool {
    let object = DepotObject { act: act.into(), kind: kind.to_owned(), name: name.to_vec(), size: bytes.len() as u64 };
    as_node(world, attempt, |client| client.ask_with(Ask::Object(object), bytes).is_ok())
}

fn list_name(number: u8) -> [u8; 32] {
    public_name(&[number; 32])
}

/// Returns a list that refers to these objects, and ends with the hash of its removal token.
fn list_of(objects: &[u8]) -> Vec<u8> {
    let mut list = (objects.len() as u32 + 1).to_le_bytes().to_vec();
    for object in objects.iter().chain(&[u8::MAX]) {
        list.extend([*object; 32]);
    }
    list
}

/// Stores a checkpoint that has one chunk of this size, and tells the cluster. Returns false if it has no room.
pub(super) fn save_memory(world: &World, attempt: &SealedAttempt, number: u8, bytes: usize) -> bool {
    if !ask(world, attempt, Act::Put, CHUNKS, [number; 32], &vec![number; bytes]) {
        return false;
    }
    store(world, attempt, number, &[]);
    assert!(ask(world, attempt, Act::Put, LISTS, list_name(number), &list_of(&[number])));
    let saved = Checkpoint { manifest: Digest([number; 32]), at: TimeMs(number.into()), ..checkpoint() };
    world.report(attempt, JobEvent::Saved(saved));
    true
}

#[test]
fn a_quota_needs_room_for_one_checkpoint_and_the_one_before_stays_until_the_next_is_whole() {
    let (_temp, world) = World::create();
    world.set_quota(1 << 20);
    world.submit(JobSpec::default());
    let attempt = world.start();
    // The size of the next checkpoint in KiB, and the checkpoints that the depot then has.
    let rows = [(200, &[1][..]), (200, &[1, 2]), (800, &[2, 3]), (800, &[3, 4]), (1100, &[4]), (800, &[4, 6])];
    for (number, (kib, expected)) in (1..).zip(rows) {
        assert_eq!(save_memory(&world, &attempt, number, kib << 10), kib < 1024, "{number}");
        let kept = (1..=number).filter(|kept| ask(&world, &attempt, Act::Head, LISTS, list_name(*kept), &[]));
        assert_eq!(kept.collect::<Vec<_>>(), expected);
    }
    let depot = world.open_depot();
    depot.sweep(&depot.cluster.state()).unwrap();
    assert!(bytes_below(&depot.store.user(attempt.uid)) < 1 << 20);
}

#[test]
fn a_node_with_the_order_fetches_the_chunks_of_the_newest_checkpoint_and_takes_a_turn_for_that() {
    let (temp, world) = World::create();
    let mut inventory = Inventory::clone(&world.state().node_named("lab").unwrap().inventory);
    inventory.gres = vec![GresInventory { name: "gpu".to_owned(), kind: None, count: 1, files: Vec::new() }];
    (inventory.fetches_ahead, inventory.fetches_saves) = (true, true);
    world.apply(Command::RegisterNode { name: "lab".to_owned(), inventory: Box::new(inventory) });
    let gres = vec![GresRequest { name: "gpu".to_owned(), kind: None, count: 1, bare: false }];
    let job = world.submit(JobSpec { gres, ..JobSpec::default() });
    let attempt = world.start();
    for number in [1, 2] {
        store(&world, &attempt, number, &[number, 3]);
    }
    world.report(&attempt, JobEvent::Saved(Checkpoint { manifest: Digest([2; 32]), bytes: 1 << 30, ..checkpoint() }));
    world.end(&attempt, EndKind::Released);
    let queue = TurnRequest::for_download(world.socket(), job.0, temp.path().to_owned());
    assert_eq!(world.place(), []);

    world.with_depot_for(Some("another"), || queue.connect()).unwrap_err();
    world.with_depot(|| {
        let mut client = queue.connect().unwrap();
        let offer: DepotSavePacks = client.call(Ask::SavePacks(0)).unwrap();
        assert_eq!((offer.is_checkpoint, offer.is_complete, offer.total_bytes), (true, true, 12));
        client.get(&[Digest([2; 32]), Digest([3; 32])], &mut |_, _, _| Ok(())).unwrap();
        client.get(&[Digest([1; 32])], &mut |_, _, _| Ok(())).unwrap_err();

        let turn = queue.enter(QUEUED_BYTES_MIN);
        turn.take(0);
        assert!(transfers_in(temp.path()).any(|download| download.is_download && download.turn.is_some()));
    });
}

/// Stores a list and its chunks, and makes all objects of the job a minute older.
fn store(world: &World, attempt: &SealedAttempt, number: u8, chunks: &[u8]) {
    for chunk in chunks {
        assert!(ask(world, attempt, Act::Put, CHUNKS, [*chunk; 32], b"memory"));
    }
    assert!(ask(world, attempt, Act::Put, LISTS, list_name(number), &list_of(chunks)));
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
    let is_older_gone = || {
        let ask = || Client::connect(&world.socket())?.call::<DepotJobStatuses>(Ask::Jobs("1".to_owned()));
        world.with_depot(ask).unwrap().jobs[0].lacks_older_checkpoint
    };
    assert!(has(LISTS, list_name(1)) && !is_older_gone());
    fill_disk();
    fill_disk();
    assert!(is_older_gone());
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

/// Sends a request about the lists. A released node names no list in its flush.
fn ask_lists(world: &World, attempt: &SealedAttempt, act: Act, name: &[u8], bytes: &[u8]) -> Result<(), DepotError> {
    let object = DepotObject { act: act.into(), kind: LISTS.to_owned(), name: name.to_vec(), size: bytes.len() as u64 };
    as_node(world, attempt, |client| Ok(client.ask_with(Ask::Object(object), bytes).map(drop)?))
}

#[test]
fn a_list_is_confirmed_only_if_the_depot_has_all_that_it_refers_to() {
    let (_temp, world) = World::create();
    world.submit(JobSpec::default());
    let attempt = world.start();
    for (kind, name, bytes) in [(CHUNKS, 10, "memory"), (CHUNKS, 11, "memory"), (CHUNKS, 12, ""), (PINS, 20, "pin")] {
        assert!(ask(&world, &attempt, Act::Put, kind, [name; 32], bytes.as_bytes()));
    }
    let rows = [
        (list_of(&[10, 11, 20]), "stored"),
        (list_of(&[10]), "stored"),
        (list_of(&[13, 10]), "lacking"),
        (list_of(&[10, 13]), "lacking"),
        (list_of(&[10, 12]), "lacking"),
        (list_of(&[10, 11])[..40].to_vec(), "refused"),
        (vec![0; 100], "refused"),
        (Vec::new(), "refused"),
    ];
    for (number, (list, expected)) in (0..).zip(rows) {
        let outcome = match ask_lists(&world, &attempt, Act::Put, &list_name(number), &list) {
            Ok(()) => "stored",
            Err(DepotError::Unavailable(_)) => "lacking",
            Err(_) => "refused",
        };
        assert_eq!(outcome, expected, "row {number}");
        for act in [Act::Head, Act::Settle] {
            let is_confirmed = ask_lists(&world, &attempt, act, &list_name(number), &[]).is_ok();
            assert_eq!(is_confirmed, expected == "stored", "row {number}: {act:?}");
        }
    }
    assert!(!ask(&world, &attempt, Act::Head, CHUNKS, [12; 32], &[]), "the node must send the empty chunk again");

    // A list that has lost a chunk since is not confirmed again, and holds up no other.
    assert!(ask(&world, &attempt, Act::Delete, CHUNKS, [11; 32], &[]));
    let names = [&list_name(0)[..], &list_name(1), &[]];
    assert_eq!(names.map(|name| ask_lists(&world, &attempt, Act::Settle, name, &[]).is_ok()), [false, true, true]);
}

#[test]
fn a_list_that_cannot_be_read_is_not_missing_and_keeps_the_older_checkpoint() {
    let (_temp, world) = World::create();
    let job = world.submit(JobSpec::default());
    let attempt = world.start();
    for (number, chunks) in [(1, &[10, 11][..]), (2, &[10])] {
        store(&world, &attempt, number, chunks);
        let saved = Checkpoint { manifest: Digest([number; 32]), at: TimeMs(number.into()), ..checkpoint() };
        world.report(&attempt, JobEvent::Saved(saved));
    }
    let vault = JobKey::of(&world.job(job)).folder(&world.open_depot().store).join("vault");
    let newest = vault.join(format!("{LISTS}/{}", Digest(list_name(2))));
    let count_after_filling = || {
        world.open_depot().make_disk_room(Demand::Parts(u64::MAX)).unwrap();
        entries(&vault.join(CHUNKS)).count()
    };
    for damage in [EMPTY, TORN, Damage::Folder, Damage::LinkLoop] {
        damage.during(&newest, &world.folder, || assert_eq!(count_after_filling(), 2, "{damage:?}"));
    }
    for (path, act) in [(newest, Act::Get), (vault.join(LISTS), Act::List)] {
        Damage::LinkLoop.during(&path, &world.folder, || {
            let answer = ask_lists(&world, &attempt, act, &list_name(2), &[]);
            assert!(matches!(answer, Err(DepotError::Io(_))), "{act:?}: {answer:?}");
        });
    }
    assert_eq!(count_after_filling(), 1);
}
