//! Tests jobs with `--checkpoint=training`: their admission, their orders, and what is said about their moves.

mod lasting;
mod spool;

use crate::build::*;
use gpun_core::{
    Attempt, Command, JobId, Refusal, TimeLimit,
    checkpoint::{Checkpoint, CheckpointOptions},
    client::Client,
    command::{Act, EndKind, JobChange, JobEvent, JobReport, PartEndReport, PartitionChange},
    desired::{DesiredJob, desired},
    history::AttemptRecord,
    job::{Hold, JobState},
    mirror::{Table, decode},
    moves::{Course, Move},
    node::Inventory,
    partition::Partition,
    settings::Settings,
    spec::{JobSpec, WarnSignal},
    training::{
        FitId, LeaveAnswer, PartTraining, ProblemKind, REASON_MAX, SaveAnswer, TrainingDeparture, TrainingProblem,
        TrainingSave,
    },
    version,
};

const TRAINING: CheckpointOptions =
    CheckpointOptions { every_s: 0, by_itself: false, timed: None, training: true, best: false, total_s: 0 };

fn node() -> Inventory {
    Inventory { saves_trainings: true, ..cpus(4) }
}

fn world_for_trainings() -> World {
    let mut world = World::new();
    world.register("n1", node());
    world.register("n2", node());
    world
}

fn training_job() -> JobSpec {
    JobSpec { checkpoint: Some(TRAINING), time_limit: Some(TimeLimit::Seconds(86_400)), ..tasks(1) }
}

fn start_on_both_nodes(world: &mut World, spec: JobSpec) -> JobId {
    let job = world.submit(JobSpec { nodes_min: Some(2), ntasks: Some(2), ..spec });
    world.place(job, &["n1", "n2"]);
    world.launch("n1", job, 1);
    world.launch("n2", job, 1);
    job
}

fn live() -> PartTraining {
    PartTraining { live_fits: 1, ..PartTraining::default() }
}

fn saved(step: u64, ran_s: u64) -> PartTraining {
    PartTraining { saved: Some(TrainingSave { step, fits: 1, ran_s, bytes: 1, took_ms: 10_000 }), ..live() }
}

fn left(part: PartTraining, answer: LeaveAnswer) -> PartTraining {
    PartTraining { leave: Some(answer), ..part }
}

fn failed(part: PartTraining) -> PartTraining {
    PartTraining { problem: Some(TrainingProblem { kind: ProblemKind::SaveFailed, reason: "no space".into() }), ..part }
}

impl World {
    fn report_now(&mut self, node: &str, job: JobId, event: JobEvent) {
        let attempt = self.job(job).attempt.0;
        self.report(node, job, attempt, event);
    }

    fn report_training(&mut self, node: &str, job: JobId, part: PartTraining) {
        self.report_now(node, job, JobEvent::Training(Box::new(part)));
    }

    fn end_training(&mut self, node: &str, job: JobId, how: EndKind, part: PartTraining) {
        let end = PartEndReport { training: Some(Box::new(part)), ..ended(self.now, how, BY_SIGKILL) };
        self.report_now(node, job, JobEvent::Ended(end));
    }

    fn start_again(&mut self, node: &str, job: JobId) {
        self.place(job, &[node]);
        self.report_now(node, job, JobEvent::Launched { at: self.now });
    }

    fn orders_of(&self, node: &str) -> DesiredJob {
        desired(&self.state, self.node_id(node)).jobs.remove(0)
    }

    fn departure_on(&self, node: &str) -> Option<TrainingDeparture> {
        self.orders_of(node).training.expect("the job has the option").departure
    }

    fn last_move(&self, job: JobId) -> &Move {
        self.job(job).moved.as_deref().expect("the move is recorded")
    }

    fn seed(&self, job: JobId) -> u32 {
        self.job(job).training.as_ref().expect("the job has been placed").seed
    }
}

#[test]
fn only_a_script_that_may_start_again_has_the_option() {
    let mut world = world_for_trainings();
    let refused = [
        JobSpec { requeue: Some(false), ..training_job() },
        JobSpec { client: Some(Client::Srun), ..training_job() },
        JobSpec { session: true, ..training_job() },
    ];
    for spec in refused {
        assert!(world.try_submit(&ALICE, JobSpec { checkpoint: None, ..spec.clone() }).is_ok(), "{spec:?}");
        assert!(matches!(world.try_submit(&ALICE, spec.clone()), Err(Refusal::Invalid { .. })), "{spec:?}");
    }

    // The site's default yields to the option, and not even root can forbid the requeue later.
    world.configure(Settings { no_requeue: true, ..settings() }, Vec::new());
    let job = world.submit(training_job());
    assert!(world.job(job).may_requeue());
    let change = JobChange { requeue: Some(false), ..JobChange::default() };
    assert!(matches!(world.act(&ROOT, update(job, change)), Err(Refusal::Invalid { .. })));
}

