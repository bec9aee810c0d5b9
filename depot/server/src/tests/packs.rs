//! Follows the packs of a training's save: into the depot, to the job's next node, and to those who ask for its files.

use std::{
    fs,
    io::{self, Read},
    net::Shutdown,
    os::unix::net::{UnixListener, UnixStream},
    path::PathBuf,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
};

use gpun_core::{
    Command, Digest, JobId,
    command::{EndKind, JobEvent, JobReport},
    node::Inventory,
    prefetch::ATTEMPT_AHEAD,
    training::{PartTraining, TrainingSave},
};
use gpun_depot::{
    attempt::{DepositOutcome, SealedAttempt},
    client::{Depot as Client, Source, names},
    error::DepotError,
    sync_agent::PullScope,
};
use gpun_proto::pb::{DepotOccasion, DepotSavePacks, depot_ask::Ask};
use parking_lot::Mutex;

use super::{
    outliving::lent_world,
    training::{STATE, deposit, noise, save, start, submit},
    world::{World, write},
};
use crate::{ClusterLink, jobs::JobKey, store::entries};

const MIB: usize = 1 << 20;

/// Sends the snapshot with which an attempt leaves, and returns the number of packs that it has sent.
fn leave(world: &World, attempt: &SealedAttempt) -> Result<usize, DepotError> {
    let count = AtomicUsize::new(0);
    let keep = |_: &[u8]| {
        count.fetch_add(1, Ordering::Relaxed);
    };
    let outcome = world.with_depot(|| attempt.deposit_keeping_packs(DepotOccasion::Evicted, Some(&keep)))?;
    assert_eq!(outcome, DepositOutcome::Complete);
    Ok(count.into_inner())
}

fn weights(attempt: &SealedAttempt, step: u8) -> Vec<u8> {
    fs::read(attempt.files.workspace.join(format!("{STATE}/{step}/weights"))).unwrap()
}

fn get(client: &mut Client, name: Digest) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    client.get(&[name], &mut |_, _, stream| stream.read_to_end(&mut bytes).map(drop))?;
    Ok(bytes)
}

fn stored_files(world: &World, job: JobId) -> Vec<PathBuf> {
    entries(&JobKey::of(&world.job(job)).folder(&world.open_depot().store).join("files")).collect()
}

#[test]
fn a_save_is_stored_encrypted_and_every_reader_gets_its_files() {
    let (_temp, world) = lent_world(None);
    let job = submit(&world);
    let first = start(&world);
    let plain = noise(10, 2 * MIB + 5);
    save(&first, 10, plain.len());
    assert_eq!(leave(&world, &first).unwrap(), 3);
    for path in stored_files(&world, job) {
        assert!(!fs::read(path).unwrap().windows(16).take(500).any(|bytes| bytes == &plain[..16]));
    }
    world.end(&first, EndKind::Released);
    let second = start(&world);
    assert!(weights(&second, 10) == plain);

    // A node of an earlier version asks for the file by its hash.
    let ask = || get(&mut Client::for_job(&world.socket(), job.0, second.number)?, Digest(blake3::hash(&plain).into()));
    assert!(world.with_depot_for(Some("lab"), ask).unwrap() == plain);
    world.with_depot_for(Some("another"), ask).unwrap_err();

    assert_eq!(leave(&world, &second).unwrap(), 0, "the save with which it has started is not sent again");
    world.end(&second, EndKind::TimeLimit);
    world.deliver(&second);
    world.with_depot(|| world.pull(&second, PullScope::All)).unwrap();
    assert!(fs::read(world.workspace().join(STATE).join("10/weights")).unwrap() == plain);
}

#[test]
fn a_damaged_pack_yields_no_file() {
    let (_temp, world) = lent_world(None);
    let job = submit(&world);
    let attempt = start(&world);
    save(&attempt, 10, 2 * MIB);
    deposit(&world, &attempt, STATE).unwrap();
    let pack =
        stored_files(&world, job).into_iter().find(|path| fs::metadata(path).unwrap().len() > MIB as u64).unwrap();
    let mut bytes = fs::read(&pack).unwrap();
    bytes[1000] ^= 1;
    fs::write(&pack, bytes).unwrap();

    let name = Digest(blake3::hash(&weights(&attempt, 10)).into());
    let ask = || get(&mut Client::for_job(&world.socket(), job.0, attempt.number)?, name).map_err(DepotError::from);
    assert!(matches!(world.with_depot(ask), Err(DepotError::Unavailable(_))));
    assert!(matches!(world.with_depot(ask), Err(DepotError::Missing(_))));
    assert_eq!(leave(&world, &attempt).unwrap(), 1, "the node replaces it");
}

