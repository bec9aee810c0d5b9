//! Tests the records that are kept of ended attempts.

use crate::build::*;
use gpun_core::{
    Command, JobId, Outcome, TimeMs,
    command::{Act, EndKind, Entry, Placement},
    depot::{DepotEvent, PinnedImage, Workspace},
    history::{AttemptEnd, AttemptRecord, CorrectedMove, IndexEntry, LateFailure, RecordDeletion, RecordKey},
    job::{JobState, Reason},
    mirror::{Table, decode},
    node::Inventory,
    spec::JobSpec,
    version,
};

/// Returns the keys of all records in the history, ordered by job and then by age.
fn record_keys(world: &World) -> Vec<RecordKey> {
    let records = world.mirror.0.keys().filter(|(table, _)| *table == Table::Record);
    records.map(|(_, key)| RecordKey::from_key(key).expect("the key is valid")).collect()
}

fn read_record(world: &World, key: &RecordKey) -> AttemptRecord {
    decode(&world.mirror.0[&(Table::Record, key.key().to_vec())]).expect("the record decodes")
}

fn nth_record(world: &World, position: usize) -> AttemptRecord {
    read_record(world, &record_keys(world)[position])
}

/// Checks that each entry of the index by time leads to a record, and agrees with it.
fn check_time_index(world: &World) {
    for ((table, key), value) in &world.mirror.0 {
        if *table != Table::RecordByTime {
            continue;
        }
        let record_key = RecordKey::from_time_key(key).expect("the key is valid");
        assert_eq!(record_key.time_key(), *key);
        let entry = decode::<IndexEntry>(value).expect("the index entry decodes");
        let job = read_record(world, &record_key).view.job;
        assert_eq!((entry.uid, entry.state, entry.submitted), (job.owner.uid, job.state, job.submitted));
    }
}

/// Checks the index by time, and returns the numbers of records, index entries by time, index entries by user, and
/// references to blobs.
fn table_sizes(world: &World) -> [usize; 4] {
    check_time_index(world);
    [Table::Record, Table::RecordByTime, Table::RecordByUser, Table::RecordBlob].map(|table| world.mirror.count(table))
}

#[test]
fn an_end_leaves_one_record() {
    type EndJob = fn(&mut World, JobId);
    let rows: [(&str, EndJob, JobState); 4] = [
        ("exit", |world, job| drop(world.end("n1", job, 1, EndKind::Exited, EXIT_OK)), JobState::Completed),
        ("failure", |world, job| drop(world.end("n1", job, 1, EndKind::Exited, exit_code(3))), JobState::Failed),
        ("limit", |world, job| drop(world.end("n1", job, 1, EndKind::TimeLimit, BY_SIGTERM)), JobState::Timeout),
        (
            "cancel",
            |world, job| {
                world.cancel(job);
                assert_eq!(table_sizes(world)[0], 0, "the node has not reported the end yet");
                world.end("n1", job, 1, EndKind::Ordered, BY_SIGTERM);
            },
            JobState::Cancelled,
        ),
    ];
    for (name, end, state) in rows {
        let mut world = World::new();
        let job = world.start_job(tasks(1));
        world.advance(5);
        end(&mut world, job);
        assert_eq!(table_sizes(&world), [1, 1, 1, 2], "{name}");
        let record = nth_record(&world, 0);
        assert_eq!((record.view.job.state, record.end), (state, AttemptEnd::WithJob), "{name}");
        assert_eq!((record.view.nodes.as_slice(), record.view.job.id), (&["n1".to_owned()][..], job), "{name}");
        assert_eq!(*world.job(job), *record.view.job, "{name}: the record equals the job in the state");
    }
}

#[test]
fn one_that_never_started_leaves_one_too() {
    let mut world = World::new();
    let job = world.submit(tasks(1));
    world.cancel(job);
    assert_eq!(table_sizes(&world), [1, 1, 1, 2]);
    let record = nth_record(&world, 0);
    assert_eq!((record.view.job.run.as_ref(), record.view.nodes.len()), (None, 0));
}

#[test]
fn each_attempt_has_its_own() {
    let mut world = World::new();
    let job = world.start_job(tasks(1));

    // The first attempt is requeued.
    world.requeue(job);
    world.end("n1", job, 1, EndKind::Ordered, BY_SIGTERM);
    assert_eq!(world.job_state(job), JobState::Pending);
    let first = nth_record(&world, 0);
    assert_eq!((first.end, first.view.job.attempt.0, first.view.job.exit.signal), (AttemptEnd::Requeued, 1, 15));

    // The second attempt loses its node.
    world.place(job, &["n1"]);
    world.lose_node("n1");
    let second = nth_record(&world, 1);
    assert_eq!((second.end, second.view.job.attempt.0), (AttemptEnd::NodeFail, 2));

    // The job is cancelled while it waits for a third.
    world.cancel(job);
    let last = nth_record(&world, 2);
    assert_eq!(
        (last.end, last.view.job.state, last.view.job.reason),
        (AttemptEnd::WithJob, JobState::Cancelled, Reason::None)
    );
    assert_eq!(table_sizes(&world)[0], 3);
}

