//! `gpun try` runs a job briefly, moves it once, and reports how it was protected. See `gpun_core::rehearsal`.

mod report;

use std::{
    fs::File,
    io::Read,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, bail};
use clap::Args;
use gpun_compat::names::reason;
use gpun_proto::core::{
    Attempt,
    command::Act,
    job::{Job, JobState, Reason},
    training::Comparison,
    view::JobView,
};
use nix::sys::{signal::Signal, signalfd::SignalFd};

use self::report::{MoveTimes, Outcome};
use crate::command::slurm::sbatch;
use crate::{
    catalog::examples,
    controller,
    job::{named, session::reference},
    out::{Out, complain},
    step::signals,
};

/// Try out how a job survives a move, before you rely on it.
///
/// The job runs sealed, on a copy of this folder. It is moved once, as if its machine were taken back: a few seconds
/// after its training has begun, or else after a minute. It is ended when it runs again. The report says what was sent,
/// what was saved in which way, what was not, and how long the move took.
///
/// A training takes a few more steps after its save. The resumed one repeats them, and the report says whether both
/// results are equal, close or different. A map computes its last batches again.
///
/// No machine is drained, and none of the job's files come back. The exit status is 0 if the job is well protected.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun try --env=.venv --data=~/datasets/digits train.sh", "rehearse with the arguments of sbatch"),
]))]
pub(crate) struct Options {
    /// Options of sbatch, the script and its arguments
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
    arguments: Vec<String>,
}

/// How long a job without a training runs before it is moved, unless that is more than half of its time limit.
const RUN_WITHOUT_TRAINING: Duration = Duration::from_secs(60);
/// How long a training runs before it is moved, and a restored job before it counts as having survived.
const SHORT_RUN: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The most bytes of the job's output that are searched for gpunion's lines.
const OUTPUT_READ_MAX: u64 = 16 << 20;

/// Runs the command and returns its exit status.
pub(crate) fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let folder = nix::unistd::mkdtemp(&std::env::temp_dir().join("gpun-try-XXXXXX"))
        .context("cannot make a temporary folder for the job's output")?;
    let output = folder.join("output");
    let (id, sent) = match sbatch::rehearsal(&args.arguments, &output) {
        Ok(submitted) => submitted,
        Err(status) => {
            std::fs::remove_dir(&folder).with_context(|| format!("cannot remove {}", folder.display()))?;
            return Ok(status);
        }
    };
    complain(&format!("gpun: job {id} runs on a copy of this folder; its output is in {}", output.display()));

    let signals = signals::watch_only(&[Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP])?;
    let mut watch = JobWatch { id, signals, last_reason: Reason::None };
    let outcome = rehearse(&mut watch);
    if let Err(error) = end_job(&watch) {
        complain(&format!("gpun: cannot end job {id}, so cancel it with scancel: {error:#}"));
    }
    let outcome = outcome?;
    // The job's last output arrives with its end.
    let job = watch.until(|job| job.is_over())?.job;
    let report = report::of(&job, &sent, &outcome, &read_output(&output));
    out.text(&report.text);
    Ok(u8::from(!report.has_lost_nothing))
}

