use std::collections::BTreeSet;

use gpun_core::command::JobEvent;
use proptest::prelude::*;

use super::reporter::TrainingReporter;
use super::*;
use crate::agent::{Held, Instructions, Key, Stage, View};

const NUMBER: u64 = 9;

fn request(kind: RequestKind) -> Option<Request> {
    Some(Request { number: NUMBER, kind, saves: 3 })
}

fn asked(storage: Storage, kind: RequestKind) -> ControlDir {
    let mut control_dir = ControlDir::new(storage, true, 0);
    control_dir.set_request(request(kind));
    control_dir
}

fn training(pid: u32, fit: &str) -> FitReport {
    FitReport::new(pid, fit, FitState::Training)
}

fn saved(pid: u32, fit: &str, step: u64) -> FitReport {
    FitReport { request: Some(NUMBER), saved_step: Some(step), ..FitReport::new(pid, fit, FitState::Saved) }
}

fn failed(pid: u32, fit: &str) -> FitReport {
    let reason = Some("no space".to_owned());
    FitReport { request: Some(NUMBER), reason, ..FitReport::new(pid, fit, FitState::Failed) }
}

/// The processes 1 and 2 are alive.
fn observe(control_dir: &mut ControlDir, reports: &[FitReport], now_ms: u64) {
    control_dir.observe(reports, &BTreeSet::from([1, 2]), now_ms);
}

fn saved_step(control_dir: &ControlDir) -> Option<u64> {
    control_dir.status().saved.map(|save| save.step)
}

#[test]
fn a_request_is_answered_when_every_living_rank_has_answered_it() {
    let earlier = FitReport { request: Some(NUMBER - 1), ..saved(1, "a", 10) };
    let done = FitReport::new(2, "b", FitState::Done);
    let declined = FitReport::new(1, "a", FitState::Declined);
    let rows = [
        ("no report", vec![], Some(Answer::NoFit), None),
        ("no answer", vec![training(1, "a")], None, None),
        ("saved", vec![saved(1, "a", 20)], Some(Answer::Saved), Some(20)),
        ("an earlier request", vec![earlier], None, Some(10)),
        ("one rank of two", vec![saved(1, "a", 20), training(2, "a")], None, Some(20)),
        ("one fit of two", vec![saved(1, "a", 20), training(2, "b")], None, None),
        ("two fits", vec![saved(1, "a", 20), saved(2, "b", 7)], Some(Answer::Saved), Some(7)),
        ("a failure waits for the other fit", vec![failed(1, "a"), training(2, "b")], None, None),
        ("a failure", vec![failed(1, "a"), saved(2, "b", 7)], Some(Answer::Failed), None),
        ("a fit that has ended", vec![saved(1, "a", 20), done.clone()], Some(Answer::Saved), Some(20)),
        ("only fits that answer nothing", vec![declined, done], Some(Answer::NoFit), None),
        ("a dead rank", vec![training(3, "a")], Some(Answer::NoFit), None),
        ("a rank that saved and died", vec![saved(3, "a", 20)], Some(Answer::NoFit), Some(20)),
    ];
    for (what, reports, answer, step) in rows {
        for kind in [RequestKind::Keep, RequestKind::Leave] {
            let mut control_dir = asked(Storage::SharedFolder, kind);
            observe(&mut control_dir, &reports, 1_000);
            assert_eq!((control_dir.status().answer, saved_step(&control_dir)), (answer, step), "{what}");
            assert_eq!(control_dir.shown_request().is_some(), answer.is_none() || kind == RequestKind::Leave, "{what}");
            assert_eq!(control_dir.status().answered_saves, if answer.is_some() { 3 } else { 0 }, "{what}");
        }
    }
}

