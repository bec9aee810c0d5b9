//! Finds a step again after its job has been saved, on the same node or on the job's next one.
//!
//! This is for an `srun` that runs outside the job. One that runs inside is saved and restored along with the tasks.

use std::path::Path;
use std::sync::mpsc::Sender;
use std::thread;
use std::time::Duration;

use gpun_compat::text::printable::printable;
use gpun_proto::core::session::{Whereabouts, whereabouts};
use gpun_proto::core::{
    Attempt, Shared,
    job::{Job, JobState},
    run::PartState,
};
use gpun_proto::pb::{FindStepRequest, StepHello, StepNode, create_step_reply};
use gpun_proto::quick::CallError;
use gpun_proto::step::SAVING_MARKER_FILE;
use nix::{libc::SIGWINCH, sys::signalfd::SignalFd};

use super::link::{Endpoint, SearchUpdate};
use crate::job::{allocation::describe_shortage, session::reference};
use crate::{cluster, controller, out::complain};

/// The interval between two queries to the controller grows from the first of these to the second.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The interval while a session sleeps, which may last for days.
const ASLEEP_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The pause between two connection attempts to a node that is saving the job.
const SAVE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The pause between two queries while a node's report of a launch is on its way to the controller.
const REPORT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How far a session is that gives way to a waiting job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum YieldStage {
    Saving,
    Asleep,
    Woken,
}

impl YieldStage {
    pub(super) fn of(job: &Job) -> Option<Self> {
        if job.gave_way() {
            Some(if job.is_asleep() { Self::Asleep } else { Self::Woken })
        } else {
            job.is_giving_way().then_some(Self::Saving)
        }
    }
}

/// The location of a step, according to the controller.
enum StepLocation {
    On(Box<StepNode>),
    /// The step's job waits for a node.
    JobWaits,
    /// The step does not exist any more.
    Gone,
}