#[test]
fn what_is_forgotten_leaves_nothing() {
    let mut world = World::new();
    let job = world.start_job(tasks(1));
    world.end("n1", job, 1, EndKind::Exited, EXIT_OK);

    let record = record_keys(&world)[0];
    let ended_job = world.job(job).clone();
    let digests = vec![ended_job.script, ended_job.environment];
    let deletion = RecordDeletion {
        record,
        uid: ended_job.owner.uid,
        uses: digests.clone(),
        last_uses: digests,
        array: None,
        step_places: 0,
        id_round: None,
    };
    let command = Command::ForgetHistory(vec![deletion]);
    assert_eq!(world.apply(command.clone()), Outcome::Done { count: 1 });
    assert_eq!((table_sizes(&world), world.mirror.blob_count()), ([0, 0, 0, 0], 2), "the job still uses its blobs");

    // Once the job has been purged too, nothing uses the blobs.
    world.advance(400);
    world.apply(command);
    assert_eq!((world.state.job_count(), world.mirror.blob_count()), (0, 0));
}

#[test]
fn keys_sort_by_job_and_by_time() {
    // The first job ends after the second.
    let first = RecordKey { job: JobId(1), ended: TimeMs(900), restarts: 1 };
    let second = RecordKey { job: JobId(2), ended: TimeMs(300), restarts: 7 };
    assert!(first.key() < second.key());
    assert!(first.time_key() > second.time_key());
    assert!(first.user_key(1) < second.user_key(2));

    assert_eq!(RecordKey::from_key(&first.key()), Some(first));
    assert_eq!(RecordKey::from_time_key(&second.time_key()), Some(second));
    assert_eq!(RecordKey::from_key(&[0; 15]), None);
    assert_eq!(RecordKey::from_time_key(&[]), None);
}

/// Returns a sealed job that has completed, and whose record says that files are missing.
fn job_with_kept_files() -> (World, JobId) {
    let mut world = World::new();
    world.register("n1", Inventory { has_depot: true, seals: true, ..cpus(4) });
    let workspace = Workspace { porter: "n1".into(), list: Some(digest(5)), ..Workspace::default() };
    let image = PinnedImage {
        digest: digest(4),
        bytes: 5,
        architectures: Vec::new(),
        is_sent: true,
        is_there: true,
        cuda: None,
    };
    let job = world.start_job(JobSpec {
        workspace: Some(Box::new(workspace)),
        image: Some(Box::new(image)),
        container_image: Some("/image.tar".into()),
        nodes_max: Some(1),
        ..tasks(1)
    });
    world.end("n1", job, 1, EndKind::Exited, exit_code(0));
    assert_eq!(world.act(&ROOT, Act::Depot(DepotEvent::Kept(job, "they were lost".into()))), Ok(1));
    assert_eq!(nth_record(&world, 0).view.job.state, JobState::Completed);
    (world, job)
}

#[test]
fn the_record_of_a_failed_restore_promises_nothing() {
    let mut world = World::new();
    let job = world.start_job(tasks(1));
    world.advance(117);
    world.report("n1", job, 1, released_with(world.now, small_checkpoint()));
    let outcomes = ["it tries another restore", "up to 117 s of its work lost; it starts again from its beginning"];
    for (attempt, outcome) in (2..).zip(outcomes) {
        world.place(job, &["n1"]);
        world.end("n1", job, attempt, EndKind::RestoreFailed, EXIT_OK);
        let text = nth_record(&world, attempt as usize - 1).view.job.reason_text.clone();
        assert_eq!(text, Some(format!("it could not be restored on n1; {outcome}")));
    }
}

#[test]
fn the_record_of_a_move_is_corrected_when_the_job_starts_over() {
    let mut world = World::new();
    let job = world.start_job(tasks(1));
    world.advance(117);
    world.report("n1", job, 1, released_with(world.now, small_checkpoint()));
    let mut recorded = nth_record(&world, 0).view.job;
    assert!(recorded.reason_text.as_ref().unwrap().ends_with("it continues where it was"));

    world.try_place(Placement { starts_over: true, ..world.placement(job, None, &["n2"]) }).unwrap();
    let key = CorrectedMove::key(recorded.id_round, job, recorded.restarts);
    let corrected: CorrectedMove = decode(&world.mirror.0[&(Table::RecordMove, key.to_vec())]).unwrap();
    corrected.correct(recorded.make_mut());
    let text = recorded.reason_text.clone().unwrap();
    assert!(text.contains("117 s of its work lost; it starts again from its beginning: no machine"), "{text}");
}

#[test]
fn a_failure_after_the_record_is_kept_as_long_as_the_record() {
    let (mut world, job) = job_with_kept_files();
    let failure = Act::Depot(DepotEvent::Failed(job, "they have not come home".into()));

    let mut earlier = world.clone();
    let commands = vec![Command::Act { who: ROOT, act: failure.clone() }];
    earlier.state.apply(Entry { version: version::PROJECTS, stamp: world.now, commands }, &mut earlier.mirror);
    assert_eq!((earlier.job_state(job), earlier.mirror.count(Table::RecordFailure)), (JobState::Failed, 0));

    assert_eq!(world.act(&ROOT, failure), Ok(1));
    let [record] = record_keys(&world)[..] else { panic!("the job has one record") };
    let stored: LateFailure = decode(&world.mirror.0[&(Table::RecordFailure, record.key().to_vec())]).unwrap();
    assert_eq!(stored, LateFailure { exit: exit_code(1), reason_text: Some("they have not come home".into()) });

    let deletion = RecordDeletion {
        record,
        uid: ALICE.uid,
        uses: Vec::new(),
        last_uses: Vec::new(),
        array: None,
        step_places: 0,
        id_round: None,
    };
    world.apply_ok(Command::ForgetHistory(vec![deletion]));
    assert_eq!(world.mirror.count(Table::RecordFailure), 0);
}
