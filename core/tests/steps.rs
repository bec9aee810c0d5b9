//! Steps of a running job: their numbers, their records, and what they cost.

use crate::build::*;
use gpun_core::{
    Command, Entry, JobId, Outcome, Refusal, RequestId, TimeMs,
    checkpoint::Checkpoint,
    command::{Act, ENTRY_VERSION, EndKind, JobEvent, JobReport, PartEndReport, StepEnded},
    history::{AttemptEnd, AttemptRecord, RecordDeletion, RecordKey, STEPS_KEPT, StepId, StepRecord},
    job::{ExitStatus, JobState, Usage},
    mirror::{MirrorSink, Table, decode},
    settings::Settings,
    step::{LIVE_MAX, NewStep, StepSpec},
};

fn running(world: &mut World) -> JobId {
    let job = world.submit(tasks(2));
    world.place(job, &["n1"]);
    world.launch("n1", job, world.job(job).attempt.0);
    job
}

fn spec(name: &str) -> StepSpec {
    StepSpec { name: name.into(), submit_line: Some(format!("srun {name}")), ..StepSpec::default() }
}

fn new_step(job: JobId, request: u128, spec: StepSpec) -> Command {
    let new = NewStep { job, request: RequestId(request.to_be_bytes()), spec, token: digest(9) };
    Command::CreateStep { who: ALICE, new: Box::new(new) }
}

fn step_end(step: u32, at: TimeMs) -> JobEvent {
    let exit = ExitStatus { code: (step % 2) as u8, signal: 0 };
    JobEvent::StepEnded(StepEnded {
        step,
        at,
        exit,
        usage: Usage::default(),
        cancelled: false,
        oom: false,
        timed_out: false,
        ran_ms: None,
    })
}

fn create(world: &mut World, job: JobId, spec: StepSpec) -> Result<u32, Refusal> {
    let request = u128::from_be_bytes(world.request().0);
    match world.apply(new_step(job, request, spec)) {
        Outcome::StepMade { step, .. } => Ok(step),
        Outcome::Refused(refusal) => Err(refusal),
        other => panic!("{other:?}"),
    }
}

/// The records of ended steps on disk, in the order of their keys: number, name and state.
fn kept(mirror: &Mirror) -> Vec<(StepId, String, JobState)> {
    let records = mirror.0.iter().filter(|((table, _), _)| *table == Table::StepRecord);
    let records = records.map(|(_, value)| decode::<StepRecord>(value).expect("record"));
    records.map(|record| (record.id, record.name, record.state)).collect()
}

fn record(number: u32, name: &str, state: JobState) -> (StepId, String, JobState) {
    (StepId::Number(number), name.to_owned(), state)
}

#[test]
fn a_step_leaves_its_record_when_it_ends_and_numbers_go_on() {
    let mut world = World::new();
    let job = running(&mut world);
    assert_eq!(create(&mut world, job, spec("a")), Ok(0));
    assert_eq!(create(&mut world, job, spec("b")), Err(Refusal::StepBusy));
    assert_eq!(kept(&world.mirror), []);
    world.report("n1", job, 1, step_end(0, world.now));
    assert_eq!((world.state.steps_of(job).count(), world.state.bytes_of(ALICE.uid)), (0, job_bytes(&world, job)));
    assert_eq!(kept(&world.mirror), [record(0, "a", JobState::Completed)]);
    assert_eq!(create(&mut world, job, spec("b")), Ok(1));
    // A report that comes twice changes nothing.
    world.report("n1", job, 1, step_end(0, world.now));
    world.end("n1", job, 1, EndKind::Exited, (0, 0));
    let both = [record(0, "a", JobState::Completed), record(1, "b", JobState::Cancelled)];
    assert_eq!(kept(&world.mirror), both);
    let ended: Vec<AttemptRecord> = world
        .mirror
        .0
        .iter()
        .filter(|((table, _), _)| *table == Table::Record)
        .map(|(_, value)| decode(value).expect("record"))
        .collect();
    assert_eq!((ended.len(), ended[0].step_places, ended[0].steps.len()), (1, 2, 0));

    let record = RecordKey { job, ended: world.job(job).ended.expect("its end"), restarts: 0 };
    let forget = |step_places| {
        let (uses, last_uses) = (Vec::new(), Vec::new());
        Command::ForgetHistory(vec![RecordDeletion {
            record,
            uid: ALICE.uid,
            uses,
            last_uses,
            array: None,
            step_places,
        }])
    };
    world.apply(forget(1));
    assert_eq!(kept(&world.mirror), both[1..]);
    world.apply(forget(2));
    assert_eq!(kept(&world.mirror), []);
}

