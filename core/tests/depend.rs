//! Tests dependencies: which events satisfy each kind, and which make it impossible to satisfy.

use crate::build::*;
use gpun_core::{
    Command, Entry, IndexSet, JobId, Refusal,
    command::{Act, ENTRY_VERSION, EndKind, JobChange, JobRef},
    dependency::{Condition, Dependency, DependencyKind},
    job::{Job, JobState, Reason},
    partition::Partition,
    spec::JobSpec,
};

fn all_of(conditions: &[Condition]) -> Option<Dependency> {
    Some(Dependency { conditions: conditions.to_vec(), any: false })
}

fn any_of(conditions: &[Condition]) -> Option<Dependency> {
    Some(Dependency { conditions: conditions.to_vec(), any: true })
}

fn dependent_job(dependency: Option<Dependency>) -> JobSpec {
    JobSpec { dependency, ..tasks(1) }
}

/// The state of a job's dependencies.
#[derive(Debug, PartialEq, Eq)]
enum Readiness {
    Ready,
    Waiting,
    /// The dependency can never be satisfied.
    Never,
}

fn readiness(job: &Job) -> Readiness {
    assert_eq!(job.dependency.is_some(), job.eligible.is_none(), "a job is eligible once it has no dependency");
    match &job.dependency {
        None => Readiness::Ready,
        Some(dependency) if dependency.is_lost() => Readiness::Never,
        Some(_) => Readiness::Waiting,
    }
}

/// The way in which an awaited job ends.
#[derive(Debug, Clone, Copy)]
enum Ending {
    Success,
    Failure,
    Cancelled,
}

/// Ends a pending job. Unless it is cancelled, it first runs on `n1`.
fn run_to_end(world: &mut World, job: JobId, end: Ending) {
    if let Ending::Cancelled = end {
        world.cancel(job);
        return;
    }
    world.place(job, &["n1"]);
    report_exit(world, job, end);
}

/// Reports that the script of a job on `n1` has exited.
fn report_exit(world: &mut World, job: JobId, end: Ending) {
    let attempt = world.job(job).attempt.0;
    let code = if let Ending::Success = end { 0 } else { 1 };
    world.end("n1", job, attempt, EndKind::Exited, exit_code(code));
}

#[test]
fn each_kind_is_met_or_lost_by_an_end() {
    use DependencyKind::{After, AfterAny, AfterBurstBuffer, AfterCorr, AfterNotOk, AfterOk};
    for (kind, end, expected) in [
        (After, Ending::Success, Readiness::Ready),
        (After, Ending::Cancelled, Readiness::Ready),
        (AfterAny, Ending::Success, Readiness::Ready),
        (AfterAny, Ending::Failure, Readiness::Ready),
        (AfterAny, Ending::Cancelled, Readiness::Ready),
        (AfterOk, Ending::Success, Readiness::Ready),
        (AfterOk, Ending::Failure, Readiness::Never),
        (AfterOk, Ending::Cancelled, Readiness::Never),
        (AfterNotOk, Ending::Success, Readiness::Never),
        (AfterNotOk, Ending::Failure, Readiness::Ready),
        (AfterNotOk, Ending::Cancelled, Readiness::Ready),
        (AfterCorr, Ending::Success, Readiness::Ready),
        (AfterCorr, Ending::Failure, Readiness::Never),
        (AfterBurstBuffer, Ending::Failure, Readiness::Ready),
    ] {
        // The result is the same for a job submitted before the end and one submitted after it.
        let mut world = World::new();
        let first = world.submit(tasks(1));
        let before = world.submit(dependent_job(all_of(&[Condition::new(kind, first)])));
        assert_eq!(readiness(world.job(before)), Readiness::Waiting, "{kind:?}");
        assert!(world.try_place(world.placement(before, None, &["n1"])).is_err(), "a waiting job cannot be placed");
        run_to_end(&mut world, first, end);
        let after = world.submit(dependent_job(all_of(&[Condition::new(kind, first)])));
        for job in [before, after] {
            assert_eq!(readiness(world.job(job)), expected, "{kind:?} {end:?}");
        }
    }
}

