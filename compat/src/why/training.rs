//! Explains what a job's trainings have answered, and names `--checkpoint=training` to a job that would gain by it.
//!
//! The sentences claim no save that the job's ranks have not reported.

use gpun_core::{
    State,
    job::{Job, JobState},
    moves::{Course, RestartRisk},
    node::Node,
    partition::Partition,
    savable::Unsavable,
    training::{FitKind, MapProgress, ProblemKind, RESUMABLE_DAYS, TrainingProblem, TrainingSave},
    view::WhyView,
};

use jiff::tz::TimeZone;

use super::{FAR_S, clock, own_files::OWN_OPTION, rounded_span};
use crate::text::jobid::shown_id;

/// The time that an owner's drain allows by default.
const USUAL_GRACE_S: u64 = 60;

const SIZES_NAMED_MAX: usize = 5;

const NO_REPORT: &str = "No training has reported so far, so none can be saved. If it trains already, check that a \
    plain loop calls gpunion.resume or runs under python -m gpunion, and that PYTHONPATH still has /.gpun/python.";

const SAVE_NOT_FOUND: &str = "although a save was reported. Check that the folder of the saves is shared by all nodes, \
    and that the script does not remove it; GPUN_TRAINING_STATE names another.";

/// Returns the sentences about a job's training, one for each line. They may contain the job's own words.
pub(super) fn sentences(answer: &WhyView, zone: &TimeZone) -> Vec<String> {
    let job = &answer.job.job;
    let mut lines = if job.is_known_training() { of_training(answer, zone) } else { Vec::from_iter(advice(answer)) };
    lines.extend(super::own_files::sentences(job));
    lines
}

fn of_training(answer: &WhyView, zone: &TimeZone) -> Vec<String> {
    let job = &answer.job.job;
    let kind = job.fit_kind();
    let mut lines = Vec::new();
    if let Some(why) = job.moved.as_ref().and_then(|moved| moved.training.as_ref()?.why_unsaved.as_ref()) {
        lines.push(with_reason("The last save before that move failed", why));
    }
    match job.state {
        JobState::Running | JobState::Suspended => {
            let progress = job.map_progress().filter(|_| job.has_live_fit());
            lines.extend(progress.map(|progress| progress_sentence(progress, job.state == JobState::Running, zone)));
            lines.extend(of_running_job(answer));
        }
        JobState::Completed if !job.is_resumable() => {}
        // The sentence about the move names the save.
        JobState::Pending if has_started_again(job) => {}
        JobState::Pending => lines.extend(last_save_of(job)),
        _ => {
            lines.extend(last_save_of(job));
            let problem = job.training_status().and_then(|status| status.problem);
            lines.extend(problem.map(|problem| problem_sentence(kind, problem)));
        }
    }
    if job.is_resumable() {
        lines.push(format!("Its {}.", how_to_continue(job)));
    }
    lines
}

/// Returns the words after "its" that name the commands which continue the training of a job that has ended.
pub fn how_to_continue(job: &Job) -> String {
    let requeue = format!("`scontrol requeue {}`", shown_id(job));
    let resume = format!("`sbatch --resume={} ...`", job.id);
    let commands = if !job.may_requeue() {
        resume
    } else if job.array.is_some() || job.het.is_some() {
        requeue
    } else {
        format!("{requeue}, or with other options by {resume}")
    };
    format!("saved {} can be continued for {RESUMABLE_DAYS} days: by {commands}", job.fit_kind().noun())
}

/// Returns the line that tells the user of a job with `--checkpoint=best` how it is protected on `node`.
pub fn protection_line(state: &State, job: &Job, node: &Node) -> String {
    let unsavable = state.why_unsavable(job, &node.inventory);
    let when = if matches!(unsavable, Some(Unsavable::Gpu)) { " while it uses a GPU" } else { "" };
    let obstacle = match unsavable {
        Some(Unsavable::TurnedOff) => {
            Some(job.spec.why_never_saved().unwrap_or("its --checkpoint does not save memory"))
        }
        Some(Unsavable::SeveralNodes) => Some("it has several nodes"),
        Some(Unsavable::Gpu) => Some("this node cannot save programs on its GPU"),
        _ => None,
    };
    let mut line = match obstacle {
        None => "if it has to move, its memory is saved".to_owned(),
        Some(why) if job.may_requeue() => format!("if it has to move{when}, it starts again, because {why}"),
        Some(why) => format!("if it has to move{when}, it ends, because {why}"),
    };
    if let Some(outlook) = obstacle.is_none().then(|| super::machines::next_move(state, job)).flatten() {
        line.push_str(&format!("; {outlook}"));
    }
    if obstacle.is_none() && state.restart_risk(job) == RestartRisk::Likely {
        line.push_str("; if it handles SIGTERM or has --signal, it gets those signals instead of a checkpoint");
    }
    if job.spec.saves_training() {
        line.push_str(
            "; a training with Trainer, Lightning, Keras, ultralytics or python -m gpunion is saved, and resumes on \
             any GPU that can run it, as does gpunion.map",
        );
    }
    if let Some(interval) = state.workspace_interval_on(job, node).filter(|interval| interval.comes_home) {
        line.push_str(&format!("; its files come home every {}", rounded_span(interval.every_s)));
    }
    line
}

