//! Tests the steps of a running job: their numbers, their records in the history, and their cost.

use crate::build::*;
use gpun_core::{
    Command, Entry, JobId, Outcome, Refusal, RequestId, TimeMs,
    checkpoint::Checkpoint,
    command::{ENTRY_VERSION, EndKind, JobEvent, JobReport, StepEnded},
    history::{AttemptEnd, AttemptRecord, RecordDeletion, RecordKey, STEPS_KEPT, StepId, StepRecord},
    job::JobState,
    mirror::{MirrorSink, Table, decode},
    node::{GresInventory, Inventory},
    settings::Settings,
    spec::{GresRequest, JobSpec},
    step::{LIVE_MAX, NewStep, StepSpec},
};

fn named_step(name: &str) -> StepSpec {
    StepSpec { name: name.into(), submit_line: Some(format!("srun {name}")), ..StepSpec::default() }
}

fn create_step_command(job: JobId, request: u128, spec: StepSpec) -> Command {
    let new = NewStep { job, request: RequestId(request.to_be_bytes()), spec, token: digest(9) };
    Command::CreateStep { who: ALICE, new: Box::new(new) }
}

/// Returns the end of a step. Steps with an even number succeed, and the others fail.
fn step_end(step: u32, at: TimeMs) -> JobEvent {
    JobEvent::StepEnded(step_ended(step, at, exit_code((step % 2) as u8)))
}

/// Creates a step, and returns its number.
fn create_step(world: &mut World, job: JobId, spec: StepSpec) -> Result<u32, Refusal> {
    let request = u128::from_be_bytes(world.next_request_id().0);
    match world.apply(create_step_command(job, request, spec)) {
        Outcome::StepMade { step, .. } => Ok(step),
        Outcome::Refused(refusal) => Err(refusal),
        other => panic!("{other:?}"),
    }
}

/// Returns the number, name and state of each step in the history, in the order of their keys.
fn stored_steps(mirror: &Mirror) -> Vec<(StepId, String, JobState)> {
    let records =
        mirror.values(Table::StepRecord).map(|bytes| decode::<StepRecord>(bytes).expect("the record decodes"));
    records.map(|record| (record.id, record.name, record.state)).collect()
}

fn stored_step(number: u32, name: &str, state: JobState) -> (StepId, String, JobState) {
    (StepId::Number(number), name.to_owned(), state)
}

fn stored_attempts(mirror: &Mirror) -> Vec<AttemptRecord> {
    mirror.values(Table::Record).map(|bytes| decode(bytes).expect("the record decodes")).collect()
}

/// Returns the command that deletes an attempt of Alice's from the history, with its first `step_places` steps.
fn forget_history(record: RecordKey, step_places: u32) -> Command {
    let deletion = RecordDeletion {
        record,
        uid: ALICE.uid,
        uses: Vec::new(),
        last_uses: Vec::new(),
        array: None,
        step_places,
        id_round: None,
    };
    Command::ForgetHistory(vec![deletion])
}

#[test]
fn a_step_leaves_its_record_when_it_ends_and_numbers_go_on() {
    let mut world = World::new();
    let job = world.start_job(tasks(2));
    assert_eq!(create_step(&mut world, job, named_step("a")), Ok(0));
    assert_eq!(create_step(&mut world, job, named_step("b")), Err(Refusal::StepBusy));
    assert_eq!(stored_steps(&world.mirror), []);

    // An ended step moves from the state to the history, and no longer counts for its user.
    world.report("n1", job, 1, step_end(0, world.now));
    assert_eq!((world.state.steps_of(job).count(), world.state.bytes_of(ALICE.uid)), (0, job_bytes(&world, job)));
    assert_eq!(stored_steps(&world.mirror), [stored_step(0, "a", JobState::Completed)]);
    assert_eq!(create_step(&mut world, job, named_step("b")), Ok(1));

    // A repeated report changes nothing. The job's end cancels the step that still runs.
    world.report("n1", job, 1, step_end(0, world.now));
    world.end("n1", job, 1, EndKind::Exited, EXIT_OK);
    let both = [stored_step(0, "a", JobState::Completed), stored_step(1, "b", JobState::Cancelled)];
    assert_eq!(stored_steps(&world.mirror), both);
    let attempts = stored_attempts(&world.mirror);
    assert_eq!((attempts.len(), attempts[0].step_places, attempts[0].steps.len()), (1, 2, 0));

    // The steps are deleted with their attempt.
    let record = RecordKey { job, ended: world.job(job).ended.expect("the job has ended"), restarts: 0 };
    world.apply(forget_history(record, 1));
    assert_eq!(stored_steps(&world.mirror), both[1..]);
    world.apply(forget_history(record, 2));
    assert_eq!(stored_steps(&world.mirror), []);
}

