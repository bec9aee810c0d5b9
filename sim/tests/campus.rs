//! Simulates days and weeks of a campus, and checks that limits and promised start times are kept, that shares are
//! fair, and that no job starves.

use std::collections::BTreeMap;

use gpun_core::{
    MemoryMib,
    history::AttemptRecord,
    job::{Job, JobState},
    moves::Course,
};
use gpun_sim::{
    START,
    campus::{self, Absence, Arm, Budgets, Campus, CampusJob, CampusOutcome, FileSaves, Machine, Restart},
    dice::Dice,
    invariant::Violation,
    message::Ms,
};

const HOUR: Ms = 3_600_000;

/// Returns `count` equal machines that belong to no lab.
fn equal_machines(count: u32, gpus: u32) -> Vec<Machine> {
    let mut machines = Vec::new();
    for number in 1..=count {
        let name = format!("n{number}");
        machines.push(Machine { name, cpus: 16, memory: MemoryMib(64_000), gpus, ..Machine::default() });
    }
    machines
}

/// Returns a job whose time limit is twice its run time, and that can be saved in ten seconds.
fn gpu_job(submitted: Ms, user: u64, gpus: u32, runs: Ms) -> CampusJob {
    CampusJob {
        submitted,
        user: format!("user{user}"),
        lab: "lab".to_owned(),
        cpus: 1,
        gpus,
        runs,
        limit_s: Some(runs / 500),
        save_takes: Some(10_000),
        ..CampusJob::default()
    }
}

/// A simulation in which all invariants held.
struct Simulation {
    outcome: CampusOutcome,
    /// The job's record at the end of each attempt, followed by the records of the jobs that have not ended.
    attempts: Vec<Job>,
    restarts: Vec<Restart>,
}

fn simulate(mut campus: Campus, arm: Arm) -> Result<Simulation, Violation> {
    campus.work.sort_by_key(|job| job.submitted);
    let mut attempts = Vec::new();
    let mut on_record = |record: AttemptRecord| attempts.push((*record.view.job).clone());
    let (outcome, restarts) = campus::run_with_losses(&campus, &Budgets::default(), arm, &mut on_record, &mut |_| {})?;
    Ok(Simulation { outcome, attempts, restarts })
}

/// Returns two days in which jobs of all sizes ask for more than the campus has, and a machine leaves for a while.
fn crowded_campus(seed: u64) -> Campus {
    let mut dice = Dice::new(seed);
    let mut machines = equal_machines(3, 4);
    let from = dice.range(1, 40 * HOUR);
    machines[0].absences.push(Absence {
        from,
        until: from + dice.range(1_000, 2 * HOUR),
        with_notice: dice.percent(50),
    });
    Campus {
        machines,
        work: (0..70).map(|_| random_job(&mut dice)).collect(),
        max_gpus: vec![("lab0".to_owned(), 8)],
        length: 48 * HOUR,
        grace_s: 60,
        forgets_promises: false,
    }
}

/// Draws a job of one of six users in two labs. A few jobs have a time limit below their run time.
fn random_job(dice: &mut Dice) -> CampusJob {
    let user = dice.range(0, 5);
    let gpus = dice.choose(&[1, 1, 1, 2, 4, 8]).unwrap();
    let runs = dice.range(HOUR / 4, 6 * HOUR);
    let limit_s = Some(dice.range(runs * 9 / 10, 3 * runs) / 1000);
    let submitted = dice.range(0, 40 * HOUR);
    CampusJob { lab: format!("lab{}", user % 2), cpus: gpus, limit_s, ..gpu_job(submitted, user, gpus, runs) }
}

#[test]
fn limits_hold_and_no_promise_is_delayed() {
    let seeds: u64 = std::env::var("GPUN_SIM_SEEDS").map_or(6, |count| count.parse().unwrap());
    let mut promises = 0;
    for seed in 1..=seeds {
        match simulate(crowded_campus(seed), Arm::Gpunion) {
            Ok(simulation) => promises += simulation.outcome.promises,
            Err(violation) => panic!("seed {seed}: {violation}"),
        }
    }
    assert!(promises > 10 * seeds, "only {promises} promises were checked");
}

