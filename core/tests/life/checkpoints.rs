//! Tests checkpoints, and whether a job that leaves its node continues, goes back or starts again.

use gpun_core::{
    Digest, JobId, Refusal, TimeLimit,
    checkpoint::{Checkpoint, CheckpointOptions},
    client::Client,
    command::{Act, EndKind, JobEvent, PartEndReport},
    desired::desired,
    job::{Hold, Job, JobState},
    moves::{Course, FRAGILE_S, MOVE_IS_LIKELY_CAUSE, RESTORE_INTERRUPTED},
    partition::Partition,
    settings::Settings,
    spec::{JobSpec, WarnSignal},
    version,
};

use super::long_job_without_requeue;
use crate::build::*;

#[test]
fn a_new_checkpoint_resets_the_count_of_crashes_and_the_limit_keeps_it() {
    // Each letter is one run of the job:
    //
    // - `s`: the job is saved and then crashes.
    // - `r`: the last checkpoint is reported again, and the job crashes.
    // - `c`: the job crashes.
    // - `d`: a drain saves the job.
    let rows = [
        ("sssss", version::DEPARTURES, JobState::Pending, Hold::None),
        ("sccs", version::DEPARTURES, JobState::Pending, Hold::User),
        ("srr", version::DEPARTURES, JobState::Pending, Hold::User),
        ("ccdcc", version::DEPARTURES, JobState::Pending, Hold::None),
        ("sss", version::SESSIONS, JobState::NodeFail, Hold::None),
    ];
    for (runs, version, state, hold) in rows {
        let mut world = World::new();
        let job = world.submit(tasks(1));
        let mut saved = small_checkpoint();
        for (number, run) in (1..).zip(runs.chars()) {
            if world.job(job).hold != Hold::None {
                break;
            }
            world.place(job, &["n1"]);
            if "sd".contains(run) {
                saved.manifest = digest(number);
            }
            if "sr".contains(run) {
                world.report_as_of(version, "n1", job, JobEvent::Saved(saved.clone()));
            }
            let end = match run {
                'd' => released_with(world.now, saved.clone()),
                _ => JobEvent::Ended(ended(world.now, EndKind::Lost, EXIT_OK)),
            };
            world.report_as_of(version, "n1", job, end);
        }

        let record = world.job(job);
        assert_eq!((record.state, record.hold), (state, hold), "{runs}");
        assert_eq!(record.checkpoint.is_some(), state == JobState::Pending, "{runs}");
        if hold == Hold::User {
            assert_eq!(record.reason_text.as_deref(), Some("held after 3 node failures without a new checkpoint"));
            assert!(record.is_held_after_faults());
            world.act(&ALICE, Act::Release(one(job))).expect("the job can be released");
            let record = world.job(job);
            assert!(record.is_ready() && record.checkpoint.is_some() && record.reason_text.is_none(), "{runs}");
        }
    }
}

#[test]
fn a_job_that_starts_again_is_told_only_what_is_known_of_its_loss() {
    let by_itself =
        JobSpec { checkpoint: Some(CheckpointOptions { by_itself: true, ..CheckpointOptions::default() }), ..tasks(1) };
    let warned = JobSpec { warn: Some(WarnSignal { signal: 10, before_s: 60, batch_only: false }), ..tasks(1) };
    // A job that saves itself or asks for a warning may have its own checkpoints, so its loss is unknown.
    let rows = [
        (by_itself.clone(), version::DEPARTURES, "starts again", "; it starts again"),
        (warned, version::DEPARTURES, "starts again", "; it starts again"),
        (
            tasks(1),
            version::DEPARTURES,
            "starts again from its beginning, up to 7 s of its work lost",
            "; up to 7 s of its work lost; it starts again from its beginning",
        ),
        (
            by_itself,
            version::SESSIONS,
            "starts again from its beginning, 7 s of its work lost",
            "; 7 s of its work lost; it starts again from its beginning",
        ),
    ];
    for (spec, version, outcome, summary) in rows {
        let mut world = World::new();
        let job = world.start_job(spec);
        world.advance(7);
        world.report_as_of(version, "n1", job, JobEvent::Ended(ended(world.now, EndKind::Released, BY_SIGTERM)));
        let moved = world.job(job).moved.as_ref().expect("the move is recorded");
        assert_eq!(moved.outcome(""), outcome);
        assert_eq!(moved.summary(), format!("its machine was taken back by the owner{summary}"));
    }
}

/// Returns a checkpoint that was taken `ran_s` seconds into an attempt.
fn saved_after(ran_s: u64) -> Checkpoint {
    Checkpoint { ran_s, manifest: digest(ran_s as u8), ..small_checkpoint() }
}