#[test]
fn the_controller_learns_the_numbers_of_ranks_that_all_saved_fits_allow() {
    let rank = |pid, fit, ranks, counts: &[u32]| FitReport {
        ranks: Some(ranks),
        rank_counts: Some(counts.to_vec()),
        ..saved(pid, fit, 20)
    };
    let rows = [
        (vec![], vec![1, 2, 4]),
        (vec![training(1, "b")], vec![1, 2, 4]),
        (vec![rank(1, "b", 4, &[2, 4, 8])], vec![2, 4]),
        (vec![rank(1, "b", 1, &[1, 2, 4])], vec![]),
        (vec![saved(1, "b", 5)], vec![]),
    ];
    for (later, counts) in rows {
        let mut control_dir = asked(Storage::SharedFolder, RequestKind::Keep);
        observe(&mut control_dir, &[1, 2].map(|pid| rank(pid, "a", 4, &[1, 2, 4])), 1_000);
        observe(&mut control_dir, &later, 2_000);
        let needs = control_dir.status().report(false).needs.unwrap();
        assert_eq!((needs.ranks, needs.ranks_on_node, needs.rank_counts), (4, 2, counts), "{later:?}");
    }
    assert_eq!(rank(1, "a", 1, &[1; 65]).checked().unwrap().rank_counts, Some(vec![1; 64]));
}

#[test]
fn the_answer_to_a_leave_follows_new_fits_and_outlasts_the_ranks() {
    let rows = [
        (vec![saved(1, "a", 20)], vec![], Some(LeaveAnswer::Saved)),
        (vec![saved(1, "a", 20)], vec![saved(1, "a", 20), training(2, "b")], None),
        (vec![], vec![saved(1, "a", 0)], Some(LeaveAnswer::Saved)),
        (vec![failed(1, "a")], vec![], Some(LeaveAnswer::Unsaved)),
        (vec![failed(1, "a")], vec![saved(1, "a", 20)], Some(LeaveAnswer::Unsaved)),
    ];
    for (first, second, leave) in rows {
        let mut control_dir = asked(Storage::SharedFolder, RequestKind::Leave);
        observe(&mut control_dir, &first, 1_000);
        observe(&mut control_dir, &second, 2_000);
        assert_eq!(control_dir.status().report(false).leave, leave, "{first:?} {second:?}");
        assert_eq!(control_dir.clone().close(&second, 3_000).status().report(false).leave, leave);
        control_dir.set_request(None);
        assert_eq!(control_dir.status().report(true).leave, None);
    }
}

#[test]
fn a_late_answer_is_reported_as_a_failure_with_the_previous_save() {
    let mut control_dir = ControlDir::new(Storage::SharedFolder, true, 0);
    let periodic = [FitReport { request: Some(0), ..saved(1, "a", 10) }];
    observe(&mut control_dir, &periodic, 5_000);
    control_dir.set_request(request(RequestKind::Leave));
    observe(&mut control_dir, &periodic, 9_000);
    let report = control_dir.close(&periodic, 60_000).status().report(true);
    assert_eq!(report.leave, Some(LeaveAnswer::Unsaved));
    assert_eq!(report.problem, Some(problem(ProblemKind::SaveFailed, WHY_LATE)));
    assert_eq!(report.saved.map(|save| (save.step, save.ran_s)), Some((10, 5)));
}

fn resumed_at_10(saved_step: u64) -> [FitReport; 1] {
    [FitReport { resumed_step: Some(10), saved_step: Some(saved_step), ..training(1, "a") }]
}

#[test]
fn what_was_loaded_or_restored_is_no_save_of_this_attempt() {
    let mut control_dir = ControlDir::new(Storage::SharedFolder, true, 0);
    let loading = FitReport { saved_step: Some(10), ..training(1, "a") };
    observe(&mut control_dir, &[loading], 500);
    observe(&mut control_dir, &resumed_at_10(10), 1_000);
    assert_eq!((saved_step(&control_dir), control_dir.status().resumed_step), (None, Some(10)));

    let mut control_dir = ControlDir::new(Storage::SharedFolder, true, 0);
    control_dir.inherit(&resumed_at_10(20));
    observe(&mut control_dir, &resumed_at_10(20), 1_000);
    assert_eq!((saved_step(&control_dir), control_dir.status().resumed_step), (None, None));
    control_dir.set_paused(true, 2_000);
    control_dir.set_paused(false, 7_000);
    observe(&mut control_dir, &resumed_at_10(30), 9_000);
    assert_eq!(control_dir.status().saved.map(|save| (save.step, save.ran_s)), Some((30, 4)));
}