#[test]
fn a_planner_that_forgets_its_promises_is_noticed() {
    let violation = (1..20).find_map(|seed| {
        let campus = Campus { forgets_promises: true, ..crowded_campus(seed) };
        simulate(campus, Arm::Gpunion).err()
    });
    assert_eq!(violation.map(|violation| violation.name), Some("a promise is never delayed"));
}

#[test]
fn a_large_job_does_not_starve_among_small_ones_that_never_stop_coming() {
    // A small job arrives every ten minutes. The user of the large job submits some of them, and so never has the best
    // share.
    let mut dice = Dice::new(1);
    let mut work = Vec::new();
    for number in 0..6 * 24 {
        work.push(gpu_job(number * HOUR / 6, number % 3, 1, dice.range(HOUR, 2 * HOUR)));
    }
    work.push(CampusJob { cpus: 8, ..gpu_job(3 * HOUR, 0, 8, HOUR) });

    let campus = Campus { machines: equal_machines(2, 4), work, length: 24 * HOUR, ..Campus::default() };
    let attempts = simulate(campus, Arm::Requeue).unwrap().attempts;

    let large = attempts.iter().find(|job| job.spec.gpus_of_job() == 8).unwrap();
    assert_eq!(large.state, JobState::Completed);
    assert!(large.run.as_ref().unwrap().placed.since_s(large.submitted) <= 5 * 3600);
}

#[test]
fn soak_only_ten_users_of_equal_share_stay_within_five_percent_over_a_month() {
    let length = 30 * 24 * HOUR;
    let mut dice = Dice::new(1);
    let mut work = Vec::new();
    // All users ask for more than their share. The first asks for a little more, in jobs of about four hours. The last
    // asks for twice its share, in longer jobs.
    for user in 0..10 {
        let mean_run_time = (4 + user / 2) * HOUR;
        let mut at: Ms = 0;
        while at < length {
            let runs = dice.range(mean_run_time / 2, mean_run_time * 3 / 2);
            work.push(gpu_job(at.saturating_sub(24 * HOUR), user, 1, runs));
            at += runs * 10 / 4 * 10 / (11 + user);
        }
    }

    let campus = Campus { machines: equal_machines(1, 4), work, length, ..Campus::default() };
    let attempts = simulate(campus, Arm::Requeue).unwrap().attempts;

    let end_of_month = START.plus_s(length / 1000);
    let mut used_s: BTreeMap<u32, u64> = BTreeMap::new();
    for job in attempts {
        let of_user = used_s.entry(job.owner.uid).or_default();
        if let Some(run) = &job.run {
            *of_user += job.ended.unwrap_or(end_of_month).since_s(run.placed);
        }
    }
    let least = *used_s.values().min().unwrap();
    let most = *used_s.values().max().unwrap();
    assert!(used_s.len() == 10 && most * 100 <= least * 105, "{used_s:?}");
    println!("the most is {:.1} % above the least", (most as f64 / least as f64 - 1.0) * 100.0);
}

/// The event that interrupts a guest's job.
#[derive(Debug, Clone, Copy)]
enum Interruption {
    /// The owner drains the machine.
    Drain,
    /// The machine disappears without notice.
    Outage,
    /// The owner's lab submits a job that needs the GPU.
    OwnersJob,
}

/// Returns a campus with one GPU, on which a guest's job of eight hours is interrupted for the sixth hour.
fn campus_with_guest(interruption: Interruption) -> Campus {
    let mut machines = equal_machines(1, 1);
    machines[0].lab = Some("owner".to_owned());
    let mut work = vec![gpu_job(0, 1, 1, 8 * HOUR)];
    match interruption {
        Interruption::Drain => {
            machines[0].absences.push(Absence { from: 5 * HOUR, until: 6 * HOUR, with_notice: true })
        }
        Interruption::Outage => {
            machines[0].absences.push(Absence { from: 5 * HOUR, until: 6 * HOUR, with_notice: false })
        }
        Interruption::OwnersJob => work.push(CampusJob { lab: "owner".to_owned(), ..gpu_job(5 * HOUR, 2, 1, HOUR) }),
    }
    Campus { machines, work, length: 20 * HOUR, grace_s: 60, ..Campus::default() }
}

