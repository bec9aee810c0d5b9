//! Finds a step again whose job is being saved, for an `srun` outside of that job: on the same node, or on the job's next one.

use std::path::Path;
use std::sync::mpsc::Sender;
use std::thread;
use std::time::Duration;

use gpun_proto::core::session::{Whereabouts, whereabouts};
use gpun_proto::core::{Attempt, JobId, Shared, job::Job, job_ref::JobRef};
use gpun_proto::pb::{FindStepRequest, StepHello, StepNode, create_step_reply};
use gpun_proto::step::AWAY;
use nix::{libc::SIGWINCH, sys::signalfd::SignalFd};

use super::link::{Found, Way};
use crate::{cluster, controller, out::complain};

/// Between two questions, at first and at most.
const PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));

/// Between two knocks at a node that saves the job.
const ASK_AGAIN: Duration = Duration::from_millis(100);

/// What the controller says of the step.
enum Place {
    On(StepNode),
    /// Its job waits for a node.
    Waits,
    Nowhere,
}

/// The job as it is now. None inside: there is none.
fn job(id: u32) -> Option<Option<Shared<Job>>> {
    let mut quick = controller::connect_to(&cluster::dir(), Duration::ZERO).ok()?;
    let asked = controller::request_jobs(&[JobRef { job: JobId(id), tasks: None, component: None }]);
    let jobs = match controller::list_jobs(&mut quick, &asked) {
        Ok(listed) => listed.jobs,
        // The job has left this lent machine.
        Err(error) if error.is_refusal() => Vec::new(),
        Err(_) => return None,
    };
    Some(jobs.into_iter().find(|view| view.job.id.0 == id).map(|view| view.job))
}

/// None: no controller answers.
fn place(way: &Way) -> Option<Place> {
    match whereabouts(job(way.hello.job_id)?.as_deref(), way.hello.step) {
        Whereabouts::Waits => Some(Place::Waits),
        Whereabouts::Lost => Some(Place::Nowhere),
        Whereabouts::AsListed => find(&way.hello),
    }
}

fn find(hello: &StepHello) -> Option<Place> {
    let mut quick = controller::connect_to(&cluster::dir(), Duration::ZERO).ok()?;
    let reply = quick.find_step(&FindStepRequest { job_id: hello.job_id, step: hello.step }).ok()?;
    Some(match reply.found.and_then(|found| found.result) {
        Some(create_step_reply::Result::Made(made)) => made.nodes.into_iter().next().map_or(Place::Nowhere, Place::On),
        _ => Place::Nowhere,
    })
}

/// For a step that its node has put off while the job is saved: waits a moment. False: the job has left without it.
pub fn is_still_there(hello: &StepHello) -> bool {
    // In that job no connection may be open meanwhile.
    thread::sleep(ASK_AGAIN);
    while Path::new(AWAY).exists() {
        thread::sleep(ASK_AGAIN);
    }
    !matches!(find(hello), Some(Place::Nowhere))
}

/// Looks for as long as the step may come back, and tells what it finds.
pub(super) fn step(mut way: Way, news: &Sender<Found>) {
    let (mut pause, mut was_nowhere, mut has_left) = (PAUSE.0, false, false);
    loop {
        match place(&way) {
            // The job may have left between the two questions.
            Some(Place::Nowhere) if std::mem::replace(&mut was_nowhere, true) => return,
            Some(Place::Nowhere) => {}
            Some(Place::Waits) => {
                (was_nowhere, has_left) = (false, true);
                let _ = news.send(Found::Waits);
            }
            // The node that it has left would keep this waiting, while a controller may be back.
            None if has_left => {}
            known => {
                if let Some(Place::On(node)) = known {
                    (way.node, was_nowhere) = (node, false);
                }
                if let Ok(found) = way.enter() {
                    return drop(news.send(found));
                }
            }
        }
        thread::sleep(pause);
        pause = (pause * 5 / 4).min(PAUSE.1);
    }
}

/// An srun whose step could not be started, perhaps because its job was moving.
pub struct Waiting<'a> {
    job: u32,
    signals: &'a SignalFd,
    quiet: bool,
    /// The last attempt of the job for which it was tried again.
    tried: Option<Attempt>,
}

impl<'a> Waiting<'a> {
    /// For a step of that job. Any of the signals ends the wait.
    pub fn new(job: u32, signals: &'a SignalFd, quiet: bool) -> Self {
        Self { job, signals, quiet, tried: None }
    }

    /// Waits while the job is between two nodes. True once for each node on which it continues.
    pub fn is_worth_another_try(&mut self) -> bool {
        while let Some(job) = job(self.job).flatten().filter(|job| job.continues() && !job.state.is_final()) {
            if !job.is_moving() {
                return self.tried.replace(job.attempt) != Some(job.attempt);
            }
            if !std::mem::replace(&mut self.quiet, true) {
                complain(&format!("srun: job {} had to leave its node, and waits for another", self.job));
            }
            thread::sleep(PAUSE.1);
            if self.signals.read_signal().is_ok_and(|got| got.is_some_and(|got| got.ssi_signo != SIGWINCH as u32)) {
                break;
            }
        }
        false
    }
}
