//! Tests the records of attempts, and the reports and notices that follow from them.

use super::*;

fn end_with(leaving: Option<Leaving>) -> ExitRecord {
    let unstarted = ExitRecord::unstarted(Key::new(1, 1), ExitKind::Exited, String::new(), 2);
    ExitRecord { started_ms: 1, signal: SIGKILL, leaving, ..unstarted }
}

fn saved() -> Option<Leaving> {
    let manifest = String::new();
    Some(Leaving::Saved { manifest, bytes: 1, at_ms: 1, paused_ms: 0, steps: Vec::new(), gpus: None, gpu_mib: None })
}

#[test]
fn what_is_sent_after_a_release_is_not_in_its_checkpoint() {
    let done = Sent { signals: 3, message: Some(2), before_release: Some((1, 0)), ..Sent::default() };
    assert_eq!(delivered(&end_with(saved()), &done), Delivered { signal: 1, message: 0 });
}

#[test]
fn a_message_during_an_eviction_without_a_checkpoint_is_repeated() {
    for (before_release, message) in [(Some((1, 1)), 1), (None, 2)] {
        let done = Sent { signals: 3, message: Some(2), before_release, ..Sent::default() };
        assert_eq!(delivered(&end_with(None), &done), Delivered { signal: 3, message });
    }
}

#[test]
fn an_ordered_end_without_sigterm_is_explained_afterwards() {
    let notices = Notices {
        cancelled: "cancelled".into(),
        requeued: "requeued".into(),
        deadline: "deadline".into(),
        taken_back: "owner".into(),
        ..Notices::default()
    };
    let killed_for = |cause: Cause| Record {
        wish: Instructions { end: Some(cause), ..Instructions::default() },
        warning: None,
        notices: notices.clone(),
        done: Sent { cause: Some(cause), kill_ms: Some(2), released_ms: Some(1), ..Sent::default() },
    };
    let cancelled = killed_for(Cause::Cancelled);
    let mut past_deadline = cancelled.clone();
    past_deadline.wish.is_past_deadline = true;
    let mut terminated = cancelled.clone();
    terminated.done.term_ms = Some(1);
    let mut without_script = cancelled.clone();
    without_script.notices.taken_back.clear();
    let rows = [
        (cancelled.clone(), end_with(None), Some("cancelled")),
        (cancelled.clone(), end_with(saved()), Some("cancelled")),
        (cancelled, ExitRecord { started_ms: 0, ..end_with(None) }, None),
        (past_deadline, end_with(None), Some("deadline")),
        (terminated, end_with(None), None),
        (without_script, end_with(None), None),
        (killed_for(Cause::Requeued), end_with(None), Some("requeued")),
        (killed_for(Cause::Requeued), end_with(saved()), None),
        (killed_for(Cause::Unwanted), end_with(None), None),
    ];
    for (record, exit, expected) in rows {
        assert_eq!(record.end_notice(&exit), expected, "{record:?} {exit:?}");
    }
}

#[test]
fn only_a_failure_soon_after_a_restore_names_the_move() {
    for (text, code, ran_ms, expected) in
        [("move", 1, 59_999, Some("move")), ("move", 1, 60_000, None), ("move", 0, 5, None), ("", 1, 5, None)]
    {
        let notices = Notices { broken_by_move: text.into(), ..Notices::default() };
        let record = Record { notices, ..Record::default() };
        let exit = ExitRecord { code, signal: 0, started_ms: 1, ended_ms: 1 + ran_ms, ..end_with(None) };
        assert_eq!(record.end_notice(&exit), expected, "{text:?} {code} {ran_ms}");
    }
}

#[test]
fn a_job_that_returns_by_itself_is_not_told_how_to_continue() {
    use crate::agent::TrainingInstructions;
    use crate::training::TrainingStatus;

    let status = TrainingStatus { has_earlier_saves: true, ..TrainingStatus::default() };
    let exit = ExitRecord { training: Some(Box::new(status)), ..end_with(None) };
    for (has_saved_in_run, expected) in [(true, None), (false, Some("requeue"))] {
        let training = TrainingInstructions { returns_at_limit: true, has_saved_in_run, ..Default::default() };
        let record = Record {
            wish: Instructions { training: Some(training), ..Instructions::default() },
            warning: None,
            notices: Notices {
                resumable: "requeue".into(),
                time_limit: "limit".into(),
                taken_back: "owner".into(),
                ..Notices::default()
            },
            done: Sent { cause: Some(Cause::TimeLimit), ..Sent::default() },
        };
        assert_eq!(record.resume_notice(&exit), expected);
        assert_eq!(record.end_notice(&exit), expected.and(Some("limit")));
    }
}

