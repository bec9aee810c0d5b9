//! Steps on nodes that srun can't reach: it comes here, the node is asked to call, and what either says is passed on.
//!
//! The node has srun prove that the step is its own, as on a direct way. What goes through a relay is bounded, and a slow reader slows
//! who writes.

use std::{io, time::Duration};

use gpun_core::{
    JobId, NodeId,
    authz::{Call, Caller, Subject, authorize},
};
use gpun_proto::{
    admission::Pass,
    pb::{FromStep, RelayTo, Relayed, from_step},
    relay,
    step::{first_frame, frame},
};
use gpun_raft_store::Store;
use tokio::{
    io::AsyncWriteExt,
    net::UnixStream,
    sync::{mpsc, oneshot},
    time::timeout,
};
use tonic::{Status, Streaming};

use crate::{leader::event::Event, log::app::App};

/// How long srun may take to say where it wants to go.
const HELLO_WAIT: Duration = Duration::from_secs(10);

/// How long the node may take to call.
const NODE_WAIT: Duration = Duration::from_secs(10);

/// Longest first frame, in bytes.
const HELLO_MAX_BYTES: usize = 1024;

/// The two ways of a call that a node made.
#[derive(Debug)]
pub struct Ends {
    /// What it says.
    pub from_node: Streaming<Relayed>,
    /// What it hears.
    pub to_node: mpsc::Sender<Result<Relayed, Status>>,
}

/// Where srun comes.
pub struct RelayService {
    /// The state.
    pub store: Store<App>,
    /// The loop.
    pub events: mpsc::Sender<Event>,
}

impl RelayService {
    /// Serves one srun of this user.
    pub async fn attend(&self, mut stream: UnixStream, caller: &Caller, _pass: Pass) -> io::Result<()> {
        let wanted: RelayTo = timeout(HELLO_WAIT, first_frame(&mut stream, HELLO_MAX_BYTES)).await??;
        let opened = match self.find(caller, &wanted) {
            Ok(node) => {
                self.open(node).await.ok_or_else(|| format!("node {} does not answer the controller", wanted.node))
            }
            Err(why) => Err(why),
        };
        match opened {
            Ok(ends) => pass_on(stream, ends).await,
            Err(why) => stream.write_all(&refusal(&why)).await,
        }
    }

    /// The node, if one of the caller's jobs runs there.
    fn find(&self, caller: &Caller, wanted: &RelayTo) -> Result<NodeId, String> {
        let view = self.store.view();
        let state = &view.view;
        let job = state.job(JobId(wanted.job_id));
        let job = job.filter(|job| authorize(state, caller, Call::EnterJob, Subject::Job(job)).is_ok());
        let node = state.node_named(&wanted.node).map(|node| node.id);
        let runs = |node: &NodeId| job.and_then(|job| job.run.as_ref()).is_some_and(|run| run.holds(*node));
        node.filter(runs).ok_or_else(|| format!("you have no job {} on node {}", wanted.job_id, wanted.node))
    }

    async fn open(&self, node: NodeId) -> Option<Ends> {
        let (waits, opened) = oneshot::channel();
        self.events.send(Event::Relay { node, waits }).await.ok()?;
        timeout(NODE_WAIT, opened).await.ok()?.ok()
    }
}

/// Another try may succeed.
pub fn refusal(why: &str) -> Vec<u8> {
    frame(&FromStep { message: Some(from_step::Message::Busy(why.to_owned())) })
}

/// Until srun has closed, or the node's call breaks.
async fn pass_on(mut stream: UnixStream, ends: Ends) -> io::Result<()> {
    let Ends { mut from_node, to_node } = ends;
    let (from_srun, to_srun) = stream.split();
    let back = async {
        relay::receive(&mut from_node, to_srun).await?;
        std::future::pending().await
    };
    tokio::select! {
        left = relay::send(from_srun, to_node, Ok) => left,
        broken = back => broken,
    }
}
