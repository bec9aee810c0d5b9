//! Tests that a job which has not ended finishes, whichever file of its folder the depot loses, and that a lost file
//! never counts as present.

use std::{fs, path::PathBuf};

use gpun_core::{
    command::{EndKind, JobEvent},
    job::JobState,
    spec::JobSpec,
    training::{PartTraining, TrainingSave},
};
use gpun_depot::{attempt::SealedAttempt, client::Depot as Client, sync_agent::PullScope};
use gpun_proto::pb::{DepotCopyState, DepotJobStatus, DepotJobStatuses, DepotNothing, DepotOccasion, depot_ask::Ask};

use super::{
    cases::{finish, read},
    outliving::lent_world,
    training::{STATE, noise, save, start, submit},
    world::{World, write},
};
use crate::{ClusterLink, store::entries};

/// Starts a job that writes two files and has them pulled, and then writes them again.
fn start_and_work(world: &World) -> SealedAttempt {
    write(&world.workspace(), "input", "sent");
    world.submit(JobSpec::default());
    let attempt = world.start();
    write(&attempt.files.workspace, "model", "pulled");
    world.with_depot(|| world.pull(&attempt, PullScope::Results)).unwrap();
    write(&attempt.files.workspace, "model", "trained");
    write(&attempt.files.workspace, "step", "7");
    write(&attempt.files.home, "notes", "in its home");
    attempt
}

/// Calls `check` once for each file that the depot has of a job after this occasion, with that file removed.
fn after_each_loss(occasion: DepotOccasion, check: impl Fn(&World, &SealedAttempt)) {
    for number in 0.. {
        let (_temp, world) = World::create();
        let attempt = start_and_work(&world);
        world.with_depot(|| attempt.deposit(occasion)).unwrap();
        let folder = entries(&world.path("depot/users/0/jobs")).next().unwrap();
        let mut files: Vec<PathBuf> = entries(&folder.join("files")).collect();
        // The names of lists differ from one run to the next, and their sizes hardly do.
        files.sort_by_key(|file| (fs::metadata(file).unwrap().len(), file.clone()));
        let Some(file) = files.get(number) else { return assert!(number >= 6, "{files:?}") };
        fs::remove_file(file).unwrap();
        check(&world, &attempt);
        assert!(world.state().jobs().all(|job| job.is_settled() && job.state == JobState::Completed));
    }
}

/// A file of this size shares no object with others.
const LARGE: usize = 2 << 20;

/// Returns the largest file of the depot's folder, or the largest object of its store.
fn largest_file(world: &World) -> PathBuf {
    let in_folder =
        entries(&world.path("depot/users/0/jobs")).flat_map(|job| entries(&job.join("files")).collect::<Vec<_>>());
    let files = entries(&world.path("share/gpunion-store/users/0/packs")).chain(in_folder);
    files.max_by_key(|file| fs::metadata(file).unwrap().len()).unwrap()
}

#[test]
fn a_job_that_has_left_its_node_starts_with_all_of_its_own_files_or_says_that_it_has_none() {
    after_each_loss(DepotOccasion::Evicted, |world, first| {
        world.end(first, EndKind::Released);
        let second = world.start();
        let files = ["input", "model", "step"].map(|name| read(&second.files.workspace, name));
        write(&second.files.workspace, "model", "final");
        finish(world, &second);

        let is_told = world.output().contains("attempt 2 started with the submitted files");
        assert_eq!(files, if is_told { ["sent", "", ""] } else { ["sent", "trained", "7"] }, "{}", world.output());
        assert!(entries(&world.workspace()).any(|file| fs::read(file).is_ok_and(|bytes| bytes == b"final")));
        let pulled = world.with_depot(|| world.pull(&second, PullScope::All)).unwrap();
        assert!(!pulled.status.unwrap().is_incomplete);
    });
}