/// Names the sizes with which the saved training of a waiting job can resume, if the job has a range of them.
pub fn sizes_to_resume(state: &State, job: &Job, partition: &Partition) -> Option<String> {
    let saved = &job.resume_conditions()?.size;
    let mut texts = Vec::new();
    for size in state.sizes_to_start(job, partition)? {
        texts.push(size_text(size.nodes?, size.gpus_per_node.unwrap_or(0)));
    }
    if texts.is_empty() {
        return Some(format!(
            "its training was saved on {}, and can resume with no size in its range; change its NumNodes or Gres with \
             `scontrol update`",
            size_text(saved.nodes, saved.gpus_per_node)
        ));
    }
    if texts.len() > SIZES_NAMED_MAX {
        texts.truncate(SIZES_NAMED_MAX - 1);
        texts.push("some larger sizes".to_owned());
    }
    let because = match saved.rank_counts.len() {
        0 | 1 => "it cannot change its number of ranks",
        _ => "its ranks must divide its global batch",
    };
    Some(format!("its saved training can resume only on {}, because {because}", texts.join(", or ")))
}

fn size_text(nodes: u32, gpus_per_node: u32) -> String {
    let (plural, each) = if nodes == 1 { ("", "") } else { ("s", " each") };
    match gpus_per_node {
        0 => format!("{nodes} node{plural}"),
        1 => format!("{nodes} node{plural} with 1 GPU{each}"),
        gpus => format!("{nodes} node{plural} with {gpus} GPUs{each}"),
    }
}

fn progress_sentence(progress: MapProgress, is_running: bool, zone: &TimeZone) -> String {
    let done = progress.done;
    let items = match progress.total.filter(|total| *total > 0) {
        Some(total) => format!("{done} of {total} items ({} %)", u128::from(done) * 100 / u128::from(total)),
        None => format!("{done} items"),
    };
    let is_expected = is_running && progress.left_s.is_some_and(|left_s| left_s < FAR_S);
    let end = match progress.expected_end() {
        Some(end) if is_expected => format!(", and was then expected to end at {}", clock(end, zone)),
        _ => String::new(),
    };
    format!("Its map had finished {items} at {}{end}.", clock(progress.at, zone))
}

fn of_running_job(answer: &WhyView) -> Vec<String> {
    let job = &answer.job.job;
    let kind = job.fit_kind();
    let fit = kind.noun();
    let mut lines = Vec::new();
    let Some(status) = job.training_status() else { return lines };
    let saved = job.training_save();
    let has_started = job.run.as_ref().is_some_and(|run| run.launched.is_some());
    if has_started && !status.has_reported && status.problem.is_none() {
        lines.push(match saved {
            Some(_) => format!("Its {fit} has not yet resumed in this run."),
            None => NO_REPORT.to_owned(),
        });
    }
    if status.resumed_step == Some(0) && status.problem.is_none() && has_missed_its_save(job) {
        lines.push(format!("Its {fit} began at {} {SAVE_NOT_FOUND}", kind.step(0)));
    }
    let is_incomplete = status.problem.is_some_and(|problem| problem.kind == ProblemKind::Incomplete);
    // A map has its progress instead.
    if let Some(step) = status.resumed_step.filter(|step| *step > 0 && !is_incomplete && kind == FitKind::Training) {
        lines.push(format!("Its training resumed at step {step}."));
    }
    // A save that a node has sent after its failure was never reported.
    let has_saved_in_run =
        job.training.iter().flat_map(|training| training.parts.values()).any(|part| part.saved.is_some());
    if saved.is_some_and(|save| has_saved_in_run || status.resumed_step <= Some(save.step)) {
        lines.extend(last_save_of(job));
    }
    lines.extend(status.problem.map(|problem| problem_sentence(kind, problem)));
    if status.live_fits > 0 {
        lines.push(schedule_sentence(job, answer.training_every_s));
        lines.extend(slowness_warning(status.step_ms, saved));
    }
    lines
}

