//! Tests that a saved training outlives its run, and what `--checkpoint=best` gives to which job.

use gpun_core::{depot::DepotEvent, job::ExitStatus, training::Resumption};

use super::*;

const BEST: CheckpointOptions = CheckpointOptions { best: true, ..TRAINING };
const DAY_S: u64 = 86_400;

fn new_world() -> World {
    let mut world = World::new();
    for name in ["n1", "n2"] {
        world.register(name, Inventory { resumes_trainings: true, ..node() });
    }
    world
}

fn with_total(total_s: u64) -> JobSpec {
    JobSpec { checkpoint: Some(CheckpointOptions { total_s, ..BEST }), time_limit: Some(minutes(10)), ..tasks(1) }
}

impl World {
    /// Runs a waiting job on n1 for this time, after which its node reports this end.
    fn run(&mut self, job: JobId, seconds: u64, (how, exit): (EndKind, ExitStatus), part: PartTraining) {
        self.start_again("n1", job);
        self.advance(seconds);
        let end = PartEndReport { training: Some(Box::new(part)), ..ended(self.now, how, exit) };
        self.report_now("n1", job, JobEvent::Ended(end));
    }

    fn timed_out_training(&mut self) -> JobId {
        let job = self.submit(training_job());
        self.run(job, 60, AT_LIMIT, saved(28, 50));
        job
    }

    /// Submits a job that resumes `source`, as the controller completes such a request.
    fn resume(&mut self, source: JobId) -> Result<JobId, Refusal> {
        let mut spec = tasks(1);
        spec.take_over_training(self.job(source))?;
        self.try_submit(&ALICE, spec)
    }
}

const AT_LIMIT: (EndKind, ExitStatus) = (EndKind::TimeLimit, BY_SIGKILL);

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Refusal>, words: &str) {
    assert!(matches!(&result, Err(Refusal::Resume { why }) if why.contains(words)), "{result:?}");
}

#[test]
fn a_job_stays_in_the_state_for_as_long_as_its_training_can_be_continued() {
    let finished = PartTraining { live_fits: 0, ..saved(28, 50) };
    let rows = [
        ("at its limit", AT_LIMIT, saved(28, 50), true),
        ("failed after its training", (EndKind::Exited, exit_code(1)), finished.clone(), true),
        ("completed although its training crashed", (EndKind::Exited, exit_code(0)), saved(28, 50), true),
        ("completed", (EndKind::Exited, exit_code(0)), finished, false),
        ("never saved", AT_LIMIT, live(), false),
    ];
    for (what, end, part, is_kept) in rows {
        let mut world = new_world();
        let job = world.submit(training_job());
        world.run(job, 60, end, part);
        world.advance(14 * DAY_S - 1);
        assert_eq!(world.state.job(job).is_some(), is_kept, "{what}");
        if is_kept {
            let mut later = world.clone();
            later.advance(3600);
            assert!(later.state.job(job).is_none(), "{what}");
            world.requeue(job);
            world.start_again("n2", job);
            assert_eq!(world.job(job).training_save().map(|save| save.step), Some(28), "{what}");
        }
    }
}

#[test]
fn a_save_stays_usable_after_a_run_that_did_not_load_it_but_not_after_a_discard() {
    let mut world = new_world();
    let job = world.timed_out_training();
    world.requeue(job);
    let problem = Some(TrainingProblem { kind: ProblemKind::NotLoaded, reason: "it differs in --lr".into() });
    world.run(job, 5, (EndKind::Exited, exit_code(1)), PartTraining { problem, ..live() });
    assert!(world.job(job).is_resumable());

    world.act(&ROOT, Act::Depot(DepotEvent::TrainingDiscarded(job))).unwrap();
    assert_refused(world.resume(job), "has no saved training");
}

#[test]
fn an_earlier_version_keeps_no_job_longer() {
    let mut world = new_world();
    let job = world.submit(training_job());
    world.start_again("n1", job);
    let end = PartEndReport { training: Some(Box::new(saved(28, 50))), ..ended(world.now, AT_LIMIT.0, AT_LIMIT.1) };
    world.report_as_of(version::BROWSER, "n1", job, JobEvent::Ended(end));
    assert!(!world.job(job).is_resumable());
}