#[test]
fn a_store_is_asked_for_the_files_before_a_node_starts_with_them() {
    let (_temp, world) = World::create();
    world.use_shared_folder();
    let first = start_and_work(&world);
    write(&first.files.workspace, "large", noise(1, LARGE));
    world.with_depot(|| first.deposit(DepotOccasion::Evicted)).unwrap();
    world.end(&first, EndKind::Released);
    fs::remove_file(largest_file(&world)).unwrap();

    let second = world.start();
    assert_eq!(["input", "step"].map(|name| read(&second.files.workspace, name)), ["sent", ""]);
    finish(&world, &second);
    assert!(!world.with_depot(|| world.pull(&second, PullScope::All)).unwrap().status.unwrap().is_incomplete);
    assert_eq!(read(&world.workspace(), "job-1.attempt-1/step"), "7");
}

#[test]
fn a_store_is_asked_for_the_files_before_a_node_gives_up_its_own() {
    let (_temp, world) = World::create();
    world.use_shared_folder();
    let attempt = start_and_work(&world);
    write(&attempt.files.workspace, "large", noise(1, LARGE));
    world.with_depot(|| attempt.deposit(DepotOccasion::Checkpoint)).unwrap();
    fs::remove_file(largest_file(&world)).unwrap();
    finish(&world, &attempt);
    assert!(fs::read(world.workspace().join("large")).unwrap() == noise(1, LARGE));
}

#[test]
fn the_node_of_a_running_job_replaces_what_is_lost() {
    after_each_loss(DepotOccasion::Checkpoint, |world, attempt| {
        write(&attempt.files.workspace, "step", "8");
        finish(world, attempt);
        assert_eq!(read(&world.workspace(), "step"), "8", "{}", world.output());
        assert!(entries(&world.workspace()).any(|file| fs::read(file).is_ok_and(|bytes| bytes == b"trained")));
    });
}

#[test]
fn a_list_shows_a_loss_at_once_and_no_longer_when_the_file_is_back() {
    for is_in_store in [false, true] {
        let (_temp, world) = lent_world(None);
        if is_in_store {
            world.use_shared_folder();
        }
        let source = submit(&world);
        let attempt = start(&world);
        save(&attempt, 10, LARGE);
        let saved = Some(TrainingSave { step: 10, ..TrainingSave::default() });
        world.report(&attempt, JobEvent::Training(Box::new(PartTraining { saved, ..PartTraining::default() })));
        world.end(&attempt, EndKind::TimeLimit);
        world.deliver(&attempt);

        let file = largest_file(&world);
        let away = world.path("away");
        world.with_depot(|| {
            let mut depot = Client::connect(&world.socket()).unwrap();
            let mut list = || -> (DepotJobStatus, u64) {
                let mut statuses: DepotJobStatuses = depot.call(Ask::Jobs(String::new())).unwrap();
                let state: DepotCopyState = depot.call(Ask::CopyState(DepotNothing {})).unwrap();
                (statuses.jobs.remove(0), state.store.unwrap_or_default().lost_objects)
            };
            let whole = list();
            assert_eq!((whole.0.depot_bytes, whole.0.has_lost_saves, whole.1), (LARGE as u64, false, 0));

            fs::rename(&file, &away).unwrap();
            let (status, lost_objects) = list();
            assert_eq!((status.depot_bytes, status.has_lost_saves, lost_objects), (0, true, is_in_store.into()));
            assert_eq!(status.lost_files, 1);
            let lines = status.lines.join("\n");
            assert!(lines.contains("/10/weights") && !lines.contains("--resume"), "{lines}");

            fs::rename(&away, &file).unwrap();
            assert_eq!(list(), whole);
        });

        // A job that resumes a lost save starts without it.
        fs::remove_file(&file).unwrap();
        let mut spec = JobSpec::clone(&world.job(source).spec);
        spec.take_over_training(&world.job(source)).unwrap();
        world.submit(spec);
        assert!(!start(&world).files.workspace.join(STATE).join("10").exists());
    }
}
