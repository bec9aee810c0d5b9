//! Allocations without a script, and steps over several nodes.

use gpun_core::{
    Command, IndexSet, JobId, Outcome, Refusal, RequestId, TimeMs,
    checkpoint::EvictionNotice,
    client::Client,
    command::{Act, EndKind, JobEvent, StepEnded},
    desired::desired,
    job::{ExitStatus, JobState, Reason, Usage},
    node::Inventory,
    spec::JobSpec,
    step::{NewStep, StepSpec},
};

use crate::build::*;

/// An allocation of two CPUs on each of two nodes.
fn allocation(client: Client, spec: JobSpec) -> (World, JobId) {
    let mut world = World::new();
    let job = world.submit(JobSpec { client: Some(client), nodes_min: Some(2), ntasks: Some(4), ..spec });
    world.place(job, &["n1", "n2"]);
    ["n1", "n2"].iter().for_each(|node| drop(world.launch(node, job, 1)));
    (world, job)
}

fn exit(code: u8, signal: u8) -> ExitStatus {
    ExitStatus { code, signal }
}

/// Creates a step, and returns its node, CPUs and tasks as text.
fn step(world: &mut World, job: JobId, spec: StepSpec) -> Result<String, Refusal> {
    let new = NewStep { job, request: world.request(), spec, token: digest(9) };
    match world.apply(Command::CreateStep { who: ALICE, new: Box::new(new) }) {
        Outcome::StepMade { allocs, .. } => {
            let one = |alloc: &gpun_core::step::StepAlloc| {
                let name = &world.state.node(alloc.node).unwrap().name;
                format!("{name}:{}/{}", alloc.tasks, alloc.cpus.len())
            };
            Ok(allocs.iter().map(one).collect::<Vec<_>>().join(" "))
        }
        Outcome::Refused(refusal) => Err(refusal),
        other => panic!("{other:?}"),
    }
}

fn end_step(world: &mut World, node: &str, job: JobId, number: u32, exit: ExitStatus) {
    let ended = StepEnded {
        step: number,
        at: world.now,
        exit,
        usage: Usage::default(),
        cancelled: false,
        oom: false,
        timed_out: false,
        ran_ms: None,
    };
    assert_eq!(world.report(node, job, 1, JobEvent::StepEnded(ended)), Outcome::Done { count: 1 });
}

fn steps_on(world: &World, node: &str) -> usize {
    let node = world.state.node_named(node).unwrap().id;
    desired(&world.state, node).jobs.iter().map(|job| job.steps.len()).sum()
}

#[test]
fn steps_are_laid_over_the_nodes_of_the_job() {
    let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
    let tasks = |ntasks: u32| StepSpec { ntasks: Some(ntasks), ..StepSpec::default() };
    for (spec, right) in [
        (StepSpec::default(), Ok("n1:1/2 n2:1/2")),
        (tasks(1), Ok("n1:1/2")),
        (tasks(3), Ok("n1:2/2 n2:1/2")),
        (tasks(4), Ok("n1:2/2 n2:2/2")),
        (tasks(5), Err(Refusal::StepCpus)),
        (StepSpec { overcommit: true, ..tasks(5) }, Ok("n1:3/2 n2:2/2")),
        (StepSpec { exact: true, ..tasks(3) }, Ok("n1:2/2 n2:1/1")),
        (StepSpec { nodes: Some(1), ..tasks(2) }, Ok("n1:2/2")),
        (StepSpec { nodes: Some(1), ..tasks(3) }, Err(Refusal::StepCpus)),
        (StepSpec { nodes: Some(3), ..StepSpec::default() }, Err(Refusal::StepNodes)),
        (StepSpec { ntasks_per_node: Some(2), ..StepSpec::default() }, Ok("n1:2/2 n2:2/2")),
        // As in Slurm, the number of tasks goes before the number for each node.
        (StepSpec { ntasks_per_node: Some(1), ..tasks(3) }, Ok("n1:2/2 n2:1/2")),
        (StepSpec { ntasks_per_node: Some(3), ..StepSpec::default() }, Err(Refusal::StepCpus)),
        (StepSpec { node_list: names(&["n2"]), ..StepSpec::default() }, Ok("n2:1/2")),
        (StepSpec { node_list: names(&["n9"]), ..StepSpec::default() }, Err(Refusal::NodeConfigUnavailable)),
        (StepSpec { exclude: names(&["n1"]), ..tasks(2) }, Ok("n2:2/2")),
        (StepSpec { relative: Some(1), ..StepSpec::default() }, Ok("n2:1/2")),
        (StepSpec { relative: Some(2), ..StepSpec::default() }, Err(Refusal::StepNodes)),
        (StepSpec { cpus_per_task: Some(2), ..tasks(2) }, Ok("n1:1/2 n2:1/2")),
    ] {
        let (mut world, job) = allocation(Client::Salloc, JobSpec::default());
        let what = format!("{spec:?}");
        assert_eq!(step(&mut world, job, spec), right.map(str::to_owned), "{what}");
    }
}