#[test]
fn a_sealed_jobs_save_counts_only_in_the_depot() {
    let rows = [(Ok(()), Some(20), LeaveAnswer::Saved), (Err("no room".to_owned()), None, LeaveAnswer::Unsaved)];
    for (result, step, leave) in rows {
        let mut control_dir = asked(Storage::Depot, RequestKind::Leave);
        observe(&mut control_dir, &[saved(1, "a", 20)], 1_000);
        let before = control_dir.status().report(false);
        assert_eq!((before.saved, before.leave, before.answered_saves), (None, None, 0));
        assert_eq!(control_dir.status().answer, Some(Answer::Saved), "the job need not be kept alive");

        control_dir.record_delivery(control_dir.status().undelivered.unwrap(), result.clone());
        let after = control_dir.status().report(false);
        assert_eq!((saved_step(&control_dir), after.leave, after.answered_saves), (step, Some(leave), 3));
        assert_eq!(after.problem.map(|problem| problem.reason), result.err());
    }
}

fn with_spooled_save(kind: RequestKind) -> ControlDir {
    let mut control_dir = asked(Storage::SharedFolder, kind);
    observe(&mut control_dir, &[FitReport { spooled: true, ..saved(1, "a", 20) }], 1_000);
    control_dir
}

#[test]
fn a_spooled_save_lets_the_job_leave_and_counts_when_the_node_has_sent_it() {
    let rows = [
        (Ok(()), Some(20), LeaveAnswer::Saved, SpoolProgress::Arrived),
        (Err("no room".to_owned()), None, LeaveAnswer::Unsaved, SpoolProgress::Failed),
    ];
    for (result, step, leave, progress) in rows {
        let mut control_dir = with_spooled_save(RequestKind::Leave);
        control_dir.record_kill();
        let sent = control_dir.status().report(false);
        assert_eq!(
            (sent.saved, sent.leave, sent.spool),
            (None, Some(LeaveAnswer::Saved), Some(SpoolProgress::Sending))
        );

        control_dir.record_delivery(control_dir.status().undelivered.unwrap(), result);
        let last = control_dir.status().report(false);
        assert_eq!((saved_step(&control_dir), last.leave, last.spool), (step, Some(leave), Some(progress)));
    }
}

#[test]
fn a_spooled_save_counts_when_all_ranks_have_moved_it() {
    let moving = FitReport { spooled: true, ..saved(2, "a", 20) };
    // The later reports, the step that counts, the state of the spool, and the user's requests that are answered.
    let rows = [
        (vec![saved(1, "a", 20)], Some(20), None, 3),
        (vec![saved(1, "a", 20), moving], None, Some(SpoolState::Waiting), 0),
        (vec![], None, Some(SpoolState::Waiting), 3),
        (vec![failed(1, "a")], None, Some(SpoolState::Failed), 3),
        (vec![saved(1, "a", 30)], Some(30), None, 3),
    ];
    for (reports, step, spool, answered) in rows {
        let mut control_dir = with_spooled_save(RequestKind::Keep);
        observe(&mut control_dir, &reports, 2_000);
        let status = control_dir.status();
        assert_eq!(
            (saved_step(&control_dir), status.spool, status.answered_saves),
            (step, spool, answered),
            "{reports:?}"
        );
    }
}

