//! Follows a job's files through chosen situations: chains of jobs, a full quota, requeues, lost machines, a lost
//! depot, the collector, and the clients and records of an earlier version.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use gpun_core::{
    Command, JobId,
    command::{Act, EndKind, JobRef},
    dependency::{Condition, Dependency, DependencyKind},
    depot::Undelivered,
    job::{Hold, JobState},
    spec::{ArrayRequest, JobSpec, OpenMode},
};
use gpun_depot::{
    KEPT_FOR,
    attempt::{DepositOutcome, SealedAttempt},
    client::Depot as Client,
    error::DepotError,
    send,
    sync_agent::PullScope,
};
use gpun_proto::pb::{DepotOccasion, depot_ask::Ask};
use prost::Message as _;

use super::world::{World, own_ids, write};
use crate::{
    ClusterLink,
    files::bytes_below,
    jobs::{JobKey, record::JobRecord},
    store::{UNUSED, YOUNG, entries},
};

/// Returns a file's contents, or an empty text if it is missing.
pub(super) fn read(folder: &Path, path: &str) -> String {
    fs::read_to_string(folder.join(path)).unwrap_or_default()
}

/// Ends the job normally, and brings its files home.
pub(super) fn finish(world: &World, attempt: &SealedAttempt) {
    world.end(attempt, EndKind::Exited);
    world.deliver(attempt);
}

/// Runs the next job, which adds a letter to `checkpoints/last.pt`.
fn run_next_epoch(world: &World) {
    world.with_depot(|| world.run_sync_agent()).unwrap();
    let attempt = world.start();
    let workspace = &attempt.files.workspace;
    assert!(!workspace.join("checkpoints/mine.pt").exists());
    let epochs = read(workspace, "checkpoints/last.pt").replace('\0', "");
    write(workspace, "checkpoints/last.pt", format!("\0{epochs}e"));
    world.end(&attempt, EndKind::Exited);
    assert_eq!(world.place(), [], "the next job must wait for the files of this one");
    world.deliver(&attempt);
}

pub(super) fn waiting_for(kind: DependencyKind, job: JobId) -> JobSpec {
    let dependency = Dependency { conditions: vec![Condition::new(kind, job)], ..Dependency::default() };
    JobSpec { dependency: Some(dependency), ..JobSpec::default() }
}

/// A way to make jobs run one after the other.
#[derive(Debug, Clone, Copy)]
enum ChainKind {
    AfterOk,
    Singleton,
    Array,
}

/// Submits three jobs that run one after the other.
fn submit_chain(world: &World, kind: ChainKind) {
    match kind {
        ChainKind::AfterOk => {
            let first = world.submit(JobSpec::default());
            let second = world.submit(waiting_for(DependencyKind::AfterOk, first));
            world.submit(waiting_for(DependencyKind::AfterOk, second));
        }
        ChainKind::Singleton => {
            world.submit(JobSpec::default());
            for _ in 0..2 {
                world.submit(waiting_for(DependencyKind::Singleton, JobId(0)));
            }
        }
        ChainKind::Array => {
            let array = ArrayRequest { tasks: (1..=3).collect(), max_running: Some(1) };
            world.submit(JobSpec { array: Some(array), ..JobSpec::default() });
        }
    }
}

#[test]
fn a_chain_passes_on_what_git_ignores() {
    for chain in [ChainKind::AfterOk, ChainKind::Singleton, ChainKind::Array] {
        let (_temp, world) = World::create();
        write(&world.workspace(), ".gitignore", "checkpoints/");
        write(&world.workspace(), "checkpoints/mine.pt", "not sent");
        submit_chain(&world, chain);
        for _ in 0..3 {
            run_next_epoch(&world);
        }
        assert_eq!(read(&world.workspace(), "checkpoints/last.pt"), "\0eee", "{chain:?}: {}", world.output());
    }
}

