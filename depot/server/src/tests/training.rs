//! Follows the saved state of a sealed job's training through rounds, a full quota, moves and the job's end.

use std::{
    fs::{self, File},
    os::unix::fs::symlink,
    path::Path,
};

use gpun_core::{
    Digest, JobId, TimeLimit,
    checkpoint::CheckpointOptions,
    command::{Act, EndKind, JobEvent, JobRef},
    moves::Course,
    spec::{JobSpec, OpenMode},
    training::{PartTraining, TrainingSave},
};
use gpun_depot::{
    attempt::{DepositOutcome, SealedAttempt, TrainingFolder},
    client::Depot as Client,
    error::DepotError,
    sync_agent::PullScope,
};
use gpun_proto::{
    pb::{DepotJobStatuses, DepotOccasion, depot_ask::Ask, depot_object},
    vault::CHUNKS,
};

use super::{
    cases::{print_and_deliver, start_after_requeue},
    checkpoints::{ask, save_memory},
    outliving::{checkpoint, lent_world, own_process},
    world::{World, write},
};
use crate::{files::bytes_below, jobs::JobKey, store::entries};

pub(super) const STATE: &str = ".gpun-training/1";

pub(super) fn submit(world: &World) -> JobId {
    let checkpoint = Some(CheckpointOptions { training: true, ..CheckpointOptions::default() });
    world.submit(JobSpec { time_limit: Some(TimeLimit::Seconds(600)), checkpoint, ..JobSpec::default() })
}

/// Tells an attempt its state folder, as its node does. The job's workspace is `/w`, and its home `/home`.
fn with_state(attempt: SealedAttempt, state: &str) -> SealedAttempt {
    let workspace = Path::new("/w");
    attempt.files.note_training(&workspace.join(state), workspace, Path::new("/home")).unwrap();
    attempt
}

pub(super) fn start(world: &World) -> SealedAttempt {
    with_state(world.start(), STATE)
}

/// Returns bytes that do not compress.
pub(crate) fn noise(seed: u8, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    blake3::Hasher::new().update(&[seed]).finalize_xof().fill(&mut bytes);
    bytes
}

/// Replaces the job's save by one of this step and size.
pub(super) fn save(attempt: &SealedAttempt, step: u8, bytes: usize) {
    let state = attempt.files.workspace.join(STATE);
    let _ = fs::remove_dir_all(&state);
    write(&state, &format!("{step}/weights"), noise(step, bytes));
}

/// Finds the state folder of a job whose workspace is `/w` and whose home is `/home`.
fn locate(state: &str) -> Result<TrainingFolder, DepotError> {
    let workspace = Path::new("/w");
    TrainingFolder::locate(&workspace.join(state), workspace, Path::new("/home"))
}

/// Sends a save as the node does, for a job whose `GPUN_TRAINING_STATE` is `state`.
pub(super) fn deposit(world: &World, attempt: &SealedAttempt, state: &str) -> Result<(), DepotError> {
    let folder = locate(state)?;
    world.with_depot(|| attempt.deposit_training(&folder, &own_process))
}

/// Returns the names of the saves in a workspace that have their weights.
fn saves(workspace: &Path) -> Vec<String> {
    let whole = entries(&workspace.join(STATE)).filter(|save| save.join("weights").exists());
    let mut names: Vec<String> = whole.map(|save| save.file_name().unwrap().display().to_string()).collect();
    names.sort();
    names
}

fn status_lines(world: &World) -> String {
    let ask = || Client::connect(&world.socket())?.call::<DepotJobStatuses>(Ask::Jobs("1".to_owned()));
    world.with_depot(ask).unwrap().jobs[0].lines.join("\n")
}

fn lose_machine(world: &World, attempt: &SealedAttempt) {
    world.end(attempt, EndKind::Lost);
    world.with_depot(|| attempt.deposit(DepotOccasion::Rescued)).unwrap();
}