/// Returns the bytes that a job without steps counts for its user.
fn job_bytes(world: &World, job: JobId) -> u64 {
    let job = world.job(job);
    // The job's script and environment have three bytes each.
    u64::from(job.footprint.record) + 6
}

#[test]
fn each_run_counts_its_own() {
    let mut world = World::new();
    let job = world.start_job(tasks(2));
    assert_eq!(create_step(&mut world, job, named_step("first")), Ok(0));

    world.requeue(job);
    world.end("n1", job, 1, EndKind::Ordered, BY_SIGTERM);
    world.place(job, &["n1"]);
    world.launch("n1", job, 2);
    assert_eq!(create_step(&mut world, job, named_step("second")), Ok(0));
    world.report("n1", job, 2, step_end(0, world.now));
    assert_eq!(
        stored_steps(&world.mirror),
        [stored_step(0, "first", JobState::Cancelled), stored_step(0, "second", JobState::Completed)]
    );
    let requeued = stored_attempts(&world.mirror).remove(0);
    assert_eq!((requeued.end, requeued.step_places), (AttemptEnd::Requeued, 1));
}

#[test]
fn steps_at_the_same_time_are_limited_in_number_and_in_bytes() {
    let mut world = World::new();
    let job = world.start_job(tasks(2));
    let overlapping = StepSpec { overlap: true, ..named_step("x") };
    let requests = 1_000_000..=1_000_000 + LIVE_MAX as u128;
    let commands = requests.map(|request| create_step_command(job, request, overlapping.clone())).collect();
    let outcomes = world.apply_entry(world.now, commands);
    assert!(matches!(outcomes[LIVE_MAX - 1], Outcome::StepMade { step, .. } if step as usize == LIVE_MAX - 1));
    assert_eq!(outcomes[LIVE_MAX], Outcome::Refused(Refusal::StepBusy));

    let mut world = World::new();
    world.configure(Settings { user_bytes_max: Some(10_000), ..settings() }, Vec::new());
    let job = world.start_job(tasks(2));
    let long = StepSpec { submit_line: Some("x".repeat(10_000)), ..overlapping.clone() };
    assert!(matches!(create_step(&mut world, job, long), Err(Refusal::UserFull { .. })));
    assert_eq!(create_step(&mut world, job, overlapping), Ok(0));
}

/// A mirror that counts the changes and bytes that are written to it.
#[derive(Default)]
struct CountingMirror {
    changes: usize,
    bytes: usize,
    mirror: Mirror,
}

impl MirrorSink for CountingMirror {
    fn put(&mut self, table: Table, key: &[u8], value: Vec<u8>) {
        self.changes += 1;
        self.bytes += key.len() + value.len();
        self.mirror.put(table, key, value);
    }

    fn delete(&mut self, table: Table, key: &[u8]) {
        self.changes += 1;
        self.mirror.delete(table, key);
    }
}

/// A job calls `srun` in a loop. The last step costs as much as an early one, in memory and on disk, and the history
/// keeps only the newest steps.
#[test]
fn a_step_costs_the_same_after_many() {
    let mut world = World::new();
    let job = world.start_job(tasks(2));
    let node = world.node_id("n1");
    let mut disk = CountingMirror { mirror: world.mirror.clone(), ..CountingMirror::default() };

    // Each step is created and ended. Every thousandth has a very long name.
    let mut costs = Vec::new();
    let count = 2 * STEPS_KEPT + 500;
    for number in 0..count {
        disk.changes = 0;
        disk.bytes = 0;
        let reports = vec![JobReport { job, attempt: world.job(job).attempt, event: step_end(number, world.now) }];
        let name = if number.is_multiple_of(1000) { "x".repeat(900_000) } else { "true".to_owned() };
        let create = create_step_command(job, u128::from(number) + 1_000_000, named_step(&name));
        for command in [create, Command::Report { node, reports }] {
            let entry = Entry { version: ENTRY_VERSION, stamp: world.now, commands: vec![command] };
            let outcome = world.state.apply(entry, &mut disk).remove(0);
            let is_created = matches!(outcome, Outcome::StepMade { step, .. } if step == number);
            assert!(is_created || outcome == Outcome::Done { count: 1 }, "{number}: {outcome:?}");
        }
        assert_eq!(world.state.steps_of(job).count(), 0);
        costs.push((disk.changes, disk.bytes));
    }

    // Step 0 has a long name, so step 1 is the measure. Larger step numbers take a few more bytes.
    let (early_changes, early_bytes) = costs[1];
    let (last_changes, last_bytes) = costs[costs.len() - 1];
    assert_eq!(last_changes, early_changes);
    assert!(last_bytes < early_bytes + 32, "the last step wrote {last_bytes} bytes, an early one {early_bytes}");
    world.state.check().expect("the state's invariants hold");
    assert_eq!(disk.mirror.load(), world.state);

    let mut numbers: Vec<StepId> = stored_steps(&disk.mirror).into_iter().map(|(id, _, _)| id).collect();
    numbers.sort_unstable();
    let expected: Vec<StepId> = (count - STEPS_KEPT..count).map(StepId::Number).collect();
    assert_eq!(numbers, expected, "the newest steps are kept");
    let bytes: usize = disk.mirror.values(Table::StepRecord).map(Vec::len).sum();
    assert!(bytes < 12 << 20, "{bytes} bytes of records have to fit into one message");
}

