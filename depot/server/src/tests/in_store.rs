//! Follows jobs through a depot that moves into a store, and through nodes that use that store by themselves.

use std::{
    fs, io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use gpun_core::{
    Digest,
    command::EndKind,
    depot::{DepotEvent, Undelivered},
    job::JobState,
    spec::JobSpec,
};
use gpun_depot::{
    client::{Depot as Client, Source, patiently},
    direct::{PART_BYTES, StoreClient, http::HttpClient},
    error::DepotError,
    sync_agent::PullScope,
};
use gpun_proto::{
    background::TrafficClass,
    pb::{
        DepotGrant, DepotJobStatuses, DepotLink, DepotLinks, DepotObject, DepotOccasion, DepotStored, depot_ask::Ask,
        depot_object::Act,
    },
    vault::CHUNKS,
};

use md5::{Digest as _, Md5};

use super::{
    outliving::lent_world,
    training::{STATE, noise, save, start, submit},
    world::{STORE_VARIABLE, World, write},
};
use crate::{
    ClusterLink,
    catalog::{ADOPT, MARK},
    traffic::{WITH_NODES, WITH_STORE, WITH_USERS},
};

/// The tests that damage, age or inspect a folder, or count on all bytes to pass the depot's connection.
const ONLY_IN_FOLDER: &[&str] = &[
    "a_broken_transfer_continues_within_the_quota_of_one_save",
    "a_full_quota_takes_the_copies_of_ended_jobs_and_not_those_of_waiting_ones",
    "a_lost_depot_costs_no_work_that_a_node_or_the_home_still_has",
    "the_results_in_a_record_of_version_20_come_home",
    "output_that_a_lost_depot_appends_again_is_announced",
    "the_collector_keeps_what_is_nowhere_else_for_fourteen_days",
    "a_list_that_cannot_be_read_is_not_missing_and_keeps_the_older_checkpoint",
    "a_round_that_finds_nothing_changed_writes_nothing_in_the_depot",
    "a_damaged_pack_yields_no_file",
    "folders_above_and_below_share_what_was_returned_and_a_released_record_counts",
    "a_quota_needs_room_for_one_save_and_holds_no_part_of_another",
];

/// Runs the other tests of these modules again, with their depots in Garage or else in a shared folder.
fn run_in_store(modules: &[&str]) {
    let (_temp, world) = World::create();
    let garage = world.use_garage();
    if garage.is_none() {
        world.use_shared_folder();
    }
    let mut tests = std::process::Command::new(std::env::current_exe().unwrap());
    tests.env(STORE_VARIABLE, world.path("store.toml")).arg("--test-threads=1");
    tests.args(modules.iter().map(|module| format!("tests::{module}::")));
    let ran = tests.args(ONLY_IN_FOLDER.iter().flat_map(|name| ["--skip", name])).output().unwrap();
    let report = String::from_utf8_lossy(&ran.stdout);
    assert!(
        ran.status.success() && modules.iter().all(|module| report.contains(&format!("test tests::{module}::"))),
        "{report}"
    );
}

#[test]
fn results_and_output_come_home_from_a_store() {
    run_in_store(&["cases", "successors", "handover"]);
}

#[test]
fn checkpoints_and_saves_hold_in_a_store() {
    run_in_store(&["checkpoints", "pins", "packs", "training"]);
}

#[test]
fn a_running_jobs_files_hold_in_a_store() {
    run_in_store(&["outliving"]);
}

#[test]
fn a_depot_moves_from_store_to_store_with_a_saved_job_and_results_that_are_not_at_home() {
    let (_temp, world) = lent_world(None);
    submit(&world);
    let saved = start(&world);
    save(&saved, 10, 3 << 20);
    world.with_depot(|| saved.deposit(DepotOccasion::Evicted)).unwrap();
    world.submit(JobSpec::default());
    let ended = world.start();
    write(&ended.files.workspace, "result", "of the ended job");
    fs::write(&ended.files.streams[0], "its output\n").unwrap();
    world.end(&ended, EndKind::Exited);
    world.with_depot(|| ended.deposit(DepotOccasion::Ended)).unwrap();
    world.end(&saved, EndKind::Released);
    fs::remove_dir_all(world.path("lab")).unwrap();

    world.use_shared_folder();
    let host = world.host();
    let of_folder = host.depot().unwrap();
    host.step().unwrap();
    assert!(of_folder.check_open().is_err() && world.host().depot().is_none());
    fs::remove_dir_all(world.path("depot")).unwrap();

    let garage = world.use_garage();
    if garage.is_none() {
        fs::create_dir(world.path("next")).unwrap();
        write(&world.folder, "store.toml", format!("store = '{}'\n", world.path("next").display()));
    }
    let settings = fs::read_to_string(world.path("store.toml")).unwrap();
    assert!(world.host().step().unwrap_err().to_string().contains("name its place as `former_store`"));
    write(&world.folder, "store.toml", format!("{settings}former_store = '{}'", world.path("share").display()));
    // Another leader interrupts the first try, and the depot stays where it is.
    let [interrupted, next] = [world.host(), world.host()];
    interrupted.step().unwrap();
    let served = interrupted.depot().unwrap();
    next.step().unwrap();
    interrupted.change_store(served.store.catalogs.as_ref().unwrap()).unwrap_err();
    next.depot().unwrap().check_open().unwrap();
    write(&world.folder, "has-second-controller", "");
    assert!(next.gather_files().unwrap_err().to_string().contains("controller 2 has not reached it"));
    world.settings().open_store().unwrap().put("controllers/2", Default::default()).unwrap();
    next.gather_files().unwrap();

    // This controller's settings have been forgotten.
    world.use_shared_folder();
    assert!(world.host().step().unwrap_err().to_string().contains("the depot has moved to"));
    write(&world.folder, "store.toml", settings);
    fs::remove_dir_all(world.path("share")).unwrap();

    world.with_depot(|| world.run_sync_agent()).unwrap();
    assert_eq!(fs::read_to_string(world.workspace().join("result")).unwrap(), "of the ended job");
    assert_eq!(world.output(), "its output\n");
    let resumed = start(&world);
    assert!(fs::read(resumed.files.workspace.join(format!("{STATE}/10/weights"))).unwrap() == noise(10, 3 << 20));
}

#[test]
fn a_store_that_is_empty_or_another_clusters_is_used_only_on_an_operators_order() {
    let (_temp, world) = World::create();
    world.use_shared_folder();
    world.submit(JobSpec::default());
    let objects = world.settings().open_store().unwrap();
    let sent = world.depot_bytes();

    let (_other_temp, other) = World::create();
    fs::copy(world.path("store.toml"), other.path("store.toml")).unwrap();
    let host = other.host();
    assert!(host.step().unwrap_err().to_string().contains("it holds a depot already"));
    assert!(host.depot().unwrap().check_open().is_ok() && other.state().store_claim().is_none());

    let follower = world.host();
    follower.check_store();
    assert!(!follower.lacks_store() && !host.lacks_store());
    objects.delete([MARK.to_owned()]).unwrap();
    follower.check_store();
    assert!(follower.lacks_store());
    assert!(world.host().step().unwrap_err().to_string().contains("gpunion-store/adopt to go on"));
    objects.put(ADOPT, Default::default()).unwrap();
    assert!(sent > 0 && world.depot_bytes() == sent);
    objects.get(ADOPT).unwrap_err();
}

/// Ends a job whose results are then only in a store, lets that store lose objects, and returns what the user is told.
fn lines_after_loss(world: &World, is_pulled: bool, lose: impl FnOnce(&Path)) -> String {
    world.use_shared_folder();
    write(&world.workspace(), "input", "of the job");
    let job = world.submit(JobSpec::default());
    let attempt = world.start();
    fs::remove_file(attempt.files.workspace.join("input")).unwrap();
    for (seed, name, size) in [(1, "first", 2 << 20), (2, "second", 2 << 20), (3, "whole", 3 << 20)] {
        write(&attempt.files.workspace, name, noise(seed, size));
    }
    world.end(&attempt, EndKind::Exited);
    world.with_depot(|| attempt.deposit(DepotOccasion::Ended)).unwrap();
    lose(&world.path("share/gpunion-store"));

    let statuses: DepotJobStatuses = world.with_depot(|| {
        // The connection on which the depot notices a loss breaks.
        let deliver = || {
            if is_pulled {
                world.sync_agent()?.pull(job.0, PullScope::Results, &mut |_| {})?;
            }
            Ok(world.run_sync_agent()?)
        };
        patiently(Duration::from_secs(60), deliver).unwrap();
        Client::connect(&world.socket()).unwrap().call(Ask::Jobs(job.to_string())).unwrap()
    });
    assert!(world.workspace().join("input").exists());
    statuses.jobs[0].lines.join("\n")
}

#[test]
fn results_that_an_adopted_empty_store_lacks_are_named_as_lost() {
    let (_temp, world) = World::create();
    let lines = lines_after_loss(&world, false, |store| {
        fs::remove_dir_all(store).unwrap();
        write(store, ADOPT, "");
    });
    assert!(lines.contains("the depot has lost the job's last files"), "{lines}");
}

#[test]
fn results_whose_objects_are_missing_are_named_and_the_others_come_home() {
    check_missing_objects(false);
    check_missing_objects(true);
}

fn check_missing_objects(is_pulled: bool) {
    let (_temp, world) = World::create();
    let lines = lines_after_loss(&world, is_pulled, |store| {
        for pack in fs::read_dir(store.join("users/0/packs")).unwrap().map(Result::unwrap) {
            if pack.metadata().unwrap().len() == 2 << 20 {
                fs::remove_file(pack.path()).unwrap();
            }
        }
    });
    let expected = [
        "the depot has lost \"first\"",
        "the depot has lost \"second\"",
        "it deleted or changed \"input\", but nothing is deleted here while files are lost",
        "unless an operator can put lost files back, only a new run of the job replaces them",
    ];
    assert_eq!(lines, expected.join("\n"));
    assert!(expected.iter().all(|line| world.output().contains(line)), "{}", world.output());
    assert!(fs::read(world.workspace().join("whole")).unwrap() == noise(3, 3 << 20));
    assert!(world.state().jobs().all(|job| job.state == JobState::Failed));
}

#[test]
fn a_job_whose_lists_are_lost_says_so_and_can_be_discarded() {
    let (_temp, world) = World::create();
    let job = world.submit(JobSpec::default());
    let attempt = world.start();
    write(&attempt.files.workspace, "result", "of the job");
    world.end(&attempt, EndKind::Exited);
    world.with_depot(|| attempt.deposit(DepotOccasion::Ended)).unwrap();
    world.tell(&DepotEvent::Kept(job, "they are too large".to_owned())).unwrap();
    let folder = fs::read_dir(world.path("depot/users/0/jobs")).unwrap().next().unwrap().unwrap().path();
    fs::remove_dir_all(folder.join("files")).unwrap();

    world.with_depot(|| {
        world.run_sync_agent().unwrap();
        let undelivered = world.job(job).undelivered;
        assert!(matches!(&undelivered, Some(Undelivered::Kept(why)) if why.contains("has lost")), "{undelivered:?}");
        assert_eq!(world.output().matches("has lost a list").count(), 1, "{}", world.output());
        let mut depot = Client::connect(&world.socket()).unwrap();
        for name in [String::new(), job.to_string()] {
            let statuses: DepotJobStatuses = depot.call(Ask::Jobs(name)).unwrap();
            assert!(statuses.jobs[0].lines[0].contains("has lost a list"), "{statuses:?}");
        }
        depot.ask(Ask::Discard(job.0)).unwrap();
        world.run_sync_agent().unwrap();
    });
    assert!(world.job(job).is_settled() && world.job(job).state == JobState::Failed);
}

#[test]
fn a_leader_takes_new_keys_and_adopts_an_emptied_bucket_without_a_restart() {
    let (_temp, world) = World::create();
    let Some(_garage) = world.use_garage() else { return };
    world.submit(JobSpec::default());
    let host = world.host();
    let check = || {
        host.check_store();
        host.step().map(|()| world.state().store_claim())
    };
    let first = check().unwrap();
    let file = world.settings().store_options_file.unwrap();
    let options = fs::read_to_string(&file).unwrap();
    fs::write(&file, options.replace("secret_access_key", "token")).unwrap();
    assert_eq!(check().unwrap(), first, "keys that do not work are not taken");
    fs::write(&file, format!("{options}\nuser_agent = 'next'\n")).unwrap();
    assert_ne!(check().unwrap(), first);

    let objects = world.settings().open_store().unwrap();
    objects.delete(objects.sizes("users").unwrap().into_keys().chain([MARK.to_owned()])).unwrap();
    let store = &host.depot().unwrap().store;
    store.files.replace(&store.user(0).join("late"), b"record").unwrap_err();
    assert!(objects.list("users/0/manifests").is_ok_and(|manifests| manifests.is_empty()));
    assert!(check().unwrap_err().to_string().contains("adopt to go on"));
    objects.put(ADOPT, Default::default()).unwrap();
    check().unwrap();
    host.depot().unwrap().check_open().unwrap();
}

#[test]
fn a_folder_that_has_moved_is_not_followed_by_an_empty_store() {
    let (_temp, world) = World::create();
    world.use_shared_folder();
    write(&world.path("depot"), "moved", "7");
    assert!(world.host().step().unwrap_err().to_string().contains("cluster is missing"));
    assert!(world.state().store_claim().is_none());
}

/// Reaches the store for a number of requests, and then no longer.
#[derive(Debug)]
struct FailingClient {
    inner: HttpClient,
    requests_left: Arc<AtomicU64>,
}

impl FailingClient {
    fn count(&self) -> io::Result<()> {
        let counted = self.requests_left.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1));
        counted.map(drop).map_err(|_| io::ErrorKind::HostUnreachable.into())
    }
}

