//! `gpun checkpoint` saves a running job.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::bail;
use clap::Args;
use gpun_compat::text::printable::printable;
use gpun_proto::core::{
    command::{Act, JobRef},
    job::{Job, JobState},
    training::{FitKind, SaveAnswer, TrainingSave},
};
use gpun_proto::pb::DepotTransfer;

use crate::{
    catalog::examples,
    job::{depot, named},
    out::{Out, complain},
};

/// Save a running job.
///
/// The job pauses for a moment and then continues. If its node is lost, it continues from this checkpoint. `#GPUN
/// --checkpoint=every=30m` in the script does the same at intervals. With `--checkpoint=training`, the job's training
/// is saved first, between two steps, and `--wait` waits for that.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun checkpoint --wait 7", "save job 7 before a power cut"),
]))]
pub struct Options {
    /// The job's number
    job: String,
    /// Wait until the job is saved, and fail with the reason if it cannot be
    #[arg(long)]
    wait: bool,
}

/// The time between two reports of how far the upload of a sealed job is.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// How long `--wait` waits for the checkpoint, unless that is on its way to the depot.
const SAVE_TIMEOUT: Duration = Duration::from_secs(900);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs the command and returns its exit status.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let (id, reference) = named::resolve(&args.job)?;
    // The job is read before the request, so that a checkpoint that is taken at once is recognised as new.
    let before = if args.wait { Some(named::fetch_job(id, &reference)?) } else { None };
    named::request_change(id, &Act::Save(reference.clone()))?;
    match before {
        Some(before) => match wait_until_saved(id, &reference, &before)? {
            Saved::Memory => out.line(&format!("Job {id} is saved.")),
            Saved::Training(kind, save) => {
                out.line(&format!("The {} of job {id} is saved at {}.", kind.noun(), kind.step(save.step)));
            }
        },
        None => {
            out.line(&format!("Requested a checkpoint of job {id}. If it fails, `gpun why {id}` shows why."));
        }
    }
    Ok(0)
}

/// The part of a job that a request has saved.
#[derive(Debug, PartialEq, Eq)]
enum Saved {
    Memory,
    Training(FitKind, TrainingSave),
}

/// The state of a request to save a job.
#[derive(Debug, PartialEq, Eq)]
enum Progress {
    Waiting,
    Done(Saved),
    Failed(String),
}

/// Waits until the job is saved after the time of `before`. The error says why it was not.
fn wait_until_saved(id: u32, reference: &JobRef, before: &Job) -> anyhow::Result<Saved> {
    let mut last_progress = Instant::now();
    let mut last_report = last_progress;
    loop {
        let job = named::fetch_job(id, reference)?;
        if job.spec.is_sealed() && last_report.elapsed() >= PROGRESS_INTERVAL {
            last_report = Instant::now();
            for transfer in fetch_transfers(&job).unwrap_or_default() {
                complain(&depot::transfer_line(&transfer));
                last_progress = transfer.turn.map_or(last_progress, |_| last_report);
            }
        }
        let reason = match progress(&job, before) {
            Progress::Done(saved) => return Ok(saved),
            Progress::Failed(reason) => reason,
            Progress::Waiting if job.state != JobState::Running || job.attempt != before.attempt => {
                "it is no longer running".to_owned()
            }
            Progress::Waiting if last_progress.elapsed() > SAVE_TIMEOUT => {
                "its node has not answered; check later with `gpun checkpoints`".to_owned()
            }
            Progress::Waiting => {
                thread::sleep(POLL_INTERVAL);
                continue;
            }
        };
        bail!("job {id} was not saved: {}", printable(&reason));
    }
}

fn fetch_transfers(job: &Job) -> Option<Vec<DepotTransfer>> {
    Some(depot::statuses(job)?.into_iter().flat_map(|status| status.transfers).collect())
}

fn progress(job: &Job, before: &Job) -> Progress {
    if !job.spec.saves_training() {
        return memory_progress(job, before);
    }
    // A later attempt was never asked, and a run that has ended shows its earlier saves.
    let has_ended_unsaved = job.state != JobState::Running && job.training_save() == before.training_save();
    if job.attempt != before.attempt || has_ended_unsaved {
        // A drain may have saved it meanwhile.
        return if has_new_checkpoint(job, before) { Progress::Done(Saved::Memory) } else { Progress::Waiting };
    }
    match job.training_answer() {
        SaveAnswer::Pending => Progress::Waiting,
        SaveAnswer::Saved(save) => Progress::Done(Saved::Training(job.fit_kind(), save)),
        SaveAnswer::Failed(reason) => {
            Progress::Failed(format!("the save of its {} failed: {reason}", job.fit_kind().noun()))
        }
        SaveAnswer::NoFit => match memory_progress(job, before) {
            Progress::Failed(reason) => {
                Progress::Failed(format!("no training is running in it, and its memory cannot be saved: {reason}"))
            }
            other => other,
        },
    }
}