#[test]
fn a_step_inherits_only_the_gpus_that_a_job_with_whole_nodes_requested() {
    let mut world = World::new();
    let offered = GresInventory { name: "gpu".into(), kind: None, count: 4, files: Vec::new() };
    world.register("n1", Inventory { gres: vec![offered], ..cpus(4) });
    let gres = vec![GresRequest { name: "gpu".into(), kind: None, count: 2, bare: false }];
    let job = world.submit(JobSpec { exclusive: true, gres, ..tasks(4) });
    let mut placement = world.placement(job, None, &["n1"]);
    placement.allocs[0].gres[0].indexes = (0..4).collect();
    world.try_place(placement).unwrap();
    world.launch("n1", job, 1);

    assert_eq!(create_step(&mut world, job, named_step("a")), Ok(0));
    let step = world.state.steps_of(job).next().unwrap();
    assert_eq!(step.allocs[0].gres.as_ref().unwrap()[0].indexes.len(), 2);
}

fn checkpoint_with_steps(steps: &[u32]) -> Checkpoint {
    Checkpoint { ran_s: 1, steps: steps.to_vec(), ..small_checkpoint() }
}

#[test]
fn a_saved_step_ends_with_its_attempt() {
    let mut world = World::new();
    let job = world.start_job(tasks(2));
    assert_eq!(create_step(&mut world, job, named_step("a")), Ok(0));
    let saved_at = world.now.plus_s(17);
    world.advance(19);
    world.report("n1", job, 1, released_with(saved_at, checkpoint_with_steps(&[0])));

    let step: StepRecord = decode(world.mirror.values(Table::StepRecord).next().unwrap()).unwrap();
    assert_eq!(step.ended, stored_attempts(&world.mirror)[0].view.job.ended);
}

/// The steps in a checkpoint continue with their job. A checkpoint that holds a step which has since ended is dropped.
#[test]
fn steps_go_on_with_their_job() {
    let mut world = World::new();
    let job = world.start_job(tasks(2));
    assert_eq!(create_step(&mut world, job, StepSpec { exact: true, ..named_step("a") }), Ok(0));
    assert_eq!(create_step(&mut world, job, StepSpec { overlap: true, ..named_step("b") }), Ok(1));
    world.report("n1", job, 1, step_end(1, world.now));

    // Step 1 has ended, so only a checkpoint without it is accepted.
    world.report("n1", job, 1, JobEvent::Saved(checkpoint_with_steps(&[0, 1])));
    assert_eq!(world.job(job).checkpoint, None, "the srun of step 1 has already seen its end");
    world.report("n1", job, 1, JobEvent::Saved(checkpoint_with_steps(&[0])));
    assert!(world.job(job).checkpoint.is_some());

    // The job is saved and leaves n1.
    world.report("n1", job, 1, released_with(world.now, checkpoint_with_steps(&[0])));
    assert_eq!(world.state.steps_of(job).count(), 0);

    // Step 0 continues on n2.
    world.place(job, &["n2"]);
    world.launch("n2", job, 2);
    let node = world.node_id("n2");
    let steps: Vec<_> = world.state.steps_of(job).map(|step| (step.number, step.allocs.clone())).collect();
    let [(0, allocs)] = steps.as_slice() else { panic!("{steps:?}") };
    assert_eq!(
        allocs.iter().map(|alloc| (alloc.node, alloc.cpus.len(), alloc.tasks)).collect::<Vec<_>>(),
        [(node, 1, 1)]
    );
    assert_eq!(
        create_step(&mut world, job, StepSpec { exact: true, ..named_step("c") }),
        Ok(2),
        "the other CPU is free, and step number 1 is not used again"
    );

    world.report("n2", job, 2, step_end(0, world.now));
    let expected = [
        stored_step(0, "a", JobState::Preempted),
        stored_step(1, "b", JobState::Failed),
        stored_step(0, "a", JobState::Completed),
    ];
    assert_eq!(stored_steps(&world.mirror), expected);
}