fn job_bytes(world: &World, job: JobId) -> u64 {
    let job = world.job(job);
    // The job's script and environment have three bytes each.
    u64::from(job.footprint.record) + 6
}

#[test]
fn each_run_counts_its_own() {
    let mut world = World::new();
    let job = running(&mut world);
    assert_eq!(create(&mut world, job, spec("first")), Ok(0));
    world.act(&ALICE, Act::Requeue { jobs: one(job), hold: false }).expect("requeued");
    world.end("n1", job, 1, EndKind::Ordered, (0, 15));
    world.place(job, &["n1"]);
    world.launch("n1", job, 2);
    assert_eq!(create(&mut world, job, spec("second")), Ok(0));
    world.report("n1", job, 2, step_end(0, world.now));
    assert_eq!(
        kept(&world.mirror),
        [record(0, "first", JobState::Cancelled), record(0, "second", JobState::Completed)]
    );
    let requeued = world.mirror.0.iter().find(|((table, _), _)| *table == Table::Record).expect("record").1;
    let requeued: AttemptRecord = decode(requeued).expect("record");
    assert_eq!((requeued.end, requeued.step_places), (AttemptEnd::Requeued, 1));
}

#[test]
fn steps_at_the_same_time_are_limited_in_number_and_in_bytes() {
    let mut world = World::new();
    let job = running(&mut world);
    let shared = || StepSpec { overlap: true, ..spec("x") };
    let mut entry = |commands: Vec<Command>| world.entry(world.now, commands);
    let commands = (0..=LIVE_MAX as u128).map(|request| new_step(job, 1_000_000 + request, shared())).collect();
    let outcomes = entry(commands);
    assert!(matches!(outcomes[LIVE_MAX - 1], Outcome::StepMade { step, .. } if step as usize == LIVE_MAX - 1));
    assert_eq!(outcomes[LIVE_MAX], Outcome::Refused(Refusal::StepBusy));

    let mut world = World::new();
    world.configure(Settings { user_bytes_max: Some(10_000), ..settings() }, Vec::new());
    let job = running(&mut world);
    let long = StepSpec { submit_line: Some("x".repeat(10_000)), ..shared() };
    assert!(matches!(create(&mut world, job, long), Err(Refusal::UserFull { .. })));
    assert_eq!(create(&mut world, job, shared()), Ok(0));
}

/// Counts what reaches the disk.
#[derive(Default)]
struct Work {
    changes: usize,
    bytes: usize,
    mirror: Mirror,
}

impl MirrorSink for Work {
    fn put(&mut self, table: Table, key: &[u8], value: Vec<u8>) {
        (self.changes, self.bytes) = (self.changes + 1, self.bytes + key.len() + value.len());
        self.mirror.put(table, key, value);
    }

    fn delete(&mut self, table: Table, key: &[u8]) {
        self.changes += 1;
        self.mirror.delete(table, key);
    }
}