#[test]
fn a_step_takes_the_node_that_is_free() {
    let (mut world, job) = allocation(Client::Salloc, JobSpec::default());
    let one = || StepSpec { ntasks: Some(1), ..StepSpec::default() };
    assert_eq!(step(&mut world, job, one()), Ok("n1:1/2".into()));
    assert_eq!(step(&mut world, job, one()), Ok("n2:1/2".into()));
    assert_eq!(step(&mut world, job, one()), Err(Refusal::StepBusy));
    end_step(&mut world, "n1", job, 0, exit(0, 0));
    assert_eq!(step(&mut world, job, one()), Ok("n1:1/2".into()));
}

#[test]
fn a_step_ends_with_its_last_node_and_srun_s_allocation_with_its_first_step() {
    for (first, second, state, reason, total) in [
        ((0, 0), (0, 0), JobState::Completed, Reason::None, exit(0, 0)),
        ((3, 0), (0, 0), JobState::Failed, Reason::NonZeroExitCode, exit(3, 0)),
        ((3, 0), (0, 9), JobState::Failed, Reason::RaisedSignal(9), exit(0, 9)),
    ] {
        let (mut world, job) = allocation(Client::Srun, JobSpec::default());
        step(&mut world, job, StepSpec::default()).unwrap();
        end_step(&mut world, "n1", job, 0, exit(first.0, first.1));
        assert_eq!((steps_on(&world, "n1"), steps_on(&world, "n2")), (0, 1));
        assert_eq!(world.job_state(job), JobState::Running);
        end_step(&mut world, "n2", job, 0, exit(second.0, second.1));
        let record = world.job(job);
        assert_eq!((record.state, record.reason, record.exit), (state, reason, total));
        assert!(record.is_completing(), "its containers are still there");
        for node in ["n1", "n2"] {
            world.end(node, job, 1, EndKind::Ordered, (0, 0));
        }
        let record = world.job(job);
        assert_eq!((record.state, record.exit, record.is_over()), (state, total, true));
    }
}

#[test]
fn salloc_ends_its_allocation_and_no_other() {
    let finish = |job, code| Act::Finish { jobs: one(job), exit: exit(code, 0) };
    let (mut world, job) = allocation(Client::Salloc, JobSpec::default());
    assert_eq!(world.state.held_by_clients().map(|job| job.id).collect::<Vec<_>>(), [job]);
    step(&mut world, job, StepSpec::default()).unwrap();
    for node in ["n1", "n2"] {
        end_step(&mut world, node, job, 0, exit(0, 0));
    }
    assert_eq!(world.job_state(job), JobState::Running, "salloc's lives on after a step");
    assert_eq!(world.act(&BOB, finish(job, 0)), Err(Refusal::AccessDenied));
    assert_eq!(world.act(&ALICE, finish(job, 7)), Ok(1));
    assert_eq!((world.job_state(job), world.job(job).exit), (JobState::Failed, exit(7, 0)));
    assert_eq!(world.state.held_by_clients().count(), 0);
    assert_eq!(world.act(&ALICE, finish(job, 0)), Err(Refusal::AlreadyDone));
    let batch = world.submit(tasks(1));
    assert!(matches!(world.act(&ALICE, finish(batch, 0)), Err(Refusal::Invalid { .. })));
}

