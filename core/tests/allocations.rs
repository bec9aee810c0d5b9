//! Tests allocations without a script, as `salloc` and `srun` make them, and steps on several nodes.

use gpun_core::{
    Command, JobId, Outcome, Refusal, RequestId,
    client::Client,
    command::{Act, EndKind, Identity, JobEvent, StepEnded},
    desired::desired,
    job::{ExitStatus, JobState, Reason},
    spec::JobSpec,
    step::{NewStep, StepSpec},
    task_usage::{Spread, TaskUsage},
    version::LOST_CLIENTS,
};

use crate::build::*;

/// Starts an allocation of two CPUs on each of `n1` and `n2`.
fn start_allocation(client: Client, spec: JobSpec) -> (World, JobId) {
    let mut world = World::new();
    let job = world.submit(JobSpec { client: Some(client), nodes_min: Some(2), ntasks: Some(4), ..spec });
    world.place(job, &["n1", "n2"]);
    for node in ["n1", "n2"] {
        world.launch(node, job, 1);
    }
    (world, job)
}

/// Creates a step, and describes its share of each node as `node:tasks/cpus`.
fn create_step(world: &mut World, job: JobId, spec: StepSpec) -> Result<String, Refusal> {
    let new = NewStep { job, request: world.next_request_id(), spec, token: digest(9) };
    let allocs = match world.apply(Command::CreateStep { who: ALICE, new: Box::new(new) }) {
        Outcome::StepMade { allocs, .. } => allocs,
        Outcome::Refused(refusal) => return Err(refusal),
        other => panic!("{other:?}"),
    };
    let mut shares = Vec::new();
    for alloc in &allocs {
        let name = &world.state.node(alloc.node).unwrap().name;
        shares.push(format!("{name}:{}/{}", alloc.tasks, alloc.cpus.len()));
    }
    Ok(shares.join(" "))
}

fn step_with_tasks(count: u32) -> StepSpec {
    StepSpec { ntasks: Some(count), ..StepSpec::default() }
}

fn end_step(world: &mut World, node: &str, job: JobId, number: u32, exit: ExitStatus) {
    let ended = step_ended(number, world.now, exit);
    assert_eq!(world.report(node, job, 1, JobEvent::StepEnded(ended)), Outcome::Done { count: 1 });
}

fn desired_step_count(world: &World, node: &str) -> usize {
    let node = world.node_id(node);
    desired(&world.state, node).jobs.iter().map(|job| job.steps.len()).sum()
}

#[test]
fn steps_are_laid_over_the_nodes_of_the_job() {
    for (spec, expected) in [
        (StepSpec::default(), Ok("n1:1/2 n2:1/2")),
        (step_with_tasks(1), Ok("n1:1/2")),
        (
            StepSpec { node_list: vec!["n1".into(), "n2".into()], tasks_on_nodes: vec![1, 2], ..step_with_tasks(3) },
            Ok("n1:1/2 n2:2/2"),
        ),
        (step_with_tasks(3), Ok("n1:2/2 n2:1/2")),
        (step_with_tasks(4), Ok("n1:2/2 n2:2/2")),
        (step_with_tasks(5), Err(Refusal::StepCpus)),
        (StepSpec { overcommit: true, ..step_with_tasks(5) }, Ok("n1:3/2 n2:2/2")),
        (StepSpec { exact: true, ..step_with_tasks(3) }, Ok("n1:2/2 n2:1/1")),
        (StepSpec { nodes: Some(1), ..step_with_tasks(2) }, Ok("n1:2/2")),
        (StepSpec { nodes: Some(1), ..step_with_tasks(3) }, Err(Refusal::StepCpus)),
        (StepSpec { nodes: Some(3), ..StepSpec::default() }, Err(Refusal::StepNodes)),
        (StepSpec { ntasks_per_node: Some(2), ..StepSpec::default() }, Ok("n1:2/2 n2:2/2")),
        // As in Slurm, `ntasks` takes precedence over `ntasks_per_node`.
        (StepSpec { ntasks_per_node: Some(1), ..step_with_tasks(3) }, Ok("n1:2/2 n2:1/2")),
        (StepSpec { ntasks_per_node: Some(3), ..StepSpec::default() }, Err(Refusal::StepCpus)),
        (StepSpec { node_list: strings(&["n2"]), ..StepSpec::default() }, Ok("n2:1/2")),
        (StepSpec { node_list: strings(&["n9"]), ..StepSpec::default() }, Err(Refusal::NodeConfigUnavailable)),
        (StepSpec { exclude: strings(&["n1"]), ..step_with_tasks(2) }, Ok("n2:2/2")),
        (StepSpec { relative: Some(1), ..StepSpec::default() }, Ok("n2:1/2")),
        (StepSpec { relative: Some(2), ..StepSpec::default() }, Err(Refusal::StepNodes)),
        (StepSpec { cpus_per_task: Some(2), ..step_with_tasks(2) }, Ok("n1:1/2 n2:1/2")),
        // Without a number of tasks, `--cpus-per-task` fills the nodes.
        (StepSpec { cpus_per_task: Some(1), ..StepSpec::default() }, Ok("n1:2/2 n2:2/2")),
        (StepSpec { cpus_per_task: Some(1), nodes: Some(1), ..StepSpec::default() }, Ok("n1:2/2")),
        (StepSpec { cpus_per_task: Some(2), ..StepSpec::default() }, Ok("n1:1/2 n2:1/2")),
        (StepSpec { cpus_per_task: Some(3), ..StepSpec::default() }, Err(Refusal::StepCpus)),
    ] {
        let (mut world, job) = start_allocation(Client::Salloc, JobSpec::default());
        let what = format!("{spec:?}");
        assert_eq!(create_step(&mut world, job, spec), expected.map(str::to_owned), "{what}");
    }
}

