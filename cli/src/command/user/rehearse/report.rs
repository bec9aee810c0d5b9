//! Writes the report of `gpun try` from the records of its job.

use std::{fmt::Write as _, time::Duration};

use gpun_compat::{names::job_state, text::printable::printable, why::machines};
use gpun_depot::{file_count, size};
use gpun_proto::core::{
    Shared,
    job::{Job, JobState},
    moves::Move,
    rehearsal::MEMORY_NOT_TRIED,
    training::{Comparison, FitKind, ProblemKind},
};

use crate::job::seal::SentFiles;

/// The most lines of the job's output that the report repeats.
const LINES_MAX: usize = 10;

/// What became of a rehearsal. The jobs are as they were before the command ended them.
pub(super) enum Outcome {
    /// The job has ended before it could run anywhere else.
    EndedEarly(Shared<Job>),
    Moved {
        from: String,
        to: String,
        job: Shared<Job>,
        times: MoveTimes,
    },
}

pub(super) struct MoveTimes {
    /// From the request until the job was saved and had left its node.
    pub(super) leaving: Duration,
    /// The time in the queue.
    pub(super) waiting: Duration,
    /// From the request until the job worked again.
    pub(super) total: Duration,
}

pub(super) struct Report {
    pub(super) text: String,
    pub(super) has_lost_nothing: bool,
}

pub(super) fn of(job: &Job, sent: &SentFiles, outcome: &Outcome, output: &str) -> Report {
    let mut rows = sent_rows(job, sent);
    let mut has_lost_nothing = false;
    let has_ended_early = match outcome {
        Outcome::Moved { from, to, job, times } => {
            let moved = job.moved.as_deref().cloned().unwrap_or_default();
            rows.push(("memory", memory_text(job, &moved)));
            rows.push((job.fit_kind().noun(), training_text(job, &moved)));
            rows.extend(comparison_text(job, &moved).map(|text| ("compared", text)));
            rows.push(("move", move_text(job, from, to, times)));
            let counts = moved.machines.filter(|_| job.continues());
            rows.extend(counts.map(|counts| ("machines", machines::count_text(counts, "other machines"))));
            let verdict = verdict(job, &moved);
            has_lost_nothing = verdict.is_ok();
            rows.push(("result", verdict.map_or_else(|flaw| flaw, str::to_owned)));
            job.state.is_failure()
        }
        Outcome::EndedEarly(job) => {
            rows.push(("result", early_end_text(job)));
            true
        }
    };
    // The package says what it cannot save, and a job that ends early usually says why at its end.
    let lines: Vec<&str> = output.lines().filter(|line| has_ended_early || line.starts_with("gpunion: ")).collect();
    rows.extend(lines[lines.len().saturating_sub(LINES_MAX)..].iter().map(|line| ("output", (*line).to_owned())));

    let mut text = String::new();
    let mut previous = "";
    for (label, value) in &rows {
        let shown = if *label == previous { String::new() } else { format!("{label}:") };
        #[expect(clippy::let_underscore_must_use, reason = "writing to memory cannot fail")]
        let _ = writeln!(text, "{shown:<10}{}", printable(value));
        previous = label;
    }
    Report { text, has_lost_nothing }
}

fn sent_rows(job: &Job, sent: &SentFiles) -> Vec<(&'static str, String)> {
    let bytes = job.spec.workspace.as_ref().map_or(0, |workspace| workspace.bytes);
    let mut rows = vec![("sent", format!("{} of this folder ({})", file_count(sent.files), size(bytes)))];
    for folder in job.spec.data_folders() {
        rows.push(("sent", format!("{} ({})", folder.path, size(folder.bytes))));
    }
    rows.extend(job.spec.container_image.iter().map(|image| ("sent", format!("the image {image}"))));
    if !sent.left_behind.is_empty() {
        rows.push(("not sent", format!("{} (`gpun workspace show` shows why)", sent.left_behind)));
    }
    rows
}

fn memory_text(job: &Job, moved: &Move) -> String {
    if job.continues() {
        let bytes = job.checkpoint.as_ref().map_or(0, |checkpoint| checkpoint.bytes);
        if bytes > 0 { format!("saved ({}), and restored", size(bytes)) } else { "saved, and restored".to_owned() }
    } else if moved.detail == MEMORY_NOT_TRIED {
        "saved; a real move restores it if a node for that has room".to_owned()
    } else if job.spec.protection().by_itself {
        "not saved: --checkpoint turns that off".to_owned()
    } else {
        format!("not kept: {}", if moved.detail.is_empty() { &moved.why } else { &moved.detail })
    }
}