#[test]
fn only_a_large_job_whose_trainings_are_all_saved_leaves_without_a_dump() {
    let rows = [
        (vec![saved(1, "a", 20)], 1025, true),
        (vec![saved(1, "a", 20)], 1024, false),
        (vec![saved(1, "a", 20), FitReport::new(2, "b", FitState::Declined)], 1025, false),
        (vec![FitReport { partial: true, ..saved(1, "a", 20) }], 1025, false),
        (vec![failed(1, "a")], 1025, false),
        (vec![], 1025, false),
    ];
    for (reports, mib, skips) in rows {
        let mut control_dir = asked(Storage::SharedFolder, RequestKind::Leave);
        observe(&mut control_dir, &reports, 1_000);
        assert_eq!(control_dir.status().reason_to_skip_dump(mib << 20).is_some(), skips, "{reports:?}");
    }
}

#[test]
fn a_sealed_job_is_dumped_only_if_its_saves_are_tiny_or_lack_something() {
    let large = || FitReport { bytes: Some(9 << 20), ..saved(1, "a", 20) };
    let declined = FitReport::new(2, "b", FitState::Declined);
    let skips = [vec![large()], vec![saved(1, "a", 20)], vec![large(), declined], vec![failed(1, "a")], vec![]].map(
        |reports| {
            let mut control_dir = asked(Storage::Depot, RequestKind::Leave);
            observe(&mut control_dir, &reports, 1_000);
            control_dir.status().reason_to_skip_sealed_dump().is_some()
        },
    );
    assert_eq!(skips, [true, false, false, false, false]);
}

#[test]
fn large_saves_replace_periodic_dumps_only_while_they_work() {
    let of_size = |mib: u64| FitReport { bytes: Some(mib << 20), ..saved(1, "a", 20) };
    let rows = [
        (vec![of_size(1025)], true),
        (vec![of_size(1024)], false),
        (vec![of_size(1025), FitReport::new(1, "a", FitState::Done)], false),
    ];
    for (reports, replaces) in rows {
        let mut control_dir = asked(Storage::SharedFolder, RequestKind::Keep);
        for report in reports.chunks(1) {
            observe(&mut control_dir, report, 1_000);
        }
        assert_eq!(control_dir.status().replaces_periodic_dumps(), replaces, "{reports:?}");
        let failing = TrainingStatus { failure: Some("no room".to_owned()), ..control_dir.status().clone() };
        assert!(!failing.replaces_periodic_dumps());
    }
}

#[test]
fn a_failed_delivery_is_reported_until_another_save_has_arrived() {
    let mut control_dir = asked(Storage::Depot, RequestKind::Keep);
    observe(&mut control_dir, &[saved(1, "a", 20)], 1_000);
    control_dir.record_delivery(control_dir.status().undelivered.unwrap(), Err("no room".to_owned()));

    control_dir.set_request(Some(Request { number: NUMBER + 1, kind: RequestKind::Keep, saves: 3 }));
    observe(&mut control_dir, &[FitReport { request: Some(NUMBER + 1), ..saved(1, "a", 30) }], 2_000);
    assert_eq!(control_dir.status().failure.as_deref(), Some("no room"));

    control_dir.record_delivery(control_dir.status().undelivered.unwrap(), Ok(()));
    assert_eq!((control_dir.status().failure.as_deref(), saved_step(&control_dir)), (None, Some(30)));
}

#[test]
fn fits_have_finished_only_if_their_ranks_said_so() {
    let done = FitReport::new(1, "a", FitState::Done);
    let rows = [(vec![], false), (vec![done.clone()], true), (vec![done, training(2, "b")], false)];
    for (reports, expected) in rows {
        let control_dir = ControlDir::new(Storage::SharedFolder, true, 0).close(&reports, 1_000);
        assert_eq!(control_dir.have_all_fits_finished(), expected, "{reports:?}");
    }
}