#[test]
fn a_step_takes_the_node_that_is_free() {
    let (mut world, job) = start_allocation(Client::Salloc, JobSpec::default());
    assert_eq!(create_step(&mut world, job, step_with_tasks(1)), Ok("n1:1/2".into()));
    assert_eq!(create_step(&mut world, job, step_with_tasks(1)), Ok("n2:1/2".into()));
    assert_eq!(create_step(&mut world, job, step_with_tasks(1)), Err(Refusal::StepBusy));
    end_step(&mut world, "n1", job, 0, EXIT_OK);
    assert_eq!(create_step(&mut world, job, step_with_tasks(1)), Ok("n1:1/2".into()));
}

#[test]
fn a_step_ends_with_its_last_node_and_srun_s_allocation_with_its_first_step() {
    // Each row has the step's exit status on n1 and on n2, and the job's state, reason and exit status.
    for (first, second, state, reason, total) in [
        (EXIT_OK, EXIT_OK, JobState::Completed, Reason::None, EXIT_OK),
        (exit_code(3), EXIT_OK, JobState::Failed, Reason::NonZeroExitCode, exit_code(3)),
        (exit_code(3), BY_SIGKILL, JobState::Failed, Reason::RaisedSignal(9), BY_SIGKILL),
    ] {
        let (mut world, job) = start_allocation(Client::Srun, JobSpec::default());
        create_step(&mut world, job, StepSpec::default()).unwrap();
        end_step(&mut world, "n1", job, 0, first);
        assert_eq!((desired_step_count(&world, "n1"), desired_step_count(&world, "n2")), (0, 1));
        assert_eq!(world.job_state(job), JobState::Running);

        end_step(&mut world, "n2", job, 0, second);
        let record = world.job(job);
        assert_eq!((record.state, record.reason, record.exit), (state, reason, total));
        assert!(record.is_completing(), "the containers have not ended yet");

        for node in ["n1", "n2"] {
            world.end(node, job, 1, EndKind::Ordered, EXIT_OK);
        }
        let record = world.job(job);
        assert_eq!((record.state, record.exit, record.is_over()), (state, total, true));
    }
}

/// Returns the act with which `salloc` ends its allocation when its command has exited with `code`.
fn finish(job: JobId, code: u8) -> Act {
    Act::Finish { jobs: one(job), exit: exit_code(code) }
}

#[test]
fn salloc_ends_its_allocation_and_no_other() {
    let (mut world, job) = start_allocation(Client::Salloc, JobSpec::default());
    assert_eq!(world.state.held_by_clients().map(|job| job.id).collect::<Vec<_>>(), [job]);
    create_step(&mut world, job, StepSpec::default()).unwrap();
    for node in ["n1", "n2"] {
        end_step(&mut world, node, job, 0, EXIT_OK);
    }
    assert_eq!(world.job_state(job), JobState::Running, "an allocation of salloc outlives its steps");

    assert_eq!(world.act(&BOB, finish(job, 0)), Err(Refusal::AccessDenied));
    assert_eq!(world.act(&ALICE, finish(job, 7)), Ok(1));
    assert_eq!((world.job_state(job), world.job(job).exit), (JobState::Failed, exit_code(7)));
    assert_eq!(world.state.held_by_clients().count(), 0);
    assert_eq!(world.act(&ALICE, finish(job, 0)), Err(Refusal::AlreadyDone));

    let batch = world.submit(tasks(1));
    assert!(matches!(world.act(&ALICE, finish(batch, 0)), Err(Refusal::Invalid { .. })));
}