impl StoreClient for FailingClient {
    fn put(&self, link: &DepotLink, bytes: &[u8]) -> io::Result<()> {
        self.count().and_then(|()| self.inner.put(link, bytes))
    }

    fn get(&self, link: &DepotLink) -> io::Result<Vec<u8>> {
        self.count().and_then(|()| self.inner.get(link))
    }
}

fn chunk(act: Act, number: u8, size: usize) -> DepotObject {
    DepotObject { act: act.into(), kind: CHUNKS.to_owned(), name: vec![number; 32], size: size as u64 }
}

fn through_controller() -> u64 {
    WITH_NODES.received_bytes() + WITH_NODES.sent_bytes() + WITH_USERS.sent_bytes()
}

#[test]
fn a_state_and_results_pass_beside_the_controller() {
    let (_temp, world) = lent_world(None);
    let Some(_garage) = world.use_garage() else { return };
    submit(&world);
    let first = start(&world);
    let size = 6 << 20;
    save(&first, 10, size);
    world.with_depot_for(Some("lab"), || {
        let mut node = Client::for_node(&world.socket(), first.job_id, first.number).unwrap();
        let bytes = noise(1, 1 << 20);
        node.ask_with(Ask::Object(chunk(Act::Put, 1, bytes.len())), &bytes).unwrap();
        assert!(node.get_object(&chunk(Act::Get, 1, 0), 2 << 20).unwrap() == bytes);
        first.deposit(DepotOccasion::Evicted).unwrap();
    });
    world.end(&first, EndKind::Released);
    let second = start(&world);
    assert!(fs::read(second.files.workspace.join(format!("{STATE}/10/weights"))).unwrap() == noise(10, size));
    write(&second.files.workspace, "result", noise(3, size));
    world.end(&second, EndKind::Exited);
    world.deliver(&second);
    assert!(fs::read(world.workspace().join("result")).unwrap() == noise(3, size));
    let directly = WITH_STORE.received_bytes() + WITH_STORE.sent_bytes();
    assert!(directly > 26 << 20 && through_controller() < directly / 50, "{} of {directly}", through_controller());
}