fn memory_progress(job: &Job, before: &Job) -> Progress {
    if has_new_checkpoint(job, before) {
        return Progress::Done(Saved::Memory);
    }
    match why_memory_is_not_saved(job) {
        Some(reason) => Progress::Failed(reason.to_owned()),
        None => Progress::Waiting,
    }
}

/// Compares the checkpoints by their times, because a listed job does not include its checkpoint's manifest.
fn has_new_checkpoint(job: &Job, before: &Job) -> bool {
    let Some(latest) = &job.checkpoint else { return false };
    before.checkpoint.as_ref().is_none_or(|previous| previous.at != latest.at)
}

/// Returns why the requested checkpoint will not come, or `None` if it is worth waiting longer.
fn why_memory_is_not_saved(job: &Job) -> Option<&str> {
    let has_several_parts = job.het.is_some() || job.run.as_ref().is_some_and(|run| run.allocs.len() > 1);
    if let Some(reason) = job.spec.why_never_saved().or(job.unsaved.as_deref()) {
        Some(reason)
    } else if job.spec.checkpoint.is_some_and(|wanted| wanted.by_itself) {
        if job.spec.saves_training() {
            Some("checkpoints of memory are turned off for it")
        } else {
            Some("checkpoints are turned off for it")
        }
    } else if has_several_parts && job.spec.saves_training() {
        // The nodes of any other job report this themselves.
        Some("it has several nodes or components")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use gpun_proto::core::{
        Attempt, MemoryMib, NodeId, Shared, TimeMs,
        checkpoint::CheckpointOptions,
        job::NodeAlloc,
        run::{PartState, Run},
        spec::JobSpec,
        testing,
        training::{JobTraining, PartTraining, ProblemKind, TrainingProblem},
    };

    use super::*;

    /// Returns a job with `--checkpoint=training,signal` that was asked to save once, and whose node has sent `part`.
    fn asked_job(part: PartTraining) -> Job {
        let node = NodeId(1);
        let options = CheckpointOptions { training: true, by_itself: true, ..CheckpointOptions::default() };
        let alloc = NodeAlloc { node, cpus: [0].into_iter().collect(), memory: MemoryMib(1), tasks: 1, gres: vec![] };
        let since = TimeMs(0);
        let run = Run { parts: vec![PartState::Running { since }], ..Run::new("main".to_owned(), vec![alloc], since) };
        let saved = part.saved;
        let parts = [((testing::job().id, node), part)].into();
        let training = JobTraining { saved, parts, ..JobTraining::default() };
        Job {
            state: JobState::Running,
            spec: Shared::new(JobSpec { checkpoint: Some(options), ..JobSpec::default() }),
            run: Some(run),
            saves: 1,
            training: Some(Box::new(training)),
            ..testing::job()
        }
    }

    #[test]
    fn only_the_answer_to_this_request_counts_as_a_save() {
        let save = TrainingSave { step: 5, fits: 1, ..TrainingSave::default() };
        let earlier = PartTraining { live_fits: 1, saved: Some(save), ..PartTraining::default() };
        let answered = PartTraining { answered_saves: 1, ..earlier.clone() };
        let problem = Some(TrainingProblem { kind: ProblemKind::SaveFailed, reason: "no space".to_owned() });
        let no_fit = "no training is running in it, and its memory cannot be saved: checkpoints of memory are turned \
            off for it";
        let rows = [
            (earlier, Progress::Waiting),
            (answered.clone(), Progress::Done(Saved::Training(FitKind::Training, save))),
            (
                PartTraining { problem, ..answered.clone() },
                Progress::Failed("the save of its training failed: no space".to_owned()),
            ),
            (PartTraining { answered_saves: 1, ..PartTraining::default() }, Progress::Failed(no_fit.to_owned())),
        ];
        for (part, expected) in rows {
            let job = asked_job(part);
            assert_eq!(progress(&job, &job), expected);
        }
        let before = asked_job(answered);
        assert_eq!(progress(&Job { attempt: Attempt(9), ..before.clone() }, &before), Progress::Waiting);
        assert_eq!(progress(&Job { state: JobState::Pending, ..before.clone() }, &before), Progress::Waiting);
        let drained = Job { state: JobState::Pending, checkpoint: Some(testing::checkpoint()), ..before.clone() };
        assert_eq!(progress(&drained, &before), Progress::Done(Saved::Memory));
    }
}