/// When the owner takes a machine back, a job continues from its checkpoint even if it may not be requeued.
#[test]
fn a_job_whose_machine_is_taken_back_waits_and_goes_on() {
    let mut world = World::new();
    let node = world.node_id("n1");
    let job = world.start_job(long_job_without_requeue());
    world.report("n1", job, 1, released_with(world.now, saved_after(100)));
    let record = world.job(job);
    assert_eq!((record.state, record.restarts), (JobState::Pending, 1), "--no-requeue forbids only starting again");
    assert_eq!(record.checkpoint.as_ref().map(|saved| saved.node), Some(Some(node)));

    // The time before the checkpoint counts against the limit, and the times of both attempts add up.
    world.place(job, &["n1"]);
    let TimeLimit::Seconds(limit_s) = world.job(job).time_limit else { panic!("the job has no limit") };
    assert_eq!(desired(&world.state, node).jobs[0].time_limit, TimeLimit::Seconds(limit_s - 100));
    world.launch("n1", job, 2);
    world.report("n1", job, 2, released_with(world.now, saved_after(50)));
    assert_eq!(world.job(job).checkpoint.as_ref().map(|saved| saved.ran_s), Some(150));

    // Restoring fails twice from the latest checkpoint, and then from the one before. The job would have to start from
    // its beginning, which it may not do.
    for (attempt, ran_s) in [(3, 150), (4, 100), (5, 100)] {
        world.place(job, &["n1"]);
        world.end("n1", job, attempt, EndKind::RestoreFailed, BY_SIGKILL);
        let record = world.job(job);
        assert_eq!(record.state, JobState::Pending);
        assert_eq!(record.checkpoint.as_ref().map(|saved| saved.ran_s), Some(ran_s));
    }
    world.place(job, &["n1"]);
    world.end("n1", job, 6, EndKind::RestoreFailed, BY_SIGKILL);
    assert_eq!((world.job(job).state, world.job(job).checkpoint.is_none()), (JobState::Preempted, true));
}

#[test]
fn interrupted_restores_drop_a_checkpoint_later_than_failed_ones() {
    // Columns: the entries' version, the node's explanation, and the number of tries that the checkpoint gets.
    let rows = [
        (version::FAST_MOVES, RESTORE_INTERRUPTED, 5),
        (version::FAST_MOVES, "CRIU failed", 2),
        (version::FAST_MOVES - 1, RESTORE_INTERRUPTED, 2),
    ];
    for (entry_version, text, tries) in rows {
        let mut world = World::new();
        let job = world.start_job(tasks(1));
        world.report("n1", job, 1, released_with(world.now, small_checkpoint()));
        for number in 0..tries {
            assert!(world.job(job).continues(), "{entry_version} {text} {number}");
            world.place(job, &["n1"]);
            let end = ended(world.now, EndKind::RestoreFailed, EXIT_OK);
            let end = PartEndReport { text: Some(text.to_owned()), ..end };
            world.report_as_of(entry_version, "n1", job, JobEvent::Ended(end));
        }
        assert!(world.job(job).checkpoint.is_none(), "{entry_version} {text}");
    }
}

/// Returns the manifests of a job's latest checkpoint and of the one before.
fn checkpoint_keys(job: &Job) -> [Option<Digest>; 2] {
    [0, 1].map(|back| job.checkpoint.as_ref()?.back(back).map(|saved| saved.manifest))
}

#[test]
fn a_job_is_shown_without_the_keys_of_its_checkpoints() {
    let mut world = World::new();
    let job = world.start_job(tasks(1));
    for key in [7, 8] {
        world.report("n1", job, 1, JobEvent::Saved(Checkpoint { manifest: digest(key), ..small_checkpoint() }));
    }
    let stored = world.state.job(job).expect("the job exists");
    assert_eq!(checkpoint_keys(stored), [Some(digest(8)), Some(digest(7))]);
    assert_eq!(checkpoint_keys(&gpun_core::view::shown(stored)), [Some(Digest([0; 32])); 2]);
}

/// Reports a checkpoint of this size twice, because a node repeats the report on each new stream.
fn report_checkpoint(world: &mut World, job: JobId, bytes: u64) {
    let attempt = world.job(job).attempt.0;
    for _ in 0..2 {
        let saved = Checkpoint { bytes, manifest: digest(bytes as u8), ..small_checkpoint() };
        world.report("n1", job, attempt, JobEvent::Saved(saved));
    }
}