fn rehearse(watch: &mut JobWatch) -> anyhow::Result<Outcome> {
    let id = watch.id;
    let started = watch.until(has_started)?;
    let limit = started.job.time_limit.seconds().map_or(Duration::MAX, Duration::from_secs);
    let latest = Instant::now() + RUN_WITHOUT_TRAINING.min(limit / 2);
    complain(&format!("gpun: job {id} runs; it is moved once its training has begun, or else within a minute"));
    if watch.until(|job| has_work_to_save(job) || Instant::now() > latest)?.job.has_live_fit() {
        watch.let_run(SHORT_RUN)?;
    }
    let before = watch.until(has_started)?;
    if before.job.state.is_final() {
        return Ok(Outcome::EndedEarly(before.job));
    }

    complain(&format!("gpun: job {id} is being moved"));
    let attempt = before.job.attempt;
    let asked = Instant::now();
    named::request_change(id, &Act::Save(reference(id)))?;
    let left = watch.until(|job| job.attempt > attempt || job.run.is_none())?;
    let leaving = asked.elapsed();
    if left.job.attempt == attempt && left.job.state.is_final() {
        return Ok(Outcome::EndedEarly(left.job));
    }
    watch.until(|job| job.attempt > attempt)?;
    let waiting = asked.elapsed() - leaving;
    let mut after = watch.until(|job| works_again(job, attempt))?;
    let times = MoveTimes { leaving, waiting, total: asked.elapsed() };
    if after.job.continues() {
        after = watch.let_run(SHORT_RUN)?;
    } else if after.job.comparison() == Some(Comparison::Pending) {
        complain(&format!("gpun: job {id} has resumed; its next steps are compared with undisturbed ones"));
        after = watch.until(|job| job.comparison() != Some(Comparison::Pending))?;
    }
    Ok(Outcome::Moved { from: before.nodes.join(","), to: after.nodes.join(","), job: after.job, times })
}

/// A map leaves in the middle of a batch, so it has nothing to save before the end of its first.
fn has_work_to_save(job: &Job) -> bool {
    job.has_live_fit() && job.map_progress().is_none_or(|progress| progress.done > 0)
}

fn has_started(job: &Job) -> bool {
    job.end_order.is_none() && job.run.as_ref().is_some_and(|run| run.launched.is_some())
}

/// Returns true once a later attempt than `moved` runs, and has got as far as the training that was saved.
fn works_again(job: &Job, moved: Attempt) -> bool {
    let awaits_training = !job.continues() && job.training_save().is_some();
    let has_resumed = job.training_status().is_some_and(|status| status.resumed_step.is_some());
    job.attempt > moved && has_started(job) && (has_resumed || !awaits_training)
}

fn end_job(watch: &JobWatch) -> anyhow::Result<()> {
    if watch.fetch()?.job.state.is_final() {
        return Ok(());
    }
    named::request_change(watch.id, &Act::Cancel(reference(watch.id)))
}

/// Returns the beginning of the job's output, which is empty if the job has never started.
fn read_output(file: &Path) -> String {
    let mut bytes = Vec::new();
    if let Err(error) = File::open(file).and_then(|opened| opened.take(OUTPUT_READ_MAX).read_to_end(&mut bytes)) {
        complain(&format!("gpun: cannot read {}: {error}", file.display()));
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Follows a job until the user interrupts.
struct JobWatch {
    id: u32,
    signals: SignalFd,
    /// The last reason for waiting that the user was told.
    last_reason: Reason,
}

impl JobWatch {
    fn fetch(&self) -> anyhow::Result<JobView> {
        let request = controller::request_jobs([&reference(self.id)]);
        let listed = controller::list_jobs(&mut controller::connect()?, &request)?;
        listed.jobs.into_iter().next().with_context(|| format!("the cluster has forgotten job {}", self.id))
    }

    /// Waits until the job passes `test` or is over.
    fn until(&mut self, test: impl Fn(&Job) -> bool) -> anyhow::Result<JobView> {
        loop {
            let view = self.fetch()?;
            if test(&view.job) || view.job.is_over() {
                return Ok(view);
            }
            if view.job.state == JobState::Pending && ![Reason::None, self.last_reason].contains(&view.reason) {
                let id = self.id;
                complain(&format!("gpun: job {id} is waiting ({}); see `gpun why {id}`", reason::text(view.reason)));
                self.last_reason = view.reason;
            }
            if signals::sleep_unless_ended(&self.signals, POLL_INTERVAL).is_some() {
                bail!("interrupted");
            }
        }
    }

    fn let_run(&mut self, time: Duration) -> anyhow::Result<JobView> {
        let end = Instant::now() + time;
        self.until(|_| Instant::now() > end)
    }
}