#[test]
fn results_of_several_times_the_quota_come_home_and_then_do_not_count() {
    let (_temp, world) = World::create();
    world.set_quota(200_000);
    write(&world.workspace(), "deleted", "1");
    let job = world.submit(JobSpec::default());
    let attempt = world.start();

    // The job writes three times the quota in files that fit, and one file that never will.
    fs::remove_file(attempt.files.workspace.join("deleted")).unwrap();
    for number in 0..6 {
        write(&attempt.files.workspace, &format!("part-{number}"), vec![number; 100_000]);
    }
    write(&attempt.files.workspace, "metrics", "1");
    File::create(attempt.files.workspace.join("cache")).unwrap().set_len(1 << 40).unwrap();
    finish(&world, &attempt);

    // All files but the large one come home. The deletion is postponed while a file is missing.
    assert_eq!(entries(&world.workspace()).count(), 8, "{}", world.output());
    assert!(world.output().contains("it deleted or changed \"deleted\""), "{}", world.output());
    assert!(world.output().contains("\"cache\" (1024.0 GiB) is still on lab: it is larger than your quota"));
    assert!(bytes_below(&world.path("depot")) < 100_000);
    assert!(matches!(world.job(job).undelivered, Some(Undelivered::Kept(why)) if why.contains("user_gib")));

    // The user discards the remaining file, which settles the job.
    world.with_depot(|| Client::connect(&world.socket())?.ask(Ask::Discard(job.0))).unwrap();
    world.deliver(&attempt);
    assert_eq!(world.with_depot(|| attempt.deposit(DepotOccasion::Ended)).unwrap(), DepositOutcome::Complete);
    assert!(world.job(job).is_settled());
    assert!(world.output().contains("its changes to \"deleted\" were discarded"), "{}", world.output());
    assert!(world.output().ends_with("because you discarded them\n"), "{}", world.output());
}

#[test]
fn a_job_whose_files_did_not_all_fit_starts_from_the_whole_ones_before_and_is_told() {
    let (_temp, world) = World::create();
    world.set_quota(200_000);
    write(&world.workspace(), "input", "1");
    write(&world.workspace(), "model", "old");
    write(&world.path("home"), "out", "of an earlier job");
    world.submit(JobSpec::default());
    let first = world.start();

    // The first attempt renames a file, makes another too large for the quota, and is evicted.
    fs::rename(first.files.workspace.join("input"), first.files.workspace.join("done")).unwrap();
    write(&first.files.workspace, "model", vec![1; 300_000]);
    world.with_depot(|| first.deposit(DepotOccasion::Evicted)).unwrap();
    world.end(&first, EndKind::Released);

    let second = world.start();
    assert_eq!(["input", "done", "model"].map(|name| read(&second.files.workspace, name)), ["1", "", "old"]);
    finish(&world, &second);
    let said = "started from the last whole copy of its files, and so without the latest version of \"model\"";
    assert!(world.output().contains(said), "{}", world.output());
    world.with_depot(|| world.pull(&second, PullScope::All)).unwrap();
    assert_eq!(read(&world.workspace(), "job-1.attempt-1/done"), "1");
    assert_eq!(read(&world.path("home/.local/state/gpunion/kept/job-1-output"), "out"), "of an earlier job");
}

#[test]
fn a_path_that_is_too_long_costs_no_other_file_and_can_be_pulled() {
    let (_temp, world) = World::create();
    world.submit(JobSpec::default());
    let attempt = world.start();
    write(&attempt.files.workspace, "metrics", "1");
    let long_folders = format!("{}/", "d".repeat(200)).repeat(17);
    write(&attempt.files.workspace, &format!("{long_folders}deep"), "2");

    finish(&world, &attempt);
    assert_eq!(read(&world.workspace(), "metrics"), "1");
    assert!(world.output().contains("its path is too long"), "{}", world.output());

    world.with_depot(|| world.pull(&attempt, PullScope::All)).unwrap();
    let folder = entries(&world.workspace().join("job-1.gpun-long-paths")).next().unwrap();
    assert_eq!(read(&folder, "deep"), "2");
}