#[test]
fn only_an_eviction_without_a_checkpoint_is_explained() {
    let notices = Notices { taken_back: "owner".into(), preempted: "job".into(), ..Notices::default() };
    let rows = [
        (Some(Cause::Released), None, None, Some("owner")),
        (Some(Cause::Released), Some(30), None, Some("job")),
        (Some(Cause::Released), None, saved(), None),
        (Some(Cause::Cancelled), None, None, None),
        (None, None, Some(Leaving::Lost), None),
    ];
    for (cause, leaves_s, leaving, expected) in rows {
        let wish = Instructions { leaves_s, ..Instructions::default() };
        let done = Sent { cause, ..Sent::default() };
        let record = Record { wish, warning: None, notices: notices.clone(), done };
        assert_eq!(record.eviction_notice(&end_with(leaving)), expected, "{cause:?}");
    }
}

#[test]
fn how_it_ended_follows_from_the_record_and_the_cause() {
    use EndKind::{Exited, LaunchFailed, Lost, Ordered, OutOfMemory};
    let rows = [
        (ExitKind::Exited, false, None, Exited),
        (ExitKind::Exited, true, None, OutOfMemory),
        (ExitKind::LaunchFailed, false, None, LaunchFailed),
        (ExitKind::OtherUser, false, None, EndKind::OtherUser),
        (ExitKind::Shortage, false, None, EndKind::Shortage),
        (ExitKind::NodeFailed, false, None, Lost),
        (ExitKind::NodeFailed, true, None, Lost),
        (ExitKind::Exited, false, Some(Cause::TimeLimit), EndKind::TimeLimit),
        (ExitKind::Exited, true, Some(Cause::TimeLimit), EndKind::TimeLimit),
        (ExitKind::NodeFailed, false, Some(Cause::TimeLimit), EndKind::TimeLimit),
        (ExitKind::Exited, false, Some(Cause::Cancelled), Ordered),
        (ExitKind::NodeFailed, false, Some(Cause::Requeued), Ordered),
        (ExitKind::Exited, false, Some(Cause::Unwanted), Ordered),
        (ExitKind::NodeFailed, false, Some(Cause::Missing), Lost),
    ];
    for (kind, oom, cause, how) in rows {
        let exit = ExitRecord {
            code: 3,
            oom,
            reason: None,
            started_ms: 1_000,
            ..ExitRecord::unstarted(Key::new(7, 1), kind, String::new(), 2_000)
        };
        assert_eq!(ended(&exit, &Sent { cause, ..Sent::default() }, &[]).how, how, "{kind:?} {oom} {cause:?}");
    }
}

#[test]
fn a_script_that_is_cancelled_before_it_starts_has_ended_by_sigterm() {
    let rows = [
        (0, 0, Cause::Cancelled, SIGTERM),
        (0, SIGKILL, Cause::Cancelled, SIGTERM),
        (1, SIGKILL, Cause::Cancelled, SIGKILL),
        (1, 0, Cause::Cancelled, 0),
        (0, 0, Cause::Missing, 0),
    ];
    for (started_ms, signal, cause, expected) in rows {
        let exit = ExitRecord { started_ms, signal, ..end_with(None) };
        let done = Sent { cause: Some(cause), ..Sent::default() };
        assert_eq!(ended(&exit, &done, &[]).exit.signal, expected, "{started_ms} {signal} {cause:?}");
    }
}

#[test]
fn an_aborted_launch_is_an_eviction_unless_the_script_ran() {
    let done = Sent { aborted_ms: Some(500), ..Sent::default() };
    let aborted = ExitRecord::unstarted(Key::new(7, 1), ExitKind::NodeFailed, "killed".to_owned(), 2_000);
    assert_eq!(ended_how(&aborted, &done), EndKind::Released);
    let finished = ExitRecord { kind: ExitKind::Exited, started_ms: 1_000, ..aborted };
    assert_eq!(ended_how(&finished, &done), EndKind::Exited);
}