/// Puts a file of two parts, gets it, and has the store fail after this many requests.
fn check_failure_after(requests: u64) {
    let (_temp, world) = lent_world(None);
    let Some(_garage) = world.use_garage() else { return };
    world.submit(JobSpec::default());
    let attempt = world.start();
    let bytes = noise(2, PART_BYTES as usize + 1000);
    let requests_left = Arc::new(AtomicU64::new(requests));
    let client = FailingClient { inner: HttpClient::new(TrafficClass::Normal), requests_left: requests_left.clone() };
    world.with_depot_for(Some("lab"), || {
        let node = Client::for_job(&world.socket(), attempt.job_id, attempt.number).unwrap();
        let mut node = node.with_store_client(Box::new(client));
        node.put(bytes.len() as u64, bytes.as_slice()).and_then(|()| node.put(5, &b"small"[..])).unwrap();
        let names = node.settle().unwrap();
        assert_eq!(names[0], Digest(blake3::hash(&bytes).into()));
        let mut read = Vec::new();
        node.get(&[names[1], names[0], names[1]], &mut |_, _, file| file.read_to_end(&mut read).map(drop)).unwrap();
        assert!(read == [b"small", bytes.as_slice(), b"small"].concat());
    });
    assert_eq!(requests_left.load(Ordering::SeqCst), 0);
}