#[test]
fn after_counts_from_the_start_and_may_wait_on() {
    let mut world = World::new();
    let first = world.submit(tasks(1));
    let after_start = Condition::new(DependencyKind::After, first);
    let delayed_spec =
        dependent_job(all_of(&[Condition { delay_min: 2, ..Condition::new(DependencyKind::After, first) }]));
    let immediate = world.submit(dependent_job(all_of(&[after_start])));
    let delayed = world.submit(delayed_spec.clone());

    world.place(first, &["n1"]);
    assert_eq!(readiness(world.job(immediate)), Readiness::Ready);
    assert_eq!(readiness(world.job(delayed)), Readiness::Waiting);
    assert_eq!(world.state.next_due().map(|due| due.since_s(world.now)), Some(120));

    // The end of the first job does not shorten the delay.
    report_exit(&mut world, first, Ending::Failure);
    world.advance(119);
    assert_eq!(readiness(world.job(delayed)), Readiness::Waiting);

    // For a job that is submitted later, the delay still counts from the start of the first.
    let submitted_late = world.submit(delayed_spec);
    world.advance(1);
    assert_eq!(readiness(world.job(delayed)), Readiness::Ready);
    assert_eq!(readiness(world.job(submitted_late)), Readiness::Ready);
}

#[test]
fn all_of_several_or_any() {
    // Each row says how the first of two jobs ends, whether one condition suffices, and the readiness after each end.
    for (first_ending, is_any, expected) in [
        (Ending::Success, false, [Readiness::Waiting, Readiness::Ready]),
        (Ending::Failure, false, [Readiness::Never, Readiness::Never]),
        (Ending::Success, true, [Readiness::Ready, Readiness::Ready]),
        (Ending::Failure, true, [Readiness::Waiting, Readiness::Ready]),
    ] {
        let mut world = World::new();
        let first = world.submit(tasks(1));
        let second = world.submit(tasks(1));
        let conditions = [first, second].map(|job| Condition::new(DependencyKind::AfterOk, job));
        let job = world.submit(dependent_job(if is_any { any_of(&conditions) } else { all_of(&conditions) }));

        run_to_end(&mut world, first, first_ending);
        let after_first = readiness(world.job(job));
        run_to_end(&mut world, second, Ending::Success);
        assert_eq!([after_first, readiness(world.job(job))], expected, "{first_ending:?} {is_any}");
    }
}

#[test]
fn a_whole_array_counts_when_its_last_task_ends() {
    for (kind, ends, expected) in [
        (DependencyKind::AfterOk, [Ending::Success, Ending::Success], Readiness::Ready),
        (DependencyKind::AfterOk, [Ending::Failure, Ending::Success], Readiness::Never),
        (DependencyKind::AfterNotOk, [Ending::Failure, Ending::Success], Readiness::Ready),
        (DependencyKind::AfterNotOk, [Ending::Success, Ending::Success], Readiness::Never),
        (DependencyKind::AfterAny, [Ending::Failure, Ending::Failure], Readiness::Ready),
        (DependencyKind::AfterCorr, [Ending::Success, Ending::Success], Readiness::Ready),
    ] {
        let mut world = World::new();
        let array_id = world.submit(array(0, 1, None));
        let job = world.submit(dependent_job(all_of(&[Condition::new(kind, array_id)])));
        assert!(world.job(job).dependency.as_ref().unwrap().conditions[0].whole_array);
        for (task, end) in [0, 1].into_iter().zip(ends) {
            assert_eq!(readiness(world.job(job)), Readiness::Waiting, "{kind:?} before task {task}");
            let task = world.place_task(array_id, task, "n1");
            report_exit(&mut world, task, end);
            // The dependency remembers a job's end even after that job's record is removed.
            world.advance(world.state.settings().min_job_age_s);
        }
        assert_eq!(readiness(world.job(job)), expected, "{kind:?} {ends:?}");
    }

    // `After` is satisfied when the last task has started.
    let mut world = World::new();
    let array_id = world.submit(array(0, 1, None));
    let after_start = world.submit(dependent_job(all_of(&[Condition::new(DependencyKind::After, array_id)])));
    world.place_task(array_id, 0, "n1");
    assert_eq!(readiness(world.job(after_start)), Readiness::Waiting);
    world.place_task(array_id, 1, "n1");
    assert_eq!(readiness(world.job(after_start)), Readiness::Ready);
}