/// Returns the interval at which `n1` must save each of its jobs. 0 means never.
fn checkpoint_intervals(world: &World) -> Vec<u64> {
    desired(&world.state, world.node_id("n1")).jobs.iter().map(|job| job.checkpoint.every_s).collect()
}

/// The jobs of a user who has too much in the vault are not saved until some of it is removed.
#[test]
fn what_a_users_checkpoints_take_is_limited() {
    let mut world = World::new();
    let limited = Settings { user_saved_max: Some(100), ..world.state.settings().clone() };
    world.configure(limited, vec![Partition::all_nodes("batch")]);
    let every_minute = CheckpointOptions { every_s: 60, ..CheckpointOptions::default() };
    let periodic = JobSpec { checkpoint: Some(every_minute), ..tasks(1) };
    let first = world.start_job(periodic.clone());
    let second = world.start_job(periodic);

    report_checkpoint(&mut world, first, 60);
    assert_eq!(checkpoint_intervals(&world), [60, 60]);
    assert!(world.job(first).unsaved.is_none());

    // A second checkpoint exceeds the limit. Neither job is saved any more, except at root's request.
    report_checkpoint(&mut world, first, 50);
    assert_eq!(world.state.saved_of(ALICE.uid), 110);
    assert_eq!(checkpoint_intervals(&world), [0, 0]);
    assert!(world.job(first).unsaved.is_some());
    assert!(matches!(world.act(&ALICE, Act::Save(one(second))), Err(Refusal::UserFull { .. })));
    assert!(world.act(&ROOT, Act::Save(one(second))).is_ok());

    // A requeue drops the checkpoints. The node's record must change too, because the controller looks only at nodes
    // that have changed.
    let node = world.node_id("n1");
    let node_before = world.state.node(node).expect("the node exists").clone();
    world.requeue(first);
    assert_eq!(world.state.saved_of(ALICE.uid), 0);
    assert_eq!(checkpoint_intervals(&world), [60, 60]);
    assert!(!node_before.is_same(world.state.node(node).expect("the node exists")));
}

/// Reports that `node` has saved the job's current attempt and sent it away.
fn save_and_release(world: &mut World, node: &str, job: JobId) {
    let attempt = world.job(job).attempt.0;
    let saved = Checkpoint { manifest: digest(attempt as u8), ..small_checkpoint() };
    world.report(node, job, attempt, released_with(world.now, saved));
}

fn launch_current_attempt(world: &mut World, node: &str, job: JobId) {
    let attempt = world.job(job).attempt.0;
    world.launch(node, job, attempt);
}

/// An evicted job returns when the machine is lent again, if there is room for it.
#[test]
fn a_job_returns_to_the_machine_from_which_it_was_sent_away() {
    let mut world = World::new();
    let home = world.node_id("n1");
    let job = world.start_job(JobSpec { prefer_home: true, ..tasks(3) });

    // The owner takes n1 back, and the job moves to n2.
    world.register("n1", taken_back_by(0));
    save_and_release(&mut world, "n1", job);
    world.place(job, &["n2"]);
    launch_current_attempt(&mut world, "n2", job);
    assert_eq!((world.job(job).home, world.job(job).returns), (Some(home), false));

    // n1 is lent again, and the job returns.
    world.register("n1", cpus(4));
    assert!(world.job(job).returns);
    save_and_release(&mut world, "n2", job);
    assert_eq!(world.job(job).home, Some(home));
    world.place(job, &["n1"]);
    assert_eq!((world.job(job).home, world.job(job).returns), (None, false));
    launch_current_attempt(&mut world, "n1", job);

    // After a second eviction, n1 is lent with only two CPUs.
    world.register("n1", taken_back_by(0));
    save_and_release(&mut world, "n1", job);
    world.place(job, &["n2"]);
    launch_current_attempt(&mut world, "n2", job);
    world.register("n1", cpus(2));
    assert!(!world.job(job).returns, "n1 has no room for three tasks");

    // Its memory would not fit n1 if n2 has a newer processor.
    world.register("n2", gpun_core::node::Inventory { processor: vec!["avx2".into(), "avx512f".into()], ..cpus(4) });
    for (flags, returns) in [(&["avx2"][..], false), (&["avx2", "avx512f"], true)] {
        world.register("n1", taken_back_by(0));
        let processor = flags.iter().map(|&flag| flag.to_owned()).collect();
        world.register("n1", gpun_core::node::Inventory { processor, ..cpus(4) });
        assert_eq!(world.job(job).returns, returns, "{flags:?}");
    }
}