#[test]
fn the_next_attempt_has_the_last_committed_save_and_nothing_of_it_comes_home() {
    let (_temp, world) = lent_world(Some(60));
    let home = world.workspace();
    write(&home, ".gpunignore", ".*\n!.gpunignore\nweights");
    write(&home, "deleted", "1");
    write(&home, ".gpun-training/9/weights", "of another job");
    submit(&world);
    let lost = start(&world);
    let workspace = &lost.files.workspace;
    assert!(!workspace.join(".gpun-training").exists());
    fs::remove_file(workspace.join("deleted")).unwrap();

    // A file that is always open belongs to the same instant as the save.
    write(workspace, "database", [0]);
    let database = File::options().write(true).open(workspace.join("database")).unwrap();
    for step in [10, 20] {
        save(&lost, step, 1);
        write(workspace, &format!("{STATE}/99.part/weights"), "unfinished");
        deposit(&world, &lost, STATE).unwrap();
    }
    drop(database);
    save(&lost, 30, 1);
    lose_machine(&world, &lost);
    let next = start(&world);
    assert_eq!(saves(&next.files.workspace), ["20"]);

    // The state waits in the depot, and puts off no deletion at home.
    assert!(next.files.workspace.join("database").exists() && !next.files.workspace.join("deleted").exists());
    deposit(&world, &next, STATE).unwrap();
    world.with_depot(|| world.run_sync_agent()).unwrap();
    assert!(!home.join("deleted").exists() && !home.join(STATE).exists());

    // The node removes the state of a completed job, and the depot then offers no earlier one.
    fs::remove_dir_all(next.files.workspace.join(STATE)).unwrap();
    world.end(&next, EndKind::Exited);
    world.deliver(&next);
    assert!(!world.output().contains("training"), "{}", world.output());
    assert!(!home.join(STATE).exists() && home.join(".gpun-training/9/weights").exists());
}

#[test]
fn the_save_and_the_settings_of_a_job_that_has_moved_are_not_missing_until_it_ends() {
    let (_temp, world) = lent_world(None);
    write(&world.workspace(), ".gpunignore", "withheld");
    submit(&world);
    let first = start(&world);
    save(&first, 10, 1);
    write(&first.files.home, ".config/settings", "1");
    world.with_depot(|| first.deposit(DepotOccasion::Evicted)).unwrap();
    world.end(&first, EndKind::Released);
    let status_lines = || status_lines(&world);
    let second = start(&world);
    assert!(!status_lines().contains("come home") && !status_lines().contains("pull --all"), "{}", status_lines());

    write(&second.files.workspace, "withheld", "1");
    world.with_depot(|| world.pull(&second, PullScope::Results)).unwrap();
    assert!(status_lines().contains("\"withheld\"") && !status_lines().contains(".config"), "{}", status_lines());

    world.end(&second, EndKind::TimeLimit);
    world.deliver(&second);
    assert!(status_lines().contains(".config"), "{}", status_lines());
}

#[test]
fn a_save_without_room_fails_and_leaves_the_one_before() {
    let (_temp, world) = lent_world(None);
    world.set_quota(1 << 20);
    submit(&world);
    let first = start(&world);
    save(&first, 10, 100);
    deposit(&world, &first, STATE).unwrap();
    save(&first, 20, 2 << 20);
    assert!(matches!(deposit(&world, &first, STATE), Err(DepotError::NoRoom(_))));

    // The same holds for the save at a drain.
    save(&first, 30, 2 << 20);
    assert_ne!(world.with_depot(|| first.deposit(DepotOccasion::Evicted)).unwrap(), DepositOutcome::Complete);
    world.end(&first, EndKind::Lost);
    assert_eq!(saves(&world.start().files.workspace), ["10"]);
}