/// Returns a request that waits for the success of one array task.
fn after_task(array_id: JobId, task: u32) -> JobSpec {
    dependent_job(all_of(&[Condition { task: Some(task), ..Condition::new(DependencyKind::AfterOk, array_id) }]))
}

#[test]
fn one_task_of_an_array() {
    let mut world = World::new();
    let array_id = world.submit(array(0, 2, None));
    let job = world.submit(after_task(array_id, 1));
    assert_eq!(world.try_submit(&ALICE, after_task(array_id, 7)), Err(Refusal::Dependency), "the array has no task 7");

    for number in [0, 1] {
        assert_eq!(readiness(world.job(job)), Readiness::Waiting);
        let task = world.place_task(array_id, number, "n1");
        report_exit(&mut world, task, Ending::Success);
    }
    assert_eq!(readiness(world.job(job)), Readiness::Ready);

    world.cancel(array_id);
    let too_late = world.submit(after_task(array_id, 2));
    assert_eq!(readiness(world.job(too_late)), Readiness::Never, "task 2 was cancelled while it waited");
}

fn readiness_of_tasks<const N: usize>(world: &World, array_id: JobId, numbers: [u32; N]) -> [Readiness; N] {
    numbers.map(|number| readiness(world.state.array_task(array_id, number).expect("the task exists")))
}

#[test]
fn corresponding_tasks_wait_for_each_other() {
    let mut world = World::new();
    let array_id = world.submit(array(0, 2, None));
    let first = world.place_task(array_id, 0, "n1");
    report_exit(&mut world, first, Ending::Success);
    let spec =
        JobSpec { dependency: all_of(&[Condition::new(DependencyKind::AfterCorr, array_id)]), ..array(0, 3, None) };
    let next = world.submit(spec);
    assert_eq!(readiness_of_tasks(&world, next, [0, 1, 3]), [Readiness::Ready, Readiness::Waiting, Readiness::Waiting]);

    let second = world.place_task(array_id, 1, "n1");
    report_exit(&mut world, second, Ending::Failure);
    assert_eq!(readiness_of_tasks(&world, next, [0, 1, 2]), [Readiness::Ready, Readiness::Never, Readiness::Waiting]);

    let third = world.place_task(array_id, 2, "n1");
    report_exit(&mut world, third, Ending::Success);
    // Task 3 has no counterpart, so it depends on the whole array, in which a task failed.
    assert_eq!(readiness_of_tasks(&world, next, [2, 3]), [Readiness::Ready, Readiness::Never]);
}

fn named(name: &str) -> JobSpec {
    JobSpec { name: name.to_owned(), ..tasks(1) }
}

fn singleton(name: &str) -> JobSpec {
    JobSpec { dependency: all_of(&[Condition::new(DependencyKind::Singleton, JobId(0))]), ..named(name) }
}

fn readiness_of_jobs(world: &World, jobs: &[JobId]) -> Vec<Readiness> {
    jobs.iter().map(|job| readiness(world.job(*job))).collect()
}

#[test]
fn a_singleton_waits_for_earlier_ones_and_running_ones_of_its_name() {
    use Readiness::{Ready, Waiting};
    let mut world = World::new();
    let earlier = world.submit(named("a"));
    let chain: Vec<JobId> = (0..3).map(|_| world.submit(singleton("a"))).collect();
    let other_name = world.submit(singleton("b"));
    let later = world.submit(named("a"));
    assert_eq!(readiness(world.job(other_name)), Ready, "jobs with another name do not count");
    assert_eq!(readiness_of_jobs(&world, &chain), [Waiting, Waiting, Waiting]);
    let other_user = world.try_submit(&BOB, singleton("a")).unwrap();
    assert_eq!(readiness(world.job(other_user)), Ready, "jobs of another user do not count");

    world.place(later, &["n2"]);
    run_to_end(&mut world, earlier, Ending::Success);
    assert_eq!(readiness_of_jobs(&world, &chain), [Waiting, Waiting, Waiting], "a later job counts while it runs");
    world.end("n2", later, 1, EndKind::Exited, EXIT_OK);
    assert_eq!(readiness_of_jobs(&world, &chain), [Ready, Waiting, Waiting]);

    // It does not matter how the earlier jobs end.
    run_to_end(&mut world, chain[1], Ending::Cancelled);
    run_to_end(&mut world, chain[0], Ending::Failure);
    assert_eq!(readiness(world.job(chain[2])), Ready);
}