#[test]
fn what_a_guest_loses_depends_on_the_arm_and_on_the_notice() {
    // The last two columns say how the job resumes, and how many seconds of work it may lose.
    let rows = [
        (Arm::Requeue, Interruption::Drain, Course::StartsAgain, 5 * 3600),
        (Arm::Requeue, Interruption::OwnersJob, Course::StartsAgain, 5 * 3600),
        (Arm::Gpunion, Interruption::Drain, Course::Continues, 0),
        (Arm::Gpunion, Interruption::OwnersJob, Course::Continues, 0),
        // Checkpoints are √(2 × 10 s × 3 days) = 38 minutes apart, and the outage is noticed after five more.
        (Arm::Gpunion, Interruption::Outage, Course::GoesBack, 45 * 60),
    ];
    for (arm, interruption, course, lost_s) in rows {
        let attempts = simulate(campus_with_guest(interruption), arm).unwrap().attempts;
        let last = attempts.iter().rfind(|job| job.id.0 == 1).unwrap();
        let moved = last.moved.as_ref().unwrap();
        assert_eq!(
            (last.state, last.restarts, moved.course),
            (JobState::Completed, 1, course),
            "{arm:?} {interruption:?}"
        );
        assert!(moved.lost_s <= lost_s, "{arm:?} {interruption:?}: {moved:?}");
    }
}

/// Returns the files of a training that has steps of `step`, and needs 20 seconds for a save.
fn training(step: Ms) -> FileSaves {
    FileSaves { write_takes: 20_000, resume_takes: 80_000, own_interval: None, training_step: Some(step) }
}

/// Simulates a campus with one job that is interrupted once and then completes. Returns what that has cost.
fn only_restart(campus: Campus, arm: Arm) -> Restart {
    let job = campus.work[0].clone();
    let simulation = simulate(campus, arm).unwrap();
    let last = simulation.attempts.iter().rfind(|job| job.id.0 == 1).unwrap();
    assert_eq!((last.state, simulation.restarts.len()), (JobState::Completed, 1), "{arm:?} {job:?}");
    simulation.restarts[0]
}

#[test]
fn what_a_program_without_a_memory_checkpoint_loses_depends_on_its_files() {
    let minute = HOUR / 60;
    let saves_itself = FileSaves { own_interval: Some(2 * HOUR), ..training(1_000) };
    let slow_to_save = FileSaves { write_takes: 70_000, ..training(1_000) };
    // The last column is the work that the job loses. It is interrupted after five hours.
    let rows = [
        (Arm::Gpunion, Interruption::Drain, training(1_000), 5 * HOUR - minute..=5 * HOUR),
        (Arm::Training, Interruption::Drain, training(1_000), 0..=0),
        (Arm::Training, Interruption::OwnersJob, training(1_000), 0..=0),
        (Arm::Defaults, Interruption::Drain, training(1_000), 0..=0),
        (Arm::Defaults, Interruption::Outage, training(1_000), 1..=55 * minute),
        (Arm::Defaults, Interruption::Drain, FileSaves::default(), 5 * HOUR - minute..=5 * HOUR),
        // Periodic saves are √(2 × 20 s × 3 days) = 54 minutes apart.
        (Arm::Training, Interruption::Outage, training(1_000), 1..=55 * minute),
        // These saves miss the grace, so the last periodic one counts. Those of 70 seconds are 100 minutes apart.
        (Arm::Training, Interruption::Drain, slow_to_save, 1..=101 * minute),
        (Arm::Training, Interruption::Drain, training(2 * HOUR), 59 * minute..=HOUR + minute),
        // The program has saved itself after four hours of computing, and has spent 40 seconds on its two saves.
        (Arm::Requeue, Interruption::Drain, saves_itself, 59 * minute..=HOUR - 40_000),
        (Arm::Gpunion, Interruption::Outage, saves_itself, 59 * minute..=HOUR - 40_000),
    ];
    for (arm, interruption, files, lost) in rows {
        let mut campus = campus_with_guest(interruption);
        campus.work[0].save_takes = None;
        campus.work[0].files = files;
        let restart = only_restart(campus, arm);
        assert!(lost.contains(&restart.lost()), "{arm:?} {interruption:?} {files:?}: {restart:?}");
    }
}