#[test]
fn a_file_arrives_through_the_controller_if_the_store_fails_amid_its_upload() {
    check_failure_after(1);
}

#[test]
fn a_file_comes_back_through_the_controller_if_the_store_fails_amid_its_download() {
    check_failure_after(3);
}

#[test]
fn a_node_gets_links_only_within_its_quota_and_to_objects_with_nothing_else() {
    let (_temp, world) = lent_world(None);
    let Some(_garage) = world.use_garage() else { return };
    for name in ["input", "other"] {
        write(&world.workspace(), name, name);
    }
    world.set_quota(PART_BYTES - 1);
    world.submit(JobSpec::default());
    let attempt = world.start();
    let grant = |offset, size| Ask::Grant(DepotGrant { offset, size, md5: vec![0; 16] });
    let open = || Client::for_job(&world.socket(), attempt.job_id, attempt.number);
    world.with_depot_for(Some("lab"), || {
        let mut node = open().unwrap();
        let input = DepotLinks { names: blake3::hash(b"input").as_bytes().to_vec(), offset: 0 };
        let answer = node.ask(Ask::LinkFiles(input)).unwrap();
        assert_eq!((node.body(&answer, 99).unwrap(), answer.link), (b"input".to_vec(), None));

        assert!(matches!(node.ask(grant(0, PART_BYTES)).unwrap_err().into(), DepotError::NoRoom(_)));
        assert!(node.ask(grant(0, 5)).unwrap().link.is_some());
        assert!(matches!(node.ask(grant(5, 5)).unwrap_err().into(), DepotError::Invalid(_)));

        // The node says that it has written the part, and has not.
        let frame =
            gpun_proto::step::frame(&gpun_proto::pb::DepotAsk { ask: Some(Ask::Object(chunk(Act::Put, 1, 5))) });
        let refusal = node.ask_with(Ask::Stored(DepotStored { size: 5, name: vec![1; 32] }), &frame).unwrap_err();
        assert!(refusal.to_string().contains("lacks a part"), "{refusal}");
        node.ask(Ask::Object(chunk(Act::Head, 1, 0))).unwrap_err();
    });

    // The node writes more than it has asked for, and keeps the grant open.
    let depot = world.open_depot();
    let catalogs = depot.store.catalogs.as_ref().unwrap();
    let has_oversized = || catalogs.objects().list("users").unwrap().iter().any(|object| object.size == 77_777);
    world.while_serving(&depot, Some("lab"), || {
        let mut node = open().unwrap();
        let bytes = noise(1, 77_777);
        let part = DepotGrant { offset: 0, size: 5, md5: Md5::digest(&bytes).to_vec() };
        let link = node.ask(Ask::Grant(part)).unwrap().link.unwrap();
        HttpClient::new(TrafficClass::Normal).put(&link, &bytes).unwrap();
        assert!(has_oversized());
        catalogs.collect(depot.store.root()).unwrap();
        assert!(!has_oversized());
    });
    world.with_depot_for(Some("another"), || {
        open().unwrap_err();
        Client::connect(&world.socket()).unwrap().ask(grant(0, 5)).unwrap_err();
    });
}