#[test]
fn no_partition_gives_the_option() {
    let mut world = world_for_trainings();
    let change = Box::new(PartitionChange { checkpoint: Some(TRAINING), ..PartitionChange::default() });
    let outcome = world.act(&ROOT, Act::UpdatePartition { name: "batch".into(), change });
    assert!(matches!(outcome, Err(Refusal::Invalid { .. })), "{outcome:?}");

    world.configure(settings(), vec![Partition { checkpoint: Some(TRAINING), ..Partition::all_nodes("batch") }]);
    world.start_job(tasks(1));
    let orders = world.orders_of("n1");
    assert_eq!((orders.checkpoint.training, orders.training), (false, None));
}

#[test]
fn a_node_of_an_earlier_version_never_gets_the_job() {
    let mut world = World::new();
    let submit = world.submission(&ALICE, training_job());
    let refusal = world.send(submit.clone()).unwrap_err();
    let advice = world.state.advice(&submit.owner, &submit.spec, &refusal).unwrap();
    assert!(advice.contains("a version without --checkpoint=training"), "{advice}");

    world.register("n2", node());
    let job = world.submit(training_job());
    assert!(world.try_place(world.placement(job, None, &["n1"])).is_err());
    world.place(job, &["n2"]);
}

#[test]
fn the_reason_of_a_problem_is_bounded() {
    let problem = Some(TrainingProblem { kind: ProblemKind::Declined, reason: "é\u{1b}\n".repeat(1000) });
    let event = JobEvent::Training(Box::new(PartTraining { problem, ..live() }));
    let mut report = JobReport { job: JobId(1), attempt: Attempt(1), event };
    gpun_core::bounds::shorten(&mut report);
    assert_eq!(report.training_mut().unwrap().problem.as_ref().unwrap().reason, "é".repeat(REASON_MAX));
}

#[test]
fn a_seed_belongs_to_one_job_for_all_its_attempts() {
    let mut world = world_for_trainings();
    let job = world.start_job(training_job());
    let seed = world.seed(job);
    world.advance(10);
    world.end_training("n1", job, EndKind::Released, live());
    world.start_again("n2", job);
    assert_eq!(world.seed(job), seed);

    let sweep = world.submit(JobSpec { checkpoint: Some(TRAINING), ..array(0, 1, None) });
    let [first, second] = [0, 1].map(|task| world.place_task(sweep, task, "n1"));
    let mut other_cluster = world_for_trainings();
    other_cluster.configure(Settings { cluster_name: "other".into(), ..settings() }, Vec::new());
    assert_eq!(other_cluster.start_job(training_job()), job);
    let seeds = [seed, world.seed(first), world.seed(second), other_cluster.seed(job)];
    assert_eq!(std::collections::BTreeSet::from(seeds).len(), seeds.len(), "{seeds:?}");
}

#[test]
fn a_training_is_saved_periodically_on_lent_machines_or_on_request() {
    // Columns: whether the second node is lent, the options, and the intervals before and after a save of ten seconds.
    // Two new nodes stay together for a day and a half.
    let rows = [
        (false, TRAINING, (0, 0)),
        (true, TRAINING, (300, 1609)),
        (true, CheckpointOptions { by_itself: true, ..TRAINING }, (300, 1609)),
        (true, CheckpointOptions { timed: Some(false), ..TRAINING }, (0, 0)),
        (false, CheckpointOptions { timed: Some(true), ..TRAINING }, (300, 1609)),
        (false, CheckpointOptions { every_s: 60, ..TRAINING }, (60, 60)),
    ];
    for (is_lent, options, expected) in rows {
        let mut world = world_for_trainings();
        world.register("n2", Inventory { lab: is_lent.then(|| "lab".into()), ..node() });
        let job = start_on_both_nodes(&mut world, JobSpec { checkpoint: Some(options), ..training_job() });
        let before = world.orders_of("n1").training.unwrap().every_s;
        world.report_training("n2", job, saved(10, 0));
        let orders = world.orders_of("n1");
        assert_eq!((before, orders.training.unwrap().every_s), expected, "{is_lent} {options:?}");
        assert_eq!(orders.checkpoint.every_s, 0, "the memory of a job on two nodes cannot be saved");
        assert_eq!(world.orders_of("n2").script_limit_s, Some(86_400));
    }
}