/// An event in the life of a job on `n1`.
#[derive(Debug, Clone, Copy, PartialEq)]
enum RunEvent {
    /// The job is saved and keeps running.
    Save,
    /// The owner takes the machine back, and the job is saved.
    Drain,
    /// The owner takes the machine back, and the job is not saved.
    Kill,
    NodeLost,
    /// The user asks to go back to the latest checkpoint.
    Restore,
    RestoreFailed,
    /// The job cannot be restored, because its files no longer match any checkpoint.
    FilesChanged,
}

/// Places the job if it is pending, lets it run for ten seconds unless its restore fails, and applies the event.
///
/// `number` makes the event's checkpoint differ from earlier ones.
fn run_until(world: &mut World, job: JobId, event: RunEvent, number: u8) {
    if world.job_state(job) == JobState::Pending {
        world.register("n1", cpus(4));
        world.place(job, &["n1"]);
    }
    let attempt = world.job(job).attempt.0;
    if !matches!(event, RunEvent::RestoreFailed | RunEvent::FilesChanged) {
        world.launch("n1", job, attempt);
        world.advance(10);
    }

    let launched = world.job(job).run.as_ref().and_then(|run| run.launched).unwrap_or(world.now);
    let saved = Checkpoint { manifest: digest(number), ran_s: world.now.since_s(launched), ..small_checkpoint() };
    match event {
        RunEvent::Save => world.report("n1", job, attempt, JobEvent::Saved(saved)),
        RunEvent::Drain => world.report("n1", job, attempt, released_with(world.now, saved)),
        RunEvent::Kill => world.end("n1", job, attempt, EndKind::Released, BY_SIGKILL),
        RunEvent::NodeLost => world.lose_node("n1"),
        RunEvent::RestoreFailed => world.end("n1", job, attempt, EndKind::RestoreFailed, EXIT_OK),
        RunEvent::FilesChanged => world.end("n1", job, attempt, EndKind::FilesChanged, EXIT_OK),
        RunEvent::Restore => {
            world.act(&ALICE, Act::Restore { jobs: one(job), back: 0 }).expect("the owner may restore the job");
            world.end("n1", job, attempt, EndKind::Ordered, BY_SIGTERM)
        }
    };
}

#[test]
fn a_job_knows_whether_it_continues_goes_back_or_starts_again() {
    use Course::{Continues, GoesBack, StartsAgain};
    use RunEvent::{Drain, FilesChanged, Kill, NodeLost, Restore, RestoreFailed, Save};
    // Each row has a series of events, and then the job's course, its lost seconds and a part of its reason.
    let rows: [(&[RunEvent], Course, u64, &str); 11] = [
        (&[Drain], Continues, 0, "taken back"),
        (&[Kill], StartsAgain, 10, "taken back"),
        (&[NodeLost], StartsAgain, 10, "was lost"),
        (&[Save, Kill], GoesBack, 10, "taken back"),
        (&[Save, Restore], GoesBack, 10, "gpun restore"),
        (&[Drain, NodeLost], GoesBack, 10, "was lost"),
        (&[Drain, RestoreFailed], Continues, 0, "not be restored on n1"),
        (&[Drain, Drain, RestoreFailed, RestoreFailed], GoesBack, 10, "not be restored"),
        (&[Drain, RestoreFailed, RestoreFailed], StartsAgain, 10, "not be restored"),
        (&[Save, Save, Kill, FilesChanged], StartsAgain, 30, "cannot be used"),
        (&[Kill, Kill], StartsAgain, 10, "taken back"),
    ];
    for (events, course, lost_s, why) in rows {
        let mut world = World::new();
        let job = world.start_job(tasks(1));
        for (event, number) in events.iter().zip(1..) {
            run_until(&mut world, job, *event, number);
        }

        let moved = world.job(job).moved.as_ref().expect("the move is recorded");
        assert_eq!(world.job_state(job), JobState::Pending, "{events:?}");
        assert_eq!((moved.course, moved.lost_s), (course, lost_s), "{events:?}");
        assert!(moved.why.contains(why), "{events:?}: {moved:?}");
    }
}