#[test]
fn a_quota_needs_room_for_one_save_and_holds_no_part_of_another() {
    let (_temp, world) = lent_world(None);
    world.set_quota(1 << 20);
    let job = submit(&world);
    let attempt = start(&world);
    let folder = JobKey::of(&world.job(job)).folder(&world.open_depot().store);
    // The size of a save's second file in KiB, and whether the save arrives.
    for (step, (kib, arrives)) in (1..).zip([(300, true), (300, true), (600, false), (600, false), (300, true)]) {
        save(&attempt, step, 300 << 10);
        write(&attempt.files.workspace, &format!("{STATE}/{step}/optimiser"), noise(100 + step, kib << 10));
        // An earlier save was interrupted here.
        write(&folder, &format!("files/{}", Digest([step; 32])), vec![0; 300 << 10]);
        world.open_depot().store.count_quota(attempt.uid);
        assert_eq!(deposit(&world, &attempt, STATE).is_ok(), arrives, "{step}");
        assert!((600..700).contains(&(bytes_below(&folder) >> 10)), "{step}");
    }
    save(&attempt, 9, 900 << 10);
    assert_eq!(world.with_depot(|| attempt.deposit(DepotOccasion::Evicted)).unwrap(), DepositOutcome::Complete);
    world.end(&attempt, EndKind::Released);
    assert_eq!(saves(&world.start().files.workspace), ["9"]);
}

#[test]
fn checkpoints_of_memory_give_way_only_to_a_save_that_then_fits() {
    // The occasion, the size of the save, whether it arrives, and whether the checkpoint stays.
    let rows = [
        (DepotOccasion::Periodic, 1, true, true),
        (DepotOccasion::Periodic, 500, true, false),
        (DepotOccasion::Periodic, 900, false, true),
        (DepotOccasion::Evicted, 800, true, false),
        (DepotOccasion::Saved, 500, false, true),
    ];
    for (occasion, kib, arrives, stays) in rows {
        let (_temp, world) = lent_world(None);
        world.set_quota(1 << 20);
        submit(&world);
        let attempt = start(&world);
        assert!(save_memory(&world, &attempt, 1, 600 << 10));
        world.report(&attempt, JobEvent::Training(Box::new(PartTraining { live_fits: 1, ..PartTraining::default() })));
        save(&attempt, 10, kib << 10);
        let has_arrived = match occasion {
            DepotOccasion::Periodic => deposit(&world, &attempt, STATE).is_ok(),
            _ => world.with_depot(|| attempt.deposit(occasion)).unwrap() == DepositOutcome::Complete,
        };
        let has_stayed = ask(&world, &attempt, depot_object::Act::Head, CHUNKS, [1; 32], &[]);
        assert_eq!((has_arrived, has_stayed), (arrives, stays), "{occasion:?} {kib}");
    }
}

#[test]
fn the_files_of_a_save_without_room_share_one_line() {
    let (_temp, world) = lent_world(None);
    world.set_quota(1 << 20);
    submit(&world);
    let attempt = start(&world);
    save(&attempt, 10, 2 << 20);
    write(&attempt.files.workspace, &format!("{STATE}/10/optimiser"), vec![0; 2 << 20]);
    deposit(&world, &attempt, STATE).unwrap_err();
    let lines = status_lines(&world);
    assert!(lines.matches("still on").count() == 1 && lines.contains("a save of its training"), "{lines}");
}