#[test]
fn only_a_training_continues_with_another_driver() {
    // A job of two hours has to leave its machine for good after one, when a second machine arrives.
    let rows = [(Arm::Gpunion, "580", 0), (Arm::Gpunion, "610", HOUR), (Arm::Training, "610", 0)];
    for (arm, driver, lost) in rows {
        let mut machines = equal_machines(2, 1);
        machines[0].driver = "580".to_owned();
        machines[0].absences.push(Absence { from: HOUR, until: 100 * HOUR, with_notice: true });
        machines[1].driver = driver.to_owned();
        machines[1].absences.push(Absence { from: 0, until: HOUR, with_notice: true });
        let work = vec![CampusJob { files: training(1_000), ..gpu_job(0, 1, 1, 2 * HOUR) }];
        let campus = Campus { machines, work, length: 8 * HOUR, grace_s: 60, ..Campus::default() };
        let restart = only_restart(campus, arm);
        assert!(restart.lost().abs_diff(lost) <= lost / 60, "{arm:?} {driver}: {restart:?}");
    }
}

#[test]
fn a_training_on_two_nodes_is_saved_whichever_is_drained() {
    for drained in [0, 1] {
        for (arm, lost) in [(Arm::Gpunion, HOUR), (Arm::Training, 0)] {
            let mut machines = equal_machines(2, 1);
            machines[drained].absences.push(Absence { from: HOUR, until: 2 * HOUR, with_notice: true });
            let work = vec![CampusJob { cpus: 2, files: training(1_000), ..gpu_job(0, 1, 2, 2 * HOUR) }];
            let campus = Campus { machines, work, length: 6 * HOUR, grace_s: 60, ..Campus::default() };
            let restart = only_restart(campus, arm);
            // A job that cannot be saved computes on for some of the grace.
            assert!(restart.lost().abs_diff(lost) <= lost / 60, "{arm:?}, machine {drained}: {restart:?}");
        }
    }
}

#[test]
fn a_crowded_campus_with_trainings_computes_each_jobs_work_and_what_was_lost() {
    for seed in 1..=2 {
        let mut campus = Campus { length: 150 * HOUR, ..crowded_campus(seed) };
        campus.work.truncate(30);
        campus.work.sort_by_key(|job| job.submitted);
        for job in &mut campus.work {
            job.limit_s = Some(job.runs / 500);
            job.files = training(5_000);
        }
        for (machine, from) in campus.machines[1..].iter_mut().zip([10 * HOUR, 20 * HOUR]) {
            machine.absences.push(Absence { from, until: from + HOUR, with_notice: true });
            machine.absences.push(Absence { from: from + 9 * HOUR, until: from + 10 * HOUR, with_notice: false });
        }
        let work = campus.work.clone();
        let simulation = simulate(campus, Arm::Training).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));

        let mut expected: u64 = work.iter().map(|job| u64::from(job.gpus) * job.runs).sum();
        for restart in &simulation.restarts {
            // Job ids count from 1 in the order of submission.
            expected += u64::from(work[restart.job.0 as usize - 1].gpus) * restart.lost();
        }
        assert!(!simulation.restarts.is_empty(), "seed {seed}");
        assert_eq!(simulation.outcome.computed_ms, expected, "seed {seed}");
    }
}

#[test]
fn a_lab_never_uses_more_than_its_budget() {
    for seed in 1..=4 {
        for is_safe in [false, true] {
            let mut campus = crowded_campus(seed);
            campus.work.sort_by_key(|job| job.submitted);
            // The lab's jobs would use several times as much.
            let budgets = Budgets { gpu_minutes: vec![("lab1".to_owned(), 60 * 60)], is_safe };
            let mut attempts: Vec<Job> = Vec::new();
            let outcome = campus::run_within(
                &campus,
                &budgets,
                Arm::Gpunion,
                &mut |record| attempts.push((*record.view.job).clone()),
                &mut |_| {},
            );
            if let Err(violation) = outcome {
                panic!("seed {seed}, safe: {is_safe}: {violation}");
            }

            attempts.retain(|job| job.spec.account.as_deref() == Some("lab1"));
            let spent = Some("the budget of account lab1 is spent");
            let is_any_stopped = attempts.iter().any(|job| job.reason_text.as_deref() == spent);
            assert_eq!(is_any_stopped, !is_safe, "seed {seed}");
            assert!(attempts.iter().any(|job| job.run.is_some()), "seed {seed}: the budget let no job start");
            let is_any_waiting = attempts.iter().any(|job| job.state == JobState::Pending);
            assert!(is_any_waiting, "seed {seed}: the budget held no job back");
        }
    }
}