#[test]
fn the_files_of_a_checkpoint_come_home_and_those_of_the_lost_machine_can_be_pulled() {
    let (_temp, world) = World::create();
    let job = world.submit(JobSpec { requeue: Some(false), ..JobSpec::default() });
    let attempt = world.start();
    write(&attempt.files.workspace, "e1.pt", "1");
    world.with_depot(|| attempt.deposit(DepotOccasion::Checkpoint)).unwrap();
    write(&attempt.files.workspace, "e2.pt", "2");

    // The node is lost with a file that is newer than the checkpoint.
    world.apply(Command::NodeLost { node: world.job(job).run.unwrap().allocs[0].node });
    world.with_depot(|| world.run_sync_agent()).unwrap();
    assert_eq!((world.job(job).state, world.job(job).is_settled()), (JobState::NodeFail, true));
    assert_eq!(read(&world.workspace(), "e1.pt"), "1");
    assert!(world.output().contains("the last files of attempt 1 are still on lab"), "{}", world.output());

    // When the machine returns, it may deposit that file, and no other machine may.
    let denied = world.with_depot_for(Some("another"), || attempt.deposit(DepotOccasion::Rescued));
    assert!(matches!(denied, Err(DepotError::Denied(_))), "{denied:?}");
    world.with_depot_for(Some("lab"), || attempt.deposit(DepotOccasion::Rescued)).unwrap();
    world.with_depot(|| world.pull(&attempt, PullScope::All)).unwrap();
    assert_eq!(entries(&world.workspace().join("job-1.attempt-1")).count(), 1);
    assert_eq!(read(&world.workspace(), "job-1.attempt-1/e2.pt"), "2");
}

#[test]
fn what_was_pulled_from_a_lost_run_is_kept_apart_from_the_results() {
    let (_temp, world) = World::create();
    let job = world.submit(JobSpec::default());
    let lost = world.start();
    write(&lost.files.workspace, "e9.pt", "9");
    write(&lost.files.workspace, "last.pt", "9");
    world.with_depot(|| world.pull(&lost, PullScope::Results)).unwrap();

    // The job resumes from a checkpoint that is older than the pulled files.
    world.end(&lost, EndKind::Lost);
    world.place();
    let resumed = world.attempt(job, 2);
    world.with_depot(|| resumed.resume(vec![0, 0])).unwrap();
    world.report_launch(&resumed);
    write(&resumed.files.workspace, "last.pt", "1");
    // This file is withheld, so deletions of the job's wait.
    write(&resumed.files.home, "best.pt", "1");
    finish(&world, &resumed);

    assert_eq!(read(&world.workspace(), "last.pt"), "1");
    assert!(!world.output().contains("it deleted"), "{}", world.output());
    assert!(!world.workspace().join("e9.pt").exists());
    let kept = world.path("home/.local/state/gpunion/kept/job-1");
    assert_eq!([read(&kept, "e9.pt"), read(&kept, "last.pt")], ["9", "9"]);
    assert!(world.output().contains("are kept for"), "{}", world.output());
}

#[test]
fn results_that_a_restart_may_have_torn_wait_for_a_pull() {
    let (_temp, world) = World::create();
    let job = world.submit(JobSpec::default());
    let attempt = world.start();
    write(&attempt.files.workspace, "model", "torn");
    world.end(&attempt, EndKind::Exited);

    // The node has restarted before the files were synced to its disk.
    world.with_depot(|| {
        attempt.deposit(DepotOccasion::EndedUnsynced).unwrap();
        world.run_sync_agent().unwrap();
    });
    assert!(!world.job(job).is_settled() && world.output().contains("lab restarted"), "{}", world.output());

    world.with_depot(|| world.pull(&attempt, PullScope::Results)).unwrap();
    assert!(world.job(job).is_settled() && world.workspace().join("model").exists());
}

#[test]
fn a_lost_depot_costs_no_work_that_a_node_or_the_home_still_has() {
    let (_temp, world) = World::create();
    write(&world.workspace(), "raw", "data");
    let running = world.submit(JobSpec::default());
    let attempt = world.start();
    fs::rename(attempt.files.workspace.join("raw"), attempt.files.workspace.join("moved")).unwrap();
    fs::write(&attempt.files.streams[0], "output\n").unwrap();
    let waiting = world.submit(JobSpec::default());
    fs::remove_dir_all(world.path("depot")).unwrap();

    // The folder is unchanged, so the waiting job gets it again.
    world.place();
    let second = world.attempt(waiting, 1);
    start_with_help_of_sync_agent(&world, &second);
    assert_eq!(read(&second.files.workspace, "raw"), "data");

    // The depot is lost again. The results of the first job still come home from its node.
    let changed = world.submit(JobSpec::default());
    fs::remove_dir_all(world.path("depot")).unwrap();
    world.end(&attempt, EndKind::Exited);
    world.with_depot(|| world.run_sync_agent()).unwrap();
    assert!(world.job(running).is_returning(), "an empty depot does not count as delivered");
    world.deliver(&attempt);
    assert_eq!([read(&world.workspace(), "moved"), read(&world.workspace(), "raw")], ["data", ""]);
    assert!(world.output().starts_with("output\n") && world.job(running).is_settled());

    // Those results have changed the folder since the third job was submitted. So that job is held, and gets the new
    // files when its user releases it.
    world.place();
    let third = world.attempt(changed, 1);
    world.with_depot(|| {
        if third.start(own_ids()).is_err() {
            world.run_sync_agent().unwrap();
        }
    });
    world.end(&third, EndKind::Ordered);
    world.with_depot(|| third.deposit(DepotOccasion::NotStarted)).unwrap();
    let held = world.job(changed);
    assert!(held.hold == Hold::User && held.reason_text.unwrap().contains("has changed since the job was submitted"));
    world.act(Act::Release(JobRef { job: changed, tasks: None, component: None }));
    world.with_depot(|| world.run_sync_agent()).unwrap();
    assert_eq!(read(&world.start().files.workspace, "moved"), "data");
}

