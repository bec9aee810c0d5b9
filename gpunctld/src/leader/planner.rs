//! The thread that makes plans.
//!
//! Planning does not use the runtime's pool for blocking work, because clients' requests can keep that whole pool busy.

use std::{
    collections::BTreeSet,
    io,
    sync::{
        atomic::{AtomicBool, AtomicU32, Ordering},
        mpsc::{self, Sender},
    },
};

use gpun_core::{JobId, State};
use gpun_sched::{Plan, PlanLimits};

use crate::log::propose::clock_now;

type PlanTask = Box<dyn FnOnce() + Send>;

/// Runs one task after the other. The thread starts with the first task, and exits once this handle is dropped and the
/// last task is done.
#[derive(Default)]
pub struct PlannerThread {
    queue: Option<Sender<PlanTask>>,
}

impl PlannerThread {
    /// Queues a task. If an earlier task has panicked, this one is dropped without being run.
    pub fn run(&mut self, task: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let queue = match &self.queue {
            Some(queue) => queue,
            None => self.queue.insert(spawn_thread()?),
        };
        queue.send(Box::new(task)).map_err(|_| io::Error::other("the planner's thread has exited"))
    }
}

fn spawn_thread() -> io::Result<Sender<PlanTask>> {
    let (queue, tasks) = mpsc::channel::<PlanTask>();
    std::thread::Builder::new().name("planner".to_owned()).spawn(move || {
        for task in tasks {
            task();
        }
    })?;
    Ok(queue)
}

/// The state of one plan that the leader's loop and the planner's thread share.
#[derive(Default)]
pub struct PlanProgress {
    current_job: AtomicU32,
    is_abandoned: AtomicBool,
}

impl PlanProgress {
    /// Returns the job that the planner looked at last. If the plan hangs or panics, this job is the suspect.
    pub fn current_job(&self) -> JobId {
        JobId(self.current_job.load(Ordering::Relaxed))
    }

    /// Tells the planner to stop at its next job, because nobody waits for the plan any more.
    pub fn abandon(&self) {
        self.is_abandoned.store(true, Ordering::Relaxed);
    }
}

/// Plans on `state` without the jobs in `aside`, and keeps `progress` up to date meanwhile.
pub fn make_plan(last: &Plan, state: &State, aside: &BTreeSet<JobId>, progress: &PlanProgress) -> Plan {
    gpun_sched::plan_after(last, state, clock_now(), &PlanLimits::default(), aside, &mut |job| {
        progress.current_job.store(job.0, Ordering::Relaxed);
        !progress.is_abandoned.load(Ordering::Relaxed)
    })
}