#[test]
fn one_job_at_a_time_takes_a_training_over() {
    let mut world = new_world();
    let first = world.timed_out_training();
    let withdrawn = world.resume(first).unwrap();
    assert_refused(world.resume(first), &format!("job {withdrawn} is continuing"));
    let requeue = Act::Requeue { jobs: one(first), hold: false };
    assert_refused(world.act(&ALICE, requeue), &format!("job {withdrawn} is continuing"));

    // A job that has never started has taken nothing.
    world.cancel(withdrawn);
    let second = world.resume(first).unwrap();
    world.run(second, 60, AT_LIMIT, PartTraining::default());
    assert_eq!((world.job(second).training_origin(), world.seed(second)), (first, world.seed(first)));
    assert!(!world.job(first).is_resumable());
    assert_eq!(world.state.holder_of_training(ALICE.uid, world.job(first)).map(|job| job.id), Some(second));

    let third = world.resume(second).unwrap();
    assert_refused(world.resume(third), "has not ended");
    world.start_again("n2", third);
    assert_eq!(world.job(third).training_origin(), first);
    assert_eq!(world.job(third).training_save().map(|save| save.step), Some(28));
    world.cancel(third);
    assert_refused(world.resume(third), "try again in a moment");
}

#[test]
fn a_training_is_resumed_only_by_its_user_in_its_folder_and_on_a_node_that_can() {
    let mut world = new_world();
    let job = world.timed_out_training();
    let mut elsewhere = JobSpec { work_dir: "/elsewhere".into(), ..tasks(1) };
    assert_refused(elsewhere.take_over_training(world.job(job)), "submit from there");
    let forged = JobSpec { resume: Some(Box::new(Resumption::of(job))), ..training_job() };
    assert_eq!(world.try_submit(&BOB, forged), Err(Refusal::AccessDenied));

    world.register("n1", node());
    let next = world.resume(job).unwrap();
    assert!(world.try_place(world.placement(next, None, &["n1"])).is_err());
    world.place(next, &["n2"]);
}

#[test]
fn a_saved_training_returns_at_its_limit_until_its_total_is_used() {
    let mut world = new_world();
    let job = world.submit(with_total(25 * 60));
    for step in [10, 20] {
        world.run(job, 600, AT_LIMIT, left(saved(step, 600), LeaveAnswer::Saved));
        assert_eq!(world.job_state(job), JobState::Pending);
        let expected = format!("it reached its time limit; it starts again, and its training was saved at step {step}");
        assert_eq!(world.last_move(job).summary(), expected);
    }
    world.start_again("n1", job);
    let orders = world.orders_of("n1");
    assert_eq!((orders.time_limit, orders.training.unwrap().returns_at_limit), (minutes(5), false));
    world.advance(300);
    world.end_training("n1", job, EndKind::TimeLimit, saved(25, 240));
    assert_eq!(world.job_state(job), JobState::Timeout);

    world.requeue(job);
    world.start_again("n1", job);
    let orders = world.orders_of("n1");
    assert_eq!((orders.time_limit, orders.training.unwrap().returns_at_limit), (minutes(10), true));
}

#[test]
fn a_drained_run_counts_towards_the_total_and_a_run_without_a_save_is_the_last() {
    let mut world = new_world();
    let job = world.submit(with_total(12 * 60));
    world.start_again("n1", job);
    world.advance(240);
    let training = Some(Box::new(left(saved(4, 240), LeaveAnswer::Saved)));
    let end = PartEndReport { training, ..ended(world.now, EndKind::Released, BY_SIGKILL) };
    // The save takes this long to reach the depot.
    world.advance(100);
    world.report_now("n1", job, JobEvent::Ended(end));
    world.start_again("n2", job);
    assert_eq!(world.orders_of("n2").time_limit, minutes(8));

    let unsaved = world.submit(with_total(DAY_S));
    world.run(unsaved, 600, AT_LIMIT, live());
    assert_eq!(world.job_state(unsaved), JobState::Timeout);
}

#[test]
fn a_job_that_returns_at_its_limit_does_not_go_back_to_its_memory() {
    let mut world = new_world();
    let job = world.submit(with_total(DAY_S));
    world.start_again("n1", job);
    world.report_now("n1", job, JobEvent::Saved(Checkpoint { ran_s: 590, ..small_checkpoint() }));
    world.advance(600);
    world.end_training("n1", job, EndKind::TimeLimit, saved(9, 540));
    assert_eq!((world.job_state(job), &world.job(job).checkpoint), (JobState::Pending, &None));
}

#[test]
fn a_job_that_is_restored_just_before_its_limit_returns_with_the_save_of_its_move() {
    let mut world = new_world();
    let job = world.submit(with_total(DAY_S));
    world.start_again("n1", job);
    world.advance(598);
    world.report_training("n1", job, left(saved(9, 598), LeaveAnswer::Saved));
    world.report_now("n1", job, released_with(world.now, Checkpoint { ran_s: 598, ..small_checkpoint() }));
    world.run(job, 2, AT_LIMIT, live());
    assert_eq!((world.job_state(job), world.last_move(job).course), (JobState::Pending, Course::StartsAgain));
}

