//! Clients that hold allocations. Each has a call that lasts as long as the client does, and hears on it what becomes of the job.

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
    authz::{Call, Caller, Subject, authorize},
    job::{Job, JobState},
    run::Part,
};
use gpun_proto::{encode, pb};
use gpun_raft_store::Store;
use tokio::sync::{mpsc, watch};
use tokio_stream::{Stream, wrappers::ReceiverStream};

use super::{Error, read::views, service::Service};
use crate::{
    leader::{event::Event, launch, volatile::Volatile},
    log::app::App,
};

/// The client hears at least this often: connections on which nothing moves are closed.
const BEAT: Duration = Duration::from_secs(20);

/// Tells the leader who holds what.
pub struct Holds {
    events: mpsc::Sender<Event>,
    stopping: watch::Receiver<bool>,
    count: Arc<AtomicU64>,
}

impl Holds {
    /// `events` leads to the controller's loop; `stopping` says when the controller stops.
    pub fn new(events: mpsc::Sender<Event>, stopping: watch::Receiver<bool>) -> Self {
        Self { events, stopping, count: Arc::default() }
    }
}

impl Service {
    /// Holds an allocation until the answer is dropped.
    ///
    /// # Errors
    /// There is no such job, or it is another user's.
    pub async fn hold(
        &self,
        caller: &Caller,
        id: JobId,
    ) -> Result<impl Stream<Item = Result<pb::HoldReply, Error>> + Send + use<>, Error> {
        let state = self.view();
        let job = state.job(id).ok_or_else(|| Error::NotFound(format!("no job {id}")))?;
        if authorize(&state, caller, Call::HoldAllocation, Subject::Job(job)).is_err() {
            return Err(Error::Denied(format!("job {id} belongs to {}", job.owner.user)));
        }
        let call = HoldId(self.holds.count.fetch_add(1, Ordering::Relaxed));
        let events = self.holds.events.clone();
        let tell = move |event| {
            let events = events.clone();
            async move { drop(events.send(Event::Leader(event)).await) }
        };
        tell(gpun_control::Event::Held { job: id, call }).await;
        let (told, answer) = mpsc::channel(1);
        let mut stopping = self.holds.stopping.clone();
        let mut applied = self.store.watch_applied();
        let mut watched = Watched {
            id,
            store: self.store.clone(),
            volatile: self.volatile.clone(),
            cluster_dir: self.about.cluster_dir.clone(),
            seen: None,
            has_environment: false,
        };
        tokio::spawn(async move {
            loop {
                applied.mark_unchanged();
                match watched.look() {
                    Seen::Gone => break,
                    Seen::Same => {}
                    Seen::Changed { reply, is_over } => {
                        if told.send(Ok(reply)).await.is_err() || is_over {
                            break;
                        }
                    }
                }
                tokio::select! {
                    () = is_true(&mut stopping) => {
                        // An answer that simply ended would mean that the job is gone.
                        let _ = told.send(Err(Error::Unavailable("the controller stops".to_owned()))).await;
                        break;
                    }
                    changed = applied.changed() => if changed.is_err() { break },
                    // The same again, so that something moves.
                    () = tokio::time::sleep(BEAT) => watched.seen = None,
                    () = told.closed() => break,
                }
            }
            tell(gpun_control::Event::Released { job: id, call }).await;
        });
        Ok(ReceiverStream::new(answer))
    }
}

async fn is_true(flag: &mut watch::Receiver<bool>) {
    let _ = flag.wait_for(|flag| *flag).await;
}

/// A job, and what its client knows of it.
struct Watched {
    id: JobId,
    store: Store<App>,
    volatile: Arc<Volatile>,
    cluster_dir: String,
    seen: Option<Shared<Job>>,
    has_environment: bool,
}

enum Seen {
    /// The job has left the state.
    Gone,
    Same,
    Changed {
        reply: pb::HoldReply,
        is_over: bool,
    },
}

/// True while a lent node has not taken the job yet, or has just refused it. The job then goes elsewhere, and its client need not know.
fn may_be_refused(state: &State, job: &Job) -> bool {
    let Some(run) = job.run.as_ref().filter(|_| job.state == JobState::Running) else { return false };
    let is_lent = |node| state.node(node).is_some_and(|node| state.machines().is_lent(&node.name));
    let mut parts = run.allocs.iter().zip(&run.parts);
    job.is_refused() || parts.any(|(alloc, part)| matches!(part, Part::Assigned) && is_lent(alloc.node))
}

impl Watched {
    fn look(&mut self) -> Seen {
        let state = self.store.view().view.clone();
        let Some(job) = state.job(self.id) else { return Seen::Gone };
        if self.seen.as_ref().is_some_and(|seen| seen.is_same(job)) || may_be_refused(&state, job) {
            return Seen::Same;
        }
        self.seen = Some(job.clone());
        let has_run = job.run.is_some();
        let is_new = has_run && !std::mem::replace(&mut self.has_environment, has_run);
        let environment = if is_new { launch::job_environment(&state, self.id, &self.cluster_dir) } else { Vec::new() };
        let view = views::job_view(&state, &self.volatile.plan.load(), job);
        Seen::Changed { reply: pb::HoldReply { job: encode(&view), environment }, is_over: job.is_over() }
    }
}