#[test]
fn a_state_folder_that_the_user_names_counts_only_if_snapshots_have_it() {
    let (_temp, world) = lent_world(None);
    write(&world.workspace(), ".gpunignore", "ignored");
    submit(&world);
    let attempt = with_state(world.start(), "mine");
    for path in ["mine/1/weights", "ignored/1/weights", "__pycache__/1/weights", "busy/1/weights"] {
        write(&attempt.files.workspace, path, [0]);
    }
    let _busy = File::options().write(true).open(attempt.files.workspace.join("busy/1/weights")).unwrap();
    let rows = [("mine", true), ("ignored", true), ("__pycache__", false), ("busy", false), ("/tmp/state", false)];
    for (state, counts) in rows {
        assert_eq!(deposit(&world, &attempt, state).is_ok(), counts, "{state}");
    }
    assert!(attempt.deposit_training(&locate("mine").unwrap(), &own_process).is_err(), "no depot is running");

    // The snapshot at a drain has neither the target of a link nor the caches of the home.
    symlink("/tmp", attempt.files.workspace.join("link")).unwrap();
    for path in ["state/1", ".cache/state/1"] {
        write(&attempt.files.home, path, "1");
    }
    for (state, is_carried) in [("mine", true), ("link", false), ("/home/state", true), ("/home/.cache/state", false)] {
        assert_eq!(attempt.check_training_is_carried(&locate(state).unwrap()).is_ok(), is_carried, "{state}");
    }

    // Such a folder is a result like any other.
    world.end(&attempt, EndKind::Exited);
    world.deliver(&attempt);
    assert!(world.workspace().join("mine/1/weights").exists());
}

#[test]
fn a_save_in_the_depot_outdates_no_checkpoint_by_itself() {
    let (_temp, world) = lent_world(None);
    let job = submit(&world);
    let lost = start(&world);
    world.report(&lost, JobEvent::Saved(checkpoint()));
    save(&lost, 10, 1);
    deposit(&world, &lost, STATE).unwrap();
    world.end(&lost, EndKind::Lost);
    assert_eq!(world.job(job).moved.unwrap().course, Course::GoesBack);
}

#[test]
fn the_files_of_a_checkpoint_replace_no_newer_save() {
    for (saves_meanwhile, expected) in [(true, "20"), (false, "15")] {
        let (_temp, world) = lent_world(None);
        submit(&world);
        let lost = start(&world);
        save(&lost, 10, 1);
        deposit(&world, &lost, STATE).unwrap();
        let save_count = lost.training_save_count();
        if saves_meanwhile {
            save(&lost, 20, 1);
            deposit(&world, &lost, STATE).unwrap();
        }
        // The workspace now plays the checkpoint's copy.
        save(&lost, 15, 1);
        world.with_depot(|| lost.deposit_checkpoint_files(save_count)).unwrap();
        lose_machine(&world, &lost);
        assert_eq!(saves(&start(&world).files.workspace), [expected]);
    }
}

#[test]
fn the_state_of_a_job_that_did_not_complete_serves_a_requeue_and_a_pull() {
    let (_temp, world) = lent_world(None);
    let job = submit(&world);
    let first = start(&world);
    save(&first, 10, 1);
    world.end(&first, EndKind::TimeLimit);
    world.deliver(&first);
    let line = "\".gpun-training\" (1 byte) did not come home: it is the state of its training";
    assert!(world.output().contains(line), "{}", world.output());
    assert!(saves(&world.workspace()).is_empty());

    world.act(Act::Requeue { jobs: JobRef { job, tasks: None, component: None }, hold: false });
    let second = with_state(start_after_requeue(&world, job), STATE);
    assert_eq!(saves(&second.files.workspace), ["10"]);
    save(&second, 20, 1);
    world.end(&second, EndKind::TimeLimit);
    world.deliver(&second);
    world.with_depot(|| world.pull(&second, PullScope::All)).unwrap();
    assert_eq!(saves(&world.workspace()), ["20"]);

    // The pull has brought only a copy.
    world.act(Act::Requeue { jobs: JobRef { job, tasks: None, component: None }, hold: false });
    assert_eq!(saves(&start_after_requeue(&world, job).files.workspace), ["20"]);
}

