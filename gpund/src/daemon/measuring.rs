//! Makes the requests that measure jobs take turns.
//!
//! Jobs are measured one at a time, so that a user who keeps asking occupies at most one CPU. But reading `/proc` waits
//! for as long as a process hangs in `exec`. Such a measurement loses the node's turn, and holds up only its own job.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use gpun_core::JobId;
use gpun_host::log::Discard as _;
use tokio::sync::{Mutex, oneshot};
use tokio::time::timeout;

/// How long a request waits for earlier ones before it is dropped.
const TURN_WAIT: Duration = Duration::from_secs(30);

/// How long one measurement keeps those of other jobs waiting.
const NODE_TURN_MAX: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct MeasuringTurns {
    node: Mutex<()>,
    /// The turn of each job that is being measured, or waits for that.
    jobs: Mutex<BTreeMap<JobId, Weak<Mutex<()>>>>,
}

impl MeasuringTurns {
    /// Calls `measure` in a thread of its own when it is the job's turn. A request waits without a thread.
    pub(super) async fn run(&self, job: JobId, measure: impl FnOnce() + Send + 'static) {
        let job_lock = self.lock_of(job).await;
        let Ok(job_turn) = timeout(TURN_WAIT, job_lock.lock_owned()).await else { return };
        let Ok(_node_turn) = timeout(TURN_WAIT, self.node.lock()).await else { return };
        let (done, finished) = oneshot::channel();
        // The runtime's pool is not used, because jobs that hang would leave no thread to start or end jobs.
        let started = thread::Builder::new().spawn(move || {
            measure();
            drop(job_turn);
            done.send(()).ignore_closed();
        });
        if started.is_ok() {
            #[expect(clippy::let_underscore_must_use, reason = "the timeout only ends the wait")]
            let _ = timeout(NODE_TURN_MAX, finished).await;
        }
    }

    async fn lock_of(&self, job: JobId) -> Arc<Mutex<()>> {
        let mut jobs = self.jobs.lock().await;
        jobs.retain(|_, lock| lock.strong_count() > 0);
        let lock = jobs.get(&job).and_then(Weak::upgrade).unwrap_or_default();
        jobs.insert(job, Arc::downgrade(&lock));
        lock
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_measurement_that_hangs_does_not_stop_those_of_other_jobs() {
        let turns = MeasuringTurns::default();
        let (release, released) = std::sync::mpsc::channel::<()>();
        turns.run(JobId(1), move || released.recv().unwrap()).await;

        let (sender, measured) = oneshot::channel();
        turns.run(JobId(2), move || sender.send(()).unwrap()).await;
        assert_eq!(measured.await, Ok(()));
        assert!(turns.lock_of(JobId(1)).await.try_lock().is_err(), "the first job still has its turn");
        release.send(()).unwrap();
    }
}