fn training_text(job: &Job, moved: &Move) -> String {
    if !job.spec.saves_training() {
        return "not saved: that needs --checkpoint=best, and a job that may be requeued".to_owned();
    }
    let problem = job.training_status().and_then(|status| status.problem);
    let at = |step| job.fit_kind().step(step);
    let mut text = match &moved.training {
        Some(training) if let Some(why) = &training.why_unsaved => return format!("not saved: {why}"),
        Some(training) if let Some(save) = training.saved => match training.resumed_step {
            Some(step) if step == save.step => {
                format!("saved at {}, and resumed there", at(step))
            }
            Some(step) => format!("saved at {}, and began again at {}", at(save.step), at(step)),
            None => format!("saved at {}", at(save.step)),
        },
        _ if problem.is_some() => "not saved".to_owned(),
        _ => "none was attached; Trainer, Lightning, Keras and ultralytics are; a script's own loop needs \
              python -m gpunion, and inference needs gpunion.map"
            .to_owned(),
    };
    if let Some(problem) = problem {
        #[expect(clippy::let_underscore_must_use, reason = "writing to memory cannot fail")]
        let _ = write!(text, ": {}", problem.reason);
    }
    text
}

/// Returns `None` unless a training or a map has resumed.
fn comparison_text(job: &Job, moved: &Move) -> Option<String> {
    moved.training.as_ref()?.resumed_step.filter(|step| *step > 0)?;
    let (what, other) = match job.fit_kind() {
        FitKind::Map => ("its last batches, computed again, give", "results"),
        _ => ("the first steps after the move give", "weights"),
    };
    Some(match job.comparison() {
        Some(Comparison::Equal) => format!("equal: {what} the {other} of the undisturbed run"),
        Some(Comparison::Close) => format!("close: {what} nearly the {other} of the undisturbed run"),
        Some(Comparison::Different) => format!("different: {what} other {other} than the undisturbed run"),
        _ => "nothing: its steps are too long or too few, or it does not use the package gpunion".to_owned(),
    })
}

fn move_text(job: &Job, from: &str, to: &str, times: &MoveTimes) -> String {
    let [total, leaving, waiting] = [times.total, times.leaving, times.waiting].map(|time| time.as_secs_f64());
    let has_trained_on = job.comparison().is_some() && job.fit_kind() == FitKind::Training;
    let steps = if has_trained_on { ", take the compared steps" } else { "" };
    format!("from {from} to {to} in {total:.1} s: {leaving:.1} s to save{steps} and leave, {waiting:.1} s in the queue")
}

/// Says how the job has kept all of its work, or else what is wrong.
fn verdict(job: &Job, moved: &Move) -> Result<&'static str, String> {
    let problem = job.training_status().and_then(|status| status.problem).map(|problem| problem.kind);
    let training = moved.training.as_ref();
    let is_unsaved = training.is_some_and(|training| !training.is_complete);
    let has_resumed = training.is_some_and(|training| training.loses_nothing() && training.resumed_step.is_some());
    let fits_no_other = moved.machines.is_some_and(|counts| counts.are_unlike() && counts.can_restore == 0);
    let flaw = match problem {
        _ if job.state.is_failure() => {
            return Err(format!("it ended as {} after the move", job_state::base(job.state).long));
        }
        _ if job.continues() && is_unsaved => "only its memory was kept, which a time limit or another GPU model loses",
        _ if job.continues() && fits_no_other => {
            "its memory fits no other machine, so on those its script starts again"
        }
        _ if job.continues() => return Ok("it continued where it was"),
        Some(ProblemKind::Incomplete) => "not all of its state is back, so a move may change its result",
        _ if job.comparison() == Some(Comparison::Different) => {
            "a move changes its result: its data or its random numbers differ in each start, or the save lacks some of its \
             state. Check that each generator has a seed, as in numpy.random.default_rng(0)"
        }
        None | Some(ProblemKind::SaveFailed) if has_resumed => {
            return Ok(match job.fit_kind() {
                FitKind::Map => "its script started again, and its map kept its results",
                _ => "its script started again, and its training lost no step",
            });
        }
        _ => "a move costs this job work",
    };
    Err(flaw.to_owned())
}