#[test]
fn a_requested_save_is_answered_once_all_parts_have_answered() {
    let rows = [
        (saved(5, 0), SaveAnswer::Saved(saved(5, 0).saved.unwrap())),
        (failed(live()), SaveAnswer::Failed("no space")),
        (PartTraining::default(), SaveAnswer::NoFit),
    ];
    for (part, expected) in rows {
        let mut world = world_for_trainings();
        let job = start_on_both_nodes(&mut world, training_job());
        world.act(&ALICE, Act::Save(one(job))).unwrap();
        world.report_training("n2", job, PartTraining { answered_saves: 1, ..part });
        assert_eq!(world.job(job).training_answer(), SaveAnswer::Pending);
        world.report_training("n1", job, PartTraining { answered_saves: 1, ..PartTraining::default() });
        assert_eq!(world.job(job).training_answer(), expected);
    }
}

#[test]
fn parts_leave_once_all_have_answered() {
    use LeaveAnswer::{NoFit, Saved, Unsaved};
    let warn = Some(WarnSignal { signal: 10, before_s: 60, batch_only: false });
    // Columns: the answers of the two nodes, `--signal`, and then the result and the time until SIGTERM.
    let rows = [
        ([Saved, Saved], None, (TrainingDeparture::Saved, 55)),
        ([NoFit, Saved], None, (TrainingDeparture::Saved, 55)),
        ([Saved, Unsaved], None, (TrainingDeparture::Unsaved, 0)),
        ([NoFit, NoFit], None, (TrainingDeparture::Unsaved, 0)),
        ([NoFit, NoFit], warn, (TrainingDeparture::Unsaved, 55)),
    ];
    for (answers, warn, (departure, after_s)) in rows {
        let mut world = world_for_trainings();
        let job = start_on_both_nodes(&mut world, JobSpec { warn, ..training_job() });
        assert_eq!(world.departure_on("n1"), None);
        world.report_now("n2", job, JobEvent::Leaving { warning_s: 55 });
        for (name, answer) in ["n2", "n1"].into_iter().zip(answers) {
            assert_eq!(world.departure_on("n1"), Some(TrainingDeparture::Saving), "{answers:?}");
            assert_eq!(world.orders_of("n1").departs_after_s, Some(55), "{answers:?}");
            world.report_training(name, job, left(saved(7, 0), answer));
        }
        for name in ["n1", "n2"] {
            let found = (world.departure_on(name), world.orders_of(name).departs_after_s);
            assert_eq!(found, (Some(departure), Some(after_s)), "{answers:?}");
        }
    }
}

#[test]
fn the_end_of_one_part_does_not_interrupt_the_save_of_another() {
    let mut world = world_for_trainings();
    let job = start_on_both_nodes(&mut world, training_job());
    world.report_training("n1", job, live());
    world.advance(100);
    world.report_now("n2", job, JobEvent::Leaving { warning_s: 55 });
    world.end_training("n2", job, EndKind::Released, left(PartTraining::default(), LeaveAnswer::NoFit));
    assert!(world.job(job).end_order.is_some());
    assert_eq!(world.orders_of("n1").end, None);

    let mut cancelled = world.clone();
    cancelled.cancel(job);
    assert!(cancelled.orders_of("n1").end.is_some());

    let answer = left(saved(1200, 100), LeaveAnswer::Saved);
    world.report_training("n1", job, answer.clone());
    assert!(world.orders_of("n1").end.is_some());
    world.end_training("n1", job, EndKind::Ordered, answer);
    assert_eq!(world.job_state(job), JobState::Pending);
    assert_eq!(world.last_move(job).outcome(""), "starts again, and its training was saved at step 1200");
}

