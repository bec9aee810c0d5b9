//! Tests how much memory and storage a user's jobs take, and the limit on it.

use crate::build::*;
use gpun_core::{
    JobId, Refusal,
    command::{Act, Blob, Identity, JobChange, Submit},
    job::Job,
    long_parts::LongParts,
    mirror::{Table, decode, encode},
    settings::Settings,
    spec::JobSpec,
};

fn world_with_user_limit(bytes_max: u64) -> World {
    let mut world = World::new();
    world.configure(Settings { user_bytes_max: Some(bytes_max), min_job_age_s: 10, ..settings() }, Vec::new());
    world
}

/// Returns a submission of a held job whose script has 20,000 bytes. Equal numbers mean equal scripts.
fn large_submission(world: &mut World, who: &Identity, script_number: u8) -> Submit {
    let mut submit = world.submission(who, JobSpec { hold: true, ..tasks(1) });
    submit.script = digest(script_number);
    submit.blobs.push(Blob { digest: digest(script_number), bytes: vec![script_number; 20_000] });
    submit
}

fn submit_large(world: &mut World, who: &Identity, script_number: u8) -> Result<JobId, Refusal> {
    let submit = large_submission(world, who, script_number);
    world.send(submit)
}

fn is_full(result: Result<JobId, Refusal>) -> bool {
    matches!(result, Err(Refusal::UserFull { .. }))
}

#[test]
fn a_user_has_a_limit_and_gets_room_back() {
    let mut world = world_with_user_limit(50_000);
    let first = submit_large(&mut world, &ALICE, 10).expect("the first script fits");
    submit_large(&mut world, &ALICE, 11).expect("the second script fits");
    assert!(is_full(submit_large(&mut world, &ALICE, 12)));
    submit_large(&mut world, &ALICE, 11).expect("a script that the user has already counts once");
    submit_large(&mut world, &BOB, 11).expect("each user has a separate limit");

    submit_large(&mut world, &OPERATOR, 13).expect("operators have no limit");
    submit_large(&mut world, &OPERATOR, 14).expect("operators have no limit");
    submit_large(&mut world, &OPERATOR, 15).expect("operators have no limit");
    let mut by_root = large_submission(&mut world, &ALICE, 16);
    by_root.submitter = Some(ROOT.uid);
    let by_root = world.send(by_root).expect("root may exceed the limit on a user's behalf");
    assert!(world.state.bytes_of(ALICE.uid) > 50_000);

    // Ended jobs count until they leave the queue.
    for job in [first, by_root] {
        world.cancel(job);
    }
    assert!(is_full(submit_large(&mut world, &ALICE, 12)));
    world.advance(11);
    submit_large(&mut world, &ALICE, 12).expect("there is room again");
}

/// Returns a change whose size grows with `name_count`.
fn exclude_list(name_count: usize) -> JobChange {
    JobChange { exclude: Some(vec!["n1".to_owned(); name_count]), ..JobChange::default() }
}

#[test]
fn a_change_is_limited_too() {
    let mut world = world_with_user_limit(20_000);
    let job = world.submit(JobSpec { hold: true, ..tasks(1) });
    let before = world.state.bytes_of(ALICE.uid);
    assert!(matches!(world.act(&ALICE, update(job, exclude_list(1000))), Err(Refusal::UserFull { .. })));

    world.act(&ALICE, update(job, exclude_list(100))).expect("a short list fits");
    let after = world.state.bytes_of(ALICE.uid);
    assert!(after > before + 4000);
    assert_eq!(world.job(job).footprint.record, world.job(job).spec.footprint());

    world.act(&ALICE, update(job, exclude_list(0))).expect("the request can shrink");
    assert!(world.state.bytes_of(ALICE.uid) < after - 4000);
    world.act(&ROOT, update(job, exclude_list(1000))).expect("root may exceed the limit");
}

#[test]
fn tasks_that_get_a_record_of_their_own_count() {
    let mut world = world_with_user_limit(12_000);
    let job = world.submit(array(1, 100, None));
    let hold_eight = Act::Hold { jobs: some_tasks(job, &[1, 2, 3, 4, 5, 6, 7, 8]), as_user: false };
    assert_eq!(world.act(&ALICE, hold_eight), Ok(4), "only four more records fit");
    let hold_another = Act::Hold { jobs: some_tasks(job, &[20]), as_user: false };
    assert!(matches!(world.act(&ALICE, hold_another), Err(Refusal::UserFull { .. })));
    world.act(&ALICE, Act::Cancel(one(job))).expect("the whole array can always be cancelled");
}

#[test]
fn tasks_of_an_array_have_one_request_after_a_restart() {
    let mut world = World::new();
    let job = world.submit(array(1, 4, None));
    world.place_task(job, 1, "n1");
    world.submit(tasks(1));
    world.place_task(job, 2, "n1");

    let loaded = world.mirror.load();
    let mut requests = loaded.array_records(job).map(|job| &job.spec);
    let first = requests.next().expect("the array has a record");
    assert!(requests.all(|other| other.is_same(first)));
}

fn spec_with_args(count: usize) -> JobSpec {
    JobSpec {
        args: vec!["a".repeat(10); count],
        submit_line: Some("sbatch job.sh".to_owned()),
        container_mounts: vec!["/a:/b".to_owned()],
        node_list: ["n2", "n1", "n2"].map(str::to_owned).to_vec(),
        ..tasks(1)
    }
}

#[test]
fn long_parts_live_in_the_store() {
    // A short request keeps its parts, and loses only repeated node names.
    let mut short = spec_with_args(3);
    assert_eq!(short.take_long_parts(), None);
    assert_eq!((short.args.len(), short.node_list.as_slice()), (3, &["n2".to_owned(), "n1".to_owned()][..]));

    // A long request is replaced by a small one that names a blob.
    let mut world = World::new();
    let whole = spec_with_args(100_000);
    let mut spec = JobSpec { hold: true, node_list: Vec::new(), ..whole.clone() };
    let parts = spec.take_long_parts().expect("the request is long");
    let bytes = encode(&parts);
    spec.long = Some(digest(7));
    assert!(encode(&spec).len() < 300);

    // The submission must bring that blob, which counts for the user. Script and environment add 6 bytes.
    let mut submit = world.submission(&ALICE, spec.clone());
    assert_eq!(world.send(submit.clone()), Err(Refusal::BlobMissing));
    submit.blobs.push(Blob { digest: digest(7), bytes: bytes.clone() });
    let job = world.send(submit).expect("the job is accepted");
    assert_eq!(world.state.bytes_of(ALICE.uid), u64::from(spec.footprint()) + 6 + bytes.len() as u64);

    // Another job with the same parts need not bring them.
    let again = world.submission(&ALICE, spec);
    let again = world.send(again).expect("the job is accepted");

    // The stored parts restore the request, and outlive the jobs.
    for job in [job, again] {
        world.cancel(job);
    }
    let key = (Table::Blob, digest(7).0.to_vec());
    let stored: LongParts = decode(&world.mirror.0[&key]).expect("the long parts decode");
    let mut shown: Job = world.job(job).clone();
    shown.put_back(stored);
    assert_eq!((&shown.spec.args, &shown.spec.submit_line), (&whole.args, &whole.submit_line));
    assert_eq!((&shown.spec.container_mounts, shown.spec.long), (&whole.container_mounts, None));
    world.advance(400);
    assert_eq!((world.state.job_count(), world.state.bytes_of(ALICE.uid)), (0, 0));
    assert!(world.mirror.0.contains_key(&key), "the history still refers to the blob");
}
