//! Tests what a later job in the same folder gets of the files that git ignores.

use std::{fs, path::Path, time::Duration};

use gpun_core::{
    State,
    command::{Act, EndKind, JobRef},
    dependency::DependencyKind,
    spec::{ArrayRequest, JobSpec},
};
use gpun_depot::{client::Depot as Client, list, returned, sync_agent::PullScope};

use super::{
    cases::{finish, read, set_age, start_after_requeue, waiting_for},
    operations::files_in,
    world::{World, write},
};
use crate::store::{UNUSED, entries};

/// Returns a cluster whose user's `.gitignore` names everything.
fn ignoring_world() -> (tempfile::TempDir, World) {
    let (temp, world) = World::create();
    write(&world.workspace(), ".gitignore", "*");
    (temp, world)
}

/// Submits a job by hand, lets it act in its workspace, and brings its files home. Returns the paths that it has got.
fn run_job(world: &World, act: impl FnOnce(&Path)) -> String {
    world.submit(JobSpec::default());
    let attempt = world.start();
    let paths = paths_in(&attempt.files.workspace);
    act(&attempt.files.workspace);
    finish(world, &attempt);
    paths
}

fn paths_in(folder: &Path) -> String {
    files_in(folder).keys().map(|path| path.to_str().unwrap()).collect::<Vec<_>>().join(" ")
}

fn returned_to(world: &World, folder: &Path) -> String {
    let found = world.with_depot(|| returned::of_folder(&mut Client::connect(&world.socket())?, folder)).unwrap();
    list::by_path(&found).keys().map(|path| String::from_utf8_lossy(path)).collect::<Vec<_>>().join(" ")
}

#[test]
fn a_returned_file_is_sent_months_later_and_after_an_edit() {
    let (_temp, world) = ignoring_world();
    write(&world.workspace(), "results/mine", "1");
    run_job(&world, |job| write(job, "results/last", "job"));
    write(&world.workspace(), "results/last", "edited");

    set_age(&world.path("depot"), UNUSED * 4);
    world.open_depot().sweep(&State::default()).unwrap();
    assert_eq!(entries(&world.path("depot/users/0/jobs")).count(), 0);
    assert_eq!(run_job(&world, |job| assert_eq!(read(job, "results/last"), "edited")), "results/last");
}

#[test]
fn folders_above_and_below_share_what_was_returned_and_a_released_record_counts() {
    let (_temp, world) = ignoring_world();
    run_job(&world, |job| write(job, "sub/new", "1"));
    let home = world.workspace();
    write(&world.path("depot/users/0/returned"), "7-7-0123456789abcdef", format!("{}/old\0", home.display()));
    let rows =
        [("home/w", "old sub sub/new"), ("home/w/sub", "new"), ("home", "w w/old w/sub w/sub/new"), ("home/x", "")];
    for (folder, right) in rows {
        assert_eq!(returned_to(&world, &world.path(folder)), right, "{folder}");
    }
}

#[test]
fn a_job_cannot_have_the_users_own_files_sent() {
    let (_temp, world) = ignoring_world();
    let home = world.workspace();
    run_job(&world, |job| write(job, "deleted", "job"));
    run_job(&world, |job| fs::remove_file(job.join("deleted")).unwrap());
    write(&home, "deleted", "mine");

    // A task of an array appends to a file of lines that is made at home meanwhile. Any other is set aside.
    let array = ArrayRequest { tasks: (1..=1).collect(), max_running: None };
    world.submit(JobSpec { array: Some(array), ..JobSpec::default() });
    let task = world.start();
    for path in ["keys.txt", "keys.json"] {
        write(&task.files.workspace, path, "job\n");
        write(&home, path, "mine\n");
    }
    finish(&world, &task);
    assert_eq!(read(&home, "keys.txt"), "mine\njob\n");
    assert_eq!(run_job(&world, |_| {}), "keys.json.job-3_1");
}

/// Returns three results of 100,000 bytes each, of which `3` is the newest, and then leaves room for one of them.
fn return_more_than_the_quota(world: &World) {
    run_job(world, |job| {
        for number in 1..=3 {
            write(job, &number.to_string(), vec![number; 100_000]);
            set_age(&job.join(number.to_string()), Duration::from_secs(100 - u64::from(number)));
        }
    });
    world.set_quota(260_000);
}

#[test]
fn the_oldest_results_stay_if_the_quota_is_too_small_and_are_named() {
    let (_temp, world) = ignoring_world();
    return_more_than_the_quota(&world);
    assert_eq!(run_job(&world, |_| {}), "3");

    let (_temp, world) = ignoring_world();
    return_more_than_the_quota(&world);
    world.submit(waiting_for(DependencyKind::AfterOk, gpun_core::JobId(1)));
    world.with_depot(|| world.run_sync_agent()).unwrap();
    let attempt = world.start();
    assert_eq!(paths_in(&attempt.files.workspace), "3");
    finish(&world, &attempt);
    for words in ["no room for 2 files", "starts without \"2\"", "`user_gib`"] {
        assert!(world.output().contains(words), "{}", world.output());
    }
    assert_eq!(paths_in(&world.workspace()), ".gitignore 1 2 3");
}

#[test]
fn a_requeued_job_keeps_its_files_that_came_home_and_are_not_sent_again() {
    let (_temp, world) = World::create();
    write(&world.workspace(), ".gitignore", "large");
    write(&world.workspace(), ".gpunignore", "withheld");
    let job = world.submit(JobSpec::default());
    let first = world.start();
    for path in ["withheld", "slurm-9.out"] {
        write(&first.files.workspace, path, "1");
    }
    write(&first.files.workspace, "large", vec![1; 300_000]);
    world.act(Act::Requeue { jobs: JobRef { job, tasks: None, component: None }, hold: false });
    world.end(&first, EndKind::Ordered);
    world.deliver(&first);
    world.with_depot(|| world.pull(&first, PullScope::All)).unwrap();

    // The quota has no room for a second copy of the large file.
    world.set_quota(500_000);
    write(&world.workspace(), "code", "new");
    let second = start_after_requeue(&world, job);
    assert_eq!(paths_in(&second.files.workspace), ".gitignore .gpunignore code large slurm-9.out withheld");
}