#[test]
fn a_task_of_a_singleton_does_not_wait_for_a_job_that_waits_for_its_array() {
    let mut world = World::new();
    let first = world.submit(named("a"));
    let tasks = world.submit(JobSpec { array: array(0, 1, None).array, ..singleton("a") });
    world.advance(1);
    let after_tasks = all_of(&[Condition::new(DependencyKind::AfterOk, tasks)]);
    world.submit(JobSpec { dependency: after_tasks, ..named("a") });
    // This gives the task a record of its own.
    let task = JobRef { tasks: Some(IndexSet::from_iter([0])), ..one(tasks) };
    world.act(&ALICE, Act::Hold { jobs: task.clone(), as_user: true }).unwrap();
    world.act(&ALICE, Act::Release(task)).unwrap();
    run_to_end(&mut world, first, Ending::Success);
    assert_eq!(readiness_of_tasks(&world, tasks, [0, 1]), [Readiness::Ready, Readiness::Ready]);
}

#[test]
fn a_held_singleton_waits_for_a_job_that_started_before_its_release() {
    let mut world = World::new();
    let [alone, overtaken] = ["a", "b"].map(|name| world.submit(JobSpec { hold: true, ..singleton(name) }));
    let later = world.submit(named("b"));
    world.place(later, &["n2"]);
    for job in [alone, overtaken] {
        assert!(world.job(job).dependency.is_some());
        world.act(&ALICE, Act::Release(one(job))).unwrap();
    }
    assert_eq!(readiness_of_jobs(&world, &[alone, overtaken]), [Readiness::Ready, Readiness::Waiting]);
    world.end("n2", later, 1, EndKind::Exited, EXIT_OK);
    assert_eq!(readiness(world.job(overtaken)), Readiness::Ready);
}

/// Returns a request that waits for the success of `job`, and is cancelled if that becomes impossible.
fn cancelled_unless_ok(job: JobId) -> JobSpec {
    let dependency = all_of(&[Condition::new(DependencyKind::AfterOk, job)]);
    JobSpec { kill_on_invalid_dep: Some(true), ..dependent_job(dependency) }
}

#[test]
fn what_is_lost_ends_the_job_where_it_said_so_and_those_that_wait_for_it() {
    let mut world = World::new();
    let first = world.submit(tasks(1));
    let second = world.submit(cancelled_unless_ok(first));
    let third = world.submit(cancelled_unless_ok(second));
    let fourth = world.submit(dependent_job(all_of(&[Condition::new(DependencyKind::AfterOk, third)])));
    let fifth = world.submit(dependent_job(all_of(&[Condition::new(DependencyKind::AfterNotOk, second)])));

    run_to_end(&mut world, first, Ending::Failure);
    for job in [second, third] {
        let job = world.job(job);
        assert_eq!((job.state, job.reason), (JobState::Cancelled, Reason::DependencyNeverSatisfied));
        assert!(job.dependency.is_some(), "the cancelled job still shows its dependency");
    }
    assert_eq!((readiness(world.job(fourth)), readiness(world.job(fifth))), (Readiness::Never, Readiness::Ready));

    let late = world.submit(cancelled_unless_ok(first));
    assert_eq!(world.job_state(late), JobState::Cancelled);
}

#[test]
fn jobs_that_are_not_known() {
    let mut world = World::new();
    let unknown = JobId(9_999);

    // A condition that needs the job's result is refused.
    for kind in [DependencyKind::AfterOk, DependencyKind::AfterNotOk, DependencyKind::AfterCorr] {
        assert_eq!(
            world.try_submit(&ALICE, dependent_job(all_of(&[Condition::new(kind, unknown)]))),
            Err(Refusal::Dependency),
            "{kind:?}"
        );
    }

    // Any other condition counts as satisfied.
    for kind in [DependencyKind::After, DependencyKind::AfterAny, DependencyKind::AfterBurstBuffer] {
        let job = world.submit(dependent_job(all_of(&[Condition::new(kind, unknown)])));
        assert_eq!(readiness(world.job(job)), Readiness::Ready, "{kind:?}");
    }
    let known = world.submit(tasks(1));
    let job = world.submit(dependent_job(any_of(&[
        Condition::new(DependencyKind::AfterOk, known),
        Condition::new(DependencyKind::AfterAny, unknown),
    ])));
    assert_eq!(readiness(world.job(job)), Readiness::Ready);
}

