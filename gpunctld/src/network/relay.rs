//! Relays the connection between `srun` and a step on a node that `srun` cannot reach, and likewise between a node
//! and another whose checkpoint it fetches.
//!
//! `srun` connects to the controller, the leader's loop asks the node to call back, and the bytes of both are copied.
//! The node makes `srun` prove that the step is its own, as on a direct connection. The buffers are bounded, so a slow
//! reader slows the writer down.

use std::{io, sync::Arc, time::Duration};

use gpun_core::{
    JobId, NodeId,
    authz::{Call, Caller, Subject},
};
use gpun_proto::{
    admission::ConnectionPermit,
    background::TrafficClass,
    pb::{FromStep, RelayTo, Relayed, from_step},
    relay,
    step::{first_frame, frame},
};
use gpun_raft_store::Store;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
    sync::{mpsc, oneshot},
    time::timeout,
};
use tonic::{Status, Streaming};

use super::checkpoint_relay::{CheckpointRelays, node_at, read_object_request};
use crate::{
    audit,
    leader::{event::LoopEvent, volatile::VolatileState},
    log::{app::StateMachine, propose::Proposer},
};

/// How long `srun` may take to name the job and the node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_MAX_BYTES: usize = 1024;
/// How long the node may take to call back. A daemon that has just died never does, and `srun` tries nothing else
/// meanwhile. So this must be well below the ten seconds for which a step waits for `srun` after a reset.
const CALL_BACK_TIMEOUT: Duration = Duration::from_secs(3);

/// Both directions of the call with which a node opens a relay.
#[derive(Debug)]
pub(crate) struct RelayCall {
    pub from_node: Streaming<Relayed>,
    pub to_node: mpsc::Sender<Result<Relayed, Status>>,
}

/// The leader's service behind the relay socket.
pub(crate) struct RelayService {
    pub store: Store<StateMachine>,
    pub proposer: Proposer,
    /// The inbox of the leader's loop.
    pub events: mpsc::Sender<LoopEvent>,
    pub volatile: Arc<VolatileState>,
    pub checkpoints: CheckpointRelays,
}

impl RelayService {
    /// Serves one connection. Holding `_pass` makes it count towards the caller's limit until it ends.
    pub(crate) async fn serve(
        &self,
        mut stream: UnixStream,
        caller: &Caller,
        origin: &str,
        _pass: ConnectionPermit,
    ) -> io::Result<()> {
        let request: RelayTo = timeout(REQUEST_TIMEOUT, first_frame(&mut stream, REQUEST_MAX_BYTES)).await??;
        if !request.vault_at.is_empty() {
            return self.relay_checkpoint(stream, caller, &request.vault_at).await;
        }
        let found =
            audit::serve(&self.proposer, origin, "connect to step", async { self.find_node(caller, &request) }, |_| {
                None
            });
        let Some(node) = found.await.map_err(io::Error::other)? else {
            let why = format!("you have no job {} on node {}", request.job_id, request.node);
            return stream.write_all(&refusal(&why)).await;
        };
        let Some(call) = self.ask_node_to_call(node, TrafficClass::Normal).await else {
            let why = format!("node {} is not responding to the controller", request.node);
            return stream.write_all(&refusal(&why)).await;
        };
        copy_both_ways(stream, call, RelayUse::Step).await
    }

    /// Connects a node to the one that serves its vault at `address`.
    async fn relay_checkpoint(&self, mut stream: UnixStream, caller: &Caller, address: &str) -> io::Result<()> {
        let (node, _place) = match self.admit_checkpoint(caller, address) {
            Ok(admitted) => admitted,
            Err(why) => return stream.write_all(&refusal(&why)).await,
        };
        let Some(call) = self.ask_node_to_call(node, TrafficClass::Background).await else {
            return stream.write_all(&refusal("the node is not responding")).await;
        };
        copy_both_ways(stream, call, RelayUse::Checkpoint).await
    }

    fn admit_checkpoint(&self, caller: &Caller, address: &str) -> Result<(NodeId, ConnectionPermit), String> {
        let applied = self.store.view();
        let place = self.checkpoints.admit(&applied.view, caller)?;
        Ok((node_at(&applied.view, &self.volatile, address)?, place))
    }

    /// Returns the requested node if the job runs on it and the caller may enter the job.
    fn find_node(&self, caller: &Caller, request: &RelayTo) -> Option<NodeId> {
        let applied = self.store.view();
        let state = &applied.view;
        let job = state.job(JobId(request.job_id))?;
        audit::check(state, caller, Call::EnterJob, Subject::Job(job)).ok()?;
        let node = state.node_named(&request.node)?.id;
        job.run.as_ref()?.holds(node).then_some(node)
    }

    async fn ask_node_to_call(&self, node: NodeId, class: TrafficClass) -> Option<RelayCall> {
        let (waiter, call) = oneshot::channel();
        self.events.send(LoopEvent::Relay { node, class, waiter }).await.ok()?;
        timeout(CALL_BACK_TIMEOUT, call).await.ok()?.ok()
    }
}

/// Encodes a refusal for `srun`, of the kind after which it may try again.
pub(crate) fn refusal(why: &str) -> Vec<u8> {
    frame(&FromStep { message: Some(from_step::Message::Busy(why.to_owned())) })
}

/// The kind of request that the caller of a relay may send to the node.
#[derive(Clone, Copy)]
enum RelayUse {
    Step,
    Checkpoint,
}

/// Copies bytes until `srun` closes its connection, or the node's call breaks.
async fn copy_both_ways(mut stream: UnixStream, call: RelayCall, usage: RelayUse) -> io::Result<()> {
    let RelayCall { mut from_node, to_node } = call;
    let (mut from_srun, to_srun) = stream.split();
    let srun_to_node = async {
        let checked = match usage {
            RelayUse::Step => Vec::new(),
            RelayUse::Checkpoint => read_object_request(&mut from_srun).await?,
        };
        relay::send(AsyncReadExt::chain(checked.as_slice(), from_srun), to_node, Ok).await
    };
    let node_to_srun = async {
        relay::receive(&mut from_node, to_srun).await?;
        // The node has finished cleanly, but `srun` may still have something to send.
        std::future::pending().await
    };
    tokio::select! {
        result = srun_to_node => result,
        result = node_to_srun => result,
    }
}