#[test]
fn an_allocation_whose_client_has_gone_does_not_blame_its_user() {
    for (version, client, who, cancelled_by, text) in [
        (LOST_CLIENTS, Client::Srun, Identity::CONTROLLER, None, Some("its srun has exited or stopped answering")),
        (LOST_CLIENTS, Client::Salloc, Identity::CONTROLLER, None, Some("its salloc has exited or stopped answering")),
        (LOST_CLIENTS, Client::Srun, ALICE, Some(ALICE.uid), None),
        (LOST_CLIENTS, Client::Srun, Identity::ROOT, Some(0), None),
        (LOST_CLIENTS - 1, Client::Srun, Identity::CONTROLLER, Some(0), None),
    ] {
        let (mut world, running) = start_allocation(client, JobSpec::default());
        let waiting = world.submit(JobSpec { client: Some(client), ..tasks(1) });
        world.version = version;
        for job in [running, waiting] {
            assert_eq!(world.act(&who, Act::Cancel(one(job))), Ok(1));
        }
        for node in ["n1", "n2"] {
            world.end(node, running, 1, EndKind::Ordered, BY_SIGTERM);
        }
        for job in [running, waiting].map(|id| world.job(id)) {
            assert_eq!((job.state, job.is_over()), (JobState::Cancelled, true));
            assert_eq!((job.cancelled_by, job.reason_text.as_deref()), (cancelled_by, text), "{version} {who:?}");
        }
    }
}

#[test]
fn an_allocation_names_srun_if_a_node_has_killed_its_step_unasked() {
    for (version, is_asked, ran_ms, names_srun) in [
        (LOST_CLIENTS, false, Some(5), true),
        (LOST_CLIENTS, true, Some(5), false),
        (LOST_CLIENTS, false, None, false),
        (LOST_CLIENTS - 1, false, Some(5), false),
    ] {
        let (mut world, job) = start_allocation(Client::Srun, JobSpec::default());
        world.version = version;
        create_step(&mut world, job, StepSpec { nodes: Some(1), ..StepSpec::default() }).unwrap();
        if is_asked {
            world.act(&ALICE, Act::SignalStep { jobs: one(job), step: 0, signal: 9 }).unwrap();
        }
        let ended = StepEnded { cancelled: true, ran_ms, ..step_ended(0, world.now, BY_SIGKILL) };
        world.report("n1", job, 1, JobEvent::StepEnded(ended));
        let job = world.job(job);
        assert_eq!((job.state.is_final(), job.cancelled_by), (true, None));
        let text = job.reason_text.as_deref().unwrap_or_default();
        assert_eq!(text.contains("srun has exited"), names_srun, "{version} {is_asked} {ran_ms:?}");
    }
}

#[test]
fn an_allocation_is_never_requeued() {
    let (mut world, job) = start_allocation(Client::Salloc, JobSpec { requeue: Some(true), ..JobSpec::default() });
    assert_eq!(world.act(&ALICE, Act::Requeue { jobs: one(job), hold: false }), Err(Refusal::RequeueDisabled));
    world.lose_node("n2");
    assert_eq!(world.job_state(job), JobState::NodeFail);

    // Somebody kills the container on the first node.
    let (mut world, job) = start_allocation(Client::Salloc, JobSpec::default());
    world.end("n1", job, 1, EndKind::Exited, BY_SIGKILL);
    assert_eq!(world.job_state(job), JobState::NodeFail);

    let (mut world, job) = start_allocation(Client::Salloc, JobSpec::default());
    world.end("n1", job, 1, EndKind::TimeLimit, BY_SIGTERM);
    assert_eq!(world.job_state(job), JobState::Timeout);
}