#[test]
fn components_share_the_option_the_seed_and_the_save() {
    let mut world = world_for_trainings();
    let mut submit = world.submission(&ALICE, tasks(1));
    submit.components = vec![training_job()];
    let leader = world.send(submit).unwrap();
    let other = JobId(leader.0 + 1);
    let placements = vec![world.placement(leader, None, &["n1"]), world.placement(other, None, &["n2"])];
    world.apply_ok(Command::PlaceTogether(placements));
    world.launch("n1", leader, 1);
    world.launch("n2", other, 1);
    assert_eq!(world.seed(leader), world.seed(other));

    // The leader is back in the queue before the other component has answered.
    world.report_now("n1", leader, JobEvent::Leaving { warning_s: 55 });
    world.end_training("n1", leader, EndKind::Released, left(PartTraining::default(), LeaveAnswer::NoFit));
    assert_eq!((world.departure_on("n2"), world.orders_of("n2").end), (Some(TrainingDeparture::Saving), None));
    world.end_training("n2", other, EndKind::Released, left(saved(9, 0), LeaveAnswer::Saved));
    for job in [leader, other] {
        assert_eq!(world.job_state(job), JobState::Pending);
    }
    assert_eq!(world.last_move(leader).outcome(""), "starts again, and its training was saved at step 9");
}

#[test]
fn a_move_claims_only_what_the_ranks_have_answered() {
    let complete = left(saved(1200, 90), LeaveAnswer::Saved);
    // Each job ends after 100 s. Columns: its last state, the step at which it resumes, the text and the lost seconds.
    let rows = [
        (complete.clone(), None, "its training was saved at step 1200", 0),
        (complete.clone(), Some(1200), "its training was saved at step 1200", 0),
        (complete.clone(), Some(1100), "its training resumed at step 1100 although it was saved at step 1200", 100),
        (complete, Some(0), "its training began at step 0 although it was saved at step 1200", 100),
        (saved(800, 60), None, "its training was saved at step 800, up to 40 s of its work lost", 40),
        (saved(800, 60), Some(900), "its training resumed at step 900, up to 40 s of its work lost", 40),
        (
            left(failed(saved(800, 60)), LeaveAnswer::Unsaved),
            None,
            "its training was saved at step 800, up to 40 s of its work lost",
            40,
        ),
        (live(), None, "no save of its training was reported, up to 100 s of its work lost", 100),
        (live(), Some(0), "its training began at step 0, up to 100 s of its work lost", 100),
    ];
    for (part, resumed_step, text, lost_s) in rows {
        let mut world = world_for_trainings();
        let job = world.start_job(training_job());
        let has_failed = part.problem.is_some();
        world.advance(100);
        world.end_training("n1", job, EndKind::Released, part);
        world.start_again("n2", job);
        world.report_training("n2", job, PartTraining { resumed_step, ..live() });
        let moved = world.last_move(job);
        assert_eq!((moved.outcome(" on n2"), moved.lost_s), (format!("starts again on n2, and {text}"), lost_s));
        assert_eq!(moved.summary().ends_with("its last save failed: no space"), has_failed, "{text}");
        assert_eq!(world.orders_of("n2").time_limit, TimeLimit::Seconds(86_400));
    }
}

#[test]
fn only_the_steps_of_one_fit_are_compared() {
    let began =
        |name: &str, step: u64| PartTraining { resumed_step: Some(step), resumed_fit: Some(FitId::of(name)), ..live() };
    let problem = Some(TrainingProblem { kind: ProblemKind::NotLoaded, reason: "its model differs".into() });
    let refusing = PartTraining { problem, ..began("c", 0) };
    let whole = "its training was saved at step 300";
    let fallen_back = "its training began at step 0 although it was saved at step 300";
    // The fit `b` is saved at step 300. Columns: the reports of the next attempt, and the text after the last of them.
    let rows = [
        (vec![began("a", 5000)], whole),
        (vec![began("a", 100)], whole),
        (vec![began("a", 5000), began("b", 300), began("c", 0)], whole),
        (vec![began("a", 5000), began("b", 0), began("c", 7)], fallen_back),
        (vec![began("b", 300), refusing.clone()], whole),
        (vec![refusing], fallen_back),
    ];
    for (reports, text) in rows {
        let mut world = world_for_trainings();
        let job = world.start_job(training_job());
        world.advance(100);
        let last = PartTraining { saved_fit: Some(FitId::of("b")), ..left(saved(300, 100), LeaveAnswer::Saved) };
        world.end_training("n1", job, EndKind::Released, last);
        world.start_again("n2", job);
        for report in &reports {
            world.report_training("n2", job, report.clone());
        }
        assert_eq!(world.last_move(job).outcome(""), format!("starts again, and {text}"), "{reports:?}");
    }
}

#[test]
fn a_save_of_an_earlier_attempt_holds_none_of_the_work_of_this_one() {
    let mut world = world_for_trainings();
    let job = world.start_job(training_job());
    world.advance(100);
    world.end_training("n1", job, EndKind::Released, left(saved(1200, 100), LeaveAnswer::Saved));
    world.start_again("n2", job);
    world.advance(30);
    world.lose_node("n2");
    let expected = "starts again, and its training was saved at step 1200, up to 30 s of its work lost";
    assert_eq!(world.last_move(job).outcome(""), expected);
}