#[test]
fn any_job_passes_its_limit_with_its_memory_and_then_has_a_whole_limit() {
    let mut world = new_world();
    let job = world.submit(with_total(25 * 60));
    for (number, limit) in [(1, 10), (2, 10), (3, 5)] {
        world.start_again("n1", job);
        assert_eq!(world.orders_of("n1").time_limit, minutes(limit));
        world.advance(limit * 60);
        let dump = Checkpoint { manifest: digest(number), ran_s: limit * 60, ..small_checkpoint() };
        let end = PartEndReport { checkpoint: Some(dump), ..ended(world.now, AT_LIMIT.0, AT_LIMIT.1) };
        world.report_now("n1", job, JobEvent::Ended(end));
        if number < 3 {
            assert!(world.job(job).continues());
            assert_eq!(world.state.work_at_stake_s(world.job(job)), Some(u64::from(number) * 600));
        }
    }
    assert_eq!(world.job_state(job), JobState::Timeout);
}

#[test]
fn its_own_files_take_a_job_past_one_limit_and_past_more_only_if_it_resumes() {
    // Each word is a run, which writes a file, reads one of an earlier run, or neither. The last one ends the job.
    for runs in ["-", "w w", "w wr w wr -", "w r"] {
        let mut world = new_world();
        let job = world.submit(with_total(DAY_S));
        for run in runs.split(' ') {
            assert_eq!(world.job_state(job), JobState::Pending, "{runs}");
            world.start_again("n1", job);
            world.advance(600);
            let mut end = ended(world.now, AT_LIMIT.0, AT_LIMIT.1);
            (end.files.has_written, end.files.has_resumed) = (run.contains('w'), run.contains('r'));
            world.report_now("n1", job, JobEvent::Ended(end));
        }
        assert_eq!(world.job_state(job), JobState::Timeout, "{runs}");
    }
}

#[test]
fn what_a_handler_saves_wins_over_a_periodic_checkpoint() {
    for how in [EndKind::Released, EndKind::TimeLimit] {
        for (has_saved, expected) in [(true, Course::StartsAgain), (false, Course::GoesBack)] {
            let mut world = new_world();
            let job = world.submit(with_total(DAY_S));
            world.start_again("n1", job);
            world.advance(600);
            world.report_now("n1", job, JobEvent::Saved(Checkpoint { ran_s: 500, ..small_checkpoint() }));
            let mut end = ended(world.now, how, BY_SIGKILL);
            (end.files.has_written, end.files.has_saved_on_signal) = (has_saved, has_saved);
            world.report_now("n1", job, JobEvent::Ended(end));
            assert_eq!(world.last_move(job).course, expected, "{how:?}");
        }
    }
}

#[test]
fn best_saves_the_training_of_each_job_whose_script_can_start_again() {
    let signal = Some(CheckpointOptions { by_itself: true, ..CheckpointOptions::default() });
    // The partition's options and the request → whether the job has `best`, and whether its training is saved.
    let rows = [
        (None, tasks(1), (false, false)),
        (None, JobSpec { checkpoint: Some(BEST), ..tasks(1) }, (true, true)),
        (None, JobSpec { checkpoint: Some(BEST), requeue: Some(false), ..tasks(1) }, (true, false)),
        (None, JobSpec { checkpoint: Some(BEST), client: Some(Client::Srun), ..tasks(1) }, (true, false)),
        (Some(BEST), tasks(1), (true, true)),
        (Some(BEST), JobSpec { requeue: Some(false), ..tasks(1) }, (true, false)),
        (Some(BEST), JobSpec { session: true, ..tasks(1) }, (false, false)),
        (Some(BEST), JobSpec { checkpoint: signal, ..tasks(1) }, (false, false)),
    ];
    for (checkpoint, spec, expected) in rows {
        let mut world = new_world();
        world.configure(settings(), vec![Partition { checkpoint, ..Partition::all_nodes("batch") }]);
        let job = world.submit(spec.clone());
        let options = world.job(job).spec.protection();
        assert_eq!((options.best, options.training), expected, "{checkpoint:?} {spec:?}");
    }
}

#[test]
fn a_job_with_best_counts_as_a_training_only_once_a_fit_has_reported() {
    let mut world = new_world();
    world.configure(settings(), vec![Partition { checkpoint: Some(BEST), ..Partition::all_nodes("batch") }]);
    let job = start_on_both_nodes(&mut world, JobSpec { time_limit: Some(minutes(60)), ..tasks(1) });
    assert_eq!(world.state.training_interval_s(world.job(job)), 300, "a program can crash on any machine");
    assert!(!world.state.can_move(world.job(job), &node()));
    world.report_training("n1", job, live());
    assert!(world.state.can_move(world.job(job), &node()));

    let other = world.submit(tasks(1));
    world.run(other, 60, (EndKind::Released, BY_SIGKILL), PartTraining::default());
    assert_eq!(world.last_move(other).training, None);
    world.act(&ALICE, update(other, JobChange { requeue: Some(false), ..JobChange::default() })).unwrap();
}