#[test]
fn a_step_loses_a_node_and_the_job_goes_on() {
    let (mut world, job) = start_allocation(Client::Salloc, JobSpec { no_kill: Some(true), ..JobSpec::default() });
    create_step(&mut world, job, StepSpec::default()).unwrap();
    world.lose_node("n2");
    assert_eq!((world.job_state(job), world.state.steps_of(job).count()), (JobState::Running, 1));
    end_step(&mut world, "n1", job, 0, EXIT_OK);
    assert_eq!(world.state.steps_of(job).count(), 0);
    assert_eq!(create_step(&mut world, job, StepSpec::default()), Ok("n1:1/2".into()));
}

#[test]
fn an_allocation_may_have_components_and_is_no_array() {
    let mut world = World::new();
    let mut submit = world.submission(&ALICE, JobSpec { client: Some(Client::Srun), ..tasks(1) });
    submit.components = vec![tasks(1)];
    submit.request = RequestId([7; 16]);
    let leader = world.send(submit).unwrap();
    let clients: Vec<_> = world.state.components_of(leader).map(|job| (job.spec.client, job.needs_client())).collect();
    assert_eq!(clients, [(Some(Client::Srun), true), (Some(Client::Srun), false)], "only the leader needs a client");

    let array = JobSpec { client: Some(Client::Srun), ..array(1, 2, None) };
    assert!(matches!(world.try_submit(&ALICE, array), Err(Refusal::Invalid { .. })));
}

#[test]
fn a_node_reports_its_tasks_once_and_only_as_its_own() {
    let (mut world, job) = start_allocation(Client::Srun, JobSpec::default());
    create_step(&mut world, job, step_with_tasks(4)).unwrap();
    let usage = TaskUsage { tasks: 2, read_bytes: Spread::of_task(3, 9), ..TaskUsage::default() };
    let ended = StepEnded { task_usage: Some(Box::new(usage)), ..step_ended(0, world.now, ExitStatus::default()) };
    for _ in 0..2 {
        world.report("n2", job, 1, JobEvent::StepEnded(ended.clone()));
    }
    let recorded = world.state.step_records(job).remove(0).task_usage.unwrap();
    assert_eq!((recorded.tasks, recorded.read_bytes.total, recorded.read_bytes.max.node), (2, 9, 1));
}

#[test]
fn an_allocation_whose_step_is_killed_fails() {
    let (mut world, job) = start_allocation(Client::Srun, JobSpec::default());
    create_step(&mut world, job, StepSpec { nodes: Some(1), ..StepSpec::default() }).unwrap();
    world.act(&ALICE, Act::SignalStep { jobs: one(job), step: 0, signal: 9 }).unwrap();
    end_step(&mut world, "n1", job, 0, BY_SIGKILL);
    assert_eq!(world.job_state(job), JobState::Failed);
}

#[test]
fn an_allocation_at_its_time_limit_times_out_however_its_tasks_exit() {
    for nodes in [1, 2] {
        for exit in [EXIT_OK, exit_code(1), BY_SIGTERM] {
            let (mut world, job) = start_allocation(Client::Srun, JobSpec::default());
            create_step(&mut world, job, StepSpec { nodes: Some(nodes), ..StepSpec::default() }).unwrap();
            let ended = StepEnded { job_timed_out: true, ..step_ended(0, world.now, exit) };
            world.report("n1", job, 1, JobEvent::StepEnded(ended));
            assert_eq!(world.job_state(job), JobState::Timeout, "{nodes} {exit:?}");
            assert_eq!(world.job(job).reason, Reason::TimeLimit);
        }
    }
}

/// The node first reports that the step's tasks were killed, and only then that it has sent the job away.
#[test]
fn an_allocation_whose_machine_is_taken_back_is_preempted() {
    for is_taken in [false, true] {
        let (mut world, job) = start_allocation(Client::Srun, JobSpec::default());
        create_step(&mut world, job, StepSpec { nodes: Some(1), ..StepSpec::default() }).unwrap();
        if is_taken {
            world.register("n1", taken_back_by(1000));
        }

        let ended = StepEnded { cancelled: true, ..step_ended(0, world.now, BY_SIGKILL) };
        world.report("n1", job, 1, JobEvent::StepEnded(ended));
        let state = if is_taken { JobState::Running } else { JobState::Cancelled };
        assert_eq!(world.job_state(job), state);

        world.end("n1", job, 1, EndKind::Released, BY_SIGKILL);
        let state = if is_taken { JobState::Preempted } else { JobState::Cancelled };
        assert_eq!(world.job_state(job), state);
    }
}
