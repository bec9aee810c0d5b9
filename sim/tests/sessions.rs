//! Simulates sessions that idle on one GPU, in cases whose outcome can be worked out in advance.

use gpun_core::{MemoryMib, history::AttemptRecord, job::JobState};
use gpun_sim::{
    START,
    campus::{self, Arm, Campus, CampusJob, CampusOutcome, Cell, Machine},
    message::Ms,
};

const MINUTE: Ms = 60_000;
const SAVE_TAKES: Ms = 10_000;

fn batch_job(submitted_min: u64, runs_min: u64) -> CampusJob {
    CampusJob {
        submitted: submitted_min * MINUTE,
        lab: "lab".to_owned(),
        cpus: 1,
        gpus: 1,
        runs: runs_min * MINUTE,
        limit_s: Some(36_000),
        ..CampusJob::default()
    }
}

/// Returns a session with one cell of ten minutes, which follows a pause of an hour.
fn session(submitted_min: u64, vram_gib: u64) -> CampusJob {
    CampusJob {
        save_takes: Some(SAVE_TAKES),
        patience: Some(5 * MINUTE),
        cells: vec![Cell { pause: 60 * MINUTE, runs: 10 * MINUTE }],
        vram: Some(MemoryMib(vram_gib << 10)),
        ..batch_job(submitted_min, 10)
    }
}

/// Returns the outcome, and the minutes in which jobs completed.
fn simulate(arm: Arm, work: Vec<CampusJob>) -> (CampusOutcome, Vec<u64>) {
    let machine = Machine {
        name: "n1".to_owned(),
        cpus: 16,
        memory: MemoryMib(64_000),
        gpus: 1,
        gpu_memory: Some(MemoryMib(24 << 10)),
        ..Machine::default()
    };
    let campus = Campus { machines: vec![machine], work, length: 300 * MINUTE, ..Campus::default() };
    let mut completed = Vec::new();
    let mut on_record = |record: AttemptRecord| {
        if record.view.job.state == JobState::Completed {
            completed.push((record.view.job.ended.unwrap().0 - START.0) / MINUTE);
        }
    };
    let outcome = campus::run(&campus, arm, &mut on_record, &mut |_| {}).unwrap();
    (outcome, completed)
}

#[test]
fn a_session_is_served_only_if_its_user_never_gives_up() {
    let unsavable = CampusJob { save_takes: None, ..session(0, 8) };
    let movable = CampusJob { save_takes: Some(SAVE_TAKES), ..batch_job(20, 90) };
    let busy = CampusJob { runs: 90 * MINUTE, cells: vec![Cell { pause: 0, runs: 90 * MINUTE }], ..session(20, 8) };
    // The counts are the sessions served, those given up at the start and at a wake, and the wakes in time.
    let rows = [
        ("nobody waits", Arm::Yield, vec![session(0, 8)], [1, 0, 0, 0], vec![70]),
        ("it keeps its GPU", Arm::Defaults, vec![session(0, 8), batch_job(20, 30)], [1, 0, 0, 0], vec![70, 100]),
        ("a job fills the pause", Arm::Yield, vec![session(0, 8), batch_job(20, 30)], [1, 0, 0, 1], vec![50, 70]),
        ("a session outlasts it", Arm::Yield, vec![session(0, 8), busy], [1, 0, 1, 0], vec![110]),
        ("an unsavable job stays", Arm::Yield, vec![session(0, 8), batch_job(20, 90)], [0, 0, 1, 0], vec![110]),
        ("a job moves at the wake", Arm::Yield, vec![session(0, 8), movable], [1, 0, 0, 1], vec![70, 120]),
        ("it cannot be saved", Arm::Yield, vec![unsavable, batch_job(20, 30)], [1, 0, 0, 0], vec![70, 100]),
        ("no GPU is left", Arm::Defaults, vec![session(0, 8), session(30, 8)], [1, 1, 0, 0], vec![70]),
        ("two take turns", Arm::Yield, vec![session(0, 8), session(30, 8)], [2, 0, 0, 2], vec![70, 100]),
        ("cells share the speed", Arm::Slices, vec![session(0, 8), session(4, 8)], [2, 0, 0, 0], vec![76, 80]),
        ("no memory is left", Arm::Slices, vec![session(0, 20), session(30, 8)], [1, 1, 0, 0], vec![70]),
        ("slices take turns", Arm::YieldAndSlices, vec![session(0, 20), session(30, 8)], [2, 0, 0, 2], vec![70, 100]),
    ];
    for (case, arm, work, counts, ends) in rows {
        let (outcome, completed) = simulate(arm, work);
        let waits = outcome.idle_sessions.unwrap();
        let counted = [outcome.sessions_served, waits.given_up_at_start, waits.given_up_at_wake, waits.wakes];
        assert_eq!((counted, completed), (counts, ends), "{case}");
        assert!(waits.median_wake.is_none_or(|wait| wait >= SAVE_TAKES), "{case}");
        assert_eq!(outcome.lost_ms, 0, "{case}");
    }
}