#[test]
fn output_that_a_lost_depot_appends_again_is_announced() {
    let (_temp, world) = World::create();
    world.submit(JobSpec { open_mode: Some(OpenMode::Append), ..JobSpec::default() });
    let attempt = world.start();
    print_and_deliver(&world, &attempt, "output\n");
    fs::remove_dir_all(world.path("depot")).unwrap();
    finish(&world, &attempt);
    assert!(world.output().starts_with("output\noutput\n") && world.output().contains("was appended again"));
}

/// Appends `text` to the job's output, and brings it home.
pub(super) fn print_and_deliver(world: &World, attempt: &SealedAttempt, text: &str) {
    let stream = &attempt.files.streams[0];
    fs::write(stream, fs::read_to_string(stream).unwrap_or_default() + text).unwrap();
    world.with_depot(|| {
        attempt.open_output().unwrap().send().unwrap();
        world.run_sync_agent().unwrap();
    });
}

#[test]
fn output_is_appended_to_whatever_was_done_to_its_file() {
    // Each row has the file's contents after `one ` was delivered, or `None` if it was deleted. Then follow its
    // contents at the end, and whether the user is told that earlier output is missing.
    let rows = [
        (Some("one "), "one two two ", false),
        (Some("one mine"), "one minetwo two ", false),
        (Some("mine one "), "mine one two two ", false),
        (Some("o"), "otwo two ", true),
        (None, "two two ", true),
    ];
    for (changed, expected, is_told) in rows {
        let (_temp, world) = World::create();
        world.submit(JobSpec::default());
        let attempt = world.start();
        print_and_deliver(&world, &attempt, "one ");
        match changed {
            Some(text) => write(&world.path("home"), "out", text),
            None => fs::remove_file(world.path("home/out")).unwrap(),
        }
        print_and_deliver(&world, &attempt, "two ");
        print_and_deliver(&world, &attempt, "two ");
        finish(&world, &attempt);
        assert_eq!(world.output().split("gpun: ").next(), Some(expected));
        assert_eq!(world.output().contains("earlier output is missing"), is_told, "{}", world.output());
    }
}

#[test]
fn a_requeued_job_gets_the_changes_at_home_and_keeps_its_own_files() {
    let (_temp, world) = World::create();
    let home = world.workspace();
    for (path, text) in [(".gpunignore", "state"), ("code", "wrong"), ("both", "old"), ("unused", "1")] {
        write(&home, path, text);
    }

    // The first attempt writes some files, and is requeued.
    let job = world.submit(JobSpec::default());
    let first = world.start();
    for (path, text) in [("state", "epoch 1"), ("backup", "wrong"), ("both", "job")] {
        write(&first.files.workspace, path, text);
    }
    world.act(Act::Requeue { jobs: JobRef { job, tasks: None, component: None }, hold: false });
    world.end(&first, EndKind::Ordered);
    world.deliver(&first);

    // The user changes the folder at home meanwhile.
    for (path, text) in [("code", "right"), ("both", "mine"), ("lib/new", "2")] {
        write(&home, path, text);
    }
    fs::remove_file(home.join("unused")).unwrap();

    // The second attempt gets these changes and is lost. The third must still have them.
    let second = start_after_requeue(&world, job);
    world.end(&second, EndKind::Lost);
    world.with_depot(|| second.deposit(DepotOccasion::Rescued)).unwrap();
    // The new versions also outlast the collector.
    set_age(&world.path("depot"), UNUSED + YOUNG);
    world.open_depot().sweep(&world.state()).unwrap();
    let third = world.start();
    let paths = ["code", "lib/new", "unused", "backup", "both", "state"];
    assert_eq!(paths.map(|path| read(&third.files.workspace, path)), ["right", "2", "", "wrong", "job", "epoch 1"]);

    finish(&world, &third);
    assert_eq!(paths.map(|path| read(&home, path)), ["right", "2", "", "wrong", "mine", ""]);
    for words in ["got the changes made here to \"code\" and 2 more", "did not get the changes made here to \"both\""] {
        assert!(world.output().contains(words), "{}", world.output());
    }
}