#[test]
fn an_allocation_is_never_requeued() {
    let (mut world, job) = allocation(Client::Salloc, JobSpec { requeue: Some(true), ..JobSpec::default() });
    assert_eq!(world.act(&ALICE, Act::Requeue { jobs: one(job), hold: false }), Err(Refusal::RequeueDisabled));
    let lost = world.state.node_named("n2").unwrap().id;
    world.done(Command::NodeLost { node: lost });
    assert_eq!(world.job_state(job), JobState::NodeFail);
    let (mut world, job) = allocation(Client::Salloc, JobSpec::default());
    // Somebody killed the container on the first node.
    world.end("n1", job, 1, EndKind::Exited, (0, 9));
    assert_eq!(world.job_state(job), JobState::NodeFail);
    let (mut world, job) = allocation(Client::Salloc, JobSpec::default());
    world.end("n1", job, 1, EndKind::TimeLimit, (0, 15));
    assert_eq!(world.job_state(job), JobState::Timeout);
}

#[test]
fn a_step_loses_a_node_and_the_job_goes_on() {
    let (mut world, job) = allocation(Client::Salloc, JobSpec { no_kill: Some(true), ..JobSpec::default() });
    step(&mut world, job, StepSpec::default()).unwrap();
    let lost = world.state.node_named("n2").unwrap().id;
    world.done(Command::NodeLost { node: lost });
    assert_eq!((world.job_state(job), world.state.steps_of(job).count()), (JobState::Running, 1));
    end_step(&mut world, "n1", job, 0, exit(0, 0));
    assert_eq!(world.state.steps_of(job).count(), 0);
    assert_eq!(step(&mut world, job, StepSpec::default()), Ok("n1:1/2".into()));
}

#[test]
fn an_allocation_may_have_components_and_is_no_array() {
    let mut world = World::new();
    let mut submit = world.submission(&ALICE, JobSpec { client: Some(Client::Srun), ..tasks(1) });
    submit.components = vec![tasks(1)];
    submit.request = RequestId([7; 16]);
    let leader = submitted(world.apply(Command::Submit(Box::new(submit)))).unwrap();
    let clients: Vec<_> = world.state.components_of(leader).map(|job| (job.spec.client, job.needs_client())).collect();
    assert_eq!(clients, [(Some(Client::Srun), true), (Some(Client::Srun), false)], "one client holds all");
    let array = JobSpec { client: Some(Client::Srun), ..array(1, 2, None) };
    assert!(matches!(world.try_submit(&ALICE, array), Err(Refusal::Invalid { .. })));
}

/// The node says first that the tasks were killed, then for whom.
#[test]
fn an_allocation_whose_machine_is_taken_back_is_preempted() {
    for is_taken in [false, true] {
        let (mut world, job) = allocation(Client::Srun, JobSpec::default());
        step(&mut world, job, StepSpec { nodes: Some(1), ..StepSpec::default() }).unwrap();
        let taken =
            EvictionNotice { since: TimeMs(1), until: None, uid: 1000, reason: String::new(), gpus: IndexSet::new() };
        if is_taken {
            world.register("n1", Inventory { taken_back: Some(Box::new(taken)), ..cpus(4) });
        }
        let ended = StepEnded {
            step: 0,
            at: world.now,
            exit: exit(0, 9),
            usage: Usage::default(),
            cancelled: true,
            oom: false,
            timed_out: false,
            ran_ms: None,
        };
        world.report("n1", job, 1, JobEvent::StepEnded(ended));
        let state = if is_taken { JobState::Running } else { JobState::Cancelled };
        assert_eq!(world.job_state(job), state);
        world.end("n1", job, 1, EndKind::Released, (0, 9));
        let state = if is_taken { JobState::Preempted } else { JobState::Cancelled };
        assert_eq!(world.job_state(job), state);
    }
}