#[test]
fn the_last_report_counts_the_fits_that_were_interrupted() {
    let done = FitReport::new(1, "a", FitState::Done);
    let rows = [(vec![done], 0), (vec![training(1, "a"), training(2, "a")], 1)];
    for (reports, expected) in rows {
        let last = ControlDir::new(Storage::SharedFolder, true, 0).close(&reports, 1_000).status().report(false);
        assert_eq!((last.live_fits, last.leave), (expected, None), "{reports:?}");
    }
}

#[test]
fn a_fit_that_has_not_reported_its_end_is_live_in_the_last_report() {
    let done = |fit| FitReport::new(1, fit, FitState::Done);
    let awaits_a = Some(AwaitedFit::Named(FitId::of("a").0));
    // The fit that an earlier run has left, and the reports that come and go. The process 3 is dead.
    let rows = [
        (None, vec![done("a")], 0),
        (None, vec![saved(3, "a", 28)], 1),
        (None, vec![FitReport { unfinished: true, ..done("a") }], 1),
        (awaits_a, vec![], 1),
        (awaits_a, vec![done("b")], 1),
        (awaits_a, vec![done("a")], 0),
        (Some(AwaitedFit::Any), vec![done("b")], 0),
    ];
    for (awaited, reports, expected) in rows {
        let mut control_dir = ControlDir::new(Storage::SharedFolder, true, 0);
        control_dir.expect_saves(awaited);
        observe(&mut control_dir, &reports, 500);
        assert_eq!(control_dir.close(&[], 1_000).status().live_fits, expected, "{awaited:?} {reports:?}");
    }
}

#[test]
fn a_reason_beside_a_loaded_save_says_that_the_state_is_incomplete() {
    let explained = FitReport { resumed_step: Some(5), reason: Some("why".to_owned()), ..training(1, "a") };
    for (saved_step, expected) in [(Some(5), ProblemKind::Incomplete), (None, ProblemKind::NotLoaded)] {
        let mut control_dir = ControlDir::new(Storage::SharedFolder, true, 0);
        observe(&mut control_dir, &[FitReport { saved_step, ..explained.clone() }], 500);
        assert_eq!(control_dir.status().report(false).problem.map(|problem| problem.kind), Some(expected));
    }
}

#[test]
fn names_and_versions_are_checked() {
    let longest = format!("{}.json", "a".repeat(64));
    assert!(is_report_file("rank_0-a.json") && is_report_file(&longest));
    for name in ["a.tmp", ".json", "a.b.json", "é.json", &format!("a{longest}")] {
        assert!(!is_report_file(name), "{name}");
    }
    assert_eq!(training(1, "a").checked(), Some(training(1, "a")));
    for report in [FitReport { protocol: 2, ..training(1, "a") }, training(1, ""), training(1, "a/b")] {
        assert_eq!(report.checked(), None);
    }
    let stepless = FitReport { saved_step: None, ..saved(1, "a", 0) };
    assert_eq!(stepless.checked().map(|report| report.state), Some(FitState::Failed));
}

/// Returns the seconds at which a job is reported whose status changes each second.
fn reported_seconds(last: u64, status_at: impl Fn(u64) -> TrainingStatus) -> Vec<u64> {
    let key = Key::new(7, 1);
    let mut view = View::default();
    let mut reporter = TrainingReporter::default();
    let mut seconds = Vec::new();
    for second in 0..=last {
        let status = status_at(second);
        let stage = Stage::Running { since_ms: 0 };
        view.held.insert(key, Held { stage, training: Some(status), ..Held::ready(Instructions::default(), None) });
        for report in reporter.due(&view, second * 1000).0 {
            assert_eq!(report.event, JobEvent::Training(Box::new(status_at(second).report(false))));
            seconds.push(second);
        }
    }
    assert_eq!(reporter.due(&view, 999_000), (Vec::new(), None), "nothing is repeated on one stream");
    seconds
}

#[test]
fn a_job_cannot_flood_the_log() {
    let seconds = reported_seconds(45, |second| TrainingStatus { step_ms: Some(second), ..TrainingStatus::default() });
    assert_eq!(seconds, (0..16).chain([25, 35, 45]).collect::<Vec<u64>>());
}