fn early_end_text(job: &Job) -> String {
    let ended = format!("it ended as {} before it had moved", job_state::base(job.state).long);
    match &job.reason_text {
        _ if job.state == JobState::Completed => format!("{ended}; a rehearsal needs a minute of work"),
        Some(reason) => format!("{ended}: {reason}"),
        None => ended,
    }
}

#[cfg(test)]
mod tests {
    use gpun_proto::core::{
        checkpoint::CheckpointOptions,
        moves::{Course, MachineCounts},
        spec::JobSpec,
        testing,
        training::{JobTraining, MovedTraining, PartTraining, TrainingProblem, TrainingSave},
    };

    use super::*;

    fn resumed_at(step: Option<u64>) -> Move {
        let saved = Some(TrainingSave { step: 40, ..TrainingSave::default() });
        let training = MovedTraining { saved, is_complete: true, resumed_step: step, ..MovedTraining::default() };
        Move { training: Some(training), detail: MEMORY_NOT_TRIED.to_owned(), ..Move::default() }
    }

    fn report_of(moved: Move, part: PartTraining) -> Report {
        let checkpoint = Some(CheckpointOptions { training: true, best: true, ..CheckpointOptions::default() });
        let mut job = testing::job();
        let parts = [((job.id, gpun_proto::core::NodeId(1)), part)];
        job.spec = Shared::new(JobSpec { checkpoint, ..JobSpec::default() });
        job.training = Some(Box::new(JobTraining { parts: parts.into(), ..JobTraining::default() }));
        job.moved = Some(Box::new(moved));
        let times = MoveTimes { leaving: Duration::ZERO, waiting: Duration::ZERO, total: Duration::ZERO };
        let outcome = Outcome::Moved { from: "n1".into(), to: "n2".into(), job: Shared::new(job.clone()), times };
        of(&job, &SentFiles::default(), &outcome, "epoch 1\ngpunion: \x1b[2Jsaid\n")
    }

    #[test]
    fn only_steps_that_differ_spoil_a_move() {
        let rows = [
            (Some(Comparison::Equal), "compared: equal", true),
            (Some(Comparison::Close), "compared: close", true),
            (Some(Comparison::Different), "compared: different", false),
            (Some(Comparison::Pending), "compared: nothing", true),
            (None, "compared: nothing", true),
        ];
        for (comparison, words, has_lost_nothing) in rows {
            let report = report_of(resumed_at(Some(40)), PartTraining { comparison, ..PartTraining::default() });
            assert!(report.text.contains(words) && report.has_lost_nothing == has_lost_nothing, "{}", report.text);
        }
    }

    #[test]
    fn a_move_counts_as_lossless_only_if_all_is_back() {
        let unsaved = MovedTraining { why_unsaved: Some("cannot pickle".to_owned()), ..MovedTraining::default() };
        let problem = |kind| Some(TrainingProblem { kind, reason: "why".to_owned() });
        let among = |can_run, can_restore| {
            let mut counts = MachineCounts::default();
            (counts.can_run, counts.can_restore) = (can_run, can_restore);
            Move { course: Course::Continues, machines: Some(counts), ..Move::default() }
        };
        let rows = [
            (among(3, 1), None, "1 of 3 can restore its memory, because", true),
            (among(3, 0), None, "its script starts again", false),
            (among(0, 0), None, "no other machines", true),
            (Move { course: Course::Continues, ..Move::default() }, None, "saved, and restored", true),
            (Move { detail: "it uses NCCL".to_owned(), ..Move::default() }, None, "not kept: it uses NCCL", false),
            (resumed_at(Some(40)), None, "saved at step 40, and resumed there", true),
            (resumed_at(Some(40)), problem(ProblemKind::Incomplete), "resumed there: why", false),
            (resumed_at(Some(0)), problem(ProblemKind::NotLoaded), "began again at step 0: why", false),
            (Move { course: Course::Continues, training: Some(unsaved), ..Move::default() }, None, "only its", false),
            (resumed_at(None), None, "saved at step 40\n", false),
        ];
        for (moved, problem, words, has_lost_nothing) in rows {
            let report = report_of(moved, PartTraining { problem, ..PartTraining::default() });
            assert!(report.text.contains(words), "{}", report.text);
            assert!(report.text.contains("said") && !report.text.contains(['\x1b']) && !report.text.contains("epoch"));
            assert_eq!(report.has_lost_nothing, has_lost_nothing, "{}", report.text);
        }
    }
}