#[test]
fn a_job_that_resumes_another_gets_its_saves_and_those_count_once() {
    for is_pulled in [false, true] {
        let (_temp, world) = lent_world(None);
        let source = submit(&world);
        let first = start(&world);
        save(&first, 10, 1);
        let saved = Some(TrainingSave { step: 10, ..TrainingSave::default() });
        world.report(&first, JobEvent::Training(Box::new(PartTraining { saved, ..PartTraining::default() })));
        world.end(&first, EndKind::TimeLimit);
        world.deliver(&first);
        assert!(world.output().contains("`scontrol requeue 1`"), "{}", world.output());
        if is_pulled {
            world.with_depot(|| world.pull(&first, PullScope::All)).unwrap();
        }

        let mut spec = JobSpec::clone(&world.job(source).spec);
        spec.take_over_training(&world.job(source)).unwrap();
        world.submit(spec);
        assert_eq!(saves(&start(&world).files.workspace), ["10"]);
        let key = JobKey::of(&world.job(source));
        assert!(!world.open_depot().jobs.with(key, |files| Ok(files.must_be_kept())).unwrap());
        assert_eq!(saves(&world.workspace()).len(), usize::from(is_pulled));
    }
}

#[test]
fn a_training_that_starts_again_keeps_its_output_unless_its_user_says_otherwise() {
    for (open_mode, expected) in [(None, vec!["first", "second"]), (Some(OpenMode::Truncate), vec!["second"])] {
        let (_temp, world) = lent_world(None);
        let checkpoint = Some(CheckpointOptions { training: true, ..CheckpointOptions::default() });
        let time_limit = Some(TimeLimit::Seconds(600));
        let job = world.submit(JobSpec { time_limit, checkpoint, open_mode, ..JobSpec::default() });
        let first = start(&world);
        print_and_deliver(&world, &first, "first\n");
        save(&first, 10, 1);
        world.end(&first, EndKind::TimeLimit);
        world.deliver(&first);

        world.act(Act::Requeue { jobs: JobRef { job, tasks: None, component: None }, hold: false });
        print_and_deliver(&world, &start_after_requeue(&world, job), "second\n");
        // The first run's output ends with the depot's lines about its save.
        let output = world.output();
        let own_lines: Vec<&str> = output.lines().filter(|line| !line.starts_with("gpun: ")).collect();
        assert_eq!(own_lines, expected, "{open_mode:?}: {output}");
    }
}

#[test]
fn a_drain_without_room_leaves_the_earlier_save_in_a_folder_that_the_user_names() {
    let (_temp, world) = lent_world(None);
    world.set_quota(1 << 20);
    submit(&world);
    let first = with_state(world.start(), "/home/state");
    write(&first.files.home, "state/10/weights", "10");
    deposit(&world, &first, "/home/state").unwrap();
    fs::remove_dir_all(first.files.home.join("state/10")).unwrap();
    write(&first.files.home, "state/20/weights", vec![20_u8; 2 << 20]);
    assert_ne!(world.with_depot(|| first.deposit(DepotOccasion::Evicted)).unwrap(), DepositOutcome::Complete);
    world.end(&first, EndKind::Lost);
    assert!(world.start().files.home.join("state/10/weights").exists());
}

#[test]
fn a_save_without_room_is_not_waited_for_once_the_job_has_started_again() {
    let (_temp, world) = lent_world(None);
    world.set_quota(1 << 20);
    submit(&world);
    let first = start(&world);
    save(&first, 10, 2 << 20);
    let send = || world.with_depot(|| first.deposit(DepotOccasion::Evicted)).unwrap();
    assert_ne!(send(), DepositOutcome::Complete);
    world.end(&first, EndKind::Released);
    assert!(status_lines(&world).contains("are still on"));
    start(&world);
    assert_eq!(send(), DepositOutcome::Complete);
    assert!(!status_lines(&world).contains("are still on"));
}

#[test]
fn without_the_option_the_folder_is_a_result_like_any_other() {
    let (_temp, world) = lent_world(None);
    world.submit(JobSpec { time_limit: Some(TimeLimit::Seconds(600)), ..JobSpec::default() });
    let attempt = world.start();
    save(&attempt, 10, 1);
    write(&attempt.files.workspace, &format!("{STATE}/20.part/weights"), "20");
    world.end(&attempt, EndKind::Exited);
    world.deliver(&attempt);
    assert_eq!(saves(&world.workspace()), ["10", "20.part"]);
}
