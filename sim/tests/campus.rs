//! What must hold over weeks: limits, promises, fair shares, and that nobody starves.

use std::collections::BTreeMap;

use gpun_core::{
    MemoryMib,
    job::{Job, JobState},
    moves::Course,
};
use gpun_sim::{
    START,
    campus::{self, Absence, Arm, Campus, CampusJob, CampusOutcome, Machine},
    dice::Dice,
    invariant::Violation,
    message::Ms,
};

const HOUR: Ms = 3_600_000;

fn machines(count: u32, gpus: u32) -> Vec<Machine> {
    let one = |at| Machine { name: format!("n{at}"), cpus: 16, memory: MemoryMib(64_000), gpus, ..Machine::default() };
    (1..=count).map(one).collect()
}

fn work(submitted: Ms, user: u64, gpus: u32, runs: Ms) -> CampusJob {
    let (user, lab, limit_s) = (format!("user{user}"), "lab".to_owned(), Some(runs / 500));
    CampusJob { submitted, user, lab, cpus: 1, gpus, runs, limit_s, save_takes: Some(10_000), ..CampusJob::default() }
}

/// The outcome, and each attempt.
fn run(mut campus: Campus, arm: Arm) -> Result<(CampusOutcome, Vec<Job>), Violation> {
    campus.work.sort_by_key(|work| work.submitted);
    let mut attempts = Vec::new();
    let outcome = campus::run(&campus, arm, &mut |record| attempts.push((*record.view.job).clone()), &mut |_| {})?;
    Ok((outcome, attempts))
}

/// Two days in which more is asked for than there is, in jobs of all sizes, with machines that leave.
fn crowded(seed: u64) -> Campus {
    let mut dice = Dice::new(seed);
    let mut machines = machines(3, 4);
    let from = dice.range(1, 40 * HOUR);
    machines[0].absences.push(Absence {
        from,
        until: from + dice.range(1_000, 2 * HOUR),
        with_notice: dice.percent(50),
    });
    let job = |_| {
        let (user, gpus) = (dice.range(0, 5), dice.choose(&[1, 1, 1, 2, 4, 8]).unwrap());
        let runs = dice.range(HOUR / 4, 6 * HOUR);
        let limit_s = Some(dice.range(runs * 9 / 10, 3 * runs) / 1000);
        CampusJob {
            lab: format!("lab{}", user % 2),
            cpus: gpus,
            limit_s,
            ..work(dice.range(0, 40 * HOUR), user, gpus, runs)
        }
    };
    let work = (0..70).map(job).collect();
    Campus {
        machines,
        work,
        max_gpus: vec![("lab0".to_owned(), 8)],
        length: 48 * HOUR,
        grace_s: 60,
        forgets_promises: false,
    }
}

#[test]
fn limits_hold_and_no_promise_is_delayed() {
    let seeds = std::env::var("GPUN_SIM_SEEDS").map_or(6, |count| count.parse().unwrap());
    let promises = (1..=seeds).map(|seed| {
        run(crowded(seed), Arm::Gpunion).unwrap_or_else(|broken| panic!("seed {seed}: {broken}")).0.promises
    });
    assert!(promises.sum::<u64>() > 10 * seeds);
}

#[test]
fn a_planner_that_forgets_its_promises_is_noticed() {
    let broken = (1..20).find_map(|seed| run(Campus { forgets_promises: true, ..crowded(seed) }, Arm::Gpunion).err());
    assert_eq!(broken.map(|broken| broken.name), Some("a promise is never delayed"));
}

#[test]
fn a_large_job_does_not_starve_among_small_ones_that_never_stop_coming() {
    let mut dice = Dice::new(1);
    // Its user has small ones too, and so never has the best share.
    let small = |at: u64| work(at * HOUR / 6, at % 3, 1, dice.range(HOUR, 2 * HOUR));
    let work = (0..6 * 24).map(small).chain([CampusJob { cpus: 8, ..work(3 * HOUR, 0, 8, HOUR) }]).collect();
    let campus = Campus { machines: machines(2, 4), work, length: 24 * HOUR, ..Campus::default() };
    let (_, attempts) = run(campus, Arm::Requeue).unwrap();
    let large = attempts.iter().find(|job| job.spec.gpus_of_job() == 8).unwrap();
    assert_eq!(large.state, JobState::Completed);
    assert!(large.run.as_ref().unwrap().placed.since_s(large.submitted) <= 5 * 3600);
}

#[test]
fn ten_users_of_equal_share_stay_within_five_percent_over_a_month() {
    let (mut dice, length, mut all) = (Dice::new(1), 30 * 24 * HOUR, Vec::new());
    for user in 0..10 {
        // All ask for more than their share: the first a little, in jobs of 4 hours; the last twice as much, in longer ones.
        let (mut at, mean) = (0, (4 + user / 2) * HOUR);
        while at < length {
            let runs = dice.range(mean / 2, mean * 3 / 2);
            all.push(work(at.saturating_sub(24 * HOUR), user, 1, runs));
            at += runs * 10 / 4 * 10 / (11 + user);
        }
    }
    let campus = Campus { machines: machines(1, 4), work: all, length, ..Campus::default() };
    let mut used: BTreeMap<u32, u64> = BTreeMap::new();
    for job in run(campus, Arm::Requeue).unwrap().1 {
        let ran_s = job.run.as_ref().map(|run| job.ended.unwrap_or(START.plus_s(length / 1000)).since_s(run.placed));
        *used.entry(job.owner.uid).or_default() += ran_s.unwrap_or(0);
    }
    let (least, most) = (used.values().min().unwrap(), used.values().max().unwrap());
    assert!(used.len() == 10 && most * 100 <= least * 105, "{used:?}");
    println!("the most is {:.1} % above the least", (*most as f64 / *least as f64 - 1.0) * 100.0);
}

#[test]
fn what_a_guest_loses_depends_on_the_arm_and_on_the_notice() {
    // → how it goes on, and the most that it loses in seconds
    let rows = [
        (Arm::Requeue, Some(true), Course::StartsAgain, 5 * 3600),
        (Arm::Requeue, None, Course::StartsAgain, 5 * 3600),
        (Arm::Gpunion, Some(true), Course::Continues, 0),
        (Arm::Gpunion, None, Course::Continues, 0),
        // √(2 × 10 s × 3 days) is 38 minutes, and the loss is noticed after five.
        (Arm::Gpunion, Some(false), Course::GoesBack, 45 * 60),
    ];
    for (arm, with_notice, course, lost_s) in rows {
        let mut machines = machines(1, 1);
        machines[0].lab = Some("owner".to_owned());
        machines[0].absences.extend(with_notice.map(|with_notice| Absence {
            from: 5 * HOUR,
            until: 6 * HOUR,
            with_notice,
        }));
        let own = with_notice.is_none().then(|| CampusJob { lab: "owner".to_owned(), ..work(5 * HOUR, 2, 1, HOUR) });
        let work = [work(0, 1, 1, 8 * HOUR)].into_iter().chain(own).collect();
        let (_, attempts) =
            run(Campus { machines, work, length: 20 * HOUR, grace_s: 60, ..Campus::default() }, arm).unwrap();
        let last = attempts.iter().rfind(|job| job.id.0 == 1).unwrap();
        let moved = last.moved.as_ref().unwrap();
        assert_eq!(
            (last.state, last.restarts, moved.course),
            (JobState::Completed, 1, course),
            "{arm:?} {with_notice:?}"
        );
        assert!(moved.lost_s <= lost_s, "{arm:?} {with_notice:?}: {moved:?}");
    }
}
