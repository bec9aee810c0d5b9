//! Follows the files of a job that keeps running: its periodic snapshots, and the changes that its user pushes.
//!
//! The test's own process acts as the job, so a file that the test holds open is one that the job is writing.

use std::{
    fs::{self, File},
    io::Write,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use gpun_core::{
    Command, Digest, JobId, MemoryMib, TimeLimit, TimeMs,
    checkpoint::Checkpoint,
    command::{EndKind, JobEvent},
    moves::Course,
    node::Inventory,
    partition::Partition,
    settings::Settings,
    spec::JobSpec,
};
use gpun_depot::{
    attempt::{DepositOutcome, SealedAttempt},
    client::Depot as Client,
    error::DepotError,
    merge,
    sync_agent::PullScope,
};
use gpun_proto::pb::{DepotJobStatuses, DepotOccasion, DepotPushReport, depot_ask::Ask};

use super::world::{World, own_ids, write};
use crate::{ClusterLink, jobs::JobKey, store::entries};

/// Creates a cluster whose node is lent, and whose partition has this interval.
pub(super) fn lent_world(workspace_every_s: Option<u64>) -> (tempfile::TempDir, World) {
    let (temp, world) = World::create();
    let inventory = Inventory::clone(&world.state().node_named("lab").unwrap().inventory);
    let inventory = Inventory {
        runs_projects: true,
        saves_trainings: true,
        resumes_trainings: true,
        lab: Some("vision".to_owned()),
        ..inventory
    };
    world.apply(Command::RegisterNode { name: "lab".to_owned(), inventory: Box::new(inventory) });
    let settings = Settings { def_mem_per_cpu: Some(MemoryMib(1)), ..Settings::default() };
    let partitions = vec![Partition { workspace_every_s, ..Partition::all_nodes("all") }];
    world.apply(Command::Configure { settings: Box::new(settings), partitions });
    (temp, world)
}

pub(super) fn own_process() -> Vec<i32> {
    vec![std::process::id() as i32]
}

/// Lets the node send a periodic snapshot, and the sync agent do what follows from it.
fn round(world: &World, attempt: &SealedAttempt) -> DepositOutcome {
    let outcome = world.with_depot(|| attempt.deposit_round(&own_process)).unwrap();
    world.with_depot(|| world.run_sync_agent()).unwrap();
    outcome
}

fn finish(world: &World, attempt: &SealedAttempt) {
    world.end(attempt, EndKind::Exited);
    world.deliver(attempt);
}

/// Describes the files directly in a folder as `NAME=TEXT`, sorted by name.
fn files(folder: &Path) -> String {
    let mut words = Vec::new();
    for path in entries(folder).filter(|path| path.is_file()) {
        words.push(format!("{}={}", path.file_name().unwrap().display(), fs::read_to_string(&path).unwrap()));
    }
    words.sort();
    words.join(" ")
}

/// Begins to write a file of the job anew, and returns it open.
fn begin_writing(attempt: &SealedAttempt, name: &str, text: &str) -> File {
    let mut file = File::create(attempt.files.workspace.join(name)).unwrap();
    file.write_all(text.as_bytes()).unwrap();
    file
}

/// Returns what `gpun workspace list` says of the job.
fn status(world: &World, job: JobId) -> String {
    let statuses: Result<DepotJobStatuses, DepotError> =
        world.with_depot(|| Client::connect(&world.socket())?.call(Ask::Jobs(job.to_string())));
    statuses.unwrap().jobs[0].lines.join("\n")
}

fn kept_folder(world: &World) -> PathBuf {
    world.path("home/.local/state/gpunion/kept")
}

#[test]
fn a_round_brings_home_what_is_whole_and_what_only_grows() {
    let (_temp, world) = lent_world(Some(60));
    write(&world.workspace(), "config", "mine");
    let job = world.submit(JobSpec::default());
    let attempt = world.start();
    let workspace = &attempt.files.workspace;
    assert_eq!(status(&world, job), "its files are sent home every 60 s; no whole copy has been sent yet");
    for (name, text) in [("config", "job"), ("e1", "1"), ("last", "1")] {
        write(workspace, name, text);
    }
    let mut log = begin_writing(&attempt, "train.log", "a");
    round(&world, &attempt);
    assert_eq!(files(&world.workspace()), "config=job e1=1 last=1 train.log=a");

    // The job has deleted its old checkpoint, and is in the middle of writing two.
    fs::remove_file(workspace.join("e1")).unwrap();
    let unfinished = [begin_writing(&attempt, "e2", "2"), begin_writing(&attempt, "last", "2")];
    log.write_all(b"b").unwrap();
    round(&world, &attempt);
    assert_eq!(files(&world.workspace()), "config=job e1=1 last=1 train.log=ab");
    let said = status(&world, job);
    assert!(said.contains("that last succeeded") && said.contains("writing \"e2\" and 1 more file"), "{said}");

    drop(unfinished);
    round(&world, &attempt);
    assert_eq!(files(&world.workspace()), "config=job e2=2 last=2 train.log=ab");

    // Only the user's own file has a copy, and not each version that the job has written.
    let copies: Vec<String> = entries(&kept_folder(&world)).map(|folder| files(&folder)).collect();
    assert_eq!(copies, ["config=mine"]);
    finish(&world, &attempt);
    assert!(!world.output().contains("did not come home"), "{}", world.output());
}

#[test]
fn a_job_that_loses_its_machine_starts_from_the_last_whole_files() {
    let (_temp, world) = lent_world(None);
    let job = world.submit(JobSpec { time_limit: Some(TimeLimit::Seconds(600)), ..JobSpec::default() });
    let lost = world.start();
    assert!(status(&world, job).starts_with("its files are sent to the depot every 5 min"), "{}", status(&world, job));
    for epoch in ["1", "2"] {
        write(&lost.files.workspace, "last", epoch);
        write(&lost.files.home, "state", epoch);
        round(&world, &lost);
    }
    write(&lost.files.workspace, "last", "torn");
    assert_eq!(files(&world.workspace()), "", "these files come home only at the end");

    world.end(&lost, EndKind::Lost);
    world.with_depot(|| lost.deposit(DepotOccasion::Rescued)).unwrap();
    let next = world.start();
    assert_eq!([files(&next.files.workspace), files(&next.files.home)], ["last=2", "state=2"]);

    // The files of the round before can be pulled, in case the latest are of no use.
    finish(&world, &next);
    assert!(world.output().contains("attempt 2 started with the files that lab had last sent"), "{}", world.output());
    world.with_depot(|| world.pull(&next, PullScope::All)).unwrap();
    assert_eq!(files(&world.workspace()), "last=2");
    assert_eq!(files(&world.workspace().join("job-1.previous-round")), "last=1");
}

#[test]
fn a_new_start_destroys_no_result() {
    let (_temp, world) = lent_world(Some(60));
    world.submit(JobSpec::default());
    let mut attempt = world.start();
    for name in ["best", "deleted", "train.log", "untouched"] {
        write(&attempt.files.workspace, name, "good");
    }
    write(&attempt.files.home, "state", "good");
    write(&attempt.files.home, ".history", "1");
    round(&world, &attempt);
    world.end(&attempt, EndKind::Lost);
    world.with_depot(|| attempt.deposit(DepotOccasion::Rescued)).unwrap();

    attempt = world.start();
    write(&attempt.files.workspace, "best", "bad");
    write(&attempt.files.workspace, "train.log", "good, more");
    fs::remove_file(attempt.files.workspace.join("deleted")).unwrap();
    write(&attempt.files.home, "state", "bad");
    write(&attempt.files.home, ".history", "2");
    round(&world, &attempt);
    world.end(&attempt, EndKind::Lost);
    world.with_depot(|| attempt.deposit(DepotOccasion::Rescued)).unwrap();

    attempt = world.start();
    write(&attempt.files.workspace, "best", "worse");
    round(&world, &attempt);
    finish(&world, &attempt);

    assert_eq!(files(&world.workspace()), "best=worse train.log=good, more untouched=good");
    let line = "an earlier version of \"best\" (4 bytes) did not come home: the job changed or deleted it";
    assert!(world.output().contains(line), "{}", world.output());
    world.with_depot(|| world.pull(&attempt, PullScope::All)).unwrap();
    let kept = world.workspace().join("job-1.attempt-1-replaced");
    assert_eq!([files(&kept), files(&kept.join("job-1.home"))], ["best=good deleted=good", "state=good"]);
    assert_eq!(files(&world.workspace().join("job-1.attempt-2-replaced")), "best=bad");
}

#[test]
fn replaced_results_give_way_beyond_ten_runs_and_for_room() {
    for (quota_mib, runs, why) in [(100, 12, "those of the 10 longest runs"), (4, 4, "it was short of room")] {
        let (_temp, world) = lent_world(Some(60));
        world.set_quota(quota_mib << 20);
        world.submit(JobSpec::default());
        for run in 1..=runs {
            let attempt = world.start();
            write(&attempt.files.workspace, "best", vec![run; 1 << 20]);
            if run == runs {
                finish(&world, &attempt);
            } else {
                world.end(&attempt, EndKind::Released);
                world.with_depot(|| attempt.deposit(DepotOccasion::Evicted)).unwrap();
            }
        }
        assert_eq!(fs::read(world.workspace().join("best")).unwrap()[0], runs);
        assert!(world.output().contains(why), "{}", world.output());
    }
}

#[test]
fn a_file_of_the_user_has_a_copy_before_it_becomes_the_jobs() {
    let (_temp, world) = lent_world(Some(60));
    write(&world.workspace(), "list.txt", "mine\n");
    world.submit(JobSpec::default());
    let attempt = world.start();
    let workspace = &attempt.files.workspace;
    write(&world.workspace(), "same", "mine");
    write(workspace, "same", "mine");
    write(workspace, "list.txt", "mine\njob\n");
    round(&world, &attempt);

    // The deletion is not put off for the file that stays in the job's home.
    write(workspace, "list.txt", "other\n");
    fs::remove_file(workspace.join("same")).unwrap();
    write(&attempt.files.home, "withheld", "1");
    round(&world, &attempt);
    assert_eq!(files(&world.workspace()), "list.txt=other\n");
    let copies: Vec<String> = entries(&kept_folder(&world)).map(|folder| files(&folder)).collect();
    assert_eq!(copies, ["list.txt=mine\n same=mine"]);
}

#[test]
fn a_pull_does_not_make_a_half_written_file_the_one_to_start_from() {
    let (_temp, world) = lent_world(None);
    world.submit(JobSpec { time_limit: Some(TimeLimit::Seconds(600)), ..JobSpec::default() });
    let lost = world.start();
    write(&lost.files.workspace, "last", "whole");
    round(&world, &lost);
    let _unfinished = begin_writing(&lost, "last", "wh");
    world.with_depot(|| world.pull(&lost, PullScope::Results)).unwrap();
    assert_eq!(files(&world.workspace()), "last=wh");
    world.end(&lost, EndKind::Lost);
    world.with_depot(|| lost.deposit(DepotOccasion::Rescued)).unwrap();
    assert_eq!(files(&world.start().files.workspace), "last=whole");
}

#[test]
fn the_files_of_a_round_outlast_a_return_to_an_older_checkpoint() {
    for every_s in [None, Some(60)] {
        let (_temp, world) = lent_world(every_s);
        let job = world.submit(JobSpec { time_limit: Some(TimeLimit::Seconds(600)), ..JobSpec::default() });
        let lost = world.start();
        write(&lost.files.workspace, "last", "9");
        write(&lost.files.workspace, "part", "9");
        round(&world, &lost);
        world.end(&lost, EndKind::Lost);
        world.with_depot(|| lost.deposit(DepotOccasion::Rescued)).unwrap();

        world.place();
        let next = world.attempt(job, 2);
        world.with_depot(|| next.resume(vec![0, 0])).unwrap();
        world.report_launch(&next);
        write(&next.files.workspace, "last", "1");
        round(&world, &next);
        finish(&world, &next);
        assert_eq!(files(&world.workspace()), "last=1");
        let folder = if every_s.is_some() {
            kept_folder(&world).join("job-1")
        } else {
            assert!(world.output().contains("the checkpoint that the job went back to"), "{}", world.output());
            world.with_depot(|| world.pull(&next, PullScope::All)).unwrap();
            world.workspace().join("job-1.attempt-1-round")
        };
        assert_eq!(files(&folder), "last=9 part=9");
    }
}

pub(super) fn checkpoint() -> Checkpoint {
    Checkpoint {
        manifest: Digest([7; 32]),
        at: TimeMs(5),
        ran_s: 0,
        bytes: 1,
        node: None,
        failed: 0,
        steps: Vec::new(),
        kept: Vec::new(),
        before: None,
        processor: Vec::new(),
        gpus: None,
        took_ms: None,
        is_outdated: false,
    }
}

#[test]
fn a_job_that_saves_itself_does_not_go_back_to_an_old_checkpoint() {
    // The partition's interval, whether the job may be requeued, and what it writes after its only checkpoint.
    let rows = [
        (None, true, "last.npy", Course::StartsAgain),
        (Some(60), true, "last.npy", Course::StartsAgain),
        (None, true, "train.log", Course::GoesBack),
        (None, false, "last.npy", Course::GoesBack),
    ];
    for (every_s, may_requeue, name, course) in rows {
        let (_temp, world) = lent_world(every_s);
        let time_limit = Some(TimeLimit::Seconds(600));
        let job = world.submit(JobSpec { time_limit, requeue: Some(may_requeue), ..JobSpec::default() });
        let lost = world.start();
        world.report(&lost, JobEvent::Saved(checkpoint()));
        write(&lost.files.workspace, name, "106");
        round(&world, &lost);
        assert!(world.job(job).checkpoint.is_some(), "`gpun restore` can still choose it");
        world.end(&lost, EndKind::Lost);

        let moved = world.job(job).moved.unwrap();
        assert_eq!(moved.course, course, "{every_s:?} {may_requeue} {name}");
        if course == Course::StartsAgain {
            assert_eq!(moved.outcome(""), "starts again");
            world.with_depot(|| lost.deposit(DepotOccasion::Rescued)).unwrap();
            assert_eq!(files(&world.start().files.workspace), "last.npy=106");
        }
    }
}

#[test]
fn results_that_are_missing_at_home_come_again_with_a_pull_and_at_the_end() {
    let (_temp, world) = lent_world(Some(60));
    let home = world.workspace();
    write(&home, "sent", "mine");
    world.submit(JobSpec::default());
    let attempt = world.start();
    write(&attempt.files.workspace, "e1", "1");
    write(&attempt.files.workspace, "ck/e2", "2");
    round(&world, &attempt);

    // A file that the job has only been sent stays deleted.
    for name in ["e1", "sent"] {
        fs::remove_file(home.join(name)).unwrap();
    }
    let report = world.with_depot(|| world.pull(&attempt, PullScope::Results)).unwrap();
    assert_eq!((report.files, files(&home).as_str()), (1, "e1=1"));

    fs::remove_dir_all(home.join("ck")).unwrap();
    finish(&world, &attempt);
    assert_eq!([files(&home), files(&home.join("ck"))], ["e1=1", "e2=2"]);
    assert!(world.output().contains("\"ck/e2\" was missing here"), "{}", world.output());
}

#[test]
fn a_renamed_folder_is_reported_and_costs_no_result() {
    let (_temp, world) = lent_world(Some(60));
    let job = world.submit(JobSpec::default());
    let attempt = world.start();
    write(&attempt.files.workspace, "e1", "1");
    round(&world, &attempt);
    fs::rename(world.workspace(), world.path("home/renamed")).unwrap();
    write(&attempt.files.workspace, "e2", "2");
    round(&world, &attempt);
    let said = status(&world, job);
    assert!(said.contains("is missing; move it back") && !said.contains("sent home"), "{said}");
    let refusal = push(&world, &attempt, false).unwrap_err().to_string();
    assert!(refusal.contains("is missing; move it back"), "{refusal}");

    fs::create_dir(world.workspace()).unwrap();
    finish(&world, &attempt);
    assert_eq!(files(&world.workspace()), "e1=1 e2=2");
}

#[test]
fn a_pull_between_rounds_keeps_no_copy_and_one_last_line_names_all_copies() {
    let (_temp, world) = lent_world(Some(60));
    write(&world.workspace(), "config", "mine");
    world.submit(JobSpec::default());
    let attempt = world.start();
    let workspace = &attempt.files.workspace;
    write(workspace, "config", "job");
    write(workspace, "last", "1");
    round(&world, &attempt);
    write(workspace, "last", "2");
    world.with_depot(|| world.pull(&attempt, PullScope::Results)).unwrap();
    write(workspace, "last", "3");
    round(&world, &attempt);
    write(workspace, "last", "4");
    finish(&world, &attempt);

    let copies = ["job-1", "job-1.2", "job-1.3"].map(|name| files(&kept_folder(&world).join(name)));
    assert_eq!(copies, ["config=mine", "last=3", ""]);
    let output = world.output();
    assert!(output.matches("are kept for").count() == 1 && output.contains("job-1.2"), "{output}");
}

#[test]
fn a_full_disk_takes_the_files_that_a_round_has_replaced() {
    let (_temp, world) = lent_world(Some(60));
    world.submit(JobSpec::default());
    let attempt = world.start();
    for version in 0..2 {
        write(&attempt.files.workspace, "last", vec![version; 1 << 20]);
        assert_eq!(round(&world, &attempt), DepositOutcome::Complete);
    }
    let depot = world.open_depot();
    let used = || depot.usage(Some(0)).unwrap().users[0].bytes >> 20;
    let before = used();
    // They are no cache, so `gpun workspace free` leaves them.
    depot.remove_caches(None);
    assert_eq!(used(), before);
    depot.make_disk_room(crate::disk::account::Demand::Parts(u64::MAX)).unwrap();
    assert_eq!(used(), before - 1);
    finish(&world, &attempt);
    assert_eq!(fs::read(world.workspace().join("last")).unwrap()[0], 1);
}

#[test]
fn a_round_without_room_keeps_the_earlier_version_and_leaves_the_reserve_to_the_results() {
    let (_temp, world) = lent_world(Some(60));
    world.set_quota(4 << 20);
    let job = world.submit(JobSpec::default());
    let attempt = world.start();
    let at_home = world.workspace().join("last");

    // Three versions do not fit beside the reserve, so the oldest makes room.
    for version in 0..4 {
        write(&attempt.files.workspace, "last", vec![version; 1200 << 10]);
        assert_eq!(round(&world, &attempt), DepositOutcome::Complete);
        assert_eq!(fs::read(&at_home).unwrap()[0], version);
    }
    write(&attempt.files.workspace, "last", vec![9; 2400 << 10]);
    assert_eq!(round(&world, &attempt), DepositOutcome::Partial);
    assert_eq!(fs::read(&at_home).unwrap()[0], 3);
    assert!(status(&world, job).contains("the depot has no room"), "{}", status(&world, job));
    finish(&world, &attempt);
    assert_eq!(fs::read(&at_home).unwrap()[0], 9);
}

#[test]
fn a_round_that_finds_nothing_changed_writes_nothing_in_the_depot() {
    let (_temp, world) = lent_world(Some(60));
    let job = world.submit(JobSpec::default());
    let attempt = world.start();
    write(&attempt.files.workspace, "last", "1");
    let record = JobKey::of(&world.job(job)).folder(&world.open_depot().store).join("note");

    // A file counts as unchanged only once it has settled. The link keeps the record's inode from being used again.
    let link = world.path("record");
    let begun = Instant::now();
    loop {
        fs::hard_link(&record, &link).unwrap();
        assert_eq!(round(&world, &attempt), DepositOutcome::Complete);
        if fs::metadata(&link).unwrap().nlink() == 2 {
            break;
        }
        fs::remove_file(&link).unwrap();
        assert!(begun.elapsed() < Duration::from_secs(120), "every round has replaced the record");
        thread::sleep(Duration::from_millis(200));
    }
    write(&attempt.files.workspace, "last", "2");
    round(&world, &attempt);
    assert_eq!(files(&world.workspace()), "last=2");
}

#[test]
fn the_folders_made_for_mounts_are_no_results() {
    let (_temp, world) = lent_world(Some(60));
    fs::create_dir(world.workspace().join("sent")).unwrap();
    world.submit(JobSpec::default());
    let attempt = world.start();
    let mounted = ["/w/sent", "/w/data/raw/train", "/w/out/cache"].map(Path::new);
    attempt.files.note_mount_points(&mounted, Path::new("/w"), Path::new("/h")).unwrap();
    for folder in ["data/raw/train", "out/cache"] {
        fs::create_dir_all(attempt.files.workspace.join(folder)).unwrap();
    }
    write(&attempt.files.workspace, "out/result", "1");
    finish(&world, &attempt);
    let present = ["sent", "data", "out/cache", "out/result"].map(|path| world.workspace().join(path).exists());
    assert_eq!(present, [true, false, false, true]);
}

/// Pushes as the user does, while another thread acts as the job's node.
fn push(world: &World, attempt: &SealedAttempt, is_being_saved: bool) -> Result<DepotPushReport, DepotError> {
    let is_over = AtomicBool::new(false);
    world.with_depot(|| {
        thread::scope(|threads| {
            threads.spawn(|| {
                while !is_over.load(Ordering::SeqCst) {
                    // A job that does not run has no uploader.
                    let requests = attempt.open_output().and_then(|mut uploader| uploader.send_and_ask());
                    if requests.is_ok_and(|requests| requests.has_push) {
                        attempt.take_push(own_ids(), &own_process, &|| is_being_saved).unwrap();
                    }
                    thread::sleep(Duration::from_millis(5));
                }
            });
            let report = merge::push(&world.socket(), attempt.job_id, &mut |_| {});
            is_over.store(true, Ordering::SeqCst);
            report
        })
    })
}

fn counts(report: &DepotPushReport) -> [u64; 3] {
    [report.written, report.deleted, report.refused_files]
}

#[test]
fn pushed_files_reach_the_job_and_do_not_come_back() {
    let (_temp, world) = lent_world(Some(60));
    let home = world.workspace();
    for name in ["both", "code", "gone", "list.txt"] {
        write(&home, name, "0\n");
    }
    world.submit(JobSpec::default());
    let attempt = world.start();
    let workspace = &attempt.files.workspace;
    write(workspace, "result", "job");
    round(&world, &attempt);

    // The user also tidies away the result, which the job keeps and returns at its end.
    write(workspace, "both", "job");
    for (name, text) in [("both", "mine"), ("code", "1"), ("list.txt", "0\n1\n"), ("new", "1")] {
        write(&home, name, text);
    }
    for name in ["gone", "result"] {
        fs::remove_file(home.join(name)).unwrap();
    }
    let report = push(&world, &attempt, false).unwrap();
    assert_eq!((counts(&report), report.refused[0].path.as_slice()), ([3, 1, 1], &b"both"[..]));
    assert_eq!(files(workspace), "both=job code=1 list.txt=0\n1\n new=1 result=job");
    assert_eq!(counts(&push(&world, &attempt, false).unwrap()), [0, 0, 1]);

    // A later edit of a pushed file is no conflict, on either side.
    write(&home, "code", "2");
    write(workspace, "new", "job");
    finish(&world, &attempt);
    assert_eq!(files(&home), "both.job-1=job both=mine code=2 list.txt=0\n1\n new=job result=job");
    let refusal = push(&world, &attempt, false).unwrap_err().to_string();
    assert!(refusal.contains("it has ended"), "{refusal}");
}

#[test]
fn a_push_that_was_not_confirmed_is_not_appended_at_home() {
    let (_temp, world) = lent_world(None);
    write(&world.workspace(), "list.txt", "0\n");
    world.submit(JobSpec::default());
    let attempt = world.start();
    write(&world.workspace(), "list.txt", "0\n1\n");
    let refusal = push(&world, &attempt, true).unwrap_err().to_string();
    assert!(refusal.contains("the job is being saved"), "{refusal}");
    assert_eq!(files(&attempt.files.workspace), "list.txt=0\n1\n");
    finish(&world, &attempt);
    assert_eq!(files(&world.workspace()), "list.txt=0\n1\n");
}

#[test]
fn a_push_outlives_the_machine_and_is_not_undone_by_an_older_checkpoint() {
    for has_checkpoint in [false, true] {
        let (_temp, world) = lent_world(None);
        write(&world.workspace(), "code", "0");
        let job = world.submit(JobSpec::default());
        let lost = world.start();
        write(&world.workspace(), "code", "1");
        write(&world.workspace(), "new", "1");
        assert_eq!(counts(&push(&world, &lost, false).unwrap()), [2, 0, 0]);
        world.end(&lost, EndKind::Lost);
        let refusal = push(&world, &lost, false).unwrap_err().to_string();
        assert!(refusal.contains("push again when it runs"), "{refusal}");

        world.with_depot(|| lost.deposit(DepotOccasion::Rescued)).unwrap();
        world.place();
        let next = world.attempt(job, 2);
        if has_checkpoint {
            world.with_depot(|| next.resume(vec![0, 0])).unwrap();
            write(&next.files.workspace, "code", "0");
        } else {
            world.with_depot(|| next.start(own_ids())).unwrap();
            assert_eq!(files(&next.files.workspace), "code=1 new=1");
        }
        world.report_launch(&next);
        finish(&world, &next);
        assert_eq!(files(&world.workspace()), "code=1 new=1");
    }
}