#[test]
fn a_requeued_job_gets_what_was_done_to_its_pulled_files() {
    let (_temp, world) = World::create();
    let home = world.workspace();
    for (path, text) in [(".gitignore", "out"), ("reverted", "old"), ("both", "old")] {
        write(&home, path, text);
    }
    let job = world.submit(JobSpec::default());
    let first = world.start();
    let paths = ["out/bad", "out/good", "out/edited", "reverted", ".env", "both"];
    for path in paths {
        write(&first.files.workspace, path, "job");
    }
    write(&home, "both", "mine");
    world.act(Act::Requeue { jobs: JobRef { job, tasks: None, component: None }, hold: false });
    world.end(&first, EndKind::Ordered);
    world.deliver(&first);

    // The user pulls the job's files, and then deletes, edits and reverts some of them.
    world.with_depot(|| world.pull(&first, PullScope::Results)).unwrap();
    fs::remove_file(home.join("out/bad")).unwrap();
    write(&home, "out/edited", "new");
    write(&home, "reverted", "old");

    let second = start_after_requeue(&world, job);
    assert_eq!(paths.map(|path| read(&second.files.workspace, path)), ["", "job", "new", "old", "job", "job"]);
    finish(&world, &second);
    assert_eq!(paths.map(|path| read(&home, path)), ["", "job", "new", "old", "job", "mine"]);
}

/// Fetches the files of an attempt that can start only after the sync agent has sent the user's folder.
fn start_with_help_of_sync_agent(world: &World, attempt: &SealedAttempt) {
    world.with_depot(|| {
        assert!(matches!(attempt.start(own_ids()), Err(DepotError::Unavailable(_))));
        world.run_sync_agent().unwrap();
        attempt.start(own_ids()).unwrap();
    });
}

/// Places and starts the next attempt of a requeued job.
pub(super) fn start_after_requeue(world: &World, job: JobId) -> SealedAttempt {
    world.place();
    let attempt = world.attempt(job, world.job(job).attempt.0);
    start_with_help_of_sync_agent(world, &attempt);
    world.report_launch(&attempt);
    attempt
}

/// Sets the modification time of `top` and of everything below it to `age` ago.
pub(super) fn set_age(top: &Path, age: Duration) {
    for path in entries(top) {
        set_age(&path, age);
    }
    File::open(top).unwrap().set_modified(SystemTime::now() - age).unwrap();
}

/// Makes everything in the depot `age` old, and runs the collector with a state that knows no job.
///
/// Returns whether each of the two jobs' `folders` still exists, and whether the user has any file left.
fn sweep_at_age(world: &World, folders: &[PathBuf; 2], age: Duration) -> [bool; 3] {
    set_age(&world.path("depot"), age);
    world.open_depot().sweep(&gpun_core::State::default()).unwrap();
    [folders[0].exists(), folders[1].exists(), entries(&world.path("depot/users/0/files")).count() > 0]
}

