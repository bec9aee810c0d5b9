//! Tests that a job which has not ended finishes, whichever file of its folder the depot loses.

use std::{fs, path::PathBuf};

use gpun_core::{command::EndKind, job::JobState, spec::JobSpec};
use gpun_depot::{attempt::SealedAttempt, sync_agent::PullScope};
use gpun_proto::pb::DepotOccasion;

use super::{
    cases::{finish, read},
    training::noise,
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
    write(&first.files.workspace, "large", noise(1, 2 << 20));
    world.with_depot(|| first.deposit(DepotOccasion::Evicted)).unwrap();
    world.end(&first, EndKind::Released);
    let mut packs = entries(&world.path("share/gpunion-store/users/0/packs"));
    fs::remove_file(packs.find(|pack| fs::metadata(pack).unwrap().len() == 2 << 20).unwrap()).unwrap();

    let second = world.start();
    assert_eq!(["input", "step"].map(|name| read(&second.files.workspace, name)), ["sent", ""]);
    finish(&world, &second);
    assert!(!world.with_depot(|| world.pull(&second, PullScope::All)).unwrap().status.unwrap().is_incomplete);
    assert_eq!(read(&world.workspace(), "job-1.attempt-1/step"), "7");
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
