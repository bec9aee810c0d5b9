//! Serves clients that keep an allocation alive, such as `salloc`.
//!
//! Such a client keeps one call open for as long as it lives, and receives each change of its job on it. The leader's
//! loop is told when the call begins and ends, so that it can end an allocation whose client has exited.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use gpun_control::HoldId;
use gpun_core::{
    JobId, Shared, State,
    authz::{Call, Caller, Subject},
    job::{Job, JobState},
    run::PartState,
};
use gpun_host::log::Discard as _;
use gpun_proto::{encode, pb};
use gpun_raft_store::Store;
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep_until},
};
use tokio_stream::{Stream, wrappers::ReceiverStream};

use super::{Error, read::views, service::Service};
use crate::{
    leader::{event::LoopEvent, launch, volatile::VolatileState},
    log::app::StateMachine,
};

/// Longest time between two replies. Without them the client would give the call up after a minute.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(20);

/// The state that all such calls share.
pub(crate) struct KeepAliveCalls {
    events: mpsc::Sender<LoopEvent>,
    stopping: watch::Receiver<bool>,
    next_id: Arc<AtomicU64>,
}

impl KeepAliveCalls {
    /// `events` leads to the leader's loop. `stopping` turns true when the controller shuts down.
    pub(crate) fn new(events: mpsc::Sender<LoopEvent>, stopping: watch::Receiver<bool>) -> Self {
        Self { events, stopping, next_id: Arc::default() }
    }
}

impl Service {
    /// Keeps an allocation alive until the returned stream is dropped. The stream reports each change of the job, and
    /// ends with it.
    pub(crate) async fn keep_allocation(
        &self,
        caller: &Caller,
        id: JobId,
    ) -> Result<impl Stream<Item = Result<pb::HoldReply, Error>> + Send + use<>, Error> {
        let state = self.view();
        let job = state.job(id).ok_or_else(|| Error::NotFound(format!("no job {id}")))?;
        if crate::audit::check(&state, caller, Call::HoldAllocation, Subject::Job(job)).is_err() {
            return Err(Error::Denied(format!("job {id} belongs to {}", job.owner.user)));
        }
        let call = HoldId(self.keep_alive.next_id.fetch_add(1, Ordering::Relaxed));
        let events = self.keep_alive.events.clone();
        events.send(LoopEvent::Leader(gpun_control::Event::Held { job: id, call })).await.ignore_closed();

        let (replies, stream) = mpsc::channel(1);
        let stopping = self.keep_alive.stopping.clone();
        let mut watcher = JobWatcher {
            id,
            store: self.store.clone(),
            volatile: self.volatile.clone(),
            cluster_dir: self.about.cluster_dir.clone(),
            last_sent: None,
            has_sent_environment: false,
        };
        tokio::spawn(async move {
            watcher.send_changes(&replies, stopping).await;
            events.send(LoopEvent::Leader(gpun_control::Event::Released { job: id, call })).await.ignore_closed();
        });
        Ok(ReceiverStream::new(stream))
    }
}

/// Follows an allocation, and remembers what its client has been sent.
struct JobWatcher {
    id: JobId,
    store: Store<StateMachine>,
    volatile: Arc<VolatileState>,
    cluster_dir: String,
    last_sent: Option<Shared<Job>>,
    /// The job's environment is sent only once, with the first reply in which the job has nodes.
    has_sent_environment: bool,
}

enum JobUpdate {
    /// The job has left the state.
    Removed,
    Unchanged,
    Changed {
        reply: pb::HoldReply,
        is_over: bool,
    },
}

impl JobWatcher {
    /// Sends each change of the job until the job is over, the client leaves or the controller stops.
    async fn send_changes(
        &mut self,
        replies: &mpsc::Sender<Result<pb::HoldReply, Error>>,
        mut stopping: watch::Receiver<bool>,
    ) {
        let mut applied = self.store.watch_applied();
        // Each entry of the log begins a new round, whichever job it is about. Only a reply moves this deadline.
        let mut reply_due = Instant::now() + KEEP_ALIVE_INTERVAL;
        loop {
            applied.mark_unchanged();
            let is_due = Instant::now() >= reply_due;
            if is_due {
                // The job is sent again, because its view also depends on the last plan.
                self.last_sent = None;
            }
            let update = match self.poll() {
                JobUpdate::Removed => return,
                // A job that may be refused is not shown. Clients of all versions skip a reply without a job.
                JobUpdate::Unchanged => is_due.then(|| (pb::HoldReply::default(), false)),
                JobUpdate::Changed { reply, is_over } => Some((reply, is_over)),
            };
            if let Some((reply, is_over)) = update {
                if replies.send(Ok(reply)).await.is_err() || is_over {
                    return;
                }
                reply_due = Instant::now() + KEEP_ALIVE_INTERVAL;
            }
            tokio::select! {
                () = wait_until_true(&mut stopping) => {
                    // A stream that simply ended would tell the client that the job no longer exists.
                    replies.send(Err(Error::Unavailable("the controller is stopping".to_owned()))).await.ignore_closed();
                    return;
                }
                changed = applied.changed() => if changed.is_err() { return },
                () = sleep_until(reply_due) => {}
                () = replies.closed() => return,
            }
        }
    }

    fn poll(&mut self) -> JobUpdate {
        let state = self.store.view().view.clone();
        let Some(job) = state.job(self.id) else { return JobUpdate::Removed };
        if self.last_sent.as_ref().is_some_and(|sent| sent.is_same(job)) || may_be_refused(&state, job) {
            return JobUpdate::Unchanged;
        }
        self.last_sent = Some(job.clone());

        let mut environment = Vec::new();
        let mut warning = String::new();
        // After a shortage the job may have other nodes than those that the client was told.
        let may_have_other_nodes = job.shortage.is_some() && job.checkpoint.is_none();
        if job.run.is_some() && (!self.has_sent_environment || may_have_other_nodes) {
            self.has_sent_environment = true;
            environment = launch::job_environment(&state, self.id, &self.cluster_dir);
            warning = launch::folder_warning(&state, job).unwrap_or_default();
        }
        let mut view = views::job_view(&state, &self.volatile.plan.load(), job);
        // No other view has the messages, because the client of an allocation is their only reader.
        view.job.make_mut().messages.clone_from(&job.messages);
        JobUpdate::Changed { reply: pb::HoldReply { job: encode(&view), environment, warning }, is_over: job.is_over() }
    }
}

async fn wait_until_true(flag: &mut watch::Receiver<bool>) {
    flag.wait_for(|flag| *flag).await.ignore_closed();
}

/// Returns whether a lent node has not accepted the job yet, or has just refused it. A refused job is placed
/// elsewhere, and its client need not know.
fn may_be_refused(state: &State, job: &Job) -> bool {
    let Some(run) = &job.run else { return false };
    if job.state != JobState::Running {
        return false;
    }
    if job.is_refused() {
        return true;
    }
    run.allocs.iter().zip(&run.parts).any(|(alloc, part)| {
        matches!(part, PartState::Assigned)
            && state.node(alloc.node).is_some_and(|node| state.machines().is_lent(&node.name))
    })
}
