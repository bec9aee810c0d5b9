//! Tests how much memory and storage a user's jobs take, and the limit on it.

use crate::build::*;
use gpun_core::{
    Command, JobId, Refusal,
    command::{Act, Blob, Identity, JobChange, Submit},
    job::Job,
    long::LongParts,
    mirror::{Table, decode, encode},
    settings::Settings,
    spec::JobSpec,
};

fn limited(most: u64) -> World {
    let mut world = World::new();
    world.configure(Settings { user_bytes_max: Some(most), min_job_age_s: 10, ..settings() }, Vec::new());
    world
}

/// A submission with a script of its own.
fn with_script(world: &mut World, who: &Identity, number: u8, length: usize) -> Submit {
    let mut submit = world.submission(who, JobSpec { hold: true, ..tasks(1) });
    submit.script = digest(number);
    submit.blobs.push(Blob { digest: digest(number), bytes: vec![number; length] });
    submit
}

fn try_submit(world: &mut World, submit: Submit) -> Result<JobId, Refusal> {
    submitted(world.apply(Command::Submit(Box::new(submit))))
}

fn is_full(result: Result<JobId, Refusal>) -> bool {
    matches!(result, Err(Refusal::UserFull { .. }))
}

#[test]
fn a_user_has_a_limit_and_gets_room_back() {
    let mut world = limited(50_000);
    let submit = |world: &mut World, who: &Identity, number| {
        let submit = with_script(world, who, number, 20_000);
        try_submit(world, submit)
    };
    let first = submit(&mut world, &ALICE, 10).expect("the first fits");
    submit(&mut world, &ALICE, 11).expect("the second fits");
    assert!(is_full(submit(&mut world, &ALICE, 12)));
    submit(&mut world, &ALICE, 11).expect("a script that the user has already counts once");
    submit(&mut world, &BOB, 11).expect("others have their own limit");
    submit(&mut world, &OPERATOR, 13).expect("operators have none");
    submit(&mut world, &OPERATOR, 14).expect("operators have none");
    submit(&mut world, &OPERATOR, 15).expect("operators have none");
    let mut by_root = with_script(&mut world, &ALICE, 16, 20_000);
    by_root.submitter = Some(ROOT.uid);
    let by_root = try_submit(&mut world, by_root).expect("an operator may submit it for the user");
    assert!(world.state.bytes_of(ALICE.uid) > 50_000);

    // Ended jobs count until they leave the queue.
    for job in [first, by_root] {
        world.act(&ALICE, Act::Cancel(one(job))).expect("cancelled");
    }
    assert!(is_full(submit(&mut world, &ALICE, 12)));
    world.pass(11);
    submit(&mut world, &ALICE, 12).expect("there is room again");
}

#[test]
fn a_change_is_limited_too() {
    let mut world = limited(20_000);
    let job = world.submit(JobSpec { hold: true, ..tasks(1) });
    let change = |length| JobChange { exclude: Some(vec!["n1".to_owned(); length]), ..JobChange::default() };
    let before = world.state.bytes_of(ALICE.uid);
    assert!(matches!(world.act(&ALICE, update(job, change(1000))), Err(Refusal::UserFull { .. })));
    world.act(&ALICE, update(job, change(100))).expect("fits");
    let after = world.state.bytes_of(ALICE.uid);
    assert!(after > before + 4000);
    assert_eq!(world.job(job).footprint.record, world.job(job).spec.footprint());
    world.act(&ALICE, update(job, change(0))).expect("smaller");
    assert!(world.state.bytes_of(ALICE.uid) < after - 4000);
    world.act(&ROOT, update(job, change(1000))).expect("operators may");
}

#[test]
fn tasks_that_get_a_record_of_their_own_count() {
    let mut world = limited(12_000);
    let job = world.submit(array(1, 100, None));
    let hold = |tasks: &[u32]| Act::Hold { jobs: some(job, tasks), as_user: false };
    assert_eq!(world.act(&ALICE, hold(&[1, 2, 3, 4, 5, 6, 7, 8])), Ok(4), "as many as there is room for");
    assert!(matches!(world.act(&ALICE, hold(&[20])), Err(Refusal::UserFull { .. })));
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
    let first = requests.next().expect("the rest of the array");
    assert!(requests.all(|other| other.is_same(first)));
}

fn long(length: usize) -> JobSpec {
    JobSpec {
        args: vec!["a".repeat(10); length],
        submit_line: Some("sbatch job.sh".to_owned()),
        container_mounts: vec!["/a:/b".to_owned()],
        node_list: ["n2", "n1", "n2"].map(str::to_owned).to_vec(),
        ..tasks(1)
    }
}

#[test]
fn long_parts_live_in_the_store() {
    let mut short = long(3);
    assert_eq!(short.take_long_parts(), None);
    assert_eq!((short.args.len(), short.node_list.as_slice()), (3, &["n2".to_owned(), "n1".to_owned()][..]));

    let mut world = World::new();
    let whole = long(100_000);
    let mut spec = JobSpec { hold: true, node_list: Vec::new(), ..whole.clone() };
    let parts = spec.take_long_parts().expect("long");
    let bytes = encode(&parts);
    spec.long = Some(digest(7));
    assert!(encode(&spec).len() < 300);
    let mut submit = world.submission(&ALICE, spec.clone());
    assert_eq!(try_submit(&mut world, submit.clone()), Err(Refusal::BlobMissing));
    submit.blobs.push(Blob { digest: digest(7), bytes: bytes.clone() });
    let job = try_submit(&mut world, submit).expect("accepted");
    assert_eq!(world.state.bytes_of(ALICE.uid), u64::from(spec.footprint()) + 6 + bytes.len() as u64);

    // Another job with the same parts need not bring them.
    let again = world.submission(&ALICE, spec);
    let again = try_submit(&mut world, again).expect("accepted");
    for job in [job, again] {
        world.act(&ALICE, Act::Cancel(one(job))).expect("cancelled");
    }
    let key = (Table::Blob, digest(7).0.to_vec());
    let stored: LongParts = decode(&world.mirror.0[&key]).expect("long parts");
    let mut shown: Job = world.job(job).clone();
    shown.put_back(stored);
    assert_eq!((&shown.spec.args, &shown.spec.submit_line), (&whole.args, &whole.submit_line));
    assert_eq!((&shown.spec.container_mounts, shown.spec.long), (&whole.container_mounts, None));
    world.pass(400);
    assert_eq!((world.state.job_count(), world.state.bytes_of(ALICE.uid)), (0, 0));
    assert!(world.mirror.0.contains_key(&key), "the history names it");
}