/// A drain ends the step, and only then is the dump stored that was taken before the drain.
#[test]
fn a_checkpoint_that_was_announced_at_a_steps_end_continues_that_step() {
    for precedes_checkpoint in [true, false] {
        let mut world = World::new();
        let job = world.start_job(tasks(2));
        assert_eq!(create_step(&mut world, job, named_step("a")), Ok(0));
        let step_end = StepEnded { cancelled: true, precedes_checkpoint, ..step_ended(0, world.now, EXIT_OK) };
        world.report("n1", job, 1, JobEvent::StepEnded(step_end));

        // The script can use the step's CPUs at once, and no user is shown the step's token.
        assert_eq!(create_step(&mut world, job, named_step("b")), Ok(1));
        let shown = gpun_core::view::shown(&gpun_core::Shared::new(world.job(job).clone()));
        assert!(shown.run.as_ref().unwrap().steps_for_checkpoint.is_empty());

        world.report("n1", job, 1, JobEvent::Saved(checkpoint_with_steps(&[0])));
        world.report("n1", job, 1, JobEvent::Ended(ended(world.now, EndKind::Released, EXIT_OK)));
        assert_eq!(world.job(job).checkpoint.is_some(), precedes_checkpoint);

        world.place(job, &["n2"]);
        world.launch("n2", job, 2);
        let steps: Vec<_> = world.state.steps_of(job).map(|step| (step.number, step.is_live())).collect();
        assert_eq!(steps, if precedes_checkpoint { vec![(0, true)] } else { Vec::new() });
    }
}

#[test]
fn a_saved_step_has_its_cpu_time_in_the_attempt_that_it_left() {
    use gpun_core::task_usage::{Spread, TaskUsage};

    let mut world = World::new();
    let job = world.start_job(tasks(2));
    assert_eq!(create_step(&mut world, job, named_step("a")), Ok(0));
    let usage = TaskUsage { tasks: 1, cpu_ms: Spread::of_task(0, 1200), system_ms: 200, ..TaskUsage::default() };
    let JobEvent::Ended(mut end) = released_with(world.now, checkpoint_with_steps(&[0])) else { unreachable!() };
    end.saved_steps.push((0, usage));
    world.report("n1", job, 1, JobEvent::Ended(end));

    let step: StepRecord = decode(world.mirror.values(Table::StepRecord).next().unwrap()).unwrap();
    assert_eq!((step.usage.user_ms, step.usage.system_ms), (1000, 200));
    world.place(job, &["n2"]);
    assert_eq!(world.state.step_records(job)[0].task_usage, None);
}

#[test]
fn a_steps_variable_and_options_are_compared_with_its_job() {
    use gpun_core::{MemoryMib, spec::MemoryRequest::PerNode};

    let mut world = World::new();
    world.register("n1", Inventory { memory: MemoryMib(1000), ..cpus(4) });
    let job = world.start_job(JobSpec { memory: PerNode(MemoryMib(500)), ..tasks(2) });
    for (mib, own) in [(100, Some(MemoryMib(100))), (500, None)] {
        let spec = StepSpec { overlap: true, inherited_memory: Some(PerNode(MemoryMib(mib))), ..named_step("a") };
        assert!(create_step(&mut world, job, spec).is_ok());
        assert_eq!(world.state.steps_of(job).last().unwrap().allocs[0].memory, own, "{mib}");
    }
    let too_much = StepSpec { inherited_memory: Some(PerNode(MemoryMib(900))), ..named_step("a") };
    assert_eq!(create_step(&mut world, job, too_much), Err(Refusal::StepMemory));
    assert_eq!(create_step(&mut world, job, StepSpec { needs_gpus: true, ..named_step("a") }), Err(Refusal::Gres));
}

#[test]
fn the_first_nodes_name_means_the_current_node_until_the_job_starts_again() {
    let on = |node: &str| StepSpec { node_list: strings(&[node]), overlap: true, ..named_step("a") };
    let mut world = World::new();
    let job = world.start_job(tasks(1));
    world.report("n1", job, 1, released_with(world.now, small_checkpoint()));
    world.place(job, &["n2"]);
    world.launch("n2", job, 2);
    assert_eq!([on("n1"), on("n2")].map(|spec| create_step(&mut world, job, spec)), [Ok(0), Ok(1)]);
    assert!(world.state.steps_of(job).all(|step| step.allocs[0].node == world.node_id("n2")));
    let elsewhere = StepSpec { exclude: strings(&["n1"]), overlap: true, ..named_step("a") };
    assert!(create_step(&mut world, job, elsewhere).is_err());

    world.end("n2", job, 2, EndKind::Exited, exit_code(1));
    world.place(job, &["n2"]);
    world.launch("n2", job, 3);
    assert!(create_step(&mut world, job, on("n1")).is_err());
    assert!(create_step(&mut world, job, on("n2")).is_ok());
}