#[test]
fn a_later_save_sends_only_the_packs_that_differ() {
    let (_temp, world) = lent_world(None);
    submit(&world);
    let first = start(&world);
    save(&first, 10, 4 * MIB);
    deposit(&world, &first, STATE).unwrap();
    let mut later = weights(&first, 10);
    later[2 * MIB] ^= 1;
    save(&first, 20, 1);
    write(&first.files.workspace, &format!("{STATE}/20/weights"), &later);
    assert_eq!(leave(&world, &first).unwrap(), 1);
    world.end(&first, EndKind::Released);
    assert!(weights(&start(&world), 20) == later);
}

#[test]
fn a_broken_transfer_continues_within_the_quota_of_one_save() {
    let (_temp, world) = lent_world(None);
    world.set_quota(12 << 20);
    submit(&world);
    let first = start(&world);
    save(&first, 10, 10 * MIB);

    let breaking = UnixListener::bind(world.path("breaking")).unwrap();
    world.with_depot(|| {
        thread::scope(|scope| {
            scope.spawn(|| {
                let (node, depot) = (breaking.accept().unwrap().0, UnixStream::connect(world.socket()).unwrap());
                thread::scope(|scope| {
                    scope.spawn(|| io::copy(&mut &depot, &mut &node));
                    io::copy(&mut (&node).take(15 * MIB as u64 / 2), &mut &depot).unwrap();
                    for stream in [&node, &depot] {
                        stream.shutdown(Shutdown::Both).unwrap();
                    }
                });
            });
            let attempt = SealedAttempt { socket: world.path("breaking"), ..first.clone() };
            assert!(matches!(attempt.deposit(DepotOccasion::Evicted), Err(DepotError::Unavailable(_))));
        });
    });
    // The seventh pack had arrived, but was not confirmed yet.
    assert_eq!(leave(&world, &first).unwrap(), 4);
    world.end(&first, EndKind::Released);
    assert!(weights(&start(&world), 10) == noise(10, 10 * MIB));
}

#[test]
fn the_next_node_gets_the_packs_while_they_are_sent_and_the_job_waits_for_that() {
    let (_temp, world) = lent_world(None);
    let job = submit(&world);
    let first = start(&world);
    save(&first, 10, 2 * MIB);
    deposit(&world, &first, STATE).unwrap();
    let saved = Some(TrainingSave { step: 10, bytes: 1 << 30, ..TrainingSave::default() });
    world.report(&first, JobEvent::Training(Box::new(PartTraining { saved, live_fits: 1, ..PartTraining::default() })));
    let lab = Inventory::clone(&world.state().node_named("lab").unwrap().inventory);
    let inventory = Box::new(Inventory { expects_jobs: true, fetches_ahead: true, fetches_saves: true, ..lab });
    world.apply(Command::RegisterNode { name: "another".to_owned(), inventory });

    // Returns the packs that the caller has fetched, once they are not this many, and whether they are all.
    let fetch = |known_count: usize| -> Result<(usize, bool), DepotError> {
        let mut client = Client::for_job(&world.socket(), job.0, ATTEMPT_AHEAD.0)?;
        let save: DepotSavePacks = client.call(Ask::SavePacks(known_count as u64))?;
        let packs = save.packs.unwrap_or_default();
        for name in names(&packs.names) {
            assert_eq!(blake3::hash(&get(&mut client, name)?), name.0);
        }
        get(&mut client, Digest(blake3::hash(&noise(10, 2 * MIB)).into())).unwrap_err();
        Ok((packs.sizes.len(), save.is_complete))
    };
    world.report(&first, JobEvent::MoveExpected(true));
    world.place();
    assert_eq!(world.with_depot_for(Some("another"), || fetch(9)).unwrap(), (0, false), "that save is outdated");
    world.with_depot_for(Some("lab"), || fetch(9)).unwrap_err();

    save(&first, 20, 4 * MIB);
    world.set_quota(3 << 20);
    assert_ne!(world.with_depot(|| first.deposit(DepotOccasion::Evicted)).unwrap(), DepositOutcome::Complete);
    assert!(!world.with_depot_for(Some("another"), || fetch(9)).unwrap().1, "the save waits for room");
    world.set_quota(1 << 30);

    // The sender waits for `keep` to take its next pack.
    let during = Mutex::new(None);
    let keep = |_: &[u8]| {
        during.lock().get_or_insert_with(|| fetch(0).unwrap());
    };
    world.with_depot(|| first.deposit_keeping_packs(DepotOccasion::Evicted, Some(&keep))).unwrap();
    assert!(matches!(during.into_inner(), Some((1 | 2, false))));
    world.end(&first, EndKind::Released);
    assert_eq!(world.with_depot_for(Some("another"), || fetch(0)).unwrap(), (4, true));

    assert_eq!(world.place(), []);
    let node = world.state().node_named("another").unwrap().id;
    let report = JobReport { job, attempt: ATTEMPT_AHEAD, event: JobEvent::ImageFetched };
    world.apply(Command::Report { node, reports: vec![report] });
    assert_eq!(world.place(), [job]);
    assert!(world.state().attempt_on(job, node).is_some());
}