#[test]
fn after_a_crash_the_newer_of_memory_and_training_counts() {
    // The training is saved after 60 s of 100. The checkpoint of memory is reported before or after that.
    for (memory_s, course, lost_s) in [(50, Course::StartsAgain, 40), (70, Course::GoesBack, 30)] {
        for memory_is_reported_first in [true, false] {
            let mut world = world_for_trainings();
            let job = world.start_job(training_job());
            world.advance(100);
            let memory = JobEvent::Saved(Checkpoint { ran_s: memory_s, ..small_checkpoint() });
            let mut events = [JobEvent::Training(Box::new(saved(800, 60))), memory];
            if memory_is_reported_first {
                events.reverse();
            }
            for event in events {
                world.report_now("n1", job, event);
            }
            world.lose_node("n1");
            let moved = world.last_move(job);
            assert_eq!((moved.course, moved.lost_s), (course, lost_s), "{memory_s} {memory_is_reported_first}");
            assert!(!world.job(job).may_resume_anywhere());
        }
    }
}

#[test]
fn a_checkpoint_that_the_user_has_chosen_is_not_a_mere_preference() {
    let mut world = world_for_trainings();
    let job = world.start_job(training_job());
    world.advance(100);
    let training = Some(Box::new(left(saved(1200, 98), LeaveAnswer::Saved)));
    let checkpoint = Some(Checkpoint { ran_s: 100, ..small_checkpoint() });
    let end = PartEndReport { training, checkpoint, ..ended(world.now, EndKind::Released, BY_SIGKILL) };
    world.report_now("n1", job, JobEvent::Ended(end));
    assert!(world.job(job).may_resume_anywhere());
    let record: AttemptRecord = decode(world.mirror.values(Table::Record).next().unwrap()).unwrap();
    let text = record.view.job.reason_text.as_deref().unwrap();
    assert!(text.contains("continues where it was, or resumes its training, which was saved at step 1200,"), "{text}");

    world.act(&ALICE, Act::Restore { jobs: one(job), back: 0 }).unwrap();
    assert!(!world.job(job).may_resume_anywhere());
    assert_eq!(world.job(job).alternative_to_restore(), None);
}

#[test]
fn a_save_in_the_first_second_of_a_restored_job_replaces_that_of_its_departure() {
    for (version, step) in [(version::REQUEST_RULES, 3), (version::FAST_MOVES, 7)] {
        let mut world = world_for_trainings();
        let job = world.start_job(training_job());
        let training = Some(Box::new(left(saved(3, 0), LeaveAnswer::Saved)));
        let checkpoint = Some(Checkpoint { ran_s: 0, ..small_checkpoint() });
        let end = PartEndReport { training, checkpoint, ..ended(world.now, EndKind::Released, BY_SIGKILL) };
        world.report_now("n1", job, JobEvent::Ended(end));
        world.start_again("n2", job);
        assert_eq!(world.job(job).run.as_ref().unwrap().resumed_s, Some(0));

        world.act(&ALICE, Act::Save(one(job))).unwrap();
        let answer = PartTraining { answered_saves: 1, ..saved(7, 0) };
        world.report_as_of(version, "n2", job, JobEvent::Training(Box::new(answer)));
        assert_eq!(world.job(job).training_answer(), SaveAnswer::Saved(saved(step, 1).saved.unwrap()), "{version}");
    }
}

#[test]
fn only_a_new_step_spares_a_job_the_hold_after_three_crashes() {
    for (steps, hold) in [([10, 20, 30], Hold::None), ([10, 10, 10], Hold::User)] {
        let mut world = world_for_trainings();
        let job = world.submit(training_job());
        for step in steps {
            world.start_again("n1", job);
            world.end_training("n1", job, EndKind::Lost, saved(step, 0));
        }
        assert_eq!(world.job(job).hold, hold, "{steps:?}");
    }
}

#[test]
fn pytorch_is_noted_only_where_the_option_would_help() {
    let rows = [(tasks(1), true), (training_job(), false), (JobSpec { session: true, ..tasks(1) }, false)];
    for (spec, expected) in rows {
        let mut world = world_for_trainings();
        let job = world.start_job(spec);
        world.report_now("n1", job, JobEvent::RunsPyTorch);
        assert_eq!(world.job(job).runs_pytorch, expected);
    }
}