/// Returns the sentence that names a training's newest save.
pub fn last_save(save: TrainingSave) -> String {
    format!("Its training was last saved at {save}.")
}

/// Works like [`last_save`] for a job's training or map.
pub fn last_save_of(job: &Job) -> Option<String> {
    let save = job.training_save()?;
    let training = job.training.as_ref()?;
    if training.kind == FitKind::Training {
        return Some(last_save(save));
    }
    let is_other = |fit| training.saved_fit.is_some_and(|saved| saved != fit);
    let has_moved_on = training.parts.values().filter_map(|part| part.resumed_fit).any(is_other);
    Some(if has_moved_on {
        "Its last save is of an earlier map or training.".to_owned()
    } else {
        format!("Its map was last saved at item {}.", save.step)
    })
}

fn problem_sentence(kind: FitKind, problem: &TrainingProblem) -> String {
    let fit = kind.noun();
    let what = match problem.kind {
        ProblemKind::SaveFailed => format!("The last attempt to save its {fit} failed"),
        ProblemKind::Declined => format!("A {fit} in it will not be saved"),
        ProblemKind::NotLoaded => format!("A {fit} in it has not loaded what was saved"),
        ProblemKind::Incomplete => format!("A {fit} in it has loaded its save, but not all of its state is back"),
    };
    with_reason(&what, &problem.reason)
}

fn with_reason(what: &str, reason: &str) -> String {
    match reason.trim_end_matches('.') {
        "" => format!("{what}."),
        reason => format!("{what}: {reason}."),
    }
}

fn schedule_sentence(job: &Job, every_s: u64) -> String {
    let fit = job.fit_kind().noun();
    let subject = match job.training_save() {
        Some(_) => "It".to_owned(),
        None if job.spec.is_sealed() => format!("No save of its {fit} has reached the depot yet. It"),
        None => format!("Its {fit} has no save yet. It"),
    };
    if every_s == 0 {
        format!("{subject} is asked to save when it has to leave a node, but not at an interval.")
    } else {
        format!("{subject} is asked to save every {}, and when it has to leave a node.", rounded_span(every_s))
    }
}

/// Warns if the longest step and the last save together do not fit into the usual grace.
fn slowness_warning(step_ms: Option<u64>, saved: Option<TrainingSave>) -> Option<String> {
    let total_ms = step_ms.unwrap_or(0).saturating_add(saved.map_or(0, |save| save.took_ms));
    if total_ms <= USUAL_GRACE_S * 1000 {
        return None;
    }
    let what = if saved.is_some() { "Its longest step and its last save" } else { "Its longest step" };
    Some(format!(
        "{what} took {}, and an owner usually allows {USUAL_GRACE_S} s. A drain may therefore cost the steps since the \
         previous save; --checkpoint=training,every=TIME limits that loss.",
        rounded_span(total_ms.div_ceil(1000))
    ))
}

/// Names the option to a job without it that has loaded PyTorch, and whose work is at risk.
fn advice(answer: &WhyView) -> Option<String> {
    let job = &answer.job.job;
    let saves_itself = job.spec.checkpoint.is_some_and(|options| options.by_itself);
    if !job.runs_pytorch || job.state.is_final() || job.spec.session || saves_itself {
        return None;
    }
    let gain = if has_started_again(job) {
        "resume at its last step instead of starting again"
    } else if job.state == JobState::Pending && job.checkpoint.as_ref().is_some_and(|saved| saved.gpus.is_some()) {
        "resume on any kind of GPU"
    } else if answer.is_unsavable {
        "resume at its last step when a machine is taken back"
    } else {
        return None;
    };
    let condition = if job.may_requeue() { "" } else { " and without --no-requeue" };
    Some(format!(
        "It uses PyTorch. A training with Trainer, Lightning, Keras, ultralytics or python -m gpunion that is \
         submitted with --checkpoint=training{condition} can {gain}. Any other program needs {OWN_OPTION}."
    ))
}

/// Returns true if the training that was saved before the job's last move has begun at step 0 after it.
fn has_missed_its_save(job: &Job) -> bool {
    let training = job.moved.as_ref().and_then(|moved| moved.training.as_ref());
    training.is_some_and(|training| training.has_fallen_back() && training.resumed_step == Some(0))
}

fn has_started_again(job: &Job) -> bool {
    job.moved.as_ref().is_some_and(|moved| moved.course == Course::StartsAgain)
}