/// Returns the job's current record, or `None` if the controller does not list it. An error means that no controller
/// has answered.
fn fetch_job(id: u32) -> Result<Option<Shared<Job>>, CallError> {
    let mut client = controller::connect_to(&cluster::dir(), Duration::ZERO)?;
    let request = controller::request_jobs(&[reference(id)]);
    match controller::list_jobs(&mut client, &request) {
        Ok(listed) => Ok(listed.jobs.into_iter().find(|view| view.job.id.0 == id).map(|view| view.job)),
        // A lent machine may not ask about a job that has left it.
        Err(error) if error.is_refusal() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns the text that says why a node has not accepted a step of job `id`, or where to find that out.
///
/// A node that could not start the job's container knows nothing of the step any more, but the controller has the
/// cause. That cause replaces `failure`, which is the line about the node's answer.
pub(super) fn explain_failed_launch(id: u32, failure: &str) -> String {
    let job = fetch_job(id).ok().flatten();
    let cause = match &job {
        Some(job) if job.state != JobState::Running => job.reason_text.as_deref(),
        _ => None,
    };
    let line = failed_launch_line(id, cause);
    if cause.is_some() { line } else { format!("{failure}\n{line}") }
}

fn failed_launch_line(id: u32, cause: Option<&str>) -> String {
    match cause {
        Some(cause) => format!("srun: error: job {id}: {}", printable(cause)),
        None => format!("srun: `gpun why {id}` shows what has happened to the job"),
    }
}

/// Asks the controller for the step, if its job has a node.
fn locate_step(job: Option<&Job>, hello: &StepHello) -> Result<StepLocation, CallError> {
    match whereabouts(job, hello.step) {
        Whereabouts::Waits => Ok(StepLocation::JobWaits),
        Whereabouts::Lost => Ok(StepLocation::Gone),
        Whereabouts::AsListed => fetch_step_node(hello),
    }
}

/// Asks the controller for the step's first node.
fn fetch_step_node(hello: &StepHello) -> Result<StepLocation, CallError> {
    let mut client = controller::connect_to(&cluster::dir(), Duration::ZERO)?;
    let reply = client.find_step(&FindStepRequest { job_id: hello.job_id, step: hello.step })?;
    let Some(create_step_reply::Result::Made(step)) = reply.found.and_then(|found| found.result) else {
        return Ok(StepLocation::Gone);
    };
    Ok(step.nodes.into_iter().next().map_or(StepLocation::Gone, |node| StepLocation::On(Box::new(node))))
}

/// Pauses after a node has put off a new step because it is saving the job. Returns whether the step should be tried
/// again, which is `false` if the job has left the node without it.
pub(crate) fn wait_during_save(hello: &StepHello) -> bool {
    thread::sleep(SAVE_POLL_INTERVAL);
    // If this process runs in that job, it must not open a connection until the save is over.
    while Path::new(SAVING_MARKER_FILE).exists() {
        thread::sleep(SAVE_POLL_INTERVAL);
    }
    !matches!(fetch_step_node(hello), Ok(StepLocation::Gone))
}

/// Looks for the step until it is connected or gone for good, and sends the progress to `updates`.
pub(super) fn follow_step(mut endpoint: Endpoint, updates: &Sender<SearchUpdate>) {
    let mut interval = FIRST_POLL_INTERVAL;
    let mut seemed_gone = false;
    let mut has_left_node = false;
    loop {
        let job = fetch_job(endpoint.hello.job_id);
        let stage = job.as_ref().ok().and_then(|job| YieldStage::of(job.as_deref()?));
        if let Some(stage) = stage
            && updates.send(SearchUpdate::Yields(stage)).is_err()
        {
            return;
        }
        let should_connect = match job.and_then(|job| locate_step(job.as_deref(), &endpoint.hello)) {
            Ok(StepLocation::Gone) if seemed_gone => return,
            // The job may have left its node between the two queries, so this answer must be confirmed.
            Ok(StepLocation::Gone) => {
                seemed_gone = true;
                false
            }
            Ok(StepLocation::JobWaits) => {
                seemed_gone = false;
                has_left_node = true;
                #[expect(clippy::let_underscore_must_use, reason = "the receiver has stopped waiting")]
                let _ = updates.send(SearchUpdate::JobWaits);
                false
            }
            Ok(StepLocation::On(node)) => {
                seemed_gone = false;
                endpoint.node = *node;
                true
            }
            // Without a controller, the last known node is tried. But a node that the job has left would keep this
            // thread waiting, even after a controller is back.
            Err(_) => !has_left_node,
        };
        if should_connect && let Ok(reconnection) = endpoint.connect() {
            #[expect(clippy::let_underscore_must_use, reason = "the receiver has stopped waiting")]
            let _ = updates.send(SearchUpdate::Connected(reconnection));
            return;
        }
        thread::sleep(if stage == Some(YieldStage::Asleep) { ASLEEP_POLL_INTERVAL } else { interval });
        interval = (interval * 5 / 4).min(MAX_POLL_INTERVAL);
    }
}

/// Decides whether a step that could not be started is tried again, because its job may have been moving.
pub(crate) struct StartRetry<'a> {
    job: u32,
    /// Any of these signals, except for SIGWINCH, ends the wait.
    signals: &'a SignalFd,
    /// Whether the user still has to be told that the job waits.
    should_report_wait: bool,
    /// The last attempt of the job in which the step was tried again.
    retried_attempt: Option<Attempt>,
}

impl<'a> StartRetry<'a> {
    pub(crate) fn new(job: u32, signals: &'a SignalFd, quiet: bool) -> Self {
        Self { job, signals, should_report_wait: !quiet, retried_attempt: None }
    }

    /// Waits while the job is between two nodes. Returns `true` once for each node on which the job continues, or is
    /// tried after a shortage. `failed_on_node` says that the step was created, but a node has not accepted it.
    pub(crate) fn wait_for_another_try(&mut self, failed_on_node: bool) -> bool {
        loop {
            let Ok(Some(job)) = fetch_job(self.job) else { return false };
            match next_try(&job, self.retried_attempt) {
                NextTry::Now => {
                    self.retried_attempt = Some(job.attempt);
                    return true;
                }
                NextTry::OnAnotherNode => {
                    self.report_wait(&job);
                    thread::sleep(MAX_POLL_INTERVAL);
                }
                NextTry::Undecided if failed_on_node => thread::sleep(REPORT_POLL_INTERVAL),
                NextTry::Undecided | NextTry::Never => return false,
            }
            if let Ok(Some(info)) = self.signals.read_signal()
                && info.ssi_signo != SIGWINCH as u32
            {
                return false;
            }
        }
    }

    fn report_wait(&mut self, job: &Job) {
        if !self.should_report_wait {
            return;
        }
        self.should_report_wait = false;
        match describe_shortage(job) {
            Some(text) => complain(&format!("srun: {text}")),
            None => complain(&format!("srun: job {} had to leave its node, and is waiting for another", self.job)),
        }
    }
}

/// When a step that could not be started is tried again.
#[derive(Debug, PartialEq, Eq)]
enum NextTry {
    Now,
    OnAnotherNode,
    /// A node has yet to tell the controller whether it could start the job. It may have told this process first.
    Undecided,
    Never,
}

fn next_try(job: &Job, retried_attempt: Option<Attempt>) -> NextTry {
    if job.state.is_final() {
        return NextTry::Never;
    }
    if job.continues() || job.shortage.is_some() {
        if job.is_moving() || job.met_shortage() {
            return NextTry::OnAnotherNode;
        }
        if retried_attempt != Some(job.attempt) {
            return NextTry::Now;
        }
    }
    let mut parts = job.run.iter().flat_map(|run| &run.parts);
    let is_starting = parts.any(|part| matches!(part, PartState::Assigned | PartState::Launching { .. }));
    if is_starting { NextTry::Undecided } else { NextTry::Never }
}

#[cfg(test)]
mod tests {
    use gpun_proto::core::{TimeMs, run::Run, shortage::ShortageWait, testing};

    use super::*;

    #[test]
    fn a_step_is_given_up_only_when_the_controller_knows_how_the_launch_went() {
        let running = PartState::Running { since: TimeMs(0) };
        // The columns: the attempt, its part, the last attempt with a shortage, and the last one that was retried.
        let rows = [
            (1, PartState::Assigned, None, None, NextTry::Undecided),
            (1, running, None, None, NextTry::Never),
            (1, PartState::Lost, Some(1), None, NextTry::OnAnotherNode),
            (2, PartState::Assigned, Some(1), None, NextTry::Now),
            (2, PartState::Launching { since: TimeMs(0) }, Some(1), Some(2), NextTry::Undecided),
            (2, running, Some(1), Some(2), NextTry::Never),
            (3, running, Some(2), Some(2), NextTry::Now),
        ];
        for (row, (attempt, part, short, retried, expected)) in rows.into_iter().enumerate() {
            let mut job = Job { state: JobState::Running, attempt: Attempt(attempt), ..testing::job() };
            job.run = Some(Run { parts: vec![part], ..Run::default() });
            if let Some(short) = short {
                let wait = ShortageWait { attempt: Attempt(short), nodes: Vec::new(), until: TimeMs(0), pause_s: 10 };
                job.shortage = Some(Box::new(wait));
            }
            assert_eq!(next_try(&job, retried.map(Attempt)), expected, "row {row}");
        }
    }

    #[test]
    fn a_failed_launch_names_its_cause_or_points_to_gpun_why() {
        assert_eq!(failed_launch_line(9, Some("no such image")), "srun: error: job 9: no such image");
        assert_eq!(failed_launch_line(9, None), "srun: `gpun why 9` shows what has happened to the job");
    }
}