/// Replaces the dependency of a job, and returns the job's readiness afterwards.
fn set_dependency(world: &mut World, job: JobId, dependency: Option<Dependency>) -> Result<Readiness, Refusal> {
    world.act(&ALICE, update(job, JobChange { dependency, ..JobChange::default() }))?;
    Ok(readiness(world.job(job)))
}

fn make_wait(world: &mut World, job: JobId, kind: DependencyKind, awaited: JobId) -> Result<Readiness, Refusal> {
    set_dependency(world, job, all_of(&[Condition::new(kind, awaited)]))
}

fn clear_dependency(world: &mut World, job: JobId) -> Result<Readiness, Refusal> {
    set_dependency(world, job, Some(Dependency::default()))
}

#[test]
fn a_change_of_the_dependency() {
    use DependencyKind::{AfterAny, AfterNotOk, AfterOk};
    let mut world = World::new();
    let first = world.submit(tasks(1));
    let second = world.submit(tasks(1));
    let third = world.submit(dependent_job(all_of(&[Condition::new(AfterOk, second)])));

    // A job cannot wait for itself, whether directly or through one or two other jobs.
    assert_eq!(make_wait(&mut world, first, AfterOk, first), Err(Refusal::Dependency));
    assert_eq!(make_wait(&mut world, second, AfterAny, third), Err(Refusal::CircularDependency));
    assert_eq!(make_wait(&mut world, second, AfterAny, first), Ok(Readiness::Waiting));
    assert_eq!(make_wait(&mut world, first, AfterAny, third), Err(Refusal::CircularDependency));
    assert_eq!(clear_dependency(&mut world, second), Ok(Readiness::Ready));

    // A condition on a job that has ended is decided at once.
    run_to_end(&mut world, first, Ending::Success);
    assert_eq!(make_wait(&mut world, second, AfterOk, first), Ok(Readiness::Ready));
    assert_eq!(make_wait(&mut world, second, AfterNotOk, first), Ok(Readiness::Never));
    assert_eq!(clear_dependency(&mut world, second), Ok(Readiness::Ready));

    // A running job cannot get a dependency.
    world.place(second, &["n1"]);
    assert_eq!(make_wait(&mut world, second, AfterOk, first), Err(Refusal::NotPending));
}

#[test]
fn holding_and_waiting_are_apart() {
    let mut world = World::new();
    let first = world.submit(tasks(1));
    let job = world
        .submit(JobSpec { hold: true, ..dependent_job(all_of(&[Condition::new(DependencyKind::AfterOk, first)])) });
    run_to_end(&mut world, first, Ending::Success);
    assert!(world.job(job).dependency.is_none() && world.job(job).priority == 0);
    world.act(&ALICE, Act::Release(one(job))).expect("the job can be released");
    assert_eq!(readiness(world.job(job)), Readiness::Ready);
}

#[test]
fn those_that_wait_stand_behind_the_queue_and_are_found_by_an_index() {
    let mut world = World::bare();
    world.configure(settings(), vec![Partition::all_nodes("batch")]);
    world.register("n1", cpus(4));
    let first = world.submit(tasks(1));
    let unrelated = world.submit(tasks(1));

    // The entries bypass `World::apply_entry`, whose checks read the whole state each time.
    let count = 2_000;
    for _ in 0..count {
        let submit =
            world.submission(&ALICE, dependent_job(all_of(&[Condition::new(DependencyKind::AfterAny, first)])));
        let entry =
            Entry { version: ENTRY_VERSION, stamp: world.now, commands: vec![Command::Submit(Box::new(submit))] };
        world.state.apply(entry, &mut Mirror::default());
    }

    assert_eq!(world.state.dependents_of(first).count(), count);
    assert_eq!(world.state.dependents_of(unrelated).count(), 0);
    assert_eq!(world.state.queue().take_while(|job| job.is_ready()).count(), 2, "ready jobs come first in the queue");
}
