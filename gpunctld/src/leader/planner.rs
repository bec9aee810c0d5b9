//! The thread that makes plans.
//!
//! Planning does not use the runtime's pool for blocking work, because clients' requests can keep that whole pool busy.
//!
//! A panic would abort the process, and then each next leader's at the same job. A plan changes nothing but its own
//! memory, so its thread is parked for good instead, before the panic takes effect.

use std::{
    cell::Cell,
    collections::BTreeSet,
    io, panic,
    sync::{
        Once,
        atomic::{AtomicBool, AtomicU32, Ordering},
        mpsc::{self, Sender},
    },
};

use gpun_core::{JobId, State};
use gpun_sched::{Plan, PlanLimits};
use tokio::sync::oneshot;

use crate::log::propose::clock_now;

type PlanTask = (Box<dyn FnOnce() -> Plan + Send>, oneshot::Sender<Plan>);

thread_local! {
    /// The channel for the plan that this thread is making.
    static RESULT: Cell<Option<oneshot::Sender<Plan>>> = const { Cell::new(None) };
}

/// Runs one task after the other. The thread starts with the first task, and exits once this handle is dropped and the
/// last task is done.
#[derive(Default)]
pub(super) struct PlannerThread {
    queue: Option<Sender<PlanTask>>,
}

impl PlannerThread {
    /// Queues a task. If it panics, `result` is dropped, and the thread runs no further task.
    pub(super) fn run(
        &mut self,
        result: oneshot::Sender<Plan>,
        task: impl FnOnce() -> Plan + Send + 'static,
    ) -> io::Result<()> {
        #[cfg(test)]
        if turmoil::in_simulation() {
            return result.send(task()).map_err(|_| io::ErrorKind::BrokenPipe.into());
        }
        let queue = match &self.queue {
            Some(queue) => queue,
            None => self.queue.insert(spawn_thread()?),
        };
        queue.send((Box::new(task), result)).map_err(|_| io::Error::other("the planner's thread has exited"))
    }
}

fn spawn_thread() -> io::Result<Sender<PlanTask>> {
    static HOOK: Once = Once::new();
    HOOK.call_once(park_planner_at_panic);
    let (queue, tasks) = mpsc::channel::<PlanTask>();
    std::thread::Builder::new().name("planner".to_owned()).spawn(move || {
        for (task, result) in tasks {
            RESULT.set(Some(result));
            let plan = task();
            if RESULT.take().is_some_and(|result| result.send(plan).is_err()) {
                tracing::debug!("nobody waits for a plan any more");
            }
        }
    })?;
    Ok(queue)
}

fn park_planner_at_panic() {
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        report(info);
        let is_planning = RESULT.try_with(Cell::take).is_ok_and(|result| result.is_some());
        if is_planning {
            loop {
                std::thread::park();
            }
        }
    }));
}

/// The state of one plan that the leader's loop and the planner's thread share.
#[derive(Default)]
pub(super) struct PlanProgress {
    current_job: AtomicU32,
    is_abandoned: AtomicBool,
}

impl PlanProgress {
    /// Returns the job that the planner looked at last. If the plan hangs or panics, this job is the suspect.
    pub(super) fn current_job(&self) -> JobId {
        JobId(self.current_job.load(Ordering::Relaxed))
    }

    /// Tells the planner to stop at its next job, because nobody waits for the plan any more.
    pub(super) fn abandon(&self) {
        self.is_abandoned.store(true, Ordering::Relaxed);
    }
}

/// Plans on `state` without the jobs in `aside`, and keeps `progress` up to date meanwhile.
pub(super) fn make_plan(last: &Plan, state: &State, aside: &BTreeSet<JobId>, progress: &PlanProgress) -> Plan {
    gpun_sched::plan_after(last, state, clock_now(), &PlanLimits::default(), aside, &mut |job| {
        progress.current_job.store(job.0, Ordering::Relaxed);
        !progress.is_abandoned.load(Ordering::Relaxed)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Does what a release build does at any panic.
    struct AbortOnUnwind;

    impl Drop for AbortOnUnwind {
        fn drop(&mut self) {
            std::process::abort();
        }
    }

    #[test]
    fn a_panic_costs_one_plan_and_never_unwinds() {
        // The test harness could not end, because it removes the panic hook in which the thread is parked.
        if std::env::var_os("GPUN_TEST_CHILD").is_none() {
            let mut child = std::process::Command::new(std::env::current_exe().unwrap());
            let status = child.arg("a_panic_costs_one_plan").env("GPUN_TEST_CHILD", "1").status().unwrap();
            return assert_eq!(status.code(), Some(42));
        }
        let is_made = |task: fn() -> Plan| {
            let (result, plan) = oneshot::channel();
            PlannerThread::default().run(result, task).unwrap();
            plan.blocking_recv().is_ok()
        };
        let is_first_made = is_made(|| {
            let _guard = AbortOnUnwind;
            panic!("a bug")
        });
        std::process::exit(if !is_first_made && is_made(Plan::default) { 42 } else { 1 });
    }
}