#[test]
fn progress_is_reported_ever_more_seldom_and_delays_nothing_else() {
    let seconds = reported_seconds(62, |second| TrainingStatus {
        progress: Some((second, None, None)),
        live_fits: u32::from(second < 62),
        ..TrainingStatus::default()
    });
    assert_eq!(seconds, [0, 1, 11, 31, 61, 62]);
}

#[test]
fn the_maps_of_a_node_have_one_progress() {
    let map = |pid, items_done, items_total, items_left_s| FitReport {
        items_done: Some(items_done),
        items_total,
        items_left_s,
        ..training(pid, &format!("map{pid}"))
    };
    let rows = [
        (vec![map(1, 3, Some(10), Some(70)), map(2, 5, Some(10), Some(50))], Some((8, Some(20), Some(70)))),
        (vec![map(1, 3, Some(10), Some(70)), map(2, 5, None, None)], Some((8, None, None))),
        (vec![map(1, 11, Some(10), None), map(2, u64::MAX, None, Some(u64::MAX))], Some((u64::MAX, None, None))),
        (vec![training(1, "a")], None),
    ];
    let mut control_dir = ControlDir::new(Storage::SharedFolder, true, 0);
    for (reports, progress) in rows {
        for seen in [&reports[..], &[]] {
            observe(&mut control_dir, seen, 0);
            assert_eq!(control_dir.status().progress, progress);
        }
    }
}

#[test]
fn the_worst_comparison_stays_and_nobody_waits_for_a_dead_rank() {
    // Each row follows the one before it. It has the words of the processes from 1 on, of which the third is dead.
    let rows: [(&[&str], _); 6] = [
        (&["odd"], None),
        (&["pending"], Some(Comparison::Pending)),
        (&["equal", "pending"], Some(Comparison::Pending)),
        (&["equal", "close", "pending"], Some(Comparison::Close)),
        (&["pending", "different"], Some(Comparison::Different)),
        (&[], Some(Comparison::Different)),
    ];
    let mut control_dir = ControlDir::new(Storage::SharedFolder, true, 0);
    for (words, comparison) in rows {
        let report =
            |(pid, word): (u32, &&str)| FitReport { comparison: Some((*word).to_owned()), ..training(pid, "a") };
        observe(&mut control_dir, &(1..).zip(words).map(report).collect::<Vec<_>>(), 0);
        assert_eq!(control_dir.status().report(false).comparison, comparison, "{words:?}");
    }
}

proptest! {
    #[test]
    fn a_reason_is_short_and_printable(reason in proptest::collection::vec(any::<char>(), 0..400)) {
        let report = FitReport { reason: Some(reason.into_iter().collect()), ..failed(1, "a") };
        let reason = report.checked().unwrap().reason.unwrap_or_default();
        prop_assert!(reason.chars().count() <= 256 && !reason.contains(char::is_control));
    }

    #[test]
    fn numbers_differ_between_attempts_and_fit_a_float(attempt in 0..u32::MAX, count in 1..u32::MAX, other: u32) {
        let number = Request::number(Attempt(attempt), count);
        prop_assert!(number > 0 && number < (1 << 53));
        prop_assert_ne!(number, Request::number(Attempt(attempt + 1), other));
    }
}

#[test]
fn a_step_is_reported_with_the_fit_that_it_belongs_to() {
    let mut control_dir = ControlDir::new(Storage::SharedFolder, true, 0);
    for (name, step) in [("finished", 5000), ("second", 300)] {
        let report = FitReport { resumed_step: Some(step), saved_step: Some(step + 1), ..training(1, name) };
        control_dir.observe(&[report], &[1].into(), 0);
        let part = control_dir.status().report(false);
        let fit = Some(gpun_core::training::FitId::of(name));
        assert_eq!((part.resumed_step, part.resumed_fit, part.saved_fit), (Some(step), fit, fit));
    }
}