/// A loop of `srun` in a job: the last step costs what the first does, in memory and on disk, and the history has a limit.
#[test]
fn a_step_costs_the_same_after_many() {
    let mut world = World::new();
    let job = running(&mut world);
    let node = world.state.node_named("n1").expect("node").id;
    let mut work = Work { mirror: world.mirror.clone(), ..Work::default() };
    let mut cost = Vec::new();
    let count = 2 * STEPS_KEPT + 500;
    for number in 0..count {
        (work.changes, work.bytes) = (0, 0);
        let reports = vec![JobReport { job, attempt: world.job(job).attempt, event: step_end(number, world.now) }];
        let name = if number.is_multiple_of(1000) { "x".repeat(900_000) } else { "true".to_owned() };
        let create = new_step(job, u128::from(number) + 1_000_000, spec(&name));
        for command in [create, Command::Report { node, reports }] {
            let entry = Entry { version: ENTRY_VERSION, stamp: world.now, commands: vec![command] };
            let outcome = world.state.apply(entry, &mut work).remove(0);
            let right = matches!(outcome, Outcome::StepMade { step, .. } if step == number);
            assert!(right || outcome == Outcome::Done { count: 1 }, "{number}: {outcome:?}");
        }
        assert_eq!(world.state.steps_of(job).count(), 0);
        cost.push((work.changes, work.bytes));
    }
    let (first, last) = (cost[1], cost[cost.len() - 1]);
    // The numbers themselves take some bytes more.
    assert!(first.0 == last.0 && last.1 < first.1 + 32, "{first:?} {last:?}");
    world.state.check().expect("state");
    assert_eq!(work.mirror.load(), world.state);
    let records = work.mirror.0.iter().filter(|((table, _), _)| *table == Table::StepRecord);
    let (mut numbers, mut bytes): (Vec<StepId>, usize) = (Vec::new(), 0);
    for (_, value) in records {
        bytes += value.len();
        numbers.push(decode::<StepRecord>(value).expect("record").id);
    }
    numbers.sort_unstable();
    let want: Vec<StepId> = (count - STEPS_KEPT..count).map(StepId::Number).collect();
    assert_eq!(numbers, want, "the last ones are kept");
    assert!(bytes < 12 << 20, "{bytes} bytes of records have to fit into one message");
}

/// The steps in a checkpoint continue with their job. A checkpoint that holds a step which has since ended is dropped.
#[test]
fn steps_go_on_with_their_job() {
    let mut world = World::new();
    let job = running(&mut world);
    assert_eq!(create(&mut world, job, StepSpec { exact: true, ..spec("a") }), Ok(0));
    assert_eq!(create(&mut world, job, StepSpec { overlap: true, ..spec("b") }), Ok(1));
    world.report("n1", job, 1, step_end(1, world.now));
    let saved = |steps: &[u32]| Checkpoint {
        manifest: digest(7),
        at: TimeMs(5),
        ran_s: 1,
        bytes: 1,
        node: None,
        failed: 0,
        steps: steps.to_vec(),
        kept: Vec::new(),
        before: None,
        processor: Vec::new(),
        gpus: None,
        took_ms: None,
    };
    world.report("n1", job, 1, JobEvent::Saved(saved(&[0, 1])));
    assert_eq!(world.job(job).checkpoint, None, "the srun of step 1 has gone on");
    world.report("n1", job, 1, JobEvent::Saved(saved(&[0])));
    assert!(world.job(job).checkpoint.is_some());
    let released = PartEndReport { checkpoint: Some(saved(&[0])), ..ended(world.now, EndKind::Released, (0, 9)) };
    world.report("n1", job, 1, JobEvent::Ended(released));
    assert_eq!(world.state.steps_of(job).count(), 0);

    world.place(job, &["n2"]);
    world.launch("n2", job, 2);
    let node = world.state.node_named("n2").expect("node").id;
    let steps: Vec<_> = world.state.steps_of(job).map(|step| (step.number, step.allocs.clone())).collect();
    let [(0, allocs)] = steps.as_slice() else { panic!("{steps:?}") };
    assert_eq!(allocs.iter().map(|one| (one.node, one.cpus.len(), one.tasks)).collect::<Vec<_>>(), [(node, 1, 1)]);
    assert_eq!(
        create(&mut world, job, StepSpec { exact: true, ..spec("c") }),
        Ok(2),
        "the other CPU is free, and 1 was used"
    );
    world.report("n2", job, 2, step_end(0, world.now));
    let all =
        [record(0, "a", JobState::Preempted), record(1, "b", JobState::Failed), record(0, "a", JobState::Completed)];
    assert_eq!(kept(&world.mirror), all);
}