#[test]
fn the_newer_checkpoint_is_kept_until_the_job_runs_from_the_older() {
    use RunEvent::{Drain, FilesChanged, Kill, RestoreFailed, Save};
    // Each row has the events after `gpun restore --at 2`, and the only checkpoint that is left then.
    let rows: [(&[RunEvent], u8); 3] = [(&[RestoreFailed, RestoreFailed], 2), (&[FilesChanged], 2), (&[Kill], 1)];
    for (events, left) in rows {
        for second in [Save, Drain] {
            let mut world = World::new();
            let job = world.start_job(tasks(1));
            run_until(&mut world, job, Drain, 1);
            run_until(&mut world, job, second, 2);
            world.act(&ALICE, Act::Restore { jobs: one(job), back: 1 }).expect("the job has two checkpoints");
            if second == Save {
                // A node repeats the launch on a new stream.
                world.launch("n1", job, 2);
                world.end("n1", job, 2, EndKind::Ordered, BY_SIGTERM);
            }
            for event in events {
                run_until(&mut world, job, *event, 3);
            }

            let checkpoint = world.job(job).checkpoint.as_ref().expect("a checkpoint is left");
            assert_eq!((checkpoint.manifest, checkpoint.before.is_some()), (digest(left), false), "{events:?}");
            let moved = world.job(job).moved.as_ref().expect("the move is recorded");
            assert_eq!(moved.why.contains("uses its newer checkpoint"), left == 2, "{moved:?}");
            assert!(moved.outcome("").starts_with("goes back up to "), "{moved:?}");
            assert!(moved.summary().contains("; up to "), "{moved:?}");
        }
    }
}

/// An allocation cannot go back to a checkpoint, because its srun has already received the later output.
#[test]
fn an_allocation_continues_but_never_goes_back() {
    let mut world = World::new();
    let job = world.start_job(JobSpec { client: Some(Client::Salloc), ..tasks(1) });
    assert!(world.act(&ALICE, Act::Save(one(job))).is_err());
    world.report("n1", job, 1, released_with(world.now, small_checkpoint()));
    assert!(world.job(job).is_moving());

    // The second node sends the job away without a new checkpoint.
    world.place(job, &["n2"]);
    world.launch("n2", job, 2);
    world.end("n2", job, 2, EndKind::Released, BY_SIGKILL);
    assert_eq!(world.job_state(job), JobState::Preempted);
}

/// Returns a job that has been drained from n1, and has just been restored on n2.
fn restored_job(world: &mut World, spec: JobSpec) -> JobId {
    let job = world.start_job(spec);
    world.report("n1", job, 1, JobEvent::Saved(saved_after(1)));
    world.report("n1", job, 1, released_with(world.now, saved_after(2)));
    world.place(job, &["n2"]);
    world.launch("n2", job, 2);
    job
}

#[test]
fn a_job_that_fails_soon_after_a_restore_starts_again_once() {
    for (exit, how) in [(exit_code(3), "exit code 3"), (BY_SIGTERM, "signal 15")] {
        let mut world = World::new();
        let job = restored_job(&mut world, tasks(1));
        world.advance(FRAGILE_S - 1);
        world.end("n2", job, 2, EndKind::Exited, exit);
        let record = world.job(job);
        assert!(record.is_ready() && record.checkpoint.is_none());
        let moved = record.moved.as_ref().expect("the move is recorded");
        assert_eq!((moved.course, moved.lost_s), (Course::StartsAgain, FRAGILE_S + 1));
        assert_eq!(moved.cause(), format!("it failed with {how} soon after its restore on n2: {MOVE_IS_LIKELY_CAUSE}"));

        world.place(job, &["n2"]);
        world.launch("n2", job, 3);
        world.end("n2", job, 3, EndKind::Exited, exit);
        let record = world.job(job);
        assert_eq!((record.state, record.exit, record.reason_text.as_deref()), (JobState::Failed, exit, None));
    }
}

#[test]
fn any_other_end_of_a_restored_job_is_its_result() {
    let newest = gpun_core::command::ENTRY_VERSION;
    let no_requeue = JobSpec { requeue: Some(false), ..tasks(1) };
    let rows = [
        ("success", tasks(1), 0, 0, newest, JobState::Completed),
        ("late", tasks(1), FRAGILE_S, 3, newest, JobState::Failed),
        ("signalled", tasks(1), 0, 3, newest, JobState::Failed),
        ("earlier version", tasks(1), 0, 3, version::BROWSER, JobState::Failed),
        ("no requeue", no_requeue, 0, 3, newest, JobState::Failed),
    ];
    for (case, spec, after_s, code, version, state) in rows {
        let mut world = World::new();
        let job = restored_job(&mut world, spec);
        world.advance(after_s);
        if case == "signalled" {
            world.act(&ALICE, signal(job)).expect("the job runs");
        }
        world.report_as_of(version, "n2", job, JobEvent::Ended(ended(world.now, EndKind::Exited, exit_code(code))));
        let record = world.job(job);
        assert_eq!((record.state, record.exit), (state, exit_code(code)), "{case}");
        let names_the_move = record.reason_text.as_ref().is_some_and(|text| text.contains(MOVE_IS_LIKELY_CAUSE));
        assert_eq!(names_the_move, case == "no requeue", "{case}");
    }
}