#[test]
fn the_collector_keeps_what_is_nowhere_else_for_fourteen_days() {
    let (_temp, world) = World::create();
    write(&world.workspace(), ".gpunignore", "scratch");

    // The file of the first job is ignored, so it is only in the depot. That of the second comes home.
    let mut attempts = Vec::new();
    for name in ["scratch", "result"] {
        world.submit(JobSpec::default());
        let attempt = world.start();
        write(&attempt.files.workspace, name, name);
        finish(&world, &attempt);
        attempts.push(attempt);
    }
    let folders = [1, 2].map(|id| JobKey::of(&world.job(JobId(id))).folder(&world.open_depot().store));
    assert_eq!(sweep_at_age(&world, &folders, YOUNG / 2), [true, true, true]);
    assert_eq!(sweep_at_age(&world, &folders, KEPT_FOR - YOUNG), [true, false, true]);

    // The file can still be pulled, although the state has forgotten the job by then. The test copies the job's folder
    // before the pull that fetches the file.
    let log = fs::read(world.path("log")).unwrap();
    fs::write(world.path("log"), "").unwrap();
    world.with_depot(|| world.pull(&attempts[0], PullScope::Results)).unwrap();
    let copy = tempfile::tempdir_in(&world.folder).unwrap();
    assert!(std::process::Command::new("cp").arg("-a").arg(&folders[0]).arg(copy.path()).status().unwrap().success());
    world.with_depot(|| world.pull(&attempts[0], PullScope::All)).unwrap();
    assert_eq!(read(&world.workspace(), "scratch"), "scratch");
    fs::write(world.path("log"), log).unwrap();

    // With that copy restored, the job is as if the file had never been pulled. It is removed after the fourteen days.
    fs::remove_dir_all(&folders[0]).unwrap();
    fs::rename(entries(copy.path()).next().unwrap(), &folders[0]).unwrap();
    assert_eq!(sweep_at_age(&world, &folders, KEPT_FOR + YOUNG), [false, false, true]);
    assert_eq!(sweep_at_age(&world, &folders, UNUSED + YOUNG), [false, false, false]);
}

#[test]
fn a_full_quota_takes_the_copies_of_ended_jobs_and_not_those_of_waiting_ones() {
    let (_temp, world) = World::create();
    write(&world.workspace(), "input", vec![1; 300_000]);
    world.submit(JobSpec::default());
    let attempt = world.start();
    write(&world.workspace(), "input", vec![2; 100_000]);
    world.submit(JobSpec::default());
    write(&attempt.files.workspace, "result", vec![3; 300_000]);

    // The result fits only if the depot removes the first job's input.
    world.set_quota(600_000);
    set_age(&world.path("depot"), Duration::from_secs(60));
    finish(&world, &attempt);
    assert!(world.workspace().join("result").exists(), "{}", world.output());
    assert_eq!(fs::read(world.start().files.workspace.join("input")).unwrap(), vec![2; 100_000]);
}

#[test]
fn the_results_in_a_record_of_version_20_come_home() {
    let (_temp, world) = World::create();
    write(&world.workspace(), "input", "old");
    let job = world.submit(JobSpec::default());
    let attempt = world.start();
    write(&attempt.files.workspace, "result", "new");
    world.end(&attempt, EndKind::Exited);
    world.with_depot_for(Some("lab"), || attempt.deposit(DepotOccasion::Ended)).unwrap();

    let note = JobKey::of(&world.job(job)).folder(&world.open_depot().store).join("note");
    let results = JobRecord::decode(&*fs::read(&note).unwrap()).unwrap().snapshot.unwrap().results;
    // This record names attempt 1, two streams without files at home, and the list of results.
    fs::write(note, [&b"\x08\x01\x12\x00\x12\x00\x1a\x20"[..], &results].concat()).unwrap();
    world.with_depot(|| world.run_sync_agent()).unwrap();
    assert_eq!([read(&world.workspace(), "input"), read(&world.workspace(), "result")], ["old", "new"]);
    assert!(world.state().job(job).unwrap().is_settled());
}

#[test]
fn an_image_that_a_job_uses_needs_no_room_for_a_second_copy() {
    let (_temp, world) = World::create();
    world.set_quota(1 << 20);
    let send_image = |name: &str, byte: u8| {
        let image = world.path(name);
        fs::write(&image, vec![byte; 600 << 10]).unwrap();
        let found = gpun_depot::walk::walk(&image, gpun_depot::walk::ListingPurpose::Whole).unwrap();
        world.with_depot(|| send::for_user(&mut Client::connect(&world.socket())?, &image, found, &mut |_, _| {}))
    };
    world.submit_with_image(JobSpec::default(), send_image("used.tar", 1).unwrap(), 600 << 10);
    send_image("same.tar", 1).unwrap();
    assert!(send_image("other.tar", 2).unwrap_err().to_string().contains("user_gib"));
}
